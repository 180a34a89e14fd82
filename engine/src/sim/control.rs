//! Test interface of `SimDisk`: fault injection, power failures, damage, and inspection of its content.
//!
//! Invariant: nothing here is a disk operation: it takes no time, has no number, and cannot fail.

use std::path::{Path, PathBuf};
use std::rc::Weak;

use super::disk::{to_u64, to_usize};
use super::fault::{Fault, OpRecord, Rule};
use super::medium::{Entry, InodeRef, SECTOR};
use super::{Rng, SimDisk, SimDiskOptions, SimRuntime};

impl SimDisk {
    /// The disk as found after a power failure now, without faults or locks. All further operations
    /// on this one and its files fail. May be called again with other seeds.
    #[must_use]
    pub fn crash(&self, seed: u64) -> SimDisk {
        self.crash_onto(&self.shared.runtime, seed)
    }

    /// [`SimDisk::crash`], with the surviving disk running on another executor.
    #[must_use]
    pub fn crash_onto(&self, runtime: &SimRuntime, seed: u64) -> SimDisk {
        self.shared.dead.set(true);
        self.image_onto(runtime, seed)
    }

    /// What [`SimDisk::crash_onto`] would return now; this disk stays usable.
    #[must_use]
    pub fn image_onto(&self, runtime: &SimRuntime, seed: u64) -> SimDisk {
        let mut rng = Rng::new(seed);
        let names = self.shared.names.borrow().survivor(&mut rng);
        let options = SimDiskOptions { seed: rng.next_u64(), ..self.shared.options };
        let survivor = SimDisk::with_names(runtime, options, names, self.shared.next_inode.get());
        survivor.set_capacity(self.shared.capacity.get());
        survivor.set_quota(self.shared.quota.get());
        if self.shared.alignments.borrow().is_some() {
            survivor.vary_alignment();
        }
        survivor
    }

    /// A copy of the disk as seen now, all of it durable: what a kill of the process leaves. This
    /// one is not affected.
    #[must_use]
    pub fn fork_onto(&self, runtime: &SimRuntime) -> SimDisk {
        let names = self.shared.names.borrow().copy();
        let next_inode = self.shared.next_inode.get();
        let fork = SimDisk::with_names(runtime, self.shared.options, names, next_inode);
        fork.shared.alignments.replace(self.shared.alignments.borrow().clone());
        fork
    }

    /// A copy without anything that a power failure could lose. This disk is not affected.
    #[doc(hidden)]
    #[must_use]
    pub fn durable_copy_onto(&self, runtime: &SimRuntime) -> SimDisk {
        let names = self.shared.names.borrow().durable_copy();
        SimDisk::with_names(runtime, self.shared.options, names, self.shared.next_inode.get())
    }

    /// If a test has damaged files since the last call: the durable copy from before that.
    #[doc(hidden)]
    #[must_use]
    pub fn take_undamaged_onto(&self, runtime: &SimRuntime) -> Option<SimDisk> {
        let names = self.shared.undamaged.take()?;
        Some(SimDisk::with_names(runtime, self.shared.options, names, self.shared.next_inode.get()))
    }

    /// From now on, each open reports a random alignment from 512 to 4,096 bytes, also after a
    /// crash or a fork.
    #[doc(hidden)]
    pub fn vary_alignment(&self) {
        let seed = self.shared.options.seed ^ 0xA116;
        self.shared.alignments.borrow_mut().get_or_insert_with(|| Rng::new(seed));
    }

    /// As [`SimDisk::fork_onto`], on a device with this alignment.
    #[cfg(test)]
    pub(crate) fn moved_to(&self, alignment: usize) -> SimDisk {
        let (shared, names) = (&self.shared, self.shared.names.borrow().copy());
        let options = SimDiskOptions { alignment, ..shared.options };
        SimDisk::with_names(&shared.runtime, options, names, shared.next_inode.get())
    }

    /// Calls `observer` just before and just after each change of the disk takes effect. So one
    /// run, with [`SimDisk::image_onto`], covers every state that a crash could leave.
    pub fn observe(&self, observer: impl FnMut(&SimDisk) + 'static) {
        *self.shared.observer.borrow_mut() = Some(Box::new(observer));
    }

    /// Adds a fault rule. The first rule that applies decides.
    pub fn inject(&self, rule: Rule) {
        self.shared.rules.borrow_mut().push(rule);
    }

    /// Removes all fault rules.
    pub fn clear_faults(&self) {
        self.shared.rules.borrow_mut().clear();
    }

    /// Cuts the power during operation `number` (as in [`SimDisk::op_count`]) and halts the
    /// executor; at random the operation takes effect or not, but it never returns.
    pub fn cut_power_at(&self, number: u64) {
        let ahead = number.saturating_sub(self.op_count());
        assert!(ahead > 0, "operation {number} is in the past");
        self.inject(Rule::nth_of_any(ahead, Fault::PowerCut));
    }

    /// Whether the power has been cut or [`SimDisk::crash`] called.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        self.shared.dead.get()
    }

    /// Operations submitted so far.
    #[must_use]
    pub fn op_count(&self) -> u64 {
        self.shared.op_count.get()
    }

    /// Bytes of the reads submitted so far.
    #[doc(hidden)]
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.shared.read_bytes.get()
    }

    /// Bytes of the writes submitted so far.
    #[doc(hidden)]
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.shared.written_bytes.get()
    }

    /// Turns a meter off while the caller of an operation creates the simulator's task for it.
    /// `set_counting` turns the meter on or off, and returns whether it was on.
    #[doc(hidden)]
    pub fn exclude_from_meter(&self, set_counting: fn(bool) -> bool) {
        self.shared.set_counting.set(set_counting);
    }

    /// The latest operations, oldest first, at most 8192.
    #[must_use]
    pub fn op_log(&self) -> Vec<OpRecord> {
        self.shared.log.borrow().iter().cloned().collect()
    }

    /// Changes the size of the file system; written data stays.
    pub fn set_capacity(&self, bytes: u64) {
        self.shared.capacity.set(bytes);
    }

    /// Limits the space of all files to `bytes`, while the disk still reports free space.
    pub fn set_quota(&self, bytes: u64) {
        self.shared.quota.set(bytes);
    }

    /// Makes an open fail with EMFILE while `count` files are open.
    pub fn set_open_files_max(&self, count: usize) {
        self.shared.descriptors_max.set(count);
    }

    /// Number of open descriptors.
    #[must_use]
    pub fn open_files(&self) -> usize {
        let mut descriptors = self.shared.descriptors.borrow_mut();
        descriptors.retain(|descriptor| descriptor.strong_count() > 0);
        descriptors.len()
    }

    /// Space that files use, in bytes; pages never written or punched use none.
    #[must_use]
    pub fn used(&self) -> u64 {
        let mut inodes = self.shared.inodes.borrow_mut();
        inodes.retain(|inode| inode.strong_count() > 0);
        inodes.iter().filter_map(Weak::upgrade).map(|inode| inode.borrow().space()).sum()
    }

    /// All files by path, with their lengths.
    #[must_use]
    pub fn files(&self) -> Vec<(PathBuf, u64)> {
        let names = self.shared.names.borrow();
        let files = names.live.iter().filter_map(|(path, entry)| match entry {
            Entry::File(inode) => Some((path.clone(), to_u64(inode.borrow().live.len()))),
            Entry::Directory => None,
        });
        files.collect()
    }

    /// A file's bytes as a reader would see them now.
    #[must_use]
    pub fn read_file(&self, path: &Path) -> Option<Vec<u8>> {
        let inode = self.shared.names.borrow().file(path)?;
        let bytes = inode.borrow().live.clone();
        Some(bytes)
    }

    /// Creates a file, or replaces its bytes, durably; missing directories are created.
    pub fn write_file(&self, path: &Path, bytes: &[u8]) {
        let found = self.shared.names.borrow().file(path);
        let inode = found.unwrap_or_else(|| {
            let inode = self.new_inode();
            let mut names = self.shared.names.borrow_mut();
            let mut dirs: Vec<&Path> = path.ancestors().skip(1).collect();
            dirs.retain(|dir| !names.is_dir(dir));
            for dir in dirs.into_iter().rev() {
                names.put_durably(dir, Entry::Directory);
            }
            names.put_durably(path, Entry::File(inode.clone()));
            inode
        });
        inode.borrow_mut().damage(|held| {
            held.clear();
            held.extend_from_slice(bytes);
        });
    }

    /// Removes a file, durably. False when there is none.
    pub fn remove_file(&self, path: &Path) -> bool {
        self.shared.names.borrow_mut().remove_durably(path)
    }

    /// Flips one bit of the file, counted from its start.
    pub fn flip_bit(&self, path: &Path, bit: u64) {
        let (byte, mask) = (to_usize(bit / 8), 1u8 << (bit % 8));
        assert!(byte < self.inode(path).borrow().live.len(), "the bit is in the file");
        // The durable copy may be shorter.
        self.damage(path, |bytes| bytes.get_mut(byte).into_iter().for_each(|it| *it ^= mask));
    }

    /// Makes every read of the physical sector of 4,096 bytes at this offset fail with EIO, also after a crash or a
    /// fork, until the sector is written again.
    #[doc(hidden)]
    pub fn break_sector(&self, path: &Path, offset: u64) {
        self.keep_undamaged();
        self.inode(path).borrow_mut().make_unreadable(to_usize(offset));
    }

    /// Replaces bytes of the file in place; it does not grow.
    pub fn overwrite(&self, path: &Path, offset: u64, new: &[u8]) {
        let start = to_usize(offset);
        self.damage(path, |bytes| bytes[start..start + new.len()].copy_from_slice(new));
    }

    /// Truncates the file, or extends it with zeros.
    pub fn truncate(&self, path: &Path, len: u64) {
        self.damage(path, |bytes| bytes.resize(to_usize(len), 0));
    }

    /// Copies the bytes at one position of a file to another position, of the same or another file:
    /// a misdirected write.
    pub fn misdirect(&self, from: &Path, from_offset: u64, to: &Path, to_offset: u64, len: u64) {
        let source = self.read_file(from).expect("the source exists");
        let start = to_usize(from_offset);
        self.overwrite(to, to_offset, &source[start..start + to_usize(len)]);
    }

    /// Restores what a sector of 512 bytes held before it was last overwritten. False when it was
    /// never overwritten.
    pub fn revert_sector(&self, path: &Path, sector: u64) -> bool {
        let inode = self.inode(path);
        let former = inode.borrow().former(to_usize(sector)).map(<[u8]>::to_vec);
        let Some(former) = former else { return false };
        let start = to_usize(sector) * SECTOR;
        if start + former.len() > inode.borrow().live.len() {
            return false;
        }
        self.overwrite(path, to_u64(start), &former);
        true
    }

    fn damage(&self, path: &Path, damage: impl Fn(&mut Vec<u8>)) {
        self.keep_undamaged();
        self.inode(path).borrow_mut().damage(damage);
    }

    fn keep_undamaged(&self) {
        let mut undamaged = self.shared.undamaged.borrow_mut();
        undamaged.get_or_insert_with(|| self.shared.names.borrow().durable_copy());
    }

    fn inode(&self, path: &Path) -> InodeRef {
        let inode = self.shared.names.borrow().file(path);
        inode.unwrap_or_else(|| panic!("the simulated disk has no file {}", path.display()))
    }
}

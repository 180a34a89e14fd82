//! [`Disk`] on the shard's ring: direct I/O where the file system supports it.
//!
//! Invariant: an operation in flight owns its buffer and its open file, so neither is freed nor
//! closed too early, and a descriptor is closed once, by its last owner. Operations that may take
//! long in the kernel (open with creation, rename, unlink, sync, close) run on kernel workers by
//! io_uring's own rule; listing, locking and space queries block, and are meant for start-up. A
//! file that was not written and still has a name is closed at once.
//!
//! Used by the commit log, the tables and the manifest. The contract is in `disk.rs`.

use std::cell::Cell;
use std::ffi::CString;
use std::fs;
use std::future::Future;
use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};

use io_uring::{opcode, types};

use super::bulk::{self, BulkWork};
use super::descriptors::note_shortage;
use super::executor::{ShardRuntime, monotonic};
use super::schedule::{Direction, Pacing, Schedule, Scheduler, Unpaced};
use super::uring::{KeepAlive, Ring, Weight};
use crate::buffer::{AlignedBuf, BUFFER_ALIGNMENT};
use crate::disk::{Disk, File, OpenMode, Space, WriteMode};
use crate::error::{Error, Result};
use crate::model::limits::DISK_ALIGNMENT;

/// Path in errors that concern no file.
pub(super) const HERE: &str = ".";
/// Alignment of direct I/O where the kernel does not report it: enough for any device.
const ALIGNMENT_UNKNOWN: usize = 4096;
/// Longest single read or write, below the kernel's own bound and aligned.
const TRANSFER_MAX: usize = 1 << 30;
/// Bytes written at once to allocate space.
const ZEROS_SIZE: usize = 1 << 20;
const LOCK_NAME: &str = "LOCK";

/// Files of one shard, on its ring. Clones share it.
#[derive(Clone)]
pub struct RingDisk {
    ring: Ring,
    /// The file system has refused direct I/O, and this was logged.
    buffered: Rc<Cell<bool>>,
    scheduler: Option<Rc<Scheduler>>,
}

impl RingDisk {
    /// A disk whose operations complete in the loop iterations of `ring`.
    #[must_use]
    pub fn new(ring: &Ring) -> RingDisk {
        RingDisk { ring: ring.clone(), buffered: Rc::default(), scheduler: None }
    }

    /// As [`RingDisk::new`], but bulk transfers yield to the clients of all such disks on the same drive.
    #[must_use]
    pub fn scheduled(ring: &Ring, runtime: &ShardRuntime) -> RingDisk {
        RingDisk {
            scheduler: Some(Rc::new(Scheduler::new(runtime.clone(), monotonic))),
            ..RingDisk::new(ring)
        }
    }

    /// Runs an entry whose result is only success or failure.
    ///
    /// # Safety
    /// As [`Ring::operation`].
    async unsafe fn simple<K: KeepAlive>(
        &self,
        operation: &str,
        path: &Path,
        entry: io_uring::squeue::Entry,
        keep: K,
    ) -> Result<()> {
        // SAFETY: promised by the caller.
        let (result, _keep) = unsafe { self.ring.operation(entry, Weight::Plain, keep) }.await;
        check(result).map(drop).map_err(|source| Error::io(operation, path, source))
    }

    async fn open_flags(&self, path: &Path, flags: i32) -> Result<Rc<OpenFile>> {
        let name = Name(c_path(path)?);
        let entry = opcode::OpenAt::new(types::Fd(libc::AT_FDCWD), name.0.as_ptr())
            .flags(flags | libc::O_CLOEXEC)
            .mode(0o600)
            .build();
        let keep = Opening { _name: name, ring: self.ring.clone() };
        // SAFETY: the name is on the heap, owned by `keep`.
        let (result, _keep) = unsafe { self.ring.operation(entry, Weight::Plain, keep) }.await;
        note_shortage(-result);
        let fd = check(result).map_err(|source| Error::io("open", path, source))?;
        Ok(Rc::new(OpenFile {
            fd,
            ring: self.ring.clone(),
            path: path.to_owned(),
            is_written: Cell::new(flags & libc::O_CREAT != 0),
            alignment: DISK_ALIGNMENT,
            direct: Cell::new(false),
            buffered: Rc::clone(&self.buffered),
            schedule: None,
        }))
    }
}

/// All shards on a file system detect it; only one logs it.
static WARNED_BUFFERED: AtomicBool = AtomicBool::new(false);

fn warn_buffered(path: &Path, why: &io::Error) {
    if !WARNED_BUFFERED.swap(true, Ordering::Relaxed) {
        tracing::warn!(
            path = %path.display(), %why,
            "the file system does not support direct I/O; using the page cache"
        );
    }
}

struct Name(CString);

impl KeepAlive for Name {}
impl KeepAlive for (Name, Name) {}

/// What an open in flight needs; closes the file if its future was dropped.
struct Opening {
    _name: Name,
    ring: Ring,
}

impl KeepAlive for Opening {
    fn abandoned(&mut self, result: i32) {
        if result >= 0 {
            self.ring.close(result);
        }
    }
}

fn c_path(path: &Path) -> Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(|_| Error::Invalid {
        what: format!("path {} contains a NUL byte", path.display()),
    })
}

fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(result) }
}

/// Whether the kernel asks for the same operation to be retried.
fn is_transient(result: i32) -> bool {
    result == -libc::EINTR || result == -libc::EAGAIN
}

impl Disk for RingDisk {
    type File = RingFile;
    type Lock = DirectoryLock;

    async fn open(&self, path: &Path, mode: OpenMode) -> Result<RingFile> {
        let flags = match mode {
            OpenMode::Read => libc::O_RDONLY,
            OpenMode::Write => libc::O_RDWR,
            OpenMode::Create => libc::O_RDWR | libc::O_CREAT | libc::O_EXCL,
        };
        let mut file = self.open_flags(path, flags).await?;
        let open = Rc::get_mut(&mut file).expect("nobody else has it yet");
        let (alignment, device) = open.query_device();
        open.schedule = self.scheduler.as_ref().map(|it| it.schedule_of(device));
        // Enabled after opening: where it is refused, an O_CREAT | O_DIRECT open would create the
        // file and then fail.
        if !self.buffered.get()
            && let Err(why) = open.set_direct(alignment)
        {
            warn_buffered(path, &why);
        }
        Ok(RingFile(file))
    }

    async fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let names = (Name(c_path(from)?), Name(c_path(to)?));
        let here = types::Fd(libc::AT_FDCWD);
        let entry =
            opcode::RenameAt::new(here, names.0.0.as_ptr(), here, names.1.0.as_ptr()).build();
        // SAFETY: both names are on the heap, owned by the operation's `keep`.
        unsafe { self.simple("rename", from, entry, names) }.await
    }

    async fn link(&self, from: &Path, to: &Path) -> Result<()> {
        let names = (Name(c_path(from)?), Name(c_path(to)?));
        let here = types::Fd(libc::AT_FDCWD);
        let entry = opcode::LinkAt::new(here, names.0.0.as_ptr(), here, names.1.0.as_ptr()).build();
        // SAFETY: both names are on the heap, owned by the operation's `keep`.
        unsafe { self.simple("link", to, entry, names) }.await
    }

    async fn remove(&self, path: &Path) -> Result<()> {
        // Blocking, but the name is in the kernel's cache.
        let is_large =
            |metadata: fs::Metadata| metadata.len() > bulk::STEP as u64 && metadata.nlink() == 1;
        let in_steps = self.ring.bulk().has_readers() && fs::metadata(path).is_ok_and(is_large);
        let file = if in_steps { self.open_flags(path, libc::O_RDWR).await.ok() } else { None };
        let name = Name(c_path(path)?);
        let entry = opcode::UnlinkAt::new(types::Fd(libc::AT_FDCWD), name.0.as_ptr()).build();
        // SAFETY: the name is on the heap, owned by the operation's `keep`.
        unsafe { self.simple("remove", path, entry, name) }.await?;
        if let Some(file) = file {
            file.release().await;
        }
        Ok(())
    }

    async fn create_dir(&self, path: &Path) -> Result<()> {
        // Blocking: start-up and snapshots only.
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(|source| Error::io("create directory", path, source))
    }

    async fn list(&self, dir: &Path) -> Result<Vec<String>> {
        let read = || -> io::Result<Vec<String>> {
            let mut names = Vec::new();
            for entry in fs::read_dir(dir)? {
                let entry = entry?;
                if !entry.file_type()?.is_file() {
                    continue;
                }
                match entry.file_name().into_string() {
                    Ok(name) => names.push(name),
                    Err(name) => tracing::warn!(?name, "ignoring a file name that is not UTF-8"),
                }
            }
            names.sort_unstable();
            Ok(names)
        };
        read().map_err(|source| Error::io("list", dir, source))
    }

    async fn sync_dir(&self, dir: &Path) -> Result<()> {
        let open = self.open_flags(dir, libc::O_RDONLY | libc::O_DIRECTORY).await?;
        let entry = opcode::Fsync::new(types::Fd(open.fd)).build();
        // SAFETY: the entry points to no memory; the operation's `keep` keeps the descriptor open.
        match unsafe { self.simple("sync directory", dir, entry, open) }.await {
            // fsync(2): "fd is bound to a special file which does not support synchronization". Some
            // network file systems return it for directories, whose changes they make durable at once.
            Err(Error::Io { source, .. }) if source.raw_os_error() == Some(libc::EINVAL) => Ok(()),
            other => other,
        }
    }

    async fn space(&self, path: &Path) -> Result<Space> {
        let name = c_path(path)?;
        let mut metadata = std::mem::MaybeUninit::<libc::statvfs>::zeroed();
        // SAFETY: a terminated path, and a writable struct of the right type.
        let answer = unsafe { libc::statvfs(name.as_ptr(), metadata.as_mut_ptr()) };
        check_errno(answer).map_err(|source| Error::io("get free space of", path, source))?;
        // SAFETY: zeroed, then filled by the call that succeeded.
        let metadata = unsafe { metadata.assume_init() };
        let bytes = |blocks: u64| blocks.saturating_mul(metadata.f_frsize);
        Ok(Space { free: bytes(metadata.f_bavail), total: bytes(metadata.f_blocks) })
    }

    async fn lock(&self, dir: &Path) -> Result<DirectoryLock> {
        let path = dir.join(LOCK_NAME);
        let mut file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(|source| Error::io("open", &path, source))?;
        // SAFETY: an open descriptor and no memory.
        let answer = unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) };
        match check_errno(answer) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let mut owner = String::new();
                // Only for the message, which is less specific without it.
                let _ = (&mut file).take(20).read_to_string(&mut owner);
                return Err(Error::Mismatch {
                    path: dir.to_owned(),
                    what: format!("another process ({}) uses this directory", owner.trim()),
                    remedy: "stop that process, or choose another directory",
                });
            }
            Err(source) => return Err(Error::io("lock", &path, source)),
        }
        // The lock does not depend on the file's text: a failure here only affects messages.
        let _ = file.set_len(0).and_then(|()| write!(file, "{}", std::process::id()));
        Ok(DirectoryLock { _file: file })
    }

    fn set_backlog(&self, backlog: f64) {
        if let Some(scheduler) = &self.scheduler {
            scheduler.set_backlog(backlog);
        }
    }

    fn note_clients(&self) {
        if let Some(scheduler) = &self.scheduler {
            scheduler.note_clients();
        }
    }
}

/// Lock of a directory, held by this process.
pub struct DirectoryLock {
    _file: fs::File,
}

fn check_errno(answer: i32) -> io::Result<()> {
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// A descriptor and its properties; closed by the last owner.
struct OpenFile {
    fd: RawFd,
    ring: Ring,
    path: PathBuf,
    /// Whether the file was created or written through this descriptor.
    is_written: Cell<bool>,
    alignment: usize,
    direct: Cell<bool>,
    /// Shared with the disk: whether its file system has refused a direct transfer.
    buffered: Rc<Cell<bool>>,
    schedule: Option<Schedule>,
}

impl KeepAlive for Rc<OpenFile> {}
impl KeepAlive for (AlignedBuf, Rc<OpenFile>) {}

impl Drop for OpenFile {
    fn drop(&mut self) {
        // SAFETY: an open descriptor, which `ManuallyDrop` does not close.
        let file = ManuallyDrop::new(unsafe { fs::File::from_raw_fd(self.fd) });
        // Such a close frees no blocks. On a kernel worker it could lag behind the opens of the
        // tables' file cache, which would then exceed its limit.
        if !self.is_written.get() && file.metadata().is_ok_and(|metadata| metadata.nlink() > 0) {
            drop(ManuallyDrop::into_inner(file));
        } else {
            self.ring.close(self.fd);
        }
    }
}

impl OpenFile {
    /// Enables direct I/O, which requires this alignment. Identities and log segments are laid out
    /// in pages, so a larger alignment is left to the page cache.
    fn set_direct(&mut self, alignment: usize) -> io::Result<()> {
        if alignment > BUFFER_ALIGNMENT {
            return Err(io::Error::other(format!("it requires an alignment of {alignment} bytes")));
        }
        // SAFETY: an open descriptor and no memory, both calls.
        let flags = unsafe { libc::fcntl(self.fd, libc::F_GETFL) };
        check_errno(flags)?;
        // SAFETY: as above.
        let add =
            |more: i32| check_errno(unsafe { libc::fcntl(self.fd, libc::F_SETFL, flags | more) });
        // `O_NOATIME` spares each read the check of the access time. Only the file's owner may set it.
        add(libc::O_DIRECT | libc::O_NOATIME).or_else(|_| add(libc::O_DIRECT))?;
        self.direct.set(true);
        self.alignment = alignment;
        Ok(())
    }

    /// Whether a transfer with this result must be retried through the page cache. A file system may
    /// accept the flag and refuse the transfers: overlayfs detects only then what the one below it
    /// supports (`fs/overlayfs/file.c`). All files of the disk are opened without the flag from then on.
    fn leave_direct(&self, result: i32) -> bool {
        let refused = result == -libc::EINVAL || result == -libc::EOPNOTSUPP;
        if !refused || !self.direct.get() {
            return false;
        }
        // SAFETY: an open descriptor and no memory, both calls.
        let flags = unsafe { libc::fcntl(self.fd, libc::F_GETFL) };
        // SAFETY: as above.
        let set = unsafe { libc::fcntl(self.fd, libc::F_SETFL, flags & !libc::O_DIRECT) };
        if flags < 0 || set < 0 {
            return false;
        }
        self.direct.set(false);
        self.buffered.set(true);
        warn_buffered(&self.path, &io::Error::from_raw_os_error(-result));
        true
    }

    /// The alignment of direct I/O, and the number of the device.
    fn query_device(&self) -> (usize, u64) {
        let mut metadata = std::mem::MaybeUninit::<libc::statx>::zeroed();
        // SAFETY: an open descriptor, an empty terminated path, and a writable struct.
        let answer = unsafe {
            let empty = c"".as_ptr();
            let mask = libc::STATX_DIOALIGN;
            libc::statx(self.fd, empty, libc::AT_EMPTY_PATH, mask, metadata.as_mut_ptr())
        };
        // SAFETY: zeroed, so initialised whatever the call did.
        let metadata = unsafe { metadata.assume_init() };
        let offset = metadata.stx_dio_offset_align as usize;
        let is_known = answer == 0
            && metadata.stx_mask & libc::STATX_DIOALIGN != 0
            && offset.is_power_of_two();
        let alignment = if is_known { offset.max(DISK_ALIGNMENT) } else { ALIGNMENT_UNKNOWN };
        (alignment, libc::makedev(metadata.stx_dev_major, metadata.stx_dev_minor))
    }

    fn error(&self, operation: impl Into<String>, source: io::Error) -> Error {
        Error::io(operation, &self.path, source)
    }

    fn check_aligned(&self, what: &str, offset: u64, len: usize) -> Result<()> {
        let alignment = self.alignment;
        if offset.is_multiple_of(alignment as u64) && len.is_multiple_of(alignment) {
            return Ok(());
        }
        Err(Error::Invalid {
            what: format!(
                "{what} of {len} bytes at offset {offset} of {} is not aligned to {alignment}",
                self.path.display()
            ),
        })
    }

    /// Makes written data durable, with the metadata that reading it back needs.
    fn sync_data(self: Rc<Self>) -> impl Future<Output = Result<()>> + 'static {
        let entry =
            opcode::Fsync::new(types::Fd(self.fd)).flags(types::FsyncFlags::DATASYNC).build();
        self.plain("sync", entry)
    }

    /// Frees the space of a file that has no name any more, starting at its end.
    async fn release(self: Rc<Self>) {
        // SAFETY: `self` keeps the descriptor open, and `ManuallyDrop` never closes it.
        let file = ManuallyDrop::new(unsafe { fs::File::from_raw_fd(self.fd) });
        let Ok(metadata) = file.metadata() else { return };
        // It may have been given another name meanwhile, by a snapshot for example.
        let mut end = if metadata.nlink() == 0 { metadata.len() } else { 0 };
        let ring = self.ring.clone();
        while end > 0 {
            let begin = end.saturating_sub(bulk::STEP as u64);
            let _turn = ring.bulk().turn(bulk::STEP).await;
            if Rc::clone(&self).punch(begin, end - begin).await.is_err() {
                // The last close frees the rest.
                return;
            }
            end = begin;
        }
    }

    fn punch(self: Rc<Self>, offset: u64, len: u64) -> impl Future<Output = Result<()>> + 'static {
        let entry = opcode::Fallocate::new(types::Fd(self.fd), len)
            .offset(offset)
            .mode(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE)
            .build();
        self.plain("punch", entry)
    }

    async fn plain(self: Rc<Self>, what: &str, entry: io_uring::squeue::Entry) -> Result<()> {
        let ring = self.ring.clone();
        // SAFETY: entries given here point to no memory; `self` keeps the descriptor open.
        let (result, this) = unsafe { ring.operation(entry, Weight::Plain, self) }.await;
        check(result).map(drop).map_err(|source| this.error(what, source))
    }
}

/// An open file on the shard's ring. Clones share it.
#[derive(Clone)]
pub struct RingFile(Rc<OpenFile>);

impl RingFile {
    /// Whether reads and writes bypass the page cache.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.0.direct.get()
    }
}

impl File for RingFile {
    fn alignment(&self) -> usize {
        self.0.alignment
    }

    fn read_at(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = Result<AlignedBuf>> + 'static {
        self.0.ring.bulk().note_read(len);
        read(Rc::clone(&self.0), offset, len, Unpaced, |_, len| AlignedBuf::with_capacity(len))
    }

    fn read_bulk(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = Result<AlignedBuf>> + 'static {
        read(Rc::clone(&self.0), offset, len, self.0.schedule.clone(), BulkWork::buffer)
    }

    fn bulk_buffer(&self, capacity: usize) -> AlignedBuf {
        self.0.ring.bulk().buffer(capacity)
    }

    fn write_at(
        &self,
        offset: u64,
        buf: AlignedBuf,
        mode: WriteMode,
    ) -> impl Future<Output = (AlignedBuf, Result<()>)> + 'static {
        write(Rc::clone(&self.0), offset, buf, mode, Unpaced)
    }

    fn write_bulk(
        &self,
        offset: u64,
        buf: AlignedBuf,
    ) -> impl Future<Output = (AlignedBuf, Result<()>)> + 'static {
        write(Rc::clone(&self.0), offset, buf, WriteMode::Cached, self.0.schedule.clone())
    }

    fn sync(&self) -> impl Future<Output = Result<()>> + 'static {
        // Data-only: it includes the metadata that reading the data back needs, such as length.
        let file = Rc::clone(&self.0);
        async move {
            let ring = file.ring.clone();
            let _turn = ring.bulk().turn(bulk::STEP).await;
            ring.bulk().note_flush();
            file.sync_data().await
        }
    }

    fn len(&self) -> impl Future<Output = Result<u64>> + 'static {
        let file = Rc::clone(&self.0);
        async move {
            // The inode of an open file is in memory: this does not block.
            let mut metadata = std::mem::MaybeUninit::<libc::stat>::zeroed();
            // SAFETY: an open descriptor and a writable struct of the right type.
            let answer = unsafe { libc::fstat(file.fd, metadata.as_mut_ptr()) };
            check_errno(answer).map_err(|source| file.error("get length of", source))?;
            // SAFETY: zeroed, then filled by the call that succeeded.
            let size = unsafe { metadata.assume_init() }.st_size;
            Ok(u64::try_from(size).unwrap_or(0))
        }
    }

    fn set_len(&self, len: u64) -> impl Future<Output = Result<()>> + 'static {
        let entry = opcode::Ftruncate::new(types::Fd(self.0.fd), len).build();
        let file = Rc::clone(&self.0);
        async move {
            match Rc::clone(&file).plain("set length of", entry).await {
                // Kernels before 6.9 do not have the operation.
                Err(Error::Io { source, .. }) if source.raw_os_error() == Some(libc::EINVAL) => {
                    let len = i64::try_from(len).unwrap_or(i64::MAX);
                    // SAFETY: an open descriptor and no memory.
                    check_errno(unsafe { libc::ftruncate(file.fd, len) })
                        .map_err(|source| file.error("set length of", source))
                }
                other => other,
            }
        }
    }

    fn allocate(&self, len: u64) -> impl Future<Output = Result<()>> + 'static {
        let entry = opcode::Fallocate::new(types::Fd(self.0.fd), len).build();
        let file = Rc::clone(&self.0);
        async move {
            match Rc::clone(&file).plain("allocate space for", entry).await {
                Err(Error::Io { source, .. })
                    if source.raw_os_error() == Some(libc::EOPNOTSUPP) =>
                {
                    write_zeros(&file, len).await
                }
                other => other,
            }
        }
    }

    fn punch(&self, offset: u64, len: u64) -> impl Future<Output = Result<()>> + 'static {
        let file = Rc::clone(&self.0);
        async move {
            match file.punch(offset, len).await {
                Err(Error::Io { source, .. })
                    if source.raw_os_error() == Some(libc::EOPNOTSUPP) =>
                {
                    Ok(())
                }
                other => other,
            }
        }
    }
}

/// Allocates space where the file system has no other way.
async fn write_zeros(file: &Rc<OpenFile>, len: u64) -> Result<()> {
    let mut zeros = AlignedBuf::zeroed(ZEROS_SIZE);
    let mut offset = 0;
    while offset < len {
        let (given_back, written) =
            write(Rc::clone(file), offset, zeros, WriteMode::Cached, file.schedule.clone()).await;
        written?;
        zeros = given_back;
        offset += ZEROS_SIZE as u64;
    }
    Ok(())
}

/// Length of the next part of a longer transfer, in the kernel's type.
fn piece(left: usize) -> u32 {
    u32::try_from(left.min(TRANSFER_MAX)).expect("TRANSFER_MAX fits in 32 bits")
}

async fn read(
    file: Rc<OpenFile>,
    offset: u64,
    len: usize,
    pacing: impl Pacing,
    allocate: impl FnOnce(&BulkWork, usize) -> AlignedBuf,
) -> Result<AlignedBuf> {
    file.check_aligned("read", offset, len)?;
    let ring = file.ring.clone();
    let mut keep = (allocate(ring.bulk(), len), file);
    let mut done = 0;
    while done < len {
        let size = pacing.next_slice(Direction::Read, len - done).await;
        // A slice needs no turn. The lock is not fair, so successive slices would keep it from everybody else.
        let _turn = if size == len { ring.bulk().turn(size).await } else { None };
        let at = offset + done as u64;
        // SAFETY: `done < len <= capacity`, so the pointer stays inside the buffer.
        let start = unsafe { keep.0.as_mut_ptr().add(done) };
        let entry = opcode::Read::new(types::Fd(keep.1.fd), start, piece(size)).offset(at).build();
        // SAFETY: the buffer's memory is on the heap and owned by `keep`, which is not accessed
        // while the operation has it; so is the open file.
        let operation = unsafe { ring.operation(entry, Weight::Plain, keep) };
        let (result, returned) = pacing.measure(Direction::Read, size, operation).await;
        keep = returned;
        if is_transient(result) || keep.1.leave_direct(result) {
            continue;
        }
        let read = check(result).map_err(|source| {
            keep.1.error(format!("read {len} bytes at offset {at} of"), source)
        })?;
        let read = usize::try_from(read).expect("checked to be positive");
        done += read;
        // End of the file: nothing was read, or a part that does not end on the device's alignment.
        if read == 0 || !done.is_multiple_of(keep.1.alignment) {
            break;
        }
    }
    let mut buf = keep.0;
    // SAFETY: the kernel has written the first `done <= len` bytes.
    unsafe { buf.set_len(done.min(len)) };
    Ok(buf)
}

async fn write(
    file: Rc<OpenFile>,
    offset: u64,
    buf: AlignedBuf,
    mode: WriteMode,
    pacing: impl Pacing,
) -> (AlignedBuf, Result<()>) {
    if let Err(error) = file.check_aligned("write", offset, buf.len()) {
        return (buf, Err(error));
    }
    file.is_written.set(true);
    let (flags, weight) = match mode {
        WriteMode::Cached => (0, Weight::Plain),
        WriteMode::Durable => (libc::RWF_DSYNC, Weight::LogWrite),
    };
    let ring = file.ring.clone();
    let mut keep = (buf, file);
    let mut done = 0;
    while done < keep.0.len() {
        let size = pacing.next_slice(Direction::Write, keep.0.len() - done).await;
        let _turn = match mode {
            WriteMode::Cached if size == keep.0.len() => ring.bulk().turn(size).await,
            // It is a slice, as in `read`, or a client is waiting for it.
            _ => None,
        };
        let at = offset + done as u64;
        let left = &keep.0[done..][..size];
        let entry = opcode::Write::new(types::Fd(keep.1.fd), left.as_ptr(), piece(left.len()))
            .offset(at)
            .rw_flags(flags)
            .build();
        // SAFETY: the buffer's memory is on the heap and owned by `keep`, which is not written
        // while the operation has it; so is the open file.
        let operation = unsafe { ring.operation(entry, weight, keep) };
        let (result, returned) = pacing.measure(Direction::Write, size, operation).await;
        keep = returned;
        if is_transient(result) || keep.1.leave_direct(result) {
            continue;
        }
        let error = match check(result).map(usize::try_from) {
            Ok(Ok(written @ 1..)) => {
                done += written;
                continue;
            }
            Ok(_) => io::Error::from(io::ErrorKind::WriteZero),
            Err(error) => error,
        };
        let what = format!("write {} bytes at offset {at} of", keep.0.len() - done);
        let error = keep.1.error(what, error);
        return (keep.0, Err(error));
    }
    let (buf, file) = keep;
    if mode == WriteMode::Cached && ring.bulk().must_flush_after(buf.len()) {
        let _turn = ring.bulk().turn(buf.len()).await;
        return (buf, file.sync_data().await);
    }
    (buf, Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::{ThreadOptions, drive, start_shard};

    #[test]
    fn alignment_above_a_page_is_left_to_the_page_cache() {
        let test = |ring: Ring, runtime| async move {
            let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
            let (disk, path) = (RingDisk::new(&ring), folder.path().join("a"));
            let written = async {
                let mut open = disk.open_flags(&path, libc::O_RDWR | libc::O_CREAT).await.unwrap();
                Rc::get_mut(&mut open).unwrap().set_direct(16 << 10).unwrap_err();
                let file = RingFile(open);
                file.write_at(4096, AlignedBuf::zeroed(4096), WriteMode::Durable).await.1.unwrap();
                (file.is_direct(), file.len().await.unwrap())
            };
            drive(&ring, &runtime, written).await
        };
        let thread = start_shard(ThreadOptions::default(), test).unwrap();
        assert_eq!(thread.join().unwrap().unwrap(), (false, 8192));
    }

    #[test]
    fn bulk_transfers_reuse_the_memory_of_the_region() {
        let test = |ring: Ring, runtime| async move {
            let folder = tempfile::tempdir().unwrap();
            let (disk, path) = (RingDisk::new(&ring), folder.path().join("a"));
            let moved = async {
                let file = disk.open(&path, OpenMode::Create).await.unwrap();
                let mut buf = file.bulk_buffer(1 << 20);
                buf.extend_from_slice(&[7; 128 << 10]);
                let start = buf.as_ptr();
                assert!(start.addr().is_multiple_of(2 << 20), "the start of a huge page");
                let (mut buf, written) = file.write_at(0, buf, WriteMode::Cached).await;
                written.unwrap();
                buf.fill(0);
                drop(buf);
                let read = file.read_bulk(0, 256 << 10).await.unwrap();
                assert!(read.as_ptr() == start && read[..] == [7; 128 << 10]);
            };
            drive(&ring, &runtime, moved).await;
        };
        start_shard(ThreadOptions::default(), test).unwrap().join().unwrap().unwrap();
    }

    #[test]
    fn sliced_transfers_move_every_byte() {
        let test = |ring: Ring, runtime| async move {
            let folder = tempfile::tempdir().unwrap();
            let (disk, path) = (RingDisk::scheduled(&ring, &runtime), folder.path().join("a"));
            disk.set_backlog(0.0);
            let moved = async {
                let file = disk.open(&path, OpenMode::Create).await.unwrap();
                disk.note_clients();
                let bytes: Vec<u8> = (0..=250).cycle().take((1 << 20) + 4096).collect();
                let mut buf = file.bulk_buffer(bytes.len());
                buf.extend_from_slice(&bytes);
                file.write_bulk(4096, buf).await.1.unwrap();
                assert!(file.read_bulk(4096, 2 << 20).await.unwrap()[..] == bytes);
            };
            drive(&ring, &runtime, moved).await;
        };
        start_shard(ThreadOptions::default(), test).unwrap().join().unwrap().unwrap();
    }

    /// A file system that supports direct I/O refuses a misaligned length with the same error with
    /// which others refuse all direct I/O.
    #[test]
    #[ignore = "needs direct I/O"]
    fn refused_direct_io_falls_back_to_the_page_cache() {
        let test = |ring: Ring, runtime| async move {
            let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
            let (disk, path) = (RingDisk::new(&ring), folder.path().join("a"));
            let moved = async {
                let RingFile(mut open) = disk.open(&path, OpenMode::Create).await.unwrap();
                let was_direct = open.direct.get();
                Rc::get_mut(&mut open).unwrap().alignment = 1;
                let file = RingFile(open);
                let mut text = AlignedBuf::with_capacity(512);
                text.extend_from_slice(b"no sector");
                file.write_at(0, text, WriteMode::Durable).await.1.unwrap();
                assert_eq!(&file.read_at(0, 9).await.unwrap()[..], b"no sector");
                let next = disk.open(&path, OpenMode::Read).await.unwrap();
                (was_direct, file.is_direct(), next.is_direct())
            };
            drive(&ring, &runtime, moved).await
        };
        let thread = start_shard(ThreadOptions::default(), test).unwrap();
        let (was_direct, is_direct, next_is) = thread.join().unwrap().unwrap();
        assert!(was_direct, "the sources lie on a file system with direct I/O");
        assert!(!is_direct && !next_is);
    }
}

//! The cores on which the threads of each shard run. They also decide where its memory is, because the kernel takes a page
//! from the NUMA node of the thread that first touches it.
//!
//! Invariants:
//! - Shards are pinned only if the operator has chosen the cores, or if they occupy every core in the process's affinity
//!   mask. Otherwise all nodes on a host would choose the same first cores and leave the others idle.
//! - Pinned or not, a shard stays on one NUMA node, unless the operator has chosen where memory comes from.

pub(crate) mod keeper;

use std::io;
use std::os::unix::thread::JoinHandleExt;
use std::thread::JoinHandle;

use annulus_tuning::host::Host;
use annulus_tuning::numa::Numa;

use annulus_config::{Config, data_dirs};

/// The cores in one word of a `cpu_set_t`.
const BITS: usize = libc::c_ulong::BITS as usize;
/// The most cores that Linux supports.
const CORES_MAX: usize = 8192;

/// The cores of a node's shards.
pub(super) struct Pinning {
    cores: Vec<usize>,
    /// The affinity mask of the process; empty if unknown.
    mask: Vec<usize>,
    /// Whether the operator has chosen `cores`.
    is_chosen: bool,
    /// The mask, grouped by NUMA node; empty if shards are not confined to NUMA nodes.
    groups: Vec<Vec<usize>>,
}

/// Where the threads of one shard run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShardCores<'a> {
    /// The core of the shard's own thread; `None` leaves the choice to the kernel.
    pub(super) pinned: Option<usize>,
    /// The cores of the shard's NUMA node; `None` is the whole mask.
    group: Option<&'a [usize]>,
}

impl Pinning {
    /// `is_cores_set`: whether the option `cores` was given.
    pub(super) fn new(config: &Config, is_cores_set: bool, host: &Host, numa: &Numa) -> Pinning {
        // A program that embeds the server chooses cores by changing the `Config`.
        let is_chosen = is_cores_set || config.cores != host.cores_usable();
        let mut groups = numa.core_groups(&host.cores_allowed);
        // Begin where the kernel has placed this process, so that the small nodes of a host do not all share one socket.
        // SAFETY: the call has no arguments.
        let current = usize::try_from(unsafe { libc::sched_getcpu() }).unwrap_or(0);
        let first = groups.iter().position(|group| group.contains(&current));
        // With several drives, a shard must return to the socket of its drive at each start.
        let has_one_drive = data_dirs::split(&config.data_dir).len() == 1;
        groups.rotate_left(first.filter(|_| has_one_drive).unwrap_or(0));
        Pinning { cores: config.cores.clone(), mask: host.cores_allowed.clone(), is_chosen, groups }
    }

    /// Whether the threads of a shard get only a part of the mask, from their start.
    pub(super) fn confines_shards(&self) -> bool {
        !self.groups.is_empty()
    }

    /// The cores of a shard in a node with `shards` shards.
    pub(super) fn of(&self, shard: u32, shards: u32) -> ShardCores<'_> {
        let fills_mask = self.cores == self.mask && shards as usize >= self.mask.len();
        let is_pinned = self.is_chosen || (fills_mask && may_set_affinity());
        let pinned = is_pinned.then(|| self.cores[shard as usize % self.cores.len()]);
        let group = match pinned {
            Some(core) => self.groups.iter().find(|group| group.contains(&core)),
            None => self.group_of_unpinned(shard),
        };
        ShardCores { pinned, group: group.map(Vec::as_slice) }
    }

    /// Each shard in turn goes to the group with the fewest shards per core.
    fn group_of_unpinned(&self, shard: u32) -> Option<&Vec<usize>> {
        let (groups, mut chosen) = (&self.groups, 0);
        let mut counts = vec![0; groups.len()];
        for _ in 0..=shard {
            chosen = (0..groups.len()).min_by(|a, b| {
                (counts[*a] * groups[*b].len()).cmp(&(counts[*b] * groups[*a].len()))
            })?;
            counts[chosen] += 1;
        }
        groups.get(chosen)
    }

    /// Moves the running thread of a shard.
    pub(super) fn repin<T>(&self, thread: &JoinHandle<T>, cores: ShardCores<'_>) -> io::Result<()> {
        let set = cpu_set(cores.of_own_thread().unwrap_or(&self.mask));
        let (thread, size) = (thread.as_pthread_t(), size_of_val(&*set));
        // SAFETY: the thread has not been joined, because its handle exists. `set` has `size` readable
        // bytes, and at least the size and alignment of a `cpu_set_t`.
        match unsafe { libc::pthread_setaffinity_np(thread, size, set.as_ptr().cast()) } {
            0 => Ok(()),
            code => Err(io::Error::from_raw_os_error(code)),
        }
    }
}

impl ShardCores<'_> {
    /// The cores of the shard's own thread; `None` is the whole mask.
    fn of_own_thread(&self) -> Option<&[usize]> {
        self.pinned.as_ref().map(std::slice::from_ref).or(self.group)
    }

    /// Whether the shard stays on the NUMA node that has these cores.
    pub(super) fn is_within(self, cores: &[usize]) -> bool {
        let core = self.pinned.or_else(|| self.group?.first().copied());
        core.is_some_and(|core| cores.contains(&core))
    }

    /// Calls `start` on the shard's NUMA node, so that the threads it starts inherit those cores. A shard creates its ring
    /// and its I/O threads before it pins itself, and the I/O threads are the first to touch the buffers of reads.
    ///
    /// The call uses a thread of its own, because the mask of the main thread counts as that of the process.
    pub(super) fn start_within<T: Send>(self, start: impl FnOnce() -> T + Send) -> io::Result<T> {
        let Some(group) = self.group else { return Ok(start()) };
        let confined = || {
            if let Err(error) = set_affinity(group) {
                tracing::debug!(%error, "cannot confine a shard to its NUMA node");
            }
            start()
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, confined)?;
            Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    }
}

/// False if a seccomp filter refuses the call. The kernel itself rejects an empty set as invalid.
fn may_set_affinity() -> bool {
    set_affinity(&[]).is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL))
}

/// Restricts the calling thread to these cores.
fn set_affinity(cores: &[usize]) -> io::Result<()> {
    set_affinity_of(0, cores)
}

/// The cores of a thread of this process, ascending. Thread 0 is the caller.
fn affinity(thread: libc::pid_t) -> io::Result<Vec<usize>> {
    let mut set: [libc::c_ulong; CORES_MAX / BITS] = [0; CORES_MAX / BITS];
    // SAFETY: `set` has that many writable bytes, and at least the size and alignment of a `cpu_set_t`.
    if unsafe { libc::sched_getaffinity(thread, size_of_val(&set), set.as_mut_ptr().cast()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let words = set.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1);
    Ok((0..words * BITS).filter(|core| set[core / BITS] & (1 << (core % BITS)) != 0).collect())
}

fn set_affinity_of(thread: libc::pid_t, cores: &[usize]) -> io::Result<()> {
    let set = cpu_set(cores);
    // SAFETY: `set` has that many readable bytes, and at least the size and alignment of a `cpu_set_t`.
    match unsafe { libc::sched_setaffinity(thread, size_of_val(&*set), set.as_ptr().cast()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// A `cpu_set_t`, extended if a core requires it.
fn cpu_set(cores: &[usize]) -> Vec<libc::c_ulong> {
    let mut set = vec![0; size_of::<libc::cpu_set_t>() * 8 / BITS];
    for core in cores {
        set.resize(set.len().max(core / BITS + 1), 0);
        set[core / BITS] |= 1 << (core % BITS);
    }
    set
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_config::{CoreList, Flags};

    fn cores_of(shards: u32, cores: Option<&[usize]>, quota: Option<f64>) -> Option<Vec<usize>> {
        let host = Host { cores_allowed: vec![2, 3, 4], cpu_quota_cores: quota, ..Host::default() };
        let flags = Flags { cores: cores.map(|it| CoreList(it.to_vec())), ..Flags::default() };
        let config = Config::resolve(flags, &host).unwrap();
        let pinning = Pinning::new(&config, cores.is_some(), &host, &Numa::default());
        (0..shards).map(|shard| pinning.of(shard, shards).pinned).collect()
    }

    fn cores_of_this_thread() -> Vec<usize> {
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
        let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
        annulus_tuning::host::parse_core_list(list.unwrap()).unwrap()
    }

    #[test]
    fn shards_are_pinned_by_default_only_if_they_fill_the_mask() {
        assert_eq!(cores_of(2, None, None), None);
        assert_eq!(cores_of(3, None, None), Some(vec![2, 3, 4]));
        assert_eq!(cores_of(4, None, None), Some(vec![2, 3, 4, 2]));
        assert_eq!(cores_of(2, None, Some(2.0)), None);
        assert_eq!(cores_of(3, None, Some(2.0)), None);
    }

    #[test]
    fn shards_are_pinned_to_chosen_cores() {
        assert_eq!(cores_of(2, Some(&[4]), None), Some(vec![4, 4]));
        assert_eq!(cores_of(1, Some(&[2, 3, 4]), None), Some(vec![2]));
    }

    #[test]
    fn shards_are_spread_over_numa_nodes_in_proportion_to_their_cores() {
        let (mask, groups) = (Vec::from_iter(0..6), vec![vec![0, 1, 2, 3], vec![4, 5]]);
        let pinning = Pinning { cores: mask.clone(), mask, is_chosen: false, groups };
        let first_cores = |shards| -> Vec<usize> {
            (0..shards).map(|shard| pinning.of(shard, shards).group.unwrap()[0]).collect()
        };
        assert_eq!(first_cores(2), [0, 4]);
        assert_eq!(first_cores(5), [0, 4, 0, 0, 4]);
        assert_eq!(first_cores(7), [0, 0, 0, 0, 4, 4, 0], "pinned shards follow their cores");
    }

    #[test]
    fn threads_of_a_shard_inherit_its_numa_node_unless_the_kernel_refuses() {
        let mask = Host::probe().cores_allowed;
        let inherited = |group: &[usize]| {
            let cores = ShardCores { pinned: None, group: Some(group) };
            cores.start_within(|| std::thread::spawn(cores_of_this_thread)).unwrap().join().unwrap()
        };
        let before = cores_of_this_thread();
        assert_eq!(inherited(&mask[..1]), mask[..1]);
        assert_eq!(inherited(&[60_000]), before);
        assert_eq!(cores_of_this_thread(), before);
    }

    #[test]
    fn running_thread_is_pinned_and_released() {
        let mask = Host::probe().cores_allowed;
        let pinning = Pinning { cores: Vec::new(), mask, is_chosen: false, groups: Vec::new() };
        let (request, requests) = std::sync::mpsc::channel();
        let (reply, replies) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            for () in requests {
                reply.send(cores_of_this_thread()).unwrap();
            }
        });
        let (first, last) = (&pinning.mask[..1], *pinning.mask.last().unwrap());
        for (pinned, group, expected) in [
            (Some(last), None, vec![last]),
            (None, Some(first), first.to_vec()),
            (None, None, pinning.mask.clone()),
        ] {
            pinning.repin(&thread, ShardCores { pinned, group }).unwrap();
            request.send(()).unwrap();
            assert_eq!(replies.recv().unwrap(), expected);
        }
        drop(request);
        thread.join().unwrap();
    }
}

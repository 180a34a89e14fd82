//! Returns the shards to their cores after the kernel has reset their CPU affinity.
//!
//! Linux 6.1 gives every thread all cores of its cpuset whenever that cpuset changes. That includes the moment when
//! systemd enables the controller for an unrelated unit.
//!
//! Invariant: no thread leaves the current mask of the process, and a thread that an operator has confined stays there.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};

use annulus_tuning::host::format_core_list;

use super::{Pinning, affinity, set_affinity_of};

/// Checks the affinity of the node's threads. Only the main thread may use it.
pub(crate) struct AffinityKeeper {
    pinning: Arc<Pinning>,
    registry: ShardRegistry,
    started: mpsc::Receiver<ShardThread>,
    shards: Vec<ShardThread>,
    /// The threads that were confined to a NUMA node at the last check, with the index of its group of cores.
    confined: BTreeMap<libc::pid_t, usize>,
}

/// Where the thread of a shard announces itself.
#[derive(Clone)]
pub(crate) struct ShardRegistry(mpsc::Sender<ShardThread>);

struct ShardThread {
    shard: u32,
    id: libc::pid_t,
    /// The cores that the keeper has set last.
    restored: Vec<usize>,
    /// Whether the log already reports that the shard is not on its cores.
    is_displaced: bool,
}

impl ShardRegistry {
    /// To be called by a shard after it has pinned itself.
    pub(crate) fn add_this_thread(&self, shard: u32) {
        // SAFETY: the call has no arguments. glibc wraps it only from version 2.30.
        if let Ok(id) = unsafe { libc::syscall(libc::SYS_gettid) }.try_into() {
            let _ =
                self.0.send(ShardThread { shard, id, restored: Vec::new(), is_displaced: false });
        }
    }
}

impl AffinityKeeper {
    pub(crate) fn new(pinning: Arc<Pinning>) -> AffinityKeeper {
        let (sender, started) = mpsc::channel();
        let registry = ShardRegistry(sender);
        AffinityKeeper { pinning, registry, started, shards: Vec::new(), confined: BTreeMap::new() }
    }

    pub(crate) fn registry(&self) -> ShardRegistry {
        self.registry.clone()
    }

    /// Restores what was reset since the last call.
    pub(crate) fn check(&mut self, shard_count: u32) {
        self.shards.extend(self.started.try_iter());
        let Ok(mask) = affinity(0) else { return };
        let mut shards = 0;
        for thread in &mut self.shards {
            if let Some(wanted) = self.pinning.of(thread.shard, shard_count).of_own_thread() {
                shards += u32::from(thread.restore(wanted, &mask));
            }
        }
        if shards > 0 {
            tracing::info!(
                shards,
                "restored the CPU affinity of shards, which the system had reset"
            );
            for (id, group) in &self.confined {
                if affinity(*id).is_ok_and(|it| it == mask) {
                    // The thread may have ended, or belong to the kernel.
                    let _ = set_affinity_of(*id, &within(&self.pinning.groups[*group], &mask));
                }
            }
        }
        if self.pinning.confines_shards() {
            self.find_confined_threads();
        }
    }

    /// I/O threads come and go, and only their affinity shows to which NUMA node they belong.
    fn find_confined_threads(&mut self) {
        let Ok(tasks) = std::fs::read_dir("/proc/self/task") else { return };
        let ids = tasks.flatten().filter_map(|it| it.file_name().to_str()?.parse().ok());
        let mask = affinity(0).unwrap_or_default();
        let with_group = |id| {
            let cores = affinity(id).ok()?;
            let group = self.pinning.groups.iter().position(|it| *it == cores && cores != mask);
            Some((id, self.confined.get(&id).copied().or(group)?))
        };
        self.confined = ids.filter_map(with_group).collect();
    }
}

impl ShardThread {
    /// Returns whether it has moved the thread.
    fn restore(&mut self, wanted: &[usize], mask: &[usize]) -> bool {
        let Ok(current) = affinity(self.id) else { return false };
        let allowed = within(wanted, mask);
        let is_reset = current != allowed && (current == mask || current == self.restored);
        let is_restored = is_reset && set_affinity_of(self.id, &allowed).is_ok();
        if is_restored {
            self.restored = allowed;
        }
        let is_displaced = !is_restored && within(&current, wanted) != current;
        if is_displaced && !self.is_displaced {
            tracing::warn!(
                shard = self.shard,
                expected = format_core_list(wanted),
                actual = format_core_list(&current),
                "the shard was moved off its cores, so it may be slower; allow those cores again, or restart the node"
            );
        }
        self.is_displaced = is_displaced;
        is_restored
    }
}

/// `mask` is sorted.
fn within(cores: &[usize], mask: &[usize]) -> Vec<usize> {
    cores.iter().copied().filter(|core| mask.binary_search(core).is_ok()).collect()
}

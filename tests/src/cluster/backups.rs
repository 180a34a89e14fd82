//! Backups of a simulated cluster with the commands of earlier releases, made while clients write and nodes fail.
//!
//! Invariant: what a restore would find counts as a read of each key, made when the backup began. So the
//! checkers of all other reads say whether an acknowledged write is missing, a deleted key is back, or a value is there that
//! was written later.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use annulus_backup::internal::Extent;
use annulus_engine::Result;
use annulus_engine::model::Timestamp;
use annulus_engine::runtime::{Class, Runtime as _};
use annulus_engine::sim::{SimDisk, SimRuntime};

use super::backup_target::Restored;
use super::history_log::key_name;
use super::host::{Host, SimShard};
use super::{LWW, SIBLINGS, SimCluster};
use crate::history::{Answer, Reading};
use crate::network::ShardAddress;

/// How long a step may take on a node before it counts as missing, in nanoseconds of virtual time.
const STEP_NANOS: u64 = 3_000_000_000;
/// Time for the replicas to agree that a tombstone may be purged, in nanoseconds.
const PURGE_NANOS: u64 = 3_000_000_000;
/// Backups have numbers above those of all clients.
const FIRST_CLIENT: u32 = 1 << 20;

/// A shard that takes part.
pub(super) struct Part {
    pub(super) address: ShardAddress,
    pub(super) shard: SimShard,
    pub(super) disk: SimDisk,
    runtime: SimRuntime,
    pub(super) dir: PathBuf,
}

impl Part {
    /// `None` if the shard is not running.
    pub(super) fn of(host: &Host, dir: PathBuf) -> Option<Part> {
        let (disk, runtime) = (host.disk.clone(), host.runtime.clone());
        Some(Part { address: host.address, shard: host.shard()?, disk, runtime, dir })
    }
}

impl SimCluster {
    /// Lets all nodes but one purge their tombstones, with the clients paused. That node keeps its latest writes in memory,
    /// so a backup finds them in a new table, above the values that they have replaced.
    pub fn purge_except(&mut self, spared: u32) {
        self.quiet();
        for nanos in [PURGE_NANOS, PURGE_NANOS / 10, PURGE_NANOS / 10] {
            self.drive(nanos);
            let others = (0..).zip(&self.nodes).filter(|(node, _)| *node != spared);
            for shard in others.flat_map(|(_, node)| &node.hosts).filter_map(Host::shard) {
                shard.request_compaction(None, self.now());
            }
        }
        self.drive(PURGE_NANOS / 10);
    }

    /// Makes a backup of the nodes that are up, and reads it back.
    pub fn back_up(&mut self) {
        let number = u32::try_from(self.turns).unwrap_or(u32::MAX);
        let hosts = self.nodes.iter().filter(|node| node.hosts.iter().all(Host::is_up));
        let dir = Path::new("backups").join(number.to_string());
        let parts = hosts.flat_map(|node| &node.hosts).filter_map(|it| Part::of(it, dir.clone()));
        let mut parts: Vec<Part> = parts.collect();
        let (now, wall) = (self.now(), self.executor.runtime().true_wall());
        let mut reads = Vec::new();
        for target in &self.mix.targets.clone() {
            if [LWW, SIBLINGS].contains(&target.namespace) {
                for key in 0..target.keys {
                    let client = FIRST_CLIENT + number;
                    let read = self.history_log.begin_read(now, client, target.namespace, key);
                    reads.push((target.namespace, key, read));
                }
            }
        }
        let amnesia = self.shards_with_amnesia();
        let begun = self.on_all(&mut parts, |part| {
            let (shard, dir) = (part.shard.clone(), part.dir.clone());
            async move { shard.begin_snapshot(&dir).await.map(|()| shard.clock_last()) }
        });
        let Some(moment) = begun.into_iter().max() else {
            for (namespace, _, read) in reads {
                self.history_log.end_read(namespace, read, now, Answer::NotStarted);
            }
            return;
        };
        let before = self.generations();
        let _ended = self.on_all(&mut parts, |part| {
            let (shard, dir) = (part.shard.clone(), part.dir.clone());
            async move { shard.end_snapshot(&dir, moment).await }
        });
        let (after, returned) = (self.generations(), self.now());
        let snapshots = self.read_snapshots(&mut parts, &amnesia);
        let nodes: BTreeSet<u32> = parts.iter().map(|part| part.address.node).collect();
        let members = self.member_numbers();
        let absent = members.iter().filter(|node| !nodes.contains(node));
        let missing_nodes = Vec::from_iter(absent.map(|node| node + 1));
        let (members, missing) = (members.len(), missing_nodes.len());
        self.note(format!("a backup of {} of {members} nodes at {moment:?}", nodes.len()));
        // Partitions may have moved while the snapshots ended: a real backup is then begun anew.
        let is_made = before == after && before.len() == 1 && !nodes.is_empty();
        let schema = self.nodes.iter().flat_map(|node| &node.hosts).find_map(Host::schema);
        let restored = schema.filter(|_| is_made).and_then(|schema| {
            let extent = Extent::Legacy { moment, schema: &schema, missing_nodes };
            let index = self.store_backup(snapshots, extent);
            self.restore_backup(index, &self.namespaces_of_backup(index), Vec::new(), wall)
        });
        let small = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
        for (namespace, key, read) in reads {
            let replicas = usize::from(self.history_log.replicas(namespace)).min(members);
            let present = small(replicas.saturating_sub(missing));
            // Without any replica of a key it is refused.
            let is_exact =
                |it: &&Restored| present > 0 && !it.contents.damaged.contains(&namespace);
            let Some(restored) = restored.as_ref().filter(is_exact) else {
                self.history_log.end_read(namespace, read, returned, Answer::NotStarted);
                continue;
            };
            let values = restored.contents.values.get(&(namespace, key_name(namespace, key)));
            let values =
                values.into_iter().flatten().map(|it| (it.version, it.expiry_ms, &it.value[..]));
            let values = self.history_log.seen(key, values);
            // Damage that leaves no marker costs no write that a majority has.
            let intact = present.saturating_sub(small(restored.impaired.len()));
            let primaries = intact.max(small(replicas - replicas / 2)).min(present);
            let reading =
                Reading { values, as_of: Timestamp::ZERO, answers: small(nodes.len()), primaries };
            self.history_log.end_read(namespace, read, returned, Answer::Values(reading));
        }
    }

    /// The versions of the schema that running nodes have.
    pub(super) fn generations(&self) -> BTreeSet<u64> {
        let hosts = self.nodes.iter().flat_map(|node| &node.hosts);
        hosts.filter_map(|host| host.schema()).map(|schema| schema.epoch()).collect()
    }

    /// Runs a task on each shard while everything else goes on. Nodes where it fails, or does not end, take no further part.
    pub(super) fn on_all<T: 'static, F: Future<Output = Result<T>> + 'static>(
        &mut self,
        parts: &mut Vec<Part>,
        task: impl Fn(&Part) -> F,
    ) -> Vec<T> {
        let slots: Vec<Rc<RefCell<Option<Result<T>>>>> =
            parts.iter().map(|_| Rc::default()).collect();
        for (part, slot) in parts.iter().zip(&slots) {
            let (slot, task) = (Rc::clone(slot), task(part));
            part.runtime.spawn(Class::Foreground, async move {
                let done = task.await;
                *slot.borrow_mut() = Some(done);
            });
        }
        let until = self.now().after_nanos(STEP_NANOS);
        self.drive_until(until, |_| slots.iter().all(|slot| slot.borrow().is_some()));
        let mut lost = BTreeSet::new();
        let mut done = Vec::new();
        for (part, slot) in parts.iter().zip(slots) {
            match slot.borrow_mut().take() {
                Some(Ok(value)) => done.push((part.address.node, value)),
                _ => _ = lost.insert(part.address.node),
            }
        }
        parts.retain(|part| !lost.contains(&part.address.node));
        done.retain(|(node, _)| !lost.contains(node));
        done.into_iter().map(|(_, value)| value).collect()
    }
}

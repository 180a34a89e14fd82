//! Whether a data directory replaces a lost one, and how far it has recovered.
//!
//! A bootstrap list gives a node its old ID, so it is a replica of partitions whose data it lacks. Only the other nodes
//! know the difference from a first start: they remember a boot of the lost directory.
//!
//! ```text
//! Unknown --every other node remembers no earlier boot, or all shards have caught up--> Complete
//!    '--a node remembers a lost directory, and its schema is here--> Rebuilding --caught up--^
//! ```
//!
//! A node that has lost one of several drives also keeps its ID, and begins in `Unconfirmed`. Its empty shards store
//! nothing until all of them have found intact replicas, and every drive has the stage `Rebuilding`.
//!
//! One node that remembers nothing proves nothing: it may have lost its disk too. While the stage is `Unknown` and the
//! schema is the initial one, the node refuses scans and backups. Programs written for earlier releases start only a part
//! of the list, so the node counts for reads of single keys as long as the nodes that it has reached remember nothing.
//!
//! Invariant: the file `INCOMPLETE` exists from before the first handshake, which replaces what the other node
//! remembers, until the state is `Complete`. A crash therefore never makes an incomplete replica count for reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock, RwLockWriteGuard};

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Shard;

use crate::metadata::namespaces::Schema;

/// What another node remembers of this one from before the present boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remembered {
    Nothing,
    /// An earlier boot of this data directory.
    ThisDirectory,
    /// A boot from before this data directory was created.
    LostDirectory,
}

/// What the file `INCOMPLETE` states.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    #[default]
    Complete,
    Unknown,
    Unconfirmed,
    Rebuilding,
}

#[derive(Debug, Default)]
struct State {
    stage: Stage,
    /// The stage that the file has.
    saved: Stage,
    /// For each shard that has caught up: the end of its log at that time, until that is durable.
    caught_up: BTreeMap<usize, Option<Lsn>>,
    /// The most that each node has remembered since this start.
    reports: BTreeMap<NodeId, Remembered>,
    accepted_losses: u64,
    successors: BTreeSet<u32>,
    confirmed: BTreeSet<u32>,
}

impl State {
    fn is_known_loss(&self) -> bool {
        matches!(self.stage, Stage::Unconfirmed | Stage::Rebuilding)
            || self.reports.values().any(|it| *it == Remembered::LostDirectory)
    }
}

/// The stage of a running node.
#[derive(Debug, Default)]
pub struct Replacement {
    state: RwLock<State>,
    /// Whether the stage is not `Complete`.
    is_pending: AtomicBool,
    /// The same, except that it is false while the cluster is presumed to be new. Reads check it.
    may_lack_data: AtomicBool,
}

impl Replacement {
    /// Begins with the stored stage. `successors` are the shards whose missing directory may still return.
    pub fn load(&self, saved: Stage, successors: BTreeSet<u32>) {
        let mut state = self.lock();
        let is_over = saved == Stage::Unconfirmed && successors.is_empty();
        (state.saved, state.successors) = (saved, successors);
        self.set(&mut state, if is_over { Stage::Rebuilding } else { saved });
    }

    /// Whether this shard must store nothing.
    pub fn is_unconfirmed(&self, shard: u32) -> bool {
        let state = self.lock();
        state.saved == Stage::Unconfirmed && state.successors.contains(&shard)
    }

    /// Records that other replicas have the data of this shard.
    pub fn confirm(&self, shard: u32) {
        let mut state = self.lock();
        state.confirmed.insert(shard);
        if state.stage == Stage::Unconfirmed && state.confirmed.is_superset(&state.successors) {
            tracing::warn!(shards = ?state.successors, "rebuilding lost shards from the other nodes");
            self.set(&mut state, Stage::Rebuilding);
        }
    }

    /// Whether the node may be a replica of data that it has not received yet.
    pub fn may_lack_data(&self) -> bool {
        self.may_lack_data.load(Ordering::Acquire)
    }

    /// Whether the stage can still advance.
    pub fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Acquire)
    }

    /// Whether the node would count for reads after a crash too.
    pub fn is_saved_complete(&self) -> bool {
        self.lock().saved == Stage::Complete
    }

    /// Whether the directory is known to replace a lost one.
    pub fn is_known_loss(&self) -> bool {
        self.lock().is_known_loss()
    }

    /// Whether the node cannot tell yet whether its cluster is new.
    pub fn awaits_nodes(&self, schema: &Schema) -> bool {
        self.is_pending() && schema.is_initial() && self.lock().stage == Stage::Unknown
    }

    /// Records what another node remembered of this one in a handshake.
    pub fn note(&self, node: NodeId, remembered: Remembered) {
        let mut state = self.lock();
        if remembered == Remembered::LostDirectory && !state.is_known_loss() {
            tracing::warn!(
                "this data directory replaces a lost one; the node does not count for reads until it has \
                 received its data"
            );
            if state.stage == Stage::Complete {
                state.caught_up.clear();
                self.set(&mut state, Stage::Rebuilding);
            }
        }
        // In later handshakes the other node remembers only the present boot.
        let report = state.reports.entry(node).or_insert(remembered);
        *report = remembered.max(*report);
        self.publish(&state);
    }

    /// Leaves the stage `Unknown` if the reports allow that. `others` are the other members, and `has_schema_of` is
    /// whether this node has adopted the schema of one.
    pub fn conclude(
        &self,
        mut others: impl Iterator<Item = NodeId>,
        has_schema_of: impl Fn(NodeId) -> bool,
    ) {
        let mut state = self.lock();
        if state.stage != Stage::Unknown {
            return;
        }
        let mut reports = state.reports.iter();
        if reports.any(|(node, it)| *it == Remembered::LostDirectory && has_schema_of(*node)) {
            self.set(&mut state, Stage::Rebuilding);
        // `ThisDirectory` proves nothing: an earlier process may have ended before it stored the report of a lost one.
        } else if state.reports.values().all(|it| *it == Remembered::Nothing)
            && others.all(|node| state.reports.contains_key(&node))
        {
            self.set(&mut state, Stage::Complete);
        }
    }

    /// Records that an operator accepts the loss of what only lost replicas had.
    pub fn accept_loss(&self) {
        self.lock().accepted_losses += 1;
    }

    pub fn is_loss_accepted(&self) -> bool {
        self.accepted_losses() > 0
    }

    pub fn accepted_losses(&self) -> u64 {
        self.lock().accepted_losses
    }

    /// Checks whether shard number `index` of `count` has caught up. Each shard calls this periodically.
    pub fn check<D: Disk, R: Runtime>(&self, index: usize, count: usize, shard: &Shard<D, R>) {
        if !self.may_lack_data() || !shard.gaps().into_iter().all(|it| shard.is_founded(it)) {
            return;
        }
        let mut state = self.lock();
        let end = state.caught_up.entry(index).or_insert(Some(shard.appended()));
        end.take_if(|end| shard.durable() >= *end);
        if state.caught_up.values().filter(|end| end.is_none()).count() == count {
            tracing::info!("this node has received all its data");
            self.set(&mut state, Stage::Complete);
        }
    }

    /// Calls `store` if the stage has changed. It writes to the working drives, and returns whether that has succeeded.
    pub fn save(&self, do_all_drives_work: bool, store: impl FnOnce(Stage) -> bool) {
        let (stage, saved) = {
            let state = self.lock();
            (state.stage, state.saved)
        };
        // A drive that kept the stage `Unconfirmed` would admit the missing shards again.
        if stage != saved && (do_all_drives_work || saved != Stage::Unconfirmed) && store(stage) {
            self.lock().saved = stage;
        }
    }

    fn set(&self, state: &mut State, stage: Stage) {
        state.stage = stage;
        self.publish(state);
    }

    fn publish(&self, state: &State) {
        let is_pending = state.stage != Stage::Complete;
        let is_presumed_new = state.stage == Stage::Unknown
            && state.reports.values().max() == Some(&Remembered::Nothing);
        self.is_pending.store(is_pending, Ordering::Release);
        self.may_lack_data.store(is_pending && !is_presumed_new, Ordering::Release);
    }

    fn lock(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_directory_stays_incomplete_across_crashes() {
        let file = std::cell::Cell::new(Stage::Unknown);
        let store = |stage| {
            file.set(stage);
            true
        };
        let start = |remembered| {
            let replacement = Replacement::default();
            replacement.load(file.get(), BTreeSet::new());
            replacement.note(NodeId(2), remembered);
            replacement.conclude([NodeId(2)].into_iter(), |_| true);
            replacement
        };
        assert!(start(Remembered::LostDirectory).may_lack_data());
        // That process has saved nothing, and the other node now remembers its boot.
        assert!(start(Remembered::ThisDirectory).may_lack_data());
        start(Remembered::LostDirectory).save(true, store);
        assert!(start(Remembered::Nothing).may_lack_data());

        file.set(Stage::Unknown);
        start(Remembered::Nothing).save(true, store);
        assert!(!start(Remembered::ThisDirectory).may_lack_data(), "it was a first start");
    }

    #[test]
    fn successors_store_nothing_until_all_are_confirmed_on_every_drive() {
        let replacement = Replacement::default();
        replacement.load(Stage::Unconfirmed, [1, 2].into());
        for (shard, do_all_drives_work, is_stored) in
            [(1, true, true), (2, false, true), (2, true, false)]
        {
            replacement.confirm(shard);
            replacement.save(do_all_drives_work, |_| is_stored);
            assert!(replacement.is_unconfirmed(1) && !replacement.is_unconfirmed(0));
        }
        replacement.save(true, |stage| stage == Stage::Rebuilding);
        assert!(!replacement.is_unconfirmed(1) && replacement.may_lack_data());
    }

    #[test]
    fn node_counts_for_reads_only_while_no_node_remembers_it() {
        let replacement = Replacement::default();
        replacement.set(&mut replacement.lock(), Stage::Unknown);
        assert!(replacement.may_lack_data());
        replacement.note(NodeId(2), Remembered::Nothing);
        assert!(!replacement.may_lack_data() && replacement.is_pending());
        replacement.note(NodeId(3), Remembered::LostDirectory);
        assert!(replacement.may_lack_data());
    }

    #[test]
    fn cluster_is_new_only_if_every_node_remembers_nothing() {
        let stage_after = |reports: &[(u32, Remembered)], has_schema| {
            let replacement = Replacement::default();
            replacement.set(&mut replacement.lock(), Stage::Unknown);
            for (node, remembered) in reports {
                replacement.note(NodeId(*node), *remembered);
                replacement.conclude([NodeId(2), NodeId(3)].into_iter(), |_| has_schema);
            }
            replacement.lock().stage
        };
        let (nothing, lost) = (Remembered::Nothing, Remembered::LostDirectory);
        assert_eq!(stage_after(&[(2, nothing), (2, nothing)], true), Stage::Unknown);
        assert_eq!(stage_after(&[(2, nothing), (3, nothing)], true), Stage::Complete);
        assert_eq!(stage_after(&[(2, nothing), (3, lost)], true), Stage::Rebuilding);
        assert_eq!(stage_after(&[(2, nothing), (3, lost), (3, nothing)], false), Stage::Unknown);
    }
}

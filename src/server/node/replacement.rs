//! Whether a data directory that was created from a bootstrap list replaces a lost one.
//!
//! The list gives such a node its old ID, so it is a replica of partitions whose data it lacks. Only the other nodes
//! know the difference from a first start: they remember a boot of the lost directory.
//!
//! ```text
//! Unknown --every other node remembers no earlier boot, or all shards have caught up--> Complete
//!    '--a node remembers a lost directory, and its schema is here--> Rebuilding --caught up--^
//! ```
//!
//! A node that has lost one of several drives also keeps its ID, and begins in `Rebuilding`.
//!
//! One node that remembers nothing proves nothing: it may have lost its disk too. While the stage is `Unknown` and the
//! schema is the initial one, the node refuses scans and backups. Programs written for earlier releases start only a part
//! of the list, so the node counts for reads of single keys as long as the nodes that it has reached remember nothing.
//!
//! Invariant: the file `INCOMPLETE` exists from before the first handshake, which replaces what the other node
//! remembers, until the state is `Complete`. A crash therefore never makes an incomplete replica count for reads.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock, RwLockWriteGuard};

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Shard;
use annulus_node::metadata::namespaces::Schema;

use crate::error::NodeError;
use crate::links::Remembered;
use annulus_config::durable;

/// Name of the file in the data directory.
pub(crate) const FILE_NAME: &str = "INCOMPLETE";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Complete,
    Unknown,
    Rebuilding,
}

impl Stage {
    /// The content of the file, if there is one.
    fn text(self) -> Option<&'static str> {
        match self {
            Stage::Complete => None,
            Stage::Unknown => Some("unknown\n"),
            Stage::Rebuilding => Some("rebuilding\n"),
        }
    }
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
    is_loss_accepted: bool,
}

impl State {
    fn is_known_loss(&self) -> bool {
        self.stage == Stage::Rebuilding
            || self.reports.values().any(|it| *it == Remembered::LostDirectory)
    }
}

/// The stage of a directory that was created from a list.
#[derive(Debug, Default)]
pub(crate) struct Replacement {
    state: RwLock<State>,
    /// Whether the stage is not `Complete`.
    is_pending: AtomicBool,
    /// The same, except that it is false while the cluster is presumed to be new. Reads check it.
    may_lack_data: AtomicBool,
}

impl Replacement {
    /// Marks a directory that is being created from a list.
    pub(crate) fn mark_new(dir: &Path) -> Result<(), NodeError> {
        write(dir, Stage::Unknown).map_err(NodeError::file(&dir.join(FILE_NAME)))
    }

    /// Marks the directory of a node that has lost a drive.
    pub(crate) fn mark_rebuilding(dir: &Path) -> Result<(), NodeError> {
        write(dir, Stage::Rebuilding).map_err(NodeError::file(&dir.join(FILE_NAME)))
    }

    /// Reads the file of the directory.
    pub(crate) fn load(&self, dir: &Path) -> Result<(), NodeError> {
        let path = dir.join(FILE_NAME);
        let stage = match std::fs::read_to_string(&path) {
            Ok(text) if Some(text.as_str()) == Stage::Unknown.text() => Stage::Unknown,
            Ok(_) => Stage::Rebuilding,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Stage::Complete,
            Err(source) => return Err(NodeError::File { path, source }),
        };
        let mut state = self.lock();
        state.saved = stage;
        self.set(&mut state, stage);
        Ok(())
    }

    /// Whether the node may be a replica of data that it has not received yet.
    pub(crate) fn may_lack_data(&self) -> bool {
        self.may_lack_data.load(Ordering::Acquire)
    }

    /// Whether the stage can still advance.
    pub(crate) fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Acquire)
    }

    /// Whether the node would count for reads after a crash too.
    pub(crate) fn is_saved_complete(&self) -> bool {
        self.lock().saved == Stage::Complete
    }

    /// Whether the directory is known to replace a lost one.
    pub(crate) fn is_known_loss(&self) -> bool {
        self.lock().is_known_loss()
    }

    /// Whether the node cannot tell yet whether its cluster is new.
    pub(crate) fn awaits_nodes(&self, schema: &Schema) -> bool {
        self.is_pending() && schema.is_initial() && self.lock().stage == Stage::Unknown
    }

    /// Records what another node remembered of this one in a handshake.
    pub(crate) fn note(&self, node: NodeId, remembered: Remembered) {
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
    pub(crate) fn conclude(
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
    pub(crate) fn accept_loss(&self) {
        self.lock().is_loss_accepted = true;
    }

    pub(crate) fn is_loss_accepted(&self) -> bool {
        self.lock().is_loss_accepted
    }

    /// Checks whether shard number `index` of `count` has caught up. Each shard calls this periodically.
    pub(crate) fn check<D: Disk, R: Runtime>(
        &self,
        index: usize,
        count: usize,
        shard: &Shard<D, R>,
    ) {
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

    /// Updates the file if the stage has changed.
    pub(crate) fn save(&self, dirs: &[&Path]) {
        let (stage, saved) = {
            let state = self.lock();
            (state.stage, state.saved)
        };
        if stage != saved {
            match dirs.iter().try_for_each(|dir| write(dir, stage)) {
                Ok(()) => self.lock().saved = stage,
                Err(error) => tracing::warn!(%error, file = FILE_NAME, "cannot update the file"),
            }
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

fn write(dir: &Path, stage: Stage) -> std::io::Result<()> {
    match stage.text() {
        Some(text) => durable::replace(dir, FILE_NAME, text.as_bytes(), durable::READABLE),
        None => match std::fs::remove_file(dir.join(FILE_NAME)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            _ => std::fs::File::open(dir)?.sync_all(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_directory_stays_incomplete_across_crashes() {
        let dir = tempfile::tempdir().unwrap();
        let start = |remembered| {
            let replacement = Replacement::default();
            replacement.load(dir.path()).unwrap();
            replacement.note(NodeId(2), remembered);
            replacement.conclude([NodeId(2)].into_iter(), |_| true);
            replacement
        };
        Replacement::mark_new(dir.path()).unwrap();
        assert!(start(Remembered::LostDirectory).may_lack_data());
        // That process has saved nothing, and the other node now remembers its boot.
        assert!(start(Remembered::ThisDirectory).may_lack_data());
        start(Remembered::LostDirectory).save(&[dir.path()]);
        assert!(start(Remembered::Nothing).may_lack_data());

        Replacement::mark_new(dir.path()).unwrap();
        start(Remembered::Nothing).save(&[dir.path()]);
        assert!(!start(Remembered::ThisDirectory).may_lack_data(), "it was a first start");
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

//! What the archive has stored of this node since its start. Readiness depends on it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use annulus_backup::recorder::{ARCHIVE_PREFIX, Suspended};

/// How long a node waits for the archive before it is ready anyway, after its start and after the rebuild of a lost
/// node's replicas. The archive requires two steps.
const READY_TIMEOUT: Duration = Duration::from_secs(40);
/// How much later than this node the others may apply a change of the topology, in microseconds.
const TOPOLOGY_LAG_US: u64 = 3_000_000;

/// How far the archive has come with this node since its start.
#[derive(Clone, Default)]
pub(crate) struct ArchiveProgress {
    /// The node archives in a cluster or was recording before its start, and the archive has stored none of its journals since.
    pub(crate) is_awaited: bool,
    /// The target was found to belong to this cluster, and not to an earlier one with the same ID.
    pub(crate) owns_target: bool,
    /// The series that were on the node's drives at its start.
    pub(crate) found: BTreeSet<String>,
    /// The series that were resumed.
    pub(crate) resumed: BTreeSet<String>,
    /// By series and shard: the suspended journals without writes. They can be stored even if their drive has failed.
    pub(crate) empty_journals: BTreeMap<(String, u32), Suspended>,
    /// The instance of each series on shard 0, once that shard has stopped serving.
    pub(crate) instances: BTreeMap<String, u64>,
    collected: Option<(String, u64)>,
    /// When a journal last counted a lost node as a holder.
    pub(crate) lost_holder_seen: Option<Instant>,
    /// When this node last replaced a topology in which a lost node held data, in microseconds since 2024.
    pub(crate) lost_holder_until_us: Option<u64>,
    /// The series and the number of the last step that was stored, with or without this node.
    pub(crate) stored: Option<(String, u64)>,
    pub(crate) stored_at: Option<Instant>,
}

impl ArchiveProgress {
    /// Records that all shards have recorded this journal, and that no lost node held data during it.
    pub(crate) fn note_collected(&mut self, series: &str, sequence: u64) {
        if series.starts_with(ARCHIVE_PREFIX) {
            self.collected = Some((series.to_owned(), sequence));
        }
    }

    /// Whether another node may count a lost node as a holder in a journal that began at this time, although this
    /// node does not.
    pub(crate) fn may_peers_lag(&self, began_us: u64) -> bool {
        self.lost_holder_until_us.is_some_and(|it| it.abs_diff(began_us) < TOPOLOGY_LAG_US)
    }

    pub(crate) fn note_stored(&mut self, series: &str, sequence: u64) {
        self.stored = Some((series.to_owned(), sequence));
        self.stored_at = Some(annulus_backup::cluster::monotonic_now());
        self.is_awaited &= self.collected != self.stored;
    }

    /// Whether the archive would continue with this series.
    pub(crate) fn is_current(&self, series: &str) -> bool {
        self.stored.as_ref().map_or(self.resumed.contains(series), |(stored, _)| stored == series)
    }

    /// Whether stopping another node now could leave a gap. `serving` is the time since this node's start. A
    /// rebuild can take hours, so the node is ready meanwhile, and waits again once the topology is settled.
    pub(super) fn delays_readiness(
        &self,
        serving: Duration,
        is_settled: impl Fn() -> bool,
    ) -> bool {
        let follows_rebuild = self.lost_holder_seen.is_some_and(|it| it.elapsed() < READY_TIMEOUT);
        self.is_awaited && (serving < READY_TIMEOUT || (follows_rebuild && is_settled()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_is_awaited_until_it_stores_a_journal_of_this_node() {
        let mut progress = ArchiveProgress { is_awaited: true, ..ArchiveProgress::default() };
        progress.note_stored("archive-1", 7);
        progress.note_collected("archive-1", 8);
        progress.note_collected("a-full-backup", 1);
        assert!(progress.is_awaited, "step 7 lacks the node, and step 8 may still fail");
        progress.note_stored("archive-1", 8);
        assert!(!progress.is_awaited);
    }

    #[test]
    fn journal_that_begins_just_after_a_replacement_is_in_doubt() {
        let (mut progress, until_us) = (ArchiveProgress::default(), 10 * TOPOLOGY_LAG_US);
        assert!(!progress.may_peers_lag(until_us));
        progress.lost_holder_until_us = Some(until_us);
        assert!(progress.may_peers_lag(until_us + 1));
        assert!(!progress.may_peers_lag(until_us + TOPOLOGY_LAG_US));
        assert!(!progress.may_peers_lag(0), "the clock was set back");
    }

    #[test]
    fn archive_is_awaited_again_after_a_long_rebuild() {
        let mut progress = ArchiveProgress { is_awaited: true, ..ArchiveProgress::default() };
        let serving = READY_TIMEOUT * 10;
        assert!(!progress.delays_readiness(serving, || true));
        progress.lost_holder_seen = Some(annulus_backup::cluster::monotonic_now());
        assert!(!progress.delays_readiness(serving, || false), "the rebuild is still running");
        assert!(progress.delays_readiness(serving, || true));
        progress.note_collected("archive-1", 8);
        progress.note_stored("archive-1", 8);
        assert!(!progress.delays_readiness(serving, || true));
    }
}

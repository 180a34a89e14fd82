//! What a node decides about its drives, its faults and its readiness. It is not offered to programs.
//!
//! Invariant: no module here reads a file or a clock. The server and the simulator collect the observations and store the
//! results, so both make the same decisions.

pub(crate) mod breakdown;
mod lineage;
mod observation;
mod readiness;
mod replacement;

pub use breakdown::{RebuildTimer, can_rebuild};
pub use lineage::{Lineage, Provenance, ShardDirectory};
pub use observation::{DriveObservation, Observation, Phase, ShardObservation};
pub use readiness::{ClusterObservation, Readiness, Unready, Waits};
pub use replacement::{Remembered, Replacement, Stage};

/// A rule on which a guarantee depends. Tests disable one to show what it is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SafetyRule {
    /// An empty shard copies nothing until all replicas have replied to it.
    AwaitReplicas,
    /// Hints that may be older than a purged tombstone are neither copied nor read.
    DistrustHints,
    /// Linearizable keys do not move while they lack a majority.
    HoldMoves,
    /// A shard that may be an old copy skips the sequences that it may have forgotten.
    SkipSequences,
    /// No replica copies from a force-removed node.
    IgnoreRemoved,
    /// A replica does not report "nothing new" for a key in its memtables.
    SearchMemtables,
    /// Nor for a key in a table with writes that the reader has not announced.
    SearchTables,
    /// Nor for a key in a damaged range.
    RequireIntact,
    /// "Nothing new" confirms a linearizable record only if the replica had announced that record.
    RequireAnnounced,
    /// The listing of a page includes the unseen records in memtables.
    ListMemtables,
    /// And those in tables.
    ListTables,
    /// A replica with a damaged range omits nothing from a listing.
    ListDamaged,
    /// A linearizable key that a listing omits is read again, unless the replica had announced its record.
    ConfirmOmitted,
    /// The basis of a page is from before its local read.
    KeepPageBasis,
    /// A replica lists all records of a page if its tables have changed while it listed the unseen ones.
    RequireSameTables,
    /// So it does if the coordinator may have dropped a partition during its local read.
    RequireSameTopology,
    /// That announcement must have arrived before the read began.
    IgnoreLaterAnnouncements,
    /// A promise waits for the writes of its key that are in the log, but not in a memtable yet.
    AwaitLogged,
    /// A single node builds a write on the last record of its key in the log, even if that is not synced yet.
    BuildOnUnsynced,
    /// A round answers only the queued operations that had arrived before it contacted the replicas.
    ServeEarlierArrivals,
    /// Queued writes succeed with the first one only if that was applied by the proposal which includes them.
    MatchProposal,
    /// A linearizable TTL starts and ends by the clocks of a majority.
    CompareClocks,
    /// A replica takes an offer only if it has nothing above the offer's base.
    CompareBase,
    /// The version of an offer that the own log lacks stays reserved until a greater record is there.
    ReserveOffered,
    /// A page reads a linearizable key again if its replicas differ.
    SettleDisputed,
    /// While its partition moves, a linearizable range read gets every item from both sets of replicas.
    SettleMoving,
    /// A replica syncs its log before its page counts for a linearizable range read.
    SyncRanges,
}

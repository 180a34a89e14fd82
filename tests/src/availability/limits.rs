//! The cells of the table that cannot hold, each with the argument why. The guarantees page has the same list.
//!
//! Invariant: a listed cell fails with an error or waits, and never has a wrong result. A cell that fails because of a
//! defect does not belong here.

/// What a row requires of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// A quorum, in which fallback replicas count.
    Quorum,
    /// A majority of a key's own replicas that can write.
    Majority,
    /// A timestamp up to which every node's writes are known.
    Watermark,
    /// Both of these.
    MajorityAndWatermark,
    /// All old replicas of a partition send their writes.
    OldReplicas,
    /// Those that stay can also advance their clocks.
    Clocks,
    /// All replicas of a partition can also store writes.
    AllReplicas,
}

impl Need {
    /// Whether a row always fails without it. The others depend on which partitions move.
    pub(super) fn is_certain(self) -> bool {
        !matches!(self, Need::OldReplicas | Need::Clocks | Need::AllReplicas)
    }
}

/// The columns in which a node can neither hand over its writes nor promise anything.
const SILENT: &[&str] = &[
    "killed",
    "paused",
    "cut off",
    "cannot receive",
    "cannot send",
    "disk stalled",
    "disk failing",
    "one drive failing",
    "one drive frozen",
    "killed in a new cluster",
    "two crashes while one is down",
];
const STOPPED: &[&str] = &["stopped", "drained"];

/// Whether the impairment of this column takes away what a row needs.
pub(super) fn is_limited(column: &str, node_count: u32, needs: Need) -> bool {
    let columns: &[&[&str]] = match needs {
        Need::Quorum => &[],
        // Some keys have two of their three replicas on the full disks. A fallback replica cannot vote for them,
        // because two majorities would no longer have a node in common.
        Need::Majority => &[&["two disks full"]],
        // The node may have acknowledged a write that no other node has, with any timestamp above its last promise. A
        // cursor or an `as_of` beyond that promise would claim to include the write.
        Need::Watermark => &[SILENT],
        Need::MajorityAndWatermark => {
            return [Need::Majority, Need::Watermark]
                .iter()
                .any(|it| is_limited(column, node_count, *it));
        }
        // A new replica takes the place of an old one in quorums, so it must first have that replica's writes, and
        // the old one must have confirmed that it accepts no others. Only a removal of the node gives them up.
        Need::OldReplicas => &[SILENT, STOPPED],
        // A new node votes on linearizable keys only after the clocks of all members have advanced, which a log without
        // room prevents. A partition that stays on the full node would then lack two votes.
        Need::Clocks => &[SILENT, STOPPED, &["no free byte"]],
        // With as many nodes as replicas, all moves go to the new node.
        Need::AllReplicas if node_count == 3 => {
            return is_limited(column, node_count, Need::Clocks);
        }
        // A join also moves some partitions between the old nodes. A full one cannot receive any. Another one must begin
        // empty, or an old hint could bring back a deleted value, and it cannot drop its hints for the full node: they
        // are among the W copies of acknowledged writes. These moves end when those to the new node have freed space.
        Need::AllReplicas => {
            &[SILENT, STOPPED, &["disk full", "one drive full", "no free byte", "two disks full"]]
        }
    };
    columns.concat().contains(&column)
}

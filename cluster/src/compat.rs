//! The former names of methods, which programs written against earlier releases still call.
//!
//! Invariant: each only calls its successor, and no code of the workspace calls them. A renamed type, constant or
//! module keeps a hidden `pub use` at its released path instead.

use annulus_engine::model::{HostClocks, Instant, PartitionId, Timestamp, WallMicros};

use crate::anti_entropy::{PeerShard, Tracking};
use crate::clock::{ClockAssessment, ClockMonitor, Moment};
use crate::consensus::{Ballot, Recall};
use crate::coordinator::{Health, PeerStatus};
use crate::hints::HintQuota;
use crate::linearizable::{AcceptedState, Kept, KeyOp, Memory, Step};
use crate::map::{ClusterMap, PartitionPlacement};
use crate::member::NodeId;
use crate::membership::{Membership, Output};
use crate::message::PeerMessage;
use crate::partitioning::Partitioning;
use crate::repair::{Local, Repairer, TreeRequest};
use crate::scale::{Busy, Recommendation, Scaler};
use crate::topology::Topology;

impl Tracking {
    /// Former name of [`Self::begins_boot_epoch`].
    #[deprecated(note = "renamed to `begins_boot_epoch`")]
    #[must_use]
    pub fn begins_life(&self, from: PeerShard, message: &PeerMessage<'_>) -> bool {
        self.begins_boot_epoch(from, message)
    }

    /// Former name of [`Self::knows_later_boot_epoch`].
    #[deprecated(note = "renamed to `knows_later_boot_epoch`")]
    #[must_use]
    pub fn knows_later_life(&self, from: PeerShard, boot_epoch: u64) -> bool {
        self.knows_later_boot_epoch(from, boot_epoch)
    }
}

impl ClockMonitor {
    /// Former name of [`Self::probe_sent`].
    #[deprecated(note = "renamed to `probe_sent`")]
    pub fn asked(&mut self, sent_wall_us: u64, host: HostClocks) {
        self.probe_sent(sent_wall_us, host)
    }

    /// Former name of [`Self::assess`].
    #[deprecated(note = "renamed to `assess`")]
    pub fn judge(
        &mut self,
        host: HostClocks,
        others: usize,
        is_member: impl Fn(NodeId) -> bool,
    ) -> ClockAssessment {
        self.assess(host, others, is_member)
    }
}

impl Recall {
    /// Former name of [`Self::prepare`].
    #[deprecated(note = "renamed to `prepare`")]
    pub fn ask(&mut self, wall: WallMicros, groups: Vec<Vec<NodeId>>) -> (Ballot, Vec<NodeId>) {
        self.prepare(wall, groups)
    }
}

impl Health {
    /// Former name of [`Self::set_peer_status`].
    #[deprecated(note = "renamed to `set_peer_status`")]
    pub fn set_standing(&mut self, node: NodeId, peer_status: PeerStatus) {
        self.set_peer_status(node, peer_status)
    }

    /// Former name of [`Self::peer_status`].
    #[deprecated(note = "renamed to `peer_status`")]
    #[must_use]
    pub fn standing(&self, node: NodeId) -> PeerStatus {
        self.peer_status(node)
    }
}

impl HintQuota {
    /// Former name of [`Self::poll_broadcast`].
    #[deprecated(note = "renamed to `poll_broadcast`")]
    pub fn poll_tell(&mut self, now: Instant) -> Option<bool> {
        self.poll_broadcast(now)
    }
}

impl KeyOp {
    /// Former name of [`Self::begin_after_queue`].
    #[deprecated(note = "renamed to `begin_after_queue`")]
    pub fn turn_came(&mut self, moment: Moment, kept: Option<Kept>, out: &mut Vec<Step>) {
        self.begin_after_queue(moment, kept, out)
    }

    /// Former name of [`Self::handle_reply`].
    #[deprecated(note = "renamed to `handle_reply`")]
    pub fn said(
        &mut self,
        moment: Moment,
        from: NodeId,
        ballot: Timestamp,
        reply: (AcceptedState, Memory, bool),
        out: &mut Vec<Step>,
    ) -> bool {
        self.handle_reply(moment, from, ballot, reply, out)
    }
}

impl ClusterMap {
    /// Former name of [`Self::placement`].
    #[deprecated(note = "renamed to `placement`")]
    #[must_use]
    pub fn place(&self, partition: PartitionId) -> PartitionPlacement {
        self.placement(partition)
    }

    /// Former name of [`Self::partitioning`].
    #[deprecated(note = "renamed to `partitioning`")]
    #[must_use]
    pub fn cut(&self) -> Partitioning {
        self.partitioning()
    }
}

impl Membership {
    /// Former name of [`Self::request_time`].
    #[deprecated(note = "renamed to `request_time`")]
    pub fn ask_time(&mut self, moment: Moment, node: NodeId, out: &mut Vec<Output>) {
        self.request_time(moment, node, out)
    }
}

impl Repairer {
    /// Former name of [`Self::handle_tree_request`].
    #[deprecated(note = "renamed to `handle_tree_request`")]
    pub fn tree_asked(
        &mut self,
        from: NodeId,
        request: TreeRequest,
        moment: crate::repair::Moment,
        local: &dyn Local,
    ) {
        self.handle_tree_request(from, request, moment, local)
    }
}

impl Scaler {
    /// Former name of [`Self::recommend`].
    #[deprecated(note = "renamed to `recommend`")]
    pub fn look(
        &mut self,
        now: Instant,
        members: &[Busy],
        copies: u8,
        is_settled: bool,
    ) -> Recommendation {
        self.recommend(now, members, copies, is_settled)
    }
}

impl Topology {
    /// Former name of [`Self::partitioning`].
    #[deprecated(note = "renamed to `partitioning`")]
    #[must_use]
    pub fn cut(&self) -> Partitioning {
        self.partitioning()
    }
}

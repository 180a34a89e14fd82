//! Which nodes this shard forwards requests to.
//!
//! Invariant: a node that cannot reply yet, or is about to stop, is not chosen. A forwarded write cannot be
//! sent again, so losing it or its reply fails the client's request. Such a node still serves as a replica.

use std::collections::BTreeMap;

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::{Health, PeerStatus};
use annulus_engine::model::Instant;

/// How long a node is skipped that is linked but has sent nothing, in nanoseconds. After that the failure detector
/// decides: the node may have nothing to send, or may still be replaying its logs.
const SILENT_NANOS: u64 = 3_000_000_000;
/// How long a node is skipped that has announced its stop but is still linked, in nanoseconds.
const STOPPING_NANOS: u64 = 60_000_000_000;
/// How long no Redis change is forwarded to a node that has refused one as unsupported, in nanoseconds.
const UNSUPPORTED_NANOS: u64 = 10_000_000_000;

/// Why a node is skipped.
#[derive(Clone, Copy, Debug)]
enum Skipped {
    /// This shard has just started, and its first attempt to reach the node has not ended.
    Dialling,
    /// There is no link to it, and it has sent nothing since.
    Unlinked,
    /// Its link is up again, but it has sent nothing: a node that starts accepts connections before it dials.
    Silent { until: Instant },
    /// It has announced that it stops.
    Stopping { until: Instant },
}

/// The nodes that are skipped when requests are forwarded, each with the reason.
#[derive(Debug)]
pub(in crate::replication) struct ForwardTargets {
    skipped: BTreeMap<NodeId, Skipped>,
    /// Until when a node gets no Redis changes.
    unsupported_until: BTreeMap<NodeId, Instant>,
}

impl ForwardTargets {
    /// For a shard that has no link to these nodes yet.
    pub(super) fn new(others: impl Iterator<Item = NodeId>) -> ForwardTargets {
        let skipped = others.map(|node| (node, Skipped::Dialling)).collect();
        ForwardTargets { skipped, unsupported_until: BTreeMap::new() }
    }

    /// Whether a request may be forwarded to the node.
    pub(in crate::replication) fn accepts(
        &self,
        health: &Health,
        now: Instant,
        node: NodeId,
    ) -> bool {
        health.is_responsive(now, node)
            && self.skipped.get(&node).is_none_or(|skipped| match skipped {
                Skipped::Dialling | Skipped::Unlinked => false,
                Skipped::Silent { until } => {
                    *until <= now && health.peer_status(node) == PeerStatus::Healthy
                }
                Skipped::Stopping { until } => *until <= now,
            })
    }

    /// Whether this shard has no sign that the node is down or stopping.
    pub(in crate::replication) fn may_be_running(&self, node: NodeId) -> bool {
        !matches!(self.skipped.get(&node), Some(Skipped::Unlinked | Skipped::Stopping { .. }))
    }

    /// Whether a Redis change may be forwarded to a node that [`Self::accepts`] requests.
    pub(super) fn supports_redis_changes(&self, now: Instant, node: NodeId) -> bool {
        self.unsupported_until.get(&node).is_none_or(|until| *until <= now)
    }

    /// The node has refused a Redis change as unsupported.
    pub(super) fn redis_change_refused(&mut self, now: Instant, node: NodeId) {
        self.unsupported_until.insert(node, now.after_nanos(UNSUPPORTED_NANOS));
    }

    pub(super) fn is_stopping(&self, now: Instant, node: NodeId) -> bool {
        matches!(self.skipped.get(&node), Some(Skipped::Stopping { until }) if now < *until)
    }

    pub(in crate::replication) fn link_up(&mut self, now: Instant, node: NodeId) {
        if let Some(skipped) = self.skipped.get_mut(&node) {
            *skipped = Skipped::Silent { until: now.after_nanos(SILENT_NANOS) };
        }
    }

    pub(in crate::replication) fn link_down(&mut self, node: NodeId) {
        self.skipped.insert(node, Skipped::Unlinked);
    }

    /// An attempt to reach a node without a link has failed.
    pub(in crate::replication) fn dial_failed(&mut self, node: NodeId) {
        if let Some(skipped @ Skipped::Dialling) = self.skipped.get_mut(&node) {
            *skipped = Skipped::Unlinked;
        }
    }

    /// The node has sent a message, so it can reply.
    #[inline]
    pub(in crate::replication) fn message_received(&mut self, node: NodeId) {
        if let Some(Skipped::Dialling | Skipped::Unlinked | Skipped::Silent { .. }) =
            self.skipped.get(&node)
        {
            self.skipped.remove(&node);
        }
    }

    pub(in crate::replication) fn stop_announced(&mut self, now: Instant, node: NodeId) {
        self.skipped.insert(node, Skipped::Stopping { until: now.after_nanos(STOPPING_NANOS) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);

    #[test]
    fn stopped_node_is_skipped_until_its_first_message() {
        let (health, now) = (Health::new(), Instant(0));
        let mut targets = ForwardTargets::new(std::iter::empty());
        assert!(targets.accepts(&health, now, NODE));
        targets.stop_announced(now, NODE);
        targets.message_received(NODE);
        assert!(!targets.accepts(&health, now, NODE));
        targets.link_down(NODE);
        targets.link_up(now, NODE);
        assert!(!targets.accepts(&health, now, NODE));
        assert!(targets.accepts(&health, now.after_nanos(SILENT_NANOS), NODE));
        targets.message_received(NODE);
        assert!(targets.accepts(&health, now, NODE));
    }

    #[test]
    fn silent_node_stays_skipped_while_suspected() {
        let (mut health, mut targets) = (Health::new(), ForwardTargets::new([NODE].into_iter()));
        targets.link_up(Instant(0), NODE);
        health.set_peer_status(NODE, PeerStatus::Suspected);
        assert!(!targets.accepts(&health, Instant(SILENT_NANOS), NODE));
    }

    #[test]
    fn message_received_before_link_is_up_counts() {
        let mut targets = ForwardTargets::new([NODE].into_iter());
        targets.message_received(NODE);
        targets.link_up(Instant(0), NODE);
        assert!(targets.accepts(&Health::new(), Instant(0), NODE));
    }
}

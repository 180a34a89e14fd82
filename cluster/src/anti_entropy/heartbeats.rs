//! Lets a node bundle the announcements of its idle shards, which carry only their clocks.
//!
//! Such an announcement is the same for all peers, so one message per node can carry those of all shards. A shard stops
//! sending its own to a peer while that peer has acknowledged everything, and its bundled heartbeats keep arriving.
//! Their arrival shows that both nodes bundle, and that the shards which carry the bundles run.
//!
//! Invariant: a heartbeat counts only for the version that the receiver has. It is then equal to a direct announcement
//! that was delayed, so no rule of completeness changes.

use annulus_engine::model::Instant;

use super::{PeerShard, Replica, Tracking};
use crate::member::NodeId;
use crate::message::PeerMessage;
use crate::message::heartbeats::Heartbeat;

/// While bundles arrive, a direct announcement is sent after this many intervals, in case they flow in one direction only.
const DIRECT_INTERVALS: u64 = 60;
/// Bundles count as arriving for this many intervals after the last one.
const ARRIVING_INTERVALS: u64 = 2;

#[doc(hidden)]
impl Tracking {
    /// What this shard would announce to a peer that has its latest version. `None` during a handover, whose signals
    /// need direct announcements.
    #[must_use]
    pub fn heartbeat(&self) -> Option<Heartbeat> {
        let round = self.round_header.filter(|it| it.handover.is_none() && self.is_running())?;
        Some(Heartbeat {
            splits: self.shared.cut.splits,
            version: self.version,
            clock: round.clock,
            promise: round.promise,
            epoch: round.epoch,
        })
    }

    /// Announces to the shards of a node at once, and directly until they reply, which proves that a new link works.
    pub fn await_replies(&mut self, node: NodeId) {
        let shards = PeerShard { node, shard: 0 }..=PeerShard { node, shard: u32::MAX };
        for (_, peer) in self.peers.range_mut(shards) {
            (peer.has_replied_on_link, peer.sent_at) = (false, None);
        }
    }

    /// Applies a bundled heartbeat. Returns a reply if the peer must announce everything again.
    pub fn take_heartbeat(
        &mut self,
        now: Instant,
        from: PeerShard,
        Heartbeat { splits, version, clock, promise, epoch }: Heartbeat,
        replica: &impl Replica,
    ) -> Option<PeerMessage<'static>> {
        let peer = self.peers.get_mut(&from).filter(|_| splits == self.shared.cut.splits)?;
        peer.bundled_at = Some(now);
        if peer.version == 0 {
            return Some(PeerMessage::TrackDone { version: 0, hlc: replica.clock() });
        }
        if peer.version == version {
            let (hlc, hint_floor, entries) = (clock, promise, Vec::new());
            let track = PeerMessage::Track {
                base_version: version,
                version,
                hlc,
                hint_floor,
                epoch,
                entries,
                full: false,
            };
            let handled = self.handle(now, from, &track, replica, &mut |_, _| true);
            debug_assert!(handled.is_ok(), "a peer's announcement without entries is valid");
        }
        None
    }

    /// The longest silence towards a peer, in nanoseconds.
    pub(super) fn heartbeat_interval(&self, to: PeerShard, now: Instant) -> u64 {
        let interval = self.options.heartbeat_every;
        let is_recent = |at| now.nanos_since(at) < interval.saturating_mul(ARRIVING_INTERVALS);
        let is_bundled = self.peers.get(&to).is_some_and(|peer| {
            peer.bundled_at.is_some_and(is_recent)
                && peer.has_replied_on_link
                && peer.acked == self.version
                && self.heartbeat().is_some()
        });
        interval.saturating_mul(if is_bundled { DIRECT_INTERVALS } else { 1 })
    }
}

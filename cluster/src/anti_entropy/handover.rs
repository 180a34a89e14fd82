//! Lets `as_of` and watermarks pass a node that has stopped cleanly.
//!
//! ```text
//! X stops     X -> all   Handover   this round has all my writes, and I assign no timestamp until I am welcomed
//! X is down   all -> all Handover   as of this round's clock, I have not replied to a later boot epoch of X
//! X returns   X -> all   Returning
//!             any -> X   Welcome    my clock is above every clock that this node has ever announced
//! ```
//!
//! A shard that repeats X's handover *vouches* for it. Each shard raises X's promise to the least clock up to which it and
//! **all** other members have vouched, so the rest of tracking treats X like an idle node. The promise stays true:
//!
//! - X's earlier writes are in its last round. A replica that lacks one is held back by that round, as usual.
//! - X's next timestamp is above the clock in some member's reply to its new boot epoch. That member stopped vouching
//!   when it replied, and its clock never goes back, so the reply is above all that it has vouched for.
//! - That member is among those whose vouching is required: X relies only on the members of its topology, and a handover
//!   ends when a member is removed. A new data directory has forgotten its clock, so it welcomes only boot epochs to
//!   which it first replies after it has caught up.
//!
//! X's last round went only to the replicas of X's topology. So a shard vouches in a later topology only if it has
//! *absorbed* that round before the change: it had all that X had announced to it. A new replica cannot wait for X to
//! confirm its topology, and waits instead until its move has ended and all members vouch in that topology. It then has
//! X's writes, because it has all that the old replicas had when they confirmed the move. X was none of them, or the move
//! would have waited for X, and they had absorbed X's round before.
//!
//! Three events stop the promise until X returns, because one of those conditions fails:
//!
//! - A member crashes. It may have replied to a later boot epoch of X, or sent X a write that it has lost itself.
//! - A member joins, or the partitions are split. A shard then has no announcement of X.
//! - A member is removed. X does not know that, and could still be welcomed by it.
//!
//! Invariant: a shard learns a handover only from X itself or from its own previous boot epoch. Forgetting one is always
//! safe, and stops the promise until X returns. One node is passed at a time, because a stopped node cannot vouch; in
//! exchange, any one member is enough for X to write again.

use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Instant, PartitionId, Timestamp};
use annulus_net::wire::codec::{Malformed, Reader, Write};

use super::{Moves, Peer, PeerShard, Replica, Tracking, origin_of};
use crate::member::NodeId;
use crate::message::TrackEntry;

/// Interval of announcements while this node waits to be welcomed, in nanoseconds.
const RETURNING_NANOS: u64 = 20_000_000;

/// Identifies one clean stop of a node. All its shards send the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handover {
    /// The node that stops.
    pub node: NodeId,
    /// Counts the starts of that node.
    pub boot_epoch: u64,
    /// The generation of its topology.
    pub generation: u32,
    /// The epoch of its schema.
    pub schema_epoch: u64,
}

/// What this shard announces about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Presence {
    /// It may assign timestamps.
    #[default]
    Running,
    /// It has durably promised to assign none after this one.
    Stopping(Handover, Timestamp),
    /// It has started with such a promise.
    Returning,
}

/// An entry of `Track` that describes no partition. Its set begins with one of these bytes instead of a format version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Signal {
    Handover(Handover),
    Returning,
    Welcome,
    /// See [`Tracking::set_first_sequence`].
    FirstSequence(u64),
}

const HANDOVER: u8 = 128;
const RETURNING: u8 = 129;
const WELCOME: u8 = 130;
const FIRST_SEQUENCE: u8 = 131;

impl Signal {
    pub(super) fn encode(self) -> Vec<u8> {
        match self {
            Signal::Handover(handover) => {
                let mut out = vec![HANDOVER];
                out.put_u32(handover.node.0);
                out.put_u64(handover.boot_epoch);
                out.put_u32(handover.generation);
                out.put_u64(handover.schema_epoch);
                out
            }
            Signal::Returning => vec![RETURNING],
            Signal::Welcome => vec![WELCOME],
            Signal::FirstSequence(sequence) => {
                [&[FIRST_SEQUENCE][..], &sequence.to_le_bytes()].concat()
            }
        }
    }

    /// The entry for an encoded signal.
    pub(super) fn entry(bytes: &[u8]) -> TrackEntry<'_> {
        TrackEntry { partition: PartitionId(0), as_of: Timestamp::ZERO, seen: bytes }
    }

    /// `None` for other entries. A malformed signal is then refused as an invalid set.
    pub(super) fn of(entry: &TrackEntry<'_>) -> Option<Signal> {
        match entry.seen {
            [HANDOVER, rest @ ..] => decode_handover(rest).ok().map(Signal::Handover),
            [RETURNING] => Some(Signal::Returning),
            [WELCOME] => Some(Signal::Welcome),
            [FIRST_SEQUENCE, rest @ ..] => {
                Some(Signal::FirstSequence(u64::from_le_bytes(rest.try_into().ok()?)))
            }
            _ => None,
        }
    }
}

fn decode_handover(bytes: &[u8]) -> Result<Handover, Malformed> {
    let mut reader = Reader::new(bytes);
    let (node, boot_epoch) = (NodeId(reader.u32()?), reader.u64()?);
    let (generation, schema_epoch) = (reader.u32()?, reader.u64()?);
    reader.finish()?;
    Ok(Handover { node, boot_epoch, generation, schema_epoch })
}

/// The state of this shard.
#[derive(Default)]
pub(super) struct Handovers {
    presence: Presence,
    /// The handover that all shards of another node have sent.
    received: Option<Handover>,
    /// The last handover that this replica has absorbed in the topology in which it was made.
    absorbed: Option<Handover>,
    /// Whether a returning node has signalled since the last poll.
    is_welcome_due: bool,
    /// Whether the data directory is known to have passed all earlier promises of this node.
    pub(super) is_established: bool,
}

/// The clock and the confirmed topology generation of a complete round of announcements.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    pub(super) clock: Timestamp,
    pub(super) epoch: u32,
}

/// The signals of one boot epoch of a peer shard.
#[derive(Default)]
pub(super) struct PeerSignals {
    /// Its own handover.
    handover: Option<Handover>,
    /// The handover of another node that it has last vouched for, and in which round.
    vouched: Option<(Handover, Round)>,
    /// The topology generation in which all other members have vouched for its own handover.
    vouched_epoch: u32,
    is_returning: bool,
    has_welcomed: bool,
    /// Whether this shard was established at its first reply, whose clock the peer uses.
    pub(super) may_be_welcomed: bool,
    /// The handover in the last round that was begun for it.
    pub(super) sent: Option<Handover>,
}

#[doc(hidden)]
impl Tracking {
    /// Sets what this shard announces about itself.
    pub fn set_presence(&mut self, presence: Presence) {
        self.handovers.presence = presence;
    }

    /// Sets whether this shard may welcome a returning node: its data directory does not replace a lost one, or has
    /// caught up. It applies to the boot epochs whose first message arrives from now on.
    pub fn set_established(&mut self, is_established: bool) {
        self.handovers.is_established = is_established;
    }

    /// The handover of another node for which this shard vouches.
    #[inline]
    #[must_use]
    pub fn handover(&self) -> Option<Handover> {
        let Moves { generation, removed_at, .. } = self.shared.moves;
        self.handovers.received.filter(|it| {
            it.generation == generation
                || (self.handovers.absorbed == Some(*it)
                    && (removed_at..generation).contains(&it.generation))
        })
    }

    /// The same, if this replica has everything that the node has announced, so that its next boot epoch does not need
    /// those announcements.
    #[must_use]
    pub fn absorbed_handover(&self) -> Option<Handover> {
        self.handover().filter(|it| self.handovers.absorbed == Some(*it))
    }

    /// The node that has handed over to this shard and has not returned, even if its handover no longer counts.
    #[must_use]
    pub fn stopped_node(&self) -> Option<NodeId> {
        self.handovers.received.map(|it| it.node)
    }

    /// A member that has not vouched since its start for the handover for which this shard vouches.
    #[must_use]
    pub fn member_without_handover(&self) -> Option<NodeId> {
        let handover = self.handover()?;
        let mut others = self.peers.iter().filter(|(shard, _)| shard.node != handover.node);
        others.find(|(_, peer)| vouched_in(peer, handover).is_none()).map(|(shard, _)| shard.node)
    }

    /// Whether a node that stops or returns waits for this shard's next poll.
    #[inline]
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        let announced = || self.round_header.and_then(|last| last.handover);
        self.handovers.is_welcome_due || self.handover().is_some_and(|it| announced() != Some(it))
    }

    /// Whether all members vouch for this shard's handover, and can get its writes and hints from another replica.
    #[must_use]
    pub fn has_handed_over(&self, replica: &impl Replica) -> bool {
        let Presence::Stopping(handover, _) = self.handovers.presence else { return false };
        let own = origin_of(self.own);
        let is_delivered = |partition: PartitionId| {
            let seen = replica.seen(partition);
            let covers = |theirs: &SeenSet| match self.is_holder(partition) {
                true => theirs.of(own).covers(seen.of(own)),
                false => theirs.covers(&seen),
            };
            let mut others = self.announced(partition).filter(|it| it.0 != self.own).peekable();
            others.peek().is_none() || others.any(|(_, _, theirs)| covers(theirs))
        };
        self.peers.values().all(|peer| vouched_in(peer, handover).is_some())
            && self.partitions().all(is_delivered)
    }

    /// The clock that a returning shard must pass before it assigns timestamps. `None` until one of the `witnesses` has
    /// welcomed it, or all of them have replied.
    #[must_use]
    pub fn welcome_clock(&self, witnesses: &[NodeId]) -> Option<Timestamp> {
        let replied = |node: NodeId| {
            let mut replies = self.shards_of(node).map(|peer| peer.knows_us_since);
            replies.try_fold(Timestamp::ZERO, |greatest, clock| Some(greatest.max(clock?)))
        };
        let has_welcomed = |node: &&NodeId| {
            self.shards_of(**node).map(|peer| peer.signals.has_welcomed).min() == Some(true)
        };
        let of_one = witnesses.iter().filter(has_welcomed).filter_map(|node| replied(*node)).min();
        let of_all = |greatest: Timestamp, node: &NodeId| Some(greatest.max(replied(*node)?));
        of_one.or_else(|| witnesses.iter().try_fold(Timestamp::ZERO, of_all))
    }

    /// Whether all members except the node of a handover have announced which writes of this node they have.
    #[must_use]
    pub fn have_others_answered(&self, handover: Handover) -> bool {
        let mut others = self.peers.iter().filter(|(shard, _)| shard.node != handover.node);
        others.all(|(_, peer)| peer.has_answered())
    }

    /// Continues to vouch for a handover that the previous boot epoch had [absorbed](Tracking::absorbed_handover), and was
    /// vouching for until its end. Call it before the first message.
    pub fn restore_handover(&mut self, handover: Handover) {
        for (_, peer) in self.peers.iter_mut().filter(|(shard, _)| shard.node == handover.node) {
            (peer.epoch, peer.signals.handover) = (handover.generation, Some(handover));
        }
        self.handovers.absorbed = Some(handover);
        self.review_handover(handover.node);
    }
}

impl Tracking {
    /// Whether this shard neither stops nor returns.
    pub(super) fn is_running(&self) -> bool {
        self.handovers.presence == Presence::Running
    }

    /// The handover for a round with this promise.
    pub(super) fn handover_to_announce(&self, promise: Timestamp) -> Option<Handover> {
        match self.handovers.presence {
            Presence::Stopping(handover, last) => (promise >= last).then_some(handover),
            Presence::Running | Presence::Returning => self.handover(),
        }
    }

    /// The signals for a message. `of_round`: the handover of the round that the message completes.
    pub(super) fn signals_for(&self, peer: &Peer, of_round: Option<Handover>) -> Vec<Signal> {
        let presence = self.handovers.presence;
        let handover = of_round.filter(|it| it.node == self.own || self.handover() == Some(*it));
        let signals = [
            handover.map(Signal::Handover),
            (presence == Presence::Returning).then_some(Signal::Returning),
            (peer.signals.is_returning && peer.signals.may_be_welcomed).then_some(Signal::Welcome),
            self.first_sequence.filter(|_| peer.sent == 0).map(Signal::FirstSequence),
        ];
        signals.into_iter().flatten().collect()
    }

    /// Whether a returning node repeats its signal to a peer. The peer's link to this node may have been down.
    pub(super) fn is_return_due(&self, to: PeerShard, now: Instant) -> bool {
        let is_due = |at| now.nanos_since(at) >= RETURNING_NANOS;
        self.handovers.presence == Presence::Returning
            && self.peers.get(&to).is_some_and(|peer| peer.sent_at.is_none_or(is_due))
    }

    /// Applies the signals of a message, before it is answered. `round`: the one that it has completed here.
    pub(super) fn take_signals(
        &mut self,
        from: PeerShard,
        entries: &[TrackEntry<'_>],
        round: Option<Round>,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.signals.is_returning = false;
        for signal in entries.iter().filter_map(Signal::of) {
            match (signal, round) {
                (Signal::Handover(_), None) => {}
                (Signal::Handover(handover), Some(_)) if handover.node == from.node => {
                    peer.signals.handover = Some(handover);
                }
                (Signal::Handover(handover), Some(round)) => {
                    peer.signals.vouched = Some((handover, round));
                }
                (Signal::Returning, _) => {
                    (peer.signals.is_returning, peer.has_more) = (true, true);
                    self.handovers.is_welcome_due = true;
                }
                (Signal::Welcome, _) => peer.signals.has_welcomed = true,
                (Signal::FirstSequence(sequence), _) => peer.first_sequence = Some(sequence),
            }
        }
        self.review_handover(from.node);
    }

    /// Begins or ends vouching for a node. A new boot epoch has erased the signals of its shard.
    fn review_handover(&mut self, node: NodeId) {
        let common = |a: Option<Handover>, b| a.filter(|_| a == b);
        let sent = self.shards_of(node).map(|peer| peer.signals.handover).reduce(common).flatten();
        self.handovers.received = sent.or(self.handovers.received.filter(|it| it.node != node));
    }

    /// A removed node stops with a handover that names the topology without it, which may arrive before that topology.
    pub(super) fn forget_removed_handover(&mut self) {
        self.handovers.received.take_if(|it| !self.shared.members.contains_key(&it.node));
    }

    /// Raises the promise of the stopped node to the clock up to which all members have vouched.
    pub(super) fn extend_promise(&mut self, replica: &impl Replica) {
        self.handovers.is_welcome_due = false;
        let Some(handover) = self.handover() else { return };
        if self.handovers.absorbed != Some(handover) && self.has_absorbed(handover, replica) {
            self.handovers.absorbed = Some(handover);
        }
        let mut others = self.peers.iter().filter(|(shard, _)| shard.node != handover.node);
        let own = Round { clock: self.visible, epoch: self.shared.moves.generation };
        let least = others.try_fold(own, |least, (_, peer)| {
            let Round { clock, epoch } = vouched_in(peer, handover)?;
            Some(Round { clock: least.clock.min(clock), epoch: least.epoch.min(epoch) })
        });
        let Some(least) = least else { return };
        for (shard, peer) in &mut self.peers {
            if shard.node == handover.node && peer.promise < least.clock {
                peer.promise = least.clock;
                peer.signals.vouched_epoch = peer.signals.vouched_epoch.max(least.epoch);
                self.received += 1;
            }
        }
    }

    /// Whether the promise of a peer holds for a replica that has had the partition since this topology generation.
    pub(super) fn does_promise_hold(
        &self,
        peer: &Peer,
        partition: PartitionId,
        since: u32,
    ) -> bool {
        peer.epoch >= since
            || (peer.signals.vouched_epoch >= since
                && !self.shared.moves.here_from.contains_key(&partition))
    }

    /// Whether this replica has everything that the node of a handover has announced.
    fn has_absorbed(&self, handover: Handover, replica: &impl Replica) -> bool {
        let own = origin_of(self.own);
        let is_here = |partition: PartitionId, theirs: &SeenSet| match self.is_holder(partition) {
            true => replica.seen(partition).covers(theirs),
            // A partition without replicas may belong to a namespace that this node does not know yet. And some
            // replica must still announce the own writes that were dropped here: see `may_write_siblings`.
            false => self.local(partition).is_some_and(|local| {
                let has_own = || replica.seen(partition).of(own).covers(theirs.of(own));
                local.is_of_others(self.own) && (local.holders.len() > 1 || has_own())
            }),
        };
        self.shards_of(handover.node).all(|peer| {
            peer.epoch >= handover.generation
                && peer.entries.iter().all(|(partition, entry)| is_here(partition, &entry.seen))
        })
    }

    fn shards_of(&self, node: NodeId) -> impl Iterator<Item = &Peer> {
        let shards = PeerShard { node, shard: 0 }..=PeerShard { node, shard: u32::MAX };
        self.peers.range(shards).map(|(_, peer)| peer)
    }
}

fn vouched_in(peer: &Peer, handover: Handover) -> Option<Round> {
    peer.signals.vouched.filter(|(it, _)| *it == handover).map(|(_, round)| round)
}

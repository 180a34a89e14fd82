//! Decides which writes take one round, and sends their offers.
//!
//! Invariant: an offer is sent once, and only when a ceiling on disk is above its ballot. Only speed depends on the choice of the rounds.

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::internal::{KeyOffers, OfferTerms, Rounds};
use annulus_cluster::message::batch::KeyProposal;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Timestamp, Token, WallMicros};
use annulus_engine::runtime::Runtime;

use super::build::reads_value;
use super::{Batch, FollowingWrite, record};
use crate::context::Context;
use crate::context::done::{Done, PaxosIo};
use crate::health::abilities::{ANSWERS, TAKES_OFFERS, TIMELY};
use crate::metadata::upgrade::Feature;
use crate::replica::Replica;
use crate::requests::linearizable::Paxos;
use crate::requests::linearizable::steps::reserved_until;

/// An offer reserves its key if the previous write is at most this old, in microseconds. The next write would probably
/// meet this one before the own sync. After a longer gap, another offer is as fast, and shares its messages.
const STEADY_US: u64 = 15_000;

/// A shard that makes offers renews its ceiling this long before it is reached, in microseconds.
const CEILING_LEAD_US: u64 = 100_000;

/// The rounds of a write with these other replicas. If only one of them accepts an offer, its sync and the own one follow
/// each other, which pays only if a round trip crosses between data centres.
#[inline]
pub(super) fn choose_rounds<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    token: Token,
    peers: [Option<PeerShard>; 2],
) -> Rounds {
    if !cx.schema.has(Feature::Offers)
        || cx.writes.is_late
        || !cx.can(cx.network.topology.own(), TAKES_OFFERS, Some(token))
    {
        return Rounds::Two;
    }
    let able = peers.map(|peer| {
        peer.map(|it| it.node)
            .filter(|it| cx.can(*it, TAKES_OFFERS | ANSWERS | TIMELY, Some(token)))
    });
    let is_far = |node| cx.health().is_far(node);
    match able {
        [Some(one), Some(other)] if is_far(one) == is_far(other) => Rounds::One,
        [Some(only), None] | [None, Some(only)] if is_far(only) => Rounds::One,
        _ => Rounds::Two,
    }
}

impl Batch {
    /// Whether the own promises survive a crash. If not, the batch is advanced again when they do.
    #[inline]
    fn has_durable_ceiling<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) -> bool {
        let Some(lsn) = self.ceiling.filter(|it| cx.store.durable() < *it) else {
            return true;
        };
        if !std::mem::replace(&mut self.is_ceiling_awaited, true) {
            let (shard, id) = (cx.store.clone(), self.proposer.id);
            cx.spawn(async move {
                let is_synced = shard.wait_durable(lsn).await.is_ok();
                Done::Paxos(PaxosIo::CeilingSynced { id, is_synced })
            });
        }
        false
    }
}

impl Paxos {
    /// Offers the writes whose own records are known.
    pub(super) fn offer_writes<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        batch: &mut Batch,
    ) {
        let writes @ 1.. = batch.proposer.offerable() else { return };
        if !batch.has_durable_ceiling(cx) {
            return;
        }
        // If the log does not accept the ceiling, a later batch waits for one.
        let _ = cx
            .store
            .ceiling_before(Timestamp::new(WallMicros(cx.wall.0 + CEILING_LEAD_US), 0), cx.wall);
        let (message, wall) = (&mut self.write_batches.message, cx.runtime.stamping(cx.wall));
        let (id, boot_epoch) = (batch.proposer.next_set_id(), replica.tracking.boot_epoch());
        message.begin(|out| KeyOffers::begin(out, id, batch.route.epoch, boot_epoch));
        batch.proposer.offer(|id, write| {
            let record = record(write, &batch.route, &batch.bytes);
            let FollowingWrite { place, ttl_start, ref goal, ref add, .. } = write.payload;
            let has_next = self.queues.has_next(place);
            let until = reserved_until(record.timestamp, write.base, STEADY_US, has_next, wall);
            let forgotten = self.promises.borrow().forgotten_at(record.timestamp);
            let reads_value = reads_value(goal, add.is_some());
            let terms = OfferTerms::new(write.stored, reads_value, forgotten, ttl_start);
            message.push(|out| KeyOffers::push(out, &KeyProposal { id, until, record }, &terms));
            until
        });
        // A replica that has restarted since the ballots were drawn is no longer among these.
        for &peer in &batch.peers {
            let wanted @ 1.. = writes & batch.proposer.writes_of(peer.node) else { continue };
            KeyOffers::address(message.head_mut(), replica.tracking.boot_epoch_of(peer));
            message.post(&mut cx.network.outbox, peer, batch.basis, writes, wanted);
            cx.network.peers.note_round(cx.now, peer.node);
        }
    }
}

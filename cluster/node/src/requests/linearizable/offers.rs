//! The acceptor side of offers: this shard promises and accepts in one step, or declines.
//!
//! Usually memory or the filters show that this replica has nothing above the base. Otherwise the ballot is prepared, and a
//! task reads the key. `annulus_cluster::linearizable` (`offer.rs`) has the rules.
//!
//! Invariant: an offer is declined only if its record has not entered the log, because the proposer may then void its
//! version. An offer that waited while a node restarted is declined, as a message of an earlier boot epoch would be.

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::internal::KeyToken;
use annulus_cluster::internal::{KeyOffers, OfferTerms};
use annulus_cluster::linearizable::Version;
use annulus_cluster::message::PeerMessage;
use annulus_cluster::message::batch::{KeyPromises, KeyProposal};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, Record, RecordRef, Timestamp, Token};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Probe;
use annulus_net::wire::status::Status;

use crate::context::done::{Accept, Done, PaxosIo, WaitingOffer};
use crate::context::writes::{Waiting, WriteOrigin};
use crate::context::{Context, TASKS_MAX, TaskOwner};
use crate::delivery::answer::{Answer, Origin, PeerRequest, Sender};
use crate::lifecycle::SafetyRule;
use crate::peers::links::Lane;
use crate::replica::{Replica, basis, voting};
use crate::requests::batching::BATCH_BYTES_MAX;
use crate::requests::linearizable::Paxos;
use crate::requests::linearizable::serve::{Refusal, append_accepted, check_proposal};

/// Whether the filters prove that no table has a record of the key above `forgotten`. A blind write then needs no read.
#[inline]
pub(super) fn has_only_forgotten<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    token: Token,
    namespace: NamespaceId,
    key: &[u8],
    forgotten: Timestamp,
) -> bool {
    !cx.store.is_unknown(token) && !cx.store.may_have_above(token, namespace, key, forgotten)
}

/// Replies for the offers of a message that entered the log together, if there were others.
pub(crate) fn acknowledge_offers<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    PeerRequest { from, id }: PeerRequest,
    taken: u128,
    answer: &Answer<'_>,
) {
    if matches!(answer, Answer::Failure(_)) || cx.store.durability_window_ms() != 0 {
        // This reply counts as an acceptance of no offer.
        return cx.answer_replica(from, id, answer);
    }
    cx.network
        .outbox
        .post_promise(from, None, |out| KeyPromises { id, promised: taken }.encode(out));
}

/// Declines all offers of a message, because this replica cannot vote on them.
#[cold]
pub(crate) fn decline_all<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    from: PeerShard,
    offers: &KeyOffers<'_>,
) {
    for (KeyProposal { id, record, .. }, _) in offers.offers().flatten() {
        decline(
            cx,
            PeerRequest { from, id },
            record.timestamp,
            Refusal::Status(Status::UNAVAILABLE),
        );
    }
}

#[cold]
fn decline<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    PeerRequest { from, id }: PeerRequest,
    ballot: Timestamp,
    refusal: Refusal,
) {
    let reply = PeerMessage::KeySaid { id, ballot, result: refusal.into() };
    cx.network.post(from, Lane::Foreground, &reply);
}

impl Paxos {
    /// The offers of another proposer. Those that wait only for the log share a reply.
    pub(crate) fn handle_offers<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        sender @ Sender { from, .. }: Sender,
        offers: &KeyOffers<'_>,
    ) {
        // An own restart erases the fences and purge floors that may forbid a delayed offer. After a restart of the
        // sender, its gap may have closed without the offer.
        if offers.receiver_boot_epoch != replica.tracking.boot_epoch()
            || replica.tracking.knows_later_boot_epoch(from, offers.sender_boot_epoch)
        {
            return decline_all(cx, from, offers);
        }
        let (mut count, mut taken, mut shared) = (0, 0u128, None::<Waiting>);
        for (offset, element) in offers.offers().enumerate() {
            count += 1;
            let Ok((KeyProposal { id, until, record }, terms)) = element else {
                cx.count_peer_refusal(from);
                break;
            };
            let accept = Accept { request: PeerRequest { from, id }, epoch: offers.epoch, until };
            match self.take_offer(cx, replica, sender, accept, &terms, &record) {
                Ok(Some(next)) => {
                    taken |= 1 << offset;
                    shared = Some(match shared {
                        Some(earlier) => earlier.followed_by(next),
                        None => next,
                    });
                }
                Ok(None) => {}
                Err(refusal) => decline(cx, accept.request, record.timestamp, refusal),
            }
        }
        let Some(shared) = shared else { return };
        let origin = match taken.count_ones() == count {
            true => WriteOrigin::Request(Origin::Replica { from, id: offers.id }),
            false => WriteOrigin::Offers(PeerRequest { from, id: offers.id }, taken.to_le_bytes()),
        };
        cx.writes.push(Waiting { origin: Some(origin), ..shared });
    }

    /// Returns the reply that waits for the log, unless a task replies.
    #[inline]
    fn take_offer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        sender: Sender,
        accept: Accept,
        terms: &OfferTerms,
        record: &RecordRef<'_>,
    ) -> Result<Option<Waiting>, Refusal> {
        let RecordRef { token, namespace, key, timestamp: ballot, .. } = *record;
        check_offer(cx, accept, record)?;
        if !terms.agrees_with_clock(cx.wall) && cx.services.obeys(SafetyRule::CompareClocks) {
            return Err(Refusal::Conflict(ballot));
        }
        let mut promises = self.promises.borrow_mut();
        promises
            .admit_offer(KeyToken::of(record), ballot, sender.from.node)
            .map_err(Refusal::Conflict)?;
        let forgotten = promises.forgotten_at(ballot);
        drop(promises);
        if voting::is_settling(cx, token, namespace, key)
            && cx.services.obeys(SafetyRule::AwaitLogged)
        {
            return self.read_for_offer(cx, accept, terms, record);
        }
        let skips_tables = || {
            (terms.is_blind && has_only_forgotten(cx, token, namespace, key, forgotten))
                || basis::has_nothing_new(cx, &replica.tracking, sender, token, namespace, key)
        };
        let version = |it: Option<RecordRef<'_>>| it.map(|it| it.version());
        match cx.store.probe_unless(token, namespace, key, skips_tables, version) {
            Some(Probe::Done(stored)) => check_base(cx, terms, stored, forgotten, ballot)?,
            Some(Probe::Pending(_)) => return self.read_for_offer(cx, accept, terms, record),
            None => {}
        }
        append_accepted(cx, &self.promises, accept, record).map_err(Refusal::Status)
    }

    /// Prepares the ballot, so that no lower record is merged while a task reads the key.
    #[inline(never)]
    fn read_for_offer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        accept: Accept,
        terms: &OfferTerms,
        record: &RecordRef<'_>,
    ) -> Result<Option<Waiting>, Refusal> {
        if cx.tasks.len() >= TASKS_MAX || record.key.len() + record.value.len() > BATCH_BYTES_MAX {
            return Err(Refusal::Status(Status::BUSY));
        }
        let (key, proposer) = (KeyToken::of(record), accept.request.from.node);
        let prepared = self.promises.borrow_mut().prepare(key, record.timestamp, proposer);
        prepared.map_err(Refusal::Conflict)?;
        self.held.promise_waits(key, record.timestamp);
        let (terms, record, restarts) = (*terms, record.to_owned(), self.restarts);
        let offer = Box::new(WaitingOffer { accept, terms, record, restarts });
        let shard = cx.store.clone();
        cx.spawn_for(TaskOwner::Peer, async move {
            let Record { token, namespace, ref key, .. } = offer.record;
            let found = shard.get_taken(token, namespace, key).await;
            let stored = found.map(|found| found.map(|it| it.as_ref().version()));
            Done::Paxos(PaxosIo::OfferRead(offer, stored))
        });
        Ok(None)
    }

    /// A task has read the ballot and dot of the record that an offer would replace.
    pub(super) fn offer_read<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        offer: &WaitingOffer,
        stored: Result<Option<Version>, Error>,
    ) {
        let (accept, record) = (offer.accept, offer.record.as_ref());
        let (key, ballot) = (KeyToken::of(&record), record.timestamp);
        let take = || {
            let stored = stored.map_err(|error| Refusal::of_failed_read(cx, &error))?;
            check_offer(cx, accept, &record)?;
            let forgotten = self.promises.borrow().forgotten_at(ballot);
            check_base(cx, &offer.terms, stored, forgotten, ballot)?;
            if offer.restarts != self.restarts || !self.promises.borrow_mut().grant(key, ballot) {
                return Err(Refusal::Conflict(ballot));
            }
            append_accepted(cx, &self.promises, accept, &record).map_err(Refusal::Status)
        };
        match take() {
            Ok(waiting) => waiting.into_iter().for_each(|it| cx.writes.push(it)),
            Err(refusal) => decline(cx, accept.request, ballot, refusal),
        }
        self.release_held(cx, key, ballot);
    }
}

/// Checks that the record is valid, and that this replica votes on its key.
#[inline]
fn check_offer<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    accept: Accept,
    record: &RecordRef<'_>,
) -> Result<(), Refusal> {
    check_proposal(cx, accept, record).map_err(|(status, _)| Refusal::Status(status))?;
    let PeerShard { node, .. } = accept.request.from;
    if record.dot.origin.0 != node.0 {
        cx.metrics.borrow_mut().counters.peer_refused += 1;
        return Err(Refusal::Status(Status::BAD_REQUEST));
    }
    voting::check(cx, accept.epoch, record.token).map_err(|_| Refusal::Status(Status::UNAVAILABLE))
}

#[inline]
fn check_base<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    terms: &OfferTerms,
    stored: Option<Version>,
    forgotten: Timestamp,
    ballot: Timestamp,
) -> Result<(), Refusal> {
    match terms.may_replace(stored, forgotten) || !cx.services.obeys(SafetyRule::CompareBase) {
        true => Ok(()),
        false => Err(Refusal::Conflict(stored.map_or(ballot, |it| it.0.max(ballot)))),
    }
}

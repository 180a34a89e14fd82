//! The acceptor side of linearizable keys: this shard promises, returns and accepts.
//!
//! Invariant: a promise is sent only when a ceiling on disk is above it, together with everything that the
//! log had of the key. A record is accepted only under the latest promise, and acknowledged when it is
//! durable. A replica that has not caught up since it lost its disk, or that cannot read the key, does not
//! vote.
//!
//! With `periodic` durability a record is visible before it is durable. A node of a cluster therefore syncs its
//! log before it replies ([`must_sync`]): a vote that a crash takes back would break the majority that it was
//! part of.

use std::cell::RefCell;

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::coordinator::Moment;
use annulus_cluster::internal::KeyToken;
use annulus_cluster::linearizable::{Promises, value};
use annulus_cluster::message::batch::{
    KeyAccepts, KeyPrepare, KeyPrepares, KeyPromises, KeyProposal,
};
use annulus_cluster::message::{KeyRequest, KeyResult, PeerMessage, Reason, Want, WriteResult};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::model::{Record, RecordRef, Timestamp, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Applied, Probe};
use annulus_net::wire::status::Status;

use crate::context::done::{Accept, Done, KeyQuery, PaxosIo, Reader};
use crate::context::writes::{Waiting, WriteOrigin, WriteSample};
use crate::context::{Context, Network, TASKS_MAX, TaskOwner};
use crate::delivery::answer::{Origin, PeerRequest, Sender};
use crate::delivery::reply::failure_of;
use crate::lifecycle::SafetyRule;
use crate::metadata::namespaces::Mode;
use crate::peers::links::Lane;
use crate::replica::voting::{self, NoVote, is_synced, must_sync};
use crate::replica::{Replica, basis};
use crate::requests::linearizable::Paxos;
use crate::requests::linearizable::held::HeldAccept;

/// Why a replica does not return what it holds.
#[derive(Clone, Copy)]
pub(super) enum Refusal {
    /// It has promised or stored this ballot.
    Conflict(Timestamp),
    Status(Status),
}

impl Refusal {
    pub(super) fn of_failed_read<D: Disk, R: Runtime>(
        cx: &mut Context<D, R>,
        error: &Error,
    ) -> Refusal {
        cx.damage_met |= matches!(error, Error::Corrupt { .. });
        Refusal::Status(failure_of(error, "").status)
    }
}

impl From<Refusal> for KeyResult<'_> {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Conflict(seen) => KeyResult::Conflict(seen),
            Refusal::Status(status) => KeyResult::Refused(status.0),
        }
    }
}

/// What remains to be done for a request that is not refused.
#[derive(Clone, Copy)]
enum FollowUp {
    /// The reply was sent, or a task sends it.
    None,
    /// The own proposer has kept a value of this size.
    Charge(usize),
    /// The reply of the batch must include the promise.
    ReplyInBatch,
}

/// When a replica replies.
#[derive(Clone, Copy)]
struct ReplyTime {
    moment: Moment,
    /// What it sends with a promise, and with a reply that may confirm a value with a TTL.
    clock: Option<WallMicros>,
}

impl ReplyTime {
    #[inline]
    fn of<D: Disk, R: Runtime>(cx: &Context<D, R>) -> ReplyTime {
        ReplyTime { moment: cx.moment(), clock: cx.clock_for_promise() }
    }
}

type Served = Result<FollowUp, Refusal>;

/// Whether a promise up to `until` may be given with a record: a ceiling far ahead would set the clock as far
/// ahead after a restart.
fn may_promise(record: &RecordRef<'_>, until: Timestamp) -> bool {
    until.wall().0.saturating_sub(record.timestamp.wall().0) <= CLOCK_OFFSET_MAX_US
}

/// Another proposer's request.
#[inline]
fn query_of<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    replica: &Replica,
    sender: Sender,
    id: u64,
    epoch: u32,
    &KeyRequest { ballot, token, namespace, key, want }: &KeyRequest<'_>,
) -> KeyQuery {
    let has_nothing_new = want == Want::Digest
        && basis::has_nothing_new(cx, &replica.tracking, sender, token, namespace, key);
    KeyQuery {
        from: Some(sender.from),
        id,
        epoch,
        ballot,
        token,
        key_token: KeyToken::new(token, namespace, key),
        want,
        stored: None,
        has_nothing_new,
    }
}

impl Paxos {
    /// Another proposer's request.
    pub(crate) fn handle_request<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        sender: Sender,
        id: u64,
        epoch: u32,
        request: &KeyRequest<'_>,
    ) {
        let query = query_of(cx, replica, sender, id, epoch, request);
        let served = self.serve(cx, query, request);
        self.finish_query(cx, &query, served);
    }

    /// The request of this shard's own operation `id`.
    pub(super) fn handle_own_request<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        epoch: u32,
        request: &KeyRequest<'_>,
    ) {
        let KeyRequest { ballot, token, namespace, key, want } = *request;
        let query = KeyQuery {
            from: None,
            id,
            epoch,
            ballot,
            token,
            key_token: KeyToken::new(token, namespace, key),
            want,
            stored: None,
            has_nothing_new: false,
        };
        let served = self.serve(cx, query, request);
        self.finish_query(cx, &query, served);
    }

    /// The requests of another proposer's batch.
    pub(crate) fn handle_prepares<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        sender @ Sender { from, .. }: Sender,
        prepares: &KeyPrepares<'_>,
    ) {
        let mut reply = KeyPromises { id: prepares.id, promised: 0 };
        for (at, element) in prepares.requests().enumerate() {
            let Ok(KeyPrepare { id, request, stored }) = element else {
                cx.count_peer_refusal(from);
                break;
            };
            let query = KeyQuery {
                stored: Some(stored),
                ..query_of(cx, replica, sender, id, prepares.epoch, &request)
            };
            match self.serve(cx, query, &request) {
                Ok(FollowUp::ReplyInBatch) => reply.promised |= 1 << at,
                served => self.finish_query(cx, &query, served),
            }
        }
        if reply.promised != 0 {
            let clock = cx.clock_for_promise();
            cx.network.outbox.post_promise(from, clock, |out| reply.encode(out));
        }
    }

    #[inline]
    fn serve<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        query: KeyQuery,
        request: &KeyRequest<'_>,
    ) -> Served {
        let ceiling = prepare(cx, &self.promises, &query, request)?;
        self.read_key(cx, query, request, ceiling)
    }

    /// Replies with the key's record: at once if it is in memory and nothing must be synced, or else after a task.
    fn read_key<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        mut query: KeyQuery,
        request: &KeyRequest<'_>,
        ceiling: Option<Lsn>,
    ) -> Served {
        let KeyRequest { ballot, token, namespace, key, .. } = *request;
        let is_settled = ballot == Timestamp::ZERO
            || !voting::is_settling(cx, token, namespace, key)
            || !cx.services.obeys(SafetyRule::AwaitLogged);
        query.has_nothing_new &= is_settled;
        // No memtable contains the key, so a crash takes back none of its records.
        if query.has_nothing_new && ceiling.is_none() {
            let time = ReplyTime::of(cx);
            return self.show(&mut cx.network, time, &query, None);
        }
        let mut pending = None;
        if ceiling.is_none() && is_settled && is_synced(cx) {
            let time = ReplyTime::of(cx);
            let probe = cx.store.probe(token, namespace, key, |record| {
                self.show(&mut cx.network, time, &query, record.as_ref())
            });
            match probe {
                Probe::Done(served) => return served,
                // From now on, a record is merged only if it is chosen, or if it ends the promise.
                Probe::Pending(read) => pending = Some(read),
            }
        }
        if cx.tasks.len() >= TASKS_MAX {
            return Err(Refusal::Status(Status::BUSY));
        }
        // The reply of a batch does not wait for the disk.
        let query = KeyQuery { stored: None, ..query };
        if query.from.is_some() && ballot > Timestamp::ZERO {
            self.held.promise_waits(query.key_token, ballot);
        }
        if let Some(mut read) = pending {
            let own = self.operations.find(query.id).filter(|_| query.from.is_none());
            if own.is_some_and(|slot| self.operations[slot].precedes_write()) {
                read.keep_in_cache();
            }
            cx.tasks.read(&cx.store, read, Reader::Proposer(query));
            return Ok(FollowUp::None);
        }
        let (shard, owner) =
            (cx.store.clone(), query.from.map_or(TaskOwner::Client, |_| TaskOwner::Peer));
        let (key, must_sync) = (key.to_vec(), must_sync(cx));
        cx.spawn_for(owner, async move {
            let found = async {
                if let Some(ceiling) = ceiling {
                    shard.wait_durable(ceiling).await?;
                    debug_assert!(shard.durable() >= ceiling, "a promise needs a durable ceiling");
                }
                if query.has_nothing_new {
                    return Ok(None);
                }
                let found = shard.get_taken(token, namespace, &key).await?;
                if must_sync {
                    shard.wait_durable(shard.appended()).await?;
                }
                Ok(found)
            };
            Done::Paxos(PaxosIo::KeyRead(query, found.await))
        });
        Ok(FollowUp::None)
    }

    /// A task has read a key for a proposer.
    pub(crate) fn read_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        query: KeyQuery,
        found: Result<Option<RecordRef<'_>>, &Error>,
    ) {
        let (KeyQuery { from, id, epoch, ballot, token, .. }, time) = (query, ReplyTime::of(cx));
        let served = match found {
            _ if cx.is_fenced(epoch, token) => Err(Refusal::Status(Status::UNAVAILABLE)),
            Ok(record) => self.show(&mut cx.network, time, &query, record.as_ref()),
            Err(error) => {
                if let Some(slot) = self.operations.find(id).filter(|_| from.is_none()) {
                    self.operations[slot].has_read_failed = true;
                }
                Err(Refusal::of_failed_read(cx, error))
            }
        };
        self.finish_query(cx, &query, served);
        if let Some(slot) = self.operations.find(id).filter(|_| from.is_none()) {
            self.count_nothing_new(cx, replica, slot);
        }
        self.release_held(cx, query.key_token, ballot);
    }

    /// The key was read for this ballot: handles the ACCEPTs that have waited for that.
    pub(super) fn release_held<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        key: KeyToken,
        ballot: Timestamp,
    ) {
        for HeldAccept { accept: held, record, is_void } in self.held.release(key, ballot) {
            if is_void {
                refuse_ballot(cx, held.request);
            } else if let Some(waiting) = accept(cx, &self.promises, held, &record.as_ref()) {
                cx.writes.push(waiting);
            }
        }
    }

    /// Grants the ballot, if there is one, and passes the key's record to the proposer.
    fn show(
        &mut self,
        network: &mut Network,
        ReplyTime { moment, clock }: ReplyTime,
        query: &KeyQuery,
        record: Option<&RecordRef<'_>>,
    ) -> Served {
        let KeyQuery { from, id, ballot, token, want, .. } = *query;
        if ballot > Timestamp::ZERO {
            let seen = record.map_or(Timestamp::ZERO, |record| record.timestamp);
            if seen >= ballot || !self.promises.borrow_mut().grant(query.key_token, ballot) {
                return Err(Refusal::Conflict(seen.max(ballot)));
            }
        }
        if query.stored.is_some_and(|stored| record.is_none_or(|it| it.version() <= stored)) {
            return Ok(FollowUp::ReplyInBatch);
        }
        // A proposer uses the purge floor only to explain a missing record.
        let purged = match record {
            Some(_) => Timestamp::ZERO,
            None => self.promises.borrow().purged_of(token),
        };
        let Some(from) = from else {
            // The operation has ended while a task read the key.
            let Some(slot) = self.operations.find(id) else { return Ok(FollowUp::None) };
            self.contents.read(purged, record);
            let (operation, contents) = (&mut self.operations[slot], &self.contents);
            let size =
                operation.take_contents(moment, operation.own, ballot, contents, Some(record));
            self.operations.schedule(slot);
            return Ok(FollowUp::Charge(size));
        };
        let with_header = record.and_then(value::with_header);
        let record = with_header.as_ref().map(Record::as_ref).or(record.copied());
        let mut header = Vec::new();
        let record = match want {
            Want::Full => record,
            Want::Digest => record.map(|it| value::header_only(&it, &mut header)),
        };
        let result = match query.has_nothing_new {
            true => KeyResult::NOTHING_NEW,
            false => KeyResult::Shown { purged, want, record },
        };
        let may_have_ttl = query.has_nothing_new || record.is_some_and(|it| it.expiry_ms != 0);
        let (reply, clock) = (
            PeerMessage::KeySaid { id, ballot, result },
            clock.filter(|_| ballot > Timestamp::ZERO || may_have_ttl),
        );
        network.outbox.post_promise(from, clock, |out| reply.encode(out));
        Ok(FollowUp::None)
    }

    /// Sends the refusal, or charges the value that the own proposer has kept.
    #[inline]
    fn finish_query<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        query: &KeyQuery,
        served: Served,
    ) {
        let KeyQuery { from, id, ballot, .. } = *query;
        let result = match served {
            Ok(FollowUp::None | FollowUp::Charge(0)) => return,
            Ok(FollowUp::ReplyInBatch) => unreachable!("the batch replies for its requests"),
            Ok(FollowUp::Charge(size)) => {
                let slot = self.operations.find(id).expect("it has just kept a value");
                return self.operations[slot].charge(cx, size);
            }
            Err(refusal) => refusal.into(),
        };
        let own = cx.network.topology.own();
        match from {
            Some(to) => {
                cx.network.post(to, Lane::Foreground, &PeerMessage::KeySaid { id, ballot, result })
            }
            None => self.handle_reply(cx, own, id, ballot, &result),
        }
    }

    /// Another proposer requests that this replica accepts a record.
    pub(crate) fn handle_accept<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        request: Accept,
        record: &RecordRef<'_>,
    ) {
        if let Some(waiting) = self.hold_or_accept(cx, request, record) {
            cx.writes.push(waiting);
        }
    }

    /// The proposals of another proposer's batch. They share a reply if all of them wait only for the log.
    pub(crate) fn handle_accepts<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        accepts: &KeyAccepts<'_>,
    ) {
        let mut count = 0;
        for element in accepts.proposals() {
            count += 1;
            let Ok(KeyProposal { id, until, record }) = element else {
                cx.count_peer_refusal(from);
                break;
            };
            let request = Accept { request: PeerRequest { from, id }, epoch: accepts.epoch, until };
            let waiting = self.hold_or_accept(cx, request, &record);
            self.appended.extend(waiting);
        }
        if self.appended.len() == count
            && let Some(mut all) = self.appended.drain(..).reduce(Waiting::followed_by)
        {
            all.origin = Some(WriteOrigin::Request(Origin::Replica { from, id: accepts.id }));
            cx.writes.push(all);
        }
        self.appended.drain(..).for_each(|waiting| cx.writes.push(waiting));
    }

    #[inline]
    fn hold_or_accept<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        request: Accept,
        record: &RecordRef<'_>,
    ) -> Option<Waiting> {
        if self.held.hold(request, record) {
            None
        } else {
            accept(cx, &self.promises, request, record)
        }
    }
}

/// Checks that this replica votes on the key, and reserves the ballot, if there is one. Returns the log record that
/// must be durable before the reply.
fn prepare<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    promises: &RefCell<Promises>,
    query: &KeyQuery,
    request: &KeyRequest<'_>,
) -> Result<Option<Lsn>, Refusal> {
    let KeyRequest { ballot, token, namespace, key, .. } = *request;
    let proposer = query.from.map_or(cx.network.topology.own(), |from| from.node);
    let is_linearizable =
        cx.served_namespace(proposer, namespace).is_some_and(|it| it.mode == Mode::Linearizable);
    // This node has checked the token of an own operation already.
    let is_token =
        query.from.is_none() || token.is_of(namespace, key, cx.server_info.welcome.hash_seed);
    let checked = match is_linearizable && is_token {
        true => voting::check(cx, query.epoch, token),
        false => Err(NoVote::NotReplica),
    };
    match (checked, query.from) {
        (Ok(()), _) => {}
        (Err(NoVote::NotReplica), _) => {
            cx.metrics.borrow_mut().counters.peer_refused += 1;
            return Err(Refusal::Status(Status::BAD_REQUEST));
        }
        (Err(NoVote::Fenced), Some(from)) => {
            cx.correct(from);
            return Err(Refusal::Status(Status::UNAVAILABLE));
        }
        (Err(NoVote::Fenced | NoVote::Incomplete), _) => {
            return Err(Refusal::Status(Status::UNAVAILABLE));
        }
    }
    if ballot == Timestamp::ZERO {
        return Ok(None);
    }
    promises.borrow_mut().prepare(query.key_token, ballot, proposer).map_err(Refusal::Conflict)?;
    let ceiling = cx.store.ceiling_above(ballot, cx.wall);
    ceiling.map_err(|error| Refusal::Status(failure_of(&error, "").status))
}

/// Refuses an ACCEPT whose ballot is not the promised one.
fn refuse_ballot<D: Disk, R: Runtime>(cx: &mut Context<D, R>, request: PeerRequest) {
    let result = WriteResult::Refused(Status::CONDITION_FALSE.0, Reason::Status);
    cx.network.answer_write(request.from, request.id, result);
}

/// A proposer asks to accept a record, and to promise its ballots up to `until`. Returns the reply that the caller must
/// queue behind the log; `None` if the record was refused, or a task replies.
#[must_use]
fn accept<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    promises: &RefCell<Promises>,
    accept @ Accept { request, .. }: Accept,
    record: &RecordRef<'_>,
) -> Option<Waiting> {
    let appended = check_proposal(cx, accept, record).and_then(|()| {
        let is_promised =
            promises.borrow().accepts(KeyToken::of(record), record.timestamp, request.from.node);
        let appended = match is_promised {
            true => append_accepted(cx, promises, accept, record),
            false => Err(Status::CONDITION_FALSE),
        };
        appended.map_err(|status| (status, Reason::Status))
    });
    appended.unwrap_or_else(|(status, reason)| {
        cx.network.answer_write(request.from, request.id, WriteResult::Refused(status.0, reason));
        None
    })
}

/// Checks the topology generation of another proposer, and its record.
#[inline]
pub(super) fn check_proposal<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    Accept { request, epoch, until }: Accept,
    record: &RecordRef<'_>,
) -> Result<(), (Status, Reason)> {
    if cx.is_fenced(epoch, record.token) {
        cx.correct(request.from);
        return Err((Status::UNAVAILABLE, Reason::Epoch));
    }
    let refusal = match cx.check_written_record(request.from.node, record) {
        Ok(Mode::Linearizable) if value::is_valid(record) && may_promise(record, until) => {
            return Ok(());
        }
        Ok(_) => (Status::BAD_REQUEST, Reason::Status),
        Err(refusal) => refusal,
    };
    cx.metrics.borrow_mut().counters.peer_refused += 1;
    Err(refusal)
}

/// Appends a record whose ballot is promised. Returns the reply that the caller must queue behind the log, unless a task
/// replies. After an error, the record is not in the log.
#[inline]
pub(super) fn append_accepted<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    promises: &RefCell<Promises>,
    Accept { request: PeerRequest { from, id }, until, .. }: Accept,
    record: &RecordRef<'_>,
) -> Result<Option<Waiting>, Status> {
    if must_sync(cx) && cx.tasks.len() >= TASKS_MAX {
        return Err(Status::BUSY);
    }
    let ceiling = cx.store.ceiling_before(until, cx.wall);
    let lsn = ceiling
        .and_then(|()| cx.store.merge_as(value::effect(record, cx.wall), record, cx.wall))
        .map_err(|error| failure_of(&error, "").status)?;
    promises.borrow_mut().accepted_record(record, from.node, until);
    if must_sync(cx) {
        let shard = cx.store.clone();
        cx.spawn_for(TaskOwner::Peer, async move {
            Done::Paxos(PaxosIo::AcceptSynced { from, id, synced: shard.wait_durable(lsn).await })
        });
        return Ok(None);
    }
    // Two other replicas are a majority, so delaying only the proposer's own vote would slow no client down.
    let sample = WriteSample::of_record(cx.now, record);
    let not_before = cx.throttle(sample.bytes);
    Ok(Some(Waiting {
        applied: Applied { lsn, timestamp: record.timestamp, dot: record.dot },
        deadline: annulus_engine::model::Instant(u64::MAX),
        not_before,
        sample,
        namespace: record.namespace,
        origin: Some(WriteOrigin::Request(Origin::Replica { from, id })),
        trace: false,
    }))
}

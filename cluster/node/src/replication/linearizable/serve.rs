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
use annulus_cluster::linearizable::{AcceptedState, Head, Memory, Promises, value};
use annulus_cluster::message::{KeyRequest, KeyResult, PeerMessage, Reason, Want, WriteResult};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::model::{Record, RecordRef, Timestamp};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Applied, Probe};
use annulus_net::wire::status::Status;

use crate::context::answer::{Origin, PeerRequest};
use crate::context::done::{Done, KeyRead};
use crate::context::links::Lane;
use crate::context::reply::failure_of;
use crate::context::writes::{Waiting, WriteOrigin, WriteSample};
use crate::context::{Context, TASKS_MAX};
use crate::metadata::namespaces::Mode;
use crate::replication::linearizable::held::{Accept, HeldAccepts};

/// The reply of this shard, as a replica of a key, to its own proposer.
#[expect(clippy::large_enum_variant, reason = "lives for one call")]
pub(super) enum LocalReply {
    /// All that it holds.
    Contents(Contents, Option<Record>),
    /// It has promised this ballot to another proposer.
    Conflict(Timestamp),
    /// With this status.
    Refused(u16),
}

/// What a replica holds, and the recent writes that the record remembers.
pub(super) struct Contents {
    pub(super) accepted: AcceptedState,
    pub(super) memory: Memory,
}

pub(super) fn contents_of(purged: Timestamp, record: Option<&RecordRef<'_>>) -> Contents {
    let memory = record.map(value::memory_of).unwrap_or_default();
    Contents { accepted: AcceptedState { purged, head: record.map(Head::of) }, memory }
}

/// Whether this shard has to sync its log before it votes. A single node does not: it has no majority to keep, and
/// a crash only takes its latest writes, as in its other namespaces.
pub(super) fn must_sync<D: Disk, R: Runtime>(cx: &Context<D, R>) -> bool {
    cx.store.durability_window_ms() != 0 && !cx.network.topology.is_alone()
}

/// Whether a promise up to `until` may be given with a record: a ceiling far ahead would set the clock as far
/// ahead after a restart.
fn may_promise(record: &RecordRef<'_>, until: Timestamp) -> bool {
    until.wall().0.saturating_sub(record.timestamp.wall().0) <= CLOCK_OFFSET_MAX_US
}

/// A proposer's request; `from` is `None` for this shard's own operation `id`.
pub(super) fn handle_request<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    promises: &RefCell<Promises>,
    held: &mut HeldAccepts,
    from: Option<PeerShard>,
    id: u64,
    epoch: u32,
    request: &KeyRequest<'_>,
) -> Option<LocalReply> {
    let KeyRequest { ballot, token, namespace, key, want } = *request;
    let refuse = |cx: &mut Context<D, R>, status: Status| {
        reply_to_proposer(cx, from, id, ballot, &KeyResult::Refused(status.0))
    };
    let partition = token.partition(cx.map.partition_bits());
    let proposer = from.map_or(cx.network.topology.own(), |from| from.node);
    let is_replica = cx.served_namespace(proposer, namespace).is_some_and(|namespace| {
        namespace.mode == Mode::Linearizable
            && cx.network.topology.is_replica_of(partition, cx.network.topology.own())
    });
    let is_token = token.is_of(namespace, key, cx.server_info.welcome.hash_seed);
    if !is_replica || !cx.map.is_own(partition) || !is_token {
        cx.metrics.borrow_mut().counters.peer_refused += 1;
        return refuse(cx, Status::BAD_REQUEST);
    }
    if cx.is_fenced(epoch, token) {
        if let Some(from) = from {
            cx.correct(from);
        }
        return refuse(cx, Status::UNAVAILABLE);
    }
    if !cx.store.is_founded(partition) {
        return refuse(cx, Status::UNAVAILABLE);
    }
    let mut ceiling = None;
    if ballot > Timestamp::ZERO {
        let promised = promises.borrow_mut().prepare(token, ballot, proposer);
        if let Err(seen) = promised {
            return reply_to_proposer(cx, from, id, ballot, &KeyResult::Conflict(seen));
        }
        ceiling = match cx.store.ceiling_above(ballot, cx.wall) {
            Ok(ceiling) => ceiling,
            Err(error) => return refuse(cx, failure_of(&error, "").status),
        };
    }
    let is_settled = ballot == Timestamp::ZERO || !cx.store.is_settling(token);
    let shard = cx.store.clone();
    let must_sync = must_sync(cx);
    let is_synced = !must_sync || shard.durable() >= shard.appended();
    if ceiling.is_none() && is_settled && is_synced {
        let mut found = None;
        let probe = shard.probe(token, namespace, key, |record| {
            // The own proposer needs the value; a head has none.
            let record = record.map(|record| record.to_owned());
            found = Some(record);
        });
        match (probe, found) {
            (Probe::Done(()), Some(found)) => {
                let found = Ok(found);
                let read = KeyRead { from, id, epoch, ballot, token, want, found };
                return read_done(cx, promises, read);
            }
            (Probe::Pending(read), _) if ballot == Timestamp::ZERO => {
                if cx.tasks.len() >= TASKS_MAX {
                    return refuse(cx, Status::BUSY);
                }
                cx.spawn(async move {
                    let found = read.finish(&shard).await;
                    let found = found.map(|found| found.record().map(|it| it.to_owned()));
                    Done::KeyRead(KeyRead { from, id, epoch, ballot, token, want, found })
                });
                return None;
            }
            _ => {}
        }
    }
    if cx.tasks.len() >= TASKS_MAX {
        return refuse(cx, Status::BUSY);
    }
    if from.is_some() && ballot > Timestamp::ZERO {
        held.promise_waits(token, ballot);
    }
    let key = key.to_vec();
    cx.spawn(async move {
        let found = async {
            if let Some(ceiling) = ceiling {
                shard.wait_durable(ceiling).await?;
                debug_assert!(shard.durable() >= ceiling, "a promise needs a durable ceiling");
            }
            let found = shard.get_taken(token, namespace, &key).await?;
            if must_sync {
                shard.wait_durable(shard.appended()).await?;
            }
            Ok(found)
        };
        let found = found.await;
        Done::KeyRead(KeyRead { from, id, epoch, ballot, token, want, found })
    });
    None
}

/// A key was read: replies to its proposer.
pub(super) fn read_done<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    promises: &RefCell<Promises>,
    read: KeyRead,
) -> Option<LocalReply> {
    let KeyRead { from, id, epoch, ballot, token, want, found } = read;
    if cx.is_fenced(epoch, token) {
        let refused = KeyResult::Refused(Status::UNAVAILABLE.0);
        return reply_to_proposer(cx, from, id, ballot, &refused);
    }
    let found = match found {
        Ok(found) => found,
        Err(error) => {
            let status = failure_of(&error, "").status;
            if matches!(error, Error::Corrupt { .. }) {
                cx.damage_met = true;
            }
            return reply_to_proposer(cx, from, id, ballot, &KeyResult::Refused(status.0));
        }
    };
    let mut known = promises.borrow_mut();
    let purged = known.purged_of(token);
    if ballot > Timestamp::ZERO {
        let seen = found.as_ref().map_or(Timestamp::ZERO, |record| record.timestamp);
        if seen >= ballot || !known.grant(token, ballot) {
            drop(known);
            let seen = seen.max(ballot);
            return reply_to_proposer(cx, from, id, ballot, &KeyResult::Conflict(seen));
        }
    }
    drop(known);
    let record = found.as_ref().map(Record::as_ref);
    let Some(from) = from else {
        return Some(LocalReply::Contents(contents_of(purged, record.as_ref()), found));
    };
    let with_header = record.as_ref().and_then(value::with_header);
    let record = with_header.as_ref().map(Record::as_ref).or(record);
    let mut beginning = Vec::new();
    let record = match want {
        Want::Full => record,
        Want::Digest => record.map(|it| value::without_value(&it, &mut beginning)),
    };
    let result = KeyResult::Shown { purged, want, record };
    cx.network.post(from, Lane::Foreground, &PeerMessage::KeySaid { id, ballot, result });
    None
}

/// Replies to a proposer; returns the reply if it is this shard's own.
fn reply_to_proposer<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    from: Option<PeerShard>,
    id: u64,
    ballot: Timestamp,
    result: &KeyResult<'_>,
) -> Option<LocalReply> {
    let Some(from) = from else {
        return Some(match result {
            KeyResult::Conflict(seen) => LocalReply::Conflict(*seen),
            KeyResult::Refused(status) => LocalReply::Refused(*status),
            KeyResult::Shown { .. } => unreachable!("`read_done` returns the own record itself"),
        });
    };
    let message = PeerMessage::KeySaid { id, ballot, result: *result };
    cx.network.post(from, Lane::Foreground, &message);
    None
}

/// Refuses an ACCEPT whose ballot is not the promised one.
pub(super) fn refuse_ballot<D: Disk, R: Runtime>(cx: &mut Context<D, R>, request: PeerRequest) {
    let result = WriteResult::Refused(Status::CONDITION_FALSE.0, Reason::Status);
    cx.network.answer_write(request.from, request.id, result);
}

/// A proposer asks to accept a record, and to promise its ballots up to `until`.
pub(super) fn accept<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    promises: &RefCell<Promises>,
    Accept { request, epoch, until }: Accept,
    record: &RecordRef<'_>,
) {
    let PeerRequest { from, id } = request;
    let refuse = |cx: &mut Context<D, R>, status: Status, reason| {
        let result = WriteResult::Refused(status.0, reason);
        cx.network.answer_write(from, id, result);
    };
    if cx.is_fenced(epoch, record.token) {
        cx.correct(from);
        return refuse(cx, Status::UNAVAILABLE, Reason::Epoch);
    }
    match cx.check_written_record(from.node, record) {
        Ok(Mode::Linearizable) if value::is_valid(record) && may_promise(record, until) => {}
        Ok(_) => {
            cx.metrics.borrow_mut().counters.peer_refused += 1;
            return refuse(cx, Status::BAD_REQUEST, Reason::Status);
        }
        Err((status, reason)) => {
            cx.metrics.borrow_mut().counters.peer_refused += 1;
            return refuse(cx, status, reason);
        }
    }
    if !promises.borrow().accepts(record.token, record.timestamp, from.node) {
        return refuse_ballot(cx, request);
    }
    if must_sync(cx) && cx.tasks.len() >= TASKS_MAX {
        return refuse(cx, Status::BUSY, Reason::Status);
    }
    let ceiling = cx.store.ceiling_before(until, cx.wall);
    let lsn = match ceiling
        .and_then(|()| cx.store.merge_as(value::effect(record, cx.wall), record, cx.wall))
    {
        Ok(lsn) => lsn,
        Err(error) => return cx.refuse_write(from, id, &error),
    };
    promises.borrow_mut().accepted(record.token, record.timestamp, from.node, until);
    if must_sync(cx) {
        let shard = cx.store.clone();
        return cx.spawn(async move {
            Done::AcceptSynced { from, id, synced: shard.wait_durable(lsn).await }
        });
    }
    // Two other replicas are a majority, so delaying only the proposer's own vote would slow no client down.
    let sample = WriteSample::of_record(cx.now, record);
    let not_before = cx.throttle(sample.bytes);
    cx.writes.push(Waiting {
        applied: Applied { lsn, timestamp: record.timestamp, dot: record.dot },
        deadline: annulus_engine::model::Instant(u64::MAX),
        not_before,
        sample,
        namespace: record.namespace,
        origin: Some(WriteOrigin::Request(Origin::Replica { from, id })),
        trace: false,
    });
}

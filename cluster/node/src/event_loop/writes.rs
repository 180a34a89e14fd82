//! Answers the writes that wait in the write queue.
//!
//! Invariant: answers are sent in the order of the log. A write is answered once: with success when it is
//! visible and its throttle delay has passed, or with `MAY_BE_APPLIED` if its deadline passes or the log is
//! poisoned first.

use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Applied;
use annulus_net::wire::response::{Failure, WriteInfo};
use annulus_net::wire::status::Status;

use crate::Replication;
use crate::accounting::trace::{Step, Trace};
use crate::context::Context;
use crate::context::admission::WaitStage;
use crate::context::responder::Responder;
use crate::context::writes::{Waiting, WriteOrigin};
use crate::delivery::answer::{Answer, Origin, PeerRequest};
use crate::event_loop::clients::Clients;
use crate::requests::linearizable::offers::acknowledge_offers;
use crate::timeouts::HEDGE_NANOS_MAX;

/// Answers the writes that have become visible.
pub(crate) fn answer_visible<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    replication: &mut Replication,
    clients: &mut Clients<'_>,
) -> bool {
    if cx.writes.is_empty() {
        return false;
    }
    let (visible, has_backlog) = (cx.store.visible(), cx.store.has_log_backlog());
    let mut worked = false;
    while let Some(front) = cx.writes.waiting.front() {
        if front.applied.lsn > visible || front.not_before > cx.now {
            break;
        }
        let waiting = cx.writes.pop().expect("the queue has a front");
        let Waiting { applied, not_before, sample, namespace, origin, trace, .. } = waiting;
        let (began, count) = (sample.began, sample.count);
        worked = true;
        let nanos = cx.now.nanos_since(began);
        cx.writes.delay.add(nanos, cx.writes.delay.nanos_or(HEDGE_NANOS_MAX));
        let has_queued = has_backlog || not_before > began;
        match has_queued {
            true => cx.admission.record_waits(WaitStage::Log, nanos, count),
            false => cx.admission.record_disk_time(nanos, count),
        }
        // The time of a sync is not load: more nodes would not shorten it.
        let load_nanos = if has_queued { nanos } else { 0 };
        cx.metrics.borrow_mut().own_writes.record_many(load_nanos, count.into());
        // It was answered at its deadline, or is a read repair.
        let Some(origin) = origin else { continue };
        let request = match &origin {
            WriteOrigin::Request(origin) | WriteOrigin::Add(origin, _) => Some(origin),
            WriteOrigin::Operation(op) => replication.quorums.origin_of(*op),
            WriteOrigin::Proposal(id) => replication.paxos.origin_of(*id),
            &WriteOrigin::Offers(PeerRequest { from, id }, _) => {
                Some(&Origin::Replica { from, id })
            }
        };
        cx.timings.logged(request, began, not_before, count);
        // Writes that other nodes coordinate are counted there, those that this shard coordinates when they
        // are answered.
        if matches!(&origin, WriteOrigin::Request(it) | WriteOrigin::Add(it, _) if it.is_client()) {
            cx.watched.usage.get_mut().enter(namespace);
            cx.count_write(sample);
        }
        let trace = if trace { trace_of_write(cx, &applied, began) } else { String::new() };
        let info = cx.write_info(&applied, &[], trace.as_bytes());
        answer_write(cx, replication, clients, origin, &Answer::Written(info));
    }
    if !cx.writes.is_empty()
        && let Some(error) = cx.store.poisoned()
    {
        worked = true;
        abandon(cx, replication, clients, &error.to_string());
    }
    worked
}

/// Answers all waiting writes with `MAY_BE_APPLIED`: their outcome is unknown.
pub(crate) fn abandon<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    replication: &mut Replication,
    clients: &mut Clients<'_>,
    message: &str,
) {
    for waiting in std::mem::take(&mut cx.writes).waiting {
        if let Some(origin) = waiting.origin {
            let failure = Failure::new(Status::MAY_BE_APPLIED, message);
            answer_write(cx, replication, clients, origin, &Answer::Failure(failure));
        }
    }
}

/// Answers writes whose deadline has passed; they keep their place in the queue.
pub(crate) fn expire<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    replication: &mut Replication,
    clients: &mut Clients<'_>,
) -> bool {
    let now = cx.now;
    let late = cx.writes.waiting.iter_mut().filter(|waiting| waiting.deadline <= now);
    let expired: Vec<WriteOrigin> = late.filter_map(|waiting| waiting.origin.take()).collect();
    let any = !expired.is_empty();
    for origin in expired {
        let message = "the deadline passed while the write waited for the disk";
        let failure = Failure::new(Status::MAY_BE_APPLIED, message);
        answer_write(cx, replication, clients, origin, &Answer::Failure(failure));
    }
    any
}

fn answer_write<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    replication: &mut Replication,
    clients: &mut Clients<'_>,
    origin: WriteOrigin,
    answer: &Answer<'_>,
) {
    match origin {
        WriteOrigin::Add(origin, sum) if let Answer::Written(info) = answer => {
            clients.answer(cx, origin, &Answer::Written(WriteInfo { context: &sum, ..*info }));
        }
        WriteOrigin::Request(origin) | WriteOrigin::Add(origin, _) => {
            clients.answer(cx, origin, answer);
        }
        WriteOrigin::Operation(op) => replication.quorums.own_part_done(cx, op, answer),
        WriteOrigin::Proposal(id) => {
            replication.paxos.logged(cx, id, !matches!(answer, Answer::Failure(_)));
        }
        WriteOrigin::Offers(request, taken) => {
            acknowledge_offers(cx, request, u128::from_le_bytes(taken), answer);
        }
    }
}

fn trace_of_write<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    applied: &Applied,
    began: Instant,
) -> String {
    let window = cx.store.durability_window_ms();
    let mut trace = Trace::begun(began);
    let (timestamp, sequence) = (applied.timestamp.0, applied.dot.sequence);
    trace.add_untimed(Step::Stamp { node: None, timestamp, sequence });
    trace.add_untimed(Step::Log {
        record: applied.lsn.0,
        synced: window == 0,
        sync_window_ms: window,
    });
    trace.add_untimed(Step::Memtable);
    trace.end(cx.now)
}

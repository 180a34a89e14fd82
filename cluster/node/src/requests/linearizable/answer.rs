//! How an operation on a register ends, and the reply to its client.
//!
//! Invariant: clients see the value as they wrote it, under the version that they were given, however often
//! it was proposed again.

use annulus_cluster::linearizable::{Ended, Head, Version};
use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, RecordRef, Timestamp, Token, Value, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{self, OperationFlags};
use annulus_net::wire::response::{Failure, ReadInfo, ValueRef, WriteInfo};
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::responder::Responder;
use crate::context::writes::WriteSample;
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::reply::{ReadKey, failure_of, with_client_record};
use crate::replica::voting;
use crate::requests::linearizable::operation::{Derived, Operation};

/// The result of a read.
pub(super) struct ChosenRead<'a> {
    pub(super) namespace: NamespaceId,
    pub(super) token: Token,
    pub(super) record: Option<&'a RecordRef<'a>>,
    pub(super) as_of: Timestamp,
    /// When the record was evaluated. An expiry after that time is not decided.
    pub(super) wall: WallMicros,
    /// How many replicas hold the record.
    pub(super) answers: u8,
    pub(super) version_only: bool,
}

/// Replies to a read with the record that a majority holds.
#[inline]
pub(super) fn answer_read<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    origin: Origin,
    read: &ChosenRead<'_>,
    trace: &[u8],
    clients: &mut impl Responder,
) {
    let ChosenRead { namespace, token, as_of, answers, .. } = *read;
    let head = read.record.map(Head::of);
    let key = ReadKey::new(cx, namespace, token, OperationFlags::default());
    let context = &key.context_of(head.map_or(key.purged, |head| head.version.0));
    let info = ReadInfo { as_of, answers, primaries: answers, context, trace };
    let live = read.record.filter(|_| head.is_some_and(|head| head.is_live(read.wall)));
    let Some(live) = live else { return clients.answer(cx, origin, &Answer::Read(info, &[])) };
    cx.metrics.borrow_mut().counters.get_hits += 1;
    with_client_record(live, |record| {
        let mut value = ValueRef::from(record);
        if read.version_only {
            value.value = Value::EMPTY;
        }
        clients.answer(cx, origin, &Answer::Read(info, &[value]));
    });
}

/// The reply to a write that `acks` replicas have accepted.
#[inline]
pub(super) fn write_info<'a, D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    (timestamp, dot): Version,
    acks: u8,
    trace: &'a [u8],
) -> WriteInfo<'a> {
    let window_ms = if voting::must_sync(cx) { 0 } else { cx.store.durability_window_ms() };
    WriteInfo {
        version: fields::Version { timestamp, dot },
        acks,
        primary: acks,
        durable: if window_ms == 0 { acks } else { 0 },
        window_ms,
        trace,
        ..WriteInfo::default()
    }
}

/// Replies to the client, if one waits.
pub(super) fn answer<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    operation: &mut Operation,
    ended: Ended,
    clients: &mut impl Responder,
) {
    // It is a repair, was passed to another replica, or was answered from the record of an earlier operation.
    let Some(origin) = operation.origin.take() else { return };
    let trace = operation.trace.take().map_or_else(String::new, |trace| trace.end(cx.now));
    let trace = trace.as_bytes();
    cx.watched.usage.get_mut().enter(operation.namespace);
    match ended {
        Ended::Read { from, answers } => {
            cx.count_read(cx.now.nanos_since(operation.began));
            let Operation { namespace, token, as_of, version_only, .. } = *operation;
            let (record, wall) = (operation.returned_by(from), operation.machine.evaluated_at());
            let record = record.as_ref();
            let read = ChosenRead { namespace, token, record, as_of, wall, answers, version_only };
            answer_read(cx, origin, &read, trace, clients);
        }
        Ended::Written(version, acks) => {
            let is_put = operation.write.is_some_and(|write| write.is_put);
            let bytes = operation.request.len();
            cx.count_write(WriteSample { began: operation.began, bytes, count: 1, is_put });
            let (version, sum) =
                operation.inclusion(version).map_or((version, None), |it| (it.version, it.sum));
            // Another node may have proposed an earlier attempt.
            let remembered = || operation.machine.remembered().sum_of(version);
            let sum = match operation.sum().map(|_| sum.or_else(remembered)) {
                Some(None) => {
                    let what = "cannot add: another kind of write has used this idempotency key";
                    let failure = Failure::new(Status::BAD_REQUEST, what);
                    return clients.answer(cx, origin, &Answer::Failure(failure));
                }
                sum => sum.flatten().map(i64::to_le_bytes),
            };
            let info = WriteInfo {
                context: sum.as_slice().as_flattened(),
                ..write_info(cx, version, acks, trace)
            };
            clients.answer(cx, origin, &Answer::Written(info));
        }
        Ended::ConditionFalse(_) if let Some(Derived::Add(add)) = operation.derived => {
            clients.answer(cx, origin, &Answer::Failure(add.refusal()));
        }
        Ended::ConditionFalse(found) => {
            let (timestamp, dot) = found.unwrap_or_default();
            let version = fields::Version { timestamp, dot };
            let info = WriteInfo { version, trace, ..WriteInfo::default() };
            clients.answer(cx, origin, &Answer::ConditionFalse(info));
        }
        Ended::NotStarted { answered, is_late } => {
            if let Some(error) = &operation.log_refusal {
                let what = error.to_string();
                return clients.answer(cx, origin, &Answer::Failure(failure_of(error, &what)));
            }
            if is_late && operation.machine.has_clock_dispute() {
                let what = "cannot start or end the key's TTL: the clocks of its reachable replicas \
                     disagree; fix their time synchronisation, or start the missing replica";
                let failure = Failure::new(Status::UNAVAILABLE, what);
                return clients.answer(cx, origin, &Answer::Failure(failure));
            }
            let when = if is_late { " in time" } else { "" };
            let what = format!(
                "too few replicas of the key could vote{when} ({answered} replied), so this attempt has changed \
                 nothing; a majority must be up and complete, with working disks and agreeing clocks, and \
                 `annulus status` shows which nodes are not"
            );
            let failure = Failure::new(Status::UNAVAILABLE, &what);
            clients.answer(cx, origin, &Answer::Failure(failure));
        }
        Ended::MayBeApplied(acks) => {
            let what = "too few replicas of the key acknowledged the write in time";
            let failure = Failure {
                acks,
                primary: acks,
                durable: acks,
                ..Failure::new(Status::MAY_BE_APPLIED, what)
            };
            clients.answer(cx, origin, &Answer::Failure(failure));
        }
        Ended::Forgotten if let Some(fence) = operation.machine.fence() => {
            let what =
                "no attempt with this idempotency key is applied; send the write with a newer one";
            clients.answer(
                cx,
                origin,
                &Answer::Failure(Failure::new(Status::OLD_ID, what).detail(fence)),
            );
        }
        Ended::Forgotten => {
            let what = "the idempotency key is too old or too far from the current time: this \
                     attempt was not applied, but an earlier one may have been";
            clients.answer(cx, origin, &Answer::Failure(Failure::new(Status::OLD_ID, what)));
        }
        Ended::Mended => unreachable!("only repairs end like this, and they have no client"),
    }
}

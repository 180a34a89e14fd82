//! How an operation on a register ends, and the reply to its client.
//!
//! Invariant: clients see the value as they wrote it, under the version that they were given, however often
//! it was proposed again.

use annulus_cluster::linearizable::{Ended, Head};
use annulus_engine::disk::Disk;
use annulus_engine::model::Value;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{self, OperationFlags};
use annulus_net::wire::response::{Failure, ReadInfo, ValueRef, WriteInfo};
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::answer::{Answer, Responder};
use crate::context::reply::failure_of;
use crate::context::reply::{ReadKey, with_client_record};
use crate::context::writes::WriteSample;
use crate::replication::linearizable::operation::Operation;
use crate::replication::linearizable::serve;

/// Replies to the client, if one waits.
pub(super) fn answer<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    operation: &mut Operation,
    ended: Ended,
    clients: &mut impl Responder,
) {
    // A repair has no client.
    let Some(origin) = operation.origin.take() else { return };
    let trace = operation.trace.take().map_or_else(String::new, |trace| trace.end(cx.now));
    let trace = trace.as_bytes();
    cx.watched.usage.get_mut().enter(operation.namespace);
    match ended {
        Ended::Read { from, answers } => {
            let nanos = cx.now.nanos_since(operation.began);
            cx.count_read(nanos);
            let found = operation.returned_by(from);
            let head = found.as_ref().map(Head::of);
            let Operation { namespace, token, .. } = *operation;
            let flags = OperationFlags::default();
            let key = ReadKey::new(cx, namespace, token, flags);
            let version = head.map_or(key.purged, |head| head.version.0);
            let context = &key.context_of(version);
            let info =
                ReadInfo { as_of: operation.as_of, answers, primaries: answers, context, trace };
            let found = found.filter(|_| head.is_some_and(|head| head.is_live(cx.wall)));
            let Some(found) = found else {
                return clients.answer(cx, origin, &Answer::Read(info, &[]));
            };
            cx.metrics.borrow_mut().counters.get_hits += 1;
            with_client_record(&found, |record| {
                let mut value = ValueRef::from(record);
                if operation.version_only {
                    value.value = Value::EMPTY;
                }
                clients.answer(cx, origin, &Answer::Read(info, &[value]));
            });
        }
        Ended::Written((timestamp, dot), acks) => {
            let is_put = operation.write.is_some_and(|write| write.is_put);
            let bytes = operation.request.len();
            cx.count_write(WriteSample { began: operation.began, bytes, count: 1, is_put });
            let window_ms = if serve::must_sync(cx) { 0 } else { cx.store.durability_window_ms() };
            let info = WriteInfo {
                version: fields::Version { timestamp, dot },
                acks,
                primary: acks,
                durable: if window_ms == 0 { acks } else { 0 },
                window_ms,
                trace,
                ..WriteInfo::default()
            };
            clients.answer(cx, origin, &Answer::Written(info));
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
            let when = if is_late { " in time" } else { "" };
            let what = format!(
                "too few replicas of the key could vote{when} ({answered} replied); a majority is required, \
                 and nothing was changed"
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
        Ended::Forgotten => {
            let what = "the idempotency key is too old or too far from the current time: this \
                     attempt was not applied, but an earlier one may have been";
            clients.answer(cx, origin, &Answer::Failure(Failure::new(Status::OLD_ID, what)));
        }
        Ended::Mended => unreachable!("only repairs end like this, and they have no client"),
    }
}

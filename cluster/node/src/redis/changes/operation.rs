//! The reads and writes of a single key that Redis commands consist of, and their responses.
//!
//! Invariant: a response of another shard or node counts as the result of a read or a write only if it has that form.

use annulus_cluster::linearizable::value::HEAD_SIZE_MAX;
use annulus_engine::disk::Disk;
use annulus_engine::model::limits::{CLOCK_OFFSET_MAX_US, VALUE_SIZE_CEILING};
use annulus_engine::model::{NamespaceId, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{Condition, Level, OnceId, OperationFlags};
use annulus_net::wire::operation::{Delete, Get, Operation, Put, WriteOptions};
use annulus_net::wire::response::{self, Failure};
use annulus_net::wire::status::{Class, Status};

use crate::context::Context;
use crate::context::idempotency::InternalWriter;
use crate::context::pause::WAS_PAUSED;
use crate::delivery::answer::Answer;
use crate::metadata::namespaces::Mode;
use crate::metadata::upgrade::Feature;
use crate::redis::changes::change::{Change, ReplyContext};
use crate::redis::changes::ttl;
use crate::requests::conditions::{self, ModeRefusal};

/// The message for a response that does not fit its request.
pub(crate) const UNEXPECTED: &str = "unexpected response from another shard or node";

/// A put or delete.
#[derive(Debug)]
pub(crate) struct Write {
    /// `None` deletes the key.
    pub(crate) value: Option<Vec<u8>>,
    /// In milliseconds since 2024-01-01; 0 is never.
    pub(crate) expiry_ms: u64,
    /// If not 0, the put carries this TTL instead, so the value may expire later.
    pub(crate) ttl_ms: u64,
    pub(crate) condition: Condition,
}

impl Write {
    pub(crate) fn operation<'a>(
        &'a self,
        namespace: NamespaceId,
        token: Token,
        key: &'a [u8],
        once: Option<OnceId>,
        flags: OperationFlags,
    ) -> Operation<'a> {
        // The largest values leave no room for a longer header.
        let once = once.filter(|_| {
            self.value.as_ref().map_or(0, Vec::len) + HEAD_SIZE_MAX <= VALUE_SIZE_CEILING
        });
        let options =
            WriteOptions { condition: self.condition, once, flags, ..WriteOptions::default() };
        let ttl = ttl::of_put(self.expiry_ms, self.ttl_ms);
        match &self.value {
            Some(value) => {
                let value = Value::Whole(value);
                Operation::Put(Put { token, namespace, key, value, ttl, options })
            }
            None => Operation::Delete(Delete { token, namespace, key, options }),
        }
    }
}

/// A read at the consistency level of the namespace.
#[inline]
pub(crate) fn get(
    namespace: NamespaceId,
    token: Token,
    key: &[u8],
    flags: OperationFlags,
) -> Get<'_> {
    let (level, primary) = (Level::Default, Level::Default);
    Get { token, namespace, key, level, primary, max_staleness_ms: 0, flags }
}

/// The consistency level of a read on which a condition is evaluated: at least a quorum.
pub(crate) fn condition_level<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    namespace: NamespaceId,
) -> Level {
    match cx.schema.resolve(namespace) {
        Some(it) if it.mode == Mode::Lww && it.r.of(it.n) <= it.n / 2 => Level::Quorum,
        _ => Level::Default,
    }
}

/// The idempotency key for the next write, if it needs one.
pub(crate) fn idempotency_key<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    namespace: NamespaceId,
    writer: InternalWriter,
) -> Option<OnceId> {
    if cx.network.topology.is_alone()
        || !is_exact(cx, namespace)
        || !cx.schema.has(Feature::WriteIds)
        || !(cx.may_hedge() || cx.network.idempotency_keys.is_unsettled(cx.now))
    {
        return None;
    }
    let time = cx.store.clock_last().wall().max(cx.wall);
    let once = cx.network.idempotency_keys.next(writer, time);
    // Directly after a flush, every key is refused. The proposer may refuse them for a little longer than this shard.
    let earlier = OnceId { number: once.number.saturating_sub(2 * CLOCK_OFFSET_MAX_US), ..once };
    (!cx.predates_namespace(namespace, earlier)).then_some(once)
}

/// Whether the conditions of writes are exact in this namespace.
pub(crate) fn is_exact<D: Disk, R: Runtime>(cx: &Context<D, R>, namespace: NamespaceId) -> bool {
    cx.network.topology.is_alone()
        || cx.schema.resolve(namespace).is_some_and(|it| it.mode == Mode::Linearizable)
}

/// Fails if a change needs a condition that its database refuses. A script is refused only when it writes.
#[inline]
pub(crate) fn check_condition<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    change: &Change,
) -> Result<(), ModeRefusal> {
    if is_exact(cx, change.namespace)
        || change.has_script()
        || !change.needs_condition(ReplyContext::of(cx))
    {
        return Ok(());
    }
    conditions::check_exact(cx, change.namespace)
}

/// What a response is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    Read,
    Write,
    /// A body that the caller decodes.
    Body,
}

/// Passes an answer to `take`, decoded if it comes from another shard or node. A database has no siblings.
#[inline]
pub(crate) fn with_decoded<T>(
    answer: &Answer<'_>,
    expected: Expected,
    take: impl FnOnce(&Answer<'_>) -> T,
) -> T {
    let Answer::Raw(status, body) = answer else { return take(answer) };
    let (status, body) = (*status, body.side_by_side());
    let unknown =
        if expected == Expected::Read { Status::UNAVAILABLE } else { Status::MAY_BE_APPLIED };
    let unexpected = Failure::new(unknown, UNEXPECTED);
    if status.class() != Class::Answered {
        let failure = response::decode_failure(status, &body).unwrap_or(unexpected);
        return take(&Answer::Failure(failure));
    }
    match (expected, status) {
        (Expected::Read, Status::OK | Status::NOT_FOUND) => {
            match response::decode_first_value(&body) {
                Ok((info, value)) => take(&Answer::Read(info, value.as_slice())),
                Err(_) => take(&Answer::Failure(unexpected)),
            }
        }
        (Expected::Write, Status::OK | Status::CONDITION_FALSE) => {
            match response::decode_write(&body) {
                Ok(info) if status == Status::OK => take(&Answer::Written(info)),
                Ok(info) => take(&Answer::ConditionFalse(info)),
                Err(_) => take(&Answer::Failure(unexpected)),
            }
        }
        (Expected::Body, Status::OK) => take(&Answer::Raw(status, Value::Whole(&body))),
        _ => take(&Answer::Failure(unexpected)),
    }
}

/// The reply for a failure: what may be repeated begins so that clients repeat it.
pub(crate) fn error_of(failure: &Failure<'_>) -> String {
    let text = failure.message;
    match (failure.status, failure.status.class()) {
        (Status::UNAVAILABLE, _) => format!("CLUSTERDOWN {text}"),
        (Status::DENIED, _) => format!("NOPERM {text}"),
        (Status::FULL, _) => format!("OOM {text}"),
        (Status::OLD_ID, _) | (_, Class::NotStarted) => format!("TRYAGAIN {text}"),
        (_, Class::MayBeApplied) => format!("UNCERTAIN the write may have happened: {text}"),
        _ => format!("ERR {text}"),
    }
}

/// The answer to a late write.
pub(crate) fn late_write() -> Failure<'static> {
    Failure::new(Status::EXPIRED, WAS_PAUSED)
}

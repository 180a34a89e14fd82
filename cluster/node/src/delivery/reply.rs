//! Builds replies from records and errors, and delivers those that are ready at once.

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::linearizable::{Head, value};
use annulus_engine::Error;
use annulus_engine::model::causality::{BoundContext, Context, ContextSecret, KeyState};
use annulus_engine::model::context::{VERSION_CONTEXT_SIZE, version_context};
use annulus_engine::model::{
    Dot, Kind, NamespaceId, Pieces, RecordRef, Timestamp, Token, TokenRange, Value, VersionVector,
    WallMicros,
};
use annulus_net::server_connection::{Replies, Ticket};
use annulus_net::wire::fields::{OperationFlags, Version};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::CONTEXT_SIZE_MAX;
use annulus_net::wire::response::{BatchResults, Failure, Page, ReadInfo, ValueRef};
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;

use crate::delivery::answer::{
    Answer, ConnectionKey, Origin, QueueNumber, REDIS_QUEUES, RedisOperationId,
};
use crate::delivery::mesh::MeshOutbox;
use crate::metadata::namespaces::Mode;

/// The destination of an answer that may be given at once.
pub(crate) enum Target<'r, 's> {
    /// A request of the connection whose bytes are being processed.
    Connection(&'r mut Replies<'s>, ConnectionKey, Ticket),
    /// One operation of the batch that is being started.
    Batch(&'r mut BatchResults, usize, u32, Opcode, QueueNumber),
    /// Another shard, through the outbox.
    Shard(&'r mut MeshOutbox, u32, u64),
    /// An operation of a connection that speaks the Redis protocol, whose answer this takes.
    Redis(&'r mut dyn FnMut(&Answer<'_>), ConnectionKey, RedisOperationId),
    /// Another node, which forwarded the request. The caller provides an empty body, and sends it if there is a status.
    Forward(&'r mut (Option<Status>, Vec<u8>), PeerShard, u64),
    /// A request that has waited, or that this shard makes itself; the caller delivers the answer.
    Held(&'r mut Option<(Origin, Status, Pieces)>, Origin),
}

impl Target<'_, '_> {
    /// The node on which a shard has already chosen the ID of the request's namespace, if one has.
    #[inline]
    pub(crate) fn forwarder(&self, own: NodeId) -> Option<NodeId> {
        match self {
            Target::Forward(_, from, _) => Some(from.node),
            Target::Shard(..) | Target::Held(..) => Some(own),
            Target::Connection(..) | Target::Batch(..) | Target::Redis(..) => None,
        }
    }

    /// See [`Origin::is_recomputed`].
    #[inline]
    pub(crate) fn is_recomputed(&self) -> bool {
        matches!(self, Target::Redis(_, REDIS_QUEUES, _))
    }

    /// Whether the client is connected to another shard or node.
    #[inline]
    pub(crate) fn is_forwarded(&self) -> bool {
        matches!(self, Target::Shard(..) | Target::Forward(..) | Target::Held(..))
    }

    #[inline]
    pub(crate) fn answer(self, answer: &Answer<'_>) {
        match self {
            Target::Forward((status, body), ..) => *status = Some(answer.encode(body)),
            Target::Connection(replies, _, ticket) => answer.to_connection(replies, ticket),
            Target::Redis(take, ..) => take(answer),
            Target::Held(slot, origin) => {
                let (status, body) = answer.to_pieces();
                *slot = Some((origin, status, body));
            }
            Target::Batch(results, _, index, verb, _) => answer.to_batch(results, index, verb),
            Target::Shard(outbox, shard, id) => outbox.answer(shard, id, answer),
        }
    }

    #[inline]
    pub(crate) fn defer(self) -> Origin {
        match self {
            Target::Held(_, origin) => origin,
            Target::Forward(_, from, id) => Origin::Forward { from, id },
            Target::Connection(_, connection, ticket) => Origin::Connection(connection, ticket),
            Target::Redis(_, connection, place) => Origin::Redis(connection, place),
            Target::Batch(_, batch, index, verb, place) => {
                Origin::Batch { batch, index, verb, place }
            }
            Target::Shard(_, shard, id) => Origin::Shard { shard, id },
        }
    }
}

/// An error as clients are told: the places of files are for the log.
pub(crate) fn client_message(error: &Error) -> String {
    match error {
        Error::Io { source, .. } => format!("disk I/O failed on this shard: {source}"),
        Error::Corrupt { what, .. } => format!("data of this shard is damaged: {what}"),
        Error::Mismatch { what, .. } => format!("the files of this shard are incompatible: {what}"),
        _ => error.to_string(),
    }
}

/// Converts an engine error to a failure of the protocol.
pub(crate) fn failure_of<'a>(error: &Error, message: &'a str) -> Failure<'a> {
    let status = match error {
        Error::Busy { .. } => Status::BUSY,
        Error::Full { .. } => Status::FULL,
        Error::Invalid { .. } => Status::BAD_REQUEST,
        Error::ClockSkew(_) => Status::CLOCK_SKEW,
        Error::TooManySiblings(_) => Status::SIBLINGS_FULL,
        Error::Corrupt { .. } => Status::CORRUPT,
        Error::Poisoned { .. } | Error::Mismatch { .. } | Error::Io { .. } => Status::UNAVAILABLE,
    };
    let failure = Failure::new(status, message);
    match error {
        Error::Busy { .. } => failure.retry_after(2),
        // The shard is being reopened.
        Error::Poisoned { .. } => failure.retry_after(100),
        _ => failure,
    }
}

/// Why a write that had to read its key first has failed.
#[derive(Debug)]
pub(crate) enum WriteError {
    /// Nothing was appended to the log.
    NotStarted(Error),
    /// The log had accepted the write, so it may be applied.
    MayBeApplied(Error),
}

impl WriteError {
    /// Passes the answer for the client to `send`.
    pub(crate) fn with_answer(&self, send: impl FnOnce(&Answer<'_>)) {
        let (WriteError::NotStarted(error) | WriteError::MayBeApplied(error)) = self;
        let message = client_message(error);
        let mut failure = failure_of(error, &message);
        if matches!(self, WriteError::MayBeApplied(_)) {
            failure.status = Status::MAY_BE_APPLIED;
        }
        send(&Answer::Failure(failure));
    }
}

/// The context of a client that has read this state: all writes in the state, and all in `base`, which was
/// taken before the state was read. States are stored without the writes that `base` covers.
#[inline]
pub(crate) fn context_of(state: &KeyState<'_>, base: &VersionVector) -> Context {
    let mut state = state.clone();
    state.fill(base);
    state.context()
}

/// The key that was read, and the secret that signs its context.
#[derive(Clone, Copy)]
pub(crate) struct ReadKey {
    pub(crate) secret: ContextSecret,
    pub(crate) namespace: NamespaceId,
    pub(crate) token: Token,
    pub(crate) flags: OperationFlags,
    /// The timestamp of the context if the key has no record.
    pub(crate) purged: Timestamp,
}

impl ReadKey {
    /// The context of an answer with this version, or with a deletion at this version.
    #[inline]
    pub(crate) fn context_of(self, version: Timestamp) -> [u8; VERSION_CONTEXT_SIZE] {
        version_context(self.secret, self.namespace, self.token, version)
    }

    /// Passes that context to `show`, or an empty one if the client wants none.
    fn with_context<T>(self, version: Timestamp, show: impl FnOnce(&[u8]) -> T) -> T {
        match self.flags.has(OperationFlags::NO_CONTEXT) {
            true => show(&[]),
            false => show(&self.context_of(version)),
        }
    }
}

/// Builds the answer to a read of `record`, and passes it to `send`. The context in `info` is replaced;
/// `context` is as in [`with_values`].
#[inline]
pub(crate) fn with_read_answer<T>(
    key: ReadKey,
    record: Option<&RecordRef<'_>>,
    wall: WallMicros,
    info: ReadInfo<'_>,
    context: impl FnOnce(&KeyState<'_>) -> Context,
    send: impl FnOnce(&Answer<'_>) -> T,
) -> T {
    with_values(key, record, wall, context, |found| {
        send(&match found {
            Ok((values, context)) => Answer::Read(ReadInfo { context, ..info }, values),
            Err(failure) => Answer::Failure(failure),
        })
    })
}

/// Passes the live values of a record and the encoded context to `show`, or a failure if they cannot be read.
/// `context` returns the causal context of siblings, which is signed here.
pub(crate) fn with_values<T>(
    key: ReadKey,
    record: Option<&RecordRef<'_>>,
    wall: WallMicros,
    context: impl FnOnce(&KeyState<'_>) -> Context,
    show: impl FnOnce(Result<(&[ValueRef<'_>], &[u8]), Failure<'static>>) -> T,
) -> T {
    let version_only = key.flags.has(OperationFlags::VERSION_ONLY);
    match record {
        None => key.with_context(key.purged, |context| show(Ok((&[], context)))),
        Some(record) if record.kind == Kind::Siblings => {
            // The checksum of its block is correct, so this is a bug. An empty answer would look like data
            // loss.
            let Ok(state) = KeyState::of_record(record) else {
                let what = "cannot decode the siblings of the key; please report this bug";
                return show(Err(Failure::new(Status::CORRUPT, what)));
            };
            let values: Vec<ValueRef<'_>> = state
                .live(wall)
                .map(|sibling| ValueRef {
                    version: Version { timestamp: sibling.timestamp, dot: sibling.dot },
                    expiry_ms: sibling.expiry_ms,
                    value: if version_only { Value::EMPTY } else { sibling.value },
                })
                .collect();
            let no_context = key.flags.has(OperationFlags::NO_CONTEXT);
            let context = if no_context {
                Vec::new()
            } else {
                sign(context(&state), &state, key.secret, key.namespace, key.token)
            };
            show(Ok((&values, &context)))
        }
        Some(record) if record.is_live(wall) => {
            let mut value = ValueRef::from(record);
            if version_only {
                value.value = Value::EMPTY;
            }
            key.with_context(record.timestamp, |context| show(Ok((&[value], context))))
        }
        // Deleted or expired: the next write must be newer than that, too.
        Some(record) => key.with_context(record.timestamp, |context| show(Ok((&[], context)))),
    }
}

/// Shows a stored record of a register as clients see it: the value as written, under its first version.
pub fn with_client_record<T>(record: &RecordRef<'_>, show: impl FnOnce(&RecordRef<'_>) -> T) -> T {
    if let Some(bytes) = value::plain(record) {
        return show(&RecordRef { value: Value::Whole(bytes), ..*record });
    }
    let (Head { version: (timestamp, dot), is_put, expiry_ms, .. }, head) =
        value::head_and_size(record);
    if !is_put {
        let (kind, value) = (Kind::Delete, Value::EMPTY);
        return show(&RecordRef { kind, timestamp, dot, expiry_ms: 0, value, ..*record });
    }
    match record.value {
        Value::Whole(bytes) => {
            let value = Value::Whole(&bytes[head..]);
            show(&RecordRef { timestamp, dot, expiry_ms, value, ..*record })
        }
        Value::Pieces(pieces) => {
            let rest = pieces.skip(head);
            show(&RecordRef { timestamp, dot, expiry_ms, value: rest.value(), ..*record })
        }
    }
}

/// Shows a record that was read in a namespace of this mode as clients see it.
#[inline]
pub(crate) fn with_record_of<T>(
    mode: Mode,
    record: Option<&RecordRef<'_>>,
    show: impl FnOnce(Option<&RecordRef<'_>>) -> T,
) -> T {
    match record {
        Some(record) if mode == Mode::Linearizable => {
            with_client_record(record, |record| show(Some(record)))
        }
        _ => show(record),
    }
}

/// The request would wait beyond its deadline.
pub(crate) fn deadline_overload() -> Failure<'static> {
    Failure::new(Status::BUSY, "overloaded: the request would miss its deadline").retry_after(5)
}

/// The context for the reply to the write `own`, after which its key has this state.
///
/// The reply contains no values, so the context must not cover a value of another write: the client's next write would
/// replace it unread. A version vector cannot leave out single writes, so the context then covers nothing. It is not
/// omitted, because a delete without a context removes all siblings.
pub(crate) fn context_after_write(state: &KeyState<'_>, own: Dot, wall: WallMicros) -> Context {
    let all = state.context();
    match state.live(wall).all(|sibling| sibling.dot == own) {
        true => all,
        false => Context { vector: VersionVector::default(), ..all },
    }
}

/// Encodes the context of a reader of `state`, so that it fits into a request.
pub(crate) fn sign(
    context: Context,
    state: &KeyState<'_>,
    secret: annulus_engine::model::causality::ContextSecret,
    namespace: NamespaceId,
    token: Token,
) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(48);
    BoundContext::within(context, state, CONTEXT_SIZE_MAX)
        .encode(secret, namespace, token, &mut bytes);
    bytes
}

/// The message for a write that was withdrawn.
pub(crate) const WITHDRAWN: &str =
    "the disk of the coordinating node does not work, so the write was not started; send it again";

/// An empty page of this target size.
pub(crate) fn empty_page(size: u32) -> Page {
    let (namespace, range) = (Default::default(), TokenRange::FULL);
    let scan = Scan { namespace, count_max: 0, bytes_max: 0, flags: 0, range, after: &[] };
    Page::new(&scan, u32::MAX, size)
}

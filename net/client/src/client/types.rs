//! Types of the client's interface: options, results, errors.
//!
//! Invariant: every error reports whether the request may have been applied.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use annulus_model::Timestamp;
use annulus_wire::address;
use annulus_wire::fields::{Condition, Level, OperationFlags, Ttl, Version};
use annulus_wire::hex;
use annulus_wire::response::{Failure, ReadReply, WriteInfo};
use annulus_wire::status::{Class, Status};

/// Options of a client.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// `host:port` of one or more nodes; the default port is 7301. The first that answers provides
    /// the addresses of the others. The next one is tried when those before it have not answered
    /// for a quarter of `connect_timeout`.
    pub addresses: Vec<String>,
    /// Timeout of an operation, including retries, unless the operation sets its own. Default 1 s.
    pub timeout: Duration,
    /// Timeout for opening a connection, including the handshake. Default 1 s.
    pub connect_timeout: Duration,
    /// Name of this client in the server's logs. Default `annulus-client`.
    pub name: String,
    /// The client's data centre, whose nodes are used. Empty, the default: that of the first node
    /// that answers.
    pub data_centre: String,
    /// Nodes of other data centres are used when none of the client's data centre can be reached,
    /// or none has answered for this long; default 1 s. Recent writes may not have arrived there:
    /// see [`Read::as_of`]. `None`: never.
    pub leave_after: Option<Duration>,
    /// The client's rack, whose nodes are preferred among a key's replicas; empty for none.
    pub rack: String,
    /// Id of the expected cluster; 0 for any.
    pub cluster: u128,
    /// Seed of the back-off; `None` for a random one. Idempotency IDs never depend on it.
    pub seed: Option<u64>,
    /// Maximum retries, in percent of successes. Default 10.
    pub retry_percent: u32,
    /// Budget of [hedges](crate#hedges): this many for 250 answered requests, or below format version 5 for 100.
    /// Default 5; 0 turns hedges off.
    pub hedge_percent: u32,
    /// Least time after which a request is hedged. Default 1 ms; at least 2 ms are used.
    pub hedge_after_min: Duration,
    /// Least time without an answer after which a node is suspected. Above that, it is suspected
    /// when an answer takes more than eight times as long as usual. Default 50 ms.
    pub suspect_after_min: Duration,
    /// First back-off; doubles with each retry, with full jitter. Default 5 ms.
    pub backoff: Duration,
    /// Longest back-off. Default 500 ms.
    pub backoff_max: Duration,
}

impl Default for ClientOptions {
    fn default() -> ClientOptions {
        ClientOptions {
            addresses: vec!["127.0.0.1:7301".to_owned()],
            timeout: Duration::from_secs(1),
            connect_timeout: Duration::from_secs(1),
            name: "annulus-client".to_owned(),
            data_centre: String::new(),
            leave_after: Some(Duration::from_secs(1)),
            rack: String::new(),
            cluster: 0,
            seed: None,
            retry_percent: 10,
            hedge_percent: 5,
            hedge_after_min: Duration::from_millis(1),
            suspect_after_min: Duration::from_millis(50),
            backoff: Duration::from_millis(5),
            backoff_max: Duration::from_millis(500),
        }
    }
}

impl ClientOptions {
    /// The defaults, with these addresses. Blanks around an address and empty addresses are
    /// removed, so the parts of a comma-separated list can be passed as they are.
    #[must_use]
    pub fn new(addresses: impl IntoIterator<Item = impl Into<String>>) -> ClientOptions {
        ClientOptions {
            addresses: addresses
                .into_iter()
                .map(|address| address.into().trim().to_owned())
                .filter(|address| !address.is_empty())
                .collect(),
            ..ClientOptions::default()
        }
    }

    /// Normalizes each address. An invalid one stays as it is, and causes an error when it is used.
    pub(crate) fn normalized(mut self) -> ClientOptions {
        for address in &mut self.addresses {
            if let Ok(normalized) = address::of_server(address) {
                *address = normalized;
            }
        }
        self
    }
}

/// Named pairs of read and write levels, for three replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preset {
    /// W=2, R=2: a read returns all writes acknowledged before it, even with one node down.
    Balanced,
    /// W=1, R=3: fast writes, slow reads that need every node.
    FastWrites,
    /// W=3, R=1: fast reads, slow writes that need every node.
    FastReads,
    /// W=1, R=1: fastest; a read may return old data.
    Fastest,
}

impl Preset {
    /// The write level, W.
    #[must_use]
    pub fn write(self) -> Level {
        match self {
            Preset::Balanced => Level::Quorum,
            Preset::FastWrites | Preset::Fastest => Level::ONE,
            Preset::FastReads => Level::All,
        }
    }

    /// The read level, R.
    #[must_use]
    pub fn read(self) -> Level {
        match self {
            Preset::Balanced => Level::Quorum,
            Preset::FastWrites => Level::All,
            Preset::FastReads | Preset::Fastest => Level::ONE,
        }
    }
}

/// Options of a read.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// R: how many replicas must answer.
    pub level: Level,
    /// PR: how many of them must be replicas of the key, not fallback replicas.
    pub primary: Level,
    /// Maximum staleness of the answer; `None` accepts any.
    pub max_staleness: Option<Duration>,
    /// HASHED, SLOPPY, STRICT, TRACE, VERSION_ONLY, STALE_OK, NO_CONTEXT.
    pub flags: OperationFlags,
    /// Timeout of the whole operation; `None` for that of the client.
    pub timeout: Option<Duration>,
}

/// Options of a write or delete.
#[derive(Clone, Debug, Default)]
pub struct WriteOptions {
    /// W: how many replicas must acknowledge the write.
    pub level: Level,
    /// PW: how many of them must be replicas of the key, not fallback replicas.
    pub primary: Level,
    /// DW: how many must have synced the write to disk.
    pub durable: Level,
    /// Time to live; ignored by a delete.
    pub ttl: Ttl,
    /// Condition that the key must satisfy. In a last-write-wins namespace, conditions can lose
    /// updates when a node pauses; use a linearizable one.
    pub condition: Condition,
    /// Context from an earlier read or write of the key.
    pub context: Option<Context>,
    /// HASHED, SLOPPY, STRICT, TRACE.
    pub flags: OperationFlags,
    /// Timeout of the whole operation; `None` for that of the client.
    pub timeout: Option<Duration>,
}

impl WriteOptions {
    /// These options for a value that expires after `ttl`, rounded up to whole milliseconds.
    ///
    /// The write fails with [`Error::Refused`] if `ttl` is zero or exceeds about 1,100 years. For a
    /// value that never expires, set the field `ttl` to [`Ttl::Never`].
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> WriteOptions {
        WriteOptions { ttl: ttl.into(), ..self }
    }

    /// These options for a write that is applied only if the key is still as `read` found it: with
    /// the same version, or absent. The write replaces all concurrent values that were read.
    ///
    /// Use a linearizable namespace. In a last-write-wins namespace, conditions can lose updates
    /// when a node pauses.
    #[must_use]
    pub fn if_unchanged(self, read: &Read) -> WriteOptions {
        // Servers compare the condition with the greatest of the concurrent versions.
        let newest = read.values.iter().map(|sibling| sibling.version).max();
        let condition = newest.map_or(Condition::IfAbsent, Condition::IfVersion);
        WriteOptions { condition, context: read.context.clone(), ..self }
    }

    /// Options for a read that prepares or replaces this write.
    pub(super) fn of_read(&self) -> ReadOptions {
        let shared = [OperationFlags::HASHED, OperationFlags::SLOPPY, OperationFlags::STRICT];
        let flags = shared
            .into_iter()
            .fold(OperationFlags::default(), |flags, it| flags.with_if(self.flags.has(it), it));
        ReadOptions { flags, timeout: self.timeout, ..ReadOptions::default() }
    }
}

/// Causal context: what a client has read of a key, encoded by the server. Opaque; as text it is hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Context(pub Vec<u8>);

impl Context {
    /// The context of these bytes, `None` if there are none.
    fn of(bytes: &[u8]) -> Option<Context> {
        (!bytes.is_empty()).then(|| Context(bytes.to_vec()))
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl FromStr for Context {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Context, String> {
        let pair = |pair: &[u8]| match pair {
            [high, low] => hex::byte(*high, *low),
            _ => None,
        };
        text.as_bytes().chunks(2).map(pair).collect::<Option<Vec<u8>>>().map(Context).ok_or_else(
            || "invalid context: expected an even number of hexadecimal digits".to_owned(),
        )
    }
}

/// One live value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// The value.
    pub value: Vec<u8>,
    /// Version of the write that created it.
    pub version: Version,
    /// Expiry time, in milliseconds since 2024-01-01; 0: never.
    pub expiry_ms: u64,
}

/// The answer to a read.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Read {
    /// The live values. None: the key is absent. More than one: concurrent writes, to be reconciled.
    pub values: Vec<Sibling>,
    /// Pass it back with the next write of the key.
    pub context: Option<Context>,
    /// The answer includes every write up to this timestamp; zero when unknown.
    pub as_of: Timestamp,
    /// Replicas that answered, including fallback replicas.
    pub answers: u8,
    /// Of them, replicas of the key, not fallback replicas.
    pub primaries_read: u8,
    /// Trace of the operation as JSON, if requested.
    pub trace: Option<String>,
}

impl Read {
    pub(crate) fn of(reply: &ReadReply<'_>) -> Read {
        let sibling = |value: &annulus_wire::response::ValueRef<'_>| Sibling {
            value: value.value.to_vec(),
            version: value.version,
            expiry_ms: value.expiry_ms,
        };
        Read {
            values: reply.values.iter().map(sibling).collect(),
            context: Context::of(reply.facts.context),
            as_of: reply.facts.as_of,
            answers: reply.facts.answers,
            primaries_read: reply.facts.primaries,
            trace: text(reply.facts.trace),
        }
    }
}

/// The result of a successful write.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Written {
    /// Version of this write.
    pub version: Version,
    /// Nodes that have it.
    pub acks: u8,
    /// Of them, replicas of the key, not fallback replicas.
    pub primary: u8,
    /// Of them, synced to disk.
    pub durable: u8,
    /// 0: synced before the answer; otherwise it will be synced within this many milliseconds.
    pub window_ms: u32,
    /// Pass it back with the next write of the key, to replace this one. If the key has other
    /// concurrent values, it replaces nothing: read the key instead.
    pub context: Option<Context>,
    /// Trace of the operation as JSON, if requested.
    pub trace: Option<String>,
}

impl Written {
    pub(crate) fn of(info: &WriteInfo<'_>) -> Written {
        Written {
            version: info.version,
            acks: info.acks,
            primary: info.primary,
            durable: info.durable,
            window_ms: info.window_ms,
            context: Context::of(info.context),
            trace: text(info.trace),
        }
    }
}

fn text(bytes: &[u8]) -> Option<String> {
    (!bytes.is_empty()).then(|| String::from_utf8_lossy(bytes).into_owned())
}

/// One operation of a batch.
#[derive(Clone, Debug)]
pub enum BatchOperation {
    /// Reads a key.
    Get {
        /// The key.
        key: Vec<u8>,
        /// Options; the timeout is ignored.
        options: ReadOptions,
    },
    /// Writes a key.
    Put {
        /// The key.
        key: Vec<u8>,
        /// The value.
        value: Vec<u8>,
        /// Options; the timeout is ignored.
        options: WriteOptions,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: Vec<u8>,
        /// Options; the timeout is ignored.
        options: WriteOptions,
    },
}

impl BatchOperation {
    pub(super) fn key(&self) -> &[u8] {
        let (Self::Get { key, .. } | Self::Put { key, .. } | Self::Delete { key, .. }) = self;
        key
    }

    /// Whether it is sent as a read. A delete with [`Condition::IfAbsent`] is, because it has nothing to delete.
    pub(super) fn is_read(&self) -> bool {
        match self {
            BatchOperation::Get { .. } => true,
            BatchOperation::Put { .. } => false,
            BatchOperation::Delete { options, .. } => options.condition == Condition::IfAbsent,
        }
    }
}

/// The result of one operation of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchAnswer {
    /// Result of a get.
    Read(Read),
    /// Result of a put or delete.
    Written(Written),
}

/// Result of a client's operation.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation failed, and whether it may have been applied nevertheless.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No server could be reached. The request was not started.
    #[error("no server reached: {what}")]
    Unreachable {
        /// The addresses, and the error of the system.
        what: String,
    },
    /// The request was not started and never will be; a retry later, or on another node, may
    /// succeed. The client has already retried as often as its budget and the deadline allowed.
    #[error("not started: {status}: {message}")]
    NotStarted {
        /// The reason.
        status: Status,
        /// Least time to wait before a retry.
        retry_after: Duration,
        /// Human-readable message.
        message: String,
    },
    /// The request was not started; the same request would be refused again.
    #[error("refused: {status}: {message}{}", limit_of(*.status, *.detail, .message))]
    Refused {
        /// The reason.
        status: Status,
        /// The limit that was exceeded, or another value that depends on the status.
        detail: u64,
        /// Human-readable message.
        message: String,
    },
    /// The write is applied once or not at all, possibly later.
    #[error("may be applied: {message}")]
    MayBeApplied {
        /// Nodes known to have it.
        acks: u8,
        /// Of them, replicas of the key, not fallback replicas.
        primary: u8,
        /// Of them, synced to disk.
        durable: u8,
        /// Human-readable message.
        message: String,
    },
    /// The expected version or absence does not hold; nothing was written.
    #[error("condition not met: the key's current version is {current}")]
    ConditionFailed {
        /// The live value's version; all zero when the key is absent.
        current: Version,
        /// Context of the key's current state.
        context: Option<Context>,
    },
    /// The key has several values, but one was requested: use `Namespace::read`, or set a resolver.
    #[error("{count} concurrent values; resolve them and write back with the context")]
    Siblings {
        /// Number of values.
        count: usize,
    },
    /// No namespace on which the user has a permission has this name.
    #[error("namespace {name:?} not found, or the user has no permission on it")]
    NoNamespace {
        /// The name.
        name: String,
    },
    /// The server's answer to a read violates the protocol. Nothing was changed.
    #[error("protocol violation by the server: {what}")]
    Protocol {
        /// The rule that was violated.
        what: String,
    },
}

/// Text for the limit that a request exceeds, with its unit.
fn limit_of(status: Status, limit: u64, what: &str) -> String {
    match (status, what) {
        (Status::TOO_BIG, _) if limit == 0 => String::new(),
        (Status::TOO_BIG, "ttl") => format!(", the limit is {limit} ms"),
        (Status::TOO_BIG, "batch") => format!(", the limit is {limit} operations"),
        (Status::TOO_BIG, "value") => {
            format!(", the limit is {limit} bytes (the server's `--value-size-max`)")
        }
        (Status::TOO_BIG, _) => format!(", the limit is {limit} bytes"),
        _ => String::new(),
    }
}

impl Error {
    /// The error of a write whose retry has failed with this error, after an attempt that may have been applied.
    pub(crate) fn after_unknown_attempt(&self) -> Error {
        Error::may_be_applied(format!(
            "an earlier attempt has an unknown outcome; the retry failed: {self}"
        ))
    }

    /// Adds the reason why the request was not retried.
    pub(super) fn note_empty_budget(&mut self) {
        if let Error::NotStarted { message, .. } | Error::MayBeApplied { message, .. } = self {
            message.push_str("; the client's retry budget is empty");
        }
    }

    /// This error for a read, which is never "may be applied".
    pub(super) fn for_read(self) -> Error {
        match self {
            Error::MayBeApplied { message, .. } => Error::not_started(Status::UNAVAILABLE, message),
            error => error,
        }
    }

    pub(super) fn bad_request(message: impl Into<String>) -> Error {
        Error::Refused { status: Status::BAD_REQUEST, detail: 0, message: message.into() }
    }

    pub(super) fn closed() -> Error {
        Error::Unreachable { what: "this client is closed".to_owned() }
    }

    pub(super) fn is_rate_limited(&self) -> bool {
        matches!(self, Error::NotStarted { status: Status::RATE_LIMITED, .. })
    }

    /// The error for the status and body of a reply.
    pub(crate) fn of(failure: &Failure<'_>) -> Error {
        let message = failure.message.to_owned();
        match failure.status.class() {
            Class::Refused => {
                Error::Refused { status: failure.status, detail: failure.detail, message }
            }
            Class::NotStarted => Error::NotStarted {
                status: failure.status,
                retry_after: Duration::from_millis(u64::from(failure.retry_after_ms)),
                message,
            },
            Class::Answered | Class::MayBeApplied => Error::MayBeApplied {
                acks: failure.acks,
                primary: failure.primary,
                durable: failure.durable,
                message,
            },
        }
    }

    pub(crate) fn not_started(status: Status, message: impl Into<String>) -> Error {
        Error::NotStarted { status, retry_after: Duration::ZERO, message: message.into() }
    }

    pub(crate) fn may_be_applied(message: impl Into<String>) -> Error {
        Error::MayBeApplied { acks: 0, primary: 0, durable: 0, message: message.into() }
    }

    /// The class of the error: whether the request was, was not, or may have been applied.
    #[must_use]
    pub fn class(&self) -> Class {
        match self {
            Error::Unreachable { .. } | Error::NotStarted { .. } => Class::NotStarted,
            Error::MayBeApplied { .. } => Class::MayBeApplied,
            Error::ConditionFailed { .. } | Error::Siblings { .. } => Class::Answered,
            Error::Refused { .. } | Error::NoNamespace { .. } | Error::Protocol { .. } => {
                Class::Refused
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_round_trip_through_text() {
        let context = Context(vec![0, 0x1f, 0xff]);
        assert_eq!(context.to_string(), "001fff");
        assert_eq!("001fff".parse(), Ok(context));
        assert!("001".parse::<Context>().is_err());
        assert!("zz".parse::<Context>().is_err());
        assert!("é".parse::<Context>().is_err());
    }

    #[test]
    fn too_big_error_states_the_limit() {
        for (what, limit) in [("value", "5 bytes"), ("ttl", "5 ms"), ("batch", "5 operations")] {
            let failure = Failure { detail: 5, ..Failure::new(Status::TOO_BIG, what) };
            let text = Error::of(&failure).to_string();
            assert!(text.contains(what) && text.contains(limit), "{text}");
        }
        let other = Failure { detail: 5, ..Failure::new(Status::DENIED, "no") };
        assert_eq!(Error::of(&other).to_string(), "refused: DENIED: no");
    }

    #[test]
    fn statuses_map_to_errors_of_their_class() {
        for &status in Status::ALL {
            if status.class() != Class::Answered {
                assert_eq!(Error::of(&Failure::new(status, "")).class(), status.class());
            }
        }
    }
}

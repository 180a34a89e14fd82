//! Answers to requests, and the origins that they return to.
//!
//! Invariant: an [`Origin`] is consumed by exactly one answer.

use annulus_cluster::anti_entropy::PeerShard;
use annulus_engine::model::{Dot, Pieces, Timestamp, Value, WallMicros};
use annulus_net::server_connection::{Replies, Ticket};
use annulus_net::wire::fields::Version;
use annulus_net::wire::frame::{FRAME_BODY_MAX, Opcode};
use annulus_net::wire::response::{self, BatchResults, Failure, ReadInfo, ValueRef, WriteInfo};
use annulus_net::wire::status::Status;
use futures_channel::oneshot;

/// Identifies a connection of this shard; never reused while answers to it may be under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionKey(pub u64);

/// Takes the place of a connection in the origin of the reads and writes that the queues of Redis changes make.
pub(crate) const REDIS_QUEUES: ConnectionKey = ConnectionKey(u64::MAX);

/// A request of another node: where its reply goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerRequest {
    pub(crate) from: PeerShard,
    /// The sender's ID for the request.
    pub(crate) id: u64,
}

/// The sender of an envelope.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sender {
    pub(crate) from: PeerShard,
    pub(crate) boot_epoch: u64,
    /// How often it has split its partitions.
    pub(crate) splits: u32,
    /// The version of the basis with which it has read the same keys itself.
    pub(crate) basis: Option<u128>,
    /// Its clock, if its message is a promise.
    pub(crate) clock: Option<WallMicros>,
    /// Whether its message may wait in `early.rs`.
    pub(crate) may_wait: bool,
}

/// Where an answer goes.
#[derive(Debug)]
pub enum Origin {
    /// A request of a connection.
    Connection(ConnectionKey, Ticket),
    /// One operation of a batch.
    Batch {
        /// The batch, in the shard server's table.
        batch: usize,
        /// The index of the operation.
        index: u32,
        /// Its opcode.
        verb: Opcode,
        /// Its queue among the unfinished operations of the connection.
        place: u32,
    },
    /// A request that another shard forwarded.
    Shard {
        /// That shard.
        shard: u32,
        /// Its id for the request.
        id: u64,
    },
    /// A write of a coordinator on another node, to be merged here.
    Replica {
        /// The coordinator.
        from: PeerShard,
        /// Its id for the write.
        id: u64,
    },
    /// A client's request that another node forwarded.
    Forward {
        /// The shard of that node.
        from: PeerShard,
        /// Its id for the request.
        id: u64,
    },
    /// An operation of a connection that speaks the Redis protocol.
    Redis(ConnectionKey, RedisOperationId),
    /// A task of this shard that sent a request to another node.
    Task(oneshot::Sender<(Status, Vec<u8>)>),
}

impl Origin {
    /// Whether its port computes the value of its write again if the key has changed, so that the write cannot fail or
    /// starve. A read with such an origin precedes that write.
    #[inline]
    pub(crate) fn is_recomputed(&self) -> bool {
        matches!(self, Origin::Redis(REDIS_QUEUES, _))
    }

    /// Whether it is a client's request, which is counted here and nowhere else.
    #[inline]
    pub(crate) fn is_client(&self) -> bool {
        match self {
            Origin::Connection(..)
            | Origin::Batch { .. }
            | Origin::Shard { .. }
            | Origin::Redis(..)
            | Origin::Forward { .. } => true,
            Origin::Replica { .. } | Origin::Task(_) => false,
        }
    }
}

/// An answer to a request.
#[derive(Debug)]
pub enum Answer<'a> {
    /// The values of a key; none if it is absent.
    Read(ReadInfo<'a>, &'a [ValueRef<'a>]),
    /// The write was applied.
    Written(WriteInfo<'a>),
    /// The condition was false; the version is that of the live value.
    ConditionFalse(WriteInfo<'a>),
    /// The request failed.
    Failure(Failure<'a>),
    /// An encoded answer, for example that of another shard.
    Raw(Status, Value<'a>),
}

impl Answer<'_> {
    /// The write was not applied, because of the version found, if the key is live.
    pub(crate) fn condition_false(found: Option<(Timestamp, Dot)>) -> Answer<'static> {
        let (timestamp, dot) = found.unwrap_or_default();
        let version = Version { timestamp, dot };
        Answer::ConditionFalse(WriteInfo { version, ..WriteInfo::default() })
    }

    /// Whether this answers a read with at least one value.
    #[inline]
    pub(crate) fn is_hit(&self) -> bool {
        matches!(self, Answer::Read(_, [_, ..]))
    }

    /// The size of the body, if it may contain data that was read.
    pub(crate) fn read_size(&self) -> usize {
        match self {
            Answer::Read(info, values) => response::read_size(info, values),
            Answer::Raw(_, body) => body.len(),
            Answer::Written(_) | Answer::ConditionFalse(_) | Answer::Failure(_) => 0,
        }
    }

    /// Answers a request of a connection.
    #[inline]
    pub(crate) fn to_connection(&self, replies: &mut Replies<'_>, ticket: Ticket) {
        match self {
            Answer::Read(info, values) => replies.read(ticket, info, values),
            Answer::Written(info) => replies.written(ticket, info),
            Answer::ConditionFalse(info) => replies.condition_false(ticket, info),
            Answer::Failure(failure) => replies.failure(ticket, failure),
            Answer::Raw(status, body) => replies.raw(ticket, *status, *body),
        }
    }

    /// Adds the result to those of a batch.
    pub(crate) fn to_batch(&self, results: &mut BatchResults, index: u32, verb: Opcode) {
        match self {
            Answer::Read(info, values) => results.read(index, info, values),
            Answer::Written(info) => results.write(index, verb, Status::OK, info),
            Answer::ConditionFalse(info) => {
                results.write(index, verb, Status::CONDITION_FALSE, info);
            }
            Answer::Failure(failure) => results.failure(index, verb, failure),
            Answer::Raw(status, body) => {
                results.raw(index, verb, *status, &body.side_by_side());
            }
        }
    }

    /// Whether the body exceeds a frame, so that it is kept in pieces.
    #[inline]
    pub(crate) fn is_long(&self) -> bool {
        self.read_size() > FRAME_BODY_MAX
    }

    /// Status and body, for another shard to forward. The pieces of a long value are shared, not copied.
    pub(crate) fn to_pieces(&self) -> (Status, Pieces) {
        match self {
            Answer::Read(info, values) if self.is_long() => {
                (response::read_status(values), response::read_in_pieces(info, values))
            }
            _ => {
                let (status, body) = self.to_bytes();
                (status, body.into())
            }
        }
    }

    /// Status and body.
    pub(crate) fn to_bytes(&self) -> (Status, Vec<u8>) {
        let mut body = Vec::new();
        (self.encode(&mut body), body)
    }

    /// Appends the body, and returns the status.
    pub(crate) fn encode(&self, body: &mut Vec<u8>) -> Status {
        body.reserve(self.read_size());
        match self {
            Answer::Read(info, values) => {
                response::encode_read(body, info, values);
                response::read_status(values)
            }
            Answer::Written(info) => {
                response::encode_write(body, info);
                Status::OK
            }
            Answer::ConditionFalse(info) => {
                response::encode_write(body, info);
                Status::CONDITION_FALSE
            }
            Answer::Failure(failure) => {
                response::encode_failure(body, failure);
                failure.status
            }
            Answer::Raw(status, bytes) => {
                bytes.copy_to(body);
                *status
            }
        }
    }
}

/// One operation of a Redis command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RedisOperationId {
    /// The command, counted from the first of the connection.
    pub(crate) slot: u64,
    /// Which of its operations.
    pub(crate) part: u32,
}

/// Identifies the queue of a key's operations: stored with the request and returned with its answer. 0 is
/// none.
pub(crate) type QueueNumber = u32;

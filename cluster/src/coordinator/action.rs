//! Input and output of the coordinator: arguments of events, actions, outcomes.
//!
//! Invariant: an action refers to its operation by id, so it is small, and one that is late matches no
//! operation. Records and clients stay in the operation.

use annulus_engine::model::{Instant, Record};
use annulus_net::wire::status::Status;

use super::quorum::{Acks, Requirement};
use super::read::{Freshness, ReadCoverage};
use super::table::OpId;
use super::write::OtherReplicas;
use crate::member::NodeId;
use crate::message::Want;

/// Limits of a coordinator.
#[derive(Clone, Copy, Debug)]
pub struct CoordinatorOptions {
    /// Most operations in flight, at most 2^20; beyond it requests are refused as BUSY.
    pub operations_max: usize,
    /// Most bytes that they may hold, records to send and states received; beyond it BUSY as well.
    pub bytes_max: usize,
}

impl Default for CoordinatorOptions {
    fn default() -> CoordinatorOptions {
        CoordinatorOptions { operations_max: 16 << 10, bytes_max: 64 << 20 }
    }
}

/// What the shard server must do, in order: the repairs of a read come before its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send the write's record to another node.
    SendWrite {
        /// The receiver.
        to: NodeId,
        /// The write.
        op: OpId,
    },
    /// Request the key from a node; this may be the local one, which replies with its state.
    SendRead {
        /// The receiver.
        to: NodeId,
        /// The read.
        op: OpId,
        /// Whether the state or its digest is requested.
        want: Want,
    },
    /// Send the read's merged state ([`merged`](super::Coordinator::merged)) to a stale replica, which
    /// may be the local one. No reply is expected.
    Repair {
        /// The receiver.
        to: NodeId,
        /// The read.
        op: OpId,
    },
    /// Answer the client, and call [`finish`](super::Coordinator::finish).
    Answer {
        /// The operation.
        op: OpId,
        /// Its result.
        outcome: Outcome,
    },
}

/// Result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Enough nodes acknowledged the write.
    Written(Acks),
    /// Too few nodes acknowledged the write, or not in time. It is stored on those that did.
    MayBeApplied(Acks),
    /// The merged state is the answer; without one the key is absent.
    Read(ReadCoverage),
    /// No replica is as fresh as the read requires.
    Stale(ReadCoverage),
    /// Too few replicas can answer the read.
    Unavailable,
    /// The key's range is damaged on all replicas.
    Corrupt,
    /// The deadline of the read has passed.
    Expired,
}

impl Outcome {
    /// The status of an error; `None` for a success.
    #[must_use]
    pub fn error(&self) -> Option<Status> {
        match self {
            Outcome::Written(_) | Outcome::Read(_) => None,
            Outcome::MayBeApplied(_) => Some(Status::MAY_BE_APPLIED),
            Outcome::Stale(_) => Some(Status::STALE_UNAVAILABLE),
            Outcome::Unavailable => Some(Status::UNAVAILABLE),
            Outcome::Corrupt => Some(Status::CORRUPT),
            Outcome::Expired => Some(Status::EXPIRED),
        }
    }
}

/// Why a request to a node failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// It is overloaded.
    Busy,
    /// It refused for another reason.
    Refused,
    /// The key's range is damaged there, so it cannot answer.
    Unknown,
    /// The link broke, or there was none.
    Lost,
}

/// Returned by [`finish`](super::Coordinator::finish).
#[derive(Debug)]
pub struct Finished<P> {
    /// The payload that was passed when the operation began.
    pub payload: P,
    /// The merged state of a read.
    pub state: Option<Record>,
    /// When it began.
    pub began: Instant,
}

/// Parameters of a read.
#[derive(Clone, Copy, Debug)]
pub struct ReadRequest<'a> {
    /// How many replicas must reply.
    pub requirement: Requirement,
    /// The key's replicas, in the order of the ring.
    pub primaries: &'a [NodeId],
    /// Replicas in other data centres, if the level must be met in each.
    pub others: &'a [OtherReplicas<'a>],
    /// The fallback replicas, in order.
    pub fallbacks: &'a [NodeId],
    /// Required freshness of the answer.
    pub freshness: Option<Freshness>,
    /// Deadline of the answer.
    pub deadline: Instant,
}

/// Counters since the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Counters {
    /// Writes begun.
    pub writes: u64,
    /// Writes answered as may be applied.
    pub writes_may_be_applied: u64,
    /// Writes refused because too few replicas are healthy.
    pub writes_unavailable: u64,
    /// Nodes that were sent a write in place of one that failed.
    pub replacements: u64,
    /// Reads begun.
    pub reads: u64,
    /// Reads refused or failed because too few replicas can answer.
    pub reads_unavailable: u64,
    /// Reads whose deadline passed.
    pub reads_expired: u64,
    /// Reads for which no replica was fresh enough.
    pub reads_stale: u64,
    /// Additional requests of reads, because a digest differed or more replicas were needed.
    pub asked_again: u64,
    /// Requests sent to another node because a reply was late.
    pub hedges: u64,
    /// Late replies that were not hedged because the budget was used up.
    pub hedges_denied: u64,
    /// Stale replicas that were sent the merged state.
    pub repairs: u64,
    /// Operations refused because of too many operations or bytes, or full windows.
    pub busy: u64,
    /// Replies to operations that no longer exist.
    pub late: u64,
    /// Replies with an invalid state or one of another key.
    pub malformed: u64,
}

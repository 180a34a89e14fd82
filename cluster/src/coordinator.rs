//! The coordinator: runs reads and writes on the replicas of a key.
//!
//! It sits between the shard server, which has the client's request, the local shard and the links to
//! other nodes, and the state machines of single operations ([`write`](mod@write), [`read`]). Events
//! and times go in; [`Action`]s come out. Invariants: every operation that began is answered exactly
//! once, at its deadline at the latest; operations and the bytes they hold are bounded, and requests
//! beyond the bounds are refused before anything is done; hedges stay within their budget, except
//! those for silent nodes. A refusal with `BUSY` means that there is no room yet: the caller lets the request wait.
//!
//! ```text
//! write:  plan_write -> Err: NOT_STARTED      append locally      begin_write -> SendWrite ...
//!         acked(me), acked(peer), failed(peer) ...                           -> Answer
//! read:   begin_read -> SendRead ...   full, digest, failed ...  -> Repair ..., Answer
//! both:   handle_timeout; at each Answer: finish(op), once
//! ```
//!
//! An answered operation stays in the table until all its requests are answered or its deadline has
//! passed: this measures slow nodes and bounds what is in flight to them.
//!
//! `plan` chooses the node that runs a request, [`quorum`] computes how many replicas must reply, [`scope`] among
//! which ones, [`health`] selects the nodes; [`relay`] sends writes to other data centres. `in_flight` holds the
//! operations.

mod action;
mod buffers;
mod fallbacks;
pub mod health;
pub(crate) mod in_flight;
pub mod inline;
#[doc(hidden)]
pub mod plan;
pub mod quorum;
pub mod read;
pub mod relay;
pub mod scope;
mod table;
pub mod write;

use annulus_engine::model::{Instant, Record, RecordRef, Timestamp};
use annulus_net::wire::request::Refusal;

pub use crate::clock::Moment;
pub use action::{Action, CoordinatorOptions, Counters, Failure, Finished, Outcome, ReadRequest};
pub use buffers::Buffers;
pub use fallbacks::Fallbacks;
pub use health::{Health, PeerStatus};
pub use quorum::{Acks, Defaults, Preset, Requirement};
pub use read::{Freshness, ReadCoverage, ReadOp, digest};
pub use relay::Relays;
pub use scope::Scope;
pub use table::OpId;
pub use write::{OtherReplicas, WriteOp};

#[doc(hidden)]
pub use self::ReadCoverage as ReadFacts;

#[doc(hidden)]
pub use self::PeerStatus as Standing;

use crate::member::NodeId;
use crate::message::batch::KeyDigest;
use in_flight::{InFlight, Step};

/// The reads and writes that one shard has in flight to replicas. `P` is what the shard server keeps with an operation:
/// the record, the client.
#[derive(Debug)]
pub struct Coordinator<P> {
    in_flight: InFlight<P>,
    health: Health,
}

impl<P> Coordinator<P> {
    /// A coordinator on the node `me`. `first_id` should differ with each start of the node, best drawn
    /// at random, so that a late reply to a request from before a restart matches no operation.
    #[must_use]
    pub fn new(me: NodeId, options: CoordinatorOptions, first_id: u64) -> Coordinator<P> {
        Coordinator { in_flight: InFlight::new(me, options, first_id), health: Health::new() }
    }

    /// Chooses the targets of a write, before it is appended here. See [`WriteOp::plan`]. A fallback
    /// replica whose hint quota is full is skipped: it never causes the refusal of a write that would be
    /// accepted without it. A replica with a full window is a target too if it keeps up: see [`health`].
    ///
    /// # Errors
    /// [`Refusal`]: the write is not started, and nothing needs to be undone.
    pub fn plan_write(
        &mut self,
        now: Instant,
        requirement: Requirement,
        primaries: &[NodeId],
        fallbacks: &[NodeId],
    ) -> Result<WriteOp, Refusal> {
        self.plan_write_to_all(now, requirement, primaries, &[], fallbacks)
    }

    /// The same with further replica sets. See [`WriteOp::plan_all`].
    ///
    /// # Errors
    /// As [`Coordinator::plan_write`].
    pub fn plan_write_to_all(
        &mut self,
        now: Instant,
        requirement: Requirement,
        primaries: &[NodeId],
        others: &[OtherReplicas<'_>],
        fallbacks: &[NodeId],
    ) -> Result<WriteOp, Refusal> {
        self.step().plan_write_to_all(now, requirement, primaries, others, fallbacks)
    }

    /// Begins a write that has been appended here; never refused. `bytes` is the size of the payload.
    /// It is not sent to nodes in other data centres: [`Relays`] does that.
    pub fn begin_write(
        &mut self,
        moment: Moment,
        plan: WriteOp,
        deadline: Instant,
        bytes: usize,
        payload: P,
        out: &mut Vec<Action>,
    ) -> OpId {
        self.step().begin_write(moment, plan, deadline, bytes, payload, out)
    }

    /// A node has the write; the local node reports this too when its log has it. May be reported twice:
    /// in memory, then on disk.
    pub fn acked(
        &mut self,
        moment: Moment,
        op: OpId,
        from: NodeId,
        is_durable: bool,
        out: &mut Vec<Action>,
    ) {
        self.step().acked(moment, op, from, is_durable, out);
    }

    /// Begins a read. `is_likely_fresh` is used only when the request requires freshness: the nodes for
    /// which it is true are sent the read first.
    ///
    /// # Errors
    /// [`Refusal`], and the payload back: too few nodes are healthy, or they are overloaded.
    pub fn begin_read(
        &mut self,
        moment: Moment,
        request: &ReadRequest<'_>,
        is_likely_fresh: impl Fn(NodeId) -> bool,
        payload: P,
        out: &mut Vec<Action>,
    ) -> Result<OpId, (Refusal, P)> {
        self.step().begin_read(moment, request, is_likely_fresh, payload, out)
    }

    /// A node replied with its state; `None` means that it has no record. The caller has checked that the
    /// record has the key of the read.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message, borrowed from it")]
    pub fn full(
        &mut self,
        moment: Moment,
        op: OpId,
        from: NodeId,
        as_of: Timestamp,
        is_primary: bool,
        record: Option<&RecordRef<'_>>,
        out: &mut Vec<Action>,
    ) {
        self.step().full(moment, op, from, as_of, is_primary, record, out);
    }

    /// A node replied with the digest of its state; 0 means that it has no record.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub fn digest(
        &mut self,
        moment: Moment,
        op: OpId,
        from: NodeId,
        as_of: Timestamp,
        is_primary: bool,
        digest: u64,
        out: &mut Vec<Action>,
    ) {
        self.step().digest(moment, op, from, as_of, is_primary, digest, out);
    }

    /// The merged state of a read in flight, for read repair.
    #[must_use]
    pub fn merged(&self, op: OpId) -> Option<&Record> {
        self.in_flight.merged(op)
    }

    /// A request to a node failed: it refused, or the request could not be sent.
    pub fn failed(
        &mut self,
        moment: Moment,
        op: OpId,
        from: NodeId,
        failure: Failure,
        out: &mut Vec<Action>,
    ) {
        self.step().failed(moment, op, from, failure, out);
    }

    /// A node refused a request because its topology differs from this node's. The node is not impaired, so no
    /// fallback replica counts in its place.
    #[doc(hidden)]
    pub fn misrouted(&mut self, moment: Moment, op: OpId, from: NodeId, out: &mut Vec<Action>) {
        self.step().misrouted(moment, op, from, out);
    }

    /// A node can no longer be reached: its outstanding requests are lost, and it is sent no more until
    /// [`Coordinator::peer_up`].
    pub fn peer_down(&mut self, moment: Moment, node: NodeId, out: &mut Vec<Action>) {
        self.step().peer_down(moment, node, out);
    }

    /// A node can be reached again.
    pub fn peer_up(&mut self, node: NodeId) {
        self.health.set_linked(node, true);
    }

    /// When [`Coordinator::handle_timeout`] must be called next.
    pub fn next_timeout(&mut self) -> Option<Instant> {
        self.in_flight.next_timeout()
    }

    /// Hedges late reads and answers operations whose deadline has passed.
    pub fn handle_timeout(&mut self, moment: Moment, out: &mut Vec<Action>) {
        self.step().handle_timeout(moment, out);
    }

    /// What the shard server keeps with an operation; `None` if it is finished or unknown.
    #[must_use]
    pub fn payload(&self, op: OpId) -> Option<&P> {
        self.in_flight.payload(op)
    }

    /// The same, mutable.
    pub fn payload_mut(&mut self, op: OpId) -> Option<&mut P> {
        self.in_flight.payload_mut(op)
    }

    /// The payloads of all operations that are not finished.
    #[doc(hidden)]
    pub fn payloads(&self) -> impl Iterator<Item = &P> {
        self.in_flight.payloads()
    }

    /// When an operation must be answered.
    #[must_use]
    pub fn deadline(&self, op: OpId) -> Option<Instant> {
        self.in_flight.deadline(op)
    }

    /// Takes the payload and result of an answered operation. To be called once for each
    /// [`Action::Answer`]; the operation is removed when no request is outstanding.
    pub fn finish(&mut self, op: OpId) -> Option<Finished<P>> {
        self.in_flight.finish(op)
    }

    /// Operations in flight, including answered ones with outstanding requests.
    #[must_use]
    pub fn len(&self) -> usize {
        self.in_flight.len()
    }

    /// Requests whose clients wait.
    #[doc(hidden)]
    #[must_use]
    pub fn unanswered(&self) -> usize {
        self.in_flight.unanswered
    }

    /// Whether nothing is in flight.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Bytes that operations in flight hold.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.in_flight.bytes
    }

    /// Health of the other nodes, and of this one.
    #[must_use]
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// The same, mutable, to report what the failure detector and other nodes say.
    pub fn health_mut(&mut self) -> &mut Health {
        &mut self.health
    }

    /// Buffers for what operations hold; the state of a finished read goes back there.
    pub fn buffers(&mut self) -> &mut Buffers {
        &mut self.in_flight.buffers
    }

    /// Counters since the start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.in_flight.counters
    }

    /// Whether the windows and limits have room for one more request of the operation.
    #[doc(hidden)]
    #[must_use]
    pub fn has_room_in(&self, now: Instant, op: OpId) -> bool {
        self.in_flight.has_room_in(&self.health, now, op)
    }

    /// Adds a follower to an operation that no other node has been sent yet. `bytes` is the size of its payload. The
    /// operation keeps the earliest deadline.
    #[doc(hidden)]
    pub fn join(&mut self, now: Instant, op: OpId, deadline: Instant, bytes: usize) -> &mut P {
        self.step().join(now, op, deadline, bytes)
    }

    /// Begins an operation for a read that cannot be completed in a batch. The caller reads the local replica, and
    /// reports the result. `known` is the digest that another replica has sent already.
    #[doc(hidden)]
    pub fn continue_read(
        &mut self,
        moment: Moment,
        request: &ReadRequest<'_>,
        known: Option<(NodeId, KeyDigest)>,
        payload: P,
        out: &mut Vec<Action>,
    ) -> OpId {
        self.step().continue_read(moment, request, None, known, payload, out)
    }

    fn step(&mut self) -> Step<'_, '_, P> {
        self.in_flight.step(&mut self.health)
    }
}

#[cfg(test)]
mod tests;

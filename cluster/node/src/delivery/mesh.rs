//! Forwarding of requests to the shard of the node that has their key.
//!
//! Invariant: a request is forwarded between shards at most once; it is answered by the other shard, or by
//! its deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_cluster::Partitioning;
use annulus_cluster::membership::MemberView;
use annulus_engine::model::{Instant, PartitionId, Pieces, Token, Value};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::{Operation, Put};
use annulus_net::wire::request::{DecodeContext, Refusal, Request};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::delivery::answer::{Answer, Origin};
use crate::delivery::forwarded::{Forwarded, ForwardedRequests};
use crate::delivery::spare::SpareBuffers;

/// The opcode of a forwarded write that only the Redis port can decode, between shards and between nodes. Batches of clients are never forwarded as a
/// whole.
pub(crate) const EXTENSION_WRITE: Opcode = Opcode::Batch;
/// The opcode of a Redis write that its key's shard should forward to another node. It is used between shards only.
pub(crate) const REDIS_RELAY: Opcode = Opcode::Ping;
/// The opcode of the requests in `requests/feed/query.rs`, between shards and between nodes.
pub(crate) const FEED_QUERY: Opcode = Opcode::Hello;

/// Which shard of a node serves which partition: equal ranges of the initial partitions, one per shard in
/// each placement group, however often these were split since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardMap {
    own: u32,
    count: u32,
    partitioning: Partitioning,
}

impl ShardMap {
    /// The map of shard `own` of `count`, on a ring that was created with `2^partition_bits` partitions.
    #[must_use]
    pub fn new(own: u32, count: u32, partition_bits: u32) -> ShardMap {
        debug_assert!(own < count);
        ShardMap { own, count, partitioning: Partitioning { bits: partition_bits, splits: 0 } }
    }

    /// The same map after `splits` splits since the cluster was created.
    #[must_use]
    pub fn split_to(self, splits: u32) -> ShardMap {
        let bits = self.partitioning.bits - self.partitioning.splits + splits;
        ShardMap { partitioning: Partitioning { bits, splits }, ..self }
    }

    /// This shard.
    #[inline]
    #[must_use]
    pub fn own(&self) -> u32 {
        self.own
    }

    /// Logarithm of the number of partitions.
    #[inline]
    #[must_use]
    pub fn partition_bits(&self) -> u32 {
        self.partitioning.bits
    }

    /// How the ring is cut into partitions.
    #[inline]
    #[must_use]
    pub fn partitioning(&self) -> Partitioning {
        self.partitioning
    }

    /// The number of shards.
    #[inline]
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// The shard of a partition.
    #[inline]
    #[must_use]
    pub fn shard_of_partition(&self, partition: u32) -> u32 {
        self.partitioning.shard_of(PartitionId(partition), self.count)
    }

    /// The first partition of this shard.
    #[must_use]
    pub fn first_partition(&self) -> PartitionId {
        PartitionId(self.partitioning.run_of(self.own, self.count).0)
    }

    /// Whether the partition belongs to this shard.
    #[inline]
    #[must_use]
    pub fn is_own(&self, partition: PartitionId) -> bool {
        self.partitioning.shard_of(partition, self.count) == self.own
    }

    /// The shard of a token.
    #[inline]
    #[must_use]
    pub fn shard_of(&self, token: Token) -> u32 {
        if self.count == 1 {
            return 0;
        }
        self.shard_of_partition(token.partition(self.partitioning.bits).0)
    }

    /// The last token in its placement group that belongs to the shard of `token`.
    #[must_use]
    pub fn last_token_of_shard(&self, token: Token) -> Token {
        let partition = token.partition(self.partitioning.bits);
        let (_, end) = self.partitioning.run_of(self.shard_of(token), self.count);
        let left = end - 1 - partition.in_placement_group(self.partitioning.bits).0;
        PartitionId(partition.0 + left).range(self.partitioning.bits).last
    }
}

/// The messages for other shards that leave at the end of the loop iteration.
///
/// A shard reuses the bodies that it receives for those that it sends. Each request gets one reply, so it receives as
/// many as it sends, and a short message allocates nothing.
#[derive(Debug, Default)]
pub(crate) struct MeshOutbox {
    /// Each with the shard that gets it.
    pub(crate) messages: Vec<(u32, Message)>,
    spare: SpareBuffers<Pieces, { 1 << 20 }>,
}

impl MeshOutbox {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    #[inline]
    pub(crate) fn push(&mut self, addressed: (u32, Message)) {
        self.messages.push(addressed);
    }

    /// Adds the answer to a request of another shard.
    pub(crate) fn answer(&mut self, shard: u32, id: u64, answer: &Answer<'_>) {
        let (status, body) = if answer.is_long() {
            answer.to_pieces()
        } else {
            let mut status = Status::OK;
            let body = self.body(|body| status = answer.encode(body));
            (status, body)
        };
        self.push((shard, Message::Answer { id, status, body }));
    }

    /// A body with the bytes that `fill` appends.
    #[inline]
    pub(crate) fn body(&mut self, fill: impl FnOnce(&mut Vec<u8>)) -> Pieces {
        self.spare.pop().unwrap_or_default().refill(fill)
    }

    /// The body of a request with this operation. The pieces of a long value are shared, not copied.
    pub(crate) fn body_of(&mut self, operation: &Operation<'_>) -> Pieces {
        match operation {
            Operation::Put(Put { value: Value::Pieces(_), .. }) => operation.to_pieces(),
            _ => self.body(|body| {
                body.reserve(operation.size());
                operation.encode(body);
            }),
        }
    }

    /// Takes the body of a message that this shard has handled.
    #[inline]
    pub(crate) fn recycle(&mut self, body: Pieces) {
        let capacity = body.reusable_capacity();
        self.spare.push(body, capacity);
    }
}

/// Messages to and from the other shards of the node.
#[derive(Debug, Default)]
pub(crate) struct Mesh {
    pub(crate) outbox: MeshOutbox,
    /// Requests that other shards execute, each with its status if no reply arrives in time.
    forwarded: ForwardedRequests<Status>,
    next_id: u64,
}

impl Mesh {
    /// The number of requests that wait for other shards.
    #[inline]
    pub(crate) fn waiting(&self) -> usize {
        self.forwarded.len()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.forwarded.is_empty() && self.outbox.is_empty()
    }

    #[inline]
    pub(crate) fn can_forward(&self) -> bool {
        self.forwarded.has_room()
    }

    /// Forwards a request from one shard to another.
    ///
    /// # Errors
    /// Returns the origin if too many requests are under way already.
    pub(crate) fn forward(
        &mut self,
        from: u32,
        to: u32,
        opcode: Opcode,
        body: Pieces,
        deadline: Instant,
        origin: Origin,
    ) -> Result<(), Origin> {
        debug_assert_ne!(from, to, "a shard does not forward to itself");
        if !self.can_forward() {
            return Err(origin);
        }
        let id = self.next_id;
        self.next_id += 1;
        let late = match opcode {
            Opcode::Get | Opcode::Scan | Opcode::Changes => Status::EXPIRED,
            _ => Status::MAY_BE_APPLIED,
        };
        self.forwarded.insert(id, Forwarded { origin, deadline, to: late });
        self.outbox.push((to, Message::Request { from, id, deadline, opcode, body }));
        Ok(())
    }

    /// Removes a forwarded request and returns its origin, unless it was answered.
    #[inline]
    pub(crate) fn take(&mut self, id: u64) -> Option<Origin> {
        self.forwarded.remove(id).map(|request| request.origin)
    }

    /// Removes the requests that are overdue by more than the grace period, and returns their failures.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<(Origin, Failure<'static>)> {
        let what = "the key's shard did not answer within the deadline";
        let late = self.forwarded.remove_late(now).into_iter();
        late.map(|request| (request.origin, Failure::new(request.to, what))).collect()
    }
}

/// A message between shards of one node.
#[derive(Debug)]
pub enum Message {
    /// Execute this request and reply.
    Request {
        /// The shard that sends it.
        from: u32,
        /// Its id for the request.
        id: u64,
        /// Nothing waits for the reply after it.
        deadline: Instant,
        /// GET, PUT, DELETE, SCAN or ADMIN, or BATCH for a write of a Redis client.
        opcode: Opcode,
        /// The request's body.
        body: Pieces,
    },
    /// The reply to a request.
    Answer {
        /// The id of the request.
        id: u64,
        /// Its status.
        status: Status,
        /// Its body.
        body: Pieces,
    },
    /// The state of the cluster's members, from the shard that runs gossip for the node.
    Members(Arc<[MemberView]>),
    /// The progress of a shard of this node with moving partitions.
    Moving(u32, Box<MovesReport>),
    /// Other nodes have all writes of a shard of this node.
    #[doc(hidden)]
    NoSoleCopies {
        /// The shard.
        shard: u32,
        /// The epoch of its schema.
        schema_epoch: u64,
    },
    /// Why the planner does not remove nodes that have been down for too long, by node ID.
    #[doc(hidden)]
    KeptNodes(Arc<BTreeMap<u32, String>>),
}

/// Decodes an operation whose body was kept. The value of a put stays in its pieces.
pub(crate) fn with_operation<T>(
    opcode: Opcode,
    body: &Pieces,
    context: &DecodeContext,
    run: impl FnOnce(Result<Operation<'_>, Refusal>) -> T,
) -> T {
    match Request::value_of_put(opcode.request(), body, context) {
        Some(at) => {
            let (head, value) = (&body.list()[0].bytes()[..at], body.skip(at));
            run(Operation::decode_put(head, &value, context))
        }
        None => {
            let bytes = body.value().side_by_side();
            run(Operation::decode_body(&bytes, context))
        }
    }
}

pub(crate) fn overloaded() -> Failure<'static> {
    Failure::new(Status::BUSY, "the key's shard is overloaded").retry_after(5)
}

/// A shard's progress with moving partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MovesReport {
    pub(crate) generation: u32,
    pub(crate) confirmed: u32,
    pub(crate) is_empty: bool,
    /// For a remaining replica, the partitions that are not ready: see `reports::invert_remaining`.
    pub(crate) ready: BTreeSet<PartitionId>,
}

/// The other shards of the node. Implemented by the mesh.
pub trait Peers {
    /// Sends a message.
    ///
    /// # Errors
    /// Returns the message if that shard's inbox is full.
    fn send(&mut self, shard: u32, message: Message) -> Result<(), Message>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn received_body_is_reused_unless_it_is_shared() {
        let mut outbox = MeshOutbox::default();
        let address = |body: &Pieces| body.list()[0].bytes().as_ptr();
        let first = outbox.body(|body| body.extend(b"request"));
        let before = address(&first);
        outbox.recycle(first);
        let second = outbox.body(|body| body.extend(b"reply"));
        assert_eq!((address(&second), second.len()), (before, 5));
        outbox.recycle(second.clone());
        let third = outbox.body(|body| body.extend(b"other"));
        assert_eq!([second.value().to_vec(), third.value().to_vec()], [b"reply", b"other"]);
    }

    #[test]
    fn partitions_map_to_one_shard_in_contiguous_runs() {
        for count in 1..=7 {
            let map = ShardMap::new(0, count, 11);
            let shards: Vec<u32> = (0..256).map(|p| map.shard_of_partition(p)).collect();
            assert!(shards.is_sorted());
            assert_eq!((shards[0], shards[255]), (0, count - 1));
            for own in 0..count {
                let first = ShardMap::new(own, count, 11).first_partition().0 as usize;
                assert_eq!(shards.iter().position(|shard| *shard == own), Some(first));
                let split = ShardMap::new(own, count, 11).split_to(2);
                assert_eq!(split.first_partition().0 as usize, first << 2);
            }
            let last = map.last_token_of_shard(Token::MIN);
            assert_eq!(map.shard_of(last), 0);
            assert_eq!(map.shard_of(Token(last.0 + 1)), 1 % count);
        }
    }
}

//! Lets the `lww` requests of one loop iteration share an operation if they need the same replies of the same nodes.
//!
//! ```text
//! first request (leader) -> plan, operation -> the batch is open
//! later ones (followers) -> `writes.rs`: appended here, added to the leader's message
//!                           `reads.rs`:  read here, added to a list of keys
//! end of the iteration   -> the batch is closed and sent
//! ```
//! A lone request is a leader without followers, so nothing waits for a batch to fill.
//!
//! Invariant: a follower has its leader's requirement and topology generation, and could have been sent to the same
//! shards. A write has the same replicas. A read has those that its leader reads, and may differ in the others. A batch
//! is closed before any of its messages is sent.

mod reads;
mod writes;

use std::collections::VecDeque;
use std::rc::Rc;

use annulus_cluster::coordinator::{Fallbacks, OpId, Requirement, Scope};
use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, PartitionId};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{Condition, Level, OperationFlags};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::{Delete, Operation as Request, Put};
use smallvec::SmallVec;

use crate::Replication;
use crate::context::Context;
use crate::delivery::reply::Target;
use crate::health::abilities::{ANSWERS, CURRENT, TIMELY, TRUSTED};
use crate::metadata::namespaces::{Mode, Namespace};
use crate::metadata::upgrade::Feature;
use crate::requests::batching::{BATCH_BYTES_MAX, OPEN_MAX, Spares};
use crate::requests::coordinator::{PlacedRequest, QuorumPlan};
use crate::requests::local_reads::ReadingBatches;
use crate::requests::quorum::{Operation, OperationKind, Quorums};

pub(super) use self::reads::ReadFollowers;
pub(crate) use self::writes::WriteFollowers;

/// A follower's deadline differs from its leader's by at most the time left divided by this.
const DEADLINE_DIVISOR: u64 = 64;

/// What the requests of a batch have in common, apart from their nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BatchKind {
    namespace: NamespaceId,
    epoch: u32,
    opcode: Opcode,
    levels: [Level; 3],
    flags: OperationFlags,
    hops: u8,
}

impl BatchKind {
    /// `None` if the request always runs alone.
    #[inline]
    fn of(request: &Request<'_>, epoch: u32, hops: u8) -> Option<BatchKind> {
        let (levels, flags) = match request {
            Request::Get(get) if get.max_staleness_ms > 0 => return None,
            Request::Get(get) => ([get.level, get.primary, Level::Default], get.flags),
            Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) => {
                if options.condition != Condition::Always {
                    return None;
                }
                ([options.level, options.primary, options.durable], options.flags)
            }
        };
        let (namespace, opcode) = (request.namespace(), request.opcode());
        let kind = BatchKind { namespace, epoch, opcode, levels, flags, hops };
        (!flags.has(OperationFlags::TRACE)).then_some(kind)
    }
}

/// An operation that followers may join.
#[derive(Clone, Debug)]
struct OpenBatch {
    op: OpId,
    kind: BatchKind,
    /// Of the leader, like `deadline`.
    partition: PartitionId,
    deadline: Instant,
    requirement: Requirement,
    topology: Rc<Topology>,
    /// These nodes are replicas of every follower.
    nodes: SmallVec<NodeId, 6>,
    /// Their [`signature`].
    signature: u64,
    fallbacks: FallbackUse,
    requests: usize,
    bytes: usize,
}

/// What fallback replicas mean to a batch.
#[derive(Clone, Debug)]
enum FallbackUse {
    Never,
    /// Only after a failure. Any node can then keep a hint, and reads continue with their own fallback replicas.
    Spare,
    /// The last of these is sent the request, so the list of each follower must begin with them.
    Sent(SmallVec<NodeId, 4>),
}

/// One bit for each node. A set can contain another one only if its signature does.
#[inline]
fn signature(nodes: &[NodeId]) -> u64 {
    nodes.iter().fold(0, |bits, node| bits | 1 << (node.0 % u64::BITS))
}

/// The open batches of a shard.
#[derive(Debug, Default)]
pub(crate) struct Batches {
    open: VecDeque<OpenBatch>,
    /// For the reads that continue by themselves.
    fallbacks: Fallbacks,
    /// The numbers of shards that other nodes have had, apart from this node's number.
    shard_counts: Vec<u32>,
    pub(super) reading: ReadingBatches<Box<ReadFollowers>>,
    spare_reads: Spares<Box<ReadFollowers>>,
    spare_writes: Spares<Box<WriteFollowers>>,
}

impl Batches {
    /// No further request joins the present batches.
    #[inline]
    pub(crate) fn close(&mut self) {
        self.open.clear();
    }

    /// Another node has this many shards, and this node has a different number.
    pub(crate) fn note_shard_count(&mut self, count: u32) {
        self.close();
        if !self.shard_counts.contains(&count) {
            self.shard_counts.push(count);
        }
    }
}

impl Quorums {
    /// Lets later requests join the operation that this request has begun, if it is of a kind that allows that.
    #[inline]
    pub(crate) fn open_batch<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        op: OpId,
        deadline: Instant,
        placed: &PlacedRequest<'_>,
        plan: &QuorumPlan<'_>,
    ) {
        let PlacedRequest { request, namespace, topology, partition, scope, hops, .. } = *placed;
        let Some(kind) = BatchKind::of(request, topology.generation(), hops) else { return };
        let own = topology.own();
        if !cx.schema.has(Feature::Batches)
            || namespace.mode != Mode::Lww
            || scope != Scope::All
            || topology.other_replicas(partition).is_some()
            || !plan.replicas.contains(&own)
        {
            return;
        }
        let mut nodes = SmallVec::from([own]);
        self.coordinator.visit_outstanding(op, |node| nodes.extend((node != own).then_some(node)));
        let fallbacks = match plan.fallbacks {
            [] => FallbackUse::Never,
            _ if nodes.iter().all(|node| plan.replicas.contains(node)) => FallbackUse::Spare,
            all => {
                let count =
                    all.iter().rposition(|node| nodes.contains(node)).map_or(0, |last| last + 1);
                FallbackUse::Sent(SmallVec::from(&all[..count]))
            }
        };
        if let Some(Operation { what: OperationKind::Write { may_share_message, .. }, .. }) =
            self.coordinator.payload_mut(op)
        {
            *may_share_message = true;
        }
        // A read with other replicas relies on the leader's choice and hedge, so the leader must have had a choice. It may
        // also need a certain replica (`current.rs`).
        let is_choice = |node: &NodeId| {
            *node == own
                || (cx.can(*node, TRUSTED | ANSWERS | TIMELY, None) && !cx.health().is_far(*node))
        };
        if kind.opcode != Opcode::Get
            || topology.nodes().len() == plan.replicas.len()
            || matches!(fallbacks, FallbackUse::Sent(_))
            || !cx.all_can(CURRENT)
            || !plan.replicas.iter().all(is_choice)
        {
            nodes = SmallVec::from(plan.replicas);
        }
        let open = &mut self.batches.open;
        if open.len() == OPEN_MAX {
            open.pop_front();
        }
        open.push_back(OpenBatch {
            op,
            kind,
            partition,
            deadline,
            requirement: plan.requirement,
            topology: Rc::clone(topology),
            signature: signature(&nodes),
            nodes,
            fallbacks,
            requests: 1,
            bytes: 0,
        });
    }
}

impl Replication {
    /// Adds a request to an open batch, or refuses it as it would be refused alone. Returns the target if the request
    /// needs an operation of its own.
    #[inline(never)]
    pub(crate) fn join_batch<'r, 's, D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'r, 's>,
        deadline: Instant,
        hops: u8,
        request: &Request<'_>,
        namespace: &Namespace,
    ) -> Option<Target<'r, 's>> {
        if self.quorums.batches.open.is_empty() {
            return Some(target);
        }
        let partition = request.token().partition(cx.map.partition_bits());
        let Some(at) = self.find_batch(cx, deadline, hops, request, partition) else {
            return Some(target);
        };
        match request {
            Request::Get(get) if !cx.lacks_data_of(partition, get.namespace) => {
                self.quorums.follow_read(cx, &self.replica, at, target, deadline, get);
                None
            }
            Request::Put(_) | Request::Delete(_)
                if self.has_data_for(cx, request, namespace, partition) =>
            {
                self.quorums.follow_write(cx, at, target, deadline, request)
            }
            _ => Some(target),
        }
    }

    /// The index of an open batch that has the request's plan, and room for the request.
    #[inline]
    fn find_batch<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        deadline: Instant,
        hops: u8,
        request: &Request<'_>,
        partition: PartitionId,
    ) -> Option<usize> {
        let topology = &cx.network.topology;
        let kind = BatchKind::of(request, topology.generation(), hops)?;
        if topology.other_replicas(partition).is_some() {
            return None;
        }
        let (replicas, partitioning) = (topology.replicas(partition), topology.partitioning());
        let tolerance_nanos = deadline.nanos_since(cx.now) / DEADLINE_DIVISOR;
        let (Replication { quorums, fallbacks, .. }, absent) = (self, !signature(replicas));
        let Batches { open, shard_counts, .. } = &quorums.batches;
        let at = open.iter().rposition(|batch| {
            let is_same_shard = |count: &u32| {
                partitioning.shard_of(partition, *count)
                    == partitioning.shard_of(batch.partition, *count)
            };
            batch.signature & absent == 0
                && batch.kind == kind
                && batch.nodes.iter().all(|node| replicas.contains(node))
                && topology.replicas(batch.partition).len() == replicas.len()
                && batch.deadline.0.abs_diff(deadline.0) <= tolerance_nanos
                && shard_counts.iter().all(is_same_shard)
                && match &batch.fallbacks {
                    FallbackUse::Sent(sent) => {
                        fallbacks.of(topology, partition, Scope::All).starts_with(sent)
                    }
                    FallbackUse::Never | FallbackUse::Spare => true,
                }
        })?;
        let batch = &open[at];
        let has_room = batch.requests < annulus_cluster::message::batch::REQUESTS_MAX
            && batch.bytes < BATCH_BYTES_MAX
            && quorums.coordinator.has_room_in(cx.health(), cx.now, batch.op)
            && !quorums.would_miss_deadline(cx, deadline);
        has_room.then_some(at)
    }
}

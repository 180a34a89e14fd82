//! State that the services of a shard share: its records, the time, its node, and the links to other nodes.
//!
//! Invariant: no decisions are made here. A service borrows it for a call, beside its own state, which no
//! other service touches.

mod abilities;
pub(crate) mod absence;
pub(crate) mod admin;
pub(crate) mod admission;
mod attempts;
pub(crate) mod done;
pub(crate) mod earlier_writes;
mod erasures;
mod expiry;
pub(crate) mod fence;
pub(crate) mod idempotency;
pub(crate) mod late_records;
pub(crate) mod local;
pub(crate) mod memory;
pub(crate) mod pause;
pub(crate) mod pending;
pub(crate) mod responder;
pub(crate) mod serving;
pub(crate) mod tasks;
pub(crate) mod truncation;
pub(crate) mod view;
pub(crate) mod wait_queue;
pub(crate) mod waiting;
pub(crate) mod withheld;
pub(crate) mod writes;

use std::cell::RefCell;
use std::future::Future;
use std::rc::Rc;

use annulus_cluster::anti_entropy::{Floor, PeerShard, Tracking};
use annulus_cluster::coordinator::{Health, Moment};
use annulus_cluster::linearizable::expiry::Horizon;
use annulus_cluster::message::{PeerMessage, Reason, WriteResult, check_record};
use annulus_cluster::{NodeId, Topology};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::ContextSecret;
use annulus_engine::model::{
    Instant, NamespaceId, PartitionId, Pieces, RecordRef, Timestamp, Token, VersionVector,
    WallMicros,
};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Applied, Shard};
use annulus_net::server_connection::{MemoryBudget, ServerInfo};
use annulus_net::wire::fields::Version;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::response::{Failure, WriteInfo};
use annulus_net::wire::status::Status;

use crate::accounting::hot::HotKeys;
use crate::accounting::quotas::Quotas;
use crate::accounting::sizes::Sizes;
use crate::accounting::throttle::Throttle;
use crate::accounting::timing::Timings;
use crate::context::admin::NodeServices;
use crate::context::admission::Admission;
use crate::context::done::Done;
use crate::context::earlier_writes::EarlierWrites;
use crate::context::fence::Fence;
use crate::context::idempotency::IdempotencyKeys;
use crate::context::late_records::LateRecords;
use crate::context::pause::PauseDetector;
use crate::context::serving::ServingState;
use crate::context::tasks::Tasks;
use crate::context::truncation::Truncations;
use crate::context::view::{ReplicaStatus, View};
use crate::context::wait_queue::WaitQueue;
use crate::context::waiting::WaitingTasks;
use crate::context::writes::{WriteQueue, WriteSample};
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::mesh::{Mesh, ShardMap};
use crate::delivery::reply::failure_of;
use crate::delivery::spare::SpareBuffers;
use crate::metadata::namespaces::{Mode, Namespace, Schema};
use crate::metrics::{ShardMetrics, Stage, Usage};
use crate::peers::PeerTable;
use crate::peers::links::Lane;
use crate::peers::outbox::Outbox;

/// Most tasks (disk reads, conditional writes, scans) of one shard at a time.
pub(crate) const TASKS_MAX: usize = 4096;

/// Whom a task serves. A shard that stops finishes only the work of its own clients.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TaskOwner {
    Client,
    /// A request of another node, or anti-entropy.
    Peer,
}

/// What clients do and have stored, and the limits on both.
pub(crate) struct Watched {
    /// Requests by namespace.
    pub(crate) usage: RefCell<Usage>,
    pub(crate) hot: HotKeys,
    pub(crate) sizes: Sizes,
    pub(crate) quotas: Quotas,
    /// The connections that are paused because quotas refuse their requests.
    pub(crate) throttle: Throttle,
    pub(crate) serving: ServingState,
    /// The memory of requests and replies.
    pub(crate) memory: MemoryBudget,
}

/// The store, the time, the schema, the links and the queues of one shard, which all its services use.
pub(crate) struct Context<D: Disk, R: Runtime> {
    pub(crate) store: Shard<D, R>,
    pub(crate) runtime: R,
    /// Time of this loop iteration.
    pub(crate) now: Instant,
    pub(crate) wall: WallMicros,
    /// The contents of the HELLO reply.
    pub(crate) server_info: Rc<ServerInfo>,
    /// Which shard of the node serves which partition.
    pub(crate) map: ShardMap,
    /// Signs the contexts that clients carry.
    pub(crate) secret: ContextSecret,
    pub(crate) schema: Rc<Schema>,
    pub(crate) services: Rc<dyn NodeServices>,
    pub(crate) network: Network,
    pub(crate) tasks: Tasks<D, R>,
    pub(crate) waiting: WaitingTasks,
    pub(crate) queue: WaitQueue,
    /// Failures with their messages, which are sent at the end of the loop iteration.
    pub(crate) refusals: RefCell<Vec<(Origin, Failure<'static>, String)>>,
    pub(crate) metrics: Rc<RefCell<ShardMetrics>>,
    pub(crate) timings: Rc<Timings>,
    /// Writes that were appended to the log and are not answered yet.
    pub(crate) writes: WriteQueue,
    pub(crate) earlier_writes: EarlierWrites,
    pub(crate) admission: Admission,
    /// The other shards of the node.
    pub(crate) mesh: Mesh,
    pub(crate) watched: Watched,
    /// Merges records of linearizable keys that arrive late.
    pub(crate) late: LateRecords,
    /// Up to when the expiries of linearizable values are final.
    pub(crate) expiry_horizon: Horizon,
    /// Held by background merges that began under the current topology.
    pub(crate) merging: Rc<()>,
    /// Whether unreadable records were found that can be fetched from other replicas.
    pub(crate) damage_met: bool,
}

impl<D: Disk, R: Runtime> Context<D, R> {
    /// Both clocks of this loop iteration.
    pub(crate) fn moment(&self) -> Moment {
        Moment { now: self.now, wall: self.wall }
    }

    /// The latencies and request windows of the nodes.
    #[inline(always)]
    pub(crate) fn health(&self) -> &Health {
        &self.network.peers.health
    }

    #[inline(always)]
    pub(crate) fn health_mut(&mut self) -> &mut Health {
        &mut self.network.peers.health
    }

    /// Whether this shard was paused.
    #[inline]
    pub(crate) fn pauses(&self) -> &Rc<PauseDetector> {
        &self.watched.serving.pauses
    }

    /// The shard's account of the memory that clients cause it to use.
    #[inline]
    pub(crate) fn memory(&self) -> &MemoryBudget {
        &self.watched.memory
    }

    /// Runs a task in the background. Its result is handled in a later loop iteration.
    pub(crate) fn spawn(&self, task: impl Future<Output = Done> + 'static) {
        self.spawn_for(TaskOwner::Client, task);
    }

    pub(crate) fn spawn_for(&self, owner: TaskOwner, task: impl Future<Output = Done> + 'static) {
        self.tasks.push(owner, Box::pin(task));
    }

    /// The same for a task that may compute for long. Stalls report it under this name.
    pub(crate) fn spawn_as(
        &self,
        owner: TaskOwner,
        name: &'static str,
        task: impl Future<Output = Done> + 'static,
    ) {
        self.spawn_for(owner, annulus_engine::runtime::named(&self.runtime, name, task));
    }

    /// A pause for a task. It counts from the present, not from `now`: in a slow loop iteration, a task that is started
    /// again whenever it ends would otherwise never let the iteration end.
    pub(crate) fn pause_for(&self, nanos: u64) -> impl Future<Output = ()> + use<D, R> {
        let runtime = self.runtime.clone();
        async move { runtime.sleep_until(runtime.now().after_nanos(nanos)).await }
    }

    /// To be held by merges that continue after this loop iteration: their topology is not retired before
    /// they end.
    pub(crate) fn merge_token(&self) -> Rc<()> {
        Rc::clone(&self.merging)
    }

    pub(crate) fn namespace(&self, id: NamespaceId) -> Result<&Namespace, Failure<'static>> {
        self.schema.resolve(id).ok_or_else(no_namespace)
    }

    /// The base that a read from disk must take when it begins. Only siblings use it, so it is
    /// empty in other namespaces, which saves an allocation.
    pub(crate) fn read_base(&self, namespace: NamespaceId, token: Token) -> VersionVector {
        match self.schema.resolve(namespace).map(|it| it.mode) {
            Some(Mode::Lww | Mode::Linearizable) => VersionVector::new(),
            Some(Mode::Siblings) | None => self.store.base(token),
        }
    }

    /// Partitions of this shard that contain namespaces.
    pub(crate) fn own_partitions(&self) -> Vec<PartitionId> {
        let topology = &self.network.topology;
        topology.partitions().filter(|partition| self.map.is_own(*partition)).collect()
    }

    /// Whether a partition that a peer names exists, and belongs to this shard.
    pub(crate) fn has_partition(&self, partition: PartitionId) -> bool {
        partition.0 >> self.map.partition_bits() == 0 && self.map.is_own(partition)
    }

    /// Checks a record that came from a peer; returns the mode of its namespace.
    pub(crate) fn check_peer_record(
        &self,
        record: &RecordRef<'_>,
    ) -> Result<Mode, (Status, Reason)> {
        self.check_record_in(self.schema.get(record.namespace), record)
    }

    /// The same for the record of a coordinator's write, which may have begun just before a truncation.
    pub(crate) fn check_written_record(
        &self,
        coordinator: NodeId,
        record: &RecordRef<'_>,
    ) -> Result<Mode, (Status, Reason)> {
        self.check_record_in(self.served_namespace(coordinator, record.namespace), record)
    }

    fn check_record_in(
        &self,
        namespace: Option<&Namespace>,
        record: &RecordRef<'_>,
    ) -> Result<Mode, (Status, Reason)> {
        let (seed, bits) = (self.server_info.welcome.hash_seed, self.map.partition_bits());
        let partition = check_record(record, seed, bits, self.store.clock_horizon(self.wall))
            .map_err(|reason| (Status::BAD_REQUEST, reason))?;
        if !self.map.is_own(partition) {
            return Err((Status::BAD_REQUEST, Reason::Shard));
        }
        match namespace {
            Some(namespace) => Ok(namespace.mode),
            None => Err((Status::NO_NAMESPACE, Reason::Namespace)),
        }
    }

    /// Sets the purge floor of a partition: dead records at or below it may be purged.
    pub(crate) fn set_floor(&self, floor: Floor) {
        self.late.purge(floor.partition, floor.purge);
        self.store.set_purge_floor(floor.partition, floor.purge);
        self.store.set_stable(floor.partition, floor.stable);
    }

    /// Sends the result of a write to its coordinator.
    pub(crate) fn answer_replica(&mut self, from: PeerShard, id: u64, answer: &Answer<'_>) {
        match answer {
            Answer::Failure(failure) => {
                let result = WriteResult::Refused(failure.status.0, Reason::Status);
                self.network.answer_write(from, id, result);
            }
            _ => self.acknowledge(from, id),
        }
    }

    /// Acknowledges a write, with the durability that this shard provides.
    pub(crate) fn acknowledge(&mut self, from: PeerShard, id: u64) {
        let result = match self.store.durability_window_ms() {
            0 => WriteResult::Durable,
            window => WriteResult::Accepted(window),
        };
        self.network.answer_write(from, id, result);
    }

    /// Reports to the coordinator that its write was not applied.
    pub(crate) fn refuse_write(&mut self, from: PeerShard, id: u64, error: &Error) {
        let status = failure_of(error, "").status;
        let result = WriteResult::Refused(status.0, Reason::Status);
        self.network.answer_write(from, id, result);
    }

    /// Answers a request that another node forwarded to this one.
    pub(crate) fn answer_forwarded(
        &mut self,
        from: PeerShard,
        id: u64,
        status: Status,
        body: &[u8],
    ) {
        let done = PeerMessage::ForwardDone { id, status: status.0, body };
        self.network.post(from, Lane::Foreground, &done);
    }

    /// How current this replica's answer about a key of the partition is.
    pub(crate) fn replica_freshness(
        &self,
        tracking: &Tracking,
        partition: PartitionId,
    ) -> ReplicaStatus {
        let topology = &self.network.topology;
        ReplicaStatus {
            as_of: self.as_of(tracking, partition),
            is_primary: topology.is_replica_of(partition, topology.own()),
        }
    }

    /// This replica has all writes of the partition up to this timestamp.
    #[inline]
    pub(crate) fn as_of(&self, tracking: &Tracking, partition: PartitionId) -> Timestamp {
        tracking.as_of(partition, &View { shard: &self.store, wall: self.wall })
    }

    /// Whether this replica must not count for reads of the partition: its data directory replaces a lost one, and
    /// has not caught up.
    #[inline]
    pub(crate) fn lacks_data_of(&self, partition: PartitionId, namespace: NamespaceId) -> bool {
        let readable = || self.watched.serving.withheld.readable_in(self.schema.get(namespace)?);
        self.may_lack_data()
            && !self.store.is_founded(partition)
            && !readable().is_some_and(|partitions| partitions.contains(&partition))
    }

    /// Whether this node's data directory may replace a lost one. A node that has never reached another cannot tell,
    /// and serves single keys as the first node of a new cluster does.
    #[inline]
    pub(crate) fn may_lack_data(&self) -> bool {
        self.services.may_lack_data()
            && !(self.schema.is_initial() && self.network.peers.linked().next().is_none())
    }

    /// The failure of a request whose key this replica cannot read. A retry avoids the damage if there are other replicas.
    #[cold]
    pub(crate) fn own_read_failure<'a>(
        &self,
        token: Token,
        error: &annulus_engine::Error,
        message: &'a str,
    ) -> Failure<'a> {
        let failure = failure_of(error, message);
        let replicas = self.network.topology.replicas(token.partition(self.map.partition_bits()));
        match failure.status {
            Status::CORRUPT if replicas.len() > 1 => Failure::new(Status::UNAVAILABLE, message),
            _ => failure,
        }
    }

    /// The deadline of another node's request that has this much time left.
    pub(crate) fn deadline_in(&self, micros: u32) -> Instant {
        self.now.after_nanos(u64::from(micros) * 1000)
    }

    pub(crate) fn count_peer_refusal(&self, from: PeerShard) {
        tracing::warn!(node = from.node.0, "refused an invalid request from a peer");
        self.metrics.borrow_mut().counters.peer_refused += 1;
    }

    /// Refuses a request at the end of the loop iteration, where its reply finds the connection.
    #[cold]
    pub(crate) fn refuse_later(&self, origin: Origin, failure: Failure<'_>) {
        let message = failure.message.to_owned();
        self.refusals.borrow_mut().push((origin, Failure { message: "", ..failure }, message));
    }

    /// Counts a failed client request, on the node that executes it.
    pub(crate) fn count_failure(&self, answer: &Answer<'_>) {
        // Successes are counted by their kind.
        let Answer::Failure(failure) = answer else { return };
        self.watched.usage.borrow_mut().failed();
        let counters = &mut self.metrics.borrow_mut().counters;
        match failure.status {
            Status::BUSY => counters.refused_busy += 1,
            Status::FULL => counters.refused_full += 1,
            Status::EXPIRED => counters.refused_expired += 1,
            Status::CORRUPT => counters.corruptions += 1,
            Status::MAY_BE_APPLIED => counters.errors_may_be_applied += 1,
            _ => {}
        }
        if failure.status != Status::MAY_BE_APPLIED {
            counters.errors_not_started += 1;
        }
    }

    /// Counts a successful client read that had to wait.
    pub(crate) fn count_read(&self, nanos: u64) {
        self.count_reads(nanos, 1);
    }

    /// The same for this many reads.
    pub(crate) fn count_reads(&self, nanos: u64, count: u32) {
        self.watched.usage.borrow_mut().got(nanos, count.into());
    }

    /// Counts successful client writes.
    pub(crate) fn count_write(&self, sample: WriteSample) {
        let WriteSample { began, bytes, count, is_put } = sample;
        let metrics = &mut *self.metrics.borrow_mut();
        let nanos = self.now.nanos_since(began);
        self.watched.usage.borrow_mut().wrote(nanos, count.into());
        metrics.counters.user_write_bytes += bytes as u64;
        if is_put {
            metrics.counters.puts += u64::from(count);
        } else {
            metrics.counters.deletes += u64::from(count);
        }
    }

    /// Facts about a write that was stored on this node only.
    pub(crate) fn write_info<'a>(
        &self,
        applied: &Applied,
        context: &'a [u8],
        trace: &'a [u8],
    ) -> WriteInfo<'a> {
        let window_ms = self.store.durability_window_ms();
        WriteInfo {
            version: Version { timestamp: applied.timestamp, dot: applied.dot },
            acks: 1,
            primary: 1,
            durable: u8::from(window_ms == 0),
            window_ms,
            context,
            trace,
        }
    }

    /// Forwards a request to another shard.
    ///
    /// # Errors
    /// Returns the origin if too many requests are under way already.
    pub(crate) fn forward(
        &mut self,
        shard: u32,
        opcode: Opcode,
        body: Pieces,
        deadline: Instant,
        origin: Origin,
    ) -> Result<(), Origin> {
        self.timings.enter(Some(&origin), Stage::Shard);
        self.mesh.forward(self.map.own(), shard, opcode, body, deadline, origin)?;
        self.metrics.borrow_mut().counters.hops_out += 1;
        Ok(())
    }
}

/// The other nodes: where partitions are, which nodes are connected, and what is to be sent to them.
pub(crate) struct Network {
    pub(crate) topology: Rc<Topology>,
    pub(crate) peers: PeerTable,
    pub(crate) outbox: Outbox,
    /// For the bodies of forwarded requests and their replies.
    pub(crate) buffers: SpareBuffers<Vec<u8>, { 1 << 20 }>,
    /// Refuses requests that began under an older topology.
    pub(crate) fence: Fence,
    /// Which nodes have switched to the new IDs of truncated namespaces.
    pub(crate) truncations: Truncations,
    /// The configured Redis options of this node, which other nodes request.
    pub(crate) redis: crate::commands::redis::RedisOptions,
    pub(crate) redis_behaviour: crate::commands::redis::RedisBehaviour,
    pub(crate) idempotency_keys: IdempotencyKeys,
    next_id: u64,
}

impl Network {
    /// Ids of requests begin at `first_id`.
    pub(crate) fn new(topology: Rc<Topology>, fence: Fence, first_id: u64) -> Network {
        Network {
            idempotency_keys: IdempotencyKeys::new(
                first_id ^ u64::from(topology.own().0).rotate_right(16),
            ),
            peers: PeerTable::new(&topology),
            topology,
            outbox: Outbox::default(),
            buffers: SpareBuffers::default(),
            fence,
            truncations: Truncations::default(),
            redis: Default::default(),
            redis_behaviour: Default::default(),
            next_id: first_id,
        }
    }

    /// Returns the id for a request to another node.
    #[inline]
    pub(crate) fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Queues a message for a shard of another node.
    #[inline]
    pub(crate) fn post(&mut self, to: PeerShard, lane: Lane, message: &PeerMessage<'_>) {
        self.outbox.post(to, lane, message);
    }

    /// Answers a write of another node.
    #[inline]
    pub(crate) fn answer_write(&mut self, to: PeerShard, id: u64, result: WriteResult) {
        self.post(to, Lane::Foreground, &PeerMessage::WriteDone { id, result });
    }

    /// The shard of another node that has the partition, if the node is connected.
    #[inline]
    pub(crate) fn peer_shard(&self, node: NodeId, partition: PartitionId) -> Option<PeerShard> {
        let shard = self.topology.partitioning().shard_of(partition, self.peers.link(node)?);
        Some(PeerShard { node, shard })
    }
}

/// The refusal of a request for an unknown namespace.
pub(crate) fn no_namespace() -> Failure<'static> {
    Failure::new(Status::NO_NAMESPACE, "no namespace has this ID")
}

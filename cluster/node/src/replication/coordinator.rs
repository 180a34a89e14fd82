//! Coordinates the requests of this shard's clients over the replicas of their keys.
//!
//! ```text
//! write: gate -> plan -> append here, send to the others meanwhile   -> acks  -> reply
//! read:  gate -> plan -> own replica at once, digests of the others -> merge -> reply, read repair
//! ```
//! This file has what both begin with; `write.rs` and `read.rs` the rest of each, `operations.rs` carries out
//! the coordinator's decisions. A request that finds no room waits in `queue.rs`. Similar requests of one loop
//! iteration share a plan and its messages (`operations/batches.rs`).
//!
//! Invariant: the coordinator's decisions are carried out at the end of the loop iteration, never in the
//! middle of a request, so that replies find their connection. A write that was refused as not started was
//! neither appended here nor sent to another node.

mod current;
pub(crate) mod forward;
mod lanes;
pub(crate) mod operations;
mod order;
pub(super) mod queue;
mod read;
pub(super) mod reading_writes;
pub(crate) mod relay;
pub(crate) mod scan;
mod staleness;
pub(crate) mod timed;
mod writable;

pub(crate) mod write;

use std::rc::Rc;

use annulus_cluster::coordinator::plan::{Plan, PlanRequest, ReplicaSets, Routing};
use annulus_cluster::coordinator::{Defaults, OtherReplicas, Requirement, Scope};
use annulus_cluster::message::FORWARD_HOPS_MAX;
use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, PartitionId, Timestamp, Token};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Mutation;
use annulus_net::wire::fields::{Condition, Level};
use annulus_net::wire::operation::{Delete, Operation as Request, Put};
use annulus_net::wire::request::Refusal;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::answer::{Answer, Origin, PeerRequest};
use crate::context::local::ResolvedOperation;
use crate::context::mesh::REDIS_CHANGE;
use crate::context::reply::Target;
use crate::context::serving::RequestKind;
use crate::context::timing::Label;
use crate::context::truncation::HeldRequest;
use crate::context::{Context, TASKS_MAX};
use crate::health::abilities::{ANSWERS, STAMPS, STORES, TAKES_FORWARDS, TRUSTED};
use crate::metadata::namespaces::{Availability, Mode, Namespace, QuorumRule};
use crate::metrics::Stage;
use crate::replication::Replication;
use crate::replication::coordinator::current::ReadSet;
use crate::replication::coordinator::forward::{ForwardRequest, Route};
use crate::replication::gate::{self, Obstacle, waiting};
use crate::replication::linearizable::single;
use crate::replication::rebalance::split::is_any_splitting;
use crate::replication::truncation::coordinate_truncated;

/// The status with which a replica refuses a read that was planned with another topology. Reads have no
/// [`Reason`](annulus_cluster::message::Reason), and earlier releases treat this status like any other refusal.
pub(in crate::replication) const MISROUTED_READ: u16 = Status::EXPIRED.0;

/// A request that has not begun, because a window or a limit of this shard is full.
#[derive(Debug)]
struct NoRoom(Origin);

/// The nodes that a request is sent to, and how many of them must reply.
#[derive(Clone, Copy)]
struct Quorums<'a> {
    requirement: Requirement,
    /// The replicas that `requirement` applies to.
    replicas: &'a [NodeId],
    /// Replica sets with requirements of their own: first the other data centres, then the replicas that the
    /// partition moves to or from.
    others: &'a [OtherReplicas<'a>],
    /// How many of `others` are data centres.
    data_centres: usize,
    fallbacks: &'a [NodeId],
}

/// A get or a write that has passed the gate.
#[derive(Clone, Copy)]
struct AdmittedRequest<'a> {
    request: &'a Request<'a>,
    namespace: &'a Namespace,
    deadline: Instant,
    /// How often it was forwarded.
    hops: u8,
    /// If there is one, only another replica may run the request.
    obstacle: Option<Obstacle>,
}

/// A get or a write, with the replicas of its key.
#[derive(Clone, Copy)]
struct PlacedRequest<'a> {
    request: &'a Request<'a>,
    namespace: &'a Namespace,
    topology: &'a Rc<Topology>,
    partition: PartitionId,
    replicas: &'a [NodeId],
    scope: Scope,
    /// The node that the client sent it to.
    entry: NodeId,
    /// How often it was forwarded.
    hops: u8,
}

/// The replicas among which the request's consistency level must be met.
fn scope_of(namespace: &Namespace, request: &Request<'_>) -> Scope {
    let (level, default) = match request {
        Request::Get(get) => (get.level, namespace.r),
        Request::Put(put) => (put.options.level, namespace.w),
        Request::Delete(delete) => (delete.options.level, namespace.w),
    };
    Scope::of(if level == Level::Default { default.into() } else { level })
}

/// The node that has forwarded the request, or else this node.
fn entry_of(target: &Target<'_, '_>, own: NodeId) -> NodeId {
    match target {
        Target::Forward(_, from, _) | Target::Held(_, Origin::Forward { from, .. }) => from.node,
        _ => own,
    }
}

/// How many of the replicas must acknowledge the request.
fn requirement_of(defaults: &Defaults, request: &Request<'_>) -> Result<Requirement, Refusal> {
    match request {
        Request::Get(get) => Requirement::read(defaults, get.level, get.primary, get.flags),
        Request::Put(put) => {
            let it = &put.options;
            Requirement::write(defaults, it.level, it.primary, it.durable, it.flags)
        }
        Request::Delete(delete) => {
            let it = &delete.options;
            Requirement::write(defaults, it.level, it.primary, it.durable, it.flags)
        }
    }
}

/// Whether the request needs more than the immediate reply of a single replica.
#[inline]
fn needs_others(request: &Request<'_>) -> bool {
    let levels = match request {
        Request::Get(get) if get.max_staleness_ms > 0 => return true,
        Request::Get(get) => [get.level, get.primary, Level::Default],
        Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) => {
            [options.level, options.primary, options.durable]
        }
    };
    levels.iter().any(|level| matches!(level, Level::Count(2..)))
}

/// The actual number of replicas, and the namespace's defaults for requests that give no level.
pub(super) fn defaults<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    namespace: &Namespace,
    copies: u8,
) -> Defaults {
    let rule = QuorumRule::of(namespace);
    Defaults {
        n: namespace.n,
        copies,
        w: rule.replicas_needed(namespace.w, copies),
        r: rule.replicas_needed(namespace.r, copies),
        sloppy: namespace.availability == Availability::Ap,
        synced: cx.store.durability_window_ms() == 0,
    }
}

/// Whether the request depends on what the key holds.
fn is_conditional(request: &Request<'_>) -> bool {
    match request {
        Request::Get(_) => false,
        Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) => {
            options.condition != Condition::Always
        }
    }
}

/// Whether this node is alone, and the request needs no other.
#[inline]
fn is_single<D: Disk, R: Runtime>(cx: &Context<D, R>, request: &Request<'_>) -> bool {
    cx.network.topology.is_alone() && !needs_others(request)
}

/// Returns the obstacle, if there is one and another replica may run the request instead.
fn check_obstacles<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    kind: RequestKind,
    hops: u8,
) -> Result<Option<Obstacle>, Failure<'static>> {
    // A client that receives the refusal chooses another node. A node that has forwarded the request would not. A shard
    // that cannot store data may be unable to complete its start, and forwards its writes in any case.
    let may_forward =
        hops < FORWARD_HOPS_MAX && (hops > 0 || !cx.can(cx.network.topology.own(), STORES, None));
    match gate::may_serve(cx, kind).err() {
        Some(obstacle) if !(may_forward && obstacle.allows_forwarding()) => Err(obstacle.failure()),
        obstacle => Ok(obstacle),
    }
}

impl Replication {
    /// The other node that judges the condition of a request whose client has not chosen one: the key's first replica
    /// that answers. So of two clients that ask different nodes only one succeeds. Drivers send to that replica by
    /// themselves, and know better when it is behind.
    pub(crate) fn condition_coordinator<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        request: &Request<'_>,
    ) -> Option<Route> {
        if is_conditional(request) { self.first_replica(cx, request.token()) } else { None }
    }

    /// The first replica of the token that answers and whose clock lets it write, unless that is this node.
    pub(crate) fn first_replica<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        token: Token,
    ) -> Option<Route> {
        let topology = &cx.network.topology;
        if topology.is_alone() {
            return None;
        }
        let needed = TAKES_FORWARDS | TRUSTED | ANSWERS | STAMPS;
        let partition = token.partition(cx.map.partition_bits());
        let (routing, replicas) = (Routing::OrderedWrite, topology.replicas(partition));
        let request = PlanRequest { routing, replicas, hops: 0, is_fit: true };
        match writable::plan_append(cx, request, token, topology.own(), needed) {
            Plan::Forward(node) => Some(Route { node, partition }),
            Plan::Here | Plan::Unavailable => None,
        }
    }

    /// Sends an encoded Redis change to a replica of its key.
    ///
    /// # Errors
    /// The origin, if nothing was sent.
    pub(crate) fn forward_redis_change<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        to: Route,
        deadline: Instant,
        namespace: NamespaceId,
        body: Vec<u8>,
        origin: Origin,
    ) -> Result<(), Origin> {
        if cx.schema.resolve(namespace).is_some_and(|it| it.mode == Mode::Lww)
            && let Some(peer) = cx.network.peer_shard(to.node, to.partition)
        {
            cx.report_last_write(peer);
        }
        let request = ForwardRequest { opcode: REDIS_CHANGE, hops: 0, body };
        self.forwards.forward(cx, to, request, deadline, origin)
    }

    /// Lets a replica of the key coordinate the request.
    pub(crate) fn send_to<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        to: Route,
        deadline: Instant,
        hops: u8,
        request: &Request<'_>,
    ) {
        debug_assert_ne!(to.node, cx.network.topology.own(), "a node does not forward to itself");
        let mut body = cx.network.buffers.take();
        let context = order::forwarded_context(cx, request);
        let sent = context.as_ref().map_or(*request, |it| order::with_context(*request, it));
        body.reserve(sent.size());
        sent.for_any_receiver().encode(&mut body);
        let origin = cx.timings.defer(target, Stage::Replicas, Label::of(request));
        let request = ForwardRequest { opcode: request.opcode(), hops, body };
        if let Err(origin) = self.forwards.forward(cx, to, request, deadline, origin) {
            let what = "overloaded: cannot forward the request to a replica of the key";
            self.forwards.refuse_later(origin, Status::BUSY, what);
        }
    }

    /// An operation that another node forwarded; `hops` times in all.
    pub(in crate::replication) fn execute_forwarded<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        PeerRequest { from, id }: PeerRequest,
        deadline: Instant,
        hops: u8,
        operation: &Request<'_>,
    ) {
        let mut reply = (None, cx.network.buffers.take());
        let target = Target::Forward(&mut reply, from, id);
        if deadline <= cx.now {
            let failure = Failure::new(Status::EXPIRED, "the deadline had passed");
            target.answer(&Answer::Failure(failure));
        } else if cx.map.shard_of(operation.token()) != cx.map.own() {
            let failure = Failure::new(Status::UNAVAILABLE, "the key is on another shard");
            target.answer(&Answer::Failure(failure));
        } else {
            self.coordinate(cx, target, deadline, hops, operation);
        }
        let (status, body) = reply;
        if let Some(status) = status {
            cx.answer_forwarded(from, id, status, &body);
        }
        cx.network.buffers.recycle(body);
    }

    /// Every write at or below this timestamp is visible to a read of the key.
    fn as_of<D: Disk, R: Runtime>(&self, cx: &Context<D, R>, token: Token) -> Timestamp {
        match cx.network.topology.is_alone() {
            true => cx.store.complete_up_to(cx.wall),
            false => cx.as_of(&self.replica.tracking, token.partition(cx.map.partition_bits())),
        }
    }

    /// Coordinates an operation as a node of a cluster. `hops`: how often it was forwarded.
    pub(crate) fn coordinate<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        deadline: Instant,
        hops: u8,
        request: &Request<'_>,
    ) {
        let schema = Rc::clone(&cx.schema);
        let may_wait = |id| cx.holds_requests_for(id) || cx.is_truncation_announced(id);
        match schema.get(request.namespace()).filter(|it| !may_wait(it.id)) {
            Some(namespace) => self.coordinate_in(cx, target, deadline, hops, request, namespace),
            None => coordinate_truncated(self, cx, target, deadline, hops, request),
        }
    }

    /// The same, once the request has the ID under which it begins.
    #[inline]
    pub(in crate::replication) fn coordinate_in<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        deadline: Instant,
        hops: u8,
        request: &Request<'_>,
        namespace: &Namespace,
    ) {
        if cx.watched.quotas.may_limit(namespace.id) || !gate::is_open(cx) {
            return self.coordinate_with_checks(cx, target, deadline, hops, request, namespace);
        }
        cx.watched.usage.get_mut().enter(namespace.id);
        let admitted = &AdmittedRequest { request, namespace, deadline, hops, obstacle: None };
        self.begin_or_wait(cx, target, admitted);
    }

    /// The same, if a quota or the gate may stop the request.
    #[inline(never)]
    fn coordinate_with_checks<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        deadline: Instant,
        hops: u8,
        request: &Request<'_>,
        namespace: &Namespace,
    ) {
        let target = match cx.watched.quotas.may_limit(namespace.id) {
            true => super::tombstones::admit(cx, target, deadline, hops, request),
            false => Some(target),
        };
        let Some(target) = target else { return };
        cx.watched.usage.get_mut().enter(namespace.id);
        let passed = match gate::is_open(cx) {
            true => Some((target, None)),
            false => self.pass_gate(cx, target, deadline, hops, request),
        };
        let Some((target, obstacle)) = passed else { return };
        let admitted = &AdmittedRequest { request, namespace, deadline, hops, obstacle };
        self.begin_or_wait(cx, target, admitted);
    }

    /// Continues with a request that has just passed the gate.
    #[inline(always)]
    fn begin_or_wait<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        admitted: &AdmittedRequest<'_>,
    ) {
        let AdmittedRequest { request, deadline, hops, .. } = *admitted;
        if hops == 0 {
            cx.watched.hot.note(cx.now, cx.map.partition_bits(), request);
        }
        let outcome = match queue::is_behind_others(&self.operations.queue, cx, request) {
            true => Err(NoRoom(target.defer())),
            false => self.try_begin(cx, target, admitted),
        };
        if let Err(NoRoom(origin)) = outcome {
            queue::wait(self, cx, origin, deadline, hops, request);
        }
    }

    /// Begins, forwards or refuses a request that has passed the gate.
    #[inline(always)]
    fn try_begin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        admitted: &AdmittedRequest<'_>,
    ) -> Result<(), NoRoom> {
        let AdmittedRequest { request, namespace, deadline, .. } = *admitted;
        if !matches!(request, Request::Get(_)) && cx.store.has_write_backlog() {
            return self.try_begin_as_planned(cx, target, admitted);
        }
        // Fast path of a single node.
        if namespace.mode == Mode::Lww && is_single(cx, request) {
            cx.execute_single_replica(target, deadline, request);
            return Ok(());
        }
        self.try_begin_replicated(cx, target, admitted)
    }

    #[inline(never)]
    fn try_begin_replicated<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        admitted: &AdmittedRequest<'_>,
    ) -> Result<(), NoRoom> {
        let AdmittedRequest { request, namespace, deadline, hops, obstacle } = *admitted;
        let target = match obstacle {
            None => self.join_batch(cx, target, deadline, hops, request, namespace),
            Some(_) => Some(target),
        };
        let Some(target) = target else { return Ok(()) };
        self.try_begin_as_planned(cx, target, admitted)
    }

    #[inline(never)]
    fn try_begin_as_planned<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        admitted: &AdmittedRequest<'_>,
    ) -> Result<(), NoRoom> {
        let AdmittedRequest { request, namespace, deadline, hops, obstacle } = *admitted;
        // Such a write waits, unless another replica coordinates it.
        let is_backlogged = !matches!(request, Request::Get(_)) && cx.store.has_write_backlog();
        let target = match namespace.mode == Mode::Linearizable
            && is_single(cx, request)
            && !is_backlogged
        {
            true => single::execute(&mut self.keys, cx, target, deadline, request),
            false => Some(target),
        };
        let Some(target) = target else { return Ok(()) };
        let topology = &Rc::clone(&cx.network.topology);
        let partition = request.token().partition(cx.map.partition_bits());
        let replicas = topology.replicas(partition);
        let routing = match (namespace.mode, request) {
            (Mode::Linearizable, Request::Get(_)) => Routing::LinearizableGet,
            (Mode::Linearizable, _) => Routing::OrderedWrite,
            (Mode::Lww | Mode::Siblings, _) => Routing::Quorum {
                scope: scope_of(namespace, request),
                entry: entry_of(&target, topology.own()),
            },
        };
        let is_fit = obstacle.is_none() && self.has_data_for(cx, request, namespace, partition);
        let planned = PlanRequest { routing, replicas, hops, is_fit };
        let sender = entry_of(&target, topology.own());
        let plan = match writable::plan_request(cx, request, namespace, planned, sender) {
            Ok(plan) => plan,
            Err(failure) => {
                cx.refuse(target, failure);
                return Ok(());
            }
        };
        if namespace.mode == Mode::Siblings
            && hops == 0
            && let Some(puts) = order::puts_to_cover(cx, &target, request, plan)
        {
            if cx.tasks.len() >= TASKS_MAX / 2 {
                return Err(NoRoom(target.defer()));
            }
            self.begin_ordered_delete(cx, target, deadline, request, puts);
            return Ok(());
        }
        match (plan, routing) {
            (Plan::Here, _) if is_backlogged => return Err(NoRoom(target.defer())),
            (Plan::Here, Routing::Quorum { scope, entry }) => {
                let placed = PlacedRequest {
                    request,
                    namespace,
                    topology,
                    partition,
                    replicas,
                    scope,
                    entry,
                    hops,
                };
                return self.run_on_quorums(cx, target, deadline, placed);
            }
            (Plan::Here, _)
                if self.operations.would_miss_deadline(cx, deadline)
                    || !self.keys.has_room(cx.health(), request) =>
            {
                return Err(NoRoom(target.defer()));
            }
            (Plan::Here, _) => {
                self.keys.propose(
                    cx,
                    &self.replica,
                    target,
                    deadline,
                    request,
                    namespace,
                    replicas,
                );
            }
            (Plan::Forward(node), _) => {
                self.send_to(cx, target, Route { node, partition }, deadline, hops, request);
            }
            (Plan::Unavailable, _) => {
                let what = match namespace.mode {
                    Mode::Linearizable => "no up-to-date replica of the key is reachable",
                    Mode::Lww | Mode::Siblings => {
                        "no replica of the key can accept writes now; retry"
                    }
                };
                let failure = Failure::new(Status::UNAVAILABLE, what).retry_after(100);
                cx.refuse(target, obstacle.map_or(failure, Obstacle::failure));
            }
        }
        Ok(())
    }

    /// Returns the target unless the request waits or is refused. With an obstacle, only another replica may run it.
    #[cold]
    fn pass_gate<'r, 's, D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'r, 's>,
        deadline: Instant,
        hops: u8,
        request: &Request<'_>,
    ) -> Option<(Target<'r, 's>, Option<Obstacle>)> {
        let (kind, token) = (RequestKind::of_operation(request), request.token());
        if waiting::must_wait(cx, kind, token, hops) {
            let (namespace, opcode, body) =
                (request.namespace(), request.opcode(), request.to_pieces());
            let held = HeldRequest::of_client(target.defer(), deadline, namespace, opcode, body);
            waiting::wait(cx, &mut self.forwards, kind, token, held);
            return None;
        }
        match check_obstacles(cx, kind, hops) {
            Ok(obstacle) => Some((target, obstacle)),
            Err(failure) => {
                cx.refuse(target, failure);
                None
            }
        }
    }

    /// Whether this node's data of the partition allows it to run the request.
    #[inline]
    fn has_data_for<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        request: &Request<'_>,
        namespace: &Namespace,
        partition: PartitionId,
    ) -> bool {
        match (namespace.mode, request) {
            (Mode::Linearizable, _) => {
                cx.store.is_founded(partition) && !cx.store.is_unknown(request.token())
            }
            (_, Request::Get(_)) => true,
            // A replica that may lack its own writes must not write a version vector that covers them.
            (Mode::Siblings, _)
                if !self.sequences.may_write_siblings(cx, &self.replica.tracking, partition) =>
            {
                false
            }
            _ => super::feed::may_stamp(self, cx, &namespace.name, partition),
        }
    }

    /// Runs a get or a write at its consistency level, with this node as the coordinator.
    #[inline]
    fn run_on_quorums<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        deadline: Instant,
        placed: PlacedRequest<'_>,
    ) -> Result<(), NoRoom> {
        let refuse = |cx: &Context<D, R>, target: Target<'_, '_>, failure: Failure<'_>| {
            cx.refuse(target, failure);
            Ok(())
        };
        let PlacedRequest {
            request, namespace, topology, partition, replicas, scope, entry, ..
        } = placed;
        let needed = |replicas: &[NodeId]| {
            let copies = u8::try_from(replicas.len()).unwrap_or(u8::MAX);
            requirement_of(&defaults(cx, namespace, copies), request)
        };
        let sets = ReplicaSets::new(topology, replicas, scope, entry);
        let requirement = match needed(sets.first()) {
            Ok(requirement) => requirement,
            Err(refusal) => return refuse(cx, target, refusal.into()),
        };
        let moving = topology.other_replicas(partition).filter(|_| self.moves.rules.writes_to_both);
        let uses_fallbacks = requirement.sloppy
            && topology.nodes().len() > replicas.len()
            && !is_any_splitting(cx, replicas)
            && !is_any_splitting(cx, moving.unwrap_or_default());
        let fallbacks = match uses_fallbacks {
            true => self.fallbacks.of(topology, partition, scope),
            false => &[],
        };
        // Each data centre may need a quorum of its own, and while the partition moves a write needs as
        // many acknowledgements from its other replica set.
        let moving = moving.filter(|_| !matches!(request, Request::Get(_)));
        let moving = moving.map(|replicas| ReplicaSets::new(topology, replicas, scope, entry));
        let far = sets.others().iter().map(Vec::as_slice);
        let mut others = Vec::new();
        for replicas in far.chain(moving.iter().flat_map(ReplicaSets::iter)) {
            match needed(replicas) {
                Ok(requirement) => others.push(OtherReplicas { replicas, requirement }),
                Err(refusal) => return refuse(cx, target, refusal.into()),
            }
        }
        let (own, data_centres) = (topology.own(), sets.others().len());
        let quorums = Quorums {
            requirement,
            replicas: sets.first(),
            others: &others,
            data_centres,
            fallbacks,
        };
        let write = match cx.resolve_operation(request) {
            Ok(ResolvedOperation::Read(get)) => {
                let set = ReadSet::of_get(cx, namespace, &quorums, get.token);
                let quorums = set.as_ref().map_or(quorums, |set| set.restrict(quorums));
                let alone = requirement.needed() <= 1
                    && others.is_empty()
                    && replicas.contains(&own)
                    && set.is_none();
                if alone && get.max_staleness_ms == 0 && !cx.lacks_data_of(partition, get.namespace)
                {
                    cx.get(target, deadline, get, self.as_of(cx, get.token));
                    return Ok(());
                }
                let Replication { operations, replica, forwards, .. } = self;
                let leader = operations
                    .read_replicas(cx, replica, forwards, target, deadline, get, quorums)?;
                if let Some(op) = leader.filter(|_| set.is_none() && !alone) {
                    operations.batches.open(cx, op, deadline, &placed, &quorums);
                }
                return Ok(());
            }
            Ok(ResolvedOperation::Write(write)) => write,
            Err(failure) => return refuse(cx, target, failure),
        };
        if replicas == [own] && fallbacks.is_empty() && others.is_empty() {
            cx.write(target, deadline, &write);
            return Ok(());
        }
        let (mutation, context) = match cx.mutation(&write) {
            Ok(mutation) => mutation,
            Err(failure) => return refuse(cx, target, failure),
        };
        let mutation = Mutation { context: context.as_ref(), ..mutation };
        let (operations, replica) = (&mut self.operations, &mut self.replica);
        let flags = write.options.flags;
        let leader =
            operations.write_replicas(cx, replica, target, deadline, &mutation, quorums, flags)?;
        // A relay carries one record.
        if let Some(op) = leader.filter(|_| !replicas.iter().any(|it| cx.health().is_far(*it))) {
            operations.batches.open(cx, op, deadline, &placed, &quorums);
        }
        Ok(())
    }
}

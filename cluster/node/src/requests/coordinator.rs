//! Coordinates the requests of this shard's clients over the replicas of their keys.
//!
//! ```text
//! write: admit -> plan -> append here, send to the others meanwhile   -> acks  -> reply
//! read:  admit -> plan -> own replica at once, digests of the others -> merge -> reply, read repair
//! ```
//! This file has what both begin with; `quorum/write.rs` and `quorum/read.rs` have the rest, and `quorum.rs` carries out
//! the coordinator's decisions. `begin_request` lists the steps of a request. Similar requests of one loop
//! iteration share a plan and its messages (`quorum/batches.rs`).
//!
//! Invariant: the coordinator's decisions are carried out at the end of the loop iteration, never in the
//! middle of a request, so that replies find their connection. A write that was refused as not started was
//! neither appended here nor sent to another node.

pub(super) mod current;
mod delete_all;
mod order;
mod routing;

use std::rc::Rc;

use annulus_cluster::coordinator::plan::{Plan, PlanRequest, ReplicaSets, Routing};
use annulus_cluster::coordinator::{OtherReplicas, Requirement, Scope};
use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, PartitionId, Timestamp, Token};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Mutation;
use annulus_net::wire::fields::Level;
use annulus_net::wire::operation::{Delete, Operation as Request, Put};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::Replication;
use crate::accounting::timing::Label;
use crate::context::Context;
use crate::context::local::ResolvedOperation;
use crate::context::wait_queue::{Attempt, Blocked, WaitReason};
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::mesh::EXTENSION_WRITE;
use crate::delivery::reply::Target;
use crate::forward::{ForwardRequest, Route};
use crate::health::abilities::{ANSWERS, PRESENT, STAMPS, TAKES_FORWARDS, TRUSTED};
use crate::membership::rebalance::split::is_any_splitting;
use crate::metadata::namespaces::{Mode, Namespace};
use crate::metrics::Stage;
use crate::requests::admission::admit::{self, DataRequest, Verdict};
use crate::requests::admission::gate::Obstacle;
use crate::requests::conditions;
use crate::requests::coordinator::current::ReadSet;
use crate::requests::levels::{defaults, is_conditional, needs_others, requirement_in, scope_of};
use crate::requests::linearizable::{derived, single};

/// The nodes that a request is sent to, and how many of them must reply.
#[derive(Clone, Copy)]
pub(crate) struct QuorumPlan<'a> {
    pub(super) requirement: Requirement,
    /// The replicas that `requirement` applies to.
    pub(super) replicas: &'a [NodeId],
    /// Replica sets with requirements of their own: first the other data centres, then the replicas that the
    /// partition moves to or from.
    pub(super) others: &'a [OtherReplicas<'a>],
    /// How many of `others` consist of present replicas, and not of those of a move.
    pub(super) data_centres: usize,
    pub(super) fallbacks: &'a [NodeId],
}

/// A get or a write, with the replicas of its key.
#[derive(Clone, Copy)]
pub(crate) struct PlacedRequest<'a> {
    pub(super) request: &'a Request<'a>,
    pub(super) namespace: &'a Namespace,
    pub(super) topology: &'a Rc<Topology>,
    pub(super) partition: PartitionId,
    pub(super) replicas: &'a [NodeId],
    pub(super) scope: Scope,
    /// The node that the client sent it to.
    pub(super) entry: NodeId,
    /// How often it was forwarded.
    pub(super) hops: u8,
}

impl<'a> PlacedRequest<'a> {
    /// The request as it is forwarded to `node`, which takes this node for its entry. If neither is in the client's
    /// data centre, only the consistency level `each` includes that data centre.
    #[inline]
    fn request_for(&self, node: NodeId) -> Request<'a> {
        let PlacedRequest { topology, replicas, scope, entry, .. } = *self;
        let mut request = *self.request;
        if !scope.includes(topology, replicas, entry, node)
            && !topology.is_near(entry)
            && let Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) =
                &mut request
        {
            options.level = Level::Each;
        }
        request
    }
}

/// The node that has forwarded the request, or else this node.
fn entry_of(target: &Target<'_, '_>, own: NodeId) -> NodeId {
    match target {
        Target::Forward(_, from, _) | Target::Held(_, Origin::Forward { from, .. }) => from.node,
        _ => own,
    }
}

/// Whether this node is alone, and the request needs no other.
#[inline]
fn is_single<D: Disk, R: Runtime>(cx: &Context<D, R>, request: &Request<'_>) -> bool {
    cx.network.topology.is_alone() && !needs_others(request)
}

/// Carries out a verdict by which a get or a write does not begin.
#[inline(never)]
fn turn_away<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    target: Target<'_, '_>,
    namespace: Option<&Namespace>,
    verdict: Verdict,
) -> Result<(), Blocked> {
    match namespace {
        Some(namespace) => cx.watched.usage.get_mut().enter(namespace.id),
        None => cx.watched.usage.get_mut().leave(),
    }
    match verdict {
        Verdict::Begin(_) => unreachable!("a request begins only in a known namespace"),
        Verdict::Wait(reason) => return Err(Blocked(target.defer(), reason)),
        Verdict::Refuse(failure) => cx.refuse(target, failure),
        Verdict::OverQuota(account) => target.answer(&Answer::Failure(account.refuse_tombstone())),
    }
    Ok(())
}

const DAMAGED: &str = "the key lies in damaged data, and no other node has a copy; restore a backup, or accept the \
    loss with `annulus recover --force`";
const ISOLATED: &str = "this node receives nothing from the other nodes; use another node";
const NO_SECOND_NODE: &str = "cannot write: no second node is reachable, and the cluster may remove this one \
    automatically; use another node, or give the namespace itself the level `--w one`";

/// Whether the reply of one replica is too little for a request.
#[cold]
fn needs_peer<D: Disk, R: Runtime>(cx: &Context<D, R>, placed: &PlacedRequest<'_>) -> bool {
    let PlacedRequest { request, namespace, topology, replicas, scope, entry, .. } = *placed;
    let copies = u8::try_from(ReplicaSets::new(topology, replicas, scope, entry).first().len())
        .unwrap_or(u8::MAX);
    requirement_in(scope, &defaults(cx, namespace, copies), request)
        .is_ok_and(|it| it.needed() > 1 || (namespace.mode == Mode::Linearizable && copies > 1))
}

fn no_replica(mode: Mode) -> Failure<'static> {
    let what = match mode {
        Mode::Linearizable => "no up-to-date replica of the key is reachable; see `annulus status`",
        Mode::Lww | Mode::Siblings => "no replica of the key can accept writes now; retry",
    };
    Failure::new(Status::UNAVAILABLE, what).retry_after(100)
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
        if is_conditional(request) {
            self.first_replica(cx, request.namespace(), request.token())
        } else {
            None
        }
    }

    /// The first replica of the token that answers and whose clock lets it write, unless that is this node.
    pub(crate) fn first_replica<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        namespace: NamespaceId,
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
        let mut plan = routing::plan_append(cx, request, token, topology.own(), needed);
        // In other modes, two replicas could both find a condition true.
        if cx.health().is_any_late(cx.now)
            && cx.namespace(namespace).is_ok_and(|it| it.mode == Mode::Linearizable)
        {
            plan = routing::avoid_late(cx, plan, request, token);
        }
        match plan {
            Plan::Forward(node) => Some(Route { node, partition }),
            Plan::Here | Plan::Unavailable => None,
        }
    }

    /// Sends a write that a port has encoded to that port on a replica of its key.
    ///
    /// # Errors
    /// The origin, if nothing was sent.
    pub(crate) fn forward_extension_write<D: Disk, R: Runtime>(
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
        let request = ForwardRequest { opcode: EXTENSION_WRITE, hops: 0, body };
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
            cx.refuse_later(origin, Failure::new(Status::BUSY, what));
        }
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
        let mut attempt = Attempt::new(cx.now, request.namespace(), deadline, hops);
        if let Err(blocked) = self.begin_request(cx, target, &mut attempt, request) {
            admit::wait(cx, DataRequest::Key(request), attempt, blocked);
        }
    }

    /// One attempt of the same: all steps of a get or a write, until it has begun or is answered.
    #[inline(always)]
    pub(super) fn begin_request<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        attempt: &mut Attempt,
        request: &Request<'_>,
    ) -> Result<(), Blocked> {
        let (schema, Attempt { deadline, hops, .. }) = (Rc::clone(&cx.schema), *attempt);

        // 1. Admit.
        let renamed;
        let (request, namespace, obstacle) = match schema.get(attempt.namespace) {
            Some(namespace) if admit::is_clear(cx, attempt) => (request, namespace, None),
            _ => {
                let forwarder = target.forwarder(cx.network.topology.own());
                let verdict = admit::admit(cx, DataRequest::Key(request), attempt, forwarder);
                let namespace = schema.resolve(attempt.namespace);
                let (&Verdict::Begin(obstacle), Some(namespace)) = (&verdict, namespace) else {
                    return turn_away(cx, target, namespace, verdict);
                };
                renamed = request.with_namespace(attempt.namespace);
                (&renamed, namespace, obstacle)
            }
        };
        cx.watched.usage.get_mut().enter(namespace.id);
        if !std::mem::replace(&mut attempt.is_counted, true) {
            cx.watched.hot.note(cx.now, cx.map.partition_bits(), request);
        }

        if let Request::Put(put) = request
            && put.delta().is_some()
            && let Err(failure) = derived::check_add(cx, namespace.mode, put.options.once)
        {
            cx.refuse(target, failure);
            return Ok(());
        }

        if let Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) = request
            && let Err(refusal) = conditions::check(cx, namespace, options)
        {
            cx.refuse(target, refusal.failure());
            return Ok(());
        }

        // 2. Skip the plan on a single node, or share that of an open batch.
        let has_room = self.quorums.has_local_room(cx, request, namespace.mode, deadline);
        let target = match namespace.mode {
            _ if !has_room || obstacle.is_some() => Some(target),
            Mode::Lww if is_single(cx, request) => {
                cx.execute_single_replica(target, deadline, request);
                None
            }
            Mode::Lww => self.join_batch(cx, target, deadline, hops, request, namespace),
            Mode::Linearizable if is_single(cx, request) => {
                single::execute(&mut self.paxos, cx, target, deadline, request)
            }
            Mode::Linearizable | Mode::Siblings => Some(target),
        };
        let Some(target) = target else { return Ok(()) };

        // 3. Choose the node that runs it.
        let topology = &Rc::clone(&cx.network.topology);
        let partition = request.token().partition(cx.map.partition_bits());
        let (replicas, entry) = (topology.replicas(partition), entry_of(&target, topology.own()));
        let scope = if namespace.mode == Mode::Linearizable {
            Scope::All
        } else {
            scope_of(namespace, request)
        };
        let placed = &PlacedRequest {
            request,
            namespace,
            topology,
            partition,
            replicas,
            scope,
            entry,
            hops,
        };
        let is_fit = obstacle.is_none() && self.has_data_for(cx, request, namespace, partition);
        match routing::plan_request(cx, placed, is_fit) {
            Err(failure) => cx.refuse(target, failure),
            Ok(Plan::Unavailable)
                if topology.is_alone() && cx.store.is_unknown(request.token()) =>
            {
                cx.refuse(target, Failure::new(Status::CORRUPT, DAMAGED))
            }
            Ok(Plan::Unavailable) => {
                cx.refuse(target, obstacle.map_or(no_replica(namespace.mode), Obstacle::failure))
            }
            // Only a driver can turn to another node.
            Ok(plan)
                if cx.network.peers.is_isolated()
                    && matches!(target, Target::Connection(..) | Target::Batch(..))
                    && (plan != Plan::Here || needs_peer(cx, placed)) =>
            {
                cx.refuse(target, Failure::new(Status::UNAVAILABLE, ISOLATED))
            }
            Ok(_) if delete_all::is_needed(placed) => {
                return self.begin_delete_all(cx, target, deadline, placed);
            }

            // 4. Run it there, or here by consensus or by quorums.
            Ok(Plan::Forward(node)) => {
                let request = &placed.request_for(node);
                self.send_to(cx, target, Route { node, partition }, deadline, hops, request)
            }
            Ok(Plan::Here) if !has_room => return Err(Blocked::no_room(target)),
            Ok(Plan::Here) if namespace.mode == Mode::Linearizable => {
                let Replication { quorums, paxos, replica, .. } = self;
                if quorums.would_miss_deadline(cx, deadline)
                    || !paxos.has_room(cx.health(), request)
                {
                    return Err(Blocked::no_room(target));
                }
                if routing::awaits_proposer(cx, placed) {
                    return Err(Blocked(target.defer(), WaitReason::Proposer));
                }
                paxos.propose(cx, replica, target, deadline, request, namespace, replicas);
            }
            Ok(Plan::Here) => return self.run_on_quorums(cx, target, deadline, placed),
        }
        Ok(())
    }

    /// Whether this node's data of the partition allows it to run the request.
    #[inline]
    pub(super) fn has_data_for<D: Disk, R: Runtime>(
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
    #[inline(never)]
    fn run_on_quorums<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        deadline: Instant,
        placed: &PlacedRequest<'_>,
    ) -> Result<(), Blocked> {
        let refuse = |cx: &Context<D, R>, target: Target<'_, '_>, failure: Failure<'_>| {
            cx.refuse(target, failure);
            Ok(())
        };
        let PlacedRequest {
            request, namespace, topology, partition, replicas, scope, entry, ..
        } = *placed;
        let needed = |replicas: &[NodeId]| {
            let copies = u8::try_from(replicas.len()).unwrap_or(u8::MAX);
            requirement_in(scope, &defaults(cx, namespace, copies), request)
        };
        let sets = ReplicaSets::new(topology, replicas, scope, entry);
        let mut requirement = match needed(sets.first()) {
            Ok(requirement) => requirement,
            Err(refusal) => return refuse(cx, target, refusal.into()),
        };
        let needs_second_node = requirement.needed() < 2
            && !matches!(request, Request::Get(_))
            && self.absent.sole_copies.needs_second_node();
        if needs_second_node {
            // Any node may have the second copy. The first still needs a replica.
            requirement = Requirement { n: requirement.n.max(2), sloppy: true, ..requirement };
        }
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
        let (own, mut data_centres) = (topology.own(), sets.others().len());
        if needs_second_node {
            let is_present = |node: &NodeId| *node != own && cx.can(*node, PRESENT, None);
            if cx.network.peers.is_isolated() || !replicas.iter().chain(fallbacks).any(is_present) {
                return refuse(cx, target, Failure::new(Status::UNAVAILABLE, NO_SECOND_NODE));
            }
            let requirement = Requirement { total: 2, ..requirement };
            others.insert(0, OtherReplicas { replicas, requirement });
            data_centres += 1;
        }
        let plan = QuorumPlan {
            requirement,
            replicas: sets.first(),
            others: &others,
            data_centres,
            fallbacks,
        };
        let write = match cx.resolve_operation(request) {
            Ok(ResolvedOperation::Read(get)) => {
                let set = ReadSet::of_get(cx, namespace, &plan, get.token);
                let plan = set.as_ref().map_or(plan, |set| set.restrict(plan));
                let alone = requirement.needed() <= 1
                    && others.is_empty()
                    && replicas.contains(&own)
                    && set.is_none();
                if alone
                    && get.max_staleness_ms == 0
                    && !cx.lacks_data_of(partition, get.namespace)
                    && !(replicas.len() > 1 && cx.store.may_be_unreadable(get.token))
                {
                    cx.get(target, deadline, get, self.as_of(cx, get.token));
                    return Ok(());
                }
                let Replication { quorums, replica, .. } = self;
                let leader = quorums.read_replicas(cx, replica, target, deadline, get, plan)?;
                if let Some(op) = leader.filter(|_| set.is_none() && !alone) {
                    quorums.open_batch(cx, op, deadline, placed, &plan);
                }
                return Ok(());
            }
            Ok(ResolvedOperation::Write(write)) => write,
            Err(failure) => return refuse(cx, target, failure),
        };
        let is_only_replica = replicas == [own] && others.is_empty();
        if !is_only_replica && conditions::needs_only_replica(cx, namespace.mode, write.options) {
            return refuse(cx, target, conditions::replica_unavailable());
        }
        if is_only_replica && fallbacks.is_empty() {
            cx.write(target, deadline, &write);
            return Ok(());
        }
        let (mutation, context) = match cx.mutation(&write) {
            Ok(mutation) => mutation,
            Err(failure) => return refuse(cx, target, failure),
        };
        let mutation = Mutation { context: context.as_ref(), ..mutation };
        let (quorums, replica) = (&mut self.quorums, &mut self.replica);
        let flags = write.options.flags;
        let leader =
            quorums.write_replicas(cx, replica, target, deadline, &mutation, plan, flags)?;
        // A relay carries one record.
        if let Some(op) = leader.filter(|_| !replicas.iter().any(|it| cx.health().is_far(*it))) {
            quorums.open_batch(cx, op, deadline, placed, &plan);
        }
        Ok(())
    }
}

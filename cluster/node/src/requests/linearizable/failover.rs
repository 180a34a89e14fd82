//! Passes operations to another replica when this node's disk stalls, fails or fills after they have begun.
//!
//! A proposer needs its own disk, so these operations would fail although the other replicas are a majority. They are
//! forwarded. A write that has waited long returns to its sender as `BUSY` instead, because its client may have given up.
//! Drivers, and ports that retry for their clients, then send it again, and `coordinator/routing.rs` chooses another replica.
//!
//! A read that meets the writes of another replica is passed on too.
//!
//! Invariant: only an operation that has ended as not started is passed on. A connection has one unanswered write per
//! linearizable key, so this changes no order.

use annulus_cluster::NodeId;
use annulus_cluster::linearizable::{Expect, Goal};
use annulus_cluster::message::FORWARD_HOPS_MAX;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Timestamp, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{Condition, Level, OperationFlags, Version};
use annulus_net::wire::operation::{Delete, Get, Operation as Request, Put, WriteOptions};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::responder::Responder;
use crate::delivery::answer::Origin;
use crate::delivery::reply::WITHDRAWN;
use crate::forward::{ForwardRequest, Forwards, Route};
use crate::health::abilities::{
    ANSWERS, STORES, STORES_PROMPTLY, TAKES_FORWARDS, TIMELY, UNSTALLED,
};
use crate::replica::Replica;
use crate::requests::linearizable::operation::{Derived, Operation};
use crate::requests::linearizable::{Paxos, Slot};
use crate::timeouts::{LOG_LATE_NANOS_MIN, LONG_PAUSE_NANOS_MIN, STALLED_NANOS, SWEEP_NANOS};

impl Paxos {
    /// Forwards a read whose replicas disagree to the replica that keeps writing its key, where the next round answers it.
    /// Here it would need a ballot, and the two would overrule each other. Across data centres, that is always the
    /// key's usual proposer. Returns whether the read was forwarded.
    #[inline]
    pub(super) fn pass_to_writer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        forwards: &mut Forwards,
        slot: Slot,
    ) -> bool {
        let operation = &mut self.operations[slot];
        if operation.machine.goal() != Goal::Read || !is_first_hop(operation) || !cx.may_hedge() {
            return false;
        }
        let (token, needed) =
            (operation.token, STORES_PROMPTLY | TAKES_FORWARDS | ANSWERS | TIMELY);
        let partition = token.partition(cx.map.partition_bits());
        let (own, replicas) = (operation.own, cx.network.topology.replicas(partition));
        let is_able = |node: &NodeId| *node == own || cx.can(*node, needed, Some(token));
        let writer = if cx.is_consensus_distant(replicas) {
            replicas.iter().copied().find(is_able)
        } else {
            let writer = self
                .promises
                .borrow()
                .reserved_for(operation.key_token, Timestamp::new(cx.wall, 0));
            writer.filter(|it| cx.network.topology.is_near(*it) && is_able(it))
        };
        let Some(node) = writer.filter(|it| *it != own) else { return false };
        forward(cx, forwards, operation, Route { node, partition }, 0);
        if operation.origin.is_none() {
            operation.drive(|machine, out| machine.withdraw(out));
        }
        operation.origin.is_none()
    }

    /// Ends the operations that wait for a stalled disk, if another replica can run them.
    #[inline]
    pub(super) fn withdraw_stalled<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        clients: &mut impl Responder,
    ) {
        if (cx.writes.is_late || !cx.network.peers.all_report(UNSTALLED))
            && cx.now.nanos_since(self.stalls_searched_at) >= SWEEP_NANOS
        {
            let age_nanos = if cx.writes.is_late { LOG_LATE_NANOS_MIN } else { STALLED_NANOS };
            let time = Instant(cx.now.0.saturating_sub(age_nanos));
            // Batched writes become operations first.
            self.write_batches.withdraw_begun_before(time);
            self.turn_write_batches(cx, replica, clients);
            self.withdraw_begun_before(cx, time);
        }
    }

    #[cold]
    fn withdraw_begun_before<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, time: Instant) {
        self.stalls_searched_at = cx.now;
        for slot in self.operations.occupied() {
            let operation = &self.operations[slot];
            if operation.began < time && substitute(cx, operation).is_some() {
                self.operations.drive(slot, |machine, out| machine.withdraw(out));
            }
        }
    }
}

/// Takes over the reply to an operation that was not started, if this replica is broken and another one works.
#[cold]
pub(super) fn pass_on<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    forwards: &mut Forwards,
    operation: &mut Operation,
) {
    let Some(route) = substitute(cx, operation) else { return };
    // After the last hop, the receiver runs the request itself. Only a first hop is hedged.
    let hops = if is_held_up(cx, operation) { 0 } else { FORWARD_HOPS_MAX - 1 };
    if operation.write.is_some()
        && cx.now.nanos_since(operation.began) >= LONG_PAUSE_NANOS_MIN
        && let Some(origin) = operation.origin.take()
    {
        return cx.refuse_later(origin, Failure::new(Status::BUSY, WITHDRAWN));
    }
    forward(cx, forwards, operation, route, hops);
}

/// The operation keeps its origin only if nothing was sent.
#[inline(never)]
fn forward<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    forwards: &mut Forwards,
    operation: &mut Operation,
    route: Route,
    hops: u8,
) {
    let Some(origin) = operation.origin.take() else { return };
    let (request, mut body) = (request_of(operation), cx.network.buffers.take());
    request.for_any_receiver().encode(&mut body);

    let request = ForwardRequest { opcode: request.opcode(), hops, body };
    operation.origin =
        forwards.forward(cx, route, request, operation.machine.deadline(), origin).err();
}

/// Whether the own log is late for a repeatable operation that no node hedges yet.
fn is_held_up<D: Disk, R: Runtime>(cx: &Context<D, R>, operation: &Operation) -> bool {
    cx.writes.is_late
        && matches!(operation.machine.goal(), Goal::Read | Goal::Write(_, Some(_)))
        && is_first_hop(operation)
}

/// Whether the operation was not forwarded to this node, and is not the hedge of a forwarded one.
fn is_first_hop(operation: &Operation) -> bool {
    !matches!(operation.origin, Some(Origin::Forward { .. } | Origin::Task(_)))
}

/// If this replica of the key is broken: the one that takes over.
fn substitute<D: Disk, R: Runtime>(cx: &Context<D, R>, operation: &Operation) -> Option<Route> {
    let (topology, own) = (&cx.network.topology, operation.own);
    let is_reported = !cx.can(own, STORES, Some(operation.token));

    let partition = operation.token.partition(topology.partition_bits());
    let replicas = topology.replicas(partition);
    if !is_reported && !operation.has_read_failed {
        let node = is_held_up(cx, operation)
            .then(|| cx.best(replicas, STORES | TIMELY, operation.token))??;
        return topology.is_near(node).then_some(Route { node, partition });
    }
    // Other nodes do not learn of a failed read. Skipping the earlier replicas prevents a cycle.
    let first = replicas.iter().position(|node| is_reported || *node == own)?;
    let node = cx.best(&replicas[first..], STORES, operation.token)?;
    Some(Route { node, partition })
}

/// The request that has the same effect as a client's operation.
fn request_of(operation: &Operation) -> Request<'_> {
    let Operation { token, namespace, version_only, .. } = *operation;
    let flags = OperationFlags::default()
        .with_if(operation.machine.is_repeated(), OperationFlags::REPEATED)
        .with_if(version_only, OperationFlags::VERSION_ONLY)
        .with_if(
            Token::of_hashed(namespace, operation.key()) == Some(token),
            OperationFlags::HASHED,
        )
        .with_if(operation.trace.is_some(), OperationFlags::TRACE);
    let level = match operation.machine.needed() {
        0 => Level::Quorum,
        needed => Level::Count(u8::try_from(needed).expect("it comes from a consistency level")),
    };
    let (key, value) = operation.request.split_at(operation.key_size);
    let (Goal::Write(expect, once), Some(write)) = (operation.machine.goal(), operation.write)
    else {
        let primary = Level::Default;
        return Request::Get(Get {
            token,
            namespace,
            key,
            level,
            primary,
            max_staleness_ms: 0,
            flags,
        });
    };
    let (expect, flags, value, expiry) = match &operation.derived {
        None => (expect, flags, value, write.expiry),
        Some(Derived::Changes(expect)) => (*expect, flags, value, write.expiry),
        Some(Derived::Add(add)) => {
            (expect, flags.with(OperationFlags::ADD), &add.delta[..], add.expiry)
        }
    };
    let condition = match expect {
        Expect::Always => Condition::Always,
        Expect::Absent => Condition::IfAbsent,
        Expect::Version((timestamp, dot)) => Condition::IfVersion(Version { timestamp, dot }),
    };
    let options = WriteOptions { level, condition, once, flags, ..WriteOptions::default() };
    let ttl = expiry.to_ttl();
    match write.is_put {
        true => {
            Request::Put(Put { token, namespace, key, value: Value::Whole(value), ttl, options })
        }
        false => Request::Delete(Delete { token, namespace, key, options }),
    }
}

//! Requests that are forwarded to another node: to a replica of their key, or commands for one node.
//!
//! Invariant: a request is forwarded at most [`FORWARD_HOPS_MAX`] times, and the last node coordinates it, so
//! disagreement about the replicas still ends in a reply. The other node replies to a forwarded request, or
//! its deadline ends it. If that node is lost meanwhile, requests that can have had no effect go to another
//! replica: reads, and what was never sent. A write that was sent fails at once as one that may have been
//! applied, unless it is hedged (`late.rs`). A Redis change that was never sent returns to its sender, which chose the node. A write that its
//! receiver reports as late (`timed.rs`) has had no effect either.

pub(crate) mod late;
pub(crate) mod timed;

use std::collections::BTreeMap;

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::plan::{Plan, PlanRequest, Routing, plan};
use annulus_cluster::message::{FORWARD_HOPS_MAX, PeerMessage, envelope};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, PartitionId, Timestamp, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::codec::Reader;
use annulus_net::wire::deadline::RemoteClock;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::request::{Admin, Outgoing};
use annulus_net::wire::response::{Failure, decode_failure, decode_write};
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_channel::oneshot;

use crate::context::Context;
use crate::context::earlier_writes::{KeyId, LAST_WRITE};
use crate::context::pause::WAS_PAUSED;
use crate::context::responder::Responder;
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::forwarded::{Forwarded, ForwardedRequests};
use crate::delivery::mesh::{EXTENSION_WRITE, FEED_QUERY};
use crate::forward::timed::{CLOCK_REPORT, ClockReport, TIMED, Timing, is_write};
use crate::health::abilities::{MAY_RUN, TAKES_FORWARDS};
use crate::metadata::member_commands::{ADOPT, STOPPING};
use crate::metadata::namespaces::Mode;
use crate::metadata::upgrade::Feature;
use crate::peers::PeerEvent;
use crate::peers::links::Lane;
use crate::timeouts::{CLOCK_REPORT_NANOS, LONG_PAUSE_NANOS_MIN, NOTICE_NANOS, SWEEP_NANOS};

/// A node's reply: status and body.
pub(crate) type PeerReply = (Status, Vec<u8>);
pub(crate) type PendingReply = oneshot::Receiver<PeerReply>;

/// The shard of `node` that has `partition`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub(crate) node: NodeId,
    pub(crate) partition: PartitionId,
}

/// An encoded request for another node.
#[derive(Debug)]
pub(crate) struct ForwardRequest {
    pub(crate) opcode: Opcode,
    /// How often it was forwarded so far.
    pub(crate) hops: u8,
    pub(crate) body: Vec<u8>,
}

/// Where a request went.
#[derive(Debug)]
struct Destination {
    route: Route,
    opcode: Opcode,
    /// Set for reads, which are sent to another replica if this one is lost.
    read: Option<ForwardRequest>,
    /// Set for a write that was sent without an estimate of the receiver's clock. It is sent again with the estimate.
    untimed: Option<ForwardRequest>,
    sent: Instant,
    /// Set for a put of a key with siblings.
    sibling: Option<KeyId>,
    watch: late::Watch,
}

/// Forwarded requests.
#[derive(Debug, Default)]
pub(crate) struct Forwards {
    requests: ForwardedRequests<Destination>,
    /// Nodes lost since the last loop iteration.
    pub(crate) lost: Vec<NodeId>,
    /// The clocks of the nodes that writes were forwarded to.
    clocks: BTreeMap<NodeId, RemoteClock>,
    next_sweep: Instant,
    pub(crate) lateness: late::Lateness,
}

impl Forwards {
    /// Whether nothing waits for the reply to a forwarded request.
    pub(crate) fn is_empty(&self) -> bool {
        self.lateness.races.is_empty()
            && self
                .requests
                .iter()
                .all(|it| it.to.opcode != Opcode::Admin && late::is_abandoned(&it.origin))
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        (!self.requests.is_empty() || !self.lateness.races.is_empty())
            .then(|| self.next_sweep.min(self.lateness.next_check))
    }
}

/// The answer to a forwarded write that has waited too long. On `UNSUPPORTED`, the sender of a Redis change queues the
/// change itself if its client is still connected.
pub(crate) fn late_write(opcode: Opcode) -> Failure<'static> {
    let status = if opcode == EXTENSION_WRITE { Status::UNSUPPORTED } else { Status::BUSY };
    Failure::new(status, WAS_PAUSED)
}

/// Error message when a node is lost before it has reported its clock.
const NOT_SENT: &str = "the node that has the key was lost before the write was sent to it";
/// Error message when no replica is left for a request.
const NO_REPLICA: &str = "the node that has the key was lost, and no other replica can be reached";

impl Forwards {
    // ---- commands ---------------------------------------------------------------------------

    /// Sends a command to another node. The receiver gets its reply, or an error if none arrives in time.
    /// `None`: the node cannot be reached, and nothing was sent.
    pub(crate) fn send_to_member<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        node: NodeId,
        deadline: Instant,
        command: &str,
        arguments: &str,
    ) -> Option<PendingReply> {
        let to = Route { node, partition: cx.map.first_partition() };
        self.send_command(cx, to, deadline, Admin { command, json: arguments })
    }

    /// Sends a command to the shard of another node that has the partition.
    fn send_command<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        to: Route,
        deadline: Instant,
        command: Admin<'_>,
    ) -> Option<PendingReply> {
        let (sender, receiver) = oneshot::channel();
        let mut body = Vec::new();
        Outgoing::Admin(command).encode(&mut body);
        let request = ForwardRequest { opcode: Opcode::Admin, hops: 0, body };
        self.forward(cx, to, request, deadline, Origin::Task(sender)).ok()?;
        Some(receiver)
    }

    /// Sends [`STOPPING`] to every shard that may forward requests to this one. Each reply arrives after the
    /// last request from its sender, and this shard is not idle before it has all replies.
    #[cold]
    pub(crate) fn announce_stop<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        self.notify_peer_shards(cx, STOPPING);
    }

    /// Sends a command without arguments to every shard of the other nodes whose partitions overlap this shard's.
    pub(crate) fn notify_peer_shards<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        command: &str,
    ) {
        let (partitioning, deadline) =
            (cx.map.partitioning(), cx.runtime.now().after_nanos(NOTICE_NANOS));
        let (own_first, own_end) = partitioning.run_of(cx.map.own(), cx.map.count());
        for (node, count) in cx.network.peers.links().collect::<Vec<_>>() {
            for (first, end) in (0..count).map(|it| partitioning.run_of(it, count)) {
                let shared = first.max(own_first);
                if shared < end.min(own_end) {
                    let command = Admin { command, json: "{}" };
                    let to = Route { node, partition: PartitionId(shared) };
                    self.send_command(cx, to, deadline, command);
                }
            }
        }
    }

    // ---- namespaces -------------------------------------------------------------------------

    /// Sends this node's schema to all reachable nodes; returns a receiver for each reply.
    pub(crate) fn broadcast_schema<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        deadline: Instant,
    ) -> Vec<(NodeId, PendingReply)> {
        let arguments = STANDARD.encode(cx.services.schema().encode());
        let others: Vec<NodeId> = cx.network.peers.linked().collect();
        let send = |node| Some((node, self.send_to_member(cx, node, deadline, ADOPT, &arguments)?));
        others.into_iter().filter_map(send).collect()
    }

    /// Forwards a request to a node.
    ///
    /// # Errors
    /// The origin, if it cannot be forwarded.
    pub(crate) fn forward<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        route: Route,
        request: ForwardRequest,
        deadline: Instant,
        origin: Origin,
    ) -> Result<(), Origin> {
        let is_counted = !matches!(request.opcode, Opcode::Admin | FEED_QUERY);
        self.send(cx, route, None, request, deadline, origin)?;
        cx.metrics.borrow_mut().counters.forwarded += u64::from(is_counted);
        Ok(())
    }

    /// As [`Forwards::forward`], with the version of a basis, and without counting the request.
    pub(crate) fn send<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        route: Route,
        basis: Option<u128>,
        mut request: ForwardRequest,
        deadline: Instant,
        origin: Origin,
    ) -> Result<(), Origin> {
        let (now, opcode, hops) = (cx.now, request.opcode, request.hops);
        let Some(target) = cx.network.peer_shard(route.node, route.partition) else {
            return Err(origin);
        };
        if !self.requests.has_room() || hops >= FORWARD_HOPS_MAX {
            return Err(origin);
        }
        let sibling = (opcode == Opcode::Put).then(|| sibling_key(cx, &request.body)).flatten();
        let watch = self.lateness.watch(cx, route, &request, deadline);
        let timing = (is_write(opcode) && cx.schema.has(Feature::TimedForwards)).then(|| {
            let clock = self.clocks.get(&route.node).copied().unwrap_or_default();
            let is_recent = |at| now.nanos_since(at) < CLOCK_REPORT_NANOS;
            let wants_report = !clock.reported_at().is_some_and(is_recent);
            Timing { sent: clock.estimate(now, deadline), wants_report }
        });
        // Without an estimate the write will be refused, so only its timing is sent.
        let is_untimed = timing.is_some_and(|it| it.sent.is_none());
        let prefix = timing.map(Timing::encode);
        let body = match &prefix {
            Some(prefix) if is_untimed => &prefix[..],
            Some(prefix) => {
                let size = request.body.len();
                request.body.extend_from_slice(prefix);
                request.body.copy_within(..size, Timing::SIZE);
                request.body[..Timing::SIZE].copy_from_slice(prefix);
                &request.body
            }
            None => &request.body,
        };
        let id = cx.network.next_id();
        let message = PeerMessage::Forward {
            id,
            deadline_us: micros_until(now, deadline),
            opcode: opcode.request() | if timing.is_some() { TIMED } else { 0 },
            hops: hops + 1,
            body,
        };
        cx.network.outbox.post_read(target, basis, |out| message.encode(out));
        let is_read = matches!(opcode, Opcode::Get | Opcode::Scan | Opcode::Changes);
        let (read, untimed) = if is_read {
            (Some(request), None)
        } else if is_untimed {
            (None, Some(request))
        } else {
            cx.network.buffers.recycle(request.body);
            (None, None)
        };
        cx.timings.enter(Some(&origin), route.node);
        let to = Destination { route, opcode, read, untimed, sent: now, sibling, watch };
        self.requests.insert(id, Forwarded { origin, deadline, to });
        Ok(())
    }

    /// The fastest other replica of the partition to which a request can be forwarded after `hops` forwards.
    pub(crate) fn fastest_replica<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        partition: PartitionId,
        hops: u8,
        except: Option<NodeId>,
    ) -> Option<Route> {
        let topology = &cx.network.topology;
        let replicas = topology.replicas(partition);
        let request = PlanRequest { routing: Routing::Fastest, replicas, hops, is_fit: false };
        let accepts = |node| Some(node) != except && cx.can(node, TAKES_FORWARDS, None);
        match plan(topology, cx.health(), cx.now, request, accepts) {
            Plan::Forward(node) => Some(Route { node, partition }),
            Plan::Here | Plan::Unavailable => None,
        }
    }

    /// Forwards a scan to the fastest healthy replica of its first partition.
    pub(crate) fn scan_elsewhere<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        hops: u8,
        scan: &Scan<'_>,
    ) {
        let partition = scan.range.first.partition(cx.map.partition_bits());
        let Some(route) = self.fastest_replica(cx, partition, hops, None) else {
            let what = "cannot scan: no replica of the token range is reachable";
            return cx.refuse_later(origin, Failure::new(Status::UNAVAILABLE, what));
        };
        let request = ForwardRequest { opcode: Opcode::Scan, hops, body: scan.to_vec() };
        if let Err(origin) = self.forward(cx, route, request, deadline, origin) {
            cx.refuse_later(
                origin,
                Failure::new(
                    Status::BUSY,
                    "cannot scan: the replica of the token range is overloaded",
                ),
            );
        }
    }

    /// Another node has replied to a forwarded request.
    pub(crate) fn forward_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        status: u16,
        body: &[u8],
        clients: &mut impl Responder,
    ) {
        if status == CLOCK_REPORT {
            return self.clock_reported(cx, id, body, clients);
        }
        if status == LAST_WRITE
            && let Ok(bytes) = body.try_into()
        {
            return cx.note_write(Timestamp(u64::from_le_bytes(bytes)));
        }
        let Some(Forwarded { origin, deadline, mut to }) = self.requests.remove(id) else {
            return cx.network.peers.note_pong(cx.now, id);
        };
        let origin = self.lateness.end(cx, origin, deadline, &mut to, Status(status));
        if matches!(to.opcode, Opcode::Put | Opcode::Delete)
            && Status(status) == Status::OK
            && let Ok(written) = decode_write(body)
        {
            cx.note_write(written.version.timestamp);
            if let Some(key) = to.sibling {
                cx.earlier_writes.note_sibling(cx.now, key, written.version.dot);
            }
        }
        if let Some(read) = to.read {
            cx.network.buffers.recycle(read.body);
        }
        if to.opcode == EXTENSION_WRITE
            && Status(status) == Status::UNSUPPORTED
            && !decode_failure(Status(status), body).is_ok_and(|it| it.message == WAS_PAUSED)
        {
            cx.network.peers.note(cx.now, to.route.node, PeerEvent::RedisChangeRefused);
        }
        clients.answer(cx, origin, &Answer::Raw(Status(status), Value::Whole(body)));
    }

    /// The receiver of a write has reported its clock, and perhaps refused the write.
    fn clock_reported<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        body: &[u8],
        clients: &mut impl Responder,
    ) {
        let (Some(Forwarded { to, .. }), Ok(report)) =
            (self.requests.get(id), ClockReport::decode(body))
        else {
            return;
        };
        self.clocks.entry(to.route.node).or_default().observe(to.sent, report.clock, cx.now);
        let refused = report.is_late.then(|| self.requests.remove(id)).flatten();
        let Some(Forwarded { mut origin, deadline, mut to }) = refused else { return };
        if let Some(request) = to.untimed.take()
            && !late::is_abandoned(&origin)
            && cx.now < deadline.min(to.sent.after_nanos(LONG_PAUSE_NANOS_MIN))
            && cx.can(to.route.node, MAY_RUN, None)
        {
            match self.send(cx, to.route, None, to.watch.resent(request), deadline, origin) {
                Ok(()) => return,
                Err(back) => origin = back,
            }
        }
        let origin = self.lateness.end(cx, origin, deadline, &mut to, Status::UNAVAILABLE);
        clients.answer(cx, origin, &Answer::Failure(late_write(to.opcode)));
    }

    /// Ends the requests that were forwarded to lost nodes.
    #[inline]
    pub(crate) fn end_forwards_to_lost<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        clients: &mut impl Responder,
    ) -> bool {
        !self.lost.is_empty() && self.forget_lost_nodes(cx, clients)
    }

    #[cold]
    fn forget_lost_nodes<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        clients: &mut impl Responder,
    ) -> bool {
        let lost = std::mem::take(&mut self.lost);
        // A node that returns may have another clock.
        lost.iter().for_each(|node| _ = self.clocks.remove(node));
        if self.requests.is_empty() {
            return false;
        }
        let ended = self.requests.remove_to(|to| lost.contains(&to.route.node));
        let any = !ended.is_empty();
        for Forwarded { origin, deadline, mut to } in ended {
            let origin = self.lateness.end(cx, origin, deadline, &mut to, Status::UNAVAILABLE);
            match to.read {
                Some(_) if to.watch.is_raced() => {
                    clients.answer(
                        cx,
                        origin,
                        &Answer::Failure(Failure::new(Status::UNAVAILABLE, NO_REPLICA)),
                    );
                }
                Some(read) => {
                    assert!(
                        matches!(read.opcode, Opcode::Get | Opcode::Scan | Opcode::Changes),
                        "a write that was sent is never sent again"
                    );
                    let request = ForwardRequest { hops: read.hops + 1, ..read };
                    let failed = Forwarded { origin, deadline, to: to.route };
                    self.forward_elsewhere(cx, failed, request, clients);
                }
                None if to.untimed.is_some() => {
                    let failure = Failure::new(late_write(to.opcode).status, NOT_SENT);
                    clients.answer(cx, origin, &Answer::Failure(failure));
                }
                None => {
                    let what = "lost the connection to the coordinating node before it replied";
                    let failure = Failure::new(Status::MAY_BE_APPLIED, what);
                    clients.answer(cx, origin, &Answer::Failure(failure));
                }
            }
        }
        any
    }

    /// An envelope was not sent. If it held a forwarded request, that has had no effect.
    #[cold]
    pub(crate) fn not_sent<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        envelope: &[u8],
        clients: &mut impl Responder,
    ) {
        if self.requests.is_empty() {
            return;
        }
        // All other messages tolerate loss.
        let Ok(PeerMessage::Forward { id, opcode, hops, body, .. }) =
            PeerMessage::decode(envelope::open(envelope).1)
        else {
            return;
        };
        // It has ended in this loop iteration.
        let Some(forwarded) = self.requests.remove(id) else { return };
        let Forwarded { origin, deadline, mut to } = forwarded;
        let origin = self.lateness.end(cx, origin, deadline, &mut to, Status::UNAVAILABLE);
        if to.watch.is_raced() {
            return clients.answer(
                cx,
                origin,
                &Answer::Failure(Failure::new(Status::UNAVAILABLE, NO_REPLICA)),
            );
        }
        if to.opcode == EXTENSION_WRITE {
            // On this status the sender queues the change itself. Another replica may be in another data centre.
            let failure = Failure::new(Status::UNSUPPORTED, "cannot forward the Redis command");
            return clients.answer(cx, origin, &Answer::Failure(failure));
        }
        let body = to.untimed.map_or_else(
            || body[if opcode & TIMED == 0 { 0 } else { Timing::SIZE }..].to_vec(),
            |request| request.body,
        );
        let request = ForwardRequest { opcode: to.opcode, hops, body };
        let failed = Forwarded { origin, deadline, to: to.route };
        self.forward_elsewhere(cx, failed, request, clients);
    }

    /// Forwards a request that has had no effect to another replica than the lost one. `request` counts the
    /// failed attempt as a hop, so that the request does not go back and forth.
    fn forward_elsewhere<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        failed: Forwarded<Route>,
        request: ForwardRequest,
        clients: &mut impl Responder,
    ) {
        let Forwarded { mut origin, deadline, to: Route { node: lost, partition } } = failed;
        // An operator's command is for one node only.
        if request.opcode != Opcode::Admin
            && deadline > cx.now
            && let Some(route) = self.fastest_replica(cx, partition, request.hops, Some(lost))
        {
            match self.forward(cx, route, request, deadline, origin) {
                Ok(()) => return,
                Err(back) => origin = back,
            }
        }
        let failure = Failure::new(Status::UNAVAILABLE, NO_REPLICA);
        clients.answer(cx, origin, &Answer::Failure(failure));
    }

    /// Ends forwarded requests whose deadline has passed.
    #[inline]
    pub(crate) fn expire_forwards<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        clients: &mut impl Responder,
    ) -> bool {
        cx.now >= self.next_sweep && self.sweep(cx, clients)
    }

    #[cold]
    fn sweep<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        clients: &mut impl Responder,
    ) -> bool {
        let now = cx.now;
        self.next_sweep = now.after_nanos(SWEEP_NANOS);
        let unmeasured =
            if cx.may_hedge() { cx.network.peers.take_unmeasured(now) } else { Vec::new() };
        let late = self.requests.remove_late(now);
        let any = !late.is_empty() || !unmeasured.is_empty();
        for node in unmeasured {
            ping(cx, Route { node, partition: cx.map.first_partition() });
        }
        for Forwarded { origin, deadline, mut to } in late {
            let origin = self.lateness.end(cx, origin, deadline, &mut to, Status::EXPIRED);
            let status = match to.read {
                Some(_) => Status::UNAVAILABLE,
                None if to.untimed.is_some() => Status::UNAVAILABLE,
                None => Status::MAY_BE_APPLIED,
            };
            let failure = Failure::new(status, "the node that has the key did not answer");
            clients.answer(cx, origin, &Answer::Failure(failure));
        }
        any
    }
}

/// Requests a reply that needs no disk.
#[cold]
pub(crate) fn ping<D: Disk, R: Runtime>(cx: &mut Context<D, R>, route: Route) {
    let (id, opcode) = (cx.network.next_id(), Opcode::Ping.request());
    let message =
        PeerMessage::Forward { id, deadline_us: 0, opcode, hops: FORWARD_HOPS_MAX, body: &[] };
    if let Some(to) = cx.network.peer_shard(route.node, route.partition) {
        cx.network.post(to, Lane::Foreground, &message);
        cx.network.peers.note_ping(cx.now, route.node, id);
    }
}

/// Remaining time in microseconds; at least one, because zero means the default.
pub(crate) fn micros_until(now: Instant, deadline: Instant) -> u32 {
    u32::try_from(deadline.nanos_since(now) / 1000).unwrap_or(u32::MAX).max(1)
}

/// The key of an encoded put, if it has siblings.
#[inline]
fn sibling_key<D: Disk, R: Runtime>(cx: &Context<D, R>, put: &[u8]) -> Option<KeyId> {
    let namespace = NamespaceId(Reader::new(put).u32().ok()?);
    cx.schema.resolve(namespace).filter(|it| it.mode == Mode::Siblings)?;
    Some((
        namespace,
        Operation::decode_body(put, &cx.server_info.decode_context()).ok()?.key_token(),
    ))
}

//! Dispatches what arrives from other nodes: link state changes and messages.
//!
//! Invariant: each message goes to one service. It is dropped or refused here if its sender has restarted
//! since, uses an older topology, or is no member. A request that cannot be served yet waits (`early.rs`).

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::message::batch::BatchMessage;
use annulus_cluster::message::heartbeats::Heartbeats;
use annulus_cluster::message::{PeerMessage, envelope};
use annulus_engine::disk::Disk;
use annulus_engine::model::Token;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::{ChangesRequest, OWN_CLOCK};
use annulus_net::wire::codec::{Malformed, Reader};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::Failure;
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::answer::{Answer, Origin, PeerRequest, Responder};
use crate::context::links::Lane;
use crate::context::mesh::REDIS_CHANGE;
use crate::context::peers::{PeerEvent, PeerTable};
use crate::context::serving::RequestKind;
use crate::context::view::View;
use crate::replication::Replication;
use crate::replication::coordinator::forward::late_write;
use crate::replication::coordinator::scan::start_scan;
use crate::replication::coordinator::timed::{
    CLOCK_REPORT, ClockReport, ForwardedWrite, TIMED, Timing, is_write,
};
use crate::replication::early::{self, Early, EarlyRequest};
use crate::replication::gate::is_connecting;
use crate::replication::ids::{PageId, WriteId};
use crate::replication::linearizable::held::Accept;
use crate::replication::rebalance::split;
use crate::replication::settings::follow_address;
use crate::replication::streaming::catch_up;
use crate::replication::truncation::note_announcement;

impl Replication {
    /// An envelope from a shard of another node, written in that node's boot epoch `boot_epoch`.
    pub(crate) fn peer_message<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        boot_epoch: u64,
        envelope: &[u8],
        clients: &mut impl Responder,
    ) {
        cx.metrics.borrow_mut().counters.peer_messages += 1;
        let may_wait = self.early.has_room();
        if let Some(early) = self.dispatch(cx, from, boot_epoch, envelope, may_wait, clients) {
            let until = cx.now.after_nanos(early.wait_nanos);
            self.early.push(EarlyRequest { from, boot_epoch, envelope: envelope.to_vec(), until });
        }
    }

    /// Tries the requests again that arrived early. Returns whether any was handled.
    #[cold]
    pub(super) fn retry_early<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        clients: &mut impl Responder,
    ) -> bool {
        let mut worked = false;
        for request in self.early.take_due(cx.now) {
            let (from, may_wait) = (request.from, cx.now < request.until);
            match self.dispatch(cx, from, request.boot_epoch, &request.envelope, may_wait, clients)
            {
                Some(_) => self.early.push(request),
                None => worked = true,
            }
        }
        worked
    }

    /// Passes an envelope to its service, unless it is early and `may_wait`.
    fn dispatch<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        boot_epoch: u64,
        envelope: &[u8],
        may_wait: bool,
        clients: &mut impl Responder,
    ) -> Option<Early> {
        let (splits, bytes) = envelope::open(envelope);
        if let Some(batch) = BatchMessage::decode(bytes) {
            let batch = batch.map_err(|malformed| refuse_malformed(cx, from, malformed)).ok()?;
            if cx.network.topology.node(from.node).is_none() {
                cx.correct(from);
            } else if self.is_of_current_boot(&mut cx.network.peers, from, boot_epoch) {
                return self.dispatch_batch(cx, from, splits, &batch, may_wait, clients);
            }
            return None;
        }
        if let Some(all) = Heartbeats::decode(bytes) {
            let all = all.map_err(|malformed| refuse_malformed(cx, from, malformed)).ok()?;
            self.heartbeats.as_ref()?.receive(cx, from.node, all);
            return None;
        }
        let message =
            PeerMessage::decode(bytes).map_err(|it| refuse_malformed(cx, from, it)).ok()?;
        if cx.network.topology.node(from.node).is_none() {
            // The sender is not in our topology. One of us is outdated; the schema exchange decides which.
            match message {
                PeerMessage::Settings { .. } => self.exchange(cx, from, &message, bytes),
                // A decommissioned node serves clients until it learns of its removal.
                PeerMessage::Forward { id, .. } => {
                    let what = "this node has just left or joined the cluster; use another node";
                    let failure = Answer::Failure(Failure::new(Status::UNAVAILABLE, what));
                    clients.answer(cx, Origin::Forward { from, id }, &failure);
                    cx.correct(from);
                }
                PeerMessage::Read { id, .. } => cx.refuse_fenced_read(from, id),
                PeerMessage::Write { id, .. } => cx.refuse_fenced_write(from, id),
                _ => cx.correct(from),
            }
            return None;
        }
        if !self.is_of_current_boot(&mut cx.network.peers, from, boot_epoch) {
            return None;
        }
        if matches!(message, PeerMessage::Settings { .. }) {
            self.gossip.note_boot_epoch(from.node, boot_epoch);
        }
        if may_wait && early::is_replica_request_early(cx, &message) {
            return Some(Early::of(&message));
        }
        // An announcement also states that nothing is in the sender's other partitions. Which those are depends on
        // its number of shards, which the first link to it reports.
        if matches!(message, PeerMessage::Track { .. })
            && cx.network.peers.shard_count(from.node).is_none()
        {
            return may_wait.then(|| Early::of(&message));
        }
        if !split::is_fit(cx, &mut self.operations, &mut self.keys, from, splits, &message) {
            return None;
        }
        self.time_reply(cx, from.node, &message);
        match message {
            PeerMessage::Write { id, epoch, record, .. } if cx.is_fenced(epoch, record.token) => {
                cx.refuse_fenced_write(from, id);
            }
            PeerMessage::Read { id, epoch, token, namespace, .. }
                if cx.is_fenced(epoch, token) || cx.has_missed_truncation(from.node, namespace) =>
            {
                cx.refuse_fenced_read(from, id);
            }
            PeerMessage::Write { id, deadline_us, record, .. } => {
                self.replica.write(cx, from, id, cx.deadline_in(deadline_us), &record);
            }
            relay @ PeerMessage::Relay { .. } => self.replica.take_relay(cx, from, &relay),
            PeerMessage::Read { id, token, namespace, key, want, .. } => {
                self.replica.read(cx, PeerRequest { from, id }, token, namespace, key, want);
            }
            PeerMessage::Forward { .. } => {
                return self.serve_forwarded(cx, from, &message, may_wait, clients);
            }
            PeerMessage::WriteDone { id, result } => match WriteId::decode(id) {
                WriteId::Replicated(op) => self.operations.write_done(cx, from.node, op, result),
                WriteId::Linearizable(id) => self.keys.accepted(cx, from.node, id, result),
            },
            PeerMessage::ReadDone { id, result } => {
                self.operations.read_done(cx, from.node, id, &result)
            }
            PeerMessage::ForwardDone { id, status, body } => {
                self.forwards.forward_done(cx, id, status, body, clients);
            }
            PeerMessage::Probe { .. }
            | PeerMessage::ProbeDone { .. }
            | PeerMessage::ProbeFor { .. }
            | PeerMessage::ProbeForDone { .. }
            | PeerMessage::Gossip { .. } => {
                if let Some(views) = self.gossip.handle_gossip(cx, from, &message) {
                    self.gossip.take_views(cx, &mut self.forwards, views);
                }
            }
            PeerMessage::Prepare { .. } | PeerMessage::Accept { .. } => {
                self.registers.vote(cx, from, bytes)
            }
            answer @ (PeerMessage::Promise { .. } | PeerMessage::Accepted { .. }) => {
                self.registers.holder_answered(cx, from.node, answer);
            }
            PeerMessage::KeyAsk { id, epoch, ask: query } => {
                self.keys.handle_request(cx, Some(from), id, epoch, &query);
            }
            PeerMessage::KeySaid { id, ballot, result } => {
                self.keys.handle_reply(cx, from.node, id, ballot, &result);
            }
            PeerMessage::KeyAccept { id, epoch, until, record } => {
                let accept = Accept { request: PeerRequest { from, id }, epoch, until };
                self.keys.handle_accept(cx, accept, &record);
            }
            PeerMessage::Room { is_left } => {
                cx.network.peers.health.set_room(cx.now, from.node, is_left)
            }
            PeerMessage::Moving { .. } => self.moves.handle_moves_report(cx, from, &message),
            background => self.exchange(cx, from, &background, bytes),
        }
        None
    }

    /// Whether the sender of a message has not restarted since, and is therefore known to run.
    ///
    /// Each lane has its own connection, so an envelope can arrive after the news of its sender's restart. If its write
    /// was lost in that crash, only this replica would have it.
    #[inline]
    fn is_of_current_boot(&self, peers: &mut PeerTable, from: PeerShard, boot_epoch: u64) -> bool {
        let is_current = !self.has_started_since(from, boot_epoch);
        if is_current {
            peers.note_message(from.node);
        }
        is_current
    }

    /// Passes a batch to its service, unless it is early and `may_wait`. `splits` is the mark of its envelope.
    fn dispatch_batch<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        splits: u32,
        batch: &BatchMessage<'_>,
        may_wait: bool,
        clients: &mut impl Responder,
    ) -> Option<Early> {
        let is_splitting =
            splits != cx.map.partitioning().splits || cx.network.peers.is_splitting();
        let generation = cx.network.topology.generation();
        match batch {
            BatchMessage::Writes(writes) => {
                if may_wait && let early @ Some(_) = find_early(cx, writes.epoch, writes.messages())
                {
                    return early;
                }
                let Replication { operations, keys, replica, .. } = self;
                if !is_splitting
                    || writes
                        .messages()
                        .all(|it| split::is_fit(cx, operations, keys, from, splits, &it))
                {
                    replica.write_batch(cx, from, writes);
                }
            }
            BatchMessage::KeyPrepares(prepares) => {
                if may_wait
                    && let early @ Some(_) = find_early(cx, prepares.epoch, prepares.messages())
                {
                    return early;
                }
                self.keys.handle_prepares(cx, from, prepares);
            }
            // It contains no record, so it means the same before and after a split.
            BatchMessage::KeyPromises(reply) => self.keys.promised(cx, from.node, reply),
            BatchMessage::KeyAccepts(accepts) => {
                if may_wait
                    && let early @ Some(_) = find_early(cx, accepts.epoch, accepts.messages())
                {
                    return early;
                }
                let Replication { operations, keys, .. } = self;
                let mut is_fit = true;
                // Each proposal that is refused gets a reply of its own.
                for proposal in accepts.messages().take_while(|_| is_splitting) {
                    is_fit &= split::is_fit(cx, operations, keys, from, splits, &proposal);
                }
                if is_fit {
                    keys.handle_accepts(cx, from, accepts);
                }
            }
            // The followers continue by themselves without a reply.
            BatchMessage::Digests(_) | BatchMessage::DigestsDone(_) if is_splitting => {}
            BatchMessage::Digests(request) if request.epoch > generation => {}
            BatchMessage::Digests(request) => self.replica.read_digests(cx, from, request),
            BatchMessage::DigestsDone(reply) => match WriteId::decode(reply.id) {
                WriteId::Replicated(_) => {
                    self.operations.digests_done(cx, from.node, reply, clients)
                }
                WriteId::Linearizable(_) => {
                    self.keys.digests_done(cx, &self.replica, from.node, reply, clients);
                }
            },
        }
        None
    }

    /// A background message.
    fn exchange<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        message: &PeerMessage<'_>,
        raw: &[u8],
    ) {
        match message {
            PeerMessage::Track { hlc, .. } | PeerMessage::TrackDone { hlc, .. } => {
                let view = self.gossip.view(from.node);
                let clock_ahead_us = view.and_then(|view| view.clock_ahead_us);
                self.gossip.clock.follow_stamps(cx, from.node, clock_ahead_us, *hlc);
                if self.replica.tracking.begins_boot_epoch(from, message) {
                    // Before the reply confirms the sender's new epoch.
                    self.keys.bar();
                    self.keys.replica_lost(cx, from.node);
                    // The sender assigns no version until it has this shard's announcements.
                    self.anti_entropy.next_exchange = cx.now;
                }
                let view = View { shard: &cx.store, wall: cx.wall };
                let (tracking, outbox) = (&mut self.replica.tracking, &mut cx.network.outbox);
                let handled = tracking.handle(cx.now, from, message, &view, &mut |to, reply| {
                    outbox.post(to, Lane::Background, reply);
                    true
                });
                if let Err(error) = handled {
                    tracing::warn!(node = from.node.0, %error, "refused an anti-entropy announcement");
                    cx.metrics.borrow_mut().counters.peer_refused += 1;
                }
            }
            PeerMessage::Sync { .. } => catch_up::serve(cx, &self.replica.tracking, from, message),
            PeerMessage::SyncPage { id, .. } => match PageId::decode(*id) {
                PageId::Repair(id) => self.repair.take_page(cx, from, id, message, raw),
                PageId::Session(id) if self.rebuild.awaits(id) => {
                    self.rebuild.take_page(cx, from, message, raw);
                }
                PageId::Session(_) => {
                    self.catch_up.take_page(cx, &mut self.replica.tracking, from, message, raw);
                }
            },
            PeerMessage::Settings { client, peer, generation, schema } => {
                note_announcement(cx, *generation, schema);
                self.settings.take(cx, from, client, *generation, schema);
                follow_address(cx, &self.gossip, &mut self.registers, from.node, peer);
            }
            other => self.repair.message(cx, from, other),
        }
    }

    /// A node can be reached: send it the schema.
    pub(crate) fn peer_up<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        node: NodeId,
        shard_count: u32,
    ) {
        cx.network.idempotency_keys.note_peer_change(cx.now);
        self.note_link(cx, node, shard_count);
        self.replica.tracking.await_replies(node);
        self.anti_entropy.next_exchange = cx.now;
        if shard_count != cx.map.count() {
            self.operations.batches.note_shard_count(shard_count);
        }
        self.repair.peer_up(node);
        self.gossip.greet(cx, node);
        self.settings.peer_up(cx, node, shard_count);
        cx.send_settings_to_node(node, shard_count, &cx.schema.encode());
        self.moves.look_at_places_soon(cx);
    }

    /// A node cannot be reached: end everything that waits for it.
    pub(crate) fn peer_down<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, node: NodeId) {
        let was_linked = cx.network.peers.is_linked(node);
        cx.network.peers.note(cx.now, node, PeerEvent::LinkDown);
        if was_linked {
            cx.network.idempotency_keys.note_peer_change(cx.now);
            self.end_requests_to(cx, node);
            self.repair.peer_down(cx, node);
            self.catch_up.helper_lost(cx, &mut self.replica.tracking, node);
            self.rebuild.helper_lost(cx, node);
        }
    }

    /// Foreground messages to or from a node may be lost: ends the requests that wait for it.
    pub(crate) fn peer_interrupted<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        node: NodeId,
    ) {
        self.end_requests_to(cx, node);
        cx.network.peers.note(cx.now, node, PeerEvent::Interrupted);
        self.settings.repeat_soon(cx, node);
    }

    fn end_requests_to<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, node: NodeId) {
        let moment = cx.moment();
        self.operations.peer_down(&mut cx.network, moment, node);
        self.forwards.lost.push(node);
        self.keys.replica_lost(cx, node);
    }

    /// Whether a forwarded request would fail only because this node has just started, or has an older topology
    /// than the sender.
    fn is_forward_early<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        kind: RequestKind,
        token: Token,
    ) -> bool {
        early::is_forward_early(&cx.network.topology, token) || is_connecting(cx, kind, token)
    }

    /// Executes a forwarded request, unless it is early and `may_wait`.
    fn serve_forwarded<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        message: &PeerMessage<'_>,
        may_wait: bool,
        clients: &mut impl Responder,
    ) -> Option<Early> {
        let PeerMessage::Forward { id, deadline_us, opcode, hops, mut body } = *message else {
            unreachable!("dispatched by its kind");
        };
        let (origin, mut deadline) = (Origin::Forward { from, id }, cx.deadline_in(deadline_us));
        let left_nanos = deadline.nanos_since(cx.now);
        let write = Opcode::from_u8(opcode & !TIMED).filter(|it| is_write(*it));
        let write = write.map(|opcode| ForwardedWrite { opcode, size: body.len() });
        let mut opcode = Opcode::from_u8(opcode);
        match write {
            Some(write) if opcode == Some(write.opcode) => {
                let waited_nanos = cx.pauses().backlog_nanos(cx.now);
                if waited_nanos >= left_nanos.max(1)
                    || write.has_waited_too_long(waited_nanos, cx.now, cx.pauses())
                {
                    clients.answer(cx, origin, &Answer::Failure(late_write(write.opcode)));
                    return None;
                }
            }
            Some(write) if let Ok((timing, rest)) = Timing::decode(body) => {
                // A report that is sent before the link to the sender is up may be lost.
                if may_wait
                    && cx.watched.serving.has_just_started(cx.now)
                    && !cx.network.peers.is_linked(from.node)
                {
                    return Some(Early::of(message));
                }
                let until = timing.deadline(cx.now, left_nanos, write, cx.pauses());
                let report = ClockReport { clock: cx.now, is_late: until.is_none() };
                if report.is_late || timing.wants_report {
                    cx.answer_forwarded(from, id, Status(CLOCK_REPORT), &report.encode());
                }
                (deadline, opcode, body) = (until?, Some(write.opcode), rest);
            }
            _ => {}
        }
        let context = cx.server_info.decode_context();
        let failure = match opcode {
            Some(Opcode::Scan) => match Scan::decode(body) {
                Ok(scan) if cx.map.shard_of(scan.range.first) != cx.map.own() => {
                    Failure::new(Status::UNAVAILABLE, "the token range is on another shard")
                }
                Ok(scan)
                    if may_wait
                        && self.is_forward_early(
                            cx,
                            RequestKind::of_scan(&origin, scan.flags),
                            scan.range.first,
                        ) =>
                {
                    return Some(Early::of(message));
                }
                Ok(scan) => {
                    start_scan(cx, &mut self.forwards, origin, deadline, hops, &scan);
                    return None;
                }
                Err(refusal) => refusal.into(),
            },
            Some(Opcode::Get | Opcode::Put | Opcode::Delete) => {
                match Operation::decode_body(body, &context) {
                    Ok(it)
                        if may_wait
                            && self.is_forward_early(
                                cx,
                                RequestKind::of_operation(&it),
                                it.token(),
                            ) =>
                    {
                        return Some(Early::of(message));
                    }
                    Ok(operation) => {
                        let request = PeerRequest { from, id };
                        self.execute_forwarded(cx, request, deadline, hops, &operation);
                        return None;
                    }
                    Err(refusal) => refusal.into(),
                }
            }
            Some(Opcode::Changes) => match ChangesRequest::decode(body) {
                Ok(it)
                    if may_wait
                        && it.flags & OWN_CLOCK == 0
                        && is_connecting(cx, RequestKind::Changes, it.first_token()) =>
                {
                    return Some(Early::of(message));
                }
                Ok(request) => {
                    super::feed::begin(self, cx, origin, deadline, hops, &request);
                    return None;
                }
                Err(refusal) => refusal.into(),
            },
            Some(REDIS_CHANGE) => {
                let token = Reader::new(body).u64().map(Token);
                if may_wait
                    && token.is_ok_and(|token| self.is_forward_early(cx, RequestKind::Write, token))
                {
                    return Some(Early::of(message));
                }
                let (request, is_busy) =
                    (PeerRequest { from, id }, |it| self.keys.has_proposals(it));
                if let Some(put) = clients.receive_redis_write(cx, request, deadline, body, is_busy)
                {
                    // The sender has not counted it as load, and has not chosen among the replicas as a coordinator does.
                    self.execute_forwarded(cx, request, deadline, 0, &put);
                }
                return None;
            }
            Some(Opcode::Admin) => {
                self.commands().serve_member(cx, origin, from, body, clients);
                return None;
            }
            _ => {
                Failure::new(Status::UNSUPPORTED, "this request cannot be forwarded between nodes")
            }
        };
        clients.answer(cx, origin, &Answer::Failure(failure));
        None
    }
}

/// Whether one of the requests of a batch is early. They are of one namespace, so the first decides for all unless
/// their topology generation `epoch` is newer.
#[inline]
fn find_early<'a, D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    epoch: u32,
    requests: impl Iterator<Item = PeerMessage<'a>>,
) -> Option<Early> {
    let count = if epoch > cx.network.topology.generation() { usize::MAX } else { 1 };
    requests.take(count).find(|it| early::is_replica_request_early(cx, it)).map(|it| Early::of(&it))
}

#[cold]
fn refuse_malformed<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    from: PeerShard,
    malformed: Malformed,
) {
    cx.metrics.borrow_mut().counters.peer_refused += 1;
    tracing::warn!(node = from.node.0, %malformed, "refused a malformed message from a peer");
}

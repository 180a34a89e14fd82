//! Dispatches what arrives from other nodes: link state changes and messages.
//!
//! Invariant: each message goes to one service. It is dropped or refused here if its sender has restarted
//! since, uses an older topology, or is no member.

use annulus_cluster::NodeId;
use annulus_cluster::message::{PeerMessage, ReadResult, Reason, WriteResult, envelope};
use annulus_cluster::tracking::PeerShard;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::codec::Reader;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::Failure;
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;

use crate::replication::Replication;
use crate::replication::anti_entropy::View;
use crate::replication::coordinator::scan::start_scan;
use crate::replication::linearizable::{Keys, serve};
use crate::replication::rebalance::split;
use crate::replication::settings::follow_address;
use crate::replication::streaming::catch_up;
use crate::replication::streaming::repair::is_repair_id;
use crate::shard::Lane;
use crate::shard::answer::{Answer, Clients, Origin};
use crate::shard::context::{Context, Peer};

impl Replication {
    /// An envelope from a shard of another node, written in that node's boot epoch `life`.
    pub(crate) fn peer_message<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        life: u64,
        envelope: &[u8],
        clients: &mut Clients<'_>,
    ) {
        let (splits, bytes) = envelope::open(envelope);
        let message = match PeerMessage::decode(bytes) {
            Ok(message) => message,
            Err(malformed) => {
                cx.metrics.borrow_mut().counters.peer_refused += 1;
                tracing::warn!(node = from.node.0, %malformed, "a peer's message was refused");
                return;
            }
        };
        cx.metrics.borrow_mut().counters.peer_messages += 1;
        if cx.network.topology.node(from.node).is_none() {
            // The sender is not in our topology. One of us is outdated; the schema exchange decides which.
            return match message {
                PeerMessage::Settings { .. } => self.exchange(cx, from, &message, bytes),
                _ => cx.correct(from),
            };
        }
        // Each lane has its own connection, so an envelope can arrive after the news of its sender's
        // restart. If its write was lost in that crash, only this replica would have it.
        if self.has_started_since(from, life) {
            return;
        }
        if !split::is_fit(cx, &mut self.operations, &mut self.keys, from, splits, &message) {
            return;
        }
        match message {
            PeerMessage::Write { id, epoch, record, .. } if cx.is_fenced(epoch, record.token) => {
                if id != 0 {
                    let result = WriteResult::Refused(Status::UNAVAILABLE.0, Reason::Epoch);
                    cx.network.answer_write(from, id, result);
                }
                cx.correct(from);
            }
            PeerMessage::Read { id, epoch, token, namespace, .. }
                if cx.is_fenced(epoch, token) || cx.has_missed_truncation(from.node, namespace) =>
            {
                let result = ReadResult::Refused(Status::UNAVAILABLE.0);
                cx.network.post(from, Lane::Foreground, &PeerMessage::ReadDone { id, result });
                cx.correct(from);
            }
            PeerMessage::Write { id, deadline_us, record, .. } => {
                self.replica.write(cx, from, id, cx.deadline_in(deadline_us), &record);
            }
            relay @ PeerMessage::Relay { .. } => self.replica.take_relay(cx, from, &relay),
            PeerMessage::Read { id, token, namespace, key, want, .. } => {
                self.replica.read(cx, from, id, (token, namespace, key), want);
            }
            PeerMessage::Forward { id, deadline_us, opcode, hops, body } => {
                let deadline = cx.deadline_in(deadline_us);
                self.carry_out_forwarded(cx, (from, id), deadline, (opcode, hops), body, clients);
            }
            PeerMessage::WriteDone { id, result } if Keys::is_key_id(id) => {
                self.keys.accepted(cx, from.node, id, result);
            }
            PeerMessage::WriteDone { id, result } => {
                self.operations.write_done(cx, from.node, id, result)
            }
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
                if let Some(views) = self.gossip.hear(cx, from, &message) {
                    self.gossip.take_views(cx, &mut self.operations, &mut self.forwards, views);
                }
            }
            PeerMessage::Prepare { .. } | PeerMessage::Accept { .. } => {
                self.registers.vote(cx, from, bytes)
            }
            answer @ (PeerMessage::Promise { .. } | PeerMessage::Accepted { .. }) => {
                self.registers.holder_answered(cx, from.node, answer);
            }
            PeerMessage::KeyAsk { id, epoch, ask } => {
                self.keys.asked(cx, Some(from), id, epoch, &ask);
            }
            PeerMessage::KeySaid { id, ballot, result } => {
                self.keys.said(cx, from.node, id, ballot, &result);
            }
            PeerMessage::KeyAccept { id, epoch, until, record } => {
                serve::accept(cx, &self.keys.promises, from, (id, epoch), &record, until);
            }
            PeerMessage::Room { is_left } => {
                self.operations.coordinator.health_mut().set_room(cx.now, from.node, is_left)
            }
            PeerMessage::Moving { .. } => self.moves.hear_moving(cx, from, &message),
            background => self.exchange(cx, from, &background, bytes),
        }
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
                if self.replica.tracking.begins_life(from, message) {
                    // Before the reply confirms the sender's new epoch.
                    self.keys.bar();
                    self.keys.replica_lost(cx, from.node);
                }
                let view = View { shard: &cx.shard, wall: cx.wall };
                let (tracking, outbox) = (&mut self.replica.tracking, &mut cx.network.outbox);
                let handled = tracking.handle(cx.now, from, message, &view, &mut |to, reply| {
                    outbox.post(to, Lane::Background, reply);
                    true
                });
                if let Err(error) = handled {
                    tracing::warn!(node = from.node.0, %error, "an announcement was refused");
                    cx.metrics.borrow_mut().counters.peer_refused += 1;
                }
            }
            PeerMessage::Sync { .. } => catch_up::serve(cx, from, message),
            PeerMessage::SyncPage { id, .. } if is_repair_id(*id) => {
                self.repair.take_page(cx, from, message, raw);
            }
            PeerMessage::SyncPage { id, .. } if self.rebuild.awaits(*id) => {
                self.rebuild.take_page(cx, from, message, raw);
            }
            PeerMessage::SyncPage { .. } => {
                self.catch_up.take_page(cx, &mut self.replica.tracking, from, message, raw)
            }
            PeerMessage::Settings { client, peer, generation, schema } => {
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
        let shard = cx.map.own();
        cx.network.peers.insert(node, Peer { shard_count });
        self.operations.coordinator.peer_up(node);
        if cx.network.fence.behind.contains(&node) {
            self.operations.coordinator.health_mut().set_linked(node, false);
        }
        self.repair.peer_up(node);
        self.gossip.greet(cx, node);
        self.settings.peer_up(cx, node, shard_count);
        if shard < shard_count {
            cx.tell_settings(PeerShard { node, shard });
        }
        self.moves.look_at_places_soon(cx);
    }

    /// A node cannot be reached: end everything that waits for it.
    pub(crate) fn peer_down<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, node: NodeId) {
        if cx.network.peers.remove(&node).is_some() {
            let moment = cx.moment();
            self.operations.peer_down(&mut cx.network, moment, node);
            self.forwards.lost.push(node);
            self.keys.replica_lost(cx, node);
            self.repair.peer_down(cx, node);
            self.catch_up.helper_lost(cx, &mut self.replica.tracking, node);
            self.rebuild.helper_lost(cx, node);
        }
    }

    fn carry_out_forwarded<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        (from, id): (PeerShard, u64),
        deadline: Instant,
        (opcode, hops): (u8, u8),
        body: &[u8],
        clients: &mut Clients<'_>,
    ) {
        let origin = Origin::Forward { from, id };
        let context = cx.facts.decode_context();
        let refusal = match Opcode::from_u8(opcode) {
            Some(Opcode::Scan) => match Scan::decode(body) {
                Ok(scan) if cx.map.shard_of(scan.range.first) != cx.map.own() => {
                    let failure = Failure::new(Status::UNAVAILABLE, "that is on another shard");
                    return clients.answer(cx, origin, &Answer::Failure(failure));
                }
                Ok(scan) => {
                    return start_scan(
                        cx,
                        self.operations.health(),
                        &mut self.forwards,
                        origin,
                        deadline,
                        hops,
                        &scan,
                    );
                }
                Err(refusal) => refusal,
            },
            Some(Opcode::Get | Opcode::Put | Opcode::Delete) => {
                match Operation::decode(&mut Reader::new(body), &context) {
                    Ok(operation) => {
                        return self.execute_forwarded(cx, (from, id), deadline, hops, &operation);
                    }
                    Err(refusal) => refusal,
                }
            }
            Some(Opcode::Admin) => {
                return self.commands().serve_member(cx, origin, from, body, clients);
            }
            _ => return self.answer_unsupported(cx, origin, clients),
        };
        clients.answer(cx, origin, &Answer::Failure(refusal.into()));
    }

    fn answer_unsupported<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        clients: &mut Clients<'_>,
    ) {
        let failure = Failure::new(Status::UNSUPPORTED, "not handed on between nodes");
        clients.answer(cx, origin, &Answer::Failure(failure));
    }
}

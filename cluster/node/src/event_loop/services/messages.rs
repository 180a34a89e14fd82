//! Dispatches what arrives from other nodes: link state changes and messages.
//!
//! Invariant: each message goes to one service. `admit_peer.rs` checks it first.

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::coordinator::OpId;
use annulus_cluster::internal::{KeyOffers, RebuildPage, RebuildPrefix};
use annulus_cluster::message::batch::BatchMessage;
use annulus_cluster::message::heartbeats::Heartbeats;
use annulus_cluster::message::{KeyResult, PeerMessage, envelope, sync_failed};
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::codec::Malformed;

use crate::Replication;
use crate::anti_entropy::streaming::{catch_up, rebuild};
use crate::context::Context;
use crate::context::done::Accept;
use crate::context::responder::Responder;
use crate::context::view::View;
use crate::delivery::answer::{PeerRequest, Sender};
use crate::ids::{PageId, WriteId};
use crate::membership::settings::{end_fork, follow_address};
use crate::membership::truncation::note_announcement;
use crate::peers::PeerEvent;
use crate::peers::links::Lane;
use crate::replica::KeyRead;
use crate::requests::admission::admit_peer::{Incoming, PeerVerdict};
use crate::requests::admission::early::EarlyRequest;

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
        if let Some(nanos) = self.dispatch(cx, from, boot_epoch, envelope, may_wait, clients) {
            let until = cx.now.after_nanos(nanos);
            let request = EarlyRequest { from, boot_epoch, envelope: envelope.to_vec(), until };
            self.early.push(cx.memory(), request);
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
                Some(_) => self.early.push(cx.memory(), request),
                None => worked = true,
            }
        }
        worked
    }

    /// Passes an envelope to its service, or returns for how many nanoseconds it may wait.
    fn dispatch<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        boot_epoch: u64,
        envelope: &[u8],
        may_wait: bool,
        clients: &mut impl Responder,
    ) -> Option<u64> {
        let (splits, basis, clock, bytes) = envelope::open_all(envelope);
        let malformed = |error| refuse_malformed(cx, from, error);
        let (batch, offers, single);
        let incoming = if let Some(decoded) = BatchMessage::decode(bytes) {
            batch = decoded.map_err(malformed).ok()?;
            Incoming::Batch(&batch)
        } else if let Some(decoded) = KeyOffers::decode(bytes) {
            offers = decoded.map_err(malformed).ok()?;
            Incoming::Offers(&offers)
        } else if let Some(all) = Heartbeats::decode(bytes) {
            let all = all.map_err(malformed).ok()?;
            self.heartbeats.as_ref()?.receive(cx, from.node, all);
            return None;
        } else if let Some((id, _)) = sync_failed::decode(bytes) {
            self.rebuild.page_failed(cx, PeerRequest { from, id });
            self.catch_up.page_failed(cx, &mut self.replica.tracking, PeerRequest { from, id });
            return None;
        } else if let Some(prefixed) = RebuildPrefix::decode(bytes) {
            let (prefix, bytes) = prefixed.map_err(malformed).ok()?;
            self.rebuild_message(
                cx,
                Sender { from, boot_epoch, splits, basis, clock, may_wait },
                prefix,
                bytes,
            );
            return None;
        } else {
            single = PeerMessage::decode(bytes).map_err(malformed).ok()?;
            Incoming::One(&single)
        };
        let sender = Sender { from, boot_epoch, splits, basis, clock, may_wait };
        match (self.admit_peer(cx, sender, incoming), incoming) {
            (PeerVerdict::Wait(nanos), _) => return Some(nanos),
            (PeerVerdict::Drop, _) => {}
            (PeerVerdict::Refuse, _) => self.refuse_peer(cx, from, incoming),
            (PeerVerdict::Serve, Incoming::One(message)) => {
                return self.serve_peer(cx, sender, message, bytes, clients);
            }
            (PeerVerdict::Serve, Incoming::Offers(offers)) => {
                self.paxos.handle_offers(cx, &self.replica, sender, offers)
            }
            (PeerVerdict::Serve, Incoming::Batch(batch)) => match batch {
                BatchMessage::Writes(it) => {
                    self.replica.write(cx, from, it.id, it.deadline_us, it.records())
                }
                BatchMessage::KeyPrepares(prepares) => {
                    self.paxos.handle_prepares(cx, &self.replica, sender, prepares)
                }
                BatchMessage::KeyPromises(reply) => self.paxos.promised(cx, sender, reply),
                BatchMessage::KeyAccepts(accepts) => self.paxos.handle_accepts(cx, from, accepts),
                BatchMessage::Digests(request) => self.replica.read_digests(cx, sender, request),
                BatchMessage::DigestsDone(reply) => match WriteId::decode(reply.id) {
                    WriteId::Replicated(_) => {
                        self.quorums.digests_done(cx, &self.replica, from.node, reply, clients)
                    }
                    WriteId::Linearizable(_) => {
                        self.paxos.digests_done(cx, &self.replica, sender, reply, clients);
                    }
                },
            },
        }
        None
    }

    #[inline(always)]
    fn serve_peer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        sender @ Sender { from, .. }: Sender,
        message: &PeerMessage<'_>,
        bytes: &[u8],
        clients: &mut impl Responder,
    ) -> Option<u64> {
        self.time_reply(cx, from.node, message);
        match *message {
            PeerMessage::Write { id, deadline_us, record, .. } => {
                self.replica.write(cx, from, id, deadline_us, [Ok(record)]);
            }
            PeerMessage::Relay { .. } => self.replica.take_relay(cx, from, message),
            PeerMessage::Read { id, token, namespace, key, want, .. } => {
                self.replica.read(cx, sender, id, KeyRead { token, namespace, key, want });
            }
            PeerMessage::Forward { .. } => {
                return self.serve_forwarded(cx, sender, message, clients);
            }
            PeerMessage::WriteDone { id, result } => match WriteId::decode(id) {
                WriteId::Replicated(op) => self.quorums.write_done(cx, from.node, op, result),
                WriteId::Linearizable(id) => self.paxos.accepted(cx, from.node, id, result),
            },
            PeerMessage::ReadDone { id, ref result } => {
                self.quorums.read_done(cx, from.node, id, result)
            }
            PeerMessage::ForwardDone { id, status, body } => {
                self.forwards.forward_done(cx, id, status, body, clients);
            }
            PeerMessage::Probe { .. }
            | PeerMessage::ProbeDone { .. }
            | PeerMessage::ProbeFor { .. }
            | PeerMessage::ProbeForDone { .. }
            | PeerMessage::Gossip { .. } => {
                if let Some(views) = self.gossip.handle_gossip(cx, from, message) {
                    self.gossip.take_views(cx, &mut self.forwards, views);
                }
            }
            PeerMessage::Prepare { .. } | PeerMessage::Accept { .. } => {
                self.registers.vote(cx, from, bytes)
            }
            PeerMessage::Promise { .. } | PeerMessage::Accepted { .. } => {
                self.registers.holder_answered(cx, from.node, message.clone());
            }
            PeerMessage::KeyAsk { id, epoch, ask: query } => {
                self.paxos.handle_request(cx, &self.replica, sender, id, epoch, &query);
            }
            PeerMessage::KeySaid { id, ballot, result: KeyResult::NOTHING_NEW } => {
                self.paxos.note_clock(cx, sender, id, ballot);
                self.paxos.handle_nothing_new(cx, &self.replica, from.node, id, ballot);
            }
            PeerMessage::KeySaid { id, ballot, ref result } => {
                if matches!(result, KeyResult::Shown { .. }) {
                    self.paxos.note_clock(cx, sender, id, ballot);
                }
                self.paxos.handle_reply(cx, from.node, id, ballot, result);
            }
            PeerMessage::KeyAccept { id, epoch, until, record } => {
                let accept = Accept { request: PeerRequest { from, id }, epoch, until };
                self.paxos.handle_accept(cx, accept, &record);
            }
            PeerMessage::Room { is_left } => {
                cx.network.peers.health.set_room(cx.now, from.node, is_left)
            }
            PeerMessage::Moving { .. } => self.moves.handle_moves_report(cx, from, message),
            _ => self.exchange(cx, sender, message, bytes),
        }
        None
    }

    /// If the message is a replica's reply, attributes the last wait of its request to that replica.
    #[inline]
    fn time_reply<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        from: NodeId,
        message: &PeerMessage<'_>,
    ) {
        let origin = match *message {
            PeerMessage::WriteDone { id, .. } => match WriteId::decode(id) {
                WriteId::Replicated(op) => self.quorums.origin_of(op),
                WriteId::Linearizable(id) => self.paxos.origin_of(id),
            },
            PeerMessage::ReadDone { id, .. } => self.quorums.origin_of(OpId(id)),
            PeerMessage::KeySaid { id, .. } => self.paxos.origin_of(id),
            _ => return,
        };
        cx.timings.waited(origin, from);
    }

    /// A `Sync` or `SyncPage` of a rebuild. Neither waits, and their senders repeat what is not served.
    #[cold]
    fn rebuild_message<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        sender @ Sender { from, boot_epoch, .. }: Sender,
        prefix: RebuildPrefix,
        bytes: &[u8],
    ) {
        let message = match PeerMessage::decode(bytes) {
            Ok(message) => message,
            Err(error) => return refuse_malformed(cx, from, error),
        };
        match (self.admit_peer(cx, sender, Incoming::One(&message)), prefix, &message) {
            (PeerVerdict::Serve, RebuildPrefix::Read(read), _) => {
                rebuild::serve::serve(cx, &mut self.replica.overtaken, from, read, &message)
            }
            (PeerVerdict::Serve, RebuildPrefix::Page(page), &PeerMessage::SyncPage { id, .. }) => {
                self.rebuild.take_page(
                    cx,
                    PeerRequest { from, id },
                    boot_epoch,
                    page,
                    &message,
                    bytes,
                );
            }
            (PeerVerdict::Refuse, ..) => cx.correct(from),
            _ => {}
        }
    }

    /// A background message.
    fn exchange<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        Sender { from, boot_epoch, .. }: Sender,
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
                    self.replica.tracking.set_established(!cx.is_replacing_lost_disk());
                    self.paxos.bar();
                    self.paxos.replica_lost(cx, from.node);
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
                PageId::Session(id) if self.rebuild.awaits(PeerRequest { from, id }) => {
                    let (reply, intact) = (PeerRequest { from, id }, RebuildPage::default());
                    self.rebuild.take_page(cx, reply, boot_epoch, intact, message, raw);
                }
                PageId::Session(id) => {
                    let (tracking, reply) = (&mut self.replica.tracking, PeerRequest { from, id });
                    self.catch_up.take_page(cx, tracking, reply, message, raw);
                }
            },
            PeerMessage::Settings { client, peer, generation, schema } => {
                self.gossip.note_boot_epoch(from.node, boot_epoch);
                note_announcement(cx, *generation, schema);
                // A node that seems behind is sent the schema again, which repeats a change that has failed.
                let is_forked = end_fork(cx, &mut self.registers, *generation, schema);
                self.settings.take(cx, from, client, *generation - u64::from(is_forked), schema);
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
            self.quorums.batches.note_shard_count(shard_count);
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
            self.rebuild.source_lost(cx, node);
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
        self.quorums.peer_down(&mut cx.network, moment, node);
        self.forwards.lost.push(node);
        self.paxos.replica_lost(cx, node);
    }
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

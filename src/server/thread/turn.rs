//! One iteration of a shard's event loop: sockets, mesh and shard server, and changes of the node.
//!
//! Invariant: the only place where sockets meet the shard server; it makes no decisions about requests.

use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, mpsc};

use annulus_backup::recorder::Recorder;
use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Census, PeerShard};
use annulus_cluster::rebalance::MemberState;
use annulus_engine::driver::{Completion, RingDisk, ShardRuntime, Turn};
use annulus_engine::model::{Instant, Timestamp};
use annulus_engine::runtime::{Class, Runtime, named, run_as};
use annulus_net::driver::{ConnId, Connections, Event, ListenerKind, MeshPort, Sockets};
use annulus_net::wire::peer::{PeerHello, PeerRefusal};
use annulus_node::health::Outage;
use annulus_node::internal::Feature;
use annulus_node::metadata::namespaces::Schema;
use annulus_node::metrics::ShardSnapshot;
use annulus_node::{ConnectionKey, Message, NoLinks, Peers, ShardServer, Verdict, Wires};

use crate::backup::journal;
use crate::links::{LinkChange, LinkSet, PeerSockets};
use crate::map;
use crate::node::admission;
use crate::node::conflict;
use crate::node::exclusion::Exclusion;
use crate::node::health::{self, Load, Phase, ShardHealth};
use crate::node::monitor::outage_faults;
use crate::node::{FilesStep, Node, ShardMessage, ShardRequest, State};
use crate::service_error::ServiceError;
use crate::settings;
use crate::thread::{hold_back, peer_members, peers_of, use_tls};
use crate::tls::security::may_be_revoked;
use annulus_admin::Detail;
use annulus_config::Config;

/// Interval at which the node's metrics are refreshed, in nanoseconds.
const NOTE_NANOS: u64 = 250_000_000;
/// How long a drained shard waits for clients to receive their last answers and disconnect, in nanoseconds.
const LEAVE_NANOS: u64 = 1_000_000_000;
/// Time for all nodes to hear that a secret was revoked, before connections that rest on it end, in nanoseconds.
const RENEW_NANOS: u64 = 5_000_000_000;
/// Keys that are prefetched before their requests are handled. Of hundreds, the first would have left the core's
/// cache and its table of pages again.
const PREFETCHED_KEYS: usize = 64;
/// Most buffer bytes for messages that are kept for the next loop iteration.
const ENVELOPES_KEPT: usize = 1 << 20;
/// Most bytes of messages that wait while a node that starts cannot reply yet; further ones are dropped.
const ENVELOPES_DEFERRED_MAX: usize = 16 << 20;

/// Messages received from other nodes in a loop iteration; the memory is reused.
#[derive(Default)]
pub(super) struct Envelopes {
    bytes: Vec<u8>,
    /// The sender of each message, its boot epoch, and where the message is.
    senders: Vec<(PeerShard, u64, Range<usize>)>,
}

impl Envelopes {
    fn push(&mut self, from: &PeerHello, message: &[u8]) {
        let begin = self.bytes.len();
        self.bytes.extend_from_slice(message);
        let sender = PeerShard { node: NodeId::from(from.node), shard: from.shard };
        self.senders.push((sender, from.life, begin..self.bytes.len()));
    }

    /// Passes all messages to the server, in order, in parts whose keys are prefetched together.
    fn deliver(&mut self, server: &mut ShardServer<RingDisk, ShardRuntime>, wires: &mut dyn Wires) {
        for part in self.senders.chunks(PREFETCHED_KEYS) {
            part.iter().for_each(|(.., range)| server.prefetch_peer(&self.bytes[range.clone()]));
            server.run_prefetch();
            for (from, boot_epoch, range) in part {
                server.peer_message(*from, *boot_epoch, &self.bytes[range.clone()], wires);
            }
        }
        self.senders.clear();
        self.bytes.clear();
        self.bytes.shrink_to(ENVELOPES_KEPT);
    }
}

/// [`Wires`] over the sockets.
struct SocketWires<'a>(&'a mut Connections);

fn id_of(connection: ConnectionKey) -> ConnId {
    ConnId::from_key(connection.0)
}

fn key_of(id: ConnId) -> ConnectionKey {
    ConnectionKey(id.key())
}

impl Wires for SocketWires<'_> {
    fn out(&mut self, connection: ConnectionKey) -> Option<&mut Vec<u8>> {
        self.0.out(id_of(connection))
    }

    fn unsent(&self, connection: ConnectionKey) -> usize {
        self.0.unsent(id_of(connection))
    }

    fn taken_at(&self, connection: ConnectionKey) -> Option<Instant> {
        self.0.taken_at(id_of(connection))
    }

    fn resume(&mut self, connection: ConnectionKey) {
        self.0.resume(id_of(connection));
    }

    fn close(&mut self, connection: ConnectionKey) {
        self.0.close(id_of(connection));
    }

    fn abort(&mut self, connection: ConnectionKey) {
        self.0.abort(id_of(connection));
    }
}

/// [`Peers`] over the mesh.
struct MeshPeers<'a>(&'a MeshPort<ShardMessage>);

impl Peers for MeshPeers<'_> {
    fn send(&mut self, shard: u32, message: Message) -> Result<(), Message> {
        self.0.send(shard as usize, ShardMessage::Message(message)).map_err(|parcel| match parcel {
            ShardMessage::Message(message) => message,
            ShardMessage::Connection(_) => unreachable!("a message was sent"),
        })
    }
}

/// Requests for a snapshot that includes how far the replicas agree. Each loop iteration counts a part of the
/// partitions, so that no client request waits for it.
#[derive(Default)]
pub(super) struct Waiting {
    census: Census,
    first: Vec<futures_channel::mpsc::UnboundedSender<ShardSnapshot>>,
    /// These arrived after the census had begun, and get the next one.
    late: Vec<futures_channel::mpsc::UnboundedSender<ShardSnapshot>>,
}

pub(super) struct Served {
    pub(super) server: ShardServer<RingDisk, ShardRuntime>,
    pub(super) sockets: Sockets,
    pub(super) peers: PeerSockets,
    pub(super) envelopes: Envelopes,
    pub(super) port: MeshPort<ShardMessage>,
    pub(super) inbox: mpsc::Receiver<ShardRequest>,
    pub(super) node: Arc<Node>,
    pub(super) runtime: ShardRuntime,
    pub(super) waiting: Waiting,
    pub(super) recorder: Recorder<RingDisk, ShardRuntime>,
    /// The node's count of changes at the last check.
    pub(super) changes: u64,
    /// The node's count of changes to client addresses at the last check.
    pub(super) clients_known: u64,
    pub(super) addresses_known: u64,
    /// The schema that the shard server has.
    pub(super) schema: Arc<Schema>,
    /// The configuration that it has.
    pub(super) config: Arc<Config>,
    /// Whether clients are disconnected, because the node cannot store the current schema.
    pub(super) refuses_clients: bool,
    pub(super) drain_until: Option<Instant>,
    /// When the last answers must have been sent.
    pub(super) leave_until: Option<Instant>,
    pub(super) next_note: Instant,
    pub(super) next_health: Instant,
    pub(super) index: usize,
}

impl Served {
    pub(super) fn turn(&mut self, now: Instant, completions: &[Completion]) -> Turn {
        self.server.tick(now);
        if self.node.changes() != self.changes {
            self.handle_node_changes(now);
        }
        let (server, port, peers) = (&mut self.server, &self.port, &mut self.peers);
        let (envelopes, refuses_clients) = (&mut self.envelopes, self.refuses_clients);
        let mut on_event = |server: &mut _, connections: &mut Connections, event: Event<'_>| {
            let mut receive = |links: &mut LinkSet, from: &PeerHello, message: &[u8]| {
                if !links.is_held() || envelopes.bytes.len() < ENVELOPES_DEFERRED_MAX {
                    envelopes.push(from, message);
                }
            };
            let mut hand_over = |shard: u32, detached| {
                // A full mesh drops the socket, which closes it; the node dials again.
                let _ = port.send(shard as usize, ShardMessage::Connection(detached));
            };
            match peers.event(now, connections, event, &mut receive, &mut hand_over) {
                Some(Event::Opened(id, _)) if refuses_clients => connections.abort(id),
                Some(event) => handle(server, port, connections, event),
                None => {}
            }
        };
        // Most iterations that answer a request are followed by one that only reaps its sends. That one may be the last.
        let (mut worked, mut rest) = (!completions.iter().all(Sockets::is_send), completions);
        worked |= self.sockets.handle(now, &[], |all, event| on_event(server, all, event));
        while !rest.is_empty() {
            let part;
            (part, rest) = rest.split_at(prefetch(server, &self.sockets, rest));
            self.sockets.handle(now, part, |all, event| on_event(server, all, event));
        }
        worked |= self.sockets.turn(now, &[], |all, event| on_event(server, all, event));
        let connections = self.sockets.connections();
        // Other nodes connect before this one may dial them. Its replies would be dropped until then.
        if !peers.links.is_held() && !envelopes.senders.is_empty() {
            run_as(&self.runtime, "peer messages", || {
                envelopes.deliver(server, &mut SocketWires(connections));
            });
        }
        worked |= port.drain(|_, parcel| match parcel {
            ShardMessage::Message(message) => {
                server.message(message, &mut SocketWires(connections))
            }
            ShardMessage::Connection(detached) => {
                // At the limit the socket is dropped, which closes it.
                let listener_kind = detached.door;
                if let Ok(id) = connections.adopt(detached) {
                    match listener_kind {
                        ListenerKind::Clients
                        | ListenerKind::Redis
                        | ListenerKind::RedisCluster => {
                            accept(server, connections, id);
                        }
                        ListenerKind::Peers => peers.adopted(now, id, connections),
                    }
                }
            }
        }) > 0;
        if peers.is_empty() {
            let no_links = &mut NoLinks;
            worked |= server.turn(&mut SocketWires(connections), &mut MeshPeers(port), no_links);
        } else {
            peers.links.set_packing(self.schema.has(Feature::PackedFrames));
            peers.links.set_log_end(server.shard().durable().0);
            for change in peers.links.take_changes() {
                let shard = server.shard().identity().shard;
                match change {
                    LinkChange::Up(node, shard_count) => server.peer_up(node, shard_count),
                    LinkChange::Down(node) | LinkChange::Unreachable(node) => {
                        server.peer_down(node)
                    }
                    LinkChange::Interrupted(node) => server.peer_interrupted(node),
                    LinkChange::Removed => {
                        admission::exclude(&self.node, shard, Exclusion::Removed)
                    }
                    LinkChange::Copy(by) => {
                        admission::exclude(&self.node, shard, Exclusion::Copy(by))
                    }
                }
            }
            for (node, remembered) in peers.links.take_remembered() {
                self.node.admission.replacement.note(node, remembered);
                self.next_note = now;
            }
            let wires = &mut SocketWires(connections);
            worked |= server.turn(wires, &mut MeshPeers(port), &mut peers.links);
            worked |= peers.turn(now, connections);
            for node in peers.links.take_failed() {
                self.node.note_failed_link(node);
            }
        }
        match server.awaits_sends() || self.drain_until.is_some() {
            true => connections.flush(),
            false if server.has_many_disk_reads() => {
                connections.flush_coalescing(|id| server.is_reading_for(key_of(id)));
            }
            false => connections.flush_unawaited(),
        }
        connections.take_delayed_sends(|nanos| server.note_delayed_send(nanos));
        self.server.end_turn();
        worked |= self.count();
        if now >= self.next_note {
            self.next_note = now.after_nanos(NOTE_NANOS);
            let stats = self.server.shard().stats();
            self.node.note_disk(self.index, &stats);
            self.health().note_log(&stats.log);
            self.health().note_faults(self.server.faults());
            let sent_bytes = self.sockets.connections().stats().sent_bytes;
            self.server.note_sent(sent_bytes);
            self.server.set_node_ips(self.peers.links.reached_ips());
            self.node.note_reached(|| self.peers.links.reached_ips());
            self.server.note_load(self.node.load_milli());
            self.check_replacement();
            if self.peers.incoming.take_was_foreign() | self.node.security().take_was_dialled() {
                conflict::note_contact(&self.node);
            }
            self.follow_outage();
            if self.peers.incoming.is_outgrown() {
                admission::refuse(
                    &self.node,
                    "the cluster now has nodes that this node does not know",
                );
            }
            if !self.peers.is_empty() {
                self.peers.incoming.share_boots_if_due(now);
            }
        }
        if now >= self.next_health {
            self.next_health = now.after_nanos(health::NOTE_NANOS);
            self.note_health(now);
        }
        if let Some(until) = self.drain_until
            && (now >= until || self.may_leave(now))
        {
            return Turn::Stop;
        }
        if worked {
            return Turn::Busy;
        }
        self.server.note_idle();
        let timeouts = [self.server.next_timeout(), self.peers.next_timeout()];
        timeouts.into_iter().flatten().min().map_or(Turn::Idle, Turn::IdleUntil)
    }

    fn health(&self) -> &ShardHealth {
        &self.node.health()[self.index]
    }

    /// Checks whether the node's data directory is complete, or known to replace a lost one.
    #[cold]
    fn check_replacement(&self) {
        let (replacement, server) = (&self.node.admission.replacement, &self.server);
        // On a single node, an empty shard looks complete.
        if !replacement.is_pending()
            || (self.node.lacks_only_replicas() && !replacement.is_loss_accepted())
        {
            return;
        }
        let (own, was_waiting) = (server.topology().own(), replacement.awaits_nodes(&self.schema));
        let members = self.schema.map().into_iter().flat_map(|map| &map.members);
        let members = members.filter(|it| it.state != MemberState::Dead).map(|it| it.info.id);
        replacement.conclude(members.filter(|id| *id != own), |id| server.has_schema_of(id));
        replacement.check(self.index, self.node.health().len(), server.shard());
        if was_waiting && !replacement.awaits_nodes(&self.schema) {
            self.node.changed();
        }
    }

    /// Uses the shard's own schema, so that no request is served before the shard knows the cluster's users.
    #[cold]
    fn follow_outage(&mut self) {
        let is_missing = self.node.lacks_only_replica(self.server.shard().identity().shard);
        let outage = outage_faults(&self.node, &self.schema).outage();
        self.server.set_outage(is_missing.then_some(Outage::MissingDrive).or(outage));
        self.refuses_clients = self.node.monitor().is_outdated(&self.schema);
        if self.refuses_clients {
            self.server.disconnect_clients(&mut SocketWires(self.sockets.connections()));
        }
    }

    #[cold]
    fn note_health(&mut self, now: Instant) {
        self.health().note_turn(now);
        if self.index == 0 {
            publish_view(&self.node, &mut self.server, &self.schema);
        }
        if self.drain_until.is_some() {
            let unsent_bytes = self.sockets.connections().unsent_bytes();
            let (sessions, requests) = self.server.load();
            self.health().note_load(Load { sessions, requests, unsent_bytes });
        }
    }

    /// Whether this shard is drained, no other shard may still need its replies, and its clients have disconnected or
    /// had time to. A client that has not read CLOSE yet may still send a write, which must be refused rather than lost.
    #[cold]
    fn may_leave(&mut self, now: Instant) -> bool {
        if !self.server.is_idle() {
            return false;
        }
        if !self.health().is_drained() {
            self.health().set_phase(Phase::Drained);
            self.node.wake_all();
        }
        if !self.node.is_drained() {
            return false;
        }
        let until = match self.leave_until {
            Some(until) => until,
            None => {
                let until = now.after_nanos(LEAVE_NANOS);
                self.wake_at(until);
                *self.leave_until.insert(until)
            }
        };
        let (sessions, _) = self.server.load();
        let gone = sessions == 0 && self.sockets.connections().unsent_bytes() == 0;
        gone || now >= until
    }

    /// Makes the loop run at that time at the latest.
    fn wake_at(&self, at: Instant) {
        let sleep = self.runtime.sleep_until(at);
        self.runtime.spawn(Class::Foreground, sleep);
    }

    /// Updates the partition map that clients receive.
    fn publish_map(&mut self) {
        let Some(identity) = self.node.identity() else { return };
        let (own, partitioning) = (NodeId(identity.node.0), self.server.map().partitioning());
        let (clients, previous) = (self.node.clients(), self.server.take_map_runs());
        let client_map =
            map::partition_map(self.server.topology(), own, partitioning, &clients, previous);
        let version = if client_map.is_whole { self.schema.epoch() } else { 0 };
        self.server.set_map(version, client_map.runs, client_map.nodes);
    }

    /// Updates the links after a change of the members.
    fn follow_members(&mut self) {
        let Some(identity) = self.node.identity() else { return };
        if self.schema.map().is_none() {
            return;
        }
        if self.server.is_removed() {
            return self.node.note_removed();
        }
        let members = peer_members(&self.node, identity.node);
        let next_node = self.schema.map().map_or(0, |map| map.next_id);
        self.peers.incoming.set_members(&members, next_node);
        let addresses = peers_of(&self.node, identity);
        self.peers.links.set_peers(&members, &addresses, self.sockets.connections());
        hold_back(&mut self.peers.links, &self.node, identity);
    }

    /// New connections use the new secret. After a revocation, those with other nodes end soon, when all nodes have
    /// received it.
    fn follow_secrets(&mut self, now: Instant, schema: &Schema) {
        use_tls(&self.node, self.sockets.connections());
        if may_be_revoked(self.schema.secrets(), schema.secrets()) {
            self.peers.renew_at(now.after_nanos(RENEW_NANOS));
        }
    }

    /// Handles changes of the node: namespaces, state, addresses, and requests from other threads.
    #[cold]
    fn handle_node_changes(&mut self, now: Instant) {
        self.changes = self.node.changes();
        let schema = self.node.schema();
        let is_schema_new = !Arc::ptr_eq(&schema, &self.schema);
        if is_schema_new {
            self.recorder.note_schema(&schema);
            journal::note_replaced_schema(&self.node, &self.runtime, &self.schema);
            run_as(&self.runtime, "schema change", || {
                self.server.set_schema(Rc::new((*schema).clone()));
            });
            if schema.secrets() != self.schema.secrets() {
                self.follow_secrets(now, &schema);
            }
            self.schema = schema;
            self.follow_members();
        }
        self.follow_outage();
        if self.node.admission.is_admitted() {
            self.peers.links.release(now);
        }
        let addresses_known = self.node.addresses_known();
        if self.addresses_known != addresses_known {
            self.addresses_known = addresses_known;
            self.follow_members();
        }
        let clients_known = self.node.clients_known();
        // With a new schema, replicas may have moved to other nodes.
        if is_schema_new || self.clients_known != clients_known {
            self.clients_known = clients_known;
            self.publish_map();
        }
        while let Ok(shard_request) = self.inbox.try_recv() {
            match shard_request {
                ShardRequest::Snapshot(Detail::All, reply) => self.waiting.late.push(reply),
                ShardRequest::Snapshot(Detail::Counters, reply) => {
                    // The requester may have timed out.
                    let _ = reply.unbounded_send(self.snapshot(&Census::default()));
                }
                ShardRequest::Load(reply) => {
                    let _ = reply.unbounded_send(self.server.load_by_key());
                }
                ShardRequest::SlowLog(reset, reply) => {
                    let _ = reply.unbounded_send(
                        self.server.slow_log(reset).on_drive(self.node.drive_name_of(self.index)),
                    );
                }
                ShardRequest::HotKeys(reply) => self.server.gather_hot_keys(reply),
                ShardRequest::Compact(only) => self.server.start_compaction(only),
                ShardRequest::CompactionProgress(reply) => {
                    let _ = reply.unbounded_send(self.server.shard().compaction_progress());
                }
                ShardRequest::Command(command, reply) => self.server.command(command, reply),
                ShardRequest::Repair { only, scrub } => self.server.start_repair(only, scrub),
                ShardRequest::Files(step, dir, reply) => self.snapshot_files(step, dir, reply),
                ShardRequest::Recorder(name, request) => {
                    let shard = (self.server.shard(), &*self.schema);
                    run_as(&self.runtime, "backup", || {
                        request.execute(&name, &mut self.recorder, shard, &self.runtime);
                    });
                }
            }
        }
        let config = self.node.live_config();
        if !Arc::ptr_eq(&config, &self.config) {
            self.server.configure(&settings::changes(&config));
            self.config = config;
        }
        if self.node.state() == State::Draining && self.drain_until.is_none() {
            let nanos = u64::try_from(self.config.drain_timeout.as_nanos());
            let until = now.after_nanos(nanos.unwrap_or(u64::MAX));
            self.drain_until = Some(until);
            self.health().set_phase(Phase::Draining);
            self.next_health = now;
            self.peers.incoming.share_boots();
            self.sockets.stop_accepting_clients();
            self.server.drain(&mut SocketWires(self.sockets.connections()));
            self.wake_at(until);
        }
    }

    /// Continues the census if a request waits for it.
    fn count(&mut self) -> bool {
        let waiting = &mut self.waiting;
        if waiting.first.is_empty() {
            // Their snapshot must not be older than their request.
            waiting.first = std::mem::take(&mut waiting.late);
            waiting.census = Census::default();
        }
        if waiting.first.is_empty() {
            return false;
        }
        if self.server.count(&mut waiting.census) {
            let waiting = (std::mem::take(&mut waiting.first), std::mem::take(&mut waiting.census));
            let mut snapshot = self.snapshot(&waiting.1);
            snapshot.namespaces = self.server.namespaces();
            for reply in waiting.0 {
                let _ = reply.unbounded_send(snapshot.clone());
            }
        }
        true
    }

    /// The metrics of the shard server and of the connections with other nodes.
    #[cold]
    fn snapshot(&self, census: &Census) -> ShardSnapshot {
        let mut snapshot = self.server.snapshot(census);
        self.health().row_cache.update(self.server.shard().row_cache_stats());
        self.health().publish_timing(self.server.timing_metrics());
        let (links, incoming) = (self.peers.links.stats(), self.peers.incoming.stats());
        let refused = |index: usize| links.refusals[index] + incoming.refusals[index];
        let counters = &mut snapshot.metrics.counters;
        counters.peer_messages_sent = links.sent;
        counters.peer_messages_refused = links.refused;
        counters.peer_messages_received = incoming.received;
        counters.peer_received_bytes = incoming.received_bytes;
        counters.peer_links_opened = links.opened;
        counters.peer_links_broken = links.broken;
        counters.peer_refusals = (0..PeerRefusal::COUNT).map(refused).sum();
        snapshot.gauges.peer_links_up = links.up as u64;
        snapshot.gauges.peer_connections = incoming.open as u64;
        snapshot.gauges.peer_connections_half_open = incoming.half_open as u64;
        if !self.peers.is_empty() {
            let named = PeerRefusal::ALL.iter().enumerate();
            snapshot.peer_refusals =
                named.map(|(index, refusal)| (refusal.label(), refused(index))).collect();
        }
        snapshot
    }

    fn snapshot_files(
        &self,
        step: FilesStep,
        dir: PathBuf,
        reply: futures_channel::oneshot::Sender<Result<Timestamp, ServiceError>>,
    ) {
        let shard = self.server.shard().clone();
        let task = async move {
            let made = match step {
                FilesStep::Make => shard.snapshot(&dir).await,
                FilesStep::Begin => shard.begin_snapshot(&dir).await,
                FilesStep::Follow => shard.begin_tail(&dir).await,
                FilesStep::End(moment) => shard.end_snapshot(&dir, moment).await,
                FilesStep::Abandon => {
                    shard.abandon_snapshot(&dir).await;
                    Ok(())
                }
            };
            let made = made.map(|()| shard.clock_last()).map_err(ServiceError::from);
            // The requester may have timed out.
            let _ = reply.send(made);
        };
        self.runtime.spawn(Class::Foreground, named(&self.runtime, "backup", task));
    }
}

/// Exchanges the node's condition and shard 0's view of the cluster with the monitor.
pub(super) fn publish_view(
    node: &Node,
    server: &mut ShardServer<RingDisk, ShardRuntime>,
    schema: &Arc<Schema>,
) {
    let monitor = node.monitor();
    server.note_condition(monitor.faults(node), monitor.own_traffic());
    monitor.publish(server.topology(), schema, server.conditions(), server.traffic_of_peers());
}

/// Prefetches the keys of the first completions; returns how many completions these are.
fn prefetch(
    server: &mut ShardServer<RingDisk, ShardRuntime>,
    sockets: &Sockets,
    completions: &[Completion],
) -> usize {
    let mut count = 0;
    while count < completions.len() && server.prefetch_count() < PREFETCHED_KEYS {
        sockets.peek_received(&completions[count..=count], |bytes| server.prefetch(bytes));
        count += 1;
    }
    server.run_prefetch();
    count
}

#[cold]
fn accept(
    server: &mut ShardServer<RingDisk, ShardRuntime>,
    connections: &mut Connections,
    id: ConnId,
) {
    server.accepted(key_of(id));
    // It may be gone already.
    if let Ok(from) = connections.peer(id) {
        server.note_address(key_of(id), from.ip());
    }
}

fn handle(
    server: &mut ShardServer<RingDisk, ShardRuntime>,
    port: &MeshPort<ShardMessage>,
    connections: &mut Connections,
    event: Event<'_>,
) {
    match event {
        Event::Opened(id, listener_kind @ (ListenerKind::Redis | ListenerKind::RedisCluster)) => {
            let from = connections.peer(id).ok().map(|from| from.ip());
            server.accepted_redis(key_of(id), from, listener_kind == ListenerKind::RedisCluster);
        }
        Event::Opened(id, _) => accept(server, connections, id),
        Event::Received(id, bytes) => {
            if let Some(key) = connections.take_key(id) {
                server.note_key(key_of(id), key);
            }
            if server.is_reading_backlog() && connections.has_peer_closed(id) {
                server.note_hangup(key_of(id));
            }
            // Encrypted requests could not be prefetched with those of the other connections.
            if !connections.is_plain(id) {
                server.prefetch(bytes);
                server.run_prefetch();
            }
            let unsent = connections.unsent(id);
            let Some(out) = connections.out(id) else { return };
            let verdict = match server.is_redis(key_of(id)) {
                true => server.received_redis(key_of(id), bytes, out, unsent),
                false => server.received(key_of(id), bytes, out, unsent),
            };
            match verdict {
                Verdict::Keep => {}
                Verdict::Pause => connections.pause(id),
                Verdict::Close => connections.close(id),
                Verdict::HandOver { shard, bytes } => {
                    server.closed(key_of(id));
                    server.note_target(key_of(id), shard);
                    connections.detach(id, &bytes);
                }
            }
        }
        // The shard server checks by itself what is unsent, and opens no connections.
        Event::Drained(_) | Event::Connected(_) => {}
        Event::Closed(id, _) => server.closed(key_of(id)),
        Event::Detached(id, detached) => {
            if let Some(shard) = server.take_target(key_of(id)) {
                // A full mesh drops the socket, which closes it; the client connects again.
                let _ = port.send(shard as usize, ShardMessage::Connection(detached));
            }
        }
    }
}

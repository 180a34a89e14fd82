//! Drives the replication services of one shard: creates them, runs their turns, and applies a new topology to all of
//! them. `messages.rs` passes the messages of other nodes to their services.
//!
//! Invariant: handlers only queue envelopes, which are sent at the end of the loop iteration, so no handler
//! needs the links. Each service owns its state and gets what it needs of another as an argument.

mod messages;

use std::rc::Rc;

use annulus_cluster::anti_entropy::{
    Moves as TrackedMoves, Options as TrackingOptions, Shared, Tracking,
};
use annulus_cluster::coordinator::{CoordinatorOptions, Fallbacks};
use annulus_cluster::internal::InFlight;
use annulus_cluster::message::envelope;
use annulus_cluster::rebalance::ClusterMap;
use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Timestamp};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Shard;
use annulus_net::wire::response::Failure;

use crate::Replication;
use crate::anti_entropy::AntiEntropy;
use crate::anti_entropy::handover::Handovers;
use crate::anti_entropy::missed_writes::MissedWrites;
use crate::anti_entropy::streaming::catch_up::CatchUp;
use crate::anti_entropy::streaming::rebuild::Rebuild;
use crate::anti_entropy::streaming::repair::Repair;
use crate::anti_entropy::streaming::session::Session;
use crate::context::Context;
use crate::context::late_records::LateRecords;
use crate::context::responder::Responder;
use crate::delivery::answer::Answer;
use crate::delivery::mesh::ShardMap;
use crate::forward::Forwards;
use crate::ids::{BOOT_EPOCHS_PER_START, first_id, tracking_boot_epoch};
use crate::membership::clock::Clock;
use crate::membership::consensus::Registers;
use crate::membership::gossip::Gossip;
use crate::membership::rebalance::absent::Absent;
use crate::membership::rebalance::grace::GraceExtender;
use crate::membership::rebalance::moves::Moves;
use crate::membership::rebalance::split::split_shard;
use crate::membership::settings::Settings;
use crate::membership::{ReplicationOptions, truncation};
use crate::metadata::namespaces::{Mode, Schema};
use crate::metrics::ShardSnapshot;
use crate::peers::PeerEvent;
use crate::peers::links::Links;
use crate::replica::hints::Hints;
use crate::replica::overtaken::OvertakenWrites;
use crate::replica::sequences::SequenceStart;
use crate::replica::{Replica, succession};
use crate::requests::admission::early::EarlyRequests;
use crate::requests::admission::own_faults::OwnFaults;
use crate::requests::feed::{self, Feeds};
use crate::requests::linearizable::Paxos;
use crate::requests::quorum::Quorums;
use crate::timeouts::{BACKGROUND_PAUSE_NANOS, WINDOW_REUSE_NANOS};

/// Forgets gaps of partitions that other shards of the node own: no peer would ever close them, and this
/// shard could not report itself complete.
pub(crate) fn forget_gaps_of_others<D: Disk, R: Runtime>(shard: &Shard<D, R>, map: ShardMap) {
    let all = map.partitioning().all();
    let others = all.filter(|partition| !map.is_own(*partition));
    others.for_each(|partition| shard.forget_gap(partition));
}

impl Replication {
    pub(crate) fn new(
        options: ReplicationOptions,
        cluster: u128,
        map: ShardMap,
        clock: Clock,
        floor: Timestamp,
        now: Instant,
    ) -> Replication {
        let own = options.topology.own();
        let shared = Shared::new(&options.topology, map.own(), map.count());
        let first_id = first_id(options.life);
        let registers = Registers::new(&options, cluster, map);
        let coordinator = InFlight::new(own, CoordinatorOptions::default(), first_id);
        let paxos = Paxos::new(options.topology.partition_bits(), floor, first_id);
        let gossip = Gossip::new(&options.topology, clock, options.life, map.own(), now);
        let moves = Moves::new(options.rules, now);
        let mut tracking = Tracking::new(
            own,
            tracking_boot_epoch(options.life, 0),
            TrackingOptions::default(),
            shared,
        );
        tracking.set_epoch(options.topology.generation());
        Replication {
            quorums: Quorums::new(coordinator),
            forwards: Forwards::default(),
            own_faults: OwnFaults::default(),
            heartbeats: None,
            replica: Replica {
                overtaken: OvertakenWrites::default(),
                tracking,
                hints: Hints::new(options.room_bytes_max),
                reply: Vec::new(),
            },
            moves,
            grace: GraceExtender::default(),
            absent: Absent::new(options.replace_after, now),
            boot_epoch: (options.life, 0),
            settings: Settings::new(now),
            early: EarlyRequests::default(),
            fallbacks: Fallbacks::default(),
            catch_up: CatchUp::default(),
            repair: Repair::new(options.life, now),
            rebuild: Rebuild::new(now),
            gossip,
            registers,
            paxos,
            feeds: Feeds::new(floor, now),
            anti_entropy: AntiEntropy::new(now),
            missed_writes: MissedWrites::default(),
            handovers: Handovers::new(now),
            sequences: SequenceStart::Continued,
            window: (None, now),
            next_background: now,
        }
    }

    /// Applies the state of the data directory, before the first request or message.
    pub(crate) fn begin<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) {
        self.restore_handovers(&cx.store);
        self.sequences = SequenceStart::new(cx);
        self.sequences.apply(cx);
        succession::follow(cx, &mut self.replica.tracking);
    }

    /// When the next loop iteration is due without an event.
    pub(crate) fn next_timeout(&mut self) -> Instant {
        let quorums = self.quorums.next_timeout();
        let forwards = self.forwards.next_timeout();
        let registers = self.registers.next_timeout();
        let paxos = self.paxos.next_timeout();
        let relays = self.quorums.relays.next_timeout();
        let requests =
            quorums.into_iter().chain(forwards).chain(relays).chain(self.early.next_timeout());
        let soonest = requests.chain(registers).chain(paxos).chain(self.feeds.next_timeout()).min();
        let background = self.background_timeout();
        soonest.map_or(background, |at| at.min(background))
    }

    /// The first timer of the background services.
    #[inline]
    fn background_timeout(&self) -> Instant {
        let first = self.anti_entropy.next_exchange.min(self.repair.next_timeout());
        let first = self.moves.next_timeout().map_or(first, |at| at.min(first));
        let first = self.grace.next_timeout().map_or(first, |at| at.min(first));
        let first = self.own_faults.next_timeout().map_or(first, |at| at.min(first));
        self.gossip.next_timeout().map_or(first, |at| at.min(first))
    }

    /// The largest request window among the other replicas. Finding it visits every node, so the result is reused
    /// for a short time.
    #[inline]
    pub(crate) fn window<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) -> Option<u32> {
        if cx.now >= self.window.1 {
            let window = cx.health().window(cx.network.topology.own());
            self.window = (window, cx.now.after_nanos(WINDOW_REUSE_NANOS));
        }
        self.window.0
    }

    /// Adds the hint metrics.
    pub(crate) fn note_hints(&self, snapshot: &mut ShardSnapshot) {
        self.replica.hints.note_in(snapshot);
    }

    pub(crate) fn late_records(&self) -> LateRecords {
        self.paxos.late()
    }

    /// Whether no request waits for another node.
    pub(crate) fn is_idle(&self) -> bool {
        self.forwards.is_empty()
            && self.early.is_empty()
            && self.quorums.is_empty()
            && self.registers.is_idle()
            && self.paxos.is_idle()
            && self.feeds.is_idle()
    }

    /// The shard was reopened, which is a restart to the other replicas: unsynced writes are gone, purge
    /// floors are unknown, gaps may have opened. Tracking begins a new epoch, and the others announce
    /// everything again.
    pub(crate) fn replicate_anew<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        forget_gaps_of_others(&cx.store, cx.map);
        self.sequences.reopen(cx);
        self.restart_tracking(cx, None);
        self.replica.hints.count(cx, &self.replica.tracking);
        self.paxos.forget_promises(cx);
        // The reopened shard's clock lacks the timestamps of forwarded writes.
        let last_write = std::mem::take(&mut cx.earlier_writes.last);
        cx.note_write(last_write);
    }

    /// The present topology as tracking needs it.
    fn shared<D: Disk, R: Runtime>(&self, cx: &Context<D, R>) -> Shared {
        let mut shared = Shared::new(&cx.network.topology, cx.map.own(), cx.map.count());
        for (node, assumed) in &mut shared.members {
            *assumed = cx.network.peers.shard_count(*node).unwrap_or(*assumed);
        }
        shared
    }

    /// A link has reported a node's number of shards. No announcement is exchanged with a node before that.
    fn note_link<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, node: NodeId, count: u32) {
        let before = cx.network.peers.shard_count(node);
        cx.network.peers.note(cx.now, node, PeerEvent::LinkUp(count));
        match before {
            // The node has a new data directory: what its shards have announced is about other partitions.
            Some(before) if before != count => self.restart_tracking(cx, None),
            None if count != cx.map.count() => self.replica.tracking.set_shared(self.shared(cx)),
            _ => {}
        }
    }

    /// Begins a new tracking epoch. `known_since`: the topology generation since which the other nodes know
    /// what this node holds; the present one if `None`.
    fn restart_tracking<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        known_since: Option<u32>,
    ) {
        let shared = self.shared(cx);
        // Pages in flight merge into the previous shard instance, which accepts nothing.
        self.catch_up.sessions.clear();
        self.moves.caught_up.clear();
        cx.watched.serving.withheld.clear();
        self.boot_epoch.1 += 1;
        let (start, reopenings) = self.boot_epoch;
        if reopenings >= BOOT_EPOCHS_PER_START {
            // Epochs are used up: floors are announced again, and the known state stays.
            self.replica.tracking.set_shared(shared);
        } else {
            let (own, boot_epoch) =
                (cx.network.topology.own(), tracking_boot_epoch(start, reopenings));
            let generation = known_since.unwrap_or(shared.moves.generation);
            let moves = TrackedMoves { generation, ..shared.moves.clone() };
            let first = Shared { moves, ..shared.clone() };
            self.replica.tracking =
                Tracking::new(own, boot_epoch, TrackingOptions::default(), first);
            if known_since.is_some() {
                self.replica.tracking.set_shared(shared);
            }
            self.replica.tracking.set_epoch(cx.network.fence.confirmed);
            succession::follow(cx, &mut self.replica.tracking);
        }
    }

    /// The schema has replaced `previous` here: apply the new placement and announce the schema.
    pub(crate) fn spread_settings<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        previous: &Schema,
    ) {
        self.next_background = cx.now;
        let mut moved = Some(Vec::new());
        let schema = Rc::clone(&cx.schema);
        if schema.iter().any(|it| it.mode == Mode::Linearizable && previous.get(it.id).is_none()) {
            self.paxos.retire_versions(cx.store.clock_last());
        }
        let placement_groups = schema.placement_groups();
        let before = Rc::clone(&cx.network.topology);
        let generation = cx.schema.map().map_or(before.generation(), |map| map.generation);
        let is_new =
            *before.placement_groups() != placement_groups || generation != before.generation();
        if is_new && split_shard(cx, |more| self.paxos.split(more), self.boot_epoch.1) {
            let (bits, nodes) = (before.partition_bits(), before.nodes().to_vec());
            let topology = match cx.schema.map() {
                Some(map) => before.follow(map, placement_groups, cx.services.known_rings()),
                None => Topology::new(before.own(), bits, nodes, placement_groups),
            };
            match topology {
                Ok(topology) => {
                    let topology = Rc::new(topology);
                    cx.network.topology = Rc::clone(&topology);
                    cx.watched.serving.set_open(false);
                    moved = topology.moved_since(&before);
                    match &moved {
                        _ if topology.partitioning() != before.partitioning() => {
                            self.follow_split(cx, &before)
                        }
                        Some(moved) => self.replica.tracking.follow(&topology, moved),
                        None => {
                            let shared = self.shared(cx);
                            self.replica.tracking.set_shared(shared);
                        }
                    }
                    self.members_follow(cx, &before);
                    self.replica.hints.begin_grace(&before);
                    match &moved {
                        Some(moved) => {
                            self.replica.hints.count_of(cx, &self.replica.tracking, moved)
                        }
                        None => self.replica.hints.count(cx, &self.replica.tracking),
                    }
                }
                Err(error) => tracing::error!(
                    ?error,
                    "cannot compute the replica placement of the namespaces"
                ),
            }
        }
        // Also for the first topology after a start, which is no change.
        let (moment, voters) = (cx.moment(), cx.schema.map().map(ClusterMap::voters));
        if let Some(voters) = voters {
            self.registers.set_voters(moment, voters);
        }
        self.repair.update_placement(cx, moved);
        self.settings.announce(cx, previous);
    }

    /// Updates all services that depend on the topology.
    fn members_follow<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, before: &Topology) {
        let topology = Rc::clone(&cx.network.topology);
        let ids = |topology: &Topology| -> Vec<NodeId> {
            topology.nodes().iter().map(|node| node.id).collect()
        };
        if ids(&topology) != ids(before) {
            self.gossip.follow(cx);
        }
        if !topology.is_alone() {
            cx.schema.iter().for_each(|it| cx.store.note_shared(it.id.placement_group()));
        }
        cx.network.peers.follow(&topology);
        self.moves.follow(cx, before.generation());
        self.grace.note_new_topology(cx.now);
        // End catch-up sessions of partitions that this node no longer holds.
        let own = topology.own();
        let sessions = self.catch_up.sessions.iter().map(|fetch| &fetch.session);
        let is_over = |session: &&Session| !topology.holders(session.partition).contains(&own);
        let over = sessions.filter(is_over).map(|session| session.id);
        for id in over.collect::<Vec<_>>() {
            self.catch_up.end(cx, &mut self.replica.tracking, id, false);
        }
    }

    /// The topology has more partitions: reset all state that is kept by partition.
    fn follow_split<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, before: &Topology) {
        let now = cx.network.topology.generation();
        // The topology right after a split moves no partition.
        let known_since = (before.generation() + 1 == now).then_some(before.generation());
        self.restart_tracking(cx, known_since);
        self.rebuild.forget(cx);
        self.repair.rebuild_trees(cx);
    }

    /// The end of a loop iteration: carries out the decisions and sends all envelopes.
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        clients: &mut impl Responder,
        links: &mut dyn Links,
    ) -> bool {
        let mut worked = cx.network.truncations.due.is_some_and(|due| due <= cx.now);
        if worked {
            truncation::review_truncations(cx);
        }
        worked |= self.forwards.end_forwards_to_lost(cx, clients);
        worked |= !self.early.is_empty() && self.retry_early(cx, clients);
        worked |= !cx.queue.is_empty() && self.resume_requests(cx, clients);
        self.quorums.own_writes.withdraw_stalled(cx);
        worked |= self.quorums.act(cx, &mut self.replica, clients);
        worked |= self.paxos.turn(cx, &self.replica, &mut self.forwards, clients);
        worked |= self.registers.turn(cx);
        worked |= feed::turn(self, cx, clients);
        let handover_step = Handovers::turn(self, cx);
        if cx.now >= self.next_background.min(self.background_timeout()) {
            self.background_turn(cx);
        }
        if let Some(at) = handover_step {
            self.anti_entropy.next_exchange = self.anti_entropy.next_exchange.min(at);
        }
        self.missed_writes.turn(cx, &mut self.replica.tracking);
        worked |= self.forwards.expire_forwards(cx, clients);
        self.forwards.find_late(cx);
        worked |= !self.forwards.lateness.races.is_empty() && self.run_races(cx, clients);
        while !cx.refusals.get_mut().is_empty() {
            worked = true;
            cx.watched.usage.get_mut().leave();
            for (origin, failure, message) in cx.refusals.take() {
                clients.answer(
                    cx,
                    origin,
                    &Answer::Failure(Failure { message: &message, ..failure }),
                );
            }
        }
        let mark = envelope::mark(cx.map.partitioning().splits);
        let mut not_sent = Vec::new();
        worked |= cx.network.outbox.send(mark, |to, lane, bytes| {
            // All exchanges tolerate a lost envelope. Only forwarded requests can go to another node.
            if links.send(to, lane, bytes).is_err() && !self.forwards.is_empty() {
                not_sent.push(bytes.to_vec());
            }
        });
        for bytes in not_sent {
            self.forwards.not_sent(cx, &bytes, clients);
        }
        worked
    }

    /// Visits the services that no request waits for. Not inlined, so that the code of a loop iteration stays small.
    #[inline(never)]
    fn background_turn<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let Replication { anti_entropy, replica, moves, catch_up, rebuild, feeds, .. } = self;
        if anti_entropy.turn(cx, replica, moves, catch_up, rebuild, feeds) {
            let schema = Rc::clone(&cx.schema);
            self.spread_settings(cx, &schema);
        }
        if let Some(heartbeats) = &mut self.heartbeats {
            heartbeats.turn(cx, &mut self.replica.tracking, &mut self.gossip);
        }
        self.anti_entropy.renewal.turn(cx, &mut self.registers);
        self.rebuild.record_losses(cx, &mut self.registers);
        self.sequences.turn(cx, &self.replica.tracking);
        self.settings.turn(cx);
        let has_requests = !self.quorums.is_empty() || !self.paxos.is_idle();
        self.own_faults.check(cx, has_requests);
        self.grace.turn(cx, |epoch| self.quorums.has_older(epoch), &mut self.forwards);
        if self
            .moves
            .confirm_map(cx, |node, generation| !self.settings.has_reached(node, generation))
        {
            self.replica.hints.end_grace();
            self.replica.tracking.set_epoch(cx.network.fence.confirmed);
        }
        self.moves.turn(cx, &self.gossip, &self.replica, &mut self.registers);
        self.moves.places_turn(cx, &self.gossip, &mut self.forwards);
        self.absent.pledge(cx, &self.replica.tracking, &mut self.gossip);
        self.absent.turn(cx, &self.gossip, &mut self.registers, &mut self.forwards);
        self.repair.turn(cx);
        if let Some(views) = self.gossip.turn(cx) {
            self.gossip.take_views(cx, &mut self.forwards, views);
        }
        // The steps of a move follow each other's messages, and have no timers.
        if self.moves.is_confirmed() && cx.schema.map().is_none_or(ClusterMap::is_settled) {
            self.next_background = cx.now.after_nanos(BACKGROUND_PAUSE_NANOS);
        }
    }
}

//! Failure detection: shard 0 of a node runs the membership protocol and informs the other shards.
//!
//! Invariant: all shards of a node agree on the status of every member within a second: the whole list is
//! sent at each change and once a second, so a message that a full inbox dropped does no harm. Gossip
//! status and link state are separate: see `annulus_cluster::coordinator::health`.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::coordinator::{Moment, PeerStatus};
use annulus_cluster::membership::{Figures, MemberView, Membership, Options, Output, Rng, Status};
use annulus_cluster::message::{NodeHealth, PeerMessage};
use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::model::{ClockState, Instant};
use annulus_engine::runtime::Runtime;

use crate::context::admin::disk_level;
use crate::context::{Context, Network};
use crate::delivery::mesh::Message;
use crate::forward::Forwards;
use crate::health::{Fault, Faults, Traffic};
use crate::membership::clock::Clock;
use crate::membership::pledge::Pledge;
use crate::metrics::{DiskLevel, ShardSnapshot};
use crate::peers::links::Lane;
use crate::timeouts::{MEMBERS_NANOS, MEMBERS_RETRY_NANOS};

/// The shard that runs gossip for its node.
const GOSSIP_SHARD: u32 = 0;
/// Most nodes whose time is requested when a clock begins to disagree with that of this node.
const DISPUTE_PROBES_MAX: usize = 8;

/// A shard's view of the other members.
pub(crate) struct Gossip {
    /// Only on the shard that runs gossip.
    machine: Option<Membership>,
    /// As last received from that shard, in the order of node IDs.
    views: Arc<[MemberView]>,
    /// The latest boot epochs in which nodes have sent their schema's epoch. They do so when a link comes up.
    boot_epochs: BTreeMap<NodeId, u64>,
    next_broadcast: Instant,
    /// Load of the whole node, as the server measures it.
    load: u64,
    /// Faults and traffic of the whole node, as the server last reported them.
    faults: Faults,
    traffic: Option<Traffic>,
    pledge: Pledge,
    pub(crate) clock: Clock,
}

impl Gossip {
    pub(crate) fn new(
        topology: &Topology,
        clock: Clock,
        boot_epoch: u64,
        shard: u32,
        now: Instant,
    ) -> Gossip {
        let own = topology.own();
        // A node that was removed while it started has no membership, and is about to stop.
        let is_member = topology.node(own).is_some();
        let machine = (shard == GOSSIP_SHARD && is_member).then(|| {
            let seed = (u64::from(own.0) << 32) ^ boot_epoch;
            let (options, rng) = (Options::default(), Rng::new(seed));
            Membership::new(now, own, boot_epoch, topology.nodes(), options, rng)
        });
        let (views, faults, traffic) = (Arc::from([]), Faults::default(), None);
        let boot_epochs = BTreeMap::from([(own, boot_epoch)]);
        Gossip {
            machine,
            views,
            boot_epochs,
            next_broadcast: now,
            load: 0,
            faults,
            traffic,
            pledge: Pledge::None,
            clock,
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        let machine = self.machine.as_ref()?;
        Some(machine.next_timeout().min(self.next_broadcast))
    }

    /// The last known status of all members.
    pub(crate) fn views(&self) -> &[MemberView] {
        &self.views
    }

    /// The last known status of a member.
    pub(crate) fn view(&self, node: NodeId) -> Option<&MemberView> {
        let at = self.views.binary_search_by_key(&node, |view| view.node).ok()?;
        Some(&self.views[at])
    }

    pub(crate) fn note_boot_epoch(&mut self, node: NodeId, boot_epoch: u64) {
        let known = self.boot_epochs.entry(node).or_default();
        *known = boot_epoch.max(*known);
    }

    /// The latest known boot epoch of a member. After a start, gossip alone can take a second to report it.
    pub(crate) fn boot_epoch_of(&self, node: NodeId) -> Option<u64> {
        let reported = self.view(node).map(|view| view.incarnation >> 32);
        reported.max(self.boot_epochs.get(&node).copied()).filter(|epoch| *epoch > 0)
    }

    /// Adds the protocol's counters to the shard's metrics.
    pub(crate) fn note_numbers(&self, snapshot: &mut ShardSnapshot) {
        snapshot.members = self.views.to_vec();
        // Only shard 0 of a member runs the protocol.
        let Some(machine) = &self.machine else { return };
        let Figures {
            probes,
            probes_failed,
            suspicions,
            withheld,
            contradictions,
            downs,
            local_health,
            broadcasts,
        } = machine.figures();
        let counters = &mut snapshot.metrics.counters;
        counters.gossip_probes = probes;
        counters.gossip_probes_failed = probes_failed;
        counters.gossip_accusations = suspicions;
        counters.gossip_withheld = withheld;
        counters.gossip_contradictions = contradictions;
        counters.gossip_downs = downs;
        let with = |status| self.views.iter().filter(|view| view.status == status).count() as u64;
        let gauges = &mut snapshot.gauges;
        gauges.gossip_local_health = u64::from(local_health);
        gauges.gossip_rumours = broadcasts as u64;
        gauges.members_alive = with(Status::Alive);
        gauges.members_suspect = with(Status::Suspect);
        gauges.members_unreachable = with(Status::Unreachable);
        gauges.members_down = with(Status::Down);
    }

    /// The planner: the live node with the lowest ID that can store a new topology.
    pub(crate) fn planner(&self, network: &Network) -> Option<NodeId> {
        let mut members = network.topology.nodes().iter().map(|node| node.id);
        members.find(|node| self.is_alive(network, *node) && self.can_store_topology(*node))
    }

    /// Whether a member has reported no fault that keeps it on its present topology.
    pub(super) fn can_store_topology(&self, node: NodeId) -> bool {
        let faults = self.view(node).map(faults_in).unwrap_or_default();
        !faults.contains(Fault::MetadataOutdated) && faults.breakdown().is_none()
    }

    /// Whether every member is linked to this shard and alive.
    pub(crate) fn are_all_alive(&self, network: &Network) -> bool {
        network.topology.nodes().iter().all(|node| self.is_alive(network, node.id))
    }

    fn is_alive(&self, network: &Network, node: NodeId) -> bool {
        let belief = self.view(node).map(|view| view.status);
        node == network.topology.own()
            || (network.peers.is_linked(node) && belief == Some(Status::Alive))
    }

    /// Load of the whole node, in thousandths of its capacity.
    pub(crate) fn note_load(&mut self, load_milli: u64) {
        self.load = load_milli;
    }

    /// Records what the node reports about itself. A change of its faults is gossiped at once.
    pub(crate) fn note_condition(
        &mut self,
        now: Instant,
        faults: Faults,
        traffic: Option<Traffic>,
    ) {
        if std::mem::replace(&mut self.faults, faults) != faults {
            self.next_broadcast = now;
        }
        self.traffic = traffic;
    }

    /// Records the node's pledge. A change is gossiped at once.
    pub(super) fn note_pledge(&mut self, now: Instant, pledge: Pledge) {
        if std::mem::replace(&mut self.pledge, pledge) != pledge {
            self.next_broadcast = now;
        }
    }

    pub(super) fn own_faults(&self) -> Faults {
        self.faults
    }

    /// Runs the protocol if it is due.
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
    ) -> Option<Arc<[MemberView]>> {
        // Send the host's clock, not the corrected node clock.
        let moment = Moment { now: cx.now, wall: cx.runtime.host_clocks().wall };
        // Only shard 0 of a member runs the protocol.
        let Some(machine) = &mut self.machine else { return None };
        let is_broadcast_recent = cx.now < self.next_broadcast;
        if machine.next_timeout() > cx.now && is_broadcast_recent {
            return None;
        }
        let is_behind = cx.is_catching_up();
        let members_epoch = cx.network.topology.generation().into();
        if !is_broadcast_recent {
            let stats = cx.store.stats();
            let data_bytes = stats.table_bytes + stats.memory_bytes as u64;
            let is_clock_wrong = matches!(cx.watched.serving.clock(), ClockState::Off(_));
            let faults = self.faults.with(Fault::Behind, is_behind);
            // Earlier releases send 0 as heat and oldest hint, and pass both on without reading them.
            machine.set_health(NodeHealth {
                load: self.load,
                heat: self.traffic.map_or(0, Traffic::encode),
                oldest_hint: faults.with(Fault::ClockWrong, is_clock_wrong).bits()
                    | self.pledge as u64,
                disk_level: disk_level(stats.space_level) as u64,
                // Each shard has as many partitions as this one.
                data_bytes: data_bytes * u64::from(cx.map.count()),
                free_bytes: cx.services.usable_free_bytes().unwrap_or(stats.disk_free_bytes),
                settings_epoch: cx.schema.generation(),
                members_epoch,
            });
        }
        let mut out = Vec::new();
        machine.handle_timeout(moment, &mut out);
        (self.send(cx, out) || !is_broadcast_recent).then(|| self.broadcast_views(cx)).flatten()
    }

    /// A gossip message. Only shard 0 of a node sends any.
    pub(crate) fn handle_gossip<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        message: &PeerMessage<'_>,
    ) -> Option<Arc<[MemberView]>> {
        if from.shard != GOSSIP_SHARD {
            return None;
        }
        let is_disputed = self.clock.received(cx, from.node, message);
        let wants_time = self.clock.begin_time_request(cx, from.node);
        let moment = Moment { now: cx.now, wall: cx.runtime.host_clocks().wall };
        // Only shard 0 of a member runs the protocol.
        let Some(machine) = &mut self.machine else { return None };
        let mut out = Vec::new();
        machine.handle_message(moment, from.node, message, &mut out);
        if wants_time {
            // The link to it is up in both directions, so it can reply.
            machine.request_time(moment, from.node, &mut out);
        }
        if is_disputed {
            // Their replies show within a round trip which clock is wrong.
            let linked = cx.network.peers.linked().take(DISPUTE_PROBES_MAX);
            linked.for_each(|node| machine.request_time(moment, node, &mut out));
        }
        self.send(cx, out).then(|| self.broadcast_views(cx)).flatten()
    }

    /// The topology has other members.
    pub(crate) fn follow<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let now = cx.now;
        let topology = &cx.network.topology;
        if let Some(machine) = &mut self.machine
            && topology.node(topology.own()).is_some()
        {
            machine.set_members(now, topology.nodes());
            self.next_broadcast = now;
        }
    }

    /// A link is up again: send the node at once what is believed of it.
    pub(crate) fn greet<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, node: NodeId) {
        let moment = Moment { now: cx.now, wall: cx.runtime.host_clocks().wall };
        if cx.network.topology.node(node).is_none() {
            return;
        }
        // Only shard 0 of a member runs the protocol.
        let Some(machine) = &mut self.machine else { return };
        let mut out = Vec::new();
        machine.greet(node, &mut out);
        machine.request_time(moment, node, &mut out);
        self.send(cx, out);
    }

    /// Sends the protocol's messages. Returns whether the status of a member has changed.
    fn send<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, outputs: Vec<Output>) -> bool {
        let mut is_changed = false;
        for output in outputs {
            match output {
                Output::Send(node, message) => {
                    self.clock.probe_sent(cx, &message);
                    let to = PeerShard { node, shard: GOSSIP_SHARD };
                    cx.network.post(to, Lane::Foreground, &message);
                }
                Output::Changed(node, status) => {
                    is_changed = true;
                    tracing::info!(node = node.0, status = status.name(), "node status changed");
                }
            }
        }
        is_changed
    }

    /// Sends the member list to all shards of this node.
    fn broadcast_views<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
    ) -> Option<Arc<[MemberView]>> {
        let (now, shards) = (cx.now, cx.map.count());
        let machine = self.machine.as_ref()?;
        assert_eq!(cx.map.own(), GOSSIP_SHARD, "the member list has one source in a node");
        let with_clock = |view: MemberView| MemberView {
            clock_ahead_us: self.clock.ahead_us(view.node),
            ..view
        };
        let views: Arc<[MemberView]> = machine.views(now).map(with_clock).collect();
        self.next_broadcast = now.after_nanos(MEMBERS_NANOS);
        for shard in (0..shards).filter(|shard| *shard != GOSSIP_SHARD) {
            cx.mesh.outbox.push((shard, Message::Members(Arc::clone(&views))));
        }
        Some(views)
    }

    /// An inbox was full: send the list again soon. Not in every loop iteration, because it goes to all shards.
    pub(crate) fn views_refused<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        self.next_broadcast = self.next_broadcast.min(cx.now.after_nanos(MEMBERS_RETRY_NANOS));
    }

    /// Takes over the member list from shard 0.
    pub(crate) fn take_views<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        forwards: &mut Forwards,
        views: Arc<[MemberView]>,
    ) {
        let own = cx.network.topology.own();
        let health = cx.health_mut();
        for view in views.iter().filter(|view| view.node != own) {
            health.set_peer_status(view.node, peer_status_of(view.status));
            // A node that lost its power does not close its connections.
            if view.status == Status::Down {
                forwards.lost.push(view.node);
            }
        }
        debug_assert!(views.is_sorted_by_key(|view| view.node), "members are ordered by ID");
        self.views = views;
        if cx.network.peers.set_faults(|node| self.view(node).map(faults_in).unwrap_or_default()) {
            cx.network.idempotency_keys.note_peer_change(cx.now);
        }
    }
}

/// Maps a gossip status to the coordinator's. Unreachable nodes are known from their links, sooner.
fn peer_status_of(status: Status) -> PeerStatus {
    match status {
        Status::Alive => PeerStatus::Healthy,
        Status::Suspect | Status::Unreachable => PeerStatus::Suspected,
        Status::Down => PeerStatus::Down,
    }
}

/// Earlier releases report only their disk level.
pub(super) fn faults_in(view: &MemberView) -> Faults {
    let level = DiskLevel::of(u8::try_from(view.health.disk_level).unwrap_or(u8::MAX));
    Faults::from_bits(view.health.oldest_hint & !Pledge::BITS) | Faults::of_disk_level(level)
}

#[cfg(test)]
mod tests {
    use annulus_cluster::{NodeInfo, Weight};
    use annulus_engine::sim::SimExecutor;

    use super::*;

    #[test]
    fn requests_skip_only_down_nodes() {
        let peer_statuses = Status::ALL.map(peer_status_of);
        let [healthy, suspected, down] =
            [PeerStatus::Healthy, PeerStatus::Suspected, PeerStatus::Down];
        assert_eq!(peer_statuses, [healthy, suspected, suspected, down]);
    }

    /// Another shard of the node may apply a new topology while this one is still opening.
    #[test]
    fn node_removed_during_startup_has_no_membership_state() {
        let others = [1, 2].map(|id| NodeInfo {
            id: NodeId(id),
            peer: String::new(),
            client: String::new(),
            dc: "dc".into(),
            rack: "rack".into(),
            weight: Weight::ONE,
        });
        let members = |own| Topology::new(NodeId(own), 3, others.to_vec(), [1]).unwrap();
        let runtime = SimExecutor::new(1).runtime();
        let has_machine = |own| {
            let clock = Clock::new(&runtime, GOSSIP_SHARD, true, Instant(0));
            Gossip::new(&members(own), clock, 1, GOSSIP_SHARD, Instant(0)).machine.is_some()
        };
        assert!(has_machine(2));
        assert!(!has_machine(3));
    }
}

//! Partition moves on one shard: it applies new topologies, reports its progress and, on shard 0 of the
//! planner, plans the next step. The planner is the live node with the lowest ID. A node that cannot store a new
//! topology counts as down: it does not plan, and its reports are ignored, so only its own partitions wait for it.
//!
//! ```text
//! a newer schema -> topology, tracking, links change at once; after a grace period it is confirmed: from
//!                   then on requests of an older topology are refused here
//! every 250 ms, while a partition moves:   a report -> shard 0 of the planner (`reports.rs`)
//! there:  all reports -> plan::next_under -> map.step, a change of the register like any other
//! ```
//!
//! Invariant: what a shard reports of a confirmed topology stays true until it applies another. While nothing
//! moves none of this does anything.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use annulus_cluster::anti_entropy::{PeerShard, Succession};
use annulus_cluster::membership::MemberView;
use annulus_cluster::message::PeerMessage;
use annulus_cluster::rebalance::plan::{MoveStatus, Policy, Rules, next_under};
use annulus_cluster::rebalance::progress::Progress;
use annulus_cluster::rebalance::window::Window;
use annulus_cluster::rebalance::{ClusterMap, MemberState, Stage};
use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::model::{Instant, PartitionId};
use annulus_engine::runtime::Runtime;

use crate::commands::change::SchemaChange;
use crate::commands::loss::linearizable_groups;
use crate::context::Context;
use crate::context::view::View;
use crate::delivery::mesh::{Message, MovesReport};
use crate::health::Fault;
use crate::health::abilities::TRUSTED;
use crate::membership::consensus::Registers;
use crate::membership::gossip::{Gossip, faults_in};
use crate::membership::rebalance::reports::{self, Reports, Scope};
use crate::metadata::upgrade::Feature;
use crate::peers::links::Lane;
use crate::replica::{Replica, is_damaged, succession};
use crate::timeouts::{
    EXTENSION_NANOS_MAX, FIRST_READ_NANOS, GRACE_NANOS, IDLE_GRACE_NANOS, IDLE_NANOS, NEWS_NANOS,
    READ_NANOS, REPORT_NANOS, SPREAD_NANOS_MAX, STEP_NANOS, STOPPED_CLOCK_US,
};

/// Partitions whose seen-sets one loop iteration compares with those of the old replicas: some 300 us.
const COMPARED_AT_ONCE: usize = 256;
/// The shard that plans, and that collects the reports of its node.
pub(crate) const PLANNER_SHARD: u32 = 0;

/// A topology that was applied and is not confirmed yet.
#[derive(Clone, Copy, Debug)]
struct Unconfirmed {
    applied_at: Instant,
    /// The generation of the schema that contains it.
    schema_generation: u64,
    /// The first task id after it was applied.
    first_task: u64,
    /// When the grace period began.
    grace_since: Option<Instant>,
}

/// The state of partition moves on this shard.
#[derive(Debug)]
pub(crate) struct Moves {
    pub(crate) rules: Rules,
    /// The present topology, until it is confirmed.
    taken_over: Option<Unconfirmed>,
    /// Held by merges that began under earlier topologies, while there are any.
    older: Vec<Rc<()>>,
    /// Partitions that have caught up in the present topology, each with the log position that makes this durable.
    pub(crate) caught_up: BTreeMap<PartitionId, Lsn>,
    /// Where the search for such partitions continues, while it is under way. The next report waits for its end.
    next_compared: Option<PartitionId>,
    /// Empty except on shard 0.
    reports: Reports,
    /// On the planning shard: when the nodes are next asked for their location.
    pub(crate) next_places: Option<Instant>,
    next_report: Instant,
    /// When the reports were last used for a step, or sent on.
    reviewed_at: Instant,
    /// The topology generation from which the last step was proposed, and when it may be proposed again.
    proposed: (u32, Instant),
    /// On the planning shard: when the register is read next, if this node is the planner.
    next_read: Instant,
    /// The epoch of the schema that was checked last, and whether its topology has steps to plan.
    looked: (u64, bool),
    pub(crate) progress: Progress,
}

impl Moves {
    pub(crate) fn new(rules: Rules, now: Instant) -> Moves {
        Moves {
            rules,
            taken_over: None,
            older: Vec::new(),
            caught_up: BTreeMap::new(),
            next_compared: None,
            reports: Reports::default(),
            next_places: None,
            next_report: now,
            reviewed_at: now,
            proposed: (0, now),
            next_read: now.after_nanos(FIRST_READ_NANOS),
            looked: (0, false),
            progress: Progress::default(),
        }
    }

    /// Whether all requests that were begun under an older topology have ended.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.taken_over.is_none()
    }

    /// When the report that is being prepared was due, if there is one.
    #[inline]
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.next_compared.map(|_| self.next_report)
    }
}

impl Moves {
    /// A new topology was applied: operations begun under the previous one may end first.
    pub(crate) fn follow<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, before: u32) {
        let left = cx.schema.map().map_or(0, ClusterMap::partitions_left);
        self.progress.note(cx.now, left);
        self.taken_over = Some(Unconfirmed {
            applied_at: cx.now,
            schema_generation: cx.schema.generation(),
            first_task: cx.waiting.next_id(),
            grace_since: None,
        });
        self.older.push(std::mem::take(&mut cx.merging));
        self.caught_up.clear();
        self.next_compared = None;
        self.next_report = cx.now;
        cx.network.fence.follow(&cx.network.topology, before);
    }

    /// Reports progress and plans the next step, if due.
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        gossip: &Gossip,
        replica: &Replica,
        registers: &mut Registers,
    ) {
        self.read_register(cx, gossip, registers);
        let (now, first_compared) = (cx.now, self.next_compared.take().unwrap_or(PartitionId(0)));
        // A single node of the first release has no topology.
        let Some(map) = cx.schema.map() else { return };
        if self.looked.0 != cx.schema.epoch() {
            self.looked =
                (cx.schema.epoch(), cx.schema.has_topology_steps(cx.server_info.welcome.cluster));
        }
        if !self.looked.1 {
            return;
        }
        let is_news_due =
            self.reports.has_changed() && now.nanos_since(self.reviewed_at) >= NEWS_NANOS;
        if (now < self.next_report && !is_news_due) || cx.network.topology.generation() == 0 {
            return;
        }
        let (own, planner) = (cx.network.topology.own(), gossip.planner(&cx.network));
        // Planners of earlier releases require a report from every shard.
        let is_combined = cx.schema.has(Feature::NodeReports) || planner == Some(own);
        if now >= self.next_report {
            self.next_compared = self.note_caught_up(cx, replica, first_compared);
            if self.next_compared.is_some() {
                return;
            }
            self.next_report = now.after_nanos(REPORT_NANOS);
            let (shard, report) = (cx.map.own(), self.report(cx, gossip, replica, map));
            if !is_combined {
                send_report(cx, planner, report, Scope::Shard(shard));
            } else if shard == PLANNER_SHARD {
                self.take_report(cx, shard, report);
            } else {
                cx.mesh.outbox.push((PLANNER_SHARD, Message::Moving(shard, Box::new(report))));
            }
        }
        self.reports.mark_reviewed();
        self.reviewed_at = now;
        if cx.map.own() != PLANNER_SHARD || !is_combined {
            return;
        }
        let generation = cx.network.topology.generation();
        if planner == Some(own) {
            self.plan_step(cx, gossip, registers);
        } else if let Some(report) = self.reports.of_own_node(now, own, cx.map.count(), generation)
        {
            send_report(cx, planner, report, Scope::Node);
        }
    }

    /// Refuses requests of older topologies from now on, if none of their operations is in progress any more.
    /// Returns whether that changed just now. `lacks_schema`: whether a node may still
    /// coordinate requests without the schema of this generation.
    pub(crate) fn confirm_map<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        lacks_schema: impl Fn(NodeId, u64) -> bool,
    ) -> bool {
        let now = cx.now;
        // The present topology is confirmed already.
        let Some(unconfirmed) = &mut self.taken_over else { return false };
        if unconfirmed.grace_since.is_none() {
            let mut peers =
                cx.network.peers.linked().filter(|it| cx.network.topology.node(*it).is_some());
            if now < unconfirmed.applied_at.after_nanos(SPREAD_NANOS_MAX)
                && peers.any(|node| {
                    cx.can(node, TRUSTED, None) && lacks_schema(node, unconfirmed.schema_generation)
                })
            {
                return false;
            }
        }
        let last_request = cx.network.fence.last_request.get();
        let is_idle = last_request.is_none_or(|at| now.nanos_since(at) >= IDLE_NANOS);
        let grace_nanos = if is_idle { IDLE_GRACE_NANOS } else { GRACE_NANOS };
        let limit = unconfirmed.applied_at.after_nanos(EXTENSION_NANOS_MAX);
        let extended_at = cx.network.fence.grace_extended_at.min(limit);
        let grace_since = extended_at.max(*unconfirmed.grace_since.get_or_insert(now));
        let grace_until = grace_since.after_nanos(grace_nanos);
        let (first, mark) = (cx.waiting.first_id(), unconfirmed.first_task);
        self.older.retain(|token| Rc::strong_count(token) > 1);
        let is_busy = !self.older.is_empty() || first.is_some_and(|first| first < mark);
        if now < grace_until || is_busy {
            return false;
        }
        let generation = cx.network.topology.generation();
        self.taken_over = None;
        debug_assert!(cx.network.fence.confirmed <= generation, "a confirmation is never revoked");
        cx.network.fence.confirmed = generation;
        self.next_report = now;
        true
    }

    /// Records the partitions in which this new or remaining replica has all writes of the old replicas. Checks
    /// some partitions from `first` on, and returns the next one if there are more.
    fn note_caught_up<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        replica: &Replica,
        first: PartitionId,
    ) -> Option<PartitionId> {
        let (topology, view) = (&cx.network.topology, View { shard: &cx.store, wall: cx.wall });
        let mut compared = 0;
        for partition in cx.own_partitions().into_iter().filter(|it| *it >= first) {
            if topology.stage(partition) != Stage::Both || self.caught_up.contains_key(&partition) {
                continue;
            }
            let Some(old) = sources(topology, partition) else { continue };
            if compared == COMPARED_AT_ONCE {
                return Some(partition);
            }
            compared += 1;
            let since = cx.network.fence.written_since(partition).unwrap_or(topology.generation());
            if replica.tracking.has_all_of(partition, &old, since, &view)
                && !succession::may_revert(cx, &replica.tracking, partition)
                && !is_damaged(&cx.store, partition.range(topology.partition_bits()))
            {
                self.caught_up.insert(partition, cx.store.visible());
            }
        }
        None
    }

    fn report<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        gossip: &Gossip,
        replica: &Replica,
        map: &ClusterMap,
    ) -> MovesReport {
        let (tracking, topology) = (&replica.tracking, &cx.network.topology);
        let mut report = MovesReport {
            generation: topology.generation(),
            confirmed: cx.network.fence.confirmed,
            is_empty: false,
            ready: BTreeSet::new(),
        };
        if map.generation != report.generation {
            return report;
        }
        let bits = topology.partition_bits();
        // A replica with a gap may be unable to vote or to write siblings, so requests must not depend on it yet.
        // Closing a gap requires replies from all members, and a move must not wait for one that is down.
        // It also requires the writes that a force-removed member reports, which are never fetched from there.
        let is_removing = map.members.iter().any(|member| member.state == MemberState::Dead);
        let awaits_gaps = gossip.are_all_alive(&cx.network) && !is_removing;
        // From the stage `both` on, linearizable keys need the vote of a new replica, which requires replies from all
        // members. While one is down, their partitions therefore keep their voters, and only the others move. A forced
        // removal does not wait, because it ends only with its moves.
        let is_any_down = map.members.iter().any(|member| {
            member.state != MemberState::Joining
                && member.info.id != topology.own()
                && !cx.network.peers.is_linked(member.info.id)
        });
        let linearizable = linearizable_groups(&cx.schema);
        let awaits_vote = |partition: PartitionId| {
            !is_removing
                && (!is_any_down || linearizable.contains(&partition.placement_group(bits)))
        };
        // A member whose log has no room cannot advance its clock, so it closes no gap either. Like one that is down, it
        // delays only the partitions that stay on it: their linearizable keys would lack two votes.
        let full = full_nodes(gossip);
        let may_wait = |partition: PartitionId| {
            let is_stopped = |node: &&NodeId| {
                let promise = tracking.promise_of(**node, partition);
                promise.is_some_and(|it| cx.wall.0.saturating_sub(it.wall().0) > STOPPED_CLOCK_US)
            };
            let mut stopped = full.iter().filter(is_stopped).peekable();
            let new = topology.replicas_on(partition, map.placement(partition).to);
            stopped.peek().is_none() || stopped.any(|node| new.contains(node))
        };
        // With `periodic` durability, a crash would take back what is only visible.
        let is_complete = |partition: PartitionId| {
            self.caught_up.get(&partition).is_some_and(|lsn| *lsn <= cx.store.durable())
                && !(awaits_gaps && cx.store.has_gap(partition) && may_wait(partition))
                && !is_damaged(&cx.store, partition.range(bits))
        };
        // The lost shard may return, with records of any partition.
        let is_unconfirmed = tracking.succession() == Succession::Unconfirmed;
        for partition in cx.own_partitions() {
            let is_listed = match (topology.stage(partition), topology.moves_here_from(partition)) {
                (_, Some(_)) if is_unconfirmed => false,
                // With no old replica left, the hints here are the only copies, and no node could take them.
                (Stage::Prepared, Some(old)) => {
                    let is_empty =
                        cx.store.seen(partition).is_empty() && !cx.store.is_busy(partition);
                    let lacks_vote = !cx.store.is_founded(partition);
                    old.is_empty()
                        || (is_empty
                            && !(lacks_vote && awaits_vote(partition) && may_wait(partition)))
                }
                (Stage::Both, Some(_)) => is_complete(partition),
                // A remaining replica lists what is not ready: see `reports::invert_remaining`.
                (Stage::Both, None) => {
                    topology.remains_here_from(partition).is_some() && !is_complete(partition)
                }
                _ => false,
            };
            if is_listed {
                report.ready.insert(partition);
            }
        }
        report.is_empty = topology.is_leaving()
            && !is_unconfirmed
            && cx.own_partitions().into_iter().all(|partition| {
                !tracking.is_holder(partition)
                    && cx.store.seen(partition).is_empty()
                    && !cx.store.is_busy(partition)
            });
        report
    }

    /// A shard of this node has reported its progress.
    pub(crate) fn take_report<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        shard: u32,
        report: MovesReport,
    ) {
        self.reports.insert(cx.now, cx.network.topology.own(), Scope::Shard(shard), report);
    }

    /// Another node has reported its progress, or that of one of its shards.
    pub(crate) fn handle_moves_report<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        from: PeerShard,
        message: &PeerMessage<'_>,
    ) {
        self.reports.receive(cx.now, from, message);
    }

    /// The status of each reachable node that has reported recently for all its shards.
    fn move_statuses<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        gossip: &Gossip,
    ) -> BTreeMap<NodeId, MoveStatus> {
        let topology = &cx.network.topology;
        let members = shard_counts(cx)
            .filter(|(node, _)| topology.node(*node).is_some() && gossip.can_store_topology(*node));
        let status = |(node, shard_count)| {
            Some((node, self.reports.status(cx.now, node, shard_count, topology.generation())?))
        };
        members.filter_map(status).collect()
    }

    /// Reads the register, to find and apply a topology that is newer than the known one.
    fn read_register<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        gossip: &Gossip,
        registers: &mut Registers,
    ) {
        let now = cx.now;
        if cx.map.own() != PLANNER_SHARD || now < self.next_read {
            return;
        }
        self.next_read = now.after_nanos(READ_NANOS);
        if gossip.planner(&cx.network) != Some(cx.network.topology.own()) {
            return;
        }
        // A step to the known topology changes nothing.
        if let Some(known) = cx.schema.map().cloned() {
            registers.submit(cx, SchemaChange::Step(Box::new(known)));
        }
    }

    /// Plans the next step, and proposes it to the register.
    fn plan_step<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        gossip: &Gossip,
        registers: &mut Registers,
    ) {
        let (now, topology) = (cx.now, &cx.network.topology);
        assert_eq!(cx.map.own(), PLANNER_SHARD, "only shard 0 plans");
        let cluster = cx.server_info.welcome.cluster;
        if self.proposed.0 == topology.generation() && now < self.proposed.1 {
            return;
        }
        // A single node of the first release has no topology.
        let Some(map) = cx.schema.map() else { return };
        if map.generation != topology.generation() {
            return;
        }
        let (mut move_statuses, window) = (self.move_statuses(cx, gossip), || window(cx, gossip));
        reports::invert_remaining(&mut move_statuses, map, topology);
        // No partition begins to move to a layout that assumes a wrong number of shards.
        let corrected = map.with_corrected_shard_counts(&shard_counts(cx).collect());
        let (rules, full) = (self.rules, full_nodes(gossip));
        let policy = Policy { full_nodes: &full, ..cx.schema.planner_policy() };
        // No partition is ready for its next stage.
        let Some(step) = corrected
            .or_else(|| next_under(map, cluster, topology, &move_statuses, rules, policy, window))
        else {
            return;
        };
        self.proposed = (map.generation, now.after_nanos(STEP_NANOS));
        registers.submit(cx, SchemaChange::Step(Box::new(step)));
    }

    /// Describes this shard's progress in messages of failed tests.
    #[must_use]
    pub(crate) fn describe_moves<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        gossip: &Gossip,
        replica: &Replica,
    ) -> String {
        let Some(map) = cx.schema.map() else { return String::new() };
        let (tracking, topology) = (&replica.tracking, &cx.network.topology);
        let view = View { shard: &cx.store, wall: cx.wall };
        let mut text = format!(
            "map {} confirmed {} older {} planner {:?} ready {:?} said {:?}",
            topology.generation(),
            cx.network.fence.confirmed,
            self.older.len(),
            gossip.planner(&cx.network),
            self.report(cx, gossip, replica, map).ready,
            self.move_statuses(cx, gossip)
                .iter()
                .map(|(n, s)| (n.0, s.confirmed))
                .collect::<Vec<_>>(),
        );
        for partition in cx.own_partitions() {
            if topology.stage(partition) != Stage::Settled
                && let Some(old) = sources(topology, partition)
            {
                text.push_str(&format!(
                    "; p{} {:?} from {old:?} holder {} empty {} busy {} all {} gap {} lag {:?} damaged {}",
                    partition.0,
                    topology.stage(partition),
                    tracking.is_holder(partition),
                    cx.store.seen(partition).is_empty(),
                    cx.store.is_busy(partition),
                    tracking.has_all_of(partition, &old, cx.network.fence.confirmed, &view),
                    cx.store.has_gap(partition),
                    tracking.lagging(partition, &view),
                    is_damaged(&cx.store, partition.range(topology.partition_bits())),
                ));
            }
        }
        text
    }
}

/// The members that report a full disk.
fn full_nodes(gossip: &Gossip) -> Vec<NodeId> {
    let is_full = |view: &&MemberView| faults_in(view).contains(Fault::DiskFull);
    gossip.views().iter().filter(is_full).map(|view| view.node).collect()
}

/// The old replicas of a moving partition, if this node must catch up with them.
fn sources(topology: &Topology, partition: PartitionId) -> Option<Vec<NodeId>> {
    topology.moves_here_from(partition).or_else(|| topology.remains_here_from(partition))
}

fn send_report<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    planner: Option<NodeId>,
    report: MovesReport,
    scope: Scope,
) {
    if let Some(node) = planner {
        let to = PeerShard { node, shard: PLANNER_SHARD };
        cx.network.post(to, Lane::Foreground, &reports::message(report, scope));
    }
}

/// This node and all reachable ones, each with its number of shards.
pub(crate) fn shard_counts<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
) -> impl Iterator<Item = (NodeId, u32)> {
    let peers = cx.network.peers.links();
    peers.chain([(cx.network.topology.own(), cx.map.count())])
}

/// How many partitions may move at a time, from the shard counts in the links and the data sizes in gossip.
fn window<D: Disk, R: Runtime>(cx: &Context<D, R>, gossip: &Gossip) -> Window {
    let topology = &cx.network.topology;
    // A node that has not measured its disk yet reports zero for both.
    let reported =
        gossip.views().iter().filter(|it| it.health.data_bytes > 0 || it.health.free_bytes > 0);
    let data_bytes = reported.map(|view| (view.node, view.health.data_bytes)).collect();
    Window::new(
        topology,
        shard_counts(cx).collect(),
        &data_bytes,
        cx.services.moving_bytes_per_shard(),
    )
}

//! Removes nodes that are down for good, on the planner. [`annulus_cluster::rebalance::absent`] decides which
//! nodes, and `sole_copies.rs` keeps those that may have the only copy of a write. A node with a broken disk can count
//! as down (`lifecycle/breakdown.rs`).
//!
//! All nodes keep planned stops (`annulus drain`) in memory. Each node sends them to one other every second,
//! which may have started since, so only a restart of the whole cluster loses one. The node at which an operator
//! has withdrawn a stop repeats that in the same way, for a node that was paused or cut off. It names the stop by its
//! end, so a late message cannot withdraw a later one.
//!
//! Invariant: every node records which nodes are down, so that a new planner knows since when; only the
//! planner acts.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::Tracking;
use annulus_cluster::membership::Status as Belief;
use annulus_cluster::rebalance::MemberState;
use annulus_cluster::rebalance::absent::{
    Absences, Kept, PlannedStop, give_up, in_silent_data_centres,
};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::request::{Admin, Outgoing};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::commands::change::{SchemaChange, check_data_centres};
use crate::commands::error::AdminError;
use crate::commands::loss::check_removal;
use crate::context::Context;
use crate::context::done::Done;
use crate::delivery::answer::Origin;
use crate::delivery::mesh::Message;
use crate::forward::Forwards;
use crate::health::Fault;
use crate::lifecycle::breakdown::{counts_as_down, loses_majority};
use crate::membership::conditions;
use crate::membership::consensus::Registers;
use crate::membership::gossip::{Gossip, faults_in};
use crate::membership::rebalance::moves::PLANNER_SHARD;
use crate::membership::rebalance::sole_copies::SoleCopies;
use crate::metadata::member_commands::{DRAIN, Drain, PLANNED, Planned, WITHDRAWN};
use crate::metadata::namespaces::Schema;
use crate::peers::PeerTable;
use crate::timeouts::{ABSENCE_CHECK_NANOS, COMMAND_NANOS};

/// Longest planned stop, in milliseconds: a year.
const PLANNED_MS_MAX: u64 = 365 * 24 * 3_600_000;

/// Nodes that are down or will be stopped.
pub(crate) struct Absent {
    /// Nanoseconds that a node must be down before it is removed; `None`: it is never removed.
    after: Option<u64>,
    absences: Absences,
    /// The stops that an operator has withdrawn at this node, until they would have ended.
    withdrawals: Vec<Planned>,
    next_look: Instant,
    pub(crate) sole_copies: SoleCopies,
    /// Why this node, as the planner, keeps nodes that have been down for too long, and when it last decided that.
    kept: (Instant, Arc<BTreeMap<u32, String>>),
    /// The node to which planned stops were sent last.
    last_recipient: NodeId,
}

impl Absent {
    pub(crate) fn new(after: Option<u64>, now: Instant) -> Absent {
        Absent {
            after,
            absences: Absences::default(),
            withdrawals: Vec::new(),
            next_look: now,
            sole_copies: SoleCopies::new(now),
            kept: (now, Arc::default()),
            last_recipient: NodeId(0),
        }
    }
}

fn to_message((node, PlannedStop { until, starts }): (NodeId, PlannedStop)) -> Planned {
    Planned { node: node.0, until_us: until.0, starts }
}

/// The status of a member as far as its removal is concerned.
fn status_of(gossip: &Gossip, schema: &Schema, node: NodeId) -> Option<Belief> {
    gossip.view(node).map(|view| {
        if counts_as_down(faults_in(view), schema) { Belief::Down } else { view.status }
    })
}

impl Absent {
    /// Changes after how many nanoseconds a node that is down is removed.
    pub(crate) fn replace_after(&mut self, after: Option<u64>) {
        self.after = after;
    }

    /// Why this node, as the planner, does not remove nodes that have been down for too long, by node ID.
    pub(crate) fn kept(&self, now: Instant) -> BTreeMap<u32, String> {
        let (at, kept) = &self.kept;
        let is_current = now.nanos_since(*at) < 3 * ABSENCE_CHECK_NANOS;
        if is_current { BTreeMap::clone(kept) } else { BTreeMap::new() }
    }

    pub(crate) fn note_kept(&mut self, now: Instant, kept: Arc<BTreeMap<u32, String>>) {
        self.kept = (now, kept);
    }

    /// Lets the other nodes know whether they may remove this one.
    pub(crate) fn pledge<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &Tracking,
        gossip: &mut Gossip,
    ) {
        self.sole_copies.turn(cx, tracking, gossip, self.after.is_some());
    }

    /// The node after the last one that planned stops were sent to, if there are any.
    fn next_recipient(&mut self, peers: &PeerTable) -> Option<NodeId> {
        if self.absences.planned().next().is_none() && self.withdrawals.is_empty() {
            return None;
        }
        let next = peers.linked().find(|it| *it > self.last_recipient).or(peers.linked().next())?;
        self.last_recipient = next;
        Some(next)
    }

    /// An operator will stop a node for a while: records it on all nodes, or reports which node cannot.
    pub(crate) fn drain_member<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        gossip: &Gossip,
        forwards: &mut Forwards,
        origin: Origin,
        deadline: Instant,
        drain: Drain,
    ) {
        if cx.map.own() != PLANNER_SHARD {
            let mut body = Vec::new();
            let json = &serde_json::json!(drain).to_string();
            Outgoing::Admin(Admin { command: DRAIN, json }).encode(&mut body);
            let body = body.into();
            if let Err(origin) = cx.forward(PLANNER_SHARD, Opcode::Admin, body, deadline, origin) {
                cx.refuse_later(
                    origin,
                    Failure::new(
                        Status::BUSY,
                        "overloaded: too many requests are waiting for shard 0",
                    ),
                );
            }
            return;
        }
        let planned = match self.plan_stop(cx, gossip, drain) {
            Ok(planned) => planned,
            Err(refusal) => {
                return cx.spawn(std::future::ready(Done::Admin { origin, reply: Err(refusal) }));
            }
        };
        let json = serde_json::json!(planned).to_string();
        let others: Vec<NodeId> = cx.network.peers.linked().collect();
        let send =
            |node| Some((node, forwards.send_to_member(cx, node, deadline, PLANNED, &json)?));
        let replies: Vec<_> = others.into_iter().filter_map(send).collect();
        cx.spawn(async move {
            let mut reply = Ok(json.into_bytes());
            for (node, pending) in replies {
                if let Ok((Status::UNSUPPORTED, _)) = pending.await {
                    let what = format!(
                        "node {node} runs an older version, which may still replace the stopped node; \
                     upgrade node {node} first"
                    );
                    reply = Err((Status::FAILED, what).into());
                }
            }
            Done::Admin { origin, reply }
        });
    }

    fn plan_stop<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        gossip: &Gossip,
        Drain { node, for_ms }: Drain,
    ) -> Result<Planned, AdminError> {
        let bad = |what: String| AdminError::from((Status::BAD_REQUEST, what));
        if !(1..=PLANNED_MS_MAX).contains(&for_ms) {
            return Err(bad("invalid drain duration: expected 1 ms to 365 days".to_owned()));
        }
        let known = cx.schema.map().and_then(|map| map.member(NodeId(node)));
        match known.map(|member| member.state) {
            Some(MemberState::Joining | MemberState::Up) => {}
            Some(state) => {
                return Err(
                    (Status::FAILED, format!("node {node} is already {}", state.name())).into()
                );
            }
            None => {
                let what =
                    format!("node {node} is not a member; `annulus status` lists the members");
                return Err((Status::FAILED, what).into());
            }
        }
        let until_us = cx.wall.0.saturating_add(for_ms * 1000);
        let starts = gossip.boot_epoch_of(NodeId(node));
        let planned = Planned { node, until_us, starts };
        if (PlannedStop { until: WallMicros(until_us), starts }).is_ending(cx.wall) {
            let known = self.absences.planned().filter(|(id, _)| id.0 == node);
            self.withdrawals.extend(known.map(to_message));
        }
        self.note_planned(cx, planned);
        Ok(planned)
    }

    pub(crate) fn note_planned<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        Planned { node, until_us, starts }: Planned,
    ) {
        let stop = PlannedStop { until: WallMicros(until_us), starts };
        if self.absences.receive(NodeId(node), stop, cx.wall) {
            let seconds = until_us.saturating_sub(cx.wall.0) / 1_000_000;
            tracing::info!(
                node,
                seconds,
                "planned stop recorded: the node will not be replaced during it"
            );
            self.share_planned(cx);
        }
    }

    pub(crate) fn note_withdrawn<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        Planned { node, until_us, .. }: Planned,
    ) {
        if self.absences.withdraw(NodeId(node), WallMicros(until_us)) {
            tracing::info!(node, "planned stop withdrawn");
            self.share_planned(cx);
        }
    }

    fn planned(&self) -> Vec<Planned> {
        self.absences.planned().map(to_message).collect()
    }

    /// Lets every shard of this node see the planned stops, before the announcement is acknowledged.
    fn share_planned<D: Disk, R: Runtime>(&self, cx: &Context<D, R>) {
        if cx.map.own() == PLANNER_SHARD {
            cx.services.set_planned_stops(self.planned());
        }
    }

    /// Sends all planned stops and withdrawals to a node, which may have missed or forgotten them.
    pub(crate) fn send_planned_stops<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        forwards: &mut Forwards,
        to: NodeId,
    ) {
        if cx.map.own() != PLANNER_SHARD {
            return;
        }
        // A stop that is ending would withdraw a later one.
        let wall = cx.wall;
        let stops = self.absences.planned().filter(|(_, stop)| !stop.is_ending(wall));
        let withdrawals = self.withdrawals.iter().map(|it| (WITHDRAWN, *it));
        for (command, planned) in stops.map(|it| (PLANNED, to_message(it))).chain(withdrawals) {
            let json = serde_json::json!(planned).to_string();
            // It gets them from other nodes too.
            let _ =
                forwards.send_to_member(cx, to, cx.now.after_nanos(COMMAND_NANOS), command, &json);
        }
    }

    /// Removes a node that has been down or broken for too long, if this node is the planner.
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        gossip: &Gossip,
        registers: &mut Registers,
        forwards: &mut Forwards,
    ) {
        let (now, wall, shard) = (cx.now, cx.wall, cx.map.own());
        if shard != PLANNER_SHARD || now < self.next_look {
            return;
        }
        self.next_look = now.after_nanos(ABSENCE_CHECK_NANOS);
        self.absences.end_planned(wall, |node| gossip.boot_epoch_of(node));
        self.withdrawals.retain(|stop| wall.0 < stop.until_us);
        self.share_planned(cx);
        if let Some(node) = self.next_recipient(&cx.network.peers) {
            self.send_planned_stops(cx, forwards, node);
        }
        self.sole_copies.note_pledges(gossip.views());
        // Nodes are never replaced.
        let Some(after) = self.after else { return };
        let is_alive = |node| status_of(gossip, &cx.schema, node) == Some(Belief::Alive);
        let spared =
            cx.schema.map().map(|map| in_silent_data_centres(map, is_alive)).unwrap_or_default();
        // The downtime of these nodes begins anew afterwards, so that they have time to return.
        let is_paused = cx.schema.topology_settings().moves_paused;
        let counted =
            gossip.views().iter().filter(|view| !is_paused && !spared.contains(&view.node));
        self.absences.look(
            now,
            counted.filter_map(|view| Some((view.node, status_of(gossip, &cx.schema, view.node)?))),
        );
        let gone: Vec<NodeId> = self.absences.for_nanos(after).collect();
        let is_planner = gossip.planner(&cx.network) == Some(cx.network.topology.own());
        if !gone.is_empty() && is_planner {
            self.give_up_one(cx, gossip, registers, &gone);
        }
    }

    /// One node at a time: the next decision needs the topology without the first.
    fn give_up_one<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        gossip: &Gossip,
        registers: &mut Registers,
        gone: &[NodeId],
    ) {
        let topology = &cx.network.topology;
        assert_eq!(cx.map.own(), PLANNER_SHARD, "only shard 0 removes nodes");
        debug_assert_eq!(
            gossip.planner(&cx.network),
            Some(topology.own()),
            "only the planner acts"
        );
        // The newest topology is not applied here yet.
        let Some(map) = cx.schema.map().filter(|it| it.generation == topology.generation()) else {
            return;
        };
        let is_alive = |node| status_of(gossip, &cx.schema, node) == Some(Belief::Alive);
        let is_member = |node: &&NodeId| {
            map.member(**node).is_some_and(|member| member.state != MemberState::Dead)
        };
        let mut kept = BTreeMap::new();
        let mut step = None;
        for node in gone.iter().filter(is_member).copied() {
            let given_up = give_up(node, map, topology, is_alive)
                .map_err(|why| why.to_string())
                .and_then(|next| {
                    check_data_centres(&cx.schema, &next).map_err(|why| why.to_string())?;
                    // A node that still runs may have the last working replicas of some partitions.
                    if gossip.view(node).is_some_and(|view| view.status != Belief::Down) {
                        let nodes = conditions::of_members(cx, gossip);
                        let at_risk = topology
                            .partitions()
                            .find(|it| loses_majority(topology, &cx.schema, &nodes, node, *it));
                        if let Some(partition) = at_risk {
                            return Err(Kept::Quorum(partition).to_string());
                        }
                    }
                    let incomplete = conditions::incomplete_members(cx, gossip);
                    check_removal(&cx.schema, topology, &[node.0], &incomplete)
                        .map_err(|why| why.to_string())?;
                    self.sole_copies
                        .check(&cx.schema, gossip, node)
                        .map_err(|why| why.to_string())?;
                    let copies = topology.placement_groups().clone();
                    gossip.no_room_for(cx, &next, copies, 0).map_or(Ok(next), Err)
                });
            match given_up {
                Ok(next) => {
                    step = Some((node, next));
                    break;
                }
                Err(why) => _ = kept.insert(node.0, why),
            }
        }
        if let Some((node, step)) = step {
            let fault =
                gossip.view(node).and_then(|view| faults_in(view).breakdown()).map(Fault::name);
            tracing::warn!(
                node = node.0,
                fault,
                "replacing a node that has been down for too long"
            );
            registers.submit(cx, SchemaChange::Step(Box::new(step)));
        }
        let logged = self.kept(cx.now);
        for (node, why) in kept.iter().filter(|(node, _)| !logged.contains_key(node)) {
            tracing::warn!(node, why, "cannot replace a node that has been down for too long");
        }
        // Any shard may be asked for the status.
        let kept = Arc::new(kept);
        for shard in (0..cx.map.count()).filter(|shard| *shard != PLANNER_SHARD) {
            cx.mesh.outbox.push((shard, Message::KeptNodes(Arc::clone(&kept))));
        }
        self.note_kept(cx.now, kept);
    }
}

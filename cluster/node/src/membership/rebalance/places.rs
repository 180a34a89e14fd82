//! Nodes whose data centre, rack or weight differs from the topology: because they were configured so when
//! they founded the cluster, whose first topology must be the same for all, or because they have moved since.
//!
//! ```text
//! a node can be reached -> the planner asks all nodes for their location
//!                       -> members.place, one change of the register for all -> partitions move
//! ```
//!
//! The same replies complete a cluster that was bootstrapped from a list. Its first topology has the lowest level
//! and placement version 1, because a node cannot know which release the others run. If every node reports that
//! it has just been created, the change also raises the level and selects the newest placement version.
//!
//! Invariants: such a change is made only when all nodes can be reached and reply, since nodes of the first
//! release could not read the topology while partitions move for it. A cluster with a node that has restarted,
//! has joined or runs an earlier release keeps its level and its placement version.

use std::collections::BTreeMap;

use annulus_cluster::NodeId;
use annulus_cluster::rebalance::MemberState;
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;

use crate::commands::change::{Bootstrap, MetadataChange, SchemaChange};
use crate::context::Context;
use crate::context::done::ServiceResult;
use crate::forward::Forwards;
use crate::membership::MembershipResult;
use crate::membership::consensus::Registers;
use crate::membership::gossip::Gossip;
use crate::membership::rebalance::moves::{Moves, PLANNER_SHARD, shard_counts};
use crate::metadata::member_commands::{
    ConfiguredLocation, GET_LOCATION, LocationReport, MemberLocations,
};
use crate::timeouts::{LOCATE_AGAIN_NANOS, LOCATE_NANOS, REPLY_NANOS};

/// This node's reply to [`GET_LOCATION`].
pub(crate) fn location_report<D: Disk, R: Runtime>(cx: &Context<D, R>) -> LocationReport {
    let services = &cx.services;
    LocationReport {
        location: services.wanted_place(),
        bootstrap_level: services.bootstrap_level(),
    }
}

/// Whether the cluster is new as far as this node knows, and still has its first placement version.
pub(crate) fn may_be_new<D: Disk, R: Runtime>(cx: &Context<D, R>) -> bool {
    cx.schema.map().is_some_and(|map| map.placement_version() == 1)
        && cx.services.bootstrap_level().is_some()
}

impl Moves {
    /// A node has connected, and its location may have changed.
    pub(crate) fn look_at_places_soon<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let soon = cx.now.after_nanos(LOCATE_NANOS);
        if cx.map.own() == PLANNER_SHARD {
            self.next_places = Some(soon);
        }
    }

    /// Asks all nodes for their location, if that is due and this node is the planner.
    pub(crate) fn places_turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        gossip: &Gossip,
        forwards: &mut Forwards,
    ) {
        let now = cx.now;
        if self.next_places.is_none_or(|at| now < at) {
            return;
        }
        // A new cluster cannot rely on another connection: this node may become the planner later.
        self.next_places = may_be_new(cx).then(|| now.after_nanos(LOCATE_AGAIN_NANOS));
        let own = cx.network.topology.own();
        // Only the planner asks.
        let Some(map) = cx.schema.map().filter(|_| gossip.planner(&cx.network) == Some(own)) else {
            return;
        };
        let is_there = |member: &&annulus_cluster::rebalance::MapMember| {
            member.state != MemberState::Dead && member.info.id != own
        };
        let others: Vec<NodeId> =
            map.members.iter().filter(is_there).map(|member| member.info.id).collect();
        // When the last one connects, this is due again.
        if !others.iter().all(|node| cx.network.peers.is_linked(*node)) {
            return;
        }
        self.next_places = None;
        let deadline = now.after_nanos(REPLY_NANOS);
        let send =
            |node: NodeId| (node, forwards.send_to_member(cx, node, deadline, GET_LOCATION, "{}"));
        let requests: Vec<_> = others.into_iter().map(send).collect();
        let mut places = BTreeMap::from([(own.0, location_report(cx))]);
        cx.spawn(async move {
            for (node, pending) in requests {
                let Some(pending) = pending else { return MembershipResult::Places(None).done() };
                let place = match pending.await {
                    Ok((Status::OK, json)) => serde_json::from_slice::<LocationReport>(&json).ok(),
                    _ => None,
                };
                let Some(place) = place else { return MembershipResult::Places(None).done() };
                places.insert(node.0, place);
            }
            MembershipResult::Places(Some(places)).done()
        });
    }

    /// All nodes have reported their location, or one has not.
    pub(crate) fn places_known<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        registers: &mut Registers,
        known: Option<BTreeMap<u32, LocationReport>>,
    ) {
        let (again, may_be_new) = (cx.now.after_nanos(LOCATE_AGAIN_NANOS), may_be_new(cx));
        let Some((reports, map)) = known.zip(cx.schema.map()) else {
            // A node has not replied. Other clusters ask again when a node connects.
            self.next_places = self.next_places.or(may_be_new.then_some(again));
            return;
        };
        // `None` is the least, so one node that is not new decides.
        let level = reports.values().map(|report| report.bootstrap_level).min().flatten();
        let places: BTreeMap<_, _> =
            reports.into_iter().map(|(node, report)| (node, report.location)).collect();
        if let Some(level) = level.filter(|_| may_be_new) {
            tracing::info!(level, "all nodes are new: enabling the newest formats and placement");
            let (locations, shard_counts) =
                (MemberLocations { places }, shard_counts(cx).collect());
            let bootstrap = Bootstrap { locations, level, shard_counts };
            registers.submit(cx, MetadataChange::Bootstrap(bootstrap));
            self.next_places = Some(again);
            return;
        }
        let is_as_in_map = |(node, place): (&u32, &ConfiguredLocation)| {
            let known = map.member(NodeId(*node)).filter(|it| it.state <= MemberState::Up);
            known.is_none_or(|member| place.is_as_in(&member.info))
        };
        if places.iter().all(is_as_in_map) {
            return;
        }
        tracing::info!(
            "node locations differ from the topology: updating it and moving partitions"
        );
        registers.submit(cx, SchemaChange::Place(MemberLocations { places }));
        self.next_places = Some(again);
    }
}

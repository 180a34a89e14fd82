//! The input of [`crate::health::assess`]: this shard's own faults, and the condition of each member according to the
//! links, gossip and the planned stops.
//!
//! Invariant: sends no request, and a member counts as unreachable without being declared down. A node that has lost
//! its majority finds no second reporter, so gossip never declares its peers down.

use std::collections::BTreeSet;

use annulus_cluster::membership::{MemberView, Status};
use annulus_cluster::{NodeId, NodeInfo};
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::health::{Fault, Faults, NodeCondition, Reach, Traffic, is_replaced};
use crate::membership::consensus::Registers;
use crate::membership::gossip::{Gossip, faults_in};
use crate::metadata::member_commands::Planned;
use crate::metadata::namespaces::losses::Loss;
use crate::replica::completion;
use crate::timeouts::SUSPECT_NANOS;

/// The condition of each member, by ID. O(members).
pub(crate) fn of_members<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    gossip: &Gossip,
) -> Vec<NodeCondition> {
    let is_current = |stop: &Planned| {
        let is_back =
            stop.starts.is_some() && gossip.boot_epoch_of(NodeId(stop.node)) > stop.starts;
        cx.wall.0 < stop.until_us && !is_back
    };
    let planned = cx.services.planned_stops().into_iter();
    let drained: BTreeSet<u32> = planned.filter(is_current).map(|stop| stop.node).collect();
    let condition = |info: &NodeInfo| {
        let (node, view) = (info.id, gossip.view(info.id));
        let (is_reachable, faults) = match node == cx.network.topology.own() {
            true if cx.map.own() == 0 => (true, gossip.own_faults()),
            // Only shard 0 is given the node's faults. Its report shows which drives they concern.
            true => {
                (true, Faults::default().confined_like(view.map(faults_in).unwrap_or_default()))
            }
            false => (
                cx.network.peers.is_linked(node) && view.is_none_or(answers_probes),
                view.map(faults_in).unwrap_or_default(),
            ),
        };
        let reach = if is_reachable { Reach::Reachable } else { Reach::Unreachable };
        NodeCondition { node, reach, is_drained: drained.contains(&node.0), faults }
    };
    cx.network.topology.nodes().iter().map(condition).collect()
}

/// The members that have last reported incomplete or damaged replicas, including those that are down since.
pub(crate) fn incomplete_members<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    gossip: &Gossip,
) -> BTreeSet<u32> {
    let members = of_members(cx, gossip).into_iter();
    members.filter(|it| it.faults.may_have_lost_data()).map(|it| it.node.0).collect()
}

/// The traffic of the other nodes that answer probes.
pub(crate) fn traffic_of_peers(gossip: &Gossip, own: NodeId) -> Traffic {
    let peers = gossip.views().iter().filter(|view| view.node != own && answers_probes(view));
    let reported = peers.filter_map(|view| Traffic::decode(view.health.heat));
    reported.fold(Traffic::default(), Traffic::merge)
}

/// The faults that only this shard can detect.
pub(crate) fn faults_of_shard<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    registers: &Registers,
) -> Faults {
    let (store, topology) = (&cx.store, &cx.network.topology);
    let is_incomplete = store.lost_after().is_some()
        && store.gaps().into_iter().any(|it| topology.is_replica(it) && !store.is_founded(it));
    // The nodes that had the writes report the loss, or all nodes once those have left.
    let is_concerned = |loss: &Loss| {
        loss.nodes.contains(&topology.own())
            || loss
                .nodes
                .iter()
                .all(|it| topology.node(*it).is_none() || is_replaced(&cx.schema, *it))
    };
    let has_lost_majority = cx.schema.reverting_loss().is_some_and(is_concerned)
        || (is_incomplete && completion::awaits_operator(cx));
    Faults::default()
        .with(Fault::DiskFailed, store.is_poisoned())
        .with(Fault::Incomplete, is_incomplete)
        .with(Fault::MajorityLost, has_lost_majority)
        .with(Fault::ReplicasLost, cx.watched.serving.has_no_source.get())
        .with(Fault::Behind, cx.is_catching_up())
        .with(Fault::Damaged, !store.unknown_ranges().is_empty())
        // A single node needs no other node to get its vote.
        .with(Fault::NoMetadata, registers.lacks_vote() && !topology.is_alone())
}

fn answers_probes(view: &MemberView) -> bool {
    match view.status {
        Status::Alive => true,
        Status::Suspect => view.heartbeat_age_nanos < SUSPECT_NANOS,
        Status::Unreachable | Status::Down => false,
    }
}

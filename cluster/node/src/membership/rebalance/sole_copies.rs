//! Keeps automatic removal (`absent.rs`) from taking the only copy of an acknowledged `lww` or `siblings` write.
//!
//! The planner cannot tell a dead node from one that is cut off and still acknowledges writes. So it relies on a
//! *pledge* that the node has gossiped earlier: each write that the node has, or will acknowledge, is on another node too.
//!
//! ```text
//! the settings allow removals -> each shard waits for a second node, even at the level `one`
//!                             -> each shard finds its earlier writes on other replicas -> shard 0 gossips the pledge
//! planner: the node has pledged, and all other nodes are up with their data -> one of them has each write
//! ```
//! A forced removal takes second copies away, so it ends all pledges, as do settings that allow no removal. Linearizable
//! keys need none of this, because their writes are on a majority.
//!
//! Invariant: a shard acknowledges a write on one node only if the planner will not rely on a pledge of that node. Either
//! the schema shows that, or another node has been in contact since the pledge was withdrawn.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use annulus_cluster::anti_entropy::Tracking;
use annulus_cluster::membership::{MemberView, Status};
use annulus_cluster::rebalance::MemberState;
use annulus_cluster::{NodeId, Partitioning};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, PartitionId, Timestamp};
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::delivery::mesh::Message;
use crate::health::is_replaced;
use crate::membership::gossip::{Gossip, faults_in};
use crate::membership::pledge::Pledge;
use crate::membership::rebalance::moves::PLANNER_SHARD;
use crate::metadata::namespaces::{Level, Mode, Namespace, Schema};
use crate::timeouts::{ABSENCE_CHECK_NANOS, EXCHANGE_NANOS, MEMBERS_NANOS};

/// Partitions that are compared in one step, well below a microsecond each.
const COMPARED_AT_ONCE: usize = 1024;

/// Why a node may have the only copy of an acknowledged write.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Risk {
    #[error("the cluster has no more nodes than a namespace has replicas")]
    FewNodes,
    #[error(
        "it may have the only copy of writes, because namespace `{0}` acknowledges them on one node"
    )]
    Namespace(String),
    #[error(
        "it may have the only copy of writes that it shared with node {0}, which is down or has lost data"
    )]
    OtherNode(NodeId),
    #[error(
        "it may have the only copy of writes: it has not confirmed that other nodes have them since the last \
         upgrade, forced removal, restart of the cluster or change of settings"
    )]
    NoPledge,
}

/// The search of a shard for writes that no other replica has.
#[derive(Debug)]
struct Search {
    /// Later writes have waited for a second node.
    until: Timestamp,
    partitioning: Partitioning,
    left: VecDeque<PartitionId>,
    next_step: Instant,
}

/// One shard's part in the pledge of its node, and on shard 0 the pledges of the others.
#[derive(Debug)]
pub(crate) struct SoleCopies {
    /// The epoch of the schema from which the next three fields follow.
    schema_epoch: Option<u64>,
    /// Why the schema allows no removal.
    obstacle: Option<Risk>,
    last_removed: Option<NodeId>,
    /// Pledges from earlier schema epochs have ended.
    valid_from: u64,
    /// Without `replace-after`, the time after which a report of another node shows that the withdrawal has arrived.
    /// `None` once one has.
    withdrawn_at: Option<Instant>,
    needs_second_node: bool,
    search: Option<Search>,
    /// Whether the node could have kept a pledge since its start.
    is_unchanged: bool,
    /// The schema epoch in which each shard has last reported a complete search.
    searched: BTreeMap<u32, u64>,
    pledged: BTreeSet<NodeId>,
}

impl SoleCopies {
    pub(super) fn new(now: Instant) -> SoleCopies {
        SoleCopies {
            schema_epoch: None,
            obstacle: None,
            last_removed: None,
            valid_from: 0,
            withdrawn_at: Some(now),
            needs_second_node: false,
            search: None,
            is_unchanged: true,
            searched: BTreeMap::new(),
            pledged: BTreeSet::new(),
        }
    }

    /// Whether a write must be on two nodes before it is acknowledged, whatever its consistency level.
    #[inline]
    pub(crate) fn needs_second_node(&self) -> bool {
        self.needs_second_node
    }

    /// A shard of this node has found all its writes on other replicas.
    pub(crate) fn note_searched(&mut self, shard: u32, schema_epoch: u64) {
        self.searched.insert(shard, schema_epoch);
    }

    /// Makes or withdraws this node's pledge. `is_enabled` is whether the node has a `replace-after`.
    pub(super) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &Tracking,
        gossip: &mut Gossip,
        is_enabled: bool,
    ) {
        self.follow(&cx.schema);
        if is_enabled {
            // The report of this node, and the views of the others, are each renewed at that interval.
            self.withdrawn_at = Some(cx.now.after_nanos(2 * MEMBERS_NANOS));
        } else if let Some(at) = self.withdrawn_at {
            let is_later = |view: &MemberView| {
                view.node != cx.network.topology.own()
                    && view.heartbeat > 0
                    && at.after_nanos(view.heartbeat_age_nanos) <= cx.now
            };
            self.withdrawn_at = (!gossip.views().iter().any(is_later)).then_some(at);
        }
        self.needs_second_node = self.obstacle.is_none() && self.withdrawn_at.is_some();
        if is_enabled && self.obstacle.is_none() {
            self.search(cx, tracking);
        } else {
            self.end_own_pledge();
        }
        let is_searched = self.searched.len() == cx.map.count() as usize
            && self.searched.values().all(|epoch| *epoch >= self.valid_from);
        let otherwise = if self.is_unchanged { Pledge::Unchanged } else { Pledge::None };
        gossip.note_pledge(cx.now, if is_searched { Pledge::Made } else { otherwise });
    }

    /// Records the pledges in the members' reports. A report stays in gossip while its node is down.
    pub(super) fn note_pledges(&mut self, views: &[MemberView]) {
        for view in views.iter().filter(|view| view.heartbeat > 0) {
            match Pledge::of(view) {
                Pledge::None => _ = self.pledged.remove(&view.node),
                Pledge::Made if view.health.settings_epoch >= self.valid_from => {
                    self.pledged.insert(view.node);
                }
                Pledge::Made | Pledge::Unchanged => {}
            }
        }
    }

    /// Whether every acknowledged write survives the removal of this member.
    pub(super) fn check(&self, schema: &Schema, gossip: &Gossip, node: NodeId) -> Result<(), Risk> {
        if schema.iter().all(|it| it.mode == Mode::Linearizable) {
            return Ok(());
        }
        if let Some(obstacle) = &self.obstacle {
            return Err(obstacle.clone());
        }
        let members = schema.map().into_iter().flat_map(|map| &map.members);
        for member in members.filter(|it| it.info.id != node && it.state != MemberState::Dead) {
            let has_its_data = |view: &MemberView| {
                let faults = faults_in(view);
                // A node that joins stays incomplete for as long as a member is down.
                view.status == Status::Alive
                    && faults.breakdown().is_none()
                    && (member.state == MemberState::Joining || !faults.may_have_lost_data())
            };
            if !gossip.view(member.info.id).is_some_and(has_its_data) {
                return Err(Risk::OtherNode(member.info.id));
            }
        }
        self.pledged.contains(&node).then_some(()).ok_or(Risk::NoPledge)
    }

    fn follow(&mut self, schema: &Schema) {
        let epoch = schema.generation();
        let before = self.schema_epoch.replace(epoch);
        if before == Some(epoch) {
            return;
        }
        let mut members = schema.map().into_iter().flat_map(|map| &map.members);
        // Older format versions do not record forced removals.
        let dead = members.rfind(|it| it.state == MemberState::Dead).map(|it| it.info.id);
        let removed = schema.forced_removals().last().copied().or(dead);
        let has_removed = std::mem::replace(&mut self.last_removed, removed) != removed;
        let had_obstacle = std::mem::replace(&mut self.obstacle, obstacle_in(schema)).is_some();
        if before.is_none() {
            self.valid_from = epoch;
        } else if has_removed || had_obstacle {
            self.valid_from = epoch;
            self.pledged.clear();
            self.end_own_pledge();
        }
    }

    fn end_own_pledge(&mut self) {
        (self.search, self.is_unchanged) = (None, false);
        self.searched.clear();
    }

    /// Continues the search, and repeats its result to shard 0, which may have missed or discarded it.
    fn search<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, tracking: &Tracking) {
        let partitioning = cx.map.partitioning();
        self.search.take_if(|it| it.partitioning != partitioning);
        let search = self.search.get_or_insert_with(|| {
            let left = cx.network.topology.partitions().filter(|it| cx.map.is_own(*it)).collect();
            Search { until: cx.store.clock_last(), partitioning, left, next_step: cx.now }
        });
        if cx.now < search.next_step {
            return;
        }
        for _ in 0..search.left.len().min(COMPARED_AT_ONCE) {
            let Some(partition) = search.left.pop_front() else { break };
            let (seen, stays) = (cx.store.seen(partition), |node| !is_replaced(&cx.schema, node));
            if !tracking.is_stored_elsewhere(partition, &seen, search.until, stays) {
                search.left.push_back(partition);
            }
        }
        if !search.left.is_empty() {
            search.next_step = cx.now.after_nanos(EXCHANGE_NANOS);
            return;
        }
        search.next_step = cx.now.after_nanos(ABSENCE_CHECK_NANOS);
        let (shard, schema_epoch) = (cx.map.own(), cx.schema.generation());
        if shard == PLANNER_SHARD {
            self.note_searched(shard, schema_epoch);
        } else {
            cx.mesh.outbox.push((PLANNER_SHARD, Message::NoSoleCopies { shard, schema_epoch }));
        }
    }
}

/// Why the nodes make no pledge: no node could be spared, or the pledge would overrule the level of a namespace.
fn obstacle_in(schema: &Schema) -> Option<Risk> {
    let members = schema.map().into_iter().flat_map(|map| &map.members);
    let members = members.filter(|it| it.state != MemberState::Dead);
    let centres: BTreeSet<&str> = members.clone().map(|it| it.info.dc.as_str()).collect();
    let needs_one_node = |it: &&Namespace| match it.w {
        _ if it.mode == Mode::Linearizable => false,
        Level::Local if it.dc.is_empty() && centres.len() > 1 => true,
        Level::Local if !it.dc.is_empty() => it.dc.values().any(|copies| *copies == 1),
        level => level.of(it.n) == 1,
    };
    if members.count() <= usize::from(schema.copies_max()) {
        return Some(Risk::FewNodes);
    }
    schema.iter().find(needs_one_node).map(|it| Risk::Namespace(it.name.clone()))
}

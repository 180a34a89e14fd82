//! Plans the next step of a topology change from the reports of the nodes.
//!
//! Invariant: a step is planned only from reports about exactly this topology, by nodes that have confirmed
//! it; they stay true while the topology is current. So any node may plan, at any time, and the register
//! accepts one of the steps that are planned from one topology.

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::model::PartitionId;

use super::window::{Candidate, Moving, Window};
use super::{ClusterMap, MemberState, PartitionPlacement, Stage};
use crate::consensus::holders;
use crate::member::NodeId;
use crate::topology::Topology;

/// The latest report of a node; a node without one has no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MoveStatus {
    /// The topology generation that all its shards have confirmed: they refuse requests with an older one.
    pub confirmed: u32,
    /// Partitions for whose next stage it is ready, as a new or a remaining replica.
    pub ready: BTreeSet<PartitionId>,
    /// It holds no data that belongs to others.
    pub is_empty: bool,
}

#[doc(hidden)]
pub use self::MoveStatus as Standing;

/// The rules, so that tests can disable one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Each stage waits until the old replicas have confirmed the topology.
    pub old_replicas_confirm: bool,
    /// Stages wait until the new and the remaining replicas are ready.
    pub new_owners_ready: bool,
    /// There is a stage that writes to both and reads from the new replicas.
    pub read_new_first: bool,
    /// Replicas refuse requests with an older topology than the one they have confirmed.
    pub fences: bool,
    /// While a partition moves, writes reach their consistency level among the other replicas as well.
    pub writes_to_both: bool,
    /// The metadata replicas change before a membership change ends.
    pub metadata_follows: bool,
}

impl Rules {
    /// All rules.
    pub const ALL: Rules = Rules {
        old_replicas_confirm: true,
        new_owners_ready: true,
        read_new_first: true,
        fences: true,
        writes_to_both: true,
        metadata_follows: true,
    };
}

/// What an operator has chosen, and which moves are urgent. No safety rule depends on it.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Policy<'a> {
    /// No move begins, and those that can still be cancelled are.
    pub is_paused: bool,
    /// The data centre for the majority of the metadata replicas.
    pub metadata_dc: Option<&'a str>,
    /// The nodes whose disks are full.
    pub full_nodes: &'a [NodeId],
}

/// [`next_within`] the default [`Window`].
#[must_use]
pub fn next(
    map: &ClusterMap,
    cluster: u128,
    topology: &Topology,
    move_statuses: &BTreeMap<NodeId, MoveStatus>,
    rules: Rules,
) -> Option<ClusterMap> {
    next_within(map, cluster, topology, move_statuses, rules, Window::default)
}

/// The next topology; `None` while there is nothing to do, or nodes must be waited for. `topology` is that
/// of `map`. `window` is called only if a partition could begin to move.
#[must_use]
pub fn next_within(
    map: &ClusterMap,
    cluster: u128,
    topology: &Topology,
    move_statuses: &BTreeMap<NodeId, MoveStatus>,
    rules: Rules,
    window: impl FnOnce() -> Window,
) -> Option<ClusterMap> {
    next_under(map, cluster, topology, move_statuses, rules, Policy::default(), window)
}

/// [`next_within`] under an operator's policy.
#[doc(hidden)]
#[must_use]
pub fn next_under(
    map: &ClusterMap,
    cluster: u128,
    topology: &Topology,
    move_statuses: &BTreeMap<NodeId, MoveStatus>,
    rules: Rules,
    policy: Policy<'_>,
    window: impl FnOnce() -> Window,
) -> Option<ClusterMap> {
    if map.is_settled()
        && !(rules.metadata_follows && map.has_steps_with(cluster, policy.metadata_dc))
    {
        return None;
    }
    // All nodes step together: one that reports but has not confirmed the last step is about to.
    let lags = |member: &&super::MapMember| {
        let status = move_statuses.get(&member.info.id);
        status.is_some_and(|status| status.confirmed < map.generation)
    };
    if rules.old_replicas_confirm && map.members.iter().any(|member| lags(&member)) {
        return None;
    }
    let planner = Planner { map, topology, move_statuses, rules, policy };
    let mut next = map.clone();
    planner.move_partitions(&mut next, window);
    planner.change_members(cluster, &mut next);
    if next == *map {
        return None;
    }
    next.generation += 1;
    if next.members.len() < map.members.len() {
        next.removed_at = next.generation;
    }
    next.drop_unused_layouts();
    Some(next)
}

struct Planner<'a> {
    map: &'a ClusterMap,
    topology: &'a Topology,
    move_statuses: &'a BTreeMap<NodeId, MoveStatus>,
    rules: Rules,
    policy: Policy<'a>,
}

impl Planner<'_> {
    fn state(&self, node: NodeId) -> Option<MemberState> {
        self.map.member(node).map(|member| member.state)
    }

    fn has_confirmed(&self, node: NodeId) -> bool {
        self.move_statuses.get(&node).is_some_and(|status| status.confirmed >= self.map.generation)
    }

    /// Whether all replicas that the partition leaves have confirmed this topology; force-removed ones are
    /// skipped.
    fn old_confirmed(&self, partition: PartitionId, at: u8) -> bool {
        let old = self.topology.replicas_on(partition, at);
        let must = |node: &&NodeId| self.state(**node) != Some(MemberState::Dead);
        !self.rules.old_replicas_confirm
            || old.iter().filter(must).all(|node| self.has_confirmed(*node))
    }

    fn new_owners(&self, partition: PartitionId, place: PartitionPlacement) -> Vec<NodeId> {
        let old = self.topology.replicas_on(partition, place.at);
        let new = self.topology.replicas_on(partition, place.to);
        new.iter().filter(|node| !old.contains(node)).copied().collect()
    }

    /// The replicas that must have all writes of the old ones before reads use the new layout.
    fn catching_up(&self, partition: PartitionId, place: PartitionPlacement) -> Vec<NodeId> {
        let mut nodes = self.new_owners(partition, place);
        nodes.extend(self.topology.remaining_replicas(partition, place));
        nodes
    }

    fn are_ready(&self, partition: PartitionId, owners: &[NodeId]) -> bool {
        let is_ready = |node: &NodeId| {
            self.has_confirmed(*node)
                && self
                    .move_statuses
                    .get(node)
                    .is_some_and(|status| status.ready.contains(&partition))
        };
        !self.rules.new_owners_ready || owners.iter().all(is_ready)
    }

    /// Whether the move must be cancelled: moves are paused, or a replica that has to catch up is leaving, removed or
    /// silent.
    fn must_cancel(&self, owners: &[NodeId]) -> bool {
        self.policy.is_paused
            || owners.iter().any(|node| {
                self.state(*node).is_none_or(|state| state >= MemberState::Leaving)
                    || !self.move_statuses.contains_key(node)
            })
    }

    fn move_partitions(&self, next: &mut ClusterMap, window: impl FnOnce() -> Window) {
        let last = self.map.last();
        // Other moves can wait for as long as a disk is full, so those that relieve it have a window of their own.
        let mut queues: [(Moving, Vec<Candidate>); 2] = Default::default();
        let partitions = (0..).map(PartitionId);
        for ((partition, place), next) in
            partitions.zip(self.map.places.iter().copied()).zip(&mut next.places)
        {
            let catching_up = match place.stage {
                Stage::Settled if place.at == last => continue,
                Stage::Settled | Stage::New => Vec::new(),
                Stage::Prepared | Stage::Both => self.catching_up(partition, place),
            };
            let (moving, candidates) =
                &mut queues[usize::from(self.relieves_full_disk(partition, place))];
            match place.stage {
                Stage::Settled => {
                    let to = PartitionPlacement { to: last, ..place };
                    if self.topology.is_same_on(partition, place.at, last) {
                        *next = PartitionPlacement::settled(last);
                    } else if !self.must_cancel(&self.catching_up(partition, to)) {
                        let urgency = self.urgency(partition, place.at);
                        let receivers = self.receivers(partition, to);
                        candidates.push(Candidate { partition, urgency, receivers });
                    }
                }
                Stage::Prepared | Stage::Both if self.must_cancel(&catching_up) => {
                    *next = PartitionPlacement::settled(place.at);
                }
                Stage::Prepared => {
                    let owners = self.new_owners(partition, place);
                    if self.old_confirmed(partition, place.at) && self.are_ready(partition, &owners)
                    {
                        next.stage = Stage::Both;
                    }
                }
                Stage::Both if self.are_ready(partition, &catching_up) => {
                    match self.rules.read_new_first {
                        true => next.stage = Stage::New,
                        false => *next = PartitionPlacement::settled(place.to),
                    }
                }
                Stage::Both => {}
                Stage::New => {
                    if self.old_confirmed(partition, place.at) {
                        *next = PartitionPlacement::settled(place.to);
                    }
                }
            }
            moving.count += usize::from(next.stage != Stage::Settled);
            if matches!(next.stage, Stage::Prepared | Stage::Both) {
                moving.copying.push((partition, self.receivers(partition, place)));
            }
        }
        if queues.iter().all(|(_, candidates)| candidates.is_empty()) {
            return;
        }
        let (window, partition_count) = (window(), self.map.places.len());
        for (moving, candidates) in queues {
            for partition in window.select(self.topology, partition_count, &moving, candidates) {
                let place = &mut next.places[partition.0 as usize];
                *place = PartitionPlacement { to: last, stage: Stage::Prepared, ..*place };
            }
        }
    }

    /// Whether the present or next move of the partition takes it off a full disk, and only to nodes that join. Those
    /// have no hints that wait for that disk.
    fn relieves_full_disk(&self, partition: PartitionId, place: PartitionPlacement) -> bool {
        let full = self.policy.full_nodes;
        if full.is_empty() {
            return false;
        }
        let to = if place.stage == Stage::Settled { self.map.last() } else { place.to };
        let [old, new] = [place.at, to].map(|layout| self.topology.replicas_on(partition, layout));
        let is_ready = |node: &NodeId| {
            old.contains(node)
                || (self.state(*node) == Some(MemberState::Joining) && !full.contains(node))
        };
        old.iter().any(|node| full.contains(node) && !new.contains(node))
            && new.iter().all(is_ready)
    }

    /// The new owners. A partition that only loses replicas has none, and counts for the replicas that stay.
    fn receivers(&self, partition: PartitionId, place: PartitionPlacement) -> Vec<NodeId> {
        let owners = self.new_owners(partition, place);
        match owners.is_empty() {
            true => self.topology.replicas_on(partition, place.to).to_vec(),
            false => owners,
        }
    }

    /// First partitions with a removed replica, then those that leaving nodes hold.
    fn urgency(&self, partition: PartitionId, at: u8) -> u8 {
        let states = self.topology.replicas_on(partition, at).iter().map(|it| self.state(*it));
        states
            .map(|state| match state {
                None | Some(MemberState::Dead) => 0,
                Some(MemberState::Leaving) => 1,
                Some(_) => 2,
            })
            .min()
            .unwrap_or(2)
    }

    fn metadata_replicas(&self, cluster: u128) -> Vec<NodeId> {
        if self.rules.metadata_follows {
            return self.map.metadata_replicas_in(cluster, self.policy.metadata_dc);
        }
        let up = self.map.members.iter().filter(|member| member.state == MemberState::Up);
        holders(cluster, &up.map(|member| member.info.clone()).collect::<Vec<_>>())
    }

    fn change_members(&self, cluster: u128, next: &mut ClusterMap) {
        let last = PartitionPlacement::settled(self.map.last());
        let is_there = next.places.iter().all(|place| *place == last);
        let carries = |node: NodeId| self.map.layouts.last().is_some_and(|layout| layout.has(node));
        // Metadata replicas first: a leaving node must not be one any more, a new node is one if selected.
        let wanted = self.metadata_replicas(cluster);
        if !next.former.is_empty() {
            next.former.clear();
        } else if !wanted.is_empty() && wanted != next.holders {
            next.former = std::mem::replace(&mut next.holders, wanted.clone());
        }
        if !is_there || !self.map.places.iter().all(|place| *place == last) {
            return;
        }
        let is_held = next.former.is_empty() && next.holders == wanted;
        for member in &mut next.members {
            let id = member.info.id;
            let may_end = is_held || !self.rules.metadata_follows;
            if member.state == MemberState::Joining && carries(id) && may_end {
                member.state = MemberState::Up;
            }
        }
        let holds = |node: NodeId| {
            [&self.map.holders, &self.map.former, &next.holders, &next.former]
                .iter()
                .any(|holders| holders.contains(&node))
        };
        let is_done = |member: &super::MapMember| {
            let id = member.info.id;
            let may_go = match member.state {
                MemberState::Joining | MemberState::Up => false,
                MemberState::Leaving => {
                    self.has_confirmed(id)
                        && self.move_statuses.get(&id).is_some_and(|status| status.is_empty)
                }
                MemberState::Dead => true,
            };
            may_go && !carries(id) && !holds(id)
        };
        let gone: Vec<NodeId> =
            next.members.iter().filter(|it| is_done(it)).map(|it| it.info.id).collect();
        next.members.retain(|member| !gone.contains(&member.info.id));
    }
}

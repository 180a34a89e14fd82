//! The cluster map: the members, the layouts that partitions are on or move to, and the place of each
//! partition between two of them. [`crate::rebalance`] describes how it changes.
//!
//! Invariants: node ids are not reused, and an invalid change leaves the map as it was. Pure.

mod file;
mod lost;

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::model::placement_group::bits_within;
use annulus_engine::model::token::PARTITION_BITS_MAX;
use annulus_engine::model::{PartitionId, PlacementGroup};

use crate::consensus::holders;
use crate::consensus::holders::holders_with_majority_in;
use crate::copies::{Copies, PlacementGroups};
use crate::hardware::{self, Hardware, HardwareByNode};
use crate::member::{NodeId, NodeInfo, Weight};
use crate::partitioning::Partitioning;

/// Maximum number of members.
pub const MEMBERS_MAX: usize = 1024;
/// Maximum number of layouts: a [`PartitionPlacement`] has three bits for a layout number.
pub const LAYOUTS_MAX: usize = 8;
/// How often partitions may be split: encoded in three bits beside the partition bits.
pub const SPLITS_MAX: u32 = 7;

/// The newest placement version. Version 1 balances nodes; version 2 also balances their shards and separates
/// hosts.
pub const PLACEMENT_VERSION: u8 = 2;

/// Membership state. It does not say whether the node is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum MemberState {
    /// Partitions move to it.
    Joining = 1,
    /// It has its share of the data.
    Up = 2,
    /// Partitions move away from it; then it is removed.
    Leaving = 3,
    /// Force-removed: its partitions are rebuilt from other replicas, and what it alone had is lost.
    Dead = 4,
}

impl MemberState {
    /// The name for display.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            MemberState::Joining => "joining",
            MemberState::Up => "up",
            MemberState::Leaving => "leaving",
            MemberState::Dead => "replaced",
        }
    }
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapMember {
    /// Address, location and weight.
    pub info: NodeInfo,
    /// Membership state.
    pub state: MemberState,
}

/// Stage of a partition move, see the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Stage {
    /// On its layout.
    Settled = 0,
    /// Its replicas know that it will move.
    Prepared = 1,
    /// Written to old and new replicas, read from the old.
    Both = 2,
    /// Written to old and new replicas, read from the new.
    New = 3,
}

/// The layouts that a partition is on and moves to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionPlacement {
    /// Number of the layout that it is on.
    pub at: u8,
    /// Number of the layout that it moves to; `at` if it is settled.
    pub to: u8,
    /// Stage of the move.
    pub stage: Stage,
}

#[doc(hidden)]
pub use self::PartitionPlacement as Place;

impl PartitionPlacement {
    /// Settled on a layout.
    #[must_use]
    pub fn settled(at: u8) -> PartitionPlacement {
        PartitionPlacement { at, to: at, stage: Stage::Settled }
    }

    fn to_u8(self) -> u8 {
        self.at | self.to << 3 | (self.stage as u8) << 6
    }

    fn from_u8(byte: u8) -> PartitionPlacement {
        let stage = match byte >> 6 {
            0 => Stage::Settled,
            1 => Stage::Prepared,
            2 => Stage::Both,
            _ => Stage::New,
        };
        PartitionPlacement { at: byte & 7, to: byte >> 3 & 7, stage }
    }
}

/// The input of the rings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Layout {
    /// The nodes that hold data, with their weights, by id.
    pub carriers: Vec<(NodeId, Weight)>,
    /// The old replication of placement groups whose replication has changed: it applies to partitions on
    /// this layout. None: as their namespaces specify.
    pub copies: PlacementGroups,
    /// The old data centre and rack of nodes that have moved: they apply on this layout.
    pub places: BTreeMap<NodeId, (String, String)>,
}

/// Location and weight of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields of a member")]
pub struct MemberLocation {
    pub node: NodeId,
    pub dc: String,
    pub rack: String,
    pub weight: Weight,
}

#[doc(hidden)]
pub use self::MemberLocation as MemberPlace;

impl Layout {
    /// Whether a node holds data on this layout.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.carriers.iter().any(|carrier| carrier.0 == node)
    }

    /// The version of the algorithm that computes the rings of this layout.
    #[must_use]
    pub fn placement_version(&self) -> u8 {
        if self.hardware().is_empty() { 1 } else { PLACEMENT_VERSION }
    }

    /// The host and the shards of each node that holds data. Empty with placement version 1.
    #[must_use]
    pub fn hardware(&self) -> &HardwareByNode {
        &self.copies.hardware
    }

    fn new(carriers: Vec<(NodeId, Weight)>, hardware: HardwareByNode) -> Layout {
        let mut layout = Layout { carriers, ..Layout::default() };
        layout.copies.hardware = hardware;
        layout
    }
}

/// Why a topology change is refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// Another member has the address.
    #[error("{address} is already the address of node {node}; choose another address")]
    AddressTaken {
        /// The address.
        address: String,
        /// The member that has it.
        node: NodeId,
    },
    /// No such member.
    #[error("node {0} is not a member of the cluster; `annulus status` lists the nodes")]
    NoMember(NodeId),
    /// The member is leaving already, or its state does not allow the change.
    #[error("node {node} is already {state}")]
    State {
        /// The member.
        node: NodeId,
        /// Its state.
        state: &'static str,
    },
    /// Too few nodes would be left.
    #[error(
        "only {left} nodes would be left, but a namespace has n={copies}; add a node first, or lower n with \
         `annulus ns set`"
    )]
    TooFew {
        /// Nodes that would be left to hold data.
        left: usize,
        /// The greatest replication factor.
        copies: u8,
    },
    /// Too many changes while partitions still move.
    #[error(
        "partitions are still moving after {LAYOUTS_MAX} earlier membership or replication changes; try again \
         when `annulus status` shows no moves"
    )]
    TooMany,
    /// A split starts only when nothing else changes.
    #[error(
        "a membership change or partition move is in progress; try again when `annulus status` shows that it \
         has finished"
    )]
    Unsettled,
    /// There is the maximum number of partitions.
    #[error("cannot split further: each placement group already has {0} partitions")]
    TooFine(u32),
}

/// The members of a cluster, its layouts, and the layout that each partition is on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterMap {
    /// Topology generation: counts changes; requests between nodes carry it.
    pub generation: u32,
    /// The next node id to assign.
    pub next_id: u32,
    /// The generation in which a member was last removed; 0: never.
    pub removed_at: u32,
    /// Identifies the initial list of members; never changes.
    pub founding: u64,
    /// Binary logarithm of the number of partitions.
    pub partition_bits: u32,
    /// Number of placement groups, from the first on, that are or were in use.
    pub placement_groups: u8,
    /// How often each initial partition has been split.
    pub splits: u32,
    /// Whether the first layout predates the last split.
    pub coarse_first: bool,
    /// Sorted by id.
    pub members: Vec<MapMember>,
    /// Those that partitions refer to; all partitions move to the last one.
    pub layouts: Vec<Layout>,
    /// By partition, for the placement groups in use; empty when all are settled on the only layout.
    pub places: Vec<PartitionPlacement>,
    /// The metadata replicas, by id.
    pub holders: Vec<NodeId>,
    /// The previous metadata replicas: while there are any, a majority of them must agree as well.
    pub former: Vec<NodeId>,
}

impl ClusterMap {
    /// The topology of a new cluster, with placement version 1.
    #[must_use]
    pub fn found(
        cluster: u128,
        founding: u64,
        partition_bits: u32,
        mut members: Vec<NodeInfo>,
    ) -> ClusterMap {
        members.sort_by_key(|member| member.id);
        let next_id = members.last().map_or(1, |last| last.id.0 + 1);
        let holders = holders(cluster, &members);
        let carriers = members.iter().map(|member| (member.id, member.weight)).collect();
        let member = |info| MapMember { info, state: MemberState::Up };
        ClusterMap {
            generation: 1,
            next_id,
            removed_at: 0,
            founding,
            partition_bits,
            placement_groups: 1,
            splits: 0,
            coarse_first: false,
            members: members.into_iter().map(member).collect(),
            layouts: vec![Layout { carriers, ..Layout::default() }],
            places: Vec::new(),
            holders,
            former: Vec::new(),
        }
    }

    /// The topology of a new cluster with the newest placement version. Nodes of earlier releases cannot
    /// decode it.
    ///
    /// # Panics
    /// If the topology has changed since [`ClusterMap::found`].
    #[must_use]
    pub fn with_newest_placement(mut self, shard_counts: &BTreeMap<NodeId, u32>) -> ClusterMap {
        assert_eq!(self.generation, 1, "data changes its placement only by moves");
        self.layouts = vec![self.layout_with_hardware(shard_counts)];
        self
    }

    /// The topology of one member as a single node with all partitions, permanently separated from the
    /// others. None if it is no member.
    #[must_use]
    pub fn apart(self, own: NodeId) -> Option<ClusterMap> {
        let info = self.member(own)?.info.clone();
        let recorded = self.layouts.iter().rev().find_map(|layout| layout.hardware().get(&own));
        let hardware =
            recorded.map(|it| (own, Hardware { host: own, ..*it })).into_iter().collect();
        let layout = Layout::new(vec![(own, info.weight)], hardware);
        Some(ClusterMap {
            generation: 1,
            removed_at: 0,
            coarse_first: false,
            members: vec![MapMember { info, state: MemberState::Up }],
            layouts: vec![layout],
            places: Vec::new(),
            holders: vec![own],
            former: Vec::new(),
            ..self
        })
    }

    /// The member with this id.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&MapMember> {
        let at = self.members.binary_search_by_key(&node, |member| member.info.id).ok()?;
        Some(&self.members[at])
    }

    /// Whether the id is that of a removed member: ids are not reused.
    #[must_use]
    pub fn is_removed(&self, node: NodeId) -> bool {
        node.0 > 0 && node.0 < self.next_id && self.member(node).is_none()
    }

    /// All members, by id.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeInfo> {
        self.members.iter().map(|member| member.info.clone()).collect()
    }

    /// The layouts and the move of a partition.
    #[must_use]
    pub fn placement(&self, partition: PartitionId) -> PartitionPlacement {
        let last = PartitionPlacement::settled(self.last());
        self.places.get(partition.0 as usize).copied().unwrap_or(last)
    }

    /// Number of partitions that are not on the last layout.
    #[must_use]
    pub fn partitions_left(&self) -> usize {
        let last = PartitionPlacement::settled(self.last());
        self.places.iter().filter(|place| **place != last).count()
    }

    /// Whether no partition moves and no member joins or leaves.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.places.is_empty()
            && self.layouts.len() == 1
            && self.former.is_empty()
            && self.members.iter().all(|member| member.state == MemberState::Up)
    }

    /// The metadata replicas that this topology should have: [`holders()`] selects them from the members that
    /// have their share. Beside two such members a joining third one counts as well: the two are needed
    /// either way, and with it any two of three are enough.
    #[must_use]
    pub fn metadata_replicas(&self, cluster: u128) -> Vec<NodeId> {
        self.metadata_replicas_in(cluster, None)
    }

    /// The same, with their majority in `majority_dc`.
    pub(crate) fn metadata_replicas_in(
        &self,
        cluster: u128,
        majority_dc: Option<&str>,
    ) -> Vec<NodeId> {
        let last = PartitionPlacement::settled(self.last());
        let is_there = self.places.iter().all(|place| *place == last);
        let carries = |node: NodeId| self.layouts.last().is_some_and(|layout| layout.has(node));
        let is_joining = |member: &&MapMember| member.state == MemberState::Joining;
        let has_share = |member: &&MapMember| {
            member.state == MemberState::Up
                || (is_joining(member) && is_there && carries(member.info.id))
        };
        let info = |member: &MapMember| member.info.clone();
        let mut eligible: Vec<_> = self.members.iter().filter(has_share).map(info).collect();
        if eligible.len() == 2 {
            let is_third = |member: &&MapMember| is_joining(member) && !has_share(member);
            eligible.extend(self.members.iter().find(is_third).map(info));
        }
        holders_with_majority_in(cluster, &eligible, majority_dc)
    }

    /// Whether there is a step to plan: a partition moves, a member joins or leaves, or the metadata replicas
    /// must change.
    #[must_use]
    pub fn has_steps(&self, cluster: u128) -> bool {
        self.has_steps_with(cluster, None)
    }

    /// The same if the majority of the metadata replicas belongs in `majority_dc`.
    #[doc(hidden)]
    #[must_use]
    pub fn has_steps_with(&self, cluster: u128, majority_dc: Option<&str>) -> bool {
        !self.is_settled() || self.holders != self.metadata_replicas_in(cluster, majority_dc)
    }

    /// The groups of metadata replicas; a majority of each must agree.
    #[must_use]
    pub fn voters(&self) -> Vec<Vec<NodeId>> {
        let groups = [&self.holders, &self.former];
        groups.into_iter().filter(|group| !group.is_empty()).cloned().collect()
    }

    /// Members that keep or receive partitions.
    pub fn carriers(&self) -> impl Iterator<Item = &NodeInfo> {
        let carries = |member: &&MapMember| member.state <= MemberState::Up;
        self.members.iter().filter(carries).map(|member| &member.info)
    }

    /// How the ring is divided into partitions.
    #[must_use]
    pub fn partitioning(&self) -> Partitioning {
        Partitioning { bits: self.partition_bits, splits: self.splits }
    }

    /// Whether the ring of a layout has half as many partitions as there are.
    #[must_use]
    pub fn is_coarse(&self, layout: usize) -> bool {
        self.coarse_first && layout == 0
    }

    /// Number of the layout that all partitions move to.
    #[must_use]
    pub fn last(&self) -> u8 {
        u8::try_from(self.layouts.len().saturating_sub(1)).unwrap_or(u8::MAX)
    }

    /// The placement version of the layout that all partitions move to.
    #[must_use]
    pub fn placement_version(&self) -> u8 {
        self.layouts.last().map_or(1, Layout::placement_version)
    }

    /// Moves partitions to the newest placement version, for the current hosts of the members and these
    /// numbers of shards. Changes nothing if they are placed so already.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn rebalance(&mut self, shard_counts: &BTreeMap<NodeId, u32>) -> Result<(), Refused> {
        let layout = self.layout_with_hardware(shard_counts);
        if self.layouts.last() != Some(&layout) {
            let mut next = self.clone();
            next.add_layout(layout)?;
            *self = next;
        }
        Ok(())
    }

    /// The next topology, if the last layout assumes another number of shards than a node has. A join does
    /// not state that number; the links to the node do.
    #[must_use]
    pub fn with_corrected_shard_counts(
        &self,
        shard_counts: &BTreeMap<NodeId, u32>,
    ) -> Option<ClusterMap> {
        let is_wrong = |(node, recorded): (&NodeId, &Hardware)| {
            let count = shard_counts.get(node).copied().map(hardware::recorded_shard_count);
            count.is_some_and(|count| count != recorded.shard_count)
        };
        if !self.layouts.last()?.hardware().iter().any(is_wrong) {
            return None;
        }
        let mut next = self.clone();
        // With too many layouts, partitions have to move first.
        next.add_layout(self.layout_with_hardware(shard_counts)).ok()?;
        Some(next)
    }

    /// Adds a node. Repeated for the same address it returns the same id, until that node has its share. The
    /// address of a force-removed member is free.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn join(&mut self, info: NodeInfo) -> Result<NodeId, Refused> {
        let same = |it: &&MapMember| it.info.peer == info.peer && it.state != MemberState::Dead;
        if let Some(known) = self.members.iter().find(same) {
            let node = known.info.id;
            return match known.state {
                MemberState::Joining => Ok(node),
                _ => Err(Refused::AddressTaken { address: info.peer, node }),
            };
        }
        if self.members.len() >= MEMBERS_MAX {
            return Err(Refused::TooMany);
        }
        let id = NodeId(self.next_id);
        let mut next = self.clone();
        next.members.push(MapMember { info: NodeInfo { id, ..info }, state: MemberState::Joining });
        next.next_id += 1;
        next.lay_out()?;
        *self = next;
        Ok(id)
    }

    /// Removes a member once its partitions have moved to others. `copies`: the greatest replication factor
    /// of a namespace.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn leave(&mut self, node: NodeId, copies: u8) -> Result<(), Refused> {
        self.go(node, MemberState::Leaving, copies)
    }

    /// Lets a leaving member stay. It is one more layout, so partitions return by ordinary moves. The member cannot
    /// have exited: it does so only in a topology that no longer lists it.
    ///
    /// # Errors
    /// [`Refused`].
    #[doc(hidden)]
    pub fn stay(&mut self, node: NodeId) -> Result<(), Refused> {
        let mut next = self.clone();
        let found = next.members.iter_mut().find(|member| member.info.id == node);
        let member = found.ok_or(Refused::NoMember(node))?;
        if member.state != MemberState::Leaving {
            return Err(Refused::State { node, state: member.state.name() });
        }
        member.state = MemberState::Up;
        next.lay_out()?;
        *self = next;
        Ok(())
    }

    /// Force-removes a member that will not come back: its data is rebuilt from the other replicas.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn replace(&mut self, node: NodeId, copies: u8) -> Result<(), Refused> {
        self.go(node, MemberState::Dead, copies)
    }

    fn go(&mut self, node: NodeId, state: MemberState, copies: u8) -> Result<(), Refused> {
        let mut next = self.clone();
        let found = next.members.iter_mut().find(|member| member.info.id == node);
        let member = found.ok_or(Refused::NoMember(node))?;
        if member.state >= state {
            return Err(Refused::State { node, state: member.state.name() });
        }
        member.state = state;
        let (left, had) = (next.carriers().count(), self.carriers().count());
        // A cluster that already has too few nodes may lose one more, but not the last.
        if left == 0 || (left < usize::from(copies) && had >= usize::from(copies)) {
            return Err(Refused::TooFew { left, copies });
        }
        next.lay_out()?;
        *self = next;
        Ok(())
    }

    /// Changes the weight of a member.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn weigh(&mut self, node: NodeId, weight: Weight) -> Result<(), Refused> {
        let mut next = self.clone();
        let found = next.members.iter_mut().find(|member| member.info.id == node);
        let member = found.ok_or(Refused::NoMember(node))?;
        if member.state > MemberState::Up {
            return Err(Refused::State { node, state: member.state.name() });
        }
        if std::mem::replace(&mut member.info.weight, weight) != weight {
            next.lay_out()?;
            *self = next;
        }
        Ok(())
    }

    /// Updates locations and weights of members, and moves partitions accordingly. Removed and leaving
    /// members are skipped.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn relocate(&mut self, places: &[MemberLocation]) -> Result<(), Refused> {
        let mut next = self.clone();
        for MemberLocation { node, dc, rack, weight } in places {
            let found = next.members.iter_mut().find(|member| member.info.id == *node);
            let Some(member) = found.filter(|member| member.state <= MemberState::Up) else {
                continue;
            };
            member.info.weight = *weight;
            if (&member.info.dc, &member.info.rack) == (dc, rack) {
                continue;
            }
            let before = (
                std::mem::replace(&mut member.info.dc, dc.clone()),
                std::mem::replace(&mut member.info.rack, rack.clone()),
            );
            for layout in next.layouts.iter_mut().filter(|layout| layout.has(*node)) {
                layout.places.entry(*node).or_insert_with(|| before.clone());
            }
        }
        if next != *self {
            next.lay_out()?;
            *self = next;
        }
        Ok(())
    }

    /// Updates the address of a member. No partition moves: a new host counts from the next layout on.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn readdress(&mut self, node: NodeId, peer: &str) -> Result<(), Refused> {
        let other = |it: &&MapMember| {
            it.info.peer == peer && it.info.id != node && it.state != MemberState::Dead
        };
        if let Some(other) = self.members.iter().find(other) {
            return Err(Refused::AddressTaken { address: peer.to_owned(), node: other.info.id });
        }
        let found = self.members.iter_mut().find(|member| member.info.id == node);
        let member = found.ok_or(Refused::NoMember(node))?;
        if member.info.peer != peer {
            peer.clone_into(&mut member.info.peer);
            self.generation += 1;
        }
        Ok(())
    }

    /// Splits each partition in two. The halves start where the whole was, then move to where the ring of the
    /// smaller partitions has them.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn split(&mut self) -> Result<(), Refused> {
        if !self.is_settled() {
            return Err(Refused::Unsettled);
        }
        if self.partition_bits >= PARTITION_BITS_MAX || self.splits >= SPLITS_MAX {
            return Err(Refused::TooFine(1 << bits_within(self.partition_bits)));
        }
        self.generation += 1;
        self.partition_bits += 1;
        self.splits += 1;
        self.coarse_first = true;
        self.places = self.partitions().map(|_| PartitionPlacement::settled(0)).collect();
        self.layouts.extend_from_within(..);
        Ok(())
    }

    /// The partitions of all placement groups in use.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        self.partitioning().partitions(self.placement_groups)
    }

    /// Starts to use an empty placement group, for its first namespace: its partitions start on the last
    /// layout.
    pub fn begin_placement_group(&mut self, placement_group: PlacementGroup) {
        self.placement_groups = self
            .placement_groups
            .max(u8::try_from(placement_group.index() + 1).expect("one of eight"));
        self.generation += 1;
        if self.places.is_empty() {
            return;
        }
        let last = PartitionPlacement::settled(self.last());
        self.places.resize(self.partitions().count(), last);
        for (partition, place) in self.partitions().zip(&mut self.places) {
            if partition.placement_group(self.partition_bits) == placement_group {
                *place = last;
            }
        }
        self.drop_unused_layouts();
    }

    /// Records the old replication of a placement group whose namespaces have a new one: its partitions move
    /// to the new replicas.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn change_copies(
        &mut self,
        placement_group: PlacementGroup,
        before: &Copies,
    ) -> Result<(), Refused> {
        let mut next = self.clone();
        for layout in &mut next.layouts {
            if layout.copies.get(placement_group).is_none() {
                layout.copies.set(placement_group, before.clone());
            }
        }
        next.lay_out()?;
        *self = next;
        Ok(())
    }

    /// Adds a layout of the members that stay: partitions move to it.
    fn lay_out(&mut self) -> Result<(), Refused> {
        self.add_layout(match self.placement_version() {
            1 => Layout::new(self.weights(), HardwareByNode::new()),
            _ => self.layout_with_hardware(&BTreeMap::new()),
        })
    }

    fn weights(&self) -> Vec<(NodeId, Weight)> {
        self.carriers().map(|it| (it.id, it.weight)).collect()
    }

    /// The layout of the members that stay, with the newest placement version. A node that is not in
    /// `shard_counts` keeps its recorded number of shards.
    fn layout_with_hardware(&self, shard_counts: &BTreeMap<NodeId, u32>) -> Layout {
        let recorded = |node| Some(self.layouts.last()?.hardware().get(&node)?.shard_count.into());
        let shard_count_of = |node| shard_counts.get(&node).copied().or_else(|| recorded(node));
        Layout::new(self.weights(), hardware::describe(self.carriers(), shard_count_of))
    }

    fn add_layout(&mut self, layout: Layout) -> Result<(), Refused> {
        if self.places.is_empty() {
            self.places = self.partitions().map(|_| PartitionPlacement::settled(0)).collect();
        }
        self.generation += 1;
        if self.layouts.last() != Some(&layout) {
            self.layouts.push(layout);
        }
        self.drop_unused_layouts();
        if self.layouts.len() > LAYOUTS_MAX {
            return Err(Refused::TooMany);
        }
        Ok(())
    }

    /// Deletes layouts that are not in use, except the last one.
    pub(crate) fn drop_unused_layouts(&mut self) {
        let last = self.layouts.len() - 1;
        let mut used: BTreeSet<usize> = BTreeSet::from([last]);
        for place in &self.places {
            used.extend([usize::from(place.at), usize::from(place.to)]);
        }
        self.coarse_first &= used.contains(&0);
        let number = |old: u8| {
            let at = used.iter().position(|used| *used == usize::from(old));
            u8::try_from(at.expect("what is referred to is used")).expect("a few layouts")
        };
        for place in &mut self.places {
            *place = PartitionPlacement { at: number(place.at), to: number(place.to), ..*place };
        }
        let mut at = 0;
        self.layouts.retain(|_| {
            at += 1;
            used.contains(&(at - 1))
        });
        if self.layouts.len() == 1
            && self.places.iter().all(|it| *it == PartitionPlacement::settled(0))
        {
            self.places.clear();
        }
    }
}

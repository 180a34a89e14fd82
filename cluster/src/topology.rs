//! The topology as one node sees it: members, and a ring for the [`Copies`] of each placement group.
//!
//! Immutable: a change of members or namespaces makes a new one, which is passed to the shards as a whole.
//! Invariant: two nodes with the same members and replication agree on everything here, because it is a
//! pure function of both.
//!
//! Namespaces with the same replication are in the same placement group
//! (`engine/model/src/placement_group.rs`), so a partition has the same replicas for all its records, and
//! each placement group is balanced by itself.

use std::borrow::Cow;
use std::sync::Arc;

use annulus_engine::model::PartitionId;
use annulus_engine::model::placement_group::bits_within;

use crate::copies::{Copies, PlacementGroups};
use crate::hardware::HardwareByNode;
use crate::map::{ClusterMap, MemberState, PartitionPlacement, Stage};
use crate::member::majority;
use crate::member::{Member, NodeId, Weight};
use crate::partitioning::Partitioning;
use crate::ring::{Ring, RingError};

pub use crate::member::NodeInfo;

/// The input of a ring.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Cause {
    layout: Arc<LayoutInput>,
    copies: Copies,
}

/// The input that the rings of a layout have in common.
#[derive(Debug, PartialEq, Eq)]
struct LayoutInput {
    /// The partitions that are placed.
    partitioning: Partitioning,
    /// How often they were split since.
    splits: u32,
    members: Vec<Member>,
    /// Empty with placement version 1.
    hardware: HardwareByNode,
}

/// A ring with its input.
#[derive(Debug)]
struct RingWithInput {
    cause: Cause,
    ring: Ring,
}

/// The rings of one layout, by placement group.
type Rings = [Option<Arc<RingWithInput>>; 8];

/// A cache of rings: only changes of members and replication make new ones.
///
/// With a thousand members a ring takes half a second to compute: a shard's thread leaves that to another
/// one, and shards share the ring.
#[derive(Clone, Debug, Default)]
pub struct KnownRings(Vec<Arc<RingWithInput>>);

impl KnownRings {
    /// The rings of the topology in `map`, reused from `known` where possible. Empty if a ring cannot be
    /// computed.
    #[must_use]
    pub fn of_map(map: &ClusterMap, copies: PlacementGroups, known: KnownRings) -> KnownRings {
        let topology = Topology::after(NodeId(0), map, copies, known);
        topology.map_or(KnownRings::default(), |topology| KnownRings::of(&topology.layouts))
    }

    fn of(layouts: &[Rings]) -> KnownRings {
        KnownRings(layouts.iter().flatten().flatten().cloned().collect())
    }

    fn ring(&mut self, cause: Cause) -> Result<Arc<RingWithInput>, RingError> {
        if let Some(same) = self.0.iter().find(|placed| placed.cause == cause) {
            return Ok(Arc::clone(same));
        }
        let ring = ring(&cause.layout, &cause.copies)?.split(cause.layout.splits);
        self.0.push(Arc::new(RingWithInput { cause, ring }));
        Ok(Arc::clone(&self.0[self.0.len() - 1]))
    }

    fn rings(&mut self, layout: LayoutInput, copies: &PlacementGroups) -> Result<Rings, RingError> {
        let layout = Arc::new(layout);
        let mut rings = Rings::default();
        for (placement_group, copies) in copies.iter() {
            let cause = Cause { layout: Arc::clone(&layout), copies: copies.clone() };
            rings[placement_group.index()] = Some(self.ring(cause)?);
        }
        Ok(rings)
    }
}

/// The ring for this replication, reduced to the number of members that may hold data. If none of its data
/// centres has any, replicas are spread as if none was named.
fn ring(layout: &LayoutInput, copies: &Copies) -> Result<Ring, RingError> {
    let LayoutInput { partitioning, members, hardware, .. } = layout;
    let holding = |dc: Option<&String>| {
        let is_there = |it: &&Member| it.weight > Weight(0) && dc.is_none_or(|dc| it.dc == *dc);
        members.iter().filter(is_there).count()
    };
    let by_dc: Vec<(&str, usize)> = copies
        .by_dc
        .iter()
        .map(|(dc, count)| (dc.as_str(), usize::from(*count).min(holding(Some(dc)))))
        .filter(|(_, count)| *count > 0)
        .collect();
    let replica_count = usize::from(copies.n).clamp(1, holding(None).max(1));
    let partition_bits = bits_within(partitioning.bits);
    match (hardware.is_empty(), by_dc.is_empty()) {
        (true, true) => Ring::new(partition_bits, replica_count, members),
        (true, false) => Ring::in_data_centres(partition_bits, &by_dc, members),
        (false, true) => Ring::balanced(*partitioning, replica_count, members, hardware),
        (false, false) => Ring::balanced_in_data_centres(*partitioning, &by_dc, members, hardware),
    }
}

/// The members of the cluster and the replicas of each partition, as one node sees them.
#[derive(Clone, Debug)]
pub struct Topology {
    own: NodeId,
    partitioning: Partitioning,
    generation: u32,
    removed_at: u32,
    nodes: Vec<NodeInfo>,
    /// Force-removed members.
    replaced: Vec<NodeId>,
    /// Whether all partitions leave `own`, or have left it.
    is_leaving: bool,
    placement_groups: PlacementGroups,
    /// One for each layout of the topology.
    layouts: Vec<Rings>,
    /// By partition; those beyond the end are settled on the last layout.
    places: Vec<PartitionPlacement>,
}

fn member_of(node: &NodeInfo, weight: Weight) -> Member {
    Member { id: node.id, weight, dc: node.dc.clone(), rack: node.rack.clone() }
}

fn sorted(replicas: &[NodeId]) -> Vec<NodeId> {
    let mut replicas = replicas.to_vec();
    replicas.sort_unstable();
    replicas
}

impl Topology {
    /// The topology as `own` sees it, with a ring for the replication of each placement group, reduced to the
    /// number of members that may hold data. It uses placement version 1.
    ///
    /// # Errors
    /// [`RingError`] when there is no such ring.
    pub fn new(
        own: NodeId,
        partition_bits: u32,
        mut nodes: Vec<NodeInfo>,
        copies: impl Into<PlacementGroups>,
    ) -> Result<Topology, RingError> {
        nodes.sort_by_key(|node| node.id);
        let members: Vec<Member> = nodes.iter().map(|it| member_of(it, it.weight)).collect();
        let placement_groups = copies.into();
        let partitioning = Partitioning { bits: partition_bits, splits: 0 };
        let input =
            LayoutInput { partitioning, splits: 0, members, hardware: HardwareByNode::new() };
        let rings = KnownRings::default().rings(input, &placement_groups)?;
        Ok(Topology {
            own,
            partitioning,
            generation: 1,
            removed_at: 0,
            nodes,
            replaced: Vec::new(),
            is_leaving: false,
            placement_groups,
            layouts: vec![rings],
            places: Vec::new(),
        })
    }

    /// The topology in `map`, as `own` sees it.
    ///
    /// # Errors
    /// [`RingError`] when a layout has no such ring.
    pub fn of_map(
        own: NodeId,
        map: &ClusterMap,
        copies: impl Into<PlacementGroups>,
    ) -> Result<Topology, RingError> {
        Topology::after(own, map, copies.into(), KnownRings::default())
    }

    /// As [`Topology::of_map`], for a later map. There are many while partitions move, but only changes of
    /// members and replication need new rings: the others are reused, from here or from `known`.
    ///
    /// # Errors
    /// [`RingError`] when a layout has no such ring.
    pub fn follow(
        &self,
        map: &ClusterMap,
        copies: impl Into<PlacementGroups>,
        mut known: KnownRings,
    ) -> Result<Topology, RingError> {
        known.0.extend(KnownRings::of(&self.layouts).0);
        Topology::after(self.own, map, copies.into(), known)
    }

    /// As [`Topology::of_map`], with the rings of `known` where they fit.
    ///
    /// # Errors
    /// [`RingError`] when a layout has no such ring.
    #[doc(hidden)]
    pub fn after(
        own: NodeId,
        map: &ClusterMap,
        placement_groups: PlacementGroups,
        mut known: KnownRings,
    ) -> Result<Topology, RingError> {
        let mut layouts = Vec::with_capacity(map.layouts.len());
        for (number, layout) in map.layouts.iter().enumerate() {
            let member = |(id, weight): &(NodeId, Weight)| {
                let member = member_of(&map.member(*id)?.info, *weight);
                Some(match layout.places.get(id).cloned() {
                    Some((dc, rack)) => Member { dc, rack, ..member },
                    None => member,
                })
            };
            let members = layout.carriers.iter().filter_map(member).collect();
            let splits = u32::from(map.is_coarse(number));
            let mut copies = placement_groups.clone();
            for (placement_group, before) in
                layout.copies.iter().filter(|it| placement_groups.get(it.0).is_some())
            {
                copies.set(placement_group, before.clone());
            }
            let partitioning =
                Partitioning { bits: map.partition_bits - splits, splits: map.splits - splits };
            let hardware = layout.hardware().clone();
            let input = LayoutInput { partitioning, splits, members, hardware };
            layouts.push(known.rings(input, &copies)?);
        }
        Ok(Topology {
            own,
            partitioning: map.partitioning(),
            generation: map.generation,
            removed_at: map.removed_at,
            nodes: map.nodes(),
            replaced: map
                .members
                .iter()
                .filter(|member| member.state == MemberState::Dead)
                .map(|member| member.info.id)
                .collect(),
            is_leaving: !map.layouts.last().is_some_and(|it| it.has(own)),
            layouts,
            places: map.places.clone(),
            placement_groups,
        })
    }

    /// The node whose view this is.
    #[must_use]
    pub fn own(&self) -> NodeId {
        self.own
    }

    /// The topology generation.
    #[must_use]
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// The generation in which a member was last removed; 0: never.
    #[must_use]
    pub fn removed_at(&self) -> u32 {
        self.removed_at
    }

    /// Binary logarithm of the number of partitions.
    #[must_use]
    pub fn partition_bits(&self) -> u32 {
        self.partitioning.bits
    }

    /// How the ring is divided into partitions.
    #[must_use]
    pub fn partitioning(&self) -> Partitioning {
        self.partitioning
    }

    /// The partitions of all placement groups in use.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.placement_groups.partitions(self.partitioning)
    }

    /// All members, by id.
    #[must_use]
    pub fn nodes(&self) -> &[NodeInfo] {
        &self.nodes
    }

    /// The member with this id.
    #[inline]
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&NodeInfo> {
        // IDs are assigned in order from 1, so this is the position until a member is removed.
        let guess = self.nodes.get((id.0 as usize).wrapping_sub(1)).filter(|node| node.id == id);
        guess.or_else(|| self.search_node(id))
    }

    fn search_node(&self, id: NodeId) -> Option<&NodeInfo> {
        let at = self.nodes.binary_search_by_key(&id, |node| node.id).ok()?;
        Some(&self.nodes[at])
    }

    /// Whether a node is in the data centre of `own`.
    #[must_use]
    pub fn is_near(&self, id: NodeId) -> bool {
        let dc = |id| self.node(id).map(|node| &node.dc);
        dc(id) == dc(self.own)
    }

    /// The replication of each placement group.
    #[must_use]
    pub fn placement_groups(&self) -> &PlacementGroups {
        &self.placement_groups
    }

    /// Whether this is a single node.
    #[inline]
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.nodes.len() <= 1
    }

    fn placement(&self, partition: PartitionId) -> PartitionPlacement {
        match self.places.get(partition.0 as usize) {
            Some(placement) => *placement,
            None => PartitionPlacement::settled(
                u8::try_from(self.layouts.len() - 1).expect("a few layouts"),
            ),
        }
    }

    /// The stage of the partition's move.
    #[must_use]
    pub fn stage(&self, partition: PartitionId) -> Stage {
        self.placement(partition).stage
    }

    fn ring_on(&self, partition: PartitionId, layout: u8) -> Option<&Ring> {
        let rings = self.layouts.get(usize::from(layout))?;
        Some(&rings[partition.placement_group(self.partitioning.bits).index()].as_ref()?.ring)
    }

    /// The replicas of a partition on a layout, in order of preference; empty in a placement group that is
    /// not in use.
    #[must_use]
    pub fn replicas_on(&self, partition: PartitionId, layout: u8) -> &[NodeId] {
        let ring = self.ring_on(partition, layout);
        ring.map_or(&[], |ring| ring.replicas(partition.in_placement_group(self.partitioning.bits)))
    }

    /// The number of the layout that reads of the partition use.
    fn current(&self, partition: PartitionId) -> u8 {
        let placement = self.placement(partition);
        if placement.stage == Stage::New { placement.to } else { placement.at }
    }

    /// The replicas of a partition that reads use, in order of preference.
    #[must_use]
    pub fn replicas(&self, partition: PartitionId) -> &[NodeId] {
        self.replicas_on(partition, self.current(partition))
    }

    /// The other replicas on which a write must reach its consistency level as well, while the partition
    /// moves.
    #[inline]
    #[must_use]
    pub fn other_replicas(&self, partition: PartitionId) -> Option<&[NodeId]> {
        if self.places.is_empty() {
            return None;
        }
        let placement = self.placement(partition);
        match placement.stage {
            Stage::Settled | Stage::Prepared => None,
            Stage::Both => Some(self.replicas_on(partition, placement.to)),
            Stage::New => Some(self.replicas_on(partition, placement.at)),
        }
    }

    /// The groups of replicas that must agree on the value of a register of the partition, by a majority of
    /// each. If most of a group are force-removed while the partition moves, those that are left have all the
    /// state that there is: without this rule no value could be agreed on, and the move would not end.
    #[must_use]
    pub fn voters(&self, partition: PartitionId) -> Vec<Cow<'_, [NodeId]>> {
        let replicas = self.replicas(partition);
        let Some(others) = self.other_replicas(partition) else { return vec![replicas.into()] };
        let mut groups = Vec::with_capacity(2);
        for group in [replicas, others] {
            let is_left = |node: &&NodeId| !self.replaced.contains(node);
            match group.iter().filter(is_left).count() {
                0 => {}
                left if left >= majority(group.len()) => groups.push(group.into()),
                _ => groups.push(group.iter().filter(is_left).copied().collect()),
            }
        }
        if groups.is_empty() {
            groups.push(replicas.into());
        }
        groups
    }

    /// Replicas, then fallback replicas, in order.
    #[must_use]
    pub fn preference(&self, partition: PartitionId) -> Vec<NodeId> {
        let ring = self.ring_on(partition, self.current(partition));
        ring.map_or_else(Vec::new, |ring| {
            ring.preference(partition.in_placement_group(self.partitioning.bits))
        })
    }

    /// The fallback replicas alone. The ring is walked as far as they are taken.
    pub(crate) fn fallbacks(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> {
        let ring = self.ring_on(partition, self.current(partition));
        let number = partition.in_placement_group(self.partitioning.bits);
        ring.into_iter().flat_map(move |ring| ring.fallbacks(number))
    }

    /// Whether reads of the partition use `own`.
    #[inline]
    #[must_use]
    pub fn is_replica(&self, partition: PartitionId) -> bool {
        self.replicas(partition).contains(&self.own)
    }

    /// Whether a node is a replica of the partition that receives its writes.
    #[inline]
    #[must_use]
    pub fn is_replica_of(&self, partition: PartitionId, node: NodeId) -> bool {
        self.replicas(partition).contains(&node)
            || self.other_replicas(partition).is_some_and(|it| it.contains(&node))
    }

    /// Whether the partition has the same replicas on both layouts.
    #[must_use]
    pub fn is_same_on(&self, partition: PartitionId, one: u8, other: u8) -> bool {
        let (one, other) = (self.replicas_on(partition, one), self.replicas_on(partition, other));
        one.len() == other.len() && one.iter().all(|node| other.contains(node))
    }

    /// Every replica of the partition, by id: hints may be dropped only when all of them have the data. A new
    /// replica counts from the start, except for itself: first it has to drop its own hints.
    #[must_use]
    pub fn holders(&self, partition: PartitionId) -> Vec<NodeId> {
        let placement = self.placement(partition);
        if placement.stage == Stage::Prepared
            && let Some(old) = self.moves_here_from(partition)
        {
            // The replicas that need its hints: neither other new replicas, which start empty, nor
            // force-removed ones.
            return old;
        }
        let old = self.replicas_on(partition, placement.at);
        if placement.stage == Stage::Settled {
            return sorted(old);
        }
        let mut holders = [old, self.replicas_on(partition, placement.to)].concat();
        holders.sort_unstable();
        holders.dedup();
        holders
    }

    /// Partitions with another layout or stage than in `before`; `None` if more than that has changed:
    /// members, replication, layouts.
    #[must_use]
    pub fn moved_since(&self, before: &Topology) -> Option<Vec<PartitionId>> {
        let ids = |it: &Topology| it.nodes.iter().map(|node| node.id).collect::<Vec<_>>();
        let rings = |it: &Topology| {
            let rings = it.layouts.iter().flatten().map(|ring| ring.as_ref().map(Arc::as_ptr));
            rings.collect::<Vec<_>>()
        };
        let is_same = self.partitioning == before.partitioning
            && self.placement_groups == before.placement_groups
            && self.removed_at == before.removed_at
            && self.replaced == before.replaced
            && rings(self) == rings(before)
            && ids(self) == ids(before);
        let has_moved =
            |partition: &PartitionId| self.placement(*partition) != before.placement(*partition);
        is_same.then(|| self.partitions().filter(has_moved).collect())
    }

    /// Whether `own` is force-removed while it runs: what it alone has is lost, so it may acknowledge
    /// nothing, and its data may be stale.
    #[inline]
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        self.has_replaced(self.own)
    }

    /// The same for any node.
    #[doc(hidden)]
    #[must_use]
    pub fn has_replaced(&self, node: NodeId) -> bool {
        self.replaced.contains(&node)
    }

    /// Whether all partitions leave `own`, or have left it: it accepts no more hints.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Whether `own` is a new replica of the partition that must drop its data before it starts.
    #[must_use]
    pub fn is_preparing(&self, partition: PartitionId) -> bool {
        !self.places.is_empty()
            && self.stage(partition) == Stage::Prepared
            && self.moves_here_from(partition).is_some()
    }

    /// The old replicas that are not force-removed, if the partition moves to `own` as a new replica.
    #[must_use]
    pub fn moves_here_from(&self, partition: PartitionId) -> Option<Vec<NodeId>> {
        let placement = self.placement(partition);
        if placement.stage == Stage::Settled {
            return None;
        }
        let old = self.replicas_on(partition, placement.at);
        let is_new = !old.contains(&self.own)
            && self.replicas_on(partition, placement.to).contains(&self.own);
        is_new.then(|| {
            let mut old = sorted(old);
            old.retain(|node| !self.replaced.contains(node));
            old
        })
    }

    /// The replicas on both layouts of a move that reduces the number of replicas, in total or in a data centre.
    /// They must catch up like new replicas: a quorum of the remaining replicas need not intersect the quorum that
    /// has acknowledged an earlier write. Empty for any other move.
    #[must_use]
    pub fn remaining_replicas(
        &self,
        partition: PartitionId,
        placement: PartitionPlacement,
    ) -> Vec<NodeId> {
        let old = self.replicas_on(partition, placement.at);
        let new = self.replicas_on(partition, placement.to);
        let dc = |node: NodeId| self.node(node).map(|node| &node.dc);
        let reduces_its_dc = |released: &NodeId| {
            let its_dc = dc(*released);
            // Replicas on both layouts would count on both sides, and comparing names is slow.
            let count = |nodes: &[NodeId], others: &[NodeId]| {
                let only_here = nodes.iter().filter(|it| !others.contains(it));
                only_here.filter(|it| *it == released || dc(**it) == its_dc).count()
            };
            count(new, old) < count(old, new)
        };
        if !old.iter().filter(|node| !new.contains(node)).any(reduces_its_dc) {
            return Vec::new();
        }
        new.iter().filter(|node| old.contains(node)).copied().collect()
    }

    /// The old replicas that are not force-removed, if `own` is one of the [`Topology::remaining_replicas`].
    #[must_use]
    pub fn remains_here_from(&self, partition: PartitionId) -> Option<Vec<NodeId>> {
        let placement = self.placement(partition);
        let old = self.replicas_on(partition, placement.at).iter().copied();
        let remains = self.remaining_replicas(partition, placement).contains(&self.own);
        remains.then(|| old.filter(|node| !self.replaced.contains(node)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(count: u32) -> Vec<NodeInfo> {
        (1..=count)
            .map(|id| NodeInfo {
                id: NodeId(id),
                peer: format!("127.0.0.1:{}", 7000 + id),
                client: String::new(),
                dc: "dc1".into(),
                rack: "rack1".into(),
                weight: Weight::ONE,
            })
            .collect()
    }

    #[test]
    fn single_node_holds_everything_with_any_replication() {
        let topology = Topology::new(NodeId(1), 7, nodes(1), [3]).unwrap();
        assert!(topology.is_alone());
        assert_eq!(topology.replicas(PartitionId(7)), [NodeId(1)]);
    }

    #[test]
    fn groups_have_their_own_replicas_and_unused_ones_have_none() {
        let topology = Topology::new(NodeId(2), 9, nodes(5), [3, 1]).unwrap();
        assert_eq!(topology.partitions().count(), 128);
        for partition in (0..512).map(PartitionId) {
            let replicas = topology.replicas(partition);
            assert_eq!(
                replicas.len(),
                [3, 1, 0, 0, 0, 0, 0, 0][partition.placement_group(9).index()]
            );
            assert_eq!(topology.holders(partition), sorted(replicas));
            let all = if replicas.is_empty() { 0 } else { 5 };
            assert_eq!(topology.preference(partition).len(), all);
        }
    }

    #[test]
    fn data_centre_replicas_are_capped_by_its_node_count() {
        let mut nodes = nodes(5);
        nodes[3].dc = "dc2".into();
        nodes[4].dc = "dc2".into();
        let by_dc = |dcs: &[(&str, u8)]| Copies {
            n: dcs.iter().map(|(_, count)| count).sum(),
            by_dc: dcs.iter().map(|(dc, count)| ((*dc).to_owned(), *count)).collect(),
        };
        let copies = [by_dc(&[("dc1", 2), ("dc2", 3)]), by_dc(&[("dc9", 3)]), 3.into()];
        let topology = Topology::new(NodeId(5), 7, nodes, copies).unwrap();
        let replicas =
            |placement_group: u32| topology.replicas(PartitionId(placement_group * 16 + 9));
        let in_dc = |dc: &str| {
            replicas(0).iter().filter(|replica| topology.node(**replica).unwrap().dc == dc).count()
        };
        assert_eq!((in_dc("dc1"), in_dc("dc2")), (2, 2));
        assert_eq!(replicas(1), replicas(2), "nobody is there");
        assert!(topology.is_near(NodeId(4)) && !topology.is_near(NodeId(1)));
    }

    /// A ring of many members takes long to compute: a shard's thread must find it in the cache.
    #[test]
    fn precomputed_rings_are_used_unchanged() {
        let mut map = ClusterMap::found(7, 7, 7, nodes(4));
        let topology = Topology::of_map(NodeId(1), &map, [3, 1]).unwrap();
        map.join(nodes(9).remove(8)).unwrap();
        let made = KnownRings::of_map(&map, [3, 1].into(), KnownRings::of(&topology.layouts));
        assert_eq!(made.0.len(), 4, "two placement groups before the join and after it");
        let next = topology.follow(&map, [3, 1], made.clone()).unwrap();
        let used = KnownRings::of(&next.layouts);
        assert!(used.0.iter().zip(&made.0).all(|(used, made)| Arc::ptr_eq(used, made)));
        assert!(made.0.iter().any(|ring| {
            KnownRings::of(&topology.layouts).0.iter().any(|old| Arc::ptr_eq(old, ring))
        }));
    }
}

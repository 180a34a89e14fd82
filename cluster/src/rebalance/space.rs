//! Checks before a topology change whether the disks have enough space for it.
//!
//! The estimate uses the disk usage that nodes report, and assumes that all replicas of partitions have the same size.
//! It ignores the nodes without a report.
//!
//! Invariant: a node never blocks a change that gives it no additional replicas, or that reduces its data.

use std::collections::BTreeMap;

use annulus_engine::model::PartitionId;

use crate::member::NodeId;
use crate::topology::Topology;

/// Maximum disk usage after a change, in percent: compaction and writes during the change need the rest.
pub const FULL_PERCENT: u64 = 85;

/// Disk usage that a node reports, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskUse {
    /// Size of its data.
    pub data: u64,
    /// Free space.
    pub free: u64,
}

/// A disk that is too small.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoRoom {
    /// The node.
    pub node: NodeId,
    /// Estimated bytes of data that it would have to hold.
    pub needed: u64,
    /// Bytes of data that it can hold.
    pub room: u64,
}

fn copies(
    topology: &Topology,
    replicas: impl Fn(PartitionId) -> Vec<NodeId>,
) -> BTreeMap<NodeId, u64> {
    let mut copies = BTreeMap::new();
    for partition in topology.partitions() {
        replicas(partition)
            .into_iter()
            .for_each(|replica| *copies.entry(replica).or_default() += 1);
    }
    copies
}

/// Checks the change from `before` to the replicas that partitions have in `after` on this layout.
///
/// # Errors
/// [`NoRoom`]: the disk that lacks the most space.
pub fn check(
    before: &Topology,
    (after, layout): (&Topology, u8),
    disks: &BTreeMap<NodeId, DiskUse>,
) -> Result<(), NoRoom> {
    let present = copies(before, |partition| before.holders(partition));
    let known = present.iter().filter_map(|(node, copies)| Some((disks.get(node)?.data, *copies)));
    let (data, held) = known.fold((0u128, 0u128), |(data, held), (more, copies)| {
        (data + u128::from(more), held + u128::from(copies))
    });
    let too_small = |(node, copies): (NodeId, u64)| {
        let disk = disks.get(&node).filter(|_| present.get(&node).is_none_or(|it| *it < copies))?;
        let needed = u64::try_from(data * u128::from(copies) / held.max(1)).unwrap_or(u64::MAX);
        let room = disk.data.saturating_add(disk.free) / 100 * FULL_PERCENT;
        (needed > room && needed > disk.data).then_some(NoRoom { node, needed, room })
    };
    let wanted = copies(after, |partition| after.replicas_on(partition, layout).to_vec());
    let worst = wanted.into_iter().filter_map(too_small).max_by_key(|it| it.needed - it.room);
    worst.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::super::ClusterMap;
    use super::super::tests::{founded, info, topology};
    use super::*;
    use crate::member::Weight;

    const GIB: u64 = 1 << 30;

    fn check_capacity(
        before: &ClusterMap,
        after: &ClusterMap,
        disks: &[(u32, u64, u64)],
    ) -> Result<(), NoRoom> {
        let disk = |(node, data, free): &(u32, u64, u64)| {
            (NodeId(*node), DiskUse { data: data * GIB, free: free * GIB })
        };
        let disks = disks.iter().map(disk).collect();
        check(&topology(before, 1), (&topology(after, 1), after.last()), &disks)
    }

    #[test]
    fn full_node_with_little_data_does_not_block_a_join() {
        let before = founded(3);
        let mut after = before.clone();
        after.join(info(4)).unwrap();
        let disks = [(1, 100, 100), (2, 100, 100), (3, 10, 0), (4, 0, 200)];
        assert_eq!(check_capacity(&before, &after, &disks), Ok(()));
    }

    #[test]
    fn leaving_nodes_data_must_fit_on_the_others() {
        let before = founded(4);
        let mut after = before.clone();
        after.leave(NodeId(4), 3).unwrap();
        // 300 GiB in total, a third of it on each of the three that are left.
        let disks = |free| [(1, 75, 100), (2, 75, 100), (3, 75, free), (4, 75, 0)];
        assert_eq!(check_capacity(&before, &after, &disks(60)), Ok(()));
        let no_room = check_capacity(&before, &after, &disks(35)).unwrap_err();
        assert_eq!((no_room.node, no_room.needed), (NodeId(3), 100 * GIB));
        assert!((93..=94).contains(&(no_room.room / GIB)), "{no_room:?}");
        // A removed node may have no report; the share of the others shows how much it had.
        assert_eq!(check_capacity(&before, &after, &disks(35)[..3]).unwrap_err().node, NodeId(3));
        assert_eq!(check_capacity(&before, &after, &[]), Ok(()), "nobody has said anything");
    }

    #[test]
    fn joining_node_needs_space_and_may_relieve_full_nodes() {
        let before = founded(3);
        let mut after = before.clone();
        after.join(info(4)).unwrap();
        let disks = |free| [(1, 90, 3), (2, 90, 3), (3, 90, 3), (4, 0, free)];
        assert_eq!(check_capacity(&before, &after, &disks(100)), Ok(()));
        assert_eq!(check_capacity(&before, &after, &disks(60)).unwrap_err().node, NodeId(4));
    }

    #[test]
    fn greater_weight_needs_more_space() {
        let before = founded(6);
        let mut after = before.clone();
        after.weigh(NodeId(2), Weight(2 * Weight::ONE.0)).unwrap();
        let disks = |free| [(1, 50, 9), (2, 50, free), (3, 50, 9), (4, 50, 9), (5, 50, 9)];
        assert_eq!(check_capacity(&before, &after, &disks(90)), Ok(()));
        assert_eq!(check_capacity(&before, &after, &disks(9)).unwrap_err().node, NodeId(2));
    }
}

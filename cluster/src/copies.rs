//! The replication factor of a namespace, in total and by data centre: the input of a ring.
//!
//! Invariant: the namespaces of a placement group have equal [`Copies`], so all records of a partition have
//! the same replicas (`engine/model/src/placement_group.rs` has why).

use std::collections::BTreeMap;

use annulus_engine::model::{PartitionId, PlacementGroup};

use crate::hardware::HardwareByNode;
use crate::partitioning::Partitioning;

/// Most replicas of a record.
pub const COPIES_MAX: u8 = 16;

/// The number of replicas of a namespace, in total and by data centre.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Copies {
    /// Replicas in total.
    pub n: u8,
    /// Replicas in each data centre; empty: spread over all data centres.
    pub by_dc: BTreeMap<String, u8>,
}

/// Replicas in any data centre.
impl From<u8> for Copies {
    fn from(n: u8) -> Copies {
        Copies { n, by_dc: BTreeMap::new() }
    }
}

/// The replication factor of each placement group of the ring; none for a group that is not in use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementGroups {
    copies: [Option<Copies>; 8],
    /// Set only in a layout, see `Layout::hardware`. It is stored here because programs construct a `Layout`
    /// from its public fields, so that struct cannot gain one.
    pub(crate) hardware: HardwareByNode,
}

impl PlacementGroups {
    /// The replication factor of a placement group.
    #[must_use]
    pub fn get(&self, placement_group: PlacementGroup) -> Option<&Copies> {
        self.copies[placement_group.index()].as_ref()
    }

    /// Sets the replication factor of a placement group.
    pub fn set(&mut self, placement_group: PlacementGroup, copies: Copies) {
        self.copies[placement_group.index()] = Some(copies);
    }

    /// All placement groups in use.
    pub fn iter(&self) -> impl Iterator<Item = (PlacementGroup, &Copies)> {
        PlacementGroup::all()
            .filter_map(|placement_group| Some((placement_group, self.get(placement_group)?)))
    }

    /// The partitions of the placement groups in use.
    pub fn partitions(&self, partitioning: Partitioning) -> impl Iterator<Item = PartitionId> {
        self.iter()
            .flat_map(move |(placement_group, _)| partitioning.partitions_of(placement_group))
    }

    /// The number of placement groups up to the last one in use, at least 1.
    #[must_use]
    pub fn used(&self) -> u8 {
        (1..)
            .zip(&self.copies)
            .filter(|(_, copies)| copies.is_some())
            .last()
            .map_or(1, |(at, _)| at)
    }

    /// The greatest replication factor.
    #[must_use]
    pub fn n_max(&self) -> u8 {
        self.iter().map(|(_, copies)| copies.n).max().unwrap_or(1)
    }
}

/// The replication factors of the first placement groups.
impl<C: Into<Copies>, const N: usize> From<[C; N]> for PlacementGroups {
    fn from(copies: [C; N]) -> PlacementGroups {
        let mut placement_groups = PlacementGroups::default();
        PlacementGroup::all().zip(copies).for_each(|(placement_group, copies)| {
            placement_groups.set(placement_group, copies.into())
        });
        placement_groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placement_groups_count_up_to_the_last_in_use() {
        assert_eq!((PlacementGroups::default().used(), PlacementGroups::default().n_max()), (1, 1));
        let mut placement_groups = PlacementGroups::from([3, 1]);
        assert_eq!(
            (placement_groups.used(), placement_groups.n_max(), placement_groups.iter().count()),
            (2, 3, 2)
        );
        placement_groups.set(PlacementGroup::all().last().unwrap(), 5.into());
        assert_eq!(
            (placement_groups.used(), placement_groups.n_max(), placement_groups.iter().count()),
            (8, 5, 3)
        );
        assert_eq!(placement_groups.partitions(Partitioning { bits: 6, splits: 0 }).count(), 3 * 8);
    }
}

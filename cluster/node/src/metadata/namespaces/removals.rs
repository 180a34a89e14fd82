//! The record of members that were removed by force, which outlives their entries in the topology.
//!
//! Invariant: from [`Feature::ForcedRemovals`] on, a member is recorded by the change that marks it as dead, so a former
//! member without a record has handed over its partitions.

use annulus_cluster::rebalance::MemberState;

use crate::metadata::namespaces::Schema;
use crate::metadata::upgrade::Feature;

/// Only the latest ones are kept. The topology can contain as many at once.
pub(super) const FORCED_REMOVALS_MAX: usize = annulus_cluster::map::MEMBERS_MAX;

/// Adds the dead members of the schema's topology to its record. Called after each change of the topology or the level.
pub(super) fn record(schema: &mut Schema) {
    let Some(map) = schema.map.as_ref().filter(|_| schema.has(Feature::ForcedRemovals)) else {
        return;
    };
    let removals = &mut schema.forced_removals;
    for member in map.members.iter().filter(|it| it.state == MemberState::Dead) {
        if !removals.contains(&member.info.id) {
            removals.push(member.info.id);
        }
    }
    removals.drain(..removals.len().saturating_sub(FORCED_REMOVALS_MAX));
}

#[cfg(test)]
mod tests {
    use annulus_cluster::NodeId;
    use annulus_cluster::rebalance::ClusterMap;

    use super::*;
    use crate::metadata::compression::Compression;

    #[test]
    fn forced_removal_is_recorded_after_finalize_and_outlives_the_member() {
        let info = crate::metadata::test_node;
        let of = |count| ClusterMap::found(7, 1, 6, (1..=count).map(info).collect());
        let mut schema = Schema::new(Compression::Lz4).founded(of(4));
        let mut map = of(4);
        map.remove_lost(&[NodeId(4)]).unwrap();
        schema.raise(Feature::ForcedRemovals.level() - 1);
        schema.set_map(map);
        assert!(schema.forced_removals().is_empty(), "the previous release must read the schema");
        schema.raise(Feature::ForcedRemovals.level());
        schema.set_map(of(3));
        let stored = Schema::decode(&schema.encode(), "file".as_ref()).unwrap();
        assert_eq!((stored.forced_removals(), &stored), (&[NodeId(4)][..], &schema));
    }
}

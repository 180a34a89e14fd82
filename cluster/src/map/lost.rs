//! Topology changes for members whose data is lost for good.
//!
//! Unlike [`ClusterMap::replace`], they may leave fewer nodes than a namespace has replicas: the data is gone
//! whether or not the topology admits it.
//!
//! Invariant: lost members leave by ordinary moves, so a partition keeps what its surviving replicas have. Pure.

use super::{ClusterMap, MemberState, Refused};
use crate::consensus::holders;
use crate::member::{NodeId, NodeInfo};

/// Topology generations that a recovery skips. No step that was planned before it can follow it.
const GENERATIONS_SKIPPED: u32 = 1024;
/// Node IDs that a recovery skips. The lost majority may have assigned them, and such nodes then count as removed.
const IDS_SKIPPED: u32 = 32;

impl ClusterMap {
    /// Force-removes members in one change. If no other member would keep partitions, those that were leaving stay.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn remove_lost(&mut self, lost: &[NodeId]) -> Result<(), Refused> {
        let mut next = self.clone();
        for node in lost {
            let found = next.members.iter_mut().find(|member| member.info.id == *node);
            found.ok_or(Refused::NoMember(*node))?.state = MemberState::Dead;
        }
        if next == *self {
            return Ok(());
        }
        if next.carriers().next().is_none() {
            let leaving = next.members.iter_mut().filter(|it| it.state == MemberState::Leaving);
            leaving.for_each(|member| member.state = MemberState::Up);
        }
        if next.carriers().next().is_none() {
            return Err(Refused::TooFew { left: 0, copies: 1 });
        }
        next.lay_out()?;
        *self = next;
        Ok(())
    }

    /// Force-removes members, and chooses the metadata replicas among the others without the consent of the present
    /// ones. That is safe only if no majority of the present ones can vote any more.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn recover(&mut self, cluster: u128, lost: &[NodeId]) -> Result<(), Refused> {
        self.remove_lost(lost)?;
        self.holders = self.metadata_replicas(cluster);
        if self.holders.is_empty() {
            let joining: Vec<NodeInfo> = self.carriers().cloned().collect();
            self.holders = holders(cluster, &joining);
        }
        self.former.clear();
        self.generation += GENERATIONS_SKIPPED;
        self.next_id += IDS_SKIPPED;
        assert!(!self.holders.iter().any(|it| lost.contains(it)), "no lost member votes");
        Ok(())
    }

    /// Whether nothing needs a member any more: it is force-removed, and has no vote on the metadata.
    #[must_use]
    pub fn is_excluded(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| member.state == MemberState::Dead)
            && !self.holders.contains(&node)
            && !self.former.contains(&node)
    }
}

#[cfg(test)]
mod tests {
    use annulus_net::wire::codec::Reader;

    use super::*;
    use crate::member::Weight;

    const CLUSTER: u128 = 7;

    fn info(id: u32) -> NodeInfo {
        let (dc, rack, weight) = ("dc".into(), "rack".into(), Weight::ONE);
        NodeInfo {
            id: NodeId(id),
            peer: format!("n{id}:1"),
            client: String::new(),
            dc,
            rack,
            weight,
        }
    }

    fn map(count: u32) -> ClusterMap {
        ClusterMap::found(CLUSTER, 1, 6, (1..=count).map(info).collect())
    }

    #[test]
    fn recovery_leaves_only_survivors_as_metadata_nodes() {
        let (mut leaving, mut joining) = (map(2), map(1));
        leaving.leave(NodeId(1), 1).unwrap();
        joining.join(info(2)).unwrap();
        for (mut map, lost, left) in [
            (map(2), vec![2], vec![1]),
            (map(3), vec![1, 3], vec![2]),
            (map(5), vec![1, 2, 4], vec![3, 5]),
            (leaving, vec![2], vec![1]),
            (joining, vec![1], vec![2]),
        ] {
            let lost: Vec<NodeId> = lost.into_iter().map(NodeId).collect();
            let unassigned = NodeId(map.next_id);
            map.recover(CLUSTER, &lost).unwrap();
            assert_eq!(map.voters(), [left.into_iter().map(NodeId).collect::<Vec<_>>()]);
            assert!(lost.iter().all(|node| map.is_excluded(*node)) && map.is_removed(unassigned));
            let mut bytes = Vec::new();
            map.encode(&mut bytes);
            assert_eq!(ClusterMap::decode(&mut Reader::new(&bytes)), Ok(map));
        }
    }

    #[test]
    fn address_of_a_lost_member_can_join_again() {
        let mut map = map(3);
        assert!(map.join(info(3)).is_err());
        map.remove_lost(&[NodeId(3)]).unwrap();
        assert!(!map.is_excluded(NodeId(3)), "its vote may still be needed");
        assert_eq!((map.join(info(3)), map.join(info(3))), (Ok(NodeId(4)), Ok(NodeId(4))));
        assert_eq!(map.layouts.len(), 2, "partitions move once");
    }
}

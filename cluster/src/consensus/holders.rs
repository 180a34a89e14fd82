//! Selects the metadata replicas, which hold the registers: a few members, the same on every node.
//!
//! Invariant: a pure function of the members and the cluster's id, so there is no election and no
//! special role. Two different lists of members may give replicas whose majorities do not intersect: a
//! change of members must first transfer the registers.

use std::collections::BTreeMap;

use annulus_engine::model::Token;

use crate::member::NodeId;
use crate::member::NodeInfo;

/// Number of metadata replicas in a cluster of so many members: odd where possible, and enough to
/// survive simultaneous failures.
#[must_use]
pub fn count_of(members: usize) -> usize {
    match members {
        0..=2 => members,
        3..=4 => 3,
        5..=31 => 5,
        _ => 7,
    }
}

/// The metadata replicas, by id: chosen from each data centre in turn, in each by the lowest hash of
/// cluster and node id. O(members).
#[must_use]
pub fn holders(cluster: u128, members: &[NodeInfo]) -> Vec<NodeId> {
    let mut centres: BTreeMap<&str, Vec<(Token, NodeId)>> = BTreeMap::new();
    for member in members {
        let mut key = cluster.to_le_bytes().to_vec();
        key.extend_from_slice(&member.id.0.to_le_bytes());
        centres.entry(&member.dc).or_default().push((Token::of_key(&key, 0), member.id));
    }
    // By turn, then by hash: no data centre gets a second replica before each has one.
    let mut order: Vec<(usize, Token, NodeId)> = Vec::with_capacity(members.len());
    for members in centres.values_mut() {
        members.sort_unstable();
        order.extend(members.iter().enumerate().map(|(turn, (hash, id))| (turn, *hash, *id)));
    }
    order.sort_unstable();
    order.truncate(count_of(members.len()));
    let mut holders: Vec<NodeId> = order.into_iter().map(|(_, _, id)| id).collect();
    holders.sort_unstable();
    holders
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::{Weight, majority};

    fn members(count: u32, centres: u32) -> Vec<NodeInfo> {
        let member = |id: u32| NodeInfo {
            id: NodeId(id),
            peer: String::new(),
            client: String::new(),
            dc: format!("dc{}", id % centres),
            rack: "rack".into(),
            weight: Weight::ONE,
        };
        (1..=count).map(member).collect()
    }

    #[test]
    fn metadata_nodes_are_few_deterministic_and_vary_by_cluster() {
        for (count, expected) in [(1, 1), (2, 2), (3, 3), (4, 3), (5, 5), (12, 5), (40, 7)] {
            let list = members(count, 1);
            let mut turned = list.clone();
            turned.reverse();
            assert_eq!(holders(7, &list).len(), expected);
            assert_eq!(holders(7, &list), holders(7, &turned));
        }
        let list = members(40, 1);
        assert_ne!(holders(7, &list), holders(8, &list));
        // This must never change: members of one cluster may run different releases.
        assert_eq!(holders(7, &members(12, 1)), HOLDERS_OF_TWELVE.map(NodeId));
    }

    const HOLDERS_OF_TWELVE: [u32; 5] = [2, 3, 5, 6, 11];

    #[test]
    fn metadata_nodes_spread_over_data_centres() {
        let holders = holders(7, &members(40, 3));
        for dc in 0..3 {
            let here = holders.iter().filter(|id| id.0 % 3 == dc).count();
            assert!((2..=3).contains(&here), "{holders:?}");
        }
    }

    #[test]
    fn majorities_intersect() {
        for count in 1..=7 {
            assert!(2 * majority(count) > count && majority(count) <= count);
        }
    }
}

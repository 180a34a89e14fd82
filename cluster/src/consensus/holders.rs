//! Selects the metadata replicas, which hold the registers: a few members, the same on every node.
//!
//! Invariant: a pure function of the members and the cluster's id, so there is no election and no
//! special role. Two different lists of members may give replicas whose majorities do not intersect: a
//! change of members must first transfer the registers.

use std::collections::BTreeMap;

use annulus_engine::model::Token;

use crate::member::{NodeId, NodeInfo, majority};

/// The fewest members with which a data centre can hold the majority. With one, that member would be the only replica.
#[doc(hidden)]
pub const MAJORITY_DC_MEMBERS_MIN: usize = 2;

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
    holders_with_majority_in(cluster, members, None)
}

/// Like [`holders`], but a majority is in `majority_dc`, unless that has too few members. If it has fewer members than
/// the usual majority, there are fewer replicas.
pub(crate) fn holders_with_majority_in(
    cluster: u128,
    members: &[NodeInfo],
    majority_dc: Option<&str>,
) -> Vec<NodeId> {
    let mut centres: BTreeMap<&str, Vec<(Token, NodeId)>> = BTreeMap::new();
    for member in members {
        let mut key = cluster.to_le_bytes().to_vec();
        key.extend_from_slice(&member.id.0.to_le_bytes());
        centres.entry(&member.dc).or_default().push((Token::of_key(&key, 0), member.id));
    }
    let (mut count, mut reserved) = (count_of(members.len()), 0);
    let available = majority_dc.and_then(|dc| centres.get(dc)).map_or(0, Vec::len);
    if available >= MAJORITY_DC_MEMBERS_MIN {
        count = count.min(2 * available - 1);
        reserved = majority(count);
    }
    // After the reserved places by turn, then by hash: no data centre gets a second replica before each has one.
    let mut order: Vec<(Option<usize>, Token, NodeId)> = Vec::with_capacity(members.len());
    for (dc, members) in &mut centres {
        members.sort_unstable();
        let rank = |turn| (Some(*dc) != majority_dc || turn >= reserved).then_some(turn);
        order.extend(members.iter().enumerate().map(|(turn, (hash, id))| (rank(turn), *hash, *id)));
    }
    order.sort_unstable();
    order.truncate(count);
    let mut holders: Vec<NodeId> = order.into_iter().map(|(_, _, id)| id).collect();
    holders.sort_unstable();
    holders
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::Weight;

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
    fn chosen_data_centre_holds_the_majority() {
        for (count, centres) in (3..=40).flat_map(|count| [(count, 2), (count, 3)]) {
            let list = members(count, centres);
            for dc in ["dc0", "dc1"] {
                let chosen = holders_with_majority_in(7, &list, Some(dc));
                let members = list.iter().filter(|it| it.dc == dc);
                if members.clone().count() < MAJORITY_DC_MEMBERS_MIN {
                    assert_eq!(chosen, holders(7, &list));
                    continue;
                }
                let here = members.filter(|it| chosen.contains(&it.id)).count();
                assert!(chosen.len() >= 3 && here == majority(chosen.len()), "{count} {chosen:?}");
            }
        }
    }

    #[test]
    fn majorities_intersect() {
        for count in 1..=7 {
            assert!(2 * majority(count) > count && majority(count) <= count);
        }
    }
}

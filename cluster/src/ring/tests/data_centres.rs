//! Properties of placement by data centre: each behaves as its own ring, in balance and in movement.

use super::*;

/// Nodes 1, 2, 3, ... in data centres of these sizes.
fn in_data_centres(sizes: &[usize]) -> Vec<Member> {
    let mut members = equal(sizes.iter().sum());
    let dcs = sizes.iter().enumerate().flat_map(|(dc, size)| std::iter::repeat_n(dc, *size));
    for (member, dc) in members.iter_mut().zip(dcs) {
        member.dc = format!("dc{dc}");
    }
    members
}

fn names(copies: &[usize]) -> Vec<(String, usize)> {
    copies.iter().enumerate().map(|(dc, copies)| (format!("dc{dc}"), *copies)).collect()
}

fn ring(bits: u32, copies: &[usize], members: &[Member]) -> Ring {
    let names = names(copies);
    let copies: Vec<(&str, usize)> = names.iter().map(|(dc, n)| (dc.as_str(), *n)).collect();
    Ring::in_data_centres(bits, &copies, members).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn data_centres_get_their_replicas_within_node_caps(
        sizes in prop::collection::vec(1usize..8, 1..4),
        copies in prop::collection::vec(1usize..4, 3),
        bits in 0u32..=8,
    ) {
        let members = in_data_centres(&sizes);
        let copies: Vec<usize> = copies.iter().zip(&sizes).map(|(n, size)| *n.min(size)).collect();
        let ring = ring(bits, &copies, &members);
        for partition in (0..ring.partition_count()).map(PartitionId) {
            let mut replicas = ring.replicas(partition).to_vec();
            for (dc, wanted) in names(&copies) {
                let is_there = |replica: &&NodeId| members[replica.0 as usize - 1].dc == dc;
                prop_assert_eq!(replicas.iter().filter(is_there).count(), wanted);
            }
            let order = ring.preference(partition);
            prop_assert_eq!(&order[..replicas.len()], &replicas[..]);
            prop_assert_eq!(order.len(), members.len());
            replicas.sort_unstable();
            replicas.dedup();
            prop_assert_eq!(replicas.len(), copies.iter().sum::<usize>());
        }
        let loads = loads(&ring);
        for member in &members {
            let dc: usize = member.dc[2..].parse().unwrap();
            let mean = (u64::from(ring.partition_count()) * copies[dc] as u64) * 102;
            let load = loads.get(&member.id).copied().unwrap_or(0);
            prop_assert!(load <= mean.div_ceil(100 * sizes[dc] as u64), "{}: {load}", member.id);
        }
    }

    #[test]
    fn single_data_centre_ring_matches_the_plain_ring(
        size in 1usize..12,
        copies in 1usize..5,
    ) {
        let members = in_data_centres(&[size]);
        let copies = copies.min(size);
        prop_assert_eq!(ring(6, &[copies], &members), Ring::new(6, copies, &members).unwrap());
    }
}

#[test]
fn join_moves_its_share_and_only_in_its_data_centre() {
    let before = in_data_centres(&[6, 6]);
    let mut after = before.clone();
    let new = Member { id: NodeId(13), ..before[11].clone() };
    after.push(new);
    let (old, new) = (ring(12, &[3, 3], &before), ring(12, &[3, 3], &after));
    let share = ratio(3 * 4096, 7);
    assert!(ratio(moved(&old, &new), 1) <= 1.1 * share, "{} of {share}", moved(&old, &new));
    for partition in (0..4096).map(PartitionId) {
        let of_first = |ring: &Ring| {
            let replicas = ring.replicas(partition).iter().copied();
            let mut replicas: Vec<NodeId> = replicas.filter(|replica| replica.0 <= 6).collect();
            replicas.sort_unstable();
            replicas
        };
        assert_eq!(of_first(&old), of_first(&new));
    }
}

#[test]
fn first_replicas_alternate_between_data_centres() {
    let members = in_data_centres(&[3, 3]);
    let ring = ring(8, &[3, 3], &members);
    let firsts = (0..256).filter(|it| ring.replicas(PartitionId(*it))[0].0 <= 3).count();
    assert!((90..=166).contains(&firsts), "{firsts}");
}

#[test]
fn data_centre_with_too_few_nodes_has_no_ring() {
    let members = in_data_centres(&[3, 1]);
    let refused =
        |copies: &[(&str, usize)]| Ring::in_data_centres(4, copies, &members).unwrap_err();
    assert_eq!(refused(&[("dc0", 3), ("dc1", 2)]), RingError::TooFewMembers);
    assert_eq!(refused(&[("dc9", 1)]), RingError::TooFewMembers);
    assert_eq!(refused(&[]), RingError::NoReplicas);
}

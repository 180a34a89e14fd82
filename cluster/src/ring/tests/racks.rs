//! Properties of placement over data centres and racks, and its figures.

use std::collections::BTreeSet;

use super::super::spread::{Location, ONE, STRETCH};
use super::*;

/// 1 to 24 nodes of random weights, in up to 3 data centres and 6 racks.
fn clusters() -> impl Strategy<Value = Vec<Member>> {
    let weight = prop_oneof![Just(1024u32), 512u32..=2048, 1u32..=3000];
    (1u32..=3, 1u32..=6).prop_flat_map(move |(dcs, racks)| {
        prop::collection::vec((weight.clone(), 0..dcs, 0..racks), 1..=24).prop_map(|servers| {
            (1..)
                .zip(servers)
                .map(|(id, (weight, dc, rack))| Member {
                    id: NodeId(id),
                    weight: Weight(weight),
                    dc: format!("dc{dc}"),
                    rack: format!("rack{rack}"),
                })
                .collect()
        })
    })
}

/// Whether shares by weight alone let every partition spread: with as many groups as replicas or
/// more, none may weigh more than one replica of each; with as many or fewer, none less.
fn weights_allow(groups: &[usize], fair: &[u128], partitions: u64, copies: usize) -> bool {
    let count = groups.iter().collect::<BTreeSet<_>>().len();
    let one = u128::from(partitions) * ONE;
    groups.iter().all(|group| {
        let sum: u128 = groups.iter().zip(fair).filter(|(g, _)| *g == group).map(|(_, f)| f).sum();
        (copies > count || sum <= one) && (copies < count || sum >= one)
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn replicas_spread_over_data_centres_and_racks_within_caps(
        members in clusters(),
        bits in 0u32..=8,
        copies in 1usize..=6,
    ) {
        let copies = copies.min(members.len());
        let partitions = 1u64 << bits;
        let ring = Ring::new(bits, copies, &members).unwrap();
        let locations = locations(&members);
        let dcs: Vec<usize> = locations.iter().map(|location| location.dc).collect();
        let racks: Vec<usize> = locations.iter().map(|location| location.rack).collect();

        let spread = Spread::new(&members, partitions, copies as u64);
        let fair: Vec<u128> = spread.fair().collect();
        let allowed = weights_allow(&dcs, &fair, partitions, copies)
            && weights_allow(&racks, &fair, partitions, copies);
        let merged = spread.servers
            != 1 + distinct(dcs.iter()).len() + distinct(locations.iter()).len();
        let loads = loads(&ring);
        for (index, member) in members.iter().enumerate() {
            let load = u128::from(loads.get(&member.id).copied().unwrap_or(0)) * ONE * 100;
            prop_assert!(load < 102 * STRETCH * fair[index] + 100 * ONE);
            if allowed {
                prop_assert!(load < 102 * fair[index] + 100 * ONE, "by weight alone");
            }
        }

        let mut crowded = 0;
        for partition in 0..ring.partition_count() {
            let replicas: Vec<usize> = ring
                .replicas(PartitionId(partition))
                .iter()
                .map(|node| node.0 as usize - 1)
                .collect();
            prop_assert_eq!(distinct(replicas.iter()).len(), copies);
            let touched = |of: &[usize]| distinct(replicas.iter().map(|i| of[*i])).len();
            let possible = |of: &[usize]| distinct(of.iter()).len().min(copies);
            let well = touched(&dcs) == possible(&dcs) && touched(&racks) == possible(&racks);
            prop_assert!(well || merged);
            crowded += u32::from(!well);
        }
        prop_assert_eq!(ring.crowded(), crowded);
        prop_assert!(!(allowed && merged), "nothing is merged without need");
    }

    #[test]
    fn rack_placement_is_deterministic_in_any_member_order(
        members in clusters(),
        turn in 0usize..24,
    ) {
        let copies = members.len().min(3);
        let mut otherwise = members.clone();
        otherwise.rotate_left(turn % members.len());
        prop_assert_eq!(Ring::new(6, copies, &members), Ring::new(6, copies, &otherwise));
    }

    #[test]
    fn identical_or_unique_racks_do_not_change_placement(
        members in clusters(),
        copies in 1usize..=4,
    ) {
        let copies = copies.min(members.len());
        let mut one = members.clone();
        let mut own = members.clone();
        let mut own_dcs = members;
        for index in 0..one.len() {
            one[index].dc = "one".into();
            one[index].rack = "one".into();
            own[index].dc = "one".into();
            own[index].rack = index.to_string();
            own_dcs[index].dc = index.to_string();
        }
        let one = Ring::new(6, copies, &one).unwrap();
        prop_assert_eq!(&one.replicas, &Ring::new(6, copies, &own).unwrap().replicas);
        prop_assert_eq!(&one.replicas, &Ring::new(6, copies, &own_dcs).unwrap().replicas);
    }
}

/// Least and greatest load, relative to the mean.
fn extremes(ring: &Ring) -> (f64, f64) {
    let loads = loads(ring);
    let all = loads.values().sum::<u64>();
    let part = |load: &u64| ratio(load * loads.len() as u64, all);
    let parts = loads.values().map(part);
    (parts.clone().fold(f64::MAX, f64::min), parts.fold(0.0, f64::max))
}

#[test]
fn twelve_nodes_in_racks_stay_balanced_across_a_join() {
    for racks in [3, 4] {
        let before = Ring::new(12, 3, &in_racks(equal(12), racks)).unwrap();
        assert_eq!(before.crowded(), 0);
        println!("{racks} racks: {:.3?}", extremes(&before));
        assert!(extremes(&before).1 <= 1.03);
        for joined in 0..=racks {
            // Into each of the racks, and into a new one.
            let mut members = in_racks(equal(13), racks);
            members[12].rack = format!("rack{joined}");
            let after = Ring::new(12, 3, &members).unwrap();
            let part = 13.0 * ratio(moved(&before, &after), 3 * 4096);
            println!("joined rack {joined}: moved {part:.3} of a share, {:.3?}", extremes(&after));
            assert_eq!(after.crowded(), 0);
            // Each partition is in three of four racks. To use a heavier rack more often than the
            // walk does, replicas also move between its old nodes.
            let (moves, balanced) = match (racks, joined) {
                (4, 0..4) => (1.25, true),
                (3, 0..3) => (1.1, false),
                _ => (1.1, true),
            };
            assert!(part <= moves, "{racks} racks, rack {joined}: {part}");
            // Each of three racks has a copy of everything, however many nodes it has.
            let most = if balanced { 1.03 } else { 1.03 * 13.0 / 12.0 };
            assert!(extremes(&after).1 <= most, "{racks} racks, rack {joined}");
        }
    }
}

#[test]
fn load_is_proportional_to_weight_with_racks() {
    let weights: Vec<u32> = [1024, 2048, 4096].repeat(4);
    let mut members = members(&weights);
    for (index, member) in members.iter_mut().enumerate() {
        member.rack = format!("rack{}", index / 3);
    }
    let ring = Ring::new(12, 3, &members).unwrap();
    assert_eq!(ring.crowded(), 0);
    let mut of_weight: BTreeMap<u32, u64> = BTreeMap::new();
    for (node, load) in loads(&ring) {
        let weight = weights[node.0 as usize - 1];
        let share = ratio(load * 28, u64::from(weight / 1024) * 3 * 4096);
        println!("{node}: {share:.3}");
        // The cap is the upper bound; the lower one is statistical: some 400 samples for a light node.
        assert!((0.92..=1.03).contains(&share), "{node}: {share}");
        *of_weight.entry(weight).or_default() += load;
    }
    for (weight, load) in of_weight {
        let share = ratio(load * 7, u64::from(weight / 1024) * 3 * 4096);
        println!("all of {weight}: {share:.3}");
        assert!((0.97..=1.03).contains(&share), "all of {weight}: {share}");
    }
}

#[test]
fn light_rack_carries_its_share_unless_far_too_light() {
    let with_third = |servers: usize| {
        let mut members = equal(13);
        for (index, member) in members.iter_mut().enumerate() {
            member.rack = format!("rack{}", if index < servers { 2 } else { index % 2 });
        }
        Ring::new(12, 3, &members).unwrap()
    };
    // Three of thirteen in the third rack: a copy of everything is 1.44 of their share.
    let ring = with_third(3);
    assert_eq!(ring.crowded(), 0);
    let in_third: u64 = (1..=3).map(|id| loads(&ring)[&NodeId(id)]).sum();
    assert_eq!(in_third, 4096);
    // One of thirteen: it would be 4.33.
    let ring = with_third(1);
    assert!(extremes(&ring).1 <= 1.03);
    println!("crowded: {}", ring.crowded());
    assert!((2500..3500).contains(&ring.crowded()), "{}", ring.crowded());
}

#[test]
fn rack_names_are_scoped_to_their_data_centre() {
    let mut members = in_racks(equal(12), 2);
    for member in &mut members[6..] {
        member.dc = "dc2".into();
    }
    let locations: BTreeSet<Location> = locations(&members).into_iter().collect();
    assert_eq!(locations.len(), 4);
    assert_eq!(Ring::new(10, 4, &members).unwrap().crowded(), 0);
}

#[test]
fn rack_placement_matches_golden_values() {
    let mut members = in_racks(equal(12), 2);
    for member in &mut members[..6] {
        member.dc = "dc2".into();
    }
    let ring = Ring::new(12, 3, &members).unwrap();
    let firsts: Vec<u32> =
        (0..8).flat_map(|p| ring.replicas(PartitionId(p))).map(|n| n.0).collect();
    assert_eq!(
        firsts,
        [5, 8, 2, 2, 11, 12, 9, 12, 3, 3, 7, 4, 2, 7, 3, 5, 2, 12, 5, 12, 7, 12, 1, 7]
    );
}

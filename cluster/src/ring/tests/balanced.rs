//! Placement version 2: the load of shards, hosts as failure domains, and the data that changes move.

use annulus_engine::model::placement_group::PLACEMENT_GROUP_BITS;

use super::*;
use crate::hardware::{Hardware, HardwareByNode};
use crate::partitioning::Partitioning;

fn partitioning(bits: u32) -> Partitioning {
    Partitioning { bits: bits + PLACEMENT_GROUP_BITS, splits: 0 }
}

/// Nodes with consecutive IDs share hosts, and take their numbers of shards from the list in turn.
fn hardware(members: &[Member], per_host: u32, shard_counts: &[u16]) -> HardwareByNode {
    let of = |member: &Member| {
        let index = member.id.0 - 1;
        let host = NodeId(index / per_host * per_host + 1);
        let shard_count = shard_counts[index as usize % shard_counts.len()];
        (member.id, Hardware { host, shard_count })
    };
    members.iter().map(of).collect()
}

fn ring(bits: u32, members: &[Member], hardware: &HardwareByNode) -> Ring {
    Ring::balanced(partitioning(bits), 3, members, hardware).unwrap()
}

fn rows(ring: &Ring) -> impl Iterator<Item = (PartitionId, &[NodeId])> {
    (0..ring.partition_count()).map(|it| (PartitionId(it), ring.replicas(PartitionId(it))))
}

/// The highest load of a shard over its share by weight, counting the first `count` replicas of each partition.
fn imbalance(ring: &Ring, hardware: &HardwareByNode, count: usize) -> f64 {
    let mut loads: BTreeMap<(NodeId, u32), u32> = BTreeMap::new();
    for (partition, replicas) in rows(ring) {
        for node in &replicas[..count] {
            let shard_count = hardware[node].shard_count.into();
            let shard = partitioning(ring.partition_bits).shard_of(partition, shard_count);
            *loads.entry((*node, shard)).or_default() += 1;
        }
    }
    let weights: u32 = ring.members.iter().map(|member| member.weight.0).sum();
    let per_weight = f64::from(ring.partition_count()) * count as f64 / f64::from(weights);
    let over_share = |((node, _), load): ((NodeId, u32), u32)| {
        let share = per_weight * f64::from(ring.members[ring.index_of(node)].weight.0);
        f64::from(load) * f64::from(hardware[&node].shard_count) / share
    };
    loads.into_iter().map(over_share).fold(0.0, f64::max)
}

fn assert_balanced(ring: &Ring, hardware: &HardwareByNode) {
    let (fullest, busiest) =
        (imbalance(ring, hardware, ring.replica_count), imbalance(ring, hardware, 1));
    let nodes = ring.members.len();
    assert!(fullest <= 1.15 && busiest <= 1.3, "{nodes} nodes: {fullest} and {busiest}");
}

#[test]
fn shards_and_first_replicas_are_balanced() {
    let version_1 = Ring::new(12, 3, &equal(19)).unwrap();
    assert!(imbalance(&version_1, &hardware(&equal(19), 1, &[64]), 3) > 2.0);
    let sizes = (4..=20).map(|nodes| (nodes, 64, 12));
    for (nodes, shards, bits) in sizes.chain([(8, 32, 12), (19, 192, 14), (100, 64, 16)]) {
        let hardware = hardware(&equal(nodes), 1, &[shards]);
        let ring = ring(bits, &equal(nodes), &hardware);
        assert_balanced(&ring, &hardware);
        let fullest_node = loads(&ring).into_values().max().unwrap();
        assert!(fullest_node * nodes as u64 * 100 <= 104 * (3 << bits), "{nodes}: {fullest_node}");
    }
}

#[test]
fn balance_holds_with_weights_racks_hosts_and_mixed_shard_counts() {
    let weighted = members(&[512, 1024, 2048].repeat(6));
    for (members, per_host) in [(weighted, 1), (in_racks(equal(18), 3), 1), (equal(18), 2)] {
        let hardware = hardware(&members, per_host, &[7, 24, 48]);
        assert_balanced(&ring(12, &members, &hardware), &hardware);
    }
}

#[test]
fn first_replicas_are_balanced_within_and_among_data_centres() {
    let mut members = equal(16);
    members[8..].iter_mut().for_each(|member| member.dc = "dc2".into());
    let (hardware, copies) = (hardware(&members, 2, &[32]), [("dc1", 3), ("dc2", 3)]);
    let both =
        Ring::balanced_in_data_centres(partitioning(12), &copies, &members, &hardware).unwrap();
    assert_balanced(&both, &hardware);
    for there in members.chunks(8) {
        let alone = ring(12, there, &hardware);
        for (partition, replicas) in rows(&both) {
            let near = replicas.iter().filter(|node| there.iter().any(|it| it.id == **node));
            assert!(near.eq(alone.replicas(partition)), "{partition:?}");
        }
    }
}

#[test]
fn nodes_of_one_host_are_placed_like_nodes_of_separate_hosts() {
    let on = |per_host| ring(10, &equal(8), &hardware(&equal(8), per_host, &[16]));
    assert_eq!(on(8), on(1));
}

#[test]
fn changes_move_little_data() {
    let of = |bits, members: &[Member]| ring(bits, members, &hardware(members, 1, &[64]));
    let mut without_third = equal(19);
    without_third.remove(2);
    // In hundredths of the share of the node that joins or leaves.
    for (bits, percent_max) in [(12, 210), (14, 140)] {
        let before = of(bits, &equal(19));
        for (after, nodes) in [(equal(20), 20), (without_third.clone(), 19)] {
            let percent = (moved(&before, &of(bits, &after)) * nodes * 100 / 3) >> bits;
            assert!(percent <= percent_max, "{bits} bits, {nodes} nodes: {percent}");
        }
    }
    let version_1 = Ring::new(12, 3, &equal(19)).unwrap();
    assert!(moved(&version_1, &of(12, &equal(19))) <= (3 << 12) / 10);
    assert_eq!(moved(&version_1, &ring(12, &equal(19), &hardware(&equal(19), 1, &[1]))), 0);
}

#[test]
fn largest_cluster_has_at_most_two_replicas_per_shard() {
    let hardware = hardware(&equal(1024), 2, &[192]);
    // The mean is one replica.
    assert_eq!(imbalance(&ring(16, &equal(1024), &hardware), &hardware, 3), 2.0);
}

/// Existing clusters compute this at every start: another result would lose their data.
#[test]
fn version_2_never_changes() {
    let mut members = in_racks(members(&[700, 1024, 1024, 2000].repeat(6)), 4);
    members[12..].iter_mut().for_each(|member| member.dc = "dc2".into());
    let hardware = hardware(&members, 6, &[5, 64, 48]);
    let partitioning = Partitioning { bits: 14, splits: 1 };
    let copies = [("dc1", 3), ("dc2", 2)];
    let digest = |ring: Result<Ring, RingError>| {
        let bytes: Vec<u8> =
            ring.unwrap().replicas.iter().flat_map(|it| it.0.to_le_bytes()).collect();
        Token::of_key(&bytes, 0).0
    };
    let digests = [
        digest(Ring::balanced(partitioning, 3, &members, &hardware)),
        digest(Ring::balanced_in_data_centres(partitioning, &copies, &members, &hardware)),
    ];
    assert_eq!(digests, [6_056_560_250_125_797_008, 17_335_266_999_190_097_219]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn replicas_are_on_distinct_hosts(
        hosts in prop::collection::vec((0u8..2, 0u8..3, prop::collection::vec((1u32..400, 1u16..20), 1..4)), 1..10),
        bits in 0u32..=7,
        copies in 1usize..=5,
    ) {
        let (mut members, mut hardware) = (Vec::new(), HardwareByNode::new());
        let mut ids = (1..).map(NodeId).peekable();
        for (dc, rack, nodes) in &hosts {
            let host = *ids.peek().unwrap();
            for (&(weight, shard_count), id) in nodes.iter().zip(&mut ids) {
                members.push(Member { id, weight: Weight(weight), dc: dc.to_string(), rack: rack.to_string() });
                hardware.insert(id, Hardware { host, shard_count });
            }
        }
        let copies = copies.min(members.len());
        let ring = Ring::balanced(partitioning(bits), copies, &members, &hardware).unwrap();
        for (partition, replicas) in rows(&ring) {
            prop_assert_eq!(distinct(replicas.iter()).len(), copies);
            if hosts.len() >= copies {
                prop_assert_eq!(distinct(replicas.iter().map(|it| hardware[it].host)).len(), copies);
            }
            prop_assert_eq!(distinct(ring.preference(partition).into_iter()).len(), members.len());
        }
        members.reverse();
        prop_assert_eq!(Ring::balanced(partitioning(bits), copies, &members, &hardware).unwrap(), ring);
    }

    #[test]
    fn balancing_keeps_replicas_in_distinct_data_centres_and_racks(
        dcs in 1u32..=3,
        racks in 1u32..=3,
        per_rack in 1u32..=4,
        per_host in 1u32..=2,
        shard_counts in prop::collection::vec(1u16..40, 1..4),
        copies in 1usize..=5,
    ) {
        let per_rack = per_rack * per_host;
        let mut members = equal((dcs * racks * per_rack) as usize);
        for (index, member) in (0u32..).zip(&mut members) {
            member.dc = (index / per_rack / racks).to_string();
            member.rack = (index / per_rack % racks).to_string();
        }
        let (hardware, copies) = (hardware(&members, per_host, &shard_counts), copies.min(members.len()));
        prop_assert_eq!(Ring::balanced(partitioning(7), copies, &members, &hardware).unwrap().crowded(), 0);
    }
}

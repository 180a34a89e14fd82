//! What the mock clusters report in HELLO: limits, hash seed, nodes and partition maps.

use annulus_model::{OriginId, crc};
use annulus_wire::DecodeContext;
use annulus_wire::hello::{
    FEATURE_ADD, FEATURE_CHANGES, FEATURE_DEADLINE, FEATURE_GROWTH, FEATURE_HEDGE, FEATURE_IPS,
    FEATURE_ITEMS, FEATURE_MAP, FEATURE_MOMENT, FEATURE_NO_CONTEXT, FEATURE_ONCE, FEATURE_READS,
    FEATURE_SHARES, FEATURE_WATCH, GrowthLimits, Limits, Node, NodeLocation, Replica, Run, VERSION,
    Welcome,
};

/// The top bits of these two are set, which exposes signed arithmetic.
pub(crate) const CLUSTER_ID: u128 = 0xf0e1_d2c3_b4a5_9687_8899_aabb_ccdd_eeff;
pub(crate) const HASH_SEED: u64 = 0x9e37_79b9_ff4a_7c15;
pub(crate) const PARTITION_BITS: u8 = 9;
/// The data centre of the node that a driver is given.
pub(crate) const LOCAL_DC: &str = "east";

/// Lower than the defaults, so that a driver must take them from HELLO.
pub(crate) const LIMITS: Limits = Limits {
    key_size_max: 4096,
    value_size_max: 150_000,
    batch_count_max: 16,
    message_size_max: 65_536,
    in_flight_max: 1024,
    in_flight_bytes_max: 8 << 20,
};
pub(crate) const GROWTH_LIMITS: GrowthLimits =
    GrowthLimits { deadline_ms: 10_000, frame_ms: 5_000, message_ms: 30_000, idle_ms: 0 };
pub(crate) const DECODE_CONTEXT: DecodeContext = DecodeContext {
    hash_seed: HASH_SEED,
    value_size_max: LIMITS.value_size_max,
    batch_count_max: LIMITS.batch_count_max,
    message_size_max: LIMITS.message_size_max,
};

/// One node with one shard. A driver cannot fail over, so it behaves the same however slow the host is.
pub(crate) fn single_node() -> Welcome {
    welcome(&[LOCAL_DC], 1, all_partitions_on(1))
}

/// Nodes 1 to 3 in the local data centre and node 4 in another, each with two shards. The replicas change irregularly
/// every few partitions. Node 4 is the first replica of all partitions in the last placement group.
pub(crate) fn four_nodes() -> Welcome {
    let (mut runs, mut partition) = (Vec::new(), 0_u32);
    for length in [1, 2, 1, 4].repeat(1 << (PARTITION_BITS - 3)) {
        let mixed = crc::of(&partition.to_le_bytes());
        let replica = |node: u32| Replica { node: OriginId(node), shard: mixed >> (8 + node) & 1 };
        let remote = (partition >> (PARTITION_BITS - 3) == 7).then_some(4);
        let nodes = remote.into_iter().chain((0..3).map(|rank| 1 + (mixed % 3 + rank) % 3));
        runs.push(Run { length, replicas: nodes.map(replica).collect() });
        partition += length;
    }
    welcome(&[LOCAL_DC, LOCAL_DC, LOCAL_DC, "west"], 2, runs)
}

/// Two nodes with HEDGE that are both replicas of every key, so a call has at most two unanswered attempts.
pub(crate) fn hedging_pair() -> Welcome {
    let replicas = [1, 2].map(|node| Replica { node: OriginId(node), shard: 0 }).into();
    let mut pair = welcome(&[LOCAL_DC; 2], 1, vec![Run { length: 1 << PARTITION_BITS, replicas }]);
    pair.features |= FEATURE_HEDGE;
    pair
}

pub(crate) fn coordinating_node() -> Welcome {
    let node = single_node();
    Welcome { features: node.features | FEATURE_ADD | FEATURE_WATCH, ..node }
}

pub(crate) fn sharing_pair() -> Welcome {
    let pair = welcome(&[LOCAL_DC; 2], 1, all_partitions_on(1));
    Welcome { features: pair.features | FEATURE_SHARES | FEATURE_IPS, ..pair }
}

pub(crate) fn all_partitions_on(node: u32) -> Vec<Run> {
    let replicas = vec![Replica { node: OriginId(node), shard: 0 }];
    vec![Run { length: 1 << PARTITION_BITS, replicas }]
}

fn welcome(data_centres: &[&str], shard_count: u32, runs: Vec<Run>) -> Welcome {
    let node = |(id, dc): (u32, &&str)| Node {
        id: OriginId(id),
        shard_count,
        address: String::new(),
        place: NodeLocation { dc: (*dc).to_owned(), rack: format!("rack{id}") },
    };
    Welcome {
        version: VERSION,
        partition_bits: PARTITION_BITS,
        shard_count,
        shard: 0,
        node: OriginId(1),
        features: FEATURE_ONCE
            | FEATURE_MAP
            | FEATURE_MOMENT
            | FEATURE_NO_CONTEXT
            | FEATURE_GROWTH
            | FEATURE_READS
            | FEATURE_ITEMS
            | FEATURE_CHANGES
            | FEATURE_DEADLINE,
        cluster: CLUSTER_ID,
        hash_seed: HASH_SEED,
        // Above the modulus of the map hint.
        map_version: 70_000,
        wall_us: 0,
        limits: LIMITS,
        runs: runs.into(),
        nodes: (1..).zip(data_centres).map(node).collect(),
        namespaces: Vec::new(),
    }
}

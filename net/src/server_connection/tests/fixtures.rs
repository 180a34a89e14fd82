//! A node for tests of the server's connection. The tests of `annulus-client` include this file too.

use annulus_wire::Version;
use annulus_wire::hello::{
    self, Limits, Mode, NamespaceInfo, Node, NodeLocation, Replica, Run, Welcome,
};

use super::{ConnectionOptions, Dot, NamespaceId, OriginId, ServerInfo, Timestamp};

/// A node with two shards, of which this is the first.
pub(super) fn server_info() -> ServerInfo {
    let replica = |shard| Replica { node: OriginId(1), shard };
    ServerInfo {
        welcome: Welcome {
            version: hello::VERSION,
            partition_bits: 4,
            shard_count: 2,
            shard: 0,
            node: OriginId(1),
            features: 0,
            cluster: 0xc1u128,
            hash_seed: 42,
            map_version: 1,
            wall_us: 1_000_000,
            limits: Limits { value_size_max: 300_000, ..Limits::default() },
            runs: vec![
                Run { length: 3, replicas: vec![replica(0)] },
                Run { length: 13, replicas: vec![replica(1)] },
            ]
            .into(),
            nodes: vec![Node {
                id: OriginId(1),
                shard_count: 2,
                address: "127.0.0.1:7301".into(),
                place: NodeLocation::default(),
            }],
            namespaces: vec![NamespaceInfo {
                id: NamespaceId(1),
                mode: Mode::Lww,
                name: "default".into(),
            }],
        },
        options: ConnectionOptions::default(),
        gate: None,
    }
}

pub(super) fn version(n: u64) -> Version {
    Version { timestamp: Timestamp(n << 12), dot: Dot { origin: OriginId(1), sequence: n } }
}

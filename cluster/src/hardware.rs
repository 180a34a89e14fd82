//! What placement version 2 knows about a node beyond its weight and location: its host and its shards.
//!
//! Invariant: a layout records this when it is created, so that its rings do not change when a node changes its
//! address. Hosts are compared as text, because a name lookup could give each node another result.

use core::net::IpAddr;
use std::collections::BTreeMap;

use crate::member::{NodeId, NodeInfo};

/// The highest number of shards that a layout records.
pub const SHARD_COUNT_MAX: u16 = 4096;

/// The host and the number of shards of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Hardware {
    /// The lowest ID among the layout's nodes on the same host.
    pub host: NodeId,
    /// The number of shards, 1 to [`SHARD_COUNT_MAX`].
    pub shard_count: u16,
}

/// The hardware of each node of a layout. Empty with placement version 1.
pub type HardwareByNode = BTreeMap<NodeId, Hardware>;

/// The hardware of `nodes`, which are sorted by ID. A node whose number of shards is unknown is assumed to have as
/// many as the node before it.
pub(crate) fn describe<'a>(
    nodes: impl Iterator<Item = &'a NodeInfo>,
    shard_count_of: impl Fn(NodeId) -> Option<u32>,
) -> HardwareByNode {
    let (mut hosts, mut shard_count) = (BTreeMap::new(), 1);
    let hardware = |node: &NodeInfo| {
        if let Some(count) = shard_count_of(node.id) {
            shard_count = recorded_shard_count(count);
        }
        let host = *hosts.entry(host_of(&node.peer)).or_insert(node.id);
        (node.id, Hardware { host, shard_count })
    };
    nodes.map(hardware).collect()
}

/// A node's number of shards as a layout records it.
pub(crate) fn recorded_shard_count(shard_count: u32) -> u16 {
    u16::try_from(shard_count).unwrap_or(u16::MAX).clamp(1, SHARD_COUNT_MAX)
}

/// The host of a `host:port` address. All loopback addresses are one host.
fn host_of(address: &str) -> String {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => "localhost".to_owned(),
        Ok(ip) => ip.to_string(),
        Err(_) => host.to_ascii_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::Weight;

    #[test]
    fn nodes_share_a_host_if_their_addresses_differ_only_in_the_port() {
        let peers = [
            "db1:1",
            "DB1:2",
            "10.0.0.1:1",
            "10.0.0.1:2",
            "10.0.0.2:1",
            "127.0.0.1:1",
            "127.0.0.2:1",
            "[::1]:1",
            "localhost:2",
        ];
        let node = |(id, peer): (u32, &str)| NodeInfo {
            id: NodeId(id),
            peer: peer.to_owned(),
            client: String::new(),
            dc: "dc1".into(),
            rack: "rack1".into(),
            weight: Weight::ONE,
        };
        let nodes: Vec<NodeInfo> = (1..).zip(peers).map(node).collect();
        let hardware = describe(nodes.iter(), |node| (node.0 == 3).then_some(64));
        let hosts: Vec<u32> = hardware.values().map(|it| it.host.0).collect();
        assert_eq!(hosts, [1, 1, 3, 3, 5, 6, 6, 6, 6]);
        let shard_counts: Vec<u16> = hardware.values().map(|it| it.shard_count).collect();
        assert_eq!(shard_counts, [1, 1, 64, 64, 64, 64, 64, 64, 64]);
    }
}

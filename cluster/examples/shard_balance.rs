//! Compares the placement versions: how long a placement takes, how even the load of the shards is, and how much
//! data a join and a leave move. `docs/internals/replication.md` lists the results.
//!
//! ```text
//! cargo run --release -p annulus-cluster --example shard_balance -- NODES SHARDS PARTITION_BITS
//! ```

#![expect(clippy::disallowed_methods, reason = "it measures how long something takes")]

use std::collections::BTreeMap;
use std::time::Instant;

use annulus_cluster::map::ClusterMap;
use annulus_cluster::{NodeId, NodeInfo, Topology, Weight};

const REPLICAS: u8 = 3;

#[derive(Clone, Copy)]
struct Setup {
    version: u8,
    shards: u32,
    partition_bits: u32,
}

impl Setup {
    fn topology(self, ids: impl Iterator<Item = u32>) -> Topology {
        let node = |id| NodeInfo {
            id: NodeId(id),
            peer: format!("host-{id}:7302"),
            client: String::new(),
            dc: "dc1".into(),
            rack: "rack1".into(),
            weight: Weight::ONE,
        };
        let mut map = ClusterMap::found(1, 1, self.partition_bits, ids.map(node).collect());
        if self.version > 1 {
            let shard_counts = map.carriers().map(|node| (node.id, self.shards)).collect();
            map = map.with_newest_placement(&shard_counts);
        }
        Topology::of_map(NodeId(1), &map, [REPLICAS]).expect("a placement")
    }

    /// The highest load of a shard over the mean, counting the first `count` replicas of each partition.
    fn imbalance(self, topology: &Topology, count: usize) -> f64 {
        let mut loads: BTreeMap<(NodeId, u32), u32> = BTreeMap::new();
        for partition in topology.partitions() {
            let shard = topology.partitioning().shard_of(partition, self.shards);
            for node in &topology.replicas(partition)[..count] {
                *loads.entry((*node, shard)).or_default() += 1;
            }
        }
        let all_shards = topology.nodes().len() as f64 * f64::from(self.shards);
        let mean = f64::from(loads.values().sum::<u32>()) / all_shards;
        f64::from(loads.into_values().max().unwrap_or(0)) / mean
    }
}

/// The fraction of all replicas that move.
fn moved(before: &Topology, after: &Topology) -> f64 {
    let new = |partition| {
        let old = before.replicas(partition);
        after.replicas(partition).iter().filter(|node| !old.contains(node)).count()
    };
    let all = before.partitions().count() * usize::from(REPLICAS);
    before.partitions().map(new).sum::<usize>() as f64 / all as f64
}

fn main() {
    let number = |at: usize, usual: u32| {
        std::env::args().nth(at).map_or(usual, |it| it.parse().expect("a number"))
    };
    let (nodes, shards, partition_bits) = (number(1, 19), number(2, 64), number(3, 15));
    let version_1 = Setup { version: 1, shards, partition_bits }.topology(1..=nodes);
    for version in [1, 2] {
        let setup = Setup { version, shards, partition_bits };
        let begin = Instant::now();
        let placed = setup.topology(1..=nodes);
        let took = begin.elapsed();
        println!(
            "version {version}: {took:.0?}, fullest shard {:.2}, busiest first replica {:.2}, a join moves \
             {:.2} shares, a leave {:.2} shares, the change from version 1 {:.0}% of the data",
            setup.imbalance(&placed, REPLICAS.into()),
            setup.imbalance(&placed, 1),
            moved(&placed, &setup.topology(1..=nodes + 1)) * f64::from(nodes + 1),
            moved(&placed, &setup.topology((1..=nodes).filter(|id| *id != 3))) * f64::from(nodes),
            moved(&version_1, &placed) * 100.0,
        );
    }
}

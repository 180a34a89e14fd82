//! The reply of `hot`: the keys and partitions with the most load.
//!
//! Invariant: rates are those of one node's clients; those of a cluster are the sum over its nodes.

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::model::items::GroupSize;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

/// Most keys and partitions in a reply.
const ROWS_MAX: usize = 100;

/// A key with its load.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HotKeyRow {
    /// Its namespace.
    pub ns: String,
    /// The key.
    pub key_base64: String,
    /// Reads a second.
    pub reads: f64,
    /// Writes a second.
    pub writes: f64,
}

/// A partition with its load.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HotPartitionRow {
    /// The partition.
    pub partition: u32,
    /// Requests a second.
    pub requests: f64,
}

/// The reply of `hot`, most load first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HotReply {
    /// Keys.
    pub keys: Vec<HotKeyRow>,
    /// Partitions.
    pub partitions: Vec<HotPartitionRow>,
    /// All requests a second.
    pub requests: f64,
}

impl HotReply {
    /// The sum of what several shards or nodes report.
    #[must_use]
    pub fn sum(replies: impl IntoIterator<Item = HotReply>) -> HotReply {
        let (mut keys, mut partitions) = (BTreeMap::new(), BTreeMap::new());
        let mut requests = 0.0;
        for reply in replies {
            requests += reply.requests;
            for row in reply.keys {
                let rates: &mut (f64, f64) = keys.entry((row.ns, row.key_base64)).or_default();
                *rates = (rates.0 + row.reads, rates.1 + row.writes);
            }
            for row in reply.partitions {
                *partitions.entry(row.partition).or_default() += row.requests;
            }
        }
        let row = |((ns, key_base64), (reads, writes))| HotKeyRow { ns, key_base64, reads, writes };
        let mut keys: Vec<HotKeyRow> = keys.into_iter().map(row).collect();
        keys.sort_by(|one, two| (two.reads + two.writes).total_cmp(&(one.reads + one.writes)));
        keys.truncate(ROWS_MAX);
        let row = |(partition, requests)| HotPartitionRow { partition, requests };
        let mut partitions: Vec<HotPartitionRow> = partitions.into_iter().map(row).collect();
        partitions.sort_by(|one, two| two.requests.total_cmp(&one.requests));
        partitions.truncate(ROWS_MAX);
        HotReply { keys, partitions, requests }
    }
}

/// A group of ordered items with its estimated size.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupRow {
    /// Its namespace.
    pub ns: String,
    /// The group.
    pub key_base64: String,
    /// Number of items.
    pub items: u64,
    /// Bytes of their keys and values, before compression.
    pub bytes: u64,
}

impl GroupRow {
    /// The row of a group of the namespace with this name.
    #[must_use]
    pub fn new(ns: &str, size: &GroupSize) -> GroupRow {
        let key_base64 = STANDARD.encode(&size.group);
        GroupRow { ns: ns.to_owned(), key_base64, items: size.items, bytes: size.bytes }
    }
}

/// The whole reply of `hot`: the load, and the largest groups of ordered items.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HotReport {
    /// The load.
    #[serde(flatten)]
    pub load: HotReply,
    /// The largest first. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupRow>,
}

impl HotReport {
    /// Combines the reports of shards or nodes. A group has the size of its largest replica.
    #[must_use]
    pub fn new(loads: impl IntoIterator<Item = HotReply>, mut groups: Vec<GroupRow>) -> HotReport {
        groups.sort_by_key(|row| std::cmp::Reverse(row.bytes));
        let mut seen = BTreeSet::new();
        groups.retain(|row| seen.insert((row.ns.clone(), row.key_base64.clone())));
        groups.truncate(ROWS_MAX);
        HotReport { load: HotReply::sum(loads), groups }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_rates_are_summed_and_sorted_hottest_first() {
        let reply = |key: &str, reads| HotReply {
            keys: vec![HotKeyRow { ns: "n".into(), key_base64: key.into(), reads, writes: 1.0 }],
            partitions: vec![HotPartitionRow { partition: 7, requests: reads }],
            requests: reads,
        };
        let sum = HotReply::sum([reply("a", 5.0), reply("b", 8.0), reply("a", 4.0)]);
        let keys: Vec<(&str, f64, f64)> =
            sum.keys.iter().map(|it| (it.key_base64.as_str(), it.reads, it.writes)).collect();
        assert_eq!(keys, [("a", 9.0, 2.0), ("b", 8.0, 1.0)]);
        assert_eq!(
            (sum.partitions.len(), sum.partitions[0].requests, sum.requests),
            (1, 17.0, 17.0)
        );
    }
}

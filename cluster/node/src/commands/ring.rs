//! The reply of `ring`: the replicas of partitions.
//!
//! Invariant: rows name nodes in the order of preference.

use std::collections::BTreeMap;

use annulus_cluster::{NodeId, Partitioning, Topology};
use annulus_engine::model::{NamespaceId, PartitionId, PlacementGroup, Token};
use serde::{Deserialize, Serialize};

use crate::commands::RingQuery;

/// One replica of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The node.
    pub node: u32,
    /// The shard on that node; null until the node has reported its number of shards.
    pub shard: Option<u32>,
    /// The node's client address; null until the node has reported it.
    pub address: Option<String>,
}

/// The replicas of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Copies {
    /// Its replicas, in ring order.
    pub replicas: Vec<Replica>,
    /// The nodes that take hints for them, in order.
    pub fallbacks: Vec<Replica>,
}

/// One partition and its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingRow {
    /// The partition.
    pub partition: u32,
    /// Its first token, 16 hex digits.
    pub first: String,
    /// Its last token.
    pub last: String,
    /// Its replicas, in order of preference.
    pub replicas: Vec<Replica>,
    /// The nodes that take hints for unavailable replicas, in order.
    pub fallbacks: Vec<Replica>,
}

/// The reply of `ring`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingReply {
    /// The ring has 2 to the power of this many partitions.
    pub partition_bits: u32,
    /// Token of the requested key.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub token: Option<String>,
    /// The requested partitions.
    pub rows: Vec<RingRow>,
}

/// The complete reply of `ring`: [`RingReply`], whose fields are fixed, and the state of the placement.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RingReport {
    /// The requested partitions.
    #[serde(flatten)]
    pub reply: RingReply,
    /// The placement version that partitions are on or move to. Earlier releases do not report it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub placement_version: Option<u8>,
    /// Absent for a key, and until all replicas have reported their number of shards.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub imbalance: Option<Imbalance>,
}

/// The highest loads of a shard, relative to the mean of all shards of the nodes that hold replicas.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Imbalance {
    /// In replicas.
    pub fullest_shard: f64,
    /// In partitions of which the shard is the first replica.
    pub busiest_first_replica: f64,
}

impl Imbalance {
    /// The imbalance of the replicas that reads use. `None` if a number of shards is unknown.
    pub(crate) fn of(
        topology: &Topology,
        placement_group: PlacementGroup,
        shard_counts: BTreeMap<NodeId, u32>,
    ) -> Option<Imbalance> {
        let partitioning = topology.partitioning();
        // By node and shard: replicas, and first replicas.
        let mut loads: BTreeMap<NodeId, Vec<[u32; 2]>> = BTreeMap::new();
        for partition in partitioning.partitions_of(placement_group) {
            for (position, node) in topology.replicas(partition).iter().enumerate() {
                let shard_count = *shard_counts.get(node)?;
                let shards =
                    loads.entry(*node).or_insert_with(|| vec![[0; 2]; shard_count as usize]);
                let load = shards.get_mut(partitioning.shard_of(partition, shard_count) as usize)?;
                load[0] += 1;
                load[1] += u32::from(position == 0);
            }
        }
        let over_mean = |kind: usize| {
            let all = || loads.values().flatten().map(|load| load[kind]);
            Some(f64::from(all().max()?) * all().count() as f64 / f64::from(all().sum::<u32>()))
        };
        Some(Imbalance { fullest_shard: over_mean(0)?, busiest_first_replica: over_mean(1)? })
    }
}

impl RingReply {
    /// Answers a query about the part of the ring that has the records of a namespace. `copies` returns the
    /// replicas of a partition.
    ///
    /// # Errors
    /// The partition is not on the ring, or the key is not base64.
    pub fn answer(
        query: &RingQuery,
        namespace: NamespaceId,
        partitioning: Partitioning,
        hash_seed: u64,
        copies: impl Fn(PartitionId) -> Copies,
    ) -> Result<RingReply, String> {
        use base64::Engine as _;
        let partition_bits = partitioning.bits;
        let row = |partition: PartitionId| {
            let range = partition.range(partition_bits);
            let Copies { replicas, fallbacks } = copies(partition);
            RingRow {
                partition: partition.0,
                first: range.first.to_string(),
                last: range.last.to_string(),
                replicas,
                fallbacks,
            }
        };
        let count = 1u32 << partition_bits;
        if let Some(key) = &query.key_base64 {
            let key = base64::engine::general_purpose::STANDARD
                .decode(key)
                .map_err(|error| format!("the key is not base64: {error}"))?;
            // In a namespace with items, the key names a group.
            let token = Token::of_group(namespace, &key, hash_seed);
            let rows = vec![row(token.partition(partition_bits))];
            return Ok(RingReply { partition_bits, token: Some(token.to_string()), rows });
        }
        let rows = match query.partition {
            Some(partition) if partition < count => vec![row(PartitionId(partition))],
            Some(partition) => {
                return Err(format!(
                    "invalid partition {partition}: the ring has {count} partitions"
                ));
            }
            None => partitioning.partitions_of(namespace.placement_group()).map(row).collect(),
        };
        Ok(RingReply { partition_bits, token: None, rows })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_query_supports_keys_partitions_and_all() {
        let copies = |partition: PartitionId| {
            let own = Replica { node: 1, shard: Some(partition.0 % 2), address: None };
            Copies { replicas: vec![own], fallbacks: Vec::new() }
        };
        let (namespace, partitioning) = (NamespaceId(7), Partitioning { bits: 7, splits: 0 });
        let reply_to =
            |query: RingQuery| RingReply::answer(&query, namespace, partitioning, 7, copies);
        let all = reply_to(RingQuery::default()).unwrap();
        assert_eq!((all.rows.len(), all.rows[15].last.as_str()), (16, "ffffffffffffffff"));
        let key = RingQuery { key_base64: Some("aGVsbG8=".into()), ..RingQuery::default() };
        let reply = reply_to(key).unwrap();
        let token = Token::of(namespace, b"hello", 7);
        assert_eq!(reply.token, Some(token.to_string()));
        assert_eq!(reply.rows, vec![all.rows[token.partition(7).0 as usize - 112].clone()]);
        assert!(reply_to(RingQuery { partition: Some(128), ..RingQuery::default() }).is_err());
        assert!(
            reply_to(RingQuery { key_base64: Some("?".into()), ..RingQuery::default() }).is_err()
        );
    }
}

//! The reply of `ring`: the replicas of partitions.
//!
//! Invariant: rows name nodes in the order of preference.

use annulus_cluster::Partitioning;
use annulus_engine::model::{NamespaceId, PartitionId, Token};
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
            let token = Token::of(namespace, &key, hash_seed);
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

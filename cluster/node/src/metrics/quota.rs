//! The metrics of namespaces that have a quota, and the limits that they have reached.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::metrics::NodeSnapshot;

/// One of the limits of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum QuotaLimit {
    /// The live keys and values.
    StoredBytes,
    /// The tombstones of a change feed.
    TombstoneBytes,
    /// The requests or the bytes per second.
    Rate,
    /// A limit of a later release.
    #[serde(other)]
    Other,
}

impl QuotaLimit {
    /// The limits at which a node refuses requests, by the name of the namespace.
    #[must_use]
    pub fn reached_on(node: &NodeSnapshot) -> BTreeMap<String, BTreeSet<QuotaLimit>> {
        let all = node.namespaces().into_iter();
        all.filter_map(|(name, numbers, _)| {
            let reached = numbers.quota?.reached();
            (!reached.is_empty()).then(|| (name.to_owned(), reached))
        })
        .collect()
    }
}

impl QuotaNumbers {
    fn reached(&self) -> BTreeSet<QuotaLimit> {
        let limits = [
            (QuotaLimit::StoredBytes, self.stored_bytes, self.stored_bytes_max),
            (QuotaLimit::TombstoneBytes, self.tombstone_bytes, self.tombstone_bytes_max),
            (QuotaLimit::Rate, self.rate_limited, 1),
        ];
        let reached = limits.into_iter().filter(|(_, used, limit)| (1..=*used).contains(limit));
        reached.map(|(limit, ..)| limit).collect()
    }
}

/// Declares each metric once: its field, its name, its type and its help text.
macro_rules! quota_numbers {
    ($($field:ident $name:literal $kind:literal $help:literal;)+) => {
        /// The usage and the limits of a namespace. Those of a node are the sums over its shards.
        #[derive(Clone, Copy, Debug, Default)]
        pub(crate) struct QuotaNumbers {
            $(#[doc = $help] pub(crate) $field: u64,)+
        }

        impl QuotaNumbers {
            pub(super) fn merge(&mut self, other: &QuotaNumbers) {
                $(self.$field += other.$field;)+
            }
        }

        /// Name, type, help text and value of each metric.
        pub(super) const QUOTA_METRICS: &[(&str, &str, &str, Pick)] =
            &[$((concat!("namespace_quota_", $name), $kind, $help, |it| it.$field),)+];
    };
}

type Pick = fn(&QuotaNumbers) -> u64;

quota_numbers! {
    requests "requests_total" "counter" "Requests charged to the quota on this node.";
    bytes "bytes_total" "counter" "Bytes read and written that were charged to the quota on this node.";
    stored_bytes "stored_bytes" "gauge" "This node's estimate of the keys and values in the whole cluster, before replication.";
    tombstone_bytes "tombstone_bytes" "gauge" "This node's estimate of the deleted and expired keys that the change feed keeps, before replication.";
    rate_refusals "rate_refusals_total" "counter" "Requests refused by a limit on requests or bytes per second.";
    rate_limited "rate_limited" "gauge" "1 if a limit per second has refused a request on this node in the last 10 s. Pages of scans and change feeds do not count.";
    storage_refusals "storage_refusals_total" "counter" "Writes refused by the limit on stored bytes.";
    requests_per_second_max "requests_per_second_max" "gauge" "Limit on requests per second on each node; 0 is none.";
    bytes_per_second_max "bytes_per_second_max" "gauge" "Limit on bytes per second on each node; 0 is none.";
    stored_bytes_max "stored_bytes_max" "gauge" "Limit on stored bytes; 0 is none.";
    tombstone_bytes_max "tombstone_bytes_max" "gauge" "Limit on the deleted and expired keys that the change feed keeps; 0 is none.";
}

//! The metrics of namespaces that have a quota.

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
    storage_refusals "storage_refusals_total" "counter" "Writes refused by the limit on stored bytes.";
    requests_per_second_max "requests_per_second_max" "gauge" "Limit on requests per second on each node; 0 is none.";
    bytes_per_second_max "bytes_per_second_max" "gauge" "Limit on bytes per second on each node; 0 is none.";
    stored_bytes_max "stored_bytes_max" "gauge" "Limit on stored bytes; 0 is none.";
    tombstone_bytes_max "tombstone_bytes_max" "gauge" "Limit on the deleted and expired keys that the change feed keeps; 0 is none.";
}

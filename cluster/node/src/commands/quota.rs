//! What `ns.list` and `status` report about quotas.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::commands::ClusterStatus;
use crate::metadata::namespaces::{Quota, Schema};
use crate::metrics::QuotaLimit;

/// Adds the quotas to the reply of `ns.list`. They are not part of its rows, because the backup command of an earlier
/// release refuses a row with an unknown field.
pub(super) fn add_to_list(schema: &Schema, reply: &mut Value) {
    let quotas: BTreeMap<&str, Quota> =
        schema.quotas().map(|(namespace, quota)| (namespace.name.as_str(), quota)).collect();
    if !quotas.is_empty() {
        reply["quotas"] = json!(quotas);
    }
}

/// Each limit that a namespace has reached on some node, and the remedy.
pub(super) fn reached_quotas(status: &ClusterStatus) -> impl Iterator<Item = (String, String)> {
    let namespaces = status.details.values().flat_map(|details| &details.quotas_reached);
    let reached: BTreeSet<(QuotaLimit, &String)> =
        namespaces.flat_map(|(name, limits)| limits.iter().map(move |it| (*it, name))).collect();
    reached.into_iter().map(|(limit, name)| {
        let (what, remedy) = match limit {
            QuotaLimit::StoredBytes => (
                "its storage quota, new data is refused",
                format!("delete keys, or raise the limit: annulus ns set {name} --max-stored-bytes SIZE"),
            ),
            QuotaLimit::TombstoneBytes => (
                "its quota for the tombstones of its change feed, new data is refused",
                format!("raise --max-stored-bytes, or shorten the retention: annulus ns set {name} --changes TIME"),
            ),
            QuotaLimit::Rate => (
                "its rate limit, requests are refused",
                format!(
                    "slow down its clients, or raise the limit: annulus ns set {name} --max-requests-per-second N \
                     --max-bytes-per-second SIZE"
                ),
            ),
            QuotaLimit::Other => ("a limit of its quota", "annulus ns list".to_owned()),
        };
        (format!("namespace `{name}` has reached {what}"), remedy)
    })
}

//! What `ns.list` reports about quotas.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::metadata::namespaces::{Quota, Schema};

/// Adds the quotas to the reply of `ns.list`. They are not part of its rows, because the backup command of an earlier
/// release refuses a row with an unknown field.
pub(super) fn add_to_list(schema: &Schema, reply: &mut Value) {
    let quotas: BTreeMap<&str, Quota> =
        schema.quotas().map(|(namespace, quota)| (namespace.name.as_str(), quota)).collect();
    if !quotas.is_empty() {
        reply["quotas"] = json!(quotas);
    }
}

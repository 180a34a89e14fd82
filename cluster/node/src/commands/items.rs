//! What `ns.list` reports about namespaces of ordered items.

use annulus_engine::model::NamespaceId;
use serde_json::{Value, json};

use crate::commands::{Command, apply_to_namespaces};
use crate::metadata::compression::Compression;
use crate::metadata::namespaces::Schema;

/// Marks the namespaces with items in the reply of `ns.list`. The backup command of an earlier release refuses such a
/// row, as it should: it would restore an ordinary namespace.
pub(super) fn add_to_list(schema: &Schema, reply: &mut Value) {
    for row in reply["namespaces"].as_array_mut().into_iter().flatten() {
        let namespace = row["name"].as_str().and_then(|name| schema.by_name(name));
        if namespace.is_some_and(|it| it.id.has_items()) {
            row["items"] = json!(true);
        }
    }
}

/// The reply of `ns.list` without the field `items`, if the client does not support one of the namespaces. A backup
/// program that is so old fails on that field, before a node can tell it that it is too old.
pub(crate) fn list_for_older_client(
    schema: &Schema,
    supports: impl Fn(NamespaceId) -> bool,
) -> Option<Value> {
    schema.iter().find(|namespace| !supports(namespace.id))?;
    let mut reply = apply_to_namespaces(&Command::NsList, schema, Compression::None)?.ok()?.reply;
    for row in reply["namespaces"].as_array_mut()? {
        row.as_object_mut()?.remove("items");
    }
    Some(reply)
}

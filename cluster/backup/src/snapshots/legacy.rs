//! Takes the snapshots of a backup in the form of earlier releases.
//!
//! Invariant: all snapshots end at one timestamp, and belong to one generation of the topology.

use std::collections::BTreeSet;

use annulus_node::commands::{BackupBegin, BackupBegun, BackupEnd, BackupEnded, Command};
use annulus_node::metadata::namespaces::Settings;
use futures_util::future::try_join_all;
use serde_json::Value;

use super::missing_error;
use crate::copy::NodeFiles;
use crate::history::StoredNamespace;
use crate::legacy::check_missing;
use crate::manifest::Backup;
use crate::nodes::{FLUSH_TIMEOUT, Node, ReachableNodes};
use crate::{BackupError, Connector, Result, send_command};

/// Adds the namespaces and the missing nodes to a backup.
///
/// # Errors
/// A node is missing that may have the only copy of a write.
pub(super) async fn describe(
    connector: &Connector,
    reached: &ReachableNodes,
    backup: &mut Backup,
) -> Result<()> {
    let client = connector.connect(None).await?;
    backup.namespaces =
        namespaces_of(&send_command(&client, &Command::NsList, FLUSH_TIMEOUT).await?)?;
    backup.missing_nodes.clone_from(&reached.unreachable);
    let members = reached.nodes.len() + reached.unreachable.len();
    check_missing(&backup.namespaces, &reached.unreachable, members)
        .map_err(|gap| missing_error(&gap))
}

/// Takes snapshots of all nodes that end at one timestamp.
pub(super) async fn snapshots(
    nodes: &[Node],
    name: &str,
    backup: &mut Backup,
) -> Result<Vec<NodeFiles>> {
    let begun = nodes.iter().map(async |node| {
        let begin = BackupBegin { node: node.id, name: name.to_owned(), tables: true };
        node.call::<BackupBegun>(&Command::BackupBegin(begin), FLUSH_TIMEOUT).await
    });
    let moment = try_join_all(begun).await?.iter().map(|it| it.moment).max().unwrap_or(0);
    let ended = nodes.iter().map(async |node| {
        let end = BackupEnd { node: node.id, name: name.to_owned(), moment };
        node.call::<BackupEnded>(&Command::BackupEnd(end), FLUSH_TIMEOUT).await
    });
    let ended = try_join_all(ended).await?;
    if ended.iter().flat_map(|it| it.generations).collect::<BTreeSet<u64>>().len() != 1 {
        let what = "partitions or namespaces kept changing; try again when `annulus status` shows no partition \
             moves";
        return Err(BackupError::Failed(what.to_owned()));
    }
    backup.moment = moment;
    Ok(ended.into_iter().map(NodeFiles::from).collect())
}

/// The namespaces in the reply of `ns.list`.
fn namespaces_of(reply: &Value) -> Result<Vec<StoredNamespace>> {
    let rows = reply["namespaces"].as_array().map(Vec::as_slice).unwrap_or_default();
    let unreadable = || BackupError::Failed("cannot read the namespace list of a node".to_owned());
    let stored = |row: &Value| {
        let mut row = row.as_object()?.clone();
        let (id, name) = (row.remove("id")?.as_u64()?, row.remove("name")?.as_str()?.to_owned());
        // The ID contains it.
        row.remove("items");
        let settings: Settings = serde_json::from_value(Value::Object(row)).ok()?;
        let quota = serde_json::from_value(reply["quotas"][&name].clone()).unwrap_or_default();
        let changes_ms = reply["changes_ms"][&name].as_u64();
        Some(StoredNamespace {
            id: u32::try_from(id).ok()?,
            name,
            settings,
            quota,
            changes_ms,
            separate: false,
        })
    };
    rows.iter().map(|row| stored(row).ok_or_else(unreadable)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_are_stored_with_all_their_settings() {
        let schema = annulus_node::metadata::namespaces::Schema::new(
            annulus_node::metadata::compression::Compression::Lz4,
        );
        let listed = serde_json::json!({ "namespaces": schema.iter().collect::<Vec<_>>() });
        let stored = namespaces_of(&listed).unwrap();
        let default = schema.by_name("default").unwrap();
        assert_eq!(
            (stored[0].name.as_str(), &stored[0].settings),
            ("default", &default.settings())
        );
    }
}

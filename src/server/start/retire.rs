//! Erases the cluster secret from the data directory of a node that was removed from its cluster.
//!
//! Invariant: this happens only after the shards have ended, and only if the stored topology says that the node was
//! removed, so the directory could not rejoin anyway. A crash leaves the old `NAMESPACES` file or the new one.

use std::io::{self, Write as _};
use std::path::Path;

use annulus_cluster::NodeId;
use annulus_node::metadata::namespaces::Schema;
use annulus_node::metadata::{acceptor, namespaces};

use crate::node::Node;

/// Erases the secret if the node was removed. Logs the result, and a warning after a forced removal.
pub(crate) fn erase_secret_if_removed(node: &Node) {
    let (schema, Some(identity)) = (node.schema(), node.identity()) else { return };
    let is_removed = schema.map().is_some_and(|map| map.is_removed(NodeId::from(identity.node)));
    if schema.forced_removals().contains(&NodeId::from(identity.node)) {
        tracing::warn!(
            "this node was removed by force; keep its data directory if you need writes that only this node had"
        );
    }
    if !is_removed || schema.secrets().is_empty() {
        return;
    }
    // A directory whose shards were moved away still has its copy.
    let dirs = node
        .data_dirs
        .iter()
        .filter(|it| !matches!(it.join(namespaces::FILE_NAME).try_exists(), Ok(false)));
    let results: Vec<_> = dirs.map(|dir| erase((*schema).clone(), dir)).collect();
    match results.into_iter().collect::<io::Result<()>>() {
        Ok(()) => tracing::info!("erased the cluster secret from the data directory"),
        Err(error) => tracing::warn!(
            %error,
            "cannot erase the cluster secret; delete the data directory, or run `annulus cert rotate --revoke`"
        ),
    }
}

fn erase(schema: Schema, dir: &Path) -> io::Result<()> {
    // The node's votes contain the schema too.
    match std::fs::remove_file(dir.join(acceptor::FILE_NAME)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    match std::fs::remove_dir_all(dir.join(annulus_node::durable::SPARE_DIR)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(&schema.without_secrets().encode())?;
    file.as_file().sync_all()?;
    file.persist(dir.join(namespaces::FILE_NAME))?;
    std::fs::File::open(dir)?.sync_all()
}

//! Separates a copy of a member's data directory from its cluster: `--standalone`.
//!
//! Invariant: the directory is marked as standalone before its topology changes, so it never rejoins its cluster.

use std::path::Path;

use annulus_cluster::NodeId;
use annulus_config::boots::Boots;
use annulus_engine::driver::RingDisk;
use annulus_node::metadata::acceptor;
use annulus_node::metadata::namespaces::Schema;

use crate::error::NodeError;

/// Opens a copy of a member's directory apart from its cluster. If interrupted, this is completed by the next
/// start.
pub(crate) async fn open_apart(
    disk: &RingDisk,
    dir: &Path,
    mut kept: Schema,
    own: NodeId,
    peer_address: String,
    boots: &mut Boots,
) -> Result<Schema, NodeError> {
    if !boots.is_standalone {
        boots.is_standalone = true;
        boots.save(dir)?;
    }
    // A node that learned of its forced removal is missing from its own topology, but may have the only copy of keys.
    if let Some(mut map) = kept.map().filter(|map| map.member(own).is_none()).cloned()
        && let Some(mut member) = map.members.first().cloned()
    {
        (member.info.id, member.info.peer, member.info.client) = (own, peer_address, String::new());
        map.members = vec![member];
        kept.set_map(map);
    } else if kept.map().is_none_or(|map| map.members.len() == 1) {
        return Ok(kept);
    }
    let apart = kept.apart(own).ok_or(NodeError::NotMember(own))?;
    // What it has promised to the other members does not apply here.
    match std::fs::remove_file(dir.join(acceptor::FILE_NAME)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(NodeError::File { path: dir.join(acceptor::FILE_NAME), source: error });
        }
        _ => {}
    }
    apart.save(disk, dir).await?;
    tracing::info!(dir = %dir.display(), "opened as a standalone node, separate from its cluster");
    Ok(apart)
}

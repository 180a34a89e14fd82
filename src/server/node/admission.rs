//! Whether this node may take part in its cluster: the boots of its data directory and of other nodes, and what they
//! have shown. `start/roll_call.rs` asks the other members at a start.
//!
//! Invariant: a boot is listed in the directory before any shard dials.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, RwLock};

use annulus_cluster::NodeId;
use annulus_net::peer_connection::LocalPeerInfo;
use annulus_net::wire::boots::{Boot, BootInfo};
use annulus_node::internal::Replacement;

use crate::boots::SharedBoots;
use crate::error::NodeError;
use crate::node::Node;
use crate::node::conflict::Conflict;
use crate::node::exclusion::{Exclusion, refusal};
use annulus_config::boots::Boots;

/// What a node knows of boots, and whether it may take part in its cluster.
#[derive(Default)]
pub(crate) struct Admission {
    pub(crate) boots: Arc<SharedBoots>,
    boot: OnceLock<Boot>,
    /// The handshake data of each shard.
    shards: RwLock<BTreeMap<u32, LocalPeerInfo>>,
    is_admitted: AtomicBool,
    pub(crate) replacement: Replacement,
    pub(crate) conflict: Conflict,
    pub(crate) downtime: crate::node::downtime::Downtime,
}

impl Admission {
    /// The data directory was opened, in this boot.
    pub(crate) fn begin(&self, boots: Boots, boot: Boot) {
        *self.boots.write() = boots;
        // Once, at the start.
        let _ = self.boot.set(boot);
    }

    /// A shard's own boots after it has opened its log, which ended with this record.
    pub(crate) fn opened(&self, shard: u32, log_end: u64) -> BootInfo {
        let own = self.boot.get().map(|boot| self.boots.read().own_list(shard, log_end, *boot));
        BootInfo { own: own.unwrap_or_default(), ..BootInfo::default() }
    }

    /// Records the handshake data of a shard, and where its log ended.
    pub(crate) fn introduce(&self, shard: u32, log_end: u64, identity: LocalPeerInfo) {
        self.shards.write().expect("no holder of this lock panics").insert(shard, identity);
        self.boots.write().end_last(shard, log_end);
    }

    /// Calls `record` and lists this boot, unless `check` refuses the directory. From then on the shards dial.
    pub(crate) fn admit(
        &self,
        dirs: &[&Path],
        check: impl FnOnce(&BTreeMap<u32, LocalPeerInfo>) -> Result<(), NodeError>,
        record: impl FnOnce() -> Result<(), NodeError>,
    ) -> Result<(), NodeError> {
        let shards = self.shards.read().expect("no holder of this lock panics").clone();
        // A new directory has no other boot, and is no copy.
        if shards.values().any(|identity| identity.boots.own.iter().count() > 1) {
            // The ends of the logs are saved before they grow further: see `Boots`.
            self.boots.save(dirs)?;
            check(&shards)?;
        }
        record()?;
        let boot = self.boot.get().copied().unwrap_or_default();
        let count = u32::try_from(shards.len()).unwrap_or(u32::MAX);
        self.boots.write().begin(boot, count);
        self.boots.save(dirs)?;
        self.is_admitted.store(true, Ordering::Release);
        Ok(())
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.is_admitted.load(Ordering::Acquire)
    }

    /// Saves the boots of other nodes in the data directory, if any are new.
    pub(crate) fn save_new_boots(&self, dirs: &[&Path]) {
        if self.is_admitted() {
            self.boots.save_if_dirty(dirs);
        }
    }
}

/// Stops the node, whose data directory has turned out to be a copy.
pub(crate) fn refuse(node: &Node, what: &str) {
    let own = NodeId(node.identity().map_or(0, |identity| identity.node.0));
    node.note_outdated(&refusal(&node.data_dirs, own, what).to_string());
}

/// Stops the node, which another member has excluded on a link of this shard, and keeps it from starting again.
pub(crate) fn exclude(node: &Node, shard: u32, exclusion: Exclusion) {
    if node.is_removed() || node.outdated().is_some() {
        return;
    }
    let dir = node.drive_of(shard as usize).dir().to_owned();
    let own = NodeId(node.identity().map_or(0, |identity| identity.node.0));
    exclusion.record(&node.writable_dirs());
    match exclusion {
        Exclusion::Removed => node.note_removed(),
        Exclusion::Copy(_) => node.note_outdated(&exclusion.error(&[dir], own).to_string()),
    }
}

//! The content of the `BOOTS` file, once for all threads of the node.
//!
//! It has an entry for each shard of each other node, so no shard holds a copy. A handshake looks up one entry, and a
//! shard adds what its own connections have shown (`links/incoming.rs`). Invariant: the lock is never held during I/O,
//! and never taken for a message.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use annulus_config::boots::Boots;
use annulus_engine::model::OriginId;
use annulus_net::wire::boots::LastSeen;

use crate::error::NodeError;

/// The boots of this node and of the others.
#[derive(Debug, Default)]
pub(crate) struct SharedBoots {
    boots: RwLock<Boots>,
    /// Whether the file lacks something that was seen of other nodes.
    is_dirty: AtomicBool,
}

impl SharedBoots {
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Boots> {
        self.boots.read().expect("no holder of this lock panics")
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Boots> {
        self.boots.write().expect("no holder of this lock panics")
    }

    /// The last state of a shard of another node that a shard of this node has added.
    pub(crate) fn last_seen(&self, node: OriginId, shard: u32) -> Option<LastSeen> {
        self.read().last_seen(node, shard)
    }

    /// Adds what a shard has seen of other nodes.
    pub(crate) fn note_seen(&self, seen: Vec<((OriginId, u32), LastSeen)>) {
        if !seen.is_empty() && self.write().note_seen(seen) {
            self.is_dirty.store(true, Ordering::Release);
        }
    }

    /// Saves the file on each of these drives.
    pub(crate) fn save(&self, dirs: &[&Path]) -> Result<(), NodeError> {
        let copy = self.read().clone();
        Ok(dirs.iter().try_for_each(|dir| copy.save(dir))?)
    }

    /// Saves the file if something new was seen of other nodes.
    pub(crate) fn save_if_dirty(&self, dirs: &[&Path]) {
        if self.is_dirty.swap(false, Ordering::AcqRel)
            && let Err(what) = self.save(dirs)
        {
            tracing::warn!(%what, "cannot save the boot epochs of other nodes");
            self.is_dirty.store(true, Ordering::Release);
        }
    }
}

//! Records that a crash cannot have lost a `siblings` write of this shard which another node has.
//!
//! A `siblings` write replaces every earlier write of its key by this node that the local state lacks. After a crash the
//! shard has a gap, and only the replies of all nodes show which of its writes it has lost. But a write that reads its
//! key is sent only once it is visible, and with `sync` durability it is then durable. Such a gap contains blind writes
//! and ballots at most, and those belong to other namespaces, because the mode of a namespace is fixed.
//!
//! The argument needs every boot epoch since the shard last had no gap: none may have used `periodic` durability, or
//! found a part of the log or a table lost. An empty file `SYNCED-n` states that this holds up to the log's boot epoch n.
//!
//! Invariant: the file counts only in boot epoch n + 1, so a start by a release that ignores the file voids it. A start
//! that breaks the series removes the file before the log accepts a write. Without the file, writes only wait longer.

use std::cell::Cell;
use std::path::Path;

use super::Shard;
use crate::Result;
use crate::disk::{Disk, OpenMode};
use crate::log::ReplayEnd;
use crate::model::PartitionId;
use crate::options::{Durability, Options};
use crate::runtime::Runtime;
use crate::tables::Layout;

const PREFIX: &str = "SYNCED-";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// This boot epoch may send writes that are not durable, or has no other replicas.
    Never,
    /// An earlier boot epoch may have lost writes that it had sent.
    Unknown,
    /// No such write is lost, but the file does not name this boot epoch yet.
    Unsaved,
    Saved,
}

/// Whether this shard has kept all writes that it sent only once they were visible.
#[derive(Debug)]
pub(crate) struct SyncedHistory {
    boot_epoch: u64,
    state: Cell<State>,
}

impl SyncedHistory {
    /// Finds the file among the `names` in `dir`, and removes it unless the series continues. Call it before the log
    /// starts.
    pub(super) async fn open<D: Disk>(
        disk: &D,
        dir: &Path,
        mut names: Vec<String>,
        options: &Options,
        end: &ReplayEnd,
        layout: &Layout,
    ) -> Result<SyncedHistory> {
        names.retain(|name| name.starts_with(PREFIX));
        let previous = end.boot_epoch();
        // A new directory has sent nothing. What a lost one has sent is left to `Shard::is_founded`.
        let continues = (previous == 0 || names.contains(&file_name(previous)))
            && end.losses.is_empty()
            && layout.lost.is_empty();
        let state = match options.replicated && options.log.durability == Durability::Sync {
            true if continues => State::Unsaved,
            true => State::Unknown,
            false => State::Never,
        };
        if state != State::Unsaved && !names.is_empty() {
            for name in names {
                disk.remove(&dir.join(name)).await?;
            }
            disk.sync_dir(dir).await?;
        }
        Ok(SyncedHistory { boot_epoch: previous + 1, state: Cell::new(state) })
    }
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Whether no crash has lost a `siblings` write of this node in the partition that another node may have, even if
    /// the partition has a gap. It says nothing about the writes that this shard has dropped with the partition.
    #[doc(hidden)]
    #[must_use]
    pub fn has_kept_own_siblings(&self, partition: PartitionId) -> bool {
        matches!(self.state.synced.state.get(), State::Unsaved | State::Saved)
            && self.is_founded(partition)
    }

    /// Begins a new series once no gap is left, and makes the file name this boot epoch. A failure is retried by the
    /// next call.
    pub(super) async fn save_synced_history(&self) {
        let SyncedHistory { boot_epoch, state } = &self.state.synced;
        if state.get() == State::Unknown && self.lost_after().is_none() {
            state.set(State::Unsaved);
        }
        // A log that started full may have no segment of this boot epoch, so the next start would reuse the number.
        if state.get() != State::Unsaved || self.state.log.is_full() {
            return;
        }
        match save(&self.state.disk, &self.state.dir, *boot_epoch).await {
            Ok(()) => state.set(State::Saved),
            Err(error) => tracing::debug!(%error, "cannot record that all sent writes are synced"),
        }
    }
}

async fn save<D: Disk>(disk: &D, dir: &Path, boot_epoch: u64) -> Result<()> {
    let (names, name) = (file_names(disk, dir).await?, file_name(boot_epoch));
    if !names.contains(&name) {
        disk.open(&dir.join(&name), OpenMode::Create).await?;
    }
    for old in names.iter().filter(|it| **it != name) {
        disk.remove(&dir.join(old)).await?;
    }
    disk.sync_dir(dir).await
}

fn file_name(boot_epoch: u64) -> String {
    format!("{PREFIX}{boot_epoch:010}")
}

async fn file_names<D: Disk>(disk: &D, dir: &Path) -> Result<Vec<String>> {
    let mut names = disk.list(dir).await?;
    names.retain(|name| name.starts_with(PREFIX));
    Ok(names)
}

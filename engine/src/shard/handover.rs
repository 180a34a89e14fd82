//! What a shard remembers of a clean stop: its own promise to assign no timestamps, and a note for its next start.
//!
//! Both are empty files whose names contain all data, so a crash cannot tear them. The cluster layer decides what they
//! mean.
//!
//! Invariants: a shard that opens with a `HANDOVER-n` file assigns no version until it is resumed. A `NOTE-text` file is
//! returned only by the start that directly follows the clean close which wrote it, and that close had no gap from a
//! crash.

use std::cell::{Cell, RefCell};
use std::path::Path;

use super::Shard;
use crate::disk::{Disk, OpenMode};
use crate::options::Options;
use crate::runtime::Runtime;
use crate::{Error, Result};

const HANDOVER_PREFIX: &str = "HANDOVER-";
const NOTE_PREFIX: &str = "NOTE-";

/// The files that the shard has found, and the note that it will leave.
#[derive(Debug)]
pub(crate) struct HandoverFiles {
    pub(super) is_suspended: Cell<bool>,
    /// Suspends versions too: see `skip.rs`.
    pub(super) is_held: Cell<bool>,
    found_handover: Option<u32>,
    found_note: Option<String>,
    closing_note: RefCell<Option<String>>,
}

impl HandoverFiles {
    /// Finds the files among the `names` in `dir`, and removes the note. `is_clean`: the log was closed cleanly.
    pub(super) async fn open<D: Disk>(
        disk: &D,
        dir: &Path,
        names: &[String],
        options: &Options,
        is_clean: bool,
    ) -> Result<HandoverFiles> {
        let mut found_note = None;
        for name in names {
            let Some(note) = name.strip_prefix(NOTE_PREFIX) else { continue };
            disk.remove(&dir.join(name)).await?;
            disk.sync_dir(dir).await?;
            found_note = is_clean.then(|| note.to_owned());
        }
        let numbers = names.iter().filter_map(|it| it.strip_prefix(HANDOVER_PREFIX)?.parse().ok());
        let found_handover = numbers.min().filter(|_| options.replicated && !options.alone);
        Ok(HandoverFiles {
            is_suspended: Cell::new(found_handover.is_some()),
            is_held: Cell::new(false),
            found_handover,
            found_note,
            closing_note: RefCell::default(),
        })
    }

    /// Fails while the shard may assign no version.
    #[inline]
    pub(super) fn admit_version(&self) -> Result<()> {
        match self.is_suspended.get() | self.is_held.get() {
            true => Err(Error::Busy { what: "this node is stopping, or has just started" }),
            false => Ok(()),
        }
    }
}

#[doc(hidden)]
impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Whether writes that need a version of this shard fail as busy. Records of other nodes are still merged.
    #[must_use]
    pub fn are_versions_suspended(&self) -> bool {
        self.state.handover.admit_version().is_err()
    }

    /// Assigns no more versions, until [`Shard::resume_versions`] or the next start.
    pub fn suspend_versions(&self) {
        self.state.handover.is_suspended.set(true);
    }

    /// Assigns versions again.
    pub fn resume_versions(&self) {
        self.state.handover.is_suspended.set(false);
    }

    /// Makes every later start suspend versions and report this number, until [`Shard::remove_handover`].
    ///
    /// # Errors
    /// `Io`. State: the file may exist.
    pub async fn save_handover(&self, number: u32) -> Result<()> {
        self.create_empty(&format!("{HANDOVER_PREFIX}{number}")).await
    }

    /// The number of the [`Shard::save_handover`] that has suspended versions at this start.
    #[must_use]
    pub fn found_handover(&self) -> Option<u32> {
        self.state.handover.found_handover
    }

    /// Undoes [`Shard::save_handover`]. A crash may bring the file back.
    ///
    /// # Errors
    /// `Io`.
    pub async fn remove_handover(&self) -> Result<()> {
        let (disk, dir) = (&self.state.disk, &self.state.dir);
        for name in disk.list(dir).await? {
            if name.starts_with(HANDOVER_PREFIX) {
                disk.remove(&dir.join(name)).await?;
            }
        }
        Ok(())
    }

    /// Sets the note that [`Shard::close`] leaves. It must be valid as a part of a file name.
    pub fn set_closing_note(&self, note: Option<String>) {
        self.state.handover.closing_note.replace(note);
    }

    /// The note of the close before this start.
    #[must_use]
    pub fn found_note(&self) -> Option<&str> {
        self.state.handover.found_note.as_deref()
    }

    /// Syncs the log without waiting for the window of `periodic` durability.
    pub fn sync_soon(&self) {
        self.state.log.sync_soon(self.state.log.appended());
    }

    /// Call it after the log was closed cleanly.
    pub(super) async fn save_closing_note(&self) {
        let note = self.state.handover.closing_note.take();
        if let Some(note) = note.filter(|_| self.lost_in_crash_after().is_none())
            && let Err(error) = self.create_empty(&format!("{NOTE_PREFIX}{note}")).await
        {
            tracing::warn!(%error, "cannot save which other node has stopped cleanly");
        }
    }

    async fn create_empty(&self, name: &str) -> Result<()> {
        let (disk, dir) = (&self.state.disk, &self.state.dir);
        disk.open(&dir.join(name), OpenMode::Create).await?;
        disk.sync_dir(dir).await
    }
}

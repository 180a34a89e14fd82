//! Keeps statements of the form "this shard has all writes up to a timestamp" across restarts.
//!
//! Each is an empty file `BOUND-text`, so a crash cannot tear it. The cluster layer decides what the text means. A bound
//! stays true, so a crash may leave any mixture of old and new files.
//!
//! Invariant: a file is created only when all that was visible before is durable. A start that has lost a part of the
//! log or a table removes the files before the log accepts a write.

use std::path::Path;

use super::Shard;
use crate::Result;
use crate::disk::{Disk, OpenMode};
use crate::runtime::Runtime;

const PREFIX: &str = "BOUND-";

/// The bounds that a shard has found at its start.
#[derive(Debug)]
pub(crate) struct FoundBounds(Vec<String>);

impl FoundBounds {
    /// Finds the files among the `names` in `dir`. Removes them if the shard `has_lost_data`.
    pub(super) async fn open<D: Disk>(
        disk: &D,
        dir: &Path,
        names: &[String],
        has_lost_data: bool,
    ) -> Result<FoundBounds> {
        let texts = names.iter().filter_map(|name| name.strip_prefix(PREFIX));
        let mut texts: Vec<String> = texts.map(str::to_owned).collect();
        if has_lost_data && !texts.is_empty() {
            for text in texts.drain(..) {
                disk.remove(&dir.join(format!("{PREFIX}{text}"))).await?;
            }
            disk.sync_dir(dir).await?;
        }
        Ok(FoundBounds(texts))
    }
}

#[doc(hidden)]
impl<D: Disk, R: Runtime> Shard<D, R> {
    /// The texts of [`Shard::save_bounds`] that existed at this start.
    #[must_use]
    pub fn found_bounds(&self) -> &[String] {
        &self.state.bounds.0
    }

    /// Replaces the stored bounds. Each text must be valid as a part of a file name.
    ///
    /// # Errors
    /// `Io`, `Poisoned`. State: old and new files may exist.
    pub async fn save_bounds(&self, texts: &[String]) -> Result<()> {
        let (disk, dir) = (&self.state.disk, &self.state.dir);
        self.wait_durable(self.visible()).await?;
        let mut old = disk.list(dir).await?;
        old.retain(|name| name.starts_with(PREFIX));
        for name in texts.iter().map(|text| format!("{PREFIX}{text}")) {
            match old.iter().position(|it| *it == name) {
                Some(at) => drop(old.swap_remove(at)),
                None => drop(disk.open(&dir.join(name), OpenMode::Create).await?),
            }
        }
        disk.sync_dir(dir).await?;
        for name in old {
            disk.remove(&dir.join(name)).await?;
        }
        Ok(())
    }
}

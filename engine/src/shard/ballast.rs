//! The ballast: a file that reserves disk space for the time when the disk is full.
//!
//! Free space can be gone at the next write, whatever threshold is configured: another program or
//! shard takes it, or a quota that `statvfs` does not report. Deleting the ballast always frees its
//! space: for the flush that releases the log, the next log segment, and the first compaction step
//! over deleted data.
//!
//! Invariant: new data is refused from the first write that finds no space until the ballast is
//! complete again.

use std::cell::Cell;
use std::path::Path;

use super::{Shard, SpaceLevel};
use crate::disk::{Disk, File, OpenMode};
use crate::error::Result;
use crate::model::Instant;
use crate::runtime::Runtime;

/// File name of the ballast in a shard's directory.
pub const FILE_NAME: &str = "BALLAST";
/// Delay before the ballast is recreated after it was deleted, in nanoseconds: initially, and at
/// most. Under a quota the free space does not show whether it fits, so the delay doubles each time
/// the new ballast does not last.
const PAUSE_NANOS: u64 = 1_000_000_000;
const PAUSE_NANOS_MAX: u64 = 64_000_000_000;
/// Delay before the next attempt after a failed one, in nanoseconds.
const RETRY_NANOS: u64 = 5_000_000_000;
/// Minimum size of the tables and manifest edits of a flush, however little is in memory.
const FLUSH_BYTES_MIN: u64 = 32 << 10;

/// State of a shard's ballast.
#[derive(Debug)]
pub(crate) struct Ballast {
    size: u64,
    is_held: Cell<bool>,
    retry_at: Cell<Instant>,
    pause_nanos: Cell<u64>,
}

impl Ballast {
    fn new(size: u64, is_held: bool) -> Ballast {
        let (is_held, retry_at) = (Cell::new(is_held), Cell::default());
        Ballast { size, is_held, retry_at, pause_nanos: Cell::new(PAUSE_NANOS) }
    }

    /// Schedules the next attempt after the ballast was deleted.
    fn postpone(&self, now: Instant) {
        let lasted = now.nanos_since(self.retry_at.get()) >= PAUSE_NANOS_MAX;
        let twice = (2 * self.pause_nanos.get()).min(PAUSE_NANOS_MAX);
        let pause = if lasted { PAUSE_NANOS } else { twice };
        self.pause_nanos.set(pause);
        self.retry_at.set(now.after_nanos(pause));
    }

    /// Checks at startup whether the ballast exists.
    pub(crate) async fn find<D: Disk>(disk: &D, dir: &Path, size: u64) -> Ballast {
        if size == 0 {
            // A ballast left by other options is deleted when its space is needed.
            return Ballast::new(size, true);
        }
        let path = dir.join(FILE_NAME);
        let len = match disk.open(&path, OpenMode::Read).await {
            Ok(file) => file.len().await.unwrap_or(0),
            Err(_) => 0,
        };
        let is_held = len == size;
        if len > 0 && !is_held {
            // Created with other options: it is recreated when there is space.
            let _ = disk.remove(&path).await;
        }
        Ballast::new(size, is_held)
    }
}

/// Deletes the ballast of a shard that is not open. Returns whether there was one.
pub(crate) async fn give_up<D: Disk>(disk: &D, dir: &Path) -> bool {
    let removed = disk.remove(&dir.join(FILE_NAME)).await.is_ok();
    if removed {
        // Some file systems free the space only when the removal is durable.
        let _ = disk.sync_dir(dir).await;
    }
    removed
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Call when a write found no space, or the next one will not: refuses new data from then on,
    /// and deletes the ballast. Returns whether there was one.
    pub(super) async fn note_no_space(&self, why: &str) -> bool {
        let state = &*self.state;
        state.space.set_short(why);
        if !state.ballast.is_held.replace(false) {
            return false;
        }
        state.ballast.postpone(state.runtime.now());
        // The log must know about the shortage before it can take the ballast's space.
        self.refresh_free_space().await;
        let given_up = give_up(&state.disk, &state.dir).await;
        self.refresh_free_space().await;
        given_up
    }

    /// Updates the free space.
    pub(super) async fn refresh_free_space(&self) {
        let state = &*self.state;
        match state.disk.space(&state.dir).await {
            Ok(space) => {
                state.space_unknown.set(false);
                let unflushed = self.unflushed_bytes();
                state.space.update(space, unflushed);
                // A flush has priority: it frees all segments but the current one. Under a quota,
                // the free space does not show that a new segment would leave nothing for the flush.
                let flush = unflushed / 4 * 5 + FLUSH_BYTES_MIN;
                // Segments that only ceilings keep live may cause no flush, so the log must not wait.
                let awaits_flush =
                    state.log.stats().segments_live >= 2 && !state.memory.borrow().is_flushed();
                let may_create =
                    !awaits_flush && space.free >= state.options.log.segment_size + flush;
                state.log.set_short(state.space.is_short(), may_create);
            }
            Err(error) if !state.space_unknown.replace(true) => {
                tracing::warn!(%error, "cannot read the free disk space");
            }
            Err(_) => {}
        }
    }

    /// Deletes the ballast when its space is needed, and recreates it when there is space.
    pub(super) async fn balance(&self) {
        let state = &*self.state;
        let ballast = &state.ballast;
        if let Some(why) = state.log.full() {
            self.note_no_space(&why).await;
        } else if ballast.size > 0 && ballast.is_held.get() && state.space.is_below_reserve() {
            self.note_no_space("other files have used up the reserved disk space").await;
        }
        let is_whole = ballast.size == 0 || ballast.is_held.get();
        if is_whole && !state.space.is_short() {
            return;
        }
        let fails = state.background_error.borrow().is_some();
        let waits = fails || state.log.is_full() || state.memory.borrow().sealed_count() > 0;
        let has_room = match ballast.size {
            0 => state.space.level_of_free() < SpaceLevel::RefuseData,
            size => state.space.has_room_for(size + size / 2),
        };
        if waits || !has_room {
            return;
        }
        if ballast.size > 0 {
            if state.runtime.now() < ballast.retry_at.get() {
                return;
            }
            if let Err(error) = self.make_ballast().await {
                tracing::debug!(dir = %state.dir.display(), %error, "cannot create the ballast file");
                ballast.retry_at.set(state.runtime.now().after_nanos(RETRY_NANOS));
                return;
            }
            ballast.is_held.set(true);
        }
        state.space.end_short();
        self.refresh_free_space().await;
    }

    /// Half as much again must fit, or the next writes would fill the disk.
    async fn make_ballast(&self) -> Result<()> {
        let state = &*self.state;
        let path = state.dir.join(FILE_NAME);
        let _ = state.disk.remove(&path).await;
        let size = state.ballast.size;
        let made = async {
            let file = state.disk.open(&path, OpenMode::Create).await?;
            file.allocate((size + size / 2).next_multiple_of(4096)).await?;
            file.set_len(size).await
        };
        let made = made.await;
        if made.is_err() {
            let _ = state.disk.remove(&path).await;
        }
        made
    }
}

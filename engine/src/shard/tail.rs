//! Snapshots of many shards as of one moment: each has a *tail*, the writes that follow its tables.
//!
//! ```text
//! begin_snapshot   the tail begins -> memory is flushed -> tables are linked; each shard in its own time
//! clock_last       the greatest timestamp that any of the shards has used: the moment
//! end_snapshot     the clock passes the moment -> writes under way are in the tail -> the tail is closed
//! open_at          the snapshot opens as a shard, without what is newer than the moment
//! ```
//!
//! Without tables the tail is a snapshot by itself: `begin_tail`. Tails that overlap have every write of a long time.
//!
//! The tail is the log of the snapshot. It has every write by itself, so the value that a key had at the moment is there
//! although a newer one has replaced it in the shard.
//!
//! Invariant: a write that was visible when the moment was chosen is in the tables or the tail. Off every hot path: without
//! a tail and without a reader of a change feed (`key_ring.rs`), a write costs one comparison.

use std::cell::{Cell, Ref, RefCell};
use std::path::{Path, PathBuf};

use super::Shard;
use super::key_ring::KeyRings;
use crate::disk::Disk;
use crate::identity::Identity;
use crate::log::{CommitLog, Lsn, ReplayItem};
use crate::model::{RecordRef, Timestamp, limits};
use crate::replicas::is_shown;
use crate::runtime::Runtime;
use crate::tables::manifest::Manifest;
use crate::tables::store::TABLE_DIR;
use crate::tables::{EditMetadata, Layout, Owner, TableSetEdit};
use crate::{Error, Result};

/// Size of a tail's log segments, in bytes.
const SEGMENT_SIZE: u64 = 4 << 20;
/// Longest tail, in bytes: whoever has begun a snapshot may never end it.
const SIZE_MAX: u64 = 4 << 30;

/// The open tails of a shard, and its rings of changed keys.
pub(crate) struct Tails<D: Disk, R: Runtime> {
    open: RefCell<Vec<Tail<D, R>>>,
    rings: RefCell<KeyRings>,
    /// Whether there is a tail or a ring.
    is_any_open: Cell<bool>,
}

struct Tail<D: Disk, R: Runtime> {
    dir: PathBuf,
    log: CommitLog<D, R>,
    size: u64,
    /// Why it is incomplete.
    failure: Option<Error>,
}

impl<D: Disk, R: Runtime> Default for Tails<D, R> {
    fn default() -> Tails<D, R> {
        Tails { open: RefCell::default(), rings: RefCell::default(), is_any_open: Cell::default() }
    }
}

impl<D: Disk, R: Runtime> Tails<D, R> {
    /// Adds what the shard's log has made visible.
    #[inline]
    pub(crate) fn note(&self, item: &ReplayItem<'_>) {
        if self.is_any_open.get() {
            self.copy(item);
        }
    }

    pub(super) fn rings(&self) -> Ref<'_, KeyRings> {
        self.rings.borrow()
    }

    pub(super) fn change_rings(&self, change: impl FnOnce(&mut KeyRings)) {
        let rings = &mut *self.rings.borrow_mut();
        change(rings);
        self.is_any_open.set(!rings.is_empty() || !self.open.borrow().is_empty());
    }

    #[cold]
    fn copy(&self, item: &ReplayItem<'_>) {
        if let ReplayItem::Record(record) = item {
            self.rings.borrow_mut().note(record);
        }
        for tail in self.open.borrow_mut().iter_mut().filter(|tail| tail.failure.is_none()) {
            let logged = match item {
                ReplayItem::Record(record) => {
                    tail.size += size_of(record);
                    tail.log.append(record).map(drop)
                }
                ReplayItem::Control(control) if is_shown(item) => {
                    tail.log.append_control(*control).map(drop)
                }
                ReplayItem::Control(_) => Ok(()),
            };
            let is_too_long = tail.size > SIZE_MAX;
            let too_long = || Error::Busy { what: "the snapshot was not completed in time" };
            tail.failure = logged.err().or_else(|| is_too_long.then(too_long));
        }
    }

    fn add(&self, dir: &Path, log: CommitLog<D, R>) {
        self.open.borrow_mut().push(Tail { dir: dir.to_owned(), log, size: 0, failure: None });
        self.is_any_open.set(true);
    }

    fn take(&self, dir: &Path) -> Option<Tail<D, R>> {
        let open = &mut *self.open.borrow_mut();
        let at = open.iter().position(|tail| tail.dir == dir)?;
        let tail = open.swap_remove(at);
        self.is_any_open.set(!open.is_empty() || !self.rings().is_empty());
        Some(tail)
    }
}

fn size_of(record: &RecordRef<'_>) -> u64 {
    (record.key.len() + record.value.len()) as u64
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Creates a snapshot of the shard in `to`, which must not exist. Later writes are added until
    /// [`Shard::end_snapshot`].
    ///
    /// # Errors
    /// Flush and I/O errors; `Busy` if the partitions were split meanwhile. State: the shard is unchanged; `to` may be
    /// incomplete and must be removed.
    pub async fn begin_snapshot(&self, to: &Path) -> Result<()> {
        self.begin(to, true).await
    }

    /// The same without what the shard has so far: only later writes are in it.
    ///
    /// # Errors
    /// As [`Shard::begin_snapshot`].
    pub async fn begin_tail(&self, to: &Path) -> Result<()> {
        self.begin(to, false).await
    }

    async fn begin(&self, to: &Path, has_tables: bool) -> Result<()> {
        let state = &*self.state;
        let _no_ingests = state.ingests.exclude_for_snapshot();
        Identity::create(&state.disk, to, &state.identity).await?;
        let (bits, first) = (self.partition_bits(), state.log.visible().next());
        let log = self.start_log_of_snapshot(to, first, SEGMENT_SIZE).await?;
        // What is visible by now is in memory or in tables, so the flush makes the snapshot complete.
        state.tails.add(to, log);
        let linked = async {
            let released = Lsn(first.0 - 1);
            if has_tables {
                self.flush().await?;
                state.tables.snapshot_with(to, Some(released)).await?;
            } else {
                let metadata = EditMetadata { splits: self.splits(), ..EditMetadata::default() };
                let released = Some(released);
                let edit = TableSetEdit { released, facts: metadata, ..TableSetEdit::default() };
                let layout = Layout::default().apply(&edit);
                let layout = layout.map_err(|what| Error::Invalid { what })?;
                let owner = Owner::of(&state.identity);
                // A manifest without it would be refused.
                state.disk.create_dir(&to.join(TABLE_DIR)).await?;
                Manifest::create(state.disk.clone(), to, owner, &layout).await?;
            }
            if self.partition_bits() != bits {
                return Err(Error::Busy { what: "the partitions were split during the snapshot" });
            }
            self.sync_snapshot(to).await
        };
        let linked = linked.await;
        if linked.is_err() {
            self.abandon_snapshot(to).await;
        }
        linked
    }

    /// The greatest timestamp that this shard has issued or seen.
    #[must_use]
    pub fn clock_last(&self) -> Timestamp {
        self.state.versions.borrow().clock.last()
    }

    /// Ends a snapshot that [`Shard::begin_snapshot`] has created: it has every write up to `moment` that was visible when
    /// this was called. Later own writes are newer than the moment.
    ///
    /// # Errors
    /// `Invalid` if there is no such snapshot, or the shard was opened anew since; `ClockSkew` if the moment is too far
    /// ahead; the failure that has made the snapshot incomplete. State: it must be removed.
    pub async fn end_snapshot(&self, of: &Path, moment: Timestamp) -> Result<()> {
        let state = &*self.state;
        let wall = state.runtime.wall();
        let observed = {
            let clock = &mut state.versions.borrow_mut().clock;
            clock.observe(moment, wall, limits::CLOCK_OFFSET_MAX_US)
        };
        let seen = match observed {
            Ok(()) => state.log.wait_visible(state.log.appended()).await,
            Err(skew) => Err(skew.into()),
        };
        let what = "no snapshot is in progress, or the shard was reopened after it began";
        let tail = state.tails.take(of).ok_or(Error::Invalid { what: what.to_owned() })?;
        let closed = tail.log.close().await;
        tail.failure.map_or(Ok(()), Err).and(seen).and(closed)?;
        self.sync_snapshot(of).await
    }

    /// Adds no more writes to a snapshot, so that it can be removed.
    pub async fn abandon_snapshot(&self, of: &Path) {
        if let Some(tail) = self.state.tails.take(of) {
            // Its files are of no use.
            let _ = tail.log.close().await;
        }
    }
}

//! Snapshots: a directory of hard links that can be opened as a shard's data directory.
//!
//! Invariant: a snapshot contains everything that was visible when it was started, and its tables
//! never change, because the live set copies a shared table before it punches holes in it. Memory
//! is flushed first, so that the snapshot needs no records in its log.

use std::path::Path;

use super::{FIRST_INCARNATION, Shard};
use crate::disk::Disk;
use crate::identity::Identity;
use crate::log::{CommitLog, Control, Lsn, ReplayEnd, ReplayItem};
use crate::options::{Durability, LogOptions};
use crate::replicas::stored_bits;
use crate::runtime::Runtime;
use crate::tables::Layout;
use crate::{Error, Result};

/// The snapshot's log begins with one small segment.
const SEGMENT_SIZE: u64 = 64 << 10;

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Creates a snapshot of the shard in `to`, which must not exist.
    ///
    /// # Errors
    /// Flush and I/O errors. State: the shard is unchanged; `to` may be incomplete and must be
    /// removed.
    pub async fn snapshot(&self, to: &Path) -> Result<()> {
        let _no_ingests = self.state.ingests.exclude_for_snapshot();
        self.flush().await?;
        Identity::create(&self.state.disk, to, &self.state.identity).await?;
        let set = self.state.tables.snapshot(to).await?;
        let next = set.layout().released.next();
        let log = self.start_log_of_snapshot(to, next, SEGMENT_SIZE).await?;
        let logged = self.log_drops_since(set.layout(), &log);
        log.close().await.and(logged)?;
        self.sync_snapshot(to).await
    }

    /// Flushes and compactions discard the records of a dropped partition before the manifest
    /// records the drop. Without it, the snapshot would claim to have seen writes that it lacks.
    fn log_drops_since(&self, layout: &Layout, log: &CommitLog<D, R>) -> Result<()> {
        let bits = stored_bits(self.state.identity.partition_bits, layout);
        let memory = self.state.memory.borrow();
        let current = memory.replicas();
        for _ in bits..current.bits() {
            log.append_control(Control::Split)?;
        }
        for partition in current.partitions() {
            let incarnation = current.incarnation_of(partition) - 1;
            let stored = || layout.replicas.get(&partition.whole(current.bits() - bits));
            if incarnation >= FIRST_INCARNATION
                && stored().is_none_or(|stored| incarnation >= stored.incarnation)
            {
                log.append_control(Control::DropPartition { partition, incarnation })?;
            }
        }
        Ok(())
    }

    /// Starts the log of a snapshot in `to`, whose first record gets the number `next`. It contains the ceiling.
    pub(super) async fn start_log_of_snapshot(
        &self,
        to: &Path,
        next: Lsn,
        segment_size: u64,
    ) -> Result<CommitLog<D, R>> {
        let end = ReplayEnd::fresh(self.state.log_identity(), next);
        let durability = Durability::Periodic { window_ms: 1000 };
        let options = LogOptions { segment_size, durability, ..self.state.options.log };
        let options = LogOptions { segments_ready: 1, segments_free_max: 0, ..options };
        let (disk, runtime) = (self.state.disk.clone(), self.state.runtime.clone());
        let sink = Box::new(|_: Lsn, _: &ReplayItem<'_>| {});
        let dir = to.join(crate::shard::recover::LOG_DIR);
        let log = CommitLog::start(disk, runtime, dir, options, end, sink).await?;
        let ceiling = self.state.versions.borrow().ceiling();
        log.wait_durable(log.append_control(ceiling)?).await?;
        Ok(log)
    }

    /// Makes the names of a complete snapshot durable.
    pub(super) async fn sync_snapshot(&self, to: &Path) -> Result<()> {
        let disk = &self.state.disk;
        disk.sync_dir(to).await?;
        match to.parent() {
            Some(parent) => disk.sync_dir(parent).await,
            None => Err(Error::Invalid { what: "a snapshot needs a directory of its own".into() }),
        }
    }
}

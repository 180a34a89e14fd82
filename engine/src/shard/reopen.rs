//! Reopening a shard in the same process after a failed write or sync has poisoned the log.
//!
//! The failed file is never synced again nor appended to: the log is replayed from the medium, and
//! continues in a new segment. Records that cannot be read back count as not written; their writers
//! got the reply "may be applied".
//!
//! Invariant: before the directory is reopened, the old instance no longer writes to it: its tasks
//! have ended, its log has no operation in progress, and its tables accept no commit. The old
//! instance keeps serving reads from its memory and tables as long as it is referenced; during
//! that time the new one neither removes nor punches holes in shared files.
//!
//! In `periodic` mode the old instance has acknowledged and returned writes that were not on disk.
//! Only a crash may lose those, and this is none: they are still in memory, and are logged again.

use std::rc::Rc;

use super::{Memory, Shard, ShardState};
use crate::cache::BlockCache;
use crate::disk::Disk;
use crate::identity::Identity;
use crate::log::{Control, OnDamage};
use crate::model::blocks::block_end;
use crate::model::{PartitionId, Record, Token};
use crate::options::{Durability, Options};
use crate::runtime::Runtime;
use crate::shard::recover;
use crate::{Error, Result};

/// Number of records of the old memory that are copied at a time, and their maximum size in bytes.
const PAGE_RECORDS: usize = 256;
const PAGE_BYTES: usize = 256 << 10;
/// Delay while log or memory are full, in nanoseconds.
const BUSY_NANOS: u64 = 2_000_000;

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Reopens the directory, on a new log segment after replay. The new shard contains everything
    /// that was acknowledged; this one must receive no more writes, and may be read until it is
    /// dropped. Call it when [`Shard::is_poisoned`], and again after a failure.
    ///
    /// # Errors
    /// As [`Shard::open`]. State: this shard still serves reads; its background tasks have ended.
    pub async fn reopen(&self) -> Result<Shard<D, R>> {
        let old = &*self.state;
        self.stop_tasks().await;
        // Returns an error, because the log is poisoned, once no operation of it is in progress.
        let _ = old.log.close().await;
        old.tables.retire().await;
        // If the drive was unmounted, opening would create an empty shard in its place.
        Identity::open(&old.disk, &old.dir, Some(&old.identity)).await?;
        let startup = recover::Startup {
            compression: old.compression.clone(),
            on_damage: OnDamage::Refuse,
            pool: old.tables.hand_over(),
        };
        // Replicas that were added since the start may have the writes that the failed log has lost.
        let options =
            Options { alone: old.options.alone && old.shared_groups.get() == 0, ..old.options };
        let shard = recover::prepare(
            old.disk.clone(),
            old.runtime.clone(),
            &old.dir,
            &old.identity,
            options,
            startup,
        )
        .await?;
        let new = &*shard.state;
        if let Control::Ceiling { timestamp, sequence } = old.versions.borrow().ceiling() {
            // Timestamps and sequences of lost writes are not reused.
            let sequence = if options.replicated { block_end(sequence) } else { sequence };
            new.versions.borrow_mut().raise(timestamp, sequence);
        }
        new.has_crash_gaps.set(true);
        new.handover.is_suspended.set(old.handover.is_suspended.get());
        // Tables keep their ids, so cached blocks stay valid.
        new.cache.swap(&old.cache);
        *old.cache.borrow_mut() = BlockCache::new(0);
        *new.stats.borrow_mut() = *old.stats.borrow();
        new.keep.copy_dropped(&old.keep);
        new.pace.borrow_mut().limit_like(&old.pace.borrow());
        new.compactor.share_space_like(&old.compactor);
        new.watch_nanos.set(old.watch_nanos.get());
        new.ingests.bytes_min.set(old.ingests.bytes_min.get());
        let elder = Rc::downgrade(&self.state);
        new.tables.hold_files(move || elder.strong_count() > 0);
        shard.reserve_at_start().await;
        shard.start_tasks();
        if let Err(error) = shard.continue_from(old).await {
            // The old instance keeps everything for the next attempt.
            let _ = shard.close().await;
            return Err(error);
        }
        Ok(shard)
    }

    /// Carries over what the old instance has returned or promised.
    async fn continue_from(&self, old: &ShardState<D, R>) -> Result<()> {
        // The caller already uses this number of partitions.
        self.split_to(old.partition_bits.get() - old.identity.partition_bits)?;
        match old.options.log.durability {
            Durability::Sync => Ok(()),
            Durability::Periodic { .. } => self.take_over(old).await,
        }
    }

    /// Logs the records that the old instance has in memory and this one lacks.
    async fn take_over(&self, old: &ShardState<D, R>) -> Result<()> {
        let bits = self.partition_bits();
        for partition in (0..1 << bits).map(PartitionId) {
            let incarnation = old.memory.borrow().replicas().of_part(partition, bits).incarnation;
            while self.state.versions.borrow().incarnation(partition) < incarnation {
                self.drop_partition(partition)?;
            }
        }
        // The old memory no longer changes.
        let memtables = old.memory.borrow().newest_first().count();
        let mut taken = 0u64;
        for index in (0..memtables).rev() {
            let mut after: Option<Record> = None;
            loop {
                let page = page_of(&old.memory.borrow(), index, after.as_ref());
                let Some(last) = page.last() else { break };
                for record in &page {
                    taken += u64::from(self.take_record(record).await?);
                }
                after = Some(last.clone());
            }
        }
        // The rest of the seen-sets, only after all records are here.
        for partition in (0..1 << bits).map(PartitionId) {
            let seen = Rc::clone(&old.memory.borrow().replicas().of_part(partition, bits).seen);
            if !self.with_seen(partition, |own| own.covers(&seen)) {
                self.adopt_seen(partition, &seen)?;
            }
        }
        tracing::info!(
            records = taken,
            "rewrote the log records that had failed to reach the disk"
        );
        Ok(())
    }

    /// Logs a record again, unless this shard has the same or a newer version. Returns whether it
    /// did.
    async fn take_record(&self, record: &Record) -> Result<bool> {
        let version = record.as_ref().version();
        let (token, namespace) = (record.token, record.namespace);
        if record.incarnation < self.incarnation(self.partition_of(token)) {
            return Ok(false);
        }
        let found = self.get(token, namespace, &record.key).await?;
        if found.is_some_and(|found| found.as_ref().version() >= version) {
            return Ok(false);
        }
        loop {
            let admitted = self.admit(&record.key, record.value.len(), false);
            match admitted.and_then(|()| self.append(&record.as_ref(), false)) {
                Ok(_) => return Ok(true),
                Err(Error::Busy { .. }) => {
                    let runtime = &self.state.runtime;
                    runtime.sleep_until(runtime.now().after_nanos(BUSY_NANOS)).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// The next records of a memtable; `index` counts from the newest.
fn page_of(memory: &Memory, index: usize, after: Option<&Record>) -> Vec<Record> {
    let Some(memtable) = memory.newest_first().nth(index) else { return Vec::new() };
    let records = match after {
        None => memtable.sorted(),
        Some(last) => memtable.sorted_after(last.token, last.namespace, &last.key, Token::MAX),
    };
    let (mut page, mut bytes) = (Vec::new(), 0);
    for record in records {
        bytes += record.key.len() + record.value.len();
        page.push(record.to_owned());
        if page.len() >= PAGE_RECORDS || bytes >= PAGE_BYTES {
            break;
        }
    }
    page
}

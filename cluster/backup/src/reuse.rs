//! Decides whether a table in the target is still intact, so that a new backup may reuse it.
//!
//! The object `ANNULUS-CHECKED` records the *stamp* that each table had when it was last read back: its size, times and
//! entity tag, which change with every write through the file system or the bucket. A table is read back if it has
//! another stamp or none. Decay of the medium changes no stamp, so each backup also reads the tables that were checked
//! longest ago. Without the object, all tables are read.
//!
//! Invariant: a stamp is taken before its table is read, so a change during the read is noticed by the next backup.

use std::cell::RefCell;
use std::collections::BTreeMap;

use annulus_engine::sstable::TableIdentity;
use serde::{Deserialize, Serialize};

use super::bad_ranges::BadRanges;
use super::manifest::{Backup, StoredFile};
use super::table_check::read_back;
use super::target::Target;
use super::{BackupError, Result};

pub(super) const CHECKED: &str = "ANNULUS-CHECKED";
/// Each backup reads at least this many bytes of unchanged tables,
pub(super) const SCRUB_BYTES_MIN: u64 = 1 << 30;
/// and enough to have read all of them after this many backups.
const BACKUPS_PER_SCRUB: u64 = 16;

/// A table that matched its checksum.
#[derive(Serialize, Deserialize)]
struct Check {
    stamp: String,
    /// Counts the backups.
    round: u64,
}

/// The tables that one backup may reuse.
pub(super) struct Reuse<'a> {
    target: &'a Target,
    /// The current stamps, by object.
    stamps: BTreeMap<String, String>,
    /// The tables that need not be read, by object.
    trusted: RefCell<BTreeMap<String, Check>>,
    round: u64,
}

impl<'a> Reuse<'a> {
    /// Removes the missing tables from `known`, which lie below `dir`, and chooses those that must be read.
    pub(super) async fn prepare(
        target: &'a Target,
        dir: &str,
        known: &mut BTreeMap<String, StoredFile>,
        scrub_bytes_min: u64,
    ) -> Result<Reuse<'a>> {
        let stamps = target.stamps(dir, known.keys().cloned().collect()).await?;
        known.retain(|object, _| stamps.contains_key(object));
        let mut trusted: BTreeMap<String, Check> = target.get_hint(CHECKED).await?;
        let round = trusted.values().map(|it| it.round.saturating_add(1)).max().unwrap_or(0);
        trusted.retain(|object, check| stamps.get(object) == Some(&check.stamp));
        // Earlier releases did not check the blocks.
        trusted.retain(|object, _| known[object].bad_ranges.is_some());
        let mut by_age = Vec::from_iter(trusted.iter().map(|(name, it)| (it.round, name.clone())));
        by_age.sort_unstable();
        let total: u64 = known.values().map(|file| file.size).sum();
        let mut budget = scrub_bytes_min.max(total.div_ceil(BACKUPS_PER_SCRUB));
        for (_, object) in by_age {
            if budget == 0 {
                break;
            }
            budget = budget.saturating_sub(known[&object].size);
            trusted.remove(&object);
        }
        Ok(Reuse { target, stamps, trusted: RefCell::new(trusted), round })
    }

    /// Whether a known table need not be read.
    pub(super) fn is_trusted(&self, file: &StoredFile) -> bool {
        self.trusted.borrow().contains_key(&file.object)
    }

    /// Records that a known table was read back, and matched its checksum.
    pub(super) fn trust(&self, file: &StoredFile) {
        let check = Check { stamp: self.stamps[&file.object].clone(), round: self.round };
        self.trusted.borrow_mut().insert(file.object.clone(), check);
    }

    /// Fails if a known table is damaged or cannot be read. Returns its bad ranges.
    pub(super) async fn check(
        &self,
        file: &StoredFile,
        identity: Option<&TableIdentity>,
    ) -> Result<Option<BadRanges>> {
        if self.is_trusted(file) {
            return Ok(file.bad_ranges);
        }
        let (target, object) = (self.target, &file.object);
        let identity = identity.filter(|_| file.bad_ranges.is_none());
        let checked =
            read_back(target, (object, file.size), identity, async |_| Ok(file.size)).await?;
        if checked.crc32c != file.crc32c {
            return Err(BackupError::Negative(format!("{target}/{object}: it is damaged")));
        }
        self.trust(file);
        Ok(checked.bad_ranges.or(file.bad_ranges))
    }

    /// Records the checks of the tables that `backup` has reused. The caller holds the target's lock.
    pub(super) async fn store(&self, backup: &Backup) -> Result<()> {
        let trusted = self.trusted.take();
        let kept = backup.files().filter_map(|file| trusted.get_key_value(&file.object));
        let bytes = serde_json::to_vec(&BTreeMap::from_iter(kept)).expect("text and numbers");
        self.target.put(CHECKED, bytes).await
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::manifest::StoredShard;
    use crate::testing::{open_target, run};

    async fn store_tables(target: &Target, count: u64) -> Backup {
        let (bytes, mut files) = (vec![7; 1000], Vec::new());
        for number in 0..count {
            let (name, object) = (String::new(), format!("tables/{number}.sst"));
            target.put(&object, bytes.clone()).await.unwrap();
            let (crc32c, bad_ranges) = (crc32c::crc32c(&bytes), Some(BadRanges::default()));
            files.push(StoredFile {
                name,
                object,
                size: 1000,
                crc32c,
                bad_ranges,
                has_holes: false,
            });
        }
        let mut backup = Backup::new(String::new());
        backup.shards = vec![StoredShard { files, ..StoredShard::default() }];
        backup
    }

    /// Acts as one backup. Returns the tables that it has read, and those that it would copy again.
    async fn back_up(target: &Target, backup: &Backup) -> (BTreeSet<String>, Vec<String>) {
        let mut known = backup.files().map(|it| (it.object.clone(), it.clone())).collect();
        let reuse = Reuse::prepare(target, "tables", &mut known, 0).await.unwrap();
        let read = known.keys().filter(|it| !reuse.trusted.borrow().contains_key(*it));
        let (read, mut copied) = (read.cloned().collect(), Vec::new());
        for file in backup.files() {
            if !known.contains_key(&file.object) || reuse.check(file, None).await.is_err() {
                copied.push(file.object.clone());
            }
        }
        reuse.store(backup).await.unwrap();
        (read, copied)
    }

    #[test]
    fn unchanged_tables_are_read_once_in_sixteen_backups() {
        let dir = tempfile::tempdir().unwrap();
        let target = open_target(dir.path(), false);
        run(async {
            let backup = store_tables(&target, 32).await;
            let (mut unread, _) = back_up(&target, &backup).await;
            assert_eq!(unread.len(), 32);
            for _ in 0..BACKUPS_PER_SCRUB {
                let (read, copied) = back_up(&target, &backup).await;
                assert_eq!((read.len(), copied.len()), (2, 0));
                unread = &unread - &read;
            }
            assert_eq!(unread.len(), 0);
        });
    }

    #[test]
    fn changed_table_is_not_reused_although_it_is_not_due() {
        for is_encrypted in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let target = open_target(dir.path(), is_encrypted);
            run(async {
                let backup = store_tables(&target, 6).await;
                back_up(&target, &backup).await;
                let path = |number| dir.path().join(format!("target/tables/{number}.sst"));
                let mut bytes = std::fs::read(path(3)).unwrap();
                let modified = path(3).metadata().unwrap().modified().unwrap();
                // The times of files advance in ticks of some milliseconds.
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
                bytes[500] ^= 1;
                std::fs::write(path(3), &bytes).unwrap();
                std::fs::File::open(path(3)).unwrap().set_modified(modified).unwrap();
                std::fs::write(path(4), []).unwrap();
                std::fs::remove_file(path(5)).unwrap();
                let (_, copied) = back_up(&target, &backup).await;
                assert_eq!(copied, [3, 4, 5].map(|number| format!("tables/{number}.sst")));
            });
        }
    }
}

//! Lists the backups of a target in the order in which they were created, and chooses among them.
//!
//! A backup's document lists all its files, so it is large. The object `ANNULUS-CATALOG` therefore caches the
//! summaries. The documents that exist decide which backups there are. The cache saves reads, and shows if the newest
//! documents have been lost.
//!
//! Invariant: the order does not depend on a clock, except among the backups of earlier releases. No backup is chosen
//! implicitly if the target contains backups of several clusters.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Instant;

use annulus_node::units::Size;
use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};

use super::cluster::{Directories, monotonic_now, short_id};
use super::interval::Position;
use super::manifest::{self, BACKUPS, Backup, Entry, Loss};
use super::target::Target;
use super::user_history::UserRecorder;
use super::{BackupError, Result};

/// The cache: a JSON array of summaries, a line break, and the array's checksum in eight hexadecimal digits.
pub(super) const CACHE: &str = "ANNULUS-CATALOG";

/// What is needed of a backup to choose it, schedule the next one, or let it expire.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Summary {
    pub entry: Entry,
    pub(crate) cluster: String,
    pub(super) moment: u64,
    pub(super) sequence: u64,
    /// When it was begun, in microseconds since 2024.
    pub(super) begun_us: u64,
    /// See [`Backup::transferred_us`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) transferred_us: Option<u64>,
    bytes: u64,
    pub(super) directories: Directories,
    /// The members that it lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) missing_nodes: Vec<u32>,
    /// Where the archives that can continue it stood when it ended.
    pub(super) positions: Vec<Position>,
    /// Whether it has the format that earlier releases read.
    pub(super) is_legacy: bool,
    /// See [`Backup::incomplete_namespaces`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) incomplete: Vec<String>,
    /// See [`Backup::damaged_namespaces`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) damaged: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) losses: Vec<Loss>,
    /// See [`Backup::loss_epochs`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) loss_epochs: BTreeMap<String, u64>,
    /// Whether the blocks of its tables were checked. Earlier releases stored damage without noticing it.
    #[serde(default)]
    pub(super) is_checked: bool,
    /// When this process first read it.
    #[serde(skip, default = "monotonic_now")]
    pub(super) seen: Instant,
}

impl Summary {
    /// Its directories, and those that its missing nodes had in `earlier` backups.
    pub(super) fn directories_after(&self, earlier: Option<&Directories>) -> Directories {
        self.directories.with_absent(&self.missing_nodes, earlier.unwrap_or(&self.directories))
    }

    pub(super) fn of(entry: Entry, backup: &Backup) -> Summary {
        let created_us = backup.created_us();
        let shards = backup.shards.iter().map(|it| (it.node, it.created));
        let younger_us = shards.filter(|(node, at)| *at > created_us[node]).collect();
        Summary {
            entry,
            cluster: backup.cluster.clone(),
            moment: backup.moment,
            sequence: backup.sequence.unwrap_or(0),
            begun_us: backup.begun_us(),
            transferred_us: backup.transferred_us,
            bytes: backup.bytes(),
            directories: Directories {
                created_us,
                younger_us,
                is_standalone: backup.is_standalone,
            },
            missing_nodes: backup.missing_nodes.clone(),
            positions: backup.interval.iter().flat_map(|it| it.continuable_positions()).collect(),
            is_legacy: backup.interval.is_none(),
            incomplete: backup.incomplete_namespaces(),
            damaged: backup.damaged_namespaces.clone(),
            losses: backup.losses.clone(),
            loss_epochs: backup.loss_epochs.clone(),
            is_checked: (backup.files().filter(|it| it.is_table()))
                .all(|it| it.bad_ranges.is_some() || it.has_holes),
            seen: monotonic_now(),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.incomplete.is_empty()
    }

    /// Whether it was exact for all namespaces when it was made.
    pub(super) fn is_exact(&self) -> bool {
        self.is_complete() && self.damaged.is_empty()
    }

    /// Sorts backups in the order in which they were created.
    fn creation_order(&self) -> (u64, u64) {
        (self.sequence, self.moment)
    }
}

/// Reads the list of a target. Documents never change, so each is loaded once.
#[derive(Default)]
pub struct Catalog {
    by_path: RefCell<BTreeMap<String, Summary>>,
    /// Whether this process has found its cluster's marker in the target.
    pub(super) was_owned: Cell<bool>,
    /// Receives from each check whether the target is this cluster's, or belongs to another one with the same ID.
    pub(super) report_ownership: Option<Box<dyn Fn(bool) + Send>>,
    pub(super) users: UserRecorder,
    /// The last backup that was compared with the archive, and whether the archive continues it.
    pub(super) continued: RefCell<Option<(Entry, bool)>>,
}

/// The backups of a target.
#[derive(Default)]
#[non_exhaustive]
pub struct Listing {
    /// Oldest first.
    pub backups: Vec<Summary>,
    /// Documents that cannot be read, and why.
    pub damaged: Vec<(Entry, BackupError)>,
}

impl Catalog {
    /// Lists the backups. Of those that the target's cache describes, only the last one is checked for damage.
    pub fn read<'a>(&'a self, target: &'a Target) -> LocalBoxFuture<'a, Result<Listing>> {
        Box::pin(async move {
            let entries = manifest::list(target, BACKUPS).await?;
            let earlier = entries.split_last().map_or(&[][..], |(_, earlier)| earlier);
            let is_known = |entry: &Entry| self.by_path.borrow().contains_key(&entry.path);
            let needs_cache = self.by_path.borrow().is_empty() || !earlier.iter().all(is_known);
            let cached = if needs_cache { load_cache(target).await? } else { Vec::new() };
            for summary in cached.iter().filter(|it| Some(&it.entry) != entries.last()) {
                self.by_path
                    .borrow_mut()
                    .entry(summary.entry.path.clone())
                    .or_insert(summary.clone());
            }
            self.read_entries(target, entries).await?.with_lost(target, cached).await
        })
    }

    /// Lists the backups, and checks all their documents for damage.
    pub fn read_checked(target: &Target) -> LocalBoxFuture<'_, Result<Listing>> {
        Box::pin(async move {
            let entries = manifest::list(target, BACKUPS).await?;
            let listing = Catalog::default().read_entries(target, entries).await?;
            listing.with_lost(target, load_cache(target).await?).await
        })
    }

    async fn read_entries(&self, target: &Target, entries: Vec<Entry>) -> Result<Listing> {
        let mut listing = Listing::default();
        for entry in entries {
            let cached = self.by_path.borrow().get(&entry.path).cloned();
            if let Some(summary) = cached {
                listing.backups.push(summary);
                continue;
            }
            match manifest::load(target, &entry).await {
                Ok(backup) => listing.backups.push(Summary::of(entry, &backup)),
                Err(damage @ BackupError::Negative(_)) => {
                    // Otherwise it is another program's file, or retention has just deleted it.
                    if entry.started_at().is_some() && target.contains(&entry.path).await? {
                        listing.damaged.push((entry, damage));
                    }
                }
                Err(error) => return Err(error),
            }
        }
        // The sort is stable, and the entries were in the order of their names.
        listing.backups.sort_by_key(Summary::creation_order);
        let by_path = listing.backups.iter().map(|it| (it.entry.path.clone(), it.clone()));
        self.by_path.replace(by_path.collect());
        Ok(listing)
    }
}

/// The cached summaries; none if the cache is missing or unreadable.
async fn load_cache(target: &Target) -> Result<Vec<Summary>> {
    let bytes = match target.get(CACHE).await {
        // If the key is wrong, the documents report that.
        Err(BackupError::Negative(_) | BackupError::Usage(_)) => None,
        bytes => bytes?,
    };
    let decode = |bytes: Vec<u8>| {
        let (json, checksum) = std::str::from_utf8(&bytes).ok()?.rsplit_once('\n')?;
        let is_intact = u32::from_str_radix(checksum, 16) == Ok(crc32c::crc32c(json.as_bytes()));
        is_intact.then(|| serde_json::from_str(json).ok())?
    };
    Ok(bytes.and_then(decode).unwrap_or_default())
}

impl Listing {
    /// Counts the newest cached backup as damaged if its document is gone, and no later backup exists.
    async fn with_lost(mut self, target: &Target, mut cached: Vec<Summary>) -> Result<Listing> {
        if let Some(newest) = cached.pop()
            && self
                .backups
                .last()
                .is_none_or(|last| last.creation_order() < newest.creation_order())
            && !target.contains(&newest.entry.path).await?
        {
            let Entry { name, path, .. } = &newest.entry;
            let lost = format!(
                "the backup {name} is missing: {path} no longer exists. Recover that file, or make a new backup"
            );
            self.damaged.push((newest.entry, BackupError::Negative(lost)));
        }
        Ok(self)
    }

    /// Replaces the target's cache. The caller holds the target's lock.
    pub(super) async fn store_cache(&self, target: &Target) -> Result<()> {
        let json = serde_json::to_string(&self.backups).expect("text and numbers");
        let checksum = crc32c::crc32c(json.as_bytes());
        target.put(CACHE, format!("{json}\n{checksum:08x}").into_bytes()).await
    }

    /// Fails if a document cannot be read.
    pub(super) fn check_readable(&self) -> Result<()> {
        self.damaged.first().map_or(Ok(()), |(_, damage)| Err(damage.clone()))
    }

    /// The backups of a cluster, oldest first.
    pub(super) fn of_cluster(&self, cluster: &str) -> impl DoubleEndedIterator<Item = &Summary> {
        self.backups.iter().filter(move |backup| backup.cluster == cluster)
    }

    /// Keeps only the clusters whose ID begins with `prefix`.
    pub fn retain_cluster(&mut self, prefix: &str) -> Result<()> {
        self.backups.retain(|backup| backup.cluster.starts_with(prefix));
        if self.backups.is_empty() {
            self.check_readable()?;
            let what = format!(
                "there is no backup of cluster {prefix} here; `annulus backup list` shows the clusters"
            );
            return Err(BackupError::Negative(what));
        }
        Ok(())
    }

    /// The newest backup.
    ///
    /// # Errors
    /// There is none, it is damaged, or the backups belong to several clusters.
    pub fn newest(&self) -> Result<&Summary> {
        let Some(newest) = self.backups.last() else {
            self.check_readable()?;
            return Err(BackupError::Negative("the target contains no backup".to_owned()));
        };
        if let Some((_, damage)) = self.damaged.iter().rfind(|(it, _)| it.name >= newest.entry.name)
        {
            let advice =
                format!("to use the newest intact backup, add `--backup {}`", newest.entry.name);
            return Err(damage.clone().with_advice(&advice));
        }
        let mut by_cluster: Vec<(&Summary, Directories)> = Vec::new();
        for backup in &self.backups {
            let last = by_cluster.iter_mut().rfind(|(it, _)| it.cluster == backup.cluster);
            // After two losses, a backup may share no directory with the one that was kept from before the first.
            let follows = |(it, known): &(&Summary, Directories)| {
                backup.losses.iter().any(|loss| loss.backup == it.entry.name)
                    || !backup.directories.is_other_cluster(&it.directories)
                    || !backup.directories.is_other_cluster(known)
                    || (backup.transferred_us <= Some(it.begun_us)
                        && backup.directories.were_absent_from(
                            &it.directories,
                            &it.missing_nodes,
                            it.begun_us,
                        ))
            };
            match last.filter(|it| follows(it)) {
                Some(last) => *last = (backup, backup.directories_after(Some(&last.1))),
                None => by_cluster.push((backup, backup.directories_after(None))),
            }
        }
        if by_cluster.len() == 1 {
            return Ok(newest);
        }
        let choices = by_cluster.iter().map(|(it, _)| {
            format!(
                "{} (cluster {}, {})",
                it.entry.name,
                short_id(&it.cluster),
                Size(it.bytes).rounded()
            )
        });
        Err(BackupError::Usage(format!(
            "cannot choose a backup: the target contains backups of {} clusters. Add --backup NAME; the newest \
             of each cluster are {}",
            by_cluster.len(),
            choices.collect::<Vec<_>>().join(" and ")
        )))
    }
}

/// The backup of this name. Without a name it is the newest, unless the target contains backups of several clusters.
pub(super) async fn find(target: &Target, name: Option<&str>) -> Result<Backup> {
    let Some(name) = name else {
        return manifest::load(target, &Catalog::default().read(target).await?.newest()?.entry)
            .await;
    };
    manifest::load(target, &manifest::find_entry(target, name).await?).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{open_target, run};

    #[test]
    fn cache_hides_neither_new_nor_deleted_backups_and_is_ignored_if_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let target = open_target(dir.path(), false);
        let store = async |day: u64| {
            let mut backup = Backup::new(format!("2026-01-0{day}T00-00-00Z"));
            backup.sequence = Some(day);
            backup.store(&target, BACKUPS).await.unwrap();
        };
        let read = async || Catalog::default().read(&target).await.unwrap();
        let days = async || Vec::from_iter(read().await.backups.iter().map(|it| it.sequence));
        run(async {
            for day in 1..=3 {
                store(day).await;
            }
            let listing = read().await;
            listing.store_cache(&target).await.unwrap();
            store(4).await;
            target.delete(&listing.backups[0].entry.path).await.unwrap();
            target.put(&listing.backups[1].entry.path, vec![1]).await.unwrap();
            assert_eq!(days().await, [2, 3, 4]);
            assert_eq!(Catalog::read_checked(&target).await.unwrap().damaged.len(), 1);
            let cache = String::from_utf8(target.get(CACHE).await.unwrap().unwrap()).unwrap();
            let altered = cache.replace("\"sequence\":3", "\"sequence\":9");
            target.put(CACHE, altered.into_bytes()).await.unwrap();
            assert_eq!(days().await, [3, 4]);
        });
    }

    #[test]
    fn lost_newest_document_is_reported_unless_its_backup_was_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let target = open_target(dir.path(), false);
        let name = |day: u64| format!("2026-01-0{day}T00-00-00Z");
        let back_up = async |day| {
            let mut backup = Backup::new(name(day));
            backup.sequence = Some(day);
            backup.store(&target, BACKUPS).await.unwrap();
            Catalog::default().read(&target).await.unwrap().store_cache(&target).await.unwrap();
        };
        let newest = async || manifest::find(&target, None).await.map(|backup| backup.name);
        run(async {
            back_up(1).await;
            back_up(2).await;
            target
                .delete(&manifest::find_entry(&target, &name(2)).await.unwrap().path)
                .await
                .unwrap();
            let refusal = newest().await.unwrap_err().to_string();
            assert!(refusal.contains("is missing") && refusal.contains(&name(1)), "{refusal}");
            assert_eq!(Catalog::read_checked(&target).await.unwrap().damaged.len(), 1);
            back_up(3).await;
            assert_eq!(newest().await, Ok(name(3)));
            crate::delete::delete(&target, &name(3)).await.unwrap();
            assert_eq!(newest().await, Ok(name(1)));
        });
    }

    #[test]
    fn newest_backup_is_chosen_by_creation_order_not_clocks() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), None, false).unwrap();
        let store = async |name: &str, cluster: &str, moment, sequence| {
            let mut backup = Backup::new(name.to_owned());
            (backup.cluster, backup.moment, backup.sequence) =
                (cluster.to_owned(), moment, sequence);
            backup.store(&target, BACKUPS).await.unwrap();
        };
        let newest = async || manifest::find(&target, None).await.map(|backup| backup.name);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            target.put("backups/report.20260101.json", b"{}".to_vec()).await.unwrap();
            store("2999-01-01T00-00-00Z", "a", 1, None).await;
            store("2026-01-01T00-00-00Z", "a", 2, None).await;
            assert_eq!(newest().await.unwrap(), "2026-01-01T00-00-00Z");
            store("2998-01-01T00-00-00Z", "a", 99, Some(1)).await;
            store("2026-01-02T00-00-00Z", "a", 3, Some(2)).await;
            assert_eq!(newest().await.unwrap(), "2026-01-02T00-00-00Z");
            store("2026-01-03T00-00-00Z", "b", 4, Some(3)).await;
            let refusal = newest().await.unwrap_err().to_string();
            assert!(refusal.contains("2026-01-02T00-00-00Z (cluster a"), "{refusal}");
            target.put("backups/2026-01-04T00-00-00Z.00000000.json", vec![1]).await.unwrap();
            assert!(newest().await.unwrap_err().to_string().contains("is damaged"));
        });
    }
}

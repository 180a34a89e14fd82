//! Deletes expired backups, the archive before the oldest backup, and what failed attempts have left.
//!
//! The object `ANNULUS-PENDING` lists the objects that may exist although no document names them. A backup adds objects to it
//! before it writes them, and retention adds the objects of a document before it deletes the document. An interrupted
//! run therefore continues after the next backup.
//!
//! Deleting objects requires a *sweep*, which reads all remaining documents. The more backups are kept, the less often
//! a sweep runs, so that the average cost of a backup does not depend on their number.
//!
//! Invariant: an object is deleted only if this cluster has listed it there, its path is one that Annulus generates, and
//! no remaining document of any cluster names it. A damaged document may name any object, so no object is deleted
//! until the operator has restored or deleted that document. The caller holds the target's lock.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use annulus_engine::model::{Timestamp, WallMicros};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use super::catalog::{CACHE, Listing, Summary};
use super::cluster::{micros, short_id};
use super::copy::PARTIAL;
use super::manifest::{self, ARCHIVE, BACKUPS, Backup, Entry};
use super::target::Target;
use super::{BackupError, Result};

const PENDING: &str = "ANNULUS-PENDING";
/// Concurrent requests to the target. An archive may have a hundred thousand documents.
const REQUESTS_MAX: usize = 16;
/// Number of damaged documents that a warning names.
const DAMAGED_SHOWN_MAX: usize = 5;
/// A sweep is due when the backups since the last one, times this, reach the number of kept backups.
const BACKUPS_PER_SWEEP: usize = 16;
/// A pause between two backups is taken for a wrong clock or an outage if it is longer than this,
const UNUSUAL_PAUSE_MIN: Duration = Duration::from_secs(3600);
/// and this many times as long as every other pause.
const UNUSUAL_PAUSE_FACTOR: u64 = 4;

#[derive(Serialize, Deserialize)]
struct Pending {
    cluster: String,
    objects: BTreeSet<String>,
    /// Backups that were made since the last sweep.
    #[serde(default)]
    unswept: usize,
}

/// What retention has done.
#[derive(Default)]
pub(super) struct Removal {
    /// Number of backups that were deleted.
    pub(super) backups: usize,
    /// Why some files stay that should have been deleted.
    pub(super) warning: Option<String>,
    /// Paths of the damaged documents that prevent deletions.
    damaged: BTreeSet<String>,
}

/// Records objects before a backup writes them.
pub(super) async fn announce(target: &Target, cluster: &str, objects: Vec<String>) -> Result<()> {
    let mut pending = Pending::load(target, cluster).await?;
    pending.objects.extend(objects);
    pending.store(target).await
}

/// Applies retention after `newest` was stored. `listing` includes it.
pub(super) async fn apply(
    target: &Target,
    listing: &Listing,
    newest: &Backup,
    keep: Option<Duration>,
) -> Result<Removal> {
    let cluster = newest.cluster.as_str();
    let since_us = super::marker::owned_since(target).await?;
    let own: Vec<&Summary> =
        listing.of_cluster(cluster).filter(|backup| backup.begun_us >= since_us).collect();
    let begun_us: Vec<u64> = own.iter().map(|backup| backup.begun_us).collect();
    let expired = expired(&begun_us, keep.map_or(u64::MAX, micros));
    let (mut old_backups, mut oldest_moment) = (Vec::new(), newest.moment);
    let mut pending = Pending::load(target, cluster).await?;
    let mut removal = Removal::default();
    for (backup, is_expired) in own.iter().zip(expired) {
        if is_expired {
            if let Some(document) = load_intact(target, &backup.entry).await? {
                pending.add(&document);
                old_backups.push(backup.entry.path.clone());
                continue;
            }
            // The objects of this backup are unknown, so it stays, together with its archive.
            removal.note_damage(target, &backup.entry).await?;
        }
        oldest_moment = oldest_moment.min(backup.moment);
    }
    let is_sole_cluster = own.len() == listing.backups.len();
    let old_links = old_archive(
        target,
        &mut pending,
        Timestamp::new(WallMicros(since_us), 0).0..oldest_moment,
        is_sole_cluster,
    )
    .await?;
    pending.store(target).await?;

    removal.backups = removal.delete_documents(target, BACKUPS, &old_backups).await?;
    // The archive of a backup that could not be deleted stays too.
    if removal.backups == old_backups.len() {
        removal.delete_documents(target, ARCHIVE, &old_links).await?;
    }
    pending.objects.retain(|object| is_own_path(object, cluster));
    for object in pending.objects.iter().map(String::as_str).chain([PENDING, PARTIAL, CACHE]) {
        target.delete_staged(object).await?;
    }
    newest.files().for_each(|file| _ = pending.objects.remove(&file.object));
    pending.unswept = pending.unswept.saturating_add(1);
    let kept = listing.backups.len() - removal.backups;
    if pending.objects.is_empty() || pending.unswept >= kept.div_ceil(BACKUPS_PER_SWEEP) {
        removal.sweep(target, pending, newest, oldest_moment).await?;
    } else {
        pending.store(target).await?;
    }
    if !removal.damaged.is_empty() {
        removal.warning = Some(damage_warning(target, &removal.damaged));
    }
    Ok(removal)
}

fn damage_warning(target: &Target, paths: &BTreeSet<String>) -> String {
    let shown = paths.iter().take(DAMAGED_SHOWN_MAX).map(|path| format!("{target}/{path}"));
    let mut list = shown.collect::<Vec<_>>().join(", ");
    if paths.len() > DAMAGED_SHOWN_MAX {
        list += &format!(" and {} more", paths.len() - DAMAGED_SHOWN_MAX);
    }
    format!(
        "a damaged manifest may refer to any data file, so all data files are kept. Restore each \
         damaged manifest from a copy, or delete it to discard what it describes; later backups \
         then delete old files again. Damaged: {list}"
    )
}

/// Which backups have expired, given their times in the order of their creation. The last one never has.
///
/// One wrong clock reading must not expire the whole history. Therefore a backup counts as no younger than its successors,
/// and an unusually long pause between two backups does not count towards the age of those before it.
fn expired(begun_us: &[u64], keep_us: u64) -> Vec<bool> {
    let Some(&now_us) = begun_us.last() else { return Vec::new() };
    // From the newest backup to the oldest: the time until the next one.
    let mut later_us = now_us;
    let pauses = begun_us.iter().rev().map(|&begun_us| {
        let pause_us = later_us.saturating_sub(begun_us);
        later_us -= pause_us;
        pause_us
    });
    let mut pauses: Vec<u64> = pauses.collect();
    let mut sorted = pauses.clone();
    sorted.sort_unstable();
    let usual_max = |other_us: Option<&u64>| {
        let other_us = other_us.copied().unwrap_or(0);
        micros(UNUSUAL_PAUSE_MIN).max(other_us.saturating_mul(UNUSUAL_PAUSE_FACTOR))
    };
    // The latest pause is also compared with its predecessor, so that an earlier outage cannot hide a clock step.
    let latest_max = usual_max(pauses.iter().skip(2).find(|pause_us| **pause_us > 0));
    let any_max = usual_max(sorted.iter().nth_back(1));
    for (index, pause_us) in pauses.iter_mut().enumerate() {
        if *pause_us > any_max || (index == 1 && *pause_us > latest_max) {
            *pause_us = 0;
        }
    }
    let mut age_us = 0;
    let expired = pauses.iter().zip(begun_us.iter().rev()).map(|(pause_us, &begun_us)| {
        age_us += pause_us;
        age_us > keep_us
            && now_us.checked_sub(begun_us).is_none_or(|by_own_time| by_own_time > keep_us)
    });
    let mut expired: Vec<bool> = expired.collect();
    expired.reverse();
    expired
}

/// The paths of this cluster's archive documents that end within `moments`. Their objects are added to `pending`.
/// The last of them stays: it may name the tail that is still open.
async fn old_archive(
    target: &Target,
    pending: &mut Pending,
    moments: Range<u64>,
    is_sole_cluster: bool,
) -> Result<Vec<String>> {
    let mut entries = manifest::list(target, ARCHIVE).await?;
    entries.retain(|entry| entry.moment().is_some_and(|end| moments.contains(&end)));
    let (mut old, mut last) = (Vec::new(), None);
    let mut documents = std::pin::pin!(load_each(target, &entries));
    while let Some((entry, document)) = documents.try_next().await? {
        let Some(document) = document else { continue };
        // Earlier releases left the cluster out of documents without files.
        let is_unnamed = document.cluster.is_empty() && document.files().next().is_none();
        if (document.cluster == pending.cluster || (is_unnamed && is_sole_cluster))
            && let Some((entry, document)) = last.replace((entry, document))
        {
            pending.add(&document);
            old.push(entry.path.clone());
        }
    }
    Ok(old)
}

/// The documents in order; `None` for one that is damaged or was deleted meanwhile.
fn load_each<'a>(
    target: &'a Target,
    entries: &'a [Entry],
) -> impl Stream<Item = Result<(&'a Entry, Option<Backup>)>> {
    let load = move |entry| async move { Ok((entry, load_intact(target, entry).await?)) };
    stream::iter(entries).map(load).buffered(REQUESTS_MAX)
}

/// `None` if the document is damaged or was deleted meanwhile.
async fn load_intact(target: &Target, entry: &Entry) -> Result<Option<Backup>> {
    match manifest::load(target, entry).await {
        Err(BackupError::Negative(_)) => Ok(None),
        loaded => loaded.map(Some),
    }
}

impl Removal {
    /// Records a document that cannot be read, unless it no longer exists.
    async fn note_damage(&mut self, target: &Target, entry: &Entry) -> Result<()> {
        if target.contains(&entry.path).await? {
            self.damaged.insert(entry.path.clone());
        }
        Ok(())
    }

    /// Returns how many were deleted.
    async fn delete<'a>(
        &mut self,
        target: &Target,
        paths: impl IntoIterator<Item = &'a String>,
    ) -> Result<usize> {
        let deletions = stream::iter(paths).map(|path| target.delete(path));
        let (mut deletions, mut count) = (std::pin::pin!(deletions.buffered(REQUESTS_MAX)), 0);
        while let Some(deleted) = deletions.next().await {
            match deleted {
                Ok(()) => count += 1,
                Err(BackupError::Negative(why)) => self.warning = Some(why),
                Err(error) => return Err(error),
            }
        }
        Ok(count)
    }

    async fn delete_documents(
        &mut self,
        target: &Target,
        dir: &str,
        paths: &[String],
    ) -> Result<usize> {
        let count = self.delete(target, paths).await?;
        // After a power failure, no document may reappear without its objects.
        if count > 0 {
            target.sync(dir).await?;
        }
        Ok(count)
    }

    /// Deletes the pending objects that no document names.
    async fn sweep(
        &mut self,
        target: &Target,
        pending: Pending,
        newest: &Backup,
        oldest_moment: u64,
    ) -> Result<()> {
        let Pending { cluster, mut objects, .. } = pending;
        for dir in [BACKUPS, ARCHIVE] {
            if objects.is_empty() {
                break;
            }
            let entries = manifest::list(target, dir).await?;
            let mut documents = std::pin::pin!(load_each(target, &entries));
            while let Some((entry, document)) = documents.try_next().await? {
                for file in document.iter().flat_map(Backup::files) {
                    objects.remove(&file.object);
                }
                let is_needed = entry.started_at().is_some()
                    || entry.moment().is_some_and(|end| end >= oldest_moment);
                if document.is_none() && is_needed {
                    self.note_damage(target, entry).await?;
                }
            }
        }
        let is_uncertain = !self.damaged.is_empty();
        // A damaged document may name any object. A node that missed this backup may still have its tables, and the
        // archiver, which takes no lock, may be writing a document that names them.
        let tables_of = |node| format!("tables/{}/n{node}-", short_id(&cluster));
        let missing: Vec<String> = newest.missing_nodes.iter().map(tables_of).collect();
        let (objects, unused): (BTreeSet<String>, _) = objects
            .into_iter()
            .partition(|object| is_uncertain || missing.iter().any(|it| object.starts_with(it)));
        self.delete(target, &unused).await?;
        match objects.is_empty() {
            true => target.delete(PENDING).await,
            false => Pending { cluster, objects, unswept: 0 }.store(target).await,
        }
    }
}

/// Whether the path is one that this cluster's backups or archive generate.
fn is_own_path(path: &str, cluster: &str) -> bool {
    let is_plain = |part: &&str| {
        !part.is_empty()
            && !part.starts_with('.')
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };
    let parts: Vec<&str> = path.split('/').collect();
    parts.iter().all(is_plain)
        && match parts[..] {
            ["tables", owner, _, file] => owner == short_id(cluster) && file.ends_with(".sst"),
            ["tails", _, _, ..] => true,
            ["logs", name, _, ..] => {
                name.starts_with(|it: char| it.is_ascii_hexdigit()) && path.ends_with(".gz")
            }
            _ => false,
        }
}

impl Pending {
    /// The list of a previous owner is ignored, so its objects stay.
    async fn load(target: &Target, cluster: &str) -> Result<Pending> {
        let bytes = match target.get(PENDING).await {
            Err(BackupError::Negative(_)) => None,
            bytes => bytes?,
        };
        let stored = bytes.and_then(|bytes| serde_json::from_slice::<Pending>(&bytes).ok());
        let empty =
            || Pending { cluster: cluster.to_owned(), objects: BTreeSet::new(), unswept: 0 };
        Ok(stored.filter(|it| it.cluster == cluster).unwrap_or_else(empty))
    }

    fn add(&mut self, document: &Backup) {
        self.objects.extend(document.files().map(|file| file.object.clone()));
    }

    async fn store(&self, target: &Target) -> Result<()> {
        target.put(PENDING, serde_json::to_vec(self).expect("text")).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Catalog;
    use crate::manifest::{StoredFile, StoredShard};
    use crate::testing::{open_target, run};

    const HOUR_US: u64 = 3_600_000_000;
    const YEAR: u64 = 365 * 24;

    /// The times of the backups that stay, in hours.
    fn kept(hours: &[u64], keep_hours: u64) -> Vec<u64> {
        let begun_us: Vec<u64> = hours.iter().map(|hour| hour * HOUR_US).collect();
        let expired = expired(&begun_us, keep_hours * HOUR_US);
        hours
            .iter()
            .zip(expired)
            .filter(|(_, is_expired)| !is_expired)
            .map(|(hour, _)| *hour)
            .collect()
    }

    #[test]
    fn backups_expire_by_age_except_the_newest() {
        assert_eq!(kept(&[0, 6, 12, 18, 24], 12), [12, 18, 24]);
        assert_eq!(kept(&[0, 24, 48], 0), [48]);
        assert_eq!(kept(&[0, 1, 2, 26, 50], 30), [26, 50]);
        assert_eq!(kept(&[5], 0), [5]);
    }

    #[test]
    fn clock_step_does_not_expire_the_history() {
        assert_eq!(kept(&[0, YEAR], 12), [0, YEAR]);
        assert_eq!(kept(&[0, 6, 12, YEAR], 12), [0, 6, 12, YEAR]);
        // The clock stays ahead: the history expires at the usual pace.
        assert_eq!(kept(&[0, 6, 12, YEAR, YEAR + 6], 12), [6, 12, YEAR, YEAR + 6]);
        // The clock is corrected: the backup from the future expires with its successor.
        assert_eq!(kept(&[0, YEAR, 12, 18], 12), [YEAR, 12, 18]);
        assert_eq!(kept(&[YEAR, 12, 18, 24, 30], 12), [18, 24, 30]);
        // An outage preceded the step.
        assert_eq!(kept(&[0, 720, 726, 2000], 12), [720, 726, 2000]);
        // The clock was behind once.
        assert_eq!(kept(&[YEAR, 0, YEAR + 12], 12), [YEAR, 0, YEAR + 12]);
    }

    /// Stores a document and its objects.
    async fn store(
        target: &Target,
        dir: &str,
        cluster: &str,
        second: u64,
        objects: &[&str],
    ) -> Backup {
        let name = match dir {
            BACKUPS => format!("2026-01-01T00-00-{second:02}Z"),
            _ => format!("{second:016x}"),
        };
        let (mut document, mut files) = (Backup::new(name), Vec::new());
        for &object in objects {
            target.put(object, vec![1]).await.unwrap();
            files.push(StoredFile {
                name: "table/1.sst".to_owned(),
                object: object.to_owned(),
                size: 1,
                crc32c: 0,
            });
        }
        document.shards = vec![StoredShard { node: 1, files, ..StoredShard::default() }];
        (document.cluster, document.moment) = (cluster.to_owned(), second);
        (document.sequence, document.begun_us) = (Some(second), Some(second * 1_000_000));
        document.store(target, dir).await.unwrap();
        document
    }

    #[test]
    fn sweeps_become_rarer_as_more_backups_are_kept() {
        for (kept, expected_sweeps) in [(4, 6), (40, 2)] {
            let dir = tempfile::tempdir().unwrap();
            let target = open_target(dir.path(), false);
            let object = |second: u64| format!("tables/a/n1-s0-0/{second}.sst");
            let mut sweeps = 0;
            run(async {
                for second in 0..kept + 6 {
                    let newest = store(&target, BACKUPS, "a", second, &[&object(second)]).await;
                    if second < kept {
                        continue;
                    }
                    let listing = Catalog::default().read(&target).await.unwrap();
                    let keep = Some(Duration::from_secs(kept - 1));
                    assert_eq!(apply(&target, &listing, &newest, keep).await.unwrap().backups, 1);
                    sweeps += u32::from(!target.contains(&object(second - kept)).await.unwrap());
                }
                assert_eq!(target.list("tables").await.unwrap().len() as u64, kept);
            });
            assert_eq!(sweeps, expected_sweeps);
        }
    }

    #[test]
    fn damaged_expired_manifest_keeps_all_objects_until_the_advice_is_followed() {
        for (is_encrypted, is_restored) in
            [(false, false), (false, true), (true, false), (true, true)]
        {
            let dir = tempfile::tempdir().unwrap();
            let target = open_target(dir.path(), is_encrypted);
            let object = |second: u64| format!("tables/a/n1-s0-0/{second}.sst");
            run(async {
                store(&target, BACKUPS, "a", 1, &[&object(1)]).await;
                store(&target, BACKUPS, "a", 2, &[&object(2)]).await;
                for second in [3, 4] {
                    store(&target, ARCHIVE, "a", second, &[]).await;
                }
                let newest = store(&target, BACKUPS, "a", 20, &[&object(20)]).await;
                let listing = Catalog::default().read(&target).await.unwrap();
                listing.store_cache(&target).await.unwrap();
                let path = dir.path().join("target").join(&listing.backups[0].entry.path);
                let intact = std::fs::read(&path).unwrap();
                std::fs::write(&path, &intact[..intact.len() - 1]).unwrap();
                let retain = async || {
                    let listing = Catalog::default().read(&target).await.unwrap();
                    apply(&target, &listing, &newest, Some(Duration::from_secs(5))).await.unwrap()
                };
                let count = async |dir| target.list(dir).await.unwrap().len();

                let warning = retain().await.warning.unwrap();
                assert!(warning.ends_with(path.to_str().unwrap()), "{warning}");
                assert_eq!(
                    (count(BACKUPS).await, count(ARCHIVE).await, count("tables").await),
                    (2, 2, 3)
                );

                match is_restored {
                    true => std::fs::write(&path, &intact).unwrap(),
                    false => std::fs::remove_file(&path).unwrap(),
                }
                assert_eq!(retain().await.warning, None);
                assert_eq!((count(BACKUPS).await, count(ARCHIVE).await), (1, 1));
                // Only the restored manifest shows that the first table belongs to this cluster's backups.
                assert_eq!(target.contains(&object(1)).await.unwrap(), !is_restored);
                assert!(!target.contains(&object(2)).await.unwrap());
                assert!(target.contains(&object(20)).await.unwrap());
            });
        }
    }

    #[test]
    fn retention_deletes_only_own_unreferenced_objects() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), None, false).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let [old, shared, archived, of_both, unfinished] =
                ["old", "shared", "archived", "both", "unfinished"]
                    .map(|name| format!("tables/a/n1-s0-0/{name}.sst"));
            let foreign =
                ["logs/web/access.log.gz", "tables/customers.csv", "tables/b/n1-s0-0/1.sst"];
            store(&target, BACKUPS, "b", 1, &[&of_both]).await;
            store(&target, ARCHIVE, "b", 2, &["tails/2/n1-s0/1.gz"]).await;
            store(
                &target,
                BACKUPS,
                "a",
                10,
                &[&[&*old, &shared, &archived, &of_both], &foreign[..]].concat(),
            )
            .await;
            store(&target, ARCHIVE, "a", 11, &["tails/11/n1-s0/1.gz"]).await;
            store(&target, ARCHIVE, "a", 12, &["tails/12/n1-s0/1.gz"]).await;
            store(&target, BACKUPS, "a", 20, &[&shared]).await;
            store(&target, ARCHIVE, "a", 21, &[&archived]).await;
            announce(&target, "a", vec![unfinished.clone()]).await.unwrap();
            let staged = dir.path().join(format!("{unfinished}#1"));
            std::fs::write(&staged, [1]).unwrap();
            let newest = store(&target, BACKUPS, "a", 22, &[]).await;
            let run = async || {
                let listing = Catalog::default().read(&target).await.unwrap();
                apply(&target, &listing, &newest, Some(Duration::from_secs(5))).await
            };

            // A directory in place of an object interrupts the first run after the documents are deleted.
            let obstacle = dir.path().join(&old);
            std::fs::remove_file(&obstacle).unwrap();
            std::fs::create_dir(&obstacle).unwrap();
            assert!(run().await.is_err());
            assert_eq!(manifest::list(&target, BACKUPS).await.unwrap().len(), 3);
            std::fs::remove_dir(&obstacle).unwrap();
            target.put(&old, vec![1]).await.unwrap();
            assert_eq!(run().await.unwrap().backups, 0);

            let exists = |path: &str| dir.path().join(path).exists();
            assert!(!exists(&old) && !exists("tails/11") && !exists(PENDING) && !staged.exists());
            for path in
                [&*shared, &archived, &of_both, "tails/2", "tails/12"].into_iter().chain(foreign)
            {
                assert!(exists(path), "{path}");
            }
            assert_eq!(manifest::list(&target, ARCHIVE).await.unwrap().len(), 3);
        });
    }
}

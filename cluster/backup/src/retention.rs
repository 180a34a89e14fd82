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
//! no remaining document of any cluster names it. An object that a damaged document may name stays too
//! (`damage.rs`). The caller holds the target's lock.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_engine::model::{Timestamp, WallMicros};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use super::catalog::{CACHE, Catalog, Listing, Summary};
use super::cluster::{micros, short_id};
use super::completeness::{DamageOnset, damage_onsets, irreplaceable, loss_onsets};
use super::damage::{Damage, HELD};
use super::expiry::expired;
use super::manifest::{self, ARCHIVE, BACKUPS, Backup, Entry, PARTIAL, load_intact};
use super::reuse::CHECKED;
use super::target::Target;
use super::{BackupError, Result, user_history};

const PENDING: &str = "ANNULUS-PENDING";
/// Concurrent requests to the target. An archive may have a hundred thousand documents.
const REQUESTS_MAX: usize = 16;
/// A sweep is due when the backups since the last one, times this, reach the number of kept backups.
const BACKUPS_PER_SWEEP: usize = 16;
/// How far the name of a backup may be ahead of its time.
const NAME_LEAD_MAX: Duration = Duration::from_secs(3600);

#[derive(Default, Serialize, Deserialize)]
struct Pending {
    cluster: String,
    objects: BTreeSet<String>,
    /// Objects of backups that the operator has deleted, which may be those of a previous owner.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    discarded: BTreeSet<String>,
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
    /// Number of objects that were deleted.
    objects: usize,
    damage: Damage,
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
    let since_us = super::marker::owned_since(target, newest).await?;
    let own: Vec<&Summary> =
        listing.of_cluster(cluster).filter(|backup| backup.begun_us >= since_us).collect();
    let (expired, warning) = choose_expired(&own, keep);
    let (mut old_backups, mut oldest_moment) = (Vec::new(), newest.moment);
    let mut pending = Pending::load(target, cluster).await?;
    let mut removal = Removal { warning, ..Removal::default() };
    // A damaged backup stays, together with its archive.
    for (entry, _) in &listing.damaged {
        removal.damage.note(target, entry).await?;
        oldest_moment = oldest_moment.min(earliest_moment(entry));
    }
    for (backup, is_expired) in own.iter().zip(expired) {
        if is_expired {
            if let Some(document) = load_intact(target, &backup.entry).await? {
                pending.add(&document);
                old_backups.push(backup.entry.path.clone());
                continue;
            }
            removal.damage.note(target, &backup.entry).await?;
        }
        oldest_moment = oldest_moment.min(backup.moment);
    }
    let is_sole_cluster = own.len() == listing.backups.len() && listing.damaged.is_empty();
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
        let times_us = since_us..Timestamp(oldest_moment).wall().0;
        removal.delete(target, &user_history::expired(target, cluster, times_us).await?).await?;
    }
    pending.objects.retain(|object| is_own_path(object, cluster));
    let lists = [PENDING, PARTIAL, CACHE, CHECKED, HELD];
    for object in pending.objects.iter().map(String::as_str).chain(lists) {
        target.delete_staged(object).await?;
    }
    newest.files().for_each(|file| _ = pending.objects.remove(&file.object));
    pending.unswept = pending.unswept.saturating_add(1);
    let kept = listing.backups.len() - removal.backups;
    if pending.is_empty() || pending.unswept >= kept.div_ceil(BACKUPS_PER_SWEEP) {
        let missing_nodes = &newest.missing_nodes;
        let objects = &pending.objects | &pending.discarded;
        let kept = removal.sweep(target, objects, (cluster, missing_nodes), oldest_moment).await?;
        pending.objects.retain(|object| kept.contains(object));
        pending.discarded.retain(|object| kept.contains(object));
        pending.unswept = 0;
    }
    pending.store_or_delete(target).await?;
    removal.warning = removal.damage.warning(target).or(removal.warning);
    Ok(removal)
}

/// Which of a cluster's backups, oldest first, may be deleted, and why an old one stays until the operator deletes it.
pub(super) fn choose_expired(
    own: &[&Summary],
    keep: Option<Duration>,
) -> (Vec<bool>, Option<String>) {
    let begun_us: Vec<u64> = own.iter().map(|backup| backup.begun_us).collect();
    let (mut expired, mut warning) = (expired(&begun_us, keep.map_or(u64::MAX, micros)), None);
    let incomplete = Vec::from_iter(own.iter().map(|it| &it.incomplete[..]));
    irreplaceable(&incomplete).into_iter().for_each(|index| expired[index] = false);
    // The warning names the oldest, whose backup has the most keys.
    for loss in own.last().iter().flat_map(|newest| &newest.losses).rev() {
        let index = own.iter().position(|it| it.entry.name == loss.backup);
        if index.is_some_and(|index| std::mem::take(&mut expired[index])) {
            warning = Some(kept_until_deleted(&loss.describe()));
        }
    }
    let damaged = Vec::from_iter(own.iter().map(|it| &it.damaged[..]));
    let loss_epochs = Vec::from_iter(own.iter().map(|it| &it.loss_epochs));
    let mut onsets = damage_onsets(&incomplete, &damaged);
    onsets.extend(loss_onsets(&incomplete, &damaged, &loss_epochs));
    for DamageOnset { intact, first_damaged } in onsets {
        // Without it, the next run would not know why the intact backup is kept.
        expired[first_damaged] = false;
        // The damage may be older than a backup that was not checked.
        if !own[intact].is_checked {
            expired[..intact].fill(false);
        }
        if std::mem::take(&mut expired[intact]) {
            let name = &own[intact].entry.name;
            let reason = format!("nodes had damaged data or lost drives after the backup {name}");
            warning.get_or_insert(kept_until_deleted(&reason));
        }
    }
    (expired, warning)
}

fn kept_until_deleted(reason: &str) -> String {
    format!(
        "{reason}, so that backup and the later archive are kept. Restore what you need, and then delete it with \
         `annulus backup delete`"
    )
}

/// Deletes a backup, and those of its `objects` that nothing else needs. `owner` is the cluster that owns the target.
/// Returns the number of deleted objects, and why others stay.
pub(super) async fn discard(
    target: &Target,
    owner: &str,
    entry: &Entry,
    objects: BTreeSet<String>,
) -> Result<(usize, Option<String>)> {
    let mut pending = Pending::load(target, owner).await?;
    pending.discarded.extend(objects);
    pending.store(target).await?;
    // The cache would show the backup as lost. The next backup writes it again.
    target.delete(CACHE).await?;
    target.delete(&entry.path).await?;
    let mut removal = Removal::default();
    let sweep = async {
        target.sync(BACKUPS).await?;
        let listing = Catalog::default().read(target).await?;
        let newest = match listing.of_cluster(owner).next_back() {
            Some(newest) => load_intact(target, &newest.entry).await?,
            None => None,
        };
        let missing_nodes = newest.map(|newest| newest.missing_nodes).unwrap_or_default();
        let oldest_moment = listing.backups.iter().map(|it| it.moment).min().unwrap_or(0);
        let objects = std::mem::take(&mut pending.discarded);
        pending.discarded =
            removal.sweep(target, objects, (owner, &missing_nodes), oldest_moment).await?;
        pending.store_or_delete(target).await
    };
    sweep.await.map_err(|error| {
        BackupError::Failed(format!(
            "the backup {} is deleted, but not all its files: {error}. Later backups delete the rest",
            entry.name
        ))
    })?;
    Ok((removal.objects, removal.damage.warning(target).or(removal.warning)))
}

/// A lower bound of the moment of a backup, without reading its document.
pub(super) fn earliest_moment(entry: &Entry) -> u64 {
    let named = entry.started_at().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let unix_us = named.map_or(0, |named| micros(named.saturating_sub(NAME_LEAD_MAX)));
    Timestamp::new(WallMicros(unix_us.saturating_sub(EPOCH_UNIX_MICROS)), 0).0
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

impl Removal {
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

    /// Deletes the objects that no document names, and returns those that must wait. `missing_nodes` are those of the
    /// cluster's newest backup.
    async fn sweep(
        &mut self,
        target: &Target,
        mut objects: BTreeSet<String>,
        (cluster, missing_nodes): (&str, &[u32]),
        oldest_moment: u64,
    ) -> Result<BTreeSet<String>> {
        for dir in [BACKUPS, ARCHIVE] {
            if objects.is_empty() {
                return Ok(objects);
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
                    self.damage.note(target, entry).await?;
                }
            }
        }
        let needed = self.damage.needed(target, &objects).await?;
        // A node that missed the newest backup may still have its tables, and the archiver, which takes no lock, may be
        // writing a document that names them.
        let tables_of = |node| format!("tables/{}/n{node}-", short_id(cluster));
        let missing: Vec<String> = missing_nodes.iter().map(tables_of).collect();
        let (kept, unused): (BTreeSet<String>, _) = objects.into_iter().partition(|object| {
            needed.contains(object) || missing.iter().any(|it| object.starts_with(it))
        });
        self.objects += self.delete(target, &unused).await?;
        Ok(kept)
    }
}

/// Whether the path is one that this cluster's backups or archive generate.
pub(super) fn is_own_path(path: &str, cluster: &str) -> bool {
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
    /// The list of a previous owner is ignored, so its objects stay unless the operator has discarded them.
    async fn load(target: &Target, cluster: &str) -> Result<Pending> {
        let mut pending: Pending = target.get_hint(PENDING).await?;
        if pending.cluster != cluster {
            (pending.cluster, pending.objects) = (cluster.to_owned(), BTreeSet::new());
        }
        // Only the ID of the cluster is unknown.
        pending.discarded.retain(|it| is_own_path(it, it.split('/').nth(1).unwrap_or_default()));
        Ok(pending)
    }

    fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.discarded.is_empty()
    }

    async fn store_or_delete(&self, target: &Target) -> Result<()> {
        if self.is_empty() { target.delete(PENDING).await } else { self.store(target).await }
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
    use crate::testing::{open_target, run, store_document as store};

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
    fn damage_after_an_unchecked_backup_keeps_the_earlier_ones_too() {
        let dir = tempfile::tempdir().unwrap();
        let target = open_target(dir.path(), false);
        let mut backups = run(async {
            for second in 1..=3 {
                store(&target, BACKUPS, "a", second, &["tables/a/n1-s0-0/1.sst"]).await;
            }
            Catalog::default().read(&target).await.unwrap().backups
        });
        let choose = |all: &[Summary]| choose_expired(&Vec::from_iter(all), Some(Duration::ZERO)).0;
        assert_eq!(choose(&backups), [true, true, false]);
        backups[2].damaged = vec!["orders".to_owned()];
        assert_eq!(choose(&backups), [false, false, false]);
        backups[1].is_checked = true;
        assert_eq!(choose(&backups), [true, false, false]);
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
    fn damaged_manifest_holds_only_the_objects_that_it_may_name() {
        let dir = tempfile::tempdir().unwrap();
        let target = open_target(dir.path(), false);
        let table = |second: u64| format!("tables/a/n1-s0-0/{second:02}.sst");
        let log = |second: u64| format!("logs/2026-01-01T00-00-{second:02}Z/n1-s0/1.gz");
        let paths = async |dir| {
            Vec::from_iter(target.list(dir).await.unwrap().into_iter().map(|it| it.path))
        };
        run(async {
            for second in [1, 2, 10, 20, 30] {
                let newest =
                    store(&target, BACKUPS, "a", second, &[&table(second), &log(second)]).await;
                if second == 2 {
                    target.put(&paths(BACKUPS).await[1], vec![1]).await.unwrap();
                    continue;
                }
                let listing = Catalog::default().read(&target).await.unwrap();
                let keep = Some(Duration::from_secs(5));
                let removal = apply(&target, &listing, &newest, keep).await.unwrap();
                assert_eq!(removal.warning.is_some(), second > 2);
            }
            assert_eq!(paths(BACKUPS).await.len(), 2);
            assert_eq!(paths("logs").await, [2, 30].map(log));
            // The damage was noticed after the backup of second 10.
            assert_eq!(paths("tables").await, [1, 2, 10, 30].map(table));
        });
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

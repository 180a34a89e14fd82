//! Deletes one chosen backup, and the objects that no other document names.
//!
//! Invariant: the target's lock keeps backups out, and nothing of the archive is deleted. The objects are recorded before
//! the manifest is deleted, so retention or the next deletion finishes an interrupted one.

use futures_util::future::LocalBoxFuture;
use std::collections::BTreeSet;

use super::catalog::Catalog;
use super::cluster::short_id;
use super::lock::Lock;
use super::manifest::{self, Entry};
use super::target::Target;
use super::{BackupError, Result, marker, retention};

/// The result of [`delete`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Deleted {
    /// Number of data files that were deleted.
    pub files: usize,
    /// Why some files stay that no intact backup needs.
    pub warning: Option<String>,
}

/// Deletes the backup of this name, even if its manifest is damaged.
pub fn delete<'a>(target: &'a Target, name: &'a str) -> LocalBoxFuture<'a, Result<Deleted>> {
    Box::pin(async move {
        // Nothing is written to a location that lacks the backup.
        manifest::find_entry(target, name).await?;
        // With a wrong key every manifest looks damaged. The marker or an intact manifest proves the key.
        let listing = Catalog::default().read(target).await?;
        let owner = match marker::read(target).await? {
            Some(marker) => marker.cluster,
            None => match listing.backups.last() {
                Some(backup) => backup.cluster.clone(),
                None => listing.newest()?.cluster.clone(),
            },
        };
        let lock = Lock::take(target).await?;
        lock.hold(async {
            let entry = manifest::find_entry(target, name).await?;
            let objects = match manifest::load(target, &entry).await {
                Ok(backup) => {
                    let objects = backup.files().map(|file| file.object.clone());
                    objects.filter(|it| retention::is_own_path(it, &backup.cluster)).collect()
                }
                Err(BackupError::Negative(_)) if manifest::is_damaged(target, &entry).await? => {
                    possible_objects(target, &entry, &owner).await?
                }
                Err(error) => return Err(error),
            };
            lock.check().await?;
            let (files, warning) = retention::discard(target, &owner, &entry, objects).await?;
            Ok(Deleted { files, warning })
        })
        .await
    })
}

/// The objects that a damaged manifest may have named: those with exactly the paths that a backup generates.
async fn possible_objects(
    target: &Target,
    entry: &Entry,
    cluster: &str,
) -> Result<BTreeSet<String>> {
    let mut found = target.list(&format!("logs/{}", entry.name)).await?;
    found.extend(target.list(&format!("tables/{}", short_id(cluster))).await?);
    let paths = found.into_iter().map(|it| it.path);
    Ok(paths.filter(|path| retention::is_own_path(path, cluster) && is_generated(path)).collect())
}

fn is_generated(path: &str) -> bool {
    let is_number = |text: &str| u64::from_str_radix(text, 16).is_ok();
    let is_shard = |dir: &str| {
        let ids = dir.strip_prefix('n').and_then(|ids| ids.split_once("-s"));
        ids.is_some_and(|(node, rest)| is_number(node) && rest.split('-').all(is_number))
    };
    match path.splitn(4, '/').collect::<Vec<_>>()[..] {
        ["tables", _, shard, file] => {
            is_shard(shard) && file.trim_end_matches(".sst").split('-').all(is_number)
        }
        ["logs", _, shard, file] => {
            is_shard(shard)
                && annulus_node::commands::is_file_of_backup(file.trim_end_matches(".gz"))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{ARCHIVE, BACKUPS};
    use crate::target::Key;
    use crate::testing::{open_target, run, store_document as store};

    fn table(cluster: &str, number: u32) -> String {
        format!("tables/{cluster}/n1-s0-0/{number}.sst")
    }

    async fn objects(target: &Target) -> Vec<String> {
        target.list("tables").await.unwrap().into_iter().map(|it| it.path).collect()
    }

    #[test]
    fn deletion_keeps_shared_and_foreign_objects_and_the_archive() {
        for (is_encrypted, is_damaged) in [(false, false), (false, true), (true, true)] {
            let dir = tempfile::tempdir().unwrap();
            let target = open_target(dir.path(), is_encrypted);
            let [old, own, shared] = [table("b", 1), table("a", 2), table("a", 3)];
            let foreign = "tables/a/n1-s0-0/notes.sst";
            run(async {
                let of_old_cluster = store(&target, BACKUPS, "b", 1, &[&old]).await;
                let chosen = store(&target, BACKUPS, "a", 2, &[&own, &shared]).await;
                store(&target, ARCHIVE, "a", 3, &["tails/3/n1-s0/1.gz"]).await;
                store(&target, BACKUPS, "a", 4, &[&shared]).await;
                target.put(foreign, vec![1]).await.unwrap();
                if is_damaged {
                    let entry = manifest::find_entry(&target, &chosen.name).await.unwrap();
                    std::fs::write(dir.path().join("target").join(entry.path), "x").unwrap();
                }
                for backup in [&chosen, &of_old_cluster] {
                    let deleted = delete(&target, &backup.name).await.unwrap();
                    assert_eq!((deleted.files, deleted.warning), (1, None));
                    assert!(delete(&target, &backup.name).await.is_err());
                }
                assert_eq!(objects(&target).await, [&shared, foreign]);
                assert_eq!(target.root_names().await.unwrap().len(), 4);
                assert!(target.contains("tails/3/n1-s0/1.gz").await.unwrap());
            });
        }
    }

    #[test]
    fn deletion_keeps_the_tables_that_another_damaged_manifest_may_need() {
        let dir = tempfile::tempdir().unwrap();
        let target = open_target(dir.path(), false);
        run(async {
            let damaged = store(&target, BACKUPS, "a", 1, &[&table("a", 1)]).await;
            let chosen = store(&target, BACKUPS, "a", 2, &[&table("a", 1)]).await;
            store(&target, BACKUPS, "a", 3, &[]).await;
            let entry = manifest::find_entry(&target, &damaged.name).await.unwrap();
            target.put(&entry.path, vec![1]).await.unwrap();
            let deleted = delete(&target, &chosen.name).await.unwrap();
            assert!(deleted.files == 0 && deleted.warning.unwrap().contains(&entry.path));
            assert_eq!(delete(&target, &damaged.name).await.unwrap().files, 1);
        });
    }

    #[test]
    fn wrong_key_deletes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let target = open_target(dir.path(), true);
        std::fs::write(dir.path().join("other"), [b'x'; 32]).unwrap();
        run(async {
            let backup = store(&target, BACKUPS, "a", 1, &[&table("a", 1)]).await;
            for key in [None, Some(Key::read(&dir.path().join("other")).unwrap())] {
                let wrong = Target::open(&target.to_string(), key, false).unwrap();
                assert!(delete(&wrong, &backup.name).await.is_err());
            }
            assert_eq!(manifest::find(&target, None).await.unwrap(), backup);
        });
    }
}

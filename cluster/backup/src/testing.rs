//! Helpers for the unit tests of this crate.

use std::path::Path;

use super::manifest::{BACKUPS, Backup, StoredFile, StoredShard};
use super::target::{Key, Target};

/// Runs a future as the commands do.
pub(super) fn run<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(tokio::task::LocalSet::new().run_until(future))
}

/// A target in the subdirectory `target`.
pub(super) fn open_target(dir: &Path, is_encrypted: bool) -> Target {
    std::fs::write(dir.join("key"), "0123456789abcdef0123456789abcdef").unwrap();
    let key = is_encrypted.then(|| Key::read(&dir.join("key")).unwrap());
    Target::open(dir.join("target").to_str().unwrap(), key, true).unwrap()
}

/// Stores a document and its objects.
pub(super) async fn store_document(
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
            ..StoredFile::default()
        });
    }
    document.shards = vec![StoredShard { node: 1, files, ..StoredShard::default() }];
    (document.cluster, document.moment) = (cluster.to_owned(), second);
    (document.sequence, document.begun_us) = (Some(second), Some(second * 1_000_000));
    document.store(target, dir).await.unwrap();
    document
}

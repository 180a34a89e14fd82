//! Reads a backup back, and compares every file with its checksum.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use indicatif::ProgressBar;

use super::chain::Chain;
use super::manifest::{Backup, StoredFile, load_file};
use super::plan::{RestoreOptions, plan_found};
use super::selection::Point;
use super::target::Target;
use super::{BackupError, Result};

/// Files that are checked at once.
const FILES_MAX: usize = 16;

/// The result of [`verify`].
#[non_exhaustive]
pub struct Verified {
    /// Number of files that were checked.
    pub files: usize,
    /// A message for each file or document that is damaged or missing.
    pub wrong: Vec<String>,
    chain: Chain,
}

impl Verified {
    /// Why the latest state cannot be restored: intact files can still lack the latest writes. `backup` is the one
    /// that was verified, and the newest of the target.
    pub async fn latest_refusal(self, target: &Target, backup: &Backup) -> Option<BackupError> {
        let latest = RestoreOptions::new(None, Point::Latest, Vec::new());
        let planned = plan_found(target, backup.clone(), Some(self.chain), &latest).await;
        planned.err().filter(|error| matches!(error, BackupError::Negative(_)))
    }
}

/// Checks the files of a backup, and of the archive that continues it.
pub async fn verify(target: &Target, backup: &Backup, bar: &ProgressBar) -> Result<Verified> {
    let chain = match backup.interval {
        Some(_) => Chain::load(target, backup, |_, _| false).await?,
        None => Chain::default(),
    };
    let files = || [backup].into_iter().chain(&chain.documents).flat_map(Backup::files);
    bar.set_length(files().map(|file| file.size).sum());
    let mut wrong: Vec<String> = chain.damage.iter().map(BackupError::to_string).collect();
    let checks = stream::iter(files().enumerate()).map(|(index, file)| async move {
        let checked = match file.is_table() {
            true => check_table(target, file).await,
            false => load_file(target, file).await.map(drop),
        };
        bar.inc(file.size);
        checked.err().map(|error| (index, error.to_string()))
    });
    let checks = checks.buffer_unordered(FILES_MAX.min(target.requests_max()));
    let damaged: BTreeMap<usize, String> = checks.filter_map(std::future::ready).collect().await;
    wrong.extend(damaged.into_values());
    Ok(Verified { files: files().count(), wrong, chain })
}

async fn check_table(target: &Target, file: &StoredFile) -> Result<()> {
    let (mut offset, mut crc32c) = (0, 0);
    while offset < file.size {
        let range = offset..offset + target.read_size_max();
        let part = target.read(&file.object, file.size, range).await?;
        if part.is_empty() {
            break;
        }
        offset += part.len() as u64;
        let append = move |_: &str| Ok(crc32c::crc32c_append(crc32c, &part));
        crc32c = target.blocking(&file.object, append).await?;
    }
    match (offset, crc32c) == (file.size, file.crc32c) {
        true => Ok(()),
        false => Err(BackupError::Negative(format!("{}: it is damaged", file.object))),
    }
}

//! Reads a backup back: compares every file with its checksum, checks the blocks of the tables, and decides whether a
//! restore would be exact.

use std::collections::BTreeSet;

use annulus_engine::journal::decode_file;
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt as _, stream};
use indicatif::ProgressBar;

use super::bad_ranges::BadRanges;
use super::chain::Chain;
use super::manifest::{Backup, StoredFile, StoredShard, load_file};
use super::plan::{RestoreOptions, plan_found};
use super::selection::Point;
use super::survey::{Survey, survey};
use super::table_check::{owner_of, read_back, table_identity};
use super::target::Target;
use super::{BackupError, Result, user_history};

/// Files that are checked at once.
const FILES_MAX: usize = 16;

/// The result of [`verify`].
#[non_exhaustive]
pub struct Verified {
    /// Number of files that were checked.
    pub files: usize,
    /// A message for each file or document that is damaged or missing.
    pub wrong: Vec<String>,
    /// The complete namespaces of the backup that a restore would leave marked.
    pub damaged_namespaces: Vec<String>,
    chain: Chain,
}

impl Verified {
    /// Why the latest state cannot be restored: intact files can still lack the latest writes. `backup` is the one
    /// that was verified, and the newest of the target.
    pub fn latest_refusal<'a>(
        self,
        target: &'a Target,
        backup: &'a Backup,
    ) -> LocalBoxFuture<'a, Option<BackupError>> {
        Box::pin(async move {
            let latest = RestoreOptions::new(None, Point::Latest, Vec::new());
            let planned = plan_found(target, backup.clone(), Some(self.chain), &latest).await;
            planned.err().filter(|error| matches!(error, BackupError::Negative(_)))
        })
    }
}

/// Checks the files of a backup, and of the archive that continues it.
pub fn verify<'a>(
    target: &'a Target,
    backup: &'a Backup,
    bar: &'a ProgressBar,
) -> LocalBoxFuture<'a, Result<Verified>> {
    Box::pin(async move {
        let chain = match backup.interval {
            Some(_) => Chain::load(target, backup, |_, _| false).await?,
            None => Chain::default(),
        };
        let documents = || [backup].into_iter().chain(&chain.documents);
        let shards = documents().flat_map(|document| &document.shards);
        let files =
            Vec::from_iter(shards.flat_map(|it| it.files.iter().map(move |file| (it, file))));
        bar.set_length(files.iter().map(|(_, file)| file.size).sum());
        let checks = stream::iter(files.iter().enumerate()).map(async |(index, (shard, file))| {
            let checked = check_file(target, backup, shard, file).await;
            bar.inc(file.size);
            (index, checked)
        });
        let mut checks: Vec<_> =
            checks.buffer_unordered(FILES_MAX.min(target.requests_max())).collect().await;
        checks.sort_by_key(|(index, _)| *index);
        let mut wrong: Vec<String> = chain.damage.iter().map(BackupError::to_string).collect();
        wrong.extend(
            checks.iter().filter_map(|(_, checked)| Some(checked.as_ref().err()?.to_string())),
        );

        // The files of the backup come first.
        let (mut found, mut checks) = (backup.clone(), checks.into_iter());
        let (mut reported, mut without_journal) = (backup.damaged_nodes.clone(), BTreeSet::new());
        for shard in &mut found.shards {
            for (file, (_, checked)) in shard.files.iter_mut().zip(&mut checks) {
                if checked.is_err() {
                    reported.insert(shard.node);
                    without_journal.extend(file.is_journal().then_some((shard.node, shard.shard)));
                }
                file.bad_ranges = checked.ok().flatten();
            }
        }
        let Survey { mut flaws, findings, .. } = match survey(target, &found).await {
            // A target that cannot be read has failed the checks above too.
            Err(_) if !wrong.is_empty() => Survey::default(),
            survey => survey?,
        };
        wrong.extend(
            findings.into_iter().filter(|(node, _)| !reported.contains(node)).map(|it| it.1),
        );
        for (node, shard) in without_journal {
            backup.add_shard(&mut flaws.unreadable, node, shard);
        }
        let (records, errors) = match target.is_encrypted() {
            true => user_history::verify(target, backup).await.unwrap_or_else(|it| (0, vec![it])),
            false => (0, Vec::new()),
        };
        wrong.extend(errors.iter().map(BackupError::to_string));
        let (files, damaged_namespaces) = (files.len() + records, backup.damaged_names(&flaws));
        Ok(Verified { files, wrong, damaged_namespaces, chain })
    })
}

/// Returns the bad ranges of a table.
async fn check_file(
    target: &Target,
    backup: &Backup,
    shard: &StoredShard,
    file: &StoredFile,
) -> Result<Option<BadRanges>> {
    let damaged = |what: &str| BackupError::Negative(format!("{}: {what}", file.object));
    if !file.is_table() {
        let bytes = load_file(target, file).await?;
        let entries = file.is_journal().then(|| decode_file(&bytes)).transpose();
        return entries.map(|_| None).map_err(|error| damaged(&error.to_string()));
    }
    let owner = owner_of(backup.cluster_id()?, shard.shard);
    let identity = table_identity(owner, &file.name, &file.object);
    let whole = async |_| Ok(file.size);
    let checked = read_back(target, (&file.object, file.size), identity.as_ref(), whole).await?;
    (checked.crc32c == file.crc32c)
        .then_some(checked.bad_ranges)
        .ok_or_else(|| damaged("it is damaged"))
}

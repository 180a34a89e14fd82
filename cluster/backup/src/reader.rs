//! Reads what a plan has selected, key by key: the snapshots of all shards, and the sorted records of
//! the journals.
//!
//! Invariant: every record that is returned is self-contained, so the records of a key can be merged
//! in any order. A damaged file is skipped and its node is reported, because other nodes may have
//! its records.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::path::Path;

use annulus_engine::journal::decode_file;
use annulus_engine::model::{Kind, NamespaceId, Record, RecordRef, Timestamp, Token, TokenRange};
use annulus_engine::shard::ScanRequest;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};

use super::interval::Interval;
use super::manifest::{StoredFile, format_time};
use super::plan::{Plan, Writes};
use super::selection::select;
use super::sorter::{Run, RunReader, Sorter};
use super::source::{BackupWithTails, SourceShard, open};
use super::target::Target;
use super::{BackupError, Result, verify};

/// Parts of a placement group that are read at once, so that all nodes are busy.
const PARTS: usize = 16;
/// Memory for the records that were read ahead, in bytes.
const AHEAD_BYTES: usize = 256 << 20;
/// Memory for the table blocks that the scans of all shards have read ahead, in bytes. More memory allows
/// larger reads, and so fewer requests to an object store.
const SCAN_BYTES: usize = 256 << 20;
/// Memory for sorting the records of journals, in bytes.
const SORT_BYTES: usize = 256 << 20;
/// Memory of a record besides its key and value.
const RECORD_SIZE: usize = 96;
/// Journal files that are fetched at once.
const FETCHES_MAX: usize = 8;

/// See the module.
pub(super) struct Sources {
    shards: Vec<SourceShard>,
    runs: Vec<Run>,
    damaged_nodes: RefCell<BTreeSet<u32>>,
}

/// Divides a range into [`PARTS`].
pub(super) fn split(range: TokenRange) -> impl Iterator<Item = TokenRange> {
    let width = (range.last.0 - range.first.0) / PARTS as u64 + 1;
    (0..PARTS as u64).map(move |part| {
        let first = range.first.0 + part * width;
        TokenRange { first: Token(first), last: Token((first + (width - 1)).min(range.last.0)) }
    })
}

impl Sources {
    /// Opens the snapshots and sorts the journals. `dir` is for temporary files.
    pub(super) async fn open(target: &Target, plan: &Plan, dir: &Path) -> Result<Sources> {
        let whole = &match &plan.writes {
            Writes::Tails(later, moment) => {
                BackupWithTails { backup: &plan.backup, later, moment: *moment }
            }
            Writes::Journals(..) => {
                BackupWithTails { backup: &plan.backup, later: &[], moment: Timestamp::MAX }
            }
        };
        let opened =
            whole.shards().map(|shard| async move { open(target, dir, whole, &shard).await });
        let (mut shards, mut damaged, mut last_damage) = (Vec::new(), BTreeSet::new(), None);
        for (opened, (node, ..)) in join_all(opened).await.into_iter().zip(whole.shards()) {
            match opened {
                Ok(shard) => shards.push(shard),
                Err(error @ BackupError::Negative(_)) => {
                    tracing::warn!(trouble = %error, "skipping a shard of the backup");
                    damaged.insert(node);
                    last_damage = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(damage) = last_damage.filter(|_| shards.is_empty()) {
            return Err(damage);
        }
        for shard in &shards {
            shard.raise_scan_memory(SCAN_BYTES / shards.len());
        }
        let runs = sort_journals(target, plan, dir, &mut damaged).await?;
        Ok(Sources { shards, runs, damaged_nodes: RefCell::new(damaged) })
    }

    /// Starts to read the records of some namespaces in a range.
    pub(super) fn read<'a>(
        &'a self,
        range: TokenRange,
        is_wanted: &'a dyn Fn(NamespaceId) -> bool,
    ) -> Reader<'a> {
        let shards = self.shards.iter().map(|shard| Source::Shard(shard, Some(None)));
        let runs = self.runs.iter().map(|run| Source::Run(run.read(range)));
        let cursors = shards.chain(runs).map(|source| (source, VecDeque::new())).collect();
        Reader { sources: self, range, is_wanted, cursors }
    }

    /// Returns the nodes with damaged files.
    pub(super) async fn close(self) -> BTreeSet<u32> {
        for shard in self.shards {
            // Its files are temporary.
            let _ = shard.close().await;
        }
        self.damaged_nodes.into_inner()
    }
}

async fn sort_journals(
    target: &Target,
    plan: &Plan,
    dir: &Path,
    damaged: &mut BTreeSet<u32>,
) -> Result<Vec<Run>> {
    let (Writes::Journals(chain, point), Some(base)) = (&plan.writes, &plan.backup.interval) else {
        return Ok(Vec::new());
    };
    let selection = select(base, &chain.intervals, *point).expect("the plan has selected it");
    let wanted: BTreeSet<u32> = plan.namespaces.iter().map(|(stored, _)| stored.id).collect();
    let later = chain.documents.iter().enumerate().map(|(index, document)| (Some(index), document));
    let shards = [(None, &plan.backup)].into_iter().chain(later);
    let shards = shards
        .flat_map(|(index, document)| document.shards.iter().map(move |shard| (index, shard)));
    let files = shards.flat_map(|(index, shard)| {
        shard
            .files
            .iter()
            .filter(|file| StoredFile::is_journal(file))
            .map(move |file| (index, shard, file))
    });
    let fetches = files.map(|(index, shard, file)| async move {
        (index, shard, file, verify::load(target, file).await)
    });
    let mut fetches = std::pin::pin!(stream::iter(fetches).buffered(FETCHES_MAX));
    let failed = |error| {
        BackupError::Failed(format!(
            "cannot write a temporary file in {}: {error}. Set TMPDIR to a directory with more space",
            dir.display()
        ))
    };
    let (mut sorter, mut intact) = (Sorter::new(dir, SORT_BYTES), None);
    while let Some((index, shard, file, fetched)) = fetches.next().await {
        let invalid = |error| BackupError::Negative(format!("{}: {error}", file.object));
        let entries = fetched
            .as_ref()
            .map_err(BackupError::clone)
            .and_then(|it| decode_file(it).map_err(invalid));
        let entries = match entries {
            Err(cause @ BackupError::Negative(_)) => {
                tracing::warn!(trouble = %cause, "skipping a journal file");
                damaged.insert(shard.node);
                let Some(index) = index else { continue };
                let intact: &mut Vec<Interval> =
                    intact.get_or_insert_with(|| chain.intervals.clone());
                intact[index].nodes.remove(&shard.node);
                let stored: Vec<_> =
                    plan.namespaces.iter().map(|(stored, _)| stored.clone()).collect();
                if select(base, intact, *point).and_then(|it| it.check(&stored)).is_ok() {
                    continue;
                }
                let before = intact[..index].iter().rev().find_map(Interval::complete_us);
                let advice = before.map_or_else(
                    || "without --at".to_owned(),
                    |it| format!("with `--at {}`", format_time(it)),
                );
                return Err(BackupError::Negative(format!(
                    "cannot restore: {cause}, and no other node has all its writes. Recover that file, or \
                     restore the state before it {advice}"
                )));
            }
            entries => entries?,
        };
        for entry in entries.iter().filter(|entry| wanted.contains(&entry.record.namespace.0)) {
            let time_us = shard.began_us.saturating_add(entry.elapsed_us);
            if index.is_none_or(|index| selection.includes(index, shard.node, time_us)) {
                sorter.push(&entry.record).map_err(failed)?;
            }
        }
    }
    sorter.finish().map_err(failed)
}

/// The key after which a scan continues; `Some(None)` at its beginning, `None` at its end.
type ScanPosition = Option<Option<(Token, NamespaceId, Vec<u8>)>>;

enum Source<'a> {
    Shard(&'a SourceShard, ScanPosition),
    Run(RunReader<'a>),
}

/// Reads one range of all sources in the order of the keys.
pub(super) struct Reader<'a> {
    sources: &'a Sources,
    range: TokenRange,
    is_wanted: &'a dyn Fn(NamespaceId) -> bool,
    /// Each source that has not ended, with the records that were read ahead.
    cursors: Vec<(Source<'a>, VecDeque<Record>)>,
}

impl Reader<'_> {
    /// All records of the next key, at least one.
    pub(super) async fn next_key(&mut self) -> Result<Option<Vec<Record>>> {
        let mut cursors = std::mem::take(&mut self.cursors);
        for (source, records) in &mut cursors {
            while records.is_empty()
                && let Some(page) = self.next_page(source).await?
            {
                records
                    .extend(page.into_iter().filter(|record| (self.is_wanted)(record.namespace)));
            }
        }
        cursors.retain(|(_, records)| !records.is_empty());
        self.cursors = cursors;
        let heads = self.cursors.iter().map(|(_, records)| &records[0]);
        let Some(least) = heads.min_by(|a, b| a.as_ref().cmp_by_key(&b.as_ref())) else {
            return Ok(None);
        };
        let (token, namespace, key) = (least.token, least.namespace, least.key.clone());
        let mut found = Vec::new();
        for (source, records) in &mut self.cursors {
            let is_same =
                |record: &mut Record| record.as_ref().cmp_key(token, namespace, &key).is_eq();
            found.extend(match (records.pop_front_if(is_same), source) {
                // The writes that a state was stripped of are in the shard's seen-set.
                (Some(record), Source::Shard(shard, _)) if record.kind == Kind::Siblings => Some(
                    shard
                        .filled(&record)
                        .map_err(|error| BackupError::Failed(error.to_string()))?,
                ),
                (record, _) => record,
            });
        }
        Ok(Some(found))
    }

    async fn next_page(&self, source: &mut Source<'_>) -> Result<Option<Vec<Record>>> {
        let (shard, position) = match source {
            Source::Run(run) => {
                return run.next_page().map_err(|error| {
                    BackupError::Failed(format!("cannot read a temporary file: {error}"))
                });
            }
            Source::Shard(shard, position) => (shard, position),
        };
        let Some(after) = position else { return Ok(None) };
        let first = after.as_ref().map_or(self.range.first, |(token, ..)| *token);
        let request = ScanRequest {
            range: TokenRange { first, last: self.range.last },
            after: after.as_ref().map(|(_, namespace, key)| (*namespace, key.as_slice())),
            namespace: None,
            newer_than: Timestamp::ZERO,
        };
        let size_max = (AHEAD_BYTES / PARTS / self.sources.shards.len()).clamp(64 << 10, 4 << 20);
        let empty = || Page {
            is_wanted: self.is_wanted,
            size_max,
            records: Vec::new(),
            size: 0,
            last: NamespaceId(0),
        };
        let mut page = empty();
        let mut next = shard.scan(&request, &mut |record| page.take(record)).await;
        if matches!(next, Err(annulus_engine::Error::Corrupt { .. })) {
            self.sources.damaged_nodes.borrow_mut().insert(shard.identity().node.0);
            page = empty();
            next = shard.scan_readable(&request, &mut |record| page.take(record)).await;
        }
        let next = next.map_err(|error| BackupError::Failed(error.to_string()))?;
        *position = next.map(|(token, key)| Some((token, page.last, key)));
        Ok(Some(page.records))
    }
}

/// Records that are read from a shard at a time.
struct Page<'a> {
    is_wanted: &'a dyn Fn(NamespaceId) -> bool,
    size_max: usize,
    records: Vec<Record>,
    size: usize,
    /// Namespace of the last record.
    last: NamespaceId,
}

impl Page<'_> {
    fn take(&mut self, record: &RecordRef<'_>) -> bool {
        self.size += record.key.len() + record.value.len() + RECORD_SIZE;
        self.last = record.namespace;
        if (self.is_wanted)(record.namespace) {
            self.records.push(record.to_owned());
        }
        self.size < self.size_max
    }
}

//! The sources of a restore: the shards of the backup, and the sorted records of the journals. Divides
//! the ring into *stripes*, one for each thread, and each stripe into *segments* with few shards.
//!
//! Invariant: a segment lists every shard that has records in it. A damaged file is skipped and its
//! node is reported, because other nodes may have its records.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use annulus_engine::journal::decode_file;
use annulus_engine::model::{NamespaceId, Timestamp, Token, TokenRange};
use futures_util::{StreamExt as _, stream};

use super::coverage::MissingShards;
use super::exactness::Flaws;
use super::holes::Hole;
use super::interval::Interval;
use super::manifest::{StoredFile, StoredShard, format_time, load_file};
use super::plan::{Plan, Writes};
use super::ranges::RangeReader;
use super::selection::select;
use super::share::Share;
use super::sorter::{Run, Sorter};
use super::source::{Preparation, SourceShard};
use super::spool::{Spool, write_error};
use super::target::Target;
use super::{BackupError, Result};

/// Stripes of a placement group.
pub(super) const STRIPES: usize = 8;
/// Shards of a segment, unless a single partition has more replicas.
const SEGMENT_SHARDS_MAX: usize = 8;
/// Shards that are prepared at once.
const PREPARATIONS_MAX: usize = 4;
/// Memory for the parts of tables that neighbouring segments share, in bytes.
const CACHE_SIZE: usize = 32 << 20;
/// Memory for sorting the records of journals, in bytes.
const SORT_BYTES: usize = 256 << 20;
/// Journal files that are fetched at once.
const FETCHES_MAX: usize = 8;

/// The prepared shards and sorted journals that a restore merges.
pub(super) struct Sources {
    /// The part of the ring for which they are complete.
    pub(super) share: Share,
    pub(super) shards: Vec<SourceShard>,
    pub(super) runs: Vec<Run>,
    pub(super) reader: Arc<RangeReader>,
    pub(super) spool: Arc<Spool>,
    /// The shards that were skipped.
    unreadable: MissingShards,
    /// The nodes of the archive's journal files that were skipped. Other nodes have their writes.
    skipped_nodes: BTreeSet<u32>,
}

/// A token range that is merged at once.
pub(super) struct Segment {
    pub(super) range: TokenRange,
    /// By position in [`Sources::shards`]: the part of the range in which the shard has records.
    pub(super) shards: BTreeMap<usize, TokenRange>,
}

/// The token ranges of the placement groups of these namespaces, in ascending order.
pub(super) fn groups_of(namespaces: impl Iterator<Item = NamespaceId>) -> Vec<TokenRange> {
    let groups = namespaces.map(|id| id.placement_group().range());
    groups.map(|range| (range.first, range)).collect::<BTreeMap<_, _>>().into_values().collect()
}

impl Sources {
    /// Prepares the shards and sorts the journals. `dir` is for temporary files, none of which has a name.
    pub(super) async fn open(
        target: &Target,
        plan: &Plan,
        share: Share,
        dir: &Path,
    ) -> Result<Sources> {
        let (tails, moment) = match &plan.writes {
            Writes::Tails(later, moment) => (later.as_slice(), *moment),
            Writes::Journals(..) => (&[][..], Timestamp::MAX),
        };
        let mut parts: BTreeMap<_, Vec<&StoredShard>> = BTreeMap::new();
        for part in [&plan.backup].into_iter().chain(tails).flat_map(|it| &it.shards) {
            parts.entry((part.node, part.shard, part.created)).or_default().push(part);
        }
        if let Some(interval) = &plan.backup.interval {
            parts.retain(|(node, shard, _), _| !interval.missing_shards.contains(*node, *shard));
        }
        let spool = Arc::new(Spool::create(dir).map_err(|error| {
            BackupError::Usage(format!(
                "cannot create a temporary file in {}: {error}",
                dir.display()
            ))
        })?);
        let reader = RangeReader::new(target.clone(), CACHE_SIZE);
        let groups = groups_of(plan.namespaces.iter().map(|(it, _)| NamespaceId(it.id)));
        let preparation = &Preparation {
            target,
            backup: &plan.backup,
            moment,
            groups: &Vec::from_iter(groups.into_iter().map(|group| share.of(group))),
            dir,
            reader: &reader,
            spool: &spool,
        };
        let prepared = stream::iter(parts.values())
            .map(|parts| async move { (parts[0], preparation.prepare(parts).await) });
        let mut prepared = Box::pin(prepared.buffered(PREPARATIONS_MAX));
        let (mut shards, mut unreadable, mut last_damage) =
            (Vec::new(), MissingShards::default(), None);
        while let Some((stored, shard)) = prepared.next().await {
            match shard {
                Ok(shard) => shards.push(shard),
                Err(error @ BackupError::Negative(_)) => {
                    tracing::warn!(trouble = %error, "skipping a shard of the backup");
                    plan.backup.add_shard(&mut unreadable, stored.node, stored.shard);
                    last_damage = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
        drop(prepared);
        if let Some(damage) = last_damage.filter(|_| shards.is_empty()) {
            return Err(damage);
        }
        let mut skipped_nodes = BTreeSet::new();
        let skip = |index: Option<usize>, stored: &StoredShard| {
            if index.is_some() {
                skipped_nodes.insert(stored.node);
                return;
            }
            // The journal may have replaced any record of the snapshot.
            plan.backup.add_shard(&mut unreadable, stored.node, stored.shard);
            let is_own =
                |it: &&mut SourceShard| (it.page.node, it.number) == (stored.node, stored.shard);
            let hole = Hole::new(TokenRange::FULL, Timestamp::MAX);
            shards.iter_mut().filter(is_own).for_each(|it| it.page.holes.push(hole));
        };
        let runs = sort_journals(target, plan, share, dir, skip).await?;
        Ok(Sources { share, shards, runs, reader, spool, unreadable, skipped_nodes })
    }

    /// The segments of one stripe of the share's part of a placement group, in ascending order. They cover the stripe.
    pub(super) fn segments(&self, group: TokenRange, stripe: usize) -> Vec<Segment> {
        let group = self.share.of(group);
        let width = (group.last.0 - group.first.0) / STRIPES as u64 + 1;
        let first = group.first.0 + stripe as u64 * width;
        let stripe = TokenRange { first: Token(first), last: Token(first + (width - 1)) };
        let mut held = Vec::new();
        for (index, shard) in self.shards.iter().enumerate() {
            let ranges =
                shard.page.partitions.iter().filter_map(|it| it.range.intersection(&stripe));
            held.extend(ranges.map(|range| (range, index)));
        }
        held.sort_by_key(|(range, _)| range.first);
        divide(stripe, &held)
    }

    /// Total size of the tables.
    pub(super) fn table_bytes(&self) -> u64 {
        self.shards.iter().flat_map(|shard| &shard.tables).map(|table| table.object.size).sum()
    }

    /// What could not be read. `found` are the holes of all merges, each with the position of its shard.
    pub(super) fn flaws(&self, found: &[(usize, Hole)]) -> Flaws {
        let mut pages = Vec::new();
        if !found.is_empty() || self.shards.iter().any(|it| !it.page.holes.is_empty()) {
            pages.extend(self.shards.iter().map(|shard| shard.page.clone()));
            found.iter().for_each(|(shard, hole)| pages[*shard].holes.push(*hole));
        }
        Flaws { pages, unreadable: self.unreadable.clone() }
    }

    /// The nodes with these flaws, or with a damaged file in the archive.
    pub(super) fn damaged_nodes(&self, flaws: &Flaws) -> BTreeSet<u32> {
        &flaws.nodes() | &self.skipped_nodes
    }
}

/// `held` lists the ranges of the stripe in which each shard has records, sorted by their first token.
fn divide(stripe: TokenRange, held: &[(TokenRange, usize)]) -> Vec<Segment> {
    let mut segments = vec![Segment { range: stripe, shards: BTreeMap::new() }];
    let mut shards = BTreeSet::new();
    for replicas in held.chunk_by(|a, b| a.0.first == b.0.first) {
        let added = replicas.iter().filter(|(_, shard)| !shards.contains(shard)).count();
        if added > 0 && !shards.is_empty() && shards.len() + added > SEGMENT_SHARDS_MAX {
            let first = replicas[0].0.first;
            segments.last_mut().expect("there is a segment").range.last = Token(first.0 - 1);
            let range = TokenRange { first, last: stripe.last };
            segments.push(Segment { range, shards: BTreeMap::new() });
            shards.clear();
        }
        shards.extend(replicas.iter().map(|(_, shard)| *shard));
    }
    // A shard that had not split its partitions yet has ranges that span several segments.
    for (range, shard) in held {
        let first = segments.partition_point(|segment| segment.range.last < range.first);
        for segment in &mut segments[first..] {
            let Some(part) = range.intersection(&segment.range) else { break };
            segment.shards.entry(*shard).or_insert(part).last = part.last;
        }
    }
    debug_assert!(segments.is_sorted_by(|a, b| a.range.last.0 + 1 == b.range.first.0));
    segments
}

/// `skip` receives the shard of each damaged file, and the position of its document unless that is the backup.
async fn sort_journals(
    target: &Target,
    plan: &Plan,
    share: Share,
    dir: &Path,
    mut skip: impl FnMut(Option<usize>, &StoredShard),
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
        (index, shard, file, load_file(target, file).await)
    });
    let mut fetches = std::pin::pin!(stream::iter(fetches).buffered(FETCHES_MAX));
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
                skip(index, shard);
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
            let range = share.of(entry.record.namespace.placement_group().range());
            if !(range.first..=range.last).contains(&entry.record.token) {
                continue;
            }
            let time_us = shard.began_us.saturating_add(entry.elapsed_us);
            if index.is_none_or(|index| selection.includes(index, shard.node, time_us)) {
                sorter.push(&entry.record).map_err(write_error)?;
            }
        }
    }
    sorter.finish().map_err(write_error)
}

#[cfg(test)]
mod tests;

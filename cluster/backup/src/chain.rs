//! Reads the documents of the archive that continue a backup.
//!
//! Invariant: the documents of a chain are consecutive, belong to the backup's cluster, and begin
//! with the journal that was open when the backup ended. The journals of stopped nodes may complete its end.

use annulus_engine::journal::decode_file;
use annulus_engine::model::Timestamp;
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt as _, stream};

use super::heads::{self, Head};
use super::interval::{Interval, Position};
use super::manifest::{Backup, Entry, list_archive, load, load_file};
use super::selection::{Point, first_gap, select};
use super::stop_join::{self, Completion};
use super::stops::{self, LostStop};
use super::target::Target;
use super::{BackupError, Result, legacy};

/// Documents that are loaded at once.
const LOADS_MAX: usize = 16;
/// Documents before a backup's timestamp that can overlap the backup.
const OVERLAPPING_MAX: usize = 2;
/// An idle archive replaces its last document. The list is read at most this often.
const LISTINGS_MAX: u32 = 3;

/// The consecutive documents of the archive after one backup, and the reason why they end.
#[derive(Default)]
pub(super) struct Chain {
    /// Their intervals are moved to `intervals`, and namespaces are left out.
    pub(super) documents: Vec<Backup>,
    pub(super) intervals: Vec<Interval>,
    /// The namespaces for which stops must be complete; none: all.
    names: Vec<String>,
    /// The documents after the chain, of any cluster.
    pub(super) rest: Vec<Entry>,
    /// The first document that is missing or could not be read.
    pub(super) damage: Option<BackupError>,
    /// Whether `damage` is the loss of newer writes than the chain has.
    pub(super) has_lost_end: bool,
    /// Whether stopped nodes have stored later writes than the chain has, but too few nodes to extend it.
    pub(super) has_unused_stops: bool,
    /// The moment of the last stop after the backup whose node may have writes that the archive lacked then.
    last_stopped_write: Option<u64>,
    /// Whether the last interval consists of stops, and has taken the place of a gap.
    pub(super) has_replaced_gap: bool,
}

impl Chain {
    /// Reads the chain after `backup`, up to the first document for which `is_enough` holds. That
    /// function may also remove what is not needed from each document.
    pub(super) async fn load(
        target: &Target,
        backup: &Backup,
        is_enough: impl Fn(&Interval, &mut Backup) -> bool,
    ) -> Result<Chain> {
        Chain::load_for(target, backup, &[], is_enough).await
    }

    /// The same for a restore of only these namespaces, which stops may extend further.
    pub(super) async fn load_for(
        target: &Target,
        backup: &Backup,
        names: &[String],
        is_enough: impl Fn(&Interval, &mut Backup) -> bool,
    ) -> Result<Chain> {
        let mut listings = 1;
        loop {
            let (chain, damaged) = Chain::load_listed(target, backup, names, &is_enough).await?;
            assert_eq!(
                chain.documents.len(),
                chain.intervals.len(),
                "one interval for each document"
            );
            match damaged {
                Some(entry) if listings < LISTINGS_MAX && !target.contains(&entry.path).await? => {
                    listings += 1
                }
                None if listings < LISTINGS_MAX && chain.has_lost_end => listings += 1,
                _ => return Ok(chain),
            }
        }
    }

    async fn load_listed(
        target: &Target,
        backup: &Backup,
        names: &[String],
        is_enough: impl Fn(&Interval, &mut Backup) -> bool,
    ) -> Result<(Chain, Option<Entry>)> {
        // The heads are read first, so that they are never ahead of a complete list.
        let heads = heads::all(target, backup).await?;
        let mut entries = list_archive(target).await?;
        let before = entries.partition_point(|entry| entry.moment() <= Some(backup.moment));
        entries.drain(..before.saturating_sub(OVERLAPPING_MAX));
        let mut chain = Chain { names: names.to_vec(), ..Chain::default() };
        let (mut damaged, mut is_last) = (None, false);
        let mut used = before.min(OVERLAPPING_MAX);
        // The documents before a transfer of the target, or all.
        let mut own_count = entries.len();
        let loads = stream::iter(&entries).map(|entry| load(target, entry)).buffered(LOADS_MAX);
        let mut loads = std::pin::pin!(loads.enumerate());
        while let Some((index, loaded)) = loads.next().await {
            let mut document = match loaded {
                Ok(document) if backup.owns_document(&document) => document,
                Ok(other) if index >= used && is_after_transfer(&other) => {
                    own_count = index;
                    break;
                }
                Ok(_) => continue,
                Err(damage @ BackupError::Negative(_)) => {
                    if index >= used && damaged.is_none() {
                        (chain.damage, damaged) = (Some(damage), Some(entries[index].clone()));
                    }
                    continue;
                }
                Err(error) => return Err(error),
            };
            let Some(interval) = document.interval.take() else { continue };
            let wanted: Option<Position> = match chain.intervals.last() {
                Some(last) => Some(last.next_position()),
                None => backup
                    .interval
                    .as_ref()
                    .and_then(|it| it.position_in(&interval.position.series))
                    .cloned(),
            };
            match wanted {
                Some(wanted) if interval.contains(&wanted) => {}
                // It ended earlier, or duplicates a document of the chain.
                Some(wanted)
                    if wanted.series == interval.position.series
                        && wanted.sequence > interval.position.sequence =>
                {
                    used = used.max(index + 1);
                    continue;
                }
                _ if index < used => continue,
                Some(wanted) if wanted.series == interval.position.series => {
                    chain.damage.get_or_insert(missing_before(&entries[index]));
                    break;
                }
                _ if follows_lost_document(&document, backup, &entries) => {
                    chain.damage.get_or_insert(missing_before(&entries[index]));
                    break;
                }
                _ => break,
            }
            (used, chain.damage, damaged) = (used.max(index + 1), None, None);
            is_last = is_enough(&interval, &mut document);
            document.namespaces = Vec::new();
            chain.documents.push(document);
            chain.intervals.push(interval);
            if is_last {
                break;
            }
        }
        chain.rest = entries[used..].to_vec();
        if !is_last && used == own_count {
            let listed = entries[..own_count].last().and_then(Entry::moment).unwrap_or(0);
            chain.check_end(target, backup, &heads, listed).await?;
        }
        Ok((chain, damaged))
    }

    /// Looks for signs that newer documents have existed than the last one in the list, whose moment is `listed`.
    /// Without any, adds the journals of stopped nodes.
    async fn check_end(
        &mut self,
        target: &Target,
        backup: &Backup,
        heads: &[Head],
        listed: u64,
    ) -> Result<()> {
        let Some(base) = &backup.interval else { return Ok(()) };
        let end = listed.max(backup.moment);
        let lost = match heads.iter().find(|head| head.is_of_archive() && head.moment >= listed) {
            Some(head) => (head.moment > end).then(|| head.missing()),
            // An earlier release writes no head.
            None => heads::find_orphans(target, self.next_positions(base)).await?,
        };
        if lost.is_some() {
            (self.damage, self.has_lost_end) = (lost, true);
            return Ok(());
        }
        let (stops, lost) = stops::load_all(target, backup, heads).await?;
        let passed = self.intervals.iter().rposition(Interval::is_complete);
        let passed_moment = passed.map_or(0, |it| self.documents[it].moment);
        let mut lost = lost.filter(|it| it.moment > passed_moment.max(backup.moment));
        if heads.is_empty() && lost.is_none() {
            let found = stops::find_loss(target, &stops, &self.next_positions(base), end).await?;
            lost = found.map(|error| LostStop { moment: u64::MAX, error });
        }
        let last_write = stops::last_write(&stops, base, passed.map(|it| &self.intervals[it]));
        self.last_stopped_write = last_write.filter(|it| *it > backup.moment);
        let added = stop_join::complete(
            &mut self.documents,
            &mut self.intervals,
            base,
            stops,
            &self.names,
            end,
        );
        self.has_unused_stops = match added {
            Completion::Nothing => self.last_stopped_write > Some(end),
            Completion::EarlierState => true,
            Completion::LatestState => false,
        };
        // Only nodes that were still recording at the time of a lost stop have its writes.
        let complete_us = self.intervals.last().and_then(Interval::complete_us);
        let complete_us = complete_us.filter(|_| added != Completion::Nothing);
        self.has_lost_end =
            lost.as_ref().is_some_and(|it| complete_us < Some(Timestamp(it.moment).wall().0));
        self.damage = self.damage.take().or(lost.map(|it| it.error));
        Ok(())
    }

    /// Whether a stop shows writes after the start of the interval `gap`, if there is such an interval.
    pub(super) fn has_stopped_writes_in_gap(&self, gap: usize) -> bool {
        let start = self.documents[..gap].last().map(|it| it.moment);
        gap < self.intervals.len() && self.last_stopped_write > start
    }

    /// See [`stop_join::end_at_gap`].
    pub(super) async fn end_at_gap(
        &mut self,
        target: &Target,
        backup: &Backup,
        gap: usize,
        complete_us_min: u64,
    ) -> Result<bool> {
        let is_open = gap < self.intervals.len() || !self.ends_with_stops();
        let Some(base) = backup.interval.as_ref().filter(|_| is_open) else { return Ok(false) };
        let (stops, _) = stops::load_all(target, backup, &[]).await?;
        self.has_replaced_gap = stop_join::end_at_gap(
            &mut self.documents,
            &mut self.intervals,
            base,
            stops,
            &self.names,
            gap,
            complete_us_min,
        );
        Ok(self.has_replaced_gap)
    }

    /// Whether the chain ends with stops that contain the latest state.
    pub(super) fn ends_with_latest_stops(&self) -> bool {
        let is_refused = self.has_lost_end || self.has_unused_stops || self.has_replaced_gap;
        !is_refused && self.ends_with_stops()
    }

    fn ends_with_stops(&self) -> bool {
        self.documents.last().is_some_and(|it| it.name == stops::STOPS)
    }

    /// The journals that may continue the chain after the backup `base`.
    pub(super) fn next_positions(&self, base: &Interval) -> Vec<Position> {
        match self.intervals.last() {
            Some(last) => vec![last.next_position()],
            None => base.anchors.iter().map(|anchor| anchor.position.clone()).collect(),
        }
    }

    /// Whether a document of the backup's cluster follows the chain, and `matches` or is damaged.
    pub(super) async fn is_followed(
        &self,
        target: &Target,
        backup: &Backup,
        matches: impl Fn(&Backup) -> bool,
    ) -> Result<bool> {
        for entry in &self.rest {
            match load(target, entry).await {
                Ok(document) if backup.owns_document(&document) && matches(&document) => {
                    return Ok(true);
                }
                Ok(other) if !backup.owns_document(&other) && is_after_transfer(&other) => break,
                Err(BackupError::Negative(_)) if target.contains(&entry.path).await? => {
                    return Ok(true);
                }
                Ok(_) | Err(BackupError::Negative(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }
}

fn missing_before(next: &Entry) -> BackupError {
    BackupError::Negative(format!("a document of the archive is missing before {}", next.path))
}

/// Whether the first document of a new series names a predecessor that follows the backup and is not listed.
fn follows_lost_document(document: &Backup, backup: &Backup, entries: &[Entry]) -> bool {
    document.link.as_ref().is_some_and(|link| {
        link.since > backup.moment && entries.iter().all(|it| it.moment() != Some(link.since))
    })
}

/// Whether another cluster's document shows that the target was transferred. Only earlier releases
/// let several clusters write to a target at the same time.
fn is_after_transfer(other: &Backup) -> bool {
    other.interval.is_some()
}

/// The interval of the last readable document of the backup's cluster. If the target was
/// transferred, the documents of other clusters follow it.
pub(super) async fn last_interval(target: &Target, backup: &Backup) -> Result<Option<Interval>> {
    let entries = list_archive(target).await?;
    let mut first = entries.partition_point(|entry| entry.moment() <= Some(backup.moment));
    let (mut end, mut found) = (entries.len(), None);
    while first < end {
        let middle = first + (end - first) / 2;
        match load(target, &entries[middle]).await {
            Ok(document) if backup.owns_document(&document) => {
                (first, found) = (middle + 1, document.interval)
            }
            Ok(_) => end = middle,
            Err(BackupError::Negative(_)) => first = middle + 1,
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// The latest time to which all namespaces can be restored from this backup, in microseconds since
/// 2024; `None` if the archive does not continue the backup.
pub fn reach<'a>(
    target: &'a Target,
    backup: &'a Backup,
) -> LocalBoxFuture<'a, Result<Option<u64>>> {
    Box::pin(async move {
        let Some(base) = &backup.interval else {
            let last = legacy::chain(target, backup, u64::MAX).await?.pop();
            return Ok(last.map(|document| document.wall().0));
        };
        let is_gap = |interval: &Interval, document: &mut Backup| {
            document.shards = Vec::new();
            // See `Selection::check`.
            let may_be_skipped =
                base.position_in(&interval.position.series) == Some(&interval.position);
            !may_be_skipped
                && (interval.nodes.is_empty() || interval.check(&document.namespaces).is_err())
        };
        let mut chain = Chain::load(target, backup, is_gap).await?;
        let gap = complete_intervals(base, &chain.intervals).len();
        chain.end_at_gap(target, backup, gap, 0).await?;
        let complete = complete_intervals(base, &chain.intervals);
        Ok(complete
            .iter()
            .rev()
            .find_map(Interval::complete_us)
            .filter(|it| *it >= backup.wall().0))
    })
}

/// The intervals before the first gap.
fn complete_intervals<'a>(base: &Interval, later: &'a [Interval]) -> &'a [Interval] {
    let refusal_of = |first: &[Interval]| {
        select(base, first, Point::Latest).and_then(|it| it.check(&it.namespaces)).err()
    };
    &later[..first_gap(later, refusal_of).0]
}

/// Whether the archive contains writes that the backup does not.
pub fn has_newer_writes<'a>(
    target: &'a Target,
    backup: &'a Backup,
) -> LocalBoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        let Some(base) = &backup.interval else {
            return Ok(!legacy::chain(target, backup, backup.moment + 1).await?.is_empty());
        };
        // The backup has ended within the first two journals.
        let is_after = |it: &Interval, _: &mut Backup| {
            base.position_in(&it.position.series)
                .is_none_or(|ended| it.position.sequence > ended.sequence)
        };
        let chain = Chain::load(target, backup, is_after).await?;
        if chain.is_followed(target, backup, Backup::has_files).await? {
            return Ok(true);
        }
        let (stops, _) = stops::load_all(target, backup, &[]).await?;
        let stops = stops.iter().filter(|stop| stop.moment > backup.moment);
        let shards =
            stops.chain(chain.documents.iter().rev()).flat_map(|document| &document.shards);
        for (shard, file) in
            shards.flat_map(|shard| shard.files.iter().rev().map(move |it| (shard, it)))
        {
            let bytes = load_file(target, file).await?;
            let elapsed_us = decode_file(&bytes).ok().and_then(|it| Some(it.last()?.elapsed_us));
            if elapsed_us.is_none_or(|elapsed_us| shard.began_us + elapsed_us > backup.wall().0) {
                return Ok(true);
            }
        }
        Ok(false)
    })
}

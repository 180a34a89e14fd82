//! Restores of a simulated cluster's backups and archive, checked against the clients' histories.
//!
//! Invariant: a restore counts as a read of each key that begins the allowed clock skew before its
//! point in time, and ends as long after it. So the checkers of all other reads find a missing
//! write, a deleted key that is back, and a write from after that time. A restore may refuse only where
//! `archive_faults.rs` allows it, and keep a marker only where `backup_target.rs` does.

use std::collections::{BTreeMap, BTreeSet};

use annulus_backup::history::StoredNamespace;
use annulus_backup::selection::{Point, Refusal, Selection, is_ambiguous, select};
use annulus_backup::sorter::{Run, Sorter};
use annulus_engine::journal::decode_file;
use annulus_engine::model::{Instant, NamespaceId, Timestamp, WallMicros};

use super::archives::{Stored, StoredBackup, archive_name};
use super::backup_target::Restored;
use super::history_log::key_name;
use super::{SIBLINGS, SimCluster, has_registers};
use crate::checker::{Violation, restore};
use crate::history::{Answer, EventId, Reading, Seen};

/// Restores have numbers above those of all clients and backups.
const FIRST_CLIENT: u32 = 1 << 24;
/// Small enough that the sorter writes and merges many runs.
const SORTER_MEMORY: usize = 8 << 10;

/// A restore that is planned.
pub(super) struct RestorePoint {
    /// It must contain the writes that were acknowledged before this time,
    earliest: Instant,
    /// and none that began after this time.
    pub(super) latest: Instant,
    /// The time to restore, in microseconds since 2024.
    time_us: u64,
    /// The backup to restore instead.
    pub(super) backup: Option<usize>,
    /// The oldest schema generation of the running nodes at `earliest`.
    generation: u64,
    reads: Vec<(NamespaceId, u32, Option<EventId>)>,
}

/// What a restore reads.
struct Selected {
    /// The index of its backup in the target.
    backup: usize,
    journals: Vec<Run>,
    namespaces: Vec<StoredNamespace>,
    /// The most nodes that were missing in two consecutive intervals.
    missing: usize,
}

impl SimCluster {
    /// Plans a restore to the time `skew_us` from now.
    pub fn plan_restore(&mut self, skew_us: u64) {
        let point = self.begin_point(skew_us);
        self.archive.points.push(point);
    }

    pub(super) fn begin_point(&mut self, skew_us: u64) -> RestorePoint {
        let client = FIRST_CLIENT + u32::try_from(self.turns % (1 << 24)).expect("below 2^24");
        let (now, mut reads) = (self.now(), Vec::new());
        for target in &self.mix.targets.clone() {
            for key in 0..target.keys {
                // A restore may contain a value that a register has accepted and not yet chosen.
                let is_read = !has_registers(target.namespace);
                let read = is_read
                    .then(|| self.history_log.begin_read(now, client, target.namespace, key));
                reads.push((target.namespace, key, read));
            }
        }
        RestorePoint {
            earliest: now,
            latest: now.after_nanos(2_000 * skew_us),
            time_us: self.executor.runtime().true_wall().0 + skew_us,
            backup: None,
            generation: self.generations().first().copied().unwrap_or(0),
            reads,
        }
    }

    /// The number of restores that were checked, and of those that were refused.
    #[must_use]
    pub fn restores(&self) -> (u64, u64) {
        self.archive.outcomes
    }

    /// Carries out the planned restores, and adds their results to the histories.
    pub fn restore_all(&mut self) {
        for point in std::mem::take(&mut self.archive.points) {
            let skew_us = point.latest.nanos_since(point.earliest) / 2_000;
            if point.backup.is_none() && self.archive.clock_error_us > skew_us {
                continue;
            }
            match self.select(&point) {
                Ok(mut selected) => {
                    self.archive.outcomes.0 += 1;
                    self.note(format!(
                        "a restore of backup {} to {:?}",
                        selected.backup, point.earliest
                    ));
                    let (journals, now) =
                        (std::mem::take(&mut selected.journals), WallMicros(point.time_us));
                    let restored =
                        self.restore_backup(selected.backup, &selected.namespaces, journals, now);
                    restored.inspect(|restored| self.check_restore(&point, &selected, restored));
                }
                Err(refusal) => {
                    self.archive.outcomes.1 += 1;
                    self.check_refusal(&point, &refusal);
                }
            }
        }
    }

    fn check_refusal(&mut self, point: &RestorePoint, refusal: &Refusal) {
        let what = format!("no restore to {:?}: {refusal:?}", point.earliest);
        self.note(what.clone());
        // By the nodes' clocks, the backup may end that much later.
        let margin_nanos = point.latest.nanos_since(point.earliest);
        let is_due = |StoredBackup { period: (began, ended), .. }: &StoredBackup| {
            ended.after_nanos(margin_nanos) < point.earliest
                && !self.may_have_gap((*began, *ended), point.latest)
        };
        if let Some(backup) = self.archive.backups.iter().find(|it| is_due(it)) {
            let what =
                format!("{what}, although no faults separate it from backup {}", backup.index);
            self.report_restore(0, what);
        }
    }

    fn select(&self, point: &RestorePoint) -> Result<Selected, Refusal> {
        let (backups, documents) = (&self.archive.backups, &self.archive.documents);
        if let Some(index) = point.backup {
            let selection = select(&backups[index].stored.interval, &[], Point::Backup)?;
            return Ok(read(&backups[index], &[], &selection));
        }
        if documents.last().is_some_and(|last| is_ambiguous(&last.interval, point.time_us)) {
            return Err(Refusal::ClockInDoubt);
        }
        // Any backup before the time must do, so the choice is arbitrary.
        let mut refusal = Refusal::BackupIsLater;
        let mut candidates: Vec<&StoredBackup> = backups.iter().collect();
        if point.time_us.is_multiple_of(2) {
            candidates.reverse();
        }
        for backup in candidates {
            let base = &backup.stored.interval;
            let Some(position) = base.position_in(&archive_name()) else { continue };
            let first = documents.iter().position(|it| it.interval.contains(position));
            let later = &documents[first.unwrap_or(documents.len())..];
            let intervals: Vec<_> = later.iter().map(|it| it.interval.clone()).collect();
            let selected = select(base, &intervals, Point::Time(point.time_us));
            match selected.and_then(|it| it.check(&it.namespaces).map(|()| it)) {
                Ok(selection) => return Ok(read(backup, later, &selection)),
                Err(Refusal::BackupIsLater) => {}
                Err(other) => refusal = other,
            }
        }
        Err(refusal)
    }

    fn check_restore(&mut self, point: &RestorePoint, selected: &Selected, restored: &Restored) {
        let namespaces =
            Vec::from_iter(selected.namespaces.iter().map(|it| (it.id, it.name.clone())));
        let generations = &self.common.generations;
        if !generations.borrow().has_namespaces(point.generation, point.latest, &namespaces) {
            self.report_restore(0, format!("no schema of that time has {namespaces:?}"));
        }
        let lacking = selected.missing + restored.impaired.len();
        let mut found: BTreeMap<NamespaceId, Vec<(u32, Vec<Seen>)>> = BTreeMap::new();
        let exact = point.reads.iter().filter(|it| !restored.contents.damaged.contains(&it.0));
        for &(namespace, key, read) in exact {
            let values = restored.contents.values.get(&(namespace, key_name(namespace, key)));
            let values =
                values.into_iter().flatten().map(|it| (it.version, it.expiry_ms, &it.value[..]));
            let values = self.history_log.seen(key, values);
            found.entry(namespace).or_default().push((key, values.clone()));
            let Some(read) = read else { continue };
            let replicas = self.history_log.replicas(namespace);
            // Whatever is missing or damaged, a restore that succeeds overlaps every majority.
            let present = replicas.saturating_sub(u8::try_from(lacking).unwrap_or(u8::MAX));
            let overlapping = if self.centres == 1 { replicas - replicas / 2 } else { 0 };
            let primaries = present.max(overlapping);
            let reading = Reading { values, as_of: Timestamp::ZERO, answers: primaries, primaries };
            self.history_log.end_read(namespace, read, point.latest, Answer::Values(reading));
        }
        let histories: BTreeMap<_, _> = self.histories().collect();
        let began = |(namespace, keys): (&NamespaceId, &Vec<(u32, Vec<Seen>)>)| {
            let values = keys.iter().flat_map(|(_, values)| values);
            values
                .filter_map(|seen| histories[namespace].put_of(seen.value))
                .map(|put| put.invoked)
                .max()
        };
        // A backup has no holes: it contains all that was acknowledged before any of its writes began.
        let last_began = found.iter().filter_map(began).max().filter(|_| point.backup.is_some());
        let earliest =
            point.earliest.0.max(last_began.filter(|_| selected.missing == 0).unwrap_or(0));
        let mut wrong = Vec::new();
        for (namespace, keys) in found.iter().filter(|(namespace, _)| **namespace != SIBLINGS) {
            let checked = restore::check(histories[namespace], keys, &(earliest..=point.latest.0));
            wrong.extend(
                checked.into_iter().map(|(key, what)| (key, format!("{namespace:?}: {what}"))),
            );
        }
        wrong.into_iter().for_each(|(key, what)| self.report_restore(key, what));
    }

    fn report_restore(&mut self, key: u32, what: String) {
        self.broken.push(Violation { checker: "restore", key, event: None, what });
    }
}

/// Sorts the journals of a selection, as a restore does.
fn read(base: &StoredBackup, later: &[Stored], selection: &Selection<'_>) -> Selected {
    let backup = &base.stored;
    let later = &later[..selection.later.len()];
    let mut sorter = Sorter::new(&std::env::temp_dir(), SORTER_MEMORY);
    let documents = later.iter().enumerate().map(|(index, it)| (Some(index), it));
    for (index, stored) in documents.chain([(None, backup)]) {
        for journal in &stored.journals {
            for entry in decode_file(&journal.bytes).expect("the simulated disk returned it whole")
            {
                let time_us = journal.began_us + entry.elapsed_us;
                if index.is_none_or(|index| selection.includes(index, journal.node, time_us)) {
                    sorter.push(&entry.record).expect("room for a temporary file");
                }
            }
        }
    }
    let intervals = [backup].into_iter().chain(later);
    let mut missing: Vec<Vec<u32>> = intervals.map(|it| it.interval.missing_nodes()).collect();
    missing.push(selection.missing_nodes());
    let in_both = |pair: &[Vec<u32>]| pair.concat().into_iter().collect::<BTreeSet<_>>().len();
    Selected {
        backup: base.index,
        journals: sorter.finish().expect("room for a temporary file"),
        namespaces: selection.namespaces.clone(),
        missing: missing.windows(2).map(in_both).max().unwrap_or(0),
    }
}

//! What one shard records for backups and archives: journals of its writes, the changes of the
//! schema, and whether its clock can be trusted. `commands/journal.rs` describes the steps.
//!
//! Invariant: within a series, each journal begins exactly where the previous one ends. Times
//! inside a journal come from the monotonic clock, and are anchored to the wall clock at its end.
//! The server and the simulation drive the same recorder. Off the hot path.

use std::collections::BTreeMap;
use std::path::Path;

use annulus_engine::disk::Disk;
use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::model::{ClockState, Timestamp};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{EndedJournal, Journal, JournalFile, Shard};
use annulus_engine::{Error, Result};
use annulus_node::metadata::namespaces::Schema;
use serde::{Deserialize, Serialize};

use super::history::{Change, Namespaces, Quorum, add_quorum, namespaces_of, quorums_of};

/// The names of archives' series begin with this.
pub const ARCHIVE_PREFIX: &str = "archive-";
/// The error of a rotation that comes too late begins with this.
pub(super) const PASSED: &str = "the node has already passed journal";
/// A step of the wall clock is taken for a correction when it has lasted this long, in microseconds.
const STEP_TRUSTED_US: u64 = 600_000_000;
/// Most changes of the namespaces in one journal.
const CHANGES_MAX: usize = 20_000;

/// The reply to a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rotated {
    /// A timestamp that is not below any that the shard has used or reported.
    pub moment: u64,
    /// The node's wall clock, in microseconds since 2024.
    pub wall_us: u64,
    /// Microseconds since the rotation: more than 0 if the request was a repetition.
    pub age_us: u64,
}

/// Where an archive stood on one shard when a journal of another series ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenArchive {
    pub(super) series: String,
    pub(super) sequence: u64,
    pub(super) instance: u64,
    pub(super) is_timed: bool,
}

/// What a shard reports about one or several consecutive journals, apart from their files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardReport {
    /// When they began, in microseconds since 2024: `ended_us` minus their duration.
    pub began_us: u64,
    pub(super) ended_us: u64,
    /// Differs after the shard has lost the series and opened it anew, perhaps under the same number.
    pub(super) instance: u64,
    /// Whether the wall clock at the end agreed with the monotonic clock since the series began.
    pub(super) is_timed: bool,
    pub(super) archives: Vec<OpenArchive>,
    /// One history for each journal. Only shard 0 records these and the quorums.
    pub(super) histories: Vec<Vec<Change>>,
    pub(super) quorums: Vec<Quorum>,
}

/// See the module.
pub struct Recorder<D: Disk, R: Runtime> {
    runtime: R,
    series: BTreeMap<String, Series<D, R>>,
    moment: u64,
}

struct Series<D: Disk, R: Runtime> {
    sequence: u64,
    instance: u64,
    open: OpenPart<D, R>,
    ended: BTreeMap<u64, (EndedJournal<D, R>, ShardReport)>,
    clock: ClockTrust,
}

struct OpenPart<D: Disk, R: Runtime> {
    journal: Journal<D, R>,
    namespaces: Namespaces,
    /// With times since the journal was opened.
    history: Vec<Change>,
    quorums: Vec<Quorum>,
    /// The node's ID, on the shard that records the schema.
    node: Option<u32>,
}

impl<D: Disk, R: Runtime> Recorder<D, R> {
    /// A recorder without any series.
    pub fn new(runtime: R) -> Recorder<D, R> {
        Recorder { runtime, series: BTreeMap::new(), moment: 0 }
    }

    /// Call whenever the shard applies a new schema.
    pub fn note_schema(&mut self, schema: &Schema) {
        self.series.values_mut().for_each(|series| series.open.note_schema(schema));
    }

    /// Ends the open journal of a series, if there is one, and opens journal `sequence` in `dir`.
    ///
    /// # Errors
    /// The series is beyond that journal.
    pub fn rotate(
        &mut self,
        shard: &Shard<D, R>,
        schema: &Schema,
        (name, dir): (&str, &Path),
        sequence: u64,
    ) -> Result<Rotated> {
        let clocks = Clocks::read(&self.runtime);
        let current = self.series.get(name).map(|series| series.sequence);
        if sequence == 0 || current > Some(sequence) {
            let what = format!("{PASSED} {sequence} of `{name}`");
            return Err(Error::Invalid { what });
        }
        if current != Some(sequence) {
            let open = OpenPart::new(shard, schema, dir, sequence);
            let archives = self.open_archives(name, clocks);
            let series = match self.series.remove(name) {
                Some(series) => series.advance(shard, (open, sequence), archives, clocks),
                None => Series {
                    instance: clocks.wall_us ^ clocks.monotonic_us.rotate_left(32),
                    sequence,
                    open,
                    ended: BTreeMap::new(),
                    clock: ClockTrust::new(clocks),
                },
            };
            self.series.insert(name.to_owned(), series);
        }
        let now = Timestamp::new(annulus_engine::model::WallMicros(clocks.wall_us), 0);
        self.moment = (self.moment + 1).max(shard.clock_last().max(now).0);
        let age_us = self.series[name].open.journal.elapsed_us();
        Ok(Rotated { moment: self.moment, wall_us: clocks.wall_us, age_us })
    }

    fn open_archives(&self, except: &str, clocks: Clocks) -> Vec<OpenArchive> {
        let archives = self.series.iter().filter(|(name, _)| name.starts_with(ARCHIVE_PREFIX));
        let open = archives.filter(|(name, _)| *name != except).map(|(name, series)| OpenArchive {
            series: name.clone(),
            sequence: series.sequence,
            instance: series.instance,
            is_timed: series.clock.agrees(clocks),
        });
        open.collect()
    }

    /// Waits for the files of ended journals.
    ///
    /// # Errors
    /// One of them is incomplete, or the shard does not have it.
    pub fn collect(
        &self,
        name: &str,
        sequences: std::ops::RangeInclusive<u64>,
    ) -> impl Future<Output = Result<(ShardReport, Vec<JournalFile>)>> + use<D, R> {
        let ended = self.series.get(name).map(|series| &series.ended);
        let parts: Option<Vec<_>> = sequences.map(|it| ended?.get(&it).cloned()).collect();
        async move {
            let missing = || Error::Invalid {
                what: "the journal does not exist: the node has restarted or joined".to_owned(),
            };
            let (mut whole, mut files) = (None::<ShardReport>, Vec::new());
            for (journal, mut report) in parts.ok_or_else(missing)? {
                if report.histories.iter().any(|history| history.len() > CHANGES_MAX) {
                    return Err(Error::Busy { what: "too many changes of namespaces" });
                }
                files.extend(journal.files().await?);
                if let Some(earlier) = whole.take() {
                    report.began_us = earlier.began_us;
                    report.histories.splice(0..0, earlier.histories);
                    earlier.quorums.into_iter().for_each(|it| add_quorum(&mut report.quorums, it));
                }
                whole = Some(report);
            }
            Ok((whole.ok_or_else(missing)?, files))
        }
    }

    /// Forgets the ended journals up to `sequence`. The caller deletes their files.
    pub fn discard(&mut self, name: &str, sequence: u64) {
        if let Some(series) = self.series.get_mut(name) {
            series.ended.retain(|ended, _| *ended > sequence);
        }
    }

    /// Stops a series and forgets it.
    pub fn stop(&mut self, name: &str) {
        self.series.remove(name);
    }
}

/// The number of the journal to which a file belongs.
#[must_use]
pub fn sequence_of_file(name: &str) -> Option<u64> {
    name.split_once('-')?.0.parse().ok()
}

impl<D: Disk, R: Runtime> Series<D, R> {
    fn advance(
        mut self,
        shard: &Shard<D, R>,
        (next, sequence): (OpenPart<D, R>, u64),
        archives: Vec<OpenArchive>,
        clocks: Clocks,
    ) -> Series<D, R> {
        let OpenPart { journal, mut history, quorums, node, .. } = self.open;
        let began_us = clocks.wall_us.saturating_sub(journal.elapsed_us());
        history.iter_mut().for_each(|change| change.at_us += began_us);
        let report = ShardReport {
            began_us,
            ended_us: clocks.wall_us,
            instance: self.instance,
            is_timed: self.clock.check(clocks),
            archives,
            histories: node.map(|_| history).into_iter().collect(),
            quorums,
        };
        self.ended.insert(sequence - 1, (journal.end(shard), report));
        Series { sequence, open: next, ..self }
    }
}

impl<D: Disk, R: Runtime> OpenPart<D, R> {
    fn new(shard: &Shard<D, R>, schema: &Schema, dir: &Path, sequence: u64) -> OpenPart<D, R> {
        let identity = shard.identity();
        // The time keeps apart the files of two starts of the node.
        let prefix = format!("{sequence}-{}-{:x}", identity.shard, shard.clock_last().0);
        let mut part = OpenPart {
            journal: shard.open_journal(dir, prefix),
            namespaces: Namespaces::new(),
            history: Vec::new(),
            quorums: Vec::new(),
            node: (identity.shard == 0).then_some(identity.node.0),
        };
        part.note_schema(schema);
        part
    }

    fn note_schema(&mut self, schema: &Schema) {
        let Some(node) = self.node.filter(|_| self.history.len() <= CHANGES_MAX) else { return };
        quorums_of(schema, node).into_iter().for_each(|it| add_quorum(&mut self.quorums, it));
        let namespaces = namespaces_of(schema);
        let elapsed_us = if self.history.is_empty() { 0 } else { self.journal.elapsed_us() };
        let change =
            Change::between(&self.namespaces, &namespaces, schema.generation(), elapsed_us);
        self.history.extend((!change.is_empty()).then_some(change));
        self.namespaces = namespaces;
    }
}

/// A reading of the node's clocks.
#[derive(Clone, Copy)]
struct Clocks {
    wall_us: u64,
    monotonic_us: u64,
    /// Whether the node has compared its clock with the others since it started.
    is_known: bool,
}

impl Clocks {
    fn read<R: Runtime>(runtime: &R) -> Clocks {
        let clock = runtime.node_clock();
        let is_known = clock.is_none_or(|it| it.is_known() && it.state() != ClockState::Unknown);
        Clocks { wall_us: runtime.wall().0, monotonic_us: runtime.now().0 / 1000, is_known }
    }

    fn offset_us(self) -> i64 {
        self.wall_us.cast_signed().wrapping_sub(self.monotonic_us.cast_signed())
    }
}

/// Decides whether to believe the wall clock. After a step it is not believed until it steps back,
/// or until the step has lasted for [`STEP_TRUSTED_US`].
struct ClockTrust {
    /// Wall time minus monotonic time, when the wall clock was last believed.
    offset_us: Option<i64>,
    /// The offset after a step, and since when it has applied.
    stepped: Option<(i64, u64)>,
}

impl ClockTrust {
    fn new(clocks: Clocks) -> ClockTrust {
        ClockTrust { offset_us: clocks.is_known.then(|| clocks.offset_us()), stepped: None }
    }

    fn agrees(&self, clocks: Clocks) -> bool {
        clocks.is_known && self.offset_us.is_none_or(|offset_us| is_near(offset_us, clocks))
    }

    /// Whether the wall clock is believed now.
    fn check(&mut self, clocks: Clocks) -> bool {
        if self.agrees(clocks) {
            *self = ClockTrust::new(clocks);
            return true;
        }
        match self.stepped.filter(|(offset_us, _)| is_near(*offset_us, clocks)) {
            Some((_, since_us)) if clocks.monotonic_us - since_us >= STEP_TRUSTED_US => {
                *self = ClockTrust::new(clocks);
            }
            Some(_) => {}
            None => self.stepped = Some((clocks.offset_us(), clocks.monotonic_us)),
        }
        false
    }
}

fn is_near(offset_us: i64, clocks: Clocks) -> bool {
    offset_us.abs_diff(clocks.offset_us()) <= CLOCK_OFFSET_MAX_US
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clocks(seconds: u64, ahead_seconds: u64) -> Clocks {
        let (monotonic_us, ahead_us) = (seconds * 1_000_000, ahead_seconds * 1_000_000);
        Clocks { wall_us: (1 << 40) + monotonic_us + ahead_us, monotonic_us, is_known: true }
    }

    #[test]
    fn clock_is_doubted_after_a_step_until_it_steps_back() {
        let mut trust = ClockTrust::new(clocks(0, 0));
        let believed = [(10, 0), (20, 3_600), (30, 3_600), (40, 0)]
            .map(|(seconds, ahead)| trust.check(clocks(seconds, ahead)));
        assert_eq!(believed, [true, false, false, true]);
    }

    #[test]
    fn clock_step_is_believed_after_ten_minutes() {
        let mut trust = ClockTrust::new(clocks(0, 0));
        let believed = [(10, 5), (500, 9), (1_000, 9), (1_100, 9), (1_110, 9)]
            .map(|(seconds, ahead)| trust.check(clocks(seconds, ahead)));
        assert_eq!(believed, [false, false, false, false, true]);
    }
}

//! What one shard records for backups and archives: journals of its writes, the changes of the
//! schema, and whether its clock can be trusted. `commands/journal.rs` describes the steps.
//!
//! Invariant: within a series, each journal begins exactly where the previous one ends. Times
//! inside a journal come from the monotonic clock, and are anchored to the wall clock at its end.
//! An archive's series continues across a clean restart: see [`Recorder::suspend`].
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

use super::history::{
    Change, Namespaces, Quorum, add_quorum, namespaces_at, namespaces_of, quorums_of,
};

/// The names of archives' series begin with this.
pub const ARCHIVE_PREFIX: &str = "archive-";
/// The error of a rotation that comes too late begins with this.
pub(super) const PASSED: &str = "the node has already passed journal";
/// The error of a node that replies, but has not recorded a journal, begins with this.
pub(super) const NOT_RECORDED: &str = "the journal does not exist";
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
    /// The number under which the last of them was opened. Earlier releases do not report it.
    #[serde(default)]
    pub(super) opened_as: Option<u64>,
}

impl ShardReport {
    /// The nodes that held data at any time during the journals. A node can occur more than once.
    #[doc(hidden)]
    pub fn holders(&self) -> impl Iterator<Item = u32> {
        self.quorums.iter().flat_map(|quorum| &quorum.nodes).copied()
    }

    /// A report with the same times, for another shard of the node that has recorded nothing.
    #[doc(hidden)]
    #[must_use]
    pub fn for_missing_shard(&self) -> ShardReport {
        let (archives, histories, quorums) = Default::default();
        ShardReport { instance: 0, opened_as: None, archives, histories, quorums, ..*self }
    }

    /// Extends this report back over that of the preceding journals.
    pub(super) fn prepend(&mut self, earlier: ShardReport) {
        self.began_us = earlier.began_us;
        self.histories.splice(0..0, earlier.histories);
        earlier.quorums.into_iter().for_each(|it| add_quorum(&mut self.quorums, it));
    }
}

/// The journals of a series on a shard that has been closed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Suspended {
    /// The last record of the shard's log.
    pub(super) log_end: u64,
    /// When the shard's directory was created, in microseconds since 2024.
    pub(super) created_us: u64,
    /// A timestamp that is not below any that the shard has used or reported.
    pub(super) moment: u64,
    /// The consecutive journals before `open` that have not been discarded, oldest first.
    pub(super) ended: Vec<SuspendedJournal>,
    pub(super) open: SuspendedJournal,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SuspendedJournal {
    pub(super) sequence: u64,
    pub(super) report: ShardReport,
    /// Names, and sizes in bytes.
    pub(super) files: Vec<(String, u64)>,
}

impl Suspended {
    /// Greater for each later suspension of the shard.
    #[must_use]
    pub fn moment(&self) -> u64 {
        self.moment
    }

    /// The names of the journals' files, without any directory.
    pub fn file_names(&self) -> impl Iterator<Item = &std::ffi::OsStr> {
        let files = self.ended.iter().chain([&self.open]).flat_map(|journal| &journal.files);
        files.filter_map(|(name, _)| Path::new(name).file_name())
    }

    /// Whether any of the journals contains a write.
    #[must_use]
    pub fn has_files(&self) -> bool {
        self.ended.iter().chain([&self.open]).any(|journal| !journal.files.is_empty())
    }
}

impl SuspendedJournal {
    async fn new<D: Disk, R: Runtime>(
        sequence: u64,
        (journal, report): (EndedJournal<D, R>, ShardReport),
    ) -> Result<SuspendedJournal> {
        check_history(&report)?;
        let files = journal.files().await?.into_iter().map(|it| (it.name, it.size));
        Ok(SuspendedJournal { sequence, report, files: files.collect() })
    }

    fn files(&self) -> Vec<JournalFile> {
        self.files.iter().map(|(name, size)| JournalFile::new(name.clone(), *size)).collect()
    }
}

/// The open and ended journals of one shard, by series.
pub struct Recorder<D: Disk, R: Runtime> {
    runtime: R,
    series: BTreeMap<String, Series<D, R>>,
    moment: u64,
}

struct Series<D: Disk, R: Runtime> {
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
    sequence: u64,
    /// If an earlier process opened it: when, and whether that process believed its clock.
    resumed: Option<(u64, bool)>,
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
        let current = self.series.get(name).map(|series| series.open.sequence);
        if sequence == 0 || current > Some(sequence) {
            let what = format!("{PASSED} {sequence} of `{name}`");
            return Err(Error::Invalid { what });
        }
        if current != Some(sequence) {
            let open = OpenPart::new(shard, schema, dir, sequence);
            let archives = self.open_archives(name, clocks);
            let series = match self.series.remove(name) {
                Some(series) => series.advance(shard, open, archives, clocks),
                None => Series {
                    instance: clocks.wall_us ^ clocks.monotonic_us.rotate_left(32),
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
            sequence: series.open.sequence,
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
        let (report, ended) = (self.report(name, sequences.clone()), self.series.get(name));
        let parts = Vec::from_iter(sequences.map_while(|it| ended?.ended.get(&it).cloned()));
        async move {
            let (whole, mut files) = (report?, Vec::new());
            for (journal, _) in parts {
                files.extend(journal.files().await?);
            }
            Ok((whole, files))
        }
    }

    /// The report about ended journals, even if their files are incomplete.
    ///
    /// # Errors
    /// The shard does not have one of them, or its history is incomplete.
    #[doc(hidden)]
    pub fn report(
        &self,
        name: &str,
        sequences: std::ops::RangeInclusive<u64>,
    ) -> Result<ShardReport> {
        let missing =
            || Error::Invalid { what: format!("{NOT_RECORDED}: the node has crashed or joined") };
        let (series, mut whole) = (self.series.get(name).ok_or_else(missing)?, None);
        for sequence in sequences {
            let mut report = series.ended.get(&sequence).ok_or_else(missing)?.1.clone();
            check_history(&report)?;
            if let Some(earlier) = whole {
                report.prepend(earlier);
            }
            whole = Some(report);
        }
        whole.ok_or_else(missing)
    }

    /// The instance of each series.
    #[doc(hidden)]
    #[must_use]
    pub fn instances(&self) -> BTreeMap<String, u64> {
        self.series.iter().map(|(name, series)| (name.clone(), series.instance)).collect()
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

    /// Ends the series of all archives, after `shard` has been closed. Returns each by its name, or why its
    /// open journal is incomplete.
    pub async fn suspend(self, shard: &Shard<D, R>) -> Vec<(String, Result<Suspended>)> {
        let (clocks, mut all) = (Clocks::read(&self.runtime), Vec::new());
        let now = Timestamp::new(annulus_engine::model::WallMicros(clocks.wall_us), 0);
        let moment = (self.moment + 1).max(shard.clock_last().max(now).0);
        for (name, series) in self.series {
            if name.starts_with(ARCHIVE_PREFIX) {
                all.push((name, series.suspend(shard, clocks, moment).await));
            }
        }
        all
    }

    /// Continues a suspended series whose files are in `dir`. Call it before the shard accepts writes.
    ///
    /// # Errors
    /// The journals may lack writes, or their times would be out of order.
    pub fn resume(
        &mut self,
        shard: &Shard<D, R>,
        schema: &Schema,
        (name, dir): (&str, &Path),
        Suspended { log_end, created_us, ended, open: last, .. }: Suspended,
    ) -> Result<()> {
        let clocks = Clocks::read(&self.runtime);
        let refuse = |what: &str| Err(Error::Invalid { what: what.to_owned() });
        if log_end != shard.recovered().0 || created_us != shard.identity().created.0 {
            return refuse("the commit log has changed since the journal was suspended");
        }
        if clocks.wall_us < last.report.ended_us {
            return refuse("the clock was set back while the node was stopped");
        }
        let (files, report) = (last.files(), last.report);
        let elapsed_us = clocks.wall_us.saturating_sub(report.began_us);
        let mut history = report.histories.into_iter().next().unwrap_or_default();
        history.iter_mut().for_each(|it| it.at_us = it.at_us.saturating_sub(report.began_us));
        let mut open = OpenPart {
            journal: shard.resume_journal(
                dir,
                file_prefix(shard, last.sequence),
                files,
                elapsed_us,
            ),
            namespaces: namespaces_at(&history, u64::MAX).unwrap_or_default().1,
            history,
            quorums: report.quorums,
            node: recording_node(shard),
            sequence: last.sequence,
            resumed: Some((report.began_us, report.is_timed)),
        };
        open.note_schema(schema);
        let ended = ended.into_iter().map(|it| {
            let journal = shard.resume_journal(dir, String::new(), it.files(), 0).end(shard);
            (it.sequence, (journal, it.report))
        });
        let (instance, clock) = (report.instance, ClockTrust::new(clocks));
        self.series
            .insert(name.to_owned(), Series { instance, open, ended: ended.collect(), clock });
        Ok(())
    }
}

fn check_history(report: &ShardReport) -> Result<()> {
    match report.histories.iter().any(|history| history.len() > CHANGES_MAX) {
        true => Err(Error::Busy { what: "too many changes of namespaces" }),
        false => Ok(()),
    }
}

fn file_prefix<D: Disk, R: Runtime>(shard: &Shard<D, R>, sequence: u64) -> String {
    // The time keeps apart the files of two starts of the node.
    format!("{sequence}-{}-{:x}", shard.identity().shard, shard.clock_last().0)
}

/// The node's ID, on the shard that records the schema.
fn recording_node<D: Disk, R: Runtime>(shard: &Shard<D, R>) -> Option<u32> {
    (shard.identity().shard == 0).then_some(shard.identity().node.0)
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
        next: OpenPart<D, R>,
        archives: Vec<OpenArchive>,
        clocks: Clocks,
    ) -> Series<D, R> {
        let (journal, report) = self.open.end(shard, self.instance, &mut self.clock, clocks);
        self.ended.insert(next.sequence - 1, (journal, ShardReport { archives, ..report }));
        Series { open: next, ..self }
    }

    async fn suspend(
        mut self,
        shard: &Shard<D, R>,
        clocks: Clocks,
        moment: u64,
    ) -> Result<Suspended> {
        let (sequence, mut ended) = (self.open.sequence, Vec::new());
        let open = self.open.end(shard, self.instance, &mut self.clock, clocks);
        let open = SuspendedJournal::new(sequence, open).await?;
        for earlier in (0..sequence).rev() {
            let Some(journal) = self.ended.remove(&earlier) else { break };
            // The archiver finds out that the node lacks an incomplete one.
            let Ok(journal) = SuspendedJournal::new(earlier, journal).await else { break };
            ended.push(journal);
        }
        ended.reverse();
        let (log_end, created_us) = (shard.durable().0, shard.identity().created.0);
        Ok(Suspended { log_end, created_us, moment, ended, open })
    }
}

impl<D: Disk, R: Runtime> OpenPart<D, R> {
    fn new(shard: &Shard<D, R>, schema: &Schema, dir: &Path, sequence: u64) -> OpenPart<D, R> {
        let mut part = OpenPart {
            journal: shard.open_journal(dir, file_prefix(shard, sequence)),
            namespaces: Namespaces::new(),
            history: Vec::new(),
            quorums: Vec::new(),
            node: recording_node(shard),
            sequence,
            resumed: None,
        };
        part.note_schema(schema);
        part
    }

    fn end(
        self,
        shard: &Shard<D, R>,
        instance: u64,
        clock: &mut ClockTrust,
        clocks: Clocks,
    ) -> (EndedJournal<D, R>, ShardReport) {
        let OpenPart { journal, mut history, quorums, node, sequence, resumed, .. } = self;
        let began_us = clocks.wall_us.saturating_sub(journal.elapsed_us());
        history.iter_mut().for_each(|change| change.at_us += began_us);
        // The wall clock has measured the downtime, and may have been corrected since.
        let is_anchored = resumed.is_none_or(|(first_us, was_timed)| {
            was_timed && first_us.abs_diff(began_us) <= CLOCK_OFFSET_MAX_US
        });
        let report = ShardReport {
            began_us,
            ended_us: clocks.wall_us,
            instance,
            is_timed: clock.check(clocks) && is_anchored,
            archives: Vec::new(),
            histories: node.map(|_| history).into_iter().collect(),
            quorums,
            opened_as: Some(sequence),
        };
        (journal.end(shard), report)
    }

    fn note_schema(&mut self, schema: &Schema) {
        let Some(node) = self.node.filter(|_| self.history.len() <= CHANGES_MAX) else { return };
        quorums_of(schema, node).into_iter().for_each(|it| add_quorum(&mut self.quorums, it));
        let namespaces = namespaces_of(schema);
        let elapsed_us = if self.history.is_empty() { 0 } else { self.journal.elapsed_us() };
        let change = Change::between(&self.namespaces, &namespaces, schema.epoch(), elapsed_us);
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
    /// The sum of the wall clock's steps since that comparison.
    stepped_us: i64,
}

impl Clocks {
    fn read<R: Runtime>(runtime: &R) -> Clocks {
        let clock = runtime.node_clock();
        let is_known = clock.is_none_or(|it| it.is_known() && it.state() != ClockState::Unknown);
        let (wall_us, monotonic_us) = (runtime.wall().0, runtime.now().0 / 1000);
        Clocks {
            wall_us,
            monotonic_us,
            is_known,
            stepped_us: clock.map_or(0, |it| it.stepped_us()),
        }
    }

    fn offset_us(self) -> i64 {
        self.wall_us.cast_signed().wrapping_sub(self.monotonic_us.cast_signed())
    }
}

/// Decides whether to believe the wall clock. After a step it is not believed until it steps back,
/// or until the step has lasted for [`STEP_TRUSTED_US`].
struct ClockTrust {
    /// Wall time minus monotonic time, when the wall clock was last believed. `None` stands for the first clock that the node
    /// has accepted.
    offset_us: Option<i64>,
    /// The offset after a step, and since when it has applied.
    stepped: Option<(i64, u64)>,
}

impl ClockTrust {
    fn new(clocks: Clocks) -> ClockTrust {
        ClockTrust { offset_us: clocks.is_known.then(|| clocks.offset_us()), stepped: None }
    }

    fn agrees(&self, clocks: Clocks) -> bool {
        let first_us = clocks.offset_us().wrapping_sub(clocks.stepped_us);
        clocks.is_known && is_near(self.offset_us.unwrap_or(first_us), clocks)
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
        let wall_us = (1 << 40) + monotonic_us + ahead_us;
        Clocks { wall_us, monotonic_us, is_known: true, stepped_us: ahead_us.cast_signed() }
    }

    #[test]
    fn clock_step_is_noticed_if_the_series_began_before_the_clock_was_known() {
        let unknown = Clocks { is_known: false, stepped_us: 0, ..clocks(0, 70) };
        assert!(ClockTrust::new(unknown).check(clocks(10, 0)));
        assert!(!ClockTrust::new(unknown).check(clocks(10, 1)));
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

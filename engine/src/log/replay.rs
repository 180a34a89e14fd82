//! Log replay: which records survived, and whether any durable record is missing.
//!
//! Invariant: [`replay`] visits exactly a prefix of what was appended, or fails with the file and
//! offset. A batch that fails validation is the log's *torn tail* unless there is evidence that it
//! was durable: a later batch whose `synced` field covers it, a clean close, or a later boot epoch
//! that began after it. Then it is *corruption*: if the caller accepts the loss, the valid rest is
//! visited too, and the lost records are reported (`loss.rs`).
//!
//! Later batches that are intact but are no such evidence do not change this: several were in
//! flight at the crash, and any of them may have survived. They were never acknowledged, and are
//! ignored.
//!
//! On the recovery path; the only state is the window over the file being read.

use std::collections::VecDeque;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;

use super::Lsn;
use super::format::{
    BATCH_HEADER_SIZE, BatchHeader, Control, Invalid, LogIdentity, Records, ReplayItem,
    SEGMENT_HEADER_SIZE, SegmentHeader, VERSION, parse_name, segment_name,
};
use super::loss::{Claim, Loss, OnDamage, batch_bytes, find_batch, find_claim, refusal};
use crate::buffer::AlignedBuf;
use crate::disk::{Disk, File, OpenMode};
use crate::error::{Error, Result};

/// Size of one read, in bytes.
const READ_SIZE: usize = 1 << 20;
/// Number of read-ahead requests in progress while earlier bytes are parsed.
const READS_AHEAD: usize = 4;

/// Where the log ended, and what [`super::CommitLog::start`] needs to continue it.
#[derive(Clone, Debug)]
pub struct ReplayEnd {
    /// The log that was read.
    pub identity: LogIdentity,
    /// Last record in the log; zero when there is none.
    pub last: Lsn,
    /// Number of the next record: above `last`, and at least the `from` given to replay.
    pub next: Lsn,
    /// Whether the log was closed cleanly.
    pub clean: bool,
    /// Records visited.
    pub records: u64,
    /// Bytes of segments read.
    pub bytes: u64,
    /// Where the log was truncated, if anything was found beyond its end.
    pub torn: Option<TornTail>,
    /// Durable data that is lost, if the caller accepted the loss.
    pub losses: Vec<Loss>,
    /// Segments with lost data. The log does not modify them; the caller keeps a second link to
    /// them, and removes them when all readable records are in tables.
    pub damaged: Vec<PathBuf>,
    pub(super) boot_epoch: u64,
    pub(super) next_segment: u64,
    pub(super) segments: Vec<OldSegment>,
    pub(super) unproven: Vec<Extent>,
}

/// Writes that a crash interrupted. They were not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The segment.
    pub path: PathBuf,
    /// Where the first batch is missing or torn.
    pub offset: u64,
}

/// A segment of an earlier boot epoch.
#[derive(Clone, Debug)]
pub(super) struct OldSegment {
    pub(super) path: PathBuf,
    /// Last valid record in it; zero when it is free.
    pub(super) last: Lsn,
    boot_epoch: u64,
}

/// Valid bytes without evidence that they are durable.
#[derive(Clone, Debug)]
pub(super) struct Extent {
    pub(super) path: PathBuf,
    pub(super) offset: u64,
    pub(super) size: u64,
    last: Lsn,
}

impl ReplayEnd {
    /// The end of a log that has no segments; its first record will be `next`.
    #[must_use]
    pub fn fresh(identity: LogIdentity, next: Lsn) -> ReplayEnd {
        let next = next.max(Lsn(1));
        ReplayEnd {
            identity,
            last: Lsn(next.0 - 1),
            next,
            clean: true,
            records: 0,
            bytes: 0,
            torn: None,
            losses: Vec::new(),
            damaged: Vec::new(),
            boot_epoch: 0,
            next_segment: 1,
            segments: Vec::new(),
            unproven: Vec::new(),
        }
    }

    /// The number of boot epochs with segments that are still needed.
    pub(crate) fn needed_boot_epochs(&self) -> usize {
        let needed = self.segments.iter().filter(|old| old.last > Lsn::ZERO);
        let mut epochs: Vec<u64> = needed.map(|old| old.boot_epoch).collect();
        epochs.dedup();
        epochs.len()
    }

    /// Counts the records up to `logged` as lost: files at the end of the log in `dir` are missing.
    pub(crate) fn lose_end(&mut self, dir: &Path, what: String, logged: Lsn) {
        let records = Some((self.last.next(), logged));
        let path = dir.to_owned();
        self.losses.push(Loss { path, offset: 0, what, records, bytes: 0 });
        self.last = logged;
        self.next = self.next.max(logged.next());
        self.clean = false;
    }
}

/// Reads the log in `dir` and visits each surviving record from number `from` on, in order. Records
/// before `from` are in tables; segments that hold only such records are not read.
///
/// # Errors
/// `Corrupt` (file, offset) when durable records are missing or corrupt; `Mismatch` when the log
/// belongs to another cluster or shard, or to a newer version; `Io`. The caller must discard what
/// was visited before an error. The files are unchanged.
pub async fn replay<D: Disk>(
    disk: &D,
    dir: &Path,
    identity: LogIdentity,
    from: Lsn,
    visit: &mut dyn FnMut(Lsn, ReplayItem<'_>),
) -> Result<ReplayEnd> {
    replay_with(disk, dir, identity, from, OnDamage::Refuse, visit, &mut || None).await
}

/// Work that must complete before replay continues.
pub type Relief = Pin<Box<dyn Future<Output = Result<()>>>>;

/// Like [`replay`], but calls `relief` after each batch and first runs the work that it returns, so
/// that not everything visited must fit in memory. If corruption is accepted, `Seen` records after
/// it are not visited: the writes that they count as merged may be the lost ones.
///
/// # Errors
/// As [`replay`], and those of `relief`. If corruption is accepted, `Corrupt` only when the files
/// do not belong to one log.
pub async fn replay_with<D: Disk>(
    disk: &D,
    dir: &Path,
    identity: LogIdentity,
    from: Lsn,
    on_damage: OnDamage,
    visit: &mut dyn FnMut(Lsn, ReplayItem<'_>),
    relief: &mut dyn FnMut() -> Option<Relief>,
) -> Result<ReplayEnd> {
    let names = match disk.list(dir).await {
        Ok(names) => names,
        Err(error) if error.is_not_found() => return Ok(ReplayEnd::fresh(identity, from)),
        Err(error) => return Err(error),
    };
    let mut ids: Vec<u64> = names.iter().filter_map(|name| parse_name(name)).collect();
    ids.sort_unstable();
    let mut segments: Vec<Found<D::File>> = Vec::with_capacity(ids.len());
    let newest = ids.last().copied();
    let mut end = ReplayEnd::fresh(identity, from);
    if ids.is_empty() && from > Lsn(1) {
        let what = format!("no log segment found, but records up to {} were logged", from.0 - 1);
        let path = dir.to_owned();
        end.losses.push(Loss { path, offset: 0, what, records: None, bytes: 0 });
    }
    let mut abandoned = Vec::new();
    for id in ids {
        let found = match Found::open(disk, dir, identity, id).await {
            Ok(found) => found,
            Err(Error::Corrupt { offset, what, .. }) => {
                let path = dir.join(segment_name(id));
                let len = disk.open(&path, OpenMode::Read).await?.len().await?;
                let bytes = batch_bytes(len);
                end.losses.push(Loss { path: path.clone(), offset, what, records: None, bytes });
                end.damaged.push(path);
                continue;
            }
            Err(error) => return Err(error),
        };
        if found.len < found.header.size {
            let (offset, size) = (found.len, found.header.size);
            let what = format!("truncated to {offset} of {size} bytes");
            let (path, bytes) = (found.path.clone(), size - offset);
            end.losses.push(Loss { path: path.clone(), offset, what, records: None, bytes });
            end.damaged.push(path);
        }
        if let Some(before) = segments.last() {
            if found.is_abandoned(before) {
                let (path, boot_epoch) = (found.path, found.header.life);
                abandoned.push(OldSegment { path, last: Lsn::ZERO, boot_epoch });
                continue;
            }
            found.follows(before)?;
        }
        segments.push(found);
    }
    let mut walk = Walk {
        segments: &segments,
        identity,
        from: from.max(Lsn(1)),
        next: from.max(Lsn(1)),
        joined: false,
        on_damage,
        end,
        unproven: VecDeque::new(),
    };
    walk.run(&mut Visitor { visit, relief }).await?;
    walk.end.segments.splice(..0, abandoned);
    let end = walk.finish(newest);
    if on_damage == OnDamage::Refuse && !end.losses.is_empty() {
        return Err(refusal(&end.losses, end.records));
    }
    Ok(end)
}

/// The first record that the segments in `dir` still contain, needed or not.
pub(crate) async fn first_kept<D: Disk>(
    disk: &D,
    dir: &Path,
    identity: LogIdentity,
) -> Result<Option<Lsn>> {
    let mut ids: Vec<u64> =
        disk.list(dir).await?.iter().filter_map(|name| parse_name(name)).collect();
    ids.sort_unstable();
    for id in ids {
        if let Some(first) = Found::open(disk, dir, identity, id).await?.first {
            return Ok(Some(first));
        }
    }
    Ok(None)
}

/// A segment found on disk, with a valid header.
pub(super) struct Found<F> {
    pub(super) path: PathBuf,
    pub(super) file: F,
    pub(super) len: u64,
    header: SegmentHeader,
    pub(super) salt: u64,
    /// Number of the first record, if the first batch header is valid.
    first: Option<Lsn>,
}

impl<F: File> Found<F> {
    async fn open<D: Disk<File = F>>(
        disk: &D,
        dir: &Path,
        identity: LogIdentity,
        id: u64,
    ) -> Result<Found<F>> {
        let path = dir.join(super::format::segment_name(id));
        let file = disk.open(&path, OpenMode::Read).await?;
        let len = file.len().await?;
        let bytes = file.read_at(0, 2 * SEGMENT_HEADER_SIZE).await?;
        let header = SegmentHeader::decode(&bytes)
            .map_err(|Invalid(what)| Error::corrupt(&path, 0, what))?;
        if header.version > VERSION {
            return Err(Error::Mismatch {
                path,
                what: format!(
                    "unsupported log format version {}; this release reads version {VERSION}",
                    header.version
                ),
                remedy: "open it with the newer release that wrote it",
            });
        }
        if header.identity() != identity {
            return Err(Error::Mismatch {
                path,
                what: format!(
                    "the log belongs to cluster {:032x} shard {}, expected cluster {:032x} shard {}",
                    header.identity().cluster,
                    header.shard,
                    identity.cluster,
                    identity.shard
                ),
                remedy: "move the file back to its original directory",
            });
        }
        if header.segment_id != id {
            let what = format!("its header identifies it as segment {}", header.segment_id);
            return Err(Error::corrupt(path, 16, what));
        }
        let salt = identity.segment_salt(id, header.life);
        let offset = SEGMENT_HEADER_SIZE;
        let first = bytes
            .get(offset..)
            .and_then(|bytes| BatchHeader::decode(bytes, salt, offset as u64).ok())
            .map(|header| Lsn(header.first));
        Ok(Found { path, file, len, header, salt, first })
    }

    /// Whether an earlier boot epoch failed to prepare this segment, and removed it. If the directory could not be
    /// synced, a crash can bring the file back, after a later epoch has used lower ids.
    fn is_abandoned(&self, before: &Found<F>) -> bool {
        self.first.is_none() && self.header.life < before.header.life
    }

    /// Checks that the boot epochs of two adjacent segments are consistent.
    fn follows(&self, before: &Found<F>) -> Result<()> {
        let (new, old) = (&self.header, &before.header);
        let same = (new.life_after, new.life_first) == (old.life_after, old.life_first);
        let later = new.life_first > old.life_after && new.life_after >= old.life_after;
        if (new.life == old.life && same) || (new.life > old.life && later) {
            return Ok(());
        }
        let what = format!("boot epoch {} does not follow boot epoch {}", new.life, old.life);
        Err(Error::corrupt(&self.path, 24, what))
    }
}

/// The state of one replay.
struct Walk<'a, F> {
    segments: &'a [Found<F>],
    identity: LogIdentity,
    from: Lsn,
    /// Number of the next expected record.
    next: Lsn,
    /// Whether a batch has been found, so that `next` is exact.
    joined: bool,
    on_damage: OnDamage,
    end: ReplayEnd,
    unproven: VecDeque<Extent>,
}

/// The callbacks of the caller.
struct Visitor<'a> {
    visit: &'a mut dyn FnMut(Lsn, ReplayItem<'_>),
    relief: &'a mut dyn FnMut() -> Option<Relief>,
}

/// Current position.
#[derive(Clone, Copy)]
struct ReplayPosition {
    segment: usize,
    offset: u64,
}

impl ReplayPosition {
    /// The first batch of a segment.
    fn start_of(segment: usize) -> ReplayPosition {
        ReplayPosition { segment, offset: SEGMENT_HEADER_SIZE as u64 }
    }
}

/// Why and where reading a segment stopped.
struct Stop {
    offset: u64,
    why: Invalid,
    /// Whether a batch of this boot epoch begins there.
    begun: bool,
}

impl<F: File> Walk<'_, F> {
    async fn run(&mut self, visitor: &mut Visitor<'_>) -> Result<()> {
        let start = self.first_needed();
        for found in &self.segments[..start] {
            // All its records are before `from`.
            let (path, boot_epoch) = (found.path.clone(), found.header.life);
            self.end.segments.push(OldSegment { path, last: Lsn::ZERO, boot_epoch });
        }
        let mut index = start;
        while index < self.segments.len() {
            index = self.walk_boot_epoch(index, visitor).await?;
        }
        Ok(())
    }

    /// Index of the first segment that may hold a record at or after `from`.
    fn first_needed(&self) -> usize {
        let from = self.from;
        let starts = |index: &usize| {
            let found = &self.segments[*index];
            let begins_boot_epoch =
                *index == 0 || self.segments[*index - 1].header.life != found.header.life;
            found.first.is_some_and(|first| first <= from)
                || (begins_boot_epoch && found.header.life_first <= from.0)
        };
        (0..self.segments.len()).rev().find(starts).unwrap_or(0)
    }

    /// Reads the segments of one boot epoch from `index` on; returns the index after them.
    async fn walk_boot_epoch(&mut self, index: usize, visitor: &mut Visitor<'_>) -> Result<usize> {
        let header = self.segments[index].header;
        let boot_epoch = header.life;
        self.end.clean = false;
        let next_epoch_index = self.segments[index..]
            .iter()
            .position(|found| found.header.life != boot_epoch)
            .map_or(self.segments.len(), |count| index + count);
        let whole = index == 0 || self.segments[index - 1].header.life != boot_epoch;
        if whole && self.next.0 <= header.life_first {
            if header.life_after >= self.next.0 {
                self.note_missing(index, header.life_after);
            }
            // Nothing was logged between the epochs: the numbers in between were skipped.
            self.next = Lsn(header.life_first);
        }
        self.joined = self.joined && whole && self.next.0 == header.life_first;
        // The last record that the next epoch found valid; the rest is ignored.
        let bound = self.segments.get(next_epoch_index).map(|found| Lsn(found.header.life_after));
        let mut at = ReplayPosition::start_of(index);
        loop {
            let before = (self.joined, self.next);
            let stop = self.walk_segment(at, bound, visitor).await?;
            // A segment without valid records can be reused immediately.
            let last = if (self.joined, self.next) == before { 0 } else { self.next.0 - 1 };
            self.leave(at.segment, Lsn(last));
            // A segment that was renamed but could not be opened was never written to: the log
            // continued in the one after it.
            let goes_on = self.segments[at.segment + 1..next_epoch_index]
                .iter()
                .position(|found| found.first == Some(self.next))
                .map(|between| ReplayPosition::start_of(at.segment + 1 + between));
            let next = match goes_on {
                Some(next) => Some(next),
                None => self.classify_end(at.segment, next_epoch_index, &stop).await?,
            };
            let passed = next.map_or(next_epoch_index, |next| next.segment);
            for index in at.segment + 1..passed {
                self.leave(index, Lsn::ZERO);
            }
            let Some(next) = next else { break };
            at = next;
        }
        self.end.boot_epoch = boot_epoch;
        if bound.is_some() {
            // The next epoch began only after it had made all this durable.
            self.unproven.clear();
            self.end.torn = None;
        }
        Ok(next_epoch_index)
    }

    /// Records the last record that a segment is needed for. Called twice for a segment if reading
    /// continues in it after corruption.
    fn leave(&mut self, at: usize, last: Lsn) {
        let (path, boot_epoch) = (&self.segments[at].path, self.segments[at].header.life);
        match self.end.segments.last_mut() {
            Some(left) if left.path == *path => left.last = left.last.max(last),
            _ => self.end.segments.push(OldSegment { path: path.clone(), last, boot_epoch }),
        }
    }

    /// Visits the batches of one segment from `at` on, up to the first that does not continue the
    /// log.
    async fn walk_segment(
        &mut self,
        at: ReplayPosition,
        bound: Option<Lsn>,
        visitor: &mut Visitor<'_>,
    ) -> Result<Stop> {
        let found = &self.segments[at.segment];
        let record_salt = self.identity.record_salt(found.header.life);
        let mut window = Window::new(&found.file, at.offset, found.len);
        let mut offset = at.offset;
        let stop = loop {
            let stop = |why, begun| Stop { offset, why, begun };
            let bytes = window.get(offset, BATCH_HEADER_SIZE).await?;
            let header = match BatchHeader::decode(bytes, found.salt, offset) {
                Ok(header) => header,
                Err(why) => break stop(why, false),
            };
            let joins =
                if self.joined { header.first == self.next.0 } else { header.first <= self.next.0 };
            if !joins {
                break stop(Invalid("records are missing before this batch"), true);
            }
            if bound.is_some_and(|bound| header.first > bound.0) {
                break stop(Invalid("obsolete: a later boot epoch began before this batch"), false);
            }
            let size = header.size();
            let Some(records) = window
                .get(offset, size)
                .await?
                .get(BATCH_HEADER_SIZE..BATCH_HEADER_SIZE + header.records_size())
            else {
                break stop(Invalid("truncated batch"), true);
            };
            if let Err(why) = check(records, &header, record_salt) {
                break stop(why, true);
            }
            self.joined = true;
            self.next = header.next();
            for item in Records::trusted(records, Lsn(header.first)) {
                let (lsn, item) = item.expect("the batch has just been checked");
                self.end.clean = item == ReplayItem::Control(Control::Close);
                if lsn >= self.from {
                    self.end.records += 1;
                    if self.is_shown(&item) {
                        (visitor.visit)(lsn, item);
                    }
                }
            }
            self.note_durable(at.segment, offset, &header);
            offset += size as u64;
            while let Some(relief) = (visitor.relief)() {
                relief.await?;
            }
        };
        self.end.bytes += offset;
        Ok(stop)
    }

    /// Whether to pass an item to the caller: see [`replay_with`].
    fn is_shown(&self, item: &ReplayItem<'_>) -> bool {
        self.end.losses.is_empty()
            || (self.on_damage == OnDamage::Accept
                && !matches!(item, ReplayItem::Control(Control::Seen { .. })))
    }

    /// Updates the list of extents that no later batch has declared durable.
    fn note_durable(&mut self, at: usize, offset: u64, header: &BatchHeader) {
        while self.unproven.front().is_some_and(|extent| extent.last.0 <= header.synced) {
            self.unproven.pop_front();
        }
        if header.count > 0 {
            self.unproven.push_back(Extent {
                path: self.segments[at].path.clone(),
                offset,
                size: u64::from(header.size),
                last: Lsn(header.next().0 - 1),
            });
        }
    }

    /// Decides whether the epoch ends where reading stopped, or whether a hole follows. After a
    /// hole, returns the position where the log continues, if it does.
    async fn classify_end(
        &mut self,
        at: usize,
        next_epoch_index: usize,
        stop: &Stop,
    ) -> Result<Option<ReplayPosition>> {
        let Some(claim) = self.claim(at, next_epoch_index, stop).await? else { return Ok(None) };
        let boot_epoch = self.segments[at].header.life;
        let record_salt = self.identity.record_salt(boot_epoch);
        // Later batches that are no evidence and do not continue the log are ignored, as after any
        // torn one.
        let first = if self.joined { self.next.0 } else { 1 };
        let wanted = first..=claim.synced + 1;
        let mut place = None;
        for (index, found) in self.segments.iter().enumerate().take(next_epoch_index).skip(at) {
            let start = if index == at { stop.offset } else { SEGMENT_HEADER_SIZE as u64 };
            if let Some((offset, first)) =
                find_batch(found, start, wanted.clone(), record_salt).await?
            {
                place = Some((ReplayPosition { segment: index, offset }, first));
                break;
            }
        }
        let next = place.map_or(Lsn(claim.synced + 1), |(_, first)| first);
        let missing = self.next.max(self.from);
        if next > missing {
            let until =
                place.map_or(ReplayPosition::start_of(next_epoch_index), |(place, _)| place);
            self.note_damage(at, until, stop, missing, Lsn(next.0 - 1), &claim);
        }
        if self.joined || next > self.next {
            (self.joined, self.next) = (true, next);
        }
        self.end.clean = false;
        Ok(place.map(|(place, _)| place))
    }

    /// Evidence that more records were durable than were found; records a torn tail if there is
    /// none.
    async fn claim(
        &mut self,
        at: usize,
        next_epoch_index: usize,
        stop: &Stop,
    ) -> Result<Option<Claim>> {
        if let Some(next_boot_epoch) = self.segments.get(next_epoch_index) {
            let synced = next_boot_epoch.header.life_after;
            let by = next_boot_epoch.path.file_name().unwrap_or_default().display().to_string();
            // Otherwise the next epoch ignored everything beyond this point.
            return Ok((synced >= self.next.0).then_some(Claim { synced, by, offset: 32 }));
        }
        let mut begun = stop.begun;
        let mut furthest: Option<Claim> = None;
        for index in at..next_epoch_index {
            let found = &self.segments[index];
            let start = if index == at { stop.offset } else { SEGMENT_HEADER_SIZE as u64 };
            let (claim, batches) = find_claim(found, start, self.next).await?;
            if claim.as_ref().map(|it| it.synced) > furthest.as_ref().map(|it| it.synced) {
                furthest = claim;
            }
            begun |= batches > 0;
        }
        if begun && furthest.is_none() {
            let path = self.segments[at].path.clone();
            self.end.torn = Some(TornTail { path, offset: stop.offset });
            self.end.clean = false;
        }
        Ok(furthest)
    }

    /// Records that `first` to `last` are missing between the stop and `until`.
    fn note_damage(
        &mut self,
        at: usize,
        until: ReplayPosition,
        stop: &Stop,
        first: Lsn,
        last: Lsn,
        claim: &Claim,
    ) {
        let Claim { synced, by, offset } = claim;
        let what = format!(
            "{}; records {} to {synced} had been synced (according to {by} at offset {offset})",
            stop.why.0, first.0,
        );
        let path = self.segments[at].path.clone();
        let mut bytes = 0;
        for index in at..self.segments.len().min(until.segment + 1) {
            let from = if index == at { stop.offset } else { SEGMENT_HEADER_SIZE as u64 };
            let is_last = index == until.segment;
            let to = if is_last { until.offset } else { self.segments[index].len };
            bytes += to.saturating_sub(from);
            let is_noted = self.end.damaged.contains(&self.segments[index].path);
            if (!is_last || to > from) && !is_noted {
                self.end.damaged.push(self.segments[index].path.clone());
            }
        }
        self.end.losses.push(Loss {
            path,
            offset: stop.offset,
            what,
            records: Some((first, last)),
            bytes,
        });
    }

    /// Records that segments of earlier epochs are missing.
    fn note_missing(&mut self, index: usize, last: u64) {
        let path = self.segments[index].path.clone();
        let first = self.next;
        let what = format!(
            "records {} to {last} had been synced, but are missing from the earlier segments",
            first.0
        );
        self.end.losses.push(Loss {
            path,
            offset: 32,
            what,
            records: Some((first, Lsn(last))),
            bytes: 0,
        });
    }

    fn finish(self, newest: Option<u64>) -> ReplayEnd {
        let mut end = self.end;
        if let Some(newest) = newest {
            end.next_segment = newest + 1;
            end.last = Lsn(self.next.0 - 1);
            end.next = self.next.max(self.from);
        }
        end.unproven = self.unproven.into();
        if !end.losses.is_empty() {
            end.clean = false;
            // An unreadable segment may be of a later epoch, whose number must not be reused.
            end.boot_epoch += end.damaged.len() as u64;
            end.last = end.last.max(Lsn(1));
            end.next = end.next.max(end.last.next());
            let damaged = &end.damaged;
            end.segments.retain(|old| !damaged.contains(&old.path));
            // No segment is reused before all readable records are in tables.
            end.segments.iter_mut().for_each(|old| old.last = end.last);
        }
        end
    }
}

/// Validates all records of a batch.
pub(super) fn check(
    records: &[u8],
    header: &BatchHeader,
    record_salt: u64,
) -> std::result::Result<(), Invalid> {
    let mut count = 0;
    for item in Records::checked(records, Lsn(header.first), record_salt) {
        item?;
        count += 1;
    }
    if count == header.count {
        Ok(())
    } else {
        Err(Invalid("the record count does not match the batch header"))
    }
}

type Read = Pin<Box<dyn Future<Output = Result<AlignedBuf>>>>;

/// A sliding window over a file, filled by large read-ahead requests.
pub(super) struct Window<'a, F> {
    file: &'a F,
    end: u64,
    ahead: FuturesOrdered<Read>,
    next_read_offset: u64,
    bytes: AlignedBuf,
    base: u64,
}

impl<F: File> Window<'_, F> {
    /// Reading starts at `start`, a multiple of every alignment or of the file's own.
    pub(super) fn new(file: &F, start: u64, end: u64) -> Window<'_, F> {
        // Rounded down, because direct reads start at multiples of the file's alignment.
        let base = start / SEGMENT_HEADER_SIZE as u64 * SEGMENT_HEADER_SIZE as u64;
        let bytes = AlignedBuf::with_capacity(0);
        Window { file, end, ahead: FuturesOrdered::new(), next_read_offset: base, bytes, base }
    }

    /// The bytes at `offset`: `size` of them, or fewer at the file's end. Offsets never go back.
    pub(super) async fn get(&mut self, offset: u64, size: usize) -> Result<&[u8]> {
        while self.bytes.len() < self.skip(offset) + size {
            while self.ahead.len() < READS_AHEAD && self.next_read_offset < self.end {
                self.ahead.push_back(Box::pin(self.file.read_at(self.next_read_offset, READ_SIZE)));
                self.next_read_offset += READ_SIZE as u64;
            }
            let Some(read) = self.ahead.next().await else { break };
            let read = read?;
            self.forget(self.skip(offset).min(self.bytes.len()));
            self.bytes.extend_from_slice(&read);
            if read.len() < READ_SIZE {
                // End of file: the reads requested beyond it return nothing.
                self.ahead = FuturesOrdered::new();
                self.next_read_offset = self.end;
            }
        }
        let skip = self.skip(offset);
        let end = self.bytes.len().min(skip + size);
        Ok(self.bytes.get(skip..end).unwrap_or(&[]))
    }

    fn skip(&self, offset: u64) -> usize {
        usize::try_from(offset - self.base).expect("the window follows the offsets")
    }

    /// Drops the first `count` bytes of the window.
    fn forget(&mut self, count: usize) {
        if count > 0 {
            self.bytes.copy_within(count.., 0);
            self.bytes.truncate(self.bytes.len() - count);
            self.base += count as u64;
        }
    }
}

//! Corruption followed by valid records: which records are lost, and where the log continues.
//!
//! Invariant: a record counts as lost only if there is evidence that it was durable. Replay
//! continues only at an intact batch that follows the corruption without a second hole: batches
//! after an interrupted write stay invalid, as after any crash. Corrupt segments are kept under
//! another name until an operator removes them.
//!
//! On the recovery path, called by `replay.rs`.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::Lsn;
use super::format::{
    BATCH_ALIGNMENT_MIN, BATCH_HEADER_SIZE, BATCH_MAGIC, BatchHeader, SEGMENT_HEADER_SIZE,
    parse_name, segment_name,
};
use super::replay::{Found, Window, check};
use crate::disk::{Disk, File};
use crate::error::{Error, Result};

/// Suffix of the name under which a corrupt segment is kept.
const ASIDE: &str = ".damaged";

/// What replay does if records are missing that were durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnDamage {
    /// Scans the rest without visiting it, and returns an error that lists everything that is lost.
    Refuse,
    /// Continues with the valid rest.
    Accept,
}

/// A part of the log that was durable and cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The damaged file, or the directory when a file is missing.
    pub path: PathBuf,
    /// Offset in the file.
    pub offset: u64,
    /// What is corrupt, and the evidence that it was durable.
    pub what: String,
    /// First and last lost record, if known.
    pub records: Option<(Lsn, Lsn)>,
    /// Bytes up to the point where the log continues: an upper bound of the loss.
    pub bytes: u64,
}

impl Loss {
    /// Number of lost records; zero if unknown.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.records.map_or(0, |(first, last)| last.0 - first.0 + 1)
    }

    /// `records 3 to 5, at most 1024 bytes`.
    #[must_use]
    pub fn extent(&self) -> String {
        match self.records {
            Some((first, last)) => {
                format!("records {} to {}, at most {} bytes", first.0, last.0, self.bytes)
            }
            None => format!("an unknown number of records, at most {} bytes", self.bytes),
        }
    }
}

/// The error for a log with these losses, of which there is at least one; `kept` records can be
/// read.
pub(super) fn refusal(losses: &[Loss], kept: u64) -> Error {
    let first = &losses[0];
    let extents: Vec<_> = losses.iter().map(Loss::extent).collect();
    let more =
        if losses.len() > 1 { format!(" in {} places", losses.len()) } else { String::new() };
    Error::Corrupt {
        path: first.path.clone(),
        offset: first.offset,
        what: format!(
            "{}; possibly lost{more}: {}; the {kept} readable records would be kept",
            first.what,
            extents.join("; ")
        ),
        remedy: crate::error::LOST_LOG_REMEDY,
    }
}

/// Evidence that records were durable.
pub(super) struct Claim {
    /// The last durable record.
    pub(super) synced: u64,
    /// Name of the file with the evidence.
    pub(super) by: String,
    /// Its offset in that file.
    pub(super) offset: u64,
}

/// The evidence in a segment, from `start` on, for the greatest record number, if it reaches
/// `next`; and the number of valid batch headers. Checks every offset where a batch may start.
pub(super) async fn find_claim<F: File>(
    found: &Found<F>,
    start: u64,
    next: Lsn,
) -> Result<(Option<Claim>, u64)> {
    let mut claim: Option<Claim> = None;
    let mut batches = 0;
    let mut window = Window::new(&found.file, start, found.len);
    for offset in (start..found.len).step_by(BATCH_ALIGNMENT_MIN) {
        let bytes = window.get(offset, BATCH_ALIGNMENT_MIN).await?;
        let Some(header) = header_at(bytes, found.salt, offset) else { continue };
        batches += 1;
        if header.synced >= next.0 && claim.as_ref().is_none_or(|it| it.synced < header.synced) {
            let by = found.path.file_name().unwrap_or_default().display().to_string();
            claim = Some(Claim { synced: header.synced, by, offset });
        }
    }
    Ok((claim, batches))
}

/// The first intact batch of a segment, from `start` on, whose first record is in the range: its
/// offset and that record.
pub(super) async fn find_batch<F: File>(
    found: &Found<F>,
    start: u64,
    wanted: std::ops::RangeInclusive<u64>,
    record_salt: u64,
) -> Result<Option<(u64, Lsn)>> {
    let mut window = Window::new(&found.file, start, found.len);
    for offset in (start..found.len).step_by(BATCH_ALIGNMENT_MIN) {
        let bytes = window.get(offset, BATCH_ALIGNMENT_MIN).await?;
        let Some(header) = header_at(bytes, found.salt, offset) else { continue };
        if !wanted.contains(&header.first) {
            continue;
        }
        let batch = window.get(offset, header.size()).await?;
        let records = batch.get(BATCH_HEADER_SIZE..BATCH_HEADER_SIZE + header.records_size());
        if records.is_some_and(|records| check(records, &header, record_salt).is_ok()) {
            return Ok(Some((offset, Lsn(header.first))));
        }
    }
    Ok(None)
}

fn header_at(bytes: &[u8], salt: u64, offset: u64) -> Option<BatchHeader> {
    if bytes.get(4..8) != Some(&BATCH_MAGIC.to_le_bytes()) {
        return None;
    }
    BatchHeader::decode(bytes, salt, offset).ok()
}

/// Size of the batch area of a file of this length.
pub(super) fn batch_bytes(len: u64) -> u64 {
    len.saturating_sub(SEGMENT_HEADER_SIZE as u64)
}

/// The name under which a damaged segment is kept.
fn aside(path: &Path) -> PathBuf {
    let mut name = path.file_name().map(OsString::from).unwrap_or_default();
    name.push(ASIDE);
    path.with_file_name(name)
}

/// Hard-links corrupt segments to a second name, durably, so that their data remains when the log
/// removes or recycles them.
///
/// # Errors
/// I/O errors. The log is unchanged; some of the links may exist.
pub async fn keep_aside<D: Disk>(disk: &D, dir: &Path, damaged: &[PathBuf]) -> Result<()> {
    for path in damaged {
        match disk.link(path, &aside(path)).await {
            // A previous attempt was interrupted. Segment numbers are not reused, so it is the same
            // file.
            Err(Error::Io { source, .. }) if source.kind() == ErrorKind::AlreadyExists => {}
            linked => linked?,
        }
    }
    disk.sync_dir(dir).await
}

/// Removes segments that were kept under a second name from the log, durably; all their readable
/// records are in tables.
///
/// # Errors
/// I/O errors. Some segments may remain; a later start that does not need them removes them.
pub async fn remove_damaged<D: Disk>(disk: &D, dir: &Path, damaged: &[PathBuf]) -> Result<()> {
    for path in damaged {
        disk.remove(path).await?;
    }
    disk.sync_dir(dir).await
}

/// Segments that have a second link: they must not be overwritten, because the links share their
/// data.
pub(super) async fn kept_aside<D: Disk>(disk: &D, dir: &Path) -> Result<Vec<PathBuf>> {
    let names = disk.list(dir).await?;
    let ids = names.iter().filter_map(|name| parse_name(name.strip_suffix(ASIDE)?));
    Ok(ids.map(|id| dir.join(segment_name(id))).collect())
}

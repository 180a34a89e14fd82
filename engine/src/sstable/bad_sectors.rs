//! Reads around the sectors of a table that the drive cannot read.
//!
//! Invariant: a sector that fails three reads is returned as zeros. The checksum of its block or section then fails, so
//! the engine handles a lasting read error like any other damage. Only a read that has failed comes here.

use std::path::Path;

use crate::buffer::AlignedBuf;
use crate::disk::File;
use crate::error::{Error, Result};

/// How often a sector must fail to count as damaged.
const TRIES: u32 = 3;
/// After this many failures, a piece that fails is given up as a whole. A bad sector can take seconds to fail.
const FAILURES_MAX: u32 = 512;

/// Whether the error says that the stored bytes cannot be read, as opposed to a shortage or a missing file.
pub(crate) fn is_unreadable(error: &Error) -> bool {
    // EIO, ENODATA for a medium error, and EBADMSG, EILSEQ and EUCLEAN for the checksums of lower layers.
    let is_damage = |errno| [5, 61, 74, 84, 117].contains(&errno);
    matches!(error, Error::Io { source, .. } if source.raw_os_error().is_some_and(is_damage))
}

/// Repeats an aligned read that has failed with `error`. Returns the last error if all tries fail.
pub(super) async fn retry<F: File>(
    file: &F,
    offset: u64,
    len: usize,
    error: Error,
) -> Result<AlignedBuf> {
    let mut read = Err(error);
    for _ in 1..TRIES {
        if read.as_ref().is_err_and(is_unreadable) {
            read = file.read_at(offset, len).await;
        }
    }
    read
}

/// Repeats such a read in ever smaller pieces.
pub(crate) async fn read_around<F: File>(
    file: &F,
    path: &Path,
    offset: u64,
    len: usize,
    error: Error,
) -> Result<AlignedBuf> {
    if !is_unreadable(&error) {
        return Err(error);
    }
    let (unit, mut buf) = (file.alignment(), AlignedBuf::zeroed(len));
    let (mut pieces, mut failures, mut zeroed_bytes) = (vec![(0, len)], 0, 0);
    while let Some((at, size)) = pieces.pop() {
        let read = match file.read_at(offset + at as u64, size).await {
            Err(error) if size <= unit => retry(file, offset + at as u64, size, error).await,
            read => read,
        };
        match read {
            Ok(piece) => {
                buf[at..at + piece.len()].copy_from_slice(&piece);
                if piece.len() < size {
                    buf.truncate(at + piece.len());
                    break;
                }
            }
            Err(error) if !is_unreadable(&error) => return Err(error),
            Err(_) if size <= unit || failures >= FAILURES_MAX => {
                (failures, zeroed_bytes) = (failures + TRIES, zeroed_bytes + size);
            }
            Err(_) => {
                let half = (size / 2).next_multiple_of(unit);
                pieces.extend([(at + half, size - half), (at, half)]);
                failures += 1;
            }
        }
    }
    if zeroed_bytes > 0 {
        tracing::warn!(path = %path.display(), bytes = zeroed_bytes, %error, "cannot read a part of a table");
    }
    Ok(buf)
}

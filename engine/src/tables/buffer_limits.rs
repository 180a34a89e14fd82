//! Divides a shard's buffer memory among scans, compaction and flushes.
//!
//! | use | share |
//! |---|---|
//! | what scans keep between pages | 1/3 |
//! | reads of scan pages in progress, which are at most half of that | 1/6 |
//! | reads of compaction | 1/6 |
//! | filter, index and second buffer of the table that compaction writes | 1/6 |
//! | the same for a flush | 1/6 |
//!
//! Invariant: the shares add up to [`TableLimits::buffer_size`](super::TableLimits::buffer_size).

/// Without a limit, scans keep the size of the block cache divided by this, within the next bounds.
const CACHE_DIVISOR: usize = 16;
const SCAN_BYTES_MIN: usize = 4 << 20;
const SCAN_BYTES_MAX: usize = 64 << 20;
/// More memory does not make compaction's reads faster.
const COMPACTION_READ_BYTES_MAX: usize = 16 << 20;
/// Peak memory per record of a table being written: its token, and its share of filter and index.
const WRITER_BYTES_PER_RECORD: usize = 16;
/// The buffer that a table's writer fills while the previous one is written. It may take a third of the writer's share.
const SECOND_BUFFER_BYTES: usize = crate::sstable::writer::BUFFER_BYTES;

/// The shares of a shard's buffer memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BufferLimits {
    /// Bytes that scans keep between pages.
    pub(crate) scan_bytes: usize,
    /// Bytes for the reads of all inputs of a compaction step.
    pub(crate) compaction_read_bytes: usize,
    /// Number of records after which a new table is started.
    pub(crate) table_records_max: u64,
    /// Whether the writer of a table has a second buffer.
    pub(crate) writes_behind: bool,
}

impl BufferLimits {
    /// Divides `buffer_size` bytes; `usize::MAX` means no limit.
    pub(super) fn new(buffer_size: usize, cache_size: usize) -> BufferLimits {
        let sixth = buffer_size / 6;
        let scan_bytes = match buffer_size {
            usize::MAX => (cache_size / CACHE_DIVISOR).clamp(SCAN_BYTES_MIN, SCAN_BYTES_MAX),
            _ => 2 * sixth,
        };
        let writes_behind = sixth >= 3 * SECOND_BUFFER_BYTES;
        let writer_bytes = sixth - if writes_behind { SECOND_BUFFER_BYTES } else { 0 };
        BufferLimits {
            scan_bytes,
            compaction_read_bytes: sixth.min(COMPACTION_READ_BYTES_MAX),
            table_records_max: (writer_bytes / WRITER_BYTES_PER_RECORD).max(1) as u64,
            writes_behind,
        }
    }
}

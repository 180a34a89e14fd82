//! Manifest state besides the live tables: how far the log was durable, which writes each partition
//! has seen, and which records were lost to damage.
//!
//! It is in the same edits, because it must change atomically with the tables: once a flush has
//! released log records, the set of seen writes cannot be rebuilt from them.
//!
//! # Format, at the end of an edit of version 2 (numbers are varints, timestamps and tokens 8 bytes)
//!
//! | size   | field    | meaning                                                             |
//! |--------|----------|---------------------------------------------------------------------|
//! | varint | logged   | records of the log up to here were durable when the edit was made   |
//! | 1      | lost     | 1: a count, then for each table, first, last token, greatest timestamp; 0: unchanged |
//! | 1      | voided   | 1: a count, then for each table, offset of the block; 0: unchanged             |
//! | varint | replicas | count                                                               |
//! | each   | replica  | partition, generation, length of the set, the set (`seen.rs`)       |
//! | varint | splits   | in version 3 only; not 0                                            |
//!
//! An entry of `voided` whose offset has bit 63 set marks the block as condemned instead, and one with bit 62 as damaged.
//! Earlier releases ignore these marks.

use std::rc::Rc;

use crate::log::Lsn;
use crate::model::seen::SeenSet;
use crate::model::token::PARTITION_BITS_MAX;
use crate::model::varint::{self, Reader};
use crate::model::{PartitionId, Timestamp, Token, TokenRange};
use crate::sstable::TableId;
use crate::steps::{POINTER_BYTES, Steps};

/// The bit of an offset in `voided` that marks a condemned block: one that must not be read again.
pub(crate) const CONDEMNED: u64 = 1 << 63;
/// The bit that marks a damaged block, whose records are still missing.
pub(crate) const DAMAGED: u64 = 1 << 62;

/// State of a shard's replica of a partition, besides the records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// Partition generation: incremented when the partition is dropped, which voids older records.
    pub incarnation: u32,
    /// Writes that have been merged in.
    pub seen: Rc<SeenSet>,
}

impl Default for Replica {
    /// A partition that was never dropped and has seen no writes.
    fn default() -> Replica {
        Replica { incarnation: 1, seen: Rc::default() }
    }
}

/// The partitions of an edit or of a layout.
pub(super) trait Partitions<'a>:
    ExactSizeIterator<Item = (&'a PartitionId, &'a Replica)>
{
}

impl<'a, I: ExactSizeIterator<Item = (&'a PartitionId, &'a Replica)>> Partitions<'a> for I {}

/// In place of a table id: an abandoned part of the commit log. No table has this id.
pub const LOG: TableId = TableId(0);

/// Tokens whose records are lost, in a quarantined table or in an abandoned part of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lost {
    /// The table, or [`LOG`].
    pub table: TableId,
    /// The tokens that were live in it, or a part of them.
    pub range: TokenRange,
    /// The greatest timestamp in the table: newer records of a key are not affected by the loss.
    pub max_timestamp: Timestamp,
}

/// The part of an edit that does not concern live tables.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct EditMetadata {
    /// Raises the position up to which the log is known to have been durable.
    pub logged: Lsn,
    /// All lost ranges, if they changed.
    pub lost: Option<Vec<Lost>>,
    /// All blocks (table, offset) that are unreadable but no longer needed, and the marks of other blocks, if they changed.
    pub voided: Option<Vec<(TableId, u64)>>,
    /// Partitions that changed.
    pub replicas: Vec<(PartitionId, Replica)>,
    /// How often each partition of the initial ring has been split in two; the partitions above are
    /// those of the ring after these splits. A lower number than the known one is ignored.
    pub splits: u32,
}

#[doc(hidden)]
pub use self::EditMetadata as Facts;

/// Why the encoded [`EditMetadata`] are invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum EditMetadataError {
    #[error("shard metadata is truncated or out of range")]
    Malformed,
    #[error("invalid split count")]
    Splits,
    #[error("trailing bytes after the shard metadata")]
    Trailing,
    #[error("partition {partition}: {source}")]
    Seen { partition: u32, source: crate::model::seen::InvalidSeen },
}

impl EditMetadata {
    /// Appends the encoded facts, with these partitions in place of [`EditMetadata::replicas`].
    pub(super) async fn encode<'a>(
        &self,
        replicas: impl Partitions<'a>,
        out: &mut Vec<u8>,
        steps: &mut Steps,
    ) {
        varint::put(out, self.logged.0);
        put_list(out, self.lost.as_deref(), |out, lost| {
            varint::put(out, lost.table.0);
            for fixed in [lost.range.first.0, lost.range.last.0, lost.max_timestamp.0] {
                out.extend_from_slice(&fixed.to_le_bytes());
            }
        });
        put_list(out, self.voided.as_deref(), |out, (table, offset)| {
            varint::put(out, table.0);
            varint::put(out, *offset);
        });
        varint::put(out, replicas.len() as u64);
        let mut set = Vec::new();
        for (partition, replica) in replicas {
            varint::put(out, u64::from(partition.0));
            varint::put(out, u64::from(replica.incarnation));
            set.clear();
            replica.seen.encode(&mut set);
            varint::put(out, set.len() as u64);
            out.extend_from_slice(&set);
            steps.advance(POINTER_BYTES + set.len()).await;
        }
        if self.splits > 0 {
            varint::put(out, u64::from(self.splits));
        }
    }

    /// Decodes facts.
    ///
    /// # Errors
    /// The first violated rule. Memory is bounded by the length of `bytes`.
    pub(super) fn decode(
        bytes: &[u8],
        has_splits: bool,
    ) -> Result<EditMetadata, EditMetadataError> {
        let mut reader = Reader::new(bytes);
        let metadata = take(&mut reader).ok_or(EditMetadataError::Malformed)?;
        let splits = match has_splits {
            true => reader.small().filter(|splits| (1..=PARTITION_BITS_MAX).contains(splits)),
            false => Some(0),
        };
        let splits = splits.ok_or(EditMetadataError::Splits)?;
        if !reader.is_empty() {
            return Err(EditMetadataError::Trailing);
        }
        let mut replicas = Vec::with_capacity(metadata.1.len());
        for (partition, incarnation, set) in metadata.1 {
            let seen = SeenSet::decode(set)
                .map_err(|source| EditMetadataError::Seen { partition: partition.0, source })?;
            replicas.push((partition, Replica { incarnation, seen: Rc::new(seen) }));
        }
        Ok(EditMetadata { replicas, splits, ..metadata.0 })
    }
}

fn put_list<T>(out: &mut Vec<u8>, list: Option<&[T]>, put: impl Fn(&mut Vec<u8>, &T)) {
    out.push(u8::from(list.is_some()));
    if let Some(list) = list {
        varint::put(out, list.len() as u64);
        list.iter().for_each(|item| put(out, item));
    }
}

fn take_list<'a, T>(
    reader: &mut Reader<'a>,
    take: impl Fn(&mut Reader<'a>) -> Option<T>,
) -> Option<Option<Vec<T>>> {
    match reader.byte()? {
        0 => Some(None),
        1 => {
            // Each item takes at least a byte, so the count is bounded by the remaining length.
            let count = reader.length()?;
            Some(Some((0..count).map(|_| take(reader)).collect::<Option<_>>()?))
        }
        _ => None,
    }
}

/// Partition, its generation, and the bytes of a set.
type EncodedReplica<'a> = (PartitionId, u32, &'a [u8]);

fn take<'a>(reader: &mut Reader<'a>) -> Option<(EditMetadata, Vec<EncodedReplica<'a>>)> {
    let logged = Lsn(reader.number()?);
    let lost = take_list(reader, |reader| {
        let table = TableId(reader.number()?);
        let range = TokenRange { first: Token(reader.fixed()?), last: Token(reader.fixed()?) };
        let max_timestamp = Timestamp(reader.fixed()?);
        (range.first <= range.last).then_some(Lost { table, range, max_timestamp })
    })?;
    let voided = take_list(reader, |reader| Some((TableId(reader.number()?), reader.number()?)))?;
    let count = reader.length()?;
    let replicas = (0..count).map(|_| {
        let (partition, incarnation) = (PartitionId(reader.small()?), reader.small()?);
        let size = reader.length()?;
        Some((partition, incarnation, reader.bytes(size)?))
    });
    let replicas = replicas.collect::<Option<_>>()?;
    Some((EditMetadata { logged, lost, voided, ..EditMetadata::default() }, replicas))
}

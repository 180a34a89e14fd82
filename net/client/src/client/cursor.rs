//! The cursor of a change feed, and its text.
//!
//! Invariant: text that was damaged or truncated is refused, so it never selects another position.

use std::fmt;
use std::str::FromStr;

use annulus_model::{NamespaceId, Timestamp, crc};
use annulus_wire::changes::Watermark;
use annulus_wire::codec::{Malformed, Reader, Write};
use annulus_wire::hex;

/// Bytes after the timestamp: cluster 16, feed 8, generation 8, namespace 4, prefix checksum 4, checksum 4.
const REST_SIZE: usize = 44;

/// A position in the change feed of a namespace. Store its text to continue later, at any node.
///
/// A reader that has received a cursor has received, for every key, the last write at or below
/// [`Cursor::timestamp`] or a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    pub(super) watermark: Watermark,
    /// The cursor says nothing about keys outside its reader's prefix.
    prefix_checksum: u32,
}

/// The text is not that of a [`Cursor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid cursor: expected the complete text of a cursor that a change feed has returned")]
#[non_exhaustive]
pub struct InvalidCursor;

impl Cursor {
    pub(super) fn new(watermark: Watermark, prefix: &[u8]) -> Cursor {
        Cursor { watermark, prefix_checksum: crc::of(prefix) }
    }

    /// No record at or below this timestamp follows the cursor, so a reader may forget deletes up to it.
    #[must_use]
    pub fn timestamp(&self) -> Timestamp {
        self.watermark.timestamp
    }

    /// Whether a reader with this prefix may continue from it: its own reader had the same prefix, or a shorter one.
    pub(super) fn covers_prefix(&self, prefix: &[u8]) -> bool {
        let mut checksum = crc::of(&[]);
        checksum == self.prefix_checksum
            || prefix.iter().any(|byte| {
                checksum = crc::append(checksum, &[*byte]);
                checksum == self.prefix_checksum
            })
    }

    fn rest(&self) -> Vec<u8> {
        let Watermark { cluster, feed, generation, timestamp, namespace } = self.watermark;
        let mut rest = Vec::with_capacity(REST_SIZE);
        rest.put_u128(cluster);
        rest.put_u64(feed);
        rest.put_u64(generation);
        rest.put_u32(namespace.0);
        rest.put_u32(self.prefix_checksum);
        rest.put_u32(crc::append(crc::of(&timestamp.0.to_le_bytes()), &rest));
        rest
    }

    fn decode(timestamp: Timestamp, rest: &[u8]) -> Result<Cursor, Malformed> {
        let mut reader = Reader::new(rest);
        let (cluster, feed, generation) = (reader.u128()?, reader.u64()?, reader.u64()?);
        let watermark = Watermark {
            cluster,
            feed,
            generation,
            timestamp,
            namespace: NamespaceId(reader.u32()?),
        };
        Ok(Cursor { watermark, prefix_checksum: reader.u32()? })
    }
}

/// The timestamp in hexadecimal, as at the start of a version, then `-` and opaque digits.
impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{}", self.watermark.timestamp.0, hex::encode(&self.rest()))
    }
}

impl FromStr for Cursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Cursor, InvalidCursor> {
        let (timestamp, rest) = text.trim().split_once('-').ok_or(InvalidCursor)?;
        let timestamp = Timestamp(u64::from_str_radix(timestamp, 16).map_err(|_| InvalidCursor)?);
        let rest: [u8; REST_SIZE] = hex::decode(rest).ok_or(InvalidCursor)?;
        let cursor = Cursor::decode(timestamp, &rest).map_err(|_| InvalidCursor)?;
        (cursor.rest() == rest).then_some(cursor).ok_or(InvalidCursor)
    }
}

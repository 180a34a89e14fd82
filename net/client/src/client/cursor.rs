//! The cursor of a change feed, and its text.
//!
//! Invariant: text that was damaged or truncated is refused, so it never selects another position.

use std::fmt;
use std::str::FromStr;

use annulus_model::{NamespaceId, Timestamp, crc};
use annulus_wire::changes::{Exceptions, Watermark};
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
    pub(super) exceptions: Exceptions,
    /// The cursor says nothing about keys outside its reader's prefix.
    prefix_checksum: u32,
}

/// The text is not that of a [`Cursor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid cursor: expected the complete text of a cursor that a change feed has returned")]
#[non_exhaustive]
pub struct InvalidCursor;

impl Cursor {
    pub(super) fn new(watermark: Watermark, exceptions: Exceptions, prefix: &[u8]) -> Cursor {
        Cursor { watermark, exceptions, prefix_checksum: crc::of(prefix) }
    }

    /// No record at or below this timestamp follows the cursor, so a reader may forget deletes up to it.
    #[must_use]
    pub fn timestamp(&self) -> Timestamp {
        self.watermark.timestamp
    }

    /// The IDs of the nodes whose writes above [`Cursor::timestamp`] the reader may lack, although it has later writes of
    /// the other nodes. Empty without [`ChangesOptions::allow_missing_nodes`](crate::ChangesOptions::allow_missing_nodes),
    /// except in a linearizable namespace. There, a majority has supplied the acknowledged writes of those nodes.
    #[must_use]
    pub fn missing_nodes(&self) -> &[u32] {
        self.exceptions.nodes()
    }

    /// The timestamp up to which the reader has the writes of the nodes that are not missing.
    pub(super) fn reach(&self) -> Timestamp {
        self.exceptions.reach(self.timestamp())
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

    /// The text that follows that of a cursor without missing nodes.
    fn suffix(&self) -> String {
        if self.missing_nodes().is_empty() {
            return String::new();
        }
        let nodes: Vec<String> = self.missing_nodes().iter().map(u32::to_string).collect();
        let text = format!("-{:x}-{}", self.reach().0, nodes.join("."));
        format!("{text}-{:08x}", crc::append(crc::of(&self.rest()), text.as_bytes()))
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
        Ok(Cursor { watermark, exceptions: Exceptions::default(), prefix_checksum: reader.u32()? })
    }
}

/// The timestamp in hexadecimal, as at the start of a version, then `-` and opaque digits. With missing nodes, three
/// more parts follow: the timestamp of the other nodes, the IDs with dots between them, and a checksum.
impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{}{}", self.watermark.timestamp.0, hex::encode(&self.rest()), self.suffix())
    }
}

impl FromStr for Cursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Cursor, InvalidCursor> {
        let (timestamp, rest) = text.trim().split_once('-').ok_or(InvalidCursor)?;
        let timestamp = Timestamp(u64::from_str_radix(timestamp, 16).map_err(|_| InvalidCursor)?);
        let (rest, suffix) = rest.split_at(rest.find('-').unwrap_or(rest.len()));
        let rest: [u8; REST_SIZE] = hex::decode(rest).ok_or(InvalidCursor)?;
        let mut cursor = Cursor::decode(timestamp, &rest).map_err(|_| InvalidCursor)?;
        cursor.exceptions = parse_exceptions(suffix).unwrap_or_default();
        (cursor.rest() == rest && cursor.suffix() == suffix).then_some(cursor).ok_or(InvalidCursor)
    }
}

fn parse_exceptions(suffix: &str) -> Option<Exceptions> {
    let mut parts = suffix.split('-').skip(1);
    let timestamp = Timestamp(u64::from_str_radix(parts.next()?, 16).ok()?);
    let nodes: Option<Vec<u32>> = parts.next()?.split('.').map(|node| node.parse().ok()).collect();
    Some(Exceptions::new(timestamp, nodes?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_with_missing_nodes_extends_the_plain_text_and_refuses_damage() {
        let watermark = Watermark { feed: 1, timestamp: Timestamp(0x50), ..Watermark::default() };
        let plain = Cursor::new(watermark, Exceptions::default(), b"");
        let cursor = Cursor::new(watermark, Exceptions::new(Timestamp(0x90), [12, 3]), b"");
        let text = cursor.to_string();
        assert!(text.starts_with(&format!("{plain}-90-3.12-")), "{text}");
        assert_eq!([text.parse(), plain.to_string().parse()], [Ok(cursor), Ok(plain)]);
        let cut = text[..text.len() - 1].to_owned();
        for damaged in [text.replace("-90-", "-91-"), text.replace("-3.12-", "-3-"), cut] {
            assert_eq!(damaged.parse::<Cursor>(), Err(InvalidCursor), "{damaged}");
        }
    }
}

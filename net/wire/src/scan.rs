//! SCAN: the records of a namespace in a token range, page by page, in `(token, key)` order.
//!
//! Invariant: a page contains the start of the next one; a scan keeps no state on the server
//! between pages. Records written during the scan may or may not be returned; others are returned
//! exactly once.
//!
//! | offset | size | field      | meaning                                                |
//! |--------|------|------------|--------------------------------------------------------|
//! | 0      | 4    | namespace  | id of the namespace                                    |
//! | 4      | 4    | count_max  | maximum records of the page; 0: the server's limit     |
//! | 8      | 4    | bytes_max  | target size of the page; 0: the server's limit         |
//! | 12     | 2    | flags      | 1 keys only, 2 tombstones and expired records as well, |
//! |        |      |            | 4 each key as GET answers it, 8 a single replica,      |
//! |        |      |            | 16 a quorum is required, 32 a range read, 64 reverse   |
//! | 14     | 2    | after_size | bytes of `after`                                       |
//! | 16     | 8    | first      | first token of the range                               |
//! | 24     | 8    | last       | last token of the range, included                      |
//! | 32     |      | after      | if not empty: continue after this key of token `first` |
//!
//! A range read uses the last three fields differently: see `range.rs`.

use annulus_model::{NamespaceId, Token, TokenRange, limits};

use super::codec::{Malformed, Reader, Write, size_u16};
use super::range::{NO_ITEMS, Selection};
use super::request::Refusal;
use super::status::Status;

/// Flag: keys and versions without values.
pub const KEYS_ONLY: u16 = 1 << 0;
/// Flag: tombstones and expired records as well, to copy or compare data.
pub const TOMBSTONES: u16 = 1 << 1;
/// Flag: each key once, as a GET would answer it: with all its values and its context. Not with [`TOMBSTONES`]. Only with
/// [`FEATURE_READS`](super::hello::FEATURE_READS).
pub const READS: u16 = 1 << 2;
/// Flag: read one replica instead of the namespace's read quorum, so acknowledged writes may be missing. Nodes of
/// formats 1 and 2 refuse the flag and always read one replica.
pub const SINGLE_REPLICA: u16 = 1 << 3;
/// Flag: the page must be checked against the read quorum. That is the default; the flag only makes nodes of formats 1
/// and 2 refuse the request instead of reading one replica.
pub const QUORUM_REQUIRED: u16 = 1 << 4;
/// Flag: a range read, whose `after` is a [`Selection`]. Only with [`FEATURE_ITEMS`](super::hello::FEATURE_ITEMS).
pub const RANGE: u16 = 1 << 5;
/// Flag: the greatest item first. Only with [`RANGE`].
pub const REVERSE: u16 = 1 << 6;

/// A request for one page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scan<'a> {
    /// The namespace.
    pub namespace: NamespaceId,
    /// Maximum records of the page; 0 for the server's limit.
    pub count_max: u32,
    /// Target size of the page in bytes; 0 for the server's limit. At least one record is returned.
    pub bytes_max: u32,
    /// [`KEYS_ONLY`], [`TOMBSTONES`], [`READS`], [`SINGLE_REPLICA`], [`QUORUM_REQUIRED`], [`RANGE`],
    /// [`REVERSE`].
    pub flags: u16,
    /// Range of tokens to scan.
    pub range: TokenRange,
    /// If not empty: begin after this key, whose token is `range.first`. With [`RANGE`]: the selection.
    pub after: &'a [u8],
}

impl<'a> Scan<'a> {
    /// Reads the body.
    ///
    /// # Errors
    /// [`Refusal`] with the status of the reply.
    pub fn decode(body: &'a [u8]) -> Result<Scan<'a>, Refusal> {
        let mut reader = Reader::new(body);
        let namespace = NamespaceId(reader.u32()?);
        let count_max = reader.u32()?;
        let bytes_max = reader.u32()?;
        let flags = reader.u16()?;
        let after_size = usize::from(reader.u16()?);
        let range = TokenRange { first: Token(reader.u64()?), last: Token(reader.u64()?) };
        let after = reader.bytes(after_size)?;
        reader.finish()?;
        let known =
            KEYS_ONLY | TOMBSTONES | READS | SINGLE_REPLICA | QUORUM_REQUIRED | RANGE | REVERSE;
        let has_both = |pair: u16| flags & pair == pair;
        if flags & !known != 0
            || flags & (RANGE | REVERSE) == REVERSE
            || has_both(TOMBSTONES | READS)
            || has_both(SINGLE_REPLICA | QUORUM_REQUIRED)
        {
            return Err(Refusal::new(Status::UNSUPPORTED, "unknown flag of a scan"));
        }
        if flags & RANGE != 0 {
            Selection::decode(after)?;
            let scan = Scan { namespace, count_max, bytes_max, flags, range, after };
            return if namespace.has_items() { Ok(scan) } else { Err(NO_ITEMS) };
        }
        if range.first > range.last {
            return Err(Malformed("scan ends before it begins").into());
        }
        if after.len() > limits::KEY_SIZE_MAX {
            return Err(Refusal::too_big("key", limits::KEY_SIZE_MAX as u64));
        }
        Ok(Scan { namespace, count_max, bytes_max, flags, range, after })
    }

    /// Bytes that [`Scan::encode`] appends.
    #[must_use]
    pub fn size(&self) -> usize {
        32 + self.after.len()
    }

    /// The body in a new buffer.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(self.size());
        self.encode(&mut body);
        body
    }

    /// Appends the body.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.namespace.0);
        out.put_u32(self.count_max);
        out.put_u32(self.bytes_max);
        out.put_u16(self.flags);
        out.put_u16(size_u16(self.after.len()));
        out.put_u64(self.range.first.0);
        out.put_u64(self.range.last.0);
        out.put(self.after);
    }
}

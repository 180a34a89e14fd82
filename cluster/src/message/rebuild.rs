//! The messages of a rebuild, from format version 6 on. Each is a prefix of a `Sync` or of its `SyncPage`.
//!
//! | message | kind | fields |
//! | --- | --- | --- |
//! | `RebuildRead` | 56 | last token (8), fence (8), timestamp of the holes (8), a `Sync` |
//! | `RebuildPage` | 57 | amnesia (1), schema epoch (8), digest (8), holes (2), each: first and last token, timestamp (24), a `SyncPage` |

use annulus_engine::model::internal::Hole;
use annulus_engine::model::{Timestamp, Token};
use annulus_net::wire::codec::{Malformed, Reader, Write, size_u16};

use super::kind;

/// Most holes of a page. The sender joins further ones.
pub const HOLES_MAX: usize = 1024;

/// Turns a `Sync` into a request for all readable records up to a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebuildRead {
    /// The last token to read.
    pub last: Token,
    /// The receiver refuses ballots up to this one in the range before it reads.
    pub fence: Timestamp,
    /// The receiver refuses delayed writes up to this timestamp, if the seen-set of the `Sync` contains them.
    pub newest: Timestamp,
}

/// What the sender of a `SyncPage` cannot vouch for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RebuildPage {
    /// Whether its seen-set may lack writes that it has acknowledged.
    pub has_amnesia: bool,
    /// Its schema contains the losses that its own rebuilds have recorded.
    pub schema_epoch: u64,
    /// Changes with its holes in the partition, and is 0 without any.
    pub digest: u64,
    /// Its holes among the tokens of the page.
    pub holes: Vec<Hole>,
}

/// The prefix of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RebuildPrefix {
    /// A `Sync` follows.
    Read(RebuildRead),
    /// A `SyncPage` follows.
    Page(RebuildPage),
}

impl RebuildPrefix {
    /// The bytes that precede the message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            RebuildPrefix::Read(RebuildRead { last, fence, newest }) => {
                out.put_u8(kind::REBUILD_READ);
                [last.0, fence.0, newest.0].into_iter().for_each(|it| out.put_u64(it));
            }
            RebuildPrefix::Page(RebuildPage { has_amnesia, schema_epoch, digest, holes }) => {
                assert!(holes.len() <= HOLES_MAX, "the sender has joined further holes");
                out.extend([kind::REBUILD_PAGE, u8::from(*has_amnesia)]);
                [*schema_epoch, *digest].into_iter().for_each(|it| out.put_u64(it));
                out.put_u16(size_u16(holes.len()));
                let fields = holes.iter().flat_map(|it| [it.first.0, it.last.0, it.newest.0]);
                fields.for_each(|it| out.put_u64(it));
            }
        }
        out
    }

    /// The prefix and the message behind it; `None` for other kinds of messages.
    #[inline]
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Result<(RebuildPrefix, &[u8]), Malformed>> {
        match bytes {
            [kind @ (kind::REBUILD_READ | kind::REBUILD_PAGE), rest @ ..] => {
                Some(take(*kind, rest))
            }
            _ => None,
        }
    }
}

#[cold]
fn take(kind: u8, bytes: &[u8]) -> Result<(RebuildPrefix, &[u8]), Malformed> {
    let mut reader = Reader::new(bytes);
    let (prefix, expected) = if kind == kind::REBUILD_READ {
        let (last, fence) = (Token(reader.u64()?), Timestamp(reader.u64()?));
        let read = RebuildRead { last, fence, newest: Timestamp(reader.u64()?) };
        (RebuildPrefix::Read(read), kind::SYNC)
    } else {
        let (amnesia, schema_epoch, digest) = (reader.u8()?, reader.u64()?, reader.u64()?);
        let count = usize::from(reader.u16()?);
        if amnesia > 1 || count > HOLES_MAX {
            return Err(Malformed("invalid amnesia mark or number of holes"));
        }
        let mut holes = Vec::new();
        for _ in 0..count {
            let (first, last) = (Token(reader.u64()?), Token(reader.u64()?));
            if first > last {
                return Err(Malformed("a hole ends before its first token"));
            }
            holes.push(Hole { first, last, newest: Timestamp(reader.u64()?) });
        }
        let page = RebuildPage { has_amnesia: amnesia == 1, schema_epoch, digest, holes };
        (RebuildPrefix::Page(page), kind::SYNC_PAGE)
    };
    match reader.rest() {
        rest if rest.first() == Some(&expected) => Ok((prefix, rest)),
        _ => Err(Malformed("a message of another kind follows the prefix of a rebuild")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn rebuild_prefix_decodes_only_what_it_encodes(at in 0usize..80, byte: u8, len in 0usize..80) {
            let holes = vec![Hole { first: Token(1), last: Token(2), newest: Timestamp(3) }; 2];
            let page = RebuildPage { has_amnesia: true, schema_epoch: 4, digest: 5, holes };
            let read = RebuildRead { last: Token(6), fence: Timestamp(7), newest: Timestamp(8) };
            for (prefix, inner) in [(RebuildPrefix::Page(page), kind::SYNC_PAGE), (RebuildPrefix::Read(read), kind::SYNC)] {
                let mut bytes = [prefix.encode(), vec![inner]].concat();
                prop_assert_eq!(RebuildPrefix::decode(&bytes), Some(Ok((prefix, &[inner][..]))));
                let at = at % bytes.len();
                bytes[at] = byte;
                bytes.truncate(len);
                if let Some(Ok((prefix, rest))) = RebuildPrefix::decode(&bytes) {
                    prop_assert_eq!([&prefix.encode(), rest].concat(), &bytes[..]);
                }
            }
        }
    }
}

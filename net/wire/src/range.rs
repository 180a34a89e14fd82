//! Range reads: a SCAN with the flag [`RANGE`], which returns the items of one group in order.
//!
//! The server computes the token, so it ignores `first` and `last`. The field `after` contains this selection:
//!
//! | offset | size | field      | meaning                                                   |
//! |--------|------|------------|-----------------------------------------------------------|
//! | 0      | 1    | level      | [`Level`] R                                               |
//! | 1      | 1    | reserved   | 0                                                         |
//! | 2      | 2    | group_size | bytes, 1 to 4,093                                         |
//! | 4      | 2    | from_size  | bytes of the lower bound, which is included; 0: none      |
//! | 6      | 2    | to_size    | bytes of the upper bound, which is excluded; 0: none      |
//! | 8      |      |            | group, from, to                                           |
//!
//! Invariant: a page names the last item that it has examined, so the server keeps no state between pages.

use annulus_model::items::{Direction, GROUP_AND_ITEM_SIZE_MAX, ItemRange};
use annulus_model::limits::KEY_SIZE_MAX;
use annulus_model::{NamespaceId, Token, TokenRange};

use super::codec::{Reader, Write, size_u16};
use super::fields::Level;
use super::request::Refusal;
use super::scan::{RANGE, REVERSE, Scan};
use super::status::Status;

/// The refusal of a range read in an ordinary namespace.
pub const NO_ITEMS: Refusal = mismatch(
    "the namespace has no ordered items; create one with `annulus ns create NAME --items`",
);
/// The refusal of a key that is not a group and an item.
pub const NO_ITEM_KEY: Refusal = mismatch(
    "the namespace stores ordered items, so a key needs a group and an item; use the item methods of a driver \
     that supports them",
);
/// The refusal of a `HASHED` key.
pub const HASHED_ITEM: Refusal = mismatch(
    "a namespace of ordered items has no HASHED keys, because an item has the token of its group; remove the flag",
);
/// The refusal of a client without [`FEATURE_ITEMS`](super::hello::FEATURE_ITEMS).
pub const OLD_CLIENT: Refusal = mismatch(
    "the namespace stores ordered items, which this client does not support; upgrade the client",
);

const fn mismatch(reason: &'static str) -> Refusal {
    Refusal { status: Status::ITEMS_MISMATCH, reason, detail: 0 }
}

/// The items that a range read selects, and its consistency level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Selection<'a> {
    /// R: how many replicas must answer.
    pub level: Level,
    /// The group.
    pub group: &'a [u8],
    /// The least item; empty for no bound.
    pub from: &'a [u8],
    /// The least item above the range; empty for no bound.
    pub to: &'a [u8],
}

impl<'a> Selection<'a> {
    /// A selection at the namespace's consistency level.
    #[must_use]
    pub fn new(group: &'a [u8], from: &'a [u8], to: &'a [u8]) -> Selection<'a> {
        Selection { level: Level::Default, group, from, to }
    }

    /// Reads the field `after` of a range read.
    ///
    /// # Errors
    /// [`Refusal`] with the status of the reply.
    pub fn decode(bytes: &'a [u8]) -> Result<Selection<'a>, Refusal> {
        let mut reader = Reader::new(bytes);
        let level = Level::from_u8(reader.u8()?)?;
        reader.reserved(1)?;
        let [group, from, to] = [reader.u16()?, reader.u16()?, reader.u16()?].map(usize::from);
        let (group, from, to) = (reader.bytes(group)?, reader.bytes(from)?, reader.bytes(to)?);
        reader.finish()?;
        let selection = Selection { level, group, from, to };
        selection.check().map(|()| selection)
    }

    /// Checks the sizes.
    ///
    /// # Errors
    /// [`Refusal`] with the status of the reply.
    pub fn check(&self) -> Result<(), Refusal> {
        if self.group.is_empty() {
            return Err(Refusal::bad("group is empty"));
        }
        if self.group.len() >= GROUP_AND_ITEM_SIZE_MAX {
            return Err(Refusal::too_big("group", GROUP_AND_ITEM_SIZE_MAX as u64 - 1));
        }
        if self.from.len().max(self.to.len()) > KEY_SIZE_MAX {
            return Err(Refusal::too_big("bound of a range", KEY_SIZE_MAX as u64));
        }
        Ok(())
    }

    /// The field `after` of a range read. The selection must have passed [`Selection::check`].
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        let parts = [self.group, self.from, self.to];
        let mut bytes = Vec::with_capacity(8 + parts.iter().map(|it| it.len()).sum::<usize>());
        bytes.put(&[self.level.to_u8(), 0]);
        parts.iter().for_each(|part| bytes.put_u16(size_u16(part.len())));
        parts.iter().for_each(|part| bytes.put(part));
        bytes
    }

    /// The stored keys that it selects.
    ///
    /// # Panics
    /// If it does not pass [`Selection::check`].
    #[must_use]
    pub fn keys(&self) -> ItemRange {
        ItemRange::new(self.group, self.from, self.to).expect("the group was checked")
    }

    /// The token of the group, as a range.
    #[must_use]
    pub fn tokens(&self, namespace: NamespaceId, hash_seed: u64) -> TokenRange {
        let token = Token::of_group(namespace, self.group, hash_seed);
        TokenRange { first: token, last: token }
    }
}

impl<'a> Scan<'a> {
    /// What a range read selects; `None` for a scan of tokens.
    #[must_use]
    pub fn selection(&self) -> Option<Selection<'a>> {
        (self.flags & RANGE != 0).then(|| Selection::decode(self.after).ok()).flatten()
    }

    /// The order of the records.
    #[must_use]
    pub fn direction(&self) -> Direction {
        if self.flags & REVERSE == 0 { Direction::Forward } else { Direction::Reverse }
    }
}

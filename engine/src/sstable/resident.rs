//! The parts of a table's filter and index that are in memory, and the account of their bytes.
//!
//! Invariant: a lookup finds the same record whichever parts are in memory; a missing part costs
//! only device reads. Without its filter a table may contain every token, and without its index it
//! is read through `pages.rs`. `tables/residency.rs` decides which parts stay.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use super::bloom_filter::BlockedBloom;
use super::index::TokenIndex;
use super::pages::Pages;

/// Bytes of memory that the tables of a shard hold, including tables that are not yet or no longer live.
pub(crate) type MemoryAccount = Rc<Cell<usize>>;

/// How much of an index is in memory, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IndexResidency {
    /// The first token of each page.
    Top,
    /// Also the positions of the blocks, so that a page costs one read.
    Positions,
    /// Everything.
    Whole,
}

/// Which parts of a table are in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Residency {
    pub(crate) has_filter: bool,
    pub(crate) index: IndexResidency,
}

impl Residency {
    pub(crate) const ALL: Residency = Residency { has_filter: true, index: IndexResidency::Whole };
    pub(crate) const NONE: Residency = Residency { has_filter: false, index: IndexResidency::Top };
}

/// Bytes of the parts that can be evicted, whether or not they are in memory.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PartSizes {
    pub(crate) filter: usize,
    pub(crate) positions: usize,
    pub(crate) index: usize,
}

impl PartSizes {
    /// Bytes of these parts.
    pub(crate) fn of(&self, residency: Residency) -> usize {
        let index = match residency.index {
            IndexResidency::Top => 0,
            IndexResidency::Positions => self.positions,
            IndexResidency::Whole => self.index,
        };
        index + if residency.has_filter { self.filter } else { 0 }
    }
}

/// A filter or an index.
#[derive(Debug)]
pub(super) enum Part<T> {
    /// In memory for the lifetime of the table.
    Fixed(T),
    Evictable(RefCell<Option<T>>),
}

impl<T> Part<T> {
    /// Calls `visit` if the part is in memory.
    #[inline]
    pub(super) fn with<R>(&self, visit: impl FnOnce(&T) -> R) -> Option<R> {
        match self {
            Part::Fixed(part) => Some(visit(part)),
            Part::Evictable(part) => part.borrow().as_ref().map(visit),
        }
    }

    /// For the public interface of a table.
    pub(super) fn fixed(&self) -> &T {
        match self {
            Part::Fixed(part) => part,
            Part::Evictable(_) => panic!("the tables of a shard do not leave the engine"),
        }
    }

    /// Replaces an evictable part, and returns the previous one.
    fn replace(&self, new: Option<T>) -> Option<T> {
        match self {
            Part::Fixed(_) => None,
            Part::Evictable(part) => part.replace(new),
        }
    }
}

/// The filter and index of one table.
#[derive(Debug)]
pub(super) struct Resident {
    pub(super) filter: Part<BlockedBloom>,
    pub(super) index: Part<Rc<TokenIndex>>,
    /// Present exactly if the index is evictable.
    pages: Option<Box<Pages>>,
    sizes: Cell<PartSizes>,
    /// Bytes of the table that never change.
    fixed_bytes: usize,
    account: MemoryAccount,
    charged_bytes: Cell<usize>,
}

impl Resident {
    /// Without an `account` nothing can be evicted, and without `pages` the index cannot.
    /// `other_bytes` is the rest of the table's memory.
    pub(super) fn new(
        filter: BlockedBloom,
        index: TokenIndex,
        pages: Option<Pages>,
        account: Option<&MemoryAccount>,
        other_bytes: usize,
    ) -> Resident {
        let (mut sizes, mut fixed_bytes) = (PartSizes::default(), other_bytes);
        let filter = if account.is_some() {
            sizes.filter = filter.size();
            Part::Evictable(RefCell::new(Some(filter)))
        } else {
            fixed_bytes += filter.size();
            Part::Fixed(filter)
        };
        let index = if let Some(pages) = &pages {
            (sizes.index, sizes.positions) = (index.size(), pages.positions_size());
            Part::Evictable(RefCell::new(Some(Rc::new(index))))
        } else {
            fixed_bytes += index.size();
            Part::Fixed(Rc::new(index))
        };
        let resident = Resident {
            filter,
            index,
            pages: pages.map(Box::new),
            sizes: Cell::new(sizes),
            fixed_bytes,
            account: account.cloned().unwrap_or_default(),
            charged_bytes: Cell::new(0),
        };
        resident.update_account();
        resident
    }

    /// The pages of an evictable index.
    pub(super) fn pages(&self) -> Option<&Pages> {
        self.pages.as_deref()
    }

    pub(super) fn sizes(&self) -> PartSizes {
        self.sizes.get()
    }

    /// Bytes of memory of the whole table.
    pub(super) fn bytes(&self) -> usize {
        self.charged_bytes.get()
    }

    pub(super) fn residency(&self) -> Residency {
        let index = match (self.index.with(|_| ()), self.pages()) {
            (Some(()), _) => IndexResidency::Whole,
            (None, Some(pages)) if pages.positions.borrow().is_some() => IndexResidency::Positions,
            (None, _) => IndexResidency::Top,
        };
        Residency { has_filter: self.filter.with(|_| ()).is_some(), index }
    }

    /// Frees the parts that `kept` does not include.
    pub(super) fn evict(&self, kept: Residency) {
        if !kept.has_filter {
            self.filter.replace(None);
        }
        if let Some(pages) = self.pages().filter(|_| kept.index < IndexResidency::Whole) {
            let index = self.index.replace(None);
            pages.was_evicted.set(true);
            if kept.index == IndexResidency::Top {
                pages.positions.take();
            } else if let Some(index) = index {
                let positions = index.encode_positions();
                assert_eq!(positions.len(), self.sizes().positions, "encoded as in the file");
                pages.positions.replace(Some(positions.into()));
            }
        }
        self.update_account();
    }

    pub(super) fn set_filter(&self, filter: BlockedBloom) {
        // A rebuilt filter may have another size.
        self.sizes.set(PartSizes { filter: filter.size(), ..self.sizes() });
        self.filter.replace(Some(filter));
        self.update_account();
    }

    pub(super) fn set_index(&self, index: TokenIndex) {
        self.index.replace(Some(Rc::new(index)));
        if let Some(pages) = self.pages() {
            pages.positions.take();
        }
        self.update_account();
    }

    /// Called after each change of the table's memory.
    pub(super) fn update_account(&self) {
        let evictable = self.sizes().of(self.residency());
        let bytes = self.fixed_bytes + self.pages().map_or(0, Pages::size) + evictable;
        self.account.set(self.account.get() - self.charged_bytes.replace(bytes) + bytes);
    }
}

impl Drop for Resident {
    fn drop(&mut self) {
        self.account.set(self.account.get() - self.charged_bytes.get());
    }
}

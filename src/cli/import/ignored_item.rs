//! Detects that a table of ordered items is imported into an ordinary namespace.
//!
//! There, a column `item` is an unknown column, and earlier releases import such a table. But if a key has several
//! items, each row would overwrite the one before.
//!
//! Invariant: memory is bounded, because only the first [`KEYS_MAX`] keys are remembered, as hashes.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};

use crate::cli::lines::LineError;

const KEYS_MAX: usize = 1 << 20;

/// The item column of a table, and the first item of each key.
pub(super) struct IgnoredItem {
    /// The position of the column.
    pub(super) at: usize,
    hasher: RandomState,
    first_items: BTreeMap<u64, u64>,
}

impl IgnoredItem {
    pub(super) fn new(at: usize) -> IgnoredItem {
        IgnoredItem { at, hasher: RandomState::new(), first_items: BTreeMap::new() }
    }

    /// Refuses a row whose key had another item before.
    pub(super) fn check(&mut self, key: &[u8], item: &[u8]) -> Result<(), LineError> {
        let (key, item) = (self.hasher.hash_one(key), self.hasher.hash_one(item));
        match self.first_items.get(&key) {
            Some(first) if *first != item => return Err(LineError::SecondItem),
            None if self.first_items.len() < KEYS_MAX => drop(self.first_items.insert(key, item)),
            _ => {}
        }
        Ok(())
    }
}

//! Keeps the filters and indexes of a shard within its memory.
//!
//! They first use their own budget, then a part of the block cache's. If that is not enough, parts
//! are kept in this order, which is that of the device reads that a byte saves:
//!
//! | part | cost of a GET without it | share of the cache that it may take |
//! |---|---|---|
//! | filters of upper tables | a lookup in each such table at the token | 3/4 |
//! | positions of blocks | a second read for a page of the index | 3/4 |
//! | whole indexes | a read of a page, unless the cache has it | 1/4 |
//! | filters of the last level | a lookup for an absent key | 1/4 |
//!
//! Invariant: [`plan`] exceeds neither limit, unless what cannot be evicted does. Among equal parts
//! it prefers those in memory, so a set of tables that does not change causes no reads.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use super::set::TableSet;
use crate::disk::File;
use crate::sstable::{IndexResidency, MemoryAccount, PartSizes, Residency, Table, TableId};

/// Calls of [`TableMemory::balance`] before a failed load is retried: about a minute.
const RETRY_ROUNDS: u64 = 600;
/// Peak memory while a table is opened, as a multiple of its filter and index in the file.
const OPEN_OVERHEAD: u64 = 4;

/// Limits on the memory of all tables of a shard, in bytes.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// With all parts.
    soft: usize,
    /// With only the filters of upper tables and the positions of blocks.
    hard: usize,
}

/// A table as [`plan`] sees it.
#[derive(Clone, Copy, Debug)]
struct Usage {
    is_upper: bool,
    sizes: PartSizes,
    current: Residency,
    can_load: bool,
}

/// When a table is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// At start-up, with possibly many tables to follow.
    Recovered,
    /// After it was written. Its commit makes room for it.
    Written,
}

/// The memory of a shard's filters and indexes.
#[derive(Debug)]
pub(crate) struct TableMemory {
    account: MemoryAccount,
    budget_bytes: usize,
    cache_bytes: usize,
    limits: Limits,
    /// Whether a live table may lack a part.
    is_short: Cell<bool>,
    /// The account after the last plan, if that left nothing to load or retry.
    settled_bytes: Cell<Option<usize>>,
    has_warned: Cell<bool>,
    round: Cell<u64>,
    /// Tables whose parts could not be loaded, and the round of the next attempt.
    failed: RefCell<BTreeMap<TableId, u64>>,
}

impl TableMemory {
    /// For a shard with these budgets for filters and indexes, and for the block cache.
    pub(super) fn new(budget_bytes: usize, cache_bytes: usize) -> TableMemory {
        let with = |quarters: usize| budget_bytes.saturating_add(cache_bytes / 4 * quarters);
        TableMemory {
            account: MemoryAccount::default(),
            budget_bytes,
            cache_bytes,
            limits: Limits { soft: with(1), hard: with(3) },
            is_short: Cell::new(true),
            settled_bytes: Cell::new(None),
            has_warned: Cell::new(false),
            round: Cell::new(0),
            failed: RefCell::default(),
        }
    }

    pub(super) fn account(&self) -> &MemoryAccount {
        &self.account
    }

    /// Bytes that are left for the block cache.
    pub(crate) fn cache_budget(&self) -> usize {
        self.cache_bytes.saturating_sub(self.account.get().saturating_sub(self.budget_bytes))
    }

    /// How many tables with `section_bytes` of filter and index can be opened at once at start-up.
    /// They use the memory that always remains for the cache, which is still empty.
    pub(super) fn concurrent_opens(&self, section_bytes: u64) -> usize {
        let spare = if self.budget_bytes == usize::MAX { usize::MAX } else { self.cache_bytes / 4 };
        let each = usize::try_from(section_bytes.saturating_mul(OPEN_OVERHEAD));
        (spare / each.unwrap_or(usize::MAX).max(1)).max(1)
    }

    /// Evicts the parts of a table that was just opened, as far as there is no room for them.
    pub(super) fn admit<F: File>(&self, table: &Table<F>, arrival: Arrival) {
        if self.account.get() > self.limits.soft {
            table.evict(Residency { has_filter: true, index: IndexResidency::Positions });
        }
        if self.account.get() > self.limits.hard && arrival == Arrival::Recovered {
            table.evict(Residency::NONE);
        }
    }

    /// Whether all parts of the live tables are in memory, and may stay there.
    fn has_room(&self) -> bool {
        !self.is_short.get() && self.account.get() <= self.limits.soft
    }

    /// Evicts the parts that no longer fit after a commit has `added` tables to the set.
    pub(super) fn committed<F: File>(
        &self,
        set: &TableSet<F>,
        added: &BTreeMap<TableId, Rc<Table<F>>>,
    ) {
        if !self.has_room() || added.values().any(|table| table.residency() != Residency::ALL) {
            self.shed(set);
        }
    }

    /// Evicts the parts that no longer fit. Returns the tables for which more parts fit.
    fn shed<F: File>(&self, set: &TableSet<F>) -> Vec<(Rc<Table<F>>, Residency)> {
        let failed = self.failed.borrow();
        let usage = set.tables().enumerate().map(|(position, table)| Usage {
            is_upper: position < set.upper().len(),
            sizes: table.part_sizes(),
            current: table.residency(),
            can_load: !failed.contains_key(&table.id()),
        });
        let usage: Vec<Usage> = usage.collect();
        let evictable: usize = usage.iter().map(|table| table.sizes.of(table.current)).sum();
        let planned = plan(&usage, self.account.get() - evictable, self.limits);
        let mut missing = Vec::new();
        for (table, &wanted) in set.tables().zip(&planned) {
            if table.residency() != wanted {
                table.evict(wanted);
            }
            let now = table.residency();
            if (wanted.has_filter && !now.has_filter) || wanted.index > now.index {
                missing.push((Rc::clone(table.table()), wanted));
            }
        }
        self.is_short.set(set.tables().any(|table| table.residency() != Residency::ALL));
        let is_settled = missing.is_empty() && failed.is_empty();
        self.settled_bytes.set(is_settled.then(|| self.account.get()));
        if self.is_short.get() && missing.is_empty() && !self.has_warned.replace(true) {
            let all = usage.iter().map(|table| table.sizes.of(Residency::ALL));
            tracing::warn!(
                needed_bytes = all.sum::<usize>(),
                limit_bytes = self.limits.soft,
                "the filters and indexes of a shard do not all fit in memory, so some reads need an \
                 additional disk read; raise `memory` or add nodes"
            );
        }
        missing
    }

    /// Evicts the parts that no longer fit, and loads those of up to `loads_max` tables that fit
    /// again. Returns whether it has loaded any.
    pub(crate) async fn balance<F: File>(&self, set: Rc<TableSet<F>>, loads_max: usize) -> bool {
        if self.has_room() || self.settled_bytes.get() == Some(self.account.get()) {
            return false;
        }
        let round = self.round.replace(self.round.get() + 1);
        self.failed.borrow_mut().retain(|_, retry| *retry > round);
        let mut missing = self.shed(&set);
        // The set would keep the files of removed tables.
        drop(set);
        missing.truncate(loads_max);
        let mut has_loaded = false;
        for (table, wanted) in missing {
            match table.load(wanted).await {
                Ok(()) => has_loaded = true,
                Err(error) => {
                    tracing::warn!(%error, "cannot load the filter or index of a table; will retry");
                    self.failed.borrow_mut().insert(table.id(), round + RETRY_ROUNDS);
                }
            }
        }
        has_loaded
    }
}

/// Chooses the parts to keep of each table. `fixed_bytes` cannot be evicted.
fn plan(tables: &[Usage], fixed_bytes: usize, limits: Limits) -> Vec<Residency> {
    type Upgrade = fn(&Usage, Residency) -> Option<Residency>;
    fn with_filter(residency: Residency) -> Residency {
        Residency { has_filter: true, ..residency }
    }
    let steps: [(Upgrade, usize); 4] = [
        (|table, it| table.is_upper.then_some(with_filter(it)), limits.hard),
        (|_, it| Some(Residency { index: IndexResidency::Positions, ..it }), limits.hard),
        (|_, it| Some(Residency { index: IndexResidency::Whole, ..it }), limits.soft),
        (|table, it| (!table.is_upper).then_some(with_filter(it)), limits.soft),
    ];
    let (mut planned, mut used) = (vec![Residency::NONE; tables.len()], fixed_bytes);
    for (upgrade, limit) in steps {
        for in_memory in [true, false] {
            for (table, planned) in tables.iter().zip(&mut planned) {
                let Some(next) = upgrade(table, *planned) else { continue };
                let is_present = match next.has_filter == planned.has_filter {
                    true => table.current.index >= next.index,
                    false => table.current.has_filter,
                };
                let then = used - table.sizes.of(*planned) + table.sizes.of(next);
                if is_present == in_memory && (is_present || table.can_load) && then <= limit {
                    (*planned, used) = (next, then);
                }
            }
        }
    }
    planned
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use IndexResidency::{Positions, Top, Whole};

    fn table(is_upper: bool, filter: usize, index: usize) -> Usage {
        let sizes = PartSizes { filter, positions: index / 4, index };
        Usage { is_upper, sizes, current: Residency::NONE, can_load: true }
    }

    #[test]
    fn parts_are_kept_in_the_order_of_their_benefit() {
        let tables = [table(false, 10, 40), table(true, 10, 40)];
        let kept = |soft, hard| {
            let planned = plan(&tables, 5, Limits { soft, hard });
            planned.iter().map(|it| (it.has_filter, it.index)).collect::<Vec<_>>()
        };
        assert_eq!(kept(0, 14), [(false, Top), (false, Top)]);
        assert_eq!(kept(0, 15), [(false, Top), (true, Top)]);
        assert_eq!(kept(0, 999), [(false, Positions), (true, Positions)]);
        assert_eq!(kept(65, 999), [(false, Whole), (true, Positions)]);
        assert_eq!(kept(104, 999), [(false, Whole), (true, Whole)]);
        assert_eq!(kept(105, 999), [(true, Whole), (true, Whole)]);
    }

    proptest! {
        #[test]
        fn plan_is_within_the_limits_and_stable(
            sizes in prop::collection::vec((any::<bool>(), 1usize..100, 4usize..100), 0..30),
            soft in 0usize..3000, more in 0usize..500,
        ) {
            let mut tables: Vec<_> = sizes.iter().map(|it| table(it.0, it.1, it.2)).collect();
            let limits = Limits { soft, hard: soft + more };
            let planned = plan(&tables, 0, limits);
            let (mut used, mut limit) = (0, limits.hard);
            for (table, planned) in tables.iter_mut().zip(&planned) {
                table.current = *planned;
                used += table.sizes.of(*planned);
                if planned.index == Whole || (planned.has_filter && !table.is_upper) {
                    limit = soft;
                }
            }
            prop_assert!(used <= limit);
            prop_assert_eq!(plan(&tables, 0, limits), planned);
        }
    }
}

//! Chooses the ratio of upper to last-level bytes, and when an idle shard merges its upper tables. Pure.
//!
//! A higher ratio saves writes (`plan.rs`), and costs three things. The ratio is the highest that each allows:
//!
//! | cost | limit |
//! |---|---|
//! | disk space | the shard's part of the spare space (`shard/space.rs`) |
//! | filters and indexes | their own budget, without any memory of the cache |
//! | tables that a read checks | so few that no tiers are needed, because tiers cost more writes than they save |
//!
//! The time that reads spend on upper tables is counted as the bytes that compaction could merge in it. Once that would
//! have paid for a whole round of the hand, the planner returns to the base ratio, and tidies up in idle time.
//!
//! Invariant: no ratio is below the base ratio, `space_target`. Without spare space, all ratios equal it.

use super::plan::{PlanOptions, Pressure, expired_share, to_u64};
use crate::disk::File;
use crate::model::{TokenRange, WallMicros};
use crate::sstable::Residency;
use crate::tables::layout::to_f64;
use crate::tables::ranges::Ranges;
use crate::tables::set::{LiveTable, TableSet};

/// The highest ratio. Doubling it again would save a twentieth of all writes.
const RATIO_MAX: f64 = 2.0;
/// The ratio of a shard that needs tiers anyway: beyond it, more tiers cost what the hand saves.
const RATIO_TIERED: f64 = 1.0;
/// Tiers at [`RATIO_TIERED`] write less than a ratio below this without tiers.
const RATIO_UNTIERED_MIN: f64 = 0.4;
/// A shard without tiers allows this multiple of `runs_max` at a token.
const RUNS_FACTOR: usize = 2;
/// The share of those runs that the ratio aims at. The rest is for the time that compaction is behind.
const RUNS_SHARE: f64 = 0.625;
/// An upper table keeps its whole filter and index until the hand has consumed all of it, which doubles their memory.
/// The rest is for the time that compaction is behind.
const MEMORY_FACTOR: f64 = 2.5;
/// With fewer filter bits in upper tables, false positives make each further table cost disk reads.
const FILTER_BITS_MIN: u32 = 16;
/// Bytes that compaction merges in the time that a read spends on the filter of one table.
const BYTES_PER_CHECK: f64 = 16.0;

/// What the shard can spend on a higher ratio.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Means {
    /// Bytes of disk space, in addition to what the base ratio needs.
    pub(crate) spare_bytes: u64,
    /// Whether the disk is so full that writes are slowed.
    pub(crate) is_short: bool,
    /// Budget of all filters and indexes, in bytes.
    pub(crate) memory_bytes: u64,
}

/// The properties of a table set that the choice depends on. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shape {
    upper: f64,
    last: f64,
    /// What upper tables are known to free: the records that their tombstones hide, and their expired ones.
    dead: f64,
    /// The records of the last level without compression, as memtables hold them.
    last_raw: f64,
    /// Filters and indexes, evicted or not.
    upper_memory: f64,
    last_memory: f64,
    /// The upper tables with their consumed ranges.
    upper_files: f64,
    /// Mean number of upper tables at a token.
    depth: f64,
}

impl Shape {
    /// Costs O(tables).
    pub(super) fn of<F: File>(set: &TableSet<F>, options: &PlanOptions, now: WallMicros) -> Shape {
        let (pressure, ring) = (Pressure::of(set.layout(), options), Ranges::of(TokenRange::FULL));
        let upper = to_f64(set.layout().totals().upper_bytes);
        let memory = |it: &LiveTable<F>| to_f64(it.part_sizes().of(Residency::ALL) as u64);
        let mut shape =
            Shape { upper, last: pressure.last, dead: pressure.upper - upper, ..Shape::default() };
        for table in set.upper() {
            let entry = table.entry();
            shape.dead += expired_share(entry, now) * to_f64(entry.live_bytes);
            shape.upper_memory += memory(table);
            shape.upper_files += to_f64(entry.summary.size);
            shape.depth += entry.live.width() / ring.width();
        }
        for table in set.last() {
            shape.last_raw += to_f64(table.meta().raw_bytes);
            shape.last_memory += memory(table);
        }
        shape
    }

    /// The highest ratio at which all filters and indexes fit into this many bytes.
    fn ratio_within(&self, memory_bytes: f64) -> f64 {
        let per_byte = MEMORY_FACTOR * self.upper_memory / self.upper_files.max(1.0);
        (memory_bytes - self.last_memory) / (per_byte * self.last).max(1.0)
    }
}

/// What compaction aims at.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Targets {
    /// The options of the planner.
    pub(crate) plan: PlanOptions,
    /// The ratio above which writes are delayed.
    pub(crate) delay_ratio: f64,
    /// Bytes that a running step has merged count as done for that delay, up to this many. They still take space.
    pub(crate) credit_bytes_max: u64,
    /// Whether to merge the upper tables into the last level in idle time.
    pub(crate) tidies: bool,
    /// Whether overwritten values may stay until they are cheap to remove.
    pub(crate) is_roomy: bool,
}

impl Targets {
    /// The targets until the first choice.
    pub(super) fn of(plan: PlanOptions) -> Targets {
        let delay_ratio = plan.space_target;
        Targets { plan, delay_ratio, credit_bytes_max: 0, tidies: true, is_roomy: false }
    }
}

/// The state of the choice.
#[derive(Debug)]
pub(super) struct RatioPolicy {
    base: PlanOptions,
    is_adaptive: bool,
    has_weak_filters: bool,
    delay_ratio: f64,
    /// The time that reads have spent on upper tables, less that of compaction, in bytes.
    read_cost: f64,
    /// Set when `read_cost` reaches the size of the tables, and cleared when it is spent.
    is_read_heavy: bool,
}

impl RatioPolicy {
    /// Unless `is_adaptive`, the planner always uses the base ratio.
    pub(super) fn new(base: PlanOptions, is_adaptive: bool, filter_bits: u32) -> RatioPolicy {
        let has_weak_filters = filter_bits < FILTER_BITS_MIN;
        RatioPolicy {
            base,
            is_adaptive: is_adaptive && !has_weak_filters,
            has_weak_filters,
            // The tables may have been written at any ratio.
            delay_ratio: RATIO_MAX,
            read_cost: 0.0,
            is_read_heavy: false,
        }
    }

    /// Chooses the targets. Since the last call, `reads` have searched the tables and compaction has `written` bytes.
    pub(super) fn choose(
        &mut self,
        shape: &Shape,
        means: &Means,
        reads: u64,
        written: u64,
    ) -> Targets {
        let (base, last) = (self.base, shape.last.max(1.0));
        let (spare, memory) = (to_f64(means.spare_bytes), to_f64(means.memory_bytes));
        self.count_reads(shape, to_f64(reads), to_f64(written));
        let by_space = base.space_target + spare / last;
        let mut plan = base;
        if self.is_adaptive && spare > 0.0 {
            let (by_runs, runs_max) = self.ratio_by_runs(shape);
            let ratio = by_space.min(by_runs).min(shape.ratio_within(memory));
            if ratio > base.space_target {
                plan = PlanOptions { space_target: ratio, runs_max, ..base };
            }
        }
        // Only space is urgent. Otherwise a lower ratio takes a few rounds, and writes continue meanwhile.
        let lowered = self.delay_ratio * (1.0 - to_f64(written) / (2.0 * last));
        self.delay_ratio = lowered.min(shape.upper / last).min(by_space).max(plan.space_target);
        if self.is_read_heavy || shape.dead > base.space_target * last {
            plan = base;
        }
        let tidies = self.is_read_heavy
            || self.has_weak_filters
            || means.is_short
            || shape.dead > base.settle_start * last
            || shape.upper_memory + shape.last_memory > memory
            // A single step.
            || to_u64(shape.upper + shape.last) <= base.table_size;
        Targets {
            plan,
            delay_ratio: self.delay_ratio,
            credit_bytes_max: means.spare_bytes,
            tidies,
            is_roomy: (self.is_adaptive || base.space_target >= 1.0) && spare >= last,
        }
    }

    fn count_reads(&mut self, shape: &Shape, reads: f64, written: f64) {
        let round = shape.upper + shape.last;
        let cost = self.read_cost + reads * shape.depth * BYTES_PER_CHECK - written;
        self.is_read_heavy = cost > 0.0 && (self.is_read_heavy || cost >= round);
        self.read_cost = cost.clamp(0.0, round);
    }

    /// The ratio that writes least for the number of memtables in the last level, and its `runs_max`.
    fn ratio_by_runs(&self, shape: &Shape) -> (f64, usize) {
        let runs_max = RUNS_FACTOR * self.base.runs_max;
        let memtables = (shape.last_raw / to_f64(self.base.memtable_size)).max(1.0);
        // The hand finds twice the average.
        let untiered = RUNS_SHARE * to_f64(runs_max as u64) / (2.0 * memtables);
        match untiered >= RATIO_UNTIERED_MIN {
            true => (untiered.min(RATIO_MAX), runs_max),
            false => (RATIO_TIERED, self.base.runs_max),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMTABLE: f64 = 67_108_864.0;
    const AMPLE: Means = Means { spare_bytes: 1 << 50, is_short: false, memory_bytes: 1 << 40 };

    /// A last level of this many memtables, upper tables at this ratio, and 1% of filters and indexes.
    fn shape(memtables: f64, ratio: f64) -> Shape {
        let (last, upper) = (memtables * MEMTABLE, ratio * memtables * MEMTABLE);
        Shape {
            upper,
            last,
            dead: 0.0,
            last_raw: last,
            upper_memory: upper / 50.0,
            last_memory: last / 100.0,
            upper_files: 2.0 * upper,
            depth: ratio * memtables,
        }
    }

    fn policy() -> RatioPolicy {
        RatioPolicy::new(PlanOptions::default(), true, 18)
    }

    fn chosen(shape: &Shape, means: &Means) -> (f64, usize) {
        let plan = policy().choose(shape, means, 0, 0).plan;
        ((plan.space_target * 100.0).round() / 100.0, plan.runs_max)
    }

    #[test]
    fn ratio_avoids_tiers_unless_they_write_less() {
        let ratios = [0.0, 10.0, 32.0, 80.0, 4000.0].map(|it| chosen(&shape(it, 0.3), &AMPLE));
        assert_eq!(ratios, [(2.0, 128), (2.0, 128), (1.25, 128), (0.5, 128), (1.0, 64)]);
    }

    #[test]
    fn ratio_falls_with_spare_space_and_with_memory() {
        let shape = shape(10.0, 0.3);
        let of_last = |share: f64| to_u64(share * shape.last);
        let by_space = |share| chosen(&shape, &Means { spare_bytes: of_last(share), ..AMPLE });
        assert_eq!([0.5, 0.0].map(by_space), [(0.8, 128), (0.3, 64)]);
        let by_memory = |share| chosen(&shape, &Means { memory_bytes: of_last(share), ..AMPLE });
        assert_eq!([0.035, 0.005].map(by_memory), [(1.0, 128), (0.3, 64)]);
    }

    #[test]
    fn ratio_is_the_base_if_fixed_or_without_good_filters() {
        let base = PlanOptions::default();
        for (is_adaptive, filter_bits) in [(false, 18), (true, 0)] {
            let mut policy = RatioPolicy::new(base, is_adaptive, filter_bits);
            let targets = policy.choose(&shape(10.0, 0.2), &AMPLE, 0, 0);
            assert_eq!((targets.plan, targets.delay_ratio), (base, 0.3));
            assert_eq!((targets.tidies, targets.is_roomy), (filter_bits == 0, false));
        }
    }

    #[test]
    fn writes_are_delayed_at_once_for_space_but_gradually_for_memory() {
        let (shape, mut policy) = (shape(10.0, 2.0), policy());
        let cramped = Means { memory_bytes: 0, ..AMPLE };
        let targets = policy.choose(&shape, &cramped, 0, 0);
        assert_eq!((targets.plan.space_target, targets.delay_ratio), (0.3, 2.0));
        assert_eq!(policy.choose(&shape, &cramped, 0, to_u64(shape.last)).delay_ratio, 1.0);
        let full = Means { spare_bytes: 0, ..AMPLE };
        assert_eq!(policy.choose(&shape, &full, 0, 0).delay_ratio, 0.3);
    }

    #[test]
    fn reads_restore_the_base_ratio_until_compaction_has_spent_their_time() {
        let (shape, mut policy) = (shape(16.0, 1.0), policy());
        let round = to_u64(shape.upper + shape.last);
        let mut choose = |reads, written| {
            let targets = policy.choose(&shape, &AMPLE, reads, written);
            (targets.plan.space_target, targets.delay_ratio, targets.tidies)
        };
        // Each read checks 16 tables.
        let reads = round / 16 / 16;
        assert_eq!(choose(reads - 1, 0), (2.0, 2.0, false));
        assert_eq!(choose(1, 0), (0.3, 2.0, true));
        assert_eq!(choose(0, round - 1), (0.3, 2.0, true));
        assert_eq!(choose(0, 1), (2.0, 2.0, false));
    }

    #[test]
    fn deleted_and_expired_records_are_merged_at_the_base_ratio() {
        let choose = |share: f64| {
            let shape = shape(10.0, 0.5);
            let targets =
                policy().choose(&Shape { dead: share * shape.last, ..shape }, &AMPLE, 0, 0);
            (targets.plan.space_target, targets.tidies)
        };
        assert_eq!([0.1, 0.2, 0.4].map(choose), [(2.0, false), (2.0, true), (0.3, true)]);
    }
}

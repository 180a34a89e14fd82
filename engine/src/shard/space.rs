//! Disk space levels: slow writes down, refuse new data, use the reserve.
//!
//! Invariant: deletes, flushes, compaction and reads continue at every level, as long as there is
//! any space at all (`ballast.rs`). Each level ends automatically when space returns, with a little
//! more free than where it began, so that levels do not alternate.

use std::cell::{Cell, RefCell};

use crate::Error;
use crate::disk::Space;

/// How full the disk is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceLevel {
    /// Enough space.
    #[default]
    Normal,
    /// Below `space_pace_bytes`: writes are slowed.
    Pace,
    /// Below `space_refuse_bytes`, or a write found no space: new data is refused, deletes are
    /// accepted.
    RefuseData,
    /// Below `space_reserve_bytes`: the same, and the remaining space is for flushes and
    /// compaction.
    Reserve,
}

/// `spare` leaves at least the size of the disk divided by this number free.
const UNSPARED_DIVISOR: u64 = 5;

/// Free-space thresholds, in bytes, each at most the one before.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Thresholds {
    pub(crate) pace: u64,
    pub(crate) refuse: u64,
    pub(crate) reserve: u64,
    /// Size of one flush. New data is accepted again when this much more is free.
    pub(crate) flush: u64,
    /// Number of shards that write to the same disk, each about as much as this one.
    pub(crate) shards: u64,
}

/// Whether to compute where a level begins, or where it ends, a little above.
#[derive(Clone, Copy)]
enum Edge {
    Begin,
    End,
}

impl Thresholds {
    /// The level for this free space, if flushes of each shard will use `unflushed` bytes of it.
    fn level(&self, free: u64, unflushed: u64, edge: Edge) -> SpaceLevel {
        let (eighths, flush) = match edge {
            Edge::Begin => (0, unflushed),
            Edge::End => (1, unflushed.max(self.flush.min(self.refuse / 2))),
        };
        let above = |threshold: u64| free >= threshold.saturating_add(threshold / 8 * eighths);
        if above(self.pace) && self.takes_data(free, flush) {
            SpaceLevel::Normal
        } else if above(self.refuse) && self.takes_data(free, flush) {
            SpaceLevel::Pace
        } else if above(self.reserve) {
            SpaceLevel::RefuseData
        } else {
            SpaceLevel::Reserve
        }
    }

    /// Whether the memory of all shards fits on the disk in addition to the reserved space.
    #[inline]
    fn takes_data(&self, free: u64, unflushed: u64) -> bool {
        self.refuse == 0
            || free >= self.refuse.saturating_add(unflushed.saturating_mul(self.shards))
    }
}

/// The last known state of the disk's space.
#[derive(Debug)]
pub(crate) struct SpaceWatch {
    thresholds: Thresholds,
    last: Cell<Space>,
    /// The level by free space.
    level: Cell<SpaceLevel>,
    /// A write found no space, and the ballast is not restored.
    is_short: Cell<bool>,
    why: RefCell<String>,
    /// A write has found no space although plenty was reported, as under a quota.
    is_misreported: Cell<bool>,
}

impl SpaceWatch {
    pub(crate) fn new(thresholds: Thresholds, now: Space) -> SpaceWatch {
        let watch = SpaceWatch {
            thresholds,
            last: Cell::new(now),
            level: Cell::default(),
            is_short: Cell::new(false),
            why: RefCell::default(),
            is_misreported: Cell::new(false),
        };
        watch.update(now, 0);
        watch
    }

    /// Updates the free space, and the number of bytes that wait for a flush.
    pub(crate) fn update(&self, now: Space, unflushed: u64) {
        self.last.set(now);
        let before = self.level.get();
        let begins = self.thresholds.level(now.free, unflushed, Edge::Begin);
        let ends = self.thresholds.level(now.free, unflushed, Edge::End);
        self.level.set(if begins >= before { begins } else { ends.min(before) });
    }

    /// The last known space.
    pub(crate) fn last(&self) -> Space {
        self.last.get()
    }

    /// The current level.
    #[inline]
    pub(crate) fn level(&self) -> SpaceLevel {
        let level = self.level.get();
        if self.is_short.get() { level.max(SpaceLevel::RefuseData) } else { level }
    }

    /// The level by free space alone.
    pub(crate) fn level_of_free(&self) -> SpaceLevel {
        self.level.get()
    }

    /// Whether new data is refused, with this many bytes in memory.
    #[inline]
    pub(crate) fn refuses_data(&self, unflushed: u64) -> bool {
        self.level() >= SpaceLevel::RefuseData
            || !self.thresholds.takes_data(self.last.get().free, unflushed)
    }

    /// Whether less is free than the reserve for flushes and compaction.
    pub(crate) fn is_below_reserve(&self) -> bool {
        self.last.get().free < self.thresholds.reserve
    }

    /// Whether a file of this size fits above the level at which new data is refused.
    pub(crate) fn has_room_for(&self, size: u64) -> bool {
        self.last.get().free >= self.thresholds.refuse.saturating_add(size)
    }

    /// Refuses new data from now on, whatever the reported free space.
    pub(crate) fn set_short(&self, why: &str) {
        if !self.is_short.replace(true) {
            why.clone_into(&mut self.why.borrow_mut());
            self.is_misreported.update(|was| was || self.level.get() == SpaceLevel::Normal);
        }
    }

    /// Whether a write found no space, and that has not been resolved.
    pub(crate) fn is_short(&self) -> bool {
        self.is_short.get()
    }

    /// Clears the shortage.
    pub(crate) fn end_short(&self) {
        self.is_short.set(false);
        self.why.borrow_mut().clear();
    }

    /// Why new data is refused, if the free space does not explain it.
    pub(crate) fn why(&self) -> Option<String> {
        self.is_short.get().then(|| self.why.borrow().clone())
    }

    /// Bytes that the compaction steps of all shards may write before they free any: all free space,
    /// including the reserve, which is meant for this. But a flush of a memtable must still fit,
    /// because tombstones free nothing until they are in a table.
    /// [`SharedSpace`](crate::compaction::SharedSpace) divides these bytes among the shards.
    pub(crate) fn room(&self, memtable_size: u64) -> u64 {
        let free = self.last.get().free;
        let kept = memtable_size.min(self.thresholds.reserve / 2);
        // The space of the ballast is for the log and the flush as well.
        let kept =
            if self.is_short.get() { kept.max(self.thresholds.flush.min(free / 2)) } else { kept };
        free.saturating_sub(kept)
    }

    /// Bytes that this shard may use to postpone compaction, which saves disk writes. Each shard needs `working_bytes` for
    /// a flush and a compaction step.
    ///
    /// All shards together may use half of the free space above the limit. Their use reduces that free space, so it settles
    /// at a third of the space at most, and falls to zero as the disk reaches the limit.
    pub(crate) fn spare(&self, working_bytes: u64) -> u64 {
        if self.level() != SpaceLevel::Normal || self.is_misreported.get() {
            return 0;
        }
        let (Space { free, total }, shards) = (self.last.get(), self.thresholds.shards.max(1));
        let limit = self.thresholds.pace.max(total / UNSPARED_DIVISOR);
        free.saturating_sub(limit).saturating_sub(working_bytes.saturating_mul(shards)) / 2 / shards
    }

    /// This shard's share of the disk, in bytes.
    pub(crate) fn total_per_shard(&self) -> u64 {
        self.last.get().total / self.thresholds.shards.max(1)
    }

    /// The error for refused new data, with this many bytes in memory.
    #[cold]
    pub(crate) fn refusal(&self, unflushed: u64) -> Error {
        self.update(self.last.get(), unflushed);
        let Space { free, total } = self.last.get();
        let kept = self.thresholds.refuse;
        let why = self.why().map(|why| format!("; {why}")).unwrap_or_default();
        Error::Full { what: format!("{free} of {total} bytes are free, {kept} are reserved{why}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_levels_follow_free_space_in_both_directions() {
        let space = |free| Space { free, total: 1000 };
        let watch = SpaceWatch::new(thresholds(), space(500));
        for (free, level) in [
            (300, SpaceLevel::Normal),
            (299, SpaceLevel::Pace),
            (200, SpaceLevel::Pace),
            (199, SpaceLevel::RefuseData),
            (100, SpaceLevel::RefuseData),
            (0, SpaceLevel::Reserve),
            (400, SpaceLevel::Normal),
        ] {
            watch.update(space(free), 0);
            assert_eq!(watch.level(), level, "{free} free");
        }
    }

    #[test]
    fn space_levels_have_hysteresis() {
        let space = |free| Space { free, total: 1000 };
        let watch = SpaceWatch::new(thresholds(), space(500));
        let mut changes = 0;
        let mut before = watch.level();
        // Fluctuates around the limit, as on a busy disk.
        for free in [199, 201, 198, 203, 199, 210, 199] {
            watch.update(space(free), 0);
            changes += u32::from(watch.level() != before);
            before = watch.level();
        }
        assert_eq!((changes, before), (1, SpaceLevel::RefuseData));
        watch.update(space(230), 0);
        assert_eq!(watch.level(), SpaceLevel::Pace);
    }

    #[test]
    fn buffered_writes_count_as_used_space() {
        let space = |free| Space { free, total: 1000 };
        let watch = SpaceWatch::new(thresholds(), space(290));
        assert!(!watch.refuses_data(45));
        assert!(watch.refuses_data(46), "two shards have as much");
        watch.update(space(290), 46);
        assert_eq!(watch.level(), SpaceLevel::RefuseData);
    }

    #[test]
    fn out_of_space_error_overrides_reported_free_space() {
        let watch = SpaceWatch::new(thresholds(), Space { free: 900, total: 1000 });
        watch.set_short("over quota");
        watch.update(Space { free: 900, total: 1000 }, 0);
        assert_eq!(watch.level(), SpaceLevel::RefuseData);
        assert!(watch.refusal(0).to_string().contains("over quota"));
        watch.end_short();
        assert_eq!(watch.level(), SpaceLevel::Normal);
    }

    #[test]
    fn spare_space_is_divided_among_shards_and_ends_early() {
        let spare = |free, total| SpaceWatch::new(thresholds(), Space { free, total }).spare(50);
        assert_eq!([spare(800, 1000), spare(400, 1000), spare(2100, 10_000)], [100, 0, 0]);
        let watch = SpaceWatch::new(thresholds(), Space { free: 900, total: 1000 });
        watch.set_short("over quota");
        watch.end_short();
        assert_eq!(watch.spare(0), 0, "the reported space cannot be trusted");
    }

    fn thresholds() -> Thresholds {
        Thresholds { pace: 300, refuse: 200, reserve: 100, flush: 0, shards: 2 }
    }
}

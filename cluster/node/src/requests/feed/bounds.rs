//! Remembers how complete this replica has been, so that it can issue cursors while a member is down.
//!
//! The watermark is computed from the announcements of all members. A restart of this node or of a member erases them, and
//! a member that is down does not repeat them. A full copy still needs a watermark, and a cursor with exceptions needs the
//! writes of removed members. A [`Bound`] contains both facts, and is stored together with the schema epoch that all
//! members have reached.
//!
//! A bound is safe to use, however old it is:
//!
//! - No member ever stamps a write at or below a watermark (`anti_entropy/promises.rs`), and a removed member sends no
//!   more writes. So the writes that a bound covers are a fixed set, and all of them were here.
//! - They are still here. A bound is stored only when they are durable, and is removed by a start that has lost data. It
//!   applies only to the same partitions in the same generations, so none was added or dropped.
//! - A cursor with that watermark is one that this replica could have issued then. It is checked like any other.
//!
//! Invariant: a bound only raises a watermark. Losing one refuses full copies until all members have announced again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_engine::disk::Disk;
use annulus_engine::model::placement_group::PlacementGroup;
use annulus_engine::model::{Instant, Timestamp};
use annulus_engine::runtime::{Class, Runtime};

use super::{cursor, missing};
use crate::Replication;
use crate::context::Context;
use crate::metadata::upgrade::Feature;
use crate::timeouts::SAVE_MS_MAX;

/// They are also stored this many times in the shortest retention, so that their cursors are usable.
const SAVES_PER_RETENTION: u64 = 4;

/// What holds for all partitions of a placement group of which this shard is a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Bound {
    /// Every write stamped at or below this is here.
    pub(super) watermark: Timestamp,
    /// Every write of the members that were removed up to this topology generation is here.
    pub(super) removed_at: u32,
    /// A digest of those partitions and their generations.
    pub(super) partitions: u64,
}

/// The bounds of one shard.
pub(super) struct Bounds {
    by_group: BTreeMap<PlacementGroup, Bound>,
    /// All members have had this epoch of the schema.
    schema_epoch: u64,
    /// The instance of the shard that they describe, as its number of reopenings.
    instance: Option<u64>,
    /// The texts that are on disk; `None` while they are being replaced.
    stored: Rc<RefCell<Option<Vec<String>>>>,
    next_save: Instant,
}

impl Bounds {
    pub(super) fn new(now: Instant) -> Bounds {
        Bounds {
            by_group: BTreeMap::new(),
            schema_epoch: 0,
            instance: None,
            stored: Rc::new(RefCell::new(Some(Vec::new()))),
            next_save: now,
        }
    }

    /// Combines what holds now with the earlier bound of the same partitions, and returns the result.
    pub(super) fn raise<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        group: PlacementGroup,
        mut bound: Bound,
    ) -> Bound {
        let instance = Some(cx.metrics.borrow().counters.log_reopened);
        if std::mem::replace(&mut self.instance, instance) != instance {
            self.load(cx.store.found_bounds());
        }
        if let Some(old) = self.by_group.get(&group).filter(|it| it.partitions == bound.partitions)
        {
            bound.watermark = bound.watermark.max(old.watermark);
            bound.removed_at = bound.removed_at.max(old.removed_at);
        }
        // A node that has just started may not know its partitions yet.
        if bound.watermark > Timestamp::ZERO {
            self.by_group.insert(group, bound);
        }
        bound
    }

    /// An epoch of the schema that all members have had.
    pub(super) fn schema_epoch(&self) -> u64 {
        self.schema_epoch
    }

    fn load(&mut self, texts: &[String]) {
        self.by_group.clear();
        for (group, bound, schema_epoch) in texts.iter().filter_map(|text| decode(text)) {
            let newest = self.by_group.entry(group).or_default();
            *newest = bound.max(*newest);
            self.schema_epoch = self.schema_epoch.max(schema_epoch);
        }
    }
}

/// Stores the bounds if that is due. Call it after the coverages of all feeds were computed.
pub(super) fn save<D: Disk, R: Runtime>(replication: &mut Replication, cx: &Context<D, R>) {
    let Some(retention_ms) = cx.schema.feeds().map(|(_, feed)| feed.retention_ms()).min() else {
        return;
    };
    let epochs = cx.schema.feeds().flat_map(|(_, feed)| feed.generations());
    let reached = epochs.filter(|it| cursor::member_without(replication, cx, *it).is_none()).max();
    let bounds = &mut replication.feeds.coverages.bounds;
    let is_epoch_new = reached.is_some_and(|epoch| epoch > bounds.schema_epoch);
    if is_epoch_new {
        (bounds.schema_epoch, bounds.next_save) = (reached.unwrap_or_default(), cx.now);
    }
    let is_due =
        cx.now >= bounds.next_save || !missing::nodes(cx, &replication.replica.tracking).is_empty();
    if !is_due || !cx.schema.has(Feature::FeedBounds) || bounds.by_group.is_empty() {
        return;
    }
    let text =
        |(group, bound): (&PlacementGroup, &Bound)| encode(*group, *bound, bounds.schema_epoch);
    let texts: Vec<String> = bounds.by_group.iter().map(text).collect();
    if bounds.stored.borrow_mut().take_if(|stored| *stored != texts).is_none() {
        return;
    }
    let interval_ms = SAVE_MS_MAX.min(retention_ms / SAVES_PER_RETENTION);
    bounds.next_save = cx.now.after_nanos(interval_ms * 1_000_000);
    let (store, stored) = (cx.store.clone(), Rc::clone(&bounds.stored));
    cx.runtime.spawn(Class::Foreground, async move {
        let saved = store.save_bounds(&texts).await;
        if let Err(error) = &saved {
            tracing::debug!(%error, "cannot store the watermarks of the change feeds");
        }
        stored.replace(Some(saved.map_or(Vec::new(), |()| texts)));
    });
}

fn encode(group: PlacementGroup, bound: Bound, schema_epoch: u64) -> String {
    let Bound { watermark, removed_at, partitions } = bound;
    format!("{:x}-{partitions:x}-{:x}-{removed_at:x}-{schema_epoch:x}", group.index(), watermark.0)
}

fn decode(text: &str) -> Option<(PlacementGroup, Bound, u64)> {
    let numbers = text.split('-').map(|part| u64::from_str_radix(part, 16).ok());
    let [group, partitions, watermark, removed_at, schema_epoch] =
        numbers.collect::<Option<Vec<u64>>>()?.try_into().ok()?;
    let group = PlacementGroup::all().nth(usize::try_from(group).ok()?)?;
    let (watermark, removed_at) = (Timestamp(watermark), u32::try_from(removed_at).ok()?);
    Some((group, Bound { watermark, removed_at, partitions }, schema_epoch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_of_the_stored_bounds_counts_and_other_files_are_ignored() {
        let mut bounds = Bounds::new(Instant(0));
        bounds.load(&["1-ab-20-3-7", "1-cd-10-2-6", "1-ab-30-3", "9-ab-30-3-8"].map(str::to_owned));
        let group = PlacementGroup::all().nth(1).unwrap();
        let bound = Bound { watermark: Timestamp(0x20), removed_at: 3, partitions: 0xab };
        assert_eq!((bounds.schema_epoch, bounds.by_group), (7, [(group, bound)].into()));
        assert_eq!(encode(group, bound, 7), "1-ab-20-3-7");
    }
}

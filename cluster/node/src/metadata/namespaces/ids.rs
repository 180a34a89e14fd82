//! The IDs of truncated namespaces: truncation gives a namespace a new ID, and its earlier IDs still lead to it.
//!
//! ```text
//! IDs        0        8        16  24       32       40  48  56
//! namespace  default  carts    carts        users    carts
//!                     first    earlier               earlier, current, reserved
//! ```
//! A namespace takes its IDs from ranges that belong to it alone. A new range is as large as all earlier ones
//! together, so the schema stores at most [`ID_RANGES_MAX`] ranges for it, however often it is truncated.
//!
//! Invariant: the IDs of a namespace increase, keep their placement group and their items bit, and never
//! lead to another namespace.
//! A namespace that was never truncated has no range, and is found by one binary search.

use std::ops::Range;

use annulus_engine::model::NamespaceId;

use crate::metadata::namespaces::{ID_STEP, Namespace, Refusal, Schema};

/// Most ranges of one namespace. There are 2^28 IDs: 28 ranges can double its share, and 28 can halve the rest.
pub(super) const ID_RANGES_MAX: usize = 64;

/// IDs that belong to a truncated namespace: earlier ones, the current one, or reserved ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IdRange {
    /// A multiple of [`ID_STEP`].
    pub(super) start: u32,
    /// Exclusive; a multiple of [`ID_STEP`].
    pub(super) end: u32,
    /// The current ID of the namespace.
    pub(super) current: NamespaceId,
}

impl IdRange {
    /// The IDs of the range that the namespace has used, in ascending order.
    fn used(&self) -> impl DoubleEndedIterator<Item = NamespaceId> + use<> {
        let first = self.start + self.current.0 % ID_STEP;
        (first..self.end.min(self.current.0 + 1)).step_by(ID_STEP as usize).map(NamespaceId)
    }
}

/// The ranges of all truncated namespaces, sorted and disjoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct IdRanges(pub(super) Vec<IdRange>);

impl IdRanges {
    /// The current ID of the truncated namespace to which this earlier, current or reserved ID belongs.
    #[inline]
    pub(super) fn owner(&self, id: NamespaceId) -> Option<NamespaceId> {
        let range = self.0.get(self.0.partition_point(|range| range.end <= id.0))?;
        let is_in_group = id.placement_group() == range.current.placement_group();
        (range.start <= id.0 && is_in_group).then_some(range.current)
    }

    /// All IDs of a truncated namespace so far, in ascending order; none for another namespace.
    pub(super) fn used_by(
        &self,
        current: NamespaceId,
    ) -> impl DoubleEndedIterator<Item = NamespaceId> + '_ {
        let ranges = if self.owner(current).is_some() { &self.0[..] } else { &[] };
        ranges.iter().filter(move |range| range.current == current).flat_map(IdRange::used)
    }

    /// Moves a namespace to its next ID, and returns that. `next_id` is the first ID that belongs to no namespace.
    ///
    /// # Errors
    /// All IDs are used; the ranges must be discarded.
    pub(super) fn advance(
        &mut self,
        current: NamespaceId,
        next_id: &mut u32,
    ) -> Result<NamespaceId, Refusal> {
        let (group, start) = (current.0 % ID_STEP, current.0 - current.0 % ID_STEP);
        let kind = current.0 & NamespaceId::ITEMS_BIT;
        let last = self.0.partition_point(|range| range.end <= current.0);
        if self.owner(current).is_none() {
            self.0.insert(last, IdRange { start, end: start + ID_STEP, current });
        }
        let mut next = start + ID_STEP;
        if self.0[last].end == next {
            if next == *next_id | kind {
                // No other namespace has taken an ID since, so the range grows without a reserve.
                self.0[last].end = take_ids(next_id, 1)?.end | kind;
            } else {
                let own = self.0.iter().filter(|range| range.current == current);
                let count = own.map(|range| (range.end - range.start) / ID_STEP).sum();
                let Range { start, end } = take_ids(next_id, count)?;
                next = start | kind;
                let at = self.0.partition_point(|range| range.end <= next);
                self.0.insert(at, IdRange { start: next, end: end | kind, current });
            }
        }
        let next = NamespaceId(next + group);
        debug_assert!(next > current, "the IDs of a namespace increase");
        debug_assert_eq!(next.placement_group(), current.placement_group());
        for range in self.0.iter_mut().filter(|range| range.current == current) {
            range.current = next;
        }
        Ok(next)
    }

    /// Forgets the IDs of a dropped namespace.
    pub(super) fn remove(&mut self, current: NamespaceId) {
        self.0.retain(|range| range.current != current);
    }

    /// Whether the ranges are sorted and disjoint, and contain the current ID of their namespace and no other.
    pub(super) fn are_valid(&self, namespaces: &[Namespace], next_id: u32) -> bool {
        let is_valid = |range: &IdRange| {
            range.start.is_multiple_of(ID_STEP)
                && range.end.is_multiple_of(ID_STEP)
                && range.start < range.end
                && range.end <= next_id | (range.current.0 & NamespaceId::ITEMS_BIT)
                && NamespaceId(range.start).has_items() == range.current.has_items()
                && range.start <= range.current.0
                && namespaces.binary_search_by_key(&range.current, |it| it.id).is_ok()
                && self.owner(range.current).is_some()
        };
        self.0.windows(2).all(|two| two[0].end <= two[1].start)
            && self.0.iter().all(is_valid)
            && namespaces.iter().all(|it| self.owner(it.id).is_none_or(|owner| owner == it.id))
    }
}

impl Schema {
    /// The [serial](NamespaceId::serial) from which on no ID is used.
    pub(crate) fn next_serial(&self) -> u32 {
        self.next_id
    }

    /// Whether a dropped namespace has had an ID with one of these serials. The range starts at a multiple of [`ID_STEP`].
    pub(crate) fn has_dropped(&self, serials: Range<u32>) -> bool {
        let step_of = |id: u32| NamespaceId(id).serial() / ID_STEP;
        let steps = serials.start / ID_STEP..serials.end / ID_STEP;
        let untruncated = self.namespaces.iter().filter(|it| self.id_ranges.owner(it.id).is_none());
        let owned = untruncated
            .map(|it| step_of(it.id.0)..step_of(it.id.0) + 1)
            .chain(self.id_ranges.0.iter().map(|it| step_of(it.start)..step_of(it.end)));
        let overlap = |it: Range<u32>| (it.start.max(steps.start)..it.end.min(steps.end)).len();
        owned.map(overlap).sum::<usize>() < steps.len()
    }
}

/// Takes up to `count` unused IDs: at most half of those that are left, and at least one. None of them has the
/// items bit.
pub(super) fn take_ids(next_id: &mut u32, count: u32) -> Result<Range<u32>, Refusal> {
    let (start, left) = (*next_id, (NamespaceId::ITEMS_BIT - 1).saturating_sub(*next_id) / ID_STEP);
    if left == 0 {
        return Err(Refusal::Invalid("all namespace IDs are used".to_owned()));
    }
    *next_id += count.min(left / 2).max(1) * ID_STEP;
    Ok(start..*next_id)
}

/// The IDs that are in none of these ranges and below the end of the last one, as sorted ranges.
pub(super) fn gaps(mut ranges: Vec<Range<NamespaceId>>) -> Vec<Range<NamespaceId>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let (mut gaps, mut next) = (Vec::new(), NamespaceId(0));
    for range in ranges {
        if next < range.start {
            gaps.push(next..range.start);
        }
        next = next.max(range.end);
    }
    gaps
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use annulus_engine::model::WallMicros;

    use super::*;
    use crate::metadata::compression::Compression;
    use crate::metadata::namespaces::{Mode, Settings};
    use crate::metadata::users::{Rights, SecretHash, StoredSecret, right};

    /// `default`, a linearizable `locks` in another placement group, and a user who may read it.
    fn schema(level: u16) -> Schema {
        let mut schema = Schema::new(Compression::Lz4);
        schema.raise(level);
        let (mode, n, ttl_ms) = (Some(Mode::Linearizable), Some(5), Some(9));
        let settings = Settings { mode, n, ttl_ms, ..Settings::default() };
        let locks = schema.create("locks", &settings, Compression::Zstd).unwrap();
        let secret = StoredSecret { hash: SecretHash([1; 32]), until: WallMicros(0) };
        let rights = Rights { namespaces: [(locks, right::READ)].into(), ..Rights::default() };
        schema.add_user("shop", secret, rights, WallMicros(0)).unwrap();
        schema
    }

    fn id(schema: &Schema, name: &str) -> NamespaceId {
        schema.by_name(name).unwrap().id
    }

    fn reread(schema: &Schema) -> annulus_engine::Result<Schema> {
        Schema::decode(&schema.encode(), Path::new("NAMESPACES"))
    }

    #[test]
    fn truncation_is_atomic_and_keeps_settings_and_permissions() {
        type Empty = fn(&mut Schema, &str) -> Result<(), Refusal>;
        for (level, empty) in [(3, Schema::truncate as Empty), (2, Schema::recreate)] {
            let before = schema(level);
            let mut after = before.clone();
            assert_eq!(empty(&mut after, "locks,typo"), Err(Refusal::NotFound("typo".into())));
            assert_eq!(after, before);
            empty(&mut after, "locks,locks").unwrap();
            let (old, new) = (before.by_name("locks").unwrap(), after.by_name("locks").unwrap());
            assert_eq!((new.id.0, new.settings()), (old.id.0 + ID_STEP, old.settings()));
            assert_eq!(after.epoch(), before.epoch() + 1);
            assert_eq!(after.users()[0].rights.namespaces, [(new.id, right::READ)].into());
            assert!(after.is_dropped(old.id) && before.is_future(new.id));
            assert_eq!(after.resolve(old.id).is_some(), level == 3);
            assert_eq!(reread(&after).unwrap(), after);
            // Released nodes read format 3.
            assert_eq!(after.encode()[8], if level == 3 { 4 } else { 3 });
        }
    }

    #[test]
    fn truncation_needs_a_finalized_cluster() {
        let refusal = schema(2).truncate("locks").unwrap_err().to_string();
        assert!(refusal.contains("annulus finalize"), "{refusal}");
    }

    #[test]
    fn earlier_ids_resolve_and_the_schema_stays_small() {
        let mut schema = schema(3);
        let mut owners = BTreeMap::new();
        for round in 0..3000 {
            for name in ["default", "locks"] {
                owners.insert(id(&schema, name), name);
                let before = schema.clone();
                schema.truncate(name).unwrap();
                assert!(before.is_future(id(&schema, name)));
            }
            if round % 100 == 0 {
                schema.create("brief", &Settings::default(), Compression::Lz4).unwrap();
                schema.truncate("brief").unwrap();
                schema.drop("brief").unwrap();
            }
        }
        assert!(schema.encode().len() < 600 && schema.next_id < 2 * 6100 * ID_STEP);
        assert_eq!(reread(&schema).unwrap(), schema);
        let dropped = schema.dropped_ranges([]);
        for any in (0..schema.next_id + ID_STEP).map(NamespaceId) {
            let owner = owners.get(&any).copied().or(schema.get(any).map(|it| it.name.as_str()));
            assert_eq!(schema.resolve(any).map(|it| it.name.as_str()), owner, "{any:?}");
            assert_eq!(schema.current_id(any), owner.map_or(any, |name| id(&schema, name)));
            assert_eq!(dropped.iter().any(|range| range.contains(&any)), schema.is_dropped(any));
        }
        let earlier = owners.iter().rev().filter(|(_, name)| **name == "locks").map(|(id, _)| *id);
        assert!(schema.earlier_ids(id(&schema, "locks")).eq(earlier));
        assert_eq!(schema.first_id(id(&schema, "default")), NamespaceId(0));
        assert!(schema.drop("default").is_err() && schema.recreate("default").is_err());
    }

    #[test]
    fn truncation_is_refused_when_ids_are_exhausted() {
        let mut schema = schema(3);
        schema.next_id = NamespaceId::ITEMS_BIT - 41 * ID_STEP;
        let mut count = 0;
        while schema.truncate(["default", "locks"][count % 2]).is_ok() {
            count += 1;
        }
        assert!((30..=40).contains(&count), "{count}");
        assert!(schema.create("last", &Settings::default(), Compression::Lz4).is_err());
        assert!(schema.iter().all(|it| !it.id.has_items()));
        assert_eq!(reread(&schema).unwrap(), schema);
    }

    #[test]
    fn id_ranges_for_the_wrong_namespace_are_refused() {
        let mut valid = schema(3);
        valid.truncate("default").unwrap();
        let breaks: [fn(&mut Vec<IdRange>); 4] = [
            |ranges| ranges.swap(0, 1),
            |ranges| ranges[0].current = NamespaceId(800),
            |ranges| ranges[1].end += ID_STEP,
            |ranges| ranges.truncate(1),
        ];
        for damage in breaks {
            let mut schema = valid.clone();
            damage(&mut schema.id_ranges.0);
            assert!(reread(&schema).is_err(), "{:?}", schema.id_ranges);
        }
    }
}

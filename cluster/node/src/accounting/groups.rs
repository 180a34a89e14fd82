//! Finds the largest groups of items on this shard while `sizes.rs` counts the namespaces.
//!
//! A small store is read completely, so its groups are exact. A larger one is sampled by token, which would miss a
//! large group or multiply it. Such groups are therefore left out of the sample, and the engine estimates them.
//!
//! Invariant: a group counts either in the sample or by its estimate, never in both.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use annulus_engine::model::items::GroupSize;
use annulus_engine::model::{NamespaceId, RecordRef, Token, TokenRange};

use crate::metadata::namespaces::Schema;

/// The size from which the log warns about a group, in bytes.
const WARNING_BYTES: u64 = 100 << 20;
/// A group with this many items or bytes would dominate a sample.
const UNSAMPLED_ITEMS_MIN: u64 = 2048;
const UNSAMPLED_BYTES_MIN: u64 = 2 << 20;
/// Groups that are reported for each namespace.
const REPORTED_MAX: usize = 16;

/// The groups of one count.
#[derive(Default)]
pub(crate) struct GroupCensus {
    /// The groups that are left out of the sample, in token order.
    unsampled: Vec<GroupSize>,
    /// The group of the last item that was counted.
    current: Option<GroupSize>,
    largest: BTreeMap<NamespaceId, Vec<GroupSize>>,
}

impl GroupCensus {
    /// `estimates` are the engine's, in token order; none if the whole store is read.
    pub(crate) fn new(estimates: Vec<GroupSize>) -> GroupCensus {
        let mut census = GroupCensus::default();
        for size in estimates {
            if size.items >= UNSAMPLED_ITEMS_MIN || size.bytes >= UNSAMPLED_BYTES_MIN {
                census.unsampled.push(size.clone());
            }
            census.rank(size);
        }
        census
    }

    /// The groups that the sample does not include.
    pub(crate) fn unsampled(&self) -> &[GroupSize] {
        &self.unsampled
    }

    /// The ranges of a sample without the tokens of the unsampled groups.
    pub(crate) fn sampled(&self, ranges: Vec<TokenRange>) -> Vec<TokenRange> {
        let mut parts = Vec::new();
        for range in ranges {
            let start = self.unsampled.partition_point(|it| it.token < range.first);
            let mut first = Some(range.first);
            for GroupSize { token, .. } in
                self.unsampled[start..].iter().take_while(|it| it.token <= range.last)
            {
                let before = first.filter(|first| first < token);
                parts.extend(before.map(|first| TokenRange { first, last: Token(token.0 - 1) }));
                first = token.0.checked_add(1).map(Token);
            }
            parts.extend(
                first
                    .filter(|first| *first <= range.last)
                    .map(|first| TokenRange { first, ..range }),
            );
        }
        parts
    }

    /// Counts a live record of the sample. Records arrive in scan order.
    pub(crate) fn count(&mut self, record: &RecordRef<'_>) {
        if !record.namespace.has_items() {
            return;
        }
        if self.current.as_ref().is_none_or(|it| !it.has_key(record.namespace, record.key)) {
            self.end_group();
            self.current = GroupSize::of_key(record.token, record.namespace, record.key);
        }
        if let Some(size) = &mut self.current {
            size.items += 1;
            size.bytes += (record.key.len() + record.value.len()) as u64;
        }
    }

    /// The largest groups of each namespace, the largest first.
    pub(crate) fn finish(mut self) -> Vec<GroupSize> {
        self.end_group();
        self.largest.into_values().flatten().collect()
    }

    fn end_group(&mut self) {
        if let Some(size) = self.current.take() {
            self.rank(size);
        }
    }

    /// Enters a group. An exact count replaces an earlier estimate.
    fn rank(&mut self, size: GroupSize) {
        let largest = self.largest.entry(size.namespace).or_default();
        largest.retain(|it| it.token != size.token || it.group != size.group);
        let at = largest.partition_point(|it| Reverse(it.bytes) <= Reverse(size.bytes));
        largest.insert(at, size);
        largest.truncate(REPORTED_MAX);
    }
}

/// Warns about each group that has reached 100 MiB, or a doubling of that, since the count before. The log shows the
/// token instead of the group, which is a client's data.
pub(crate) fn warn_of_growth(schema: &Schema, before: &[GroupSize], now: &[GroupSize]) {
    let doublings = |size: &GroupSize| (size.bytes / WARNING_BYTES).checked_ilog2();
    for size in now.iter().filter(|size| size.bytes >= WARNING_BYTES) {
        let earlier =
            before.iter().find(|it| (it.token, it.namespace) == (size.token, size.namespace));
        if let Some(namespace) = schema.get(size.namespace)
            && earlier.and_then(doublings) < doublings(size)
        {
            tracing::warn!(
                namespace = %namespace.name, token = %size.token, size_mib = size.bytes >> 20, items = size.items,
                "a group of items is large, which slows down repair and compaction; find it with `annulus hot`, and \
                 divide it, for example by adding a date to its key"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::items::item_key;

    use super::*;

    #[test]
    fn large_groups_are_cut_out_of_the_sample() {
        let size = |(token, items): (u64, u64)| {
            let key = item_key(&token.to_le_bytes(), b"item").unwrap();
            let mut size =
                GroupSize::of_key(Token(token), NamespaceId(NamespaceId::ITEMS_BIT), &key).unwrap();
            (size.items, size.bytes) = (items, items);
            size
        };
        let estimates = [(0, 5000), (4, 7000), (5, 3000), (7, 100), (u64::MAX, 4000)];
        let census = GroupCensus::new(estimates.map(size).to_vec());
        let range = |(first, last)| TokenRange { first: Token(first), last: Token(last) };
        let sampled = census.sampled([(0, 9), (20, u64::MAX)].map(range).to_vec());
        assert_eq!(sampled, [(1, 3), (6, 9), (20, u64::MAX - 1)].map(range));
        assert!(census.finish().iter().map(|it| it.items).eq([7000, 5000, 4000, 3000, 100]));
    }
}

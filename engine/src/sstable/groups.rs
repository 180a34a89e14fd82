//! Estimates the largest groups of items in a table from its index, without reading a block.
//!
//! A block that begins inside a group has a separator that contains the group. The stored bytes of
//! these blocks are scaled with the table's averages to records and to uncompressed bytes.

use std::cmp::Reverse;

use super::format::Footer;
use super::index::TokenIndex;
use crate::model::items::GroupSize;

/// Most groups that are kept for a table.
const GROUPS_MAX: usize = 256;
/// Fewest stored bytes of such a group. A shorter run of blocks gives a poor estimate.
const STORED_BYTES_MIN: u64 = 16 << 10;
/// Typical bytes of an encoded item without its key and value.
const RECORD_OVERHEAD: u64 = 24;

/// The largest groups of a table, the largest first.
pub(super) fn largest(index: &TokenIndex, footer: &Footer) -> Box<[GroupSize]> {
    let mut groups: Vec<GroupSize> = Vec::new();
    for (block, namespace, key) in index.separators() {
        if groups.last().is_none_or(|last| !last.has_key(namespace, key)) {
            groups.pop_if(|last| last.bytes < STORED_BYTES_MIN);
            let Some(group) = GroupSize::of_key(index.first_token(block), namespace, key) else {
                continue;
            };
            groups.push(group);
        }
        groups.last_mut().expect("found or added").bytes += u64::from(index.handle(block).len);
    }
    groups.pop_if(|last| last.bytes < STORED_BYTES_MIN);
    groups.sort_by_key(|group| Reverse(group.bytes));
    groups.truncate(GROUPS_MAX);
    for group in &mut groups {
        let stored = u128::from(group.bytes);
        let share = |total: u64| {
            u64::try_from(stored * u128::from(total) / u128::from(footer.data_len)).unwrap_or(total)
        };
        group.items = share(footer.record_count);
        group.bytes = share(footer.raw_bytes).saturating_sub(group.items * RECORD_OVERHEAD);
    }
    groups.into()
}

/// Bytes of memory of these groups.
pub(super) fn memory(groups: &[GroupSize]) -> usize {
    size_of_val(groups) + groups.iter().map(|size| size.group.len()).sum::<usize>()
}

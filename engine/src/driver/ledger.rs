//! What the kernel still uses on a ring: the network entries in flight, and the receive buffers.
//!
//! Invariant: only completions that the ring itself has collected change the ledger. Safe code can
//! construct a [`Completion`] or a buffer number, so safe functions check here before they read or
//! free memory. On the request path: a lookup per entry and completion, and no allocation once the
//! map has grown.

use std::cell::Cell;
use std::collections::hash_map::Entry;
use std::rc::Rc;

use ahash::AHashMap;

use super::uring::Completion;

/// For each buffer of a group, whether the kernel has handed it over.
pub(super) type Held = Rc<[Cell<bool>]>;

/// The entries in flight with one tag.
struct InFlight {
    count: usize,
    /// Where they select buffers. `None` also if they differ: a completion does not name its group.
    group: Option<u16>,
}

/// The ledger of one ring.
#[derive(Default)]
pub(super) struct Ledger {
    in_flight: AHashMap<u64, InFlight>,
    /// By number, which is never reused.
    groups: Vec<Option<Held>>,
}

impl Ledger {
    /// The number that [`Ledger::add_group`] will assign, if any is left.
    pub(super) fn next_group(&self) -> Option<u16> {
        u16::try_from(self.groups.len()).ok()
    }

    pub(super) fn add_group(&mut self, held: Held) {
        self.groups.push(Some(held));
    }

    pub(super) fn remove_group(&mut self, group: u16) {
        self.groups[usize::from(group)] = None;
    }

    /// Records an entry that selects its buffers from `group`, if any.
    #[inline]
    pub(super) fn note_entry(&mut self, tag: u64, group: Option<u16>) {
        let entries = self.in_flight.entry(tag).or_insert(InFlight { count: 0, group });
        entries.count += 1;
        entries.group = group.filter(|_| entries.group == group);
    }

    /// Records a completion from the kernel.
    #[inline]
    pub(super) fn note_completion(&mut self, completion: &Completion) {
        let Entry::Occupied(mut entries) = self.in_flight.entry(completion.user_data) else {
            unreachable!("each completion belongs to an entry in flight")
        };
        if let (Some(group), Some(id)) = (entries.get().group, completion.buffer())
            && let Some(Some(held)) = self.groups.get(usize::from(group))
        {
            held[usize::from(id)].set(true);
        }
        if !completion.more() {
            entries.get_mut().count -= 1;
            if entries.get().count == 0 {
                entries.remove();
            }
        }
    }

    #[inline]
    pub(super) fn is_in_flight(&self, tag: u64) -> bool {
        self.in_flight.contains_key(&tag)
    }
}

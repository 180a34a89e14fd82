//! Requests that wait for a task: found by the task's id, answered at the deadline at the latest.
//!
//! Invariant: an origin is taken once, by the task's end or by its deadline, so that it gets one
//! answer however long the disk takes.

use std::collections::BTreeMap;

use annulus_engine::model::Instant;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::answer::Origin;

/// A waiting request.
#[derive(Debug)]
struct Entry {
    origin: Origin,
    deadline: Instant,
    /// The status if the deadline passes.
    late: Status,
}

/// The requests that wait for tasks, by task id.
#[derive(Debug, Default)]
pub(crate) struct WaitingTasks {
    entries: BTreeMap<u64, Entry>,
    next: u64,
}

impl WaitingTasks {
    /// Adds a request. Returns the id of its task.
    #[inline]
    pub(crate) fn add(&mut self, origin: Origin, deadline: Instant, late: Status) -> u64 {
        let id = self.next;
        self.next += 1;
        let replaced = self.entries.insert(id, Entry { origin, deadline, late });
        assert!(replaced.is_none(), "a task ID is used once");
        id
    }

    /// Tasks from this id on have not begun.
    pub(crate) fn next_id(&self) -> u64 {
        self.next
    }

    /// The oldest task that a request waits for.
    pub(crate) fn first_id(&self) -> Option<u64> {
        self.entries.keys().next().copied()
    }

    /// Removes the request that waits for the task, unless its deadline has passed.
    #[inline]
    pub(crate) fn take(&mut self, id: u64) -> Option<Origin> {
        self.entries.remove(&id).map(|entry| entry.origin)
    }

    /// Removes requests whose deadline has passed, and returns their failures. Their tasks continue; the
    /// results are dropped.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<(Origin, Failure<'static>)> {
        let late = self.entries.extract_if(.., |_, entry| entry.deadline <= now);
        late.map(|(_, Entry { origin, late, .. })| {
            (
                origin,
                Failure::new(late, "the deadline passed while the request waited for the disk"),
            )
        })
        .collect()
    }
}

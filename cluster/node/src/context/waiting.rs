//! Requests that wait for a task: found by the task's id, answered at the deadline at the latest.
//!
//! Invariant: an origin is taken once, by the task's end or by its deadline, so that it gets one
//! answer however long the disk takes.

use std::collections::VecDeque;

use annulus_engine::model::Instant;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::delivery::answer::Origin;

/// Gaps that stay in the queue even if they outnumber the requests.
const GAPS_TOLERATED: usize = 1024;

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
    /// Sorted by ID. A request that was taken leaves a gap, except at the front. Unlike a tree, the
    /// queue allocates nothing once it has grown.
    entries: VecDeque<(u64, Option<Entry>)>,
    gaps: usize,
    next: u64,
}

impl WaitingTasks {
    /// Adds a request. Returns the id of its task.
    #[inline]
    pub(crate) fn add(&mut self, origin: Origin, deadline: Instant, late: Status) -> u64 {
        let id = self.next;
        self.next += 1;
        if self.gaps > GAPS_TOLERATED.max(self.entries.len() / 2) {
            self.close_gaps();
        }
        self.entries.push_back((id, Some(Entry { origin, deadline, late })));
        id
    }

    /// Tasks from this id on have not begun.
    pub(crate) fn next_id(&self) -> u64 {
        self.next
    }

    /// The oldest task that a request waits for.
    pub(crate) fn first_id(&self) -> Option<u64> {
        self.entries.front().map(|(id, _)| *id)
    }

    /// Removes the request that waits for the task, unless its deadline has passed.
    #[inline]
    pub(crate) fn take(&mut self, id: u64) -> Option<Origin> {
        // IDs are consecutive up to the newest, unless gaps were closed in between.
        let from_back = usize::try_from(self.next.checked_sub(id)?).ok()?;
        let index = match self.entries.len().checked_sub(from_back) {
            Some(index) if self.entries.get(index).is_some_and(|it| it.0 == id) => index,
            _ => self.entries.binary_search_by_key(&id, |(id, _)| *id).ok()?,
        };
        let entry = self.entries[index].1.take()?;
        self.gaps += 1;
        while self.entries.pop_front_if(|(_, entry)| entry.is_none()).is_some() {
            self.gaps -= 1;
        }
        Some(entry.origin)
    }

    /// Removes requests whose deadline has passed, and returns their failures. Their tasks continue; the
    /// results are dropped.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<(Origin, Failure<'static>)> {
        let message = "the deadline passed while the request waited for the disk";
        let expired: Vec<_> = (self.entries.iter_mut())
            .filter_map(|(_, entry)| entry.take_if(|entry| entry.deadline <= now))
            .map(|Entry { origin, late, .. }| (origin, Failure::new(late, message)))
            .collect();
        if !expired.is_empty() {
            self.close_gaps();
        }
        expired
    }

    fn close_gaps(&mut self) {
        self.entries.retain(|(_, entry)| entry.is_some());
        self.gaps = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use annulus_engine::model::rng::Rng;

    use super::*;

    fn id_of(origin: Origin) -> u64 {
        let Origin::Shard { id, .. } = origin else { panic!("another origin was added") };
        id
    }

    #[test]
    fn waiting_tasks_behave_like_a_map_and_stay_bounded() {
        let (mut rng, mut waiting) = (Rng::new(1), WaitingTasks::default());
        let mut deadlines = BTreeMap::new();
        for now in 0..30_000u64 {
            let deadline = Instant(now + rng.below(9_000));
            let origin = Origin::Shard { shard: 0, id: now };
            deadlines.insert(waiting.add(origin, deadline, Status::EXPIRED), deadline);
            for distance_max in [10, 10, 10, 10, 5_000] {
                let id = (now + 2).saturating_sub(rng.below(distance_max));
                assert_eq!(waiting.take(id).map(id_of), deadlines.remove(&id).map(|_| id));
            }
            if now % 5_000 == 0 {
                let expected = deadlines.extract_if(.., |_, deadline| deadline.0 <= now);
                let expired = waiting.expire(Instant(now)).into_iter();
                assert!(expired.map(|it| id_of(it.0)).eq(expected.map(|it| it.0)));
            }
            assert_eq!(waiting.first_id(), deadlines.keys().next().copied());
            assert!(waiting.entries.len() <= 2 * deadlines.len() + GAPS_TOLERATED + 10);
        }
    }
}

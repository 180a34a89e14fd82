//! Requests that this shard has forwarded, to another shard of the node or to another node.
//!
//! Invariant: a request stays here until its reply arrives, its destination is lost, or its deadline has passed;
//! whatever removes it answers it.

use std::collections::VecDeque;

use annulus_engine::model::Instant;

use crate::delivery::answer::Origin;
use crate::timeouts::FORWARD_GRACE_NANOS;

/// Most forwarded requests without a reply, to shards and to nodes each.
const FORWARDED_MAX: usize = 16_384;
/// Entries of ended requests that are kept in any case while an older request waits.
const GAPS_KEPT: usize = 1024;

/// A forwarded request; `to` is what its sender needs to know of the destination.
#[derive(Debug)]
pub(crate) struct Forwarded<T> {
    pub(crate) origin: Origin,
    pub(crate) deadline: Instant,
    pub(crate) to: T,
}

/// The forwarded requests without a reply, by id.
#[derive(Debug)]
pub(crate) struct ForwardedRequests<T> {
    /// In the order of their IDs, which are mostly consecutive. A request that ends before an older one leaves a gap.
    entries: VecDeque<(u64, Option<Forwarded<T>>)>,
    len: usize,
}

impl<T> Default for ForwardedRequests<T> {
    fn default() -> ForwardedRequests<T> {
        ForwardedRequests { entries: VecDeque::new(), len: 0 }
    }
}

impl<T> ForwardedRequests<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn has_room(&self) -> bool {
        self.len < FORWARDED_MAX
    }

    /// `id` is greater than all earlier ones.
    #[inline]
    pub(crate) fn insert(&mut self, id: u64, request: Forwarded<T>) {
        assert!(self.has_room(), "the caller has checked for room");
        assert!(self.entries.back().is_none_or(|last| last.0 < id), "request IDs increase");
        if self.entries.len() > 2 * self.len + GAPS_KEPT {
            self.close_gaps();
        }
        self.entries.push_back((id, Some(request)));
        self.len += 1;
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Forwarded<T>> {
        self.entries[self.position(id)?].1.as_ref()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Forwarded<T>> {
        self.entries.iter().filter_map(|it| it.1.as_ref())
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Forwarded<T>> {
        self.entries.iter_mut().filter_map(|it| it.1.as_mut())
    }

    /// Removes a request, unless it has ended.
    #[inline]
    pub(crate) fn remove(&mut self, id: u64) -> Option<Forwarded<T>> {
        let at = self.position(id)?;
        let request = self.entries[at].1.take()?;
        self.len -= 1;
        while self.entries.front().is_some_and(|first| first.1.is_none()) {
            self.entries.pop_front();
        }
        Some(request)
    }

    /// Removes the requests whose destination meets a condition.
    pub(crate) fn remove_to(&mut self, is_meant: impl Fn(&T) -> bool) -> Vec<Forwarded<T>> {
        self.remove_if(|request| is_meant(&request.to))
    }

    /// Removes the requests whose deadline passed more than the grace period ago.
    pub(crate) fn remove_late(&mut self, now: Instant) -> Vec<Forwarded<T>> {
        self.remove_if(|request| request.deadline.after_nanos(FORWARD_GRACE_NANOS) <= now)
    }

    fn remove_if(&mut self, is_meant: impl Fn(&Forwarded<T>) -> bool) -> Vec<Forwarded<T>> {
        let entries = self.entries.iter_mut();
        let removed: Vec<_> = entries.filter_map(|it| it.1.take_if(|it| is_meant(it))).collect();
        if !removed.is_empty() {
            self.len -= removed.len();
            self.close_gaps();
        }
        removed
    }

    #[inline]
    fn position(&self, id: u64) -> Option<usize> {
        let guess = usize::try_from(id.checked_sub(self.entries.front()?.0)?).ok()?;
        match self.entries.get(guess) {
            Some((found, _)) if *found == id => Some(guess),
            _ => self.entries.binary_search_by_key(&id, |it| it.0).ok(),
        }
    }

    #[cold]
    fn close_gaps(&mut self) {
        self.entries.retain(|it| it.1.is_some());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use annulus_engine::model::rng::Rng;

    use super::*;

    #[test]
    fn forwarded_requests_end_once_in_any_order_and_leave_few_gaps() {
        let request = |id| {
            let origin = Origin::Shard { shard: 0, id };
            Forwarded { origin, deadline: Instant(id), to: id }
        };
        let (mut requests, mut waiting) = (ForwardedRequests::default(), BTreeSet::from([0]));
        // This one gets no reply.
        requests.insert(0, request(0));
        let (mut rng, mut last) = (Rng::new(1), 100);
        for _ in 0..10_000 {
            last += 1 + u64::from(rng.below(50) == 0);
            requests.insert(last, request(last));
            waiting.insert(last);
            for id in [(); 3].map(|()| last + 1 - rng.below(20)) {
                assert_eq!(requests.get(id).map(|it| it.to), waiting.get(&id).copied());
                assert_eq!(requests.remove(id).map(|it| it.to), waiting.take(&id));
            }
            assert_eq!(requests.len(), waiting.len());
            assert!(requests.entries.len() <= 2 * (waiting.len() + 3) + GAPS_KEPT + 1);
        }
        let late = requests.remove_late(Instant(FORWARD_GRACE_NANOS + last));
        assert!(late.iter().map(|it| it.to).eq(waiting) && requests.is_empty());
    }
}

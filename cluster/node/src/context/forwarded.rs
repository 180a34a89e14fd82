//! Requests that this shard has forwarded, to another shard of the node or to another node.
//!
//! Invariant: a request stays here until its reply arrives, its destination is lost, or its deadline has passed;
//! whatever removes it answers it.

use std::collections::BTreeMap;

use annulus_engine::model::Instant;

use crate::context::answer::Origin;

/// Most forwarded requests without a reply, to shards and to nodes each.
const FORWARDED_MAX: usize = 16_384;
/// How long a request is kept after its deadline, in nanoseconds: its reply may be on the way.
const GRACE_NANOS: u64 = 50_000_000;

/// A forwarded request; `to` is what its sender needs to know of the destination.
#[derive(Debug)]
pub(crate) struct Forwarded<T> {
    pub(crate) origin: Origin,
    pub(crate) deadline: Instant,
    pub(crate) to: T,
}

/// The forwarded requests without a reply, by id.
#[derive(Debug)]
pub(crate) struct ForwardedRequests<T>(BTreeMap<u64, Forwarded<T>>);

impl<T> Default for ForwardedRequests<T> {
    fn default() -> ForwardedRequests<T> {
        ForwardedRequests(BTreeMap::new())
    }
}

impl<T> ForwardedRequests<T> {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn has_room(&self) -> bool {
        self.0.len() < FORWARDED_MAX
    }

    pub(crate) fn insert(&mut self, id: u64, request: Forwarded<T>) {
        assert!(self.has_room(), "the caller has checked for room");
        let replaced = self.0.insert(id, request);
        assert!(replaced.is_none(), "a request ID is used once");
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Forwarded<T>> {
        self.0.get(&id)
    }

    /// Removes a request, unless it has ended.
    pub(crate) fn remove(&mut self, id: u64) -> Option<Forwarded<T>> {
        self.0.remove(&id)
    }

    /// Removes the requests whose destination meets a condition.
    pub(crate) fn remove_to(&mut self, is_meant: impl Fn(&T) -> bool) -> Vec<Forwarded<T>> {
        self.0.extract_if(.., |_, request| is_meant(&request.to)).map(|(_, it)| it).collect()
    }

    /// Removes the requests whose deadline passed more than the grace period ago.
    pub(crate) fn remove_late(&mut self, now: Instant) -> Vec<Forwarded<T>> {
        let is_late = |_: &u64, it: &mut Forwarded<T>| it.deadline.after_nanos(GRACE_NANOS) <= now;
        self.0.extract_if(.., is_late).map(|(_, it)| it).collect()
    }
}

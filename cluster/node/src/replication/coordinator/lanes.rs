//! The requests that wait for room, sorted into lanes. `queue.rs` decides when they wait and begin.
//!
//! The requests of a *lane* need the same room, so if its first one cannot begin, the others need not be tried. A lane
//! that waits for a slow replica does not hold up the lanes that can do without it.
//!
//! Invariant: all requests for one key are in one lane, in the order of their arrival. No lane is empty. The memory of
//! all requests is charged to the shard's account, and bounded.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use annulus_engine::model::{Instant, NamespaceId, Pieces, Token};
use annulus_net::server_connection::{Charge, MemoryBudget, Purpose};
use annulus_net::wire::frame::Opcode;

use crate::context::answer::Origin;

/// Bytes of waiting requests at which no more are accepted. The account normally stops the clients much earlier.
const BYTES_MAX: usize = 64 << 20;
/// Memory of a request apart from its body, in bytes.
const OVERHEAD_BYTES: usize = 256;
/// Interval at which the requests are checked if nothing arrives, in nanoseconds: a replica becomes silent without
/// an event.
const CHECK_NANOS: u64 = 5_000_000;

/// What decides whether there is room for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LaneId {
    /// A hash of the key's replicas.
    pub(super) replicas: u64,
    pub(super) namespace: NamespaceId,
    /// The encoded consistency levels.
    pub(super) levels: [u8; 3],
    pub(super) is_get: bool,
}

/// A request that has not begun.
#[derive(Debug)]
pub(super) struct QueuedRequest {
    pub(super) origin: Origin,
    pub(super) key: Token,
    pub(super) arrived: Instant,
    /// From then on, too little time is left to begin it.
    pub(super) latest_begin: Instant,
    pub(super) deadline: Instant,
    pub(super) hops: u8,
    pub(super) opcode: Opcode,
    pub(super) body: Pieces,
}

impl QueuedRequest {
    fn size(&self) -> usize {
        OVERHEAD_BYTES + self.body.len()
    }
}

/// The requests of a shard that wait for room.
#[derive(Debug, Default)]
pub(super) struct Lanes {
    lanes: BTreeMap<LaneId, VecDeque<QueuedRequest>>,
    /// The lane of each key that has requests, and their number.
    keys: BTreeMap<Token, (LaneId, usize)>,
    memory: Charge,
    /// The lane whose request began last.
    served: Option<LaneId>,
    next_check: Instant,
    /// No request has an earlier `latest_begin`.
    first_late: Instant,
}

impl Lanes {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.memory.bytes() >= BYTES_MAX
    }

    pub(super) fn next_check(&self) -> Option<Instant> {
        (!self.is_empty()).then_some(self.next_check)
    }

    /// Whether requests wait in this lane or for this key.
    pub(super) fn has_earlier(&self, lane: LaneId, key: Token) -> bool {
        self.lanes.contains_key(&lane) || self.keys.contains_key(&key)
    }

    /// Adds a request to `lane`, or to the lane of the earlier requests for its key.
    pub(super) fn push_back(
        &mut self,
        budget: &MemoryBudget,
        lane: LaneId,
        request: QueuedRequest,
    ) {
        self.add(budget, lane, &request).push_back(request);
    }

    /// Puts back a request that [`Lanes::pop_front`] has just returned.
    pub(super) fn push_front(
        &mut self,
        budget: &MemoryBudget,
        lane: LaneId,
        request: QueuedRequest,
    ) {
        self.add(budget, lane, &request).push_front(request);
    }

    /// Removes the first request of a lane.
    pub(super) fn pop_front(
        &mut self,
        budget: &MemoryBudget,
        lane: LaneId,
    ) -> Option<QueuedRequest> {
        let Entry::Occupied(mut requests) = self.lanes.entry(lane) else { return None };
        let request = requests.get_mut().pop_front().expect("no lane is empty");
        if requests.get().is_empty() {
            requests.remove();
        }
        self.forget(budget, &request);
        Some(request)
    }

    /// All lanes, beginning after the one that was served last, so that they take turns.
    pub(super) fn in_turn(&self) -> VecDeque<LaneId> {
        let after = self.served.map_or(Bound::Unbounded, Bound::Excluded);
        let lanes = self.lanes.range((after, Bound::Unbounded)).chain(&self.lanes);
        lanes.take(self.lanes.len()).map(|(lane, _)| *lane).collect()
    }

    pub(super) fn note_served(&mut self, lane: LaneId) {
        self.served = Some(lane);
    }

    /// Removes the requests that can no longer begin, if a check is due.
    pub(super) fn take_late(&mut self, budget: &MemoryBudget, now: Instant) -> Vec<QueuedRequest> {
        let mut late = Vec::new();
        if now < self.next_check {
            return late;
        }
        self.next_check = now.after_nanos(CHECK_NANOS);
        if now < self.first_late {
            return late;
        }
        self.first_late = Instant(u64::MAX);
        for requests in self.lanes.values_mut() {
            for _ in 0..requests.len() {
                let Some(request) = requests.pop_front() else { break };
                if request.latest_begin <= now {
                    late.push(request);
                } else {
                    self.first_late = self.first_late.min(request.latest_begin);
                    requests.push_back(request);
                }
            }
        }
        self.lanes.retain(|_, requests| !requests.is_empty());
        late.iter().for_each(|request| self.forget(budget, request));
        late
    }

    /// Counts a request, and returns the lane that it must be put into.
    fn add(
        &mut self,
        budget: &MemoryBudget,
        lane: LaneId,
        request: &QueuedRequest,
    ) -> &mut VecDeque<QueuedRequest> {
        self.memory.set(budget, Purpose::Requests, self.memory.bytes() + request.size());
        self.first_late = self.first_late.min(request.latest_begin);
        let (lane, count) = self.keys.entry(request.key).or_insert((lane, 0));
        *count += 1;
        self.lanes.entry(*lane).or_default()
    }

    fn forget(&mut self, budget: &MemoryBudget, request: &QueuedRequest) {
        self.memory.set(budget, Purpose::Requests, self.memory.bytes() - request.size());
        let (_, count) = self.keys.get_mut(&request.key).expect("its key was counted");
        *count -= 1;
        if *count == 0 {
            self.keys.remove(&request.key);
        }
    }
}

//! The data requests that have not begun, whatever they wait for. `admit` decides when they wait and begin.
//!
//! The requests of a *lane* wait for the same thing, so if its first one cannot begin, the others need not be tried. A lane
//! that waits for a slow replica does not hold up the lanes that can do without it.
//!
//! Invariant: all requests for one key are in one lane, in the order of their arrival. No lane is empty. The memory of
//! all requests is bounded, and charged to the shard's account; when that is used up, connections are not read.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use annulus_engine::model::{Instant, NamespaceId, Pieces};
use annulus_net::server_connection::{Charge, MemoryBudget, Purpose};
use annulus_net::wire::frame::Opcode;

use crate::context::earlier_writes::KeyId;
use crate::context::serving::RequestKind;
use crate::delivery::answer::Origin;
use crate::delivery::reply::Target;
use crate::timeouts::SWEEP_NANOS;

/// Bytes of waiting requests at which no more are accepted. The account normally stops the clients much earlier.
const BYTES_MAX: usize = 64 << 20;
/// Memory of a request apart from its body, in bytes.
const OVERHEAD_BYTES: usize = 256;

/// Why a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WaitReason {
    /// This node is still storing a schema that truncates its namespace.
    NewId,
    /// The other nodes switch to the ID of its namespace, or this shard does not know that ID yet.
    Switch,
    /// This shard has just started, and has not met nodes that may be running.
    Links,
    /// The key of a delete is being read, for the limit on tombstones.
    Lookup,
    /// A window, the log or a limit is full, or the work in progress would outlast its deadline.
    Room,
    /// It is too early to tell whether the usual proposer of an ADD has stopped.
    Proposer,
}

/// A request that has had no effect, and must wait.
#[derive(Debug)]
pub(crate) struct Blocked(pub(crate) Origin, pub(crate) WaitReason);

impl Blocked {
    pub(crate) fn no_room(target: Target<'_, '_>) -> Blocked {
        Blocked(target.defer(), WaitReason::Room)
    }
}

/// What a request keeps from one try to the next.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    /// The ID under which it begins.
    pub(crate) namespace: NamespaceId,
    pub(crate) arrived: Instant,
    pub(crate) deadline: Instant,
    /// How often it was forwarded between nodes.
    pub(crate) hops: u8,
    /// The reason of its latest wait.
    pub(crate) waited: Option<WaitReason>,
    /// The result of a [`WaitReason::Lookup`].
    pub(crate) has_record: Option<bool>,
    /// Whether this or another node has counted it for the hot keys.
    pub(crate) is_counted: bool,
    /// Whether it is another replica's request for the listing of a page.
    pub(crate) is_listing: bool,
    /// Whether it is a step of a request that has begun and holds a task. It must not wait behind requests that need that task.
    pub(crate) is_step: bool,
}

impl Attempt {
    #[inline(always)]
    pub(crate) fn new(
        arrived: Instant,
        namespace: NamespaceId,
        deadline: Instant,
        hops: u8,
    ) -> Attempt {
        let is_counted = hops > 0;
        Attempt {
            namespace,
            arrived,
            deadline,
            hops,
            waited: None,
            has_record: None,
            is_counted,
            is_listing: false,
            is_step: false,
        }
    }
}

/// What decides whether a request can begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LaneId {
    pub(crate) reason: WaitReason,
    /// Separates requests whose waits for that reason end at different times.
    pub(crate) part: u64,
    /// A hash of the key's replicas.
    pub(crate) replicas: u64,
    pub(crate) namespace: NamespaceId,
    /// The encoded consistency levels.
    pub(crate) levels: [u8; 3],
    pub(crate) kind: RequestKind,
    pub(crate) is_conditional: bool,
    pub(crate) is_step: bool,
}

impl LaneId {
    /// The same lane, for the present wait of a request.
    fn for_wait(self, QueuedRequest { attempt, key, .. }: &QueuedRequest) -> LaneId {
        let reason = attempt.waited.expect("the request waits");
        let part = match reason {
            WaitReason::Lookup => key.map_or(0, |(_, token)| token.0),
            // Its timeout, in steps of 8 ms.
            WaitReason::Links => attempt.deadline.nanos_since(attempt.arrived) >> 23,
            _ => 0,
        };
        LaneId { reason, part, ..self }
    }
}

/// A request that has not begun.
#[derive(Debug)]
pub(crate) struct QueuedRequest {
    pub(crate) origin: Origin,
    pub(crate) attempt: Attempt,
    /// With the first ID of its namespace, which truncations do not change. Pages have no key.
    pub(crate) key: Option<KeyId>,
    /// The epoch of the schema under which it was authorized.
    pub(crate) schema_epoch: u64,
    /// From then on, too little time is left to begin it.
    pub(crate) latest_begin: Instant,
    pub(crate) opcode: Opcode,
    pub(crate) body: Pieces,
}

impl QueuedRequest {
    fn size(&self) -> usize {
        OVERHEAD_BYTES + self.body.len()
    }
}

/// The requests of a shard that have not begun.
#[derive(Debug, Default)]
pub(crate) struct WaitQueue {
    lanes: BTreeMap<LaneId, VecDeque<QueuedRequest>>,
    /// The lane of each key that has requests, and their number.
    keys: BTreeMap<KeyId, (LaneId, usize)>,
    memory: Charge,
    /// The lane whose request began last.
    served: Option<LaneId>,
    next_check: Instant,
    /// No request has an earlier `latest_begin`.
    first_late: Instant,
}

impl WaitQueue {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.memory.bytes() >= BYTES_MAX
    }

    pub(crate) fn next_check(&self) -> Option<Instant> {
        (!self.is_empty()).then_some(self.next_check)
    }

    /// Whether requests wait in this lane or for this key.
    pub(crate) fn has_earlier(&self, lane: LaneId, key: Option<KeyId>) -> bool {
        self.lanes.contains_key(&lane) || key.is_some_and(|it| self.keys.contains_key(&it))
    }

    /// The earliest request for a key.
    pub(crate) fn first_of(&mut self, key: KeyId) -> Option<&mut QueuedRequest> {
        self.lanes.get_mut(&self.keys.get(&key)?.0)?.iter_mut().find(|it| it.key == Some(key))
    }

    /// Applies a change to each request, which may give it another key.
    pub(crate) fn update(&mut self, budget: &MemoryBudget, change: impl Fn(&mut QueuedRequest)) {
        let lanes = std::mem::take(self).lanes.into_iter();
        let mut all: Vec<_> =
            lanes.flat_map(|(lane, all)| all.into_iter().map(move |it| (lane, it))).collect();
        all.sort_by_key(|(_, it)| (it.attempt.arrived, it.attempt.namespace));
        for (lane, mut request) in all {
            change(&mut request);
            self.push_back(budget, lane, request);
        }
    }

    /// Adds a request to `lane`, or to the lane of the earlier requests for its key.
    pub(crate) fn push_back(
        &mut self,
        budget: &MemoryBudget,
        lane: LaneId,
        request: QueuedRequest,
    ) {
        self.add(budget, lane.for_wait(&request), &request).push_back(request);
    }

    /// Puts back a request that [`WaitQueue::pop_front`] has just returned. Returns whether it still blocks the lane.
    /// Otherwise it waits for something else now, and moves with the later requests for its key.
    pub(crate) fn put_back(
        &mut self,
        budget: &MemoryBudget,
        lane: LaneId,
        request: QueuedRequest,
    ) -> bool {
        let (new, key) = (lane.for_wait(&request), request.key);
        if new == lane {
            self.add(budget, lane, &request).push_front(request);
            return true;
        }
        let mut later = VecDeque::new();
        if let Some((current, _)) = key.and_then(|key| self.keys.get_mut(&key)) {
            let (all, others);
            (*current, all) = (new, self.lanes.remove(&lane).expect("the key has requests"));
            (later, others) = all.into_iter().partition(|it| it.key == key);
            self.lanes.extend((!others.is_empty()).then_some((lane, others)));
        }
        self.add(budget, new, &request).extend([request].into_iter().chain(later));
        false
    }

    /// Removes the first request of a lane.
    pub(crate) fn pop_front(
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
    pub(crate) fn in_turn(&self) -> VecDeque<LaneId> {
        let after = self.served.map_or(Bound::Unbounded, Bound::Excluded);
        let lanes = self.lanes.range((after, Bound::Unbounded)).chain(&self.lanes);
        lanes.take(self.lanes.len()).map(|(lane, _)| *lane).collect()
    }

    pub(crate) fn note_served(&mut self, lane: LaneId) {
        self.served = Some(lane);
    }

    /// Removes the requests that can no longer begin, if a check is due.
    pub(crate) fn take_late(&mut self, budget: &MemoryBudget, now: Instant) -> Vec<QueuedRequest> {
        let mut late = Vec::new();
        if now < self.next_check {
            return late;
        }
        self.next_check = now.after_nanos(SWEEP_NANOS);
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
        mut lane: LaneId,
        request: &QueuedRequest,
    ) -> &mut VecDeque<QueuedRequest> {
        self.memory.set(budget, Purpose::Requests, self.memory.bytes() + request.size());
        self.first_late = self.first_late.min(request.latest_begin);
        if let Some(key) = request.key {
            let entry = self.keys.entry(key).or_insert((lane, 0));
            (lane, entry.1) = (entry.0, entry.1 + 1);
        }
        self.lanes.entry(lane).or_default()
    }

    fn forget(&mut self, budget: &MemoryBudget, request: &QueuedRequest) {
        self.memory.set(budget, Purpose::Requests, self.memory.bytes() - request.size());
        let Some(key) = &request.key else { return };
        let (_, count) = self.keys.get_mut(key).expect("its key was counted");
        *count -= 1;
        if *count == 0 {
            self.keys.remove(key);
        }
    }
}

//! Records why the requests of a shard take their time.
//!
//! ```text
//! answered at once -> counted; one sample for all of them at the end of the loop iteration -+-> histograms
//! must wait        -> `track` -> `enter`, `waited` -> `finish` -> a sample at that end  -----+-> slow_log.rs
//! ```
//! `request.rs` divides the time of a waiting request into stages. A shard that executes a request for another shard or
//! node records its own part, and `commands/slow/verdict.rs` connects the parts. Requests that wait together share a
//! sample (`followers.rs`).
//!
//! Invariant: this only observes, and reads no clock. No decision of the shard depends on it. Once the tables have
//! grown, a request allocates nothing here.

mod followers;
mod newest;
mod request;
mod slow_log;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ahash::AHashMap;
use annulus_cluster::NodeId;
use annulus_engine::model::{Instant, NamespaceId, WallMicros};
use annulus_engine::shard::Mutation;
use annulus_engine::timing::{LongStep, ShardTiming};
use annulus_net::wire::status::{Class, Status};

use crate::accounting::timing::newest::{LISTED_NANOS_MIN, NewestRequests};
use crate::accounting::timing::request::{Blocker, Clock, RequestId, Role, Sample, Tracked};
use crate::accounting::timing::slow_log::RecentRequests;
use crate::commands::SlowLog;
use crate::delivery::answer::{Answer, Origin, PeerRequest};
use crate::delivery::mesh::ShardMap;
use crate::delivery::reply::Target;
use crate::metadata::namespaces::Schema;
use crate::metrics::{Latency, ShardMetrics, Stage, TimingMetrics};

pub(crate) use crate::accounting::timing::followers::Follower;
pub(crate) use crate::accounting::timing::newest::ClientLabel;
pub(crate) use crate::accounting::timing::request::Label;

/// A stall of this length is logged, in nanoseconds. The log limits the rate of repeated warnings.
const WARNING_NANOS: u64 = 250_000_000;
/// Most waiting requests that are timed at once.
const TRACKED_MAX: usize = 3584;
/// A request that gets no answer, for example because its connection was closed, is forgotten after this time, and at
/// most [`SWEEP_NANOS`] later.
const TRACKED_NANOS_MAX: u64 = 120_000_000_000;
const SWEEP_NANOS: u64 = 10_000_000_000;
/// These two bound the cost of finding the request that another one has waited for. Other waits count as queueing.
const EXPLAINED_WAIT_NANOS_MIN: u64 = 5_000_000;
const EARLIER_CANDIDATES_MAX: usize = 256;

/// The kinds of requests that are answered at once. Each has one sample in a loop iteration.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Immediate {
    Read,
    Write,
    /// A Lua script without a key.
    Script,
    /// Any request of another shard or node.
    Forwarded,
}

/// The measurements of one shard.
pub(crate) struct Timings {
    shard: u32,
    pub(crate) thread: Rc<ShardTiming>,
    /// The requests that this loop iteration has answered at once, by [`Immediate`].
    immediate: [Cell<u64>; 4],
    /// Whether [`Timings::within_tracked`] is running.
    is_within_tracked: Cell<bool>,
    state: RefCell<State>,
}

struct State {
    clock: Clock,
    wall: WallMicros,
    /// The longest that a request of this loop iteration can have waited in its socket.
    socket_nanos: u64,
    last_stall: Option<LongStep>,
    /// The first request of each count in `immediate`.
    first_immediate: [Label; 4],
    tracked: AHashMap<RequestId, Tracked>,
    /// The latest tracked write of this loop iteration that waits only for the log.
    logged_write: Option<RequestId>,
    /// Their replies leave at the end of this loop iteration.
    finished: Vec<Sample>,
    /// The clients of the slow ones, by ascending index in `finished`.
    slow_clients: Vec<(usize, ClientLabel)>,
    next_sweep: Instant,
    /// The whole time of the requests of this shard's clients, wherever they were executed.
    read_latency: Latency,
    write_latency: Latency,
    metrics: TimingMetrics,
    recent: RecentRequests,
    newest: NewestRequests,
}

impl Timings {
    pub(crate) fn new(shard: u32, thread: Rc<ShardTiming>, now: Instant) -> Timings {
        let state = State {
            clock: Clock { now, stalled_nanos: 0 },
            wall: WallMicros(0),
            socket_nanos: 0,
            last_stall: None,
            first_immediate: [Label::without_key("get"); 4],
            tracked: AHashMap::new(),
            logged_write: None,
            finished: Vec::new(),
            slow_clients: Vec::new(),
            next_sweep: now,
            read_latency: Latency::default(),
            write_latency: Latency::default(),
            metrics: TimingMetrics::default(),
            recent: RecentRequests::new(now),
            newest: NewestRequests::default(),
        };
        let (immediate, is_within_tracked) = Default::default();
        Timings { shard, thread, immediate, is_within_tracked, state: RefCell::new(state) }
    }

    /// Records what has happened since the last loop iteration.
    #[inline]
    pub(crate) fn begin_turn(&self, now: Instant, wall: WallMicros) {
        let state = &mut *self.state.borrow_mut();
        // A caller need not end its loop iterations.
        if !state.finished.is_empty() {
            state.record_finished(&self.thread, 0);
        }
        (state.clock.now, state.wall, state.logged_write) = (now, wall, None);
        let socket_nanos =
            self.thread.stalls.take_long_steps(|step| state.note_long_step(self.shard, step));
        state.socket_nanos = socket_nanos;
        if now >= state.next_sweep {
            state.sweep();
        }
    }

    /// Records the requests that were answered in a loop iteration of this length.
    #[inline]
    pub(crate) fn end_turn(&self, nanos: u64) {
        let state = &mut *self.state.borrow_mut();
        let roles = [Role::Client, Role::Client, Role::Client, Role::Forwarded];
        for (at, role) in roles.into_iter().enumerate() {
            let count = self.immediate[at].take();
            if count > 0 {
                let mut sample = Sample::new(state.first_immediate[at], role);
                sample.count = count;
                sample.add(Stage::Socket, state.socket_nanos);
                sample.add(Stage::Queue, nanos);
                state.record(&self.thread, &sample, nanos);
                state.list_if_slow(&sample, None, nanos);
            }
        }
        if !state.finished.is_empty() {
            state.record_finished(&self.thread, nanos);
        }
    }

    /// Counts a request that is answered at once. Only the first one of a loop iteration is labelled.
    #[inline]
    pub(crate) fn count_immediate(&self, kind: Immediate, label: impl FnOnce() -> Label) {
        let at = kind as usize;
        let count = self.immediate[at].get();
        self.immediate[at].set(count + 1);
        if count == 0 {
            self.state.borrow_mut().first_immediate[at] = label();
        }
    }

    /// Runs a step of a tracked request of a client, so that an immediate answer is not counted as another request.
    pub(crate) fn within_tracked<T>(&self, step: impl FnOnce() -> T) -> T {
        let [reads, writes, ..] = &self.immediate;
        let counts = (reads.get(), writes.get());
        let was_within = self.is_within_tracked.replace(true);
        let output = step();
        self.is_within_tracked.set(was_within);
        reads.set(counts.0);
        writes.set(counts.1);
        output
    }

    /// Like [`Target::defer`] and [`Timings::track`].
    pub(crate) fn defer(&self, target: Target<'_, '_>, stage: Stage, label: Label) -> Origin {
        let origin = target.defer();
        self.track(&origin, stage, label);
        origin
    }

    /// Defers a write that reads its key first. Call the returned function when the write is in the log.
    pub(crate) fn defer_until_read(
        self: &Rc<Self>,
        target: Target<'_, '_>,
        mutation: &Mutation<'_>,
    ) -> (Origin, impl FnOnce() + use<>) {
        let origin = self.defer(target, Stage::Disk, Label::of_mutation(mutation));
        let (timings, id) = (Rc::clone(self), RequestId::of(&origin));
        (origin, move || timings.update(id, |it, clock| it.enter(clock, Stage::LogSync.into())))
    }

    /// A request waits in this stage from now on. Its time begins now, unless it is tracked already.
    pub(crate) fn track(&self, origin: &Origin, stage: Stage, label: Label) {
        if let Some(id) = RequestId::of(origin) {
            self.state.borrow_mut().track(id, Role::of(origin), stage, label);
        }
    }

    /// A tracked request waits for something else from now on.
    pub(crate) fn enter(&self, origin: Option<&Origin>, blocker: impl Into<Blocker>) {
        self.update(origin.and_then(RequestId::of), |it, clock| it.enter(clock, blocker.into()));
    }

    /// One of the things that a tracked request waits for has happened. It gets the time since the previous event.
    pub(crate) fn waited(&self, origin: Option<&Origin>, blocker: impl Into<Blocker>) {
        self.update(origin.and_then(RequestId::of), |it, clock| it.waited(clock, blocker.into()));
    }

    /// This many writes that were appended at `began` are visible, and the throttle has held them until `not_before`.
    pub(crate) fn logged(
        &self,
        origin: Option<&Origin>,
        began: Instant,
        not_before: Instant,
        count: u32,
    ) {
        if let Some(Origin::Replica { .. }) = origin {
            return self.state.borrow_mut().record_replica_writes(began, not_before, count);
        }
        self.update(origin.and_then(RequestId::of), |it, clock| {
            if not_before > began {
                it.waited(Clock { now: not_before, ..clock }, Stage::Throttle.into());
            }
            it.waited(clock, Stage::LogSync.into());
        });
    }

    #[inline]
    fn update(&self, id: Option<RequestId>, update: impl FnOnce(&mut Tracked, Clock)) {
        let state = &mut *self.state.borrow_mut();
        if let Some(tracked) = id.and_then(|id| state.tracked.get_mut(&id)) {
            update(tracked, state.clock);
        }
    }

    /// A request is answered. `answer` is `None` if the caller does not know it.
    pub(crate) fn finish(&self, id: Option<TrackingId>, answer: Option<&Answer<'_>>) {
        self.finish_and_check(id, answer);
    }

    /// The same. Returns whether the request was slow; the caller should then call [`Timings::name_last`].
    pub(crate) fn finish_and_check(
        &self,
        id: Option<TrackingId>,
        answer: Option<&Answer<'_>>,
    ) -> bool {
        let state = &mut *self.state.borrow_mut();
        let Some(tracked) = id.and_then(|id| state.tracked.remove(&id.0)) else { return false };
        let mut sample = tracked.end(state.clock);
        sample.error = answer.and_then(error_of);
        state.finished.push(sample);
        sample.nanos >= LISTED_NANOS_MIN
    }

    /// Records the client of the request that has just finished, and its Redis command if that is known.
    pub(crate) fn name_last(&self, client: ClientLabel, command: Option<&'static str>) {
        let state = &mut *self.state.borrow_mut();
        let Some(Sample { label, .. }) = state.finished.last_mut() else { return };
        label.command = command.unwrap_or(label.command);
        state.slow_clients.push((state.finished.len() - 1, client));
    }

    /// An operation has ended that the shard ran on behalf of these tracked requests. They get its stages.
    pub(crate) fn finish_for<'a>(&self, own: &Origin, clients: impl Iterator<Item = &'a Origin>) {
        let state = &mut *self.state.borrow_mut();
        let Some(mut own) = RequestId::of(own).and_then(|id| state.tracked.remove(&id)) else {
            return;
        };
        own.enter(state.clock, Stage::Queue.into());
        for id in clients.filter_map(RequestId::of) {
            if let Some(client) = state.tracked.get_mut(&id) {
                client.absorb(state.clock, &own);
            }
        }
    }

    /// A tracked request no longer waits for an earlier one on its key. If that one has ended in this loop iteration,
    /// its stages explain the wait.
    pub(crate) fn release(&self, id: Option<TrackingId>) {
        let state = &mut *self.state.borrow_mut();
        let Some(held) = id.and_then(|id| state.tracked.get_mut(&id.0)) else { return };
        if state.clock.now.nanos_since(held.began) < EXPLAINED_WAIT_NANOS_MIN {
            return;
        }
        let mut candidates = state.finished.iter().rev().take(EARLIER_CANDIDATES_MAX);
        let label = held.sample.label;
        if let Some(earlier) = candidates.find(|it| it.nanos > 0 && it.label.has_same_key(&label)) {
            held.inherit(state.clock, earlier);
        }
    }

    /// A read for another node's coordinator waits for the disk.
    pub(crate) fn track_replica_read(&self, request: PeerRequest) {
        let (id, label) = (RequestId::of_replica_read(request), Label::without_key("get"));
        self.state.borrow_mut().track(id, Role::Replica, Stage::Disk, label);
    }

    /// That read has ended.
    pub(crate) fn finish_replica_read(&self, request: PeerRequest) {
        self.finish(Some(TrackingId(RequestId::of_replica_read(request))), None);
    }

    /// A client's socket has taken this long to accept replies.
    pub(crate) fn note_delayed_send(&self, nanos: u64) {
        let mut sample = Sample::new(Label::without_key("send"), Role::Send);
        sample.add(Stage::Send, nanos);
        self.state.borrow_mut().record(&self.thread, &sample, 0);
    }

    /// Overload control allows a connection this many requests in flight, and the connection has reached that limit.
    pub(crate) fn note_full_window(&self, requests: u32) {
        self.state.borrow_mut().recent.note_full_window(requests);
    }

    /// Sets the latencies of clients in a copy of the shard's metrics.
    pub(crate) fn note_latencies(&self, metrics: &mut ShardMetrics) {
        let state = self.state.borrow();
        metrics.read_latency.merge(&state.read_latency);
        metrics.write_latency.merge(&state.write_latency);
    }

    /// The other histograms since the start.
    pub(crate) fn metrics(&self) -> TimingMetrics {
        TimingMetrics {
            disk_reads: self.thread.disk_reads.borrow().clone(),
            log_syncs: self.thread.log_syncs.borrow().clone(),
            ..self.state.borrow().metrics.clone()
        }
    }

    #[inline]
    pub(crate) fn counters(&self) -> std::cell::RefMut<'_, TimingMetrics> {
        std::cell::RefMut::map(self.state.borrow_mut(), |state| &mut state.metrics)
    }
}

/// Identifies a request after its origin has been consumed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TrackingId(RequestId);

impl TrackingId {
    /// `None` if requests of this origin are never tracked.
    #[inline]
    pub(crate) fn of(origin: &Origin) -> Option<TrackingId> {
        RequestId::of(origin).map(TrackingId)
    }
}

#[inline]
pub(crate) fn error_of(answer: &Answer<'_>) -> Option<Status> {
    match answer {
        Answer::Failure(failure) => Some(failure.status),
        Answer::Raw(status, _) if status.class() != Class::Answered => Some(*status),
        _ => None,
    }
}

impl State {
    fn track(&mut self, id: RequestId, role: Role, stage: Stage, label: Label) {
        let (clock, socket_nanos) = (self.clock, self.socket_nanos);
        if self.tracked.len() >= TRACKED_MAX && !self.tracked.contains_key(&id) {
            self.metrics.untimed += 1;
            return;
        }
        self.tracked.entry(id).and_modify(|it| it.enter(clock, stage.into())).or_insert_with(
            || {
                let mut sample = Sample::new(label, role);
                sample.add(Stage::Socket, socket_nanos);
                Tracked::new(sample, clock, stage)
            },
        );
    }

    /// These writes are not tracked, because they wait for one thing only.
    fn record_replica_writes(&mut self, began: Instant, not_before: Instant, count: u32) {
        let nanos = self.clock.now.nanos_since(began);
        let stall = self.last_stall.filter(|it| it.ended > began);
        let stalled_nanos = stall.map_or(0, |it| it.nanos.min(nanos));
        let throttled_nanos = not_before.nanos_since(began).min(nanos - stalled_nanos);
        let mut stages = [0; Stage::ALL.len()];
        stages[Stage::Queue as usize] = stalled_nanos;
        stages[Stage::Throttle as usize] = throttled_nanos;
        stages[Stage::LogSync as usize] = nanos - stalled_nanos - throttled_nanos;
        self.recent.count_replica_work(nanos, &stages, count.into());
    }

    fn record_finished(&mut self, thread: &ShardTiming, turn_nanos: u64) {
        let mut finished = std::mem::take(&mut self.finished);
        for (index, sample) in finished.iter_mut().enumerate() {
            sample.add(Stage::Queue, turn_nanos);
            self.record(thread, sample, turn_nanos);
            self.list_if_slow(sample, Some(index), turn_nanos);
        }
        self.slow_clients.clear();
        finished.clear();
        self.finished = finished;
    }

    /// `index` is the sample's position in `finished`.
    #[inline]
    fn list_if_slow(&mut self, sample: &Sample, index: Option<usize>, turn_nanos: u64) {
        if sample.nanos >= LISTED_NANOS_MIN && sample.role == Role::Client {
            let found = self.slow_clients.binary_search_by_key(&index, |it| Some(it.0));
            let client = found.ok().map(|at| self.slow_clients[at].1);
            self.newest.add(sample, client, self.clock.now.after_nanos(turn_nanos), self.wall);
        }
    }

    fn record(&mut self, thread: &ShardTiming, sample: &Sample, turn_nanos: u64) {
        if sample.role == Role::Replica {
            return self.recent.count_replica_work(sample.nanos, &sample.stages, 1);
        }
        if sample.role == Role::Client {
            match sample.label.operation {
                "get" => self.read_latency.record_many(sample.nanos, sample.count),
                "put" | "delete" | "change" => {
                    self.write_latency.record_many(sample.nanos, sample.count);
                }
                _ => {}
            }
        }
        for (histogram, nanos) in self.metrics.stages.iter_mut().zip(sample.stages) {
            if nanos > 0 {
                histogram.record(nanos, sample.count);
            }
        }
        let ended = self.clock.now.after_nanos(turn_nanos);
        self.recent.add(sample, ended, &thread.stalls);
    }

    #[cold]
    fn note_long_step(&mut self, shard: u32, step: LongStep) {
        self.recent.add_step(step);
        if let Some(nanos) = step.cpu_nanos {
            self.metrics.step_cpu.entry(step.task).or_default().record(nanos, 1);
        }
        let Some(cause) = step.cause else { return };
        self.clock.stalled_nanos += step.nanos;
        self.last_stall = Some(step);
        self.metrics.stalls[cause as usize].record(step.nanos, 1);
        if step.nanos >= WARNING_NANOS {
            let (ms, cause) = (step.nanos / 1_000_000, cause.name());
            tracing::warn!(shard, ms, cause, task = step.task, "a stall has delayed requests");
        }
    }

    #[cold]
    fn sweep(&mut self) {
        let now = self.clock.now;
        self.next_sweep = now.after_nanos(SWEEP_NANOS);
        self.tracked.retain(|_, it| now.nanos_since(it.began) < TRACKED_NANOS_MAX);
        self.recent.expire(now);
    }
}

impl Timings {
    /// The slow log of this shard, with all keys.
    pub(crate) fn slow_log(&self, own: NodeId, map: ShardMap, schema: &Schema) -> SlowLog {
        let state = &mut *self.state.borrow_mut();
        let name_of = |id: NamespaceId| schema.resolve(id).map(|it| it.name.clone());
        let mut log = state.recent.report(own, map, (state.clock.now, state.wall), name_of);
        log.newest = state.newest.report(map, name_of);
        log
    }

    pub(crate) fn reset_slow_log(&self, now: Instant) {
        let state = &mut *self.state.borrow_mut();
        state.newest.clear();
        state.recent = RecentRequests::new(now);
    }
}

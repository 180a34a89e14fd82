//! Overload control of a shard: a pure state machine that is fed with times and counts.
//!
//! # Where requests wait
//! In each loop iteration a shard processes all complete requests that it has received, and answers them at
//! once or puts them into a stage. So there is no queue in front of it that could be served newest first.
//! Requests wait in these places:
//!
//! | place | measured by | bounded by |
//! |---|---|---|
//! | the client, for the window | not visible here | the client: newest first, none beyond its deadline |
//! | the socket | the length of the last loop iteration | the windows |
//! | blocks, the log, other replicas ([`Stage`]) | the time of each, when done | [`Admission::would_miss_deadline`] |
//!
//! Stages are served in order by a device or by other nodes, and a request in one can no longer be cancelled
//! with a known outcome. So an overloaded shard holds requests back where nothing has been done for them yet
//! and where they can still be reordered: at the clients. Each answer carries the window, the number of
//! requests of its connection that may be unanswered; all windows together allow what the shard completes
//! within the longest acceptable wait. The driver (`net/client/src/client/link.rs`) serves requests that wait for a
//! window in order, and newest first once the oldest has waited too long; those that wait beyond their
//! deadline are never sent. Requests that arrive all the same, from many connections or from other nodes, are
//! refused before any work is done for them if the stage cannot reach them in time.
//!
//! # Overload detection
//! Controlled delay (Nichols and Jacobson, "Controlling Queue Delay", 2012): an occasional long wait is a
//! burst; if *no* request passes a stage within [`TARGET_NANOS`] more than it takes without a queue, for
//! [`INTERVAL_NANOS`], there is a standing queue, which only adds latency. Then the requests in flight are
//! limited to the throughput of that interval times the target (Little's law); in every interval without such
//! a queue the limit grows by a quarter, until it has no effect. The time of a stage without a queue is its
//! recent minimum; while there is a limit it is measured again from time to time, at half the limit.
//!
//! Times alone cannot tell a queue from a disk that has become slow, and a limit only makes the clients of such a
//! disk wait for it one request after the other. The log therefore reports when it has no backlog. An interval with
//! such a report has no standing queue in the log, and its minimum becomes the time without a queue.
//!
//! Reads do not wait for the log, so a queue there does not limit a connection that has only read recently.
//!
//! Other replicas have windows of their own (`annulus_cluster::coordinator::health`); while most requests
//! need them, the clients' windows together equal the widest of those.
//!
//! Invariants: without a standing queue nothing is refused here, and only other replicas' windows can reduce
//! a window below the connection's own limit; windows never close; a request is refused here only before any
//! work was done for it. A request costs some additions, and no clock reading.
//!
//! Without admission control, goodput within 100 ms fell to about zero at twice the peak load. With it, goodput
//! stayed at 95% of the peak or more.

use annulus_engine::model::Instant;

const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// Acceptable delay of a request due to queueing, in nanoseconds.
pub(crate) const TARGET_NANOS: u64 = 5_000_000;
/// How long a queue must persist to count as standing, in nanoseconds.
pub(crate) const INTERVAL_NANOS: u64 = 100_000_000;
/// Minimum of the limit, in requests of the shard. Low, because at a very low throughput as many requests as
/// suit a busy disk would wait beyond their deadlines.
const LIMIT_MIN: u32 = 8;
/// Intervals for which the minimum time of a stage is valid.
const LEAST_INTERVALS: u32 = 50;
/// While there is a limit, one interval in this many runs at half of it.
const PROBE_INTERVALS: u32 = 50;
/// A connection counts as writing for this many intervals after its last write.
const WRITER_INTERVALS: u32 = 10;
/// A window above this has no effect: it is the maximum that a configuration may allow.
const WINDOW_MAX: u32 = 65_536;

/// What a request waits for after it was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitStage {
    /// Blocks from the disk, before it can be answered or written.
    Read,
    /// This shard's log.
    Log,
    /// Other replicas.
    Replicas,
}

/// Measurements of one [`WaitStage`].
#[derive(Clone, Copy, Debug)]
struct Stage {
    /// Requests that passed in this interval.
    through: u32,
    /// The shortest time that one of them took, in nanoseconds.
    least: u64,
    /// Whether one of them left no queue behind.
    was_drained: bool,
    /// The shortest time of this period and of the previous one.
    quiet: [u64; 2],
    /// The highest recent throughput, in requests per second. It falls by at most a quarter per interval, so that a
    /// short stall is not taken to last until the deadlines.
    throughput: u64,
    /// Whether a queue persisted throughout the last interval.
    stands: bool,
}

impl Stage {
    const NEW: Stage = Stage {
        through: 0,
        least: u64::MAX,
        was_drained: false,
        quiet: [u64::MAX, u64::MAX],
        throughput: 0,
        stands: false,
    };

    fn took(&mut self, nanos: u64, count: u32) {
        self.through += count;
        self.least = self.least.min(nanos);
    }

    /// Takes the shortest time of this interval for the time without a queue, if the stage had none.
    fn follow_device(&mut self) {
        if self.was_drained && self.least > self.quiet().saturating_add(TARGET_NANOS) {
            self.quiet = [self.least, u64::MAX];
        }
    }

    /// Ends an interval of `nanos`.
    fn close(&mut self, nanos: u64) {
        let (through, least) = (self.through, self.least);
        (self.through, self.least, self.was_drained) = (0, u64::MAX, false);
        let throughput = (u64::from(through) * NANOS_PER_SECOND).div_ceil(nanos);
        self.throughput = throughput.max(self.throughput * 3 / 4);
        self.quiet[0] = self.quiet[0].min(least);
        self.stands = through > 0 && least > self.quiet().saturating_add(TARGET_NANOS);
    }

    /// Starts a new period; the minimum of the one before the last expires.
    fn age(&mut self) {
        self.quiet = [u64::MAX, self.quiet[0]];
    }

    fn quiet(&self) -> u64 {
        let quiet = self.quiet[0].min(self.quiet[1]);
        if quiet == u64::MAX { 0 } else { quiet }
    }
}

/// The intervals in which a connection has last sent a request, and a write. 0 is none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Activity {
    sent: u32,
    wrote: u32,
}

/// A limit of the requests in flight.
#[derive(Clone, Copy, Debug)]
struct Limit {
    /// Of the whole shard.
    requests: Option<u32>,
    /// Of each connection.
    window: u32,
}

impl Limit {
    const NONE: Limit = Limit { requests: None, window: u32::MAX };

    /// The limit of the next interval, for `active` connections. `allowed` is set if a queue has persisted in this one.
    fn next(self, allowed: Option<u32>, active: u32, is_probe: bool) -> Limit {
        // A greater limit has no effect.
        let grown = self.requests.filter(|it| it / active <= WINDOW_MAX);
        let requests = allowed.or(grown.map(|it| it.saturating_add(it / 4)));
        assert!(requests.is_none_or(|it| it >= LIMIT_MIN), "the limit has a minimum");
        let share = |requests: u32| if is_probe { requests / 2 } else { requests } / active;
        Limit { requests, window: requests.map_or(u32::MAX, |it| share(it).max(1)) }
    }
}

/// Measures how long requests wait in each stage of a shard, and derives the limit of requests in flight.
#[derive(Debug)]
pub(crate) struct Admission {
    stages: [Stage; 3],
    /// The shortest loop iteration with requests in this interval, in nanoseconds.
    least_turn: u64,
    turn_began: Instant,
    /// Requests received in this loop iteration.
    taken: u32,
    /// Requests answered in this interval.
    answered: u32,
    interval: u32,
    interval_began: Instant,
    /// Connections that sent requests in this interval, and in the previous one.
    active: [u32; 2],
    /// For connections that write, and for those that only read.
    limit: Limit,
    read_limit: Limit,
    /// The widest window of another replica, in requests.
    replicas: Option<u32>,
    /// Whether most client requests need other replicas.
    needs_replicas: bool,
}

impl Admission {
    pub(crate) fn new(now: Instant) -> Admission {
        Admission {
            stages: [Stage::NEW; 3],
            least_turn: u64::MAX,
            turn_began: now,
            taken: 0,
            answered: 0,
            // 0 marks a new connection, which was in no interval.
            interval: 1,
            interval_began: now,
            active: [0, 0],
            limit: Limit::NONE,
            read_limit: Limit::NONE,
            replicas: None,
            needs_replicas: true,
        }
    }

    /// Sets the widest window of another replica. The clients' windows include it, so that clients wait for
    /// that replica and are not refused.
    #[inline]
    pub(crate) fn set_replicas(&mut self, requests: Option<u32>) {
        self.replicas = requests;
    }

    /// Begins a loop iteration. Its requests have waited in the sockets since the previous one began, if that
    /// one had any work.
    #[inline]
    pub(crate) fn begin_turn(&mut self, now: Instant) {
        if self.taken > 0 {
            self.least_turn = self.least_turn.min(now.nanos_since(self.turn_began));
        }
        (self.turn_began, self.taken) = (now, 0);
        let nanos = now.nanos_since(self.interval_began);
        if nanos >= INTERVAL_NANOS {
            self.close_interval(nanos);
            self.interval_began = now;
        }
    }

    /// Counts a request received from a client.
    #[inline]
    pub(crate) fn took(&mut self) {
        self.taken += 1;
    }

    /// Requests received from clients in this loop iteration.
    #[inline]
    pub(crate) fn taken(&self) -> u32 {
        self.taken
    }

    /// Returns the window of a connection that has sent bytes: how many of its requests may be unanswered.
    #[inline]
    pub(crate) fn window(&mut self, activity: &mut Activity) -> u32 {
        if activity.sent != self.interval {
            activity.sent = self.interval;
            self.active[0] += 1;
        }
        let writes =
            activity.wrote != 0 && self.interval.wrapping_sub(activity.wrote) < WRITER_INTERVALS;
        let window = if writes { self.limit.window } else { self.read_limit.window };
        match self.replicas {
            Some(requests) if self.needs_replicas => {
                let active = self.active[0].max(self.active[1]).max(1);
                window.min((requests / active).max(1))
            }
            _ => window,
        }
    }

    /// A connection has sent a write.
    #[inline]
    pub(crate) fn note_write(&self, activity: &mut Activity) {
        activity.wrote = self.interval;
    }

    /// Records that a request that waited in this place was answered, `nanos` after it was received.
    #[inline]
    pub(crate) fn record_wait(&mut self, place: WaitStage, nanos: u64) {
        self.record_waits(place, nanos, 1);
    }

    /// The same for this many requests.
    #[inline]
    pub(crate) fn record_waits(&mut self, place: WaitStage, nanos: u64, count: u32) {
        self.stages[place as usize].took(nanos, count);
    }

    /// The same for writes that have waited only for the disk, and leave no backlog in the log.
    #[inline]
    pub(crate) fn record_disk_time(&mut self, nanos: u64, count: u32) {
        let stage = &mut self.stages[WaitStage::Log as usize];
        stage.took(nanos, count);
        stage.was_drained = true;
    }

    /// Counts an answered client request, whatever it waited for.
    #[inline]
    pub(crate) fn answered(&mut self) {
        self.answered += 1;
    }

    /// Whether a request that has `left` nanoseconds would wait beyond its deadline in a place where
    /// `waiting` others wait already. Only while there is a standing queue.
    #[inline]
    pub(crate) fn would_miss_deadline(&self, place: WaitStage, waiting: usize, left: u64) -> bool {
        let stage = &self.stages[place as usize];
        stage.stands && waiting as u64 * NANOS_PER_SECOND > stage.throughput.saturating_mul(left)
    }

    /// Most requests of clients that may be in flight; `None` while there is no standing queue.
    #[inline]
    pub(crate) fn limit(&self) -> Option<u32> {
        self.limit.requests
    }

    #[cold]
    fn close_interval(&mut self, nanos: u64) {
        let turns_long = self.least_turn != u64::MAX && self.least_turn > TARGET_NANOS;
        let mut wait = 0;
        if self.answered > 0 {
            let through = self.stages[WaitStage::Replicas as usize].through;
            self.needs_replicas = through.saturating_mul(2) >= self.answered;
        }
        for stage in &mut self.stages {
            // Long loop iterations are part of every time, and are a queue themselves.
            if !turns_long {
                stage.follow_device();
            }
            stage.close(nanos);
            wait = wait.max(stage.quiet());
        }
        // Windows of one request cannot shorten a queue, so its delay would become the minimum in time.
        if self.interval.is_multiple_of(LEAST_INTERVALS) && self.limit.window > 1 {
            self.stages.iter_mut().for_each(Stage::age);
        }
        let allowed =
            u64::from(self.answered).saturating_mul(wait.saturating_add(TARGET_NANOS)) / nanos;
        let active = self.active[0].max(self.active[1]).max(1);
        let allowed = u32::try_from(allowed).unwrap_or(u32::MAX).max(LIMIT_MIN);
        let [is_read_queued, is_log_queued, are_replicas_queued] = self.stages.map(|it| it.stands);
        let delays_reads = turns_long || is_read_queued || are_replicas_queued;
        self.interval = self.interval.wrapping_add(1).max(1);
        let is_probe = self.interval.is_multiple_of(PROBE_INTERVALS);
        let next =
            |limit: Limit, stands: bool| limit.next(stands.then_some(allowed), active, is_probe);
        self.limit = next(self.limit, delays_reads || is_log_queued);
        self.read_limit = next(self.read_limit, delays_reads);
        (self.least_turn, self.answered) = (u64::MAX, 0);
        self.active = [0, self.active[0]];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// A simulated shard, and clients that send as many requests as their windows allow.
    struct LoadModel {
        admission: Admission,
        now: u64,
        /// Arrival times of the requests in the stage, oldest first.
        stage: std::collections::VecDeque<u64>,
        seen: Vec<Activity>,
        windows: Vec<u32>,
        waits: Vec<u64>,
    }

    impl LoadModel {
        fn new(connections: usize) -> LoadModel {
            LoadModel {
                admission: Admission::new(Instant(0)),
                now: 0,
                stage: std::collections::VecDeque::new(),
                seen: vec![Activity::default(); connections],
                windows: vec![1024; connections],
                waits: Vec::new(),
            }
        }

        /// Simulates one millisecond: up to `arrive` requests arrive, as far as windows allow, and `served`
        /// are completed.
        fn step(&mut self, arrive: usize, served: usize) {
            self.admission.begin_turn(Instant(self.now));
            for (seen, window) in self.seen.iter_mut().zip(&mut self.windows) {
                *window = self.admission.window(seen).min(1024);
            }
            let room: usize = self.windows.iter().map(|window| *window as usize).sum();
            for _ in 0..arrive.min(room.saturating_sub(self.stage.len())) {
                self.admission.took();
                self.stage.push_back(self.now);
            }
            for _ in 0..served {
                let Some(since) = self.stage.pop_front() else { break };
                let nanos = self.now - since;
                self.waits.push(nanos);
                self.admission.record_wait(WaitStage::Read, nanos);
                self.admission.answered();
            }
            self.now += MS;
        }

        fn run(&mut self, millis: u64, arrive: usize, served: usize) -> usize {
            self.waits.clear();
            (0..millis).for_each(|_| self.step(arrive, served));
            self.waits.len()
        }

        fn worst_ms(&self) -> u64 {
            self.waits.iter().max().copied().unwrap_or(0) / MS
        }
    }

    #[test]
    fn load_within_capacity_is_not_limited() {
        let mut model = LoadModel::new(50);
        model.run(5_000, 80, 100);
        model.run(5_000, 100, 100);
        assert_eq!(model.admission.limit(), None);
        assert!(model.windows.iter().all(|window| *window == 1024));
    }

    #[test]
    fn double_load_keeps_full_throughput_and_short_waits() {
        let mut model = LoadModel::new(50);
        model.run(1_000, 80, 100);
        model.run(2_000, 200, 100);
        let done = model.run(10_000, 200, 100);
        assert!(done >= 990_000, "{done}");
        assert!(model.worst_ms() <= 15, "{} ms", model.worst_ms());
    }

    #[test]
    fn limit_is_lifted_within_seconds_after_overload() {
        let mut model = LoadModel::new(50);
        model.run(5_000, 1000, 100);
        assert!(model.admission.limit().is_some());
        model.run(10_000, 80, 100);
        assert_eq!(model.admission.limit(), None);
        assert!(model.waits.iter().rev().take(1000).all(|wait| *wait <= MS));
    }

    #[test]
    fn burst_is_not_a_standing_queue() {
        let mut model = LoadModel::new(50);
        for _ in 0..50 {
            model.run(1, 2_000, 100);
            model.run(99, 50, 100);
            assert_eq!(model.admission.limit(), None);
        }
    }

    #[test]
    fn consistently_slow_stage_is_not_overloaded() {
        let mut admission = Admission::new(Instant(0));
        for turn in 0..2_000u64 {
            admission.begin_turn(Instant(turn * MS));
            admission.record_wait(WaitStage::Log, 40 * MS + turn % 3 * MS);
            assert!(!admission.would_miss_deadline(WaitStage::Log, 1_000_000, 1));
        }
        assert_eq!(admission.limit(), None);
    }

    #[test]
    fn disk_that_becomes_slow_is_overloaded_only_with_a_backlog() {
        for has_backlog in [false, true] {
            let mut admission = Admission::new(Instant(0));
            for interval in 1..=10 {
                let nanos = if interval < 5 { MS } else { 50 * MS };
                match has_backlog {
                    true => admission.record_wait(WaitStage::Log, nanos),
                    false => admission.record_disk_time(nanos, 1),
                }
                admission.begin_turn(Instant(interval * INTERVAL_NANOS));
            }
            assert_eq!(admission.limit().is_some(), has_backlog);
        }
    }

    #[test]
    fn deadline_miss_is_predicted_only_in_a_standing_queue() {
        let mut model = LoadModel::new(1);
        model.run(1_000, 80, 100);
        assert!(!model.admission.would_miss_deadline(WaitStage::Read, 1_000_000, 1));
        let mut admission = Admission::new(Instant(0));
        admission.record_wait(WaitStage::Read, MS);
        admission.begin_turn(Instant(INTERVAL_NANOS));
        (0..100).for_each(|_| admission.record_wait(WaitStage::Read, 50 * MS));
        admission.begin_turn(Instant(2 * INTERVAL_NANOS));
        // The throughput is one request per millisecond.
        assert!(admission.would_miss_deadline(WaitStage::Read, 60, 50 * MS));
        assert!(!admission.would_miss_deadline(WaitStage::Read, 40, 50 * MS));
        assert!(!admission.would_miss_deadline(WaitStage::Log, 60, 50 * MS), "another place");
    }

    #[test]
    fn short_stall_refuses_no_request_but_a_lasting_one_does() {
        // The second case is a process that was stopped.
        for (interval_ms, through) in [(100, 5), (30_000, 800)] {
            let (mut admission, mut now) = (Admission::new(Instant(0)), INTERVAL_NANOS);
            admission.record_waits(WaitStage::Log, MS, 10_000);
            admission.begin_turn(Instant(now));
            let refusals = [(); 30].map(|()| {
                admission.record_waits(WaitStage::Log, 90 * MS, through);
                now += interval_ms * MS;
                admission.begin_turn(Instant(now));
                admission.would_miss_deadline(WaitStage::Log, 800, 5_000 * MS)
            });
            assert!(!refusals[..10].contains(&true) && refusals[29], "{refusals:?}");
        }
    }

    #[test]
    fn queue_in_the_log_limits_only_connections_that_write() {
        for stage in [WaitStage::Log, WaitStage::Read] {
            let mut admission = Admission::new(Instant(0));
            let (mut writer, mut reader) = (Activity::default(), Activity::default());
            let mut windows = [0; 2];
            for interval in 1..20 {
                admission.record_wait(stage, if interval == 1 { MS } else { 50 * MS });
                admission.begin_turn(Instant(interval * INTERVAL_NANOS));
                windows = [admission.window(&mut writer), admission.window(&mut reader)];
                admission.note_write(&mut writer);
            }
            let share = LIMIT_MIN / 2;
            assert_eq!(windows, [share, if stage == WaitStage::Log { u32::MAX } else { share }]);
        }
    }

    #[test]
    fn client_windows_follow_the_capacity_of_other_replicas() {
        let mut admission = Admission::new(Instant(0));
        let mut seen = [Activity::default(); 4];
        admission.set_replicas(Some(128));
        assert_eq!(admission.window(&mut seen[0]), 128);
        seen.iter_mut().for_each(|seen| _ = admission.window(seen));
        assert_eq!(admission.window(&mut seen[0]), 32);
        let mut interval = |at, replicas| {
            (0..100).for_each(|_| admission.answered());
            (0..replicas).for_each(|_| admission.record_wait(WaitStage::Replicas, MS));
            admission.begin_turn(Instant(at * INTERVAL_NANOS));
            admission.window(&mut seen[0])
        };
        assert_eq!(interval(1, 10), u32::MAX, "mostly answered here");
        assert_eq!(interval(2, 90), 128, "of one connection alone");
    }

    #[test]
    fn irreducible_queue_still_counts_as_standing() {
        let mut model = LoadModel::new(1_000);
        model.run(1_000, 80, 100);
        model.run(15_000, 1_000, 100);
        // A thousand requests wait, for ten milliseconds each.
        assert!(model.admission.would_miss_deadline(WaitStage::Read, 1_000, 8 * MS));
        assert!(!model.admission.would_miss_deadline(WaitStage::Read, 1_000, 20 * MS));
    }

    #[test]
    fn long_loop_iterations_shrink_windows_but_not_to_zero() {
        let mut admission = Admission::new(Instant(0));
        let mut seen = [Activity::default(); 1000];
        let mut now = 0;
        let mut window = u32::MAX;
        for _ in 0..100 {
            admission.begin_turn(Instant(now));
            for seen in &mut seen {
                window = admission.window(seen);
                (0..10).for_each(|_| admission.took());
                (0..10).for_each(|_| admission.answered());
            }
            now += 20 * MS;
        }
        // 500,000 requests per second are 2,500 in five milliseconds, for a thousand connections.
        assert!((1..=3).contains(&window), "{window}");
        // The limit is gone within seconds.
        for _ in 0..400 {
            admission.begin_turn(Instant(now));
            seen.iter_mut().for_each(|seen| _ = admission.window(seen));
            now += 20 * MS;
        }
        assert_eq!(admission.window(&mut seen[0]), u32::MAX);
    }
}

//! Detects stalls of a shard's thread, and finds their causes.
//!
//! A *step* is the time between two checks for new work: a loop iteration with the tasks that run before the next one,
//! or one poll of a background task on an otherwise idle shard. A wait counts from the time at which it should have
//! ended. A *stall* is a step of at least [`STALL_NANOS`].
//!
//! The kernel's counters are cumulative, so a diagnosis needs an earlier reading. The thread's own counters are read at
//! most once a millisecond, and those in files once a second. Both are read again after a stall.
//!
//! Invariant: time is an argument, and the system is behind [`ThreadProbe`]. Without a probe, no step is measured.

use std::cell::RefCell;

use crate::model::Instant;

/// A step of this length is a stall, in nanoseconds.
pub const STALL_NANOS: u64 = 5_000_000;
/// The CPU time of steps from this length on is measured, in nanoseconds.
const LONG_NANOS: u64 = 500_000;
/// The thread's usage is read after this time, in nanoseconds, if the thread was awake for a tenth of it.
const USAGE_NANOS: u64 = 1_000_000;
/// Interval at which the scheduler's delays are read, in nanoseconds.
const DELAYS_NANOS: u64 = 1_000_000_000;
/// A task that runs for less than this many nanoseconds has only checked for work.
const BUSY_NANOS_MIN: u64 = 50_000;
/// The typical CPU time of a minor page fault, and the longest plausible wait for a major one, in nanoseconds.
const MINOR_FAULT_NANOS: u64 = 1_000;
const MAJOR_FAULT_NANOS_MAX: u64 = 50_000_000;
/// Most long steps that are kept until the next loop iteration takes them.
const LONG_STEPS_MAX: usize = 1024;

/// The names of the time that belongs to no named task, and of a wait.
const EVENT_LOOP: &str = "event loop";
const IDLE: &str = "idle";

/// The counters of a thread, which cost a system call each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ThreadUsage {
    /// CPU time.
    pub cpu_nanos: u64,
    /// Page faults without I/O.
    pub minor_faults: u64,
    /// Page faults with I/O.
    pub major_faults: u64,
}

/// How long the scheduler has kept a thread from running. Unknown values are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SchedulerDelays {
    /// The thread was runnable, and waited for a core.
    pub run_queue_nanos: u64,
    /// Its cgroup had used up its CPU quota.
    pub throttled_nanos: u64,
}

/// Reads the kernel's cumulative counters of the calling thread.
pub trait ThreadProbe {
    /// Takes about a microsecond.
    fn usage(&self) -> ThreadUsage;
    /// May read files.
    fn delays(&self) -> SchedulerDelays;
}

/// Why a shard has stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StallCause {
    /// A task used the CPU.
    Task,
    /// The kernel handled page faults.
    PageFaults,
    /// Another thread had the core.
    CoreWait,
    /// The cgroup had used up its CPU quota.
    CgroupThrottling,
    /// The thread was not runnable: its process or virtual machine was stopped, or a system call blocked.
    Paused,
}

impl StallCause {
    /// All causes, in the order of their discriminants.
    pub const ALL: [StallCause; 5] = [
        StallCause::Task,
        StallCause::PageFaults,
        StallCause::CoreWait,
        StallCause::CgroupThrottling,
        StallCause::Paused,
    ];

    /// Its name in metrics, logs and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            StallCause::Task => "task",
            StallCause::PageFaults => "page_faults",
            StallCause::CoreWait => "core_wait",
            StallCause::CgroupThrottling => "cgroup_throttling",
            StallCause::Paused => "paused",
        }
    }
}

/// A stall, or a step that has used at least half a millisecond of CPU time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LongStep {
    /// When it ended.
    pub ended: Instant,
    /// Its length.
    pub nanos: u64,
    /// Its CPU time, if that is long enough to be measured.
    pub cpu_nanos: Option<u64>,
    /// The task that took most of the time.
    pub task: &'static str,
    /// Set if it is a stall.
    pub cause: Option<StallCause>,
}

/// A time in which the shard notices new work at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// It spins until this time at the latest.
    Spin(Instant),
    /// It sleeps until this time at the latest, if there is one.
    Sleep(Option<Instant>),
}

/// The stall detector of one thread.
#[derive(Default)]
pub struct StallDetector(RefCell<State>);

#[derive(Default)]
struct State {
    probe: Option<Box<dyn ThreadProbe>>,
    step_began: Instant,
    wait: Option<Wait>,
    /// The length of the last step.
    unattended_nanos: u64,
    tasks: Vec<TaskTime>,
    /// The sum of the tasks' time in this step.
    named_nanos: u64,
    /// Replaces [`EVENT_LOOP`] in this step.
    rest: Option<&'static str>,
    usage: ThreadUsage,
    usage_read: Instant,
    /// The length of the steps and spins since `usage` was read.
    awake_nanos: u64,
    delays: SchedulerDelays,
    delays_read: Instant,
    long_steps: Vec<LongStep>,
}

struct TaskTime {
    name: &'static str,
    /// In this step.
    nanos: u64,
    last_busy: Option<Instant>,
}

impl StallDetector {
    /// Begins to measure steps.
    pub fn start(&self, probe: Box<dyn ThreadProbe>, now: Instant) {
        let (usage, delays) = (probe.usage(), probe.delays());
        self.0.replace(State {
            probe: Some(probe),
            step_began: now,
            usage,
            usage_read: now,
            delays,
            delays_read: now,
            ..State::default()
        });
    }

    /// The shard has checked for new work. That ends a step or a wait, and begins the next step.
    #[inline]
    pub fn end_step(&self, now: Instant) {
        self.0.borrow_mut().end_step(now);
    }

    /// The shard has found no work, and begins to wait.
    #[inline]
    pub fn begin_wait(&self, now: Instant, wait: Wait) {
        let state = &mut *self.0.borrow_mut();
        state.end_step(now);
        state.wait = Some(wait);
    }

    /// A task has run in this step.
    pub fn note_task(&self, name: &'static str, began: Instant, ended: Instant) {
        let (state, nanos) = (&mut *self.0.borrow_mut(), ended.nanos_since(began));
        let at = state.tasks.iter().position(|it| it.name == name).unwrap_or_else(|| {
            state.tasks.push(TaskTime { name, nanos: 0, last_busy: None });
            state.tasks.len() - 1
        });
        state.named_nanos += nanos;
        state.tasks[at].nanos += nanos;
        if nanos >= BUSY_NANOS_MIN {
            state.tasks[at].last_busy = Some(ended);
        }
    }

    /// Attributes the rest of this step to a task that is not timed.
    pub fn name_rest(&self, name: &'static str) {
        self.0.borrow_mut().rest = Some(name);
    }

    /// Passes on the long steps since the last call. Returns the length of the last step, for which the requests that
    /// are read now may have waited.
    #[inline]
    pub fn take_long_steps(&self, take: impl FnMut(LongStep)) -> u64 {
        let state = &mut *self.0.borrow_mut();
        if !state.long_steps.is_empty() {
            state.long_steps.drain(..).for_each(take);
        }
        state.unattended_nanos
    }

    /// Up to `N` tasks that have worked since this time.
    #[must_use]
    pub fn tasks_since<const N: usize>(&self, since: Instant) -> [Option<&'static str>; N] {
        let state = self.0.borrow();
        let mut busy = state.tasks.iter().filter(|it| it.last_busy >= Some(since));
        std::array::from_fn(|_| busy.next().map(|it| it.name))
    }
}

impl State {
    #[inline]
    fn end_step(&mut self, now: Instant) {
        if self.probe.is_none() {
            return;
        }
        let (began, wait) = (std::mem::replace(&mut self.step_began, now), self.wait.take());
        let elapsed_nanos = now.nanos_since(began);
        let (nanos, awake_nanos) = match wait {
            None => (elapsed_nanos, elapsed_nanos),
            Some(Wait::Spin(due)) => (now.nanos_since(due.max(began)), elapsed_nanos),
            Some(Wait::Sleep(due)) => (now.nanos_since(due.unwrap_or(now).max(began)), 0),
        };
        // Timers are always a little late, and the shard would have woken for a request meanwhile.
        self.unattended_nanos = if wait.is_none() || nanos >= STALL_NANOS { nanos } else { 0 };
        if self.unattended_nanos >= LONG_NANOS {
            self.measure(now, nanos, wait.is_some());
        } else {
            self.awake_nanos += awake_nanos;
            if self.awake_nanos >= USAGE_NANOS / 10
                && now.nanos_since(self.usage_read) >= USAGE_NANOS
            {
                self.read_usage(now);
            }
        }
        if now.nanos_since(self.delays_read) >= DELAYS_NANOS {
            self.read_delays(now);
        }
        self.rest = None;
        if std::mem::take(&mut self.named_nanos) > 0 {
            self.tasks.iter_mut().for_each(|it| it.nanos = 0);
        }
    }

    #[cold]
    fn measure(&mut self, now: Instant, nanos: u64, has_waited: bool) {
        let awake_nanos = self.awake_nanos;
        let mut usage = self.read_usage(now);
        usage.cpu_nanos = usage.cpu_nanos.saturating_sub(awake_nanos).min(nanos);
        let cause = (nanos >= STALL_NANOS).then(|| diagnose(nanos, usage, self.read_delays(now)));
        let task = match self.tasks.iter().max_by_key(|it| it.nanos) {
            _ if has_waited => IDLE,
            Some(longest) if longest.nanos + self.named_nanos >= nanos => longest.name,
            _ => self.rest.unwrap_or(EVENT_LOOP),
        };
        let cpu_nanos = Some(usage.cpu_nanos).filter(|it| *it >= LONG_NANOS && !has_waited);
        if (cpu_nanos.is_some() || cause.is_some()) && self.long_steps.len() < LONG_STEPS_MAX {
            self.long_steps.push(LongStep { ended: now, nanos, cpu_nanos, task, cause });
        }
    }

    /// Returns the usage since the last reading.
    #[inline(never)]
    fn read_usage(&mut self, now: Instant) -> ThreadUsage {
        let usage = self.probe.as_ref().map(|probe| probe.usage()).unwrap_or_default();
        let before = std::mem::replace(&mut self.usage, usage);
        (self.usage_read, self.awake_nanos) = (now, 0);
        ThreadUsage {
            cpu_nanos: usage.cpu_nanos.saturating_sub(before.cpu_nanos),
            minor_faults: usage.minor_faults.saturating_sub(before.minor_faults),
            major_faults: usage.major_faults.saturating_sub(before.major_faults),
        }
    }

    /// Returns the delays since the last reading.
    #[cold]
    fn read_delays(&mut self, now: Instant) -> SchedulerDelays {
        let delays = self.probe.as_ref().map(|probe| probe.delays()).unwrap_or_default();
        let before = std::mem::replace(&mut self.delays, delays);
        self.delays_read = now;
        SchedulerDelays {
            run_queue_nanos: delays.run_queue_nanos.saturating_sub(before.run_queue_nanos),
            throttled_nanos: delays.throttled_nanos.saturating_sub(before.throttled_nanos),
        }
    }
}

/// The cause that explains at least half of a stall.
fn diagnose(nanos: u64, usage: ThreadUsage, delays: SchedulerDelays) -> StallCause {
    let off_cpu_nanos = nanos - usage.cpu_nanos;
    if usage.cpu_nanos >= off_cpu_nanos {
        return match usage.minor_faults * MINOR_FAULT_NANOS >= usage.cpu_nanos / 2 {
            true => StallCause::PageFaults,
            false => StallCause::Task,
        };
    }
    // A throttled thread may also count as waiting for a core, so the order matters.
    [
        (delays.throttled_nanos, StallCause::CgroupThrottling),
        (delays.run_queue_nanos, StallCause::CoreWait),
        (usage.major_faults * MAJOR_FAULT_NANOS_MAX, StallCause::PageFaults),
    ]
    .into_iter()
    .find(|(explained_nanos, _)| *explained_nanos >= off_cpu_nanos / 2)
    .map_or(StallCause::Paused, |(_, cause)| cause)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use super::*;

    const MS: u64 = 1_000_000;

    #[derive(Default)]
    struct Kernel {
        usage: Cell<ThreadUsage>,
        readings: Cell<u64>,
    }

    impl ThreadProbe for Rc<Kernel> {
        fn usage(&self) -> ThreadUsage {
            self.readings.set(self.readings.get() + 1);
            self.usage.get()
        }

        fn delays(&self) -> SchedulerDelays {
            SchedulerDelays::default()
        }
    }

    fn started() -> (StallDetector, Rc<Kernel>) {
        let (detector, kernel) = (StallDetector::default(), Rc::<Kernel>::default());
        detector.start(Box::new(Rc::clone(&kernel)), Instant(0));
        (detector, kernel)
    }

    fn long_steps(detector: &StallDetector) -> Vec<LongStep> {
        let mut steps = Vec::new();
        detector.take_long_steps(|step| steps.push(step));
        steps
    }

    #[test]
    fn sleep_is_a_stall_only_beyond_its_end() {
        let (detector, _) = started();
        detector.begin_wait(Instant(0), Wait::Sleep(Some(Instant(200 * MS))));
        detector.end_step(Instant(202 * MS));
        assert_eq!(detector.take_long_steps(|step| panic!("{step:?}")), 0);
        detector.begin_wait(Instant(202 * MS), Wait::Sleep(Some(Instant(400 * MS))));
        detector.end_step(Instant(2_400 * MS));
        let [step] = long_steps(&detector)[..] else { panic!("one stall was expected") };
        assert_eq!((step.nanos, step.cause), (2_000 * MS, Some(StallCause::Paused)));
    }

    #[test]
    fn long_step_has_only_its_own_cpu_time() {
        let (detector, kernel) = started();
        let run_until = |nanos| {
            kernel.usage.set(ThreadUsage { cpu_nanos: nanos, ..ThreadUsage::default() });
            detector.end_step(Instant(nanos));
        };
        (1..=1_050).for_each(|step| run_until(step * 10_000));
        assert_eq!(kernel.readings.get(), 11, "one reading at the start, and one per millisecond");
        detector.note_task("flush", Instant(10_600_000), Instant(10_700_000));
        detector.note_task("compaction", Instant(10_700_000), Instant(12_000_000));
        run_until(12_500_000);
        run_until(13_500_000);
        let steps: Vec<_> =
            long_steps(&detector).iter().map(|it| (it.task, it.cpu_nanos, it.cause)).collect();
        assert_eq!(steps, [("compaction", Some(2 * MS), None), (EVENT_LOOP, Some(MS), None)]);
        assert_eq!(detector.tasks_since(Instant(11 * MS)), [Some("compaction"), None]);
    }
}

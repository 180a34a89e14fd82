//! [`Runtime`] of a production shard: its clock, its timers, and its two kinds of tasks.
//!
//! Invariant: foreground tasks are polled only inside the shard's loop iteration, so that what they
//! queue is submitted with its one system call; background tasks run in a glommio queue with few
//! shares, between iterations and whenever the shard is idle. Timers of both fire in the iteration;
//! a sleeping shard wakes for the first of them. The log writer and point reads are foreground
//! tasks.
//!
//! A shard that has yielded the core to background tasks gets it back after the step in which work
//! for it arrived, and when none of them is runnable: so glommio never sleeps, and the shard sleeps
//! in its own ring (`host.rs`).
//!
//! glommio's preemption timer is disabled (`PREEMPTION`): the shard's loop and every background
//! task yield by their own clocks. Without io_uring, `task_queue.rs` takes glommio's part.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, pending, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use futures_util::task::AtomicWaker;
use glommio::{Latency, LocalExecutor, LocalExecutorBuilder, Placement, Shares, TaskQueueHandle};

use super::affinity::Affinity;
use super::share::BackgroundShare;
use super::signal::Signal;
use super::task_queue::TaskQueue;
use super::uring::{Ring, RingConfig};
use super::yielding::ThreadClocks;
use super::{files, refusal, slice};
use crate::error::{Error, Result};
use crate::io_backend::{self, IoBackend};
use crate::model::timestamp::EPOCH_UNIX_MICROS;
use crate::model::{HostClocks, Instant, NodeClock, WallMicros};
use crate::runtime::{Class, Runtime};
use crate::timing::{ShardTiming, StallDetector};

/// Shares of the shard's own loop and of its background tasks in the executor.
const HOST_SHARES: usize = 1000;
const BACKGROUND_SHARES: usize = 100;
/// Never, in practice. If the preemption timer fires before glommio has run its first task, it
/// concludes that no task is runnable and sleeps although some are: a thread that is preempted
/// between the two, as on a busy host, would not wake for requests, timers or a stop.
const PREEMPTION: Duration = Duration::from_secs(1 << 30);
/// glommio's own registered buffers: unused, so as small as it allows, to save locked memory.
const GLOMMIO_IO_MEMORY: usize = 64 << 10;

/// Number and interval of attempts to lock memory that a killed process has not released.
const MEMORY_TRIES: u32 = 100;
const MEMORY_PAUSE: Duration = Duration::from_millis(50);

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// Runtime of one shard. Clones share it.
#[derive(Clone)]
pub struct ShardRuntime(Rc<Inner>);

struct Inner {
    signal: Arc<Signal>,
    woken: Arc<ForegroundWaker>,
    waker: Waker,
    /// Includes a task that is never woken. A set that has polled all its tasks wakes itself, so each poll of a lone
    /// log writer would cost another loop iteration.
    foreground: RefCell<FuturesUnordered<Task>>,
    /// The foreground tasks that have yielded in the present poll.
    yielded: RefCell<Vec<Waker>>,
    /// Started since the last poll, perhaps by a foreground task that is being polled.
    started: RefCell<Vec<Task>>,
    polling_foreground: Cell<bool>,
    timers: RefCell<Timers>,
    next_turn: Cell<Option<Instant>>,
    background: Background,
    share: BackgroundShare,
    /// Number of runnable background tasks.
    runnable: Arc<AtomicUsize>,
    /// Wakes the shard's loop, while background tasks have its core.
    waiting: Cell<Option<Waker>>,
    ring: Ring,
    seed: u64,
    /// Shared by the node's shards.
    clock: Option<Arc<NodeClock>>,
    timing: Rc<ShardTiming>,
}

/// Where background tasks run.
enum Background {
    Glommio(TaskQueueHandle),
    Plain(Rc<TaskQueue>),
}

impl Background {
    /// A new queue in the glommio executor of the calling thread.
    fn in_glommio() -> Background {
        let shares = Shares::Static(BACKGROUND_SHARES);
        let executor = glommio::executor();
        Background::Glommio(executor.create_task_queue(shares, Latency::NotImportant, "background"))
    }
}

/// Wakes one background task, and counts it as runnable.
#[derive(Debug)]
struct BackgroundWaker {
    signal: Arc<Signal>,
    runnable: Arc<AtomicUsize>,
    /// Already counted, or ended.
    is_counted: AtomicBool,
    task: AtomicWaker,
}

impl BackgroundWaker {
    /// The task runs; later wake-ups count again.
    fn begin_step(&self) {
        if self.is_counted.swap(false, Ordering::AcqRel) {
            self.runnable.fetch_sub(1, Ordering::AcqRel);
        }
    }

    /// The task has ended; later wake-ups are ignored.
    fn end(&self) {
        if self.is_counted.swap(true, Ordering::AcqRel) {
            self.runnable.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

impl Wake for BackgroundWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_counted.swap(true, Ordering::AcqRel) {
            self.runnable.fetch_add(1, Ordering::AcqRel);
        }
        self.task.wake();
        self.signal.wake_from_elsewhere();
    }
}

/// Wakes the set of foreground tasks: sets a flag, and requests a loop iteration of the shard.
#[derive(Debug)]
struct ForegroundWaker {
    signal: Arc<Signal>,
    woken: AtomicBool,
}

impl Wake for ForegroundWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // Released to, and acquired by, the swap in `poll_foreground`.
        self.woken.store(true, Ordering::Release);
        self.signal.wake();
    }
}

#[derive(Default)]
struct Timers {
    queue: BTreeMap<(Instant, u64), Waker>,
    next: u64,
}

impl ShardRuntime {
    /// The runtime of the calling thread, which must be inside a glommio executor.
    #[must_use]
    pub fn new(ring: &Ring, seed: u64) -> ShardRuntime {
        ShardRuntime::with_parts(ring, seed, None, Background::in_glommio())
    }

    fn with_parts(
        ring: &Ring,
        seed: u64,
        clock: Option<Arc<NodeClock>>,
        background: Background,
    ) -> ShardRuntime {
        let signal = Arc::clone(ring.signal());
        let woken =
            Arc::new(ForegroundWaker { signal: Arc::clone(&signal), woken: AtomicBool::new(true) });
        ShardRuntime(Rc::new(Inner {
            signal,
            waker: Waker::from(Arc::clone(&woken)),
            woken,
            foreground: RefCell::new([Box::pin(pending()) as Task].into_iter().collect()),
            yielded: RefCell::default(),
            started: RefCell::default(),
            polling_foreground: Cell::new(false),
            timers: RefCell::default(),
            next_turn: Cell::new(None),
            background,
            share: BackgroundShare::default(),
            runnable: Arc::default(),
            waiting: Cell::default(),
            ring: ring.clone(),
            seed,
            clock,
            timing: Rc::default(),
        }))
    }

    /// The stall detector of this thread.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn stalls(&self) -> &StallDetector {
        &self.0.timing.stalls
    }

    /// Polls the foreground tasks that were woken. Returns whether there were any.
    #[inline]
    pub fn poll_foreground(&self) -> bool {
        let inner = &*self.0;
        let any = inner.woken.woken.load(Ordering::Relaxed) || !inner.started.borrow().is_empty();
        if any {
            self.poll_woken();
        }
        any
    }

    fn poll_woken(&self) {
        let inner = &*self.0;
        inner.woken.woken.swap(false, Ordering::Acquire);
        inner.polling_foreground.set(true);
        let mut tasks = inner.foreground.borrow_mut();
        let mut context = Context::from_waker(&inner.waker);
        loop {
            tasks.extend(inner.started.borrow_mut().drain(..));
            while let Poll::Ready(Some(())) = tasks.poll_next_unpin(&mut context) {}
            if inner.started.borrow().is_empty() {
                break;
            }
        }
        inner.polling_foreground.set(false);
        inner.yielded.borrow_mut().drain(..).for_each(Waker::wake);
    }

    /// Wakes every timer that is due.
    #[inline]
    pub(crate) fn fire(&self, now: Instant) {
        loop {
            let mut timers = self.0.timers.borrow_mut();
            let Some(first) = timers.queue.first_entry().filter(|first| first.key().0 <= now)
            else {
                return;
            };
            let waker = first.remove();
            drop(timers);
            waker.wake();
        }
    }

    /// When the next timer is due, or the next loop iteration is requested.
    pub(crate) fn next_wake_up(&self) -> Option<Instant> {
        let timer = self.0.timers.borrow().queue.first_key_value().map(|(&(at, _), _)| at);
        match (timer, self.0.next_turn.get()) {
            (Some(timer), Some(turn)) => Some(timer.min(turn)),
            (timer, turn) => timer.or(turn),
        }
    }

    /// Sets when the shard's own code needs its next loop iteration at the latest.
    #[inline]
    pub(crate) fn set_next_turn(&self, at: Option<Instant>) {
        self.0.next_turn.set(at);
    }

    /// A waker that requests a loop iteration, also when the shard sleeps: for futures that the
    /// loop itself polls.
    #[must_use]
    pub fn waker(&self) -> &Waker {
        &self.0.waker
    }

    #[inline]
    pub(crate) fn has_background_work(&self) -> bool {
        self.0.runnable.load(Ordering::Acquire) > 0
    }

    /// Yields the core to background tasks until there is work for the shard, or none of them is
    /// runnable. At least one must be runnable, because the last of them returns the core.
    pub(crate) async fn yield_to_background(&self) {
        self.0.share.renew();
        let mut given = false;
        poll_fn(|context| {
            let waker = (!given).then(|| context.waker().clone());
            self.0.waiting.set(waker);
            match std::mem::replace(&mut given, true) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }

    /// Suspends a foreground task until the next [`ShardRuntime::poll_foreground`].
    async fn yield_foreground(&self) {
        let mut has_yielded = false;
        poll_fn(|context| {
            if std::mem::replace(&mut has_yielded, true) {
                return Poll::Ready(());
            }
            self.0.yielded.borrow_mut().push(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Lets the other side run: the background tasks if the shard's loop calls it, and otherwise the loop.
    pub(crate) async fn yield_queue(&self) {
        self.0.share.renew();
        match self.0.background {
            Background::Glommio(_) => glommio::executor().yield_task_queue_now().await,
            Background::Plain(_) => YieldOnce(false).await,
        }
    }

    /// Called after a step of a background task: if the shard waits for the core and should have
    /// it, wakes it and lets its queue run first.
    fn give_back(&self) {
        let inner = &*self.0;
        let Some(waker) = inner.waiting.take() else { return };
        let now = self.now();
        let is_due = || self.next_wake_up().is_some_and(|at| at <= now);
        if self.has_background_work() && !inner.ring.is_ready() && !is_due() {
            self.stalls().end_step(now);
            inner.share.renew();
            return inner.waiting.set(Some(waker));
        }
        waker.wake();
        if matches!(inner.background, Background::Plain(_)) {
            return;
        }
        let executor = glommio::executor();
        // Polled once for its effect, which marks the running queue; its wake-up is not needed,
        // because the task may be waiting for something else.
        let mut context = Context::from_waker(Waker::noop());
        let _ = std::pin::pin!(executor.yield_task_queue_now()).poll(&mut context);
    }

    /// Drops the remaining foreground tasks, and with them what they hold. For the end of a shard's
    /// thread.
    pub fn shut_down(&self) {
        let started = self.0.started.take();
        let foreground = self.0.foreground.take();
        drop((started, foreground));
    }
}

impl Runtime for ShardRuntime {
    #[inline]
    fn now(&self) -> Instant {
        monotonic()
    }

    #[inline]
    fn wall(&self) -> WallMicros {
        match &self.0.clock {
            Some(node) => node.wall_at(clock(libc::CLOCK_BOOTTIME) / 1000),
            None => host_wall(),
        }
    }

    fn host_clocks(&self) -> HostClocks {
        host_clocks()
    }

    fn node_clock(&self) -> Option<&NodeClock> {
        self.0.clock.as_deref()
    }

    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()> + 'static {
        Sleep { runtime: self.clone(), deadline, key: None }
    }

    fn yield_now(&self) -> impl Future<Output = ()> + 'static {
        let runtime = self.clone();
        async move {
            if runtime.0.polling_foreground.get() {
                runtime.yield_foreground().await;
            } else {
                runtime.yield_queue().await;
            }
        }
    }

    fn spawn(&self, class: Class, task: impl Future<Output = ()> + 'static) {
        match class {
            Class::Foreground => {
                self.0.started.borrow_mut().push(Box::pin(task));
                self.0.signal.wake();
            }
            Class::Background => {
                let waker = Arc::new(BackgroundWaker {
                    signal: Arc::clone(&self.0.signal),
                    runnable: Arc::clone(&self.0.runnable),
                    is_counted: AtomicBool::new(true),
                    task: AtomicWaker::new(),
                });
                self.0.runnable.fetch_add(1, Ordering::AcqRel);
                let task_waker = Waker::from(Arc::clone(&waker));
                let mut task = Box::pin(task);
                let runtime = self.clone();
                let stepped = poll_fn(move |context| {
                    waker.task.register(context.waker());
                    let step = || {
                        waker.begin_step();
                        task.as_mut().poll(&mut Context::from_waker(&task_waker))
                    };
                    let Some(polled) = runtime.0.share.run(&runtime, context.waker(), step) else {
                        return Poll::Pending;
                    };
                    if polled.is_ready() {
                        waker.end();
                    }
                    runtime.give_back();
                    polled
                });
                match &self.0.background {
                    Background::Glommio(queue) => {
                        glommio::spawn_local_into(stepped, *queue)
                            .expect("the queue lives as long as the runtime")
                            .detach();
                    }
                    Background::Plain(queue) => queue.spawn(stepped),
                }
            }
        }
    }

    fn seed(&self) -> u64 {
        self.0.seed
    }

    #[inline]
    fn timing(&self) -> Option<&Rc<ShardTiming>> {
        Some(&self.0.timing)
    }
}

/// The clock of [`Runtime::now`].
#[inline]
pub(super) fn monotonic() -> Instant {
    Instant(clock(libc::CLOCK_MONOTONIC))
}

/// That clock and the CPU time of the calling thread. Costs a system call.
pub(super) fn thread_clocks() -> ThreadClocks {
    ThreadClocks { now: monotonic(), cpu_nanos: clock(libc::CLOCK_THREAD_CPUTIME_ID) }
}

fn host_wall() -> WallMicros {
    WallMicros((clock(libc::CLOCK_REALTIME) / 1000).saturating_sub(EPOCH_UNIX_MICROS))
}

/// Longest time between the readings of two clocks that are compared, in microseconds, and the
/// number of attempts to get a closer pair: the thread may be preempted or stopped in between.
const BETWEEN_US_MAX: u64 = 100;
const READINGS_MAX: u32 = 8;

/// The host's clocks, read so close together that they can be compared.
#[must_use]
pub fn host_clocks() -> HostClocks {
    let steady = || clock(libc::CLOCK_BOOTTIME) / 1000;
    let mut best = (u64::MAX, HostClocks::default());
    for _ in 0..READINGS_MAX {
        let (before, wall, after) = (steady(), host_wall(), steady());
        let between = after.saturating_sub(before);
        if between < best.0 {
            best = (between, HostClocks { steady_us: before + between / 2, wall });
        }
        if between <= BETWEEN_US_MAX {
            break;
        }
    }
    best.1
}

/// Nanoseconds on one of the system's clocks.
#[inline]
fn clock(which: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a writable timespec that outlives the call. All clocks used here always exist.
    unsafe { libc::clock_gettime(which, &raw mut time) };
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    seconds * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap_or(0)
}

struct YieldOnce(bool);

impl Future for YieldOnce {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if std::mem::replace(&mut self.0, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

struct Sleep {
    runtime: ShardRuntime,
    deadline: Instant,
    key: Option<(Instant, u64)>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // A timer that has not fired needs no clock: its task is polled for other events far more often.
        if let Some(key) = &self.key
            && let Some(waker) = self.runtime.0.timers.borrow_mut().queue.get_mut(key)
        {
            waker.clone_from(context.waker());
            return Poll::Pending;
        }
        let runtime = self.runtime.clone();
        if runtime.now() >= self.deadline {
            return Poll::Ready(());
        }
        let key = self.key.unwrap_or_else(|| {
            let mut timers = runtime.0.timers.borrow_mut();
            timers.next += 1;
            (self.deadline, timers.next)
        });
        self.key = Some(key);
        runtime.0.timers.borrow_mut().queue.insert(key, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            let waker = self.runtime.0.timers.borrow_mut().queue.remove(&key);
            drop(waker);
        }
    }
}

/// Where a shard's thread runs.
#[derive(Clone, Debug, Default)]
pub struct ThreadOptions {
    /// Core to pin it to; `None` leaves it to the kernel.
    pub core: Option<usize>,
    /// Name of the thread.
    pub name: String,
    /// Sizes of the shard's ring.
    pub ring: RingConfig,
    /// Seed of [`Runtime::seed`].
    pub seed: u64,
    /// The wall clock shared by the node's shards; `None`: the host's clock, uncorrected.
    pub clock: Option<Arc<NodeClock>>,
}

/// Starts a thread with an executor, a ring and a runtime, and runs `main` in it to completion.
/// `main` opens its shard under [`super::drive`] and then serves under [`super::host()`].
///
/// # Errors
/// `Io` when the thread cannot start; the join handle returns `Io` when the system refuses a ring and
/// [the mode](io_backend) requires one, with the rule that refused it and how to allow it.
pub fn start_shard<F, G, T>(
    options: ThreadOptions,
    main: G,
) -> Result<thread::JoinHandle<std::result::Result<T, String>>>
where
    G: FnOnce(Ring, ShardRuntime) -> F + Send + 'static,
    F: Future<Output = T> + 'static,
    T: Send + 'static,
{
    thread::Builder::new()
        .name(options.name.clone())
        .spawn(move || run(&options, main).map_err(|error| error.to_string()))
        .map_err(|source| Error::io("start a thread", "shard", source))
}

/// Determines the back end of the process before any shard starts.
///
/// # Errors
/// `Io` that explains the refusal, if the selected mode requires io_uring and the system refuses it.
pub fn probe_backend() -> Result<IoBackend> {
    let smallest = RingConfig { submission_entries: 1, completion_entries: 2 };
    io_backend::try_uring(|| probe_uring(smallest)).map(|_| IoBackend::current())
}

fn run<F, G, T>(options: &ThreadOptions, main: G) -> Result<T>
where
    G: FnOnce(Ring, ShardRuntime) -> F + 'static,
    F: Future<Output = T> + 'static,
    T: 'static,
{
    slice::shorten();
    let serve = |ring: Ring, background| {
        let runtime =
            ShardRuntime::with_parts(&ring, options.seed, options.clock.clone(), background);
        async move {
            let output = main(ring.clone(), runtime.clone()).await;
            runtime.shut_down();
            ring.drain();
            output
        }
    };
    let Some((ring, executor)) = io_backend::try_uring(|| set_up_uring(options))? else {
        // Created before the thread is pinned, so that its I/O threads may use other cores.
        let ring = Ring::with_threads()?;
        if let Some(core) = options.core {
            let pinned = Affinity::of(core).and_then(|cores| cores.apply());
            pinned.map_err(|source| Error::io("pin a shard to core", core.to_string(), source))?;
        }
        let queue = Rc::new(TaskQueue::new());
        let served = serve(ring, Background::Plain(Rc::clone(&queue)));
        return Ok(queue.run((HOST_SHARES / BACKGROUND_SHARES) as u64, served));
    };
    executor.run(async move {
        let queue = glommio::executor().create_task_queue(
            Shares::Static(HOST_SHARES),
            Latency::NotImportant,
            "shard",
        );
        let served = glommio::spawn_local_into(serve(ring, Background::in_glommio()), queue);
        Ok(served.expect("the queue was just made").await)
    })
}

fn set_up_uring(options: &ThreadOptions) -> Result<(Ring, LocalExecutor)> {
    let ring = probe_uring(options.ring)?;
    let placement = options.core.map_or(Placement::Unbound, Placement::Fixed);
    let executor = retry_on_memlock_limit(memory_tries(), MEMORY_PAUSE, || {
        LocalExecutorBuilder::new(placement.clone())
            .name(&options.name)
            .io_memory(GLOMMIO_IO_MEMORY)
            .preempt_timer(PREEMPTION)
            .make()
            .map_err(|error| refused(&error))
    })?;
    Ok((ring, executor))
}

/// Creates a ring of the kernel, if glommio can then create its own. This error explains a refusal better than
/// glommio's.
fn probe_uring(config: RingConfig) -> Result<Ring> {
    let ring = retry_on_memlock_limit(memory_tries(), MEMORY_PAUSE, || Ring::with_uring(config))?;
    match refusal::is_memlock_too_small() {
        true => Err(refusal::error(&std::io::Error::from_raw_os_error(libc::ENOMEM))),
        false => Ok(ring),
    }
}

/// Waiting does not help if the limit is too small for any ring.
fn memory_tries() -> u32 {
    if refusal::is_memlock_too_small() { 0 } else { MEMORY_TRIES }
}

/// Retries for a while when too little memory may be locked: the kernel tears down the rings of a
/// killed process after it has exited, and only then releases their locked memory, so a node that
/// is restarted immediately may find it still in use.
fn retry_on_memlock_limit<T>(
    tries: u32,
    pause: Duration,
    mut make: impl FnMut() -> Result<T>,
) -> Result<T> {
    let is_short = |error: &Error| matches!(error, Error::Io { source, .. } if source.kind() == std::io::ErrorKind::OutOfMemory);
    for _ in 0..tries {
        match make() {
            Err(error) if is_short(&error) => {}
            other => return other,
        }
        wait(pause);
    }
    make()
}

#[expect(clippy::disallowed_methods, reason = "the shard's loop has not begun")]
fn wait(time: Duration) {
    thread::sleep(time);
}

/// Extracts the kernel's refusal from glommio's error. [`probe_uring`] has already checked the limit of locked memory,
/// which glommio reports without an error number.
fn refused<T>(error: &glommio::GlommioError<T>) -> Error {
    match error.raw_os_error() {
        Some(errno) => refusal::error(&std::io::Error::from_raw_os_error(errno)),
        None => {
            Error::io("start an executor", files::HERE, std::io::Error::other(error.to_string()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn startup_waits_for_memory_locked_by_a_killed_process() {
        let mut tries = 0;
        let mut make = |last: u32, errno: i32| {
            tries += 1;
            let refused = std::io::Error::from_raw_os_error(errno);
            if tries < last { Err(refusal::error(&refused)) } else { Ok(tries) }
        };
        assert_eq!(
            retry_on_memlock_limit(MEMORY_TRIES, Duration::ZERO, || make(20, libc::ENOMEM))
                .unwrap(),
            20
        );
        assert!(
            retry_on_memlock_limit(MEMORY_TRIES, Duration::ZERO, || make(30, libc::EPERM)).is_err()
        );
        assert_eq!(tries, 21, "what time does not mend is not tried again");
    }
}

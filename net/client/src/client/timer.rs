//! The client's clock and its one timer thread: waits for back-off, ticks for deadlines.
//!
//! Invariant: the thread sleeps without waking while nothing waits for it, and ends when its
//! `Timer` is dropped. Futures of the client need no runtime because this thread wakes them. A
//! waker that panics does not end the thread.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use annulus_model::Instant;
use futures_channel::oneshot;

use super::c_library::boot_nanos;
use super::threads::{self, contain_panic};
use crate::lease::Clocks;

/// How late a deadline may be noticed.
const TICK: Duration = Duration::from_millis(5);
/// Alarms are rounded up to a multiple of this, in nanoseconds, so that the thread wakes once for many.
const ALARM_STEP: u64 = 1_000_000;
/// Waits that may remain after their futures were dropped, besides one for each live wait.
const ABANDONED_WAITS_MAX: usize = 4096;

/// Monotonic time since the timer was started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    start: std::time::Instant,
}

impl Clock {
    pub(crate) fn start() -> Clock {
        Clock { start: read_clock() }
    }

    pub(crate) fn now(&self) -> Instant {
        let nanos = read_clock().duration_since(self.start).as_nanos();
        Instant(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    pub(crate) fn after(&self, wait: Duration) -> Instant {
        self.now().after_nanos(nanos_of(wait))
    }

    /// This clock, and one that continues while the host is suspended.
    pub(crate) fn both(&self) -> Clocks {
        Clocks { monotonic: self.now(), boot: Instant(boot_nanos().unwrap_or_else(wall_nanos)) }
    }
}

pub(super) fn nanos_of(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// The highest reading of the wall clock so far, so that a step back cannot revive a lease.
#[expect(clippy::disallowed_methods, reason = "the client is a driver: here it reads the clock")]
fn wall_nanos() -> u64 {
    static HIGHEST: AtomicU64 = AtomicU64::new(0);
    let now =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, nanos_of);
    HIGHEST.fetch_max(now, Ordering::SeqCst).max(now)
}

#[expect(clippy::disallowed_methods, reason = "the client is a driver: here it reads the clock")]
fn read_clock() -> std::time::Instant {
    std::time::Instant::now()
}

/// Something with deadlines.
pub(crate) trait Ticked: Send + Sync {
    /// Handles what is due. Returns whether anything still waits.
    fn tick(&self, now: Instant) -> bool;
}

/// Handle of the timer thread.
#[derive(Clone)]
pub(crate) struct Timer {
    shared: Arc<Shared>,
    pub(crate) clock: Clock,
    /// The last handle stops the thread.
    _stop: Arc<Stop>,
}

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    waits: BTreeMap<(Instant, u64), oneshot::Sender<()>>,
    next: u64,
    /// The number of waits at which the abandoned ones are removed.
    purge_at: usize,
    /// Ticked until they are dropped.
    ticked: Vec<Weak<dyn Ticked>>,
    /// Ticked until nothing of theirs waits.
    busy: Vec<Weak<dyn Ticked>>,
    /// The thread ticks; otherwise it sleeps until notified.
    ticking: bool,
    /// When it starts to tick without being notified.
    tick_at: Option<Instant>,
    stop: bool,
}

struct Stop(Arc<Shared>);

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.lock().stop = true;
        self.0.changed.notify_all();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Timer {
    pub(crate) fn start() -> std::io::Result<Timer> {
        let shared = Arc::new(Shared { state: Mutex::default(), changed: Condvar::new() });
        let clock = Clock::start();
        let thread = Arc::clone(&shared);
        let timer = Timer { _stop: Arc::new(Stop(Arc::clone(&shared))), shared, clock };
        threads::start("annulus-timer", move || run(&thread, clock))?;
        Ok(timer)
    }

    /// Completes at `when`, or when the timer is dropped.
    pub(crate) fn wait_until(&self, when: Instant) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.shared.lock();
        let key = (when, state.next);
        state.next += 1;
        if state.waits.len() >= state.purge_at {
            state.waits.retain(|_, sender| !sender.is_canceled());
            state.purge_at = 2 * state.waits.len() + ABANDONED_WAITS_MAX;
        }
        state.waits.insert(key, sender);
        if state.waits.keys().next() == Some(&key) {
            self.shared.changed.notify_all();
        }
        receiver
    }

    /// Completes at `when` or shortly after: cheaper than [`Timer::wait_until`] for waits that
    /// mostly end earlier.
    pub(crate) fn alarm(&self, when: Instant) -> oneshot::Receiver<()> {
        self.wait_until(Instant(when.0.div_ceil(ALARM_STEP).saturating_mul(ALARM_STEP)))
    }

    /// Makes sure that the thread ticks at that time.
    pub(crate) fn tick_at(&self, when: Instant) {
        let mut state = self.shared.lock();
        if state.tick_at.is_none_or(|at| when < at) {
            state.tick_at = Some(when);
            self.shared.changed.notify_all();
        }
    }

    /// Ticks this object until it is dropped.
    pub(crate) fn register(&self, ticked: Weak<dyn Ticked>) {
        self.shared.lock().ticked.push(ticked);
    }

    /// Ticks this object until its tick returns false.
    pub(crate) fn tick_until_idle(&self, ticked: Weak<dyn Ticked>) {
        let mut state = self.shared.lock();
        state.busy.push(ticked);
        self.start_ticking(state);
    }

    /// Makes sure that the thread ticks.
    pub(crate) fn wake(&self) {
        self.start_ticking(self.shared.lock());
    }

    fn start_ticking(&self, mut state: MutexGuard<'_, State>) {
        if !std::mem::replace(&mut state.ticking, true) {
            drop(state);
            self.shared.changed.notify_all();
        }
    }
}

fn run(shared: &Shared, clock: Clock) {
    let mut due = Vec::new();
    let mut state = shared.lock();
    while !state.stop {
        let now = clock.now();
        while let Some(entry) = state.waits.first_entry()
            && entry.key().0 <= now
        {
            due.push(entry.remove());
        }
        if !due.is_empty() {
            // Outside the lock, because a woken task may start its next wait at once.
            drop(state);
            for sender in due.drain(..) {
                // The receiver may have been dropped.
                contain_panic(|| sender.send(()));
            }
            state = shared.lock();
        }
        if state.tick_at.is_some_and(|at| at <= now) {
            state.tick_at = None;
            state.ticking = true;
        }
        if state.ticking {
            let ticked: Vec<_> = state.ticked.iter().filter_map(Weak::upgrade).collect();
            state.ticked.retain(|weak| weak.strong_count() > 0);
            state.ticking = false;
            let mut busy = std::mem::take(&mut state.busy);
            drop(state);
            // A tick that panicked may have left work, so it is repeated.
            let tick = |it: Arc<dyn Ticked>| contain_panic(move || it.tick(now)).unwrap_or(true);
            busy.retain(|weak| weak.upgrade().is_some_and(tick));
            // A wait that starts during this sets `ticking` again.
            let mut waiting = !busy.is_empty();
            for ticked in ticked {
                waiting |= tick(ticked);
            }
            state = shared.lock();
            busy.append(&mut state.busy);
            state.busy = busy;
            state.ticking |= waiting;
        }
        let next_wait = state.waits.keys().next().map(|&(when, _)| when);
        let next = next_wait.into_iter().chain(state.tick_at).min();
        let until_next = next.map(|when| Duration::from_nanos(when.nanos_since(clock.now())));
        let wait = if state.ticking {
            Some(until_next.map_or(TICK, |wait| wait.min(TICK)))
        } else {
            until_next
        };
        state = match wait {
            _ if state.stop => state,
            Some(wait) => {
                shared.changed.wait_timeout(state, wait).unwrap_or_else(PoisonError::into_inner).0
            }
            None => shared.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
        };
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Wake, Waker};

    use super::*;
    use crate::client::block_on;
    use crate::client::tests::failover::until;

    #[test]
    fn abandoned_waits_do_not_accumulate() {
        let timer = Timer::start().unwrap();
        let late = timer.clock.after(Duration::from_secs(3600));
        (0..3 * ABANDONED_WAITS_MAX).for_each(|_| drop(timer.wait_until(late)));
        assert!(timer.shared.lock().waits.len() <= ABANDONED_WAITS_MAX);
    }

    #[test]
    fn both_clocks_advance_together() {
        let timer = Timer::start().unwrap();
        let first = timer.clock.both();
        block_on(timer.wait_until(timer.clock.after(Duration::from_millis(20)))).unwrap();
        let boot_nanos = timer.clock.both().boot.nanos_since(first.boot);
        assert!(boot_nanos >= 19_000_000);
        assert!(boot_nanos <= timer.clock.now().nanos_since(first.monotonic) + 1_000_000);
    }

    #[test]
    fn timers_fire_in_deadline_order() {
        let timer = Timer::start().unwrap();
        let late = timer.wait_until(timer.clock.after(Duration::from_millis(20)));
        let soon = timer.wait_until(timer.clock.after(Duration::from_millis(1)));
        let start = timer.clock.now();
        block_on(soon).unwrap();
        block_on(late).unwrap();
        assert!(timer.clock.now().nanos_since(start) >= 18_000_000);
    }

    #[test]
    fn timer_starts_on_schedule_and_never_fires_early() {
        struct TickSender(Mutex<Option<oneshot::Sender<Instant>>>);
        impl Ticked for TickSender {
            fn tick(&self, now: Instant) -> bool {
                // Further ticks do nothing.
                let _ = self.0.lock().unwrap().take().map(|sender| sender.send(now));
                false
            }
        }
        let timer = Timer::start().unwrap();
        let (sender, receiver) = oneshot::channel();
        let sender = Arc::new(TickSender(Mutex::new(Some(sender))));
        let weak = Arc::downgrade(&sender);
        timer.register(weak);
        let when = timer.clock.after(Duration::from_millis(3));
        timer.tick_at(timer.clock.after(Duration::from_secs(3600)));
        timer.tick_at(when);
        assert!(block_on(receiver).unwrap() >= when);
        let when = timer.clock.after(Duration::from_micros(1_300));
        block_on(timer.alarm(when)).unwrap();
        assert!(timer.clock.now() >= when);
    }

    #[test]
    fn timer_survives_panics_in_wakers_and_ticks() {
        struct Panicking;
        impl Wake for Panicking {
            fn wake(self: Arc<Self>) {
                panic!("in a waker");
            }
        }
        impl Ticked for Panicking {
            fn tick(&self, _now: Instant) -> bool {
                panic!("in a tick");
            }
        }
        let (timer, panicking) = (Timer::start().unwrap(), Arc::new(Panicking));
        let waker = Waker::from(Arc::clone(&panicking));
        let (sender, mut receiver) = oneshot::channel();
        assert!(Pin::new(&mut receiver).poll(&mut Context::from_waker(&waker)).is_pending());
        timer.shared.lock().waits.insert((Instant(0), u64::MAX), sender);
        timer.tick_until_idle(Arc::<Panicking>::downgrade(&panicking));
        // The second wait begins after the first tick.
        for _ in 0..2 {
            let mut wait = timer.wait_until(timer.clock.now());
            until("the timer fires", || wait.try_recv() == Ok(Some(())));
        }
    }

    #[test]
    fn dropping_the_timer_releases_its_waiters() {
        let timer = Timer::start().unwrap();
        let wait = timer.wait_until(timer.clock.after(Duration::from_secs(3600)));
        drop(timer);
        assert!(block_on(wait).is_err());
    }
}

//! The event loop of a shard: iterate, spin briefly, sleep.
//!
//! Invariant: each iteration submits and reaps with at most one system call, and everything queued,
//! woken or sent before the shard sleeps is noticed before it does (`signal.rs`). An idle shard
//! sleeps in its own ring until a completion, a message, or its first timer; the executor gets the
//! thread while a background task is runnable, and never sleeps itself.
//!
//! At light load, a wake-up costs one system call: the iteration that does the work is followed by one that finds no
//! more, and the call that sleeps submits what both have queued.
//!
//! Sleeping in the executor, which could wait for the ring's eventfd, would cost eight more system
//! calls per sleep, and the signal may be late. Linux defers it where it would be one wake-up
//! inside another (`io_uring/eventfd.c`); on 6.18 a lone message of another node was noticed 2 to
//! 10 ms after its arrival.
//!
//! A sleep costs a lone request some 20 us, so the shard spins first, but only where spinning has
//! recently paid off (`spin.rs`). While the disk is busy with durable writes or many reads it does not
//! spin: a lone durable put then takes as long at half the CPU, and is disturbed less by other threads. Nor
//! does it spin while many clients are active: with 50 connections a request then takes 7 to 9 % less CPU
//! time, at the same rate and latency. A log write in flight needs the core for the kernel's worker, so a
//! shard that keeps the core yields it (`yielding.rs`).

use std::future::Future;
use std::hint;
use std::task::{Context, Poll};

use super::executor::{ShardRuntime, thread_clocks};
use super::spin::{SpinPolicy, Waited};
use super::uring::{Completion, Ring};
use super::yielding::YieldPolicy;
use crate::io_backend::IoBackend;
use crate::model::Instant;
use crate::runtime::Runtime;
use crate::timing::Wait;

/// Result of one iteration of the shard's own code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// There was work; there may be more immediately.
    Busy,
    /// Nothing to do until a completion, a wake-up, or a timer.
    Idle,
    /// As `Idle`, and the next iteration is due at that time at the latest.
    IdleUntil(Instant),
    /// The shard has finished.
    Stop,
}

/// How the loop shares its core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostOptions {
    /// Longest spin before a sleep, in microseconds. 50 by default; 0 on hosts with shared cores.
    /// The shard does not spin while that does not pay off.
    pub spin_us: u64,
    /// Longest time between two runs of the executor's other tasks, in microseconds.
    pub slice_us: u64,
}

impl Default for HostOptions {
    fn default() -> HostOptions {
        HostOptions { spin_us: 50, slice_us: 200 }
    }
}

/// Network completions between two waits from which on the shard does not spin: many clients are connected, so
/// that their requests wait for each other and not for the wake-up.
const CROWD_MIN: usize = 16;
/// File operations in flight from which on the shard does not spin: each sleep ends with several.
const SLEEP_OPERATIONS_MIN: usize = 8;

/// Runs a shard until `turn` returns `Stop`. Each iteration reaps completions, fires timers, polls
/// the foreground tasks, calls `turn` with the time and the network's completions, and polls the
/// foreground tasks again for what `turn` woke; the next iteration or the sleep submits what all of them queued.
/// Completions and timers cause no further iteration, because `turn` runs after them.
pub async fn host(
    ring: &Ring,
    runtime: &ShardRuntime,
    options: HostOptions,
    mut turn: impl FnMut(Instant, &[Completion]) -> Turn,
) {
    let mut completions = Vec::with_capacity(1024);
    // Without io_uring, a spin consists of system calls, and takes the core from the I/O threads.
    let spin_us = if ring.backend() == IoBackend::Uring { options.spin_us } else { 0 };
    let mut spin = SpinPolicy::new(spin_us * 1000);
    let slice = options.slice_us * 1000;
    let mut slice_start = runtime.now();
    // Since the last wait.
    let mut received = 0;
    let mut yields = YieldPolicy::default();
    let (mut has_waited, mut submits) = (false, true);
    loop {
        completions.clear();
        if submits {
            ring.turn(&mut completions);
        }
        received += completions.len();
        let now = runtime.now();
        runtime.stalls().end_step(now);
        let may_yield = yields.begin_iteration(now);
        runtime.fire(now);
        // This iteration serves the wake-ups so far, including those of the completions and timers above.
        ring.signal().clear();
        runtime.poll_foreground();
        let mut busy = false;
        match turn(now, &completions) {
            Turn::Busy => busy = true,
            Turn::Idle => runtime.set_next_turn(None),
            Turn::IdleUntil(at) => runtime.set_next_turn(Some(at)),
            Turn::Stop => break,
        }
        busy |= runtime.poll_foreground();
        let sleep_submits = ring.may_submit_in_sleep()
            && !runtime.has_background_work()
            && !would_spin(ring, &spin, received);
        // Only once after a wait, so that work which takes several iterations does not hold back its output.
        submits = !(std::mem::take(&mut has_waited) && sleep_submits);
        let is_ready = if sleep_submits { ring.signal().is_pending() } else { ring.is_ready() };
        if busy || is_ready {
            if ring.log_writes_in_flight() && may_yield && yields.check(thread_clocks()) {
                // The disk and the other nodes can work meanwhile.
                ring.submit();
                yield_core();
                yields.note_yield(runtime.now());
            }
            if runtime.has_background_work() && now.nanos_since(slice_start) > slice {
                ring.submit();
                runtime.yield_queue().await;
                slice_start = runtime.now();
            }
        } else if runtime.has_background_work() {
            // Idle time goes to background tasks first.
            runtime.yield_to_background().await;
            slice_start = runtime.now();
        } else {
            match spin_us {
                0 => _ = sleep(ring, runtime),
                _ => idle(ring, runtime, &mut spin, received),
            }
            (received, has_waited, submits) = (0, true, true);
            yields.note_wait();
        }
    }
    runtime.set_next_turn(None);
    ring.submit();
}

/// Whether the disk is so busy that the shard never spins. Spinning would take the core from the kernel's own part of a
/// durable write, and with many operations in flight the sleep is short.
#[inline]
fn is_disk_busy(ring: &Ring) -> bool {
    ring.log_writes_in_flight() || ring.in_flight().0 >= SLEEP_OPERATIONS_MIN
}

/// Whether [`idle`] would spin.
#[inline]
fn would_spin(ring: &Ring, spin: &SpinPolicy, received: usize) -> bool {
    !is_disk_busy(ring) && received < CROWD_MIN && spin.would_spin(ring.in_flight().0 > 0)
}

/// Waits for the next work: spins where that has paid off, then sleeps.
///
/// `received`: network completions since the last wait.
fn idle(ring: &Ring, runtime: &ShardRuntime, spin: &mut SpinPolicy, received: usize) {
    if is_disk_busy(ring) {
        sleep(ring, runtime);
        return;
    }
    let budget = spin.begin(ring.in_flight().0 > 0);
    let waited = if budget == 0 || received >= CROWD_MIN {
        let before = sleep(ring, runtime);
        Waited::Slept(runtime.now().nanos_since(before))
    } else if spin_until_ready(ring, runtime, budget) {
        Waited::SpinHit
    } else {
        sleep(ring, runtime);
        Waited::SpinMissed
    };
    spin.end(waited);
}

/// Sleeps until there is work or a timer is due. Returns when the sleep began.
fn sleep(ring: &Ring, runtime: &ShardRuntime) -> Instant {
    let (before, wake_up) = (runtime.now(), runtime.next_wake_up());
    runtime.stalls().begin_wait(before, Wait::Sleep(wake_up));
    ring.sleep(wake_up.map(|at| at.nanos_since(before)));
    before
}

/// Runs `future` to completion together with the ring, where no [`host`] loop runs: at start, at
/// shutdown, in tools and tests. Network completions are dropped, so no sockets may be open on this
/// ring.
pub async fn drive<T>(ring: &Ring, runtime: &ShardRuntime, future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    let mut output = None;
    let mut context = Context::from_waker(runtime.waker());
    host(ring, runtime, HostOptions::default(), |_, _| match future.as_mut().poll(&mut context) {
        Poll::Ready(value) => {
            output = Some(value);
            Turn::Stop
        }
        Poll::Pending => Turn::Idle,
    })
    .await;
    output.expect("the loop stops when the future is ready")
}

/// Yields the core once to other threads.
fn yield_core() {
    // SAFETY: no arguments, no memory.
    unsafe { libc::sched_yield() };
}

/// Spins on shared memory for at most `budget` nanoseconds. Returns whether there is work.
fn spin_until_ready(ring: &Ring, runtime: &ShardRuntime, budget: u64) -> bool {
    let began = runtime.now();
    let mut end = began.after_nanos(budget);
    let wake_up = runtime.next_wake_up();
    if let Some(at) = wake_up {
        end = end.min(at);
    }
    runtime.stalls().begin_wait(began, Wait::Spin(end));
    loop {
        for _ in 0..8 {
            if ring.is_ready() {
                return true;
            }
            hint::spin_loop();
        }
        if runtime.now() >= end {
            return wake_up.is_some_and(|at| at <= end);
        }
    }
}

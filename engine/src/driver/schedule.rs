//! The budget for bulk transfers that all shards of a drive share. Log writes and point reads never wait for it.
//!
//! While clients use the drive, a transfer is cut into slices that occupy the drive for about a millisecond. Each slice
//! reserves the drive's next free time, so the shards are served in order of arrival, and a client's operation queues
//! behind about one slice. The length of a slice follows from the measured rate of earlier ones.
//!
//! Invariant: only timing changes. A reservation ends by itself, so a stalled shard cannot block another one. A shard
//! gets longer and cheaper slices as its backlog grows, and is not limited at a backlog of 1.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{poll_fn, ready};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Wake, Waker};

use futures_util::future::LocalBoxFuture;

use crate::model::Instant;
use crate::runtime::Runtime;

const NANOS_PER_SECOND: u64 = 1_000_000_000;
const SLICE_NANOS: u64 = 1_000_000;
/// Slices are multiples of this many bytes. Smaller ones would waste the operations of a volume that limits their rate.
const SLICE_UNIT: usize = 64 << 10;
/// A shorter wait is skipped, because a timer is not that exact.
const WAIT_NANOS_MIN: u64 = 100_000;
/// How long clients are expected after a shard has reported some.
const CLIENTS_GONE_NANOS: u64 = NANOS_PER_SECOND;
/// The bounds of an estimate, and its first value, in bytes per second.
const RATE_MIN: u64 = 4 << 20;
const RATE_MAX: u64 = 64 << 30;
const RATE_FIRST: u64 = 64 << 20;
/// The number of steps from no backlog to one that ends the limit.
const BACKLOG_STEPS: u8 = 16;

/// A drive reads and writes at different rates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Read,
    Write,
}

/// A part of a transfer, and when it may start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Slice {
    start: Instant,
    len: usize,
}

/// The state of one file system's drive. Times are on the monotonic clock.
#[derive(Debug)]
struct Drive {
    /// The end of the last reservation.
    free_at: AtomicU64,
    /// Bytes per second, by [`Direction`].
    rates: [AtomicU64; 2],
    clients_expected_until: AtomicU64,
}

impl Drive {
    fn new() -> Drive {
        Drive {
            free_at: AtomicU64::new(0),
            rates: [const { AtomicU64::new(RATE_FIRST) }; 2],
            clients_expected_until: AtomicU64::new(0),
        }
    }

    /// The instance that all threads share for this device number.
    #[expect(clippy::disallowed_types, reason = "a shard takes the lock once for each drive")]
    fn shared(device: u64) -> Arc<Drive> {
        use std::sync::{Mutex, PoisonError};
        static DRIVES: Mutex<BTreeMap<u64, Arc<Drive>>> = Mutex::new(BTreeMap::new());
        let mut drives = DRIVES.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(drives.entry(device).or_insert_with(|| Arc::new(Drive::new())))
    }

    fn note_clients(&self, now: Instant) {
        self.clients_expected_until.store(now.0 + CLIENTS_GONE_NANOS, Relaxed);
    }

    /// Reserves the next slice of a transfer with `left` bytes to go. `backlog` is in [`BACKLOG_STEPS`].
    fn reserve(&self, now: Instant, direction: Direction, left: usize, backlog: u8) -> Slice {
        if backlog >= BACKLOG_STEPS || now.0 >= self.clients_expected_until.load(Relaxed) {
            return Slice { start: now, len: left };
        }
        let rate = self.rates[direction as usize].load(Relaxed) * u64::from(BACKLOG_STEPS)
            / u64::from(BACKLOG_STEPS - backlog);
        let len = usize::try_from(rate / (NANOS_PER_SECOND / SLICE_NANOS)).expect("64-bit host");
        let len = (len - len % SLICE_UNIT).max(SLICE_UNIT).min(left);
        let nanos = len as u64 * NANOS_PER_SECOND / rate;
        let reserved = |free_at: u64| Some(free_at.max(now.0) + nanos);
        let (Ok(free_at) | Err(free_at)) = self.free_at.try_update(Relaxed, Relaxed, reserved);
        Slice { start: Instant(free_at.max(now.0)), len }
    }

    /// Learns from a completed slice. One outlier changes little, and the estimate falls faster than it rises.
    fn observe(&self, direction: Direction, len: usize, nanos: u64) {
        if len < SLICE_UNIT {
            return;
        }
        let rate = &self.rates[direction as usize];
        let (measured, old) = (len as u64 * NANOS_PER_SECOND / nanos.max(1), rate.load(Relaxed));
        rate.store(measured.clamp(old - old / 4, old + old / 8).clamp(RATE_MIN, RATE_MAX), Relaxed);
    }
}

/// One shard's part in the schedules of its drives.
pub(super) struct Scheduler {
    sleep_until: Box<dyn Fn(Instant) -> LocalBoxFuture<'static, ()>>,
    /// The runtime's clock, in a form that a waker can keep.
    clock: fn() -> Instant,
    /// In [`BACKLOG_STEPS`].
    backlog: Cell<u8>,
    drives: RefCell<BTreeMap<u64, Arc<Drive>>>,
}

impl Scheduler {
    /// Nothing is limited until the shard reports its backlog, so a recovery runs at the drive's full rate.
    pub(super) fn new(runtime: impl Runtime, clock: fn() -> Instant) -> Scheduler {
        let (backlog, drives) = (Cell::new(BACKLOG_STEPS), RefCell::default());
        let sleep_until = Box::new(move |at| Box::pin(runtime.sleep_until(at)) as _);
        Scheduler { sleep_until, clock, backlog, drives }
    }

    /// See [`Disk::set_backlog`](crate::disk::Disk::set_backlog).
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates")]
    pub(super) fn set_backlog(&self, backlog: f64) {
        self.backlog.set((backlog * f64::from(BACKLOG_STEPS)) as u8);
    }

    /// See [`Disk::note_clients`](crate::disk::Disk::note_clients).
    pub(super) fn note_clients(&self) {
        self.drives.borrow().values().for_each(|drive| drive.note_clients((self.clock)()));
    }

    /// The schedule of the files on a device.
    pub(super) fn schedule_of(self: &Rc<Self>, device: u64) -> Schedule {
        let mut drives = self.drives.borrow_mut();
        let drive = Arc::clone(drives.entry(device).or_insert_with(|| Drive::shared(device)));
        Schedule { scheduler: Rc::clone(self), drive }
    }
}

/// The schedule of one drive, as one shard uses it.
#[derive(Clone)]
pub(super) struct Schedule {
    scheduler: Rc<Scheduler>,
    drive: Arc<Drive>,
}

/// How a transfer is divided. It is a type, so that the operations of clients contain no code or state for slices.
pub(super) trait Pacing {
    /// Waits for the next slice of a transfer with `left` bytes to go, and returns its length.
    fn next_slice(&self, direction: Direction, left: usize) -> impl Future<Output = usize>;
    /// Waits for the operation of a slice, which has just been started, and learns from its duration.
    fn measure<T>(
        &self,
        direction: Direction,
        len: usize,
        operation: impl Future<Output = T>,
    ) -> impl Future<Output = T>;
}

/// A transfer that starts at once.
pub(super) struct Unpaced;

impl Pacing for Unpaced {
    #[inline]
    fn next_slice(&self, _: Direction, left: usize) -> impl Future<Output = usize> {
        ready(left)
    }

    #[inline]
    fn measure<T>(
        &self,
        _: Direction,
        _: usize,
        operation: impl Future<Output = T>,
    ) -> impl Future<Output = T> {
        operation
    }
}

impl Pacing for Option<Schedule> {
    async fn next_slice(&self, direction: Direction, left: usize) -> usize {
        let Some(Schedule { scheduler, drive }) = self else { return left };
        let now = (scheduler.clock)();
        let Slice { start, len } = drive.reserve(now, direction, left, scheduler.backlog.get());
        if start.nanos_since(now) >= WAIT_NANOS_MIN {
            (scheduler.sleep_until)(start).await;
        }
        len
    }

    async fn measure<T>(
        &self,
        direction: Direction,
        len: usize,
        operation: impl Future<Output = T>,
    ) -> T {
        let Some(Schedule { scheduler, drive }) = self else { return operation.await };
        let clock = scheduler.clock;
        let (began, mut operation) = (clock(), pin!(operation));
        let mut completion: Option<Arc<Completion>> = None;
        let output = poll_fn(|context| {
            let current = match completion.take() {
                Some(it) if it.at.load(Relaxed) != 0 || it.task.will_wake(context.waker()) => it,
                _ => Arc::new(Completion {
                    at: AtomicU64::new(0),
                    clock,
                    task: context.waker().clone(),
                }),
            };
            let waker = Waker::from(Arc::clone(completion.insert(current)));
            operation.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await;
        if let Some(at) = completion.map(|it| it.at.load(Relaxed)).filter(|at| *at != 0) {
            drive.observe(direction, len, Instant(at).nanos_since(began));
        }
        output
    }
}

/// Notes when a ring operation wakes its task, which it does once. On a busy shard, a background task runs much later,
/// and the drive would appear slow.
struct Completion {
    at: AtomicU64,
    clock: fn() -> Instant,
    task: Waker,
}

impl Wake for Completion {
    fn wake(self: Arc<Self>) {
        self.at.store((self.clock)().0, Relaxed);
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const WRITE: Direction = Direction::Write;

    /// Lets shards write without a pause to a first-come device, while clients use it. Returns the share of the device's
    /// rate that they reach, and the longest time for which its queue was booked, both over the second of two seconds.
    fn saturate(shards: usize, rate: u64, latency_nanos: u64, backlog: u8) -> (f64, u64) {
        enum Next {
            Reserve,
            Submit(usize),
            Complete(usize, u64),
        }
        let drive = Drive::new();
        let mut events: Vec<_> = (0..shards).map(|_| (1, Next::Reserve)).collect();
        let (mut busy_until, mut busy_nanos, mut longest) = (0, 0, 0);
        loop {
            let (at, next) = events.iter_mut().min_by_key(|it| it.0).unwrap();
            let now = *at;
            if now >= 2 * NANOS_PER_SECOND {
                return (f64::from(u32::try_from(busy_nanos).unwrap()) / 1e9, longest);
            }
            drive.note_clients(Instant(now));
            (*at, *next) = match *next {
                Next::Reserve => {
                    let slice = drive.reserve(Instant(now), WRITE, MIB, backlog);
                    (slice.start.0, Next::Submit(slice.len))
                }
                Next::Submit(len) => {
                    let nanos = len as u64 * NANOS_PER_SECOND / rate;
                    busy_until = now.max(busy_until) + nanos;
                    if now >= NANOS_PER_SECOND {
                        (busy_nanos, longest) = (busy_nanos + nanos, longest.max(busy_until - now));
                    }
                    (busy_until + latency_nanos, Next::Complete(len, now))
                }
                Next::Complete(len, began) => {
                    drive.observe(WRITE, len, now - began);
                    (now, Next::Reserve)
                }
            };
        }
    }

    #[test]
    fn queue_of_a_drive_stays_short_with_any_number_of_shards() {
        for rate in [20_000_000, 300_000_000, 3_000_000_000] {
            for shards in [1, 4, 64] {
                let (share, longest) = saturate(shards, rate, 100_000, 0);
                let slice_nanos = SLICE_NANOS.max(SLICE_UNIT as u64 * NANOS_PER_SECOND / rate);
                println!("{rate} B/s, {shards} shards: share {share:.2}, queue {longest} ns");
                assert!(share > 0.5 && longest <= 3 * slice_nanos);
            }
        }
    }

    #[test]
    fn backlog_raises_the_rate_of_a_volume_with_high_latency() {
        let shares = [0, 8, 16].map(|backlog| saturate(4, 500_000_000, 1_000_000, backlog).0);
        assert!(shares[0] < 0.3 && shares[1] > 2.0 * shares[0] && shares[2] > 0.95, "{shares:?}");
    }

    #[test]
    fn transfers_are_sliced_only_while_clients_use_the_drive() {
        let (drive, now) = (Drive::new(), Instant(5));
        assert_eq!(drive.reserve(now, WRITE, MIB, 0), Slice { start: now, len: MIB });
        drive.note_clients(now);
        assert_eq!(drive.reserve(now, WRITE, MIB, 0), Slice { start: now, len: SLICE_UNIT });
        let second = drive.reserve(now, Direction::Read, 512, 0);
        assert_eq!(second, Slice { start: now.after_nanos(976_562), len: 512 });
        let later = now.after_nanos(CLIENTS_GONE_NANOS);
        assert_eq!(drive.reserve(later, WRITE, MIB, 0), Slice { start: later, len: MIB });
    }

    #[test]
    fn stall_of_one_slice_does_not_delay_the_next_ones() {
        let drive = Drive::new();
        drive.observe(WRITE, MIB, 60 * NANOS_PER_SECOND);
        assert_eq!(drive.rates.each_ref().map(|it| it.load(Relaxed)), [64 << 20, 48 << 20]);
    }

    #[test]
    fn only_files_of_one_device_share_a_budget() {
        let drives = [u64::MAX, u64::MAX, u64::MAX - 1].map(Drive::shared);
        assert!(Arc::ptr_eq(&drives[0], &drives[1]) && !Arc::ptr_eq(&drives[0], &drives[2]));
    }
}

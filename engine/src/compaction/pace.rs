//! Rate of background work, and delay of foreground writes. Pure.
//!
//! Two controls, both continuous. [`Pace`] sets the rate of compaction: at least what the debt
//! requires, more while foreground reads are fast, less when their tail latency grows (`rate *=
//! clamp(1 - err / 2)`, ten times a second). [`write_delay`] slows writes when compaction or flush
//! cannot keep up: it grows from zero with the square of the excess, so it starts early and small,
//! and there is no threshold at which writes stop. Where it equals the time that compaction needs
//! for the bytes, the debt stops growing; that point is reached well before space is short.
//!
//! Invariant: both are continuous in the debt; no input gives a rate outside its bounds, or a delay above
//! [`DELAY_FULL_MAX_NANOS`] before the last memtable is in use.

use super::plan::Pressure;
use crate::model::Instant;
use crate::options::CompactionOptions;
use crate::tables::layout::to_f64;

/// Longest delay of one write, in nanoseconds.
pub const DELAY_MAX_NANOS: u64 = 4_000_000;
/// The same while every memtable is full: with many concurrent writes, short delays would not
/// reduce their total rate to that of flushes, and memory would grow without bound.
pub const DELAY_FULL_MAX_NANOS: u64 = 100_000_000;
/// Delay of the write that fills the last memtable. The next write would be refused.
const DELAY_LAST_NANOS: u64 = 1_000_000_000;
/// Foreground read latency (99th percentile) that the controller aims at, in microseconds.
const LATENCY_TARGET_US: f64 = 2_000.0;
/// Averaging period of measured rates, in seconds.
const MEMORY_S: f64 = 20.0;
/// Assumed write rate of a device before any measurement, in bytes a second.
const RATE_GUESS: f64 = 128.0 * 1024.0 * 1024.0;
/// Burst allowed after a pause, in nanoseconds of the current rate.
const BURST_NANOS: u64 = 20_000_000;
/// Delayed writes are released at multiples of a tick. One by one, each would cost a wake-up or a spin, a send, and then
/// a write to the log of its own. These are the shortest and the longest tick, in nanoseconds.
const TICK_NANOS_MIN: u64 = 1_000_000;
const TICK_NANOS_MAX: u64 = 8 * TICK_NANOS_MIN;

/// A rate measured from amounts and times, as a decaying average.
#[derive(Clone, Copy, Debug)]
struct Rate {
    amount: f64,
    seconds: f64,
}

impl Rate {
    fn guess(rate: f64) -> Rate {
        Rate { amount: rate * 0.5, seconds: 0.5 }
    }

    fn add(&mut self, amount: u64, nanos: u64) {
        let seconds = to_f64(nanos) / 1e9;
        let keep = (-seconds / MEMORY_S).exp();
        self.amount = self.amount * keep + to_f64(amount);
        self.seconds = self.seconds * keep + seconds;
    }

    fn per_second(&self) -> f64 {
        if self.seconds > 0.0 { self.amount / self.seconds } else { 0.0 }
    }
}

/// Rate control of one shard's background work.
#[derive(Clone, Debug)]
pub struct Pace {
    rate_min: f64,
    rate_max: f64,
    /// The least rate, unless the greatest is lower.
    rate_floor: f64,
    horizon_s: f64,
    /// Rate allowed by the latency controller, in bytes a second.
    allowed: f64,
    /// Rate required by the debt, in bytes a second.
    needed: f64,
    /// Rates of incoming writes, of flushes, and of compaction.
    ingest: Rate,
    flush: Rate,
    compaction: Rate,
    last_flush: Option<Instant>,
    free_at: Instant,
}

impl Pace {
    /// Rate control without measurements.
    #[must_use]
    pub fn new(options: &CompactionOptions) -> Pace {
        let (rate_min, rate_max) = (to_f64(options.rate_min), to_f64(options.rate_max));
        Pace {
            rate_floor: rate_min,
            rate_min,
            rate_max,
            horizon_s: to_f64(options.debt_horizon_ms) / 1e3,
            allowed: rate_min,
            needed: 0.0,
            ingest: Rate { amount: 0.0, seconds: 0.0 },
            flush: Rate::guess(RATE_GUESS),
            compaction: Rate::guess(RATE_GUESS),
            last_flush: None,
            free_at: Instant(0),
        }
    }

    /// Changes the greatest rate, in bytes a second.
    pub fn set_rate_max(&mut self, rate_max: u64) {
        self.rate_max = to_f64(rate_max);
        self.rate_min = self.rate_floor.min(self.rate_max);
        self.allowed = self.allowed.min(self.rate_max);
    }

    /// Takes over the limits of another instance.
    pub(crate) fn limit_like(&mut self, other: &Pace) {
        (self.rate_min, self.rate_max) = (other.rate_min, other.rate_max);
        self.allowed = self.allowed.clamp(self.rate_min, self.rate_max);
    }

    /// Called ten times a second with the 99th percentile of foreground reads of the last second,
    /// in microseconds; `None` when there were none.
    pub fn observe_latency(&mut self, p99_us: Option<u64>) {
        let error = p99_us.map_or(-1.0, |p99| to_f64(p99) / LATENCY_TARGET_US - 1.0);
        let factor = (1.0 - 0.5 * error).clamp(0.5, 1.1);
        self.allowed = (self.allowed * factor).clamp(self.rate_min, self.rate_max);
    }

    /// Records that a flush has written `bytes` in `nanos`.
    pub fn flushed(&mut self, now: Instant, bytes: u64, nanos: u64) {
        self.flush.add(bytes, nanos.max(1));
        if let Some(last) = self.last_flush.replace(now) {
            self.ingest.add(bytes, now.nanos_since(last).max(1));
        }
    }

    /// Records that a compaction step has written `bytes` in `nanos`, without rate-limiting sleeps.
    pub fn compacted(&mut self, bytes: u64, nanos: u64) {
        self.compaction.add(bytes, nanos.max(1));
    }

    /// Updates the required rate after a change of the table set.
    pub fn set_pressure(&mut self, pressure: &Pressure) {
        let running = self.ingest.per_second() * (pressure.write_amplification() - 1.0);
        self.needed = running + pressure.debt() / self.horizon_s;
        // Above the target the rate rises to its maximum: compaction is not throttled if writes are.
        let late = excess(pressure);
        self.needed += late * self.rate_max;
    }

    /// Bytes a second that compaction may write.
    #[must_use]
    pub fn rate(&self) -> f64 {
        self.allowed.max(self.needed).clamp(self.rate_min, self.rate_max)
    }

    /// Accounts for background bytes just written and returns when the next may be written.
    pub fn take(&mut self, now: Instant, bytes: u64) -> Instant {
        let start = self.free_at.max(Instant(now.0.saturating_sub(BURST_NANOS)));
        self.free_at = start.after_nanos(nanos(to_f64(bytes) * 1e9 / self.rate()));
        self.free_at
    }

    /// Measured rates for [`write_delay`].
    #[must_use]
    pub fn capacity(&self) -> Capacity {
        Capacity {
            compaction: self.compaction.per_second().max(1.0),
            flush: self.flush.per_second().max(1.0),
        }
    }
}

/// Throughput of background work, in bytes a second.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Capacity {
    /// Write rate of compaction without throttling.
    pub compaction: f64,
    /// Write rate of flushes.
    pub flush: f64,
}

/// Memory that has not been flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unflushed {
    /// Bytes of all memtables, the active one included.
    pub bytes: u64,
    /// Size at which no more writes are accepted.
    pub bytes_max: u64,
    /// Bytes of one memtable: this much is always available.
    pub memtable_size: u64,
}

/// How far the upper tables exceed the allowed size: 0 at the target and a flush or two above it, 1
/// at a further fifth of the target. That is at most a tenth of the last level, and at least two memtables.
fn excess(pressure: &Pressure) -> f64 {
    let slack = pressure.memtable * 1.5;
    let span = (0.2 * pressure.allowed).min(0.1 * pressure.last);
    let span = span.max(pressure.memtable * 2.0).max(1.0);
    ((pressure.upper - pressure.allowed - slack) / span).clamp(0.0, 10.0)
}

/// Nanoseconds by which each written byte must be delayed to keep debts bounded.
///
/// From the excess of upper tables: at an excess of 1 the delay is the time that compaction needs
/// for the byte, so that the debt stops growing. From unflushed memtables: the same with flush,
/// reached when three quarters of the space is used.
#[must_use]
pub fn write_delay(pressure: &Pressure, unflushed: &Unflushed, capacity: &Capacity) -> f64 {
    let late = excess(pressure);
    let compaction = late * late * (pressure.write_amplification() - 1.0) / capacity.compaction;
    let room = to_f64(unflushed.bytes_max) - to_f64(unflushed.memtable_size);
    let waiting = to_f64(unflushed.bytes) - to_f64(unflushed.memtable_size);
    let full = if room > 0.0 { (waiting / (0.75 * room)).clamp(0.0, 4.0) } else { 0.0 };
    (compaction + full * full / capacity.flush) * 1e9
}

/// How urgent flush and compaction are: 0 while they keep up, and 1 before [`write_delay`] slows writers noticeably.
pub(crate) fn backlog(pressure: &Pressure, unflushed: &Unflushed) -> f64 {
    let waiting = to_f64(unflushed.bytes.saturating_sub(unflushed.memtable_size));
    // A flush that ends before the next memtable is an eighth full has time to spare.
    (4.0 * waiting / to_f64(unflushed.memtable_size) - 0.5).max(8.0 * excess(pressure))
}

/// Nanoseconds by which a write must be delayed while `pending` bytes wait for the commit log,
/// which rejects writes at `pending_max`. Zero up to a quarter of it, then quadratic: whatever the
/// number of writers, at some queue depth their rate equals that of the disk.
#[inline]
#[must_use]
pub fn log_delay(pending: u64, pending_max: u64) -> u64 {
    let free = pending_max / 4;
    if pending <= free {
        return 0;
    }
    let late = (to_f64(pending - free) / to_f64(pending_max - free)).min(1.0);
    nanos(late * late * to_f64(DELAY_FULL_MAX_NANOS))
}

/// Nanoseconds by which a write must be delayed while the last memtable that fits into memory holds `bytes` of
/// `memtable_size`. The delay is cubic, so 1 ms at a tenth. Writers that keep a quarter of a memtable in flight thus
/// outlast a flush that stalls for half a second, however fast flushes have been so far.
pub(crate) fn last_memtable_delay(bytes: u64, memtable_size: u64) -> u64 {
    let fill = (to_f64(bytes) / to_f64(memtable_size)).min(1.0);
    nanos(fill * fill * fill * to_f64(DELAY_LAST_NANOS))
}

/// The longest delay of one write. Short while debts are near their targets; far above them there
/// are so many concurrent writes that short delays do not reduce their total rate.
#[must_use]
pub fn delay_max(pressure: &Pressure) -> u64 {
    let late = excess(pressure).max(1.0);
    nanos(to_f64(DELAY_MAX_NANOS) * late * late).min(DELAY_FULL_MAX_NANOS)
}

/// Converts a delay per byte to a delay of each write, for any number of writers: they share one
/// clock, which each write advances. The writes of one tick of that clock proceed together, at its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteThrottle {
    free_at: Instant,
}

impl WriteThrottle {
    /// When a write of `bytes` that arrives at `now` may proceed; `now` itself without a delay. No
    /// delay is longer than `nanos_max`.
    pub fn admit(
        &mut self,
        now: Instant,
        bytes: usize,
        nanos_per_byte: f64,
        nanos_max: u64,
    ) -> Instant {
        if nanos_per_byte <= 0.0 {
            self.free_at = now;
            return now;
        }
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        let delayed = self.free_at.max(now).after_nanos(nanos(to_f64(bytes) * nanos_per_byte));
        // Bounded: beyond this, the number of waiting writers limits the rate.
        self.free_at = delayed.min(now.after_nanos(nanos_max));
        release_time(now, self.free_at)
    }
}

/// When a write that is delayed `until` proceeds: at the start of that tick. Longer delays have longer ticks.
pub(crate) fn release_time(now: Instant, until: Instant) -> Instant {
    let ticks = (until.nanos_since(now) / 2).clamp(TICK_NANOS_MIN, TICK_NANOS_MAX) / TICK_NANOS_MIN;
    Instant(until.0 - until.0 % (TICK_NANOS_MIN << ticks.ilog2())).max(now)
}

/// A duration, rounded and limited to an hour.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "clamped just before")]
fn nanos(value: f64) -> u64 {
    if value.is_nan() { 0 } else { value.clamp(0.0, 3.6e12) as u64 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MIB: f64 = 1048576.0;

    /// The 5 GiB store with memtables of 64 MiB.
    fn pressure(upper_mib: f64) -> Pressure {
        Pressure {
            upper: upper_mib * MIB,
            last: 5120.0 * MIB,
            allowed: 1536.0 * MIB,
            memtable: 64.0 * MIB,
        }
    }

    fn unflushed(memtables: f64) -> Unflushed {
        let bytes = nanos(memtables * 64.0 * MIB);
        Unflushed { bytes, bytes_max: 192 << 20, memtable_size: 64 << 20 }
    }

    const CAPACITY: Capacity = Capacity { compaction: 200.0 * MIB, flush: 400.0 * MIB };

    #[test]
    fn writes_are_not_delayed_within_the_target() {
        for upper in [0.0, 1000.0, 1536.0, 1600.0] {
            assert_eq!(write_delay(&pressure(upper), &unflushed(1.0), &CAPACITY), 0.0);
        }
    }

    #[test]
    fn backlog_ends_the_limit_of_the_drive_before_writers_lose_a_tenth() {
        assert_eq!(backlog(&pressure(1600.0), &unflushed(1.1)), 0.0);
        for (pressure, unflushed) in
            [(pressure(1671.0), unflushed(1.0)), (pressure(0.0), unflushed(1.375))]
        {
            assert!(backlog(&pressure, &unflushed) >= 1.0);
            assert!(
                write_delay(&pressure, &unflushed, &CAPACITY) < 0.1 * 1e9 / CAPACITY.compaction
            );
        }
    }

    #[test]
    fn saturating_writers_settle_within_a_third_over_target() {
        // Writers send 400 MiB/s if not delayed; compaction writes 200 MiB/s. In steps of 20 ms the
        // upper tables grow by what comes in and shrink by what was merged.
        let (mut upper, mut slowest, mut before) = (1536.0, f64::MAX, 0.0);
        for _ in 0..20_000 {
            let now = pressure(upper);
            let delay = write_delay(&now, &unflushed(1.0), &CAPACITY) / 1e9;
            // Never abrupt: from one step to the next writers lose a tenth of their speed at most.
            assert!((delay - before).abs() < 0.1 / (400.0 * MIB), "{before} {delay}");
            before = delay;
            let ingest = 1.0 / (1.0 / (400.0 * MIB) + delay) / MIB;
            slowest = ingest.min(slowest);
            let merged: f64 = 200.0 / (now.write_amplification() - 1.0);
            upper += 0.02 * (ingest - merged);
        }
        println!("upper {upper} slowest {slowest}");
        assert!((1536.0..1536.0 * 1.33).contains(&upper), "{upper}");
        assert!(slowest > 50.0, "{slowest} MiB/s");
    }

    proptest! {
        #[test]
        fn delay_rises_smoothly_with_the_debt(upper in 0.0f64..20_000.0, more in 0.0f64..8.0, memtables in 0.0f64..3.0) {
            let delay = |upper, memtables| write_delay(&pressure(upper), &unflushed(memtables), &CAPACITY);
            let (here, there) = (delay(upper, memtables), delay(upper + more, memtables));
            prop_assert!(here <= there);
            // 8 MiB more of debt delay a write of 1 KiB by at most 10 us more.
            prop_assert!((there - here) * 1024.0 < 10_000.0, "{} {}", here, there);
            let fuller = delay(upper, memtables + more / 800.0);
            prop_assert!(here <= fuller && (fuller - here) * 1024.0 < 1_000.0);
        }

        #[test]
        fn unusual_inputs_stay_within_the_bounds(
            n in prop::array::uniform4(any::<f64>()), p99 in prop::option::of(any::<u64>()),
            now: u64, bytes: u64, nanos_per_byte: f64,
        ) {
            let options = CompactionOptions::default();
            let mut pace = Pace::new(&options);
            pace.set_pressure(&Pressure { upper: n[0], last: n[1], allowed: n[2], memtable: n[3] });
            pace.observe_latency(p99);
            prop_assert!(pace.rate() >= to_f64(options.rate_min) && pace.rate() <= to_f64(options.rate_max));
            pace.take(Instant(now), bytes);
            let mut throttle = WriteThrottle::default();
            let at = throttle.admit(Instant(now), 1 << 20, nanos_per_byte, DELAY_MAX_NANOS);
            prop_assert!(at.nanos_since(Instant(now)) <= DELAY_MAX_NANOS);
        }
    }

    #[test]
    fn slow_reads_halve_the_rate_and_fast_ones_raise_it() {
        let mut pace = Pace::new(&CompactionOptions::default());
        (0..100).for_each(|_| pace.observe_latency(None));
        let fast = pace.rate();
        assert_eq!(fast, to_f64(CompactionOptions::default().rate_max));
        pace.observe_latency(Some(100_000));
        assert_eq!(pace.rate(), fast / 2.0);
        pace.observe_latency(Some(100));
        assert!((pace.rate() / (fast / 2.0) - 1.1).abs() < 1e-9);
        // But never below what the debt requires.
        pace.set_pressure(&pressure(9000.0));
        (0..100).for_each(|_| pace.observe_latency(Some(1_000_000)));
        assert!(pace.rate() > 512.0 * MIB, "{}", pace.rate());
    }

    #[test]
    fn work_is_paced_at_the_rate() {
        let mut pace = Pace::new(&CompactionOptions::default());
        let mut now = Instant(1_000_000_000);
        for _ in 0..320 {
            now = now.max(pace.take(now, 1 << 20));
        }
        // 320 MiB at 32 MiB/s: ten seconds, less the first burst.
        let seconds = to_f64(now.0 - 1_000_000_000) / 1e9;
        assert!((9.9..=10.01).contains(&seconds), "{seconds}");
    }

    #[test]
    fn concurrent_writers_share_one_delay() {
        let mut throttle = WriteThrottle::default();
        let now = Instant(500);
        let mut times: Vec<_> =
            (0..300).map(|_| throttle.admit(now, 1000, 10.0, DELAY_MAX_NANOS)).collect();
        times.dedup();
        assert_eq!(times, [500, 1_000_000, 2_000_000, 3_000_000].map(Instant), "in few batches");
        assert_eq!(throttle.admit(now, 1000, 0.0, DELAY_MAX_NANOS), now);
    }

    #[test]
    fn long_delays_end_in_few_batches_and_keep_half_of_their_length() {
        let delays = (20..400).map(|it| it * 100_000);
        let mut times: Vec<_> =
            delays.clone().map(|it| release_time(Instant(0), Instant(it)).0).collect();
        assert!(delays.zip(&times).all(|(delay, time)| (delay / 2..=delay).contains(time)));
        times.dedup();
        assert_eq!(times, [2, 3, 4, 6, 8, 12, 16, 24, 32].map(|ms| ms * 1_000_000));
    }

    #[test]
    fn lone_writer_is_held_to_the_rate_although_its_delays_are_below_a_tick() {
        let mut throttle = WriteThrottle::default();
        let write = |now, _| throttle.admit(now, 1000, 10.0, DELAY_MAX_NANOS);
        assert_eq!((0..10_000).fold(Instant(0), write), Instant(10_000 * 1000 * 10));
    }

    #[test]
    fn lagging_log_slows_writers_before_refusing_them() {
        // 800 writers in a closed loop send 170 bytes each after every reply, up to 200 bytes/us;
        // the disk takes nothing for half a second, then 50 bytes/us.
        let (pending_max, mut pending) = (16u64 << 20, 0u64);
        for step in 0..20_000u64 {
            let nanos = log_delay(pending, pending_max).max(680_000);
            pending += 800 * 170 * 100_000 / nanos;
            pending -= if step < 5000 { 0 } else { pending.min(5000) };
            assert!(pending < pending_max, "refused at step {step}");
        }
        assert!(pending < pending_max / 2, "{pending}");
        assert_eq!(log_delay(pending_max / 4, pending_max), 0);
        assert_eq!(log_delay(u64::MAX, pending_max), DELAY_FULL_MAX_NANOS);
        assert_eq!(log_delay(0, 0), 0);
    }

    #[test]
    fn maximum_delay_grows_only_with_extreme_debt() {
        let target = pressure(0.0);
        assert_eq!(delay_max(&target), DELAY_MAX_NANOS);
        let far = pressure(1e6);
        assert_eq!(delay_max(&far), DELAY_FULL_MAX_NANOS);
    }
}

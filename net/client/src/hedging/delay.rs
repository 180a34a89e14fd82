//! How long an attempt may take before the next one is sent, by class of request.
//!
//! The delay follows the usual latency of its class, but is at least the class's *floor*. The floor begins high, because
//! one sample says little. A *needless* hedge raises it again, until later calls have made up for the hedge.
//!
//! Invariants: a sample counts as at most twice the present delay, so one long pause does not hide the next one. A floor
//! falls only while needless hedges are at most 1% of the calls and of the bytes of their class.

use std::collections::BTreeMap;

use annulus_model::NamespaceId;
use annulus_wire::fields::Level;

use super::MS;

const DELAY_NANOS_MIN: u64 = 2 * MS;
const FIRST_DELAY_NANOS_MIN: u64 = 20 * MS;
/// Allows for 20 MB/s.
const TRANSFER_NANOS_PER_BYTE: u64 = 50;
/// The mean and the deviation are those of about this many samples.
const SAMPLES_MAX: u64 = 32;
/// A needless hedge is made up for by this many calls, and by this multiple of its bytes.
const DEBT_FACTOR: u64 = 100;
/// All estimates are forgotten beyond this number of classes. Most of those belong to dropped namespaces.
const CLASSES_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Work {
    Read,
    Page,
    Write,
    LinearizableWrite,
}

/// Requests with a similar latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LatencyClass {
    namespace: NamespaceId,
    pub(super) work: Work,
    level: u8,
    is_batch: bool,
    /// The request is smaller than 4 KiB times four to this power.
    size_power: u32,
}

/// The attempt that has answered a call.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) nanos: u64,
    /// Of the request and the reply.
    pub(super) bytes: u64,
    /// The call's delay, if that was too short and has caused a needless hedge.
    pub(super) short_delay_nanos: Option<u64>,
}

#[derive(Clone, Copy, Default)]
struct Latency {
    sample_count: u64,
    mean_nanos: u64,
    deviation_nanos: u64,
    floor_nanos: u64,
    debt_calls: u64,
    debt_bytes: u64,
}

pub(super) struct Delays {
    nanos_min: u64,
    /// The `hedge_delay_us` of the latest connection.
    server_nanos: u64,
    /// The shortest time in which a connection was opened.
    handshake_nanos: Option<u64>,
    by_class: BTreeMap<LatencyClass, Latency>,
}

impl LatencyClass {
    pub(super) fn new(
        namespace: NamespaceId,
        work: Work,
        level: Level,
        size: usize,
    ) -> LatencyClass {
        let size_power = (usize::BITS - (size >> 12).leading_zeros()).div_ceil(2);
        LatencyClass { namespace, work, level: level.to_u8(), is_batch: false, size_power }
    }

    pub(super) fn of_batch(self) -> LatencyClass {
        LatencyClass { is_batch: true, ..self }
    }
}

impl Latency {
    fn delay_nanos(&self) -> u64 {
        (2 * self.mean_nanos + 4 * self.deviation_nanos).max(self.floor_nanos)
    }

    fn add(&mut self, nanos: u64) {
        self.sample_count = (self.sample_count + 1).min(SAMPLES_MAX);
        let count = self.sample_count;
        let smooth = |old: u64, new: u64| old - old / count + new / count;
        let deviation = if count == 1 { 0 } else { nanos.abs_diff(self.mean_nanos) };
        self.deviation_nanos = smooth(self.deviation_nanos, deviation);
        self.mean_nanos = smooth(self.mean_nanos, nanos);
    }
}

impl Delays {
    pub(super) fn new(nanos_min: u64) -> Delays {
        let nanos_min = nanos_min.max(DELAY_NANOS_MIN);
        Delays { nanos_min, server_nanos: 0, handshake_nanos: None, by_class: BTreeMap::new() }
    }

    pub(super) fn note_connection(&mut self, server_nanos: u64, handshake_nanos: u64) {
        self.server_nanos = server_nanos;
        self.handshake_nanos = Some(handshake_nanos.min(self.handshake_nanos.unwrap_or(u64::MAX)));
    }

    pub(super) fn nanos(&self, class: LatencyClass) -> u64 {
        let known = self.by_class.get(&class).map(Latency::delay_nanos);
        known.unwrap_or_else(|| self.first_nanos(class)).max(self.nanos_min)
    }

    pub(super) fn record(&mut self, class: LatencyClass, sample: Sample) {
        let (floor_nanos, nanos_min) = (self.first_nanos(class), self.nanos_min);
        if self.by_class.len() >= CLASSES_MAX && !self.by_class.contains_key(&class) {
            self.by_class.clear();
        }
        let latency =
            self.by_class.entry(class).or_insert(Latency { floor_nanos, ..Latency::default() });
        latency.add(sample.nanos.min(latency.delay_nanos().max(nanos_min).saturating_mul(2)));
        if let Some(short) = sample.short_delay_nanos {
            // The size of a reply is not known beforehand, so the delay of its whole class must cover it.
            let explained =
                doubled(short, 1).saturating_add(sample.bytes * TRANSFER_NANOS_PER_BYTE);
            latency.floor_nanos = latency.floor_nanos.max(explained.min(2 * sample.nanos));
            latency.debt_calls += DEBT_FACTOR;
            latency.debt_bytes += DEBT_FACTOR * sample.bytes;
        }
        latency.debt_calls = latency.debt_calls.saturating_sub(1);
        latency.debt_bytes = latency.debt_bytes.saturating_sub(sample.bytes);
        if latency.debt_calls == 0 && latency.debt_bytes == 0 {
            latency.floor_nanos -= latency.floor_nanos / 4;
        }
    }

    /// The delay of a class without samples.
    fn first_nanos(&self, class: LatencyClass) -> u64 {
        let size_max = if class.size_power == 0 { 0 } else { 4096 << (2 * class.size_power) };
        let usual = self.server_nanos + 2 * self.handshake_nanos.unwrap_or(0);
        usual.max(FIRST_DELAY_NANOS_MIN) + size_max * TRANSFER_NANOS_PER_BYTE
    }
}

pub(super) fn doubled(nanos: u64, times: usize) -> u64 {
    nanos.saturating_mul(1 << times.min(20))
}

//! How long an attempt may take before the next one is sent, by class of request.
//!
//! The delay follows the usual latency of its class, but is at least the class's *floor*. The floor begins high, because
//! one sample says little. A *needless* hedge raises it again, until later calls or a useful hedge have made up for it.
//!
//! Invariants: a sample counts as at most twice the present delay, so one long pause does not hide the next one. A floor
//! falls only while needless hedges exceed the useful ones by at most 1% of the calls and of the bytes of their class.

use std::collections::BTreeMap;

use annulus_model::NamespaceId;
use annulus_model::internal::HedgeDelay;
use annulus_wire::fields::Level;

use super::MS;

const FIRST_DELAY_NANOS_MIN: u64 = 20 * MS;
/// Allows for 20 MB/s.
const TRANSFER_NANOS_PER_BYTE: u64 = 50;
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
    /// Any request that is not about keys. It has no usual latency.
    Other,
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
    /// It is a hedge that has overtaken an earlier attempt, so one node was slow, and not the request.
    pub(super) has_overtaken: bool,
}

#[derive(Clone, Copy, Default)]
struct Latency {
    usual: HedgeDelay,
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
        self.usual.nanos_or(0).max(self.floor_nanos)
    }
}

impl Delays {
    pub(super) fn new(nanos_min: u64) -> Delays {
        let nanos_min = nanos_min.max(HedgeDelay::NANOS_MIN);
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
        latency.usual.add(sample.nanos, latency.delay_nanos().max(nanos_min));
        if let Some(short) = sample.short_delay_nanos {
            // The size of a reply is not known beforehand, so the delay of its whole class must cover it.
            let explained =
                doubled(short, 1).saturating_add(sample.bytes * TRANSFER_NANOS_PER_BYTE);
            latency.floor_nanos = latency.floor_nanos.max(explained.min(2 * sample.nanos));
            latency.debt_calls += DEBT_FACTOR;
            latency.debt_bytes += DEBT_FACTOR * sample.bytes;
        }
        let is_useful = sample.has_overtaken && sample.short_delay_nanos.is_none();
        let weight = if is_useful { DEBT_FACTOR } else { 1 };
        latency.debt_calls = latency.debt_calls.saturating_sub(weight);
        latency.debt_bytes = latency.debt_bytes.saturating_sub(weight * sample.bytes);
        if latency.debt_calls == 0 && latency.debt_bytes == 0 {
            latency.floor_nanos /= 2;
        }
    }

    /// The delay of a class without samples. Large requests are rare, so they begin with what small ones have shown.
    fn first_nanos(&self, class: LatencyClass) -> u64 {
        let size_max = if class.size_power == 0 { 0 } else { 4096 << (2 * class.size_power) };
        let suggested = self.server_nanos + 2 * self.handshake_nanos.unwrap_or(0);
        let smallest = self.by_class.get(&LatencyClass { size_power: 0, ..class });
        let usual = smallest.map_or(suggested.max(FIRST_DELAY_NANOS_MIN), Latency::delay_nanos);
        usual + size_max * TRANSFER_NANOS_PER_BYTE
    }
}

pub(super) fn doubled(nanos: u64, times: usize) -> u64 {
    nanos.saturating_mul(1 << times.min(20))
}

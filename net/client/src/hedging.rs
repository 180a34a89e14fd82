//! The decisions of a driver: when to send another attempt, to which replica, with which flags and bounds, and which
//! reply ends a call. The features of each connection are an input. See "Rules for drivers" in
//! `docs/reference/protocol.md`.
//!
//! A [`Call`] follows one request through its attempts, and a [`Hedger`] contains what the calls of a client share.
//!
//! Invariant: no clock, randomness or I/O, so `client/race.rs` and the simulation run the same code.

mod bounds;
mod call;
mod delay;
mod entry;
mod ids;
mod retry;
mod slow;
#[cfg(test)]
mod tests;

use annulus_model::Instant;
use annulus_wire::hello::{Mode, Replica};
use annulus_wire::response::{Failure, encode_failure};
use annulus_wire::status::Status;

pub use call::{Call, Destination, Plan, Step};
pub use entry::Subject;
pub(crate) use retry::split_mix;
pub use retry::{Cost, NoRetry, Pause, Retry, RetryWindow};

const MS: u64 = 1_000_000;
/// Cost of a hedge in the budget. An answered call earns [`HedgeOptions::percent`], so by default a fiftieth.
const HEDGE_COST: u64 = 250;
/// The same on a connection without the feature `HEDGE`.
const EARLIER_HEDGE_COST: u64 = 100;
const BUDGET_MAX: u64 = 20 * HEDGE_COST;
/// Only stuck attempts may use this part of the budget, so that jitter on all nodes cannot hold up a failover. A new
/// client has this part, and one more hedge.
const BUDGET_RESERVE: u64 = 10 * HEDGE_COST;

/// A connection on which an attempt was sent.
pub trait Connection: Clone {
    /// Since when it has had outstanding requests and received nothing.
    fn silent_since(&self) -> Option<Instant>;
    /// A time by which the request had its reply or the connection was lost; `None` while it is outstanding.
    fn ended_at(&self, request_id: u32, now: Instant) -> Option<Instant>;
}

/// A replica in the client's data centre that is connected and not down. Lists have the order of the map.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// The node, and its shard for the key.
    pub replica: Replica,
    /// The node has recently refused requests that other nodes served.
    pub is_avoided: bool,
    /// The connection has negotiated `HEDGE`.
    pub has_feature: bool,
    /// The connection's window admits another request.
    pub has_room: bool,
    /// When the connection last received anything.
    pub received_at: Instant,
    /// See [`Connection::silent_since`].
    pub silent_since: Option<Instant>,
}

/// A reply that owns its bytes.
#[derive(Debug)]
pub struct Answer {
    /// The status of its frame.
    pub status: Status,
    /// To be decoded according to the request and the status.
    pub body: Vec<u8>,
}

/// The options of a client that concern hedges.
#[derive(Clone, Copy, Debug)]
pub struct HedgeOptions {
    /// [`crate::ClientOptions::hedge_percent`].
    pub percent: u32,
    /// [`crate::ClientOptions::hedge_after_min`].
    pub delay_nanos_min: u64,
}

/// What the calls of one client share.
pub struct Hedger<C> {
    /// Unconditional `lww` writes carry a cap, which makes them repeatable.
    pub repeats_writes: bool,
    options: HedgeOptions,
    delays: delay::Delays,
    budget: u64,
    slow: slow::SlowShards<C>,
    timestamps: bounds::Timestamps,
    ids: ids::WriterIds,
}

impl Answer {
    /// An error that the client has found itself. A lost reply is `MAY_BE_APPLIED`.
    #[must_use]
    pub fn failure(status: Status, message: &str) -> Answer {
        let mut body = Vec::new();
        encode_failure(&mut body, &Failure::new(status, message));
        Answer { status, body }
    }
}

impl From<&crate::ClientOptions> for HedgeOptions {
    fn from(options: &crate::ClientOptions) -> HedgeOptions {
        let delay_nanos_min = u64::try_from(options.hedge_after_min.as_nanos()).unwrap_or(u64::MAX);
        HedgeOptions { percent: options.hedge_percent, delay_nanos_min }
    }
}

impl<C: Connection> Hedger<C> {
    /// `first_writer` is a random number from which the `client` values of idempotency keys are counted.
    #[must_use]
    pub fn new(options: HedgeOptions, first_writer: u64) -> Hedger<C> {
        Hedger {
            repeats_writes: false,
            options,
            delays: delay::Delays::new(options.delay_nanos_min),
            budget: BUDGET_RESERVE + HEDGE_COST,
            slow: slow::SlowShards::new(),
            timestamps: bounds::Timestamps::default(),
            ids: ids::WriterIds::new(first_writer),
        }
    }

    /// Records the `wall_us` of a HELLO reply.
    pub fn set_server_time(&mut self, wall_us: u64, now: Instant) {
        self.timestamps.set_wall(wall_us, now);
    }

    /// The estimate of that clock, in microseconds since 2024.
    pub(crate) fn server_time_us(&self, now: Instant) -> u64 {
        self.timestamps.wall_us(now)
    }

    /// Records the `hedge_delay_us` of a new connection, and the time that it took to open.
    pub fn note_connection(&mut self, hedge_delay_us: u32, handshake_nanos: u64) {
        self.delays.note_connection(u64::from(hedge_delay_us) * 1000, handshake_nanos);
    }

    /// Records that some node is down, so that writes may change their route.
    pub fn note_down(&mut self, now: Instant) {
        self.timestamps.note_rerouting(now);
    }

    /// Whether any shard is slow. If none is, a first attempt needs no [`Call::choose`].
    pub fn has_slow_shards(&mut self, now: Instant) -> bool {
        let Some(slow_at) = self.slow.update(now) else { return false };
        self.timestamps.note_rerouting(slow_at);
        slow_at == now
    }

    /// Whether the entries of a batch request must have the same [`replica_set`], and not only the same first replica.
    /// A substitute would forward the other entries to that replica, and nodes never repeat an `lww` write.
    pub fn splits_by_replica_set(&mut self, mode: Mode, now: Instant) -> bool {
        (self.repeats_writes && mode == Mode::Lww)
            || self.has_slow_shards(now)
            || self.timestamps.is_rerouting(now)
    }

    fn earn(&mut self) {
        self.budget = (self.budget + u64::from(self.options.percent)).min(BUDGET_MAX);
    }

    /// Pays for a hedge, unless that would leave less than `reserve`.
    fn pay(&mut self, route: &Route, reserve: u64) -> bool {
        let cost = if route.has_feature { HEDGE_COST } else { EARLIER_HEDGE_COST };
        let left = self.budget.checked_sub(cost).filter(|left| *left >= reserve);
        left.map(|left| self.budget = left).is_some()
    }
}

/// A hash of the replicas' nodes that does not depend on their order.
#[must_use]
pub fn replica_set(replicas: &[Replica]) -> u64 {
    let hash = |it: &Replica| {
        let spread = u64::from(it.node.0).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        spread.wrapping_mul(spread >> 29 | 1)
    };
    replicas.iter().map(hash).fold(0, u64::wrapping_add)
}

//! What a client reports about itself: counters, and a `tracing` span for each request.
//!
//! Invariant: neither takes a lock or allocates, unless a subscriber has enabled the spans. Neither contains a key or
//! a value.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_wire::frame::Opcode;
use annulus_wire::status::Class;
use tracing::Span;
use tracing::field::Empty;

/// The counters of a client and its clones since it has connected, or since the process was forked.
///
/// A *request* is an operation on one key, a part of a batch, a page or a command. Sending it is an *attempt*. The
/// operations within a batch are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientMetrics {
    /// Requests that were answered, even if with a false condition.
    pub answered: u64,
    /// Requests that have ended as refused.
    pub refused: u64,
    /// Requests that have ended as not started.
    pub not_started: u64,
    /// Requests that have ended as "may be applied".
    pub may_be_applied: u64,
    /// Total time of the answered requests, from their first attempt to their answer.
    pub answered_time: Duration,
    /// The part of `answered_time` that belongs to feeds and mirrors, whose requests wait on purpose. Subtract it to
    /// measure latency, as the Python, Go and Java drivers do.
    pub feed_time: Duration,
    /// Attempts after the first of a request: retries, failovers and hedges.
    pub resends: u64,
    /// Attempts that a rate limit has refused.
    pub rate_limited: u64,
    /// Connections that were opened.
    pub connections_opened: u64,
    /// Failed attempts to connect to a known node.
    pub connect_failures: u64,
    /// Connections that are in use now.
    pub connections: usize,
    /// Nodes that count as unresponsive now.
    pub nodes_down: usize,
}

#[derive(Default)]
pub(super) struct Counter(AtomicU64);

#[derive(Default)]
pub(super) struct Counters {
    answered: Counter,
    refused: Counter,
    not_started: Counter,
    may_be_applied: Counter,
    /// Without `feed_us`.
    pub(super) answered_us: Counter,
    pub(super) feed_us: Counter,
    pub(super) resends: Counter,
    pub(super) rate_limited: Counter,
    pub(super) connections_opened: Counter,
    pub(super) connect_failures: Counter,
}

impl Counter {
    pub(super) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Counters {
    /// Counts a request that has ended, and completes its span.
    pub(super) fn ended(&self, class: Class, span: Option<Span>) {
        let (counter, outcome) = match class {
            Class::Answered => (&self.answered, "answered"),
            Class::Refused => (&self.refused, "refused"),
            Class::NotStarted => (&self.not_started, "not_started"),
            Class::MayBeApplied => (&self.may_be_applied, "may_be_applied"),
        };
        counter.add(1);
        if let Some(span) = span {
            span.record("outcome", outcome);
        }
    }

    /// The counters, without the present state.
    pub(super) fn read(&self) -> ClientMetrics {
        let feed_time = Duration::from_micros(self.feed_us.get());
        ClientMetrics {
            answered: self.answered.get(),
            refused: self.refused.get(),
            not_started: self.not_started.get(),
            may_be_applied: self.may_be_applied.get(),
            answered_time: Duration::from_micros(self.answered_us.get()) + feed_time,
            feed_time,
            resends: self.resends.get(),
            rate_limited: self.rate_limited.get(),
            connections_opened: self.connections_opened.get(),
            connect_failures: self.connect_failures.get(),
            ..ClientMetrics::default()
        }
    }
}

/// The span of a request, as a child of the caller's; `None` if it is disabled.
pub(super) fn request_span(operation: Opcode) -> Option<Span> {
    let span = tracing::debug_span!(
        target: "annulus_client",
        "annulus.request",
        ?operation,
        node = Empty,
        attempts = Empty,
        outcome = Empty,
    );
    (!span.is_disabled()).then_some(span)
}

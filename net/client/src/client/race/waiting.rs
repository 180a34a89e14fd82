//! Runs one attempt of a WATCH, which its node answers only when the key changes or the wait ends.
//!
//! Invariant: the missing reply never counts against the node. Only an unanswered PING does.

use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_model::{Instant, OriginId};
use annulus_wire::status::Status;

use super::{Flight, Race, RequestSpec};
use crate::client::Client;
use crate::client::choice::Need;
use crate::client::link::{Answer, Link};
use crate::client::types::{Error, Result};

/// All watches check their nodes at multiples of this time, in nanoseconds, and so share one PING.
const CHECK_NANOS: u64 = 1_000_000_000;
/// A connection is probed after this much silence, and its watches move when the node has been down for as long.
const SILENCE: Duration = Duration::from_millis(500);

/// Where the last attempt of a call went.
#[derive(Default)]
pub(in crate::client) struct WatchRoute {
    pub(in crate::client) link: Weak<Link>,
    pub(in crate::client) is_unanswered: bool,
    /// Its node, unless it has succeeded.
    failed: Option<OriginId>,
}

impl Client {
    pub(in crate::client) async fn attempt_watch(
        &self,
        spec: &RequestSpec<'_>,
        route: &mut WatchRoute,
    ) -> Result<Answer> {
        let clock = &self.pool.timer.clock;
        let (mut race, pool) = (Race::new(self, spec), &self.pool);
        let other =
            route.failed.and_then(|it| pool.choose(spec.token, spec.kind, &[it], Need::Best));
        race.start(other).await?;
        let mut flight = race.flights.pop().expect("the attempt was sent");
        let (link, failed) = (Arc::downgrade(&flight.link), Some(flight.node));
        *route = WatchRoute { link, is_unanswered: true, failed };
        let outcome = loop {
            let check = Instant((clock.now().0 + 1).next_multiple_of(CHECK_NANOS));
            match self.within(check, async { Ok((&mut flight.receiver).await) }).await {
                Some(outcome) => break outcome,
                None if self.pool.is_many() && self.should_move(spec, &flight) => {
                    return Err(Error::not_started(Status::UNAVAILABLE, "the node is down"));
                }
                None => {}
            }
        };
        route.is_unanswered = false;
        // The wait is no latency.
        race.began = clock.now();
        race.receive(&flight, outcome);
        race.conclude(Ok(())).inspect(|_| route.failed = None)
    }

    /// Probes a silent connection. Returns whether its node is down, and another one is healthy.
    fn should_move(&self, spec: &RequestSpec<'_>, flight: &Flight) -> bool {
        let (pool, now) = (&self.pool, self.pool.timer.clock.now());
        if Duration::from_nanos(now.nanos_since(flight.link.received_at())) < SILENCE {
            return false;
        }
        pool.overdue(flight.node, &flight.link, spec.kind, flight.sent);
        let is_down =
            pool.lock().watch(flight.node, now, &pool.options).health.is_silent_for(now, SILENCE);
        is_down && pool.choose(spec.token, spec.kind, &[flight.node], Need::Another).is_some()
    }
}

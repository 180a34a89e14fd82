//! Routes conditional writes outside linearizable namespaces.
//!
//! The replica that receives such a write checks the condition against its own data. If two replicas
//! receive writes of one key, both can find the condition true, and one update is lost.
//!
//! Invariant: a conditional write goes to the first healthy replica of its key that it has not tried,
//! and waits for a connection to that node if there is none.

use std::sync::Arc;
use std::time::Duration;

use annulus_model::{OriginId, Token};
use annulus_wire::status::Status;
use futures_channel::oneshot;

use super::Client;
use super::connect::Dialing;
use super::health::Kind;
use super::link::Link;
use super::nodes::Chosen;
use super::pool::Pool;
use super::race::RequestSpec;
use super::slots::Detour;
use super::threads::push_waiter;
use super::types::{Error, Result};

/// Pause before the next search for a slot, while attempts to connect occupy all of them.
const NO_ROOM_PAUSE: Duration = Duration::from_millis(5);

/// The state of the connection to a key's first healthy replica.
enum Route {
    Open(Chosen),
    Opening {
        node: OriginId,
        /// The connection, or `None` if the attempt failed. It stays open even if it loses its slot.
        opened: oneshot::Receiver<Option<Arc<Link>>>,
        /// Nanoseconds after which an answer of the node is overdue.
        bound: u64,
    },
    NoRoom,
    /// No such replica can be dialed.
    Unavailable,
}

impl Client {
    /// A connection to the first healthy replica that is not in `tried`; `None` if there is no such
    /// replica. A node that does not accept the connection within half of the request's remaining
    /// time counts as failed, which leaves time for the next replica.
    ///
    /// # Errors
    /// The deadline has passed. Nothing was sent.
    pub(super) async fn first_healthy_replica(
        &self,
        spec: &RequestSpec<'_>,
        tried: &[OriginId],
    ) -> Result<Option<Chosen>> {
        let Some(token) = spec.token else { return Ok(None) };
        let (pool, clock) = (&self.pool, &self.pool.timer.clock);
        loop {
            match pool.route_conditional(token, spec.kind, tried) {
                Route::Open(chosen) => return Ok(Some(chosen)),
                Route::Unavailable => return Ok(None),
                Route::NoRoom => {
                    let until = clock.after(NO_ROOM_PAUSE).min(spec.deadline);
                    let _ = pool.timer.wait_until(until).await;
                }
                Route::Opening { node, opened, bound } => {
                    let now = clock.now();
                    let overdue = now.after_nanos(bound.max(spec.deadline.nanos_since(now) / 2));
                    match self.within(overdue.min(spec.deadline), opened).await {
                        Some(Some(link)) => {
                            let now = clock.now();
                            return Ok(Some(pool.chosen(&mut pool.lock(), link, spec.kind, now)));
                        }
                        None if clock.now() >= overdue => pool.lost(node),
                        Some(None) | None => {}
                    }
                }
            }
            if clock.now() >= spec.deadline {
                let what = "no connection to a replica of the key was opened before the deadline";
                return Err(Error::not_started(Status::UNAVAILABLE, what));
            }
        }
    }
}

impl Pool {
    fn route_conditional(&self, token: Token, kind: Kind, tried: &[OriginId]) -> Route {
        let now = self.timer.clock.now();
        let mut guard = self.lock();
        let state = &mut *guard;
        self.connect_standby(state, now);
        if self.rejection(state, now).is_some() {
            return Route::Unavailable;
        }
        let routes = Arc::clone(&state.routes);
        let mut untried = routes.replicas(token).iter().filter(|it| !tried.contains(&it.node));
        let Some(&replica) = untried.find(|it| self.is_near_and_healthy(state, it.node, now))
        else {
            return Route::Unavailable;
        };
        match self.link_for(state, replica, Detour::SameNode, now) {
            Ok(link) => Route::Open(self.chosen(state, link, kind, now)),
            Err(Dialing::NoRoom) => Route::NoRoom,
            Err(Dialing::Postponed) => Route::Unavailable,
            Err(Dialing::InProgress) => {
                let (node, (sender, opened)) = (replica.node, oneshot::channel());
                push_waiter(state.awaited.entry(node).or_default(), sender);
                let bound = state.watch(node, now, &self.options).health.bound(kind);
                Route::Opening { node, opened, bound }
            }
        }
    }
}

//! Notices that the nodes reject the client's login, so that calls fail at once instead of waiting for a connection.
//!
//! The login is *in doubt* from a `DENIED` that ends a connection or an attempt to connect, until a connection opens.
//! It is *rejected* if a node has recently refused it, and every other node has too or is down.
//!
//! Invariants: only attempts with the current login count. While the login is in doubt, no request is sent to a silent
//! node. A call that fails because of the login starts an introduction, so the client recovers by itself.

use std::io;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use annulus_model::{Instant, OriginId};
use annulus_wire::status::Status;
use futures_channel::oneshot;

use super::Client;
use super::connect::Backoff;
use super::health::{Health, NodeState};
use super::pool::{Pool, State};
use super::threads::{contain_panic, push_waiter};
use super::types::{Error, Result};
use crate::client_connection::Lost;

impl State {
    /// Whether the node's connections must not be used: the node is silent, and has not noticed an expired secret.
    pub(super) fn is_withheld(&mut self, node: OriginId, now: Instant) -> bool {
        self.rejections.is_in_doubt && self.is_silent(node, now) && !self.has_refused(node)
    }

    fn is_silent(&mut self, node: OriginId, now: Instant) -> bool {
        self.watched.get_mut(&node).is_some_and(|it| it.health.node_state(now) == NodeState::Silent)
    }

    fn has_refused(&self, node: OriginId) -> bool {
        let known = [self.addresses.get(&node), self.reached.get(&node), self.listed_address(node)];
        known.into_iter().flatten().any(|address| self.rejections.by_address.contains_key(address))
    }
}

impl Pool {
    /// A node has closed a connection with `DENIED`. The next request tries the login on all standby nodes at once.
    pub(super) fn doubt_login(&self) {
        let mut state = self.lock();
        (state.rejections.is_in_doubt, state.is_spread) = (true, false);
    }

    /// Records how an attempt to connect has ended, and calls `done`, which applies its result.
    pub(super) fn note_attempt<T>(
        &self,
        address: String,
        login_number: u64,
        result: io::Result<T>,
        done: impl FnOnce(io::Result<T>),
    ) {
        let now = self.timer.clock.now();
        let mut state = self.lock();
        let was_in_doubt = state.rejections.is_in_doubt;
        match &result {
            _ if login_number != self.settings().login_number => {}
            Err(error) if is_denied(error) => {
                let what = format!("{address}: {error}");
                state.rejections.by_address.insert(address, (now, what));
                state.rejections.is_in_doubt = true;
            }
            _ => _ = state.rejections.by_address.remove(&address),
        }
        drop(state);
        done(result);
        let mut state = self.lock();
        let outcome = match self.rejection(&mut state, now) {
            Some(error) => Err(error),
            None if was_in_doubt && !state.rejections.is_in_doubt => Ok(()),
            None => return,
        };
        let waiting = std::mem::take(&mut state.rejections.waiting);
        drop(state);
        for sender in waiting {
            contain_panic(|| sender.send(outcome.clone()));
        }
    }

    /// The error of a call, if the login is rejected.
    pub(super) fn rejection(&self, state: &mut State, now: Instant) -> Option<Error> {
        let error = self.recent_refusal(state, now)?;
        let nodes: Vec<OriginId> = state.addresses.keys().copied().collect();
        let is_unusable = |node| match state.slots.link_to(node) {
            Some(_) => state.is_withheld(node, now),
            None => state.is_silent(node, now) || state.has_refused(node),
        };
        nodes.into_iter().all(is_unusable).then_some(error)
    }

    pub(super) fn is_login_rejected(&self) -> bool {
        self.rejection(&mut self.lock(), self.timer.clock.now()).is_some()
    }

    /// The address and the error of the latest refusal, unless that address has since failed in another way.
    pub(super) fn last_denial(&self) -> Option<String> {
        self.lock().rejections.by_address.values().max().map(|(_, what)| what.clone())
    }

    /// A refusal counts for longer than the introductions of failing calls take to renew it.
    fn recent_refusal(&self, state: &State, now: Instant) -> Option<Error> {
        if !state.rejections.is_in_doubt {
            return None;
        }
        let (at, what) = state.rejections.by_address.values().max()?;
        let age = Duration::from_nanos(now.nanos_since(*at));
        (age < self.options.connect_timeout.saturating_mul(2)).then(|| Error::Unreachable {
            what: format!(
                "the nodes reject the login ({what}); give the client a valid one, in a program with `set_login`"
            ),
        })
    }

    /// Forgets the failures of the previous login, and repeats its attempts with the new one.
    pub(super) fn forget_failures(&self, state: &mut State, now: Instant) {
        let mut refusing: Vec<OriginId> = state.watched.keys().copied().collect();
        refusing.retain(|node| state.has_refused(*node) && state.slots.link_to(*node).is_none());
        for node in refusing {
            let health = Health::new(now, self.options.suspect_after_min);
            state.watch(node, now, &self.options).health = health;
        }
        state.rejections.by_address.clear();
        state.watched.values_mut().for_each(|watched| watched.backoff = Backoff::default());
        self.repeat_attempts(state, now);
        if state.rejections.is_in_doubt {
            state.is_spread = false;
            self.connect_standby(state, now);
        }
    }
}

fn is_denied(error: &io::Error) -> bool {
    let lost = error.get_ref().and_then(|it| it.downcast_ref::<Lost>());
    matches!(lost, Some(Lost::Refused { status: Status::DENIED, .. }))
}

impl Client {
    /// Waits for a connection, unless the login is rejected.
    pub(super) async fn reconnect(&self, deadline: Instant) -> Result<()> {
        let (pool, clock) = (&self.pool, &self.pool.timer.clock);
        let (sender, mut decided) = oneshot::channel();
        let mut introduced = pool.introduce();
        {
            let mut state = pool.lock();
            if let Some(error) = pool.rejection(&mut state, clock.now()) {
                return Err(pool.check_open().err().unwrap_or(error));
            }
            push_waiter(&mut state.rejections.waiting, sender);
        }
        let either = std::future::poll_fn(|context| match Pin::new(&mut decided).poll(context) {
            Poll::Pending => Pin::new(&mut introduced).poll(context),
            ready @ Poll::Ready(_) => ready,
        });
        match self.within(deadline, either).await {
            Some(Ok(())) => Ok(()),
            Some(Err(error)) => Err(pool.rejection(&mut pool.lock(), clock.now()).unwrap_or(error)),
            None => {
                let refusal = pool.recent_refusal(&pool.lock(), clock.now());
                Err(refusal.unwrap_or_else(|| self.no_response()))
            }
        }
    }
}

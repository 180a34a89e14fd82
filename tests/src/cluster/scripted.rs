//! Clients that are written as `async` functions, with their connections and timers.
//!
//! Invariant: they exchange only bytes with the shard servers of production, over the same streams as other clients.
//! All of them are polled, in order, after every delivery and timer, so they need no wakers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use annulus_engine::model::Instant;
use annulus_node::ConnectionKey;
use futures_util::future::LocalBoxFuture;

use super::SimCluster;
use super::client::ClientAction;
use super::wires::Output;

/// The bit that marks the keys of their connections.
const SCRIPTED: u64 = 1 << 62;

/// The protocol of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Protocol {
    Native,
    Redis,
}

/// The connections and timers of all scripted clients.
#[derive(Clone, Default)]
pub(crate) struct Scripted(Rc<RefCell<State>>);

#[derive(Default)]
struct State {
    now: Instant,
    actions: Vec<ClientAction>,
    inboxes: BTreeMap<ConnectionKey, Inbox>,
    connections_made: u32,
    has_input: bool,
    /// The earliest time that a client waits for.
    wake_at: Option<Instant>,
}

#[derive(Default)]
struct Inbox {
    bytes: Vec<u8>,
    is_closed: bool,
}

/// A connection to a random shard of a node. Closed when dropped.
pub(crate) struct Socket {
    scripted: Scripted,
    key: ConnectionKey,
}

/// Why no bytes have arrived.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NoInput {
    Closed,
    TimedOut,
}

/// Whether the connection belongs to a scripted client.
pub(super) fn is_scripted(key: ConnectionKey) -> bool {
    key.0 & SCRIPTED != 0
}

impl Protocol {
    /// The numbers of its connections. The server takes a number as the index of a slot.
    fn numbers(self) -> Range<u32> {
        match self {
            Protocol::Native => 32..256,
            Protocol::Redis => 640..704,
        }
    }
}

impl Scripted {
    pub(crate) fn now(&self) -> Instant {
        self.0.borrow().now
    }

    pub(crate) fn connect(&self, node: u32, protocol: Protocol) -> Socket {
        let (state, numbers) = (&mut *self.0.borrow_mut(), protocol.numbers());
        let key = loop {
            state.connections_made += 1;
            let number = numbers.start + state.connections_made % (numbers.end - numbers.start);
            if state.inboxes.keys().all(|key| key.0 & 0xffff_ffff != u64::from(number)) {
                let count = u64::from(state.connections_made);
                break ConnectionKey(SCRIPTED | count << 32 | u64::from(number));
            }
        };
        state.inboxes.insert(key, Inbox::default());
        state.actions.push(ClientAction::Connect(key, node));
        Socket { scripted: self.clone(), key }
    }

    pub(crate) async fn sleep(&self, nanos: u64) {
        self.wait(self.now().after_nanos(nanos), |_| None::<()>).await;
    }

    /// Waits until `take` returns something, or returns `None` at the deadline.
    async fn wait<T>(
        &self,
        deadline: Instant,
        take: impl Fn(&mut State) -> Option<T>,
    ) -> Option<T> {
        let poll = |_: &mut Context<'_>| {
            let state = &mut *self.0.borrow_mut();
            let taken = take(state);
            if taken.is_some() || state.now >= deadline {
                return Poll::Ready(taken);
            }
            state.wake_at = Some(state.wake_at.map_or(deadline, |at| at.min(deadline)));
            Poll::Pending
        };
        std::future::poll_fn(poll).await
    }

    pub(super) fn deliver(&self, key: ConnectionKey, output: Output) {
        let state = &mut *self.0.borrow_mut();
        let Some(inbox) = state.inboxes.get_mut(&key) else { return };
        match output {
            Output::Bytes(bytes) => inbox.bytes.extend(bytes),
            Output::Closed => inbox.is_closed = true,
        }
        state.has_input = true;
    }
}

impl Socket {
    pub(crate) fn send(&self, bytes: Vec<u8>) {
        if !bytes.is_empty() {
            self.scripted.0.borrow_mut().actions.push(ClientAction::Send(self.key, bytes));
        }
    }

    pub(crate) async fn receive(&self, deadline: Instant) -> Result<Vec<u8>, NoInput> {
        let take = |state: &mut State| {
            let inbox = state.inboxes.get_mut(&self.key).expect("the connection is open");
            match inbox.bytes.is_empty() {
                true => inbox.is_closed.then_some(Err(NoInput::Closed)),
                false => Some(Ok(std::mem::take(&mut inbox.bytes))),
            }
        };
        self.scripted.wait(deadline, take).await.unwrap_or(Err(NoInput::TimedOut))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let state = &mut *self.scripted.0.borrow_mut();
        state.inboxes.remove(&self.key);
        state.actions.push(ClientAction::Close(self.key));
    }
}

impl SimCluster {
    pub(crate) fn scripted(&self) -> Scripted {
        self.scripted.clone()
    }

    /// Runs the cluster and these clients until all of them have ended. Returns their results in order.
    pub(crate) fn run_scripted<T>(&mut self, mut clients: Vec<LocalBoxFuture<'_, T>>) -> Vec<T> {
        let mut results: Vec<Option<T>> = clients.iter().map(|_| None).collect();
        let (scripted, mut context) = (self.scripted(), Context::from_waker(Waker::noop()));
        loop {
            let now = self.now();
            scripted.0.borrow_mut().now = now;
            for (client, result) in clients.iter_mut().zip(&mut results) {
                if result.is_none()
                    && let Poll::Ready(ended) = client.as_mut().poll(&mut context)
                {
                    *result = Some(ended);
                }
            }
            let (mut actions, wake_at) = {
                let state = &mut *scripted.0.borrow_mut();
                state.has_input = false;
                (std::mem::take(&mut state.actions), state.wake_at.take())
            };
            self.grant(&mut actions, now);
            let Some(until) = wake_at else {
                return results.into_iter().map(|it| it.expect("no client waits")).collect();
            };
            self.drive_until(until, |_| scripted.0.borrow().has_input);
        }
    }
}

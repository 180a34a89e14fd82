//! Keeps operations of a client on one key in the order in which they were started.
//!
//! A server keeps the order of one connection. But a client has several, opens new ones while
//! requests are in flight, and resends what a busy server has refused: the write that was started
//! first could be applied last. So an operation waits here for earlier ones on its key, unless all
//! of them are reads.
//!
//! Invariant: an operation is woken when those before it have ended, and never waits beyond their
//! deadlines, so that a future that is no longer polled does not block others forever.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ahash::AHashMap;
use annulus_model::{Instant, Token};
use annulus_wire::status::Status;
use futures_channel::oneshot;

use super::Client;
use super::fork::Process;
use super::types::{Error, Result};

/// What an operation does with a key. A write sorts before a read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Intent {
    Write,
    Read,
}

/// An operation's use of one key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyUse {
    pub(super) token: Token,
    pub(super) intent: Intent,
}

/// An operation in flight, or one that waits.
struct Entry {
    id: u64,
    is_read: bool,
    deadline: Instant,
    wake: Option<oneshot::Sender<()>>,
}

/// Operations on one key, oldest first. Usually there is one, which needs no extra allocation.
struct Queue {
    first: Entry,
    others: Vec<Entry>,
}

impl Queue {
    fn entries(&mut self) -> impl Iterator<Item = &mut Entry> {
        std::iter::once(&mut self.first).chain(&mut self.others)
    }

    /// Until when the operation must wait for earlier ones; `None`: no need to wait.
    fn blocked_until(&mut self, id: u64) -> Option<Instant> {
        let is_read = self.entries().find(|entry| entry.id == id)?.is_read;
        let before = self.entries().take_while(|entry| entry.id != id);
        before.filter(|entry| !(is_read && entry.is_read)).map(|entry| entry.deadline).max()
    }

    /// Wakes operations that no longer have to wait.
    fn wake(&mut self) {
        let mut only_reads = true;
        for (index, entry) in self.entries().enumerate() {
            only_reads &= entry.is_read;
            if index > 0 && !only_reads {
                return;
            }
            if let Some(wake) = entry.wake.take() {
                // Its future may have been dropped.
                let _ = wake.send(());
            }
        }
    }
}

#[derive(Default)]
struct State {
    queues: AHashMap<Token, Queue>,
    next_id: u64,
}

/// The operations of all clones of a client.
#[derive(Default)]
pub(super) struct KeyOrder(Mutex<State>);

impl KeyOrder {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an operation to the queue of each of these keys.
    fn enter(&self, keys: &[KeyUse], deadline: Instant) -> u64 {
        let mut state = self.lock();
        state.next_id += 1;
        let id = state.next_id;
        for &KeyUse { token, intent } in keys {
            let entry = Entry { id, is_read: intent == Intent::Read, deadline, wake: None };
            match state.queues.get_mut(&token) {
                Some(queue) => queue.others.push(entry),
                None => _ = state.queues.insert(token, Queue { first: entry, others: Vec::new() }),
            }
        }
        id
    }

    /// A wait for earlier operations on the key, and when to stop waiting; `None`: there are none.
    fn wait(
        &self,
        token: Token,
        id: u64,
        now: Instant,
    ) -> Option<(oneshot::Receiver<()>, Instant)> {
        let mut state = self.lock();
        let queue = state.queues.get_mut(&token)?;
        let until = queue.blocked_until(id).filter(|until| now < *until)?;
        let (wake, receiver) = oneshot::channel();
        queue.entries().find(|entry| entry.id == id)?.wake = Some(wake);
        Some((receiver, until))
    }

    /// `process` created the operation.
    fn leave(&self, token: Token, id: u64, process: Process) {
        let Some(mut state) = process.lock_for_drop(&self.0) else { return };
        let Some(queue) = state.queues.get_mut(&token) else { return };
        if queue.first.id != id {
            queue.others.retain(|entry| entry.id != id);
        } else if queue.others.is_empty() {
            state.queues.remove(&token);
            return;
        } else {
            queue.first = queue.others.remove(0);
        }
        queue.wake();
    }
}

/// The keys of an operation in flight. Operations behind it continue when this is dropped.
pub(super) struct OrderGuard {
    order: Arc<KeyOrder>,
    process: Process,
    id: u64,
    first: Token,
    others: Vec<KeyUse>,
}

impl Drop for OrderGuard {
    fn drop(&mut self) {
        self.order.leave(self.first, self.id, self.process);
        for key in &self.others {
            self.order.leave(key.token, self.id, self.process);
        }
    }
}

impl Client {
    /// Waits for earlier operations on a key.
    ///
    /// # Errors
    /// [`Error::NotStarted`] when the deadline passes meanwhile.
    pub(super) async fn turn(
        &self,
        token: Token,
        intent: Intent,
        deadline: Instant,
    ) -> Result<OrderGuard> {
        let turn = self.enter_queue(token, intent, deadline);
        self.wait_for_turn(&turn, deadline).await?;
        Ok(turn)
    }

    /// The turn of a write, if there is no need to wait for it.
    pub(super) fn try_turn(&self, token: Token, deadline: Instant) -> Option<OrderGuard> {
        let turn = self.enter_queue(token, Intent::Write, deadline);
        turn.order.wait(token, turn.id, self.pool.timer.clock.now()).is_none().then_some(turn)
    }

    fn enter_queue(&self, token: Token, intent: Intent, deadline: Instant) -> OrderGuard {
        let order = Arc::clone(&self.pool.order);
        let id = order.enter(&[KeyUse { token, intent }], deadline);
        OrderGuard { order, process: self.pool.process, id, first: token, others: Vec::new() }
    }

    /// As [`Client::turn`], for several distinct keys.
    pub(super) async fn turn_of_all(
        &self,
        mut keys: Vec<KeyUse>,
        deadline: Instant,
    ) -> Result<Option<OrderGuard>> {
        let order = Arc::clone(&self.pool.order);
        let id = order.enter(&keys, deadline);
        let Some(KeyUse { token: first, .. }) = keys.pop() else { return Ok(None) };
        let turn = OrderGuard { order, process: self.pool.process, id, first, others: keys };
        self.wait_for_turn(&turn, deadline).await?;
        Ok(Some(turn))
    }

    async fn wait_for_turn(&self, turn: &OrderGuard, deadline: Instant) -> Result<()> {
        let clock = &self.pool.timer.clock;
        let others = turn.others.iter().map(|key| key.token);
        let mut now = clock.now();
        for token in std::iter::once(turn.first).chain(others) {
            while let Some((woken, until)) = turn.order.wait(token, turn.id, now) {
                // Woken, or the deadlines of those before it have passed.
                let _ = self.within(until.min(deadline), woken).await;
                now = clock.now();
                if now >= deadline {
                    let what =
                        "the deadline passed while waiting for earlier operations on the key";
                    return Err(Error::not_started(Status::EXPIRED, what));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE: Instant = Instant(1_000);

    fn waits(order: &KeyOrder, id: u64) -> bool {
        order.wait(Token(7), id, Instant(0)).is_some()
    }

    #[test]
    fn writes_wait_for_all_and_reads_wait_only_for_writes() {
        let order = KeyOrder::default();
        let enter = |intent| order.enter(&[KeyUse { token: Token(7), intent }], LATE);
        let (read, other_read, write, last) =
            (enter(Intent::Read), enter(Intent::Read), enter(Intent::Write), enter(Intent::Read));
        assert!(!waits(&order, read) && !waits(&order, other_read));
        assert!(waits(&order, write) && waits(&order, last));
        order.leave(Token(7), read, Process::current());
        assert!(waits(&order, write));
        let (mut woken, _) = order.wait(Token(7), write, Instant(0)).expect("one is before it");
        order.leave(Token(7), other_read, Process::current());
        assert_eq!(woken.try_recv(), Ok(Some(())));
        assert!(!waits(&order, write) && waits(&order, last));
        order.leave(Token(7), write, Process::current());
        assert!(!waits(&order, last));
        order.leave(Token(7), last, Process::current());
        assert!(order.lock().queues.is_empty());
    }

    #[test]
    fn wait_is_bounded_by_the_deadlines_of_earlier_operations() {
        let order = KeyOrder::default();
        order.enter(&[KeyUse { token: Token(7), intent: Intent::Write }], LATE);
        let second =
            order.enter(&[KeyUse { token: Token(7), intent: Intent::Write }], Instant(2_000));
        assert_eq!(order.wait(Token(7), second, Instant(0)).map(|(_, until)| until), Some(LATE));
        assert!(order.wait(Token(7), second, LATE).is_none());
    }
}

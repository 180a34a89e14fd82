//! Keeps operations of a client on one key in the order in which they were started.
//!
//! A server keeps the order of one connection. But a client has several, opens new ones while
//! requests are in flight, and resends what a busy server has refused: the write that was started
//! first could be applied last. So an operation waits here for earlier ones on its key, unless all
//! of them are reads. A blocking call waits only for those that its own thread has started.
//!
//! Invariant: an operation is woken when those before it have ended, and never waits beyond their
//! deadlines, so that a future that is no longer polled does not block others forever. Entering and leaving
//! a queue take logarithmic time.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ahash::AHashMap;
use annulus_model::{Instant, Token};
use annulus_wire::status::Status;
use futures_channel::oneshot;

use super::Client;
use super::fork::Process;
use super::types::{Error, Result};

/// How the operations of a handle take part in the order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// They wait for earlier operations, and hold later ones back.
    Hold,
    /// They only wait, and only for their own thread's operations. Their callers are blocked, so any later operation is
    /// another caller's.
    Wait,
    Skip,
}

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
    /// The [`current_thread`] that has started it.
    thread: usize,
    wake: Option<oneshot::Sender<()>>,
}

/// Operations on one key, oldest first. Usually there is one, which needs no extra allocation.
struct Queue {
    first: Entry,
    others: BTreeMap<u64, Entry>,
    /// The IDs of the writes among `others`.
    writes: BTreeSet<u64>,
}

/// Identifies the calling thread among the living ones.
fn current_thread() -> usize {
    thread_local!(static MARK: u8 = const { 0 });
    MARK.with(|mark| std::ptr::from_ref(mark).addr())
}

impl Entry {
    fn new(id: u64, intent: Intent, deadline: Instant) -> Entry {
        let (is_read, thread) = (intent == Intent::Read, current_thread());
        Entry { id, is_read, deadline, thread, wake: None }
    }

    fn wake(&mut self) {
        // Its future may have been dropped.
        let _ = self.wake.take().map(|wake| wake.send(()));
    }
}

impl Queue {
    fn push(&mut self, entry: Entry) {
        self.writes.extend((!entry.is_read).then_some(entry.id));
        self.others.insert(entry.id, entry);
    }

    fn write_before(&self, id: u64) -> Option<&Entry> {
        let other = self.writes.range(..id).next_back().map(|id| &self.others[id]);
        other.or((!self.first.is_read).then_some(&self.first))
    }

    /// The last operation for which this one must wait.
    fn blocker(&self, id: u64) -> Option<&Entry> {
        match self.others.get(&id)?.is_read {
            true => self.write_before(id),
            false => Some(self.others.range(..id).next_back().map_or(&self.first, |it| it.1)),
        }
    }

    /// Removes an operation, and wakes those that no longer have to wait. Returns false if it is the only one.
    fn remove(&mut self, id: u64) -> bool {
        let was_write = if self.first.id == id {
            let Some((_, mut next)) = self.others.pop_first() else { return false };
            self.writes.remove(&next.id);
            next.wake();
            !std::mem::replace(&mut self.first, next).is_read
        } else {
            self.others.remove(&id);
            self.writes.remove(&id)
        };
        if was_write && self.write_before(id).is_none() {
            let later = self.others.range_mut(id..).map(|it| it.1);
            later.take_while(|entry| entry.is_read).for_each(Entry::wake);
        }
        true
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
        self.enter_as(None, keys, deadline)
    }

    /// With the ID of an operation that has left, a write enters ahead of the later ones that still wait.
    fn enter_as(&self, id: Option<u64>, keys: &[KeyUse], deadline: Instant) -> u64 {
        let mut state = self.lock();
        // The odd IDs are left for `enter_behind_own`.
        state.next_id += 2;
        let id = id.unwrap_or(state.next_id);
        for &KeyUse { token, intent } in keys {
            let entry = Entry::new(id, intent, deadline);
            match state.queues.get_mut(&token) {
                Some(queue) => queue.push(entry),
                None => {
                    _ = state.queues.insert(
                        token,
                        Queue { first: entry, others: BTreeMap::new(), writes: BTreeSet::new() },
                    )
                }
            }
        }
        id
    }

    /// Enters directly behind the last conflicting operation of the calling thread, if there is one.
    fn enter_behind_own(&self, KeyUse { token, intent }: KeyUse, deadline: Instant) -> Option<u64> {
        let mut state = self.lock();
        let (queue, thread) = (state.queues.get_mut(&token)?, current_thread());
        let mut entries = std::iter::once(&queue.first).chain(queue.others.values());
        let own =
            entries.rfind(|it| it.thread == thread && (intent == Intent::Write || !it.is_read));
        let id = own?.id + 1;
        queue.push(Entry::new(id, intent, deadline));
        Some(id)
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
        let until = loop {
            match *queue.blocker(id)? {
                Entry { deadline, .. } if now < deadline => break deadline,
                Entry { id: expired, .. } => _ = queue.remove(expired),
            }
        };
        let (wake, receiver) = oneshot::channel();
        queue.others.get_mut(&id)?.wake = Some(wake);
        Some((receiver, until))
    }

    /// `process` created the operation.
    fn leave(&self, token: Token, id: u64, process: Process) {
        let Some(mut state) = process.lock_for_drop(&self.0) else { return };
        let Some(queue) = state.queues.get_mut(&token) else { return };
        if !queue.remove(id) {
            state.queues.remove(&token);
        }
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

impl OrderGuard {
    pub(super) fn rank(&self) -> u64 {
        self.id
    }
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
        let turn = self.enter_queue(token, intent, None, deadline);
        self.wait_for_turn(&turn, deadline).await?;
        Ok(turn)
    }

    /// Waits for the earlier operations on a key that the calling thread has started.
    ///
    /// # Errors
    /// As [`Client::turn`].
    pub(super) async fn wait_for_own(&self, key: KeyUse, deadline: Instant) -> Result<()> {
        let Some(id) = self.pool.order.enter_behind_own(key, deadline) else { return Ok(()) };
        let (order, process) = (Arc::clone(&self.pool.order), self.pool.process);
        let turn = OrderGuard { order, process, id, first: key.token, others: Vec::new() };
        self.wait_for_turn(&turn, deadline).await
    }

    /// The turn of a write, if there is no need to wait for it.
    pub(super) fn try_turn(&self, token: Token, deadline: Instant) -> Option<OrderGuard> {
        let turn = self.enter_queue(token, Intent::Write, None, deadline);
        turn.order.wait(token, turn.id, self.pool.timer.clock.now()).is_none().then_some(turn)
    }

    /// Enters at the end, or with the `rank` of a dropped guard.
    pub(super) fn enter_queue(
        &self,
        token: Token,
        intent: Intent,
        rank: Option<u64>,
        deadline: Instant,
    ) -> OrderGuard {
        let order = Arc::clone(&self.pool.order);
        let id = order.enter_as(rank, &[KeyUse { token, intent }], deadline);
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

    pub(super) async fn wait_for_turn(&self, turn: &OrderGuard, deadline: Instant) -> Result<()> {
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
    fn long_queue_wakes_each_operation_exactly_when_it_is_free() {
        let order = KeyOrder::default();
        let mut queue: Vec<_> = (0..200_u64)
            .map(|at| {
                let intent = if at * at % 7 < 2 { Intent::Write } else { Intent::Read };
                let id = order.enter(&[KeyUse { token: Token(7), intent }], LATE);
                (id, intent, order.wait(Token(7), id, Instant(0)).map(|it| it.0))
            })
            .collect();
        while !queue.is_empty() {
            let (id, ..) = queue.remove(queue.len().pow(2) % 11 % queue.len());
            order.leave(Token(7), id, Process::current());
            let mut only_reads = true;
            for (at, (_, intent, woken)) in queue.iter_mut().enumerate() {
                only_reads &= *intent == Intent::Read;
                woken.take_if(|it| it.try_recv() == Ok(Some(())));
                assert_eq!(woken.is_none(), at == 0 || only_reads);
            }
        }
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

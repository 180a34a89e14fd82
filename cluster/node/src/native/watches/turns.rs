//! The *arbiter* of a lock: decides which waiting call may write the lock next. It normally runs on the key's first
//! replica, and knows one call of each shard (`queues.rs`).
//!
//! ```text
//! calls wait -> a read finds the key absent -> the oldest call has its turn -> the key is written: the turn ends
//!                                                                           -> nothing happens: roll call
//! ```
//! In a *roll call*, all calls must send their requests again. The calls of a paused host then cost one turn together.
//!
//! Invariant: a turn only orders the writes of a lock, and their conditions exclude each other. So nothing is stored, and two
//! arbiters of one key cost only fairness. A key is read while calls wait for it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use annulus_engine::model::{Instant, Timestamp};

use super::table::{KeyName, WatchTable, since_us};
use crate::delivery::answer::Origin;
use crate::requests::feed::query::{TurnReply, TurnRequest, TurnStep};
use crate::timeouts::{ROLL_CALL_NANOS, TURN_NANOS, TURN_WAIT_NANOS};

/// With this many locks, the shard takes no further ones from other shards.
const LOCKS_MAX: usize = 8192;

/// A call that waits at another shard, or at this one.
struct Candidate {
    waiter: u64,
    /// When it began to wait, in microseconds of this shard's clock.
    since_us: i64,
    until: Instant,
    origin: Origin,
}

#[derive(Clone, Copy)]
struct Turn {
    waiter: u64,
    /// A write above this timestamp ends it.
    after: Timestamp,
    until: Instant,
}

#[derive(Default)]
struct Lock {
    candidates: Vec<Candidate>,
    turn: Option<Turn>,
    /// The timestamp of the key's last write, if a read has found it absent since the last turn.
    free_after: Option<Timestamp>,
    /// The last turn that was not used. Until the key is written, other calls go first.
    unused: Option<Turn>,
    roll_call_until: Option<Instant>,
    /// The last read has failed, so the next call needs another one.
    is_unread: bool,
    /// The timeouts are doubled, because the writes cross between data centres.
    is_distant: bool,
    due: Option<Instant>,
}

/// What the arbiter knows when a request arrives.
#[derive(Clone, Copy)]
pub(crate) struct Arrival {
    pub(crate) now: Instant,
    /// The shard's hybrid clock.
    pub(crate) clock: Timestamp,
    pub(crate) is_distant: bool,
}

/// The locks for which this shard is the arbiter.
#[derive(Default)]
pub(crate) struct Turns {
    locks: BTreeMap<Rc<KeyName>, Lock>,
    timers: BTreeSet<(Instant, Rc<KeyName>)>,
    /// The locks that have changed since [`Turns::decide`].
    changed: BTreeSet<Rc<KeyName>>,
    /// The replies to send.
    pub(crate) replies: Vec<(Origin, TurnReply)>,
}

impl Lock {
    fn after(&self, now: Instant, nanos: u64) -> Instant {
        now.after_nanos(nanos << u32::from(self.is_distant))
    }

    fn begin_turn(&mut self, now: Instant, waiter: u64, after: Timestamp) {
        self.turn = Some(Turn { waiter, after, until: self.after(now, TURN_NANOS) });
        self.free_after = None;
    }

    /// The index of the call that is next if the key has not been written after this timestamp.
    fn next(&self, written: Timestamp) -> Option<usize> {
        let has_failed =
            |waiter| self.unused.is_some_and(|it| it.waiter == waiter && written <= it.after);
        let rank =
            |at: &usize| (has_failed(self.candidates[*at].waiter), self.candidates[*at].since_us);
        (0..self.candidates.len()).min_by_key(rank)
    }
}

impl Turns {
    pub(crate) fn is_empty(&self) -> bool {
        self.locks.is_empty()
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|(due, _)| *due)
    }

    /// Whether it takes a request of another shard for this lock.
    pub(crate) fn has_room(&self, name: &KeyName) -> bool {
        self.locks.len() < LOCKS_MAX || self.locks.contains_key(name)
    }

    /// Every request replaces the earlier one of its call, and ends that call's turn.
    pub(crate) fn receive(
        &mut self,
        table: &mut WatchTable,
        name: &Rc<KeyName>,
        Arrival { now, clock, is_distant }: Arrival,
        TurnRequest { waiter, waited_us, step, has_seen_absence }: TurnRequest,
        origin: Origin,
    ) {
        let is_contended = self.locks.contains_key(name);
        let lock = self.locks.entry(Rc::clone(name)).or_default();
        lock.is_distant = is_distant;
        let earlier = lock.candidates.extract_if(.., |it| it.waiter == waiter);
        self.replies.extend(earlier.map(|it| (it.origin, TurnReply::NoTurn)));
        if let Some(turn) = lock.turn.take_if(|it| it.waiter == waiter) {
            (lock.unused, lock.free_after) = (Some(turn), None);
            table.read_if_pinned(name);
        }
        match step {
            TurnStep::Probe | TurnStep::Wait if has_seen_absence && !is_contended => {
                lock.begin_turn(now, waiter, clock);
                self.replies.push((origin, TurnReply::Turn));
            }
            TurnStep::Wait => {
                let (since_us, until) =
                    (since_us(now, waited_us), now.after_nanos(TURN_WAIT_NANOS));
                lock.candidates.push(Candidate { waiter, since_us, until, origin });
                if std::mem::take(&mut lock.is_unread) {
                    table.read_if_pinned(name);
                }
            }
            TurnStep::Probe | TurnStep::Leave => self.replies.push((origin, TurnReply::NoTurn)),
        }
        self.changed.insert(Rc::clone(name));
    }

    /// A read has found the key with this last write, and with a value or without.
    pub(crate) fn read_succeeded(
        &mut self,
        name: &Rc<KeyName>,
        written: Timestamp,
        is_taken: bool,
    ) {
        let Some(lock) = self.locks.get_mut(name) else { return };
        lock.turn.take_if(|turn| is_taken || written > turn.after);
        lock.free_after = (!is_taken && lock.turn.is_none()).then_some(written);
        self.changed.insert(Rc::clone(name));
    }

    /// The calls must look for another arbiter, because this one could miss a release.
    pub(crate) fn read_failed(&mut self, name: &Rc<KeyName>) {
        let Some(lock) = self.locks.get_mut(name) else { return };
        (lock.is_unread, lock.free_after) = (true, None);
        self.replies.extend(lock.candidates.drain(..).map(|it| (it.origin, TurnReply::Failed)));
        self.changed.insert(Rc::clone(name));
    }

    /// The same for all locks.
    pub(crate) fn fail_all(&mut self) {
        let names: Vec<Rc<KeyName>> = self.locks.keys().cloned().collect();
        names.iter().for_each(|name| self.read_failed(name));
    }

    /// Handles the changes and the timers. Returns the keys that it has pinned, whose sources must be followed.
    pub(crate) fn decide(&mut self, table: &mut WatchTable, now: Instant) -> Vec<Rc<KeyName>> {
        while self.timers.first().is_some_and(|(due, _)| *due <= now) {
            self.changed.extend(self.timers.pop_first().map(|(_, name)| name));
        }
        let mut pinned = Vec::new();
        while let Some(name) = self.changed.pop_first() {
            let lock = self.locks.get_mut(&name).expect("only this loop removes a lock");
            let late = lock.candidates.extract_if(.., |it| it.until <= now);
            self.replies.extend(late.map(|it| (it.origin, TurnReply::NoTurn)));
            lock.roll_call_until.take_if(|until| *until <= now);
            if let Some(turn) = lock.turn.take_if(|it| it.until <= now)
                && !lock.candidates.is_empty()
            {
                lock.unused = Some(turn);
                lock.roll_call_until = Some(lock.after(now, ROLL_CALL_NANOS));
                self.replies
                    .extend(lock.candidates.drain(..).map(|it| (it.origin, TurnReply::RollCall)));
                table.read_if_pinned(&name);
            }
            if let Some(written) = lock.free_after.filter(|_| lock.roll_call_until.is_none())
                && let Some(at) = lock.next(written)
            {
                let Candidate { waiter, origin, .. } = lock.candidates.swap_remove(at);
                lock.begin_turn(now, waiter, written);
                self.replies.push((origin, TurnReply::Turn));
            }
            let waits = lock.candidates.iter().map(|it| it.until);
            let due = waits.chain(lock.turn.map(|it| it.until)).chain(lock.roll_call_until).min();
            if let Some(old) = std::mem::replace(&mut lock.due, due) {
                self.timers.remove(&(old, Rc::clone(&name)));
            }
            self.timers.extend(due.map(|due| (due, Rc::clone(&name))));
            if due.is_none() {
                self.locks.remove(&name);
                table.unpin(&name);
            } else if !lock.candidates.is_empty() && table.pin(&name) {
                pinned.push(name);
            }
        }
        pinned
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::{NamespaceId, Token};

    use super::*;

    #[test]
    fn key_is_read_again_for_a_call_that_arrives_after_a_failed_read() {
        let (mut turns, mut table, now) = (Turns::default(), WatchTable::default(), Instant(0));
        let name = Rc::new(KeyName { namespace: NamespaceId(8), token: Token(1), key: vec![1] });
        let arrival = Arrival { now, clock: Timestamp(1), is_distant: false };
        for waiter in 1..=2 {
            let request =
                TurnRequest { step: TurnStep::Wait, has_seen_absence: false, waiter, waited_us: 0 };
            let origin = Origin::Task(futures_channel::oneshot::channel().0);
            turns.receive(&mut table, &name, arrival, request, origin);
            turns.decide(&mut table, now);
            assert!(table.begin_read(|_| None::<()>).is_some(), "call {waiter}");
            table.read_failed(&name);
            turns.read_failed(&name);
        }
    }
}

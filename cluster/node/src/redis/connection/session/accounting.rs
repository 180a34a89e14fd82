//! The memory of one Redis connection: whether its next read, write or command may begin, and what it gives back.
//!
//! `input.rs` and `output.rs` contain the counters, and `memory.rs` resumes the connections that wait.
//!
//! Invariant: `Output::reads` counts exactly the operations that are [`Reading::Counted`].

use annulus_engine::model::{Instant, Token};
use annulus_net::server_connection::{MemoryBudget, Purpose};

use crate::delivery::answer::RedisOperationId;
use crate::frontend::reply_memory::{Demand, ReplyKind, Turn};
use crate::redis::changes::change::{BlindSet, REPLY_BYTES_MAX};
use crate::redis::connection::session::{Access, Reading, RedisSession, WRITTEN_BYTES_MAX};
use crate::redis::connection::step::{KeptSet, Step, StepMemory};
use crate::redis::connection::transaction::Transaction;
use crate::redis::input::{self, InputMemory, Obstacle};

/// A client that has sent nothing for this long is not in the middle of a pipeline, in nanoseconds.
const SENDING_NANOS: u64 = 3_000_000_000;

impl RedisSession {
    /// Why the next command has not begun, given the bytes that the socket has not accepted.
    #[inline]
    pub(crate) fn obstacle(&self, unsent: usize) -> Obstacle {
        match self.is_blocked {
            false => Obstacle::None,
            true if self.input.awaits_reader || (self.output.is_waiting && unsent > 0) => {
                Obstacle::Replies
            }
            true => Obstacle::Server,
        }
    }

    /// Whether the client keeps memory by not reading its replies, and is not busy sending a pipeline.
    pub(crate) fn is_slow_reader(&mut self, now: Instant) -> bool {
        self.output.memory.is_slow() && now.nanos_since(self.input.progress_at) >= SENDING_NANOS
    }

    #[inline]
    fn turn(&self, slot: u64) -> Turn {
        if slot == self.first { Turn::Next } else { Turn::Later }
    }

    /// Whether a read needs no memory, because the connections that have that memory may be waiting for this one to
    /// give back its input.
    #[inline]
    fn is_exempt(&self, turn: Turn, unsent: usize) -> bool {
        self.input.has_overdraft() && turn == Turn::Next && unsent + self.output.reads as usize == 0
    }

    /// Takes the memory for the reply of one more read of the command in this slot, or notes that it waits. `out` is
    /// the output buffer.
    #[inline]
    pub(crate) fn try_read(
        &mut self,
        budget: &MemoryBudget,
        slot: u64,
        kind: ReplyKind,
        out: &[u8],
    ) -> bool {
        let (turn, unsent) = (self.turn(slot), self.output.in_flight + out.len());
        let (usage, demand) =
            (self.output.usage(unsent), Demand::of(self.output.estimate, kind, turn));
        let fits =
            self.is_exempt(turn, unsent) || self.output.memory.try_read(budget, usage, demand);
        self.output.is_waiting |= !fits;
        fits
    }

    /// The next reply is known to have up to this many bytes.
    pub(crate) fn expect_reply(&mut self, bytes: usize) {
        if bytes > self.output.estimate.size() {
            self.output.estimate.note(bytes);
        }
    }

    /// The next reply contains up to this many values. Unless earlier replies show their size, each may be the largest.
    pub(crate) fn expect_values(&mut self, count: usize) {
        if self.output.estimate.is_unknown() {
            self.expect_reply((count * self.output.estimate.size()).min(REPLY_BYTES_MAX));
        }
    }

    /// Whether the answer to a read may be kept. If not, the estimate makes the next attempt wait for enough memory.
    #[inline]
    pub(super) fn keeps(
        &mut self,
        budget: &MemoryBudget,
        slot: u64,
        size: usize,
        out: &[u8],
    ) -> bool {
        let (turn, unsent) = (self.turn(slot), self.output.in_flight + out.len());
        let keeps = self.output.memory.keeps(budget, self.output.usage(unsent), size, turn)
            || self.is_exempt(turn, unsent);
        if !keeps {
            self.output.estimate.note(size);
        }
        keeps
    }

    /// Takes the memory for a command of this size that cannot complete at once, or notes that it waits.
    #[inline]
    pub(crate) fn try_enter(&mut self, memory: &InputMemory, bytes: usize) -> bool {
        self.input.try_enter(memory, self.entered_bytes + bytes)
    }

    /// Takes the memory for the open transaction and the watched keys, with this many more bytes. Returns false if
    /// the transactions of the shard would exceed their share.
    pub(crate) fn try_grow_transaction(&mut self, budget: &MemoryBudget, more: usize) -> bool {
        let bytes = self.transaction_bytes() + more;
        bytes <= input::SHORT
            || self.input.transaction.try_set(budget, Purpose::Transactions, bytes)
    }

    fn transaction_bytes(&self) -> usize {
        let watched = if self.watched.is_empty() { 0 } else { self.input.watched_bytes };
        watched + self.transaction.as_ref().map_or(0, Transaction::memory)
    }

    /// Charges the replies, given the bytes that the socket has not accepted, and gives back what commands no longer
    /// need.
    #[inline]
    pub(crate) fn settle(&mut self, memory: &InputMemory, unsent: usize) {
        self.output.memory.settle(&memory.budget, self.output.usage(unsent));
        self.input.settle_commands(memory, self.entered_bytes);
        // EXEC and WATCH move the commands and keys elsewhere until they are complete.
        if self.input.transaction.bytes() > 0 && self.replay.is_empty() && !self.is_exclusive {
            let bytes = Some(self.transaction_bytes()).filter(|it| *it > input::SHORT);
            self.input.transaction.set(&memory.budget, Purpose::Transactions, bytes.unwrap_or(0));
        }
    }

    /// The next operation with a step to do, unless too much is under way or there is no memory for it.
    #[inline]
    pub(crate) fn next_ready(
        &mut self,
        memory: &InputMemory,
        operations_max: u32,
        out: &[u8],
    ) -> Option<RedisOperationId> {
        let place = *self.ready.last().filter(|_| self.under_way < operations_max)?;
        if self.try_begin(memory, place, out) {
            return self.ready.pop();
        }
        // Later commands may be waiting for the memory of the first one.
        let first = self.first;
        let at =
            (place.slot != first).then(|| self.ready.iter().rposition(|it| it.slot == first))??;
        self.try_begin(memory, self.ready[at], out).then(|| self.ready.remove(at))
    }

    /// Takes the read for which [`Self::next_ready`] has found no memory, if the connection has waited too long. It
    /// counts as under way, and the caller answers it.
    pub(crate) fn next_overdue(&mut self) -> Option<RedisOperationId> {
        let place =
            *self.ready.last().filter(|_| self.output.is_overdue && self.output.is_waiting)?;
        let is_read = self.step(place)?.memory().read.is_some();
        self.under_way += u32::from(is_read);
        self.ready.pop_if(|_| is_read)
    }

    fn try_begin(&mut self, memory: &InputMemory, place: RedisOperationId, out: &[u8]) -> bool {
        let StepMemory { read, reply_bytes, written_bytes } =
            self.step(place).map(|step| step.memory()).unwrap_or_default();
        self.expect_reply(reply_bytes);
        if read.is_some_and(|kind| !self.try_read(&memory.budget, place.slot, kind, out))
            || !self.try_write(memory, written_bytes)
        {
            return false;
        }
        if read.is_some()
            && let Some(part) = self.part(place)
        {
            part.reading = Reading::Counted;
            self.output.reads += 1;
        }
        true
    }

    /// Keeps the key of a GET of the newest command, unless the GET is complete, and counts it if it is under way.
    #[inline]
    pub(crate) fn keep_read(&mut self, place: RedisOperationId, key: &[u8]) {
        let is_newest = place.slot + 1 == self.first + self.slots.len() as u64;
        let Some(slot) = self.slots.back_mut().filter(|_| is_newest) else { return };
        let Some(part) = slot.part(place.part).filter(|it| !matches!(it.step, Step::Done)) else {
            return;
        };
        part.key = self.output.push_key(key);
        if part.reading == Reading::No {
            part.reading = Reading::Counted;
            self.output.reads += 1;
        }
        slot.key_bytes += key.len();
    }

    /// Makes a read begin later, when there is memory for its reply.
    pub(crate) fn postpone_read(&mut self, place: RedisOperationId) {
        self.part(place).expect("an unanswered operation keeps its slot").reading =
            Reading::Waiting;
        self.ready.push(place);
    }

    /// Begins a [`Step::ReplicatedSet`] like [`Self::enter`]. Its value has passed [`Self::try_write`].
    #[inline]
    pub(crate) fn enter_set(&mut self, token: Token, set: &BlindSet<'_>) -> RedisOperationId {
        // It may begin again, so no other operation on the key may run beside it.
        let place = self.enter(Step::ReplicatedSet(KeptSet::of(set)), token, Access::Change);
        let kept = self.output.push_key(set.key).start..self.output.push_key(set.value).end;
        let slot = self.slots.back_mut().expect("it was just entered");
        (slot.key_bytes, slot.first.key) = (kept.len(), kept);
        place
    }

    /// What [`Self::keep_read`] or [`Self::enter_set`] has kept; empty for other operations.
    pub(crate) fn kept_bytes(&mut self, place: RedisOperationId) -> Vec<u8> {
        let at = self.part(place).map(|part| part.key.clone()).filter(|at| !at.is_empty());
        at.map_or_else(Vec::new, |at| self.output.key(&at))
    }

    /// Counts values of this size that are about to be written, unless they have to wait for those under way.
    #[inline]
    pub(crate) fn try_write(&mut self, memory: &InputMemory, bytes: usize) -> bool {
        let all = if self.under_way == 0 { bytes } else { self.written_bytes + bytes };
        let fits = (self.under_way == 0 || all <= WRITTEN_BYTES_MAX)
            && (bytes == 0 || all <= input::SHORT || self.input.try_write(memory, all));
        if fits {
            self.written_bytes = all;
        }
        fits
    }

    /// Whether a change of this size may be entered now, to begin at once or after the operations on its key.
    pub(crate) fn has_room_for_change(
        &mut self,
        memory: &InputMemory,
        token: Token,
        access: Access,
        size: usize,
    ) -> bool {
        match self.admits(token, access, false) {
            true => size <= input::SHORT || self.try_write(memory, size),
            false => {
                size <= input::SHORT
                    && self.entered_bytes + size <= WRITTEN_BYTES_MAX
                    && self.try_enter(memory, size)
            }
        }
    }
}

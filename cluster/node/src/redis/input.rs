//! The received bytes of a Redis connection whose commands have not begun, and the memory for its large writes.
//!
//! A connection holds more than a few kilobytes in two cases: a large command is arriving, or the client sends a long
//! pipeline before it reads any reply. It needs a part of the shard's memory for that, and is paused while there is
//! none. One connection at a time may exceed the memory, so connections that each have a part cannot wait for each
//! other forever.
//!
//! Invariant: no command is refused for lack of memory. A connection that exceeds the memory and makes no progress, or
//! that reaches [`PIPELINE_BYTES_MAX`] without reading, gets an error and is closed.

use annulus_engine::model::Instant;
use annulus_net::server_connection::{Charge, ConnectionOptions, Holding, MemoryBudget, Purpose};
use annulus_redis::request::Skip;

/// Bytes that every connection may hold or write; for more it needs a part of the shard's memory.
pub(super) const SHORT: usize = MemoryBudget::ALLOWANCE;
/// Bytes that wait for earlier commands, above which no more are received from a client that reads its replies.
const WAITING_BYTES_MAX: usize = 64 << 10;
/// The same for a client that does not read its replies.
const PIPELINE_BYTES_MAX: usize = 64 << 20;
/// How long such a client may stay at that limit, in nanoseconds.
const PIPELINE_WAIT_NANOS: u64 = 3_000_000_000;
/// Most bytes of the large writes that the connections of a shard have in flight.
const WRITES_BYTES_MAX: usize = 16 << 20;

const PIPELINE_TOO_LONG: &str = "ERR the pipeline is too long: 64 MiB of commands are waiting, and the client reads \
    no replies. This command and all later ones were not executed; send shorter pipelines";
const TIMED_OUT: &str = "ERR timeout: the client has stopped in the middle of a large command or pipeline. This command \
    and all later ones were not executed";

/// The memory of a shard for the input of Redis connections.
#[derive(Debug)]
pub(crate) struct InputMemory {
    pub(super) budget: MemoryBudget,
    /// One unit: the right to exceed the memory for input.
    overdraft: MemoryBudget,
}

impl InputMemory {
    pub(super) fn new(budget: MemoryBudget) -> InputMemory {
        InputMemory { budget, overdraft: MemoryBudget::new(1) }
    }

    /// Changes a charge if the account admits that. A very large command does not wait until it would be alone, which
    /// might never happen.
    fn try_set(&self, charge: &mut Charge, purpose: Purpose, bytes: usize) -> bool {
        let more = bytes.saturating_sub(charge.bytes()).min(self.budget.total() / 4);
        let fits = more == 0 || self.budget.admits(purpose, more);
        if fits {
            charge.set(&self.budget, purpose, bytes);
        }
        fits
    }
}

/// Why the next command of a connection has not begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// It has not arrived completely.
    None,
    /// Earlier commands, or the schema.
    Server,
    /// Earlier replies, which the client must read.
    Replies,
}

/// The buffer of bytes that a connection has received and not executed, with its memory account.
#[derive(Debug, Default)]
pub(crate) struct Input {
    /// The waiting bytes begin at `start`.
    bytes: Vec<u8>,
    start: usize,
    /// What is left of a request that is too long.
    pub(super) skip: Option<Skip>,
    holding: Charge,
    overdraft: Option<Holding>,
    writing: Charge,
    /// The commands that have been entered and are not complete, and the size that one more is waiting for.
    commands: Charge,
    wanted_commands: Option<usize>,
    /// The commands of a transaction and the watched keys, and the bytes of the latter.
    pub(super) transaction: Charge,
    pub(super) watched_bytes: usize,
    /// Size of the large write that waits for memory.
    wanted_write: Option<usize>,
    /// When bytes were last received or consumed, or receiving was resumed.
    pub(crate) progress_at: Instant,
    pub(crate) is_paused: bool,
    /// No command begins until the client has read some replies.
    pub(super) awaits_reader: bool,
    /// The connection has received its last reply. Further bytes are dropped.
    pub(super) is_abandoned: bool,
    /// The connection is among those that are checked in each loop iteration.
    pub(super) is_listed: bool,
}

impl Input {
    #[inline]
    fn len(&self) -> usize {
        self.bytes.len() - self.start
    }

    /// Takes the buffer and the start of the waiting bytes in it.
    #[inline]
    pub(super) fn take(&mut self) -> (Vec<u8>, usize) {
        (std::mem::take(&mut self.bytes), std::mem::take(&mut self.start))
    }

    /// Keeps the bytes from `start` on. Each byte is moved a constant number of times on average.
    #[inline]
    pub(super) fn keep(&mut self, bytes: Vec<u8>, start: usize) {
        (self.bytes, self.start) =
            if start > bytes.len() / 2 { (bytes[start..].to_vec(), 0) } else { (bytes, start) };
    }

    /// Adjusts its memory to the waiting bytes. Returns whether more may be received.
    #[inline]
    pub(super) fn may_receive(&mut self, memory: &InputMemory, obstacle: Obstacle) -> bool {
        let size = self.len();
        if size <= SHORT {
            (self.holding, self.overdraft) = (Charge::default(), None);
            return true;
        }
        let is_covered = size.saturating_sub(self.holding.bytes()) <= memory.budget.total() / 2
            && self.holding.try_set(&memory.budget, Purpose::Input, size);
        if is_covered {
            self.overdraft = None;
        }
        match obstacle {
            Obstacle::Server => return size < WAITING_BYTES_MAX,
            Obstacle::Replies if size >= PIPELINE_BYTES_MAX => return false,
            Obstacle::Replies | Obstacle::None => {}
        }
        if !is_covered && self.overdraft.is_none() {
            let mut overdraft = memory.overdraft.holding();
            self.overdraft = overdraft.resize(1).then_some(overdraft);
        }
        is_covered || self.overdraft.is_some()
    }

    /// Whether other connections may be waiting for this one to finish.
    pub(super) fn has_overdraft(&self) -> bool {
        self.overdraft.is_some()
    }

    /// Drops the waiting bytes if the client has kept the connection from continuing for too long. Returns the error
    /// for the client then.
    pub(super) fn expire(
        &mut self,
        now: Instant,
        obstacle: Obstacle,
        options: &ConnectionOptions,
    ) -> Option<&'static str> {
        if obstacle == Obstacle::Server {
            self.progress_at = now;
        }
        let idle_nanos = now.nanos_since(self.progress_at);
        let error = if obstacle == Obstacle::Replies && self.len() >= PIPELINE_BYTES_MAX {
            (idle_nanos >= PIPELINE_WAIT_NANOS).then_some(PIPELINE_TOO_LONG)
        } else {
            let is_late = idle_nanos / 1_000_000 >= options.frame_timeout_ms;
            (is_late && self.has_overdraft() && !self.is_paused).then_some(TIMED_OUT)
        }?;
        (self.bytes, self.start, self.is_abandoned) = (Vec::new(), 0, true);
        Some(error)
    }

    /// Takes the memory for this many bytes of writes in flight, or notes that the connection waits for it.
    pub(super) fn try_write(&mut self, memory: &InputMemory, bytes: usize) -> bool {
        let others = memory.budget.used(Purpose::Writes) - self.writing.bytes();
        let fits = others + bytes.min(WRITES_BYTES_MAX / 2) <= WRITES_BYTES_MAX
            && memory.try_set(&mut self.writing, Purpose::Writes, bytes);
        self.wanted_write = (!fits).then_some(bytes);
        fits
    }

    /// Gives back the memory of writes, which have all been answered.
    pub(super) fn end_writes(&mut self) {
        self.writing = Charge::default();
    }

    /// Takes the memory for entered commands of this size in all, or notes that the connection waits for it.
    #[inline]
    pub(super) fn try_enter(&mut self, memory: &InputMemory, bytes: usize) -> bool {
        let fits = bytes <= SHORT || memory.try_set(&mut self.commands, Purpose::Requests, bytes);
        self.wanted_commands = (!fits).then_some(bytes);
        fits
    }

    /// Gives back the memory of completed commands. Those that remain have this size.
    #[inline]
    pub(super) fn settle_commands(&mut self, memory: &InputMemory, bytes: usize) {
        if bytes < self.commands.bytes() {
            self.commands.set(
                &memory.budget,
                Purpose::Requests,
                if bytes > SHORT { bytes } else { 0 },
            );
        }
    }

    /// Takes the memory for the command that waits for it. Returns whether there is such a command and it may begin.
    pub(super) fn retry_command(&mut self, memory: &InputMemory) -> bool {
        self.wanted_write.is_some_and(|bytes| self.try_write(memory, bytes))
            | self.wanted_commands.is_some_and(|bytes| self.try_enter(memory, bytes))
    }

    /// Whether it waits for something that no answer reports, or has memory that must be given back.
    #[inline]
    pub(super) fn needs_checks(&self) -> bool {
        self.is_paused
            || self.awaits_reader
            || self.is_abandoned
            || self.holding.bytes() + self.writing.bytes() + self.commands.bytes() > 0
            || self.overdraft.is_some()
            || self.wanted_commands.is_some()
            || self.wanted_write.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_bytes(size: usize) -> Input {
        let mut input = Input::default();
        input.keep(vec![0; size], 0);
        input
    }

    #[test]
    fn one_connection_exceeds_the_memory_until_it_times_out() {
        let (memory, options) =
            (InputMemory::new(MemoryBudget::new(200_000)), ConnectionOptions::default());
        let [mut first, mut second, mut third] = [60_000; 3].map(with_bytes);
        assert!(first.may_receive(&memory, Obstacle::None) && !first.has_overdraft());
        assert!(second.may_receive(&memory, Obstacle::None) && second.has_overdraft());
        assert!(!third.may_receive(&memory, Obstacle::None));
        let late = Instant::default().after_nanos(options.frame_timeout_ms * 1_000_000);
        assert_eq!(first.expire(late, Obstacle::None, &options), None);
        assert_eq!(second.expire(late, Obstacle::None, &options), Some(TIMED_OUT));
        assert!(second.may_receive(&memory, Obstacle::None));
        assert!(third.may_receive(&memory, Obstacle::None));
    }
}

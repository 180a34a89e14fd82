//! The replies of a Redis connection that are not sent, and what is needed to repeat its reads.
//!
//! `reply_memory.rs` decides when a read begins, from the size of the connection's last replies. If a value turns out
//! to be larger and there is no memory for it, it is dropped and read again later.
//!
//! Invariant: the key of a GET is kept from the end of its first attempt to begin until its reply is sent.

use std::collections::VecDeque;
use std::ops::Range;

use annulus_engine::model::Instant;
use annulus_net::server_connection::{MemoryBudget, ReadEstimate};

use crate::delivery::spare::SpareBuffers;
use crate::frontend::reply_memory::{ReplyMemory, Usage};

/// The memory account of a connection's unsent replies, and the keys of its unfinished GETs.
#[derive(Debug, Default)]
pub(crate) struct Output {
    pub(crate) memory: ReplyMemory,
    pub(crate) estimate: ReadEstimate,
    /// Reads that are under way.
    pub(crate) reads: u32,
    /// Bytes of replies that wait for other parts or for earlier replies.
    pub(crate) partial: usize,
    /// Bytes of the names that a listing has gathered.
    pub(crate) names: usize,
    /// The keys of unfinished GETs, and the keys and values of replicated SETs, in the order of their commands, and how many bytes were removed before them.
    keys: VecDeque<u8>,
    keys_start: usize,
    /// For replies that wait for earlier ones.
    pub(crate) buffers: SpareBuffers<Vec<u8>, { MemoryBudget::ALLOWANCE }>,
    /// A read has found no room.
    pub(crate) is_waiting: bool,
    /// Since when that read has waited for other connections, and whether that is longer than `request-timeout`.
    pub(crate) in_line_since: Option<Instant>,
    pub(crate) is_overdue: bool,
    /// The connection is among those that are checked in each loop iteration.
    pub(crate) is_listed: bool,
    /// Bytes that the socket has not taken, besides those in the output buffer.
    pub(crate) in_flight: usize,
}

impl Output {
    pub(crate) fn new(value_size_max: usize) -> Output {
        Output { estimate: ReadEstimate::new(value_size_max), ..Output::default() }
    }

    /// `unsent`: the bytes in the socket and in the output buffer.
    #[inline]
    pub(crate) fn usage(&self, unsent: usize) -> Usage {
        Usage {
            unsent,
            partial: self.partial + self.names,
            expected: Usage::of_reads(self.reads, self.estimate),
        }
    }

    /// Keeps a key of the newest command. Allocates only while the buffer grows.
    #[inline]
    pub(crate) fn push_key(&mut self, key: &[u8]) -> Range<usize> {
        let start = self.keys_start + self.keys.len();
        self.keys.extend(key);
        start..start + key.len()
    }

    pub(crate) fn key(&self, at: &Range<usize>) -> Vec<u8> {
        self.keys.range(at.start - self.keys_start..at.end - self.keys_start).copied().collect()
    }

    /// Removes the keys of the oldest command, which have this many bytes.
    #[inline]
    pub(crate) fn pop_keys(&mut self, bytes: usize) {
        if bytes > 0 {
            self.keys.drain(..bytes);
            self.keys_start += bytes;
            if self.keys.is_empty() {
                self.keys.shrink_to(MemoryBudget::ALLOWANCE);
            }
        }
    }

    /// Whether it has memory or waits for it.
    #[inline]
    pub(crate) fn needs_checks(&self) -> bool {
        self.is_waiting || self.memory.needs_checks()
    }
}

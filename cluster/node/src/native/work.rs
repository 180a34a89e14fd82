//! The unfinished requests of a native connection, and their memory.
//!
//! A read that has no memory for its reply is held in `order.rs`, and a page in `pages.rs`. Held requests cost memory
//! too. When the account admits no more of them, the connection decodes no further request and is paused.
//!
//! Invariant: input is deferred only for requests that need no further input, so each pause ends, by a deadline at
//! the latest.

use std::collections::VecDeque;

use annulus_net::server_connection::{Charge, MemoryBudget, Purpose, Replies, Ticket};
use annulus_net::wire::response::{BatchResults, Failure};
use annulus_net::wire::status::Status;

use crate::frontend::BATCH_RESULT_BYTES_MAX;
use crate::frontend::reply_memory::{Demand, ReplyKind, ReplyMemory, Turn, Usage, WINDOW_BYTES};
use crate::native::order::{KeyOrder, OperationTiming};
use crate::native::waiting_pages::WaitingPage;

/// Memory of a request or an operation of a batch that waits, apart from its body, in bytes.
const HELD_BYTES: usize = 384;

/// A batch that has not begun. No later request is decoded before it has.
#[derive(Debug)]
pub(crate) struct WaitingBatch {
    pub(crate) ticket: Ticket,
    pub(crate) timing: OperationTiming,
    pub(crate) count: u32,
    pub(crate) body: Vec<u8>,
}

/// The requests of a native connection that are waiting or in progress.
#[derive(Debug)]
pub(crate) struct SessionWork {
    pub(crate) order: KeyOrder,
    pub(crate) replies: ReplyMemory,
    pub(crate) pages: VecDeque<WaitingPage>,
    /// Size of the last page; `None` before the first.
    pub(crate) page_size: Option<usize>,
    pub(crate) waiting_batch: Option<Box<WaitingBatch>>,
    /// Unfinished batches, and the bytes that they have read.
    pub(crate) batches: u32,
    pub(crate) batch_bytes: usize,
    /// Bytes that the socket had not taken at the last check, besides those in the output buffer.
    pub(crate) socket_bytes: usize,
    requests: Charge,
    budget: MemoryBudget,
}

impl SessionWork {
    pub(crate) fn new(budget: MemoryBudget) -> SessionWork {
        SessionWork {
            order: KeyOrder::default(),
            replies: ReplyMemory::default(),
            pages: VecDeque::new(),
            page_size: None,
            waiting_batch: None,
            batches: 0,
            batch_bytes: 0,
            socket_bytes: 0,
            requests: Charge::default(),
            budget,
        }
    }

    #[inline]
    pub(crate) fn usage(&self, replies: &Replies<'_>) -> Usage {
        Usage {
            unsent: self.socket_bytes + replies.output_size(),
            partial: self.batch_bytes,
            expected: Usage::of_reads(self.order.reads(), replies.read_estimate()),
        }
    }

    /// Takes the memory for the reply of one more read, or notes that it waits.
    #[inline]
    pub(crate) fn try_read(&mut self, replies: &Replies<'_>) -> bool {
        // The usual case, without the estimates for reads and batches under way.
        let bytes = self.socket_bytes + replies.output_size() + replies.read_estimate().size();
        let is_only_read = self.order.reads() == 0 && self.batches == 0;
        (is_only_read && ReplyMemory::is_free_of_charge(&self.budget, bytes))
            || self.try_further_read(replies)
    }

    #[inline(never)]
    fn try_further_read(&mut self, replies: &Replies<'_>) -> bool {
        let mut demand = Demand::of(replies.read_estimate(), ReplyKind::Final, Turn::Next);
        // A batch cannot drop a value that it finds in memory, so none may be a surprise now.
        if self.batches > 0 && !self.budget.keeps_reply(0) {
            demand =
                Demand { bytes: demand.bytes.max(WINDOW_BYTES), is_precaution: false, ..demand };
        }
        let usage = self.usage(replies);
        self.replies.try_read(&self.budget, usage, demand)
    }

    /// Whether a batch may keep this answer to one of its reads.
    pub(crate) fn keeps_result(&mut self, replies: &Replies<'_>, size: usize) -> bool {
        self.replies.keeps(&self.budget, self.usage(replies), size, Turn::Next)
    }

    /// Whether a batch with this many operations may begin. It does not while an earlier one waits for memory, because
    /// both would then hold incomplete results.
    pub(crate) fn admits_batch(&self, count: u32) -> bool {
        let bytes = count as usize * HELD_BYTES;
        let is_behind =
            self.batches > 0 && (self.order.has_crowded() || self.batch_bytes > WINDOW_BYTES);
        let fits = bytes <= MemoryBudget::ALLOWANCE || self.budget.admits(Purpose::Requests, bytes);
        (fits && !is_behind) || self.order.waits_for_longs()
    }

    /// A batch has ended, after it has read this many bytes.
    pub(crate) fn end_batch(&mut self, read_bytes: usize) {
        self.batches -= 1;
        self.batch_bytes -= read_bytes;
    }

    /// Whether another request may be decoded.
    pub(crate) fn may_decode(&self) -> bool {
        self.waiting_batch.is_none()
            && (self.requests.bytes() == 0
                || self.budget.admits(Purpose::Requests, 1)
                || self.order.waits_for_longs())
    }

    /// Whether the client must read these unsent bytes before it may send more, because replies fill the account.
    #[inline]
    pub(crate) fn must_drain(&self, unsent: usize) -> bool {
        unsent > MemoryBudget::ALLOWANCE && !self.budget.keeps_reply(0)
    }

    /// Whether a request waits for memory that other connections hold.
    pub(crate) fn is_starved(&self) -> bool {
        self.waiting_batch.is_some() && self.batches == 0
    }

    /// Charges the requests that are unanswered, and defers further input if the account admits no more.
    #[inline]
    pub(crate) fn settle_requests(&mut self, replies: &mut Replies<'_>) {
        let bytes = replies.in_flight_bytes() + (self.order.held() + self.pages.len()) * HELD_BYTES;
        let bytes = if bytes > MemoryBudget::ALLOWANCE { bytes } else { 0 };
        if bytes + self.requests.bytes() > 0 {
            self.requests.set(&self.budget, Purpose::Requests, bytes);
            if !self.may_decode() {
                replies.defer_input();
            }
        }
    }

    /// Charges the replies that the connection has or expects.
    #[inline]
    pub(crate) fn settle_replies(&mut self, replies: &Replies<'_>) {
        let usage = self.usage(replies);
        self.replies.settle(&self.budget, usage);
    }

    /// Updates the charges after replies were written.
    #[inline]
    pub(crate) fn settle_answered(&mut self, replies: &mut Replies<'_>) {
        if self.requests.bytes() > 0 {
            self.settle_requests(replies);
        }
        self.settle_replies(replies);
    }

    /// The check in each loop iteration. Returns whether a request that waits can begin.
    pub(crate) fn check(&mut self, replies: &mut Replies<'_>) -> bool {
        self.settle_requests(replies);
        self.settle_replies(replies);
        if !self.order.has_crowded() && self.pages.is_empty() {
            self.replies.stop_waiting();
            self.pages.shrink_to(0);
            return false;
        }
        let usage = self.usage(replies);
        (!self.pages.is_empty() && self.replies.retry(&self.budget, usage))
            || (self.order.has_crowded() && self.try_read(replies))
    }

    /// Whether [`SessionWork::check`] must be called.
    #[inline]
    pub(crate) fn needs_checks(&self) -> bool {
        self.replies.needs_checks() || !self.pages.is_empty()
    }
}

/// Why a read that has waited may not add to these results.
pub(crate) fn refusal_of_batch_read(
    results: &BatchResults,
    work: &SessionWork,
    budget: &MemoryBudget,
) -> Option<Failure<'static>> {
    if results.size() > BATCH_RESULT_BYTES_MAX {
        return Some(results_too_big());
    }
    // Only batches that began together and found unexpectedly large values get here. None of them could wait for
    // another to be sent.
    let what = "the results of concurrent batches on this connection exceed the memory for replies; read the key again";
    let limit = budget.total().max(2 * BATCH_RESULT_BYTES_MAX);
    (work.batches > 1 && work.batch_bytes > limit)
        .then(|| Failure::new(Status::BUSY, what).retry_after(10))
}

/// The earlier results of the batch have reached the size limit.
pub(crate) fn results_too_big() -> Failure<'static> {
    let what =
        "the results of the batch exceed the size limit: read this key in a separate request";
    Failure::new(Status::TOO_BIG, what).detail(BATCH_RESULT_BYTES_MAX as u64)
}

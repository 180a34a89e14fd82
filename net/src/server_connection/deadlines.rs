//! The deadline of a request that has just been read, and the clock reports from which clients compute it.
//!
//! Invariant: a write is refused if it carries an absolute deadline that has passed, or if it carries a timeout and may
//! have waited unread for that long.

use annulus_engine::model::Instant;

use super::replies::{Replies, Timing};
use crate::wire::deadline::{self, ARRIVED_LATE, ClockReport};
use crate::wire::frame::{EVENT, FrameHeader, flag};
use crate::wire::response::Failure;
use crate::wire::slices::Head;
use crate::wire::status::Status;

/// Least time between two clock reports on a connection, in nanoseconds.
const REPORT_NANOS: u64 = 1_000_000_000;
/// Retry delay after a pause, in milliseconds. A shard that is not saturated has read its backlog by then.
const PAUSED_RETRY_MS: u32 = 50;

/// What a connection knows about the age of its requests.
#[derive(Debug, Default)]
pub(super) struct Deadlines {
    /// The client has negotiated absolute deadlines.
    pub(super) reports_clock: bool,
    next_report: Instant,
    /// How long the bytes that are being read may have waited through a pause of the shard, in nanoseconds.
    pub(super) backlog_nanos: u64,
    /// The client closed the connection before those bytes were read.
    pub(super) has_hung_up: bool,
}

impl Replies<'_> {
    /// The deadline of a request, or why the request must not start.
    #[inline]
    pub(super) fn deadline_of(
        &mut self,
        header: &FrameHeader,
        timing: &Timing<'_>,
    ) -> Result<Instant, Failure<'static>> {
        let is_absolute = header.flags & flag::ABSOLUTE != 0;
        let deadline = match is_absolute {
            true => deadline::decode(header.time_or_window, timing.now),
            false => Some(timing.deadline(header)),
        };
        let Deadlines { reports_clock, next_report, backlog_nanos, has_hung_up } =
            self.state.deadlines;
        if reports_clock && (deadline.is_none() || timing.now >= next_report) {
            self.state.deadlines.next_report = timing.now.after_nanos(REPORT_NANOS);
            self.report_clock(header.request_id, timing.now);
        }
        let expired = |what| Failure::new(Status::EXPIRED, what);
        let Some(deadline) = deadline else {
            let what = "the deadline had passed when the request arrived";
            return Err(expired(what).detail(ARRIVED_LATE));
        };
        if deadline < timing.now {
            return Err(expired("the deadline passed before the last slice arrived"));
        }
        if backlog_nanos > 0
            && deadline::may_write(header.opcode)
            && (has_hung_up || !is_absolute && backlog_nanos >= deadline.nanos_since(timing.since))
        {
            let what = "the node was paused, so the write was not started; send it again";
            return Err(expired(what).retry_after(PAUSED_RETRY_MS));
        }
        Ok(deadline)
    }

    /// Sends the clock to a client that has negotiated absolute deadlines.
    pub(super) fn report_clock(&mut self, request_id: u32, clock: Instant) {
        if self.state.deadlines.reports_clock {
            let body = ClockReport { request_id, clock }.encode();
            let head = Head { opcode: EVENT, ..Head::default() };
            self.state.writer.message(self.out, head, body.len(), |out| out.extend(body));
        }
    }
}

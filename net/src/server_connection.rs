//! `ServerConnection`: the server's side of one connection. Bytes in, requests out; answers in,
//! bytes out.
//!
//! Invariants: whatever a client sends or does not send, a connection uses a bounded amount of
//! memory, and incomplete messages time out; every request is answered once, by its [`Ticket`]. It
//! does no I/O and reads no clock: the shard server passes it the bytes and calls
//! [`ServerConnection::next_timeout`]. On the read path between `wire::decoder` and the shard
//! server.

mod budget;
mod deadlines;
mod long_requests;
mod node_ips;
mod replies;

use std::borrow::Cow;
use std::fmt;
use std::net::IpAddr;
use std::rc::Rc;

use annulus_engine::model::{Instant, NamespaceId, Pieces};

#[doc(hidden)]
pub use budget::{Charge, LinePosition, Overdraft, Purpose, ReadEstimate};
pub use budget::{Holding, MemoryBudget};
#[doc(hidden)]
pub use node_ips::NodeIps;
pub use replies::{Replies, Ticket};

use crate::wire::decoder::{Frame, FrameDecoder};
use crate::wire::frame::{FRAME_BODY_MAX, FrameError, FrameHeader, HEADER_SIZE, Opcode, REPLY};
use crate::wire::hello::{self, Hello, Welcome};
use crate::wire::request::{DecodeContext, Request};
use crate::wire::response::{self, Failure};
use crate::wire::slices::{FrameWriter, Gathered, Head, Reassembly, ReassemblyLimits};
use crate::wire::status::Status;
use crate::wire::version::Versions;
use replies::{ReplyState, TOO_MANY, Timing};

pub use crate::compat::server_connection::*;

/// Largest body of a HELLO, in bytes: an unknown client costs little memory.
const HELLO_BODY_MAX: usize =
    hello::HELLO_HEADER_SIZE + hello::NAME_SIZE_MAX + hello::CREDENTIAL_SIZE_MAX;
/// Maximum bytes that an unauthenticated connection holds.
const _: () = assert!(2 * (HEADER_SIZE + HELLO_BODY_MAX) <= 8 << 10);

const NANOS_PER_MS: u64 = 1_000_000;
/// The message of `SHUTTING_DOWN`.
const DRAINING: &str = "the server is draining";

/// Protocol versions, timeouts and limits of client connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionOptions {
    /// Supported versions of the protocol.
    pub versions: Versions,
    /// Timeout of the HELLO, in milliseconds. Default 5,000.
    pub hello_timeout_ms: u64,
    /// Time for one frame to arrive in full, in milliseconds. Default 5,000. Raise it for
    /// clients slower than 7 KB/s.
    pub frame_timeout_ms: u64,
    /// Time for all slices of a message, in milliseconds. Default 30,000.
    pub message_timeout_ms: u64,
    /// A client that reads none of its answers for this long is disconnected. Default 10,000.
    pub stall_timeout_ms: u64,
    /// Deadline of requests that have none, in milliseconds. Default 10,000.
    pub default_deadline_ms: u64,
    /// Bytes of unsent answers from which no more requests are read. Default 256 KiB.
    pub pause_bytes: usize,
    /// Maximum bytes of unsent long answers; a long read beyond them is answered BUSY, and further
    /// reads should wait from a quarter of it on ([`Replies::is_crowded`]). Default 4 MiB.
    pub long_reply_bytes_max: usize,
    /// Maximum bytes of incomplete long requests. Default 8 MiB.
    pub long_request_bytes_max: usize,
    /// Maximum number of incomplete long requests. Default 16.
    pub long_requests_max: usize,
    /// A connection without requests for this long is closed; 0: never. Default 0.
    pub idle_timeout_ms: u64,
}

impl Default for ConnectionOptions {
    fn default() -> ConnectionOptions {
        ConnectionOptions {
            versions: hello::VERSIONS,
            hello_timeout_ms: 5_000,
            frame_timeout_ms: 5_000,
            message_timeout_ms: 30_000,
            stall_timeout_ms: 10_000,
            default_deadline_ms: 10_000,
            pause_bytes: 256 << 10,
            long_reply_bytes_max: 4 << 20,
            long_request_bytes_max: 8 << 20,
            long_requests_max: 16,
            idle_timeout_ms: 0,
        }
    }
}

/// How long a wrong secret waits for its answer at least, in milliseconds: so few can be tried. Clients wait for
/// a second.
const DENIED_MS: u64 = 250;

/// A user who has logged in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The name.
    pub name: Rc<str>,
    /// Which of the user's secrets it was: each may end by itself.
    pub secret: u64,
    /// Where the client is.
    pub from: Option<IpAddr>,
}

/// What is known of a client before its HELLO.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// Where it is.
    pub from: Option<IpAddr>,
    /// Fingerprint of the certificate that it has shown, which proves that it has the key.
    pub key: Option<Box<[u8; 32]>>,
}

/// Checks who a client is. Implemented by the server.
pub trait Gate: fmt::Debug {
    /// Checks the credential of a HELLO, which is empty if the client has none, at this wall clock in
    /// microseconds since 2024.
    ///
    /// # Errors
    /// Why the client is refused.
    fn admit(
        &self,
        caller: &Caller,
        credential: &[u8],
        wall_us: u64,
    ) -> Result<Option<User>, &'static str>;

    /// Not called: the node writes refused requests to the audit log itself.
    fn note_denied(&self, _user: &User, _request: &str, _wall_us: u64) {}

    /// Whether the client may see that this namespace exists.
    fn shows(&self, user: Option<&User>, namespace: NamespaceId) -> bool;
}

/// State shared by all connections of a shard. The shard server keeps it up to date.
#[derive(Clone, Debug)]
pub struct ServerInfo {
    /// The answer to HELLO; `shard` is this shard, the shard server sets `wall_us` once per loop
    /// iteration, and `version` depends on the client.
    pub welcome: Welcome,
    /// Timeouts and limits.
    pub options: ConnectionOptions,
    /// Who may connect; without it anybody may, and credentials are refused.
    pub gate: Option<Rc<dyn Gate>>,
}

impl ServerInfo {
    /// What the decoder needs.
    #[inline]
    #[must_use]
    pub fn decode_context(&self) -> DecodeContext {
        DecodeContext {
            hash_seed: self.welcome.hash_seed,
            value_size_max: self.welcome.limits.value_size_max,
            batch_count_max: self.welcome.limits.batch_count_max,
            message_size_max: self.welcome.limits.message_size_max,
        }
    }
}

/// A request that has arrived, apart from its body.
#[derive(Debug)]
pub struct Arrival {
    /// Needed to answer.
    pub ticket: Ticket,
    /// After it the client no longer waits for the answer.
    pub deadline: Instant,
    /// How many requests in several slices had begun on the connection before this one: for
    /// [`Replies::is_behind_long`].
    pub longs_before: u64,
}

/// Result of [`ServerConnection::receive`].
#[derive(Debug, PartialEq, Eq)]
pub enum Received {
    /// All bytes are consumed.
    Continue,
    /// The client wants another shard: hand the socket over, and give these bytes (everything since
    /// the connection began) to a new `ServerConnection` there. Do not use this one again.
    HandOver {
        /// The shard, below `shard_count`.
        shard: u32,
        /// The bytes.
        bytes: Vec<u8>,
    },
}

/// The connection must end. The output holds a last frame with the reason for the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("connection closed: {reason}")]
pub struct Close {
    /// Sent to the client.
    pub status: Status,
    /// Sent to the client, and logged.
    pub reason: Cow<'static, str>,
}

/// The server's side of one connection.
#[derive(Debug)]
pub struct ServerConnection {
    decoder: FrameDecoder,
    reassembly: Reassembly,
    state: ReplyState,
    greeted: bool,
    draining: bool,
    closed: bool,
    /// When its login was refused, and why.
    denied: Option<(Instant, &'static str)>,
    opened: Instant,
    /// When the unfinished frame began.
    partial_since: Option<Instant>,
    /// Since when the client has read none of its unsent answers.
    stalled_since: Option<Instant>,
    /// Last known time at which it had a request.
    used_at: Instant,
    /// End of its last wait for memory: until then the client could not continue to send.
    resumed_at: Instant,
    /// Received bytes that are not decoded yet: see [`Replies::defer_input`].
    deferred: Vec<u8>,
}

impl ServerConnection {
    /// Whether the client asks for a new partition map when it is told that its own is old.
    #[must_use]
    pub fn follows_map(&self) -> bool {
        self.state.follows_map
    }

    /// A connection that was just accepted.
    #[must_use]
    pub fn new(now: Instant, info: &ServerInfo, budget: MemoryBudget) -> ServerConnection {
        let options = &info.options;
        let mut decoder = FrameDecoder::new();
        decoder.set_body_size_max(HELLO_BODY_MAX);
        ServerConnection {
            decoder,
            reassembly: Reassembly::new(ReassemblyLimits {
                messages_max: options.long_requests_max,
                message_size_max: info.decode_context().request_size_max(),
                bytes_max: options
                    .long_request_bytes_max
                    .max(info.decode_context().request_size_max()),
            }),
            state: ReplyState::new(info, budget),
            greeted: false,
            draining: false,
            closed: false,
            denied: None,
            opened: now,
            partial_since: None,
            stalled_since: None,
            used_at: now,
            resumed_at: now,
            deferred: Vec::new(),
        }
    }

    /// Handles bytes read from the socket. Each complete request is passed to `handler`, borrowed
    /// from `bytes` if it is complete in them; the handler answers at once through [`Replies`], or
    /// keeps the ticket and answers later. HELLO, PING, and refused requests are answered here.
    ///
    /// # Errors
    /// [`Close`]: send what is in `out`, then close. Requests in flight stay in flight.
    pub fn receive<H>(
        &mut self,
        now: Instant,
        bytes: &[u8],
        info: &ServerInfo,
        out: &mut Vec<u8>,
        handler: &mut H,
    ) -> Result<Received, Close>
    where
        H: FnMut(&mut Replies<'_>, Arrival, Request<'_>),
    {
        if self.closed || self.denied.is_some() {
            return Ok(Received::Continue);
        }
        self.used_at = now;
        let context = info.decode_context();
        let mut input = bytes;
        let mut took_frame = false;
        loop {
            if self.state.defers_input {
                self.deferred.extend_from_slice(input);
                break;
            }
            let frame = match self.decoder.next(&mut input) {
                Ok(Some(frame)) => frame,
                Ok(None) => break,
                Err(error) => return Err(self.close(out, Close::of(error))),
            };
            took_frame = true;
            let header = frame.header;
            if header.opcode & REPLY != 0 {
                return Err(self.close(out, Close::of(FrameError::WrongDirection)));
            }
            if header.flags & self.state.refused_flags != 0 {
                return Err(self.close(out, Close::of(FrameError::UnknownFlags)));
            }
            let mut replies = Replies { state: &mut self.state, out };
            if !self.greeted {
                match greet(&mut replies, &frame, info) {
                    Greeting::Welcome => {
                        replies.report_clock(header.request_id, now);
                        if self.draining {
                            replies.push_close(Status::SHUTTING_DOWN, DRAINING);
                        }
                        self.greeted = true;
                        self.decoder.set_body_size_max(FRAME_BODY_MAX);
                    }
                    Greeting::Elsewhere(shard) => {
                        self.closed = true;
                        let bytes = [frame.raw, input].concat();
                        return Ok(Received::HandOver { shard, bytes });
                    }
                    Greeting::Deny(why) => {
                        self.denied = Some((now, why));
                        return Ok(Received::Continue);
                    }
                    Greeting::Close(close) => return Err(self.close(out, close)),
                }
                continue;
            }
            let longs_before = replies.state.longs.begun();
            let timing = Timing { now, since: now, longs_before, info, draining: self.draining };
            if !header.is_slice() {
                replies.request(&header, frame.body, &timing, &context, handler);
                continue;
            }
            match gather(&mut self.reassembly, &mut replies, &frame, now, &context) {
                Ok(Some(Reassembled { header, body, cost, since, longs_before })) => {
                    let timing = Timing { since, longs_before, ..timing };
                    replies.admitted_long(&header, cost, &body, &timing, &context, handler);
                }
                Ok(None) => {}
                Err(error) => return Err(self.close(out, Close::of(error))),
            }
        }
        self.partial_since = match self.partial_since {
            _ if !self.decoder.is_inside_frame() => None,
            Some(since) if !took_frame => Some(since),
            _ => Some(now),
        };
        Ok(Received::Continue)
    }

    /// Sets how long the bytes of the next calls of [`Self::receive`] may have waited through a pause of the shard.
    #[doc(hidden)]
    #[inline]
    pub fn set_backlog_nanos(&mut self, nanos: u64) {
        self.state.deadlines.backlog_nanos = nanos;
    }

    /// Sets the field `hedge_delay_us` of the replies to HELLO.
    #[doc(hidden)]
    pub fn set_hedge_delay_nanos(&mut self, nanos: u64) {
        self.state.hedge_delay_us = u32::try_from(nanos / 1000).unwrap_or(u32::MAX);
    }

    /// The client has closed the connection during a pause of the shard: the writes in the backlog are refused.
    #[doc(hidden)]
    pub fn note_hangup(&mut self) {
        self.state.deadlines.has_hung_up = true;
    }

    /// For answering requests later. `out` must be this connection's output.
    #[inline]
    pub fn replies<'a>(&'a mut self, out: &'a mut Vec<u8>) -> Replies<'a> {
        Replies { state: &mut self.state, out }
    }

    /// Turns long answers into frames while `out` is short. Call when the output runs low.
    pub fn fill_output(&mut self, out: &mut Vec<u8>, until: usize) {
        if self.state.writer.queued_bytes() > 0 {
            self.state.writer.flush_slices(out, until);
            self.state.charge_queued();
        }
    }

    /// Reports the progress of the socket: `sent` bytes went out since the last call, `unsent` wait.
    pub fn sent(&mut self, now: Instant, sent: usize, unsent: usize) {
        if unsent == 0 && self.state.writer.queued_bytes() == 0 {
            self.stalled_since = None;
        } else if sent > 0 || self.stalled_since.is_none() {
            self.stalled_since = Some(now);
        }
    }

    /// Whether some of its answers were unread at the last report: report again, so that a client
    /// that has read them is not disconnected.
    #[must_use]
    pub fn waits_for_client(&self) -> bool {
        self.stalled_since.is_some()
    }

    /// The client read some of its answers at that time, though no send has ended since.
    pub fn note_send_progress(&mut self, at: Instant) {
        self.stalled_since = self.stalled_since.map(|since| since.max(at));
    }

    /// Called periodically: a connection with waiting requests or answers counts as in use.
    pub fn note_use(&mut self, now: Instant) {
        if !self.state.is_idle() || self.has_queued() || self.stalled_since.is_some() {
            self.used_at = now;
        }
    }

    /// Whether to stop receiving until answers have been sent, or there is memory for the long
    /// request that has begun. `unsent`: bytes in the output.
    #[must_use]
    pub fn wants_pause(&self, info: &ServerInfo, unsent: usize) -> bool {
        unsent + self.state.writer.queued_bytes() >= info.options.pause_bytes
            || self.state.waiting.is_some()
            || self.state.defers_input
    }

    /// Whether [`Replies::defer_input`] is in effect.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn defers_input(&self) -> bool {
        self.state.defers_input
    }

    /// Ends [`Replies::defer_input`]. Returns the bytes that must be passed to
    /// [`ServerConnection::receive`] before any others.
    #[doc(hidden)]
    pub fn take_deferred(&mut self, now: Instant) -> Vec<u8> {
        (self.state.defers_input, self.resumed_at) = (false, now);
        std::mem::take(&mut self.deferred)
    }

    /// The owner charges all answers to the budget from now on, so the connection must not charge its long ones.
    #[doc(hidden)]
    pub fn leave_answers_uncharged(&mut self) {
        self.state.queued = None;
    }

    /// Bytes of long answers that wait for [`ServerConnection::fill_output`].
    #[doc(hidden)]
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.state.writer.queued_bytes()
    }

    /// Takes the memory for which the connection waits, if there is enough. Until then no timeout
    /// runs against the client; but requests that have waited for the default deadline are refused.
    pub fn claim_memory(&mut self, now: Instant, info: &ServerInfo, out: &mut Vec<u8>) {
        if self.state.waiting.is_none() {
            return;
        }
        if !self.state.claim_long() {
            let patience = info.options.default_deadline_ms.saturating_mul(NANOS_PER_MS);
            if self.state.longs.oldest().is_some_and(|since| since.after_nanos(patience) > now) {
                return;
            }
            // All arriving requests wait: see `ReplyState::begin_long`.
            self.state.waiting = None;
            while let Some(FrameHeader { request_id, opcode, .. }) = self.reassembly.forget_any() {
                self.state.longs.end(request_id);
                let ticket = Ticket::new(request_id, opcode);
                let busy =
                    Failure::new(Status::BUSY, "timed out waiting for memory for a large request");
                self.replies(out).failure(ticket, &busy);
            }
        }
        self.resumed_at = now;
    }

    /// As [`Replies::note_read`], for an answer that waits elsewhere.
    pub fn note_read(&mut self, size: usize) {
        self.replies(&mut Vec::new()).note_read(size);
    }

    /// Requests accepted and not answered.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.state.in_flight
    }

    /// Unanswered requests that have [left the window](Replies::leave_window), and are not counted as in flight.
    #[doc(hidden)]
    #[must_use]
    pub fn watches(&self) -> u32 {
        self.state.watches
    }

    /// Whether the HELLO has been answered.
    #[must_use]
    pub fn is_greeted(&self) -> bool {
        self.greeted
    }

    /// What is known of the client, to be set before its HELLO arrives.
    pub fn caller(&mut self) -> &mut Caller {
        &mut self.state.caller
    }

    /// The user who has logged in.
    #[must_use]
    pub fn user(&self) -> Option<&User> {
        self.state.user.as_ref()
    }

    /// Ends the connection of a client that may no longer connect.
    pub fn end_login(&mut self, out: &mut Vec<u8>, reason: &'static str) {
        self.close(out, Close { status: Status::DENIED, reason: reason.into() });
    }

    /// Whether long answers wait for [`ServerConnection::fill_output`].
    #[must_use]
    pub fn has_queued(&self) -> bool {
        self.state.writer.queued_bytes() > 0
    }

    /// Sets how many requests the client may have unanswered, sent with the next answer; at least 1
    /// and at most the limit sent in HELLO. Lower it under overload.
    pub fn set_window(&mut self, window: u32) {
        self.state.window = window.clamp(1, self.state.in_flight_max.max(1));
    }

    /// Answers new requests with `SHUTTING_DOWN` from then on, and notifies the client.
    pub fn drain(&mut self, out: &mut Vec<u8>) {
        if !self.draining && self.greeted {
            self.replies(out).push_close(Status::SHUTTING_DOWN, DRAINING);
        }
        self.draining = true;
    }

    /// Whether nothing is left to be answered after [`ServerConnection::drain`].
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.draining && self.state.is_idle() && !self.has_queued()
    }

    /// When [`ServerConnection::handle_timeout`] must be called, if nothing happens earlier.
    #[must_use]
    pub fn next_timeout(&self, info: &ServerInfo) -> Option<Instant> {
        if self.closed {
            return None;
        }
        self.timeouts(info).into_iter().flatten().map(|(when, _)| when).min()
    }

    /// Ends the connection if a timeout has expired.
    ///
    /// # Errors
    /// [`Close`]: send what is in `out`, then close.
    pub fn handle_timeout(
        &mut self,
        now: Instant,
        info: &ServerInfo,
        out: &mut Vec<u8>,
    ) -> Result<(), Close> {
        let due = self.timeouts(info).into_iter().flatten().find(|&(when, _)| when <= now);
        match due {
            Some((_, reason)) if !self.closed && self.denied.is_some() => {
                Err(self.close(out, Close { status: Status::DENIED, reason: reason.into() }))
            }
            Some((_, reason)) if !self.closed => {
                Err(self.close(out, Close { status: Status::EXPIRED, reason: reason.into() }))
            }
            _ => Ok(()),
        }
    }

    /// Bytes of memory held apart from the output: for tests of the limits and for metrics.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.decoder.memory() + self.deferred.len() + self.reassembly.bytes() + self.queued_bytes()
    }

    fn timeouts(&self, info: &ServerInfo) -> [Option<(Instant, &'static str)>; 6] {
        let options = &info.options;
        let due = |since: Instant, ms: u64, reason| {
            (since.after_nanos(ms.saturating_mul(NANOS_PER_MS)), reason)
        };
        let is_received = self.state.waiting.is_none() && !self.state.defers_input;
        let sent_since = |since: Instant| is_received.then(|| since.max(self.resumed_at));
        let oldest_slices = self.state.longs.oldest().and_then(sent_since);
        let waits_for_hello = !self.greeted && self.denied.is_none();
        [
            self.denied.map(|(since, reason)| due(since, DENIED_MS, reason)),
            waits_for_hello
                .then(|| due(self.opened, options.hello_timeout_ms, "timed out waiting for HELLO")),
            self.partial_since.and_then(sent_since).map(|since| {
                due(since, options.frame_timeout_ms, "timed out waiting for the rest of a frame")
            }),
            oldest_slices.map(|since| {
                due(
                    since,
                    options.message_timeout_ms,
                    "timed out waiting for the rest of a large message",
                )
            }),
            self.stalled_since.map(|since| {
                due(
                    since,
                    options.stall_timeout_ms,
                    "timed out waiting for the client to read responses",
                )
            }),
            (options.idle_timeout_ms > 0 && self.greeted && self.state.is_idle())
                .then(|| due(self.used_at, options.idle_timeout_ms, "idle timeout")),
        ]
    }

    #[cold]
    fn close(&mut self, out: &mut Vec<u8>, close: Close) -> Close {
        self.closed = true;
        self.replies(out).push_close(close.status, &close.reason);
        close
    }
}

impl Close {
    #[cold]
    fn of(error: FrameError) -> Close {
        let reason = match error {
            FrameError::HeaderChecksum => "frame header checksum mismatch",
            FrameError::BodyChecksum => "frame body checksum mismatch",
            FrameError::BodyTooBig => "frame body is larger than the limit",
            FrameError::UnknownFlags => "frame has unknown flags",
            FrameError::BadSlice => "slice does not continue its message",
            FrameError::WrongDirection => "a reply came from the client",
            FrameError::NoHello => "the first frame must be HELLO",
            FrameError::BadHello => "the HELLO is malformed",
        };
        Close { status: Status::BAD_REQUEST, reason: reason.into() }
    }
}

/// The only frame sent to a client whose connection is refused: a CLOSE, before its HELLO is read.
#[must_use]
pub fn refusal_frame(status: Status, reason: &str) -> Vec<u8> {
    let (failure, mut out) = (Failure::new(status, reason), Vec::new());
    let opcode = Opcode::Close.request() | REPLY;
    let head = Head { time_or_window: 1, code: status.0, opcode, ..Head::default() };
    let size = response::failure_size(&failure);
    FrameWriter::default().message(&mut out, head, size, |out| {
        response::encode_failure(out, &failure);
    });
    out
}

/// Result of the first frame.
enum Greeting {
    Welcome,
    Elsewhere(u32),
    /// The login is refused, after a pause.
    Deny(&'static str),
    Close(Close),
}

/// Answers the first frame, which must be a HELLO.
#[cold]
fn greet(replies: &mut Replies<'_>, frame: &Frame<'_>, info: &ServerInfo) -> Greeting {
    let refuse =
        |status, reason: &'static str| Greeting::Close(Close { status, reason: reason.into() });
    let header = &frame.header;
    if header.opcode != Opcode::Hello.request() || header.is_slice() {
        return Greeting::Close(Close::of(FrameError::NoHello));
    }
    let Ok(hello) = Hello::decode(frame.body) else {
        return Greeting::Close(Close::of(FrameError::BadHello));
    };
    let welcome = &info.welcome;
    let supported = info.options.versions;
    if supported.common(hello.versions()).is_none() {
        let theirs = hello.versions();
        let reason = format!(
            "no common protocol version: the client supports {theirs}, this server supports {supported}"
        );
        return Greeting::Close(Close { status: Status::UNSUPPORTED, reason: reason.into() });
    }
    if hello.cluster != 0 && hello.cluster != welcome.cluster {
        return refuse(Status::WRONG_CLUSTER, "this server belongs to another cluster");
    }
    match &info.gate {
        Some(gate) => match gate.admit(&replies.state.caller, hello.credential, welcome.wall_us) {
            Ok(user) => replies.state.user = user,
            // A client without a login has tried no secret.
            Err(why) if hello.credential.is_empty() => return refuse(Status::DENIED, why),
            Err(why) => return Greeting::Deny(why),
        },
        None if hello.credential.is_empty() => {}
        None => return refuse(Status::UNSUPPORTED, "this server does not authenticate clients"),
    }
    if hello.shard != hello::ANY_SHARD && hello.shard != welcome.shard {
        if hello.shard >= welcome.shard_count {
            return refuse(Status::BAD_REQUEST, "this node has no such shard");
        }
        return Greeting::Elsewhere(hello.shard);
    }
    replies.welcome(header.request_id, &hello, info);
    Greeting::Welcome
}

/// A message whose slices have all arrived.
struct Reassembled {
    header: FrameHeader,
    body: Pieces,
    /// Bytes that were taken from the budget for it.
    cost: usize,
    /// When its first slice arrived.
    since: Instant,
    /// How many long requests had begun before it.
    longs_before: u64,
}

/// Adds a slice. Returns the message once it is complete.
fn gather(
    reassembly: &mut Reassembly,
    replies: &mut Replies<'_>,
    frame: &Frame<'_>,
    now: Instant,
    context: &DecodeContext,
) -> Result<Option<Reassembled>, FrameError> {
    let header = &frame.header;
    let id = header.request_id;
    let refusal = || Ticket::new(id, header.opcode);
    match reassembly.add(frame)? {
        Gathered::Begun(size) => {
            let total = replies.state.budget.total();
            if size > total {
                reassembly.forget(id);
                let what = "the request exceeds the memory budget for requests (`memory`)";
                let failure = Failure::new(Status::TOO_BIG, what).detail(total as u64);
                replies.refuse(&refusal(), &failure);
                return Ok(None);
            }
            replies.state.longs.begin(frame, now, context);
            let admitted = replies.state.admit(0);
            if admitted && replies.state.begin_long(size, reassembly.count() == 1) {
                return Ok(None);
            }
            reassembly.forget(id);
            replies.state.longs.end(id);
            let busy = Failure::new(Status::BUSY, "not enough memory for another large request");
            match admitted {
                true => replies.failure(refusal(), &busy),
                false => replies.refuse(&refusal(), &busy),
            }
            Ok(None)
        }
        Gathered::Whole(first, body) => {
            match replies.state.longs.end(id) {
                Some((since, longs_before)) => {
                    let cost = body.len();
                    replies.state.note_whole(cost);
                    Ok(Some(Reassembled { header: first, body, cost, since, longs_before }))
                }
                // A message of one slice was never admitted.
                None if replies.state.admit(0) => {
                    let longs_before = replies.state.longs.begun();
                    Ok(Some(Reassembled { header: first, body, cost: 0, since: now, longs_before }))
                }
                None => {
                    replies.refuse(&refusal(), &TOO_MANY);
                    Ok(None)
                }
            }
        }
        Gathered::TooBig => {
            let limit = reassembly.limits().message_size_max as u64;
            let failure = Failure::new(Status::TOO_BIG, "message").detail(limit);
            replies.refuse(&refusal(), &failure);
            Ok(None)
        }
        Gathered::NoRoom => {
            let busy = Failure::new(Status::BUSY, "too many concurrent large requests");
            replies.refuse(&refusal(), &busy);
            Ok(None)
        }
        Gathered::Unfinished | Gathered::Dropped => Ok(None),
    }
}

#[cfg(test)]
mod tests;

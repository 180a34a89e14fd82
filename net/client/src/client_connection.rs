//! `ClientConnection`: the client's side of one connection. Requests in, bytes out; bytes in,
//! replies out. The sans-I/O counterpart of `server_connection.rs`.
//!
//! Invariant: every request ends in exactly one event, a reply or a timeout, or is still in
//! [`ClientConnection::pending`]; the unanswered requests never exceed what the server's window and features allow, and the
//! memory that the server can make it use is bounded.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use annulus_model::Instant;
use annulus_wire::codec::Malformed;
use annulus_wire::deadline::{self, ClockReport, RemoteClock};
use annulus_wire::decoder::FrameDecoder;
use annulus_wire::frame::{EVENT, FRAME_BODY_MAX, FrameError, FrameHeader, Opcode, REPLY, flag};
use annulus_wire::hello::{
    FEATURE_COORDINATION, FEATURE_DEADLINE, FEATURE_HEDGE, FEATURE_HEDGED, FEATURE_NO_CONTEXT,
    FEATURE_SHARES, Hello, Welcome,
};
use annulus_wire::internal::Watch;
use annulus_wire::request::{DecodeContext, Outgoing};
use annulus_wire::response::decode_failure;
use annulus_wire::slices::{FrameWriter, Gathered, Head, Reassembly, ReassemblyLimits};
use annulus_wire::status::{Class, Status};
use annulus_wire::version::Versions;

use crate::shares::{Share, Shares};

/// Largest reply accepted before the limits are known: the HELLO with the map of a large ring.
const WELCOME_SIZE_MAX: usize = 16 << 20;
/// Replies may be larger than values by siblings, versions, contexts.
const REPLY_SIZE_MAX: usize = 64 << 20;

/// The features that a node begins to offer when its cluster is finalized.
const LATE_FEATURES: u64 = FEATURE_HEDGE | FEATURE_HEDGED | FEATURE_COORDINATION;

/// Something received from the server.
#[derive(Debug)]
pub enum Event<'a> {
    /// The connection is open; requests may be sent.
    Welcome(Welcome),
    /// The answer to a request.
    Reply(Reply<'a>),
    /// The server has a newer partition map than the one whose hint a request carried. Comes before
    /// the reply that reported it.
    OldMap {
        /// The hint that the request carried.
        known: u16,
    },
    /// No answer came in time. If one comes later it is dropped.
    TimedOut {
        /// Id of the request.
        id: u32,
    },
    /// The server accepts no more requests; answers to earlier ones may still come.
    Goodbye {
        /// The reason.
        status: Status,
        /// Human-readable message.
        message: String,
    },
}

/// An answer.
#[derive(Clone, Copy, Debug)]
pub struct Reply<'a> {
    /// Id of the request.
    pub id: u32,
    /// How it ended.
    pub status: Status,
    /// The server reports that the key is hot.
    pub hot: bool,
    /// To be decoded by the functions of `wire/response.rs`, according to request and status.
    pub body: &'a [u8],
}

/// Why a request was not sent. No part of it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unsent {
    /// The HELLO has not been answered yet.
    #[error("the connection is not open yet")]
    NotOpen,
    /// As many requests are unanswered as the server allows. Try again after a reply.
    #[error("the server's window is full")]
    WindowFull,
    /// The server is closing the connection.
    #[error("the server is not accepting more requests")]
    Closing,
    /// Larger than the server's limits.
    #[error("the request is larger than the server's limit of {limit} bytes")]
    TooBig {
        /// The limit, in bytes.
        limit: u64,
    },
}

/// The connection is unusable; pending requests will not be answered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Lost {
    /// The first bytes received are not this protocol.
    #[error(
        "the address is not the client port of an Annulus node (`--listen`, 7301 by default): {0}"
    )]
    Stranger(String),
    /// The bytes received violate the protocol.
    #[error("protocol violation by the server: {0}")]
    Protocol(#[from] FrameError),
    /// A reply's body is malformed.
    #[error("protocol violation by the server: {0}")]
    Body(#[from] Malformed),
    /// The server refused the HELLO.
    #[error("the server refused the connection: {status}: {message}")]
    Refused {
        /// The reason.
        status: Status,
        /// Human-readable message.
        message: String,
    },
    /// The HELLO was not answered in time.
    #[error("the server did not respond to HELLO in time")]
    NoWelcome,
}

/// Describes the port for other nodes, in errors.
const PEERS_PORT: &str = "it is the peer port of a node (`--peer-listen`)";

/// Identifies a server of another protocol by the first bytes of its answer to a HELLO.
#[must_use]
pub(crate) fn detect_protocol(bytes: &[u8]) -> Option<&'static str> {
    const OTHER_PROTOCOLS: &[(&[u8], &str)] = &[
        (b"HTTP/", "it is an HTTP server, such as the admin port of a node (`--admin-listen`)"),
        (b"-ERR", "it is a Redis server"),
        (b"-NOAUTH", "it is a Redis server"),
        (b"-DENIED", "it is a Redis server"),
        (b"SSH-", "it is an SSH server"),
        (b"ERROR\r\n", "it is a memcached server"),
        (b"220 ", "it is a mail or file server"),
        (b"\x15\x03", "it is a server that requires TLS; connect with `--tls-ca` or a login"),
    ];
    let known = OTHER_PROTOCOLS.iter().find(|(begin, _)| bytes.starts_with(begin));
    // MySQL sends first: a packet of up to 255 bytes, number 0, protocol 10.
    let is_mysql = matches!(bytes, [_, 0, 0, 0, 10, ..]);
    known.map(|(_, who)| *who).or(is_mysql.then_some("it is a MySQL server"))
}

fn is_watch(request: &Outgoing<'_>) -> bool {
    matches!(request, Outgoing::Changes(body) if Watch::is_watch(body))
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    sent: Instant,
    cost: u32,
    /// The hint of the client's map that it carried.
    known: u16,
    opcode: u8,
    /// Timed out: the reply will be dropped, but the server still counts the request.
    given_up: bool,
    is_watch: bool,
    share: Share,
}

/// The client's side of one connection.
#[derive(Debug)]
pub struct ClientConnection {
    decoder: FrameDecoder,
    reassembly: Reassembly,
    writer: FrameWriter,
    /// Ordered, so that the same events give the same history.
    pending: BTreeMap<u32, Pending>,
    pending_bytes: usize,
    /// The CHANGES requests in `pending`, and those of them that are a WATCH.
    changes_count: usize,
    watch_count: usize,
    waiting: usize,
    /// Deadlines of requests; entries of answered ones are skipped when they come up.
    deadlines: BinaryHeap<Reverse<(Instant, u32)>>,
    next_id: u32,
    window: u32,
    /// With the feature `SHARES`, these decide which requests may exceed the window.
    shares: Option<Shares>,
    limits: Option<(DecodeContext, usize)>,
    /// Versions that the HELLO offered.
    versions: Versions,
    /// Features that both ends support.
    features: u64,
    hedge_delay_us: u32,
    closing: bool,
    server_clock: RemoteClock,
    /// A clock report that awaits [`ClientConnection::note_arrival`]: when its request was sent, and the server's clock.
    reported: Option<(Instant, Instant)>,
}

impl ClientConnection {
    /// Starts a connection by sending HELLO. `deadline` is that of its answer.
    #[must_use]
    pub fn new(hello: &Hello<'_>, deadline: Instant, out: &mut Vec<u8>) -> ClientConnection {
        let mut connection = ClientConnection {
            decoder: FrameDecoder::new(),
            reassembly: Reassembly::new(ReassemblyLimits {
                messages_max: 1,
                message_size_max: WELCOME_SIZE_MAX,
                bytes_max: WELCOME_SIZE_MAX,
            }),
            writer: FrameWriter::default(),
            pending: BTreeMap::new(),
            pending_bytes: 0,
            changes_count: 0,
            watch_count: 0,
            waiting: 0,
            deadlines: BinaryHeap::new(),
            next_id: 0,
            window: 1,
            shares: None,
            limits: None,
            versions: hello.versions(),
            features: 0,
            hedge_delay_us: 0,
            closing: false,
            server_clock: RemoteClock::default(),
            reported: None,
        };
        connection.enqueue(
            Head::default(),
            Instant::default(),
            deadline,
            &Outgoing::Hello(*hello),
            out,
        );
        connection
    }

    /// Sends a request, and returns its id. `known` is the hint of the partition map by which it
    /// was routed, 0 for none. A HELLO requests the server's information again; it does not wait
    /// for the window.
    ///
    /// # Errors
    /// [`Unsent`]: nothing was sent.
    pub fn send(
        &mut self,
        now: Instant,
        deadline: Instant,
        known: u16,
        request: &Outgoing<'_>,
        out: &mut Vec<u8>,
    ) -> Result<u32, Unsent> {
        self.send_with_flags(now, deadline, known, 0, request, out)
    }

    /// As [`ClientConnection::send`]. `flags` is 0 or [`flag::HEDGED`], which is omitted if the server lacks its feature.
    ///
    /// # Errors
    /// [`Unsent`]: nothing was sent.
    #[doc(hidden)]
    pub fn send_with_flags(
        &mut self,
        now: Instant,
        deadline: Instant,
        known: u16,
        flags: u8,
        request: &Outgoing<'_>,
        out: &mut Vec<u8>,
    ) -> Result<u32, Unsent> {
        let Some((context, bytes_max)) = self.limits else { return Err(Unsent::NotOpen) };
        if self.closing {
            return Err(Unsent::Closing);
        }
        let plain;
        let request = match request {
            Outgoing::Operation(operation) if self.features & FEATURE_NO_CONTEXT == 0 => {
                plain = Outgoing::Operation(operation.for_any_receiver());
                &plain
            }
            request => request,
        };
        let size = request.size();
        if size > context.request_size_max() {
            return Err(Unsent::TooBig { limit: context.request_size_max() as u64 });
        }
        let full = match &self.shares {
            Some(shares) => {
                !is_watch(request) && !shares.admits(Share::of(request), size, self.window as usize)
            }
            None => self.room() == 0 || (self.pending_bytes + size > bytes_max && !self.is_idle()),
        };
        if full && !matches!(request, Outgoing::Hello(_)) {
            return Err(Unsent::WindowFull);
        }
        let left_us = u32::try_from(deadline.nanos_since(now) / 1000).unwrap_or(u32::MAX);
        let flags = if self.features & FEATURE_HEDGED != 0 { flags } else { 0 };
        let mut head =
            Head { time_or_window: left_us.max(1), code: known, flags, ..Head::default() };
        if self.features & FEATURE_DEADLINE != 0 && deadline::may_write(request.opcode().request())
        {
            let encode =
                |now: Instant| deadline::encode(now.after_nanos(u64::from(left_us) * 1000));
            let server_now = self.server_clock.estimate(now, deadline);
            head.time_or_window = server_now.map_or(deadline::UNKNOWN, encode);
            head.flags |= flag::ABSOLUTE;
        }
        let id = self.enqueue(head, now, deadline, request, out);
        if size > FRAME_BODY_MAX {
            // Later requests on the same key wait for it from this slice on.
            self.writer.begin_last(out);
        }
        Ok(id)
    }

    /// Turns long requests into frames while `out` is short. Call when the output runs low.
    pub fn fill_output(&mut self, out: &mut Vec<u8>, until: usize) {
        self.writer.flush_slices(out, until);
    }

    /// Handles bytes read from the socket, and passes the events to `visit`.
    ///
    /// # Errors
    /// [`Lost`]: close the socket. What is in [`ClientConnection::pending`] has no answer.
    pub fn receive(&mut self, bytes: &[u8], visit: &mut impl FnMut(Event<'_>)) -> Result<(), Lost> {
        let mut input = bytes;
        // Taken out so that frames, which borrow from it, can be handled by `self`.
        let mut decoder = std::mem::take(&mut self.decoder);
        let result = loop {
            match decoder.next(&mut input) {
                Ok(Some(frame)) if frame.header.is_slice() => match self.reassembly.add(&frame) {
                    Ok(Gathered::Whole(header, body)) => {
                        let body = body.value().side_by_side();
                        if let Err(lost) = self.message(&header, &body, visit) {
                            break Err(lost);
                        }
                    }
                    Ok(Gathered::Begun(_) | Gathered::Unfinished) => {}
                    // A server never sends more than this end has room for.
                    Ok(_) => break Err(FrameError::BadSlice.into()),
                    Err(error) => break Err(error.into()),
                },
                Ok(Some(frame)) => {
                    if let Err(lost) = self.message(&frame.header, frame.body, visit) {
                        break Err(lost);
                    }
                }
                Ok(None) => break Ok(()),
                Err(error) => break Err(error.into()),
            }
        };
        self.decoder = decoder;
        match result {
            Err(lost @ (Lost::Protocol(_) | Lost::Body(_))) if self.limits.is_none() => {
                let named = detect_protocol(bytes).map(str::to_owned);
                Err(Lost::Stranger(named.unwrap_or_else(|| lost.to_string())))
            }
            result => result,
        }
    }

    /// The bytes of all calls of [`ClientConnection::receive`] had arrived by the time that `now` returns. A client that
    /// requests [`FEATURE_DEADLINE`] must call this after each of those calls.
    #[doc(hidden)]
    #[inline]
    pub fn note_arrival(&mut self, now: impl FnOnce() -> Instant) {
        if let Some((sent, clock)) = self.reported.take() {
            self.server_clock.observe(sent, clock, now());
        }
    }

    /// The earliest deadline of an unanswered request.
    pub fn next_timeout(&mut self) -> Option<Instant> {
        while let Some(&Reverse((when, id))) = self.deadlines.peek() {
            if self.pending.get(&id).is_some_and(|pending| !pending.given_up) {
                return Some(when);
            }
            self.deadlines.pop();
        }
        None
    }

    /// Ends the requests whose deadline has passed.
    ///
    /// # Errors
    /// [`Lost::NoWelcome`] when one of them is the HELLO.
    pub fn handle_timeout(
        &mut self,
        now: Instant,
        visit: &mut impl FnMut(Event<'_>),
    ) -> Result<(), Lost> {
        while let Some(when) = self.next_timeout()
            && when <= now
        {
            let Some(Reverse((_, id))) = self.deadlines.pop() else { break };
            if self.limits.is_none() {
                return Err(Lost::NoWelcome);
            }
            if let Some(pending) = self.pending.get_mut(&id) {
                pending.given_up = true;
                self.waiting -= 1;
                visit(Event::TimedOut { id });
            }
        }
        Ok(())
    }

    /// Number of unanswered requests that have not timed out.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// Whether the server has answered every request of the window, including those that timed out.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.len() == self.watch_count
    }

    fn in_window(&self) -> usize {
        self.shares.as_ref().map_or(self.pending.len() - self.watch_count, Shares::in_window)
    }

    /// The share of a request. Without the feature, all requests have the same.
    pub(crate) fn share_of(&self, request: &Outgoing<'_>) -> Share {
        self.shares.as_ref().map(|_| Share::of(request)).unwrap_or_default()
    }

    /// How many requests of the share the server accepts now even without [`ClientConnection::room`].
    pub(crate) fn reserve(&self, share: Share) -> usize {
        let shares = self.shares.as_ref().filter(|_| !self.closing);
        shares.map_or(0, |it| it.reserve(share, self.window as usize))
    }

    /// Whether a request has no reply that the server would have sent at once. A change feed waits on purpose.
    pub(crate) fn awaits_prompt_reply(&self) -> bool {
        self.pending.len() > self.changes_count
    }

    /// Whether the request has no reply yet, even if it has timed out.
    pub(crate) fn is_outstanding(&self, id: u32) -> bool {
        self.pending.contains_key(&id)
    }

    /// The features that both ends support, including those of later HELLOs.
    pub(crate) fn features(&self) -> u64 {
        self.features
    }

    /// The field of the server's first reply to HELLO; 0 if that lacks the field.
    #[doc(hidden)]
    #[must_use]
    pub fn hedge_delay_us(&self) -> u32 {
        self.hedge_delay_us
    }

    /// How many more requests the server accepts now; a long one may still be refused.
    #[must_use]
    pub fn room(&self) -> usize {
        if self.closing || self.limits.is_none() {
            return 0;
        }
        (self.window as usize).saturating_sub(self.in_window())
    }

    /// Whether the server is closing the connection.
    #[must_use]
    pub fn is_closing(&self) -> bool {
        self.closing
    }

    /// Ids of the unanswered requests that have not timed out.
    pub fn pending(&self) -> impl Iterator<Item = u32> + '_ {
        self.pending.iter().filter(|(_, pending)| !pending.given_up).map(|(&id, _)| id)
    }

    /// Bytes of long requests that wait for [`ClientConnection::fill_output`].
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.writer.queued_bytes()
    }

    fn enqueue(
        &mut self,
        head: Head,
        sent: Instant,
        deadline: Instant,
        request: &Outgoing<'_>,
        out: &mut Vec<u8>,
    ) -> u32 {
        let id = self.next_id;
        // Ids wrap around after 2^32 requests; those still unanswered are skipped.
        self.next_id = self.next_id.wrapping_add(1);
        while self.pending.contains_key(&self.next_id) {
            self.next_id = self.next_id.wrapping_add(1);
        }
        let size = request.size();
        let opcode = request.opcode().request();
        let head = Head { request_id: id, opcode, ..head };
        self.writer.message(out, head, size, |out| request.encode(out));
        let (is_watch, share) = (is_watch(request), self.share_of(request));
        if let Some(shares) = self.shares.as_mut().filter(|_| !is_watch) {
            shares.add(share, size);
        }
        self.changes_count += usize::from(opcode == Opcode::Changes.request());
        self.watch_count += usize::from(is_watch);
        let cost = if is_watch { 0 } else { u32::try_from(size).unwrap_or(u32::MAX) };
        self.pending.insert(
            id,
            Pending { sent, cost, known: head.code, opcode, given_up: false, is_watch, share },
        );
        self.pending_bytes += cost as usize;
        self.waiting += 1;
        // Answered requests leave their entry behind; sweep before they outnumber the others.
        if self.deadlines.len() > 2 * self.pending.len() + 1024 {
            let pending = &self.pending;
            self.deadlines.retain(|Reverse((_, id))| pending.contains_key(id));
        }
        self.deadlines.push(Reverse((deadline, id)));
        id
    }

    fn message(
        &mut self,
        header: &FrameHeader,
        body: &[u8],
        visit: &mut impl FnMut(Event<'_>),
    ) -> Result<(), Lost> {
        if header.opcode & REPLY == 0 {
            return Err(FrameError::WrongDirection.into());
        }
        let status = header.status();
        if Opcode::from_u8(header.opcode) == Some(Opcode::Close) {
            // That port sends reasons numbered below 64; a refusal of this protocol has a status from 64 on.
            if self.limits.is_none() && status.class() == Class::Answered {
                return Err(Lost::Stranger(PEERS_PORT.to_owned()));
            }
            let message = decode_failure(status, body)?.message.to_owned();
            self.closing = true;
            if self.limits.is_none() {
                return Err(Lost::Refused { status, message });
            }
            visit(Event::Goodbye { status, message });
            return Ok(());
        }
        if header.opcode == EVENT {
            if let Some(ClockReport { request_id, clock }) = ClockReport::decode(body) {
                // The first report follows the reply to HELLO.
                let sent = self.pending.get(&request_id).map(|pending| pending.sent);
                self.reported = Some((sent.unwrap_or_default(), clock));
            }
            return Ok(());
        }
        let id = header.request_id;
        let Some(pending) = self.pending.remove(&id) else {
            return Err(Malformed("reply to an unknown request").into());
        };
        self.pending_bytes -= pending.cost as usize;
        self.changes_count -= usize::from(pending.opcode == Opcode::Changes.request());
        self.watch_count -= usize::from(pending.is_watch);
        if let Some(shares) = self.shares.as_mut().filter(|_| !pending.is_watch) {
            shares.remove(pending.share, pending.cost as usize);
        }
        self.window = header.time_or_window.max(1);
        if header.flags & flag::OLD_MAP != 0 {
            visit(Event::OldMap { known: pending.known });
        }
        if header.opcode & !REPLY != pending.opcode {
            return Err(Malformed("the opcode of a reply does not match its request").into());
        }
        if pending.given_up {
            return Ok(());
        }
        self.waiting -= 1;
        if self.limits.is_none() {
            if status != Status::OK {
                let message = decode_failure(status, body)?.message.to_owned();
                return Err(Lost::Refused { status, message });
            }
            let welcome;
            (welcome, self.hedge_delay_us) = Welcome::decode_with_hedge_delay(body)?;
            if !self.versions.include(welcome.version) {
                return Err(
                    Malformed("the server chose a protocol version that was not offered").into()
                );
            }
            self.open(&welcome);
            visit(Event::Welcome(welcome));
            return Ok(());
        }
        if pending.opcode == Opcode::Hello.request() && !self.features & LATE_FEATURES != 0 {
            self.features |= Welcome::decode(body).map_or(0, |it| it.features) & LATE_FEATURES;
        }
        visit(Event::Reply(Reply { id, status, hot: header.flags & flag::HOT != 0, body }));
        Ok(())
    }

    fn open(&mut self, welcome: &Welcome) {
        self.features = welcome.features;
        let limits = &welcome.limits;
        self.shares = (self.features & FEATURE_SHARES != 0).then(|| Shares::new(limits));
        let context = DecodeContext {
            hash_seed: welcome.hash_seed,
            value_size_max: limits.value_size_max,
            batch_count_max: limits.batch_count_max,
            message_size_max: limits.message_size_max,
        };
        self.limits = Some((context, limits.in_flight_bytes_max as usize));
        self.reassembly.set_limits(ReassemblyLimits {
            messages_max: 4 * limits.in_flight_max as usize,
            message_size_max: REPLY_SIZE_MAX,
            bytes_max: 4 * REPLY_SIZE_MAX,
        });
    }
}

//! Answers of one connection: tickets, the accounting of requests in flight, and the encoding of answers.
//!
//! Invariant: a request is counted when it is admitted and released by its one answer; data that
//! waits for the client, in frames or in long messages, is limited per connection and per shard.

use annulus_engine::model::{Instant, NamespaceId, Pieces, Token, Value};

use super::budget::{Charge, LinePosition, MemoryBudget, Purpose, ReadEstimate};
use super::deadlines::Deadlines;
use super::long_requests::LongRequests;
use super::{Arrival, Caller, NANOS_PER_MS, NodeIps, ServerInfo, User};
use crate::wire::codec::size_u32;
use crate::wire::frame::{EVENT, FRAME_BODY_MAX, FrameHeader, Opcode, REPLY, flag};
use crate::wire::hello::{
    FEATURE_DEADLINE, FEATURE_GROWTH, FEATURE_HEDGED, FEATURE_ITEMS, FEATURE_MAP, FEATURE_SHARES,
    GrowthLimits, Hello, NamespaceInfo, Welcome, map_hint, want,
};
use crate::wire::request::{DecodeContext, Refusal, Request};
use crate::wire::response::{self, BatchResults, Failure, Page, ReadInfo, ValueRef, WriteInfo};
use crate::wire::slices::{FrameWriter, Head};
use crate::wire::status::Status;

/// With [`FEATURE_SHARES`], a connection may have this multiple of the limits in flight. It covers the window, the
/// reserve of the shares, and the change feeds.
const SHARES_FACTOR: u32 = 4;
/// The first attempt of a large read is given the time for 20 MB/s.
const HEDGE_BYTES_PER_MS: usize = 20_000;

/// The permission and obligation to answer one request, once.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "every request is answered once"]
pub struct Ticket {
    pub(super) request_id: u32,
    /// Bytes that it counts for until it is answered: in flight, or of long requests.
    cost: u32,
    counted: Counted,
    opcode: u8,
    place: u32,
    account: u16,
}

/// The limits that a request counts against until it is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Counted {
    /// The window, and the bytes in flight.
    Frame,
    /// The same, for a GET or a batch of them with the flag `HEDGED`.
    HedgedGet,
    /// The window, and the memory for long requests.
    Slices,
    /// None of the connection's limits.
    Watch,
}

impl Ticket {
    /// The ticket of a request that counts for no bytes.
    pub(super) fn new(request_id: u32, opcode: u8) -> Ticket {
        Ticket { request_id, cost: 0, counted: Counted::Frame, opcode, place: 0, account: 0 }
    }

    /// A number that the holder keeps with the request; 0 at first.
    #[inline]
    #[must_use]
    pub fn tag(&self) -> u32 {
        self.place
    }

    /// Changes that number.
    #[inline]
    pub fn set_tag(&mut self, place: u32) {
        self.place = place;
    }

    /// The number of the account to which the holder charges the response; 0 is none.
    #[inline]
    #[must_use]
    pub fn account(&self) -> u16 {
        self.account
    }

    /// Changes that number.
    #[inline]
    pub fn set_account(&mut self, account: u16) {
        self.account = account;
    }

    /// Whether [`Replies::leave_window`] was called for the request.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_watch(&self) -> bool {
        self.counted == Counted::Watch
    }

    /// Whether a reply of this size is refused. A driver cannot know that a reply will be large, and takes its transfer for
    /// a delay.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_costly_hedge(&self, reply_size: usize) -> bool {
        self.counted == Counted::HedgedGet && reply_size > FRAME_BODY_MAX
    }

    /// The client's id of the request.
    #[must_use]
    pub fn request_id(&self) -> u32 {
        self.request_id
    }

    /// The opcode of the request.
    #[must_use]
    pub fn opcode(&self) -> Option<Opcode> {
        Opcode::from_u8(self.opcode)
    }
}

/// The part of a connection's state that answers need.
#[derive(Debug)]
pub(super) struct ReplyState {
    /// Who has logged in.
    pub(super) user: Option<User>,
    pub(super) caller: Caller,
    pub(super) writer: FrameWriter,
    pub(super) in_flight: u32,
    /// Unanswered requests that have left the window, and so `in_flight`.
    pub(super) watches: u32,
    pub(super) in_flight_bytes: usize,
    pub(super) in_flight_max: u32,
    pub(super) in_flight_bytes_max: usize,
    pub(super) window: u32,
    pub(super) long_reply_bytes_max: usize,
    pub(super) budget: MemoryBudget,
    /// Long requests, from their first slice until they are answered.
    pub(super) long_requests: Charge,
    /// Long answers that wait for the client; `None` if the owner charges them.
    pub(super) queued: Option<Charge>,
    /// No further request is decoded.
    pub(super) defers_input: bool,
    /// Long requests that have begun and for which there is no memory yet; all others are complete.
    pub(super) waiting: Option<Waiting>,
    /// The client's requests carry a hint of its partition map.
    pub(super) follows_map: bool,
    /// The client has negotiated [`FEATURE_ITEMS`].
    pub(super) supports_items: bool,
    has_shares: bool,
    /// The frame flags whose features the client has not negotiated.
    pub(super) refused_flags: u8,
    /// The request that is being handled has the flag `HEDGED`.
    is_hedged: bool,
    pub(super) hedge_delay_us: u32,
    pub(super) node_ips: Option<NodeIps>,
    /// The client ignores events that it does not know.
    pub(super) takes_events: bool,
    /// Its latest request had the hint of an old map: each reply reports this.
    pub(super) has_old_map: bool,
    pub(super) hot: bool,
    pub(super) deadlines: Deadlines,
    pub(super) longs: LongRequests,
    /// Expected size of the next answer to a read, in bytes, from those before it. Starts at the
    /// maximum, so that no client starts more reads at once than it can receive.
    pub(super) read_size: ReadEstimate,
}

/// A connection in the queue for memory.
#[derive(Debug)]
pub(super) struct Waiting {
    place: LinePosition,
    /// Bytes that it needs.
    size: usize,
}

pub(super) const TOO_MANY: Failure<'static> = Failure {
    status: Status::BUSY,
    retry_after_ms: 1,
    acks: 0,
    primary: 0,
    durable: 0,
    detail: 0,
    message: "too many requests in flight on this connection",
};

/// Arrival time of a request, and what else decides how it is handled.
pub(super) struct Timing<'a> {
    pub(super) now: Instant,
    pub(super) since: Instant,
    pub(super) longs_before: u64,
    pub(super) info: &'a ServerInfo,
    pub(super) draining: bool,
}

impl Timing<'_> {
    #[inline]
    pub(super) fn deadline(&self, header: &FrameHeader) -> Instant {
        let nanos = match header.time_or_window {
            0 => self.info.options.default_deadline_ms.saturating_mul(NANOS_PER_MS),
            micros => u64::from(micros) * 1000,
        };
        self.since.after_nanos(nanos)
    }
}

/// Answers requests of one connection. Each answer is appended to the connection's output and
/// carries the window.
#[derive(Debug)]
pub struct Replies<'a> {
    pub(super) state: &'a mut ReplyState,
    pub(super) out: &'a mut Vec<u8>,
}

#[cold]
fn only_gets(request: &Request<'_>) -> bool {
    match request {
        Request::Get(_) => true,
        Request::Batch(batch) => batch.iter().all(|it| it.opcode() == Opcode::Get),
        _ => false,
    }
}

impl Replies<'_> {
    /// Requests accepted and not answered.
    #[inline]
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.state.in_flight
    }

    /// Whether the client has negotiated [`FEATURE_SHARES`].
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn has_shares(&self) -> bool {
        self.state.has_shares
    }

    /// Whether the request that the handler is receiving has the flag [`flag::HEDGED`].
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_hedged(&self) -> bool {
        self.state.is_hedged
    }

    /// Stops counting a WATCH as in flight, so that it delays no other request. The caller limits its memory.
    #[doc(hidden)]
    pub fn leave_window(&mut self, ticket: &mut Ticket) {
        self.state.release(ticket);
        (ticket.counted, ticket.cost) = (Counted::Watch, 0);
        self.state.watches += 1;
    }

    /// The client's address.
    #[inline]
    #[must_use]
    pub fn client_ip(&self) -> Option<std::net::IpAddr> {
        self.state.caller.from
    }

    /// Bytes of the answers in the output, and of the long ones that wait for it.
    #[inline]
    #[must_use]
    pub fn output_size(&self) -> usize {
        self.out.len() + self.state.writer.queued_bytes()
    }

    /// The user who has logged in on this connection.
    #[inline]
    #[must_use]
    pub fn user(&self) -> Option<&User> {
        self.state.user.as_ref()
    }

    /// Whether the client supports this kind of namespace.
    #[inline]
    #[must_use]
    pub fn supports(&self, namespace: NamespaceId) -> bool {
        !namespace.has_items() || self.state.supports_items
    }

    /// Whether a request is still arriving in slices that began earlier and may be on the same key.
    /// `longs_before` is from [`Arrival`].
    #[inline]
    #[must_use]
    pub fn is_behind_long(&self, longs_before: u64, token: Token) -> bool {
        self.state.longs.is_before(longs_before, token)
    }

    /// Answers a read: no value means absent.
    #[inline]
    pub fn read(&mut self, ticket: Ticket, info: &ReadInfo<'_>, values: &[ValueRef<'_>]) {
        // One contiguous value that fits into a frame needs no loop and no memory check.
        if let [value @ ValueRef { value: Value::Whole(_), .. }] = values
            && let values = std::array::from_ref(value)
            && let size = response::read_size(info, values)
            && self.output_size() + size <= MemoryBudget::ALLOWANCE
        {
            self.note_read(size);
            return self
                .reply(&ticket, Status::OK, size, |out| response::encode_read(out, info, values));
        }
        self.read_any(ticket, info, values);
    }

    #[inline(never)]
    fn read_any(&mut self, ticket: Ticket, info: &ReadInfo<'_>, values: &[ValueRef<'_>]) {
        let size = response::read_size(info, values);
        self.note_read(size);
        if !self.has_room(&ticket, size) {
            return self.refuse_size(ticket, size);
        }
        if size > FRAME_BODY_MAX {
            let body = response::read_in_pieces(info, values);
            return self.long(&ticket, response::read_status(values), body);
        }
        self.reply(&ticket, response::read_status(values), size, |out| {
            response::encode_read(out, info, values);
        });
    }

    /// Answers a successful write.
    #[inline]
    pub fn written(&mut self, ticket: Ticket, info: &WriteInfo<'_>) {
        self.reply(&ticket, Status::OK, response::write_size(info), |out| {
            response::encode_write(out, info);
        });
    }

    /// Answers a write whose condition was false; the version is the live value's.
    pub fn condition_false(&mut self, ticket: Ticket, info: &WriteInfo<'_>) {
        self.reply(&ticket, Status::CONDITION_FALSE, response::write_size(info), |out| {
            response::encode_write(out, info);
        });
    }

    /// Answers with an error.
    pub fn failure(&mut self, ticket: Ticket, failure: &Failure<'_>) {
        self.reply(&ticket, failure.status, response::failure_size(failure), |out| {
            response::encode_failure(out, failure);
        });
    }

    /// Answers with a body that another shard encoded.
    pub fn raw(&mut self, ticket: Ticket, status: Status, body: Value<'_>) {
        if ticket.opcode == Opcode::Get.request() {
            self.note_read(body.len());
        }
        // Any other request may have had an effect.
        let is_read = matches!(ticket.opcode(), Some(Opcode::Get | Opcode::Scan | Opcode::Changes));
        if is_read && !self.has_room(&ticket, body.len()) {
            return self.refuse_size(ticket, body.len());
        }
        if body.len() > FRAME_BODY_MAX {
            return self.long(&ticket, status, Pieces::of(body));
        }
        self.reply(&ticket, status, body.len(), |out| body.copy_to(out));
    }

    /// Answers STATS or ADMIN.
    pub fn json(&mut self, ticket: Ticket, json: Vec<u8>) {
        if ticket.opcode == Opcode::Stats.request() && !self.has_room(&ticket, json.len()) {
            return self.refuse_size(ticket, json.len());
        }
        self.owned(ticket, json);
    }

    /// Answers a BATCH, all of whose operations have a result.
    pub fn batch(&mut self, ticket: Ticket, results: BatchResults) {
        if ticket.is_costly_hedge(results.size()) {
            return self.refuse_size(ticket, results.size());
        }
        self.owned(ticket, results.into_body());
    }

    /// Answers a SCAN. `next`: token and key of the last record seen, `None` at the end.
    pub fn page(&mut self, ticket: Ticket, page: Page, next: Option<(Token, &[u8])>) {
        let body = page.into_body(next);
        if !self.has_room(&ticket, body.len()) {
            return self.refuse_size(ticket, body.len());
        }
        self.owned(ticket, body);
    }

    /// Marks the key as hot in the next answer.
    pub fn mark_hot(&mut self) {
        self.state.hot = true;
    }

    /// The request has been executed, so the answer is never refused; its memory is already taken.
    fn owned(&mut self, ticket: Ticket, body: Vec<u8>) {
        self.state.release(&ticket);
        let head = self.head(&ticket, Status::OK);
        self.state.writer.owned_message(self.out, head, body);
        self.state.charge_queued();
    }

    /// An answer longer than a frame, which waits in pieces until the client reads it.
    fn long(&mut self, ticket: &Ticket, status: Status, body: Pieces) {
        self.state.release(ticket);
        let head = self.head(ticket, status);
        self.state.writer.long_message(head, body);
        self.state.charge_queued();
    }

    /// An answer to a request that was admitted.
    #[inline]
    fn reply(
        &mut self,
        ticket: &Ticket,
        status: Status,
        size: usize,
        fill: impl FnOnce(&mut Vec<u8>),
    ) {
        self.state.release(ticket);
        let head = self.head(ticket, status);
        self.state.writer.message(self.out, head, size, fill);
        if size > FRAME_BODY_MAX {
            self.state.charge_queued();
        }
    }

    /// An answer to a request that was never admitted.
    #[cold]
    pub(super) fn refuse(&mut self, ticket: &Ticket, failure: &Failure<'_>) {
        let head = self.head(ticket, failure.status);
        self.state.writer.message(self.out, head, response::failure_size(failure), |out| {
            response::encode_failure(out, failure);
        });
    }

    #[inline]
    fn head(&mut self, ticket: &Ticket, status: Status) -> Head {
        let mut head = Head {
            request_id: ticket.request_id,
            time_or_window: self.state.window,
            code: status.0,
            opcode: ticket.opcode | REPLY,
            flags: if self.state.has_old_map { flag::OLD_MAP } else { 0 },
        };
        if std::mem::take(&mut self.state.hot) {
            head.flags |= flag::HOT;
        }
        head
    }

    /// Records the size of an answer to a read.
    #[inline]
    pub fn note_read(&mut self, size: usize) {
        self.state.read_size.note(size);
    }

    /// The expected size of the next answer to a read.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn read_estimate(&self) -> ReadEstimate {
        self.state.read_size
    }

    /// Bytes of the requests in flight that came in one frame.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn in_flight_bytes(&self) -> usize {
        self.state.in_flight_bytes
    }

    /// Decodes no further request until [`super::ServerConnection::take_deferred`]. Meanwhile the
    /// connection wants a pause, and no timeout for sending runs against the client.
    #[doc(hidden)]
    pub fn defer_input(&mut self) {
        self.state.defers_input = true;
    }

    /// Whether another read should wait until the client has read earlier answers, with this many
    /// reads in flight. A single one never waits.
    #[inline]
    #[must_use]
    pub fn is_crowded(&self, reads_under_way: u32) -> bool {
        let state = &self.state;
        let queued = state.writer.queued_bytes();
        if queued == 0 && reads_under_way == 0 {
            return false;
        }
        let coming = (reads_under_way as usize + 1).saturating_mul(state.read_size.size());
        // A quarter of the limit, so that answers longer than expected still fit.
        queued.saturating_add(coming) > state.long_reply_bytes_max / 4
    }

    /// Answers with an error instead of a body of this size.
    #[cold]
    fn refuse_size(&mut self, ticket: Ticket, size: usize) {
        let total = self.state.budget.total();
        let failure = if size > total {
            let what = "the response exceeds the memory budget for responses (`memory`)";
            Failure::new(Status::TOO_BIG, what).detail(total as u64)
        } else if ticket.is_costly_hedge(size) {
            let what = "the reply is large, so the first attempt of this read is not late yet";
            Failure::new(Status::BUSY, what).retry_after(size_u32(size / HEDGE_BYTES_PER_MS))
        } else {
            NO_REPLY_ROOM
        };
        self.failure(ticket, &failure);
    }

    /// Whether a body of this size may wait for the client to read it.
    #[inline]
    fn has_room(&self, ticket: &Ticket, size: usize) -> bool {
        // A refusal would not be much shorter.
        if size <= SHORT_REPLY_SIZE || self.output_size() + size <= MemoryBudget::ALLOWANCE {
            return true;
        }
        let state = &self.state;
        let queued = state.writer.queued_bytes();
        // The memory of a page was reserved for that page.
        let is_limited =
            size > FRAME_BODY_MAX && (ticket.opcode == Opcode::Get.request() || ticket.is_watch());
        let fits = (queued == 0 || queued + size <= state.long_reply_bytes_max)
            && size <= state.budget.total();
        (fits || !is_limited) && !ticket.is_costly_hedge(size) && state.budget.keeps_reply(size)
    }

    pub(super) fn welcome(&mut self, request_id: u32, hello: &Hello<'_>, info: &ServerInfo) {
        let body = self.greeting(hello, info);
        let ticket = Ticket::new(request_id, Opcode::Hello.request());
        let head = self.head(&ticket, Status::OK);
        self.state.writer.owned_message(self.out, head, body);
        // The map of a large ring may be long; it is sent in full, before anything else.
        self.state.writer.flush_slices(self.out, usize::MAX);
    }

    fn greeting(&mut self, hello: &Hello<'_>, info: &ServerInfo) -> Vec<u8> {
        let (welcome, mut body) = (&info.welcome, Vec::new());
        let version = info.options.versions.common(hello.versions());
        let common = Welcome {
            // A later HELLO does not change the version.
            version: version.unwrap_or(welcome.version),
            features: welcome.features & hello.features,
            ..welcome.clone()
        };
        let namespaces = match &info.gate {
            None => common.namespaces.clone(),
            Some(gate) => {
                let shows = |entry: &&NamespaceInfo| gate.shows(self.state.user.as_ref(), entry.id);
                common.namespaces.iter().filter(shows).cloned().collect()
            }
        };
        let options = &info.options;
        let more = GrowthLimits {
            deadline_ms: options.default_deadline_ms,
            frame_ms: options.frame_timeout_ms,
            message_ms: options.message_timeout_ms,
            idle_ms: options.idle_timeout_ms,
        };
        let mut welcome = Welcome { namespaces, ..common.clone() };
        if let Some(ips) = self.state.node_ips.as_ref().filter(|_| hello.wants & want::IPS != 0) {
            ips.append_to(&mut welcome.nodes);
        }
        welcome.encode_with_hedge_delay(hello.wants, &more, self.state.hedge_delay_us, &mut body);
        let unless = |feature: u64, flag: u8| if common.features & feature == 0 { flag } else { 0 };
        self.state.refused_flags =
            unless(FEATURE_DEADLINE, flag::ABSOLUTE) | unless(FEATURE_HEDGED, flag::HEDGED);
        self.state.has_shares = common.features & FEATURE_SHARES != 0;
        self.state.follows_map = common.features & FEATURE_MAP != 0;
        self.state.supports_items = common.features & FEATURE_ITEMS != 0;
        self.state.deadlines.reports_clock = common.features & FEATURE_DEADLINE != 0;
        self.state.takes_events = common.features & FEATURE_GROWTH != 0;
        body
    }

    /// Tells the client something that it may ignore, in at most 32 KiB. Nothing to clients without
    /// [`FEATURE_GROWTH`], which would not understand it.
    pub fn event(&mut self, body: &[u8]) {
        if self.state.takes_events {
            let head = Head { opcode: EVENT, ..Head::default() };
            self.state
                .writer
                .message(self.out, head, body.len(), |out| out.extend_from_slice(body));
        }
    }

    #[cold]
    pub(super) fn push_close(&mut self, status: Status, reason: &str) {
        let ticket = Ticket::new(0, Opcode::Close.request());
        self.refuse(&ticket, &Failure::new(status, reason));
    }

    /// Admits, decodes and passes on a request that came in one frame.
    #[inline(always)]
    pub(super) fn request<H>(
        &mut self,
        header: &FrameHeader,
        body: &[u8],
        timing: &Timing<'_>,
        context: &DecodeContext,
        handler: &mut H,
    ) where
        H: FnMut(&mut Replies<'_>, Arrival, Request<'_>),
    {
        if !self.state.admit(header.frame_size()) {
            let ticket = Ticket::new(header.request_id, header.opcode);
            return self.refuse(&ticket, &TOO_MANY);
        }
        let request = Request::decode(header.opcode, body, context);
        self.decoded(header, header.frame_size(), request, timing, handler);
    }

    /// The same for one that came in slices, which counts as in flight already. The value of a put
    /// stays in its pieces; any other body is joined. `cost`: bytes that were taken for it.
    #[inline(never)]
    pub(super) fn admitted_long(
        &mut self,
        header: &FrameHeader,
        cost: usize,
        body: &Pieces,
        timing: &Timing<'_>,
        context: &DecodeContext,
        mut handler: &mut dyn FnMut(&mut Replies<'_>, Arrival, Request<'_>),
    ) {
        let (value, joined);
        let request = match Request::value_of_put(header.opcode, body, context) {
            Some(at) => {
                value = body.skip(at);
                Request::decode_put(&body.list()[0].bytes()[..at], &value, context)
            }
            None => {
                joined = body.value().side_by_side();
                Request::decode(header.opcode, &joined, context)
            }
        };
        self.decoded(header, cost, request, timing, &mut handler);
    }

    /// Passes on a request that counts as in flight.
    #[inline(always)]
    fn decoded<H>(
        &mut self,
        header: &FrameHeader,
        cost: usize,
        request: Result<Request<'_>, Refusal>,
        timing: &Timing<'_>,
        handler: &mut H,
    ) where
        H: FnMut(&mut Replies<'_>, Arrival, Request<'_>),
    {
        let is_hedged = header.flags & flag::HEDGED != 0;
        let counted = match header.is_slice() {
            true => Counted::Slices,
            false if is_hedged && request.as_ref().is_ok_and(only_gets) => Counted::HedgedGet,
            false => Counted::Frame,
        };
        let ticket = Ticket {
            cost: size_u32(cost),
            counted,
            ..Ticket::new(header.request_id, header.opcode)
        };
        if timing.draining {
            return self.failure(ticket, &Failure::new(Status::SHUTTING_DOWN, super::DRAINING));
        }
        let deadline = match self.deadline_of(header, timing) {
            Ok(deadline) => deadline,
            Err(late) => return self.failure(ticket, &late),
        };
        if self.state.follows_map && header.code != 0 {
            let own = timing.info.welcome.map_version;
            self.state.has_old_map = own != 0 && map_hint(own) != header.code;
        }
        match request {
            Ok(Request::Ping(payload)) => {
                self.reply(&ticket, Status::OK, payload.len(), |out| {
                    out.extend_from_slice(payload)
                });
            }
            Ok(Request::Hello(hello)) => {
                let body = self.greeting(&hello, timing.info);
                self.owned(ticket, body);
            }
            Ok(request) => {
                let longs_before = timing.longs_before;
                self.state.is_hedged = is_hedged;
                handler(self, Arrival { ticket, deadline, longs_before }, request);
                self.state.is_hedged = false;
            }
            Err(refusal) => self.failure(ticket, &refusal.into()),
        }
    }
}

const SHORT_REPLY_SIZE: usize = 512;

const NO_REPLY_ROOM: Failure<'static> = Failure {
    status: Status::BUSY,
    retry_after_ms: 10,
    acks: 0,
    primary: 0,
    durable: 0,
    detail: 0,
    message: "too many large responses are waiting to be read",
};

impl ReplyState {
    /// The state of a connection that was just accepted.
    pub(super) fn new(info: &ServerInfo, budget: MemoryBudget) -> ReplyState {
        let (options, limits) = (&info.options, &info.welcome.limits);
        ReplyState {
            writer: FrameWriter::default(),
            in_flight: 0,
            watches: 0,
            in_flight_bytes: 0,
            in_flight_max: limits.in_flight_max,
            in_flight_bytes_max: limits.in_flight_bytes_max as usize,
            window: limits.in_flight_max.max(1),
            long_reply_bytes_max: options.long_reply_bytes_max,
            budget,
            long_requests: Charge::default(),
            defers_input: false,
            queued: Some(Charge::default()),
            waiting: None,
            follows_map: false,
            supports_items: false,
            has_shares: false,
            refused_flags: flag::ABSOLUTE | flag::HEDGED,
            is_hedged: false,
            hedge_delay_us: 0,
            node_ips: None,
            takes_events: false,
            has_old_map: false,
            hot: false,
            deadlines: Default::default(),
            longs: LongRequests::default(),
            read_size: ReadEstimate::new(limits.value_size_max as usize),
            user: None,
            caller: Caller::default(),
        }
    }

    /// Whether every request has been answered.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight == 0 && self.watches == 0
    }

    /// Counts a request as in flight, if there is room. A single request always has room.
    #[inline]
    pub(super) fn admit(&mut self, cost: usize) -> bool {
        let fits = self.in_flight_bytes + cost <= self.in_flight_bytes_max;
        let is_full = self.in_flight >= self.in_flight_max || !(fits || self.in_flight == 0);
        if is_full && !self.has_reserve() {
            return false;
        }
        self.in_flight += 1;
        self.in_flight_bytes += cost;
        true
    }

    #[cold]
    fn has_reserve(&self) -> bool {
        self.has_shares
            && self.in_flight / SHARES_FACTOR < self.in_flight_max
            && self.in_flight_bytes / (SHARES_FACTOR as usize) < self.in_flight_bytes_max
    }

    #[inline]
    fn release(&mut self, ticket: &Ticket) {
        if ticket.is_watch() {
            self.watches -= 1;
            return;
        }
        debug_assert!(self.in_flight > 0, "a ticket is a request in flight");
        self.in_flight = self.in_flight.saturating_sub(1);
        let cost = ticket.cost as usize;
        if ticket.counted == Counted::Slices {
            return self.end_long(cost);
        }
        self.in_flight_bytes = self.in_flight_bytes.saturating_sub(cost);
    }

    /// Takes memory for a request of this size, whose first slice has arrived; or waits for it, if
    /// all other long requests that are arriving wait too: one that has its memory must continue to
    /// arrive. Returns whether the request may continue. `is_alone`: no other is arriving.
    pub(super) fn begin_long(&mut self, size: usize, is_alone: bool) -> bool {
        if !self.budget.has_line(Purpose::LongRequests) && self.take_long(size) {
            return true;
        }
        match &mut self.waiting {
            Some(waiting) if waiting.size + size <= self.budget.total() => waiting.size += size,
            None if is_alone => {
                self.waiting =
                    Some(Waiting { place: self.budget.enter_line(Purpose::LongRequests), size });
            }
            _ => return false,
        }
        true
    }

    /// Takes the memory for which the connection waits, if it is first in the queue and there is
    /// enough. Returns whether it no longer waits.
    pub(super) fn claim_long(&mut self) -> bool {
        let Some(Waiting { place, size }) = &self.waiting else { return true };
        let size = *size;
        if !place.is_first() || !self.take_long(size) {
            return false;
        }
        self.waiting = None;
        true
    }

    fn take_long(&mut self, size: usize) -> bool {
        let is_taken = self.budget.takes_request(size);
        if is_taken {
            self.charge_longs(self.long_requests.bytes() + size);
        }
        is_taken
    }

    pub(super) fn charge_queued(&mut self) {
        if let Some(charge) = &mut self.queued {
            charge.set(&self.budget, Purpose::Output, self.writer.queued_bytes());
        }
    }

    fn charge_longs(&mut self, bytes: usize) {
        self.long_requests.set(&self.budget, Purpose::LongRequests, bytes);
    }

    /// All slices of a request have arrived. If it still waited for memory, the bytes received
    /// before were enough.
    pub(super) fn note_whole(&mut self, size: usize) {
        if let Some(waiting) = &mut self.waiting {
            waiting.size -= size;
            if waiting.size == 0 {
                self.waiting = None;
            }
            self.charge_longs(self.long_requests.bytes() + size);
        }
    }

    /// A long request was answered or discarded.
    #[cold]
    pub(super) fn end_long(&mut self, size: usize) {
        self.charge_longs(self.long_requests.bytes() - size);
    }
}

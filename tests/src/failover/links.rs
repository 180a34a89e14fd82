//! The connections of a simulated driver to one node, and whether that node is down by the protocol's rule 22.
//!
//! Invariant: it knows only what has arrived on its connections. Simulated connections reach a random shard, so it
//! connects until each shard has one.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use annulus_client::internal::{Answer, Connection, Route};
use annulus_engine::model::Instant;
use annulus_net::client_connection::{ClientConnection, Event, Lost};
use annulus_net::wire::Status;
use annulus_net::wire::hello::{FEATURE_HEDGE, Hello, Replica, Welcome};
use annulus_net::wire::request::Outgoing;
use futures_util::FutureExt as _;

use super::{MS, SECOND};
use crate::cluster::scripted::{NoInput, Protocol, Scripted, Socket};

const PING_AFTER_NANOS: u64 = 100 * MS;
const DOWN_AFTER_NANOS: u64 = 200 * MS;
const REDIAL_NANOS: u64 = 50 * MS;

#[derive(Clone)]
pub(super) struct Link(Rc<RefCell<LinkState>>);

struct LinkState {
    /// `None` once the connection is lost.
    socket: Option<Socket>,
    wire: ClientConnection,
    welcome: Option<Welcome>,
    unsent: Vec<u8>,
    outstanding: BTreeSet<u32>,
    replies: BTreeMap<u32, Answer>,
    received_at: Instant,
    busy_since: Instant,
    has_pinged: bool,
}

#[derive(Default)]
pub(super) struct NodeLinks {
    by_shard: BTreeMap<u32, Link>,
    dialing: Option<Link>,
    next_dial: Instant,
    pub(super) avoided_until: Instant,
    /// No bytes pass in either direction. They are delivered afterwards, as by TCP.
    pub(super) is_cut_off: bool,
}

impl Connection for Link {
    fn silent_since(&self) -> Option<Instant> {
        let state = self.0.borrow();
        (!state.outstanding.is_empty()).then(|| state.received_at.max(state.busy_since))
    }

    fn ended_at(&self, request_id: u32, _: Instant) -> Option<Instant> {
        let state = self.0.borrow();
        (!state.outstanding.contains(&request_id)).then_some(state.received_at)
    }
}

impl Link {
    fn open(scripted: &Scripted, node: u32, hello: &Hello<'_>) -> Link {
        let (mut unsent, now) = (Vec::new(), scripted.now());
        Link(Rc::new(RefCell::new(LinkState {
            socket: Some(scripted.connect(node, Protocol::Native)),
            wire: ClientConnection::new(hello, Instant(u64::MAX), &mut unsent),
            welcome: None,
            unsent,
            outstanding: BTreeSet::new(),
            replies: BTreeMap::new(),
            received_at: now,
            busy_since: now,
            has_pinged: false,
        })))
    }

    /// Queues a request for the next [`NodeLinks::exchange`], and returns its ID.
    pub(super) fn send(
        &self,
        request: &Outgoing<'_>,
        flags: u8,
        now: Instant,
        deadline: Instant,
    ) -> Option<u32> {
        let state = &mut *self.0.borrow_mut();
        let id =
            state.wire.send_with_flags(now, deadline, 0, flags, request, &mut state.unsent).ok()?;
        state.wire.fill_output(&mut state.unsent, usize::MAX);
        if state.outstanding.is_empty() {
            state.busy_since = now;
        }
        state.outstanding.insert(id);
        Some(id)
    }

    pub(super) fn take_reply(&self, id: u32) -> Option<Answer> {
        self.0.borrow_mut().replies.remove(&id)
    }

    fn is_silent_for(&self, nanos: u64, now: Instant) -> bool {
        self.silent_since().is_some_and(|since| now.nanos_since(since) >= nanos)
    }

    /// Returns whether the connection continues.
    fn exchange(&self, now: Instant) -> bool {
        if self.is_silent_for(PING_AFTER_NANOS, now)
            && !std::mem::replace(&mut self.0.borrow_mut().has_pinged, true)
        {
            self.send(&Outgoing::Ping(b"probe"), 0, now, now.after_nanos(10 * SECOND));
        }
        let state = &mut *self.0.borrow_mut();
        let Some(socket) = &state.socket else { return false };
        socket.send(std::mem::take(&mut state.unsent));
        while let Some(socket) = &state.socket {
            let continues = match socket.receive(now).now_or_never() {
                None | Some(Err(NoInput::TimedOut)) => return true,
                Some(Err(NoInput::Closed)) => false,
                Some(Ok(bytes)) => state.receive(&bytes, now),
            };
            (state.received_at, state.has_pinged) = (now, false);
            state.socket.take_if(|_| !continues);
        }
        for id in std::mem::take(&mut state.outstanding) {
            state
                .replies
                .insert(id, Answer::failure(Status::MAY_BE_APPLIED, "the connection was lost"));
        }
        false
    }
}

impl LinkState {
    fn receive(&mut self, bytes: &[u8], now: Instant) -> bool {
        let received = self.wire.receive(bytes, &mut |event| match event {
            Event::Welcome(welcome) => self.welcome = Some(welcome),
            Event::Reply(it) => {
                self.outstanding.remove(&it.id);
                self.replies.insert(it.id, Answer { status: it.status, body: it.body.to_vec() });
            }
            Event::OldMap { .. } | Event::TimedOut { .. } | Event::Goodbye { .. } => {}
        });
        self.wire.note_arrival(|| now);
        assert!(matches!(received, Ok(()) | Err(Lost::Refused { .. })), "{received:?}");
        received.is_ok() && !(self.wire.is_closing() && self.outstanding.is_empty())
    }
}

impl NodeLinks {
    /// Sends and receives, and opens missing connections. Returns the `wall_us` and `hedge_delay_us` of a new one.
    pub(super) fn exchange(
        &mut self,
        scripted: &Scripted,
        node: u32,
        shard_count: u32,
        hello: &Hello<'_>,
    ) -> Option<(u64, u32)> {
        let (now, mut reported) = (scripted.now(), None);
        if self.is_cut_off {
            return None;
        }
        self.by_shard.retain(|_, link| link.exchange(now));
        if self.dialing.take_if(|link| !link.exchange(now)).is_some() {
            self.next_dial = now.after_nanos(REDIAL_NANOS);
        }
        if let Some(link) = self.dialing.take_if(|link| link.0.borrow().welcome.is_some())
            && let Some(welcome) = &link.0.borrow().welcome
        {
            reported = Some((welcome.wall_us, link.0.borrow().wire.hedge_delay_us()));
            self.by_shard.entry(welcome.shard).or_insert_with(|| link.clone());
        }
        if self.dialing.is_none() && !self.is_connected(shard_count) && self.next_dial <= now {
            self.dialing.insert(Link::open(scripted, node, hello)).exchange(now);
        }
        reported
    }

    pub(super) fn is_connected(&self, shard_count: u32) -> bool {
        self.by_shard.len() == shard_count as usize
    }

    /// `None` if the node is down.
    pub(super) fn route(&self, replica: Replica, now: Instant) -> Option<(Route, Link)> {
        let is_down =
            |it: &Link| it.is_silent_for(DOWN_AFTER_NANOS, now) || it.0.borrow().wire.is_closing();
        let link = self.by_shard.get(&replica.shard).or(self.by_shard.values().next())?;
        let state = link.0.borrow();
        let route = Route {
            replica,
            is_avoided: now < self.avoided_until,
            has_feature: state.welcome.as_ref()?.features & FEATURE_HEDGE != 0,
            has_room: state.wire.room() > 0,
            received_at: state.received_at,
            silent_since: link.silent_since(),
        };
        (!self.by_shard.values().any(is_down)).then(|| (route, link.clone()))
    }
}

//! The connection of one attempt, which delays the request and the reply at random, and loses some replies.
//!
//! Invariant: a request is encoded before its delay, so its flags, bounds and deadline are as old as if the network had
//! held it. No other attempt waits behind it.

use annulus_engine::model::Instant;
use annulus_engine::sim::Rng;
use annulus_net::client_connection::{ClientConnection, Event, Lost};
use annulus_net::wire::hello::{
    FEATURE_DEADLINE, FEATURE_HEDGE, FEATURE_HEDGED, FEATURE_ITEMS, FEATURE_ONCE, Hello,
};
use annulus_net::wire::operation::Operation;
use annulus_net::wire::request::Outgoing;
use annulus_node::ConnectionKey;

use super::{AttemptReply, MS, Step};
use crate::cluster::client::{ClientAction, GRACE_NANOS};
use crate::cluster::wires::Output;

/// What a node has replied to HELLO.
#[derive(Clone, Copy)]
pub(super) struct Greeting {
    pub(super) node: u32,
    pub(super) features: u64,
    pub(super) wall_us: u64,
}

/// What has happened on a connection.
pub(super) enum Progress {
    /// It is ready for its attempt.
    Opened(Greeting),
    /// The delay of the request has ended.
    Released,
    /// It must be closed.
    Ended(Option<AttemptReply>),
}

enum Stage {
    Opening,
    Opened(Greeting),
    Delayed(Vec<u8>),
    Sent,
    Ended(Option<AttemptReply>),
}

pub(super) struct AttemptConnection {
    pub(super) key: ConnectionKey,
    pub(super) node: u32,
    /// When its stage ends.
    pub(super) due: Instant,
    stage: Stage,
    wire: ClientConnection,
    since: Instant,
    deadline: Instant,
}

impl AttemptConnection {
    pub(super) fn open(
        key: ConnectionKey,
        node: u32,
        deadline: Instant,
        step: &mut Step<'_>,
    ) -> AttemptConnection {
        let features =
            FEATURE_ONCE | FEATURE_DEADLINE | FEATURE_HEDGE | FEATURE_HEDGED | FEATURE_ITEMS;
        let (hello, mut out) =
            (Hello { name: "hedging", features, ..Hello::default() }, Vec::new());
        let wire = ClientConnection::new(&hello, deadline, &mut out);
        step.actions.extend([ClientAction::Connect(key, node), ClientAction::Send(key, out)]);
        AttemptConnection {
            key,
            node,
            due: deadline,
            stage: Stage::Opening,
            wire,
            since: step.now,
            deadline,
        }
    }

    /// Must follow [`Progress::Opened`] at once. Several operations are sent as a batch. `flags` are those of the frame.
    pub(super) fn send(
        &mut self,
        operations: &[Operation<'_>],
        flags: u8,
        now: Instant,
        rng: &mut Rng,
    ) {
        let only_reads = operations.iter().all(|it| matches!(it, Operation::Get(_)));
        let (delay, mut out) = (if only_reads { 0 } else { draw_delay(rng) }, Vec::new());
        let request = match operations {
            [only] => Outgoing::Operation(*only),
            _ => Outgoing::Batch(operations),
        };
        let sent = self.wire.send_with_flags(now, self.deadline, 0, flags, &request, &mut out);
        sent.expect("the window has room");
        self.wire.fill_output(&mut out, usize::MAX);
        (self.stage, self.due) = (Stage::Delayed(out), now.after_nanos(delay));
    }

    pub(super) fn deliver(&mut self, output: Output, now: Instant, rng: &mut Rng) {
        if matches!(self.stage, Stage::Ended(_)) {
            return;
        }
        let Output::Bytes(bytes) = output else {
            (self.stage, self.due) = (Stage::Ended(None), now);
            return;
        };
        let received = self.wire.receive(&bytes, &mut |event| match event {
            Event::Welcome(it) => {
                let greeting =
                    Greeting { node: self.node, features: it.features, wall_us: it.wall_us };
                (self.stage, self.due) = (Stage::Opened(greeting), now);
            }
            Event::Reply(it) => {
                let reply = AttemptReply { status: it.status, body: it.body.to_vec() };
                self.stage = Stage::Ended((!rng.one_in(20)).then_some(reply));
                self.due = now.after_nanos(draw_delay(rng) / 4);
            }
            Event::Goodbye { .. } | Event::OldMap { .. } | Event::TimedOut { .. } => {}
        });
        self.wire.note_arrival(|| now);
        match received {
            Ok(()) => {}
            Err(Lost::Refused { .. }) => (self.stage, self.due) = (Stage::Ended(None), now),
            Err(lost) => panic!("{:?}: {lost}", self.key),
        }
    }

    /// Ends the stage, which must be due.
    pub(super) fn advance(&mut self, step: &mut Step<'_>) -> Progress {
        match std::mem::replace(&mut self.stage, Stage::Ended(None)) {
            Stage::Opened(greeting)
                if self.wire.room() > 0 && step.now.after_nanos(MS) < self.deadline =>
            {
                Progress::Opened(greeting)
            }
            Stage::Opening | Stage::Opened(_) => Progress::Ended(None),
            Stage::Delayed(bytes) => {
                step.actions.push(ClientAction::Send(self.key, bytes));
                (self.stage, self.due) =
                    (Stage::Sent, self.deadline.max(step.now).after_nanos(GRACE_NANOS));
                Progress::Released
            }
            Stage::Sent => {
                let what = format!("no reply to a hedging client's attempt by {:?}", self.deadline);
                step.actions.push(ClientAction::Overdue {
                    node: self.node,
                    since: self.since,
                    what,
                });
                Progress::Ended(None)
            }
            Stage::Ended(reply) => Progress::Ended(reply),
        }
    }
}

/// No delay, one that lets attempts race, or one that outlasts the call and several later ones. In nanoseconds.
fn draw_delay(rng: &mut Rng) -> u64 {
    let longest_ms = [0, 0, 0, 0, 8, 8, 60, 300][rng.index(8)];
    rng.up_to(longest_ms * MS)
}

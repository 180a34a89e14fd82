//! Represents the QUEUE requests of this shard at the arbiters of their locks (`turns.rs`). The requests themselves wait in
//! `table.rs`.
//!
//! An arbiter knows only the call that has waited longest here, so a handover costs the same for any number of calls. A new
//! arbiter is probed first. If it is silent or fails, this shard is its own arbiter for a while.
//!
//! Invariant: each lock has at most one request whose reply counts. When that request no longer names the oldest call, or
//! the right arbiter, it is withdrawn.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::Waker;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;

use super::table::{KeyName, WatchTable};
use crate::Replication;
use crate::context::Context;
use crate::context::pending::{PendingReplies, TaggedReply};
use crate::delivery::answer::Origin;
use crate::forward::Route;
use crate::requests::feed::query::{FeedQuery, TurnReply, TurnRequest, TurnStep};
use crate::timeouts::{
    ARBITER_PROBE_NANOS, ARBITER_REVIEW_NANOS, REPLY_NANOS, TURN_NANOS, TURN_WAIT_NANOS,
};

/// With this many unanswered requests, the shard is its own arbiter, so that locks cannot crowd out forwarded requests.
const REQUESTS_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arbiter {
    ThisShard,
    /// The shard of this node, or of another one, that has the key.
    OwnerOn(NodeId),
}

/// The request whose reply counts.
#[derive(Clone, Copy)]
struct Registration {
    number: u64,
    waiter: u64,
    arbiter: Arbiter,
    /// It is sent again before the arbiter ends it, so that the call never loses its place.
    renew_at: Instant,
}

#[derive(Default)]
struct Queue {
    registration: Option<Registration>,
    /// The arbiter that has replied last.
    responsive: Option<Arbiter>,
    own_arbiter_until: Instant,
}

/// The locks for which requests wait on this shard.
#[derive(Default)]
pub(crate) struct Queues {
    queues: BTreeMap<Rc<KeyName>, Queue>,
    replies: PendingReplies<(Rc<KeyName>, u64)>,
    last_number: u64,
    next_review: Instant,
    /// The requests for the arbiter on this shard.
    pub(crate) own_requests: Vec<(Rc<KeyName>, TurnRequest, Origin)>,
}

impl Queues {
    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        (!self.is_empty()).then_some(self.next_review)
    }

    /// The next reply of an arbiter, with the requests that it ends.
    pub(crate) fn take_reply(
        &mut self,
        table: &mut WatchTable,
        now: Instant,
        waker: &Waker,
    ) -> Option<(TurnReply, Vec<Origin>)> {
        let TaggedReply { tag: (name, number), status, body } = self.replies.take(waker)?;
        let reply =
            TurnReply::decode(&body).filter(|_| status == Status::OK).unwrap_or(TurnReply::Failed);
        let Some((queue, Registration { waiter, arbiter, .. })) =
            self.queues.get_mut(&name).and_then(|queue| {
                let registration = queue.registration.take_if(|it| it.number == number)?;
                Some((queue, registration))
            })
        else {
            return Some((reply, Vec::new()));
        };
        queue.responsive = (reply != TurnReply::Failed).then_some(arbiter);
        table.changed_queues.insert(Rc::clone(&name));
        let ended = match reply {
            TurnReply::Turn => {
                let id = table.find_call(&name, waiter);
                if id.is_none() {
                    // The call has left meanwhile. Its turn ends when this registration is withdrawn.
                    queue.registration =
                        Some(Registration { number: 0, waiter, arbiter, renew_at: now });
                }
                Vec::from_iter(id)
            }
            TurnReply::NoTurn => Vec::new(),
            TurnReply::Failed if arbiter != Arbiter::ThisShard => {
                queue.own_arbiter_until = now.after_nanos(TURN_NANOS);
                Vec::new()
            }
            TurnReply::RollCall | TurnReply::Failed => table.queued(&name).collect(),
        };
        Some((reply, ended.into_iter().map(|id| table.remove(id)).collect()))
    }

    /// Sends the requests that are due. Returns whether there were any.
    pub(crate) fn register<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
        table: &mut WatchTable,
    ) -> bool {
        if cx.now >= self.next_review {
            self.next_review = cx.now.after_nanos(ARBITER_REVIEW_NANOS);
            table.changed_queues.extend(self.queues.keys().cloned());
        }
        let before = self.last_number;
        while let Some(name) = table.changed_queues.pop_first() {
            let mut queue = self.queues.remove(&name).unwrap_or_default();
            let oldest = table.oldest_call(&name, cx.now);
            let arbiter = self.arbiter_of(cx, replication, &name, &queue);
            let is_outdated = |it: &mut Registration| {
                oldest.is_none_or(|oldest| (oldest.waiter, arbiter) != (it.waiter, it.arbiter))
            };
            if let Some(old) = queue.registration.take_if(is_outdated) {
                self.send(cx, replication, &name, old.arbiter, TurnRequest::leave(old.waiter));
            }
            let Some(mut request) = oldest else { continue };
            if queue.registration.is_none_or(|it| it.renew_at <= cx.now) {
                if arbiter != Arbiter::ThisShard && queue.responsive != Some(arbiter) {
                    request.step = TurnStep::Probe;
                }
                let number = self.send(cx, replication, &name, arbiter, request);
                let renew_at = cx.now.after_nanos(TURN_WAIT_NANOS / 2);
                queue.registration =
                    Some(Registration { number, waiter: request.waiter, arbiter, renew_at });
            }
            self.queues.insert(name, queue);
        }
        self.last_number > before
    }

    /// A call has given up, perhaps during its turn.
    pub(crate) fn cancel<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
        name: &Rc<KeyName>,
        waiter: u64,
    ) {
        let arbiter = self.arbiter_of(cx, replication, name, &Queue::default());
        self.send(cx, replication, name, arbiter, TurnRequest::leave(waiter));
    }

    fn arbiter_of<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        replication: &Replication,
        name: &KeyName,
        queue: &Queue,
    ) -> Arbiter {
        let is_registered = queue.registration.is_some_and(|it| it.arbiter != Arbiter::ThisShard);
        if cx.now < queue.own_arbiter_until
            || (self.replies.len() >= REQUESTS_MAX && !is_registered)
        {
            return Arbiter::ThisShard;
        }
        match replication.first_replica(cx, name.namespace, name.token) {
            Some(route) => Arbiter::OwnerOn(route.node),
            None if cx.map.shard_of(name.token) == cx.map.own() => Arbiter::ThisShard,
            None => Arbiter::OwnerOn(cx.network.topology.own()),
        }
    }

    /// Returns the number of the request.
    fn send<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
        name: &Rc<KeyName>,
        arbiter: Arbiter,
        request: TurnRequest,
    ) -> u64 {
        self.last_number += 1;
        let origin = self.replies.add((Rc::clone(name), self.last_number));
        match arbiter {
            Arbiter::ThisShard => self.own_requests.push((Rc::clone(name), request, origin)),
            Arbiter::OwnerOn(node) => {
                let deadline = cx.now.after_nanos(match request.step {
                    TurnStep::Probe => {
                        ARBITER_PROBE_NANOS + 2 * cx.network.peers.round_trip_nanos(node)
                    }
                    TurnStep::Wait => TURN_WAIT_NANOS + REPLY_NANOS,
                    TurnStep::Leave => REPLY_NANOS,
                });
                let to = Route { node, partition: name.token.partition(cx.map.partition_bits()) };
                let query = FeedQuery::Turn { token: name.token, key: name.key.clone(), request };
                query.send(cx, &mut replication.forwards, name.namespace, to, deadline, origin);
            }
        }
        self.last_number
    }
}

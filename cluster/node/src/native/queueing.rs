//! Connects the queues of locks to their arbiters, and replies for both. `watching.rs` admits the requests.
//!
//! Invariant: a QUEUE request receives a turn only from an arbiter. Every other end of its wait lets the client try again.

use std::rc::Rc;
use std::task::Waker;

use annulus_engine::disk::Disk;
use annulus_engine::model::Value;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::internal::Watch;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::delivery::answer::Answer;
use crate::frontend::Wires;
use crate::native::RequestHandler;
use crate::native::watches::Watches;
use crate::native::watches::table::KeyName;
use crate::native::watches::turns::Arrival;
use crate::requests::feed::query::{TurnQuery, TurnReply};

const UNREAD: &str = "cannot wait for the lock: its key could not be read";

/// The answer after which a client sends its QUEUE request again, and the answer to CANCEL.
pub(super) const NO_TURN: Answer<'static> = Answer::Raw(Status::OK, Value::Whole(&Watch::NO_TURN));

impl<D: Disk, R: Runtime> RequestHandler<'_, D, R> {
    /// The part of a loop iteration that serves locks. Returns whether there was any work.
    pub(super) fn serve_locks(
        &mut self,
        watches: &mut Watches,
        wires: &mut dyn Wires,
        waker: &Waker,
    ) -> bool {
        let (Watches { table, queues, turns, sources, .. }, mut worked) = (watches, false);
        while let Some((reply, origins)) = queues.take_reply(table, self.cx.now, waker) {
            worked = true;
            let answer = match reply {
                TurnReply::Turn => Answer::Raw(Status::OK, Value::Whole(&Watch::TURN)),
                TurnReply::NoTurn | TurnReply::RollCall => NO_TURN,
                TurnReply::Failed => Answer::Failure(Failure::new(Status::UNAVAILABLE, UNREAD)),
            };
            self.answer_all(wires, origins, &answer);
        }
        worked |= queues.register(self.cx, self.replication, table);
        let mut requests = std::mem::take(&mut queues.own_requests);
        for TurnQuery { namespace, token, key, request, origin } in
            self.replication.feeds.turn_queries.drain(..)
        {
            let name = Rc::new(KeyName { namespace, token, key });
            match turns.has_room(&name) {
                true => requests.push((name, request, origin)),
                false => turns.replies.push((origin, TurnReply::Failed)),
            }
        }
        for (name, request, origin) in requests {
            let cx = &*self.cx;
            let replicas =
                cx.network.topology.replicas(name.token.partition(cx.map.partition_bits()));
            let is_distant = replicas.iter().any(|it| cx.health().is_far(*it));
            let arrival = Arrival { now: cx.now, clock: cx.store.clock_last(), is_distant };
            turns.receive(table, &name, arrival, request, origin);
        }
        for name in turns.decide(table, self.cx.now) {
            sources.add(self.cx, &mut self.replication.feeds, name.namespace, name.token);
        }
        worked |= !turns.replies.is_empty();
        for (origin, reply) in std::mem::take(&mut turns.replies) {
            self.answer_all(
                wires,
                vec![origin],
                &Answer::Raw(Status::OK, Value::Whole(&[reply as u8])),
            );
        }
        worked
    }
}

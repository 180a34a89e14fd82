//! Runs a forwarded request that is late or has failed on the next replicas too, which can include this one.
//!
//! Invariant: to its client, a race is one attempt. Its answer states that a write had no effect only if that holds for
//! all attempts, including those that are still under way.

use annulus_cluster::NodeId;
use annulus_cluster::message::FORWARD_HOPS_MAX;
use annulus_engine::disk::Disk;
use annulus_engine::model::Value;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{Condition, OperationFlags};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::{Delete, Operation, Put};
use annulus_net::wire::response::{Failure, decode_failure};
use annulus_net::wire::status::{Class, Status};
use futures_channel::oneshot;

use crate::Replication;
use crate::context::Context;
use crate::context::responder::Responder;
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::reply::Target;
use crate::forward::late::{Race, RaceAttempt, is_fault};
use crate::forward::{ForwardRequest, PeerReply, Route};
use crate::health::abilities::{ANSWERS, PRESENT, STORES, TAKES_FORWARDS, TIMELY};
use crate::timeouts::LONG_PAUSE_NANOS_MIN;

impl Replication {
    /// Answers the races that are decided, and begins the attempts that are due. Returns whether there were any.
    #[cold]
    pub(crate) fn run_races<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        clients: &mut impl Responder,
    ) -> bool {
        let mut worked = false;
        for mut race in std::mem::take(&mut self.forwards.lateness.races) {
            for attempt in race.attempts.iter_mut().filter(|it| it.reply.is_none()) {
                attempt.reply = attempt.receiver.try_recv().unwrap_or_else(|_| Some(unanswered()));
                if attempt.reply.as_ref().is_some_and(|it| is_fault(it.0)) {
                    race.due = cx.now;
                }
            }
            let winner = winner(cx, &race);
            if winner.is_none() && race.due <= cx.now {
                worked |= self.add_attempt(cx, &mut race, clients);
            }
            let lateness = &mut self.forwards.lateness;
            match winner.or_else(|| last_word(&race)) {
                Some(at) => {
                    let (status, body) =
                        race.attempts[at].reply.as_ref().expect("only a reply ends a race");
                    if let Some(token) = race.written {
                        lateness.written.remove(&token);
                    }
                    clients.answer(cx, race.origin, &Answer::Raw(*status, Value::Whole(body)));
                    worked = true;
                }
                None => {
                    lateness.next_check = lateness.next_check.min(race.due);
                    lateness.races.push(race);
                }
            }
        }
        worked
    }

    /// Returns whether a replica was left.
    fn add_attempt<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        race: &mut Race,
        clients: &mut impl Responder,
    ) -> bool {
        race.due = cx.now.after_nanos(race.delay_nanos << race.attempts.len().min(6));
        // The client may have given up, and written the key through another node.
        let is_outdated =
            race.written.is_some() && cx.now.nanos_since(race.began) >= LONG_PAUSE_NANOS_MIN;
        let Some(node) = substitute(cx, race).filter(|_| cx.now < race.deadline && !is_outdated)
        else {
            return false;
        };
        let mut request = decode(cx, race);
        if let Some(
            Operation::Put(Put { options, .. }) | Operation::Delete(Delete { options, .. }),
        ) = &mut request
        {
            options.flags = options.flags.with(OperationFlags::REPEATED);
        }
        let (sender, receiver) = oneshot::channel();
        if let Some(request) = request.filter(|_| node == cx.network.topology.own()) {
            let mut answer = None;
            self.coordinate(
                cx,
                Target::Held(&mut answer, Origin::Task(sender)),
                race.deadline,
                FORWARD_HOPS_MAX,
                &request,
            );
            if let Some((origin, status, body)) = answer {
                clients.answer(cx, origin, &Answer::Raw(status, body.value()));
            }
        } else {
            let mut body = cx.network.buffers.take();
            match request {
                Some(request) => request.encode(&mut body),
                None => body.extend_from_slice(&race.body),
            }
            let (to, request) = (
                Route { node, partition: race.partition },
                ForwardRequest { opcode: race.opcode, hops: FORWARD_HOPS_MAX - 1, body },
            );
            if let Err(origin) =
                self.forwards.forward(cx, to, request, race.deadline, Origin::Task(sender))
            {
                cx.refuse_later(origin, Failure::new(Status::BUSY, NOT_FORWARDED));
            }
        }
        cx.timings.counters().forward_hedges += u64::from(race.attempts.len() == 1);
        race.attempts.push(RaceAttempt { node, receiver, reply: None });
        true
    }
}

const NOT_FORWARDED: &str = "overloaded: cannot forward the request to a replica of the key";

fn unanswered() -> PeerReply {
    Answer::Failure(Failure::new(Status::MAY_BE_APPLIED, "a replica of the key did not answer"))
        .to_bytes()
}

/// `None` for a page.
fn decode<'a, D: Disk, R: Runtime>(cx: &Context<D, R>, race: &'a Race) -> Option<Operation<'a>> {
    (race.opcode != Opcode::Scan)
        .then(|| Operation::decode_body(&race.body, &cx.server_info.decode_context()).ok())?
}

/// The first replica without an attempt. All nodes and drivers choose in this order, so that they agree on a proposer.
fn substitute<D: Disk, R: Runtime>(cx: &Context<D, R>, race: &Race) -> Option<NodeId> {
    let topology = &cx.network.topology;
    let is_pending = race.attempts.iter().any(|it| it.reply.is_none());
    let is_usable = |node: &NodeId| {
        race.attempts.iter().all(|it| it.node != *node)
            && match *node == topology.own() {
                true => race.opcode != Opcode::Scan && cx.map.is_own(race.partition),
                // Outside linearizable namespaces, another data centre may lack the client's own writes.
                false => {
                    cx.can(*node, TAKES_FORWARDS, None)
                        && (topology.is_near(*node)
                            || (!is_pending
                                && (race.written.is_some()
                                    || !cx.can(race.attempts[0].node, PRESENT, None))))
                }
            }
    };
    topology
        .replicas(race.partition)
        .iter()
        .copied()
        .filter(is_usable)
        .min_by_key(|it| (!topology.is_near(*it), !cx.can(*it, STORES | ANSWERS | TIMELY, None)))
}

/// The attempt whose reply holds whatever becomes of the others.
fn winner<D: Disk, R: Runtime>(cx: &Context<D, R>, race: &Race) -> Option<usize> {
    let expects_absence = || matches!(decode(cx, race), Some(Operation::Put(put)) if put.options.condition == Condition::IfAbsent);
    race.attempts.iter().enumerate().position(|(at, attempt)| match &attempt.reply {
        // The first attempt does not store its refusal.
        Some((Status::CONDITION_FALSE, _)) => at > 0 || !expects_absence(),
        Some((Status::OLD_ID, body)) => {
            decode_failure(Status::OLD_ID, body).is_ok_and(|it| it.detail != 0)
        }
        Some((status, _)) => status.class() == Class::Answered,
        None => false,
    })
}

/// If all attempts have ended without a winner: one with an unknown outcome, or else the most definite.
fn last_word(race: &Race) -> Option<usize> {
    let mut best = None;
    for (at, attempt) in race.attempts.iter().enumerate().rev() {
        let rank = match attempt.reply.as_ref()?.0.class() {
            Class::MayBeApplied => 3,
            Class::Answered => 2,
            Class::Refused => 1,
            Class::NotStarted => 0,
        };
        best = best.filter(|(known, _)| *known > rank).or(Some((rank, at)));
    }
    best.map(|(_, at)| at)
}

//! Handles the result of a finished task: answers the request, or passes the result to its service.
//!
//! Invariant: every request that waits for a task is answered once, when the task ends or when the deadline
//! passes.

use std::any::Any;

use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Outcome;
use annulus_net::wire::response::ReadInfo;

use crate::Replication;
use crate::accounting::sizes;
use crate::anti_entropy::streaming::StreamingResult;
use crate::context::admission::WaitStage;
use crate::context::done::{Done, Reader, Service, ServiceResult};
use crate::context::responder::Responder;
use crate::context::wait_queue::WaitReason;
use crate::context::{Context, Watched};
use crate::delivery::answer::{Answer, PeerRequest};
use crate::delivery::reply::{client_message, context_of, with_read_answer, with_record_of};
use crate::event_loop::clients::Clients;
use crate::membership::MembershipResult;
use crate::metadata::namespaces::Mode;
use crate::metrics::Stage;
use crate::operator::CommandStep;
use crate::requests::feed::FeedResult;
use crate::requests::scan::quorum::continue_page;

impl Done {
    /// Attributes the last wait of a replicated request to this shard's own part of it.
    #[inline]
    fn time_wait<D: Disk, R: Runtime>(&self, cx: &Context<D, R>, replication: &Replication) {
        let Replication { quorums, paxos, .. } = replication;
        match self {
            Done::Read(Reader::Coordinator { op, .. }, _) => {
                cx.timings.waited(quorums.origin_of(*op), Stage::Disk)
            }
            Done::Read(Reader::Peer { request, .. }, _) => cx.timings.finish_replica_read(*request),
            Done::Read(Reader::Proposer(read), _) if read.from.is_none() => {
                cx.timings.waited(paxos.origin_of(read.id), Stage::Disk)
            }
            _ => {}
        }
    }

    /// Sends the answer of a finished task, or continues the operation that began it.
    pub(super) fn finish<D: Disk, R: Runtime>(
        self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
        clients: &mut Clients<'_>,
    ) {
        self.time_wait(cx, replication);
        match self {
            Done::Read(
                Reader::Client { task, key, mode, as_of, trace, base, began, wall },
                found,
            ) => {
                let nanos = cx.now.nanos_since(began);
                cx.admission.record_wait(WaitStage::Read, nanos);
                // It was answered at its deadline.
                let Some(origin) = cx.waiting.take(task) else { return };
                cx.watched.usage.get_mut().enter(key.namespace);
                cx.count_read(nanos);
                cx.metrics.borrow_mut().own_reads.record(nanos);
                let found = match found {
                    Ok(found) => found,
                    Err(error) => {
                        tracing::error!(%error, "a read failed");
                        let message = client_message(&error);
                        let answer =
                            Answer::Failure(cx.own_read_failure(key.token, &error, &message));
                        return clients.answer(cx, origin, &answer);
                    }
                };
                let info =
                    ReadInfo { as_of, answers: 1, primaries: 1, context: &[], trace: &trace };
                let context = |state: &KeyState<'_>| context_of(state, &base);
                // A linearizable value may have been renewed during the read, so its expiry meanwhile proves nothing.
                let wall = if mode == Mode::Linearizable { wall } else { cx.wall };
                with_record_of(mode, found.record().as_ref(), |record| {
                    with_read_answer(key, record, wall, info, context, |answer| {
                        cx.metrics.borrow_mut().counters.get_hits += u64::from(answer.is_hit());
                        clients.answer(cx, origin, answer);
                    });
                });
            }
            Done::Write { task, namespace, sample, outcome, context } => {
                let nanos = cx.now.nanos_since(sample.began);
                cx.admission.record_wait(WaitStage::Read, nanos);
                cx.metrics.borrow_mut().own_writes.record(nanos);
                // It was answered at its deadline.
                let Some(origin) = cx.waiting.take(task) else { return };
                cx.watched.usage.get_mut().enter(namespace);
                match outcome {
                    Ok(Outcome::Applied(applied)) => {
                        cx.count_write(sample);
                        let info = cx.write_info(&applied, &context, &[]);
                        clients.answer(cx, origin, &Answer::Written(info));
                    }
                    Ok(Outcome::ConditionFalse(version)) => {
                        clients.answer(cx, origin, &Answer::condition_false(version));
                    }
                    Err(error) => error.with_answer(|answer| clients.answer(cx, origin, answer)),
                }
            }
            Done::LookedUp { key, has_record } => {
                if let Some(delete) = cx.queue.first_of(key)
                    && delete.attempt.waited == Some(WaitReason::Lookup)
                {
                    delete.attempt.has_record = Some(has_record);
                }
            }
            Done::Admin { origin, reply } => clients.answer_admin(cx, origin, reply),
            Done::Merged { origin, merged } => match (origin, merged) {
                (Some(PeerRequest { from, id }), Ok(())) => cx.acknowledge(from, id),
                (Some(PeerRequest { from, id }), Err(error)) => cx.refuse_write(from, id, &error),
                (None, Ok(())) => {}
                (None, Err(error)) => tracing::debug!(%error, "read repair failed"),
            },
            Done::Read(Reader::Peer { request, want, status, base }, found) => {
                replication.replica.read_done(cx, request, want, status, &base, found);
            }
            Done::OwnWrite { own, outcome, record } => {
                replication.quorums.own_write_done(cx, &own, outcome, record, clients);
            }
            Done::Read(Reader::Coordinator { op, status, base }, found) => {
                replication.quorums.own_read_done(cx, op, status, &base, found);
            }
            Done::Read(Reader::Follower { batch, at }, found) => {
                replication.follower_read(cx, batch, at, found.as_ref().ok())
            }
            Done::Read(Reader::Proposer(query), found) => replication.paxos.read_done(
                cx,
                &replication.replica,
                query,
                found.as_ref().map(|it| it.record()),
            ),
            Done::Read(Reader::BatchedWrite(id), found) => {
                replication.paxos.batched_write_read(cx, id, found.as_ref().ok())
            }
            Done::Paxos(io) => io.finish(cx, &mut replication.paxos, &replication.replica),
            Done::Service(service, result) => deliver(cx, replication, clients, service, result),
        }
    }
}

/// Passes a result to the service that has defined it.
#[inline(never)]
fn deliver<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    replication: &mut Replication,
    clients: &mut Clients<'_>,
    service: Service,
    result: Box<dyn Any>,
) {
    fn typed<T: ServiceResult>(result: Box<dyn Any>) -> T {
        *result.downcast().expect("a service has one type of task results")
    }
    match service {
        Service::Scan => continue_page(replication, cx, clients, typed(result)),
        Service::Feed => FeedResult::finish(typed(result), cx, replication, clients),
        Service::DeleteAll => replication.continue_delete_all(cx, clients, typed(result)),
        Service::Operator => {
            CommandStep::finish(typed(result), cx, replication.commands(), clients)
        }
        Service::Membership => {
            let Replication { registers, moves, forwards, .. } = replication;
            MembershipResult::finish(typed(result), cx, registers, moves, forwards);
        }
        Service::Streaming => StreamingResult::finish(typed(result), cx, replication),
        Service::Sizes => {
            let Watched { sizes, quotas, .. } = &mut cx.watched;
            sizes::counted(sizes, quotas, &cx.schema, cx.now, typed(result));
        }
    }
}

//! Handles the result of a finished task: answers the request, or passes the result to its service.
//!
//! Invariant: every request that waits for a task is answered once, when the task ends or when the deadline
//! passes.

use std::borrow::Cow;

use annulus_cluster::message::WriteResult;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Outcome;
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::response::ReadFacts;
use annulus_net::wire::status::Status;

use crate::context::admission::Place;
use crate::context::answer::{Answer, Responder};
use crate::context::done::Done;
use crate::context::reply::{Pending, ReadKey, context_of, failure_of, sign, told, with_values};
use crate::context::{Context, sizes};
use crate::frontend::clients::Clients;
use crate::replication::Replication;
use crate::replication::coordinator::scan::quorum::continue_page;
use crate::replication::streaming::catch_up::send_page;
use crate::replication::truncation::note_switch_reply;

impl Done {
    /// Sends the answer of a finished task, or continues the operation that began it.
    pub(crate) fn finish<D: Disk, R: Runtime>(
        self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
        clients: &mut Clients<'_>,
    ) {
        match self {
            Done::Read { task, pending, base, found, began } => {
                let nanos = cx.now.nanos_since(began);
                cx.admission.came_through(Place::Read, nanos);
                let Some(origin) = cx.waiting.take(task) else { return };
                cx.watched.usage.get_mut().enter(pending.namespace);
                cx.count_read(nanos);
                cx.metrics.borrow_mut().own_reads.record(nanos);
                let (wall, secret) = (cx.wall, cx.secret);
                let found = match found {
                    Ok(found) => found,
                    Err(error) => {
                        tracing::error!(%error, "a read failed");
                        let message = told(&error);
                        let answer = Answer::Failure(failure_of(&error, &message));
                        return clients.answer(cx, origin, &answer);
                    }
                };
                let record = found.record();
                let context = |state: &KeyState<'_>| {
                    sign(context_of(state, &base), secret, pending.namespace, pending.token)
                };
                let Pending { namespace, token, flags, .. } = pending;
                let key = ReadKey { secret, namespace, token, flags };
                with_values(key, record.as_ref(), wall, context, |found| {
                    let (values, context) = match found {
                        Ok(found) => found,
                        Err(failure) => {
                            return clients.answer(cx, origin, &Answer::Failure(failure));
                        }
                    };
                    cx.metrics.borrow_mut().counters.get_hits += u64::from(!values.is_empty());
                    let trace: Cow<'_, [u8]> = if pending.flags.has(OperationFlags::TRACE) {
                        let key = record.map_or(Vec::new(), |record| record.key.to_vec());
                        let steps = cx.store.explain(pending.token, pending.namespace, &key);
                        Cow::Owned(steps.into_bytes())
                    } else {
                        Cow::Borrowed(&[])
                    };
                    let as_of = pending.as_of;
                    let facts =
                        ReadFacts { as_of, answers: 1, primaries: 1, context, trace: &trace };
                    clients.answer(cx, origin, &Answer::Read(facts, values));
                });
            }
            Done::Write { task, pending, outcome, begun, context, began } => {
                let nanos = cx.now.nanos_since(began);
                cx.admission.came_through(Place::Read, nanos);
                cx.metrics.borrow_mut().own_writes.record(nanos);
                let Some(origin) = cx.waiting.take(task) else { return };
                cx.watched.usage.get_mut().enter(pending.namespace);
                match outcome {
                    Ok(Outcome::Applied(applied)) => {
                        cx.count_write(began, pending.bytes, pending.is_put);
                        let facts = cx.write_facts(&applied, &context, &[]);
                        clients.answer(cx, origin, &Answer::Written(facts));
                    }
                    Ok(Outcome::ConditionFalse(version)) => {
                        clients.answer(cx, origin, &Answer::condition_false(version));
                    }
                    Err(error) => {
                        let message = told(&error);
                        let mut failure = failure_of(&error, &message);
                        if begun {
                            failure.status = Status::MAY_BE_APPLIED;
                        }
                        clients.answer(cx, origin, &Answer::Failure(failure));
                    }
                }
            }
            Done::Scan(page) => {
                let (request, step) = *page;
                continue_page(replication, cx, clients, request, step);
            }
            Done::Sized(counted) => sizes::counted(cx, counted),
            Done::Admin { origin, reply } => clients.answer_admin(cx, origin, reply),
            Done::Agreed { origin, deadline, level } => {
                replication.commands().raise_level(cx, origin, deadline, level)
            }
            Done::Places(known) => {
                replication.moves.places_known(cx, &mut replication.registers, known)
            }
            Done::Switched(reply) => note_switch_reply(cx, reply),
            Done::Changed(change) => {
                replication.registers.changed(cx, &mut replication.forwards, change)
            }
            Done::Voted { from, vote } => replication.registers.voted(cx, from, vote),
            Done::Recalled(has_word) => replication.registers.recalled(cx, has_word),
            Done::Merged { origin, merged } => match (origin, merged) {
                (Some((from, id)), Ok(())) => cx.acknowledge(from, id),
                (Some((from, id)), Err(error)) => cx.refuse_write(from, id, &error),
                (None, _) => {}
            },
            Done::ReplicaRead { from, id, want, as_of, is_primary, base, found } => {
                replication.replica.read_done(
                    cx,
                    (from, id),
                    want,
                    (as_of, is_primary),
                    &base,
                    found,
                );
            }
            Done::OwnWrite { own, outcome, begun, record } => {
                replication.operations.own_write_done(cx, &own, outcome, begun, record, clients);
            }
            Done::OwnRead { op, as_of, is_primary, base, found } => {
                replication.operations.own_read_done(cx, op, (as_of, is_primary), &base, found);
            }
            Done::KeyBalloted { id, version, is_drawn } => {
                replication.keys.balloted(id, version, is_drawn)
            }
            Done::ProposalSynced { id, ballot, is_synced } => {
                replication.keys.stored_here(cx, id, ballot, is_synced);
            }
            Done::AcceptSynced { from, id, synced } => match synced {
                Ok(()) => cx.network.answer_write(from, id, WriteResult::Durable),
                Err(error) => cx.refuse_write(from, id, &error),
            },
            Done::KeyRead(read) => replication.keys.read_done(cx, read),
            Done::Adopted(adopted) => {
                if let Err((_, what)) = adopted {
                    tracing::warn!(what, "another node's namespaces were not taken over");
                }
            }
            Done::SyncServed { to, page } => send_page(cx, to, page),
            Done::SyncMerged { id, merged } => {
                replication.catch_up.merged(cx, &mut replication.replica.tracking, id, merged)
            }
            Done::RepairRead { repairer, id, read } => {
                replication.repair.read_done(cx, &repairer, id, read)
            }
            Done::RepairMerged { from, id, merged } => {
                replication.repair.merged(cx, from, id, merged)
            }
            Done::Rebuilt { id, page } => replication.rebuild.merged(cx, id, page),
            Done::RebuildCleared { id, cleared } => replication.rebuild.cleared(cx, id, cleared),
        }
    }
}

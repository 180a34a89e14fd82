//! Tasks of a shard: their results, and how each is handled.
//!
//! Invariant: every request that waits for a task is answered once, when the task ends or when the deadline
//! passes.

use std::borrow::Cow;
use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::coordinator::OpId;
use annulus_cluster::message::{Want, WriteResult};
use annulus_cluster::repair::{ReadId, Repairer};
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::{Instant, Record, Timestamp, Token, VersionVector};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Found, Outcome};
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::response::{Page, ReadFacts};
use annulus_net::wire::status::Status;

use crate::metadata::member_commands::Places;
use crate::replication::streaming::catch_up::send_page;
use crate::replication::truncation::{SwitchReply, note_switch_reply};
use crate::replication::{Changed, FilledPage, KeyRead, MergedPage, OwnWrite, Replication};
use crate::shard::admission::Place;
use crate::shard::answer::Clients;
use crate::shard::context::Context;
use crate::shard::execute::{Pending, ReadKey, context_of, failure_of, sign, told, with_values};
use crate::shard::sizes::{self, Counted};
use crate::shard::{Answer, Origin};

/// The result of a task.
pub(crate) enum Done {
    Read {
        task: u64,
        pending: Pending,
        /// Taken before the read began.
        base: VersionVector,
        found: annulus_engine::Result<Found>,
        began: Instant,
    },
    Write {
        task: u64,
        pending: Pending,
        outcome: annulus_engine::Result<Outcome>,
        /// Whether the log had accepted it, so that it may be applied despite an error.
        begun: bool,
        /// Siblings: the context to return, encoded.
        context: Vec<u8>,
        began: Instant,
    },
    Scan {
        origin: Origin,
        page: Page,
        next: annulus_engine::Result<Option<(Token, Vec<u8>)>>,
        began: Instant,
    },
    /// The sizes of the namespaces were counted.
    Sized(Counted),
    Admin {
        origin: Origin,
        reply: Result<Vec<u8>, (Status, String)>,
    },
    /// The highest level that all members support, or which member prevents an upgrade.
    Agreed {
        origin: Origin,
        deadline: Instant,
        level: Result<u16, String>,
    },
    /// The locations of all members; `None` if some did not reply.
    Places(Option<Places>),
    /// The register of namespaces has completed a change.
    Changed(Changed),
    /// A node has replied to a schema that truncates namespaces, or has failed to.
    Switched(SwitchReply),
    /// This node's vote on a register for another node, or why there is none.
    Voted {
        from: PeerShard,
        vote: Result<Vec<u8>, String>,
    },
    /// Whether this node has acceptor state for the register of namespaces.
    Recalled(Result<bool, String>),
    /// A coordinator's record was merged, and is visible if a coordinator waits for it.
    Merged {
        origin: Option<(PeerShard, u64)>,
        merged: annulus_engine::Result<()>,
    },
    /// A read for a coordinator on another node.
    ReplicaRead {
        from: PeerShard,
        id: u64,
        want: Want,
        as_of: Timestamp,
        is_primary: bool,
        /// Taken before the read began.
        base: VersionVector,
        found: annulus_engine::Result<Found>,
    },
    /// The local part of a write that had to read the key first.
    OwnWrite {
        own: Box<OwnWrite>,
        outcome: annulus_engine::Result<Outcome>,
        begun: bool,
        record: Option<Record>,
    },
    /// The local part of a read over the replicas.
    OwnRead {
        op: OpId,
        as_of: Timestamp,
        is_primary: bool,
        /// Taken before the read began.
        base: VersionVector,
        found: annulus_engine::Result<Found>,
    },
    /// With `periodic` durability: the sync of this shard's own proposal for a register has ended.
    ProposalSynced {
        id: u64,
        ballot: Timestamp,
        is_synced: bool,
    },
    /// With `periodic` durability: the sync of another node's proposal for a register has ended.
    AcceptSynced {
        from: PeerShard,
        id: u64,
        synced: annulus_engine::Result<()>,
    },
    /// A ballot was drawn for an operation on a register, or could not be.
    KeyBalloted {
        id: u64,
        version: annulus_cluster::linearizable::Version,
        is_drawn: bool,
    },
    /// A register was read for its proposer.
    KeyRead(KeyRead),
    /// Another node's newer schema was adopted, or could not be.
    Adopted(Result<(), (Status, String)>),
    /// A page was read for a replica that catches up.
    SyncServed {
        to: PeerShard,
        page: annulus_engine::Result<Vec<u8>>,
    },
    /// A scan for the Merkle trees of repair has ended.
    RepairRead {
        repairer: Rc<RefCell<Repairer>>,
        id: ReadId,
        read: annulus_engine::Result<u64>,
    },
    /// Records from a repair were merged.
    RepairMerged {
        from: PeerShard,
        id: u64,
        merged: annulus_engine::Result<u64>,
    },
    /// A page of a rebuild was merged.
    Rebuilt {
        id: u64,
        page: annulus_engine::Result<FilledPage>,
    },
    /// A rebuilt range was marked as complete.
    RebuildCleared {
        id: u64,
        cleared: annulus_engine::Result<()>,
    },
    /// A page of a catch-up was merged, and all of it is visible.
    SyncMerged {
        id: u64,
        merged: annulus_engine::Result<MergedPage>,
    },
}

pub(crate) type Task = Pin<Box<dyn Future<Output = Done>>>;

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
                        let steps = cx.shard.explain(pending.token, pending.namespace, &key);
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
            Done::Scan { origin, page, next, began } => {
                cx.admission.came_through(Place::Read, cx.now.nanos_since(began));
                match next {
                    Ok(next) => {
                        let next = next.as_ref().map(|(token, key)| (*token, key.as_slice()));
                        clients.answer_page(cx, origin, page, next);
                    }
                    Err(error) => {
                        let message = told(&error);
                        let answer = Answer::Failure(failure_of(&error, &message));
                        clients.answer(cx, origin, &answer);
                    }
                }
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

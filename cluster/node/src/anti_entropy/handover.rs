//! Hands over before a clean stop, and takes the promise back after the next start.
//!
//! ```text
//! stop:  nothing in flight -> suspend versions -> save the promise -> announce it -> all vouch and have the writes
//! start: the promise is found -> a member welcomes this node -> pass its clock -> resume versions -> remove the promise
//! ```
//!
//! `annulus_cluster::anti_entropy` (`handover.rs`) has the protocol and the argument for its safety.
//!
//! Invariant: the promise is announced only when it is on disk, and from then on the engine assigns no version, in this
//! or any later boot epoch, until a member has replied. A handover that fails or runs out of time leaves the other nodes
//! as a crash would.

use std::cell::Cell;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Handover, Presence, Tracking};
use annulus_cluster::rebalance::MemberState;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, PartitionId, Timestamp};
use annulus_engine::runtime::{Class, Runtime};
use annulus_engine::shard::Shard;

use crate::Replication;
use crate::context::Context;
use crate::context::view::View;
use crate::health::abilities::{MAY_RUN, PRESENT};
use crate::metadata::upgrade::Feature;
use crate::timeouts::{HANDOVER_NANOS_MAX, HANDOVER_STEP_NANOS, RETURNING_NANOS};

/// In a smaller cluster, the node that returns could not write while its only peer is down.
const NODES_MIN: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Phase {
    Running,
    /// The members at the time of the promise have IDs up to this one.
    Returning {
        last_member: NodeId,
    },
    /// `last` is at or above every timestamp that was assigned.
    Stopping {
        handover: Handover,
        last: Timestamp,
        until: Instant,
    },
    Stopped,
}

/// The last operation on the file of the promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileOperation {
    Running,
    Done,
    Failed,
}

/// The handover of one shard.
pub(crate) struct Handovers {
    phase: Phase,
    file: Rc<Cell<FileOperation>>,
    next_step: Instant,
    /// The handover of another node in the note for the next start.
    noted: Option<Handover>,
    /// The gaps at a start with a note. The clean close had none from a crash, so they hide no lost write.
    reopened_gaps: Vec<PartitionId>,
}

impl Handovers {
    pub(crate) fn new(now: Instant) -> Handovers {
        let file = Rc::new(Cell::new(FileOperation::Done));
        Handovers {
            phase: Phase::Running,
            file,
            next_step: now,
            noted: None,
            reopened_gaps: Vec::new(),
        }
    }

    /// Takes the next step. Returns when tracking must be polled at the latest, if a stop or a start waits for it.
    #[inline]
    pub(crate) fn turn<D: Disk, R: Runtime>(
        replication: &mut Replication,
        cx: &Context<D, R>,
    ) -> Option<Instant> {
        let (handovers, tracking) = (&replication.handovers, &replication.replica.tracking);
        let is_idle = matches!(handovers.phase, Phase::Running) && !tracking.is_awaited();
        if is_idle
            && handovers.noted == tracking.absorbed_handover()
            && handovers.reopened_gaps.is_empty()
        {
            return None;
        }
        step(replication, cx)
    }

    /// Keeps the note for the next start current. It must be gone before a reply to the stopped node is sent.
    fn update_note<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, tracking: &Tracking) {
        if self.noted != tracking.absorbed_handover() {
            self.noted = tracking.absorbed_handover();
            cx.store.set_closing_note(self.noted.map(encode_note));
        }
    }

    /// Forgets those gaps again without the reply of the stopped node. If that node returns, they close as usual.
    fn forget_reopened_gaps<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        tracking: &Tracking,
    ) {
        match tracking.handover() {
            None => self.reopened_gaps.clear(),
            Some(handover) if tracking.have_others_answered(handover) => {
                self.reopened_gaps.drain(..).for_each(|partition| cx.store.forget_gap(partition));
            }
            Some(_) => {}
        }
    }

    fn run_file_operation<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        operation: impl Future<Output = annulus_engine::Result<()>> + 'static,
    ) {
        let file = Rc::clone(&self.file);
        file.set(FileOperation::Running);
        cx.runtime.spawn(Class::Foreground, async move {
            let result = operation.await;
            if let Err(error) = &result {
                tracing::warn!(%error, "cannot update the record of this node's handover");
            }
            file.set(result.map_or(FileOperation::Failed, |()| FileOperation::Done));
        });
    }

    /// Resumes versions if a member has welcomed this shard.
    fn try_resume<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        tracking: &mut Tracking,
        last_member: NodeId,
    ) {
        // A member that was removed by force never replies.
        let is_dead = |node| {
            let member = cx.schema.map().and_then(|map| map.member(node));
            member.is_some_and(|it| it.state == MemberState::Dead)
        };
        let witnesses: Vec<NodeId> =
            others(cx).filter(|node| *node <= last_member && !is_dead(*node)).collect();
        tracking.set_presence(Presence::Returning);
        let Some(clock) = tracking.welcome_clock(&witnesses) else { return };
        // The clock must stay above it after a crash, because the file is removed.
        if cx.store.clock_observe(clock, cx.wall).is_err() || cx.store.clock_now(cx.wall) < clock {
            return cx.store.sync_soon();
        }
        cx.store.resume_versions();
        tracking.set_presence(Presence::Running);
        self.phase = Phase::Running;
        let store = cx.store.clone();
        self.run_file_operation(cx, async move { store.remove_handover().await });
    }
}

impl Replication {
    /// Continues with what the previous boot epoch has left on disk.
    pub(crate) fn restore_handovers<D: Disk, R: Runtime>(&mut self, store: &Shard<D, R>) {
        if let Some(last_member) = store.found_handover().map(NodeId) {
            self.handovers.phase = Phase::Returning { last_member };
        }
        let Some(handover) = store.found_note().and_then(decode_note) else { return };
        self.replica.tracking.restore_handover(handover);
        self.handovers.reopened_gaps = store.gaps();
        // The other gaps consist of skipped sequences, and restrict nothing.
        self.handovers.reopened_gaps.retain(|partition| !store.is_founded(*partition));
    }

    /// Begins the handover of a shard that has finished its requests. Returns whether the handover has ended.
    #[cold]
    pub(crate) fn hand_over<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) -> bool {
        match self.handovers.phase {
            Phase::Running if may_hand_over(cx) => {}
            Phase::Running | Phase::Returning { .. } | Phase::Stopped => return true,
            Phase::Stopping { .. } => return false,
        }
        // The removal of the previous promise must not overtake the new one.
        if self.handovers.file.get() == FileOperation::Running {
            return false;
        }
        let topology = &cx.network.topology;
        let handover = Handover {
            node: topology.own(),
            boot_epoch: self.boot_epoch.0,
            generation: topology.generation(),
            schema_epoch: cx.schema.generation(),
        };
        cx.store.suspend_versions();
        cx.watched.serving.set_open(false);
        let (last, until) = (cx.store.clock_last(), cx.now.after_nanos(HANDOVER_NANOS_MAX));
        self.handovers.phase = Phase::Stopping { handover, last, until };
        let (store, last_member) = (cx.store.clone(), others(cx).max().map_or(0, |node| node.0));
        self.handovers
            .run_file_operation(cx, async move { store.save_handover(last_member).await });
        self.anti_entropy.next_exchange = cx.now;
        false
    }
}

#[cold]
fn step<D: Disk, R: Runtime>(replication: &mut Replication, cx: &Context<D, R>) -> Option<Instant> {
    replication.handovers.update_note(cx, &replication.replica.tracking);
    replication.handovers.forget_reopened_gaps(cx, &replication.replica.tracking);
    let is_due = cx.now >= replication.handovers.next_step;
    // It wakes the log's task, so a call in each iteration would spin while the disk is stalled.
    if is_due && replication.replica.tracking.is_awaited() {
        cx.store.sync_soon();
    }
    match replication.handovers.phase {
        Phase::Returning { last_member } if is_due => {
            replication.handovers.try_resume(cx, &mut replication.replica.tracking, last_member);
        }
        Phase::Stopping { handover, last, until } if is_due => {
            let file = replication.handovers.file.get();
            if file == FileOperation::Done {
                replication.replica.tracking.set_presence(Presence::Stopping(handover, last));
            }
            cx.store.sync_soon();
            let view = View { shard: &cx.store, wall: cx.wall };
            if replication.replica.tracking.has_handed_over(&view) {
                replication.handovers.phase = Phase::Stopped;
            } else if cx.now >= until || file == FileOperation::Failed || !may_hand_over(cx) {
                tracing::info!(
                    shard = cx.map.own(),
                    "stopping without a complete handover; `as_of` and cursors may wait for this node"
                );
                replication.handovers.phase = Phase::Stopped;
            }
        }
        _ => {}
    }
    let (handovers, is_awaited) =
        (&mut replication.handovers, replication.replica.tracking.is_awaited());
    let is_urgent = is_awaited || matches!(handovers.phase, Phase::Stopping { .. });
    if is_due {
        let pause = if is_urgent { HANDOVER_STEP_NANOS } else { RETURNING_NANOS };
        handovers.next_step = cx.now.after_nanos(pause);
    }
    let is_returning = matches!(handovers.phase, Phase::Returning { .. });
    (is_urgent || is_returning && cx.network.peers.linked().next().is_some())
        .then_some(handovers.next_step)
}

/// Whether the other members could pass this node: all of them are running, and none of them stops too.
fn may_hand_over<D: Disk, R: Runtime>(cx: &Context<D, R>) -> bool {
    cx.schema.has(Feature::Handovers)
        && cx.network.topology.nodes().len() >= NODES_MIN
        && !cx.store.is_poisoned()
        && others(cx).all(|node| cx.can(node, PRESENT | MAY_RUN, None))
}

fn others<D: Disk, R: Runtime>(cx: &Context<D, R>) -> impl Iterator<Item = NodeId> {
    let topology = &cx.network.topology;
    topology.nodes().iter().map(|node| node.id).filter(|node| *node != topology.own())
}

fn encode_note(Handover { node, boot_epoch, generation, schema_epoch }: Handover) -> String {
    format!("{}-{boot_epoch}-{generation}-{schema_epoch}", node.0)
}

fn decode_note(note: &str) -> Option<Handover> {
    let mut parts = note.split('-');
    Some(Handover {
        node: NodeId(parts.next()?.parse().ok()?),
        boot_epoch: parts.next()?.parse().ok()?,
        generation: parts.next()?.parse().ok()?,
        schema_epoch: parts.next()?.parse().ok()?,
    })
}

//! Rebuild: fills the holes that a damaged block, a lost table or a damaged log has left in this shard.
//! `annulus_cluster`'s `rebuild.rs` has the rules, and defines the terms.
//!
//! ```text
//! rebuild.rs   passes over all holes, one range of one partition at a time
//! attempt.rs   reads that range from one intact replica, or else twice from every member
//! merge.rs     checks one page of each source for a loss, and stores the result
//! serve.rs     the other members' side
//! ```
//!
//! Invariant: a hole ends only if no write in it is needed any more, each has a voucher or never reached a second disk,
//! or the schema records the loss. Until then reads of the range fail here, and other replicas serve them.

mod attempt;
mod merge;
pub(crate) mod serve;

use std::collections::{BTreeSet, VecDeque};

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::Tracking;
use annulus_cluster::internal::RebuildPage;
use annulus_cluster::message::PeerMessage;
use annulus_engine::disk::Disk;
use annulus_engine::internal::Holes;
use annulus_engine::model::{Instant, PartitionId, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_engine::sstable::TableId;
use annulus_engine::tables::Ranges;

use self::attempt::{Attempt, Goal, Outcome, Terms, other_members};
use crate::anti_entropy::losses::LossRecorder;
use crate::context::Context;
use crate::context::view::View;
use crate::delivery::answer::PeerRequest;
use crate::health::Fault;
use crate::membership::consensus::Registers;
use crate::metadata::namespaces::losses::{Loss, LossCause};
use crate::metadata::upgrade::Feature;
use crate::timeouts::{
    DAMAGE_CHECK_NANOS, HINT_AMNESIA_NANOS, HINT_AMNESIA_NANOS_MAX, REBUILD_PAUSE_NANOS_MAX,
};

/// How often an attempt begins again at once because the damage has changed, before the other ranges get their turn.
const RESTARTS_MAX: u32 = 8;

/// One visit of every hole.
#[derive(Debug)]
struct Pass {
    /// The first one is under way.
    left: VecDeque<(TokenRange, Goal)>,
    /// The damaged blocks when the pass was planned. A later one may contain records that are needed.
    blocks: BTreeSet<(TableId, u64)>,
    restarts: u32,
    /// Whether an earlier pass has left these holes. Each block is then read again, in case its error was transient.
    is_repeated: bool,
    /// The members that have failed to return a page. Asking them for each range would take too long.
    failed: BTreeSet<NodeId>,
    /// They are recorded together, at the end.
    losses: Vec<Loss>,
}

/// The rebuilds of one shard: one at a time.
#[derive(Debug)]
pub(crate) struct Rebuild {
    attempt: Option<Attempt>,
    pass: Option<Pass>,
    next_check: Instant,
    next_pass: Instant,
    /// The pause after the last pass, or 0 if the holes are new.
    pause_nanos: u64,
    /// The holes at the last check.
    known: Ranges,
    /// How often an operator has accepted a loss, and the holes that were known the last time.
    acceptances: u64,
    accepted: Ranges,
    /// Since when all members are connected, while there are holes.
    all_linked_since: Option<Instant>,
    losses: LossRecorder,
}

impl Rebuild {
    pub(crate) fn new(now: Instant) -> Rebuild {
        Rebuild {
            attempt: None,
            pass: None,
            next_check: now,
            next_pass: now,
            pause_nanos: 0,
            known: Ranges::default(),
            acceptances: 0,
            accepted: Ranges::default(),
            all_linked_since: None,
            losses: LossRecorder::default(),
        }
    }

    /// Looks for holes, begins a pass if one is due, and repeats late requests.
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &Tracking,
    ) {
        if std::mem::take(&mut cx.damage_met) || cx.now >= self.next_check {
            self.next_check = cx.now.after_nanos(DAMAGE_CHECK_NANOS);
            self.check(cx);
        }
        if let Some(attempt) = &mut self.attempt {
            let outcome = attempt.expire(cx);
            self.follow(cx, outcome);
        } else if !self.known.is_empty() && cx.now >= self.next_pass && !cx.store.is_poisoned() {
            let (left, is_repeated) = (self.plan(cx, tracking), self.pause_nanos > 0);
            self.pause_nanos =
                (2 * self.pause_nanos).clamp(DAMAGE_CHECK_NANOS, REBUILD_PAUSE_NANOS_MAX);
            let (failed, losses) = Default::default();
            let blocks = cx.store.damaged_blocks(TokenRange::FULL).into_iter().collect();
            self.pass = Some(Pass { left, blocks, restarts: 0, is_repeated, failed, losses });
            self.begin_next(cx);
        }
    }

    /// Stores the losses that a pass has found. The next pass then continues without those writes.
    #[inline]
    pub(crate) fn record_losses<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        registers: &mut Registers,
    ) {
        if self.losses.turn(cx, registers) {
            self.next_pass = cx.now;
        }
    }

    fn check<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) {
        let (unknown, acceptances) = (cx.store.unknown_ranges(), cx.services.accepted_losses());
        for range in unknown.iter().filter(|it| !self.known.covers(it)) {
            // A single node counts the requests that fail. In a cluster, other replicas serve them.
            cx.metrics.borrow_mut().counters.corruptions +=
                u64::from(!cx.network.topology.is_alone());
            self.losses.forget(*range);
            self.accepted.subtract(range);
            (self.next_pass, self.pause_nanos) = (cx.now, 0);
        }
        self.known = unknown.into_iter().collect();
        if acceptances > std::mem::replace(&mut self.acceptances, acceptances) {
            (self.accepted, self.next_pass) = (self.known.clone(), cx.now);
        }
        let is_linked = |node| cx.network.peers.is_linked(node);
        if self.known.is_empty() || !other_members(cx).all(is_linked) {
            self.all_linked_since = None;
        } else if self.all_linked_since.is_none() {
            (self.all_linked_since, self.next_pass) = (Some(cx.now), cx.now);
        }
    }

    /// The holes that need no rebuild, and then the others by partition.
    fn plan<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        tracking: &Tracking,
    ) -> VecDeque<(TokenRange, Goal)> {
        let holes: Ranges = cx.store.unknown_ranges().into_iter().collect();
        let (mut needed, mut planned) = (Ranges::default(), Vec::new());
        for partition in cx.own_partitions() {
            for range in holes.within(&partition.range(cx.map.partition_bits())) {
                let goal = self.goal(cx, tracking, partition, range);
                if goal != Some(Goal::GiveUp) {
                    needed.add(range);
                    planned.extend(goal.map(|goal| (range, goal)));
                }
            }
        }
        let mut unneeded = holes;
        needed.iter().for_each(|range| unneeded.subtract(&range));
        unneeded.iter().map(|range| (range, Goal::GiveUp)).chain(planned).collect()
    }

    /// What to do about a hole in a partition of this shard; `None` if it must wait.
    fn goal<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        tracking: &Tracking,
        partition: PartitionId,
        range: TokenRange,
    ) -> Option<Goal> {
        let (topology, holes) = (&cx.network.topology, Holes(&cx.store));
        let group = partition.placement_group(cx.map.partition_bits());
        let mut namespaces = cx.schema.iter().filter(|it| it.id.placement_group() == group);
        if !namespaces.any(|it| holes.may_contain(range, it.id)) {
            return Some(Goal::GiveUp);
        }
        if topology.is_replica_of(partition, topology.own()) {
            return Some(Goal::Rebuild);
        }
        if cx.store.is_busy(partition) || !cx.store.seen(partition).is_empty() {
            // Hints are dropped once all replicas have them.
            let is_delivered =
                tracking.fallback_done(partition, &View { shard: &cx.store, wall: cx.wall });
            return (!is_delivered && cx.schema.has(Feature::Losses)).then_some(Goal::Rebuild);
        }
        // The log may have contained hints. A replica that cannot pass their writes on must still find this mark.
        let is_damaged =
            |node: &NodeId| cx.reported_faults(*node, range.first).contains(Fault::Damaged);
        let wait_nanos = match topology.replicas(partition).iter().any(is_damaged) {
            true => HINT_AMNESIA_NANOS_MAX,
            false => HINT_AMNESIA_NANOS,
        };
        let has_waited = |since| cx.now.nanos_since(since) >= wait_nanos;
        (!holes.has_amnesia(range) || self.all_linked_since.is_some_and(has_waited))
            .then_some(Goal::GiveUp)
    }

    /// Begins the attempt for the first range that is left, or ends the pass.
    fn begin_next<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let pass = self.pass.as_mut().expect("a pass is under way");
        while let Some(&(range, Goal::GiveUp)) = pass.left.front()
            && !cx.store.damaged_blocks(range).iter().all(|it| pass.blocks.contains(it))
        {
            pass.left.pop_front();
        }
        if let Some(&(range, goal)) = pass.left.front() {
            let terms = Terms {
                recorded: self.losses.recorded().within(range),
                is_accepted: self.accepted.covers(&range),
                rechecks: pass.is_repeated,
                failed: std::mem::take(&mut pass.failed),
            };
            self.attempt = Some(Attempt::begin(cx, range, goal, terms));
            return;
        }
        let Pass { losses, is_repeated, .. } = self.pass.take().expect("a pass is under way");
        // The read error of a sole replica may be transient, so the next pass reads its block again first.
        let is_certain = |it: &Loss| is_repeated || it.cause != LossCause::DamagedSoleReplica;
        losses.into_iter().filter(is_certain).for_each(|loss| self.losses.report(loss));
        self.next_pass = cx.now.after_nanos(self.pause_nanos);
        self.check(cx);
    }

    /// Continues the pass if the attempt has ended.
    fn follow<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, outcome: Option<Outcome>) {
        let Some(outcome) = outcome else { return };
        let attempt = self.attempt.take().expect("the outcome is that of an attempt");
        let pass = self.pass.as_mut().expect("an attempt belongs to a pass");
        let (range, _) = pass.left[0];
        pass.failed = attempt.end(cx);
        pass.restarts += 1;
        match outcome {
            Outcome::Changed if pass.restarts <= RESTARTS_MAX => return self.begin_next(cx),
            Outcome::Changed | Outcome::Blocked => {}
            Outcome::Unrecorded(losses) => pass.losses.extend(losses),
            Outcome::Cleared => {
                self.losses.forget(range);
                self.accepted.subtract(&range);
            }
        }
        pass.restarts = 0;
        pass.left.pop_front();
        self.begin_next(cx);
    }

    /// Whether a page with this ID is expected.
    pub(crate) fn awaits(&self, request: PeerRequest) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.awaits(request))
    }

    /// A page has arrived. Before format version 6 it has no prefix, and its sender has no hole in it.
    pub(crate) fn take_page<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        request: PeerRequest,
        boot_epoch: u64,
        prefix: RebuildPage,
        message: &PeerMessage<'_>,
        raw: &[u8],
    ) {
        if let Some(attempt) = self.attempt.as_mut().filter(|it| it.awaits(request)) {
            let outcome = attempt.take_page(cx, request.from, boot_epoch, prefix, message, raw);
            self.follow(cx, outcome);
        }
    }

    /// A member cannot read a page, which may belong to another transfer.
    pub(crate) fn page_failed<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        request: PeerRequest,
    ) {
        if let Some(attempt) = self.attempt.as_mut().filter(|it| it.awaits(request)) {
            let outcome = attempt.source_lost(cx, request.from.node);
            self.follow(cx, outcome);
        }
    }

    /// The link to a member is broken.
    pub(crate) fn source_lost<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        node: NodeId,
    ) {
        self.all_linked_since = None;
        let outcome = self.attempt.as_mut().and_then(|attempt| attempt.source_lost(cx, node));
        self.follow(cx, outcome);
    }

    /// The task with this ID has ended. Its attempt may have ended before.
    pub(crate) fn task_done<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, id: u64) {
        let outcome = self.attempt.as_mut().and_then(|attempt| attempt.task_done(cx, id));
        self.follow(cx, outcome);
    }

    /// The shard was reopened or split: the pass in progress is obsolete.
    pub(crate) fn forget<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) {
        if let Some(attempt) = self.attempt.take() {
            attempt.end(cx);
        }
        (self.pass, self.next_pass) = (None, cx.now);
    }
}

//! One attempt to end a hole in one partition.
//!
//! ```text
//! Preparing -> Short: one replica without a hole there, which has seen all that the hole may contain
//!               '--> Survey: every member -> Long: every member again, if none has changed
//!           -> Clearing
//! ```
//!
//! Copies can move between members while they are read, so the long path counts only if their holes, boot epochs and
//! partition generations are the same as throughout the survey.
//!
//! Invariant: nothing is stored until every source's page for that part of the range has arrived. One task runs at a
//! time, and no page is expected meanwhile.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::Future;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::internal::{RebuildPage, RebuildPrefix, RebuildRead, account_for};
use annulus_cluster::message::PeerMessage;
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::internal::Holes;
use annulus_engine::model::internal::Hole;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{PartitionId, Timestamp, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_engine::sstable::TableId;
use annulus_engine::tables::Ranges;

use super::merge::{Evidence, Merge, Merged, Path, SourcePage, has_amnesia};
use crate::anti_entropy::losses::Recorded;
use crate::anti_entropy::streaming::StreamingResult;
use crate::anti_entropy::streaming::page::check_page;
use crate::anti_entropy::streaming::session::{LatePageAction, Session, StreamPosition};
use crate::commands::loss::linearizable_groups;
use crate::context::done::ServiceResult;
use crate::context::{Context, TaskOwner};
use crate::delivery::answer::PeerRequest;
use crate::health::{Fault, is_replaced};
use crate::metadata::namespaces::losses::{Loss, LossCause};
use crate::metadata::upgrade::Feature;

/// Target size of a page, in bytes.
pub(super) const PAGE_BYTES: u32 = 256 << 10;
/// How often a survey is repeated because a member has changed. The first one usually discovers that member's damage.
const SURVEYS_MAX: u32 = 4;

/// What an attempt does with its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    Rebuild,
    /// Ends the hole, because this shard needs none of its records.
    GiveUp,
}

/// What the pass knows about the range.
#[derive(Debug)]
pub(super) struct Terms {
    /// The parts whose loss is in the schema.
    pub(super) recorded: Recorded,
    /// Whether an operator has accepted a loss since this hole was found.
    pub(super) is_accepted: bool,
    /// Whether to read the damaged blocks again first.
    pub(super) rechecks: bool,
    /// The members that did not reply in time.
    pub(super) failed: BTreeSet<NodeId>,
}

/// How an attempt has ended.
#[derive(Debug)]
pub(super) enum Outcome {
    Cleared,
    /// The own damage or the topology has changed, so another attempt may succeed.
    Changed,
    /// It needs a member that does not reply, a later format version, or an operator.
    Blocked,
    /// These losses must be recorded first.
    Unrecorded(Vec<Loss>),
}

#[derive(Debug)]
enum Stage {
    Preparing,
    /// The replicas to try after the present one, the last one first.
    Short(Vec<NodeId>),
    Survey {
        has_changed: bool,
    },
    Long,
    Clearing,
}

/// The result of a task.
#[derive(Debug)]
enum TaskResult {
    Finished,
    Merged(Merged),
}

type TaskSlot = Rc<RefCell<Option<Result<TaskResult, Error>>>>;

/// A member that is being read.
#[derive(Debug)]
struct Reading {
    session: Session,
    page: Option<SourcePage>,
    /// Its boot epoch, partition generation, holes and amnesia in the first page, and that page's seen-set.
    first: Option<((u64, u32, u64, bool), SeenSet)>,
}

#[derive(Debug)]
pub(super) struct Attempt {
    partition: PartitionId,
    range: TokenRange,
    goal: Goal,
    terms: Terms,
    stage: Stage,
    task: Option<(u64, TaskSlot)>,
    /// The replicas, the other members, and the own damaged blocks when the attempt began.
    situation: Situation,
    readings: Vec<Reading>,
    /// Where the expected pages begin, and where the long path begins.
    position: StreamPosition,
    start: StreamPosition,
    surveys: u32,
    /// The greatest timestamp of the own holes and of those in the pages.
    newest: Timestamp,
    /// All members refuse the ballots up to this one.
    fence: Timestamp,
    evidence: Rc<RefCell<Evidence>>,
    /// Once there is one, the rest of the range is only checked.
    losses: Vec<Loss>,
    has_left_out_records: bool,
    stored_count: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Situation {
    holders: Vec<NodeId>,
    /// A node to which the partition is moving may not have its writes yet, so it does not count.
    is_sole_replica: bool,
    members: Vec<NodeId>,
    incarnation: u32,
    blocks: Vec<(TableId, u64)>,
}

/// The other members, except those that were removed by force.
pub(super) fn other_members<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
) -> impl Iterator<Item = NodeId> {
    let topology = &cx.network.topology;
    let all = topology.nodes().iter().map(|node| node.id);
    all.filter(|it| *it != topology.own() && !is_replaced(&cx.schema, *it))
}

impl Attempt {
    pub(super) fn begin<D: Disk, R: Runtime>(
        cx: &mut Context<D, R>,
        range: TokenRange,
        goal: Goal,
        terms: Terms,
    ) -> Attempt {
        let (shard, rechecks) = (cx.store.clone(), terms.rechecks && goal == Goal::Rebuild);
        let mut attempt = Attempt {
            partition: range.first.partition(cx.map.partition_bits()),
            range,
            goal,
            terms,
            stage: Stage::Preparing,
            task: None,
            situation: Situation::default(),
            readings: Vec::new(),
            position: (range.first, None),
            start: (range.first, None),
            surveys: 0,
            newest: Timestamp::ZERO,
            fence: Timestamp::ZERO,
            evidence: Rc::default(),
            losses: Vec::new(),
            has_left_out_records: false,
            stored_count: 0,
        };
        match goal {
            Goal::GiveUp => attempt.clear(cx),
            Goal::Rebuild => attempt.spawn(cx, async move {
                if rechecks {
                    Holes(&shard).recheck(range).await;
                }
                // The seen-set of an ingested table follows it through the log.
                shard.wait_visible(shard.appended()).await.map(|()| TaskResult::Finished)
            }),
        }
        attempt
    }

    /// Returns the members that did not reply in time.
    pub(super) fn end<D: Disk, R: Runtime>(self, cx: &Context<D, R>) -> BTreeSet<NodeId> {
        cx.late.end_watch();
        self.evidence.borrow_mut().is_abandoned = true;
        self.terms.failed
    }

    fn spawn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        task: impl Future<Output = Result<TaskResult, Error>> + 'static,
    ) {
        assert!(self.task.is_none(), "one task runs at a time");
        let (id, slot) = (cx.network.next_id(), TaskSlot::default());
        self.task = Some((id, Rc::clone(&slot)));
        cx.spawn_as(TaskOwner::Peer, "rebuild", async move {
            slot.replace(Some(task.await));
            StreamingResult::Rebuilt { id }.done()
        });
    }

    fn situation<D: Disk, R: Runtime>(&self, cx: &Context<D, R>) -> Situation {
        let topology = &cx.network.topology;
        Situation {
            holders: topology.holders(self.partition),
            is_sole_replica: topology.replicas(self.partition) == [topology.own()],
            members: other_members(cx).collect(),
            incarnation: cx.store.incarnation(self.partition),
            blocks: cx.store.damaged_blocks(self.range),
        }
    }

    pub(super) fn task_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
    ) -> Option<Outcome> {
        let (_, slot) = self.task.take_if(|it| it.0 == id)?;
        match (slot.take().expect("the task has left its result"), &self.stage) {
            (Err(Error::Busy { .. }), _) => Some(Outcome::Changed),
            (Err(error), _) => {
                tracing::warn!(%error, "cannot rebuild an unreadable range");
                Some(Outcome::Blocked)
            }
            (Ok(TaskResult::Merged(merged)), _) => self.merged(cx, merged),
            (Ok(TaskResult::Finished), Stage::Preparing) => self.prepared(cx),
            (Ok(TaskResult::Finished), _) => Some(self.cleared(cx)),
        }
    }

    fn prepared<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) -> Option<Outcome> {
        let holes = Hole::within(&Holes(&cx.store).list(), self.range);
        let Some(newest) = holes.iter().map(|it| it.newest).max() else {
            return Some(Outcome::Cleared);
        };
        self.situation = self.situation(cx);
        let (topology, mut accounted) = (&cx.network.topology, SeenSet::new());
        Holes(&cx.store).void_span(self.partition).inspect(|span| span.add_to(&mut accounted));
        let needed = cx.store.seen(self.partition);
        self.evidence.replace(Evidence { needed, holes, accounted, ..Evidence::default() });
        self.newest = newest;
        // The lost record of a linearizable key was also a promise.
        cx.late.raise(self.partition, newest);
        if self.situation.is_sole_replica
            && self.terms.recorded.covers(LossCause::DamagedSoleReplica, self.range)
        {
            if !self.terms.is_accepted {
                return Some(Outcome::Blocked);
            }
            if topology.is_alone() {
                self.goal = Goal::GiveUp;
                self.clear(cx);
                return None;
            }
        } else if topology.is_alone() {
            self.note_loss(cx, LossCause::DamagedSoleReplica, self.range, BTreeSet::new());
            return Some(self.unrecorded(cx));
        }
        // After the loss of a part of the log, the own seen-set cannot show that one replica suffices.
        let is_candidate = |node: &NodeId| {
            self.situation.members.contains(node) && !Holes(&cx.store).has_amnesia(self.range)
        };
        let mut replicas: Vec<NodeId> =
            self.situation.holders.iter().copied().filter(is_candidate).collect();
        replicas.sort_by_key(|node| {
            let faults = cx.reported_faults(*node, self.range.first);
            (!faults.contains(Fault::Incomplete), !faults.contains(Fault::Damaged))
        });
        self.stage = Stage::Short(replicas);
        self.try_next_replica(cx)
    }

    fn reading<D: Disk, R: Runtime>(&self, cx: &Context<D, R>, node: NodeId) -> Option<Reading> {
        let is_usable = cx.network.peers.is_linked(node) && !self.terms.failed.contains(&node);
        let shard = cx.network.peer_shard(node, self.partition).filter(|_| is_usable)?;
        let session = Session::new(self.partition, self.range.first, shard, cx.now);
        Some(Reading { session, page: None, first: None })
    }

    fn try_next_replica<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) -> Option<Outcome> {
        while let Stage::Short(replicas) = &mut self.stage
            && let Some(node) = replicas.pop()
        {
            if let Some(reading) = self.reading(cx, node) {
                self.readings = vec![reading];
                return self.request_pages(cx);
            }
        }
        self.start = self.position.clone();
        self.begin_survey(cx)
    }

    fn begin_survey<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) -> Option<Outcome> {
        self.surveys += 1;
        let readings = self.situation.members.iter().map(|it| self.reading(cx, *it)).collect();
        let Some(readings) = Option::filter(readings, |_| self.surveys <= SURVEYS_MAX) else {
            return Some(Outcome::Blocked);
        };
        (self.readings, self.position) = (readings, self.start.clone());
        self.stage = Stage::Survey { has_changed: false };
        self.losses.clear();
        self.evidence.borrow_mut().forget_records(Holes(&cx.store).void_span(self.partition));
        if self.has_linearizable_keys(cx) && cx.schema.has(Feature::Losses) {
            self.fence = cx.late.begin_watch(self.range);
        }
        self.request_pages(cx)
    }

    fn has_linearizable_keys<D: Disk, R: Runtime>(&self, cx: &Context<D, R>) -> bool {
        linearizable_groups(&cx.schema)
            .contains(&self.partition.placement_group(cx.map.partition_bits()))
    }

    /// Requests the page at the present position from every source.
    fn request_pages<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) -> Option<Outcome> {
        let (prefix, sought) = self.request(cx);
        for Reading { session, page, .. } in &mut self.readings {
            *session = Session::new(self.partition, self.position.0, session.helper, cx.now);
            (session.place, *page) = (self.position.clone(), None);
            session.request_prefixed(cx, &prefix, &sought, PAGE_BYTES);
        }
        self.advance(cx)
    }

    /// The prefix and the seen-set of a request. Only the long path can give up a write, so only it sends a seen-set.
    fn request<D: Disk, R: Runtime>(&self, cx: &Context<D, R>) -> (Vec<u8>, Rc<SeenSet>) {
        if !cx.schema.has(Feature::Losses) {
            return Default::default();
        }
        let read = RebuildRead { last: self.range.last, fence: self.fence, newest: self.newest };
        let sought = match self.stage {
            Stage::Short(_) => Rc::default(),
            _ => Rc::clone(&self.evidence.borrow().needed),
        };
        (RebuildPrefix::Read(read).encode(), sought)
    }

    pub(super) fn awaits(&self, PeerRequest { from, id }: PeerRequest) -> bool {
        self.readings.iter().any(|it| it.session.awaits(id, from))
    }

    /// Repeats late requests, and gives up a member that stays silent.
    pub(super) fn expire<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
    ) -> Option<Outcome> {
        for at in 0..self.readings.len() {
            let node = self.readings[at].session.helper.node;
            match self.readings[at].session.late(cx.now) {
                Some(LatePageAction::Resend) => {
                    let (prefix, sought) = self.request(cx);
                    self.readings[at].session.request_prefixed(cx, &prefix, &sought, PAGE_BYTES);
                }
                Some(LatePageAction::GiveUp) => {
                    self.terms.failed.insert(node);
                    return self.source_lost(cx, node);
                }
                None => {}
            }
        }
        None
    }

    /// A member returns no page. Pages that are being merged already remain valid.
    pub(super) fn source_lost<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        node: NodeId,
    ) -> Option<Outcome> {
        if self.task.is_some() || self.readings.iter().all(|it| it.session.helper.node != node) {
            return None;
        }
        match self.stage {
            Stage::Short(_) => self.try_next_replica(cx),
            _ => Some(Outcome::Blocked),
        }
    }

    pub(super) fn take_page<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        boot_epoch: u64,
        prefix: RebuildPage,
        message: &PeerMessage<'_>,
        raw: &[u8],
    ) -> Option<Outcome> {
        let &PeerMessage::SyncPage { partition, next, helper_incarnation, .. } = message else {
            unreachable!("dispatched by its kind")
        };
        let advances = next.is_none_or(|(token, namespace, key)| {
            let after =
                self.position.1.as_ref().map(|(namespace, key)| (*namespace, key.as_slice()));
            (token, Some((namespace, key))) > (self.position.0, after)
        });
        // The sender may have ended a hole of its own under a loss that this node does not know yet. It must also know
        // this node's loss, or it could catch up from the rebuilt range and vote on keys that have reverted.
        let known_epochs = cx.schema.reverting_loss().map_or(0, |it| it.epoch)..=cx.schema.epoch();
        let is_valid =
            partition == self.partition && advances && known_epochs.contains(&prefix.schema_epoch);
        let Some((seen, _)) = check_page(cx, from, message).filter(|_| is_valid) else {
            return self.source_lost(cx, from.node);
        };
        self.newest = prefix.holes.iter().map(|it| it.newest).fold(self.newest, Timestamp::max);
        let condition = (boot_epoch, helper_incarnation, prefix.digest, prefix.has_amnesia);
        let page = SourcePage {
            node: from.node,
            is_replica: self.situation.holders.contains(&from.node),
            has_amnesia: prefix.has_amnesia,
            seen,
            holes: prefix.holes,
            next: next.map(|(token, namespace, key)| (token, namespace, key.to_vec())),
            raw: raw.to_vec(),
        };
        let reading =
            self.readings.iter_mut().find(|it| it.session.helper == from).expect("it is awaited");
        let first = reading.first.get_or_insert_with(|| (condition, page.seen.clone()));
        let has_changed = first.0 != condition || !page.seen.covers(&first.1);
        match &mut self.stage {
            Stage::Short(_) if !self.evidence.borrow().is_covered_by(self.range, &page) => {
                return self.try_next_replica(cx);
            }
            Stage::Survey { has_changed: any } => {
                *any |= has_changed;
                let accounted = &mut self.evidence.borrow_mut().accounted;
                page.records().for_each(|record| account_for(accounted, &record));
            }
            Stage::Long if has_changed => return self.begin_survey(cx),
            _ => {}
        }
        (reading.session.merging, reading.page) = (true, Some(page));
        self.advance(cx)
    }

    /// Continues if every source's page has arrived.
    fn advance<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) -> Option<Outcome> {
        if self.readings.iter().any(|it| it.page.is_none()) {
            return None;
        }
        if self.situation(cx) != self.situation {
            return Some(Outcome::Changed);
        }
        let mut pages: Vec<SourcePage> =
            self.readings.iter_mut().filter_map(|it| it.page.take()).collect();
        let end = pages
            .iter()
            .filter_map(|it| it.next.clone())
            .min()
            .filter(|it| it.0 <= self.range.last);
        let path = match self.stage {
            Stage::Survey { has_changed } => {
                match end.and_then(|end| super::merge::position_after(end, self.range)) {
                    Some(next) => self.position = next,
                    None if has_changed => return self.begin_survey(cx),
                    None => (self.stage, self.position) = (Stage::Long, self.start.clone()),
                }
                return self.request_pages(cx);
            }
            Stage::Long if !cx.schema.has(Feature::Losses) || self.fence == Timestamp::ZERO => {
                Path::Unfenced { has_linearizable_keys: self.has_linearizable_keys(cx) }
            }
            Stage::Long => Path::Fenced,
            _ => Path::Short,
        };
        if path != Path::Short {
            // Before format version 6, only gossip shows amnesia.
            for page in pages.iter_mut().filter(|_| !cx.schema.has(Feature::Losses)) {
                page.has_amnesia =
                    cx.reported_faults(page.node, self.range.first).contains(Fault::Incomplete);
            }
            let all = cx.network.topology.nodes().iter().map(|node| node.id);
            let removed = all.filter(|it| is_replaced(&cx.schema, *it));
            pages.extend(
                removed.map(|it| SourcePage::of_removed(it, self.situation.holders.contains(&it))),
            );
        }
        let own = cx.network.topology.own();
        let merge = Merge {
            shard: cx.store.clone(),
            runtime: cx.runtime.clone(),
            late: cx.late.clone(),
            schema: Rc::clone(&cx.schema),
            topology: cx.merge_token(),
            own,
            holders: self.situation.holders.clone(),
            is_sole_replica: self.situation.is_sole_replica,
            has_amnesia: has_amnesia(cx, self.partition),
            range: self.range,
            blocks: self.situation.blocks.clone(),
            position: self.position.clone(),
            end,
            pages,
            path,
            evidence: Rc::clone(&self.evidence),
            recorded: self.terms.recorded.clone(),
            only_checks: !self.losses.is_empty(),
        };
        self.spawn(cx, async move { merge.run().await.map(TaskResult::Merged) });
        None
    }

    fn merged<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        merged: Merged,
    ) -> Option<Outcome> {
        cx.metrics.borrow_mut().counters.refilled_records += merged.stored_count;
        self.stored_count += merged.stored_count;
        self.has_left_out_records |= merged.has_left_out_records;
        if merged.needs_fence {
            self.start = self.position.clone();
            return match self.stage {
                Stage::Short(_) => self.begin_survey(cx),
                _ => Some(Outcome::Blocked),
            };
        }
        for (cause, doubt) in merged.unrecorded {
            self.note_loss(cx, cause, doubt.range, doubt.shared_with);
        }
        if let Some(next) = merged.next {
            self.position = next;
            return self.request_pages(cx);
        }
        if !self.losses.is_empty() {
            return Some(self.unrecorded(cx));
        }
        if self.situation(cx) != self.situation {
            return Some(Outcome::Changed);
        }
        if let Err(error) = self.adopt_seen_sets(cx) {
            tracing::warn!(%error, "cannot rebuild an unreadable range");
            return Some(Outcome::Blocked);
        }
        self.clear(cx);
        None
    }

    /// Ends the amnesia of a replica, as a catch-up with all members would. Otherwise a hint could later bring back a value
    /// whose tombstone was in the lost part of the log.
    fn adopt_seen_sets<D: Disk, R: Runtime>(&self, cx: &Context<D, R>) -> Result<(), Error> {
        let has_merged_all = Holes(&cx.store).has_amnesia(self.range)
            && self.range == self.partition.range(cx.map.partition_bits())
            && self.situation.holders.contains(&cx.network.topology.own())
            && cx.store.is_founded(self.partition)
            && !self.has_left_out_records;
        let firsts =
            self.readings.iter().filter_map(|it| it.first.as_ref()).filter(|_| has_merged_all);
        for (_, seen) in firsts.filter(|((_, _, digest, _), seen)| *digest == 0 && !seen.is_empty())
        {
            cx.store.adopt_seen(self.partition, seen)?;
        }
        Ok(())
    }

    fn note_loss<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        cause: LossCause,
        range: TokenRange,
        mut nodes: BTreeSet<NodeId>,
    ) {
        nodes.insert(cx.network.topology.own());
        let range = if cause == LossCause::DamagedSoleReplica { self.range } else { range };
        self.losses.push(Loss {
            cause,
            ranges: Ranges::of(range),
            newest: self.newest,
            nodes,
            found_at: cx.wall,
            epoch: cx.schema.epoch(),
            is_accepted: self.terms.is_accepted,
        });
    }

    fn unrecorded<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) -> Outcome {
        match cx.schema.has(Feature::Losses) {
            true => Outcome::Unrecorded(std::mem::take(&mut self.losses)),
            false => Outcome::Blocked,
        }
    }

    fn clear<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let (shard, range, goal) = (cx.store.clone(), self.range, self.goal);
        let blocks = cx.store.damaged_blocks(range);
        self.stage = Stage::Clearing;
        self.spawn(cx, async move {
            match goal {
                _ if shard.damaged_blocks(range) != blocks => Err(super::merge::DAMAGE_CHANGED),
                Goal::Rebuild => shard.clear_unknown(range).await,
                Goal::GiveUp => shard.give_up_unknown(range).await,
            }
            .map(|()| TaskResult::Finished)
        });
    }

    fn cleared<D: Disk, R: Runtime>(&self, cx: &Context<D, R>) -> Outcome {
        if self.goal == Goal::Rebuild {
            cx.metrics.borrow_mut().counters.ranges_refilled += 1;
            tracing::info!(
                partition = self.partition.0,
                records = self.stored_count,
                "unreadable range was rebuilt"
            );
            cx.store.touch_partition(self.partition);
        }
        Outcome::Cleared
    }
}

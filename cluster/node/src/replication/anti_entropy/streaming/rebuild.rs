//! Rebuild: fetches the contents of a damaged block or a lost table from another replica.
//!
//! ```text
//! Sync{nothing seen, from the range's first token}  ->   a replica that has seen all that we had
//!                                                   <-   SyncPage: all its records there
//! new and missing records are merged; a record that only this replica has, though the helper has seen it,
//! was replaced or deleted there, perhaps by a record that was lost here: so it is deleted
//! after the last page the range is marked as complete
//! ```
//!
//! A shard that opens with a loss may have forgotten what it had seen. Its helper must have all that the other replicas have.
//! That also suffices for the writes of each of those replicas, which may have lost the only other copy of one.
//! A replica that is damaged too cannot bring the helper up to date, so whatever it can read of the range is merged first.
//!
//! Invariant: until then reads of the range fail here and are served by other replicas; "absent" is never
//! returned. During a rebuild the partition's purge floor does not advance, so that tombstones of the
//! meantime still cover what an older page brings back.

mod merge;

use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Floor, PeerShard, Tracking};
use annulus_cluster::member::majority;
use annulus_cluster::message::PeerMessage;
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Instant, PartitionId, Timestamp, Token, TokenRange};
use annulus_engine::runtime::Runtime;

use self::merge::LateRegister;
use crate::commands::loss::linearizable_groups;
use crate::context::answer::PeerRequest;
use crate::context::done::{Done, MergedPage};
use crate::context::view::View;
use crate::context::{Context, TaskOwner};
use crate::health::Fault;
use crate::health::is_replaced;
use crate::replication::anti_entropy::streaming::catch_up::SYNC_FAILED_LEVEL;
use crate::replication::anti_entropy::streaming::page::ReceivedPage;
use crate::replication::anti_entropy::streaming::session::{LatePageAction, Session};
use crate::timeouts::{DAMAGE_CHECK_NANOS, WITHHELD_NANOS};

/// Target size of a page, in bytes.
const PAGE_BYTES: u32 = 256 << 10;

/// A range that is being rebuilt.
#[derive(Debug)]
struct Filling {
    session: Session,
    range: TokenRange,
    /// The replicas to read after the session's: the helper, and on top of it the damaged ones.
    remaining: Vec<PeerShard>,
    /// The writes that the helper must have seen.
    seen: Rc<SeenSet>,
    /// `seen` may lack writes that this replica has shared only with a damaged one.
    is_seen_partial: bool,
    /// If known, it replaces `seen` for the sequences of this node and of `announcers`. Others learn of skipped or
    /// forgotten sequences only from this replica's pages, which it cannot read.
    elsewhere: Option<Rc<SeenSet>>,
    announcers: Vec<NodeId>,
    /// Whether an operator must accept a helper that lacks writes.
    may_revert: bool,
    late: LateRegister,
    /// A purge floor to be applied after the rebuild.
    floor: Option<Floor>,
}

impl Filling {
    /// Returns false if the helper has been read.
    fn read_next_replica(&mut self, now: Instant) -> bool {
        let Some(next) = self.remaining.pop() else { return false };
        self.session = Session::new(self.session.partition, self.range.first, next, now);
        true
    }
}

/// The rebuilds of one shard: one at a time.
#[derive(Debug)]
pub(crate) struct Rebuild {
    filling: Option<Filling>,
    /// The ID of the task that clears a range without a rebuild.
    clearing: Option<u64>,
    next_check: Instant,
    /// Counts attempts that have not succeeded, so that ranges and helpers alternate.
    attempts: usize,
    /// The ranges that were unreadable when the shard opened, until all are rebuilt.
    lost: Option<Vec<TokenRange>>,
    /// The unreadable ranges at the last check, and the clock when one was last added.
    known: Vec<TokenRange>,
    found_at: Timestamp,
    /// Since when each helper has lacked writes whose loss an operator must accept.
    withheld_since: Option<Instant>,
}

impl Rebuild {
    pub(in crate::replication) fn new(now: Instant) -> Rebuild {
        Rebuild {
            filling: None,
            clearing: None,
            next_check: now,
            attempts: 0,
            lost: None,
            known: Vec::new(),
            found_at: Timestamp::ZERO,
            withheld_since: None,
        }
    }

    /// Holds a purge floor back while its partition is being rebuilt.
    pub(in crate::replication) fn hold(&mut self, floor: Floor) -> Option<Floor> {
        match &mut self.filling {
            Some(filling) if filling.session.partition == floor.partition => {
                filling.floor = Some(floor);
                None
            }
            _ => Some(floor),
        }
    }

    /// Begins a rebuild if one is needed, and ends one whose page does not arrive.
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &Tracking,
    ) {
        let now = cx.now;
        if std::mem::take(&mut cx.damage_met) {
            self.next_check = now;
        }
        match self.filling.as_ref().and_then(|filling| filling.session.late(now)) {
            Some(LatePageAction::Resend) => return self.request_page(cx),
            Some(LatePageAction::GiveUp) => return self.give_up_replica(cx),
            None => {}
        }
        if self.filling.is_some() || now < self.next_check {
            return;
        }
        self.next_check = now.after_nanos(DAMAGE_CHECK_NANOS);
        let unknown = cx.store.unknown_ranges();
        let is_known = |new: &TokenRange| {
            self.known.iter().any(|it| it.contains(new.first) && it.contains(new.last))
        };
        if self.lost.is_some() && !unknown.iter().all(is_known) {
            self.found_at = cx.store.clock_last();
        }
        self.known.clone_from(&unknown);
        let lost = self.lost.get_or_insert_with(|| unknown.clone());
        match unknown.is_empty() {
            true => {
                (*lost, self.withheld_since) = (Vec::new(), None);
                cx.watched.serving.lacks_rebuild_source = false;
            }
            false => self.begin(cx, tracking, &unknown),
        }
    }

    fn begin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &Tracking,
        unknown: &[TokenRange],
    ) {
        let bits = cx.map.partition_bits();
        let topology = Rc::clone(&cx.network.topology);
        let own = topology.own();
        let parts: Vec<(PartitionId, TokenRange)> = cx
            .own_partitions()
            .into_iter()
            // Records of other partitions are not needed here.
            .filter(|partition| topology.is_replica_of(*partition, own))
            .flat_map(|partition| {
                let whole = partition.range(bits);
                let met = unknown.iter().filter(move |range| range.overlaps(&whole));
                met.map(move |range| {
                    let (first, last) = (range.first.max(whole.first), range.last.min(whole.last));
                    (partition, TokenRange { first, last })
                })
            })
            .collect();
        let attempt = self.attempts;
        self.attempts = attempt.wrapping_add(1);
        if parts.is_empty() {
            return self.clear_unneeded(cx, unknown);
        }
        let (partition, range) = parts[attempt % parts.len()];
        let may_help = |node: &NodeId| {
            *node != own
                && cx.network.peers.is_linked(*node)
                && topology.is_replica_of(partition, *node)
        };
        let helpers: Vec<NodeId> =
            topology.holders(partition).into_iter().filter(may_help).collect();
        if helpers.is_empty() {
            return;
        }
        let helper = helpers[(attempt % parts.len() + attempt / parts.len()) % helpers.len()];
        let damaged = helpers.iter().copied().filter(|it| {
            *it != helper
                && is_damaged(cx, *it, range.first)
                && cx.schema.level() >= SYNC_FAILED_LEVEL
        });
        let shard_of =
            |node| cx.network.peer_shard(node, partition).expect("helpers are connected");
        let mut remaining: Vec<PeerShard> =
            std::iter::once(helper).chain(damaged).map(shard_of).collect();
        let mut announcers = announcers(cx, partition);
        let elsewhere = tracking.seen_by(&announcers, partition, self.found_at).map(Rc::new);
        // Before that version, a damaged replica that has their writes would not be read.
        announcers.retain(|_| cx.schema.level() >= SYNC_FAILED_LEVEL);
        // No helper will ever have the writes that this replica shared only with a force-removed one.
        let has_removed =
            topology.replicas(partition).iter().any(|it| is_replaced(&cx.schema, *it));
        let view = View { shard: &cx.store, wall: cx.wall };
        let is_successor = |it: &NodeId| *it != own && tracking.has_lost(*it, partition, &view);
        let replicas = topology.replicas(partition);
        let successor_count = replicas.iter().copied().filter(is_successor).count();
        let has_intact = replicas
            .iter()
            .any(|it| *it != own && !is_successor(it) && !is_replaced(&cx.schema, *it));
        let may_revert = (has_removed
            || (successor_count > 0 && successor_count + 1 >= majority(replicas.len())))
            && !cx.services.is_loss_accepted()
            && linearizable_groups(&cx.schema).contains(&partition.placement_group(bits));
        let is_forgotten = self.lost.iter().flatten().any(|it| it.overlaps(&range));
        let is_seen_partial = is_forgotten || (has_removed && !may_revert);
        let seen = match is_seen_partial {
            true if may_revert => elsewhere.as_ref().map(|it| {
                let mut all = SeenSet::clone(it);
                all.union(&cx.store.seen(partition));
                Rc::new(all)
            }),
            true => elsewhere.clone(),
            false => Some(cx.store.seen(partition)),
        };
        let Some(seen) = seen else { return };
        tracing::warn!(
            partition = partition.0,
            first = %range.first,
            last = %range.last,
            node = helper.0,
            "rebuilding an unreadable range from another replica"
        );
        let source = remaining.pop().expect("it contains the helper");
        let session = Session::new(partition, range.first, source, cx.now);
        assert!(self.filling.is_none(), "one rebuild runs at a time");
        let elsewhere = elsewhere.filter(|_| !may_revert);
        self.filling = Some(Filling {
            session,
            range,
            remaining,
            seen,
            is_seen_partial,
            elsewhere,
            announcers,
            // A successor is expected to lack writes.
            may_revert: may_revert && !(is_successor(&helper) && has_intact),
            late: late_register(cx, tracking, partition, range.first),
            floor: None,
        });
        self.request_page(cx);
    }

    /// No replica of this node is in `unknown`: clears the damage of adjacent partitions without hints. Tables keep the
    /// records of a partition that has moved away, and their compaction would fail for ever.
    fn clear_unneeded<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        unknown: &[TokenRange],
    ) {
        let (topology, bits) = (&cx.network.topology, cx.map.partition_bits());
        let is_unneeded =
            |it: &PartitionId| cx.store.seen(*it).is_empty() && !cx.store.is_busy(*it);
        let first_run = |range: &TokenRange| {
            let mut all =
                (range.first.partition(bits).0..=range.last.partition(bits).0).map(PartitionId);
            let first = all.find(is_unneeded)?;
            let last = all.take_while(is_unneeded).last().unwrap_or(first);
            Some(TokenRange { first: first.range(bits).first, last: last.range(bits).last })
        };
        if self.clearing.is_some() || topology.is_alone() {
            return;
        }
        let Some(range) = unknown.iter().find_map(first_run) else { return };
        let (shard, id) = (cx.store.clone(), cx.network.next_id());
        self.clearing = Some(id);
        cx.spawn(
            async move { Done::RebuildCleared { id, cleared: shard.clear_unknown(range).await } },
        );
    }

    fn request_page<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let Filling { session, .. } = self.filling.as_mut().expect("a rebuild is in progress");
        match cx.network.peers.is_linked(session.helper.node) {
            true => session.request_next_page(cx, &SeenSet::new(), PAGE_BYTES),
            false => self.end(cx, false),
        }
    }

    /// Continues without a damaged replica that returns no page, if the helper can prove that it has all lost writes.
    fn give_up_replica<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let filling = self.filling.as_mut().expect("a rebuild is in progress");
        if filling.is_seen_partial || !filling.read_next_replica(cx.now) {
            return self.end(cx, false);
        }
        filling.elsewhere = None;
        self.request_page(cx);
    }

    /// Whether a page with this id is expected.
    pub(in crate::replication) fn awaits(&self, id: u64) -> bool {
        self.filling.as_ref().is_some_and(|filling| filling.session.id == id)
    }

    /// A page has arrived.
    pub(in crate::replication) fn take_page<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        PeerRequest { from, id }: PeerRequest,
        message: &PeerMessage<'_>,
        raw: &[u8],
    ) {
        let filling = self.filling.as_mut().expect("the caller has checked `awaits`");
        // A duplicate, or not from the helper.
        if !filling.session.awaits(id, from) {
            return;
        }
        let Some(page) = ReceivedPage::check(cx, from, message, raw) else {
            return self.end(cx, false);
        };
        // A helper that lacks writes cannot show what is missing here.
        let own = cx.store.identity().node;
        let is_covered = filling.seen.iter().all(|(origin, here)| {
            let is_announced = origin == own || filling.announcers.contains(&NodeId(origin.0));
            let (there, elsewhere) = (page.seen.of(origin), filling.elsewhere.as_ref());
            there.covers(here)
                || (is_announced && elsewhere.is_some_and(|it| there.covers(it.of(origin))))
        });
        if !is_covered && filling.remaining.is_empty() {
            // The writes may be on their way to the helper.
            if filling.may_revert {
                let since = *self.withheld_since.get_or_insert(cx.now);
                cx.watched.serving.lacks_rebuild_source |=
                    cx.now.nanos_since(since) >= WITHHELD_NANOS;
            }
            return self.end(cx, false);
        }
        filling.session.merging = true;
        let (range, place) = (filling.range, filling.session.place.clone());
        let late = filling.late;
        cx.spawn_as(TaskOwner::Peer, "rebuild", async move {
            Done::Rebuilt { id, page: page.rebuild(range, place, late).await }
        });
    }

    /// The replica cannot read a page, which may belong to another transfer.
    pub(in crate::replication) fn page_failed<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        PeerRequest { from, id }: PeerRequest,
        damaged_until: Option<Token>,
    ) {
        let Some(filling) = self.filling.as_mut().filter(|it| it.session.awaits(id, from)) else {
            return;
        };
        match damaged_until.filter(|_| !filling.remaining.is_empty()) {
            None => return self.give_up_replica(cx),
            Some(last) if last < filling.range.last => {
                filling.session =
                    Session::new(filling.session.partition, Token(last.0 + 1), from, cx.now);
            }
            Some(_) => _ = filling.read_next_replica(cx.now),
        }
        self.request_page(cx);
    }

    /// A page has been merged.
    pub(crate) fn merged<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        page: Result<MergedPage, Error>,
    ) {
        // The rebuild was given up during the merge.
        let Some(filling) = self.filling.as_mut().filter(|filling| filling.session.id == id) else {
            return;
        };
        let page = match page {
            Ok(page) if page.is_spoiled => return self.end(cx, false),
            Ok(page) => page,
            Err(error) => {
                tracing::warn!(%error, "cannot merge a rebuild page");
                return self.end(cx, false);
            }
        };
        cx.metrics.borrow_mut().counters.refilled_records += page.merged;
        if filling.session.merged(page.merged, page.next) || filling.read_next_replica(cx.now) {
            return self.request_page(cx);
        }
        filling.session.merging = true;
        let (shard, range) = (cx.store.clone(), filling.range);
        cx.spawn(
            async move { Done::RebuildCleared { id, cleared: shard.clear_unknown(range).await } },
        );
    }

    /// The range has been marked as complete.
    pub(crate) fn cleared<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        cleared: Result<(), Error>,
    ) {
        if self.clearing.take_if(|it| *it == id).is_some() && cleared.is_ok() {
            self.next_check = cx.now;
        }
        if self.awaits(id) {
            if let Err(error) = &cleared {
                tracing::warn!(%error, "cannot mark a rebuilt range as complete");
            }
            self.end(cx, cleared.is_ok());
        }
    }

    fn end<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, succeeded: bool) {
        let now = cx.now;
        let filling = self.filling.take().expect("a rebuild is in progress");
        assert!(!succeeded || filling.session.merging, "success follows the last page");
        if let Some(floor) = filling.floor {
            cx.set_floor(floor);
        }
        if succeeded {
            (self.withheld_since, cx.watched.serving.lacks_rebuild_source) = (None, false);
            cx.metrics.borrow_mut().counters.ranges_refilled += 1;
            tracing::info!(
                partition = filling.session.partition.0,
                records = filling.session.records,
                "unreadable range was rebuilt"
            );
            // Ballots that were accepted here and lost stay promised.
            let promised = cx.store.clock_now(cx.wall);
            cx.late.raise(filling.session.partition, promised);
            cx.store.touch_partition(filling.session.partition);
            // The adjacent range follows, so the manifest lists few ranges.
            (self.next_check, self.attempts) = (now, self.attempts.wrapping_sub(1));
        }
    }

    /// The helper is lost. A page that has arrived is still merged.
    pub(in crate::replication) fn helper_lost<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        node: NodeId,
    ) {
        let session = self.filling.as_ref().map(|filling| &filling.session);
        if session.is_some_and(|session| session.helper.node == node && !session.merging) {
            self.end(cx, false);
        }
    }

    /// The shard was reopened or split: the rebuild in progress is obsolete.
    pub(crate) fn forget(&mut self) {
        (self.filling, self.clearing) = (None, None);
    }
}

/// The other replicas whose announcements show what exists elsewhere. A damaged replica, including this one, cannot pass on
/// what only it has, so waiting for that could last for ever.
fn announcers<D: Disk, R: Runtime>(cx: &Context<D, R>, partition: PartitionId) -> Vec<NodeId> {
    let topology = &cx.network.topology;
    let token = partition.range(topology.partition_bits()).first;
    let counts = |node: &NodeId| {
        *node != topology.own() && !is_replaced(&cx.schema, *node) && !is_damaged(cx, *node, token)
    };
    topology.holders(partition).into_iter().filter(counts).collect()
}

/// A repair requires a majority without this replica. An incomplete one may in turn wait for writes that only this one has.
fn late_register<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    partition: PartitionId,
    token: Token,
) -> LateRegister {
    let (topology, is_accepted) = (&cx.network.topology, cx.services.is_loss_accepted());
    let will_vote = |node: &&NodeId| {
        **node != topology.own()
            && !is_replaced(&cx.schema, **node)
            && tracking.has_kept(**node, partition) != Some(false)
            && !(is_accepted && cx.reported_faults(**node, token).contains(Fault::Incomplete))
    };
    let replicas = topology.replicas(partition);
    match replicas.iter().filter(will_vote).count() >= majority(replicas.len()) {
        true => LateRegister::Repair,
        false => LateRegister::Merge,
    }
}

/// Whether the node is connected, and reports damage anywhere in the shard of this token.
fn is_damaged<D: Disk, R: Runtime>(cx: &Context<D, R>, node: NodeId, token: Token) -> bool {
    cx.reported_faults(node, token).contains(Fault::Damaged) && cx.network.peers.is_linked(node)
}

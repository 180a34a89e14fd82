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
//! `sources.rs` has these rules.
//!
//! Invariant: until then reads of the range fail here and are served by other replicas; "absent" is never
//! returned. During a rebuild the partition's purge floor does not advance, so that tombstones of the
//! meantime still cover what an older page brings back.

mod merge;
mod sources;

use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Floor, PeerShard, Tracking};
use annulus_cluster::message::PeerMessage;
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Instant, PartitionId, Token, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_engine::sstable::TableId;

use self::sources::{Incident, Terms, has_linearizable_keys, is_damaged};
use crate::context::answer::PeerRequest;
use crate::context::done::{Done, MergedPage};
use crate::context::{Context, TaskOwner};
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
    terms: Terms,
    /// The damaged blocks in `range` when the attempt began.
    blocks: Vec<(TableId, u64)>,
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
    incident: Incident,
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
            incident: Incident::default(),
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
        self.incident.update(cx, &unknown);
        if unknown.is_empty() {
            (self.withheld_since, cx.watched.serving.lacks_rebuild_source) = (None, false);
        } else {
            self.begin(cx, tracking, &unknown);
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
            return self.clear_unneeded(cx, tracking, unknown);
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
        let Some(terms) = self.incident.terms(cx, tracking, range, helper) else { return };
        tracing::warn!(
            partition = partition.0,
            first = %range.first,
            last = %range.last,
            node = helper.0,
            "rebuilding an unreadable range from another replica"
        );
        let source = remaining.pop().expect("it contains the helper");
        let session = Session::new(partition, range.first, source, cx.now);
        let blocks = cx.store.damaged_blocks(range);
        assert!(self.filling.is_none(), "one rebuild runs at a time");
        self.filling = Some(Filling { session, range, remaining, terms, blocks, floor: None });
        self.request_page(cx);
    }

    /// No replica of this node is in `unknown`: clears the damage of adjacent partitions. Tables keep the records of a
    /// partition that has moved away, and their compaction would fail for ever. So would the delivery of hints.
    fn clear_unneeded<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &Tracking,
        unknown: &[TokenRange],
    ) {
        let (topology, bits) = (&cx.network.topology, cx.map.partition_bits());
        let is_unneeded = |it: &PartitionId| {
            !cx.store.is_busy(*it) && self.incident.may_give_up(cx, tracking, *it)
        };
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
        cx.spawn(async move {
            Done::RebuildCleared { id, cleared: shard.give_up_unknown(range).await }
        });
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
        if !filling.terms.require_all_writes() || !filling.read_next_replica(cx.now) {
            return self.end(cx, false);
        }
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
        let is_helper = filling.remaining.is_empty();
        if is_helper && !filling.terms.are_met_by(&page.seen, cx.network.topology.own()) {
            // The writes may be on their way to the helper.
            if filling.terms.may_revert {
                let since = *self.withheld_since.get_or_insert(cx.now);
                cx.watched.serving.lacks_rebuild_source |=
                    cx.now.nanos_since(since) >= WITHHELD_NANOS;
            }
            return self.end(cx, false);
        }
        filling.session.merging = true;
        let (range, place) = (filling.range, filling.session.place.clone());
        let late = filling.terms.late;
        cx.spawn_as(TaskOwner::Peer, "rebuild", async move {
            let merged = async {
                if !is_helper {
                    page.hide_until_rebuilt(range).await?;
                }
                page.rebuild(range, place, late).await
            };
            Done::Rebuilt { id, page: merged.await }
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
        if damaged_until.is_some()
            && has_linearizable_keys(cx, filling.session.partition)
            && self.incident.also_damaged.insert((from.node, filling.range.first))
        {
            // That changes the terms.
            self.repeat_attempt(cx.now);
            return self.end(cx, false);
        }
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
            Ok(page) if page.is_spoiled => {
                self.incident.has_repair_failed = true;
                return self.end(cx, false);
            }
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
        let (shard, range, blocks) = (cx.store.clone(), filling.range, filling.blocks.clone());
        cx.spawn(async move {
            // The pages may have relied on a block that was found damaged afterwards, or have missed one that a
            // compaction could read.
            let cleared = match shard.damaged_blocks(range) == blocks {
                true => shard.clear_unknown(range).await,
                false => Err(Error::Busy { what: "the damage has changed during the rebuild" }),
            };
            Done::RebuildCleared { id, cleared }
        });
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
            self.repeat_attempt(now);
        }
    }

    /// The next attempt begins at once, with the same choice of a range and a helper.
    fn repeat_attempt(&mut self, now: Instant) {
        (self.next_check, self.attempts) = (now, self.attempts.wrapping_sub(1));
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

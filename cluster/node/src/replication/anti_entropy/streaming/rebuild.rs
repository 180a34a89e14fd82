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
//!
//! Invariant: until then reads of the range fail here and are served by other replicas; "absent" is never
//! returned. During a rebuild the partition's purge floor does not advance, so that tombstones of the
//! meantime still cover what an older page brings back.

use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Floor, Tracking};
use annulus_cluster::message::PeerMessage;
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{
    Dot, Instant, Kind, NamespaceId, PartitionId, Record, RecordRef, Timestamp, Token, TokenRange,
};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{MergedIn, ScanRequest};

use crate::commands::loss::{is_replaced, linearizable_groups};
use crate::context::answer::PeerRequest;
use crate::context::done::{Done, MergedPage};
use crate::context::{Context, TaskOwner};
use crate::health::Fault;
use crate::metadata::namespaces::Mode;
use crate::replication::anti_entropy::streaming::page::ReceivedPage;
use crate::replication::anti_entropy::streaming::session::{
    LatePageAction, Session, StreamPosition,
};
use crate::timeouts::DAMAGE_CHECK_NANOS;

/// Target size of a page, in bytes.
const PAGE_BYTES: u32 = 256 << 10;

/// How often a merge is tried for a register that must be repaired first.
const REGISTER_TRIES_MAX: u32 = 400;

/// A range that is being rebuilt.
#[derive(Debug)]
struct Filling {
    session: Session,
    range: TokenRange,
    /// The writes that the helper must have seen.
    seen: Rc<SeenSet>,
    /// If known, it replaces `seen` for this node's own sequences. Others learn of skipped ones only from its pages.
    elsewhere: Option<Rc<SeenSet>>,
    /// Whether an operator must accept a helper that lacks writes.
    may_revert: bool,
    /// A purge floor to be applied after the rebuild.
    floor: Option<Floor>,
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
            Some(LatePageAction::GiveUp) => return self.end(cx, false),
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
            true => (*lost, cx.watched.serving.lacks_rebuild_source) = (Vec::new(), false),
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
        let helper = cx.network.peer_shard(helper, partition).expect("helpers are connected");
        let elsewhere = seen_elsewhere(cx, tracking, partition, self.found_at).map(Rc::new);
        // No helper will ever have the writes that this replica shared only with a force-removed one.
        let has_removed =
            topology.replicas(partition).iter().any(|it| is_replaced(&cx.schema, *it));
        let may_revert = has_removed
            && !cx.services.is_loss_accepted()
            && linearizable_groups(&cx.schema).contains(&partition.placement_group(bits));
        let is_forgotten = self.lost.iter().flatten().any(|it| it.overlaps(&range));
        let seen = match is_forgotten || (has_removed && !may_revert) {
            true => elsewhere.clone(),
            false => Some(cx.store.seen(partition)),
        };
        let Some(seen) = seen else { return };
        tracing::warn!(
            partition = partition.0,
            first = %range.first,
            last = %range.last,
            node = helper.node.0,
            "rebuilding an unreadable range from another replica"
        );
        let session = Session::new(partition, range.first, helper, cx.now);
        assert!(self.filling.is_none(), "one rebuild runs at a time");
        let elsewhere = elsewhere.filter(|_| !may_revert);
        self.filling = Some(Filling { session, range, seen, elsewhere, may_revert, floor: None });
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
            let elsewhere = filling.elsewhere.as_ref().filter(|_| origin == own);
            page.seen.of(origin).covers(here)
                || elsewhere.is_some_and(|it| page.seen.of(own).covers(it.of(own)))
        });
        if !is_covered {
            cx.watched.serving.lacks_rebuild_source |= filling.may_revert;
            return self.end(cx, false);
        }
        filling.session.merging = true;
        let (range, place) = (filling.range, filling.session.place.clone());
        cx.spawn_as(TaskOwner::Peer, "rebuild", async move {
            Done::Rebuilt { id, page: page.rebuild(range, place).await }
        });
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
        if filling.session.merged(page.merged, page.next) {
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

/// The writes of the other replicas, once all have announced them after the damage was found. A damaged replica, including
/// this one, cannot pass on what only it has, so waiting for that could last for ever.
fn seen_elsewhere<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    partition: PartitionId,
    found_at: Timestamp,
) -> Option<SeenSet> {
    let topology = &cx.network.topology;
    let token = partition.range(topology.partition_bits()).first;
    let counts = |node: &NodeId| {
        let faults = cx.reported_faults(*node, token);
        let is_damaged = faults.contains(Fault::Damaged) && cx.network.peers.is_linked(*node);
        *node != topology.own() && !is_replaced(&cx.schema, *node) && !is_damaged
    };
    let others: Vec<NodeId> = topology.holders(partition).into_iter().filter(counts).collect();
    tracking.seen_by(&others, partition, found_at)
}

type Key = (Token, NamespaceId, Vec<u8>);

fn key_of(record: &RecordRef<'_>) -> Key {
    (record.token, record.namespace, record.key.to_vec())
}

impl<D: Disk, R: Runtime> ReceivedPage<D, R> {
    /// Merges what this replica lacks of the range, and deletes what the helper has deleted. The page begins at `place`.
    async fn rebuild(self, range: TokenRange, place: StreamPosition) -> Result<MergedPage, Error> {
        let (mut ours, shard) = (self.ours(range, &place).await?, &self.shard);
        let is_wanted = |record: &RecordRef<'_>| {
            let own = ours.remove(&key_of(record));
            let mode = self.schema.get(record.namespace).map(|it| it.mode);
            record.kind == Kind::Siblings
                || mode == Some(Mode::Siblings)
                || own.is_none_or(|own| own.as_ref().version() < record.version())
        };
        let mut tries = 0;
        let mut merge = async |record: &RecordRef<'_>, mode| match mode {
            // If a register cannot be repaired, the whole rebuild is tried again.
            _ if tries == REGISTER_TRIES_MAX => Ok(MergedIn::Duplicate),
            Mode::Siblings => shard.merge_state_again(record).await,
            Mode::Lww => shard.merge_again(record, self.runtime.wall()).map(MergedIn::Applied),
            Mode::Linearizable => {
                let found = shard.get_readable(record.token, record.namespace, record.key).await?;
                let merged = self.merge_register(record, found)?;
                tries = if merged.is_some() { 0 } else { tries + 1 };
                merged.ok_or(Error::Busy { what: "a linearizable key is being repaired" })
            }
        };
        let theirs = self.records().filter(|it| range.contains(it.token)).filter(is_wanted);
        let mut merged = self.apply(theirs, &mut merge).await?;
        // The helper does not have the remaining keys.
        let deletes: Vec<Record> =
            ours.values().filter_map(|it| self.without_obsolete(it)).collect();
        let delete = async |record: &RecordRef<'_>, mode| {
            // A tombstone has the version of the value that it replaces, so a register would ignore it.
            merge(record, if record.kind == Kind::Siblings { mode } else { Mode::Lww }).await
        };
        merged += self.apply(deletes.iter().map(Record::as_ref), delete).await?;
        let next = self.next.filter(|(token, ..)| *token <= range.last);
        Ok(MergedPage { merged, is_spoiled: tries == REGISTER_TRIES_MAX, ingest: None, next })
    }

    /// The readable records here of the keys that the page covers.
    async fn ours(
        &self,
        range: TokenRange,
        (first, after): &StreamPosition,
    ) -> Result<BTreeMap<Key, Record>, Error> {
        let end = self.next.as_ref();
        let last = end.map_or(range.last, |(token, ..)| (*token).min(range.last));
        let after = after.as_ref().map(|(namespace, key)| (*namespace, key.as_slice()));
        let range = TokenRange { first: *first, last };
        let mut ours = BTreeMap::new();
        let request = ScanRequest { range, after, namespace: None, newer_than: Timestamp::ZERO };
        self.shard
            .scan_readable(&request, &mut |record| {
                let is_within = end.is_none_or(|(token, namespace, key)| {
                    record.cmp_key(*token, *namespace, key).is_le()
                });
                if is_within && self.schema.get(record.namespace).is_some() {
                    ours.insert(key_of(record), record.to_owned());
                }
                is_within
            })
            .await?;
        Ok(ours)
    }

    /// For a key that the helper does not have: a record that deletes from it all that the helper has seen.
    fn without_obsolete(&self, own: &Record) -> Option<Record> {
        let has_seen = |dot: Dot| self.seen.contains(dot);
        if own.kind == Kind::Siblings {
            let state = KeyState::of_borrowed(own).ok()?;
            if !state.siblings().iter().any(|sibling| has_seen(sibling.dot)) {
                return None;
            }
            let mut nothing = KeyState::new();
            nothing.fill(&self.seen.base());
            let record = nothing.to_record(&own.as_ref());
            return Some(Record { timestamp: own.timestamp, dot: own.dot, ..record });
        }
        // Of two records with the same version the later one wins.
        let is_obsolete = own.kind == Kind::Put && has_seen(own.dot);
        is_obsolete.then(|| Record {
            kind: Kind::Delete,
            expiry_ms: 0,
            value: Vec::new(),
            ..own.clone()
        })
    }
}

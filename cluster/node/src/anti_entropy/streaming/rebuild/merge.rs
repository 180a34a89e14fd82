//! Merges one part of a rebuild: the page of each source, and the own readable records of the same keys.
//!
//! Invariant: nothing is stored if the part has a loss that the schema lacks. A record that may have been read from a
//! damaged block is stored again, because that block will never be read again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::internal::{self as rules, Choice, Copies, Doubt, KeyCopy, Source};
use annulus_cluster::message::PeerMessage;
use annulus_engine::disk::Disk;
use annulus_engine::internal::Holes;
use annulus_engine::log::Lsn;
use annulus_engine::model::causality::{InvalidState, Sibling};
use annulus_engine::model::internal::{Hole, Span};
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{
    Dot, Kind, NamespaceId, PartitionId, Record, RecordRef, Timestamp, Token, TokenRange, Value,
};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{MergedIn, ScanRequest, Shard};
use annulus_engine::sstable::TableId;
use annulus_engine::tables::Ranges;
use annulus_engine::{Error, Result};

use crate::anti_entropy::losses::Recorded;
use crate::anti_entropy::streaming::page::{RECORDS_AT_ONCE, retry_while_busy};
use crate::anti_entropy::streaming::session::{Next, StreamPosition, first_token_after};
use crate::context::Context;
use crate::context::late_records::LateRecords;
use crate::metadata::namespaces::losses::LossCause;
use crate::metadata::namespaces::{Mode, Schema};
use crate::timeouts::BUSY_PAUSE_NANOS;

pub(super) const DAMAGE_CHANGED: Error =
    Error::Busy { what: "the damage has changed during the rebuild" };
/// Most bytes of own records in one part.
const OWN_BYTES_MAX: usize = 1 << 20;
/// How often the repairs of linearizable keys are awaited without any result: about a second.
const IDLE_ROUNDS_MAX: u32 = 50;

type Key = (Token, NamespaceId, Vec<u8>);

/// How the sources were read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Path {
    /// One replica vouches for every write of the hole.
    Short,
    /// All members were read.
    Unfenced { has_linearizable_keys: bool },
    /// The same, after each had refused all ballots that this replica has promised in the range.
    Fenced,
}

/// What an attempt knows about the writes in its hole.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// The own seen-set and holes when the attempt began.
    pub(super) needed: Rc<SeenSet>,
    pub(super) holes: Vec<Hole>,
    /// The dots that are void, or that a readable record contains.
    pub(super) accounted: SeenSet,
    /// Whether that includes the own records of the whole partition.
    pub(super) has_scanned: bool,
    /// Whether the attempt has ended, and its fence with it. A task that is still running then stores nothing more.
    pub(super) is_abandoned: bool,
}

/// A valid page of another member.
#[derive(Debug)]
pub(super) struct SourcePage {
    pub(super) node: NodeId,
    pub(super) is_replica: bool,
    pub(super) has_amnesia: bool,
    pub(super) seen: SeenSet,
    pub(super) holes: Vec<Hole>,
    pub(super) next: Next,
    /// The encoded `SyncPage`, or nothing.
    pub(super) raw: Vec<u8>,
}

/// The result of [`Merge::run`].
#[derive(Debug, Default)]
pub(super) struct Merged {
    /// `None` at the end of the range.
    pub(super) next: Option<StreamPosition>,
    pub(super) stored_count: u64,
    /// Losses that the schema lacks. Nothing was stored.
    pub(super) unrecorded: Vec<(LossCause, Doubt)>,
    /// The part must be read again on [`Path::Fenced`], because a linearizable key could not be stored.
    pub(super) needs_fence: bool,
    /// Whether a newer record of a readable linearizable key was left to catch-up.
    pub(super) has_left_out_records: bool,
}

/// The input of the task that merges one part.
pub(super) struct Merge<D: Disk, R: Runtime> {
    pub(super) shard: Shard<D, R>,
    pub(super) runtime: R,
    pub(super) late: LateRecords,
    pub(super) schema: Rc<Schema>,
    pub(super) topology: Rc<()>,
    pub(super) own: NodeId,
    pub(super) holders: Vec<NodeId>,
    pub(super) is_sole_replica: bool,
    pub(super) has_amnesia: bool,
    /// The range of the attempt, and its damaged blocks.
    pub(super) range: TokenRange,
    pub(super) blocks: Vec<(TableId, u64)>,
    /// The part follows this position, and ends with that key or with the range.
    pub(super) position: StreamPosition,
    pub(super) end: Next,
    pub(super) pages: Vec<SourcePage>,
    pub(super) path: Path,
    pub(super) evidence: Rc<RefCell<Evidence>>,
    pub(super) recorded: Recorded,
    /// Whether an earlier part has a loss that the schema lacks.
    pub(super) only_checks: bool,
}

/// What became of another source's record of a linearizable key.
enum Register {
    Stored(MergedIn),
    /// The own record is readable, and a promise forbids the newer one.
    LeftOut(MergedIn),
    /// The other replicas repair the key first.
    Pending,
}

/// Whether the own seen-set of the partition may lack writes that this node has acknowledged.
pub(super) fn has_amnesia<D: Disk, R: Runtime>(cx: &Context<D, R>, partition: PartitionId) -> bool {
    Holes(&cx.store).has_amnesia(partition.range(cx.map.partition_bits()))
        || (cx.may_lack_data() && !cx.store.is_founded(partition))
}

/// The position after a key, unless the range ends there.
pub(super) fn position_after(
    (token, namespace, key): Key,
    range: TokenRange,
) -> Option<StreamPosition> {
    (first_token_after(token, Some((namespace, &key))) <= range.last)
        .then_some((token, Some((namespace, key))))
}

impl Evidence {
    /// Whether this page alone vouches for every write that the hole may contain.
    pub(super) fn is_covered_by(&self, range: TokenRange, page: &SourcePage) -> bool {
        let own = Source {
            node: NodeId(u32::MAX),
            seen: &self.needed,
            holes: &self.holes,
            ..page.source()
        };
        page.holes.is_empty()
            && rules::doubts(range, &own, &[page.source()], &self.accounted).is_empty()
    }

    /// For a new survey: records that were readable may be damaged by now.
    pub(super) fn forget_records(&mut self, void: Option<Span>) {
        (self.accounted, self.has_scanned) = (SeenSet::new(), false);
        void.inspect(|span| span.add_to(&mut self.accounted));
    }
}

impl SourcePage {
    /// A member that was removed by force has lost whatever it had.
    pub(super) fn of_removed(node: NodeId, is_replica: bool) -> SourcePage {
        let (seen, holes, next, raw) = Default::default();
        SourcePage { node, is_replica, has_amnesia: true, seen, holes, next, raw }
    }

    pub(super) fn records(&self) -> impl Iterator<Item = RecordRef<'_>> {
        let records = match PeerMessage::decode(&self.raw) {
            Ok(PeerMessage::SyncPage { records, .. }) => Some(records),
            _ => None,
        };
        records.into_iter().flat_map(|it| it.iter())
    }

    fn source(&self) -> Source<'_> {
        let SourcePage { node, is_replica, has_amnesia, .. } = *self;
        Source { node, is_replica, has_amnesia, seen: &self.seen, holes: &self.holes }
    }
}

impl<D: Disk, R: Runtime> Merge<D, R> {
    pub(super) async fn run(mut self) -> Result<Merged> {
        let seen = self.shard.seen(self.shard.partition_of(self.range.first));
        let (own_records, own_holes) = self.read_own().await?;
        let last = self.end.as_ref().map_or(self.range.last, |it| it.0);
        let part = TokenRange { first: self.position.0, last };
        let is_replica = self.holders.contains(&self.own);
        let own = Source {
            node: self.own,
            is_replica,
            has_amnesia: self.has_amnesia,
            seen: &seen,
            holes: &own_holes,
        };
        // In a large cluster, most members have nothing to do with the partition.
        let pages = self.pages.iter().filter(|it| {
            it.is_replica || it.has_amnesia || !it.seen.is_empty() || it.records().next().is_some()
        });
        let sources: Vec<Source<'_>> =
            std::iter::once(own).chain(pages.clone().map(SourcePage::source)).collect();
        let mut keys: BTreeMap<(Token, NamespaceId, &[u8]), Copies<'_>> = BTreeMap::new();
        let others = (1..).zip(pages).flat_map(|(at, page)| page.records().map(move |it| (at, it)));
        for (at, record) in own_records.iter().map(|it| (0, it.as_ref())).chain(others) {
            if self.is_in_part(&record) {
                let empty = || {
                    let copies =
                        sources.iter().map(|source| KeyCopy { source, record: None }).collect();
                    Copies { token: record.token, copies }
                };
                let key = (record.token, record.namespace, record.key);
                keys.entry(key).or_insert_with(empty).copies[at].record = Some(record);
            }
        }
        let keys: Vec<Copies<'_>> = keys.into_values().collect();

        let next = self.end.clone().and_then(|end| position_after(end, self.range));
        let mut merged = Merged { next, ..Merged::default() };
        let mut doubts = self.doubts(part, &sources, &keys)?;
        if !doubts.is_empty() && !self.evidence.borrow().has_scanned {
            self.account_for_partition().await?;
            doubts = self.doubts(part, &sources, &keys)?;
        }
        if self.shard.damaged_blocks(self.range) != self.blocks {
            return Err(DAMAGE_CHANGED);
        }
        // Without the fence, a delayed ACCEPT could complete a majority with the lost record.
        merged.needs_fence =
            !doubts.is_empty() && self.path == Path::Unfenced { has_linearizable_keys: true };
        let is_loss = |it: &Doubt| !it.shared_with.is_empty() || self.is_sole_replica;
        let (losses, unshared): (Vec<Doubt>, Vec<Doubt>) = doubts.into_iter().partition(is_loss);
        merged.unrecorded = losses.into_iter().map(|it| (self.cause_of(&it), it)).collect();
        merged.unrecorded.retain(|(cause, it)| !self.recorded.covers(*cause, it.range));
        if merged.needs_fence || !merged.unrecorded.is_empty() || self.only_checks {
            return Ok(merged);
        }
        if !unshared.is_empty() {
            tracing::warn!(
                first = %part.first,
                last = %part.last,
                "an unreadable range may have contained writes that never reached a second disk"
            );
        }
        Holes(&self.shard).evict(part);
        self.store(&keys, &mut merged).await?;
        drop(keys);
        drop(self.topology);
        Ok(merged)
    }

    fn cause_of(&self, loss: &Doubt) -> LossCause {
        let is_involved = |it: &&NodeId| **it == self.own || loss.shared_with.contains(it);
        match self.holders.iter().filter(is_involved).count() {
            _ if self.is_sole_replica => LossCause::DamagedSoleReplica,
            0 | 1 => LossCause::DamagedHints,
            _ => LossCause::DamagedReplicas,
        }
    }

    fn is_in_part(&self, record: &RecordRef<'_>) -> bool {
        let (first, after) = &self.position;
        let compare = |token, namespace, key: &Vec<u8>| record.cmp_key(token, namespace, key);
        (*first..=self.range.last).contains(&record.token)
            && after
                .as_ref()
                .is_none_or(|(namespace, key)| compare(*first, *namespace, key).is_gt())
            && self
                .end
                .as_ref()
                .is_none_or(|(token, namespace, key)| compare(*token, *namespace, key).is_le())
            && self.schema.get(record.namespace).is_some()
    }

    /// The own readable records of the part, and the own holes. Shortens the part if there are too many records.
    async fn read_own(&mut self) -> Result<(Vec<Record>, Vec<Hole>)> {
        let (first, after) = &self.position;
        let range = TokenRange {
            first: *first,
            last: self.end.as_ref().map_or(self.range.last, |it| it.0),
        };
        let after = after.as_ref().map(|(namespace, key)| (*namespace, key.as_slice()));
        let request = ScanRequest { range, after, namespace: None, newer_than: Timestamp::ZERO };
        let (mut records, mut bytes) = (Vec::new(), 0);
        let page = Holes(&self.shard)
            .scan(&request, &mut |record, _| {
                if self.is_in_part(record) {
                    bytes += size_of::<Record>() + record.key.len() + record.value.len();
                    records.push(record.to_owned());
                }
                bytes < OWN_BYTES_MAX
                    && self.end.as_ref().is_none_or(|(token, namespace, key)| {
                        record.cmp_key(*token, *namespace, key).is_lt()
                    })
            })
            .await?;
        if bytes >= OWN_BYTES_MAX {
            self.end = records.last().map(|it| (it.token, it.namespace, it.key.clone()));
        }
        Ok((records, Hole::within(&page.holes, range)))
    }

    /// Most dots without a voucher belong to readable records outside the hole.
    async fn account_for_partition(&self) -> Result<()> {
        let range = self.shard.partition_of(self.range.first).range(self.shard.partition_bits());
        let request =
            ScanRequest { range, after: None, namespace: None, newer_than: Timestamp::ZERO };
        let mut account = |record: &RecordRef<'_>| {
            rules::account_for(&mut self.evidence.borrow_mut().accounted, record);
            true
        };
        self.shard.scan_readable(&request, &mut account).await?;
        self.evidence.borrow_mut().has_scanned = true;
        Ok(())
    }

    fn mode_of(&self, copies: &Copies<'_>) -> Mode {
        let record = copies.records().next().expect("a source has the key");
        match copies.records().any(|it| it.kind == Kind::Siblings) {
            true => Mode::Siblings,
            false => self.schema.get(record.namespace).expect("the key is in the part").mode,
        }
    }

    /// The writes that the rebuild would take from other sources.
    fn taken(&self, copies: &Copies<'_>) -> Result<Vec<(Timestamp, Dot)>> {
        Ok(match (self.mode_of(copies), copies.choose()) {
            (Mode::Siblings, _) => copies
                .other_siblings()
                .map_err(invalid)?
                .siblings()
                .iter()
                .map(Sibling::version)
                .collect(),
            (_, Choice::Take(record)) => vec![record.version()],
            _ => Vec::new(),
        })
    }

    /// Where writes may be missing after the merge. `sources` begins with this shard.
    fn doubts(
        &self,
        part: TokenRange,
        sources: &[Source<'_>],
        keys: &[Copies<'_>],
    ) -> Result<Vec<Doubt>> {
        if self.path == Path::Short {
            return Ok(Vec::new());
        }
        let evidence = self.evidence.borrow();
        let of = |owner: &Source<'_>| rules::doubts(part, owner, sources, &evidence.accounted);
        let mut found = of(&Source { seen: &evidence.needed, ..sources[0] });
        let amnesiacs: BTreeSet<NodeId> =
            sources[1..].iter().filter(|it| it.has_amnesia).map(|it| it.node).collect();
        if self.has_amnesia && !amnesiacs.is_empty() {
            found.push(Doubt { range: part, shared_with: amnesiacs });
        }
        // The hole of another source matters if this shard may have lost the other copy, or takes a record from it.
        let mut taken_at = vec![Ranges::default(); sources.len()];
        for copies in keys {
            let range = TokenRange { first: copies.token, last: copies.token };
            for version in self.taken(copies)? {
                copies.unvouched_holders(version).for_each(|at| taken_at[at].add(range));
            }
            if self.mode_of(copies) == Mode::Siblings {
                let shared_with = copies.unsure_of_siblings(&copies.siblings().map_err(invalid)?);
                found.extend((!shared_with.is_empty()).then_some(Doubt { range, shared_with }));
            }
        }
        for (source, taken_at) in sources.iter().zip(taken_at).skip(1) {
            for mut doubt in
                of(source).into_iter().filter(|it| self.has_amnesia || taken_at.overlaps(&it.range))
            {
                doubt.shared_with.insert(source.node);
                found.push(doubt);
            }
        }
        Ok(found)
    }

    async fn store(&self, keys: &[Copies<'_>], merged: &mut Merged) -> Result<()> {
        let (mut last, mut pending, mut idle_rounds) =
            (Lsn::ZERO, keys.iter().collect::<Vec<_>>(), 0);
        while !pending.is_empty() {
            let count = pending.len();
            for (at, copies) in std::mem::take(&mut pending).into_iter().enumerate() {
                if at % RECORDS_AT_ONCE == RECORDS_AT_ONCE - 1 {
                    self.runtime.yield_now().await;
                }
                if self.evidence.borrow().is_abandoned {
                    return Err(DAMAGE_CHANGED);
                }
                let stored =
                    match retry_while_busy(&self.runtime, async || self.store_key(copies).await)
                        .await?
                    {
                        Register::Stored(stored) => stored,
                        Register::LeftOut(stored) => {
                            merged.has_left_out_records = true;
                            stored
                        }
                        Register::Pending => {
                            pending.push(copies);
                            continue;
                        }
                    };
                if let MergedIn::Applied(lsn) = stored {
                    (last, merged.stored_count) = (last.max(lsn), merged.stored_count + 1);
                }
            }
            idle_rounds = if pending.len() < count { 0 } else { idle_rounds + 1 };
            if idle_rounds == IDLE_ROUNDS_MAX {
                merged.needs_fence = true;
                break;
            }
            if !pending.is_empty() {
                self.runtime
                    .sleep_until(self.runtime.now().after_nanos(4 * BUSY_PAUSE_NANOS))
                    .await;
            }
        }
        self.shard.wait_visible(last).await
    }

    async fn store_key(&self, copies: &Copies<'_>) -> Result<Register> {
        let mode = self.mode_of(copies);
        if self.is_needless_hint(copies)? {
            return Ok(Register::Stored(MergedIn::Duplicate));
        }
        let stored = match (mode, copies.choose()) {
            (Mode::Siblings, _) => {
                let like = copies.records().next().expect("a source has the key");
                let found = copies.siblings().map_err(invalid)?;
                Holes(&self.shard)
                    .restore_siblings(&like, &found, &|it| copies.is_obsolete(it))
                    .await?
            }
            (_, Choice::Absent) => MergedIn::Duplicate,
            (_, Choice::Keep(own)) => self.store_again(&own)?,
            // Of two records with the same version, the later one wins.
            (_, Choice::Delete(own)) => self.append(&RecordRef {
                kind: Kind::Delete,
                expiry_ms: 0,
                value: Value::EMPTY,
                ..own
            })?,
            (Mode::Lww, Choice::Take(record)) => self.append(&record)?,
            (Mode::Linearizable, Choice::Take(record)) => {
                return self.store_register(&record).await;
            }
        };
        Ok(Register::Stored(stored))
    }

    /// Whether this is a fallback replica that has had nothing to do with the key, and all replicas have its writes.
    fn is_needless_hint(&self, copies: &Copies<'_>) -> Result<bool> {
        let [own, others @ ..] = &copies.copies[..] else { unreachable!("this shard is a source") };
        if own.source.is_replica || own.record.is_some() {
            return Ok(false);
        }
        let is_delivered = |(_, dot): &(Timestamp, Dot)| {
            let have_it =
                others.iter().filter(|it| it.source.is_replica && it.source.seen.contains(*dot));
            !own.source.seen.contains(*dot) && have_it.count() == self.holders.len()
        };
        Ok(self.taken(copies)?.iter().all(is_delivered))
    }

    fn append(&self, record: &RecordRef<'_>) -> Result<MergedIn> {
        self.shard.merge_again(record, self.runtime.wall()).map(MergedIn::Applied)
    }

    fn store_again(&self, own: &RecordRef<'_>) -> Result<MergedIn> {
        match self.shard.is_in_damaged_block(own.token) {
            true => self.append(own),
            false => Ok(MergedIn::Duplicate),
        }
    }

    /// Storing a record counts as accepting it, so no proposer with a promise of this replica may have overlooked it.
    /// That holds above the promise, for a record that this replica had accepted before, and behind the fence.
    async fn store_register(&self, record: &RecordRef<'_>) -> Result<Register> {
        let (shard, RecordRef { token, namespace, key, .. }) = (&self.shard, *record);
        let (own, is_latest) = match shard.get(token, namespace, key).await {
            Err(Error::Corrupt { .. }) => (shard.get_readable(token, namespace, key).await?, false),
            own => (own?, true),
        };
        let keep_own =
            || own.as_ref().map_or(Ok(MergedIn::Duplicate), |it| self.store_again(&it.as_ref()));
        // A tombstone with the same version replaces an expired value.
        if own.as_ref().is_some_and(|it| it.as_ref().version() >= record.version()) {
            return keep_own().map(Register::Stored);
        }
        let is_safe = match self.path {
            _ if !self.holders.contains(&self.own) => true,
            Path::Fenced => {
                !self.evidence.borrow().is_abandoned && self.late.keep_unpromised(record)
            }
            // Every own write has a voucher, so the lost record was no newer.
            Path::Short | Path::Unfenced { .. } => !is_latest && shard.has_seen(token, record.dot),
        };
        let wall = self.runtime.wall();
        let stored = match is_safe {
            true => Some(self.late.merge_despite_promises(shard, record, wall)?),
            false => self.late.merge(shard, record, wall)?,
        };
        Ok(match stored {
            Some(lsn) => Register::Stored(MergedIn::Applied(lsn)),
            None if is_latest => Register::LeftOut(keep_own()?),
            None => Register::Pending,
        })
    }
}

fn invalid(error: InvalidState) -> Error {
    Error::Invalid { what: format!("invalid replicated record: {error}") }
}

//! A page of a scan that is checked against other replicas.
//!
//! ```text
//! local page + the other replicas' versions -> keys that differ -> a quorum read of each -> reply
//! ```
//! Invariant: the reply ends at or before the end of every replica's page, and lists keys in scan order. A key
//! is taken from the local page only if each other replica has the same version, or has omitted the key because it has
//! nothing newer (`scan/listing.rs`). Any other key is read again.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::Basis;
use annulus_cluster::coordinator::digest;
use annulus_engine::model::items::Direction;
use annulus_engine::model::{
    Dot, Instant, Kind, NamespaceId, RecordRef, Timestamp, Token, TokenRange, Value, WallMicros,
};
use annulus_net::server_connection::Charge;
use annulus_net::wire::fields::{Level, Version};
use annulus_net::wire::response::{Page, PageMark, PageRef, ReadReply};
use annulus_net::wire::scan::{KEYS_ONLY, READS, Scan, TOMBSTONES};
use annulus_net::wire::status::Status;

use crate::context::done::{Service, ServiceResult};
use crate::context::serving::RequestKind;
use crate::delivery::answer::Origin;
use crate::requests::scan::trailer::Trailer;

/// Most keys of a local page, including deleted ones.
const KEYS_MAX: usize = 16_384;
/// Most bytes of those keys.
const KEY_BYTES_MAX: usize = 4 << 20;
/// Memory of a page without records, and of the comparison of one key apart from the key itself, in bytes.
const PAGE_BYTES_MIN: usize = 8 << 10;
const COMPARED_KEY_BYTES: usize = 256;

/// Where the next page begins: after this key, or at the token if the key is empty.
pub(crate) type Position = (Token, Vec<u8>);

/// A client's request for a page.
#[derive(Debug)]
pub(crate) struct PageRequest {
    pub(crate) origin: Origin,
    pub(crate) deadline: Instant,
    pub(crate) namespace: NamespaceId,
    pub(crate) count_max: u32,
    pub(crate) bytes_max: u32,
    pub(crate) flags: u16,
    pub(crate) range: TokenRange,
    pub(crate) after: Vec<u8>,
    /// How often the request was forwarded.
    pub(crate) hops: u8,
    /// Replicas that have failed to reply for this page.
    pub(crate) failed: Vec<NodeId>,
    /// How often a replica was late.
    pub(crate) late_attempts: u8,
    /// Until when the page is tried again although it lacks a quorum. Set when it first lacks one.
    pub(crate) retry_until: Option<Instant>,
    /// Replicas that run an earlier release.
    pub(crate) older: Vec<NodeId>,
    /// The memory of the page; none until its first attempt begins.
    pub(crate) memory: Charge,
    /// When it began to wait for that memory, until its read begins.
    pub(crate) waiting_since: Option<Instant>,
    /// During the local read, `Context::waiting` keeps the origin under this ID, and answers it at the deadline.
    pub(crate) task: Option<u64>,
    /// Whether another replica has requested the page as a listing.
    pub(crate) is_listing: bool,
    /// Set if the other replicas are to reply with listings.
    pub(crate) basis: Option<PageBasis>,
}

/// The state of the coordinator before it read its own page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageBasis {
    /// `None` if the listings must be complete.
    pub(crate) basis: Option<Basis>,
    /// The topology generation and the partition bits.
    pub(crate) placement: (u32, u32),
}

/// The reply of another replica.
pub(crate) struct PeerPage<'a> {
    peer: NodeId,
    pub(crate) page: PageRef<'a>,
    omits_seen: bool,
    pub(crate) clock: Option<WallMicros>,
}

impl<'a> PeerPage<'a> {
    pub(crate) fn decode(peer: NodeId, body: &'a [u8], request: &PageRequest) -> Option<Self> {
        let (body, Trailer { omits_seen, clock }) = match request.basis {
            None => (body, Trailer::default()),
            Some(sent) => {
                Trailer::split(body).filter(|it| sent.basis.is_some() || !it.1.omits_seen)?
            }
        };
        let page = PageRef::decode(body, request.namespace).ok()?;
        Some(PeerPage { peer, page, omits_seen, clock })
    }
}

impl PageRequest {
    pub(crate) fn new(origin: Origin, deadline: Instant, scan: &Scan<'_>) -> PageRequest {
        let Scan { namespace, count_max, bytes_max, flags, range, after } = *scan;
        PageRequest {
            origin,
            deadline,
            namespace,
            count_max,
            bytes_max,
            flags,
            range,
            after: after.to_vec(),
            hops: 0,
            failed: Vec::new(),
            retry_until: None,
            late_attempts: 0,
            older: Vec::new(),
            memory: Charge::default(),
            waiting_since: None,
            task: None,
            is_listing: false,
            basis: None,
        }
    }

    pub(crate) fn scan(&self) -> Scan<'_> {
        let PageRequest { namespace, count_max, bytes_max, flags, range, .. } = *self;
        Scan { namespace, count_max, bytes_max, flags, range, after: &self.after }
    }

    /// Whether this is how another replica requests its part of a quorum.
    pub(crate) fn is_part_of_quorum(&self) -> bool {
        RequestKind::of_scan(&self.origin, self.flags) == RequestKind::ReplicaPage
    }

    /// The memory to reserve before the page is read, in bytes. `size_max` is the server's limit for a page.
    pub(crate) fn expected_memory(&self, size_max: u32) -> usize {
        let record_size = if self.flags & KEYS_ONLY == 0 { 1024 } else { 128 };
        let limits = [self.bytes_max, self.count_max.saturating_mul(record_size)];
        let size = limits.into_iter().filter(|it| *it > 0).fold(size_max, u32::min);
        PAGE_BYTES_MIN + 2 * size as usize
    }

    /// The requested consistency level. Only a range read can name one.
    pub(crate) fn level(&self) -> Level {
        self.scan().selection().map_or(Level::Default, |selection| selection.level)
    }
}

/// The other replicas that are compared for a page.
#[derive(Debug)]
pub(crate) struct Quorum {
    pub(crate) peers: Vec<NodeId>,
    /// The last token up to which they and this node are a read quorum.
    pub(crate) last: Token,
    /// Whether each of them could be replaced by another healthy replica.
    pub(crate) has_spare: bool,
    /// For a linearizable range read, the topology generation that selected them.
    pub(crate) generation: Option<u32>,
}

impl Quorum {
    /// The local replica is enough, up to this token.
    pub(crate) fn local(last: Token) -> Quorum {
        Quorum { peers: Vec::new(), last, has_spare: false, generation: None }
    }
}

/// What another replica's record must share with the local one, or else the key is read again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Agreement {
    Version,
    /// The stored expiry of a linearizable value has the version of that value.
    VersionAndKind,
    /// Only a get can decide whether this linearizable value has expired.
    Never,
}

/// What is compared of one replica's record.
#[derive(Clone, Copy, Debug)]
struct Summary {
    /// `None` if the record is invalid; it then differs from every other.
    digest: Option<u64>,
    version: Version,
    is_deleted: bool,
    expiry_ms: u64,
    agreement: Agreement,
}

impl Summary {
    fn of(record: &RecordRef<'_>) -> Summary {
        Summary {
            digest: digest(record).ok(),
            version: Version { timestamp: record.timestamp, dot: record.dot },
            is_deleted: record.kind == Kind::Delete,
            expiry_ms: record.expiry_ms,
            agreement: Agreement::Version,
        }
    }

    fn agrees(&self, other: &Summary) -> bool {
        self.digest.is_some()
            && self.digest == other.digest
            && match self.agreement {
                Agreement::Version => true,
                Agreement::VersionAndKind => self.is_deleted == other.is_deleted,
                Agreement::Never => false,
            }
    }
}

/// The local replica's page.
#[derive(Debug)]
pub(crate) struct LocalPage {
    /// As the client gets it if no replica differs.
    pub(crate) page: Page,
    /// Where the local replica continues; `None` at the end of the scan.
    pub(crate) next: Option<Position>,
    /// Every key that was read, including deleted ones, and its part of `page`.
    keys: Vec<(Position, Summary, Range<PageMark>)>,
    key_bytes: usize,
    /// Whether it is a listing without the records that its reader has seen.
    pub(crate) omits_seen: bool,
}

impl LocalPage {
    pub(crate) fn new(page: Page) -> LocalPage {
        LocalPage { page, next: None, keys: Vec::new(), key_bytes: 0, omits_seen: false }
    }

    /// Lists a record for the comparison. `start` is the end of the page before the record was added to it.
    pub(crate) fn list(&mut self, record: &RecordRef<'_>, start: PageMark, agreement: Agreement) {
        let position = (record.token, record.key.to_vec());
        self.keys.push((
            position,
            Summary { agreement, ..Summary::of(record) },
            start..self.page.mark(),
        ));
        self.key_bytes += record.key.len();
    }

    pub(crate) fn is_full(&self) -> bool {
        self.page.is_full() || self.keys.len() >= KEYS_MAX || self.key_bytes >= KEY_BYTES_MAX
    }

    /// Bytes that the page needs until its reply is complete, which is a second copy of it.
    pub(crate) fn memory(&self) -> usize {
        PAGE_BYTES_MIN
            + 2 * (self.page.size() + self.key_bytes)
            + self.keys.len() * COMPARED_KEY_BYTES
    }

    /// Number of listed keys.
    pub(crate) fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Compares the page with those of other replicas. `has_same` returns whether a replica that has omitted a
    /// linearizable key has the record with this dot, and not an older one.
    pub(crate) fn compare(
        &self,
        others: &[PeerPage<'_>],
        direction: Direction,
        has_same: impl Fn(NodeId, Token, Dot) -> bool,
    ) -> Comparison {
        let ends = others.iter().filter_map(|it| it.page.next);
        let ends = ends.map(|(token, key)| (token, key.to_vec())).chain(self.next.clone());
        let end = ends.min_by(|a, b| scan_order(a, b, direction));
        let local =
            self.keys.iter().map(|(_, summary, part)| Copies::new(*summary, Some(part.clone())));
        let (mut local, mut remote) = (Vec::from_iter(local), BTreeMap::<Position, Copies>::new());
        let mut unconfirmed = 0;
        for PeerPage { peer, page, omits_seen, .. } in others {
            let mut is_omitted = vec![*omits_seen; local.len()];
            for record in &page.records {
                let (position, summary) =
                    ((record.token, record.key.to_vec()), Summary::of(record));
                if let Ok(at) =
                    self.keys.binary_search_by(|it| scan_order(&it.0, &position, direction))
                {
                    local[at].add(summary);
                    is_omitted[at] = false;
                } else {
                    remote
                        .entry(position)
                        .and_modify(|copies| copies.add(summary))
                        .or_insert_with(|| Copies::new(summary, None));
                }
            }
            for (at, (position, own, _)) in self.keys.iter().enumerate() {
                if !is_omitted[at] || !is_within(position, end.as_ref(), direction) {
                    continue;
                }
                if own.agreement == Agreement::Version
                    || has_same(*peer, position.0, own.version.dot)
                {
                    local[at].add(*own);
                } else {
                    local[at].is_deleted_everywhere = false;
                    unconfirmed += 1;
                }
            }
        }
        Comparison { local, remote, replica_count: others.len() + 1, end, unconfirmed }
    }
}

/// The result of [`LocalPage::compare`].
pub(crate) struct Comparison {
    /// The keys of the local page in their order, and those that only other replicas have.
    local: Vec<Copies>,
    remote: BTreeMap<Position, Copies>,
    replica_count: usize,
    /// Where the shortest of the replicas' pages ends.
    end: Option<Position>,
    /// Keys that must be read again only because a replica has omitted them.
    pub(crate) unconfirmed: usize,
}

impl Comparison {
    /// Makes the reply read every key, because the agreement of these replicas does not show that a record is chosen.
    pub(crate) fn doubt_all(&mut self) {
        self.local.iter_mut().chain(self.remote.values_mut()).for_each(|copies| copies.equal = 0);
    }

    /// Takes the local record of every key. Only a test of the checkers does that.
    pub(crate) fn trust_local(&mut self) {
        self.local.iter_mut().for_each(|copies| copies.equal = self.replica_count);
        self.remote.clear();
    }

    /// Makes the reply read the linearizable keys whose delete some replica lacks, unless it may have purged the delete.
    /// Such a delete may never be chosen, and a replica outside the quorum may still have the value.
    pub(crate) fn doubt_partial_deletes(
        &mut self,
        page: &LocalPage,
        purge_floor: impl Fn(Token) -> Timestamp,
    ) {
        let local = page.keys.iter().map(|it| &it.0).zip(&mut self.local);
        for ((token, _), copies) in local.chain(&mut self.remote) {
            if copies.is_deleted_everywhere && copies.equal < self.replica_count {
                copies.is_deleted_everywhere = copies.newest.timestamp <= purge_floor(*token);
            }
        }
    }

    /// Makes the reply read the linearizable values that have expired by the `clock` of another replica, and not before
    /// the own `horizon`.
    pub(crate) fn doubt_expired(&mut self, horizon: WallMicros, clock: WallMicros) {
        let times_ms = horizon.as_millis() + 1..=clock.as_millis();
        for copies in self.local.iter_mut().filter(|it| times_ms.contains(&it.first.expiry_ms)) {
            copies.equal = 0;
        }
    }
}

/// A key of the reply.
#[derive(Debug)]
struct Item {
    position: Position,
    source: Source,
}

#[derive(Debug)]
enum Source {
    /// This part of the local page.
    Local(Range<PageMark>),
    /// A quorum read. The version is the greatest that a replica has reported.
    Read(Version),
}

/// All replicas' records of one key.
struct Copies {
    local: Option<Range<PageMark>>,
    first: Summary,
    newest: Version,
    /// Number of replicas that agree with `first`.
    equal: usize,
    is_deleted_everywhere: bool,
}

impl Copies {
    fn new(first: Summary, local: Option<Range<PageMark>>) -> Copies {
        let equal = usize::from(first.agrees(&first));
        let is_deleted_everywhere = first.is_deleted;
        Copies { local, first, newest: first.version, equal, is_deleted_everywhere }
    }

    fn add(&mut self, other: Summary) {
        self.equal += usize::from(self.first.agrees(&other));
        // Of two different linearizable deletes, neither may be chosen.
        self.is_deleted_everywhere &= other.is_deleted
            && (self.first.agreement == Agreement::Version || self.first.digest == other.digest);
        if (other.version.timestamp, other.version.dot) > (self.newest.timestamp, self.newest.dot) {
            self.newest = other.version;
        }
    }
}

/// The reply, while the keys on which the replicas differ are read.
#[derive(Debug)]
pub(crate) struct QuorumPage {
    local: Page,
    reply: Page,
    /// The keys that are not in `reply` yet.
    items: VecDeque<Item>,
    /// The last key that was taken from `items`.
    last: Option<Position>,
    /// Where the shortest of the replicas' pages ends.
    end: Option<Position>,
    flags: u16,
    namespace: NamespaceId,
    direction: Direction,
}

/// Orders two positions as a scan in this direction passes them.
fn scan_order(a: &Position, b: &Position, direction: Direction) -> Ordering {
    if direction == Direction::Reverse { b.cmp(a) } else { a.cmp(b) }
}

fn is_within(position: &Position, end: Option<&Position>, direction: Direction) -> bool {
    end.is_none_or(|end| scan_order(position, end, direction).is_le())
}

impl QuorumPage {
    /// `reply` must be empty.
    pub(crate) fn new(
        request: &PageRequest,
        local: LocalPage,
        compared: Comparison,
        reply: Page,
    ) -> QuorumPage {
        let Comparison { local: copies, remote, replica_count, end, .. } = compared;
        let (direction, shows_deleted) =
            (request.scan().direction(), request.flags & TOMBSTONES != 0);
        let keys = local.keys.into_iter().map(|it| it.0).zip(copies).chain(remote);
        let mut items: VecDeque<Item> = keys
            .filter(|(position, _)| is_within(position, end.as_ref(), direction))
            .filter(|(_, copies)| shows_deleted || !copies.is_deleted_everywhere)
            .map(|(position, copies)| match copies.local {
                Some(part) if copies.equal == replica_count => {
                    Item { position, source: Source::Local(part) }
                }
                _ => Item { position, source: Source::Read(copies.newest) },
            })
            .collect();
        items.make_contiguous().sort_by(|a, b| scan_order(&a.position, &b.position, direction));
        let (flags, namespace) = (request.flags, request.namespace);
        QuorumPage { local: local.page, reply, items, last: None, end, flags, namespace, direction }
    }

    /// Adds keys to the reply up to the next one that must be read. Returns the keys that must be read, in order;
    /// none if the reply is complete.
    pub(crate) fn advance(&mut self) -> impl Iterator<Item = &Position> {
        while !self.reply.is_full()
            && let Some(Item { source: Source::Local(part), .. }) = self.items.front()
        {
            self.reply.extend_from(&self.local, part.clone());
            self.last = self.items.pop_front().map(|item| item.position);
        }
        let remaining = if self.reply.is_full() { 0 } else { self.items.len() };
        let items = self.items.iter().take(remaining);
        items.filter(|item| matches!(item.source, Source::Read(_))).map(|item| &item.position)
    }

    /// Adds the result of the read of the first key that [`QuorumPage::advance`] returns, unless the reply is full.
    pub(crate) fn add_read(&mut self, read: &ReadReply<'_>) {
        if self.advance().next().is_none() {
            return;
        }
        let Some(Item { position, source: Source::Read(newest) }) = self.items.pop_front() else {
            unreachable!("`advance` stops at a key that must be read");
        };
        let record = |kind, version: Version, expiry_ms, value| RecordRef {
            token: position.0,
            namespace: self.namespace,
            incarnation: 0,
            kind,
            dot: version.dot,
            timestamp: version.timestamp,
            expiry_ms,
            key: &position.1,
            value,
        };
        let mut values =
            read.values.iter().map(|it| record(Kind::Put, it.version, it.expiry_ms, it.value));
        if self.flags & READS != 0 {
            if let Some(first) = values.next() {
                self.reply.push_read(&first, &read.values, read.facts.context);
            }
        } else if read.values.is_empty() && self.flags & TOMBSTONES != 0 {
            self.reply.push(&record(Kind::Delete, newest, 0, Value::EMPTY));
        } else {
            values.for_each(|value| self.reply.push(&value));
        }
        debug_assert!(
            self.last
                .as_ref()
                .is_none_or(|last| scan_order(last, &position, self.direction).is_lt()),
            "keys are added in scan order"
        );
        debug_assert!(
            is_within(&position, self.end.as_ref(), self.direction),
            "the reply ends within every replica's page"
        );
        self.last = Some(position);
    }

    /// The reply and where the next page begins. At least one key must have been added if any is left.
    pub(crate) fn finish(self) -> (Page, Option<Position>) {
        if self.items.is_empty() {
            return (self.reply, self.end);
        }
        assert!(self.last.is_some(), "a page that ends early has made progress");
        (self.reply, self.last)
    }
}

/// The reply of another node or of a read: status and body.
pub(crate) type RawReply = (Status, Vec<u8>);

/// What a page has waited for.
#[derive(Debug)]
pub(crate) enum PageStep {
    /// The wait for memory has ended; `None` if the deadline passed first.
    Reserved(Option<Charge>),
    /// The pause after an attempt without a quorum has ended.
    Paused,
    /// A replica has not replied within this time, and another one can take its place.
    PeerLate { peer: NodeId, nanos: u64 },
    /// The local replica was read.
    LocalRead { local: annulus_engine::Result<LocalPage>, quorum: Quorum, began: Instant },
    /// The other replicas have replied for the tokens of the quorum; `None` if the request could not be sent.
    PeersReplied {
        local: LocalPage,
        quorum: Quorum,
        local_nanos: u64,
        replies: Vec<(NodeId, Option<RawReply>)>,
    },
    /// Some of the keys that differ were read. No further read begins after `until`.
    KeysRead { page: QuorumPage, replies: Vec<Option<RawReply>>, until: Instant },
}

/// The result of a task of a scan.
pub(crate) struct ScanResult(pub(crate) PageRequest, pub(crate) PageStep);

impl ServiceResult for ScanResult {
    const SERVICE: Service = Service::Scan;
}

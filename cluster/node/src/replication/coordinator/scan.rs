//! Scans: one page of one shard's part of a range.
//!
//! Invariant: a page ends at the shard's border, and where this node is no replica of the next partition;
//! `next` then leads on, so clients need no knowledge of borders. Only the part of the range that can hold
//! records of the namespace is scanned. Each token is read from a replica, never from a fallback replica, and
//! [`quorum`] checks the page against other replicas.

pub(crate) mod quorum;

use annulus_cluster::coordinator::Health;
use annulus_cluster::linearizable::Head;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::{ContextSecret, KeyState};
use annulus_engine::model::{
    Instant, Kind, NamespaceId, PartitionId, RecordRef, Timestamp, Token, TokenRange, WallMicros,
};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{ScanRequest, Shard};
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::response::Page;
use annulus_net::wire::scan::{KEYS_ONLY, READS, Scan, TOMBSTONES};
use annulus_net::wire::status::Status;

use crate::commands::error::AdminError;
use crate::context::admission::WaitStage;
use crate::context::answer::Origin;
use crate::context::done::Done;
use crate::context::quorum_page::{LocalPage, PageRequest, PageStep, Quorum};
use crate::context::reply::{ReadKey, context_of, with_values};
use crate::context::truncation::HeldRequest;
use crate::context::{Context, TASKS_MAX};
use crate::metadata::namespaces::Mode;
use crate::replication::coordinator::forward::Forwards;
use crate::replication::truncation::hold;
use crate::replication::with_client_record;

/// A key whose siblings have more bytes begins a new page, so that the page fits into a message between nodes.
const SIBLINGS_LARGE: usize = 1 << 20;

pub(crate) fn route_scan<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    health: &Health,
    forwards: &mut Forwards,
    origin: Origin,
    deadline: Instant,
    scan: &Scan<'_>,
) {
    let placement_group = scan.namespace.placement_group().range();
    let Some(range) = scan.range.intersection(&placement_group) else {
        let local = Ok(LocalPage::new(page_of(cx, scan)));
        let step =
            PageStep::LocalRead { local, quorum: Quorum::local(scan.range.last), began: cx.now };
        let done = Done::Scan(Box::new((PageRequest::new(origin, deadline, scan), step)));
        return cx.spawn(std::future::ready(done));
    };
    // A start key applies only to the token that it was given for.
    let after = if range.first == scan.range.first { scan.after } else { &[] };
    let scan = &Scan { range, after, namespace: cx.schema.current_id(scan.namespace), ..*scan };
    let shard = cx.map.shard_of(range.first);
    if shard == cx.map.own() || cx.schema.get(scan.namespace).is_none() {
        return start_scan(cx, health, forwards, origin, deadline, 0, scan);
    }
    let mut body = Vec::with_capacity(scan.size());
    scan.encode(&mut body);
    // Refused only when thousands are in progress; the deadline then ends it.
    if let Err(origin) = cx.forward(shard, Opcode::Scan, body.into(), deadline, origin) {
        cx.tasks.push(Box::pin(std::future::ready(Done::Admin {
            origin,
            reply: Err(AdminError::ShardOverloaded),
        })));
    }
}

/// Reads a page of this shard's tokens: here, or from a replica of the first one. `hops`: forwards so far.
pub(crate) fn start_scan<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    health: &Health,
    forwards: &mut Forwards,
    origin: Origin,
    deadline: Instant,
    hops: u8,
    scan: &Scan<'_>,
) {
    let namespace = cx.schema.current_id(scan.namespace);
    let is_forwarded = matches!(origin, Origin::Shard { .. } | Origin::Forward { .. });
    if cx.holds_requests_for(namespace) || (is_forwarded && cx.schema.is_future(namespace)) {
        let mut body = Vec::with_capacity(scan.size());
        scan.encode(&mut body);
        let (opcode, body) = (Opcode::Scan, body.into());
        return hold(
            cx,
            HeldRequest { origin, deadline, hops, namespace, awaits_new_id: false, opcode, body },
        );
    }
    read_page(cx, health, forwards, origin, deadline, hops, &Scan { namespace, ..*scan });
}

/// The same, once the scan has the ID under which it begins.
pub(in crate::replication) fn read_page<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    health: &Health,
    forwards: &mut Forwards,
    origin: Origin,
    deadline: Instant,
    hops: u8,
    scan: &Scan<'_>,
) {
    if held_of(cx, scan.namespace, scan.range).is_none() {
        return forwards.scan_elsewhere(cx, health, origin, deadline, hops, scan);
    }
    cx.metrics.borrow_mut().counters.scans += 1;
    read_local_page(cx, health, forwards, PageRequest::new(origin, deadline, scan));
}

/// Chooses the other replicas of a page and reads the local one. Called again if one of them fails.
fn read_local_page<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    health: &Health,
    forwards: &mut Forwards,
    request: PageRequest,
) {
    let (deadline, namespace) = (request.deadline, request.namespace);
    let chosen = match (cx.namespace(namespace), held_of(cx, namespace, request.range)) {
        _ if deadline <= cx.now => Err((Status::EXPIRED, "the deadline had passed")),
        _ if cx.tasks.len() >= TASKS_MAX || cx.would_miss_deadline(WaitStage::Read, deadline) => {
            Err((Status::BUSY, "overloaded: the request would miss its deadline"))
        }
        (Err(_), _) => Err((Status::NO_NAMESPACE, "no namespace has this ID")),
        (_, None) => Err((Status::UNAVAILABLE, "the partition has moved to other nodes; retry")),
        (Ok(settings), Some(held)) => quorum::choose(cx, health, &request, settings, held)
            .map(|quorum| (quorum, settings.mode == Mode::Linearizable))
            .ok_or((Status::UNAVAILABLE, quorum::NO_QUORUM)),
    };
    let (quorum, is_register) = match chosen {
        Ok(chosen) => chosen,
        Err((status, message)) => return forwards.refuse_later(request.origin, status, message),
    };
    let last = quorum.last;
    debug_assert!(last <= request.range.last, "a page ends within the requested range");
    let format = PageFormat { flags: request.flags, is_register, secret: cx.secret, wall: cx.wall };
    let mut local = LocalPage::new(page_of(cx, &request.scan()));
    let (shard, began) = (cx.store.clone(), cx.now);
    cx.spawn(async move {
        let range = TokenRange { first: request.range.first, last };
        let after = (!request.after.is_empty()).then_some((namespace, request.after.as_slice()));
        let scan =
            ScanRequest { range, after, namespace: Some(namespace), newer_than: Timestamp::ZERO };
        let (mut previous, mut deferred) = (None, None);
        let next = shard
            .scan(&scan, &mut |record| {
                let is_large = record.kind == Kind::Siblings && record.value.len() > SIBLINGS_LARGE;
                if previous.replace(record.token).is_some_and(|it| is_large && it < record.token) {
                    deferred = Some(record.token);
                    return false;
                }
                let start = local.page.mark();
                format.push(&mut local.page, &shard, record);
                match is_register {
                    _ if quorum.peers.is_empty() => {}
                    true => with_client_record(record, |record| local.list(record, start)),
                    false => local.list(record, start),
                }
                !local.is_full()
            })
            .await;
        let beyond = (last < request.range.last).then(|| (Token(last.0 + 1), Vec::new()));
        let local = next.map(|next| {
            local.next = deferred.map(|token| (token, Vec::new())).or(next).or(beyond);
            local
        });
        Done::Scan(Box::new((request, PageStep::LocalRead { local, quorum, began })))
    });
}

/// How stored records appear on a page.
struct PageFormat {
    /// The flags of the scan.
    flags: u16,
    is_register: bool,
    secret: ContextSecret,
    wall: WallMicros,
}

impl PageFormat {
    /// Adds what the client sees of a record, which may be nothing.
    fn push<D: Disk, R: Runtime>(
        &self,
        page: &mut Page,
        shard: &Shard<D, R>,
        record: &RecordRef<'_>,
    ) {
        let PageFormat { flags, is_register, secret, wall } = *self;
        let shows_all = flags & TOMBSTONES != 0;
        let mut push = |record: &RecordRef<'_>| {
            if flags & READS != 0 {
                let flags = OperationFlags::default()
                    .with_if(flags & KEYS_ONLY != 0, OperationFlags::VERSION_ONLY);
                let key =
                    ReadKey { secret, namespace: record.namespace, token: record.token, flags };
                push_read(page, shard, key, record, wall);
            } else if record.kind == Kind::Siblings && !shows_all {
                push_siblings(page, record, wall);
            } else if shows_all || record.is_live(wall) {
                page.push(record);
            }
        };
        if !is_register {
            push(record);
        } else if shows_all || Head::of(record).is_live(wall) {
            with_client_record(record, push);
        }
    }
}

/// The last token up to which this shard is a replica without interruption, from the first token of the range
/// on; `None` if it is no replica of the first.
fn held_of<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    namespace: NamespaceId,
    range: TokenRange,
) -> Option<Token> {
    let last = cx.map.last_token_of_shard(range.first).min(range.last);
    // An unknown namespace has no records: the error is returned here.
    if cx.namespace(namespace).is_err() {
        return Some(last);
    }
    let (topology, bits) = (&cx.network.topology, cx.map.partition_bits());
    let partitions = range.first.partition(bits).0..=last.partition(bits).0;
    let held = partitions.map(PartitionId).take_while(|it| topology.is_replica(*it));
    held.last().map(|held| held.range(bits).last.min(last))
}

fn page_of<D: Disk, R: Runtime>(cx: &Context<D, R>, scan: &Scan<'_>) -> Page {
    let size_max = cx.server_info.welcome.limits.message_size_max;
    Page::new(scan, size_max / 64, size_max)
}

/// A key with its live values, if it has any, and the context of a reader who sees them.
fn push_read<D: Disk, R: Runtime>(
    page: &mut Page,
    shard: &Shard<D, R>,
    key: ReadKey,
    record: &RecordRef<'_>,
    wall: WallMicros,
) {
    let context = |state: &KeyState<'_>| context_of(state, &shard.base(key.token));
    with_values(key, Some(record), wall, context, |found| match found {
        Ok(([], _)) => {}
        Ok((values, context)) => page.push_read(record, values, context),
        Err(_) => log_skipped(record),
    });
}

fn log_skipped(record: &RecordRef<'_>) {
    tracing::error!(namespace = record.namespace.0, token = %record.token, "scan skipped a key whose siblings cannot be decoded; please report this bug");
}

/// A scan returns each live sibling as a record of its own, so that a copy made from it is complete.
fn push_siblings(page: &mut Page, record: &RecordRef<'_>, wall: WallMicros) {
    let Ok(state) = KeyState::of_record(record) else { return log_skipped(record) };
    for sibling in state.live(wall) {
        page.push(&RecordRef {
            kind: Kind::Put,
            dot: sibling.dot,
            timestamp: sibling.timestamp,
            expiry_ms: sibling.expiry_ms,
            value: sibling.value,
            ..*record
        });
    }
}

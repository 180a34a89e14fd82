//! Scans: one page of one shard's part of a range.
//!
//! Invariant: a page ends at the shard's border, and where this node is no replica of the next partition;
//! `next` then leads on, so clients need no knowledge of borders. Only the part of the range that can hold
//! records of the namespace is scanned. Each token is read from a replica, never from a fallback replica.

use annulus_cluster::coordinator::Health;
use annulus_cluster::linearizable::Head;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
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

use crate::context::admission::Place;
use crate::context::answer::Origin;
use crate::context::done::Done;
use crate::context::reply::{ReadKey, context_of, sign, with_values};
use crate::context::truncation::HeldRequest;
use crate::context::{Context, TASKS_MAX};
use crate::metadata::namespaces::Mode;
use crate::replication::coordinator::forward::Forwards;
use crate::replication::truncation::hold;
use crate::replication::with_client_record;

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
        let page = page_of(cx, scan);
        let done = Done::Scan { origin, page, next: Ok(None), began: cx.now };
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
            reply: Err((Status::BUSY, "the key's shard is overloaded".to_owned())),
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
    let Some(held) = held_of(cx, scan.namespace, scan.range) else {
        return forwards.scan_elsewhere(cx, health, origin, deadline, hops, scan);
    };
    let refusal = match () {
        () if deadline <= cx.now => Some((Status::EXPIRED, "the deadline had passed")),
        () if cx.tasks.len() >= TASKS_MAX || cx.is_in_vain(Place::Read, deadline) => {
            Some((Status::BUSY, "too much waits to come to it before its deadline"))
        }
        () => None,
    };
    if let Some((status, what)) = refusal {
        let reply = Err((status, what.to_owned()));
        return cx.spawn(std::future::ready(Done::Admin { origin, reply }));
    }
    let began = cx.now;
    let mut page = page_of(cx, scan);
    let range = TokenRange { first: scan.range.first, last: held };
    let beyond = (range.last < scan.range.last).then_some(Token(range.last.0.wrapping_add(1)));
    let (shard, wall) = (cx.store.clone(), cx.wall);
    let (namespace, after) = (scan.namespace, scan.after.to_vec());
    let (all, is_read) = (scan.flags & TOMBSTONES != 0, scan.flags & READS != 0);
    let keys_only = scan.flags & KEYS_ONLY != 0;
    let secret = cx.secret;
    let known = cx.namespace(namespace).is_ok();
    let is_register = cx.namespace(namespace).is_ok_and(|it| it.mode == Mode::Linearizable);
    cx.metrics.borrow_mut().counters.scans += 1;
    cx.spawn(async move {
        if !known {
            let reply = Err((Status::NO_NAMESPACE, "no namespace has this id".to_owned()));
            return Done::Admin { origin, reply };
        }
        let after = (!after.is_empty()).then_some((namespace, after.as_slice()));
        let request =
            ScanRequest { range, after, namespace: Some(namespace), newer_than: Timestamp::ZERO };
        let next = shard
            .scan(&request, &mut |record| {
                if is_read {
                    let flags = if keys_only {
                        OperationFlags::VERSION_ONLY
                    } else {
                        OperationFlags::default()
                    };
                    let key = ReadKey { secret, namespace, token: record.token, flags };
                    let mut push = |record: &RecordRef<'_>| {
                        push_read(&mut page, &shard, key, record, wall);
                    };
                    match is_register {
                        true if Head::of(record).is_live(wall) => with_client_record(record, push),
                        true => {}
                        false => push(record),
                    }
                    return !page.is_full();
                }
                let is_live = match is_register {
                    true => Head::of(record).is_live(wall),
                    false => record.kind != Kind::Siblings && record.is_live(wall),
                };
                let is_shown = all || is_live;
                if is_shown && is_register {
                    with_client_record(record, |record| page.push(record));
                } else if is_shown {
                    page.push(record);
                } else if record.kind == Kind::Siblings {
                    push_siblings(&mut page, record, wall);
                }
                !page.is_full()
            })
            .await
            .map(|next| next.or(beyond.map(|token| (token, Vec::new()))));
        Done::Scan { origin, page, next, began }
    });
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
    let size_max = cx.facts.welcome.limits.message_size_max;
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
    let context = |state: &KeyState<'_>| {
        sign(context_of(state, &shard.base(key.token)), key.secret, key.namespace, key.token)
    };
    with_values(key, Some(record), wall, context, |found| {
        if let Ok((values @ [_, ..], context)) = found {
            page.push_read(record, values, context);
        }
    });
}

/// A scan returns each live sibling as a record of its own, so that a copy made from it is complete.
fn push_siblings(page: &mut Page, record: &RecordRef<'_>, wall: WallMicros) {
    let Ok(state) = KeyState::of_record(record) else { return };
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

//! Checks a page of a scan against a read quorum of replicas.
//!
//! Invariant: the replicas that are compared form the request's read quorum in every partition of the page, so
//! the page contains every write that a read would return. Fallback replicas never count. A replica that cannot
//! serve the range refuses the request instead of forwarding it, so no replica counts twice.

use annulus_cluster::NodeId;
use annulus_cluster::message::FORWARD_HOPS_MAX;
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token, TokenRange, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::{Get, Operation};
use annulus_net::wire::response::{Failure, PageRef, ReadReply};
use annulus_net::wire::scan::{KEYS_ONLY, RANGE, REVERSE, SINGLE_REPLICA, Scan, TOMBSTONES};
use annulus_net::wire::status::{Class, Status};
use futures_channel::oneshot;
use futures_util::future::{Either, select};

use crate::Replication;
use crate::context::Context;
use crate::context::admission::WaitStage;
use crate::context::done::ServiceResult;
use crate::context::memory::NO_MEMORY;
use crate::context::responder::Responder;
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::reply::{Target, client_message, failure_of};
use crate::forward::{ForwardRequest, Route};
use crate::health::abilities::PRESENT;
use crate::lifecycle::SafetyRule;
use crate::metadata::namespaces::Mode;
use crate::metrics::Stage;
use crate::peers::lateness::LatencyClass;
use crate::replica::basis;
use crate::requests::scan::page::{
    LocalPage, PageRequest, PageStep, PeerPage, Quorum, QuorumPage, RawReply, ScanResult,
};
use crate::requests::scan::trailer::Trailer;
use crate::requests::scan::{listing, page_of, range, retry_page};
use crate::timeouts::{PAGE_RETRY_NANOS, PAGE_WAIT_NANOS};

/// Keys that are read at the same time; bounds the memory for their values.
const READS_AT_ONCE: usize = 8;
/// The quorum read of one key costs about as much as this many keys of a complete listing.
const KEYS_PER_READ: usize = 32;
/// Keys that another replica may list beyond the number of local ones.
const EXTRA_KEYS: usize = 256;
/// How often a page leaves a late replica for another one. It waits twice as long each time.
const LATE_ATTEMPTS_MAX: u8 = 6;

const UNACCEPTED_LOSS: &str = "cannot read linearizable keys: damage may have lost writes, and that loss has not been \
                               accepted; follow the advice of `annulus status`";

fn is_linearizable<D: Disk, R: Runtime>(cx: &Context<D, R>, request: &PageRequest) -> bool {
    cx.schema.get(request.namespace).is_some_and(|it| it.mode == Mode::Linearizable)
}

/// Error message when too few replicas are left.
fn no_quorum(request: &PageRequest, is_linearizable: bool) -> &'static str {
    match request.flags & RANGE {
        0 => {
            "cannot scan: too few replicas are reachable for the namespace's read level; retry, or use \
             `annulus export --single-replica`, which can miss writes"
        }
        _ if is_linearizable => {
            "cannot read the range: no majority of the group's replicas is reachable; retry, or start the nodes \
             that are down"
        }
        _ => {
            "cannot read the range: too few replicas are reachable for the consistency level; retry, or use \
             `--r one`, which can miss writes"
        }
    }
}

/// Tries a page without a quorum again after a pause, or refuses it. While none of its replicas is down, the missing ones
/// are only overloaded, reconnecting or still incomplete, as all are in the first second of a cluster.
pub(super) fn pause_or_refuse<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    mut request: PageRequest,
) {
    let wait_nanos = PAGE_WAIT_NANOS.min(request.deadline.nanos_since(cx.now) / 2);
    let retry_until = *request.retry_until.get_or_insert(cx.now.after_nanos(wait_nanos));
    let retry_at = cx.now.after_nanos(PAGE_RETRY_NANOS);
    let replicas =
        cx.network.topology.replicas(request.range.first.partition(cx.map.partition_bits()));
    let is_any_down = replicas.iter().any(|node| !cx.can(*node, PRESENT, None));
    // The node that requests a replica's page may have another replica to use.
    if is_any_down || retry_at > retry_until || request.is_part_of_quorum() {
        let is_linearizable = is_linearizable(cx, &request);
        let what = match is_linearizable && cx.schema.reverting_loss().is_some() {
            true => UNACCEPTED_LOSS,
            false => no_quorum(&request, is_linearizable),
        };
        return cx.refuse_later(request.origin, Failure::new(Status::UNAVAILABLE, what));
    }
    let pause = cx.pause_for(PAGE_RETRY_NANOS);
    cx.spawn(async move {
        pause.await;
        ScanResult(request, PageStep::Paused).done()
    });
}

/// Continues a page after a step has ended.
pub(crate) fn continue_page<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
    ScanResult(mut request, step): ScanResult,
) {
    match step {
        PageStep::Reserved(None) => {
            let failure = Failure::new(Status::EXPIRED, NO_MEMORY);
            clients.answer(cx, request.origin, &Answer::Failure(failure));
        }
        PageStep::Reserved(Some(memory)) => {
            request.memory = memory;
            retry_page(cx, &replication.replica.tracking, request);
        }
        PageStep::PeerLate { peer, nanos } => {
            cx.network.peers.health.note_late(cx.now, peer, nanos);
            request.late_attempts += 1;
            // Only then does a replica in another data centre take its place.
            request.failed.extend((request.late_attempts == LATE_ATTEMPTS_MAX).then_some(peer));
            retry_page(cx, &replication.replica.tracking, request);
        }
        PageStep::Paused => {
            request.failed.clear();
            retry_page(cx, &replication.replica.tracking, request);
        }
        PageStep::LocalRead { local, quorum, began } => {
            let nanos = cx.now.nanos_since(began);
            cx.admission.record_wait(WaitStage::Read, nanos);
            if let Some(task) = request.task.take() {
                // It was answered at its deadline.
                let Some(origin) = cx.waiting.take(task) else { return };
                request.origin = origin;
            }
            match local {
                Ok(local) if quorum.peers.is_empty() && quorum.generation.is_none() => {
                    let next = local.next.as_ref().map(|(token, key)| (*token, key.as_slice()));
                    if !request.is_listing {
                        return clients.answer_page(cx, request.origin, local.page, next);
                    }
                    let mut body = local.page.into_body(next);
                    Trailer::append(cx, request.namespace, local.omits_seen, &mut body);
                    clients.answer(
                        cx,
                        request.origin,
                        &Answer::Raw(Status::OK, Value::Whole(&body)),
                    );
                }
                Ok(local) => {
                    request.memory.adjust(local.memory());
                    request_versions(replication, cx, request, local, quorum, nanos);
                }
                Err(error) => forward_or_fail(replication, cx, clients, request, &error),
            }
        }
        PageStep::PeersReplied { local, quorum, local_nanos, replies } => {
            let Some(others) = decode_pages(&mut request, quorum.last, &replies) else {
                return retry_page(cx, &replication.replica.tracking, request);
            };
            let (tracking, sent) =
                (&replication.replica.tracking, request.basis.and_then(|it| it.basis));
            let mut compared =
                local.compare(&others, request.scan().direction(), |peer, token, dot| {
                    !cx.services.obeys(SafetyRule::ConfirmOmitted)
                        || sent.is_some_and(|sent| {
                            basis::has_same(cx, tracking, sent, peer, token, Some(dot))
                        })
                });
            if compared.unconfirmed > READS_AT_ONCE.max(local.key_count() / KEYS_PER_READ) {
                request.basis.iter_mut().for_each(|it| it.basis = None);
                return request_versions(replication, cx, request, local, quorum, local_nanos);
            }
            if quorum.generation.is_some_and(|it| !range::has_same_voters(cx, &request, it))
                && cx.services.obeys(SafetyRule::SettleMoving)
            {
                compared.doubt_all();
            }
            if !cx.services.obeys(SafetyRule::SettleDisputed) {
                compared.trust_local();
            }
            if is_linearizable(cx, &request) {
                let bits = cx.map.partition_bits();
                compared
                    .doubt_partial_deletes(&local, |it| tracking.purge_floor(it.partition(bits)));
                if let Some(clock) = others.iter().filter_map(|it| it.clock).max() {
                    compared.doubt_expired(cx.expiry_horizon.time(), clock);
                }
            }
            let page = QuorumPage::new(&request, local, compared, page_of(cx, &request.scan()));
            let until = cx.now.after_nanos(request.deadline.nanos_since(cx.now) / 2);
            read_keys(replication, cx, clients, request, page, until);
        }
        PageStep::KeysRead { mut page, replies, until } => {
            let no_quorum = no_quorum(&request, is_linearizable(cx, &request));
            for reply in &replies {
                match decode_read(reply.as_ref(), no_quorum) {
                    Ok(read) => page.add_read(&read),
                    Err(failure) => return clients.answer(cx, request.origin, &failure),
                }
            }
            match cx.now < until {
                true => read_keys(replication, cx, clients, request, page, until),
                false => reply(cx, clients, request, page),
            }
        }
    }
}

/// Passes a page that this replica cannot read to another replica, unless only this replica was requested.
fn forward_or_fail<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
    request: PageRequest,
    error: &Error,
) {
    let forwards = &mut replication.forwards;
    let (partition, hops) = (request.range.first.partition(cx.map.partition_bits()), request.hops);
    let may_forward = matches!(error, Error::Io { .. } | Error::Corrupt { .. })
        && request.flags & SINGLE_REPLICA == 0;
    let route = forwards.fastest_replica(cx, partition, hops, None).filter(|_| may_forward);
    let forwarded = match route {
        Some(route) => {
            let scan = ForwardRequest { opcode: Opcode::Scan, hops, body: request.scan().to_vec() };
            forwards.forward(cx, route, scan, request.deadline, request.origin)
        }
        None => Err(request.origin),
    };
    if let Err(origin) = forwarded {
        let message = client_message(error);
        let failure = match may_forward {
            true => cx.own_read_failure(request.range.first, error, &message),
            false => failure_of(error, &message),
        };
        clients.answer(cx, origin, &Answer::Failure(failure));
    }
}

/// Requests the versions of the local page's range from the other replicas. `local_nanos` is the time that the local
/// page took.
fn request_versions<D: Disk, R: Runtime>(
    Replication { forwards, replica, .. }: &mut Replication,
    cx: &mut Context<D, R>,
    mut request: PageRequest,
    local: LocalPage,
    mut quorum: Quorum,
    local_nanos: u64,
) {
    assert!(!request.is_part_of_quorum(), "a replica's page involves no other replica");
    // The version of a record does not identify a set of siblings, so their values are needed too.
    let has_siblings = cx.namespace(request.namespace).is_ok_and(|it| it.mode == Mode::Siblings);
    quorum.last = local.next.as_ref().map_or(quorum.last, |(token, _)| quorum.last.min(*token));
    let range = TokenRange { first: request.range.first, last: quorum.last };
    if let Some(taken) = &mut request.basis {
        taken.basis = listing::renew_basis(cx, &replica.tracking, *taken, range);
    }
    // No announcement precedes version 0, so the listing is complete.
    let basis = request.basis.map(|it| it.basis.map_or(0, |basis| basis.version));
    let selection = range::up_to_end_of(&request.scan(), &local);
    let scan = Scan {
        count_max: u32::try_from(local.key_count() + EXTRA_KEYS).expect("a page is short"),
        bytes_max: 0,
        flags: request.flags & (RANGE | REVERSE)
            | TOMBSTONES
            | if has_siblings { 0 } else { KEYS_ONLY },
        after: selection.as_deref().unwrap_or(&request.after),
        range,
        ..request.scan()
    };
    let partition = scan.range.first.partition(cx.map.partition_bits());
    let (deadline, is_far) =
        (request.deadline, quorum.peers.iter().any(|it| cx.health().is_far(*it)));
    let usual_nanos =
        if is_far { PAGE_WAIT_NANOS } else { cx.network.peers.delay_nanos(LatencyClass::Page) };
    let wait_nanos = (usual_nanos.max(4 * local_nanos) << request.late_attempts)
        .min(deadline.nanos_since(cx.now) / 2);
    let may_move = quorum.has_spare && request.late_attempts < LATE_ATTEMPTS_MAX;
    let timer = may_move.then(|| cx.pause_for(wait_nanos));
    match quorum.peers[..] {
        [peer] => cx.timings.enter(Some(&request.origin), peer),
        _ => cx.timings.enter(Some(&request.origin), Stage::Replicas),
    }
    let mut receivers = Vec::new();
    for peer in &quorum.peers {
        // An earlier release refuses the flag, and always reads only its own replica.
        let flag = if request.older.contains(peer) { 0 } else { SINGLE_REPLICA };
        let body = Scan { flags: scan.flags | flag, ..scan }.to_vec();
        let (sender, receiver) = oneshot::channel();
        let to = Route { node: *peer, partition };
        let last_hop = ForwardRequest { opcode: Opcode::Scan, hops: FORWARD_HOPS_MAX - 1, body };
        // If it cannot be sent, the sender is dropped and the receiver reports that.
        let sent = forwards.send(cx, to, basis, last_hop, deadline, Origin::Task(sender));
        cx.metrics.borrow_mut().counters.forwarded += u64::from(sent.is_ok());
        receivers.push((*peer, receiver));
    }
    cx.spawn(async move {
        let mut replies = Vec::new();
        let mut timer = std::pin::pin!(async {
            match timer {
                Some(timer) => timer.await,
                None => std::future::pending().await,
            }
        });
        for (peer, receiver) in receivers {
            match select(receiver, &mut timer).await {
                Either::Left((reply, _)) => replies.push((peer, reply.ok())),
                Either::Right(_) => {
                    return ScanResult(request, PageStep::PeerLate { peer, nanos: wait_nanos })
                        .done();
                }
            }
        }
        ScanResult(request, PageStep::PeersReplied { local, quorum, local_nanos, replies }).done()
    });
}

/// The pages of all other replicas, up to `last`. `None` if one is missing; the request then records which, and why.
fn decode_pages<'a>(
    request: &mut PageRequest,
    last: Token,
    replies: &'a [(NodeId, Option<RawReply>)],
) -> Option<Vec<PeerPage<'a>>> {
    let (mut pages, range) = (Vec::new(), request.range.first..=last);
    let items = request.scan().selection().map(|selection| selection.keys());
    let is_selected = |key: &[u8]| items.as_ref().is_none_or(|items| items.contains(key));
    let is_in_range = |page: &PageRef<'_>| {
        page.records.iter().all(|it| range.contains(&it.token) && is_selected(it.key))
            && page.next.is_none_or(|(_, key)| is_selected(key))
    };
    for (peer, reply) in replies {
        match reply {
            Some((Status::OK, body)) => match PeerPage::decode(*peer, body, request) {
                Some(page) if is_in_range(&page.page) => pages.push(page),
                _ => request.failed.push(*peer),
            },
            Some((Status::UNSUPPORTED, _)) if !request.older.contains(peer) => {
                request.older.push(*peer);
            }
            _ => request.failed.push(*peer),
        }
    }
    (pages.len() == replies.len()).then_some(pages)
}

/// Reads the next keys on which the replicas differ, or replies if none is left.
fn read_keys<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
    request: PageRequest,
    mut page: QuorumPage,
    until: Instant,
) {
    let namespace = request.namespace;
    let level = if is_linearizable(cx, &request) { Level::Quorum } else { request.level() };
    let mut receivers = Vec::new();
    for (token, key) in page.advance().take(READS_AT_ONCE) {
        let flags = OperationFlags::STRICT
            .with_if(Token::of_hashed(namespace, key) == Some(*token), OperationFlags::HASHED)
            .with_if(request.flags & KEYS_ONLY != 0, OperationFlags::VERSION_ONLY);
        let primary = Level::Default;
        let get = Get { token: *token, namespace, key, level, primary, max_staleness_ms: 0, flags };
        let (sender, receiver) = oneshot::channel();
        let mut answer = None;
        let target = Target::Held(&mut answer, Origin::Task(sender));
        replication.coordinate(cx, target, request.deadline, 1, &Operation::Get(get));
        if let Some((origin, status, body)) = answer {
            clients.answer(cx, origin, &Answer::Raw(status, body.value()));
        }
        receivers.push(receiver);
    }
    if receivers.is_empty() {
        return reply(cx, clients, request, page);
    }
    cx.spawn(async move {
        let mut replies = Vec::new();
        for receiver in receivers {
            replies.push(receiver.await.ok());
        }
        ScanResult(request, PageStep::KeysRead { page, replies, until }).done()
    });
}

/// The result of a read, or the failure with which the page ends.
fn decode_read<'a>(
    reply: Option<&'a RawReply>,
    no_quorum: &'static str,
) -> Result<ReadReply<'a>, Answer<'a>> {
    let lost = || Answer::Failure(Failure::new(Status::UNAVAILABLE, no_quorum));
    match reply.ok_or_else(lost)? {
        (status, body) if status.class() == Class::Answered => {
            ReadReply::decode(body).map_err(|_| lost())
        }
        (status, body) => Err(Answer::Raw(*status, Value::Whole(body))),
    }
}

fn reply<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
    request: PageRequest,
    page: QuorumPage,
) {
    let (page, next) = page.finish();
    let next = next.as_ref().map(|(token, key)| (*token, key.as_slice()));
    clients.answer_page(cx, request.origin, page, next);
}

//! Scans: one page of one shard's part of a range.
//!
//! Invariant: a page ends at the shard's border, and where this node is no replica of the next partition;
//! `next` then leads on, so clients need no knowledge of borders. Only the part of the range that can hold
//! records of the namespace is scanned. Each token is read from a replica, never from a fallback replica, and
//! [`quorum`] checks the page against other replicas. A range read is a scan of the one token of its group.

mod listing;
mod local;
mod page;
pub(crate) mod quorum;
mod range;
mod replicas;
mod trailer;

use annulus_cluster::anti_entropy::Tracking;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::Purpose;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::response::{Failure, Page};
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;
use futures_channel::oneshot;

use self::listing::Unseen;
use self::local::PageFormat;
use self::replicas::PageReplicas;
use crate::Replication;
use crate::accounting::timing::Label;
use crate::context::done::ServiceResult;
use crate::context::memory::{reserve, try_reserve};
use crate::context::serving::RequestKind;
use crate::context::wait_queue::{Attempt, Blocked, WaitReason};
use crate::context::{Context, TaskOwner};
use crate::delivery::answer::{Origin, Sender};
use crate::delivery::mesh::overloaded;
use crate::delivery::reply::deadline_overload;
use crate::lifecycle::SafetyRule;
use crate::metadata::namespaces::Mode;
use crate::metrics::Stage;
use crate::replica::voting;
use crate::requests::admission::admit::{self, DataRequest};
use crate::requests::scan::page::{LocalPage, PageRequest, PageStep, Quorum, ScanResult};

pub(crate) fn route_scan<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    origin: Origin,
    deadline: Instant,
    scan: &Scan<'_>,
) {
    cx.timings.track(&origin, Stage::Queue, Label::of_scan(scan));
    let hash_seed = cx.server_info.welcome.hash_seed;
    let range = scan.selection().map_or(scan.range, |it| it.tokens(scan.namespace, hash_seed));
    let scan = &Scan { range, ..*scan };
    let placement_group = scan.namespace.placement_group().range();
    let Some(range) = scan.range.intersection(&placement_group) else {
        let local = Ok(LocalPage::new(page_of(cx, scan)));
        let step =
            PageStep::LocalRead { local, quorum: Quorum::local(scan.range.last), began: cx.now };
        let done = ScanResult(PageRequest::new(origin, deadline, scan), step).done();
        return cx.spawn(std::future::ready(done));
    };
    // A start key applies only to the token that it was given for.
    let after = if range.first == scan.range.first { scan.after } else { &[] };
    let scan = &Scan { range, after, namespace: cx.schema.current_id(scan.namespace), ..*scan };
    let shard = cx.map.shard_of(range.first);
    if shard == cx.map.own() || cx.schema.get(scan.namespace).is_none() {
        return start_scan(replication, cx, origin, deadline, 0, scan, None);
    }
    // Refused only when thousands are in progress; the deadline then ends it.
    if let Err(origin) = cx.forward(shard, Opcode::Scan, scan.to_vec().into(), deadline, origin) {
        cx.refuse_later(origin, overloaded());
    }
}

/// Reads a page of this shard's tokens: here, or from a replica of the first one. `hops`: forwards so far.
pub(crate) fn start_scan<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    origin: Origin,
    deadline: Instant,
    hops: u8,
    scan: &Scan<'_>,
    sender: Option<Sender>,
) {
    cx.timings.track(&origin, Stage::Queue, Label::of_scan(scan));
    let mut attempt = Attempt::new(cx.now, cx.schema.current_id(scan.namespace), deadline, hops);
    let request = DataRequest::Scan(scan, RequestKind::of_scan(&origin, scan.flags));
    attempt.is_listing = sender.is_some_and(|it| it.basis.is_some())
        && matches!(request, DataRequest::Scan(_, RequestKind::ReplicaPage));
    if let Err(blocked) = begin_page(replication, cx, origin, &mut attempt, scan, sender) {
        admit::wait(cx, request, attempt, blocked);
    }
}

/// One attempt of the same.
pub(crate) fn begin_page<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    origin: Origin,
    attempt: &mut Attempt,
    scan: &Scan<'_>,
    sender: Option<Sender>,
) -> Result<(), Blocked> {
    let request = DataRequest::Scan(scan, RequestKind::of_scan(&origin, scan.flags));
    let Some(origin) = admit::admit_page(cx, request, attempt, origin)? else { return Ok(()) };
    let Attempt { namespace, deadline, hops, is_listing, .. } = *attempt;
    let scan = &Scan { namespace, ..*scan };
    if !is_held(cx, scan) {
        replication.forwards.scan_elsewhere(cx, origin, deadline, hops, scan);
    } else if cx.has_room_to_read(deadline) || deadline <= cx.now {
        cx.metrics.borrow_mut().counters.scans += 1;
        let request = PageRequest { hops, is_listing, ..PageRequest::new(origin, deadline, scan) };
        read_local_page(cx, &replication.replica.tracking, request, sender.filter(|_| is_listing));
    } else if matches!(request, DataRequest::Scan(_, RequestKind::ReplicaPage)) {
        // Its sender uses another replica, or tries again.
        cx.refuse_later(origin, deadline_overload());
    } else {
        return Err(Blocked(origin, WaitReason::Room));
    }
    if let Some(selection) = scan.selection().filter(|_| !attempt.is_counted) {
        let bits = cx.map.partition_bits();
        cx.watched.hot.note_range(cx.now, bits, scan.range.first, namespace, selection.group);
    }
    Ok(())
}

/// Starts a page again after one of its replicas has failed, or after it has waited for memory or a quorum.
fn retry_page<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    tracking: &Tracking,
    request: PageRequest,
) {
    if !is_held(cx, &request.scan()) {
        let what = "the partition has moved to other nodes; retry";
        return cx.refuse_later(request.origin, Failure::new(Status::UNAVAILABLE, what));
    }
    read_local_page(cx, tracking, request, None);
}

/// Chooses the other replicas of a page and reads the local one. The caller has checked [`is_held`]. A listing may
/// omit what `reader` has seen.
fn read_local_page<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    tracking: &Tracking,
    mut request: PageRequest,
    reader: Option<Sender>,
) {
    let (deadline, waiting_since) = (request.deadline, request.waiting_since.take());
    let checked = match deadline <= cx.now {
        true => Err(Failure::new(Status::EXPIRED, "the deadline had passed")),
        false => cx.namespace(request.namespace),
    };
    let (settings, level) =
        match checked.and_then(|it| Ok((it, range::level_of(cx, &request, it)?))) {
            Ok(checked) => checked,
            Err(failure) => return cx.refuse_later(request.origin, failure),
        };
    let register = (settings.mode == Mode::Linearizable).then(|| cx.expiry_view());
    let must_sync = range::is_linearizable(&request, settings)
        && voting::must_sync(cx)
        && cx.services.obeys(SafetyRule::SyncRanges);
    let Some(replicas) = PageReplicas::choose(cx, &request, settings, level) else {
        return quorum::pause_or_refuse(cx, request);
    };
    // The wait for memory belongs to the read stage. Otherwise overload control would not see that queue.
    let (wait, began) = (cx.tasks.begin_read_wait(), waiting_since.unwrap_or(cx.now));
    if request.memory.bytes() == 0 {
        let purpose =
            if request.is_part_of_quorum() { Purpose::ReplicaPages } else { Purpose::Pages };
        let bytes = request.expected_memory(cx.server_info.welcome.limits.message_size_max);
        let Some(memory) = try_reserve(cx.memory(), purpose, bytes) else {
            // The replicas are chosen again afterwards, because the topology may change meanwhile.
            let memory = reserve(cx, purpose, bytes, deadline);
            request.waiting_since = Some(began);
            return cx.spawn_as(TaskOwner::Client, "scan", async move {
                let _wait = wait;
                ScanResult(request, PageStep::Reserved(memory.await)).done()
            });
        };
        request.memory = memory;
    }
    request.basis = listing::take_basis(cx, tracking).filter(|_| !replicas.peers.is_empty());
    let range = TokenRange { last: replicas.limit, ..request.range };
    let unseen = reader.and_then(|reader| Unseen::find(cx, tracking, reader, range));
    let format = PageFormat {
        flags: request.flags,
        register,
        is_listing: request.is_listing,
        compares_ballots: request.basis.is_some(),
        secret: cx.secret,
        wall: cx.wall,
    };
    let pages = [(); 2].map(|()| page_of(cx, &request.scan()));
    cx.timings.enter(Some(&request.origin), Stage::Disk);
    // Other shards and nodes keep the deadlines of the requests that they forward.
    if let Origin::Connection(..) = request.origin {
        let origin = std::mem::replace(&mut request.origin, Origin::Task(oneshot::channel().0));
        request.task = Some(cx.waiting.add(origin, deadline, Status::EXPIRED));
    }
    let shard = cx.store.clone();
    cx.spawn_as(TaskOwner::Client, "scan", async move {
        let _wait = wait;
        let (scan, [page, second_page]) = (request.scan(), pages);
        let mut read = local::read(&shard, &scan, &replicas, &format, unseen.as_ref(), page).await;
        if unseen.is_some_and(|it| !it.is_valid()) {
            read = local::read(&shard, &scan, &replicas, &format, None, second_page).await;
        }
        if must_sync && let Err(error) = shard.wait_durable(shard.appended()).await {
            read = Err(error);
        }
        let (local, last) = match read {
            Ok((local, last)) => (Ok(local), last),
            Err(error) => (Err(error), request.range.first),
        };
        let quorum = replicas.into_quorum(last);
        ScanResult(request, PageStep::LocalRead { local, quorum, began }).done()
    });
}

/// Whether this node serves the page of a scan: it is a replica of the first token.
fn is_held<D: Disk, R: Runtime>(cx: &Context<D, R>, scan: &Scan<'_>) -> bool {
    let partition = scan.range.first.partition(cx.map.partition_bits());
    // An unknown namespace has no records: the error is returned here.
    cx.namespace(scan.namespace).is_err() || cx.network.topology.is_replica(partition)
}

fn page_of<D: Disk, R: Runtime>(cx: &Context<D, R>, scan: &Scan<'_>) -> Page {
    let size_max = cx.server_info.welcome.limits.message_size_max;
    Page::new(scan, size_max / 64, size_max)
}

//! Decides whether a data request begins, waits or is refused. A request that has waited passes [`admit`] again.
//!
//! Invariant: a request that waits has had no effect and has no timestamp, so to the replicas it is one that arrives
//! later. No request overtakes a waiting one for its key. A request keeps the namespace ID that it arrived under: it was
//! invoked before any later truncation ended, so it may take effect before that one.

use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::message::FORWARD_HOPS_MAX;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Probe;
use annulus_net::server_connection::Purpose;
use annulus_net::wire::changes::ChangesRequest;
use annulus_net::wire::fields::Level;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::{Delete, Operation};
use annulus_net::wire::response::Failure;
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;

use crate::accounting::quotas::Account;
use crate::accounting::timing::Label;
use crate::context::done::Done;
use crate::context::earlier_writes::KeyId;
use crate::context::serving::RequestKind;
use crate::context::wait_queue::{Attempt, Blocked, LaneId, QueuedRequest, WaitReason};
use crate::context::{Context, TASKS_MAX, no_namespace};
use crate::delivery::answer::Origin;
use crate::delivery::reply::deadline_overload;
use crate::health::abilities::{STORES, TAKES_FORWARDS};
use crate::metrics::Stage;
use crate::requests::admission::gate::{self, Obstacle};
use crate::requests::levels::{is_conditional, levels_of};
use crate::timeouts::{LINKS_WAIT_NANOS_MAX, RESERVE_NANOS_MAX};

const LATE: &str = "the deadline had passed";
const SWITCHED: &str = "the deadline passed while the nodes agreed on a change of the namespace";

/// A request for the data of this shard.
#[derive(Clone, Copy)]
pub(crate) enum DataRequest<'a> {
    Key(&'a Operation<'a>),
    Scan(&'a Scan<'a>, RequestKind),
    Changes(&'a ChangesRequest),
}

/// The result of [`admit`].
pub(crate) enum Verdict {
    /// With an obstacle, only another replica may run the request.
    Begin(Option<Obstacle>),
    Wait(WaitReason),
    Refuse(Failure<'static>),
    /// A delete would exceed this account's limit on tombstones.
    OverQuota(Rc<Account>),
}

/// How a wait ends if the request does not begin.
pub(crate) struct WaitLimits {
    reserve_nanos: u64,
    pub(crate) out_of_time: Failure<'static>,
    /// For a write, whose client may have given up and written the key through another node.
    pub(crate) after_pause: Status,
}

impl WaitLimits {
    pub(crate) fn of(attempt: &Attempt) -> WaitLimits {
        let expired = |what| Failure::new(Status::EXPIRED, what);
        let (reserve_nanos, out_of_time, after_pause) = match attempt.waited {
            Some(WaitReason::NewId | WaitReason::Switch) => (0, expired(SWITCHED), Status::EXPIRED),
            Some(WaitReason::Lookup) | None => (0, expired(LATE), Status::EXPIRED),
            Some(WaitReason::Links) => (0, expired(LATE), Status::BUSY),
            Some(WaitReason::Room | WaitReason::Proposer) => {
                (RESERVE_NANOS_MAX, deadline_overload(), Status::EXPIRED)
            }
        };
        WaitLimits { reserve_nanos, out_of_time, after_pause }
    }
}

/// The time from which on a request no longer waits.
pub(crate) fn latest_begin(attempt: &Attempt) -> Instant {
    let nanos = attempt.deadline.nanos_since(attempt.arrived);
    attempt.arrived.after_nanos(nanos - WaitLimits::of(attempt).reserve_nanos.min(nanos / 4))
}

/// Whether [`admit`] would let any get or write of this current namespace ID begin, as it does almost always.
#[inline(always)]
pub(crate) fn is_clear<D: Disk, R: Runtime>(cx: &Context<D, R>, attempt: &Attempt) -> bool {
    attempt.waited.is_none()
        && gate::is_open(cx)
        && cx.queue.is_empty()
        && cx.network.truncations.unfinished == 0
        && cx.network.truncations.announced_ids.is_empty()
        && !cx.watched.quotas.may_limit(attempt.namespace)
}

/// Also sets the ID of the attempt's namespace. `forwarder` is the node on which a shard has already chosen that ID.
#[inline(never)]
pub(crate) fn admit<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    request: DataRequest<'_>,
    attempt: &mut Attempt,
    forwarder: Option<NodeId>,
) -> Verdict {
    attempt.namespace = cx.id_for_request(forwarder, attempt.namespace);
    let Attempt { namespace, arrived, deadline, hops, waited, .. } = *attempt;
    let ((kind, token), own) = (request.kind_and_token(), cx.network.topology.own());
    let has_key = matches!(request, DataRequest::Key(_));
    // A forwarded request keeps its ID, as the later ones from its forwarder do.
    let may_change_id = has_key && (forwarder.is_none() || waited == Some(WaitReason::NewId));
    if may_change_id && cx.network.truncations.announced_ids.contains(&namespace) {
        return Verdict::Wait(WaitReason::NewId);
    }
    // A forwarder with an ID from the future has a schema that is on its way here.
    if cx.is_switching_to(namespace) || (forwarder.is_some() && cx.schema.is_future(namespace)) {
        return Verdict::Wait(WaitReason::Switch);
    }
    if has_key && cx.schema.resolve(namespace).is_none() {
        return Verdict::Refuse(no_namespace());
    }
    // Requests of other nodes have waited for the links in `early.rs`.
    let patience_nanos = LINKS_WAIT_NANOS_MAX.min(deadline.nanos_since(arrived) / 2);
    if hops == 0
        && cx.now.nanos_since(arrived) < patience_nanos
        && gate::is_connecting(cx, kind, token)
    {
        return Verdict::Wait(WaitReason::Links);
    }
    // A client that receives a refusal chooses another node. A node that has forwarded the request would not. A shard
    // that cannot store data may be unable to complete its start, and forwards its writes in any case.
    let may_forward = || hops < FORWARD_HOPS_MAX && (hops > 0 || !cx.can(own, STORES, None));
    let obstacle = gate::may_serve(cx, kind).err();
    if let Some(obstacle) = obstacle.filter(|it| !(it.allows_forwarding() && may_forward())) {
        return Verdict::Refuse(obstacle.failure());
    }
    let must_wait = match waited {
        None => {
            let key = || request.key(cx).filter(|_| !attempt.is_step);
            !cx.queue.is_empty() && cx.queue.has_earlier(request.lane(cx, attempt), key())
        }
        // Its reply was estimated before the reads under way found their values.
        Some(_) => {
            kind == RequestKind::Get && cx.memory().used(Purpose::Values) > cx.memory().total()
        }
    };
    match must_wait {
        true => Verdict::Wait(WaitReason::Room),
        false => limit_tombstones(cx, request, attempt).unwrap_or(Verdict::Begin(obstacle)),
    }
}

/// The same for a scan or a feed. Returns the origin if the request begins.
pub(crate) fn admit_page<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    request: DataRequest<'_>,
    attempt: &mut Attempt,
    origin: Origin,
) -> Result<Option<Origin>, Blocked> {
    let is_routed =
        attempt.waited.is_some() || matches!(origin, Origin::Shard { .. } | Origin::Forward { .. });
    // A feed reports an unknown ID itself.
    let has_id = is_routed && matches!(request, DataRequest::Scan(..));
    match admit(cx, request, attempt, has_id.then(|| cx.network.topology.own())) {
        Verdict::Begin(_) => return Ok(Some(origin)),
        Verdict::Wait(reason) => return Err(Blocked(origin, reason)),
        Verdict::Refuse(failure) => cx.refuse_later(origin, failure),
        Verdict::OverQuota(_) => unreachable!("only a delete adds a tombstone"),
    }
    Ok(None)
}

/// Adds a new request to the queue, or refuses it if too many wait.
#[inline(never)]
pub(crate) fn wait<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    request: DataRequest<'_>,
    mut attempt: Attempt,
    Blocked(origin, reason): Blocked,
) {
    assert!(attempt.waited.replace(reason).is_none(), "a request that has waited keeps its place");
    if cx.queue.is_full() {
        let what = "overloaded: too many requests are waiting for replicas or the disk";
        return cx.refuse_later(origin, Failure::new(Status::BUSY, what).retry_after(5));
    }
    let (opcode, body) = match request {
        DataRequest::Key(operation) => {
            cx.timings.track(&origin, Stage::Queue, Label::of(operation));
            (operation.opcode(), operation.to_pieces())
        }
        DataRequest::Scan(scan, _) => (Opcode::Scan, scan.to_vec().into()),
        DataRequest::Changes(changes) => (Opcode::Changes, changes.to_vec().into()),
    };
    let (lane, key) = (request.lane(cx, &attempt), request.key(cx).filter(|_| !attempt.is_step));
    let (schema_epoch, latest_begin) = (cx.schema.generation(), latest_begin(&attempt));
    let queued = QueuedRequest { origin, attempt, key, schema_epoch, latest_begin, opcode, body };
    cx.queue.push_back(&cx.watched.memory, lane, queued);
}

/// In a namespace that has reached its limit on tombstones, a delete passes only if its key has a record, which the
/// tombstone replaces. The coordinating replica checks that.
fn limit_tombstones<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    request: DataRequest<'_>,
    attempt: &Attempt,
) -> Option<Verdict> {
    let DataRequest::Key(&Operation::Delete(Delete { token, key, .. })) = request else {
        return None;
    };
    let account = cx.watched.quotas.find(&cx.schema, attempt.namespace);
    let (account, topology) =
        (account.filter(|it| it.is_full_of_tombstones())?, &cx.network.topology);
    let replicas = topology.replicas(token.partition(cx.map.partition_bits()));
    if !replicas.contains(&topology.own())
        && replicas.iter().any(|it| cx.can(*it, TAKES_FORWARDS, None))
    {
        return None;
    }
    let probe = match attempt.has_record {
        Some(has_record) => Probe::Done(has_record),
        None if attempt.waited == Some(WaitReason::Lookup) => {
            return attempt.waited.map(Verdict::Wait);
        }
        None => cx.store.probe(token, attempt.namespace, key, |found| found.is_some()),
    };
    match probe {
        Probe::Done(has_record) => (!has_record).then(|| Verdict::OverQuota(Rc::clone(account))),
        Probe::Pending(_) if cx.tasks.len() >= TASKS_MAX => Some(Verdict::Wait(WaitReason::Room)),
        Probe::Pending(read) => {
            let (shard, key) = (cx.store.clone(), request.key(cx)?);
            cx.spawn(async move {
                // A damaged block may contain the key.
                let is_absent = read.finish(&shard).await.is_ok_and(|it| it.record().is_none());
                Done::LookedUp { key, has_record: !is_absent }
            });
            Some(Verdict::Wait(WaitReason::Lookup))
        }
    }
}

impl DataRequest<'_> {
    pub(crate) fn kind_and_token(self) -> (RequestKind, Token) {
        match self {
            DataRequest::Key(it) => (RequestKind::of_operation(it), it.token()),
            DataRequest::Scan(scan, kind) => (kind, scan.range.first),
            DataRequest::Changes(it) => (RequestKind::Changes, it.first_token()),
        }
    }

    fn key<D: Disk, R: Runtime>(self, cx: &Context<D, R>) -> Option<KeyId> {
        let DataRequest::Key(it) = self else { return None };
        Some((cx.schema.first_id(cx.schema.current_id(it.namespace())), it.key_token()))
    }

    /// The lane in which it would wait for room.
    fn lane<D: Disk, R: Runtime>(self, cx: &Context<D, R>, attempt: &Attempt) -> LaneId {
        let ((kind, token), reason) = (self.kind_and_token(), WaitReason::Room);
        let (levels, is_conditional) = match self {
            DataRequest::Key(it) => (levels_of(it).map(Level::to_u8), is_conditional(it)),
            _ => Default::default(),
        };
        let replicas = cx.network.topology.replicas(token.partition(cx.map.partition_bits()));
        let mix = |hash: u64, it: &NodeId| hash.wrapping_mul(1_000_003).wrapping_add(it.0.into());
        let (replicas, namespace) = (replicas.iter().fold(0, mix), attempt.namespace);
        let is_step = attempt.is_step;
        LaneId { reason, part: 0, replicas, namespace, levels, kind, is_conditional, is_step }
    }
}

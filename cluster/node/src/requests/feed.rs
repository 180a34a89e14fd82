//! The change feed: serves the records above a reader's cursor, and keeps the deletes that readers may still need.
//!
//! ```text
//! request -> another shard, `gate.rs`, or another replica of its first token
//!         -> cursor.rs    is the cursor of this feed, and are its deletes still here (`aging.rs`)?
//!         -> history.rs   was the cursor issued from the data that the nodes have now?
//!         -> present.rs   on request: the clocks of all members
//!         -> coverage.rs  the tokens that this shard can serve, and their watermark; `missing.rs`, `majority.rs`
//!         -> waits for a change, if the reader is current, or for the first cursor of a full copy
//!         -> page.rs      the ring of changed keys, or a scan; waits until the records are durable
//!         -> settle.rs    in a linearizable namespace: replaces them by chosen records (`query.rs`, `votes.rs`)
//!         -> cursor.rs    the same check again
//!         -> copy.rs      lets a full copy end with a usable cursor -> reply
//! ```
//! `tokens.rs` serves the same ring to watches.
//!
//! Invariant: when a reply has watermark T, the reader has, for every key that the reply covers, the last write at or below
//! T or a later one. [`FeedRule`] lists what that depends on. Nothing durable is kept for a reader, and a request that waits
//! holds no records.

mod aging;
mod bounds;
mod candidates;
mod copy;
mod coverage;
mod cursor;
mod history;
mod majority;
mod missing;
mod page;
mod poll;
mod present;
pub(crate) mod query;
mod settle;
mod tokens;
mod votes;

use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Succession, Tracking};
use annulus_cluster::coordinator::plan::{Plan, PlanRequest, Routing, plan};
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::model::{Instant, NamespaceId, PartitionId, Timestamp, Value, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{KeyRingPosition, SpaceLevel};
use annulus_net::server_connection::Purpose;
use annulus_net::wire::changes::{
    ChangesHead, ChangesRequest, Exceptions, OWN_CLOCK, PRESENT, RingPosition, Watermark,
    divide_ranges,
};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use self::aging::{AgingClock, Pace};
use self::coverage::Coverages;
use self::majority::Majorities;
use self::query::{FeedQuery, RecordId, TurnQuery};
use self::settle::Progress;
use self::tokens::{TokenPoll, TokenPolls};
use crate::Replication;
use crate::accounting::timing::Label;
use crate::commands::error::AdminError;
use crate::context::done::{Done, Service, ServiceResult};
use crate::context::memory::reserve;
use crate::context::responder::Responder;
use crate::context::serving::RequestKind;
use crate::context::view::View;
use crate::context::wait_queue::{Attempt, Blocked};
use crate::context::{Context, TASKS_MAX, no_namespace};
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::mesh::overloaded;
use crate::delivery::reply::client_message;
use crate::forward::{ForwardRequest, Route};
use crate::health::abilities::{MAY_RUN, STORES_PROMPTLY, TAKES_FORWARDS};
use crate::metadata::namespaces::Mode;
use crate::metadata::upgrade::Feature;
use crate::metrics::{CursorLag, Stage};
use crate::requests::admission::admit::{self, DataRequest};
use crate::requests::admission::gate;
use crate::requests::feed::poll::{CastVotes, ChangesPage, Poll, PollStep};
use crate::requests::linearizable::chosen::ChosenQuery;
use crate::timeouts::{
    CHANGE_WAIT_MS_MAX, COPY_WAIT_MS, FOLLOW_NANOS, METRIC_NANOS, WATERMARK_NANOS,
};

/// Most requests of a shard that wait for a change.
const WAITING_MAX: usize = 1024;

/// A rule on which the guarantee of a change feed depends. Simulations turn one off to show what it prevents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FeedRule {
    /// The watermark is taken before the records are read. A write during the page would otherwise lie below the cursor.
    WatermarkFirst,
    /// Records above the watermark are sent too, because they may have replaced one below it. A busy key would
    /// otherwise never be sent.
    NewerRecords,
    /// The watermark waits for the writes of all members, not only for those of the replicas. A write that only a
    /// fallback replica has would otherwise arrive below the cursor.
    AllMembers,
    /// Tombstones and expired records are kept until the announced clock of every node is a full retention beyond them,
    /// so that no reader misses a delete.
    Retention,
    /// A cursor that is older than the retention is refused, before and after its page is read: deletes may be purged.
    CursorAge,
    /// Only durable records are sent, so that no mirror keeps a write that a crash has undone.
    Durability,
    /// A new data directory assigns no timestamp until all nodes have replied and its clock has passed theirs. It could
    /// otherwise stamp a write below the promises of a lost disk.
    EarlierPromises,
    /// A cursor of another cluster, namespace or feed is refused, so a truncation, restore or pause is noticed.
    CursorIdentity,
    /// In a linearizable namespace, only chosen records are sent.
    ChosenRecords,
    /// A reader that relies on a majority ends only when this replica has what a majority had. It would otherwise miss
    /// the acknowledged writes that a dead node has sent only to a third replica.
    MajorityWrites,
}

/// The change feeds of one shard.
pub(crate) struct Feeds {
    /// Requests of current readers until there is something to send, and of full copies until they can have a cursor.
    waiting: Vec<Poll>,
    /// The position of the log when they were last checked, and the time of the next check.
    checked: (Lsn, Instant),
    /// The namespaces that have a ring of changed keys, with the time of their last request.
    followed: BTreeMap<NamespaceId, Instant>,
    token_polls: TokenPolls,
    /// For the native port.
    pub(crate) turn_queries: Vec<TurnQuery>,
    coverages: Coverages,
    majorities: Majorities,
    aging: AgingClock,
    next_sweep: Instant,
    is_draining: bool,
    pub(crate) disabled_rule: Option<FeedRule>,
}

impl Feeds {
    pub(crate) fn new(floor: Timestamp, now: Instant) -> Feeds {
        Feeds {
            waiting: Vec::new(),
            checked: (Lsn::ZERO, now),
            followed: BTreeMap::new(),
            token_polls: TokenPolls::new(),
            turn_queries: Vec::new(),
            coverages: Coverages::new(now),
            majorities: Majorities::default(),
            aging: AgingClock::new(floor, now),
            next_sweep: now,
            is_draining: false,
            disabled_rule: None,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.token_polls.due.is_none()
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        let pages = (!self.waiting.is_empty()).then_some(self.checked.1);
        pages.into_iter().chain(self.token_polls.due).min()
    }

    /// Ends all waits, because the node stops.
    pub(crate) fn drain(&mut self) {
        (self.is_draining, self.checked.1) = (true, Instant(0));
    }

    /// How far the watermark of each namespace with a feed is behind. A replica that has refused writes reports nothing,
    /// because readers use the other replicas.
    pub(crate) fn lags<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
    ) -> BTreeMap<NamespaceId, CursorLag> {
        let feeds = cx.schema.feeds().filter(|_| !cx.watched.serving.is_behind);
        let ids = feeds.map(|(namespace, _)| namespace.id);
        ids.filter_map(|id| Some((id, self.coverages.lag(cx, id.placement_group())?))).collect()
    }

    pub(crate) fn obeys(&self, rule: FeedRule) -> bool {
        self.disabled_rule != Some(rule)
    }

    /// Reports to the engine which dead records it must keep. Call it before purge floors are set: they may cover deletes
    /// that a reader of the newest schema has not received.
    ///
    /// The horizon follows the clock of the slowest member, so no replica has purged above its own clock less the retention.
    pub(crate) fn retain_deletes<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        tracking: &Tracking,
    ) {
        let view = View { shard: &cx.store, wall: cx.wall };
        let promise = cx.schema.feeds().next().map(|_| tracking.least_promise(&view));
        let pace = promise.map_or(Pace::Present, |promise| self.pace(cx, tracking, promise));
        let time = self.aging.advance(cx.now, cx.store.clock_last(), pace);
        let time = time.min(promise.unwrap_or_default());
        let feeds = cx.schema.feeds().filter(|_| self.obeys(FeedRule::Retention));
        cx.store.set_purge_horizons(
            feeds.map(|(namespace, feed)| (namespace.id, horizon(time, feed.retention_ms()))),
        );
        // A reader needs no expired value, and under a quota none may wait for a node that is down.
        let limited = cx.schema.quotas().filter(|(_, quota)| quota.stored_bytes > 0);
        let limited = limited.map(|(namespace, _)| namespace).filter(|it| it.mode == Mode::Lww);
        let namespaces = cx.schema.feeds().map(|(namespace, _)| namespace).chain(limited);
        let mut ids = namespaces.map(|namespace| namespace.id).peekable();
        let now = ids.peek().map(|_| tracking.majority_clock().wall()).unwrap_or_default();
        cx.store.drop_expired_values(ids, now);
    }

    /// How far cursors and tombstones may age. `promise` is the least one of all members.
    fn pace<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        tracking: &Tracking,
        promise: Timestamp,
    ) -> Pace {
        let is_incomplete = |it: PartitionId| tracking.is_holder(it) && !cx.store.is_founded(it);
        let is_copying = || {
            tracking.is_receiving()
                || !cx.store.unknown_ranges().is_empty()
                || (cx.store.lost_after().is_some()
                    && cx.store.gaps().into_iter().any(is_incomplete))
        };
        if cx.network.topology.is_alone() || is_copying() {
            return Pace::Present;
        }
        let groups = cx.schema.feeds().map(|(namespace, _)| namespace.id.placement_group());
        let watermarks = groups.filter_map(|group| self.coverages.greatest_watermark(group));
        Pace::Cursor(watermarks.fold(promise, Timestamp::min))
    }

    /// Makes the engine record the changed keys of a namespace. Returns the end of its ring.
    fn follow<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        namespace: NamespaceId,
    ) -> RingPosition {
        self.followed.insert(namespace, cx.now);
        let end = cx.store.key_ring_end(namespace).unwrap_or_else(|| {
            let ring = cx.network.next_id();
            cx.store.follow_keys(namespace, ring);
            KeyRingPosition::new(ring, 0)
        });
        RingPosition {
            node: cx.network.topology.own().0,
            shard: cx.map.own(),
            ring: end.ring,
            offset: end.offset,
        }
    }
}

/// The timestamp that lies the retention before `clock`.
fn horizon(clock: Timestamp, retention_ms: u64) -> Timestamp {
    Timestamp::new(WallMicros(clock.wall().0.saturating_sub(retention_ms * 1000)), 0)
}

/// Whether this node's clock has passed every `as_of` and every watermark of the partition that was given without its
/// present data directory: see `anti_entropy/promises.rs`. Advances the clock if that is allowed.
pub(crate) fn has_passed_earlier_promises<D: Disk, R: Runtime>(
    view: &View<'_, D, R>,
    tracking: &Tracking,
    partition: PartitionId,
) -> bool {
    let is_passed = |promise| {
        view.shard.clock_observe(promise, view.wall).is_ok()
            && view.shard.clock_now(view.wall) >= promise
    };
    // The first gap of a directory is closed only after this has held.
    view.shard.is_founded(partition)
        || tracking.earlier_promises_max(partition).is_some_and(is_passed)
}

/// Whether this node may assign the timestamp of a write to the partition. The nodes of a new cluster have promised
/// nothing, and need not wait for a member that has never started.
#[inline]
pub(super) fn may_stamp<D: Disk, R: Runtime>(
    replication: &Replication,
    cx: &Context<D, R>,
    namespace: &str,
    partition: PartitionId,
) -> bool {
    let view = View { shard: &cx.store, wall: cx.wall };
    let tracking = &replication.replica.tracking;
    cx.store.lost_after().is_none()
        || (tracking.succession() != Succession::Unconfirmed
            && !crate::replica::succession::is_outnumbered(cx, tracking, partition)
            && (!(cx.may_lack_data() || cx.schema.feed(namespace).is_some())
                || !replication.feeds.obeys(FeedRule::EarlierPromises)
                || has_passed_earlier_promises(&view, tracking, partition)))
}

fn refusal(status: Status, message: impl Into<String>) -> AdminError {
    AdminError::Reported { status, message: message.into() }
}

fn refuse<D: Disk, R: Runtime>(cx: &Context<D, R>, origin: Origin, error: AdminError) {
    cx.refuse_later(origin, Failure::new(error.status(), &error.to_string()));
}

/// Begins an admitted request of a client, another shard or another node. `hops`: forwards between nodes so far.
pub(crate) fn begin<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    origin: Origin,
    deadline: Instant,
    hops: u8,
    mut request: ChangesRequest,
) {
    if request.flags & OWN_CLOCK == 0 && !may_idle(&request) {
        cx.timings.track(&origin, Stage::Queue, Label::of_namespace("feed", request.namespace));
    }
    let shard = cx.map.shard_of(request.first_token());
    if shard != cx.map.own() {
        let forwarded = match origin {
            Origin::Connection(..) => {
                cx.forward(shard, Opcode::Changes, request.to_vec().into(), deadline, origin)
            }
            origin => Err(origin),
        };
        return forwarded.unwrap_or_else(|origin| cx.refuse_later(origin, overloaded()));
    }
    if request.flags & OWN_CLOCK != 0 {
        return present::reply_with_own_clock(cx, &replication.replica.tracking, origin, &request);
    }
    let mut attempt = Attempt::new(cx.now, request.namespace, deadline, hops);
    if let Err(blocked) = begin_poll(replication, cx, origin, &mut attempt, &mut request) {
        admit::wait(cx, DataRequest::Changes(&request), attempt, blocked);
    }
}

/// One attempt of the same. Takes the contents of the request, unless it must wait.
pub(super) fn begin_poll<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    origin: Origin,
    attempt: &mut Attempt,
    request: &mut ChangesRequest,
) -> Result<(), Blocked> {
    let admitted = admit::admit_page(cx, DataRequest::Changes(request), attempt, origin)?;
    let Some(origin) = admitted else { return Ok(()) };
    let (request, Attempt { deadline, hops, .. }) = (std::mem::take(request), *attempt);
    let wait_ms =
        if is_copy(&request) { COPY_WAIT_MS } else { request.wait_ms.min(CHANGE_WAIT_MS_MAX) };
    // Half of the time is left for the page.
    let wait = (u64::from(wait_ms) * 1_000_000).min(deadline.nanos_since(cx.now) / 2);
    let poll = Poll {
        origin,
        request,
        deadline,
        wait_until: cx.now.after_nanos(wait),
        hops,
        present: None,
        left_out: Vec::new(),
        is_in_history: false,
    };
    serve(replication, cx, poll);
    Ok(())
}

/// Takes the next step of a request whose first token belongs to this shard.
fn serve<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    mut poll: Poll,
) {
    if poll.deadline <= cx.now {
        return refuse(cx, poll.origin, refusal(Status::EXPIRED, "the deadline had passed"));
    }
    if let Err(obstacle) = gate::may_serve(cx, RequestKind::Changes) {
        return cx.refuse_later(poll.origin, obstacle.failure());
    }
    let feed = match cursor::check(replication, cx, &poll.request) {
        Ok(feed) => feed,
        Err(error) => return refuse(cx, poll.origin, error),
    };
    let needs_majority = majority::is_requested(cx, &poll.request);
    if needs_majority && !cx.schema.has(Feature::Coordination) {
        return refuse(cx, poll.origin, refusal(Status::UNSUPPORTED, OLD_FORMAT));
    }
    let Replication { feeds, replica, forwards, .. } = replication;
    let group = feed.namespace.placement_group();
    let needs_majority = needs_majority && feeds.obeys(FeedRule::MajorityWrites);
    let coverage =
        feeds.coverages.of(cx, &replica.tracking, group, WATERMARK_NANOS, feeds.disabled_rule);
    let (served, unserved) = divide_ranges(&poll.request.ranges, &coverage.served);
    let (complete, slowest_node, incarnations) =
        (coverage.watermark, coverage.slowest_node.0, coverage.incarnations);
    let mut exceptions = poll.request.exceptions().map(|_| coverage.exceptions).unwrap_or_default();
    if needs_majority && !exceptions.nodes().is_empty() {
        let tracking = &replica.tracking;
        let confirmed = feeds.majorities.confirmed(
            cx,
            tracking,
            forwards,
            feed.namespace,
            &coverage.served,
            incarnations,
        );
        let reach = exceptions.reach(Timestamp::ZERO).min(confirmed);
        exceptions = Exceptions::new(reach, exceptions.nodes().iter().copied());
    }
    let is_served = served.first().is_some_and(|range| range.first == poll.request.first_token());
    // A replica with a full disk receives no writes. It serves a reader only if no other replica is available.
    let is_full = cx.store.space_level() >= SpaceLevel::RefuseData;
    if is_full && poll.hops > 0 && poll.request.position.node == cx.network.topology.own().0 {
        return refuse(cx, poll.origin, refusal(Status::UNAVAILABLE, DISK_FULL));
    }
    match other_server(cx, &poll, is_served && !(is_full && poll.hops == 0)) {
        Some(node) => return forward(replication, cx, poll, node),
        None if is_served => {}
        None => return refuse(cx, poll.origin, refusal(Status::UNAVAILABLE, NO_REPLICA)),
    }
    if !poll.is_in_history {
        match history::check_here(cx, feed) {
            Ok(None) => {}
            Ok(Some(own)) => return history::query_members(replication, cx, poll, own),
            Err(error) => return refuse(cx, poll.origin, error),
        }
    }
    if poll.request.flags & PRESENT != 0 && poll.present.is_none() {
        return present::request_clocks(replication, cx, poll);
    }
    if needs_majority
        && !poll.left_out.is_empty()
        && !majority::remains(cx, &served, &poll.left_out)
    {
        return refuse(cx, poll.origin, refusal(Status::UNAVAILABLE, NO_CLOCKS));
    }
    let watermark = match cursor::next(replication, cx, feed, complete, NodeId(slowest_node)) {
        Ok(watermark) => watermark,
        Err(_) if may_wait_for_cursor(replication, cx, &poll) => {
            return wait(&mut replication.feeds, cx, poll);
        }
        Err(error) => return refuse(cx, poll.origin, error),
    };
    let feeds = &mut replication.feeds;
    let position = feeds.follow(cx, watermark.namespace);
    let present = poll.present.unwrap_or_default();
    let head = ChangesHead { watermark, position, present, slowest_node, unserved };
    let is_current = poll.request.position == position && !poll.request.continues_pass();
    if is_current && may_wait(feeds, cx, &poll, &head, exceptions) {
        return wait(feeds, cx, poll);
    }
    if cx.tasks.len() >= TASKS_MAX {
        return cx.refuse_later(poll.origin, overloaded());
    }
    poll.request.bytes_max = page::size(poll.request.bytes_max);
    let known = poll.request.exceptions().unwrap_or_default();
    let is_linearizable = is_linearizable(cx, watermark.namespace);
    let reader = page::PageReader {
        voters: is_linearizable.then(|| Rc::clone(&cx.network.topology)),
        shard: cx.store.clone(),
        served,
        known,
        disabled_rule: feeds.disabled_rule,
    };
    cx.timings.enter(Some(&poll.origin), Stage::Disk);
    let memory = reserve(cx, Purpose::Pages, 2 * poll.request.bytes_max as usize, poll.deadline);
    cx.spawn(async move {
        let page = reader.read(&poll.request, head, exceptions, memory.await).await.map(Box::new);
        FeedResult::Step(poll, PollStep::PageRead { page, incarnations }).done()
    });
}

/// The reader then forgets its position in this replica's ring, so that its requests are no longer forwarded here.
const DISK_FULL: &str = "cannot read changes from this replica: its disk is full";
const NO_REPLICA: &str = "cannot read changes: no complete replica of the token range is reachable";
const NO_MAJORITY: &str = "cannot read changes: too few replicas of a changed key could vote";
const NO_CLOCKS: &str =
    "cannot read all acknowledged changes: a majority of the replicas is unreachable";
const NO_VOTE: &str = "this replica is incomplete, or has another topology";
const OLD_FORMAT: &str = "a feed with only a majority requires format version 6";

fn is_linearizable<D: Disk, R: Runtime>(cx: &Context<D, R>, namespace: NamespaceId) -> bool {
    cx.schema.get(namespace).is_some_and(|it| it.mode == Mode::Linearizable)
}

/// Begins an encoded [`FeedQuery`] of another shard or node.
pub(crate) fn serve_query<D: Disk, R: Runtime>(
    Replication { feeds, paxos, replica, .. }: &mut Replication,
    cx: &mut Context<D, R>,
    origin: Origin,
    deadline: Instant,
    body: &[u8],
) {
    let (namespace, query) = match FeedQuery::decode(body, cx.server_info.welcome.hash_seed) {
        Ok((namespace, query)) if is_linearizable(cx, namespace) => (namespace, query),
        Ok(_) => return cx.refuse_later(origin, no_namespace()),
        Err(malformed) => return refuse(cx, origin, refusal(Status::BAD_REQUEST, malformed.0)),
    };
    match query {
        FeedQuery::Votes { generation, records } => {
            votes::begin(cx, &replica.tracking, origin, deadline, namespace, generation, records);
        }
        FeedQuery::Repair(RecordId { token, stored, key }) => {
            let query = ChosenQuery { namespace, token, key: &key, ballot: stored.0 };
            paxos.find_chosen(cx, replica, query, deadline, origin);
        }
        FeedQuery::Tokens { after, wait_ms } => {
            let until = cx.now.after_nanos(u64::from(wait_ms.min(CHANGE_WAIT_MS_MAX)) * 1_000_000);
            feeds.token_polls.push(cx.now, TokenPoll { origin, namespace, after, until });
        }
        FeedQuery::Clock { generation } => {
            match majority::own_clock(cx, &mut replica.tracking, namespace, generation) {
                Some(clock) => {
                    let reply = Ok(clock.0.to_le_bytes().to_vec());
                    cx.spawn(std::future::ready(Done::Admin { origin, reply }));
                }
                None => refuse(cx, origin, refusal(Status::UNAVAILABLE, NO_VOTE)),
            }
        }
        FeedQuery::Turn { .. } if feeds.is_draining => {
            refuse(cx, origin, refusal(Status::SHUTTING_DOWN, "the server is draining"));
        }
        FeedQuery::Turn { token, key, request } => {
            feeds.turn_queries.push(TurnQuery { namespace, token, key, request, origin });
        }
    }
}

/// The replica to which a request is forwarded: the one that has the reader's ring, or any if this one cannot serve it.
fn other_server<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    poll: &Poll,
    is_served: bool,
) -> Option<NodeId> {
    let topology = &cx.network.topology;
    let replicas = topology.replicas(poll.request.first_token().partition(cx.map.partition_bits()));
    let routing = Routing::Changes { previous: NodeId(poll.request.position.node) };
    let request = PlanRequest { routing, replicas, hops: poll.hops, is_fit: is_served };
    let is_sender = |node| matches!(poll.origin, Origin::Forward { from, .. } if from.node == node);
    let accepts = |node| !is_sender(node) && cx.can(node, TAKES_FORWARDS, None);
    // The watermark of a replica stands still or lags if its disk is full or slow.
    let stores = |node| cx.can(node, STORES_PROMPTLY, Some(poll.request.first_token()));
    let is_fit = is_served && (poll.hops > 0 || stores(topology.own()));
    let (health, preferred) = (cx.health(), PlanRequest { is_fit, ..request });
    let planned = match plan(topology, health, cx.now, preferred, |it| accepts(it) && stores(it)) {
        Plan::Unavailable => plan(topology, health, cx.now, request, accepts),
        planned => planned,
    };
    match planned {
        Plan::Forward(node) => Some(node),
        Plan::Here | Plan::Unavailable => None,
    }
}

fn forward<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    poll: Poll,
    node: NodeId,
) {
    let route =
        Route { node, partition: poll.request.first_token().partition(cx.map.partition_bits()) };
    let request =
        ForwardRequest { opcode: Opcode::Changes, hops: poll.hops, body: poll.request.to_vec() };
    if let Err(origin) =
        replication.forwards.forward(cx, route, request, poll.deadline, poll.origin)
    {
        refuse(cx, origin, refusal(Status::UNAVAILABLE, NO_REPLICA));
    }
}

/// Whether a reply without records would have no news for the reader, and the request has time left.
fn may_wait<D: Disk, R: Runtime>(
    feeds: &Feeds,
    cx: &Context<D, R>,
    poll: &Poll,
    head: &ChangesHead,
    exceptions: Exceptions,
) -> bool {
    head.watermark == poll.request.since
        && poll.request.exceptions().is_none_or(|known| known == exceptions)
        && head.unserved.is_empty()
        && poll.present.is_none()
        && cx.now < poll.wait_until
        && !feeds.is_draining
}

/// Whether a request may wait seconds for a change. That time does not count as latency.
pub(crate) fn may_idle(request: &ChangesRequest) -> bool {
    request.wait_ms > 0 && !is_copy(request) && !request.continues_pass()
}

fn is_copy(request: &ChangesRequest) -> bool {
    request.since.timestamp == Timestamp::ZERO
}

/// Whether a full copy that cannot have a cursor yet has time left, and can expect one. A node that is down may hold it
/// back for long, so the reader receives that node's ID at once.
fn may_wait_for_cursor<D: Disk, R: Runtime>(
    replication: &Replication,
    cx: &Context<D, R>,
    poll: &Poll,
) -> bool {
    let stopped = replication.replica.tracking.handover().map(|handover| handover.node);
    let will_promise = |node| cx.can(node, MAY_RUN, None) || Some(node) == stopped;
    is_copy(&poll.request)
        && cx.now < poll.wait_until
        && !replication.feeds.is_draining
        && cx.network.topology.nodes().iter().all(|node| will_promise(node.id))
}

fn wait<D: Disk, R: Runtime>(feeds: &mut Feeds, cx: &Context<D, R>, poll: Poll) {
    if feeds.waiting.len() >= WAITING_MAX {
        return refuse(
            cx,
            poll.origin,
            refusal(Status::BUSY, "too many readers wait for changes on this shard"),
        );
    }
    let due = if feeds.waiting.is_empty() {
        cx.now.after_nanos(WATERMARK_NANOS)
    } else {
        feeds.checked.1
    };
    // Keys may have been written while its last page was read.
    feeds.checked = (Lsn::ZERO, due.min(poll.wait_until));
    feeds.waiting.push(poll);
}

/// Continues a request after its task has ended.
fn continue_poll<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
    mut poll: Poll,
    step: PollStep,
) {
    let (mut page, incarnations) = match step {
        PollStep::ClocksRead(Err(error)) | PollStep::HistoryChecked(Err(error)) => {
            return refuse(cx, poll.origin, error);
        }
        PollStep::HistoryChecked(Ok(())) => {
            poll.is_in_history = true;
            return serve(replication, cx, poll);
        }
        PollStep::ClocksRead(Ok(present)) => {
            poll.present = Some(present);
            // A single node has a new watermark at any time.
            replication.feeds.coverages.expire();
            return serve(replication, cx, poll);
        }
        PollStep::PageRead { page: Ok(page), incarnations } => (page, incarnations),
        PollStep::PageRead { page: Err(error), .. } => {
            if let Some(node) = other_server(cx, &poll, false) {
                return forward(replication, cx, poll, node);
            }
            let message = client_message(&error);
            let failure = cx.own_read_failure(poll.request.first_token(), &error, &message);
            return clients.answer(cx, poll.origin, &Answer::Failure(failure));
        }
    };
    match settle::advance(replication, cx, &poll, &mut page) {
        Progress::Settled => {}
        Progress::Waiting => return settle::wait(cx, poll, page, incarnations),
        Progress::Failed => {
            return match other_server(cx, &poll, false) {
                Some(node) => forward(replication, cx, poll, node),
                None => refuse(cx, poll.origin, refusal(Status::UNAVAILABLE, NO_MAJORITY)),
            };
        }
    }
    let ChangesPage { mut head, exceptions, records, next, is_from_ring } = *page;
    let records = records.encoded;
    // Tombstones may have been purged, or the namespace truncated, while the page was read.
    let feed = match cursor::check(replication, cx, &poll.request) {
        Ok(feed) => feed,
        Err(error) => return refuse(cx, poll.origin, error),
    };
    let Replication { feeds, replica, .. } = replication;
    let age_max = if feeds.obeys(FeedRule::WatermarkFirst) { u64::MAX } else { 0 };
    let group = feed.namespace.placement_group();
    let coverage = feeds.coverages.of(cx, &replica.tracking, group, age_max, feeds.disabled_rule);
    if age_max == 0 {
        head.watermark.timestamp = head.watermark.timestamp.max(coverage.watermark);
    }
    let is_same_feed = |it: &Watermark| (it.namespace, it.feed) == (feed.namespace, feed.feed);
    if coverage.incarnations != incarnations || !is_same_feed(&head.watermark) {
        // Records may have been dropped under the page.
        return serve(replication, cx, poll);
    }
    if is_from_ring && records.count() == 0 && may_wait(feeds, cx, &poll, &head, exceptions) {
        poll.request.position = head.position;
        return wait(feeds, cx, poll);
    }
    copy::complete_head(&mut head, exceptions, &poll.request, next.is_none(), cx.schema.level());
    let mut body =
        head.to_body(&records.into_body(next.as_ref().map(|(token, key)| (*token, &key[..]))));
    if poll.request.exceptions().is_some() {
        body = match &poll.left_out[..] {
            [] => exceptions.before(&body),
            left_out => exceptions.with_nodes(head.watermark.timestamp, left_out).before(&body),
        };
    }
    clients.answer(cx, poll.origin, &Answer::Raw(Status::OK, Value::Whole(&body)));
}

/// Continues the requests for which there may be news, and does what is due. Returns whether there were any.
#[inline]
pub(crate) fn turn<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
) -> bool {
    if cx.now >= replication.feeds.next_sweep {
        sweep(replication, cx);
    }
    let feeds = &mut replication.feeds;
    let has_answered = feeds.token_polls.due.is_some() && feeds.answer_token_polls(cx, clients);
    (!feeds.waiting.is_empty() && wake(replication, cx)) || has_answered
}

#[inline(never)]
fn wake<D: Disk, R: Runtime>(replication: &mut Replication, cx: &mut Context<D, R>) -> bool {
    let feeds = &mut replication.feeds;
    let (visible, is_due) = (cx.store.visible(), cx.now >= feeds.checked.1);
    if !is_due && visible == feeds.checked.0 {
        return false;
    }
    feeds.checked.0 = visible;
    let has_news = |poll: &mut Poll| {
        let ChangesRequest { since, position, .. } = poll.request;
        is_due
            || (!is_copy(&poll.request)
                && cx.store.key_ring_end(since.namespace)
                    != Some(KeyRingPosition::new(position.ring, position.offset)))
    };
    let woken: Vec<Poll> = feeds.waiting.extract_if(.., has_news).collect();
    let worked = !woken.is_empty();
    woken.into_iter().for_each(|poll| serve(replication, cx, poll));
    worked
}

/// Frees the rings that have no reader, and updates the watermarks for the metric.
#[cold]
fn sweep<D: Disk, R: Runtime>(replication: &mut Replication, cx: &Context<D, R>) {
    let Replication { feeds, replica, .. } = replication;
    feeds.next_sweep = cx.now.after_nanos(METRIC_NANOS);
    let is_unread =
        |_: &NamespaceId, requested: &mut Instant| cx.now.nanos_since(*requested) > FOLLOW_NANOS;
    feeds
        .followed
        .extract_if(.., is_unread)
        .for_each(|(namespace, _)| cx.store.unfollow_keys(namespace));
    for (namespace, _) in cx.schema.feeds() {
        let group = namespace.id.placement_group();
        feeds.coverages.of(cx, &replica.tracking, group, WATERMARK_NANOS, feeds.disabled_rule);
    }
    bounds::save(replication, cx);
}

/// The result of a task of a feed.
#[expect(clippy::large_enum_variant, reason = "it travels in a box")]
pub(crate) enum FeedResult {
    /// A step of a request has ended.
    Step(Poll, PollStep),
    /// The records of another replica's feed were compared with this replica's.
    VotesCast(CastVotes),
}

impl ServiceResult for FeedResult {
    const SERVICE: Service = Service::Feed;
}

impl FeedResult {
    pub(crate) fn finish<D: Disk, R: Runtime>(
        self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
        clients: &mut impl Responder,
    ) {
        match self {
            Self::Step(poll, step) => continue_poll(replication, cx, clients, poll, step),
            Self::VotesCast(votes) => votes::reply(cx, clients, votes),
        }
    }
}

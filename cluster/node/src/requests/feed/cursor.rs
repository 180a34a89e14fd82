//! Checks the cursor of a request, and issues the next one.
//!
//! A reader needs the deletes that the replica did not have when it read the reader's last page. They are stamped above the
//! cursor, and can only be purged after that page. So a cursor is issued under a retention only when all members are known
//! to have it, and is accepted while it is younger than that retention.
//!
//! Invariant: a cursor that may lack a delete is refused. The check uses the clock of `aging.rs`, from which this replica
//! also derives its purge horizon.

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::Timestamp;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::{ChangesRequest, Watermark};
use annulus_net::wire::status::Status;

use super::{FeedRule, Feeds, copy, history, horizon, refusal};
use crate::Replication;
use crate::commands::error::AdminError;
use crate::context::Context;
use crate::metadata::namespaces::{Feed, Mode, Namespace};
use crate::units::Span;

pub(super) const START_AGAIN: &str = "discard the copy and begin a new one without a cursor";

/// Returns the cursor of the request, with the identity of the feed also if a full copy begins.
pub(super) fn check<D: Disk, R: Runtime>(
    replication: &Replication,
    cx: &Context<D, R>,
    request: &ChangesRequest,
) -> Result<Watermark, AdminError> {
    check_by_own_schema(replication, cx, request).map_err(|error| {
        // A node that has just started, or has a new data directory, may not have the cluster's schema yet.
        let is_rebuilding = cx.is_replacing_lost_disk();
        match is_rebuilding || cx.watched.serving.may_be_removed(cx.now, cx.schema.generation()) {
            true => outdated_schema(),
            false => error,
        }
    })
}

fn check_by_own_schema<D: Disk, R: Runtime>(
    replication: &Replication,
    cx: &Context<D, R>,
    request: &ChangesRequest,
) -> Result<Watermark, AdminError> {
    let (generation, copy_began) = copy::split_generation(request.since.generation);
    let since = Watermark { generation, ..request.since };
    let (cluster, feeds) = (cx.server_info.welcome.cluster, &replication.feeds);
    let checks_identity = since.names_a_feed() && feeds.obeys(FeedRule::CursorIdentity);
    if checks_identity && since.cluster != cluster {
        let message = format!("the cursor belongs to another cluster; {START_AGAIN}");
        return Err(refusal(Status::CURSOR_OTHER_CLUSTER, message));
    }
    let namespace = cx.namespace(request.namespace).map_err(|it| refusal(it.status, it.message))?;
    let (name, feed) = (&namespace.name, cx.schema.feed(&namespace.name));
    if checks_identity && since.namespace != namespace.id {
        if cx.schema.is_future(since.namespace) && feed.is_some_and(|feed| feed.id() == since.feed)
        {
            return Err(outdated_schema());
        }
        let message = format!(
            "the cursor belongs to another namespace, or `{name}` was truncated or created again; {START_AGAIN}"
        );
        return Err(refusal(Status::CURSOR_OTHER_NAMESPACE, message));
    }
    let feed = feed.ok_or_else(|| no_feed(namespace))?;
    let group = namespace.id.placement_group().range();
    if !request.ranges.iter().all(|range| group.intersection(range) == Some(*range)) {
        return Err(refusal(
            Status::BAD_REQUEST,
            "a token range is outside the placement group of the namespace",
        ));
    }
    let retention_ms = feed.retention_ms_of(since.generation);
    if checks_identity && (since.feed != feed.id() || retention_ms.is_none()) {
        let message = format!(
            "the cursor is from before the change feed of `{name}` was last turned on, or from before the cluster \
             lost data; {START_AGAIN}"
        );
        return Err(refusal(Status::CURSOR_TOO_OLD, message));
    }
    let retention_ms = retention_ms.unwrap_or(feed.retention_ms());
    let is_copy = since.timestamp == Timestamp::ZERO;
    let oldest = if is_copy { copy_began } else { Some(since.timestamp) };
    if oldest.is_some_and(|it| is_expired(feeds, cx, it, retention_ms))
        && feeds.obeys(FeedRule::CursorAge)
    {
        // A restart has made this shard count a wait that the other replicas have not counted.
        let mut promises = replication.replica.tracking.promises();
        if let Some((node, _)) = promises.find(|(_, promise)| *promise == Timestamp::ZERO) {
            let message = format!(
                "cannot continue from the cursor on this node while it waits for node {}; see `annulus status`",
                node.0
            );
            return Err(refusal(Status::UNAVAILABLE, message));
        }
        let retention = Span(std::time::Duration::from_millis(retention_ms));
        let what = if is_copy { "the full copy has taken longer" } else { "the cursor is older" };
        let message = format!(
            "{what} than the {retention} for which `{name}` has kept its deletes; {START_AGAIN}. If a full copy takes \
             that long, first raise the retention with `annulus ns set {name} --changes`"
        );
        return Err(refusal(Status::CURSOR_TOO_OLD, message));
    }
    Ok(Watermark { cluster, feed: feed.id(), namespace: namespace.id, ..since })
}

/// The cursor after a page that begins now, at a replica that has all writes up to `complete`. `since` has passed
/// [`check`].
pub(super) fn next<D: Disk, R: Runtime>(
    replication: &Replication,
    cx: &Context<D, R>,
    since: Watermark,
    complete: Timestamp,
    slowest_node: NodeId,
) -> Result<Watermark, AdminError> {
    let feed = cx.schema.get(since.namespace).and_then(|it| cx.schema.feed(&it.name));
    let feed: &Feed = feed.expect("the cursor was checked in this loop iteration");
    // A cursor shows that all members had its generation.
    let lacking = |generation: u64| {
        member_without(replication, cx, generation).filter(|_| generation > since.generation)
    };
    let waits_for = |node: NodeId| {
        let message = format!(
            "cannot begin a full copy: its cursor waits for node {}; see `annulus status`",
            node.0
        );
        refusal(Status::UNAVAILABLE, message)
    };
    // All pages of a full copy have the generation of the first.
    let continues_copy = since.timestamp == Timestamp::ZERO && since.generation > 0;
    let is_usable = |generation: &u64| match continues_copy {
        true => *generation <= since.generation,
        false => lacking(*generation).is_none(),
    };
    let Some(generation) = feed.generations().find(is_usable) else {
        return Err(waits_for(feed.generations().last().and_then(lacking).unwrap_or(slowest_node)));
    };
    // The reader of such a page could never continue, and would keep the keys that are deleted next.
    let retention_ms = feed.retention_ms_of(generation).unwrap_or(0);
    if since.timestamp == Timestamp::ZERO
        && (complete == Timestamp::ZERO
            || is_expired(&replication.feeds, cx, complete, retention_ms)
            || history::check_here(cx, Watermark { timestamp: complete, ..since }).is_err())
    {
        return Err(waits_for(slowest_node));
    }
    Ok(Watermark {
        generation: generation.max(since.generation),
        timestamp: complete.max(since.timestamp),
        ..since
    })
}

/// A member that is not known to have had the schema of this generation.
pub(super) fn member_without<D: Disk, R: Runtime>(
    replication: &Replication,
    cx: &Context<D, R>,
    generation: u64,
) -> Option<NodeId> {
    let (topology, handover) = (&cx.network.topology, replication.replica.tracking.handover());
    let has_reached = |node| {
        node == topology.own()
            || generation <= replication.feeds.coverages.bounds.schema_epoch()
            || replication.settings.has_reached(node, generation)
            || handover.is_some_and(|it| it.node == node && it.schema_epoch >= generation)
    };
    topology.nodes().iter().map(|node| node.id).find(|node| !has_reached(*node))
}

fn is_expired<D: Disk, R: Runtime>(
    feeds: &Feeds,
    cx: &Context<D, R>,
    cursor: Timestamp,
    retention_ms: u64,
) -> bool {
    cursor < horizon(feeds.aging.read(cx.store.clock_last()), retention_ms)
}

fn outdated_schema() -> AdminError {
    refusal(
        Status::UNAVAILABLE,
        "cannot read changes: this node may not have the newest schema yet",
    )
}

fn no_feed(namespace: &Namespace) -> AdminError {
    let name = &namespace.name;
    let message = match namespace.mode {
        Mode::Lww | Mode::Linearizable => format!(
            "`{name}` has no change feed; turn it on with `annulus ns set {name} --changes 24h`"
        ),
        Mode::Siblings => {
            format!("`{name}` cannot have a change feed: its mode is `siblings`")
        }
    };
    refusal(Status::NO_FEED, message)
}

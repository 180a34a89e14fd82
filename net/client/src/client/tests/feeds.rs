//! Tests of the flags, retries and failover of change feeds, and a feed without records for the fake servers.

use annulus_model::TokenRange;
use annulus_wire::changes::{
    ChangesHead, ChangesRequest, EXCEPTIONS, Exceptions, MAJORITY, PRESENT, RingPosition, Watermark,
};
use annulus_wire::scan::Scan;

use super::failover::Cluster;
use super::registers::{COORDINATED, FEATURES, start};
use super::*;

#[derive(Default)]
pub(super) struct Feed {
    is_on: bool,
    /// Answers all requests with this status.
    failure: Option<Status>,
    refuses_majority: bool,
    /// The flags of all requests, except [`PRESENT`].
    flags: Vec<u16>,
    /// The position of the replies, and that of the last request.
    position: RingPosition,
    requested: RingPosition,
}

impl Feed {
    pub(super) fn handle(&mut self, replies: &mut Replies<'_>, ticket: Ticket, body: &[u8]) {
        let request = ChangesRequest::decode(body).unwrap();
        self.flags.push(request.flags & !PRESENT);
        self.requested = request.position;
        let is_refused = self.refuses_majority && request.flags & MAJORITY != 0;
        let failure = self.failure.or(is_refused.then_some(Status::UNSUPPORTED));
        if let Some(status) = failure.or((!self.is_on).then_some(Status::NO_FEED)) {
            return replies.failure(ticket, &Failure::new(status, "scripted failure"));
        }
        let (namespace, range) = (request.namespace, TokenRange::FULL);
        let timestamp = Timestamp(request.since.timestamp.0 + 1);
        let watermark = Watermark { feed: 1, timestamp, namespace, ..Watermark::default() };
        let scan = Scan { namespace, count_max: 0, bytes_max: 0, flags: 0, range, after: b"" };
        let page = Page::new(&scan, 1, 1).into_body(None);
        let position = self.position;
        let mut body = ChangesHead { watermark, position, ..ChangesHead::default() }.to_body(&page);
        if request.flags & EXCEPTIONS != 0 {
            body = Exceptions::default().before(&body);
        }
        replies.raw(ticket, Status::OK, body[..].into());
    }
}

fn change_feeds(cluster: &Cluster, change: impl Fn(&mut Feed)) {
    cluster.nodes.iter().for_each(|node| change(&mut node.store.feed.lock().unwrap()));
}

#[test]
fn linearizable_feed_uses_a_majority_where_it_can() {
    let (plain, majority) = (ChangesOptions::default(), EXCEPTIONS | MAJORITY);
    for (features, options, refuses_majority, expected) in [
        (FEATURES, plain.clone(), false, &[0][..]),
        (COORDINATED, plain.clone(), false, &[majority]),
        (COORDINATED, plain.clone(), true, &[majority, 0]),
        (COORDINATED, plain.allow_missing_nodes(), false, &[EXCEPTIONS]),
    ] {
        let (cluster, space) = start(features);
        change_feeds(&cluster, |it| (it.is_on, it.refuses_majority) = (true, refuses_majority));
        assert!(space.changes(options).last().unwrap().unwrap().cursor.is_some());
        let mut flags = cluster.nodes[0].store.feed.lock().unwrap().flags.clone();
        flags.dedup();
        assert_eq!(flags, expected);
    }
}

#[test]
fn feed_time_is_the_part_of_the_answered_time_that_feeds_take() {
    let (cluster, space) = start(FEATURES);
    change_feeds(&cluster, |it| it.is_on = true);
    let client = space.asynchronous().client.clone();
    space.get(b"k").unwrap();
    let before = client.metrics();
    assert!(before.answered_time > Duration::ZERO && before.feed_time == Duration::ZERO);
    space.changes(ChangesOptions::default()).last().unwrap().unwrap();
    let after = client.metrics();
    assert!(after.feed_time > Duration::ZERO);
    assert_eq!(after.answered_time - after.feed_time, before.answered_time);
}

#[test]
fn following_feed_gives_up_only_with_a_timeout_of_its_own() {
    let (cluster, space) = start(FEATURES);
    change_feeds(&cluster, |it| (it.is_on, it.failure) = (true, Some(Status::UNAVAILABLE)));
    let (namespace, options) = (space.asynchronous(), ChangesOptions::default().follow());
    let limited = options.clone().with_timeout(Duration::from_millis(200));
    assert!(matches!(space.changes(limited).next(), Some(Err(Error::NotStarted { .. }))));
    let mut feed = namespace.changes(options);
    // As if the outage had already lasted longer than the default.
    feed.shorten_timeout(Duration::from_millis(200));
    (0..4).for_each(|_| assert_eq!(block_on(feed.step()), Ok(ChangeBatch::default())));
    change_feeds(&cluster, |it| it.failure = None);
    assert!(block_on(feed.next_batch()).unwrap().is_some());
}

#[test]
fn feed_leaves_a_paused_node_without_the_retry_budget() {
    let cluster = Cluster::with(3, |_| {});
    let namespace = cluster.namespace(cluster.options()).asynchronous();
    change_feeds(&cluster, |it| it.is_on = true);
    let pool = &namespace.client().pool;
    while pool.retry().take() {}
    let _paused = cluster.pause(0);
    let mut feed = namespace.changes(ChangesOptions::default().follow());
    assert!(block_on(feed.step()).unwrap().cursor.is_some(), "the first request has timed out");
}

#[test]
fn lane_goes_to_the_node_of_its_position_and_forgets_it_when_that_pauses() {
    let cluster = Cluster::with(3, |_| {});
    let suspect_after_min = Duration::from_millis(300);
    let space = cluster.namespace(ClientOptions { suspect_after_min, ..cluster.options() });
    let position = RingPosition { node: 2, shard: 0, ring: 1, offset: 1 };
    change_feeds(&cluster, |it| (it.is_on, it.position) = (true, position));
    let requested = |node: usize| cluster.nodes[node].store.feed.lock().unwrap().requested;
    let mut batches = space.changes(ChangesOptions::default().follow());
    batches.nth(1).unwrap().unwrap();
    assert_eq!(requested(1), position);
    let _paused = cluster.pause(1);
    batches.next().unwrap().unwrap();
    assert_eq!([requested(0), requested(2)], [RingPosition::default(); 2]);
}

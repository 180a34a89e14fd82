//! Reads the change feed of a namespace: sends the requests of `changes_reader.rs`, and repeats those that fail.
//!
//! Invariant: each lane has at most one request or unread reply, so a slow application holds one page per lane and nothing
//! on the servers. A cursor is returned with or after all records that it covers.

mod due_keys;

use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use annulus_model::{Instant, NamespaceId, Record, limits};
use annulus_wire::changes::{ChangesRequest, Exceptions, Watermark};
use annulus_wire::hello::Mode;
use annulus_wire::status::Status;

use self::due_keys::DueKeys;
use super::cursor::Cursor;
use super::identity::Follower;
use super::target::{protocol_error, too_big};
use super::types::{Error, Result};
use super::{Client, Namespace, block_on};
use crate::UnreachableCause;
use crate::changes_reader::{ChangesReader, LaneId, Until, WAIT_MS};
use crate::expiry::Consumer;

/// Time for one request after the server's wait. A lost request is repeated then.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before a failed request is repeated. In a feed that never gives up, it doubles up to the second.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// How long a feed does without the flags that a node has refused, unless the application has required them.
const REFUSAL_PAUSE: Duration = Duration::from_secs(60);

/// Options of a change feed. By default, it returns a full copy and ends with a cursor.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ChangesOptions {
    /// Where to continue; `None` begins with a full copy.
    pub since: Option<Cursor>,
    /// Only keys that begin with these bytes.
    pub prefix: Vec<u8>,
    /// Whether the feed waits for further changes instead of ending.
    pub follows: bool,
    /// How long failures are retried, and how long a feed that ends waits for its cursor. The default is 30 s. A feed
    /// that follows retries without a limit, unless you set this option.
    pub timeout: Duration,
    /// See [`ChangesOptions::allow_missing_nodes`].
    pub allows_missing_nodes: bool,
    /// See [`ChangesOptions::report_expiry`].
    pub reports_expiry: bool,
    /// Distinguishes a `timeout` that was set to its default.
    has_set_timeout: bool,
}

impl Default for ChangesOptions {
    fn default() -> ChangesOptions {
        ChangesOptions {
            since: None,
            prefix: Vec::new(),
            follows: false,
            timeout: TIMEOUT_DEFAULT,
            allows_missing_nodes: false,
            reports_expiry: false,
            has_set_timeout: false,
        }
    }
}

impl ChangesOptions {
    /// Returns only the changes after this cursor.
    #[must_use]
    pub fn since(self, cursor: Cursor) -> ChangesOptions {
        ChangesOptions { since: Some(cursor), ..self }
    }

    /// Returns only keys that begin with `prefix`.
    #[must_use]
    pub fn with_prefix(self, prefix: impl Into<Vec<u8>>) -> ChangesOptions {
        ChangesOptions { prefix: prefix.into(), ..self }
    }

    /// Waits for further changes instead of ending.
    #[must_use]
    pub fn follow(self) -> ChangesOptions {
        ChangesOptions { follows: true, ..self }
    }

    /// Continues, and ends, without the writes that only a crashed or unreachable node may have. The cursor then
    /// [names those nodes](Cursor::missing_nodes), and a reader that continues from it receives their writes later.
    ///
    /// From format version 6, a linearizable feed needs no such option: it is complete with a majority of the replicas.
    #[must_use]
    pub fn allow_missing_nodes(self) -> ChangesOptions {
        ChangesOptions { allows_missing_nodes: true, ..self }
    }

    /// Reports the expiry of a key as a delete with the version and the `expiry_ms` of its value. Other deletes have an
    /// `expiry_ms` of 0. Omits renewals: puts with a TTL that repeat the value of a put with a TTL.
    ///
    /// The feed keeps about 400 bytes and the key for each key with a TTL, and confirms each expiry with a read. With
    /// [`ChangesOptions::since`], it first reads a full copy to find those keys, and returns the deletes of that copy.
    #[must_use]
    pub fn report_expiry(self) -> ChangesOptions {
        ChangesOptions { reports_expiry: true, ..self }
    }

    /// Sets [`ChangesOptions::timeout`].
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> ChangesOptions {
        ChangesOptions { timeout, has_set_timeout: true, ..self }
    }
}

/// Records of a change feed, a cursor, or both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeBatch {
    /// Puts and deletes. They may repeat and arrive out of order: keep the greatest version of each key. A delete
    /// replaces a put of the same version.
    pub records: Vec<Record>,
    /// A new cursor. Store it after these records, or together with them.
    pub cursor: Option<Cursor>,
}

type Exchange = Pin<Box<dyn Future<Output = Result<Vec<u8>>> + Send>>;

/// The change feed of a namespace. It holds no resources on the server.
pub struct ChangeFeed {
    namespace: Namespace,
    /// The ID that the requests name.
    id: NamespaceId,
    options: ChangesOptions,
    reader: ChangesReader,
    exchanges: Vec<(LaneId, Exchange)>,
    failing: Vec<FailingLane>,
    /// Temporary failures never end it.
    is_endless: bool,
    /// It requests exceptions in an `lww` namespace, so that keys still expire while a node is missing.
    wants_reach: bool,
    /// A node has refused the flags that the feed has chosen by itself. It omits them until this time.
    plain_until: Instant,
    due_keys: Option<DueKeys>,
    /// `reader` reads the full copy from which `due_keys` learns the keys before [`ChangesOptions::since`].
    is_reading_earlier: bool,
    /// The last cursor that was returned.
    returned: Option<Cursor>,
    has_reply: bool,
    /// Time spent waiting since the cursor has last risen, or a pass has last advanced.
    stalled: Duration,
}

/// A lane whose last request has failed.
struct FailingLane {
    id: LaneId,
    error: Error,
    /// For how long it has been failing.
    time: Duration,
    pause: Duration,
}

enum Event {
    Reply(LaneId, Result<Vec<u8>>),
    /// A batch of due keys was read, and these have expired.
    Checked(Vec<Record>),
}

impl std::fmt::Debug for ChangeFeed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChangeFeed").field("cursor", &self.returned).finish_non_exhaustive()
    }
}

impl Namespace {
    /// The change feed of the namespace, which `annulus ns set NAME --changes 24h` turns on.
    ///
    /// Without [`ChangesOptions::follow`], the feed returns every write that was acknowledged before its first
    /// [`ChangeFeed::next_batch`], and ends with a cursor that covers them.
    #[must_use]
    pub fn changes(&self, options: ChangesOptions) -> ChangeFeed {
        let consumer = options.reports_expiry.then_some(Consumer::Feed);
        ChangeFeed::new(self, options, consumer)
    }
}

fn reader_of(id: NamespaceId, options: &ChangesOptions, is_reading_earlier: bool) -> ChangesReader {
    let since = options.since.filter(|_| !is_reading_earlier);
    let watermark = since.map_or_else(Watermark::default, |cursor| cursor.watermark);
    let until =
        if options.follows || is_reading_earlier { Until::Stopped } else { Until::CaughtUp };
    let mut reader = ChangesReader::new(id, watermark, options.prefix.clone(), until);
    if options.allows_missing_nodes {
        reader.allow_missing_nodes(since.map(|it| it.exceptions).unwrap_or_default());
    }
    reader
}

impl ChangeFeed {
    /// The next records or the next cursor; `None` at the end. Dropping the future loses nothing.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`Status::CURSOR_TOO_OLD`], [`Status::CURSOR_OTHER_CLUSTER`] or
    /// [`Status::CURSOR_OTHER_NAMESPACE`]: discard the copy and begin a new one. [`Status::NO_FEED`]: the namespace has no
    /// feed. After [`Error::NotStarted`] and [`Error::Unreachable`], call it again to continue.
    pub async fn next_batch(&mut self) -> Result<Option<ChangeBatch>> {
        while !self.has_ended() {
            let batch = self.step().await?;
            if batch != ChangeBatch::default() {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    fn new(
        namespace: &Namespace,
        options: ChangesOptions,
        consumer: Option<Consumer>,
    ) -> ChangeFeed {
        let (id, is_reading_earlier) = (namespace.id(), consumer.and(options.since).is_some());
        let has_timeout = options.has_set_timeout || options.timeout != TIMEOUT_DEFAULT;
        ChangeFeed {
            namespace: namespace.clone(),
            id,
            reader: reader_of(id, &options, is_reading_earlier),
            is_endless: options.follows && !has_timeout,
            options,
            exchanges: Vec::new(),
            failing: Vec::new(),
            wants_reach: false,
            plain_until: Instant(0),
            due_keys: consumer.map(DueKeys::new),
            is_reading_earlier,
            returned: None,
            has_reply: false,
            stalled: Duration::ZERO,
        }
    }

    /// A feed that reports expiry and renewals, and retries without a limit.
    pub(super) fn for_mirror(namespace: &Namespace, options: ChangesOptions) -> ChangeFeed {
        ChangeFeed {
            is_endless: true,
            ..ChangeFeed::new(namespace, options, Some(Consumer::Mirror))
        }
    }

    /// Lets the feed of a mirror follow after it has ended.
    pub(super) fn continue_following(&mut self) {
        (self.options.follows, self.wants_reach) = (true, true);
        self.reader.continue_following();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.reader.is_finished()
            && self.due_keys.as_ref().is_none_or(|it| it.tracker.has_checked_all())
    }

    pub(super) fn has_reply(&self) -> bool {
        self.has_reply
    }

    /// The error of a request that is being repeated.
    pub(super) fn failure(&self) -> Option<Error> {
        let of_read = || self.due_keys.as_ref()?.failure();
        self.failing.last().map(|lane| lane.error.clone()).or_else(of_read)
    }

    /// Handles the end of one request of a feed that has not ended. The batch may be empty.
    pub(super) async fn step(&mut self) -> Result<ChangeBatch> {
        self.check_options()?;
        // Fails for a closed client, whose errors would otherwise be retried.
        let client = self.namespace.client.local()?.into_owned();
        self.check_progress()?;
        self.choose_flags(&client);
        let began = self.now();
        let event = self.next_event(&client).await;
        let waited = Duration::from_nanos(self.now().nanos_since(began));
        self.stalled += waited;
        self.failing.iter_mut().for_each(|lane| lane.time += waited);
        match event {
            Event::Reply(lane, Ok(body)) => self.accept(lane, &body),
            Event::Reply(lane, Err(error)) => {
                self.note_failure(lane, error, waited).map(|()| ChangeBatch::default())
            }
            Event::Checked(records) => {
                if self.reader.is_finished() && self.failure().is_none() {
                    self.stalled = Duration::ZERO;
                }
                Ok(ChangeBatch { records, cursor: self.cursor().filter(|_| self.has_ended()) })
            }
        }
    }

    #[cfg(test)]
    pub(super) fn shorten_timeout(&mut self, timeout: Duration) {
        self.options.timeout = timeout;
    }

    fn now(&self) -> Instant {
        self.namespace.client.pool.timer.clock.now()
    }

    fn check_options(&self) -> Result<()> {
        let ChangesOptions { since, prefix, .. } = &self.options;
        if prefix.len() > limits::KEY_SIZE_MAX {
            return Err(too_big("prefix", limits::KEY_SIZE_MAX));
        }
        if self.has_reply || since.is_none_or(|cursor| cursor.covers_prefix(prefix)) {
            return Ok(());
        }
        let message =
            "the cursor was issued for another key prefix; use that prefix, or begin a full copy";
        Err(Error::Refused { status: Status::BAD_REQUEST, detail: 0, message: message.to_owned() })
    }

    /// Turns on the flags that need no option. The feature of a majority can appear at any time.
    fn choose_flags(&mut self, client: &Client) {
        if self.reader.has_exceptions() || self.now() < self.plain_until {
            return;
        }
        if self.namespace.mode() != Mode::Linearizable {
            if self.wants_reach {
                self.reader.allow_missing_nodes(Exceptions::default());
            }
        } else if client.pool.is_coordinating() {
            let unused = self.options.since.filter(|it| self.reader.cursor() == Some(it.watermark));
            self.reader.use_majority(unused.map(|it| it.exceptions).unwrap_or_default());
        }
    }

    /// Sends the requests that are due, and waits for the end of any.
    async fn next_event(&mut self, client: &Client) -> Event {
        while let Some((lane, request)) = self.reader.next_request() {
            let failing = self.failing.iter().find(|it| it.id == lane);
            let pause = failing.map_or(Duration::ZERO, |it| it.pause);
            let timeout =
                REQUEST_TIMEOUT.min(self.options.timeout) + Duration::from_millis(WAIT_MS.into());
            self.exchanges
                .push((lane, Box::pin(exchange(self.namespace.clone(), request, pause, timeout))));
        }
        std::future::poll_fn(|context| {
            // The newest first, which sends them. Those that have ended are replaced by their results.
            let mut oldest_ended = None;
            for (at, (_, exchange)) in self.exchanges.iter_mut().enumerate().rev() {
                if let Poll::Ready(reply) = exchange.as_mut().poll(context) {
                    *exchange = Box::pin(std::future::ready(reply));
                    oldest_ended = Some(at);
                }
            }
            if let Some(due_keys) = &mut self.due_keys
                && let Poll::Ready(expired) =
                    due_keys.poll_expired(&self.namespace, client, context)
            {
                return Poll::Ready(Event::Checked(expired));
            }
            let Some(at) = oldest_ended else { return Poll::Pending };
            let (lane, mut exchange) = self.exchanges.remove(at);
            exchange.as_mut().poll(context).map(|reply| Event::Reply(lane, reply))
        })
        .await
    }

    fn cursor(&self) -> Option<Cursor> {
        Some(Cursor::new(self.reader.cursor()?, self.reader.exceptions(), &self.options.prefix))
    }

    fn accept(&mut self, lane: LaneId, body: &[u8]) -> Result<ChangeBatch> {
        let was_in_pass = self.reader.is_in_pass(lane);
        let received = self.reader.accept(lane, body).map_err(protocol_error)?;
        self.has_reply = true;
        self.failing.retain(|it| it.id != lane);
        let cursor = self.cursor();
        if was_in_pass || cursor.is_none() && !received.is_empty() {
            self.stalled = Duration::ZERO;
        }
        let received = received.iter().map(|record| record.to_owned());
        let records = match self.due_keys.as_mut().map(|it| &mut it.tracker) {
            None => received.collect(),
            Some(tracker) if self.is_reading_earlier => {
                let records = received.filter_map(|it| tracker.accept_earlier(it)).collect();
                self.leave_earlier_copy(cursor);
                return Ok(ChangeBatch { records, cursor: None });
            }
            Some(tracker) => {
                let records = received.filter_map(|it| tracker.accept(it)).collect();
                cursor.iter().for_each(|it| tracker.advance(it.timestamp(), it.reach()));
                records
            }
        };
        // The last batch always has a cursor.
        let known = self.returned.or(self.options.since).filter(|_| !self.has_ended());
        let cursor = cursor.filter(|cursor| Some(*cursor) != known);
        if cursor.is_some() {
            (self.returned, self.stalled) = (cursor, Duration::ZERO);
        }
        Ok(ChangeBatch { records, cursor })
    }

    /// Continues from [`ChangesOptions::since`] once the copy contains everything before it. The nodes then refuse a
    /// cursor of another feed.
    fn leave_earlier_copy(&mut self, of_copy: Option<Cursor>) {
        let Some((copy, since)) = of_copy.zip(self.options.since) else { return };
        let feed_of = |it: Cursor| (it.watermark.cluster, it.watermark.feed);
        if copy.reach() >= since.timestamp() || feed_of(copy) != feed_of(since) {
            (self.is_reading_earlier, self.stalled) = (false, Duration::ZERO);
            self.reader = reader_of(self.id, &self.options, false);
            self.exchanges.clear();
            self.failing.clear();
        }
    }

    /// Returns the error unless the request is repeated silently.
    fn note_failure(&mut self, lane: LaneId, error: Error, waited: Duration) -> Result<()> {
        match &error {
            Error::NotStarted { status: Status::BUSY | Status::RATE_LIMITED, .. } => {
                self.reader.retry(lane)
            }
            _ => self.reader.retry_elsewhere(lane),
        }
        if self.namespace.id() != self.id {
            return self.follow_name();
        }
        match error {
            Error::NotStarted { .. } | Error::Unreachable { .. } => {}
            Error::Refused { status: Status::UNSUPPORTED, .. }
                if self.reader.has_requested_exceptions(lane)
                    && !self.options.allows_missing_nodes =>
            {
                self.reader.require_all_nodes();
                self.plain_until = self.namespace.client.deadline(Some(REFUSAL_PAUSE));
                return Ok(());
            }
            _ => return Err(self.namespace.explain(error)),
        }
        if self.is_endless && error.has_cause(UnreachableCause::WrongCluster) {
            return Err(as_cursor_error(error));
        }
        // With TLS, another cluster shows as an unknown certificate.
        let gives_up = !self.is_endless || error.has_cause(UnreachableCause::Certificate);
        let pause_max = if self.is_endless { RETRY_PAUSE_MAX } else { RETRY_PAUSE };
        match self.failing.iter_mut().find(|it| it.id == lane) {
            None => {
                let error = error.clone();
                self.failing.push(FailingLane {
                    id: lane,
                    error,
                    time: waited,
                    pause: RETRY_PAUSE,
                });
            }
            Some(failing) if gives_up && failing.time >= self.options.timeout => {
                (failing.time, self.stalled) = (Duration::ZERO, Duration::ZERO);
                return Err(as_cursor_error(error));
            }
            Some(failing) => {
                (failing.error, failing.pause) = (error.clone(), pause_max.min(2 * failing.pause));
            }
        }
        let is_rejected = error.has_cause(UnreachableCause::LoginRefused)
            && self.namespace.client.local().is_ok_and(|it| it.pool.is_login_rejected());
        if is_rejected { Err(error) } else { Ok(()) }
    }

    /// The name now belongs to another namespace.
    fn follow_name(&mut self) -> Result<()> {
        if self.has_reply {
            let name = self.namespace.name();
            let message = format!(
                "namespace `{name}` was dropped and created again; discard the copy and begin a new one"
            );
            return Err(Error::Refused {
                status: Status::CURSOR_OTHER_NAMESPACE,
                detail: 0,
                message,
            });
        }
        self.id = self.namespace.id();
        self.reader = reader_of(self.id, &self.options, self.is_reading_earlier);
        Ok(())
    }

    /// A feed that ends fails if its cursor stands still, or it cannot read the due keys.
    fn check_progress(&mut self) -> Result<()> {
        // A failing lane has a more specific error.
        if self.options.follows || !self.failing.is_empty() || self.stalled < self.options.timeout {
            return Ok(());
        }
        self.stalled = Duration::ZERO;
        if let Some(error) = self.failure().filter(|_| self.reader.is_finished()) {
            return Err(error);
        }
        let node = self.reader.slowest_node();
        let message = format!(
            "the cursor cannot advance because it waits for node {node}; see `annulus status`"
        );
        Err(Error::not_started(Status::UNAVAILABLE, message))
    }
}

/// A client never connects to another cluster than its first. If a new one has replaced that, the feed cannot continue.
fn as_cursor_error(error: Error) -> Error {
    match &error {
        Error::Unreachable { what } if error.has_cause(UnreachableCause::WrongCluster) => {
            let message = format!(
                "another cluster now runs at these addresses ({what}); connect again, discard the copy and \
                 begin a new one"
            );
            Error::Refused { status: Status::CURSOR_OTHER_CLUSTER, detail: 0, message }
        }
        _ => error,
    }
}

/// Sends one request after a pause, and returns the body of its reply.
async fn exchange(
    namespace: Namespace,
    mut request: ChangesRequest,
    pause: Duration,
    timeout: Duration,
) -> Result<Vec<u8>> {
    let client = namespace.client.local()?;
    let requesting = async {
        if !pause.is_zero() {
            // A dropped timer releases its waits: the client is being dropped.
            let _ = client.pool.timer.wait_until(client.deadline(Some(pause))).await;
        }
        let deadline = client.deadline(Some(timeout));
        namespace.connect_after_fork(&client, deadline).await?;
        let mut follower = Follower::new(&namespace.identity, &client, deadline);
        loop {
            match client.settle_changes(&mut request, deadline).await {
                Err(error)
                    if follower.should_resend(request.namespace, &error).await
                        && namespace.id() == request.namespace => {}
                answer => return Ok(answer?.body),
            }
        }
    };
    client.while_open(requesting).await
}

/// The batches of a change feed, for a [`BlockingNamespace`](super::BlockingNamespace). After an error that
/// [`ChangeFeed::next_batch`] describes as temporary, the iterator continues; after any other it ends.
#[derive(Debug)]
pub struct ChangeBatches {
    feed: Option<ChangeFeed>,
}

impl ChangeBatches {
    pub(super) fn new(feed: ChangeFeed) -> ChangeBatches {
        ChangeBatches { feed: Some(feed) }
    }
}

impl Iterator for ChangeBatches {
    type Item = Result<ChangeBatch>;

    fn next(&mut self) -> Option<Result<ChangeBatch>> {
        let next = block_on(self.feed.as_mut()?.next_batch()).transpose();
        if !matches!(next, Some(Ok(_) | Err(Error::NotStarted { .. } | Error::Unreachable { .. })))
        {
            self.feed = None;
        }
        next
    }
}

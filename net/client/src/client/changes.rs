//! Reads the change feed of a namespace: sends the requests of `changes_reader.rs`, and repeats those that fail.
//!
//! Invariant: each lane has at most one request or unread reply, so a slow application holds one page per lane and nothing
//! on the servers. A cursor is returned with or after all records that it covers.

use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use annulus_model::{Instant, NamespaceId, Record, limits};
use annulus_wire::changes::{ChangesRequest, Watermark};
use annulus_wire::request::Outgoing;
use annulus_wire::status::Status;

use super::cursor::Cursor;
use super::health::Kind;
use super::identity::Follower;
use super::race::RequestSpec;
use super::target::{protocol_error, too_big};
use super::types::{Error, Result};
use super::{Effect, Namespace, block_on};
use crate::UnreachableCause;
use crate::changes_reader::{ChangesReader, LaneId, Until, WAIT_MS};
use crate::hedging::Subject;

/// Time for one request after the server's wait. A lost request is repeated then.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before a failed request is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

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
    /// How long failures are retried, and how long a feed that ends waits for its cursor. The default is 30 s.
    pub timeout: Duration,
    /// See [`ChangesOptions::allow_missing_nodes`].
    pub allows_missing_nodes: bool,
}

impl Default for ChangesOptions {
    fn default() -> ChangesOptions {
        ChangesOptions {
            since: None,
            prefix: Vec::new(),
            follows: false,
            timeout: Duration::from_secs(30),
            allows_missing_nodes: false,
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
    #[must_use]
    pub fn allow_missing_nodes(self) -> ChangesOptions {
        ChangesOptions { allows_missing_nodes: true, ..self }
    }

    /// Sets [`ChangesOptions::timeout`].
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> ChangesOptions {
        ChangesOptions { timeout, ..self }
    }
}

/// Records of a change feed, a cursor, or both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeBatch {
    /// Puts and deletes. They may repeat and arrive out of order: keep the greatest version of each key.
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
    /// The lanes whose last request has failed, and for how long they have been failing.
    failing: Vec<(LaneId, Duration)>,
    /// The last cursor that was returned.
    returned: Option<Cursor>,
    has_reply: bool,
    /// Time spent waiting since the cursor has last risen, or a pass has last advanced.
    stalled: Duration,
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
        let id = self.id();
        ChangeFeed {
            namespace: self.clone(),
            id,
            reader: reader_of(id, &options),
            options,
            exchanges: Vec::new(),
            failing: Vec::new(),
            returned: None,
            has_reply: false,
            stalled: Duration::ZERO,
        }
    }
}

fn reader_of(id: NamespaceId, options: &ChangesOptions) -> ChangesReader {
    let since = options.since.map_or_else(Watermark::default, |cursor| cursor.watermark);
    let until = if options.follows { Until::Stopped } else { Until::CaughtUp };
    let mut reader = ChangesReader::new(id, since, options.prefix.clone(), until);
    if options.allows_missing_nodes {
        reader.allow_missing_nodes(options.since.map(|it| it.exceptions).unwrap_or_default());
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
        self.check_options()?;
        while !self.reader.is_finished() {
            // Otherwise the failures of a closed client would be retried.
            self.namespace.client.pool.check_open()?;
            self.check_progress()?;
            let began = self.now();
            let (lane, reply) = self.next_reply().await;
            let waited = Duration::from_nanos(self.now().nanos_since(began));
            self.stalled += waited;
            self.failing.iter_mut().for_each(|(_, time)| *time += waited);
            let batch = match reply {
                Ok(body) => self.accept(lane, &body)?,
                Err(error) => {
                    self.note_failure(lane, error, waited)?;
                    continue;
                }
            };
            if batch != ChangeBatch::default() {
                return Ok(Some(batch));
            }
        }
        Ok(None)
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

    /// Sends the requests that are due, and waits for the end of any.
    async fn next_reply(&mut self) -> (LaneId, Result<Vec<u8>>) {
        while let Some((lane, request)) = self.reader.next_request() {
            let is_retry = self.failing.iter().any(|(failing, _)| *failing == lane);
            let pause = if is_retry { RETRY_PAUSE } else { Duration::ZERO };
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
            let Some(at) = oldest_ended else { return Poll::Pending };
            let (lane, mut exchange) = self.exchanges.remove(at);
            exchange.as_mut().poll(context).map(|reply| (lane, reply))
        })
        .await
    }

    fn accept(&mut self, lane: LaneId, body: &[u8]) -> Result<ChangeBatch> {
        let was_in_pass = self.reader.is_in_pass(lane);
        let records = self.reader.accept(lane, body).map_err(protocol_error)?;
        self.has_reply = true;
        self.failing.retain(|(failing, _)| *failing != lane);
        let cursor = self
            .reader
            .cursor()
            .map(|it| Cursor::new(it, self.reader.exceptions(), &self.options.prefix));
        // The last batch always has a cursor.
        let known = self.returned.or(self.options.since).filter(|_| !self.reader.is_finished());
        let cursor = cursor.filter(|cursor| Some(*cursor) != known);
        if cursor.is_some() || was_in_pass || self.reader.cursor().is_none() && !records.is_empty()
        {
            self.stalled = Duration::ZERO;
        }
        self.returned = cursor.or(self.returned);
        Ok(ChangeBatch {
            records: records.iter().map(|record| record.to_owned()).collect(),
            cursor,
        })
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
        if !matches!(error, Error::NotStarted { .. } | Error::Unreachable { .. }) {
            return Err(self.namespace.explain(error));
        }
        match self.failing.iter_mut().find(|(failing, _)| *failing == lane) {
            None => self.failing.push((lane, waited)),
            Some((_, time)) if *time >= self.options.timeout => {
                (*time, self.stalled) = (Duration::ZERO, Duration::ZERO);
                return Err(as_cursor_error(error));
            }
            Some(_) => {}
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
        self.reader = reader_of(self.id, &self.options);
        Ok(())
    }

    /// A feed that ends fails if its cursor stands still.
    fn check_progress(&mut self) -> Result<()> {
        // A failing lane has a more specific error.
        if self.options.follows || !self.failing.is_empty() || self.stalled < self.options.timeout {
            return Ok(());
        }
        self.stalled = Duration::ZERO;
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
    request: ChangesRequest,
    pause: Duration,
    timeout: Duration,
) -> Result<Vec<u8>> {
    let client = namespace.client.local()?;
    let requesting = pin!(async {
        if !pause.is_zero() {
            // A dropped timer releases its waits: the client is being dropped.
            let _ = client.pool.timer.wait_until(client.deadline(Some(pause))).await;
        }
        let (deadline, body) = (client.deadline(Some(timeout)), request.to_vec());
        namespace.connect_after_fork(&client, deadline).await?;
        let mut follower = Follower::new(&namespace.identity, &client, deadline);
        let spec = RequestSpec {
            token: Some(request.first_token()),
            request: &Outgoing::Changes(&body),
            subject: Subject::Query,
            kind: Kind::Long,
            deadline,
        };
        loop {
            match client.settle(&spec).await {
                Err(error)
                    if follower.should_resend(request.namespace, &error).await
                        && namespace.id() == request.namespace => {}
                answer => return Ok(answer?.body),
            }
        }
    });
    client.in_this_process(Effect::None, requesting).await?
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

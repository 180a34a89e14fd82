//! Carries out the actions of a [`Lease`] on the client's connections for locks, as one task of its background thread.
//!
//! Invariant: the task runs until the lease is done, whatever happens to the caller's future, so a write is never left
//! without its clean-up. Only the end of [`Client::close`] stops it earlier.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use annulus_model::{Instant, Token};
use annulus_wire::fields::Condition;
use annulus_wire::status::Status;
use futures_channel::oneshot;

use super::LockOptions;
use crate::client::latch::Latch;
use crate::client::order::{Intent, OrderGuard};
use crate::client::persistent::NEVER;
use crate::client::pool::system_random;
use crate::client::threads::{lock, push_waiter};
use crate::client::timer::nanos_of;
use crate::client::types::{Error, Read, ReadOptions, Result, WriteOptions};
use crate::client::waiter::{Waiter, cannot_wait};
use crate::client::{Client, Namespace};
use crate::lease::{Action, Clocks, Lease, LeaseOptions, Outcome};

/// Timers stand still during a suspension. After one, a caller notices its loss within this time, in nanoseconds.
const LOSS_CHECK_NANOS: u64 = 200_000_000;
/// The same for a renewal that has become due.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// Most writes of waiting calls in flight, so that renewals find room in the nodes' windows.
const ACQUIRING_WRITES_MAX: u64 = 128;
/// How long the clean-up waits for the reply to CANCEL.
const CANCEL_WAIT: Duration = Duration::from_millis(250);

/// What a lock shares with its task.
pub(super) struct Claim {
    /// The application's client.
    client: Client,
    state: Mutex<State>,
    /// Set by [`Claim::end`].
    ended: Latch,
    /// Set when the task has noticed the end of the lease.
    lost: Latch,
}

struct State {
    lease: Lease,
    /// The callers that wait for the removal of the key; `None` once the task has ended.
    releases: Option<Vec<oneshot::Sender<Error>>>,
}

struct Task {
    claim: Arc<Claim>,
    /// On the connections for locks, and without an order.
    namespace: Namespace,
    key: Vec<u8>,
    /// No other claim has the same.
    value: Vec<u8>,
    ttl: Duration,
    limit: Instant,
    waiter: Waiter,
    /// Receives the fencing token.
    caller: Option<oneshot::Sender<Result<u64>>>,
    /// Why the last request has not granted the lock, or has failed.
    error: Error,
}

impl Claim {
    /// Starts the acquisition, which continues until [`Claim::end`]. `client` must be [local](Client::local).
    pub(super) fn start(
        namespace: &Namespace,
        client: &Client,
        key: &[u8],
        options: &LockOptions,
    ) -> Result<(Arc<Claim>, oneshot::Receiver<Result<u64>>)> {
        let LockOptions { ttl, ref owner, wait } = *options;
        if nanos_of(ttl) < Lease::TTL_NANOS_MIN {
            return Err(Error::bad_request("the TTL of a lock must be at least 2 s"));
        }
        let limit = wait.map_or(NEVER, |wait| client.deadline(Some(wait)));
        let options = LeaseOptions {
            ttl_nanos: nanos_of(ttl),
            limit,
            timeout_nanos: nanos_of(client.pool.options.timeout),
            seed: client.pool.retry().random(),
        };
        let lease = Lease::new(options, client.pool.timer.clock.both());
        let claim = Arc::new(Claim {
            client: client.clone(),
            state: Mutex::new(State { lease, releases: Some(Vec::new()) }),
            ended: Latch::default(),
            lost: Latch::default(),
        });
        let separator = if owner.is_empty() { "" } else { " " };
        let value = format!("{:016x}{:016x}{separator}{owner}", system_random()?, system_random()?);
        let namespace = Namespace { client: client.for_locks()?, ..namespace.unordered() };
        let (caller, acquired) = oneshot::channel();
        let task = Task {
            claim: Arc::clone(&claim),
            waiter: Waiter::new(&namespace, key),
            namespace,
            key: key.to_vec(),
            value: value.into(),
            ttl,
            limit,
            caller: Some(caller),
            error: Error::closed(),
        };
        client.pool.lock_tasks.spawn(task.run())?;
        Ok((claim, acquired))
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// The rest of the lease.
    pub(super) fn held_nanos(&self) -> u64 {
        let pool = &self.client.pool;
        if !pool.process.is_current() || pool.check_open().is_err() {
            return 0;
        }
        self.with_lease(|lease, now| lease.held_nanos(now))
    }

    /// Returns whether the lock was lost before `limit`.
    pub(super) async fn wait_for_loss(&self, limit: Instant) -> bool {
        let timer = &self.client.pool.timer;
        while let left @ 1.. = self.held_nanos() {
            let now = timer.clock.now();
            if now >= limit {
                return false;
            }
            let until = now.after_nanos(left.min(LOSS_CHECK_NANOS)).min(limit);
            self.lost.interrupt(timer.wait_until(until)).await;
        }
        true
    }

    /// Ends the lease or its acquisition. The task then removes the claim's value.
    pub(super) fn end(&self) {
        if self.client.pool.process.is_current() {
            lock(&self.state).lease.end();
            self.ended.set();
            self.lost.set();
        }
    }

    /// Ends the lease, and waits until the key is deleted, a request has failed, or the key has expired.
    pub(super) async fn release(&self) -> Result<()> {
        if !self.client.pool.process.is_current() {
            return Ok(());
        }
        let (was_held, (sender, failure)) = (self.held_nanos() > 0, oneshot::channel());
        let expiry = self.with_lease(|it, now| now.monotonic.after_nanos(it.ttl_left_nanos(now)));
        match &mut lock(&self.state).releases {
            Some(releases) => push_waiter(releases, sender),
            None => return Ok(()),
        }
        self.end();
        self.client.within(expiry, failure).await.filter(|_| was_held).map_or(Ok(()), Err)
    }

    /// The clocks are read under the mutex, so a renewal cannot undo a loss that was reported.
    fn with_lease<T>(&self, visit: impl FnOnce(&mut Lease, Clocks) -> T) -> T {
        let mut state = lock(&self.state);
        visit(&mut state.lease, self.client.pool.timer.clock.both())
    }
}

impl Task {
    async fn run(mut self) {
        let (claim, connections) = (Arc::clone(&self.claim), self.namespace.client.clone());
        let mut following = pin!(self.follow_lease());
        if claim.client.pool.closed.interrupt(following.as_mut()).await.is_none() {
            claim.end();
            connections.pool.closed.interrupt(following).await;
        }
        claim.end();
        let releases = lock(&claim.state).releases.take();
        // Outside the lock, because it calls the application's wakers.
        drop(releases);
    }

    async fn follow_lease(&mut self) {
        let claim = Arc::clone(&self.claim);
        loop {
            let (action, is_ending) = claim.with_lease(|it, now| (it.next(now), it.is_ending()));
            self.report_progress();
            let must_finish =
                is_ending || matches!(action, Action::Put { condition: Condition::IfAbsent, .. });
            // Boxed, so that a sleeping task is small.
            let performing = Box::pin(self.perform(action));
            let result = match action {
                Action::Done => return,
                _ if must_finish => Some(performing.await),
                _ => claim.ended.interrupt(performing).await,
            };
            let outcome = match result {
                _ if matches!(action, Action::Sleep { .. }) => continue,
                None => Outcome::Unknown,
                Some(Ok(outcome)) => outcome,
                Some(Err(error)) => self.note_error(action, error),
            };
            claim.with_lease(|lease, now| lease.receive(outcome, now));
            if is_ending
                && let Outcome::NotStarted { .. } | Outcome::Unknown | Outcome::Refused = outcome
            {
                let releases = lock(&claim.state).releases.replace(Vec::new());
                releases.into_iter().flatten().for_each(|it| _ = it.send(self.error.clone()));
            }
        }
    }

    /// Wakes the caller when the acquisition has ended, and those who wait for a loss.
    fn report_progress(&mut self) {
        let (is_acquiring, token, is_held) =
            self.claim.with_lease(|it, now| (it.is_acquiring(), it.token(), it.is_held(now)));
        if is_acquiring {
            return;
        }
        if let Some(caller) = self.caller.take() {
            // A caller that is gone has ended the claim.
            let _ = caller.send(token.ok_or_else(|| self.error.clone()));
        }
        if !is_held {
            self.claim.lost.set();
        }
    }

    /// The outcome of an action that is no request has no meaning.
    async fn perform(&mut self, action: Action) -> Result<Outcome> {
        let client = &self.namespace.client.clone();
        let timer = &client.pool.timer;
        let timeout = |it: Instant| Some(Duration::from_nanos(it.nanos_since(timer.clock.now())));
        match action {
            Action::Get { deadline } => {
                // The requests of a forked process need the server's limits first.
                if client.pool.welcome().is_none() {
                    client.introduce(deadline).await?;
                }
                self.namespace.require_linearizable(client, "lock", deadline).await?;
                let options = ReadOptions { timeout: timeout(deadline), ..ReadOptions::default() };
                let read = Box::pin(self.namespace.read(&self.key, &options)).await?;
                return Ok(self.note_read(read));
            }
            Action::Queue { .. } if !client.pool.is_coordinating() => {
                return Ok(Outcome::CannotWait);
            }
            Action::Queue { version, waited_us, until } => {
                let queueing = Box::pin(self.waiter.queue(client, version, waited_us, until));
                if client.within(until, async { Ok(queueing.await) }).await.transpose()?
                    == Some(true)
                {
                    return Ok(Outcome::Turn);
                }
            }
            Action::Watch { version, until } => {
                let watching = Box::pin(self.waiter.watch(client, Some(version), until));
                if let Some(read) = client.within(until, async { Ok(watching.await) }).await {
                    return Ok(self.note_read(read?));
                }
            }
            Action::Put { condition, deadline } => {
                let Some(_turn) = self.wait_for_write(deadline).await else {
                    self.error =
                        Error::not_started(Status::BUSY, "the client is acquiring too many locks");
                    return Ok(Outcome::NotStarted { retry_after_nanos: 0 });
                };
                let options =
                    WriteOptions { condition, timeout: timeout(deadline), ..Default::default() };
                return Box::pin(self.put(options.with_ttl(self.ttl))).await;
            }
            Action::Delete { version, deadline } => {
                let (condition, timeout) = (Condition::IfVersion(version), timeout(deadline));
                let options = WriteOptions { condition, timeout, ..WriteOptions::default() };
                let deleted = Box::pin(self.namespace.delete_with(&self.key, &options)).await?;
                return Ok(Outcome::Applied(deleted.version));
            }
            Action::Cancel => {
                // Closing the connection directly after the request could discard it.
                if let Some(reply) = self.waiter.cancel() {
                    client.within(timer.clock.after(CANCEL_WAIT), reply).await;
                }
            }
            Action::Sleep { until } => {
                _ = timer.alarm(until.min(timer.clock.after(SLEEP_MAX))).await;
            }
            Action::Done => {}
        }
        Ok(Outcome::StillWaiting)
    }

    /// Keeps the writes of waiting calls from delaying the client's renewals. `None`: try again later.
    async fn wait_for_write(&self, deadline: Instant) -> Option<Option<OrderGuard>> {
        static NEXT_QUEUE: AtomicU64 = AtomicU64::new(0);
        let client = &self.namespace.client;
        let now = client.pool.timer.clock.now();
        if now >= self.limit || !self.claim.with_lease(|lease, _| lease.is_acquiring()) {
            return Some(None);
        }
        if !client.pool.is_coordinating() {
            // A release wakes all waiters, and a connection runs the writes of a key one at a time.
            return client
                .try_turn(self.namespace.identity.order_key(&self.key), deadline)
                .map(Some);
        }
        let queue = Token(NEXT_QUEUE.fetch_add(1, Ordering::Relaxed) % ACQUIRING_WRITES_MAX);
        let turn = client.enter_queue(queue, Intent::Write, None, deadline);
        let until = now.after_nanos(deadline.nanos_since(now) / 2).min(self.limit);
        let has_turn = client.wait_for_turn(&turn, until).await.is_ok();
        (has_turn || until == self.limit).then_some(Some(turn))
    }

    async fn put(&mut self, options: WriteOptions) -> Result<Outcome> {
        let Task { namespace, key, .. } = &*self;
        let client = &namespace.client;
        let written = namespace.put_with(key, &self.value, &options).await?;
        // The write may have followed the name to a namespace of another mode.
        let checked = namespace.require_linearizable(client, "lock", client.deadline(None)).await;
        self.error = checked.inspect_err(|_| self.claim.end()).err().unwrap_or_else(|| {
            Error::may_be_applied("acquiring the lock took too much of its TTL; use a longer TTL")
        });
        Ok(Outcome::Applied(written.version))
    }

    fn note_read(&mut self, read: Read) -> Outcome {
        match read.values.first() {
            None => Outcome::Absent,
            Some(own) if own.value == self.value => Outcome::Own(own.version),
            Some(other) => {
                let (current, context) = (other.version, read.context);
                self.error = Error::ConditionFailed { current, context };
                Outcome::Other(current)
            }
        }
    }

    fn note_error(&mut self, action: Action, error: Error) -> Outcome {
        self.error = error.clone();
        let is_wait = matches!(action, Action::Queue { .. } | Action::Watch { .. });
        match error {
            _ if is_wait && cannot_wait(&error) => Outcome::CannotWait,
            Error::ConditionFailed { current, .. } => {
                Outcome::ConditionFalse(Some(current).filter(|it| !it.is_none()))
            }
            Error::MayBeApplied { .. } => Outcome::Unknown,
            _ => self.namespace.client.tolerate(error).map_or(Outcome::Refused, |pause| {
                Outcome::NotStarted { retry_after_nanos: nanos_of(pause) }
            }),
        }
    }
}

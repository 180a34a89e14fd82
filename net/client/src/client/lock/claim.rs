//! Acquires, renews and releases a lock, by the rules for locks in `docs/reference/protocol.md`.
//!
//! Invariants: a lease counts from before its write was sent, and so ends before any node finds the key expired. A lease
//! that has ended is never extended. Every write is conditional on an absent key, or on a version of this claim's value.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::sync::Mutex;
use std::time::Duration;

use annulus_model::{Instant, Token};
use annulus_wire::fields::{Condition, Version};

use super::LockOptions;
use crate::client::latch::Latch;
use crate::client::persistent::NEVER;
use crate::client::pool::system_random;
use crate::client::threads::lock;
use crate::client::types::{Error, ReadOptions, Result, WriteOptions};
use crate::client::watch::KeyWatcher;
use crate::client::{Client, Namespace};

const TTL_MIN: Duration = Duration::from_secs(2);
/// How much the clocks of the nodes may differ.
const CLOCK_OFFSET_MAX: Duration = Duration::from_millis(500);

/// The longest single wait. The timer keeps a wait until it is due, even if the lock is released.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// One call's claim on a key.
pub(super) struct Claim {
    namespace: Namespace,
    key: Vec<u8>,
    /// No other claim has the same.
    value: Vec<u8>,
    ttl: Duration,
    lease_nanos: u64,
    state: Mutex<State>,
    ended: Latch,
}

#[derive(Default)]
struct State {
    /// The end of the lease; zero if there is none.
    held_until: Instant,
    /// The last known version of `value`.
    version: Option<Version>,
    /// The key may contain `value`.
    may_be_stored: bool,
}

impl Claim {
    /// `client` must be [local](Client::local).
    pub(super) fn new(
        namespace: &Namespace,
        client: &Client,
        key: &[u8],
        options: &LockOptions,
    ) -> Result<Claim> {
        let LockOptions { ttl, ref owner, .. } = *options;
        if ttl < TTL_MIN {
            return Err(Error::bad_request("the TTL of a lock must be at least 2 s"));
        }
        let separator = if owner.is_empty() { "" } else { " " };
        let value = format!("{:016x}{:016x}{separator}{owner}", system_random()?, system_random()?);
        Ok(Claim {
            // A renewal must not wait for the client's other calls on the key.
            namespace: Namespace { client: client.clone(), ..namespace.unordered() },
            key: key.to_vec(),
            value: value.into(),
            ttl,
            lease_nanos: u64::try_from((ttl / 10 * 9 - CLOCK_OFFSET_MAX).as_nanos())
                .unwrap_or(u64::MAX),
            state: Mutex::default(),
            ended: Latch::default(),
        })
    }

    pub(super) fn client(&self) -> &Client {
        &self.namespace.client
    }

    /// Returns the fencing token.
    pub(super) async fn acquire(&self, limit: Instant) -> Result<u64> {
        let (client, mut pause_ms) = (self.client(), 5);
        let queue = Token(self.namespace.identity.order_key(&self.key).0 ^ 1);
        loop {
            let condition = self.wait_until_free(limit).await?;
            // A connection runs the writes of a key one at a time, so a client's waiters would delay their winner's renewal.
            let turn = client.try_turn(queue, client.deadline(None));
            let least = match turn.is_some() || self.now() >= limit {
                true => match self.take(condition).await {
                    Ok(token) => return Ok(token),
                    Err(error) => client.tolerate(error, limit)?,
                },
                false => Duration::ZERO,
            };
            drop(turn);
            client.pause(least, 0..pause_ms, limit).await;
            pause_ms = (2 * pause_ms).min(250);
        }
    }

    /// Renews the lock until it is lost or released.
    pub(super) async fn keep(&self) {
        let _ = self
            .client()
            .while_open(async { self.ended.interrupt(self.repeat_renewals()).await.transpose() })
            .await;
        self.end();
    }

    /// The end of the lease, if that is in the future.
    pub(super) fn held_until(&self) -> Option<Instant> {
        let pool = &self.client().pool;
        if !pool.process.is_current() || pool.check_open().is_err() {
            return None;
        }
        // The clock is read under the mutex, so a renewal cannot undo a loss that was reported.
        let state = lock(&self.state);
        (self.now() < state.held_until).then_some(state.held_until)
    }

    /// Returns whether the lock was lost before `limit`.
    pub(super) async fn wait_for_loss(&self, limit: Instant) -> bool {
        while let Some(until) = self.held_until() {
            if self.now() >= limit {
                return false;
            }
            self.ended.interrupt(self.wait_towards(until.min(limit))).await;
        }
        true
    }

    /// Ends the lease. Returns whether to call [`Claim::remove`].
    pub(super) fn end(&self) -> bool {
        if !self.client().pool.process.is_current() {
            return false;
        }
        lock(&self.state).held_until = Instant(0);
        self.ended.set();
        lock(&self.state).may_be_stored
    }

    /// Deletes the key if it contains this claim's value.
    pub(super) async fn remove(&self) -> Result<()> {
        let mut known = lock(&self.state).version;
        if known.is_none() {
            known = self.read_version().await?;
        }
        while let Some(version) = known {
            let options = WriteOptions {
                condition: Condition::IfVersion(version),
                ..WriteOptions::default()
            };
            known = match self.namespace.delete_with(&self.key, &options).await {
                Ok(_) => None,
                // A renewal may have been under way.
                Err(Error::ConditionFailed { .. }) => self.read_version().await?,
                Err(error) => return Err(error),
            };
        }
        lock(&self.state).may_be_stored = false;
        Ok(())
    }

    /// Waits until no other claim has the key, and returns the condition that it is unchanged.
    async fn wait_until_free(&self, limit: Instant) -> Result<Condition> {
        let mut watcher = KeyWatcher::new(&self.namespace, &self.key, "lock");
        loop {
            let read = watcher.next(limit).await?;
            match read.values.first() {
                None => return Ok(Condition::IfAbsent),
                Some(own) if own.value == self.value => {
                    return Ok(Condition::IfVersion(own.version));
                }
                Some(other) if self.now() >= limit => {
                    return Err(Error::ConditionFailed {
                        current: other.version,
                        context: read.context,
                    });
                }
                Some(_) => {}
            }
        }
    }

    async fn take(&self, condition: Condition) -> Result<u64> {
        let (client, start) = (self.client(), self.now());
        let was_stored = std::mem::replace(&mut lock(&self.state).may_be_stored, true);
        let version = self.put(condition).await.inspect_err(|error| {
            lock(&self.state).may_be_stored =
                was_stored || matches!(error, Error::MayBeApplied { .. });
        })?;
        // The write may have followed the name to a namespace of another mode.
        self.namespace.require_linearizable(client, "lock", client.deadline(None)).await?;
        if self.now().nanos_since(start) > self.lease_nanos / 2 {
            return Err(Error::may_be_applied(
                "acquiring the lock took too much of its TTL; use a longer TTL",
            ));
        }
        lock(&self.state).held_until = start.after_nanos(self.lease_nanos);
        Ok(version.timestamp.0)
    }

    async fn repeat_renewals(&self) -> Result<()> {
        let client = self.client();
        while let Some(until) = self.held_until() {
            let due = Instant(until.0 - self.lease_nanos / 3 * 2);
            if self.now() < due {
                self.wait_towards(due).await;
            } else if let Err(error) = self.renew().await {
                client.pause(client.tolerate(error, NEVER)?, 50..150, until).await;
            }
        }
        Ok(())
    }

    /// Extends the lease, ends it, or finds the version for the next attempt.
    async fn renew(&self) -> Result<()> {
        let (start, version) = (self.now(), lock(&self.state).version);
        let Some(version) = version.filter(|_| self.held_until().is_some()) else {
            self.end();
            return Ok(());
        };
        match self.put(Condition::IfVersion(version)).await {
            Ok(_) => {
                let mut state = lock(&self.state);
                if self.now() < state.held_until {
                    state.held_until = start.after_nanos(self.lease_nanos);
                }
            }
            // An earlier renewal may have been applied without a reply.
            Err(Error::ConditionFailed { .. }) => {
                let version = self.read_version().await?;
                lock(&self.state).version = version;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn put(&self, condition: Condition) -> Result<Version> {
        // One lost request must not use up the lease.
        let timeout =
            self.client().pool.options.timeout.min(Duration::from_nanos(self.lease_nanos / 2));
        let options = WriteOptions { condition, timeout: Some(timeout), ..WriteOptions::default() }
            .with_ttl(self.ttl);
        let version = self.namespace.put_with(&self.key, &self.value, &options).await?.version;
        lock(&self.state).version = Some(version);
        Ok(version)
    }

    /// The version of the key, if the key contains this claim's value.
    async fn read_version(&self) -> Result<Option<Version>> {
        let read = self.namespace.read(&self.key, &ReadOptions::default()).await?;
        Ok(read.values.iter().find(|it| it.value == self.value).map(|it| it.version))
    }

    async fn wait_towards(&self, time: Instant) {
        let timer = &self.client().pool.timer;
        let _ = timer.wait_until(time.min(timer.clock.after(WAIT_MAX))).await;
    }

    fn now(&self) -> Instant {
        self.client().pool.timer.clock.now()
    }
}

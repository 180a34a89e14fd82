//! Distributed locks: what an application sees. `lease.rs` contains the algorithm, and `claim.rs` runs it.
//!
//! Invariant: a lock that is dropped, also in the middle of its acquisition, is no longer renewed, and is released.

mod claim;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use self::claim::Claim;
use super::types::{Error, Result};
use super::{BlockingNamespace, Namespace, block_on};

/// Options of [`Namespace::lock`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LockOptions {
    /// How long the lock outlives a holder that has crashed. At least 2 s; default 10 s.
    pub ttl: Duration,
    /// Text that is stored in the key after a random ID and a space, so that others can see who holds the lock.
    pub owner: String,
    /// How long to wait for the lock. Zero tries once; `None`, the default, sets no limit.
    pub wait: Option<Duration>,
}

impl Default for LockOptions {
    fn default() -> LockOptions {
        LockOptions { ttl: Duration::from_secs(10), owner: String::new(), wait: None }
    }
}

impl LockOptions {
    /// These options with a [`ttl`](LockOptions::ttl).
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> LockOptions {
        LockOptions { ttl, ..self }
    }

    /// These options with an [`owner`](LockOptions::owner).
    #[must_use]
    pub fn with_owner(self, owner: impl Into<String>) -> LockOptions {
        LockOptions { owner: owner.into(), ..self }
    }

    /// These options with a limited [`wait`](LockOptions::wait).
    #[must_use]
    pub fn with_wait(self, wait: Duration) -> LockOptions {
        LockOptions { wait: Some(wait), ..self }
    }
}

/// An acquired lock, which a thread of the client renews. Dropping it starts its release in the background.
///
/// A forked process neither holds nor releases the locks of its parent.
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    claim: Arc<Claim>,
    token: u64,
}

/// A [`Lock`] of a blocking client. Dropping it waits for its release.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct BlockingLock(Lock);

impl Namespace {
    /// Waits until a linearizable key is absent, and acquires it as a lock. Locks of all drivers exclude each other. They
    /// are not reentrant. From format version 6, waiters are served in order.
    ///
    /// Dropping the future gives up. If the call has written the key, the client deletes it in the background.
    ///
    /// # Errors
    /// [`Error::ConditionFailed`] if the lock is still taken after [`LockOptions::wait`]. Temporary errors are retried
    /// until then.
    pub async fn lock(&self, key: &[u8], options: &LockOptions) -> Result<Lock> {
        let client = self.client.local()?;
        let (claim, acquired) = Claim::start(self, &client, key, options)?;
        let mut lock = Lock { claim, token: 0 };
        let acquired = async { acquired.await.unwrap_or_else(|_| Err(Error::closed())) };
        lock.token = client.while_open(acquired).await?;
        Ok(lock)
    }
}

impl BlockingNamespace {
    /// As [`Namespace::lock`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn lock(&self, key: &[u8], options: &LockOptions) -> Result<BlockingLock> {
        block_on(self.namespace.lock(key, options)).map(BlockingLock)
    }
}

impl Lock {
    /// The fencing token, which is greater than those of all earlier holders, and below 2^63. A process can pause directly
    /// after [`Lock::is_held`], so send the token with each write, and let the receiver reject lower tokens.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Whether the lock is still held. If renewals fail or the host is suspended, this becomes false before the key
    /// expires, and stays false.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.claim.held_nanos() > 0
    }

    /// Completes when the lock is lost or released, or its client is closed.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        let lost = self.lost_within(Duration::MAX);
        async move { _ = lost.await }
    }

    /// Waits for [`Lock::lost`] for at most `timeout`. Returns whether the lock is lost.
    pub fn lost_within(&self, timeout: Duration) -> impl Future<Output = bool> + Send + use<> {
        let (claim, limit) = (Arc::clone(&self.claim), self.claim.client().deadline(Some(timeout)));
        async move { claim.wait_for_loss(limit).await }
    }

    /// Releases the lock. It is no error if the lock was lost or released before. The call does not wait beyond the
    /// expiry of the key.
    ///
    /// # Errors
    /// The key could not be deleted. The client keeps trying in the background until the key expires.
    pub async fn release(&self) -> Result<()> {
        self.claim.release().await
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.claim.end();
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock")
            .field("token", &self.token)
            .field("is_held", &self.is_held())
            .finish()
    }
}

impl BlockingLock {
    /// As [`Lock::token`].
    #[must_use]
    pub fn token(&self) -> u64 {
        self.0.token()
    }

    /// As [`Lock::is_held`].
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.0.is_held()
    }

    /// As [`Lock::lost_within`].
    #[must_use]
    pub fn lost_within(&self, timeout: Duration) -> bool {
        block_on(self.0.lost_within(timeout))
    }

    /// As [`Lock::release`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn release(&self) -> Result<()> {
        block_on(self.0.release())
    }
}

impl Drop for BlockingLock {
    fn drop(&mut self) {
        let _ = self.release();
    }
}

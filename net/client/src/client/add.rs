//! Atomic increments of linearizable keys.
//!
//! Invariant: an increment that may have been applied is sent again only with its idempotency key, which requires the
//! feature `COORDINATION`.

use annulus_wire::fields::Condition;
use annulus_wire::response::WriteInfo;

use super::target::Mutation;
use super::types::{Error, Result, WriteOptions};
use super::{BlockingNamespace, Namespace, block_on};

impl Namespace {
    /// Adds `delta` to the integer in a linearizable key, and returns the sum. An absent key counts as 0. The value is
    /// stored as decimal text. From format version 6, the call is retried and hedged like a put.
    ///
    /// # Errors
    /// [`Error::Refused`] with `NOT_INTEGER` or `OVERFLOW`, which change nothing. After [`Error::MayBeApplied`],
    /// another call can count twice.
    pub async fn add(&self, key: &[u8], delta: i64) -> Result<i64> {
        self.add_with(key, delta, &WriteOptions::default()).await
    }

    /// As [`Namespace::add`], with options. The TTL applies only if the call creates the key.
    ///
    /// # Errors
    /// As [`Namespace::add`]. A condition or a context is refused.
    pub async fn add_with(&self, key: &[u8], delta: i64, options: &WriteOptions) -> Result<i64> {
        if options.condition != Condition::Always || options.context.is_some() {
            return Err(Error::bad_request("`add` takes no condition or context"));
        }
        let written = self.write(key, Mutation::Add(&delta.to_le_bytes()), options).await?;
        let context = &written.context.unwrap_or_default().0;
        let sum = WriteInfo { context, ..WriteInfo::default() }.sum();
        sum.map_err(|malformed| Error::may_be_applied(malformed.0))
    }
}

impl BlockingNamespace {
    /// As [`Namespace::add`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn add(&self, key: &[u8], delta: i64) -> Result<i64> {
        block_on(self.namespace.add(key, delta))
    }

    /// As [`Namespace::add_with`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn add_with(&self, key: &[u8], delta: i64, options: &WriteOptions) -> Result<i64> {
        block_on(self.namespace.add_with(key, delta, options))
    }
}

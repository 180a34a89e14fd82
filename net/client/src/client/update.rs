//! Read-modify-write of one key: a read, the caller's function, and a conditional write, repeated
//! after a conflict.
//!
//! Invariant: an attempt is repeated only when its write is known not to be applied. An unknown
//! outcome is returned to the caller, because another attempt could apply the change twice.

use std::pin::pin;
use std::time::Duration;

use annulus_model::Token;
use annulus_wire::fields::Ttl;
use annulus_wire::status::Status;

use super::order::Order;
use super::turns::Turn;
use super::types::{Error, Read, Result, WriteOptions};
use super::{Client, Effect, Namespace};

/// How long conflicts are retried when the caller sets no timeout, unless the client's is longer.
const RETRY_TIME: Duration = Duration::from_secs(10);
/// The back-off after a conflict doubles this many times. Beyond that, writers that have lost
/// before would keep losing to those that have just begun.
const DOUBLINGS_MAX: u32 = 4;

impl Namespace {
    /// Replaces the value of a key with `change(value)`, and returns the new value. `None` stands
    /// for an absent key, so returning `None` deletes the key. The key keeps its expiry time.
    ///
    /// The write is conditional. If another writer changes the key first, `change` is called again
    /// with the newer value, so it should have no side effects. A client's updates of one key take
    /// effect in order; its other operations on the key do not wait for them.
    ///
    /// **Use a linearizable namespace.** In a last-write-wins namespace, conditions can lose updates
    /// when a node pauses or is cut off. In a siblings namespace such updates become concurrent
    /// values, which the [resolver](Namespace::with_resolver) merges before `change` is called.
    ///
    /// # Errors
    /// [`Error::MayBeApplied`] when the change is applied once or not at all; calling `update` again
    /// can then apply it twice. After any other error nothing was written:
    /// [`Error::ConditionFailed`] when conflicts lasted for 10 s, [`Error::Siblings`] when there
    /// are concurrent values and no resolver is set.
    pub async fn update(
        &self,
        key: &[u8],
        mut change: impl FnMut(Option<&[u8]>) -> Option<Vec<u8>>,
    ) -> Result<Option<Vec<u8>>> {
        self.update_with(key, &WriteOptions::default(), move |value| Ok(change(value))).await
    }

    /// As [`Namespace::update`], with options and with a function that can fail.
    ///
    /// The condition and the context of `options` are replaced by those of each read. A `ttl` other
    /// than [`Ttl::Default`] replaces the key's expiry time. A `timeout` limits each request, and
    /// also the time after which no new attempt begins, except that an update gets up to two late
    /// attempts if a slow function of this client's blocking updates has delayed it.
    ///
    /// # Errors
    /// The error of `change`, after which nothing was written; otherwise as [`Namespace::update`].
    pub async fn update_with<E: From<Error>>(
        &self,
        key: &[u8],
        options: &WriteOptions,
        change: impl FnMut(Option<&[u8]>) -> std::result::Result<Option<Vec<u8>>, E>,
    ) -> std::result::Result<Option<Vec<u8>>, E> {
        // The updates have a queue of their own, because their reads and writes enter that of the key.
        self.update_in(Token(!self.identity.order_key(key).0), key, options, change).await
    }

    /// As [`Namespace::update_with`], but the client's later operations on the key wait until the update has ended.
    /// `change` must therefore not wait for such an operation.
    ///
    /// # Errors
    /// As [`Namespace::update_with`].
    pub async fn update_in_order<E: From<Error>>(
        &self,
        key: &[u8],
        options: &WriteOptions,
        change: impl FnMut(Option<&[u8]>) -> std::result::Result<Option<Vec<u8>>, E>,
    ) -> std::result::Result<Option<Vec<u8>>, E> {
        if self.order == Order::Skip {
            return self.update_with(key, options, change).await;
        }
        self.unordered().update_in(self.identity.order_key(key), key, options, change).await
    }

    /// The updates in one queue take turns instead of conflicting.
    async fn update_in<E: From<Error>>(
        &self,
        queue: Token,
        key: &[u8],
        options: &WriteOptions,
        change: impl FnMut(Option<&[u8]>) -> std::result::Result<Option<Vec<u8>>, E>,
    ) -> std::result::Result<Option<Vec<u8>>, E> {
        let client = self.client.local()?;
        let attempts = pin!(self.attempt_updates(&client, queue, key, options, change));
        client.in_this_process(Effect::Write, attempts).await?
    }

    async fn attempt_updates<E: From<Error>>(
        &self,
        client: &Client,
        queue: Token,
        key: &[u8],
        options: &WriteOptions,
        mut change: impl FnMut(Option<&[u8]>) -> std::result::Result<Option<Vec<u8>>, E>,
    ) -> std::result::Result<Option<Vec<u8>>, E> {
        let pool = &client.pool;
        let retry_time = options.timeout.unwrap_or(RETRY_TIME.max(pool.options.timeout));
        let mut turn = Turn::new(client, queue, client.deadline(Some(retry_time)));
        let read_options = options.of_read();
        let mut conflicts = 0;
        loop {
            let attempt = turn.begin_attempt().await?;
            let read = self.read(key, &read_options).await?;
            let mut change = |value: Option<&[u8]>| match self.order {
                Order::Wait => turn.run_blocking(|| change(value)),
                Order::Hold | Order::Skip => change(value),
            };
            let value = match (read.values.as_slice(), &self.resolver) {
                ([], _) => change(None)?,
                ([only], _) => change(Some(&only.value))?,
                (several, Some(resolver)) => change(Some(&resolver(several)))?,
                (several, None) => return Err(Error::Siblings { count: several.len() }.into()),
            };
            let ttl = if options.ttl == Ttl::Default { ttl_of(&read) } else { options.ttl };
            let options = WriteOptions { ttl, ..options.clone() }.if_unchanged(&read);
            let written = match &value {
                Some(value) => self.put_with(key, value, &options).await,
                None if read.values.is_empty() => return Ok(None),
                None => self.delete_with(key, &options).await,
            };
            let conflict = match written {
                Ok(_) => return Ok(value),
                // The context is refused if the namespace was emptied after the read.
                Err(
                    conflict @ (Error::ConditionFailed { .. }
                    | Error::Refused { status: Status::BAD_CONTEXT, .. }),
                ) => conflict,
                Err(error) => return Err(error.into()),
            };
            turn.note_conflict(attempt);
            let pause = pool.retry().pause(conflicts.min(DOUBLINGS_MAX));
            let until = pool.timer.clock.after(pause);
            if until >= turn.deadline() {
                return Err(conflict.into());
            }
            let _ = pool.timer.wait_until(until).await;
            conflicts = conflicts.saturating_add(1);
        }
    }
}

/// The TTL that keeps the expiry time of what was read; of concurrent values, the latest.
pub(super) fn ttl_of(read: &Read) -> Ttl {
    let expiries = read.values.iter().map(|sibling| sibling.expiry_ms);
    match expiries.clone().max() {
        None => Ttl::Default,
        Some(_) if expiries.min() == Some(0) => Ttl::Never,
        Some(latest) => Ttl::At(latest),
    }
}

//! What watches, locks and mirrors share: they have no deadline, and continue through every temporary failure.
//!
//! Invariant: such a call ends when its client is closed.

use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use annulus_model::Instant;

use super::types::{Error, Result};
use super::{Client, Effect};
use crate::UnreachableCause;

/// The limit of a call that has none.
pub(super) const NEVER: Instant = Instant(u64::MAX);

impl Client {
    /// Runs a call of a [local](Client::local) client.
    pub(super) async fn while_open<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        let running = pin!(self.pool.closed.interrupt(Box::pin(call)));
        self.in_this_process(Effect::None, running).await?.unwrap_or_else(|| Err(Error::closed()))
    }

    /// The least pause before a failed request is repeated. Returns the error if it is final.
    pub(super) fn tolerate(&self, error: Error) -> Result<Duration> {
        match error {
            Error::NotStarted { retry_after, .. } => Ok(retry_after),
            Error::Unreachable { .. }
                if self.pool.is_login_rejected()
                    || error.has_cause(UnreachableCause::WrongCluster) =>
            {
                Err(error)
            }
            Error::Unreachable { .. } | Error::MayBeApplied { .. } => Ok(Duration::ZERO),
            _ => Err(error),
        }
    }

    /// Waits for `least` plus a random number of milliseconds.
    pub(super) async fn pause(&self, least: Duration, random_ms: Range<u64>) {
        let millis =
            random_ms.start + self.pool.retry().random() % (random_ms.end - random_ms.start);
        let timer = &self.pool.timer;
        let _ = timer.wait_until(timer.clock.after(least + Duration::from_millis(millis))).await;
    }
}

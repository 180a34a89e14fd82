//! How long a restore repeats requests that the cluster refuses, and what it reports meanwhile.
//!
//! Invariant: no refusal lasts unreported. Only a rate limit is waited for without end, because the restore advances
//! at that rate.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use annulus_net::client::Error;
use annulus_net::wire::status::{Class, Status};

use super::cluster::monotonic_now;
use super::observer::Observer;
use super::{BackupError, Result, backup_error};

/// How long the cluster may refuse a request or not reply.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// The same for a lack of space. It allows for a new estimate of the stored bytes after a truncation.
const FULL_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for an unknown namespace. A node learns of a new one late if a drive stalls.
const NAMESPACE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a request fails before that is reported.
const NOTICE_DELAY: Duration = Duration::from_secs(2);
/// Least time between two reports of the same status.
const NOTICE_INTERVAL: Duration = Duration::from_secs(60);

/// What all requests of one restore share.
pub(super) struct Patience {
    pub(super) observer: Rc<dyn Observer>,
    /// When a wait was last reported, and for which status.
    reported: Cell<Option<(Instant, Option<Status>)>>,
}

/// The attempts of one request.
pub(super) struct Backoff<'a> {
    patience: &'a Patience,
    namespace: &'a str,
    began: Instant,
}

impl Patience {
    pub(super) fn new(observer: Rc<dyn Observer>) -> Patience {
        Patience { observer, reported: Cell::new(None) }
    }

    /// Call this before the first attempt, in which the driver may already wait.
    pub(super) fn backoff<'a>(&'a self, namespace: &'a str) -> Backoff<'a> {
        Backoff { patience: self, namespace, began: monotonic_now() }
    }

    /// Repeats a request that does no harm if it is applied twice.
    pub(super) async fn retry<T>(
        &self,
        namespace: &str,
        mut request: impl AsyncFnMut() -> std::result::Result<T, Error>,
    ) -> Result<T> {
        let backoff = self.backoff(namespace);
        loop {
            match request().await {
                Err(error) if is_transient(&error) => backoff.wait(&error).await?,
                done => return done.map_err(backup_error),
            }
        }
    }
}

impl Backoff<'_> {
    /// Waits before the next attempt, or fails if the error has persisted for too long.
    pub(super) async fn wait(&self, error: &Error) -> Result<()> {
        let waited = self.began.elapsed();
        self.check(error, waited)?;
        tokio::time::sleep(waited.clamp(Duration::from_millis(20), Duration::from_secs(2))).await;
        Ok(())
    }

    fn check(&self, error: &Error, waited: Duration) -> Result<()> {
        let (name, status) = match error {
            Error::NotStarted { status, .. } | Error::Refused { status, .. } => {
                (self.namespace, Some(*status))
            }
            _ => (self.namespace, None),
        };
        let (timeout, advice) = match status {
            Some(Status::RATE_LIMITED) => (
                Duration::MAX,
                format!(
                    "The restore continues at the rate of the quota, which `annulus ns set {name} \
                     --max-requests-per-second 0 --max-bytes-per-second 0` removes"
                ),
            ),
            Some(Status::FULL) => (
                FULL_TIMEOUT,
                format!(
                    "If the namespace has reached its storage quota, remove the quota with `annulus ns set {name} \
                     --max-stored-bytes 0`. If `annulus status` shows a full disk, free space or add nodes"
                ),
            ),
            Some(Status::NO_NAMESPACE) => (
                NAMESPACE_TIMEOUT,
                "Check with `annulus ns list` that it was not dropped".to_owned(),
            ),
            _ => (RETRY_TIMEOUT, "Check the cluster with `annulus status`".to_owned()),
        };
        if waited > timeout {
            let what = format!("cannot restore the namespace `{name}`: {error}. {advice}");
            return Err(BackupError::Failed(what));
        }
        let is_known = |(at, known): (Instant, _)| {
            at.elapsed() < if known == status { NOTICE_INTERVAL } else { NOTICE_DELAY }
        };
        if waited >= NOTICE_DELAY && !self.patience.reported.get().is_some_and(is_known) {
            self.patience.reported.set(Some((monotonic_now(), status)));
            let what = format!("waiting to restore the namespace `{name}`: {error}. {advice}");
            self.patience.observer.notice(&what);
        }
        Ok(())
    }
}

pub(super) fn is_transient(error: &Error) -> bool {
    matches!(error.class(), Class::NotStarted | Class::MayBeApplied)
        || matches!(error, Error::Refused { status: Status::NO_NAMESPACE, .. })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::restore::SurplusValue;

    impl Observer for RefCell<Vec<String>> {
        fn notice(&self, message: &str) {
            self.borrow_mut().push(message.to_owned());
        }

        fn keep_surplus(&self, _: &SurplusValue<'_>) -> std::io::Result<()> {
            unreachable!("nothing is written")
        }
    }

    #[test]
    fn unknown_namespace_is_retried_until_a_stalled_drive_would_be_detected() {
        let error =
            Error::Refused { status: Status::NO_NAMESPACE, detail: 0, message: String::new() };
        let patience = Patience::new(Rc::new(RefCell::new(Vec::new())));
        let waits =
            |seconds| patience.backoff("a").check(&error, Duration::from_secs(seconds)).is_ok();
        assert!(is_transient(&error) && waits(8) && !waits(16));
    }

    #[test]
    fn lasting_refusal_is_reported_once_and_ends_the_restore_unless_it_is_a_rate_limit() {
        for (status, advice, fails_after) in [
            (Status::FULL, "--max-stored-bytes 0", Some(31)),
            (Status::UNAVAILABLE, "annulus status", Some(301)),
            (Status::RATE_LIMITED, "--max-bytes-per-second 0", None),
        ] {
            let notices = Rc::new(RefCell::new(Vec::<String>::new()));
            let patience = Patience::new(notices.clone());
            let (retry_after, message) = (Duration::ZERO, "the reason".to_owned());
            let error = Error::NotStarted { status, retry_after, message };
            let check = |seconds| patience.backoff("a").check(&error, Duration::from_secs(seconds));
            assert!(check(1).is_ok() && notices.borrow().is_empty());
            assert_eq!((2..1000).find(|seconds| check(*seconds).is_err()), fails_after);
            let [notice] = &notices.take()[..] else { panic!("one notice is expected") };
            assert!(notice.contains("the reason") && notice.contains(advice), "{notice}");
        }
    }
}

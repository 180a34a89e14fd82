//! Decides when a node probes its target, and when it leaves the backups and the archive to another node.
//!
//! A probe finds a target that is unreachable or read-only. For any other fault of one node, the node *yields* after
//! repeated failures, and the nodes then take turns until one succeeds.
//!
//! Invariant: pure. One brief failure moves nothing.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// An attempt that takes longer may hang.
const LONG_ATTEMPT: Duration = Duration::from_secs(10);
/// A failure that has taken longer has included retries.
const LONG_FAILURE: Duration = Duration::from_secs(60);
/// The weight of consecutive failures at which a node yields. Even the lightest ones outlast the archive's wait for a
/// node that is down.
const WEIGHT_MAX: u32 = 10;

/// The likely cause of a failure.
#[derive(Clone, Copy)]
pub(super) enum Suspect {
    ThisNode,
    /// A node is down or lacks data, or the target is locked. Another node would probably fail too.
    Cluster,
}

/// This node's recent attempts to make a backup, or to continue the archive.
#[derive(Default)]
pub(super) struct Attempts {
    running_since: Cell<Option<Instant>>,
    weight: Cell<u32>,
    has_unprobed_failure: Cell<bool>,
    /// The node has yielded, and no node has done the work since. Its error then still holds.
    pub(super) has_yielded: Cell<bool>,
}

impl Attempts {
    pub(super) fn begin(&self, now: Instant) {
        self.running_since.set(Some(now));
    }

    /// The work is done, or it is another node's.
    pub(super) fn end(&self) {
        self.running_since.take();
        self.weight.take();
    }

    /// Returns whether the node yields now.
    pub(super) fn fail(&self, now: Instant, suspect: Suspect) -> bool {
        let was_long = self.running_since.take().is_some_and(|since| now - since > LONG_FAILURE);
        let weight = self.weight.take()
            + match suspect {
                Suspect::Cluster => 1,
                Suspect::ThisNode if was_long => WEIGHT_MAX,
                Suspect::ThisNode => WEIGHT_MAX / 2,
            };
        self.has_unprobed_failure.set(true);
        match weight >= WEIGHT_MAX {
            true => self.has_yielded.set(true),
            false => self.weight.set(weight),
        }
        weight >= WEIGHT_MAX
    }

    /// Whether an attempt has failed since the last call, or may hang.
    pub(super) fn take_doubt(&self, now: Instant) -> bool {
        self.has_unprobed_failure.take()
            || self.running_since.get().is_some_and(|since| now - since > LONG_ATTEMPT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_yields_only_after_consecutive_or_long_failures() {
        let (attempts, now) = (Attempts::default(), annulus_backup::cluster::monotonic_now());
        assert!(!attempts.fail(now, Suspect::ThisNode));
        assert!(attempts.take_doubt(now) && !attempts.take_doubt(now));
        attempts.end();
        let failures = |suspect| (1..100).find(|_| attempts.fail(now, suspect));
        assert_eq!([Suspect::ThisNode, Suspect::Cluster].map(failures), [Some(2), Some(10)]);
        attempts.begin(now);
        assert!(attempts.take_doubt(now + LONG_FAILURE));
        assert!(attempts.fail(now + 2 * LONG_FAILURE, Suspect::ThisNode));
    }
}

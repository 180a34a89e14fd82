//! The rules by which a single node writes a key without a round.
//!
//! The node's own replica is a majority, and its log orders the writes. A write can therefore be built on the key's last
//! record in the log, even before that is synced: a crash that takes the record also takes the write.
//!
//! Invariant: the result is the one that a [`KeyOp`] would reach on that record. These functions only call its rules.

use annulus_engine::model::{Instant, Timestamp, WallMicros};

use super::expiry::ExpiryView;
use super::once::CLIENTS_MAX;
use super::{Contents, Ended, Goal, KeyOp, Memory, Version};
use crate::member::NodeId;

/// Whether the write's condition holds for the key's last record, and that record knows no other attempt of the write.
#[inline]
#[must_use]
pub fn may_replace(goal: &Goal, last: &Contents, wall: WallMicros) -> bool {
    goal.may_replace(last.accepted.head.as_ref(), &last.memory, wall)
}

/// Whether another idempotency key could displace one whose write has no reply yet. `synced` returns the timestamp up to
/// which all writes are synced. A proposal has the same limit.
#[inline]
#[must_use]
pub fn is_crowded(memory: &Memory, synced: impl FnOnce() -> Timestamp) -> bool {
    if memory.made.len() + memory.sums.len() < CLIENTS_MAX {
        return false;
    }
    let versions = memory.made.iter().map(|it| it.1).chain(memory.sums.iter().map(|it| it.version));
    let synced = synced();
    versions.filter(|(stamp, _)| *stamp > synced).count() >= CLIENTS_MAX
}

/// Adds a write of this version to what the key's last record remembers. `sum` is the result of an increment. Returns
/// false if the version is too far from the idempotency key, or not above that record.
#[inline]
#[must_use]
pub fn remember(last: &mut Contents, goal: &Goal, version: Version, sum: Option<i64>) -> bool {
    let Contents { accepted, memory } = last;
    if !goal.allows_ballot(version.0) || accepted.head.is_some_and(|it| it.stored.0 >= version.0) {
        return false;
    }
    match goal.once().zip(sum) {
        Some((id, sum)) => memory.add_sum(id, version, sum),
        None => memory.add(goal.once(), version),
    }
    true
}

/// The result of a write that changes nothing, if the key's synced record decides it.
#[must_use]
pub fn conclusion(
    goal: Goal,
    is_repeated: bool,
    synced: &Contents,
    expiry: ExpiryView,
    wall: WallMicros,
) -> Option<Ended> {
    let no_replicas: &[[NodeId; 0]] = &[];
    let mut operation = KeyOp::new(NodeId(0), no_replicas, goal, 0, Instant(0), 0);
    operation.set_expiry(expiry);
    operation.set_repeated(is_repeated);
    operation.conclusion(synced.accepted.head.as_ref(), &synced.memory, 1, wall)
}

//! Linearizable keys: every key of a `linearizable` namespace is a register.
//!
//! CASPaxos for each key (see [`crate::consensus`] for the protocol and its proof). What the paper keeps
//! separately is part of the store here:
//!
//! | the paper | here |
//! |---|---|
//! | accepted ballot and state | the key's record: its timestamp is the ballot, the greatest wins |
//! | promise, on disk | in memory, below a ceiling on disk; after a crash all keys are promised up to it |
//! | a late ACCEPT | a record from catch-up, repair or rebuild: merged only where a promise allows it |
//! | removal of a register | the purge floor of the store's tombstones |
//!
//! ```text
//! write: ballot = a timestamp of this shard, drawn with its dot
//!        ASK ballot -> replicas: promise it, if neither promise, floor nor record is as great
//!        a majority <- their heads; the greatest is the current state; the condition is evaluated
//!        ACCEPT record(ballot) -> those that promised; they accept if the promise is still in memory
//!        a majority <- it is on their disks: done
//! offer: with three replicas, one message is both ASK and ACCEPT, and the proposer accepts last (`offer.rs`)
//! next:  an ACCEPT may also promise the ballots of a short time to come: ACCEPT alone
//! read:  ASK 0 -> a majority, then the others; a majority that holds the same record: it is chosen, done
//!        otherwise like a write that puts the greatest record again, under its old version
//! ```
//!
//! Why a read needs no more: a record that a majority holds is chosen, and whatever was chosen before
//! the read began was held by one of them, so it is no greater. Why a late record must not simply be
//! merged: a proposer that was promised a ballot above it has built on a state without it. A record
//! that is known to be chosen may be merged ([`Step::Learn`]).
//!
//! Rules that this needs, each of which a test leaves out to see histories break (`tests.rs`): the
//! promise; its ceiling on disk; the rule for late records; that replicas void their promises when
//! another one restarts; that a replica which lost its disk does not vote until it has caught up; that
//! a read repairs unequal replies; that only the purge floor makes a missing record equal to a
//! tombstone; that a proposer recognizes its own overruled write; that ballots used without ASK were
//! promised, and that a proposer sends ASK if the result of its last write is unknown.
//!
//! Purges need a rule only for offers. Any other proposer appends to its own log first, so the promise must hold
//! on its own replica; a tombstone is purged when all replicas have it, the proposer included, and
//! having it ends the promise of any ballot below. Timestamps that are drawn but not written hold back
//! the one up to which this node reports to be complete, and so the floor (`annulus_engine`,
//! `shard/reserved.rs`).
//!
//! The expiry of a value is a change of the key, so it needs a ballot too (`expiry.rs`).
//!
//! A write may be retried, also on another replica: [`once`] defines which writes a key remembers, as a
//! part of its state. So a retry has no second effect, whichever node proposes it.
//!
//! [`acceptor`] has the promises of a shard, [`proposer`] one operation of a client, [`recent`] the
//! state that the next one on the key starts with, [`value`] the version, which stays the same when a
//! value is put again under a greater ballot. `batch.rs` runs the first attempt of many writes at once, and
//! `single.rs` has the rules of a node without peers.

pub mod acceptor;
pub(crate) mod batch;
#[doc(hidden)]
pub mod expiry;
pub(crate) mod key_token;
mod latest;
mod offer;
pub mod once;
pub mod proposer;
pub mod recent;
pub(crate) mod single;
pub mod value;

#[cfg(test)]
mod tests;

use annulus_engine::model::{Dot, RecordRef, Timestamp, WallMicros};

pub use acceptor::Promises;
pub use once::Memory;
pub use proposer::{Ended, Expect, Goal, KeyOp, Step};
pub use recent::{Kept, Recent};

/// Identifies a write: returned to clients, who use it in conditions.
pub type Version = (Timestamp, Dot);

/// A record without key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The ballot under which it was accepted, and its dot.
    pub stored: Version,
    /// Version of the write that made the value.
    pub version: Version,
    /// Not deleted.
    pub is_put: bool,
    /// Expiry in milliseconds since 2024-01-01; 0 is never.
    pub expiry_ms: u64,
    /// When its record may be purged, in the same unit: 0 for a tombstone; for a record that remembers
    /// writes, when they may be forgotten; `MAX` is never.
    pub kept_until_ms: u64,
}

impl Head {
    /// The head of a stored record.
    #[inline]
    #[must_use]
    pub fn of(record: &RecordRef<'_>) -> Head {
        value::head_of(record)
    }

    /// Whether there is a value at this time.
    #[inline]
    #[must_use]
    pub fn is_live(&self, wall: WallMicros) -> bool {
        self.is_put && (self.expiry_ms == 0 || wall.as_millis() < self.expiry_ms)
    }

    /// Whether a clock decides if there is a value.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn has_ttl(&self) -> bool {
        self.is_put && self.expiry_ms != 0
    }

    /// Whether it has a value that is no longer live.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_expired(&self, wall: WallMicros) -> bool {
        self.is_put && !self.is_live(wall)
    }

    /// Whether the record may have been purged where `purged` is the floor.
    fn may_be_purged(&self, purged: Timestamp, wall: WallMicros) -> bool {
        wall.as_millis() >= self.kept_until_ms && self.stored.0 <= purged
    }
}

/// What a replica has last accepted for a key. It sends this to a proposer, with its promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcceptedState {
    /// The purge floor: dead records at or below it may be gone here.
    pub purged: Timestamp,
    /// The record, if there is one.
    pub head: Option<Head>,
}

#[doc(hidden)]
pub use self::AcceptedState as Shown;

impl AcceptedState {
    /// Whether both have the same record, apart from purges.
    #[inline]
    #[must_use]
    pub fn agrees(&self, other: &AcceptedState, wall: WallMicros) -> bool {
        match (&self.head, &other.head) {
            (Some(ours), Some(theirs)) => ours.stored == theirs.stored,
            (None, None) => true,
            (Some(head), None) => head.may_be_purged(other.purged, wall),
            (None, Some(head)) => head.may_be_purged(self.purged, wall),
        }
    }
}

/// What a replica holds, and the recent writes that its record remembers. One instance is reused for all replies.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Contents {
    /// The head of the record, and the purge floor.
    pub accepted: AcceptedState,
    /// The idempotency keys in the record's header.
    pub memory: Memory,
}

impl Default for Contents {
    fn default() -> Contents {
        let accepted = AcceptedState { purged: Timestamp::ZERO, head: None };
        Contents { accepted, memory: Memory::default() }
    }
}

impl Contents {
    /// Overwrites it with a replica's reply. Returns whether the record, if any, [is valid](value::is_valid).
    #[inline]
    pub fn read(&mut self, purged: Timestamp, record: Option<&RecordRef<'_>>) -> bool {
        let Some(record) = record else {
            self.accepted = AcceptedState { purged, head: None };
            self.memory.clear();
            return true;
        };
        let (head, is_valid) = value::parse(record, &mut self.memory);
        self.accepted = AcceptedState { purged, head: Some(head) };
        is_valid
    }
}

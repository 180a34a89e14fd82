//! What simulated Redis clients have sent and received. `checker/redis.rs` checks it.
//!
//! Invariant: every write other than an increment stores a tag that no other write stores, so a value shows which
//! writes were applied.

use std::fmt;

use annulus_engine::model::Instant;
use annulus_node::ConnectionKey;

use crate::resp::Reply;

/// Identifies a write. It is the index of the call that stores it.
pub type Tag = usize;

/// Bytes of a tag in a value.
const TAG_SIZE: usize = 6;

/// A key, by its use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Key {
    /// An integer that only grows.
    Counter(u64),
    /// A string of tags that only grows at its end.
    List(u64),
    /// The tag of the holder, or absent.
    Lock(u64),
    /// Two keys that are written once, by one command.
    Pair(Tag),
}

impl Key {
    /// The name of the key. A pair has this name and [`Key::second_name`].
    #[must_use]
    pub fn name(self) -> String {
        format!("{self:?}")
    }

    /// The name of the second key of a pair.
    #[must_use]
    pub fn second_name(self) -> String {
        format!("{self:?}+")
    }
}

/// What a call does to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// `GET`, or `EXISTS` for a pair.
    Read,
    /// `INCR`: alone, in a transaction or in a script.
    Increment,
    /// ADD of 1, by a native client.
    Add,
    /// `APPEND` of its tag.
    Append,
    /// `MULTI`, `SET`, `EXEC`: stores a list that was read after `WATCH`, followed by its tag.
    Commit {
        /// Number of tags that were read.
        length: usize,
    },
    /// `SET NX` of its tag.
    Acquire,
    /// Deletes the lock if it has this tag: by `DELIFEQ` or by a script.
    Release(Tag),
    /// `MSET` of both keys of a pair.
    SetPair,
}

/// What the client knows about a call.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// No reply, or `UNCERTAIN`: it may take effect at any time after it was sent.
    Uncertain,
    /// `TRYAGAIN`, `CLUSTERDOWN` or `OOM`.
    Refused,
    /// Its condition was false.
    Rejected,
    /// It was applied.
    Applied,
    /// The value of a counter, the length of a list, or how many keys of a pair exist.
    Number(usize),
    /// The value of a list or a lock.
    Tags(Vec<Tag>),
}

/// One operation of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Call {
    /// The connection that sent it.
    pub connection: ConnectionKey,
    /// Its key.
    pub key: Key,
    /// What it does.
    pub operation: Operation,
    /// When it was sent.
    pub sent: Instant,
    /// When its reply arrived; the greatest time if none did.
    pub replied: Instant,
    /// Its result.
    pub outcome: Outcome,
}

impl Call {
    /// A call that has no reply yet.
    #[must_use]
    pub fn new(connection: ConnectionKey, key: Key, operation: Operation, sent: Instant) -> Call {
        let (replied, outcome) = (Instant(u64::MAX), Outcome::Uncertain);
        Call { connection, key, operation, sent, replied, outcome }
    }

    /// Whether it has a reply that is not an error.
    #[must_use]
    pub fn is_answered(&self) -> bool {
        !matches!(self.outcome, Outcome::Uncertain | Outcome::Refused)
    }

    /// Whether its reply allows that it has taken effect.
    #[must_use]
    pub fn may_be_applied(&self) -> bool {
        !matches!(self.outcome, Outcome::Refused | Outcome::Rejected)
    }

    /// The meaning of a reply; none if the call cannot have such a reply.
    pub(crate) fn outcome_of(&self, reply: &Reply) -> Option<Outcome> {
        use Operation::{Acquire, Append, Commit, Increment, Read, Release, SetPair};
        let is_counter = matches!(self.key, Key::Counter(_));
        let is_pair = matches!(self.key, Key::Pair(_));
        Some(match (self.operation, reply) {
            (_, Reply::Error(error)) => return outcome_of_error(error),
            // The call is the last command of its transaction.
            (Increment | Commit { .. }, Reply::Array(all)) => return self.outcome_of(all.last()?),
            (Read, Reply::Null) if is_counter => Outcome::Number(0),
            (Read, Reply::Text(text)) if is_counter => Outcome::Number(text.parse().ok()?),
            (Read, Reply::Integer(count @ 0..=2)) if is_pair => {
                Outcome::Number(usize::try_from(*count).ok()?)
            }
            (Read, Reply::Null) if !is_pair => Outcome::Tags(Vec::new()),
            (Read, Reply::Text(text)) if !is_pair && !text.is_empty() => {
                let tags = text.split_terminator(',').map(|tag| tag.parse().ok());
                Outcome::Tags(tags.collect::<Option<_>>()?)
            }
            (Increment, Reply::Integer(value @ 1..)) => {
                Outcome::Number(usize::try_from(*value).ok()?)
            }
            (Append, Reply::Integer(size @ 1..)) => {
                let size = usize::try_from(*size).ok().filter(|it| it.is_multiple_of(TAG_SIZE))?;
                Outcome::Number(size / TAG_SIZE)
            }
            (Commit { .. } | Acquire | SetPair, Reply::Text(text)) if text == "OK" => {
                Outcome::Applied
            }
            (Release(_), Reply::Integer(1)) => Outcome::Applied,
            (Commit { .. } | Acquire, Reply::Null) | (Release(_), Reply::Integer(0)) => {
                Outcome::Rejected
            }
            _ => return None,
        })
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { connection, key, operation, sent, replied, outcome } = self;
        write!(f, "{key:?} {operation:?} on {:x}, sent at {} us", connection.0, sent.0 / 1000)?;
        if replied.0 < u64::MAX {
            write!(f, ", reply at {} us", replied.0 / 1000)?;
        }
        match outcome {
            Outcome::Tags(tags) if tags.len() > 4 => {
                write!(f, ": {} tags, the last {:?}", tags.len(), &tags[tags.len() - 4..])
            }
            _ => write!(f, ": {outcome:?}"),
        }
    }
}

/// The meaning of an error; none if no fault explains it.
pub(crate) fn outcome_of_error(error: &str) -> Option<Outcome> {
    match error.split_once(' ')?.0 {
        "TRYAGAIN" | "CLUSTERDOWN" | "OOM" => Some(Outcome::Refused),
        "UNCERTAIN" => Some(Outcome::Uncertain),
        _ => None,
    }
}

/// The value that consists of these tags.
pub(crate) fn value_of(tags: &[Tag]) -> String {
    let value: String = tags.iter().map(|tag| format!("{tag:05},")).collect();
    assert_eq!(value.len(), tags.len() * TAG_SIZE, "a history has fewer than 100,000 calls");
    value
}

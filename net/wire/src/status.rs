//! How a request ended, and what a client may conclude from the number alone.
//!
//! Invariant: the class is in the number, so a client that receives an unknown status still knows
//! whether the request may have been applied and whether to retry.

use std::fmt;

/// The outcome of a request, as sent in a reply's header.
///
/// | numbers | class                                                         |
/// |---------|---------------------------------------------------------------|
/// | 0..64   | answered: the request was executed, this is its result        |
/// | 64..96  | not started, and an unchanged retry will not help             |
/// | 96..128 | not started; a retry later, or on another node, may help      |
/// | 128..   | may be applied: the request may or may not have been executed |
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(transparent)]
pub struct Status(pub u16);

/// What a status means for a request's effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// Executed; the answer is final.
    Answered,
    /// Not executed, and never will be; the same request will be refused again.
    Refused,
    /// Not executed, and never will be; the same request may be accepted later or by another node.
    NotStarted,
    /// Applied once or not at all, possibly later.
    MayBeApplied,
}

macro_rules! statuses {
    ($($(#[doc = $doc:literal])+ $name:ident = $number:literal;)*) => {
        impl Status {
            $($(#[doc = $doc])+ pub const $name: Status = Status($number);)*

            /// Every status of this version, in the order of their numbers.
            pub const ALL: &'static [Status] = &[$(Status::$name),*];

            /// The name, as in `docs/reference/protocol.md`; "UNKNOWN" for numbers of later versions.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Status::$name => stringify!($name),)*
                    _ => "UNKNOWN",
                }
            }

            /// What the status means, for the reference manual; `None` for an unknown status.
            #[must_use]
            pub fn description(self) -> Option<&'static str> {
                match self {
                    $(Status::$name => Some(concat!($($doc),+).trim_ascii_start()),)*
                    _ => None,
                }
            }
        }
    };
}

statuses! {
    /// The request succeeded.
    OK = 0;
    /// The key is absent, deleted or expired.
    NOT_FOUND = 1;
    /// The condition (expected version, if-absent) does not hold; nothing was written.
    CONDITION_FALSE = 2;

    /// The body is malformed; the message gives the reason.
    BAD_REQUEST = 64;
    /// Unknown opcode, version, flag or feature.
    UNSUPPORTED = 65;
    /// The client lacks the required permission.
    DENIED = 66;
    /// A key, value, batch or message exceeds its limit; `detail` is the limit.
    TOO_BIG = 67;
    /// The context belongs to another key or namespace, or contains sequence numbers that no node has issued.
    BAD_CONTEXT = 68;
    /// The stored data fails its checksum. This does not mean that the key is absent. A retry can
    /// succeed after the data has been rebuilt from another replica.
    CORRUPT = 69;
    /// No namespace has this id or name.
    NO_NAMESPACE = 70;
    /// The key has too many siblings for a write without a context.
    SIBLINGS_FULL = 71;
    /// The server belongs to a different cluster than the client expects.
    WRONG_CLUSTER = 72;
    /// The admin command failed; the message gives the reason.
    FAILED = 73;
    /// It is unknown whether an earlier copy of the write was applied: its idempotency key is too far from
    /// the current time, or is older than those that the server still remembers. This copy was not applied.
    /// A nonzero detail is a fence: no copy was applied.
    OLD_ID = 74;
    /// The request does not fit the kind of its namespace: a key in a namespace of ordered items is not a
    /// group and an item, the client does not support items, or a range was requested from another namespace.
    ITEMS_MISMATCH = 75;
    /// The cursor is older than the retention of the change feed, the feed was turned off in between, or
    /// data was rolled back or lost. Changes may be missing: discard the copy and begin a new one.
    CURSOR_TOO_OLD = 76;
    /// The cursor belongs to another cluster.
    CURSOR_OTHER_CLUSTER = 77;
    /// The cursor belongs to another namespace, or the namespace was truncated, or dropped and created again.
    CURSOR_OTHER_NAMESPACE = 78;
    /// The namespace has no change feed.
    NO_FEED = 79;
    /// The key of an `add` does not contain a decimal 64-bit integer.
    NOT_INTEGER = 80;
    /// The result of an `add` does not fit into a signed 64-bit integer.
    OVERFLOW = 81;

    /// A queue is full; try again after `retry_after_ms`.
    BUSY = 96;
    /// Too few replicas can be reached for the requested levels.
    UNAVAILABLE = 97;
    /// The namespace has exceeded its requests or bytes per second; try again after `retry_after_ms`.
    RATE_LIMITED = 98;
    /// Too little disk space is free for new data, or the namespace has reached its storage quota;
    /// reads, and deletes of existing keys, still work.
    FULL = 99;
    /// Reserved for an outdated partition map. No node sends this status.
    STALE_EPOCH = 100;
    /// A clock is off by more than the limit; another node may accept the request.
    CLOCK_SKEW = 101;
    /// The server is draining; use another connection.
    SHUTTING_DOWN = 102;
    /// The deadline passed before the request started.
    EXPIRED = 103;
    /// Reserved for a request that a shard cannot forward. No node sends this status.
    WRONG_SHARD = 104;
    /// No replica is as fresh as `max_staleness` requires.
    STALE_UNAVAILABLE = 105;
    /// The timestamp of the write, which is in `detail`, would exceed its cap.
    PAST_CAP = 106;

    /// A failure after the write began: it is applied once or not at all, possibly later.
    MAY_BE_APPLIED = 128;
}

impl Status {
    /// The class of the status: whether the request was, was not, or may have been applied.
    #[inline]
    #[must_use]
    pub fn class(self) -> Class {
        match self.0 {
            0..64 => Class::Answered,
            64..96 => Class::Refused,
            96..128 => Class::NotStarted,
            _ => Class::MayBeApplied,
        }
    }
}

impl fmt::Debug for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({})", self.name(), self.0)
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            "UNKNOWN" => write!(f, "status {}", self.0),
            name => f.write_str(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_numbers_are_distinct_ordered_and_classified() {
        assert!(Status::ALL.windows(2).all(|pair| pair[0] < pair[1]));
        assert_eq!(Status::OK.class(), Class::Answered);
        assert_eq!(Status::BAD_CONTEXT.class(), Class::Refused);
        assert_eq!(Status::BUSY.class(), Class::NotStarted);
        assert_eq!(Status::MAY_BE_APPLIED.class(), Class::MayBeApplied);
    }

    #[test]
    fn unknown_status_has_a_class() {
        assert_eq!(Status(127).class(), Class::NotStarted);
        assert_eq!(Status(u16::MAX).class(), Class::MayBeApplied);
        assert_eq!(Status(127).to_string(), "status 127");
    }
}

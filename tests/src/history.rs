//! Histories: the requests and replies of clients, and the faults of nodes. The only input of
//! checkers.
//!
//! Invariant: a history is plain data in the order of invocation, from one namespace of one run;
//! times are true virtual time in nanoseconds, whatever the nodes' clocks. Every value is written
//! at most once, so a value identifies its write. Results come only from clients. Marks, clocks and
//! topologies limit what a fault may excuse.

mod attempts;
mod clocks;
mod damage;
mod placement;

use std::collections::BTreeMap;

use annulus_engine::model::{OriginId, Timestamp};
use annulus_net::wire::fields::{Level, Version};

pub(crate) use self::attempts::{Attempts, BoundedCall, FLOOR_KEPT_NANOS};
pub(crate) use self::clocks::{ClockFaults, ClockOffsets};
pub(crate) use self::damage::{DamageReport, KeyDamage, KeyOnDisk, RecordedLoss};
use self::placement::Placement;
pub use self::placement::Shards;

/// Index of an event in a history.
pub type EventId = usize;

/// A value: a number that its writer chose. Never used twice.
pub type ValueId = u64;

/// How the namespace resolves concurrent versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The greatest version wins.
    Lww,
    /// Concurrent values are all kept.
    Siblings,
    /// Each key is a linearizable register.
    Register,
}

/// Parameters of the run that checkers need.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// Mode of the namespace.
    pub mode: Mode,
    /// Number of replicas of each key.
    pub replicas: u8,
    /// The largest offset of any node's wall clock from true time, in microseconds.
    pub skew_us: u64,
    /// How far ahead of its clock a node accepts timestamps, in microseconds.
    pub max_offset_us: u64,
    /// True wall time at time zero, in microseconds since 2024-01-01.
    pub wall_at_zero_us: u64,
    /// The longest time from an acknowledgement that is not durable to its sync, in nanoseconds.
    pub window_nanos: u64,
    /// How far timestamps of a correct node may run ahead of its wall clock, in microseconds: after
    /// a restart they begin above all that it can have used earlier.
    pub ahead_us: u64,
}

impl Rules {
    /// Three replicas with correct clocks that sync before they acknowledge.
    #[must_use]
    pub fn of(mode: Mode) -> Rules {
        Rules {
            mode,
            replicas: 3,
            skew_us: 0,
            max_offset_us: 500_000,
            wall_at_zero_us: 1_000_000_000,
            window_nanos: 0,
            ahead_us: 2_500_000,
        }
    }

    /// True wall time at a time of the history, in microseconds.
    #[must_use]
    pub fn wall_us(&self, nanos: u64) -> u64 {
        self.wall_at_zero_us + nanos / 1000
    }
}

/// The condition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Expect {
    /// No condition.
    #[default]
    Always,
    /// The key has no live value.
    Absent,
    /// The live value has this version.
    Version(Version),
}

/// A request of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// Read the key.
    Get,
    /// Write a value.
    Put {
        /// The value.
        value: ValueId,
        /// Time to live, in milliseconds; 0 is unlimited.
        ttl_ms: u64,
        /// The event whose reply supplied the context.
        after: Option<EventId>,
        /// The condition.
        expect: Expect,
    },
    /// Delete the key.
    Delete {
        /// The event whose reply supplied the context.
        after: Option<EventId>,
        /// The condition.
        expect: Expect,
    },
}

impl Call {
    /// A put without options.
    #[must_use]
    pub fn put(value: ValueId) -> Call {
        Call::Put { value, ttl_ms: 0, after: None, expect: Expect::Always }
    }

    /// The event that supplied the context.
    #[must_use]
    pub fn after(&self) -> Option<EventId> {
        match self {
            Call::Get => None,
            Call::Put { after, .. } | Call::Delete { after, .. } => *after,
        }
    }

    /// The condition of the call.
    #[must_use]
    pub fn expect(&self) -> Expect {
        match self {
            Call::Get => Expect::Always,
            Call::Put { expect, .. } | Call::Delete { expect, .. } => *expect,
        }
    }
}

/// What a client required of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    /// W or R, with the namespace's default filled in.
    pub(crate) level: Level,
    /// PW or PR.
    pub(crate) primary: Level,
    /// Whether only replicas count.
    pub(crate) is_strict: bool,
    /// The time after which no node may assign a timestamp to the write, if the nodes know it.
    pub(crate) deadline: Option<u64>,
}

/// One live value that a read returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seen {
    /// The version of its write.
    pub version: Version,
    /// The value.
    pub value: ValueId,
    /// Expiry time, in milliseconds since 2024-01-01; 0 is never.
    pub expiry_ms: u64,
}

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Reading {
    /// The live values; none when the key is absent.
    pub values: Vec<Seen>,
    /// The reply contains every write at or below this timestamp; zero when it makes no such claim.
    pub as_of: Timestamp,
    /// Number of nodes that replied.
    pub answers: u8,
    /// How many of them are replicas.
    pub primaries: u8,
}

impl Reading {
    /// The value that wins under last-write-wins.
    #[must_use]
    pub fn winner(&self) -> Option<&Seen> {
        self.values.iter().max()
    }

    /// Whether a value of this version was returned.
    #[must_use]
    pub fn shows(&self, version: Version) -> bool {
        self.values.iter().any(|seen| seen.version == version)
    }
}

/// The acknowledgement of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Receipt {
    /// Version of the write.
    pub version: Version,
    /// Number of nodes that have the write.
    pub acks: u8,
    /// How many of them are replicas.
    pub primary: u8,
    /// How many of them have synced it.
    pub durable: u8,
}

/// The reply to a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// A read's values.
    Values(Reading),
    /// The write was applied.
    Written(Receipt),
    /// The condition was false.
    ConditionFalse,
    /// The write was not applied and never will be. For a read: no reply.
    NotStarted,
    /// The write may be applied once or not at all; also when no reply came. For a read: no reply.
    Perhaps,
}

/// One call of one client.
#[derive(Clone, Debug)]
pub struct Event {
    /// The client. It has one call per key at a time, unless it hedges.
    pub client: u32,
    /// The key.
    pub key: u32,
    /// The node that received the request.
    pub node: u32,
    /// When the call was made.
    pub invoked: u64,
    /// When it was answered or timed out.
    pub returned: u64,
    /// The request.
    pub call: Call,
    /// The reply.
    pub answer: Answer,
}

impl Event {
    /// The result, if this is a read that was answered.
    #[must_use]
    pub fn reading(&self) -> Option<&Reading> {
        match &self.answer {
            Answer::Values(reading) => Some(reading),
            _ => None,
        }
    }

    /// The acknowledgement, if this is a write that was acknowledged.
    #[must_use]
    pub fn receipt(&self) -> Option<&Receipt> {
        match &self.answer {
            Answer::Written(receipt) => Some(receipt),
            _ => None,
        }
    }

    /// Whether this is a write that took effect, or may have.
    #[must_use]
    pub fn may_have_written(&self) -> bool {
        self.call != Call::Get && matches!(self.answer, Answer::Written(_) | Answer::Perhaps)
    }
}

/// The origin in the dots of a node's writes.
#[must_use]
pub fn origin_of(node: u32) -> OriginId {
    OriginId(node + 1)
}

/// Faults and events of nodes on which guarantees depend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// A node lost unsynced writes: its power or its disk failed.
    Crashed {
        /// The node.
        node: u32,
        /// The time.
        at: u64,
    },
    /// A node's process ended, and lost the writes that it had not passed to the kernel.
    Killed {
        /// The node.
        node: u32,
        /// The time.
        at: u64,
        /// The longest time for which the process keeps an acknowledged write to itself.
        buffered_nanos: u64,
    },
    /// A node or its disk stalled, so that due syncs were late.
    Stood {
        /// The node.
        node: u32,
        /// Start of the stall.
        from: u64,
        /// End of the stall.
        until: u64,
    },
    /// A node lost its disks permanently.
    DiskLost {
        /// The node.
        node: u32,
        /// The time.
        at: u64,
    },
    /// A node lost the data of some shards permanently.
    ShardsLost {
        /// The node.
        node: u32,
        /// The lost shards.
        shards: Shards,
        /// The time.
        at: u64,
    },
    /// A table or the log of a node was damaged. The node may not know that yet.
    Damaged {
        /// The node.
        node: u32,
        /// The number of the fault, from 0.
        fault: usize,
        /// The time.
        at: u64,
    },
    /// All lost shards of a node have been copied from the other replicas.
    Rebuilt {
        /// The node.
        node: u32,
        /// The time.
        at: u64,
    },
    /// A node was admitted with an earlier copy of some disks. A [`Mark::DiskLost`] precedes it.
    RolledBack {
        /// The node.
        node: u32,
        /// When the copy was made.
        copied: u64,
        /// The time.
        at: u64,
    },
    /// A node was force-removed while it may have been running. Until it learns of the removal it
    /// acknowledges writes, which are lost if it alone has them.
    GivenUp {
        /// The node.
        node: u32,
        /// The time.
        at: u64,
    },
    /// No operator has requested the [`Mark::GivenUp`] that follows, so it must not take the last copy of a write.
    RemovedAutomatically {
        /// The node.
        node: u32,
        /// The time.
        at: u64,
    },
    /// A node is no longer a member, and its partitions have moved.
    Left {
        /// The node.
        node: u32,
        /// The time.
        at: u64,
    },
    /// An operator has accepted that linearizable keys revert.
    LossAccepted {
        /// The time.
        at: u64,
    },
    /// All replicas were equal, and no write was in progress.
    Converged {
        /// The time.
        at: u64,
    },
}

impl Mark {
    /// The node whose data is lost from then on, and the time, if the mark is of that kind.
    #[must_use]
    pub fn disks_gone(&self) -> Option<(u32, u64)> {
        match *self {
            Mark::DiskLost { node, at }
            | Mark::ShardsLost { node, at, .. }
            | Mark::GivenUp { node, at } => Some((node, at)),
            _ => None,
        }
    }

    pub(crate) fn node(&self) -> Option<u32> {
        self.node_and_time().0
    }

    pub(crate) fn time(&self) -> u64 {
        self.node_and_time().1
    }

    fn node_and_time(&self) -> (Option<u32>, u64) {
        match *self {
            Mark::Crashed { node, at }
            | Mark::Killed { node, at, .. }
            | Mark::Stood { node, until: at, .. }
            | Mark::DiskLost { node, at }
            | Mark::ShardsLost { node, at, .. }
            | Mark::Damaged { node, at, .. }
            | Mark::Rebuilt { node, at }
            | Mark::RolledBack { node, at, .. }
            | Mark::GivenUp { node, at }
            | Mark::RemovedAutomatically { node, at }
            | Mark::Left { node, at } => (Some(node), at),
            Mark::Converged { at } | Mark::LossAccepted { at } => (None, at),
        }
    }
}

/// A run, as seen by its clients.
#[derive(Clone, Debug)]
pub struct History {
    /// Parameters of the run.
    pub rules: Rules,
    /// Calls in the order of invocation.
    pub events: Vec<Event>,
    /// Marks in the order of time.
    pub marks: Vec<Mark>,
    /// For the calls of simulated clients.
    pub(crate) requests: BTreeMap<EventId, Request>,
    /// In the order of time; empty if the clocks are unknown.
    pub(crate) clocks: Vec<ClockOffsets>,
    pub(crate) clock_faults: ClockFaults,
    pub(crate) placement: Placement,
    pub(crate) attempts: Attempts,
    /// By the number in [`Mark::Damaged`].
    pub(crate) damage: Vec<DamageReport>,
    /// The losses in any schema.
    pub(crate) recorded_losses: Vec<RecordedLoss>,
}

impl History {
    /// An empty history.
    #[must_use]
    pub fn new(rules: Rules) -> History {
        History {
            rules,
            events: Vec::new(),
            marks: Vec::new(),
            requests: BTreeMap::new(),
            clocks: Vec::new(),
            clock_faults: ClockFaults::default(),
            placement: Placement::default(),
            attempts: Attempts::default(),
            damage: Vec::new(),
            recorded_losses: Vec::new(),
        }
    }

    /// Adds a call; its reply may be filled in later.
    pub fn push(&mut self, event: Event) -> EventId {
        debug_assert!(self.events.last().is_none_or(|last| last.invoked <= event.invoked));
        self.events.push(event);
        self.events.len() - 1
    }

    /// Events with their ids.
    pub fn iter(&self) -> impl Iterator<Item = (EventId, &Event)> {
        self.events.iter().enumerate()
    }

    /// Reads that were answered.
    pub fn readings(&self) -> impl Iterator<Item = (EventId, &Event, &Reading)> {
        self.iter().filter_map(|(id, event)| Some((id, event, event.reading()?)))
    }

    /// The put that writes this value.
    pub(crate) fn put_of(&self, written: ValueId) -> Option<&Event> {
        self.events.iter().find(|it| matches!(it.call, Call::Put { value, .. } if value == written))
    }

    /// The time by which a write has received its timestamp, if it ever does; `u64::MAX` if there is no such time.
    pub(crate) fn stamped_by(&self, id: EventId) -> u64 {
        let event = &self.events[id];
        if event.receipt().is_some() {
            return event.returned;
        }
        let deadline = self.requests.get(&id).and_then(|it| it.deadline);
        deadline.or_else(|| self.converged_after(event.returned)).unwrap_or(u64::MAX)
    }

    /// The first time after `time` at which all replicas were equal.
    pub(crate) fn converged_after(&self, time: u64) -> Option<u64> {
        let converged = self.marks.iter().filter(|mark| matches!(mark, Mark::Converged { .. }));
        converged.map(Mark::time).find(|at| time < *at)
    }

    /// The latest time not after `time` at which all replicas were equal.
    #[must_use]
    pub fn converged_before(&self, time: u64) -> Option<u64> {
        let converged = self.marks.iter().filter_map(|mark| match mark {
            Mark::Converged { at } if *at <= time => Some(*at),
            _ => None,
        });
        converged.max()
    }
}

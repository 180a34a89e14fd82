//! Input and output of the repair of a shard: options, time, events, actions.

use annulus_engine::model::{Instant, PartitionId, Token, TokenRange, WallMicros};

use super::reads::{Purpose, ReadId};
use super::scrub::ScrubOptions;
use crate::member::NodeId;
use crate::message::PeerMessage;

/// Intervals, limits and rates of repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepairOptions {
    /// Between two rounds of a partition with the same replica. Missed writes are caught up from
    /// announcements, within seconds; a round finds faults. It reads what was written since the last one. Default 1 hour.
    pub interval_nanos: u64,
    /// Most comparisons that exchange messages at once; those that wait for scans are extra. Default 8.
    pub open_max: usize,
    /// Until a message counts as lost. Default 2 s.
    pub timeout_nanos: u64,
    /// Attempts at one request before the round is aborted. Default 6.
    pub attempts_max: u32,
    /// Dirty leaves read for one round. Default 16.
    pub reads_max: u32,
    /// Read rate for comparisons, in bytes a second. While a shard is written to, most of what it reads is
    /// soon outdated. Default 2 MiB.
    pub read_bytes_per_second: u64,
    /// The same while an operator waits for a comparison of all data. Default 64 MiB.
    pub demand_bytes_per_second: u64,
    /// Scrubbing.
    pub scrub: ScrubOptions,
}

impl Default for RepairOptions {
    fn default() -> RepairOptions {
        RepairOptions {
            interval_nanos: 3_600_000_000_000,
            open_max: 8,
            timeout_nanos: 2_000_000_000,
            attempts_max: 6,
            reads_max: 16,
            read_bytes_per_second: 2 << 20,
            demand_bytes_per_second: 64 << 20,
            scrub: ScrubOptions::default(),
        }
    }
}

/// The time of an event, on both clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// For intervals and timeouts.
    pub now: Instant,
    /// For expiry: the clock by which this shard decides what has expired.
    pub wall: WallMicros,
}

/// The state of the shard that repair needs at the time of an event.
pub trait Local {
    /// Digest of the writes seen of a partition: of the dots alone, so that it is equal on replicas which
    /// have seen the same. `None` if the partition cannot be compared: it is being rebuilt, or a part of it
    /// is damaged.
    fn seen_digest(&self, partition: PartitionId) -> Option<u64>;
}

/// Why the records of a range cannot be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suspicion {
    /// A block could not be read.
    Damaged,
    /// The records do not match the tree, which was updated with each write.
    Mismatch,
}

/// A received `Tree` message, with its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each field is documented in PeerMessage::Tree")]
pub struct TreeRequest {
    pub id: u64,
    pub partition: PartitionId,
    pub seen_digest: u64,
    pub level: u8,
    pub index: u32,
}

/// An action for the caller.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Send a message on the background lane: `Tree`, `TreeDone` or `Fetch`.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: PeerMessage<'static>,
    },
    /// Send the records that this replica has under these tokens, each as a `Write` with id 0.
    Push {
        /// The receiver.
        to: NodeId,
        /// The partition.
        partition: PartitionId,
        /// The tokens of the records.
        tokens: Vec<Token>,
    },
    /// Scan a range in the background: `Repairer::read_record` for the current record of each key, then
    /// `Repairer::read_done`, or `Repairer::read_failed`.
    Read {
        /// Number of the scan.
        id: ReadId,
        /// The partition.
        partition: PartitionId,
        /// The tokens to scan.
        range: TokenRange,
        /// Why it is read.
        purpose: Purpose,
    },
    /// Replicas with the same history differ: the result of a round, for the log.
    Fault {
        /// The partition.
        partition: PartitionId,
        /// The other replica.
        peer: NodeId,
        /// Keys that only the other replica has.
        missing_here: u64,
        /// Keys that only this replica has.
        missing_there: u64,
        /// Keys of which they have different versions.
        differing: u64,
    },
    /// The records of a range cannot be trusted until they are rebuilt from other replicas.
    Unknown {
        /// The partition.
        partition: PartitionId,
        /// The tokens.
        range: TokenRange,
        /// The reason.
        why: Suspicion,
    },
}

//! What each injected damage has destroyed, and which losses the nodes have recorded.
//!
//! Invariant: a [`DamageReport`] comes from reading the disks, and alone decides what damage excuses. A [`RecordedLoss`]
//! is a claim of the nodes, which is checked and excuses nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use annulus_engine::model::{SeenSet, Timestamp, Token, TokenRange};
use annulus_net::wire::fields::Version;

use super::{History, Mode, Shards};

/// One fault on the disk of one shard.
#[derive(Clone, Debug)]
pub(crate) struct DamageReport {
    pub(crate) shard: Shards,
    /// The tokens of the damaged blocks, whether a key has a record in them or not.
    pub(crate) ranges: Vec<TokenRange>,
    /// Whether it is in the log, which also contains the shard's promises.
    pub(crate) is_in_log: bool,
    /// The tokens of the records that it has destroyed.
    pub(crate) destroyed: BTreeSet<Token>,
    /// The keys in these ranges that had been used by then.
    pub(crate) keys: BTreeMap<u32, KeyDamage>,
}

/// The state of a key just after a fault.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyDamage {
    /// The key's newest record on the damaged disk, if the fault has destroyed it.
    pub(crate) destroyed: Option<Version>,
    /// The disks of all members that are not being removed by force, including the damaged one.
    pub(crate) disks: Vec<KeyOnDisk>,
}

/// The intact and durable records of a key on one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyOnDisk {
    pub(crate) node: u32,
    /// Otherwise the records are hints, or belong to a move.
    pub(crate) is_replica: bool,
    /// The version of the newest record. For a linearizable key it is the ballot.
    pub(crate) newest: Option<Version>,
    /// The writes in all records.
    pub(crate) writes: Vec<Version>,
    /// The writes that were merged into the tables. Their records may have been replaced or purged since.
    pub(crate) seen: Rc<SeenSet>,
}

/// A loss in the schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordedLoss {
    pub(crate) range: TokenRange,
    /// Writes up to this timestamp may be lost.
    pub(crate) timestamp: Timestamp,
}

impl KeyOnDisk {
    /// Whether a record contains the write, or wins over it.
    pub(crate) fn contains(&self, mode: Mode, write: Version) -> bool {
        self.writes.iter().any(|it| *it == write || (mode != Mode::Siblings && *it > write))
    }
}

impl History {
    /// Whether the key is in the ranges of this fault.
    pub(crate) fn is_in_damage(&self, key: u32, fault: usize) -> bool {
        let (report, token) = (&self.damage[fault], self.placement.tokens.get(&key));
        token.is_some_and(|token| report.ranges.iter().any(|it| it.contains(*token)))
            && self.placement.may_be_on(key, report.shard)
    }
}

//! What a node can do. Requests choose their nodes by these abilities, and the cluster's health counts them.
//!
//! Invariant: [`with_faults`] is the only rule that says what a fault takes away.

use crate::health::{Fault, Faults, Outage};

/// A set of the bits below.
pub(crate) type Abilities = u32;

/// Neither its disk nor a shard has broken down.
pub(crate) const WORKS: Abilities = 1 << 0;
pub(crate) const READS: Abilities = 1 << 1;
pub(crate) const SCANS: Abilities = 1 << 2;
/// It accepts deletes, and with `HAS_SPACE` all writes.
pub(crate) const WRITES: Abilities = 1 << 3;
pub(crate) const HAS_SPACE: Abilities = 1 << 4;
pub(crate) const VOTES_ON_KEYS: Abilities = 1 << 5;
pub(crate) const VOTES_ON_METADATA: Abilities = 1 << 6;
/// Its clock lets it assign timestamps.
pub(crate) const STAMPS: Abilities = 1 << 7;
/// Its data directory is not waiting to be filled.
pub(crate) const COMPLETE: Abilities = 1 << 8;
/// Its records are readable, and its shards run.
pub(crate) const INTACT: Abilities = 1 << 9;
/// Its disk operations end, if only with an error.
pub(crate) const UNSTALLED: Abilities = 1 << 10;
/// It has the writes that it refused while its disk was full.
pub(crate) const CAUGHT_UP: Abilities = 1 << 11;
/// A request waits neither for a slow disk nor for a schema that cannot be stored.
const PROMPT: Abilities = 1 << 12;
/// The abilities that depend on faults. The others depend on the observer.
pub(crate) const FAULTLESS: Abilities = (1 << 13) - 1;

/// It can append new data to its log.
pub(crate) const STORES: Abilities = WORKS | HAS_SPACE;
pub(crate) const STORES_PROMPTLY: Abilities = STORES | PROMPT;
/// It misses none of the writes that other nodes acknowledge.
pub(crate) const CURRENT: Abilities = STORES | CAUGHT_UP;
/// A replica without these would probably decline an offer, or leave its outcome unknown.
pub(crate) const TAKES_OFFERS: Abilities = STORES_PROMPTLY | VOTES_ON_KEYS | CAUGHT_UP;

/// It is reachable, and not declared down.
pub(crate) const PRESENT: Abilities = 1 << 13;
/// It is reachable, and not even suspected.
pub(crate) const TRUSTED: Abilities = 1 << 14;
/// It has not left all its requests unanswered for `SILENT_NANOS`.
pub(crate) const ANSWERS: Abilities = 1 << 15;
/// It can reply, and is not about to stop. A forwarded write cannot be sent again, so its loss would fail the request.
pub(crate) const TAKES_FORWARDS: Abilities = 1 << 16;
/// It has not recently refused a Redis change as unsupported.
pub(crate) const TAKES_REDIS_CHANGES: Abilities = 1 << 17;
/// There is no sign that it is down or stopping.
pub(crate) const MAY_RUN: Abilities = 1 << 18;
/// It has no impairment.
pub(super) const UNIMPAIRED: Abilities = 1 << 19;
/// It can be relied on while another node is stopped.
pub(super) const RELIABLE: Abilities = 1 << 20;
/// It has not recently kept a request waiting far longer than usual.
pub(crate) const TIMELY: Abilities = 1 << 21;

/// What a running node with these faults can do.
#[inline]
pub(crate) fn with_faults(faults: Faults) -> Abilities {
    let lacks = |fault| !faults.contains(fault);
    let (works, outage) = (faults.breakdown().is_none(), faults.outage());
    let is_complete = outage.is_none() && lacks(Fault::Incomplete);
    // A replica whose partition has lost its majority has its data, and lacks only its vote.
    let has_data = is_complete || (outage.is_none() && !lacks(Fault::MajorityLost));
    only_if(works, WORKS)
        // With a failed or stalled disk, only keys in memory are certain to be readable.
        | only_if(works && (has_data || outage == Some(Outage::AwaitingNodes)), READS)
        | only_if(has_data, SCANS)
        | only_if(works && lacks(Fault::Conflict), WRITES)
        | only_if(lacks(Fault::DiskFull), HAS_SPACE)
        | only_if(works && is_complete, VOTES_ON_KEYS)
        | only_if(works && lacks(Fault::NoMetadata), VOTES_ON_METADATA)
        | only_if(lacks(Fault::ClockWrong), STAMPS)
        | only_if(lacks(Fault::Incomplete), COMPLETE)
        | only_if(lacks(Fault::Damaged) && lacks(Fault::ShardStalled), INTACT)
        | only_if(lacks(Fault::DiskStalled), UNSTALLED)
        | only_if(lacks(Fault::Behind), CAUGHT_UP)
        | only_if(lacks(Fault::DiskSlow) && lacks(Fault::MetadataOutdated), PROMPT)
}

#[inline(always)]
pub(crate) fn only_if(condition: bool, abilities: Abilities) -> Abilities {
    if condition { abilities } else { 0 }
}

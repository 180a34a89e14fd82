//! One comparison of a partition with one other replica: the requests left, and the open one.
//!
//! Invariant: one request at a time, so at most sixteen nodes a level are left.

use annulus_engine::model::{Instant, PartitionId, Token};

use super::compare::{ComparisonRequest, Keys, Own};
use super::merkle::Node;
use crate::member::NodeId;

/// Most tokens in one request for records.
pub(super) const FETCH_MAX: usize = 256;

/// Most scans below the leaves in one round.
const DETAILS_MAX: u32 = 4096;

/// Most requests in one round. Two million keys that all differ take about as many.
const REQUESTS_PER_ROUND_MAX: u32 = 1 << 17;

/// A partition, and the replica that it is compared with.
pub(super) type Pair = (PartitionId, NodeId);

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Continues at once.
    Ready,
    /// Waits until this node has been read.
    Reading(Node),
    /// Waits for the reply.
    Requested { id: u64, question: ComparisonRequest, own: Own, sent_at: Instant },
    /// Waits until this moment: the other replica was not comparable.
    Paused(Instant),
    /// Waits for the records.
    Fetching { id: u64, tokens: Vec<Token>, sent_at: Instant },
}

#[derive(Clone, Debug)]
pub(super) struct Walk {
    pub(super) pair: Pair,
    pub(super) step: Step,
    /// A stack: the last one is sent next.
    pub(super) todo: Vec<ComparisonRequest>,
    /// Requests that may still be sent: the other replica's replies might never come to an end.
    pub(super) requests_left: u32,
    /// Dirty leaves that may still be read.
    pub(super) reads_left: u32,
    /// Scans below the leaves that may still be made: only where replicas differ.
    pub(super) details_left: u32,
    /// Nodes that may still be split to compare their clean parts.
    pub(super) splits_left: u32,
    /// Attempts at the current request.
    pub(super) tries: u32,
    /// Whether parts were skipped.
    pub(super) is_partial: bool,
    pub(super) fetch: Vec<Token>,
    pub(super) push: Vec<Token>,
    /// Keys missing here, missing there, with different versions.
    pub(super) found: [u64; 3],
    pub(super) bytes: u64,
}

impl Walk {
    pub(super) fn new(pair: Pair, reads: u32) -> Walk {
        Walk {
            pair,
            step: Step::Ready,
            todo: vec![ComparisonRequest::ROOT],
            requests_left: REQUESTS_PER_ROUND_MAX,
            reads_left: reads,
            details_left: DETAILS_MAX,
            splits_left: reads,
            tries: 0,
            is_partial: false,
            fetch: Vec::new(),
            push: Vec::new(),
            found: [0; 3],
            bytes: 0,
        }
    }

    /// Whether records should be exchanged before the next request.
    pub(super) fn has_enough(&self) -> bool {
        let found = self.fetch.len().max(self.push.len());
        found >= FETCH_MAX || (found > 0 && self.todo.is_empty())
    }

    pub(super) fn differing(&self) -> u64 {
        self.found.iter().sum()
    }

    pub(super) fn take_note(&mut self, keys: Keys) {
        let counts = [&keys.missing_here, &keys.missing_there, &keys.differing];
        for (found, tokens) in self.found.iter_mut().zip(counts) {
            *found += tokens.len() as u64;
        }
        self.fetch.extend(keys.missing_here);
        self.fetch.extend(&keys.differing);
        self.push.extend(keys.missing_there);
        self.push.extend(keys.differing);
    }

    /// Skips a dirty node: requests those of its children that are clean. `bits` is how much deeper they are;
    /// 0 for a leaf, which is skipped as a whole.
    pub(super) fn split(&mut self, node: Node, bits: u8) {
        if bits == 0 || self.splits_left == 0 {
            self.is_partial = true;
            return;
        }
        self.splits_left -= 1;
        let children = (0..1 << bits).map(|index| node.child(bits, index));
        self.todo.extend(children.map(|node| ComparisonRequest { node, is_sum_only: true }));
    }

    /// When to check it again, if no message comes in.
    pub(super) fn wake_at(&self, timeout_nanos: u64) -> Instant {
        match &self.step {
            Step::Ready => Instant(0),
            // The end of the scan wakes it.
            Step::Reading(_) => Instant(u64::MAX),
            Step::Requested { sent_at, .. } | Step::Fetching { sent_at, .. } => {
                sent_at.after_nanos(timeout_nanos)
            }
            Step::Paused(until) => *until,
        }
    }
}

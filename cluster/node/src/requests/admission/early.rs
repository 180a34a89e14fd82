//! Requests of other nodes that arrive before this shard can serve them, and wait here instead of failing.
//!
//! A new schema reaches the nodes at different times, and a node that starts receives requests before its own
//! links are up. A burst can fill the log's queue or the memtables. All of these are brief. Refusing a write then would
//! fail it as `MAY_BE_APPLIED`, because its coordinator has applied it already.
//!
//! Invariant: to its sender, a request that waits here is one that the network has delayed. Its wait, and the
//! number and size of those that wait, are bounded; beyond that it is handled as if it were not early.

use annulus_cluster::anti_entropy::PeerShard;
use annulus_engine::model::Instant;
use annulus_net::server_connection::{Charge, MemoryBudget, Purpose};

use crate::timeouts::EARLY_RETRY_NANOS;

/// Most requests that wait, and most bytes from which on no more are accepted.
const REQUESTS_MAX: usize = 8 << 10;
const BYTES_MAX: usize = 16 << 20;

/// A request that waits.
#[derive(Debug)]
pub(crate) struct EarlyRequest {
    pub(crate) from: PeerShard,
    /// The boot epoch of its sender.
    pub(crate) boot_epoch: u64,
    pub(crate) envelope: Vec<u8>,
    /// When it is handled, early or not.
    pub(crate) until: Instant,
}

/// The requests that wait, in the order of their arrival.
#[derive(Debug, Default)]
pub(crate) struct EarlyRequests {
    requests: Vec<EarlyRequest>,
    memory: Charge,
    next_retry: Instant,
}

impl EarlyRequests {
    pub(crate) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(crate) fn has_room(&self) -> bool {
        self.requests.len() < REQUESTS_MAX && self.memory.bytes() < BYTES_MAX
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        (!self.is_empty()).then_some(self.next_retry)
    }

    pub(crate) fn push(&mut self, budget: &MemoryBudget, request: EarlyRequest) {
        assert!(self.requests.len() < REQUESTS_MAX, "the number of early requests is bounded");
        // Most wait for a flush, as the writes of clients do. `Purpose::Requests` would hold up batches of reads too.
        self.memory.set(budget, Purpose::Writes, self.memory.bytes() + request.envelope.len());
        self.requests.push(request);
    }

    /// Removes all requests if it is time to try them again.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<EarlyRequest> {
        if self.is_empty() || now < self.next_retry {
            return Vec::new();
        }
        (self.next_retry, self.memory) = (now.after_nanos(EARLY_RETRY_NANOS), Charge::default());
        std::mem::take(&mut self.requests)
    }
}

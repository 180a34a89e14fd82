//! Requests of other nodes that arrive before this shard can serve them, and wait here instead of failing.
//!
//! A new schema reaches the nodes at different times, and a node that starts receives requests before its own
//! links are up. A burst can fill the log's queue or the memtables. All of these are brief. Refusing a write then would
//! fail it as `MAY_BE_APPLIED`, because its coordinator has applied it already.
//!
//! Invariant: to its sender, a request that waits here is one that the network has delayed. Its wait, and the
//! number and size of those that wait, are bounded; beyond that it is handled as if it were not early.

use annulus_cluster::Topology;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::message::PeerMessage;
use annulus_cluster::rebalance::Stage;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token};
use annulus_engine::runtime::Runtime;

use crate::context::Context;

/// The longest wait of a request, in nanoseconds.
const WAIT_NANOS_MAX: u64 = 2_000_000_000;
/// Interval at which waiting requests are tried again, in nanoseconds.
const RETRY_NANOS: u64 = 2_000_000;
/// Most requests that wait, and most bytes from which on no more are accepted.
const REQUESTS_MAX: usize = 8 << 10;
const BYTES_MAX: usize = 16 << 20;

/// A request that waits.
#[derive(Debug)]
pub(super) struct EarlyRequest {
    pub(super) from: PeerShard,
    /// The boot epoch of its sender.
    pub(super) boot_epoch: u64,
    pub(super) envelope: Vec<u8>,
    /// When it is handled, early or not.
    pub(super) until: Instant,
}

/// Returned for a message that is early and has had no effect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Early {
    /// How long it may wait, in nanoseconds.
    pub(super) wait_nanos: u64,
}

impl Early {
    /// A request waits for at most half of its remaining time, so that a refusal reaches its sender in time.
    pub(super) fn of(message: &PeerMessage<'_>) -> Early {
        let wait_nanos = match message {
            PeerMessage::Write { deadline_us, .. }
            | PeerMessage::Relay { deadline_us, .. }
            | PeerMessage::Read { deadline_us, .. }
            | PeerMessage::Forward { deadline_us, .. } => u64::from(*deadline_us) * 1000 / 2,
            _ => WAIT_NANOS_MAX,
        };
        Early { wait_nanos: wait_nanos.min(WAIT_NANOS_MAX) }
    }
}

/// The requests that wait, in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct EarlyRequests {
    requests: Vec<EarlyRequest>,
    bytes: usize,
    next_retry: Instant,
}

impl EarlyRequests {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn has_room(&self) -> bool {
        self.requests.len() < REQUESTS_MAX && self.bytes < BYTES_MAX
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        (!self.is_empty()).then_some(self.next_retry)
    }

    pub(super) fn push(&mut self, request: EarlyRequest) {
        assert!(self.requests.len() < REQUESTS_MAX, "the number of early requests is bounded");
        self.bytes += request.envelope.len();
        self.requests.push(request);
    }

    /// Removes all requests if it is time to try them again.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<EarlyRequest> {
        if self.is_empty() || now < self.next_retry {
            return Vec::new();
        }
        debug_assert_eq!(
            self.bytes,
            self.requests.iter().map(|it| it.envelope.len()).sum::<usize>()
        );
        (self.next_retry, self.bytes) = (now.after_nanos(RETRY_NANOS), 0);
        std::mem::take(&mut self.requests)
    }
}

/// Whether a coordinator's request to a replica would be refused only because its sender has a newer schema, or
/// because this shard has a backlog of writes.
#[inline]
pub(super) fn is_replica_request_early<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    message: &PeerMessage<'_>,
) -> bool {
    let (epoch, token, namespace) = match message {
        PeerMessage::Write { epoch, record, .. }
        | PeerMessage::Relay { epoch, record, .. }
        | PeerMessage::KeyAccept { epoch, record, .. } => {
            if cx.store.has_write_backlog() {
                return true;
            }
            (*epoch, record.token, record.namespace)
        }
        PeerMessage::Read { epoch, token, namespace, .. } => (*epoch, *token, *namespace),
        PeerMessage::KeyAsk { epoch, ask: request, .. } => {
            (*epoch, request.token, request.namespace)
        }
        _ => return false,
    };
    let topology = &cx.network.topology;
    // The partition has reached the stage in which this node, a new replica, is sent its writes.
    let is_ahead = epoch > topology.generation()
        && topology.is_preparing(token.partition(topology.partition_bits()));
    is_ahead || cx.schema.is_future(namespace)
}

/// Whether a client's request was forwarded by a node with a newer topology: requests are forwarded to a new replica
/// only from the stage after this one on.
pub(super) fn is_forward_early(topology: &Topology, token: Token) -> bool {
    let partition = token.partition(topology.partition_bits());
    topology.stage(partition) == Stage::Both && topology.moves_here_from(partition).is_some()
}

//! Linearizable keys on a single node: reads and writes without the consensus protocol.
//!
//! The node's own replica is a majority, so a record is chosen when it is visible. A read returns the visible record.
//! `write.rs` appends a write like one of a last-write-wins namespace, with the header that a proposer would build.
//!
//! Invariant: a request takes this path only if no unfinished proposal can change its result.

mod unsynced;
mod write;

use std::collections::BTreeMap;

use annulus_cluster::internal::KeyToken;
use annulus_cluster::linearizable::Head;
use annulus_cluster::linearizable::once::KEPT_MS;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, RecordRef, Timestamp, Token, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Probe;
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::operation::{Delete, Get, Operation as Request, Put};

use self::unsynced::UnsyncedRecords;
use crate::context::Context;
use crate::delivery::reply::Target;
use crate::replica::voting;
use crate::requests::linearizable::Paxos;

/// Requests with one of these flags are left to the protocol.
const PROTOCOL_FLAGS: OperationFlags =
    OperationFlags(OperationFlags::TRACE.0 | OperationFlags::SLOPPY.0);

/// What a single node must know to bypass the protocol.
pub(super) struct SingleNode {
    /// Until this time any record may remember a retryable write, in milliseconds since 2024-01-01.
    all_remember_until_ms: u64,
    /// The same for the records of one namespace.
    remember_until_ms: BTreeMap<NamespaceId, u64>,
    unsynced: UnsyncedRecords,
    /// For each partition, whether this replica is known to vote.
    voting: Vec<bool>,
    /// The stored form of the value that is being written.
    buffer: Vec<u8>,
}

impl SingleNode {
    /// `floor` is at or above the timestamps of all records from before the start.
    pub(super) fn new(floor: Timestamp) -> SingleNode {
        SingleNode {
            all_remember_until_ms: floor.wall().as_millis() + KEPT_MS,
            remember_until_ms: BTreeMap::new(),
            unsynced: UnsyncedRecords::default(),
            voting: Vec::new(),
            buffer: Vec::new(),
        }
    }

    /// Other nodes may have written records up to now.
    pub(super) fn note_cluster(&mut self, now_ms: u64) {
        self.all_remember_until_ms = self.all_remember_until_ms.max(now_ms + KEPT_MS);
        self.voting.clear();
    }

    /// A write with an idempotency key was appended or proposed at this time.
    pub(super) fn note_retryable(&mut self, namespace: NamespaceId, now_ms: u64) {
        if self.remember_until_ms.insert(namespace, now_ms + KEPT_MS).is_none() {
            self.remember_until_ms.retain(|_, until_ms| *until_ms >= now_ms);
        }
    }

    /// Whether this node is a complete replica of the token. It remains one while it is alone.
    #[inline]
    fn votes<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, token: Token) -> bool {
        let bits = cx.map.partition_bits();
        if self.voting.len() != 1 << bits {
            self.voting = vec![false; 1 << bits];
        }
        let partition = token.partition(bits);
        let votes = &mut self.voting[partition.0 as usize];
        *votes =
            *votes || (cx.network.topology.is_replica(partition) && cx.store.is_founded(partition));
        *votes && !cx.schema.may_revert(TokenRange { first: token, last: token })
    }

    fn may_remember(&self, namespace: NamespaceId, now_ms: u64) -> bool {
        now_ms <= self.all_remember_until_ms
            || self.remember_until_ms.get(&namespace).is_some_and(|until_ms| now_ms <= *until_ms)
    }
}

/// Executes a request on a single node. Returns the target if the request must be proposed instead.
#[inline]
pub(crate) fn execute<'r, 's, D: Disk, R: Runtime>(
    paxos: &mut Paxos,
    cx: &mut Context<D, R>,
    target: Target<'r, 's>,
    deadline: Instant,
    request: &Request<'_>,
) -> Option<Target<'r, 's>> {
    debug_assert!(cx.network.topology.is_alone(), "the own replica is a majority");
    if !paxos.single.votes(cx, request.token()) {
        return Some(target);
    }
    let is_direct = |flags: OperationFlags| flags.only(PROTOCOL_FLAGS).0 == 0;
    match request {
        Request::Get(get) if is_direct(get.flags) && !may_be_renewed(paxos, cx, get) => {
            let as_of = cx.store.complete_up_to(cx.wall);
            cx.get(target, deadline, get, as_of);
            None
        }
        Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. })
            if is_direct(options.flags) =>
        {
            write::execute(paxos, cx, target, deadline, request, options.flags)
        }
        _ => Some(target),
    }
}

/// Whether the visible value may have expired although a write that depends on it is unfinished.
#[inline]
fn may_be_renewed<D: Disk, R: Runtime>(paxos: &Paxos, cx: &Context<D, R>, get: &Get<'_>) -> bool {
    let is_expired =
        |found: Option<RecordRef<'_>>| found.is_some_and(|it| Head::of(&it).is_expired(cx.wall));
    (paxos.has_proposals(KeyToken::new(get.token, get.namespace, get.key))
        || (cx.store.visible() < cx.store.appended()
            && voting::is_settling(cx, get.token, get.namespace, get.key)))
        && !matches!(
            cx.store.probe(get.token, get.namespace, get.key, is_expired),
            Probe::Done(false)
        )
}

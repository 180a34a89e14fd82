//! When this shard may vote on a key of a linearizable namespace.
//!
//! Invariant: a vote comes from a complete replica of the current topology, and a crash cannot take it back.

use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, Token, TokenRange};
use annulus_engine::runtime::Runtime;

use crate::context::Context;

/// Why this shard does not vote on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoVote {
    /// The key belongs to other nodes, or to another shard.
    NotReplica,
    /// The request is of an outdated topology.
    Fenced,
    /// It has not caught up since it lost its disk, or the key could revert through a loss that nobody has accepted.
    Incomplete,
}

/// Checks that this shard votes on a token, for a request of the topology generation `epoch`.
#[inline]
pub(crate) fn check<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    epoch: u32,
    token: Token,
) -> Result<(), NoVote> {
    let (topology, partition) = (&cx.network.topology, token.partition(cx.map.partition_bits()));
    if !cx.map.is_own(partition) || !topology.is_replica_of(partition, topology.own()) {
        Err(NoVote::NotReplica)
    } else if cx.is_fenced(epoch, token) {
        Err(NoVote::Fenced)
    } else if !cx.store.is_founded(partition)
        || cx.schema.may_revert(TokenRange { first: token, last: token })
    {
        Err(NoVote::Incomplete)
    } else {
        Ok(())
    }
}

/// Whether this shard has to sync its log before it votes. A single node does not: it has no majority to keep, and
/// a crash only takes its latest writes, as in its other namespaces.
pub(crate) fn must_sync<D: Disk, R: Runtime>(cx: &Context<D, R>) -> bool {
    cx.store.durability_window_ms() != 0 && !cx.network.topology.is_alone()
}

/// Whether every record that is visible here is also durable.
#[inline]
pub(crate) fn is_synced<D: Disk, R: Runtime>(cx: &Context<D, R>) -> bool {
    !must_sync(cx) || cx.store.durable() >= cx.store.appended()
}

/// Whether a write of the key is in the log, and not visible yet.
#[inline]
pub(crate) fn is_settling<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    token: Token,
    namespace: NamespaceId,
    key: &[u8],
) -> bool {
    cx.store.is_settling_in(token.for_key(namespace, key), namespace)
}

/// Whether this shard may reply to a read of this token without a sync.
#[inline]
pub(crate) fn votes_at_once<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    epoch: u32,
    token: Token,
) -> bool {
    check(cx, epoch, token).is_ok() && is_synced(cx)
}

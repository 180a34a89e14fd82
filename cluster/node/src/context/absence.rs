//! What a read of a Redis database reports for a key without a record, so that WATCH notices a purged deletion.
//!
//! Invariant: other namespaces are unaffected. With siblings, the timestamp of a context would cover values.

use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, Timestamp, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::OperationFlags;

use crate::context::Context;
use crate::delivery::reply::ReadKey;
use crate::metadata::redis::reports_absence;
use crate::metadata::upgrade::Feature;

impl ReadKey {
    /// For a read of which this shard is a replica.
    #[inline]
    pub(crate) fn new<D: Disk, R: Runtime>(
        cx: &Context<D, R>,
        namespace: NamespaceId,
        token: Token,
        flags: OperationFlags,
    ) -> ReadKey {
        let purged = match flags.has(OperationFlags::NO_CONTEXT) {
            true => Timestamp::ZERO,
            false => reported_purge(cx, namespace, token),
        };
        ReadKey { secret: cx.secret, namespace, token, flags, purged }
    }
}

/// The time up to which deletions may have been purged, or zero if the namespace does not report it.
#[inline(never)]
fn reported_purge<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    namespace: NamespaceId,
    token: Token,
) -> Timestamp {
    let is_reported =
        cx.schema.has(Feature::Absence) && cx.schema.get(namespace).is_some_and(reports_absence);
    if is_reported { cx.store.purged_up_to(token) } else { Timestamp::ZERO }
}

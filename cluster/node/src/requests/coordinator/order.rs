//! Makes an `lww` write take effect after the earlier writes of its connection, although another node coordinates it: a
//! forwarded write gets a context with the timestamp of this shard's last write.
//!
//! Puts of siblings need no order among themselves, `delete_all.rs` orders their deletes, and consensus orders
//! linearizable writes.
//!
//! Invariant: the context is one that a client could send, so nodes of earlier releases take part.

use annulus_engine::disk::Disk;
use annulus_engine::model::causality::BoundContext;
use annulus_engine::model::context::{VERSION_CONTEXT_SIZE, version_context};
use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::operation::{Delete, Operation as Request, Put};

use crate::context::Context;
use crate::metadata::namespaces::Mode;

/// The context with which an `lww` write is forwarded, unless the request needs no other than its own.
#[inline]
pub(super) fn forwarded_context<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    request: &Request<'_>,
) -> Option<[u8; VERSION_CONTEXT_SIZE]> {
    let (Request::Put(Put { token, namespace, options, .. })
    | Request::Delete(Delete { token, namespace, options, .. })) = *request
    else {
        return None;
    };
    let last = cx.earlier_writes.last;
    // The coordinator refuses an invalid context.
    let is_older = |bytes| {
        BoundContext::decode(cx.secret, namespace, token, bytes)
            .is_ok_and(|it| it.context.timestamp < last)
    };
    let is_needed = cx.schema.resolve(namespace)?.mode == Mode::Lww
        // A timestamp from a clock that was far ahead would make the coordinator refuse the write.
        && last.wall().0 <= cx.store.clock_horizon(cx.wall).0 + CLOCK_OFFSET_MAX_US
        && options.context.is_none_or(is_older);
    is_needed.then(|| version_context(cx.secret, namespace, token, last))
}

/// Replaces the context of a write.
#[inline]
pub(super) fn with_context<'a>(mut request: Request<'a>, context: &'a [u8]) -> Request<'a> {
    if let Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) =
        &mut request
    {
        options.context = Some(context);
    }
    request
}

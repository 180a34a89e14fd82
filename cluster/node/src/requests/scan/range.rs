//! What distinguishes a range read from a scan of tokens: its consistency level, and the part that other
//! replicas are asked for.
//!
//! Invariant: a range read accepts and refuses the same levels as a strict get.

use annulus_cluster::coordinator::Requirement;
use annulus_engine::disk::Disk;
use annulus_engine::model::items::{Direction, split_item_key};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{Level as WireLevel, OperationFlags};
use annulus_net::wire::request::Refusal;
use annulus_net::wire::scan::Scan;

use crate::context::Context;
use crate::metadata::namespaces::{Level, Namespace};
use crate::requests::levels::defaults;
use crate::requests::scan::page::{LocalPage, PageRequest};

/// The read level of a page: that of a range read, or else the namespace's.
pub(super) fn level_of<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    request: &PageRequest,
    namespace: &Namespace,
) -> Result<Level, Refusal> {
    let requested = request.level();
    let level = match requested {
        WireLevel::Default => return Ok(namespace.r),
        // Refused below.
        WireLevel::None => Level::Count(0),
        WireLevel::Count(count) => Level::Count(count),
        WireLevel::Quorum => Level::Quorum,
        WireLevel::All => Level::All,
        WireLevel::Local => Level::Local,
        WireLevel::Each => Level::Each,
        WireLevel::Global => Level::Global,
    };
    let replicas =
        cx.network.topology.replicas(request.range.first.partition(cx.map.partition_bits()));
    let defaults = defaults(cx, namespace, u8::try_from(replicas.len()).unwrap_or(u8::MAX));
    Requirement::read(&defaults, requested, WireLevel::Default, OperationFlags::STRICT)
        .map(|_| level)
}

/// The selection of a range read, shortened to end with the local page. `None` if the request needs no change.
pub(super) fn up_to_end_of(scan: &Scan<'_>, local: &LocalPage) -> Option<Vec<u8>> {
    let (_, last) = split_item_key(&local.next.as_ref()?.1)?;
    let above_last = [last, &[0]].concat();
    let mut selection = scan.selection()?;
    match scan.direction() {
        Direction::Reverse => selection.from = last,
        _ => selection.to = &above_last,
    }
    Some(selection.to_vec())
}

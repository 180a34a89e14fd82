//! What distinguishes a range read from a scan of tokens: its consistency level, and the part that other
//! replicas are asked for.
//!
//! Invariant: a range read accepts and refuses the same levels as a strict get.
//!
//! In a linearizable namespace, it returns each item as a get would at some moment during the read. The page takes an
//! item without a get only if its record is known to be chosen:
//!
//! - A majority has the same record, whatever level the request names, and has synced it.
//! - No other set of replicas votes on the item, because its partition is not moving.
//! - The record needs no ballot to expire.

use annulus_cluster::coordinator::Requirement;
use annulus_engine::disk::Disk;
use annulus_engine::model::items::{Direction, split_item_key};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{Level as WireLevel, OperationFlags};
use annulus_net::wire::request::Refusal;
use annulus_net::wire::scan::{RANGE, SINGLE_REPLICA, Scan};

use crate::context::Context;
use crate::metadata::namespaces::{Level, Mode, Namespace};
use crate::requests::levels::defaults;
use crate::requests::scan::page::{LocalPage, PageRequest};

/// Whether the page belongs to a range read of linearizable items, as its reply or as another replica's part.
pub(super) fn is_linearizable(request: &PageRequest, namespace: &Namespace) -> bool {
    namespace.mode == Mode::Linearizable && request.flags & RANGE != 0
}

/// Whether the replicas that were chosen under this topology generation still decide alone on the items of the page.
pub(super) fn has_same_voters<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    request: &PageRequest,
    generation: u32,
) -> bool {
    let topology = &cx.network.topology;
    let partition = request.range.first.partition(topology.partition_bits());
    topology.generation() == generation && topology.other_replicas(partition).is_none()
}

/// The read level of a page: that of a range read, or else the namespace's.
pub(super) fn level_of<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    request: &PageRequest,
    namespace: &Namespace,
) -> Result<Level, Refusal> {
    if is_linearizable(request, namespace)
        && request.flags & SINGLE_REPLICA != 0
        && !request.is_part_of_quorum()
    {
        return Err(Refusal::bad("a range of linearizable items cannot be read from one replica"));
    }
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

//! Keeps requests that append to the log away from replicas that cannot store data, such as those with a full disk,
//! and from replicas with a slow disk.
//!
//! A coordinator or proposer appends a write to its own log first, so the request fails or waits there although the other
//! replicas could store it. A linearizable get may have to propose too. Other gets are not forwarded to such a replica
//! either, because it may not have stored the schema that contains their namespace.
//!
//! Invariant: this only chooses among the nodes that [`plan`] may choose anyway, or refuses a put before anything is
//! done. No guarantee depends on which replica coordinates, so an outdated report costs at most a forward or a refusal.

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::plan::{Plan, PlanRequest, ReplicaSets, Routing, plan};
use annulus_cluster::coordinator::quorum::majority;
use annulus_cluster::coordinator::{Health, PeerStatus, Requirement, Scope};
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::operation::Operation as Request;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::health::{Fault, Faults};
use crate::metadata::namespaces::{Mode, Namespace};
use crate::replication::conditions::{faults_of, faults_of_any, is_disk_full};
use crate::replication::coordinator::{defaults, requirement_of};

/// Retry delay for clients while a replica is full and another is down, in milliseconds.
const RETRY_PAUSE_MS: u32 = 100;

/// As [`plan`], for a request that this node has from `sender`, which is this node for its own clients.
///
/// # Errors
/// The refusal of a put that too few nodes have space for.
#[inline]
pub(super) fn plan_request<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    health: &Health,
    request: &Request<'_>,
    namespace: &Namespace,
    planned: PlanRequest<'_>,
    sender: NodeId,
    accepts: impl Fn(NodeId) -> bool,
) -> Result<Plan, Failure<'static>> {
    match request {
        // A replica serves such a get itself, whatever the state of its disk.
        Request::Get(_)
            if namespace.mode != Mode::Linearizable
                && (faults_of_any(cx).stores_promptly()
                    || planned.replicas.contains(&cx.network.topology.own())) =>
        {
            return Ok(plan(&cx.network.topology, health, cx.now, planned, accepts));
        }
        Request::Put(_) if faults_of_any(cx).contains(Fault::DiskFull) => {
            check_space(cx, health, request, namespace, planned)?;
        }
        _ => {}
    }
    Ok(plan_append(cx, health, planned, sender, accepts))
}

/// As [`plan`], but prefers the replicas that can store data, and among them those without a slow disk. If none is
/// available, a full one still accepts deletes.
#[inline]
pub(super) fn plan_append<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    health: &Health,
    planned: PlanRequest<'_>,
    sender: NodeId,
    accepts: impl Fn(NodeId) -> bool,
) -> Plan {
    let (topology, own) = (&*cx.network.topology, cx.network.topology.own());
    if faults_of_any(cx).stores_promptly() {
        return plan(topology, health, cx.now, planned, accepts);
    }
    for is_preferred in [Faults::stores_promptly, Faults::stores_data] {
        let stores = |node| is_preferred(faults_of(cx, node));
        if planned.replicas.iter().copied().all(stores) {
            break;
        }
        let is_fit = planned.is_fit && planned.replicas.contains(&own) && stores(own);
        // The sender has passed the request on, perhaps for a fault that it has not reported yet.
        let is_better = |node| node != sender && stores(node) && accepts(node);
        let better = plan(topology, health, cx.now, PlanRequest { is_fit, ..planned }, is_better);
        if better != Plan::Unavailable {
            return better;
        }
    }
    plan(topology, health, cx.now, planned, accepts)
}

/// Refuses a put that the full replicas would make end as `MAY_BE_APPLIED`. In doubt, the put is tried.
#[cold]
fn check_space<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    health: &Health,
    request: &Request<'_>,
    namespace: &Namespace,
    PlanRequest { routing, replicas, .. }: PlanRequest<'_>,
) -> Result<(), Failure<'static>> {
    let topology = &cx.network.topology;
    let (scope, entry) = match routing {
        Routing::Quorum { scope, entry } => (scope, entry),
        _ => (Scope::All, topology.own()),
    };
    let has_space = |node| match node == topology.own() {
        true => !is_disk_full(cx),
        false => !faults_of(cx, node)
            .of_token(topology.partitioning(), request.token())
            .contains(Fault::DiskFull),
    };
    let is_up = |node| health.peer_status(node) != PeerStatus::Down;
    for set in ReplicaSets::new(topology, replicas, scope, entry).iter() {
        let copies = u8::try_from(set.len()).unwrap_or(u8::MAX);
        // An invalid consistency level is refused later.
        let Ok(mut need) = requirement_of(&defaults(cx, namespace, copies), request) else {
            continue;
        };
        if namespace.mode == Mode::Linearizable {
            let primary = need.needed().max(majority(copies));
            need = Requirement { primary, sloppy: false, ..need };
        }
        let is_met_by = |counts: &dyn Fn(NodeId) -> bool| {
            let stored = set.iter().filter(|node| counts(**node)).count();
            let nodes = topology.nodes().iter().map(|node| node.id);
            let fallbacks = nodes.filter(|node| !replicas.contains(node) && counts(*node));
            let lacking = usize::from(need.needed()).saturating_sub(stored);
            stored >= usize::from(need.primary) && fallbacks.take(lacking).count() == lacking
        };
        if set.iter().copied().all(has_space) || is_met_by(&|node| has_space(node) && is_up(node)) {
            continue;
        }
        return Err(match is_met_by(&has_space) {
            true => {
                let what = "cannot write: a replica of the key has a full disk, and too few others are reachable; \
                     start the nodes that are down, or free disk space (`annulus status` shows both)";
                Failure::new(Status::UNAVAILABLE, what).retry_after(RETRY_PAUSE_MS)
            }
            false => {
                let what = "cannot write: the disk is full on too many replicas of the key; free disk space or add \
                     a node (`annulus status` shows the disks)";
                Failure::new(Status::FULL, what)
            }
        });
    }
    Ok(())
}

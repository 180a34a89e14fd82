//! Keeps requests that append to the log away from replicas that cannot store data, such as those with a full disk,
//! from replicas with a slow disk, and from those that cannot read a key that the write depends on.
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
use annulus_cluster::coordinator::{Requirement, Scope};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Timestamp, Token, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::{Delete, Operation as Request, Put};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use super::PlacedRequest;
use crate::context::Context;
use crate::health::abilities::{
    ANSWERS, Abilities, COMPLETE, HAS_SPACE, INTACT, PRESENT, STAMPS, STORES, STORES_PROMPTLY,
    TAKES_FORWARDS, TAKES_OFFERS, TIMELY,
};
use crate::metadata::namespaces::Mode;
use crate::metadata::upgrade::Feature;
use crate::replica::voting;
use crate::requests::levels::{defaults, is_conditional, reads_first, requirement_in};
use crate::timeouts::{
    DISTANT_HOT_US, HEDGE_NANOS_MAX, HEDGE_NANOS_MIN, NO_SPACE_RETRY_MS, PROMISED_US,
};

/// As [`plan`], for a get or a write. `is_fit` is whether this node may run it.
///
/// # Errors
/// The refusal of a put that too few nodes have space for, or of a write that another replica should propose.
#[inline]
pub(super) fn plan_request<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    placed: &PlacedRequest<'_>,
    is_fit: bool,
) -> Result<Plan, Failure<'static>> {
    let PlacedRequest { request, namespace, replicas, scope, entry, hops, .. } = *placed;
    let routing = match (namespace.mode, request) {
        (Mode::Linearizable, Request::Get(_)) => Routing::LinearizableGet,
        // Its driver has passed over the earlier replicas.
        (Mode::Linearizable, _)
            if is_direct(request)
                && !keeps_proposer(cx, placed)
                && proposer_silence_nanos(cx, placed).is_none_or(|it| it >= HEDGE_NANOS_MIN) =>
        {
            Routing::LinearizableGet
        }
        (Mode::Linearizable, _) if may_offer_here(cx, placed) => Routing::LinearizableGet,
        (Mode::Linearizable, _) => Routing::OrderedWrite,
        (Mode::Lww | Mode::Siblings, _) => Routing::Quorum { scope, entry },
    };
    let planned = PlanRequest { routing, replicas, hops, is_fit };
    match request {
        // A replica serves such a get itself, whatever the state of its disk.
        Request::Get(_)
            if namespace.mode != Mode::Linearizable
                && (cx.all_can(STORES_PROMPTLY) || replicas.contains(&placed.topology.own())) =>
        {
            let accepts = |node| cx.can(node, TAKES_FORWARDS, None);
            return Ok(plan(&cx.network.topology, cx.health(), cx.now, planned, accepts));
        }
        Request::Put(_) if !cx.all_can(HAS_SPACE) => check_space(cx, placed)?,
        _ => {}
    }
    if reads_first(namespace.mode, request)
        && cx.store.may_be_unreadable(request.token())
        && let Some(node) = intact_replica(cx, placed, planned)
    {
        return Ok(Plan::Forward(node));
    }
    // The sender cannot tell this wait from that for a distant majority, and runs the write elsewhere after a refusal.
    if cx.writes.is_stuck
        && hops == 1
        && is_repeatable(request)
        && namespace.mode == Mode::Linearizable
        && (cx.is_consensus_distant(replicas) || !placed.topology.is_near(entry))
    {
        return Err(Failure::new(Status::UNAVAILABLE, "the disk of the key's proposer is stalled"));
    }
    let needs_own_log = match routing {
        Routing::OrderedWrite => true,
        _ => {
            namespace.mode == Mode::Siblings
                && request.opcode() == Opcode::Put
                && !is_conditional(request)
        }
    };
    if cx.writes.is_late
        && needs_own_log
        && hops == 0
        && let better @ Plan::Forward(node) = plan_append(
            cx,
            PlanRequest { is_fit: false, ..planned },
            request.token(),
            entry,
            TAKES_FORWARDS | ANSWERS | TIMELY,
        )
        && placed.topology.is_near(node)
        && cx.can(node, STORES_PROMPTLY, Some(request.token()))
    {
        return Ok(better);
    }
    let plan = plan_append(cx, planned, request.token(), entry, TAKES_FORWARDS);
    Ok(if namespace.mode == Mode::Linearizable {
        avoid_late(cx, plan, planned, request.token())
    } else {
        plan
    })
}

/// Whether a write should save the hop to the key's first replica. It takes one round on any replica, and a cold key has no
/// proposer to contend with. If two replicas do write at once, their idempotency keys make both outcomes certain.
#[inline]
fn may_offer_here<D: Disk, R: Runtime>(cx: &Context<D, R>, placed: &PlacedRequest<'_>) -> bool {
    let PlacedRequest { request, topology, partition, replicas, hops, .. } = *placed;
    let (Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. })) = request
    else {
        return false;
    };
    let is_plain = !is_conditional(request)
        && [OperationFlags::ADD, OperationFlags::DIRECT, OperationFlags::REPEATED]
            .iter()
            .all(|it| !options.flags.has(*it));
    if hops > 0
        || !matches!(replicas, [_, others @ ..] if others.len() == 2 && others.contains(&topology.own()))
        || !is_plain
        || !is_repeatable(request)
        || !cx.schema.has(Feature::Offers)
        || !cx.all_can(TAKES_OFFERS)
        || cx.writes.is_late
        || voting::must_sync(cx)
        || topology.other_replicas(partition).is_some()
    {
        return false;
    }
    let (token, (namespace, key)) = (request.token(), request.key());
    let hot_us = if cx.is_consensus_distant(replicas) { DISTANT_HOT_US } else { PROMISED_US };
    let hot_since = Timestamp::new(WallMicros(cx.wall.0.saturating_sub(hot_us)), 0);
    !voting::is_settling(cx, token, namespace, key)
        && !cx.store.has_in_memtable_above(token, namespace, key, hot_since)
}

/// The first replica that reports no damage, a near one if possible. It does not forward the write again, and evaluates all
/// conditions of the key.
#[cold]
fn intact_replica<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    placed: &PlacedRequest<'_>,
    planned: PlanRequest<'_>,
) -> Option<NodeId> {
    let (topology, token) = (placed.topology, placed.request.token());
    let needed = TAKES_FORWARDS | ANSWERS | STORES | STAMPS | COMPLETE | INTACT;
    let planned = PlanRequest { routing: Routing::OrderedWrite, is_fit: false, ..planned };
    // A damaged replica cannot merge siblings, so its data centre would not acknowledge the write.
    let may_be_far = placed.namespace.mode == Mode::Lww || placed.scope == Scope::All;
    [true, false].into_iter().filter(|is_near| *is_near || may_be_far).find_map(|is_near| {
        let accepts = |node| topology.is_near(node) == is_near && cx.can(node, needed, Some(token));
        match plan(topology, cx.health(), cx.now, planned, accepts) {
            Plan::Forward(node) => Some(node),
            Plan::Here | Plan::Unavailable => None,
        }
    })
}

#[inline]
fn is_direct(request: &Request<'_>) -> bool {
    matches!(request, Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) if options.flags.has(OperationFlags::DIRECT))
}

/// Whether a repeatable write goes to the key's usual proposer although its driver has passed over that replica. A driver
/// cannot tell a distant majority from a silent proposer. `forward/late.rs` can, and then runs the write elsewhere.
#[inline]
fn keeps_proposer<D: Disk, R: Runtime>(cx: &Context<D, R>, placed: &PlacedRequest<'_>) -> bool {
    is_repeatable(placed.request) && cx.is_consensus_distant(placed.replicas)
}

#[inline]
fn is_repeatable(request: &Request<'_>) -> bool {
    matches!(request, Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) if options.once.is_some())
}

/// For an ADD: the time since the last message of the key's first replica, if that is another node and connected. Jitter makes
/// some clients of a busy counter pass over that replica, and two proposers would then overrule each other.
#[inline]
fn proposer_silence_nanos<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    placed: &PlacedRequest<'_>,
) -> Option<u64> {
    let (peers, is_add) =
        (&cx.network.peers, matches!(placed.request, Request::Put(put) if put.delta().is_some()));
    let first = placed.replicas.first().filter(|it| is_add && peers.is_linked(**it))?;
    Some(peers.unheard_nanos(cx.now, *first))
}

/// Whether it is too early to tell if that replica has stopped. An ADD that cannot be repeated waits for the answer.
#[inline]
pub(super) fn awaits_proposer<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    placed: &PlacedRequest<'_>,
) -> bool {
    is_direct(placed.request)
        && !is_repeatable(placed.request)
        && proposer_silence_nanos(cx, placed)
            .is_some_and(|it| (HEDGE_NANOS_MIN..HEDGE_NANOS_MAX).contains(&it))
}

/// Replaces a late proposer of a linearizable key by the next near replica that works.
#[inline]
pub(super) fn avoid_late<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    chosen: Plan,
    planned: PlanRequest<'_>,
    token: Token,
) -> Plan {
    let is_late = |node| cx.may_hedge() && !cx.can(node, TIMELY, None);
    if !cx.health().is_any_late(cx.now) || !matches!(chosen, Plan::Forward(node) if is_late(node)) {
        return chosen;
    }
    let (topology, needed) = (&cx.network.topology, STORES_PROMPTLY | STAMPS);
    let is_fit = planned.is_fit && cx.can(topology.own(), needed, Some(token));
    let accepts = |node| {
        topology.is_near(node)
            && cx.can(node, needed | TAKES_FORWARDS | ANSWERS | TIMELY, Some(token))
    };
    match plan(topology, cx.health(), cx.now, PlanRequest { is_fit, ..planned }, accepts) {
        Plan::Unavailable => chosen,
        better => better,
    }
}

/// As [`plan`], but prefers the replicas that can store data, and among them those without a slow disk. If none is
/// available, a full one still accepts deletes.
#[inline]
pub(super) fn plan_append<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    planned: PlanRequest<'_>,
    token: Token,
    sender: NodeId,
    needed: Abilities,
) -> Plan {
    let (topology, own) = (&*cx.network.topology, cx.network.topology.own());
    let (health, accepts) = (cx.health(), |node| cx.can(node, needed, Some(token)));
    if cx.all_can(STORES_PROMPTLY) {
        return plan(topology, health, cx.now, planned, accepts);
    }
    // All nodes must choose the same first replica, and earlier releases judge whole nodes.
    let token = cx.schema.has(Feature::DriveRouting).then_some(token);
    for preferred in [STORES_PROMPTLY, STORES] {
        let stores = |node| cx.can(node, preferred, token);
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
    placed: &PlacedRequest<'_>,
) -> Result<(), Failure<'static>> {
    let PlacedRequest { request, namespace, topology, replicas, scope, entry, .. } = *placed;
    let has_space = |node| cx.can(node, HAS_SPACE, Some(request.token()));
    let is_up = |node| cx.can(node, PRESENT, None);
    for set in ReplicaSets::new(topology, replicas, scope, entry).iter() {
        let copies = u8::try_from(set.len()).unwrap_or(u8::MAX);
        // An invalid consistency level is refused later.
        let Ok(mut need) = requirement_in(scope, &defaults(cx, namespace, copies), request) else {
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
                Failure::new(Status::UNAVAILABLE, what).retry_after(NO_SPACE_RETRY_MS)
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

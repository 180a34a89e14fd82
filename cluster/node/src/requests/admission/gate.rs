//! The gate that every data request passes before its replicas are chosen: whether this shard may serve it.
//!
//! Invariant: [`Obstacle::stops`] is the only list of the states of a node in which it refuses data requests. A request
//! that the gate refuses has had no effect. What depends on the key is decided afterwards, by
//! `annulus_cluster::coordinator::plan`.

use annulus_cluster::NodeId;
use annulus_cluster::member::majority;
use annulus_engine::disk::Disk;
use annulus_engine::model::{ClockState, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::serving::RequestKind;
use crate::health::Outage;
use crate::health::abilities::{MAY_RUN, TAKES_FORWARDS};
use crate::timeouts::OBSTACLE_RETRY_MS;

/// A state of this node in which it cannot serve some kinds of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// Its data may not be that of the cluster which its clients expect.
    Outage(Outage),
    /// It was removed from the cluster, or is being replaced, so it no longer receives all writes.
    Removed,
    /// It has just started, and does not know yet whether it was removed meanwhile.
    MayBeRemoved,
    /// It has just started, and has not compared its clock with those of other nodes.
    ClockUnknown,
    /// Its clock differs from those of the other nodes by this many microseconds.
    ClockOff(u64),
    /// It assigns no versions: it stops, or still needs replies of other nodes after its start.
    HandedOver,
}

impl Obstacle {
    fn stops(self, kind: RequestKind) -> bool {
        use RequestKind::{Get, ReplicaPage, SingleReplicaScan, Write};
        match self {
            Obstacle::Outage(Outage::Conflict) | Obstacle::Removed => kind != SingleReplicaScan,
            Obstacle::Outage(Outage::MissingDrive) => true,
            // Programs written for earlier releases use single keys after starting only a part of a bootstrap list.
            Obstacle::Outage(Outage::AwaitingNodes) => !matches!(kind, Get | Write),
            // The node that requests a replica's page has this node in its topology.
            Obstacle::MayBeRemoved => !matches!(kind, SingleReplicaScan | ReplicaPage),
            Obstacle::ClockUnknown | Obstacle::ClockOff(_) | Obstacle::HandedOver => kind == Write,
        }
    }

    /// Whether it normally ends within a round trip after the links are up.
    fn is_part_of_start(self) -> bool {
        matches!(self, Obstacle::MayBeRemoved | Obstacle::ClockUnknown | Obstacle::HandedOver)
    }

    /// Whether this node may still pass a request on to another replica.
    pub(crate) fn allows_forwarding(self) -> bool {
        matches!(self, Obstacle::ClockUnknown | Obstacle::ClockOff(_) | Obstacle::HandedOver)
    }

    /// The answer to a request that it stops.
    pub(crate) fn failure(self) -> Failure<'static> {
        let unavailable = |what| Failure::new(Status::UNAVAILABLE, what);
        match self {
            Obstacle::Outage(outage) => {
                unavailable(outage.message()).retry_after(OBSTACLE_RETRY_MS)
            }
            Obstacle::Removed => unavailable(
                "this node was removed from the cluster or is being replaced; use another node",
            ),
            Obstacle::MayBeRemoved => unavailable(
                "this node has just started and has received no message from another node",
            )
            .retry_after(OBSTACLE_RETRY_MS),
            Obstacle::ClockUnknown => {
                unavailable("this node has just started and has not compared its clock yet")
                    .retry_after(OBSTACLE_RETRY_MS)
            }
            Obstacle::HandedOver => unavailable(
                "cannot write: this node is stopping, or has reached no other node since it was \
                 stopped; use or start another node",
            )
            .retry_after(OBSTACLE_RETRY_MS),
            Obstacle::ClockOff(micros) => {
                let what = "cannot write: the clock of the node that has run this request is off from the other nodes' \
                     clocks; `annulus status` names that node; fix its time synchronisation";
                Failure::new(Status::CLOCK_SKEW, what).detail(micros)
            }
        }
    }
}

/// Whether every request may begin at once. A caller on a hot path checks this first, and skips the rest of the gate.
#[inline]
pub(crate) fn is_open<D: Disk, R: Runtime>(cx: &Context<D, R>) -> bool {
    let is_open = cx.watched.serving.is_open();
    debug_assert!(!is_open || obstacles(cx).next().is_none(), "every new obstacle closes the gate");
    is_open
}

/// Whether this shard may serve a request of this kind now.
///
/// # Errors
/// The most lasting obstacle that stops it.
pub(crate) fn may_serve<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    kind: RequestKind,
) -> Result<(), Obstacle> {
    if is_open(cx) {
        return Ok(());
    }
    let serving = &cx.watched.serving;
    let has_started = !serving.has_just_started(cx.now);
    serving.set_open(has_started && obstacles(cx).next().is_none());
    obstacles(cx).find(|obstacle| obstacle.stops(kind)).map_or(Ok(()), Err)
}

/// The present obstacles, the most lasting first.
fn obstacles<D: Disk, R: Runtime>(cx: &Context<D, R>) -> impl Iterator<Item = Obstacle> {
    let (serving, topology) = (&cx.watched.serving, &cx.network.topology);
    let is_removed = topology.node(topology.own()).is_none() || topology.is_replaced();
    let may_be_removed =
        !topology.is_alone() && serving.may_be_removed(cx.now, cx.schema.generation());
    let clock = match serving.clock() {
        // No other clock can contradict that of a single node.
        _ if topology.is_alone() => None,
        ClockState::Right => None,
        ClockState::Unknown => Some(Obstacle::ClockUnknown),
        ClockState::Off(micros) => Some(Obstacle::ClockOff(micros.unsigned_abs())),
    };
    let removal = [(is_removed, Obstacle::Removed), (may_be_removed, Obstacle::MayBeRemoved)];
    let removal = removal.into_iter().filter_map(|(is_present, it)| is_present.then_some(it));
    let handover = cx.store.are_versions_suspended().then_some(Obstacle::HandedOver);
    serving.outage().map(Obstacle::Outage).into_iter().chain(removal).chain(clock).chain(handover)
}

/// Whether the request would fail only because this shard has just started, and has not met nodes that may be running.
/// Each shard has its own links, and accepts requests before they are up.
pub(crate) fn is_connecting<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    kind: RequestKind,
    token: Token,
) -> bool {
    if !cx.watched.serving.has_just_started(cx.now) || kind == RequestKind::ReplicaPage {
        return false;
    }
    let (topology, own) = (&cx.network.topology, cx.network.topology.own());
    let is_met = |node: &&NodeId| **node == own || cx.can(**node, TAKES_FORWARDS, None);
    let may_run = |node: &&NodeId| cx.can(**node, MAY_RUN, None);
    match may_serve(cx, kind) {
        Ok(()) => {
            let partition = token.partition(topology.partition_bits());
            let replicas = topology.replicas(partition);
            let (needed, running) =
                (majority(replicas.len()), replicas.iter().filter(may_run).count());
            // An incomplete replica counts for no read.
            let is_incomplete = replicas.contains(&own) && !cx.store.is_founded(partition);
            let awaited = running.min(needed + usize::from(is_incomplete));
            running >= needed && replicas.iter().filter(is_met).count() < awaited
        }
        Err(obstacle) => {
            obstacle.is_part_of_start()
                && topology.nodes().iter().any(|node| node.id != own && may_run(&&node.id))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn obstacles_stop_the_listed_kinds_of_requests() {
        use RequestKind::{Changes, Get, ReplicaPage, Scan, SingleReplicaScan, Write};
        let kinds = [Get, Write, Scan, Changes, ReplicaPage, SingleReplicaScan];
        let rows = [
            (Obstacle::Outage(Outage::Conflict), "xxxxx."),
            (Obstacle::Outage(Outage::AwaitingNodes), "..xxxx"),
            (Obstacle::Outage(Outage::MissingDrive), "xxxxxx"),
            (Obstacle::Removed, "xxxxx."),
            (Obstacle::MayBeRemoved, "xxxx.."),
            (Obstacle::ClockUnknown, ".x...."),
            (Obstacle::ClockOff(1), ".x...."),
            (Obstacle::HandedOver, ".x...."),
        ];
        for (obstacle, expected) in rows {
            let marks = kinds.map(|kind| if obstacle.stops(kind) { 'x' } else { '.' });
            assert_eq!(String::from_iter(marks), expected, "{obstacle:?} for {kinds:?}");
        }
    }
}

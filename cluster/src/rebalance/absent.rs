//! Automatic removal of dead nodes, as an operator does it with `annulus replace`.
//!
//! A node is dead if all others have seen it down for a set time: gossip spreads the suspicion, and a node
//! that can reach any other refutes it. Three rules keep that safe:
//!
//! - **A majority of members is alive** for the node that plans. Of the two sides of a network partition at
//!   most one has a majority, so they never remove each other. That side still needs a majority of the
//!   metadata replicas to commit the step.
//! - **No quorum is removed.** An acknowledged write may be on any majority of a partition's replicas and
//!   nowhere else. So that many replicas of a partition are never removed automatically: an operator
//!   decides whether to wait for the last disks that may have some data.
//! - The cluster can do without the node ([`Refused`]).
//!
//! Writes that need no majority have further rules, in the node's `sole_copies.rs`.
//!
//! A planned stop does not count as a failure ([`PlannedStop`]), and neither does the outage of a whole data centre
//! ([`in_silent_data_centres`]).
//!
//! Invariant: time in which this node did not look does not count. A node that was paused has missed the
//! messages of those that came back meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::model::{Instant, PartitionId, WallMicros};

use super::{ClusterMap, MemberState, Refused};
use crate::member::NodeId;
use crate::membership::Status;
use crate::topology::Topology;

/// Longest time between two checks that counts, in nanoseconds.
const UNSEEN_NANOS_MAX: u64 = 5_000_000_000;

/// Since when members are down, as one node sees it.
#[derive(Clone, Debug, Default)]
pub struct Absences {
    since: BTreeMap<NodeId, Instant>,
    looked: Instant,
    planned: BTreeMap<NodeId, PlannedStop>,
    /// The stops that were withdrawn, each with its end. Nodes that have missed that still pass them on.
    withdrawn: BTreeSet<(NodeId, WallMicros)>,
}

/// A stop announced by an operator: until it ends, the member's downtime does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedStop {
    /// When it ends, unless the member is back earlier.
    pub until: WallMicros,
    /// The boot epoch of the member at that time, if known: a later one means that it is back.
    pub starts: Option<u64>,
}

impl PlannedStop {
    /// Whether it has ended on some node's clock. Announcing such a stop withdraws an earlier one.
    #[doc(hidden)]
    #[must_use]
    pub fn is_ending(self, wall: WallMicros) -> bool {
        self.until.0 <= wall.0.saturating_add(CLOCK_OFFSET_MAX_US)
    }
}

/// Why a dead member is not removed automatically.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Kept {
    /// This may be the smaller side of a network partition.
    #[error("only {alive} of {members} nodes are alive, which is not a majority")]
    NoMajority {
        /// Members that are alive.
        alive: usize,
        /// All members.
        members: usize,
    },
    /// It may have the last copy of some data.
    #[error(
        "a majority of the replicas of partition {} would be removed, which could lose acknowledged writes; if \
         the nodes will not return, run `annulus replace`",
        .0.0
    )]
    Quorum(PartitionId),
    /// As for `annulus replace`.
    #[error(transparent)]
    Refused(#[from] Refused),
}

impl Absences {
    /// Records a planned stop; it replaces an earlier one of the same member.
    pub fn plan(&mut self, node: NodeId, stop: PlannedStop) {
        self.planned.insert(node, stop);
    }

    /// Records a stop that an operator or another node has announced, unless it is known or was withdrawn. Returns whether
    /// it was recorded.
    #[doc(hidden)]
    pub fn receive(&mut self, node: NodeId, stop: PlannedStop, wall: WallMicros) -> bool {
        let known = self.planned.get(&node).copied();
        if known == Some(stop) || self.withdrawn.contains(&(node, stop.until)) {
            return false;
        }
        if let Some(known) = known.filter(|_| stop.is_ending(wall)) {
            self.withdrawn.insert((node, known.until));
        }
        self.plan(node, stop);
        true
    }

    /// Withdraws the stop with this end, and no other. Returns whether it was planned.
    #[doc(hidden)]
    pub fn withdraw(&mut self, node: NodeId, until: WallMicros) -> bool {
        self.withdrawn.insert((node, until));
        let is_planned = self.planned.get(&node).is_some_and(|stop| stop.until == until);
        is_planned && self.planned.remove(&node).is_some()
    }

    /// The planned stops that have not ended.
    pub fn planned(&self) -> impl Iterator<Item = (NodeId, PlannedStop)> + '_ {
        self.planned.iter().map(|(node, stop)| (*node, *stop))
    }

    /// Ends the planned stops that have expired, and those of members that have restarted. `starts`: the boot
    /// epoch of a member, if known.
    pub fn end_planned(&mut self, wall: WallMicros, starts: impl Fn(NodeId) -> Option<u64>) {
        self.withdrawn.retain(|(_, until)| wall < *until);
        self.planned.retain(|node, stop| {
            let starts = starts(*node);
            let is_back = starts > stop.starts && stop.starts.is_some();
            stop.starts = stop.starts.or(starts);
            wall < stop.until && !is_back
        });
    }

    /// Records the current state of the members. Call it every second or so.
    pub fn look(&mut self, now: Instant, believed: impl IntoIterator<Item = (NodeId, Status)>) {
        let unseen = now.nanos_since(std::mem::replace(&mut self.looked, now));
        let not_counted = if unseen > UNSEEN_NANOS_MAX { unseen } else { 0 };
        let down = believed.into_iter().filter(|(_, status)| *status == Status::Down);
        let since = |node: NodeId| match self.since.get(&node) {
            Some(since) if !self.planned.contains_key(&node) => since.after_nanos(not_counted),
            _ => now,
        };
        self.since = down.map(|(node, _)| (node, since(node))).collect();
    }

    /// Members that have been down for at least `nanos`.
    pub fn for_nanos(&self, nanos: u64) -> impl Iterator<Item = NodeId> + '_ {
        let is_long = move |since: Instant| self.looked.nanos_since(since) >= nanos;
        self.since.iter().filter(move |(_, since)| is_long(**since)).map(|(node, _)| *node)
    }
}

/// The members of the data centres that have several members, none of which is alive. Disks do not fail all at once, so
/// such a data centre is cut off or without power, and will probably return with its data.
#[doc(hidden)]
#[must_use]
pub fn in_silent_data_centres(
    map: &ClusterMap,
    is_alive: impl Fn(NodeId) -> bool,
) -> BTreeSet<NodeId> {
    let mut centres: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for member in map.members.iter().filter(|member| member.state != MemberState::Dead) {
        centres.entry(&member.info.dc).or_default().push(member.info.id);
    }
    let is_silent = |nodes: &Vec<NodeId>| nodes.len() > 1 && !nodes.iter().any(|it| is_alive(*it));
    centres.into_values().filter(is_silent).flatten().collect()
}

/// Force-removes a dead member. `topology` is that of `map`.
///
/// # Errors
/// [`Kept`]: it is not removed automatically.
pub fn give_up(
    node: NodeId,
    map: &ClusterMap,
    topology: &Topology,
    is_alive: impl Fn(NodeId) -> bool,
) -> Result<ClusterMap, Kept> {
    let (gone, members): (Vec<_>, Vec<_>) =
        map.members.iter().partition(|member| member.state == MemberState::Dead);
    let alive = members.iter().filter(|member| is_alive(member.info.id)).count();
    if alive * 2 <= members.len() {
        return Err(Kept::NoMajority { alive, members: members.len() });
    }
    let is_gone =
        |replica: &&NodeId| **replica == node || gone.iter().any(|it| it.info.id == **replica);
    let loses_quorum =
        |replicas: &[NodeId]| replicas.iter().filter(is_gone).count() > replicas.len() / 2;
    for partition in topology.partitions() {
        let others = topology.other_replicas(partition).unwrap_or_default();
        if loses_quorum(topology.replicas(partition)) || loses_quorum(others) {
            return Err(Kept::Quorum(partition));
        }
    }
    let mut next = map.clone();
    next.replace(node, topology.placement_groups().n_max())?;
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{founded, settle, topology};
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn at(second: u64) -> Instant {
        Instant(second * SECOND)
    }

    fn try_without(node: u32, map: &ClusterMap, down: &[u32]) -> Result<ClusterMap, Kept> {
        let is_alive = |node: NodeId| !down.contains(&node.0);
        give_up(NodeId(node), map, &topology(map, 1), is_alive)
    }

    #[test]
    fn absence_timer_needs_continuous_downtime() {
        let mut absences = Absences::default();
        for second in 0..=60 {
            let third = if second == 30 { Status::Suspect } else { Status::Down };
            let believed =
                [(NodeId(1), Status::Alive), (NodeId(2), Status::Down), (NodeId(3), third)];
            absences.look(at(second), believed);
            let gone: Vec<NodeId> = absences.for_nanos(40 * SECOND).collect();
            assert_eq!(gone, if second < 40 { vec![] } else { vec![NodeId(2)] }, "{second}");
        }
    }

    #[test]
    fn planned_downtime_is_excluded_until_it_ends() {
        let node = NodeId(2);
        let down_for = |starts: fn(u64) -> u64, seconds: u64| {
            let mut absences = Absences::default();
            let until = WallMicros(100 * 1_000_000);
            absences.plan(node, PlannedStop { until, starts: Some(7) });
            for second in 0..=seconds {
                absences.end_planned(WallMicros(second * 1_000_000), |_| Some(starts(second)));
                absences.look(at(second), [(node, Status::Down)]);
            }
            absences.for_nanos(40 * SECOND).count()
        };
        // The last check before the planned stop expires is at second 99.
        assert_eq!((down_for(|_| 7, 138), down_for(|_| 7, 139)), (0, 1));
        // It was back at second 20, and then it failed.
        let is_back = |second| if second < 20 { 7 } else { 8 };
        assert_eq!((down_for(is_back, 58), down_for(is_back, 60)), (0, 1));
    }

    /// A frozen node passed the announcement on when it resumed.
    #[test]
    fn withdrawn_stop_does_not_return() {
        let (mut absences, node, now) = (Absences::default(), NodeId(2), WallMicros(1_000_000));
        let stop = |for_us: u64| PlannedStop { until: WallMicros(now.0 + for_us), starts: Some(7) };
        assert!(absences.receive(node, stop(60_000_000), now));
        assert!(absences.receive(node, stop(1_000), now));
        let later = WallMicros(now.0 + 1_000_000);
        absences.end_planned(later, |_| Some(7));
        assert!(!absences.receive(node, stop(60_000_000), later));
        assert_eq!(absences.planned().count(), 0);
        assert!(absences.receive(node, stop(61_000_000), later), "a new drain");
        assert!(!absences.withdraw(node, stop(60_000_000).until), "a late withdrawal");
        assert!(absences.withdraw(node, stop(61_000_000).until));
        assert!(!absences.receive(node, stop(61_000_000), later));
    }

    #[test]
    fn unobserved_time_does_not_count_as_downtime() {
        let mut absences = Absences::default();
        let down = [(NodeId(2), Status::Down)];
        absences.look(at(0), down);
        absences.look(at(4), down);
        absences.look(at(3_604), down);
        assert_eq!(absences.for_nanos(5 * SECOND).count(), 0, "it may have been back");
        absences.look(at(3_605), down);
        assert_eq!(absences.for_nanos(5 * SECOND).count(), 1);
    }

    #[test]
    fn network_partition_lets_at_most_one_side_remove_the_other() {
        let map = founded(5);
        assert!(try_without(4, &map, &[4, 5]).is_ok());
        let no_majority = Err(Kept::NoMajority { alive: 2, members: 5 });
        assert_eq!(try_without(1, &map, &[1, 2, 3]), no_majority);
        let even = founded(6);
        for side in [[1, 2, 3], [4, 5, 6]] {
            assert!(matches!(try_without(side[0], &even, &side), Err(Kept::NoMajority { .. })));
        }
    }

    #[test]
    fn removal_spares_quorums_and_proceeds_one_node_at_a_time() {
        let mut map = try_without(4, &founded(6), &[4, 5]).unwrap();
        assert!(matches!(try_without(5, &map, &[4, 5]), Err(Kept::Quorum(_))));
        assert_eq!(
            try_without(4, &map, &[4, 5]),
            Err(Kept::Refused(Refused::State { node: NodeId(4), state: "replaced" }))
        );
        // It comes back, and the moves that waited for it end.
        settle(&mut map, &[4], |_, _| {});
        assert!(map.is_removed(NodeId(4)));
        assert!(try_without(5, &map, &[5]).is_ok());
        let few = founded(3);
        let refused = Refused::TooFew { left: 2, copies: 3 };
        assert_eq!(try_without(3, &few, &[3]), Err(Kept::Refused(refused)));
    }
}

//! Chooses the replicas of a read or a scan while some replicas are *behind*: they refuse writes, or have refused
//! some and not caught up. The others are *current*.
//!
//! A replica that is down drops out of reads, and the remaining replicas return the writes that a fallback replica
//! acknowledged in its place. A replica that is behind still replies, so such replicas could form a read quorum that
//! lacks those writes for as long as their disks are full. Therefore:
//!
//! - A read uses a replica that is behind only if the current ones are too few, as if that replica were down.
//! - If a current replica is reachable, the reply of one is required.
//! - If none is, all replicas that reply are read, because they may have begun to refuse writes at different times.
//!
//! Invariant: the result is a subset of the replicas with a requirement that is at least as high, so every quorum of
//! it is a quorum of the request. Where read and write quorums intersect anyway, nothing changes. A shard knows its
//! own state without gossip, so it never counts itself as current after it has refused a write for lack of space.

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::Requirement;
use annulus_cluster::coordinator::quorum::overlaps;
use annulus_engine::disk::Disk;
use annulus_engine::model::Token;
use annulus_engine::runtime::Runtime;
use smallvec::SmallVec;

use crate::context::Context;
use crate::health::abilities::{ANSWERS, COMPLETE, CURRENT, INTACT, PRESENT, TRUSTED};
use crate::metadata::namespaces::{Availability, Mode, Namespace, QuorumRule};
use crate::requests::coordinator::QuorumPlan;

/// What is known about the replicas of a namespace at the start of a read or a page.
#[derive(Debug)]
pub(crate) struct ReplicaStates {
    own: NodeId,
    rule: QuorumRule,
    has_fallbacks: bool,
    /// Only those that are behind or not dependable.
    nodes: SmallVec<(NodeId, ReplicaState), 8>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ReplicaState {
    is_behind: bool,
    reply: Reply,
}

/// Whether a replica is expected to serve a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Reply {
    #[default]
    Dependable,
    Doubtful,
    Absent,
}

/// The replicas that a read may use.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReadSet {
    pub(crate) replicas: SmallVec<NodeId, 8>,
    /// The replies that it needs.
    pub(crate) needed: u8,
    /// How many of the replies must be from `replicas`, and not from fallback replicas.
    primaries: u8,
}

impl ReplicaStates {
    /// The states of these nodes; `None` if no member is behind. The nodes in `failed` have failed this request before.
    #[inline]
    pub(crate) fn of<D: Disk, R: Runtime>(
        cx: &Context<D, R>,
        namespace: &Namespace,
        nodes: impl Iterator<Item = NodeId>,
        token: Option<Token>,
        failed: &[NodeId],
    ) -> Option<ReplicaStates> {
        // The majorities of a linearizable key always intersect.
        if cx.all_can(CURRENT) || namespace.mode == Mode::Linearizable {
            return None;
        }
        let topology = &cx.network.topology;
        let state = |node| {
            let reply = if !cx.can(node, PRESENT | COMPLETE, token) {
                Reply::Absent
            } else if !cx.can(node, TRUSTED | ANSWERS | INTACT, token) || failed.contains(&node) {
                Reply::Doubtful
            } else {
                Reply::Dependable
            };
            (node, ReplicaState { is_behind: !cx.can(node, CURRENT, token), reply })
        };
        Some(ReplicaStates {
            own: topology.own(),
            rule: QuorumRule::of(namespace),
            has_fallbacks: namespace.availability == Availability::Ap
                && topology.nodes().len() > usize::from(namespace.n),
            nodes: nodes.map(state).filter(|(_, it)| *it != ReplicaState::default()).collect(),
        })
    }

    /// For a read that needs this many of these replicas; `None` if it may use any of them.
    pub(crate) fn read_set(&self, replicas: &[NodeId], needed: u8) -> Option<ReadSet> {
        let copies = u8::try_from(replicas.len()).unwrap_or(u8::MAX);
        // A part of the replicas is a data centre, and writes can be acknowledged in another one.
        let quorums_intersect = !self.has_fallbacks
            && copies >= self.rule.n
            && overlaps(copies, self.rule.replicas_needed(self.rule.w, copies), needed);
        if quorums_intersect || needed >= copies {
            return None;
        }
        let is_behind = |node: &NodeId| {
            let state = self.state(*node);
            state.is_behind && state.reply != Reply::Absent
        };
        let (mut behind, mut kept): (SmallVec<NodeId, 8>, SmallVec<NodeId, 8>) =
            replicas.iter().copied().partition(is_behind);
        if behind.is_empty() {
            return None;
        }
        let dependable = |nodes: &[NodeId]| -> u8 {
            nodes.iter().map(|node| u8::from(self.state(*node).reply == Reply::Dependable)).sum()
        };
        if kept.iter().all(|node| self.state(*node).reply == Reply::Absent) {
            let primaries = dependable(&behind);
            let needed = needed.max(primaries);
            return Some(ReadSet { replicas: replicas.into(), needed, primaries });
        }
        behind.sort_by_key(|node| (self.state(*node).reply, *node != self.own));
        behind.truncate(needed.saturating_sub(dependable(&kept).max(1)).into());
        let primaries = u8::try_from(behind.len() + 1).unwrap_or(u8::MAX);
        kept.extend(behind);
        Some(ReadSet { replicas: kept, needed, primaries })
    }

    fn state(&self, node: NodeId) -> ReplicaState {
        self.nodes.iter().find(|(it, _)| *it == node).map(|(_, state)| *state).unwrap_or_default()
    }
}

impl ReadSet {
    /// For a get; `None` if its quorums need no change.
    #[inline]
    pub(crate) fn of_get<D: Disk, R: Runtime>(
        cx: &Context<D, R>,
        namespace: &Namespace,
        quorums: &QuorumPlan<'_>,
        token: Token,
    ) -> Option<ReadSet> {
        let states =
            ReplicaStates::of(cx, namespace, quorums.replicas.iter().copied(), Some(token), &[]);
        states?.read_set(quorums.replicas, quorums.requirement.needed())
    }

    /// The quorums of a get that uses this set.
    pub(crate) fn restrict<'a>(&'a self, quorums: QuorumPlan<'a>) -> QuorumPlan<'a> {
        let Requirement { total, primary, sloppy, .. } = quorums.requirement;
        let requirement = Requirement {
            total: total.max(self.needed),
            primary: primary.max(if sloppy { self.primaries } else { self.needed }),
            ..quorums.requirement
        };
        QuorumPlan { requirement, replicas: &self.replicas, ..quorums }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::namespaces::Level;

    /// The replicas 1 to 3 as node 3 sees them. A state is `c`urrent, `b`ehind or `d`own; a capital is doubtful.
    fn choose(states: &str, needed: u8, has_fallbacks: bool) -> Option<(Vec<u32>, u8, u8)> {
        let state = |letter: char| ReplicaState {
            is_behind: letter.eq_ignore_ascii_case(&'b'),
            reply: match letter {
                'd' => Reply::Absent,
                'B' | 'C' => Reply::Doubtful,
                _ => Reply::Dependable,
            },
        };
        let replicas = [1, 2, 3].map(NodeId);
        let nodes = replicas.into_iter().zip(states.chars().map(state)).collect();
        let rule = QuorumRule { n: 3, w: Level::Quorum, r: Level::Quorum };
        let states = ReplicaStates { own: NodeId(3), rule, has_fallbacks, nodes };
        let set = states.read_set(&replicas, needed)?;
        Some((set.replicas.iter().map(|node| node.0).collect(), set.needed, set.primaries))
    }

    #[test]
    fn read_set_requires_a_current_replica_or_else_all_that_reply() {
        let rows: [(_, _, &[u32], _, _); 9] = [
            ("cbc", 2, &[1, 3], 2, 1),
            ("Cbc", 2, &[1, 3, 2], 2, 2),
            ("dbc", 2, &[1, 3, 2], 2, 2),
            ("cbb", 2, &[1, 3], 2, 2),
            ("CbB", 2, &[1, 2], 2, 2),
            ("cbb", 1, &[1], 1, 1),
            ("bbb", 2, &[1, 2, 3], 3, 3),
            ("Bbb", 2, &[1, 2, 3], 2, 2),
            ("dbb", 1, &[1, 2, 3], 2, 2),
        ];
        for (states, needed, replicas, raised, primaries) in rows {
            let expected = Some((replicas.to_vec(), raised, primaries));
            assert_eq!(choose(states, needed, true), expected, "{states}, R={needed}");
        }
    }

    #[test]
    fn read_set_is_unchanged_if_no_write_can_be_hidden() {
        assert_eq!(choose("cCd", 2, true), None);
        assert_eq!(choose("cbb", 3, true), None);
        assert_eq!(choose("cbb", 2, false), None, "the quorums intersect");
        assert!(choose("cbb", 1, false).is_some());
    }
}

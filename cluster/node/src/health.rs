//! The health of a cluster: whether its namespaces and its metadata have their quorums, and which nodes can be stopped
//! without losing one.
//!
//! [`assess`] is the only source of the state that `status`, `top`, the console, the metrics and the probes show.
//! `quorums.rs` counts the replicas, `faults.rs` defines what a node reports about itself, and `traffic.rs` its load.
//! `abilities.rs` derives what a node can do, and `disk_speed.rs` decides when a disk is slow.
//!
//! Invariant: `assess` is pure, and off the request path. The cost is O(nodes + partitions × replicas × distinct
//! settings), so it does not grow with the number of namespaces that have the same settings.

pub(crate) mod abilities;
mod disk_speed;
mod faults;
pub(crate) mod moves;
mod quorums;
mod traffic;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use annulus_cluster::rebalance::MemberState;
use annulus_cluster::{NodeId, Topology};
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::health::disk_speed::DiskSpeed;
pub use crate::health::faults::{Fault, Faults, Outage};
use crate::health::quorums::{Blocker, Outcome, Quorums};
pub use crate::health::traffic::Traffic;
use crate::metadata::namespaces::losses::LossCause;
use crate::metadata::namespaces::{Mode, Namespace, Schema};

/// Most nodes or namespaces that a sentence lists.
const LISTED_MAX: usize = 8;

/// The state of a cluster or a namespace. The number is the value of the metric.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum HealthState {
    /// All nodes work.
    #[default]
    Healthy = 0,
    /// A node or a replica is missing or impaired, but reads and writes at the namespaces' consistency levels succeed.
    Degraded = 1,
    /// Such requests fail for some keys, or the metadata cannot be changed.
    Unavailable = 2,
}

/// The health of a cluster, as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterHealth {
    /// The overall state.
    pub state: HealthState,
    /// Whether a majority of the metadata nodes can vote.
    pub metadata_quorum: bool,
    /// The namespaces that are not healthy, the unavailable ones first.
    pub namespaces: Vec<NamespaceHealth>,
    /// Why the cluster is not healthy: first the nodes, then the consequences.
    pub reasons: Vec<String>,
}

/// A namespace that is not healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NamespaceHealth {
    /// Its name.
    pub name: String,
    /// Its state.
    pub state: HealthState,
    /// The number of its partitions.
    pub partitions: u32,
    /// Partitions that lack the replicas for a read.
    pub partitions_unreadable: u32,
    /// Partitions that lack the replicas for a write.
    pub partitions_unwritable: u32,
    /// Partitions that lack the replicas for a scan, for which fallback replicas do not count.
    #[serde(default)]
    pub partitions_unscannable: u32,
    /// How many fewer replicas than `n` some partition has since nodes were removed. Its quorums are smaller accordingly.
    #[serde(default)]
    pub replicas_missing: u8,
}

/// Whether the observing node can reach another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reach {
    /// It is connected and answers probes.
    Reachable,
    /// The same, but it did not report its status in time.
    Slow,
    /// It is not connected, or has missed probes for several seconds.
    Unreachable,
}

/// What the observing node knows about a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeCondition {
    /// The node.
    pub node: NodeId,
    /// Whether it can be reached.
    pub reach: Reach,
    /// Whether an operator has announced its downtime. It may still be running.
    pub is_drained: bool,
    /// The faults that it reported last. They are ignored while it is unreachable.
    pub faults: Faults,
}

/// The result of [`assess`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Assessment {
    /// The health of the cluster.
    pub health: ClusterHealth,
    /// Whether the observing node can read and delete most keys of at least one namespace.
    pub can_serve: bool,
    /// The nodes that cannot be stopped without losing a quorum, each with the reason.
    pub stop_blockers: BTreeMap<NodeId, String>,
}

/// Computes the health of the cluster as [`Topology::own`] sees it. `nodes` is sorted by ID. A member that is not in
/// it counts as unreachable.
#[must_use]
pub fn assess(topology: &Topology, schema: &Schema, nodes: &[NodeCondition]) -> Assessment {
    debug_assert!(nodes.is_sorted_by_key(|it| it.node), "conditions are ordered by ID");
    let members: Vec<Member> =
        topology.nodes().iter().map(|info| Member::of(info.id, schema, nodes)).collect();
    let mut quorums = Quorums::new(topology, &members);
    let metadata_shortage = quorums.check_metadata(schema);
    let outcomes = quorums.check_namespaces(schema);

    // A cluster that has never lost a node may be smaller than `n` on purpose, as a single node is.
    let has_shrunk = schema.map().is_some_and(|map| map.removed_at > 0);
    let health_of = |(namespace, (name, outcome)): (&Namespace, &(&str, Outcome))| {
        let missing = if has_shrunk { namespace.n.saturating_sub(outcome.replicas_min) } else { 0 };
        let health = namespace_health(name, outcome, missing)?;
        // Its quorums say nothing while a loss makes its keys unavailable.
        let is_withheld = namespace.mode == Mode::Linearizable
            && health.state == HealthState::Degraded
            && schema.reverting_loss().is_some();
        Some((health, outcome.is_affected() && !is_withheld))
    };
    let mut found: Vec<_> = schema.iter().zip(&outcomes).filter_map(health_of).collect();
    found.sort_by_key(|(it, _)| std::cmp::Reverse(it.state));
    let mut reasons = node_reasons(&members);
    reasons.extend(namespace_reasons(
        found.iter().filter_map(|(it, is_affected)| is_affected.then_some(it)),
    ));
    let namespaces: Vec<NamespaceHealth> = found.into_iter().map(|(it, _)| it).collect();
    reasons.extend(missing_replicas_reason(&namespaces));
    reasons.extend(metadata_shortage.iter().map(ToString::to_string));
    // Lost drives are reported until their replacements have caught up.
    if schema.pending_losses().any(|it| it.cause != LossCause::LostDrives) {
        reasons.push(
            "damage may have lost acknowledged writes, and that loss has not been accepted"
                .to_owned(),
        );
    }
    let lacks_quorum = metadata_shortage.is_some()
        || schema.reverting_loss().is_some()
        || namespaces.first().is_some_and(|it| it.state == HealthState::Unavailable);
    let state = match (lacks_quorum, reasons.is_empty()) {
        (true, _) => HealthState::Unavailable,
        (false, false) => HealthState::Degraded,
        (false, true) => HealthState::Healthy,
    };
    let metadata_quorum = metadata_shortage.is_none();
    let describe = |(node, blocker): (NodeId, Blocker<'_>)| (node, blocker.to_string());
    Assessment {
        health: ClusterHealth { state, metadata_quorum, namespaces, reasons },
        can_serve: outcomes.iter().any(|(_, it)| 2 * it.unserved_here < it.partitions),
        stop_blockers: quorums.into_blockers().map(describe).collect(),
    }
}

/// Whether the node is being removed by force.
pub(crate) fn is_replaced(schema: &Schema, node: NodeId) -> bool {
    schema.map().and_then(|map| map.member(node)).is_some_and(|it| it.state == MemberState::Dead)
}

impl HealthState {
    /// The name in JSON and in text.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            HealthState::Healthy => "healthy",
            HealthState::Degraded => "degraded",
            HealthState::Unavailable => "unavailable",
        }
    }
}

impl ClusterHealth {
    /// Whether all members work. The cluster can still be degraded, because it has too few of them.
    #[doc(hidden)]
    #[must_use]
    pub fn are_all_nodes_working(&self) -> bool {
        let lacks_replicas = self.namespaces.iter().any(|it| it.replicas_missing > 0);
        self.reasons.len() == usize::from(lacks_replicas)
    }
}

/// The state on the first line, then one indented line for each reason.
impl fmt::Display for ClusterHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster health: {}", self.state.name())?;
        self.reasons.iter().try_for_each(|reason| write!(f, "\n  {reason}"))
    }
}

/// A member of the topology with its condition.
#[derive(Clone, Copy, Debug)]
struct Member {
    condition: NodeCondition,
    is_replaced: bool,
}

/// Why a member does not work fully, or cannot be relied on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Impairment {
    Down,
    Drained,
    Replaced,
    Slow,
    Fault(Fault),
}

impl Member {
    fn of(node: NodeId, schema: &Schema, nodes: &[NodeCondition]) -> Member {
        let (reach, faults) = (Reach::Unreachable, Faults::default());
        let condition = match nodes.binary_search_by_key(&node, |it| it.node) {
            Ok(at) => nodes[at],
            Err(_) => NodeCondition { node, reach, is_drained: false, faults },
        };
        Member { condition, is_replaced: is_replaced(schema, node) }
    }

    /// Why the member takes no part in requests at all.
    fn absence(&self) -> Option<Impairment> {
        match self.condition.reach {
            _ if self.is_replaced => Some(Impairment::Replaced),
            Reach::Unreachable if self.condition.is_drained => Some(Impairment::Drained),
            Reach::Unreachable => Some(Impairment::Down),
            Reach::Reachable | Reach::Slow => None,
        }
    }

    /// What degrades the cluster now.
    fn impairments(&self) -> impl Iterator<Item = Impairment> {
        let absence = self.absence();
        let faults = if absence.is_some() { Faults::default() } else { self.condition.faults };
        let degrading = faults.iter().filter(|fault| fault.degrades());
        absence.into_iter().chain(degrading.map(Impairment::Fault))
    }

    /// Why the member cannot be relied on while another node is stopped.
    fn unreliability(&self) -> Option<Impairment> {
        let NodeCondition { reach, is_drained, faults, .. } = self.condition;
        let fault = faults.iter().find(|fault| fault.weakens_quorums());
        self.absence()
            .or(is_drained.then_some(Impairment::Drained))
            .or(fault.map(Impairment::Fault))
            .or((reach == Reach::Slow).then_some(Impairment::Slow))
    }
}

impl Impairment {
    /// A sentence about these nodes.
    fn describe(self, nodes: &[NodeId]) -> String {
        let (subject, is, has) = match nodes.len() {
            1 => ("node", "is", "has"),
            _ => ("nodes", "are", "have"),
        };
        let predicate = match self {
            Impairment::Down => format!("{is} down or unreachable"),
            Impairment::Drained => format!("{is} drained"),
            Impairment::Replaced => format!("{is} being replaced"),
            Impairment::Slow => format!("{is} slow to reply"),
            Impairment::Fault(fault) => format!("{has} {}", fault.description()),
        };
        format!("{subject} {} {predicate}", list(nodes.iter()))
    }
}

/// One sentence for each kind of impairment.
fn describe_all(impaired: impl Iterator<Item = (NodeId, Impairment)>) -> Vec<String> {
    let mut nodes: BTreeMap<Impairment, Vec<NodeId>> = BTreeMap::new();
    impaired.for_each(|(node, impairment)| nodes.entry(impairment).or_default().push(node));
    nodes.iter().map(|(impairment, nodes)| impairment.describe(nodes)).collect()
}

fn node_reasons(members: &[Member]) -> Vec<String> {
    describe_all(
        members.iter().flat_map(|it| it.impairments().map(|found| (it.condition.node, found))),
    )
}

fn namespace_health(
    name: &str,
    outcome: &Outcome,
    replicas_missing: u8,
) -> Option<NamespaceHealth> {
    let state = match outcome {
        _ if !outcome.is_affected() && replicas_missing == 0 => return None,
        Outcome { unreadable: 0, unwritable: 0, needs_damaged: false, .. } => HealthState::Degraded,
        _ => HealthState::Unavailable,
    };
    Some(NamespaceHealth {
        name: name.to_owned(),
        state,
        partitions: outcome.partitions,
        partitions_unreadable: outcome.unreadable,
        partitions_unwritable: outcome.unwritable,
        partitions_unscannable: outcome.unscannable,
        replicas_missing,
    })
}

/// One sentence for all namespaces that lack replicas.
fn missing_replicas_reason(namespaces: &[NamespaceHealth]) -> Option<String> {
    let lacking: Vec<_> = namespaces.iter().filter(|it| it.replicas_missing > 0).collect();
    let missing = lacking.iter().map(|it| it.replicas_missing).max()?;
    let subject = if lacking.len() == 1 { "namespace" } else { "namespaces" };
    let bound = if lacking.iter().all(|it| it.replicas_missing == missing) { "" } else { "up to " };
    let replicas = if missing == 1 { "replica" } else { "replicas" };
    Some(format!(
        "{subject} {}: {bound}{missing} {replicas} missing, so quorums are smaller; add nodes, or lower n with \
         `annulus ns set`",
        list(lacking.iter().map(|it| format!("`{}`", it.name)))
    ))
}

/// One sentence for each set of namespaces that are affected alike.
fn namespace_reasons<'a>(namespaces: impl Iterator<Item = &'a NamespaceHealth>) -> Vec<String> {
    let mut alike: Vec<(String, Vec<String>)> = Vec::new();
    for namespace in namespaces {
        let share = |count: u32| match count == namespace.partitions {
            true => "any key".to_owned(),
            false => format!("{count} of {} partitions", namespace.partitions),
        };
        let effect = match (namespace.partitions_unreadable, namespace.partitions_unwritable) {
            (0, 0) if namespace.state == HealthState::Unavailable => {
                "too few intact replicas, so requests for damaged ranges can fail".to_owned()
            }
            (0, 0) if namespace.partitions_unscannable > 0 => format!(
                "reads and writes have a quorum, but there is no quorum to scan or export {}",
                share(namespace.partitions_unscannable)
            ),
            (0, 0) => "fewer working replicas, but reads and writes have a quorum".to_owned(),
            (0, writes) => format!("no quorum to write {}", share(writes)),
            (reads, 0) => format!("no quorum to read {}", share(reads)),
            (reads, writes) if reads == writes => {
                format!("no quorum to read or write {}", share(reads))
            }
            (reads, writes) => {
                format!("no quorum to read {} or to write {}", share(reads), share(writes))
            }
        };
        let name = format!("`{}`", namespace.name);
        match alike.iter_mut().find(|(known, _)| *known == effect) {
            Some((_, names)) => names.push(name),
            None => alike.push((effect, vec![name])),
        }
    }
    let sentence = |(effect, names): (String, Vec<String>)| {
        let subject = if names.len() == 1 { "namespace" } else { "namespaces" };
        format!("{subject} {}: {effect}", list(names.iter()))
    };
    alike.into_iter().map(sentence).collect()
}

/// The first items, separated by commas, and the number of the others.
fn list(items: impl ExactSizeIterator<Item = impl fmt::Display>) -> String {
    let others = items.len().saturating_sub(LISTED_MAX);
    let listed = items.take(LISTED_MAX).map(|it| it.to_string()).collect::<Vec<_>>().join(", ");
    match others {
        0 => listed,
        _ => format!("{listed} and {others} more"),
    }
}

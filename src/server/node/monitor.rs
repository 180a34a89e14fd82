//! The node's faults, its readiness, and its view of the cluster's health, for the probes, the metrics and the log.
//!
//! Shard 0 publishes what it knows about the members. The admin thread or the main thread computes the health from
//! that, and only when it has changed.
//!
//! Invariant: reading never waits for a shard, another node or the disk, so a stall cannot hide itself.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use annulus_cluster::Topology;
use annulus_node::health::{
    Assessment, Fault, Faults, HealthState, NodeCondition, Reach, Traffic, assess,
};
use annulus_node::internal::{ClusterObservation, Observation, Readiness, Unready, Waits};
use annulus_node::metadata::member_commands::Planned;
use annulus_node::metadata::namespaces::Schema;

use crate::node::conflict;
use crate::node::drives::Drive;
use crate::node::health::ShardHealth;
use crate::node::{Node, State};
use crate::service_error::conflict_message;
use annulus_admin::HealthReport;

/// A failure to store a schema counts for this long. The other nodes send the schema again every 10 s.
const UNSTORED_SCHEMA_MAX: Duration = Duration::from_secs(30);

/// What the threads of a node have published about its health.
#[derive(Default)]
pub(crate) struct Monitor {
    view: RwLock<Option<ClusterView>>,
    /// The last assessment, with the view that it is of.
    assessed: RwLock<Option<(ClusterView, Arc<Assessment>)>>,
    logged: RwLock<HealthState>,
    /// As `Traffic::encode`.
    own_traffic: AtomicU64,
    peer_traffic: AtomicU64,
    planned_stops: RwLock<Vec<Planned>>,
    serving_since: OnceLock<Instant>,
    readiness: Readiness,
    /// Whether the node's own name does not lead to it yet.
    awaits_dns: AtomicBool,
    /// The epoch of the last schema that could not be stored, and when.
    unstored_schema: RwLock<Option<(u64, Instant)>>,
}

/// The arguments of [`assess`].
#[derive(Clone)]
struct ClusterView {
    topology: Arc<Topology>,
    schema: Arc<Schema>,
    nodes: Vec<NodeCondition>,
}

impl Monitor {
    /// Why the node cannot serve clients; `None` if it can.
    pub(crate) fn unready_reason(&self, node: &Node) -> Option<String> {
        let assessed = self.assess(node);
        let cluster =
            assessed.as_ref().map(|(ClusterView { topology, schema, nodes }, assessment)| {
                ClusterObservation { topology, schema, nodes, assessment }
            });
        let waits = Waits {
            serving: self.serving_since.get().map_or(Duration::ZERO, Instant::elapsed),
            has_conflict: conflict::exists(node),
            awaits_dns: self.awaits_dns(),
            awaits_archive: self.awaits_archive(node),
        };
        Some(match self.readiness.obstacle(&self.observe(node), cluster, waits)? {
            Unready::Conflict => conflict_message(),
            reason => reason.to_string(),
        })
    }

    /// Evaluates the cluster as shard 0 has last seen it; `None` until that shard has published its view.
    pub(crate) fn with_cluster<T>(
        &self,
        node: &Node,
        evaluate: impl FnOnce(ClusterObservation<'_>) -> T,
    ) -> Option<T> {
        let (ClusterView { topology, schema, nodes }, assessment) = &self.assess(node)?;
        Some(evaluate(ClusterObservation { topology, schema, nodes, assessment }))
    }

    /// The faults of the whole node.
    pub(crate) fn faults(&self, node: &Node) -> Faults {
        self.observe(node).faults()
    }

    pub(crate) fn observe(&self, node: &Node) -> Observation {
        let schema = node.schema();
        Observation {
            phase: node.state(),
            shards: node.health().iter().map(ShardHealth::observe).collect(),
            drives: node
                .drives()
                .iter()
                .map(Drive::observe)
                .chain(node.skipped.drives.iter().map(|it| node.observe_skipped(it)))
                .collect(),
            metadata_faults: outage_faults(node, &schema)
                .with(Fault::MetadataOutdated, self.is_outdated(&schema))
                .with(
                    Fault::RebuildPending,
                    node.skipped.is_rebuild_pending.load(Ordering::Relaxed),
                ),
            clock_off_us: node.clock_off_us(),
            has_other_members: node.has_other_members(),
        }
    }

    /// Whether the loss of another node could leave a gap in the archive, because it does not include this one yet.
    pub(crate) fn awaits_archive(&self, node: &Node) -> bool {
        let serving = self.serving_since.get().map_or(Duration::ZERO, Instant::elapsed);
        let is_settled = || node.schema().map().is_none_or(|map| map.is_settled());
        // The archive may never include a node with a failed drive.
        node.backups().progress.delays_readiness(serving, is_settled)
            && node.has_other_members()
            && self.faults(node).breakdown().is_none()
    }

    /// Records that the node has begun to serve.
    #[expect(clippy::disallowed_methods, reason = "no shard's thread")]
    pub(crate) fn note_serving(&self) {
        self.serving_since.get_or_init(Instant::now);
    }

    pub(crate) fn awaits_dns(&self) -> bool {
        self.awaits_dns.load(Ordering::Relaxed)
    }

    pub(crate) fn set_awaits_dns(&self, awaits_dns: bool) {
        self.awaits_dns.store(awaits_dns, Ordering::Relaxed);
    }

    /// Records that the cluster has a schema of this epoch, which this node has failed to store.
    #[expect(clippy::disallowed_methods, reason = "several threads compare it")]
    pub(crate) fn note_unstored_schema(&self, epoch: u64) {
        *write(&self.unstored_schema) = Some((epoch, Instant::now()));
    }

    /// Whether the node cannot replace this schema. It would then admit dropped users, and miss new namespaces.
    pub(crate) fn is_outdated(&self, schema: &Schema) -> bool {
        cloned(&self.unstored_schema)
            .is_some_and(|(epoch, at)| epoch > schema.epoch() && at.elapsed() < UNSTORED_SCHEMA_MAX)
    }

    /// Whether every member is reachable, and none reports incomplete replicas.
    pub(crate) fn are_all_complete(&self, node: &Node) -> bool {
        let is_complete = |it: &NodeCondition| {
            it.reach != Reach::Unreachable && !it.faults.contains(Fault::Incomplete)
        };
        self.assess(node).is_some_and(|(view, _)| view.nodes.iter().all(is_complete))
    }

    /// `None` until shard 0 has published its view.
    pub(crate) fn report(&self, node: &Node) -> Option<HealthReport> {
        let (view, assessment) = self.assess(node)?;
        let drained = view.nodes.iter().filter(|it| it.is_drained).map(|it| it.node.0).collect();
        let peers = Traffic::decode(self.peer_traffic.load(Ordering::Relaxed)).unwrap_or_default();
        let stop_blocker = assessment.stop_blockers.get(&view.topology.own()).cloned();
        let traffic = peers.merge(self.own_traffic().unwrap_or_default());
        let mut report = HealthReport::new(
            assessment.health.clone(),
            self.faults(node),
            stop_blocker,
            drained,
            traffic,
        );
        report.drives = node.drive_statuses();
        Some(report)
    }

    /// Logs the health of the cluster if it differs from the last one.
    pub(crate) fn log_change(&self, node: &Node) {
        if node.state() != State::Serving {
            return;
        }
        let Some((_, assessment)) = self.assess(node) else { return };
        let health = &assessment.health;
        if std::mem::replace(&mut *write(&self.logged), health.state) == health.state {
            return;
        }
        let reasons = health.reasons.join("; ");
        match health.state {
            HealthState::Healthy => tracing::info!("the cluster is healthy"),
            HealthState::Degraded => tracing::info!(reasons, "the cluster is degraded"),
            _ => tracing::warn!(reasons, "the cluster is unavailable"),
        }
    }

    /// Records the view of shard 0. The topology is copied only after a change.
    pub(crate) fn publish(
        &self,
        topology: &Topology,
        schema: &Arc<Schema>,
        nodes: Vec<NodeCondition>,
        peer_traffic: Traffic,
    ) {
        self.peer_traffic.store(peer_traffic.encode(), Ordering::Relaxed);
        self.readiness.note_members(&nodes);
        let mut view = write(&self.view);
        let known = view.take().filter(|it| {
            Arc::ptr_eq(&it.schema, schema) && it.topology.generation() == topology.generation()
        });
        let topology = known.map_or_else(|| Arc::new(topology.clone()), |it| it.topology);
        *view = Some(ClusterView { topology, schema: Arc::clone(schema), nodes });
    }

    pub(crate) fn note_traffic(&self, traffic: Traffic) {
        self.own_traffic.store(traffic.encode(), Ordering::Relaxed);
    }

    pub(crate) fn own_traffic(&self) -> Option<Traffic> {
        Traffic::decode(self.own_traffic.load(Ordering::Relaxed))
    }

    /// The node's own latency as the console's chart shows it; `None` without recent requests.
    #[expect(clippy::cast_possible_truncation, reason = "gossip carries at most 2^32")]
    pub(crate) fn recent_p99_us(&self) -> Option<u64> {
        self.own_traffic().map(|traffic| traffic.p99_us.round() as u64).filter(|us| *us > 0)
    }

    pub(crate) fn set_planned_stops(&self, stops: Vec<Planned>) {
        *write(&self.planned_stops) = stops;
    }

    pub(crate) fn planned_stops(&self) -> Vec<Planned> {
        cloned(&self.planned_stops)
    }

    fn assess(&self, node: &Node) -> Option<(ClusterView, Arc<Assessment>)> {
        let mut view = cloned(&self.view)?;
        // A stalled shard 0 cannot publish its own stall.
        if let Some(own) = view.nodes.iter_mut().find(|it| it.node == view.topology.own()) {
            own.faults = self.faults(node);
        }
        let mut assessed = write(&self.assessed);
        let known = assessed.take().filter(|(before, _)| {
            Arc::ptr_eq(&before.topology, &view.topology) && before.nodes == view.nodes
        });
        let current = known.unwrap_or_else(|| {
            let assessment = Arc::new(assess(&view.topology, &view.schema, &view.nodes));
            (view, assessment)
        });
        Some(assessed.insert(current).clone())
    }
}

/// The faults for which the node refuses data requests while it has this schema.
pub(crate) fn outage_faults(node: &Node, schema: &Schema) -> Faults {
    Faults::default()
        .with(Fault::Conflict, conflict::stops_requests(node))
        .with(Fault::AwaitingNodes, node.admission.replacement.awaits_nodes(schema))
}

fn cloned<T: Clone>(lock: &RwLock<T>) -> T {
    lock.read().unwrap_or_else(PoisonError::into_inner).clone()
}

fn write<T>(lock: &RwLock<T>) -> std::sync::RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}

//! What the admin server needs from its node.
//!
//! Invariant: no method waits for a shard.

use std::sync::Arc;

use annulus_net::login::Credential;
use annulus_net::wire::status::Status;
use annulus_node::health::{ClusterHealth, Fault, Faults, Traffic};
use annulus_node::metrics::{
    BackupMetrics, DriveStatus, HealthMetrics, NodeSnapshot, RowCacheMetrics, SeriesScope,
    ShardSnapshot, TimingMetrics,
};
use futures_channel::{mpsc, oneshot};
use rustls::ServerConfig;

/// How much detail to request from a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Counters only; zero for the rest.
    Counters,
    /// Also how far its replicas agree with others, which scans every partition.
    All,
}

/// What a node knows about its own health and the cluster's without a request.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct HealthReport {
    /// The health of the cluster.
    pub cluster: ClusterHealth,
    /// The faults of this node.
    pub faults: Faults,
    /// The quorum that stopping this node would break, if any.
    pub stop_blocker: Option<String>,
    /// The IDs of the drained nodes.
    pub drained: Vec<u32>,
    /// The recent traffic of all running nodes.
    pub traffic: Traffic,
    /// The drives of this node, if it has several.
    pub drives: Vec<DriveStatus>,
}

impl HealthReport {
    #[doc(hidden)]
    #[must_use]
    pub fn new(
        cluster: ClusterHealth,
        faults: Faults,
        stop_blocker: Option<String>,
        drained: Vec<u32>,
        traffic: Traffic,
    ) -> HealthReport {
        HealthReport { cluster, faults, stop_blocker, drained, traffic, drives: Vec::new() }
    }

    pub(super) fn into_metrics(self, is_ready: bool) -> HealthMetrics {
        let mut metrics = HealthMetrics::default();
        metrics.state = self.cluster.state as u8;
        metrics.has_metadata_quorum = self.cluster.metadata_quorum;
        metrics.is_ready = is_ready;
        metrics.is_safe_to_stop = self.stop_blocker.is_none();
        let lacking = self.cluster.namespaces.iter().filter(|it| it.replicas_missing > 0);
        metrics.replicas_missing =
            lacking.map(|it| (it.name.clone(), it.replicas_missing)).collect();
        let namespaces = self.cluster.namespaces.into_iter();
        metrics.namespaces = namespaces.map(|it| (it.name, it.state as u8)).collect();
        metrics.faults =
            Fault::ALL.iter().map(|it| (it.name(), self.faults.contains(*it))).collect();
        metrics.drained = self.drained;
        metrics.drives = self.drives;
        metrics
    }
}

/// The source of the metrics; the server implements it over its shards' inboxes.
pub trait Source: Send + Sync + 'static {
    /// How many shards will reply to [`Source::ask`].
    fn shard_count(&self) -> usize;
    /// Requests a snapshot from each shard. Returns at once.
    fn ask(&self, detail: Detail, reply: mpsc::UnboundedSender<ShardSnapshot>);
    /// Asks for the status of the whole cluster. Returns at once; who cannot answer drops `reply`.
    fn ask_status(&self, _reply: oneshot::Sender<(Status, Vec<u8>)>) {}
    /// Facts that need no request to a shard. Returns at once; `shards` stays empty.
    fn describe(&self) -> NodeSnapshot;
    /// Whether clients are served, and if not, why: "starting", "draining".
    ///
    /// # Errors
    /// The reason.
    fn ready(&self) -> Result<(), String>;

    /// The state of the node's backups. Returns at once.
    fn backup_metrics(&self) -> BackupMetrics {
        BackupMetrics::default()
    }

    /// The health of the node and the cluster, if it is known. Does not wait for a shard.
    fn health_report(&self) -> Option<HealthReport> {
        None
    }

    /// Requests the hot keys of the whole cluster. Returns at once, and drops `reply` if it cannot answer.
    fn request_hot_keys(&self, _reply: oneshot::Sender<(Status, Vec<u8>)>) {}

    /// Requests the reply of `slow`, without keys. Returns at once, and drops `reply` if it cannot answer.
    #[doc(hidden)]
    fn request_slow_log(&self, _reply: oneshot::Sender<(Status, Vec<u8>)>) {}

    /// Whether the namespace exists and is linearizable.
    #[doc(hidden)]
    fn is_linearizable(&self, _namespace: &str) -> bool {
        false
    }

    /// Whether a client with this login, or without one, may see the keys of all namespaces.
    fn may_see_keys(&self, _login: Option<Credential<'_>>) -> bool {
        false
    }

    /// The row cache of each shard, as of its last reply to [`Source::ask`].
    fn row_cache_metrics(&self) -> Vec<&RowCacheMetrics> {
        Vec::new()
    }

    /// The histograms that explain latency, as of the shards' last replies to [`Source::ask`].
    #[doc(hidden)]
    fn timing_metrics(&self) -> TimingMetrics {
        TimingMetrics::default()
    }

    /// Whether `/metrics` has series for each shard, or for the node.
    #[doc(hidden)]
    fn series_scope(&self) -> SeriesScope {
        SeriesScope::Shard
    }

    /// TLS for connections that begin with it.
    fn tls(&self) -> Option<Arc<ServerConfig>> {
        None
    }

    /// Whether the port is secured: other hosts must use TLS, and the metrics require a login.
    fn is_guarded(&self) -> bool {
        false
    }

    /// Whether this user may see the counters.
    fn may_observe(&self, _login: Credential<'_>) -> bool {
        false
    }

    /// Whether this is the login of a user, whatever the user's permissions.
    fn is_valid_login(&self, login: Credential<'_>) -> bool {
        self.may_observe(login)
    }
}

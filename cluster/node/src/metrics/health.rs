//! The metrics of the cluster's health and of this node's faults, which `/metrics` appends to those of the shards.

use std::fmt::Write as _;

use crate::metrics::drives::{self, DriveStatus};
use crate::metrics::prometheus::heading;

/// The values of the health metrics. States are 0 for healthy, 1 for degraded and 2 for unavailable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HealthMetrics {
    /// The state of the cluster.
    pub state: u8,
    /// Whether a majority of the metadata nodes can vote.
    pub has_metadata_quorum: bool,
    /// Whether `/ready` succeeds.
    pub is_ready: bool,
    /// Whether `/safe-to-stop` succeeds.
    pub is_safe_to_stop: bool,
    /// The name and the state of each namespace that is not healthy.
    pub namespaces: Vec<(String, u8)>,
    /// The name of each namespace that lacks replicas, and their number.
    pub replicas_missing: Vec<(String, u8)>,
    /// The name of each kind of fault, and whether this node has it.
    pub faults: Vec<(&'static str, bool)>,
    /// The IDs of the drained nodes.
    pub drained: Vec<u32>,
    /// The drives of this node, if it has several.
    pub drives: Vec<DriveStatus>,
}

impl HealthMetrics {
    /// Values with which every metric has a sample, for the reference page.
    #[doc(hidden)]
    #[must_use]
    pub fn example() -> HealthMetrics {
        HealthMetrics {
            namespaces: vec![("default".to_owned(), 1)],
            replicas_missing: vec![("default".to_owned(), 1)],
            faults: vec![("disk_stalled", false)],
            drained: vec![2],
            drives: vec![DriveStatus::default()],
            ..HealthMetrics::default()
        }
    }

    /// The text for `/metrics`.
    #[must_use]
    pub fn to_prometheus(&self) -> String {
        let mut text = String::new();
        let mut gauge = |name: &str, help: &str, samples: Vec<(String, u8)>| {
            if !samples.is_empty() {
                heading(&mut text, name, help, "gauge");
            }
            for (labels, value) in samples {
                writeln!(text, "annulus_{name}{labels} {value}").expect("a string takes all");
            }
        };
        let only = |value: u8| vec![(String::new(), value)];
        gauge(
            "cluster_health",
            "Health of the cluster as this node sees it: 0 healthy, 1 degraded, 2 unavailable.",
            only(self.state),
        );
        gauge(
            "metadata_quorum",
            "1 while this node reaches a majority of the metadata nodes.",
            only(self.has_metadata_quorum.into()),
        );
        gauge("ready", "1 while `/ready` returns 200.", only(self.is_ready.into()));
        gauge(
            "safe_to_stop",
            "1 while this node can be stopped without losing a quorum.",
            only(self.is_safe_to_stop.into()),
        );
        let by_namespace = |values: &[(String, u8)]| {
            values
                .iter()
                .map(|(name, value)| (format!("{{namespace=\"{name}\"}}"), *value))
                .collect()
        };
        gauge(
            "namespace_health",
            "Health of a namespace: 1 degraded, 2 unavailable. Healthy namespaces have no sample.",
            by_namespace(&self.namespaces),
        );
        gauge(
            "namespace_replicas_missing",
            "Replicas below `n` since nodes were removed. Namespaces with all replicas have no sample.",
            by_namespace(&self.replicas_missing),
        );
        let faults = self.faults.iter();
        gauge(
            "node_fault",
            "1 while this node has the labelled fault, such as `disk_stalled`.",
            faults.map(|(name, has)| (format!("{{fault=\"{name}\"}}"), u8::from(*has))).collect(),
        );
        gauge(
            "member_drained",
            "1 for each node whose downtime was announced with `annulus drain`.",
            self.drained.iter().map(|node| (format!("{{member=\"{node}\"}}"), 1)).collect(),
        );
        drives::to_prometheus(&mut text, &self.drives);
        text
    }
}

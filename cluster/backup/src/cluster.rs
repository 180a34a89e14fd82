//! The identity and the clock of the cluster that is backed up.
//!
//! Invariant: names, ages and the schedule of backups never depend on the wall clock of the host that runs the command.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use annulus_net::client::Client;
use annulus_node::commands::{ClusterStatus, Command};

use super::{Connector, Result, Trouble, ask};

const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// What one node has reported about its cluster.
pub(super) struct ClusterInfo {
    /// In hex.
    pub(super) id: String,
    /// The lowest ID of the nodes that are up.
    pub(super) first_up: Option<u32>,
    /// When each node that has replied created its data directory, by ID.
    pub(super) created_us: BTreeMap<u32, u64>,
    wall_us: u64,
    received: Instant,
}

impl ClusterInfo {
    pub(super) async fn fetch(connector: &Connector) -> Result<ClusterInfo> {
        let client = connector.connect(None).await?;
        let wall_us = ClusterInfo::now_of(&client)?;
        let received = monotonic_now();
        let status: ClusterStatus = ask(&client, &Command::Status, STATUS_TIMEOUT).await?;
        let first_up = status.nodes.iter().filter(|row| row.state == "up").map(|row| row.id).min();
        let created_us = status.details.iter().filter_map(|(id, it)| Some((*id, it.created_us?)));
        let created_us = created_us.collect();
        Ok(ClusterInfo { id: status.reply.cluster, first_up, created_us, wall_us, received })
    }

    /// The cluster's time when the client connected, in microseconds since 2024.
    pub(super) fn now_of(client: &Client) -> Result<u64> {
        let unknown = || Trouble::Failed("the node did not report its time".to_owned());
        client.welcome().map(|welcome| welcome.wall_us).ok_or_else(unknown)
    }

    /// The cluster's time, in microseconds since 2024.
    pub(super) fn now_us(&self) -> u64 {
        self.wall_us.saturating_add(micros(self.received.elapsed()))
    }
}

/// Whether a cluster was created again, given when its nodes created their data directories, `earlier`
/// and `now`. A cluster that is founded from a list of members has the same ID each time. It is
/// recognized by having none of the directories, although nodes that join get greater IDs.
pub(super) fn was_rebuilt(earlier: &BTreeMap<u32, u64>, now: &BTreeMap<u32, u64>) -> bool {
    let is_kept = |(id, created_us)| earlier.get(id) == Some(created_us);
    let ids = now.keys().next().zip(earlier.keys().next_back());
    ids.is_some_and(|(lowest, earlier_highest)| lowest <= earlier_highest)
        && !now.iter().any(is_kept)
}

/// The first digits of a cluster's ID, which name its directory of tables.
pub fn short_id(cluster: &str) -> &str {
    cluster.get(..8).unwrap_or(cluster)
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[expect(clippy::disallowed_methods, reason = "backups run outside the shards and the simulation")]
pub fn monotonic_now() -> Instant {
    Instant::now()
}

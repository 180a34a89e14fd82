//! The identity and the clock of the cluster that is backed up.
//!
//! Invariant: names, ages and the schedule of backups never depend on the wall clock of the host that runs the command.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use annulus_engine::model::WallMicros;
use annulus_net::client::{Client, Error};
use annulus_net::wire::Status;
use annulus_node::commands::{
    AdminCommand, AdminRequest, BackupDetails, ClusterStatus, Command, JournalRequest, JournalStep,
    NodeRow, NodeState,
};
use annulus_node::health::{Fault, Outage};
use annulus_node::internal::{ClockReply, LossReport};
use annulus_node::metadata::upgrade::LEVELS;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::coverage::MissingShards;
use super::interval::Position;
use super::{BackupError, Connector, Result, backup_error, parse_reply};

pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a restore waits for the clock of each node.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// A program that is too old for a cluster renews the series of this name, followed by its highest format version.
/// The node then warns in `annulus status`.
pub const OUTDATED_PREFIX: &str = "outdated-";

/// What one node has reported about its cluster.
pub(super) struct ClusterInfo {
    /// In hex.
    pub(super) id: String,
    /// The node that makes the scheduled backups and writes the archive.
    pub(super) scheduler: Option<u32>,
    /// The targets of the nodes that report them, by ID.
    pub(super) backups: BTreeMap<u32, BackupDetails>,
    /// Of the nodes that have replied.
    pub(super) directories: Directories,
    /// The members that have not replied.
    pub(super) missing_nodes: Vec<u32>,
    /// Whether most members have replied.
    pub(super) has_majority: bool,
    /// The shards that have lost their drive and not caught up yet.
    pub(super) rebuilding: MissingShards,
    /// The nodes with unreadable data.
    pub(super) damaged: BTreeSet<u32>,
    /// The losses that the newest schema records.
    pub(super) losses: Vec<LossReport>,
    /// The epoch of that schema. Earlier releases do not report it.
    pub(super) schema_epoch: Option<u64>,
    /// The format version that the cluster has finalized.
    pub(super) level: u16,
    /// The last journals that the archive has stored, according to the nodes.
    pub(super) archived: Vec<Position>,
    /// Why the nodes that have replied refuse data requests, if all of them do.
    outage: Option<Outage>,
    /// The cluster's time just before the status was requested.
    pub(super) wall_us: u64,
    received: Instant,
}

impl ClusterInfo {
    pub(super) async fn fetch(connector: &Connector) -> Result<ClusterInfo> {
        ClusterInfo::fetch_with(connector, backup_error).await
    }

    /// The first request of a backup. The node would advise `observe`, which is enough for this request only.
    pub(super) async fn fetch_for_backup(connector: &Connector) -> Result<ClusterInfo> {
        const DENIED: &str = "permission denied: a backup requires the `admin` permission; an \
             administrator can grant it with `annulus user grant USER --admin`";
        let explain = |error| match error {
            Error::Refused { status: Status::DENIED, .. } => BackupError::Failed(DENIED.to_owned()),
            error => backup_error(error),
        };
        let cluster = ClusterInfo::fetch_with(connector, explain).await?;
        if cluster.level > LEVELS.highest {
            report_outdated(connector).await;
            return Err(BackupError::Failed(format!(
                "cannot back up: this program is too old for the cluster's data. It supports format versions up to {}, \
                 and the cluster uses {}; use the release that the nodes run",
                LEVELS.highest, cluster.level
            )));
        }
        match cluster.outage {
            Some(it) => Err(BackupError::Failed(format!("cannot back up: {}", it.message()))),
            None => Ok(cluster),
        }
    }

    async fn fetch_with(
        connector: &Connector,
        explain: fn(Error) -> BackupError,
    ) -> Result<ClusterInfo> {
        let client = connector.connect(None).await?;
        let wall_us = ClusterInfo::now_of(&client)?;
        let received = monotonic_now();
        let command = AdminCommand::from(Command::Status);
        let reply = client.admin(command.name(), &command.arguments(), Some(STATUS_TIMEOUT)).await;
        let status: ClusterStatus = parse_reply(&reply.map_err(explain)?)?;
        let backups: BTreeMap<u32, BackupDetails> =
            status.details.iter().filter_map(|(id, it)| Some((*id, it.backup.clone()?))).collect();
        let scheduler = choose_scheduler(&status.nodes, &backups);
        let created_us = status.details.iter().filter_map(|(id, it)| Some((*id, it.created_us?)));
        let is_standalone = status.details.values().any(|it| it.is_standalone);
        let directories = Directories {
            created_us: created_us.collect(),
            younger_us: BTreeSet::new(),
            is_standalone,
        };
        let members = status.nodes.iter().map(|row| row.id);
        let missing_nodes = members.filter(|id| !directories.created_us.contains_key(id)).collect();
        let has_majority = 2 * directories.created_us.len() > status.nodes.len();
        let rebuilding = rebuilding_shards(&status);
        let damaged = status.details.iter().filter(|(_, it)| it.faults.contains(Fault::Damaged));
        let damaged = damaged.map(|(id, _)| *id).collect();
        let losses = status.membership().map(|it| it.losses.clone()).unwrap_or_default();
        let schema_epoch = status.membership().map(|it| it.schema_epoch);
        let replied = status.details.values().filter(|it| it.created_us.is_some());
        let outages: Option<Vec<Outage>> = replied.map(|it| it.faults.outage()).collect();
        let outage = outages.and_then(|all| all.first().copied());
        let mut drives = status.details.values().flat_map(|it| &it.drives);
        let lacks_only_replicas = status.nodes.len() == 1
            && drives.any(|it| it.skip_reason.is_some() && !it.shards.is_empty());
        let outage = outage.or(lacks_only_replicas.then_some(Outage::MissingDrive));
        let (id, level) = (status.reply.cluster, status.reply.level);
        let archived = status.details.into_values().filter_map(|it| it.archived);
        let archived = archived.map(|(series, sequence)| Position { series, sequence }).collect();
        Ok(ClusterInfo {
            id,
            level,
            scheduler,
            backups,
            directories,
            missing_nodes,
            has_majority,
            rebuilding,
            damaged,
            losses,
            schema_epoch,
            archived,
            outage,
            wall_us,
            received,
        })
    }

    /// The time of the cluster's timestamps when the client connected, in microseconds since 2024.
    fn now_of(client: &Client) -> Result<u64> {
        let unknown = || BackupError::Failed("the node did not report its time".to_owned());
        client.welcome().map(|welcome| welcome.wall_us).ok_or_else(unknown)
    }

    /// The cluster's time, in microseconds since 2024.
    pub(super) fn now_us(&self) -> u64 {
        self.wall_us.saturating_add(micros(self.received.elapsed()))
    }
}

/// The time by which the cluster expires values, whatever the clock of this host shows.
///
/// # Errors
/// If no node replies.
pub async fn expiry_time(client: &Client) -> std::result::Result<WallMicros, Error> {
    let command = AdminRequest::Clock;
    let reported = match client.fetch(command.name(), &command.arguments(), None).await {
        Ok(reply) => serde_json::from_slice(&reply).ok().map(|it: ClockReply| it.wall_us),
        // An earlier release lacks the command, and denies unknown commands to most users.
        Err(Error::Refused {
            status: Status::UNSUPPORTED | Status::BAD_REQUEST | Status::DENIED,
            ..
        }) => None,
        Err(error) => return Err(error),
    };
    Ok(WallMicros(reported.or(client.welcome().map(|it| it.wall_us)).unwrap_or(0)))
}

/// The earliest [`expiry_time`] of the nodes that reply in time. A node whose clock is ahead cannot correct it while too
/// few nodes are up.
pub(super) async fn earliest_expiry_time(
    connector: &Connector,
    client: &Client,
) -> Result<WallMicros> {
    let time = expiry_time(client).await.map_err(backup_error)?;
    let welcome = client.welcome().filter(|it| it.nodes.len() > 1);
    let time_of =
        async |address: &str| expiry_time(&connector.connect(Some(address)).await.ok()?).await.ok();
    let nodes = welcome.iter().flat_map(|it| &it.nodes);
    let times = nodes.map(|it| tokio::time::timeout(CLOCK_TIMEOUT, time_of(&it.address)));
    Ok(join_all(times).await.into_iter().flatten().flatten().fold(time, WallMicros::min))
}

/// The node with a target and the lowest ID that is up. Nodes that have found a backup in their target come first, so
/// that a wrong target never gets the backups. Next come those that can use their target, those with `backup-archive`,
/// those with `backup-users`, and those that have not yielded for longest.
fn choose_scheduler(nodes: &[NodeRow], backups: &BTreeMap<u32, BackupDetails>) -> Option<u32> {
    // A node of an earlier release reports no options, and considers only IDs.
    let are_all_known =
        nodes.iter().all(|row| row.state() != NodeState::Up || backups.contains_key(&row.id));
    // It would not take over from a node that fails either.
    let may_hand_over =
        backups.values().all(|it| it.target.is_none() || it.every_seconds.is_some());
    let drawbacks = |it: &BackupDetails| {
        let lacks = [
            it.newest_us.is_none(),
            it.is_unusable && may_hand_over,
            !it.has_archive,
            !it.has_users,
        ];
        (lacks, it.yielded_us.filter(|_| may_hand_over))
    };
    let rank = |row: &NodeRow| match row.state() {
        NodeState::Up => (0, are_all_known.then(|| drawbacks(&backups[&row.id]))),
        // A new node has not reached all others yet, so it acts only if none of them can have a target.
        NodeState::Joining | NodeState::Leaving => (2, None),
        _ => (1, None),
    };
    let candidates =
        nodes.iter().filter(|row| backups.get(&row.id).is_none_or(|it| it.target.is_some()));
    candidates.min_by_key(|row| (rank(row), row.id)).map(|row| row.id)
}

pub(super) fn rebuilding_shards(status: &ClusterStatus) -> MissingShards {
    let mut rebuilding = MissingShards::default();
    for (id, node) in &status.details {
        if !node.membership.as_ref().is_some_and(|it| it.is_rebuilding) {
            continue;
        }
        let count = node.drives.iter().map(|it| it.shards.len()).sum();
        let new_drives = node.drives.iter().filter(|it| it.is_incomplete);
        new_drives
            .flat_map(|it| &it.shards)
            .for_each(|shard| rebuilding.insert(*id, *shard, count));
        if node.drives.is_empty() {
            rebuilding.insert_node(*id);
        }
    }
    rebuilding
}

/// Reports to one node that this program is too old. The caller's error matters more than a failure here.
async fn report_outdated(connector: &Connector) {
    let Ok(client) = connector.connect(None).await else { return };
    let Some(node) = client.welcome().map(|welcome| welcome.node.0) else { return };
    let name = format!("{OUTDATED_PREFIX}{}", LEVELS.highest);
    let command =
        AdminCommand::BackupJournal(JournalRequest { node, name, step: JournalStep::Renew });
    let _ = client.admin(command.name(), &command.arguments(), Some(STATUS_TIMEOUT)).await;
}

/// The data directories of a cluster, which tell clusters with the same ID apart.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Directories {
    /// When each node created its data directory, by ID.
    pub(super) created_us: BTreeMap<u32, u64>,
    /// In a backup, the nodes and the times of younger drives. One of them is the oldest once the original is lost.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) younger_us: BTreeSet<(u32, u64)>,
    /// The only node is a copy that was opened with `serve --standalone`. It keeps the creation time of
    /// the original.
    pub(super) is_standalone: bool,
}

impl Directories {
    /// Whether these belong to a different cluster than `earlier`, although both have the same ID.
    pub(super) fn is_other_cluster(&self, earlier: &Directories) -> bool {
        if self.is_standalone || earlier.is_standalone {
            // No node joins a standalone copy, and the copy never returns to its cluster.
            return self.is_standalone != earlier.is_standalone
                || self.created_us != earlier.created_us;
        }
        // A cluster that is bootstrapped from a list of members has the same ID each time. It is
        // recognized by having none of the directories, although nodes that join get greater IDs.
        let ids = self.created_us.keys().next().zip(earlier.created_us.keys().next_back());
        ids.is_some_and(|(lowest, earlier_highest)| lowest <= earlier_highest)
            && !self.has_kept_any(earlier)
    }

    /// These directories, and those that the `absent` nodes had `earlier`.
    pub(super) fn with_absent(&self, absent: &[u32], earlier: &Directories) -> Directories {
        let mut all = self.clone();
        for (id, created_us) in earlier.created_us.iter().filter(|(id, _)| absent.contains(id)) {
            all.created_us.entry(*id).or_insert(*created_us);
        }
        all
    }

    fn has_kept_any(&self, earlier: &Directories) -> bool {
        self.created_us.iter().any(|(id, created_us)| {
            earlier.created_us.get(id) == Some(created_us)
                || earlier.younger_us.contains(&(*id, *created_us))
        })
    }

    /// Whether all nodes have greater IDs than the members at `earlier`, but one was already in an `older` backup.
    pub(super) fn only_seem_to_have_joined<'a>(
        &self,
        earlier: &Directories,
        absent: &[u32],
        mut older: impl Iterator<Item = &'a Directories>,
    ) -> bool {
        self.created_us.keys().next() > earlier.created_us.keys().chain(absent).max()
            && older.any(|it| self.has_kept_any(it))
    }

    /// Whether each node either was an `absent` member with its present directory when `earlier` was recorded at `at_us`,
    /// or has joined since. The two then have no directory in common even if they belong to the same cluster.
    pub(super) fn were_absent_from(
        &self,
        earlier: &Directories,
        absent: &[u32],
        at_us: u64,
    ) -> bool {
        let highest = earlier.created_us.keys().chain(absent).max();
        let mut members = self.created_us.iter().filter(|(id, _)| Some(*id) <= highest);
        !(self.is_standalone || earlier.is_standalone)
            && members.all(|(id, created_us)| absent.contains(id) && *created_us < at_us)
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn directories(created_us: &[(u32, u64)], is_standalone: bool) -> Directories {
        Directories {
            created_us: created_us.iter().copied().collect(),
            younger_us: BTreeSet::new(),
            is_standalone,
        }
    }

    #[test]
    fn scheduler_is_the_best_equipped_node_and_rarely_a_new_one() {
        // For each node from 1: its state, and which options it has, if that is known.
        let choose = |nodes: &[(&str, Option<&str>)]| {
            let (mut rows, mut backups) = (Vec::new(), BTreeMap::new());
            for (id, (state, options)) in (1..).zip(nodes) {
                let row = serde_json::json!({ "id": id, "dc": "", "rack": "", "state": state,
                    "weight": 100, "partitions": 8 });
                rows.push(serde_json::from_value(row).unwrap());
                if let Some(options) = options {
                    let mut details = BackupDetails::default();
                    details.target = options.contains("target").then(String::new);
                    details.has_archive = options.contains("archive");
                    details.has_users = options.contains("users");
                    details.newest_us = options.contains("found").then_some(1);
                    details.every_seconds = (!options.contains("old")).then_some(1);
                    details.is_unusable = options.contains("unusable");
                    details.yielded_us =
                        options.split_once("yielded ").map(|it| it.1.parse().unwrap());
                    backups.insert(id, details);
                }
            }
            choose_scheduler(&rows, &backups)
        };
        let [none, plain, full, users] =
            ["", "target", "target archive", "target archive users"].map(Some);
        assert_eq!(choose(&[("up", Some("target users")), ("up", full), ("up", users)]), Some(3));
        assert_eq!(choose(&[("down", None), ("up", none), ("up", plain)]), Some(3));
        assert_eq!(choose(&[("up", plain), ("up", full), ("down", None)]), Some(2));
        assert_eq!(choose(&[("up", plain), ("up", full), ("up", None)]), Some(1));
        assert_eq!(choose(&[("up", users), ("up", Some("target found"))]), Some(2));
        assert_eq!(choose(&[("up", none), ("joining", full)]), Some(2));
        assert_eq!(choose(&[("down", None), ("joining", full)]), Some(1));
        for (options, chosen) in [
            (["archive unusable", ""], 2),
            (["unusable", "unusable"], 1),
            (["found unusable", ""], 1),
            (["unusable", "old"], 1),
            (["yielded 5", ""], 2),
            (["yielded 5", "yielded 6"], 1),
            (["yielded 5", "unusable"], 1),
            (["yielded 5", "old"], 1),
        ] {
            let options = options.map(|it| format!("target {it}"));
            assert_eq!(
                choose(&options.each_ref().map(|it| ("up", Some(&**it)))),
                Some(chosen),
                "{options:?}"
            );
        }
    }

    #[test]
    fn node_that_a_backup_lacks_is_recognized_only_with_an_older_directory() {
        let earlier = directories(&[(3, 30), (4, 40)], false);
        let were_absent = |now, is_standalone| {
            directories(now, is_standalone).were_absent_from(&earlier, &[1], 100)
        };
        assert!(were_absent(&[(1, 10), (5, 150)], false));
        assert!(!were_absent(&[(1, 110), (5, 150)], false), "recreated after the backup");
        assert!(!were_absent(&[(1, 50), (2, 50)], false), "node 2 had left");
        assert!(!were_absent(&[(1, 10), (3, 11)], false), "node 3 has another directory");
        assert!(!were_absent(&[(1, 10)], true));
    }

    #[test]
    fn former_owner_with_greater_ids_is_not_taken_for_nodes_that_have_joined() {
        let (former, owner) = (directories(&[(4, 10)], false), directories(&[(1, 20)], false));
        let is_former = |now, absent| {
            directories(now, false).only_seem_to_have_joined(&owner, absent, [&former].into_iter())
        };
        assert!(is_former(&[(4, 10), (5, 15)], &[]));
        assert!(!is_former(&[(4, 30)], &[]), "it has joined the owner");
        assert!(!is_former(&[(4, 10)], &[4]), "the target was transferred back while it was down");
    }

    #[test]
    fn standalone_copy_is_another_cluster() {
        let original = directories(&[(1, 10), (2, 20)], false);
        let copy = directories(&[(1, 10)], true);
        // Node 3 joined after the last backup.
        let copy_of_new_node = directories(&[(3, 30)], true);
        for (one, other) in
            [(&original, &copy), (&original, &copy_of_new_node), (&copy, &copy_of_new_node)]
        {
            assert!(
                one.is_other_cluster(other) && other.is_other_cluster(one),
                "{one:?} {other:?}"
            );
        }
        assert!(!copy.is_other_cluster(&copy));
        assert!(!directories(&[(3, 30)], false).is_other_cluster(&original));
        assert!(directories(&[(1, 11), (2, 21)], false).is_other_cluster(&original));
    }
}

//! Takes the snapshots of a full backup on all nodes, and copies them.
//!
//! ```text
//! journal 1   |---------------------|
//! snapshot        flush, link tables
//! the cut                           |--- every shard stands still ---|
//! ```
//!
//! Invariant: a backup contains what each shard had made visible at its cut. If all cuts fall within
//! one pause, no write is acknowledged between the first and the last of them. Then the backup is
//! consistent, whatever the clocks show: with a write it contains all that were acknowledged before
//! that write began.
//!
//! A snapshot needs a flush. Drives that cannot take one are therefore left out, and after a failed attempt all nodes
//! with a full disk or damaged data. As for unreachable nodes, `completeness.rs` decides whether the rest has every
//! acknowledged write.

mod legacy;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use annulus_node::commands::{Command, JournalStep, PAUSE_MS_MAX};
use annulus_node::health::Fault::{Damaged, DiskFailed, DiskFull, DiskStalled};
use annulus_node::metadata::namespaces::Mode;
use futures_util::future::try_join_all;
use serde_json::Value;

use super::cluster::{ClusterInfo, STATUS_TIMEOUT, monotonic_now, rebuilding_shards};
use super::completeness::Required;
use super::copy::{Copying, NodeFiles, copy};
use super::coverage::MissingShards;
use super::interval::{Gap, Interval, NodeReport, Position};
use super::manifest::{Backup, StoredFile};
use super::nodes::{
    DiskFaults, FLUSH_TIMEOUT, Node, ReachableNodes, Rotation, name_nodes, reach, rotate,
};
use super::reply::Collected;
use super::session::{Leases, Session, release};
use super::{BackupError, Connector, Result, random_number};

/// How often the snapshots are taken if nodes keep failing or changing.
const ATTEMPTS_MAX: u32 = 10;
/// How long a backup that has begun waits for a node that it needs.
pub(super) const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The first pause, in milliseconds. It is enough within one data centre.
const PAUSE_MS_MIN: u32 = 5;
/// How often the cut is tried, each time with a longer pause.
const CUTS_MAX: u32 = 8;
/// Time for the cluster to catch up between two pauses.
const CUT_DELAY: Duration = Duration::from_millis(100);

/// The format of a backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// With journals, unless a node runs a release without them.
    Current,
    /// That of earlier releases.
    Legacy,
}

/// What is equal for all attempts of a backup.
#[derive(Clone, Copy)]
pub(super) struct SnapshotPlan<'a> {
    pub(super) cluster: &'a ClusterInfo,
    pub(super) name: &'a str,
    /// The files that the target contains, by object.
    pub(super) known: &'a BTreeMap<String, StoredFile>,
    pub(super) format: Format,
}

/// Why an attempt has failed.
enum SnapshotError {
    /// The cluster or a node that is needed is down. Nothing was flushed.
    NotBegun(BackupError),
    /// A node has failed or joined.
    Interrupted(BackupError),
    /// The target has failed, or the backup is refused.
    Final(BackupError),
}

/// Takes snapshots and copies the files that the target lacks. The caller releases the leases.
pub(super) async fn make(
    connector: &Connector,
    copying: &Copying<'_>,
    plan: SnapshotPlan<'_>,
    required: Required,
) -> Result<Backup> {
    let (mut attempts, mut interrupted) = (1, None::<Instant>);
    let mut faults = DiskFaults::find(connector, &[DiskFailed, DiskStalled]).await;
    loop {
        // A node that has interrupted the backup may be restarting, and is worth the wait.
        let is_waiting =
            faults.is_empty() && interrupted.is_some_and(|at| at.elapsed() < RESTART_TIMEOUT);
        let required = if is_waiting { Required::AllNamespaces } else { required };
        match attempt(connector, copying, plan, required, &faults).await {
            Ok(backup) => return Ok(backup),
            Err(SnapshotError::Interrupted(error)) if attempts < ATTEMPTS_MAX => {
                connector.session.notice(&format!("retrying the snapshots of the backup after attempt {attempts} of {ATTEMPTS_MAX}: {error}"));
                (attempts, interrupted) = (attempts + 1, Some(monotonic_now()));
                faults = DiskFaults::find(connector, &[DiskFailed, DiskStalled, DiskFull, Damaged])
                    .await;
            }
            // The backup may need those nodes, and then fails with their error.
            Err(SnapshotError::NotBegun(_)) if !faults.left_out.is_empty() => {
                faults.left_out.clear()
            }
            Err(SnapshotError::NotBegun(error)) if is_waiting => {
                let seconds = RESTART_TIMEOUT.as_secs();
                connector.session.notice(&format!(
                    "the backup is waiting up to {seconds} s for nodes to return: {error}"
                ));
            }
            Err(
                SnapshotError::NotBegun(error)
                | SnapshotError::Interrupted(error)
                | SnapshotError::Final(error),
            ) => {
                return Err(error);
            }
        }
        release(connector, Leases::Backups).await;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn attempt(
    connector: &Connector,
    copying: &Copying<'_>,
    plan: SnapshotPlan<'_>,
    required: Required,
    faults: &DiskFaults,
) -> std::result::Result<Backup, SnapshotError> {
    let SnapshotPlan { cluster, name, known, format } = plan;
    let session = &connector.session;
    let reached = session.waiting_for("all nodes to reply", reach(connector)).await;
    let mut reached = reached.map_err(SnapshotError::NotBegun)?;
    reached.leave_out(&faults.left_out);
    // A drive may have been replaced since the backup began.
    let status = ClusterInfo::fetch(connector).await;
    let cluster = status.as_ref().unwrap_or(cluster);
    let rebuilding =
        rebuilding(cluster, &reached.nodes).await.map_err(SnapshotError::Interrupted)?;
    let series = format!("{name}-{:x}", random_number().map_err(SnapshotError::Final)?);
    connector.session.lease(&series);
    let mut backup = Backup::new(name.to_owned());
    let files = if format == Format::Current && reached.outdated.is_empty() {
        let starting = start(&reached, faults, &series, required);
        let sequence = session.waiting_for("the nodes to open their journals", starting).await?;
        let recorded =
            record(session, &reached.nodes, &series, sequence, required, &mut backup).await;
        recorded.map_err(SnapshotError::Interrupted)?
    } else {
        legacy::describe(connector, &reached, &mut backup)
            .await
            .map_err(SnapshotError::NotBegun)?;
        legacy::snapshots(&reached.nodes, &series, &mut backup)
            .await
            .map_err(SnapshotError::Interrupted)?
    };
    let sources = Vec::from_iter(reached.nodes.iter().zip(files));
    backup.amnesia = amnesia(cluster, rebuilding, &sources);
    check_majorities(&backup).map_err(SnapshotError::Final)?;
    // A replica gives up its hole only after the loss is recorded, so a snapshot has the hole or this status has the loss.
    let later = ClusterInfo::fetch(connector).await.map_err(SnapshotError::Interrupted)?;
    let dir = format!("logs/{name}");
    let lost = copy(copying, known, (&series, &dir), sources, &mut backup).await;
    match lost.map_err(SnapshotError::Final)?.pop_first() {
        Some((_, error)) => Err(SnapshotError::Interrupted(error)),
        None => {
            backup.note_recorded_losses(&later.losses);
            Ok(backup)
        }
    }
}

/// Opens the first journal on all nodes, and checks that those nodes are enough. Returns the number
/// of the open journal.
async fn start(
    reached: &ReachableNodes,
    faults: &DiskFaults,
    series: &str,
    required: Required,
) -> std::result::Result<u64, SnapshotError> {
    let nodes = &reached.nodes;
    if nodes.is_empty() {
        let what = format!(
            "{} cannot be reached at the address that `annulus status` shows",
            name_nodes(&reached.unreachable)
        );
        return Err(SnapshotError::NotBegun(BackupError::Unreachable(what)));
    }
    let opened = rotate(nodes, series, 1, 0).await.replies.into_iter().collect::<Result<Vec<_>>>();
    opened.map_err(SnapshotError::Interrupted)?;
    if reached.unreachable.is_empty() && faults.is_empty() {
        return Ok(1);
    }
    let rotation = rotate(nodes, series, 2, 0).await;
    let collected = collect(nodes, series, &rotation, JournalStep::Collect { sequence: 1 }).await;
    let (interval, _) = collected.map_err(SnapshotError::Interrupted)?;
    check(required, &interval).map_err(SnapshotError::NotBegun)?;
    Ok(2)
}

/// Takes the snapshots and ends the journals. Returns the files of each node.
async fn record(
    session: &Session,
    nodes: &[Node],
    series: &str,
    open: u64,
    required: Required,
    backup: &mut Backup,
) -> Result<Vec<NodeFiles>> {
    let snapshots = nodes.iter().map(async |node| {
        let what = format!("node {} to flush its memory and take a snapshot", node.id);
        session
            .waiting_for(&what, node.step::<Value>(series, JournalStep::Snapshot, FLUSH_TIMEOUT))
            .await
    });
    try_join_all(snapshots).await?;
    let shards = nodes.iter().map(|node| node.client().welcome().map_or(2, |it| it.shard_count));
    let mut pause_ms = if shards.sum::<u32>() > 1 { PAUSE_MS_MIN } else { 0 };
    let mut sequence = open;
    let rotation = loop {
        let rotation = rotate(nodes, series, sequence + 1, pause_ms).await;
        rotation.replies.iter().try_for_each(|reply| reply.clone().map(drop))?;
        // A shard replies one pause after its cut, so all cuts lie within this time.
        let spread_ms = rotation.round_us.div_ceil(1000).saturating_sub(pause_ms.into());
        let is_atomic = pause_ms == 0 || spread_ms < u64::from(pause_ms);
        if is_atomic || sequence + 1 == open + u64::from(CUTS_MAX) {
            backup.spread_ms = (!is_atomic).then_some(spread_ms);
            break rotation;
        }
        let enough_ms = u32::try_from(spread_ms + spread_ms / 2).unwrap_or(u32::MAX);
        (pause_ms, sequence) = (enough_ms.max(2 * pause_ms).min(PAUSE_MS_MAX), sequence + 1);
        tokio::time::sleep(CUT_DELAY).await;
    };
    let finishing = collect(nodes, series, &rotation, JournalStep::Finish { sequence });
    let (interval, collected) =
        session.waiting_for("the nodes to list their files", finishing).await?;
    check(required, &interval)?;
    backup.moment = rotation.moment();
    backup.set_backup_interval(interval);
    Ok(collected.into_iter().map(NodeFiles::from).collect())
}

async fn collect(
    nodes: &[Node],
    series: &str,
    rotation: &Rotation,
    step: JournalStep,
) -> Result<(Interval, Vec<Collected>)> {
    let replies = rotation.collect(nodes, series, step).await.into_iter();
    let (reports, collected): (Vec<NodeReport>, _) = replies.collect::<Result<_>>()?;
    let position = Position { series: series.to_owned(), sequence: 1 };
    Ok((Interval::new(position, &reports, rotation.round_us), collected))
}

fn check(required: Required, interval: &Interval) -> Result<()> {
    let Err(gap) = required.check(interval) else { return Ok(()) };
    if !gap.nodes.iter().any(|node| interval.nodes.contains(node)) {
        return Err(missing_error(&gap));
    }
    Err(BackupError::Failed(format!(
        "cannot back up: some writes to the namespace `{}` may exist only on failed, full or unreachable drives of {}. \
         Start those nodes, free space on their drives, or replace the failed ones",
        gap.namespace,
        name_nodes(&gap.nodes)
    )))
}

/// The shards that are being rebuilt. A node that is missing from the cluster's status reports on itself.
async fn rebuilding(cluster: &ClusterInfo, nodes: &[Node]) -> Result<MissingShards> {
    let mut all = vec![cluster.rebuilding.clone()];
    for node in nodes.iter().filter(|it| !cluster.directories.created_us.contains_key(&it.id)) {
        all.push(rebuilding_shards(&node.call(&Command::Status, STATUS_TIMEOUT).await?));
    }
    Ok(MissingShards::union(&all))
}

/// The shards that may replace a lost drive, and lack its writes. `cluster` precedes their snapshots.
fn amnesia(
    cluster: &ClusterInfo,
    rebuilding: MissingShards,
    sources: &[(&Node, NodeFiles)],
) -> MissingShards {
    let mut amnesia = rebuilding;
    for (node, files) in sources {
        let oldest = files.created_us().min().unwrap_or(0);
        // Whether a new drive is still being rebuilt is known only from a status that is younger than the drive.
        let is_reported = |created_us| {
            cluster.directories.created_us.contains_key(&node.id) && created_us < cluster.wall_us
        };
        if files.created_us().any(|it| it > oldest && !is_reported(it)) {
            amnesia.insert_node(node.id);
        }
    }
    amnesia
}

/// A backup of linearizable keys that may have reverted would displace the backups from which they can be restored.
fn check_majorities(backup: &Backup) -> Result<()> {
    let Some(interval) = &backup.interval else { return Ok(()) };
    let mut namespaces = interval.complete_namespaces();
    namespaces.retain(|it| it.settings.mode == Some(Mode::Linearizable));
    interval.check_without(&interval.nodes, &backup.amnesia, &namespaces).map_err(|gap| {
        BackupError::Failed(format!(
            "cannot back up: {} lost a disk or did not reply, so writes to the linearizable namespace `{}` may be \
             missing. An earlier backup or the archive may contain them. Start those nodes, and wait until they have \
             caught up. If they have lost a majority, `annulus recover` shows what is at risk",
            name_nodes(&gap.nodes),
            gap.namespace
        ))
    })
}

/// The error of a backup that lacks too many nodes.
pub(super) fn missing_error(gap: &Gap) -> BackupError {
    BackupError::Failed(format!(
        "cannot back up: {} cannot be reached, and may have the only copy of writes to the namespace `{}`. \
         Start the node, or, if a majority of the nodes is up, remove it with `annulus replace`",
        name_nodes(&gap.nodes),
        gap.namespace
    ))
}

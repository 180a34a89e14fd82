//! Makes a backup: a snapshot on every node that ends at the same moment, then a copy of what the target lacks.
//!
//! Invariant: the snapshots are removed whatever happens, and a backup is stored in the list last. What an attempt has
//! copied is not copied again by the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_node::commands::{Command, RepairQuery};
use annulus_node::internal::Feature;
use futures_util::future::{LocalBoxFuture, join_all};
use indicatif::ProgressBar;
use serde_json::Value;

use super::catalog::{Catalog, Listing, Summary};
use super::cluster::{ClusterInfo, short_id};
use super::completeness::Required;
use super::copy::Copying;
use super::coverage::MissingShards;
use super::lock::Lock;
use super::manifest::{self, BACKUPS, Backup, PARTIAL, StoredFile};
use super::nodes::{REPLY_TIMEOUT, name_nodes, reach};
use super::reuse::{Reuse, SCRUB_BYTES_MIN};
use super::session::{Leases, release};
use super::snapshots::{Format, RESTART_TIMEOUT, SnapshotPlan, make};
use super::survey::survey;
use super::target::Target;
use super::{BackupError, Connector, Result, archive, loss, marker, retention};

/// What is wanted.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct BackupOptions {
    /// How long backups are kept; `None`: for ever.
    pub keep: Option<Duration>,
    /// Most bytes a second that are read from all nodes; `None`: a limit for each node that grows with
    /// its number of shards.
    pub rate: Option<u64>,
    /// Whether users and their permissions are included.
    pub users: bool,
    pub(super) required: Required,
    /// Whether this process has found its marker in the target before, so that an empty target has disappeared.
    pub(super) was_owned: bool,
}

/// What was done.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BackupSummary {
    pub backup: Backup,
    /// Bytes sent to the target, which did not have them.
    pub copied: u64,
    /// The part of `copied` that the nodes have uploaded themselves.
    pub copied_by_nodes: u64,
    /// What was wrong with each table that was damaged in the target, and was copied again.
    pub repaired: Vec<String>,
    /// Old backups that were removed.
    pub removed: usize,
    /// Why retention is incomplete: [`BackupError::Negative`] if it has skipped files, another error if it has failed. The
    /// backup is valid either way.
    pub retention_error: Option<BackupError>,
}

/// Makes a backup and removes those that are too old. The caller must report [`Backup::incomplete_error`] and
/// [`Backup::damage_error`].
pub fn create<'a>(
    connector: &'a Connector,
    target: &'a Target,
    options: &'a BackupOptions,
    bar: &'a ProgressBar,
) -> LocalBoxFuture<'a, Result<BackupSummary>> {
    Box::pin(back_up(connector, target, options, bar))
}

async fn back_up(
    connector: &Connector,
    target: &Target,
    options: &BackupOptions,
    bar: &ProgressBar,
) -> Result<BackupSummary> {
    let (cluster, catalog) = (ClusterInfo::fetch_for_backup(connector).await?, Catalog::default());
    catalog.was_owned.set(options.was_owned);
    let session = &connector.session;
    session.waiting_for(&target.to_string(), marker::claim(target, &cluster, &catalog)).await?;
    let lock = session
        .waiting_for("the target's lock, which another backup has left", Lock::try_take(target));
    let lock =
        session.unless_stopped(lock).await.inspect_err(|_| session.was_locked_out.set(true))?;
    let lock = lock.inspect_err(|_| session.was_target_busy.set(true))?;
    let summary = lock.hold(async {
        // The target may have been transferred while this process waited for the lock.
        let marker = marker::claim(target, &cluster, &catalog).await?;
        let listing = catalog.read(target).await?;
        let begun_us = cluster.now_us();
        let name = unused_name(&listing, begun_us);
        let partial = resume(target, &cluster.id).await?;
        let mut known = known_tables(target, &listing, &cluster.id, &partial).await?;
        let dir = format!("tables/{}", short_id(&cluster.id));
        let reuse = Reuse::prepare(target, &dir, &mut known, SCRUB_BYTES_MIN).await?;
        let users =
            if options.users { Some(super::users::export(connector, target).await?) } else { None };
        let mut copying = Copying::new(connector, target, bar, options.rate, RESTART_TIMEOUT);
        (copying.reuse, copying.lock) = (Some(&reuse), Some(lock.number()));
        // Only those that still exist count as copied.
        copying
            .tables
            .replace(partial.into_iter().filter(|it| known.contains_key(&it.object)).collect());
        let format = choose_format(target, &cluster).await?;
        let required = match cluster.level < Feature::IncompleteBackups.level() {
            true => Required::AllNamespaces,
            false => options.required,
        };
        let plan = SnapshotPlan { cluster: &cluster, name: &name, known: &known, format };
        let making = make(connector, &copying, plan, required);
        let summary = connector.session.unless_stopped(making).await;
        release(connector, Leases::Backups).await;
        let (mut backup, copied) = (summary?, copying.sent.get());
        if backup.cluster != cluster.id {
            let what = "the addresses belong to different clusters; specify nodes of one cluster";
            return Err(BackupError::Usage(what.to_owned()));
        }
        let own = Vec::from_iter(
            listing.of_cluster(&cluster.id).filter(|it| it.begun_us >= marker.since_us),
        );
        let last_complete = own.iter().rposition(|it| it.is_complete()).unwrap_or(0);
        check_lost_disks(&backup, &own[last_complete..])?;
        record_damage(connector, target, &cluster, &mut backup).await?;
        backup.losses = loss::find(target, &backup, &own).await?;
        for loss in &backup.losses {
            session.notice(&format!(
                "warning: {}, which is kept until you delete it",
                loss.describe()
            ));
        }
        backup.sequence =
            Some(listing.backups.last().map_or(0, |last| last.sequence).saturating_add(1));
        backup.begun_us = Some(begun_us);
        backup.transferred_us = marker.author().transferred_us;
        backup.is_standalone = cluster.directories.is_standalone;
        (backup.users_epoch, backup.users) = (users.as_ref().and(cluster.schema_epoch), users);
        lock.check().await?;
        backup.store(target, BACKUPS).await?;
        let removal = async {
            target.delete(PARTIAL).await?;
            let listing = catalog.read(target).await?;
            let removal = retention::apply(target, &listing, &backup, options.keep).await?;
            if let Err(error) = reuse.store(&backup).await {
                tracing::warn!(%error, "cannot record which tables were checked");
            }
            if let Err(error) = listing.store_cache(target).await {
                tracing::warn!(%error, "cannot cache the list of backups");
            }
            Ok::<_, BackupError>(removal)
        };
        let incomplete =
            |why| format!("the backup {name} is stored, but not all old files were deleted: {why}");
        let (removed, retention_error) = match removal.await {
            Ok(removal) => {
                (removal.backups, removal.warning.map(incomplete).map(BackupError::Negative))
            }
            Err(error) => (0, Some(BackupError::Failed(incomplete(error.to_string())))),
        };
        let repaired = copying.repaired.take();
        for damage in &repaired {
            tracing::warn!(damage, "copied a damaged table to the backup target again");
        }
        let copied_by_nodes = copying.sent_by_nodes.get();
        Ok(BackupSummary { backup, copied, copied_by_nodes, repaired, removed, retention_error })
    });
    let summary = summary.await;
    // The lock may have been lost in the middle of the work.
    release(connector, Leases::Backups).await;
    target.wait_for_aborts().await;
    summary
}

/// Finds the holes of a new backup, and records whether it is exact. A node that reports no damage has not found its holes
/// yet, and is scrubbed.
async fn record_damage(
    connector: &Connector,
    target: &Target,
    cluster: &ClusterInfo,
    backup: &mut Backup,
) -> Result<()> {
    let surveyed = survey(target, backup);
    let surveyed = connector.session.unless_stopped(surveyed).await?;
    surveyed.record_in(backup);
    for (node, finding) in &surveyed.findings {
        connector.session.notice(&format!("warning: node {node} has damaged data: {finding}"));
    }
    let unaware = &backup.damaged_nodes - &cluster.damaged;
    if !unaware.is_empty()
        && let Err(error) = scrub(connector, &unaware).await
    {
        tracing::warn!(%error, "cannot start a scrub of the nodes with damaged data");
    }
    Ok(())
}

async fn scrub(connector: &Connector, nodes: &BTreeSet<u32>) -> Result<()> {
    let command = &Command::Repair(RepairQuery { namespace: None, scrub: true });
    let reached = reach(connector).await?;
    let wanted = reached.nodes.iter().filter(|node| nodes.contains(&node.id));
    let replies = join_all(wanted.map(|node| node.call::<Value>(command, REPLY_TIMEOUT))).await;
    replies.into_iter().try_for_each(|reply| reply.map(drop))
}

/// A node that has lost its disk since one of the `earlier` backups, or is still rebuilding, cannot stand in for a
/// missing node: only that one may have the writes. The backup is refused until that node is back.
fn check_lost_disks(backup: &Backup, earlier: &[&Summary]) -> Result<()> {
    let Some(interval) = backup.interval.as_ref().filter(|_| !backup.missing_nodes.is_empty())
    else {
        return Ok(());
    };
    let oldest = backup.created_us();
    let mut rebuilt = backup.amnesia.clone();
    for (node, oldest) in oldest {
        let mut before = earlier.iter().filter_map(|it| it.directories.created_us.get(&node));
        if before.any(|it| *it != oldest) {
            rebuilt.insert_node(node);
        }
    }
    let missing = MissingShards::union([&rebuilt, &interval.missing_shards]);
    interval.check_without(&interval.nodes, &missing, &interval.complete_namespaces()).map_err(|gap| {
        BackupError::Failed(format!(
            "cannot back up: some data of {} is unavailable, and {} lost a disk, so writes to the \
             namespace `{}` may be missing. Start the missing nodes, or replace their failed drives",
            name_nodes(&backup.missing_nodes),
            name_nodes(&Vec::from_iter(rebuilt.nodes())),
            gap.namespace
        ))
    })
}

/// The name for a backup that begins at this time, or the first later one that is free.
fn unused_name(listing: &Listing, begun_us: u64) -> String {
    let mut time =
        SystemTime::UNIX_EPOCH + Duration::from_micros(EPOCH_UNIX_MICROS.saturating_add(begun_us));
    loop {
        let name = humantime::format_rfc3339_seconds(time).to_string().replace(':', "-");
        let intact = listing.backups.iter().map(|backup| &backup.entry);
        if intact.chain(listing.damaged.iter().map(|it| &it.0)).all(|entry| entry.name != name) {
            return name;
        }
        time += Duration::from_secs(1);
    }
}

/// The tables that an interrupted attempt of this cluster has copied.
async fn resume(target: &Target, cluster: &str) -> Result<Vec<StoredFile>> {
    let mut partial: Vec<StoredFile> = target.get_hint(PARTIAL).await?;
    partial.retain(|file| file.object.starts_with(&format!("tables/{}/", short_id(cluster))));
    if !partial.is_empty() {
        // Earlier releases listed them nowhere else.
        let objects = partial.iter().map(|file| file.object.clone()).collect();
        retention::announce(target, cluster, objects).await?;
    }
    Ok(partial)
}

/// The tables of this cluster that earlier backups and attempts have copied, by object.
async fn known_tables(
    target: &Target,
    listing: &Listing,
    cluster: &str,
    partial: &[StoredFile],
) -> Result<BTreeMap<String, StoredFile>> {
    let mut known = BTreeMap::new();
    // Tables that the newest backup lacks have been compacted away, except on the nodes that it missed.
    let mut missing_nodes: Option<Vec<u32>> = None;
    for summary in listing.of_cluster(cluster).rev() {
        let has_node = |node: &u32| summary.directories.created_us.contains_key(node);
        if missing_nodes.as_ref().is_some_and(|nodes| !nodes.iter().any(has_node)) {
            continue;
        }
        let Some(backup) = manifest::load_intact(target, &summary.entry).await? else { continue };
        let shards = backup.shards.into_iter();
        let shards =
            shards.filter(|it| missing_nodes.as_ref().is_none_or(|nodes| nodes.contains(&it.node)));
        known.extend(shards.flat_map(|it| it.files).map(|file| (file.object.clone(), file)));
        missing_nodes
            .get_or_insert(backup.missing_nodes)
            .retain(|node| !has_node(node) || summary.missing_nodes.contains(node));
    }
    known.extend(partial.iter().map(|file| (file.object.clone(), file.clone())));
    Ok(known)
}

/// Until an upgrade is finalized, the cluster may return to a release that reads only the earlier format.
/// An archive can continue only the current format, so one that already exists takes precedence.
async fn choose_format(target: &Target, cluster: &ClusterInfo) -> Result<Format> {
    let may_roll_back = cluster.level < Feature::BackupJournals.level();
    let is_legacy = may_roll_back && !archive::exists(target, cluster).await?;
    Ok(if is_legacy { Format::Legacy } else { Format::Current })
}

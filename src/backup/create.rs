//! Makes a backup: a snapshot on every node that ends at the same moment, then a copy of what the target lacks.
//!
//! Invariant: the snapshots are removed whatever happens, and a backup is stored in the list last. What an attempt has
//! copied is not copied again by the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use indicatif::ProgressBar;

use super::catalog::{Catalog, Listing};
use super::cluster::{ClusterInfo, short_id};
use super::copy::{Copying, PARTIAL, copy};
use super::lock::Lock;
use super::manifest::{self, BACKUPS, Backup, StoredFile};
use super::nodes::{Node, begin, connect, drop_all, end};
use super::target::Target;
use super::{Connector, Result, Trouble, marker, retention};
use crate::commands::BackupEnded;

/// Attempts to get snapshots between two changes of the partitions' places.
const ATTEMPTS: u32 = 10;

/// What is wanted.
#[derive(Clone, Debug)]
pub(crate) struct Wish {
    /// How long backups are kept; `None`: for ever.
    pub(crate) keep: Option<Duration>,
    /// Most bytes a second that are read from all nodes; `None`: a moderate part of what they can do.
    pub(crate) rate: Option<u64>,
    /// Whether users and their permissions are included.
    pub(crate) users: bool,
}

/// What was done.
#[derive(Clone, Debug)]
pub(crate) struct Made {
    pub(crate) backup: Backup,
    /// Bytes sent to the target, which did not have them.
    pub(crate) copied: u64,
    /// Old backups that were removed.
    pub(crate) removed: usize,
    /// Why retention is incomplete: [`Trouble::Negative`] if it has skipped files, another error if it has failed. The
    /// backup is valid either way.
    pub(crate) retention_error: Option<Trouble>,
}

/// Makes a backup and removes those that are too old.
pub(crate) async fn create(
    connector: &Connector,
    target: &Target,
    wish: &Wish,
    bar: &ProgressBar,
) -> Result<Made> {
    let (cluster, catalog) = (ClusterInfo::fetch(connector).await?, Catalog::default());
    marker::claim(target, &cluster.id, &catalog).await?;
    let lock = Lock::take(target).await?;
    let (mut name, mut nodes) = (String::new(), Vec::new());
    let made = lock.hold(async {
        // The target may have been transferred while this process waited for the lock.
        marker::claim(target, &cluster.id, &catalog).await?;
        let listing = catalog.read(target).await?;
        listing.check_readable()?;
        let begun_us = cluster.now_us();
        name = unused_name(&listing, begun_us);
        let partial = resume(target, &cluster.id).await?;
        let known = known_tables(target, &listing, &cluster.id, &partial).await?;
        let users =
            if wish.users { Some(super::users::export(connector, target).await?) } else { None };
        let copying = Copying::new(target, &name, "logs", bar, wish.rate, partial);
        let (mut backup, copied) = make(connector, &copying, &name, &known, &mut nodes).await?;
        if backup.cluster != cluster.id {
            let what =
                "the addresses lead to nodes of different clusters; name the nodes of one cluster";
            return Err(Trouble::Usage(what.to_owned()));
        }
        backup.sequence =
            Some(listing.backups.last().map_or(0, |last| last.sequence).saturating_add(1));
        backup.begun_us = Some(begun_us);
        backup.users = users;
        lock.check().await?;
        backup.store(target, BACKUPS).await?;
        let removal = async {
            target.delete(PARTIAL).await?;
            retention::apply(target, &catalog.read(target).await?, &backup, wish.keep).await
        };
        let incomplete = |why| {
            format!("the backup {name} is complete, but not all old files were deleted: {why}")
        };
        let (removed, retention_error) = match removal.await {
            Ok(removal) => {
                (removal.backups, removal.warning.map(incomplete).map(Trouble::Negative))
            }
            Err(error) => (0, Some(Trouble::Failed(incomplete(error.to_string())))),
        };
        Ok(Made { backup, copied, removed, retention_error })
    });
    let made = made.await;
    drop_all(&nodes, &name).await;
    target.wait_for_aborts().await;
    made
}

/// The name for a backup that begins at this time, or the first later one that is free.
fn unused_name(listing: &Listing, begun_us: u64) -> String {
    let mut time =
        SystemTime::UNIX_EPOCH + Duration::from_micros(EPOCH_UNIX_MICROS.saturating_add(begun_us));
    loop {
        let name = humantime::format_rfc3339_seconds(time).to_string().replace(':', "-");
        if listing.backups.iter().all(|backup| backup.entry.name != name) {
            return name;
        }
        time += Duration::from_secs(1);
    }
}

/// The tables that an interrupted attempt of this cluster has copied.
async fn resume(target: &Target, cluster: &str) -> Result<Vec<StoredFile>> {
    let partial = target.get(PARTIAL).await?.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let mut partial: Vec<StoredFile> = partial.unwrap_or_default();
    partial.retain(|file| file.object.starts_with(&format!("tables/{}/", short_id(cluster))));
    if !partial.is_empty() {
        // Earlier releases listed them nowhere else.
        let objects = partial.iter().map(|file| file.object.clone()).collect();
        retention::announce(target, cluster, objects).await?;
    }
    Ok(partial)
}

/// The tables of this cluster that need not be copied again, by object.
async fn known_tables(
    target: &Target,
    listing: &Listing,
    cluster: &str,
    partial: &[StoredFile],
) -> Result<BTreeMap<String, StoredFile>> {
    // An operator may have deleted a damaged table to have it copied again.
    let present = target.list(&format!("tables/{}", short_id(cluster))).await?;
    let present: BTreeSet<String> = present.into_iter().map(|found| found.path).collect();
    let mut known = BTreeMap::new();
    let mut add = |file: &StoredFile| {
        if present.contains(&file.object) {
            known.insert(file.object.clone(), file.clone());
        }
    };
    for backup in listing.of_cluster(cluster) {
        manifest::load(target, &backup.entry).await?.files().for_each(&mut add);
    }
    partial.iter().for_each(add);
    Ok(known)
}

#[expect(clippy::disallowed_methods, reason = "tails are named by the real clock")]
pub(super) fn now() -> SystemTime {
    SystemTime::now()
}

async fn make(
    connector: &Connector,
    copying: &Copying<'_>,
    name: &str,
    known: &BTreeMap<String, StoredFile>,
    nodes: &mut Vec<Node>,
) -> Result<(Backup, u64)> {
    let mut backup = Backup::new(name.to_owned());
    let mut last = None;
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            drop_all(nodes, name).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        *nodes = connect(connector, &mut backup).await?;
        match snapshots(nodes, name).await {
            Ok(Some((moment, ended))) => {
                backup.moment = moment;
                let copied = copy(copying, known, nodes, &mut backup, ended).await?;
                return Ok((backup, copied));
            }
            Ok(None) => last = None,
            // A node may have gone away: the others can do without it.
            Err(trouble) => last = Some(trouble),
        }
    }
    Err(last.unwrap_or_else(|| {
        let what = "partitions or namespaces kept changing: try again when `annulus status` shows that nothing moves";
        Trouble::Failed(what.to_owned())
    }))
}

/// Snapshots of all nodes that end at one moment; `None` if partitions may have moved between them.
async fn snapshots(nodes: &[Node], name: &str) -> Result<Option<(u64, Vec<BackupEnded>)>> {
    let moment = begin(nodes, name, true).await?;
    let ended = end(nodes, name, moment).await.into_iter().collect::<Result<Vec<_>>>()?;
    let generations: BTreeSet<u64> = ended.iter().flat_map(|it| it.generations).collect();
    Ok((generations.len() == 1).then_some((moment, ended)))
}

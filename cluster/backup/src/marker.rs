//! The marker of a target: the object `ANNULUS-CLUSTER`, which names the only cluster that may write backups there.
//!
//! Invariant: the marker is created only if it does not exist, so one of several competing clusters wins. Only
//! [`transfer`] replaces it. Commands that read a target ignore it.

use std::collections::BTreeSet;

use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};

use super::catalog::{Catalog, Listing};
use super::cluster::{ClusterInfo, Directories, short_id};
use super::lock::{self, Lock};
use super::manifest::{self, ARCHIVE, Author, Backup, PARTIAL, StoredFile};
use super::target::Target;
use super::{BackupError, Connector, Result};

const PATH: &str = "ANNULUS-CLUSTER";
const VERSION: u32 = 1;
/// Archive documents that are searched for a cluster's ID, in a target without a marker and without backups.
const ARCHIVE_DOCUMENTS_MAX: usize = 32;

#[derive(Serialize, Deserialize)]
pub(super) struct Marker {
    version: u32,
    /// In hex.
    pub(super) cluster: String,
    /// Backups of this ID that were begun earlier belong to a lost cluster. In microseconds since 2024.
    #[serde(default)]
    pub(super) since_us: u64,
    /// Identifies the owner until its first backup. Earlier releases do not store it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    recipient: Option<Recipient>,
}

/// The nodes of a cluster when the target was transferred to it.
#[derive(Serialize, Deserialize)]
struct Recipient {
    directories: Directories,
    missing_nodes: Vec<u32>,
    /// In microseconds since 2024.
    at_us: u64,
}

impl Marker {
    fn new(cluster: &ClusterInfo, since_us: u64) -> Marker {
        let recipient = Some(Recipient {
            directories: cluster.directories.clone(),
            missing_nodes: cluster.missing_nodes.clone(),
            at_us: cluster.now_us(),
        });
        Marker { version: VERSION, cluster: cluster.id.clone(), since_us, recipient }
    }

    /// For a cluster that continues its own backups. They show whether it once replaced another with the same ID.
    /// `listing` must not come from the cache, from which earlier releases drop that time.
    fn continuing(cluster: &ClusterInfo, listing: &Listing) -> Marker {
        let transfers_us = listing.of_cluster(&cluster.id).filter_map(|it| it.transferred_us);
        Marker::new(cluster, transfers_us.max().unwrap_or(0))
    }

    /// The owner's documents record when it replaced a cluster with the same ID, unless an earlier release made that
    /// transfer: the owner may then have stored documents without this time.
    pub(super) fn author(&self) -> Author {
        let transferred_us = Some(self.since_us).filter(|it| *it > 0 && self.recipient.is_some());
        Author { cluster: self.cluster.clone(), transferred_us }
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("text and numbers")
    }
}

/// The result of [`transfer`].
#[non_exhaustive]
pub struct Transfer {
    pub cluster: String,
    /// The cluster that the marker named before.
    pub previous: Option<String>,
}

/// Checks that the cluster may write to the target, without changing it. Returns the marker, if it has one.
///
/// # Errors
/// [`BackupError::Usage`] with advice, if the target belongs to another cluster or program.
pub(super) async fn check(
    target: &Target,
    cluster: &ClusterInfo,
    catalog: &Catalog,
) -> Result<Option<Marker>> {
    let marker = check_id(target, &cluster.id, catalog).await?;
    let is_rebuilt = is_rebuilt(marker.as_ref(), cluster, &catalog.read(target).await?);
    catalog.report_ownership.iter().for_each(|report| report(!is_rebuilt));
    if is_rebuilt {
        let reason = match cluster.directories.is_standalone {
            true => "this node is a copy that was opened with --standalone, and may lack data",
            false => {
                "no running node has the data directory that it had at the last backup or transfer. If other \
                 nodes are down or slow, try again when they reply. If this cluster has lost its data, restore it first"
            }
        };
        return Err(BackupError::Usage(format!(
            "cannot write to {target}: it belongs to another cluster with the same ID ({}); {reason}. To take over \
             the target, run `{}`; otherwise choose another target",
            short_id(&cluster.id),
            transfer_command(target)
        )));
    }
    Ok(marker)
}

/// Whether another cluster with the same ID has made the newest backup, or has received the target since.
fn is_rebuilt(marker: Option<&Marker>, cluster: &ClusterInfo, listing: &Listing) -> bool {
    let marker = marker.filter(|it| it.cluster == cluster.id);
    let since_us = marker.map_or(0, |it| it.since_us);
    let recipient =
        marker.and_then(|it| it.recipient.as_ref()).filter(|_| !listing.backups.is_empty());
    let newest = listing.of_cluster(&cluster.id).next_back().filter(|it| it.begun_us >= since_us);
    let (earlier, missing_nodes, at_us) = match (newest, recipient) {
        (Some(it), _) => (&it.directories, &it.missing_nodes, it.begun_us),
        (None, Some(it)) => (&it.directories, &it.missing_nodes, it.at_us),
        (None, None) => return false,
    };
    let own = listing.of_cluster(&cluster.id).filter(|it| it.begun_us >= since_us);
    let known = own.fold(None, |known, it| Some(it.directories_after(known.as_ref())));
    let now = &cluster.directories;
    // A minority may be the remainder of a lost cluster.
    let was_absent = cluster.has_majority
        && (now.were_absent_from(earlier, missing_nodes, at_us)
            || known.is_some_and(|it| !now.is_other_cluster(&it)));
    let former = listing.of_cluster(&cluster.id).filter(|it| it.begun_us < since_us);
    (now.is_other_cluster(earlier) && !was_absent)
        || now.only_seem_to_have_joined(earlier, missing_nodes, former.map(|it| &it.directories))
}

/// When the backup's cluster replaced another with the same ID, in microseconds since 2024. If the backup does not
/// record that, it is the time of the last such transfer, or 0.
pub(super) async fn owned_since(target: &Target, backup: &Backup) -> Result<u64> {
    match backup.transferred_us {
        Some(transferred_us) => Ok(transferred_us),
        None => Ok(target.get_hint::<Option<Marker>>(PATH).await?.map_or(0, |it| it.since_us)),
    }
}

/// Whether the target was transferred to another cluster after this backup.
pub(super) async fn is_of_former_owner(target: &Target, backup: &Backup) -> bool {
    let marker = read(target).await.ok().flatten();
    marker.is_some_and(|it| it.cluster != backup.cluster || it.since_us > backup.begun_us())
}

async fn check_id(target: &Target, cluster: &str, catalog: &Catalog) -> Result<Option<Marker>> {
    refuse_data_directory(target)?;
    let marker = match read(target).await? {
        Some(marker) => marker,
        // A new history on an unmounted volume would be hidden when the volume returns.
        None if catalog.was_owned.get() && catalog.read(target).await?.backups.is_empty() => {
            return Err(BackupError::Usage(format!(
                "cannot write to {target}: its contents have disappeared. Mount it or move it back. If it was emptied on \
                 purpose, start a new history with `annulus backup {}`",
                target_arguments(target)
            )));
        }
        None => {
            let writers = earlier_writers(target, catalog).await;
            // Another process may have claimed the target meanwhile, and written what was found there.
            match read(target).await? {
                Some(marker) => marker,
                None => {
                    let writers = writers?;
                    return match writers.first().filter(|_| !writers.contains(cluster)) {
                        None => Ok(None),
                        Some(other) => Err(of_another_cluster(target, other, cluster)),
                    };
                }
            }
        }
    };
    let is_own = marker.cluster == cluster;
    catalog.was_owned.set(is_own);
    if is_own {
        Ok(Some(marker))
    } else {
        Err(of_another_cluster(target, &marker.cluster, cluster))
    }
}

/// The same check, which also creates the marker of a new target or of one that an earlier release wrote.
pub(super) async fn claim(
    target: &Target,
    cluster: &ClusterInfo,
    catalog: &Catalog,
) -> Result<Marker> {
    if let Some(marker) = check(target, cluster, catalog).await? {
        return Ok(marker);
    }
    let marker = Marker::continuing(cluster, &Catalog::read_checked(target).await?);
    if target.put_new(PATH, marker.encode()).await? {
        catalog.was_owned.set(true);
        return make_private(target, &cluster.id, catalog).await.map(|()| marker);
    }
    check(target, cluster, catalog).await?.ok_or_else(|| {
        BackupError::Failed(format!("cannot create {target}/{PATH}: it exists, but cannot be read"))
    })
}

/// Gives the target to the cluster that `connector` reaches. No backup is changed.
pub fn transfer<'a>(
    connector: &'a Connector,
    target: &'a Target,
) -> LocalBoxFuture<'a, Result<Transfer>> {
    Box::pin(async move {
        let (info, catalog) = (ClusterInfo::fetch(connector).await?, Catalog::default());
        refuse_data_directory(target)?;
        let (previous, marker) = plan_transfer(target, &info, &catalog).await?;
        if marker.is_some() {
            // The previous owner may complete a backup until the lock is taken.
            let replace = async {
                let (_, marker) = plan_transfer(target, &info, &catalog).await?;
                let Some(marker) = marker else { return Ok(()) };
                target.put(PATH, marker.encode()).await
            };
            Lock::take(target).await?.hold(replace).await?;
        }
        Ok(Transfer { cluster: info.id, previous })
    })
}

/// The cluster that the marker names, and the marker that gives the target to `cluster`, unless that is its owner.
async fn plan_transfer(
    target: &Target,
    cluster: &ClusterInfo,
    catalog: &Catalog,
) -> Result<(Option<String>, Option<Marker>)> {
    let listing = Catalog::read_checked(target).await?;
    let old = match read(target).await {
        Ok(None) => earlier_writers(target, catalog).await.map(|_| None)?,
        // A readable backup shows that the key is right and the marker is damaged.
        Err(BackupError::Negative(_)) if !listing.backups.is_empty() => None,
        old => old?,
    };
    let new = if is_rebuilt(old.as_ref(), cluster, &listing) {
        let times_us = listing.of_cluster(&cluster.id).map(|it| it.begun_us);
        let last_us = times_us.chain(old.as_ref().map(|it| it.since_us)).max().unwrap_or(0);
        Some(Marker::new(cluster, cluster.now_us().max(last_us.saturating_add(1))))
    } else {
        let is_owner = old.as_ref().is_some_and(|it| it.cluster == cluster.id);
        (!is_owner).then(|| Marker::continuing(cluster, &listing))
    };
    Ok((old.map(|it| it.cluster), new))
}

/// The target's marker. One that cannot be used is an error.
pub(super) async fn read(target: &Target) -> Result<Option<Marker>> {
    let Some(bytes) = target.get(PATH).await? else { return Ok(None) };
    match serde_json::from_slice::<Marker>(&bytes) {
        Ok(marker) if marker.version <= VERSION => Ok(Some(marker)),
        Ok(_) => Err(BackupError::Usage(format!(
            "cannot write to {target}: a newer release of Annulus uses this target; use that release"
        ))),
        Err(_) => Err(BackupError::Negative(format!(
            "cannot write to {target}: its file {PATH} is damaged or belongs to another program. If the target contains \
             backups, `{}` replaces the file; otherwise choose an empty directory or prefix",
            transfer_command(target)
        ))),
    }
}

/// The clusters that have written to a target without a marker; none if it is empty or they are unknown.
///
/// # Errors
/// The target contains only files of other programs, or is a new one inside a data directory.
async fn earlier_writers(target: &Target, catalog: &Catalog) -> Result<BTreeSet<String>> {
    let listing = catalog.read(target).await?;
    if !listing.backups.is_empty() {
        return Ok(listing.backups.into_iter().map(|backup| backup.cluster).collect());
    }
    listing.check_readable()?;
    // The first backup was never completed.
    let mut was_used = false;
    for entry in manifest::list(target, ARCHIVE).await?.iter().rev().take(ARCHIVE_DOCUMENTS_MAX) {
        match manifest::load(target, entry).await {
            Ok(document) if document.cluster.is_empty() => was_used = true,
            Ok(document) => return Ok(BTreeSet::from([document.cluster])),
            Err(BackupError::Negative(_)) => {}
            Err(error) => return Err(error),
        }
    }
    let mut names = target.root_names().await?;
    if names.iter().any(|name| name == PARTIAL) {
        let partial = target.get(PARTIAL).await?.unwrap_or_default();
        was_used |= serde_json::from_slice::<Vec<StoredFile>>(&partial).is_ok();
    }
    if was_used {
        return Ok(BTreeSet::new());
    }
    let has_lock = names.iter().any(|name| name == lock::PATH) && lock::is_valid(target).await?;
    names.retain(|name| match name.split_once('#') {
        Some((staged, _)) => ![PATH, lock::PATH].contains(&staged),
        None => !(has_lock && name == lock::PATH),
    });
    if let Some(name) = names.iter().min() {
        return Err(BackupError::Usage(format!(
            "cannot use {target} for backups: it is not empty and is not a backup target (it contains `{}`). Choose an \
             empty or new location, such as {}/annulus",
            name.escape_debug(),
            target.to_string().trim_end_matches('/')
        )));
    }
    match target.directory().and_then(|directory| directory.enclosing_data_directory()) {
        None => Ok(BTreeSet::new()),
        Some(data) => Err(BackupError::Usage(format!(
            "cannot use {target} for backups: it is inside the data directory {}. Choose a directory on another disk, or a \
             bucket",
            data.display()
        ))),
    }
}

fn refuse_data_directory(target: &Target) -> Result<()> {
    match target.directory().is_some_and(|directory| directory.is_data_directory()) {
        false => Ok(()),
        true => Err(BackupError::Usage(format!(
            "cannot use {target} for backups: it is the data directory of a node. Choose an empty directory on another \
             disk, or a bucket"
        ))),
    }
}

/// Earlier releases created files that all users can read, and new backups share their tables.
async fn make_private(target: &Target, cluster: &str, catalog: &Catalog) -> Result<()> {
    let listing = catalog.read(target).await?;
    let logs = listing.of_cluster(cluster).map(|backup| format!("logs/{}", backup.entry.name));
    let mut dirs: Vec<String> = logs.collect();
    if !dirs.is_empty() {
        dirs.push(format!("tables/{}", short_id(cluster)));
        dirs.extend(manifest::list(target, ARCHIVE).await?.first().map(|_| "tails".to_owned()));
    }
    for dir in dirs {
        // It may be missing or belong to another user, which must not prevent backups.
        let _ = target.make_private(&dir).await;
    }
    Ok(())
}

fn of_another_cluster(target: &Target, owner: &str, cluster: &str) -> BackupError {
    BackupError::Usage(format!(
        "cannot write to {target}: it belongs to another cluster ({}; this is {}). If this cluster replaces that one, \
         restore the data first and then run `{}`; otherwise choose another target",
        short_id(owner),
        short_id(cluster),
        transfer_command(target)
    ))
}

fn transfer_command(target: &Target) -> String {
    format!("annulus backup transfer {}", target_arguments(target))
}

/// The arguments that name this target in a command.
pub(super) fn target_arguments(target: &Target) -> String {
    let name = target.to_string();
    let name = shlex::try_quote(&name).unwrap_or_default();
    let key = if target.is_encrypted() { " --key-file FILE" } else { "" };
    format!("{name}{key}")
}

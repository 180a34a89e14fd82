//! Makes a backup: a snapshot on every node that ends at the same moment, then a copy of what the target lacks.
//!
//! Invariant: the snapshots are removed whatever happens, and a backup is stored in the list last. What an attempt has
//! copied is not copied again by the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use annulus_engine::model::WallMicros;
use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use indicatif::ProgressBar;

use super::copy::{Copying, PARTIAL, copy, note};
use super::lock::Lock;
use super::manifest::{self, BACKUPS, Backup, StoredFile};
use super::nodes::{Node, begin, connect, drop_all, end};
use super::target::Target;
use super::{Connector, Result, Trouble, archive};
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
}

/// Makes a backup and removes those that are too old.
pub(crate) async fn create(
    connector: &Connector,
    target: &Target,
    wish: &Wish,
    bar: &ProgressBar,
) -> Result<Made> {
    let lock = Lock::take(target).await?;
    let name = humantime::format_rfc3339_seconds(now()).to_string().replace(':', "-");
    let mut nodes = Vec::new();
    let made = lock.hold(async {
        let stored: Vec<Backup> = load_all(target).await?;
        let partial = target.get(PARTIAL).await?;
        let has_leftovers = partial.is_some();
        let partial = partial.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let partial: Vec<StoredFile> = partial.unwrap_or_default();
        // Somebody may have removed what a list names, also to have it copied again.
        let there: BTreeSet<String> =
            target.list("tables").await?.into_iter().map(|found| found.path).collect();
        let known = stored.iter().flat_map(Backup::files).chain(&partial);
        let known = known.filter(|file| there.contains(&file.object));
        let known = known.map(|file| (file.object.clone(), file.clone())).collect();
        if stored.iter().any(|backup| backup.name == name) {
            return Err(Trouble::Failed(format!("the backup {name} was made in this very second")));
        }
        // From here on there may be files that belong to no backup.
        note(target, &partial).await?;
        let users =
            if wish.users { Some(super::users::export(connector, target).await?) } else { None };
        let copying = Copying::new(target, &name, "logs", bar, wish.rate, partial);
        let (mut backup, copied) = make(connector, &copying, &name, &known, &mut nodes).await?;
        backup.users = users;
        lock.check().await?;
        backup.store(target, BACKUPS).await?;
        target.delete(PARTIAL).await?;
        let removed = tidy(target, wish.keep, stored, &backup, has_leftovers).await?;
        Ok(Made { backup, copied, removed })
    });
    let made = made.await;
    drop_all(&nodes, &name).await;
    made
}

#[expect(clippy::disallowed_methods, reason = "backups are named and kept by the real clock")]
pub(super) fn now() -> SystemTime {
    SystemTime::now()
}

async fn load_all(target: &Target) -> Result<Vec<Backup>> {
    let mut found = Vec::new();
    for entry in manifest::list(target, BACKUPS).await? {
        found.push(manifest::load(target, &entry).await?);
    }
    Ok(found)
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

/// Removes backups that are too old, and files that belong to none. Returns the number of backups removed.
async fn tidy(
    target: &Target,
    keep: Option<Duration>,
    stored: Vec<Backup>,
    newest: &Backup,
    has_leftovers: bool,
) -> Result<usize> {
    let unix = now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now = u64::try_from(unix.as_micros()).unwrap_or(u64::MAX).saturating_sub(EPOCH_UNIX_MICROS);
    let keep = keep.map_or(u64::MAX, |keep| u64::try_from(keep.as_micros()).unwrap_or(u64::MAX));
    let least = WallMicros(now.saturating_sub(keep));
    let (kept, old): (Vec<Backup>, Vec<Backup>) =
        stored.into_iter().partition(|backup| backup.wall() >= least);
    let oldest = kept.iter().chain([newest]).map(|backup| backup.moment).min();
    archive::tidy(target, oldest.unwrap_or(0)).await?;
    if old.is_empty() && !has_leftovers {
        return Ok(0);
    }
    let names: BTreeSet<&str> = old.iter().map(|backup| backup.name.as_str()).collect();
    for entry in manifest::list(target, BACKUPS).await? {
        if names.contains(entry.name.as_str()) {
            manifest::remove(target, &entry).await?;
        }
    }
    let needed: BTreeSet<&str> = kept
        .iter()
        .chain([newest])
        .flat_map(Backup::files)
        .map(|file| file.object.as_str())
        .collect();
    for dir in ["tables", "logs"] {
        target.remove_unfinished(dir)?;
        for found in target.list(dir).await? {
            if !needed.contains(found.path.as_str()) {
                target.delete(&found.path).await?;
            }
        }
    }
    Ok(old.len())
}

//! Evidence of where the archive ends, so that the loss of its newest documents is noticed.
//!
//! Each document proves that its predecessor existed. For the newest one, a *head* does: a small object that is
//! replaced after each document. So do the journal files of later steps, and the nodes of a running cluster.
//!
//! Invariant: a head is written after the document that it names. It may be behind, because earlier releases write
//! none, but it is never ahead.

use std::time::Duration;

use annulus_engine::model::{Timestamp, WallMicros};
use serde::{Deserialize, Serialize};

use super::cluster::micros;
pub use super::compat::paths::plan_for;
use super::interval::Position;
use super::manifest::{ARCHIVE, Author, Backup, Entry, list, list_after, load_supported};
use super::target::Target;
use super::{BackupError, Result};

pub(super) const HEADS: &str = "heads";
/// The name of the head of the archive's steps. The stops of each node have their own.
pub(super) const ARCHIVE_HEAD: &str = "archive";
/// Steps after the end of the archive whose files are looked for.
const ORPHAN_STEPS_MAX: u64 = 6;
/// The greatest age of the last document while an archiver runs.
const RECENT: Duration = Duration::from_secs(600);

/// Names the newest document of the archive, or a node's newest stop.
#[derive(Serialize, Deserialize)]
pub(super) struct Head {
    #[serde(flatten)]
    author: Author,
    pub(super) moment: u64,
    /// The path of the document, without its checksum and extension.
    pub(super) path: String,
}

impl Head {
    pub(super) fn is_of_archive(&self) -> bool {
        self.path.starts_with(ARCHIVE)
    }

    /// The error if its document does not exist.
    pub(super) fn missing(&self) -> BackupError {
        BackupError::Negative(format!(
            "the newest writes of the archive are missing: {}.*.json was stored, but no longer exists",
            self.path
        ))
    }
}

/// Stores a document in `dir`, and then the head of this name.
pub(super) async fn store(target: &Target, dir: &str, name: &str, document: &Backup) -> Result<()> {
    document.store(target, dir).await?;
    let (author, path) = (document.author(), format!("{dir}/{}", document.name));
    let head = serde_json::to_vec(&Head { author, moment: document.moment, path });
    // The document is valid without it, and a target may forbid replacing objects.
    if let Err(error) =
        target.put(&format!("{HEADS}/{name}"), head.expect("text and numbers")).await
    {
        tracing::warn!(%error, "cannot record the end of the archive; its loss would not be noticed");
    }
    Ok(())
}

/// The head of this cluster's archive.
pub(super) async fn of_archive(target: &Target, cluster: &str) -> Result<Option<Head>> {
    load(target, &format!("{HEADS}/{ARCHIVE_HEAD}"), cluster).await
}

/// All heads of the backup's cluster.
pub(super) async fn all(target: &Target, backup: &Backup) -> Result<Vec<Head>> {
    let mut heads = Vec::new();
    for listed in target.list(HEADS).await? {
        let head = load(target, &listed.path, &backup.cluster).await?;
        heads.extend(head.filter(|it| backup.owns(&it.author)));
    }
    Ok(heads)
}

/// A damaged head proves nothing, and the next step replaces it.
async fn load(target: &Target, path: &str, cluster: &str) -> Result<Option<Head>> {
    let bytes = match target.get(path).await {
        Err(BackupError::Negative(_) | BackupError::Usage(_)) => None,
        bytes => bytes?,
    };
    let head = bytes.and_then(|bytes| serde_json::from_slice::<Head>(&bytes).ok());
    Ok(head.filter(|head| head.author.cluster == cluster))
}

/// Looks for the files of steps that began only after the document of one of these journals was stored. The files
/// of the journal itself prove nothing, because its step may be under way.
pub(super) async fn find_orphans(
    target: &Target,
    next: Vec<Position>,
) -> Result<Option<BackupError>> {
    for Position { series, sequence } in next {
        for later in sequence + 1..=sequence + ORPHAN_STEPS_MAX {
            let dir = format!("tails/{series}-{later}");
            if !target.list(&dir).await?.is_empty() {
                return Ok(Some(BackupError::Negative(format!(
                    "the newest writes of the archive are missing: no document describes the files in {dir}"
                ))));
            }
        }
    }
    Ok(None)
}

/// The last document of the archive. There may be a hundred thousand, so those of the last minutes
/// are listed first.
pub(super) async fn find_last(target: &Target, now_us: u64) -> Result<Option<Entry>> {
    let since = Timestamp::new(WallMicros(now_us.saturating_sub(micros(RECENT))), 0);
    let last = |entries: Vec<Entry>| entries.into_iter().rfind(|entry| entry.moment().is_some());
    match last(list_after(target, ARCHIVE, &format!("{:016x}", since.0)).await?) {
        None => Ok(last(list(target, ARCHIVE).await?)),
        found => Ok(found),
    }
}

/// The last document of the cluster's archive; `None` if the target has no such archive.
pub(super) async fn last_own(
    target: &Target,
    cluster: &str,
    now_us: u64,
) -> Result<Option<Backup>> {
    load_own(target, find_last(target, now_us).await?.as_ref(), cluster).await
}

/// The document, if this cluster can continue from it.
pub(super) async fn load_own(
    target: &Target,
    entry: Option<&Entry>,
    cluster: &str,
) -> Result<Option<Backup>> {
    let Some(entry) = entry else { return Ok(None) };
    match load_supported(target, entry).await {
        Ok(Some(document)) => {
            Ok(Some(document).filter(|it| it.cluster == cluster && it.interval.is_some()))
        }
        Ok(None) => Err(BackupError::Usage(format!(
            "cannot continue the archive in {target}: this program is too old for its format; use the release \
             that wrote it, or choose another target"
        ))),
        Err(damaged @ BackupError::Negative(_)) => {
            tracing::warn!(%damaged, "the archive has a gap");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

//! Evidence of where the archive ends, so that the loss of its newest documents is noticed.
//!
//! Each document proves that its predecessor existed. For the newest one, a *head* does: a small object that is
//! replaced after each document. So do the journal files of later steps, and the nodes of a running cluster.
//!
//! Invariant: a head is written after the document that it names. It may be behind, because earlier releases write
//! none, but it is never ahead.

use serde::{Deserialize, Serialize};

use super::cluster::ClusterInfo;
use super::interval::Position;
use super::manifest::{ARCHIVE, Backup};
use super::plan::{Plan, RestoreOptions, Writes, plan};
use super::selection::Point;
use super::target::Target;
use super::{BackupError, Connector, Result};

const HEADS: &str = "heads";
/// The name of the head of the archive's steps. The stops of each node have their own.
pub(super) const ARCHIVE_HEAD: &str = "archive";
/// Steps after the end of the archive whose files are looked for.
const ORPHAN_STEPS_MAX: u64 = 6;

/// Names the newest document of the archive, or a node's newest stop.
#[derive(Serialize, Deserialize)]
pub(super) struct Head {
    cluster: String,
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

/// Plans a restore into the cluster that `connector` reaches. If that cluster has archived more than the target
/// contains, the latest state is refused.
pub async fn plan_for(
    connector: &Connector,
    target: &Target,
    options: &RestoreOptions,
) -> Result<Plan> {
    // The nodes are asked first, so that they are never ahead of a complete target. If they cannot be reached, the
    // restore reports that.
    let cluster = match options.point {
        Point::Latest => ClusterInfo::fetch(connector).await.ok(),
        Point::Backup | Point::Time(_) => None,
    };
    let plan = plan(target, options).await?;
    let (Some(cluster), Writes::Journals(chain, _), Some(base), false) =
        (cluster, &plan.writes, &plan.backup.interval, plan.ends_at_gap)
    else {
        return Ok(plan);
    };
    let was_stored = |next: &Position| {
        cluster.archived.iter().any(|it| it.series == next.series && it.sequence >= next.sequence)
    };
    if !chain.next_positions(base).iter().any(was_stored) {
        return Ok(plan);
    }
    let advice = plan.advice();
    Err(BackupError::Negative(format!(
        "cannot restore the latest state: the newest files of the archive are missing. The cluster has archived \
         more than {target} contains. The last state in this target is restored with {advice}"
    )))
}

/// Stores a document in `dir`, and then the head of this name.
pub(super) async fn store(target: &Target, dir: &str, name: &str, document: &Backup) -> Result<()> {
    document.store(target, dir).await?;
    let (cluster, path) = (document.cluster.clone(), format!("{dir}/{}", document.name));
    let head = serde_json::to_vec(&Head { cluster, moment: document.moment, path });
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

/// All heads of this cluster.
pub(super) async fn all(target: &Target, cluster: &str) -> Result<Vec<Head>> {
    let mut heads = Vec::new();
    for listed in target.list(HEADS).await? {
        heads.extend(load(target, &listed.path, cluster).await?);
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
    Ok(head.filter(|head| head.cluster == cluster))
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

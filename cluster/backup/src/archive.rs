//! The archive: all writes between backups, so that a restore can stop at any time.
//!
//! ```text
//! journal 7  |----------|              on each shard; the next one begins where it ends
//! journal 8             |----------|
//!                         archive/..json   names the files of journal 7, and the nodes that had it
//! ```
//!
//! Invariant: the last document names the open journal, so any process can continue the archive. A
//! node deletes a journal only after its document is stored. Consecutive documents without writes
//! are replaced by one. A step that would leave a gap is repeated for a while, because a node that
//! restarts cleanly returns with its journals, and so does a stalled drive.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_node::commands::JournalStep;
use annulus_node::internal::Feature;
use futures_util::future::LocalBoxFuture;
use futures_util::future::join_all;
use indicatif::ProgressBar;
use serde_json::Value;

use super::catalog::Summary;
use super::cluster::{ClusterInfo, monotonic_now};
use super::compat::{JournalRefusal, journal_refusal};
use super::copy::{Copying, NodeFiles, copy};
use super::heads::{self, find_last, load_own};
use super::interval::{ARCHIVE_STEP, Interval, NodeReport, Position};
use super::manifest::{ARCHIVE, Author, Backup, Entry, Link};
use super::nodes::{Node, REPLY_TIMEOUT, Rotation, name_nodes, reach, rotate};
use super::recorder::{ARCHIVE_PREFIX, NOT_RECORDED};
use super::session::{Leases, release};
use super::target::Target;
use super::{BackupError, Connector, Result, random_number, stops};

/// Time between two steps: the writes of this time may be lost with the cluster.
pub const INTERVAL: Duration = ARCHIVE_STEP;
/// How long a step waits for a node whose files it is reading.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the archive waits for nodes without which it would have a gap.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);
const DISAPPEARED: &str =
    "the last documents of the archive have disappeared; starting a new archive";
/// Steps between two deletions of obsolete stops.
const STEPS_PER_SWEEP: u64 = 30;

/// The end of the archive's last gap.
#[derive(Clone, PartialEq, Eq)]
pub struct GapEnd {
    position: Position,
    pub(super) moment: u64,
}

impl GapEnd {
    /// The journal in which the backup ended, if that was after this gap.
    pub(super) fn later_position_of<'a>(&self, backup: &'a Summary) -> Option<&'a Position> {
        let Position { series, sequence } = &self.position;
        // The journal of that number may have been open before the gap, and opened anew after it.
        let is_after = |it: &Position| (it.sequence, backup.moment) >= (*sequence, self.moment);
        backup.positions.iter().find(|it| it.series == *series && is_after(it))
    }
}

/// Rotates the journals of all nodes and stores the ended ones. `before_visible` runs after the journals have ended, and
/// before a restore can find them.
pub(super) fn step<'a>(
    connector: &'a Connector,
    target: &'a Target,
    cluster: &'a ClusterInfo,
    author: Author,
    rate: Option<u64>,
    before_visible: LocalBoxFuture<'a, ()>,
) -> LocalBoxFuture<'a, Result<GapEnd>> {
    Box::pin(store_next(connector, target, cluster, author, rate, before_visible))
}

async fn store_next(
    connector: &Connector,
    target: &Target,
    cluster: &ClusterInfo,
    author: Author,
    rate: Option<u64>,
    before_visible: LocalBoxFuture<'_, ()>,
) -> Result<GapEnd> {
    let reached = reach(connector).await?;
    if !reached.outdated.is_empty() {
        release(connector, Leases::Archive).await;
        let nodes = name_nodes(&reached.outdated);
        return Err(BackupError::Failed(format!(
            "upgrade {nodes}: the archive requires this release on every node"
        )));
    }
    let nodes = &reached.nodes;
    // The head is read first, so that it is never ahead of a complete list.
    let head = heads::of_archive(target, &cluster.id).await?;
    let last_entry = find_last(target, cluster.now_us()).await?;
    let mut last = load_own(target, last_entry.as_ref(), &cluster.id).await?;
    // A series belongs to one cluster, even if the next owner has the same ID.
    last.take_if(|it| it.transferred_us < author.transferred_us);
    if last.is_none() && cluster.level < Feature::BackupJournals.level() {
        return Err(BackupError::Failed(
            "the archive cannot start, because the previous release could not restore it after a rollback; run \
             `annulus finalize`"
                .to_owned(),
        ));
    }
    let listed = last_entry.as_ref().and_then(Entry::moment);
    let lost = head.filter(|head| Some(head.moment) > listed);
    if let Some(head) = &lost {
        tracing::warn!(missing = head.path, "{DISAPPEARED}");
        last = None;
    }
    // A new series discards the journals of the old one, which another node may be able to continue.
    if last.is_none() && super::marker::read(target).await?.is_none() {
        return Err(BackupError::Failed(format!("the contents of {target} have just disappeared")));
    }
    let lost = lost.map(|head| head.moment);
    let (mut position, mut rotation) = advance(connector, nodes, last.as_ref()).await?;
    let errors = rotation.replies.iter().filter_map(|reply| reply.as_ref().err());
    if errors.filter_map(journal_refusal).any(|refusal| refusal == JournalRefusal::Passed) {
        check_unchanged(target, cluster, last_entry.as_ref()).await?;
        tracing::warn!("{DISAPPEARED}");
        release(connector, Leases::Archive).await;
        last = None;
        (position, rotation) = advance(connector, nodes, None).await?;
    }
    if !rotation.replies.iter().any(Result::is_ok) {
        let unreachable = BackupError::Unreachable("no node can be reached".to_owned());
        return Err(rotation.replies.into_iter().find_map(Result::err).unwrap_or(unreachable));
    }

    let after_last = lost.or(listed).map_or(0, |moment| moment.saturating_add(1));
    let moment = rotation.moment().max(after_last);
    let mut document = author.clone().new_document(format!("{moment:016x}"), moment);
    let bar = ProgressBar::hidden();
    let copying = Copying::new(connector, target, &bar, rate, READ_TIMEOUT);
    let previous = last.as_ref().and_then(|last| last.interval.as_ref());
    let (mut interval, failed) =
        store_journals(&copying, nodes, &rotation, (previous, &position), &mut document).await?;
    interval.continue_from(previous);
    let mut link = link(last.as_ref(), &interval, moment);
    let has_gap = link.unbroken_from > position.sequence;
    if has_gap && previous.is_some() {
        wait_for(connector, &[&reached.unreachable[..], &failed].concat())?;
    } else {
        connector.session.incomplete_since.set(None);
    }
    let absorbed = last.as_ref().filter(|last| !last.has_files() && !document.has_files());
    let absorbed = absorbed.filter(|_| previous.is_some_and(|previous| interval.absorb(previous)));
    link.since = absorbed.and_then(|last| last.link.as_ref()).map_or(link.since, |it| it.since);
    // A reader learns from this that a document is missing.
    link.since = lost.unwrap_or(link.since);
    let gap_end = GapEnd {
        position: Position { sequence: link.unbroken_from, ..position.clone() },
        moment: link.unbroken_since,
    };
    // The stop of a node that is still down can close the gap of a namespace.
    let is_complete = !has_gap && interval.is_complete();
    document.link = Some(link);
    document.set_interval(interval);
    before_visible.await;
    check_unchanged(target, cluster, last_entry.as_ref()).await?;
    heads::store(target, ARCHIVE, heads::ARCHIVE_HEAD, &document).await?;

    let discard = JournalStep::Discard { sequence: position.sequence };
    // A node that misses this discards the journal with the next one.
    join_all(nodes.iter().map(|node| node.step::<Value>(&position.series, discard, REPLY_TIMEOUT)))
        .await;
    if let Some(entry) = last_entry.filter(|_| absorbed.is_some()) {
        // It does no harm if it stays, as under Object Lock. Retention deletes it later.
        let _ = target.delete(&entry.path).await;
    }
    if is_complete
        && position.sequence % STEPS_PER_SWEEP == 0
        && let Err(error) =
            stops::sweep(target, &author, &position, gap_end.position.sequence, moment).await
    {
        tracing::info!(%error, "cannot delete the obsolete journals of stopped nodes");
    }
    Ok(gap_end)
}

/// Fails the step while it is worth repeating for nodes that may return with their journals.
fn wait_for(connector: &Connector, nodes: &[u32]) -> Result<()> {
    if nodes.is_empty() {
        return Ok(());
    }
    let since = connector.session.incomplete_since.get().unwrap_or_else(monotonic_now);
    connector.session.incomplete_since.set(Some(since));
    if since.elapsed() >= RETURN_TIMEOUT {
        return Ok(());
    }
    Err(BackupError::Failed(format!(
        "waiting up to {} s for {}, without which the archive would have a gap",
        RETURN_TIMEOUT.as_secs(),
        name_nodes(nodes)
    )))
}

/// Ends the journal that follows the document `last`, and returns its position. Without a document
/// a new series begins.
async fn advance(
    connector: &Connector,
    nodes: &[Node],
    last: Option<&Backup>,
) -> Result<(Position, Rotation)> {
    let position = match last.and_then(|last| last.interval.as_ref()) {
        Some(interval) => {
            connector.session.forget(Leases::Archive);
            interval.next_position()
        }
        None => {
            // An earlier step may have begun a series and failed to store its first document.
            release(connector, Leases::Archive).await;
            Position { series: format!("{ARCHIVE_PREFIX}{:016x}", random_number()?), sequence: 0 }
        }
    };
    connector.session.lease(&position.series);
    let rotation = rotate(nodes, &position.series, position.sequence + 1, 0).await;
    Ok((position, rotation))
}

/// Copies the journal at `position` from the nodes that have it, and adds the files to `document`.
/// Also returns the nodes that have failed, but may have the journal.
async fn store_journals(
    copying: &Copying<'_>,
    nodes: &[Node],
    rotation: &Rotation,
    (previous, position): (Option<&Interval>, &Position),
    document: &mut Backup,
) -> Result<(Interval, Vec<u32>)> {
    let Position { series, sequence } = position;
    let collected =
        rotation.collect(nodes, series, JournalStep::Collect { sequence: *sequence }).await;
    let (mut reports, mut sources, mut lost) = (Vec::new(), Vec::new(), BTreeMap::new());
    // Nodes that certainly lack the journal.
    let mut lacking = Vec::new();
    for (node, collected) in nodes.iter().zip(collected) {
        match collected {
            Ok((report, _)) if previous.is_some_and(|it| is_rolled_back(&report, it)) => {
                let what = format!("node {}: {NOT_RECORDED}: its data is an older copy", node.id);
                lost.insert(node.id, BackupError::Failed(what));
                lacking.push(node.id);
            }
            Ok((report, files)) => {
                reports.push(report);
                sources.push((node, NodeFiles::from(files)));
            }
            Err(error) => {
                if journal_refusal(&error) == Some(JournalRefusal::NotRecorded) {
                    lacking.push(node.id);
                }
                lost.insert(node.id, error);
            }
        }
    }
    // A step that is repeated overwrites the objects of its first attempt.
    let dir = format!("tails/{series}-{sequence}");
    lost.extend(copy(copying, &BTreeMap::new(), (series, &dir), sources, document).await?);
    for error in lost.values().filter(|_| *sequence > 0) {
        tracing::info!(%error, "the archive is missing the latest writes of a node");
    }
    reports.retain(|report| !lost.contains_key(&report.node));
    document.shards.retain(|shard| !shard.files.is_empty() && !lost.contains_key(&shard.node));
    lost.retain(|node, _| !lacking.contains(node));
    let stalled = reports.iter().filter(|it| it.is_stalled).map(|it| it.node);
    let failed = lost.into_keys().chain(stalled).collect();
    Ok((Interval::new(position.clone(), &reports, rotation.round_us), failed))
}

/// Whether a node has resumed a journal that `previous` already contains. Its data directory was then
/// replaced by an older copy, and the archive has writes that the node no longer has.
fn is_rolled_back(report: &NodeReport, previous: &Interval) -> bool {
    let mut opened_as = report.shards.iter().filter_map(|shard| shard.opened_as);
    previous.nodes.contains(&report.node) && opened_as.any(|it| it <= previous.position.sequence)
}

/// Whether the archive continues from `last` without a gap in any namespace. A gap that merely lasts in some
/// namespaces does not count, because a new backup would be incomplete for them too. Its end does.
pub(super) fn link(last: Option<&Backup>, interval: &Interval, moment: u64) -> Link {
    let next = interval.next_position();
    let since = last.map_or(moment, |last| last.moment);
    let broken =
        Link { since, unbroken_since: moment, unbroken_from: next.sequence, next: next.series };
    let Some(Backup { interval: Some(previous), link: Some(link), .. }) = last else {
        return broken;
    };
    let mut namespaces = interval.namespaces();
    namespaces.retain(|it| previous.is_complete_for(it) || interval.is_complete_for(it));
    // After a gap, only backups that ended in this interval or later are continued.
    let follows_gap = link.unbroken_from == interval.position.sequence;
    let is_complete = !namespaces.is_empty()
        && interval.check(&namespaces).is_ok()
        && (follows_gap || previous.check_until(interval, &namespaces).is_ok());
    if is_complete { Link { since, ..link.clone() } } else { broken }
}

/// Whether this cluster has written an archive in the current format to the target.
pub(super) async fn exists(target: &Target, cluster: &ClusterInfo) -> Result<bool> {
    Ok(heads::last_own(target, &cluster.id, cluster.now_us()).await?.is_some())
}

async fn check_unchanged(
    target: &Target,
    cluster: &ClusterInfo,
    last: Option<&Entry>,
) -> Result<()> {
    if find_last(target, cluster.now_us()).await?.as_ref() == last {
        return Ok(());
    }
    Err(BackupError::Failed(
        "another node or process has just added to the archive. If this recurs, two of them archive to this target; \
         stop one"
            .to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{open_target, run};

    #[test]
    fn archive_restarts_after_a_damaged_document_but_not_after_one_of_a_newer_release() {
        let dir = tempfile::tempdir().unwrap();
        let target = open_target(dir.path(), false);
        let newer = br#"{"version":1000}"#;
        let path = format!("{ARCHIVE}/{:016x}.{:08x}.json", 1, crc32c::crc32c(newer));
        run(async {
            target.put(&path, newer.to_vec()).await.unwrap();
            let refusal = heads::last_own(&target, "cluster", 0).await;
            assert!(matches!(refusal, Err(BackupError::Usage(_))), "{refusal:?}");
            target.put(&path, b"damaged".to_vec()).await.unwrap();
            assert_eq!(heads::last_own(&target, "cluster", 0).await, Ok(None));
        });
    }
}

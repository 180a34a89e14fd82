//! The last writes of nodes that were stopped cleanly.
//!
//! A stopping node stores a *stop*: a document with its journals that the archive lacks. It needs no other node for
//! that, so all nodes can stop together or in any order. A restore joins the stops into one last interval.
//!
//! ```text
//! node 1  |-- 7 --|-- 8 --|--stop
//! node 2  |-- 7 --|-- 8 --|------stop
//! node 3  |-- 7 --|-- 8 --|-- 9 --|--stop       step 9 has a gap; joined with the stops, it has none
//! ```
//!
//! A node that has just joined or crashed has no journal. Its stop has no interval, and only shows that the archive may
//! lack later writes. A node that starts again stores such a stop too, because it may crash before its next one.
//!
//! Invariant: a stop only adds a copy. The node keeps its journals, and the archive takes them after the restart as
//! usual. Stops are used only where they extend the archive at its end or at a gap. Earlier releases ignore them.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use annulus_engine::model::{Timestamp, WallMicros};
use annulus_node::commands::{JOURNAL_DIR, UserSet};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::catalog::Catalog;
use super::coverage::MissingShards;
use super::heads::{self, Head};
use super::interval::{Interval, NodeReport, Position, other_instances};
use super::manifest::{
    Author, BACKUPS, Backup, Entry, StoredFile, StoredShard, list, load, load_intact,
};
use super::recorder::{Rotated, Suspended};
use super::retention::earliest_moment;
use super::session::Session;
use super::target::Target;
use super::{BackupError, Result, marker};

pub(super) const STOPS: &str = "stops";
/// Journal files that are stored at once. Each has about 4 MiB.
const UPLOADS_MAX: usize = 8;

/// One series of a node that has stopped.
#[non_exhaustive]
pub struct StoppedNode {
    cluster: String,
    node: u32,
    series: String,
    /// The instance of the series on shard 0, which stands for the node even if that shard is missing.
    instance: u64,
    /// By shard: the directory of the series on its drive, and its journals. `None` if the drive has failed.
    shards: Vec<Option<(PathBuf, Suspended)>>,
    /// The epoch of the node's schema and its users, if they are archived.
    pub(super) users: Option<(u64, UserSet)>,
}

impl StoppedNode {
    #[must_use]
    pub fn new(
        cluster: u128,
        node: u32,
        series: String,
        instance: u64,
        shards: Vec<Option<(PathBuf, Suspended)>>,
    ) -> Self {
        StoppedNode {
            cluster: format!("{cluster:032x}"),
            node,
            series,
            instance,
            shards,
            users: None,
        }
    }

    /// Stores the journals that the archive lacks. Returns false if the target's archive is not this series, which
    /// also keeps a node from writing to the target of another cluster.
    pub fn store<'a>(&'a self, target: &'a Target) -> LocalBoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let present = || self.shards.iter().flatten().map(|(_, suspended)| suspended);
            let latest = |of: fn(&Suspended) -> u64| present().map(of).max().unwrap_or(0);
            let (moment, wall_us) = (latest(|it| it.moment), latest(|it| it.open.report.ended_us));
            let last =
                last_of_series(target, &self.cluster, wall_us, |it| *it == self.series).await?;
            let next = last.as_ref().and_then(|it| Some(it.interval.as_ref()?.next_position()));
            let Some((last, next)) = last.zip(next) else {
                return Ok(false);
            };
            let mut document = new_stop(last.author(), self.node, moment);
            // A node that has missed a step may have missed a change of the users that left no record.
            if target.is_encrypted() && latest(|it| it.open.sequence) >= next.sequence {
                (document.users_epoch, document.users) = self.users.clone().unzip();
            }
            let (mut reports, mut first) = (Vec::new(), 0);
            let mut missing_shards = MissingShards::default();
            for (shard, suspended) in (0..).zip(&self.shards) {
                let Some((_, suspended)) = suspended else {
                    missing_shards.insert(self.node, shard, self.shards.len());
                    continue;
                };
                let ended = suspended.ended.iter().filter(|it| it.sequence >= next.sequence);
                let mut report = suspended.open.report.clone();
                ended.clone().rev().for_each(|it| report.prepend(it.report.clone()));
                reports.push(report);
                first = first.max(ended.clone().next().unwrap_or(&suspended.open).sequence);
                for journal in ended.chain([&suspended.open]).filter(|it| !it.files.is_empty()) {
                    let describe = |(name, size): &(String, u64)| StoredFile {
                        name: format!("{JOURNAL_DIR}/{name}"),
                        object: format!("tails/stop-{}/{name}.gz", document.name),
                        size: *size,
                        ..StoredFile::default()
                    };
                    let files = journal.files.iter().map(describe).collect();
                    let (created, began_us) = (suspended.created_us, journal.report.began_us);
                    document.shards.push(StoredShard {
                        node: self.node,
                        shard,
                        created,
                        began_us,
                        files,
                    });
                }
            }
            let files = document
                .shards
                .iter_mut()
                .flat_map(|it| std::iter::repeat(it.shard).zip(&mut it.files));
            let uploads = stream::iter(files).map(|(shard, file)| self.upload(target, shard, file));
            uploads.buffer_unordered(UPLOADS_MAX).try_collect::<()>().await?;

            let report =
                NodeReport::new(self.node, Rotated { moment, wall_us, age_us: 0 }, reports);
            let position = Position::new(next.series, latest(|it| it.open.sequence));
            let (instances, own) =
                ([(self.node, self.instance)].into(), Interval::new(position, &[report], 0));
            // `own` lacks the missing shards, so its list would be out of step.
            let shards = self.shards.iter().map(|it| Some(it.as_ref()?.1.open.report.instance));
            let others = other_instances(self.node, shards.map(Option::unwrap_or_default));
            let own = Interval { other_instances: others.into_iter().collect(), ..own };
            document.set_interval(Interval { first, missing_shards, instances, ..own });
            store_stop(target, self.node, &document).await?;
            Ok(true)
        })
    }

    /// Copies a file, and fills in its checksum.
    async fn upload(&self, target: &Target, shard: u32, file: &mut StoredFile) -> Result<()> {
        let name = Path::new(&file.name).file_name().unwrap_or_default();
        let (dir, _) = self.shards[shard as usize].as_ref().expect("a missing shard has no files");
        let path = dir.join(JOURNAL_DIR).join(name);
        let size = file.size;
        let pack = move |_: &str| {
            let bytes = std::fs::read(&path)?;
            if bytes.len() as u64 != size {
                return Err(std::io::Error::other(format!("{} is incomplete", path.display())));
            }
            let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
            packed.write_all(&bytes)?;
            Ok((packed.finish()?, crc32c::crc32c(&bytes)))
        };
        let (packed, crc32c) = target.blocking(&file.object, pack).await?;
        file.crc32c = crc32c;
        target.put(&file.object, packed).await
    }
}

/// Stores the stop of a node that has no journal, if its cluster has written to the target. The caller has checked
/// that the target does not belong to another cluster with the same ID.
#[doc(hidden)]
pub fn store_without_journal(
    target: &Target,
    cluster: u128,
    node: u32,
    now: WallMicros,
) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let cluster = format!("{cluster:032x}");
        let (last, marker) =
            (heads::last_own(target, &cluster, now.0).await?, marker::read(target).await);
        let author = match (marker.map(|it| it.filter(|it| it.cluster == cluster)), last) {
            (Ok(Some(marker)), _) => marker.author(),
            // The marker is damaged, or names a cluster that has not archived yet.
            (Ok(None) | Err(BackupError::Negative(_) | BackupError::Usage(_)), Some(last)) => {
                last.author()
            }
            (marker, _) => return marker.map(drop),
        };
        store_stop(target, node, &new_stop(author, node, Timestamp::new(now, 0).0)).await
    })
}

/// Records that a node runs again, so that no restore takes its last stop for its end. `series` are those on its drives.
pub(super) async fn record_restart(
    target: &Target,
    session: &Session,
    node: u32,
    series: &BTreeSet<String>,
) -> Result<()> {
    let last = last_stop(target, node).await?;
    // A node that is stopping may already have stored its next stop.
    let Some(entry) = last.filter(|_| !session.is_stopped()) else { return Ok(()) };
    let Some(stop) = load_intact(target, &entry).await? else { return Ok(()) };
    let Some(own) = series_of(&stop).filter(|it| series.contains(*it)) else { return Ok(()) };
    if last_of_series(target, &stop.cluster, stop.wall().0, |it| it == own).await?.is_none() {
        return Ok(());
    }
    // The clock is often wrong just after a start.
    store_stop(target, node, &new_stop(stop.author(), node, stop.moment.saturating_add(1))).await
}

/// Stores the stop of a node without a journal that has not checked the target's owner, or its own clock, since its
/// start. `series` are those on its drives.
pub(super) async fn record_crash(
    target: &Target,
    cluster: &str,
    node: u32,
    series: &BTreeSet<String>,
) -> Result<()> {
    let listing = Catalog::default().read(target).await?;
    let Some(backup) = listing.of_cluster(cluster).next_back() else { return Ok(()) };
    let last = last_of_series(target, cluster, backup.begun_us, |it| series.contains(it)).await?;
    let Some(last) = last else { return Ok(()) };
    let stopped = last_stop(target, node).await?.and_then(|it| parse_name(&it.name));
    let newest = stopped.map_or(0, |it| it.0).max(last.moment).max(backup.moment);
    store_stop(target, node, &new_stop(last.author(), node, newest.saturating_add(1))).await
}

/// The last document of the archive, if its series `is_own`. A new cluster can have the same ID and nodes, but not the
/// same series.
async fn last_of_series(
    target: &Target,
    cluster: &str,
    now_us: u64,
    is_own: impl Fn(&String) -> bool,
) -> Result<Option<Backup>> {
    let last = heads::last_own(target, cluster, now_us).await?;
    Ok(last.filter(|last| series_of(last).is_some_and(&is_own)))
}

async fn last_stop(target: &Target, node: u32) -> Result<Option<Entry>> {
    let is_own = |entry: &Entry| parse_name(&entry.name).is_some_and(|it| it.1 == node);
    Ok(list(target, STOPS).await?.into_iter().rfind(is_own))
}

fn series_of(document: &Backup) -> Option<&String> {
    Some(&document.interval.as_ref()?.position.series)
}

async fn store_stop(target: &Target, node: u32, stop: &Backup) -> Result<()> {
    heads::store(target, STOPS, &format!("stop-n{node}"), stop).await
}

fn new_stop(author: Author, node: u32, moment: u64) -> Backup {
    author.new_document(format!("{moment:016x}-n{node}"), moment)
}

/// The moment and the node in the name of a stop.
pub(super) fn parse_name(name: &str) -> Option<(u64, u32)> {
    let (moment, node) = name.split_once("-n")?;
    Some((u64::from_str_radix(moment, 16).ok()?, node.parse().ok()?))
}

/// The moment of the last stop whose node may have acknowledged writes that the archive lacked then. `passed` is the
/// last complete interval after the backup `base`.
pub(super) fn last_write(
    stops: &[Backup],
    base: &Interval,
    passed: Option<&Interval>,
) -> Option<u64> {
    let has_lost_journal = |own: &Interval| {
        let anchored = || base.anchor(&own.position.series).map(|it| &it.instances);
        let earlier = passed.map(|it| &it.instances).or_else(anchored);
        own.instances
            .iter()
            .any(|(node, now)| earlier.and_then(|it| it.get(node)).is_some_and(|it| it != now))
    };
    let is_later =
        |it: &&Backup| may_have_writes(it) || it.interval.as_ref().is_some_and(has_lost_journal);
    stops.iter().filter(is_later).map(|it| it.moment).max()
}

/// Whether the stop contains writes, or its node had no journal.
pub(super) fn may_have_writes(stop: &Backup) -> bool {
    stop.has_files() || stop.interval.is_none()
}

/// A stop that is missing or damaged. The sweep deletes stops too, but only those that the archive has passed.
pub(super) struct LostStop {
    pub(super) moment: u64,
    pub(super) error: BackupError,
}

/// The stops of the backup's cluster, oldest first, and the newest lost one. Each lost stop still shows that its node
/// ran, so an empty one for it follows the others.
pub(super) async fn load_all(
    target: &Target,
    backup: &Backup,
    heads: &[Head],
) -> Result<(Vec<Backup>, Option<LostStop>)> {
    let entries = list(target, STOPS).await?;
    let is_listed = |head: &Head| entries.iter().any(|it| it.path.starts_with(&head.path));
    let missing = heads.iter().filter(|it| !it.is_of_archive() && !is_listed(it));
    let missing = missing.map(|head| (head.path.rsplit('/').next().unwrap_or(""), head.missing()));
    let (mut stops, mut lost) = (Vec::new(), Vec::from_iter(missing));
    for entry in &entries {
        match load(target, entry).await {
            Ok(stop) => stops.extend(backup.owns_document(&stop).then_some(stop)),
            Err(error @ BackupError::Negative(_)) => lost.push((&entry.name, error)),
            Err(error) => return Err(error),
        }
    }
    let lost = lost.into_iter().filter_map(|(name, error)| {
        let (moment, node) = parse_name(name)?;
        stops.push(new_stop(backup.author(), node, moment));
        Some(LostStop { moment, error })
    });
    let newest = lost.max_by_key(|it| it.moment);
    Ok((stops, newest))
}

/// Looks for signs of lost documents in a target whose heads are lost too. The archive seems to end at the moment `end`,
/// before one of the journals `next`.
pub(super) async fn find_loss(
    target: &Target,
    stops: &[Backup],
    next: &[Position],
    end: u64,
) -> Result<Option<BackupError>> {
    let missing = |what: String| {
        BackupError::Negative(format!("the newest writes of the archive are missing: {what}"))
    };
    // A node may have begun the next journal before the document of this one was stored.
    let is_ahead = |own: &Interval| {
        next.iter().any(|it| it.series == own.position.series && own.first > it.sequence + 1)
    };
    if let Some(stop) = stops.iter().find(|stop| stop.interval.as_ref().is_some_and(is_ahead)) {
        return Ok(Some(missing(format!(
            "the documents before {STOPS}/{} do not exist",
            stop.name
        ))));
    }
    if !list(target, STOPS).await?.is_empty() {
        return Ok(None);
    }
    let later = target.list_after("tails", &format!("stop-{end:016x}.")).await?;
    let orphan = later.iter().find(|it| it.path.starts_with("tails/stop-"));
    Ok(orphan.map(|it| missing(format!("no document describes {}", it.path))))
}

/// Deletes the stops that the archive has passed. Its step at `position` ended at `moment`, and it has no gap
/// from the journal `unbroken_from` on. An earlier stop may have the last writes before a gap, and expires with the backups.
pub(super) async fn sweep(
    target: &Target,
    author: &Author,
    position: &Position,
    unbroken_from: u64,
    moment: u64,
) -> Result<()> {
    let oldest_moment = list(target, BACKUPS).await?.first().map_or(moment, earliest_moment);
    for entry in list(target, STOPS).await? {
        let Some(stop) = load_intact(target, &entry).await? else { continue };
        let is_passed = stop.interval.as_ref().map_or(stop.moment < moment, |it| {
            let is_archived = it.position.series == position.series && it.first >= unbroken_from;
            let has_ended =
                it.position.series != position.series || it.position.sequence < position.sequence;
            has_ended && (is_archived || stop.moment < oldest_moment)
        });
        let is_former_owners =
            stop.transferred_us < author.transferred_us && stop.moment >= oldest_moment;
        if stop.cluster != author.cluster || is_former_owners || !is_passed {
            continue;
        }
        // No restore reads this stop any more, so the document goes last and an interrupted sweep is completed later.
        let dir = format!("tails/stop-{}/", entry.name);
        for file in stop.files().filter(|file| file.object.starts_with(&dir)) {
            target.delete(&file.object).await?;
        }
        target.delete(&entry.path).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;

//! A shard of a backup, reduced to what a restore needs to read its records.
//!
//! The engine replays the shard's manifest and log in anonymous temporary files, without the tables. That
//! yields the state of each partition, and the records that are only in the log.
//!
//! Invariant: a prepared shard holds no descriptor, filter, index or record in memory. Nothing in the
//! target changes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use annulus_engine::Error;
use annulus_engine::disk::{Disk as _, OpenMode};
use annulus_engine::identity::Identity;
use annulus_engine::log::{
    CommitLog, Control, Lsn, OnDamage, Relief, ReplayEnd, ReplayItem, replay_with,
};
use annulus_engine::model::{
    OriginId, PartitionId, RecordRef, SeenSet, Timestamp, TokenRange, WallMicros,
};
use annulus_engine::options::{Durability, LogOptions, Options};
use annulus_engine::recover::{LOG_DIR, log_identity};
use annulus_engine::shard::{ScanRequest, Shard};
use annulus_engine::tables::manifest::{manifest_name, parse_manifest_name, replay_file};
use annulus_engine::tables::metadata::LOG;
use annulus_engine::tables::store::TABLE_DIR;
use annulus_engine::tables::{EditMetadata, Layout, Manifest, Owner, TableSetEdit};
use futures_util::{StreamExt as _, stream};

use super::holes::{Hole, Page, Partition, is_of_replica};
use super::local::{HostRuntime, ScratchDisk};
use super::manifest::{Backup, StoredFile, StoredShard, load_file};
use super::ranges::{Object, RangeReader};
use super::sorter::{Run, RunWriter};
use super::spool::{Spool, write_error};
use super::table::{StoredTable, unless_damaged};
use super::table_check::table_identity;
use super::target::Target;
use super::{BackupError, Result};

/// Memory for the writes that follow a shard's tables; more is written to temporary files.
const MEMTABLE_SIZE: usize = 16 << 20;
/// Indexes of one shard that are fetched at once.
const INDEXES_MAX: usize = 8;
/// The directory of the shard on its [`ScratchDisk`].
const SHARD_DIR: &str = "snapshot";
const RECOVER_ADVICE: &str = "recover that file, or choose another backup with `--backup NAME`; \
     `annulus backup list` shows them";

/// The tables, log records and partitions of one shard of a backup.
pub(super) struct SourceShard {
    /// Its number in its node.
    pub(super) number: u32,
    /// The records that are not in its tables.
    pub(super) log: Run,
    /// Newest first.
    pub(super) tables: Vec<StoredTable>,
    /// With the holes that are known without reading blocks.
    pub(super) page: Page,
}

/// What all shards of a restore are prepared with.
pub(super) struct Preparation<'a> {
    pub(super) target: &'a Target,
    pub(super) backup: &'a Backup,
    /// Records in logs with a greater timestamp are ignored.
    pub(super) moment: Timestamp,
    /// The parts of the placement groups that are restored.
    pub(super) groups: &'a [TokenRange],
    /// For temporary files.
    pub(super) dir: &'a Path,
    pub(super) reader: &'a Arc<RangeReader>,
    pub(super) spool: &'a Arc<Spool>,
}

impl Preparation<'_> {
    /// Prepares a shard. `parts` are its entry in the backup, and those in the tails that an earlier
    /// release has archived after it.
    ///
    /// # Errors
    /// [`BackupError::Negative`] if its manifest or its log is damaged.
    pub(super) async fn prepare(&self, parts: &[&StoredShard]) -> Result<SourceShard> {
        let StoredShard { node, shard, created, .. } = *parts[0];
        let name = format!("node {node} shard {shard}");
        let identity = Identity {
            cluster: self.backup.cluster_id()?,
            node: OriginId(node),
            shard,
            shard_count: shard + 1,
            hash_seed: self.backup.hash_seed,
            partition_bits: self.backup.partition_bits,
            created: WallMicros(created),
        };
        let failed = |error: Error| match error {
            Error::Corrupt { .. } | Error::Mismatch { .. } => {
                BackupError::Negative(format!("{name}: {error}"))
            }
            _ => BackupError::Failed(format!("{name}: {error}")),
        };
        let (disk, dir) = (ScratchDisk::new(self.dir), Path::new(SHARD_DIR));
        // An identity is created only in an empty directory.
        Identity::create(&disk, dir, &identity).await.map_err(failed)?;
        self.download(parts[0], &disk).await?;
        if parts.len() > 1 {
            let mut joined = JoinedLog::start(&disk, &identity).await.map_err(failed)?;
            // One tail at a time, because there can be more tails than descriptors.
            for part in &parts[1..] {
                let tail = ScratchDisk::new(self.dir);
                self.download(part, &tail).await?;
                joined.append(&tail, Part::Tail).await.map_err(failed)?;
            }
            joined.finish(&disk).await.map_err(failed)?;
        }
        let layout = take_tables(&disk, &identity).await.map_err(failed)?;
        let options = Options {
            log: LogOptions { segment_size: 64 << 10, ..LogOptions::default() },
            memtable_size: MEMTABLE_SIZE,
            cache_size: 0,
            partition_bits: identity.partition_bits,
            // Nothing is purged.
            replicated: true,
            ..Options::default()
        };
        let opening = Shard::open_at(disk, HostRuntime, dir, &identity, options, self.moment);
        let replayed = opening.await.map_err(failed)?;
        let prepared = self.reduce(&replayed, &layout, parts).await;
        // Its files are temporary.
        let _ = replayed.close().await;
        prepared
    }

    /// Copies the manifest and the log.
    async fn download(&self, part: &StoredShard, disk: &ScratchDisk) -> Result<()> {
        for file in part.files.iter().filter(|file| !file.is_table() && !file.is_journal()) {
            let bytes = load_file(self.target, file).await.map_err(|error| match error {
                BackupError::Negative(_) => error.with_advice(RECOVER_ADVICE),
                error => error,
            })?;
            disk.write(&Path::new(SHARD_DIR).join(&file.name), &bytes).map_err(write_error)?;
        }
        Ok(())
    }

    async fn reduce(
        &self,
        replayed: &Shard<ScratchDisk, HostRuntime>,
        layout: &Layout,
        parts: &[&StoredShard],
    ) -> Result<SourceShard> {
        let (bits, mut held) = (replayed.partition_bits(), BTreeSet::new());
        let StoredShard { node, shard: number, .. } = *parts[0];
        let log = self.spool_log(replayed, &mut held).await?;
        let is_wanted = |range: &TokenRange| self.groups.iter().any(|it| it.overlaps(range));
        let (mut wanted, mut holes) = tables_of(Owner::of(replayed.identity()), layout, parts);
        wanted.retain(|table| table.live.iter().any(|range| is_wanted(&range)));
        let (surveys, mut tables) =
            (wanted.into_iter().map(|it| self.locate(it, bits)), Vec::new());
        let mut surveys = std::pin::pin!(stream::iter(surveys).buffered(INDEXES_MAX));
        let mut hold = |range: TokenRange| {
            held.extend(range.first.partition(bits).0..=range.last.partition(bits).0);
        };
        while let Some((table, ranges)) = surveys.next().await {
            match unless_damaged(ranges)? {
                Some(ranges) => {
                    ranges.iter().flat_map(|range| table.live.within(range)).for_each(&mut hold);
                    tables.push(table);
                }
                None => holes.extend(table.holes_in(TokenRange::FULL)),
            }
        }
        // The seen-sets are complete only in the wanted groups.
        let parts_of = |hole: Hole| {
            let ranges = self.groups.iter().filter_map(move |it| it.intersection(&hole.range));
            ranges.map(move |range| Hole { range, ..hole })
        };
        let holes = Vec::from_iter(holes.into_iter().flat_map(parts_of));
        let stored_bits = self.backup.partition_bits + layout.splits;
        for (id, replica) in layout.replicas.iter().filter(|(_, it)| !it.seen.is_empty()) {
            // A replica without records can prove that a key was deleted.
            let range = id.range(stored_bits);
            if (is_of_replica(&replica.seen, node) && is_wanted(&range))
                || holes.iter().any(|hole| hole.range.overlaps(&range))
            {
                hold(range);
            }
        }
        let partitions = held.into_iter().map(PartitionId).map(|id| {
            let incarnation = replayed.incarnation(id);
            // The log may claim writes whose successors were left out of its replay.
            let stored = layout.replicas.get(&id.whole(bits - stored_bits));
            let stored = stored.filter(|it| it.incarnation == incarnation);
            Partition {
                range: id.range(bits),
                incarnation,
                base: replayed.with_seen(id, SeenSet::base),
                seen: stored.map(|it| SeenSet::clone(&it.seen)).unwrap_or_default(),
            }
        });
        let page = Page { node, partitions: partitions.collect(), holes };
        Ok(SourceShard { number, log, tables, page })
    }

    /// Writes the records of the log to the spool, and adds their partitions to `held`.
    async fn spool_log(
        &self,
        replayed: &Shard<ScratchDisk, HostRuntime>,
        held: &mut BTreeSet<u32>,
    ) -> Result<Run> {
        let (mut writer, mut written) = (RunWriter::new(Arc::clone(self.spool)), Ok(()));
        let bits = replayed.partition_bits();
        let request = ScanRequest {
            range: TokenRange::FULL,
            after: None,
            namespace: None,
            newer_than: Timestamp::ZERO,
        };
        let mut visit = |record: &RecordRef<'_>| {
            held.insert(record.token.partition(bits).0);
            written = writer.push(record);
            written.is_ok()
        };
        let scanned = replayed.scan(&request, &mut visit).await;
        scanned.map_err(|error| BackupError::Failed(error.to_string()))?;
        written.and_then(|()| writer.finish()).map_err(write_error)
    }

    /// Returns the table, and token ranges that contain all its records.
    async fn locate(
        &self,
        mut table: StoredTable,
        bits: u32,
    ) -> (StoredTable, Result<Vec<TokenRange>>) {
        let ends = table.live.iter().flat_map(|range| [range.first, range.last]);
        let partitions: BTreeSet<PartitionId> = ends.map(|token| token.partition(bits)).collect();
        let ranges = match partitions.len() {
            1 => Ok(table.live.iter().collect()),
            _ => table.spool_index(self.reader, self.spool).await,
        };
        (table, ranges)
    }
}

/// The tables of a shard, newest first, and the holes of those that the node had lost or the backup does not list.
pub(super) fn tables_of(
    owner: Owner,
    layout: &Layout,
    parts: &[&StoredShard],
) -> (Vec<StoredTable>, Vec<Hole>) {
    let files = parts.iter().flat_map(|part| &part.files);
    let files: BTreeMap<&str, &StoredFile> = files.map(|it| (it.name.as_str(), it)).collect();
    let lost = layout.lost.iter().map(|lost| Hole {
        range: lost.range,
        newest: lost.max_timestamp,
        has_amnesia: lost.table == LOG,
    });
    let (mut tables, mut holes) = (Vec::new(), Vec::from_iter(lost));
    for entry in layout.entries() {
        let (id, newest) = (entry.id(), entry.summary.max_timestamp);
        let name = format!("{TABLE_DIR}/{}", id.file_name());
        let Some(file) = files.get(name.as_str()) else {
            tracing::warn!(
                node = parts[0].node,
                shard = owner.shard,
                name,
                "the backup lacks a table"
            );
            holes.extend(entry.live.iter().map(|range| Hole::new(range, newest)));
            continue;
        };
        tables.push(StoredTable {
            object: Object { name: file.object.as_str().into(), size: file.size },
            identity: table_identity(owner, &name, &file.object).expect("the name of a table"),
            live: entry.live.clone(),
            record_count: entry.summary.record_count,
            newest,
            voided: layout.voided.range((id, 0)..=(id, u64::MAX)).map(|it| it.1).collect(),
            condemned: layout.condemned_blocks().filter(|it| it.0 == id).map(|it| it.1).collect(),
            spooled: None,
        });
    }
    (tables, holes)
}

/// Removes all tables from the manifest. Returns the layout that it had.
async fn take_tables(disk: &ScratchDisk, identity: &Identity) -> annulus_engine::Result<Layout> {
    let (mut manifest, layout) =
        Manifest::open(disk.clone(), Path::new(SHARD_DIR), Owner::of(identity)).await?;
    let edit = TableSetEdit {
        removed: layout.entries().map(|entry| entry.id()).collect(),
        facts: EditMetadata { lost: Some(Vec::new()), ..EditMetadata::default() },
        ..TableSetEdit::default()
    };
    manifest.roll(&layout.apply(&edit).expect("the tables are live")).await?;
    Ok(layout)
}

/// Where a log comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Snapshot,
    Tail,
}

/// One log with the records of a snapshot and of its tails, which may overlap.
struct JoinedLog<'a> {
    identity: &'a Identity,
    log: CommitLog<ScratchDisk, HostRuntime>,
    splits: u32,
}

impl<'a> JoinedLog<'a> {
    const DIR: &'static str = "joined";

    /// Begins with the log of the snapshot on `disk`.
    async fn start(disk: &ScratchDisk, identity: &'a Identity) -> annulus_engine::Result<Self> {
        let layout = read_layout(disk, identity).await?;
        let options = LogOptions {
            segment_size: 16 << 20,
            durability: Durability::Periodic { window_ms: 1000 },
            pending_size_max: 64 << 20,
            ..LogOptions::default()
        };
        let end = ReplayEnd::fresh(log_identity(identity), layout.released.next());
        let sink = Box::new(|_: Lsn, _: &ReplayItem<'_>| {});
        let log = CommitLog::start(disk.clone(), HostRuntime, Self::DIR.into(), options, end, sink)
            .await?;
        let mut joined = JoinedLog { identity, log, splits: layout.splits };
        joined.append(disk, Part::Snapshot).await?;
        Ok(joined)
    }

    async fn append(&mut self, disk: &ScratchDisk, part: Part) -> annulus_engine::Result<()> {
        let (layout, log) = (read_layout(disk, self.identity).await?, &self.log);
        let (mut failed, mut splits_here) = (None, layout.splits);
        let mut visit = |_: Lsn, item: ReplayItem<'_>| {
            let appended = match item {
                ReplayItem::Record(record) => log.append(&record).map(drop),
                ReplayItem::Control(Control::Ceiling { .. } | Control::Close) => Ok(()),
                // The records may have moved to a node that had no tail yet.
                ReplayItem::Control(Control::DropPartition { .. }) if part == Part::Tail => Ok(()),
                ReplayItem::Control(Control::Split) => {
                    splits_here += 1;
                    // Where tails overlap both have it.
                    if splits_here <= self.splits {
                        return;
                    }
                    self.splits = splits_here;
                    log.append_control(Control::Split).map(drop)
                }
                ReplayItem::Control(control) => log.append_control(control).map(drop),
            };
            failed = failed.take().or(appended.err());
        };
        let mut relief = || {
            let (is_behind, log) = (log.pending_bytes() > 8 << 20, log.clone());
            let wait = async move { log.wait_durable(log.appended()).await };
            is_behind.then(|| Box::pin(wait) as Relief)
        };
        let (dir, identity) = (Path::new(SHARD_DIR).join(LOG_DIR), log_identity(self.identity));
        let (from, refuse) = (layout.released.next(), OnDamage::Refuse);
        replay_with(disk, &dir, identity, from, refuse, &mut visit, &mut relief).await?;
        failed.map_or(Ok(()), Err)
    }

    /// Replaces the log of the snapshot on `disk`.
    async fn finish(self, disk: &ScratchDisk) -> annulus_engine::Result<()> {
        self.log.close().await?;
        disk.replace_dir(Path::new(Self::DIR), &Path::new(SHARD_DIR).join(LOG_DIR));
        Ok(())
    }
}

async fn read_layout(disk: &ScratchDisk, identity: &Identity) -> annulus_engine::Result<Layout> {
    let dir = Path::new(SHARD_DIR);
    let id = disk.list(dir).await?.iter().filter_map(|name| parse_manifest_name(name)).max();
    let id = id.ok_or_else(|| Error::corrupt(dir, 0, "the manifest is missing"))?;
    let path = dir.join(manifest_name(id));
    let file = disk.open(&path, OpenMode::Read).await?;
    Ok(replay_file(&file, &path, Owner::of(identity), id).await?.layout)
}

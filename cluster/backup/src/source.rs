//! A shard of a backup, reduced to what a restore needs to read its records.
//!
//! The engine replays the shard's manifest and log in a temporary directory, without the tables. That
//! yields the state of each partition, and the records that are only in the log. The directory is then
//! removed.
//!
//! Invariant: a prepared shard holds no descriptor, filter, index or record in memory. Nothing in the
//! target changes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_engine::Error;
use annulus_engine::disk::{Disk as _, OpenMode};
use annulus_engine::identity::Identity;
use annulus_engine::log::{
    CommitLog, Control, Lsn, OnDamage, Relief, ReplayEnd, ReplayItem, replay_with,
};
use annulus_engine::model::{
    OriginId, PartitionId, RecordRef, SeenSet, Timestamp, Token, TokenRange, VersionVector,
    WallMicros,
};
use annulus_engine::options::{Durability, LogOptions, Options};
use annulus_engine::recover::{LOG_DIR, log_identity};
use annulus_engine::shard::{ScanRequest, Shard};
use annulus_engine::sstable::{TableIdentity, file_salt};
use annulus_engine::tables::manifest::{manifest_name, parse_manifest_name, replay_file};
use annulus_engine::tables::store::TABLE_DIR;
use annulus_engine::tables::{EditMetadata, Layout, Manifest, Owner, TableSetEdit};
use futures_util::{StreamExt as _, stream};

use super::local::{HostRuntime, LocalDisk, call};
use super::manifest::{Backup, StoredFile, StoredShard, load_file};
use super::ranges::{Object, RangeReader};
use super::sorter::{Run, RunWriter};
use super::spool::{Spool, write_error};
use super::table::StoredTable;
use super::target::Target;
use super::{BackupError, Result};

/// Memory for the writes that follow a shard's tables; more is written to the directory.
const MEMTABLE_SIZE: usize = 16 << 20;
/// Indexes of one shard that are fetched at once.
const INDEXES_MAX: usize = 8;
const RECOVER_ADVICE: &str = "recover that file, or choose another backup with `--backup NAME`; \
     `annulus backup list` shows them";

/// The tables, log records and partitions of one shard of a backup.
pub(super) struct SourceShard {
    pub(super) node: u32,
    /// The records that are not in its tables.
    pub(super) log: Run,
    /// Newest first.
    pub(super) tables: Vec<StoredTable>,
    /// The partitions of which it has records, in ascending order.
    pub(super) partitions: Vec<Partition>,
    is_damaged: AtomicBool,
}

/// The state of a partition in one shard.
pub(super) struct Partition {
    pub(super) range: TokenRange,
    /// Records of earlier generations are void.
    pub(super) incarnation: u32,
    /// The writes that stored siblings omit, because the shard has seen all of them.
    pub(super) base: VersionVector,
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

impl SourceShard {
    pub(super) fn partition(&self, token: Token) -> Option<&Partition> {
        let index = self.partitions.partition_point(|it| it.range.last < token);
        self.partitions.get(index).filter(|it| it.range.first <= token)
    }

    /// Whether some of its records could not be read.
    pub(super) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    pub(super) fn note_damage(&self) {
        self.is_damaged.store(true, Ordering::Relaxed);
    }

    /// Replaces the error of a damaged table by `None`, because other nodes may have its records.
    pub(super) fn unless_damaged<T>(&self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(damage @ BackupError::Negative(_)) => {
                tracing::warn!(trouble = %damage, "skipping a table of the backup");
                self.note_damage();
                Ok(None)
            }
            result => result.map(Some),
        }
    }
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
        let cluster = u128::from_str_radix(&self.backup.cluster, 16)
            .map_err(|error| BackupError::Negative(format!("{name}: {error}")))?;
        let identity = Identity {
            cluster,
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
        let dir = tempfile::tempdir_in(self.dir).map_err(write_error)?;
        // An identity is created only in an empty directory.
        Identity::create(&LocalDisk, dir.path(), &identity).await.map_err(failed)?;
        let dirs = self.download(parts, dir.path()).await?;
        if dirs.len() > 1 {
            join_logs(&identity, &dirs).await.map_err(failed)?;
        }
        let layout = take_tables(dir.path(), &identity).await.map_err(failed)?;
        let options = Options {
            log: LogOptions { segment_size: 64 << 10, ..LogOptions::default() },
            memtable_size: MEMTABLE_SIZE,
            cache_size: 0,
            partition_bits: identity.partition_bits,
            // Nothing is purged.
            replicated: true,
            ..Options::default()
        };
        let opening =
            Shard::open_at(LocalDisk, HostRuntime, dir.path(), &identity, options, self.moment);
        let replayed = opening.await.map_err(failed)?;
        let prepared = self.reduce(&replayed, &layout, parts).await;
        // Its files are temporary.
        let _ = replayed.close().await;
        prepared
    }

    /// Copies the manifests and logs. Returns the directory of each part; the first one is `dir`.
    async fn download(&self, parts: &[&StoredShard], dir: &Path) -> Result<Vec<PathBuf>> {
        std::fs::create_dir_all(dir.join(TABLE_DIR)).map_err(write_error)?;
        let mut dirs = Vec::new();
        for (number, part) in parts.iter().enumerate() {
            let own =
                if number == 0 { dir.to_owned() } else { dir.join(format!("later-{number}")) };
            std::fs::create_dir_all(own.join(LOG_DIR)).map_err(write_error)?;
            for file in part.files.iter().filter(|file| !file.is_table() && !file.is_journal()) {
                let bytes = load_file(self.target, file).await.map_err(|error| match error {
                    BackupError::Negative(_) => error.with_advice(RECOVER_ADVICE),
                    error => error,
                })?;
                std::fs::write(own.join(&file.name), bytes).map_err(write_error)?;
            }
            dirs.push(own);
        }
        Ok(dirs)
    }

    async fn reduce(
        &self,
        replayed: &Shard<LocalDisk, HostRuntime>,
        layout: &Layout,
        parts: &[&StoredShard],
    ) -> Result<SourceShard> {
        let (bits, mut held) = (replayed.partition_bits(), BTreeSet::new());
        let is_lost = |group| layout.lost.iter().any(|lost| lost.range.overlaps(group));
        let mut shard = SourceShard {
            node: parts[0].node,
            log: self.spool_log(replayed, &mut held).await?,
            tables: Vec::new(),
            partitions: Vec::new(),
            is_damaged: AtomicBool::new(self.groups.iter().any(is_lost)),
        };
        let tables = self.tables_of(replayed.identity(), layout, parts);
        let surveys = stream::iter(tables).map(|table| self.survey(table, bits));
        let mut surveys = std::pin::pin!(surveys.buffered(INDEXES_MAX));
        while let Some(surveyed) = surveys.next().await {
            let Some((table, ranges)) = shard.unless_damaged(surveyed)? else { continue };
            for live in ranges.iter().flat_map(|range| table.live.within(range)) {
                held.extend(live.first.partition(bits).0..=live.last.partition(bits).0);
            }
            shard.tables.push(table);
        }
        let partitions = held.into_iter().map(PartitionId).map(|id| Partition {
            range: id.range(bits),
            incarnation: replayed.incarnation(id),
            base: replayed.with_seen(id, SeenSet::base),
        });
        shard.partitions = partitions.collect();
        Ok(shard)
    }

    /// Writes the records of the log to the spool, and adds their partitions to `held`.
    async fn spool_log(
        &self,
        replayed: &Shard<LocalDisk, HostRuntime>,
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

    /// The tables that are live in the wanted groups, newest first.
    fn tables_of(
        &self,
        identity: &Identity,
        layout: &Layout,
        parts: &[&StoredShard],
    ) -> Vec<Result<StoredTable>> {
        let files = parts.iter().flat_map(|part| &part.files);
        let files: BTreeMap<&str, &StoredFile> = files.map(|it| (it.name.as_str(), it)).collect();
        let wanted =
            layout.entries().filter(|it| self.groups.iter().any(|group| it.live.overlaps(group)));
        let tables = wanted.map(|entry| {
            let (id, Identity { node, shard, .. }) = (entry.id(), identity);
            let name = format!("{TABLE_DIR}/{}", id.file_name());
            let file = files.get(name.as_str()).ok_or_else(|| {
                BackupError::Negative(format!("node {} shard {shard}: {name} is missing", node.0))
            })?;
            let (salt, path) =
                (file_salt(Owner::of(identity).cluster, *shard, id), PathBuf::from(&file.object));
            Ok(StoredTable {
                object: Object { name: file.object.as_str().into(), size: file.size },
                identity: TableIdentity { id, salt, path },
                live: entry.live.clone(),
                voided: layout.voided.range((id, 0)..=(id, u64::MAX)).map(|it| it.1).collect(),
                condemned: layout
                    .condemned_blocks()
                    .filter(|it| it.0 == id)
                    .map(|it| it.1)
                    .collect(),
                spooled: None,
            })
        });
        tables.collect()
    }

    /// Returns the table, and token ranges that contain all its records.
    async fn survey(
        &self,
        table: Result<StoredTable>,
        bits: u32,
    ) -> Result<(StoredTable, Vec<TokenRange>)> {
        let mut table = table?;
        let ends = table.live.iter().flat_map(|range| [range.first, range.last]);
        let partitions: BTreeSet<PartitionId> = ends.map(|token| token.partition(bits)).collect();
        let ranges = match partitions.len() {
            1 => table.live.iter().collect(),
            _ => table.spool_index(self.reader, self.spool).await?,
        };
        Ok((table, ranges))
    }
}

/// Removes all tables from the manifest in `dir`. Returns the layout that it had.
async fn take_tables(dir: &Path, identity: &Identity) -> annulus_engine::Result<Layout> {
    let (mut manifest, layout) = Manifest::open(LocalDisk, dir, Owner::of(identity)).await?;
    let edit = TableSetEdit {
        removed: layout.entries().map(|entry| entry.id()).collect(),
        facts: EditMetadata { lost: Some(Vec::new()), ..EditMetadata::default() },
        ..TableSetEdit::default()
    };
    manifest.roll(&layout.apply(&edit).expect("the tables are live")).await?;
    Ok(layout)
}

/// Replaces the log of the first directory by one with the records of all, which may overlap.
async fn join_logs(identity: &Identity, dirs: &[PathBuf]) -> annulus_engine::Result<()> {
    let disk = &LocalDisk;
    let (own, joined) = (&dirs[0], dirs[0].join("joined"));
    let log_identity = log_identity(identity);
    let mut layouts = Vec::new();
    for dir in dirs {
        let names = disk.list(dir).await?;
        let id = names.iter().filter_map(|name| parse_manifest_name(name)).max();
        let id = id.ok_or_else(|| Error::corrupt(dir, 0, "the manifest is missing"))?;
        let path = dir.join(manifest_name(id));
        let file = disk.open(&path, OpenMode::Read).await?;
        layouts.push(replay_file(&file, &path, Owner::of(identity), id).await?.layout);
    }
    let options = LogOptions {
        segment_size: 16 << 20,
        durability: Durability::Periodic { window_ms: 1000 },
        pending_size_max: 64 << 20,
        ..LogOptions::default()
    };
    let end = ReplayEnd::fresh(log_identity, layouts[0].released.next());
    let sink = Box::new(|_: Lsn, _: &ReplayItem<'_>| {});
    let log = CommitLog::start(LocalDisk, HostRuntime, joined.clone(), options, end, sink).await?;
    let mut splits = layouts[0].splits;
    for (dir, layout) in dirs.iter().zip(&layouts) {
        let (mut failed, mut splits_here) = (None, layout.splits);
        let mut visit = |_: Lsn, item: ReplayItem<'_>| {
            let appended = match item {
                ReplayItem::Record(record) => log.append(&record).map(drop),
                ReplayItem::Control(Control::Ceiling { .. } | Control::Close) => Ok(()),
                // The records may have moved to a node that had no tail yet.
                ReplayItem::Control(Control::DropPartition { .. }) if dir != own => Ok(()),
                ReplayItem::Control(Control::Split) => {
                    splits_here += 1;
                    // Where tails overlap both have it.
                    if splits_here <= splits {
                        return;
                    }
                    splits = splits_here;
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
        let (from, refuse) = (layout.released.next(), OnDamage::Refuse);
        replay_with(disk, &dir.join(LOG_DIR), log_identity, from, refuse, &mut visit, &mut relief)
            .await?;
        if let Some(error) = failed {
            return Err(error);
        }
    }
    log.close().await?;
    let log_dir = own.join(LOG_DIR);
    call("remove", &log_dir, std::fs::remove_dir_all(&log_dir))?;
    call("rename", &joined, std::fs::rename(&joined, &log_dir))
}

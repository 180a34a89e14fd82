//! Finds the holes of a stored backup without restoring it, for a new backup and for `backup verify`.
//!
//! Each shard's manifest states which records the node had lost, and which blocks it still needs. Only the needed blocks
//! among a table's bad ranges are read, with the cursor of a restore. The logs are replayed too.
//!
//! Invariant: a restore finds the same holes, as long as the stored files match their checksums.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use annulus_engine::model::{PartitionId, Timestamp, TokenRange};
use annulus_engine::tables::manifest::{parse_manifest_name, replay_file};
use annulus_engine::tables::{Layout, Owner};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::task::LocalSet;

use super::bad_ranges::BadRanges;
use super::cursor::TableCursor;
use super::exactness::Flaws;
use super::holes::{Hole, Page};
use super::local::BytesFile;
use super::manifest::{Backup, StoredShard, load_file};
use super::ranges::RangeReader;
use super::source::{Preparation, tables_of};
use super::spool::{Spool, write_error};
use super::table::{StoredTable, touching, unless_damaged};
use super::table_check::owner_of;
use super::target::Target;
use super::{BackupError, Result};

/// Shards that are examined at once.
const SHARDS_MAX: usize = 4;
/// Bytes of one read of a table, and of the cache for the ends of reads.
const READ_SIZE: usize = 1 << 20;

/// The result of [`survey`].
#[derive(Default)]
pub(super) struct Survey {
    pub(super) flaws: Flaws,
    /// The objects of the tables with holes.
    pub(super) tables: BTreeSet<String>,
    /// A description of each flaw, with its node.
    pub(super) findings: Vec<(u32, String)>,
}

/// The holes of one shard, each with the object of its table if the backup has one.
type ShardHoles = Vec<(Option<Arc<str>>, Hole)>;

/// Examines a backup. A table whose bad ranges are unknown is read completely.
pub(super) async fn survey(target: &Target, backup: &Backup) -> Result<Survey> {
    let reader = &RangeReader::new(target.clone(), READ_SIZE);
    let is_missing = |it: &&StoredShard| {
        backup.interval.iter().any(|interval| interval.missing_shards.contains(it.node, it.shard))
    };
    let shards = stream::iter(backup.shards.iter().filter(|it| !is_missing(it)));
    let examined = shards.map(async |it| (it, find_holes(target, backup, it, reader).await));
    let (mut survey, mut readable) = (Survey::default(), Vec::new());
    for (shard, holes) in examined.buffered(SHARDS_MAX).collect::<Vec<_>>().await {
        let Some(holes) = survey.unless_unreadable(backup, shard, holes)? else { continue };
        for object in BTreeSet::from_iter(holes.iter().map(|(object, _)| object)) {
            let finding = match object {
                Some(object) => format!("{object}: it has damaged blocks"),
                None => format!("node {} shard {}: some records are lost", shard.node, shard.shard),
            };
            survey.findings.push((shard.node, finding));
            survey.tables.extend(object.as_deref().map(str::to_owned));
        }
        readable.push((shard, Vec::from_iter(holes.into_iter().map(|(_, hole)| hole))));
    }
    // The engine spawns the tasks of a shard.
    LocalSet::new().run_until(survey.add_pages(target, backup, readable, reader)).await?;
    Ok(survey)
}

impl Survey {
    /// Records the result in the manifest of a new backup.
    pub(super) fn record_in(&self, backup: &mut Backup) {
        backup.damaged_nodes = self.flaws.nodes();
        backup.damaged_namespaces = backup.damaged_names(&self.flaws);
        for shard in &mut backup.shards {
            let is_examined = !self.flaws.unreadable.contains(shard.node, shard.shard);
            for file in shard.files.iter_mut().filter(|file| file.is_table()) {
                file.has_holes = self.tables.contains(&file.object);
                if is_examined && !file.has_holes {
                    file.bad_ranges.get_or_insert_default();
                }
            }
        }
    }

    fn unless_unreadable<T>(
        &mut self,
        backup: &Backup,
        shard: &StoredShard,
        result: Result<T>,
    ) -> Result<Option<T>> {
        let Err(BackupError::Negative(damage)) = result else { return result.map(Some) };
        backup.add_shard(&mut self.flaws.unreadable, shard.node, shard.shard);
        self.findings.push((shard.node, damage));
        Ok(None)
    }

    /// Opens the shards as a restore does, for their seen-sets in the partitions with holes.
    async fn add_pages(
        &mut self,
        target: &Target,
        backup: &Backup,
        shards: Vec<(&StoredShard, Vec<Hole>)>,
        reader: &Arc<RangeReader>,
    ) -> Result<()> {
        let dir = &std::env::temp_dir();
        let spool = &match Spool::create(dir).map_err(write_error) {
            Ok(spool) => Arc::new(spool),
            Err(error) => {
                tracing::warn!(%error, "cannot check whether other replicas have the damaged records");
                self.flaws.pages.extend(shards.into_iter().map(|(shard, mut holes)| {
                    holes.iter_mut().for_each(|hole| hole.has_amnesia = true);
                    Page { node: shard.node, partitions: Vec::new(), holes }
                }));
                return Ok(());
            }
        };
        let holes = shards.iter().flat_map(|(_, holes)| holes);
        let groups = &partitions_of(holes, backup.partition_bits);
        let moment =
            if backup.interval.is_some() { Timestamp::MAX } else { Timestamp(backup.moment) };
        let preparation = &Preparation { target, backup, moment, groups, dir, reader, spool };
        let pages = stream::iter(shards).map(async |(shard, holes)| {
            (shard, preparation.prepare(&[shard]).await.map(|it| Page { holes, ..it.page }))
        });
        for (shard, page) in pages.buffered(SHARDS_MAX).collect::<Vec<_>>().await {
            let page = self.unless_unreadable(backup, shard, page)?;
            self.flaws.pages.extend(page);
        }
        Ok(())
    }
}

/// The token ranges of the partitions with holes. Adjacent ones are joined.
fn partitions_of<'a>(holes: impl Iterator<Item = &'a Hole>, bits: u32) -> Vec<TokenRange> {
    let ids =
        holes.flat_map(|it| it.range.first.partition(bits).0..=it.range.last.partition(bits).0);
    let ids = Vec::from_iter(BTreeSet::from_iter(ids));
    let range = |id| PartitionId(id).range(bits);
    let runs = ids.chunk_by(|a, b| a + 1 == *b);
    runs.map(|run| TokenRange { first: range(run[0]).first, last: range(run[run.len() - 1]).last })
        .collect()
}

/// # Errors
/// [`BackupError::Negative`] if the shard's manifest is damaged.
async fn find_holes(
    target: &Target,
    backup: &Backup,
    shard: &StoredShard,
    reader: &Arc<RangeReader>,
) -> Result<ShardHoles> {
    let owner = owner_of(backup.cluster_id()?, shard.shard);
    let (tables, lost) = tables_of(owner, &load_layout(target, shard, owner).await?, &[shard]);
    let files = shard.files.iter().map(|file| (file.object.as_str(), file.bad_ranges));
    let bad_ranges = BTreeMap::from_iter(files);
    let found = stream::iter(tables).then(async |table| {
        // A condemned block can match its checksum.
        let is_all_void = table.condemned.iter().all(|offset| table.voided.contains(offset));
        let bad =
            bad_ranges[&*table.object.name].filter(|_| is_all_void).unwrap_or_else(BadRanges::all);
        let ranges =
            Vec::from_iter(bad.iter().flat_map(|it| table.holes_in(it)).map(|it| it.range));
        let (object, reader) = (Arc::clone(&table.object.name), Arc::clone(reader));
        if ranges.is_empty() {
            return Ok(Vec::new());
        }
        let holes = target.blocking(&object, move |_| Ok(scan(&table, &ranges, &reader))).await??;
        Ok::<ShardHoles, BackupError>(
            holes.into_iter().map(|it| (Some(Arc::clone(&object)), it)).collect(),
        )
    });
    let mut holes: ShardHoles = found.try_concat().await?;
    holes.extend(lost.into_iter().map(|hole| (None, hole)));
    Ok(holes)
}

async fn load_layout(target: &Target, shard: &StoredShard, owner: Owner) -> Result<Layout> {
    let damaged = |what: &dyn std::fmt::Display| {
        BackupError::Negative(format!("node {} shard {}: {what}", shard.node, shard.shard))
    };
    let manifests = shard.files.iter().filter_map(|it| Some((parse_manifest_name(&it.name)?, it)));
    let (id, file) =
        manifests.max_by_key(|(id, _)| *id).ok_or_else(|| damaged(&"the manifest is missing"))?;
    let bytes = BytesFile(load_file(target, file).await?.into());
    let replayed = replay_file(&bytes, Path::new(&file.object), owner, id).await;
    replayed.map(|it| it.layout).map_err(|error| damaged(&error))
}

/// Reads live ranges of a table, and returns their holes. Blocks the calling thread.
fn scan(
    table: &StoredTable,
    ranges: &[TokenRange],
    reader: &Arc<RangeReader>,
) -> Result<Vec<Hole>> {
    let Some(all) = unless_damaged(table.fetch_blocks(reader))? else {
        return Ok(table.holes_in(TokenRange::FULL));
    };
    let mut holes = Vec::new();
    for &range in ranges {
        let mut cursor = TableCursor::new(table, reader, range, touching(&all, range));
        while cursor.advance(|_| READ_SIZE as u64)?.is_some() {}
        holes.extend(cursor.take_holes());
    }
    Ok(holes)
}

//! Restores synthetic backups of one and of ten times a size, and counts what that takes.

use std::io::Write as _;

use annulus_engine::disk::{Disk as _, File as _, OpenMode};
use annulus_engine::identity::Identity;
use annulus_engine::model::rng::Rng;
use annulus_engine::model::{
    Dot, Kind, OriginId, PartitionId, RecordRef, SeenSet, Value, WallMicros,
};
use annulus_engine::sstable::table::read_footer;
use annulus_engine::sstable::{TableId, TableIdentity, TableOptions, TableWriter, file_salt};
use annulus_engine::tables::{
    AddedTable, Consumed, Layout, Level, Manifest, Owner, Replica, TableSetEdit, TableSummary,
};
use annulus_node::metadata::namespaces::{Mode, Settings};
use flate2::write::GzEncoder;

use super::*;
use crate::history::StoredNamespace;
use crate::local::{BytesFile, ScratchDisk};
use crate::manifest::Backup;
use crate::merger::Merger;
use crate::testing::{open_target, run};

/// 128 partitions in each placement group.
const BITS: u32 = 10;
const PARTITIONS: u32 = 128;
const NAMESPACE: NamespaceId = NamespaceId(0);

/// A key's token and its timestamp, which is also the start of its value. Odd timestamps delete.
type Write = (Token, u64);

/// A backup under construction.
struct Builder {
    dir: tempfile::TempDir,
    target: Target,
    backup: Backup,
}

/// What a restore has found, and what it took.
struct Outcome {
    live: Vec<Write>,
    damaged_nodes: BTreeSet<u32>,
    open_tables_max: usize,
    requests: u64,
    /// Bytes read, over the size of the tables.
    amplification: f64,
}

fn partition(index: u32) -> PartitionId {
    PartitionId(NAMESPACE.placement_group().range().first.partition(BITS).0 + index)
}

/// `count` writes to a partition, evenly spread.
fn writes(index: u32, count: u64, timestamp: u64) -> impl Iterator<Item = Write> {
    let range = partition(index).range(BITS);
    let step = (range.last.0 - range.first.0) / count;
    (0..count).map(move |key| (Token(range.first.0 + key * step), timestamp))
}

impl Builder {
    fn new(is_encrypted: bool) -> Builder {
        let (dir, mut backup) = (tempfile::tempdir().unwrap(), Backup::new("test".to_owned()));
        (backup.cluster, backup.partition_bits) = ("1".to_owned(), BITS);
        Builder { target: open_target(dir.path(), is_encrypted), dir, backup }
    }

    /// Adds a node with one shard. Its tables get the IDs from 1, and `edit` applies after them.
    async fn add_node(&mut self, tables: &[(Level, Vec<Write>)], edit: &TableSetEdit) {
        let node = u32::try_from(self.backup.shards.len()).unwrap() + 1;
        let (disk, dir) = (ScratchDisk::new(self.dir.path()), Path::new("shard"));
        let mut added = Vec::new();
        for (id, (level, writes)) in (1..).map(TableId).zip(tables) {
            let summary = write_table(&disk, &dir.join(id.file_name()), id, writes).await;
            added.push(AddedTable { level: *level, summary });
        }
        let layout = Layout::default().apply(&TableSetEdit { added, ..TableSetEdit::default() });
        let owner = Owner::of(&Identity {
            cluster: 1,
            node: OriginId(node),
            shard: 0,
            shard_count: 1,
            hash_seed: 0,
            partition_bits: BITS,
            created: WallMicros(0),
        });
        let layout = layout.unwrap().apply(edit).unwrap();
        Manifest::create(disk.clone(), dir, owner, &layout).await.unwrap();
        let mut files = Vec::new();
        for name in disk.list(dir).await.unwrap() {
            let file = disk.open(&dir.join(&name), OpenMode::Read).await.unwrap();
            let mut bytes = file.read_at(0, usize::MAX).await.unwrap().to_vec();
            let (size, crc32c) = (bytes.len() as u64, crc32c::crc32c(&bytes));
            let (name, object) = if name.ends_with(".sst") {
                (format!("table/{name}"), format!("{node}/{name}"))
            } else {
                let mut packed = GzEncoder::new(Vec::new(), flate2::Compression::fast());
                packed.write_all(&bytes).unwrap();
                bytes = packed.finish().unwrap();
                (name.clone(), format!("{node}/{name}.gz"))
            };
            self.target.put(&object, bytes).await.unwrap();
            files.push(StoredFile { name, object, size, crc32c, ..StoredFile::default() });
        }
        self.backup.shards.push(StoredShard { node, files, ..StoredShard::default() });
    }

    async fn restore(&self) -> Outcome {
        let stored = StoredNamespace {
            id: 0,
            name: "a".to_owned(),
            settings: Settings::default(),
            quota: Default::default(),
            changes_ms: None,
            separate: false,
        };
        let plan = Plan {
            backup: self.backup.clone(),
            writes: Writes::Tails(Vec::new(), Timestamp::MAX),
            namespaces: vec![(stored, "a".to_owned())],
            time_us: 0,
            missing_nodes: Vec::new(),
            ends_at_gap: false,
        };
        let scratch = tempfile::tempdir_in(self.dir.path()).unwrap();
        let sources = Sources::open(&self.target, &plan, Share::ALL, scratch.path()).await.unwrap();
        assert_eq!(std::fs::read_dir(scratch.path()).unwrap().count(), 0);
        tokio::task::spawn_blocking(move || read_all(&sources)).await.unwrap()
    }
}

async fn write_table(
    disk: &ScratchDisk,
    path: &Path,
    id: TableId,
    writes: &[Write],
) -> TableSummary {
    let file = disk.open(path, OpenMode::Create).await.unwrap();
    let identity = TableIdentity { id, salt: file_salt(1, 0, id), path: path.to_owned() };
    let options = TableOptions { partition_bits: BITS, ..TableOptions::default() };
    let (mut writer, mut rng) = (TableWriter::new(file, identity, options), Rng::new(id.0));
    for &(token, timestamp) in writes {
        let mut value = [0; 1_000];
        rng.fill(&mut value);
        value[..8].copy_from_slice(&timestamp.to_le_bytes());
        let is_delete = timestamp % 2 == 1;
        let record = RecordRef {
            token,
            namespace: NAMESPACE,
            incarnation: 1,
            kind: if is_delete { Kind::Delete } else { Kind::Put },
            dot: Dot { origin: OriginId(1), sequence: timestamp },
            timestamp: Timestamp(timestamp),
            expiry_ms: 0,
            key: &token.0.to_be_bytes(),
            value: if is_delete { Value::EMPTY } else { Value::Whole(&value) },
        };
        writer.add(&record).unwrap();
    }
    let meta = writer.finish().await.unwrap();
    TableSummary {
        id,
        size: meta.size,
        span: meta.token_range(),
        record_count: writes.len() as u64,
        tombstone_count: 0,
        expiring_count: 0,
        min_expiry_ms: 0,
        max_expiry_ms: 0,
        max_timestamp: meta.max_timestamp,
        written_ms: 0,
    }
}

fn read_all(sources: &Sources) -> Outcome {
    let (group, mut live, mut open_tables_max) =
        (NAMESPACE.placement_group().range(), Vec::new(), 0);
    let mut holes = Vec::new();
    for segment in (0..STRIPES).flat_map(|stripe| sources.segments(group, stripe)) {
        let mut merger = Merger::new(sources, &segment);
        while merger.next_key().unwrap() {
            for found in merger.live_values(Mode::Lww, WallMicros(0)).unwrap() {
                let timestamp = u64::from_le_bytes(*found.value.first_chunk().unwrap());
                live.push((merger.key().token, timestamp));
            }
        }
        open_tables_max = open_tables_max.max(merger.open_tables_max);
        holes.append(&mut merger.found_holes);
    }
    Outcome {
        live,
        damaged_nodes: sources.damaged_nodes(&sources.flaws(&holes)),
        open_tables_max,
        requests: sources.reader.request_count(),
        amplification: sources.reader.fetched_bytes() as f64 / sources.table_bytes() as f64,
    }
}

/// Three replicas of each partition. Each node has an upper table that spans all its partitions, and a
/// last-level table for every `per_table` of them.
async fn restore_cluster(nodes: u32, per_table: usize, is_encrypted: bool) -> Outcome {
    let mut builder = Builder::new(is_encrypted);
    for node in 0..nodes {
        let held: Vec<u32> = (0..PARTITIONS).filter(|index| (index + node) % nodes < 3).collect();
        let all = |held: &[u32], count, timestamp| {
            Vec::from_iter(held.iter().flat_map(|index| writes(*index, count, timestamp)))
        };
        let mut tables = vec![(Level::Upper { order: 1 }, all(&held, 1, 4))];
        tables.extend(held.chunks(per_table).map(|held| (Level::Last, all(held, 12, 2))));
        builder.add_node(&tables, &TableSetEdit::default()).await;
    }
    let outcome = builder.restore().await;
    let expected = (0..PARTITIONS).flat_map(|it| writes(it, 1, 4).chain(writes(it, 12, 2).skip(1)));
    assert!(outcome.live == Vec::from_iter(expected) && outcome.damaged_nodes.is_empty());
    // These tables are so small that the units at the boundaries of segments matter: a unit is fetched
    // again if one segment needs all of it and the next one a part.
    assert!(outcome.amplification <= 1.5, "read {} times the tables", outcome.amplification);
    outcome
}

#[test]
fn open_tables_and_bytes_read_do_not_grow_with_the_tables() {
    for (per_table, is_encrypted) in [(40, false), (4, false), (4, true), (1, false)] {
        assert_eq!(run(restore_cluster(3, per_table, is_encrypted)).open_tables_max, 3 * 2);
    }
}

#[test]
fn open_tables_and_bytes_read_do_not_grow_with_the_shards() {
    for nodes in [8, 80] {
        let outcome = run(restore_cluster(nodes, 8, false));
        assert!(outcome.open_tables_max <= SEGMENT_SHARDS_MAX * 2, "{}", outcome.open_tables_max);
    }
}

#[test]
fn large_table_is_read_in_large_ranges() {
    run(async {
        let (mut builder, all) = (Builder::new(false), Vec::from_iter(writes(0, 10_000, 2)));
        builder.add_node(&[(Level::Last, all.clone())], &TableSetEdit::default()).await;
        let outcome = builder.restore().await;
        assert!(outcome.live == all);
        assert!(outcome.requests <= 16 && outcome.amplification <= 1.01, "{}", outcome.requests);
    });
}

#[test]
fn tombstones_consumed_ranges_and_dropped_partitions_hide_records() {
    run(async {
        let mut builder = Builder::new(false);
        let old = Vec::from_iter((0..4).flat_map(|index| writes(index, 2, 2)));
        let mut edit = TableSetEdit::default();
        edit.consumed.push(Consumed {
            table: TableId(1),
            range: partition(1).range(BITS),
            bytes: 0,
        });
        edit.facts.replicas.push((partition(2), Replica { incarnation: 2, ..Replica::default() }));
        builder.add_node(&[(Level::Upper { order: 1 }, old)], &edit).await;
        builder
            .add_node(&[(Level::Last, writes(3, 1, 3).collect())], &TableSetEdit::default())
            .await;
        let expected = writes(0, 2, 2).chain(writes(3, 2, 2).skip(1));
        assert_eq!(builder.restore().await.live, Vec::from_iter(expected));
    });
}

#[test]
fn damage_loses_only_what_cannot_be_read() {
    run(async {
        let (mut builder, all) = (Builder::new(false), Vec::from_iter(writes(0, 100, 2)));
        builder.add_node(&[(Level::Last, all.clone())], &TableSetEdit::default()).await;
        let path = builder.dir.path().join("target/1").join(TableId(1).file_name());
        let intact = std::fs::read(&path).unwrap();
        let identity =
            TableIdentity { id: TableId(1), salt: file_salt(1, 0, TableId(1)), path: path.clone() };
        let file = BytesFile(intact.as_slice().into());
        let index_at =
            usize::try_from(read_footer(&file, &identity).await.unwrap().index_offset()).unwrap();
        let (block, index, footer) = (50_000, index_at + 40, intact.len() - 9);
        for (offsets, keys, is_reported) in [
            (&[block][..], 90..100, true),
            (&[index], 100..101, false),
            (&[footer], 100..101, false),
            (&[index, block], 90..100, true),
            (&[footer, 5, block], 85..100, true),
        ] {
            let mut bytes = intact.clone();
            offsets.iter().for_each(|offset| bytes[*offset] ^= 1);
            std::fs::write(&path, bytes).unwrap();
            let outcome = builder.restore().await;
            assert!(keys.contains(&outcome.live.len()), "{offsets:?}: {}", outcome.live.len());
            assert_eq!(outcome.damaged_nodes.contains(&1), is_reported, "{offsets:?}");
        }
    });
}

#[test]
fn replica_without_records_proves_that_a_key_beside_a_hole_was_deleted() {
    for is_missing in [false, true] {
        run(async {
            let (mut builder, mut edit) = (Builder::new(false), TableSetEdit::default());
            let mut seen = SeenSet::new();
            seen.void_up_to(OriginId(1), 3, Timestamp(3));
            let replica = Replica { incarnation: 1, seen: seen.into() };
            edit.facts.replicas.push((partition(0), replica));
            let [values, tombstones] = [2, 3].map(|it| Vec::from_iter(writes(0, 100, it)));
            let tables = [(Level::Last, values), (Level::Upper { order: 1 }, tombstones)];
            builder.add_node(&tables, &edit).await;
            builder.add_node(&[], &edit).await;
            let path = builder.dir.path().join("target/1").join(TableId(2).file_name());
            let mut bytes = std::fs::read(&path).unwrap();
            bytes[40] ^= 1;
            if is_missing { std::fs::remove_file(path) } else { std::fs::write(path, bytes) }
                .unwrap();
            let outcome = builder.restore().await;
            assert_eq!((outcome.live, outcome.damaged_nodes), (Vec::new(), [1].into()));
        });
    }
}

#[test]
fn condemned_block_is_skipped_although_it_is_readable() {
    let (void, condemned) = ((TableId(1), 0), (TableId(1), 1 << 63));
    for (voided, keys, is_reported) in [
        (vec![void], 100..101, false),
        (vec![void, condemned], 90..100, false),
        (vec![condemned], 90..100, true),
    ] {
        run(async {
            let (mut builder, mut edit) = (Builder::new(false), TableSetEdit::default());
            edit.facts.voided = Some(voided.clone());
            builder.add_node(&[(Level::Last, Vec::from_iter(writes(0, 100, 2)))], &edit).await;
            let outcome = builder.restore().await;
            assert!(keys.contains(&outcome.live.len()), "{voided:?}: {}", outcome.live.len());
            assert_eq!(outcome.damaged_nodes.contains(&1), is_reported, "{voided:?}");
        });
    }
}

#[test]
fn partition_that_was_not_split_belongs_to_all_its_segments() {
    let range = |first, last| TokenRange { first: Token(first), last: Token(last) };
    let mut held = vec![(range(0, 99), 0)];
    held.extend((1..=20).map(|shard| (range(shard as u64 * 4, shard as u64 * 4 + 3), shard)));
    let segments = divide(range(0, 99), &held);
    let ranges: Vec<TokenRange> = segments.iter().map(|segment| segment.range).collect();
    assert_eq!(ranges, [range(0, 31), range(32, 63), range(64, 99)]);
    assert!(segments.iter().all(|segment| segment.shards[&0] == segment.range));
}

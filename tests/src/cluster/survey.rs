//! Lists the intact records on the disk of a shard, whether its node runs or not.
//!
//! Invariant: it reads a copy of the durable bytes on an executor of its own, so no time passes and the node notices
//! nothing. It uses only the decoders of the file formats, and never what a shard reports about its damage.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use annulus_engine::Result;
use annulus_engine::buffer::AlignedBuf;
use annulus_engine::disk::{Disk as _, File, OpenMode};
use annulus_engine::identity::Identity;
use annulus_engine::log::{Control, OnDamage, ReplayItem, replay_with};
use annulus_engine::model::siblings::KeyState;
use annulus_engine::model::{Kind, NamespaceId, RecordRef, SeenSet, Token, TokenRange};
use annulus_engine::recover::{LOG_DIR, log_identity};
use annulus_engine::sim::{SimDisk, SimExecutor, SimRuntime};
use annulus_engine::sstable::format::{BLOCK_UNIT, BlockHeader};
use annulus_engine::sstable::{Block, BlockHandle, Table, TableIdentity, file_salt};
use annulus_engine::tables::manifest::{manifest_name, parse_manifest_name, replay_file};
use annulus_engine::tables::store::TABLE_DIR;
use annulus_engine::tables::{Entry, Layout, Owner};
use annulus_net::wire::fields::Version;
use annulus_node::with_client_record;

use super::host::{identity, shard_dir};
use super::{SimCluster, has_registers};
use crate::network::ShardAddress;

/// A record in a table or in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    /// The token of its key.
    pub token: Token,
    /// Its namespace.
    pub namespace: NamespaceId,
    /// Orders the records of a key. For a linearizable key it is the ballot.
    pub version: Version,
    /// The writes that it contains, under the versions that clients know. Only siblings are more than one.
    pub writes: Vec<Version>,
    /// See [`Token::for_key`].
    pub(super) own_token: Token,
    partition_generation: u32,
}

/// An intact block of a live table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoredBlock {
    pub(super) table: PathBuf,
    pub(super) bytes: Range<u64>,
    /// The tokens that the index assigns to it, or those of the table if that cannot be opened.
    pub(super) tokens: TokenRange,
    /// Whether the table can be opened. For its only block, `tokens` does not show that.
    is_indexed: bool,
    pub(super) records: Vec<StoredRecord>,
}

/// What is intact on the disk of a shard.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) blocks: Vec<StoredBlock>,
    /// The records that are only in the log.
    pub(super) logged: Vec<StoredRecord>,
    /// Whether the files prove that synced records of the log are missing.
    pub(super) is_log_damaged: bool,
    /// By partition, the writes that were merged into the tables.
    pub(super) seen: Vec<(TokenRange, Rc<SeenSet>)>,
    /// Partitions, each with its last generation that was dropped.
    dropped: Vec<(TokenRange, u32)>,
}

impl SimCluster {
    /// The intact records of all disks of a node, including hints and records that newer ones hide.
    #[must_use]
    pub fn stored_records(&self, node: u32) -> Vec<StoredRecord> {
        self.survey_shards(node).iter().flat_map(Survey::records).cloned().collect()
    }

    pub(super) fn survey_shards(&self, node: u32) -> Vec<Survey> {
        (0..self.shard_count(node)).map(|shard| self.survey(ShardAddress { node, shard })).collect()
    }

    pub(super) fn survey(&self, address: ShardAddress) -> Survey {
        let copy = |disk: &SimDisk, runtime: &SimRuntime| Some(disk.durable_copy_onto(runtime));
        self.survey_copy(address, copy).expect("there is a copy")
    }

    /// If files of the shard were damaged since the last call: the survey from before that.
    pub(super) fn take_undamaged_survey(&self, address: ShardAddress) -> Option<Survey> {
        self.survey_copy(address, SimDisk::take_undamaged_onto)
    }

    fn survey_copy(
        &self,
        address: ShardAddress,
        copy: impl Fn(&SimDisk, &SimRuntime) -> Option<SimDisk>,
    ) -> Option<Survey> {
        let host = &self.nodes[address.node as usize].hosts[address.shard as usize];
        let executor = SimExecutor::new(0);
        let disk = copy(&host.disk, &executor.runtime())?;
        host.flaky_tables.iter().for_each(|table| _ = disk.remove_file(table));
        Some(executor.run(Survey::of(&disk, &identity(address, &self.common))))
    }
}

impl Survey {
    pub(super) fn records(&self) -> impl Iterator<Item = &StoredRecord> {
        self.blocks.iter().flat_map(|block| &block.records).chain(&self.logged)
    }

    async fn of(disk: &SimDisk, identity: &Identity) -> Survey {
        let (dir, owner) = (shard_dir(identity), Owner::of(identity));
        let mut survey = Survey::default();
        let Some(layout) = read_layout(disk, &dir, owner).await else { return survey };
        let bits = identity.partition_bits + layout.splits;
        for (partition, replica) in layout.replicas.iter() {
            survey.seen.push((partition.range(bits), Rc::clone(&replica.seen)));
            survey.dropped.push((partition.range(bits), replica.incarnation - 1));
        }
        for entry in layout.entries() {
            let blocks = read_table(disk, &dir, owner, &layout, entry).await;
            survey.blocks.extend(blocks.unwrap_or_default());
        }
        survey.read_log(disk, identity, &layout).await;
        let is_dropped = |record: &StoredRecord| {
            let mut dropped = survey.dropped.iter().filter(|it| it.0.contains(record.token));
            dropped.any(|(_, generation)| record.partition_generation <= *generation)
        };
        let lists = survey.blocks.iter_mut().map(|it| &mut it.records).chain([&mut survey.logged]);
        lists.for_each(|records| records.retain(|it| !is_dropped(it)));
        survey
    }

    async fn read_log(&mut self, disk: &SimDisk, identity: &Identity, layout: &Layout) {
        let mut bits = identity.partition_bits + layout.splits;
        let mut visit = |_, item: ReplayItem<'_>| match item {
            ReplayItem::Record(record) => self.logged.push(StoredRecord::of(&record)),
            ReplayItem::Control(Control::DropPartition { partition, incarnation }) => {
                self.dropped.push((partition.range(bits), incarnation));
            }
            ReplayItem::Control(Control::Split) => bits += 1,
            ReplayItem::Control(_) => {}
        };
        let (dir, log) = (shard_dir(identity).join(LOG_DIR), log_identity(identity));
        let (from, accept) = (layout.released.next(), OnDamage::Accept);
        let end = replay_with(disk, &dir, log, from, accept, &mut visit, &mut || None).await;
        self.is_log_damaged = !end.is_ok_and(|it| it.losses.is_empty() && it.last >= layout.logged);
    }
}

impl StoredRecord {
    fn of(record: &RecordRef<'_>) -> StoredRecord {
        let writes = if record.kind == Kind::Siblings {
            let state = KeyState::of_record(record).expect("the record has a valid checksum");
            state.siblings().iter().map(|it| it.version().into()).collect()
        } else if has_registers(record.namespace) {
            vec![with_client_record(record, |it| it.version().into())]
        } else {
            vec![record.version().into()]
        };
        StoredRecord {
            token: record.token,
            namespace: record.namespace,
            version: record.version().into(),
            writes,
            own_token: record.token.for_key(record.namespace, record.key),
            partition_generation: record.incarnation,
        }
    }
}

/// `None` if the shard has no valid manifest.
async fn read_layout(disk: &SimDisk, dir: &Path, owner: Owner) -> Option<Layout> {
    let names = disk.list(dir).await.ok()?;
    let id = names.iter().filter_map(|name| parse_manifest_name(name)).max()?;
    let path = dir.join(manifest_name(id));
    let file = disk.open(&path, OpenMode::Read).await.expect("it was just listed");
    Some(replay_file(&file, &path, owner, id).await.ok()?.layout)
}

/// Fails if the table has no file.
async fn read_table(
    disk: &SimDisk,
    dir: &Path,
    owner: Owner,
    layout: &Layout,
    entry: &Entry,
) -> Result<Vec<StoredBlock>> {
    let id = entry.id();
    let (path, salt) =
        (dir.join(TABLE_DIR).join(id.file_name()), file_salt(owner.cluster, owner.shard, id));
    let open = async || disk.open(&path, OpenMode::Read).await;
    let mut found = Vec::new();
    let table = Table::open(open().await?, TableIdentity { id, salt, path: path.clone() }).await;
    let is_indexed = table.is_ok();
    match table {
        Ok(table) => {
            let index = table.index();
            for number in 0..index.block_count() {
                let is_last = number + 1 == index.block_count();
                let last = if is_last { index.last_token() } else { index.first_token(number + 1) };
                let tokens = TokenRange { first: index.first_token(number), last };
                if entry.live.overlaps(&tokens) {
                    found.extend(
                        table.read_block(index.handle(number)).await.map(|it| (tokens, it)),
                    );
                }
            }
        }
        Err(_) => {
            let blocks = search_blocks(&open().await?, salt).await?;
            found.extend(blocks.into_iter().map(|it| (entry.summary.span, it)));
        }
    }
    found
        .retain(|(_, block)| layout.condemned_blocks().all(|it| it != (id, block.handle().offset)));
    let stored = |(tokens, block): (TokenRange, Block)| {
        let BlockHandle { offset, len } = block.handle();
        let records = block.iter().filter(|it| entry.live.contains(it.token));
        let records = records.map(|it| StoredRecord::of(&it)).collect();
        StoredBlock {
            table: path.clone(),
            bytes: offset..offset + u64::from(len),
            tokens,
            is_indexed,
            records,
        }
    };
    Ok(found.into_iter().map(stored).collect())
}

/// Tries every offset at which a block can begin.
async fn search_blocks(file: &impl File, salt: u64) -> Result<Vec<Block>> {
    let size = usize::try_from(file.len().await?).expect("a small table");
    let (unit, mut bytes) = (file.alignment(), AlignedBuf::zeroed(size));
    for at in (0..size).step_by(unit) {
        if let Ok(sector) = file.read_at(at as u64, unit).await {
            bytes[at..at + sector.len()].copy_from_slice(&sector);
        }
    }
    let bytes = Rc::new(bytes);
    let block_at = |at: usize| {
        let len = BlockHeader::parse(&bytes[at..]).ok()?.block_len();
        let handle = BlockHandle { offset: at as u64, len: len.try_into().ok()? };
        Block::parse_shared(&bytes, at, handle, salt).ok()
    };
    Ok((0..size).step_by(BLOCK_UNIT).filter_map(block_at).collect())
}

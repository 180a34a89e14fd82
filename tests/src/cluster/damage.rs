//! Damages the tables and logs of any node.
//!
//! Invariant: the records that a fault has destroyed are the difference between two surveys of the disk, before and
//! after it. The node learns of the damage only by reading its files.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_engine::model::{NamespaceId, Timestamp, Token, TokenRange};
use annulus_engine::runtime::{Class, Runtime as _};
use annulus_engine::shard::ScanRequest;
use annulus_engine::sim::{Fault, Op, Rng, Rule, SimDisk};

use super::SimCluster;
use super::history_log::key_name;
use super::survey::{StoredBlock, StoredRecord, Survey};
use crate::history::{DamageReport, KeyDamage, KeyOnDisk, Shards};
use crate::network::ShardAddress;
use crate::workload::HASH_SEED;

/// The size of a table's footer, and the unit of its other sections, in bytes.
const SECTION_BYTES: u64 = 512;

/// What happens to the file that contains a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// A bit of the record's block flips.
    Block,
    /// Every read of a sector of that block fails with EIO. The sector can also contain other parts of the table.
    Sector,
    /// A bit flips between the table's blocks and its footer. The node can rebuild a filter or an index.
    Section,
    /// A few reads of the table return a wrong bit, although the file is intact.
    FlakyReads,
    /// The node is killed, and bits flip in the record's block and in the table's footer, so the table cannot be opened.
    Footer,
    /// The node is killed, and a bit of the record flips in the log. The next start uses `--accept-loss`.
    Log,
}

/// Selects a record among those in tables, or for [`Damage::Log`] among those in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aim {
    /// The newest record of this key.
    Key(NamespaceId, u32),
    /// The newest record of a random key. A record that few replicas have is more likely.
    Random,
    /// The newest record of the key that the previous fault aimed at.
    Previous,
    /// The oldest block whose range contains that key. It need not have a record of the key.
    BelowPrevious,
}

impl SimCluster {
    /// Damages a file of a node, which may be running or down. Returns the records that are no longer intact, which are
    /// none if `aim` selects no record.
    pub fn damage(&mut self, node: u32, damage: Damage, aim: Aim) -> Vec<StoredRecord> {
        self.note_damaged_files(node);
        if matches!(damage, Damage::Footer | Damage::Log) {
            self.kill(node);
        }
        let mut rng = Rng::new(self.rng.next_u64());
        let surveys = self.survey_shards(node);
        let Some(victim) = self.choose(&surveys, damage, aim, &mut rng) else { return Vec::new() };
        if matches!(aim, Aim::Key(..) | Aim::Random) {
            self.last_victim = (victim.record.namespace, victim.record.token);
        }
        let (address, before) =
            (ShardAddress { node, shard: victim.shard }, &surveys[victim.shard as usize]);
        match victim.block {
            Some(block) => self.damage_block(address, damage, block, &mut rng),
            None => self.damage_log(address, victim.record),
        }
        if let Some(StoredBlock { table, bytes, .. }) = victim.block {
            self.note(format!("{damage:?} aims at bytes {bytes:?} of {}", table.display()));
        }
        // It equals `before`, except that it lacks a table that has just become flaky.
        self.take_undamaged_survey(address);
        self.report_damage(address, before)
    }

    /// Reports the damage that a test has done to a node's files directly.
    pub(super) fn note_damaged_files(&mut self, node: u32) {
        for address in (0..self.shard_count(node)).map(|shard| ShardAddress { node, shard }) {
            if let Some(before) = self.take_undamaged_survey(address) {
                self.report_damage(address, &before);
            }
        }
    }

    /// The number of faults that have destroyed records, and of the losses that the nodes have recorded.
    #[must_use]
    pub fn damage_counts(&self) -> (usize, usize) {
        let (_, history) = self.histories().next().expect("there are namespaces");
        (history.damage.len(), history.recorded_losses.len())
    }

    /// Makes a running node scan each of its partitions up to the first damage. Unlike a repair, that does not compare
    /// the replicas, which could hide a wrong rebuild.
    pub fn discover_damage(&mut self, node: u32) {
        let (partitioning, count) = (self.partitioning(), self.shard_count(node));
        let newest = self.common.generations.borrow().newest().expect("they began with one");
        for partition in newest.placement_groups().partitions(partitioning) {
            let host =
                &self.nodes[node as usize].hosts[partitioning.shard_of(partition, count) as usize];
            let Some(shard) = host.shard() else { continue };
            host.runtime.spawn(Class::Background, async move {
                let (range, newer_than) = (partition.range(partitioning.bits), Timestamp::ZERO);
                let request = ScanRequest { range, after: None, namespace: None, newer_than };
                // The shard records the damage that makes a scan fail.
                let _ = shard.scan(&request, &mut |_| true).await;
            });
        }
    }

    fn choose<'a>(
        &self,
        surveys: &'a [Survey],
        damage: Damage,
        aim: Aim,
        rng: &mut Rng,
    ) -> Option<Victim<'a>> {
        let candidates = candidates(surveys, damage);
        let newest: BTreeMap<_, _> =
            candidates.iter().map(|it| ((it.record.namespace, it.record.token), *it)).collect();
        match aim {
            Aim::Key(namespace, key) => newest
                .get(&(namespace, Token::of(namespace, &key_name(namespace, key), HASH_SEED)))
                .copied(),
            Aim::Previous => newest.get(&self.last_victim).copied(),
            Aim::BelowPrevious => {
                let covers = |it: &StoredBlock| it.tokens.contains(self.last_victim.1);
                candidates.into_iter().find(|it| it.block.is_none_or(covers))
            }
            Aim::Random if newest.is_empty() => None,
            Aim::Random => {
                let (newest, members): (Vec<_>, _) =
                    (newest.into_values().collect(), self.survey_members());
                let rank = |Victim { record, .. }: &Victim<'_>| {
                    let has_it = |it: &&Survey| it.records().any(|it| it.writes == record.writes);
                    let replicas =
                        members.iter().filter(|it| self.observer.is_replica(it.0, record.token));
                    let copies = replicas.flat_map(|(_, shards)| shards).filter(has_it);
                    (copies.count(), Reverse(record.version))
                };
                let draws = [1, 4, 16, 16][rng.index(4)];
                (0..draws).map(|_| newest[rng.index(newest.len())]).min_by_key(rank)
            }
        }
    }

    /// Records in the histories what a disk has lost since this survey, and what all disks still have of the same keys.
    fn report_damage(&mut self, address: ShardAddress, before: &Survey) -> Vec<StoredRecord> {
        let after = self.survey(address);
        let blocks: Vec<_> = before.blocks.iter().filter(|it| !after.blocks.contains(it)).collect();
        let logged: Vec<_> = before.logged.iter().filter(|it| !after.logged.contains(it)).collect();
        let is_in_log = !logged.is_empty() || (after.is_log_damaged && !before.is_log_damaged);
        let ranges: Vec<TokenRange> = match is_in_log {
            true => vec![TokenRange::FULL],
            false => blocks.iter().map(|it| it.tokens).collect(),
        };
        let is_intact = |block: &StoredBlock| {
            after.blocks.iter().any(|it| (&it.table, &it.bytes) == (&block.table, &block.bytes))
        };
        let destroyed = blocks.iter().filter(|it| !is_intact(it)).flat_map(|it| &it.records);
        let destroyed: Vec<_> = destroyed.chain(logged).cloned().collect();
        if ranges.is_empty() {
            return destroyed;
        }
        let (first, last) = (ranges[0].first, ranges[ranges.len() - 1].last);
        self.note(format!(
            "{address:?} has lost {} records, {first:x?} to {last:x?}",
            destroyed.len()
        ));
        let (surveys, partitioning) = (self.survey_members(), self.partitioning());
        let of_key = |namespace: NamespaceId, token: Token, key: &[u8]| {
            let own_token = token.for_key(namespace, key);
            let partition = token.partition(partitioning.bits);
            let is_of_key =
                |it: &&StoredRecord| (it.namespace, it.own_token) == (namespace, own_token);
            let newest = |it: &Survey| it.records().filter(is_of_key).map(|it| it.version).max();
            let on_disk = |(node, shards): &(u32, Vec<Survey>)| {
                let count = u32::try_from(shards.len()).expect("a few shards");
                let survey = &shards[partitioning.shard_of(partition, count) as usize];
                let seen = survey.seen.iter().find(|(range, _)| range.contains(token));
                let writes = survey.records().filter(is_of_key).flat_map(|it| &it.writes);
                KeyOnDisk {
                    node: *node,
                    is_replica: self.observer.is_replica(*node, token),
                    newest: newest(survey),
                    writes: writes.copied().collect(),
                    seen: seen.map(|(_, seen)| Rc::clone(seen)).unwrap_or_default(),
                }
            };
            KeyDamage {
                destroyed: newest(before).filter(|it| Some(*it) > newest(&after)),
                disks: surveys.iter().map(on_disk).collect(),
            }
        };
        let shard = Shards::of([address.shard], self.shard_count(address.node));
        let report = DamageReport {
            shard,
            ranges,
            is_in_log,
            destroyed: destroyed.iter().map(|it| it.token).collect(),
            keys: BTreeMap::new(),
        };
        self.history_log.note_damage(address.node, self.executor.runtime().now(), &report, of_key);
        destroyed
    }

    /// The shards of the members whose data the cluster will use.
    fn survey_members(&self) -> Vec<(u32, Vec<Survey>)> {
        let is_used = |node: &u32| {
            !self.observer.given_up.contains(node) && !self.unadmitted.contains_key(node)
        };
        let members = self.member_numbers().into_iter().filter(is_used);
        members.map(|node| (node, self.survey_shards(node))).collect()
    }

    fn damage_block(
        &mut self,
        ShardAddress { node, shard }: ShardAddress,
        damage: Damage,
        StoredBlock { table, bytes, .. }: &StoredBlock,
        rng: &mut Rng,
    ) {
        let disk = self.disk(node, shard).clone();
        // Compaction may have removed the table, and not synced the directory yet.
        let Some(file) = disk.read_file(table) else { return };
        let footer = file.len() as u64 - SECTION_BYTES;
        let mut flip = |first, end| disk.flip_bit(table, rng.between(first * 8, end * 8 - 1));
        match damage {
            Damage::Block => flip(bytes.start, bytes.end),
            Damage::Section => flip(footer - 3 * SECTION_BYTES, footer),
            Damage::Footer => {
                flip(bytes.start, bytes.end);
                flip(footer, footer + SECTION_BYTES);
            }
            Damage::Sector => disk.break_sector(table, bytes.start),
            Damage::FlakyReads => {
                let rule = Rule::nth(Op::Read, rng.between(1, 3), Fault::FlipBit);
                let rule = rule.on(&table.to_string_lossy()).times(rng.between(1, 4));
                self.inject_disk_fault(node, shard, rule);
                self.nodes[node as usize].hosts[shard as usize].flaky_tables.push(table.clone());
            }
            Damage::Log => unreachable!("the log has no blocks"),
        }
    }

    /// Does nothing if the record is so recent that no file proves its sync. Its damage would look like a torn write.
    fn damage_log(&mut self, address: ShardAddress, record: &StoredRecord) {
        let disk = self.disk(address.node, address.shard).clone();
        flip_in_log(&disk, record, 0);
        if self.survey(address).is_log_damaged {
            let host = &mut self.nodes[address.node as usize].hosts[address.shard as usize];
            host.damaged_log = Some(host.directory.created_us);
        } else {
            flip_in_log(&disk, record, 1);
        }
    }
}

/// The record at which a fault aims.
#[derive(Clone, Copy)]
struct Victim<'a> {
    shard: u32,
    /// `None` in the log.
    block: Option<&'a StoredBlock>,
    record: &'a StoredRecord,
}

/// All records that this kind of damage can strike, oldest first.
fn candidates(surveys: &[Survey], damage: Damage) -> Vec<Victim<'_>> {
    let mut candidates = Vec::new();
    for (shard, survey) in (0..).zip(surveys) {
        if damage == Damage::Log {
            let logged = survey.logged.iter();
            candidates.extend(logged.map(|record| Victim { shard, block: None, record }));
            continue;
        }
        for block in &survey.blocks {
            let records = block.records.iter();
            candidates.extend(records.map(|record| Victim { shard, block: Some(block), record }));
        }
    }
    candidates.sort_by_key(|it| it.record.version);
    candidates
}

/// Flips the lowest bit of the record's token, where the log has that token XOR `flipped`.
fn flip_in_log(disk: &SimDisk, record: &StoredRecord, flipped: u64) {
    let header = [record.token.0 ^ flipped, record.version.timestamp.0].map(u64::to_le_bytes);
    let header = header.as_flattened();
    let mut segments = disk.files();
    segments.retain(|(path, _)| path.extension().is_some_and(|it| it == "log"));
    for (path, _) in segments {
        let bytes = disk.read_file(&path).expect("it was just listed");
        let found = (0..).zip(bytes.windows(header.len())).step_by(8).filter(|it| it.1 == header);
        found.for_each(|(offset, _)| disk.flip_bit(&path, offset * 8));
    }
}

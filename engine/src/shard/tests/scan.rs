//! Scans: their results against a model, and the bytes that they read.

use std::collections::BTreeMap;

use super::*;
use crate::log::ReplayItem;
use crate::model::{Dot, Kind, RecordRef};
use crate::sim::{Op, Rng};
use crate::sstable::{Residency, TableId, TableWriter};
use crate::tables::layout::tests::table;
use crate::tables::{Consumed, Level, TableLimits, TableSetEdit};

const RARE: NamespaceId = NamespaceId(8);

type Key = (Token, NamespaceId, Vec<u8>);

fn key_of(record: &Record) -> Key {
    (record.token, record.namespace, record.key.clone())
}

pub(super) fn record(token: u64, key: u64, timestamp: u64, value_size: usize) -> Record {
    Record {
        token: Token(token),
        namespace: NS,
        incarnation: FIRST_INCARNATION,
        kind: Kind::Put,
        dot: Dot { origin: OriginId(2), sequence: timestamp },
        timestamp: Timestamp(timestamp),
        expiry_ms: 0,
        key: key.to_be_bytes().to_vec(),
        value: vec![key.to_le_bytes()[0]; value_size],
    }
}

fn range(first: u64, last: u64) -> TokenRange {
    TokenRange { first: Token(first), last: Token(last) }
}

/// A scan between two pages.
struct Pager {
    range: TokenRange,
    after: Option<(NamespaceId, Vec<u8>)>,
    namespace: Option<NamespaceId>,
    has_ended: bool,
}

impl Pager {
    fn new(range: TokenRange) -> Pager {
        Pager { range, after: None, namespace: None, has_ended: false }
    }

    fn request(&self) -> ScanRequest<'_> {
        let after = self.after.as_ref().map(|(namespace, key)| (*namespace, key.as_slice()));
        let (range, namespace) = (self.range, self.namespace);
        ScanRequest { range, after, namespace, newer_than: Timestamp::ZERO }
    }

    /// The next `count` records that are not tombstones.
    fn page(&mut self, world: &World, shard: &TestShard, count: usize) -> Result<Vec<Record>> {
        let mut page = Vec::new();
        let next = world.run(shard.scan(&self.request(), &mut |record| {
            page.extend((record.kind != Kind::Delete).then(|| record.to_owned()));
            page.len() < count
        }))?;
        self.has_ended = next.is_none();
        if let Some((token, key)) = next {
            self.range.first = token;
            self.after = page.last().map(|last| (last.namespace, key));
        }
        Ok(page)
    }

    /// The keys of the model that the next page must contain.
    fn expected<'a, T>(&self, model: &'a BTreeMap<Key, T>, count: usize) -> Vec<(&'a Key, &'a T)> {
        let is_left = |(token, namespace, key): &Key| {
            let is_after = |after: &(NamespaceId, Vec<u8>)| (*namespace, key) > (after.0, &after.1);
            self.range.contains(*token)
                && self.namespace.is_none_or(|wanted| wanted == *namespace)
                && (*token > self.range.first || self.after.as_ref().is_none_or(is_after))
        };
        model.iter().filter(|(key, _)| is_left(key)).take(count).collect()
    }

    /// Replaces an ended scan by a random one of the tokens below `tokens`, and sometimes moves the
    /// start of the next page a little, in either direction.
    fn vary(&mut self, rng: &mut Rng, tokens: u64) {
        if self.has_ended {
            // Half of the new scans continue behind the old range.
            let first =
                if rng.one_in(2) { self.range.last.0 + 1 } else { rng.below(tokens) } % tokens;
            *self = Pager::new(range(first, rng.between(first, tokens)));
            self.namespace = [None, None, Some(NS), Some(NamespaceId(1)), Some(RARE)][rng.index(5)];
        } else if rng.one_in(8) {
            let first = (self.range.first.0 + rng.below(3)).saturating_sub(1);
            (self.range.first, self.after) = (Token(first).min(self.range.last), None);
        }
    }
}

/// A shard without background tasks, whose tables a test arranges.
pub(super) struct Fixture {
    pub(super) world: World,
    pub(super) shard: TestShard,
    pub(super) block_size: usize,
    /// What stays in memory of each table.
    pub(super) kept: Residency,
}

impl Fixture {
    pub(super) fn new() -> Fixture {
        Fixture::with_buffers(usize::MAX)
    }

    fn with_buffers(buffer_size: usize) -> Fixture {
        let world = World::new();
        let shard = limits::open(&world, TableLimits { buffer_size, ..TableLimits::default() });
        world.run(shard.stop_tasks());
        Fixture { world, shard, block_size: 4096, kept: Residency::ALL }
    }

    /// Adds a table of sorted records.
    pub(super) fn add(&self, level: Level, records: &[Record]) -> TableId {
        let tables = &self.shard.state.tables;
        let id = tables.next_table_id();
        let options = TableOptions { block_size: self.block_size, ..TableOptions::default() };
        let written = self.world.run(async {
            let file = tables.create_file(id).await?;
            let mut writer = TableWriter::new(file, tables.identity(id), options);
            if tables.indexes_namespaces() {
                writer.index_namespaces();
            }
            for record in records {
                writer.append(&record.as_ref(), &async || ()).await?;
            }
            let meta = writer.finish().await?;
            let added =
                vec![table(id.0, level, (meta.first_token.0, meta.last_token.0), meta.size)];
            let edit = TableSetEdit { added, ..TableSetEdit::default() };
            tables.commit(vec![tables.open_file(id).await?], |_| edit).await
        });
        written.expect("the table is written");
        tables.current().table(id).expect("it is live").evict(self.kept);
        id
    }

    pub(super) fn add_upper(&self, records: &[Record]) -> TableId {
        self.add(Level::Upper { order: self.shard.state.tables.next_order() }, records)
    }

    /// Fills the shard with distinct keys: `last` last-level tables of `per_table` records, below
    /// `upper` tables that span all of them and add a quarter. Returns the range of their tokens.
    fn fill(&self, last: u64, per_table: u64, upper: u64, value_size: usize) -> TokenRange {
        let end = last * per_table * 4;
        let records = |first: u64, end: u64, step: u64| -> Vec<Record> {
            let tokens = (first..end).step_by(usize::try_from(step).expect("small"));
            tokens.map(|token| record(token, token, 1, value_size)).collect()
        };
        for at in 0..last {
            self.add(Level::Last, &records(at * per_table * 4, (at + 1) * per_table * 4, 4));
        }
        for at in 0..upper {
            self.add_upper(&records(at * 16 + 1, end, upper * 16));
        }
        range(0, end - 1)
    }

    fn stored_bytes(&self) -> u64 {
        let set = self.shard.state.tables.current();
        set.tables().map(|table| table.meta().data_bytes).sum()
    }

    fn page(&self, pager: &mut Pager, count: usize) -> Vec<Record> {
        pager.page(&self.world, &self.shard, count).expect("the scan works")
    }

    /// Bytes that `work` reads from the disk.
    pub(super) fn bytes_read(&self, work: impl FnOnce()) -> u64 {
        let before = self.world.disk.op_count();
        work();
        let log = self.world.disk.op_log();
        assert!(log[0].number <= before + 1, "the disk's log contains every read");
        log.iter().filter(|it| it.number > before && it.op == Op::Read).map(|it| it.len).sum()
    }

    fn assert_reads_all_about_once(&self, work: impl FnOnce()) {
        let (read, stored) = (self.bytes_read(work), self.stored_bytes());
        println!("read {read} of {stored} stored bytes");
        assert!(stored <= read && read * 2 <= stored * 3, "read {read} of {stored} stored bytes");
    }
}

/// Sorted records with distinct keys. Some tokens have many keys, and a few values are long.
fn random_records(rng: &mut Rng, tokens: TokenRange, count: u64) -> Vec<Record> {
    let mut records = BTreeMap::new();
    for _ in 0..count {
        let token = rng.between(tokens.first.0, tokens.last.0);
        let value_size = if rng.one_in(150) { 90 << 10 } else { rng.index(300) };
        let mut record = record(token, rng.below(40), rng.between(1, 4), value_size);
        record.namespace =
            if rng.one_in(15) { RARE } else { NamespaceId(u32::from(rng.one_in(3))) };
        records.insert(key_of(&record), record);
    }
    records.into_values().collect()
}

#[test]
fn scan_pages_match_a_model_in_random_table_layouts() {
    for seed in 0..60 {
        println!("seed {seed}");
        let mut rng = Rng::new(seed);
        let kept = if seed % 2 == 0 { Residency::ALL } else { Residency::NONE };
        let fixture = Fixture { block_size: 512 << rng.below(3), kept, ..Fixture::new() };
        let tokens = [3, 40, 2000][rng.index(3)];
        let mut model: BTreeMap<Key, Record> = BTreeMap::new();
        // Among equal versions, the record that was added last wins.
        let mut merge = |records: Vec<Record>| {
            for record in records {
                let key = key_of(&record);
                if model.get(&key).is_none_or(|old| old.timestamp <= record.timestamp) {
                    model.insert(key, record);
                }
            }
        };
        let mut first = 0;
        while first < tokens {
            let span = range(first, first + rng.below(tokens / 3));
            if rng.one_in(2) {
                fixture.shard.index_namespaces();
            }
            let records = random_records(&mut rng, span, 60);
            fixture.add(Level::Last, &records);
            merge(records);
            first = span.last.0 + 1 + rng.below(tokens / 8 + 1);
        }
        for _ in 0..rng.below(8) {
            let first = rng.below(tokens);
            let span = range(first / 2, rng.between(first, tokens));
            let mut records = random_records(&mut rng, span, 100);
            let table = fixture.add_upper(&records);
            for _ in 0..rng.below(3) {
                let first = rng.below(tokens);
                let gone = range(first, first + rng.below(tokens / 3));
                if records.iter().any(|record| !gone.contains(record.token)) {
                    records.retain(|record| !gone.contains(record.token));
                    let consumed = vec![Consumed { table, range: gone, bytes: 0 }];
                    let edit = TableSetEdit { consumed, ..TableSetEdit::default() };
                    let committed = fixture.shard.state.tables.commit(Vec::new(), |_| edit);
                    fixture.world.run(committed).expect("the range is consumed");
                }
            }
            merge(records);
        }
        let mut lsn = 1 << 40;
        for _ in 0..rng.below(3) {
            let records = random_records(&mut rng, range(0, tokens), 30);
            let mut memory = fixture.shard.state.memory.borrow_mut();
            for record in &records {
                lsn += 1;
                memory.show(Lsn(lsn), &ReplayItem::Record(record.as_ref()));
            }
            memory.seal();
            merge(records);
        }
        let mut pagers = [(); 3].map(|()| Pager::new(range(0, tokens)));
        for _ in 0..150 {
            let pager = &mut pagers[rng.index(3)];
            let count = 1 << rng.below(7);
            let expected = pager.expected(&model, count);
            let page = fixture.page(pager, count);
            assert!(page.iter().eq(expected.iter().map(|(_, record)| *record)), "seed {seed}");
            assert_eq!(pager.has_ended, page.len() < count);
            pager.vary(&mut rng, tokens);
        }
    }
}

#[test]
fn scan_pages_match_a_model_during_flushes_and_compaction() {
    const TOKENS: u64 = 300;
    for seed in 0..4 {
        println!("seed {seed}");
        let mut rng = Rng::new(seed);
        let mut world = World::new();
        world.options.compaction.table_size = 64 << 10;
        let shard = world.open();
        let runtime = world.executor.runtime();
        let mut model = BTreeMap::new();
        let mut pagers = [(); 2].map(|()| Pager::new(range(0, TOKENS)));
        for _ in 0..200 {
            for record in random_records(&mut rng, range(0, TOKENS), 20) {
                let mut value = vec![0; record.value.len() % 1000];
                rng.fill(&mut value);
                let value = (!rng.one_in(5)).then_some(value);
                let (token, namespace, key) = (record.token, record.namespace, &record.key[..]);
                let write = Mutation { token, namespace, key, ..mutation("", value.as_deref(), 0) };
                while let Err(error) = shard.apply(&write, runtime.wall()) {
                    assert!(matches!(error, Error::Busy { .. }), "{error}");
                    world.run(runtime.sleep_until(runtime.now().after_nanos(1_000_000)));
                }
                match value {
                    Some(value) => model.insert(key_of(&record), value),
                    None => model.remove(&key_of(&record)),
                };
            }
            world.run(shard.wait_visible(shard.state.log.appended())).expect("durable");
            if rng.one_in(20) {
                world.run(runtime.sleep_until(runtime.now().after_nanos(1_000_000_000)));
            }
            let pager = &mut pagers[rng.index(2)];
            let count = 1 << rng.below(9);
            let expected = pager.expected(&model, count);
            let page = pager.page(&world, &shard, count).expect("the scan works");
            let found = page.into_iter().map(|record| (key_of(&record), record.value));
            let expected = expected.into_iter().map(|(key, value)| (key.clone(), value.clone()));
            assert!(found.eq(expected), "seed {seed}");
            pager.vary(&mut rng, TOKENS);
        }
        let stats = shard.stats();
        assert!(stats.counters.flushes > 3 && stats.compactions > 0, "{stats:?}");
    }
}

#[test]
fn scans_read_each_byte_about_once_at_any_number_of_tables() {
    for (last, upper) in [(12, 4), (120, 40)] {
        let fixture = Fixture::new();
        let all = fixture.fill(last, 100, upper, 500);
        let scan = |range: TokenRange, count: usize| {
            let mut pager = Pager::new(range);
            while !pager.has_ended {
                fixture.page(&mut pager, count);
            }
        };
        // An export, with small and with large pages.
        fixture.assert_reads_all_about_once(|| scan(all, 10));
        fixture.assert_reads_all_about_once(|| scan(all, 500));
        // A transfer of one small partition after the other.
        let parts = |count: u64| {
            let width = (all.last.0 + 1) / count;
            (0..count).map(move |part| range(part * width, (part + 1) * width - 1))
        };
        fixture.assert_reads_all_about_once(|| parts(48).for_each(|part| scan(part, 100)));
        // A restore, which reads several parts alternately.
        fixture.assert_reads_all_about_once(|| {
            let mut pagers: Vec<Pager> = parts(8).map(Pager::new).collect();
            while !pagers.is_empty() {
                pagers.retain_mut(|pager| fixture.page(pager, 50).len() == 50);
            }
        });
        // The Redis command, which begins each page with the last token of the previous one.
        fixture.assert_reads_all_about_once(|| {
            let mut pager = Pager::new(all);
            while fixture.page(&mut pager, 11).len() == 11 {
                pager.after = None;
            }
        });
    }
}

#[test]
fn scan_reads_each_page_of_an_evicted_index_about_once() {
    let fixture = Fixture { kept: Residency::NONE, ..Fixture::new() };
    let mut pager = Pager::new(fixture.fill(4, 400, 4, 1000));
    fixture.assert_reads_all_about_once(|| while !fixture.page(&mut pager, 10).is_empty() {});
}

#[test]
fn scan_with_the_least_buffer_memory_reads_each_byte_about_once() {
    const BUFFER_SIZE: usize = 4 << 20;
    let fixture = Fixture::with_buffers(BUFFER_SIZE);
    let all = fixture.fill(16, 1000, 64, 1000);
    let held = || fixture.shard.state.scan_buffers.borrow().bytes();
    for count in [20, 500] {
        let mut pager = Pager::new(all);
        fixture.assert_reads_all_about_once(|| {
            while !fixture.page(&mut pager, count).is_empty() && !pager.has_ended {
                assert!(held() <= BUFFER_SIZE / 3);
            }
        });
    }
    for _ in 0..10 {
        fixture.page(&mut Pager::new(all), 500);
        assert!(held() <= BUFFER_SIZE / 3);
    }
}

#[test]
fn scan_reads_each_long_value_once() {
    let fixture = Fixture::new();
    let mut pager = Pager::new(fixture.fill(4, 8, 4, 100 << 10));
    fixture.assert_reads_all_about_once(|| while !fixture.page(&mut pager, 1).is_empty() {});
}

#[test]
fn short_page_reads_the_same_at_any_number_of_tables() {
    let [few, many] = [32, 320].map(|last| {
        let fixture = Fixture::new();
        fixture.fill(last, 16, 9, 2000);
        fixture.bytes_read(|| {
            assert_eq!(fixture.page(&mut Pager::new(TokenRange::FULL), 10).len(), 10);
        })
    });
    assert_eq!(few, many);
    assert!(many <= 64 << 10, "{many} bytes");
}

#[test]
fn page_inside_a_token_seeks_to_its_key() {
    let fixture = Fixture::new();
    let records: Vec<Record> = (0..20_000).map(|key| record(7, key, 1, 20)).collect();
    fixture.add(Level::Last, &records);
    for after in [19_900, 10_000, 0] {
        let mut pager = Pager::new(range(7, 7));
        pager.after = Some((NS, records[after].key.clone()));
        let read = fixture.bytes_read(|| {
            assert_eq!(fixture.page(&mut pager, 20), records[after + 1..=after + 20]);
        });
        assert!(read <= 24 << 10, "{read} bytes after {after} keys");
    }
}

#[test]
fn scan_buffers_are_bounded_and_expire() {
    let fixture = Fixture::new();
    fixture.fill(1, 600, 0, 1000);
    let buffers = &fixture.shard.state.scan_buffers;
    for _ in 0..200 {
        fixture.page(&mut Pager::new(TokenRange::FULL), 300);
        assert!(buffers.borrow().bytes() <= 4 << 20);
    }
    let now = fixture.world.executor.runtime().now();
    buffers.borrow_mut().expire(now);
    assert!(buffers.borrow().bytes() > 3 << 20);
    buffers.borrow_mut().expire(now.after_nanos(60_000_000_000));
    assert_eq!(buffers.borrow().bytes(), 0);
}

#[test]
fn scan_buffers_hide_no_damage_from_other_scans() {
    let fixture = Fixture::new();
    let Fixture { world, shard, .. } = &fixture;
    let records: Vec<Record> = (0..30).map(|key| record(key, key, 1, 1000)).collect();
    let damaged = fixture.add(Level::Last, &records);
    fixture.add_upper(&[record(0, 99, 1, 10), record(1, 99, 1, 10)]);
    fixture.page(&mut Pager::new(TokenRange::FULL), 2);
    world.disk.flip_bit(&shard.state.tables.identity(damaged).path, 8 * 100);
    let is_corrupt =
        |mut pager: Pager| matches!(pager.page(world, shard, 1), Err(Error::Corrupt { .. }));
    assert!(is_corrupt(Pager::new(TokenRange::FULL)), "a repeated scan reads the disk");

    let later = world.executor.runtime().now().after_nanos(60_000_000_000);
    shard.state.scan_buffers.borrow_mut().expire(later);
    let mut visit = |_: &RecordRef<'_>| false;
    let all = Pager::new(TokenRange::FULL);
    let next = world.run(shard.scan_readable(&all.request(), &mut visit));
    assert_eq!(next.expect("damage is skipped").map(|(token, _)| token), Some(Token(0)));
    assert!(is_corrupt(Pager::new(range(1, 30))), "the skipped block has records of this range");
}

/// Adds a table of 4,000 large records, of which every `step`th is in [`RARE`].
fn add_mixed_table(fixture: &Fixture, step: u64) {
    let mixed = |token| Record {
        namespace: if token % step == 1 { RARE } else { NS },
        ..record(token, token, 1, 1000)
    };
    fixture.shard.index_namespaces();
    fixture.add_upper(&Vec::from_iter((0..4000).map(mixed)));
}

fn count_rare(fixture: &Fixture, page_size: usize) -> u64 {
    let (mut pager, mut count) =
        (Pager { namespace: Some(RARE), ..Pager::new(TokenRange::FULL) }, 0);
    while !pager.has_ended {
        count += fixture.page(&mut pager, page_size).len() as u64;
    }
    count
}

#[test]
fn scan_of_a_small_namespace_reads_one_block_per_record() {
    for (kept, bytes_max) in [(Residency::ALL, 4096), (Residency::NONE, 6144)] {
        for (step, page_size) in [(400, 1), (400, 100), (10, 1), (10, 7), (10, 1000)] {
            let fixture = Fixture { kept, ..Fixture::new() };
            add_mixed_table(&fixture, step);
            fixture.fill(2, 500, 2, 1000);
            let count = 4000 / step;
            let read = fixture.bytes_read(|| assert_eq!(count_rare(&fixture, page_size), count));
            assert!(read <= count * bytes_max, "{kept:?} {step} {page_size}: {read} bytes");
        }
    }
}

#[test]
fn scan_of_a_small_namespace_skips_other_records_in_memory() {
    let fixture = Fixture::new();
    for token in (0..300).rev() {
        let namespace = if token % 100 == 50 { RARE } else { NS };
        let record = Record { namespace, ..record(token, token, 1, 0) };
        let item = ReplayItem::Record(record.as_ref());
        fixture.shard.state.memory.borrow_mut().show(Lsn((1 << 40) - token), &item);
    }
    let (pager, mut visited) =
        (Pager { namespace: Some(RARE), ..Pager::new(TokenRange::FULL) }, Vec::new());
    let scanned =
        fixture.world.run(fixture.shard.scan_with_neighbours(&pager.request(), &mut |it| {
            visited.push(it.token.0);
            true
        }));
    assert_eq!((scanned.ok(), visited), (Some(None), vec![50, 51, 150, 151, 250, 251]));
}

#[test]
fn skipped_damage_is_known_until_its_table_is_removed() {
    let fixture = Fixture::new();
    let Fixture { world, shard, .. } = &fixture;
    let table = fixture.add(Level::Last, &[record(0, 0, 1, 1000)]);
    world.disk.flip_bit(&shard.state.tables.identity(table).path, 8 * 100);
    let all = Pager::new(TokenRange::FULL);
    world.run(shard.scan_readable(&all.request(), &mut |_| true)).expect("damage is skipped");
    assert!(shard.is_unknown(Token(0)));
    let removal = |_: &_| TableSetEdit { removed: vec![table], ..TableSetEdit::default() };
    world.run(shard.state.tables.commit(Vec::new(), removal)).expect("committed");
    assert!(!shard.is_unknown(Token(0)) && shard.damaged_blocks(TokenRange::FULL).is_empty());
}

//! Ordered items: range reads against a model, and the device reads of ranges and of single items.

use std::collections::BTreeMap;

use super::scan::Fixture;
use super::*;
use crate::log::ReplayItem;
use crate::model::items::{Direction, ItemRange, item_key};
use crate::model::{Dot, Kind};
use crate::sim::Rng;
use crate::sstable::Residency;
use crate::tables::Level;

const ITEMS: NamespaceId = NamespaceId(NamespaceId::ITEMS_BIT | 8);

/// Two groups share each token, as after a hash collision.
fn token_of(group: u8) -> Token {
    Token(u64::from(group / 2 + 1) << 40)
}

fn item(group: u8, item: u64, timestamp: u64, value_size: usize) -> Record {
    Record {
        token: token_of(group),
        namespace: ITEMS,
        incarnation: FIRST_INCARNATION,
        kind: Kind::Put,
        dot: Dot { origin: OriginId(2), sequence: timestamp },
        timestamp: Timestamp(timestamp),
        expiry_ms: 0,
        key: item_key(&[group], &item.to_be_bytes()).expect("a short key"),
        value: vec![timestamp.to_le_bytes()[0]; value_size],
    }
}

fn request(group: u8, from: Option<u64>, to: Option<u64>, direction: Direction) -> RangeRequest {
    let [from, to] =
        [from, to].map(|bound| bound.map_or(Vec::new(), |it| it.to_be_bytes().to_vec()));
    let range = ItemRange::new(&[group], &from, &to).expect("a valid group");
    RangeRequest::new(token_of(group), ITEMS, range, direction)
}

fn page(fixture: &Fixture, request: &RangeRequest, count: usize) -> (Vec<Record>, Option<Vec<u8>>) {
    let (mut page, request) =
        (Vec::new(), RangeRequest { expected_count: count, ..request.clone() });
    let last = fixture.world.run(fixture.shard.range(request, &mut |record| {
        page.extend((record.kind != Kind::Delete).then(|| record.to_owned()));
        page.len() < count
    }));
    (page, last.expect("the read works"))
}

fn add_to_memory(fixture: &Fixture, records: &[Record], first_lsn: u64) {
    let mut memory = fixture.shard.state.memory.borrow_mut();
    for (lsn, record) in (first_lsn..).zip(records) {
        memory.show(Lsn(lsn), &ReplayItem::Record(record.as_ref()));
    }
}

fn device_reads(fixture: &Fixture, work: impl FnOnce()) -> u64 {
    let before = fixture.world.disk.op_count();
    work();
    fixture.world.disk.op_count() - before
}

#[test]
fn range_pages_match_a_model_in_random_table_layouts() {
    for seed in 0..40 {
        println!("seed {seed}");
        let mut rng = Rng::new(seed);
        let kept = if seed % 2 == 0 { Residency::ALL } else { Residency::NONE };
        let fixture = Fixture { block_size: 512 << rng.below(3), kept, ..Fixture::new() };
        let (items, mut model) = ([30, 3000][rng.index(2)], BTreeMap::new());
        let tables = rng.below(5);
        for source in 0..tables + rng.between(1, 2) {
            let (mut records, start) = (BTreeMap::new(), rng.below(items));
            for _ in 0..[5, 300, 2500][rng.index(3)] {
                let group = [0, 1, 2, 2, 2, 2, 3, 4][rng.index(8)];
                let value_size = if rng.one_in(600) { 90 << 10 } else { rng.index(40) };
                let mut record = item(group, rng.between(start / 2, items), source + 1, value_size);
                match rng.below(8) {
                    0 => record.namespace = NS,
                    1 | 2 => (record.kind, record.value) = (Kind::Delete, Vec::new()),
                    _ => {}
                }
                records.insert((record.token, record.namespace, record.key.clone()), record);
            }
            let sorted: Vec<Record> = records.values().cloned().collect();
            match source {
                _ if source >= tables => add_to_memory(&fixture, &sorted, (source + 1) << 40),
                0 => drop(fixture.add(Level::Last, &sorted)),
                _ => drop(fixture.add_upper(&sorted)),
            }
            model.extend(records);
        }
        for _ in 0..25 {
            let [from, to] = [(); 2].map(|()| rng.one_in(2).then(|| rng.below(items)));
            let direction = [Direction::Forward, Direction::Reverse][rng.index(2)];
            let mut request = request([0, 1, 2, 2, 3, 4, 5][rng.index(7)], from, to, direction);
            let is_selected = |it: &&Record| {
                it.namespace == ITEMS && it.kind == Kind::Put && request.range.contains(&it.key)
            };
            let mut expected: Vec<&Record> = model.values().filter(is_selected).collect();
            if direction == Direction::Reverse {
                expected.reverse();
            }
            let mut found = Vec::new();
            loop {
                let (records, last) = page(&fixture, &request, 1 << rng.below(11));
                found.extend(records);
                let Some(last) = last else { break };
                request.range.pass(&last, direction);
            }
            assert!(found.iter().eq(expected), "seed {seed}");
            for record in found.iter().step_by(97) {
                let read = fixture.world.run(fixture.shard.get(record.token, ITEMS, &record.key));
                assert_eq!(read.expect("the read works").as_ref(), Some(record), "seed {seed}");
            }
        }
    }
}

#[test]
fn range_page_costs_the_same_reads_anywhere_in_a_group() {
    let fixture = Fixture::new();
    let records: Vec<Record> = (0..40_000).map(|number| item(0, number, 1, 100)).collect();
    fixture.add(Level::Last, &records);
    for start in [100, 10_000, 25_000, 39_000] {
        let forward = request(0, Some(start), None, Direction::Forward);
        let reverse = request(0, None, Some(start + 500), Direction::Reverse);
        for request in [forward, reverse] {
            let bytes = fixture.bytes_read(|| {
                let reads =
                    device_reads(&fixture, || assert_eq!(page(&fixture, &request, 50).0.len(), 50));
                assert_eq!(reads, 1);
            });
            assert!(bytes <= 16 << 10, "{bytes}");
        }
    }
    let groups = fixture.world.run(fixture.shard.large_groups());
    let [group] = &groups[..] else { panic!("{groups:?}") };
    assert!(
        group.items.abs_diff(40_000) < 400 && group.bytes.abs_diff(4_440_000) < 300_000,
        "{group:?}"
    );
}

#[test]
fn range_page_ends_among_many_tombstones() {
    let fixture = Fixture::new();
    let tombstone = |number| Record { kind: Kind::Delete, ..item(0, number, 1, 0) };
    let records: Vec<Record> = (0..10_000).map(tombstone).chain([item(0, 10_000, 1, 1)]).collect();
    fixture.add(Level::Last, &records);
    let (found, last) = page(&fixture, &request(0, None, None, Direction::Forward), 1);
    assert_eq!((found, last), (Vec::new(), Some(records[4095].key.clone())));
}

#[test]
fn item_get_reads_only_the_table_that_has_it() {
    let fixture = Fixture::new();
    for table in 0..8 {
        fixture.add_upper(&Vec::from_iter((0..8_000).map(|at| item(0, at * 8 + table, 1, 100))));
    }
    let reads = device_reads(&fixture, || {
        for number in (0..500).map(|at| at * 7919 % 64_000) {
            let wanted = item(0, number, 1, 100);
            let found = fixture.world.run(fixture.shard.get(wanted.token, ITEMS, &wanted.key));
            assert_eq!(found.expect("the read works"), Some(wanted));
        }
    });
    println!("{reads} reads for 500 gets");
    assert!(reads <= 550, "{reads} reads for 500 gets");
}

#[test]
fn conditional_write_of_an_item_does_not_wait_for_other_items() {
    let world = World::new();
    let (shard, wall) = (world.open(), world.executor.runtime().wall());
    let keys = [item(0, 1, 1, 0).key, item(0, 2, 1, 0).key];
    let write = |key| Mutation {
        token: token_of(0),
        namespace: ITEMS,
        key,
        condition: Condition::Absent,
        ..mutation("", Some(b"v"), 0)
    };
    let is_immediate =
        |key| shard.apply_from_memory(&write(key), wall).expect("it is valid").is_some();
    assert_eq!(
        [&keys[0], &keys[1], &keys[0]].map(|key| is_immediate(key.as_slice())),
        [true, true, false]
    );
}

/// A prefetch checks the filters for the group, and a read checks them for the item.
#[test]
fn prefetch_skips_only_the_tables_without_the_group_of_an_item() {
    let fixture = Fixture::new();
    let items = [item(2, 1, 1, 8), item(2, 2, 2, 8)];
    fixture.add(Level::Last, &items[..1]);
    fixture.add_upper(&items[1..]);
    fixture.add_upper(&[item(0, 1, 3, 8), item(4, 1, 4, 8)]);
    fixture.shard.prefetch_reads(&[(token_of(0), ITEMS), (token_of(2), ITEMS)]);
    assert_eq!(fixture.shard.state.tables.current().exclusions.get(token_of(2), ITEMS), Some(1));
    for item in items {
        let found = fixture.world.run(fixture.shard.get(item.token, ITEMS, &item.key)).unwrap();
        assert_eq!(found.map(|it| it.timestamp), Some(item.timestamp));
    }
}

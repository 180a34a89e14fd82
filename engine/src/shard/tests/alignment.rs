//! The alignment of the device changes between two starts, also under a release up to format 3.

use std::collections::BTreeMap;
use std::ops::Range;

use super::*;
use crate::log::OnDamage;
use crate::sim::Rng;
use crate::tables::manifest::tests::overwrite_as_format_3;
use crate::tables::{Entry, Layout, Owner, TableSetEdit};

/// The value of each key that was written; `None` after a delete.
type Model = BTreeMap<String, Option<Vec<u8>>>;

fn write_some(world: &World, shard: &TestShard, model: &mut Model, rng: &mut Rng, count: usize) {
    for _ in 0..count {
        let key = format!("key{}", rng.below(600));
        let noise = |rng: &mut Rng| (0..120).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        let value: Option<Vec<u8>> = (!rng.one_in(4)).then(|| noise(rng));
        world.write(shard, &key, value.as_deref(), 0);
        model.insert(key, value);
    }
}

fn check(world: &World, shard: &TestShard, model: &Model, what: &str) {
    for (key, value) in model {
        assert!(world.get(shard, key) == *value, "{what}: {key}");
    }
}

fn pause(world: &World, ms: u64) {
    let runtime = world.executor.runtime();
    world.run(runtime.sleep_until(runtime.now().after_nanos(ms * 1_000_000)));
}

fn try_open(world: &World, on_damage: OnDamage) -> Result<TestShard> {
    let (disk, runtime) = (world.disk.clone(), world.executor.runtime());
    let (dir, identity) = (Path::new(DIR), world.identity());
    world.run(Shard::open_with(disk, runtime, dir, &identity, world.options, None, on_damage))
}

#[test]
fn shard_keeps_its_data_whenever_the_alignment_changes() {
    let (mut world, mut model, mut rng) = (World::new(), Model::new(), Rng::new(1));
    for (round, alignment) in [4096, 512, 512, 4096, 1024, 2048, 512, 4096].into_iter().enumerate()
    {
        world.disk = world.disk.moved_to(alignment);
        if round >= 6 {
            world.disk.vary_alignment();
        }
        let shard = world.open();
        check(&world, &shard, &model, &format!("round {round}"));
        write_some(&world, &shard, &mut model, &mut rng, 100);
        // Larger than a segment.
        let large = vec![u8::try_from(round).expect("small"); 300_001];
        world.put(&shard, "large", &large);
        model.insert("large".to_owned(), Some(large));
        write_some(&world, &shard, &mut model, &mut rng, 5);
        if round % 3 == 0 {
            world.run(shard.close()).expect("closed");
        }
        world.executor.kill_tasks();
        world.disk = world.disk.crash(rng.next_u64());
    }
    check(&world, &world.open(), &model, "at the end");
}

#[test]
fn segment_with_a_torn_extension_is_recycled_at_a_larger_alignment() {
    let mut world = World::new();
    let shard = world.open();
    world.run(shard.close()).expect("closed");
    world.disk = world.disk.moved_to(4096);
    for (path, len) in world.disk.files() {
        if path.extension().is_some_and(|extension| extension == "log") {
            world.disk.truncate(&path, len + 512);
        }
    }
    let shard = world.open();
    for size in [300_000, 400_000, 500_000, 600_000] {
        world.put(&shard, "large", &vec![7; size]);
        world.run(shard.flush()).expect("flushed");
    }
    let shard = world.crash(1);
    assert_eq!(world.get(&shard, "large"), Some(vec![7; 600_000]));
}

/// Closes the shard, and returns the number of edits in its manifest.
fn close(world: &World, shard: TestShard) -> usize {
    world.run(shard.close()).expect("closed");
    drop(shard);
    world.executor.kill_tasks();
    // The release that overwrites edits has opened the shard before, which removes leftovers.
    let owner = Owner::of(&world.identity());
    let tables = crate::tables::Tables::open(world.disk.clone(), Path::new(DIR), owner);
    drop(world.run(tables).expect("intact"));
    let path = Path::new(DIR).join("MANIFEST-0000000001");
    let file = world.run(world.disk.open(&path, crate::disk::OpenMode::Read)).expect("not rolled");
    let replay = world.run(crate::tables::manifest::replay_file(&file, &path, owner, 1));
    replay.expect("intact").edits.len()
}

/// A closed shard after this many flushes, and the number of edits in its manifest.
fn closed(seed: u64, table_size: u64, flushes: usize) -> (World, Model, usize) {
    let (mut world, mut model, mut rng) = (World::seeded(seed), Model::new(), Rng::new(seed));
    world.options.compaction.table_size = table_size;
    world.options.log.segment_size = 64 << 10;
    let shard = world.open();
    for _ in 0..flushes {
        write_some(&world, &shard, &mut model, &mut rng, 60);
        world.run(shard.flush()).expect("flushed");
        pause(&world, 20);
        if seed.is_multiple_of(2) {
            // Tables of a snapshot get no holes.
            let shared = |layout: &Layout| TableSetEdit {
                shared: layout.entries().map(|entry| entry.id()).collect(),
                ..TableSetEdit::default()
            };
            world.run(shard.state.tables.commit(Vec::new(), shared)).expect("committed");
        }
    }
    // With small tables, stop while compaction has consumed a part of one.
    let is_partial = |entry: &Rc<Entry>| entry.live_bytes < entry.summary.size;
    while table_size < 1 << 20
        && !shard.state.tables.current().layout().upper().iter().any(is_partial)
    {
        write_some(&world, &shard, &mut model, &mut rng, 1);
    }
    write_some(&world, &shard, &mut model, &mut rng, 4);
    let edits = close(&world, shard);
    (world, model, edits)
}

/// A copy whose manifest has lost edits, if any are lost when only these edits are padded.
fn overwritten(original: &World, padded: Range<usize>) -> Option<World> {
    let world = World::new();
    let disk = original.disk.fork_onto(&world.executor.runtime());
    let owner = Owner::of(&original.identity());
    overwrite_as_format_3(&world.executor, &disk, Path::new(DIR), owner, padded).then_some(World {
        disk,
        options: original.options,
        ..world
    })
}

#[test]
fn overwritten_manifest_is_rebuilt_exactly_or_refused() {
    let (mut exact, mut refused) = (0, 0);
    for (seed, table_size, flushes) in [(5, 8 << 20, 6), (22, 64 << 10, 15), (39, 64 << 10, 23)] {
        let (original, model, edits) = closed(seed, table_size, flushes);
        let recent = (edits.saturating_sub(7).max(1)..edits)
            .flat_map(|start| (start + 1..edits).map(move |end| start..end));
        for padded in recent.chain([1..edits / 2, 1..edits - 1]) {
            let Some(mut world) = overwritten(&original, padded.clone()) else { continue };
            let what = format!("seed {seed}, padded edits {padded:?} of {edits}");
            let (mut model, refused_before) = (model.clone(), refused);
            let shard = match try_open(&world, OnDamage::Refuse) {
                Ok(shard) => {
                    exact += 1;
                    shard
                }
                Err(error) => {
                    refused += 1;
                    assert!(error.to_string().contains("--accept-loss"), "{what}: {error}");
                    assert!(table_size < 1 << 20, "{what}: no step consumed a part: {error}");
                    // Deleted keys may return, but no value may be lost.
                    model.retain(|_, value| value.is_some());
                    try_open(&world, OnDamage::Accept).expect(&what)
                }
            };
            check(&world, &shard, &model, &what);
            assert!(
                world.disk.read_file(&Path::new(DIR).join("MANIFEST-0000000001.damaged")).is_some()
            );
            write_some(&world, &shard, &mut model, &mut Rng::new(seed), 20);
            world.run(shard.flush()).expect("flushed");
            pause(&world, 2500);
            drop(shard);
            let shard = world.crash(seed);
            check(&world, &shard, &model, &what);
            // After an accepted loss, a range that a step had consumed and freed counts as damaged.
            assert!(refused > refused_before || shard.unknown_ranges().is_empty(), "{what}");
        }
    }
    assert!(exact > 10 && refused > 0, "{exact} exact, {refused} refused");
}

#[test]
fn interrupted_rebuild_of_a_manifest_is_repeated() {
    let (original, model, edits) = closed(1, 8 << 20, 4);
    let moved_at = (1..edits).find(|at| overwritten(&original, 1..*at).is_some()).expect("a loss");
    for nth in 1.. {
        let mut world = overwritten(&original, 1..moved_at).expect("a loss");
        world.disk.cut_power_at(world.disk.op_count() + nth);
        let (disk, runtime) = (world.disk.clone(), world.executor.runtime());
        let identity = world.identity();
        let opening = Shard::open(disk, runtime, Path::new(DIR), &identity, world.options, None);
        if world.executor.try_run(opening).is_ok() {
            return assert!(nth > 20, "only {nth} operations");
        }
        let shard = world.crash(nth);
        check(&world, &shard, &model, &format!("operation {nth}"));
    }
}

#[test]
fn rebuilt_manifest_keeps_splits_drops_and_sequences() {
    let (mut original, mut model, mut rng) = (World::new(), Model::new(), Rng::new(2));
    original.options.replicated = true;
    original.options.log.segment_size = 16 << 10;
    original.options.log.segments_free_max = 0;
    original.options.compaction.table_size = 8 << 20;
    let shard = original.open();
    let put = |world: &World, shard: &TestShard| {
        let wall = world.executor.runtime().wall();
        let applied = shard.apply(&mutation("kept", Some(b"v"), 0), wall).expect("taken");
        world.run(shard.wait_visible(applied.lsn)).expect("durable");
        applied.dot.sequence
    };
    write_some(&original, &shard, &mut model, &mut rng, 50);
    original.run(shard.flush()).expect("flushed");
    shard.split_to(1).expect("split");
    put(&original, &shard);
    let partition = shard.partition_of(Token::of_key(b"kept", 3));
    let in_partition =
        |key: &String| shard.partition_of(Token::of_key(key.as_bytes(), 3)) == partition;
    let dropped = (0..).map(|i| format!("dropped{i}")).find(in_partition).expect("some key");
    original.put(&shard, &dropped, b"v");
    // Without keys of other partitions, the drop would remove this table, and a missing table makes the rebuild doubtful.
    write_some(&original, &shard, &mut model, &mut rng, 5);
    original.run(shard.flush()).expect("flushed");
    original
        .run(shard.wait_visible(shard.drop_partition(partition).expect("taken")))
        .expect("durable");
    model.retain(|key, _| !in_partition(key));
    model.insert(dropped, None);
    let sequence = put(&original, &shard);
    write_some(&original, &shard, &mut model, &mut rng, 50);
    original.run(shard.flush()).expect("flushed");
    // Edits that overwrite the flushes.
    for _ in 0..24 {
        let edit = |_: &Layout| TableSetEdit::default();
        original.run(shard.state.tables.commit(Vec::new(), edit)).expect("committed");
    }
    let edits = close(&original, shard);
    let mut rebuilt = 0;
    for padded in (1..4).flat_map(|start| (start + 1..edits).step_by(3).map(move |end| start..end))
    {
        let Some(world) = overwritten(&original, padded.clone()) else { continue };
        let shard = world.open();
        assert_eq!(shard.splits(), 1, "{padded:?}");
        check(&world, &shard, &model, &format!("{padded:?}"));
        assert!(put(&world, &shard) > sequence, "{padded:?}");
        rebuilt += 1;
    }
    assert!(rebuilt > 5, "{rebuilt} rebuilt");
}

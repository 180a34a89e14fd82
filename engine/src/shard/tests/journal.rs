//! Journals, and the snapshots that backups combine them with.

use futures_util::future::join;

use super::*;
use crate::disk::{File as _, OpenMode};
use crate::journal::decode_file;
use crate::model::Timestamp;
use crate::sim::{Fault, Rule};

const JOURNALS: &str = "journals";

fn open_with_journals() -> (World, TestShard) {
    let world = World::new();
    world.run(world.disk.create_dir(Path::new(JOURNALS))).expect("created");
    let shard = world.open();
    (world, shard)
}

/// The keys of a journal, in order.
fn keys(world: &World, journal: &EndedJournal<SimDisk, SimRuntime>) -> Result<Vec<String>> {
    let mut keys = Vec::new();
    for JournalFile { name, size } in world.run(journal.files())? {
        let file = world.run(world.disk.open(&Path::new(JOURNALS).join(name), OpenMode::Read))?;
        let bytes = world.run(file.read_at(0, usize::try_from(size).expect("small")))?;
        let entries = decode_file(&bytes).expect("a journal file");
        assert!(entries.is_sorted_by_key(|entry| entry.elapsed_us));
        keys.extend(entries.iter().map(|it| String::from_utf8_lossy(it.record.key).into_owned()));
    }
    Ok(keys)
}

#[test]
fn journal_contains_exactly_the_writes_while_it_is_open() {
    let (world, shard) = open_with_journals();
    let open = |prefix: &str| shard.open_journal(Path::new(JOURNALS), prefix.to_owned());
    world.put(&shard, "before", b"x");
    let first = open("1");
    let wanted: Vec<String> = (0..100).map(|index| format!("key{index}")).collect();
    wanted.iter().for_each(|key| world.put(&shard, key, &[7; 100_000]));
    let (second, first) = (open("2"), first.end(&shard));
    world.write(&shard, "key0", None, 0);
    let (idle, second) = (open("3").end(&shard), second.end(&shard));
    world.put(&shard, "after", b"x");
    assert_eq!(keys(&world, &first).unwrap(), wanted);
    assert_eq!(keys(&world, &second).unwrap(), ["key0"]);
    let files = [first, second, idle].map(|it| world.run(it.files()).unwrap().len());
    assert_eq!(files, [3, 1, 0]);
}

#[test]
fn journal_that_cannot_be_written_fails_and_writes_continue() {
    let (world, shard) = open_with_journals();
    let journal = shard.open_journal(Path::new(JOURNALS), "1".to_owned());
    world.put(&shard, "key", b"x");
    world.disk.inject(Rule::nth_of_any(1, Fault::Eio));
    assert!(keys(&world, &journal.end(&shard)).is_err());
    world.put(&shard, "next", b"x");
}

#[test]
fn snapshot_during_partition_drop_claims_no_missing_write() {
    for delay_us in (0..600).step_by(3) {
        let mut world = World::new();
        world.options.replicated = true;
        let (shard, runtime) = (world.open(), world.executor.runtime());
        world.put(&shard, "key", b"old");
        world.run(shard.flush()).expect("flushed");
        world.put(&shard, "key", b"new");
        let partition = shard.partition_of(Token::of_key(b"key", 3));
        let drop_later = async {
            runtime.sleep_until(runtime.now().after_nanos(delay_us * 1_000)).await;
            shard.drop_partition(partition).expect("logged");
        };
        // The drop becomes visible at any point of the flush.
        let snapshot = async {
            runtime.sleep_until(runtime.now().after_nanos(200_000)).await;
            shard.snapshot(Path::new("snapshot")).await
        };
        world.run(join(snapshot, drop_later)).0.expect("taken");
        let (disk, dir, identity) = (world.disk.clone(), Path::new("snapshot"), world.identity());
        let opening = Shard::open_at(disk, runtime, dir, &identity, world.options, Timestamp::MAX);
        let opened = world.run(opening).expect("it opens");
        let has_seen = opened.with_seen(partition, |seen| !seen.is_empty());
        let wanted = has_seen.then(|| b"new".to_vec());
        assert_eq!(world.get(&opened, "key"), wanted, "after {delay_us} us");
    }
}

//! Closing: what it waits for, and the progress that it reports.

use super::*;
use crate::runtime::Runtime;
use crate::shard::{BackgroundTask, ClosingStage};

#[test]
fn close_does_not_wait_for_an_unneeded_log_segment() {
    let mut world = World::new();
    world.options.log.segment_size = 64 << 20;
    let shard = world.open();
    world.put(&shard, "a", b"1");
    let before = world.disk.op_count();
    world.run(shard.close()).expect("it closes");
    let operations = world.disk.op_count() - before;
    assert!(operations < 40, "{operations} operations: the zeros of a segment are 64");
    drop(shard);
    let shard = world.open();
    assert_eq!(world.get(&shard, "a").as_deref(), Some(&b"1"[..]));
}

#[test]
fn close_does_not_wait_for_throttled_compaction() {
    let mut world = World::new();
    // A chunk of a table may be written every few minutes.
    (world.options.compaction.rate_min, world.options.compaction.rate_max) = (1000, 1000);
    (world.options.memtable_size, world.options.compaction.table_size) = (512 << 10, 64 << 20);
    let shard = world.open();
    let mut rng = crate::sim::Rng::new(3);
    for i in 0..4000 {
        let mut value = vec![0; 1000];
        rng.fill(&mut value);
        world.put(&shard, &format!("key{i}"), &value);
    }
    let runtime = world.executor.runtime();
    // Wait until a compaction step sleeps to keep its rate.
    world.run(runtime.sleep_until(runtime.now().after_nanos(5_000_000_000)));
    assert!(shard.stats().tables > 1, "{:?}", shard.stats());
    let begin = runtime.now();
    world.run(shard.close()).expect("it closes");
    let took = runtime.now().nanos_since(begin);
    assert!(took < 1_000_000_000, "{} ms", took / 1_000_000);
}

#[test]
fn close_reports_its_progress() {
    let world = World::new();
    let shard = world.open();
    let all = BackgroundTask::ALL.iter().fold(0, |tasks, task| tasks | task.bit());
    assert_eq!(shard.closing().stage, ClosingStage::Open);
    assert_eq!(shard.closing().tasks & !all, 0);
    let mut seen = Vec::new();
    world
        .run(async {
            let mut closing = std::pin::pin!(shard.close());
            std::future::poll_fn(|context| {
                let polled = closing.as_mut().poll(context);
                let now = shard.closing();
                if seen.last() != Some(&now.stage) {
                    seen.push(now.stage);
                }
                assert!(now.stage <= ClosingStage::Tasks || now.tasks == 0, "{now:?}");
                polled
            })
            .await
        })
        .expect("it closes");
    use ClosingStage::{Closed, Log, Tasks, WarmList};
    assert_eq!(seen, [Tasks, Log, WarmList, Closed]);
    assert_eq!((shard.closing().log_pending_bytes, shard.closing().log_writes), (0, 0));
}

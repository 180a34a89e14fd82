//! Injects each cause of latency into one shard, and checks that the slow log and the verdict name it.

use std::cell::Cell;

use annulus_engine::timing::{SchedulerDelays, ThreadProbe, ThreadUsage};

use super::*;
use crate::commands::{SlowLog, SlowQuery, SlowReply};
use crate::metadata::namespaces::Settings;
use crate::metrics::Stage;

const MS: u64 = 1_000_000;
const REDIS: ConnectionKey = ConnectionKey(8);

fn reply_of(log: SlowLog) -> SlowReply {
    let query = SlowQuery { readable: ["default".to_owned()].into(), ..SlowQuery::default() };
    SlowReply::new(vec![log], &query)
}

fn report(client: &mut Pipeliner) -> SlowReply {
    client.world.server.end_turn();
    reply_of(client.world.server.slow_log(false))
}

/// Checks the verdict, and the longest stage and the key of the slowest request.
#[track_caller]
fn assert_named(reply: &SlowReply, cause: &str, stage: Stage, key_base64: Option<&str>) {
    let (verdict, slowest) = (reply.verdict.as_ref().unwrap(), &reply.requests[0]);
    assert!(verdict.cause == cause && verdict.share > 0.8 && verdict.node == 1, "{reply:#?}");
    assert_eq!(slowest.stages()[0].0, stage.name(), "{slowest:#?}");
    assert_eq!(slowest.key_base64.as_deref(), key_base64);
    assert!(slowest.duration_us.abs_diff(slowest.stages_us.values().sum()) < 8, "{slowest:#?}");
}

/// A client of a shard without a cache, whose key `k` is in a table.
fn with_key_on_disk() -> Pipeliner {
    let mut client = Pipeliner::new(World::with_cache(0));
    client.put("k", b"v");
    client.finish();
    client.world.executor.run(client.world.server.cx.store.flush()).unwrap();
    client
}

fn delay_log(client: &Pipeliner) {
    client.world.disk.inject(Rule::nth(Op::Write, 1, Fault::Delay(50 * MS)).on("log/").forever());
}

#[test]
fn slow_disk_read_is_named() {
    let mut client = with_key_on_disk();
    client.world.disk.inject(Rule::nth(Op::Read, 1, Fault::Delay(50 * MS)));
    client.get("k");
    client.finish();
    assert_named(&report(&mut client), "disk", Stage::Disk, Some("aw=="));
    let metrics = client.world.server.timing_metrics();
    let disk = &metrics.stages[Stage::Disk as usize];
    assert_eq!((disk.count(), disk.count_below_power(25)), (1, 0));
    let metrics = client.world.server.snapshot(&Default::default()).metrics;
    assert_eq!((metrics.read_latency.count(), metrics.write_latency.count()), (1, 1));
    assert!(metrics.read_latency.max_nanos() >= 50 * MS);
}

#[test]
fn slow_log_sync_is_named_also_after_a_read() {
    for condition in [Condition::Always, Condition::IfAbsent] {
        let mut client = with_key_on_disk();
        client.delete("k");
        client.finish();
        client.world.executor.run(client.world.server.cx.store.flush()).unwrap();
        delay_log(&client);
        client.put_if("k", b"w", condition);
        client.finish();
        assert_named(&report(&mut client), "log_sync", Stage::LogSync, Some("aw=="));
    }
}

#[test]
fn write_throttling_is_named() {
    let mut client = Pipeliner::new(World::new());
    client.put("k", b"v");
    client.deliver();
    let cx = &mut client.world.server.cx;
    cx.writes.waiting[0].not_before = cx.now.after_nanos(50 * MS);
    client.finish();
    assert_named(&report(&mut client), "throttle", Stage::Throttle, Some("aw=="));
}

#[test]
fn read_behind_a_write_of_the_same_key_names_what_delayed_the_write() {
    let mut client = Pipeliner::new(World::new());
    delay_log(&client);
    client.put("k", b"v");
    client.get("k");
    client.finish();
    let reply = report(&mut client);
    let get = reply.requests.iter().find(|it| it.operation == "get").unwrap();
    assert_eq!(get.stages()[0].0, "log_sync");
    assert_eq!(reply.verdict.unwrap().requests, 2);
    let reads = reply.read_verdict.unwrap();
    assert_eq!((reads.requests, &*reads.cause, reply.in_flight_limit), (1, "log_sync", None));
}

#[test]
fn slow_reader_is_named() {
    let mut client = Pipeliner::new(World::new());
    client.world.server.note_delayed_send(50 * MS);
    assert_named(&report(&mut client), "send", Stage::Send, None);
}

#[test]
fn wait_for_another_shard_is_named_or_explained_by_that_shard() {
    let (mut client, mut owner) = (Pipeliner::new(World::new()), World::new());
    let own = 1 - ShardMap::new(0, 2, 6).shard_of(Token::of_key(b"k", 3));
    client.world.server.cx.map = ShardMap::new(own, 2, 6);
    client.put("k", b"v");
    client.deliver();
    client.world.server.cx.mesh.outbox.messages.clear();
    owner.disk.inject(Rule::nth(Op::Write, 1, Fault::Delay(50 * MS)).on("log/"));
    let id = owner.put("k", Condition::Always);
    assert_eq!(owner.answer(id), Status::OK);
    owner.server.end_turn();
    let runtime = client.world.executor.runtime();
    runtime.advance_nanos(52 * MS);
    client.world.server.tick(runtime.now());
    let answer = Message::Answer { id: 0, status: Status::OK, body: Vec::new().into() };
    client.world.server.message(answer, &mut client.wire);
    assert_named(&report(&mut client), "shard", Stage::Shard, Some("aw=="));

    let log = client.world.server.slow_log(false).merge(vec![owner.server.slow_log(false)], 10);
    let reply = reply_of(log);
    assert_named(&reply, "log_sync", Stage::LogSync, Some("aw=="));
    assert_eq!(reply.requests.len(), 1, "both shards have recorded the same request");
}

#[derive(Default)]
struct Kernel(Rc<Cell<(ThreadUsage, SchedulerDelays)>>);

impl ThreadProbe for Kernel {
    fn usage(&self) -> ThreadUsage {
        self.0.get().0
    }

    fn delays(&self) -> SchedulerDelays {
        self.0.get().1
    }
}

#[test]
fn each_cause_of_a_stall_is_named() {
    const STALL: u64 = 80 * MS;
    let usage = |cpu_nanos, minor_faults, major_faults| ThreadUsage {
        cpu_nanos,
        minor_faults,
        major_faults,
    };
    let delays =
        |run_queue_nanos, throttled_nanos| SchedulerDelays { run_queue_nanos, throttled_nanos };
    for (cause, counters) in [
        ("task", (usage(STALL, 10, 0), delays(0, 0))),
        ("page_faults", (usage(STALL, 60_000, 0), delays(0, 0))),
        ("page_faults", (usage(MS, 0, 9), delays(0, 0))),
        ("core_wait", (usage(MS, 0, 0), delays(STALL, 0))),
        ("cgroup_throttling", (usage(MS, 0, 0), delays(STALL, STALL))),
        ("paused", (usage(0, 0, 0), delays(MS, 0))),
    ] {
        let (mut client, kernel) = (Pipeliner::new(World::new()), Kernel::default());
        let (runtime, readings) = (client.world.executor.runtime(), Rc::clone(&kernel.0));
        let (thread, began) = (Rc::clone(&client.world.server.cx.timings.thread), runtime.now());
        thread.stalls.start(Box::new(kernel), began);
        runtime.advance_nanos(STALL);
        thread.stalls.note_task("compaction", began, runtime.now());
        readings.set(counters);
        thread.stalls.end_step(runtime.now());
        (0..8).for_each(|_| _ = client.get("k"));
        client.deliver();
        let reply = report(&mut client);
        assert_named(&reply, cause, Stage::Socket, Some("aw=="));
        let (request, stall) = (&reply.requests[0], &reply.stalls[0]);
        assert_eq!((request.count, request.stall.as_deref()), (8, Some(cause)));
        assert_eq!(request.tasks, ["compaction"]);
        assert_eq!((&*stall.cause, &*stall.task, stall.duration_us), (cause, "compaction", 80_000));
        assert_eq!(reply.verdict.unwrap().summary.contains("`compaction`"), cause == "task");
    }
}

fn redis(client: &mut Pipeliner, command: &str) -> String {
    let Pipeliner { world, wire, .. } = client;
    let runtime = world.executor.runtime();
    world.server.tick(runtime.now());
    world.server.received_redis(REDIS, format!("{command}\r\n").as_bytes(), &mut wire.out, 0);
    for _ in 0..1_000 {
        if !wire.out.is_empty() {
            return String::from_utf8(std::mem::take(&mut wire.out)).unwrap();
        }
        world.executor.run_for_nanos(MS / 10);
        world.server.tick(runtime.now());
        world.server.turn(wire, &mut world.collector, &mut NoLinks);
        world.server.end_turn();
    }
    panic!("{command} was not answered");
}

fn redis_client() -> Pipeliner {
    let (mut world, mut schema) = (World::new(), Schema::new(Compression::Lz4));
    schema.create("redis-0", &Settings::sloppy(), Compression::Lz4).unwrap();
    world.server.set_schema(Rc::new(schema));
    world.server.accepted_redis(REDIS, Some([127, 0, 0, 7].into()), false);
    Pipeliner::new(world)
}

#[test]
fn slowlog_keeps_the_newest_requests_although_older_ones_were_as_slow() {
    let client = &mut redis_client();
    delay_log(client);
    for number in 0..130 {
        redis(client, &format!("SET k{number} v"));
    }
    redis(client, "GET k0");
    assert_eq!(redis(client, "SLOWLOG LEN"), ":128\r\n");
    assert!(redis(client, "SLOWLOG GET 1").contains("SET\r\n$4\r\nk129\r\n"));
    let all = redis(client, "SLOWLOG GET -1");
    assert!(all.contains("k2\r\n") && !all.contains("k1\r\n"), "{all}");
}

#[test]
fn slowlog_lists_a_redis_change_once_with_its_client_and_escaped_key() {
    let client = &mut redis_client();
    redis(client, "CLIENT SETNAME shop");
    assert_eq!(redis(client, "SLOWLOG GET"), "*0\r\n");
    delay_log(client);
    assert_eq!(redis(client, r#"INCR "a\x1b""#), ":1\r\n");
    assert_eq!(redis(client, "SLOWLOG LEN"), ":1\r\n");
    let entries = redis(client, "SLOWLOG GET -1");
    assert!(entries.starts_with("*1\r\n*6\r\n"), "{entries}");
    assert!(entries.contains("INCR\r\n$5\r\na\\x1b\r\n"), "{entries}");
    assert!(entries.ends_with("\r\n127.0.0.7:0\r\n$4\r\nshop\r\n"), "{entries}");
    let reply = report(client);
    assert_named(&reply, "log_sync", Stage::LogSync, None);
    assert_eq!(reply.verdict.unwrap().requests, 1);
    assert!(redis(client, "SLOWLOG GET -2").starts_with("-ERR count"));
    assert_eq!(redis(client, "SLOWLOG RESET"), "+OK\r\n");
    assert_eq!(redis(client, "SLOWLOG LEN"), ":0\r\n");
}

//! Requests beyond the windows of the replicas wait, and no healthy replica is skipped.

use annulus_engine::sim::{Fault, Op, Rule};
use annulus_net::server_connection::Purpose;
use annulus_net::wire::fields::Level;

use super::*;
use crate::context::admission::{INTERVAL_NANOS, WaitStage};
use crate::metadata::namespaces::Mode;

/// Several windows.
const BURST: usize = 600;

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("key:{number}")).collect()
}

fn put(namespace: u32, key: &str, level: Level) -> Operation<'_> {
    let Operation::Put(put) = put_of(namespace, key, OperationFlags::default()) else {
        unreachable!("it is a put")
    };
    Operation::Put(Put { options: WriteOptions { level, ..put.options }, ..put })
}

/// Sends operations to the first node within one loop iteration.
fn begin<'a>(cluster: &mut Cluster, operations: impl Iterator<Item = Operation<'a>>) -> Vec<u64> {
    let begin = |operation: Operation<'_>| {
        let mut body = Vec::new();
        operation.encode(&mut body);
        cluster.begin(1, operation.opcode(), body)
    };
    operations.map(begin).collect()
}

fn assert_all(cluster: &mut Cluster, ids: &[u64], expected: Status) {
    for id in ids {
        let (status, body) = cluster.wait(1, *id);
        assert_eq!(status, expected, "{:?}", response::decode_failure(status, &body));
    }
}

fn waiting_bytes(cluster: &Cluster) -> usize {
    cluster.nodes[0].server.cx.memory().used(Purpose::Requests)
}

/// The number of keys that a node stores.
fn stored(cluster: &Cluster, node: usize, namespace: u32, keys: &[String]) -> usize {
    let (shard, namespace) = (cluster.nodes[node - 1].server.shard(), NamespaceId(namespace));
    let get = |key: &str| {
        let found = shard.get(Token::of(namespace, key.as_bytes(), 3), namespace, key.as_bytes());
        cluster.executor.run(found).unwrap()
    };
    keys.iter().filter_map(|key| get(key)).count()
}

#[test]
fn burst_waits_and_reaches_every_replica_in_each_mode() {
    for mode in [Mode::Lww, Mode::Siblings, Mode::Linearizable] {
        let (mut cluster, keys) = (Cluster::new(3), keys(BURST));
        let settings = Settings { mode: Some(mode), ..Settings::default() };
        assert_eq!(cluster.create(1, "burst", settings).0, Status::OK);
        cluster.run(2_500 * MS);
        let puts = begin(&mut cluster, keys.iter().map(|key| put(8, key, Level::Default)));
        assert_all(&mut cluster, &puts, Status::OK);
        cluster.run(10 * MS);
        assert_eq!([1, 2, 3].map(|node| stored(&cluster, node, 8, &keys)), [BURST; 3], "{mode:?}");
        let flags = OperationFlags::default();
        let gets = begin(&mut cluster, keys.iter().chain(&keys).map(|key| get_of(8, key, flags)));
        assert!(waiting_bytes(&cluster) > 0, "{mode:?}");
        assert_all(&mut cluster, &gets, Status::OK);
        assert_eq!(waiting_bytes(&cluster), 0);
    }
}

#[test]
fn burst_is_not_refused_after_one_slow_interval() {
    let (mut cluster, keys) = (Cluster::new(3), keys(BURST));
    let is_overloaded = |cluster: &Cluster| {
        let admission = &cluster.nodes[0].server.cx.admission;
        admission.would_miss_deadline(WaitStage::Replicas, 100, 5_000 * MS)
    };
    cluster.nodes[0].server.cx.admission.record_wait(WaitStage::Replicas, MS);
    cluster.run(2 * INTERVAL_NANOS);
    cluster.nodes[0].server.cx.admission.record_wait(WaitStage::Replicas, 90 * MS);
    assert!((0..1_000).any(|_| {
        cluster.turn();
        is_overloaded(&cluster)
    }));
    let flags = OperationFlags::default();
    let puts = begin(&mut cluster, keys.iter().map(|key| put(0, key, Level::Default)));
    let gets = begin(&mut cluster, keys.iter().map(|key| get_of(0, key, flags)));
    assert_all(&mut cluster, &[puts, gets].concat(), Status::OK);
}

/// Only tasks that read count as the queue of the read stage.
#[test]
fn scan_is_not_refused_because_of_tasks_that_wait_for_something_else() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[0].server.cx.admission.record_wait(WaitStage::Read, MS);
    cluster.run(2 * INTERVAL_NANOS);
    let cx = &mut cluster.nodes[0].server.cx;
    cx.admission.record_wait(WaitStage::Read, 90 * MS);
    (0..100).for_each(|_| cx.spawn(std::future::pending()));
    assert!((0..1_000).any(|_| {
        cluster.turn();
        let cx = &cluster.nodes[0].server.cx;
        cx.admission.would_miss_deadline(WaitStage::Read, cx.tasks.len(), 5_000 * MS)
    }));
    let tasks = &cluster.nodes[0].server.cx.tasks;
    let reads: Vec<_> = (0..100).map(|_| tasks.begin_read_wait()).collect();
    let (opcode, body) = gate::scan_of(NamespaceId(0), 0);
    let waiting = cluster.begin(1, opcode, body);
    cluster.turn();
    assert!(waiting_bytes(&cluster) > 0);
    drop(reads);
    cluster.turn();
    assert_eq!((waiting_bytes(&cluster), cluster.wait(1, waiting).0), (0, Status::OK));
    assert_eq!(scans::scan(&mut cluster, 1, 0, 0), Ok(Vec::new()));
    assert_eq!(cluster.nodes[0].server.cx.tasks.read_waits(), 0);
}

#[test]
fn replica_that_stalls_briefly_neither_delays_writes_nor_misses_them() {
    let (mut cluster, keys) = (Cluster::new(3), keys(BURST));
    cluster.paused = Some(3);
    let puts = begin(&mut cluster, keys.iter().map(|key| put(0, key, Level::Default)));
    cluster.run(50 * MS);
    assert_eq!(cluster.nodes[0].answers.0.len(), BURST);
    assert_all(&mut cluster, &puts, Status::OK);
    cluster.paused = None;
    cluster.run(10 * MS);
    assert_eq!(stored(&cluster, 3, 0, &keys), BURST);
}

#[test]
fn replica_that_is_still_reading_a_linearizable_key_does_not_miss_its_write() {
    let (mut cluster, keys) = (Cluster::new(3), keys(20));
    let settings = Settings { mode: Some(Mode::Linearizable), ..Settings::default() };
    assert_eq!(cluster.create(1, "registers", settings).0, Status::OK);
    cluster.run(2_500 * MS);
    let write_all = |cluster: &mut Cluster| {
        let puts = begin(cluster, keys.iter().map(|key| put(8, key, Level::Default)));
        assert_all(cluster, &puts, Status::OK);
        cluster.run(100 * MS);
    };
    let versions = |cluster: &Cluster, node: usize| -> Vec<Timestamp> {
        let (shard, namespace) = (cluster.nodes[node].server.shard(), NamespaceId(8));
        let version = |key: &String| {
            let token = Token::of(namespace, key.as_bytes(), 3);
            let found = cluster.executor.run(shard.get(token, namespace, key.as_bytes()));
            found.unwrap().unwrap().timestamp
        };
        keys.iter().map(version).collect()
    };
    write_all(&mut cluster);
    let before = versions(&cluster, 0);
    cluster.executor.run(cluster.nodes[2].server.shard().flush()).unwrap();
    // The reservations end, so the next writes begin with ASK.
    cluster.run(200 * MS);
    cluster.nodes[2].disk.inject(Rule::nth(Op::Read, 1, Fault::Delay(20 * MS)).forever());
    write_all(&mut cluster);
    assert_ne!(versions(&cluster, 0), before);
    assert_eq!(versions(&cluster, 2), versions(&cluster, 0));
}

#[test]
fn writes_that_wait_for_a_silent_replica_hold_up_only_their_own_keys() {
    let (mut cluster, keys) = (Cluster::new(3), keys(200));
    cluster.paused = Some(3);
    let to_all = begin(&mut cluster, keys.iter().map(|key| put(0, key, Level::All)));
    cluster.run(200 * MS);
    let later = [keys[199].as_str(), "other"].map(|key| put(0, key, Level::Default));
    let later = begin(&mut cluster, later.into_iter());
    cluster.run(10 * MS);
    assert_eq!(cluster.nodes[0].answers.0.keys().collect::<Vec<_>>(), [&later[1]]);
    cluster.paused = None;
    let [first, second] = [to_all[199], later[0]].map(|id| {
        let (status, body) = cluster.wait(1, id);
        assert_eq!(status, Status::OK);
        response::decode_write(&body).unwrap().version.timestamp
    });
    assert!(first < second);
}

/// Begins writes at the first node until the last one waits, because the other nodes do not reply.
fn begin_waiting_write(cluster: &mut Cluster, keys: &[String], timeout_nanos: u64) -> u64 {
    cluster.lossy = Some(Lane::Foreground);
    begin(cluster, keys[1..].iter().map(|key| put(0, key, Level::Default)));
    let (id, mut body) = (u64::MAX, Vec::new());
    put(0, &keys[0], Level::Default).encode(&mut body);
    let deadline = cluster.executor.runtime().now().after_nanos(timeout_nanos);
    let request =
        Message::Request { from: 1, id, deadline, opcode: Opcode::Put, body: body.into() };
    cluster.nodes[0].server.message(request, &mut NoWires);
    id
}

#[test]
fn write_that_finds_no_room_is_refused_before_its_deadline() {
    let (mut cluster, keys) = (Cluster::new(3), keys(200));
    let id = begin_waiting_write(&mut cluster, &keys, 200 * MS);
    cluster.run(140 * MS);
    assert!(cluster.nodes[0].answers.0.is_empty());
    cluster.run(50 * MS);
    assert_eq!(cluster.nodes[0].answers.0[&id].0, Status::BUSY);
    assert_eq!(stored(&cluster, 1, 0, &keys[..1]), 0);
}

#[test]
fn write_that_has_waited_through_a_pause_does_not_begin() {
    let (mut cluster, keys) = (Cluster::new(3), keys(200));
    let id = begin_waiting_write(&mut cluster, &keys, 5_000 * MS);
    cluster.paused = Some(1);
    cluster.run(2_000 * MS);
    cluster.paused = None;
    assert_all(&mut cluster, &[id], Status::EXPIRED);
    assert_eq!(stored(&cluster, 1, 0, &keys[..1]), 0);
}

/// Full memtables on any replica delay a write, and do not fail it.
#[test]
fn burst_that_exceeds_the_memtables_waits_for_slow_flushes() {
    let (keys, value) = (keys(BURST), [7; 3000]);
    for mode in [Mode::Lww, Mode::Siblings, Mode::Linearizable] {
        for (count, slow) in [(1, 0..1), (3, 0..3), (3, 1..3)] {
            println!("{mode:?}, {count} nodes, slow: {slow:?}");
            let mut cluster = Cluster::new(count);
            let settings = Settings { mode: Some(mode), ..Settings::default() };
            assert_eq!(cluster.create(1, "burst", settings).0, Status::OK);
            cluster.run(2_500 * MS);
            for node in &cluster.nodes[slow] {
                node.disk.inject(Rule::nth(Op::Sync, 1, Fault::Delay(1_500 * MS)).on("table"));
            }
            let puts = keys.iter().map(|key| match put(8, key, Level::Default) {
                Operation::Put(put) => Operation::Put(Put { value: value[..].into(), ..put }),
                _ => unreachable!("it is a put"),
            });
            let puts = begin(&mut cluster, puts);
            assert_all(&mut cluster, &puts, Status::OK);
            assert_eq!(stored(&cluster, 1, 8, &keys), BURST);
        }
    }
}

/// Such a node stopped only at its drain timeout, and without a handover.
#[test]
fn stopping_replica_becomes_idle_under_continuous_writes() {
    for mode in [Mode::Lww, Mode::Siblings, Mode::Linearizable] {
        let mut cluster = Cluster::new(3);
        let settings = Settings { mode: Some(mode), ..Settings::default() };
        assert_eq!(cluster.create(1, "busy", settings).0, Status::OK);
        cluster.run(2_500 * MS);
        let (mut puts, mut is_idle) = (Vec::new(), false);
        for (turn, key) in keys(1_000).iter().enumerate() {
            if turn == 100 {
                cluster.nodes[2].server.drain(&mut NoWires);
            }
            puts.extend(begin(&mut cluster, [put(8, key, Level::Default)].into_iter()));
            cluster.turn();
            is_idle = turn > 100 && cluster.nodes[2].server.is_idle();
            if is_idle {
                break;
            }
        }
        assert!(is_idle, "{mode:?}");
        cluster.cut_off(3);
        assert_all(&mut cluster, &puts, Status::OK);
    }
}

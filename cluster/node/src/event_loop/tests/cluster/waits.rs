//! Every reason for which a request waits, against every event that can meet it in the queue.

use annulus_engine::sim::{Fault, Op, Rule};
use annulus_net::wire::fields::Condition;
use annulus_net::wire::operation::Delete;
use futures_channel::oneshot;

use super::gate::{encode, message_of, restart_first_node, running, scan_of};
use super::*;
use crate::context::TASKS_MAX;
use crate::context::done::ServiceResult;
use crate::context::wait_queue::WaitReason;
use crate::delivery::answer::RedisOperationId;
use crate::delivery::reply::Target;
use crate::membership::MembershipResult;
use crate::metadata::namespaces::Quota;

const PLAIN: OperationFlags = OperationFlags(0);
const DEFAULT: NamespaceId = NamespaceId(0);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Nothing,
    Pause,
    Deadline,
    Truncation,
    Stop,
}

pub(super) fn truncate(cluster: &mut Cluster) {
    let mut schema = cluster.nodes[0].services.schema();
    schema.truncate("default").unwrap();
    cluster.nodes.iter().for_each(|node| node.services.set(schema.clone()));
    cluster.turn();
}

/// Occupies all tasks of node 1 for 200 ms.
fn occupy_tasks(cluster: &Cluster) {
    let cx = &cluster.nodes[0].server.cx;
    for _ in 0..TASKS_MAX {
        let pause = cx.pause_for(200 * MS);
        cx.spawn(async {
            pause.await;
            MembershipResult::Adopted(Ok(())).done()
        });
    }
}

/// Makes a delete of `k` at node 1 wait for at least 200 ms.
fn obstruct(cluster: &mut Cluster, reason: WaitReason) {
    match reason {
        WaitReason::NewId => {
            _ = cluster.nodes[0].server.cx.network.truncations.announced_ids.insert(DEFAULT)
        }
        WaitReason::Switch => {
            cluster.isolated.insert(3);
            truncate(cluster);
        }
        WaitReason::Links => restart_first_node(cluster),
        WaitReason::Lookup => {
            let node = &mut cluster.nodes[0];
            node.disk.inject(Rule::nth(Op::Read, 1, Fault::Delay(200 * MS)).forever());
            let mut schema = node.services.schema();
            schema
                .set_quota("default", Quota { stored_bytes: 100_000, ..Quota::default() }.into())
                .unwrap();
            node.services.schema.replace(schema.clone());
            node.server.set_schema(Rc::new(schema));
            let cx = &node.server.cx;
            let account = cx.watched.quotas.find(&cx.schema, DEFAULT).unwrap();
            account.set_combined_bytes(Some(0), Some(1 << 40));
            // The next poll would replace that estimate.
            node.server.next_sweep = Instant(u64::MAX);
        }
        WaitReason::Room => occupy_tasks(cluster),
        WaitReason::Proposer => unreachable!("only an ADD waits for its proposer"),
    }
}

fn outcome(reason: WaitReason, event: Event) -> Status {
    let (mut cluster, _) = running(3);
    assert_eq!(cluster.put(1, 0, "k", PLAIN).0, Status::OK);
    cluster.executor.run(cluster.nodes[0].server.shard().flush()).unwrap();
    obstruct(&mut cluster, reason);
    let server = &mut cluster.nodes[0].server;
    server.tick(cluster.executor.runtime().now());
    let (token, namespace) = (Token::of(DEFAULT, b"k", 3), server.cx.schema.current_id(DEFAULT));
    let other = Condition::IfVersion(Default::default());
    let condition = if reason == WaitReason::Room { other } else { Condition::Always };
    let flags = PLAIN.with_if(reason == WaitReason::Room, OperationFlags::STALE_OK);
    let options = WriteOptions { condition, flags, ..WriteOptions::default() };
    let delete = Operation::Delete(Delete { token, namespace, key: b"k", options });
    let deadline =
        server.cx.now.after_nanos(if event == Event::Deadline { 100 * MS } else { 5_000 * MS });
    let mut at_once = |answer: &Answer<'_>| panic!("{reason:?}: {answer:?}");
    let client =
        Target::Redis(&mut at_once, ConnectionKey(1), RedisOperationId { slot: 0, part: 0 });
    server.replication.coordinate(&mut server.cx, client, deadline, 0, &delete);
    let waiting = server.cx.queue.first_of((DEFAULT, token)).expect("it waits");
    assert_eq!(waiting.attempt.waited, Some(reason));
    let (sender, mut reply) = oneshot::channel();
    waiting.origin = Origin::Task(sender);
    assert!(server.cx.memory().used(Purpose::Requests) > 0);
    cluster.turn();
    match event {
        Event::Nothing | Event::Deadline => {}
        Event::Pause => {
            cluster.paused = Some(1);
            cluster.run(2_000 * MS);
            cluster.paused = None;
        }
        Event::Truncation => truncate(&mut cluster),
        Event::Stop => cluster.nodes[0].server.drain(&mut NoWires),
    }
    cluster.run(150 * MS);
    assert!(event != Event::Stop || !cluster.nodes[0].server.is_idle(), "{reason:?}");
    match reason {
        WaitReason::NewId => truncate(&mut cluster),
        WaitReason::Links => cluster.meet(),
        _ => {}
    }
    cluster.run(1_000 * MS);
    assert_eq!(cluster.nodes[0].server.cx.memory().used(Purpose::Requests), 0);
    reply.try_recv().unwrap().expect("it was answered").0
}

#[test]
fn every_wait_ends_by_the_rules_of_its_reason() {
    let (ok, expired, begun) = (Status::OK, Status::EXPIRED, Status::CONDITION_FALSE);
    let events = [Event::Nothing, Event::Pause, Event::Deadline, Event::Truncation, Event::Stop];
    let rows = [
        (WaitReason::NewId, [ok, expired, expired, ok, ok]),
        (WaitReason::Switch, [ok, expired, expired, ok, ok]),
        (WaitReason::Links, [ok, Status::BUSY, Status::UNAVAILABLE, Status::UNAVAILABLE, ok]),
        (WaitReason::Lookup, [ok, expired, expired, ok, ok]),
        (WaitReason::Room, [begun, expired, Status::BUSY, begun, begun]),
    ];
    assert_eq!(rows.map(|(reason, _)| (reason, events.map(|it| outcome(reason, it)))), rows);
}

#[test]
fn scan_and_write_wait_for_the_disk_on_one_node_and_on_three() {
    for count in [1, 3] {
        let (mut cluster, _) = running(count);
        assert_eq!(cluster.put(1, 0, "k", PLAIN).0, Status::OK);
        cluster.executor.run(cluster.nodes[0].server.shard().flush()).unwrap();
        occupy_tasks(&cluster);
        let Operation::Put(mut put) = put_of(0, "k", PLAIN) else { unreachable!() };
        put.options.condition = Condition::IfAbsent;
        put.options.flags = PLAIN.with(OperationFlags::STALE_OK);
        let requests = [scan_of(DEFAULT, 0), encode(&Operation::Put(put))];
        for request in requests.map(|(opcode, body)| cluster.begin(1, opcode, body)) {
            assert_eq!(message_of(&cluster.wait(1, request)), "", "{count} nodes");
        }
    }
}

#[test]
fn stopping_shard_does_not_wait_for_the_disk_reads_of_other_nodes() {
    let (mut cluster, locks) = running(3);
    for namespace in [0, locks.0] {
        assert_eq!(cluster.put(1, namespace, "k", PLAIN).0, Status::OK);
    }
    cluster.run(1_000 * MS);
    cluster.executor.run(cluster.nodes[2].server.shard().flush()).unwrap();
    cluster.nodes[2].disk.inject(Rule::nth(Op::Read, 1, Fault::Delay(9_000 * MS)).forever());
    cluster.cut_off(2);
    for namespace in [0, locks.0] {
        let (opcode, body) = encode(&get_of(namespace, "k", PLAIN));
        cluster.begin(1, opcode, body);
    }
    cluster.nodes[2].server.drain(&mut NoWires);
    cluster.run(500 * MS);
    assert!(cluster.nodes[2].server.cx.tasks.len() >= 2 && cluster.nodes[2].server.is_idle());
}

#[test]
fn write_that_waits_for_the_disk_holds_up_only_its_key() {
    let (mut cluster, _) = running(1);
    assert_eq!(cluster.put(1, 0, "cold", PLAIN).0, Status::OK);
    cluster.executor.run(cluster.nodes[0].server.shard().flush()).unwrap();
    occupy_tasks(&cluster);
    let writes = [
        ("new", Condition::IfAbsent),
        ("cold", Condition::IfAbsent),
        ("other", Condition::Always),
        ("cold", Condition::Always),
    ];
    let requests = writes.map(|(key, condition)| {
        let Operation::Put(mut put) = put_of(0, key, PLAIN) else { unreachable!() };
        put.options.condition = condition;
        cluster.begin(1, Opcode::Put, encode(&Operation::Put(put)).1)
    });
    cluster.run(50 * MS);
    assert_eq!(
        requests.map(|it| cluster.nodes[0].answers.0.contains_key(&it)),
        [true, false, true, false]
    );
}

#[test]
fn writes_of_a_key_keep_their_order_when_their_reason_changes() {
    let (mut cluster, _) = running(3);
    obstruct(&mut cluster, WaitReason::Switch);
    let id = cluster.nodes[0].server.cx.schema.current_id(DEFAULT).0;
    let put = |at| encode(&put_of(id, &format!("key{}", at % 7), PLAIN)).1;
    // They exceed the windows, so most of them then wait for room.
    let requests: Vec<u64> = (0..700).map(|at| cluster.begin(1, Opcode::Put, put(at))).collect();
    let version =
        |it: &u64| response::decode_write(&cluster.wait(1, *it).1).unwrap().version.timestamp;
    let versions: Vec<Timestamp> = requests.iter().map(version).collect();
    assert!((0..7).all(|key| versions[key..].iter().step_by(7).is_sorted()));
}

#[test]
fn short_wait_for_links_ends_before_an_earlier_long_one() {
    let (mut cluster, _) = running(3);
    restart_first_node(&mut cluster);
    let (opcode, body) = encode(&get_of(0, "k", PLAIN));
    cluster.begin(1, opcode, body);
    let topology = Rc::clone(&cluster.nodes[0].server.cx.network.topology);
    let replicas =
        |key: &str| topology.replicas(Token::of(DEFAULT, key.as_bytes(), 3).partition(BITS));
    let key = (0..).map(|it| format!("key{it}")).find(|it| replicas(it) == replicas("k")).unwrap();
    let (id, body) = (u64::MAX, encode(&get_of(0, &key, PLAIN)).1.into());
    let deadline = cluster.executor.runtime().now().after_nanos(200 * MS);
    cluster.nodes[0]
        .server
        .message(Message::Request { from: 1, id, deadline, opcode, body }, &mut NoWires);
    assert_eq!(cluster.wait(1, id).0, Status::UNAVAILABLE);
}

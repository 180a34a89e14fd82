//! A single node writes linearizable keys without a round, and each write gets the answer that a round would give it.

use annulus_cluster::linearizable::once::CLIENTS_MAX;
use annulus_engine::sim::{Fault, Op, Rng, Rule};
use annulus_net::wire::fields::{Condition, OnceId, Version};
use annulus_net::wire::operation::Delete;

use super::batches::{begin, finalized};
use super::harness::FULL_DISK_BYTES;
use super::linearizable_batches::with_namespace;
use super::linearizable_writes::{REGISTERS, token};
use super::*;

const SECOND: u64 = 1_000 * MS;
const KEY: &str = "key";

#[derive(Clone, Copy, Debug)]
enum Verb {
    Put(&'static str, Ttl),
    Delete,
    Add(i64),
}

/// A write, which can be sent again.
#[derive(Clone, Copy, Debug)]
struct Call {
    key: &'static str,
    verb: Verb,
    options: WriteOptions<'static>,
}

impl Call {
    fn on(self, condition: Condition) -> Call {
        Call { options: WriteOptions { condition, ..self.options }, ..self }
    }

    fn flagged(self, flags: OperationFlags) -> Call {
        Call { options: WriteOptions { flags, ..self.options }, ..self }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Reply {
    status: Status,
    version: Version,
    sum: Option<i64>,
}

struct SingleNode {
    cluster: Cluster,
    last_call: u64,
}

fn put(value: &'static str) -> Verb {
    Verb::Put(value, Ttl::Never)
}

impl SingleNode {
    fn new() -> SingleNode {
        SingleNode { cluster: with_namespace(finalized(1)), last_call: 0 }
    }

    /// A write of a new client.
    fn call(&mut self, verb: Verb) -> Call {
        self.last_call += 1;
        let number = self.cluster.executor.runtime().wall().0 + self.last_call;
        let once = Some(OnceId { client: self.last_call, number });
        Call { key: KEY, verb, options: WriteOptions { once, ..WriteOptions::default() } }
    }

    fn send(&mut self, Call { key, verb, options }: Call) -> u64 {
        let (token, namespace, key) = (token(key), REGISTERS, key.as_bytes());
        let delta;
        let operation = match verb {
            Verb::Delete => Operation::Delete(Delete { token, namespace, key, options }),
            Verb::Put(value, ttl) => {
                let value = value.as_bytes().into();
                Operation::Put(Put { token, namespace, key, value, ttl, options })
            }
            Verb::Add(number) => {
                delta = number.to_le_bytes();
                let flags = options.flags.with(OperationFlags::ADD);
                let (value, options) = (delta[..].into(), WriteOptions { flags, ..options });
                Operation::Put(Put { token, namespace, key, value, ttl: Ttl::Never, options })
            }
        };
        begin(&mut self.cluster, 1, [operation].into_iter())[0]
    }

    fn has_round(&self) -> bool {
        !self.cluster.nodes[0].server.replication.paxos.is_idle()
    }

    #[track_caller]
    fn send_direct(&mut self, call: Call) -> u64 {
        let id = self.send(call);
        assert!(!self.has_round(), "{call:?} has begun a round");
        id
    }

    fn reply(&mut self, id: u64) -> Reply {
        let (status, body) = self.cluster.wait(1, id);
        let info = response::decode_write(&body).ok().filter(|_| status.class() == Class::Answered);
        let version = info.map(|it| it.version).unwrap_or_default();
        Reply { status, version, sum: info.and_then(|it| it.sum().ok()) }
    }

    fn run(&mut self, call: Call) -> Reply {
        let id = self.send(call);
        self.reply(id)
    }

    #[track_caller]
    fn run_direct(&mut self, call: Call) -> Reply {
        let id = self.send_direct(call);
        self.reply(id)
    }

    fn value(&mut self, key: &str) -> Option<String> {
        let (_, body) = self.cluster.get(1, REGISTERS.0, key, OperationFlags::default());
        let reply = response::ReadReply::decode(&body).unwrap();
        Some(String::from_utf8(reply.values.first()?.value.to_vec()).unwrap())
    }

    fn flush(&mut self) {
        self.cluster.executor.run(self.cluster.nodes[0].server.shard().flush()).unwrap();
    }

    fn blocks_read(&self) -> u64 {
        self.cluster.nodes[0].server.shard().stats().counters.blocks_read
    }
}

#[test]
fn every_kind_of_write_needs_no_round_and_is_applied_once() {
    for waits in [true, false] {
        let mut node = SingleNode::new();
        let calls = [
            node.call(put("first")).on(Condition::IfAbsent),
            node.call(Verb::Delete),
            node.call(Verb::Add(5)),
            node.call(Verb::Add(-2)),
            Call { options: WriteOptions::default(), ..node.call(Verb::Delete) },
            node.call(Verb::Put("40", Ttl::Millis(60_000))).on(Condition::IfAbsent),
            node.call(Verb::Add(2)),
        ];
        let ids = calls.map(|call| {
            let id = node.send_direct(call);
            // Otherwise each write is built on an unsynced one.
            node.cluster.run(if waits { 20 * MS } else { 0 });
            id
        });
        let replies = ids.map(|id| node.reply(id));
        assert!(replies.iter().all(|it| it.status == Status::OK), "{replies:?}");
        assert_eq!(replies.iter().filter_map(|it| it.sum).collect::<Vec<_>>(), [5, 3, 42]);
        let swap = node.call(put("last")).on(Condition::IfVersion(replies[6].version));
        let swapped = node.run_direct(swap);
        for (call, reply) in calls.into_iter().zip(replies).chain([(swap, swapped)]) {
            if call.options.once.is_some() {
                assert_eq!(node.run(call), reply, "{call:?}");
            }
        }
        let late = node.call(put("late")).on(Condition::IfAbsent);
        let refusal = Reply { status: Status::CONDITION_FALSE, ..swapped };
        assert_eq!(node.run_direct(late), refusal);
        assert_eq!(node.value(KEY).as_deref(), Some("last"));
    }
}

#[test]
fn no_reply_reveals_an_unsynced_write() {
    let mut node = SingleNode::new();
    node.cluster.nodes[0].disk.inject(Rule::nth(Op::Write, 1, Fault::Delay(500 * MS)).forever());
    let (first, rival) = (node.call(put("first")), node.call(put("rival")));
    let ids = [first, rival.on(Condition::IfAbsent), first].map(|call| node.send(call));
    node.cluster.run(400 * MS);
    assert_eq!(node.cluster.nodes[0].answers.0.len(), 0);
    let [written, refused, repeated] = ids.map(|id| node.reply(id));
    assert_eq!((written.status, repeated), (Status::OK, written));
    assert_eq!(refused, Reply { status: Status::CONDITION_FALSE, ..written });
}

#[test]
fn key_remembers_every_write_that_has_no_reply_yet() {
    let mut node = SingleNode::new();
    for _ in 0..2 {
        let calls = [(); CLIENTS_MAX].map(|()| node.call(put("value")));
        let ids = calls.map(|call| node.send_direct(call));
        let further = node.call(put("further"));
        let last = node.send(further);
        assert!(node.has_round(), "it would displace the first idempotency key");
        for id in ids.into_iter().chain([last]) {
            assert_eq!(node.reply(id).status, Status::OK);
        }
    }
}

#[test]
fn blind_write_reads_a_table_only_while_a_retry_is_possible() {
    let mut node = SingleNode::new();
    node.cluster.run(70 * SECOND);
    for (key, age_s, is_repeatable) in [("old", 35, false), ("recent", 25, true)] {
        let first = Call { key, ..node.call(put("first")) };
        let written = node.run_direct(first);
        node.flush();
        node.cluster.run(age_s * SECOND);
        let (before, second) = (node.blocks_read(), Call { key, ..node.call(put("second")) });
        assert_eq!(node.run(second).status, Status::OK);
        assert_eq!(node.blocks_read() > before, is_repeatable, "{key}");
        let again = node.run(first);
        assert!(if is_repeatable { again == written } else { again.status == Status::OLD_ID });
        assert_eq!(node.value(key).as_deref(), Some("second"));
    }
}

#[test]
fn full_disk_refuses_a_put_and_accepts_a_delete() {
    let mut node = SingleNode::new();
    let [first, second, delete] =
        [put("first"), put("second"), Verb::Delete].map(|verb| node.call(verb));
    assert_eq!(node.run_direct(first).status, Status::OK);
    node.cluster.nodes[0].disk.set_capacity(FULL_DISK_BYTES);
    node.cluster.run(2_500 * MS);
    assert_eq!(node.run(second).status, Status::FULL);
    assert_eq!(node.run(delete).status, Status::OK);
    // A full disk causes a flush, so only a key that no table contains needs no round.
    assert_eq!(node.run_direct(Call { key: "new", ..second }).status, Status::FULL);
    assert_eq!(node.run_direct(Call { key: "new", ..delete }).status, Status::OK);
    assert_eq!(node.value(KEY), None);
}

/// A trace makes a write take a round. One key gets each write with a trace, and the other key without.
#[test]
fn random_writes_get_the_same_answers_as_in_rounds() {
    const LONG: &str = "1000000000000000000000000000000";
    let (mut node, mut rng) = (SingleNode::new(), Rng::new(1));
    let (mut earlier, mut statuses) = (Vec::<Call>::new(), BTreeSet::new());
    for _ in 0..300 {
        let count = rng.between(1, 5);
        let mut draw = |_| {
            if !earlier.is_empty() && rng.one_in(4) {
                return earlier[earlier.len() - 1 - rng.index(earlier.len().min(8))];
            }
            let expiring = Verb::Put("7", Ttl::Millis(150));
            let verbs = [put("3"), put(LONG), expiring, Verb::Delete, Verb::Add(1), Verb::Add(-4)];
            let mut call = node.call(verbs[rng.index(verbs.len())]);
            if matches!(call.verb, Verb::Put(..)) && rng.one_in(2) {
                call = call.on(Condition::IfAbsent);
            }
            call.options.once.take_if(|_| rng.one_in(5));
            earlier.push(call);
            call
        };
        let calls: Vec<_> = (0..count).map(&mut draw).collect();
        let traced = |call: &Call| Call { key: "traced", ..call.flagged(OperationFlags::TRACE) };
        let expected: Vec<_> = calls.iter().map(|call| node.run(traced(call))).collect();
        // Rounds may reorder concurrent writes, so a write that has begun one is awaited.
        let send = |call: &Call| {
            let id = node.send(*call);
            while node.has_round() {
                node.cluster.turn();
            }
            id
        };
        let ids: Vec<_> = calls.iter().map(send).collect();
        for (id, expected) in ids.into_iter().zip(expected) {
            let Reply { status, sum, .. } = node.reply(id);
            assert_eq!((status, sum), (expected.status, expected.sum), "{calls:?}");
            statuses.insert(status.0);
        }
        assert_eq!(node.value(KEY), node.value("traced"), "{calls:?}");
        node.cluster.run(200 * MS);
    }
    let all = [Status::OK, Status::CONDITION_FALSE, Status::NOT_INTEGER];
    assert!(all.iter().all(|it| statuses.contains(&it.0)), "{statuses:?}");
}

//! One round serves the whole queue of a linearizable key, and each operation gets the answer that it would get alone.

use annulus_cluster::message::envelope;
use annulus_engine::sim::{Fault, Op, Rule};
use annulus_net::wire::fields::{Condition, OnceId, Version};

use super::batches::{assert_nothing_in_flight, begin, finalized};
use super::linearizable_writes::{REGISTERS, if_absent, statuses, token, written};
use super::*;
use crate::lifecycle::SafetyRule;

/// A key of a Redis database. The first node is its proposer.
struct BusyKey {
    cluster: Cluster,
    key: String,
}

/// The requests that have reached the second node.
#[derive(Debug, Default, PartialEq, Eq)]
struct Rounds {
    reads: usize,
    promises: usize,
    proposals: usize,
}

impl BusyKey {
    fn new(mut cluster: Cluster) -> BusyKey {
        let settings =
            Settings { mode: Some(namespaces::Mode::Linearizable), ..Settings::default() };
        assert_eq!(cluster.create(1, "redis-0", settings).1["id"], REGISTERS.0);
        cluster.run(2_500 * MS);
        BusyKey { key: cluster.key_with_first_replica(REGISTERS, 1), cluster }
    }

    fn send(&mut self, node: u32, value: &[u8], ttl: Ttl, options: WriteOptions<'_>) -> u64 {
        let (token, key) = (token(&self.key), self.key.as_bytes());
        let put = Put { token, namespace: REGISTERS, key, value: value.into(), ttl, options };
        begin(&mut self.cluster, node, [Operation::Put(put)].into_iter())[0]
    }

    fn put(&mut self, value: &str, options: WriteOptions<'_>) -> u64 {
        self.send(1, value.as_bytes(), Ttl::Never, options)
    }

    fn add(&mut self, delta: i64, ttl: Ttl) -> u64 {
        self.send(1, &delta.to_le_bytes(), ttl, flagged(OperationFlags::ADD))
    }

    fn add_ones(&mut self, count: usize) -> Vec<u64> {
        (0..count).map(|_| self.add(1, Ttl::Never)).collect()
    }

    fn sums(&mut self, ids: &[u64]) -> Vec<Result<i64, Status>> {
        let sum = |id: &u64| match self.cluster.wait(1, *id) {
            (Status::OK, body) => Ok(response::decode_write(&body).unwrap().sum().unwrap()),
            (status, _) => Err(status),
        };
        ids.iter().map(sum).collect()
    }

    /// Leaves the key reserved for the first node.
    fn set(&mut self, value: &str) -> Version {
        let ids = [(); 2].map(|()| self.put(value, WriteOptions::default()));
        self.cluster.run(10 * MS);
        written(&mut self.cluster, 1, &ids)[1]
    }

    /// The value, its version and its expiry.
    fn get(&mut self) -> (String, Version, u64) {
        let (_, body) = self.cluster.get(1, REGISTERS.0, &self.key, OperationFlags::default());
        let found = &response::ReadReply::decode(&body).unwrap().values[0];
        (String::from_utf8(found.value.to_vec()).unwrap(), found.version, found.expiry_ms)
    }

    fn once(&self, client: u64) -> Option<OnceId> {
        Some(OnceId { client, number: self.cluster.executor.runtime().wall().0 + client })
    }

    fn count_rounds(&mut self) -> Rounds {
        let mut rounds = Rounds::default();
        for _ in 0..40 {
            self.cluster.turn();
            for (_, bytes) in &self.cluster.nodes[1].inbox {
                match PeerMessage::decode(envelope::open(bytes).1) {
                    Ok(PeerMessage::KeyAsk { ask: it, .. }) if it.ballot == Timestamp::ZERO => {
                        rounds.reads += 1
                    }
                    Ok(PeerMessage::KeyAsk { .. }) => rounds.promises += 1,
                    Ok(PeerMessage::KeyAccept { .. }) => rounds.proposals += 1,
                    // An offer takes the place of the first ASK.
                    _ if super::linearizable_offers::offers_in(bytes).is_some() => {
                        rounds.promises += 1
                    }
                    _ => {}
                }
            }
        }
        rounds
    }

    /// The second node writes the key without the first one, whose later messages are lost.
    fn write_elsewhere(&mut self, value: &str, once: Option<OnceId>) -> Version {
        self.cluster.isolated.insert(1);
        let id = self.send(
            2,
            value.as_bytes(),
            Ttl::Never,
            WriteOptions { once, ..flagged(OperationFlags::DIRECT) },
        );
        let version = written(&mut self.cluster, 2, &[id])[0];
        self.cluster.isolated.clear();
        version
    }

    fn discard_votes(&mut self) {
        [2, 3]
            .into_iter()
            .for_each(|node| self.cluster.nodes[0].server.peer_interrupted(NodeId(node)));
    }
}

fn flagged(flags: OperationFlags) -> WriteOptions<'static> {
    WriteOptions { flags, ..WriteOptions::default() }
}

fn if_version(version: Version) -> WriteOptions<'static> {
    WriteOptions { condition: Condition::IfVersion(version), ..WriteOptions::default() }
}

#[test]
fn queued_writes_share_a_proposal_and_get_rising_versions() {
    for (count, has_ids, proposals) in [(200, false, 1), (300, false, 2), (40, true, 3)] {
        let mut busy = BusyKey::new(finalized(3));
        let all: Vec<_> = (0..count)
            .map(|it| WriteOptions {
                once: busy.once(it).filter(|_| has_ids),
                ..WriteOptions::default()
            })
            .collect();
        let ids: Vec<_> =
            all.iter().zip(1..).map(|(options, it)| busy.put(&it.to_string(), *options)).collect();
        assert_eq!(busy.count_rounds(), Rounds { reads: 0, promises: 1, proposals });
        let versions = written(&mut busy.cluster, 1, &ids);
        assert!(
            versions
                .is_sorted_by(|one, next| one.timestamp < next.timestamp && one.dot != next.dot)
        );
        let [.., replaced, last] = versions[..] else { unreachable!("there are many") };
        assert_eq!(busy.get(), (count.to_string(), last, 0));
        let ids = [replaced, last].map(|it| busy.put("next", if_version(it)));
        assert_eq!(statuses(&mut busy.cluster, &ids), [Status::CONDITION_FALSE, Status::OK]);
        if has_ids {
            let ids: Vec<_> = all[30..].iter().map(|it| busy.put("retry", *it)).collect();
            assert_eq!(written(&mut busy.cluster, 1, &ids), versions[30..]);
        }
        assert_nothing_in_flight(&mut busy.cluster);
    }
}

#[test]
fn no_announced_timestamp_passes_a_write_of_an_undecided_proposal() {
    let mut busy = BusyKey::new(finalized(3));
    let ids = busy.add_ones(100);
    busy.cluster.turn();
    let announced =
        busy.cluster.nodes[0].server.shard().clock_now(busy.cluster.executor.runtime().wall());
    assert!(announced < written(&mut busy.cluster, 1, &ids)[0].timestamp);
}

#[test]
fn attempts_of_one_write_in_one_queue_apply_it_once() {
    let mut busy = BusyKey::new(finalized(3));
    let retried = WriteOptions { once: busy.once(1), ..WriteOptions::default() };
    let ids = [
        busy.add(1, Ttl::Never),
        busy.put("5", retried),
        busy.add(1, Ttl::Never),
        busy.put("5", retried),
    ];
    let versions = written(&mut busy.cluster, 1, &ids);
    assert_eq!((busy.get().0.as_str(), versions[1]), ("6", versions[3]));
}

#[test]
fn waiters_of_a_lock_share_one_round_and_do_not_delay_its_holder() {
    let mut busy = BusyKey::new(finalized(3));
    let held = busy.set("holder");
    let mut waiters: Vec<_> = (0..100).map(|_| busy.put("waiter", if_absent())).collect();
    busy.cluster.turn();
    waiters.extend((0..100).map(|_| busy.put("waiter", if_absent())));
    let renewal = busy.put("holder", if_version(held));
    assert_eq!(busy.count_rounds(), Rounds { reads: 0, promises: 0, proposals: 1 });
    assert_eq!(statuses(&mut busy.cluster, &waiters), [Status::CONDITION_FALSE; 200]);
    written(&mut busy.cluster, 1, &[renewal]);

    let repeated = |client| {
        busy.put(
            "waiter",
            WriteOptions {
                once: busy.once(client),
                flags: OperationFlags::REPEATED,
                ..if_absent()
            },
        )
    };
    let waiters: Vec<_> = (0..50).map(repeated).collect();
    assert_eq!(busy.count_rounds().proposals, 1, "one fence covers all");
    assert_eq!(statuses(&mut busy.cluster, &waiters), [Status::CONDITION_FALSE; 50]);
}

#[test]
fn round_does_not_answer_an_operation_that_arrives_after_its_requests() {
    for options in [if_absent(), WriteOptions::default()] {
        for (rule, expected) in
            [(None, Status::OK), (Some(SafetyRule::ServeEarlierArrivals), Status::CONDITION_FALSE)]
        {
            let mut busy = BusyKey::new(finalized(3));
            busy.cluster.nodes[0].services.disabled_rule.set(rule);
            busy.set("old");
            busy.put("first", options);
            busy.cluster.turn();
            busy.cluster.paused = Some(1);
            busy.cluster.run(3 * MS);
            let version = busy.write_elsewhere("new", None);
            let late = busy.put(
                "late",
                WriteOptions {
                    once: busy.once(1),
                    condition: Condition::IfVersion(version),
                    ..flagged(OperationFlags::DIRECT)
                },
            );
            busy.cluster.paused = None;
            assert_eq!(statuses(&mut busy.cluster, &[late]), [expected]);
        }
    }
}

#[test]
fn riders_are_applied_again_if_another_node_has_applied_the_first_write() {
    for (rule, expected) in [(None, "13"), (Some(SafetyRule::MatchProposal), "10")] {
        let mut busy = BusyKey::new(finalized(3));
        busy.cluster.nodes[0].services.disabled_rule.set(rule);
        busy.set("0");
        let once = busy.once(1);
        busy.put("10", WriteOptions { once, ..WriteOptions::default() });
        let riders = busy.add_ones(3);
        busy.write_elsewhere("10", once);
        busy.discard_votes();
        assert_eq!(busy.sums(&riders), [11, 12, 13].map(Ok));
        assert_eq!(busy.get().0, expected);
    }
}

#[test]
fn increments_count_once_whatever_becomes_of_their_proposal() {
    for (is_delivered, sums, expected) in [(true, [1, 2, 3], "10"), (false, [11, 12, 13], "13")] {
        let mut busy = BusyKey::new(finalized(3));
        busy.set("0");
        let ids = busy.add_ones(3);
        if is_delivered {
            busy.cluster.turn();
        }
        busy.write_elsewhere("10", None);
        busy.discard_votes();
        assert_eq!(busy.sums(&ids), sums.map(Ok));
        assert_eq!(busy.get().0, expected);
    }
}

#[test]
fn riders_without_a_majority_may_be_applied() {
    let mut busy = BusyKey::new(finalized(3));
    busy.set("0");
    busy.cluster.isolated.insert(1);
    let ids = busy.add_ones(3);
    assert_eq!(busy.sums(&ids), [Err(Status::MAY_BE_APPLIED); 3]);
}

#[test]
fn add_keeps_the_expiry_and_refuses_other_values() {
    for nodes in [1, 3] {
        let mut busy = BusyKey::new(finalized(nodes));
        let expiry_ms = busy.cluster.executor.runtime().wall().as_millis() + 100;
        let ids = [
            (5, Ttl::At(expiry_ms)),
            (i64::MAX, Ttl::Never),
            (-7, Ttl::Never),
            (i64::MIN, Ttl::Never),
        ]
        .map(|it| busy.add(it.0, it.1));
        // In a cluster, the second one is overtaken while it would overflow.
        let second = if nodes == 1 { Err(Status::OVERFLOW) } else { Ok(i64::MAX - 2) };
        assert_eq!(busy.sums(&ids), [Ok(5), second, Ok(-2), Err(Status::OVERFLOW)]);
        assert_eq!(busy.get().2, expiry_ms);
        busy.cluster.run(200 * MS);
        let ids = busy.add_ones(1);
        assert_eq!((busy.sums(&ids), busy.get().2), (vec![Ok(1)], 0));
        for value in ["", "01", "1 ", &"1".repeat(100), &"1".repeat(9_000)] {
            let (version, ids) = (busy.set(value), busy.add_ones(2));
            assert_eq!(busy.sums(&ids), [Err(Status::NOT_INTEGER); 2]);
            assert_eq!(busy.get(), (value.to_owned(), version, 0));
        }
        assert_nothing_in_flight(&mut busy.cluster);
    }
}

#[test]
fn add_requires_a_linearizable_namespace_and_the_newest_format() {
    let mut busy = BusyKey::new(Cluster::new(3));
    let ids = busy.add_ones(1);
    assert_eq!(busy.sums(&ids), [Err(Status::UNSUPPORTED)]);
    let Operation::Put(put) = put_of(0, "k", OperationFlags::ADD) else {
        unreachable!("it is a put")
    };
    let add = Operation::Put(Put { value: b"12345678".into(), ..put });
    assert_eq!(finalized(3).operation(1, &add).0, Status::BAD_REQUEST);
}

#[test]
fn repeated_add_returns_its_sum_on_any_replica_and_counts_once() {
    let mut busy = BusyKey::new(finalized(3));
    busy.set("0");
    let keys: Vec<_> = (1..=100).map(|client| busy.once(client)).collect();
    let add_all = |busy: &mut BusyKey, node| {
        let options = |once: &_| WriteOptions {
            once: *once,
            ..flagged(OperationFlags::ADD.with(OperationFlags::DIRECT))
        };
        let ids: Vec<u64> = keys
            .iter()
            .map(|once| busy.send(node, &1i64.to_le_bytes(), Ttl::Never, options(once)))
            .collect();
        let rounds = busy.count_rounds();
        let sum = |id: &u64| {
            response::decode_write(&busy.cluster.wait(node, *id).1).unwrap().sum().unwrap()
        };
        assert_eq!(
            ids.iter().map(sum).collect::<Vec<_>>(),
            (1..=100).collect::<Vec<_>>(),
            "node {node}"
        );
        rounds
    };
    assert!(add_all(&mut busy, 1).proposals <= 2);
    add_all(&mut busy, 1);
    busy.put("7", WriteOptions::default());
    busy.cluster.run(10 * MS);
    busy.cluster.cut_off(1);
    add_all(&mut busy, 3);
    let (_, body) = busy.cluster.get(2, REGISTERS.0, &busy.key, OperationFlags::default());
    assert_eq!(response::ReadReply::decode(&body).unwrap().values[0].value.to_vec(), b"7");
}

#[test]
fn add_is_passed_on_if_the_own_disk_fails() {
    let mut busy = BusyKey::new(finalized(3));
    busy.set("7");
    busy.cluster.run(200 * MS);
    busy.cluster.executor.run(busy.cluster.nodes[0].server.shard().flush()).unwrap();
    busy.cluster.nodes[0].disk.inject(Rule::nth(Op::Read, 1, Fault::Eio).forever());
    let ids = busy.add_ones(1);
    assert_eq!(busy.sums(&ids), [Ok(8)]);
}

#[test]
fn redis_changes_share_the_rounds_of_native_writes_that_never_pause() {
    let mut busy = BusyKey::new(finalized(3));
    let mut ids = Vec::new();
    for turn in 0..200 {
        if turn % 40 == 10 {
            let command = format!("INCRBY {} 1000\r\n", busy.key);
            let connection = ConnectionKey(turn);
            busy.cluster.nodes[0].server.accepted_redis(connection, None, false);
            busy.cluster.nodes[0].server.received_redis(
                connection,
                command.as_bytes(),
                &mut Vec::new(),
                0,
            );
        }
        ids.extend(busy.add_ones(1));
        busy.cluster.turn();
    }
    assert_eq!(busy.sums(&ids).pop(), Some(Ok(5_200)));
}

#[test]
fn direct_add_is_proposed_by_the_first_replica_unless_that_is_silent() {
    let mut busy = BusyKey::new(finalized(3));
    let direct = flagged(OperationFlags::ADD.with(OperationFlags::DIRECT));
    for proposer in [1, 2] {
        let id = busy.put("0", WriteOptions::default());
        written(&mut busy.cluster, 1, &[id]);
        if proposer == 2 {
            busy.cluster.isolated.insert(1);
            busy.cluster.run(5 * MS);
        }
        let id = busy.send(2, &1i64.to_le_bytes(), Ttl::Never, direct);
        assert_eq!(written(&mut busy.cluster, 2, &[id])[0].dot.origin.0, proposer);
    }
}

/// The reads were admitted while the value was short.
#[test]
fn round_does_not_copy_a_large_value_for_all_queued_reads_at_once() {
    let mut busy = BusyKey::new(finalized(3));
    busy.set("old");
    busy.put("short", WriteOptions::default());
    busy.cluster.turn();
    let delayed = [1, 2].map(|at| (at, std::mem::take(&mut busy.cluster.nodes[at].inbox)));
    busy.cluster.run(3 * MS);
    let get = get_of(REGISTERS.0, &busy.key, OperationFlags::default());
    let mut unanswered = begin(&mut busy.cluster, 1, std::iter::repeat_n(get, 200)).len() + 2;
    busy.cluster.run(3 * MS);
    busy.put(&"x".repeat(100_000), WriteOptions::default());
    delayed.into_iter().for_each(|(at, messages)| busy.cluster.nodes[at].inbox.extend(messages));
    let mut sizes = Vec::new();
    while unanswered > 0 {
        busy.cluster.turn();
        let answers = std::mem::take(&mut busy.cluster.nodes[0].answers.0);
        assert!(answers.values().all(|(status, _)| *status == Status::OK));
        unanswered -= answers.len();
        sizes.push(answers.values().map(|(_, body)| body.len()).sum::<usize>());
    }
    assert!((100_000..2 << 20).contains(sizes.iter().max().unwrap()), "{sizes:?}");
}

#[test]
fn riders_learn_their_sums_after_the_deadline_of_the_first_write() {
    let mut busy = BusyKey::new(finalized(3));
    busy.set("0");
    let mut body = Vec::new();
    let Operation::Put(put) = put_of(REGISTERS.0, &busy.key, OperationFlags::default()) else {
        unreachable!("it is a put")
    };
    Operation::Put(Put { value: b"10".into(), ..put }).encode(&mut body);
    let deadline = busy.cluster.executor.runtime().now().after_nanos(MS / 4);
    let first =
        Message::Request { from: 1, id: 0, deadline, opcode: Opcode::Put, body: body.into() };
    busy.cluster.nodes[0].server.message(first, &mut NoWires);
    let riders = busy.add_ones(3);
    assert_eq!(statuses(&mut busy.cluster, &[0]), [Status::MAY_BE_APPLIED]);
    assert_eq!(busy.sums(&riders), [11, 12, 13].map(Ok));
    assert_eq!(busy.get().0, "13");
}

#[test]
fn read_on_another_replica_does_not_overrule_the_writer_of_a_busy_key() {
    let mut busy = BusyKey::new(finalized(3));
    busy.set("0");
    let (mut adds, mut reads) = (Vec::new(), Vec::new());
    for _ in 0..100 {
        adds.extend(busy.add_ones(1));
        let get = get_of(REGISTERS.0, &busy.key, OperationFlags::default());
        reads.extend(begin(&mut busy.cluster, 2, [get].into_iter()));
        busy.cluster.turn();
        for (_, bytes) in &busy.cluster.nodes[0].inbox {
            let message = PeerMessage::decode(envelope::open(bytes).1);
            assert!(
                !matches!(message, Ok(PeerMessage::KeyAsk { ask: it, .. }) if it.ballot > Timestamp::ZERO)
            );
        }
    }
    assert_eq!(busy.sums(&adds).pop(), Some(Ok(100)));
    assert!(reads.iter().all(|id| busy.cluster.wait(2, *id).0 == Status::OK));
}

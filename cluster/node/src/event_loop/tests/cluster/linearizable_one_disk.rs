//! A linearizable operation reads only its proposer's disk. Each rule of that shortcut has a schedule that returns a
//! wrong result without it.
//!
//! The first node is the proposer. Of the requests in each test, the first is an operation, and the others are a batch.

use annulus_cluster::message::envelope;
use annulus_engine::sim::{Fault, Op, Rule};
use annulus_net::wire::fields::{Condition, Version};

use super::batches::{assert_nothing_in_flight, begin, finalized};
use super::linearizable_writes::{
    REGISTERS, begin_puts, if_absent, prepared, put_all, stored, token,
};
use super::*;
use crate::lifecycle::SafetyRule;

/// Time in which every replica announces its writes.
const ANNOUNCED_NANOS: u64 = 1_500 * MS;

/// A request that shows which version its key has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Observer {
    Get,
    FalseCondition,
    /// A put that expects the old version.
    Proposal,
}

const OBSERVERS: [Observer; 3] = [Observer::Get, Observer::FalseCondition, Observer::Proposal];

/// A cluster whose replicas have the keys in tables, and know that of each other.
struct OnDisk {
    cluster: Cluster,
    keys: Vec<String>,
    old: Vec<Version>,
    observer: Observer,
}

impl OnDisk {
    fn new(observer: Observer, disabled_rule: Option<SafetyRule>) -> OnDisk {
        let (mut cluster, keys) = prepared(finalized(3));
        let old = put_all(&mut cluster, 1, &keys, WriteOptions::default());
        cluster.run(ANNOUNCED_NANOS);
        cluster.nodes.iter().for_each(|node| node.services.disabled_rule.set(disabled_rule));
        let test = OnDisk { cluster, keys, old, observer };
        test.flush(&[1, 2, 3]);
        test
    }

    fn shard(&self, node: usize) -> &Shard<SimDisk, SimRuntime> {
        self.cluster.nodes[node - 1].server.shard()
    }

    fn flush(&self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.cluster.executor.run(self.shard(*node).flush()).unwrap());
    }

    fn blocks_read(&self) -> [u64; 3] {
        [1, 2, 3].map(|node| self.shard(node).stats().counters.blocks_read)
    }

    /// Appends a proposal for each key to the log of this node only.
    fn propose_at(&self, node: usize) -> Vec<Version> {
        let (shard, wall) = (self.shard(node), self.cluster.executor.runtime().wall());
        let propose = |key: &String| {
            let (timestamp, dot) = shard.reserve_version(token(key), wall).unwrap();
            shard.apply_reserved(&record(key, Version { timestamp, dot }), wall).unwrap();
            Version { timestamp, dot }
        };
        self.keys.iter().map(propose).collect()
    }

    fn copy_to(&self, node: usize, versions: &[Version]) {
        for (key, version) in self.keys.iter().zip(versions) {
            self.shard(node)
                .merge_again(&record(key, *version), self.cluster.executor.runtime().wall())
                .unwrap();
        }
    }

    /// The other nodes accept new records, and the first one does not catch up.
    fn miss_writes(&mut self) -> Vec<Version> {
        self.cluster.lossy = Some(Lane::Background);
        let new = self.propose_at(3);
        self.copy_to(2, &new);
        self.cluster.run(2 * MS);
        new
    }

    fn begin(&mut self) -> Vec<u64> {
        let OnDisk { cluster, keys, old, observer } = self;
        let replace = |(key, version): (&[String], &Version)| {
            begin_puts(
                cluster,
                1,
                key,
                WriteOptions {
                    condition: Condition::IfVersion(*version),
                    ..WriteOptions::default()
                },
            )
        };
        match observer {
            Observer::Proposal => keys.chunks(1).zip(&*old).flat_map(replace).collect(),
            Observer::FalseCondition => begin_puts(cluster, 1, keys, if_absent()),
            Observer::Get => begin(
                cluster,
                1,
                keys.iter().map(|key| get_of(REGISTERS.0, key, OperationFlags::default())),
            ),
        }
    }

    /// The versions that these requests have found.
    fn found(&mut self, ids: &[u64]) -> Vec<Version> {
        let found = |(id, old): (&u64, &Version)| match self.cluster.wait(1, *id) {
            (Status::OK, body) if self.observer == Observer::Get => {
                response::ReadReply::decode(&body).unwrap().values[0].version
            }
            (Status::OK, _) => *old,
            (Status::CONDITION_FALSE, body) => response::decode_write(&body).unwrap().version,
            (status, body) => panic!("{:?}", response::decode_failure(status, &body)),
        };
        ids.iter().zip(&self.old).map(found).collect()
    }

    fn observe(&mut self) -> Vec<Version> {
        let ids = self.begin();
        self.found(&ids)
    }

    /// Runs the cluster, and removes the selected messages on their way to a node. Returns them by receiver.
    fn withhold(
        &mut self,
        nanos: u64,
        is_selected: impl Fn(u32, &[u8]) -> bool,
    ) -> Vec<Vec<(PeerShard, Vec<u8>)>> {
        let mut held = vec![Vec::new(); 3];
        for _ in 0..nanos / (MS / 2) {
            self.cluster.turn();
            for ((to, node), held) in (1..).zip(&mut self.cluster.nodes).zip(&mut held) {
                held.extend(node.inbox.extract_if(.., |(_, bytes)| is_selected(to, bytes)));
            }
        }
        held
    }

    fn deliver(&mut self, held: Vec<Vec<(PeerShard, Vec<u8>)>>) {
        self.cluster.nodes.iter_mut().zip(held).for_each(|(node, held)| node.inbox.extend(held));
    }
}

fn record(key: &str, Version { timestamp, dot }: Version) -> RecordRef<'_> {
    let (token, namespace, key, value) = (token(key), REGISTERS, key.as_bytes(), b"\0new".into());
    RecordRef {
        token,
        namespace,
        incarnation: 0,
        kind: Kind::Put,
        dot,
        timestamp,
        expiry_ms: 0,
        key,
        value,
    }
}

fn name_of(bytes: &[u8]) -> &'static str {
    PeerMessage::decode(envelope::open(bytes).1).map_or("key_batch", |it| it.name())
}

/// `run` returns the versions found and the correct ones. They must differ exactly if the rule is disabled.
fn assert_needed(
    rule: SafetyRule,
    observers: &[Observer],
    run: impl Fn(&mut OnDisk) -> [Vec<Version>; 2],
) {
    for &observer in observers {
        let [found, correct] = run(&mut OnDisk::new(observer, None));
        assert_eq!(found, correct, "{observer:?}");
        let [found, correct] = run(&mut OnDisk::new(observer, Some(rule)));
        assert_ne!(found[0], correct[0], "{observer:?} does not miss {rule:?}");
    }
}

#[test]
fn operations_read_one_disk_and_stay_in_their_batches() {
    for (observer, messages) in OBSERVERS.into_iter().zip([Some(4), None, Some(12)]) {
        let mut test = OnDisk::new(observer, None);
        // The replies arrive before the own records.
        test.cluster.nodes[0]
            .disk
            .inject(Rule::nth(Op::Read, 1, Fault::Delay(3 * MS / 2)).forever());
        let (ids, count) = (test.begin(), Cell::new(0));
        test.withhold(ANNOUNCED_NANOS, |_, bytes| {
            count.set(count.get() + usize::from(name_of(bytes).starts_with("key_")));
            false
        });
        assert_eq!(test.found(&ids), test.old);
        assert_eq!(test.blocks_read(), [test.keys.len() as u64, 0, 0], "{observer:?}");
        assert!(messages.is_none_or(|it| count.get() <= it + 2), "{observer:?}: {count:?}");
        assert_eq!(stored(&test.cluster, 3, &test.keys), stored(&test.cluster, 1, &test.keys));
        assert_nothing_in_flight(&mut test.cluster);
    }
}

#[test]
fn operations_read_one_disk_while_a_replica_is_paused() {
    for (observer, paused) in OBSERVERS.into_iter().flat_map(|it| [(it, 2), (it, 3)]) {
        let mut test = OnDisk::new(observer, None);
        test.cluster.paused = Some(paused);
        assert_eq!(test.observe(), test.old);
        assert_eq!(test.blocks_read()[1..], [0, 0], "{observer:?}");
    }
}

#[test]
fn other_disks_are_read_if_the_own_one_fails_or_stalls() {
    for (observer, fault) in OBSERVERS
        .map(|it| (it, Fault::Eio))
        .into_iter()
        .chain([(Observer::Get, Fault::Delay(900 * MS))])
    {
        let mut test = OnDisk::new(observer, None);
        test.cluster.nodes[0].disk.inject(Rule::nth(Op::Read, 1, fault).forever());
        let ids = test.begin();
        test.cluster.run(40 * MS);
        assert_eq!(test.cluster.nodes[0].answers.0.len(), ids.len(), "{observer:?}");
        assert_eq!(test.found(&ids), test.old);
    }
}

#[test]
fn missed_write_is_found_in_a_memtable_or_a_table() {
    for (rule, flushed) in
        [(SafetyRule::SearchMemtables, &[][..]), (SafetyRule::SearchTables, &[2, 3])]
    {
        assert_needed(rule, &OBSERVERS, |test| {
            let new = test.miss_writes();
            test.flush(flushed);
            [test.observe(), new]
        });
    }
}

#[test]
fn promise_includes_a_write_that_is_only_in_the_log() {
    assert_needed(SafetyRule::AwaitLogged, &[Observer::Proposal], |test| {
        test.cluster.nodes[1].disk.inject(Rule::nth(Op::Write, 1, Fault::Delay(10 * MS)));
        let new = test.miss_writes();
        test.cluster.paused = Some(3);
        [test.observe(), new]
    });
}

#[test]
fn record_of_a_minority_is_stored_on_a_majority_before_it_is_reported() {
    assert_needed(SafetyRule::RequireAnnounced, &OBSERVERS, |test| {
        test.cluster.lossy = Some(Lane::Background);
        test.propose_at(1);
        test.cluster.run(2 * MS);
        test.flush(&[1]);
        test.cluster.paused = Some(3);
        [test.observe(), stored(&test.cluster, 2, &test.keys)]
    });
}

/// After their replies, the other replicas replace the proposer's record, which was never chosen, and then see it.
#[test]
fn later_announcement_of_a_replica_confirms_no_record() {
    assert_needed(SafetyRule::IgnoreLaterAnnouncements, &[Observer::Get], |test| {
        let is_held = |to, bytes: &[u8]| {
            name_of(bytes) == "sync" || (to == 1 && name_of(bytes).starts_with("key_"))
        };
        let unchosen = test.propose_at(1);
        test.withhold(2 * MS, is_held);
        let ids = test.begin();
        let replies = test.withhold(30 * MS, is_held);
        let new = test.propose_at(3);
        test.copy_to(2, &new);
        [2, 3].into_iter().for_each(|node| test.copy_to(node, &unchosen));
        test.withhold(ANNOUNCED_NANOS, is_held);
        test.deliver(replies);
        [test.found(&ids), new]
    });
}

/// After its own read, the proposer catches up and announces that. The others could then purge a tombstone, too.
#[test]
fn later_announcement_of_the_proposer_hides_no_write() {
    for (observer, is_basis_late) in OBSERVERS.into_iter().flat_map(|it| [(it, false), (it, true)])
    {
        let mut test = OnDisk::new(observer, None);
        let is_held = |to, bytes: &[u8]| {
            name_of(bytes).starts_with("key_") || (to == 1 && name_of(bytes) == "track")
        };
        let new = test.miss_writes();
        test.flush(&[2, 3]);
        let ids = test.begin();
        let mut requests = test.withhold(30 * MS, is_held);
        test.copy_to(1, &new);
        test.cluster.lossy = None;
        test.withhold(ANNOUNCED_NANOS, is_held);
        for (_, bytes) in requests.iter_mut().flatten().filter(|_| is_basis_late) {
            let mut altered = Vec::new();
            envelope::put_basis(
                &mut altered,
                test.cluster.nodes[0].server.replication.replica.tracking.basis().version,
            );
            *bytes = [&altered, envelope::open(bytes).1].concat();
        }
        test.deliver(requests);
        assert_eq!(test.found(&ids) != new, is_basis_late, "{observer:?}");
    }
}

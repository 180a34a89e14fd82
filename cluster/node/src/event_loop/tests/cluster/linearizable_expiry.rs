//! A linearizable value that any operation has reported as expired stays absent, and what that costs.

use annulus_net::wire::fields::{Condition, Ttl, Version};

use super::batches::{begin, finalized, values};
use super::harness::FULL_DISK_BYTES;
use super::linearizable_batches::with_namespace;
use super::scans::scan;
use super::*;

const REGISTERS: u32 = 8;
const TTL_MS: u64 = 300;

struct Lock {
    cluster: Cluster,
    key: String,
    version: Version,
}

fn put(key: &str, ttl: Ttl, condition: Condition) -> Operation<'_> {
    let Operation::Put(mut put) = put_of(REGISTERS, key, OperationFlags::default()) else {
        unreachable!("it is a put")
    };
    (put.ttl, put.options.condition) = (ttl, condition);
    Operation::Put(put)
}

impl Lock {
    /// The last node is its first replica.
    fn acquire(nodes: u32) -> Lock {
        let mut cluster = with_namespace(finalized(nodes));
        let key = cluster.key_with_first_replica(NamespaceId(REGISTERS), nodes);
        let (_, body) =
            cluster.operation(nodes, &put(&key, Ttl::Millis(TTL_MS), Condition::IfAbsent));
        cluster.run(10 * MS);
        Lock { cluster, key, version: response::decode_write(&body).unwrap().version }
    }

    fn begin_renewal(&mut self, at: u32) -> u64 {
        let renewal = put(&self.key, Ttl::Never, Condition::IfVersion(self.version));
        begin(&mut self.cluster, at, [renewal].into_iter())[0]
    }

    /// A renewal reaches only the disk of node 3, which is then cut off.
    fn strand_renewal(&mut self) {
        let mut renewal = put(&self.key, Ttl::Never, Condition::IfVersion(self.version));
        // With a trace, it takes two rounds, and its proposer logs it first.
        if let Operation::Put(put) = &mut renewal {
            put.options.flags = put.options.flags.with(OperationFlags::TRACE);
        }
        begin(&mut self.cluster, 3, [renewal].into_iter());
        let is_accept = |(_, it): &(PeerShard, Vec<u8>)| {
            matches!(PeerMessage::decode(it), Ok(PeerMessage::KeyAccept { .. }))
        };
        assert!((0..100).any(|_| {
            self.cluster.turn();
            self.cluster.nodes.iter().flat_map(|node| &node.inbox).any(is_accept)
        }));
        self.cluster.nodes.iter_mut().for_each(|node| node.inbox.clear());
        self.cluster.cut_off(3);
        self.cluster.run(TTL_MS * MS);
        assert!(self.stored(3) > self.stored(1));
    }

    fn get(&mut self, at: u32) -> Status {
        self.cluster.get(at, REGISTERS, &self.key, OperationFlags::default()).0
    }

    /// The ballot of a node's record.
    fn stored(&self, at: usize) -> Option<Timestamp> {
        let (namespace, key) = (NamespaceId(REGISTERS), self.key.as_bytes());
        let read = self.cluster.nodes[at - 1].server.cx.store.get(
            Token::of(namespace, key, 3),
            namespace,
            key,
        );
        self.cluster.executor.run(read).unwrap().map(|record| record.timestamp)
    }

    fn compact(&mut self) {
        let now = self.cluster.executor.runtime().now();
        self.cluster.nodes.iter().for_each(|it| it.server.cx.store.request_compaction(None, now));
        self.cluster.run(6_000 * MS);
    }
}

/// The ways in which a client of node 1 learns of an expiry.
const REPORTS: [fn(&mut Lock); 5] = [
    |lock| assert_eq!(lock.get(1), Status::NOT_FOUND),
    |lock| {
        let gets =
            ["leader", &lock.key].map(|key| get_of(REGISTERS, key, OperationFlags::default()));
        let ids = begin(&mut lock.cluster, 1, gets.into_iter());
        assert_eq!(values(&mut lock.cluster, &ids)[1].0, "");
    },
    |lock| {
        let id = lock.begin_renewal(1);
        assert_eq!(lock.cluster.wait(1, id).0, Status::CONDITION_FALSE);
    },
    |lock| assert_eq!(scan(&mut lock.cluster, 1, REGISTERS, 0), Ok(Vec::new())),
    |lock| {
        lock.cluster.nodes.iter().for_each(|node| node.disk.set_capacity(FULL_DISK_BYTES));
        lock.cluster.run(2_500 * MS);
        assert_eq!(lock.get(1), Status::NOT_FOUND);
    },
];

#[test]
fn renewal_on_one_disk_has_no_effect_after_any_report_of_the_expiry() {
    for (index, report) in REPORTS.iter().enumerate() {
        let mut lock = Lock::acquire(3);
        lock.strand_renewal();
        report(&mut lock);
        lock.cluster.isolated.clear();
        lock.cluster.meet();
        lock.cluster.run(3_000 * MS);
        assert_eq!([3, 2, 1].map(|at| lock.get(at)), [Status::NOT_FOUND; 3], "report {index}");
    }
}

#[test]
fn replica_with_a_slow_clock_does_not_return_a_value_whose_expiry_it_has_missed() {
    let mut lock = Lock::acquire(3);
    for node in [1, 2] {
        lock.cluster.executor.runtime_of(node).set_wall_offset(400_000);
    }
    lock.cluster.lossy = Some(Lane::Background);
    lock.cluster.cut_off(3);
    lock.cluster.run(MS);
    assert_eq!(lock.get(1), Status::NOT_FOUND);
    lock.cluster.isolated.clear();
    lock.cluster.meet();
    lock.cluster.run(10 * MS);
    assert_eq!(scan(&mut lock.cluster, 3, REGISTERS, 0), Ok(Vec::new()));
    assert_eq!([3, 2].map(|at| lock.get(at)), [Status::NOT_FOUND; 2]);
}

#[test]
fn long_expired_value_is_read_without_a_write_and_only_then_purged() {
    let mut lock = Lock::acquire(3);
    lock.cluster.run(5_000 * MS);
    lock.compact();
    assert_eq!(lock.stored(1), Some(lock.version.timestamp));

    let mut lock = Lock::acquire(3);
    lock.cluster.run(33_000 * MS);
    REPORTS[..4].iter().for_each(|report| report(&mut lock));
    assert!(lock.stored(1) <= Some(lock.version.timestamp));
    lock.compact();
    assert_eq!([1, 2, 3].map(|at| lock.stored(at)), [None; 3]);
}

#[test]
fn expiry_needs_a_write_for_as_long_as_a_replica_is_silent() {
    let mut lock = Lock::acquire(3);
    lock.strand_renewal();
    lock.cluster.run(45_000 * MS);
    assert_eq!(lock.get(1), Status::NOT_FOUND);
    assert!(lock.stored(1) > lock.stored(3));
}

#[test]
fn single_node_reports_no_expiry_while_a_renewal_waits_for_its_disk() {
    use annulus_engine::sim::{Fault, Op, Rule};

    let mut lock = Lock::acquire(1);
    lock.cluster.nodes[0].disk.inject(Rule::nth(Op::Write, 1, Fault::Delay(2 * TTL_MS * MS)));
    let id = lock.begin_renewal(1);
    lock.cluster.run(TTL_MS * MS);
    assert!(!lock.cluster.nodes[0].answers.0.contains_key(&id));
    assert_eq!((lock.get(1), lock.cluster.wait(1, id).0), (Status::OK, Status::OK));
}

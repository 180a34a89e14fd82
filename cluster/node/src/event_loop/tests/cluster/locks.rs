//! Which call has the next turn at a lock, what a handover costs, and that fencing tokens rise.

use annulus_net::wire::fields::{Condition, Version};
use annulus_net::wire::internal::WatchKind;
use annulus_net::wire::operation::Delete;

use super::batches::finalized;
use super::linearizable_batches::with_namespace;
use super::watches::{PROMPT_MS, REGISTERS, Watcher, change_schema, put};
use super::*;

/// A taken lock whose first replica is node 1, with a client at each node.
struct Contest {
    cluster: Cluster,
    key: String,
    clients: Vec<Watcher>,
    /// The calls that wait, by the index of their client and the ID of their request.
    calls: BTreeMap<(usize, u32), u64>,
    /// The calls that repeat no request.
    paused: BTreeSet<u64>,
    version: Option<Version>,
    began: Instant,
}

fn index_of(node: u64) -> usize {
    usize::try_from(node - 1).unwrap()
}

impl Contest {
    fn new(nodes: u32) -> Contest {
        let mut cluster = with_namespace(finalized(nodes));
        let key = cluster.key_with_first_replica(REGISTERS, 1);
        let clients = (1..=nodes).map(|node| Watcher::at(&mut cluster, node)).collect();
        let (version, began) =
            (put(&mut cluster, 1, &key, Ttl::Never), cluster.executor.runtime().now());
        Contest {
            cluster,
            key,
            clients,
            calls: BTreeMap::new(),
            paused: BTreeSet::new(),
            version,
            began,
        }
    }

    /// Lower numbers have waited longer.
    fn queue(&mut self, node: u64, waiter: u64) {
        let elapsed_us = self.cluster.executor.runtime().now().nanos_since(self.began) / 1000;
        let kind = WatchKind::Queue { waiter, waited_us: elapsed_us + 100_000 * (1_000 - waiter) };
        let id =
            self.clients[index_of(node)].send(&mut self.cluster, &self.key, self.version, kind);
        self.calls.insert((index_of(node), id), waiter);
    }

    fn cancel(&mut self, node: u64, waiter: u64) {
        self.clients[index_of(node)].send(
            &mut self.cluster,
            &self.key,
            None,
            WatchKind::Cancel { waiter },
        );
    }

    /// The calls that receive a turn within this time.
    fn turns(&mut self, millis: u64) -> Vec<u64> {
        let mut turns = Vec::new();
        for _ in 0..millis {
            self.cluster.run(MS);
            for at in 0..self.clients.len() {
                for (id, status, body) in self.clients[at].bodies(&mut self.cluster) {
                    match (self.calls.remove(&(at, id)), status, &body[..]) {
                        (Some(waiter), Status::OK, [1]) => turns.push(waiter),
                        (Some(waiter), Status::OK, [0]) if !self.paused.contains(&waiter) => {
                            self.queue(at as u64 + 1, waiter)
                        }
                        (_, Status::OK | Status::EXPIRED, _) => {}
                        _ => panic!("{status}"),
                    }
                }
            }
        }
        turns
    }

    fn release(&mut self) {
        let (token, key) = (Token::of(REGISTERS, self.key.as_bytes(), 3), self.key.as_bytes());
        let options = WriteOptions { flags: OperationFlags::DIRECT, ..WriteOptions::default() };
        let delete = Operation::Delete(Delete { token, namespace: REGISTERS, key, options });
        let at = self.writer();
        assert_eq!(self.cluster.operation(at, &delete).0, Status::OK);
    }

    fn writer(&self) -> u32 {
        if self.cluster.isolated.is_empty() { 1 } else { 2 }
    }

    /// Releases the lock, and takes it for the one call that then has a turn.
    fn hand_over(&mut self) -> u64 {
        self.release();
        let [next] = self.turns(PROMPT_MS)[..] else { panic!("exactly one call has a turn") };
        let at = self.writer();
        self.version = put(&mut self.cluster, at, &self.key, Ttl::Never);
        next
    }
}

#[test]
fn calls_of_all_nodes_have_their_turns_in_order_and_one_at_a_time() {
    for nodes in [1, 3, 5] {
        let mut contest = Contest::new(nodes);
        (1..=20)
            .rev()
            .for_each(|waiter| contest.queue(1 + waiter * 7 / 3 % u64::from(nodes), waiter));
        assert_eq!(contest.turns(50), [0; 0]);
        assert!((1..=20).all(|waiter| contest.hand_over() == waiter));
        contest.cluster.run(3_000 * MS);
        assert!(contest.cluster.nodes.iter().all(|it| it.server.connections.watches.is_none()));
    }
}

#[test]
fn handover_costs_the_same_for_any_number_of_calls() {
    let reads = [20, 200].map(|count| {
        let mut contest = Contest::new(3);
        (1..=count).for_each(|waiter| contest.queue(1 + waiter % 3, waiter));
        contest.turns(50);
        let before = super::watches::gets(&contest.cluster);
        (1..=10).for_each(|waiter| assert_eq!(contest.hand_over(), waiter));
        assert_eq!(contest.calls.len() as u64, count - 10);
        super::watches::gets(&contest.cluster) - before
    });
    assert!(reads[1] <= reads[0] + 2, "{reads:?}");
}

#[test]
fn free_lock_is_granted_without_a_read_but_only_to_one_call() {
    let mut contest = Contest::new(3);
    contest.release();
    contest.version = None;
    contest.queue(2, 2);
    let before = super::watches::gets(&contest.cluster);
    assert_eq!((contest.turns(5), super::watches::gets(&contest.cluster)), (vec![2], before));
    contest.queue(3, 1);
    assert_eq!(contest.turns(100), [0; 0]);
}

#[test]
fn cancelled_and_disconnected_calls_delay_nobody() {
    let mut contest = Contest::new(3);
    [(2, 1), (3, 2), (3, 3), (1, 4), (2, 5)]
        .into_iter()
        .for_each(|(node, waiter)| contest.queue(node, waiter));
    contest.turns(20);
    contest.cancel(2, 1);
    contest.cluster.nodes[2].server.closed(ConnectionKey(1));
    contest.turns(5);
    contest.release();
    assert_eq!(contest.turns(PROMPT_MS), [4]);
    contest.cancel(1, 4);
    assert_eq!(contest.turns(PROMPT_MS), [5]);
}

#[test]
fn paused_calls_cost_one_turn_together() {
    let mut contest = Contest::new(3);
    (1..=40).for_each(|waiter| contest.queue(1 + waiter % 3, waiter));
    contest.paused = (1..=37).collect();
    contest.turns(20);
    contest.release();
    assert_eq!(contest.turns(1_300), [1, 38]);
}

#[test]
fn call_that_cannot_write_lets_the_next_one_try() {
    let mut contest = Contest::new(3);
    (1..=2).for_each(|waiter| contest.queue(1 + waiter, waiter));
    contest.turns(20);
    contest.release();
    assert_eq!(contest.turns(PROMPT_MS), [1]);
    contest.queue(2, 1);
    assert_eq!(contest.turns(PROMPT_MS), [2]);
}

#[test]
fn order_survives_the_loss_of_the_arbiter_and_long_waits() {
    let mut contest = Contest::new(3);
    (1..=6).for_each(|waiter| contest.queue(2 + waiter % 2, waiter));
    assert_eq!(contest.turns(29_000), [0; 0]);
    assert_eq!(contest.hand_over(), 1);
    contest.cluster.cut_off(1);
    contest.turns(1_200);
    assert!((2..=6).all(|waiter| contest.hand_over() == waiter));
}

#[test]
fn free_lock_does_not_wait_for_a_paused_arbiter() {
    let mut contest = Contest::new(3);
    contest.release();
    (contest.version, contest.cluster.paused) = (None, Some(1));
    contest.queue(2, 1);
    assert_eq!(contest.turns(120), [1]);
}

#[test]
fn expiry_and_truncation_free_the_lock_for_the_oldest_call() {
    let mut contest = Contest::new(3);
    contest.version = put(&mut contest.cluster, 1, &contest.key, Ttl::Millis(300));
    (1..=2).for_each(|waiter| contest.queue(1 + waiter, waiter));
    assert_eq!((contest.turns(280), contest.turns(50)), (vec![], vec![1]));
    contest.version = put(&mut contest.cluster, 1, &contest.key, Ttl::Never);
    change_schema(&mut contest.cluster, |it| it.truncate("registers").unwrap());
    assert_eq!(contest.turns(100), [2]);
}

#[test]
fn token_rises_after_a_truncation_although_the_next_proposer_has_missed_the_last_one() {
    let mut cluster = with_namespace(finalized(3));
    let key = cluster.key_with_first_replica(REGISTERS, 1);
    let acquire = |cluster: &mut Cluster, at, id| {
        let Operation::Put(mut put) = put_of(id, &key, OperationFlags::DIRECT) else {
            unreachable!("it is a put")
        };
        put.options.condition = Condition::IfAbsent;
        let (status, body) = cluster.operation(at, &Operation::Put(put));
        assert_eq!(status, Status::OK);
        response::decode_write(&body).unwrap().version.timestamp
    };
    cluster.executor.runtime_of(1).set_wall_offset(400_000);
    (cluster.isolated, cluster.lossy) = ([3].into(), Some(Lane::Background));
    let before = acquire(&mut cluster, 1, REGISTERS.0);
    cluster.isolated = [1].into();
    change_schema(&mut cluster, |it| it.truncate("registers").unwrap());
    let id = cluster.nodes[2].server.cx.schema.current_id(REGISTERS);
    assert!(acquire(&mut cluster, 3, id.0) > before);
}

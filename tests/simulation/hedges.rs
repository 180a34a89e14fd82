//! Hedged writes: the random scenario, and a script for each race that the nodes must decide.
//!
//! A script delays an attempt by sending it after the attempts and the writes that overtake it.

mod expiry;
mod truncation;

use annulus_engine::model::{NamespaceId, Timestamp, Token, WallMicros};
use annulus_net::wire::fields::{
    Condition, Level, OnceId, OperationFlags, TimestampBounds, Ttl, Version,
};
use annulus_net::wire::operation::{Delete, Get, Operation, Put, WriteOptions};
use annulus_net::wire::response::ReadReply;
use annulus_net::wire::status::Status;
use annulus_tests::cluster::{
    AttemptReply, ClusterOptions, HedgeStats, LWW, PlantedBug, REGISTERS, SimCluster,
};
use annulus_tests::cluster_scenario::ClusterScenario;
use annulus_tests::failover::new_clients::{NewClients, Shape};
use annulus_tests::scenarios::run_feature_seeds;

use crate::planted_bugs::{Variant, assert_caught};
use crate::regressions::{SECOND, options, start, wait};

/// A cluster without clients, and the key that the next operations use.
struct Script {
    cluster: SimCluster,
    namespace: NamespaceId,
    key: &'static str,
    writer_count: u64,
}

impl Script {
    fn new(namespace: NamespaceId, nodes: u32, shards: u32) -> Script {
        println!("{nodes} nodes of {shards} shards");
        let cluster = start(&ClusterOptions { shards, ..options(nodes.into(), nodes, namespace) });
        Script { cluster, namespace, key: "lock", writer_count: 0 }
    }

    /// A single node, three replicas, and a cluster in which requests pass through other nodes and shards.
    fn all(namespace: NamespaceId) -> impl Iterator<Item = Script> {
        let sizes = [(1, 1), (3, 1), (4, 2)].into_iter();
        sizes.map(move |(nodes, shards)| Script::new(namespace, nodes, shards))
    }

    fn nodes(&self) -> Vec<u32> {
        self.cluster.member_numbers()
    }

    fn last_node(&self) -> u32 {
        self.cluster.node_count() - 1
    }

    fn timestamp_in(&self, millis: u64) -> Timestamp {
        Timestamp::new(WallMicros(self.cluster.runtime().true_wall().0 + millis * 1000), 0)
    }

    /// The first attempt of a new writer's call.
    fn new_call(&mut self, condition: Condition) -> WriteOptions<'static> {
        self.writer_count += 1;
        let once = OnceId { client: self.writer_count, number: self.timestamp_in(0).wall().0 };
        WriteOptions { condition, once: Some(once), ..WriteOptions::default() }
    }

    fn put(&mut self, node: u32, options: WriteOptions<'_>) -> AttemptReply {
        self.put_with_ttl(node, options, Ttl::Never)
    }

    fn put_with_ttl(&mut self, node: u32, options: WriteOptions<'_>, ttl: Ttl) -> AttemptReply {
        let (namespace, key) = (self.namespace, self.key.as_bytes());
        let put = Put { token: Token::MIN, namespace, key, value: key.into(), ttl, options };
        self.cluster.send_attempt(node, Operation::Put(put))
    }

    fn delete(&mut self, node: u32, options: WriteOptions<'_>) -> AttemptReply {
        let (namespace, key) = (self.namespace, self.key.as_bytes());
        let delete = Delete { token: Token::MIN, namespace, key, options };
        self.cluster.send_attempt(node, Operation::Delete(delete))
    }

    fn get_request(&self) -> Get<'static> {
        Get {
            token: Token::MIN,
            namespace: self.namespace,
            key: self.key.as_bytes(),
            level: Level::Default,
            primary: Level::Default,
            max_staleness_ms: 0,
            flags: OperationFlags::default(),
        }
    }

    /// The version and the expiry time of the live value.
    #[track_caller]
    fn get(&mut self, node: u32) -> Option<(Version, u64)> {
        let reply = self.cluster.send_attempt(node, Operation::Get(self.get_request()));
        assert!([Status::OK, Status::NOT_FOUND].contains(&reply.status), "{}", reply.status);
        let values = ReadReply::decode(&reply.body).expect("the reply to a read").values;
        let found = values.first()?;
        assert_eq!(found.value.to_vec(), self.key.as_bytes());
        Some((found.version, found.expiry_ms))
    }

    /// One writer takes the lock, and the hedge of another is refused. Returns the delayed first attempt of that call.
    fn refuse_hedge(&mut self, ttl: Ttl) -> WriteOptions<'static> {
        // The holder has no idempotency key, so only the fence is a reason to keep the record after the release.
        let version = applied(&self.put_with_ttl(0, WriteOptions::default(), ttl));
        let (held, late) = (self.get(0), self.new_call(Condition::IfAbsent));
        let refusal = self.put(self.last_node(), hedge(late));
        assert_eq!((refusal.status, refusal.version()), (Status::CONDITION_FALSE, Some(version)));
        assert_eq!(self.get(0), held, "a refusal keeps the version and the expiry time");
        late
    }

    #[track_caller]
    fn assert_fenced(&mut self, late: WriteOptions<'_>) {
        let number = late.once.expect("it has an idempotency key").number;
        for node in self.nodes() {
            for attempt in [late, hedge(late)] {
                let reply = self.put(node, attempt);
                assert_eq!(
                    (reply.status, reply.detail()),
                    (Status::OLD_ID, number),
                    "{} at node {node}",
                    self.key
                );
            }
        }
        assert_eq!(self.get(0), None);
    }

    fn crash_and_restart(&mut self) {
        self.nodes().into_iter().for_each(|node| self.cluster.crash(node));
        self.cluster.start_in_turn();
        self.cluster.drive(6 * SECOND);
    }

    fn compact(&mut self) {
        self.cluster.compact_all();
        for node in self.nodes() {
            for shard in 0..self.cluster.shard_count(node) {
                wait(&mut self.cluster, "the compaction ends", |it| {
                    it.shard(node, shard).compaction_progress().is_some_and(|it| !it.is_running)
                });
            }
        }
    }
}

fn hedge(first: WriteOptions<'_>) -> WriteOptions<'_> {
    WriteOptions { flags: OperationFlags::REPEATED.with(OperationFlags::DIRECT), ..first }
}

fn bounded(floor: Timestamp, cap: Timestamp) -> WriteOptions<'static> {
    let mut options = WriteOptions::default();
    options.set_bounds(TimestampBounds { floor, cap });
    options
}

#[track_caller]
fn applied(reply: &AttemptReply) -> Version {
    assert_eq!(reply.status, Status::OK, "{}", reply.body.escape_ascii());
    reply.version().expect("the write was answered")
}

#[test]
fn late_attempt_cannot_take_a_released_lock() {
    for mut script in Script::all(REGISTERS) {
        let late = script.refuse_hedge(Ttl::Never);
        let release = script.new_call(Condition::Always);
        applied(&script.delete(0, release));
        script.assert_fenced(late);
        let once = late.once.map(|it| OnceId { number: it.number + 1, ..it });
        applied(&script.put(0, WriteOptions { once, ..late }));
    }
}

#[test]
fn refusal_with_a_lower_number_keeps_the_fence() {
    for mut script in Script::all(REGISTERS) {
        let earlier = script.new_call(Condition::IfAbsent);
        let late = script.refuse_hedge(Ttl::Never);
        assert_eq!(script.put(0, hedge(earlier)).status, Status::CONDITION_FALSE);
        applied(&script.delete(0, WriteOptions::default()));
        script.assert_fenced(late);
        assert_eq!(script.put(0, earlier).status, Status::OLD_ID);
    }
}

#[test]
fn fence_survives_delete_expiry_restart_and_compaction() {
    for mut script in Script::all(REGISTERS) {
        let locks = ["deleted", "overwritten", "expired"].map(|key| {
            script.key = key;
            let late = script.refuse_hedge(Ttl::Millis(1_000));
            if key == "overwritten" {
                applied(&script.put(0, WriteOptions::default()));
            }
            if key != "expired" {
                applied(&script.delete(0, WriteOptions::default()));
            }
            (key, late)
        });
        script.cluster.drive(2 * SECOND);
        // Together they take less than the 30 s for which an idempotency key is valid.
        for disturb in [Script::crash_and_restart, Script::compact, Script::crash_and_restart] {
            disturb(&mut script);
            for (key, late) in locks {
                script.key = key;
                script.assert_fenced(late);
            }
        }
    }
}

#[test]
fn refusals_take_no_slot_of_a_writer() {
    for mut script in Script::all(REGISTERS) {
        let (holder, release) =
            (script.new_call(Condition::IfAbsent), script.new_call(Condition::Always));
        let version = applied(&script.put(0, holder));
        for node in script.nodes().into_iter().cycle().take(20) {
            let waiter = script.new_call(Condition::IfAbsent);
            assert_eq!(script.put(node, hedge(waiter)).status, Status::CONDITION_FALSE);
        }
        // Both numbers are below the fence, which stops neither a remembered write nor an unconditional one.
        assert_eq!(applied(&script.put(script.last_node(), hedge(holder))), version);
        applied(&script.delete(0, release));
        assert_eq!(applied(&script.put(0, hedge(holder))), version);
        assert_eq!(script.get(0), None);
    }
}

#[test]
fn late_delete_of_an_absent_key_spares_the_next_value() {
    for mut script in Script::all(REGISTERS) {
        let late = script.new_call(Condition::Always);
        let deleted = applied(&script.delete(script.last_node(), hedge(late)));
        let next = applied(&script.put(0, WriteOptions::default()));
        assert_eq!(applied(&script.delete(0, late)), deleted);
        assert_eq!(script.get(0), Some((next, 0)));
    }
}

/// The first attempt of a renewal reaches only its proposer's disk, and the hedge finds the lock expired.
#[test]
fn refused_renewal_is_not_chosen_later() {
    let mut script = Script::new(REGISTERS, 3, 1);
    let proposer = applied(&script.put(0, WriteOptions::default())).dot.origin.0 - 1;
    // This write leaves a promise, with which the proposer appends the next one at once.
    let held = applied(&script.put_with_ttl(proposer, WriteOptions::default(), Ttl::Millis(1_000)));
    script.cluster.network().partition(&[proposer].into(), 3);
    let renewal = script.new_call(Condition::IfVersion(held));
    assert_eq!(script.put(proposer, renewal).status, Status::MAY_BE_APPLIED);
    script.cluster.drive(2 * SECOND);
    let substitute = (proposer + 1) % 3;
    assert_eq!(script.put(substitute, hedge(renewal)).status, Status::CONDITION_FALSE);
    script.cluster.crash(substitute);
    script.cluster.heal();
    script.cluster.drive(6 * SECOND);
    assert_eq!(script.get(proposer), None);
}

#[test]
fn lww_attempt_after_its_cap_is_refused() {
    for mut script in Script::all(LWW) {
        let cap = script.timestamp_in(2);
        let late = bounded(Timestamp::ZERO, cap);
        script.cluster.drive(SECOND / 100);
        let next = applied(&script.put(0, WriteOptions::default()));
        for node in script.nodes() {
            for reply in [script.put(node, late), script.delete(node, late)] {
                assert_eq!(reply.status, Status::PAST_CAP, "node {node}");
                assert!((cap.0 + 1..script.timestamp_in(500).0).contains(&reply.detail()));
            }
        }
        assert_eq!(script.get(0), Some((next, 0)));
    }
}

/// The clock of the late attempt's node is still below the cap, and the node has not received the hedge.
#[test]
fn lww_attempt_before_its_cap_loses_to_the_hedge() {
    let mut script = Script::new(LWW, 3, 1);
    script.cluster.network().partition(&[0].into(), 3);
    let cap = script.timestamp_in(300);
    let hedged = applied(&script.put(1, bounded(cap, script.timestamp_in(350))));
    let late = applied(
        &script.put(0, WriteOptions { level: Level::ONE, ..bounded(Timestamp::ZERO, cap) }),
    );
    assert!(late.timestamp <= cap && cap < hedged.timestamp, "{late} {hedged}");
    script.cluster.heal();
    script.cluster.drive(6 * SECOND);
    assert_eq!(script.get(0), Some((hedged, 0)));
}

#[test]
fn floor_far_ahead_is_refused_and_advances_no_clock() {
    for mut script in Script::all(LWW) {
        for node in script.nodes() {
            // An accepted floor must not extend the limit for the next one.
            let near = script.timestamp_in(300);
            assert!(applied(&script.put(node, bounded(near, Timestamp::MAX))).timestamp > near);
            for ahead_ms in [450, 3_600_000] {
                let far = script.timestamp_in(ahead_ms);
                assert_eq!(
                    script.put(node, bounded(far, Timestamp::MAX)).status,
                    Status::CLOCK_SKEW
                );
                assert!(applied(&script.put(node, WriteOptions::default())).timestamp < far);
            }
        }
    }
}

const DISTANT: Shape = Shape { round_trip_ms: 80, disk_ms_max: 1 };

#[test]
fn new_clients_of_a_healthy_cluster_send_few_hedges() {
    for shape in [DISTANT, Shape { round_trip_ms: 0, disk_ms_max: 30 }] {
        let mut clients = NewClients::start(1, shape);
        let cost = clients.run();
        println!("{shape:?} {cost:?}");
        assert!(cost.failures == 0 && cost.attempts * 100 <= cost.requests * 102);
    }
}

#[test]
fn early_hedges_do_not_compete_across_data_centres() {
    let cost = NewClients::start(1, DISTANT).run_impatient();
    println!("{cost:?}");
    assert!(cost.attempts > cost.requests * 5 / 4, "the clients hedge");
    // A clock report, a forward, two rounds, and one that stores a refusal.
    assert!(cost.failures == 0 && cost.latency_ms_max < 6 * DISTANT.round_trip_ms);
}

#[test]
fn reads_and_hedges_do_not_overrule_the_writer_of_a_busy_key() {
    let cost = NewClients::start(1, DISTANT).contend_impatiently();
    println!("{cost:?}");
    assert!(cost.failures == 0 && cost.latency_ms_max < 10 * DISTANT.round_trip_ms);
}

#[test]
fn hedge_passes_a_paused_proposer_from_either_data_centre() {
    let mut clients = NewClients::start(1, DISTANT);
    for node in [0, 1, 0, 1] {
        let cost = clients.write_past_paused_proposer(node);
        println!("{cost:?}");
        assert!(cost.failures == 0 && cost.latency_ms_max < 8 * DISTANT.round_trip_ms);
    }
}

#[test]
fn hedge_passes_a_proposer_with_a_stalled_disk_from_either_data_centre() {
    let mut clients = NewClients::start(1, DISTANT);
    clients.run_impatient();
    for node in [0, 1, 0, 1] {
        let cost = clients.write_past_stalled_proposer(node);
        println!("{cost:?}");
        assert_eq!(cost.failures, 0);
    }
}

#[test]
#[ignore = "slow"]
fn random_hedges_include_reads_and_batches() {
    for scenario in ["hedged-batches", "distant-hedges"] {
        let runs = run_feature_seeds(scenario);
        let (reads, batches) = runs.iter().fold((0, 0), |(reads, batches), it| {
            (reads + it.hedges.hedged_reads, batches + it.hedges.hedged_batches)
        });
        assert!(reads >= 100 && batches >= 100, "{scenario}: {reads} reads, {batches} batches");
    }
}

#[test]
#[ignore = "slow"]
fn random_hedges_reach_every_race() {
    let runs = run_feature_seeds("hedges");
    let reached = |race: &str, count: fn(HedgeStats) -> u64| {
        let total: u64 = runs.iter().map(|it| count(it.hedges)).sum();
        println!("{total} {race}");
        assert!(total >= 10, "only {total} {race}");
    };
    reached("late attempts", |it| it.late_attempts);
    reached("stored refusals", |it| it.stored_refusals);
    reached("fenced attempts", |it| it.fenced);
    reached("writes resent without their key", |it| it.resent_without_key);
    reached("attempts past their cap", |it| it.past_cap);
    reached("writes applied twice", |it| it.applied_twice);
    let mut upgraded = runs.iter().filter(|it| it.is_upgraded).map(|it| it.hedges);
    assert!(upgraded.any(|it| it.stored_refusals + it.past_cap > 0), "no hedges after a finalize");
}

#[test]
#[ignore = "slow"]
fn node_that_ignores_a_rule_of_hedging_is_caught() {
    for bug in [PlantedBug::UnstoredRefusals, PlantedBug::IgnoredCaps, PlantedBug::IgnoredFloors] {
        println!("{bug:?}");
        assert_caught(&["attempts"], |seed, variant| {
            let mut scenario = ClusterScenario::draw_with_hedges(seed);
            scenario.options.planted_bug = (variant == Variant::Faulty).then_some(bug);
            scenario.run()
        });
    }
}

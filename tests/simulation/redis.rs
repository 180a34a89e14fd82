//! The Redis front end in simulated clusters; see `redis_scenario.rs`.

use annulus_engine::options::Durability;
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_node::ConnectionKey;
use annulus_node::metadata::namespaces::Mode;
use annulus_tests::calls::CallMix;
use annulus_tests::checker;
use annulus_tests::cluster::{ClusterOptions, RedisOptions, SimCluster};
use annulus_tests::redis_history::{Call, Key, Operation, Outcome};
use annulus_tests::redis_scenario::RedisScenario;
use annulus_tests::resp::Reply;
use annulus_tests::scenarios::feature_seeds;

const SECOND: u64 = 1_000_000_000;

fn run(scenario: &RedisScenario) -> Vec<Call> {
    scenario.run().unwrap_or_else(|found| panic!("{found}"))
}

/// Selects the last format version in which an `lww` database with several replicas accepts INCR and WATCH.
fn accept_inexact_conditions(options: &mut ClusterOptions) {
    (options.finalized, options.older_format) = (false, 6);
}

/// Running nodes without faults. They have one shard, because the simulation refuses some messages between shards.
fn start(nodes: u32, redis: RedisOptions) -> SimCluster {
    let mix = CallMix {
        targets: Vec::new(),
        levels: vec![Level::Default],
        primary: Level::Default,
        flags: vec![OperationFlags::default()],
        context_one_in: 0,
        contexts_of_writes: false,
        deadline_ms: (2_000, 2_000),
    };
    let mut options = ClusterOptions::plain(1, nodes, mix);
    if nodes > 1 && redis.mode == Some(Mode::Lww) {
        accept_inexact_conditions(&mut options);
    }
    let mut cluster = SimCluster::new(&options);
    cluster.serve_redis(redis);
    (0..nodes).for_each(|node| cluster.start(node));
    cluster.drive(6 * SECOND);
    cluster
}

/// Sends commands that are separated by `|`, and returns the last reply.
#[track_caller]
fn last_reply(cluster: &mut SimCluster, connection: ConnectionKey, commands: &str) -> Reply {
    let commands: Vec<Vec<&str>> = commands.split('|').map(|it| it.split(' ').collect()).collect();
    let mut replies = cluster.call_redis(connection, &commands);
    let last = replies.pop().expect("each command has a reply");
    assert!(!replies.iter().any(|it| matches!(it, Reply::Error(_))), "{replies:?}");
    last
}

#[test]
#[ignore = "slow"]
fn counters_locks_and_transactions_are_exact_under_node_faults() {
    let calls: Vec<Call> =
        feature_seeds("redis").flat_map(|seed| run(&RedisScenario::draw(seed))).collect();
    let count = |is_it: fn(&Call) -> bool| calls.iter().filter(|call| is_it(call)).count();
    let is_commit = |it: &&Call| matches!(it.operation, Operation::Commit { .. });
    let commits =
        |outcome| calls.iter().filter(is_commit).filter(|it| it.outcome == outcome).count();
    let counts = [
        ("increments", 600, count(|it| it.operation == Operation::Increment && it.is_answered())),
        ("appends", 150, count(|it| it.operation == Operation::Append && it.is_answered())),
        ("pairs", 80, count(|it| it.operation == Operation::SetPair && it.is_answered())),
        ("commits", 60, commits(Outcome::Applied)),
        ("aborts", 60, commits(Outcome::Rejected)),
        (
            "locks",
            60,
            count(|it| it.operation == Operation::Acquire && it.outcome == Outcome::Applied),
        ),
        (
            "refused writes",
            300,
            count(|it| it.operation != Operation::Read && it.outcome == Outcome::Refused),
        ),
        ("uncertain calls", 100, count(|it| it.outcome == Outcome::Uncertain)),
    ];
    assert!(counts.iter().all(|(_, least, count)| count >= least), "{counts:?}");
}

#[test]
#[ignore = "slow"]
fn increments_of_both_protocols_are_exact_under_node_faults() {
    let calls = feature_seeds("increments")
        .flat_map(|seed| run(&RedisScenario::draw_with_increments(seed)));
    let adds: Vec<Call> = calls.filter(|it| it.operation == Operation::Add).collect();
    let answered = adds.iter().filter(|it| it.is_answered()).count();
    let uncertain = adds.iter().filter(|it| it.outcome == Outcome::Uncertain).count();
    assert!(answered >= 300 && uncertain >= 10, "{answered} answered, {uncertain} uncertain");
}

#[test]
fn wrong_clock_of_one_node_fails_no_change_on_the_others() {
    for mode in [Mode::Linearizable, Mode::Lww] {
        let mut options = RedisOptions::default();
        options.mode = Some(mode);
        let mut cluster = start(3, options);
        let connection = cluster.connect_redis(0);
        last_reply(&mut cluster, connection, "SET first 1");
        cluster.set_clock(1, 3_600_000_000);
        cluster.drive(8 * SECOND);
        for key in 0..30 {
            let reply = last_reply(&mut cluster, connection, &format!("INCR counter{key}"));
            assert_eq!(reply, Reply::Integer(1), "{mode:?}");
        }
    }
}

#[test]
fn same_seed_gives_the_same_calls() {
    let scenario = RedisScenario::draw(3);
    assert_eq!(run(&scenario), run(&scenario));
}

/// Until a cluster refuses their conditions, databases of this mode can lose updates when a node pauses or is cut off.
#[test]
#[ignore = "slow"]
fn checker_finds_the_lost_updates_of_last_write_wins() {
    let is_found = |seed: u64| {
        let mut scenario = RedisScenario::draw(seed);
        // An update is lost only if two clients meet on one key during a fault.
        (scenario.redis.mode, scenario.redis.keys) = (Some(Mode::Lww), 1);
        accept_inexact_conditions(&mut scenario.cluster.options);
        scenario.cluster.finalizations = 0;
        scenario.redis.pause_nanos_max /= 2;
        scenario.cluster.severity.fault_count = 10;
        let losses = ["two increments returned one value", "an acknowledged write is lost"];
        scenario.run().is_err_and(|found| {
            println!("{found}");
            losses.iter().any(|loss| found.contains(loss))
        })
    };
    assert!((24..124).any(is_found));
}

#[test]
fn checker_finds_each_falsified_reply() {
    let mut options = RedisOptions::default();
    (options.clients, options.pause_nanos_max) = (4, SECOND / 50);
    let mut cluster = start(1, options);
    cluster.resume_clients();
    cluster.drive(SECOND);
    cluster.quiet();
    cluster.audit_redis().expect("there are no faults");
    let calls = cluster.redis_calls();
    assert_eq!(checker::redis::check(calls), []);
    // Changes the last of the chosen calls, and expects a violation.
    let falsify = |is_chosen: fn(&Call) -> bool, change: fn(&mut Call), expected: &str| {
        let mut calls = calls.to_vec();
        change(calls.iter_mut().rfind(|it| is_chosen(it)).expect("there is such a call"));
        let found = checker::redis::check(&calls);
        assert!(found.iter().any(|it| it.to_string().contains(expected)), "{expected}: {found:?}");
    };
    let increment = |it: &Call| it.operation == Operation::Increment && it.is_answered();
    let append = |it: &Call| it.operation == Operation::Append && it.is_answered();
    let pair = |it: &Call| it.operation == Operation::SetPair && it.is_answered();
    let counter_read = |it: &Call| matches!(it.key, Key::Counter(_));
    let list_read = |it: &Call| matches!(it.key, Key::List(_));
    let aborted = |it: &Call| matches!(it.key, Key::List(_)) && it.outcome == Outcome::Rejected;
    let not_granted =
        |it: &Call| it.operation == Operation::Acquire && it.outcome == Outcome::Rejected;
    let granted = |it: &Call| it.operation == Operation::Acquire && it.outcome == Outcome::Applied;
    let release =
        |it: &Call| matches!(it.operation, Operation::Release(_)) && it.outcome == Outcome::Applied;
    let refuse = |it: &mut Call| it.outcome = Outcome::Refused;
    let apply = |it: &mut Call| it.outcome = Outcome::Applied;
    let decrement = |it: &mut Call| {
        let Outcome::Number(number) = &mut it.outcome else { panic!("{it}") };
        *number -= 1;
    };
    let repeat_tag = |it: &mut Call| {
        let Outcome::Tags(tags) = &mut it.outcome else { panic!("{it}") };
        tags.push(tags[0]);
    };
    falsify(increment, refuse, "increments can have been applied");
    falsify(increment, |it| it.outcome = Outcome::Number(1), "two increments returned one value");
    falsify(counter_read, decrement, "a call has missed an earlier one");
    falsify(append, refuse, "a refused write was applied");
    falsify(list_read, repeat_tag, "a write was applied twice");
    falsify(aborted, apply, "an acknowledged write is lost");
    falsify(pair, refuse, "a refused write was applied");
    falsify(granted, refuse, "a refused write was applied");
    falsify(not_granted, apply, "two clients hold a lock");
    falsify(release, |it| it.outcome = Outcome::Rejected, "the holder has lost its lock");

    // Two increments of one pipeline exchange their replies.
    let mut calls = calls.to_vec();
    let is_pipelined = |it: &[Call]| {
        it.iter().all(increment) && (it[0].connection, it[0].sent) == (it[1].connection, it[1].sent)
    };
    let at = calls.windows(2).position(is_pipelined).expect("there is such a pipeline");
    calls.swap(at, at + 1);
    assert!(checker::redis::check(&calls).iter().any(|it| it.checker == "order"));
}

#[test]
fn watch_notices_a_key_that_one_change_creates_and_deletes() {
    let script = "EVAL redis.call('set',KEYS[1],1);redis.call('del',KEYS[1]) 1 k";
    let changes =
        ["MULTI|SET k 1|DEL k|EXEC", script, "EXISTS k|INCR k|PEXPIRE k 0", "INCR k|DEL k"];
    for (nodes, mode) in
        [1, 3].into_iter().flat_map(|it| [(it, Mode::Lww), (it, Mode::Linearizable)])
    {
        let mut options = RedisOptions::default();
        options.mode = Some(mode);
        let cluster = &mut start(nodes, options);
        let (one, other) = (cluster.connect_redis(0), cluster.connect_redis(nodes - 1));
        assert_eq!(last_reply(cluster, one, "GET k"), Reply::Null);
        for change in changes {
            last_reply(cluster, one, "WATCH k");
            assert_eq!(last_reply(cluster, other, &format!("{change}|GET k")), Reply::Null);
            let reply = last_reply(cluster, one, "MULTI|SET k 2|EXEC");
            assert_eq!(reply, Reply::Null, "{change} on {nodes} nodes, {mode:?}");
            assert_eq!(last_reply(cluster, one, "DBSIZE"), Reply::Integer(0));
        }
        // A command that changes nothing does not abort the transaction.
        last_reply(cluster, one, "WATCH k");
        assert_eq!(last_reply(cluster, other, "DEL k"), Reply::Integer(0));
        let reply = last_reply(cluster, one, "MULTI|INCR k|EXEC");
        assert_eq!(reply, Reply::Array(vec![Reply::Integer(1)]));
    }
}

/// One node and three, in both modes. The first node has a connection, and the last node has another.
fn each_cluster(mut test: impl FnMut(&mut SimCluster, ConnectionKey, ConnectionKey)) {
    for (nodes, mode) in
        [1, 3].into_iter().flat_map(|it| [(it, Mode::Lww), (it, Mode::Linearizable)])
    {
        println!("{nodes} nodes, {mode:?}");
        let mut options = RedisOptions::default();
        options.mode = Some(mode);
        let cluster = &mut start(nodes, options);
        let (one, other) = (cluster.connect_redis(0), cluster.connect_redis(nodes - 1));
        assert_eq!(last_reply(cluster, one, "GET k"), Reply::Null);
        test(cluster, one, other);
    }
}

#[test]
fn watch_notices_a_key_that_a_flush_has_removed() {
    each_cluster(|cluster, one, other| {
        for (flush, command) in [("FLUSHDB", "SET k 2"), ("FLUSHALL", "GET k"), ("FLUSHDB", "PING")]
        {
            last_reply(cluster, one, "WATCH k");
            last_reply(cluster, other, &format!("SET k 1|{flush}"));
            assert_eq!(last_reply(cluster, one, &format!("MULTI|{command}|EXEC")), Reply::Null);
        }
        // The database does not exist yet.
        last_reply(cluster, one, "SELECT 1|WATCH k");
        last_reply(cluster, other, "SELECT 1|SET k 1|FLUSHDB");
        assert_eq!(last_reply(cluster, one, "MULTI|SET k 2|EXEC"), Reply::Null);
        let reply = last_reply(cluster, one, "FLUSHDB|WATCH k|MULTI|INCR k|EXEC");
        assert_eq!(reply, Reply::Array(vec![Reply::Integer(1)]));
    });
}

#[test]
fn watch_notices_a_key_whose_tombstone_was_purged() {
    let compact = |cluster: &mut SimCluster, nodes: u32| {
        cluster.drive(3 * SECOND);
        for node in (0..cluster.node_count()).filter(|node| nodes >> node & 1 == 1) {
            cluster.shard(node, 0).request_compaction(None, cluster.now());
        }
        cluster.drive(3 * SECOND);
    };
    each_cluster(|cluster, one, other| {
        // Each bit selects a node that compacts.
        for (nodes, command) in
            [(7, "INCR"), (7, "GET"), (1, "INCR"), (6, "INCR"), (6, "GET"), (2, "INCR")]
        {
            let key = format!("{command}{nodes}");
            last_reply(cluster, one, &format!("WATCH {key}"));
            last_reply(cluster, other, &format!("SET {key} 1|DEL {key}"));
            compact(cluster, nodes);
            let reply = last_reply(cluster, one, &format!("MULTI|{command} {key}|EXEC"));
            assert_eq!(reply, Reply::Null, "{key}");
        }
        // Neither earlier purges nor that of a deletion before WATCH abort a transaction.
        last_reply(cluster, one, "SET k 1|DEL k|WATCH k");
        compact(cluster, 7);
        let committed = Reply::Array(vec![Reply::Integer(1)]);
        assert_eq!(last_reply(cluster, one, "MULTI|INCR k|EXEC"), committed);
        for key in ["INCR7", "GET7", "INCR1", "INCR6"] {
            let reply = last_reply(cluster, other, &format!("WATCH {key}|MULTI|INCR {key}|EXEC"));
            assert_eq!(reply, committed, "{key}");
        }
    });
}

/// `as_of` stands still while a node is down, and a restarted node does not know what it has purged.
#[test]
fn watch_of_an_absent_key_is_exact_after_a_restart_while_another_node_is_down() {
    each_cluster(|cluster, one, _| {
        if cluster.node_count() == 1 {
            return;
        }
        (0..20).for_each(|key| drop(last_reply(cluster, one, &format!("SET k{key} 1|DEL k{key}"))));
        cluster.drive(3 * SECOND);
        (0..3).for_each(|node| cluster.shard(node, 0).request_compaction(None, cluster.now()));
        cluster.drive(3 * SECOND);
        cluster.crash(2);
        cluster.drive(5 * SECOND);
        cluster.crash(1);
        cluster.start(1);
        cluster.drive(10 * SECOND);
        let connections = [0, 1].map(|node| cluster.connect_redis(node));
        for key in 0..20 {
            let (one, other) = (connections[key % 2], connections[1 - key % 2]);
            let exec = format!("MULTI|INCR k{key}|EXEC");
            if key >= 10 {
                last_reply(cluster, one, &format!("WATCH k{key}"));
                last_reply(cluster, other, &format!("MULTI|SET k{key} 1|DEL k{key}|EXEC"));
                assert_eq!(last_reply(cluster, one, &exec), Reply::Null, "k{key}");
            }
            let reply = last_reply(cluster, one, &format!("WATCH k{key}|{exec}"));
            assert_eq!(reply, Reply::Array(vec![Reply::Integer(1)]), "k{key}");
        }
    });
}

#[test]
fn transaction_on_one_key_is_discarded_if_a_script_hits_a_limit() {
    // Tabs keep each script in one argument. This one takes nine tenths of the steps that it may take.
    let long =
        "EVAL for\ti=1,72\tdo\tlocal\t_=('a'):rep(1e6)\tend\treturn\tredis.call('incr',KEYS[1]) 1";
    let other_key = "EVAL return\tredis.call('get','other') 1";
    each_cluster(|cluster, one, _| {
        let cases = [
            (long, 6, "", "steps in total"),
            (other_key, 1, "", "another key"),
            (other_key, 1, "|PING", "another key"),
        ];
        for (number, (script, count, rest, reason)) in cases.into_iter().enumerate() {
            let (key, scripts) =
                (format!("k{number}"), format!("|{script} k{number}").repeat(count));
            let commands = format!("SET {key} 1|MULTI|INCR {key}{scripts}|INCR {key}{rest}|EXEC");
            let reply = last_reply(cluster, one, &commands);
            let is_discarded = |it: &str| it.starts_with("EXECABORT ") && it.contains(reason);
            assert!(matches!(&reply, Reply::Error(it) if is_discarded(it)), "{reply:?}");
            assert_eq!(last_reply(cluster, one, &format!("GET {key}")), Reply::text("1"));
        }
        // As in Redis, an error of the script itself does not undo the other commands.
        last_reply(cluster, one, "MULTI|INCR n|EVAL error('x') 1 n|INCR n|EXEC");
        assert_eq!(last_reply(cluster, one, "GET n"), Reply::text("2"));
    });
}

#[test]
fn watch_counts_each_key_once_up_to_its_limit() {
    let cluster = &mut start(1, RedisOptions::default());
    let connection = cluster.connect_redis(0);
    let mut call = |commands: &str| last_reply(cluster, connection, commands);
    let all: String = (0..4096).map(|number| format!(" k{number}")).collect();
    let is_refused =
        |reply| matches!(reply, Reply::Error(it) if it.starts_with("ERR too many watched keys"));
    assert_eq!(call(&format!("GET k0|WATCH k7|WATCH{all}{all}|WATCH k0")), Reply::text("OK"));
    assert!(is_refused(call("WATCH k0 other")));
    assert!(is_refused(call("SELECT 1|WATCH k0")));
    // A key that is watched again keeps its first version.
    assert_eq!(call("SELECT 0|SET k7 1|WATCH k7|MULTI|PING|EXEC"), Reply::Null);
    // A refused WATCH adds no key.
    assert!(is_refused(call(&format!("WATCH{all} other"))));
    assert_eq!(call("SET k7 2|MULTI|PING|EXEC"), Reply::Array(vec![Reply::text("PONG")]));
}

/// One node with `sync` makes a database linearizable, whichever node receives the first command.
#[test]
fn default_database_survives_a_power_failure_of_periodic_nodes() {
    let mut options = RedisOptions::default();
    options.others_durability = Some(Durability::Periodic { window_ms: 1_000 });
    let cluster = &mut start(3, options);
    let (synced, periodic) = (cluster.connect_redis(0), cluster.connect_redis(1));
    assert_eq!(last_reply(cluster, synced, "GET k"), Reply::Null);
    assert_eq!(last_reply(cluster, periodic, "SELECT 1|GET k"), Reply::Null);
    let mode = |name| cluster.schemas()[1].by_name(name).map(|it| it.mode);
    assert_eq!([mode("redis-0"), mode("redis-1")], [Some(Mode::Linearizable); 2]);
    cluster.crash(0);
    cluster.drive(5 * SECOND);
    for value in 1..=20 {
        let connection = cluster.connect_redis(1);
        assert_eq!(last_reply(cluster, connection, "INCR k"), Reply::Integer(value));
        (1..3).for_each(|node| cluster.crash(node));
        (1..3).for_each(|node| cluster.start(node));
        cluster.drive(5 * SECOND);
    }
}

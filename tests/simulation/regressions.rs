//! Rare bugs that random scenarios have found, each reproduced by a script.
//!
//! A seed that once showed a bug stops showing it as soon as the nodes send one message more. Each
//! test therefore causes its faults at a state that it waits for, asserts that it has reached the
//! dangerous case, and runs with several seeds.

use std::cell::Cell;
use std::ops::Range;

use annulus_engine::model::NamespaceId;
use annulus_engine::options::Durability;
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_node::FeedRule;
use annulus_tests::calls::{CallMix, PlannedCall, Target, Verb};
use annulus_tests::cluster::{ClusterOptions, FEW, LWW, REGISTERS, SIBLINGS, SimCluster};
use annulus_tests::cluster_scenario::ClusterScenario;
use annulus_tests::history::{Answer, Event, Reading};

const MS: u64 = 1_000_000;
pub(crate) const SECOND: u64 = 1_000 * MS;
const SEEDS: Range<u64> = 0..4;
/// Enough keys to fill every partition of a namespace.
pub(crate) const KEYS: u32 = 48;

/// A cluster without faults or clients. The final reads cover the keys of this namespace.
pub(crate) fn options(seed: u64, nodes: u32, namespace: NamespaceId) -> ClusterOptions {
    let mix = CallMix {
        targets: vec![Target { namespace, keys: KEYS, weights: [1; 5], ttl_one_in: 0 }],
        levels: vec![Level::Default],
        primary: Level::Default,
        flags: vec![OperationFlags::default()],
        context_one_in: 0,
        contexts_of_writes: false,
        deadline_ms: (1_000, 1_000),
    };
    ClusterOptions::plain(seed, nodes, mix)
}

/// Starts the nodes, and waits until they have met. Operators stay quiet.
pub(crate) fn start(options: &ClusterOptions) -> SimCluster {
    println!("seed {}", options.seed);
    let mut cluster = SimCluster::new(options);
    cluster.quiet();
    cluster.start_in_turn();
    cluster.drive(5 * SECOND);
    cluster
}

#[track_caller]
pub(crate) fn wait(cluster: &mut SimCluster, what: &str, done: impl Fn(&SimCluster) -> bool) {
    let until = cluster.now().after_nanos(30 * SECOND);
    assert!(cluster.drive_until(until, done), "timeout: {what}\n{}", cluster.describe_moves());
}

/// Ends the faults, and applies the checks of a random scenario.
#[track_caller]
pub(crate) fn check(cluster: &mut SimCluster, options: ClusterOptions) {
    let drawn = ClusterScenario::draw(options.seed);
    ClusterScenario { options, ..drawn }.heal(cluster).unwrap_or_else(|found| panic!("{found}"));
}

pub(crate) fn put(namespace: NamespaceId) -> PlannedCall {
    PlannedCall {
        namespace,
        key: 0,
        verb: Verb::Put,
        ttl_ms: 0,
        level: Level::Default,
        primary: Level::Default,
        flags: OperationFlags::default(),
        with_context: false,
        deadline_ms: 1_000,
    }
}

/// Gets every key through a node, with the options of `like`. Returns the results of the gets that succeed.
pub(crate) fn read_keys(cluster: &mut SimCluster, node: u32, like: PlannedCall) -> Vec<Reading> {
    let before = events(cluster, like.namespace).len();
    // The simulated mesh between shards refuses a message now and then.
    for _ in 0..2 {
        let read = &events(cluster, like.namespace)[before..];
        let is_unread = |key: &u32| !read.iter().any(|it| it.key == *key && it.reading().is_some());
        let gets =
            (0..KEYS).filter(is_unread).map(|key| PlannedCall { key, verb: Verb::Get, ..like });
        let gets = gets.collect();
        cluster.begin_calls(node, gets);
        wait(cluster, "the reads end", SimCluster::are_clients_idle);
    }
    events(cluster, like.namespace)[before..].iter().filter_map(Event::reading).cloned().collect()
}

pub(crate) fn events(cluster: &SimCluster, namespace: NamespaceId) -> &[Event] {
    let history = cluster.histories().find(|(id, _)| *id == namespace);
    &history.expect("the namespace exists").1.events
}

/// Writes these keys through a node, which must acknowledge them.
#[track_caller]
pub(crate) fn write(cluster: &mut SimCluster, node: u32, keys: Range<u32>, call: PlannedCall) {
    let before = events(cluster, call.namespace).len();
    cluster.begin_calls(node, keys.map(|key| PlannedCall { key, ..call }).collect());
    wait(cluster, "the writes end", SimCluster::are_clients_idle);
    for event in &events(cluster, call.namespace)[before..] {
        assert!(event.receipt().is_some(), "{event:?} {:?}", cluster.answers());
    }
}

/// Waits until a force-removed node has no partitions left and is no longer a member.
#[track_caller]
fn wait_for_removal(cluster: &mut SimCluster, node: u32) {
    wait(cluster, "the partitions move", |it| !it.member_numbers().contains(&node));
}

/// The proposer loses its disk after its reply, and no other node has received the schema: the
/// change is only in the register until the planner reads that.
#[test]
fn acknowledged_change_survives_loss_of_its_proposer() {
    for seed in SEEDS {
        let options = ClusterOptions { operators: 1, ..options(seed, 3, LWW) };
        let mut cluster = start(&options);
        let count = cluster.schemas()[0].iter().count();
        let with_change = |cluster: &SimCluster| -> Vec<u32> {
            let nodes = (0..).zip(cluster.schemas());
            nodes.filter(|(_, schema)| schema.iter().count() > count).map(|it| it.0).collect()
        };
        cluster.resume_clients();
        wait(&mut cluster, "the proposer stores the change", |it| !with_change(it).is_empty());
        let proposer = with_change(&cluster)[0];
        cluster.quiet();
        cluster.network().partition(&[proposer].into(), 3);
        wait(&mut cluster, "the change is acknowledged", |it| it.changes_of_namespaces().0 == 1);
        assert_eq!(with_change(&cluster), [proposer]);
        cluster.lose_disks(proposer);
        // A planner that has just started reads the register early. That read must fail.
        cluster.start(proposer);
        cluster.drive(6 * SECOND);
        assert!(with_change(&cluster).is_empty());
        check(&mut cluster, options);
        assert_eq!(with_change(&cluster), [0, 1, 2]);
    }
}

/// A write arrives in the loop iteration at whose end the revocation of its permission is stored.
/// The checker took its acceptance for a violation.
#[test]
fn permission_holds_until_its_revocation_is_stored() {
    for seed in SEEDS {
        let options = ClusterOptions { users: true, ..options(seed, 1, LWW) };
        let begin_revocation = || {
            let mut cluster = start(&options);
            cluster.resume_clients();
            wait(&mut cluster, "the user writes", |it| it.restricted_writes().0 == 1);
            cluster.quiet_restricted_user();
            cluster.change_rights(false);
            cluster
        };
        // A first run counts the steps of the simulation. The second is identical until the last one.
        let mut first = begin_revocation();
        let generation = first.schemas()[0].epoch();
        let is_revoked = |cluster: &SimCluster| cluster.schemas()[0].epoch() > generation;
        let steps = Cell::new(0);
        wait(&mut first, "the revocation is stored", |it| {
            steps.set(steps.get() + 1);
            is_revoked(it)
        });
        let mut cluster = begin_revocation();
        wait(&mut cluster, "one step is left", |_| {
            steps.set(steps.get() - 1);
            steps.get() == 1
        });
        cluster.pause(0);
        cluster.drive(10 * MS);
        cluster.write_as_restricted_user();
        cluster.drive(10 * MS);
        assert!(!is_revoked(&cluster));
        cluster.resume(0);
        wait(&mut cluster, "the last iteration runs", |it| it.turns() == first.turns());
        assert!(is_revoked(&cluster));
        wait(&mut cluster, "the write is accepted", |it| it.restricted_writes().0 == 2);
        check(&mut cluster, options);
    }
}

/// A node is paused past the deadline of a write, and then finds the promises for it. It replied
/// that nothing was done, and appended the write in the same loop iteration.
#[test]
fn finished_write_is_not_appended_later() {
    for seed in SEEDS {
        let options = options(seed, 3, REGISTERS);
        let mut cluster = start(&options);
        write(&mut cluster, 0, 0..1, put(REGISTERS));
        let receipt = events(&cluster, REGISTERS)[0].receipt().expect("it was acknowledged");
        let proposer = receipt.version.dot.origin.0 - 1;
        let acceptors = || (0..3).filter(|node| *node != proposer);
        // The promise that came with the first write expires.
        cluster.drive(SECOND);
        acceptors().for_each(|node| cluster.pause(node));
        // A write to all replicas requests promises, instead of making an offer.
        let call = PlannedCall { deadline_ms: 100, level: Level::All, ..put(REGISTERS) };
        cluster.begin_calls(proposer, vec![call]);
        cluster.drive(20 * MS);
        cluster.pause(proposer);
        acceptors().for_each(|node| cluster.resume(node));
        cluster.drive(120 * MS);
        cluster.resume(proposer);
        wait(&mut cluster, "the write ends", SimCluster::are_clients_idle);
        assert_eq!(events(&cluster, REGISTERS)[1].answer, Answer::NotStarted);
        check(&mut cluster, options);
    }
}

/// A new replica that has restarted must repair each linearizable key by consensus. The old replicas
/// that were not force-removed were no majority, so the move never ended. Three replicas get into
/// that state only by `annulus recover --force`; two get there when one is replaced.
#[test]
fn partition_moves_although_its_remaining_replicas_are_no_majority() {
    for seed in SEEDS {
        let options = ClusterOptions { replicas: 2, spares: 1, ..options(seed, 3, REGISTERS) };
        let mut cluster = start(&options);
        write(&mut cluster, 0, 0..KEYS, put(REGISTERS));
        for node in 0..2 {
            cluster.crash(node);
            cluster.start(node);
            cluster.drive(3 * SECOND);
        }
        cluster.crash(2);
        cluster.resume_clients();
        cluster.replace(2);
        wait_for_removal(&mut cluster, 2);
        assert!((0..2).any(|node| cluster.numbers(node, 0).metrics.counters.keys_mended > 0));
        check(&mut cluster, options);
    }
}

/// A node loses its disks, and its clock is set back. Its new writes have lower timestamps than its
/// earlier ones, and the other replicas never fetched them.
#[test]
fn writes_of_a_node_with_new_disks_reach_all_replicas() {
    for seed in SEEDS {
        let options = ClusterOptions { checks_clocks: false, ..options(seed, 3, LWW) };
        let mut cluster = start(&options);
        let call = PlannedCall { level: Level::ONE, ..put(LWW) };
        write(&mut cluster, 0, 0..KEYS / 2, PlannedCall { level: Level::All, ..call });
        cluster.lose_disks(0);
        // A node that is cut off does not learn that it has lost a directory, and so does not wait.
        cluster.disable_feed_rule(FeedRule::EarlierPromises);
        cluster.network().partition(&[0].into(), 3);
        cluster.set_clock(0, -20_000_000);
        cluster.start(0);
        cluster.drive(10 * SECOND);
        write(&mut cluster, 0, KEYS / 2..KEYS, call);
        let receipts = events(&cluster, LWW).iter().filter_map(Event::receipt);
        let timestamps: Vec<_> = receipts.map(|it| it.version.timestamp).collect();
        assert!(timestamps.last() < timestamps.first(), "{timestamps:?}");
        check(&mut cluster, options);
    }
}

/// Four nodes and a namespace with one replica. Node 3 is down, and each other node has coordinated
/// writes to its partitions and keeps hints for them.
fn with_hints_for_node_3(seed: u64) -> (SimCluster, ClusterOptions) {
    let options = ClusterOptions { replicas_few: 1, spares: 1, ..options(seed, 4, FEW) };
    let mut cluster = start(&options);
    cluster.crash(3);
    cluster.drive(SECOND);
    for node in 0..3 {
        let call = PlannedCall { primary: Level::None, flags: OperationFlags::SLOPPY, ..put(FEW) };
        write(&mut cluster, node, 0..KEYS, call);
    }
    assert!(hint_bytes(&cluster) > 0);
    cluster.resume_clients();
    (cluster, options)
}

fn hint_bytes(cluster: &SimCluster) -> u64 {
    (0..3).map(|node| cluster.numbers(node, 0).gauges.hint_bytes).sum()
}

/// The only replica of a partition is lost for good, and the node that takes the partition over
/// holds hints for it. They could not be delivered, so the move never began.
#[test]
fn hints_for_removed_replicas_do_not_block_a_move() {
    for seed in SEEDS {
        let (mut cluster, options) = with_hints_for_node_3(seed);
        cluster.replace(3);
        wait_for_removal(&mut cluster, 3);
        check(&mut cluster, options);
    }
}

/// A force-removed node keeps running, and alone has writes that a new replica once coordinated.
/// After a restart, the new replica waited for those writes, which it never fetches from that node.
#[test]
fn running_force_removed_node_does_not_block_a_move() {
    for seed in SEEDS {
        let (mut cluster, options) = with_hints_for_node_3(seed);
        cluster.start(3);
        cluster.drive(5 * SECOND);
        assert_eq!(hint_bytes(&cluster), 0);
        cluster.replace(3);
        wait(&mut cluster, "all nodes have begun the move", |cluster| {
            let schemas = cluster.schemas();
            let mut maps = schemas.iter().filter_map(|schema| schema.map());
            maps.all(|map| map.places.iter().any(|place| place.at != place.to))
        });
        for node in 0..3 {
            cluster.kill(node);
            cluster.start(node);
        }
        wait_for_removal(&mut cluster, 3);
        check(&mut cluster, options);
    }
}

/// Node 2 receives writes that node 1 misses, and goes down. The two others then crash in turn, each while it writes.
fn crash_two_while_one_is_down(options: &ClusterOptions) -> SimCluster {
    let mut cluster = start(options);
    cluster.network().partition(&[1].into(), 3);
    write(&mut cluster, 0, 0..KEYS, put(SIBLINGS));
    cluster.crash(2);
    let now = cluster.now();
    cluster.network().heal(now);
    for node in 0..2 {
        cluster
            .begin_calls(node, (0..KEYS).map(|key| PlannedCall { key, ..put(SIBLINGS) }).collect());
        cluster.drive(options.seed * MS / 4);
        cluster.crash(node);
        cluster.start(node);
        cluster.drive(6 * SECOND);
        assert!(cluster.shard(node, 0).lost_after().is_some(), "the gaps wait for node 2");
    }
    cluster
}

/// Both running replicas have a gap that only the third can close.
#[test]
fn siblings_are_written_after_two_crashes_while_a_node_is_down() {
    for seed in SEEDS {
        let durability = if seed % 2 == 0 {
            Durability::Sync
        } else {
            Durability::Periodic { window_ms: 1_000 }
        };
        let options = ClusterOptions { durability, ..options(seed, 3, SIBLINGS) };
        let mut cluster = crash_two_while_one_is_down(&options);
        (0..2).for_each(|node| write(&mut cluster, node, 0..KEYS, put(SIBLINGS)));
        check(&mut cluster, options);
    }
}

/// Such a node may have lost a write that only the third has. Without block entries, its next write of the key would
/// replace that one unread.
#[test]
fn siblings_wait_for_all_nodes_after_crashes_before_format_5() {
    let options = ClusterOptions { finalized: false, older_format: 4, ..options(0, 3, SIBLINGS) };
    let mut cluster = crash_two_while_one_is_down(&options);
    cluster.begin_calls(0, vec![put(SIBLINGS)]);
    wait(&mut cluster, "the write ends", SimCluster::are_clients_idle);
    assert_eq!(events(&cluster, SIBLINGS).last().map(|it| &it.answer), Some(&Answer::NotStarted));
}

/// A node that joins during an outage cannot vote. Partitions moved to it nevertheless, so their linearizable keys did
/// not survive a second failure. The join ends when the missing node returns or is removed.
#[test]
fn join_during_an_outage_takes_no_voter_from_linearizable_keys() {
    let readable_without = |cluster: &mut SimCluster, node: u32| {
        cluster.pause(node);
        cluster.drive(6 * SECOND);
        let before = events(cluster, REGISTERS).len();
        let get = |key| PlannedCall { key, verb: Verb::Get, deadline_ms: 200, ..put(REGISTERS) };
        cluster.begin_calls(0, (0..KEYS).map(get).collect());
        wait(cluster, "the reads end", SimCluster::are_clients_idle);
        cluster.resume(node);
        let read = events(cluster, REGISTERS)[before..].iter().filter(|it| it.reading().is_some());
        let keys: Vec<u32> = read.map(|it| it.key).collect();
        cluster.drive(3 * SECOND);
        keys
    };
    for (seed, is_replaced) in [(0, false), (1, true)] {
        let options =
            ClusterOptions { spares: 1, partition_bits: 5, ..options(seed, 5, REGISTERS) };
        let mut cluster = start(&options);
        write(&mut cluster, 0, 0..KEYS, put(REGISTERS));
        cluster.crash(4);
        let before = readable_without(&mut cluster, 3);
        assert!(before.len() > 10, "{before:?}");
        cluster.resume_clients();
        cluster.join_next();
        wait(&mut cluster, "the node joins", |it| it.member_numbers().len() == 6);
        cluster.drive(15 * SECOND);
        assert_eq!(readable_without(&mut cluster, 3), before);
        match is_replaced {
            true => cluster.replace(4),
            false => cluster.start(4),
        }
        wait(&mut cluster, "the moves end", |it| {
            let count = 6 - usize::from(is_replaced);
            it.map().is_some_and(|map| map.is_settled() && map.members.len() == count)
        });
        check(&mut cluster, options);
    }
}

/// A new data directory votes only when all members have replied to it. Partitions moved to such a node although
/// another joining node had failed, and their linearizable keys then depended on both remaining replicas.
#[test]
fn partitions_do_not_move_to_a_node_that_a_failed_join_keeps_from_voting() {
    for seed in SEEDS {
        let options = ClusterOptions { spares: 2, ..options(seed, 3, REGISTERS) };
        let mut cluster = start(&options);
        cluster.network().partition(&[4].into(), 5);
        cluster.resume_clients();
        (3..5).for_each(|_| cluster.join_next());
        wait(&mut cluster, "both nodes are members", |it| it.member_numbers().len() == 5);
        cluster.drive(10 * SECOND);
        assert!(cluster.incomplete_nodes().contains(&3));
        cluster.crash(0);
        cluster.drive(5 * SECOND);
        write(&mut cluster, 1, 0..KEYS, put(REGISTERS));
        check(&mut cluster, options);
    }
}

/// Two of three replicas lose their disks. Their partitions stay incomplete for the linearizable keys.
#[test]
fn lost_majority_stops_only_linearizable_namespaces() {
    let mut options = options(1, 3, REGISTERS);
    options.mix.targets.push(Target { namespace: LWW, ..options.mix.targets[0].clone() });
    let mut cluster = start(&options);
    for namespace in [LWW, REGISTERS] {
        write(&mut cluster, 0, 0..KEYS, put(namespace));
    }
    for node in [1, 2] {
        cluster.lose_disks(node);
    }
    (1..3).for_each(|node| cluster.start(node));
    cluster.drive(10 * SECOND);
    assert_eq!(cluster.incomplete_nodes(), [1, 2]);
    for (node, namespace) in (0..3).flat_map(|node| [(node, LWW), (node, REGISTERS)]) {
        let get = PlannedCall { verb: Verb::Get, flags: OperationFlags::STRICT, ..put(namespace) };
        cluster.begin_calls(node, vec![get]);
        wait(&mut cluster, "the read ends", SimCluster::are_clients_idle);
        let answer = &events(&cluster, namespace).last().unwrap().answer;
        assert_eq!(
            matches!(answer, Answer::Values(_)),
            namespace == LWW,
            "node {node}: {answer:?}"
        );
    }
    assert!(cluster.violations().is_empty(), "{:?}", cluster.violations());
}

/// Clients that overwrite one linearizable key without pause, on disks that are slow enough for the other replicas to
/// announce more writes during a catch-up.
fn with_hot_key(seed: u64) -> (SimCluster, ClusterOptions) {
    let mut options = ClusterOptions {
        spares: 1,
        clients: 2,
        pause_max: 20 * MS,
        disk_nanos_max: 30 * MS,
        ..options(seed, 3, REGISTERS)
    };
    options.mix.targets[0] =
        Target { namespace: REGISTERS, keys: 1, weights: [0, 1, 0, 0, 0], ttl_one_in: 0 };
    let mut cluster = start(&options);
    cluster.resume_clients();
    cluster.drive(SECOND);
    (cluster, options)
}

/// Waits until all members are complete, and asserts that this takes only seconds although the writes continue.
#[track_caller]
fn wait_for_completion(cluster: &mut SimCluster) {
    let (since, before) = (cluster.now(), events(cluster, REGISTERS).len());
    wait(cluster, "the node is complete", |it| it.incomplete_nodes().is_empty());
    let elapsed_ms = cluster.now().nanos_since(since) / MS;
    let writes = events(cluster, REGISTERS)[before..].iter().filter_map(Event::receipt).count();
    println!("complete after {elapsed_ms} ms and {writes} writes");
    assert!(elapsed_ms < 20_000 && writes > 10);
}

/// An incomplete replica accepts no linearizable write, so it lacked a part of the latest announcement at every check.
#[test]
fn new_disk_becomes_complete_while_a_linearizable_key_is_written() {
    for seed in SEEDS {
        let (mut cluster, options) = with_hot_key(seed);
        cluster.lose_disks(2);
        cluster.start(2);
        wait(&mut cluster, "the node starts", |it| it.is_up(2) && it.incomplete_nodes() == [2]);
        wait_for_completion(&mut cluster);
        check(&mut cluster, options);
    }
}

/// The same for a node that takes the place of a force-removed one.
#[test]
fn replacement_becomes_complete_while_a_linearizable_key_is_written() {
    for seed in SEEDS {
        let (mut cluster, options) = with_hot_key(seed);
        cluster.crash(2);
        cluster.join_next();
        wait(&mut cluster, "the node joins", |it| it.is_up(3) && it.incomplete_nodes() == [3]);
        cluster.replace(2);
        wait_for_completion(&mut cluster);
        wait_for_removal(&mut cluster, 2);
        check(&mut cluster, options);
    }
}

/// A node that cannot forward a write coordinates it as a fallback replica. It counted its own copy at the level `each`.
#[test]
fn level_each_counts_only_replicas_if_the_coordinator_is_none() {
    for seed in SEEDS {
        let options = options(seed, 4, LWW);
        let mut cluster = start(&options);
        (1..4).for_each(|node| cluster.kill(node));
        cluster.drive(200 * MS);
        // The calls arrive after the link is up, but before the first message on it.
        cluster.network().slow_down(1, 0, MS / 2);
        cluster.start(1);
        cluster.drive(15 * MS);
        for key in 0..KEYS {
            cluster.begin_calls(
                0,
                vec![PlannedCall { key, level: Level::Each, deadline_ms: 5_000, ..put(LWW) }],
            );
        }
        wait(&mut cluster, "the writes end", SimCluster::are_clients_idle);
        check(&mut cluster, options);
    }
}

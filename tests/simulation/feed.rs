//! Change feeds in simulated clusters: mirrors are exact under all faults, and each rule of the feed is needed for that.
//! The rules are in `cluster/node/src/requests/feed.rs`.

use annulus_engine::model::Instant;
use annulus_engine::options::Durability;
use annulus_engine::shard::SpaceLevel;
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_net::wire::status::Status;
use annulus_node::FeedRule;
use annulus_node::metadata::member_commands::WEIGH;
use annulus_tests::calls::{CallMix, Target};
use annulus_tests::cluster::{
    ClusterOptions, FULL_DISK_BYTES, FeedOptions, LWW, REGISTERS, SimCluster,
};
use annulus_tests::feed_scenario::FeedScenario;
use annulus_tests::scenarios::{assert_mostly_proved, feature_seeds};

const MS: u64 = 1_000_000;

#[test]
#[ignore = "slow"]
fn mirrors_are_exact_under_all_faults() {
    let run =
        |seed| FeedScenario::draw(seed).run_with_tally().unwrap_or_else(|found| panic!("{found}"));
    let (cursors, tallies): (Vec<_>, Vec<_>) = feature_seeds("feed").map(run).unzip();
    assert_mostly_proved(tallies);
    let cursors: usize = cursors.iter().sum();
    assert!(cursors > 100, "{cursors}");
}

#[test]
#[ignore = "slow"]
fn linearizable_mirrors_and_watches_are_exact_under_all_faults() {
    let run = |seed| {
        FeedScenario::draw_linearizable(seed)
            .run_with_watches()
            .unwrap_or_else(|found| panic!("{found}"))
    };
    let (cursors, woken, tallies): (Vec<_>, Vec<_>, Vec<_>) =
        feature_seeds("watches").map(run).collect();
    assert_mostly_proved(tallies);
    assert!(cursors.iter().sum::<usize>() > 100, "{cursors:?}");
    assert!(woken.iter().sum::<u64>() > 50, "{woken:?}");
}

#[test]
#[ignore = "slow"]
fn linearizable_records_are_sent_only_when_they_are_chosen() {
    let shows_unchosen_value = |seed| {
        let mut scenario = FeedScenario::draw_linearizable(seed);
        scenario.feeds.disabled_rule = Some(FeedRule::ChosenRecords);
        scenario.run().is_err_and(|found| found.contains("with the feed's values as reads"))
    };
    assert!((0..200).any(shows_unchosen_value));
}

/// A started cluster with one reader, whose clients put and delete 40 keys at W=1.
fn cluster(
    nodes: u32,
    rule: Option<FeedRule>,
    change: impl FnOnce(&mut ClusterOptions),
) -> SimCluster {
    let mut feeds = FeedOptions::default();
    feeds.disabled_rule = rule;
    cluster_with_feeds(nodes, feeds, change)
}

fn cluster_with_feeds(
    nodes: u32,
    feeds: FeedOptions,
    change: impl FnOnce(&mut ClusterOptions),
) -> SimCluster {
    let mix = CallMix {
        targets: vec![Target { namespace: LWW, keys: 40, weights: [1, 8, 4, 0, 0], ttl_one_in: 0 }],
        levels: vec![Level::ONE],
        primary: Level::Default,
        flags: vec![OperationFlags::SLOPPY],
        context_one_in: 0,
        contexts_of_writes: false,
        deadline_ms: (500, 1_000),
    };
    let mut options = ClusterOptions::plain(7, nodes, mix);
    (options.clients, options.pause_max, options.finalized) = (4, 60 * MS, true);
    change(&mut options);
    let mut cluster = SimCluster::new(&options);
    cluster.add_feeds(feeds);
    cluster.start_in_turn();
    cluster.drive(3_000 * MS);
    assert!(
        cluster.drive_until(cluster.now().after_nanos(10_000 * MS), |it| it.feed_cursors() > 0)
    );
    cluster
}

#[test]
fn reader_leaves_a_replica_whose_disk_is_full() {
    // The reader follows one of the three.
    for node in 0..3 {
        let mut cluster = cluster(3, None, |_| {});
        cluster.disk(node, 0).set_capacity(FULL_DISK_BYTES);
        cluster.drive(3_000 * MS);
        assert!(cluster.shard(node, 0).space_level() >= SpaceLevel::RefuseData);
        let cursors = cluster.feed_cursors();
        cluster.drive(2_000 * MS);
        assert!(cluster.feed_cursors() > cursors + 3, "node {node} holds the reader back");
        cluster.quiet();
        cluster.drive(2_000 * MS);
        cluster.audit_feeds();
        let mut found = cluster.violations();
        found.retain(|it| it.checker == "feed");
        assert!(found.is_empty(), "node {node}: {found:?}");
    }
}

/// Lets the reader catch up, and returns the violations of cursors and of `as_of`.
fn violations(mut cluster: SimCluster) -> Vec<String> {
    cluster.quiet();
    cluster.heal();
    cluster.drive(4_000 * MS);
    cluster.audit_feeds();
    let found =
        cluster.violations().into_iter().filter(|it| ["feed", "as_of"].contains(&it.checker));
    found.map(|it| it.to_string()).collect()
}

/// Checks that the mirror is exact with the rule, and is wrong without it.
fn assert_needed(rule: FeedRule, run: impl Fn(Option<FeedRule>) -> SimCluster) {
    let mut found = violations(run(None));
    // The test of that rule writes with a PW of 0, which `as_of` does not cover.
    found.retain(|it| rule != FeedRule::AllMembers || !it.starts_with("as_of"));
    assert!(found.is_empty(), "{found:?}");
    let found = violations(run(Some(rule)));
    assert!(found.iter().any(|it| it.contains("the mirror has")), "{found:?}");
}

/// Stops the clients, and purges all tombstones that the nodes allow.
fn purge_after(cluster: &mut SimCluster, millis: u64) {
    cluster.quiet();
    cluster.drive(millis * MS);
    cluster.flush_all();
    for node in cluster.member_numbers().into_iter().filter(|node| cluster.is_up(*node)) {
        cluster.shard(node, 0).request_compaction(None, Instant(0));
    }
    cluster.drive(1_000 * MS);
}

#[test]
fn watermark_is_taken_before_the_records() {
    assert_needed(FeedRule::WatermarkFirst, |rule| {
        let mut cluster = cluster(1, rule, |options| {
            (options.durability, options.disk_nanos_max) =
                (Durability::Periodic { window_ms: 100 }, 20 * MS);
        });
        cluster.drive(3_000 * MS);
        cluster
    });
}

#[test]
fn records_above_the_watermark_are_sent() {
    assert_needed(FeedRule::NewerRecords, |rule| cluster(3, rule, |_| {}));
}

#[test]
fn watermark_waits_for_writes_that_only_a_fallback_replica_has() {
    assert_needed(FeedRule::AllMembers, |rule| {
        let mut cluster = cluster(3, rule, |options| {
            (options.replicas, options.mix.primary) = (1, Level::None);
        });
        cluster.network().partition(&[2].into(), 3);
        cluster.drive(7_000 * MS);
        cluster
    });
}

#[test]
fn tombstones_are_kept_for_the_retention() {
    for nodes in [1, 3] {
        assert_needed(FeedRule::Retention, |rule| {
            let mut cluster = cluster(nodes, rule, |_| {});
            cluster.stop_feed_readers();
            cluster.drive(500 * MS);
            purge_after(&mut cluster, 4_000);
            cluster.audit_feeds();
            assert_eq!(cluster.feed_refusals(Status::CURSOR_TOO_OLD), 0);
            cluster
        });
    }
}

/// A cluster that has purged deletes which its stopped reader has not received.
fn after_the_retention(rule: Option<FeedRule>) -> SimCluster {
    let mut cluster = cluster(3, rule, |options| options.spares = 1);
    cluster.stop_feed_readers();
    cluster.drive(1_000 * MS);
    purge_after(&mut cluster, 13_000);
    cluster
}

/// Sends a command through the operator that a cluster with a spare node has.
fn send(cluster: &mut SimCluster, command: &'static str, arguments: &str) {
    cluster.change_members(command, arguments.to_owned());
    cluster.resume_clients();
    cluster.stop_feed_readers();
    let generation = cluster.schemas()[0].epoch();
    let until = cluster.now().after_nanos(5_000 * MS);
    assert!(cluster.drive_until(until, |it| it.schemas().iter().all(|it| it.epoch() > generation)));
    cluster.drive(200 * MS);
}

#[test]
fn cursor_older_than_the_retention_is_refused() {
    assert_needed(FeedRule::CursorAge, after_the_retention);
}

#[test]
fn raising_the_retention_does_not_revive_a_cursor() {
    let mut cluster = after_the_retention(None);
    send(&mut cluster, "ns.set", r#"{"name":"default","changes_ms":3600000}"#);
    cluster.quiet();
    cluster.audit_feeds();
    assert_eq!(cluster.feed_refusals(Status::CURSOR_TOO_OLD), 1);
    // The new cursor is valid for the new retention.
    cluster.resume_clients();
    cluster.stop_feed_readers();
    cluster.drive(1_000 * MS);
    purge_after(&mut cluster, 13_000);
    cluster.audit_feeds();
    assert_eq!(cluster.feed_refusals(Status::CURSOR_TOO_OLD), 1);
    assert_eq!(violations(cluster), Vec::<String>::new());
}

#[test]
fn cursor_from_before_the_feed_was_turned_on_again_is_refused() {
    let run = |rule| {
        let mut cluster = cluster(3, rule, |options| options.spares = 1);
        cluster.stop_feed_readers();
        send(&mut cluster, "ns.set", r#"{"name":"default","changes_ms":0}"#);
        cluster.drive(1_000 * MS);
        purge_after(&mut cluster, 5_000);
        send(&mut cluster, "ns.set", r#"{"name":"default","changes_ms":3600000}"#);
        cluster.resume_feed_readers();
        cluster.drive(1_000 * MS);
        cluster
    };
    let cluster = run(None);
    assert_eq!(cluster.feed_refusals(Status::CURSOR_TOO_OLD), 1);
    assert_eq!(violations(cluster), Vec::<String>::new());
    // The reader is the second line of defence: it rejects the replies, and never catches up.
    let found = run(Some(FeedRule::CursorIdentity)).violations();
    assert!(found.iter().any(|it| it.what.contains("another feed")), "{found:?}");
}

#[test]
fn records_are_sent_only_when_they_are_durable() {
    assert_needed(FeedRule::Durability, |rule| {
        let mut cluster = cluster(1, rule, |options| {
            options.durability = Durability::Periodic { window_ms: 1_000 }
        });
        cluster.drive(700 * MS);
        cluster.quiet();
        cluster.crash(0);
        cluster.start(0);
        cluster
    });
}

/// A node loses its disk, and returns without a network and with a clock that is behind its earlier promises.
fn after_a_lost_disk(rule: Option<FeedRule>) -> SimCluster {
    let mut cluster = cluster(3, rule, |options| {
        options.checks_clocks = false;
        options.mix.targets[0].weights = [8, 8, 0, 0, 0];
    });
    cluster.lose_disks(2);
    cluster.network().partition(&[2].into(), 3);
    cluster.set_clock(2, -6_400_000);
    cluster.start(2);
    // A node that reaches no other one serves after 5 s.
    cluster.drive(6_400 * MS);
    cluster
}

#[test]
fn node_that_lost_its_disk_stamps_above_its_earlier_promises() {
    assert_eq!(violations(after_a_lost_disk(None)), Vec::<String>::new());
    let found = violations(after_a_lost_disk(Some(FeedRule::EarlierPromises)));
    for checker in ["feed", "as_of"] {
        assert!(found.iter().any(|it| it.starts_with(checker)), "{checker}: {found:?}");
    }
}

/// A reader that keeps up with the clients even if each page has one record.
fn prompt_reader() -> FeedOptions {
    let mut feeds = FeedOptions::default();
    feeds.pause_max = MS;
    feeds
}

/// A cluster with several shards, whose nodes have all replied to each other.
fn established(nodes: u32, change: impl FnOnce(&mut ClusterOptions)) -> SimCluster {
    cluster_with_feeds(nodes, prompt_reader(), |options| {
        (options.shards_by_node, options.mix.primary) = (vec![1, 2, 3], Level::ONE);
        change(options);
    })
}

/// Stops a node cleanly, and returns how long that took, in milliseconds.
fn stop(cluster: &mut SimCluster, node: u32) -> u64 {
    let began = cluster.now();
    cluster.stop(node);
    assert!(cluster.drive_until(began.after_nanos(5_000 * MS), |it| it.is_down(node)));
    cluster.now().nanos_since(began) / MS
}

/// Whether the reader's cursor and the `as_of` of the first node pass the present within a few seconds.
fn passes_the_present(cluster: &mut SimCluster) -> bool {
    let (present, until) = (cluster.runtime().true_wall(), cluster.now().after_nanos(5_000 * MS));
    // A cursor with exceptions passes before `as_of` can.
    cluster.drive_until(until, |it| {
        it.feed_cursor().wall() > present
            && it.numbers(0, 0).standing.as_of_lag_ms.is_some_and(|lag| lag < 3_000)
    })
}

#[test]
fn cursor_passes_a_node_that_has_stopped_cleanly() {
    for (nodes, durability) in [(3, Durability::Periodic { window_ms: 400 }), (5, Durability::Sync)]
    {
        let mut cluster = established(nodes, |options| options.durability = durability);
        let millis = stop(&mut cluster, 2);
        assert!(millis < 300, "{nodes} nodes: the stop took {millis} ms");
        cluster.drive(1_000 * MS);
        assert!(passes_the_present(&mut cluster), "{nodes} nodes");
        stop(&mut cluster, 1);
        cluster.start(1);
        cluster.drive(1_000 * MS);
        assert!(passes_the_present(&mut cluster), "{nodes} nodes, after a restart of another one");
        // The reader ends with a cursor that covers all acknowledged writes.
        assert_eq!(violations(cluster), Vec::<String>::new());
    }
}

#[test]
fn cursor_passes_a_stopped_node_after_partitions_have_moved_between_the_others() {
    let mut cluster = established(5, |options| (options.spares, options.replicas) = (1, 2));
    stop(&mut cluster, 2);
    cluster.drive(1_000 * MS);
    cluster.change_members(WEIGH, r#"{"node":2,"weight":4096}"#.to_owned());
    let has_moved = |it: &SimCluster| {
        it.map().is_some_and(|map| {
            let mut placements = map.partitions().map(|partition| map.placement(partition));
            map.generation > 3 && placements.any(|it| it.at == map.last())
        })
    };
    assert!(cluster.drive_until(cluster.now().after_nanos(20_000 * MS), has_moved));
    assert!(passes_the_present(&mut cluster));
    stop(&mut cluster, 1);
    cluster.start(1);
    cluster.drive(1_000 * MS);
    assert!(passes_the_present(&mut cluster), "after a restart of a new replica");
    assert_eq!(violations(cluster), Vec::<String>::new());
}

#[test]
fn node_that_has_handed_over_stamps_above_the_cursors_that_passed_it() {
    let mut cluster = established(3, |options| options.checks_clocks = false);
    stop(&mut cluster, 2);
    assert!(passes_the_present(&mut cluster));
    // It returns without a network and with a clock that is behind, and crashes once.
    cluster.network().partition(&[2].into(), 3);
    cluster.set_clock(2, -3_000_000);
    cluster.start(2);
    cluster.drive(500 * MS);
    cluster.crash(2);
    cluster.start(2);
    // A node that reaches no other one serves after 5 s.
    cluster.drive(6_400 * MS);
    assert!(cluster.shard(2, 0).are_versions_suspended());
    assert!(passes_the_present(&mut cluster));

    // One member is enough for it to write again. The other one still has its promise, and must not rely on it.
    cluster.set_clock(2, 0);
    let now = cluster.now();
    cluster.network().heal(now);
    cluster.network().cut(0, 2);
    cluster.network().cut(2, 0);
    cluster.drive(2_000 * MS);
    assert!(!cluster.shard(2, 0).are_versions_suspended());
    assert!(!passes_the_present(&mut cluster));
    assert_eq!(violations(cluster), Vec::<String>::new());
}

#[test]
fn majority_writes_after_all_nodes_were_stopped_in_turn() {
    let mut cluster = established(3, |_| {});
    for node in 0..3 {
        let millis = stop(&mut cluster, node);
        assert!(millis < 300, "node {node} took {millis} ms");
    }
    (0..2).for_each(|node| cluster.start(node));
    cluster.drive(1_000 * MS);
    assert!(cluster.shard(0, 0).found_handover().is_some());
    assert!(!cluster.shard(0, 0).are_versions_suspended());
}

#[test]
fn cursor_outlasts_the_retention_while_it_waits_for_a_crashed_node() {
    let mut cluster = established(3, |_| {});
    cluster.stop_feed_readers();
    cluster.drive(300 * MS);
    cluster.crash(2);
    purge_after(&mut cluster, 13_000);
    cluster.resume_feed_readers();
    cluster.drive(1_000 * MS);
    cluster.start(2);
    assert!(passes_the_present(&mut cluster));
    assert_eq!(cluster.feed_refusals(Status::CURSOR_TOO_OLD), 0);
    assert_eq!(violations(cluster), Vec::<String>::new());
}

#[test]
fn cursor_with_exceptions_names_a_cut_off_node_and_receives_its_writes_later() {
    let mut feeds = prompt_reader();
    (feeds.readers, feeds.catches_up, feeds.allows_missing_nodes) = (2, true, true);
    let mut cluster = cluster_with_feeds(3, feeds, |options| options.mix.primary = Level::ONE);
    // The node acknowledges writes that no other one has.
    cluster.network().partition(&[2].into(), 3);
    let has_ended = |it: &SimCluster| it.final_feed_exceptions().iter().any(|it| it.nodes() == [3]);
    // A reader stays with its node, which may be the one that is cut off.
    assert!((0..4).any(|_| {
        cluster.resume_feed_readers();
        cluster.drive_until(cluster.now().after_nanos(5_000 * MS), has_ended)
    }));
    cluster.drive(1_000 * MS);
    // Readers continue from such cursors when the node is back.
    cluster.heal();
    cluster.drive(3_000 * MS);
    assert_eq!(violations(cluster), Vec::<String>::new());
}

#[test]
fn readers_catch_up_after_clocks_were_ahead_by_more_than_the_retention() {
    FeedScenario::draw(27_000_537).run().unwrap_or_else(|found| panic!("{found}"));
}

/// Lets the reader end with a new full copy, and returns the nodes that its cursor names.
fn missing_in_a_new_copy(cluster: &mut SimCluster) -> Vec<u32> {
    cluster.drive(2_000 * MS);
    cluster.restart_feed_copies();
    let (ended, until) =
        (cluster.final_feed_exceptions().len(), cluster.now().after_nanos(6_000 * MS));
    assert!(cluster.drive_until(until, |it| it.final_feed_exceptions().len() > ended));
    cluster.final_feed_exceptions()[ended].nodes().to_vec()
}

#[test]
fn copy_with_exceptions_works_after_the_other_nodes_have_restarted() {
    let mut feeds = prompt_reader();
    (feeds.retention_ms, feeds.catches_up, feeds.allows_missing_nodes) = (3_600_000, true, true);
    let mut cluster = cluster_with_feeds(3, feeds, |options| {
        (options.shards_by_node, options.mix.primary) = (vec![1, 2, 1], Level::ONE);
    });
    cluster.crash(2);
    for node in [0, 1, 0] {
        stop(&mut cluster, node);
        cluster.start(node);
        cluster.drive(1_000 * MS);
    }
    assert_eq!(missing_in_a_new_copy(&mut cluster), [3]);
    // The node that is down may have a write that this crash loses.
    cluster.crash(1);
    cluster.start(1);
    assert_eq!(missing_in_a_new_copy(&mut cluster), [2, 3]);
    cluster.crash(0);
    cluster.start(0);
    assert_eq!(missing_in_a_new_copy(&mut cluster), [1, 2, 3]);
    cluster.start(2);
    assert!(passes_the_present(&mut cluster));
    assert_eq!(cluster.feed_refusals(Status::CURSOR_TOO_OLD), 0);
    assert_eq!(violations(cluster), Vec::<String>::new());
}

/// Three nodes whose readers catch up with a linearizable feed again and again, and need only a majority.
fn majority_cluster(
    rule: Option<FeedRule>,
    change: impl FnOnce(&mut ClusterOptions),
) -> SimCluster {
    let mut feeds = prompt_reader();
    (feeds.is_linearizable, feeds.allows_missing_nodes, feeds.needs_majority) = (true, true, true);
    (feeds.readers, feeds.catches_up) = (4, true);
    (feeds.disabled_rule, feeds.retention_ms) = (rule, 3_600_000);
    cluster_with_feeds(3, feeds, |options| {
        (options.shards_by_node, options.mix.targets[0].namespace) = (vec![1, 2, 1], REGISTERS);
        change(options);
        (options.mix.levels, options.mix.flags) =
            (vec![Level::Default], vec![OperationFlags::default()]);
    })
}

#[test]
fn linearizable_reader_waits_for_the_writes_that_only_another_live_replica_has() {
    let run = |seed, rule| {
        let mut cluster = majority_cluster(rule, |options| {
            // With few writes, a reader ends quickly. With many keys, it finds none through an older record.
            options.mix.targets[0].keys = 1_000;
            (options.seed, options.clients, options.pause_max) = (seed, 2, 600 * MS);
        });
        // Node 0 receives the writes of node 2 only when it catches up with node 1.
        cluster.network().cut(0, 2);
        cluster.network().cut(2, 0);
        let ended = cluster.final_feed_exceptions().len();
        cluster.drive(12_000 * MS);
        assert!(cluster.final_feed_exceptions().len() > ended + 20);
        cluster
    };
    // Whether a reader ends between such a write and that catch-up depends on the seed.
    let misses_write = |seed: &u64| {
        violations(run(*seed, Some(FeedRule::MajorityWrites)))
            .iter()
            .any(|it| it.contains("the mirror has"))
    };
    let seed = (7..40).find(misses_write).expect("a reader without the rule misses a write");
    assert_eq!(violations(run(seed, None)), Vec::<String>::new());
}

#[test]
fn linearizable_copy_ends_when_a_majority_has_returned_from_an_outage() {
    let mut cluster = majority_cluster(None, |_| {});
    cluster.crash(2);
    assert_eq!(missing_in_a_new_copy(&mut cluster), [3]);
    (0..2).for_each(|node| cluster.crash(node));
    (0..2).for_each(|node| cluster.start(node));
    cluster.drive(4_000 * MS);
    assert_eq!(missing_in_a_new_copy(&mut cluster), [1, 2, 3]);
    cluster.start(2);
    assert_eq!(violations(cluster), Vec::<String>::new());
}

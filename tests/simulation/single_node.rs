//! The linearizable writes of a single node, which need no round: retries after each disturbance, and the random scenario.

use annulus_engine::model::Token;
use annulus_net::wire::fields::{OnceId, Ttl, Version};
use annulus_net::wire::operation::{Delete, Operation, Put, WriteOptions};
use annulus_net::wire::status::Status;
use annulus_node::internal::SafetyRule;
use annulus_tests::cluster::{ClusterOptions, REGISTERS, SimCluster};
use annulus_tests::cluster_scenario::ClusterScenario;
use annulus_tests::scenarios::run_feature_seeds;

use crate::planted_bugs::{Variant, assert_caught};
use crate::regressions::{SECOND, options, start, wait};

/// A write of a new client. Without a TTL, it deletes.
fn new_write(cluster: &SimCluster, key: &'static str, ttl: Option<Ttl>) -> Operation<'static> {
    let number = cluster.runtime().true_wall().0;
    let options =
        WriteOptions { once: Some(OnceId { client: number, number }), ..WriteOptions::default() };
    let (token, namespace, key) = (Token::MIN, REGISTERS, key.as_bytes());
    match ttl {
        Some(ttl) => Operation::Put(Put { token, namespace, key, value: key.into(), ttl, options }),
        None => Operation::Delete(Delete { token, namespace, key, options }),
    }
}

#[track_caller]
fn applied(cluster: &mut SimCluster, node: u32, write: Operation<'_>) -> Version {
    let reply = cluster.send_attempt(node, write);
    assert_eq!(reply.status, Status::OK, "{}", reply.body.escape_ascii());
    reply.version().expect("the write was answered")
}

#[test]
fn retry_gets_the_first_reply_after_a_restart_a_flush_and_a_join() {
    let cluster = &mut start(&ClusterOptions { spares: 1, ..options(1, 1, REGISTERS) });
    let (lasting, expiring) = (Some(Ttl::Never), Some(Ttl::Millis(100)));
    let script = [
        ("overwritten", lasting),
        ("overwritten", lasting),
        ("deleted", lasting),
        ("deleted", None),
        ("expired", expiring),
    ];
    let writes = script.map(|(key, ttl)| {
        let write = new_write(cluster, key, ttl);
        (write, applied(cluster, 0, write))
    });
    let repeat_all = |cluster: &mut SimCluster, node| {
        for (write, version) in writes {
            assert_eq!(applied(cluster, node, write), version, "{write:?}");
        }
    };
    // Each further write must keep the idempotency keys that it finds.
    let overwrite = |cluster: &mut SimCluster| {
        for key in ["overwritten", "deleted", "expired"] {
            let write = new_write(cluster, key, lasting);
            applied(cluster, 0, write);
        }
    };
    cluster.drive(SECOND);
    repeat_all(cluster, 0);

    cluster.crash(0);
    cluster.start(0);
    cluster.drive(2 * SECOND);
    repeat_all(cluster, 0);
    overwrite(cluster);
    repeat_all(cluster, 0);

    cluster.flush_all();
    cluster.drive(SECOND);
    overwrite(cluster);
    repeat_all(cluster, 0);

    cluster.resume_clients();
    cluster.join_next();
    wait(cluster, "the second node is a member", |it| it.member_numbers().len() == 2);
    while !cluster.map().is_some_and(|map| map.is_settled()) {
        repeat_all(cluster, 0);
        cluster.drive(SECOND / 10);
    }
    cluster.drive(SECOND);
    overwrite(cluster);
    (0..2).for_each(|node| repeat_all(cluster, node));
}

#[test]
#[ignore = "slow"]
fn random_writes_of_a_single_node_are_applied_once() {
    run_feature_seeds("single-registers");
}

#[test]
#[ignore = "slow"]
fn scenario_fails_if_writes_ignore_unsynced_records() {
    assert_caught(&["register"], |seed, variant| {
        let mut scenario = ClusterScenario::draw_single_registers(seed);
        scenario.options.disabled_safety_rule =
            (variant == Variant::Faulty).then_some(SafetyRule::BuildOnUnsynced);
        scenario.run()
    });
}

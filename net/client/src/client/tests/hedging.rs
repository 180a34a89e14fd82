//! Tests of the client on fake servers that offer the feature `HEDGE`. No node is ever suspected, so only hedges help.

use annulus_wire::fields::OperationFlags;
use annulus_wire::hello::{FEATURE_HEDGE, FEATURE_MAP};

use super::failover::{Cluster, until};
use super::*;

const FEATURES: u64 = FEATURE_ONCE | FEATURE_MAP | FEATURE_HEDGE;

fn start(mode: Mode, features: u64, window: u32) -> (Cluster, BlockingNamespace) {
    let cluster = Cluster::with(3, |welcome| {
        (welcome.features, welcome.limits.in_flight_max) = (features, window);
        welcome.namespaces[0].mode = mode;
    });
    let (timeout, suspect_after_min) = (Duration::from_secs(30), Duration::from_secs(3_600));
    let hedge_after_min = Duration::from_millis(100);
    let options = ClientOptions {
        timeout,
        connect_timeout: timeout,
        suspect_after_min,
        hedge_after_min,
        ..cluster.options()
    };
    let space = cluster.namespace(options);
    let pool = space.asynchronous().client().pool.clone();
    until("no shard is slow", || !pool.lock().hedger.has_slow_shards(pool.timer.clock.now()));
    (cluster, space)
}

fn has_received(cluster: &Cluster, flags: OperationFlags) -> bool {
    cluster
        .nodes
        .iter()
        .any(|node| node.store.put_flags.lock().unwrap().iter().any(|it| it.has(flags)))
}

#[test]
fn linearizable_write_leaves_a_paused_node_and_returns_to_it() {
    let (cluster, space) = start(Mode::Linearizable, FEATURES, 64);
    let paused = cluster.pause(0);
    let if_absent = WriteOptions { condition: Condition::IfAbsent, ..Default::default() };
    let error = space.put_with(b"k", b"w", &if_absent).unwrap_err();
    assert!(matches!(error, Error::ConditionFailed { .. }), "{error}");
    assert!(has_received(&cluster, OperationFlags::REPEATED.with(OperationFlags::DIRECT)));
    let before = cluster.requests()[0];
    drop(paused);
    until("it is used again", || space.get(b"k").is_ok() && cluster.requests()[0] > before + 20);
}

#[test]
fn repeatable_requests_succeed_while_their_node_is_paused() {
    let requests: [fn(&BlockingNamespace); 4] = [
        |space| _ = space.get(b"k").unwrap(),
        |space| _ = space.delete(b"k").unwrap(),
        |space| assert_eq!(space.scan(ScanOptions::default()).map(Result::unwrap).count(), 1),
        |space| {
            let put = |key| BatchOperation::Put {
                key: vec![key],
                value: vec![1],
                options: WriteOptions::default(),
            };
            assert!(space.batch(&[1, 2, 3].map(put), None).iter().all(Result::is_ok));
        },
    ];
    for (mode, request) in
        requests.into_iter().flat_map(|it| [(Mode::Lww, it), (Mode::Linearizable, it)])
    {
        let (cluster, space) = start(mode, FEATURES, 64);
        space.asynchronous().client().set_repeat_writes(true);
        let _paused = cluster.pause(0);
        request(&space);
    }
}

#[test]
fn lww_write_is_repeated_only_with_the_option() {
    for is_on in [false, true] {
        let (cluster, space) = start(Mode::Lww, FEATURES, 64);
        space.asynchronous().client().set_repeat_writes(is_on);
        cluster.nodes[0].store.hang_up.store(true, Ordering::SeqCst);
        let class = space.put(b"k", b"w").err().map(|error| error.class());
        assert_eq!(class, (!is_on).then_some(Class::MayBeApplied));
    }
}

#[test]
fn unsent_write_leaves_a_full_window() {
    let (cluster, space) = start(Mode::Siblings, FEATURES, 1);
    let _paused = cluster.pause(0);
    let brief = WriteOptions { timeout: Some(Duration::from_millis(10)), ..Default::default() };
    space.put_with(b"abandoned", b"v", &brief).unwrap_err();
    space.put(b"k", b"w").unwrap();
}

#[test]
fn open_connections_negotiate_the_feature_when_it_appears() {
    let (cluster, space) = start(Mode::Lww, FEATURES & !FEATURE_HEDGE, 64);
    let client = space.asynchronous().client().clone();
    client.set_repeat_writes(true);
    space.put(b"k", b"v").unwrap();
    assert!(!has_received(&cluster, OperationFlags::BOUNDS));
    cluster
        .nodes
        .iter()
        .for_each(|node| node.store.new_features.store(FEATURE_HEDGE, Ordering::SeqCst));
    block_on(client.refresh()).unwrap();
    until("writes have bounds", || {
        space.put(b"k", b"v").is_ok() && has_received(&cluster, OperationFlags::BOUNDS)
    });
    let _paused = cluster.pause(0);
    space.put(b"k", b"w").unwrap();
}

//! Tests of `add`, `watch` and `lock`.

use annulus_wire::OperationFlags;
use annulus_wire::hello::{FEATURE_ADD, FEATURE_COORDINATION, FEATURE_HEDGE, FEATURE_WATCH};
use annulus_wire::internal::WatchKind;
use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _};

use super::failover::until;
use super::registers::{COORDINATED, FEATURES, KEY, start};
use super::*;

const PATIENCE: Duration = Duration::from_secs(60);

fn refusal<T: std::fmt::Debug>(result: Result<T>) -> Status {
    match result {
        Err(Error::Refused { status, .. }) => status,
        other => panic!("{other:?}"),
    }
}

fn value(state: Option<Result<Read>>) -> Option<Vec<u8>> {
    state.unwrap().unwrap().values.pop().map(|it| it.value)
}

fn ttl(seconds: u64) -> LockOptions {
    LockOptions::default().with_ttl(Duration::from_secs(seconds))
}

#[test]
fn add_returns_the_sum_and_is_not_resent_after_an_unknown_outcome() {
    for features in [FEATURES, FEATURES & !FEATURE_HEDGE] {
        let (cluster, space) = start(features);
        cluster.register().uncertain = 2;
        assert_eq!(space.add(KEY, -5), Ok(-5));
        assert_eq!(space.add(KEY, 1).unwrap_err().class(), Class::MayBeApplied);
        assert_eq!(space.add(KEY, 10), Ok(6));
        assert_eq!(cluster.register().writes, 3);
        space
            .put_with(
                KEY,
                b"12345678",
                &WriteOptions { flags: OperationFlags::ADD, ..Default::default() },
            )
            .unwrap();
        assert_eq!(space.get(KEY).unwrap().unwrap(), b"12345678");
    }
}

#[test]
fn add_is_repeated_once_a_later_hello_offers_the_feature() {
    let (cluster, space) = start(FEATURES);
    for node in &cluster.nodes {
        node.store.new_features.store(FEATURE_COORDINATION, Ordering::SeqCst);
    }
    let client = space.asynchronous().client().clone();
    block_on(client.list_namespaces(client.deadline(None))).unwrap();
    until("all connections have the feature", || {
        let links: Vec<_> = client.pool.lock().slots.links().map(|it| it.1.clone()).collect();
        let now = client.pool.timer.clock.now();
        links.iter().all(|it| client.pool.negotiate_features(it, now) && it.is_coordinating())
    });
    cluster.register().uncertain = 2;
    assert_eq!([1, 2, 3].map(|delta| space.add(KEY, delta)), [Ok(1), Ok(3), Ok(6)]);
    assert_eq!(cluster.register().writes, 4);
}

#[test]
fn watch_skips_unchanged_replies_and_cancels_its_request() {
    let (cluster, space) = start(COORDINATED);
    space.put(KEY, b"v").unwrap();
    cluster.register().early_replies = 1;
    let mut watch = space.asynchronous().watch(KEY);
    assert_eq!(value(block_on(watch.next())).unwrap(), b"v");
    until("it waits", || {
        assert!(watch.next().now_or_never().is_none());
        cluster.register().watches == 1
    });
    drop(watch);
    until("it is cancelled", || cluster.register().kinds.len() == 3);
    let kinds = cluster.register().kinds.clone();
    let WatchKind::Change { waiter } = kinds[0] else { panic!("{kinds:?}") };
    assert_eq!(kinds[1..], [kinds[0], WatchKind::Cancel { waiter }]);
}

#[test]
fn watch_polls_a_node_whose_table_is_full() {
    let (cluster, space) = start(FEATURES);
    let mut watch = space.watch(KEY);
    assert_eq!(value(watch.next()), None);
    cluster.register().watch_failure = Some(Status::BUSY);
    cluster.register().set(Some(b"v"));
    let next = std::thread::spawn(move || watch.next());
    until("it has polled", || next.is_finished());
    assert_eq!(value(next.join().unwrap()).unwrap(), b"v");
}

#[test]
fn blocking_calls_wait_only_for_the_writes_of_their_own_thread() {
    let (_cluster, space) = start(FEATURES);
    let (ordered, late) = (space.asynchronous(), Some(10 * PATIENCE));
    let options = WriteOptions { timeout: late, ..WriteOptions::default() };
    let mut unanswered = Box::pin(ordered.put_with(b"never", b"v", &options));
    assert!((&mut unanswered).now_or_never().is_none());
    let delete =
        |timeout| space.delete_with(b"never", &WriteOptions { timeout, ..WriteOptions::default() });
    std::thread::scope(|scope| scope.spawn(|| delete(None)).join().unwrap()).unwrap();
    let own = delete(Some(Duration::from_millis(20))).unwrap_err();
    assert!(own.to_string().contains("waiting for earlier operations"), "{own}");
}

#[test]
fn add_is_not_sent_to_an_older_node() {
    for features in [FEATURES & !FEATURE_ADD, FEATURE_ONCE] {
        let (cluster, space) = start(features);
        assert_eq!(refusal(space.add(KEY, 1)), Status::UNSUPPORTED);
        assert_eq!(cluster.register().writes, 0);
    }
}

#[test]
fn add_watch_and_lock_require_a_linearizable_namespace() {
    let server = FakeServer::start();
    let space = server.namespace();
    assert_eq!(space.mode(), Mode::Lww);
    assert_eq!(refusal(space.add(KEY, 1)), Status::BAD_REQUEST);
    assert_eq!(refusal(space.lock(KEY, &ttl(10))), Status::BAD_REQUEST);
    assert_eq!(space.watch(KEY).map(refusal).collect::<Vec<_>>(), [Status::BAD_REQUEST]);
    assert_eq!(server.store.requests.load(Ordering::SeqCst), 0);
}

#[test]
fn watch_polls_an_older_node_and_outlasts_the_retry_budget() {
    let (cluster, space) = start(FEATURE_ONCE);
    let mut watch = space.watch(KEY);
    assert_eq!(value(watch.next()), None);
    cluster.register().failure = Some(Status::UNAVAILABLE);
    let next = std::thread::spawn(move || watch.next());
    until("the budget is empty", || cluster.requests().iter().sum::<u64>() > 14);
    cluster.register().set(Some(b"v"));
    cluster.register().failure = None;
    assert_eq!(value(next.join().unwrap()).unwrap(), b"v");
    assert_eq!(cluster.register().watches, 0);
}

#[test]
fn watch_leaves_a_paused_node() {
    let (cluster, space) = start(FEATURES);
    let mut watch = space.watch(KEY);
    assert_eq!(value(watch.next()), None);
    let next = std::thread::spawn(move || watch.next());
    until("it waits", || cluster.register().watches > 0);
    let _paused = cluster.pause(0);
    cluster.register().set(Some(b"v"));
    until("it has moved", || next.is_finished());
    assert_eq!(value(next.join().unwrap()).unwrap(), b"v");
}

#[test]
fn watch_keeps_its_request_when_a_call_is_dropped() {
    let (cluster, space) = start(FEATURES);
    let mut watch = space.asynchronous().watch(KEY);
    block_on(watch.next_state()).unwrap();
    (0..20).for_each(|_| assert!(watch.next().now_or_never().is_none()));
    space.get(KEY).unwrap();
    assert_eq!(cluster.register().watches, 1);
}

#[test]
fn lock_waiters_neither_write_nor_fill_the_window_and_end_with_the_client() {
    let (cluster, space) = start(FEATURES);
    let lock = space.lock(KEY, &ttl(600)).unwrap();
    let (namespace, options) = (space.asynchronous(), ttl(10));
    let waiters = std::thread::spawn(move || {
        block_on(join_all((0..200).map(|_| namespace.lock(KEY, &options))))
    });
    until("all wait", || cluster.register().watches >= 200);
    space.get(KEY).unwrap();
    assert_eq!(cluster.register().writes, 1);
    block_on(space.asynchronous().client().close());
    assert!(!lock.is_held());
    assert!(waiters.join().unwrap().iter().all(|it| matches!(it, Err(Error::Unreachable { .. }))));
}

#[test]
fn lock_excludes_others_until_it_is_released_or_dropped() {
    let (cluster, space) = start(FEATURES);
    assert_eq!(refusal(space.lock(KEY, &ttl(1))), Status::BAD_REQUEST);
    let first = space.lock(KEY, &ttl(600).with_owner("ada")).unwrap();
    assert_eq!(space.get(KEY).unwrap().unwrap()[32..], *b" ada");
    for wait in [Duration::ZERO, Duration::from_millis(50)] {
        let taken = space.lock(KEY, &ttl(10).with_wait(wait));
        assert!(matches!(taken, Err(Error::ConditionFailed { .. })), "{taken:?}");
    }
    assert!(!first.lost_within(Duration::from_millis(1)));
    first.release().unwrap();
    let second = block_on(space.asynchronous().lock(KEY, &ttl(600))).unwrap();
    first.release().unwrap();
    assert!(second.token() > first.token() && !first.is_held());
    assert_eq!(space.get(KEY).unwrap().unwrap().len(), 32);
    let lost = second.lost();
    drop(second);
    block_on(lost);
    until("it is released", || cluster.register().value.is_none());
}

#[test]
fn lock_adopts_its_writes_that_had_an_unknown_outcome() {
    let (cluster, space) = start(FEATURES);
    cluster.register().uncertain = 1;
    let lock = space.lock(KEY, &ttl(10)).unwrap();
    cluster.register().uncertain = 3;
    until("it has renewed again", || cluster.register().applied >= 4);
    assert!(lock.is_held());
    // As if a renewal were under way.
    cluster.register().applied += 1;
    lock.release().unwrap();
    assert_eq!(cluster.register().value, None);
}

#[test]
fn lock_that_fails_after_an_unknown_outcome_removes_its_value() {
    let (cluster, space) = start(FEATURES);
    cluster.register().uncertain = 1;
    space.lock(KEY, &ttl(600).with_wait(Duration::ZERO)).unwrap_err();
    until("it is removed", || cluster.register().value.is_none());
}

#[test]
fn lock_is_lost_before_its_key_expires_and_stays_lost() {
    let (cluster, space) = start(FEATURES);
    let lock = space.lock(KEY, &ttl(2)).unwrap();
    // No node can answer meanwhile.
    let register = cluster.register();
    assert!(lock.lost_within(Duration::from_millis(1300)));
    drop(register);
    space.get(KEY).unwrap();
    assert!(!lock.is_held());
}

#[test]
fn lock_that_was_overwritten_is_lost_and_leaves_the_key_alone() {
    let (cluster, space) = start(FEATURES & !FEATURE_WATCH);
    let lock = space.lock(KEY, &ttl(2)).unwrap();
    cluster.register().set(Some(b"other"));
    assert!(lock.lost_within(PATIENCE));
    lock.release().unwrap();
    assert_eq!(space.get(KEY).unwrap().unwrap(), b"other");
}

#[test]
fn function_of_a_blocking_update_can_update_its_key() {
    let (_cluster, space) = start(FEATURES);
    let options = WriteOptions { timeout: Some(PATIENCE), ..WriteOptions::default() };
    let value = space.update_with(KEY, &options, |old| match old {
        None => space.update(KEY, |_| Some(b"inner".to_vec())),
        Some(old) => Ok(Some([old, b" outer"].concat())),
    });
    assert_eq!(value.unwrap().unwrap(), b"inner outer");
}

#[test]
fn blocking_and_unordered_calls_do_not_wait_for_other_callers() {
    let (_cluster, space) = start(FEATURES);
    let (ordered, late) = (space.asynchronous(), Some(10 * PATIENCE));
    let options = WriteOptions { timeout: late, ..WriteOptions::default() };
    for (writer, reader) in [(&space.namespace, &ordered), (&ordered, &ordered.unordered())] {
        let mut unfinished = Box::pin(writer.put_with(KEY, b"v", &options));
        let _ = (&mut unfinished).now_or_never();
        block_on(reader.get(KEY)).unwrap();
    }
}

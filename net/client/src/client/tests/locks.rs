//! Tests of how locks use the queue and their own connections, and of what they leave behind.

use annulus_wire::internal::WatchKind;
use futures_util::FutureExt as _;

use super::failover::until;
use super::registers::{COORDINATED, FEATURES, KEY, start};
use super::*;

fn ttl(seconds: u64) -> LockOptions {
    LockOptions::default().with_ttl(Duration::from_secs(seconds))
}

#[test]
fn lock_queues_even_for_an_absent_key_unless_it_cannot_wait() {
    let (cluster, space) = start(COORDINATED);
    drop(space.lock(KEY, &ttl(600).with_wait(Duration::ZERO)).unwrap());
    assert_eq!(cluster.register().kinds, []);
    drop(space.lock(KEY, &ttl(600)).unwrap());
    assert!(matches!(cluster.register().kinds[..], [WatchKind::Queue { .. }]));
    cluster.register().watch_failure = Some(Status::BUSY);
    assert!(space.lock(KEY, &ttl(600)).unwrap().is_held());
}

#[test]
fn lock_ends_its_wait_on_time_and_cancels_an_unanswered_queue() {
    let (cluster, space) = start(COORDINATED);
    let _held = space.lock(KEY, &ttl(600).with_wait(Duration::ZERO)).unwrap();
    cluster.register().early_replies = 1;
    let taken = space.lock(KEY, &ttl(600).with_wait(Duration::from_millis(500)));
    assert!(matches!(taken, Err(Error::ConditionFailed { .. })), "{taken:?}");
    until("it is cancelled", || cluster.register().kinds.len() == 3);
    let register = cluster.register();
    let WatchKind::Queue { waiter, waited_us: first_us } = register.kinds[0] else { panic!() };
    assert!(matches!(register.kinds[1], WatchKind::Queue { waiter: same, waited_us }
        if same == waiter && waited_us > first_us));
    assert_eq!((register.kinds[2], register.writes), (WatchKind::Cancel { waiter }, 1));
}

#[test]
fn lock_that_is_dropped_at_any_step_is_not_left_taken() {
    for features in [FEATURES, COORDINATED] {
        let (cluster, space) = start(features);
        let (namespace, options) = (space.asynchronous(), ttl(600));
        let pool = &namespace.client().pool;
        for step in 0..100 {
            let mut locking = Box::pin(namespace.lock(KEY, &options));
            let _ = (&mut locking).now_or_never();
            let delay = Duration::from_micros(20 * step);
            block_on(pool.timer.wait_until(pool.timer.clock.after(delay))).unwrap();
            drop(locking);
            let _ = block_on(pool.lock_tasks.idle());
            assert_eq!(cluster.register().value, None, "step {step}");
        }
    }
}

#[test]
fn lock_does_not_wait_behind_the_other_calls_of_its_client() {
    let mut info = server_info();
    (info.welcome.features, info.welcome.limits.in_flight_max) = (FEATURES, 8);
    info.welcome.namespaces[0].mode = Mode::Linearizable;
    let server = FakeServer::with(info);
    let space = server.namespace();
    let namespace = space.asynchronous().unordered();
    let options = ReadOptions { timeout: Some(Duration::from_secs(600)), ..Default::default() };
    let mut backlog = Vec::from_iter((0..100).map(|_| namespace.read(b"never", &options).boxed()));
    backlog.iter_mut().for_each(|read| assert!(read.now_or_never().is_none()));
    let lock = space.lock(KEY, &ttl(600).with_wait(Duration::ZERO)).unwrap();
    lock.release().unwrap();
}

#[test]
fn close_loses_and_then_releases_the_locks() {
    let (cluster, space) = start(COORDINATED);
    let lock = space.lock(KEY, &ttl(600)).unwrap();
    let client = space.asynchronous().client().clone();
    let register = cluster.register();
    let mut closing = Box::pin(client.close());
    assert!((&mut closing).now_or_never().is_none() && !lock.is_held());
    drop(register);
    block_on(closing);
    assert_eq!((cluster.register().value.clone(), lock.release()), (None, Ok(())));
    assert_eq!(client.metrics().connections, 0);
}

#[test]
fn release_after_a_loss_ends_when_the_key_expires() {
    let (cluster, space) = start(FEATURES);
    let lock = space.lock(KEY, &ttl(2)).unwrap();
    let _unreachable = cluster.register();
    assert!(lock.lost_within(Duration::MAX));
    let clock = space.asynchronous().client().pool.timer.clock;
    let timeout = clock.after(cluster.options().timeout / 2);
    assert_eq!(lock.release(), Ok(()));
    assert!(clock.now() < timeout);
}

#[test]
fn connections_of_locks_take_a_new_login() {
    let mut info = server_info();
    (info.welcome.features, info.welcome.namespaces[0].mode) = (FEATURES, Mode::Linearizable);
    let server = FakeServer::with(info);
    *server.store.secrets.valid.lock().unwrap() = vec![1, 2];
    let (_, access) = parse_url(&login::url(&server, 1)).unwrap();
    let client = BlockingClient::connect_with(server.options(), access).unwrap();
    let lock = client.namespace("default").unwrap().lock(KEY, &ttl(600)).unwrap();
    client.set_login(login::url(&server, 2).parse().unwrap()).unwrap();
    *server.store.secrets.valid.lock().unwrap() = vec![2];
    for socket in server.store.sockets.lock().unwrap().iter() {
        let _ = socket.shutdown(std::net::Shutdown::Both);
    }
    lock.release().unwrap();
    assert_eq!(server.store.register.lock().unwrap().value, None);
}

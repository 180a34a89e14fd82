//! What hedges cost a sequential client of a healthy cluster, in which every replica takes equally long.

use annulus_wire::operation::Get;

use super::*;

/// A kind of call.
#[derive(Clone, Copy)]
struct Kind {
    operation: Operation<'static>,
    nanos: u64,
    reply_size: usize,
}

fn read(namespace: u32, level: Level, nanos: u64, reply_size: usize) -> Kind {
    let operation = Operation::Get(Get {
        token: Token::MIN,
        namespace: NamespaceId(namespace),
        key: b"k",
        level,
        primary: Level::Default,
        max_staleness_ms: 0,
        flags: OperationFlags::default(),
    });
    Kind { operation, nanos, reply_size }
}

impl Driver {
    /// Returns the number of hedges.
    fn run(&mut self, kind: Kind) -> usize {
        let running = &mut self.begin(Mode::Linearizable, Outgoing::Operation(kind.operation));
        let (first, end) =
            (Rc::clone(&self.links[running.nodes[0]]), self.now.after_nanos(kind.nanos));
        first.silent_since.set(Some(self.now));
        first.ended_at.set(None);
        while running.call.wake_at().is_some_and(|at| at < end) {
            self.wake(running);
        }
        self.now = end;
        first.silent_since.set(None);
        first.ended_at.set(Some(end));
        let mut reply = ok();
        reply.body.resize(reply.body.len() + kind.reply_size, 0);
        assert_eq!(self.reply(running, 0, reply), Step::Done);
        running.nodes.len() - 1
    }

    /// The hedges of 200 rare calls, each after 100 common ones.
    fn hedges_of_rare(&mut self, common: Kind, rare: Kind) -> usize {
        let mut round = || {
            (0..100).for_each(|_| assert_eq!(self.run(common), 0));
            self.run(rare)
        };
        (0..200).map(|_| round()).sum()
    }
}

#[test]
fn first_call_waits_as_long_as_the_server_or_the_handshake_suggests() {
    let distant = read(0, Level::Default, 160 * MS, 0);
    assert!(Driver::new().run(distant) > 0);
    for (hedge_delay_us, handshake_nanos) in [(200_000, 0), (0, 100 * MS)] {
        let mut driver = Driver::new();
        driver.hedger.note_connection(hedge_delay_us, handshake_nanos);
        assert_eq!(driver.run(distant), 0);
    }
}

#[test]
fn namespaces_levels_and_sizes_have_their_own_delays() {
    let common = read(0, Level::Default, MS / 4, 0);
    for rare in [read(8, Level::Default, 15 * MS, 0), read(0, Level::Global, 15 * MS, 0)] {
        assert_eq!(Driver::new().hedges_of_rare(common, rare), 0);
    }
    let write =
        |key, nanos| Kind { operation: put(key, WriteOptions::default()), nanos, reply_size: 0 };
    assert_eq!(Driver::new().hedges_of_rare(write(b"k", MS / 4), write(&[7; 60_000], 12 * MS)), 0);
}

#[test]
fn rare_large_replies_are_seldom_requested_twice() {
    let (small, large) =
        (read(0, Level::Default, MS / 4, 0), read(0, Level::Default, 5 * MS, 3_000_000));
    assert!(Driver::new().hedges_of_rare(small, large) <= 2);
}

#[test]
fn long_tail_raises_the_delay_until_it_is_gone() {
    let (fast, slow) = (read(0, Level::Default, MS / 4, 0), read(0, Level::Default, 6 * MS, 0));
    let mut driver = Driver::new();
    let hedges: usize =
        (0..10_000).map(|it| driver.run(if it % 25 == 0 { slow } else { fast })).sum();
    assert!(hedges <= 110, "{hedges}");
    (0..300).for_each(|_| _ = driver.run(fast));
    let next = driver.begin(Mode::Linearizable, Outgoing::Operation(fast.operation));
    assert_eq!(next.call.delay_nanos(), Some(2 * MS));
}

#[test]
fn refused_hedge_postpones_the_next_one_which_is_not_marked() {
    let (mut driver, get) = (Driver::with_full_budget(), read(0, Level::Default, 0, 0).operation);
    let running = &mut driver.begin(Mode::Lww, Outgoing::Operation(get));
    let next_flags = |driver: &mut Driver, running: &mut Running<'_>| {
        let (node, replicas) = (REPLICAS[2].node, &REPLICAS);
        let to = Destination {
            node,
            has_feature: true,
            has_idempotency_keys: true,
            replicas,
            is_first_impaired: false,
        };
        running.call.plan(&mut driver.hedger, to, driver.now).unwrap().frame_flags()
    };
    assert_eq!(driver.wake(running), Step::Send(1));
    assert_ne!(next_flags(&mut driver, running), 0);
    let mut body = Vec::new();
    encode_failure(&mut body, &Failure::new(Status::BUSY, "large").retry_after(150));
    assert_eq!(driver.reply(running, 1, Answer { status: Status::BUSY, body }), Step::Wait);
    while driver.wake(running) == Step::Wait {}
    assert!((170 * MS..220 * MS).contains(&driver.now.0), "{:?}", driver.now);
    assert_eq!(next_flags(&mut driver, running), 0);
}

#[test]
fn useful_hedge_makes_up_for_a_needless_one() {
    let (fast, slow) = (read(0, Level::Default, MS / 4, 0), read(0, Level::Default, 3 * MS, 0));
    let mut driver = Driver::new();
    (0..40).for_each(|_| _ = driver.run(fast));
    assert_eq!(driver.run(slow), 1);
    driver.now = driver.now.after_nanos(1_000 * MS);
    let running = &mut driver.begin(Mode::Linearizable, Outgoing::Operation(fast.operation));
    assert_eq!(running.call.delay_nanos().map(|it| it / MS), Some(4));
    assert_eq!(driver.wake(running), Step::Send(1));
    assert_eq!(driver.reply(running, 1, ok()), Step::Done);
    let next = driver.begin(Mode::Linearizable, Outgoing::Operation(fast.operation));
    assert_eq!(next.call.delay_nanos().map(|it| it / MS), Some(2));
}

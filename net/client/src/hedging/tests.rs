//! Tests of single rules, on a client with three replicas whose replies the test provides.

mod cost;
mod races;

use std::cell::Cell;
use std::rc::Rc;

use annulus_model::{NamespaceId, OriginId, Timestamp, Token};
use annulus_wire::fields::{Condition, Level, OperationFlags, Ttl, Version};
use annulus_wire::frame::Opcode;
use annulus_wire::operation::{Operation, Put, WriteOptions};
use annulus_wire::request::Outgoing;
use annulus_wire::response::{BatchResults, WriteInfo, decode_batch, encode_write};

use super::*;

const REPLICAS: [Replica; 3] = [replica(0), replica(1), replica(2)];
const WALL_US: u64 = 1_000_000;
const TICKS_PER_MS: u64 = 1_000 << 12;

#[derive(Default)]
struct FakeLink {
    silent_since: Cell<Option<Instant>>,
    ended_at: Cell<Option<Instant>>,
}

struct Driver {
    hedger: Hedger<Rc<FakeLink>>,
    links: [Rc<FakeLink>; 3],
    has_feature: [bool; 3],
    now: Instant,
}

struct Running<'a> {
    call: Call<Rc<FakeLink>>,
    request: Outgoing<'a>,
    /// For each attempt, its node and its writes.
    nodes: Vec<usize>,
    sent: Vec<Vec<WriteOptions<'static>>>,
}

impl Connection for Rc<FakeLink> {
    fn silent_since(&self) -> Option<Instant> {
        self.silent_since.get()
    }

    fn ended_at(&self, _: u32, _: Instant) -> Option<Instant> {
        self.ended_at.get()
    }
}

impl Driver {
    fn new() -> Driver {
        let mut hedger = Hedger::new((&crate::ClientOptions::default()).into(), 100);
        hedger.set_server_time(WALL_US, Instant(0));
        hedger.repeats_writes = true;
        Driver { hedger, links: Default::default(), has_feature: [true; 3], now: Instant(0) }
    }

    fn with_full_budget() -> Driver {
        let mut driver = Driver::new();
        driver.hedger.budget = BUDGET_MAX;
        driver
    }

    fn routes(&self) -> [Route; 3] {
        [0, 1, 2].map(|node| Route {
            replica: REPLICAS[node],
            is_avoided: false,
            has_feature: self.has_feature[node],
            has_room: true,
            received_at: Instant(0),
            silent_since: self.links[node].silent_since(),
        })
    }

    fn begin<'a>(&mut self, mode: Mode, request: Outgoing<'a>) -> Running<'a> {
        let call = Call::new(&request, Subject::Keys(mode), self.now.after_nanos(1_000 * MS));
        let mut running = Running { call, request, nodes: Vec::new(), sent: Vec::new() };
        self.start(&mut running);
        running
    }

    fn put(&mut self, mode: Mode, condition: Condition) -> Running<'static> {
        self.begin(
            mode,
            Outgoing::Operation(put(b"k", WriteOptions { condition, ..Default::default() })),
        )
    }

    fn start(&mut self, running: &mut Running<'_>) {
        let routes = self.routes();
        let node = running.call.choose(&mut self.hedger, &routes, self.now).unwrap();
        self.send(running, node);
    }

    fn send(&mut self, running: &mut Running<'_>, index: usize) {
        let (node, has_feature) = (REPLICAS[index].node, self.has_feature[index]);
        let to = Destination {
            node,
            has_feature,
            has_idempotency_keys: true,
            replicas: &REPLICAS,
            is_first_impaired: false,
        };
        let plan = running.call.plan(&mut self.hedger, to, self.now).unwrap();
        let options = |it: &Operation<'_>| {
            let WriteOptions { condition, once, flags, .. } = *entry::write_options(it).unwrap();
            WriteOptions { condition, once, flags, ..WriteOptions::default() }
        };
        running.sent.push(match running.call.request(&plan, &running.request, &mut Vec::new()) {
            Outgoing::Operation(Operation::Get(_)) => Vec::new(),
            Outgoing::Operation(operation) => vec![options(&operation)],
            Outgoing::Batch(operations) => operations.iter().map(options).collect(),
            _ => unreachable!(),
        });
        running.nodes.push(index);
        running.call.note_sent(plan, Rc::clone(&self.links[index]), 0, self.now);
    }

    fn step(&mut self, running: &mut Running<'_>) -> Step {
        let routes = self.routes();
        let step = running.call.step(&mut self.hedger, &routes, self.now);
        match step {
            Step::Send(node) => self.send(running, node),
            Step::Start | Step::Retry => self.start(running),
            Step::Wait | Step::Done => {}
        }
        step
    }

    fn wake(&mut self, running: &mut Running<'_>) -> Step {
        self.now = self.now.max(running.call.wake_at().unwrap_or(self.now.after_nanos(1_000 * MS)));
        self.step(running)
    }

    fn reply(&mut self, running: &mut Running<'_>, attempt: usize, reply: Answer) -> Step {
        running.call.receive(&mut self.hedger, attempt, reply, self.now);
        self.step(running)
    }
}

const fn replica(node: u32) -> Replica {
    Replica { node: OriginId(node), shard: 0 }
}

fn put(key: &'static [u8], options: WriteOptions<'static>) -> Operation<'static> {
    let (namespace, ttl) = (NamespaceId(0), Ttl::Never);
    Operation::Put(Put {
        token: Token::of(namespace, key, 1),
        namespace,
        key,
        value: key.into(),
        ttl,
        options,
    })
}

fn written(status: Status, timestamp: u64) -> Answer {
    let (mut body, version) =
        (Vec::new(), Version { timestamp: Timestamp(timestamp), ..Version::default() });
    encode_write(&mut body, &WriteInfo { version, ..WriteInfo::default() });
    Answer { status, body }
}

fn ok() -> Answer {
    written(Status::OK, 7)
}

fn failed(status: Status, detail: u64) -> Answer {
    let mut body = Vec::new();
    encode_failure(&mut body, &Failure::new(status, "scripted").detail(detail));
    Answer { status, body }
}

fn batch(answers: &[Answer]) -> Answer {
    let mut results = BatchResults::new(u32::try_from(answers.len()).unwrap());
    (0..).zip(answers).for_each(|(index, it)| results.raw(index, Opcode::Put, it.status, &it.body));
    Answer { status: Status::OK, body: results.into_body() }
}

/// The results of the entries of a batch.
fn results(answer: &Answer, count: usize) -> Vec<Answer> {
    if answer.status != Status::OK {
        return (0..count).map(|_| failed(answer.status, 0)).collect();
    }
    let mut results = Vec::new();
    let decoded = decode_batch(&answer.body, &mut |it| {
        results.push(Answer { status: it.status, body: it.body.to_vec() });
        Ok(())
    });
    assert_eq!((decoded, results.len()), (Ok(()), count));
    results
}

#[test]
fn delay_follows_its_class_and_survives_a_pause() {
    let mut driver = Driver::new();
    let mut delay_before = |mode, nanos| {
        let mut running = driver.put(mode, Condition::Always);
        driver.now = driver.now.after_nanos(nanos);
        driver.reply(&mut running, 0, ok());
        running.call.delay_nanos().unwrap()
    };
    assert_eq!(delay_before(Mode::Lww, 3 * MS), 20 * MS);
    assert_eq!(delay_before(Mode::Lww, 3 * MS), 10 * MS);
    (0..32).for_each(|_| _ = delay_before(Mode::Lww, 3 * MS));
    assert_eq!(delay_before(Mode::Lww, 900 * MS), 6 * MS);
    assert!((7 * MS..8 * MS).contains(&delay_before(Mode::Lww, MS)));
    assert_eq!(delay_before(Mode::Linearizable, MS / 10), 20 * MS);
    (0..8).for_each(|_| _ = delay_before(Mode::Linearizable, MS / 10));
    assert_eq!(delay_before(Mode::Linearizable, MS / 10), 2 * MS);
}

#[test]
fn hedges_follow_the_map_with_doubling_delays_and_one_idempotency_key() {
    let mut driver = Driver::with_full_budget();
    let running = &mut driver.put(Mode::Linearizable, Condition::Always);
    for (step, ms) in [(Step::Send(1), 20), (Step::Send(2), 60), (Step::Wait, 140)] {
        assert_eq!((driver.wake(running), driver.now), (step, Instant(ms * MS)));
    }
    let (first, flags) =
        (running.sent[0][0], OperationFlags::REPEATED.with(OperationFlags::DIRECT));
    assert_eq!(first.flags, OperationFlags::default());
    assert_eq!(running.sent[2][0], WriteOptions { flags, ..first });
    assert_eq!(driver.reply(running, 2, failed(Status::DENIED, 0)), Step::Wait);
    assert_eq!(driver.reply(running, 0, ok()), Step::Done);
}

#[test]
fn budget_limits_hedges_unless_only_one_node_is_silent() {
    let hedges = |driver: &mut Driver, silent: usize| {
        let mut calls: Vec<_> = (0..30).map(|_| driver.put(Mode::Lww, Condition::Always)).collect();
        driver.links[..silent].iter().for_each(|it| it.silent_since.set(Some(Instant(0))));
        calls.iter_mut().map(|it| driver.wake(it)).filter(|it| *it != Step::Wait).count()
    };
    assert_eq!([1, 3].map(|silent| hedges(&mut Driver::new(), silent)), [30, 1]);
    assert_eq!([1, 3].map(|silent| hedges(&mut Driver::with_full_budget(), silent)), [30, 10]);
    let mut driver = Driver::with_full_budget();
    assert_eq!(hedges(&mut driver, 0), 10);
    for _ in 0..149 {
        let running = &mut driver.put(Mode::Lww, Condition::Always);
        driver.reply(running, 0, ok());
    }
    assert_eq!(hedges(&mut driver, 0), 2);
}

#[test]
fn stuck_attempts_leave_a_stalled_shard_freely_but_a_moving_queue_with_the_reserve() {
    for (is_moving, expected) in [(false, [10, 0, 0, 26]), (true, [10, 0, 0, 10])] {
        let mut driver = Driver::with_full_budget();
        let mut calls: Vec<_> = (0..40).map(|_| driver.put(Mode::Lww, Condition::Always)).collect();
        let hedges = [20, 40, 60, 80].map(|ms| {
            driver.now = Instant(ms * MS);
            let mut other = calls.pop().unwrap();
            if is_moving {
                driver.reply(&mut other, 0, ok());
            }
            calls.extract_if(.., |it| driver.step(it) != Step::Wait).count()
        });
        assert_eq!(hedges, expected);
    }
}

#[test]
fn slow_shard_is_avoided_until_eight_durations_after_its_reply() {
    for (ended_ms, back_ms) in [(50, 450), (7_000, 9_000)] {
        let mut driver = Driver::with_full_budget();
        let running = &mut driver.put(Mode::Linearizable, Condition::Always);
        driver.wake(running);
        driver.reply(running, 1, ok());
        driver.now = Instant(ended_ms * MS);
        assert_eq!(
            driver.put(Mode::Linearizable, Condition::IfAbsent).sent[0][0].flags,
            OperationFlags::DIRECT
        );
        assert_eq!(driver.put(Mode::Lww, Condition::IfAbsent).nodes, [0]);
        driver.links[0].ended_at.set(Some(driver.now));
        for (ms, node) in [(back_ms - 1, 1), (back_ms, 0)] {
            driver.now = Instant(ms * MS);
            assert_eq!(driver.put(Mode::Siblings, Condition::Always).nodes, [node]);
        }
    }
}

#[test]
fn unsafe_or_useless_hedges_are_not_sent() {
    let plain = put(b"k", WriteOptions::default());
    let conditional =
        put(b"c", WriteOptions { condition: Condition::IfAbsent, ..Default::default() });
    let all = put(b"k", WriteOptions { level: Level::All, ..Default::default() });
    for (mode, operations, has_feature) in [
        (Mode::Siblings, &[plain][..], [true; 3]),
        (Mode::Lww, &[plain, conditional], [true; 3]),
        (Mode::Lww, &[all], [true; 3]),
        (Mode::Linearizable, &[plain, plain], [true; 3]),
        (Mode::Lww, &[plain], [false, true, true]),
        (Mode::Lww, &[plain], [true, false, false]),
    ] {
        let mut driver = Driver { has_feature, ..Driver::with_full_budget() };
        let running = &mut driver.begin(mode, Outgoing::Batch(operations));
        while driver.wake(running) != Step::Done {}
        assert_eq!(running.nodes, [0], "{mode:?} {operations:?}");
        assert!(running.call.is_uncertain());
    }
}

#[test]
fn rerouted_write_carries_the_floor_without_the_option() {
    let mut driver = Driver::new();
    driver.hedger.repeats_writes = false;
    let first = &mut driver.put(Mode::Lww, Condition::Always);
    driver.reply(first, 0, ok());
    let stuck = &mut driver.put(Mode::Lww, Condition::Always);
    for _ in 0..4 {
        assert_eq!(driver.put(Mode::Lww, Condition::Always).sent[0][0].bounds(), None);
        assert_eq!(driver.wake(stuck), Step::Wait);
    }
    let next = driver.put(Mode::Lww, Condition::Always);
    let bounds = next.sent[0][0].bounds().unwrap();
    assert_eq!((next.nodes[0], bounds.floor, bounds.cap), (1, Timestamp(7), Timestamp::MAX));
    driver.now = Instant(2_000 * MS);
    assert_eq!(driver.put(Mode::Lww, Condition::Always).sent[0][0].bounds(), None);
}

#[test]
fn passed_cap_corrects_the_estimate_and_doubles_the_margin() {
    let (mut driver, reported) = (Driver::new(), 1_250 * TICKS_PER_MS);
    let running = &mut driver.put(Mode::Lww, Condition::Always);
    assert_eq!(driver.reply(running, 0, failed(Status::PAST_CAP, reported)), Step::Start);
    let bounds = running.sent[1][0].bounds().unwrap();
    assert_eq!((bounds.floor.0, bounds.cap.0), (0, reported + 40 * TICKS_PER_MS));
    assert_eq!(driver.reply(running, 1, failed(Status::PAST_CAP, reported)), Step::Start);
    assert_eq!(running.nodes, [0, 0, 1]);
}

#[test]
fn only_the_first_move_is_immediate() {
    for status in
        [Status::UNAVAILABLE, Status::SHUTTING_DOWN, Status::CLOCK_SKEW, Status::MAY_BE_APPLIED]
    {
        let mut driver = Driver::new();
        let running = &mut driver.put(Mode::Linearizable, Condition::Always);
        assert_eq!(driver.reply(running, 0, failed(status, 0)), Step::Send(1));
        assert_eq!(driver.reply(running, 1, failed(status, 0)), Step::Retry);
    }
}

#[test]
fn writer_ids_are_reused_on_each_key_and_a_far_fence_moves_no_other_number() {
    let mut driver = Driver::new();
    let [mut first, mut second] =
        [(); 2].map(|()| driver.put(Mode::Linearizable, Condition::IfAbsent));
    let other = driver
        .begin(Mode::Linearizable, Outgoing::Operation(put(b"other", WriteOptions::default())));
    driver.reply(&mut first, 0, ok());
    assert_eq!(driver.reply(&mut second, 0, failed(Status::OLD_ID, 9 * WALL_US)), Step::Start);
    assert_eq!(second.sent[1][0].once.unwrap().number, 9 * WALL_US + 1);
    let third = driver.put(Mode::Linearizable, Condition::Always);
    let ids = [first, second, other, third].map(|it| it.sent[0][0].once.unwrap());
    assert_eq!(ids.map(|it| it.client), [100, 101, 100, 100]);
    assert!((ids[0].number + 1..2 * WALL_US).contains(&ids[3].number));
}

#[test]
fn batch_resends_only_open_entries_and_combines_their_results() {
    let (mut driver, operations) =
        (Driver::new(), [b"a", b"b", b"c"].map(|it| put(it, WriteOptions::default())));
    let running = &mut driver.begin(Mode::Linearizable, Outgoing::Batch(&operations));
    driver.reply(
        running,
        0,
        batch(&[failed(Status::UNAVAILABLE, 0), ok(), failed(Status::MAY_BE_APPLIED, 0)]),
    );
    assert_eq!(
        driver.reply(running, 1, batch(&[failed(Status::BUSY, 0), failed(Status::BUSY, 0)])),
        Step::Retry
    );
    assert_eq!(driver.reply(running, 2, batch(&[failed(Status::OLD_ID, 0)])), Step::Done);
    assert_eq!(running.sent.iter().map(Vec::len).collect::<Vec<_>>(), [3, 2, 1]);
    let statuses: Vec<Status> =
        results(&running.call.take_answer(), 3).iter().map(|it| it.status).collect();
    assert_eq!(statuses, [Status::BUSY, Status::OK, Status::MAY_BE_APPLIED]);
}

#[test]
fn node_without_peers_attracts_no_retry() {
    let mut driver = Driver::new();
    let running = &mut driver.put(Mode::Linearizable, Condition::Always);
    driver.reply(running, 0, failed(Status::UNAVAILABLE, 0));
    for attempt in 1..4 {
        driver.reply(running, attempt, failed(Status::BUSY, 0));
    }
    assert_eq!(running.nodes, [0, 1, 2, 1, 1]);
}

#[test]
fn first_move_waits_for_room_without_the_retry_budget() {
    let mut driver = Driver::new();
    let mut call = driver.put(Mode::Linearizable, Condition::Always).call;
    call.receive(&mut driver.hedger, 0, failed(Status::MAY_BE_APPLIED, 0), driver.now);
    let full = driver.routes().map(|it| Route { has_room: false, ..it });
    assert_eq!(call.step(&mut driver.hedger, &full, driver.now), Step::Start);
}

#[test]
fn cancelled_writes_keep_the_floor_near_the_clock() {
    let mut driver = Driver::new();
    for ms in (0..500).step_by(5) {
        driver.now = Instant(ms * MS);
        let mut running = driver.put(Mode::Lww, Condition::Always);
        running.call.finish(&mut driver.hedger, driver.now);
        assert!(running.sent[0][0].bounds().unwrap().cap.0 <= (1_101 + ms) * TICKS_PER_MS);
    }
}

#[test]
fn clock_skew_is_reported_also_for_entries_that_cannot_move() {
    let (mut driver, same_key) = (Driver::new(), [put(b"k", WriteOptions::default()); 2]);
    let mut running = driver.begin(Mode::Siblings, Outgoing::Batch(&same_key));
    let reply = batch(&[failed(Status::CLOCK_SKEW, 0), failed(Status::CLOCK_SKEW, 0)]);
    assert!(running.call.receive(&mut driver.hedger, 0, reply, driver.now));
    assert!(running.call.is_finished());
}

#[test]
fn false_if_absent_after_an_unknown_outcome_ends_the_call_without_the_feature() {
    let mut driver = Driver { has_feature: [false; 3], ..Driver::new() };
    let running = &mut driver.put(Mode::Linearizable, Condition::IfAbsent);
    assert_eq!(driver.reply(running, 0, failed(Status::MAY_BE_APPLIED, 0)), Step::Retry);
    assert_eq!(driver.reply(running, 1, written(Status::CONDITION_FALSE, 7)), Step::Done);
    assert_eq!(running.call.take_answer().status, Status::MAY_BE_APPLIED);
}

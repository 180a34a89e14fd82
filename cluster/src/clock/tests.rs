//! Small simulated clusters whose nodes exchange their clocks, some of which are set wrong.

use super::*;
use annulus_engine::model::WallMicros;

const MS: u64 = 1_000;
const SECOND: u64 = 1_000 * MS;
const DAY: i64 = 86_400_000_000;
/// True time at the start.
const BEGIN: u64 = 1 << 45;

/// Nodes that probe each other in turn, each with its own wall clock offset.
struct World {
    monitors: Vec<ClockMonitor>,
    /// How far each wall clock is ahead of true time.
    ahead: Vec<i64>,
    /// Whether each can be reached.
    is_up: Vec<bool>,
    now: u64,
    turn: usize,
    /// Largest distance from true time of a node that issues timestamps, since the last check.
    furthest: u64,
    seen: Vec<ClockState>,
}

impl World {
    fn new(ahead: &[i64]) -> World {
        let mut world = World {
            monitors: Vec::new(),
            ahead: ahead.to_vec(),
            is_up: vec![true; ahead.len()],
            now: 10 * SECOND,
            turn: 0,
            furthest: 0,
            seen: vec![ClockState::Unknown; ahead.len()],
        };
        world.monitors = (0..ahead.len()).map(|node| ClockMonitor::new(world.host(node))).collect();
        world
    }

    /// Steady clocks start at different times.
    fn host(&self, node: usize) -> HostClocks {
        HostClocks {
            steady_us: self.now + 7 * SECOND * node as u64,
            wall: WallMicros((BEGIN + self.now).saturating_add_signed(self.ahead[node])),
        }
    }

    fn probe(&mut self, from: usize, to: usize) {
        if from == to || !self.is_up[from] || !self.is_up[to] {
            return;
        }
        let sent = self.host(from);
        self.monitors[from].probe_sent(sent.wall.0, sent);
        self.now += MS;
        let answer = self.host(to).wall.0;
        self.now += MS;
        let host = self.host(from);
        let node = NodeId(u32::try_from(to).unwrap());
        self.monitors[from].answered(node, sent.wall.0, answer, host);
    }

    fn assess(&mut self) {
        let others = self.monitors.len() - 1;
        for node in 0..self.monitors.len() {
            let host = self.host(node);
            let judged = self.monitors[node].assess(host, others, |_| true);
            self.seen[node] = judged.state;
            if judged.is_known {
                let time = host.steady_us.saturating_add_signed(judged.offset_us);
                self.furthest = self.furthest.max(time.abs_diff(BEGIN + self.now));
            }
        }
    }

    /// Each node probes one other every half second, as in the cluster.
    fn pass(&mut self, time: u64) {
        let until = self.now + time;
        while self.now < until {
            let next = self.now + 500 * MS;
            let count = self.monitors.len();
            for node in 0..count {
                self.probe(node, (node + 1 + self.turn % (count - 1).max(1)) % count);
            }
            self.turn += 1;
            while self.now < next {
                self.assess();
                self.now += 50 * MS;
            }
        }
        self.assess();
    }
}

fn steps() -> impl Iterator<Item = i64> {
    [600_000, 3_000_000, 28_800_000_000, DAY].into_iter().flat_map(|step| [step, -step])
}

#[test]
fn clock_step_affects_no_timestamp_and_stops_only_its_node() {
    for count in [3, 4, 5, 12] {
        for step in steps() {
            let mut world = World::new(&vec![0; count]);
            world.pass(10 * SECOND);
            assert!(world.seen.iter().all(|state| *state == ClockState::Right));
            world.ahead[1] = step;
            world.pass(4 * SECOND);
            let ClockState::Off(reported) = world.seen[1] else {
                panic!("{count} nodes, {step}: {:?}", world.seen);
            };
            assert!(reported.abs_diff(step) < 100_000, "{reported}");
            assert!((0..count).all(|node| node == 1 || world.seen[node] == ClockState::Right));
            world.ahead[1] = 0;
            world.assess();
            assert_eq!(world.seen[1], ClockState::Right, "{count} nodes, {step}");
            assert!(world.furthest <= LEAD_US_MAX, "{count} nodes, {step}: {}", world.furthest);
        }
    }
}

#[test]
fn brief_clock_step_stops_no_node() {
    for step in steps() {
        let mut world = World::new(&[0; 3]);
        world.pass(5 * SECOND);
        world.ahead[0] = step;
        for _ in 0..10 {
            world.now += 20 * MS;
            world.assess();
            assert_eq!(world.seen[0], ClockState::Right);
        }
        world.ahead[0] = 0;
        world.pass(5 * SECOND);
        assert!(world.furthest < 10 * MS, "{}", world.furthest);
    }
}

#[test]
fn successively_wrong_clocks_do_not_confirm_each_other() {
    for step in steps() {
        let mut world = World::new(&[0; 3]);
        world.pass(10 * SECOND);
        world.ahead[0] = step;
        world.probe(1, 0);
        world.assess();
        (world.ahead[0], world.ahead[1]) = (0, step);
        for _ in 0..6 {
            world.assess();
            world.now += 50 * MS;
        }
        world.ahead[1] = 0;
        world.pass(4 * SECOND);
        assert!(world.furthest <= CLOCK_OFFSET_MAX_US, "{step}: {}", world.furthest);
        assert!(world.seen.iter().all(|state| *state == ClockState::Right), "{:?}", world.seen);
    }
}

#[test]
fn clock_wrong_at_startup_issues_no_timestamp() {
    for step in steps() {
        let mut world = World::new(&[0, 0, step]);
        world.assess();
        assert_eq!(world.seen, [ClockState::Unknown; 3]);
        world.pass(3 * SECOND);
        assert_eq!(world.seen[..2], [ClockState::Right; 2]);
        assert!(matches!(world.seen[2], ClockState::Off(_)), "{step}: {:?}", world.seen);
        assert!(world.furthest <= LEAD_US_MAX, "{step}: {}", world.furthest);
    }
}

#[test]
fn clock_step_shared_by_all_nodes_is_accepted() {
    // Machines without a clock battery start in the past, and are set one after the other.
    let mut world = World::new(&[-DAY; 3]);
    world.pass(5 * SECOND);
    assert_eq!(world.seen, [ClockState::Right; 3]);
    for node in 0..3 {
        world.ahead[node] = 0;
        world.pass(2 * SECOND);
    }
    world.pass(2 * SECOND);
    assert_eq!(world.seen, [ClockState::Right; 3]);
    world.furthest = 0;
    world.assess();
    assert!(world.furthest < 10 * MS);
}

#[test]
fn leap_second_stops_no_node() {
    for count in [3, 5] {
        let mut world = World::new(&vec![0; count]);
        world.pass(10 * SECOND);
        world.ahead = vec![-1_000_000; count];
        for _ in 0..10 {
            world.pass(500 * MS);
            assert!(world.seen.iter().all(|state| *state == ClockState::Right), "{:?}", world.seen);
        }
    }
}

#[test]
fn smeared_and_stepped_leap_seconds_coexist() {
    let mut world = World::new(&[0; 3]);
    let day = DAY.unsigned_abs();
    let begin = world.now;
    while world.now < begin + day {
        let passed = world.now - begin;
        world.ahead[0] = -(passed / 86_400).cast_signed();
        if passed > day / 2 {
            (world.ahead[1], world.ahead[2]) = (-1_000_000, -1_000_000);
        }
        for node in 0..3 {
            world.probe(node, (node + 1 + world.turn % 2) % 3);
        }
        world.turn += 1;
        world.assess();
        assert!(!matches!(world.seen[0], ClockState::Off(_)), "after {passed} us");
        world.now += 500 * MS;
    }
}

#[test]
fn stepped_clock_is_blamed_in_a_two_node_cluster() {
    for step in steps() {
        let mut world = World::new(&[0, 0]);
        world.pass(5 * SECOND);
        world.ahead[0] = step;
        world.pass(4 * SECOND);
        assert!(matches!(world.seen[0], ClockState::Off(_)), "{:?}", world.seen);
        assert_eq!(world.seen[1], ClockState::Right);
        world.ahead[0] = 0;
        world.assess();
        assert_eq!(world.seen, [ClockState::Right; 2]);
        assert!(world.furthest <= LEAD_US_MAX);
    }
}

#[test]
fn last_started_node_is_blamed_in_a_two_node_cluster() {
    let mut world = World::new(&[0, 0]);
    world.pass(5 * SECOND);
    world.ahead[1] = DAY;
    world.monitors[1] = ClockMonitor::new(world.host(1));
    world.pass(7 * SECOND);
    assert_eq!(world.seen[0], ClockState::Right);
    assert!(matches!(world.seen[1], ClockState::Off(_)), "{:?}", world.seen);
    assert!(world.furthest < 10 * MS, "its time is in no stamp");
}

#[test]
fn isolated_node_resumes_after_a_timeout() {
    let mut world = World::new(&[0; 3]);
    world.is_up = vec![true, false, false];
    world.pass(4 * SECOND);
    assert_eq!(world.seen[0], ClockState::Unknown);
    world.pass(2 * SECOND);
    assert_eq!(world.seen[0], ClockState::Right);
}

#[test]
fn node_isolated_since_startup_distrusts_new_steps() {
    // Regression: it took the time after the step for right, and its timestamps were ahead for good.
    for step in steps() {
        let mut world = World::new(&[0; 3]);
        world.is_up = vec![true, false, false];
        world.pass(2 * SECOND);
        world.ahead[0] = step;
        world.pass(50 * SECOND);
        assert_eq!((world.seen[0], world.furthest), (ClockState::Unknown, 0), "{step}");
        world.pass(12 * SECOND);
        assert_eq!(world.seen[0], ClockState::Right);
    }
}

#[test]
fn single_node_stays_monotonic_and_follows_a_lasting_step() {
    for step in steps() {
        let mut world = World::new(&[0]);
        world.assess();
        world.ahead[0] = step;
        world.pass(30 * SECOND);
        assert_eq!(world.seen[0], ClockState::Right);
        assert_eq!(world.furthest, 0);
        world.pass(40 * SECOND);
        assert_eq!(world.furthest, step.unsigned_abs());
    }
}

#[test]
fn clock_trusted_alone_is_wrong_if_the_first_reply_disagrees() {
    for step in steps() {
        let mut world = World::new(&[0, 0, step]);
        world.is_up = vec![true, true, false];
        world.pass(7 * SECOND);
        assert_eq!(world.seen, [ClockState::Right; 3]);
        assert!(world.monitors[0].is_confirmed() && !world.monitors[2].is_confirmed());
        world.is_up = vec![true, false, true];
        world.pass(SECOND);
        assert_eq!(world.seen[0], ClockState::Right);
        assert!(matches!(world.seen[2], ClockState::Off(_)), "{step}: {:?}", world.seen);
        let host = world.host(2);
        assert!(!world.monitors[2].assess(host, 2, |_| true).is_known);
    }
}

#[test]
fn dissent_lasts_until_a_later_reading_agrees() {
    let mut world = World::new(&[0; 3]);
    world.pass(5 * SECOND);
    let dissent_s = |world: &World| world.monitors[0].dissent_us(|_| true).map(|it| it / 1_000_000);
    // A delayed probe shows nothing.
    let host = world.host(0);
    world.monitors[0].probed(NodeId(1), host.wall.0 - 3 * SECOND, host);
    assert_eq!(dissent_s(&world), None);
    // This is also what a node sees whose clocks have stood still.
    world.ahead[1] = 12_500_000;
    let sent = world.host(1).wall.0;
    world.monitors[0].probed(NodeId(1), sent, host);
    assert_eq!(dissent_s(&world), Some(12));
    world.probe(0, 1);
    world.assess();
    assert_eq!((world.seen[0], dissent_s(&world)), (ClockState::Right, Some(12)));
    assert_eq!(world.monitors[0].dissent_us(|node| node != NodeId(1)), None);
    world.probe(0, 2);
    world.probe(0, 1);
    assert_eq!(dissent_s(&world), None);
}

#[test]
fn outvoted_clock_is_not_reported_as_right_again() {
    let mut world = World::new(&[0, 0, DAY]);
    world.probe(2, 0);
    world.probe(2, 1);
    for _ in 0..60 {
        world.assess();
        assert!(matches!(world.seen[2], ClockState::Off(_)), "{:?}", world.seen);
        world.now += 50 * MS;
    }
}

#[test]
fn agreed_time_stands_still_unless_a_timely_reply_agrees() {
    let mut world = World::new(&[0, 0, 0]);
    world.pass(10 * SECOND);
    let agreed = world.monitors[0].agreed_time().unwrap();
    assert!((BEGIN + world.now - SECOND..BEGIN + world.now).contains(&agreed.0));
    // Both clocks of the node jump ahead. Then one reply is too late to be used, and another disagrees.
    let jumped = |host: HostClocks, later: u64| HostClocks {
        steady_us: host.steady_us + 30 * SECOND + later,
        wall: WallMicros(host.wall.0 + 30 * SECOND + later),
    };
    let (host, other) = (world.host(0), world.host(1).wall.0);
    for (node, taken) in [(1, SECOND), (2, MS)] {
        let (monitor, sent) = (&mut world.monitors[0], jumped(host, 0));
        monitor.probe_sent(sent.wall.0, sent);
        monitor.answered(NodeId(node), sent.wall.0, other, jumped(host, taken));
        assert!(monitor.agreed_time() <= Some(agreed));
    }
}

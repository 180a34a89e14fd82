//! What happens to one node of three.
//!
//! Invariant: long faults outlast their detection, and a measurement includes the return of the node.

use super::{MS, Run};
use crate::cluster::DriveEvent;

const LONG_MS: u64 = 7_000;
/// Drivers return to a slow shard after at most 2 s.
const AFTER_LONG_MS: u64 = LONG_MS + 2_500;

pub(super) struct Event {
    pub(super) name: &'static str,
    pub(super) begin: fn(&mut Run),
    pub(super) end: fn(&mut Run),
    /// The time between those two, and from one beginning to the next.
    pub(super) fault_ms: u64,
    pub(super) period_ms: u64,
    pub(super) count: u64,
    /// Of each node. Each shard has its own drive.
    pub(super) shards: u32,
}

const fn event(
    name: &'static str,
    begin: fn(&mut Run),
    end: fn(&mut Run),
    fault_ms: u64,
    period_ms: u64,
) -> Event {
    Event { name, begin, end, fault_ms, period_ms, count: 1, shards: 1 }
}

pub(super) const HEALTHY: &str = "none";

pub(super) const EVENTS: &[Event] = &[
    event(HEALTHY, |_| {}, |_| {}, 0, 4_000),
    event("kill", |run| run.cluster.kill(run.victim), |_| {}, 0, 3_000),
    event("crash and return", |run| run.cluster.crash(run.victim), start, 1_000, 4_000),
    event("clean restart", |run| run.cluster.stop(run.victim), start, 1_500, 4_000),
    event("long pause", pause, resume, LONG_MS, AFTER_LONG_MS),
    Event { count: 2, ..event("short pauses", pause, resume, 300, 2_500) },
    Event { count: 30, ..event("throttling", pause, resume, 50, 100) },
    event("cut off", cut_off, reconnect, LONG_MS, AFTER_LONG_MS),
    event("cut off from peers", cut_off_from_peers, reconnect, LONG_MS, AFTER_LONG_MS),
    event("stalled disk", stall, release, LONG_MS, AFTER_LONG_MS),
    Event { shards: 2, ..event("stalled drive", stall, release, LONG_MS, AFTER_LONG_MS) },
];

fn start(run: &mut Run) {
    let until = run.cluster.now().after_nanos(15_000 * MS);
    while !run.cluster.is_down(run.victim) {
        assert!(run.cluster.now() < until, "the node does not stop");
        run.apply_load(100 * MS);
    }
    run.cluster.start(run.victim);
}

fn pause(run: &mut Run) {
    run.cluster.pause(run.victim);
}

fn resume(run: &mut Run) {
    run.cluster.resume(run.victim);
}

fn cut_off(run: &mut Run) {
    run.drivers().for_each(|driver| driver.set_cut_off(Some(run.victim)));
    cut_off_from_peers(run);
}

fn cut_off_from_peers(run: &mut Run) {
    for other in (0..run.cluster.node_count()).filter(|node| *node != run.victim) {
        run.cluster.network().cut(other, run.victim);
        run.cluster.network().cut(run.victim, other);
    }
}

fn reconnect(run: &mut Run) {
    run.drivers().for_each(|driver| driver.set_cut_off(None));
    let now = run.cluster.now();
    run.cluster.network().heal(now);
}

fn stall(run: &mut Run) {
    run.cluster.strike_drive(run.victim, run.victim_shard, DriveEvent::Freeze(LONG_MS * MS));
}

fn release(run: &mut Run) {
    run.cluster.heal_disk(run.victim, run.victim_shard);
}

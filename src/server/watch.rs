//! Supervision of the shards by the main thread: logs when a shard's loop does not run, and what a stop waits
//! for.
//!
//! Invariant: it only observes, wakes and logs; nothing that a shard does depends on it.

use std::time::{Duration, Instant};

use crate::server::health::ShardHealth;
use crate::server::node::Node;

/// Interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks at which a shard's loop had not run since it was woken, before that is logged. An idle
/// shard's loop runs ten times a second; checks are counted and not seconds, so that a pause of the whole
/// process is not attributed to a shard.
const STALLED_CHECKS: u32 = 2;
/// It is logged again after this many further checks.
const STALLED_CHECKS_REPEAT: u32 = 30;

/// Checks each shard once a second.
pub(super) struct Watch {
    next: Instant,
    /// Each shard's clock at the last check, and the number of checks since it changed.
    seen: Vec<(u64, u32)>,
}

#[expect(clippy::disallowed_methods, reason = "the main thread's own time")]
fn now() -> Instant {
    Instant::now()
}

impl Watch {
    pub(super) fn new() -> Watch {
        Watch { next: now() + CHECK_INTERVAL, seen: Vec::new() }
    }

    /// To be called often; acts once a second.
    pub(super) fn tick(&mut self, node: &Node) {
        let now = now();
        if now < self.next {
            return;
        }
        self.next = now + CHECK_INTERVAL;
        let mut stalled = false;
        for (shard, health) in node.health().iter().enumerate() {
            if self.seen.len() <= shard {
                self.seen.resize(shard + 1, (0, 0));
            }
            let (turned, checks) = &mut self.seen[shard];
            if health.turned() != *turned || !health.takes_turns() {
                (*turned, *checks) = (health.turned(), 0);
                if health.set_stall_logged(false) {
                    tracing::warn!(shard, doing = %health, "the shard is responsive again");
                }
                continue;
            }
            *checks += 1;
            stalled = true;
            if *checks == STALLED_CHECKS || *checks % STALLED_CHECKS_REPEAT == 0 {
                health.set_stall_logged(true);
                tracing::warn!(
                    shard,
                    seconds = *checks,
                    doing = %health,
                    "the shard is stalled: its thread is blocked by the system or by a task that does not yield"
                );
            }
        }
        if stalled {
            // The loop of a shard that only sleeps runs after this, and the next check notices it.
            node.wake_all();
        }
    }
}

/// Logs what a stop waits for when it takes long.
pub(super) struct StopWatch {
    begun: Instant,
    limit: Duration,
    reports_logged: usize,
    woken: Instant,
}

/// When a stop logs what it waits for, besides at its limit.
const REPORT_AFTER: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(6)];

impl StopWatch {
    pub(super) fn new(limit: Duration) -> StopWatch {
        let begun = now();
        StopWatch { begun, limit, reports_logged: 0, woken: begun }
    }

    /// To be called often. Returns whether there is time left.
    pub(super) fn tick(&mut self, node: &Node) -> bool {
        let now = now();
        let took = now.duration_since(self.begun);
        if now.duration_since(self.woken) >= CHECK_INTERVAL {
            // So that the logged state is current.
            self.woken = now;
            node.wake_all();
        }
        let due = REPORT_AFTER.iter().filter(|after| took >= **after).count();
        if due > self.reports_logged {
            self.reports_logged = due;
            log_all(node, took);
        }
        if took >= self.limit {
            log_all(node, took);
            return false;
        }
        true
    }
}

fn log_all(node: &Node, took: Duration) {
    for (shard, health) in node.health().iter().enumerate() {
        let seconds = took.as_secs_f32();
        tracing::warn!(shard, seconds, doing = %health, "shutdown is taking longer than expected");
    }
}

/// Describes the state of these shards in one line.
pub(super) fn describe(health: &[ShardHealth], shards: impl Iterator<Item = u32>) -> String {
    let line = |shard: u32| {
        let doing = health.get(shard as usize).map_or_else(String::new, ToString::to_string);
        format!("shard {shard} is {doing}")
    };
    shards.map(line).collect::<Vec<_>>().join("; ")
}

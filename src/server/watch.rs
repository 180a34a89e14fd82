//! Supervision by the main thread: detects shards whose loop does not run and disk writes that do not complete, and
//! logs what a stop waits for.
//!
//! Invariant: it never waits for a shard or touches the disk, so it continues when the disk stalls.

pub(crate) mod allocator;
pub(crate) mod disk_probe;
pub(crate) mod failed_drives;
pub(crate) mod hook;
pub(crate) mod scale;
pub(crate) mod traffic;

use std::time::{Duration, Instant};

use crate::node::health::ShardHealth;
use crate::node::{Node, State};
use crate::pinning::keeper::AffinityKeeper;
use crate::watch::traffic::TrafficMeter;

/// Interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks at which a shard's loop had not run since it was woken, before that is logged. An idle
/// shard's loop runs ten times a second; checks are counted and not seconds, so that a pause of the whole
/// process is not attributed to a shard.
const STALLED_CHECKS: u32 = 2;
/// It is logged again after this many further checks.
const STALLED_CHECKS_REPEAT: u32 = 30;
/// Consecutive checks without progress after which a shard or a disk is reported as a fault of the node.
const FAULT_CHECKS: u32 = 4;

/// Counts the consecutive checks that found the same operation unfinished.
#[derive(Clone, Copy, Default)]
struct Stall {
    operation: Option<u64>,
    checks: u32,
}

impl Stall {
    /// `operation` identifies what is in progress, if anything is. Returns the number of checks since it was first seen.
    fn check(&mut self, operation: Option<u64>) -> u32 {
        let is_same = operation.is_some() && operation == self.operation;
        *self = Stall { operation, checks: if is_same { self.checks + 1 } else { 0 } };
        self.checks
    }
}

/// Checks each shard once a second.
pub(super) struct Watch {
    next: Instant,
    /// The loop of each shard.
    loops: Vec<Stall>,
    /// The commit log of each shard.
    logs: Vec<Stall>,
    /// The probe of each drive.
    probes: Vec<Stall>,
    traffic: TrafficMeter,
    affinity: AffinityKeeper,
}

#[expect(clippy::disallowed_methods, reason = "the main thread's own time")]
fn now() -> Instant {
    Instant::now()
}

impl Watch {
    pub(super) fn new(affinity: AffinityKeeper) -> Watch {
        let (probes, traffic) = (Vec::new(), TrafficMeter::default());
        Watch {
            next: now() + CHECK_INTERVAL,
            loops: Vec::new(),
            logs: Vec::new(),
            probes,
            traffic,
            affinity,
        }
    }

    /// To be called often; acts once a second.
    pub(super) fn tick(&mut self, node: &Node) {
        let now = now();
        if now < self.next {
            return;
        }
        self.next = now + CHECK_INTERVAL;
        self.check_loops(node);
        self.check_drives(node);
        self.traffic.tick(now, node);
        node.monitor().log_change(node);
        if let Some(identity) = node.identity() {
            self.affinity.check(identity.shard_count);
        }
        match node.state() {
            State::Starting => node.service_manager.limit_start(),
            _ => node.service_manager.describe(|| service_status(node)),
        }
    }

    fn check_drives(&mut self, node: &Node) {
        self.logs.resize(node.health().len(), Stall::default());
        let drives = node.drives();
        self.probes.resize(drives.len(), Stall::default());
        for (drive, probe) in drives.iter().zip(&mut self.probes) {
            let logs = drive.shards.iter().filter_map(|shard| {
                let (log, health) =
                    self.logs.get_mut(*shard as usize).zip(node.health().get(*shard as usize))?;
                // A shard whose loop does not run cannot notice that its write has completed.
                Some(log.check(health.pending_log_write().filter(|_| !health.is_stalled())))
            });
            let seconds = logs.fold(probe.check(drive.state.pending_probe()), u32::max);
            let (is_stalled, dir) = (seconds >= FAULT_CHECKS, drive.dir().display());
            let was_stalled =
                drive.state.set_stalled_seconds(if is_stalled { seconds } else { 0 }) > 0;
            if is_stalled && (!was_stalled || seconds.is_multiple_of(STALLED_CHECKS_REPEAT)) {
                tracing::error!(seconds, %dir, "the disk is stalled: a write or sync does not complete");
            } else if was_stalled && !is_stalled {
                tracing::info!(%dir, "the disk completes writes again");
            }
        }
    }

    fn check_loops(&mut self, node: &Node) {
        self.loops.resize(node.health().len(), Stall::default());
        let mut stalled = false;
        for (shard, health) in node.health().iter().enumerate() {
            let checks = self.loops[shard].check(health.takes_turns().then(|| health.turned()));
            health.set_stalled(checks >= FAULT_CHECKS);
            if checks == 0 {
                if health.set_stall_logged(false) {
                    tracing::warn!(shard, doing = %health, "the shard is responsive again");
                }
                continue;
            }
            stalled = true;
            if checks == STALLED_CHECKS || checks.is_multiple_of(STALLED_CHECKS_REPEAT) {
                health.set_stall_logged(true);
                tracing::warn!(
                    shard,
                    seconds = checks,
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

/// The status line of a node that has started.
pub(super) fn service_status(node: &Node) -> String {
    if let Some(reason) = node.monitor().unready_reason(node) {
        return format!("not ready: {reason}");
    }
    match node.monitor().report(node) {
        Some(report) => format!("serving; the cluster is {}", report.cluster.state.name()),
        None => "serving".to_owned(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_counts_only_checks_of_the_same_unfinished_operation() {
        let mut stall = Stall::default();
        let operations = [None, None, Some(1), Some(1), Some(1), Some(2), Some(2), None];
        assert_eq!(operations.map(|it| stall.check(it)), [0, 0, 0, 1, 2, 0, 1, 0]);
    }
}

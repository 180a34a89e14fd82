//! Faults and other events in a cluster: a seeded schedule.
//!
//! Invariant: every fault that begins also ends within the schedule, or is ended by healing; clocks
//! stay within the limits of the run. Each disk has at most one kind of fault at a time.

use std::collections::BTreeSet;

use annulus_engine::model::Instant;
use annulus_engine::sim::{Fault, Op, Rng, Rule};

use crate::cluster::{Aim, Damage, DriveEvent, SimCluster};
use crate::network::NetworkConditions;

const MS: u64 = 1_000_000;

/// A fault or other event.
#[derive(Clone, Debug)]
pub enum ScenarioEvent {
    /// The node's power is cut.
    Crash(u32),
    /// The node's power is cut during the given operation of a shard's disk.
    CrashAt {
        /// The node.
        node: u32,
        /// The shard whose disk operations are counted.
        shard: u32,
        /// Number of operations from now.
        operations: u64,
    },
    /// The node's process is killed.
    Kill(u32),
    /// The node's disks are lost permanently; it comes back with empty ones.
    LoseDisks(u32),
    /// The node's disks are copied in their current state.
    CopyDisks(u32),
    /// The node is stopped, and its disks are replaced by the copy.
    RestoreDisks(u32),
    /// Every node's power is cut at the same moment.
    CrashAll,
    /// The node is stopped cleanly.
    Stop(u32),
    /// The node is started, if it is down.
    Start(u32),
    /// The node is paused.
    Pause(u32),
    /// The node is resumed.
    Resume(u32),
    /// Nodes of this side cannot reach the others, nor the others them.
    Partition(BTreeSet<u32>),
    /// The first node's messages do not reach the second.
    Cut(u32, u32),
    /// The link from the first to the second goes down and up, with this period in nanoseconds.
    Flap(u32, u32, u64),
    /// The link from the first to the second takes this many nanoseconds per byte.
    SlowWay(u32, u32, u64),
    /// The random behaviour of the network changes.
    Weather(NetworkConditions),
    /// All links are open and reliable.
    HealNetwork,
    /// The node's wall clock jumps to this many microseconds from true time.
    SetClock(u32, i64),
    /// The node is resumed, and all its clocks have stood still.
    ResumeWithClocks(u32),
    /// All clocks of the node leap ahead by this many microseconds.
    LeapClocks(u32, u64),
    /// A shard flushes its memory to tables, which may then be compacted and purged.
    Flush(u32, u32),
    /// All shards flush their memory.
    FlushAll,
    /// Clients pause for this many nanoseconds, and memory is flushed: running nodes purge what
    /// they may while others are down or unreachable.
    Lull(u64),
    /// The rule applies to a shard's disk.
    Disk(u32, u32, Rule),
    /// A table or the log of the node is damaged.
    Damage(u32, Damage, Aim),
    /// The node scans its partitions, and so finds damage.
    Discover(u32),
    /// The node reads all its data, and compares it with the other replicas.
    Scrub(u32),
    /// From now on, an operator accepts the losses that nodes report.
    AttendToLosses,
    /// The faults of a shard's disk end.
    HealDisk(u32, u32),
    /// Each disk of the node gets this size in bytes.
    SetCapacity(u32, u64),
    /// Something happens to the drive of a shard.
    Drive(u32, u32, DriveEvent),
    /// All shards purge what they may.
    CompactAll,
    /// Clients stop making calls, or continue.
    Quiet(bool),
    /// Clients make no more writes until they resume.
    ReadOnly,
    /// A new node joins the cluster.
    Join,
    /// The node leaves the cluster.
    Leave(u32),
    /// The node is force-removed; if the flag is set, it crashes first.
    Replace(u32, bool),
    /// An operator raises the format version.
    Finalize,
    /// Each partition is split in two.
    Split,
    /// Partitions move to the newest placement version.
    Rebalance,
    /// All namespaces get this many replicas in the first data centre, and in the second.
    Place(u8, u8),
    /// A backup is made and read back. No trouble, if all is well.
    BackUp,
    /// Clients pause, and all nodes but this one purge their tombstones.
    PurgeExcept(u32),
    /// The archive stores its latest writes.
    Archive,
    /// A full backup for the archive.
    BackUpWithJournals,
    /// Later there will be a restore to this many microseconds from now, the allowed clock skew.
    PlanRestore(u64),
    /// An operator gives the restricted user the right to write, or takes it.
    ChangeRights(bool),
}

/// Number and kinds of faults.
#[derive(Clone, Copy, Debug)]
pub struct Severity {
    /// Number of faults that begin.
    pub fault_count: u64,
    /// The largest offset to which clocks are set from true time, in microseconds.
    pub skew_us: u64,
    /// Whether disks may fail; otherwise they are only slow.
    pub disks_fail: bool,
    /// Whether disks may be lost permanently.
    pub disks_lost: bool,
}

/// Draws a schedule for a run of this many nanoseconds, in the order of time.
#[must_use]
pub fn draw(
    rng: &mut Rng,
    nodes: u32,
    shard_counts: &[u32],
    nanos: u64,
    severity: Severity,
) -> Vec<(u64, ScenarioEvent)> {
    let mut plan = Vec::new();
    for node in 0..nodes {
        if severity.skew_us > 0 && rng.one_in(2) {
            plan.push((0, ScenarioEvent::SetClock(node, skew(rng, severity.skew_us))));
        }
    }
    for _ in 0..rng.below(6) {
        let flush = match rng.one_in(3) {
            true => ScenarioEvent::FlushAll,
            false => {
                let node = pick(rng, nodes);
                ScenarioEvent::Flush(node, pick(rng, shard_counts[node as usize]))
            }
        };
        plan.push((rng.below(nanos), flush));
    }
    for _ in 0..severity.fault_count {
        let at = rng.below(nanos);
        let end = at + rng.between(MS, MS + (nanos - at) * 3 / 2);
        let node = pick(rng, nodes);
        let shard = pick(rng, shard_counts[node as usize]);
        let other = (node + 1 + pick(rng, nodes.max(2) - 1)) % nodes;
        let (begin, finish) = match rng.below(if nodes > 1 { 18 } else { 11 }) {
            0 | 1 => (ScenarioEvent::Crash(node), ScenarioEvent::Start(node)),
            2 => {
                let operations = rng.between(1, 400);
                (ScenarioEvent::CrashAt { node, shard, operations }, ScenarioEvent::Start(node))
            }
            3 => (ScenarioEvent::Kill(node), ScenarioEvent::Start(node)),
            4 => (ScenarioEvent::Stop(node), ScenarioEvent::Start(node)),
            5 => (ScenarioEvent::CrashAll, ScenarioEvent::Start(node)),
            6 | 7 => (ScenarioEvent::Pause(node), ScenarioEvent::Resume(node)),
            8 if severity.skew_us > 0 => {
                let (there, back) = (skew(rng, severity.skew_us), skew(rng, severity.skew_us));
                (ScenarioEvent::SetClock(node, there), ScenarioEvent::SetClock(node, back))
            }
            8..=10 => {
                let rule = disk_rule(rng, severity.disks_fail);
                (ScenarioEvent::Disk(node, shard, rule), ScenarioEvent::HealDisk(node, shard))
            }
            11 => (ScenarioEvent::Cut(node, other), ScenarioEvent::HealNetwork),
            12 => {
                let period = rng.between(50 * MS, 5_000 * MS);
                (ScenarioEvent::Flap(node, other, period), ScenarioEvent::HealNetwork)
            }
            13 => (
                ScenarioEvent::SlowWay(node, other, rng.between(1, 8_000)),
                ScenarioEvent::HealNetwork,
            ),
            14 if severity.disks_lost => {
                (ScenarioEvent::LoseDisks(node), ScenarioEvent::Start(node))
            }
            14 => (ScenarioEvent::Crash(node), ScenarioEvent::Start(node)),
            15 => (
                ScenarioEvent::Weather(NetworkConditions::draw(rng)),
                ScenarioEvent::Weather(NetworkConditions::draw(rng)),
            ),
            _ => {
                let side = (0..nodes).filter(|_| rng.one_in(2)).collect();
                (ScenarioEvent::Partition(side), ScenarioEvent::HealNetwork)
            }
        };
        plan.push((at, begin));
        plan.push((end, finish));
    }
    plan.retain(|(at, _)| *at < nanos);
    plan.sort_by_key(|(at, _)| *at);
    plan
}

fn pick(rng: &mut Rng, count: u32) -> u32 {
    u32::try_from(rng.below(u64::from(count))).expect("below a u32")
}

fn skew(rng: &mut Rng, max_us: u64) -> i64 {
    let micros = i64::try_from(rng.below(max_us + 1)).expect("a small number");
    if rng.one_in(2) { micros } else { -micros }
}

fn disk_rule(rng: &mut Rng, fails: bool) -> Rule {
    let op = [Op::Write, Op::Write, Op::Sync, Op::Read, Op::Open, Op::SyncDir][rng.index(6)];
    let fault = match rng.below(4) {
        0 if fails => Fault::Eio,
        1 if fails && op == Op::Write => Fault::NoSpace,
        _ => Fault::Delay(rng.between(MS, 3_000 * MS)),
    };
    let rule = Rule::nth(op, rng.between(1, 60), fault);
    if rng.one_in(2) { rule } else { rule.times(rng.between(2, 20)) }
}

impl ScenarioEvent {
    /// Applies the event to the cluster.
    pub fn strike(&self, cluster: &mut SimCluster) {
        match self {
            ScenarioEvent::Crash(node) => cluster.crash(*node),
            ScenarioEvent::CrashAt { node, shard, operations } => {
                let disk = cluster.disk(*node, *shard);
                disk.cut_power_at(disk.op_count() + operations);
                cluster.note_disturbance(*node);
            }
            ScenarioEvent::Kill(node) => cluster.kill(*node),
            ScenarioEvent::LoseDisks(node) => cluster.lose_disks(*node),
            ScenarioEvent::CopyDisks(node) => cluster.copy_disks(*node),
            ScenarioEvent::RestoreDisks(node) => cluster.restore_disks(*node),
            ScenarioEvent::CrashAll => {
                (0..cluster.node_count()).for_each(|node| cluster.crash(node))
            }
            ScenarioEvent::Stop(node) => cluster.stop(*node),
            ScenarioEvent::Start(node) => cluster.start(*node),
            ScenarioEvent::Pause(node) => cluster.pause(*node),
            ScenarioEvent::Resume(node) => cluster.resume(*node),
            ScenarioEvent::Partition(side) => {
                let count = cluster.node_count();
                cluster.network().partition(side, count);
            }
            ScenarioEvent::Cut(from, to) => cluster.network().cut(*from, *to),
            ScenarioEvent::Flap(from, to, period) => {
                let until = Instant(u64::MAX);
                cluster.network().flap(*from, *to, *period, until);
            }
            ScenarioEvent::SlowWay(from, to, nanos) => {
                cluster.network().slow_down(*from, *to, *nanos)
            }
            ScenarioEvent::Weather(conditions) => cluster.network().set_conditions(*conditions),
            ScenarioEvent::HealNetwork => {
                let now = cluster.now();
                cluster.network().heal(now);
            }
            ScenarioEvent::SetClock(node, micros) => cluster.set_clock(*node, *micros),
            ScenarioEvent::ResumeWithClocks(node) => cluster.resume_with_clocks(*node),
            ScenarioEvent::LeapClocks(node, micros) => {
                cluster.move_clocks(*node, micros.cast_signed())
            }
            ScenarioEvent::FlushAll => cluster.flush_all(),
            ScenarioEvent::BackUp => cluster.back_up(),
            ScenarioEvent::PurgeExcept(node) => cluster.purge_except(*node),
            ScenarioEvent::Archive => cluster.archive(),
            ScenarioEvent::BackUpWithJournals => _ = cluster.back_up_with_journals(),
            ScenarioEvent::PlanRestore(skew_us) => cluster.plan_restore(*skew_us),
            ScenarioEvent::ChangeRights(may_write) => cluster.change_rights(*may_write),
            ScenarioEvent::Lull(nanos) => {
                cluster.quiet();
                cluster.flush_all();
                cluster.drive(*nanos);
                cluster.resume_clients();
            }
            ScenarioEvent::Flush(node, shard) => cluster.flush(*node, *shard),
            ScenarioEvent::Disk(node, shard, rule) => {
                cluster.inject_disk_fault(*node, *shard, rule.clone())
            }
            ScenarioEvent::Damage(node, damage, aim) => _ = cluster.damage(*node, *damage, *aim),
            ScenarioEvent::Discover(node) => cluster.discover_damage(*node),
            ScenarioEvent::Scrub(node) => cluster.start_repair(*node, true),
            ScenarioEvent::AttendToLosses => cluster.attend_to_losses(),
            ScenarioEvent::ReadOnly => cluster.end_writes(),
            ScenarioEvent::HealDisk(node, shard) => cluster.heal_disk(*node, *shard),
            ScenarioEvent::SetCapacity(node, bytes) => (0..cluster.shard_count(*node))
                .for_each(|shard| cluster.disk(*node, shard).set_capacity(*bytes)),
            ScenarioEvent::Drive(node, shard, event) => cluster.strike_drive(*node, *shard, *event),
            ScenarioEvent::CompactAll => cluster.compact_all(),
            ScenarioEvent::Quiet(true) => cluster.quiet(),
            ScenarioEvent::Quiet(false) => cluster.resume_clients(),
            ScenarioEvent::Join => cluster.join_next(),
            ScenarioEvent::Leave(node) => cluster.leave(*node),
            ScenarioEvent::Replace(node, dies) => {
                if *dies {
                    cluster.crash(*node);
                }
                cluster.replace(*node);
            }
            ScenarioEvent::Finalize => cluster.finalize(),
            ScenarioEvent::Split => cluster.split(),
            ScenarioEvent::Rebalance => cluster.rebalance(),
            ScenarioEvent::Place(near, far) => cluster.set_replica_counts(*near, *far),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_is_deterministic_and_sorted_by_time() {
        let take = |seed| {
            let severity =
                Severity { fault_count: 20, skew_us: 200_000, disks_fail: true, disks_lost: true };
            draw(&mut Rng::new(seed), 3, &[2; 3], 5_000 * MS, severity)
        };
        assert_eq!(format!("{:?}", take(1)), format!("{:?}", take(1)));
        assert_ne!(format!("{:?}", take(1)), format!("{:?}", take(2)));
        assert!(take(1).is_sorted_by_key(|(at, _)| *at));
        assert!(take(1).len() > 20);
    }
}

//! Finds what dominates the time of the requests above the 99th percentile.
//!
//! A node knows only that it has waited for another shard or node. That time is divided like the slow work which the
//! other side has done for others, as far as there was that much of it. A wait that remains, and a wait in a socket or a
//! queue, is blamed on a stall of that node if it had one of a similar length.

use std::collections::BTreeMap;

use annulus_engine::timing::StallCause;
use serde::{Deserialize, Serialize};

use super::{LatencyBucket, LatencyProfile, SlowLog, Stall, add_profile};
use crate::metrics::Stage;

/// A request passes through at most another shard, another node and a replica.
const HOPS_MAX: u32 = 3;
/// A tail below this needs no advice, in nanoseconds.
const FAST_NANOS: u64 = 1_000_000;

/// What dominates the tail.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TailVerdict {
    /// The number of recent requests.
    pub requests: u64,
    /// Their 99th percentile, rounded up by at most a quarter.
    pub p99_us: u64,
    /// The name of a stage, or of the cause of a stall.
    pub cause: String,
    /// The node that has this cause.
    pub node: u32,
    /// Its part of the time above the percentile, from 0 to 1.
    pub share: f64,
    /// All this in a sentence.
    pub summary: String,
    /// What to try.
    pub advice: String,
}

/// The requests that a verdict is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tail {
    All,
    Reads,
}

impl Tail {
    fn profile(self, node: &SlowLog) -> &LatencyProfile {
        match self {
            Tail::All => &node.clients,
            Tail::Reads => &node.reads,
        }
    }

    fn percentile_name(self) -> &'static str {
        match self {
            Tail::All => "p99",
            Tail::Reads => "the p99 of reads",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause<'a> {
    Stage(Stage),
    /// The node's own requests have waited for replicas of which none replied.
    NoReply,
    Stall {
        cause: &'a str,
        task: &'a str,
    },
}

/// Sums the time of the tail by node and cause.
struct Blame<'a> {
    nodes: &'a [SlowLog],
    tail: Tail,
    /// Work and stalls below this are too short to explain the tail.
    relevant_nanos: u64,
    nanos: BTreeMap<(u32, Cause<'a>), f64>,
}

/// The sum of the buckets that end at or above this latency.
fn sum_from(profile: &LatencyProfile, nanos: u64) -> LatencyBucket {
    let mut sum = LatencyBucket::default();
    profile.range(nanos..).for_each(|(_, bucket)| sum.add(bucket));
    sum
}

fn nanos_of(bucket: &LatencyBucket) -> f64 {
    bucket.stages.values().map(|nanos| *nanos as f64).sum()
}

/// The end of the bucket in which the slowest ones together exceed this part of the weight.
fn top_border(
    profile: &LatencyProfile,
    from: u64,
    part: f64,
    weight: impl Fn(&LatencyBucket) -> f64,
) -> Option<u64> {
    let mut left = part * profile.range(from..).map(|(_, it)| weight(it)).sum::<f64>();
    profile.range(from..).rev().find_map(|(end, bucket)| {
        left -= weight(bucket);
        (left < 0.0).then_some(*end)
    })
}

impl TailVerdict {
    pub(super) fn of(nodes: &[SlowLog], tail: Tail) -> Option<TailVerdict> {
        let mut all = LatencyProfile::new();
        nodes.iter().for_each(|node| add_profile(&mut all, tail.profile(node)));
        let p99_nanos = top_border(&all, 0, 0.01, |it| it.count as f64)?;
        // Only the slowest hundredth counts, so the bucket of the percentile counts in part.
        let (requests, above) = (sum_from(&all, 0).count, p99_nanos.saturating_add(1));
        let missing = 0.01 * requests as f64 - sum_from(&all, above).count as f64;
        let part = (missing / all[&p99_nanos].count as f64).clamp(0.0, 1.0);
        let above_nanos = nanos_of(&sum_from(&all, above));
        let typical_nanos = match above_nanos > part * nanos_of(&all[&p99_nanos]) {
            true => top_border(&all, above, 0.5, nanos_of)?,
            false => p99_nanos,
        };
        let mut blame =
            Blame { nodes, tail, relevant_nanos: typical_nanos / 3, nanos: BTreeMap::new() };
        for node in nodes {
            blame.divide(node.node, &sum_from(tail.profile(node), above), 1.0, 0);
            if let Some(bucket) = tail.profile(node).get(&p99_nanos) {
                blame.divide(node.node, bucket, part, 0);
            }
        }
        let total_nanos: f64 = blame.nanos.values().sum();
        let (&(node, cause), &nanos) = blame.nanos.iter().max_by(|a, b| a.1.total_cmp(b.1))?;
        let drive = blame
            .drive(node, cause)
            .map(|it| format!(", mostly on its drive {}", it.escape_debug()))
            .unwrap_or_default();
        let (share, (name, what, advice)) = (nanos / total_nanos, describe(cause, node));
        let advice = match typical_nanos <= FAST_NANOS {
            true => "The tail is below 1 ms. If clients see more, check them and the network.",
            false => advice,
        };
        Some(TailVerdict {
            requests,
            p99_us: p99_nanos / 1000,
            cause: name.to_owned(),
            node,
            share,
            summary: format!(
                "{:.0}% of the time above {} is {what}{drive}.",
                100.0 * share,
                tail.percentile_name()
            ),
            advice: advice.to_owned(),
        })
    }
}

impl<'a> Blame<'a> {
    /// The drive that has caused over three quarters of the node's long waits of this kind.
    fn drive(&self, node: u32, cause: Cause<'_>) -> Option<&'a str> {
        let Cause::Stage(stage @ (Stage::Disk | Stage::LogSync | Stage::Throttle)) = cause else {
            return None;
        };
        let drives = &self.nodes.iter().find(|it| it.node == node)?.drives;
        let nanos = |it: &LatencyProfile| {
            sum_from(it, self.relevant_nanos).stages.get(&stage).map_or(0.0, |it| *it as f64)
        };
        let total: f64 = drives.values().map(nanos).sum();
        drives.iter().find(|(_, it)| nanos(it) > 0.75 * total).map(|(dir, _)| dir.as_str())
    }

    /// Blames `part` of the time that these requests of `node` have taken.
    fn divide(&mut self, node: u32, requests: &LatencyBucket, part: f64, hops: u32) {
        for (stage, nanos) in &requests.stages {
            let mut nanos = *nanos as f64 * part;
            match stage {
                Stage::Shard => self.follow(node, Stage::Shard, nanos, hops),
                Stage::Replicas => {
                    for (replica, its_nanos) in &requests.replicas {
                        self.follow(*replica, Stage::Replicas, *its_nanos as f64 * part, hops);
                        nanos -= *its_nanos as f64 * part;
                    }
                    self.add(node, Cause::NoReply, nanos);
                }
                Stage::Socket | Stage::Queue => self.add_unless_stalled(node, *stage, nanos),
                _ => self.add(node, Cause::Stage(*stage), nanos),
            }
        }
    }

    /// Blames a wait for `node` on the work that it has done for others.
    fn follow(&mut self, node: u32, stage: Stage, nanos: f64, hops: u32) {
        let log = self.nodes.iter().find(|it| it.node == node).filter(|_| hops < HOPS_MAX);
        let mut work = log.map(|it| sum_from(&it.served, self.relevant_nanos)).unwrap_or_default();
        if hops + 1 >= HOPS_MAX || hops > 0 && stage == Stage::Replicas {
            // A replica waits for no further node.
            work.stages.remove(&Stage::Replicas);
        }
        if self.tail == Tail::Reads {
            // The node has spent this time on writes.
            work.stages.retain(|stage, _| !matches!(stage, Stage::LogSync | Stage::Throttle));
        }
        let explained_nanos = nanos.min(nanos_of(&work));
        if explained_nanos > 0.0 {
            self.divide(node, &work, explained_nanos / nanos_of(&work), hops + 1);
        }
        self.add_unless_stalled(node, stage, nanos - explained_nanos);
    }

    fn add_unless_stalled(&mut self, node: u32, stage: Stage, nanos: f64) {
        let stalls = self.nodes.iter().filter(|it| it.node == node).flat_map(|it| &it.stalls);
        let is_relevant = |it: &&Stall| it.duration_us >= self.relevant_nanos / 1000;
        let stalls: Vec<&'a Stall> = stalls.filter(is_relevant).collect();
        let stalled_us: f64 = stalls.iter().map(|it| it.duration_us as f64).sum();
        if stalled_us == 0.0 {
            return self.add(node, Cause::Stage(stage), nanos);
        }
        for stall in stalls {
            let task = if stall.cause == StallCause::Task.name() { &stall.task } else { "" };
            let cause = Cause::Stall { cause: &stall.cause, task };
            self.add(node, cause, nanos * stall.duration_us as f64 / stalled_us);
        }
    }

    fn add(&mut self, node: u32, cause: Cause<'a>, nanos: f64) {
        if nanos > 0.0 {
            *self.nanos.entry((node, cause)).or_default() += nanos;
        }
    }
}

/// The name of a cause, its description, and what to try.
fn describe(cause: Cause<'_>, node: u32) -> (&str, String, &'static str) {
    let (name, (what, advice)) = match cause {
        Cause::Stage(stage) => (stage.name(), describe_stage(stage)),
        Cause::NoReply => (
            Stage::Replicas.name(),
            (
                "waiting for replicas that did not reply to",
                "Look for slow or unreachable nodes in `annulus status`.",
            ),
        ),
        Cause::Stall { cause, task } => {
            let known = StallCause::ALL.into_iter().find(|it| it.name() == cause);
            let (what, advice) = describe_stall(known.unwrap_or(StallCause::Paused));
            if known == Some(StallCause::Task) {
                return (cause, format!("{what} `{task}` on node {node}"), advice);
            }
            (cause, (what, advice))
        }
    };
    (name, format!("{what} node {node}"), advice)
}

fn describe_stage(stage: Stage) -> (&'static str, &'static str) {
    const BUSY: &str = "Check the load with `annulus top`, and look for a hot key with `annulus hot`. Send fewer \
                        requests at once, or add shards or nodes.";
    match stage {
        Stage::Socket => ("waiting in the sockets of", BUSY),
        Stage::Queue => ("queueing behind other requests on", BUSY),
        Stage::Shard => (
            "waiting for another shard of",
            "Look for a hot key with `annulus hot`. Annulus's own drivers send each request to the right shard.",
        ),
        Stage::Disk => (
            "disk reads on",
            "Raise `memory` so that the cache holds more, limit `background-rate`, or use a faster disk.",
        ),
        Stage::LogSync => (
            "log syncs on",
            "Check that node's disk. Limit `background-rate`, or use a faster disk or `periodic` durability.",
        ),
        Stage::Replicas => (
            "waiting for replies from",
            "Check the network to that node, and its state in `annulus status`.",
        ),
        Stage::Throttle => (
            "write throttling on",
            "Compaction is behind, or the disk is nearly full. Reduce writes, raise `background-rate` if you have \
             set it, or free disk space.",
        ),
        Stage::Send => (
            "sending replies to the clients of",
            "A client reads its replies slowly, or its network is saturated. Check the clients, and the size of values.",
        ),
    }
}

fn describe_stall(cause: StallCause) -> (&'static str, &'static str) {
    match cause {
        StallCause::Task => (
            "stalls by the task",
            "Shorten scripts, batches and large values. If the task is background work, report it as a bug.",
        ),
        StallCause::PageFaults => {
            ("page faults on", "Turn off swap, and check that the host has room for `memory`.")
        }
        StallCause::CoreWait => (
            "waiting for a core on",
            "Move other programs off the shards' cores, or run fewer shards.",
        ),
        StallCause::CgroupThrottling => (
            "the cgroup's CPU throttling on",
            "Raise or remove the CPU limit of the container or service, or run fewer shards.",
        ),
        StallCause::Paused => (
            "pauses of the process of",
            "Look for a stop signal, a debugger, a frozen container or a suspended virtual machine.",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_names_a_drive_only_if_it_stands_out() {
        let summary = |sync_ms: [u64; 2]| {
            let shards = ["/a", "/b"].into_iter().zip(sync_ms).map(|(dir, ms)| {
                let stages = [(Stage::LogSync, 100 * ms * 1_000_000)].into();
                let clients = [(
                    ms * 1_000_000,
                    LatencyBucket { count: 100, stages, ..LatencyBucket::default() },
                )]
                .into();
                SlowLog { clients, ..SlowLog::default() }.on_drive(Some(dir.to_owned()))
            });
            TailVerdict::of(&[SlowLog::default().merge(shards.collect(), 1)], Tail::All)
                .unwrap()
                .summary
        };
        assert!(summary([1, 50]).ends_with("log syncs on node 0, mostly on its drive /b."));
        assert!(summary([40, 50]).ends_with("log syncs on node 0."));
    }
}

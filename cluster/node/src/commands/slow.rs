//! The command `slow`: the slowest recent requests and stalls of all nodes, and what dominates the tail.
//!
//! Invariant: a [`SlowReply`] contains only the keys of the namespaces in [`SlowQuery::readable`].

mod verdict;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::commands::slow::verdict::Tail;
pub use crate::commands::slow::verdict::TailVerdict;
use crate::metrics::Stage;

/// The command with which a node requests another node's [`SlowLog`].
pub(crate) const NODE_SLOW_LOG: &str = "members.slow";
/// The default and the greatest number of requests and of stalls in a reply.
const ROWS_DEFAULT: usize = 20;
pub(crate) const ROWS_MAX: usize = 128;

/// The arguments of `slow`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowQuery {
    /// Most requests and most stalls in the reply.
    pub limit: Option<usize>,
    /// Whether the nodes forget what they report.
    pub reset: bool,
    /// The namespaces that the user may read. The node fills this in; a client cannot send it.
    #[serde(skip)]
    pub readable: BTreeSet<String>,
}

impl SlowQuery {
    pub(crate) fn row_limit(&self) -> usize {
        self.limit.unwrap_or(ROWS_DEFAULT).min(ROWS_MAX)
    }
}

/// A slow request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowRequest {
    /// Unique on its node, and greater for later requests.
    pub id: u64,
    /// The node that has recorded it.
    pub node: u32,
    /// The shard of that node.
    pub shard: u32,
    /// When it was answered.
    pub ended_unix_us: u64,
    /// Its latency.
    pub duration_us: u64,
    /// `get`, `put`, `delete`, `change` for a Redis command that writes, `scan`, `range` or `feed` for a page, the name of
    /// a Redis command that lists keys, `script` for a script without a key, or `send` for replies
    /// that a client was slow to accept.
    pub operation: String,
    /// Its namespace.
    pub ns: Option<String>,
    /// The beginning of its key, if the user may read it.
    pub key_base64: Option<String>,
    /// The size of the whole key, if the user may read it.
    pub key_size: Option<usize>,
    /// How many requests it stands for, all of which one loop iteration has answered from memory.
    pub count: u64,
    /// Whether its client is connected to another shard or node.
    pub forwarded: bool,
    /// The failure that its client has received. A forwarded request has none.
    pub error: Option<String>,
    /// Where its time went.
    pub stages_us: BTreeMap<Stage, u64>,
    /// The replica that it has waited for longest.
    pub replica: Option<u32>,
    /// What else the shard was doing.
    pub tasks: Vec<String>,
    /// The cause of a stall of the shard at that time.
    pub stall: Option<String>,
}

impl SlowRequest {
    /// Its stages, the longest first. The stage of the replicas has the ID of the node.
    #[must_use]
    pub fn stages(&self) -> Vec<(String, u64)> {
        let name = |stage: Stage| match self.replica.filter(|_| stage == Stage::Replicas) {
            Some(node) => format!("replica {node}"),
            None => stage.name().to_owned(),
        };
        let mut stages: Vec<_> = self.stages_us.iter().map(|(it, us)| (name(*it), *us)).collect();
        stages.sort_by_key(|it| Reverse(it.1));
        stages
    }

    /// Whether another shard has recorded its part of this request as `inner`.
    fn includes(&self, inner: &SlowRequest) -> bool {
        !self.forwarded
            && inner.forwarded
            && self.stages_us.contains_key(&Stage::Shard)
            && (&self.ns, &self.key_base64) == (&inner.ns, &inner.key_base64)
            && self.ended_unix_us.abs_diff(inner.ended_unix_us) < self.duration_us / 2
    }

    /// Whether `inner` can be a further attempt, which explains the rest of this request's wait for another shard.
    fn has_room_for(&self, inner: &SlowRequest) -> bool {
        self.stages_us.get(&Stage::Shard).is_some_and(|us| *us >= inner.duration_us / 2)
            && (&self.ns, &self.key_base64) == (&inner.ns, &inner.key_base64)
            && self.ended_unix_us.abs_diff(inner.ended_unix_us) < self.duration_us
    }

    /// Replaces the wait for the other shard by what that shard has waited for.
    fn absorb(&mut self, inner: SlowRequest) {
        let mut left_us = self.stages_us.remove(&Stage::Shard).unwrap_or(0);
        for (stage, us) in inner.stages_us {
            let stage = if stage == Stage::Socket { Stage::Shard } else { stage };
            *self.stages_us.entry(stage).or_default() += us.min(left_us);
            left_us -= us.min(left_us);
        }
        *self.stages_us.entry(Stage::Shard).or_default() += left_us;
        self.stages_us.retain(|_, us| *us > 0);
        (self.shard, self.tasks) = (inner.shard, inner.tasks);
        self.replica = self.replica.or(inner.replica);
        self.stall = inner.stall.or(self.stall.take());
    }
}

/// An entry of the Redis command SLOWLOG. It never leaves its node, and contains its key whoever may read it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NewestRequest {
    /// Unique on its node, and greater for later requests.
    pub(crate) id: u64,
    pub(crate) ended_unix_us: u64,
    pub(crate) duration_us: u64,
    /// A Redis command, or else as [`SlowRequest::operation`].
    pub(crate) command: &'static str,
    pub(crate) ns: Option<String>,
    pub(crate) key_prefix: Vec<u8>,
    pub(crate) key_size: usize,
    pub(crate) address: Option<std::net::IpAddr>,
    pub(crate) client_name: Vec<u8>,
}

/// A time in which a shard did not look for requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stall {
    /// Its node.
    pub node: u32,
    /// The shard of that node.
    pub shard: u32,
    /// When it ended.
    pub ended_unix_us: u64,
    /// Its length.
    pub duration_us: u64,
    /// The name of its cause.
    pub cause: String,
    /// The task that took most of the time.
    pub task: String,
}

/// Requests of similar latency. Times are sums in nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LatencyBucket {
    pub(crate) count: u64,
    pub(crate) stages: BTreeMap<Stage, u64>,
    /// The part of [`Stage::Replicas`] that each node has caused.
    pub(crate) replicas: BTreeMap<u32, u64>,
}

impl LatencyBucket {
    /// The numbers may come from another node, so they saturate.
    fn add(&mut self, other: &LatencyBucket) {
        fn add_all<K: Copy + Ord>(sums: &mut BTreeMap<K, u64>, more: &BTreeMap<K, u64>) {
            for (key, nanos) in more {
                let sum = sums.entry(*key).or_default();
                *sum = sum.saturating_add(*nanos);
            }
        }
        self.count = self.count.saturating_add(other.count);
        add_all(&mut self.stages, &other.stages);
        add_all(&mut self.replicas, &other.replicas);
    }
}

/// Buckets by the latency that their requests are below, in nanoseconds.
pub(crate) type LatencyProfile = BTreeMap<u64, LatencyBucket>;

fn add_profile(sum: &mut LatencyProfile, more: &LatencyProfile) {
    more.iter().for_each(|(end, bucket)| sum.entry(*end).or_default().add(bucket));
}

/// What a shard or a node has recorded recently.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowLog {
    pub(crate) node: u32,
    pub(crate) requests: Vec<SlowRequest>,
    pub(crate) stalls: Vec<Stall>,
    pub(crate) step_cpu_us_max: BTreeMap<String, u64>,
    /// All requests of its clients.
    pub(crate) clients: LatencyProfile,
    /// The reads among them.
    #[serde(default)]
    pub(crate) reads: LatencyProfile,
    /// The fewest requests in flight to which overload control has held a connection.
    #[serde(default)]
    pub(crate) in_flight_limit: Option<u32>,
    /// Its work for other shards and nodes.
    pub(crate) served: LatencyProfile,
    /// After a merge, the newest comes first.
    #[serde(skip)]
    pub(crate) newest: Vec<NewestRequest>,
    /// The requests and that work by drive; empty unless the node has several.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) drives: BTreeMap<String, LatencyProfile>,
}

impl SlowLog {
    /// The log of a shard, with the name of its drive if the node has several.
    #[doc(hidden)]
    #[must_use]
    pub fn on_drive(mut self, dir: Option<String>) -> SlowLog {
        if let Some(dir) = dir {
            let profile = self.drives.entry(dir).or_default();
            add_profile(profile, &self.clients);
            add_profile(profile, &self.served);
        }
        self
    }

    pub(crate) fn note_step_cpu(&mut self, task: String, cpu_us: u64) {
        let longest = self.step_cpu_us_max.entry(task).or_default();
        *longest = cpu_us.max(*longest);
    }

    pub(crate) fn note_in_flight_limit(&mut self, limit: Option<u32>) {
        self.in_flight_limit = self.in_flight_limit.into_iter().chain(limit).min();
    }

    /// Adds the logs of shards of the node. A request that has passed through two shards gets one row.
    pub(crate) fn merge(mut self, others: Vec<SlowLog>, limit: usize) -> SlowLog {
        for other in others {
            add_profile(&mut self.clients, &other.clients);
            add_profile(&mut self.reads, &other.reads);
            add_profile(&mut self.served, &other.served);
            for (dir, profile) in &other.drives {
                add_profile(self.drives.entry(dir.clone()).or_default(), profile);
            }
            self.add_rows(other);
        }
        self.newest.sort_by_key(|it| Reverse(it.id));
        self.newest.truncate(limit);
        // The verdict needs some stalls, however few rows the client wants.
        self.keep_longest(2 * limit, limit.max(ROWS_DEFAULT));
        let (inner, mut rows): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.requests).into_iter().partition(|it| it.forwarded);
        let mut is_joined = vec![false; rows.len()];
        for inner in inner {
            let first =
                (0..is_joined.len()).find(|at| !is_joined[*at] && rows[*at].includes(&inner));
            let further = |at: &usize| is_joined[*at] && rows[*at].has_room_for(&inner);
            match first.or_else(|| (0..is_joined.len()).find(further)) {
                Some(at) => {
                    is_joined[at] = true;
                    rows[at].absorb(inner);
                }
                None => rows.push(inner),
            }
        }
        self.requests = rows;
        self.keep_longest(limit, usize::MAX);
        self
    }

    fn add_rows(&mut self, other: SlowLog) {
        self.note_in_flight_limit(other.in_flight_limit);
        self.requests.extend(other.requests);
        self.stalls.extend(other.stalls);
        self.newest.extend(other.newest);
        other.step_cpu_us_max.into_iter().for_each(|(task, us)| self.note_step_cpu(task, us));
    }

    fn keep_longest(&mut self, requests: usize, stalls: usize) {
        self.requests.sort_by_key(|it| Reverse(it.duration_us));
        self.requests.truncate(requests);
        self.stalls.sort_by_key(|it| Reverse(it.duration_us));
        self.stalls.truncate(stalls);
    }
}

/// A node whose requests are not in the reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SilentNode {
    /// Its ID.
    pub node: u32,
    /// Why.
    pub reason: String,
}

/// The reply of `slow`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SlowReply {
    /// What dominates the tail; `None` if there were no requests.
    pub verdict: Option<TailVerdict>,
    /// The same for reads alone, whose tail other requests can hide; `None` unless there were both.
    #[serde(default)]
    pub read_verdict: Option<TailVerdict>,
    /// The fewest requests in flight to which overload control has held a connection. Further requests have waited in
    /// their clients, where no node can measure them.
    #[serde(default)]
    pub in_flight_limit: Option<u32>,
    /// The slowest first.
    pub requests: Vec<SlowRequest>,
    /// The longest first.
    pub stalls: Vec<Stall>,
    /// The most CPU time of one loop iteration or background step, for each task that has needed 0.5 ms or more.
    pub step_cpu_us_max: BTreeMap<String, u64>,
    /// The nodes that are left out.
    pub not_reporting: Vec<SilentNode>,
}

impl SlowReply {
    /// Combines the logs of nodes.
    pub(crate) fn new(nodes: Vec<SlowLog>, query: &SlowQuery) -> SlowReply {
        let (verdict, mut all) = (TailVerdict::of(&nodes, Tail::All), SlowLog::default());
        let read_verdict = TailVerdict::of(&nodes, Tail::Reads)
            .filter(|reads| verdict.as_ref().is_some_and(|all| reads.requests < all.requests));
        nodes.into_iter().for_each(|node| all.add_rows(node));
        all.keep_longest(query.row_limit(), query.row_limit());
        let SlowLog { mut requests, stalls, step_cpu_us_max, in_flight_limit, .. } = all;
        for request in &mut requests {
            if !request.ns.as_ref().is_some_and(|ns| query.readable.contains(ns)) {
                (request.key_base64, request.key_size) = (None, None);
            }
        }
        SlowReply {
            verdict,
            read_verdict,
            in_flight_limit,
            requests,
            stalls,
            step_cpu_us_max,
            not_reporting: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Requests that have each spent this long in one stage, and have waited for node 2 if that is for replicas.
    fn profile(count: u64, stage: Stage, nanos: u64) -> LatencyProfile {
        let replicas = (stage == Stage::Replicas).then_some((2, count * nanos));
        let stages = [(stage, count * nanos)].into();
        [(nanos, LatencyBucket { count, stages, replicas: replicas.into_iter().collect() })].into()
    }

    #[test]
    fn slow_writes_neither_hide_nor_explain_the_tail_of_reads() {
        let reads = profile(100, Stage::Replicas, 4 * MS);
        let mut clients = profile(10_000, Stage::Throttle, 50 * MS);
        add_profile(&mut clients, &reads);
        let mut served = profile(10_000, Stage::LogSync, 20 * MS);
        add_profile(&mut served, &profile(100, Stage::Disk, 4 * MS));
        let coordinator =
            SlowLog { node: 1, clients, reads, in_flight_limit: Some(3), ..SlowLog::default() };
        let replica = SlowLog { node: 2, served, in_flight_limit: Some(1), ..SlowLog::default() };
        let reply = SlowReply::new(vec![coordinator, replica], &SlowQuery::default());
        let (all, reads) = (reply.verdict.unwrap(), reply.read_verdict.unwrap());
        assert_eq!((&*all.cause, all.node, all.p99_us), ("throttle", 1, 50_000));
        assert_eq!(
            reads.summary,
            "100% of the time above the p99 of reads is disk reads on node 2."
        );
        assert_eq!((reads.requests, reads.p99_us, reply.in_flight_limit), (100, 4_000, Some(1)));
    }

    #[test]
    fn both_attempts_on_another_shard_join_the_row_of_their_client() {
        let row = |forwarded: bool, stage: Stage, duration_us: u64, ended_unix_us: u64| {
            let row = serde_json::json!({
                "id": 0, "node": 1, "shard": 0, "operation": "change", "ns": "redis-0", "key_base64": "aw==",
                "count": 1, "tasks": [], "forwarded": forwarded, "duration_us": duration_us,
                "ended_unix_us": ended_unix_us, "stages_us": { stage.name(): duration_us },
            });
            serde_json::from_value::<SlowRequest>(row).unwrap()
        };
        let requests = vec![
            row(false, Stage::Shard, 9_000, 9_000),
            SlowRequest { replica: Some(2), ..row(true, Stage::Replicas, 7_000, 7_000) },
            row(true, Stage::LogSync, 2_000, 9_000),
        ];
        let rows = SlowLog { requests, ..SlowLog::default() }.merge(Vec::new(), 10).requests;
        let stages = [("replica 2".to_owned(), 7_000), ("log_sync".to_owned(), 2_000)];
        assert_eq!(rows.iter().map(SlowRequest::stages).collect::<Vec<_>>(), [stages]);
    }

    #[test]
    fn client_cannot_claim_readable_namespaces() {
        let query: SlowQuery = serde_json::from_str(r#"{"readable": ["default"]}"#).unwrap();
        assert_eq!(query, SlowQuery::default());
    }
}

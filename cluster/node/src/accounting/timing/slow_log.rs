//! The slowest recent requests and stalls of a shard, and the stages of all recent requests by their latency.
//!
//! Invariant: the size is bounded. Two windows are kept, so "recent" means the last five to ten minutes.

use std::collections::BTreeMap;

use annulus_cluster::NodeId;
use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_engine::model::{Instant, NamespaceId, WallMicros};
use annulus_engine::timing::{LongStep, StallDetector};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::accounting::timing::request::{Role, Sample, Stages};
use crate::commands::{LatencyProfile, SlowLog, SlowRequest, Stall};
use crate::delivery::mesh::ShardMap;
use crate::metrics::Stage;

const WINDOW_NANOS: u64 = 300_000_000_000;
/// Faster requests are not logged.
const SLOW_NANOS_MIN: u64 = 1_000_000;
/// Most requests and stalls of one window.
const REQUESTS_MAX: usize = 32;
const STALLS_MAX: usize = 16;
/// A task that has worked this shortly before a request probably has disk operations in flight, in nanoseconds.
const TASK_SLACK_NANOS: u64 = 20_000_000;
/// Four buckets for each power of two, from 2^12 ns (4 us) to 2^36 ns (69 s).
const POWER_MIN: u32 = 12;
const BUCKETS: usize = 96;

/// What a shard remembers for `annulus slow`.
pub(super) struct RecentRequests {
    began: Instant,
    current: Window,
    previous: Window,
}

#[derive(Default)]
struct Window {
    requests: Vec<Logged>,
    /// The time of the fastest of `requests` once there is no room.
    floor_nanos: u64,
    stalls: Vec<LongStep>,
    cpu_nanos_max: BTreeMap<&'static str, u64>,
    /// The requests of clients other than reads.
    clients: Profile,
    reads: Profile,
    /// The narrowest window that a connection has filled.
    in_flight_limit: Option<u32>,
    /// The work for other shards and nodes.
    served: Profile,
}

struct Logged {
    sample: Sample,
    ended: Instant,
    tasks: [Option<&'static str>; 4],
}

/// The number of requests and the sums of their stages, by their latency.
struct Profile {
    buckets: Box<[(u64, Stages); BUCKETS]>,
    /// The part of [`Stage::Replicas`] that each node has caused.
    replicas: BTreeMap<NodeId, Box<[u64; BUCKETS]>>,
}

impl Default for Profile {
    fn default() -> Profile {
        Profile { buckets: Box::new([(0, Stages::default()); BUCKETS]), replicas: BTreeMap::new() }
    }
}

#[inline]
fn bucket_of(nanos: u64) -> usize {
    let nanos = nanos.max(1 << POWER_MIN);
    let (power, quarter) = (nanos.ilog2(), (nanos >> (nanos.ilog2() - 2)) & 3);
    let bucket = u64::from(power - POWER_MIN) * 4 + quarter;
    usize::try_from(bucket).map_or(BUCKETS - 1, |it| it.min(BUCKETS - 1))
}

/// The smallest latency of the next bucket.
fn bucket_end(bucket: usize) -> u64 {
    (5 + bucket as u64 % 4) << (POWER_MIN as usize + bucket / 4 - 2)
}

impl Profile {
    #[inline]
    fn add(&mut self, nanos: u64, stages: &Stages, replica: Option<NodeId>, times: u64) {
        let bucket = bucket_of(nanos);
        let (count, sums) = &mut self.buckets[bucket];
        *count += times;
        sums.iter_mut().zip(stages).for_each(|(sum, nanos)| *sum += nanos * times);
        if let Some(node) = replica {
            let sums = self.replicas.entry(node).or_insert_with(|| Box::new([0; BUCKETS]));
            sums[bucket] += stages[Stage::Replicas as usize] * times;
        }
    }

    fn add_to(&self, report: &mut LatencyProfile) {
        for (bucket, (count, sums)) in self.buckets.iter().enumerate().filter(|it| it.1.0 > 0) {
            let row = report.entry(bucket_end(bucket)).or_default();
            row.count += count;
            for (stage, nanos) in Stage::ALL.into_iter().zip(sums).filter(|it| *it.1 > 0) {
                *row.stages.entry(stage).or_default() += nanos;
            }
            for (node, sums) in self.replicas.iter().filter(|it| it.1[bucket] > 0) {
                *row.replicas.entry(node.0).or_default() += sums[bucket];
            }
        }
    }
}

/// Adds an item, and removes the shortest one if there are too many. Returns the length that the next one must exceed.
fn keep_longest<T>(items: &mut Vec<T>, max: usize, item: T, nanos: impl Fn(&T) -> u64) -> u64 {
    items.push(item);
    if items.len() <= max {
        return 0;
    }
    let shortest = (0..items.len()).min_by_key(|at| nanos(&items[*at])).expect("one was added");
    nanos(&items.swap_remove(shortest))
}

impl RecentRequests {
    pub(super) fn new(now: Instant) -> RecentRequests {
        RecentRequests { began: now, current: Window::default(), previous: Window::default() }
    }

    /// Drops the older window if it is due.
    pub(super) fn expire(&mut self, now: Instant) {
        if now.nanos_since(self.began) >= WINDOW_NANOS {
            (self.began, self.previous) = (now, std::mem::take(&mut self.current));
        }
    }

    #[inline]
    pub(super) fn count_replica_work(&mut self, nanos: u64, stages: &Stages, count: u64) {
        self.current.served.add(nanos, stages, None, count);
    }

    #[inline]
    pub(super) fn add(&mut self, sample: &Sample, ended: Instant, thread: &StallDetector) {
        let window = &mut self.current;
        let profile = match sample.role {
            Role::Client if sample.label.operation == "get" => &mut window.reads,
            Role::Client | Role::Send => &mut window.clients,
            Role::Forwarded | Role::Replica => &mut window.served,
        };
        profile.add(sample.nanos, &sample.stages, sample.replica, sample.count);
        if sample.nanos >= SLOW_NANOS_MIN && sample.nanos > window.floor_nanos {
            let since = Instant(ended.0.saturating_sub(sample.nanos + TASK_SLACK_NANOS));
            let logged = Logged { sample: *sample, ended, tasks: thread.tasks_since(since) };
            window.floor_nanos =
                keep_longest(&mut window.requests, REQUESTS_MAX, logged, |it| it.sample.nanos);
        }
    }

    pub(super) fn note_full_window(&mut self, requests: u32) {
        let limit = self.current.in_flight_limit.get_or_insert(requests);
        *limit = requests.min(*limit);
    }

    pub(super) fn add_step(&mut self, step: LongStep) {
        if let Some(nanos) = step.cpu_nanos {
            let longest = self.current.cpu_nanos_max.entry(step.task).or_default();
            *longest = nanos.max(*longest);
        }
        if step.cause.is_some() {
            keep_longest(&mut self.current.stalls, STALLS_MAX, step, |it| it.nanos);
        }
    }

    /// `name_of` returns the name of a namespace that exists.
    pub(super) fn report(
        &self,
        node: NodeId,
        map: ShardMap,
        (now, wall): (Instant, WallMicros),
        name_of: impl Fn(NamespaceId) -> Option<String>,
    ) -> SlowLog {
        let (node, shard, windows) = (node.0, map.own(), [&self.previous, &self.current]);
        let unix_us =
            |at: Instant| (wall.0 + EPOCH_UNIX_MICROS + at.0 / 1000).saturating_sub(now.0 / 1000);
        let stalls = windows.into_iter().flat_map(|it| &it.stalls);
        let mut log = SlowLog { node, ..SlowLog::default() };
        let mut requests: Vec<&Logged> = windows.into_iter().flat_map(|it| &it.requests).collect();
        requests.sort_by_key(|it| it.ended);
        let mut tick = 0;
        for Logged { sample, ended, tasks } in requests {
            // The ID follows the monotonic clock, so that it is the same in each report.
            tick = (ended.0 / 1000).max(tick + 1);
            let overlaps = |it: &&LongStep| {
                it.ended.0 + sample.nanos > ended.0 && it.ended.0 < ended.0 + it.nanos
            };
            let stall = stalls.clone().filter(overlaps).max_by_key(|it| it.nanos);
            let ns = sample.label.namespace.and_then(&name_of);
            let has_key = ns.is_some() && sample.label.key_size > 0;
            let stages = Stage::ALL.into_iter().zip(sample.stages.map(|nanos| nanos / 1000));
            log.requests.push(SlowRequest {
                id: tick * u64::from(map.count()) + u64::from(shard),
                node,
                shard,
                ended_unix_us: unix_us(*ended),
                duration_us: sample.nanos / 1000,
                operation: sample.label.operation.to_owned(),
                key_base64: has_key.then(|| STANDARD.encode(sample.label.key_prefix())),
                key_size: has_key.then_some(sample.label.key_size),
                ns,
                count: sample.count,
                forwarded: sample.role == Role::Forwarded,
                // The sender of a forwarded request may try again, so only it knows what the client receives.
                error: sample
                    .error
                    .filter(|_| sample.role == Role::Client)
                    .map(|it| it.to_string()),
                stages_us: stages.filter(|it| it.1 > 0).collect(),
                replica: sample.replica.map(|it| it.0),
                tasks: tasks.iter().flatten().map(|it| (*it).to_owned()).collect(),
                stall: stall.and_then(|it| it.cause).map(|it| it.name().to_owned()),
            });
        }
        log.stalls.extend(stalls.filter_map(|it| {
            Some(Stall {
                node,
                shard,
                ended_unix_us: unix_us(it.ended),
                duration_us: it.nanos / 1000,
                cause: it.cause?.name().to_owned(),
                task: it.task.to_owned(),
            })
        }));
        for window in windows {
            window.clients.add_to(&mut log.clients);
            window.reads.add_to(&mut log.clients);
            window.reads.add_to(&mut log.reads);
            log.note_in_flight_limit(window.in_flight_limit);
            window.served.add_to(&mut log.served);
            for (task, nanos) in &window.cpu_nanos_max {
                log.note_step_cpu((*task).to_owned(), nanos / 1000);
            }
        }
        log
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accounting::timing::request::Label;

    #[test]
    fn buckets_are_contiguous() {
        for bucket in 0..BUCKETS - 1 {
            let end = bucket_end(bucket);
            assert_eq!((bucket_of(end - 1), bucket_of(end)), (bucket, bucket + 1));
        }
        assert_eq!((bucket_of(0), bucket_of(u64::MAX)), (0, BUCKETS - 1));
    }

    #[test]
    fn log_keeps_the_slowest_requests_for_two_windows() {
        let mut recent = RecentRequests::new(Instant(0));
        for millis in (0..200).map(|it| it * 77 % 200) {
            let mut sample = Sample::new(Label::without_key("get"), Role::Client);
            sample.add(Stage::Disk, millis * 1_000_000);
            recent.add(&sample, Instant(0), &StallDetector::default());
        }
        let mut millis_after = |windows: u64| {
            let now = Instant(windows * WINDOW_NANOS);
            recent.expire(now);
            let log =
                recent.report(NodeId(1), ShardMap::new(0, 1, 8), (now, WallMicros(0)), |_| None);
            let mut millis: Vec<u64> =
                log.requests.iter().map(|it| it.duration_us / 1000).collect();
            millis.sort_unstable();
            millis
        };
        assert_eq!(millis_after(1), (168..200).collect::<Vec<_>>());
        assert!(millis_after(2).is_empty());
    }
}

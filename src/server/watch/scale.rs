//! Automatic scaling, on a thread of its own: measures the load of this node, and recommends more nodes or
//! fewer.
//!
//! ```text
//! every second   metrics of all shards  -> load of this node -> gossip, by the shard that runs it
//!                gossip about all nodes -> cluster/scale.rs  -> recommendation: log, metric, status
//!                                                            -> the hook, on the live member of lowest id
//! ```
//!
//! Invariant: every member has the recommendation, one of them acts. Shards are asked for their metrics, and
//! nothing else waits for them.

use std::sync::Arc;
use std::time::Duration;

use annulus_cluster::NodeId;
use annulus_cluster::membership::Status;
use annulus_cluster::rebalance::space::DiskUse;
use annulus_cluster::scale::{Busy, Options, Recommendation, Scaler};
use annulus_engine::model::Instant;
use annulus_node::metrics::{Latency, NodeSnapshot};

use crate::node::{Node, State};
use crate::watch::hook::Hook;
use annulus_admin::counters_of;
use annulus_config::Scale;

/// Interval of the measurements.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The last second counts for one part in this many of the load, which is a moving average.
const SHARE: u64 = 4;

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Starts the thread; it ends when the node drains.
pub(crate) fn start(node: &Arc<Node>) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let node = Arc::clone(node);
    let work = move || runtime.block_on(monitor_load(&node));
    std::thread::Builder::new().name("annulus-scale".into()).spawn(work).map(drop)
}

async fn monitor_load(node: &Node) {
    let began = tokio::time::Instant::now();
    let scale = node.config().scale.clone();
    let (after_nanos, horizon_nanos) = (nanos(scale.after), nanos(scale.horizon));
    let mut scaler = Scaler::new(Options { after_nanos, horizon_nanos });
    let mut hook = scale.hook.clone().map(|program| Hook::new(program, scale.after));
    let (mut meter, mut recommended) = (Meter::default(), Recommendation::default());
    while node.state() != State::Draining {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let snapshot = counters_of(node).await;
        let now = began.elapsed();
        let live = node.live_config();
        let load = meter.read(now, &snapshot, &live.scale, live.cores.len());
        node.note_cpu(meter.cpu);
        let members = living(&snapshot);
        let schema = node.schema();
        let (Some(map), Some(first), Some(last)) = (schema.map(), members.first(), members.last())
        else {
            node.note_scale(load, 0);
            continue;
        };
        let copies = schema.copies_max();
        let recommendation =
            scaler.recommend(Instant(nanos(now)), &members, copies, map.is_settled());
        node.note_scale(load, recommendation.nodes);
        if recommendation != recommended {
            tracing::info!(
                scale_wanted = recommendation.nodes,
                why = recommendation.why,
                "scaling recommendation changed"
            );
            recommended = recommendation;
        }
        if let Some(hook) = &mut hook {
            // Another member acts; a hook that was started here is still supervised.
            let is_first = first.node == NodeId(snapshot.node);
            let recommendation = if is_first { recommendation } else { Recommendation::default() };
            hook.tick(now, recommendation, last.node, &node.client_address());
        }
    }
}

/// What the members that are believed to be alive report about themselves, by id.
fn living(snapshot: &NodeSnapshot) -> Vec<Busy> {
    // All shards have the same members.
    let members = snapshot.shards.first().map_or(&[][..], |shard| &shard.members);
    let alive = members.iter().filter(|member| member.status == Status::Alive);
    alive
        .map(|member| Busy {
            node: member.node,
            load_milli: member.health.load,
            disk: DiskUse { data: member.health.data_bytes, free: member.health.free_bytes },
        })
        .collect()
}

/// Measures the load of a node, in thousandths of its capacity.
#[derive(Default)]
struct Meter {
    at: Duration,
    cpu_micros: u64,
    requests: u64,
    reads: Latency,
    writes: Latency,
    load: u64,
    /// The CPU use alone, averaged like the load.
    cpu: u64,
}

impl Meter {
    /// The greatest of: CPU time, relative to the node's cores; requests per second, relative to the
    /// configured rate; and latency, relative to its target if it is above that: below it, latency is no
    /// measure of load. Time spent waiting for other nodes, which may be in another data centre, does not
    /// count.
    fn read(&mut self, now: Duration, node: &NodeSnapshot, scale: &Scale, cores: usize) -> u64 {
        let (mut reads, mut writes) = (Latency::default(), Latency::default());
        for shard in &node.shards {
            reads.merge(&shard.metrics.own_reads);
            writes.merge(&shard.metrics.own_writes);
        }
        let counters = node.counters();
        let requests = counters.gets + counters.puts + counters.deletes + counters.batches;
        let requests = requests + counters.scans;
        let micros = u64::try_from(now.saturating_sub(self.at).as_micros()).unwrap_or(u64::MAX);
        let micros = micros.max(1);
        let cores = cores.min(node.shards.len()).max(1) as u64;
        let cpu = node.process.cpu_micros.saturating_sub(self.cpu_micros) * 1000 / (micros * cores);
        let served = requests.saturating_sub(self.requests) * 1_000_000_000 / micros;
        let requested = served.checked_div(scale.rate.into()).unwrap_or(0);
        let p99 = |all: &Latency, before: &Latency| all.since(before).quantile_nanos(0.99);
        let p99 = p99(&reads, &self.reads).max(p99(&writes, &self.writes));
        let late = p99.saturating_mul(1000) / nanos(scale.latency).max(1);
        let is_first = self.at.is_zero();
        let found = cpu.max(requested).max(if late > 1000 { late } else { 0 });
        let average = |before: u64, found: u64| match is_first {
            true => 0,
            false => (before * (SHARE - 1) + found) / SHARE,
        };
        // The limit of the load bounds the effect of one extreme second.
        let (load, cpu) = (average(self.load, found.min(4000)), average(self.cpu, cpu.min(1000)));
        let cpu_micros = node.process.cpu_micros;
        *self = Meter { at: now, cpu_micros, requests, reads, writes, load, cpu };
        load
    }
}

#[cfg(test)]
mod tests {
    use annulus_node::metrics::ShardSnapshot;

    use super::*;

    #[test]
    fn node_load_is_that_of_its_busiest_resource() {
        let scale = Scale {
            hook: None,
            after: CHECK_INTERVAL,
            horizon: CHECK_INTERVAL,
            latency: Duration::from_millis(10),
            rate: 100,
        };
        let mut node =
            NodeSnapshot { shards: vec![ShardSnapshot::default()], ..NodeSnapshot::default() };
        let mut meter = Meter::default();
        let mut second = 0;
        let mut read = |node: &NodeSnapshot| {
            second += 1;
            meter.read(Duration::from_secs(second), node, &scale, 4)
        };
        assert_eq!(read(&node), 0, "what was before is unknown");
        node.process.cpu_micros += 400_000;
        assert_eq!(read(&node), 100, "a quarter of 40 % of its one core");
        for _ in 0..40 {
            node.shards[0].metrics.counters.gets += 80;
            node.shards[0].metrics.own_reads.record(5_000_000);
            read(&node);
        }
        assert!((790..=800).contains(&read_again(&mut node, &mut read)));
        node.shards[0].metrics.own_writes.record(30_000_000);
        assert!(read(&node) > 1_000, "three times its target");
        assert_eq!(meter.cpu, 0, "the CPU has been idle for 40 s");
    }

    fn read_again(node: &mut NodeSnapshot, read: &mut impl FnMut(&NodeSnapshot) -> u64) -> u64 {
        node.shards[0].metrics.counters.gets += 80;
        read(node)
    }
}

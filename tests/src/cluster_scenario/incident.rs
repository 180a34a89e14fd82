//! An *incident* is a scripted sequence of faults on random nodes, with random pauses.
//!
//! Invariant: it only adds events to a plan, in the order of their times.

use annulus_engine::sim::Rng;

use super::{ClusterScenario, MS};
use crate::cluster::DriveEvent;
use crate::fault_plan::ScenarioEvent::{self, Crash, Drive, Stop};

pub(super) struct Incident<'a> {
    pub(super) rng: &'a mut Rng,
    plan: &'a mut Vec<(u64, ScenarioEvent)>,
    at: u64,
    /// Distinct nodes.
    pub(super) nodes: [u32; 3],
    /// By node, shards that have partitions in common.
    pub(super) shards: Vec<u32>,
}

impl Incident<'_> {
    /// Adds events, and then a pause of about this length. Some pauses are much shorter.
    pub(super) fn add(&mut self, events: impl IntoIterator<Item = ScenarioEvent>, pause_ms: u64) {
        self.plan.extend(events.into_iter().map(|event| (self.at, event)));
        let shortest_ms = if self.rng.one_in(8) { 0 } else { pause_ms * 3 / 4 };
        self.at += self.rng.between(shortest_ms, pause_ms * 5 / 4 + 1) * MS;
    }

    pub(super) fn drive(&self, node: u32, event: DriveEvent) -> ScenarioEvent {
        Drive(node, self.shards[node as usize], event)
    }

    pub(super) fn stop_or_crash(&mut self, node: u32, pause_ms: u64) {
        let event = if self.rng.one_in(3) { Crash(node) } else { Stop(node) };
        self.add([event], pause_ms);
    }
}

impl ClusterScenario {
    pub(super) fn begin_incident<'a>(
        &self,
        rng: &'a mut Rng,
        plan: &'a mut Vec<(u64, ScenarioEvent)>,
    ) -> Incident<'a> {
        let mut others: Vec<u32> = (0..self.options.nodes).collect();
        let nodes = [(); 3].map(|()| others.swap_remove(rng.index(others.len())));
        let (at, position) = (rng.between(2_500, 4_500) * MS, rng.index(6));
        let shard_of = |count: u32| u32::try_from(position).expect("a few") * count / 6;
        let shards = self.options.shard_counts().into_iter().map(shard_of).collect();
        Incident { rng, plan, at, nodes, shards }
    }
}

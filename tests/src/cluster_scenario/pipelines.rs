//! The scenario in which the coordinator of a key changes between the pipelined writes of a connection.
//!
//! Invariant: no disk is lost and every write is synced, so a quorum read must find every acknowledged write.

use annulus_engine::options::Durability;
use annulus_engine::sim::{Rng, SimDiskOptions};

use super::{ClusterScenario, MS};
use crate::cluster::{FULL_DISK_BYTES, LWW, SIBLINGS};
use crate::fault_plan::ScenarioEvent;
use crate::network::NetworkConditions;

impl ClusterScenario {
    /// A scenario of clients that pipeline operations on replicated `lww` keys and siblings, while disks fill and are
    /// freed, and clocks differ. Sometimes a node joins.
    #[must_use]
    pub fn draw_with_pipelines(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x919E);
        let mut scenario = ClusterScenario::draw(seed);
        let options = &mut scenario.options;
        (options.nodes, options.replicas) = ([3, 3, 5, 5][rng.index(4)], 3);
        (options.bursts, options.durability) = (vec![LWW, SIBLINGS], Durability::Sync);
        (options.clients, options.pause_max) = (12, 20 * MS);
        // Writes of one key run concurrently only on the key's own shard.
        (options.shards, options.disk_nanos_max) = ([1, 1, 2][rng.index(3)], MS);
        // Late messages change the fastest replica, and leave it without the previous write.
        options.conditions =
            NetworkConditions { late_one_in: [4, 10][rng.index(2)], ..NetworkConditions::fair() };
        if rng.one_in(5) {
            (options.spares, scenario.kills) = (1, 1);
        }
        let severity = &mut scenario.severity;
        (severity.skew_us, severity.disks_lost) = ([0, 200_000, 200_000][rng.index(3)], false);
        severity.fault_count = severity.fault_count.min(2);
        (scenario.chapters, scenario.nanos) = (1, rng.between(1_500, 2_500) * MS);
        scenario
    }

    /// In that scenario, fills and frees the disks of one node at a time.
    pub(super) fn draw_full_disks(&self, rng: &mut Rng) -> Vec<(u64, ScenarioEvent)> {
        let (mut plan, mut at) = (Vec::new(), 0);
        while self.options.bursts.contains(&SIBLINGS) && at < self.nanos {
            let node = u32::try_from(rng.below(u64::from(self.options.nodes))).expect("a few");
            let end = (at + rng.between(150, 600) * MS).min(self.nanos - 1);
            plan.push((at, ScenarioEvent::SetCapacity(node, FULL_DISK_BYTES)));
            plan.push((end, ScenarioEvent::SetCapacity(node, SimDiskOptions::default().capacity)));
            at = end + rng.between(1, 150) * MS;
        }
        plan
    }
}

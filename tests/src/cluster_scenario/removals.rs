//! The scenario in which nodes are cut off, paused or down for longer than `replace-after`, while clients write to them.
//!
//! Invariant: no disk is lost, every write is synced and no operator removes a node, so nothing excuses a lost write.

use annulus_engine::options::Durability;
use annulus_engine::sim::Rng;

use super::{ClusterScenario, MS};
use crate::fault_plan::ScenarioEvent::{
    self, Crash, HealNetwork, Join, Partition, Pause, Quiet, Resume, Start,
};

impl ClusterScenario {
    /// A scenario with a short `replace-after`, sloppy quorums and writes at the level `one`.
    #[must_use]
    pub fn draw_with_removals(seed: u64) -> ClusterScenario {
        let (mut scenario, mut rng) = (ClusterScenario::draw(seed), Rng::new(seed ^ 0xAB5E));
        let options = &mut scenario.options;
        (options.nodes, options.spares) = ([3, 4, 5, 5, 6][rng.index(5)], 1);
        (options.replicas, options.durability) = (3, Durability::Sync);
        options.replace_after = Some(rng.between(1_500, 4_000) * MS);
        (options.clients, options.pause_max) = (6, 300 * MS);
        // With few keys, later writes would replace the lost ones.
        options.mix.targets.iter_mut().for_each(|target| target.keys = 40);
        let severity = &mut scenario.severity;
        (severity.fault_count, severity.disks_lost) = ([0, 0, 2][rng.index(3)], false);
        (scenario.chapters, scenario.nanos) = (1, 14_000 * MS);
        scenario
    }

    /// In that scenario, lets one or two nodes disappear.
    pub(super) fn draw_absences(&self, rng: &mut Rng) -> Vec<(u64, ScenarioEvent)> {
        let mut plan = Vec::new();
        if self.options.replace_after.is_none() || self.drive_incidents > 0 {
            return plan;
        }
        let mut it = self.begin_incident(rng, &mut plan);
        let [first, second, _] = it.nodes;
        let cut_off = if it.rng.one_in(2) { [first].into() } else { [first, second].into() };
        it.add([Partition(cut_off)], 3_000);
        let meanwhile = match it.rng.index(6) {
            0 => vec![Crash(first), Start(first)],
            1 => vec![Pause(first)],
            2 => vec![Crash(first)],
            3 => vec![Join],
            _ => Vec::new(),
        };
        it.add(meanwhile, 3_000);
        it.add([Quiet(true)], 8_000);
        if it.rng.one_in(2) {
            // The second node returns only for long enough that the first can be removed.
            it.add([HealNetwork, Partition([first].into())], 1_500);
            it.add([Partition([first, second].into())], 12_000);
        }
        it.add([Resume(first), HealNetwork], 0);
        plan
    }
}

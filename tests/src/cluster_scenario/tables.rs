//! The scenario in which most records are in tables, so that replicas confirm reads without their disks.

use annulus_engine::sim::Rng;

use super::{ClusterScenario, MS};

use crate::cluster::{Aim, Damage, ScanMix};
use crate::fault_plan::ScenarioEvent;

impl ClusterScenario {
    /// One of the other scenarios, with memtables of a few records, more reads, and mostly without a cache.
    #[must_use]
    pub fn draw_with_tables(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x7AB1);
        let kinds: [fn(u64) -> ClusterScenario; 13] = [
            ClusterScenario::draw,
            ClusterScenario::draw_with_batches,
            ClusterScenario::draw_with_batches,
            ClusterScenario::draw_with_register_batches,
            ClusterScenario::draw_registers,
            ClusterScenario::draw_periodic_registers,
            ClusterScenario::draw_locks,
            ClusterScenario::draw_with_members,
            ClusterScenario::draw_with_splits,
            ClusterScenario::draw_with_replica_counts,
            ClusterScenario::draw_with_clocks,
            ClusterScenario::draw_with_drives,
            ClusterScenario::draw_with_drives,
        ];
        let mut scenario = kinds[rng.index(kinds.len())](seed);
        let options = &mut scenario.options;
        if options.nodes == 1 {
            (options.nodes, options.replicas) = (3, 3);
        }
        (options.finalized, options.has_cache) = (true, rng.one_in(4));
        options.ingested_bytes_min = rng.one_in(2).then_some(0);
        options.disk_nanos_max = options.disk_nanos_max.min(5 * MS);
        for target in &mut options.mix.targets {
            target.keys = target.keys.max([4, 12, 30][rng.index(3)]);
            target.weights[0] *= [1, 4, 8][rng.index(3)];
        }
        scenario.nanos = scenario.nanos.max(3_000 * MS);
        scenario.flushes = rng.between(5, 40);
        scenario
    }

    /// The same, with scans instead of many gets.
    #[must_use]
    pub fn draw_with_scans(seed: u64) -> ClusterScenario {
        let (mut scenario, mut rng) =
            (ClusterScenario::draw_with_tables(seed), Rng::new(seed ^ 0x5CA9));
        scenario.options.scans =
            Some(ScanMix { one_in: rng.between(1, 3), neighbours: rng.index(4) });
        scenario
    }

    /// Draws flushes and compactions, and transient and lasting damage in the tables of any nodes.
    pub(super) fn draw_table_events(&self, rng: &mut Rng) -> Vec<(u64, ScenarioEvent)> {
        let mut plan = Vec::new();
        if self.flushes == 0 {
            return plan;
        }
        for (node, shards) in (0..).zip(self.options.shard_counts()) {
            for shard in 0..shards {
                plan.extend(
                    (0..self.flushes)
                        .map(|_| (rng.below(self.nanos), ScenarioEvent::Flush(node, shard))),
                );
            }
        }
        plan.extend((0..3).map(|_| (rng.below(self.nanos), ScenarioEvent::CompactAll)));
        // A single replica cannot survive damage.
        if rng.one_in(3)
            && self.options.nodes > 1
            && self.moves.1.iter().all(|(near, far)| near + far > 1)
        {
            for _ in 0..rng.between(1, 4) {
                use Damage::{Block, FlakyReads, Footer, Section, Sector};
                let damage = [Block, Block, FlakyReads, Footer, Section, Sector][rng.index(6)];
                let node = u32::try_from(rng.below(self.options.nodes.into())).expect("a few");
                let at = rng.below(self.nanos);
                plan.push((at, ScenarioEvent::Damage(node, damage, Aim::Random)));
                plan.extend((damage == Footer).then_some((at, ScenarioEvent::Start(node))));
                if rng.one_in(2) {
                    plan.push((rng.between(at, self.nanos), ScenarioEvent::Scrub(node)));
                }
            }
        }
        plan
    }
}

/// Makes damage transient, except on the node that loses its disks or is replaced, or else on the first damaged node.
pub(super) fn confine_damage(plan: &mut [(u64, ScenarioEvent)]) {
    let mut victim = plan.iter().find_map(|(_, event)| match event {
        ScenarioEvent::LoseDisks(node) | ScenarioEvent::Replace(node, _) => Some(*node),
        _ => None,
    });
    for (_, event) in plan {
        if let ScenarioEvent::Damage(node, damage, _) = event
            && *victim.get_or_insert(*node) != *node
        {
            *damage = Damage::FlakyReads;
        }
    }
}

//! The scenarios of linearizable keys, with keys that are ordered items and with range reads instead of many gets.
//!
//! The history records a range read as a get of each item that it covers, so the checker of registers applies to both.

use annulus_engine::options::Durability;
use annulus_engine::sim::Rng;

use super::draw::call_registers;
use super::{ClusterScenario, MS};
use crate::cluster::{ITEM_REGISTERS, REGISTERS, ScanMix};

impl ClusterScenario {
    /// A short scenario of linearizable items on three nodes with the default settings, with all faults but changes of the
    /// topology.
    #[must_use]
    pub fn draw_default_items(seed: u64) -> ClusterScenario {
        let kinds: [fn(u64) -> ClusterScenario; 6] = [
            ClusterScenario::draw_registers,
            ClusterScenario::draw_registers,
            ClusterScenario::draw_registers,
            ClusterScenario::draw_locks,
            ClusterScenario::draw_busy_keys,
            ClusterScenario::draw_with_hedged_batches,
        ];
        let mut rng = Rng::new(seed ^ 0xDEF1);
        let mut scenario = kinds[rng.index(kinds.len())](seed);
        let options = &mut scenario.options;
        (options.nodes, options.replicas, options.spares) = (3, 3, 0);
        options.durability = Durability::Sync;
        (scenario.changes, scenario.kills, scenario.chapters) = (0, 0, 1);
        scenario.nanos = scenario.nanos.min(2_000 * MS);
        scenario.flushes = [0, 0, 5][rng.index(3)];
        scenario.with_item_registers()
    }

    /// A scenario of linearizable items with any settings, during any kind of topology change or damage, and with all other
    /// faults.
    #[must_use]
    pub fn draw_register_items(seed: u64) -> ClusterScenario {
        let kinds: [fn(u64) -> ClusterScenario; 12] = [
            ClusterScenario::draw_registers,
            ClusterScenario::draw_periodic_registers,
            ClusterScenario::draw_locks,
            ClusterScenario::draw_with_register_batches,
            ClusterScenario::draw_with_members,
            ClusterScenario::draw_with_members,
            ClusterScenario::draw_with_splits,
            ClusterScenario::draw_with_copies_that_move,
            ClusterScenario::draw_with_replica_counts,
            ClusterScenario::draw_with_tables,
            ClusterScenario::draw_with_holes,
            ClusterScenario::draw_with_backups,
        ];
        kinds[Rng::new(seed ^ 0x17E6).index(kinds.len())](seed).with_item_registers()
    }

    /// Sends all calls to linearizable items.
    pub(crate) fn with_item_registers(mut self) -> ClusterScenario {
        let (mut rng, options) = (Rng::new(self.options.seed ^ 0x17E7), &mut self.options);
        if !options.mix.targets.iter().any(|it| it.namespace == REGISTERS) {
            call_registers(options, &mut rng);
        }
        options.mix.targets.retain(|it| it.namespace == REGISTERS);
        let items = &mut options.mix.targets[0];
        (items.namespace, items.keys) = (ITEM_REGISTERS, items.keys.max([3, 6, 12][rng.index(3)]));
        options.scans = Some(ScanMix { one_in: rng.between(1, 3), neighbours: rng.index(8) });
        (options.finalized, options.replicas_few) = (true, 0);
        self.feeds.iter_mut().for_each(|feeds| feeds.is_linearizable = true);
        self
    }
}

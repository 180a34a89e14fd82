//! The scenarios in which the attempts of hedged writes race with each other and with later writes.

use annulus_engine::sim::Rng;
use annulus_net::wire::fields::{Level, OperationFlags};

use super::{ClusterScenario, MS};
use crate::calls::Target;
use crate::cluster::{LWW, REGISTERS};

impl ClusterScenario {
    /// A scenario of locks and `lww` keys that hedging clients share with clients that do not hedge, with all other
    /// faults. In some seeds a node joins, or hedging becomes available during the run.
    #[must_use]
    pub fn draw_with_hedges(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x4ED6);
        let mut scenario = ClusterScenario::draw(seed);
        let options = &mut scenario.options;
        (options.nodes, options.replicas) =
            [(3, 3), (3, 3), (3, 3), (4, 3), (5, 3), (5, 5)][rng.index(6)];
        (options.hedging_clients, options.clients, options.pause_max) = (4, 2, 30 * MS);
        options.disk_nanos_max = options.disk_nanos_max.min(2 * MS);
        let locks = Target {
            namespace: REGISTERS,
            keys: 3,
            weights: [5, 1, 4, 8, 2],
            ttl_one_in: [0, 1, 2][rng.index(3)],
        };
        let lww = Target {
            namespace: LWW,
            keys: 3,
            weights: [6, 8, 2, 1, 1],
            ttl_one_in: [0, 4][rng.index(2)],
        };
        let mix = &mut options.mix;
        mix.targets = match rng.below(4) {
            0 => vec![locks],
            1 => vec![lww],
            _ => vec![locks, lww],
        };
        mix.levels = vec![Level::Default, Level::Quorum, Level::ONE];
        mix.flags = vec![OperationFlags::default(), OperationFlags::STRICT];
        mix.deadline_ms = (100, 800);
        (options.finalized, options.older_format, scenario.finalizations) = (seed % 4 != 3, 4, 3);
        if options.replicas == 3 && rng.one_in(5) {
            (options.spares, scenario.kills) = (1, 1);
        }
        scenario.severity.fault_count = scenario.severity.fault_count.min(5);
        (scenario.chapters, scenario.nanos) = (1, rng.between(2_000, 3_000) * MS);
        scenario
    }

    /// The same with hedged reads and batches.
    #[must_use]
    pub fn draw_with_hedged_batches(seed: u64) -> ClusterScenario {
        let mut scenario = ClusterScenario::draw_with_hedges(seed);
        scenario.options.hedges_batches = true;
        scenario.options.mix.targets.iter_mut().for_each(|target| target.keys = 6);
        scenario
    }

    /// The same in two data centres, where almost every hedge is sent before the first attempt can have ended.
    #[must_use]
    pub fn draw_with_distant_hedges(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0xD157);
        let mut scenario = ClusterScenario::draw_with_hedged_batches(seed);
        let options = &mut scenario.options;
        (options.nodes, options.replicas, options.replicas_far) =
            [(4, 3, 1), (4, 4, 2), (5, 4, 2), (6, 4, 2), (6, 6, 3)][rng.index(5)];
        options.far_nanos = [2 * MS, 20 * MS, 40 * MS][rng.index(3)];
        options.mix.levels = vec![Level::Default, Level::Default, Level::Each, Level::Global];
        options.mix.deadline_ms = (300, 1_500);
        (options.spares, scenario.kills) = (0, 0);
        scenario
    }
}

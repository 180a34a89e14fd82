//! Linearizable keys that clients compete for, and that expire while clients renew them.

use annulus_engine::options::Durability;
use annulus_engine::sim::Rng;
use annulus_net::wire::fields::{Level, OperationFlags};

use super::{ClusterScenario, MS};
use crate::calls::Target;
use crate::cluster::REGISTERS;

impl ClusterScenario {
    /// A scenario of locks that are acquired, read and renewed, mostly on nodes whose clocks differ, with all other faults.
    #[must_use]
    pub fn draw_locks(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x10C5);
        let mut scenario = ClusterScenario::draw_registers(seed);
        let options = &mut scenario.options;
        options.mix.targets = vec![Target {
            namespace: REGISTERS,
            keys: 3,
            weights: [12, 0, 0, 3, 3],
            ttl_one_in: 1,
        }];
        (options.clients, options.pause_max) = (6, 30 * MS);
        scenario.severity.skew_us =
            if options.nodes == 1 { 0 } else { [0, 100_000, 200_000, 3_000_000][rng.index(4)] };
        scenario.nanos = scenario.nanos.clamp(2_000 * MS, 4_000 * MS);
        scenario
    }

    /// A scenario of requests that arrive together for two keys, so that they share rounds, with all other faults.
    #[must_use]
    pub fn draw_busy_keys(seed: u64) -> ClusterScenario {
        let kinds: [fn(u64) -> ClusterScenario; 4] = [
            ClusterScenario::draw_registers,
            ClusterScenario::draw_periodic_registers,
            ClusterScenario::draw_locks,
            ClusterScenario::draw_with_hedges,
        ];
        let mut scenario = kinds[Rng::new(seed ^ 0xB5E7).index(kinds.len())](seed);
        let options = &mut scenario.options;
        options.mix.targets.truncate(1);
        (options.mix.targets[0].namespace, options.mix.targets[0].keys) = (REGISTERS, 2);
        options.mix.levels.extend([Level::Default; 6]);
        (options.clients, options.pause_max, options.gather_nanos) = (10, 10 * MS, 40 * MS);
        scenario.nanos = scenario.nanos.clamp(1_500 * MS, 4_000 * MS);
        scenario
    }

    /// A scenario of a single node whose clients write a few keys at the same time and repeat their writes, with all
    /// other faults. In some seeds clients hedge, records move to tables, or a second node joins.
    #[must_use]
    pub fn draw_single_registers(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x51A6);
        let mut scenario = ClusterScenario::draw(seed);
        let options = &mut scenario.options;
        (options.nodes, options.replicas, options.durability) = (1, 1, Durability::Sync);
        let keys = [2, 5, 12][rng.index(3)];
        options.mix.targets =
            vec![Target { namespace: REGISTERS, keys, weights: [4, 6, 3, 4, 4], ttl_one_in: 0 }];
        options.mix.levels = vec![Level::Default];
        options.mix.flags = vec![OperationFlags::default()];
        (options.clients, options.pause_max, options.gather_nanos) = (8, 10 * MS, 40 * MS);
        if options.finalized && rng.one_in(2) {
            options.hedging_clients = 2;
        }
        if rng.one_in(4) {
            (options.spares, scenario.kills) = (1, 1);
        }
        if rng.one_in(3) {
            (options.has_cache, scenario.flushes) = (rng.one_in(2), rng.between(5, 20));
        }
        scenario.nanos = scenario.nanos.clamp(1_500 * MS, 3_000 * MS);
        scenario.with_expiring_registers()
    }

    /// Gives TTLs to the linearizable keys of every third seed. A value can return if the cluster's clock is set back, so
    /// this skips the seeds that set back the clock of a single node, or many clocks long after an expiry.
    pub(crate) fn with_expiring_registers(mut self) -> ClusterScenario {
        let is_set_back = match self.options.nodes {
            1 => self.severity.skew_us + self.steps > 0,
            _ => self.steps > 0 && self.chapters > 1,
        };
        let has_ttls = Rng::new(self.options.seed ^ 0x77E5).one_in(3) && !is_set_back;
        for target in self.options.mix.targets.iter_mut().filter(|it| it.namespace == REGISTERS) {
            target.ttl_one_in = if has_ttls { 2 } else { 0 };
        }
        self
    }
}

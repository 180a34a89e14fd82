//! Scenarios of the drivers' locks: linearizable keys under all faults that their guarantees allow, with clients that
//! compete for a lock.
//!
//! Invariant: a scenario follows from its seed.

use annulus_engine::sim::Rng;

use crate::checker::Tally;
use crate::cluster::{LeaseRules, SimCluster};
use crate::cluster_scenario::ClusterScenario;

const MS: u64 = 1_000_000;

/// A scenario.
#[derive(Clone, Debug)]
pub struct LeaseScenario {
    /// The cluster, its other clients and its faults.
    pub cluster: ClusterScenario,
    /// The clients of the locks.
    pub rules: LeaseRules,
}

impl LeaseScenario {
    /// A scenario whose clocks agree within the allowed offset, or in which one of them is wrong.
    #[must_use]
    pub fn draw(seed: u64) -> LeaseScenario {
        let has_wrong_clock = Rng::new(seed ^ 0x1EA5).one_in(4);
        let mut cluster = match has_wrong_clock {
            true => ClusterScenario::draw_with_one_wrong_clock(seed),
            false => ClusterScenario::draw_registers(seed),
        };
        cluster.severity.skew_us = cluster.severity.skew_us.min(200_000);
        cluster.nanos = cluster.nanos.max(8_000 * MS);
        let options = &mut cluster.options;
        options.finalized |= has_wrong_clock;
        options.pause_max = options.pause_max.max(200 * MS);
        LeaseScenario {
            cluster,
            rules: LeaseRules { uses_boot_clock: true, checks_clean_up: !has_wrong_clock },
        }
    }

    /// Runs the scenario, and returns the number of acquisitions and the unproved results.
    ///
    /// # Errors
    /// A description of the violations.
    pub fn run(&self) -> Result<(u64, Tally), String> {
        let mut cluster = SimCluster::new(&self.cluster.options);
        cluster.add_lock_clients(self.rules);
        self.cluster.start_all(&mut cluster)?;
        let stats = self.cluster.run_on(&mut cluster)?;
        Ok((cluster.lock_acquisitions(), stats.tally))
    }
}

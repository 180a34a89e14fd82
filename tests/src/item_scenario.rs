//! Scenarios of clients that write ordered items and read ranges, during any kind of topology change and with all
//! other faults.
//!
//! The faults and the healing are those of a [`ClusterScenario`]. Afterwards every group is read from all replicas,
//! and `item_history.rs` checks all pages.
//!
//! Invariant: a scenario follows from its seed.

use annulus_engine::options::Durability;
use annulus_engine::sim::Rng;
use annulus_net::wire::Level;

use crate::cluster::{ItemOptions, SimCluster};
use crate::cluster_scenario::ClusterScenario;
use crate::item_history::ItemStats;

const MS: u64 = 1_000_000;

/// A scenario.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ItemScenario {
    /// The cluster and its faults.
    pub cluster: ClusterScenario,
    items: ItemOptions,
}

impl ItemScenario {
    /// A scenario as the swarm runs it.
    #[must_use]
    pub fn draw(seed: u64) -> ItemScenario {
        let mut rng = Rng::new(seed ^ 0x17E5);
        let kinds: [fn(u64) -> ClusterScenario; 8] = [
            ClusterScenario::draw,
            ClusterScenario::draw,
            ClusterScenario::draw,
            ClusterScenario::draw_with_members,
            ClusterScenario::draw_with_killed_joiner,
            ClusterScenario::draw_with_splits,
            ClusterScenario::draw_with_data_centres,
            ClusterScenario::draw_with_copies_that_move,
        ];
        let mut cluster = kinds[rng.index(kinds.len())](seed);
        let options = &mut cluster.options;
        (options.clients, options.finalized, options.durability) = (0, true, Durability::Sync);
        // A batch takes many disk operations.
        options.disk_nanos_max = options.disk_nanos_max.min(5 * MS);
        cluster.nanos = cluster.nanos.max(2_000 * MS);
        // The fewest replicas of a key at any time. A data centre has at most one on each of its nodes.
        let nodes = u8::try_from(options.nodes).expect("a few");
        let placed = |(near, far): &(u8, u8)| nodes.div_ceil(2).min(*near) + (nodes / 2).min(*far);
        let replicas = match options.replicas_begin {
            0 => options.replicas,
            _ => cluster
                .moves
                .1
                .iter()
                .map(placed)
                .fold(placed(&(options.replicas_begin, 0)), u8::min),
        };
        let quorum = (Level::Quorum, replicas / 2 + 1);
        let mut levels = match options.replicas_far {
            0 => vec![(Level::Default, quorum.1), quorum],
            _ => vec![
                (Level::Default, 1),
                (Level::Local, 1),
                (Level::Each, quorum.1),
                (Level::Global, quorum.1),
            ],
        };
        levels.extend([(Level::ONE, 1), quorum, (Level::All, replicas)]);
        // In a large group, a replica can lack more items than the page of another replica lists.
        let (items, batch_max, requests) =
            [(12, 3, 300), (100, 20, 150), (900, 300, 50)][rng.index(3)];
        let clients = rng.between(2, 3);
        let items = ItemOptions {
            clients: u32::try_from(clients).expect("a few"),
            items,
            batch_max,
            delete_percent: [30, 60, 95][rng.index(3)],
            levels,
            removals_max: u8::try_from(cluster.changes * cluster.chapters).expect("a few"),
            pause_nanos_max: 2 * cluster.nanos * clients / requests,
        };
        cluster.flushes = [0, 20][rng.index(2)];
        ItemScenario { cluster, items }
    }

    /// Runs the scenario.
    ///
    /// # Errors
    /// A description of the violations.
    pub fn run(&self) -> Result<ItemStats, String> {
        let mut cluster = SimCluster::new(&self.cluster.options);
        cluster.serve_items(&self.items);
        self.cluster.start_all(&mut cluster)?;
        self.cluster.run_on(&mut cluster)?;
        let is_audited = cluster.audit_items();
        let (_, run) = cluster.histories().next().expect("every run has histories");
        let (stats, violations) = cluster.item_history().check(self.cluster.options.replicas, run);
        match (is_audited, violations.is_empty()) {
            (true, true) => Ok(stats),
            (false, _) => Err(self.cluster.report(
                &cluster,
                "the final range reads were not answered",
                &violations,
            )),
            (true, false) => {
                Err(self.cluster.report(&cluster, "guarantees are broken", &violations))
            }
        }
    }
}

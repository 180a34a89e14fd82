//! Scenarios of change feeds: any other cluster scenario, with mirrors that are checked at every cursor.
//!
//! Invariant: a scenario follows from its seed.

use annulus_engine::options::Durability;
use annulus_engine::sim::Rng;
use annulus_net::wire::fields::{Level, OperationFlags};

use crate::calls::Target;
use crate::checker::Tally;
use crate::cluster::{FeedOptions, LWW, REGISTERS, SimCluster};
use crate::cluster_scenario::ClusterScenario;
use crate::fault_plan::ScenarioEvent;

const MS: u64 = 1_000_000;
/// Clients that watch the keys of a linearizable feed.
const WATCHERS: usize = 3;

/// A scenario.
#[derive(Clone, Debug)]
pub struct FeedScenario {
    /// The cluster, its clients and its faults.
    pub cluster: ClusterScenario,
    /// The feeds and their readers.
    pub feeds: FeedOptions,
}

impl FeedScenario {
    /// A scenario with any kind of topology change or clock fault, and with all other faults.
    #[must_use]
    pub fn draw(seed: u64) -> FeedScenario {
        let mut rng = Rng::new(seed ^ 0xFEED);
        let kinds: [fn(u64) -> ClusterScenario; 15] = [
            ClusterScenario::draw,
            ClusterScenario::draw,
            ClusterScenario::draw,
            ClusterScenario::draw_with_members,
            ClusterScenario::draw_with_few_copies,
            ClusterScenario::draw_with_killed_joiner,
            ClusterScenario::draw_with_lost_machines,
            ClusterScenario::draw_with_splits,
            ClusterScenario::draw_with_data_centres,
            ClusterScenario::draw_with_copies_that_move,
            ClusterScenario::draw_with_mixed_shard_counts,
            ClusterScenario::draw_with_placements,
            ClusterScenario::draw_with_restores,
            ClusterScenario::draw_with_clocks,
            ClusterScenario::draw_with_drives,
        ];
        let mut cluster = kinds[rng.index(kinds.len())](seed);
        cluster.nanos = cluster.nanos.max(3_000 * MS);
        let options = &mut cluster.options;
        options.finalized = true;
        options.pause_max = options.pause_max.max(40 * MS);
        let target = Target { namespace: LWW, keys: 12, weights: [2, 8, 4, 0, 0], ttl_one_in: 6 };
        options.mix.targets.retain(|target| target.namespace != LWW);
        options.mix.targets.insert(0, target);
        let mut feeds = FeedOptions::default();
        (feeds.readers, feeds.is_erratic) = (2, true);
        feeds.pause_max = [5, 50, 400][rng.index(3)] * MS;
        // Only these scenarios keep the majority that a change of the schema needs.
        feeds.changes_retention = options.spares > 0 && rng.one_in(3);
        feeds.allows_missing_nodes = seed.is_multiple_of(2);
        FeedScenario { cluster, feeds }
    }

    /// The same with the feed of a linearizable namespace, and with clients that watch its keys.
    #[must_use]
    pub fn draw_linearizable(seed: u64) -> FeedScenario {
        let mut rng = Rng::new(seed ^ 0x3A7C);
        let FeedScenario { mut cluster, mut feeds } = FeedScenario::draw(seed);
        if seed.is_multiple_of(4) {
            cluster = ClusterScenario::draw_with_drives(seed);
        }
        let options = &mut cluster.options;
        // A single node with `periodic` durability can lose acknowledged writes.
        if options.nodes == 1 {
            options.durability = Durability::Sync;
        }
        (options.finalized, feeds.is_linearizable) = (true, true);
        // As in the drivers, most readers need only a majority. Those that end are checked more strictly.
        feeds.needs_majority = seed % 8 < 6;
        feeds.allows_missing_nodes |= feeds.needs_majority;
        feeds.catches_up = feeds.needs_majority && seed.is_multiple_of(3);
        let (mix, keys) = (&mut options.mix, [3, 12][rng.index(2)]);
        mix.targets =
            vec![Target { namespace: REGISTERS, keys, weights: [5, 6, 3, 2, 3], ttl_one_in: 0 }];
        (mix.levels, mix.flags) = (vec![Level::Default], vec![OperationFlags::default()]);
        FeedScenario { cluster: cluster.with_expiring_registers(), feeds }
    }

    /// The same with keys that are ordered items.
    pub(crate) fn draw_linearizable_items(seed: u64) -> FeedScenario {
        let FeedScenario { cluster, feeds } = FeedScenario::draw_linearizable(seed);
        FeedScenario { cluster: cluster.with_item_registers(), feeds }
    }

    /// Runs the scenario, and returns the number of cursors that were checked.
    ///
    /// # Errors
    /// A description of the violations.
    pub fn run(&self) -> Result<usize, String> {
        self.run_with_tally().map(|(cursors, _)| cursors)
    }

    /// Like [`Self::run`], and also returns the unproved results.
    ///
    /// # Errors
    /// A description of the violations.
    pub fn run_with_tally(&self) -> Result<(usize, Tally), String> {
        self.run_with_watches().map(|(cursors, _, tally)| (cursors, tally))
    }

    /// Like [`Self::run_with_tally`], and also returns the number of watches that a write has ended.
    ///
    /// # Errors
    /// A description of the violations.
    pub fn run_with_watches(&self) -> Result<(usize, u64, Tally), String> {
        let mut cluster = SimCluster::new(&self.cluster.options);
        if self.feeds.is_linearizable {
            (0..WATCHERS).for_each(|_| cluster.add_watcher());
        }
        cluster.add_feeds(self.feeds);
        cluster.start_in_turn();
        self.cluster.start_all(&mut cluster)?;
        if self.cluster.options.seed % 4 < 2 && self.cluster.options.spares == 0 {
            self.stop_a_node(&mut cluster);
        }
        let stats = self.cluster.run_on(&mut cluster)?;
        Ok((cluster.feed_cursors(), cluster.woken_watches(), stats.tally))
    }

    /// Lets a node hand over, so that the first faults strike while cursors pass it.
    fn stop_a_node(&self, cluster: &mut SimCluster) {
        let mut rng = Rng::new(self.cluster.options.seed ^ 0x5709);
        let members = cluster.member_numbers();
        let [stopped, other] = [(); 2].map(|()| members[rng.index(members.len())]);
        let cut = ScenarioEvent::Cut(stopped, other);
        let next = match rng.below(4) {
            0 => vec![ScenarioEvent::Stop(other), ScenarioEvent::Start(other)],
            1 => vec![ScenarioEvent::Crash(other), ScenarioEvent::Start(other)],
            2 => vec![cut, ScenarioEvent::Start(stopped)],
            _ => Vec::new(),
        };
        for event in [ScenarioEvent::Stop(stopped)].into_iter().chain(next) {
            cluster.drive(rng.between(1_000, 2_500) * MS);
            cluster.note(format!("{event:?}"));
            event.strike(cluster);
        }
    }
}

//! The table of random scenarios, and the seeds that each tier of tests runs. The simulation tests and `swarm` share it.
//!
//! Invariant: a scenario is a function of its name and its seed.

use std::ops::Range;

use annulus_engine::sim::Rng;

use crate::availability::AvailabilityScenario;
use crate::checker::Tally;
use crate::cluster_scenario::{ClusterScenario, ScenarioStats};
use crate::concurrent_scenario;
use crate::engine_scenario::{self, CrashScenario};
use crate::faults;
use crate::feed_scenario::FeedScenario;
use crate::item_scenario::ItemScenario;
use crate::lease_scenario::LeaseScenario;
use crate::log_scenario::{self, LogScenario};
use crate::redis_scenario::RedisScenario;
use crate::workload::Mix;

/// The seeds of every scenario that `cargo test` runs.
pub const DEFAULT_SEEDS: Range<u64> = 19..22;
/// The further seeds of every scenario that `.ci/run full` runs.
pub const EXTENDED_SEEDS: Range<u64> = DEFAULT_SEEDS.end..32;

/// Every scenario: its name, its function, and [`Scenario::feature_seeds`].
pub const SCENARIOS: &[Scenario] = &[
    other("log", run_log, 0..0),
    other("model", run_model, 0..0),
    other("crash", run_crash, 0..0),
    other("concurrent", run_concurrent, 0..0),
    other("faults", run_faults, 0..0),
    other("damage", run_damage, 0..0),
    cluster("cluster", ClusterScenario::draw, 0..60),
    cluster("namespaces", ClusterScenario::draw_with_operators, 0..20),
    cluster("registers", ClusterScenario::draw_registers, 0..60),
    cluster("periodic", ClusterScenario::draw_periodic_registers, 0..20),
    cluster("order", ClusterScenario::draw_with_bursts, 0..40),
    cluster("pipelines", ClusterScenario::draw_with_pipelines, 0..0),
    cluster("locks", ClusterScenario::draw_locks, 0..0),
    cluster("busy-keys", ClusterScenario::draw_busy_keys, 0..0),
    cluster("single-registers", ClusterScenario::draw_single_registers, 0..24),
    cluster("hedges", ClusterScenario::draw_with_hedges, 0..32),
    cluster("hedged-batches", ClusterScenario::draw_with_hedged_batches, 0..8),
    cluster("distant-hedges", ClusterScenario::draw_with_distant_hedges, 0..8),
    cluster("batches", ClusterScenario::draw_with_batches, 0..8),
    cluster("register-batches", ClusterScenario::draw_with_register_batches, 0..3),
    cluster("tables", ClusterScenario::draw_with_tables, 0..20),
    cluster("scans", ClusterScenario::draw_with_scans, 20..36),
    cluster("members", ClusterScenario::draw_with_members, 0..40),
    cluster("joins", ClusterScenario::draw_with_killed_joiner, 0..30),
    cluster("losses", ClusterScenario::draw_with_lost_machines, 0..12),
    cluster("few", ClusterScenario::draw_with_few_copies, 0..20),
    cluster("dcs", ClusterScenario::draw_with_data_centres, 0..40),
    cluster("splits", ClusterScenario::draw_with_splits, 0..40),
    cluster("shards", ClusterScenario::draw_with_mixed_shard_counts, 0..16),
    cluster("placement", ClusterScenario::draw_with_placements, 0..12),
    cluster("clocks", ClusterScenario::draw_with_clocks, 0..60),
    cluster("ttls", ClusterScenario::draw_with_one_wrong_clock, 0..0),
    cluster("restores", ClusterScenario::draw_with_restores, 0..25),
    cluster("drives", ClusterScenario::draw_with_drives, 0..24),
    cluster("breakdowns", ClusterScenario::draw_with_breakdowns, 0..12),
    cluster("removals", ClusterScenario::draw_with_removals, 0..20),
    cluster("holes", ClusterScenario::draw_with_holes, 0..24),
    cluster("copies", ClusterScenario::draw_with_copies_that_move, 0..40),
    cluster("counts", ClusterScenario::draw_with_replica_counts, 0..12),
    cluster("users", ClusterScenario::draw_with_users, 0..40),
    cluster("backups", ClusterScenario::draw_with_backups, 0..24),
    cluster("archives", ClusterScenario::draw_with_archive, 8..28),
    other("redis", run_redis, 0..16),
    other("increments", run_increments, 0..8),
    other("items", run_items, 0..10),
    cluster("default-items", ClusterScenario::draw_default_items, 0..20),
    cluster("register-items", ClusterScenario::draw_register_items, 0..20),
    Scenario {
        name: "item-watches",
        feature_seeds: 0..0,
        exhaustive_seeds: None,
        body: Body::Tallied(run_item_watches),
    },
    Scenario {
        name: "feed",
        feature_seeds: 0..8,
        exhaustive_seeds: None,
        body: Body::Tallied(run_feed),
    },
    Scenario {
        name: "watches",
        feature_seeds: 0..8,
        exhaustive_seeds: None,
        body: Body::Tallied(run_watches),
    },
    Scenario {
        name: "leases",
        feature_seeds: 0..12,
        exhaustive_seeds: None,
        body: Body::Tallied(run_leases),
    },
    Scenario {
        exhaustive_seeds: Some(AvailabilityScenario::TABLE_SEEDS),
        ..other("availability", run_availability, 0..AvailabilityScenario::IMPAIRMENTS)
    },
];

/// A row of [`SCENARIOS`].
#[derive(Debug)]
pub struct Scenario {
    /// The value of `swarm --scenario`.
    pub name: &'static str,
    /// The seeds that the extended test of the scenario's feature runs. That test also asserts that they reach the
    /// feature often enough.
    pub feature_seeds: Range<u64>,
    /// How many seeds cover all its cases, if their number is fixed.
    pub exhaustive_seeds: Option<u64>,
    body: Body,
}

#[derive(Debug)]
enum Body {
    Cluster(fn(u64) -> ClusterScenario),
    Tallied(fn(u64) -> Tally),
    Other(fn(u64)),
}

impl Scenario {
    /// The scenario with this name, which must exist.
    #[must_use]
    pub fn named(name: &str) -> &'static Scenario {
        SCENARIOS.iter().find(|it| it.name == name).expect("the table contains the name")
    }

    /// Runs one seed, and panics at a violation. Returns the statistics of a [`ClusterScenario`].
    pub fn run(&self, seed: u64) -> Option<ScenarioStats> {
        match self.body {
            Body::Cluster(draw) => Some(draw(seed).run().unwrap_or_else(|found| panic!("{found}"))),
            Body::Tallied(run) => {
                Some(ScenarioStats { tally: run(seed), ..ScenarioStats::default() })
            }
            Body::Other(run) => {
                run(seed);
                None
            }
        }
    }

    /// The shell command that runs this seed again.
    #[must_use]
    pub fn replay_command(&self, seed: u64) -> String {
        format!("tests/swarm.sh --scenario {} --seed {seed}", self.name)
    }
}

/// The [`Scenario::feature_seeds`] of the scenario with this name.
#[must_use]
pub fn feature_seeds(name: &str) -> Range<u64> {
    Scenario::named(name).feature_seeds.clone()
}

/// Runs the feature seeds of a cluster scenario. All must pass, with few unproved results.
pub fn run_feature_seeds(name: &str) -> Vec<ScenarioStats> {
    let run = |seed| Scenario::named(name).run(seed).expect("a cluster scenario has statistics");
    let stats: Vec<_> = feature_seeds(name).map(run).collect();
    assert_mostly_proved(stats.iter().map(|it| it.tally));
    stats
}

/// Panics if unproved results are common in these runs.
pub fn assert_mostly_proved(runs: impl IntoIterator<Item = Tally>) {
    let tally: Tally = runs.into_iter().sum();
    assert!(tally.too_common().is_empty(), "too many {:?}:\n{tally}", tally.too_common());
}

const fn cluster(
    name: &'static str,
    draw: fn(u64) -> ClusterScenario,
    feature_seeds: Range<u64>,
) -> Scenario {
    Scenario { name, feature_seeds, exhaustive_seeds: None, body: Body::Cluster(draw) }
}

const fn other(name: &'static str, run: fn(u64), feature_seeds: Range<u64>) -> Scenario {
    Scenario { name, feature_seeds, exhaustive_seeds: None, body: Body::Other(run) }
}

fn run_log(seed: u64) {
    let mut rng = Rng::new(seed);
    let scenario = LogScenario {
        seed,
        steps: rng.between(20, 600),
        image_one_in: rng.between(1, 60),
        faults: rng.one_in(2),
        periodic: rng.one_in(4),
    };
    log_scenario::run_scenario(scenario);
}

/// Derives a mix of operations from a seed: few keys or many, small values or large.
fn draw_mix(rng: &mut Rng, mix: Mix) -> Mix {
    Mix {
        key_count: [5, 40, 300, 2_000][rng.index(4)],
        value_size_max: [20, 300, 2_000][rng.index(3)],
        large_value: [500, 20_000, 200_000][rng.index(3)],
        ttl_one_in: rng.below(8),
        ..mix
    }
}

fn run_model(seed: u64) {
    let mut rng = Rng::new(seed);
    let operations = rng.index(1_500) + 100;
    engine_scenario::run_model(seed, operations, draw_mix(&mut rng, Mix::default()));
}

fn run_crash(seed: u64) {
    let mut rng = Rng::new(seed);
    let mix = Mix { ttl_one_in: 0, ..draw_mix(&mut rng, Mix::script()) };
    let operations = rng.index(600) + 50;
    let image_one_in = rng.between(5, 80);
    engine_scenario::run_crash(CrashScenario { seed, operations, image_one_in, survivors: 2, mix });
}

fn run_concurrent(seed: u64) {
    let mut rng = Rng::new(seed);
    let crashes = rng.one_in(2);
    let mut mix = draw_mix(&mut rng, Mix::script());
    // A value that expires while the state after a crash is checked would look like a loss.
    mix.ttl_one_in = if crashes { 0 } else { 6 };
    let image_one_in = if crashes { rng.between(10, 80) } else { u64::MAX };
    let operations = rng.index(2_000) + 100;
    let clients = rng.index(30) + 2;
    concurrent_scenario::run_scenario(
        CrashScenario { seed, operations, image_one_in, survivors: 1, mix },
        clients,
    );
}

fn run_faults(seed: u64) {
    let mut rng = Rng::new(seed);
    let mut rules = faults::draw_rules(&mut rng);
    rules.extend(faults::draw_rules(&mut rng));
    let operations = rng.index(600) + 60;
    let mix = draw_mix(&mut rng, Mix::default());
    engine_scenario::run_faults(seed, operations, mix, &rules);
}

fn run_damage(seed: u64) {
    engine_scenario::run_damage(seed, 8, |_| true);
}

fn run_items(seed: u64) {
    if let Err(found) = ItemScenario::draw(seed).run() {
        panic!("{found}");
    }
}

fn run_feed(seed: u64) -> Tally {
    FeedScenario::draw(seed).run_with_tally().unwrap_or_else(|found| panic!("{found}")).1
}

fn run_leases(seed: u64) -> Tally {
    LeaseScenario::draw(seed).run().unwrap_or_else(|found| panic!("{found}")).1
}

fn run_watches(seed: u64) -> Tally {
    FeedScenario::draw_linearizable(seed)
        .run_with_tally()
        .unwrap_or_else(|found| panic!("{found}"))
        .1
}

fn run_item_watches(seed: u64) -> Tally {
    let scenario = FeedScenario::draw_linearizable_items(seed);
    scenario.run_with_tally().unwrap_or_else(|found| panic!("{found}")).1
}

fn run_availability(seed: u64) {
    if let Err(found) = AvailabilityScenario::draw(seed).run() {
        panic!("{found}");
    }
}

fn run_redis(seed: u64) {
    if let Err(found) = RedisScenario::draw(seed).run() {
        panic!("{found}");
    }
}

fn run_increments(seed: u64) {
    if let Err(found) = RedisScenario::draw_with_increments(seed).run() {
        panic!("{found}");
    }
}

//! The swarm: runs scenarios with new seeds on every core until it is stopped. A failure prints one
//! line that replays it; `swarm --help` lists the options.
//!
//! Invariant: a scenario is a function of its kind and its seed, so the printed line suffices to
//! replay it. The exit code is 1 when any scenario failed.

#![forbid(unsafe_code)]

use std::cell::Cell;
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use annulus_engine::sim::Rng;
use annulus_tests::availability::AvailabilityScenario;
use annulus_tests::cluster_scenario::ClusterScenario;
use annulus_tests::concurrent_scenario;
use annulus_tests::engine_scenario::{self, CrashScenario};
use annulus_tests::faults;
use annulus_tests::feed_scenario::FeedScenario;
use annulus_tests::item_scenario::ItemScenario;
use annulus_tests::log_scenario::{self, LogScenario};
use annulus_tests::redis_scenario::RedisScenario;
use annulus_tests::workload::Mix;
use clap::Parser;
use clap::builder::PossibleValuesParser;

/// A kind of scenario: its name and the function that runs a seed.
type Kind = (&'static str, fn(u64));

const KINDS: &[Kind] = &[
    ("log", run_log),
    ("model", run_model),
    ("crash", run_crash),
    ("concurrent", run_concurrent),
    ("faults", run_faults),
    ("damage", run_damage),
    ("cluster", |seed| run_cluster(&ClusterScenario::draw(seed))),
    ("namespaces", |seed| run_cluster(&ClusterScenario::draw_with_operators(seed))),
    ("registers", |seed| run_cluster(&ClusterScenario::draw_registers(seed))),
    ("periodic", |seed| run_cluster(&ClusterScenario::draw_periodic_registers(seed))),
    ("order", |seed| run_cluster(&ClusterScenario::draw_with_bursts(seed))),
    ("batches", |seed| run_cluster(&ClusterScenario::draw_with_batches(seed))),
    ("register-batches", |seed| run_cluster(&ClusterScenario::draw_with_register_batches(seed))),
    ("members", |seed| run_cluster(&ClusterScenario::draw_with_members(seed))),
    ("joins", |seed| run_cluster(&ClusterScenario::draw_with_killed_joiner(seed))),
    ("losses", |seed| run_cluster(&ClusterScenario::draw_with_lost_machines(seed))),
    ("few", |seed| run_cluster(&ClusterScenario::draw_with_few_copies(seed))),
    ("dcs", |seed| run_cluster(&ClusterScenario::draw_with_data_centres(seed))),
    ("splits", |seed| run_cluster(&ClusterScenario::draw_with_splits(seed))),
    ("shards", |seed| run_cluster(&ClusterScenario::draw_with_mixed_shard_counts(seed))),
    ("placement", |seed| run_cluster(&ClusterScenario::draw_with_placements(seed))),
    ("clocks", |seed| run_cluster(&ClusterScenario::draw_with_clocks(seed))),
    ("restores", |seed| run_cluster(&ClusterScenario::draw_with_restores(seed))),
    ("copies", |seed| run_cluster(&ClusterScenario::draw_with_copies_that_move(seed))),
    ("counts", |seed| run_cluster(&ClusterScenario::draw_with_replica_counts(seed))),
    ("users", |seed| run_cluster(&ClusterScenario::draw_with_users(seed))),
    ("backups", |seed| run_cluster(&ClusterScenario::draw_with_backups(seed))),
    ("archives", |seed| run_cluster(&ClusterScenario::draw_with_archive(seed))),
    ("redis", run_redis),
    ("items", run_items),
    ("feed", run_feed),
    ("availability", run_availability),
];

thread_local! {
    /// The kind and the seed that this thread runs, for the line that a panic prints.
    static CURRENT_RUN: Cell<(&'static str, u64)> = const { Cell::new(("", 0)) };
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

fn run_cluster(scenario: &ClusterScenario) {
    if let Err(found) = scenario.run() {
        panic!("{found}");
    }
}

fn run_items(seed: u64) {
    if let Err(found) = ItemScenario::draw(seed).run() {
        panic!("{found}");
    }
}

fn run_feed(seed: u64) {
    if let Err(found) = FeedScenario::draw(seed).run() {
        panic!("{found}");
    }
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

/// Runs scenarios with new seeds on every core, until interrupted if no limit is given
#[derive(Debug, Parser)]
#[command(name = "swarm")]
struct Arguments {
    /// Stop after this many seeds, which are the same each time
    #[arg(long, value_name = "COUNT")]
    seeds: Option<u64>,
    /// Begin with this seed [default: 0 with --seeds, else the time of day]
    #[arg(long, value_name = "SEED")]
    first: Option<u64>,
    /// Run this one seed again
    #[arg(long, conflicts_with_all = ["seeds", "first"])]
    seed: Option<u64>,
    /// Stop after this many seconds
    #[arg(long)]
    seconds: Option<u64>,
    /// Run only scenarios of this kind
    #[arg(long, alias = "story", value_name = "KIND", value_parser = PossibleValuesParser::new(KINDS.iter().map(|kind| kind.0)))]
    scenario: Option<String>,
}

#[expect(clippy::disallowed_methods, reason = "the swarm itself runs in real time")]
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock after 1970")
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let count = arguments.seed.map(|_| 1).or(arguments.seeds);
    let by_clock = if count.is_some() { 0 } else { now().as_secs() << 20 };
    let first = arguments.seed.or(arguments.first).unwrap_or(by_clock);
    let last = count.map_or(u64::MAX, |count| first.saturating_add(count));
    let until = arguments.seconds.map(|seconds| now() + Duration::from_secs(seconds));
    let is_selected = |kind: &&Kind| arguments.scenario.as_ref().is_none_or(|name| name == kind.0);

    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        usual(panic);
        let (name, seed) = CURRENT_RUN.get();
        println!(
            "FAILED: cargo run -p annulus-tests --bin swarm -- --scenario {name} --seed {seed}"
        );
    }));
    let (next, completed, failed) = (AtomicU64::new(first), AtomicU64::new(0), AtomicU64::new(0));
    let worker = || {
        while until.is_none_or(|until| now() < until) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= last {
                break;
            }
            for (name, scenario) in KINDS.iter().filter(is_selected) {
                CURRENT_RUN.set((name, seed));
                completed.fetch_add(1, Ordering::Relaxed);
                if catch_unwind(AssertUnwindSafe(|| scenario(seed))).is_err() {
                    failed.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    };
    thread::scope(|threads| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            threads.spawn(worker);
        }
    });
    let (completed, failed) = (completed.into_inner(), failed.into_inner());
    println!("{completed} scenarios, {failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

//! The swarm: runs scenarios with new seeds on every core until it is stopped. A failure prints one
//! line that replays it; `swarm --help` lists the options.
//!
//! Invariant: a scenario is a function of its kind and its seed, so the printed line suffices to
//! replay it. The exit code is 1 when any scenario failed, or when excused or undecided results are common.

#![forbid(unsafe_code)]

use std::cell::Cell;
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use annulus_tests::checker::Tally;
use annulus_tests::cluster::logging::print_log;
use annulus_tests::scenarios::{SCENARIOS, Scenario};
use clap::Parser;
use clap::builder::PossibleValuesParser;

thread_local! {
    /// The kind and the seed that this thread runs, for the line that a panic prints.
    static CURRENT_RUN: Cell<Option<(&'static Scenario, u64)>> = const { Cell::new(None) };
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
    /// Print the log of the nodes, with a filter such as `info` or `annulus_node::anti_entropy=debug`
    #[arg(long, value_name = "FILTER", requires = "seed")]
    log: Option<String>,
    /// Stop after this many seconds
    #[arg(long)]
    seconds: Option<u64>,
    /// Run only scenarios of this kind
    #[arg(long, alias = "story", value_name = "KIND", value_parser = PossibleValuesParser::new(SCENARIOS.iter().map(|it| it.name)))]
    scenario: Option<String>,
    /// Print the name of each scenario, and how many seeds cover all its cases if their number is fixed
    #[arg(long, exclusive = true)]
    list: bool,
}

#[expect(clippy::disallowed_methods, reason = "the swarm itself runs in real time")]
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock after 1970")
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.list {
        for scenario in SCENARIOS {
            match scenario.exhaustive_seeds {
                Some(count) => println!("{} {count}", scenario.name),
                None => println!("{}", scenario.name),
            }
        }
        return ExitCode::SUCCESS;
    }
    if let Some(Err(error)) = arguments.log.as_deref().map(print_log) {
        eprintln!("invalid log filter: {error}");
        return ExitCode::FAILURE;
    }
    let count = arguments.seed.map(|_| 1).or(arguments.seeds);
    let by_clock = if count.is_some() { 0 } else { now().as_secs() << 20 };
    let first = arguments.seed.or(arguments.first).unwrap_or(by_clock);
    let last = count.map_or(u64::MAX, |count| first.saturating_add(count));
    let until = arguments.seconds.map(|seconds| now() + Duration::from_secs(seconds));
    let is_selected =
        |kind: &&Scenario| arguments.scenario.as_ref().is_none_or(|name| name == kind.name);

    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        usual(panic);
        if let Some((scenario, seed)) = CURRENT_RUN.get() {
            println!("FAILED: {}", scenario.replay_command(seed));
        }
    }));
    let (next, completed, failed) = (AtomicU64::new(first), AtomicU64::new(0), AtomicU64::new(0));
    let worker = || {
        let mut tally = Tally::default();
        while until.is_none_or(|until| now() < until) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= last {
                break;
            }
            for scenario in SCENARIOS.iter().filter(is_selected) {
                CURRENT_RUN.set(Some((scenario, seed)));
                completed.fetch_add(1, Ordering::Relaxed);
                match catch_unwind(AssertUnwindSafe(|| scenario.run(seed))) {
                    Ok(stats) => tally = stats.iter().map(|it| it.tally).chain([tally]).sum(),
                    Err(_) => _ = failed.fetch_add(1, Ordering::Relaxed),
                }
            }
        }
        tally
    };
    let tally: Tally = thread::scope(|threads| {
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        let workers: Vec<_> = (0..cores).map(|_| threads.spawn(worker)).collect();
        workers.into_iter().map(|it| it.join().expect("a worker catches panics")).sum()
    });
    let (completed, failed) = (completed.into_inner(), failed.into_inner());
    let too_common = tally.too_common();
    for name in &too_common {
        println!("FAILED: too many {name}");
    }
    println!("{tally}{completed} scenarios, {failed} failed");
    if failed == 0 && too_common.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

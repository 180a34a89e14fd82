//! `annulus-bench sweep`: raises the rate of an open loop until a latency target is missed.
//!
//! Invariant: the reported rate was measured and met the target, and every measured rate above it missed the
//! target twice, unless the sweep ended early.

use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, Args};
use serde::Serialize;

use super::{Failed, Measurement, RunCommand, Session, command_line, exit_code, usage_error};
use crate::page::{self, sweep::Point};
use crate::terminal::{escape, print_message};

/// A step must send this fraction of its scheduled requests before its end.
const SENT_FRACTION_MIN: f64 = 0.98;

/// Flags of `sweep`.
#[derive(Args, Clone, Debug)]
#[command(
    mut_args(for_sweep),
    after_help = "Example:\n  annulus-bench sweep --latency 1ms --workload b --preload --html sweep.html\n\n\
     Ctrl-C stops the sweep and prints the steps so far. A missed target does not change the exit code; \
     the other exit codes are those of `run`."
)]
pub(crate) struct SweepArgs {
    /// The latency target, such as 500us or 2ms.
    #[arg(long, value_parser = humantime::parse_duration)]
    latency: Duration,
    /// The percentile that must meet the target.
    #[arg(long, default_value_t = 99.0)]
    percentile: f64,
    /// Factor by which each step raises the rate.
    #[arg(long, default_value_t = 1.5)]
    factor: f64,
    /// Stop at this rate, even if it meets the target.
    #[arg(long, value_parser = crate::counts::parse_rate)]
    max_rate: Option<f64>,
    /// Number of times to halve the gap between the highest rate that met the target and the lowest that
    /// missed it.
    #[arg(long, default_value_t = 2)]
    refine: u8,
    #[command(flatten)]
    run: RunCommand,
}

/// Adapts a flag of `run`.
fn for_sweep(flag: Arg) -> Arg {
    match flag.get_id().as_str() {
        "rate" => flag.default_value("1000").help("Requests per second in the first step"),
        "duration" => flag.help("Duration of each step"),
        "depth" => flag.default_value("16"),
        "html" => {
            flag.help("Write an HTML page that plots latency against throughput to this file")
        }
        "ops" | "trace" | "hdr" | "hdr_log" | "add" => flag.hide(true),
        _ => flag,
    }
}

/// Measures, prints the result and returns the exit code.
pub(crate) fn main(args: &SweepArgs) -> ExitCode {
    match measure_and_print(args) {
        Ok(code) => ExitCode::from(code),
        Err(failed) => {
            print_message(&failed.message);
            ExitCode::from(failed.code)
        }
    }
}

fn check(args: &SweepArgs) -> Result<(), Failed> {
    let base = &args.run.base;
    let first = base.rate.unwrap_or(f64::NAN);
    let rules = [
        (!args.latency.is_zero(), "--latency must be above 0"),
        ((1.0..=100.0).contains(&args.percentile), "--percentile must be 1 to 100, such as 99.9"),
        ((1.01..=100.0).contains(&args.factor), "--factor must be 1.01 to 100"),
        ((1.0..=1e9).contains(&first), "--rate must be 1 to 1000000000"),
        (args.max_rate.is_none_or(|max| max >= first), "--max-rate must be at least --rate"),
        (!base.duration.is_zero(), "--duration must be above 0"),
        (args.run.hdr_log.is_none(), "sweep does not support --hdr-log; use it with `run`"),
        (
            base.ops.is_none() && args.run.trace.is_none() && base.hdr.is_none() && !base.add,
            "sweep does not support --ops, --trace, --hdr and --add; use them with `run`",
        ),
    ];
    rules.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, rule)| Err(usage_error(rule)))
}

/// Chooses the rate of each step from the results so far.
#[derive(Debug)]
struct Search {
    factor: f64,
    max_rate: f64,
    refinements: u8,
    /// The highest rate that met the target, and the lowest that missed it twice.
    met: Option<f64>,
    missed: Option<f64>,
    is_repeating: bool,
}

impl Search {
    fn new(args: &SweepArgs) -> Search {
        Search {
            factor: args.factor,
            max_rate: args.max_rate.unwrap_or(f64::INFINITY),
            refinements: args.refine,
            met: None,
            missed: None,
            is_repeating: false,
        }
    }

    /// Records the result of a step, and returns the next rate.
    fn next(&mut self, rate: f64, verdict: Verdict) -> Option<f64> {
        // A single stall must not end the sweep.
        self.is_repeating = verdict != Verdict::Met && !self.is_repeating;
        match verdict {
            Verdict::Met => self.met = Some(rate),
            _ if self.is_repeating => return Some(rate),
            _ => self.missed = Some(rate),
        }
        let met = self.met?;
        let Some(missed) = self.missed else {
            return (met < self.max_rate).then(|| (met * self.factor).ceil().min(self.max_rate));
        };
        self.refinements = self.refinements.checked_sub(1)?;
        Some(met.midpoint(missed).round()).filter(|middle| met < *middle && *middle < missed)
    }
}

/// Whether a step met the target, or else why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Met,
    Errors,
    Latency,
    Throughput,
}

impl Verdict {
    fn text(self) -> &'static str {
        match self {
            Verdict::Met => "met",
            Verdict::Errors => "errors",
            Verdict::Latency => "too slow",
            Verdict::Throughput => "fell behind",
        }
    }
}

#[derive(Debug, Serialize)]
struct Step {
    rate: f64,
    /// Latency at the percentile of the target.
    percentile_us: f64,
    verdict: Verdict,
    run: Measurement,
}

impl Step {
    fn new(args: &SweepArgs, rate: f64, run: Measurement) -> Step {
        let nanos = run.report.latencies(None).value_at_percentile(args.percentile);
        let scheduled = (rate * args.run.base.duration.as_secs_f64()).ceil();
        let sent = scheduled - run.report.overdue_at_end as f64;
        let has_wrong_values = run.summary.wrong.is_some_and(|count| count > 0);
        let verdict = if run.summary.errors > 0 || run.summary.lost.is_some() || has_wrong_values {
            Verdict::Errors
        } else if Duration::from_nanos(nanos) > args.latency {
            Verdict::Latency
        } else if run.unsent > 0 || sent < (SENT_FRACTION_MIN * scheduled).floor() {
            Verdict::Throughput
        } else {
            Verdict::Met
        };
        Step { rate, percentile_us: nanos as f64 / 1000.0, verdict, run }
    }

    /// The percentage of reads that found a value, or a dash without reads.
    fn hits_text(&self) -> String {
        match self.run.summary.reads_us.count {
            0 => "-".to_owned(),
            _ => format!("{:.1}", self.run.summary.hits * 100.0),
        }
    }

    fn row(&self) -> String {
        let summary = &self.run.summary;
        let codes: Vec<&str> = self.run.warnings.iter().map(|warning| warning.code).collect();
        let row = format!(
            "{:>9.0} {:>9.0} {:>9} {:>10} {:>7}  {:11} {}",
            self.rate,
            summary.throughput_ops,
            crate::counts::latency_cell(summary.latency_us.p50),
            crate::counts::latency_cell(self.percentile_us),
            self.hits_text(),
            self.verdict.text(),
            codes.join(",")
        );
        row.trim_end().to_owned()
    }
}

/// The results of a sweep. Serialized, it is the document that `--json` prints.
#[derive(Debug, Serialize)]
struct Sweep {
    percentile: f64,
    target_us: f64,
    /// The highest rate that met the target.
    highest_rate: Option<f64>,
    /// Why the sweep ended early.
    #[serde(skip_serializing_if = "Option::is_none")]
    stopped: Option<String>,
    #[serde(skip)]
    exit_code: u8,
    steps: Vec<Step>,
}

impl Sweep {
    /// The last step at each rate, by ascending rate.
    fn final_steps(&self) -> Vec<&Step> {
        let mut steps: Vec<&Step> = self.steps.iter().rev().collect();
        steps.sort_by(|one, two| one.rate.total_cmp(&two.rate));
        steps.dedup_by_key(|step| step.rate);
        steps
    }

    fn conclusion(&self) -> String {
        let target = format!("p{} within {}", self.percentile, page::plot::time(self.target_us));
        let was_missed = self.final_steps().iter().any(|step| step.verdict != Verdict::Met);
        let has_errors = self.final_steps().iter().any(|step| step.verdict == Verdict::Errors);
        match self.highest_rate {
            None if self.stopped.is_some() => format!("no step finished with {target}"),
            None if has_errors => {
                "no rate met the target, because requests failed; fix the errors listed below"
                    .to_owned()
            }
            None => format!("no rate kept {target}; lower --rate or raise --latency"),
            Some(rate) if was_missed => format!("highest rate with {target}: {rate:.0} ops/s"),
            Some(rate) => format!("highest rate with {target}: at least {rate:.0} ops/s"),
        }
    }

    /// The notes of the two steps that determine the result.
    fn notes(&self) -> page::Notes {
        let steps = self.final_steps();
        let met = steps.iter().rfind(|step| step.verdict == Verdict::Met);
        let missed = steps.iter().find(|step| step.verdict != Verdict::Met);
        let mut notes = Vec::new();
        for step in met.into_iter().chain(missed) {
            let reasons = step.run.summary.reasons.iter();
            let errors = reasons.map(|(reason, count)| format!("{count} times: {reason}"));
            let all = errors.chain(step.run.notes());
            notes.extend(all.map(|note| format!("at {:.0} ops/s, {note}", step.rate)));
        }
        notes.extend(self.stopped.iter().map(|why| format!("the sweep ended early: {why}")));
        notes
    }

    fn to_html(&self) -> String {
        let point = |step: &Step| Point {
            rate: step.rate,
            throughput: step.run.summary.throughput_ops,
            p50_us: step.run.summary.latency_us.p50,
            percentile_us: step.percentile_us,
            hits: step.hits_text(),
            miss: (step.verdict != Verdict::Met).then(|| step.verdict.text()),
        };
        let first = self.steps.first().map(|step| &step.run);
        let title = first.map(|run| format!("{} on {}", run.summary.workload, run.summary.target));
        let page = page::sweep::Page {
            title: title.unwrap_or_default(),
            conclusion: self.conclusion(),
            percentile: self.percentile,
            target_us: self.target_us,
            points: self.final_steps().into_iter().map(point).collect(),
            notes: self.notes(),
            command: command_line(),
            began: first.map(|run| run.began.clone()).unwrap_or_default(),
        };
        page.render()
    }
}

/// Measures all steps, and passes each one to `on_step` with its index.
fn measure(args: &SweepArgs, on_step: &mut dyn FnMut(usize, &Step)) -> Result<Sweep, Failed> {
    check(args)?;
    let mut session = Session::open(&args.run)?;
    let (mut search, mut steps, mut stopped) = (Search::new(args), Vec::new(), None);
    let mut next = args.run.base.rate;
    while let Some(rate) = next {
        let threads = session.loads.len();
        for load in &mut session.loads {
            load.rate = Some(rate / threads as f64);
            // With the same seed, a step would read the keys that the previous step left in the cache.
            load.seed = load.seed.wrapping_add(threads as u64);
        }
        let run = match session.measure() {
            Ok(run) => run,
            Err(failed) if steps.is_empty() => return Err(failed),
            Err(failed) => {
                stopped = Some(failed);
                break;
            }
        };
        let summary = &run.summary;
        let is_refused = summary.ops == 0 && summary.errors > 0 && search.met.is_none();
        let refused = is_refused.then(|| "every request failed".to_owned());
        let wrong = summary.first_wrong.as_ref().map(|first| format!("wrong value: {first}"));
        let problem = wrong.or_else(|| summary.lost.clone()).or(refused);
        stopped = problem.map(|message| Failed { message, code: exit_code(summary) });
        if summary.interrupted {
            // An incomplete step shows nothing about its rate.
            stopped.get_or_insert(Failed { message: "interrupted".to_owned(), code: 0 });
            break;
        }
        let step = Step::new(args, rate, run);
        on_step(steps.len(), &step);
        next = search.next(rate, step.verdict).filter(|_| stopped.is_none());
        steps.push(step);
    }
    Ok(Sweep {
        percentile: args.percentile,
        target_us: args.latency.as_nanos() as f64 / 1000.0,
        highest_rate: search.met,
        exit_code: stopped.as_ref().map_or(0, |failed| failed.code),
        stopped: stopped.map(|failed| failed.message),
        steps,
    })
}

fn measure_and_print(args: &SweepArgs) -> Result<u8, Failed> {
    let base = &args.run.base;
    let sweep = measure(args, &mut |index, step| {
        if base.json {
            return;
        }
        if index == 0 {
            let name = format!("p{} us", args.percentile);
            println!(
                "{:>9} {:>9} {:>9} {name:>10} {:>7}  {:11} warnings",
                "rate", "ops/s", "p50 us", "hits %", "result"
            );
        }
        println!("{}", step.row());
    })?;
    if base.json {
        println!("{}", escape(&serde_json::to_string(&sweep).expect("results are plain data")));
    } else {
        let mut text = sweep.conclusion();
        for note in sweep.notes() {
            let _ = write!(text, "\n{note}");
        }
        println!("{}", escape(&text));
    }
    if let Some(path) = &base.html {
        std::fs::write(path, sweep.to_html())
            .map_err(|error| usage_error(format!("{}: {error}", path.display())))?;
    }
    Ok(sweep.exit_code)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::run::fake_redis::with_server;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        sweep: SweepArgs,
    }

    fn args(flags: &str) -> SweepArgs {
        Cli::try_parse_from(std::iter::once("x").chain(flags.split_whitespace())).unwrap().sweep
    }

    /// The rates that a search tries and its result, if `meets` is given each step's index and rate.
    fn rates(flags: &str, meets: fn(usize, f64) -> bool) -> (Vec<f64>, Option<f64>) {
        let mut search = Search::new(&args(&format!("--latency 1ms --factor 2 {flags}")));
        let (mut tried, mut next) = (Vec::new(), Some(10.0));
        while let Some(rate) = next {
            let verdict = if meets(tried.len(), rate) { Verdict::Met } else { Verdict::Latency };
            tried.push(rate);
            next = search.next(rate, verdict);
        }
        (tried, search.met)
    }

    #[test]
    fn search_rises_repeats_a_miss_and_narrows_the_gap() {
        let tried = vec![10.0, 20.0, 40.0, 40.0, 30.0, 35.0, 35.0];
        assert_eq!(rates("", |_, rate| rate <= 33.0), (tried, Some(30.0)));
        assert_eq!(rates("--refine 255", |_, rate| rate <= 33.0).1, Some(33.0));
        assert_eq!(rates("", |_, _| false), (vec![10.0, 10.0], None));
    }

    #[test]
    fn search_survives_single_stalls_and_stops_at_the_maximum() {
        let tried = vec![10.0, 20.0, 20.0, 40.0, 40.0, 50.0];
        assert_eq!(rates("--max-rate 50", |step, _| step != 1 && step != 3), (tried, Some(50.0)));
    }

    #[test]
    fn step_misses_on_latency_errors_or_missing_throughput() {
        let verdict = |flags: &str, change: fn(&mut Measurement)| {
            let (mut run, _) = with_server(|url| {
                let one = args(&format!("--latency 1s --target {url} --conns 1 --ops 10"));
                crate::run::measure(&one.run).unwrap()
            });
            change(&mut run);
            Step::new(&args(flags), 10.0, run).verdict
        };
        assert_eq!(verdict("--latency 1h", |run| run.report.overdue_at_end = 2), Verdict::Met);
        assert_eq!(verdict("--latency 1h", |run| run.summary.errors = 1), Verdict::Errors);
        assert_eq!(verdict("--latency 1h", |run| run.summary.wrong = Some(1)), Verdict::Errors);
        assert_eq!(verdict("--latency 1ns", |_| {}), Verdict::Latency);
        assert_eq!(
            verdict("--latency 1h", |run| run.report.overdue_at_end = 3),
            Verdict::Throughput
        );
        assert_eq!(verdict("--latency 1h", |run| run.unsent = 1), Verdict::Throughput);
    }

    #[test]
    fn sweep_preloads_once_and_reports_an_unreachable_target() {
        let (sweep, commands) = with_server(|url| {
            let flags =
                "--latency 1ns --workload get --keys 500 --preload --conns 2 --duration 50ms";
            measure(&args(&format!("--target {url} {flags}")), &mut |_, _| {}).unwrap()
        });
        assert_eq!(commands.iter().filter(|it| it.starts_with("SET")).count(), 500);
        let json = serde_json::to_value(&sweep).unwrap();
        assert!(json["highest_rate"].is_null() && json["steps"][1]["run"]["depth"] == 16, "{json}");
        assert_eq!((sweep.steps.len(), sweep.final_steps().len(), sweep.exit_code), (2, 1, 0));
        assert!(sweep.to_html().contains("lower --rate or raise --latency"));
    }

    #[test]
    fn conclusion_blames_failed_requests_instead_of_the_latency() {
        let (mut sweep, _) = with_server(|url| {
            let flags = "--latency 1ns --workload put --conns 2 --duration 50ms";
            measure(&args(&format!("--target {url} {flags}")), &mut |_, _| {}).unwrap()
        });
        sweep.steps.last_mut().unwrap().verdict = Verdict::Errors;
        let conclusion = sweep.conclusion();
        assert!(conclusion.contains("requests failed") && !conclusion.contains("--latency"));
    }

    #[test]
    fn sweep_shows_the_hit_rate_and_warns_of_keys_that_were_never_loaded() {
        for (flags, hits, warns) in [
            ("--workload get", "0.0", true),
            ("--workload get --preload", "100.0", false),
            // The fake server drops every value with a TTL at once.
            ("--workload get --preload --ttl 1s", "0.0", true),
            ("--workload put", "-", false),
        ] {
            let (sweep, _) = with_server(|url| {
                let common = "--latency 1h --max-rate 1000 --keys 50 --conns 2 --duration 50ms";
                measure(&args(&format!("--target {url} {common} {flags}")), &mut |_, _| {}).unwrap()
            });
            let (row, html) = (sweep.steps[0].row(), sweep.to_html());
            assert_eq!(row.split_whitespace().nth(4), Some(hits), "{flags}: {row}");
            assert!(html.contains(&format!("<td>{hits}<td>")));
            assert_eq!((row.contains("misses"), html.contains("found a value")), (warns, warns));
        }
    }

    #[test]
    fn invalid_flags_are_refused_with_the_rule() {
        for flag in ["--factor 1", "--percentile 0.99", "--max-rate 5", "--rate inf", "--ops 5"] {
            let failed = check(&args(&format!("--latency 1ms {flag}"))).unwrap_err();
            assert!(failed.message.contains(flag.split(' ').next().unwrap()), "{failed:?}");
        }
        check(&args("--latency 1ms --preset twitter-52")).unwrap();
    }
}

//! `annulus top`: the load of all nodes and namespaces, live on a terminal, else once.
//!
//! Invariant: rates and latencies are those between two looks, from counters that only increase.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use annulus_node::commands::{Attention, ClusterStatus, NodeRow};
use annulus_node::health::ClusterHealth;
use annulus_node::units::Size;
use console::{Key, Term};
use serde::Serialize;
use serde_json::Value;

use crate::cli::admin::attention;
use crate::cli::arguments::{Server, TopArguments};
use crate::cli::nodes::Nodes;
use crate::cli::output::{Output, Table, finish, format_micros, many};
use crate::cli::remote::{failure, parse};
use crate::cli::wait::progress_text;
use crate::cli::{Exit, Failure, Outcome};

/// Namespaces that are shown.
const NAMESPACES_MAX: usize = 15;

/// What all nodes report at a time.
struct ClusterSample {
    at: Instant,
    status: ClusterStatus,
    /// The documents of `stats`, by node.
    stats: BTreeMap<u32, Value>,
}

#[expect(clippy::disallowed_methods, reason = "a tool that watches a cluster, not a shard")]
fn sample(nodes: &mut Nodes) -> Result<ClusterSample, Failure> {
    let status = nodes.status()?;
    let stats = nodes.each(&status, |client| parse(&client.stats().map_err(failure)?));
    Ok(ClusterSample { at: Instant::now(), status, stats: stats.into_iter().collect() })
}

/// The load between two looks.
#[derive(Debug, Serialize)]
struct Load {
    reads: f64,
    writes: f64,
    errors: f64,
    p50_us: Option<f64>,
    p99_us: Option<f64>,
}

#[derive(Serialize)]
struct NodeLoad<'a> {
    #[serde(flatten)]
    row: &'a NodeRow,
    /// Null if the node does not answer.
    rates: Option<Load>,
    connections: Option<u64>,
    memory_bytes: Option<u64>,
}

#[derive(Serialize)]
struct NamespaceLoad {
    name: String,
    reads: f64,
    writes: f64,
    errors: f64,
    /// Keys on all nodes, each copy counted.
    copies: u64,
    /// Their bytes.
    bytes: u64,
}

#[derive(Serialize)]
struct Frame<'a> {
    health: Option<&'a ClusterHealth>,
    nodes: Vec<NodeLoad<'a>>,
    namespaces: Vec<NamespaceLoad>,
    attention: Vec<Attention>,
}

fn number(document: &Value, path: &str) -> u64 {
    document.pointer(path).and_then(Value::as_u64).unwrap_or(0)
}

/// The upper ends of latencies, in microseconds, with the number of new requests.
fn new_latencies(before: &Value, now: &Value) -> Vec<(f64, u64)> {
    let mut all: BTreeMap<u64, i128> = BTreeMap::new();
    for (document, sign) in [(now, 1), (before, -1)] {
        for kind in ["/latency_buckets/read", "/latency_buckets/write"] {
            for bucket in document.pointer(kind).and_then(Value::as_array).into_iter().flatten() {
                let (Some(end), Some(count)) = (bucket[0].as_f64(), bucket[1].as_u64()) else {
                    continue;
                };
                // Positive numbers are ordered as their bits.
                *all.entry(end.to_bits()).or_default() += sign * i128::from(count);
            }
        }
    }
    let counted = all.into_iter().filter(|(_, count)| *count > 0);
    counted.map(|(end, count)| (f64::from_bits(end), u64::try_from(count).unwrap_or(0))).collect()
}

fn quantile(latencies: &[(f64, u64)], part: f64) -> Option<f64> {
    let all: u64 = latencies.iter().map(|it| it.1).sum();
    let mut seen = 0;
    let is_there = |it: &&(f64, u64)| {
        seen += it.1;
        seen as f64 >= part * all as f64
    };
    latencies.iter().find(is_there).map(|it| it.0)
}

impl Load {
    fn between(before: &Value, now: &Value, seconds: f64) -> Load {
        let rate = |paths: &[&str]| {
            let sum = |document| paths.iter().map(|path| number(document, path)).sum::<u64>();
            // A node that has started again counts from 0.
            sum(now).saturating_sub(sum(before)) as f64 / seconds
        };
        let latencies = new_latencies(before, now);
        Load {
            reads: rate(&["/counters/gets"]),
            writes: rate(&["/counters/puts", "/counters/deletes"]),
            errors: rate(&["/counters/errors_not_started", "/counters/errors_may_be_applied"]),
            p50_us: quantile(&latencies, 0.5),
            p99_us: quantile(&latencies, 0.99),
        }
    }
}

/// The sums of each namespace over all nodes.
fn namespaces(sample: &ClusterSample) -> BTreeMap<String, [u64; 5]> {
    let mut sums: BTreeMap<String, [u64; 5]> = BTreeMap::new();
    let rows = sample.stats.values().filter_map(|stats| stats["namespaces"].as_array()).flatten();
    for row in rows {
        let sum = sums.entry(row["name"].as_str().unwrap_or_default().to_owned()).or_default();
        for (sum, field) in sum.iter_mut().zip(["gets", "writes", "errors", "keys", "bytes"]) {
            *sum += row[field].as_u64().unwrap_or(0);
        }
    }
    sums
}

impl<'a> Frame<'a> {
    fn between(before: &ClusterSample, now: &'a ClusterSample, server: &Server) -> Frame<'a> {
        let seconds = now.at.duration_since(before.at).as_secs_f64().max(0.001);
        let node = |row: &'a NodeRow| {
            let (old, new) = (before.stats.get(&row.id), now.stats.get(&row.id));
            let rates = old.zip(new).map(|(old, new)| Load::between(old, new, seconds));
            let connections = new.map(|new| number(new, "/gauges/connections"));
            let memory_bytes = new.map(|new| number(new, "/process/resident_bytes"));
            NodeLoad { row, rates, connections, memory_bytes }
        };
        let (old, new) = (namespaces(before), namespaces(now));
        let load = |(name, sums): (String, [u64; 5])| {
            let old = old.get(&name).copied().unwrap_or(sums);
            let rate = |field: usize| sums[field].saturating_sub(old[field]) as f64 / seconds;
            let (reads, writes, errors) = (rate(0), rate(1), rate(2));
            NamespaceLoad { name, reads, writes, errors, copies: sums[3], bytes: sums[4] }
        };
        let mut namespaces: Vec<NamespaceLoad> = new.into_iter().map(load).collect();
        let busy = |it: &NamespaceLoad| (it.reads + it.writes, it.bytes);
        namespaces.sort_by(|one, two| {
            busy(two).partial_cmp(&busy(one)).unwrap_or(std::cmp::Ordering::Equal)
        });
        Frame {
            health: now.status.health.as_ref(),
            nodes: now.status.nodes.iter().map(node).collect(),
            namespaces,
            attention: attention(&now.status, server),
        }
    }

    fn print(&self, output: &mut Output, status: &ClusterStatus) -> io::Result<()> {
        let rates = || self.nodes.iter().filter_map(|node| node.rates.as_ref());
        let (reads, writes): (f64, f64) =
            (rates().map(|it| it.reads).sum(), rates().map(|it| it.writes).sum());
        let nodes = many(self.nodes.len(), "node");
        writeln!(output, "{nodes}, {reads:.0} reads/s, {writes:.0} writes/s")?;
        if let Some(health) = self.health {
            writeln!(output, "{health}")?;
        }
        writeln!(output)?;
        let dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let rows = self.nodes.iter().map(|node| {
            let (row, rates) = (node.row, node.rates.as_ref());
            let cpu_percent = status.details.get(&row.id).and_then(|it| it.cpu_percent);
            let rate = |pick: fn(&Load) -> f64| dash(rates.map(|it| format!("{:.0}", pick(it))));
            vec![
                row.id.to_string(),
                dash(row.address.clone()),
                status.state_of(row).to_owned(),
                dash(cpu_percent.map(|percent| format!("{percent}%"))),
                rate(|it| it.reads),
                rate(|it| it.writes),
                rate(|it| it.errors),
                dash(rates.and_then(|it| it.p50_us).map(format_micros)),
                dash(rates.and_then(|it| it.p99_us).map(format_micros)),
                dash(node.connections.map(|count| count.to_string())),
                dash(node.memory_bytes.map(|bytes| Size(bytes).rounded())),
                dash(row.bytes.map(|bytes| Size(bytes).rounded())),
                dash(row.disk_free_bytes.map(|bytes| Size(bytes).rounded())),
            ]
        });
        let header = &[
            "NODE",
            "ADDRESS",
            "STATE",
            "CPU",
            "READS/S",
            "WRITES/S",
            "ERRORS/S",
            "P50",
            "P99",
            "CLIENTS",
            "MEMORY",
            "DATA",
            "DISK FREE",
        ];
        let least = &["CLIENTS", "MEMORY", "ADDRESS", "P50", "DATA", "DISK FREE", "ERRORS/S"];
        output.table_that_fits(&Table { header, rows: rows.collect(), least, wide: false })?;
        writeln!(output)?;
        let rows = self.namespaces.iter().take(NAMESPACES_MAX).map(|it| {
            let rate = |rate: f64| format!("{rate:.0}");
            let (copies, bytes) = (it.copies.to_string(), Size(it.bytes).rounded());
            vec![it.name.clone(), rate(it.reads), rate(it.writes), rate(it.errors), copies, bytes]
        });
        let header = &["NAMESPACE", "READS/S", "WRITES/S", "ERRORS/S", "RECORDS", "BYTES"];
        let least = &["ERRORS/S", "RECORDS"];
        output.table_that_fits(&Table { header, rows: rows.collect(), least, wide: false })?;
        if let Some(moves) = progress_text(status) {
            writeln!(output, "\n{moves}")?;
        }
        for Attention { what, remedy } in &self.attention {
            writeln!(output, "\n{what}: {remedy}")?;
        }
        Ok(())
    }
}

/// Ends the command when the user types `q`.
fn watch_keys() {
    let wait = || {
        let term = Term::stdout();
        // An error means that nobody types.
        while let Ok(key) = term.read_key() {
            if matches!(key, Key::Char('q' | 'Q') | Key::Escape | Key::CtrlC) {
                let _ = term.show_cursor();
                std::process::exit(Exit::Success as i32);
            }
        }
    };
    // Without it ^C ends the command all the same.
    let _ = std::thread::Builder::new().name("annulus-keys".into()).spawn(wait);
}

#[expect(clippy::disallowed_methods, reason = "a tool that watches a cluster, not a shard")]
fn pause(time: Duration) {
    std::thread::sleep(time);
}

pub(super) fn run(arguments: TopArguments) -> Outcome {
    let mut nodes = Nodes::new(&arguments.server)?;
    let interval = arguments.interval.0.max(Duration::from_millis(100));
    let mut before = sample(&mut nodes)?;
    let is_live = Output::stdout().is_terminal() && !arguments.server.json;
    if is_live {
        watch_keys();
    }
    loop {
        pause(interval);
        let now = sample(&mut nodes)?;
        let frame = Frame::between(&before, &now, &arguments.server);
        let mut output = Output::stdout();
        let printed = match arguments.server.json {
            true => output.json(&frame),
            false => {
                // To the top left corner, and everything below is erased.
                let cleared = if is_live { output.control("\x1b[H\x1b[J") } else { Ok(()) };
                cleared.and_then(|()| frame.print(&mut output, &now.status))
            }
        };
        finish(output, printed)?;
        if !is_live {
            return Ok(Exit::Success);
        }
        before = now;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rates_and_tails_cover_the_sampling_interval() {
        let document = |gets: u64, slow: u64| {
            json!({ "counters": { "gets": gets, "puts": 5, "deletes": 1 },
                "latency_buckets": { "read": [[100.0, gets - slow], [9000.0, slow]], "write": [[200.0, 6]] } })
        };
        let load = Load::between(&document(1_000, 900), &document(3_000, 950), 2.0);
        assert_eq!((load.reads, load.writes, load.errors), (1_000.0, 0.0, 0.0));
        assert_eq!((load.p50_us, load.p99_us), (Some(100.0), Some(9_000.0)));
        let restarted = Load::between(&document(3_000, 950), &document(40, 0), 1.0);
        assert_eq!((restarted.reads, restarted.p50_us), (0.0, None));
    }
}

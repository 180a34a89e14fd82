//! The text of `/metrics`, in Prometheus' exposition format 0.0.4.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

use annulus_cluster::membership::Status;
use annulus_engine::io_backend::IoBackend;

use crate::metrics::quota::QUOTA_METRICS;
use crate::metrics::{
    BackupMetrics, Counters, Gauges, Latency, NamespaceNumbers, NodeSnapshot, ReplicationLag,
    ShardMetrics, ShardSnapshot,
};

/// Gauges that would mean something else if the shards' values were added. A node reports the greatest.
const GAUGES_NOT_SUMMED: [&str; 6] = [
    "log_poisoned",
    "gossip_local_health",
    "members_alive",
    "members_suspect",
    "members_unreachable",
    "members_down",
];

/// What one series of a shard's metric covers.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeriesScope {
    /// One shard, which the label `shard` names.
    Shard,
    /// All shards of the node.
    Node,
}

impl SeriesScope {
    /// Groups the states of numbered shards into series, each with its label `shard` or an empty one.
    pub(super) fn series<T>(self, shards: impl Iterator<Item = (u32, T)>) -> Vec<(String, Vec<T>)> {
        match self {
            SeriesScope::Shard => {
                shards.map(|(shard, it)| (format!("shard=\"{shard}\""), vec![it])).collect()
            }
            SeriesScope::Node => vec![(String::new(), shards.map(|(_, it)| it).collect())],
        }
    }
}

/// The label of a series, and the shards that it covers.
type Series<'a> = (String, Vec<&'a ShardSnapshot>);

impl NodeSnapshot {
    /// The text of `/metrics`.
    #[must_use]
    pub fn to_prometheus(&self) -> String {
        self.to_prometheus_with(&BackupMetrics::default())
    }

    /// The same text with the state of the node's backups.
    #[must_use]
    pub fn to_prometheus_with(&self, backups: &BackupMetrics) -> String {
        self.to_prometheus_by(SeriesScope::Shard, backups)
    }

    /// The same text with a series for each shard, or one for the node.
    #[doc(hidden)]
    #[must_use]
    pub fn to_prometheus_by(&self, scope: SeriesScope, backups: &BackupMetrics) -> String {
        let mut text = String::with_capacity(16 << 10);
        let series = scope.series(self.shards.iter().map(|it| (it.shard, it)));
        for (index, (name, help, _)) in Counters::default().each().enumerate() {
            let name = format!("{name}_total");
            heading(&mut text, &name, help, "counter");
            for (label, shards) in &series {
                let values = shards.iter().filter_map(|it| it.metrics.counters.each().nth(index));
                line(&mut text, &name, label, values.map(|each| each.2).sum());
            }
        }
        for (index, (name, help, _)) in Gauges::default().each().enumerate() {
            heading(&mut text, name, help, "gauge");
            let combine: fn(u64, u64) -> u64 =
                if GAUGES_NOT_SUMMED.contains(&name) { u64::max } else { u64::saturating_add };
            for (label, shards) in &series {
                let values = shards.iter().filter_map(|it| it.gauges.each().nth(index));
                line(&mut text, name, label, values.map(|each| each.2).fold(0, combine));
            }
        }
        let refusals = (
            "peer_refusals_by_reason_total",
            "Connections between nodes that were refused or ended, by reason.",
            "counter",
        );
        labelled_to_prometheus(&mut text, &series, refusals, "reason", |it| &it.peer_refusals);
        let waiting = (
            "tombstones_waiting_for",
            "Partitions whose tombstones cannot be purged until the labelled node reports its progress.",
            "gauge",
        );
        labelled_to_prometheus(&mut text, &series, waiting, "node", |it| {
            &it.tombstones_waiting_for
        });
        self.members_to_prometheus(&mut text);
        replication_lag_to_prometheus(&mut text, &series);
        latencies_to_prometheus(&mut text, &series);
        self.fine_latencies_to_prometheus(&mut text);
        self.namespaces_to_prometheus(&mut text);
        let node: [(&str, &str, &str, String); 15] = [
            (
                "connections_max",
                "Client connections that the node accepts.",
                "gauge",
                self.limits.connections.to_string(),
            ),
            (
                "memory_max_bytes",
                "Configured memory budget of the node.",
                "gauge",
                self.limits.memory_bytes.to_string(),
            ),
            (
                "process_open_files_max",
                "Limit of open file descriptors; 0 is none.",
                "gauge",
                self.limits.open_files.to_string(),
            ),
            (
                "log_lines_lost_total",
                "Lines of the log that could not be written to stderr.",
                "counter",
                self.process.log_lines_lost.to_string(),
            ),
            (
                "uptime_seconds",
                "Time since the node started to serve requests.",
                "gauge",
                self.uptime_seconds.to_string(),
            ),
            (
                "disk_free_bytes",
                "Free space of the data's file system.",
                "gauge",
                self.disk_free_bytes.to_string(),
            ),
            (
                "disk_total_bytes",
                "Size of the data's file system.",
                "gauge",
                self.disk_total_bytes.to_string(),
            ),
            (
                "disk_level",
                "Free disk space: 0 enough, 1 writes are slowed, 2 new data is refused, 3 below the reserve.",
                "gauge",
                (self.disk_level as u8).to_string(),
            ),
            (
                "process_cpu_seconds_total",
                "CPU time of the process.",
                "counter",
                format!("{}", self.process.cpu_micros as f64 / 1e6),
            ),
            (
                "process_resident_bytes",
                "Resident memory.",
                "gauge",
                self.process.resident_bytes.to_string(),
            ),
            (
                "process_open_files",
                "Open file descriptors.",
                "gauge",
                self.process.open_files.to_string(),
            ),
            (
                "load_ratio",
                "Load of the node as a fraction of its capacity.",
                "gauge",
                format!("{}", self.load_milli as f64 / 1000.0),
            ),
            (
                "scale_wanted",
                "Recommended number of nodes to add; negative for nodes to remove.",
                "gauge",
                self.scale_wanted.to_string(),
            ),
            (
                "clock_off_seconds",
                "How far the host's clock is ahead of the cluster's (negative if behind), or 0 if the offset is tolerated. Writes are refused while it is not 0.",
                "gauge",
                format!("{}", self.clock_off_us as f64 / 1e6),
            ),
            ("process_threads", "Threads.", "gauge", self.process.threads.to_string()),
        ];
        for (name, help, kind, value) in node {
            heading(&mut text, name, help, kind);
            writeln!(text, "annulus_{name} {value}").expect("a string takes all");
        }
        let certificate = "Time until the certificate in tls-cert ends.";
        let backup = "Time since the newest complete backup was begun.";
        let failing = "1 while backups, their retention or the archive fail on this node.";
        let is_failing = self.backup_age_seconds.map(|_| i64::from(backups.error.is_some()));
        let lag = "Time since the archive last had all writes; only on the node that archives.";
        for (name, help, value) in [
            ("certificate_expires_seconds", certificate, self.certificate_seconds),
            ("backup_age_seconds", backup, self.backup_age_seconds.map(u64::cast_signed)),
            ("backup_failing", failing, is_failing),
            ("backup_archive_lag_seconds", lag, backups.archive_lag_seconds.map(u64::cast_signed)),
        ] {
            // An unknown value has no sample.
            let Some(value) = value else { continue };
            heading(&mut text, name, help, "gauge");
            writeln!(text, "annulus_{name} {value}").expect("a string takes all");
        }
        let help = "1, with the I/O back end as a label: `uring`, or `threads`, which is slower.";
        heading(&mut text, "io_backend", help, "gauge");
        writeln!(text, "annulus_io_backend{{backend=\"{}\"}} 1", IoBackend::current().name())
            .expect("a string takes all");
        heading(&mut text, "build_info", "1, with the version as a label.", "gauge");
        writeln!(text, "annulus_build_info{{version=\"{}\"}} 1", self.version)
            .expect("a string takes all");
        text
    }

    /// Latencies of the whole node, with borders close enough for a tail within a tenth.
    fn fine_latencies_to_prometheus(&self, text: &mut String) {
        let name = "request_seconds";
        heading(
            text,
            name,
            "Time from the arrival of a request to its reply, with fine buckets.",
            "histogram",
        );
        let reads = self.latency(|metrics| &metrics.read_latency);
        let writes = self.latency(|metrics| &metrics.write_latency);
        for (operation, latency) in [("read", reads), ("write", writes)] {
            let label = format!("operation=\"{operation}\"");
            histogram(text, name, &label, &latency, latency.counts_below_tenths());
        }
    }

    fn namespaces_to_prometheus(&self, text: &mut String) {
        type Pick = fn(&NamespaceNumbers) -> u64;
        let all = self.namespaces();
        let metrics: [(&str, &str, &str, Pick); 8] = [
            ("namespace_gets_total", "Gets answered, by namespace.", "counter", |it| it.gets),
            ("namespace_writes_total", "Puts and deletes answered.", "counter", |it| it.writes),
            ("namespace_errors_total", "Requests that failed.", "counter", |it| it.errors),
            ("namespace_watches", "Watch requests that wait on this node.", "gauge", |it| {
                it.watches
            }),
            ("namespace_keys", "Keys on this node, estimated.", "gauge", |it| it.stored.keys),
            (
                "namespace_bytes",
                "Bytes of keys and values on this node, estimated.",
                "gauge",
                |it| it.stored.bytes,
            ),
            (
                "namespace_largest_group_bytes",
                "Bytes of the largest group of ordered items on this node, estimated; 0 without items.",
                "gauge",
                |it| it.largest_group.bytes,
            ),
            (
                "namespace_largest_group_items",
                "Most items in one of the largest groups on this node, estimated; 0 without items.",
                "gauge",
                |it| it.largest_group.keys,
            ),
        ];
        for (name, help, kind, pick) in metrics {
            heading(text, name, help, kind);
            for (namespace, numbers, _) in &all {
                let value = pick(numbers);
                writeln!(text, "annulus_{name}{{namespace=\"{namespace}\"}} {value}")
                    .expect("a string takes all");
            }
        }
        for (name, kind, help, pick) in QUOTA_METRICS {
            heading(text, name, help, kind);
            for (namespace, numbers, _) in &all {
                // A namespace without limits has no sample.
                let Some(value) = numbers.quota.as_ref().map(pick) else { continue };
                writeln!(text, "annulus_{name}{{namespace=\"{namespace}\"}} {value}")
                    .expect("a string takes all");
            }
        }
        let name = "namespace_changes_cursor_age_ms";
        heading(
            text,
            name,
            "Age of the newest change feed cursor that this node can issue. Absent while a full disk has left the node behind.",
            "gauge",
        );
        for (namespace, numbers, _) in &all {
            let Some(lag) = numbers.cursor_lag else { continue };
            writeln!(text, "annulus_{name}{{namespace=\"{namespace}\"}} {}", lag.age_ms)
                .expect("a string takes all");
        }
        let name = "namespace_request_seconds";
        heading(text, name, "Latencies of the busiest namespaces.", "histogram");
        for (namespace, _, latency) in &all {
            // This row has no histogram.
            let Some(latency) = latency else { continue };
            let borders = (14..=31).map(|power| (1 << power, latency.count_below_power(power)));
            histogram(text, name, &format!("namespace=\"{namespace}\""), latency, borders);
        }
    }

    fn members_to_prometheus(&self, text: &mut String) {
        // All shards have the same member list.
        let members = self.shards.first().map_or(&[][..], |shard| &shard.members);
        let name = "member_status";
        if !members.is_empty() {
            let help = "Gossip status of a node: 0 alive, 1 suspect, 2 unreachable, 3 down. A node that reaches no other node reports 3 instead of 2.";
            heading(text, name, help, "gauge");
        }
        // Gossip needs a second reporter to declare a node down, and the last running node has none.
        let is_alone =
            members.iter().all(|it| it.node.0 == self.node || it.status != Status::Alive);
        for member in members {
            let status = match member.status {
                Status::Unreachable if is_alone => Status::Down,
                status => status,
            };
            let (node, status) = (member.node, status as u8);
            writeln!(text, "annulus_{name}{{member=\"{node}\"}} {status}")
                .expect("a string takes all");
        }
    }
}

/// Writes a metric with another label besides the shard, such as the reason of a refusal.
fn labelled_to_prometheus<L: Display + Ord>(
    text: &mut String,
    series: &[Series<'_>],
    (name, help, kind): (&str, &str, &str),
    key: &str,
    pick: impl Fn(&ShardSnapshot) -> &[(L, u64)],
) {
    if series.iter().flat_map(|(_, shards)| shards).any(|shard| !pick(shard).is_empty()) {
        heading(text, name, help, kind);
    }
    for (label, shards) in series {
        let mut sums = BTreeMap::<&L, u64>::new();
        for (of, count) in shards.iter().flat_map(|shard| pick(shard)) {
            *sums.entry(of).or_default() += count;
        }
        for (of, sum) in sums {
            line(text, name, &format!("{}{key}=\"{of}\"", with_comma(label)), sum);
        }
    }
}

fn replication_lag_to_prometheus(text: &mut String, series: &[Series<'_>]) {
    type Pick = fn(&ReplicationLag) -> Option<u64>;
    type Combine = fn(u64, u64) -> u64;
    let all: [(&str, &str, Pick, Combine); 2] = [
        (
            "hints_owed",
            "Writes held as hints for other nodes and not yet delivered.",
            |it| it.hints_owed,
            u64::saturating_add,
        ),
        (
            "as_of_lag_ms",
            "Replication lag: age of the oldest `as_of`, the time up to which a partition has all writes.",
            |it| it.as_of_lag_ms,
            u64::max,
        ),
    ];
    for (name, help, pick, combine) in all {
        let mut known = Vec::new();
        for (label, shards) in series {
            let value = shards.iter().filter_map(|shard| pick(&shard.standing)).reduce(combine);
            known.extend(value.map(|value| (label, value)));
        }
        if !known.is_empty() {
            heading(text, name, help, "gauge");
        }
        known.into_iter().for_each(|(label, value)| line(text, name, label, value));
    }
}

fn latencies_to_prometheus(text: &mut String, series: &[Series<'_>]) {
    type Pick = fn(&ShardMetrics) -> &Latency;
    let all: [(&str, &str, Pick); 3] = [
        ("read_latency_seconds", "Time from the arrival of a get to its reply.", |m| {
            &m.read_latency
        }),
        ("write_latency_seconds", "Time from the arrival of a write to its reply.", |m| {
            &m.write_latency
        }),
        (
            "turn_seconds",
            "Duration of the shard's loop iterations, which delay its requests.",
            |m| &m.turn_time,
        ),
    ];
    for (name, help, pick) in all {
        heading(text, name, help, "histogram");
        for (label, shards) in series {
            let mut latency = Latency::default();
            shards.iter().for_each(|shard| latency.merge(pick(&shard.metrics)));
            // Powers of two in nanoseconds are bucket borders, so the counts are exact: 1 us to 8.6 s.
            let borders = (10..=33).map(|power| (1 << power, latency.count_below_power(power)));
            histogram(text, name, label, &latency, borders);
        }
    }
}

/// Writes a histogram from its borders in nanoseconds, and the number of latencies below each.
fn histogram(
    text: &mut String,
    name: &str,
    label: &str,
    latency: &Latency,
    borders: impl Iterator<Item = (u64, u64)>,
) {
    write_histogram(text, name, label, latency.count(), latency.sum_nanos(), borders);
}

pub(super) fn write_histogram(
    text: &mut String,
    name: &str,
    label: &str,
    count: u64,
    sum_nanos: u64,
    borders: impl Iterator<Item = (u64, u64)>,
) {
    let mut emit =
        |line: std::fmt::Arguments<'_>| text.write_fmt(line).expect("a string takes all");
    let (before, alone) = (with_comma(label), in_braces(label));
    for (border, below) in borders {
        let le = border as f64 / 1e9;
        emit(format_args!("annulus_{name}_bucket{{{before}le=\"{le}\"}} {below}\n"));
    }
    let sum = sum_nanos as f64 / 1e9;
    emit(format_args!("annulus_{name}_bucket{{{before}le=\"+Inf\"}} {count}\n"));
    emit(format_args!("annulus_{name}_sum{alone} {sum}\nannulus_{name}_count{alone} {count}\n"));
}

pub(super) fn heading(text: &mut String, name: &str, help: &str, kind: &str) {
    writeln!(text, "# HELP annulus_{name} {}\n# TYPE annulus_{name} {kind}", help.trim())
        .expect("a string takes all");
}

pub(super) fn line(text: &mut String, name: &str, labels: &str, value: u64) {
    writeln!(text, "annulus_{name}{} {value}", in_braces(labels)).expect("a string takes all");
}

fn in_braces(labels: &str) -> String {
    if labels.is_empty() { String::new() } else { format!("{{{labels}}}") }
}

fn with_comma(label: &str) -> String {
    if label.is_empty() { String::new() } else { format!("{label},") }
}

#[cfg(test)]
mod tests {
    use super::super::tests::node;
    use super::{BackupMetrics, GAUGES_NOT_SUMMED, Gauges, SeriesScope};

    fn text() -> String {
        node().to_prometheus_with(&BackupMetrics { error: None, archive_lag_seconds: Some(5) })
            + &crate::metrics::HealthMetrics::example().to_prometheus()
            + &crate::metrics::TimingMetrics::example().to_prometheus()
    }

    #[test]
    fn prometheus_text_is_well_formed() {
        let text = text();
        assert!(text.contains("\nannulus_gets_total{shard=\"1\"} 5\n"), "{text}");
        assert!(
            text.contains(
                "annulus_read_latency_seconds_bucket{shard=\"0\",le=\"0.000001024\"} 0\n"
            )
        );
        assert!(
            text.contains(
                "annulus_read_latency_seconds_bucket{shard=\"0\",le=\"0.000002048\"} 1\n"
            )
        );
        assert!(
            text.contains("\nannulus_namespace_gets_total{namespace=\"default\"} 6\n"),
            "{text}"
        );
        let mut announced = std::collections::BTreeSet::new();
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                assert!(announced.insert(rest.split(' ').next().unwrap()), "{line}");
            } else if !line.starts_with('#') {
                let (name, value) = line.rsplit_once(' ').unwrap();
                assert!(value.parse::<f64>().is_ok(), "{line}");
                let name = name.split('{').next().unwrap();
                let base = ["_bucket", "_sum", "_count"].iter().find_map(|s| name.strip_suffix(s));
                assert!(announced.contains(name) || base.is_some_and(|n| announced.contains(n)));
            }
        }
    }

    #[test]
    fn node_series_combine_all_shards_under_the_same_names() {
        let mut node = node();
        for (shard, lag_ms) in node.shards.iter_mut().zip([70, 40]) {
            (shard.gauges.log_poisoned, shard.gauges.members_alive) = (1, 3);
            (shard.standing.hints_owed, shard.standing.as_of_lag_ms) = (Some(2), Some(lag_ms));
            shard.peer_refusals = vec![("copy", 1)];
            shard.tombstones_waiting_for = vec![(2, 4), (shard.shard + 3, 1)];
        }
        let text = node.to_prometheus_by(SeriesScope::Node, &BackupMetrics::default());
        for expected in [
            "gets_total 8",
            "tables 4",
            "log_poisoned 1",
            "members_alive 3",
            "hints_owed 4",
            "as_of_lag_ms 70",
            "peer_refusals_by_reason_total{reason=\"copy\"} 2",
            "tombstones_waiting_for{node=\"2\"} 8",
            "tombstones_waiting_for{node=\"4\"} 1",
            "read_latency_seconds_bucket{le=\"0.000002048\"} 2",
            "read_latency_seconds_count 2",
        ] {
            assert!(text.contains(&format!("\nannulus_{expected}\n")), "{expected}: {text}");
        }
        assert!(!text.contains("shard=\""), "{text}");
        let is_heading = |line: &&str| line.starts_with('#');
        assert!(
            text.lines().filter(is_heading).eq(node.to_prometheus().lines().filter(is_heading))
        );
        let is_gauge = |name: &&str| Gauges::default().each().any(|each| each.0 == *name);
        assert!(GAUGES_NOT_SUMMED.iter().all(is_gauge));
    }

    /// An alert on a metric that does not exist never fires.
    #[test]
    fn metrics_in_alerts_dashboard_and_manual_exist() {
        let text = text();
        let is_of_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
        for (file, count) in [
            (include_str!("../../../../docs/operating/monitoring.md"), 3),
            (include_str!("../../../../tuning/alerts.yml"), 15),
            (include_str!("../../../../tuning/dashboard.json"), 25),
        ] {
            let mut named = 0;
            for (at, _) in file.match_indices("annulus_") {
                let name = file[at..].split(|letter| !is_of_name(letter)).next().unwrap();
                assert!(text.contains(&format!("\n{name}")), "{name}");
                named += 1;
            }
            assert!(named >= count, "{named}");
        }
    }
}

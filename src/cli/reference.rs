//! Generates the pages in `docs/reference` from the definitions in the code.
//!
//! Invariant: the pages do not depend on the host or the environment. A test fails when a page is stale.

mod commands;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use annulus_cluster::NodeId;
use annulus_cluster::membership::{self, MemberView};
use annulus_net::redis::table::{self as redis, COMMANDS};
use annulus_net::wire::{Class, Status};
use annulus_node::EXTENDED_COMMANDS;
use annulus_node::metrics::{
    BackupMetrics, HealthMetrics, NodeSnapshot, ReplicationLag, RowCacheMetrics, ShardSnapshot,
    TimingMetrics,
};
use clap::{Arg, Args as _, Command};

use crate::cli::Exit;
use crate::config::Flags;

/// The command that regenerates the pages.
const REGENERATE: &str = "ANNULUS_BLESS=1 cargo test --workspace --lib reference_pages";

/// Writes all pages into a directory.
pub(super) fn write(dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    pages().into_iter().try_for_each(|(name, text)| std::fs::write(dir.join(name), text))
}

/// The file name and the text of each page.
fn pages() -> [(&'static str, String); 5] {
    [
        ("options.md", options()),
        ("commands.md", commands::page()),
        ("metrics.md", metrics()),
        ("errors.md", errors()),
        ("redis-commands.md", redis_commands()),
    ]
    .map(|(name, text)| {
        (name, format!("<!-- Generated from the code. To update: {REGENERATE} -->\n\n{text}"))
    })
}

fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut text = format!("\n| {} |\n|{}\n", header.join(" | "), " --- |".repeat(N));
    for row in rows {
        let cells = row
            .map(|cell| cell.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|"));
        text.push_str(&format!("| {} |\n", cells.join(" | ")));
    }
    text
}

fn code(text: impl std::fmt::Display) -> String {
    format!("`{text}`")
}

/// Adds the final full stop, which clap removes from help texts.
fn sentence(text: &str) -> String {
    let text = text.trim();
    if text.is_empty() || text.ends_with('.') { text.to_owned() } else { format!("{text}.") }
}

/// Joins words as in "a, b and c".
fn enumerate(mut words: Vec<String>) -> String {
    let last = words.pop().unwrap_or_default();
    if words.is_empty() { last } else { format!("{} and {last}", words.join(", ")) }
}

fn node_options() -> Command {
    Flags::augment_args(Command::new("annulus"))
}

fn help_of(argument: &Arg) -> String {
    let help = argument.get_long_help().or_else(|| argument.get_help());
    help.map(ToString::to_string).unwrap_or_default()
}

/// The values that an argument accepts, if it lists any other than `true` and `false`.
fn values_of(argument: &Arg) -> String {
    let values = argument.get_possible_values();
    if values.is_empty() || values.iter().any(|value| value.get_name() == "true") {
        return String::new();
    }
    let values = values.iter().filter(|value| !value.is_hide_set()).map(|value| {
        let name = code(value.get_name());
        value.get_help().map_or_else(|| name.clone(), |help| format!("{name} ({help})"))
    });
    format!(" Values: {}.", values.collect::<Vec<_>>().join(", "))
}

fn value_name(argument: &Arg) -> String {
    let name = argument.get_value_names().and_then(<[_]>::first);
    name.map_or_else(|| argument.get_id().as_str().to_uppercase(), ToString::to_string)
}

fn options() -> String {
    let (options, settings) = (node_options(), Flags::default().settings());
    let live = settings.iter().filter(|setting| setting.changeable).map(|it| code(&it.name));
    let live = enumerate(live.collect());
    let rows = options.get_arguments().zip(settings).map(|(option, setting)| {
        let help = help_of(option).replace(&format!(" [default: {}]", setting.default), "");
        let name = code(format!("{} {}", setting.name, value_name(option)));
        [name, setting.default, sentence(&help) + &values_of(option)]
    });
    "# Node options\n\n\
     You can set each option of `annulus serve` in three ways. The first one that is set applies:\n\n\
     1. A flag: `--data-dir /srv/annulus`.\n\
     2. An environment variable: `ANNULUS_DATA_DIR=/srv/annulus`.\n\
     3. A key in the TOML file that `--config` names: `data-dir = \"/srv/annulus\"`.\n\n\
     Sizes are written like `512MiB` or `4TB`, and durations like `200ms` or `12h`. `H:P` is a host \
     and a port. `BOOL` is `true` or `false`.\n\n\
     To change one of these options without a restart, run `annulus config set`, or edit the file and \
     send the node SIGHUP: "
        .to_owned()
        + &live
        + ".\n"
        + &table(["Option", "Default", "Description"], rows)
}

/// A snapshot in which every optional metric is present.
fn complete_snapshot() -> NodeSnapshot {
    let member = MemberView {
        node: NodeId(1),
        status: membership::Status::Alive,
        incarnation: 0,
        heartbeat: 0,
        heartbeat_age_nanos: 0,
        health: Default::default(),
        clock_ahead_us: Some(0),
    };
    let shard = ShardSnapshot {
        standing: ReplicationLag { hints_owed: Some(0), as_of_lag_ms: Some(0) },
        tombstones_waiting_for: vec![(1, 0)],
        peer_refusals: vec![("", 0)],
        members: vec![member],
        ..ShardSnapshot::default()
    };
    NodeSnapshot {
        certificate_seconds: Some(0),
        backup_age_seconds: Some(0),

        shards: vec![shard],
        ..NodeSnapshot::default()
    }
}

fn metrics() -> String {
    #[derive(Default)]
    struct Metric<'a> {
        help: &'a str,
        kind: &'a str,
        labels: BTreeSet<&'a str>,
    }
    let mut backups = BackupMetrics::default();
    backups.archive_lag_seconds = Some(0);
    let exposition = complete_snapshot().to_prometheus_with(&backups)
        + &HealthMetrics::example().to_prometheus()
        + &TimingMetrics::example().to_prometheus()
        + &RowCacheMetrics::to_prometheus(&[&RowCacheMetrics::default()]);
    let mut metrics: BTreeMap<&str, Metric<'_>> = BTreeMap::new();
    let mut current = "";
    for line in exposition.lines() {
        let comment = |prefix| line.strip_prefix(prefix).and_then(|rest| rest.split_once(' '));
        if let Some((name, help)) = comment("# HELP ") {
            current = name;
            let metric = metrics.entry(name).or_default();
            metric.help = help;
            // The snapshot contains no namespaces, so these metrics have no samples.
            metric.labels.extend(name.starts_with("annulus_namespace_").then_some("namespace"));
        } else if let Some((name, kind)) = comment("# TYPE ") {
            metrics.entry(name).or_default().kind = kind;
        } else if let Some((_, labels)) = line.split_once('{') {
            let names = labels.split(',').filter_map(|label| Some(label.split_once('=')?.0));
            metrics.entry(current).or_default().labels.extend(names.filter(|name| *name != "le"));
        }
    }
    let mut text = String::from(
        "# Metrics\n\n\
         Each node serves these metrics in the Prometheus text format at `/metrics` on its \
         `admin-listen` address:\n\n\
         ```text\ncurl http://127.0.0.1:7303/metrics\n```\n\n\
         A metric whose name ends in `_total` is a counter. The others are gauges, unless their \
         description states another type. Additional labels follow the name in braces.\n\n\
         A metric is absent while it does not apply. For example, `annulus_backup_age_seconds` \
         requires the `backup` option.\n",
    );
    for (heading, scope) in
        [("Node", None), ("Namespaces", Some("namespace")), ("Shards", Some("shard"))]
    {
        text.push_str(&format!("\n## {heading}\n"));
        if let Some(label) = scope {
            text.push_str(&format!("\nThese metrics have the label `{label}`.\n"));
        }
        let in_scope = metrics.iter().filter(|(_, metric)| {
            scope == ["namespace", "shard"].into_iter().find(|it| metric.labels.contains(it))
        });
        let rows = in_scope.map(|(name, metric)| {
            let labels = metric.labels.iter().copied().filter(|label| Some(*label) != scope);
            let labels = labels.collect::<Vec<_>>().join(",");
            let labels = if labels.is_empty() { labels } else { format!("{{{labels}}}") };
            let implied = if name.ends_with("_total") { "counter" } else { "gauge" };
            let kind = if metric.kind == implied {
                String::new()
            } else {
                format!(" Type: {}.", metric.kind)
            };
            [code(format!("{name}{labels}")), format!("{}{kind}", metric.help)]
        });
        text.push_str(&table(["Metric", "Description"], rows));
    }
    text
}

fn errors() -> String {
    let exits = Exit::MEANINGS.map(|(exit, meaning)| [(exit as u8).to_string(), sentence(meaning)]);
    let mut text = String::from(
        "# Errors\n\nThis page lists the exit codes of `annulus` and the statuses that nodes \
         return to clients.\n\n## Exit codes\n",
    );
    text.push_str(&table(["Code", "Meaning"], exits));
    text.push_str(
        "\n## Statuses\n\nThe class of a status tells a client whether the request was applied, \
         and whether a retry can succeed.\n",
    );
    for (class, heading, meaning) in [
        (Class::Answered, "Answered", "The request was executed, and this is its result."),
        (
            Class::Refused,
            "Refused",
            "The request was not applied. An unchanged retry fails until the cause is fixed.",
        ),
        (
            Class::NotStarted,
            "Not started",
            "The request was not applied. A retry can succeed later or on another node.",
        ),
        (
            Class::MayBeApplied,
            "May be applied",
            "The outcome is unknown. The request is applied at most once, possibly later.",
        ),
    ] {
        let rows = Status::ALL.iter().filter(|status| status.class() == class).map(|status| {
            let description = status.description().unwrap_or_default().to_owned();
            [status.0.to_string(), code(status.name()), description]
        });
        text.push_str(&format!("\n### {heading}\n\n{meaning}\n"));
        text.push_str(&table(["Number", "Name", "Meaning"], rows));
    }
    text
}

fn redis_commands() -> String {
    let mut text = String::from(
        "# Redis commands\n\nA node recognizes these commands on its `redis-listen` and \
         `redis-cluster-listen` addresses. Any other command returns `ERR unknown command`. Some \
         connection and server commands exist only so that Redis clients can connect, and support \
         only part of what they do in Redis. `MOVE` and `SUBSCRIBE` are recognized but refused, and \
         `PUBLISH` delivers nothing. `MSETNX` accepts only one key.\n\nThe number of arguments \
         does not include the command name.\n",
    );
    // Each command with its class; commands for scripts have none.
    let mut commands: Vec<_> =
        COMMANDS.iter().map(|it| (it.name, it.arity, Some(it.class))).collect();
    commands.extend(EXTENDED_COMMANDS.iter().map(|it| (it.name, it.arity, it.class())));
    commands.sort_by_key(|(name, ..)| *name);
    for (class, heading) in [
        (Some(redis::Class::Read), "Read one key"),
        (Some(redis::Class::Key), "Change one key"),
        (Some(redis::Class::Keys), "Several keys"),
        (None, "Scripts"),
        (Some(redis::Class::Database), "Database"),
        (Some(redis::Class::Connection), "Connection and server"),
    ] {
        let mut by_arity = BTreeMap::<_, Vec<String>>::new();
        for (name, arity, _) in commands.iter().filter(|(.., own)| *own == class) {
            let more = if *arity < 0 { " or more" } else { "" };
            by_arity.entry((arity.abs() - 1, more)).or_default().push(code(name.to_uppercase()));
        }
        let rows = by_arity
            .iter()
            .map(|((count, more), names)| [names.join(", "), format!("{count}{more}")]);
        text.push_str(&format!("\n## {heading}\n{}", table(["Commands", "Arguments"], rows)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_pages_are_up_to_date() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference");
        if std::env::var_os("ANNULUS_BLESS").is_some_and(|value| value == "1") {
            write(&dir).unwrap();
        }
        for (name, text) in pages() {
            let stored = std::fs::read_to_string(dir.join(name)).unwrap_or_default();
            assert!(stored == text, "docs/reference/{name} is stale; run `{REGENERATE}`");
        }
    }
}

//! `annulus ring`, `stats`, `status`, `repair`, `snapshot`, and topology changes: send the command to a node
//! and print its reply.
//!
//! Invariant: `--json` prints the node's document unchanged; the tables are made from it.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt;
use std::time::SystemTime;

use annulus_backup::nodes::name_nodes;
use annulus_cluster::NodeId;
use annulus_cluster::map::{MemberState, PLACEMENT_VERSION, Refused};
use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_node::commands::{
    AdminRequest, Attention, ClusterStatus, Named, NodeRow, NodeState, RepairQuery, RepairReply,
    Replica, RingQuery, RingReport, SnapshotRow, check_snapshot_name,
};
use annulus_node::internal::Feature;
use annulus_node::metadata::member_commands::{MemberArgs, Rebalanced, WeightArgs};
use annulus_node::metadata::members::weight_of;
use annulus_node::metadata::upgrade::LEVELS;
use annulus_node::units::Size;
use annulus_tuning::terminal::wrap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::cli::arguments::{
    CheckedStatusArguments, FinalizeArguments, MemberArguments, RebalanceArguments,
    RepairArguments, RingArguments, Server, SnapshotArguments, SnapshotCommand, StatsArguments,
    StatusArguments, WeightArguments,
};
use crate::cli::data::{format_time, key};
use crate::cli::output::{
    Output, Table, confirm, finish, format_micros, is_interactive, many, print_error, print_notice,
};
use crate::cli::remote::{self, TIMEOUT_LONG, connect, failure};
use crate::cli::wait::{
    Awaited, connected_status, limit_text, progress_text, wait_until, wait_until_complete,
};
use crate::cli::{Cause, Exit, Failure, Outcome, handover, health_check};

pub(super) fn print_json(document: &impl serde::Serialize) -> Outcome {
    let mut output = Output::stdout();
    let printed = output.json(document);
    finish(output, printed)?;
    Ok(Exit::Success)
}

pub(super) fn print_table(header: &[&str], rows: &[Vec<String>]) -> Outcome {
    let mut output = Output::stdout();
    let printed = output.table(header, rows);
    finish(output, printed)?;
    Ok(Exit::Success)
}

pub(super) fn ring(arguments: RingArguments) -> Outcome {
    let key_base64 = match &arguments.key {
        Some(text) => Some(STANDARD.encode(key(text)?)),
        None => None,
    };
    let query =
        RingQuery { partition: arguments.partition, key_base64, ns: Some(arguments.namespace.ns) };
    let report: RingReport = remote::command(&arguments.server, &AdminRequest::Ring(query))?;
    let reply = &report.reply;
    if arguments.server.json {
        let Some(text) = &arguments.key else { return print_json(&report) };
        let row = reply
            .rows
            .first()
            .ok_or_else(|| Failure::negative("the node returned no partition for this key"))?;
        return print_json(&serde_json::json!({
            "key_base64": STANDARD.encode(text.as_bytes()),
            "token": reply.token,
            "partition": row.partition,
            "replicas": row.replicas,
            "fallbacks": row.fallbacks,
        }));
    }
    let mut rows: Vec<Vec<String>> = reply
        .rows
        .iter()
        .map(|row| {
            let one = arguments.key.is_some() || arguments.partition.is_some();
            let token = reply.token.clone().unwrap_or_else(|| "-".to_owned());
            let (first, last) = (row.first.clone(), row.last.clone());
            let (own, others) = (replicas(&row.replicas, one), replicas(&row.fallbacks, one));
            vec![row.partition.to_string(), token, first, last, own, others]
        })
        .collect();
    let header = ["PARTITION", "TOKEN", "FIRST", "LAST", "REPLICAS (NODE/SHARD)", "FALLBACKS"];
    let mut output = Output::stdout();
    let is_all = rows.len() == reply.rows.len() && rows.len() > 1;
    let shown =
        if is_all && output.is_terminal() && !arguments.wide { ROWS_SHOWN } else { usize::MAX };
    let left = rows.len().saturating_sub(shown);
    let summary = if is_all && output.is_terminal() { summary_of(&report) } else { String::new() };
    let printed = output.write_all(summary.as_bytes()).and_then(|()| {
        rows.truncate(shown);
        let least = &["TOKEN", "FALLBACKS", "LAST", "FIRST"];
        output.table_to_fit(&Table { header: &header, rows, least, wide: arguments.wide })?;
        match left {
            0 => Ok(()),
            left => writeln!(output, "({} with --wide)", many(left, "more partition")),
        }
    });
    finish(output, printed)?;
    Ok(Exit::Success)
}

/// Maximum number of partitions shown on a terminal if all were requested.
const ROWS_SHOWN: usize = 10;

/// The number of partitions, how many of them each node has, and how even their placement is.
fn summary_of(report: &RingReport) -> String {
    let rows = &report.reply.rows;
    let mut held: BTreeMap<u32, usize> = BTreeMap::new();
    for replica in rows.iter().flat_map(|row| &row.replicas) {
        *held.entry(replica.node).or_default() += 1;
    }
    let (partitions, nodes) = (many(rows.len(), "partition"), many(held.len(), "node"));
    let copies: BTreeSet<usize> = rows.iter().map(|row| row.replicas.len()).collect();
    let copies =
        copies.iter().map(|copies| many(*copies, "replica")).collect::<Vec<_>>().join(" or ");
    let mut text = format!("{partitions} with {copies} each, on {nodes}\n");
    for (node, count) in held {
        text.push_str(&format!("  node {node}: {count} replicas\n"));
    }
    if let Some(version) = report.placement_version {
        let advice = if version < PLACEMENT_VERSION { " (see `annulus rebalance`)" } else { "" };
        text.push_str(&format!("placement version {version}{advice}\n"));
    }
    if let Some(imbalance) = report.imbalance {
        text.push_str(&format!(
            "  fullest shard: {:.2} times the mean\n  busiest first replica: {:.2} times the mean\n",
            imbalance.fullest_shard, imbalance.busiest_first_replica
        ));
    }
    text.push('\n');
    text
}

/// Formats replicas as `node/shard`, optionally with the node's address.
fn replicas(copies: &[Replica], with_address: bool) -> String {
    let shown = |copy: &Replica| {
        let place = format!("{}/{}", copy.node, dash(copy.shard));
        match &copy.address {
            Some(address) if with_address => format!("{place}@{address}"),
            _ => place,
        }
    };
    if copies.is_empty() {
        return "-".to_owned();
    }
    copies.iter().map(shown).collect::<Vec<_>>().join(" ")
}

/// Formats an unknown value as a dash.
fn dash(value: Option<impl std::fmt::Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Formats the size of the hints and their quota.
fn kept_for_others((bytes, bytes_max): (u64, u64)) -> String {
    match bytes_max {
        0 => "0B".to_owned(),
        _ => format!("{} of {}", Size(bytes).rounded(), Size(bytes_max).rounded()),
    }
}

/// A line for each reason for which nodes do not use io_uring.
fn io_fallback_text(status: &ClusterStatus) -> impl Iterator<Item = String> {
    let mut nodes = std::collections::BTreeMap::<&str, Vec<String>>::new();
    for (id, details) in &status.details {
        if let Some(reason) = &details.io_fallback {
            nodes.entry(reason).or_default().push(id.to_string());
        }
    }
    nodes.into_iter().map(|(reason, ids)| {
        format!("the slower I/O back end `threads` is in use on node {}: {reason}", ids.join(", "))
    })
}

/// What needs an operator. Without the list of namespaces, the advice for nodes that are down is less exact.
pub(super) fn attention(status: &ClusterStatus, server: &Server) -> Vec<Attention> {
    let listed = LazyCell::new(|| {
        remote::command::<Value>(server, &AdminRequest::NsList).unwrap_or_default()
    });
    annulus_admin::attention(status, |name| {
        let mut rows = listed["namespaces"].as_array().into_iter().flatten();
        rows.any(|row| row["name"] == name && row["mode"] == "linearizable")
    })
}

/// The column `GOSSIP`. The failure detector needs some seconds to notice that a node is down.
fn gossip_of(node: &NodeRow) -> Option<&str> {
    node.gossip.as_deref().filter(|gossip| *gossip != "alive" || node.state() != NodeState::Down)
}

pub(super) fn status(arguments: CheckedStatusArguments) -> Outcome {
    let CheckedStatusArguments { check, all_up, status: arguments } = arguments;
    if arguments.wait {
        wait_until_complete(
            &arguments.server,
            if all_up { Awaited::All } else { Awaited::Running },
        )?;
    }
    let reply = connected_status(&arguments.server)?;
    if arguments.server.json {
        print_json(&reply)?;
        return health_check::outcome(&reply, check);
    }
    let recent_p99_us = |id| reply.details.get(&id)?.recent_p99_us;
    let mut rows: Vec<Vec<String>> = reply
        .nodes
        .iter()
        .map(|node| {
            vec![
                node.id.to_string(),
                dash(node.address.as_ref()),
                node.dc.clone(),
                node.rack.clone(),
                reply.state_of(node).to_owned(),
                dash(gossip_of(node)),
                node.weight.to_string(),
                dash(node.shards),
                node.partitions.to_string(),
                dash(node.bytes.map(|bytes| Size(bytes).rounded())),
                dash(reply.disk_of(node)),
                dash(recent_p99_us(node.id).map(|us| format_micros(us as f64))),
                dash(node.hints_owed),
                dash(node.hint_bytes.zip(node.hint_bytes_max).map(kept_for_others)),
                dash(node.as_of_lag_ms.map(|ms| format_micros(ms as f64 * 1e3))),
                dash(node.version.as_ref()),
                dash(node.level),
                dash(reply.details.get(&node.id).and_then(|it| it.commit.as_ref())),
            ]
        })
        .collect();
    let mut header = vec![
        "ID",
        "ADDRESS",
        "DC",
        "RACK",
        "STATE",
        "GOSSIP",
        "WEIGHT",
        "SHARDS",
        "PARTITIONS",
        "BYTES",
        "DISK",
        "P99",
        "HINTS",
        "HINT BYTES",
        "LAG",
        "VERSION",
        "LEVEL",
        "COMMIT",
    ];
    let mut output = Output::stdout();
    // `GOSSIP` uses words of `STATE` with other meanings. Scripts may count on its place, so a pipe still gets it.
    if output.is_terminal()
        && !arguments.wide
        && let Some(column) = header.iter().position(|title| *title == "GOSSIP")
    {
        header.remove(column);
        rows.iter_mut().for_each(|row| drop(row.remove(column)));
    }
    let attention = attention(&reply, &arguments.server)
        .into_iter()
        .map(|found| format!("{}: {}", found.what, found.remedy));
    let health = reply.health.iter().map(ToString::to_string);
    let lines = health.chain(progress_text(&reply)).chain(limit_text(&reply)).chain(attention);
    let width =
        if output.is_terminal() { console::Term::stdout().size().1.into() } else { usize::MAX };
    let lines =
        lines.chain(io_fallback_text(&reply).map(|line| wrap(&line, width).trim_end().to_owned()));
    let least = &[
        "COMMIT",
        "LEVEL",
        "VERSION",
        "HINT BYTES",
        "WEIGHT",
        "SHARDS",
        "HINTS",
        "DC",
        "DISK",
        "RACK",
        "LAG",
        "P99",
        "BYTES",
    ];
    let printed = output
        .table_to_fit(&Table { header: &header, rows, least, wide: arguments.wide })
        .and_then(|()| lines.into_iter().try_for_each(|line| writeln!(output, "\n{line}")));
    finish(output, printed)?;
    health_check::outcome(&reply, check)
}

/// The reply to a topology change.
type Changed = serde_json::Map<String, serde_json::Value>;

pub(super) fn decommission(arguments: MemberArguments) -> Outcome {
    let command = AdminRequest::MembersLeave(MemberArgs { node: arguments.node });
    let done = format!(
        "decommissioning node {}: it moves its partitions to the other nodes, then exits",
        arguments.node
    );
    begin_removal(&arguments, &command, MemberState::Leaving, &done)?;
    if arguments.wait {
        handover::wait(&arguments.server, arguments.node)?;
    }
    Ok(Exit::Success)
}

pub(super) fn replace(arguments: MemberArguments) -> Outcome {
    let command = AdminRequest::MembersReplace(MemberArgs { node: arguments.node });
    let done = format!("replacing node {}: the other nodes rebuild its replicas", arguments.node);
    if begin_removal(&arguments, &command, MemberState::Dead, &done)? == Removal::Complete {
        return Ok(Exit::Success);
    }
    let listed: Value =
        remote::command(&arguments.server, &AdminRequest::NsList).unwrap_or_default();
    let rows = listed["namespaces"].as_array().into_iter().flatten();
    for name in rows.filter(|row| row["n"] == 1).filter_map(|row| row["name"].as_str()) {
        print_error(&format!(
            "warning: the namespace `{name}` has one replica, so its keys on node {} are lost. If the node's disk \
             is intact, open it with `annulus serve --standalone` and export them",
            arguments.node
        ));
    }
    wait_for_end(&arguments)
}

pub(super) fn weight(arguments: WeightArguments) -> Outcome {
    let weight = weight_of(arguments.weight).0;
    let command = AdminRequest::MembersWeigh(WeightArgs { node: arguments.node, weight });
    let done = format!("changed the weight of node {}; partitions are moving", arguments.node);
    change_cluster(&arguments.server, &command, &done)?;
    if arguments.wait {
        wait_until(&arguments.server, ClusterStatus::is_settled).map_err(Failure::after_change)?;
    }
    Ok(Exit::Success)
}

pub(super) fn rebalance(arguments: RebalanceArguments) -> Outcome {
    let reply: Rebalanced = remote::command(&arguments.server, &AdminRequest::Rebalance)?;
    let version = reply.placement_version;
    print_notice(&match reply.changed {
        true => format!("rebalancing with placement version {version}; partitions are moving"),
        false => format!("the cluster already uses placement version {version}"),
    });
    if arguments.server.json {
        print_json(&reply).map_err(Failure::after_change)?;
    }
    if arguments.wait {
        wait_until(&arguments.server, ClusterStatus::is_settled).map_err(Failure::after_change)?;
    }
    Ok(Exit::Success)
}

/// How far the removal of a node has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Removal {
    InProgress,
    Complete,
}

/// Sends the command that puts a node into `state`. With `--wait`, a removal that an earlier command has begun is
/// accepted too, so that an interrupted wait can be repeated.
fn begin_removal(
    arguments: &MemberArguments,
    command: &AdminRequest,
    state: MemberState,
    done: &str,
) -> Result<Removal, Failure> {
    let (node, server) = (arguments.node, &arguments.server);
    let refusal = match change_cluster(server, command, done) {
        Ok(()) => {
            warn_of_stalled_feeds(server, Some(node));
            return Ok(Removal::InProgress);
        }
        Err(failure) if arguments.wait && failure.exit == Exit::Negative => failure,
        Err(failure) => return Err(failure),
    };
    let Ok(status) = remote::command::<ClusterStatus>(server, &AdminRequest::Status) else {
        return Err(refusal);
    };
    // The row of a node that is down does not show its removal, so the refusal counts too.
    let is_repeated = refusal.cause == Cause::AlreadyRemoved { node: NodeId(node), state };
    let removal = match status.nodes.iter().find(|row| row.id == node) {
        Some(row) if row.state == state.name() || is_repeated => {
            let repeated = Refused::State { node: NodeId(node), state: state.name() };
            print_error(&format!("{repeated}; waiting until it has left the cluster"));
            Removal::InProgress
        }
        None if was_member(&status, node) => {
            print_error(&format!("node {node} has already been removed from the cluster"));
            Removal::Complete
        }
        _ => return Err(refusal),
    };
    if server.json {
        print_json(&serde_json::json!({ state.name(): node }))?;
    }
    Ok(removal)
}

/// Whether the cluster has ever assigned this ID. IDs are assigned in ascending order, and never reused.
fn was_member(status: &ClusterStatus, node: u32) -> bool {
    let reported = status.details.values().filter_map(|it| it.membership.as_ref());
    // Earlier releases do not report the next ID, but it is above those of the members.
    let mut bounds =
        reported.map(|it| it.next_node_id).chain(status.nodes.iter().map(|row| row.id));
    node > 0 && bounds.any(|bound| node < bound)
}

/// With `--wait`, waits until the node has left the cluster.
fn wait_for_end(arguments: &MemberArguments) -> Outcome {
    if arguments.wait {
        let is_gone =
            |status: &ClusterStatus| status.nodes.iter().all(|it| it.id != arguments.node);
        wait_until(&arguments.server, is_gone).map_err(Failure::after_change)?;
    }
    Ok(Exit::Success)
}

/// The nodes refuse to finalize only if their format versions differ from each other. They cannot know that this program
/// is newer than all of them, as it is when a package was upgraded and no node was restarted.
pub(super) fn finalize(FinalizeArguments { yes, status: arguments }: FinalizeArguments) -> Outcome {
    let server = &arguments.server;
    if announce_refusals(server)? && !yes && is_interactive() && !confirm("Finalize the upgrade?") {
        return Err(Failure::new(Exit::NotStarted, "cancelled; the upgrade is not finalized"));
    }
    let reply: Changed = remote::command(server, &AdminRequest::Finalize)?;
    if server.json {
        print_json(&reply).map_err(Failure::after_change)?;
    }
    // The status only adds the releases to the messages.
    let status = remote::command::<ClusterStatus>(server, &AdminRequest::Status).ok();
    let releases = releases_of(status.as_ref().map_or(&[], |status| &status.nodes));
    let level = reply.get("level").and_then(Value::as_u64);
    if let Some(level) = level.filter(|level| *level < u64::from(LEVELS.highest)) {
        let details: String = releases.iter().map(|release| format!("\n  {release}")).collect();
        return Err(Failure::negative(format!(
            "cannot finalize the upgrade to this release: the nodes run an older one. The cluster is finalized at \
             format version {level}, and this release supports {}. Restart every node with this release, then run \
             `annulus finalize` again{details}",
            LEVELS.highest
        )));
    }
    if releases.len() > 1 {
        print_error(&format!(
            "warning: the nodes support the same format version, but run different releases ({}); restart the older \
             ones with the newest release",
            releases.join("; ")
        ));
    }
    print_notice("upgrade finalized; nodes can no longer be downgraded");
    if arguments.wait {
        wait_until_complete(server, Awaited::Running).map_err(Failure::after_change)?;
    }
    Ok(Exit::Success)
}

/// Names the namespaces that begin to refuse conditions if the upgrade is finalized now. Returns whether there are any.
fn announce_refusals(server: &Server) -> Result<bool, Failure> {
    let status: ClusterStatus = remote::command(server, &AdminRequest::Status)?;
    let level = Feature::ExactConditions.level();
    let members = || status.nodes.iter().filter(|row| row.state() != NodeState::Replaced);
    if status.level >= level
        || members().count() < 2
        || members().any(|row| row.level < Some(level))
    {
        return Ok(false);
    }
    let listed: Value = remote::command(server, &AdminRequest::NsList)?;
    let rows = listed["namespaces"].as_array().into_iter().flatten();
    let affected = rows.filter(|row| row["mode"] != "linearizable" && row["n"] != 1);
    let names: Vec<&str> = affected.filter_map(|row| row["name"].as_str()).collect();
    if !names.is_empty() {
        print_error(&format!(
            "after the upgrade is finalized, these namespaces refuse conditions, because they are not linearizable: \
             {}. That includes `update` in the mode `lww`, and Redis commands that depend on the old value, such as \
             INCR, SET NX, HSET and EXPIRE. To convert a namespace, stop its writers and export it. After finalizing, \
             run `annulus ns truncate NAME --mode linearizable`, and import it",
            names.join(", ")
        ));
    }
    Ok(!names.is_empty())
}

/// Each release that nodes report, with those nodes.
fn releases_of(rows: &[NodeRow]) -> Vec<String> {
    let mut nodes = BTreeMap::<&str, Vec<u32>>::new();
    for row in rows.iter().filter(|row| row.state() != NodeState::Replaced) {
        if let Some(version) = &row.version {
            nodes.entry(version).or_default().push(row.id);
        }
    }
    nodes.iter().map(|(version, ids)| format!("{version} on {}", name_nodes(ids))).collect()
}

pub(super) fn split(arguments: StatusArguments) -> Outcome {
    let reply: Changed = remote::command(&arguments.server, &AdminRequest::Split)?;
    warn_of_stalled_feeds(&arguments.server, None);
    if arguments.wait {
        wait_until_complete(&arguments.server, Awaited::Running).map_err(Failure::after_change)?;
    }
    let printed = match arguments.server.json {
        true => print_json(&reply),
        false => print_table(&["PARTITIONS"], &[vec![reply["partitions"].to_string()]]),
    };
    printed.map_err(Failure::after_change)
}

/// Warns if a join, a split or the removal of the node `removed` stops the cursors of change feeds.
pub(super) fn warn_of_stalled_feeds(server: &Server, removed: Option<u32>) {
    let status = remote::command::<ClusterStatus>(server, &AdminRequest::Status);
    if let Some(warning) = status.ok().and_then(|status| status.feed_warning(removed)) {
        print_error(&warning);
    }
}

/// Sends a change, and reports it with the notice `done`.
pub(super) fn change_cluster(
    server: &Server,
    command: &AdminRequest,
    done: &str,
) -> Result<(), Failure> {
    let reply: Changed = remote::command(server, command)?;
    print_notice(done);
    if server.json {
        print_json(&reply).map_err(Failure::after_change)?;
    }
    Ok(())
}

pub(super) fn repair(arguments: RepairArguments) -> Outcome {
    let command = match arguments.status {
        true => AdminRequest::RepairStatus,
        false => {
            AdminRequest::Repair(RepairQuery { namespace: arguments.ns, scrub: arguments.scrub })
        }
    };
    // One connection, so that both replies come from the same node.
    let client = connect(&arguments.server, TIMEOUT_LONG)?;
    let status: ClusterStatus = remote::command_by(&client, &AdminRequest::Status)?;
    let reply: RepairReply = remote::command_by(&client, &command)?;
    let printed = match arguments.server.json {
        true => print_json(&reply),
        false => print_table(&["ITEM", "VALUE"], &repair_rows(&reply)),
    };
    printed.map_err(|failure| match arguments.status {
        true => failure,
        false => failure.after_change(),
    })?;
    let absent = status
        .nodes
        .iter()
        .filter(|row| matches!(row.state(), NodeState::Down | NodeState::Unreachable));
    let absent: Vec<u32> = absent.map(|row| row.id).collect();
    if !absent.is_empty() {
        return Err(Failure::negative(format!(
            "cannot compare all replicas: {} cannot be reached; repeat the command when all nodes are up",
            name_nodes(&absent)
        )));
    }
    let shows_difference = arguments.status && !reply.converged;
    Ok(if shows_difference { Exit::Negative } else { Exit::Success })
}

fn repair_rows(reply: &RepairReply) -> Vec<Vec<String>> {
    let row = |what: &str, number: String| vec![what.to_owned(), number];
    vec![
        row("converged", if reply.converged { "yes" } else { "no" }.to_owned()),
        row("partitions", reply.partitions.to_string()),
        row("partitions in sync", reply.in_sync.to_string()),
        row("partitions behind", reply.behind.to_string()),
        row("partitions ahead", reply.ahead.to_string()),
        row("partitions unknown", reply.unknown.to_string()),
        row("partitions damaged", reply.damaged.to_string()),
        row("partitions with hints", reply.hints.to_string()),
        row("missing writes", reply.writes_lacked.to_string()),
        row("catch-ups in progress", reply.syncs.to_string()),
        row("replica pairs to compare", reply.pairs.to_string()),
        row("replica pairs compared", reply.checked.to_string()),
        row("replica pairs that differ", reply.differing.to_string()),
        row("comparisons in progress", reply.open.to_string()),
        row("keys that differed", reply.keys_differing.to_string()),
        row("records repaired", reply.repaired.to_string()),
        row("records rebuilt", reply.refilled.to_string()),
        row("bytes sent to compare", Size(reply.bytes).rounded()),
        row("bytes read to compare", Size(reply.read_bytes).rounded()),
        row("Merkle leaves left to scrub", reply.scrub_left.to_string()),
        row("bytes left to scrub", Size(reply.scrub_bytes_left).rounded()),
        row("damage found", reply.scrub_damaged.to_string()),
    ]
}

pub(super) fn stats(mut arguments: StatsArguments) -> Outcome {
    if let Some(node) = arguments.node.take() {
        arguments.server.addr = vec![node];
    }
    let client = connect(&arguments.server, TIMEOUT_LONG)?;
    let document: Value = remote::parse(&client.stats().map_err(failure)?)?;
    if arguments.server.json {
        return print_json(&document);
    }
    let mut output = Output::stdout();
    let printed = (|| {
        let least = &["CONNECTIONS", "TABLES", "MEMTABLE", "HITS", "DELETES", "BUSY"];
        let (rows, wide) = (stats_rows(&document), arguments.wide);
        output.table_to_fit(&Table { header: &STATS_HEADER, rows, least, wide })?;
        let figure = |path: &str| document.pointer(path).and_then(Value::as_f64);
        let shown = |path: &str| figure(path).map_or("-".to_owned(), |value| format!("{value:.3}"));
        writeln!(
            output,
            "\nuptime {}, resident memory {}, disk {} ({} free)",
            format_micros(figure("/uptime_seconds").unwrap_or(0.0) * 1e6),
            size(&document, "/process/resident_bytes"),
            document["disk_level"].as_str().unwrap_or("-"),
            size(&document, "/disk_free_bytes"),
        )?;
        writeln!(
            output,
            "disk reads per GET {}, write amplification {}, cache hit ratio {}",
            shown("/amplification/disk_reads_per_get"),
            shown("/amplification/disk_write_bytes_per_user_byte"),
            shown("/amplification/cache_hit_ratio"),
        )
    })();
    finish(output, printed)?;
    Ok(Exit::Success)
}

const STATS_HEADER: [&str; 13] = [
    "SHARD",
    "GETS",
    "HITS",
    "PUTS",
    "DELETES",
    "BUSY",
    "READ P50",
    "P99",
    "WRITE P50",
    "P99",
    "TABLES",
    "MEMTABLE",
    "CONNECTIONS",
];

fn size(document: &Value, path: &str) -> String {
    Size(document.pointer(path).and_then(Value::as_u64).unwrap_or(0)).rounded()
}

/// One row per shard, and one for all.
fn stats_rows(document: &Value) -> Vec<Vec<String>> {
    let shards = document["shards"].as_array().map(Vec::as_slice).unwrap_or_default();
    let row = |name: String, part: &Value| {
        let count =
            |path: &str| part.pointer(path).and_then(Value::as_u64).unwrap_or(0).to_string();
        let micros =
            |path: &str| format_micros(part.pointer(path).and_then(Value::as_f64).unwrap_or(0.0));
        vec![
            name,
            count("/counters/gets"),
            count("/counters/get_hits"),
            count("/counters/puts"),
            count("/counters/deletes"),
            count("/counters/refused_busy"),
            micros("/latency_us/read/p50"),
            micros("/latency_us/read/p99"),
            micros("/latency_us/write/p50"),
            micros("/latency_us/write/p99"),
            count("/gauges/tables"),
            size(part, "/gauges/memtable_bytes"),
            count("/gauges/connections"),
        ]
    };
    let mut rows: Vec<Vec<String>> =
        shards.iter().map(|shard| row(shard["shard"].to_string(), shard)).collect();
    rows.push(row("all".to_owned(), document));
    rows
}

pub(super) fn snapshot(arguments: SnapshotArguments) -> Outcome {
    match arguments.command {
        SnapshotCommand::Create(create) => {
            let name = create.name.unwrap_or_else(name_of_now);
            check_snapshot_name(&name).map_err(Failure::usage)?;
            let command = AdminRequest::SnapshotCreate(Named { name });
            let row: SnapshotRow = remote::command(&create.server, &command)?;
            let printed = match create.server.json {
                true => print_json(&row),
                false => print_snapshots(&[row], false),
            };
            printed.map_err(Failure::after_change)
        }
        SnapshotCommand::List(only) => {
            let reply: SnapshotList = remote::command(&only.server, &AdminRequest::SnapshotList)?;
            for name in &reply.incomplete {
                print_error(&format!(
                    "warning: snapshot `{}` is incomplete, because it was not finished or has lost a drive",
                    name.escape_debug()
                ));
            }
            if only.server.json {
                return print_json(&reply);
            }
            print_snapshots(&reply.snapshots, only.wide)
        }
        SnapshotCommand::Delete(named) => {
            check_snapshot_name(&named.name).map_err(Failure::usage)?;
            let done = format!("deleted {}", named.name);
            let command = AdminRequest::SnapshotDelete(Named { name: named.name });
            let reply: Value = remote::command(&named.server, &command)?;
            print_notice(&done);
            match named.server.json {
                true => print_json(&reply).map_err(Failure::after_change),
                false => Ok(Exit::Success),
            }
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "a tool names a snapshot by the real clock")]
fn name_of_now() -> String {
    humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(':', "-")
}

/// The reply of `snapshot.list`.
#[derive(serde::Serialize, serde::Deserialize)]
struct SnapshotList {
    snapshots: Vec<SnapshotRow>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    incomplete: Vec<String>,
}

fn print_snapshots(snapshots: &[SnapshotRow], wide: bool) -> Outcome {
    let rows: Vec<Vec<String>> = snapshots
        .iter()
        .map(|row| {
            let since_2024 = row.created_unix_ms.saturating_sub(EPOCH_UNIX_MICROS / 1000);
            vec![
                row.name.clone(),
                format_time(since_2024.saturating_mul(1000)),
                Size(row.bytes).rounded(),
                row.path.clone(),
            ]
        })
        .collect();
    let header = &["NAME", "CREATED", "BYTES", "PATH"];
    let mut output = Output::stdout();
    let printed = output.table_to_fit(&Table { header, rows, least: &["BYTES", "CREATED"], wide });
    finish(output, printed)?;
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    use annulus_node::metrics::{NodeSnapshot, ShardSnapshot};

    use super::*;

    #[test]
    fn stats_have_a_row_per_shard_and_a_total() {
        let mut shard = ShardSnapshot { shard: 1, ..ShardSnapshot::default() };
        shard.metrics.counters.gets = 5;
        shard.gauges.memtable_bytes = 2 << 20;
        let node = NodeSnapshot {
            shards: vec![ShardSnapshot::default(), shard],
            ..NodeSnapshot::default()
        };
        let rows = stats_rows(&node.to_json());
        assert_eq!(rows.len(), 3);
        assert!(rows.iter().all(|row| row.len() == STATS_HEADER.len()));
        assert_eq!(
            (rows[1][0].as_str(), rows[1][1].as_str(), rows[1][11].as_str()),
            ("1", "5", "2MiB")
        );
        assert_eq!((rows[2][0].as_str(), rows[2][1].as_str()), ("all", "5"));
    }

    #[test]
    fn default_snapshot_name_is_valid() {
        check_snapshot_name(&name_of_now()).unwrap();
    }
}

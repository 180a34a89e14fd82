//! `annulus doctor --plan`: how many nodes a load needs, what limits it first, and how long its data takes to copy.

use std::io::Write as _;

use annulus_cluster::map::MEMBERS_MAX;
use annulus_engine::model::limits::{KEY_SIZE_MAX, VALUE_SIZE_CEILING, VALUE_SIZE_DEFAULT};
use annulus_node::units::Size;
use annulus_tuning::budget::{Budget, BudgetInput};
use annulus_tuning::plan::{Demand, Machine, Need, SectorSize, Transfer};
use serde_json::json;

use crate::cli::arguments::PlanArguments;
use crate::cli::output::{Output, finish, many, print_error};
use crate::cli::{Exit, Failure, Outcome};
use crate::config::{SHARDS_MAX, UpperRatio};

pub(super) fn run(arguments: &PlanArguments, ratio: UpperRatio, as_json: bool) -> Outcome {
    check_positive(arguments)?;
    let size = |size: Size| size.0 as f64;
    let demand = Demand {
        reads: arguments.reads.0 as f64,
        writes: arguments.writes.0 as f64,
        data: size(arguments.data),
        record: size(arguments.record),
        copies: f64::from(arguments.copies),
        is_pipelined: arguments.pipelined,
    };
    let machine = Machine {
        cores: f64::from(arguments.node_cores),
        memory: size(arguments.node_memory),
        disk: size(arguments.node_disk),
        disk_reads: arguments.node_disk_reads.0 as f64,
        disk_writes: size(arguments.node_disk_writes),
        network: size(arguments.node_network),
    };
    let sectors = match arguments.node_sector_size.0 {
        512 => SectorSize::Small,
        4096 => SectorSize::Large,
        _ => return Err(Failure::usage("--node-sector-size must be 512 or 4096")),
    };
    let needs = demand.needs_on_sectors(&machine, ratio.fixed(), sectors);
    let mut transfers = demand.transfers(&machine, needs[0].nodes);
    transfers.extend(demand.parallel_transfers(&machine, needs[0].nodes));
    let warnings = warnings(arguments, &needs[0]);
    let mut output = Output::stdout();
    let printed = match as_json {
        true => output.json(&json!({
            "demand": demand,
            "machine": machine,
            "sector_size": arguments.node_sector_size.0,
            "needs": needs,
            "transfers": transfers,
            "warnings": warnings,
        })),
        false => {
            let row = |need: &Need| {
                vec![need.resource.to_owned(), need.nodes.to_string(), need.total.clone()]
            };
            let rows: Vec<Vec<String>> = needs.iter().map(row).collect();
            output.table(&["RESOURCE", "NODES", "CLUSTER TOTAL"], &rows).and_then(|()| {
                let most = usize::try_from(needs[0].nodes).unwrap_or(usize::MAX);
                let (nodes, first) = (many(most, "node"), needs[0].resource);
                writeln!(
                    output,
                    "\nRequired: {nodes}, limited by {first}. Add one more to tolerate a node \
                     failure at peak load.\n"
                )?;
                let rows: Vec<Vec<String>> = transfers.iter().map(transfer_row).collect();
                output.table(&["OPERATION", "DATA", "TIME", "LIMITED BY"], &rows)?;
                writeln!(
                    output,
                    "\nAll figures are computed from costs measured on a two-core x86-64 machine. \
                     arm64 is untested."
                )
            })
        }
    };
    finish(output, printed)?;
    for warning in &warnings {
        print_error(&format!("warning: {warning}"));
    }
    Ok(Exit::Success)
}

/// The formulas divide by these values.
fn check_positive(arguments: &PlanArguments) -> Result<(), Failure> {
    let divisors = [
        ("--record", arguments.record.0),
        ("--node-memory", arguments.node_memory.0),
        ("--node-disk", arguments.node_disk.0),
        ("--node-disk-reads", arguments.node_disk_reads.0),
        ("--node-disk-writes", arguments.node_disk_writes.0),
        ("--node-network", arguments.node_network.0),
    ];
    match divisors.into_iter().find(|(_, value)| *value == 0) {
        Some((option, _)) => Err(Failure::usage(format!("{option} must be greater than 0"))),
        None => Ok(()),
    }
}

/// The reasons why the plan cannot work as stated. `limit` is the resource that needs the most nodes.
fn warnings(arguments: &PlanArguments, limit: &Need) -> Vec<String> {
    let mut warnings = Vec::new();
    if limit.nodes > MEMBERS_MAX as u64 {
        warnings.push(format!(
            "the plan requires {} nodes, limited by {}, but a cluster can have at most {MEMBERS_MAX}; use larger \
             nodes or several clusters",
            limit.nodes, limit.resource
        ));
    }
    if arguments.node_cores > SHARDS_MAX {
        warnings.push(format!(
            "a node uses at most {SHARDS_MAX} cores, one for each shard; plan with --node-cores {SHARDS_MAX}"
        ));
    }
    // The key is part of the record, so the value has at least this size.
    let value_size = arguments.record.0.saturating_sub(KEY_SIZE_MAX as u64);
    let (default, ceiling) = (Size(VALUE_SIZE_DEFAULT as u64), Size(VALUE_SIZE_CEILING as u64));
    if value_size > ceiling.0 {
        warnings.push(format!(
            "a value can have at most {ceiling}, which is less than --record; split larger values over several keys"
        ));
    } else if value_size > default.0 {
        warnings.push(format!(
            "--record exceeds the default limit of {default} for a value; raise `value-size-max` on every node"
        ));
    }
    if (1..arguments.record.0).contains(&arguments.data.0) {
        warnings.push("--data is less than one --record; check their units".to_owned());
    }
    let shards = arguments.node_cores.min(SHARDS_MAX);
    let budget = Budget::divide(&BudgetInput {
        memory: arguments.node_memory.0,
        shards,
        value_size_max: value_size.clamp(default.0, ceiling.0),
        memtable_size: None,
        cache_size: None,
        connections_max: None,
    });
    if budget.is_err() {
        warnings.push(format!(
            "a node with {}, one for each core, cannot start with {} of memory; raise --node-memory or lower \
             --node-cores",
            many(shards as usize, "shard"),
            arguments.node_memory.rounded()
        ));
    }
    warnings
}

fn transfer_row(transfer: &Transfer) -> Vec<String> {
    let time = match transfer.seconds / 3600.0 {
        hours if hours < 1.0 => format!("{:.0} min", (hours * 60.0).ceil()),
        hours if hours < 48.0 => format!("{hours:.1} h"),
        hours => format!("{:.1} days", hours / 24.0),
    };
    let data = match transfer.bytes {
        bytes if bytes < 1e12 => format!("{:.1} GB", bytes / 1e9),
        bytes => format!("{:.1} TB", bytes / 1e12),
    };
    vec![transfer.operation.to_owned(), data, time, transfer.limit.to_owned()]
}

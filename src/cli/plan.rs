//! `annulus doctor --plan`: how many nodes a load needs, what limits it first, and how long its data takes to copy.

use std::io::Write as _;

use annulus_tuning::plan::{Demand, Machine, Need, Transfer};
use serde_json::json;

use crate::cli::arguments::PlanArguments;
use crate::cli::output::{Output, finish, many};
use crate::cli::{Exit, Outcome};

pub(super) fn run(arguments: &PlanArguments, as_json: bool) -> Outcome {
    let size = |size: annulus_node::units::Size| size.0 as f64;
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
    let needs = demand.needs(&machine);
    let transfers = demand.transfers(&machine, needs[0].nodes);
    let mut output = Output::stdout();
    let printed = match as_json {
        true => output.json(&json!({ "demand": demand, "machine": machine, "needs": needs, "transfers": transfers })),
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
    Ok(Exit::Success)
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

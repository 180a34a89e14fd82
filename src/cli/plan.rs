//! `annulus doctor --plan`: how many nodes a load needs, and what limits it first.

use std::io::Write as _;

use annulus_tuning::plan::{Demand, Machine, Need};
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
    let mut output = Output::stdout();
    let printed = match as_json {
        true => output.json(&json!({ "demand": demand, "machine": machine, "needs": needs })),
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
                     failure at peak load."
                )
            })
        }
    };
    finish(output, printed)?;
    Ok(Exit::Success)
}

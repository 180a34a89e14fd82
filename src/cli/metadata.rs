//! `annulus metadata`: lists the metadata nodes, and chooses the data centre of their majority.
//!
//! Invariant: a change only records the choice. The planner then changes the nodes by joint consensus.

use std::collections::BTreeSet;

use annulus_node::commands::{AdminRequest, ClusterStatus};
use annulus_node::metadata::namespaces::TopologyChange;
use serde_json::json;

use crate::cli::admin::{change_cluster, print_json, print_table};
use crate::cli::arguments::{MetadataArguments, Server};
use crate::cli::output::print_notice;
use crate::cli::{Exit, Failure, Outcome, remote};

pub(super) fn run(MetadataArguments { dc, spread, server }: MetadataArguments) -> Outcome {
    let done = match &dc {
        Some(dc) => format!("the majority of the metadata nodes moves to {dc}"),
        None if spread => "the metadata nodes are spread over the data centres".to_owned(),
        None => return list(&server),
    };
    let change =
        TopologyChange { metadata_dc: Some(dc.unwrap_or_default()), ..TopologyChange::default() };
    change_cluster(&server, &AdminRequest::MapSet(change), &done)?;
    Ok(Exit::Success)
}

fn list(server: &Server) -> Outcome {
    let status: ClusterStatus = remote::command(server, &AdminRequest::Status)?;
    let membership = status.membership().ok_or_else(|| {
        Failure::negative(
            "cannot list the metadata nodes: the nodes run an earlier release; upgrade them",
        )
    })?;
    let (nodes, dc) = (&membership.metadata_nodes, &membership.settings.metadata_dc);
    if server.json {
        return print_json(&json!({ "metadata_nodes": nodes, "metadata_dc": dc }));
    }
    if !dc.is_empty() {
        print_notice(&format!("the data centre chosen for the majority is {dc}"));
    }
    let ids: BTreeSet<u32> = nodes.iter().flatten().copied().collect();
    let rows = status.nodes.iter().filter(|row| ids.contains(&row.id));
    let rows =
        rows.map(|row| vec![row.id.to_string(), row.dc.clone(), status.state_of(row).to_owned()]);
    print_table(&["ID", "DC", "STATE"], &rows.collect::<Vec<_>>())
}

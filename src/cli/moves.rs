//! `annulus moves`: pauses, resumes and throttles partition moves.
//!
//! Invariant: each command changes one setting, and can be repeated.

use annulus_node::commands::AdminRequest;
use annulus_node::metadata::namespaces::TopologyChange;

use crate::cli::admin::change_cluster;
use crate::cli::arguments::{MovesArguments, MovesCommand};
use crate::cli::{Exit, Outcome};

pub(super) fn run(arguments: MovesArguments) -> Outcome {
    let mut change = TopologyChange::default();
    let (server, done) = match arguments.command {
        MovesCommand::Pause(server) => {
            change.moves_paused = Some(true);
            (server, "paused partition moves and automatic removal".to_owned())
        }
        MovesCommand::Resume(server) => {
            change.moves_paused = Some(false);
            (server, "resumed partition moves and automatic removal".to_owned())
        }
        MovesCommand::Limit(limit) => {
            change.move_bytes_per_second = Some(limit.rate.0);
            let done = match limit.rate.0 {
                0 => "removed the limit on partition moves".to_owned(),
                _ => format!("limited partition moves to {}/s per node", limit.rate),
            };
            (limit.server, done)
        }
    };
    change_cluster(&server, &AdminRequest::MapSet(change), &done)?;
    Ok(Exit::Success)
}

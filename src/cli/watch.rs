//! `annulus watch`: prints the states of one key as JSON lines.
//!
//! Invariant: each line is flushed before the command waits for the next.

use std::io::Write as _;

use serde_json::json;

use crate::cli::arguments::WatchArguments;
use crate::cli::output::{Output, finish};
use crate::cli::remote::{TIMEOUT_LONG, connect_to_namespace, failure};
use crate::cli::{Exit, Outcome, data};

pub(super) fn run(arguments: &WatchArguments) -> Outcome {
    let key = data::key(&arguments.key)?;
    let namespace = connect_to_namespace(&arguments.server, &arguments.namespace, TIMEOUT_LONG)?;
    let key = &data::stored_key(&namespace, key, arguments.item.as_deref())?;
    // A watch would wait silently for a cluster that is unavailable.
    namespace.get(key).map_err(failure)?;
    let (mut output, mut printed) = (Output::stdout(), Ok(()));
    for state in namespace.watch(key).take(arguments.limit.unwrap_or(usize::MAX)) {
        let line = state.map_err(failure)?.values.first().map_or(json!(null), data::value_json);
        printed = output.json(&line).and_then(|()| output.flush());
        if printed.is_err() {
            break;
        }
    }
    finish(output, printed)?;
    Ok(Exit::Success)
}

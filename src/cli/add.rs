//! `annulus add`: increments a counter, and prints the sum.
//!
//! Invariant: if the sum cannot be printed, the exit code reports that the counter has changed.

use annulus_client::WriteOptions;
use serde_json::json;

use crate::cli::arguments::AddArguments;
use crate::cli::output::{Output, finish};
use crate::cli::remote::{TIMEOUT_LONG, connect_to_namespace, failure};
use crate::cli::{Exit, Failure, Outcome, data};

pub(super) fn run(arguments: &AddArguments) -> Outcome {
    let key = data::key(&arguments.key)?;
    let namespace = connect_to_namespace(&arguments.server, &arguments.namespace, TIMEOUT_LONG)?;
    let key = &data::stored_key(&namespace, key, arguments.item.as_deref())?;
    let options = WriteOptions { ttl: data::ttl(arguments.ttl), ..WriteOptions::default() };
    let sum = namespace.add_with(key, arguments.delta, &options).map_err(failure)?;
    let mut output = Output::stdout();
    let printed =
        output.json(&if arguments.server.json { json!({ "value": sum }) } else { json!(sum) });
    finish(output, printed).map_err(Failure::after_change)?;
    Ok(Exit::Success)
}

//! `annulus scan`: the keys of a namespace that begin with a prefix. A group of items is listed once.
//!
//! Invariant: on a terminal, control characters in keys are escaped; otherwise keys are printed unchanged.

use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;

use annulus_engine::model::Record;
use annulus_net::client::{BlockingClient, Error, Records};
use annulus_net::wire::OperationFlags;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::cli::arguments::ScanArguments;
use crate::cli::lines::key_and_item;
use crate::cli::output::{Output, finish, print_error, print_notice};
use crate::cli::remote::{TIMEOUT_LONG, connect, failure, namespace, waits_for_quota};
use crate::cli::{Exit, Outcome};

/// Smallest page of a scan with `--limit`.
const PAGE_KEYS_MIN: u32 = 16;

pub(super) fn run(arguments: ScanArguments) -> Outcome {
    let client = connect(&arguments.server, TIMEOUT_LONG)?;
    let namespace = namespace(&client, &arguments.namespace)?;
    let mut options = arguments.replicas.scan_options().keys_only();
    // A full page would make the node read thousands of values for a few keys. One more key shows that there are more.
    if let Some(limit) =
        arguments.limit.filter(|_| arguments.prefix.is_empty() && !namespace.has_items())
    {
        let count = u32::try_from(limit.saturating_add(1)).unwrap_or(u32::MAX);
        options = options.with_page_size(count.max(PAGE_KEYS_MIN));
    }
    let mut records = namespace.scan(options);
    let prefix = arguments.prefix.as_bytes();
    let most = arguments.limit.unwrap_or(u64::MAX);
    let mut output = Output::stdout();
    let (mut shown, mut is_more, mut failed) = (0, false, None);
    let mut last = (Vec::new(), false);
    let printed = (|| {
        while let Some(record) = next_record(&mut records) {
            let (is_hashed, key) = match record {
                Ok(record) => {
                    let is_hashed = OperationFlags::of_record(&record).has(OperationFlags::HASHED);
                    (is_hashed, key_and_item(record.namespace, &record.key).0)
                }
                Err(error) => {
                    failed = Some(failure(error));
                    break;
                }
            };
            // Each item and each concurrent value of a key is a separate record.
            if !key.starts_with(prefix) || (key == last.0 && is_hashed == last.1) {
                continue;
            }
            if shown == most {
                is_more = true;
                break;
            }
            shown += 1;
            let text = std::str::from_utf8(&key).ok();
            match (arguments.server.json, text) {
                (true, _) => {
                    let mut document = json!({ "key": text, "key_base64": STANDARD.encode(&key) });
                    if is_hashed {
                        document["hashed"] = json!(true);
                    }
                    output.json(&document)?;
                }
                (false, _) if output.is_terminal() => {
                    writeln!(output, "{}", String::from_utf8_lossy(&key).escape_debug())?;
                }
                (false, _) => {
                    output.write_all(&key)?;
                    output.write_all(b"\n")?;
                }
            }
            last = (key, is_hashed);
        }
        Ok(())
    })();
    finish(output, printed)?;
    warn_of_older_nodes(&client, &records);
    if let Some(failed) = failed {
        return Err(failed);
    }
    match shown {
        0 => print_notice("no matching keys"),
        _ if is_more => print_notice("(more keys match; raise --limit to see them)"),
        _ => {}
    }
    Ok(if shown == 0 { Exit::Negative } else { Exit::Success })
}

/// The next record of a scan. Waits for as long as a rate limit of the namespace refuses the next page.
pub(super) fn next_record(records: &mut Records) -> Option<Result<Record, Error>> {
    loop {
        match records.next() {
            Some(Err(error)) if waits_for_quota(&error) => records.resume(),
            next => return next,
        }
    }
}

/// Warns if a scan of a cluster was not checked against a read quorum.
pub(super) fn warn_of_older_nodes(client: &BlockingClient, records: &Records) {
    if records.has_met_older_node() && client.welcome().is_some_and(|it| it.nodes.len() > 1) {
        print_error(
            "warning: the output may lack acknowledged writes, because nodes of an earlier release read only their \
             own replica; repeat the command after all nodes are upgraded",
        );
    }
}

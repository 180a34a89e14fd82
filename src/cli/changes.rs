//! `annulus changes`: the change feed of a namespace as JSON lines.
//!
//! Invariant: a cursor is printed after all records that it covers. Without `--follow`, exit code 0 means that the last line
//! is a cursor which covers every write acknowledged before the command started, except, in an `lww` namespace or with
//! `--allow-missing-nodes`, those of the nodes that it names.

use std::io::{self, Write};
use std::os::unix::ffi::OsStringExt;

use annulus_engine::model::{Kind, WallMicros};
use annulus_net::client::{ChangeBatch, ChangesOptions, Cursor, Error};
use annulus_net::wire::Status;

use crate::cli::arguments::ChangesArguments;
use crate::cli::export::{LineOptions, ServerClock, lines_of};
use crate::cli::output::{Output, finish, print_error};
use crate::cli::remote::{TIMEOUT_LONG, connect, failure, namespace};
use crate::cli::{Cause, Exit, Failure, Outcome, compat};

pub(super) fn run(arguments: ChangesArguments) -> Outcome {
    let client = connect(&arguments.server, TIMEOUT_LONG)?;
    let namespace = namespace(&client, &arguments.namespace)?;
    let clock = ServerClock::read(&client)?;
    let timeout = arguments.server.timeout.map_or(TIMEOUT_LONG, |span| span.0);
    let mut options =
        ChangesOptions::default().with_prefix(arguments.prefix.into_vec()).with_timeout(timeout);
    (options.since, options.follows) = (arguments.since, arguments.follow);
    options.allows_missing_nodes = arguments.allow_missing_nodes;
    options.reports_expiry = arguments.expiry;
    let mut output = Output::stdout();
    let (mut printed, mut outcome) = (Ok(()), Ok(Exit::Success));
    for batch in namespace.changes(options) {
        let text = match batch {
            Err(error) if arguments.follow && is_temporary(&error) => {
                print_error(&format!("{error}; retrying"));
                continue;
            }
            Err(error) => Err(failure_of(error)),
            Ok(batch) => text_of(&batch, clock.now(), (!arguments.expiry).then_some(clock.now())),
        };
        match text {
            Ok(text) => printed = write(&mut output, &text),
            Err(failure) => outcome = Err(failure),
        }
        if printed.is_err() || outcome.is_err() {
            break;
        }
    }
    finish(output, printed)?;
    outcome
}

/// A login that has expired or was replaced does not become valid again, nor does the certificate of another cluster.
fn is_temporary(error: &Error) -> bool {
    match compat::cause_of(error) {
        Cause::Unreachable { has_bad_certificate, .. } => !has_bad_certificate,
        _ => matches!(error, Error::NotStarted { .. }),
    }
}

fn write(output: &mut Output, text: &str) -> io::Result<()> {
    output.write_all(text.as_bytes())?;
    output.flush()
}

/// A value that has expired by `expired_by` is printed as a delete. Without that time, the feed itself reports expiry.
fn text_of(
    batch: &ChangeBatch,
    now: WallMicros,
    expired_by: Option<WallMicros>,
) -> Result<String, Failure> {
    let mut text = String::new();
    for record in &batch.records {
        let options = LineOptions { versions: true, time_left: false };
        for line in lines_of(record, expired_by.unwrap_or_default(), options)? {
            let json = line.to_json(now);
            match json
                .strip_suffix("}\n")
                .filter(|_| record.kind == Kind::Delete && record.expiry_ms != 0)
            {
                Some(fields) => text += &format!("{fields},\"expired\":true}}\n"),
                None => text += &json,
            }
        }
    }
    text.extend(batch.cursor.map(cursor_line));
    Ok(text)
}

fn cursor_line(cursor: Cursor) -> String {
    let mut line = format!("{{\"cursor\":\"{cursor}\"");
    if !cursor.missing_nodes().is_empty() {
        line += &format!(",\"missing_nodes\":{}", serde_json::json!(cursor.missing_nodes()));
    }
    line + "}\n"
}

fn failure_of(error: Error) -> Failure {
    match error {
        Error::Refused { status: Status::UNSUPPORTED, .. } => Failure::new(
            Exit::NotStarted,
            "cannot read changes: the node runs an older version; upgrade it",
        ),
        error => failure(error),
    }
}

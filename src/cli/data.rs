//! `annulus put`, `get` and `del`: one key or item each. `range.rs` deletes several items.
//!
//! Invariant: without `--json`, `get` prints only the value's bytes, with a newline on a terminal; `put` and
//! `del` print nothing. On a terminal, stderr has a message about what was done.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, UNIX_EPOCH};

use annulus_engine::model::items::item_key;
use annulus_engine::model::limits::{KEY_SIZE_MAX, VALUE_SIZE_CEILING};
use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_net::bounded;
use annulus_net::client::{
    BlockingNamespace, Context, Error, Read, ReadOptions, Sibling, WriteOptions, Written,
};
use annulus_net::wire::{Condition, OperationFlags, Ttl, Version};
use annulus_node::units::{InvalidTime, Span, parse_time};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::cli::arguments::{DelArguments, GetArguments, PutArguments, WriteLevel};
use crate::cli::import::Stdin;
use crate::cli::lines::LineError;
use crate::cli::output::{Output, finish, is_watched, print_error, print_notice};
use crate::cli::remote::{TIMEOUT_SHORT, connect_to_namespace, failure};
use crate::cli::{Exit, Failure, Outcome, range};

pub(super) fn put(arguments: PutArguments) -> Outcome {
    let key = key(&arguments.key)?;
    let value = match (&arguments.file, &arguments.value) {
        (Some(path), _) => read_value(File::open(path), &path.display().to_string())?,
        (None, Some(value)) if value == "-" => read_value(Stdin::open(), "stdin")?,
        (None, Some(value)) => value.as_bytes().to_vec(),
        (None, None) => return Err(Failure::usage("no value given; pass VALUE or --file")),
    };
    let condition = match (&arguments.if_version, arguments.if_absent) {
        (Some(version), _) => condition(Some(version))?,
        (None, true) => Condition::IfAbsent,
        (None, false) => Condition::Always,
    };
    let options = WriteOptions {
        ttl: ttl(arguments.ttl),
        flags: trace_flag(arguments.trace),
        ..write_options(&arguments.write, condition)?
    };
    let namespace = connect_to_namespace(&arguments.server, &arguments.namespace, TIMEOUT_SHORT)?;
    let key = &stored_key(&namespace, key, arguments.item.as_deref())?;
    let exit = written(namespace.put_with(key, &value, &options), arguments.server.json)?;
    print_notice("stored");
    Ok(exit)
}

/// Reads a value that some node could accept. The driver then checks the limit of the connected node.
fn read_value(input: io::Result<impl io::Read>, name: &str) -> Result<Vec<u8>, Failure> {
    let value = input.and_then(|input| bounded::read(input, VALUE_SIZE_CEILING));
    value.map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => Failure::new(
            Exit::NotStarted,
            format!(
                "TOO_BIG: the value in {name} exceeds `value-size-max`, which is at most {} MiB",
                VALUE_SIZE_CEILING >> 20
            ),
        ),
        _ => Failure::usage(format!("cannot read {name}: {error}")),
    })
}

pub(super) fn del(arguments: DelArguments) -> Outcome {
    let key = key(&arguments.key)?;
    let options = write_options(&arguments.write, condition(arguments.if_version.as_deref())?)?;
    let namespace = connect_to_namespace(&arguments.server, &arguments.namespace, TIMEOUT_SHORT)?;
    if arguments.item.is_none()
        && (namespace.has_items() || arguments.bounds.given().next().is_some())
    {
        return range::delete(&namespace, key, &arguments, &options);
    }
    let key = &stored_key(&namespace, key, arguments.item.as_deref())?;
    // Only for the message on a terminal, as it costs a read.
    let had_value = is_watched().then(|| namespace.get(key).map_or(true, |value| value.is_some()));
    let exit = written(namespace.delete_with(key, &options), arguments.server.json)?;
    print_notice(if had_value == Some(false) { "key did not exist" } else { "deleted" });
    Ok(exit)
}

pub(super) fn get(arguments: GetArguments) -> Outcome {
    let key = key(&arguments.key)?;
    let options = ReadOptions {
        level: arguments.r.unwrap_or_default(),
        max_staleness: arguments.max_staleness.map(|span| span.0),
        flags: trace_flag(arguments.trace),
        ..ReadOptions::default()
    };
    let namespace = connect_to_namespace(&arguments.server, &arguments.namespace, TIMEOUT_SHORT)?;
    let key = &stored_key(&namespace, key, arguments.item.as_deref())?;
    let read = namespace.read(key, &options).map_err(failure)?;
    if let Some(trace) = &read.trace {
        print_trace(trace);
    }
    let mut output = Output::stdout();
    if arguments.server.json {
        let written = output.json(&read_json(&read));
        finish(output, written)?;
    } else if let [sibling] = read.values.as_slice() {
        let terminal = output.is_terminal();
        let printed = output
            .write_all(&sibling.value)
            .and_then(|()| if terminal { output.write_all(b"\n") } else { Ok(()) });
        finish(output, printed)?;
    }
    match read.values.len() {
        1 => Ok(Exit::Success),
        0 => {
            print_notice("not found");
            Ok(Exit::Negative)
        }
        count => {
            let read = if arguments.server.json { "" } else { "read them with --json, and " };
            Err(Failure::negative(format!(
                "the key has {count} concurrent values; {read}replace them with `annulus put --context`"
            )))
        }
    }
}

/// A key's bytes, if their number is valid.
pub(super) fn key(text: &OsStr) -> Result<&[u8], Failure> {
    let key = text.as_bytes();
    if (1..=KEY_SIZE_MAX).contains(&key.len()) {
        return Ok(key);
    }
    Err(Failure::usage(format!(
        "invalid key of {} bytes: expected 1 to {KEY_SIZE_MAX} bytes",
        key.len()
    )))
}

/// The key that is sent for a key and its `--item`.
pub(super) fn stored_key(
    namespace: &BlockingNamespace,
    key: &[u8],
    item: Option<&OsStr>,
) -> Result<Vec<u8>, Failure> {
    match item {
        None if namespace.has_items() => Err(Failure::usage(
            "the namespace stores ordered items; name one with --item, or read several with `annulus range`",
        )),
        None => Ok(key.to_vec()),
        Some(item) => {
            range::require_items(namespace)?;
            item_key(key, item.as_bytes()).ok_or_else(|| {
                Failure::usage(LineError::ItemSize { key: key.len(), item: item.len() }.to_string())
            })
        }
    }
}

/// Time to live from its flag: zero never expires, none is the namespace's default.
pub(super) fn ttl(span: Option<Span>) -> Ttl {
    match span {
        None => Ttl::Default,
        Some(span) if span.0.is_zero() => Ttl::Never,
        Some(span) => Ttl::Millis(span.as_millis().max(1)),
    }
}

fn trace_flag(trace: bool) -> OperationFlags {
    if trace { OperationFlags::TRACE } else { OperationFlags::default() }
}

fn condition(version: Option<&str>) -> Result<Condition, Failure> {
    match version.map(str::parse::<Version>) {
        None => Ok(Condition::Always),
        Some(Ok(version)) => Ok(Condition::IfVersion(version)),
        Some(Err(error)) => Err(Failure::usage(error)),
    }
}

fn write_options(write: &WriteLevel, condition: Condition) -> Result<WriteOptions, Failure> {
    let context = write.context.as_deref().map(str::parse::<Context>).transpose();
    Ok(WriteOptions {
        level: write.w.unwrap_or_default(),
        condition,
        context: context.map_err(Failure::usage)?,
        ..WriteOptions::default()
    })
}

fn written(result: Result<Written, Error>, json: bool) -> Outcome {
    let written = match result {
        Ok(written) => written,
        Err(error) => {
            if json && let Error::ConditionFailed { current, context } = &error {
                let mut output = Output::stdout();
                let absent = current.is_none();
                let printed = output.json(&json!({
                    "condition": false,
                    "version": (!absent).then(|| current.to_string()),
                    "context": context.as_ref().map(ToString::to_string),
                }));
                // The exit code reports the failed condition even if this cannot be printed.
                if let Err(unprinted) = finish(output, printed) {
                    print_error(&unprinted.message);
                }
            }
            return Err(failure(error));
        }
    };
    if let Some(trace) = &written.trace {
        print_trace(trace);
    }
    if json {
        let mut output = Output::stdout();
        let printed = output.json(&json!({
            "version": written.version.to_string(),
            "acks": written.acks,
            "primary": written.primary,
            "durable": written.durable,
            "window_ms": written.window_ms,
            "context": written.context.as_ref().map(ToString::to_string),
        }));
        finish(output, printed).map_err(Failure::after_change)?;
    }
    Ok(Exit::Success)
}

/// Prints a trace to stderr, one step per line.
fn print_trace(trace: &str) {
    let document: Value = serde_json::from_str(trace).unwrap_or_default();
    match document["steps"].as_array() {
        Some(steps) => steps.iter().for_each(|step| print_error(&format!("trace: {step}"))),
        None => print_error(&format!("trace: {trace}")),
    }
}

/// One value of a key, with its version and expiry time.
pub(super) fn value_json(sibling: &Sibling) -> Value {
    json!({
        "value": std::str::from_utf8(&sibling.value).ok(),
        "value_base64": STANDARD.encode(&sibling.value),
        "version": sibling.version.to_string(),
        "expires_at": (sibling.expiry_ms != 0).then(|| format_time(sibling.expiry_ms * 1000)),
    })
}

fn read_json(read: &Read) -> Value {
    let values: Vec<Value> = read.values.iter().map(value_json).collect();
    let as_of = (read.as_of.0 != 0).then_some(read.as_of);
    json!({
        "values": values,
        "context": read.context.as_ref().map(ToString::to_string),
        "as_of": as_of.map(|stamp| format_time(stamp.wall().0)),
        "as_of_timestamp": as_of.map(|stamp| format!("{:x}", stamp.0)),
        "primaries_read": read.primaries_read,
    })
}

/// Formats a time in microseconds since 2024-01-01 as RFC 3339.
pub(super) fn format_time(micros: u64) -> String {
    let unix = Duration::from_micros(micros.saturating_add(EPOCH_UNIX_MICROS));
    // The format ends with the year 9999.
    let last = Duration::from_secs(253_402_300_799);
    humantime::format_rfc3339_millis(UNIX_EPOCH + unix.min(last)).to_string()
}

/// Parses an expiry time into milliseconds since 2024-01-01. The result is at least 1, because 0 means "never".
pub(super) fn parse_expiry_time(text: &str) -> Result<u64, InvalidTime> {
    Ok(parse_time(text)?.as_millis().max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_round_trip_and_accept_offsets() {
        for millis in [1, 999, 94_694_400_123, 1 << 45] {
            assert_eq!(parse_expiry_time(&format_time(millis * 1000)), Ok(millis));
        }
        for text in [
            "2024-01-02T01:00:00Z",
            "2024-01-02 01:00:00",
            "2024-01-02T01:00:00+00:00",
            "2024-01-02T03:30:00.000+02:30",
            "2024-01-01T20:00:00-0500",
        ] {
            assert_eq!(parse_expiry_time(text), Ok(25 * 3_600_000), "{text}");
        }
        assert_eq!(parse_expiry_time("1999-01-01T00:00:00Z"), Ok(1), "long over");
        for text in
            ["", "soon", "2026-01-31T12:00:00+x", "12h", "\u{e9}2026-01-31T12:00:00+\u{e9}1"]
        {
            assert!(
                parse_expiry_time(text).unwrap_err().to_string().contains("2026-01-31T12:00:00Z"),
                "{text}"
            );
        }
    }

    #[test]
    fn timestamps_are_printed_in_utc() {
        assert_eq!(format_time(0), "2024-01-01T00:00:00.000Z");
        assert_eq!(format_time(u64::MAX), "9999-12-31T23:59:59.000Z");
    }

    #[test]
    fn zero_ttl_means_no_expiry() {
        assert_eq!(ttl(None), Ttl::Default);
        assert_eq!(ttl(Some("0s".parse().unwrap())), Ttl::Never);
        assert_eq!(ttl(Some("1us".parse().unwrap())), Ttl::Millis(1));
        assert_eq!(ttl(Some("12h".parse().unwrap())), Ttl::Millis(43_200_000));
    }

    #[test]
    fn read_output_includes_consistency_details() {
        let document = read_json(&Read::default());
        assert_eq!(document["values"], json!([]));
        assert!(document["context"].is_null() && document["as_of"].is_null());
        assert_eq!(document["primaries_read"], 0);
    }

    #[test]
    fn key_length_is_validated() {
        assert!(key(OsStr::new("")).is_err());
        assert!(key(OsStr::new(&"k".repeat(4097))).is_err());
        assert_eq!(key(OsStr::from_bytes(&[0xff, 1])).unwrap(), &[0xff, 1]);
    }
}

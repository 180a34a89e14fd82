//! `annulus export`: the keys of a namespace as JSON lines or Redis commands, in token order.
//!
//! Invariant: `import` can read the JSON lines. Each of a key's concurrent values has its own line. A failure on
//! the way ends the command with an error after the output so far, never silently.

mod resp;

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use annulus_backup::{expiry_time, restore_marker_key};
use annulus_engine::model::siblings::KeyState;
use annulus_engine::model::{PartitionId, Record, TokenRange, WallMicros};
use annulus_net::client::{BlockingClient, block_on};
use annulus_net::wire::{OperationFlags, Version};
use annulus_node::units::Span;
use indicatif::{ProgressBar, ProgressDrawTarget};

use crate::cli::arguments::{ExportArguments, ExportFormat};
use crate::cli::import::{describe, has_siblings};
use crate::cli::lines::{Expiry, Line, key_and_item};
use crate::cli::output::{Output, finish, many, print_error};
use crate::cli::remote::{TIMEOUT_LONG, connect, failure, namespace};
use crate::cli::scan::{next_record, warn_of_older_nodes};
use crate::cli::{Exit, Failure, Outcome};

pub(super) fn run(arguments: ExportArguments) -> Outcome {
    let client = connect(&arguments.server, TIMEOUT_LONG)?;
    let namespace = namespace(&client, &arguments.namespace)?;
    let (name, is_resp) = (&arguments.namespace.ns, arguments.format == ExportFormat::Resp);
    if is_resp && (namespace.has_items() || has_siblings(&client, name)) {
        return Err(Failure::usage(format!(
            "cannot export `{name}` as Redis commands: Redis has neither ordered items nor \
             siblings; omit --format"
        )));
    }
    let clock = ServerClock::read(&client)?;
    let range = match arguments.partition {
        None => TokenRange::FULL,
        Some(partition) => {
            let bits = client.welcome().map_or(0, |welcome| u32::from(welcome.partition_bits));
            if u64::from(partition) >= 1 << bits {
                let message = format!(
                    "invalid partition {partition}: the ring has {} partitions, numbered from 0",
                    1u64 << bits
                );
                return Err(Failure::usage(message));
            }
            PartitionId(partition).range(bits)
        }
    };
    let options = arguments.replicas.scan_options().with_range(range);
    let options = if arguments.versions { options.with_tombstones() } else { options };
    // A scan continues across a truncation without an error. A node may serve scans although it cannot list namespaces.
    let current_id = || describe(&client, name).map(|found| found.map(|it| it.id));
    let first_id = current_id().ok();
    let mut records = namespace.scan(options);
    let bar = if io::stderr().is_terminal() && !io::stdout().is_terminal() {
        let bar = ProgressBar::new_spinner();
        bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(5));
        bar
    } else {
        ProgressBar::hidden()
    };
    let mut output = Output::stdout();
    let mut count = 0u64;
    let mut siblings = SiblingCounter::default();
    let mut has_restore_marker = false;
    let mut failed = None;
    let mut hashed_keys = 0;
    let printed = (|| {
        if is_resp {
            resp::write_select(&mut output, name)?;
        }
        while let Some(record) = next_record(&mut records) {
            let record = match record.map_err(failure) {
                Ok(record) => record,
                Err(error) => {
                    failed = Some(error);
                    break;
                }
            };
            let now = clock.now();
            let ExportArguments { versions, time_left, .. } = arguments;
            match lines_of(&record, now, LineOptions { versions, time_left }) {
                Ok(lines) => {
                    has_restore_marker |= record.key == restore_marker_key(record.namespace)
                        && lines.iter().any(|line| line.value.is_some());
                    for line in lines {
                        match (is_resp, arguments.hash_fields) {
                            // Its bytes would overwrite the ordinary key with the same bytes.
                            (true, _) if line.is_hashed => hashed_keys += 1,
                            (true, _) => resp::write_line(&mut output, &line)?,
                            (false, true) => {
                                output.write_all(line.to_json_with_fields(now).as_bytes())?
                            }
                            (false, false) => output.write_all(line.to_json(now).as_bytes())?,
                        }
                        count += 1;
                        siblings.add(line);
                    }
                }
                Err(error) => {
                    failed = Some(error);
                    break;
                }
            }
            if count.is_multiple_of(1024) {
                bar.set_message(format!("{count} keys"));
            }
        }
        Ok(())
    })();
    bar.finish_and_clear();
    finish(output, printed)?;
    warn_of_older_nodes(&client, &records);
    if siblings.keys > 0 {
        print_error(&format!(
            "exported {} with concurrent values: import into a namespace with `--mode siblings`, because other modes \
             keep only the last line of a key",
            many(siblings.keys, "key")
        ));
    }
    if has_restore_marker {
        print_error(
            "warning: the export may lack keys, because a restore into this namespace is running or was incomplete. \
             The key `annulus:restore-in-progress` exists until a restore has completed",
        );
    }
    if failed.is_none()
        && let Some(first_id) = first_id
        && current_id()? != first_id
    {
        return Err(Failure::negative(format!(
            "the export is incomplete: `{name}` was truncated or dropped while it ran; discard the output"
        )));
    }
    if hashed_keys > 0 {
        failed.get_or_insert(Failure::negative(format!(
            "left out {} with the HASHED flag, which Redis does not have; export them as JSON lines",
            many(hashed_keys, "key")
        )));
    }
    failed.map_or(Ok(Exit::Success), Err)
}

/// Counts the keys that have several values. The lines of a key are consecutive.
#[derive(Default)]
struct SiblingCounter {
    keys: usize,
    last_key: (Vec<u8>, Option<Vec<u8>>, bool),
    /// Number of values of `last_key` so far.
    values: usize,
}

impl SiblingCounter {
    fn add(&mut self, line: Line) {
        let key = (line.key, line.item, line.is_hashed);
        if key != self.last_key {
            (self.last_key, self.values) = (key, 0);
        }
        if line.value.is_some() {
            self.values += 1;
            self.keys += usize::from(self.values == 2);
        }
    }
}

/// The node's clock, which decides what has expired, whatever the clock of this host shows.
pub(super) struct ServerClock {
    server: WallMicros,
    then: Instant,
}

#[expect(clippy::disallowed_methods, reason = "a tool's time goes on by the real clock")]
impl ServerClock {
    pub(super) fn read(client: &BlockingClient) -> Result<ServerClock, Failure> {
        let server = block_on(expiry_time(&client.asynchronous())).map_err(failure)?;
        Ok(ServerClock { server, then: Instant::now() })
    }

    pub(super) fn now(&self) -> WallMicros {
        let since = u64::try_from(self.then.elapsed().as_micros()).unwrap_or(u64::MAX);
        WallMicros(self.server.0.saturating_add(since))
    }
}

/// The options of `export` that decide how a record is printed.
#[derive(Clone, Copy)]
pub(super) struct LineOptions {
    pub(super) versions: bool,
    pub(super) time_left: bool,
}

/// One line for each value that a reader would get. With `--versions` also one for each delete; these come
/// first, because a key with a later line that has a value is not deleted.
pub(super) fn lines_of(
    record: &Record,
    now: WallMicros,
    LineOptions { versions, time_left }: LineOptions,
) -> Result<Vec<Line>, Failure> {
    let is_hashed = OperationFlags::of_record(record).has(OperationFlags::HASHED);
    let record = record.as_ref();
    let state = KeyState::of_record(&record).map_err(|error| {
        Failure::new(Exit::Unreachable, format!("the node sent an invalid record: {error}"))
    })?;
    // Without `versions`, the replicas have left out the expired values, and one node's clock must not overrule them.
    let expired_by = if versions { now } else { WallMicros(0) };
    let lines = state.siblings().iter().filter(|sibling| versions || sibling.is_live(expired_by));
    let expiry = |expiry_ms: u64| match expiry_ms {
        // Written explicitly: the target namespace may have a default time to live.
        0 => Expiry::After(Span::default()),
        _ if time_left => {
            let left = expiry_ms.saturating_sub(now.as_millis()).max(1);
            Expiry::After(Span(Duration::from_millis(left)))
        }
        _ => Expiry::At(expiry_ms),
    };
    let mut lines: Vec<Line> = lines
        .map(|sibling| {
            let is_live = sibling.is_live(expired_by);
            let (key, item) = key_and_item(record.namespace, record.key);
            Line {
                key,
                item,
                is_hashed,
                value: is_live.then(|| sibling.value.to_vec()),
                expiry: if is_live { expiry(sibling.expiry_ms) } else { Expiry::Default },
                has_ttl_in_months: false,
                version: versions.then(|| Version::from(sibling.version()).to_string()),
            }
        })
        .collect();
    lines.sort_by_key(|line| line.value.is_some());
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    use annulus_engine::model::{Dot, Kind, NamespaceId, OriginId, Timestamp, Token};

    fn record(kind: Kind, expiry_ms: u64) -> Record {
        Record {
            token: Token(1),
            namespace: NamespaceId(0),
            incarnation: 0,
            kind,
            dot: Dot { origin: OriginId(1), sequence: 2 },
            timestamp: Timestamp(0xabc),
            expiry_ms,
            key: b"k".to_vec(),
            value: if kind == Kind::Delete { Vec::new() } else { b"v".to_vec() },
        }
    }

    fn how(versions: bool, time_left: bool) -> LineOptions {
        LineOptions { versions, time_left }
    }

    #[test]
    fn value_that_the_scan_has_returned_is_exported_whatever_the_clock_shows() {
        let lines = lines_of(&record(Kind::Put, 5_000), WallMicros(9_000_000), how(false, false));
        assert_eq!(lines.unwrap()[0].value.as_deref(), Some(&b"v"[..]));
    }

    #[test]
    fn deletes_and_expired_values_have_no_value_with_versions() {
        let now = WallMicros(5_000_000);
        assert!(lines_of(&record(Kind::Delete, 0), now, how(false, false)).unwrap().is_empty());
        for record in [record(Kind::Delete, 0), record(Kind::Put, 5_000)] {
            let lines = lines_of(&record, now, how(true, false)).unwrap();
            assert_eq!(lines[0].value, None);
            assert_eq!(lines[0].version.as_deref(), Some("abc-2-1"));
        }
    }

    #[test]
    fn live_value_exports_expiry_time_ttl_or_no_expiry() {
        let expiry = |expiry_ms, time_left| {
            let record = record(Kind::Put, expiry_ms);
            lines_of(&record, WallMicros(5_000_000), how(false, time_left)).unwrap()[0].expiry
        };
        assert_eq!(expiry(8_000, false), Expiry::At(8_000));
        assert_eq!(expiry(8_000, true), Expiry::After("3s".parse().unwrap()));
        assert_eq!(expiry(0, false), Expiry::After("0s".parse().unwrap()));
        assert_eq!(expiry(0, true), Expiry::After("0s".parse().unwrap()));
    }

    #[test]
    fn invalid_record_is_an_error() {
        let bad = Record { value: vec![9; 3], ..record(Kind::Siblings, 0) };
        assert!(lines_of(&bad, WallMicros(1), how(false, false)).is_err());
    }
}

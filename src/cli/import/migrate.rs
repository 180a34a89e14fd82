//! Imports the databases of Redis or Valkey into the namespaces of the Redis port.
//!
//! ```text
//! Snapshot  a snapshot        \                             / convert.rs -> the writes of `import`
//!                              entry.rs: keys and notices --
//! live.rs   a running server  /                             \ report.rs: what is not copied
//! ```
//!
//! `watch.rs` and `comparison.rs` detect that a running server has changed during the copy.
//!
//! Invariant: the exit code is 0 only if every key of the chosen databases that has not expired was stored exactly as
//! it was read. A snapshot in a regular file is verified before the first write. With `--strict` or
//! `--fail-on-warning`, so is a running server.

mod comparison;
mod convert;
mod entry;
mod live;
mod report;
mod watch;

use std::collections::BTreeMap;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use annulus_engine::model::limits::{KEY_SIZE_MAX, VALUE_SIZE_CEILING};
use annulus_net::client::{BlockingClient, BlockingNamespace, Error};
use annulus_net::internal::{RdbError, Snapshot};
use annulus_net::wire::Status;
use annulus_node::commands::REDIS_CREATE;
use annulus_node::metadata::redis::{DATABASES, database_of, namespace_of};
use indicatif::ProgressBar;
use serde_json::json;

pub(super) use crate::cli::import::migrate::live::is_url;
pub(super) use annulus_net::internal::is_snapshot;

use crate::cli::arguments::ImportArguments;
use crate::cli::import::checkpoint::Checkpoint;
use crate::cli::import::input::{InputFile, Peeked};
use crate::cli::import::migrate::convert::convert;
use crate::cli::import::migrate::entry::{Item, Limits, Notice};
use crate::cli::import::migrate::live::{Dialer, LiveSource, SourceUrl};
use crate::cli::import::migrate::report::{Report, Skip, keys};
use crate::cli::import::migrate::watch::WatchedSource;
use crate::cli::import::{
    Import, Origin, Tally, fatal_warning, has_siblings, print_summary, progress_bar,
};
use crate::cli::lines::Line;
use crate::cli::output::print_error;
use crate::cli::remote::{self, TIMEOUT_LONG};
use crate::cli::{Cause, Exit, Failure, Outcome, is_flag_given, name_of};

/// Returns the next item of a source, or `None` at its end.
type Source<'a> = Box<dyn FnMut() -> Result<Option<Item>, Failure> + 'a>;

/// Imports a snapshot. `unpacked` is the content of `file`, which has not been read yet.
pub(super) fn from_snapshot(
    file: &InputFile,
    unpacked: Peeked,
    arguments: &ImportArguments,
) -> Outcome {
    let mut migration = Migration::new(arguments, None, file.bar.clone())?;
    let limits = migration.limits;
    let open = |unpacked: Peeked| -> Result<Source<'_>, Failure> {
        let failure = |error: RdbError| Failure::usage(format!("{} {error}", file.name));
        let mut snapshot = Snapshot::open(unpacked, limits).map_err(failure)?;
        Ok(Box::new(move || Ok(snapshot.next_record().map_err(failure)?.map(Item::from))))
    };
    if file.is_stream() {
        // The checksum is at the end, after the keys have been stored.
        const ADVICE: &str = "The keys stored so far are not verified; import an intact snapshot";
        let mut source = open(unpacked)?;
        let advise = |it: Failure| Failure::new(it.exit, format!("{}. {ADVICE}", it.message));
        return migration.run(Box::new(move || source().map_err(advise)));
    }
    migration.check(open(unpacked)?)?;
    migration.run(open(file.unpack()?)?)
}

/// Copies the keys of the server with this URL.
pub(super) fn from_server(url: &str, arguments: &ImportArguments) -> Outcome {
    let url = url.parse::<SourceUrl>().map_err(|error| Failure::usage(error.to_string()))?;
    if arguments.checkpoint.is_some() {
        return Err(Failure::usage(
            "a copy of a running server cannot resume, because its keys have no fixed order; omit \
             --checkpoint, or import a snapshot from `redis-cli --rdb dump.rdb`",
        ));
    }
    let bar =
        progress_bar(ProgressBar::new(0), "{prefix}{wide_bar} {pos}/{len} keys {per_sec} {eta}");
    let mut migration = Migration::new(arguments, url.database, bar.clone())?;
    let timeout = arguments.server.timeout.map_or(TIMEOUT_LONG, |span| span.0);
    let dialer = Dialer::new(url, &arguments.redis, timeout)?;
    let (limits, wanted) = (migration.limits, Vec::from_iter(migration.chosen.keys().copied()));
    let open = || {
        let source = LiveSource::open(&dialer, &wanted, limits)?;
        bar.reset();
        bar.set_length(source.key_count);
        Ok::<_, Failure>(source)
    };
    if arguments.strict || arguments.fail_on_warning {
        let mut source = open()?;
        migration.check(Box::new(|| source.next().inspect(|_| bar.inc(1))))?;
    }
    let mut source = WatchedSource::new(open()?, arguments.rate, bar.clone());
    let ended = migration.store(Box::new(|| source.next()));
    if ended.is_ok()
        && let Some(notice) = source.check()
    {
        migration.report.note(notice);
    }
    migration.summarize(ended)
}

#[expect(clippy::disallowed_methods, reason = "expiry times are compared with the real clock")]
pub(super) fn now_unix_ms() -> i64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX)
}

/// The databases that the user has chosen, each with its namespace. Empty if all are wanted.
fn choose_databases(
    arguments: &ImportArguments,
    in_url: Option<u64>,
) -> Result<BTreeMap<u64, String>, Failure> {
    if arguments.namespace.ns != "default" || is_flag_given("ns") {
        return Err(Failure::usage(format!(
            "{} does not apply to Redis data, whose database N is stored in `redis-N`; omit it, \
             and use --db 0={} to choose a namespace",
            name_of("ns"),
            arguments.namespace.ns
        )));
    }
    if in_url.is_some() && !arguments.redis.db.is_empty() {
        return Err(Failure::usage("both the URL and --db name databases; remove one"));
    }
    let given = arguments.redis.db.iter().map(|it| (it.number, it.namespace.clone()));
    let mut chosen = BTreeMap::new();
    for (database, namespace) in given.chain(in_url.map(|database| (database, None))) {
        if database >= u64::from(DATABASES) && namespace.is_none() {
            return Err(Failure::usage(format!(
                "the Redis port has only the databases 0 to 15; choose a namespace, as in --db \
                 {database}=redis-1"
            )));
        }
        let namespace = namespace.unwrap_or_else(|| namespace_of(database));
        if chosen.values().any(|other| *other == namespace) || chosen.contains_key(&database) {
            return Err(Failure::usage("--db lists a database or a namespace twice"));
        }
        chosen.insert(database, namespace);
    }
    Ok(chosen)
}

/// One import of Redis data.
struct Migration<'a> {
    arguments: &'a ImportArguments,
    client: BlockingClient,
    limits: Limits,
    /// See [`choose_databases`].
    chosen: BTreeMap<u64, String>,
    bar: ProgressBar,
    report: Report,
    /// The writer, with the database that it is writing.
    import: Option<(u64, Import)>,
    /// Number of stored keys of each namespace.
    stored: BTreeMap<String, u64>,
    checkpoint: Option<Checkpoint>,
    /// When the copy began.
    began: Option<Instant>,
}

impl Migration<'_> {
    fn new(
        arguments: &ImportArguments,
        database_in_url: Option<u64>,
        bar: ProgressBar,
    ) -> Result<Migration<'_>, Failure> {
        let chosen = choose_databases(arguments, database_in_url)?;
        let client = remote::connect(&arguments.server, TIMEOUT_LONG)?;
        let limit = client.welcome().map(|welcome| welcome.limits.value_size_max as usize);
        let value_size_max = limit.unwrap_or(0).min(VALUE_SIZE_CEILING);
        Ok(Migration {
            arguments,
            client,
            limits: Limits { key_size_max: KEY_SIZE_MAX, value_size_max },
            chosen,
            bar,
            report: Report::default(),
            import: None,
            stored: BTreeMap::new(),
            checkpoint: None,
            began: None,
        })
    }

    /// The write for an item, with its database. An item without one is recorded in the report.
    fn admit(&mut self, item: Item) -> Option<(u64, Line)> {
        let entry = match item {
            Item::Key(entry) => entry,
            Item::Notice(notice) => {
                self.report.note(notice);
                return None;
            }
        };
        let database = entry.database;
        if self.chosen.is_empty() && database >= u64::from(DATABASES) {
            self.report.skip(Skip::Database, database, &entry.key);
            return None;
        }
        if !self.chosen.is_empty() && !self.chosen.contains_key(&database) {
            return None;
        }
        convert(entry, self.limits, now_unix_ms(), &mut self.report).map(|line| (database, line))
    }

    /// Reads the whole source without writing.
    fn check(&mut self, mut source: Source<'_>) -> Result<(), Failure> {
        self.bar.set_message("checking");
        let refuse =
            |it: Failure| Failure::new(it.exit, format!("{}. Nothing was stored", it.message));
        while let Some(item) = source().map_err(refuse)? {
            self.admit(item);
        }
        let report = std::mem::take(&mut self.report);
        if self.arguments.strict && !report.is_complete() {
            self.bar.finish_and_clear();
            report.messages("found").iter().for_each(|message| print_error(message));
            return Err(refuse(Failure::usage("cannot copy all of the data exactly (--strict)")));
        }
        if self.arguments.fail_on_warning && report.has_warnings() {
            self.bar.finish_and_clear();
            report.messages("found").iter().for_each(|message| print_error(message));
            return Err(refuse(fatal_warning()));
        }
        Ok(())
    }

    /// Copies the source, and prints the report and the summary.
    fn run(&mut self, source: Source<'_>) -> Outcome {
        let ended = self.store(source);
        self.summarize(ended)
    }

    /// Copies the source, and waits for all writes.
    #[expect(clippy::disallowed_methods, reason = "the summary says how long it took")]
    fn store(&mut self, source: Source<'_>) -> Result<(), Failure> {
        self.began = Some(Instant::now());
        if let Some(path) = &self.arguments.checkpoint {
            let choice = format!("--db {:?}", self.chosen);
            self.checkpoint = Some(Checkpoint::open(path, &self.client, &choice)?);
        }
        let ended = self.copy(source);
        self.finish_database();
        ended
    }

    /// Prints the report and the summary of a copy with this result.
    fn summarize(&mut self, mut ended: Result<(), Failure>) -> Outcome {
        let is_read = ended.is_ok();
        self.bar.finish_and_clear();
        let seconds = self.began.map_or(0.0, |began| began.elapsed().as_secs_f64());
        let tally = self.import.take().map_or_else(Tally::default, |(_, import)| import.tally);
        if let Some(checkpoint) = &mut self.checkpoint {
            ended = tally.close_checkpoint(checkpoint, ended);
        }
        let resumed = self.checkpoint.as_ref().map_or(0, Checkpoint::resumed);
        let changes = self.report.source_changes().filter(|_| is_read);
        tally.print_unreported("keys");
        let skipped: u64 = self.report.skipped_counts().values().sum();
        if is_read && tally.written + tally.existing + tally.failed + skipped + resumed == 0 {
            self.report.note(Notice::Empty(match (self.report.expired, self.chosen.is_empty()) {
                (1.., _) => "all keys have expired",
                (0, true) => "the source contains no keys",
                (0, false) => "the selected databases contain no keys",
            }));
        }
        self.report.messages("skipped").iter().for_each(|message| print_error(message));
        let by_reason = self.report.skipped_counts();
        let document = json!({
            "written": tally.written,
            "failed": tally.failed,
            "existing": tally.existing,
            "skipped": skipped,
            "skipped_by_reason": by_reason,
            "expired": self.report.expired,
            "field_ttls_dropped": self.report.field_ttls.count,
            "hyperloglogs": self.report.hyperloglogs.count,
            "source_changed": changes.map(|(has_changed, _)| has_changed),
            "changed_keys": changes.map(|(_, keys)| keys),
            "resumed": resumed,
            "warnings": self.report.warnings(),
            "namespaces": self.stored,
            "seconds": seconds,
        });
        let mut text = format!("{} stored in {seconds:.1} s", keys(tally.written));
        for (count, what) in [
            (tally.failed, "failed"),
            (tally.existing, "skipped as existing"),
            (skipped, "skipped"),
            (self.report.expired, "expired"),
            (resumed, "read by an earlier import"),
        ] {
            text.extend((count > 0).then(|| format!("; {count} {what}")));
        }
        text.extend(
            self.stored.iter().map(|(name, count)| format!("\n  {name}: {}", keys(*count))),
        );
        print_summary(self.arguments, &tally, &text, &document)?;
        ended.map_err(|failure| tally.with_worst_exit(failure))?;
        Ok(match tally.exit() {
            Exit::Success if self.arguments.fail_on_warning && self.report.has_warnings() => {
                return Err(fatal_warning());
            }
            Exit::Success if !self.report.is_complete() => Exit::Negative,
            _ => tally.outcome()?,
        })
    }

    fn copy(&mut self, mut source: Source<'_>) -> Result<(), Failure> {
        while let Some(item) = source()? {
            let is_stored = match (&item, &mut self.checkpoint) {
                (Item::Key(entry), Some(checkpoint)) => checkpoint.begin(entry)?,
                _ => false,
            };
            let write = self.admit(item);
            if self.arguments.strict && !self.report.is_complete() {
                return Err(Failure::usage(
                    "stopped at data that cannot be copied exactly (--strict)",
                ));
            }
            let Some((database, line)) = write else { continue };
            if self.arguments.fail_on_warning && self.report.has_warnings() {
                return Err(fatal_warning());
            }
            self.select_database(database)?;
            let (_, import) = self.import.as_mut().expect("a database is selected");
            match &mut self.checkpoint {
                Some(checkpoint) if is_stored => checkpoint.skip(&import.namespace, line),
                checkpoint => {
                    checkpoint.as_mut().map(Checkpoint::check_skipped).transpose()?;
                    import.write(Origin::Database(database), line);
                }
            }
            import.check_connection()?;
            if import.tally.is_denied {
                let name = self.namespace_name(database);
                let message = format!("import stopped: no permission to write to `{name}`");
                return Err(Failure::new(Exit::NotStarted, message));
            }
            if let (Some((_, import)), Some(checkpoint)) = (&mut self.import, &mut self.checkpoint)
            {
                import.end_record(checkpoint)?;
            }
        }
        Ok(())
    }

    fn namespace_name(&self, database: u64) -> String {
        self.chosen.get(&database).cloned().unwrap_or_else(|| namespace_of(database))
    }

    /// Switches the writer to the namespace of this database.
    fn select_database(&mut self, database: u64) -> Result<(), Failure> {
        if self.import.as_ref().is_none_or(|(current, _)| *current != database) {
            self.finish_database();
            let name = self.namespace_name(database);
            let namespace = open_namespace(&self.client, &name)?;
            if let Some(checkpoint) = &mut self.checkpoint {
                checkpoint.bind(&self.client, &name)?;
            }
            let mut import = Import::new(&namespace, self.arguments, self.bar.clone());
            if let Some((_, previous)) = self.import.take() {
                import.tally = previous.tally;
            }
            self.import = Some((database, import));
        }
        Ok(())
    }

    /// Waits for the writes in flight, and counts the current database's keys.
    fn finish_database(&mut self) {
        let Some((database, import)) = &mut self.import else { return };
        import.finish_all();
        let (database, written) = (*database, import.tally.written);
        let (name, counted) = (self.namespace_name(database), self.stored.values().sum::<u64>());
        *self.stored.entry(name).or_default() += written - counted;
    }
}

/// Opens a namespace. A missing namespace of the Redis port is created, as on the port's first use.
fn open_namespace(client: &BlockingClient, name: &str) -> Result<BlockingNamespace, Failure> {
    let is_database = database_of(name).is_some();
    let namespace = match client.namespace(name) {
        Err(Error::NoNamespace { .. }) if is_database => {
            let created = create_database(client, name);
            // Another client may have created it meanwhile.
            client.namespace(name).map_err(|error| match created {
                Ok(()) => remote::failure(error),
                Err(refusal) => creation_failure(name, refusal),
            })
        }
        opened => opened.map_err(remote::failure),
    }?;
    if namespace.has_items() {
        let message = format!(
            "cannot import into `{name}`: it stores ordered items; choose another namespace with --db"
        );
        return Err(Failure::new(Exit::NotStarted, message));
    }
    if has_siblings(client, name) {
        let message = format!(
            "cannot import into `{name}`: Redis data needs the mode lww or linearizable, not \
             siblings; choose another namespace with --db"
        );
        return Err(Failure::new(Exit::NotStarted, message));
    }
    Ok(namespace)
}

/// Lets the node create a namespace with the settings that its Redis port would choose.
fn create_database(client: &BlockingClient, name: &str) -> Result<(), Error> {
    let arguments = json!({ "name": name }).to_string();
    let reply = match client.admin(REDIS_CREATE, &arguments, None) {
        // The Redis port of an earlier release uses the default settings.
        Err(Error::Refused { status: Status::UNSUPPORTED, .. }) => {
            client.admin("ns.create", &arguments, None)
        }
        reply => reply,
    };
    reply.map(drop)
}

/// Explains why a database can be neither opened nor created.
fn creation_failure(name: &str, error: Error) -> Failure {
    let Failure { exit, cause, message } = remote::failure(error);
    // A namespace on which the user has no permission looks like a missing one.
    let reason = match cause == Cause::PermissionDenied {
        true => format!(
            "permission denied. An administrator can grant the `write` permission with `annulus user grant USER \
             --write {name}`. If the namespace does not exist yet, an administrator must also create it, or run \
             the import: creating a namespace requires the `admin` permission"
        ),
        false => message,
    };
    Failure::new(exit, format!("cannot open or create `{name}`: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denied_database_advises_for_an_existing_and_a_missing_namespace() {
        let refused = |status| Error::Refused { status, detail: 0, message: "because".into() };
        let Failure { exit, message, .. } = creation_failure("redis-3", refused(Status::DENIED));
        assert_eq!(exit, Exit::NotStarted);
        assert!(message.contains("--write redis-3") && message.contains("`admin`"), "{message}");
        let message = creation_failure("redis-3", refused(Status::FAILED)).message;
        assert!(message.contains("because") && !message.contains("--write"), "{message}");
    }
}

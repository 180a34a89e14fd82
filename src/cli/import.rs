//! `annulus import`: writes many keys from a file, pipelined.
//!
//! ```text
//! input.rs     bytes -> text: gzip, UTF-16, code pages; refuses binary data
//! form.rs      detects the format; refuses ambiguous text; foreign.rs: recognizes other databases' exports
//! records.rs   text -> keys: lines, JSON values; table.rs: CSV; cqlsh.rs; tsv.rs; redis.rs: `redis-cli --csv`
//! kv_export.rs an export of etcd or Consul -> keys; splitter.rs: its JSON -> objects
//! titles.rs    decides which rows above the data are skipped; columns.rs: the names in a header row
//! warnings.rs  reports doubtful decisions; artifacts.rs: formatting in a row that would be stored as data
//! reader.rs    keys -> checked keys; overwrites.rs, sorter.rs: duplicate keys; checkpoint.rs: resuming
//! migrate.rs   a Redis snapshot or server -> keys
//! this file    keys -> node; guard.rs: the requests of `--if-absent`
//! ```
//!
//! Invariant: every line is counted once, as written, existing or failed. Failed lines are reported on stderr with
//! their number (the first [`REPORTED_ERRORS_MAX`]). A bad line stops nothing unless `--strict` is given; a lost
//! connection to the node stops everything. If the node is busy, fewer writes are sent at a time, and refused
//! ones are retried, with pauses, for at most [`RETRY_TIMEOUT`] per line. Only one line per key is in flight at a
//! time, so the last one wins, or the first with `--if-absent`.

mod artifacts;
mod checkpoint;
mod cqlsh;
mod error;
mod foreign;
mod form;
mod guard;
mod ignored_item;
mod input;
mod kv_export;
mod migrate;
mod overwrites;
mod reader;
mod records;
mod redis;
mod sorter;
mod splitter;
mod table;
#[cfg(test)]
mod tests;
mod titles;
mod tsv;
mod warnings;

use std::collections::VecDeque;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use ahash::AHashMap;
use annulus_net::client::{
    BlockingClient, BlockingNamespace, Error, Pipeline, WriteOptions, Written,
};
use annulus_net::wire::hello::Mode;
use annulus_net::wire::{Condition, OperationFlags, Status, Ttl};
use encoding_rs::Encoding;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::json;

use crate::cli::arguments::{ColumnList, CqlshEscapes, Format, Header, ImportArguments};
use crate::cli::data::ttl;
use crate::cli::import::checkpoint::Checkpoint;
pub(super) use crate::cli::import::checkpoint::describe;
use crate::cli::import::error::FileError;
use crate::cli::import::guard::{Guard, Guards, Step};
use crate::cli::import::input::{InputFile, Peeked};
pub(super) use crate::cli::import::input::{MARK, Stdin};
use crate::cli::import::reader::Reader;
use crate::cli::import::records::{Form, Records};
use crate::cli::import::warnings::Warning;
use crate::cli::lines::{Expiry, Line};
use crate::cli::output::{Output, finish, many, print_error};
use crate::cli::remote::{TIMEOUT_LONG, connect, exit_of, namespace};
use crate::cli::{Cause, Exit, Failure, Outcome};

/// Maximum number of writes in flight.
const DEPTH_MAX: usize = 256;
/// Number of writes in flight to the busiest node.
const DEPTH_MIN: usize = 8;
/// Maximum size of the lines in memory; a single line may be larger.
const BYTES_MAX: usize = 64 << 20;
/// How long a line is retried while the node is busy.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a line is retried before the user is informed.
const RETRY_NOTICE_DELAY: Duration = Duration::from_secs(5);
/// Minimum pause before a line is retried.
const PAUSE: Duration = Duration::from_millis(20);
/// Number of failed lines that are reported individually.
const REPORTED_ERRORS_MAX: u64 = 20;

/// How a text is read.
#[derive(Clone, Debug)]
struct FormatOptions {
    format: Format,
    /// `format` comes from `--format`, not from the file name.
    is_format_given: bool,
    header: Option<Header>,
    delimiter: Option<u8>,
    skip_space: bool,
    cqlsh_escapes: Option<CqlshEscapes>,
    encoding: Option<&'static Encoding>,
    columns: Option<ColumnList>,
    /// The namespace stores ordered items.
    has_items: bool,
}

impl FormatOptions {
    fn of(arguments: &ImportArguments) -> FormatOptions {
        let options = FormatOptions {
            format: arguments.format.unwrap_or_else(|| format_by_name(&arguments.file)),
            is_format_given: arguments.format.is_some(),
            header: arguments.header,
            delimiter: arguments.delimiter.map(|delimiter| delimiter.0),
            skip_space: arguments.skip_space,
            cqlsh_escapes: arguments.cqlsh_escapes,
            encoding: arguments.encoding.map(|encoding| encoding.0),
            columns: arguments.columns.clone(),
            has_items: false,
        };
        if options.format == Format::ExcelTsv { options.for_spreadsheet_tsv() } else { options }
    }

    /// The options for tab-separated text with the quoting of CSV.
    fn for_spreadsheet_tsv(self) -> FormatOptions {
        FormatOptions { format: Format::Csv, delimiter: self.delimiter.or(Some(b'\t')), ..self }
    }

    fn is_json(&self) -> bool {
        matches!(self.format, Format::Jsonl | Format::Etcd | Format::Consul)
    }

    fn numbering(&self) -> Numbering {
        match self.format {
            Format::Etcd | Format::Consul => Numbering::Entries,
            _ => Numbering::Lines,
        }
    }

    /// The number of lines that are certainly above the data.
    fn header_lines(&self) -> u64 {
        match self.header {
            Some(Header::Lines(lines)) => lines,
            Some(Header::Yes) => 1,
            None => 0,
        }
    }

    /// Warnings for the given options that have no effect on this form.
    fn ignored_by(&self, form: &Form) -> impl Iterator<Item = Warning> {
        let (is_csv, is_tsv) = (matches!(form, Form::Table(_)), matches!(form, Form::Tsv(_)));
        let is_delimiter_used = |delimiter| match self.format {
            Format::Tsv => delimiter == b'\t',
            _ => is_csv,
        };
        let options = [
            ("--delimiter", !self.delimiter.is_none_or(is_delimiter_used)),
            ("--header", self.header_lines() > 0 && !is_csv && !is_tsv),
            ("--columns", self.columns.is_some() && !is_csv),
            ("--skip-space", self.skip_space && !is_csv && !is_tsv),
        ];
        let lacks_format = self.cqlsh_escapes.is_some() && self.format != Format::Cqlsh;
        options
            .into_iter()
            .filter_map(|(name, is_ignored)| is_ignored.then_some(Warning::IgnoredOption(name)))
            .chain(lacks_format.then_some(Warning::IgnoredCqlshEscapes))
    }
}

/// What the positions in messages count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Numbering {
    Lines,
    /// The keys of an export, which may all be on one line.
    Entries,
}

impl Numbering {
    fn unit(self) -> &'static str {
        match self {
            Numbering::Lines => "line",
            Numbering::Entries => "entry",
        }
    }
}

/// Format by the extension of a file, without `.gz`; else JSON lines.
fn format_by_name(file: &Path) -> Format {
    let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    match name.strip_suffix(".gz").unwrap_or(&name).rsplit_once('.') {
        Some((_, "tsv")) => Format::Tsv,
        Some((_, "csv")) => Format::Csv,
        _ => Format::Jsonl,
    }
}

/// Detects the format of a file.
fn read_keys(
    unpacked: Peeked,
    is_stream: bool,
    options: &FormatOptions,
) -> Result<Records, FileError> {
    let mut text = input::text_of(unpacked, is_stream, options.encoding)?;
    // A pipe may deliver the titles first, and the format cannot be detected from them.
    if options.header_lines() > 0 {
        text.extend_to_lines(options.header_lines().saturating_add(1)).map_err(FileError::Read)?;
    }
    // The first line of indented JSON is only a bracket.
    let head = text.sample().0;
    if options.is_json() && (foreign::begins_as_json(head) || head.trim_ascii().is_empty()) {
        text.extend_to_object().map_err(FileError::Read)?;
    }
    // Valid lines may follow a first line that resembles an export.
    if options.format == Format::Jsonl && foreign::recognize(text.sample().0).is_some() {
        text.extend_fully().map_err(FileError::Read)?;
    }
    let (sample, is_whole) = text.sample();
    let (form, advice) = form::detect(sample, is_whole, options)?;
    let is_foreign = matches!(form, Form::Tsv(_)) && form::has_foreign_lines(sample);
    let mut warnings = Vec::from_iter(advice);
    warnings.extend(is_foreign.then_some(Warning::NotUtf8));
    warnings.extend(options.ignored_by(&form).chain(form.warnings().iter().cloned()));
    Ok(Records::new(text, form, warnings))
}

pub(super) fn run(arguments: ImportArguments) -> Outcome {
    if let Some(url) = arguments.file.to_str().filter(|text| migrate::is_url(text)) {
        return migrate::from_server(url, &arguments);
    }
    if arguments.redis.has_tls_option() {
        return Err(Failure::usage("the --source-tls options require a rediss:// URL"));
    }
    let file = InputFile::open(&arguments.file)?;
    let unpacked = file.unpack()?;
    if migrate::is_snapshot(&file.name, unpacked.sample().0) {
        return migrate::from_snapshot(&file, unpacked, &arguments);
    }
    // An error in the file takes precedence over an error of the connection.
    let target = connect(&arguments.server, TIMEOUT_LONG)
        .and_then(|client| Ok((namespace(&client, &arguments.namespace)?, client)));
    let has_items = target.as_ref().is_ok_and(|(namespace, _)| namespace.has_items());
    let options = FormatOptions { has_items, ..FormatOptions::of(&arguments) };
    let open = |unpacked| {
        read_keys(unpacked, file.is_stream(), &options)
            .map_err(|why| Failure::usage(format!("{} {why}", file.name)))
    };
    let records = open(unpacked)?;
    if !arguments.redis.db.is_empty() {
        let message = format!("{} is not a Redis snapshot; use --ns instead of --db", file.name);
        return Err(Failure::usage(message));
    }
    let ((namespace, client), name) = (target?, &arguments.namespace.ns);
    let mut reader = Reader::new(records, &options, &client, &arguments, Vec::new());
    if arguments.fail_on_warning && !file.is_stream() {
        let printed = check_for_warnings(reader).inspect_err(|_| file.bar.finish_and_clear())?;
        reader = Reader::new(open(file.unpack()?)?, &options, &client, &arguments, printed);
    }
    let open_checkpoint = |path| {
        let mut checkpoint = Checkpoint::open(path, &client, &format!("--ns {name}"))?;
        checkpoint.bind(&client, name).map(|()| checkpoint)
    };
    let checkpoint = arguments.checkpoint.as_deref().map(open_checkpoint).transpose()?;
    store(reader, Import::new(&namespace, &arguments, file.bar.clone()), checkpoint, &arguments)
}

/// Reads a whole file without storing it, and fails if it causes a fatal warning. Returns the others.
fn check_for_warnings(mut reader: Reader) -> Result<Vec<String>, Failure> {
    while reader.next()?.is_some() {}
    reader.finish();
    reader.explain_no_rows()?;
    match reader.has_fatal_warning {
        false => Ok(reader.warnings),
        true => Err(Failure::usage(format!("{}. Nothing was stored", fatal_warning().message))),
    }
}

fn fatal_warning() -> Failure {
    Failure::usage("import failed because of a warning (--fail-on-warning)")
}

/// Stores the lines of a text, and prints the summary.
fn store(
    mut reader: Reader,
    mut import: Import,
    mut checkpoint: Option<Checkpoint>,
    arguments: &ImportArguments,
) -> Outcome {
    #[expect(clippy::disallowed_methods, reason = "the summary says how long it took")]
    let begin = Instant::now();
    let mut ended = import.read(&mut reader, checkpoint.as_mut(), arguments);
    import.finish_all();
    import.bar.finish_and_clear();
    let tally = import.tally;
    if let Some(checkpoint) = &mut checkpoint {
        ended = tally.close_checkpoint(checkpoint, ended);
    }
    tally.print_unreported("lines");
    reader.finish();
    let ended = ended.and_then(|()| reader.explain_no_rows());
    let seconds = begin.elapsed().as_secs_f64();
    let resumed = checkpoint.as_ref().map_or(0, Checkpoint::resumed);
    let document = json!({
        "written": tally.written,
        "failed": tally.failed,
        "existing": tally.existing,
        "overwritten": reader.overwritten,
        "resumed": resumed,
        "warnings": reader.warnings,
        "seconds": seconds,
    });
    let mut text = tally.sentence(seconds);
    for (count, what) in [
        (tally.existing, "skipped as existing"),
        (reader.overwritten.unwrap_or(0), "overwritten"),
        (resumed, "stored by an earlier import"),
    ] {
        text.extend((count > 0).then(|| format!("; {count} {what}")));
    }
    print_summary(arguments, &tally, &text, &document)?;
    ended?;
    match tally.exit() {
        Exit::Success if arguments.fail_on_warning && reader.has_fatal_warning => {
            Err(fatal_warning())
        }
        _ => tally.outcome(),
    }
}

/// Whether a namespace keeps concurrent values.
pub(super) fn has_siblings(client: &BlockingClient, name: &str) -> bool {
    let welcome = client.welcome();
    let mut known = welcome.iter().flat_map(|welcome| &welcome.namespaces);
    known.any(|it| it.name == name && it.mode == Mode::Siblings)
}

/// Prints `text` on a terminal, and otherwise the JSON document.
fn print_summary(
    arguments: &ImportArguments,
    tally: &Tally,
    text: &str,
    document: &serde_json::Value,
) -> Result<(), Failure> {
    let mut output = Output::stdout();
    let printed = match output.is_terminal() && !arguments.server.json {
        true => writeln!(output, "{text}"),
        false => output.json(document),
    };
    finish(output, printed).map_err(|failure| match tally.written {
        0 => failure,
        _ => failure.after_change(),
    })
}

/// Shows a progress bar with this template, if stderr is a terminal.
fn progress_bar(bar: ProgressBar, template: &str) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(5));
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

/// A Redis key for a message.
fn key_name(database: u64, key: &[u8]) -> String {
    format!("database {database}, key {}", quote_key(key))
}

/// A key for a message, shortened and with its binary bytes escaped.
fn quote_key(key: &[u8]) -> String {
    let shown = &key[..key.len().min(100)];
    let text = match std::str::from_utf8(shown) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        _ => shown.escape_ascii().to_string(),
    };
    let more = if shown.len() < key.len() { "..." } else { "" };
    format!("`{text}{more}`")
}

struct Import {
    tally: Tally,
    namespace: BlockingNamespace,
    pipeline: Pipeline<Sent>,
    /// Number of writes in the pipeline.
    under_way: usize,
    /// Maximum number of writes in the pipeline. Halved when the node is busy, and raised by one after as
    /// many replies.
    depth: usize,
    answered: usize,
    /// Lines that are due for their next request, then those that a busy node has refused, the oldest first.
    again: VecDeque<Sent>,
    /// Keys in flight, each with the lines that wait for the one before.
    keys: AHashMap<Vec<u8>, VecDeque<Sent>>,
    /// A line was refused for [`RETRY_TIMEOUT`], and no other waits so long.
    has_timed_out: bool,
    has_reported_retries: bool,
    /// Number of lines that wait in `keys`.
    behind: usize,
    /// Size of the keys and values of all lines in memory.
    bytes: usize,
    /// Only with `--if-absent`.
    guards: Option<Guards>,
    /// The flags of its conditional puts.
    condition_flags: OperationFlags,
    pace: Option<Pace>,
    bar: ProgressBar,
    shows_progress: bool,
}

impl Import {
    fn new(namespace: &BlockingNamespace, arguments: &ImportArguments, bar: ProgressBar) -> Import {
        Import {
            tally: Tally::default(),
            namespace: namespace.clone(),
            pipeline: namespace.pipeline(DEPTH_MAX),
            under_way: 0,
            depth: DEPTH_MAX,
            answered: 0,
            again: VecDeque::new(),
            keys: AHashMap::new(),
            has_timed_out: false,
            has_reported_retries: false,
            behind: 0,
            bytes: 0,
            guards: arguments.if_absent.then(|| Guards::new(namespace.mode())),
            condition_flags: namespace.asynchronous().loader_flags(),
            pace: arguments.rate.map(Pace::new),
            shows_progress: !bar.is_hidden(),
            bar,
        }
    }

    fn read(
        &mut self,
        reader: &mut Reader,
        mut checkpoint: Option<&mut Checkpoint>,
        arguments: &ImportArguments,
    ) -> Result<(), Failure> {
        while let Some((number, line)) = reader.next()? {
            if arguments.fail_on_warning && reader.has_fatal_warning {
                return Err(fatal_warning());
            }
            let origin = match reader.numbering {
                Numbering::Lines => Origin::Line(number),
                Numbering::Entries => Origin::Entry(number),
            };
            match (line, &mut checkpoint) {
                (Ok(line), None) => self.write(origin, line),
                (Ok(line), Some(checkpoint)) => {
                    if checkpoint.begin(&line)? {
                        checkpoint.skip(&self.namespace, line);
                    } else {
                        checkpoint.check_skipped()?;
                        self.write(origin, line);
                    }
                    self.end_record(checkpoint)?;
                }
                (Err(error), _) => {
                    let position = format!("{} {number}", reader.numbering.unit());
                    self.tally.fail(position, Exit::Usage, &error.to_string());
                    if arguments.strict {
                        return Err(Failure::usage("stopped at the first invalid line (--strict)"));
                    }
                }
            }
            self.check_connection()?;
        }
        Ok(())
    }

    /// Saves the progress from time to time, until a write has failed.
    fn end_record(&mut self, checkpoint: &mut Checkpoint) -> Result<(), Failure> {
        if checkpoint.end() && !self.tally.has_failed_write() {
            self.finish_all();
            if !self.tally.has_failed_write() {
                checkpoint.save()?;
            }
        }
        Ok(())
    }

    fn check_connection(&self) -> Result<(), Failure> {
        if self.is_server_gone() {
            let message = "import stopped: lost the connection to the node";
            return Err(Failure::new(Exit::Unreachable, message));
        }
        Ok(())
    }

    fn is_server_gone(&self) -> bool {
        self.tally.exits.contains(&Exit::Unreachable)
    }

    fn write(&mut self, origin: Origin, line: Line) {
        if let Some(pace) = &mut self.pace {
            pace.wait();
        }
        let size = line.size();
        while self.bytes + size > BYTES_MAX && self.bytes > 0 {
            self.wait_for_progress();
        }
        self.bytes += size;
        let guard = self.guards.as_mut().map(|guards| guards.guard(&line));
        let sent = Sent { origin, line, guard, first_refused: None, due: None };
        match self.keys.get_mut(&sent.line.key) {
            Some(behind) => {
                behind.push_back(sent);
                self.behind += 1;
                while self.behind >= DEPTH_MAX {
                    self.wait_for_progress();
                }
            }
            None => {
                self.keys.insert(sent.line.key.clone(), VecDeque::new());
                self.send(sent);
            }
        }
        self.send_again();
        if self.shows_progress {
            self.bar.set_message(format!("{} keys", self.tally.written));
        }
    }

    /// Waits for progress.
    fn wait_for_progress(&mut self) {
        self.send_again();
        self.finish_one();
    }

    /// Waits for all lines. Lines that were not sent to a lost node have failed.
    fn finish_all(&mut self) {
        while self.under_way > 0 || !self.again.is_empty() {
            if self.is_server_gone() {
                let mut waiting: Vec<Sent> = self.keys.drain().flat_map(|(_, it)| it).collect();
                // The order of the map is random.
                waiting.sort_by(|a, b| a.line.key.cmp(&b.line.key));
                for sent in std::mem::take(&mut self.again).into_iter().chain(waiting) {
                    self.tally.fail(
                        &sent,
                        Exit::Unreachable,
                        "not sent: lost the connection to the node",
                    );
                }
            }
            self.wait_for_progress();
        }
    }

    fn send(&mut self, sent: Sent) {
        while self.under_way >= self.depth {
            self.finish_one();
        }
        let ttl = match sent.line.expiry {
            Expiry::Default => Ttl::Default,
            Expiry::After(span) => ttl(Some(span)),
            Expiry::At(millis) => Ttl::At(millis),
        };
        let flags = OperationFlags::default().with_if(sent.line.is_hashed, OperationFlags::HASHED);
        let step = sent.guard.as_ref().map_or(Step::Write, |guard| guard.step(&sent.line));
        let (condition, flags, value) = match step {
            Step::Write => (Condition::Always, flags, sent.line.value.clone()),
            Step::PutIfAbsent => {
                (Condition::IfAbsent, flags.with(self.condition_flags), sent.line.value.clone())
            }
            // The driver sends such a delete as a read.
            Step::CheckAbsence => {
                (Condition::IfAbsent, flags.with_if(true, OperationFlags::STRICT), None)
            }
        };
        let options = WriteOptions { ttl, flags, condition, ..WriteOptions::default() };
        let key = sent.line.key.clone();
        let finished = match value {
            Some(value) => self.pipeline.put(sent, key, value, options),
            None => self.pipeline.delete(sent, key, options),
        };
        self.under_way += 1;
        if let Some((sent, result)) = finished {
            self.finished(sent, result);
        }
    }

    /// Retries refused lines after their pause; sleeps only if nothing else can be done.
    #[expect(clippy::disallowed_methods, reason = "a tool may sleep; no shard runs here")]
    fn send_again(&mut self) {
        while let Some(due) = self.again.front().and_then(|sent| sent.due) {
            let pause = due.saturating_duration_since(Instant::now());
            if !pause.is_zero() {
                if self.under_way > 0 && self.again.len() < self.depth {
                    return;
                }
                std::thread::sleep(pause);
            }
            if let Some(sent) = self.again.pop_front() {
                self.send(sent);
            }
        }
    }

    fn finish_one(&mut self) {
        if let Some((sent, result)) = self.pipeline.finish_one() {
            self.finished(sent, result);
        }
    }

    /// Counts a line's result. A line that was not started, because the node is busy or replicas cannot be reached, is only
    /// counted after [`RETRY_TIMEOUT`].
    #[expect(clippy::disallowed_methods, reason = "a tool's patience follows the real clock")]
    fn finished(&mut self, mut sent: Sent, result: Result<Written, Error>) {
        self.under_way -= 1;
        let now = Instant::now();
        if let Err(error @ Error::NotStarted { status, retry_after, .. }) = &result
            // A full disk or storage quota stays full.
            && *status != Status::FULL
        {
            // A rate limit only slows the import down, however long that takes.
            let is_limited = *status == Status::RATE_LIMITED;
            let first = sent.first_refused.take().unwrap_or(now);
            sent.first_refused = (!is_limited).then_some(first);
            if is_limited || (now.duration_since(first) < RETRY_TIMEOUT && !self.has_timed_out) {
                if now.duration_since(first) >= RETRY_NOTICE_DELAY
                    && !std::mem::replace(&mut self.has_reported_retries, true)
                {
                    let seconds = RETRY_TIMEOUT.as_secs();
                    self.bar.suspend(|| {
                        print_error(&format!("{error}; retrying for up to {seconds} s"))
                    });
                }
                // Writes that were sent together are refused together, and halve it once.
                if self.again.is_empty() {
                    self.depth = (self.depth / 2).max(DEPTH_MIN);
                }
                sent.due = Some(now + PAUSE.max(*retry_after));
                return self.again.push_back(sent);
            }
            self.has_timed_out = true;
        }
        self.has_timed_out &= result.is_err();
        self.answered += 1;
        if self.answered >= self.depth {
            self.answered = 0;
            self.depth = (self.depth + 1).min(DEPTH_MAX);
        }
        if result.is_ok() && sent.guard.as_mut().is_some_and(|guard| guard.advance(&sent.line)) {
            return self.again.push_front(Sent { first_refused: None, due: Some(now), ..sent });
        }
        self.tally.count(&sent, result);
        self.bytes = self.bytes.saturating_sub(sent.line.size());
        // The next line of the key can be sent.
        match self.keys.get_mut(&sent.line.key).map(VecDeque::pop_front) {
            Some(Some(next)) => {
                self.behind -= 1;
                self.again.push_front(Sent { due: Some(now), ..next });
            }
            Some(None) => drop(self.keys.remove(&sent.line.key)),
            None => {}
        }
    }
}

/// Where a write comes from.
#[derive(Clone, Copy, Debug)]
enum Origin {
    /// The line of a text with this number.
    Line(u64),
    /// The entry of an export with this number.
    Entry(u64),
    /// The Redis database with this number.
    Database(u64),
}

/// A line in flight.
struct Sent {
    origin: Origin,
    line: Line,
    /// Only with `--if-absent`.
    guard: Option<Guard>,
    /// When the node first refused it as busy.
    first_refused: Option<Instant>,
    /// When it may be sent again.
    due: Option<Instant>,
}

impl Display for Sent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.origin {
            Origin::Line(number) => write!(f, "line {number}"),
            Origin::Entry(number) => write!(f, "entry {number}, key {}", quote_key(&self.line.key)),
            Origin::Database(database) => f.write_str(&key_name(database, &self.line.key)),
        }
    }
}

/// Results of the lines.
#[derive(Debug, Default)]
struct Tally {
    written: u64,
    /// Lines that `--if-absent` has skipped.
    existing: u64,
    failed: u64,
    /// The exit codes of all failures.
    exits: std::collections::BTreeSet<Exit>,
    /// Whether a write failed for lack of a permission.
    is_denied: bool,
    /// How many of the failed writes a node has not started.
    not_started: u64,
}

impl Tally {
    fn count(&mut self, line: impl Display, result: Result<Written, Error>) {
        self.is_denied |= matches!(result, Err(Error::Refused { status: Status::DENIED, .. }));
        self.not_started += u64::from(matches!(result, Err(Error::NotStarted { .. })));
        match result {
            Ok(_) => self.written += 1,
            Err(Error::ConditionFailed { .. }) => self.existing += 1,
            Err(error) => self.fail(line, exit_of(&error), &error.to_string()),
        }
    }

    fn fail(&mut self, line: impl Display, exit: Exit, why: &str) {
        self.failed += 1;
        self.exits.insert(exit);
        if self.failed <= REPORTED_ERRORS_MAX {
            print_error(&format!("{line}: {why}"));
        }
    }

    /// Whether a valid line may not have been stored.
    fn has_failed_write(&self) -> bool {
        self.exits.iter().any(|exit| *exit != Exit::Usage)
    }

    /// Updates the checkpoint after all writes have ended. `ended` is the result of reading the input.
    fn close_checkpoint(
        &self,
        checkpoint: &mut Checkpoint,
        ended: Result<(), Failure>,
    ) -> Result<(), Failure> {
        match ended {
            _ if self.has_failed_write() => ended,
            Ok(()) => checkpoint.complete(),
            Err(_) => ended.and(checkpoint.save()),
        }
    }

    /// Prints the number of failures that were not reported individually.
    fn print_unreported(&self, what: &str) {
        if self.failed > REPORTED_ERRORS_MAX {
            print_error(&format!("{} more {what} failed", self.failed - REPORTED_ERRORS_MAX));
        }
    }

    /// The failure that ended an import, with the exit code for an unknown outcome if a write has one.
    fn with_worst_exit(&self, failure: Failure) -> Failure {
        match self.exit() {
            Exit::MayBeApplied => Failure::new(Exit::MayBeApplied, failure.message),
            _ => failure,
        }
    }

    /// The summary for a terminal.
    fn sentence(&self, seconds: f64) -> String {
        let many = |count: u64, what| many(usize::try_from(count).unwrap_or(usize::MAX), what);
        let failed = match self.failed {
            0 => String::new(),
            failed => format!("; {} failed", many(failed, "line")),
        };
        format!("{} stored in {seconds:.1} s{failed}", many(self.written, "key"))
    }

    /// The result of an import that has read all its input.
    fn outcome(&self) -> Outcome {
        if self.failed == 0 || self.not_started < self.failed {
            return Ok(self.exit());
        }
        let message = "none of the failed writes was started, so a later import can store them";
        Err(Failure { cause: Cause::NotStarted, ..Failure::new(Exit::NotStarted, message) })
    }

    /// The most serious failure: unknown outcome, then no node, then refusal.
    fn exit(&self) -> Exit {
        let order = [Exit::MayBeApplied, Exit::Unreachable, Exit::NotStarted, Exit::Usage];
        let worst = order.into_iter().find(|exit| self.exits.contains(exit));
        worst.unwrap_or(if self.failed > 0 { Exit::Negative } else { Exit::Success })
    }
}

/// Limits the rate of writes.
struct Pace {
    interval: Duration,
    next: Instant,
}

impl Pace {
    #[expect(clippy::disallowed_methods, reason = "a tool's pace follows the real clock")]
    fn new(rate: u64) -> Pace {
        Pace {
            interval: Duration::from_secs(1) / u32::try_from(rate).unwrap_or(u32::MAX),
            next: Instant::now(),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "a tool may sleep; no shard runs here")]
    fn wait(&mut self) {
        let now = Instant::now();
        if self.next > now {
            std::thread::sleep(self.next - now);
        }
        // Lost time is made up for by a burst of at most a tenth of a second.
        let earliest = now.checked_sub(Duration::from_millis(100)).unwrap_or(now);
        self.next = self.next.max(earliest) + self.interval;
    }
}

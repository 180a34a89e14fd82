//! The node's log on stderr, its ready line on stdout, and the messages of panics.
//!
//! ```text
//! any thread   event -> line.rs -> repeats.rs (warnings: once a minute) -> outlet.rs: a queue
//! log thread   queue -> stderr, as fast as it is read
//! ```
//!
//! Invariant: neither a shard nor the main thread ever waits for a reader of the log, and neither a blocked
//! reader nor a full disk stops the node. Writes no file but the audit log: the process that collects the log owns
//! stderr.

mod levels;
mod line;
mod outlet;
mod repeats;

use std::io::{self, IsTerminal};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use annulus_node::AUDIT;
use annulus_node::metrics::LOG_LINES_LOST;
#[expect(clippy::disallowed_types, reason = "warnings of all threads are counted together")]
use std::sync::Mutex;
use std::sync::{OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::logging::levels::LevelError;
pub(crate) use crate::logging::levels::check as check_levels;
use crate::logging::line::Line;
pub use crate::logging::line::LogFormat;
use crate::logging::outlet::Outlet;
use crate::logging::repeats::Repeats;

/// How long a panic waits for its message to be written before the process ends.
const PANIC_FLUSH: Duration = Duration::from_secs(2);

struct Log {
    stderr: Outlet,
    stdout: Outlet,
    format: LogFormat,
    colour: bool,
    began: Instant,
    /// Held only for a lookup in a small table when a warning is logged, never during a write.
    #[expect(clippy::disallowed_types, reason = "warnings of all threads are counted together")]
    repeats: Mutex<Repeats<Line>>,
}

static LOG: OnceLock<Log> = OnceLock::new();
/// File of the audit log, if it is not part of the log.
static AUDIT_FILE: OnceLock<Outlet> = OnceLock::new();

/// Changes what is logged.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

fn filter(levels: &str) -> Result<EnvFilter, LevelError> {
    let filter = EnvFilter::try_new(levels::with_moved_targets(levels))?;
    if AUDIT_FILE.get().is_none() {
        return Ok(filter);
    }
    // Complete, whatever the log has.
    let all = format!("{AUDIT}=info").parse();
    Ok(filter.add_directive(all?))
}

/// Changes what is logged from now on.
///
/// # Errors
/// `levels` does not parse.
pub fn set_levels(levels: &str) -> Result<(), String> {
    let filter = filter(&levels::check(levels)?)?;
    let Some(handle) = FILTER.get() else { return Ok(()) };
    handle.reload(filter).map_err(|error| error.to_string())
}

/// Starts the log of a node: all further events, and panics. Once per process.
///
/// # Errors
/// `levels` does not parse, or no descriptor or thread is available for the log.
#[expect(clippy::disallowed_methods, reason = "the log's own clock")]
#[expect(clippy::disallowed_types, reason = "warnings of all threads are counted together")]
pub fn start(levels: &str, format: LogFormat) -> Result<(), String> {
    let levels = levels::check(levels)?;
    let (filter, handle) = reload::Layer::new(filter(&levels)?);
    let begin = || -> io::Result<Log> {
        let (stderr, stdout) = (io::stderr(), io::stdout());
        Ok(Log {
            stderr: Outlet::start("annulus-log", &stderr, lost_lines_message, log_suppressed)?,
            // Stdout carries results only.
            stdout: Outlet::start("annulus-stdout", &stdout, |_| String::new(), || {})?,
            format,
            colour: stderr.is_terminal() && std::env::var_os("NO_COLOR").is_none(),
            began: Instant::now(),
            repeats: Mutex::new(Repeats::new()),
        })
    };
    let log = begin().map_err(|error| format!("cannot start logging: {error}"))?;
    if LOG.set(log).is_err() {
        return Err("logging is already initialized".to_owned());
    }
    LOG_LINES_LOST.get_or_init(|| lines_lost);
    std::panic::set_hook(Box::new(log_panic));
    Registry::default().with(filter).with(Events).try_init().map_err(|error| error.to_string())?;
    // There is one log in a process.
    let _ = FILTER.set(handle);
    for module in levels::unknown_modules(&levels) {
        tracing::warn!(module, "log-level refers to an unknown module");
    }
    Ok(())
}

/// Writes the audit log to this file, as JSON lines. To be called before [`start`].
///
/// # Errors
/// The file cannot be opened, or no thread is available.
pub fn audit_to(path: &Path) -> Result<(), String> {
    let mut options = std::fs::File::options();
    let opened = options.create(true).append(true).mode(0o600).open(path);
    let start = |file| Outlet::start("annulus-audit", &file, lost_audit_lines_message, || {});
    let outlet = opened
        .and_then(start)
        .map_err(|error| format!("audit-log: {}: {error}", path.display()))?;
    AUDIT_FILE.set(outlet).map_err(|_| "audit-log: the file is already open".to_owned())
}

/// Prints a result line on stdout; it is dropped if stdout is not read.
pub fn print(line: &str) {
    if let Some(log) = LOG.get() {
        log.stdout.enqueue(format!("{line}\n"));
    }
}

/// Logs why a node did not start or has stopped by itself, whatever `log-level` is.
pub fn log_fatal(what: &str) {
    let Some(log) = LOG.get() else { return };
    match log.format {
        LogFormat::Text => log.stderr.enqueue(format!("annulus: {what}\n")),
        LogFormat::Json => log.enqueue(&Line::new(Level::ERROR, "annulus", what)),
    }
}

/// Former name of [`log_fatal`].
#[deprecated(note = "renamed to `log_fatal`")]
pub fn say_last(what: &str) {
    log_fatal(what)
}

/// Waits until all lines have been written or dropped, at most for `limit`.
#[expect(clippy::disallowed_methods, reason = "the end of the process has a limit")]
pub fn finish(limit: Duration) {
    let Some(log) = LOG.get() else { return };
    let until = Instant::now() + limit;
    if log.stderr.flush(limit) {
        log.stdout.flush(until.saturating_duration_since(Instant::now()));
    }
    if let Some(audit) = AUDIT_FILE.get() {
        audit.flush(until.saturating_duration_since(Instant::now()));
    }
}

/// Lines that could not be written so far.
#[must_use]
pub fn lines_lost() -> u64 {
    LOG.get().map_or(0, |log| log.stderr.lost()) + AUDIT_FILE.get().map_or(0, Outlet::lost)
}

impl Log {
    fn enqueue(&self, line: &Line) {
        self.stderr.enqueue(line.render(self.format, self.colour, &time()));
    }

    /// Whether to log the line; a warning gets the number of similar ones that were suppressed.
    fn admit(&self, line: &mut Line) -> bool {
        if !line.is_warning() {
            return true;
        }
        let (key, now) = (line.key(), self.began.elapsed());
        let mut repeats = self.repeats.lock().unwrap_or_else(PoisonError::into_inner);
        let admitted = repeats.admit(key, now, line);
        drop(repeats);
        match admitted {
            None => return false,
            Some(0) => {}
            Some(left_out) => line.count("left_out", left_out),
        }
        true
    }
}

/// The current time in RFC 3339 format.
#[expect(clippy::disallowed_methods, reason = "lines carry the time of the wall clock")]
fn time() -> String {
    humantime::format_rfc3339_micros(SystemTime::now()).to_string()
}

/// The message about lost lines, once the log thread can write again.
fn lost_lines_message(lost: u64) -> String {
    let Some(log) = LOG.get() else { return String::new() };
    let mut line =
        Line::new(Level::WARN, "annulus::logging", "dropped log lines that could not be written");
    line.count("lost", lost);
    line.render(log.format, log.colour, &time())
}

fn lost_audit_lines_message(lost: u64) -> String {
    let mut line =
        Line::new(Level::WARN, AUDIT, "dropped audit log lines that could not be written");
    line.count("lost", lost);
    line.render(LogFormat::Json, false, &time())
}

/// Logs how many repeated warnings were suppressed and did not occur again. Called by the log thread.
fn log_suppressed() {
    let Some(log) = LOG.get() else { return };
    let mut repeats = log.repeats.lock().unwrap_or_else(PoisonError::into_inner);
    let due = repeats.take_due(log.began.elapsed());
    drop(repeats);
    for (mut line, left_out, age) in due {
        line.count("left_out", left_out);
        line.count("seconds_ago", age.as_secs());
        log.enqueue(&line);
    }
}

/// Replaces the standard panic hook, which blocks if stderr is not read.
fn log_panic(panic: &std::panic::PanicHookInfo<'_>) {
    let Some(log) = LOG.get() else { return };
    let thread = std::thread::current();
    let mut line = Line::new(
        Level::ERROR,
        "annulus::panic",
        format!(
            "thread '{}' panicked: {}",
            thread.name().unwrap_or("unnamed"),
            panic.payload_as_str().unwrap_or("without a message")
        ),
    );
    if let Some(place) = panic.location() {
        line = line.with("at", place.to_string());
    }
    let trace = std::backtrace::Backtrace::capture();
    if trace.status() == std::backtrace::BacktraceStatus::Captured {
        line = line.with("backtrace", trace.to_string());
    }
    log.enqueue(&line);
    // The process is about to end, and with it the log thread.
    log.stderr.flush(PANIC_FLUSH);
}

/// Passes every event to the log.
struct Events;

impl<S: Subscriber> Layer<S> for Events {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let Some(log) = LOG.get() else { return };
        let mut line = Line::of(event.metadata());
        event.record(&mut line);
        let is_audit = event.metadata().target() == AUDIT;
        if let Some(file) = AUDIT_FILE.get().filter(|_| is_audit) {
            return file.enqueue(line.render(LogFormat::Json, false, &time()));
        }
        // The audit log has its own limit, which does not merge entries about different objects.
        if is_audit || log.admit(&mut line) {
            log.enqueue(&line);
        }
    }
}

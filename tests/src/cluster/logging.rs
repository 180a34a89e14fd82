//! Prints the log of simulated nodes, with the virtual time and the shard of each line.
//!
//! Invariant: logging does not change the course of a scenario.

use std::cell::Cell;
use std::fmt;

use annulus_engine::model::Instant;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use crate::network::ShardAddress;

thread_local! {
    /// The time of the present step, and the shard if that step is one of its loop iterations.
    static STEP: Cell<(Instant, Option<ShardAddress>)> = const { Cell::new((Instant(0), None)) };
}

/// Prints the log lines that pass `filter` to standard error.
///
/// # Errors
/// The filter is invalid.
///
/// # Panics
/// When it is called twice.
pub fn print_log(filter: &str) -> Result<(), tracing_subscriber::filter::ParseError> {
    let subscriber = tracing_subscriber::fmt().with_env_filter(EnvFilter::try_new(filter)?);
    subscriber.with_ansi(false).with_timer(StepLabel).with_writer(std::io::stderr).init();
    Ok(())
}

pub(super) fn begin_step(now: Instant, shard: Option<ShardAddress>) {
    STEP.set((now, shard));
}

struct StepLabel;

impl FormatTime for StepLabel {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let (now, shard) = STEP.get();
        write!(writer, "{:>12} us", now.0 / 1000)?;
        shard.map_or(Ok(()), |it| write!(writer, " node {} shard {}", it.node, it.shard))
    }
}

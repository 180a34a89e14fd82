//! Detects that a running server has changed while it was copied.
//!
//! Invariant: the source counts as unchanged only if the write counters of all its primaries prove that, or if a second
//! pass finds the same keys, values and TTLs. The second pass needs no permission that the copy does not need.

use indicatif::ProgressBar;

use crate::cli::Failure;
use crate::cli::import::Pace;
use crate::cli::import::migrate::comparison::{Comparison, Pass};
use crate::cli::import::migrate::entry::{Item, Notice};
use crate::cli::import::migrate::live::{Activity, LiveSource};
use crate::cli::import::migrate::now_unix_ms;

/// Added to the error of expiry times, for rounding and for the drift between the two hosts' clocks.
const CLOCK_ERROR_MS: u64 = 250;

/// Reads a running source, and remembers what it contained.
pub(super) struct WatchedSource<'a> {
    source: LiveSource<'a>,
    comparison: Comparison,
    rate: Option<u64>,
    bar: ProgressBar,
}

impl<'a> WatchedSource<'a> {
    /// `rate` limits the keys per second of the second pass.
    pub(super) fn new(
        source: LiveSource<'a>,
        rate: Option<u64>,
        bar: ProgressBar,
    ) -> WatchedSource<'a> {
        WatchedSource { source, comparison: Comparison::new(), rate, bar }
    }

    /// The next key or notice, or `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Item>, Failure> {
        let item = self.source.next()?;
        if let Some(Item::Key(entry)) = &item {
            self.comparison.add(Pass::Copy, entry);
            self.bar.inc(1);
        }
        Ok(item)
    }

    /// After the copy, returns a notice unless the source is unchanged. A failure here does not fail the import.
    pub(super) fn check(self) -> Option<Notice> {
        self.compare().unwrap_or_else(|failure| Some(Notice::Unchecked(failure.message)))
    }

    fn compare(mut self) -> Result<Option<Notice>, Failure> {
        let mut again = self.source.reopen()?;
        let activity = again.counters.since(&self.source.counters);
        if activity == Activity::Idle {
            return Ok(None);
        }
        self.bar.reset();
        self.bar.set_length(again.key_count);
        self.bar.set_prefix("comparing ");
        let mut pace = self.rate.map(Pace::new);
        while let Some(item) = again.next()? {
            if let Item::Key(entry) = item {
                self.comparison.add(Pass::Check, &entry);
                pace.iter_mut().for_each(Pace::wait);
                self.bar.inc(1);
            }
        }
        let error_ms = self.source.ttl_error_ms.max(again.ttl_error_ms) + CLOCK_ERROR_MS;
        let keys = self
            .comparison
            .finish(now_unix_ms().unsigned_abs(), error_ms)
            .map_err(|error| Failure::usage(error.to_string()))?;
        // The counters also include the databases that are not copied.
        let has_writer = activity == Activity::Writes && again.reads_all_databases();
        Ok((keys > 0 || has_writer).then_some(Notice::Changed { keys }))
    }
}

//! Shares a namespace's rates between the application and the pages of scans and change feeds.
//!
//! A page is large, and its reader sends the next request as soon as the debt is paid, so pages alone would keep the
//! namespace in debt. While other requests arrive, a page therefore requires [`RESERVE_NANOS`] of unused allowance, and
//! its size is limited to half of that. An application that leaves no such reserve delays a page only by
//! [`OVERDUE_NANOS`].
//!
//! Invariant: between a page that has waited and the page before it, the allowance of at least [`RESERVE_NANOS`] was
//! available to other requests. Without other requests, pages get the whole rate.

use std::sync::atomic::Ordering::Relaxed;

use annulus_engine::model::Instant;
use annulus_net::wire::response::Failure;

use super::Account;
use super::shared::SECOND_NANOS;

/// The unused allowance that a page requires, and the debt that an overdue page ignores.
const RESERVE_NANOS: u64 = SECOND_NANOS / 2;
/// A page is overdue this long after the debt of the earlier pages was paid.
const OVERDUE_NANOS: u64 = SECOND_NANOS;

impl Account {
    /// Checks the rates for a page of a scan or a change feed.
    pub(crate) fn check_page(&self, now: Instant) -> Result<(), Failure<'_>> {
        self.checked_at.set(now);
        let due = &self.usage.page_due_nanos;
        let as_of = match due.load(Relaxed) {
            _ if !self.usage.application.is_set(now) => now,
            due if (1..=now.0).contains(&due) => now.after_nanos(RESERVE_NANOS),
            _ => Instant(now.0.saturating_sub(RESERVE_NANOS)),
        };
        let Some(debt) = self.debt(as_of) else {
            due.store(0, Relaxed);
            return Ok(());
        };
        // Only the first refusal sets the time, so later requests of the application cannot postpone it.
        let overdue = as_of.0.saturating_add(debt.nanos).saturating_add(OVERDUE_NANOS);
        let _ = due.compare_exchange(0, overdue, Relaxed, Relaxed);
        Err(self.refuse(debt))
    }

    /// Limits the size of a page or a range read, so that it causes no long debt. A size of 0 is no limit.
    pub(crate) fn limit_page_size(&self, now: Instant, bytes_max: u32) -> u32 {
        let pages_per_second = match self.usage.application.is_set(now) {
            true => 2 * SECOND_NANOS / RESERVE_NANOS,
            false => 1,
        };
        let limit = self.quota.bytes_per_second.div_ceil(pages_per_second);
        let limit = u32::try_from(limit).unwrap_or(0);
        [bytes_max, limit].into_iter().filter(|it| *it > 0).min().unwrap_or(0)
    }
}

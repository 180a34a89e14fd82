//! Decides whether the archive continues the newest backup. If it does not, the schedule makes another one.
//!
//! An archive without a gap is not enough: the backup may lack one node, and the next step another.
//!
//! Invariant: the rule is that of a restore (`selection.rs`). The target is read once for each backup.

use std::time::Duration;

use super::Result;
use super::archive::GapEnd;
use super::catalog::{Catalog, Listing, Summary};
use super::chain::Chain;
use super::cluster::{ClusterInfo, micros};
use super::interval::Position;
use super::manifest::{Backup, load_intact};
use super::selection::{Point, select};
use super::target::Target;

/// Without a new gap, at most this many backups are made within [`ATTEMPTS_WINDOW`]. A lasting fault can break each one.
const ATTEMPTS_MAX: usize = 5;
const ATTEMPTS_WINDOW: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Continuation {
    Unbroken,
    /// Not known yet, or too many backups have just been replaced.
    Pending,
    Broken,
}

/// Checks the newest backup of the cluster in `listing`.
pub(super) async fn check(
    target: &Target,
    catalog: &Catalog,
    listing: &Listing,
    cluster: &ClusterInfo,
    gap_end: &GapEnd,
) -> Continuation {
    let mut backups = listing.of_cluster(&cluster.id).rev().peekable();
    let Some(newest) = backups.peek() else { return Continuation::Broken };
    let found = compare(target, catalog, cluster, gap_end, newest).await.unwrap_or_else(|error| {
        // The regular backups must go on.
        tracing::warn!(%error, "cannot check whether the archive continues the newest backup");
        Continuation::Pending
    });
    let since_us = cluster.now_us().saturating_sub(micros(ATTEMPTS_WINDOW));
    let attempts = backups.take_while(|it| it.moment > gap_end.moment && it.begun_us > since_us);
    match found {
        Continuation::Broken if attempts.count() >= ATTEMPTS_MAX => Continuation::Pending,
        found => found,
    }
}

async fn compare(
    target: &Target,
    catalog: &Catalog,
    cluster: &ClusterInfo,
    gap_end: &GapEnd,
    backup: &Summary,
) -> Result<Continuation> {
    let Some(first) = gap_end.later_position_of(backup) else { return Ok(Continuation::Broken) };
    let known = catalog.continued.borrow().clone().filter(|(entry, _)| *entry == backup.entry);
    let is_unbroken = match known {
        Some((_, is_unbroken)) => is_unbroken,
        None if !cluster.archived.iter().any(|stored| follows(stored, first)) => {
            return Ok(Continuation::Pending);
        }
        None => match load_intact(target, &backup.entry).await? {
            Some(backup) => is_continued(target, &backup, first).await?,
            None => false,
        },
    };
    catalog.continued.replace(Some((backup.entry.clone(), is_unbroken)));
    Ok(if is_unbroken { Continuation::Unbroken } else { Continuation::Broken })
}

fn follows(position: &Position, earlier: &Position) -> bool {
    position.series == earlier.series && position.sequence > earlier.sequence
}

/// Checks the journal `first`, in which the backup ended, and the next one.
pub(super) async fn is_continued(
    target: &Target,
    backup: &Backup,
    first: &Position,
) -> Result<bool> {
    let Some(base) = &backup.interval else { return Ok(false) };
    let later = Chain::load(target, backup, |it, _| follows(&it.position, first)).await?.intervals;
    let checked = select(base, &later, Point::Latest).and_then(|selection| {
        // While a namespace lacks too many nodes, another backup would not be continued either.
        let mut namespaces = selection.namespaces.clone();
        let all = || [base].into_iter().chain(&later);
        namespaces.retain(|namespace| all().all(|it| it.is_complete_for(namespace)));
        selection.check(&namespaces)
    });
    Ok(checked.is_ok() && later.last().is_some_and(|it| follows(&it.position, first)))
}

//! Creates backups at regular times, and continues the archive between them.
//!
//! Invariant: of the nodes that have the same plan, the one with the lowest ID that is up acts; when it fails, the next
//! one does. All of them see the backups in the target, and its lock keeps two apart.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use annulus_engine::model::WallMicros;
use indicatif::ProgressBar;

use super::catalog::{Catalog, Summary};
use super::cluster::{ClusterInfo, micros};
use super::create::{Made, Wish, create};
use super::target::Target;
use super::{Connector, Result, Trouble, archive, marker};

/// Longest time between two checks of the target, and between two attempts.
pub(crate) const LOOK: Duration = Duration::from_secs(60);
/// Time between two checks of a target that is refused. They are cheap, and an operator is probably fixing the cause.
const REFUSED_PAUSE: Duration = Duration::from_secs(10);
/// A backup that is further in the future was made with a wrong clock, and does not delay the next one.
const FUTURE_MAX: Duration = Duration::from_secs(60);

/// When to make backups, and who does.
pub(crate) struct Plan {
    pub(crate) connector: Connector,
    pub(crate) target: Target,
    pub(crate) catalog: Rc<Catalog>,
    pub(crate) wish: Wish,
    pub(crate) every: Duration,
    /// The node that follows the plan, if others do too.
    pub(crate) own: Option<u32>,
    /// Since when the archive has all writes; `None`: there shall be no archive.
    pub(crate) archived_since: Option<Rc<Cell<u64>>>,
}

/// What has happened.
pub(crate) enum Event {
    /// When this cluster's newest backup was begun.
    #[cfg_attr(not(feature = "uring"), expect(dead_code, reason = "only nodes report it"))]
    Newest(Option<WallMicros>),
    Made(Box<Made>),
}

/// Who continues the archive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Archiver {
    ThisProcess,
    /// Another node, or nobody.
    Other,
}

impl Plan {
    /// Makes a backup if the newest one is older than the plan allows. Returns when the next one is due.
    pub(crate) async fn look(&self, report: &mut dyn FnMut(Event)) -> Result<Duration> {
        let cluster = ClusterInfo::fetch(&self.connector).await?;
        marker::check(&self.target, &cluster.id, &self.catalog).await?;
        let listing = self.catalog.read(&self.target).await?;
        let newest = listing.of_cluster(&cluster.id).next_back();
        report(Event::Newest(newest.map(|backup| WallMicros(backup.begun_us))));
        // After a gap in the archive, nothing later can be restored without a new backup.
        let archived_since = self.archived_since.as_ref().map_or(0, |since| since.get());
        let age = newest
            .filter(|backup| backup.moment >= archived_since)
            .and_then(|it| age(it, &cluster));
        if let Some(age) = age.filter(|age| *age < self.every) {
            return Ok(self.every - age);
        }
        if !self.is_on_turn(&cluster)? {
            return Ok(self.every);
        }
        let made =
            create(&self.connector, &self.target, &self.wish, &ProgressBar::hidden()).await?;
        report(Event::Newest(made.backup.begun_us.map(WallMicros)));
        report(Event::Made(Box::new(made)));
        Ok(self.every)
    }

    /// Adds the latest writes to the archive, if there shall be one and it is this process's turn.
    pub(crate) async fn archive(&self) -> Result<Archiver> {
        let Some(archived_since) = &self.archived_since else { return Ok(Archiver::Other) };
        let cluster = ClusterInfo::fetch(&self.connector).await?;
        if !self.is_on_turn(&cluster)? {
            archived_since.set(0);
            return Ok(Archiver::Other);
        }
        marker::claim(&self.target, &cluster.id, &self.catalog).await?;
        archived_since.set(archive::step(&self.connector, &self.target).await?);
        Ok(Archiver::ThisProcess)
    }

    fn is_on_turn(&self, cluster: &ClusterInfo) -> Result<bool> {
        let Some(own) = self.own else { return Ok(true) };
        let first = cluster.first_up.ok_or_else(|| Trouble::Failed("no node is up".to_owned()))?;
        Ok(first == own)
    }
}

/// The time until the next attempt after an error.
pub(crate) fn pause_after(error: &Trouble) -> Duration {
    if matches!(error, Trouble::Usage(_)) { REFUSED_PAUSE } else { LOOK }
}

/// `None` if the backup is in the future.
fn age(backup: &Summary, cluster: &ClusterInfo) -> Option<Duration> {
    let now_us = cluster.now_us();
    let by_cluster = Duration::from_micros(now_us.saturating_sub(backup.begun_us));
    // The cluster's clock stands still after it was set back, until real time catches up.
    (backup.begun_us <= now_us.saturating_add(micros(FUTURE_MAX)))
        .then(|| by_cluster.max(backup.seen.elapsed()))
}

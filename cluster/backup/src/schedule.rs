//! Creates backups at regular times, and continues the archive between them.
//!
//! Invariant: all nodes choose the same one to act (`cluster.rs`); when it fails, the next one does. The target's lock
//! keeps two apart. A node reports an error if its target lacks a backup that another node sees.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use annulus_engine::model::WallMicros;
use annulus_node::commands::BackupDetails;
use futures_util::future::LocalBoxFuture;
use indicatif::ProgressBar;

use super::archive::GapEnd;
use super::catalog::{Catalog, Listing, Summary};
use super::cluster::{ClusterInfo, micros};
use super::completeness::Required;
use super::continuation::{self, Continuation};
use super::create::{BackupOptions, BackupSummary, create};
use super::manifest::Author;
use super::session::{Leases, Session};
use super::target::Target;
use super::uploader::proof_path;
use super::{BackupError, Connector, Result, archive, marker, users};

/// Longest time between two checks of the target, and between two attempts.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Time between two checks while the target is refused, or the archive is not known to continue a backup.
const RECHECK_PAUSE: Duration = Duration::from_secs(10);
const WAIT_POLL: Duration = Duration::from_millis(100);
/// A backup that is further in the future was made with a wrong clock, and does not delay the next one.
const FUTURE_MAX: Duration = Duration::from_secs(60);
/// Damaged backups within one interval of the schedule. The nodes may be unaware of the damage for hours.
const DAMAGED_MAX: usize = 3;

/// When to make backups, and who does.
#[non_exhaustive]
pub struct Plan {
    pub connector: Connector,
    pub target: Target,
    pub catalog: Rc<Catalog>,
    pub options: BackupOptions,
    pub every: Duration,
    /// The node that follows the plan, if others do too.
    pub own: Option<u32>,
    /// `None`: there shall be no archive.
    pub unbroken_from: Option<UnbrokenFrom>,
}

/// The archive has no gap from there on; `None` unless this process writes the archive.
pub type UnbrokenFrom = Rc<RefCell<Option<GapEnd>>>;

/// What has happened.
#[non_exhaustive]
pub enum Event {
    /// When this cluster's newest exact backup was begun.
    Newest(Option<WallMicros>),
    Made(Box<BackupSummary>),
    /// The target was compared with those of the other nodes; an error if it differs.
    Compared(Option<BackupError>),
    /// A backup is due, but another node must make it.
    Deferred,
}

/// Who continues the archive.
#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Archiver {
    ThisProcess,
    /// Another node, or nobody.
    Other,
}

impl Plan {
    /// A schedule without an archive, for a process that is not a node.
    #[must_use]
    pub fn new(
        connector: Connector,
        target: Target,
        catalog: Rc<Catalog>,
        options: BackupOptions,
        every: Duration,
    ) -> Plan {
        Plan { connector, target, catalog, options, every, own: None, unbroken_from: None }
    }

    /// Makes a backup if the newest one is older than the plan allows. Returns when to call it again.
    ///
    /// # Errors
    /// Also while the newest backup is incomplete. Until the next one is due, only a complete one is attempted.
    pub fn back_up_if_due<'a>(
        &'a self,
        report: &'a mut dyn FnMut(Event),
    ) -> LocalBoxFuture<'a, Result<Duration>> {
        Box::pin(async move {
            let gap_end = || self.unbroken_from.as_ref().and_then(|it| it.borrow().clone());
            let before = gap_end();
            let due = self.check_and_back_up(before.as_ref(), report).await?;
            // The archive may not continue the newest backup if it has had a gap in the meantime.
            Ok(if gap_end() == before { due } else { Duration::ZERO })
        })
    }

    async fn check_and_back_up(
        &self,
        gap_end: Option<&GapEnd>,
        report: &mut dyn FnMut(Event),
    ) -> Result<Duration> {
        let cluster = ClusterInfo::fetch_for_backup(&self.connector).await?;
        marker::check(&self.target, &cluster, &self.catalog).await?;
        let listing = self.catalog.read(&self.target).await?;
        let newest = listing.of_cluster(&cluster.id).next_back();
        let complete = listing.of_cluster(&cluster.id).rfind(|it| it.is_exact());
        report(Event::Newest(complete.map(|backup| WallMicros(backup.begun_us))));
        let difference = self.compare(&cluster, &listing).err();
        let is_in_doubt = newest.is_none() || difference.is_some();
        report(Event::Compared(difference));
        // After a gap in the archive, nothing later can be restored without a new backup.
        let continuation = match gap_end {
            Some(end) => {
                continuation::check(&self.target, &self.catalog, &listing, &cluster, end).await
            }
            None => Continuation::Unbroken,
        };
        // The choice of the node changes while nodes start, so one that defers may be chosen again.
        let is_in_doubt = is_in_doubt || continuation != Continuation::Unbroken;
        let recheck = |due: Duration| if is_in_doubt { due.min(RECHECK_PAUSE) } else { due };
        let continued = newest.filter(|_| continuation != Continuation::Broken);
        let age = continued.and_then(|it| age(it, &cluster));
        let mut options = self.options.clone();
        options.was_owned = self.catalog.was_owned.get();
        let recent = newest.zip(age.filter(|age| *age < self.every));
        let recent = recent.filter(|_| !self.may_replace_damaged(&cluster, &listing));
        match recent {
            Some((newest, age)) if newest.is_complete() => {
                return Ok(recheck(self.every - age));
            }
            Some(_) => options.required = Required::AllNamespaces,
            None => {}
        }
        if !self.is_responsible(&cluster)? {
            report(Event::Deferred);
            return Ok(recheck(self.every));
        }
        // The archive continues only backups that were begun after it. If it fails, its next step reports that.
        if gap_end.is_none() {
            let _ = self.archive().await;
        }
        let created = create(&self.connector, &self.target, &options, &ProgressBar::hidden()).await;
        // An operator is making the backup, or the node that stood in for this one. Its age reveals one that never ends.
        if self.connector.session.was_target_busy.take() && self.own.is_some() {
            self.connector.session.notice("waiting for another backup that is in progress");
            report(Event::Deferred);
            return Ok(self.every.min(RECHECK_PAUSE));
        }
        let summary = created.map_err(|error| match recent {
            Some((newest, _)) => error.with_advice(&format!(
                "the backup {} is complete for all namespaces except `{}`",
                newest.entry.name,
                newest.incomplete.join("`, `")
            )),
            None => error,
        })?;
        if let Some(error) = summary.backup.incomplete_error() {
            report(Event::Made(Box::new(summary)));
            return Err(error);
        }
        if summary.backup.damaged_namespaces.is_empty() {
            report(Event::Newest(summary.backup.begun_us.map(WallMicros)));
        }
        report(Event::Made(Box::new(summary)));
        Ok(if gap_end.is_some() { self.every.min(RECHECK_PAUSE) } else { recheck(self.every) })
    }

    /// Whether the newest backup is damaged, and the nodes seem to have recovered since.
    fn may_replace_damaged(&self, cluster: &ClusterInfo, listing: &Listing) -> bool {
        let is_recent = |it: &Summary| age(it, cluster).is_some_and(|age| age < self.every);
        let newest_first = listing.of_cluster(&cluster.id).rev();
        let damaged = newest_first.take_while(|it| !it.damaged.is_empty() && is_recent(it));
        (1..DAMAGED_MAX).contains(&damaged.count())
            && cluster.damaged.is_empty()
            && cluster.rebuilding.is_empty()
            && cluster.losses.iter().all(|it| it.is_accepted || it.namespaces.is_empty())
    }

    /// Adds the latest writes to the archive, if there shall be one and it is this process's turn.
    pub fn archive(&self) -> LocalBoxFuture<'_, Result<Archiver>> {
        Box::pin(async move {
            let Some(unbroken_from) = &self.unbroken_from else { return Ok(Archiver::Other) };
            let _stepping = self.connector.session.stepping.lock().await;
            let cluster = ClusterInfo::fetch_for_backup(&self.connector).await?;
            if !self.is_responsible(&cluster)? {
                unbroken_from.take();
                self.connector.session.incomplete_since.take();
                self.catalog.users.forget();
                self.connector.session.forget(Leases::Archive);
                return Ok(Archiver::Other);
            }
            let claim = marker::claim(&self.target, &cluster, &self.catalog);
            let marker = claim.await.inspect_err(|_| {
                unbroken_from.take();
                self.catalog.users.forget();
                // The previous archiver no longer renews the journals.
                cluster.archived.iter().for_each(|it| self.connector.session.lease(&it.series));
            })?;
            // Within the step, so that the users are known for every time that can be restored.
            let mut recorded = Ok(());
            let record_users = async {
                if self.options.users {
                    recorded = self.record_users(&cluster, marker.author()).await;
                }
            };
            let step = archive::step(
                &self.connector,
                &self.target,
                &cluster,
                marker.author(),
                self.options.rate,
                Box::pin(record_users),
            );
            let stepped = self.connector.session.unless_stopped(step).await;
            // While the archive fails, a further backup would not be continued either.
            unbroken_from.replace(stepped.clone().ok());
            stepped.and(recorded).map(|()| Archiver::ThisProcess)
        })
    }

    /// Checks that this process reaches the cluster, and can write to the target. A new target stays unchanged.
    pub fn probe(&self) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let cluster = ClusterInfo::fetch_for_backup(&self.connector).await?;
            if marker::check(&self.target, &cluster, &self.catalog).await?.is_some() {
                let path = proof_path(self.own.unwrap_or(0).into());
                self.target.put(&path, cluster.id.into()).await?;
                // Only retention needs to delete.
                let _ = self.target.delete(&path).await;
            }
            Ok(())
        })
    }

    async fn record_users(&self, cluster: &ClusterInfo, author: Author) -> Result<()> {
        let now_us = cluster.now_us();
        let users = users::export(&self.connector, &self.target).await?;
        self.catalog.users.store(&self.target, author, now_us, users, cluster.schema_epoch).await
    }

    /// Fails if the newest backup of another node is not in `listing`, which must be more recent than `cluster`. Names
    /// prove nothing: hosts can mount one volume at two paths, or two volumes at one path.
    fn compare(&self, cluster: &ClusterInfo, listing: &Listing) -> Result<()> {
        let Some(own) = self.own else { return Ok(()) };
        let times_us = || listing.of_cluster(&cluster.id).map(|it| it.begun_us);
        let name = Some(self.target.to_string());
        let is_missing = |other: &BackupDetails| match other.newest_us {
            None => false,
            // An older backup has probably expired since the other node's last check.
            Some(newest_us) if other.target == name => times_us().all(|it| it < newest_us),
            Some(newest_us) => times_us().all(|it| it != newest_us),
        };
        let found = cluster.backups.iter().find(|(id, other)| **id != own && is_missing(other));
        let Some((id, other)) = found else { return Ok(()) };
        Err(BackupError::Usage(format!(
            "the nodes use different backup targets: {} on node {own} lacks the newest backup of {} on node \
             {id}. Set `backup` on all nodes to the same bucket, or to a directory that all of them mount",
            self.target,
            other.target.as_deref().unwrap_or_default()
        )))
    }

    fn is_responsible(&self, cluster: &ClusterInfo) -> Result<bool> {
        let Some(own) = self.own else { return Ok(true) };
        let first = cluster
            .scheduler
            .ok_or_else(|| BackupError::Failed("no node with a backup target is up".to_owned()))?;
        Ok(first == own)
    }
}

/// Sleeps for this time, or until the session is stopped or the archive has a new gap.
pub async fn wait(session: &Session, unbroken_from: Option<&UnbrokenFrom>, duration: Duration) {
    let position = || unbroken_from.and_then(|it| it.borrow().clone());
    let before = position();
    let changed = async {
        while !session.is_stopped() && position().is_none_or(|it| before.as_ref() == Some(&it)) {
            tokio::time::sleep(WAIT_POLL).await;
        }
    };
    let _ = tokio::time::timeout(duration, changed).await;
}

/// The time until the next attempt after an error.
pub fn pause_after(error: &BackupError) -> Duration {
    if matches!(error, BackupError::Usage(_)) { RECHECK_PAUSE } else { CHECK_INTERVAL }
}

/// `None` if the backup is in the future.
fn age(backup: &Summary, cluster: &ClusterInfo) -> Option<Duration> {
    let now_us = cluster.now_us();
    let by_cluster = Duration::from_micros(now_us.saturating_sub(backup.begun_us));
    // The cluster's clock stands still after it was set back, until real time catches up.
    (backup.begun_us <= now_us.saturating_add(micros(FUTURE_MAX)))
        .then(|| by_cluster.max(backup.seen.elapsed()))
}

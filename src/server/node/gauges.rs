//! Free space and load of a node, as its shards last reported them.
//!
//! Invariant: the node has the space level of its worst shard, and each change of it is logged once.

use std::sync::atomic::{AtomicI32, AtomicU8, AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};
use std::time::{Duration, Instant};

use annulus_backup::target::without_password;
use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_engine::shard::ShardStats;
use annulus_node::commands::BackupDetails;
use annulus_node::disk_level;
use annulus_node::metrics::DiskLevel;
use annulus_node::units::Size;

use crate::node::Node;
use crate::node::archive_progress::ArchiveProgress;
use crate::node::health::ShardHealth;
use crate::tls::certificates;

/// What a full disk means.
const FULL: &str =
    "new data is refused, but reads and deletes still work; free space or add a node";

/// The backup thread counts as hanging after this time without a sign of progress.
const HANG_MIN: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Gauges {
    disk_level: AtomicU8,
    load_milli: AtomicU64,
    cpu_milli: AtomicU64,
    pub(super) scale_wanted: AtomicI32,
    backups: RwLock<BackupHealth>,
}

/// The state of backups and of the archive on this node.
#[derive(Clone, Default)]
pub(crate) struct BackupHealth {
    /// When this cluster's newest backup was begun; 0 if there is none.
    pub(crate) begun_unix_us: u64,
    /// When the last successful step of the archive began, if this node is the archiver.
    pub(crate) archived: Option<Instant>,
    pub(crate) backup_error: Option<String>,
    pub(crate) archive_error: Option<String>,
    /// Why this node's target seems to differ from another node's.
    pub(crate) target_error: Option<String>,
    pub(crate) retention_error: Option<String>,
    pub(crate) progress: ArchiveProgress,
    /// When a program that is too old last tried to make a backup, and what it cannot store.
    pub(crate) outdated: Option<(Instant, String)>,
    /// Why the last probe of the target has failed.
    pub(crate) probe_error: Option<String>,
    /// When the backup thread last finished a probe, or found none necessary.
    pub(crate) responded: Option<Instant>,
    /// See [`BackupDetails::yielded_us`].
    pub(crate) yielded_us: Option<u64>,
}

impl BackupHealth {
    /// For how long the backup thread or its probe has been hanging.
    pub(crate) fn hang(&self) -> Option<Duration> {
        self.responded.map(|it| it.elapsed()).filter(|it| *it > HANG_MIN)
    }

    /// Why this node cannot use its target.
    pub(crate) fn unusable(&self) -> Option<String> {
        let hang =
            "the backup target does not respond; check its mount, or the network to the bucket";
        self.hang().map(|_| hang.to_owned()).or_else(|| self.probe_error.clone())
    }
}

impl Node {
    /// Records the node's load, in thousandths of its capacity, and how many nodes should be added.
    pub(crate) fn note_scale(&self, load_milli: u64, wanted: i32) {
        self.gauges.load_milli.store(load_milli, Ordering::Relaxed);
        self.gauges.scale_wanted.store(wanted, Ordering::Relaxed);
    }

    /// Records the node's CPU use, in thousandths of its cores.
    pub(crate) fn note_cpu(&self, cpu_milli: u64) {
        self.gauges.cpu_milli.store(cpu_milli, Ordering::Relaxed);
    }

    pub(crate) fn cpu_milli(&self) -> u64 {
        self.gauges.cpu_milli.load(Ordering::Relaxed)
    }

    pub(crate) fn update_backups(&self, update: impl FnOnce(&mut BackupHealth)) {
        update(&mut self.gauges.backups.write().unwrap_or_else(PoisonError::into_inner));
    }

    pub(crate) fn backups(&self) -> BackupHealth {
        self.gauges.backups.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Seconds since the newest backup was begun, if backups are configured.
    pub(super) fn backup_age(&self) -> Option<u64> {
        let begun = self.backups().begun_unix_us / 1_000_000;
        self.config.backup.as_ref().map(|_| certificates::now().saturating_sub(begun))
    }

    /// The most serious of the current errors of backups.
    pub(super) fn backup_error(&self) -> Option<String> {
        let health = self.backups();
        let unusable = health.unusable();
        health
            .backup_error
            .or(unusable)
            .or(health.archive_error)
            .or(health.target_error)
            .or(health.retention_error)
    }

    /// What other nodes compare with their own target.
    pub(crate) fn backup_details(&self) -> BackupDetails {
        let mut details = BackupDetails::default();
        details.target = self.config.backup.as_ref().map(|it| without_password(&it.target));
        details.has_archive = self.config.backup.as_ref().is_some_and(|it| it.archive);
        details.awaits_archive = self.monitor().awaits_archive(self);
        details.has_users = self.settings.backup_users();
        let health = self.backups();
        details.newest_us = health.begun_unix_us.checked_sub(EPOCH_UNIX_MICROS);
        details.age_seconds = details.newest_us.and(self.backup_age());
        details.every_seconds = self.live_config().backup.as_ref().map(|it| it.every.as_secs());
        details.archive_age_seconds = health.progress.stored_at.map(|it| it.elapsed().as_secs());
        (details.is_unusable, details.yielded_us) =
            (health.unusable().is_some(), health.yielded_us);
        details
    }

    /// Seconds of writes that the archive lacks, if this node is the archiver.
    pub(super) fn archive_lag(&self) -> Option<u64> {
        let health = self.backups();
        // A node that cannot use its target does not find out that another node has taken over.
        let by_other = health.unusable().and(health.progress.stored_at);
        Some(by_other.into_iter().fold(health.archived?, Instant::max).elapsed().as_secs())
    }

    /// The node's load, in thousandths of its capacity.
    pub(crate) fn load_milli(&self) -> u64 {
        self.gauges.load_milli.load(Ordering::Relaxed)
    }

    /// Records a shard's view of its disk. The node has the space level of its worst shard; each change of it
    /// is logged once.
    pub(crate) fn note_disk(&self, shard: usize, stats: &ShardStats) {
        let drive = self.drive_of(shard);
        if !drive.is_linked(shard) {
            drive.file_system.free_bytes.store(stats.disk_free_bytes, Ordering::Relaxed);
        }
        let health = self.health();
        health[shard].table_bytes.store(stats.table_bytes, Ordering::Relaxed);
        health[shard].note_disk_level(disk_level(stats.space_level));
        let level = health.iter().map(ShardHealth::disk_level).max().unwrap_or(0);
        let before = self.gauges.disk_level.swap(level, Ordering::AcqRel);
        if before == level {
            return;
        }
        let (free, total) = (stats.disk_free_bytes, stats.disk_total_bytes);
        let (free, total) = (Size(free).rounded(), Size(total).rounded());
        let dir = drive.dir().display();
        let cause = stats.space_cause.as_deref().unwrap_or("disk space is low");
        match DiskLevel::of(level) {
            DiskLevel::Ok => tracing::info!(%free, %total, %dir, "disk space is sufficient again"),
            DiskLevel::Pace if before < level => {
                tracing::warn!(%free, %total, %dir, "the disk is nearly full: writes are throttled");
            }
            DiskLevel::Pace => {
                tracing::info!(%free, %total, %dir, "some disk space was freed: writes are accepted, but throttled");
            }
            DiskLevel::Refuse => {
                tracing::warn!(%free, %total, %dir, cause, "the disk is full: {FULL}");
            }
            DiskLevel::Reserve => {
                tracing::warn!(%free, %total, %dir, cause, "the disk is completely full: {FULL}");
            }
        }
    }

    pub(crate) fn disk_level(&self) -> DiskLevel {
        DiskLevel::of(self.gauges.disk_level.load(Ordering::Acquire))
    }
}

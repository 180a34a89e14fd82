//! Items for the other crates of Annulus, mainly backups without a network for the simulation. They may change in any
//! release.
//!
//! Invariant: the check of the blocks, the survey, the verification, the merge and the choice of expired backups are those
//! of production. Only the requests to the nodes are replaced: the caller supplies the files, and receives the values.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_engine::identity::Identity;
use annulus_engine::model::{NamespaceId, Timestamp, WallMicros};
use annulus_node::metadata::namespaces::Schema;
use flate2::write::GzEncoder;
use indicatif::ProgressBar;
use tokio::task::LocalSet;

use super::catalog::Catalog;
use super::history::{StoredNamespace, namespaces_of};
use super::interval::Interval;
pub use super::loss::last_before_loss;
use super::manifest::{BACKUPS, Backup, StoredFile, StoredShard};
use super::merge::Found;
use super::merger::Merger;
use super::plan::{Plan, RestoreOptions, Writes};
use super::ranges::to_usize;
use super::reader::{STRIPES, Sources, groups_of};
use super::session::Session;
use super::share::Share;
use super::sorter::Run;
use super::spool::write_error;
use super::survey::survey;
use super::table_check::{TableCheck, owner_of, table_identity};
use super::target::Target;
use super::users::UserRestore;
use super::verify::{Verified, verify};
use super::{BackupError, Connector, Result, loss, retention, stops};

/// Whether the archive lacks a node that it needs and that may return.
pub fn is_awaiting_nodes(session: &Session) -> bool {
    session.incomplete_since.get().is_some()
}

/// A catalog that reports after each check whether the target is this cluster's, or of another with the same ID.
pub fn reporting_catalog(report: impl Fn(bool) + Send + 'static) -> Catalog {
    let mut catalog = Catalog::default();
    catalog.report_ownership = Some(Box::new(report));
    catalog
}

/// Whether the target was transferred to another cluster after this backup.
pub async fn is_of_former_owner(target: &Target, backup: &Backup) -> bool {
    super::marker::is_of_former_owner(target, backup).await
}

/// [`UserRestore::prepare`] for the users that belong to the keys of a plan.
pub async fn prepare_users(
    connector: &Connector,
    target: &Target,
    plan: &Plan,
    options: &RestoreOptions,
) -> Result<UserRestore> {
    let at = (options.point, plan.time_us);
    UserRestore::prepare_at(connector, target, &plan.backup, at, &options.namespaces).await
}

/// Adds the users of the node's schema to its stop.
pub fn add_users(stopped: &mut stops::StoppedNode, schema: &Schema) {
    stopped.users = Some((schema.epoch(), annulus_node::commands::export_users(schema)));
}

/// Stores the stop of a node that has crashed, and has not checked the target since. `series` are on its drives.
pub async fn record_crash(
    target: &Target,
    cluster: u128,
    node: u32,
    series: &BTreeSet<String>,
) -> Result<()> {
    stops::record_crash(target, &format!("{cluster:032x}"), node, series).await
}

/// Records in the target that a node with these series on its drives has started again.
pub async fn record_restart(
    target: &Target,
    session: &Session,
    node: u32,
    series: &BTreeSet<String>,
) -> Result<()> {
    stops::record_restart(target, session, node, series).await
}

/// A target in a temporary directory.
pub struct OfflineTarget {
    dir: tempfile::TempDir,
    target: Target,
    runtime: tokio::runtime::Runtime,
    backups: Vec<Backup>,
}

/// The snapshot of one shard, as its node would send it.
pub struct Snapshot {
    pub identity: Identity,
    /// The paths in the shard's directory, and the contents.
    pub files: Vec<(String, Vec<u8>)>,
    /// Whether the shard replaces a lost one, and has not caught up.
    pub has_amnesia: bool,
}

/// What the snapshots of a backup cover.
pub enum Extent<'a> {
    Journals(&'a Interval),
    /// In the format of earlier releases.
    Legacy {
        moment: Timestamp,
        schema: &'a Schema,
        missing_nodes: Vec<u32>,
    },
}

/// What a restore would write.
#[derive(Debug, Default)]
pub struct Contents {
    pub values: BTreeMap<(NamespaceId, Vec<u8>), Vec<Found>>,
    /// The complete namespaces that would keep their marker.
    pub damaged: BTreeSet<NamespaceId>,
}

impl OfflineTarget {
    pub fn new() -> Result<OfflineTarget> {
        let dir = tempfile::tempdir().map_err(write_error)?;
        let target = Target::open(&dir.path().join("target").to_string_lossy(), None, true)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        Ok(OfflineTarget {
            dir,
            target,
            runtime: runtime.map_err(write_error)?,
            backups: Vec::new(),
        })
    }

    /// The backups, oldest first.
    #[must_use]
    pub fn backups(&self) -> &[Backup] {
        &self.backups
    }

    /// Adds a backup, which shares no files with the others.
    pub fn store(&mut self, snapshots: Vec<Snapshot>, extent: Extent<'_>) -> Result<&Backup> {
        let sequence = self.backups.len() as u64 + 1;
        let name = format!("2026-01-01T00-{:02}-{:02}Z", sequence / 60, sequence % 60);
        let mut backup = Backup::new(name);
        (backup.sequence, backup.begun_us) = (Some(sequence), Some(sequence));
        match extent {
            Extent::Journals(interval) => backup.set_backup_interval(interval.clone()),
            Extent::Legacy { moment, schema, missing_nodes } => {
                (backup.moment, backup.missing_nodes) = (moment.0, missing_nodes);
                backup.namespaces = namespaces_of(schema).into_values().collect();
            }
        }
        self.run(async {
            for Snapshot { identity, files, has_amnesia } in snapshots {
                backup.cluster = format!("{:032x}", identity.cluster);
                (backup.hash_seed, backup.partition_bits) =
                    (identity.hash_seed, identity.partition_bits);
                let (node, shard, created) = (identity.node.0, identity.shard, identity.created.0);
                let mut stored = StoredShard { node, shard, created, ..StoredShard::default() };
                for (name, bytes) in files {
                    let object = format!("{sequence}-n{node}-s{shard}-{}", name.replace('/', "-"));
                    stored.files.push(self.copy(&identity, name, object, bytes).await?);
                }
                backup.shards.push(stored);
                if has_amnesia {
                    backup.amnesia.insert(node, shard, identity.shard_count as usize);
                }
            }
            survey(&self.target, &backup).await?.record_in(&mut backup);
            let earlier = Catalog::default().read(&self.target).await?.backups;
            backup.losses = loss::find(&self.target, &backup, &Vec::from_iter(&earlier)).await?;
            backup.store(&self.target, BACKUPS).await
        })?;
        self.backups.push(backup);
        Ok(&self.backups[self.backups.len() - 1])
    }

    /// The node and the path of each file of a backup.
    #[must_use]
    pub fn files(&self, index: usize) -> Vec<(u32, PathBuf)> {
        let shards = self.backups[index].shards.iter();
        let files = shards.flat_map(|shard| shard.files.iter().map(|file| (shard.node, file)));
        files.map(|(node, file)| (node, self.path_of(&file.object))).collect()
    }

    pub fn verify(&self, index: usize) -> Result<Verified> {
        self.run(verify(&self.target, &self.backups[index], &ProgressBar::hidden()))
    }

    /// Which backups retention would delete if all were too old.
    pub fn expired(&self) -> Result<Vec<bool>> {
        let listing = self.run(Catalog::default().read(&self.target))?;
        Ok(retention::choose_expired(&Vec::from_iter(&listing.backups), Some(Duration::ZERO)).0)
    }

    /// Merges a backup and the sorted records of its journals, for the values that are live at `now`.
    pub fn restore(
        &self,
        index: usize,
        namespaces: &[StoredNamespace],
        journals: Vec<Run>,
        now: WallMicros,
    ) -> Result<Contents> {
        let backup = self.backups[index].clone();
        let moment =
            if backup.interval.is_some() { Timestamp::MAX } else { Timestamp(backup.moment) };
        let plan = Plan {
            backup,
            writes: Writes::Tails(Vec::new(), moment),
            namespaces: namespaces.iter().map(|it| (it.clone(), it.name.clone())).collect(),
            time_us: now.0,
            missing_nodes: Vec::new(),
            ends_at_gap: false,
        };
        self.run(async {
            let mut sources =
                Sources::open(&self.target, &plan, Share::ALL, self.dir.path()).await?;
            sources.runs = journals;
            let merging = tokio::task::spawn_blocking(move || merge_all(&sources, &plan, now));
            merging.await.map_err(|error| BackupError::Failed(error.to_string()))?
        })
    }

    fn run<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(LocalSet::new().run_until(future))
    }

    fn path_of(&self, object: &str) -> PathBuf {
        self.dir.path().join("target").join(object)
    }

    /// Stores a file without a sync.
    async fn copy(
        &self,
        identity: &Identity,
        name: String,
        mut object: String,
        bytes: Vec<u8>,
    ) -> Result<StoredFile> {
        let table = table_identity(owner_of(identity.cluster, identity.shard), &name, &object);
        let read = async |range: Range<u64>| {
            Ok(bytes[to_usize(range.start)..to_usize(range.end)].to_vec())
        };
        let (size, crc32c) = (bytes.len() as u64, crc32c::crc32c(&bytes));
        let mut check = TableCheck::begin(table.as_ref(), size, read).await?;
        let mut bytes = check.update(&self.target, bytes).await?;
        if table.is_none() {
            let mut packed = GzEncoder::new(Vec::new(), flate2::Compression::fast());
            bytes = packed.write_all(&bytes).and_then(|()| packed.finish()).map_err(write_error)?;
            object += ".gz";
        }
        let path = self.path_of(&object);
        let created = std::fs::create_dir_all(path.parent().unwrap_or(Path::new(".")));
        created.and_then(|()| std::fs::write(path, bytes)).map_err(write_error)?;
        let bad_ranges = check.finish(crc32c).bad_ranges;
        Ok(StoredFile { name, object, size, crc32c, bad_ranges, has_holes: false })
    }
}

fn merge_all(sources: &Sources, plan: &Plan, now: WallMicros) -> Result<Contents> {
    let namespaces = || plan.namespaces.iter().map(|(it, _)| it);
    let mode_of = |it: &StoredNamespace| (NamespaceId(it.id), it.mode());
    let (modes, mut holes) = (BTreeMap::from_iter(namespaces().map(mode_of)), Vec::new());
    let mut contents = Contents::default();
    for group in groups_of(modes.keys().copied()) {
        for segment in (0..STRIPES).flat_map(|stripe| sources.segments(group, stripe)) {
            let mut merger = Merger::new(sources, &segment);
            while merger.next_key()? {
                let key = merger.key();
                let Some(mode) = modes.get(&key.namespace) else { continue };
                let values = merger.live_values(*mode, now)?;
                contents.values.insert((key.namespace, key.key.to_vec()), values);
            }
            holes.append(&mut merger.found_holes);
        }
    }
    let damaged = plan.backup.damaged_among(namespaces(), &sources.flaws(&holes));
    contents.damaged.extend(damaged.iter().map(|it| NamespaceId(it.id)));
    Ok(contents)
}

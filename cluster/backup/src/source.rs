//! The shards of a backup, opened to be read: tables stay in the target, all else is copied to a directory of this host.
//!
//! Invariant: nothing in the target changes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use annulus_engine::buffer::AlignedBuf;
use annulus_engine::disk::{Disk, File, OpenMode, Space, WriteMode};
use annulus_engine::identity::Identity;
use annulus_engine::log::{
    CommitLog, Control, Lsn, OnDamage, Relief, ReplayEnd, ReplayItem, replay_with,
};
use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_engine::model::{HostClocks, Instant, NodeClock, OriginId, Timestamp, WallMicros};
use annulus_engine::options::{Durability, LogOptions, Options};
use annulus_engine::recover::{LOG_DIR, log_identity};
use annulus_engine::runtime::{Class, Runtime};
use annulus_engine::shard::Shard;
use annulus_engine::tables::Owner;
use annulus_engine::tables::manifest::{manifest_name, parse_manifest_name, replay_file};
use annulus_engine::{Error, Result};

use super::manifest::{Backup, StoredFile, StoredShard};
use super::ranges::RangeReader;
use super::target::Target;
use super::{BackupError, verify};

/// Memory for decrypted chunks of tables, of all shards.
const CHUNKS_BYTES: usize = 256 << 20;
/// Memory for the writes that follow a shard's tables; more is written to the directory.
const MEMTABLE_SIZE: usize = 16 << 20;
const ALIGNMENT: usize = 512;

pub(super) type SourceShard = Shard<SourceDisk, HostRuntime>;

/// A backup with the tails that an earlier release has archived after it, up to a moment.
pub(super) struct BackupWithTails<'a> {
    pub(super) backup: &'a Backup,
    pub(super) later: &'a [Backup],
    pub(super) moment: Timestamp,
}

/// Node, shard, and when its directory was created.
pub(super) type ShardId = (u32, u32, u64);

fn id_of(stored: &StoredShard) -> ShardId {
    (stored.node, stored.shard, stored.created)
}

impl BackupWithTails<'_> {
    fn parts(&self) -> impl Iterator<Item = &StoredShard> {
        [self.backup].into_iter().chain(self.later).flat_map(|part| &part.shards)
    }

    /// All shards that any part has.
    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.parts().map(id_of).collect::<BTreeSet<_>>().into_iter()
    }
}

/// Opens a shard as it was at the moment. `dir` is for temporary files.
pub(super) async fn open(
    target: &Target,
    dir: &Path,
    whole: &BackupWithTails<'_>,
    id: &ShardId,
) -> super::Result<SourceShard> {
    let (backup, (node, shard, created)) = (whole.backup, *id);
    let place = format!("node {node} shard {shard}");
    let damaged =
        |error: &dyn std::fmt::Display| BackupError::Negative(format!("{place}: {error}"));
    let io =
        |error: &io::Error| BackupError::Failed(format!("{place}: {}: {error}", dir.display()));
    let failed = |error: &Error| match error {
        Error::Corrupt { .. } | Error::Mismatch { .. } => damaged(error),
        _ => BackupError::Failed(format!("{place}: {error}")),
    };
    let dir = dir.join(format!("n{node}-s{shard}-{created:x}"));
    let parts: Vec<&StoredShard> = whole.parts().filter(|part| id_of(part) == *id).collect();
    let tables = parts.iter().flat_map(|part| &part.files).filter(|file| !is_short(file));
    let tables =
        tables.map(|file| (dir.join(&file.name), (file.object.clone(), file.size))).collect();
    let reader = RangeReader::new(target.clone(), CHUNKS_BYTES / whole.shards().count().max(1));
    let disk = SourceDisk(Rc::new(Files { reader, tables }));
    let cluster = u128::from_str_radix(&backup.cluster, 16).map_err(|error| damaged(&error))?;
    let identity = Identity {
        cluster,
        node: OriginId(node),
        shard,
        shard_count: shard + 1,
        hash_seed: backup.hash_seed,
        partition_bits: backup.partition_bits,
        created: WallMicros(created),
    };
    // It is made in an empty directory only.
    Identity::create(&disk, &dir, &identity).await.map_err(|error| failed(&error))?;
    std::fs::create_dir_all(dir.join("table")).map_err(|error| io(&error))?;
    let mut logs = Vec::new();
    for (number, part) in parts.iter().enumerate() {
        // The first part becomes the shard, and gets the writes of the others.
        let own = if number == 0 { dir.clone() } else { dir.join(format!("later-{number}")) };
        std::fs::create_dir_all(own.join(LOG_DIR)).map_err(|error| io(&error))?;
        for file in part.files.iter().filter(|file| is_short(file) && !file.is_journal()) {
            let bytes = verify::load(target, file).await?;
            std::fs::write(own.join(&file.name), bytes).map_err(|error| io(&error))?;
        }
        logs.push(own);
    }
    if logs.len() > 1 {
        join_logs(&disk, &identity, &logs).await.map_err(|error| failed(&error))?;
    }
    let options = Options {
        log: LogOptions { segment_size: 64 << 10, ..LogOptions::default() },
        memtable_size: MEMTABLE_SIZE,
        cache_size: 0,
        partition_bits: backup.partition_bits,
        // Nothing is purged.
        replicated: true,
        ..Options::default()
    };
    let opened = Shard::open_at(disk, HostRuntime, &dir, &identity, options, whole.moment).await;
    opened.map_err(|error| failed(&error))
}

/// Whether the file is a log or a manifest, not a table.
fn is_short(file: &StoredFile) -> bool {
    file.object.ends_with(".gz")
}

/// Replaces the log of the first directory by one with the records of all, which may overlap.
async fn join_logs(disk: &SourceDisk, identity: &Identity, dirs: &[PathBuf]) -> Result<()> {
    let (own, joined) = (&dirs[0], dirs[0].join("joined"));
    let log_identity = log_identity(identity);
    let mut layouts = Vec::new();
    for dir in dirs {
        let names = disk.list(dir).await?;
        let id = names.iter().filter_map(|name| parse_manifest_name(name)).max();
        let id = id.ok_or_else(|| Error::corrupt(dir, 0, "the manifest is missing"))?;
        let path = dir.join(manifest_name(id));
        let file = disk.open(&path, OpenMode::Read).await?;
        layouts.push(replay_file(&file, &path, Owner::of(identity), id).await?.layout);
    }
    let options = LogOptions {
        segment_size: 16 << 20,
        durability: Durability::Periodic { window_ms: 1000 },
        pending_size_max: 64 << 20,
        ..LogOptions::default()
    };
    let end = ReplayEnd::fresh(log_identity, layouts[0].released.next());
    let sink = Box::new(|_: Lsn, _: &ReplayItem<'_>| {});
    let log =
        CommitLog::start(disk.clone(), HostRuntime, joined.clone(), options, end, sink).await?;
    let mut splits = layouts[0].splits;
    for (dir, layout) in dirs.iter().zip(&layouts) {
        let (mut failed, mut splits_here) = (None, layout.splits);
        let mut visit = |_: Lsn, item: ReplayItem<'_>| {
            let appended = match item {
                ReplayItem::Record(record) => log.append(&record).map(drop),
                ReplayItem::Control(Control::Ceiling { .. } | Control::Close) => Ok(()),
                // The records may have moved to a node that had no tail yet.
                ReplayItem::Control(Control::DropPartition { .. }) if dir != own => Ok(()),
                ReplayItem::Control(Control::Split) => {
                    splits_here += 1;
                    // Where tails overlap both have it.
                    if splits_here <= splits {
                        return;
                    }
                    splits = splits_here;
                    log.append_control(Control::Split).map(drop)
                }
                ReplayItem::Control(control) => log.append_control(control).map(drop),
            };
            failed = failed.take().or(appended.err());
        };
        let mut relief = || {
            let (is_behind, log) = (log.pending_bytes() > 8 << 20, log.clone());
            let wait = async move { log.wait_durable(log.appended()).await };
            is_behind.then(|| Box::pin(wait) as Relief)
        };
        let (from, refuse) = (layout.released.next(), OnDamage::Refuse);
        replay_with(disk, &dir.join(LOG_DIR), log_identity, from, refuse, &mut visit, &mut relief)
            .await?;
        if let Some(error) = failed {
            return Err(error);
        }
    }
    log.close().await?;
    let log_dir = own.join(LOG_DIR);
    call("remove", &log_dir, std::fs::remove_dir_all(&log_dir))?;
    call("rename", &joined, std::fs::rename(&joined, &log_dir))
}

pub(super) struct Files {
    reader: RangeReader,
    /// Object and size of each table.
    tables: BTreeMap<PathBuf, (String, u64)>,
}

/// See the module.
#[derive(Clone)]
pub(super) struct SourceDisk(Rc<Files>);

/// A file of this host, or a table in the target.
#[derive(Clone)]
pub(super) enum SourceFile {
    Own(Rc<std::fs::File>, PathBuf),
    Table(Rc<Files>, String, u64),
}

/// Runs a system call on a file or name.
fn call<T>(what: &str, path: &Path, done: io::Result<T>) -> Result<T> {
    done.map_err(|error| Error::io(what, path, error))
}

impl Disk for SourceDisk {
    type File = SourceFile;
    type Lock = ();

    async fn open(&self, path: &Path, mode: OpenMode) -> Result<SourceFile> {
        if let Some((object, size)) = self.0.tables.get(path) {
            return Ok(SourceFile::Table(Rc::clone(&self.0), object.clone(), *size));
        }
        let mut options = std::fs::File::options();
        options.read(true).write(mode != OpenMode::Read).create_new(mode == OpenMode::Create);
        let file = call("open", path, options.open(path))?;
        Ok(SourceFile::Own(Rc::new(file), path.to_owned()))
    }

    async fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        // A damaged table is put aside; it is not in the new place either.
        if self.0.tables.contains_key(from) {
            return Ok(());
        }
        call("rename", from, std::fs::rename(from, to))
    }

    async fn link(&self, from: &Path, to: &Path) -> Result<()> {
        call("link", from, std::fs::hard_link(from, to))
    }

    async fn remove(&self, path: &Path) -> Result<()> {
        if self.0.tables.contains_key(path) {
            return Ok(());
        }
        call("remove", path, std::fs::remove_file(path))
    }

    async fn create_dir(&self, path: &Path) -> Result<()> {
        call("create", path, std::fs::create_dir_all(path))
    }

    async fn list(&self, dir: &Path) -> Result<Vec<String>> {
        let text = |path: &Path| Some(path.file_name()?.to_str()?.to_owned());
        let in_target = self.0.tables.keys().filter(|path| path.parent() == Some(dir));
        let mut names: Vec<String> = in_target.filter_map(|path| text(path)).collect();
        for entry in call("list", dir, std::fs::read_dir(dir))? {
            let path = call("list", dir, entry)?.path();
            names.extend(path.is_file().then(|| text(&path)).flatten());
        }
        names.sort_unstable();
        Ok(names)
    }

    async fn sync_dir(&self, _: &Path) -> Result<()> {
        Ok(())
    }

    /// Enough: what is written here is short, and an error if it does not fit.
    async fn space(&self, _: &Path) -> Result<Space> {
        Ok(Space { free: 1 << 50, total: 1 << 50 })
    }

    async fn lock(&self, _: &Path) -> Result<()> {
        Ok(())
    }
}

impl File for SourceFile {
    fn alignment(&self) -> usize {
        ALIGNMENT
    }

    fn read_at(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = Result<AlignedBuf>> + 'static {
        let file = self.clone();
        async move {
            match file {
                SourceFile::Own(file, path) => {
                    let there =
                        call("length of", &path, file.metadata())?.len().saturating_sub(offset);
                    let len = usize::try_from(there).unwrap_or(usize::MAX).min(len);
                    let mut buf = AlignedBuf::zeroed(len);
                    call("read", &path, file.read_exact_at(&mut buf, offset))?;
                    Ok(buf)
                }
                SourceFile::Table(files, object, size) => {
                    let range = offset..offset.saturating_add(len as u64);
                    let read = files.reader.read(&object, size, range).await;
                    let bytes = read.map_err(|error| match error {
                        BackupError::Negative(what) => Error::corrupt(&object, offset, what),
                        error => Error::io("read", &object, io::Error::other(error.to_string())),
                    })?;
                    let mut buf = AlignedBuf::with_capacity(len);
                    buf.extend_from_slice(&bytes);
                    Ok(buf)
                }
            }
        }
    }

    fn write_at(
        &self,
        offset: u64,
        buf: AlignedBuf,
        _: WriteMode,
    ) -> impl Future<Output = (AlignedBuf, Result<()>)> + 'static {
        let written = match self {
            SourceFile::Own(file, path) => call("write", path, file.write_all_at(&buf, offset)),
            SourceFile::Table(_, object, _) => refused(object),
        };
        std::future::ready((buf, written))
    }

    fn sync(&self) -> impl Future<Output = Result<()>> + 'static {
        std::future::ready(Ok(()))
    }

    fn len(&self) -> impl Future<Output = Result<u64>> + 'static {
        std::future::ready(match self {
            SourceFile::Own(file, path) => {
                call("length of", path, file.metadata()).map(|it| it.len())
            }
            SourceFile::Table(_, _, size) => Ok(*size),
        })
    }

    fn set_len(&self, len: u64) -> impl Future<Output = Result<()>> + 'static {
        std::future::ready(match self {
            SourceFile::Own(file, path) => call("resize", path, file.set_len(len)),
            SourceFile::Table(_, object, _) => refused(object),
        })
    }

    fn allocate(&self, len: u64) -> impl Future<Output = Result<()>> + 'static {
        self.set_len(len)
    }

    /// Parts that are no longer needed stay.
    fn punch(&self, _: u64, _: u64) -> impl Future<Output = Result<()>> + 'static {
        std::future::ready(Ok(()))
    }
}

fn refused<T>(object: &str) -> Result<T> {
    let source = io::Error::new(io::ErrorKind::ReadOnlyFilesystem, "backups are read-only");
    Err(Error::io("write", object, source))
}

/// The clocks of this host, and tasks of the thread that restores.
#[derive(Clone, Copy, Debug)]
pub(super) struct HostRuntime;

#[expect(clippy::disallowed_methods, reason = "this is the driver of a tool")]
impl Runtime for HostRuntime {
    fn now(&self) -> Instant {
        Instant(self.host_clocks().steady_us * 1000)
    }

    fn wall(&self) -> WallMicros {
        self.host_clocks().wall
    }

    fn host_clocks(&self) -> HostClocks {
        let micros = |since: Duration| u64::try_from(since.as_micros()).unwrap_or(u64::MAX);
        let unix = std::time::SystemTime::now().duration_since(std::time::SystemTime::UNIX_EPOCH);
        let wall = WallMicros(micros(unix.unwrap_or_default()).saturating_sub(EPOCH_UNIX_MICROS));
        HostClocks { steady_us: micros(STARTED.elapsed()), wall }
    }

    fn node_clock(&self) -> Option<&NodeClock> {
        None
    }

    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()> + 'static {
        tokio::time::sleep(Duration::from_nanos(deadline.0.saturating_sub(self.now().0)))
    }

    fn yield_now(&self) -> impl Future<Output = ()> + 'static {
        tokio::task::yield_now()
    }

    fn spawn(&self, _: Class, task: impl Future<Output = ()> + 'static) {
        drop(tokio::task::spawn_local(task));
    }

    fn seed(&self) -> u64 {
        1
    }
}

#[expect(clippy::disallowed_methods, reason = "this is the driver of a tool")]
static STARTED: std::sync::LazyLock<std::time::Instant> =
    std::sync::LazyLock::new(std::time::Instant::now);

//! What a backup consists of: one JSON document, written when everything else is there.
//!
//! Invariant: its name ends with its checksum, so a document that was cut off or altered is not read.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_engine::model::{Timestamp, WallMicros};
use annulus_node::commands::{JOURNAL_DIR, UserSet, is_file_of_backup};
use flate2::read::GzDecoder;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::bad_ranges::BadRanges;
use super::cluster::micros;
pub use super::compat::paths::find;
use super::coverage::MissingShards;
use super::history::StoredNamespace;
use super::interval::Interval;
use super::nodes::name_nodes;
use super::target::{Target, as_damage};
use super::{BackupError, Result};

/// The newest version of the document, for incomplete backups and missing shards. Older ones are read, newer ones refused.
const VERSION: u32 = 3;
/// Version of all other documents with an interval.
const VERSION_WITH_JOURNALS: u32 = 2;
/// Version of documents without an interval, which earlier releases read.
const VERSION_WITHOUT_JOURNALS: u32 = 1;
/// Directory of the documents of backups.
pub(crate) const BACKUPS: &str = "backups";
/// The same for the writes between them.
pub(super) const ARCHIVE: &str = "archive";
/// The list of the tables that an unfinished backup has copied.
pub(super) const PARTIAL: &str = "PARTIAL";

/// The document of a backup, or of one step of the archive. It lists the files of all shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    version: u32,
    /// When it was begun, as a name: `2026-12-22T12-00-00Z`.
    pub name: String,
    /// Orders documents. Without an interval, records with a greater timestamp are not part of it.
    pub moment: u64,
    /// Greater than that of every backup that was in the target before. Absent in the archive and in earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) sequence: Option<u64>,
    /// When it was begun by the cluster's clock, in microseconds since 2024. Absent where `sequence` is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) begun_us: Option<u64>,
    /// Id of the cluster, in hex: a part of all checksums in the files.
    pub cluster: String,
    /// When its cluster took the target over from another with the same ID, in microseconds since 2024. Earlier releases
    /// ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) transferred_us: Option<u64>,
    /// It was made of a copy that was opened with `serve --standalone`, which keeps the ID of its cluster.
    #[serde(default, rename = "standalone", skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_standalone: bool,
    /// Seed of the key hash.
    pub hash_seed: u64,
    /// Partition bits of the ring when it was created.
    pub partition_bits: u32,
    /// Nodes that could not be reached, or lack the shards of a drive. See [`Backup::incomplete_namespaces`].
    pub missing_nodes: Vec<u32>,
    pub namespaces: Vec<StoredNamespace>,
    /// A backup lists its missing shards too, without files, because their creation times identify their node.
    pub shards: Vec<StoredShard>,
    /// Only if they were requested, which requires encryption: see [`super::users`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users: Option<UserSet>,
    /// The schema epoch of `users`. Earlier releases ignore it, and the users of a stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) users_epoch: Option<u64>,
    /// Only in the archive, whose documents have the writes of some seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) link: Option<Link>,
    /// What its journals cover. Absent in the documents of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) interval: Option<Interval>,
    /// Only if the shards could not be stopped at the same time: their cuts lie within this many milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread_ms: Option<u64>,
    /// Earlier releases ignore them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) losses: Vec<Loss>,
    /// The shards that replaced a lost drive, and had not caught up.
    #[serde(default, skip_serializing_if = "MissingShards::is_empty")]
    pub(super) amnesia: MissingShards,
    /// The nodes whose files had damaged or lost records when they were copied.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub damaged_nodes: BTreeSet<u32>,
    /// The complete namespaces that are not exact (`exactness.rs`). Earlier releases ignore them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged_namespaces: Vec<String>,
    /// For each namespace with a recorded loss, the schema epoch of its latest one. Earlier releases ignore them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) loss_epochs: BTreeMap<String, u64>,
}

/// Keys that an earlier backup contains, and the cluster has lost (`loss.rs`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Loss {
    /// The name of the last backup with those keys.
    pub(super) backup: String,
    pub(super) namespaces: Vec<String>,
}

impl Loss {
    pub(super) fn describe(&self) -> String {
        format!(
            "keys of `{}` may be lost, because all their drives were replaced after the backup {}",
            self.namespaces.join("`, `"),
            self.backup
        )
    }
}

/// A link in the chain of the archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Link {
    /// It has all writes with greater timestamps, up to the moment of the document.
    pub(super) since: u64,
    /// The chain has no gap after this timestamp.
    pub(super) unbroken_since: u64,
    /// The archive has no gap for backups that ended during the journal of this number, or later.
    #[serde(default)]
    pub(super) unbroken_from: u64,
    /// Name of the snapshots or journals that were begun at the moment of this document.
    pub(super) next: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredShard {
    pub(crate) node: u32,
    pub(crate) shard: u32,
    /// As in [`annulus_node::commands::BackupShard`].
    pub(crate) created: u64,
    /// When its journal began, in microseconds since 2024.
    #[serde(default)]
    pub(crate) began_us: u64,
    pub(crate) files: Vec<StoredFile>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredFile {
    /// Its path in the shard's directory.
    pub(crate) name: String,
    /// Its object in the target. Objects whose names end in `.gz` are compressed.
    pub(crate) object: String,
    pub(crate) size: u64,
    /// Of the file, not of the object.
    pub(crate) crc32c: u32,
    /// Only of a table whose blocks were checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) bad_ranges: Option<BadRanges>,
    /// Whether the shard needed some of those blocks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_holes: bool,
}

/// The cluster that stores a document. Its fields are those of [`Backup`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Author {
    pub(super) cluster: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) transferred_us: Option<u64>,
}

impl Author {
    /// A document without files.
    pub(super) fn new_document(self, name: String, moment: u64) -> Backup {
        let Author { cluster, transferred_us } = self;
        Backup { moment, cluster, transferred_us, ..Backup::new(name) }
    }
}

impl Backup {
    /// When each node created its oldest shard. Shards that were rebuilt on a new drive are younger.
    pub(super) fn created_us(&self) -> BTreeMap<u32, u64> {
        let mut nodes = BTreeMap::new();
        for shard in &self.shards {
            let oldest = nodes.entry(shard.node).or_insert(shard.created);
            *oldest = shard.created.min(*oldest);
        }
        nodes
    }

    /// Of an empty list of files.
    pub(super) fn new(name: String) -> Backup {
        Backup {
            version: VERSION_WITHOUT_JOURNALS,
            name,
            moment: 0,
            sequence: None,
            begun_us: None,
            cluster: String::new(),
            transferred_us: None,
            is_standalone: false,
            hash_seed: 0,
            partition_bits: 0,
            missing_nodes: Vec::new(),
            namespaces: Vec::new(),
            shards: Vec::new(),
            users: None,
            users_epoch: None,
            link: None,
            interval: None,
            spread_ms: None,
            losses: Vec::new(),
            amnesia: MissingShards::default(),
            damaged_nodes: BTreeSet::new(),
            damaged_namespaces: Vec::new(),
            loss_epochs: BTreeMap::new(),
        }
    }

    /// When a backup was begun, in microseconds since 2024.
    pub(super) fn begun_us(&self) -> u64 {
        // In earlier releases the moment is that of the last write, and the name follows the clock of the command's
        // host. The later of the two never lets a backup expire early.
        self.begun_us.unwrap_or_else(|| {
            let named = parse_name(&self.name).and_then(|it| it.duration_since(UNIX_EPOCH).ok());
            self.wall().0.max(named.map_or(0, micros).saturating_sub(EPOCH_UNIX_MICROS))
        })
    }

    pub(super) fn author(&self) -> Author {
        Author { cluster: self.cluster.clone(), transferred_us: self.transferred_us }
    }

    /// Whether the author is this backup's cluster, and not one that got the target later.
    pub(super) fn owns(&self, author: &Author) -> bool {
        author.cluster == self.cluster
            && author.transferred_us <= self.transferred_us.max(Some(self.begun_us()))
    }

    pub(super) fn owns_document(&self, document: &Backup) -> bool {
        self.owns(&document.author())
    }

    pub(super) fn set_interval(&mut self, interval: Interval) {
        (self.namespaces, self.missing_nodes) = (interval.namespaces(), interval.missing_nodes());
        // Earlier releases would take every node for whole.
        self.version =
            if interval.missing_shards.is_empty() { VERSION_WITH_JOURNALS } else { VERSION };
        self.interval = Some(interval);
    }

    /// The same for a full backup. Earlier releases assume that it is complete, so they must refuse it otherwise.
    pub(super) fn set_backup_interval(&mut self, interval: Interval) {
        self.set_interval(interval);
        if !self.incomplete_namespaces().is_empty() {
            self.version = VERSION;
        }
    }

    /// The names of the namespaces that may lack acknowledged writes.
    #[must_use]
    pub fn incomplete_namespaces(&self) -> Vec<String> {
        let Some(interval) = &self.interval else { return Vec::new() };
        let incomplete = self.namespaces.iter().filter(|it| !interval.is_complete_for(it));
        incomplete.map(|it| it.name.clone()).collect()
    }

    /// What the backup lacks and why; `None` if it is complete.
    #[must_use]
    pub fn incompleteness(&self) -> Option<String> {
        let names = self.incomplete_namespaces();
        (!names.is_empty()).then(|| {
            format!(
                "the backup {} is incomplete for `{}`: it lacks data from {}, which may have had the only copy of \
                 some writes. It is complete for all other namespaces",
                self.name,
                names.join("`, `"),
                name_nodes(&self.missing_nodes)
            )
        })
    }

    /// The error of the command or the schedule that has made this backup; `None` if it is complete.
    #[must_use]
    pub fn incomplete_error(&self) -> Option<BackupError> {
        let advice = "For a complete backup, start or replace the missing nodes, or repair their full or failed disks";
        self.incompleteness().map(|what| BackupError::Failed(format!("{what}. {advice}")))
    }

    /// The ID of its cluster.
    pub(super) fn cluster_id(&self) -> Result<u128> {
        u128::from_str_radix(&self.cluster, 16).map_err(|error| {
            BackupError::Negative(format!(
                "invalid cluster ID in the backup {}: {error}",
                self.name
            ))
        })
    }

    /// Describes [`Backup::damaged_namespaces`]; `None` if there are none.
    #[must_use]
    pub fn damage_error(&self) -> Option<BackupError> {
        (!self.damaged_namespaces.is_empty()).then(|| {
            BackupError::Failed(format!(
                "the backup {} may lack writes to `{}`, because the nodes that had them have damaged data or lost a \
                 drive. Retention keeps the last intact backup and the later archive until you delete the intact backup. \
                 If `annulus status` reports a loss, new backups are not exact until you accept it",
                self.name,
                self.damaged_namespaces.join("`, `")
            ))
        })
    }

    /// The wall time up to which it has all writes.
    pub fn wall(&self) -> WallMicros {
        let ended_us = self.interval.as_ref().and_then(|it| it.times).map(|times| times.ended_us);
        ended_us.map_or(Timestamp(self.moment).wall(), WallMicros)
    }

    /// The same in milliseconds of Unix time.
    pub fn unix_ms(&self) -> u64 {
        unix_ms(self.wall().0)
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &StoredFile> {
        self.shards.iter().flat_map(|shard| &shard.files)
    }

    pub(super) fn has_files(&self) -> bool {
        self.files().next().is_some()
    }

    /// Size of all files.
    pub fn bytes(&self) -> u64 {
        self.files().map(|file| file.size).sum()
    }

    /// Makes the backup appear in the list.
    pub(super) async fn store(&self, target: &Target, dir: &str) -> Result<()> {
        let bytes = serde_json::to_vec(self).expect("text and numbers");
        let path = format!("{dir}/{}.{:08x}.json", self.name, crc32c::crc32c(&bytes));
        target.put(&path, bytes).await
    }
}

impl StoredFile {
    /// Tables are stored as they are. Logs, manifests and journals are compressed.
    pub(super) fn is_table(&self) -> bool {
        !self.object.ends_with(".gz")
    }

    pub(super) fn is_journal(&self) -> bool {
        self.name.starts_with(JOURNAL_DIR)
    }
}

/// Microseconds since 2024 as milliseconds of Unix time.
pub fn unix_ms(time_us: u64) -> u64 {
    time_us.saturating_add(EPOCH_UNIX_MICROS) / 1000
}

/// Microseconds since 2024 as `--at` accepts them, rounded down to milliseconds.
pub fn format_time(time_us: u64) -> String {
    // RFC 3339 ends with the year 9999.
    let unix = Duration::from_millis(unix_ms(time_us).min(253_402_300_799_999));
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + unix).to_string()
}

/// A backup in the list of a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub name: String,
    pub(super) path: String,
    checksum: u32,
}

impl Entry {
    /// The moment of a document of the archive, which is its name.
    pub(super) fn moment(&self) -> Option<u64> {
        u64::from_str_radix(&self.name, 16).ok().filter(|_| self.name.len() == 16)
    }

    /// When it was begun, as its name says.
    pub(crate) fn started_at(&self) -> Option<SystemTime> {
        parse_name(&self.name)
    }
}

fn parse_name(name: &str) -> Option<SystemTime> {
    let (date, time) = name.split_once('T')?;
    humantime::parse_rfc3339(&format!("{date}T{}", time.replace('-', ":"))).ok()
}

fn entry_of(dir: &str, path: &str) -> Option<Entry> {
    let file = path.strip_prefix(dir)?.strip_prefix('/')?.strip_suffix(".json")?;
    let (name, checksum) = file.rsplit_once('.')?;
    let checksum = u32::from_str_radix(checksum, 16).ok().filter(|_| checksum.len() == 8)?;
    Some(Entry { name: name.to_owned(), path: path.to_owned(), checksum })
}

/// The documents in a directory of a target, oldest first.
pub(crate) async fn list(target: &Target, dir: &str) -> Result<Vec<Entry>> {
    Ok(target.list(dir).await?.iter().filter_map(|found| entry_of(dir, &found.path)).collect())
}

/// The same, only those whose names follow this one.
pub(super) async fn list_after(target: &Target, dir: &str, name: &str) -> Result<Vec<Entry>> {
    let found = target.list_after(dir, name).await?;
    Ok(found.iter().filter_map(|found| entry_of(dir, &found.path)).collect())
}

/// The documents of the archive, oldest first.
pub(super) async fn list_archive(target: &Target) -> Result<Vec<Entry>> {
    let mut entries = list(target, ARCHIVE).await?;
    entries.retain(|entry| entry.moment().is_some());
    Ok(entries)
}

/// Reads a backup's document.
pub fn load<'a>(target: &'a Target, entry: &'a Entry) -> BoxFuture<'a, Result<Backup>> {
    Box::pin(async move {
        load_supported(target, entry).await?.ok_or_else(|| {
        BackupError::Negative(format!(
            "the backup {} was created by a newer release of Annulus; restore it with that release",
            entry.name
        ))
    })
    })
}

/// As [`load`], but returns `None` if the document has the format of a newer release.
pub(super) async fn load_supported(target: &Target, entry: &Entry) -> Result<Option<Backup>> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u32,
    }
    let name = &entry.name;
    let (path, is_backup) = (&entry.path, entry.path.starts_with(BACKUPS));
    let kind = if is_backup { "backup" } else { "archive's document" };
    let damaged = |what: &str| BackupError::Negative(format!("the {kind} {name} {what}"));
    let bytes = target
        .get(&entry.path)
        .await?
        .ok_or_else(|| damaged("was deleted while it was being read"))?;
    if crc32c::crc32c(&bytes) != entry.checksum {
        let advice = match is_backup {
            true => ". Recover that file, or discard the backup with `annulus backup delete`",
            false => "",
        };
        let what = format!("is damaged: {path} does not match the checksum in its name{advice}");
        return Err(damaged(&what));
    }
    let unreadable =
        |error: serde_json::Error| damaged(&format!("cannot be read: {path}: {error}"));
    let found: Versioned = serde_json::from_slice(&bytes).map_err(unreadable)?;
    if found.version > VERSION {
        return Ok(None);
    }
    let backup: Backup = serde_json::from_slice(&bytes).map_err(unreadable)?;
    // They become names of files on this host.
    let foreign = backup.files().find(|file| !is_file_of_backup(&file.name)).cloned();
    match foreign {
        None => Ok(Some(backup)),
        Some(file) => {
            Err(damaged(&format!("refers to the invalid file name `{}`", file.name.escape_debug())))
        }
    }
}

/// The entry of the backup of this name, which may be damaged.
pub async fn find_entry(target: &Target, name: &str) -> Result<Entry> {
    let entries = list(target, BACKUPS).await?;
    let missing = || {
        let names: BTreeSet<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
        let names = names.into_iter().collect::<Vec<_>>().join(", ");
        BackupError::Negative(format!("backup {name} not found; the target contains: {names}"))
    };
    entries.iter().find(|entry| entry.name == name).cloned().ok_or_else(missing)
}

/// `None` if the document cannot be read or was deleted meanwhile.
pub(super) async fn load_intact(target: &Target, entry: &Entry) -> Result<Option<Backup>> {
    match load(target, entry).await {
        Err(BackupError::Negative(_)) => Ok(None),
        loaded => loaded.map(Some),
    }
}

/// Whether this is a backup's document whose bytes were altered, rather than one of a newer release or another program.
pub(super) async fn is_damaged(target: &Target, entry: &Entry) -> Result<bool> {
    let is_altered = match target.get(&entry.path).await {
        Err(BackupError::Negative(_)) => true,
        bytes => bytes?.is_some_and(|bytes| crc32c::crc32c(&bytes) != entry.checksum),
    };
    Ok(is_altered && entry.started_at().is_some())
}

/// Reads a log, manifest or journal of a backup, as it was on its node.
pub(super) async fn load_file(target: &Target, file: &StoredFile) -> Result<Vec<u8>> {
    let damaged = |what: &str| BackupError::Negative(format!("{}: {what}", file.object));
    let packed = target
        .get(&file.object)
        .await
        .map_err(as_damage)?
        .ok_or_else(|| damaged("it is missing"))?;
    let (size, crc32c) = (file.size, file.crc32c);
    let unpack = move |_: &str| {
        let mut bytes = Vec::new();
        // One more byte shows that the file is too long.
        let read = GzDecoder::new(&packed[..]).take(size + 1).read_to_end(&mut bytes);
        let is_intact = |_| bytes.len() as u64 == size && crc32c::crc32c(&bytes) == crc32c;
        Ok(read.map(is_intact).map(|is_intact| is_intact.then_some(bytes)))
    };
    let unpacked = target.blocking(&file.object, unpack).await?;
    unpacked
        .map_err(|error| damaged(&format!("it is damaged ({error})")))?
        .ok_or_else(|| damaged("it is damaged"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
    }

    fn backup(name: &str, file: &str) -> Backup {
        let (name_of_file, object) = (file.to_owned(), "tables/x.sst".to_owned());
        let files =
            vec![StoredFile { name: name_of_file, object, size: 1, ..StoredFile::default() }];
        let shards = vec![StoredShard { node: 1, files, ..StoredShard::default() }];
        Backup { shards, ..Backup::new(name.to_owned()) }
    }

    #[test]
    fn manifest_with_foreign_paths_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), None, false).unwrap();
        for (name, is_good) in
            [("table/0000000001.sst", true), ("/tmp/x.log", false), ("log/../x", false)]
        {
            run(backup("a", name).store(&target, BACKUPS)).unwrap();
            let found = run(find(&target, Some("a")));
            assert_eq!(found.is_ok(), is_good, "{name}: {found:?}");
            let entry = run(list(&target, BACKUPS)).unwrap().remove(0);
            run(target.delete(&entry.path)).unwrap();
        }
    }
}

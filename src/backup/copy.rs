//! Copies files from nodes to the target.
//!
//! Invariant: a file that the target has is not copied again. What has been copied is noted now and then, for the next attempt
//! if this one is interrupted.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::{Duration, Instant};

use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;

use super::manifest::{Backup, StoredFile, StoredShard};
use super::nodes::Node;
use super::target::Target;
use super::{Result, Trouble, trouble};
use crate::commands::{BackupEnded, BackupFile, BackupRead, Command};

/// How long a node may be away while its files are read.
const PATIENCE: Duration = Duration::from_secs(120);
/// Bytes of one read. A node answers nobody else while it sends them.
const READ_SIZE: u32 = 256 << 10;
/// Bytes a second that are read from each node, if nothing else is said. Its clients have the rest.
const RATE: u64 = 32 << 20;
/// Files that are copied at once.
const FILES_MAX: usize = 6;
/// How often the list of what has been copied is stored.
const NOTE_INTERVAL: Duration = Duration::from_secs(20);
/// That list.
pub(super) const PARTIAL: &str = "PARTIAL";

#[expect(clippy::disallowed_methods, reason = "a tool's pace follows the real clock")]
fn tick() -> Instant {
    Instant::now()
}

/// A file to copy.
struct Job<'a> {
    node: &'a Node,
    shard: u32,
    /// Place of the shard in the backup.
    place: usize,
    file: BackupFile,
    object: String,
}

/// What all copies share.
pub(super) struct Copying<'a> {
    target: &'a Target,
    /// Name of the snapshots.
    name: &'a str,
    /// Directory in the target for files that belong to one backup only.
    dir: &'static str,
    bar: &'a ProgressBar,
    /// Bytes a second; 0 until the nodes are known.
    rate: Cell<u64>,
    began: Instant,
    /// Read from nodes, and sent to the target.
    bytes: Cell<u64>,
    sent: Cell<u64>,
    done: RefCell<Vec<StoredFile>>,
    noted: Cell<Instant>,
}

/// Copies the files that the target lacks, and adds all to the backup. Returns the bytes sent to the target.
pub(super) async fn copy(
    copying: &Copying<'_>,
    known: &BTreeMap<String, StoredFile>,
    nodes: &[Node],
    backup: &mut Backup,
    ended: Vec<BackupEnded>,
) -> Result<u64> {
    let mut jobs = Vec::new();
    for (node, ended) in nodes.iter().zip(ended) {
        (backup.hash_seed, backup.partition_bits) = (ended.hash_seed, ended.partition_bits);
        backup.cluster.clone_from(&ended.cluster);
        for shard in ended.shards {
            let place = backup.shards.len();
            let (id, number, created) = (node.id, shard.shard, shard.created);
            let mut files = Vec::new();
            for file in shard.files {
                let object = match file.name.strip_prefix("table/") {
                    Some(table) => {
                        let cluster = &ended.cluster[..ended.cluster.len().min(8)];
                        let mark = file.mark.map_or(String::new(), |mark| format!("{mark:08x}-"));
                        format!("tables/{cluster}/n{id}-s{number}-{created:x}/{mark}{table}")
                    }
                    None => {
                        format!("{}/{}/n{id}-s{number}/{}.gz", copying.dir, backup.name, file.name)
                    }
                };
                match known.get(&object) {
                    Some(known) => files.push(StoredFile { name: file.name, ..known.clone() }),
                    None => jobs.push(Job { node, shard: number, place, file, object }),
                }
            }
            backup.shards.push(StoredShard { node: id, shard: number, created, files });
        }
    }
    if copying.dir == "logs" {
        let objects = jobs.iter().map(|job| job.object.clone()).collect();
        super::retention::announce(copying.target, &backup.cluster, objects).await?;
    }
    if copying.rate.get() == 0 {
        copying.rate.set(RATE * nodes.len() as u64);
    }
    copying.bar.set_length(jobs.iter().map(|job| job.file.size).sum());
    // All nodes are read at once.
    jobs.sort_by(|a, b| (&a.file.name, a.node.id).cmp(&(&b.file.name, b.node.id)));
    let copied =
        stream::iter(jobs).map(async |job| Ok::<_, Trouble>((job.place, copying.copy(job).await?)));
    let mut copied = std::pin::pin!(copied.buffer_unordered(FILES_MAX));
    while let Some((place, file)) = copied.try_next().await? {
        backup.shards[place].files.push(file);
        copying.note().await?;
    }
    Ok(copying.sent.get())
}

/// Stores the list of what has been copied for a backup that is not complete.
pub(super) async fn note(target: &Target, files: &[StoredFile]) -> Result<()> {
    target.put(PARTIAL, serde_json::to_vec(files).expect("text and numbers")).await
}

impl<'a> Copying<'a> {
    pub(super) fn new(
        target: &'a Target,
        name: &'a str,
        dir: &'static str,
        bar: &'a ProgressBar,
        rate: Option<u64>,
        done: Vec<StoredFile>,
    ) -> Copying<'a> {
        let (began, noted, done) = (tick(), Cell::new(tick()), RefCell::new(done));
        let (bytes, sent, rate) = (Cell::new(0), Cell::new(0), Cell::new(rate.unwrap_or(0)));
        Copying { target, name, dir, bar, rate, began, bytes, sent, done, noted }
    }
    async fn copy(&self, job: Job<'_>) -> Result<StoredFile> {
        let Job { object, file, .. } = &job;
        let (size, crc32c) = match object.ends_with(".gz") {
            true => {
                // Segments of logs are mostly empty.
                let mut bytes = Vec::new();
                while let part @ [_, ..] = &*self.read(&job, bytes.len() as u64).await? {
                    bytes.extend_from_slice(part);
                }
                let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
                let packed = packed.write_all(&bytes).and_then(|()| packed.finish());
                let packed = packed.map_err(|error| Trouble::Failed(error.to_string()))?;
                self.sent.set(self.sent.get() + packed.len() as u64);
                self.target.put(object, packed).await?;
                (bytes.len() as u64, crc32c::crc32c(&bytes))
            }
            false => {
                let mut upload = self.target.upload(object)?;
                loop {
                    let part = self.read(&job, upload.size).await?;
                    if part.is_empty() {
                        break;
                    }
                    upload.write(part).await?;
                }
                let whole = (upload.size, upload.crc32c);
                self.sent.set(self.sent.get() + upload.size);
                upload.finish().await?;
                whole
            }
        };
        if size != file.size {
            let what =
                format!("node {}: {} has {size} bytes, not {}", job.node.id, file.name, file.size);
            return Err(Trouble::Failed(what));
        }
        let stored = StoredFile { name: job.file.name, object: job.object, size, crc32c };
        if !stored.object.ends_with(".gz") {
            self.done.borrow_mut().push(stored.clone());
        }
        Ok(stored)
    }

    /// The next part of a file; none at its end.
    async fn read(&self, job: &Job<'_>, offset: u64) -> Result<Vec<u8>> {
        if offset >= job.file.size {
            return Ok(Vec::new());
        }
        let due = Duration::from_secs_f64(self.bytes.get() as f64 / self.rate.get().max(1) as f64);
        tokio::time::sleep(due.saturating_sub(self.began.elapsed())).await;
        let command = Command::BackupRead(BackupRead {
            node: job.node.id,
            name: self.name.to_owned(),
            shard: job.shard,
            file: job.file.name.clone(),
            offset,
            size: READ_SIZE,
        });
        let begin = tick();
        let bytes = loop {
            let read = job.node.client.fetch(command.name(), &command.arguments(), None).await;
            match read {
                Ok(bytes) => break bytes,
                Err(error) if begin.elapsed() > PATIENCE => {
                    let what = format!("node {}: {}", job.node.id, trouble(error));
                    return Err(Trouble::Failed(what));
                }
                // It may be starting again.
                Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
            }
        };
        self.bytes.set(self.bytes.get() + bytes.len() as u64);
        self.bar.inc(bytes.len() as u64);
        Ok(bytes)
    }

    /// Stores what was copied so far, now and then.
    async fn note(&self) -> Result<()> {
        if self.noted.get().elapsed() < NOTE_INTERVAL {
            return Ok(());
        }
        self.noted.set(tick());
        let done = self.done.borrow().clone();
        note(self.target, &done).await
    }
}

//! Copies files from nodes to the target.
//!
//! Invariant: a table that the target has is not copied again, unless it is damaged there. The copied tables are recorded
//! now and then, for the next attempt if this one is interrupted. A node that fails does not stop the copying from the
//! others.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::{Duration, Instant};

use annulus_net::client::Error;
use annulus_net::wire::Status;
use annulus_node::commands::{BackupEnded, BackupFile, BackupRead, BackupShard, Command};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::{join_all, try_join_all};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;
use tokio::sync::Semaphore;

use super::cluster::{monotonic_now, short_id};
use super::manifest::{Backup, StoredFile, StoredShard};
use super::nodes::{Node, REPLY_TIMEOUT};
use super::pacing::{Limits, NodeLimits};
use super::reply::{Collected, CollectedShard};
use super::reuse::Reuse;
use super::session::Rate;
use super::target::Target;
use super::{BackupError, Connector, Result, backup_error, retention};

/// Bytes of one read. A node answers nobody else while it sends them.
const READ_SIZE: u32 = 256 << 10;
/// Reads of one file that are in progress at once.
const READS_MAX: usize = 2;
/// How often the list of what has been copied is stored.
const NOTE_INTERVAL: Duration = Duration::from_secs(20);
/// That list.
pub(super) const PARTIAL: &str = "PARTIAL";
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The files that one node offers.
pub(super) struct NodeFiles {
    cluster: String,
    hash_seed: u64,
    partition_bits: u32,
    /// Each shard without its files, and the files.
    shards: Vec<(StoredShard, Vec<BackupFile>)>,
}

impl From<Collected> for NodeFiles {
    fn from(Collected { cluster, hash_seed, partition_bits, shards }: Collected) -> NodeFiles {
        let shard = |(shard, CollectedShard { created, report, files })| {
            (
                StoredShard { shard, created, began_us: report.began_us, ..StoredShard::default() },
                files,
            )
        };
        NodeFiles {
            cluster,
            hash_seed,
            partition_bits,
            shards: (0..).zip(shards).map(shard).collect(),
        }
    }
}

impl From<BackupEnded> for NodeFiles {
    fn from(
        BackupEnded { cluster, hash_seed, partition_bits, shards, .. }: BackupEnded,
    ) -> NodeFiles {
        let shard = |BackupShard { shard, created, files }| {
            (StoredShard { shard, created, ..StoredShard::default() }, files)
        };
        NodeFiles {
            cluster,
            hash_seed,
            partition_bits,
            shards: shards.into_iter().map(shard).collect(),
        }
    }
}

/// A file to copy.
struct Job<'a> {
    node: &'a Node,
    series: &'a str,
    shard: u32,
    /// Index of the shard in the backup.
    place: usize,
    file: BackupFile,
    object: String,
    /// What an earlier backup has stored as this object.
    earlier: Option<StoredFile>,
    rate: Rate,
}

/// The files to copy from one node.
struct Queue<'a> {
    node: &'a Node,
    limits: NodeLimits,
    jobs: Vec<Job<'a>>,
}

/// What all copies share.
pub(super) struct Copying<'a> {
    connector: &'a Connector,
    target: &'a Target,
    bar: &'a ProgressBar,
    /// Bytes per second from all nodes.
    rate: Option<u64>,
    /// How long a node may be down while its files are read.
    timeout: Duration,
    /// Checks the known tables. Without it, they are copied again.
    pub(super) reuse: Option<&'a Reuse<'a>>,
    /// Why the tables that were copied again could not be reused.
    pub(super) repaired: RefCell<Vec<String>>,
    /// Bytes sent to the target.
    pub(super) sent: Cell<u64>,
    /// The tables that are copied, and that no document names yet.
    pub(super) tables: RefCell<Vec<StoredFile>>,
    noted: Cell<Instant>,
    /// The nodes whose files could not be read, and why.
    lost: RefCell<BTreeMap<u32, BackupError>>,
}

/// Copies the files that the target lacks, and adds all to the document. Files other than tables go
/// below `dir`. Returns the nodes whose files are incomplete, and why.
pub(super) async fn copy<'a>(
    copying: &Copying<'_>,
    known: &BTreeMap<String, StoredFile>,
    (series, dir): (&'a str, &str),
    sources: Vec<(&'a Node, NodeFiles)>,
    backup: &mut Backup,
) -> Result<BTreeMap<u32, BackupError>> {
    let core_count = std::thread::available_parallelism().map_or(1, usize::from);
    let limits = Limits::new(copying.rate, sources.len(), core_count);
    let copied: BTreeMap<_, _> =
        copying.tables.borrow().iter().map(|it| (it.object.clone(), it.clone())).collect();
    let mut queues = Vec::new();
    for (node, offered) in sources {
        if !backup.cluster.is_empty() && backup.cluster != offered.cluster {
            let what = "the addresses belong to different clusters; specify nodes of one cluster";
            return Err(BackupError::Usage(what.to_owned()));
        }
        (backup.hash_seed, backup.partition_bits) = (offered.hash_seed, offered.partition_bits);
        backup.cluster = offered.cluster;
        let limits = limits.of_node(node.id, offered.shards.len());
        let (rate, mut jobs) = (limits.rate, Vec::new());
        for (mut stored, files) in offered.shards {
            let (place, id, shard) = (backup.shards.len(), node.id, stored.shard);
            for file in files {
                let object = match file.name.strip_prefix("table/") {
                    Some(table) => {
                        let (cluster, created) = (short_id(&backup.cluster), stored.created);
                        let mark = file.mark.map_or(String::new(), |mark| format!("{mark:08x}-"));
                        format!("tables/{cluster}/n{id}-s{shard}-{created:x}/{mark}{table}")
                    }
                    None => format!("{dir}/n{id}-s{shard}/{}.gz", file.name),
                };
                let earlier = known.get(&object).cloned();
                // The tables of an interrupted process are also known, and must be checked.
                match copied.get(&object).filter(|_| earlier.is_none()) {
                    Some(copied) => {
                        stored.files.push(StoredFile { name: file.name, ..copied.clone() })
                    }
                    None => {
                        jobs.push(Job { node, series, shard, place, file, object, earlier, rate })
                    }
                }
            }
            backup.shards.push(StoredShard { node: id, ..stored });
        }
        queues.push(Queue { node, limits, jobs });
    }
    let jobs = || queues.iter().flat_map(|queue| &queue.jobs);
    if dir.starts_with("logs/") {
        let objects = jobs().map(|job| job.object.clone()).collect();
        retention::announce(copying.target, &backup.cluster, objects).await?;
    }
    copying.bar.reset();
    copying.bar.set_length(jobs().map(|job| job.file.size).sum());
    // Permits are granted in the order of the requests, so all nodes make progress.
    let permits = Semaphore::new(limits.files_max);
    let copies = queues.into_iter().map(|queue| copying.copy_all(queue, &permits));
    for (place, file) in try_join_all(copies).await?.into_iter().flatten() {
        backup.shards[place].files.push(file);
    }
    Ok(copying.lost.take())
}

impl Job<'_> {
    fn is_table(&self) -> bool {
        !self.object.ends_with(".gz")
    }
}

impl<'a> Copying<'a> {
    pub(super) fn new(
        connector: &'a Connector,
        target: &'a Target,
        bar: &'a ProgressBar,
        rate: Option<u64>,
        timeout: Duration,
    ) -> Copying<'a> {
        let (reuse, repaired, sent, tables, lost) = Default::default();
        Copying {
            connector,
            target,
            bar,
            rate,
            timeout,
            reuse,
            repaired,
            sent,
            tables,
            noted: Cell::new(monotonic_now()),
            lost,
        }
    }

    /// Copies the files of one node. Returns each with the index of its shard in the backup.
    async fn copy_all(
        &self,
        Queue { node, limits, jobs }: Queue<'_>,
        permits: &Semaphore,
    ) -> Result<Vec<(usize, StoredFile)>> {
        let has_tables = jobs.iter().any(Job::is_table);
        let further = (1..limits.connections).filter(|_| has_tables);
        // The first connection is enough if others cannot be opened.
        let further = join_all(further.map(|_| node.connect_again(self.connector))).await;
        let connections: Vec<&Node> = further.iter().flatten().chain([node]).collect();
        let copies = stream::iter(jobs.into_iter().zip(connections.iter().copied().cycle()));
        let copies = copies.map(|(job, node)| async move {
            let _permit = permits.acquire().await.expect("the semaphore is never closed");
            let (place, file) = (job.place, self.copy(Job { node, ..job }).await?);
            self.note().await?;
            Ok::<_, BackupError>(file.map(|file| (place, file)))
        });
        let copied: Vec<_> = copies.buffer_unordered(limits.files_max).try_collect().await?;
        Ok(copied.into_iter().flatten().collect())
    }

    /// `None` if the node has failed.
    async fn copy(&self, job: Job<'_>) -> Result<Option<StoredFile>> {
        let mut damage = None;
        if let Some((reuse, earlier)) = self.reuse.zip(job.earlier.as_ref()) {
            match reuse.check(earlier).await {
                Ok(()) => {
                    self.bar.inc(job.file.size);
                    return Ok(Some(StoredFile { name: job.file.name, ..earlier.clone() }));
                }
                Err(error) => damage = Some(error.to_string()),
            }
        }
        let is_table = job.is_table();
        let mut parts = Box::pin(self.read_all(&job));
        let crc32c = if is_table {
            let mut upload = self.target.upload(&job.object)?;
            while let Some(part) = parts.next().await {
                let Some(part) = part else { return Ok(None) };
                upload.write(part).await?;
            }
            let crc32c = upload.crc32c;
            // Older backups share the object, so it is replaced only by the bytes that they expect.
            if job.earlier.as_ref().is_some_and(|earlier| earlier.crc32c != crc32c) {
                return Err(BackupError::Failed(format!(
                    "cannot back up: {}/{} is damaged or unreadable, and the table on node {} has changed too. To back \
                     up the node's table as it is, delete that file",
                    self.target, job.object, job.node.id
                )));
            }
            self.sent.set(self.sent.get() + upload.size);
            upload.finish().await?;
            crc32c
        } else {
            let mut bytes = Vec::new();
            while let Some(part) = parts.next().await {
                let Some(part) = part else { return Ok(None) };
                bytes.extend_from_slice(&part);
            }
            let pack = move |_: &str| {
                let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
                packed.write_all(&bytes)?;
                Ok((packed.finish()?, crc32c::crc32c(&bytes)))
            };
            let (packed, crc32c) = self.target.blocking(&job.object, pack).await?;
            self.sent.set(self.sent.get() + packed.len() as u64);
            self.target.put(&job.object, packed).await?;
            crc32c
        };
        drop(parts);
        self.repaired.borrow_mut().extend(damage);
        let stored =
            StoredFile { name: job.file.name, object: job.object, size: job.file.size, crc32c };
        self.tables.borrow_mut().extend(is_table.then(|| stored.clone()));
        Ok(Some(stored))
    }

    /// The parts of a file in order; `None` if its node has failed.
    fn read_all(&self, job: &Job<'_>) -> impl Stream<Item = Option<Vec<u8>>> {
        let offsets = (0..job.file.size).step_by(READ_SIZE as usize);
        stream::iter(offsets).map(move |offset| self.read(job, offset)).buffered(READS_MAX)
    }

    /// The next part of a file; `None` if its node has failed.
    async fn read(&self, job: &Job<'_>, offset: u64) -> Option<Vec<u8>> {
        if self.lost.borrow().contains_key(&job.node.id) {
            return None;
        }
        let size =
            u32::try_from(job.file.size - offset).map_or(READ_SIZE, |left| left.min(READ_SIZE));
        self.connector.session.pace(size.into(), job.rate).await;
        let cause = match self.fetch(job, offset, size).await {
            Ok(bytes) if bytes.len() == size as usize => {
                self.bar.inc(size.into());
                return Some(bytes);
            }
            Ok(_) => "the file is shorter than the node reported".to_owned(),
            Err(error) => backup_error(error).to_string(),
        };
        let error = format!("cannot read {} from node {}: {cause}", job.file.name, job.node.id);
        self.lost.borrow_mut().entry(job.node.id).or_insert(BackupError::Failed(error));
        None
    }

    /// Reads from the node, and waits for it if it restarts.
    async fn fetch(
        &self,
        job: &Job<'_>,
        offset: u64,
        size: u32,
    ) -> std::result::Result<Vec<u8>, Error> {
        let (node, name, file) = (job.node.id, job.series.to_owned(), job.file.name.clone());
        let command =
            Command::BackupRead(BackupRead { node, name, shard: job.shard, file, offset, size });
        let (began, mut is_fresh) = (monotonic_now(), false);
        loop {
            let timeout = Some(self.timeout.min(3 * REPLY_TIMEOUT));
            match job.node.client().fetch(command.name(), &command.arguments(), timeout).await {
                Ok(bytes) => return Ok(bytes),
                // The node itself has replied, and no longer has the file.
                Err(error @ Error::Refused { status: Status::FAILED, .. }) if is_fresh => {
                    return Err(error);
                }
                Err(error) if began.elapsed() > self.timeout => return Err(error),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
            is_fresh = job.node.reconnect(self.connector).await.is_ok();
        }
    }

    /// Stores the list of the copied tables, now and then.
    async fn note(&self) -> Result<()> {
        if self.noted.get().elapsed() < NOTE_INTERVAL || self.tables.borrow().is_empty() {
            return Ok(());
        }
        self.noted.set(monotonic_now());
        let list = serde_json::to_vec(&*self.tables.borrow()).expect("text and numbers");
        self.target.put(PARTIAL, list).await
    }
}

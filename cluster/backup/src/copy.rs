//! Copies files from nodes to the target. A node that has the same target uploads its own tables (`delegate.rs`), and
//! all other files pass through this process.
//!
//! Invariant: a table that the target has is not copied again, unless it is damaged there. The copied tables are recorded
//! now and then, for the next attempt if this one is interrupted. A node that fails does not stop the copying from the
//! others. The blocks of every copied table are checked, and sectors that a node cannot read are stored as zeros.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use annulus_engine::journal::decode_file;
use annulus_engine::sstable::TableIdentity;
use annulus_net::client::Error;
use annulus_net::wire::Status;
use annulus_node::commands::{
    BackupEnded, BackupFile, BackupRead, BackupShard, Command, FileTransfer, JOURNAL_DIR,
    TransferAction,
};
use futures_util::future::{join_all, try_join_all};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;
use tokio::sync::Semaphore;

use super::bad_pages::{BadPages, divide};
use super::bad_ranges::BadRanges;
use super::cluster::{monotonic_now, short_id};
use super::compat::is_read_error;
use super::delegate::{Delegate, delete_proofs};
use super::manifest::{Backup, PARTIAL, StoredFile, StoredShard};
use super::nodes::{Node, REPLY_TIMEOUT, has_left};
use super::pacing::{Limits, NodeLimits};
use super::recorder::ARCHIVE_PREFIX;
use super::reply::{Collected, CollectedShard};
use super::reuse::Reuse;
use super::session::Rate;
use super::table_check::{Checked, TableCheck, owner_of, table_identity};
use super::target::Target;
use super::{BackupError, Connector, Result, backup_error, random_number, retention};

/// Bytes of one read. A node answers nobody else while it sends them.
const READ_SIZE: u32 = 256 << 10;
/// Reads of one file that are in progress at once.
const READS_MAX: usize = 2;
/// How often the list of what has been copied is stored.
const NOTE_INTERVAL: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The files that one node offers.
pub(super) struct NodeFiles {
    cluster: String,
    hash_seed: u64,
    partition_bits: u32,
    /// Each shard without its files, and the files.
    shards: Vec<(StoredShard, Vec<BackupFile>)>,
}

impl NodeFiles {
    /// When each shard was created, in microseconds since 2024.
    pub(super) fn created_us(&self) -> impl Iterator<Item = u64> {
        self.shards.iter().map(|(shard, _)| shard.created)
    }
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
    /// Only of a table.
    identity: Option<TableIdentity>,
    bad_pages: BadPages,
    rate: Rate,
}

/// The files to copy from one node.
struct Queue<'a> {
    node: &'a Node,
    limits: NodeLimits,
    delegate: Option<Delegate<'a>>,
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
    /// The number in the target's lock. Without it, no node uploads for itself.
    pub(super) lock: Option<u64>,
    /// Why the tables that were copied again could not be reused.
    pub(super) repaired: RefCell<Vec<String>>,
    /// Bytes sent to the target.
    pub(super) sent: Cell<u64>,
    /// The part that the nodes have sent themselves.
    pub(super) sent_by_nodes: Cell<u64>,
    /// The tables that are copied, and that no document names yet.
    pub(super) tables: RefCell<Vec<StoredFile>>,
    noted: Cell<Instant>,
    /// When it was last checked whether a silent node is still a member.
    membership_checked: RefCell<BTreeMap<u32, Instant>>,
    /// The nodes whose files could not be read, and why.
    lost: RefCell<BTreeMap<u32, BackupError>>,
}

/// Copies the files that the target lacks, and adds all to the document. Files other than tables go
/// below `dir`. Returns the nodes whose files are incomplete, and why.
pub(super) async fn copy<'a>(
    copying: &'a Copying<'_>,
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
        let node_limits = limits.of_node(node.id, offered.shards.len());
        let (rate, mut jobs) = (node_limits.rate, Vec::new());
        for (mut stored, files) in offered.shards {
            let (place, id, shard) = (backup.shards.len(), node.id, stored.shard);
            for file in files {
                let object = match file.name.strip_prefix("table/") {
                    Some(table) => {
                        let (cluster, created) = (short_id(&backup.cluster), stored.created);
                        let dir = format!("tables/{cluster}/n{id}-s{shard}-{created:x}");
                        match file.mark {
                            Some(mark) => table_object(known, &format!("{dir}/{mark:08x}"), table)?,
                            None => format!("{dir}/{table}"),
                        }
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
                        let owner = owner_of(backup.cluster_id()?, shard);
                        let (identity, bad_pages) =
                            (table_identity(owner, &file.name, &object), BadPages::default());
                        jobs.push(Job {
                            node,
                            series,
                            shard,
                            place,
                            file,
                            object,
                            earlier,
                            identity,
                            bad_pages,
                            rate,
                        })
                    }
                }
            }
            backup.shards.push(StoredShard { node: id, ..stored });
        }
        let delegate = copying.lock.filter(|_| jobs.iter().any(Job::is_table)).map(|lock| {
            let (connector, target) = (copying.connector, copying.target);
            Delegate::new(connector, target, node, series, lock, limits.of_uploads(rate))
        });
        queues.push(Queue { node, limits: node_limits, delegate, jobs });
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
    let has_proofs = Cell::new(false);
    let copies = queues.into_iter().map(async |Queue { node, limits, delegate, jobs }| {
        let copied = copying.copy_all(node, limits, delegate.as_ref(), jobs, &permits).await;
        has_proofs.set(has_proofs.get() || delegate.is_some_and(|it| it.has_proof()));
        copied
    });
    for (place, file) in try_join_all(copies).await?.into_iter().flatten() {
        backup.shards[place].files.push(file);
    }
    if has_proofs.get()
        && let Err(error) = delete_proofs(copying.target).await
    {
        tracing::warn!(%error, "cannot delete the files with which the nodes proved their target");
    }
    Ok(copying.lost.take())
}

/// The object for a table, whose name begins with `prefix`. A copy with holes is not reused, because the node may return
/// those blocks now. Older backups share it, so the new copy gets a longer name.
fn table_object(known: &BTreeMap<String, StoredFile>, prefix: &str, table: &str) -> Result<String> {
    let similar = known.range(prefix.to_owned()..).take_while(|(name, _)| name.starts_with(prefix));
    let copies =
        similar.filter(|(name, _)| name.strip_suffix(table).is_some_and(|it| it.ends_with('-')));
    Ok(match copies.min_by_key(|(_, file)| file.has_holes) {
        None => format!("{prefix}-{table}"),
        Some((_, file)) if file.has_holes => {
            format!("{prefix}{:08x}-{table}", random_number()? >> 32)
        }
        Some((name, _)) => name.clone(),
    })
}

impl Job<'_> {
    fn is_table(&self) -> bool {
        !self.object.ends_with(".gz")
    }

    fn transfer(&self, action: TransferAction) -> FileTransfer {
        FileTransfer {
            action,
            shard: self.shard,
            file: self.file.name.clone(),
            size: self.file.size,
            object: self.object.clone(),
            crc32c: self.earlier.as_ref().map(|earlier| earlier.crc32c),
        }
    }

    fn stored(&self, Checked { crc32c, bad_ranges }: Checked) -> StoredFile {
        let (name, object) = (self.file.name.clone(), self.object.clone());
        StoredFile { name, object, size: self.file.size, crc32c, bad_ranges, has_holes: false }
    }

    fn reused(&self, earlier: &StoredFile, bad_ranges: Option<BadRanges>) -> StoredFile {
        let bad_ranges = bad_ranges.or(earlier.bad_ranges);
        StoredFile { name: self.file.name.clone(), bad_ranges, has_holes: false, ..earlier.clone() }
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
        let (reuse, lock, repaired, sent, sent_by_nodes, tables, lost) = Default::default();
        Copying {
            connector,
            target,
            bar,
            rate,
            timeout,
            reuse,
            lock,
            repaired,
            sent,
            sent_by_nodes,
            tables,
            membership_checked: RefCell::default(),
            noted: Cell::new(monotonic_now()),
            lost,
        }
    }

    /// Copies the files of one node. Returns each with the index of its shard in the backup.
    async fn copy_all(
        &self,
        node: &Node,
        limits: NodeLimits,
        delegate: Option<&Delegate<'_>>,
        jobs: Vec<Job<'_>>,
        permits: &Semaphore,
    ) -> Result<Vec<(usize, StoredFile)>> {
        let mut files_max = limits.files_max;
        if let Some(delegate) = delegate
            && delegate.begin().await
        {
            files_max = delegate.limits.files_max;
        }
        let has_tables = jobs.iter().any(Job::is_table);
        let further = (1..limits.connections).filter(|_| has_tables);
        // The first connection is enough if others cannot be opened.
        let further = join_all(further.map(|_| node.connect_again(self.connector))).await;
        let connections: Vec<&Node> = further.iter().flatten().chain([node]).collect();
        let copies = stream::iter(jobs.into_iter().zip(connections.iter().copied().cycle()));
        let copies = copies.map(|(job, node)| async move {
            let job = Job { node, ..job };
            let (place, mut file) = (job.place, self.copy_on_node(&job, delegate).await);
            if file.is_none() {
                let _permit = permits.acquire().await.expect("the semaphore is never closed");
                file = self.copy(job).await?;
            }
            self.note().await?;
            Ok::<_, BackupError>(file.map(|file| (place, file)))
        });
        let copied: Vec<_> = copies.buffer_unordered(files_max).try_collect().await?;
        Ok(copied.into_iter().flatten().collect())
    }

    /// Reuses a table, or lets its node store it. `None` if this process must handle the file.
    async fn copy_on_node(
        &self,
        job: &Job<'_>,
        delegate: Option<&Delegate<'_>>,
    ) -> Option<StoredFile> {
        let delegate = delegate.filter(|_| job.is_table() && !self.is_lost(job));
        let Some((reuse, earlier)) = self.reuse.zip(job.earlier.as_ref()) else {
            let checked = delegate?.transfer(job.transfer(TransferAction::Store), self.bar).await?;
            self.sent.set(self.sent.get() + job.file.size);
            self.sent_by_nodes.set(self.sent_by_nodes.get() + job.file.size);
            self.tables.borrow_mut().push(job.stored(checked));
            return Some(job.stored(checked));
        };
        if reuse.is_trusted(earlier) {
            self.bar.inc(job.file.size);
            return Some(job.reused(earlier, None));
        }
        let transfer = FileTransfer { size: earlier.size, ..job.transfer(TransferAction::Check) };
        let checked = delegate?.transfer(transfer, self.bar).await?;
        reuse.trust(earlier);
        Some(job.reused(earlier, checked.bad_ranges))
    }

    /// Checks or copies a file in this process. `None` if the node has failed.
    async fn copy(&self, job: Job<'_>) -> Result<Option<StoredFile>> {
        let memory = &self.connector.session.memory;
        let _memory = match job.series.starts_with(ARCHIVE_PREFIX) {
            true => memory.for_archive(self.target, job.file.size).await,
            false => memory.for_backup(self.target, job.file.size).await,
        };
        let mut damage = None;
        if let Some((reuse, earlier)) = self.reuse.zip(job.earlier.as_ref()) {
            match reuse.check(earlier, job.identity.as_ref()).await {
                Ok(bad_ranges) => {
                    self.bar.inc(job.file.size);
                    return Ok(Some(job.reused(earlier, bad_ranges)));
                }
                Err(error) => damage = Some(error.to_string()),
            }
        }
        let read = async |range| {
            let parts: Vec<_> = self.read_all(&job, range).try_collect().await?;
            Ok(parts.concat())
        };
        let Ok(mut check) = TableCheck::begin(job.identity.as_ref(), job.file.size, read).await
        else {
            return Ok(None);
        };
        let upload = self.target.upload(&job.object)?;
        let mut upload = if job.is_table() { upload } else { upload.compressed() };
        let mut journal = job.file.name.starts_with(JOURNAL_DIR).then(Vec::new);
        let mut parts = Box::pin(self.read_all(&job, 0..job.file.size));
        while let Some(part) = parts.next().await {
            let Ok(part) = part else { return Ok(None) };
            self.bar.inc(part.len() as u64);
            journal.iter_mut().for_each(|bytes| bytes.extend_from_slice(&part));
            upload.write(check.update(self.target, part).await?).await?;
        }
        if let Some(Err(invalid)) = journal.as_deref().map(decode_file) {
            self.lose(&job, &invalid.to_string());
            return Ok(None);
        }
        let stored = job.stored(check.finish(upload.crc32c));
        // Older backups share the object, so it is replaced only by the bytes that they expect.
        if job.earlier.as_ref().is_some_and(|earlier| earlier.crc32c != stored.crc32c) {
            return Err(BackupError::Failed(format!(
                "cannot back up: {}/{} is damaged or unreadable, and the table on node {} has changed too. To back \
                 up the node's table as it is, delete that file",
                self.target, job.object, job.node.id
            )));
        }
        let sent = upload.finish().await?;
        self.sent.set(self.sent.get() + sent);
        self.repaired.borrow_mut().extend(damage);
        self.tables.borrow_mut().extend(job.is_table().then(|| stored.clone()));
        Ok(Some(stored))
    }

    fn is_lost(&self, job: &Job<'_>) -> bool {
        self.lost.borrow().contains_key(&job.node.id)
    }

    /// Records that a node has failed, and returns the first cause.
    fn lose(&self, job: &Job<'_>, cause: &str) -> BackupError {
        let error = format!("cannot read {} from node {}: {cause}", job.file.name, job.node.id);
        self.lost.borrow_mut().entry(job.node.id).or_insert(BackupError::Failed(error)).clone()
    }

    /// The parts of a range of a file in order; an error if its node has failed.
    fn read_all(&self, job: &Job<'_>, range: Range<u64>) -> impl Stream<Item = Result<Vec<u8>>> {
        let parts = stream::iter(divide(range, READ_SIZE));
        parts.map(move |(offset, size)| self.read(job, offset, size)).buffered(READS_MAX)
    }

    async fn read(&self, job: &Job<'_>, offset: u64, size: u32) -> Result<Vec<u8>> {
        if let Some(error) = self.lost.borrow().get(&job.node.id) {
            return Err(error.clone());
        }
        self.connector.session.pace(size.into(), job.rate).await;
        let what = format!(
            "node {} to send its files, for up to {} s",
            job.node.id,
            self.timeout.as_secs()
        );
        let fetch = async |offset, size| self.fetch(job, offset, size).await;
        let fetching = async {
            match job.is_table() {
                true => job.bad_pages.read_around(offset, size, fetch).await,
                false => fetch(offset, size).await,
            }
        };
        match self.connector.session.waiting_for(&what, fetching).await {
            Ok(bytes) if bytes.len() == size as usize => Ok(bytes),
            Ok(_) => Err(self.lose(job, "the file is shorter than the node reported")),
            Err(error) => Err(self.lose(job, &backup_error(error).to_string())),
        }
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
                Err(error) if is_read_error(&error) => return Err(error),
                // The node itself has replied, and no longer has the file.
                Err(error @ Error::Refused { status: Status::FAILED, .. }) if is_fresh => {
                    return Err(error);
                }
                Err(error) if began.elapsed() > self.timeout => return Err(error),
                Err(error) if self.is_lost(job) || self.has_left(node).await => return Err(error),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
            is_fresh = job.node.reconnect(self.connector).await.is_ok();
        }
    }

    /// Whether the node has left the cluster. Of the reads that fail together, only the first requests the status.
    async fn has_left(&self, node: u32) -> bool {
        if self.membership_checked.borrow().get(&node).is_some_and(|it| it.elapsed() < RETRY_DELAY)
        {
            return false;
        }
        self.membership_checked.borrow_mut().insert(node, monotonic_now());
        has_left(self.connector, node).await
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

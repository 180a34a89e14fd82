//! A node's side of `backup.upload`: stores its own tables in its own target, and reads them back. The process that
//! makes the backup, the *coordinator*, drives each transfer step by step (`delegate.rs`).
//!
//! Invariant: a node writes only to its configured target, and only while that target has the coordinator's lock. It
//! reads no further than the coordinator has allowed. The name of a table's object determines its bytes, so an upload
//! that outlives its coordinator cannot change what a later backup has stored.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::sstable::TableIdentity;
use annulus_node::commands::{FileTransfer, TransferAction, is_file_of_backup};
use futures_util::future::{Either, select};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::timeout;

use super::bad_ranges::BadRanges;
use super::cluster::short_id;
use super::ranges::to_usize;
use super::session::Session;
use super::table_check::{Checked, TableCheck, owner_of, read_back, table_identity};
use super::target::Target;
use super::{BackupError, Result, lock};

/// The objects with which nodes prove that they write to the coordinator's target.
pub(super) const PROOF_DIR: &str = "logs/proofs";
/// How long a reply waits for progress.
const REPLY_DELAY_MAX: Duration = Duration::from_secs(5);
/// A transfer ends if the coordinator sends no request for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A transfer to a directory fails if it does not advance for this long. A bucket's requests have their own limits.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Bounds the transfers of a series, and the requests that wait for the worker.
const TRANSFERS_MAX: usize = 128;
/// Most bytes of a table that are read at once.
pub(super) const STEP_SIZE_MAX: u32 = 1 << 20;

/// The reply to the step `transfer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Progress {
    /// Bytes that the node has read.
    pub(super) offset: u64,
    /// The checksum of the table, once the transfer is complete.
    pub(super) crc32c: Option<u32>,
    /// The result of checking its blocks. Earlier releases do not check them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) bad_ranges: Option<BadRanges>,
}

impl Progress {
    fn at(offset: u64) -> Progress {
        Progress { offset, crc32c: None, bad_ranges: None }
    }
}

/// Hands requests from any thread to the [`UploadWorker`].
pub struct Uploader(mpsc::Sender<Request>);

/// Executes the transfers, on the node's backup thread.
pub struct UploadWorker(mpsc::Receiver<Request>);

enum Request {
    Prove { series: String, lock: u64, token: u64, reply: oneshot::Sender<Result<()>> },
    Advance { series: String, step: Box<Step>, reply: oneshot::Sender<Result<Progress>> },
    End { series: String },
}

struct Step {
    path: PathBuf,
    /// Without it, the blocks are not checked.
    identity: Option<TableIdentity>,
    transfer: FileTransfer,
    offset: u64,
    size: u32,
}

/// The backup for which this node has last proved its target.
struct Series {
    name: String,
    lock: u64,
    target: Target,
    session: Rc<Session>,
    /// By object. Removing a transfer ends it.
    transfers: RefCell<BTreeMap<String, Running>>,
}

struct Running {
    transfer: FileTransfer,
    /// The offset up to which the node may read. Every request notifies it.
    allowed: watch::Sender<u64>,
    progress: watch::Receiver<Result<Progress>>,
}

/// The work of one transfer.
struct Task {
    target: Target,
    lock: u64,
    path: PathBuf,
    identity: Option<TableIdentity>,
    transfer: FileTransfer,
    allowed: watch::Receiver<u64>,
    progress: watch::Sender<Result<Progress>>,
}

impl Uploader {
    #[must_use]
    pub fn with_worker() -> (Uploader, UploadWorker) {
        let (sender, receiver) = mpsc::channel(TRANSFERS_MAX);
        (Uploader(sender), UploadWorker(receiver))
    }

    /// The step `prove`.
    pub async fn prove(&self, series: &str, lock: u64, token: u64) -> Result<()> {
        self.call(|reply| Request::Prove { series: series.to_owned(), lock, token, reply }).await
    }

    /// The step `transfer`, for the table at `path`. The caller has checked the object with [`is_table_of`].
    pub async fn advance(
        &self,
        series: &str,
        path: PathBuf,
        transfer: &FileTransfer,
        offset: u64,
        size: u32,
    ) -> Result<Progress> {
        self.send(series, Step { path, identity: None, transfer: transfer.clone(), offset, size })
            .await
    }

    /// The same, and also checks the table's blocks, whose checksums depend on the ID of the cluster.
    pub async fn advance_checked(
        &self,
        series: &str,
        (cluster, path): (u128, PathBuf),
        transfer: &FileTransfer,
        offset: u64,
        size: u32,
    ) -> Result<Progress> {
        let FileTransfer { shard, file, object, .. } = transfer;
        let identity = table_identity(owner_of(cluster, *shard), file, object);
        self.send(series, Step { path, identity, transfer: transfer.clone(), offset, size }).await
    }

    async fn send(&self, series: &str, step: Step) -> Result<Progress> {
        let (series, step) = (series.to_owned(), Box::new(step));
        self.call(|reply| Request::Advance { series, step, reply }).await
    }

    /// Ends the transfers of a series.
    pub fn end(&self, series: &str) {
        // Otherwise they end when they have been idle.
        let _ = self.0.try_send(Request::End { series: series.to_owned() });
    }

    async fn call<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<Result<T>>) -> Request,
    ) -> Result<T> {
        let (reply, replied) = oneshot::channel();
        let stopped = || failed("the node's backup thread is busy or has stopped");
        self.0.try_send(request(reply)).map_err(|_| stopped())?;
        replied.await.map_err(|_| stopped())?
    }
}

/// Whether the transfer's object has the name that a backup gives to that table of this node.
#[must_use]
pub fn is_table_of(transfer: &FileTransfer, cluster: u128, node: u32) -> bool {
    let FileTransfer { object, file, shard, .. } = transfer;
    let dir = format!("tables/{}/n{node}-s{shard}-", short_id(&format!("{cluster:032x}")));
    let is_hex = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let matches = || {
        let (created, name) = object.strip_prefix(&dir)?.split_once('/')?;
        let (mark, name) = name.split_once('-').unwrap_or(("", name));
        Some(is_hex(created) && is_hex(mark) && name == file.strip_prefix("table/")?)
    };
    is_file_of_backup(file) && matches() == Some(true)
}

pub(super) fn proof_path(token: u64) -> String {
    format!("{PROOF_DIR}/{token:016x}")
}

impl UploadWorker {
    /// Executes requests until the session is stopped. `open` opens the node's configured target.
    pub async fn run(mut self, session: &Rc<Session>, open: impl Fn() -> Result<Target>) {
        let current = Rc::new(RefCell::new(None::<Rc<Series>>));
        let serving = async {
            while let Some(request) = self.0.recv().await {
                dispatch(request, &current, session, &open);
            }
        };
        LocalSet::new().run_until(select(pin!(serving), pin!(session.stopped()))).await;
        if let Some(series) = current.take() {
            series.target.wait_for_aborts().await;
        }
    }
}

/// Begins a request. Its sender may have timed out, so replies can fail.
fn dispatch(
    request: Request,
    current: &Rc<RefCell<Option<Rc<Series>>>>,
    session: &Rc<Session>,
    open: &dyn Fn() -> Result<Target>,
) {
    let named = |name: &str| current.borrow().clone().filter(|series| series.name == name);
    match request {
        Request::Prove { series: name, lock, token, reply } => {
            let (target, current, session) = (open(), Rc::clone(current), Rc::clone(session));
            let proof = async move {
                let target = target?;
                check_lock(&target, lock).await?;
                target.put(&proof_path(token), name.clone().into()).await?;
                let mut current = current.borrow_mut();
                if current.as_ref().is_none_or(|it| it.name != name || it.lock != lock) {
                    let transfers = RefCell::default();
                    *current = Some(Rc::new(Series { name, lock, target, session, transfers }));
                }
                Ok(())
            };
            spawn_local(async move { _ = reply.send(proof.await) });
        }
        Request::Advance { series, step, reply } => {
            let series = named(&series);
            let progress = async move {
                let unproven = || failed("the node has not proved its target for this backup");
                series.ok_or_else(unproven)?.advance(*step).await
            };
            spawn_local(async move { _ = reply.send(progress.await) });
        }
        Request::End { series } if named(&series).is_some() => drop(current.take()),
        Request::End { .. } => {}
    }
}

impl Series {
    async fn advance(self: Rc<Series>, step: Step) -> Result<Progress> {
        let Step { path, identity, transfer, offset, size } = step;
        let until = offset.saturating_add(size.into());
        let mut progress = {
            let mut transfers = self.transfers.borrow_mut();
            if transfers.get(&transfer.object).is_none_or(|it| it.transfer != transfer) {
                if offset > 0 {
                    return Err(failed("the node has ended this transfer"));
                }
                if transfers.len() >= TRANSFERS_MAX {
                    return Err(failed("the node has too many transfers"));
                }
                transfers
                    .insert(transfer.object.clone(), self.start(path, identity, transfer.clone()));
            }
            let running = &transfers[&transfer.object];
            running.allowed.send_modify(|allowed| *allowed = until.max(*allowed));
            running.progress.clone()
        };
        let has_ended = |it: &Result<Progress>| !it.as_ref().is_ok_and(|it| it.crc32c.is_none());
        let is_blocked = |it: &Progress| (until..transfer.size).contains(&it.offset);
        let is_due = |it: &Result<Progress>| has_ended(it) || it.as_ref().is_ok_and(is_blocked);
        // After the timeout, the reply reports the progress so far.
        drop(timeout(REPLY_DELAY_MAX, progress.wait_for(is_due)).await);
        let reached = progress.borrow().clone();
        if has_ended(&reached) {
            self.transfers.borrow_mut().retain(|_, it| !it.progress.same_channel(&progress));
        }
        reached
    }

    fn start(
        self: &Rc<Series>,
        path: PathBuf,
        identity: Option<TableIdentity>,
        transfer: FileTransfer,
    ) -> Running {
        let (allowed, mut requests) = watch::channel(0);
        let (sender, progress) = watch::channel(Ok(Progress::at(0)));
        let task = Task {
            target: self.target.clone(),
            lock: self.lock,
            path,
            identity,
            transfer: transfer.clone(),
            allowed: requests.clone(),
            progress: sender,
        };
        let (series, session) = (Rc::downgrade(self), Rc::clone(&self.session));
        let own = progress.clone();
        spawn_local(async move {
            let work = async {
                let outcome = task.run(&session).await;
                task.progress.send_modify(|progress| *progress = outcome);
                // The outcome stays until a request has fetched it.
                std::future::pending::<()>().await;
            };
            let abandoned =
                async { while let Ok(Ok(())) = timeout(IDLE_TIMEOUT, requests.changed()).await {} };
            select(pin!(abandoned), pin!(work)).await;
            if let Some(series) = series.upgrade() {
                series.transfers.borrow_mut().retain(|_, it| !it.progress.same_channel(&own));
            }
        });
        Running { transfer, allowed, progress }
    }
}

impl Task {
    async fn run(&self, session: &Session) -> Result<Progress> {
        let _memory = session.memory.for_backup(&self.target, self.transfer.size).await;
        let work = async {
            match self.transfer.action {
                TransferAction::Store => self.store().await,
                TransferAction::Check => self.check().await,
            }
        };
        let mut progress = self.progress.subscribe();
        let stalled = async {
            if self.target.directory().is_none() {
                std::future::pending::<()>().await;
            }
            while let Ok(Ok(())) = timeout(STALL_TIMEOUT, progress.changed()).await {}
        };
        match select(pin!(work), pin!(stalled)).await {
            Either::Left((checked, _)) => {
                let Checked { crc32c, bad_ranges } = checked?;
                Ok(Progress { offset: self.transfer.size, crc32c: Some(crc32c), bad_ranges })
            }
            Either::Right(_) => Err(failed(&format!("{} does not respond", self.target))),
        }
    }

    /// Fails at a bad sector. The coordinator then copies the rest of the table around it.
    async fn store(&self) -> Result<Checked> {
        let (target, FileTransfer { object, size, .. }) = (&self.target, &self.transfer);
        let path = self.path.clone();
        let file = Arc::new(target.blocking(object, move |_| File::open(path)).await?);
        // Both checks also notice a volume that was unmounted after the proof.
        check_lock(target, self.lock).await?;
        let read = async |range: Range<u64>| {
            let file = Arc::clone(&file);
            let read = move |_: &str| {
                let mut bytes = vec![0; to_usize(range.end - range.start)];
                file.read_exact_at(&mut bytes, range.start).map(|()| bytes)
            };
            target.blocking(object, read).await
        };
        let mut check = TableCheck::begin(self.identity.as_ref(), *size, &read).await?;
        let mut upload = target.upload(object)?;
        while upload.size < *size {
            let count = self.next_size(upload.size, STEP_SIZE_MAX.into()).await?;
            let bytes = read(upload.size..upload.size + count).await?;
            upload.write(check.update(target, bytes).await?).await?;
        }
        let checked = self.conclude(check.finish(upload.crc32c)).await?;
        upload.finish().await.map(|_| checked)
    }

    async fn check(&self) -> Result<Checked> {
        let (target, FileTransfer { object, size, .. }) = (&self.target, &self.transfer);
        let next_size = async |offset| self.next_size(offset, *size).await;
        let checked = read_back(target, (object, *size), self.identity.as_ref(), next_size).await?;
        self.conclude(checked).await
    }

    /// Reports the bytes before `offset` as done, and waits until more may be read. Returns how many.
    async fn next_size(&self, offset: u64, size_max: u64) -> Result<u64> {
        self.progress.send_modify(|progress| *progress = Ok(Progress::at(offset)));
        let mut allowed = self.allowed.clone();
        let until = allowed.wait_for(|until| *until > offset).await;
        let until = *until.map_err(|_| failed("the node has ended this transfer"))?;
        Ok((until.min(self.transfer.size) - offset).min(size_max))
    }

    /// Returns the result if it has the expected checksum, and the coordinator still has the lock.
    async fn conclude(&self, checked: Checked) -> Result<Checked> {
        if self.transfer.crc32c.is_some_and(|expected| expected != checked.crc32c) {
            let object = &self.transfer.object;
            return Err(failed(&format!("{object} does not match its recorded checksum")));
        }
        check_lock(&self.target, self.lock).await.map(|()| checked)
    }
}

/// Only a process with the same storage and the same key can read the coordinator's lock.
async fn check_lock(target: &Target, number: u64) -> Result<()> {
    match lock::is_held_with(target, number).await? {
        true => Ok(()),
        false => Err(failed(&format!("the node's target {target} lacks the lock of this backup"))),
    }
}

fn failed(what: &str) -> BackupError {
    BackupError::Failed(what.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lock::Lock;
    use crate::testing::{open_target, run};

    const OBJECT: &str = "tables/00000000/n1-s0-5/0000abcd-7.sst";

    fn transfer(object: &str, file: &str) -> FileTransfer {
        let (action, object, file) = (TransferAction::Store, object.to_owned(), file.to_owned());
        FileTransfer { action, shard: 0, file, size: 100, object, crc32c: None }
    }

    /// Runs `test` against a node with this target.
    fn with_node(target: &Target, test: impl AsyncFnOnce(&Uploader)) {
        let ((uploader, worker), session) = (Uploader::with_worker(), Rc::default());
        let worker = worker.run(&session, || Ok(target.clone()));
        run(async { _ = select(pin!(test(&uploader)), pin!(worker)).await });
    }

    #[test]
    fn node_accepts_only_the_objects_of_its_own_tables() {
        assert!(is_table_of(&transfer(OBJECT, "table/7.sst"), 1, 1));
        assert!(is_table_of(&transfer("tables/00000000/n1-s0-5/7.sst", "table/7.sst"), 1, 1));
        assert!(!is_table_of(&transfer(OBJECT, "log/7.sst"), 1, 1));
        let outside = transfer("tables/00000000/n1-s0-5/../7.sst", "table/../7.sst");
        assert!(!is_table_of(&outside, 1, 1));
        for object in [
            "LOCK",
            "/tables/00000000/n1-s0-5/7.sst",
            "tables/00000000/n1-s0-5/../../../../7.sst",
            "tables/11111111/n1-s0-5/7.sst",
            "tables/00000000/n2-s0-5/7.sst",
            "tables/00000000/n1-s1-5/7.sst",
            "tables/00000000/n1-s0-5/17.sst",
            "tails/00000000/n1-s0-5/7.sst",
        ] {
            assert!(!is_table_of(&transfer(object, "table/7.sst"), 1, 1), "{object}");
        }
    }

    #[test]
    fn node_with_another_target_or_key_writes_nothing() {
        let (dir, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (target, other) = (open_target(dir.path(), true), open_target(elsewhere.path(), true));
        let (lock, _) = run(async { (Lock::take(&target).await, Lock::take(&other).await) });
        let (lock, table) = (lock.unwrap().number(), transfer(OBJECT, "table/7.sst"));
        for own in [other.clone(), open_target(dir.path(), false)] {
            with_node(&own, async |node| {
                node.prove("b", lock, 1).await.unwrap_err();
                node.advance("b", dir.path().join("key"), &table, 0, 100).await.unwrap_err();
                assert_eq!(own.root_names().await.unwrap(), [lock::PATH]);
            });
        }
    }

    #[test]
    fn upload_is_stored_only_with_its_lock_and_its_checksum() {
        let dir = tempfile::tempdir().unwrap();
        let (target, path) = (open_target(dir.path(), true), dir.path().join("7.sst"));
        std::fs::write(&path, [7; 100]).unwrap();
        let table = transfer(OBJECT, "table/7.sst");
        with_node(&target, async |node| {
            let finish = async |series, table, mut offset| loop {
                match node.advance(series, path.clone(), table, offset, 100).await? {
                    Progress { crc32c: Some(crc32c), .. } => return Ok::<_, BackupError>(crc32c),
                    progress => offset = progress.offset,
                }
            };
            node.prove("a", Lock::take(&target).await.unwrap().number(), 1).await.unwrap();
            while node.advance("a", path.clone(), &table, 0, 60).await.unwrap().offset != 60 {}
            target.delete(lock::PATH).await.unwrap();
            let later = Lock::take(&target).await.unwrap();
            assert!(finish("a", &table, 60).await.unwrap_err().to_string().contains("lock"));

            node.prove("b", later.number(), 2).await.unwrap();
            let changed = FileTransfer { crc32c: Some(1), ..table.clone() };
            assert!(finish("b", &changed, 0).await.unwrap_err().to_string().contains("checksum"));
            assert!(!target.contains(OBJECT).await.unwrap());

            assert_eq!(finish("b", &table, 0).await, Ok(crc32c::crc32c(&[7; 100])));
            assert_eq!(target.get(OBJECT).await, Ok(Some(vec![7; 100])));
        });
    }
}

//! A node's side of `backup.load`: reads a share of a restore from the node's own target, and writes it like a client.
//! The restoring process assigns the shares (`loaders.rs`).
//!
//! Invariant: a node loads one share at a time, within the memory for backups. It sends no request while the restoring
//! process is silent for `PAUSE_AFTER`, and after `LEASE` it never continues.

use std::future::poll_fn;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::Poll;
use std::time::{Duration, Instant};

use annulus_node::commands::{LoadOrder, LoadPlan, LoadPoint, LoadStep};
use futures_util::future::{Either, select};
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::runtime::Runtime;
use tokio::sync::{SemaphorePermit, mpsc, watch};
use tokio::task::LocalSet;

use super::cluster::monotonic_now;
use super::loading::{Loaded, Loading};
use super::memory::Memory;
use super::observer::{Observer, SurplusValue};
use super::patience::Patience;
use super::plan::{Plan, RestoreOptions, Writes, plan};
use super::reader::Sources;
use super::selection::Point;
use super::share::Share;
use super::target::Target;
use super::{BackupError, Connector, Result};

pub(super) const PAUSE_AFTER: Duration = Duration::from_secs(1);
pub(super) const LEASE: Duration = Duration::from_secs(20);
/// How soon a paused load notices a request, or its end.
const TICK: Duration = Duration::from_millis(50);
/// How long a node waits to learn of a namespace that the restore has created.
const NAMESPACE_TIMEOUT: Duration = Duration::from_secs(30);
/// Notices that wait for the next request. Further ones are dropped.
const NOTICES_MAX: usize = 16;

/// The reply to every step.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LoadReport {
    pub(super) stage: Stage,
    /// New messages for the operator.
    pub(super) notices: Vec<String>,
    /// The bytes of tables that were read, and those that overlap the share.
    pub(super) read: u64,
    pub(super) total: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Stage {
    Planning,
    Planned,
    Prepared,
    Loaded(Loaded),
    /// The node sends no further request.
    Failed(String),
}

/// The load of a node, as the threads that receive requests see it.
pub struct Loader {
    memory: Arc<Memory>,
    /// Replacing it ends the load.
    current: RwLock<Option<Handle>>,
}

struct Handle {
    name: String,
    orders: watch::Sender<Orders>,
    stage: watch::Receiver<Stage>,
    notices: mpsc::Receiver<String>,
    bar: ProgressBar,
}

struct Orders {
    share: Option<Share>,
    write: Option<LoadOrder>,
    /// The time of the last request.
    received: Instant,
}

/// The work of a load, which needs a thread of its own.
pub struct LoadJob {
    wanted: LoadPlan,
    memory: Arc<Memory>,
    orders: watch::Receiver<Orders>,
    stage: watch::Sender<Stage>,
    notices: mpsc::Sender<String>,
    bar: ProgressBar,
}

struct Notices(mpsc::Sender<String>);

impl Loader {
    #[must_use]
    pub fn new(memory: Arc<Memory>) -> Loader {
        Loader { memory, current: RwLock::default() }
    }

    /// Executes a step without blocking. `spawn` must run the job on another thread.
    pub fn execute(
        &self,
        name: &str,
        step: &LoadStep,
        spawn: impl FnOnce(LoadJob) -> io::Result<()>,
    ) -> Result<LoadReport> {
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        current.take_if(|it| it.orders.borrow().received.elapsed() >= LEASE);
        if let LoadStep::Plan(wanted) = step {
            if current.as_ref().is_some_and(Handle::is_busy) {
                return Err(failed("the node takes part in another restore"));
            }
            let (handle, job) = self.begin(name, wanted);
            spawn(job).map_err(|error| failed(&format!("cannot start a thread: {error}")))?;
            *current = Some(handle);
        }
        let handle = current.as_mut().filter(|it| it.name == name);
        let handle = handle.ok_or_else(|| failed("the node has ended its part of this restore"))?;
        let (share, write) = match step {
            LoadStep::Prepare { index, count } => {
                (Some(Share::new(*index, *count).ok_or_else(|| failed("invalid share"))?), None)
            }
            LoadStep::Write(order) => (None, Some(order.clone())),
            LoadStep::Plan(_) | LoadStep::Poll => (None, None),
        };
        handle.orders.send_modify(|orders| {
            (orders.share, orders.write) = (orders.share.or(share), orders.write.take().or(write));
            orders.received = monotonic_now();
        });
        let notices = std::iter::from_fn(|| handle.notices.try_recv().ok()).collect();
        let (read, total) = (handle.bar.position(), handle.bar.length().unwrap_or(0));
        Ok(LoadReport { stage: handle.stage.borrow().clone(), notices, read, total })
    }

    /// Ends the load, so that the restoring process takes its share over.
    pub fn abandon(&self) {
        self.current.write().unwrap_or_else(PoisonError::into_inner).take();
    }

    fn begin(&self, name: &str, wanted: &LoadPlan) -> (Handle, LoadJob) {
        let orders = watch::channel(Orders { share: None, write: None, received: monotonic_now() });
        let (stage, notices) = (watch::channel(Stage::Planning), mpsc::channel(NOTICES_MAX));
        let bar = ProgressBar::hidden();
        let job = LoadJob {
            wanted: wanted.clone(),
            memory: Arc::clone(&self.memory),
            orders: orders.1,
            stage: stage.0,
            notices: notices.0,
            bar: bar.clone(),
        };
        let name = name.to_owned();
        (Handle { name, orders: orders.0, stage: stage.1, notices: notices.1, bar }, job)
    }
}

impl Handle {
    fn is_busy(&self) -> bool {
        self.orders.borrow().received.elapsed() < PAUSE_AFTER
            && !matches!(*self.stage.borrow(), Stage::Loaded(_) | Stage::Failed(_))
    }
}

impl LoadJob {
    /// Blocks until the load has ended. `open` opens the node's configured target, and reaches its cluster.
    /// `dir` is for temporary files, and exists only during the load.
    pub fn run(
        self,
        runtime: Runtime,
        dir: &Path,
        open: impl FnOnce() -> Result<(Target, Connector)>,
    ) {
        self.run_boxed(runtime, dir, Box::new(open));
    }

    /// Not generic, so the caller's crate does not compile a second restore.
    fn run_boxed(
        self,
        runtime: Runtime,
        dir: &Path,
        open: Box<dyn FnOnce() -> Result<(Target, Connector)> + '_>,
    ) {
        let mut memory = None;
        let outcome = runtime.block_on(LocalSet::new().run_until(async {
            let silence = || self.orders.borrow().received.elapsed();
            let mut work = pin!(self.load(dir, open, &mut memory));
            let unless_paused = poll_fn(|context| match silence() < PAUSE_AFTER {
                true => work.as_mut().poll(context),
                false => Poll::Pending,
            });
            // Each tick also polls the work.
            let ended = async {
                while silence() < LEASE && self.orders.has_changed().is_ok() {
                    tokio::time::sleep(TICK).await;
                }
            };
            match select(pin!(ended), pin!(unless_paused)).await {
                Either::Left(_) => Err(failed("the restoring process is silent")),
                Either::Right((loaded, _)) => loaded,
            }
        }));
        // This waits for the threads that merge, and thus for their buffers.
        drop(runtime);
        drop(memory);
        let stage = outcome.map_or_else(|error| Stage::Failed(error.to_string()), Stage::Loaded);
        self.stage.send_replace(stage);
        // This comes last, because the drive may be stalled. If it fails, the end of the lease deletes the directory.
        let _ = std::fs::remove_dir(dir);
    }

    async fn load<'a>(
        &'a self,
        dir: &Path,
        open: impl FnOnce() -> Result<(Target, Connector)>,
        memory: &mut Option<SemaphorePermit<'a>>,
    ) -> Result<Loaded> {
        let too_little = || failed("a restore needs a node with at least 8 GiB of `memory`");
        *memory = Some(self.memory.for_restore().await.ok_or_else(too_little)?);
        let (target, connector) = &open()?;
        let LoadPlan { backup, at, namespaces, .. } = self.wanted.clone();
        let point = match at {
            LoadPoint::Backup => Point::Backup,
            LoadPoint::Time(time_us) => Point::Time(time_us),
            LoadPoint::Latest => Point::Latest,
        };
        let plan = &plan(target, &RestoreOptions::new(Some(backup), point, namespaces)).await?;
        if describe(plan).as_ref() != Some(&self.wanted) {
            return Err(failed(&format!("{target} contains another state")));
        }
        let share = self.await_order(Stage::Planned, |it| it.share).await?;
        std::fs::create_dir_all(dir)
            .map_err(|error| failed(&format!("cannot create {}: {error}", dir.display())))?;
        let sources = Arc::new(Sources::open(target, plan, share, dir).await?);
        // The node's target may be an incomplete copy of the one that the operator has named.
        if !sources.damaged_nodes(&sources.flaws(&[])).is_subset(&plan.backup.damaged_nodes) {
            return Err(failed(&format!("files in {target} are damaged or missing")));
        }
        let order = self.await_order(Stage::Prepared, |it| it.write.clone()).await?;
        let patience = &Rc::new(Patience::new(Rc::new(Notices(self.notices.clone()))));
        let client = &connector.connect(None).await?;
        let began = monotonic_now();
        for (_, name) in &plan.namespaces {
            while client.namespace(name).await.is_err() && began.elapsed() < NAMESPACE_TIMEOUT {
                tokio::time::sleep(TICK).await;
            }
        }
        let loading = Loading { connector, client, patience, plan, bar: &self.bar };
        loading.load_ordered(&sources, &order).await
    }

    /// Reports a stage, and waits for the order that follows it.
    async fn await_order<T>(&self, stage: Stage, of: impl Fn(&Orders) -> Option<T>) -> Result<T> {
        self.stage.send_replace(stage);
        let mut orders = self.orders.clone();
        let orders = orders.wait_for(|it| of(it).is_some()).await;
        orders.ok().and_then(|it| of(&it)).ok_or_else(|| failed("the restore has ended"))
    }
}

impl Observer for Notices {
    fn notice(&self, message: &str) {
        let _ = self.0.try_send(message.to_owned());
    }

    /// The restoring process then takes the share over, and stores them on the operator's host.
    fn keep_surplus(&self, _: &SurplusValue<'_>) -> io::Result<()> {
        Err(io::Error::other("a node does not keep them"))
    }
}

/// What a node needs to arrive at the same plan; `None` for the archive of an earlier release.
pub(super) fn describe(plan: &Plan) -> Option<LoadPlan> {
    let Writes::Journals(chain, point) = &plan.writes else { return None };
    let at = match *point {
        Point::Backup => LoadPoint::Backup,
        Point::Time(time_us) => LoadPoint::Time(time_us),
        Point::Latest => LoadPoint::Latest,
    };
    let documents = [&plan.backup].into_iter().chain(&chain.documents);
    let documents =
        Vec::from_iter(documents.map(|it| (&it.name, &it.cluster, it.moment, it.bytes())));
    // Earlier releases ignore these fields, and must compute the same digest.
    let mut intervals = chain.intervals.clone();
    intervals.iter_mut().for_each(|it| (it.opened, it.other_instances) = Default::default());
    let content = (documents, intervals, &plan.namespaces, plan.time_us);
    let mut content = serde_json::to_vec(&content).expect("text and numbers");
    // Earlier releases cannot merge shards with holes, and compute another digest.
    content.extend(plan.backup.damaged_nodes.iter().flat_map(|node| node.to_le_bytes()));
    let digest = Sha256::digest(content);
    let namespaces = plan.namespaces.iter().map(|(it, name)| (it.name.clone(), name.clone()));
    Some(LoadPlan {
        backup: plan.backup.name.clone(),
        at,
        namespaces: namespaces.collect(),
        digest: annulus_net::hex::encode(&digest),
    })
}

fn failed(what: &str) -> BackupError {
    BackupError::Failed(what.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_follows_one_restore_and_never_revives_an_ended_one() {
        let loader = Loader::new(Arc::default());
        let (backup, digest) = Default::default();
        let plan = LoadPlan { backup, at: LoadPoint::Backup, namespaces: Vec::new(), digest };
        let (plan, poll) = (&LoadStep::Plan(plan), &LoadStep::Poll);
        let accepts = |name, step| loader.execute(name, step, |_| Ok(())).is_ok();
        let set_received = |time| {
            let current = loader.current.read().unwrap();
            current.as_ref().unwrap().orders.send_modify(|it| it.received = time);
        };
        assert!(!accepts("a", poll) && accepts("a", plan) && !accepts("b", poll));
        assert!(!accepts("a", &LoadStep::Prepare { index: 2, count: 2 }));
        // However slowly this test runs, the last request is recent.
        set_received(monotonic_now() + LEASE);
        assert!(!accepts("b", plan));
        set_received(monotonic_now() - PAUSE_AFTER);
        assert!(accepts("b", plan) && !accepts("a", poll));
        set_received(monotonic_now() - LEASE);
        assert!(!accepts("b", poll));
    }
}

//! Runs the configured backups, the archive and this node's uploads on their own thread.
//!
//! Invariant: the node keeps serving whatever is wrong with the target, the key file or the credentials. The error is
//! logged, appears in `status` and the metrics until it is resolved, and the work is retried.
//! Another node takes over meanwhile, even if this thread hangs.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use annulus_backup::archive::INTERVAL;
use annulus_backup::catalog::Catalog;
use annulus_backup::cluster::monotonic_now;
use annulus_backup::create::BackupOptions;
use annulus_backup::internal::{is_awaiting_nodes, record_restart, reporting_catalog};
use annulus_backup::loader::Loader;
use annulus_backup::memory::Memory;
use annulus_backup::schedule::{
    Archiver, CHECK_INTERVAL, Event, Plan, UnbrokenFrom, pause_after, wait,
};
use annulus_backup::session::{Session, keep_leases};
use annulus_backup::target::{Key, Target};
use annulus_backup::uploader::{UploadWorker, Uploader};
use annulus_backup::{BackupError, Connector, lower_thread_priority};
use annulus_engine::driver::host_clocks;
use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_net::client::{Access, ClientOptions};
use annulus_node::metadata::authority::Authority;
use annulus_node::metadata::users::operators;
use annulus_node::units::Size;
use annulus_tuning::terminal::secret_file_name;
use futures_util::future::{join, join3, select};

use crate::backup::attempts::{Attempts, Suspect};
use crate::error::NodeError;
use crate::node::{Node, State};
use annulus_config::Backups;

/// Timeout of a read of a file's part, which may wait for the disk.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The threads of backups have a low priority, and can wait for seconds on a busy host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after the first failed backup, whose cause is often brief. It doubles with each further failure.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(5);
const RECOVERY_POLL: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// After a hang of this length, the nodes may release the snapshots of the backup that hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(300);
pub(crate) const THREAD_NAME: &str = "annulus-backup";

/// Lets the node take part in restores, and returns the memory that they share with backups. Call it before the shards
/// serve, because a restore into a new cluster can begin at once.
pub(crate) fn prepare(node: &Arc<Node>) -> Option<Arc<Memory>> {
    node.config().backup.as_ref()?;
    contain_panics(node);
    let memory = Arc::new(Memory::new(node.config().backup_memory()));
    node.loader.get_or_init(|| Loader::new(Arc::clone(&memory)));
    Some(memory)
}

/// Starts the thread, if backups are configured.
pub(crate) fn start(node: &Arc<Node>, memory: Arc<Memory>) -> Option<JoinHandle<()>> {
    let backups = node.config().backup.clone()?;
    node.update_backups(|health| {
        health.archived = backups.archive.then(monotonic_now);
        health.responded = Some(monotonic_now());
    });
    let (uploader, worker) = Uploader::with_worker();
    node.uploader.get_or_init(|| uploader);
    let own = Arc::clone(node);
    let started =
        tokio::runtime::Builder::new_current_thread().enable_all().build().and_then(|runtime| {
            std::thread::Builder::new().name(THREAD_NAME.into()).spawn(move || {
                lower_thread_priority();
                runtime.block_on(Scheduler::new(&own, &backups, memory).run(worker));
            })
        });
    started.inspect_err(|error| report_stop(node, &error.to_string())).ok()
}

/// Gives an interrupted backup the time to release its lock, and the files on the other nodes.
#[expect(clippy::disallowed_methods, reason = "the shards have ended")]
pub(crate) fn finish(thread: &JoinHandle<()>) {
    let began = monotonic_now();
    while !thread.is_finished() && began.elapsed() < STOP_TIMEOUT {
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The storage library panics on some malformed responses, and a panic aborts the process as soon as the hook
/// returns. On the backup thread, which holds no state of the shards, the hook therefore never returns.
fn contain_panics(node: &Arc<Node>) {
    let (node, log) = (Arc::downgrade(node), std::panic::take_hook());
    std::panic::set_hook(Box::new(move |panic| {
        log(panic);
        if std::thread::current().name() != Some(THREAD_NAME) {
            return;
        }
        if let Some(node) = node.upgrade() {
            node.loader.get().into_iter().for_each(Loader::abandon);
            report_stop(
                &node,
                "internal error; see the log, and check the bucket's credentials and endpoint",
            );
        }
        loop {
            std::thread::park();
        }
    }));
}

fn report_stop(node: &Node, cause: &str) {
    let error = format!("backups have stopped until this node is restarted: {cause}");
    tracing::error!("{error}");
    node.update_backups(|health| health.backup_error = Some(error));
}

struct Scheduler<'a> {
    node: &'a Node,
    backups: &'a Backups,
    /// `None` until it could be opened, and after a failed backup: the key file or a credentials file may have been fixed.
    target: RefCell<Option<Target>>,
    catalog: Rc<Catalog>,
    session: Rc<Session>,
    unbroken_from: Option<UnbrokenFrom>,
    retry_pause: Cell<Duration>,
    backup_attempts: Attempts,
    archive_attempts: Attempts,
}

impl<'a> Scheduler<'a> {
    fn new(node: &'a Arc<Node>, backups: &'a Backups, memory: Arc<Memory>) -> Scheduler<'a> {
        let own = Arc::clone(node);
        let session = Session::stopped_by(move || own.state() == State::Draining);
        let own = Arc::clone(node);
        let report = move |is_own| own.update_backups(|it| it.progress.owns_target = is_own);
        Scheduler {
            node,
            backups,
            target: RefCell::default(),
            catalog: Rc::new(reporting_catalog(report)),
            session: Rc::new(session.with_memory(memory)),
            unbroken_from: backups.archive.then(Rc::default),
            retry_pause: Cell::new(RETRY_PAUSE_MIN),
            backup_attempts: Attempts::default(),
            archive_attempts: Attempts::default(),
        }
    }

    async fn run(&self, worker: UploadWorker) {
        let session = &*self.session;
        if self.backups.archive {
            // The journals must outlast a target that is down when this node starts.
            self.node.backups().progress.resumed.iter().for_each(|series| session.lease(series));
        }
        let backing_up = async {
            while !session.is_stopped() {
                let was_complete = self.is_cluster_complete();
                let pause = self.back_up().await.min(CHECK_INTERVAL);
                let waiting = wait(session, self.unbroken_from.as_ref(), pause);
                match self.node.backups().backup_error.is_some() {
                    true => {
                        _ = select(pin!(waiting), pin!(self.await_recovery(was_complete))).await
                    }
                    false => waiting.await,
                }
            }
        };
        let archiving = async {
            while self.backups.archive && !session.is_stopped() {
                wait(session, None, INTERVAL).await;
                self.archive().await;
            }
        };
        let work = async {
            if self.backups.archive {
                self.archive().await;
            }
            join(backing_up, archiving).await;
        };
        let open = || Target::open(&self.backups.target, key(self.backups)?, false);
        let work = join3(self.record_restart(), work, worker.run(&self.session, open));
        // The archive's journals stay open when this node stops: the next node continues them.
        let is_abandoned = || self.node.backups().hang().is_some_and(|it| it > HANG_TIMEOUT);
        let leases =
            keep_leases(|| connector(self.node, &self.session).ok().filter(|_| !is_abandoned()));
        select(pin!(work), pin!(join(leases, self.watch_target()))).await;
    }

    /// Probes the target while it is in doubt. A probe has no timeout, so a mount that hangs blocks only one thread.
    async fn watch_target(&self) {
        let mut error = None;
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let (now, was_unusable) = (monotonic_now(), error.is_some());
            if self.backup_attempts.take_doubt(now)
                | self.archive_attempts.take_doubt(now)
                | was_unusable
            {
                error = async { self.plan()?.probe().await }.await.err().map(|it| it.to_string());
            }
            if let Some(error) = error.as_ref().filter(|_| !was_unusable) {
                tracing::warn!(
                    error,
                    "this node cannot make backups; another node takes over if it can"
                );
            }
            self.node.update_backups(|health| {
                (health.probe_error, health.responded) = (error.clone(), Some(monotonic_now()));
            });
        }
    }

    /// `is_excused`: another node would probably have failed too.
    fn note_failure(&self, attempts: &Attempts, is_excused: bool) {
        let suspect = if is_excused || !self.is_cluster_complete() {
            Suspect::Cluster
        } else {
            Suspect::ThisNode
        };
        if self.node.backups().probe_error.is_some() {
            // The node is not chosen anyway. Its key file or credentials file may be fixed before the next probe.
            self.target.take();
            attempts.end();
        } else if attempts.fail(monotonic_now(), suspect) {
            self.node.update_backups(|health| health.yielded_us = Some(host_clocks().wall.0));
        }
    }

    fn is_cluster_complete(&self) -> bool {
        self.node.monitor().are_all_complete(self.node)
    }

    /// Waits until every node is back with its data, or the target is usable again. A backup that has failed is then
    /// worth repeating at once.
    async fn await_recovery(&self, was_complete: bool) {
        let mut was_unusable = false;
        while was_complete || !self.is_cluster_complete() {
            let is_unusable = self.node.backups().probe_error.is_some();
            if std::mem::replace(&mut was_unusable, is_unusable) && !is_unusable {
                break;
            }
            tokio::time::sleep(RECOVERY_POLL).await;
        }
        self.retry_pause.set(RETRY_PAUSE_MIN);
    }

    /// Built for each use: options and the cluster's secret may have changed.
    fn plan(&self) -> Result<Plan, BackupError> {
        let target = match &mut *self.target.borrow_mut() {
            Some(target) => target.clone(),
            none => {
                none.insert(Target::open(&self.backups.target, key(self.backups)?, true)?).clone()
            }
        };
        let config = self.node.live_config();
        let backups = config.backup.as_ref().unwrap_or(self.backups);
        let connector = connector(self.node, &self.session)
            .map_err(|error| BackupError::Failed(error.to_string()))?;
        let mut options = BackupOptions::default();
        (options.keep, options.rate) = (backups.keep, backups.rate);
        options.users = self.node.settings.backup_users();
        let mut plan =
            Plan::new(connector, target, Rc::clone(&self.catalog), options, backups.every);
        plan.own = self.node.identity().map(|identity| identity.node.0);
        plan.unbroken_from.clone_from(&self.unbroken_from);
        Ok(plan)
    }

    /// Makes a backup if one is due. Returns when to check again.
    async fn back_up(&self) -> Duration {
        let (attempts, was_complete, mut is_deferred) =
            (&self.backup_attempts, self.is_cluster_complete(), false);
        attempts.begin(monotonic_now());
        let mut report = |event| {
            is_deferred |= matches!(event, Event::Deferred);
            self.record(event);
        };
        let due = async { self.plan()?.back_up_if_due(&mut report).await }.await;
        if let Err(error) = &due {
            self.note_failure(attempts, self.session.take_lock_failure() || !was_complete);
            self.node.update_backups(|health| health.backup_error = Some(error.to_string()));
        } else {
            attempts.end();
            if !(is_deferred && attempts.has_yielded.get()) {
                attempts.has_yielded.set(false);
                self.node.update_backups(|health| health.backup_error = None);
            }
        }
        // The error of a node that has yielded is withdrawn once it finds another node's backup.
        let due = due.map(|it| if attempts.has_yielded.get() { it.min(INTERVAL) } else { it });
        let pause = self.retry_pause.replace(RETRY_PAUSE_MIN);
        due.unwrap_or_else(|error| {
            tracing::warn!(trouble = %error, "backup failed; retrying");
            self.target.take();
            self.retry_pause.set((2 * pause).min(CHECK_INTERVAL));
            pause_after(&error).min(pause)
        })
    }

    fn record(&self, event: Event) {
        match event {
            Event::Newest(begun) => self.node.update_backups(|health| {
                let begun_unix_us =
                    begun.map_or(0, |begun| begun.0.saturating_add(EPOCH_UNIX_MICROS));
                if health.begun_unix_us != begun_unix_us {
                    (health.begun_unix_us, health.retention_error) = (begun_unix_us, None);
                }
            }),
            Event::Compared(error) => self.node.update_backups(|health| {
                let error = error.map(|error| error.to_string());
                if let (Some(error), None) = (&error, &health.target_error) {
                    tracing::warn!("{error}");
                }
                health.target_error = error;
            }),
            Event::Made(summary) => {
                tracing::info!(
                    backup = summary.backup.name,
                    size = %Size(summary.backup.bytes()).rounded(),
                    copied = %Size(summary.copied).rounded(),
                    "a backup was made"
                );
                if let Some(spread_ms) = summary.backup.spread_ms {
                    tracing::warn!(
                        spread_ms,
                        "the nodes replied too slowly to be backed up at a single instant"
                    );
                }
                let errors =
                    summary.backup.damage_error().into_iter().chain(summary.retention_error);
                let error = errors.map(|it| it.to_string()).reduce(|a, b| format!("{a}; {b}"));
                error.iter().for_each(|error| tracing::warn!("{error}"));
                self.node.update_backups(|health| health.retention_error = error);
            }
            _ => {}
        }
    }

    /// Until the archive has passed this node's last stop, only the node knows that it has accepted writes since.
    async fn record_restart(&self) {
        let Some(identity) = self.node.identity() else { return };
        while !self.session.is_stopped() {
            let progress = self.node.backups().progress;
            if !progress.is_awaited || progress.found.is_empty() {
                return;
            }
            let (session, id) = (&self.session, identity.node.0);
            match async { record_restart(&self.plan()?.target, session, id, &progress.found).await }
                .await
            {
                // A target that is not mounted yet seems to contain no stop.
                Ok(()) if progress.owns_target => return,
                Ok(()) => {}
                Err(error) => {
                    tracing::info!(%error, "cannot record the start of this node in the target; retrying");
                }
            }
            wait(session, None, INTERVAL).await;
        }
    }

    async fn archive(&self) {
        if self.session.is_stopped() {
            return;
        }
        let (attempts, was_complete, began) =
            (&self.archive_attempts, self.is_cluster_complete(), monotonic_now());
        attempts.begin(began);
        let stepped = async { self.plan()?.archive().await }.await;
        let is_continued =
            self.node.backups().progress.stored_at.is_some_and(|it| it.elapsed() < 2 * INTERVAL);
        match stepped {
            Ok(Archiver::Other) if attempts.has_yielded.get() && !is_continued => attempts.end(),
            Ok(archiver) => self.node.update_backups(|health| {
                attempts.end();
                attempts.has_yielded.set(false);
                health.archived = (archiver == Archiver::ThisProcess).then_some(began);
                health.archive_error = None;
            }),
            // The stop stores those writes, and logs the outcome.
            Err(_) if self.session.is_stopped() => attempts.end(),
            Err(error) => {
                tracing::warn!(trouble = %error, "the archive is missing the final writes");
                self.note_failure(attempts, !was_complete || is_awaiting_nodes(&self.session));
                self.node.update_backups(|health| {
                    health.archived.get_or_insert(began);
                    health.archive_error =
                        Some(format!("the archive is missing the latest writes: {error}"));
                });
            }
        }
    }
}

pub(crate) fn key(backups: &Backups) -> Result<Option<Key>, BackupError> {
    let Some(path) = &backups.key_file else { return Ok(None) };
    Key::read(path).map(Some).map_err(|error| {
        let why = error.to_string().replace(&*path.to_string_lossy(), &secret_file_name(path));
        BackupError::Usage(format!("cannot use backup-key-file: {why}"))
    })
}

/// Reaches the cluster as its operator.
pub(crate) fn connector(node: &Node, session: &Rc<Session>) -> Result<Connector, NodeError> {
    let (schema, identity) = (node.schema(), node.identity().ok_or(NodeError::Starting)?);
    let mut login = operators(schema.secrets(), identity.secret).swap_remove(0);
    if let Some(secret) = schema.secrets().first() {
        login.authority = Some(Authority::of(secret)?.fingerprint()?);
    }
    let options = ClientOptions {
        timeout: TIMEOUT,
        connect_timeout: CONNECT_TIMEOUT,
        name: "annulus-backup".to_owned(),
        ..ClientOptions::new([node.client_address()])
    };
    Ok(Connector::new(options, Access { tls: None, login: Some(login) }, Rc::clone(session)))
}

//! What the backups and the archive of one process share: the leases on the nodes' files, the rate
//! limit, the memory, and the request to stop.
//!
//! Invariant: a lease is recorded here before any node creates files for it, and is renewed until
//! it is released. If the process dies, the nodes release the files when the lease ends.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use annulus_node::commands::{BackupOf, Command, JournalStep};
use futures_util::future::LocalBoxFuture;
use futures_util::future::{Either, join_all, select};
use serde_json::Value;

use super::cluster::monotonic_now;
use super::memory::Memory;
use super::nodes::{REPLY_TIMEOUT, reach};
use super::recorder::ARCHIVE_PREFIX;
use super::{BackupError, Connector, Result};

/// Time between two renewals. A lease lasts for 90 s.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
/// How long a wait lasts before it is reported, and the time between its further reports.
const NOTICE_DELAY: Duration = Duration::from_secs(5);
const NOTICE_INTERVAL: Duration = Duration::from_secs(30);
/// How soon a request to stop is noticed.
const STOP_POLL: Duration = Duration::from_millis(50);

/// The state that the backups and the archive of one process share.
#[derive(Default)]
pub struct Session {
    /// Names of the series on the nodes.
    leases: RefCell<BTreeSet<String>>,
    /// The client addresses of the nodes, for when those that the user named are down.
    pub(super) addresses: RefCell<Vec<String>>,
    /// When the rate limit allows the next read: from a node, or with `None` from any node.
    next_reads: RefCell<BTreeMap<Option<u32>, Instant>>,
    /// Since when the archive lacks a node that it needs and that may return.
    pub(super) incomplete_since: Cell<Option<Instant>>,
    /// Held during a step of the archive.
    pub(super) stepping: futures_util::lock::Mutex<()>,
    pub(super) memory: Arc<Memory>,
    is_stopped: Option<Box<dyn Fn() -> bool>>,
    /// Without it, notices are logged.
    show_notice: Option<ShowNotice>,
    /// The notices of the last [`NOTICE_INTERVAL`].
    notices: RefCell<BTreeMap<String, Instant>>,
    /// Whether the last backup has failed to take the target's lock.
    pub(super) was_locked_out: Cell<bool>,
    /// Whether it has instead found another backup running.
    pub(super) was_target_busy: Cell<bool>,
}

type ShowNotice = Box<dyn Fn(&str)>;

/// A limit on the reads of backups and the archive together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rate {
    /// The node to which it applies; `None`: all nodes together.
    pub(super) node: Option<u32>,
    pub(super) bytes_per_second: u64,
}

/// Which leases are meant.
#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Leases {
    Backups,
    Archive,
}

impl Session {
    /// A session whose work is interrupted once `is_stopped` returns true.
    pub fn stopped_by(is_stopped: impl Fn() -> bool + 'static) -> Session {
        Session { is_stopped: Some(Box::new(is_stopped)), ..Session::default() }
    }

    /// Limits the buffers of all files that are copied at once.
    #[must_use]
    pub fn with_memory(self, memory: Arc<Memory>) -> Session {
        Session { memory, ..self }
    }

    /// Passes on what the work is waiting for.
    #[must_use]
    pub fn with_notices(self, show: impl Fn(&str) + 'static) -> Session {
        Session { show_notice: Some(Box::new(show)), ..self }
    }

    /// Whether a backup has failed to take the target's lock since the last call.
    pub fn take_lock_failure(&self) -> bool {
        self.was_locked_out.take()
    }

    /// Reports this, unless it has just been reported.
    pub(super) fn notice(&self, message: &str) {
        let mut notices = self.notices.borrow_mut();
        notices.retain(|_, at| at.elapsed() < NOTICE_INTERVAL);
        if notices.contains_key(message) {
            return;
        }
        notices.insert(message.to_owned(), monotonic_now());
        match &self.show_notice {
            Some(show) => show(message),
            None => tracing::info!("{message}"),
        }
    }

    /// Does `work`, and reports it if it takes long.
    pub(super) async fn waiting_for<T>(&self, what: &str, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            match tokio::time::timeout(NOTICE_DELAY, &mut work).await {
                Ok(output) => return output,
                Err(_) => self.notice(&format!("the backup is waiting for {what}")),
            }
        }
    }

    pub fn is_stopped(&self) -> bool {
        self.is_stopped.as_ref().is_some_and(|is_stopped| is_stopped())
    }

    /// Returns when the session is stopped.
    pub async fn stopped(&self) {
        while !self.is_stopped() {
            tokio::time::sleep(STOP_POLL).await;
        }
    }

    /// Does `work`, or drops it when the session is stopped.
    pub(crate) async fn unless_stopped<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        match select(pin!(self.stopped()), pin!(work)).await {
            Either::Left(_) => Err(BackupError::Failed("the backup was interrupted".to_owned())),
            Either::Right((done, _)) => done,
        }
    }

    /// Renews the files of this series from now on.
    pub fn lease(&self, name: &str) {
        self.leases.borrow_mut().insert(name.to_owned());
    }

    /// Stops renewing leases without telling the nodes, and returns their names.
    pub(super) fn forget(&self, which: Leases) -> Vec<String> {
        let is_meant =
            |name: &String| name.starts_with(ARCHIVE_PREFIX) == (which == Leases::Archive);
        self.leases.borrow_mut().extract_if(.., is_meant).collect()
    }

    /// Waits until `bytes` more may be read.
    pub(super) async fn pace(&self, bytes: u64, Rate { node, bytes_per_second }: Rate) {
        let now = monotonic_now();
        let due = self.next_reads.borrow().get(&node).map_or(now, |next| now.max(*next));
        let duration = Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64);
        self.next_reads.borrow_mut().insert(node, due + duration);
        if due > now {
            tokio::time::sleep(due - now).await;
        }
    }
}

/// Renews the leases of a session for ever. `connector` is called anew each time.
pub async fn keep_leases(connector: impl Fn() -> Option<Connector>) {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        if let Some(connector) = connector() {
            renew_leases(connector).await;
        }
    }
}

fn renew_leases(connector: Connector) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let names = connector.session.leases.borrow().clone();
        if names.is_empty() {
            return;
        }
        // The work that holds a lease reports nodes that cannot be reached.
        let Ok(reached) = reach(&connector).await else { return };
        let all = reached.nodes.iter().flat_map(|node| names.iter().map(move |name| (node, name)));
        join_all(
            all.map(|(node, name)| node.step::<Value>(name, JournalStep::Renew, REPLY_TIMEOUT)),
        )
        .await;
    })
}

/// Makes the nodes stop recording and delete their files. Those that cannot be reached do so when
/// the lease ends.
pub fn release(connector: &Connector, which: Leases) -> LocalBoxFuture<'_, ()> {
    Box::pin(async move {
        let names = connector.session.forget(which);
        if names.is_empty() {
            return;
        }
        let Ok(rows) = super::nodes::rows(connector).await else { return };
        join_all(rows.into_iter().map(async |row| {
            let Some(node) = super::nodes::Node::of_row(connector, row).await else { return };
            for name in &names {
                let command = Command::BackupDrop(BackupOf { node: node.id, name: name.clone() });
                let _ = node.call::<Value>(&command, REPLY_TIMEOUT).await;
            }
        }))
        .await;
    })
}

//! Keeps the archive complete while this node stops and starts.
//!
//! ```text
//! stop    each shard suspends its journals in a file; the node stores a copy of them in the target
//! start   each shard resumes its journals; `/ready` fails until the archive has stored one of them
//! join    the next step opens the node's first journal; `/ready` fails until the archive has stored it
//! ```
//!
//! Invariant: a suspended series is resumed at most once, before the shard accepts a write. Neither a stop nor
//! readiness waits for the target without a limit.

use std::collections::BTreeSet;
use std::io;
use std::sync::mpsc;
use std::time::Duration;

use annulus_backup::BackupError;
use annulus_backup::internal::{add_users, record_crash};
use annulus_backup::recorder::Recorder;
use annulus_backup::stops::{StoppedNode, store_without_journal};
use annulus_backup::target::Target;
use annulus_engine::driver::{RingDisk, ShardRuntime, host_clocks};
use annulus_engine::shard::Shard;
use annulus_node::commands::JOURNAL_DIR;

use crate::backup::collection::may_be_partial;
use crate::backup::schedule::{THREAD_NAME, key};
use crate::backup::suspended::{self, directory, file_name, is_standalone, read, series_in};
use crate::layout::BACKUP_PREFIX;
use crate::node::Node;
use crate::snapshots::linked;

/// The least time for storing the last writes, even after a slow drain.
const STORE_TIMEOUT_MIN: Duration = Duration::from_millis(300);
/// The same if a stalled drive has used up the time of the stop. The process cannot exit before that drive replies.
const STALLED_STORE_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) fn is_configured(node: &Node) -> bool {
    node.config().backup.as_ref().is_some_and(|it| it.archive)
}

/// The recorder of a shard that has just been opened, with the series that it suspended at its last stop.
pub(crate) fn resume(
    node: &Node,
    runtime: &ShardRuntime,
    shard: &Shard<RingDisk, ShardRuntime>,
) -> Recorder<RingDisk, ShardRuntime> {
    let (mut recorder, number) = (Recorder::new(runtime.clone()), shard.identity().shard);
    // A node that has joined has no series yet, even if it has restarted since.
    if is_configured(node) && node.has_other_members() {
        node.update_backups(|health| health.progress.is_awaited = true);
    }
    linked::remove_orphans(node, number as usize);
    if let Err(error) = suspended::gather(node, number) {
        tracing::warn!(shard = number, %error, "cannot move the archive's journal to the shard's drive");
    }
    for name in series_of(node) {
        let dir = directory(node, &name, number);
        node.update_backups(|health| {
            health.progress.is_awaited = !is_standalone(node);
            health.progress.found.insert(name.clone());
        });
        let Some(suspended) = read(node, &dir, number) else { continue };
        let journals = dir.join(JOURNAL_DIR);
        let resumed = std::fs::remove_file(dir.join(file_name(number)))
            .map_err(|error| annulus_engine::Error::io("remove", &dir, error))
            .and_then(|()| recorder.resume(shard, &node.schema(), (&name, &journals), suspended));
        match resumed {
            Ok(()) => node.update_backups(|health| _ = health.progress.resumed.insert(name)),
            Err(error) => {
                tracing::warn!(shard = number, %error, "cannot continue the archive's journal");
            }
        }
    }
    recorder
}

/// Saves the series of a shard that has been closed. The thread has no other work, so it may block.
pub(crate) async fn suspend(
    node: &Node,
    recorder: Recorder<RingDisk, ShardRuntime>,
    shard: &Shard<RingDisk, ShardRuntime>,
    closed: &annulus_engine::Result<()>,
) {
    let number = shard.identity().shard;
    for (name, suspended) in recorder.suspend(shard).await {
        if let Some(empty) = suspended.as_ref().ok().filter(|it| !it.has_files()) {
            let key = (name.clone(), number);
            node.update_backups(|it| _ = it.progress.empty_journals.insert(key, empty.clone()));
        }
        let series = closed.clone().and(suspended).map_err(|it| io::Error::other(it.to_string()));
        if let Err(error) = series.and_then(|it| suspended::save(node, &name, number, &it)) {
            tracing::warn!(shard = number, %error, "cannot keep this shard's journal for its next start");
        }
    }
}

/// Copies the suspended journals to the target after the shards have ended, and logs the outcome.
pub(crate) fn store_last_writes(node: &Node, timeout: Duration) {
    let (Some(identity), all) = (node.identity(), series_of(node)) else { return };
    if all.is_empty() && !is_configured(node) {
        return;
    }
    let progress = node.backups().progress;
    let stopped = all.into_iter().filter_map(|name| {
        let shards = (0..identity.shard_count).map(|shard| {
            let dir = directory(node, &name, shard);
            let empty = progress.empty_journals.get(&(name.clone(), shard)).cloned();
            empty.or_else(|| read(node, &dir, shard)).map(|suspended| (dir, suspended))
        });
        let (shards, instance) = (Vec::from_iter(shards), *progress.instances.get(&name)?);
        let needed = if may_be_partial(node) { 1 } else { shards.len() };
        (shards.iter().flatten().count() >= needed)
            .then(|| StoppedNode::new(identity.cluster, identity.node.0, name, instance, shards))
    });
    let mut stopped: Vec<StoppedNode> = stopped.collect();
    if node.settings.backup_users() {
        stopped.iter_mut().for_each(|it| add_users(it, &node.schema()));
    }
    let is_stalled = node.drives().iter().any(|it| it.state.stalled_seconds() > 0);
    let timeout = timeout.max(if is_stalled && may_be_partial(node) {
        STALLED_STORE_TIMEOUT
    } else {
        STORE_TIMEOUT_MIN
    });
    let (cluster, id) = (identity.cluster, identity.node.0);
    let now = node.clock().wall_at(host_clocks().steady_us);
    // A node whose shards have not all opened has accepted no write, so its previous stop still holds.
    let may_store_empty = is_configured(node)
        && !node.is_provisional()
        && (progress.owns_target || !(is_standalone(node) || progress.found.is_empty()));
    let store_empty = async move |target: Target| match progress.owns_target {
        true => store_without_journal(&target, cluster, id, now).await,
        false => record_crash(&target, cluster, id, &progress.found).await,
    };
    if stopped.is_empty() {
        tracing::warn!("the last writes of this node are not archived: it has no complete journal");
        if may_store_empty && let Err(error) = store_within(node, timeout, store_empty) {
            tracing::warn!(%error, "cannot record that in the target; a restore will not report it");
        }
        return;
    }
    let lacks_shards = node.require_all_drives().is_err();
    let stored = store_within(node, timeout, async move |target| {
        for series in &stopped {
            if series.store(&target).await? {
                return Ok(());
            }
        }
        // The node may have archived elsewhere, as in the directory under a volume that was mounted late.
        let refusal = format!("{target} does not contain this node's archive");
        if may_store_empty {
            store_empty(target).await?;
        }
        Err(BackupError::Negative(refusal))
    });
    match stored {
        Ok(()) if lacks_shards => {
            tracing::info!("archived the last writes of this node's working drives")
        }
        Ok(()) => tracing::info!("archived the last writes of this node"),
        Err(error) => tracing::warn!(
            %error,
            "the last writes of this node are not archived; they stay in its data directory until its next start"
        ),
    }
}

/// Stores on a thread of its own, which is abandoned at the timeout: a file system can block for ever.
fn store_within(
    node: &Node,
    timeout: Duration,
    store: impl AsyncFnOnce(Target) -> Result<(), BackupError> + Send + 'static,
) -> Result<(), BackupError> {
    let no_option = || BackupError::Usage("this node has no `backup` option".to_owned());
    let backups = node.config().backup.clone().ok_or_else(no_option)?;
    let failed = |error: io::Error| BackupError::Failed(error.to_string());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let (runtime, (sender, receiver)) = (runtime.map_err(failed)?, mpsc::channel());
    let store = async move || store(Target::open(&backups.target, key(&backups)?, false)?).await;
    let work = move || _ = sender.send(runtime.block_on(store()));
    std::thread::Builder::new().name(THREAD_NAME.into()).spawn(work).map_err(failed)?;
    let late = format!("the target did not accept them within {:.1} s", timeout.as_secs_f32());
    receiver.recv_timeout(timeout).unwrap_or(Err(BackupError::Failed(late)))
}

/// Whether this node has recorded journals for an archive.
pub(crate) fn has_series(node: &Node) -> bool {
    !series_of(node).is_empty()
}

/// The names of the archives' series on this node's drives.
fn series_of(node: &Node) -> BTreeSet<String> {
    crate::snapshots::dirs_of(node).iter().flat_map(|dir| series_in(dir, BACKUP_PREFIX)).collect()
}

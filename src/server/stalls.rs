//! Watches work that waits for a drive, so that a stall neither blocks the other drives nor leaves clients with an old
//! schema.
//!
//! Invariant: a node with one drive always waits for it.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use annulus_engine::driver::{RingDisk, ShardRuntime};
use annulus_engine::runtime::{Class, Runtime as _};
use annulus_node::metadata::namespaces::Schema;
use futures_channel::oneshot;
use futures_util::future::{Either, join_all, select};

use crate::node::Node;
use crate::node::drives::Drive;
use crate::service_error::ServiceError;

/// How often waiting work checks its drives, in nanoseconds.
const CHECK_NANOS: u64 = 250_000_000;

/// Runs work that needs these drives, and abandons it if the node continues without one of them.
pub(crate) async fn unless_stalled<T>(
    node: &Node,
    runtime: &ShardRuntime,
    drives: &[&Drive],
    work: impl Future<Output = Result<T, ServiceError>>,
) -> Result<T, ServiceError> {
    let check = || {
        let stalled = drives.iter().find(|it| it.state.stalled_seconds() > 0);
        let stalled = stalled.filter(|_| node.tolerates_failed_drives());
        stalled.map_or(Ok(()), |drive| Err(ServiceError::FailedDrive(drive.dir().to_owned())))
    };
    with_checks(runtime, check, work).await
}

/// Runs the work that stores a schema of this epoch. While stalled drives prevent that, the node refuses clients, because
/// it would miss new namespaces and admit dropped users.
pub(crate) async fn while_storing(
    node: &Node,
    runtime: &ShardRuntime,
    epoch: u64,
    work: impl Future<Output = Result<(), ServiceError>>,
) -> Result<(), ServiceError> {
    let check = || {
        if node.drives().iter().all(|it| it.state.stalled_seconds() > 0)
            && node.has_other_members()
            && epoch > node.schema().epoch()
        {
            node.monitor().note_unstored_schema(epoch);
        }
        Ok(())
    };
    with_checks(runtime, check, work).await
}

/// Stores the schema on each working drive. One is enough, because a start uses the newest copy.
pub(crate) async fn save_schema(
    node: &Arc<Node>,
    disk: &RingDisk,
    runtime: &ShardRuntime,
    schema: &Schema,
) -> Result<(), ServiceError> {
    node.check_directories();
    let (dirs, schema) = (node.writable_dirs(), Rc::new(schema.clone()));
    let drives = node.drives().iter().enumerate().filter(|(_, drive)| dirs.contains(&drive.dir()));
    let saves = drives.map(|(index, drive)| {
        let (reply, replied) = oneshot::channel();
        let (shared, disk, schema) = (Arc::clone(node), disk.clone(), Rc::clone(&schema));
        // An abandoned write must keep its lock, because the drive may still carry it out.
        runtime.spawn(Class::Foreground, async move {
            let _ = reply.send(save_on(&shared.drives()[index], &disk, &schema).await);
        });
        let saved = async { replied.await.map_err(|_| ServiceError::ShardStopped)? };
        async move { unless_stalled(node, runtime, &[drive], saved).await }
    });
    let mut results = join_all(saves).await;
    if results.iter().all(Result::is_err) {
        return results.pop().unwrap_or(Err(ServiceError::Starting));
    }
    for error in results.into_iter().filter_map(Result::err) {
        tracing::warn!(%error, "cannot store the cluster's metadata on one drive");
    }
    Ok(())
}

async fn save_on(drive: &Drive, disk: &RingDisk, schema: &Schema) -> Result<(), ServiceError> {
    let mut saved_epoch = drive.saved_epoch.lock().await;
    if schema.epoch() >= *saved_epoch {
        schema.save(disk, drive.dir()).await?;
        *saved_epoch = schema.epoch();
    }
    Ok(())
}

/// Runs `work` until it ends or a periodic check fails.
async fn with_checks<T>(
    runtime: &ShardRuntime,
    check: impl Fn() -> Result<(), ServiceError>,
    work: impl Future<Output = Result<T, ServiceError>>,
) -> Result<T, ServiceError> {
    let mut work = pin!(work);
    loop {
        check()?;
        let pause = runtime.sleep_until(runtime.now().after_nanos(CHECK_NANOS));
        if let Either::Left((result, _)) = select(work.as_mut(), pin!(pause)).await {
            return result;
        }
    }
}

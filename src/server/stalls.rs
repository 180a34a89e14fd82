//! Keeps work that began on a drive before it stalled from blocking a node whose other drives still work.
//!
//! Invariant: a node with one drive always waits for it.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use annulus_engine::driver::{RingDisk, ShardRuntime};
use annulus_engine::runtime::{Class, Runtime as _};
use annulus_node::health::Fault;
use annulus_node::metadata::namespaces::Schema;
use futures_channel::oneshot;
use futures_util::future::{Either, join_all, select};

use crate::node::Node;
use crate::node::drives::Drive;
use crate::service_error::ServiceError;

/// How often waiting work checks its drives, in nanoseconds.
const CHECK_NANOS: u64 = 250_000_000;

/// Runs work that needs these drives, and abandons it if the node continues without one of them.
pub(crate) async fn unless_stalled<'a, T>(
    node: &Node,
    runtime: &ShardRuntime,
    drives: impl IntoIterator<Item = &'a Drive> + Copy,
    work: impl Future<Output = Result<T, ServiceError>>,
) -> Result<T, ServiceError> {
    let mut work = pin!(work);
    loop {
        let stalled = drives.into_iter().find(|it| it.state.faults().contains(Fault::DiskStalled));
        if let Some(drive) = stalled.filter(|_| node.tolerates_failed_drives()) {
            return Err(ServiceError::FailedDrive(drive.dir().to_owned()));
        }
        let check = runtime.sleep_until(runtime.now().after_nanos(CHECK_NANOS));
        if let Either::Left((result, _)) = select(work.as_mut(), pin!(check)).await {
            return result;
        }
    }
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
        unless_stalled(node, runtime, [drive], saved)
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

//! Executes `backup.load` (`commands/load.rs`), and starts the thread on which this node loads its share of a restore.
//!
//! Invariant: the share is read from this node's configured target only. Its threads have a low priority, and a panic
//! on them does not end the node (`schedule.rs`).

use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use annulus_backup::loader::LoadJob;
use annulus_backup::target::Target;
use annulus_backup::{BackupError, lower_thread_priority};
use annulus_config::Backups;
use annulus_node::commands::LoadRequest;
use serde_json::json;

use crate::backup::readers::unpin;
use crate::backup::schedule::{THREAD_NAME, connector, key};
use crate::backup::snapshots::directory_of;
use crate::node::Node;
use crate::node::requests::Reply;
use crate::service_error::ServiceError;

/// A load ends when the drive with its temporary files has stalled for this long. A brief stall must not end it, because
/// one process then loads its whole share.
const STALLED_SECONDS_MAX: u32 = 15;

pub(crate) fn execute(node: &Arc<Node>, request: &LoadRequest) -> Reply {
    // Not in `TMPDIR`, which is often in memory.
    let dir = directory_of(node, request.node, &request.name)?;
    let configured = node.loader.get().zip(node.config().backup.as_ref());
    let (loader, backups) = configured.ok_or(ServiceError::NoBackupTarget)?;
    if node.drive_of(0).state.stalled_seconds() > STALLED_SECONDS_MAX {
        loader.abandon();
        return Err(ServiceError::FailedDrive(node.config().data_dir.clone()));
    }
    let start = |job| spawn(Arc::clone(node), backups.clone(), dir, job);
    let report = loader.execute(&request.name, &request.step, start);
    Ok(json!(report.map_err(ServiceError::Backup)?).to_string().into())
}

fn spawn(node: Arc<Node>, backups: Backups, dir: PathBuf, job: LoadJob) -> io::Result<()> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().thread_name(THREAD_NAME).build()?;
    let open = move || {
        let connector = connector(&node, &Rc::default());
        let connector = connector.map_err(|error| BackupError::Failed(error.to_string()))?;
        Ok((Target::open(&backups.target, key(&backups)?, false)?, connector))
    };
    let work = move || {
        unpin();
        lower_thread_priority();
        job.run(runtime, &dir, open);
    };
    std::thread::Builder::new().name(THREAD_NAME.into()).spawn(work).map(drop)
}

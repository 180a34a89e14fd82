//! Transfer of records between replicas, page by page.
//!
//! ```text
//! session.rs    requests the pages of a partition
//! catch_up.rs   fetches writes that this replica has missed
//! rebuild.rs    fetches a range that cannot be read here
//! repair.rs     compares replicas that should be equal, and repairs differences
//! ```

pub(crate) mod catch_up;
mod page;
pub(crate) mod rebuild;
pub(crate) mod repair;
pub(crate) mod session;
mod throttle;

use std::cell::RefCell;
use std::rc::Rc;

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::repair::{ReadId, Repairer};
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;

use crate::Replication;
use crate::anti_entropy::streaming::catch_up::{MergedPage, send_page};
use crate::context::Context;
use crate::context::done::{Service, ServiceResult};

/// The result of a task of these services.
pub(crate) enum StreamingResult {
    /// A page was read for a replica that catches up.
    SyncServed { to: PeerShard, page: annulus_engine::Result<Vec<u8>> },
    /// A page of a catch-up was merged, and all of it is visible.
    SyncMerged { id: u64, merged: annulus_engine::Result<MergedPage> },
    /// A scan for the Merkle trees of repair has ended.
    RepairRead { repairer: Rc<RefCell<Repairer>>, id: ReadId, read: annulus_engine::Result<u64> },
    /// Records from a repair were merged.
    RepairMerged { from: PeerShard, id: u64, merged: annulus_engine::Result<u64> },
    /// A task of a rebuild has ended, and has left its result with its attempt.
    Rebuilt { id: u64 },
}

impl ServiceResult for StreamingResult {
    const SERVICE: Service = Service::Streaming;
}

impl StreamingResult {
    pub(crate) fn finish<D: Disk, R: Runtime>(
        self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
    ) {
        let Replication { anti_entropy, catch_up, repair, rebuild, replica, .. } = replication;
        match self {
            Self::SyncServed { to, page } => send_page(cx, to, page),
            Self::SyncMerged { id, merged } => {
                catch_up.merged(cx, &mut replica.tracking, id, merged);
                // The next catch-up after a bulk one begins in this loop iteration.
                if replica.tracking.continues_bulk() {
                    anti_entropy.next_exchange = cx.now;
                }
            }
            Self::RepairRead { repairer, id, read } => repair.read_done(cx, &repairer, id, read),
            Self::RepairMerged { from, id, merged } => repair.merged(cx, from, id, merged),
            Self::Rebuilt { id } => rebuild.task_done(cx, id),
        }
    }
}

//! Fetches the stored bytes of limited namespaces of which this node has no replica, for example in another data centre.
//!
//! A node estimates the size of a namespace from its own replicas (`context/sizes.rs`). Without any, it would admit
//! writes beyond the storage quota, so its first shard requests the estimate of a node that has some.
//!
//! Invariant: at most one request per placement group is in flight, and a node reports only what it has counted itself.

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, PlacementGroup};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::metadata::member_commands::STORED_BYTES;
use crate::replication::Replication;
use crate::replication::coordinator::forward::PendingReply;

/// Interval between two requests, and the timeout of each, in nanoseconds.
const POLL_NANOS: u64 = 1_000_000_000;

/// Stored bytes by the first ID of each namespace.
type Report = BTreeMap<u32, u64>;

/// The reply to another node's request.
pub(super) fn report<D: Disk, R: Runtime>(cx: &Context<D, R>) -> Report {
    cx.watched.quotas.with_storage_limit().map(|it| (it.first_id.0, it.counted_bytes())).collect()
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct StoredBytesPoll {
    next: Instant,
    pending: Vec<(PlacementGroup, PendingReply)>,
}

impl StoredBytesPoll {
    /// Applies the replies that have arrived, and sends the next requests if they are due.
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
    ) {
        if cx.now < self.next || cx.map.own() != 0 {
            return;
        }
        self.next = cx.now.after_nanos(POLL_NANOS);
        for (group, mut pending) in self.pending.drain(..) {
            // Without a reply, the last estimate remains.
            if let Ok(Some((Status::OK, body))) = pending.try_recv()
                && let Ok(report) = serde_json::from_slice(&body)
            {
                apply(cx, group, &report);
            }
        }
        let accounts = cx.watched.quotas.with_storage_limit();
        let groups: BTreeSet<_> = accounts.map(|it| it.first_id.placement_group()).collect();
        for group in groups {
            let topology = &cx.network.topology;
            let partitions = || topology.partitioning().partitions_of(group);
            if partitions().any(|partition| topology.is_replica(partition)) {
                apply(cx, group, &Report::new());
                continue;
            }
            let mut replicas = partitions().flat_map(|partition| topology.replicas(partition));
            let node = replicas.find(|node| cx.network.peers.contains_key(node)).copied();
            let send =
                |node| replication.forwards.send_to_member(cx, node, self.next, STORED_BYTES, "{}");
            let pending = node.and_then(send);
            self.pending.extend(pending.map(|pending| (group, pending)));
        }
    }
}

fn apply<D: Disk, R: Runtime>(cx: &Context<D, R>, group: PlacementGroup, report: &Report) {
    for account in cx.watched.quotas.with_storage_limit() {
        if account.first_id.placement_group() == group {
            account.set_reported_bytes(report.get(&account.first_id.0).copied().unwrap_or(0));
        }
    }
}

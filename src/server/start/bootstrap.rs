//! Delays the ready line of a node that is bootstrapped from a list, so that data is loaded onto the final placement.
//!
//! The node waits until the topology contains its configured location. If all nodes of the list are running, it also
//! waits until the partitions have moved to the newest placement version. The planner makes both changes
//! (`membership/rebalance/places.rs`). It then waits until all replicas are complete, which requires every node: from
//! the ready line on, the cluster survives the loss of one.
//!
//! Invariant: the wait is bounded, and no safety rule depends on it. `replacement.rs` decides when data is served.

use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use annulus_cluster::map::PLACEMENT_VERSION;
use annulus_cluster::rebalance::ClusterMap;
use annulus_node::health::Outage;

use crate::event::MainEvent;
use crate::node::Node;
use crate::pause::pause;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The longest wait.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The wait ends if no node connects and the topology does not change for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that accepts no connection within this time is not running.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits on a thread of its own, and then sends [`MainEvent::Prepared`]. Call it when the shards are open.
pub(crate) fn start(node: &Arc<Node>, sender: mpsc::Sender<MainEvent>) -> std::io::Result<()> {
    let node = Arc::clone(node);
    let work = move || {
        wait(&node);
        let _ = sender.send(MainEvent::Prepared);
    };
    std::thread::Builder::new().name("annulus-place".into()).spawn(work).map(drop)
}

fn wait(node: &Node) {
    // A script may start the next node only after this one is ready. The last node finds all others running.
    let awaits_moves = node.is_new_list_member() && are_all_running(node);
    let is_balanced =
        |map: &ClusterMap| map.placement_version() == PLACEMENT_VERSION && map.is_settled();
    let replacement = &node.admission.replacement;
    let is_complete = || replacement.is_saved_complete() && node.monitor().are_all_complete(node);
    let is_formed = || {
        node.schema().map().is_some_and(is_balanced)
            && (replacement.is_known_loss() || is_complete())
    };
    let is_done = || node.is_placed() && (!awaits_moves || is_formed());
    let progress = || (node.clients_known(), node.schema().epoch());
    let (mut waited, mut stalled, mut last) = (Duration::ZERO, Duration::ZERO, progress());
    while !is_done() && waited < TIMEOUT && stalled < STALL_TIMEOUT {
        pause(CHECK_INTERVAL);
        waited += CHECK_INTERVAL;
        let before = std::mem::replace(&mut last, progress());
        stalled = if before == last { stalled + CHECK_INTERVAL } else { Duration::ZERO };
    }
    if node.admission.replacement.awaits_nodes(&node.schema()) {
        tracing::warn!("scans and backups are refused: {}", Outage::AwaitingNodes.message());
    }
    if !node.is_placed() {
        tracing::warn!(
            "dc, rack and weight are not applied yet: all initial nodes must be up and run this version; \
             `annulus status` shows the values in effect"
        );
    }
    if awaits_moves && node.schema().map().is_some_and(|map| map.placement_version() == 1) {
        tracing::info!(
            "the cluster still has placement version 1; unless all of its nodes are new and run this version, \
             balance its shards with `annulus finalize` and `annulus rebalance`"
        );
    }
}

/// Whether all members accept connections. A node listens from its start, before its shards are open.
fn are_all_running(node: &Node) -> bool {
    let accepts = |peer: &str| {
        let mut addresses = peer.to_socket_addrs().into_iter().flatten();
        addresses.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
    };
    let own = node.identity().map(|identity| identity.node.0);
    node.schema().map().is_some_and(|map| {
        map.members.iter().all(|it| Some(it.info.id.0) == own || accepts(&it.info.peer))
    })
}

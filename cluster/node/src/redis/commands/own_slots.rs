//! Listings on the cluster port with `redis-cluster-own-slots`: each node lists the keys of its own slots, and no others.
//!
//! A client with an outdated map would miss keys. A node therefore refuses the first listing of a connection after the map
//! has changed, with an error on which some clients reload their map. `listing.rs` has the default behaviour.
//!
//! Invariant: a node replies only after all nodes that are up have confirmed the map, and are a majority.

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;

use crate::redis::RedisHandler;
use crate::redis::cluster::live_nodes::LiveNodes;
use crate::redis::cluster::{Share, map_version, own_share};
use crate::redis::connection::session::Client;

/// Records that the connection receives the current map.
pub(crate) fn note_map_read<D: Disk, R: Runtime>(
    handler: &RedisHandler<'_, D, R>,
    client: &mut Client,
) {
    let network = &handler.cx.network;
    (client.map_version, client.is_map_checked) = (map_version(handler), true);
    if let Some(from) = client.caller.from.filter(|_| network.redis_behaviour.lists_own_slots) {
        handler
            .connections
            .map_readers
            .addresses()
            .note_read(from, LiveNodes::of(handler.cx).checksum());
    }
}

/// The slots for a listing that begins now, or `None` if the client must reload its map. A connection gets that result once
/// for a change, because the client may reload the map through any other connection.
pub(crate) fn share<D: Disk, R: Runtime>(
    handler: &RedisHandler<'_, D, R>,
    client: &mut Client,
) -> Option<Share> {
    let version = map_version(handler);
    let mut is_current = std::mem::replace(&mut client.map_version, version) == version;
    let is_first = !std::mem::replace(&mut client.is_map_checked, true);
    if let Some(from) = client.caller.from.filter(|_| is_first && is_current) {
        let map = LiveNodes::of(handler.cx).checksum();
        is_current = !handler.connections.map_readers.addresses().take_outdated(from, map);
    }
    own_share(handler).filter(|_| is_current)
}

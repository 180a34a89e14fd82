//! The slot map for Redis Cluster clients: which node has which slots.
//!
//! The 16,384 slots are spread evenly over the nodes that are up, by the same rule on every node. Any node can execute any
//! command, so an outdated map still works. `redirect.rs` leads its client to the current one, and `listing.rs` keeps that
//! client's listings complete meanwhile. Both infer the client's map from `map_readers.rs` and `libraries.rs`.
//!
//! Invariant: the shares of one map contain each key exactly once.

pub(crate) mod libraries;
pub(crate) mod listing;
pub(crate) mod live_nodes;
pub(crate) mod map_addresses;
pub(crate) mod map_readers;
pub(crate) mod open_listings;
pub(crate) mod ports;
pub(crate) mod redirect;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_net::address;
use annulus_net::wire::hello::Node;
use annulus_redis::reply::Reply;
use annulus_redis::request::Arguments;
use futures_channel::oneshot;
use serde::{Deserialize, Serialize};

use crate::context::done::Done;
use crate::delivery::answer::Origin;
use crate::redis::RedisHandler;
use crate::redis::cluster::live_nodes::{LiveNodes, exchanges_maps};
use crate::redis::cluster::map_readers::{Reader, SlotMap};

pub(super) const SLOTS: usize = 16_384;
/// The pause after a failed request for the [`EarlierMaps`].
const FETCH_PAUSE_NANOS: u64 = 1_000_000_000;

/// Identifies the slot map as one shard sees it. A map that has changed and changed back gets a new version, because a
/// node may have restarted with another port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MapVersion {
    /// A hash of the IDs and addresses of all nodes.
    nodes: u64,
    availability_changes: u64,
}

/// The slots of one node: part `index` of `count` equal parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Share {
    pub(super) index: usize,
    pub(super) count: usize,
}

impl Share {
    /// The share of a node in the map of these nodes.
    pub(super) fn of(node: u32, nodes: &[u32]) -> Option<Share> {
        Some(Share { index: nodes.binary_search(&node).ok()?, count: nodes.len() })
    }

    pub(super) fn slots(self) -> Range<usize> {
        self.index * SLOTS / self.count..(self.index + 1) * SLOTS / self.count
    }

    pub(super) fn contains(self, key: &[u8]) -> bool {
        self.slots().contains(&usize::from(slot_of(key)))
    }
}

pub(crate) fn map_version<D: Disk, R: Runtime>(handler: &RedisHandler<'_, D, R>) -> MapVersion {
    let mut hasher = DefaultHasher::new();
    for node in &handler.cx.server_info.welcome.nodes {
        (node.id.0, &node.address).hash(&mut hasher);
    }
    let availability_changes = handler.cx.health().availability_changes();
    MapVersion { nodes: hasher.finish(), availability_changes }
}

/// The nodes that are up.
pub(super) fn members<D: Disk, R: Runtime>(handler: &RedisHandler<'_, D, R>) -> Vec<Member> {
    let (welcome, live) = (&handler.cx.server_info.welcome, LiveNodes::of(handler.cx));
    let ports = &handler.connections.ports;
    let member = |node: &Node| {
        let (host, port) = address::split(&node.address)?;
        let (id, is_own) = (NodeId(node.id.0), node.id == welcome.node);
        let port = ports.of(id, port.unwrap_or(address::CLIENT_PORT));
        live.contains(id).then(|| Member { id: id.0, host: host.to_owned(), port, is_own })
    };
    let mut members: Vec<Member> = welcome.nodes.iter().filter_map(member).collect();
    members.sort_by_key(|member| member.id);
    members
}

/// The slots of this node. `None` if it is not in the map, for example after it has left the cluster.
pub(super) fn own_share<D: Disk, R: Runtime>(handler: &RedisHandler<'_, D, R>) -> Option<Share> {
    Share::of(handler.cx.network.topology.own().0, &LiveNodes::of(handler.cx).ids())
}

/// Whether the nodes that are up are a majority. Only one side of a network partition is.
pub(super) fn has_majority<D: Disk, R: Runtime>(handler: &RedisHandler<'_, D, R>) -> bool {
    LiveNodes::of(handler.cx)
        .is_majority_of(handler.cx.network.topology.nodes().iter().map(|it| it.id))
}

/// Records that a client receives the current map, on all nodes.
pub(super) fn note_map_read<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    reader: Option<Reader>,
) {
    let (live, deadline) = (LiveNodes::of(handler.cx), handler.deadline());
    let map = SlotMap {
        is_majority: has_majority(handler),
        read_us: handler.cx.wall.0,
        nodes: live.ids(),
    };
    let is_new = handler.connections.map_readers.lock().note(reader, map);
    let client = reader.map(|it| it.address);
    // Without a client, each node makes the same observation itself.
    if is_new && client.is_some() && exchanges_maps(handler.cx) {
        // The client need not wait, because every listing also requests this node's record.
        drop(live.confirm(handler, client, None, deadline));
    }
}

/// The availability of the nodes when [`note_lost_nodes`] last ran.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SeenAvailability {
    changes: u64,
    node_count: usize,
    live_count: usize,
}

/// Records the remaining nodes as a map when a node goes down. ioredis forgets such a node without reading the map.
#[inline]
pub(super) fn note_lost_nodes<D: Disk, R: Runtime>(handler: &mut RedisHandler<'_, D, R>) {
    let Some(seen) = handler.connections.seen_availability else { return };
    let changes = handler.cx.health().availability_changes();
    let node_count = handler.cx.server_info.welcome.nodes.len();
    if (changes, node_count) == (seen.changes, seen.node_count) {
        return;
    }
    let live_count = LiveNodes::of(handler.cx).ids().len();
    handler.connections.seen_availability =
        Some(SeenAvailability { changes, node_count, live_count });
    let has_clients = handler.connections.map_readers.lock().maps().next().is_some();
    if has_clients && live_count < seen.live_count && has_majority(handler) {
        note_map_read(handler, None);
    }
}

/// Whether a node that has started knows the maps that clients have read before. A rolling restart must not lose them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum EarlierMaps {
    /// With the time of the next attempt.
    Missing(Instant),
    Requested,
    #[default]
    Known,
}

/// Requests the earlier maps if they are missing. Returns whether it must be called again.
pub(super) fn fetch_earlier_maps<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
) -> bool {
    let state = Rc::clone(&handler.connections.earlier_maps);
    let is_due = matches!(state.get(), EarlierMaps::Missing(at) if at <= handler.cx.now);
    if !is_due || !has_majority(handler) {
        return state.get() != EarlierMaps::Known;
    }
    let (live, deadline) = (LiveNodes::of(handler.cx), handler.deadline());
    if handler.cx.network.topology.is_alone() || !exchanges_maps(handler.cx) {
        state.set(EarlierMaps::Known);
        return false;
    }
    if live.ids().len() > 1 {
        state.set(EarlierMaps::Requested);
        let confirmed = live.confirm(handler, None, None, deadline);
        let runtime = handler.cx.runtime.clone();
        handler.cx.spawn(async move {
            state.set(match confirmed.await {
                Ok(_) => EarlierMaps::Known,
                Err(_) => EarlierMaps::Missing(runtime.now().after_nanos(FETCH_PAUSE_NANOS)),
            });
            Done::Admin { origin: Origin::Task(oneshot::channel().0), reply: Ok(Vec::new()) }
        });
    }
    true
}

/// Whether the reply to this CLUSTER command contains the slot map.
pub(super) fn returns_map(arguments: Arguments<'_>) -> bool {
    let names = [&b"slots"[..], b"shards", b"nodes"];
    arguments.len() == 2 && names.iter().any(|name| arguments.get(1).eq_ignore_ascii_case(name))
}

/// A node that is up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) id: u32,
    pub(super) host: String,
    pub(super) port: u16,
    /// Whether it is the one that answers.
    pub(super) is_own: bool,
}

impl Member {
    /// As Redis writes ids.
    fn name(&self) -> String {
        format!("{:040x}", self.id)
    }
}

/// The members in the order of their ids, each with its first and last slot.
pub(super) fn ranges(members: &[Member]) -> impl Iterator<Item = (&Member, usize, usize)> {
    let count = members.len();
    assert!(
        members.is_sorted_by_key(|member| member.id),
        "all nodes assign slots in the same order"
    );
    members.iter().enumerate().map(move |(index, member)| {
        let slots = Share { index, count }.slots();
        (member, slots.start, slots.end - 1)
    })
}

/// CRC-16/XMODEM of each byte.
static CRC_TABLE: [u16; 256] = {
    let (mut table, mut byte) = ([0; 256], 0u16);
    while byte < 256 {
        let (mut crc, mut bit) = (byte << 8, 0);
        while bit < 8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 };
            bit += 1;
        }
        table[byte as usize] = crc;
        byte += 1;
    }
    table
};

/// The position of the hash tag: the part of a key between `{` and `}`.
pub(super) fn tag_of(key: &[u8]) -> Option<Range<usize>> {
    let start = key.iter().position(|byte| *byte == b'{')? + 1;
    let size = key[start..].iter().position(|byte| *byte == b'}')?;
    (size > 0).then_some(start..start + size)
}

/// The slot of a key, or of its hash tag.
pub(super) fn slot_of(key: &[u8]) -> u16 {
    let add = |crc: u16, byte: &u8| crc << 8 ^ CRC_TABLE[usize::from(crc >> 8 ^ u16::from(*byte))];
    tag_of(key).map_or(key, |tag| &key[tag]).iter().fold(0, add) % 16_384
}

/// Replies to a CLUSTER command. Returns whether there is such a one.
pub(super) fn answer(members: &[Member], arguments: Arguments<'_>, reply: &mut Reply<'_>) -> bool {
    match (arguments.get(1).to_ascii_lowercase().as_slice(), arguments.len()) {
        (b"slots", 2) => {
            reply.array(members.len());
            for (member, first, last) in ranges(members) {
                reply.array(3);
                reply.count(first);
                reply.count(last);
                reply.array(4);
                reply.bulk(member.host.as_bytes());
                reply.integer(i64::from(member.port));
                reply.bulk(member.name().as_bytes());
                reply.array(0);
            }
        }
        (b"shards", 2) => {
            reply.array(members.len());
            for (member, first, last) in ranges(members) {
                reply.map(2);
                reply.bulk(b"slots");
                reply.array(2);
                reply.count(first);
                reply.count(last);
                reply.bulk(b"nodes");
                reply.array(1);
                shard_node(member, reply);
            }
        }
        (b"nodes", 2) => {
            let lines = ranges(members).map(|(member, first, last)| {
                let Member { host, port, is_own, .. } = member;
                let (name, own) = (member.name(), if *is_own { "myself," } else { "" });
                format!(
                    "{name} {host}:{port}@{port} {own}master - 0 0 1 connected {first}-{last}\n"
                )
            });
            reply.text(&lines.collect::<String>());
        }
        (b"info", 2) => {
            let count = members.len();
            reply.text(&format!(
                "cluster_enabled:1\r\ncluster_state:ok\r\ncluster_slots_assigned:{SLOTS}\r\n\
                 cluster_slots_ok:{SLOTS}\r\ncluster_slots_pfail:0\r\ncluster_slots_fail:0\r\n\
                 cluster_known_nodes:{count}\r\ncluster_size:{count}\r\ncluster_current_epoch:1\r\n\
                 cluster_my_epoch:1\r\n"
            ));
        }
        (b"myid", 2) => {
            let own = members.iter().find(|member| member.is_own);
            reply.bulk(own.map(Member::name).unwrap_or_default().as_bytes());
        }
        (b"keyslot", 3) => reply.integer(i64::from(slot_of(arguments.get(2)))),
        _ => return false,
    }
    true
}

fn shard_node(member: &Member, reply: &mut Reply<'_>) {
    reply.map(7);
    reply.bulk(b"id");
    reply.bulk(member.name().as_bytes());
    reply.bulk(b"port");
    reply.integer(i64::from(member.port));
    for name in [&b"ip"[..], b"endpoint"] {
        reply.bulk(name);
        reply.bulk(member.host.as_bytes());
    }
    reply.bulk(b"role");
    reply.bulk(b"master");
    reply.bulk(b"replication-offset");
    reply.integer(0);
    reply.bulk(b"health");
    reply.bulk(b"online");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_match_redis_and_map_to_one_node() {
        for (key, slot) in [("foo", 12_182), ("{user1000}.following", 3_443), ("foo{}{bar}", 8_363)]
        {
            assert_eq!(slot_of(key.as_bytes()), slot, "{key}");
        }
        assert_eq!(slot_of(b"{user1000}.followers"), slot_of(b"user1000"));
        for count in 1..9 {
            let member = |id| Member { id, host: "h".into(), port: 1, is_own: id == 0 };
            let members: Vec<Member> = (0..count).map(member).collect();
            let mut next = 0;
            for (_, first, last) in ranges(&members) {
                assert_eq!(first, next);
                next = last + 1;
            }
            assert_eq!(next, SLOTS);
        }
    }
}

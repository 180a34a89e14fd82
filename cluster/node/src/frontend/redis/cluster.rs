//! The slot map for Redis Cluster clients: which node has which slots, and therefore which keys a node lists.
//!
//! The 16,384 slots are spread evenly over the nodes that are up, by the same rule on every node. Any node executes any
//! command, so no node replies `MOVED`, and a client can keep an outdated map without noticing. That matters only for
//! a listing (SCAN, KEYS, DBSIZE), which clients send to all nodes of their map. A node therefore refuses the first
//! listing of a connection after the map has changed, with an error that makes clients reload the map.
//! `map_readers.rs` covers connections that were opened after the change. A client may also keep the replies that it
//! received before the error, so a node replies to a listing only after all nodes of the map have confirmed the map.
//! Those nodes must be a majority, so that the two sides of a partition cannot both divide all slots.
//!
//! Invariant: the shares of one map contain each key exactly once.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::address;
use annulus_net::redis::reply::Reply;
use annulus_net::redis::request::Arguments;
use annulus_net::wire::hello::Node;

use crate::frontend::redis::RedisHandler;
use crate::frontend::redis::error::CommandError;
use crate::frontend::redis::session::RedisSession;
use crate::replication::membership::live_nodes::LiveNodes;

const SLOTS: usize = 16_384;

/// Identifies the slot map as one shard sees it. A map that has changed and changed back gets a new version, because a
/// client may have read it from another node in between.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MapVersion {
    /// A hash of the IDs and addresses of all nodes.
    nodes: u64,
    availability_changes: u64,
}

/// The slots of one node: part `index` of `count` equal parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) index: usize,
    pub(super) count: usize,
}

impl Share {
    fn slots(self) -> Range<usize> {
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

pub(super) fn live_nodes<D: Disk, R: Runtime>(handler: &RedisHandler<'_, D, R>) -> LiveNodes {
    LiveNodes::of(handler.cx)
}

/// The nodes that are up.
pub(super) fn members<D: Disk, R: Runtime>(handler: &RedisHandler<'_, D, R>) -> Vec<Member> {
    let (welcome, live) = (&handler.cx.server_info.welcome, live_nodes(handler));
    let ports = &handler.connections.redis.ports;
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
    let members = members(handler);
    let index = members.iter().position(|member| member.is_own)?;
    Some(Share { index, count: members.len() })
}

/// A hash of the slot map, which all shards of the node can compare. It omits the ports, which a shard may not know yet.
fn map_hash<D: Disk, R: Runtime>(handler: &RedisHandler<'_, D, R>) -> u64 {
    let mut hasher = DefaultHasher::new();
    members(handler).iter().for_each(|member| (member.id, &member.host).hash(&mut hasher));
    hasher.finish()
}

/// Records that the connection receives the current map.
pub(super) fn note_map_read<D: Disk, R: Runtime>(
    handler: &RedisHandler<'_, D, R>,
    session: &mut RedisSession,
) {
    let client = &mut session.client;
    (client.map_version, client.is_map_checked) = (map_version(handler), true);
    if let Some(from) = client.caller.from {
        handler.connections.redis.map_readers.note_read(from, map_hash(handler));
    }
}

/// The slots for a listing that begins now on the port for cluster clients.
///
/// # Errors
/// The client must reload its map. A connection gets this error once for a change, because the client may reload
/// the map through any other connection. Also fails while this node is in a minority.
pub(super) fn listing_share<D: Disk, R: Runtime>(
    handler: &RedisHandler<'_, D, R>,
    session: &mut RedisSession,
) -> Result<Share, CommandError> {
    if !live_nodes(handler)
        .is_majority_of(handler.cx.network.topology.nodes().iter().map(|it| it.id))
    {
        return Err(CommandError::Minority);
    }
    let (client, version) = (&mut session.client, map_version(handler));
    let mut is_current = std::mem::replace(&mut client.map_version, version) == version;
    let is_first = !std::mem::replace(&mut client.is_map_checked, true);
    if let Some(from) = client.caller.from.filter(|_| is_first && is_current) {
        is_current = !handler.connections.redis.map_readers.take_outdated(from, map_hash(handler));
    }
    own_share(handler).filter(|_| is_current).ok_or(CommandError::OutdatedSlotMap)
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
fn ranges(members: &[Member]) -> impl Iterator<Item = (&Member, usize, usize)> {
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

/// The slot of a key, or of the part of it between `{` and `}`.
fn slot_of(key: &[u8]) -> u16 {
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let rest = &key[open + 1..];
        let size = rest.iter().position(|byte| *byte == b'}')?;
        (size > 0).then(|| &rest[..size])
    });
    let add = |crc: u16, byte: &u8| crc << 8 ^ CRC_TABLE[usize::from(crc >> 8 ^ u16::from(*byte))];
    tag.unwrap_or(key).iter().fold(0, add) % 16_384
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

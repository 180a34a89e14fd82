//! What clients of a Redis cluster ask: which node has which slots, and which keys a node shows.
//!
//! The 16,384 slots are spread evenly over the nodes that are up, by the same rule on every node. Any node carries out
//! any command, so a slot only says whom to ask first, and nobody answers `MOVED`.
//!
//! Invariant: each key is shown by one node, because clients ask all of them and add up.

use annulus_engine::model::Token;
use annulus_net::redis::reply::Reply;
use annulus_net::redis::request::Arguments;

const SLOTS: usize = 16_384;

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
    let begin = move |index: usize| index * SLOTS / count;
    members.iter().enumerate().map(move |(at, member)| (member, begin(at), begin(at + 1) - 1))
}

/// The slot of a key, or of the part of it between `{` and `}`.
fn slot_of(key: &[u8]) -> u16 {
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let rest = &key[open + 1..];
        let size = rest.iter().position(|byte| *byte == b'}')?;
        (size > 0).then(|| &rest[..size])
    });
    // CRC-16/XMODEM.
    tag.unwrap_or(key).iter().fold(0u16, |crc, byte| {
        (0..8).fold(crc ^ u16::from(*byte) << 8, |crc, _| {
            if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 }
        })
    }) % 16_384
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

/// The partitions whose keys this node shows.
#[derive(Debug, Default)]
pub(crate) struct VisiblePartitions {
    pub(super) partition_bits: u32,
    pub(super) partitions: Vec<bool>,
}

impl VisiblePartitions {
    pub(super) fn has(&self, token: Token) -> bool {
        // Otherwise no node, or every node, would show the keys of the missing partitions.
        assert_eq!(self.partitions.len(), 1 << self.partition_bits, "each partition has an entry");
        self.partitions[token.partition(self.partition_bits).0 as usize]
    }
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

//! Decides which keys this node contributes to a SCAN, KEYS or DBSIZE on the cluster port.
//!
//! A client sends such a listing to every node of its slot map, and joins the replies. The request does not reveal that
//! map, and neither an error nor `MOVED` makes the common clients repeat a listing with a new one. So the nodes list their
//! own slots only while no client has read a map that lacks one of them. Otherwise, one node that all clients know lists
//! every key, and the others list none. The joined replies are then exact with an old map as well as with the current one.
//!
//! Invariant: a node leaves keys to other nodes only after all nodes that are up have confirmed that they decide on the
//! same facts. A client's address only ever adds keys, because the nodes may see different addresses.

use std::net::IpAddr;
use std::sync::Arc;

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use serde::{Deserialize, Serialize};

use crate::context::answer::Origin;
use crate::context::done::Done;
use crate::frontend::redis::RedisHandler;
use crate::frontend::redis::cluster::{Share, live_nodes, tag_of};
use crate::metadata::map_readers::{MapReads, SlotMap};
use crate::replication::membership::live_nodes::MAP_EXCHANGE_LEVEL;

/// For so long after a map was read, any client may send a pattern with a hash tag to the tag's node in that map.
const TAG_ROUTING_US: u64 = 3_600_000_000;

/// The keys that a node lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Contribution {
    Slots(Share),
    All,
    Nothing,
    /// All keys, although other nodes may list some too.
    Overlapping,
}

/// What a node knows about a listing, apart from the maps that were read.
#[derive(Debug)]
struct Listing {
    own: u32,
    live: Vec<u32>,
    is_any_down: bool,
    /// False during an upgrade, when the other nodes may list their slots in any case.
    are_maps_exchanged: bool,
    client: Option<IpAddr>,
    pattern: Vec<u8>,
    now_us: u64,
}

/// Consults the other nodes, and answers `origin` with the [`Contribution`] in JSON.
pub(super) fn request<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    origin: Origin,
    client: Option<IpAddr>,
    pattern: &[u8],
) {
    let (nodes, deadline) = (live_nodes(handler), handler.deadline());
    let cx = &mut *handler.cx;
    let listing = Listing {
        own: cx.network.topology.own().0,
        live: nodes.ids(),
        is_any_down: cx.server_info.welcome.nodes.len() > nodes.ids().len(),
        are_maps_exchanged: cx.schema.level() >= MAP_EXCHANGE_LEVEL,
        client,
        pattern: pattern.to_vec(),
        now_us: cx.wall.0,
    };
    let confirmed = nodes.confirm(cx, &mut handler.replication.forwards, client, deadline);
    let readers = Arc::clone(&cx.network.map_readers);
    cx.spawn(async move {
        let decided = confirmed.await.map(|()| listing.decide(&readers.lock()));
        Done::Admin {
            origin,
            reply: decided.map(|it| serde_json::json!(it).to_string().into_bytes()),
        }
    });
}

impl Listing {
    fn decide(&self, reads: &MapReads) -> Contribution {
        let Some(share) = Share::of(self.own, &self.live) else { return Contribution::Overlapping };
        let lacks_a_node = |map: &SlotMap| !self.live.iter().all(|node| map.contains(*node));
        let last = reads.last_of(self.client);
        // While a node is down, slots would have to be divided anew at its return, possibly during a listing.
        if !self.are_maps_exchanged || !(self.is_any_down || reads.maps().any(lacks_a_node)) {
            return match last.is_some_and(lacks_a_node) {
                true => Contribution::Overlapping,
                false => Contribution::Slots(share),
            };
        }
        // Jedis sends a pattern with a hash tag only to the node of the tag's slot.
        let is_literal = |part: &[u8]| !part.iter().any(|byte| b"*?[\\".contains(byte));
        if let Some(tag) = tag_of(&self.pattern).filter(|it| is_literal(&self.pattern[it.clone()]))
        {
            let recent =
                reads.maps().filter(|it| self.now_us.saturating_sub(it.read_us) < TAG_ROUTING_US);
            let shares = recent.chain(last).filter_map(|map| Share::of(self.own, &map.nodes));
            if shares.chain([share]).any(|it| it.contains(&self.pattern)) {
                return Contribution::Overlapping;
            }
            // All matching keys are then in that slot.
            if is_literal(&self.pattern[..tag.start]) {
                return Contribution::Nothing;
            }
        }
        let chosen = reads.best_known(&self.live).expect("this node is up");
        // After a rolling restart, no node is in all maps.
        let unaware = last.filter(|map| !map.contains(chosen));
        let substitute = unaware.and_then(|map| self.live.iter().find(|node| map.contains(**node)));
        if chosen == self.own || substitute == Some(&self.own) {
            Contribution::All
        } else {
            Contribution::Nothing
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How often a client that asks these nodes receives the key `{foo}`, once three nodes are up.
    fn copies(
        reads: &MapReads,
        client: u8,
        nodes: &[u32],
        pattern: &str,
        are_maps_exchanged: bool,
    ) -> usize {
        let lists = |own: &&u32| {
            let (live, client, pattern) = (vec![1, 2, 3], Some([client; 4].into()), pattern.into());
            let listing = Listing {
                own: **own,
                live,
                is_any_down: false,
                are_maps_exchanged,
                client,
                pattern,
                now_us: 0,
            };
            match listing.decide(reads) {
                Contribution::Slots(share) => share.contains(b"{foo}"),
                other => other != Contribution::Nothing,
            }
        };
        nodes.iter().filter(lists).count()
    }

    #[test]
    fn listing_is_exact_with_every_map_after_any_sequence_of_maps() {
        let maps: [&[u32]; 5] = [&[1, 2, 3], &[1, 2], &[1, 3], &[2, 3], &[2]];
        for sequence in 0..625 {
            let read = [1, 5, 25, 125].map(|digit| maps[sequence / digit % 5]);
            let mut reads = MapReads::default();
            for (client, nodes) in (0u8..).zip(read) {
                let map =
                    SlotMap { is_majority: nodes.len() > 1, read_us: 0, nodes: nodes.to_vec() };
                reads.note(Some([client; 4].into()), map);
            }
            let has_common_node = (1..=3).any(|node| read.iter().all(|it| it.contains(&node)));
            for (client, nodes) in (0u8..).zip(read) {
                assert_eq!(copies(&reads, client, nodes, "*", true), 1, "{read:?} {client}");
                assert_ne!(copies(&reads, client, nodes, "*", false), 0, "{read:?} {client}");
                let owner =
                    nodes.iter().find(|it| Share::of(**it, nodes).unwrap().contains(b"foo"));
                assert_eq!(copies(&reads, client, &[*owner.unwrap()], "{foo}*", true), 1);
                if has_common_node {
                    assert_eq!(
                        copies(&reads, 9, nodes, "*", true),
                        1,
                        "{read:?} from another address"
                    );
                }
            }
        }
    }
}

//! Decides which keys this node contributes to a SCAN, KEYS or DBSIZE on the cluster port.
//!
//! A client sends such a listing to every node of its slot map, and joins the replies. The request does not reveal that
//! map, and neither an error nor `MOVED` makes the common clients repeat a listing with a new one. So the nodes list their
//! own slots only while no client has read a map that lacks one of them. Otherwise, one node that all clients know lists
//! every key, and the others list none. The joined replies are then exact with an old map as well as with the current one.
//! After a rolling restart, no node may be in all maps. Each map that the client may use and that lacks the chosen node then
//! gets a substitute, so keys can be repeated, but not missed. No count is right for all maps, so a substitute refuses DBSIZE.
//!
//! A library that has read no map is either a plain client, or holds a map that the nodes have forgotten. Every node lists
//! all keys for it.
//!
//! A node decides when a listing begins, and again before it replies. It then reports its part to the other nodes, which
//! reject it if they have answered the same listing under another division (`redis/cluster/open_listings.rs`).
//!
//! Invariant: a node leaves keys to other nodes only after all nodes that are up have confirmed that they decide on the
//! same facts. A client's address only ever adds keys, because the nodes may see different addresses.

use std::ops::Range;
use std::sync::Arc;

use annulus_engine::disk::Disk;
use annulus_engine::model::crc;
use annulus_engine::runtime::Runtime;
use serde::{Deserialize, Serialize};

use crate::context::done::Done;
use crate::delivery::answer::Origin;
use crate::redis::RedisHandler;
use crate::redis::cluster::libraries::Quirk;
use crate::redis::cluster::live_nodes::{LiveNodes, exchanges_maps};
use crate::redis::cluster::map_readers::{MapReads, Reader, SUPERSEDED_US_MAX, SlotMap, checksum};
use crate::redis::cluster::open_listings::ListingPart;
use crate::redis::cluster::{Share, tag_of};

/// The keys that a node lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Contribution {
    Slots(Share),
    All,
    Nothing,
    /// All keys, although other nodes may list some too. DBSIZE fails.
    Overlapping,
}

/// The command for which a [`Contribution`] is requested.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListingCommand<'a> {
    pub(crate) pattern: &'a [u8],
    pub(crate) is_count: bool,
    /// Whether the node has read its keys, and replies next.
    pub(crate) is_final: bool,
}

/// What a node knows about a listing, apart from the maps that were read.
#[derive(Debug)]
struct Listing {
    own: u32,
    live: Vec<u32>,
    is_any_down: bool,
    /// False during an upgrade, when the other nodes may list their slots in any case.
    are_maps_exchanged: bool,
    client: Option<Reader>,
    /// Spans slots that the client's map evidently assigns to this node.
    used_slots: Range<usize>,
    pattern: Vec<u8>,
    /// Whether it is a DBSIZE.
    is_count: bool,
    now_us: u64,
}

/// Consults the other nodes, and answers `origin` with the [`Contribution`] in JSON.
pub(crate) fn request<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    origin: Origin,
    client: Option<Reader>,
    used_slots: Range<usize>,
    command: ListingCommand<'_>,
) {
    let (nodes, deadline) = (LiveNodes::of(handler.cx), handler.deadline());
    let cx = &*handler.cx;
    let listing = Listing {
        own: cx.network.topology.own().0,
        live: nodes.ids(),
        is_any_down: cx.server_info.welcome.nodes.len() > nodes.ids().len(),
        are_maps_exchanged: exchanges_maps(cx),
        client,
        used_slots,
        pattern: command.pattern.to_vec(),
        is_count: command.is_count,
        now_us: cx.wall.0,
    };
    let fixed_share = Share::of(listing.own, &listing.live)
        .filter(|_| cx.network.redis_behaviour.lists_own_slots);
    let (readers, address) =
        (Arc::clone(&handler.connections.map_readers), client.map(|it| it.address));
    let part =
        (command.is_final && listing.are_maps_exchanged).then(|| listing.part(&readers.lock()));
    let confirmed = nodes.confirm(handler, address, part.clone(), deadline);
    handler.cx.spawn(async move {
        let decided = confirmed.await.map(|confirmation| {
            let reads = readers.lock();
            if let Some(share) = fixed_share {
                Contribution::Slots(share)
            } else if confirmation.is_part_rejected
                || part.is_some_and(|it| it != listing.part(&reads))
            {
                // The maps in the replies may have changed the division.
                Contribution::Overlapping
            } else {
                listing.decide(&reads)
            }
        });
        Done::Admin {
            origin,
            reply: decided.map(|it| serde_json::json!(it).to_string().into_bytes()),
        }
    });
}

impl Listing {
    fn decide(&self, reads: &MapReads) -> Contribution {
        let held = reads.held_by(self.client, self.now_us);
        let overlaps = if self.is_count {
            self.may_be_resent(&held)
        } else {
            // Without a name, it may be redis-cli in a script that visits each node and expects each key once.
            self.client.is_some_and(|it| it.library != 0 && reads.read_by(it).is_empty())
        };
        if overlaps { Contribution::Overlapping } else { self.divide(reads, &held) }
    }

    fn part(&self, reads: &MapReads) -> ListingPart {
        let (chosen, library) = (self.chosen(reads), self.client.map_or(0, |it| it.library));
        // A count would also be wrong if a second node counted the keys of the chosen one.
        let required = || match chosen {
            Some(node) if !self.is_count => vec![node],
            _ => self.live.clone(),
        };
        ListingPart {
            request: crc::append(checksum(&[library, self.is_count.into()]), &self.pattern),
            division: checksum(&[&self.live, chosen.as_slice()].concat()),
            node: self.own,
            required: (!self.resends_commands()).then(required),
        }
    }

    /// The node that lists all keys, or `None` if each node lists its slots.
    fn chosen(&self, reads: &MapReads) -> Option<u32> {
        // While a node is down, slots would have to be divided anew at its return, possibly during a listing.
        let is_needed = self.is_any_down || reads.maps().any(|map| self.lacks_a_node(map));
        (self.are_maps_exchanged && is_needed).then(|| reads.best_known(&self.live))?
    }

    fn lacks_a_node(&self, map: &SlotMap) -> bool {
        !self.live.iter().all(|node| map.contains(*node))
    }

    /// The contribution for a client that asks all nodes of its map.
    fn divide(&self, reads: &MapReads, held: &[&SlotMap]) -> Contribution {
        let Some(share) = Share::of(self.own, &self.live) else { return Contribution::Overlapping };
        // Jedis sends a pattern with a hash tag only to the node of the tag's slot.
        let is_literal = |part: &[u8]| !part.iter().any(|byte| b"*?[\\".contains(byte));
        let tag = tag_of(&self.pattern).filter(|it| is_literal(&self.pattern[it.clone()]));
        let has_tag = |it: Share| tag.is_some() && it.contains(&self.pattern);
        let mut held_shares = held.iter().filter_map(|map| Share::of(self.own, &map.nodes));
        if !has_tag(share) && held_shares.any(has_tag) {
            return Contribution::Overlapping;
        }
        let Some(chosen) = self.chosen(reads) else {
            let is_outdated = held.iter().any(|map| self.lacks_a_node(map));
            return if is_outdated {
                Contribution::Overlapping
            } else {
                Contribution::Slots(share)
            };
        };
        if has_tag(share) {
            return Contribution::Overlapping;
        }
        // All matching keys are then in the tag's slot.
        if tag.is_some_and(|it| is_literal(&self.pattern[..it.start])) {
            return Contribution::Nothing;
        }
        let substitutes =
            |map: &&SlotMap| !map.contains(chosen) && self.substitute(map) == Some(self.own);
        // The client may have read its newest map after the keys that this connection has sent.
        let may_hold = |map: &SlotMap| map == held[0] || self.may_use(map);
        if chosen == self.own {
            Contribution::All
        } else if held.iter().any(|map| substitutes(map) && may_hold(map))
            || self.may_have_dropped(chosen, reads)
        {
            Contribution::Overlapping
        } else {
            Contribution::Nothing
        }
    }

    /// The node that lists the keys for a map that lacks the chosen one. The slots of a node in the middle differ most between
    /// maps, so its connections reveal the most.
    fn substitute(&self, map: &SlotMap) -> Option<u32> {
        let (first, second) = self.live.split_at(self.live.len() / 2);
        second.iter().chain(first).copied().find(|node| map.contains(*node))
    }

    fn resends_commands(&self) -> bool {
        self.client.is_some_and(|it| Quirk::ResendsCommands.applies_to(it.library))
    }

    /// Whether another node may count for a lost one, in addition to its own count.
    fn may_be_resent(&self, held: &[&SlotMap]) -> bool {
        let has_lost_node = |map: &SlotMap| map.nodes.iter().any(|it| !self.live.contains(it));
        self.resends_commands() && held.iter().copied().any(has_lost_node)
    }

    fn may_have_dropped(&self, node: u32, reads: &MapReads) -> bool {
        let is_recent = |map: &SlotMap| self.now_us.saturating_sub(map.read_us) < SUPERSEDED_US_MAX;
        self.client.is_some_and(|it| Quirk::DropsNodes.applies_to(it.library))
            && self.used_slots.is_empty()
            && reads.maps().any(|map| !map.contains(node) && is_recent(map))
    }

    /// False if the connection has sent a key that this map assigns to another node.
    fn may_use(&self, map: &SlotMap) -> bool {
        let (used, slots) = (&self.used_slots, Share::of(self.own, &map.nodes).map(Share::slots));
        used.is_empty() || slots.is_some_and(|it| it.start <= used.start && used.end <= it.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::cluster::libraries::library_id;
    use crate::redis::cluster::open_listings::OpenListings;

    fn reader(client: u8) -> Reader {
        Reader { address: [client; 4].into(), library: 0 }
    }

    /// A DBSIZE while three nodes are up.
    fn count_on(own: u32, client: Reader) -> Listing {
        Listing {
            own,
            live: vec![1, 2, 3],
            is_any_down: false,
            are_maps_exchanged: true,
            client: Some(client),
            used_slots: 0..0,
            pattern: b"*".to_vec(),
            is_count: true,
            now_us: 0,
        }
    }

    /// How often a client that asks these nodes receives the key `{foo}`, once three nodes are up.
    fn copies(
        reads: &MapReads,
        client: u8,
        nodes: &[u32],
        pattern: &str,
        are_maps_exchanged: bool,
    ) -> usize {
        let lists = |own: &&u32| {
            let listing = Listing {
                are_maps_exchanged,
                pattern: pattern.into(),
                is_count: false,
                ..count_on(**own, reader(client))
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
                reads.note(Some(reader(8)), map.clone());
                reads.note(Some(reader(client)), map);
            }
            let has_common_node = (1..=3).any(|node| read.iter().all(|it| it.contains(&node)));
            for (client, nodes) in (0u8..).zip(read) {
                assert_eq!(copies(&reads, client, nodes, "*", true), 1, "{read:?} {client}");
                assert_ne!(copies(&reads, client, nodes, "*", false), 0, "{read:?} {client}");
                assert_ne!(copies(&reads, 8, nodes, "*", false), 0, "{read:?} {client}");
                let owner =
                    nodes.iter().find(|it| Share::of(**it, nodes).unwrap().contains(b"foo"));
                assert_eq!(copies(&reads, client, &[*owner.unwrap()], "{foo}*", true), 1);
                // All four maps were read from the address 8, and none from 9.
                for address in [8, 9] {
                    let copies = copies(&reads, address, nodes, "*", true);
                    assert!(
                        copies == 1 || (copies > 1 && !has_common_node),
                        "{read:?} {client} {address}: {copies}"
                    );
                }
            }
        }
    }

    #[test]
    fn count_is_exact_or_refused_for_every_map_that_a_host_has_read() {
        let maps: [&[u32]; 4] = [&[1, 2, 3], &[1, 2], &[1, 3], &[2, 3]];
        for sequence in 0..5 * 1024 {
            // Another host reads the remaining maps.
            let own_count = 1 + sequence / 1024;
            let read = [1, 4, 16, 64, 256].map(|digit| maps[sequence / digit % 4]);
            let mut reads = MapReads::default();
            for (index, nodes) in read.iter().enumerate() {
                reads.note(
                    Some(reader(if index < own_count { 1 } else { 2 })),
                    SlotMap { is_majority: true, read_us: 0, nodes: nodes.to_vec() },
                );
            }
            let thirds = |own: &u32| match count_on(*own, reader(1)).decide(&reads) {
                Contribution::Slots(_) => Some(1),
                Contribution::All => Some(3),
                Contribution::Nothing => Some(0),
                Contribution::Overlapping => None,
            };
            let has_common_node = (1..=3).any(|node| read.iter().all(|it| it.contains(&node)));
            for nodes in &read[..own_count] {
                let sum: Option<u32> = nodes.iter().map(thirds).sum();
                assert!(sum.map_or(!has_common_node, |it| it == 3), "{read:?} {nodes:?}: {sum:?}");
            }
        }
    }

    /// Three nodes that share the record of the maps. A node that is down has no record of listings.
    struct Nodes {
        reads: MapReads,
        open: [Option<OpenListings>; 3],
    }

    impl Nodes {
        fn live(&self) -> Vec<u32> {
            (1..=3).filter(|node| self.open[*node as usize - 1].is_some()).collect()
        }

        /// Stops or starts the node, and lets a client read the new map.
        fn toggle(&mut self, node: u32) {
            let open = &mut self.open[node as usize - 1];
            *open = open.is_none().then(OpenListings::default);
            let map = SlotMap { is_majority: true, read_us: 0, nodes: self.live() };
            self.reads.note(Some(reader(1)), map);
        }

        fn answer(&mut self, own: u32, is_count: bool) -> Contribution {
            let (live, is_any_down) = (self.live(), self.live().len() < 3);
            let listing = Listing { live, is_any_down, is_count, ..count_on(own, reader(1)) };
            let (part, decided) = (listing.part(&self.reads), listing.decide(&self.reads));
            let admissions = self.open.iter_mut().flatten().map(|it| it.admit(&part, None, 0));
            if decided == Contribution::Overlapping || admissions.filter(|it| !it).count() > 0 {
                return Contribution::Overlapping;
            }
            decided
        }
    }

    #[test]
    fn listing_is_complete_and_count_is_exact_if_a_node_stops_or_returns_between_replies() {
        let histories: [&[u32]; 7] = [&[], &[1], &[2], &[3], &[1, 1], &[2, 2], &[1, 1, 2, 2, 3, 3]];
        let changes: [&[u32]; 6] = [&[1], &[2], &[3], &[1, 1], &[2, 2], &[3, 3]];
        let orders = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]];
        let mut checked = 0;
        for case in 0..7 * 6 * 6 * 2 * 2 {
            let (history, change) = (histories[case % 7], changes[case / 7 % 6]);
            let (position, is_count) = (1 + case / 252 % 2, case >= 504);
            let open = [(); 3].map(|()| Some(OpenListings::default()));
            let mut nodes = Nodes { reads: MapReads::default(), open };
            history.iter().for_each(|node| nodes.toggle(*node));
            let map = nodes.live();
            if map.len() < 3 && map.contains(&change[0]) {
                continue;
            }
            let order = orders[case / 42 % 6].into_iter().filter(|node| map.contains(node));
            // The listing fails if a node is down at its turn.
            let parts = order.enumerate().map(|(index, own)| {
                if index == position {
                    change.iter().for_each(|node| nodes.toggle(*node));
                }
                nodes.live().contains(&own).then(|| nodes.answer(own, is_count))
            });
            let Some(parts) = parts.collect::<Option<Vec<_>>>() else { continue };
            for slot in (0..16_384).step_by(1000) {
                let lists = |part: &&Contribution| match part {
                    Contribution::Slots(share) => share.slots().contains(&slot),
                    other => **other != Contribution::Nothing,
                };
                let copies = parts.iter().filter(lists).count();
                assert!(
                    copies == 1
                        || !is_count && copies > 1
                        || parts.contains(&Contribution::Overlapping),
                    "case {case}: {parts:?}"
                );
            }
            checked += 1;
        }
        assert!(checked > 500, "{checked}");
    }

    #[test]
    fn part_that_lettuce_resends_after_a_crash_is_rejected() {
        let lettuce = Reader { library: library_id(b"Lettuce"), ..reader(1) };
        for client in [lettuce, reader(1)] {
            let (reads, mut open) = (MapReads::default(), OpenListings::default());
            let keys_on = |own| Listing { is_count: false, ..count_on(own, client) };
            assert!((1..=3).all(|own| open.admit(&keys_on(own).part(&reads), None, 0)));
            let resent = Listing { live: vec![1, 2], is_any_down: true, ..keys_on(2) };
            assert_eq!(open.admit(&resent.part(&reads), None, 0), client != lettuce);
        }
    }

    #[test]
    fn count_is_refused_if_lettuce_may_resend_that_of_a_lost_node() {
        let lettuce = Reader { library: library_id(b"Lettuce(spring)"), ..reader(1) };
        let mut reads = MapReads::default();
        for nodes in [vec![1, 2, 3], vec![1, 2]] {
            reads.note(Some(lettuce), SlotMap { is_majority: true, read_us: 0, nodes });
        }
        let during_outage = |client| {
            Listing { live: vec![1, 2], is_any_down: true, ..count_on(1, client) }.decide(&reads)
        };
        assert_eq!(during_outage(lettuce), Contribution::Overlapping);
        assert_eq!(during_outage(reader(1)), Contribution::All);
        assert_eq!(count_on(1, lettuce).decide(&reads), Contribution::All);
    }

    #[test]
    fn hash_tag_is_listed_by_its_node_in_a_map_with_a_removed_node() {
        let mut reads = MapReads::default();
        let map = SlotMap { is_majority: true, read_us: 0, nodes: vec![0, 1, 2, 3] };
        reads.note(Some(reader(1)), map);
        assert_eq!(copies(&reads, 1, &[2], "{foo}*", true), 1);
    }

    #[test]
    fn earlier_keys_do_not_exclude_the_newest_map_of_a_client() {
        let mut reads = MapReads::default();
        for (client, nodes) in
            [(1, vec![1, 2, 3]), (1, vec![2, 3]), (2, vec![1, 3]), (2, vec![1, 2])]
        {
            reads.note(Some(reader(client)), SlotMap { is_majority: true, read_us: 0, nodes });
        }
        let listing = Listing { used_slots: 6000..9000, ..count_on(2, reader(1)) };
        assert_eq!(listing.decide(&reads), Contribution::Overlapping);
    }

    #[test]
    fn substitution_ends_after_a_day_or_when_the_keys_exclude_the_old_map() {
        let mut reads = MapReads::default();
        for nodes in [vec![2, 3], vec![1, 3], vec![1, 2], vec![1, 2, 3]] {
            reads.note(Some(reader(1)), SlotMap { is_majority: true, read_us: 0, nodes });
        }
        let ioredis = Reader { library: library_id(b"ioredis"), ..reader(1) };
        reads.note(Some(ioredis), SlotMap { is_majority: true, read_us: 0, nodes: vec![1, 2, 3] });
        let other = Reader { library: 7, ..reader(1) };
        reads.note(Some(other), SlotMap { is_majority: true, read_us: 0, nodes: vec![1, 2, 3] });
        reads.note(
            Some(reader(1)),
            SlotMap { is_majority: true, read_us: 3_600_000_000, nodes: vec![1, 2, 3] },
        );
        let decide = |client, used_slots, hours: u64| {
            Listing { used_slots, now_us: hours * 3_600_000_000, ..count_on(2, client) }
                .decide(&reads)
        };
        assert_eq!(decide(reader(1), 10..8000, 1), Contribution::Overlapping);
        assert_eq!(decide(reader(1), 10..8000, 23), Contribution::Overlapping);
        assert_eq!(decide(ioredis, 0..0, 23), Contribution::Overlapping);
        assert_eq!(
            [decide(reader(1), 6000..9000, 0), decide(reader(1), 0..0, 25), decide(other, 0..0, 0)],
            [Contribution::Nothing; 3]
        );
    }
}

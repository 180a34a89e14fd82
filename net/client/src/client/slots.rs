//! The client's connections by node and shard, and which of them to close for a new one.
//!
//! A large cluster has more shards than a process has descriptors. A request for a shard without a
//! connection goes through another shard of its node, or else through another node. The first detour
//! is much cheaper, so a node's first connection takes precedence over further ones to other nodes.
//! Apart from that only idle connections are replaced, so a uniform load causes no reconnections,
//! unless its requests must not take the second detour ([`Detour::SameNode`]).
//!
//! Invariants: connections and attempts together never exceed the limit, except for attempts that
//! began before it was lowered. The last connection to a pinned node is never closed to make room.
//! Pure: the time is an argument.

use std::collections::{BTreeMap, BTreeSet};

use annulus_model::{Instant, OriginId};
use annulus_wire::hello::Replica;

/// Default limit. A forked process also inherits its parent's sockets; twice this number leaves
/// half of `ulimit -n 1024` to the application.
pub(super) const LIMIT_DEFAULT: usize = 256;
/// Lowest limit: room for the pinned nodes and one more connection.
pub(super) const LIMIT_MIN: usize = 4;
/// Most attempts to one node at a time, so that a slow node holds few slots and is not flooded.
const ATTEMPTS_PER_NODE_MAX: usize = 8;
/// A connection that was not used for this long, in nanoseconds, may be replaced by any other.
const IDLE_NANOS: u64 = 10_000_000_000;
/// Least time between two searches for such a connection, in nanoseconds.
const SEARCH_INTERVAL_NANOS: u64 = 100_000_000;

/// What the table needs to know about a connection.
pub(super) trait Pooled {
    /// Whether requests can still be sent.
    fn is_usable(&self) -> bool;
    /// Whether a request waits for its reply.
    fn is_busy(&self) -> bool;
}

/// Where a request may go if its shard gets no connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Detour {
    AnyNode,
    /// The node's first connection then replaces any other, even one that is in use.
    SameNode,
}

/// The result of [`Slots::reserve`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reservation {
    /// The caller must connect, and then call [`Slots::release`].
    Granted,
    /// The shard is connected or being connected, or its node has enough attempts in progress.
    Redundant,
    /// The limit is reached.
    NoRoom,
}

pub(super) struct Slots<L> {
    /// Each list is sorted by shard, and is not empty.
    nodes: BTreeMap<OriginId, Vec<Slot<L>>>,
    count: usize,
    limit: usize,
    /// Pinned: the nodes that stay connected for failover.
    pub(super) standby: BTreeSet<OriginId>,
    /// Pinned: the node that receives the requests without a key.
    pub(super) introducer: Option<OriginId>,
    next_search: Instant,
}

struct Slot<L> {
    shard: u32,
    /// `None` while it is being connected.
    link: Option<L>,
    used: Instant,
}

/// A connection that could be closed. The least is closed first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Victim {
    is_last_of_node: bool,
    is_busy: bool,
    used: Instant,
    node: OriginId,
    shard: u32,
}

impl<L: Pooled> Slot<L> {
    fn is_usable(&self) -> bool {
        self.link.as_ref().is_some_and(L::is_usable)
    }

    fn is_dead(&self) -> bool {
        self.link.as_ref().is_some_and(|link| !link.is_usable())
    }
}

impl<L: Pooled> Slots<L> {
    pub(super) fn new(limit: usize) -> Slots<L> {
        assert!(limit >= LIMIT_MIN);
        Slots {
            nodes: BTreeMap::new(),
            count: 0,
            limit,
            standby: BTreeSet::new(),
            introducer: None,
            next_search: Instant(0),
        }
    }

    /// Closes the connections above the new limit. The standby nodes must be chosen again.
    pub(super) fn set_limit(&mut self, limit: usize) {
        assert!(limit >= LIMIT_MIN);
        self.limit = limit;
        self.standby.clear();
        self.trim();
    }

    pub(super) fn is_pinned(&self, node: OriginId) -> bool {
        self.introducer == Some(node) || self.standby.contains(&node)
    }

    /// A usable connection to exactly this shard, for a request.
    pub(super) fn use_exact(&mut self, wanted: Replica, now: Instant) -> Option<&L> {
        let slots = self.nodes.get_mut(&wanted.node)?;
        let at = position(slots, wanted.shard).ok().filter(|at| slots[*at].is_usable())?;
        slots[at].used = now;
        slots[at].link.as_ref()
    }

    /// A usable connection to this shard, or else to another one of its node, for a request. The
    /// shards without a connection are spread evenly over those with one.
    pub(super) fn use_nearest(&mut self, wanted: Replica, now: Instant) -> Option<&L> {
        let slots = self.nodes.get_mut(&wanted.node)?;
        let first = position(slots, wanted.shard).unwrap_or(wanted.shard as usize % slots.len());
        let at = (first..slots.len()).chain(0..first).find(|at| slots[*at].is_usable())?;
        slots[at].used = now;
        slots[at].link.as_ref()
    }

    /// A usable connection to a node: that of its lowest shard.
    pub(super) fn link_to(&self, node: OriginId) -> Option<&L> {
        self.nodes.get(&node)?.iter().find(|slot| slot.is_usable())?.link.as_ref()
    }

    /// The usable connections.
    pub(super) fn links(&self) -> impl Iterator<Item = (Replica, &L)> {
        self.nodes.iter().flat_map(|(&node, slots)| {
            let usable = slots.iter().filter(|slot| slot.is_usable());
            usable
                .filter_map(move |it| Some((Replica { node, shard: it.shard }, it.link.as_ref()?)))
        })
    }

    pub(super) fn is_connecting(&self, node: OriginId) -> bool {
        self.of(node).iter().any(|slot| slot.link.is_none())
    }

    /// The nodes with a usable connection, in a circle that begins at `first`.
    pub(super) fn connected_from(&self, first: OriginId) -> impl Iterator<Item = OriginId> {
        let nodes = self.nodes.range(first..).chain(self.nodes.range(..first));
        nodes.filter(|(_, slots)| slots.iter().any(Slot::is_usable)).map(|(node, _)| *node)
    }

    /// Reserves a slot for an attempt to connect, and closes another connection if that is
    /// necessary and worthwhile.
    pub(super) fn reserve(&mut self, wanted: Replica, detour: Detour, now: Instant) -> Reservation {
        let slots = self.of(wanted.node);
        let is_first = slots.iter().all(Slot::is_dead);
        match position(slots, wanted.shard) {
            Ok(at) if !slots[at].is_dead() => return Reservation::Redundant,
            Err(_) if !is_first || slots.is_empty() => {}
            _ => _ = self.extract(wanted.node, Slot::is_dead),
        }
        let is_required = detour == Detour::SameNode || self.is_pinned(wanted.node);
        let has_precedence = is_first && (is_required || self.count > self.nodes.len());
        // Most forwarded requests end here, without a search.
        if self.count >= self.limit && !has_precedence && now < self.next_search {
            return Reservation::NoRoom;
        }
        let attempts = self.of(wanted.node).iter().filter(|slot| slot.link.is_none());
        if attempts.count() >= ATTEMPTS_PER_NODE_MAX {
            return Reservation::Redundant;
        }
        if self.count >= self.limit {
            self.next_search = now.after_nanos(SEARCH_INTERVAL_NANOS);
            self.close_one(|victim| {
                let is_idle = !victim.is_busy && now.nanos_since(victim.used) >= IDLE_NANOS;
                match victim.is_last_of_node {
                    true => is_first && (is_idle || is_required),
                    false => is_first || is_idle,
                }
            });
        }
        if self.count >= self.limit {
            return Reservation::NoRoom;
        }
        self.put(wanted, None, now);
        Reservation::Granted
    }

    /// Frees a reserved slot when its attempt has ended.
    pub(super) fn release(&mut self, wanted: Replica) {
        self.extract(wanted.node, |slot| slot.shard == wanted.shard && slot.link.is_none());
    }

    /// Adds a new connection, unless its shard has a usable one. At the limit, the connection that
    /// is needed least is closed.
    pub(super) fn insert(&mut self, to: Replica, link: L, now: Instant) {
        if self.use_exact(to, now).is_none() {
            self.put(to, Some(link), now);
            self.trim();
        }
    }

    /// Removes all reservations, and returns their shards.
    pub(super) fn release_all(&mut self) -> Vec<Replica> {
        let reserved = self.nodes.iter().flat_map(|(&node, slots)| {
            let attempts = slots.iter().filter(|slot| slot.link.is_none());
            attempts.map(move |slot| Replica { node, shard: slot.shard })
        });
        let reserved: Vec<Replica> = reserved.collect();
        for wanted in &reserved {
            self.release(*wanted);
        }
        reserved
    }

    /// Removes the connection to a shard if `is_chosen` selects it.
    pub(super) fn take_link_if(&mut self, to: Replica, is_chosen: impl Fn(&L) -> bool) -> Vec<L> {
        self.extract(to.node, |it| it.shard == to.shard && it.link.as_ref().is_some_and(&is_chosen))
    }

    /// Removes the connections to a node. Its attempts continue.
    pub(super) fn take_links(&mut self, node: OriginId) -> Vec<L> {
        self.extract(node, |slot| slot.link.is_some())
    }

    /// Removes the connections and the reservations of the nodes that `is_chosen` selects.
    pub(super) fn take_nodes(&mut self, is_chosen: impl Fn(OriginId) -> bool) -> Vec<L> {
        let nodes: Vec<_> = self.nodes.keys().copied().filter(|node| is_chosen(*node)).collect();
        nodes.into_iter().flat_map(|node| self.extract(node, |_| true)).collect()
    }

    fn of(&self, node: OriginId) -> &[Slot<L>] {
        self.nodes.get(&node).map_or(&[], Vec::as_slice)
    }

    fn put(&mut self, to: Replica, link: Option<L>, now: Instant) {
        let slots = self.nodes.entry(to.node).or_default();
        let slot = Slot { shard: to.shard, link, used: now };
        match position(slots, to.shard) {
            Ok(at) => slots[at] = slot,
            Err(at) => {
                slots.insert(at, slot);
                self.count += 1;
            }
        }
        debug_assert_eq!(self.count, self.nodes.values().map(Vec::len).sum::<usize>());
    }

    fn extract(&mut self, node: OriginId, is_chosen: impl Fn(&Slot<L>) -> bool) -> Vec<L> {
        let Some(slots) = self.nodes.get_mut(&node) else { return Vec::new() };
        let before = slots.len();
        let links = slots.extract_if(.., |slot| is_chosen(slot)).filter_map(|it| it.link).collect();
        self.count -= before - slots.len();
        if slots.is_empty() {
            self.nodes.remove(&node);
        }
        links
    }

    fn trim(&mut self) {
        while self.count > self.limit && self.close_one(|_| true) {}
    }

    /// Removes all lost connections, or else the least victim that `may_close` accepts. Returns
    /// whether it removed any. Requests in flight keep their connection open until they end.
    fn close_one(&mut self, may_close: impl Fn(&Victim) -> bool) -> bool {
        let before = self.count;
        self.nodes.retain(|_, slots| {
            self.count -= slots.extract_if(.., |slot| slot.is_dead()).count();
            !slots.is_empty()
        });
        if self.count == before
            && let Some(victim) = self.victims().filter(may_close).min()
        {
            self.extract(victim.node, |slot| slot.shard == victim.shard);
        }
        self.count < before
    }

    fn victims(&self) -> impl Iterator<Item = Victim> {
        let victims = self.nodes.iter().flat_map(|(&node, slots)| {
            let is_last_of_node = slots.iter().filter(|slot| slot.link.is_some()).count() == 1;
            slots.iter().filter_map(move |&Slot { shard, ref link, used }| {
                let is_busy = link.as_ref()?.is_busy();
                Some(Victim { is_last_of_node, is_busy, used, node, shard })
            })
        });
        victims.filter(|victim| !(victim.is_last_of_node && self.is_pinned(victim.node)))
    }
}

fn position<L>(slots: &[Slot<L>], shard: u32) -> Result<usize, usize> {
    slots.binary_search_by_key(&shard, |slot| slot.shard)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const MS: u64 = 1_000_000;

    #[derive(Default)]
    struct Fake {
        is_lost: Cell<bool>,
        is_busy: Cell<bool>,
    }

    impl Pooled for Fake {
        fn is_usable(&self) -> bool {
            !self.is_lost.get()
        }

        fn is_busy(&self) -> bool {
            self.is_busy.get()
        }
    }

    fn replica(node: u32, shard: u32) -> Replica {
        Replica { node: OriginId(node), shard }
    }

    /// Routes a request as the pool does. Returns whether it opened a connection.
    fn request(slots: &mut Slots<Fake>, wanted: Replica, ms: u64) -> bool {
        let now = Instant(ms * MS);
        let is_granted = slots.reserve(wanted, Detour::AnyNode, now) == Reservation::Granted;
        if is_granted {
            slots.release(wanted);
            slots.insert(wanted, Fake::default(), now);
        }
        slots.use_nearest(wanted, now);
        assert!(slots.count <= slots.limit);
        is_granted
    }

    #[test]
    fn uniform_load_stays_within_the_limit_without_reconnecting() {
        for (nodes, shards) in [(3, 64), (3, 192), (100, 192), (1024, 192)] {
            let (mut slots, mut random) = (Slots::new(LIMIT_DEFAULT), 1_u64);
            let mut draw = |bound: u32| {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (random >> 32) as u32 % bound
            };
            // Half a minute at 4,000 requests/s.
            let opened = (0..120_000)
                .filter(|at| request(&mut slots, replica(draw(nodes), draw(shards)), at / 4));
            let opened = opened.last().unwrap();
            assert!(opened < 4_000, "{nodes} x {shards}: reconnected at request {opened}");
            assert_eq!(slots.count, LIMIT_DEFAULT.min((nodes * shards) as usize));
            let connected = slots.connected_from(OriginId(0)).count();
            assert_eq!(connected, LIMIT_DEFAULT.min(nodes as usize));
        }
    }

    #[test]
    fn only_idle_connections_are_replaced_by_another_shard() {
        let mut slots = Slots::new(4);
        assert!((0..4).all(|shard| request(&mut slots, replica(1, shard), 0)));
        assert!(!request(&mut slots, replica(1, 4), 9_000), "forwarded by shard 0");
        slots.use_exact(replica(1, 1), Instant(0)).unwrap().is_busy.set(true);
        assert!(request(&mut slots, replica(1, 4), 10_000));
        let shards: Vec<u32> = slots.of(OriginId(1)).iter().map(|slot| slot.shard).collect();
        assert_eq!(shards, [0, 1, 3, 4]);
    }

    #[test]
    fn pinned_nodes_keep_and_regain_their_connection() {
        let mut slots = Slots::new(4);
        slots.introducer = Some(OriginId(0));
        slots.standby.insert(OriginId(9));
        assert!((0..4).all(|node| request(&mut slots, replica(node, 0), 0)));
        assert!(!request(&mut slots, replica(4, 0), 1));
        assert!(request(&mut slots, replica(9, 0), 2));
        assert!((10..20).all(|node| request(
            &mut slots,
            replica(node, 0),
            u64::from(node) * 20_000
        )));
        assert_eq!(
            slots.connected_from(OriginId(0)).map(|it| it.0).collect::<Vec<_>>(),
            [0, 9, 18, 19]
        );
    }

    #[test]
    fn lost_connections_and_slow_nodes_do_not_use_up_the_slots() {
        let mut slots = Slots::new(16);
        let is_granted = |shard: &u32| {
            slots.reserve(replica(1, *shard), Detour::AnyNode, Instant(0)) == Reservation::Granted
        };
        assert_eq!((0..192).filter(is_granted).count(), ATTEMPTS_PER_NODE_MAX);
        assert_eq!((0..192).filter(|shard| request(&mut slots, replica(2, *shard), 0)).count(), 8);
        slots
            .of(OriginId(2))
            .iter()
            .flat_map(|slot| &slot.link)
            .for_each(|it| it.is_lost.set(true));
        assert_eq!((0..192).filter(|shard| request(&mut slots, replica(3, *shard), 0)).count(), 8);
    }
}

//! Leads a Redis Cluster client to a node that its slot map lacks, by replying `MOVED`.
//!
//! Plain clients also use the cluster port, and cannot follow `MOVED`. No client announces its kind, but the keys show it:
//! a cluster client sends only the slots that its map assigns to this node, whereas a plain client sends any. ioredis
//! also sends the slots of a node to which it has lost its connection.
//!
//! Invariant: a connection is redirected only if it has read a map, or its named library has from the same address, and its
//! keys without an exception fit an outdated map. Commands that closely follow on the same slot are redirected too, and
//! so keep their order.

use std::ops::Range;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_redis::internal::lookup;
use annulus_redis::request::Arguments;

use crate::context::Context;
use crate::health::abilities::TAKES_FORWARDS;
use crate::redis::RedisHandler;
use crate::redis::cluster::libraries::Quirk;
use crate::redis::cluster::map_readers::{Reader, SlotMap};
use crate::redis::cluster::{self, SLOTS, Share, ports};

/// The different slots that a connection must have used. A random key fits a map with a probability of at most a half.
const SLOTS_MIN: u32 = 24;
/// How many of them must be linearly independent. CRC-16 is linear, so keys that differ in a few digits are not random.
const INDEPENDENT_SLOTS_MIN: usize = 10;
/// The different slots of other nodes that it must have used since the last decision.
const FOREIGN_SLOTS_MIN: u32 = 10;
/// The different slots of a lost node that it must have used, and none of a third node.
const LOST_SLOTS_MIN: u32 = 20;
/// Most redirections for one change of the map. Some clients reload their map only after several, and some never do.
const REDIRECTIONS_MAX: u32 = 8;
/// A redirection ends when its slot has not been used for this time, or after the longest time.
const QUIET_NANOS: u64 = 1_000_000_000;
const REDIRECTION_NANOS_MAX: u64 = 40_000_000_000;

/// The slots that a connection has used since the slot map last changed.
#[derive(Debug, Default)]
pub(crate) struct SlotUsage {
    /// The changes of availability and the number of nodes, which identify the map cheaply.
    map: (u64, usize),
    own: Range<usize>,
    all: SlotSet,
    /// A basis of the slots under XOR, by the highest bit. Bit 14 is set in each slot, so that only differences count.
    basis: [usize; 15],
    foreign: SlotSet,
    /// This node's slots since the last foreign one.
    routed: SlotSet,
    /// The foreign slots since the last decision.
    recent: SlotSet,
    redirections: u32,
    last: Option<Redirection>,
}

/// A summary of some slots.
#[derive(Debug, Default)]
struct SlotSet {
    /// The smallest range that contains all of them.
    span: Range<usize>,
    /// One bit for each, modulo 128.
    bits: u128,
}

impl SlotSet {
    fn insert(&mut self, slot: usize) {
        let start = if self.bits == 0 { slot } else { self.span.start.min(slot) };
        self.span = start..self.span.end.max(slot + 1);
        self.bits |= 1 << (slot % 128);
    }

    /// A lower bound.
    fn count(&self) -> u32 {
        self.bits.count_ones()
    }

    fn is_within(&self, slots: &Range<usize>) -> bool {
        slots.start <= self.span.start && self.span.end <= slots.end
    }
}

#[derive(Debug)]
struct Redirection {
    slot: usize,
    error: String,
    began: Instant,
    used: Instant,
}

/// The client that has sent a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MapUser {
    pub(crate) reader: Reader,
    /// Whether this connection itself has read a map.
    pub(crate) has_read_map: bool,
}

impl MapUser {
    /// An application with few keys would never recover, so any key of another node is enough for such a connection.
    fn has_second_map(self) -> bool {
        self.has_read_map && Quirk::KeepsOwnMap.applies_to(self.reader.library)
    }
}

/// Why a command does not begin on this node now.
pub(crate) enum Detour {
    /// With the reply.
    Moved(String),
    /// The ports of the other nodes must be requested first.
    NeedsPorts,
}

impl SlotUsage {
    /// Spans the latest slots if many in a row were this node's, and is otherwise empty. A few slots prove nothing about
    /// the client's map, because a client can follow `MOVED` without reloading it.
    pub(crate) fn span<D: Disk, R: Runtime>(&self, cx: &Context<D, R>) -> Range<usize> {
        let is_evident = self.map == current_map(cx) && self.routed.count() >= SLOTS_MIN;
        if is_evident { self.routed.span.clone() } else { 0..0 }
    }

    /// Notes a command. `client` is set if a redirection may begin with this command.
    pub(crate) fn check<D: Disk, R: Runtime>(
        &mut self,
        handler: &RedisHandler<'_, D, R>,
        arguments: Arguments<'_>,
        client: Option<MapUser>,
    ) -> Option<Detour> {
        let (cx, now) = (&*handler.cx, handler.cx.now);
        let map = current_map(cx);
        if self.map != map {
            let own = cluster::own_share(handler).map_or(0..SLOTS, Share::slots);
            *self = SlotUsage { map, own, ..SlotUsage::default() };
        }
        let is_plain = self.all.span.len() > SLOTS / 2
            && self.foreign.span.len() > SLOTS.div_ceil(3)
            && self.last.is_none();
        if is_plain || self.own.len() == SLOTS {
            return None;
        }
        let key = arguments.get(lookup::find(arguments.get(0))?.keys(arguments).next()?);
        let slot = usize::from(cluster::slot_of(key));
        self.all.insert(slot);
        self.extend_basis(slot);
        if self.own.contains(&slot) {
            self.routed.insert(slot);
            return None;
        }
        self.routed = SlotSet::default();
        self.foreign.insert(slot);
        self.recent.insert(slot);
        self.last.take_if(|it| {
            now.nanos_since(it.used) > QUIET_NANOS
                || now.nanos_since(it.began) > REDIRECTION_NANOS_MAX
        });
        if self.last.is_none()
            && self.redirections < REDIRECTIONS_MAX
            && (self.has_many_keys() || client?.has_second_map())
        {
            let error = self.moved(handler, client?, slot);
            if error.is_some() && !ports::are_current(handler) {
                return Some(Detour::NeedsPorts);
            }
            self.recent = SlotSet::default();
            self.last = Some(Redirection { slot, error: error?, began: now, used: now });
            self.redirections += 1;
        }
        let last = self.last.as_mut().filter(|it| it.slot == slot)?;
        last.used = now;
        Some(Detour::Moved(last.error.clone()))
    }

    fn extend_basis(&mut self, slot: usize) {
        let mut rest = slot | SLOTS;
        while let Some(bit) = rest.checked_ilog2() {
            let vector = &mut self.basis[bit as usize];
            if *vector == 0 {
                *vector = rest;
            }
            rest ^= *vector;
        }
    }

    fn has_many_keys(&self) -> bool {
        self.all.count() >= SLOTS_MIN
            && self.recent.count() >= FOREIGN_SLOTS_MIN
            && self.basis.iter().filter(|it| **it != 0).count() >= INDEPENDENT_SLOTS_MIN
    }

    /// The reply, if the used slots fit a map that lacks the present node of this slot.
    #[cold]
    fn moved<D: Disk, R: Runtime>(
        &self,
        handler: &RedisHandler<'_, D, R>,
        client: MapUser,
        slot: usize,
    ) -> Option<String> {
        let (members, network) = (cluster::members(handler), &handler.cx.network);
        let (owner, first, last) = cluster::ranges(&members).find(|(_, _, last)| slot <= *last)?;
        let has_lost_owner = members.len() > 2
            && self.foreign.count() >= LOST_SLOTS_MIN
            && self.foreign.is_within(&(first..last + 1));
        let fits = |map: &SlotMap| {
            // Every key fits the map of a single node.
            let share = Share::of(network.topology.own().0, &map.nodes).filter(|it| it.count > 1);
            share.map(Share::slots).is_some_and(|it| self.all.is_within(&it))
        };
        let reads = handler.connections.map_readers.lock();
        let (own, lacks_owner) =
            (reads.read_by(client.reader), |map: &SlotMap| !map.contains(owner.id));
        let is_outdated =
            own.iter().any(|map| (lacks_owner(map) || client.has_second_map()) && fits(map))
                || (has_lost_owner && !own.is_empty() && reads.maps().any(lacks_owner));
        (is_outdated && handler.cx.can(NodeId(owner.id), TAKES_FORWARDS, None))
            .then(|| format!("MOVED {slot} {}:{}", owner.host, owner.port))
    }
}

fn current_map<D: Disk, R: Runtime>(cx: &Context<D, R>) -> (u64, usize) {
    (cx.health().availability_changes(), cx.server_info.welcome.nodes.len())
}

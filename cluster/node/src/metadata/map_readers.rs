//! The slot maps that Redis Cluster clients have read, and may therefore still use.
//!
//! Each node keeps this record in memory, and merges those of the others into it (`replication/membership/live_nodes.rs`).
//!
//! Invariant: merging is commutative and idempotent, so nodes that have merged the same records choose the same node to
//! list keys. The record is bounded, and drops its oldest entries.

#![expect(
    clippy::disallowed_types,
    reason = "all shards share the record; only a read of the map, a listing or a possible redirection locks it"
)]

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use annulus_engine::model::crc;
use serde::{Deserialize, Serialize};

/// With these limits, the whole record fits into one message.
const MAPS_MAX: usize = 32;
const ADDRESSES_MAX: usize = 4096;

/// The slot maps that Redis Cluster clients have read. All shards of a node share this.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RedisMapReaders(Mutex<MapReads>);

impl RedisMapReaders {
    pub(crate) fn lock(&self) -> MutexGuard<'_, MapReads> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The whole record, or the part that concerns one client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MapReads {
    /// By the [`checksum`] of their nodes.
    maps: BTreeMap<u32, SlotMap>,
    /// Several clients can share an address, and one client can have several, so this is only a hint.
    last_reads: BTreeMap<IpAddr, LastRead>,
}

/// A slot map that a client has read. Of two maps, the greater one is more likely to be in use.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SlotMap {
    /// False if a node returned it while it was starting or cut off.
    pub(crate) is_majority: bool,
    /// In microseconds since 2024.
    pub(crate) read_us: u64,
    /// The IDs, in ascending order.
    pub(crate) nodes: Vec<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct LastRead {
    read_us: u64,
    map: u32,
}

/// Identifies a set of nodes by their ascending IDs.
pub(crate) fn checksum(nodes: &[u32]) -> u32 {
    nodes.iter().fold(0, |sum, node| crc::append(sum, &node.to_le_bytes()))
}

impl SlotMap {
    pub(crate) fn contains(&self, node: u32) -> bool {
        self.nodes.binary_search(&node).is_ok()
    }
}

impl MapReads {
    /// Records that a client receives this map. Returns whether that has changed the record.
    pub(crate) fn note(&mut self, client: Option<IpAddr>, mut map: SlotMap) -> bool {
        if let Some(newest) = self.maps().max_by_key(|it| it.read_us) {
            if newest.nodes == map.nodes && self.last_of(client) == Some(newest) {
                return false;
            }
            // The clock of another node may be ahead.
            map.read_us = map.read_us.max(newest.read_us.saturating_add(1));
        }
        let read = LastRead { read_us: map.read_us, map: checksum(&map.nodes) };
        let last_reads = client.map(|address| (address, read)).into_iter().collect();
        self.merge(MapReads { maps: [(read.map, map)].into(), last_reads });
        true
    }

    pub(crate) fn merge(&mut self, other: MapReads) {
        keep_greatest(&mut self.maps, other.maps, MAPS_MAX);
        keep_greatest(&mut self.last_reads, other.last_reads, ADDRESSES_MAX);
    }

    /// All maps, and the last read of this client. For `None`, the whole record.
    pub(crate) fn extract(&self, client: Option<IpAddr>) -> MapReads {
        let Some(address) = client else { return self.clone() };
        let last_read = self.last_reads.get(&address).map(|read| (address, *read));
        MapReads { maps: self.maps.clone(), last_reads: last_read.into_iter().collect() }
    }

    pub(crate) fn maps(&self) -> impl Iterator<Item = &SlotMap> {
        self.maps.values()
    }

    /// The map that was last read from this address.
    pub(crate) fn last_of(&self, client: Option<IpAddr>) -> Option<&SlotMap> {
        self.maps.get(&self.last_reads.get(&client?)?.map)
    }

    /// One of these nodes that is in all maps. If there is none, the newer maps take precedence.
    pub(crate) fn best_known(&self, nodes: &[u32]) -> Option<u32> {
        let (mut maps, mut candidates) = (Vec::from_iter(self.maps()), nodes.to_vec());
        maps.sort_unstable_by_key(|map| Reverse(*map));
        for map in maps {
            if candidates.iter().any(|node| map.contains(*node)) {
                candidates.retain(|node| map.contains(*node));
            }
        }
        candidates.first().copied()
    }
}

fn keep_greatest<K: Ord + Copy, V: Ord>(
    own: &mut BTreeMap<K, V>,
    other: BTreeMap<K, V>,
    count_max: usize,
) {
    for (key, value) in other {
        if own.get(&key).is_none_or(|known| *known < value) {
            own.insert(key, value);
        }
    }
    while own.len() > count_max
        && let Some((&least, _)) = own.iter().min_by_key(|(_, value)| *value)
    {
        own.remove(&least);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_is_bounded_and_does_not_depend_on_the_order_of_merges() {
        let mut records = [MapReads::default(), MapReads::default()];
        for number in 0..4200u32 {
            let map = SlotMap { is_majority: true, read_us: 0, nodes: vec![number % 41] };
            let (record, client) =
                (&mut records[number as usize % 2], Some(number.to_be_bytes().into()));
            assert!(record.note(client, map.clone()) && !record.note(client, map));
        }
        let [mut first, mut second] = records.clone();
        first.merge(records[1].clone());
        second.merge(records[0].clone());
        assert!(first == second);
        assert_eq!((first.maps.len(), first.last_reads.len()), (MAPS_MAX, ADDRESSES_MAX));
    }
}

//! The slot maps that Redis Cluster clients have read, and may therefore still use.
//!
//! Each node keeps this record, and merges those of the others into it (`redis/cluster/live_nodes.rs`).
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

use crate::redis::cluster::map_addresses::MapAddresses;
use crate::redis::cluster::open_listings::OpenListings;

/// With these limits, the whole record fits into one message.
const MAPS_MAX: usize = 32;
const READS_MAX: usize = 4096;
/// For so long after a reader has read a newer map, another of its processes may still use the older one.
pub(crate) const SUPERSEDED_US_MAX: u64 = 24 * 3_600_000_000;

/// The slot maps that Redis Cluster clients have read, and their open listings. All shards of a node share this.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RedisMapReaders {
    reads: Mutex<MapReads>,
    open_listings: Mutex<OpenListings>,
    addresses: Mutex<MapAddresses>,
}

impl RedisMapReaders {
    /// The record for the next start; `None` if it is empty.
    #[doc(hidden)]
    pub fn export(&self) -> Option<Vec<u8>> {
        let record = self.lock().clone();
        serde_json::to_vec(&record).ok().filter(|_| !record.maps.is_empty())
    }

    /// Increases whenever the record changes. It is 0 while the record is empty.
    #[doc(hidden)]
    pub fn revision(&self) -> u64 {
        self.lock().revision
    }

    /// Merges an exported record.
    ///
    /// # Errors
    /// The bytes are not such a record.
    #[doc(hidden)]
    pub fn import(&self, bytes: &[u8]) -> std::io::Result<()> {
        self.lock().merge(serde_json::from_slice(bytes)?);
        Ok(())
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, MapReads> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn addresses(&self) -> MutexGuard<'_, MapAddresses> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn open_listings(&self) -> MutexGuard<'_, OpenListings> {
        self.open_listings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The whole record, or the part that concerns one client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MapReads {
    /// By the [`checksum`] of their nodes.
    maps: BTreeMap<u32, SlotMap>,
    /// When a reader changed to a map.
    #[serde(with = "entries")]
    reads: BTreeMap<(Reader, u32), u64>,
    /// Counts the merges that have changed this copy.
    #[serde(skip)]
    revision: u64,
}

/// The clients that a node cannot distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Reader {
    #[serde(rename = "a")]
    pub(crate) address: IpAddr,
    /// The ID (`libraries.rs`) of the name in `CLIENT SETINFO LIB-NAME`, or 0.
    #[serde(rename = "l")]
    pub(crate) library: u32,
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
    /// Records that a client receives this map. Returns false if it merely reads the newest map again.
    pub(crate) fn note(&mut self, reader: Option<Reader>, mut map: SlotMap) -> bool {
        let id = checksum(&map.nodes);
        if let Some(newest) = self.maps().max_by_key(|it| it.read_us) {
            let last = self.history(|it| Some(it) == reader).first().map(|(_, map)| *map);
            if newest.nodes == map.nodes && last == Some(newest) {
                return false;
            }
            // The clock of another node may be ahead.
            map.read_us = map.read_us.max(newest.read_us.saturating_add(1));
        }

        let reads = reader.map(|it| ((it, id), map.read_us)).into_iter().collect();
        self.merge(MapReads { maps: [(id, map)].into(), reads, ..MapReads::default() });
        true
    }

    pub(crate) fn merge(&mut self, other: MapReads) {
        let has_new_maps = keep_greatest(&mut self.maps, other.maps, MAPS_MAX);
        let has_new_reads = keep_greatest(&mut self.reads, other.reads, READS_MAX);
        self.revision += u64::from(has_new_maps || has_new_reads);
    }

    /// All maps, and the reads from this address. For `None`, the whole record.
    pub(crate) fn extract(&self, client: Option<IpAddr>) -> MapReads {
        let reads =
            self.reads.iter().filter(|((it, _), _)| client.is_none_or(|own| own == it.address));
        MapReads {
            maps: self.maps.clone(),
            reads: reads.map(|(key, at)| (*key, *at)).collect(),
            ..MapReads::default()
        }
    }

    pub(crate) fn maps(&self) -> impl Iterator<Item = &SlotMap> {
        self.maps.values()
    }

    /// The maps that exactly this reader has ever read.
    pub(crate) fn read_by(&self, reader: Reader) -> Vec<&SlotMap> {
        self.history(|it| it == reader).into_iter().map(|(_, map)| map).collect()
    }

    /// The maps that a client may use, the most likely one first. An unknown client may have read one under another name or address.
    pub(crate) fn held_by(&self, reader: Option<Reader>, now_us: u64) -> Vec<&SlotMap> {
        let mut history = self.history(|it| Some(it) == reader);
        if history.is_empty() {
            history = self.history(|it| reader.is_some_and(|own| own.address == it.address));
        }
        if history.is_empty() {
            history = self.maps().map(|map| (map.read_us, map)).collect();
            history.sort_unstable_by_key(|it| Reverse(*it));
        }
        let recent =
            history.partition_point(|(at, _)| now_us.saturating_sub(*at) < SUPERSEDED_US_MAX);
        history.into_iter().take(recent + 1).map(|(_, map)| map).collect()
    }

    /// The reads of some readers with their times, the newest first.
    fn history(&self, includes: impl Fn(Reader) -> bool) -> Vec<(u64, &SlotMap)> {
        let reads = self.reads.iter().filter(|((reader, _), _)| includes(*reader));
        let mut history: Vec<_> =
            reads.filter_map(|((_, id), at)| Some((*at, self.maps.get(id)?))).collect();
        history.sort_unstable_by_key(|it| Reverse(*it));
        history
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

/// Returns whether `other` contained a new or greater value.
fn keep_greatest<K: Ord + Copy, V: Ord>(
    own: &mut BTreeMap<K, V>,
    other: BTreeMap<K, V>,
    count_max: usize,
) -> bool {
    let mut has_changed = false;
    for (key, value) in other {
        if own.get(&key).is_none_or(|known| *known < value) {
            own.insert(key, value);
            has_changed = true;
        }
    }
    while own.len() > count_max
        && let Some((&least, _)) = own.iter().min_by_key(|(_, value)| *value)
    {
        own.remove(&least);
    }
    has_changed
}

/// Serializes the reads as a list, because the keys of a JSON object must be strings. The format has a second time for
/// each read, which is ignored.
mod entries {
    use serde::{Deserialize as _, Deserializer, Serializer};

    type Reads = std::collections::BTreeMap<(super::Reader, u32), u64>;

    pub(crate) fn serialize<S: Serializer>(reads: &Reads, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(reads.iter().map(|(key, at)| (key, [at, at])))
    }

    pub(crate) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Reads, D::Error> {
        let reads = Vec::<(_, [u64; 2])>::deserialize(from)?;
        Ok(reads.into_iter().map(|(key, [at, _])| (key, at)).collect())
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
            let (record, client) = (
                &mut records[number as usize % 2],
                Some(Reader { address: number.to_be_bytes().into(), library: 0 }),
            );
            assert!(record.note(client, map.clone()) && !record.note(client, map));
        }
        let [mut first, mut second] = records.clone();
        first.merge(records[1].clone());
        second.merge(records[0].clone());
        let second: MapReads = serde_json::from_value(serde_json::json!(second)).unwrap();
        assert!(first.maps == second.maps && first.reads == second.reads);
        first.merge(second);
        assert_eq!(first.revision, records[0].revision + 1);
        assert_eq!((first.maps.len(), first.reads.len()), (MAPS_MAX, READS_MAX));
    }
}

//! Remembers which slot map each client address has read from this node.
//!
//! A cluster client often closes the connection on which it read the map, and opens others much later. The age of a
//! connection then reveals nothing about its client's map, so `cluster.rs` asks here before the connection's first
//! listing.
//!
//! Invariant: an address is reported once for each change of the map, so a client that reconnects for every attempt
//! succeeds.

#![expect(
    clippy::disallowed_types,
    reason = "all shards share the table; only a read of the map or a connection's first listing locks it"
)]

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

/// Most addresses that are remembered.
const ADDRESSES_MAX: usize = 16_384;

/// The addresses of the Redis Cluster clients that have read the slot map. All shards of a node share this.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RedisMapReaders(Mutex<BTreeMap<IpAddr, Reader>>);

#[derive(Debug)]
struct Reader {
    /// A hash of the last map that the address has read.
    map: u64,
    /// The address has also read a different map, which another client on that host may still use.
    has_older_map: bool,
}

impl RedisMapReaders {
    /// Records that a client at this address has read the map with this hash.
    pub(super) fn note_read(&self, address: IpAddr, map: u64) {
        let mut readers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if readers.len() >= ADDRESSES_MAX && !readers.contains_key(&address) {
            readers.pop_first();
        }
        let reader = readers.entry(address).or_insert(Reader { map, has_older_map: false });
        *reader = Reader { map, has_older_map: reader.has_older_map || reader.map != map };
    }

    /// Whether a client at this address may have another map than this one. The caller must make it reload the map.
    pub(super) fn take_outdated(&self, address: IpAddr, map: u64) -> bool {
        let mut readers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        readers.get_mut(&address).is_some_and(|reader| {
            let before = std::mem::replace(reader, Reader { map, has_older_map: false });
            before.has_older_map || before.map != map
        })
    }
}

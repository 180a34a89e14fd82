//! The slot map that each client address has last read from this node, for `redis-cluster-own-slots`.
//!
//! A cluster client often closes the connection on which it read the map, and opens others much later. The age of a
//! connection then reveals nothing about its client's map.
//!
//! Invariant: an address is reported once for each change of the map, so a client that reconnects for every attempt
//! succeeds.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// Most addresses that are remembered.
const ADDRESSES_MAX: usize = 16_384;

/// Maps are identified by the checksum of their nodes.
#[derive(Debug, Default)]
pub(crate) struct MapAddresses(BTreeMap<IpAddr, LastRead>);

#[derive(Debug)]
struct LastRead {
    map: u32,
    /// The address has also read a different map, which another client on that host may still use.
    has_older_map: bool,
}

impl MapAddresses {
    pub(crate) fn note_read(&mut self, address: IpAddr, map: u32) {
        if self.0.len() >= ADDRESSES_MAX && !self.0.contains_key(&address) {
            self.0.pop_first();
        }
        let last = self.0.entry(address).or_insert(LastRead { map, has_older_map: false });
        *last = LastRead { map, has_older_map: last.has_older_map || last.map != map };
    }

    /// Whether a client at this address may have another map than this one. The caller must make it reload the map.
    pub(crate) fn take_outdated(&mut self, address: IpAddr, map: u32) -> bool {
        self.0.get_mut(&address).is_some_and(|last| {
            let before = std::mem::replace(last, LastRead { map, has_older_map: false });
            before.has_older_map || before.map != map
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_reported_once_for_each_change_of_the_map() {
        let (mut addresses, address) = (MapAddresses::default(), [10, 0, 0, 1].into());
        assert!(!addresses.take_outdated(address, 1));
        addresses.note_read(address, 1);
        assert_eq!(
            [1, 2, 2].map(|map| addresses.take_outdated(address, map)),
            [false, true, false]
        );
        addresses.note_read(address, 3);
        assert_eq!([3, 3].map(|map| addresses.take_outdated(address, map)), [true, false]);
    }
}

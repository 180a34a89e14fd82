//! How the common Redis Cluster libraries differ. A node knows a library by the name in `CLIENT SETINFO LIB-NAME`.
//!
//! Invariant: no other code decides by the name of a library.

use annulus_engine::model::crc;

/// A behaviour for which listings or redirections must allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quirk {
    /// It keeps the pending commands of a lost node. It sends them when the node returns, or to another node once the
    /// lost one has left its map, and uses that reply instead.
    ResendsCommands,
    /// It drops each node whose connection ends, without reading a map, and so can be left with any of the others.
    DropsNodes,
    /// Spring reads the current map on its connections, and cannot list keys until the library has reloaded its own map.
    KeepsOwnMap,
}

struct Library {
    name: &'static [u8],
    /// Whether it is also recognized after a framework has appended its own name.
    is_prefix: bool,
    quirk: Quirk,
}

const LIBRARIES: [Library; 3] = [
    Library { name: b"Lettuce", is_prefix: true, quirk: Quirk::ResendsCommands },
    Library { name: b"ioredis", is_prefix: false, quirk: Quirk::DropsNodes },
    Library { name: b"jedis", is_prefix: true, quirk: Quirk::KeepsOwnMap },
];

/// Identifies a library by its name. The nodes exchange these IDs.
pub(crate) fn library_id(name: &[u8]) -> u32 {
    let known = LIBRARIES.iter().find(|it| it.is_prefix && name.starts_with(it.name));
    crc::append(0, known.map_or(name, |it| it.name))
}

impl Quirk {
    pub(crate) fn applies_to(self, library: u32) -> bool {
        LIBRARIES.iter().any(|it| it.quirk == self && library_id(it.name) == library)
    }
}

//! The connections of a node: to clients of the native protocol, and to other nodes.
//! `docs/reference/protocol.md` specifies the native protocol.
//!
//! Applications should depend on `annulus-client`, which builds neither the storage engine nor io_uring. This crate
//! exports the client driver as [`client`] and the codec as [`wire`]. The modules that only the server needs are
//! public, but hidden from this documentation.
//!
//! The connections are sans-I/O: bytes and events in, bytes and events out. Only `driver/` touches sockets. Nothing here
//! opens a file or knows what a replica is.

#![cfg_attr(not(feature = "uring"), forbid(unsafe_code))]

pub mod client;
mod compat;
// Hidden only while rustdoc runs, so that the compiler still reports missing documentation.
#[cfg(feature = "uring")]
#[cfg_attr(doc, doc(hidden))]
pub mod driver;
#[cfg_attr(doc, doc(hidden))]
pub mod peer_connection;
#[cfg_attr(doc, doc(hidden))]
pub mod server_connection;

#[doc(hidden)]
pub use annulus_client::{bounded, changes_reader, client_connection, tls};
pub use annulus_wire as wire;
#[doc(hidden)]
pub use annulus_wire::{address, hex, login};

/// The released paths of the crate `annulus-redis`.
#[cfg_attr(doc, doc(hidden))]
pub mod redis {
    pub use annulus_redis::{change, expiry, glob, hash, number, reply, request, table};
}

/// Items for the other crates of Annulus. They can change in any release.
#[cfg_attr(doc, doc(hidden))]
pub mod internal {
    pub use annulus_redis::internal::{
        Entry, FIELD_OVERHEAD, Field, HashBuilder, Limits, RdbError, Record, Snapshot, Value,
        assert_payload_bounded, dump, is_snapshot, restore,
    };
    pub use annulus_redis::number::parse_integer;

    #[cfg(feature = "uring")]
    pub use crate::driver::connections::signing::Signer;
}

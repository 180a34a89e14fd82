//! Frames and connections: the wire protocol, the server's side of a connection, the client
//! driver. `docs/reference/protocol.md` specifies the protocol.
//!
//! Applications should depend on `annulus-client`, which exports the driver from one path and does not
//! build io_uring. The modules that only the server needs are public, but hidden from this documentation.
//!
//! `wire` and the connections are sans-I/O: bytes and events in, bytes and events out. Only
//! `client` and `driver/` touch sockets. Nothing here opens a file or knows what a replica is.

#![cfg_attr(not(feature = "uring"), forbid(unsafe_code))]

// Hidden only while rustdoc runs, so that the compiler still reports missing documentation.
#[cfg_attr(doc, doc(hidden))]
pub mod address;
#[cfg_attr(doc, doc(hidden))]
pub mod bounded;
#[cfg_attr(doc, doc(hidden))]
pub mod changes_reader;
pub mod client;
#[cfg_attr(doc, doc(hidden))]
pub mod client_connection;
#[cfg(feature = "uring")]
#[cfg_attr(doc, doc(hidden))]
pub mod driver;
#[cfg_attr(doc, doc(hidden))]
pub mod hex;
#[cfg_attr(doc, doc(hidden))]
pub mod login;
#[cfg_attr(doc, doc(hidden))]
pub mod peer_connection;
#[cfg_attr(doc, doc(hidden))]
pub mod redis;
#[cfg_attr(doc, doc(hidden))]
pub mod server_connection;
#[cfg_attr(doc, doc(hidden))]
pub mod tls;
pub mod wire;

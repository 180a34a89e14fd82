//! Sockets and the shard mesh on the shard's io_uring. The only part of this crate that makes system calls.
//!
//! - [`tcp`]: listeners, and the loop iteration that turns completions into events.
//! - [`connections`]: the table of connections: output buffers, back-pressure, dialling, closing, moving
//!   between shards.
//!   [`connection`]: one connection, its ids and limits.
//! - [`mesh`]: a bounded inbox per shard, for messages from the other shards.

pub mod connection;
pub mod connections;
pub mod mesh;
mod owned;
pub mod tcp;

pub use connection::{ClientSlots, ClosedBy, ConnId, Detached, Limits, ListenerKind, SocketStats};
pub use connections::{Connections, ListenerTls};
pub use mesh::{Mesh, MeshPort};
pub use tcp::{Event, Sockets, listen, listen_for_peers};

#[doc(hidden)]
pub use crate::compat::driver::*;

#[cfg(test)]
mod tests;

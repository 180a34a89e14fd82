//! The production drivers: one raw io_uring ring a shard, hosted in a glommio executor.
//!
//! Invariant: a shard has one ring, created and used on its own thread. All file I/O and (through
//! `net`) all sockets go through it; glommio provides thread pinning and background tasks.
//!
//! - `uring`: the ring, operations as futures. [`buffers`]: receive buffers provided to the kernel.
//!   `ledger`: which of them the kernel still uses.
//! - [`signal`]: wakes a sleeping shard, from any thread. [`refusal`]: why the kernel refused a ring.
//! - [`files`]: [`crate::disk::Disk`]. [`executor`]: [`crate::runtime::Runtime`].
//! - `bulk`: limits large transfers while clients read. `region`: their buffers, in huge pages.
//! - [`host`](mod@host): the loop that iterates, spins, and sleeps. `spin`: when to spin. `yielding`: when to yield.
//!   `slice`: sharing a core. `share`: the time of background tasks between two iterations.
//! - Without io_uring (see [`crate::io_backend`]), `fallback` executes the ring's entries, `task_queue` runs the
//!   background tasks, and `affinity` pins the thread.

mod affinity;
pub mod buffers;
mod bulk;
pub mod descriptors;
pub mod executor;
mod fallback;
pub mod files;
pub mod host;
mod ledger;
mod mapping;
pub mod refusal;
mod region;
mod schedule;
mod share;
pub mod signal;
mod slice;
mod spin;
mod task_queue;
mod uring;
mod yielding;

pub use buffers::BufferRing;
pub use executor::{ShardRuntime, ThreadOptions, host_clocks, probe_backend, start_shard};
pub use files::RingDisk;
pub use host::{HostOptions, Turn, drive, host};
pub use signal::RingWaker;
pub use uring::{Completion, NETWORK, Ring, RingConfig};

#[cfg(test)]
mod tests;

/// The released path of `uring.rs`.
pub mod ring {
    pub use super::uring::*;
}

//! One shard's records: commit log, memtable, SSTables, compaction, cache.
//!
//! The engine handles records and files. It does not know nodes, sockets, requests, or quorums. It
//! uses the outside world through two traits, [`disk::Disk`] and [`runtime::Runtime`], each with a
//! production driver (`driver/`, feature `uring`) and a simulated one (`sim/`). Start reading at
//! `shard.rs`.

pub mod cache;
pub mod checksum;
pub mod compaction;
mod compat;
pub mod disk;
#[cfg(feature = "uring")]
pub mod driver;
pub mod error;
pub mod identity;
#[doc(hidden)]
pub mod internal;
pub mod io_backend;
pub mod journal;
pub mod kernel;
pub mod log;
pub mod memtable;
#[doc(hidden)]
pub mod merge;
pub mod options;
mod pooled;
mod replicas;
pub mod runtime;
pub mod shard;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
pub mod sstable;
mod steps;
pub mod tables;
#[doc(hidden)]
pub mod timing;

use annulus_model::prefetch;

pub use annulus_model as model;
pub use annulus_model::buffer;
pub use error::{Error, Result};
pub use shard::recover;

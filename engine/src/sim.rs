//! The simulated environment of one shard: randomness, time, tasks and a disk, all from one seed.
//!
//! Invariant: the same seed and the same calls give the same history, byte for byte. It depends on
//! no clock, address, hash-map order or thread. [`SimExecutor`] (`Runtime`) and [`SimDisk`]
//! (`Disk`) replace the two production drivers. For tests only.
//!
//! ```
//! use std::path::Path;
//! use annulus_engine::buffer::AlignedBuf;
//! use annulus_engine::disk::{Disk, File, OpenMode, WriteMode};
//! use annulus_engine::sim::{Fault, Op, Rule, SimDisk, SimDiskOptions, SimExecutor};
//!
//! let executor = SimExecutor::new(7); // any seed; print it when a test fails
//! let disk = SimDisk::new(&executor.runtime(), SimDiskOptions::default());
//! // `run` drives the future and every spawned task; virtual time jumps when all of them wait.
//! executor.run(async {
//!     disk.create_dir(Path::new("data")).await?;
//!     disk.sync_dir(Path::new("")).await?; // a directory is a name too
//!     let file = disk.open(Path::new("data/a"), OpenMode::Create).await?;
//!     disk.sync_dir(Path::new("data")).await?;
//!     let (_buf, written) = file.write_at(0, AlignedBuf::zeroed(4096), WriteMode::Durable).await;
//!     written
//! })?;
//! // What survives a power cut: each write that is not durable is kept, dropped or torn.
//! let survivor = disk.crash(99); // `disk` and its files are unusable now
//! assert_eq!(survivor.read_file(Path::new("data/a")).map(|bytes| bytes.len()), Some(4096));
//! survivor.inject(Rule::nth(Op::Sync, 1, Fault::Eio)); // the first sync from now on fails
//! survivor.flip_bit(Path::new("data/a"), 12_345); // damage to stored data
//! survivor.cut_power_at(survivor.op_count() + 10); // `try_run` then returns `Stopped::Halted`
//! # Ok::<(), annulus_engine::Error>(())
//! ```
//!
//! A restart is a new executor, or the same one after [`SimExecutor::kill_tasks`].

mod allocator;
mod control;
pub mod disk;
pub mod executor;
pub mod fault;
mod file;
mod medium;

pub use crate::model::rng::Rng;
pub use allocator::CountingAllocator;
pub use disk::{SimDisk, SimDiskOptions, SimLock};
pub use executor::{SimExecutor, SimRuntime, Step, Stopped};
pub use fault::{Fault, Op, OpRecord, Rule};
pub use file::SimFile;

#[doc(hidden)]
pub use self::Rng as Chance;

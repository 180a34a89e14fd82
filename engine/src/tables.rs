//! The live tables of a shard: which files exist, what may be read in them, and in what order.
//!
//! ```text
//! token        0 ................... hand ......................... 2^64-1
//! upper  new   |-----------------------------------------------------|   flushed last
//!              |------------------]........consumed......[-----------|   flushed before
//!        old   |------]..........................[-------------------|
//! last level   |---| |-----| |----| |------| |----| |-----| |--------|   each key at most once
//! ```
//!
//! A read of a token checks the upper tables that are live there, newest first ([`arcs`]), then the
//! one last-level table. [`TableSet`] is immutable and shared (`LevelDB`'s Version): a reader takes
//! the current one, and its tables stay readable until the reader drops it. [`layout`] is the pure
//! part: what is live; [`edit`] the only way to change it; [`manifest`] makes edits durable;
//! [`store`] connects them to the files.
//!
//! Invariant: a range that has been consumed is never read, because its bytes may have been freed.

pub mod arcs;
mod buffer_limits;
pub mod edit;
mod exclusions;
pub mod layout;
pub mod manifest;
pub mod metadata;
mod pool;
pub mod ranges;
mod rescue;
mod residency;
pub(crate) mod salvage;
pub mod set;
pub mod store;

pub use edit::{AddedTable, Consumed, Level, TableSetEdit, TableSummary};
pub use layout::{Entry, Layout, LayoutStats};
pub use manifest::{Manifest, Owner};
pub use metadata::{EditMetadata, Lost, Replica};
pub use pool::TableLimits;
pub(crate) use pool::{DamagePolicy, TablePool};
pub use ranges::Ranges;
pub use set::{Candidate, Candidates, LiveTable, TableSet};
pub use store::{Tables, quarantine_name};

// Released name of a module.
#[doc(hidden)]
pub use metadata as facts;

#[doc(hidden)]
pub use self::EditMetadata as Facts;

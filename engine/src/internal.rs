//! What the other crates of Annulus need of this one. It is not offered to programs, and may change in any release.

pub use crate::shard::holes::{Holes, ReadablePage};
pub use crate::sstable::check::BlockCheck;

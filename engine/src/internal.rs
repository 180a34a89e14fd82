//! Items for the other crates of the workspace. They may change in any release.

pub use crate::sstable::check::BlockCheck;

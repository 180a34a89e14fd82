//! Transfer of records between replicas, page by page.
//!
//! ```text
//! session.rs    requests the pages of a partition
//! catch_up.rs   fetches writes that this replica has missed
//! rebuild.rs    fetches a range that cannot be read here
//! repair.rs     compares replicas that should be equal, and repairs differences
//! ```

pub(crate) mod catch_up;
mod page;
pub(crate) mod rebuild;
pub(crate) mod repair;
pub(crate) mod session;
mod throttle;

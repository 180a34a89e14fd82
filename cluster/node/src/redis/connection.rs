//! The state of a Redis connection: its commands under way, their replies and their memory.

pub(crate) mod answers;
pub(crate) mod lateness;
pub(crate) mod memory;
pub(crate) mod output;
pub(crate) mod quota;
pub(crate) mod screening;
pub(crate) mod session;
pub(crate) mod step;
pub(crate) mod tracking;
pub(crate) mod transaction;

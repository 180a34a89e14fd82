//! The state of a Redis connection: its commands under way, their replies and their memory.
//!
//! ```text
//! session, step, answers  the commands in their order, the state of each operation, and how its answer finds it
//! output, memory          the memory for replies, and the connections that wait for memory
//! transaction             MULTI, WATCH and the plan of EXEC
//! screening, tracking     redirects commands, and guards client-side caches
//! quota, lateness         refuses commands over a quota, and writes after a pause
//! ```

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

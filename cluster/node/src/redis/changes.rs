//! Commands that read and write one key as a unit, and the queues that order them.
//!
//! ```text
//! change, key_command  the commands of one unit
//! route, message       its way to the shard and node that queue the changes of its key
//! queue, turns         applies the changes of a key in batches; decides whose script runs next
//! operation, ttl       the gets and puts that result
//! watch                compares watched keys
//! transfer, hold       RENAME and COPY
//! ```

pub(crate) mod change;
pub(crate) mod hold;
pub(crate) mod key_command;
pub(crate) mod message;
pub(crate) mod operation;
pub(crate) mod queue;
pub(crate) mod route;
pub(crate) mod transfer;
pub(crate) mod ttl;
pub(crate) mod turns;
pub(crate) mod watch;

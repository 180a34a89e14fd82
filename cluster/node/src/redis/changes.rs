//! Commands that read and write one key as a unit, and the queues that order them.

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

//! Begins each kind of Redis command.

pub(crate) mod connection;
pub(crate) mod database;
pub(crate) mod info;
pub(crate) mod keys;
pub(crate) mod own_slots;
pub(crate) mod permissions;
pub(crate) mod script_sharing;
pub(crate) mod scripting;
pub(crate) mod single_key;

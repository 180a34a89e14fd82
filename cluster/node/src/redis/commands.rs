//! Begins each kind of Redis command.
//!
//! ```text
//! single_key, keys           commands on one key, and on several
//! database, own_slots        commands on a whole database
//! connection, info           commands that need no key
//! scripting, script_sharing  scripts and the other extended commands; the exchange of scripts among nodes
//! permissions                who may run what
//! ```

pub(crate) mod connection;
pub(crate) mod database;
pub(crate) mod info;
pub(crate) mod keys;
pub(crate) mod own_slots;
pub(crate) mod permissions;
pub(crate) mod script_sharing;
pub(crate) mod scripting;
pub(crate) mod single_key;

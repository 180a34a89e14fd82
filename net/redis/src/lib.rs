//! The Redis protocol, so that programs and tools for Redis use Annulus: RESP2 and RESP3, and what its commands do to a
//! value. Pure: the shard server reads and writes the keys (`cluster/node/src/redis.rs`).
//!
//! ```text
//! bytes -> request.rs -> lookup.rs: which command -> get, set: one operation
//!                                                 -> else change.rs: old value, arguments -> new value, reply
//! ```
//! `script.rs` runs Lua scripts on a value, and `rdb.rs` reads snapshots and the payloads of DUMP.
//!
//! Invariant: texts and rules are those of Redis 7.2, because clients match them.

pub mod change;
mod compare;
mod data;
mod error_code;
pub mod expiry;
mod extended;
pub mod glob;
pub mod hash;
mod lookup;
pub mod number;
mod rdb;
pub mod reply;
pub mod request;
#[cfg(feature = "lua")]
mod script;
mod started_ttl;
pub mod table;

#[cfg(test)]
mod tests;

/// Items for the other crates of Annulus. They can change in any release.
#[cfg_attr(doc, doc(hidden))]
pub mod internal {
    pub use crate::change::dump::{dump, restore};
    pub use crate::rdb::entry::{Entry, FIELD_OVERHEAD, Field, HashBuilder, Limits, Value};
    pub use crate::rdb::payload::assert_payload_bounded;
    pub use crate::rdb::{RdbError, Record, Snapshot, is_snapshot};

    /// See `compare.rs`.
    pub mod compare {
        pub use crate::compare::*;
    }

    /// See `error_code.rs`.
    pub mod error_code {
        pub use crate::error_code::*;
    }

    /// See `extended.rs`.
    pub mod extended {
        pub use crate::extended::*;
    }

    /// See `lookup.rs`.
    pub mod lookup {
        pub use crate::lookup::*;
    }

    /// See `script.rs`.
    #[cfg(feature = "lua")]
    pub mod script {
        pub use crate::script::*;
    }

    /// See `started_ttl.rs`.
    pub mod started_ttl {
        pub use crate::started_ttl::*;
    }
}

//! The Redis protocol, so that programs and tools for Redis use Annulus: RESP2 and RESP3, and what its commands do to a
//! value. Pure: the shard server reads and writes the keys (`cluster/node/src/redis.rs`).
//!
//! ```text
//! bytes -> request.rs -> table.rs: which command  -> get, set: one operation
//!                                                 -> else change.rs: old value, arguments -> new value, reply
//! ```
//! Invariant: texts and rules are those of Redis 7.2, because clients match them.

pub mod change;
mod data;
pub mod expiry;
pub mod glob;
pub mod hash;
pub mod number;
pub(crate) mod rdb;
pub mod reply;
pub mod request;
pub mod table;

#[cfg(test)]
mod tests;

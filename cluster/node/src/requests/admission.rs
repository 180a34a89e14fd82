//! Decides whether a request begins, waits or is refused.
//!
//! ```text
//! admit, gate        a client's request, and the states in which a node refuses it
//! admit_peer, early  another node's message, and those that arrive too early
//! own_faults         notices that this shard itself delays requests
//! ```

pub(crate) mod admit;
pub(crate) mod admit_peer;
pub(crate) mod early;
pub(crate) mod gate;
pub(crate) mod own_faults;

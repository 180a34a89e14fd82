//! The reply of `clock`, for tools that decide which values have expired.
//!
//! Invariant: it is the node's wall time. The time in a HELLO reply follows the timestamps instead, which stay ahead after
//! a clock was wrong.

use serde::{Deserialize, Serialize};

/// The reply of `clock`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ClockReply {
    /// Microseconds since 2024.
    pub wall_us: u64,
}

//! What the other crates of Annulus need of this one. It is not offered to programs, and may change in any release.

pub use crate::coordinator::in_flight::{InFlight, Step};
pub use crate::linearizable::batch::{BatchProposer, BatchedWrite, WriteSet, may_batch, positions};
pub use crate::timeouts::{ANNOUNCE_NANOS, ANNOUNCE_NANOS_MAX, HEARTBEAT_NANOS};

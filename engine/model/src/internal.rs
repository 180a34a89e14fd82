//! What the other crates of Annulus need of this one. It is not offered to programs, and may change in any release.

pub use crate::hedge_delay::HedgeDelay;
pub use crate::hole::Hole;
pub use crate::partition_set::PartitionSet;
pub use crate::seen::spans::Span;

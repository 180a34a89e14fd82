//! Data types that all crates share: token, record, version, time, limits.
//!
//! Nothing here does I/O, reads a clock, or allocates implicitly. The engine exports this crate as its module `model`.
//! Hidden items serve the other crates of the workspace, and are not offered to programs.

#[doc(hidden)]
pub mod blocks;
pub mod buffer;
pub mod causality;
mod compat;
pub mod context;
pub mod crc;
mod hedge_delay;
mod hole;
#[doc(hidden)]
pub mod internal;
pub mod items;
pub mod limits;
pub mod merge;
mod partition_set;
#[doc(hidden)]
pub mod partition_table;
pub mod placement_group;
#[doc(hidden)]
pub mod prefetch;
pub mod record;
pub mod rng;
pub mod seen;
pub mod siblings;
pub mod timestamp;
pub mod token;
pub mod value;
#[doc(hidden)]
pub mod varint;
pub mod wall_clock;

pub use causality::{Context, Dot, OriginId, VersionVector};
pub use placement_group::PlacementGroup;
pub use record::{Kind, NamespaceId, Record, RecordRef};
pub use seen::{InvalidSeen, SeenOrigin, SeenSet};
pub use timestamp::{Instant, Timestamp, WallMicros};
pub use token::{PartitionId, Token, TokenRange};
pub use value::{Piece, Pieces, Value};
pub use wall_clock::{ClockState, HostClocks, NodeClock};

#[doc(hidden)]
pub use compat::root::*;

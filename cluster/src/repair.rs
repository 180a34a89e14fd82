//! Checks that replicas which have seen the same writes hold the same records, and repairs them.
//!
//! It does no catch-up: a replica that has missed writes knows it from its seen-set. What remains are
//! faults: a lost write, a corrupt block, a bug. They appear as trees that differ where the seen-sets are
//! equal. Invariant: replicas of equal history are never reported as different, whatever is written,
//! purged, lost or delayed meanwhile.
//!
//! [`sum`] has what a record adds to its leaf, [`merkle`] the tree of a partition, [`reading`] the result of
//! a scan of a few tokens, [`compare`] one step of a comparison, [`session`] the rounds of a shard with the
//! other replicas, [`scrub`] selects the data to read next to verify the tree, and [`status`] has the
//! results.

pub mod compare;
mod events;
pub mod merkle;
pub mod reading;
mod reads;
pub mod scrub;
pub mod session;
pub mod status;
pub mod sum;
mod touch_filter;
mod walk;

pub use events::{Local, Moment, Output, RepairOptions, Suspicion, TreeRequest};
pub use merkle::{MerkleTree, Node, Unclear};
pub use reading::{Detail, Finished, Reading};
pub use reads::{Purpose, ReadId};
pub use scrub::{ScrubOptions, ScrubPosition, Scrubber};
#[doc(hidden)]
pub use session::RepairCensus;
pub use session::Repairer;
pub use status::{LastRound, Outcome, RepairStatus};
pub use sum::{HashSeed, Hour, Sum};

#[doc(hidden)]
pub use self::TreeRequest as TreeAsked;

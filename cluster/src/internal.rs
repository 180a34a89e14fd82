//! What the other crates of Annulus need of this one. It is not offered to programs, and may change in any release.

pub use crate::coordinator::in_flight::{InFlight, Step};
pub use crate::linearizable::batch::{
    BatchProposer, BatchedWrite, Fate, IDS_PER_WRITE, Rounds, WriteSet, may_batch, positions,
};
pub use crate::linearizable::key_token::KeyToken;
pub use crate::linearizable::proposer::clocks::{
    ClockRange, ClockUse, START_LEAD_US_MAX, starts_too_early,
};
pub use crate::linearizable::single::{conclusion, is_crowded, may_replace, remember};
pub use crate::message::batch::offers::{KeyOffers, OfferTerms};
pub use crate::message::rebuild::{HOLES_MAX, RebuildPage, RebuildPrefix, RebuildRead};
pub use crate::rebuild::{Choice, Copies, Doubt, KeyCopy, Source, account_for, doubts};
pub use crate::timeouts::{ANNOUNCE_NANOS, ANNOUNCE_NANOS_MAX, HEARTBEAT_NANOS};

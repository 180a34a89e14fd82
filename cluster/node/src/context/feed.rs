//! A request for a page of a change feed, between the steps of `replication/requests/feed.rs`.

use annulus_engine::model::{Instant, Timestamp, Token};
use annulus_net::wire::changes::{ChangesHead, ChangesRequest, Exceptions};
use annulus_net::wire::response::Page;

use crate::commands::error::AdminError;
use crate::context::answer::Origin;

/// A request that has not been answered.
#[derive(Debug)]
pub(crate) struct Poll {
    pub(crate) origin: Origin,
    pub(crate) request: ChangesRequest,
    pub(crate) deadline: Instant,
    /// Until when it may wait for a change.
    pub(crate) wait_until: Instant,
    /// How often it was forwarded between nodes.
    pub(crate) hops: u8,
    /// The greatest clock of all members after the request arrived, once that is known.
    pub(crate) present: Option<Timestamp>,
    /// The IDs of the missing nodes, whose clocks `present` leaves out.
    pub(crate) left_out: Vec<u32>,
    /// Whether the other members were asked about its cursor, and have accepted it.
    pub(crate) is_in_history: bool,
}

/// What a task has done for a [`Poll`].
pub(crate) enum PollStep {
    /// It has requested the clocks of all members.
    ClocksRead(Result<Timestamp, AdminError>),
    /// It has asked the members whether the cursor belongs to their history.
    HistoryChecked(Result<(), AdminError>),
    /// It has read a page.
    PageRead {
        page: annulus_engine::Result<ChangesPage>,
        /// The sum of the partition generations when the page began.
        incarnations: u64,
    },
}

/// A page whose records are durable.
pub(crate) struct ChangesPage {
    pub(crate) head: ChangesHead,
    /// Sent if the request has exceptions too.
    pub(crate) exceptions: Exceptions,
    pub(crate) records: Page,
    /// Where a scan continues: a token, and the key after which it begins there.
    pub(crate) next: Option<(Token, Vec<u8>)>,
    /// Whether it was read from the ring of changed keys.
    pub(crate) is_from_ring: bool,
}

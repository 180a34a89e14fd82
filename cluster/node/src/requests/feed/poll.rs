//! A request for a page of a change feed, between the steps of `requests/feed.rs`.

use annulus_engine::model::{Instant, RecordRef, Timestamp, Token};
use annulus_net::wire::changes::{ChangesHead, ChangesRequest, Exceptions};
use annulus_net::wire::response::Page;

use crate::commands::error::AdminError;
use crate::delivery::answer::Origin;
use crate::requests::feed::candidates::Candidates;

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
    /// It has read a page, or has waited for other replicas to settle its records.
    PageRead {
        page: annulus_engine::Result<Box<ChangesPage>>,
        /// The sum of the partition generations when the page began.
        incarnations: u64,
    },
}

/// A page whose records are durable.
pub(crate) struct ChangesPage {
    pub(crate) head: ChangesHead,
    /// Sent if the request has exceptions too.
    pub(crate) exceptions: Exceptions,
    pub(crate) records: PageRecords,
    /// Where a scan continues: a token, and the key after which it begins there.
    pub(crate) next: Option<(Token, Vec<u8>)>,
    /// Whether it was read from the ring of changed keys.
    pub(crate) is_from_ring: bool,
}

/// The records of a page.
pub(crate) struct PageRecords {
    /// As the reader receives them.
    pub(crate) encoded: Page,
    /// In a linearizable namespace, the records are here until they are settled.
    pub(crate) candidates: Option<Box<Candidates>>,
}

/// This replica's votes on the records of another replica's page.
pub(crate) struct CastVotes {
    pub(crate) origin: Origin,
    /// The topology generation of the request.
    pub(crate) generation: u32,
    pub(crate) votes: Vec<(Token, u8)>,
}

impl ChangesPage {
    /// Ends a page before the end of the ring. The keys that are left may have writes below the watermark.
    pub(crate) fn end_within_ring(&mut self, request: &ChangesRequest, offset: u64) {
        (self.head.watermark, self.head.position.offset) = (request.since, offset);
        self.exceptions = request.exceptions().unwrap_or_default();
    }
}

impl PageRecords {
    /// Adds a stored record. `ring_offset` follows its key in the ring, if the page is read from there.
    pub(crate) fn push(&mut self, record: &RecordRef<'_>, ring_offset: u64) {
        match &mut self.candidates {
            Some(candidates) => candidates.push(record, ring_offset),
            None => self.encoded.push(record),
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.candidates.as_ref().map_or(self.encoded.is_full(), |it| it.size >= it.size_max)
    }

    /// Their memory, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.candidates.as_ref().map_or(self.encoded.size(), |it| it.size)
    }
}

//! A session: fetches the records of a partition from another replica page by page.
//!
//! Invariant: one page at a time is expected or merged. Each request for it has a new id, so that late
//! replies are ignored.

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::message::{PeerMessage, RecordPage};
use annulus_engine::disk::Disk;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Instant, NamespaceId, PartitionId, Token};
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::peers::links::Lane;

/// How often a page is requested: messages of this lane can be lost, and a new session reads the whole
/// partition again.
const PAGE_TRIES: u32 = 3;

/// A position: a token, and the key after which to continue, if any.
pub(super) type StreamPosition = (Token, Option<(NamespaceId, Vec<u8>)>);

/// A namespace and key that follow all records of a token.
pub(super) const END_OF_TOKEN: (NamespaceId, &[u8]) = (NamespaceId(u32::MAX), &[u8::MAX]);

/// The first token that can have records after a position.
pub(super) fn first_token_after(token: Token, after: Option<(NamespaceId, &[u8])>) -> Token {
    Token(token.0.saturating_add(u64::from(after == Some(END_OF_TOKEN))))
}

/// The state of one transfer.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: u64,
    pub(crate) partition: PartitionId,
    pub(super) helper: PeerShard,
    /// Where the expected page begins.
    pub(super) place: StreamPosition,
    /// How often it was requested.
    tries: u32,
    deadline: Instant,
    /// A page is being merged; no other is expected.
    pub(super) merging: bool,
    /// Number of records that were new here.
    pub(super) records: u64,
}

/// What to do about a late page.
pub(super) enum LatePageAction {
    Resend,
    GiveUp,
}

impl Session {
    /// A session that has not requested its first page yet.
    pub(super) fn new(
        partition: PartitionId,
        first: Token,
        helper: PeerShard,
        now: Instant,
    ) -> Session {
        Session {
            id: 0,
            partition,
            helper,
            place: (first, None),
            tries: 0,
            deadline: now,
            merging: false,
            records: 0,
        }
    }

    /// Requests the page at its place: all that the helper has, except what is in `seen`. The timeout is 2 s
    /// and doubles each time, as the helper may only be slow.
    pub(super) fn request_next_page<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        seen: &SeenSet,
        bytes_max: u32,
    ) {
        self.request_prefixed(cx, &[], seen, bytes_max);
    }

    /// The same, with the prefix of a rebuild before the request.
    pub(super) fn request_prefixed<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        prefix: &[u8],
        seen: &SeenSet,
        bytes_max: u32,
    ) {
        assert!(!self.merging, "one page at a time is expected or merged");
        assert!(self.tries < PAGE_TRIES, "the requests for a page are bounded");
        self.id = cx.network.next_id();
        self.tries += 1;
        self.deadline = cx.now.after_nanos(1_000_000_000 << self.tries.min(8));
        let mut bytes = Vec::new();
        seen.encode(&mut bytes);
        let (from, after) = &self.place;
        let request = PeerMessage::Sync {
            id: self.id,
            partition: self.partition,
            seen: &bytes,
            from: *from,
            after: after.as_ref().map(|(namespace, key)| (*namespace, key.as_slice())),
            bytes_max,
        };
        let mut message = prefix.to_vec();
        request.encode(&mut message);
        cx.network.outbox.post_bytes(self.helper, Lane::Background, &message);
    }

    /// Whether this is the expected page.
    pub(super) fn awaits(&self, id: u64, from: PeerShard) -> bool {
        self.id == id && self.helper == from && !self.merging
    }

    /// A page was merged. Returns whether another follows, which is to be requested.
    pub(super) fn merged(&mut self, records: u64, next: Next) -> bool {
        assert!(self.merging, "only a page that was received is merged");
        self.merging = false;
        self.records += records;
        // It was the last page.
        let Some((token, namespace, key)) = next else { return false };
        (self.place, self.tries) = ((token, Some((namespace, key))), 0);
        true
    }

    /// What to do if the page is late.
    pub(super) fn late(&self, now: Instant) -> Option<LatePageAction> {
        let is_late = !self.merging && self.deadline <= now;
        is_late.then_some(if self.tries < PAGE_TRIES {
            LatePageAction::Resend
        } else {
            LatePageAction::GiveUp
        })
    }
}

/// Encodes a page of records, with what had been seen here before they were read.
pub(super) fn page_message(
    id: u64,
    partition: PartitionId,
    page: &RecordPage,
    next: Option<(Token, NamespaceId, &[u8])>,
    seen: &[u8],
    helper_incarnation: u32,
) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(page.size() + seen.len() + 64);
    let records = page.list();
    PeerMessage::SyncPage { id, partition, records, next, seen, helper_incarnation }
        .encode(&mut bytes);
    bytes
}

/// Where the next page begins, as the helper reports it.
pub(crate) type Next = Option<(Token, NamespaceId, Vec<u8>)>;

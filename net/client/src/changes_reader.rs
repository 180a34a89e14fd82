//! The state of a reader of a change feed: which tokens are requested together, and how far each has come. Pure.
//!
//! A *lane* is a set of tokens that one shard serves. The reader begins with one lane of all tokens. The tokens that a reply
//! does not cover become a new lane, and lanes that one shard serves are merged again. So the reader needs no partition map,
//! and follows failovers, moves and splits. A *pass* consists of the pages that cover all tokens of a lane once.
//!
//! Invariant: each token is in exactly one lane. A lane's watermark rises only at the end of a pass, to the least watermark
//! of its pages, whichever replicas have sent them. The cursor is the least watermark of all lanes. Exceptions are combined
//! in the same places: the least timestamp, and all nodes that any of them names.

use std::collections::BTreeMap;

use annulus_model::{NamespaceId, RecordRef, Timestamp, Token, TokenRange};
use annulus_wire::changes::{
    ChangesHead, ChangesRequest, EXCEPTIONS, Exceptions, MAJORITY, PRESENT, RANGES_MAX,
    RingPosition, Watermark, divide_ranges, push_range,
};
use annulus_wire::codec::Malformed;

/// How long a server may wait for a change, in milliseconds.
pub const WAIT_MS: u32 = 1_000;
/// Target size of the pages of all lanes together, in bytes.
const PAGES_SIZE: u32 = 32 << 20;
/// Limits of the target size of one page, in bytes.
const PAGE_SIZE_MIN: u32 = 16 << 10;
const PAGE_SIZE_MAX: u32 = 1 << 20;

/// Identifies the lane of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LaneId(u64);

/// When a reader ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// When its cursor covers every write that was acknowledged before its first request.
    CaughtUp,
    /// Never.
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LaneState {
    Ready,
    InFlight,
    /// It is merged into this lane when that has its reply.
    Joining(LaneId),
}

/// What a reader has of some tokens.
#[derive(Clone, Copy, Debug)]
struct Progress {
    watermark: Watermark,
    exceptions: Exceptions,
}

impl Progress {
    /// The timestamp up to which it has the writes of all nodes that are not missing.
    fn reach(&self) -> Timestamp {
        self.exceptions.reach(self.watermark.timestamp)
    }

    /// What holds for the tokens of both.
    fn least(self, other: Progress) -> Progress {
        let nodes = self.exceptions.nodes().iter().chain(other.exceptions.nodes()).copied();
        Progress {
            watermark: self.watermark.least(other.watermark),
            exceptions: Exceptions::new(self.reach().min(other.reach()), nodes),
        }
    }
}

#[derive(Clone, Debug)]
struct Lane {
    state: LaneState,
    ranges: Vec<TokenRange>,
    since: Progress,
    /// Where the pass began in the ring of the shard that has sent all its pages; otherwise zero.
    position: RingPosition,
    pass: Option<Pass>,
    lacks_present: bool,
    /// Whether its last request has the flag [`PRESENT`].
    requests_present: bool,
    /// The same for [`EXCEPTIONS`].
    requests_exceptions: bool,
    has_ended_pass: bool,
    slowest_node: u32,
}

/// A pass of several pages.
#[derive(Clone, Debug)]
struct Pass {
    from: Token,
    after: Vec<u8>,
    /// The least progress of its pages.
    progress: Progress,
}

impl Lane {
    /// Whether both are between two passes, and read from the same ring.
    fn can_merge(&self, other: &Lane) -> bool {
        self.pass.is_none()
            && other.pass.is_none()
            && self.position.is_in_ring_of(&other.position)
            && self.ranges.len() + other.ranges.len() <= RANGES_MAX
    }

    fn merge(&mut self, other: Lane) {
        let mut ranges = [std::mem::take(&mut self.ranges), other.ranges].concat();
        ranges.sort_unstable_by_key(|range| range.first);
        ranges.into_iter().for_each(|range| push_range(&mut self.ranges, range));
        self.since = self.since.least(other.since);
        self.position.offset = self.position.offset.min(other.position.offset);
    }

    fn advance(
        &mut self,
        head: &ChangesHead,
        exceptions: Exceptions,
        next: Option<(Token, &[u8])>,
    ) {
        let of_page = Progress { watermark: head.watermark, exceptions };
        let progress = match self.pass.take() {
            None => {
                self.position = head.position;
                of_page
            }
            Some(pass) => {
                // The ring of one shard does not contain what only another shard's pages have missed.
                if !self.position.is_in_ring_of(&head.position) {
                    self.position = RingPosition::default();
                }
                pass.progress.least(of_page)
            }
        };
        match next {
            Some((from, after)) => self.pass = Some(Pass { from, after: after.to_vec(), progress }),
            None => (self.since, self.has_ended_pass) = (progress, true),
        }
        self.lacks_present &= !self.requests_present;
        self.slowest_node = head.slowest_node;
    }
}

/// The state machine that chooses the requests of a change feed, and computes its cursor from the replies.
#[derive(Debug)]
pub struct ChangesReader {
    namespace: NamespaceId,
    prefix: Vec<u8>,
    until: Until,
    page_size_max: u32,
    lanes: BTreeMap<LaneId, Lane>,
    last_id: u64,
    /// The greatest `present` of the replies.
    present: Timestamp,
    /// A request has failed. [`PRESENT`] needs every node, so all lanes then deliver one pass of records first.
    defers_present: bool,
    /// None, [`EXCEPTIONS`], or that and [`MAJORITY`].
    exception_flags: u16,
    /// The nodes that `present` may leave out.
    left_out: Vec<u32>,
}

impl ChangesReader {
    /// A reader of the changes above `since`. The default watermark begins a full copy.
    #[must_use]
    pub fn new(
        namespace: NamespaceId,
        since: Watermark,
        prefix: Vec<u8>,
        until: Until,
    ) -> ChangesReader {
        let lane = Lane {
            state: LaneState::Ready,
            ranges: vec![namespace.placement_group().range()],
            since: Progress { watermark: since, exceptions: Exceptions::default() },
            position: RingPosition::default(),
            pass: None,
            lacks_present: until == Until::CaughtUp,
            requests_present: false,
            requests_exceptions: false,
            has_ended_pass: false,
            slowest_node: 0,
        };
        ChangesReader {
            namespace,
            prefix,
            until,
            page_size_max: PAGE_SIZE_MAX,
            lanes: [(LaneId(0), lane)].into(),
            last_id: 0,
            present: Timestamp::ZERO,
            defers_present: false,
            exception_flags: 0,
            left_out: Vec::new(),
        }
    }

    /// Makes the reader continue, and end, without the writes of nodes that are missing. `known`: the exceptions that
    /// came with its first watermark. After the first reply, they must be the default.
    pub fn allow_missing_nodes(&mut self, known: Exceptions) {
        self.exception_flags = EXCEPTIONS;
        self.lanes.values_mut().for_each(|lane| lane.since.exceptions = known);
    }

    /// Makes the reader of a linearizable namespace continue, and end, with a majority of the replicas. It still receives
    /// every acknowledged write. Requires the feature `COORDINATION`. `known` is as for
    /// [`ChangesReader::allow_missing_nodes`].
    pub fn use_majority(&mut self, known: Exceptions) {
        self.allow_missing_nodes(known);
        self.exception_flags |= MAJORITY;
    }

    /// Reverts [`ChangesReader::allow_missing_nodes`] or [`ChangesReader::use_majority`], for a node that refuses it.
    pub fn require_all_nodes(&mut self) {
        (self.exception_flags, self.left_out) = (0, Vec::new());
        for lane in self.lanes.values_mut() {
            lane.since.exceptions = Exceptions::default();
            lane.pass.iter_mut().for_each(|pass| pass.progress.exceptions = Exceptions::default());
            // The earlier replies may have left out nodes.
            (lane.lacks_present, lane.requests_present) = (self.until == Until::CaughtUp, false);
        }
    }

    /// Makes a reader that has caught up continue as one of [`Until::Stopped`], from the same positions.
    pub(crate) fn continue_following(&mut self) {
        (self.until, self.left_out) = (Until::Stopped, Vec::new());
    }

    pub(crate) fn has_exceptions(&self) -> bool {
        self.exception_flags != 0
    }

    /// Whether the last request of a lane has the flag [`EXCEPTIONS`].
    pub(crate) fn has_requested_exceptions(&self, id: LaneId) -> bool {
        self.lanes.get(&id).is_some_and(|lane| lane.requests_exceptions)
    }

    /// Lowers the target size of pages, in bytes.
    pub fn limit_pages(&mut self, size: u32) {
        self.page_size_max = size.clamp(1, PAGE_SIZE_MAX);
    }

    /// The least watermark of all tokens; `None` until a full copy has covered them all.
    #[must_use]
    pub fn cursor(&self) -> Option<Watermark> {
        let least = self.lanes.values().map(|lane| lane.since.watermark).reduce(Watermark::least);
        least.filter(|it| it.timestamp > Timestamp::ZERO)
    }

    /// What the reader has beyond [`ChangesReader::cursor`], and which nodes that leaves out.
    #[must_use]
    pub fn exceptions(&self) -> Exceptions {
        let least = self.lanes.values().map(|lane| lane.since).reduce(Progress::least);
        let complete =
            |it: Progress| it.exceptions.with_nodes(it.watermark.timestamp, &self.left_out);
        least.map(complete).unwrap_or_default()
    }

    /// Whether the reader has ended: see [`Until`].
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.lanes.values().all(|lane| self.has_reached_present(lane))
    }

    /// The node for which the cursor waits, according to the last reply of the slowest lane.
    #[must_use]
    pub fn slowest_node(&self) -> u32 {
        let slowest = self.lanes.values().min_by_key(|lane| lane.since.reach());
        slowest.map_or(0, |lane| lane.slowest_node)
    }

    /// The number of lanes, and so the most requests in flight.
    #[must_use]
    pub fn lane_count(&self) -> usize {
        self.lanes.len()
    }

    /// Whether the request of a lane continues a pass of several pages.
    #[must_use]
    pub fn is_in_pass(&self, id: LaneId) -> bool {
        self.lanes.get(&id).is_some_and(|lane| lane.pass.is_some())
    }

    /// A request to send. Its end must be reported to [`ChangesReader::accept`] or [`ChangesReader::retry`].
    pub fn next_request(&mut self) -> Option<(LaneId, ChangesRequest)> {
        let is_due =
            |lane: &Lane| lane.state == LaneState::Ready && !self.has_reached_present(lane);
        let id = *self.lanes.iter().find(|(_, lane)| is_due(lane))?.0;
        let share = PAGES_SIZE / u32::try_from(self.lanes.len()).unwrap_or(u32::MAX);
        let is_deferred = self.defers_present && self.lanes.values().any(|it| !it.has_ended_pass);
        let lane = self.lanes.get_mut(&id)?;
        lane.requests_present = lane.lacks_present && !is_deferred;
        lane.state = LaneState::InFlight;
        let (from, after) =
            lane.pass.as_ref().map_or((Token::MIN, Vec::new()), |it| (it.from, it.after.clone()));
        lane.requests_exceptions = self.exception_flags != 0;
        let after =
            if lane.requests_exceptions { lane.since.exceptions.before(&after) } else { after };
        let request = ChangesRequest {
            namespace: self.namespace,
            wait_ms: WAIT_MS,
            bytes_max: share.max(PAGE_SIZE_MIN).min(self.page_size_max),
            flags: self.exception_flags | if lane.requests_present { PRESENT } else { 0 },
            since: lane.since.watermark,
            position: lane.position,
            from,
            ranges: lane.ranges.clone(),
            prefix: self.prefix.clone(),
            after,
        };
        Some((id, request))
    }

    /// Applies the body of a successful reply, and returns its records. They must reach the application before the next
    /// [`ChangesReader::cursor`] does.
    ///
    /// # Errors
    /// [`Malformed`]; the reply was not applied, and the lane repeats its request.
    pub fn accept<'a>(
        &mut self,
        id: LaneId,
        body: &'a [u8],
    ) -> Result<Vec<RecordRef<'a>>, Malformed> {
        let accepted = self.apply(id, body);
        if accepted.is_err() {
            self.retry_elsewhere(id);
        }
        accepted
    }

    /// Repeats the request of a lane, preferably at the same shard.
    pub fn retry(&mut self, id: LaneId) {
        for (other, lane) in &mut self.lanes {
            if *other == id || lane.state == LaneState::Joining(id) {
                lane.state = LaneState::Ready;
            }
        }
    }

    /// Repeats the request of a lane at any replica.
    pub fn retry_elsewhere(&mut self, id: LaneId) {
        if let Some(lane) = self.lanes.get_mut(&id) {
            lane.position = RingPosition::default();
        }
        self.defers_present = true;
        self.retry(id);
    }

    fn has_reached_present(&self, lane: &Lane) -> bool {
        self.until == Until::CaughtUp
            && !lane.lacks_present
            && lane.since.watermark.timestamp > Timestamp::ZERO
            && lane.since.reach() >= self.present
    }

    fn apply<'a>(&mut self, id: LaneId, body: &'a [u8]) -> Result<Vec<RecordRef<'a>>, Malformed> {
        let (exceptions, body) = match self.has_requested_exceptions(id) {
            true => Exceptions::split(body)?,
            false => (Exceptions::default(), body),
        };
        let exceptions = if self.has_exceptions() { exceptions } else { Exceptions::default() };
        let (head, page) = ChangesHead::decode(body, self.namespace)?;
        let lane = self.lanes.get_mut(&id).ok_or(Malformed("reply without a request"))?;
        let (unserved, served) = divide_ranges(&lane.ranges, &head.unserved);
        let feed_of = |it: &Watermark| (it.cluster, it.namespace, it.feed);
        let since = lane.since.watermark;
        if head.watermark.timestamp < since.timestamp.max(Timestamp(1))
            || (since.names_a_feed() && feed_of(&since) != feed_of(&head.watermark))
        {
            return Err(Malformed("the cursor moved backwards or to another feed"));
        }
        let start = lane.pass.as_ref().map_or((Token::MIN, &[][..]), |it| (it.from, &it.after[..]));
        if served.is_empty() || page.next.is_some_and(|next| next <= start) {
            return Err(Malformed("the page of changes made no progress"));
        }
        if !since.names_a_feed() {
            // All further pages of the full copy must be of this feed.
            lane.since.watermark = Watermark { timestamp: Timestamp::ZERO, ..head.watermark };
        }
        lane.state = LaneState::Ready;
        let mut split: Vec<Lane> = Vec::new();
        for ranges in unserved.chunks(RANGES_MAX) {
            split.push(Lane {
                ranges: ranges.to_vec(),
                position: RingPosition::default(),
                ..lane.clone()
            });
        }
        if lane.requests_present {
            self.left_out.extend(exceptions.nodes());
            self.left_out.sort_unstable();
            self.left_out.dedup();
        }
        lane.advance(&head, exceptions, page.next);
        lane.ranges = served;
        while lane.ranges.len() > RANGES_MAX {
            let ranges = lane.ranges.split_off(lane.ranges.len() - RANGES_MAX);
            split.push(Lane { ranges, ..lane.clone() });
        }
        for lane in split {
            self.last_id += 1;
            self.lanes.insert(LaneId(self.last_id), lane);
        }
        self.present = self.present.max(head.present);
        self.merge_lanes(id);
        debug_assert!(self.has_each_token_once(), "{:?}", self.lanes);
        Ok(page.records)
    }

    /// Whether the lanes cover the tokens of the namespace without a gap or an overlap.
    fn has_each_token_once(&self) -> bool {
        let mut ranges: Vec<_> = self.lanes.values().flat_map(|lane| &lane.ranges).collect();
        ranges.sort_unstable_by_key(|range| range.first);
        let mut joined = Vec::new();
        ranges.into_iter().for_each(|range| push_range(&mut joined, *range));
        joined == [self.namespace.placement_group().range()]
    }

    /// Merges the lanes that wait for this one. Then it waits for another lane of its shard, if there is one.
    fn merge_lanes(&mut self, id: LaneId) {
        let Some(mut lane) = self.lanes.remove(&id) else { return };
        let joining = self.lanes.extract_if(.., |_, other| other.state == LaneState::Joining(id));
        for (other_id, other) in joining.collect::<Vec<_>>() {
            match lane.can_merge(&other) {
                true => lane.merge(other),
                false => {
                    drop(self.lanes.insert(other_id, Lane { state: LaneState::Ready, ..other }))
                }
            }
        }
        let is_partner =
            |other: &Lane| other.state == LaneState::InFlight && other.can_merge(&lane);
        // A reader that ends soon gains nothing by waiting.
        let partner =
            self.lanes.iter().find(|(_, it)| self.until == Until::Stopped && is_partner(it));
        if let Some((partner, _)) = partner {
            lane.state = LaneState::Joining(*partner);
        }
        self.lanes.insert(id, lane);
    }
}

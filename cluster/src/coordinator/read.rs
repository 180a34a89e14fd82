//! State machine of one read: the requests to the replicas, their replies, and the result.
//!
//! One replica is sent a request for the whole state of the key, the others for its digest; where a
//! digest differs the state is fetched as well, and all states are merged. Invariants: a read is
//! answered once; *done* only when the required number of distinct nodes hold nothing that the answer
//! lacks; a replica that refused, cannot be reached or has its range damaged counts as no reply, and
//! never as one that reports *absent*.
//!
//! ```text
//! ReadOp::begin -> Full from the best, Digest from as many more as needed
//!   replies, failures, hedge -> advance -> more requests, or the verdict
//! ```
//!
//! `as_of` is the greatest that a replica reported whose whole data is in the answer. It covers
//! every write with PW of 1 or more; where PW may be 0 the caller lowers it to the hint floor.

use annulus_engine::model::causality::{InvalidState, KeyState, Merged, merge_records};
use annulus_engine::model::{Dot, Kind, Record, RecordRef, Timestamp};

use super::buffers::Buffers;
use super::inline::Inline;
use super::quorum::{Counted, Requirement};
use super::write::{OTHERS_MAX, OtherReplicas, TARGETS_MAX};
use crate::member::NodeId;
use crate::message::Want;
use crate::message::batch::KeyDigest;

/// In place of a digest: the replica has no write of the key beyond the coordinator's
/// [basis](crate::anti_entropy::Basis). That counts only together with the coordinator's own state.
#[doc(hidden)]
pub const NOTHING_NEW: u64 = u64::MAX;

/// Digest of a replica's state of a key: equal for states with the same values. Zero means no record.
///
/// The dot identifies each value. The causal context beyond the values is left out, because it differs
/// among replicas that have the same values.
///
/// # Errors
/// [`InvalidState`] if the value of a `Siblings` record is not a valid key state.
#[inline]
pub fn digest(record: &RecordRef<'_>) -> Result<u64, InvalidState> {
    let start = 0x9e37_79b9_7f4a_7c15;
    let sum = match record.kind {
        Kind::Put | Kind::Delete => mix_version(start, record.timestamp, record.dot),
        Kind::Siblings => KeyState::of_record(record)?
            .siblings()
            .iter()
            .fold(start, |sum, sibling| mix_version(sum, sibling.timestamp, sibling.dot)),
    };
    Ok(sum.max(1))
}

#[inline]
fn mix_version(sum: u64, timestamp: Timestamp, dot: Dot) -> u64 {
    mix(mix(mix(sum, timestamp.0), u64::from(dot.origin.0)), dot.sequence)
}

/// Finalizer of splitmix64 (Steele, Lea and Flood, 2014), applied to both.
#[inline]
fn mix(sum: u64, word: u64) -> u64 {
    let mut z = sum.rotate_left(25) ^ word.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The digest of a state to be merged; an error if it is of another key.
fn checked_digest(merged: Option<&Record>, record: &RecordRef<'_>) -> Result<u64, InvalidState> {
    if merged.is_some_and(|merged| merged.as_ref().cmp_by_key(record).is_ne()) {
        return Err(InvalidState("it is of another key"));
    }
    digest(record)
}

/// State of the request to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    /// Not sent.
    Spare,
    /// The digest was requested.
    Digesting,
    /// The digest was received.
    Digested,
    /// The state was requested.
    Reading,
    /// The digest was received and differs; the state was requested as well.
    Fetching,
    /// The state was received and merged.
    Full,
    /// It refused, or cannot be reached.
    Failed,
    /// The key's range is damaged there, so it cannot answer.
    Unknown,
}

impl State {
    #[inline]
    fn is_outstanding(self) -> bool {
        matches!(self, State::Digesting | State::Reading | State::Fetching)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReadTarget {
    digest: u64,
    as_of: Timestamp,
    node: NodeId,
    /// Microseconds after the operation began.
    sent_us: u32,
    is_primary: bool,
    /// The requirement that it counts for: 0 is that of `primaries`.
    set: u8,
    state: State,
}

/// Required freshness of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Freshness {
    /// Every write at or below it must be in the answer.
    pub at_least: Timestamp,
    /// If no replica is as fresh: return the freshest answer instead of an error.
    pub stale_ok: bool,
}

/// How current an answer is and how many nodes it is based on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct ReadCoverage {
    /// Every write at or below it is in the answer; zero when unknown.
    pub as_of: Timestamp,
    /// Nodes whose data is in the answer.
    pub answers: u8,
    /// How many of them are replicas.
    pub primaries: u8,
}

#[doc(hidden)]
pub use self::ReadCoverage as ReadFacts;

/// Result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The merged state is the answer.
    Done(ReadCoverage),
    /// Enough nodes replied, but none is as fresh as required.
    Stale(ReadCoverage),
    /// Too few nodes can reply.
    Unavailable,
    /// The key's range is damaged on all replicas.
    Corrupt,
    /// The deadline has passed.
    Expired,
}

/// Nodes to send requests to, and what to request.
pub type ReadRequests = Inline<(NodeId, Want), TARGETS_MAX>;

#[doc(hidden)]
pub use self::ReadRequests as Asks;

/// An empty list.
#[must_use]
pub fn no_requests() -> ReadRequests {
    Inline::new((NodeId(0), Want::Digest))
}

#[doc(hidden)]
pub use self::no_requests as no_asks;

/// One read that is in flight to the replicas of its key. Owns at most one state: the merged one.
#[derive(Clone, Debug)]
pub struct ReadOp {
    requirement: Requirement,
    /// Requirements in other data centres, each of which must be met as well.
    others: Inline<Requirement, OTHERS_MAX>,
    me: NodeId,
    freshness: Option<Freshness>,
    counted: Counted,
    is_answered: bool,
    is_hedged: bool,
    /// In the order in which they are contacted: replicas, then fallbacks.
    targets: Inline<ReadTarget, TARGETS_MAX>,
    merged: Option<Record>,
    merged_digest: u64,
}

impl ReadOp {
    /// A read that has sent no requests; continue with [`ReadOp::advance`].
    ///
    /// `primaries` are the key's replicas in the order in which to contact them, the local node first if it
    /// is one; `others` are those in other data centres where the level must be met as well; `fallbacks`
    /// may replace `primaries` if the requirement is sloppy.
    #[must_use]
    pub fn begin(
        requirement: Requirement,
        me: NodeId,
        primaries: &[NodeId],
        others: &[OtherReplicas<'_>],
        fallbacks: &[NodeId],
        freshness: Option<Freshness>,
    ) -> ReadOp {
        let target = |node, is_primary, set| ReadTarget {
            digest: 0,
            as_of: Timestamp::ZERO,
            node,
            sent_us: 0,
            is_primary,
            set,
            state: State::Spare,
        };
        let mut targets = Inline::new(target(me, false, 0));
        for node in primaries {
            targets.push(target(*node, true, 0));
        }
        let mut needs = Inline::new(requirement);
        for (set, other) in (1..).zip(others) {
            needs.push(other.requirement);
            for node in other.replicas {
                targets.push(target(*node, true, set));
            }
        }
        for node in fallbacks.iter().filter(|_| requirement.sloppy) {
            if !targets.iter().any(|target| target.node == *node) {
                targets.push(target(*node, false, 0));
            }
        }
        ReadOp {
            requirement,
            others: needs,
            me,
            freshness,
            counted: Counted::AllNodes,
            is_answered: false,
            is_hedged: false,
            targets,
            merged: None,
            merged_digest: 0,
        }
    }

    /// Requests the local state of a read that has sent no requests, and records a digest that is known already.
    pub(super) fn resume(
        &mut self,
        known: Option<(NodeId, KeyDigest)>,
        requests: &mut ReadRequests,
    ) {
        if let Some(own) = self.target(self.me) {
            own.state = State::Reading;
            requests.push((own.node, Want::Full));
        }
        if let Some((node, KeyDigest { as_of, digest })) = known
            && let Some(target) = self.target(node)
        {
            (target.state, target.digest, target.as_of) = (State::Digested, digest, as_of);
        }
    }

    /// Counts only replicas, until [`ReadOp::note_impaired`] finds one of them impaired.
    pub(super) fn count_replicas(&mut self) {
        self.counted = Counted::Replicas;
    }

    /// Lets fallback replicas count, if a replica is impaired.
    pub(super) fn note_impaired(&mut self, is_impaired: impl Fn(NodeId) -> bool) {
        if self.counted == Counted::Replicas
            && self.targets.iter().any(|target| target.is_primary && is_impaired(target.node))
        {
            self.counted = Counted::AllNodes;
        }
    }

    pub(super) fn counts_fallbacks(&self) -> bool {
        self.counted == Counted::AllNodes
    }

    // ---- events -----------------------------------------------------------------------------

    /// A node replied with its state; `None` means that it has no record. The caller has checked that the
    /// record has this key. Copies the value only if it is merged.
    ///
    /// # Errors
    /// [`InvalidState`] if the state is invalid; the node then counts as failed.
    pub fn full(
        &mut self,
        node: NodeId,
        as_of: Timestamp,
        is_primary: bool,
        record: Option<&RecordRef<'_>>,
    ) -> Result<(), InvalidState> {
        self.full_into(&mut Buffers::default(), node, as_of, is_primary, record)
    }

    /// The same, with buffers for the copy.
    pub(super) fn full_into(
        &mut self,
        buffers: &mut Buffers,
        node: NodeId,
        as_of: Timestamp,
        is_primary: bool,
        record: Option<&RecordRef<'_>>,
    ) -> Result<(), InvalidState> {
        let is_answered = self.is_answered;
        let merged = self.merged.as_ref();
        let target = self.targets.iter_mut().find(|target| target.node == node);
        let Some(target) = target else { return Ok(()) };
        if matches!(target.state, State::Spare | State::Full) {
            return Ok(());
        }
        let digest = match record.map_or(Ok(0), |record| checked_digest(merged, record)) {
            Ok(digest) => digest,
            Err(invalid) => {
                target.state = State::Failed;
                return Err(invalid);
            }
        };
        target.state = State::Full;
        target.is_primary &= is_primary;
        (target.digest, target.as_of) = (digest, as_of);
        if let Some(record) = record
            && !is_answered
        {
            self.merge(buffers, record, digest);
        }
        Ok(())
    }

    /// A node replied with its digest; 0 means that it has no record.
    pub fn digest(&mut self, node: NodeId, as_of: Timestamp, is_primary: bool, digest: u64) {
        let Some(target) = self.target(node) else { return };
        match target.state {
            // Including a late reply of a node that counted as failed.
            State::Digesting | State::Failed | State::Unknown => {
                target.state = State::Digested;
                target.is_primary &= is_primary;
                (target.digest, target.as_of) = (digest, as_of);
            }
            // A duplicate or late message.
            _ => {}
        }
    }

    /// A node refused, or cannot be reached.
    pub fn failed(&mut self, node: NodeId) {
        self.set_out(node, State::Failed);
    }

    /// The key's range is damaged on a node.
    pub fn unknown(&mut self, node: NodeId) {
        self.set_out(node, State::Unknown);
    }

    fn set_out(&mut self, node: NodeId, state: State) {
        if let Some(target) = self.target(node)
            && target.state.is_outstanding()
        {
            target.state = state;
        }
    }

    /// A reply is late: sends a request to one more node, if there is one.
    pub fn hedge(
        &mut self,
        now_us: u32,
        is_healthy: impl Fn(NodeId) -> bool,
        requests: &mut ReadRequests,
    ) {
        if !self.is_answered {
            self.is_hedged = true;
            let has_state = self.targets.iter().any(|target| target.state == State::Full);
            let want = if has_state { Want::Digest } else { Want::Full };
            self.request_one_more(None, false, want, now_us, &is_healthy, requests);
        }
    }

    /// Whether a hedge would be sent to a replica, not to a fallback replica.
    pub(super) fn has_spare_replica(&self, is_healthy: impl Fn(NodeId) -> bool) -> bool {
        self.targets.iter().any(|target| {
            let is_usable = target.node == self.me || is_healthy(target.node);
            target.state == State::Spare && target.is_primary && is_usable
        })
    }

    /// The deadline has passed.
    pub fn deadline(&mut self) -> Option<Verdict> {
        if self.is_answered {
            return None;
        }
        self.is_answered = true;
        let tally = self.tally(None);
        let is_enough = self.sets().all(|set| self.is_enough(set));
        let stale_ok = self.freshness.is_some_and(|freshness| freshness.stale_ok);
        Some(if is_enough && stale_ok { Verdict::Done(tally.coverage) } else { Verdict::Expired })
    }

    /// Marks all outstanding requests as failed.
    pub fn give_up(&mut self) {
        debug_assert!(self.is_answered, "first comes the deadline");
        for target in self.targets.iter_mut().filter(|target| target.state.is_outstanding()) {
            target.state = State::Failed;
        }
    }

    /// Evaluates all replies so far: returns the verdict, once, or fills `requests` with requests to send.
    pub fn advance(
        &mut self,
        now_us: u32,
        is_healthy: impl Fn(NodeId) -> bool,
        requests: &mut ReadRequests,
    ) -> Option<Verdict> {
        if self.is_answered {
            return None;
        }
        loop {
            let tally = self.tally(None);
            let (coverage, hoped) = (tally.coverage, tally.hoped);
            let tally_of = |set| if self.others.is_empty() { tally } else { self.tally(Some(set)) };
            let is_met =
                |set, by: ReadCoverage| self.need(set).may_be_met(by.answers, by.primaries);
            let is_enough = self.sets().all(|set| is_met(set, tally_of(set).coverage));
            let (set, only_primaries, verdict) = if is_enough {
                let Freshness { at_least, stale_ok } = self
                    .freshness
                    .unwrap_or(Freshness { at_least: Timestamp::ZERO, stale_ok: true });
                if coverage.as_of >= at_least {
                    return Some(self.answer(Verdict::Done(coverage)));
                }
                if hoped.primaries > coverage.primaries {
                    break;
                }
                // Contact one more replica, which may be fresher.
                (
                    None,
                    true,
                    if stale_ok { Verdict::Done(coverage) } else { Verdict::Stale(coverage) },
                )
            } else if let Some(set) = self.sets().find(|set| !is_met(*set, tally_of(*set).hoped)) {
                let (need, tally) = (self.need(set), tally_of(set));
                let verdict = match tally.damaged >= need.n {
                    true => Verdict::Corrupt,
                    false => Verdict::Unavailable,
                };
                (Some(set), tally.hoped.primaries < need.primary, verdict)
            } else {
                break;
            };
            let want = if tally.has_state { Want::Digest } else { Want::Full };
            if !self.request_one_more(set, only_primaries, want, now_us, &is_healthy, requests) {
                return Some(self.answer(verdict));
            }
        }
        self.fetch_differing_states(now_us, requests);
        None
    }

    // ---- what it has come to ----------------------------------------------------------------

    /// The merged state; `None` if no record was found.
    #[must_use]
    pub fn merged(&self) -> Option<&Record> {
        self.merged.as_ref()
    }

    /// Takes the merged state, once answered.
    pub fn take_merged(&mut self) -> Option<Record> {
        debug_assert!(self.is_answered, "states that arrive later are not merged");
        self.merged.take()
    }

    /// The replicas that have not shown to have the whole merged state.
    pub fn stale(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.targets
            .iter()
            .filter(|target| target.is_primary && self.is_covered(target))
            .filter(|target| target.digest != self.merged_digest)
            .map(|target| target.node)
    }

    /// The nodes with an outstanding request.
    #[inline]
    pub fn outstanding(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.targets.iter().filter(|target| target.state.is_outstanding()).map(|target| target.node)
    }

    /// When the outstanding request to this node was sent, in microseconds after the beginning.
    #[must_use]
    pub fn outstanding_since(&self, node: NodeId) -> Option<u32> {
        let target = self.targets.iter().find(|target| target.node == node)?;
        target.state.is_outstanding().then_some(target.sent_us)
    }

    /// Whether there is a node that was not sent a request.
    #[must_use]
    pub fn has_spare(&self) -> bool {
        self.targets.iter().any(|target| target.state == State::Spare)
    }

    /// Whether the client has been answered.
    #[must_use]
    pub fn is_answered(&self) -> bool {
        self.is_answered
    }

    // ---- inside -----------------------------------------------------------------------------

    fn answer(&mut self, verdict: Verdict) -> Verdict {
        self.is_answered = true;
        verdict
    }

    fn target(&mut self, node: NodeId) -> Option<&mut ReadTarget> {
        self.targets.iter_mut().find(|target| target.node == node)
    }

    fn merge(&mut self, buffers: &mut Buffers, record: &RecordRef<'_>, digest: u64) {
        // Partition generations (`incarnation`) are local to a node.
        let record = &RecordRef { incarnation: 0, ..*record };
        let Some(merged) = &self.merged else {
            (self.merged, self.merged_digest) = (Some(buffers.copy(record)), digest);
            return;
        };
        match merge_records(&merged.as_ref(), record) {
            Merged::First => {}
            Merged::Second => {
                (self.merged, self.merged_digest) = (Some(buffers.copy(record)), digest);
            }
            Merged::New(both) => {
                // Merging two valid states gives a valid one.
                self.merged_digest = self::digest(&both.as_ref()).unwrap_or(0);
                self.merged = Some(both);
            }
        }
    }

    /// Whether all data of a node is in the merged state.
    fn is_covered(&self, target: &ReadTarget) -> bool {
        let has_same =
            |other: &ReadTarget| other.state == State::Full && other.digest == target.digest;
        match target.state {
            State::Full => true,
            State::Digested if target.digest == NOTHING_NEW => {
                self.targets.iter().any(|own| own.node == self.me && own.state == State::Full)
            }
            State::Digested => {
                target.digest == 0
                    || target.digest == self.merged_digest
                    || self.targets.iter().any(has_same)
            }
            _ => false,
        }
    }

    /// Indexes of the requirements.
    fn sets(&self) -> std::ops::RangeInclusive<u8> {
        0..=u8::try_from(self.others.len()).unwrap_or(u8::MAX)
    }

    fn need(&self, set: u8) -> Requirement {
        match set {
            0 => self.requirement.counting(self.counted),
            _ => self.others[usize::from(set) - 1],
        }
    }

    /// Whether the replies that count for this requirement are enough.
    fn is_enough(&self, set: u8) -> bool {
        let ReadCoverage { answers, primaries, .. } = self.tally(Some(set)).coverage;
        self.need(set).may_be_met(answers, primaries)
    }

    /// Counts the replies of one set, or of all.
    fn tally(&self, set: Option<u8>) -> Tally {
        let mut tally = Tally::default();
        for target in self.targets.iter().filter(|target| set.is_none_or(|set| target.set == set)) {
            let primary = u8::from(target.is_primary);
            let is_covered = self.is_covered(target);
            if is_covered {
                tally.coverage.answers += 1;
                tally.coverage.primaries += primary;
            }
            if is_covered && target.is_primary {
                tally.coverage.as_of = tally.coverage.as_of.max(target.as_of);
            }
            if is_covered || target.state.is_outstanding() || target.state == State::Digested {
                tally.hoped.answers += 1;
                tally.hoped.primaries += primary;
            }
            let has_state = matches!(target.state, State::Reading | State::Fetching | State::Full);
            tally.has_state |= has_state;
            tally.damaged += u8::from(target.state == State::Unknown) * primary;
        }
        tally
    }

    /// Adds a request to the next healthy node, of one set or of any. Returns whether there was one.
    fn request_one_more(
        &mut self,
        set: Option<u8>,
        only_primaries: bool,
        want: Want,
        now_us: u32,
        is_healthy: &impl Fn(NodeId) -> bool,
        requests: &mut ReadRequests,
    ) -> bool {
        let me = self.me;
        let next = self.targets.iter_mut().find(|target| {
            let is_in = set.is_none_or(|set| target.set == set);
            let fits = is_in && (target.is_primary || !only_primaries);
            target.state == State::Spare && fits && (target.node == me || is_healthy(target.node))
        });
        let Some(target) = next else { return false };
        // The local state is as cheap as its digest.
        let want = if target.node == me { Want::Full } else { want };
        target.state = if want == Want::Full { State::Reading } else { State::Digesting };
        target.sent_us = now_us;
        requests.push((target.node, want))
    }

    /// Requests the states behind digests that differ, from one node for each such digest. A hedged read requests
    /// them from every such node, because that one may have stalled. While the first state is outstanding no digest is
    /// known to differ.
    fn fetch_differing_states(&mut self, now_us: u32, requests: &mut ReadRequests) {
        let any = |state| self.targets.iter().any(|target| target.state == state);
        if any(State::Reading) && !any(State::Full) {
            return;
        }
        for at in 0..self.targets.len() {
            let target = self.targets[at];
            let is_fetched = |other: &ReadTarget| {
                other.state == State::Fetching
                    && other.digest == target.digest
                    && other.digest != NOTHING_NEW
            };
            let differs = target.state == State::Digested && !self.is_covered(&target);
            if differs && (self.is_hedged || !self.targets.iter().any(is_fetched)) {
                self.targets[at].state = State::Fetching;
                self.targets[at].sent_us = now_us;
                requests.push((target.node, Want::Full));
            }
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    /// Nodes whose data is in the merged state.
    coverage: ReadCoverage,
    /// The same if all outstanding requests are answered.
    hoped: ReadCoverage,
    /// Whether the state was received from, or is outstanding at, some node.
    has_state: bool,
    /// Replicas whose range is damaged.
    damaged: u8,
}

#[cfg(test)]
mod tests;

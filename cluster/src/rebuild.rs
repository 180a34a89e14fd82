//! The rules by which a shard rebuilds a [`Hole`] from the pages of other members.
//!
//! A member **vouches for** a write that it has seen, outside its holes or above their timestamps: it has that write, or
//! one that replaced it. A replica that vouches for a write and lacks it also **vouches against** it. A member has
//! **amnesia** if its seen-set may lack writes that it has acknowledged.
//!
//! Invariant: a readable write is dropped only if a newer one replaces it, or a replica vouches against it. A write that
//! may have been acknowledged, and that nobody vouches for, is a [`Doubt`]. Pure; `rebuild/tests.rs` checks the rules
//! against every short history.

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::model::causality::{InvalidState, KeyState, Sibling};
use annulus_engine::model::internal::{Hole, Span};
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Dot, Kind, RecordRef, Timestamp, Token, TokenRange};

use crate::member::NodeId;

/// What a member's page states besides its records. The shard that rebuilds is a source too.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// The member.
    pub node: NodeId,
    /// Whether it is a replica of the partition, as opposed to a fallback replica.
    pub is_replica: bool,
    /// Whether it has lost a drive or a part of its log, or was removed by force.
    pub has_amnesia: bool,
    /// What it had seen before it read the records.
    pub seen: &'a SeenSet,
    /// Its holes among the tokens of the page.
    pub holes: &'a [Hole],
}

/// One source's readable record of a key. A state of siblings is filled only if it is newer than the source's holes.
#[derive(Clone, Copy, Debug)]
pub struct KeyCopy<'a> {
    /// The source.
    pub source: &'a Source<'a>,
    /// `None` if it has none.
    pub record: Option<RecordRef<'a>>,
}

/// What all sources have of one key. The first copy is that of the shard that rebuilds.
#[derive(Clone, Debug)]
pub struct Copies<'a> {
    /// The key's token.
    pub token: Token,
    /// One for each source.
    pub copies: Vec<KeyCopy<'a>>,
}

/// What becomes of a key without siblings.
#[derive(Clone, Copy, Debug)]
pub enum Choice<'a> {
    /// It has no record.
    Absent,
    /// The own record is the newest.
    Keep(RecordRef<'a>),
    /// Another source's record is the newest.
    Take(RecordRef<'a>),
    /// This own value was deleted, and a replica has purged the tombstone.
    Delete(RecordRef<'a>),
}

/// Tokens in which a source's holes may hide writes that no source vouches for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Doubt {
    /// The tokens.
    pub range: TokenRange,
    /// The other members that have seen such a write, or have amnesia. Without any, it never reached a second disk.
    pub shared_with: BTreeSet<NodeId>,
}

impl KeyCopy<'_> {
    /// Whether no hole can hide a later record than this copy, or one that contains a write with this timestamp.
    fn is_exact_for(&self, token: Token, timestamp: Timestamp) -> bool {
        let newest = self.record.map_or(timestamp, |it| it.timestamp.max(timestamp));
        Hole::newest_at(self.source.holes, token) < Some(newest)
    }

    fn contains(&self, dot: Dot) -> bool {
        match self.record {
            // A state that cannot be decoded proves nothing.
            Some(record) if record.kind == Kind::Siblings => KeyState::of_record(&record)
                .map_or(true, |state| state.siblings().iter().any(|it| it.dot == dot)),
            record => record.is_some_and(|it| it.dot == dot),
        }
    }

    fn vouches_for(&self, token: Token, (timestamp, dot): (Timestamp, Dot)) -> bool {
        self.is_exact_for(token, timestamp)
            && (self.source.seen.contains(dot) || self.contains(dot))
    }

    fn vouches_against(&self, token: Token, version: (Timestamp, Dot)) -> bool {
        self.source.is_replica && self.vouches_for(token, version) && !self.contains(version.1)
    }
}

impl<'a> Copies<'a> {
    /// Chooses among the records of a key without siblings.
    #[must_use]
    pub fn choose(&self) -> Choice<'a> {
        // The tombstone of an expired or obsolete value has the version of that value.
        let rank = |record: &RecordRef<'_>| (record.version(), record.kind == Kind::Delete);
        let own = self.copies[0].record;
        let Some(newest) = self.records().max_by_key(rank) else { return Choice::Absent };
        let has_purged = |copy: &KeyCopy<'_>| {
            copy.record.is_none() && copy.vouches_against(self.token, newest.version())
        };
        let is_obsolete = newest.kind == Kind::Put && self.copies.iter().any(has_purged);
        match own {
            Some(own) if is_obsolete && own.kind == Kind::Put => Choice::Delete(own),
            Some(own) if is_obsolete || rank(&own) == rank(&newest) => Choice::Keep(own),
            None if is_obsolete => Choice::Absent,
            _ => Choice::Take(newest),
        }
    }

    /// The merged states of the other sources, without the siblings that are obsolete.
    ///
    /// # Errors
    /// A record is no valid state.
    pub fn other_siblings(&self) -> Result<KeyState<'a>, InvalidState> {
        let mut merged = KeyState::new();
        for record in self.copies[1..].iter().filter_map(|it| it.record) {
            merged = merged.merge(&KeyState::of_record(&record)?);
        }
        merged.retain_siblings(|it| !self.is_obsolete(it));
        Ok(merged)
    }

    /// Whether a replica vouches against this sibling.
    #[must_use]
    pub fn is_obsolete(&self, sibling: &Sibling<'_>) -> bool {
        self.copies.iter().any(|it| it.vouches_against(self.token, sibling.version()))
    }

    /// The own state merged with [`Copies::other_siblings`].
    ///
    /// # Errors
    /// A record is no valid state.
    pub fn siblings(&self) -> Result<KeyState<'a>, InvalidState> {
        let own = self.copies[0].record.map(|it| KeyState::of_record(&it)).transpose()?;
        let mut merged = own.unwrap_or_default().merge(&self.other_siblings()?);
        merged.retain_siblings(|it| !self.is_obsolete(it));
        Ok(merged)
    }

    /// The members that may have acknowledged a write which may have replaced one of the `kept` siblings. A state that an
    /// earlier release has stored in a hole does not show whether it lacks a sibling because that was replaced, or because it arrived later.
    #[must_use]
    pub fn unsure_of_siblings(&self, kept: &KeyState<'_>) -> BTreeSet<NodeId> {
        let mut members = BTreeSet::new();
        for copy in &self.copies {
            let Some(Ok(state)) = copy.record.map(|it| KeyState::of_record(&it)) else { continue };
            let is_lacked =
                |it: &&Sibling<'_>| copy.source.seen.contains(it.dot) && !copy.contains(it.dot);
            let Some(oldest) =
                kept.siblings().iter().filter(is_lacked).map(|it| it.timestamp).min()
            else {
                continue;
            };
            for later in state.siblings().iter().filter(|it| it.timestamp > oldest) {
                let sources = self.copies.iter().map(|it| it.source);
                let sharers = sources.filter(|it| it.has_amnesia || it.seen.contains(later.dot));
                if sharers.clone().count() > 1
                    && !self.copies.iter().any(|it| it.vouches_for(self.token, later.version()))
                {
                    members.extend(sharers.map(|it| it.node));
                }
            }
        }
        members
    }

    /// The positions of the sources that have this write, if the own copy lacks it and nobody vouches for it. Their
    /// holes may hide the write that replaced it.
    pub fn unvouched_holders(&self, version: (Timestamp, Dot)) -> impl Iterator<Item = usize> {
        let is_settled = self.copies[0].contains(version.1)
            || self.copies.iter().any(|it| it.vouches_for(self.token, version));
        (0..self.copies.len()).filter(move |at| !is_settled && self.copies[*at].contains(version.1))
    }

    /// The records that exist.
    pub fn records(&self) -> impl Iterator<Item = RecordRef<'a>> {
        self.copies.iter().filter_map(|it| it.record)
    }
}

/// Adds the writes of a readable record to `accounted`: they are in no hole, wherever their key is.
pub fn account_for(accounted: &mut SeenSet, record: &RecordRef<'_>) {
    for sibling in KeyState::of_record(record).iter().flat_map(KeyState::siblings) {
        accounted.see(sibling.dot, sibling.timestamp);
    }
}

/// The parts of `range` in which the holes of `owner` may hide a write of its seen-set that none of `sources` vouches for.
/// Seen-sets give only bounds on timestamps. In doubt, a write needs a voucher and has none.
#[must_use]
pub fn doubts(
    range: TokenRange,
    owner: &Source<'_>,
    sources: &[Source<'_>],
    accounted: &SeenSet,
) -> Vec<Doubt> {
    let others = || sources.iter().filter(|it| it.node != owner.node);
    let holes = others().chain([owner]).flat_map(|it| it.holes);
    let edges = holes.flat_map(|it| [Some(it.first.0), it.last.0.checked_add(1)]).flatten();
    let starts: BTreeSet<Token> =
        edges.map(Token).chain([range.first]).filter(|it| range.contains(*it)).collect();
    let ends = starts.iter().skip(1).map(|it| Token(it.0 - 1)).chain([range.last]);
    let (mut found, mut known) = (Vec::new(), BTreeMap::new());
    for (&first, last) in starts.iter().zip(ends) {
        let Some(newest) = Hole::newest_at(owner.holes, first) else { continue };
        let holes: Vec<_> = others().map(|it| Hole::newest_at(it.holes, first)).collect();
        let shared_with = known.entry((newest, holes)).or_insert_with_key(|(_, holes)| {
            let others: Vec<_> = others().zip(holes.iter().copied()).collect();
            sharers_of_unvouched(owner.seen, newest, &others, accounted)
        });
        let range = TokenRange { first, last };
        found.extend(shared_with.clone().map(|shared_with| Doubt { range, shared_with }));
    }
    found
}

/// `None` if each write of `seen` up to `newest` has a voucher. Each source comes with the timestamp of its hole.
fn sharers_of_unvouched(
    seen: &SeenSet,
    newest: Timestamp,
    others: &[(&Source<'_>, Option<Timestamp>)],
    accounted: &SeenSet,
) -> Option<BTreeSet<NodeId>> {
    let mut vouched = accounted.clone();
    others.iter().filter(|it| it.1.is_none()).for_each(|it| vouched.union(it.0.seen));
    let mut sharers: Option<BTreeSet<NodeId>> = None;
    for span in Span::lacked(&vouched, seen).filter(|it| it.after < newest) {
        let is_exact = |hole: Option<Timestamp>| hole <= Some(span.after);
        if others.iter().any(|(source, hole)| is_exact(*hole) && span.is_within(source.seen)) {
            continue;
        }
        let may_have_had = others.iter().filter(|(source, hole)| {
            source.has_amnesia || (!is_exact(*hole) && span.overlaps(source.seen))
        });
        sharers.get_or_insert_default().extend(may_have_had.map(|it| it.0.node));
    }
    sharers
}

#[cfg(test)]
mod tests;

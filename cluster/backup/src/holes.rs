//! The rules for shards with unreadable records: what a restore makes of a key, and where writes may be missing.
//!
//! A stored shard is a *page*: its readable records, its seen-sets and its *holes*. A hole is a token range and a timestamp,
//! up to which the seen-set claims writes that may be unreadable. Outside its holes, or above their timestamps, a page
//! *vouches for* each dot that it has seen: it has that write, or the write was replaced.
//!
//! ```text
//! node 1   value    [hole: tombstone]      the value is in doubt
//! node 2   no record, has seen the value   so the key was deleted, and its tombstone purged
//! ```
//!
//! Invariant: pure. Every readable record is used, unless another page proves that it was replaced. The seen-set of a
//! page never removes a value inside that page's hole.

use std::collections::BTreeSet;

use annulus_engine::model::causality::KeyState;
use annulus_engine::model::siblings::InvalidState;
use annulus_engine::model::{
    Dot, Kind, OriginId, Record, RecordRef, SeenSet, Timestamp, Token, TokenRange, VersionVector,
    WallMicros,
};
use annulus_node::metadata::namespaces::Mode;

use super::merge::{self, Found};

/// Records of one shard that cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hole {
    pub(super) range: TokenRange,
    /// None of the records is newer.
    pub(super) newest: Timestamp,
    /// Whether the seen-set may lack their dots, as after damage to a log. No other page can then vouch for them.
    pub(super) has_amnesia: bool,
}

/// What is known about a shard besides its records.
#[derive(Clone, Debug)]
pub(super) struct Page {
    pub(super) node: u32,
    /// In ascending order. Includes every partition in which the shard may have records.
    pub(super) partitions: Vec<Partition>,
    pub(super) holes: Vec<Hole>,
}

/// The state of a partition in one shard.
#[derive(Clone, Debug)]
pub(super) struct Partition {
    pub(super) range: TokenRange,
    /// Records of earlier generations are void.
    pub(super) incarnation: u32,
    /// The writes that stored siblings omit, because the shard has seen all of them.
    pub(super) base: VersionVector,
    /// The writes that its tables account for.
    pub(super) seen: SeenSet,
}

/// What one page, or one run of the journals, contains of a key.
pub(super) struct KeyView<'a> {
    /// The node, and its state of the key's partition. `None` for the journals, whose records are self-contained.
    pub(super) source: Option<(u32, &'a Partition)>,
    /// The greatest timestamp of the page's holes at the key.
    pub(super) hole: Option<Timestamp>,
    /// The newest readable record.
    pub(super) record: Option<RecordRef<'a>>,
}

/// Nodes that may have had writes to one token which no page contains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Unvouched {
    /// The same holds up to the end of this token's partition at most.
    pub(super) token: Token,
    pub(super) nodes: BTreeSet<u32>,
}

impl Hole {
    /// The hole of a table's records.
    pub(super) fn new(range: TokenRange, newest: Timestamp) -> Hole {
        Hole { range, newest, has_amnesia: false }
    }
}

impl Page {
    pub(super) fn partition(&self, token: Token) -> Option<&Partition> {
        let index = self.partitions.partition_point(|it| it.range.last < token);
        self.partitions.get(index).filter(|it| it.range.first <= token)
    }
}

/// Whether a shard has caught up with another node in a partition, which only a replica does. A backup does not store the
/// topology. A fallback replica gets single writes, and its seen-set can claim own writes that it has handed over.
pub(super) fn is_of_replica(seen: &SeenSet, node: u32) -> bool {
    seen.iter().any(|(origin, of_origin)| origin.0 != node && of_origin.base() > 0)
}

fn may_vouch(seen: &SeenSet, node: u32, origin: OriginId) -> bool {
    origin.0 != node || is_of_replica(seen, node)
}

impl KeyView<'_> {
    /// The record, unless a newer one may be in a hole.
    fn latest(&self) -> Option<&RecordRef<'_>> {
        self.record.as_ref().filter(|it| self.hole.is_none_or(|hole| it.timestamp > hole))
    }

    fn vouches_for(&self, (timestamp, dot): (Timestamp, Dot)) -> bool {
        let has_seen = |(node, Partition { seen, .. }): (u32, &Partition)| {
            seen.contains(dot) && may_vouch(seen, node, dot.origin)
        };
        self.hole.is_none_or(|hole| timestamp > hole) && self.source.is_some_and(has_seen)
    }

    /// The record, made self-contained: a shard stores siblings without the writes in its seen-set. A state from a hole
    /// stays as stored, because the seen-set covers its successors too.
    fn filled(&self) -> Result<Option<Record>, InvalidState> {
        let (Some(record), Some((_, partition))) =
            (self.latest().filter(|it| it.kind == Kind::Siblings), self.source)
        else {
            return Ok(self.record.as_ref().map(RecordRef::to_owned));
        };
        let mut state = KeyState::of_record(record)?;
        state.fill(&partition.base);
        Ok(Some(Record { timestamp: record.timestamp, dot: record.dot, ..state.to_record(record) }))
    }
}

/// The live values of a key. If any view has a hole, `views` must include the pages without a record.
pub(super) fn live_values(
    views: &[KeyView<'_>],
    mode: Mode,
    now: WallMicros,
) -> Result<Vec<Found>, InvalidState> {
    let records = || views.iter().filter_map(|view| view.record);
    if mode != Mode::Siblings && records().all(|it| it.kind != Kind::Siblings) {
        let is_deleted = |version| {
            !views.iter().filter_map(KeyView::latest).any(|it| it.version() == version)
                && views.iter().any(|it| it.record.is_none() && it.vouches_for(version))
        };
        let newest = merge::last_write(records()).filter(|it| !is_deleted(it.version()));
        return Ok(newest.and_then(|it| merge::live_value(&it, mode, now)).into_iter().collect());
    }
    let filled = views.iter().filter_map(|view| view.filled().transpose());
    let mut values = merge::live_values(&filled.collect::<Result<Vec<_>, _>>()?, mode, now);
    if views.iter().any(|view| view.record.is_some() && view.latest().is_none()) {
        let states = views.iter().map(|it| it.record.as_ref().map(KeyState::of_record).transpose());
        let states = states.collect::<Result<Vec<_>, _>>()?;
        values.retain(|&Found { version, .. }| {
            let has_value = |state: &Option<KeyState<'_>>| {
                state.iter().flat_map(KeyState::siblings).any(|it| it.version() == version)
            };
            let all = || views.iter().zip(states.iter().map(has_value));
            all().any(|(view, has_value)| has_value && view.latest().is_some())
                || !all().any(|(view, has_value)| !has_value && view.vouches_for(version))
        });
    }
    Ok(values)
}

/// Finds the holes whose dots no other page vouches for. Each token in such a hole has the same nodes as the last entry at
/// or before it. `starts` are further tokens at which an entry must begin, in ascending order.
pub(super) fn unvouched(pages: &[Page], starts: &[Token]) -> Vec<Unvouched> {
    let mut holes: Vec<(&Page, &Hole)> =
        pages.iter().flat_map(|page| page.holes.iter().map(move |hole| (page, hole))).collect();
    holes.sort_by_key(|(_, hole)| std::cmp::Reverse(hole.range.first));
    let after = |range: &TokenRange| range.last.0.checked_add(1).map(Token);
    let mut tokens = BTreeSet::new();
    if !holes.is_empty() {
        let partitions = pages.iter().flat_map(|page| &page.partitions).map(|it| &it.range);
        let ranges = partitions.chain(holes.iter().map(|(_, hole)| &hole.range));
        tokens.extend(ranges.flat_map(|range| [Some(range.first), after(range)]).flatten());
        tokens.extend(starts);
    }
    let (mut open, mut found) = (Vec::new(), Vec::new());
    for token in tokens {
        open.extend(std::iter::from_fn(|| holes.pop_if(|(_, hole)| hole.range.first <= token)));
        open.retain(|(_, hole)| token <= hole.range.last);
        if open.is_empty() {
            continue;
        }
        let is_intact = |page: &&Page| !open.iter().any(|(it, _)| std::ptr::eq(*it, *page));
        let intact = pages.iter().filter_map(|page| Some((page, page.partition(token)?)));
        let intact = Vec::from_iter(intact.filter(|(page, _)| is_intact(page)));
        let is_vouched = |page: &Page, hole: &Hole| {
            let mut origins = page.partition(token).into_iter().flat_map(|it| it.seen.iter());
            !hole.has_amnesia
                && origins.all(|(origin, own)| {
                    let mut vouched = SeenSet::new();
                    for (other, Partition { seen, .. }) in &intact {
                        if may_vouch(seen, other.node, origin) {
                            vouched.union(seen);
                        }
                    }
                    vouched.of(origin).lacks(own).is_none_or(|later_than| later_than >= hole.newest)
                })
        };
        let lacking = open.iter().filter(|(page, hole)| !is_vouched(page, hole));
        let nodes = BTreeSet::from_iter(lacking.map(|(page, _)| page.node));
        found.extend((!nodes.is_empty()).then_some(Unvouched { token, nodes }));
    }
    found
}

#[cfg(test)]
mod tests;

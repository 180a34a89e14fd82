//! What the clients of ordered items have done in a simulated cluster, and the checker of their range reads.
//!
//! Each item has one writer, which sends a write only after the one before has ended, with that one's context if it
//! returned one. The writes of an item are therefore totally ordered, by their contexts or by their versions. Within
//! the items that a page covers, the checker requires:
//!
//! - The items are in order, within the bounds and the limit.
//! - No item shows a write that was refused, or not sent yet.
//! - No item shows less than a write that was acknowledged before the read, if their replicas must overlap. So no
//!   item is lost, and no deleted item returns.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use annulus_engine::model::{Instant, NamespaceId, Token};
use annulus_net::wire::Version;

use crate::checker::Violation;
use crate::checker::losses::KeyFaults;
use crate::history::{History, Mark, Receipt};
use crate::workload::HASH_SEED;

/// A namespace and the number of a group in it.
pub type Group = (NamespaceId, u8);

/// How a write has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WriteOutcome {
    /// It may be applied at any time, or never.
    Unknown,
    /// It was not applied.
    Refused,
    /// It was acknowledged.
    Acknowledged {
        /// When the reply arrived.
        at: Instant,
        /// Replicas that had it, without fallback replicas.
        replicas: u8,
    },
}

/// A write of an item. The value of a put is its position among the writes of the item.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ItemWrite {
    pub(crate) is_delete: bool,
    pub(crate) sent: Instant,
    pub(crate) outcome: WriteOutcome,
    /// Of an acknowledged write with last-write-wins. Under clock skew, a later write can have a lesser version.
    pub(crate) version: Option<Version>,
}

/// A page of a range read.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    pub(crate) group: Group,
    pub(crate) bounds: Range<u32>,
    pub(crate) is_reverse: bool,
    /// 0 for no limit.
    pub(crate) count_max: u32,
    /// Fewest replicas that its consistency level reads.
    pub(crate) replicas: u8,
    pub(crate) sent: Instant,
    pub(crate) replied: Instant,
    /// Each item with its greatest value.
    pub(crate) items: Vec<(u32, usize)>,
    /// The last item that was examined; none at the end of the range.
    pub(crate) last: Option<u32>,
}

impl Page {
    /// The items about which the page makes a statement.
    pub(crate) fn covered(&self) -> Range<u32> {
        match self.last {
            None => self.bounds.clone(),
            Some(last) if self.is_reverse => last..self.bounds.end,
            Some(last) => self.bounds.start..last + 1,
        }
    }

    fn is_well_formed(&self) -> bool {
        self.last.is_none_or(|last| self.bounds.contains(&last))
            && self.items.iter().all(|(item, _)| self.covered().contains(item))
            && self.items.is_sorted_by(|a, b| if self.is_reverse { a.0 > b.0 } else { a.0 < b.0 })
            && (self.count_max == 0 || self.items.len() <= self.count_max as usize)
    }
}

/// What a history has exercised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ItemStats {
    /// Pages that were checked.
    pub pages: u64,
    /// Pages that ended before their limit and before the end of their range.
    pub short_pages: u64,
    /// Items that a page had to contain.
    pub required_items: u64,
    /// Deleted items that a page had to omit.
    pub required_deletes: u64,
}

/// The writes and range reads of ordered items that clients have observed.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ItemHistory {
    pub(crate) writes: BTreeMap<(Group, u32), Vec<ItemWrite>>,
    pub(crate) pages: Vec<Page>,
}

impl ItemHistory {
    /// Checks all pages. A key has at most `replicas` replicas, and `run` is any other history of the run.
    #[must_use]
    pub fn check(&self, replicas: u8, run: &History) -> (ItemStats, Vec<Violation>) {
        // That history has no such key, so the faults of all nodes count.
        let faults = KeyFaults::of(run, u32::MAX);
        let (mut stats, mut found) = (ItemStats::default(), Vec::new());
        for page in &self.pages {
            let mut report = |key: u32, what: String| {
                let what = format!("{what}, in {:?}", Page { items: Vec::new(), ..page.clone() });
                found.push(Violation { checker: "items", key, event: None, what });
            };
            if !page.is_well_formed() {
                report(0, format!("invalid page {:?}", page.items));
                continue;
            }
            stats.pages += 1;
            stats.short_pages +=
                u64::from(page.last.is_some() && page.items.len() < page.count_max as usize);
            let (mut shown, covered): (BTreeMap<_, _>, _) =
                (page.items.iter().copied().collect(), page.covered());
            let keys = (page.group, covered.start)..(page.group, covered.end.max(covered.start));
            for ((_, item), writes) in self.writes.range(keys) {
                // The version of a write with an unknown outcome may be the greatest.
                let rank = |at: usize| {
                    (writes[at].outcome == WriteOutcome::Unknown, writes[at].version, at)
                };
                let required = (0..writes.len())
                    .filter(|at| must_see(page, &writes[*at], replicas, run, &faults));
                let floor = required.max_by_key(|at| rank(*at));
                let is_possible = |at: usize, is_delete: bool| {
                    let is_sent = |it: &ItemWrite| {
                        it.sent <= page.replied && it.outcome != WriteOutcome::Refused
                    };
                    writes.get(at).is_some_and(|it| it.is_delete == is_delete && is_sent(it))
                        && Some(rank(at)) >= floor.map(rank)
                        && !floor.is_some_and(|floor| {
                            is_settled_before(run, &writes[at], &writes[floor])
                        })
                };
                let value = shown.remove(item);
                let is_correct = match value {
                    Some(at) => is_possible(at, false),
                    None => floor.is_none() || (0..writes.len()).any(|at| is_possible(at, true)),
                };
                if !is_correct {
                    report(
                        *item,
                        format!(
                            "item {item} shows {value:?}, must include {floor:?} of {writes:?}"
                        ),
                    );
                }
                stats.required_items += u64::from(floor.is_some() && value.is_some());
                stats.required_deletes += u64::from(floor.is_some() && value.is_none());
            }
            if let Some((item, _)) = shown.pop_first() {
                report(item, format!("item {item} was never written"));
            }
        }
        (stats, found)
    }
}

/// Whether the replicas that still have the write overlap those of the page.
fn must_see(
    page: &Page,
    write: &ItemWrite,
    replica_count: u8,
    run: &History,
    faults: &KeyFaults<'_>,
) -> bool {
    let WriteOutcome::Acknowledged { at, replicas } = write.outcome else { return false };
    let copies = |count: u8| {
        let receipt = Receipt { acks: count, primary: count, durable: count, ..Receipt::default() };
        faults.survival(write.sent.0, at.0, receipt).during(page.sent.0, page.replied.0)
    };
    // The surveys do not tell the items of a group apart, so any destroyed record of the group may have been this one.
    let has_intact_copy = || {
        let token = Token::of_group(page.group.0, &group_name(page.group), HASH_SEED);
        let damaged = |until: u64| {
            let nodes = run.marks.iter().filter_map(|mark| match *mark {
                Mark::Damaged { node, fault, at } if (write.sent.0..=until).contains(&at) => {
                    run.damage[fault].destroyed.contains(&token).then_some(node)
                }
                _ => None,
            });
            u8::try_from(nodes.collect::<BTreeSet<_>>().len()).expect("a few nodes")
        };
        let spread = run.converged_after(at.0).unwrap_or(u64::MAX).min(page.replied.0);
        let early = damaged(spread);
        (early == 0 || copies(replicas.saturating_sub(early)).replicas > 0)
            && damaged(page.replied.0) < replica_count
    };
    at <= page.sent
        && copies(replicas).readable + page.replicas > replica_count
        && has_intact_copy()
}

/// The name of a group in its namespace.
pub(crate) fn group_name(group: Group) -> [u8; 2] {
    [b'g', group.1]
}

/// Whether a write with an unknown outcome was over too early to win over the later one.
fn is_settled_before(run: &History, write: &ItemWrite, later: &ItemWrite) -> bool {
    write.outcome == WriteOutcome::Unknown
        && run.converged_after(write.sent.0).is_some_and(|at| match later.version {
            Some(version) => run.latest_timestamp_us(at) < version.timestamp.wall().0,
            None => write.is_delete && at < later.sent.0,
        })
}

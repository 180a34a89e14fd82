//! What the journals of all nodes cover between two rotations: which nodes recorded, at what times,
//! and with which namespaces. Each backup and each document of the archive contains one interval.
//!
//! Invariant: pure. An interval claims no more than the nodes reported: a node whose journal is
//! missing or whose clock is in doubt is listed as such, and `selection.rs` decides what follows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use serde::{Deserialize, Serialize};

use super::coverage::MissingShards;
use super::history::{Change, Quorum, StoredNamespace, add_quorum, combine, namespaces_at};
use super::recorder::{Rotated, ShardReport};

/// The usual length of an interval of the archive.
pub(super) const ARCHIVE_STEP: Duration = Duration::from_secs(10);

/// Most periods of continuous time that an archive remembers.
const PERIODS_MAX: usize = 64;

/// What one node has reported.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeReport {
    /// The node's ID.
    pub node: u32,
    /// Its reply to the rotation that ended the journals.
    pub rotated: Rotated,
    /// By shard.
    pub shards: Vec<ShardReport>,
    /// The shards without complete files.
    pub(super) missing_shards: Vec<u32>,
    /// Whether one of them may offer its files later.
    pub(super) is_stalled: bool,
}

/// A place in an archive: journal `sequence` of a series.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Position {
    /// Name of the series.
    pub series: String,
    /// Number of the journal.
    pub sequence: u64,
}

impl Position {
    #[must_use]
    pub fn new(series: String, sequence: u64) -> Position {
        Position { series, sequence }
    }
}

/// Where an archive stood when a backup ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Anchor {
    pub(super) position: Position,
    /// The nodes that were recording for the archive, each with the instance of its series on shard 0.
    pub(super) instances: BTreeMap<u32, u64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) other_instances: OtherInstances,
    /// The journals that were open on each of those nodes. Earlier releases do not store them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) open: BTreeMap<u32, JournalsId>,
    /// Whether the archive's recorders believed their clocks.
    pub(super) is_timed: bool,
}

/// By node, the instances of a series on the shards from 1. Earlier releases do not store them.
type OtherInstances = BTreeMap<u32, Vec<u64>>;

pub(super) fn other_instances(
    node: u32,
    shards: impl Iterator<Item = u64>,
) -> Option<(u32, Vec<u64>)> {
    Some((node, Vec::from_iter(shards.skip(1)))).filter(|(_, others)| !others.is_empty())
}

/// Identifies one journal on each shard of a node, whichever number it ends under.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JournalsId(u64);

impl JournalsId {
    /// A hash of each shard's instance, and of the number under which the shard opened its journal. It is stored.
    fn of(shards: impl IntoIterator<Item = [u64; 2]>) -> JournalsId {
        let mix = |hash: u64, part: u64| {
            (hash ^ part).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29)
        };
        JournalsId(shards.into_iter().flatten().fold(1, mix))
    }
}

/// The times of an interval by the cluster's clock, in microseconds since 2024. The nodes rotate at
/// slightly different times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Times {
    /// When the last node began.
    pub(super) began_us: u64,
    /// When the first node ended: the journals are complete up to here.
    pub(super) complete_us: u64,
    /// When the last node ended.
    pub(super) ended_us: u64,
}

/// The nodes, times and namespaces that one or several consecutive journals cover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interval {
    /// Its last journal.
    pub position: Position,
    /// Number of its first journal. Consecutive intervals without writes are combined.
    pub(super) first: u64,
    /// The nodes whose journals are complete, except on `missing_shards`.
    pub(super) nodes: BTreeSet<u32>,
    #[serde(default, skip_serializing_if = "MissingShards::is_empty")]
    pub(super) missing_shards: MissingShards,
    /// The instance of the series on shard 0 of each of the nodes.
    pub(super) instances: BTreeMap<u32, u64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) other_instances: OtherInstances,
    /// The journals with which each node began the interval. Earlier releases and joined stops do not have them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) opened: BTreeMap<u32, JournalsId>,
    /// Those of the nodes whose clocks are in doubt.
    pub(super) untimed: BTreeSet<u32>,
    /// `None` unless most nodes agree on the time and believe it.
    pub(super) times: Option<Times>,
    /// How long the last rotation took, in microseconds.
    pub(super) round_us: u64,
    pub(super) history: Vec<Change>,
    pub(super) quorums: Vec<Quorum>,
    /// Of a backup: the archives that continue it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) anchors: Vec<Anchor>,
    /// Of an archive: the periods of wall time that it covers so far. They overlap if the clock was
    /// set back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) periods: Vec<(u64, u64)>,
}

/// Nodes that are missing, and together may have the only copies of acknowledged writes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The namespace of those writes.
    pub namespace: String,
    /// The nodes; empty if no node has reported.
    pub nodes: Vec<u32>,
}

impl Interval {
    /// Combines the reports of the nodes. `round_us` is the time from the first request to rotate
    /// until the last reply that counts.
    #[must_use]
    pub fn new(position: Position, reports: &[NodeReport], round_us: u64) -> Interval {
        let mut walls: Vec<u64> =
            reports.iter().filter(|it| it.is_timed()).map(|it| it.rotated.wall_us).collect();
        walls.sort_unstable();
        let now_us = walls.get(walls.len() / 2).copied().unwrap_or(0);
        let agrees = |report: &NodeReport| {
            let error_us = report.rotated.wall_us.abs_diff(now_us);
            report.is_timed() && error_us <= CLOCK_OFFSET_MAX_US + round_us
        };
        let (timed, untimed): (Vec<_>, Vec<_>) = reports.iter().partition(|it| agrees(it));
        let (mut began_us, mut complete_us, mut ended_us) = (0, u64::MAX, 0);
        let (mut histories, mut quorums) = (Vec::new(), Vec::new());
        let mut missing_shards = MissingShards::default();
        for report in reports {
            for shard in &report.missing_shards {
                missing_shards.insert(report.node, *shard, report.shards.len());
            }
            for shard in &report.shards {
                // The latest time at which a node with a wrong clock can have rotated.
                let latest_us = (now_us + round_us).saturating_sub(report.rotated.age_us);
                let end_us = if agrees(report) { shard.ended_us } else { latest_us };
                let correct = |time_us: u64| (time_us + end_us).saturating_sub(shard.ended_us);
                began_us = began_us.max(correct(shard.began_us));
                ended_us = ended_us.max(end_us);
                complete_us = complete_us.min(if agrees(report) { end_us } else { u64::MAX });
                for mut history in shard.histories.iter().cloned() {
                    history.iter_mut().for_each(|change| change.at_us = correct(change.at_us));
                    histories.push(history);
                }
                shard.quorums.iter().for_each(|it| add_quorum(&mut quorums, it.clone()));
            }
        }
        quorums.sort();
        let opened = |report: &NodeReport| {
            let shards = report.shards.iter().map(|it| Some([it.instance, it.opened_as?]));
            Some((report.node, JournalsId::of(shards.collect::<Option<Vec<_>>>()?)))
        };
        let others =
            |it: &NodeReport| other_instances(it.node, it.shards.iter().map(|it| it.instance));
        Interval {
            other_instances: reports.iter().filter_map(others).collect(),
            opened: reports.iter().filter_map(opened).collect(),
            first: position.sequence,
            position,
            nodes: reports.iter().map(|it| it.node).collect(),
            missing_shards,
            instances: reports
                .iter()
                .filter_map(|it| Some((it.node, it.shards.first()?.instance)))
                .collect(),
            untimed: untimed.iter().map(|it| it.node).collect(),
            times: (timed.len() > untimed.len()).then_some(Times {
                began_us,
                complete_us,
                ended_us,
            }),
            round_us,
            history: combine(&histories),
            quorums,
            anchors: anchors(reports),
            periods: Vec::new(),
        }
    }

    /// Makes this the archive's next interval after `previous`.
    pub fn continue_from(&mut self, previous: Option<&Interval>) {
        self.anchors.clear();
        self.periods = previous.map(|it| it.periods.clone()).unwrap_or_default();
        let Some(times) = self.times else { return };
        let continues = previous.is_some_and(|it| it.times.is_some() && self.follows(it));
        match self.periods.last_mut().filter(|_| continues) {
            Some((_, end_us)) => *end_us = times.complete_us,
            None => self.periods.push((times.began_us, times.complete_us)),
        }
        self.periods.drain(..self.periods.len().saturating_sub(PERIODS_MAX));
    }

    /// Extends this interval back over `previous`, if nothing differs between them. Both must be
    /// without writes. Returns whether `previous` is now redundant.
    pub fn absorb(&mut self, previous: &Interval) -> bool {
        let (Some(times), Some(earlier)) = (self.times, previous.times) else { return false };
        let is_same = self.follows(previous)
            && (&self.instances, &self.untimed) == (&previous.instances, &previous.untimed)
            && (&self.quorums, &self.missing_shards)
                == (&previous.quorums, &previous.missing_shards)
            && (self.history.len(), previous.history.len()) == (1, 1)
            && self.namespaces() == previous.namespaces();
        if is_same {
            (self.first, self.history) = (previous.first, previous.history.clone());
            self.opened.clone_from(&previous.opened);
            self.times = Some(Times { began_us: earlier.began_us, ..times });
        }
        is_same
    }

    /// Whether this interval contains the journal at that position.
    #[must_use]
    pub fn contains(&self, position: &Position) -> bool {
        self.position.series == position.series
            && (self.first..=self.position.sequence).contains(&position.sequence)
    }

    /// The position of the journal after this interval.
    #[must_use]
    pub fn next_position(&self) -> Position {
        Position { sequence: self.position.sequence + 1, ..self.position.clone() }
    }

    fn follows(&self, previous: &Interval) -> bool {
        self.contains(&previous.next_position())
    }

    /// Of a backup: the journal of this archive that was open when the backup ended.
    #[must_use]
    pub fn position_in(&self, series: &str) -> Option<&Position> {
        self.anchor(series).map(|anchor| &anchor.position)
    }

    pub(super) fn anchor(&self, series: &str) -> Option<&Anchor> {
        self.anchors.iter().find(|anchor| anchor.position.series == series)
    }

    /// The shards that have lost their series since the anchor's backup, on nodes whose shard 0 has not. They lack
    /// writes, even if a repeated rotation has opened a journal with the same number.
    pub(super) fn reopened_shards(&self, anchor: &Anchor) -> MissingShards {
        let mut reopened = MissingShards::default();
        let is_same = |node| self.instances.get(node) == anchor.instances.get(node);
        for (node, now) in self.other_instances.iter().filter(|(node, _)| is_same(*node)) {
            let pairs = now.iter().zip(anchor.other_instances.get(node).into_iter().flatten());
            for (shard, _) in (1..).zip(pairs).filter(|(_, (now, then))| now != then) {
                reopened.insert(*node, shard, now.len() + 1);
            }
        }
        reopened
    }

    /// Whether the node's journals in this interval were already open when the anchor's backup ended.
    pub(super) fn was_open_at(&self, anchor: &Anchor, node: u32) -> bool {
        anchor.open.get(&node).is_some_and(|open| self.opened.get(&node) == Some(open))
    }

    /// The time up to which the journals are complete, in microseconds since 2024.
    pub(super) fn complete_us(&self) -> Option<u64> {
        self.times.map(|times| times.complete_us)
    }

    /// The namespaces at the end.
    #[must_use]
    pub fn namespaces(&self) -> Vec<StoredNamespace> {
        namespaces_at(&self.history, u64::MAX).unwrap_or_default().1.into_values().collect()
    }

    /// The nodes that held data during the interval and lack a complete journal on any shard.
    #[must_use]
    pub fn missing_nodes(&self) -> Vec<u32> {
        self.absent_from(&self.nodes)
    }

    pub(super) fn absent_from(&self, present: &BTreeSet<u32>) -> Vec<u32> {
        let whole = present - &self.missing_shards.nodes().collect();
        self.holders().difference(&whole).copied().collect()
    }

    fn holders(&self) -> BTreeSet<u32> {
        self.quorums.iter().flat_map(|it| &it.nodes).copied().collect()
    }

    /// Checks that the journals contain all acknowledged writes of these namespaces.
    ///
    /// # Errors
    /// The first gap.
    pub fn check(&self, namespaces: &[StoredNamespace]) -> Result<(), Gap> {
        self.check_with(&self.nodes, namespaces)
    }

    /// Checks the transition to the next interval. A replica may record a write in progress in
    /// either interval, and a node that is missing in this one may begin the next one late. So only
    /// the nodes of both count.
    ///
    /// # Errors
    /// The first gap.
    pub fn check_until(&self, next: &Interval, namespaces: &[StoredNamespace]) -> Result<(), Gap> {
        self.check_both(next, &(&self.nodes & &next.nodes), namespaces)
    }

    /// Checks two consecutive intervals with the shards of the `present` nodes that both have.
    pub(super) fn check_both(
        &self,
        other: &Interval,
        present: &BTreeSet<u32>,
        namespaces: &[StoredNamespace],
    ) -> Result<(), Gap> {
        let shards = MissingShards::union([&self.missing_shards, &other.missing_shards]);
        [self, other].into_iter().try_for_each(|it| it.check_without(present, &shards, namespaces))
    }

    pub(super) fn check_with(
        &self,
        present: &BTreeSet<u32>,
        namespaces: &[StoredNamespace],
    ) -> Result<(), Gap> {
        self.check_without(present, &self.missing_shards, namespaces)
    }

    pub(super) fn check_without(
        &self,
        present: &BTreeSet<u32>,
        shards: &MissingShards,
        namespaces: &[StoredNamespace],
    ) -> Result<(), Gap> {
        let absent = Vec::from_iter(&self.holders() - present);
        let missing =
            Vec::from_iter(self.quorums.iter().map(|it| shards.worst_case(&it.nodes, present)));
        for namespace in namespaces {
            let gap = |nodes| Err(Gap { namespace: namespace.name.clone(), nodes });
            let quorums = self.quorums.iter().zip(&missing);
            let mut quorums =
                quorums.filter(|(it, _)| it.namespaces.contains(&namespace.id)).peekable();
            // A majority can create a namespace without the knowledge of the others.
            if quorums.peek().is_none() && (present.is_empty() || absent.len() > present.len()) {
                return gap(absent);
            }
            if let Some((_, missing)) = quorums.find(|(it, missing)| missing.len() >= it.acks) {
                return gap(missing.clone());
            }
        }
        Ok(())
    }
}

impl NodeReport {
    #[must_use]
    pub fn new(node: u32, rotated: Rotated, shards: Vec<ShardReport>) -> NodeReport {
        NodeReport { node, rotated, shards, missing_shards: Vec::new(), is_stalled: false }
    }

    /// For the simulation: counts these shards as missing.
    #[doc(hidden)]
    pub fn leave_out(&mut self, shards: Vec<u32>) {
        self.missing_shards = shards;
    }

    fn is_timed(&self) -> bool {
        self.shards.iter().all(|shard| shard.is_timed)
    }
}

/// The archives that were open on the nodes.
fn anchors(reports: &[NodeReport]) -> Vec<Anchor> {
    let open = reports.iter().flat_map(|it| &it.shards).flat_map(|shard| &shard.archives);
    let mut ranges: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for archive in open {
        let range = ranges.entry(&archive.series).or_insert((u64::MAX, 0));
        *range = (range.0.min(archive.sequence), range.1.max(archive.sequence));
    }
    let anchor = |(series, (least, greatest)): (&str, (u64, u64))| {
        let open_on = |report: &NodeReport| {
            let open =
                |shard: &ShardReport| shard.archives.iter().find(|it| it.series == series).cloned();
            Some((report.node, report.shards.iter().map(open).collect::<Option<Vec<_>>>()?))
        };
        let open: Vec<_> = reports.iter().filter_map(open_on).collect();
        let instances =
            open.iter().filter_map(|(node, open)| Some((*node, open.first()?.instance)));
        let timed = open.iter().filter(|(_, open)| open.iter().all(|it| it.is_timed)).count();
        // A rotation may be under way. A node that is further behind has missed rotations, and its
        // open journal will end under a later number.
        let sequence = least.max(greatest.saturating_sub(1));
        let position = Position { series: series.to_owned(), sequence };
        let ids = open.iter().map(|(node, open)| {
            (*node, JournalsId::of(open.iter().map(|it| [it.instance, it.sequence])))
        });
        let others = open
            .iter()
            .filter_map(|(node, open)| other_instances(*node, open.iter().map(|it| it.instance)));
        Anchor {
            position,
            other_instances: others.collect(),
            instances: instances.collect(),
            open: ids.collect(),
            is_timed: 2 * timed > open.len(),
        }
    };
    ranges.into_iter().map(anchor).collect()
}

//! Decides from the injected faults whether a backup or a restore to a point in time may be refused.
//!
//! Invariant: nothing here reads an interval or a report of a node. A node is *impaired* in a period if it crashed, stopped,
//! joined or left, or if at a rotation it was paused, had a faulty disk, had just started or missed the request. A refusal
//! needs a wrong clock, or a write quorum of nodes that are impaired within two steps of the archive.

use std::collections::BTreeSet;

use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::model::{ClockState, Instant};
use annulus_engine::runtime::Runtime as _;
use annulus_node::metadata::namespaces::{Level, Mode, Namespace};

use super::SimCluster;
use crate::history::Mark;

/// The faults during one request to all nodes to begin a new journal.
pub(super) struct RotationFaults {
    began: Instant,
    ended: Instant,
    /// Whether it is a step of the archive, and not of a backup.
    is_archive: bool,
    members: BTreeSet<u32>,
    /// The members without any fault.
    healthy: BTreeSet<u32>,
    has_wrong_clock: bool,
    /// See [`SimCluster::write_quorum`].
    quorum: usize,
}

impl SimCluster {
    /// A lower bound of the nodes that acknowledge a write of any namespace, in any schema so far.
    pub(super) fn write_quorum(&self) -> usize {
        let members = self.member_numbers().len();
        let quorum = |namespace: &Namespace| {
            let replicas = usize::from(namespace.copies().n).min(members);
            match namespace.w {
                _ if self.centres > 1 => 1,
                Level::Count(count) if namespace.mode != Mode::Linearizable => {
                    replicas.min(count.into())
                }
                _ => replicas / 2 + 1,
            }
        };
        let schema = self.common.generations.borrow().newest().expect("the nodes began with one");
        let earlier = self.archive.rotations.last().map(|it| it.quorum);
        schema.iter().map(quorum).chain(earlier).min().unwrap_or(1)
    }

    /// Records a rotation that has just ended. The nodes in `reached` have received the request.
    pub(super) fn note_rotation(
        &mut self,
        began: Instant,
        is_archive: bool,
        reached: &BTreeSet<u32>,
    ) {
        let is_healthy = |number: &u32| {
            let node = &self.nodes[*number as usize];
            let clock = node.hosts[0].runtime.node_clock();
            let has_compared_clock =
                clock.is_none_or(|it| it.is_known() && it.state() != ClockState::Unknown);
            reached.contains(number) && node.wanted && !node.ailing && has_compared_clock
        };
        let members = BTreeSet::from_iter(self.member_numbers());
        let healthy = members.iter().copied().filter(is_healthy).collect();
        // Two readings of one clock then differ by more than the allowed offset.
        let has_wrong_clock =
            self.nodes.iter().any(|it| 2 * it.wall_offset.unsigned_abs() > CLOCK_OFFSET_MAX_US);
        let (ended, quorum) = (self.now(), self.write_quorum());
        let faults =
            RotationFaults { began, ended, is_archive, members, healthy, has_wrong_clock, quorum };
        self.archive.rotations.push(faults);
    }

    /// Whether a backup that began at this time may have failed. The nodes in `rebuilding` have lost a disk.
    pub(super) fn may_refuse_backup(
        &self,
        began: Instant,
        rebuilding: impl Iterator<Item = u32>,
    ) -> bool {
        let mut impaired = self.impaired(began, self.now());
        let is_any_absent = !impaired.is_empty();
        impaired.extend(rebuilding);
        is_any_absent && impaired.len() >= self.write_quorum()
    }

    /// Whether the archive may fail to lead from a backup, which was made during this period, to a later time.
    pub(super) fn may_have_gap(&self, (began, ended): (Instant, Instant), time: Instant) -> bool {
        let rotations = &self.archive.rotations;
        let steps = Vec::from_iter(rotations.iter().filter(|it| it.is_archive));
        let first = steps.iter().rposition(|it| it.ended <= began);
        let (Some(first), Some(last)) = (first, steps.iter().position(|it| it.began > time)) else {
            return true;
        };
        let has_gap = |index: usize| {
            let (from, until) = (steps[index], steps[(index + 2).min(last)]);
            self.impaired(from.began, until.ended).len() >= until.quorum
        };
        ended >= time || rotations.iter().any(|it| it.has_wrong_clock) || (first..last).any(has_gap)
    }

    fn impaired(&self, from: Instant, until: Instant) -> BTreeSet<u32> {
        let rotations =
            self.archive.rotations.iter().filter(|it| from <= it.began && it.ended <= until);
        let members = BTreeSet::from_iter(rotations.clone().flat_map(|it| &it.members).copied());
        let is_impaired = |node: &u32| rotations.clone().any(|it| !it.healthy.contains(node));
        let ended = self.history_log.marks().iter().filter_map(|mark| match *mark {
            Mark::Crashed { node, at }
            | Mark::Killed { node, at, .. }
            | Mark::Left { node, at } => (from.0..=until.0).contains(&at).then_some(node),
            _ => None,
        });
        members.into_iter().filter(is_impaired).chain(ended).collect()
    }
}

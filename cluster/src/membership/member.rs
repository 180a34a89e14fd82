//! State of one member, and how claims change it.
//!
//! Invariant: the greater incarnation wins whatever the claim is, and at equal ones suspicions
//! override "alive" and "down" overrides all: so nodes that receive the same claims, in any order and
//! any number of times, reach the same state (SWIM, Das, Gupta, Motivala, 2002, section 4.2).
//! Only the member itself raises its incarnation. The high half is the boot epoch of the node, the
//! low half counts the refutations since then, so a restart refutes everything before it.

use std::cmp::Ordering;

use annulus_engine::model::Instant;

use super::suspicion::Suspicion;
use crate::member::NodeId;
use crate::message::{NodeHealth, Report};

/// The first incarnation of a boot epoch.
pub(super) fn first_incarnation(boot_epoch: u64) -> u64 {
    // More than 2^32 starts would need a start a second for a century.
    (boot_epoch.min(u64::from(u32::MAX - 1)) << 32) | 1
}

/// State of a member according to gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Alive,
    Suspect(Suspicion),
    Down([NodeId; 2]),
}

/// Status of a member as seen by this node, for operators and for the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Status {
    /// Not suspected.
    #[default]
    Alive,
    /// Some member could not reach it, and it has not refuted that so far.
    Suspect,
    /// This node cannot reach it, and there are not two reporters.
    Unreachable,
    /// Two members could not reach it, and it did not refute that.
    Down,
}

impl Status {
    /// All, in the order of their numbers.
    pub const ALL: [Status; 4] =
        [Status::Alive, Status::Suspect, Status::Unreachable, Status::Down];

    /// Its name, for operators.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Status::Alive => "alive",
            Status::Suspect => "suspect",
            Status::Unreachable => "unreachable",
            Status::Down => "down",
        }
    }
}

/// Effect of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClaimEffect {
    Nothing,
    /// The member is alive, at a new incarnation.
    Returned,
    /// The member has become suspected.
    Suspected,
    /// One more reporter suspects it.
    Confirmed,
}

/// What this node knows of a member.
#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) node: NodeId,
    pub(super) state: State,
    /// This node's own probes do not reach it.
    pub(super) is_unreached: bool,
    /// The status that was reported last.
    pub(super) reported_status: Status,
    pub(super) incarnation: u64,
    /// Of its newest report; 0 if there is none.
    pub(super) heartbeat: u64,
    /// Boot epoch of that report.
    boot_epoch: u32,
    /// When it was received.
    pub(super) reported: Instant,
    pub(super) health: NodeHealth,
}

impl Row {
    pub(super) fn new(node: NodeId, now: Instant) -> Row {
        Row {
            node,
            state: State::Alive,
            is_unreached: false,
            reported_status: Status::Alive,
            incarnation: 0,
            heartbeat: 0,
            boot_epoch: 0,
            reported: now,
            health: NodeHealth::default(),
        }
    }

    pub(super) fn is_alive(&self) -> bool {
        matches!(self.state, State::Alive)
    }

    pub(super) fn is_down(&self) -> bool {
        matches!(self.state, State::Down(_))
    }

    pub(super) fn status(&self) -> Status {
        match &self.state {
            State::Down(_) => Status::Down,
            State::Suspect(suspicion) if !(suspicion.is_over && self.is_unreached) => {
                Status::Suspect
            }
            State::Suspect(_) => Status::Unreachable,
            State::Alive if self.is_unreached => Status::Unreachable,
            State::Alive => Status::Alive,
        }
    }

    /// Applies a claim that it was alive at this incarnation.
    pub(super) fn apply_alive(&mut self, incarnation: u64) -> ClaimEffect {
        if incarnation <= self.incarnation {
            return ClaimEffect::Nothing;
        }
        self.incarnation = incarnation;
        self.state = State::Alive;
        self.is_unreached = false;
        ClaimEffect::Returned
    }

    /// Applies a claim that `reporter` suspects it.
    pub(super) fn apply_suspect(
        &mut self,
        now: Instant,
        incarnation: u64,
        reporter: NodeId,
        rack_of: impl Fn(NodeId) -> u16,
    ) -> ClaimEffect {
        match (incarnation.cmp(&self.incarnation), &mut self.state) {
            (Ordering::Less, _) | (Ordering::Equal, State::Down(_)) => ClaimEffect::Nothing,
            (Ordering::Equal, State::Suspect(suspicion)) => {
                if suspicion.add(reporter, rack_of) {
                    ClaimEffect::Confirmed
                } else {
                    ClaimEffect::Nothing
                }
            }
            (Ordering::Equal, State::Alive) | (Ordering::Greater, _) => {
                self.incarnation = incarnation;
                self.state = State::Suspect(Suspicion::new(now, reporter));
                ClaimEffect::Suspected
            }
        }
    }

    /// Stores a report if it is newer than the last. Returns whether it [`is_urgent`].
    pub(super) fn take_report(&mut self, now: Instant, report: &Report) -> bool {
        let boot_epoch = u32::try_from(report.incarnation >> 32).expect("half of 64 bits");
        if (boot_epoch, report.heartbeat) <= (self.boot_epoch, self.heartbeat) {
            return false;
        }
        (self.boot_epoch, self.heartbeat, self.reported) = (boot_epoch, report.heartbeat, now);
        let before = std::mem::replace(&mut self.health, report.health);
        is_urgent(&before, &self.health)
    }

    /// Its newest report, if there is one.
    pub(super) fn report(&self) -> Option<Report> {
        // A report from before a restart is outdated.
        let is_current = self.heartbeat > 0 && u64::from(self.boot_epoch) == self.incarnation >> 32;
        is_current.then_some(Report {
            node: self.node,
            incarnation: self.incarnation,
            heartbeat: self.heartbeat,
            health: self.health,
        })
    }
}

/// Whether a report is broadcast at once instead of waiting for its turn: requests are routed by what has changed.
pub(super) fn is_urgent(before: &NodeHealth, now: &NodeHealth) -> bool {
    now.settings_epoch > before.settings_epoch
        || now.members_epoch > before.members_epoch
        || now.disk_level != before.disk_level
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant(5);

    fn row() -> Row {
        let mut row = Row::new(NodeId(1), NOW);
        row.apply_alive(7);
        row
    }

    fn suspect(row: &mut Row, incarnation: u64, reporter: u32) -> ClaimEffect {
        row.apply_suspect(NOW, incarnation, NodeId(reporter), |_| 0)
    }

    #[test]
    fn suspicion_holds_until_a_greater_incarnation() {
        let mut row = row();
        assert_eq!(suspect(&mut row, 6, 2), ClaimEffect::Nothing, "history");
        assert_eq!(suspect(&mut row, 7, 2), ClaimEffect::Suspected);
        assert_eq!(suspect(&mut row, 7, 2), ClaimEffect::Nothing, "said before");
        assert_eq!(suspect(&mut row, 7, 3), ClaimEffect::Confirmed);
        assert_eq!(row.apply_alive(7), ClaimEffect::Nothing, "not a contradiction");
        assert_eq!(row.apply_alive(8), ClaimEffect::Returned);
        assert_eq!(row.status(), Status::Alive);
    }

    #[test]
    fn down_node_returns_only_with_a_greater_incarnation() {
        let mut row = row();
        row.state = State::Down([NodeId(2), NodeId(3)]);
        assert_eq!(suspect(&mut row, 7, 4), ClaimEffect::Nothing);
        assert_eq!(row.apply_alive(7), ClaimEffect::Nothing);
        assert!(row.is_down());
        assert_eq!(suspect(&mut row, 9, 4), ClaimEffect::Suspected, "it was back at 9");
        assert_eq!(row.apply_alive(first_incarnation(1)), ClaimEffect::Returned);
    }

    #[test]
    fn new_boot_epoch_overrides_earlier_incarnations() {
        assert!(first_incarnation(3) > first_incarnation(2) + u64::from(u32::MAX >> 1));
        assert!(first_incarnation(u64::MAX) < u64::MAX);
    }

    #[test]
    fn newest_report_wins_and_new_boot_epoch_resets_it() {
        let mut row = row();
        let report = |boot_epoch, heartbeat, epoch| Report {
            node: NodeId(1),
            incarnation: first_incarnation(boot_epoch),
            heartbeat,
            health: NodeHealth { settings_epoch: epoch, ..NodeHealth::default() },
        };
        assert!(row.take_report(NOW, &report(1, 100, 4)));
        assert!(!row.take_report(NOW, &report(1, 99, 9)), "older");
        assert!(!row.take_report(NOW, &report(1, 101, 4)), "the same epoch");
        assert_eq!(row.report(), None, "its incarnation is not known yet");
        assert!(!row.take_report(NOW, &report(2, 1, 4)));
        row.apply_alive(first_incarnation(2));
        assert_eq!(row.report().map(|report| report.heartbeat), Some(1));
    }
}

//! Checks the host's wall clock against the clocks of the other nodes.
//!
//! ```text
//! the wall clock agrees with a majority of the nodes       ->  it is right; the node follows it
//! a majority agrees on another time                        ->  it is wrong; the node follows the majority
//! neither: the wall clock has stepped since it was right   ->  it is wrong, and the time runs on steadily
//!          it has not                                      ->  it is right
//! there are no other nodes, or none replies since a start  ->  a step is followed once it has lasted
//! it was trusted alone, and the first reply disagrees      ->  it is wrong
//! ```
//!
//! Invariant: an unchecked reading of the wall clock never becomes the node's time. So a step of any size
//! and duration affects no timestamp, expiry or clock ceiling. Nodes exchange their clocks with each probe;
//! a reading stays valid for a while, because steady clocks drift by milliseconds in a minute. But only
//! readings from after a step confirm it: the other clock may have been wrong for a moment too. A start
//! counts as a step: the clock is unknown until other nodes have replied, or none does. Compare
//! Marzullo's agreement of intervals (RFC 5905, 11.2.1). Pure.
//!
//! The steady clock can be wrong too: it stands still while a virtual machine is paused, and the earlier readings then
//! still seem to agree. Another node's clock that begins to disagree is therefore a *dissent*, until a later reading of
//! any node confirms this node's time.

use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::model::{ClockState, HostClocks, Instant, WallMicros};

use crate::member::NodeId;

/// Both clocks at the time of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// For deadlines and latencies.
    pub now: Instant,
    /// For the age of writes.
    pub wall: WallMicros,
}

/// Clocks within half of the allowed offset from the majority differ by at most the allowed offset.
const LEAD_US_MAX: u64 = CLOCK_OFFSET_MAX_US / 2;
/// How long a clock that was right may differ from all others before it is reported as wrong: the others
/// may have stepped too, as at a leap second, and are read again within this time.
const DISAGREEMENT_GRACE_US: u64 = 2_000_000;
/// A node that has received no clock for this long since its start trusts its own.
const ALONE_US: u64 = 5_000_000;
/// On a node that has no other clock to compare with, a step that has lasted this long is taken for a correction.
const CORRECTED_US: u64 = 60_000_000;
/// How long the clock reading of another node is valid.
const READING_VALID_US: u64 = 60_000_000;
/// Most nodes whose clocks are kept, the latest ones: in a large cluster they are a sample of all.
const WORDS_MAX: usize = 8;
/// Probes in flight that are remembered.
const PROBES_MAX: usize = 32;

/// The clock reading of another node.
#[derive(Clone, Copy, Debug)]
struct PeerReading {
    node: NodeId,
    /// Its wall time less this node's steady time, in microseconds, and the error bound.
    offset: i64,
    error: u64,
    at: u64,
}

impl PeerReading {
    fn is_near(&self, offset: i64) -> bool {
        self.offset.abs_diff(offset) <= CLOCK_OFFSET_MAX_US + self.error
    }
}

/// The time that the node has to use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockAssessment {
    /// Wall time less steady time, in microseconds.
    pub offset_us: i64,
    /// Whether the host's wall clock is right.
    pub state: ClockState,
    /// Whether that is the time as far as it can be checked, so that timestamps may follow it.
    pub is_known: bool,
}

#[doc(hidden)]
pub use self::ClockAssessment as Judgement;

/// Compares the host's wall clock with recent readings of other nodes' clocks. One for each node.
#[derive(Clone, Debug)]
pub struct ClockMonitor {
    held: i64,
    begun: u64,
    /// Since when the wall clock differs from `held`.
    stepped: Option<u64>,
    is_known: bool,
    /// `held` is the time of the other nodes, and the wall clock has not agreed with it since.
    is_outvoted: bool,
    /// Another node's clock has agreed with `held` since the start, or there was no other node.
    is_confirmed: bool,
    readings: Vec<PeerReading>,
    /// For each node whose clock disagrees with `held`, the first reading that did.
    dissents: Vec<PeerReading>,
    /// Wall and steady time of the last probes.
    probes: [(u64, u64); PROBES_MAX],
    questions: usize,
}

#[doc(hidden)]
pub use self::ClockMonitor as ClockJudge;

impl ClockMonitor {
    /// For a node that starts.
    #[must_use]
    pub fn new(host: HostClocks) -> ClockMonitor {
        ClockMonitor {
            held: host.offset_us(),
            begun: host.steady_us,
            stepped: None,
            is_known: false,
            is_outvoted: false,
            is_confirmed: false,
            readings: Vec::new(),
            dissents: Vec::new(),
            probes: [(0, 0); PROBES_MAX],
            questions: 0,
        }
    }

    /// Records a probe that is sent with this wall time.
    pub fn probe_sent(&mut self, sent_wall_us: u64, host: HostClocks) {
        self.probes[self.questions % PROBES_MAX] = (sent_wall_us, host.steady_us);
        self.questions += 1;
    }

    /// Records its reply: the other clock showed `wall_us` at some moment since.
    pub fn answered(&mut self, node: NodeId, sent_wall_us: u64, wall_us: u64, host: HostClocks) {
        let probes = self.probes.iter().filter(|(wall, _)| *wall == sent_wall_us);
        let Some(sent) = probes.map(|(_, steady)| *steady).max() else { return };
        let taken = host.steady_us.saturating_sub(sent);
        if taken > CLOCK_OFFSET_MAX_US {
            // The error bound is too large.
            return;
        }
        let middle = sent + taken / 2;
        let offset = wall_us.cast_signed().wrapping_sub(middle.cast_signed());
        self.readings.retain(|word| word.node != node);
        if self.readings.len() >= WORDS_MAX {
            self.readings.remove(0);
        }
        let reading = PeerReading { node, offset, error: taken / 2, at: host.steady_us };
        self.readings.push(reading);
        match reading.is_near(self.held) {
            true => self.dissents.retain(|it| it.node != node),
            false => self.note_dissent(reading),
        }
    }

    /// Records a probe that another node has sent at this wall time. After a pause, these arrive before any reply.
    #[doc(hidden)]
    pub fn probed(&mut self, node: NodeId, sent_wall_us: u64, host: HostClocks) {
        let offset = sent_wall_us.cast_signed().wrapping_sub(host.steady_us.cast_signed());
        let reading = PeerReading { node, offset, error: 0, at: host.steady_us };
        // The probe may have been delayed, so it shows only a clock that is ahead.
        if offset > self.held && !reading.is_near(self.held) {
            self.note_dissent(reading);
        }
    }

    fn note_dissent(&mut self, reading: PeerReading) {
        if self.dissents.iter().any(|it| it.node == reading.node && it.is_near(reading.offset)) {
            return;
        }
        self.dissents.retain(|it| it.node != reading.node);
        if self.dissents.len() >= WORDS_MAX {
            self.dissents.remove(0);
        }
        self.dissents.push(reading);
    }

    /// How far the clock of a credible node is ahead of this node's time, in microseconds, if it disagrees and no later
    /// reading agrees.
    #[doc(hidden)]
    #[must_use]
    pub fn dissent_us(&self, is_credible: impl Fn(NodeId) -> bool) -> Option<i64> {
        let agreeing = self.readings.iter().filter(|it| it.is_near(self.held));
        let confirmed_at = agreeing.map(|it| it.at.saturating_sub(2 * it.error)).max();
        let is_open = |it: &&PeerReading| confirmed_at.is_none_or(|at| at < it.at);
        let dissent = self.dissents.iter().filter(is_open).find(|it| is_credible(it.node))?;
        Some(dissent.offset.saturating_sub(self.held))
    }

    /// The latest time that another node's clock has shown while it agreed with this node's time.
    #[doc(hidden)]
    #[must_use]
    pub fn agreed_time(&self) -> Option<WallMicros> {
        let agreeing = self.readings.iter().filter(|it| it.is_near(self.held));
        let shown =
            |it: &PeerReading| it.at.saturating_sub(it.error).saturating_add_signed(it.offset);
        agreeing.map(shown).max().map(WallMicros)
    }

    /// Whether another node's clock has agreed with this node's time since the start, or there was no other node.
    #[doc(hidden)]
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// How far the clock of a node is ahead of this node's time, in microseconds, if known.
    #[must_use]
    pub fn ahead_us(&self, node: NodeId) -> Option<i64> {
        let word = self.readings.iter().find(|word| word.node == node)?;
        Some(word.offset.saturating_sub(self.held))
    }

    /// How far the host's wall clock has stepped from this node's time, in microseconds; 0 if it has not.
    #[must_use]
    pub fn step_us(&self, host: HostClocks) -> i64 {
        self.stepped.map_or(0, |_| host.offset_us().saturating_sub(self.held))
    }

    /// The time to use, given the number of other nodes; `is_member` excludes removed ones.
    pub fn assess(
        &mut self,
        host: HostClocks,
        others: usize,
        is_member: impl Fn(NodeId) -> bool,
    ) -> ClockAssessment {
        let (now, own) = (host.steady_us, host.offset_us());
        self.readings
            .retain(|word| now.saturating_sub(word.at) <= READING_VALID_US && is_member(word.node));
        let has_stepped = own.abs_diff(self.held) > CLOCK_OFFSET_MAX_US;
        self.stepped = has_stepped.then(|| self.stepped.unwrap_or(now));
        let stepped_for = self.stepped.map(|since| now.saturating_sub(since));
        if !self.is_confirmed && self.readings.iter().all(|it| !it.is_near(self.held)) {
            self.is_known &= self.readings.is_empty();
        }
        let state = match others {
            0 => self.assess_alone(own, stepped_for),
            _ => self.assess_with_peers(now, own, others, stepped_for),
        };
        let held = self.held;
        self.is_confirmed |=
            self.is_known && (others == 0 || self.readings.iter().any(|it| it.is_near(held)));
        self.dissents.retain(|it| is_member(it.node) && !it.is_near(held));
        ClockAssessment { offset_us: self.held, state, is_known: self.is_known }
    }

    fn assess_alone(&mut self, own: i64, stepped_for: Option<u64>) -> ClockState {
        if stepped_for.is_none_or(|time| time >= CORRECTED_US) {
            (self.held, self.stepped) = (own, None);
        }
        self.is_known = true;
        ClockState::Right
    }

    fn assess_with_peers(
        &mut self,
        now: u64,
        own: i64,
        others: usize,
        stepped_for: Option<u64>,
    ) -> ClockState {
        let majority = others.min(WORDS_MAX).div_ceil(2) + 1;
        self.is_outvoted &= stepped_for.is_some();
        let is_patient =
            !self.is_outvoted && stepped_for.is_some_and(|time| time < DISAGREEMENT_GRACE_US);
        if let Some(middle) = self.agreed(own, Some(own), self.stepped, majority) {
            (self.held, self.stepped) = (close_to(own, middle), None);
            self.is_known = true;
            return ClockState::Right;
        }
        let others_agree =
            self.readings.iter().find_map(|word| self.agreed(word.offset, None, None, majority));
        if let Some(time) = others_agree {
            let was_right = self.is_known && self.held.abs_diff(time) <= CLOCK_OFFSET_MAX_US;
            self.is_outvoted |= !was_right;
            self.held = if was_right { close_to(self.held, time) } else { time };
            self.is_known = true;
            return match was_right && is_patient {
                true => ClockState::Right,
                false => ClockState::Off(own.saturating_sub(time)),
            };
        }
        if self.is_known {
            if stepped_for.is_none() {
                self.held = own;
            }
            return match stepped_for.is_none() || is_patient {
                true => ClockState::Right,
                false => ClockState::Off(own.saturating_sub(self.held)),
            };
        }
        let is_steady = stepped_for.is_none_or(|time| time >= CORRECTED_US);
        if now.saturating_sub(self.begun) < ALONE_US || !is_steady {
            return ClockState::Unknown;
        }
        match self.readings.iter().find(|word| !word.is_near(own)) {
            Some(word) => ClockState::Off(own.saturating_sub(word.offset)),
            None => {
                (self.held, self.is_known) = (own, true);
                ClockState::Right
            }
        }
    }

    /// The median of the clocks near this one, if they are a majority; this node's own may count, and of the others
    /// what they said since a moment.
    fn agreed(
        &self,
        offset: i64,
        own: Option<i64>,
        since: Option<u64>,
        majority: usize,
    ) -> Option<i64> {
        let near = self
            .readings
            .iter()
            .filter(|word| since.is_none_or(|since| word.at > since) && word.is_near(offset));
        let near = near.map(|word| word.offset);
        let mut near: Vec<i64> = near.chain(own).collect();
        near.sort_unstable();
        (near.len() >= majority).then(|| near[near.len() / 2])
    }
}

/// The offset, limited so that all nodes accept timestamps made with it.
fn close_to(offset: i64, middle: i64) -> i64 {
    let lead = LEAD_US_MAX.cast_signed();
    offset.clamp(middle.saturating_sub(lead), middle.saturating_add(lead))
}

#[cfg(test)]
mod tests;

//! Decides from the answers of the other members whether an opened data directory may take part in its cluster.
//!
//! Invariant: a roll call ends after a bounded number of rounds, and a node is never refused because others run on
//! copies.

use annulus_cluster::NodeId;

/// Pause between two rounds, in milliseconds.
pub const ROUND_PAUSE_MS: u32 = 250;
/// Most rounds while another process of the node seems to run, or other nodes run on copies. The connections of a
/// dead host time out within 5 s.
const ROUNDS_MAX: u32 = 32;
/// Another process has sent something since this one began to ask, if its silence is shorter than that by
/// this margin, in milliseconds; earlier messages may still have been under way.
const MARGIN_MS: u32 = 300;

/// What a member answers about this node, from the least to the most serious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Answer {
    /// No answer in time.
    Silent,
    /// It knows of no reason against this node.
    Fine,
    /// The member's own directory is a copy, as far as this node knows.
    Outdated,
    /// It is connected with another process of this node, which was silent for this many milliseconds.
    Running(u32),
    /// It remembers a later state of this node.
    Copy,
    /// It has removed this node from the cluster.
    Removed,
}

/// The result of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The node may take part.
    Admitted,
    /// Ask again after [`ROUND_PAUSE_MS`].
    Undecided,
    /// The node was removed.
    Removed,
    /// This member has seen a later state of the directory.
    Copy(NodeId),
    /// Another process of the node is connected to this member.
    Running(NodeId),
}

/// The rounds of one start.
#[derive(Debug, Default)]
pub struct RollCall {
    round: u32,
    /// Rounds in which another process of the node was active.
    active_rounds: u32,
}

impl RollCall {
    /// Evaluates the answers of the next round.
    pub fn evaluate(&mut self, answers: &[(NodeId, Answer)]) -> Verdict {
        assert!(self.round < ROUNDS_MAX, "the last round has a result");
        let elapsed_ms = self.round * ROUND_PAUSE_MS;
        self.round += 1;
        let is_last = self.round == ROUNDS_MAX;
        let is_active = |answer: Answer| matches!(answer, Answer::Running(silent_ms) if silent_ms.saturating_add(MARGIN_MS) < elapsed_ms);
        self.active_rounds += u32::from(answers.iter().any(|(_, answer)| is_active(*answer)));
        match answers.iter().max_by_key(|(_, answer)| *answer) {
            Some((_, Answer::Removed)) => Verdict::Removed,
            Some((by, Answer::Copy)) => Verdict::Copy(*by),
            Some((by, Answer::Running(_))) if self.active_rounds >= 2 || is_last => {
                Verdict::Running(*by)
            }
            // A node on a copy stops when it next dials this node, within 2 s. Until then it may serve old data.
            Some((_, Answer::Running(_) | Answer::Outdated)) if !is_last => Verdict::Undecided,
            _ => Verdict::Admitted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict and its round, if node 2 gives these answers and node 3 has no objection.
    fn outcome(answer: impl Fn(u32) -> Answer) -> (Verdict, u32) {
        let mut roll_call = RollCall::default();
        let evaluate = |round| {
            (roll_call.evaluate(&[(NodeId(2), answer(round)), (NodeId(3), Answer::Fine)]), round)
        };
        (0..=ROUNDS_MAX).map(evaluate).find(|(verdict, _)| *verdict != Verdict::Undecided).unwrap()
    }

    #[test]
    fn roll_call_refuses_a_second_process_but_outlasts_a_dead_one() {
        assert_eq!(outcome(|_| Answer::Running(0)), (Verdict::Running(NodeId(2)), 3));
        let dead = |round| match round {
            0..20 => Answer::Running(round * ROUND_PAUSE_MS),
            _ => Answer::Fine,
        };
        assert_eq!(outcome(dead), (Verdict::Admitted, 20));
        let paused = |round| Answer::Running(round * ROUND_PAUSE_MS);
        assert_eq!(outcome(paused), (Verdict::Running(NodeId(2)), ROUNDS_MAX - 1));
    }

    #[test]
    fn roll_call_admits_a_node_although_another_runs_on_a_copy() {
        assert_eq!(outcome(|_| Answer::Outdated), (Verdict::Admitted, ROUNDS_MAX - 1));
    }
}

//! Counts the results that passed without being proved correct.
//!
//! Invariant: a sweep of seeds in which such results are common fails, because it would prove little.

use std::collections::BTreeSet;
use std::fmt;
use std::iter::Sum;

use super::register::{self, Verdict};
use crate::history::{Answer, History, Mark, Mode};

/// How many of some results passed unproved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// The results that passed unproved.
    pub unproved: u64,
    /// All results.
    pub total: u64,
}

impl Share {
    pub(crate) fn count(&mut self, is_unproved: bool) {
        *self = self.plus(Share { unproved: is_unproved.into(), total: 1 });
    }

    fn plus(self, other: Share) -> Share {
        Share { unproved: self.unproved + other.unproved, total: self.total + other.total }
    }
}

/// The unproved results of one or more runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tally {
    /// Reads whose result only a lost disk, or a crash with `periodic` durability, explains.
    pub excused_reads: Share,
    /// Reads whose result only damage explains, alone or together with such a loss.
    pub reads_excused_by_damage: Share,
    /// Linearizable keys for which the search ended without a verdict.
    pub undecided_keys: Share,
    /// Reads that failed after all faults had ended, and succeeded when they were repeated.
    pub repeated_reads: Share,
    /// Mirrors of change feeds that could not be compared with the replicas.
    pub unaudited_mirrors: Share,
    /// Changes of the schema that an undetected copy has reverted.
    pub reverted_schemas: Share,
}

impl Tally {
    /// Counts the results of a history without violations.
    #[must_use]
    pub fn of(history: &History) -> Tally {
        let mut tally = Tally::default();
        let wrong_reads = |history: Option<History>| -> BTreeSet<_> {
            history.iter().flat_map(super::check).filter_map(|it| it.event).collect()
        };
        let by_damage = wrong_reads(without_damage(history));
        let by_losses = &wrong_reads(without_losses(history)) - &by_damage;
        let total = history.readings().count() as u64;
        tally.excused_reads = Share { unproved: by_losses.len() as u64, total };
        if !history.damage.is_empty() {
            tally.reads_excused_by_damage = Share { unproved: by_damage.len() as u64, total };
        }
        if history.rules.mode == Mode::Register {
            for key in history.events.iter().map(|event| event.key).collect::<BTreeSet<_>>() {
                let verdict = register::check_key(history, key, register::STEPS_MAX);
                tally.undecided_keys.count(verdict == Verdict::Unknown);
            }
        }
        tally
    }

    /// The names of the kinds of unproved results that are too common.
    #[must_use]
    pub fn too_common(&self) -> Vec<&'static str> {
        let common = self.rows().into_iter().filter(|(_, share, per_mille, allowance)| {
            share.unproved > share.total * per_mille / 1000 + allowance
        });
        common.map(|(name, ..)| name).collect()
    }

    /// Each kind with its limit per thousand results, and an allowance for one unlucky run.
    fn rows(&self) -> [(&'static str, Share, u64, u64); 6] {
        [
            ("reads excused by a loss", self.excused_reads, 20, 200),
            ("reads excused by damage", self.reads_excused_by_damage, 20, 400),
            ("linearizable keys undecided", self.undecided_keys, 1, 0),
            ("final reads repeated", self.repeated_reads, 10, 60),
            ("mirrors not audited", self.unaudited_mirrors, 50, 8),
            ("schemas reverted by a copy", self.reverted_schemas, 2, 8),
        ]
    }
}

impl Sum for Tally {
    fn sum<I: Iterator<Item = Tally>>(tallies: I) -> Tally {
        tallies.fold(Tally::default(), |sum, it| Tally {
            excused_reads: sum.excused_reads.plus(it.excused_reads),
            reads_excused_by_damage: sum.reads_excused_by_damage.plus(it.reads_excused_by_damage),
            undecided_keys: sum.undecided_keys.plus(it.undecided_keys),
            repeated_reads: sum.repeated_reads.plus(it.repeated_reads),
            unaudited_mirrors: sum.unaudited_mirrors.plus(it.unaudited_mirrors),
            reverted_schemas: sum.reverted_schemas.plus(it.reverted_schemas),
        })
    }
}

/// One line for each kind that has results.
impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rows = self.rows().into_iter().filter(|(_, share, ..)| share.total > 0);
        rows.try_for_each(|(name, it, ..)| writeln!(f, "{} of {} {name}", it.unproved, it.total))
    }
}

/// The same history, as if no file had been damaged; `None` if none was.
fn without_damage(history: &History) -> Option<History> {
    let mut history = Some(history).filter(|it| !it.damage.is_empty())?.clone();
    history.marks.retain(|mark| !matches!(mark, Mark::Damaged { .. }));
    Some(history)
}

/// The same history, as if no other fault could have lost a write; `None` if none could.
fn without_losses(history: &History) -> Option<History> {
    let is_loss =
        |mark: &Mark| mark.disks_gone().is_some() || matches!(mark, Mark::RolledBack { .. });
    if history.rules.window_nanos == 0 && !history.marks.iter().any(is_loss) {
        return None;
    }
    let mut history = history.clone();
    history.marks.retain(|mark| !is_loss(mark));
    history.rules.window_nanos = 0;
    for event in &mut history.events {
        if let Answer::Written(receipt) = &mut event.answer {
            receipt.durable = receipt.acks;
        }
    }
    Some(history)
}

#[cfg(test)]
mod tests {
    use super::super::toy::{Bug, generate};
    use super::*;

    #[test]
    fn sweep_fails_if_losses_excuse_many_reads() {
        let sweep = |bug| {
            let run = |seed| {
                let mut history = generate(seed, Mode::Lww, bug);
                history.marks.splice(0..0, (0..3).map(|node| Mark::GivenUp { node, at: 0 }));
                Tally::of(&history)
            };
            (0..100).map(run).sum::<Tally>().too_common()
        };
        assert!(sweep(None).is_empty());
        assert_eq!(sweep(Some(Bug::DropHints)), ["reads excused by a loss"]);
    }
}

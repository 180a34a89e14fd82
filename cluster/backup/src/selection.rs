//! Decides which records of a backup and its archive make up the state at a point in time, or why
//! that state cannot be restored.
//!
//! Each shard contributes the records that it made visible up to that time by its own clock. A
//! write that was acknowledged earlier is therefore among the records of every node that
//! acknowledged it, and a write that began later is among none. Timestamps of records play no part.
//!
//! Invariant: pure. A selection exists only if, in every interval, the nodes that are present have
//! each write that was acknowledged at its namespace's consistency level.

use std::collections::BTreeSet;

use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;

use super::coverage::MissingShards;
use super::history::{StoredNamespace, namespaces_at};
use super::interval::{Gap, Interval, Times};

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Point {
    /// As of the backup itself.
    Backup,
    /// At this time, in microseconds since 2024.
    Time(u64),
    /// At the end of the given intervals.
    Latest,
}

/// Why a point cannot be restored from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// The backup was made after that time, or too close to it.
    BackupIsLater,
    /// The archive does not reach that time.
    ArchiveEnds,
    /// The cluster's clock stepped, or its nodes disagreed, around that time.
    ClockInDoubt,
    /// Acknowledged writes may be missing in this interval: an index into the later ones.
    Gap(usize, Gap),
}

/// The records to restore: all of the backup, and those of the later intervals that
/// [`Selection::includes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection<'a> {
    /// The namespaces that existed at the point.
    pub namespaces: Vec<StoredNamespace>,
    base: &'a Interval,
    /// The later intervals that are needed.
    pub later: &'a [Interval],
    /// How many of them ended before the point.
    whole: usize,
    time_us: u64,
}

/// Selects the state at a point. `later` are consecutive intervals of an archive, from the one in
/// which the backup `base` ended. Call [`Selection::check`] before the selection is used.
///
/// # Errors
/// The point cannot be located in the intervals.
pub fn select<'a>(
    base: &'a Interval,
    later: &'a [Interval],
    point: Point,
) -> Result<Selection<'a>, Refusal> {
    let (later, whole, time_us) = match point {
        Point::Backup => (&later[..0], 0, u64::MAX),
        Point::Latest => (later, later.len(), u64::MAX),
        Point::Time(time_us) => {
            let (later, whole) = locate(base, later, time_us)?;
            (later, whole, time_us)
        }
    };
    let times = (0..later.len()).map(|index| if index < whole { u64::MAX } else { time_us });
    let histories = later.iter().zip(times).map(|(it, time_us)| (&it.history, time_us));
    let histories = [(&base.history, u64::MAX)].into_iter().chain(histories);
    let states = histories.filter_map(|(history, time_us)| namespaces_at(history, time_us));
    let newest = states.max_by_key(|(generation, _)| *generation).unwrap_or_default();
    Ok(Selection { namespaces: newest.1.into_values().collect(), base, later, whole, time_us })
}

/// The number of intervals before the first gap, and why no more can be used. `refusal_of` checks the first intervals.
pub(crate) fn first_gap(
    later: &[Interval],
    refusal_of: impl Fn(&[Interval]) -> Option<Refusal>,
) -> (usize, Refusal) {
    let (mut count, mut refusal) = (later.len(), Refusal::ArchiveEnds);
    while let Some(gap @ Refusal::Gap(index, _)) = refusal_of(&later[..count]) {
        (count, refusal) = (index, gap);
    }
    (count, refusal)
}

/// Whether the journals are complete up to that time at the end of this interval.
#[must_use]
pub fn reaches(interval: &Interval, time_us: u64) -> bool {
    interval.times.is_some_and(|times| times.complete_us >= time_us)
}

/// Whether the archive, up to its interval `last`, has passed this time more than once.
#[must_use]
pub fn is_ambiguous(last: &Interval, time_us: u64) -> bool {
    let contains = |(began_us, ended_us): &&(u64, u64)| {
        (began_us + CLOCK_OFFSET_MAX_US..ended_us.saturating_sub(CLOCK_OFFSET_MAX_US))
            .contains(&time_us)
    };
    last.periods.iter().filter(contains).count() > 1
}

/// The intervals up to the time, and how many of them ended before it.
fn locate<'a>(
    base: &Interval,
    later: &'a [Interval],
    time_us: u64,
) -> Result<(&'a [Interval], usize), Refusal> {
    let anchor = later.first().and_then(|first| base.anchor(&first.position.series));
    let base_times = base.times.filter(|_| anchor.is_none_or(|anchor| anchor.is_timed));
    if base_times.is_some_and(|times| times.ended_us > time_us) {
        return Err(Refusal::BackupIsLater);
    }
    let Some(last) = later.iter().position(|it| reaches(it, time_us)) else {
        let ends_in_doubt =
            later.last().is_some_and(|it| it.times.is_none() && !it.nodes.is_empty());
        return Err(if ends_in_doubt { Refusal::ClockInDoubt } else { Refusal::ArchiveEnds });
    };
    let later = &later[..=last];
    let has_ended = |index: usize| match (later[index].times, later[index + 1].times) {
        (Some(Times { ended_us, .. }), _) => ended_us <= time_us,
        (None, Some(next)) => next.began_us + later[index].round_us <= time_us,
        (None, None) => false,
    };
    let whole = (0..last).rfind(|index| has_ended(*index)).map_or(0, |index| index + 1);
    if let Some(index) = (whole..last).find(|index| later[*index].times.is_none()) {
        let gap = later[index].check(&base.namespaces()).err();
        return Err(gap.map_or(Refusal::ClockInDoubt, |gap| Refusal::Gap(index, gap)));
    }
    // A backup ends during the first two intervals.
    if base_times.is_none() && whole < 2 {
        return Err(Refusal::BackupIsLater);
    }
    Ok((later, whole))
}

impl Selection<'_> {
    /// Whether a record of a node's journal in interval `index` belongs to the state. `time_us` is
    /// when the record became visible.
    #[must_use]
    pub fn includes(&self, index: usize, node: u32, time_us: u64) -> bool {
        index < self.whole
            || (time_us <= self.time_us && !self.later[index].untimed.contains(&node))
    }

    /// The nodes whose records of a later interval can be used.
    fn present(&self, index: usize) -> BTreeSet<u32> {
        let interval = &self.later[index];
        if index < self.whole {
            interval.nodes.clone()
        } else {
            &interval.nodes - &interval.untimed
        }
    }

    /// Checks that no acknowledged write of these namespaces is missing.
    ///
    /// # Errors
    /// [`Refusal::Gap`].
    pub fn check(&self, namespaces: &[StoredNamespace]) -> Result<(), Refusal> {
        match self.check_from(0, namespaces) {
            // A single node that was behind makes the backup begin in an interval that the others had already ended.
            Err(first @ Refusal::Gap(0 | 1, _)) if self.later.len() > 1 => {
                match self.check_from(1, namespaces) {
                    Err(Refusal::Gap(1, _)) => Err(first),
                    checked => checked,
                }
            }
            checked => checked,
        }
    }

    /// The same if the interval `start` directly continues the backup.
    fn check_from(&self, start: usize, namespaces: &[StoredNamespace]) -> Result<(), Refusal> {
        let Some(first) = self.later.get(start) else { return Ok(()) };
        let (mut base, mut anchored) = (self.base.clone(), BTreeSet::new());
        if let Some(anchor) = self.base.anchor(&first.position.series) {
            // A node or shard that has lost its series since the backup lacks writes, whatever the numbers say.
            anchored.extend(anchor.instances.keys().filter(|node| {
                first.instances.get(node) == anchor.instances.get(node)
                    && (start == 0 || first.was_open_at(anchor, **node))
            }));
            let reopened = first.reopened_shards(anchor);
            base.missing_shards = MissingShards::union([&base.missing_shards, &reopened]);
        }
        let mut previous = (&base, anchored);
        for (index, interval) in self.later.iter().enumerate().skip(start) {
            // See `Interval::check_until`.
            let present = self.present(index);
            let in_both = &previous.1 & &present;
            let checked = interval.check_both(previous.0, &in_both, namespaces);
            checked.map_err(|gap| Refusal::Gap(index, gap))?;
            previous = (interval, present);
        }
        Ok(())
    }

    /// The nodes that are missing at the point. Writes that were acknowledged at a lower
    /// consistency level than their namespace's may have been on these nodes only.
    #[must_use]
    pub fn missing_nodes(&self) -> Vec<u32> {
        match self.later.len().checked_sub(1) {
            Some(last) => self.later[last].absent_from(&self.present(last)),
            None => self.base.missing_nodes(),
        }
    }
}

#[cfg(test)]
pub(super) mod tests;

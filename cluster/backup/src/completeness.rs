//! Backups that are complete for only some namespaces, because a node is down that may have the only copy of writes
//! to the others.
//!
//! ```text
//! backup      1          2          3          node 3 is down during backups 2 and 3
//! orders      complete   complete   complete   two replicas acknowledge a write
//! cache       complete   -          -          one replica does, so backup 1 does not expire
//! ```
//!
//! Invariant: pure. A backup's interval alone decides which namespaces it is complete for. An *incomplete* backup has
//! a version that earlier releases refuse, so it is made only after the upgrade is finalized.

use std::collections::{BTreeMap, BTreeSet};

use super::history::StoredNamespace;
use super::interval::{Gap, Interval, Position};

/// The namespaces that a backup must be complete for. Otherwise it is refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Required {
    #[default]
    AnyNamespace,
    AllNamespaces,
}

impl Required {
    pub(super) fn check(self, interval: &Interval) -> Result<(), Gap> {
        match self {
            Required::AnyNamespace if !interval.complete_namespaces().is_empty() => Ok(()),
            _ => interval.check(&interval.namespaces()),
        }
    }
}

impl Interval {
    /// The namespaces whose acknowledged writes are all in the journals.
    pub(super) fn complete_namespaces(&self) -> Vec<StoredNamespace> {
        let mut namespaces = self.namespaces();
        namespaces.retain(|it| self.is_complete_for(it));
        namespaces
    }

    /// Of a backup: the positions of the archives for which enough of its nodes were recording to continue a namespace.
    pub(super) fn continuable_positions(&self) -> Vec<Position> {
        let namespaces = self.namespaces();
        let anchors = self.anchors.iter().filter(|anchor| {
            let recording = anchor.instances.keys().copied().collect();
            namespaces.is_empty()
                || namespaces.chunks(1).any(|it| self.check_with(&recording, it).is_ok())
        });
        anchors.map(|anchor| anchor.position.clone()).collect()
    }

    /// Whether the journals contain the acknowledged writes of all namespaces.
    pub(super) fn is_complete(&self) -> bool {
        !self.nodes.is_empty() && self.check(&self.namespaces()).is_ok()
    }

    pub(super) fn is_complete_for(&self, namespace: &StoredNamespace) -> bool {
        self.check(std::slice::from_ref(namespace)).is_ok()
    }
}

/// The backups that must not expire: the last complete one, and the last one that is complete for each namespace.
/// `incomplete` lists the incomplete namespaces of each backup, oldest first.
pub(super) fn irreplaceable(incomplete: &[&[String]]) -> BTreeSet<usize> {
    let of_newest = incomplete.last().copied().unwrap_or_default().iter();
    let by_namespace = of_newest.map(|name| incomplete.iter().rposition(|it| !it.contains(name)));
    by_namespace.chain([incomplete.iter().rposition(|it| it.is_empty())]).flatten().collect()
}

/// The indices of the backups on both sides of new damage.
#[derive(Debug, PartialEq)]
pub(super) struct DamageOnset {
    pub(super) intact: usize,
    pub(super) first_damaged: usize,
}

/// Finds the last intact backups before each new damage. No later backup replaces them: it may be an exact
/// copy of what the damage has left. The arguments list namespaces for each backup, oldest first.
pub(super) fn damage_onsets(incomplete: &[&[String]], damaged: &[&[String]]) -> Vec<DamageOnset> {
    let flawed = flawed_namespaces(incomplete, damaged);
    let flawed = Vec::from_iter(flawed.iter().map(Vec::as_slice));
    let is_new = |&index: &usize| damaged[index].iter().any(|it| !damaged[index - 1].contains(it));
    let onsets = (1..damaged.len()).filter(is_new).flat_map(|first_damaged| {
        let intact = irreplaceable(&flawed[..=first_damaged]).into_iter();
        intact.map(move |intact| DamageOnset { intact, first_damaged })
    });
    onsets.collect()
}

/// The same before each loss that the cluster has recorded, whether or not a backup was damaged by it. `loss_epochs`
/// contains, for each backup, the epoch of the latest loss in each namespace.
pub(super) fn loss_onsets(
    incomplete: &[&[String]],
    damaged: &[&[String]],
    loss_epochs: &[&BTreeMap<String, u64>],
) -> Vec<DamageOnset> {
    let flawed = flawed_namespaces(incomplete, damaged);
    let mut onsets = Vec::new();
    for first_damaged in 1..loss_epochs.len() {
        // A namespace that was created since can share the range of a known loss.
        let known = loss_epochs[first_damaged - 1].values().copied().max().unwrap_or(0);
        let lost = loss_epochs[first_damaged].iter().filter(|(_, epoch)| **epoch > known);
        let lost: Vec<String> = lost.map(|(name, _)| name.clone()).collect();
        if lost.is_empty() {
            continue;
        }
        let mut lists = Vec::from_iter(flawed[..first_damaged].iter().map(Vec::as_slice));
        lists.push(lost.as_slice());
        let intact = irreplaceable(&lists).into_iter();
        onsets.extend(intact.map(|intact| DamageOnset { intact, first_damaged }));
    }
    onsets
}

/// For each backup, the namespaces for which it is not exact.
fn flawed_namespaces(incomplete: &[&[String]], damaged: &[&[String]]) -> Vec<Vec<String>> {
    incomplete.iter().zip(damaged).map(|(&a, &b)| [a, b].concat()).collect()
}

#[cfg(test)]
mod tests;

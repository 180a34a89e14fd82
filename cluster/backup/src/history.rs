//! The namespaces of a cluster over a period of time: which ones existed when, and how many nodes
//! had each acknowledged write.
//!
//! Invariant: pure. Changes are ordered by time, and their schema generations do not decrease.

use std::collections::{BTreeMap, BTreeSet};

use annulus_cluster::Copies;
use annulus_cluster::rebalance::{ClusterMap, Layout};
use annulus_node::metadata::namespaces::{Level, Mode, Namespace, Quota, Schema, Settings};
use serde::{Deserialize, Serialize};

/// A namespace in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoredNamespace {
    /// The ID in its records. Truncating a namespace changes it.
    pub id: u32,
    /// Its name.
    pub name: String,
    /// Its settings.
    pub settings: Settings,
    /// Its limits.
    #[serde(default, skip_serializing_if = "Quota::is_unlimited")]
    pub quota: Quota,
    /// The retention of its change feed, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes_ms: Option<u64>,
    /// Whether it was created with `--separate`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub separate: bool,
}

impl StoredNamespace {
    /// The mode in which its records were written.
    pub(super) fn mode(&self) -> Mode {
        self.settings.mode.unwrap_or(Mode::Lww)
    }
}

/// Namespaces by ID.
pub(super) type Namespaces = BTreeMap<u32, StoredNamespace>;

pub(super) fn namespaces_of(schema: &Schema) -> Namespaces {
    let stored = |it: &Namespace| StoredNamespace {
        id: it.id.0,
        name: it.name.clone(),
        settings: it.settings(),
        quota: schema.quota(&it.name),
        changes_ms: schema.feed(&it.name).map(|feed| feed.retention_ms()),
        separate: schema.is_separate(it.id),
    };
    schema.iter().map(|it| (it.id.0, stored(it))).collect()
}

/// A change of the namespaces. The first change of a history adds all that existed at its start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Change {
    /// When it was applied, in microseconds since 2024.
    pub(super) at_us: u64,
    generation: u64,
    removed: Vec<u32>,
    /// New namespaces, and those with new settings.
    added: Vec<StoredNamespace>,
}

impl Change {
    pub(super) fn between(old: &Namespaces, new: &Namespaces, generation: u64, at_us: u64) -> Self {
        let removed = old.keys().filter(|id| !new.contains_key(id)).copied().collect();
        let added = new.values().filter(|it| old.get(&it.id) != Some(it)).cloned().collect();
        Change { at_us, generation, removed, added }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.added.is_empty()
    }

    fn apply(&self, namespaces: &mut Namespaces) {
        self.removed.iter().for_each(|id| drop(namespaces.remove(id)));
        namespaces.extend(self.added.iter().map(|it| (it.id, it.clone())));
    }
}

/// The namespaces at a time, with their schema generation; `None` before the history begins.
pub(super) fn namespaces_at(history: &[Change], time_us: u64) -> Option<(u64, Namespaces)> {
    let applied = &history[..history.partition_point(|change| change.at_us <= time_us)];
    let mut namespaces = Namespaces::new();
    applied.iter().for_each(|change| change.apply(&mut namespaces));
    Some((applied.last()?.generation, namespaces))
}

/// The namespaces that existed at any time, once for each of their settings.
pub(super) fn all_namespaces(history: &[Change]) -> Vec<StoredNamespace> {
    history.iter().flat_map(|change| &change.added).cloned().collect()
}

/// Combines the histories of several nodes. A change counts from when the first node applied it,
/// because that node accepts writes to a new namespace from then on.
pub(super) fn combine(histories: &[Vec<Change>]) -> Vec<Change> {
    let by_node = histories.iter().enumerate();
    let mut changes: Vec<(usize, &Change)> =
        by_node.flat_map(|(node, history)| history.iter().map(move |it| (node, it))).collect();
    changes.sort_by_key(|(_, change)| change.at_us);
    let mut states = vec![Namespaces::new(); histories.len()];
    let (mut combined, mut current) = (Vec::new(), Namespaces::new());
    let mut newest = None;
    for (node, change) in changes {
        change.apply(&mut states[node]);
        if newest < Some(change.generation) {
            newest = Some(change.generation);
            let next = Change::between(&current, &states[node], change.generation, change.at_us);
            next.apply(&mut current);
            combined.extend((!next.is_empty()).then_some(next));
        }
    }
    combined
}

/// States that at least `acks` of `nodes` have each write that was acknowledged at its namespace's
/// consistency level.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Quorum {
    pub(super) nodes: Vec<u32>,
    pub(super) acks: usize,
    /// IDs of the namespaces to which this applies.
    pub(super) namespaces: BTreeSet<u32>,
}

/// Adds a quorum to a list, merged with an equal one of other namespaces.
pub(super) fn add_quorum(quorums: &mut Vec<Quorum>, quorum: Quorum) {
    match quorums.iter_mut().find(|it| it.acks == quorum.acks && it.nodes == quorum.nodes) {
        Some(known) => known.namespaces.extend(quorum.namespaces),
        None => quorums.push(quorum),
    }
}

/// The quorums of all namespaces, on each layout that partitions are on or move to.
pub(super) fn quorums_of(schema: &Schema, own_node: u32) -> Vec<Quorum> {
    let Some(map) = schema.map() else {
        let namespaces = schema.iter().map(|it| it.id.0).collect();
        return vec![Quorum { nodes: vec![own_node], acks: 1, namespaces }];
    };
    let mut quorums = Vec::new();
    for layout in &map.layouts {
        let (nodes, nodes_by_dc) = holders(map, layout);
        let mut by_acks: BTreeMap<usize, BTreeSet<u32>> = BTreeMap::new();
        for namespace in schema.iter() {
            let old = layout.copies.get(namespace.id.placement_group()).cloned();
            let copies = old.unwrap_or_else(|| namespace.copies());
            let acks = least_acks(namespace, &copies, &nodes_by_dc);
            by_acks.entry(acks).or_default().insert(namespace.id.0);
        }
        for (acks, namespaces) in by_acks {
            add_quorum(&mut quorums, Quorum { nodes: nodes.clone(), acks, namespaces });
        }
    }
    quorums
}

/// The nodes that hold data on a layout, and their number in each data centre.
fn holders<'a>(map: &'a ClusterMap, layout: &'a Layout) -> (Vec<u32>, BTreeMap<&'a str, usize>) {
    let (mut nodes, mut by_dc) = (Vec::new(), BTreeMap::new());
    for (node, _) in layout.carriers.iter().filter(|(_, weight)| weight.0 > 0) {
        let old = layout.places.get(node).map(|(dc, _)| dc.as_str());
        let dc = old.or_else(|| map.member(*node).map(|member| member.info.dc.as_str()));
        *by_dc.entry(dc.unwrap_or_default()).or_default() += 1;
        nodes.push(node.0);
    }
    (nodes, by_dc)
}

/// The fewest nodes that have a write of the namespace when it is acknowledged.
fn least_acks(
    namespace: &Namespace,
    copies: &Copies,
    nodes_by_dc: &BTreeMap<&str, usize>,
) -> usize {
    let in_dc = |(dc, count): (&String, &u8)| {
        nodes_by_dc.get(dc.as_str()).map(|nodes| usize::from(*count).min(*nodes))
    };
    let by_dc: Vec<usize> = copies.by_dc.iter().filter_map(in_dc).filter(|it| *it > 0).collect();
    let replicas = match by_dc.is_empty() {
        true => usize::from(copies.n).min(nodes_by_dc.values().sum()).max(1),
        false => by_dc.iter().sum(),
    };
    let majority = |count: usize| count / 2 + 1;
    match namespace.w {
        _ if namespace.mode == Mode::Linearizable => majority(replicas),
        Level::Count(count) => usize::from(count).min(replicas),
        Level::All => replicas,
        Level::Quorum | Level::Global | Level::Each => majority(replicas),
        Level::Local if nodes_by_dc.len() == 1 => majority(replicas),
        // Replicas that are spread over all data centres may be alone in theirs.
        Level::Local => by_dc.into_iter().map(majority).min().unwrap_or(1),
    }
}

#[cfg(test)]
mod tests {
    use annulus_node::metadata::compression::Compression;

    use super::*;

    fn namespaces(ids: &[u32]) -> Namespaces {
        let stored = |id| StoredNamespace {
            id,
            name: "a".into(),
            settings: Settings::default(),
            quota: Quota::default(),
            changes_ms: None,
            separate: false,
        };
        ids.iter().map(|id| (*id, stored(*id))).collect()
    }

    /// From times, generations and the IDs that exist from then on.
    fn history(steps: &[(u64, u64, &[u32])]) -> Vec<Change> {
        let mut old = Namespaces::new();
        let change = |&(at_us, generation, ids): &(u64, u64, &[u32])| {
            let old = std::mem::replace(&mut old, namespaces(ids));
            Change::between(&old, &namespaces(ids), generation, at_us)
        };
        steps.iter().map(change).collect()
    }

    #[test]
    fn combined_history_follows_the_node_that_applied_each_change_first() {
        let early = history(&[(10, 1, &[0]), (20, 2, &[0, 8]), (60, 4, &[0, 24])]);
        let late = history(&[(11, 1, &[0]), (40, 3, &[0, 16]), (70, 4, &[0, 24])]);
        let stale = history(&[(12, 1, &[0]), (50, 2, &[0, 8])]);
        let combined = combine(&[late, stale, early]);
        let ids = |time| namespaces_at(&combined, time).map(|it| it.1.into_keys().collect());
        assert_eq!(ids(9), None::<Vec<u32>>);
        for (time, wanted) in [(19, &[0][..]), (20, &[0, 8]), (55, &[0, 16]), (60, &[0, 24])] {
            assert_eq!(ids(time).unwrap(), wanted, "at {time}");
        }
    }

    #[test]
    fn minimum_acks_depend_on_level_and_node_count() {
        let default = Schema::new(Compression::None).by_name("default").unwrap().clone();
        let acks = |w, n, by_dc: &[(&str, u8)], nodes: &[(&str, usize)]| {
            let by_dc = by_dc.iter().map(|(dc, count)| ((*dc).to_owned(), *count)).collect();
            let namespace = Namespace { w, ..default.clone() };
            least_acks(&namespace, &Copies { n, by_dc }, &nodes.iter().copied().collect())
        };
        assert_eq!(acks(Level::Quorum, 3, &[], &[("a", 1)]), 1);
        assert_eq!(acks(Level::Quorum, 3, &[], &[("a", 5)]), 2);
        assert_eq!(acks(Level::All, 3, &[], &[("a", 5)]), 3);
        assert_eq!(acks(Level::Count(1), 3, &[], &[("a", 5)]), 1);
        assert_eq!(acks(Level::Local, 3, &[], &[("a", 3), ("b", 3)]), 1);
        assert_eq!(acks(Level::Local, 6, &[("a", 3), ("b", 3)], &[("a", 3), ("b", 3)]), 2);
        assert_eq!(acks(Level::Local, 6, &[("a", 3), ("b", 3)], &[("a", 3), ("b", 1)]), 1);
    }
}

//! Joins the stops of nodes into the last interval of a chain, for a restore.
//!
//! Invariant: a chain is changed only if the joined interval is complete for the wanted namespaces.

use std::collections::{BTreeMap, BTreeSet};

use super::coverage::MissingShards;
use super::history::{StoredNamespace, add_quorum, all_namespaces, combine};
use super::interval::{Interval, Position, Times};
use super::manifest::Backup;
use super::stops::{STOPS, parse_name};

/// What the stops have added to a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Completion {
    Nothing,
    /// The nodes ran again afterwards, and may have acknowledged later writes.
    EarlierState,
    LatestState,
}

/// What stops are joined for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Latest,
    /// A restore to a time. It may want a namespace that was dropped later, and needs nodes with a checked clock.
    Time,
}

/// The namespaces with these names. Without names, or if one is unknown, all of them.
fn narrow(mut namespaces: Vec<StoredNamespace>, names: &[String]) -> Vec<StoredNamespace> {
    if !names.is_empty() && names.iter().all(|name| namespaces.iter().any(|it| it.name == *name)) {
        namespaces.retain(|it| names.contains(&it.name));
    }
    namespaces
}

/// Extends a chain that has reached the end of the archive, at the moment `end`, by the stops, if the result has no new
/// gap in the namespaces `names`. The last intervals are joined with the stops if they have gaps.
pub(super) fn complete(
    documents: &mut Vec<Backup>,
    intervals: &mut Vec<Interval>,
    base: &Interval,
    mut stops: Vec<Backup>,
    names: &[String],
    end: u64,
) -> Completion {
    let all = Vec::from_iter(stops.iter().filter_map(|it| parse_name(&it.name)));
    stops.retain(|stop| stop.interval.is_some());
    let is_complete = |index: &usize| {
        let interval = &intervals[*index];
        let namespaces = narrow(interval.namespaces(), names);
        let previous = index.checked_sub(1).map(|index| &intervals[index]);
        !interval.nodes.is_empty()
            && previous.unwrap_or(interval).check_until(interval, &namespaces).is_ok()
    };
    let first_gap = (0..intervals.len()).rfind(is_complete).map_or(0, |index| index + 1);
    let join_from =
        |cut| Some((cut, join(base, intervals.split_at(cut), &stops, names, Purpose::Latest)?));
    let Some((cut, joined)) = join_from(first_gap).or_else(|| join_from(intervals.len())) else {
        return Completion::Nothing;
    };
    let mut recording = joined.interval.nodes.clone();
    for (moment, node) in all {
        if moment > joined.stopped.get(&node).copied().unwrap_or(end) {
            recording.remove(&node);
        }
    }
    let namespaces = narrow(joined.interval.complete_namespaces(), names);
    let is_latest = joined.interval.check_with(&recording, &namespaces).is_ok();
    replace_end(documents, intervals, cut, joined);
    if is_latest { Completion::LatestState } else { Completion::EarlierState }
}

/// Ends a chain with the stops that were stored before its interval `gap` became a gap, as when the stopped nodes
/// returned without a drive. `gap` may also be the number of intervals. Returns false, and changes nothing, if the stops
/// do not reach `complete_us_min`.
pub(super) fn end_at_gap(
    documents: &mut Vec<Backup>,
    intervals: &mut Vec<Interval>,
    base: &Interval,
    mut stops: Vec<Backup>,
    names: &[String],
    gap: usize,
    complete_us_min: u64,
) -> bool {
    stops.retain(|stop| stop.interval.is_some());
    let (kept, later) = intervals.split_at(gap);
    // Each stop is tried with the steps that were stored before it, and without them. If there were none, it is tried
    // with the next step. Of equal results, the last is used.
    let attempts = stops.iter().enumerate().flat_map(|(index, last)| {
        let open = last.interval.as_ref().map_or(0, |it| it.position.sequence);
        let stored = later.partition_point(|it| it.position.sequence < open);
        let other = usize::from(stored == 0);
        [other, stored].map(|end| (&stops[..=index], end))
    });
    let found = attempts
        .filter_map(|(stops, end)| {
            Some((end, join(base, (kept, later.get(..end)?), stops, names, Purpose::Time)?))
        })
        .filter(|(_, joined)| joined.interval.complete_us() >= Some(complete_us_min))
        .max_by_key(|(_, joined)| joined.interval.complete_us());
    let Some((end, joined)) = found else { return false };
    documents.truncate(gap + end);
    replace_end(documents, intervals, gap, joined);
    true
}

/// The last intervals of a chain, combined with stops.
struct Joined<'a> {
    interval: Interval,
    /// The last stop of each node.
    stops: Vec<&'a Backup>,
    /// The nodes whose unbroken record ends at that stop, and the stop's moment.
    stopped: BTreeMap<u32, u64>,
}

/// Replaces the documents from `cut` on by one that also contains the stops.
fn replace_end(
    documents: &mut Vec<Backup>,
    intervals: &mut Vec<Interval>,
    cut: usize,
    Joined { interval, stops, .. }: Joined<'_>,
) {
    let mut document = Backup::new(STOPS.to_owned());
    document.shards.extend(documents.drain(cut..).flat_map(|it| it.shards));
    document.shards.extend(stops.iter().flat_map(|it| it.shards.iter().cloned()));
    documents.push(document);
    intervals.truncate(cut);
    intervals.push(interval);
}

/// One interval in place of `joined` that also contains the stops. `None` unless it is complete for those namespaces
/// in `names` for which the last of `kept` is.
fn join<'a>(
    base: &Interval,
    (kept, joined): (&[Interval], &[Interval]),
    stops: &'a [Backup],
    names: &[String],
    purpose: Purpose,
) -> Option<Joined<'a>> {
    let newest = stops.last()?.interval.as_ref()?;
    let (previous, next, instances) = match kept.last() {
        Some(last) => (last, last.next_position(), &last.instances),
        None => {
            let anchor = base.anchor(&joined.first().unwrap_or(newest).position.series)?;
            (base, anchor.position.clone(), &anchor.instances)
        }
    };
    // A later stop of a node contains all that the archive lacks of an earlier one.
    let mut by_node = BTreeMap::new();
    for stop in stops {
        let own = stop.interval.as_ref()?;
        if own.position.series == next.series && own.position.sequence >= next.sequence {
            by_node.insert(*own.nodes.first()?, (stop, own));
        }
    }
    let parts: Vec<&Interval> = by_node.values().map(|(_, own)| *own).chain(joined).collect();
    let own_of = |node| by_node.get(node).map(|(_, own)| *own);
    let ends = instances.iter().filter_map(|(node, instance)| {
        Some((*node, last_part((*node, *instance), next.sequence, joined, own_of(node))?))
    });
    let ends: BTreeMap<u32, &Interval> = ends.collect();
    let histories: Vec<_> = parts.iter().map(|it| it.history.clone()).collect();
    let anchor = base.anchor(&next.series).filter(|_| kept.is_empty());
    let reopened = Vec::from_iter(parts.iter().filter_map(|it| Some(it.reopened_shards(anchor?))));
    let missing = parts.iter().map(|it| &it.missing_shards).chain(&reopened);
    let mut interval = Interval {
        position: Position { sequence: parts.iter().map(|it| it.position.sequence).max()?, ..next },
        first: next.sequence,
        nodes: ends.keys().copied().collect(),
        missing_shards: MissingShards::union(missing),
        instances: ends.keys().map(|node| (*node, instances[node])).collect(),
        other_instances: BTreeMap::new(),
        opened: BTreeMap::new(),
        untimed: parts.iter().flat_map(|it| &it.untimed).copied().collect(),
        times: None,
        round_us: parts.iter().map(|it| it.round_us).max()?,
        history: combine(&histories),
        quorums: Vec::new(),
        anchors: Vec::new(),
        periods: Vec::new(),
    };
    let quorums = parts.iter().flat_map(|it| &it.quorums);
    quorums.for_each(|it| add_quorum(&mut interval.quorums, it.clone()));

    let namespaces = match purpose {
        Purpose::Latest => interval.namespaces(),
        Purpose::Time => all_namespaces(&interval.history),
    };
    let mut wanted = narrow(namespaces, names);
    wanted.retain(|it| previous.check(std::slice::from_ref(it)).is_ok());
    let are_enough = |nodes: &BTreeSet<u32>| interval.check_both(previous, nodes, &wanted).is_ok();
    if by_node.is_empty() || wanted.is_empty() || !are_enough(&interval.nodes) {
        return None;
    }
    // The interval is complete for as long as enough nodes were still recording.
    let recording = |time_us: u64| {
        let ends = ends.iter().filter(|(_, end)| end.complete_us() >= Some(time_us));
        let is_usable = |node: &u32| purpose == Purpose::Latest || !interval.untimed.contains(node);
        ends.map(|(node, _)| *node).filter(is_usable).collect()
    };
    let ends_us = ends.values().filter_map(|end| end.complete_us());
    let complete_us = ends_us.filter(|time_us| are_enough(&recording(*time_us))).max();
    let times = || ends.values().filter_map(|it| it.times);
    let began_us = times().map(|it| it.began_us).max();
    let times = complete_us.map(|complete_us| Times {
        began_us: previous.times.map_or(began_us.unwrap_or(complete_us), |it| it.ended_us),
        complete_us,
        ended_us: times().map(|it| it.ended_us).max().unwrap_or(complete_us),
    });
    let stopped = by_node.iter().filter_map(|(node, (stop, own))| {
        std::ptr::eq(*ends.get(node)?, *own).then_some((*node, stop.moment))
    });
    Some(Joined {
        interval: Interval { times, ..interval },
        stops: by_node.values().map(|(stop, _)| *stop).collect(),
        stopped: stopped.collect(),
    })
}

/// Where the unbroken record of a node ends that begins with journal `next`: at its stop, or at the last of `joined`.
/// `None` if the record is broken or empty.
fn last_part<'a>(
    (node, instance): (u32, u64),
    mut next: u64,
    joined: &'a [Interval],
    stop: Option<&'a Interval>,
) -> Option<&'a Interval> {
    let has_node = |it: &&Interval| it.instances.get(&node) == Some(&instance);
    let count = joined.iter().take_while(has_node).count();
    if let Some(last) = joined[..count].last() {
        next = last.next_position().sequence;
    }
    let stop = stop.filter(has_node).filter(|it| (it.first..=it.position.sequence).contains(&next));
    stop.or(joined.last().filter(|_| count == joined.len()))
}

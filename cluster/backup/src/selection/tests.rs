//! Selections from constructed intervals of a cluster of three nodes.

use annulus_engine::model::WallMicros;
use annulus_node::metadata::namespaces::Settings;

use super::*;
use crate::history::{Change, Namespaces, Quorum};
use crate::interval::{NodeReport, Position};
use crate::recorder::{OpenArchive, Rotated, ShardReport};

const SECOND: u64 = 1_000_000;
const START: WallMicros = WallMicros(1_000_000 * SECOND);
const SERIES: &str = "archive-1";
const ALL: [u32; 3] = [1, 2, 3];

pub(crate) fn time(seconds: u64) -> u64 {
    START.0 + seconds * SECOND
}

/// `orders` is acknowledged by two nodes, `cache` by one.
fn namespaces() -> Vec<StoredNamespace> {
    let stored = |(id, name): (u32, &str)| StoredNamespace {
        quota: Default::default(),
        changes_ms: None,
        separate: false,
        id,
        name: name.to_owned(),
        settings: Settings::default(),
    };
    [(0, "orders"), (8, "cache")].map(stored).to_vec()
}

fn report(node: u32, began_us: u64, ended_us: u64) -> NodeReport {
    let all: Namespaces = namespaces().into_iter().map(|it| (it.id, it)).collect();
    let quorum = |(id, acks)| Quorum { nodes: ALL.to_vec(), acks, namespaces: [id].into() };
    let shard = ShardReport {
        began_us,
        ended_us,
        instance: 7,
        is_timed: true,
        archives: vec![OpenArchive {
            series: SERIES.to_owned(),
            sequence: 1,
            instance: 7,
            is_timed: true,
        }],
        histories: vec![vec![Change::between(&Namespaces::new(), &all, 1, began_us)]],
        quorums: [(0, 2), (8, 1)].map(quorum).to_vec(),
        opened_as: None,
    };
    NodeReport {
        node,
        rotated: Rotated { moment: 0, wall_us: ended_us, age_us: 0 },
        shards: vec![shard],
        missing_shards: Vec::new(),
        is_stalled: false,
    }
}

/// A backup that ends at second 5, during journal 1.
fn backup() -> Interval {
    backup_of(&ALL)
}

pub(crate) fn backup_of(nodes: &[u32]) -> Interval {
    let reports = Vec::from_iter(nodes.iter().map(|node| report(*node, time(4), time(5))));
    Interval::new(Position { series: "backup".to_owned(), sequence: 1 }, &reports, 1_000)
}

/// Intervals of ten seconds. `edit` may change the report of a node for a journal, or remove it.
pub(crate) fn archive(
    count: u64,
    edit: impl Fn(u64, NodeReport) -> Option<NodeReport>,
) -> Vec<Interval> {
    let mut intervals: Vec<Interval> = Vec::new();
    for sequence in 1..=count {
        let reports = ALL.map(|node| report(node, time(10 * sequence - 10), time(10 * sequence)));
        let reports: Vec<_> = reports.into_iter().filter_map(|it| edit(sequence, it)).collect();
        let position = Position { series: SERIES.to_owned(), sequence };
        let mut interval = Interval::new(position, &reports, 1_000);
        interval.continue_from(intervals.last());
        intervals.push(interval);
    }
    intervals
}

fn shifted(mut report: NodeReport, seconds: i64, is_timed: bool) -> NodeReport {
    let shift = |time_us: &mut u64| *time_us = time_us.saturating_add_signed(seconds * 1_000_000);
    let shard = &mut report.shards[0];
    [&mut shard.began_us, &mut shard.ended_us, &mut report.rotated.wall_us]
        .into_iter()
        .for_each(shift);
    shift(&mut shard.histories[0][0].at_us);
    shard.is_timed = is_timed;
    report
}

/// The number of intervals that a restore of `orders`, or of both namespaces, reads.
fn restore(later: &[Interval], seconds: u64, count: usize) -> Result<usize, Refusal> {
    let base = backup();
    let selection = select(&base, later, Point::Time(time(seconds)))?;
    selection.check(&namespaces()[..count]).map(|()| selection.later.len())
}

#[test]
fn selection_ends_at_the_time_and_stays_within_the_archive() {
    let (base, later) = (backup(), archive(3, |_, report| Some(report)));
    assert_eq!(restore(&later, 4, 2), Err(Refusal::BackupIsLater));
    assert_eq!(restore(&later, 31, 2), Err(Refusal::ArchiveEnds));
    let selection = select(&base, &later, Point::Time(time(15))).unwrap();
    assert_eq!((selection.later.len(), &selection.namespaces), (2, &namespaces()));
    assert!(selection.includes(1, 2, time(15)) && !selection.includes(1, 2, time(15) + 1));
}

#[test]
fn missing_node_is_a_gap_only_where_it_could_ack_alone() {
    let later = archive(4, |sequence, it| Some(it).filter(|it| (sequence, it.node) != (2, 3)));
    assert_eq!((restore(&later, 9, 2), restore(&later, 35, 1)), (Ok(1), Ok(4)));
    let gap = Gap { namespace: "cache".to_owned(), nodes: vec![3] };
    assert_eq!(restore(&later, 35, 2), Err(Refusal::Gap(1, gap)));
}

#[test]
fn missing_shards_are_a_gap_only_where_they_overlap_in_keys_and_time() {
    // Each is a journal, a node, and one of its three shards.
    let is_complete = |missing: [(u64, u32, u32); 2]| {
        let later = archive(4, move |sequence, mut it| {
            it.shards = vec![it.shards[0].clone(); 3];
            it.missing_shards
                .extend((0..3).filter(|shard| missing.contains(&(sequence, it.node, *shard))));
            Some(it)
        });
        assert!(restore(&later, 35, 2).is_err(), "one replica acknowledges a write to `cache`");
        restore(&later, 35, 1).is_ok()
    };
    assert!(is_complete([(2, 1, 0), (2, 2, 1)]) && is_complete([(2, 1, 1), (4, 2, 1)]));
    assert!(!is_complete([(2, 1, 1), (2, 2, 1)]) && !is_complete([(2, 1, 1), (3, 2, 1)]));
}

#[test]
fn consecutive_intervals_missing_different_nodes_are_a_gap() {
    let without = |missing: [(u64, u32); 2]| {
        archive(4, move |sequence, it| {
            Some(it).filter(|it| !missing.contains(&(sequence, it.node)))
        })
    };
    assert!(matches!(restore(&without([(2, 1), (3, 2)]), 35, 1), Err(Refusal::Gap(2, _))));
    assert_eq!(restore(&without([(2, 1), (4, 2)]), 35, 1), Ok(4));
}

#[test]
fn time_during_clock_step_is_refused_and_later_ones_are_exact() {
    for step in [3_600, -7] {
        let edit = |sequence, it| Some(if sequence == 2 { shifted(it, step, false) } else { it });
        let later = archive(4, edit);
        assert_eq!(restore(&later, 15, 2), Err(Refusal::ClockInDoubt));
        assert_eq!((restore(&later, 9, 2), restore(&later, 21, 2)), (Ok(1), Ok(3)));
    }
}

#[test]
fn node_with_a_wrong_clock_counts_as_missing_at_the_time() {
    let later = archive(3, |_, it| Some(if it.node == 2 { shifted(it, -60, true) } else { it }));
    let base = backup();
    let selection = select(&base, &later, Point::Time(time(25))).unwrap();
    assert!(selection.includes(1, 2, 0) && !selection.includes(2, 2, 0));
    assert_eq!((selection.missing_nodes(), restore(&later, 25, 1)), (vec![2], Ok(3)));
    assert!(matches!(restore(&later, 25, 2), Err(Refusal::Gap(2, _))));
}

#[test]
fn repeated_clock_time_is_ambiguous() {
    let edit = |sequence, it| Some(if sequence < 4 { it } else { shifted(it, -25, sequence > 4) });
    let last = archive(7, edit).pop().unwrap();
    assert_eq!(
        [10, 20, 40].map(|seconds| is_ambiguous(&last, time(seconds))),
        [false, true, false]
    );
}

#[test]
fn idle_intervals_merge_into_one() {
    let mut later = archive(3, |_, report| Some(report));
    let (first, second) = (later.remove(0), later.remove(0));
    assert!(!later[0].absorb(&first) && later[0].absorb(&second) && later[0].absorb(&first));
    assert!(later[0].contains(backup().position_in(SERIES).unwrap()));
    assert_eq!([6, 30].map(|seconds| restore(&later, seconds, 2)), [Ok(1), Ok(1)]);
}

#[test]
fn reopened_journal_does_not_continue_a_backup() {
    let later = archive(2, |_, mut report| {
        report.shards[0].instance = 8;
        Some(report)
    });
    assert!(matches!(restore(&later, 15, 1), Err(Refusal::Gap(0, _))));
}

#[test]
fn late_node_is_missing_for_namespaces_created_in_the_interval() {
    let later = archive(3, |sequence, mut report| {
        // `cache` does not exist before journal 3, and node 3 is missing in journal 2.
        report.shards[0].quorums.truncate(if sequence < 3 { 1 } else { 2 });
        Some(report).filter(|it| (sequence, it.node) != (2, 3))
    });
    let mut base = backup();
    base.quorums.retain(|quorum| quorum.acks == 2);
    let checked = select(&base, &later, Point::Latest).unwrap().check(&namespaces());
    assert!(matches!(checked, Err(Refusal::Gap(2, _))), "{checked:?}");
}

#[test]
fn schedule_and_restore_agree_on_whether_the_archive_continues_a_backup() {
    let later = archive(2, |_, report| Some(report));
    for (recording, is_continued) in [(&[2, 3][..], true), (&[3], false)] {
        let mut base = backup_of(&[2, 3]);
        base.anchors[0].instances.retain(|node, _| recording.contains(node));
        let restore =
            select(&base, &later, Point::Latest).and_then(|it| it.check(&namespaces()[..1]));
        assert_eq!(restore.is_ok(), is_continued);
        assert_eq!(base.continuable_positions().len(), usize::from(is_continued));
    }
}

#[test]
fn gap_before_the_backup_is_skipped_only_with_the_journals_that_were_open() {
    // Journal 1 lacks nodes 2 and 3. Node 3 has not opened journal 2 when the backup ends, and ends its journal as 2.
    let is_complete = |absent, edit: fn(&mut [ShardReport]), stores_open: bool| {
        let with_two_shards = |mut it: NodeReport| {
            it.shards.push(it.shards[0].clone());
            it
        };
        let mut reports = ALL.map(|node| with_two_shards(report(node, time(11), time(12))));
        let ahead = reports[..2].iter_mut().flat_map(|it| &mut it.shards);
        ahead.for_each(|it| it.archives[0].sequence = 2);
        let mut base = Interval::new(Position::new("backup".to_owned(), 1), &reports, 1_000);
        base.anchors[0].open.retain(|_, _| stores_open);
        let later = archive(3, |sequence, it| {
            let mut it = with_two_shards(it);
            let is_behind = (sequence, it.node) == (2, 3);
            it.shards
                .iter_mut()
                .for_each(|it| it.opened_as = Some(sequence - u64::from(is_behind)));
            if is_behind {
                edit(&mut it.shards);
            }
            Some(it).filter(|it| ![(1, 2), (1, 3), (2, absent)].contains(&(sequence, it.node)))
        });
        match select(&base, &later, Point::Time(time(25))).unwrap().check(&namespaces()[..1]) {
            Ok(()) => true,
            Err(Refusal::Gap(0, _)) => false,
            Err(other) => panic!("{other:?}"),
        }
    };
    assert!(is_complete(0, |_| {}, true) && is_complete(1, |_| {}, true));
    assert!(!is_complete(0, |_| {}, false), "an earlier release has made the backup");
    // One shard of node 3 rotates late or loses its series, so the writes after the backup are not in journal 2.
    let edits: [fn(&mut [ShardReport]); 3] =
        [|it| it[1].opened_as = Some(2), |it| it[1].instance = 8, |it| it[1].opened_as = None];
    for edit in edits {
        assert!(is_complete(0, edit, true) && !is_complete(1, edit, true));
    }
}

#[test]
fn shard_that_reopened_its_series_after_the_backup_counts_as_missing() {
    // Each is a node, and one of its three shards. Journal 1 lacks the node `absent`.
    let is_complete = |reopened: &[(u32, usize)], absent| {
        let with_three_shards =
            |it: NodeReport| NodeReport { shards: vec![it.shards[0].clone(); 3], ..it };
        let reports = ALL.map(|node| with_three_shards(report(node, time(4), time(5))));
        let base = Interval::new(Position::new("backup".to_owned(), 1), &reports, 1_000);
        let later = archive(1, |_, it| {
            let mut it = with_three_shards(it);
            for (_, shard) in reopened.iter().filter(|(node, _)| *node == it.node) {
                it.shards[*shard].instance = 8;
            }
            Some(it).filter(|it| it.node != absent)
        });
        select(&base, &later, Point::Time(time(9))).unwrap().check(&namespaces()[..1]).is_ok()
    };
    assert!(is_complete(&[], 1) && is_complete(&[(2, 1), (3, 2)], 0));
    assert!(!is_complete(&[(3, 2)], 1) && !is_complete(&[(2, 2), (3, 2)], 0));
}

//! The end of a constructed archive of three nodes: with stops, and with missing files.

use std::collections::BTreeMap;

use annulus_engine::model::{Timestamp, WallMicros};
use annulus_node::metadata::namespaces::Settings;
use indicatif::ProgressBar;

use super::*;
use crate::history::{Change, Quorum, StoredNamespace, namespaces_at};
use crate::manifest::{ARCHIVE, format_time};
use crate::plan::{RestoreOptions, plan};
use crate::recorder::{OpenArchive, ShardReport, SuspendedJournal};
use crate::selection::Point;
use crate::testing::{open_target, run};
use crate::user_history::{Sample, UsersAt};
use crate::verify::verify;

const SERIES: &str = "archive-1";
const ALL: [u32; 3] = [1, 2, 3];

fn time(seconds: u64) -> u64 {
    (1_000_000 + seconds) * 1_000_000
}

fn moment(seconds: u64) -> u64 {
    Timestamp::new(WallMicros(time(seconds)), 0).0
}

/// Two nodes acknowledge each write.
fn report(began: u64, ended: u64) -> ShardReport {
    let (name, settings, quota) = ("orders".to_owned(), Settings::default(), Default::default());
    let namespaces =
        [(0, StoredNamespace { id: 0, name, settings, quota, changes_ms: None, separate: false })];
    let series = SERIES.to_owned();
    ShardReport {
        began_us: time(began),
        ended_us: time(ended),
        instance: 7,
        is_timed: true,
        archives: vec![OpenArchive { series, sequence: 1, instance: 7, is_timed: true }],
        histories: vec![vec![Change::between(
            &BTreeMap::new(),
            &namespaces.into(),
            1,
            time(began),
        )]],
        quorums: vec![Quorum { nodes: ALL.to_vec(), acks: 2, namespaces: [0].into() }],
        opened_as: None,
    }
}

fn document(name: String, position: Position, nodes: &[u32], (began, ended): (u64, u64)) -> Backup {
    document_of_shards(name, position, nodes, ended, |_| vec![report(began, ended)])
}

fn document_of_shards(
    name: String,
    position: Position,
    nodes: &[u32],
    ended: u64,
    shards_of: impl Fn(u32) -> Vec<ShardReport>,
) -> Backup {
    let rotated = Rotated { moment: moment(ended), wall_us: time(ended), age_us: 0 };
    let reports = nodes.iter().map(|it| NodeReport::new(*it, rotated, shards_of(*it)));
    let mut document = Backup::new(name);
    (document.moment, document.cluster) = (moment(ended), format!("{:032x}", 1));
    document.set_interval(Interval::new(position, &Vec::from_iter(reports), 0));
    document
}

/// A target with a backup at second 5, and a step of ten seconds for each list of nodes.
struct Fixture {
    dir: tempfile::TempDir,
    target: Target,
    backup: Backup,
    /// Changes the report of each stop.
    adjust: fn(&mut ShardReport),
}

impl Fixture {
    async fn new(steps: &[&[u32]]) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let (target, name) = (open_target(dir.path(), true), "2026-01-01T00-00-00Z".to_owned());
        let backup = document(name, Position::new("backup".to_owned(), 1), &ALL, (4, 5));
        backup.store(&target, BACKUPS).await.unwrap();
        std::fs::create_dir(dir.path().join(JOURNAL_DIR)).unwrap();
        let fixture = Fixture { dir, target, backup, adjust: |_| {} };
        for (sequence, nodes) in (0..).zip([&[][..]].iter().chain(steps)) {
            fixture.add_step(sequence, nodes, true).await;
        }
        fixture
    }

    /// Replaces the backup with one that ends at this second.
    async fn back_up(&mut self, ended: u64, shards_of: impl Fn(u32) -> Vec<ShardReport>) {
        let (name, position) = (self.backup.name.clone(), Position::new("backup".to_owned(), 1));
        self.delete_newest(BACKUPS).await;
        self.backup = document_of_shards(name, position, &ALL, ended, shards_of);
        self.backup.store(&self.target, BACKUPS).await.unwrap();
    }

    /// Adds a backup of these nodes at second 13, in journal 2, and returns its name.
    async fn add_backup(&self, nodes: &[u32]) -> &'static str {
        let (name, position) = ("2026-01-02T00-00-00Z", Position::new("backup".to_owned(), 1));
        let mut shard = report(12, 13);
        shard.archives[0].sequence = 2;
        let newer =
            document_of_shards(name.to_owned(), position, nodes, 13, |_| vec![shard.clone()]);
        newer.store(&self.target, BACKUPS).await.unwrap();
        name
    }

    async fn add_step(&self, sequence: u64, nodes: &[u32], is_timed: bool) {
        let (position, ended) = (Position::new(SERIES.to_owned(), sequence), 10 * sequence);
        let shards = |_| vec![ShardReport { is_timed, ..report(ended.saturating_sub(10), ended) }];
        let name = format!("{:016x}", moment(ended));
        let step = document_of_shards(name, position, nodes, ended, shards);
        heads::store(&self.target, ARCHIVE, heads::ARCHIVE_HEAD, &step).await.unwrap();
    }

    /// Adds step 2, which contains writes of only this node.
    async fn add_step_with_writes(&self, node: u32) {
        let position = Position::new(SERIES.to_owned(), 2);
        let mut step = document(format!("{:016x}", moment(20)), position, &[node], (10, 20));
        let (file, object) = (format!("{JOURNAL_DIR}/2-2.jnl"), "tails/2-2.jnl.gz".to_owned());
        let files = vec![StoredFile { name: file, object, ..StoredFile::default() }];
        step.shards.push(StoredShard { node, shard: 0, created: 0, began_us: time(10), files });
        heads::store(&self.target, ARCHIVE, heads::ARCHIVE_HEAD, &step).await.unwrap();
    }

    /// Stops a node at this second, with one file in its journal `sequence`.
    async fn stop(&self, node: u32, sequence: u64, ended: u64) {
        self.stop_instance(node, 7, sequence, ended).await;
    }

    async fn stop_instance(&self, node: u32, instance: u64, sequence: u64, ended: u64) {
        let name = format!("{sequence}-{node}.jnl");
        let without_entries = b"ANNJRNL1\0\0\0\0\0\0\0\0";
        std::fs::write(self.dir.path().join(JOURNAL_DIR).join(&name), without_entries).unwrap();
        let mut report = ShardReport { instance, ..report(10 * sequence - 10, ended) };
        (self.adjust)(&mut report);
        let open = SuspendedJournal { sequence, report, files: vec![(name, 16)] };
        let moment = moment(ended);
        let shard = Suspended { log_end: 0, created_us: 0, moment, ended: Vec::new(), open };
        let stopped = StoppedNode::new(
            1,
            node,
            SERIES.to_owned(),
            instance,
            vec![Some((self.dir.path().to_owned(), shard))],
        );
        assert!(stopped.store(&self.target).await.unwrap());
    }

    async fn restart(&self, node: u32, series: &str) {
        let (session, series) = (Session::stopped_by(|| false), [series.to_owned()].into());
        record_restart(&self.target, &session, node, &series).await.unwrap();
    }

    async fn stop_without_journal(&self, node: u32, ended: u64) {
        store_without_journal(&self.target, 1, node, WallMicros(time(ended))).await.unwrap();
    }

    /// The time that `--at latest` restores. A verification must arrive at the same refusal.
    async fn latest(&self) -> Result<u64> {
        let options = RestoreOptions::new(None, Point::Latest, Vec::new());
        let planned = plan(&self.target, &options).await.map(|plan| plan.time_us);
        let verified = verify(&self.target, &self.backup, &ProgressBar::hidden()).await.unwrap();
        let refusal = verified.latest_refusal(&self.target, &self.backup).await;
        assert_eq!(refusal.as_ref(), planned.as_ref().err());
        planned
    }

    async fn verify(&self) -> (usize, Vec<String>) {
        let verified = verify(&self.target, &self.backup, &ProgressBar::hidden()).await.unwrap();
        (verified.files, verified.wrong)
    }

    async fn delete_newest(&self, dir: &str) {
        let newest = self.target.list(dir).await.unwrap().pop().unwrap();
        self.target.delete(&newest.path).await.unwrap();
    }

    /// `--at latest` is refused, and the refusal names the state at this second.
    async fn assert_stops_are_too_few(&self, complete: u64) {
        let refusal = self.latest().await.unwrap_err().to_string();
        let advice = format!("`--at {}`", format_time(time(complete)));
        assert!(refusal.contains("stopped nodes") && refusal.ends_with(&advice), "{refusal}");
    }

    async fn assert_end_is_missing(&self) {
        let refusal = self.latest().await.unwrap_err().to_string();
        assert!(refusal.contains("newest writes of the archive are missing"), "{refusal}");
        assert_eq!(self.verify().await.1.len(), 1);
    }
}

#[test]
fn stops_extend_the_archive_while_enough_nodes_were_recording() {
    run(async {
        let fixture = Fixture::new(&[&ALL]).await;
        fixture.stop(1, 2, 12).await;
        fixture.assert_stops_are_too_few(10).await;
        for (node, ended, latest) in [(2, 14, 12), (3, 16, 14)] {
            fixture.stop(node, 2, ended).await;
            assert_eq!(fixture.latest().await, Ok(time(latest)), "after node {node}");
        }
        assert_eq!(fixture.verify().await, (3, Vec::new()));
    });
}

#[test]
fn stop_of_a_shard_that_reopened_its_series_does_not_continue_the_backup() {
    // The instances on the shards of nodes 1 and 2, with 0 for a missing shard. Node 1 stops first, at second 6.
    let latest = async |first, second| {
        let mut fixture = Fixture::new(&[]).await;
        let mut shards = vec![report(4, 5); 3];
        (7..).zip(&mut shards).for_each(|(instance, it)| it.archives[0].instance = instance);
        fixture.back_up(5, |_| shards.clone()).await;
        for (node, instances, ended) in [(1, first, 6), (2, second, 8), (3, [7, 8, 9], 8)] {
            let shards = instances.map(|instance| {
                let report = ShardReport { instance, ..report(0, ended) };
                let open = SuspendedJournal { sequence: 1, report, files: Vec::new() };
                let moment = moment(ended);
                let shard =
                    Suspended { log_end: 0, created_us: 0, moment, ended: Vec::new(), open };
                (instance != 0).then(|| (fixture.dir.path().to_owned(), shard))
            });
            let stopped = StoppedNode::new(1, node, SERIES.to_owned(), 7, shards.into());
            assert!(stopped.store(&fixture.target).await.unwrap());
        }
        fixture.latest().await
    };
    run(async {
        assert_eq!(latest([7, 8, 9], [7, 8, 9]).await, Ok(time(8)));
        assert_eq!(latest([7, 8, 9], [7, 8, 1]).await, Ok(time(6)));
        assert_eq!(latest([7, 8, 0], [7, 0, 9]).await, Ok(time(6)));
        assert_eq!(latest([7, 8, 0], [7, 0, 1]).await, Ok(time(5)), "only node 3 has shard 2");
    });
}

#[test]
fn reach_of_a_backup_ignores_a_gap_that_ended_before_it() {
    // Node 3 misses the rotation to journal 2, in which the backup ends.
    let shards = |node, sequence: u64, ended| {
        let open = sequence - u64::from((node, sequence) == (3, 2));
        let mut shard = ShardReport { opened_as: Some(open), ..report(10 * sequence - 10, ended) };
        shard.archives[0].sequence = open;
        vec![shard]
    };
    run(async {
        let mut fixture = Fixture::new(&[&[1]]).await;
        fixture.back_up(12, |node| shards(node, 2, 12)).await;
        for (sequence, ended) in [(2, 20), (3, 30)] {
            let (name, series) = (format!("{:016x}", moment(ended)), SERIES.to_owned());
            let step =
                document_of_shards(name, Position::new(series, sequence), &ALL, ended, |it| {
                    shards(it, sequence, ended)
                });
            heads::store(&fixture.target, ARCHIVE, heads::ARCHIVE_HEAD, &step).await.unwrap();
        }
        assert_eq!(crate::chain::reach(&fixture.target, &fixture.backup).await, Ok(Some(time(30))));
    });
}

#[test]
fn archive_continues_a_backup_only_with_enough_of_the_same_nodes() {
    run(async {
        // Another backup would not help while only one node records.
        for (nodes, expected) in [(&ALL[..], true), (&[1, 3], true), (&[2, 3], false), (&[3], true)]
        {
            let fixture = Fixture::new(&[nodes, nodes]).await;
            let position = Position::new("backup".to_owned(), 1);
            let backup = document(fixture.backup.name, position, &[1, 3], (4, 5));
            let first = Position::new(SERIES.to_owned(), 1);
            let found = crate::continuation::is_continued(&fixture.target, &backup, &first).await;
            assert_eq!(found, Ok(expected), "{nodes:?}");
            let second = fixture.target.list(ARCHIVE).await.unwrap().remove(1);
            fixture.target.delete(&second.path).await.unwrap();
            let found = crate::continuation::is_continued(&fixture.target, &backup, &first).await;
            assert_eq!(found, Ok(false), "a document is missing");
        }
    });
}

#[test]
fn stop_without_a_journal_shows_later_writes_than_an_earlier_stop_of_its_node() {
    run(async {
        // In the second archive, node 3 continues alone beyond the last stop of node 2.
        for steps in [&[&ALL[..], &[1, 2]][..], &[&ALL, &[1, 2], &[3], &[3]]] {
            let fixture = Fixture::new(steps).await;
            fixture.stop_without_journal(1, 3).await;
            fixture.stop(2, 3, 22).await;
            fixture.stop(1, 3, 24).await;
            assert_eq!(fixture.latest().await, Ok(time(22)), "{steps:?}");
            // Nodes 2 and 3 can have acknowledged writes after node 1 stopped.
            fixture.stop_without_journal(2, 28).await;
            fixture.assert_stops_are_too_few(22).await;
            fixture.delete_newest(STOPS).await;
            assert!(fixture.latest().await.is_err(), "{steps:?}");
        }
    });
}

#[test]
fn stop_after_a_crash_shows_later_writes_than_the_archive_has() {
    run(async {
        let fixture = Fixture::new(&[&ALL, &[2, 3], &[3]]).await;
        fixture.stop(2, 3, 22).await;
        assert_eq!(fixture.latest().await, Ok(time(22)));
        // Nodes 1 and 3 can have acknowledged writes before node 3 crashed and began a new instance.
        fixture.stop_instance(3, 8, 5, 45).await;
        fixture.assert_stops_are_too_few(22).await;
    });
}

#[test]
fn lost_stop_refuses_the_latest_state_unless_the_other_nodes_have_its_writes() {
    run(async {
        for case in 0..8 {
            let [is_empty, is_deleted, is_covered] = [1, 2, 4].map(|bit| case & bit != 0);
            let fixture = Fixture::new(&[&ALL]).await;
            fixture.stop(1, 2, 12).await;
            fixture.stop(2, 2, 14).await;
            // Nodes 1 and 3 can have acknowledged writes after node 1 restarted.
            match is_empty {
                true => fixture.stop_without_journal(1, 18).await,
                false => fixture.stop(1, 2, 18).await,
            }
            let lost = fixture.target.list(STOPS).await.unwrap().pop().unwrap().path;
            match is_deleted {
                true => fixture.target.delete(&lost).await.unwrap(),
                false => fixture.target.put(&lost, b"damaged".to_vec()).await.unwrap(),
            }
            if is_covered {
                fixture.stop(2, 2, 19).await;
                fixture.stop(3, 2, 19).await;
            }
            let latest = fixture.latest().await.map_err(|it| it.to_string());
            let name = format!("{:016x}-n1", moment(18));
            let advice = format!("`--at {}`", format_time(time(12)));
            match is_covered {
                true => assert_eq!(latest, Ok(time(19)), "case {case}"),
                false => assert!(
                    latest.as_ref().is_err_and(|it| it.contains(&name) && it.contains(&advice)),
                    "case {case}: {latest:?}"
                ),
            }
        }
    });
}

#[test]
fn head_of_a_lost_last_stop_refuses_the_latest_state() {
    run(async {
        // Node 1 may have restarted, acknowledged writes with node 3, and crashed.
        for has_later_gap in [false, true] {
            let fixture = Fixture::new(&[&ALL]).await;
            for (node, ended) in [(1, 12), (2, 14), (3, 18)] {
                fixture.stop(node, 2, ended).await;
            }
            if has_later_gap {
                let position = Position::new(SERIES.to_owned(), 2);
                let step = document(format!("{:016x}", moment(20)), position, &[], (10, 20));
                heads::store(&fixture.target, ARCHIVE, heads::ARCHIVE_HEAD, &step).await.unwrap();
            }
            assert_eq!(fixture.latest().await, Ok(time(14)));
            fixture.delete_newest(STOPS).await;
            fixture.assert_end_is_missing().await;
            let names = vec![("newer".to_owned(), "newer".to_owned())];
            let newer = RestoreOptions::new(None, Point::Latest, names);
            let refusal = plan(&fixture.target, &newer).await.err().unwrap().to_string();
            assert!(
                refusal.contains("no longer exists") && refusal.contains("`newer`"),
                "{refusal}"
            );
            fixture.target.delete("heads/stop-n3").await.unwrap();
            assert_eq!(fixture.latest().await, Ok(time(12)));
            let between = RestoreOptions::new(None, Point::Time(time(13)), Vec::new());
            let refusal = plan(&fixture.target, &between).await.err().unwrap().to_string();
            assert!(refusal.contains(" --at latest`"), "{refusal}");
        }
    });
}

#[test]
fn older_backup_is_not_used_with_a_stop_that_precedes_the_newest_backup() {
    run(async {
        let fixture = Fixture::new(&[&ALL]).await;
        fixture.stop(3, 2, 12).await;
        let name = fixture.add_backup(&[1, 2]).await;
        fixture.stop_without_journal(1, 18).await;
        fixture.stop(2, 2, 19).await;
        let latest = RestoreOptions::new(None, Point::Latest, Vec::new());
        // Node 3 may have restarted and acknowledged writes with node 1, which only the newer backup contains.
        let refusal = plan(&fixture.target, &latest).await.err().unwrap().to_string();
        assert!(refusal.contains(&format!("`--backup {name}`")), "{refusal}");
    });
}

#[test]
fn older_backup_is_not_used_for_an_earlier_state_after_a_gap() {
    run(async {
        let fixture = Fixture::new(&[&ALL]).await;
        fixture.stop(3, 2, 12).await;
        let name = fixture.add_backup(&[1, 2]).await;
        fixture.add_step_with_writes(2).await;
        let latest = RestoreOptions::new(None, Point::Latest, Vec::new());
        let refusal = plan(&fixture.target, &latest).await.map(|it| it.time_us).unwrap_err();
        assert!(refusal.to_string().contains(&format!("`--backup {name}`")), "{refusal}");
    });
}

#[test]
fn stop_is_not_the_end_of_a_node_that_has_started_again() {
    run(async {
        let fixture = Fixture::new(&[&ALL]).await;
        fixture.stop(3, 2, 12).await;
        fixture.stop_without_journal(1, 18).await;
        fixture.stop(2, 2, 19).await;
        fixture.restart(3, "archive-of-a-new-cluster").await;
        assert_eq!(fixture.latest().await, Ok(time(12)));
        // Nodes 1 and 3 can have acknowledged writes before both crashed.
        for _ in 0..2 {
            fixture.restart(3, SERIES).await;
            assert_eq!(list(&fixture.target, STOPS).await.unwrap().len(), 4);
        }
        fixture.assert_stops_are_too_few(12).await;
        fixture.stop(3, 2, 21).await;
        let (stopping, series) = (Session::stopped_by(|| true), [SERIES.to_owned()].into());
        record_restart(&fixture.target, &stopping, 3, &series).await.unwrap();
        assert_eq!(fixture.latest().await, Ok(time(19)));
    });
}

#[test]
fn stop_of_a_restarted_node_does_not_close_a_gap_with_writes() {
    run(async {
        let fixture = Fixture::new(&[&ALL]).await;
        fixture.stop(3, 2, 12).await;
        fixture.add_step_with_writes(2).await;
        assert_eq!(fixture.latest().await, Ok(time(12)));
        fixture.restart(3, SERIES).await;
        fixture.assert_stops_are_too_few(12).await;
    });
}

#[test]
fn stops_need_only_be_complete_for_the_wanted_namespaces() {
    run(async {
        // One node acknowledges each write of `events`, and node 3 has crashed.
        let mut fixture = Fixture::new(&[&ALL]).await;
        fixture.adjust = |report| {
            let (name, settings, quota) =
                ("events".into(), Settings::default(), Default::default());
            let events =
                StoredNamespace { id: 1, name, settings, quota, changes_ms: None, separate: false };
            let mut all = namespaces_at(&report.histories[0], u64::MAX).unwrap().1;
            all.insert(1, events);
            report.histories = vec![vec![Change::between(&BTreeMap::new(), &all, 2, time(11))]];
            report.quorums.push(Quorum { nodes: ALL.to_vec(), acks: 1, namespaces: [1].into() });
        };
        fixture.stop(1, 2, 12).await;
        fixture.stop(2, 2, 14).await;
        fixture.assert_stops_are_too_few(10).await;
        let latest = async |names: &[&str]| {
            let names = names.iter().map(|it| (it.to_string(), it.to_string())).collect();
            let options = RestoreOptions::new(None, Point::Latest, names);
            plan(&fixture.target, &options).await.map(|it| it.time_us).ok()
        };
        assert_eq!(latest(&["orders"]).await, Some(time(12)));
        assert_eq!(latest(&["orders", "events"]).await, None);
    });
}

#[test]
fn time_of_a_stop_stays_restorable_after_a_restart_with_an_unchecked_clock() {
    run(async {
        let mut fixture = Fixture::new(&[&ALL]).await;
        fixture.stop(1, 2, 12).await;
        fixture.stop(2, 2, 14).await;
        fixture.adjust = |report| report.is_timed = false;
        fixture.stop(3, 2, 16).await;
        fixture.stop(2, 2, 18).await;
        let options = RestoreOptions::new(None, Point::Time(time(12)), Vec::new());
        assert_eq!(plan(&fixture.target, &options).await.map(|it| it.time_us), Ok(time(12)));
    });
}

#[test]
fn stops_make_their_own_time_restorable_but_not_that_of_an_untimed_step_before_them() {
    run(async {
        for has_later_gap in [false, true] {
            let fixture = Fixture::new(&[&ALL]).await;
            fixture.add_step(2, &ALL, false).await;
            fixture.stop(1, 3, 22).await;
            fixture.stop(2, 3, 24).await;
            if has_later_gap {
                fixture.add_step(3, &[], true).await;
                fixture.add_step(4, &ALL, true).await;
            }
            for second in [15, 22] {
                let options = RestoreOptions::new(None, Point::Time(time(second)), Vec::new());
                let is_restored = plan(&fixture.target, &options).await.is_ok();
                assert_eq!(is_restored, second == 22, "{second}, {has_later_gap}");
            }
        }
    });
}

#[test]
fn lost_record_of_a_restart_still_refuses_the_latest_state() {
    run(async {
        let fixture = Fixture::new(&[&ALL]).await;
        for (node, ended) in [(1, 12), (2, 14), (3, 16)] {
            fixture.stop(node, 2, ended).await;
        }
        fixture.restart(1, SERIES).await;
        fixture.restart(2, SERIES).await;
        let record = &list(&fixture.target, STOPS).await.unwrap()[1];
        fixture.target.delete(&record.path).await.unwrap();
        fixture.assert_stops_are_too_few(14).await;
    });
}

#[test]
fn refusal_for_an_incomplete_backup_names_the_last_complete_state() {
    run(async {
        let fixture = Fixture::new(&[&ALL]).await;
        fixture.add_backup(&[3]).await;
        let latest = RestoreOptions::new(None, Point::Latest, Vec::new());
        let refusal = plan(&fixture.target, &latest).await.err().unwrap().to_string();
        let advice = format!("`--at {}`", format_time(time(10)));
        assert!(refusal.contains("is incomplete") && refusal.ends_with(&advice), "{refusal}");
    });
}

#[test]
fn stop_within_a_final_gap_refuses_the_latest_state() {
    run(async {
        for is_empty in [false, true] {
            let fixture = Fixture::new(&[&ALL, &[]]).await;
            fixture.stop_without_journal(3, 8).await;
            assert_eq!(fixture.latest().await, Ok(time(10)), "nothing shows later writes");
            match is_empty {
                true => fixture.stop_without_journal(1, 12).await,
                false => fixture.stop(1, 2, 12).await,
            }
            fixture.assert_stops_are_too_few(10).await;
        }
    });
}

#[test]
fn last_state_of_a_cluster_that_was_stopped_node_by_node_stays_restorable() {
    run(async {
        // Node 3 has crashed, or the sweep has deleted its stop.
        for (second_step, sequence, last) in [(&[2, 3][..], 3, 27), (&[3], 2, 17)] {
            let fixture = Fixture::new(&[&ALL, second_step, &[3], &[3], &ALL, &ALL]).await;
            fixture.stop(1, 2, 12).await;
            fixture.stop(2, sequence, last).await;
            for second in [last, last + 1] {
                let options = RestoreOptions::new(None, Point::Time(time(second)), Vec::new());
                assert_eq!(
                    plan(&fixture.target, &options).await.is_ok(),
                    second == last,
                    "{second}"
                );
            }
        }
    });
}

#[test]
fn stops_are_restored_after_a_transfer_of_the_target() {
    run(async {
        let fixture = Fixture::new(&[&ALL]).await;
        fixture.stop(1, 2, 12).await;
        fixture.stop(2, 2, 14).await;
        let position = Position::new("archive-2".to_owned(), 1);
        let mut step = document(format!("{:016x}", moment(60)), position, &ALL, (50, 60));
        step.cluster = format!("{:032x}", 2);
        heads::store(&fixture.target, ARCHIVE, heads::ARCHIVE_HEAD, &step).await.unwrap();
        fixture.restart(1, SERIES).await;
        assert_eq!(list(&fixture.target, STOPS).await.unwrap().len(), 2, "only the owner writes");
        assert_eq!(fixture.latest().await, Ok(time(12)));
    });
}

#[test]
fn stops_reveal_missing_documents_without_the_heads() {
    run(async {
        for lost in [ARCHIVE, STOPS] {
            let fixture = Fixture::new(&[&ALL, &ALL, &ALL]).await;
            fixture.stop(1, 4, 32).await;
            fixture.stop(2, 4, 34).await;
            for dir in ["heads", lost] {
                for listed in fixture.target.list(dir).await.unwrap() {
                    fixture.target.delete(&listed.path).await.unwrap();
                }
            }
            fixture.assert_end_is_missing().await;
        }
    });
}

#[test]
fn stops_close_the_gap_of_a_cluster_that_was_stopped_node_by_node() {
    run(async {
        let fixture = Fixture::new(&[&ALL, &[2, 3], &[3], &[3]]).await;
        fixture.stop(1, 2, 12).await;
        fixture.stop(3, 5, 45).await;
        // Node 2 may have crashed.
        fixture.assert_stops_are_too_few(20).await;
        fixture.stop(2, 3, 27).await;
        assert_eq!(fixture.latest().await, Ok(time(27)));
    });
}

#[test]
fn stop_without_a_journal_shows_later_writes_until_other_nodes_have_stored_them() {
    run(async {
        let fixture = Fixture::new(&[&ALL, &ALL]).await;
        fixture.stop_without_journal(3, 15).await;
        assert_eq!(fixture.latest().await, Ok(time(20)), "the archive has passed that stop");
        fixture.stop_without_journal(3, 28).await;
        fixture.assert_stops_are_too_few(20).await;
        fixture.stop(1, 3, 26).await;
        fixture.stop(2, 3, 27).await;
        assert_eq!(fixture.latest().await, Ok(time(26)));
        assert_eq!(fixture.verify().await.1, [""; 0]);
    });
}

#[test]
fn stops_are_deleted_once_the_archive_has_passed_them() {
    run(async {
        let fixture = Fixture::new(&[&ALL, &ALL, &ALL]).await;
        fixture.stop(1, 2, 12).await;
        fixture.stop(2, 4, 32).await;
        fixture.stop_without_journal(3, 13).await;
        let position = Position::new(SERIES.to_owned(), 3);
        sweep(&fixture.target, &fixture.backup.author(), &position, 1, moment(30)).await.unwrap();
        for dir in [STOPS, "tails"] {
            let left = fixture.target.list(dir).await.unwrap();
            assert!(left.len() == 1 && left[0].path.contains("-n2"), "{dir}");
        }
        fixture.assert_stops_are_too_few(30).await;
    });
}

#[test]
fn missing_newest_documents_are_detected() {
    run(async {
        let fixture = Fixture::new(&[&ALL, &ALL]).await;
        assert_eq!(fixture.latest().await, Ok(time(20)));
        for _ in 0..3 {
            fixture.delete_newest(ARCHIVE).await;
            fixture.assert_end_is_missing().await;
        }

        let fixture = Fixture::new(&[&ALL]).await;
        fixture.stop(1, 2, 12).await;
        fixture.stop(2, 2, 14).await;
        fixture.delete_newest(STOPS).await;
        fixture.assert_end_is_missing().await;
    });
}

#[test]
fn files_of_later_steps_reveal_missing_documents_of_an_earlier_release() {
    run(async {
        let fixture = Fixture::new(&[&ALL]).await;
        fixture.delete_newest("heads").await;
        fixture.target.put("tails/archive-1-2/n1-s0/a.gz", vec![1]).await.unwrap();
        assert_eq!(fixture.latest().await, Ok(time(10)), "step 2 may be under way");
        fixture.target.put("tails/archive-1-3/n1-s0/a.gz", vec![1]).await.unwrap();
        fixture.assert_end_is_missing().await;
    });
}

#[test]
fn stops_stay_restorable_when_the_archive_continues_with_a_gap() {
    run(async {
        let fixture = Fixture::new(&[&ALL]).await;
        let (target, backup) = (&fixture.target, &fixture.backup);
        fixture.stop(1, 2, 12).await;
        fixture.stop(2, 2, 14).await;
        for (sequence, nodes) in [(2, &[][..]), (3, &ALL), (4, &ALL)] {
            let (position, ended) = (Position::new(SERIES.to_owned(), sequence), 10 * sequence);
            let step =
                document(format!("{:016x}", moment(ended)), position, nodes, (ended - 10, ended));
            heads::store(target, ARCHIVE, heads::ARCHIVE_HEAD, &step).await.unwrap();
        }
        // The sweep judges the age of a backup by its name.
        let old = Backup::new("2024-01-02T00-00-00Z".to_owned());
        old.store(target, BACKUPS).await.unwrap();
        let position = Position::new(SERIES.to_owned(), 4);
        sweep(target, &backup.author(), &position, 3, moment(40)).await.unwrap();
        target.delete(&list(target, BACKUPS).await.unwrap()[0].path).await.unwrap();
        fixture.stop(1, 5, 42).await;

        assert_eq!(crate::chain::reach(target, backup).await, Ok(Some(time(12))));
        let refusal = fixture.latest().await.unwrap_err().to_string();
        assert!(refusal.contains(&format!("`--at {}`", format_time(time(12)))), "{refusal}");
        for (second, is_restored) in [(12, true), (13, false), (35, false)] {
            let options = RestoreOptions::new(None, Point::Time(time(second)), Vec::new());
            assert_eq!(plan(target, &options).await.is_ok(), is_restored, "{second}");
        }
        sweep(target, &backup.author(), &position, 3, moment(40)).await.unwrap();
        assert_eq!(list(target, STOPS).await.unwrap().len(), 1, "no backup precedes the others");
    });
}

#[test]
fn stops_stay_restorable_after_a_cluster_with_the_same_id_has_received_the_target() {
    run(async {
        for has_new_series in [false, true] {
            let fixture = Fixture::new(&[&ALL]).await;
            fixture.stop(1, 2, 12).await;
            fixture.stop(2, 2, 14).await;
            fixture.stop_instance(1, 8, 3, 32).await;
            fixture.stop_instance(2, 8, 3, 34).await;
            if has_new_series {
                let position = Position::new("archive-2".to_owned(), 1);
                let step = document(format!("{:016x}", moment(60)), position, &ALL, (50, 60));
                heads::store(&fixture.target, ARCHIVE, heads::ARCHIVE_HEAD, &step).await.unwrap();
            }
            let (target, backup) = (&fixture.target, &fixture.backup);
            assert_eq!(crate::chain::reach(target, backup).await, Ok(Some(time(12))));
            let refusal = fixture.latest().await.unwrap_err().to_string();
            assert!(refusal.contains(&format!("`--at {}`", format_time(time(12)))), "{refusal}");
            for (second, is_restored) in [(12, true), (13, false)] {
                let options = RestoreOptions::new(None, Point::Time(time(second)), Vec::new());
                assert_eq!(plan(target, &options).await.is_ok(), is_restored, "{second}");
            }
        }
    });
}

#[test]
fn stop_without_writes_shows_that_its_node_has_lost_a_journal() {
    run(async {
        for (steps, complete) in [(&[][..], 5), (&[&ALL[..]], 10), (&[&ALL, &[]], 10)] {
            for instance in [7, 8] {
                let fixture = Fixture::new(steps).await;
                let report = ShardReport { instance, ..report(20, 22) };
                let open = SuspendedJournal { sequence: 3, report, files: Vec::new() };
                let moment = moment(22);
                let shard =
                    Suspended { log_end: 0, created_us: 0, moment, ended: Vec::new(), open };
                let shards = vec![Some((fixture.dir.path().to_owned(), shard))];
                let stopped = StoppedNode::new(1, 1, SERIES.to_owned(), instance, shards);
                assert!(stopped.store(&fixture.target).await.unwrap());
                let latest = fixture.latest().await.ok();
                assert_eq!(latest, (instance == 7).then(|| time(complete)), "{steps:?}");
            }
        }
    });
}

#[test]
fn namespace_that_may_have_been_created_in_a_gap_is_not_only_reported_as_unknown() {
    run(async {
        let names = vec![("new".to_owned(), "new".to_owned())];
        let options = RestoreOptions::new(None, Point::Latest, names);
        for (steps, cause) in [(&[&ALL[..], &[], &ALL][..], "gap"), (&[&ALL], "stopped nodes")] {
            let fixture = Fixture::new(steps).await;
            fixture.stop_without_journal(1, 12).await;
            let refusal = plan(&fixture.target, &options).await.err().unwrap().to_string();
            assert!(refusal.contains(cause) && refusal.contains("`new`"), "{refusal}");
        }
    });
}

#[test]
fn crash_is_recorded_only_by_the_owner_and_until_the_next_step() {
    run(async {
        let fixture = Fixture::new(&[&ALL]).await;
        for (series, is_refused) in [("archive-2", false), (SERIES, true)] {
            let series = [series.to_owned()].into();
            record_crash(&fixture.target, &fixture.backup.cluster, 1, &series).await.unwrap();
            assert_eq!(fixture.latest().await.is_err(), is_refused, "{series:?}");
        }
        fixture.add_step(2, &ALL, true).await;
        assert_eq!(fixture.latest().await, Ok(time(20)));
    });
}

#[test]
fn users_are_those_of_the_next_stop_of_the_series_unless_they_are_outdated() {
    let backup = document(String::new(), Position::new("backup".to_owned(), 1), &ALL, (4, 5));
    let users = |epoch: u64| UserSet { users_base64: epoch.to_string(), ..UserSet::default() };
    let stop = |(series, ended, epoch): (&str, u64, u64)| {
        let position = Position::new(series.to_owned(), 2);
        let mut stop = document(String::new(), position, &[1], (10, ended));
        (stop.users_epoch, stop.users) = (Some(epoch), Some(users(epoch)));
        stop
    };
    let sample =
        |second, epoch| Sample { at_us: time(second), users: users(epoch), epoch: Some(epoch) };
    let stops = [(SERIES, 12, 6), ("archive-2", 13, 20), (SERIES, 14, 4), (SERIES, 16, 7)];
    for (second, before, after) in [(9, 5, 6), (11, 5, 6), (13, 6, 7), (17, 7, 9)] {
        let mut found = UsersAt { before: sample(8, 5), after: Some(sample(40, 9)), newest: None };
        found.add_stops(stops.map(stop).into(), &backup, time(second));
        let found = (found.before.users, found.after.unwrap().users);
        assert_eq!(found, (users(before), users(after)), "{second}");
    }
    for (recorded, after) in [(20, 9), (60, 5)] {
        let mut found =
            UsersAt { before: sample(8, 5), after: Some(sample(recorded, 9)), newest: None };
        found.add_stops(vec![stop((SERIES, 15, 5))], &backup, time(14));
        assert_eq!(found.after.unwrap().users, users(after), "{recorded}");
    }
    let mut found = UsersAt { before: sample(8, 5), after: None, newest: Some(sample(10, 5)) };
    found.add_stops(stops.map(stop).into(), &backup, time(9));
    assert_eq!(found.newest.as_ref().unwrap().users, users(7));
    assert_eq!(found.after.as_ref().unwrap().users, users(6));

    let mut untimed = stop((SERIES, 18, 8));
    untimed.interval.as_mut().unwrap().times = None;
    found.add_stops(vec![untimed], &backup, time(9));
    found.choose_newest(time(9));
    assert_eq!(found.after.unwrap().users, users(8));
}

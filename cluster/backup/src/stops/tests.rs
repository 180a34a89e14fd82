//! The end of a constructed archive of three nodes: with stops, and with missing files.

use annulus_engine::model::{Timestamp, WallMicros};
use annulus_node::metadata::namespaces::Settings;
use indicatif::ProgressBar;

use super::*;
use crate::history::{Change, Quorum};
use crate::manifest::{ARCHIVE, format_time};
use crate::plan::{RestoreOptions, plan};
use crate::recorder::{OpenArchive, ShardReport, SuspendedJournal};
use crate::selection::Point;
use crate::testing::{open_target, run};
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
    let rotated = Rotated { moment: moment(ended), wall_us: time(ended), age_us: 0 };
    let reports = nodes.iter().map(|it| NodeReport::new(*it, rotated, vec![report(began, ended)]));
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
}

impl Fixture {
    async fn new(steps: &[&[u32]]) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let (target, name) = (open_target(dir.path(), true), "2026-01-01T00-00-00Z".to_owned());
        let backup = document(name, Position::new("backup".to_owned(), 1), &ALL, (4, 5));
        backup.store(&target, BACKUPS).await.unwrap();
        for (sequence, nodes) in (0u64..).zip([&[][..]].iter().chain(steps)) {
            let (position, ended) = (Position::new(SERIES.to_owned(), sequence), 10 * sequence);
            let name = format!("{:016x}", moment(ended));
            let step = document(name, position, nodes, (ended.saturating_sub(10), ended));
            heads::store(&target, ARCHIVE, heads::ARCHIVE_HEAD, &step).await.unwrap();
        }
        std::fs::create_dir(dir.path().join(JOURNAL_DIR)).unwrap();
        Fixture { dir, target, backup }
    }

    /// Stops a node at this second, with one file in its journal `sequence`.
    async fn stop(&self, node: u32, sequence: u64, ended: u64) {
        let name = format!("{sequence}-{node}.jnl");
        let without_entries = b"ANNJRNL1\0\0\0\0\0\0\0\0";
        std::fs::write(self.dir.path().join(JOURNAL_DIR).join(&name), without_entries).unwrap();
        let report = report(10 * sequence - 10, ended);
        let instance = report.instance;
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
fn stops_are_restored_after_a_transfer_of_the_target() {
    run(async {
        let fixture = Fixture::new(&[&ALL]).await;
        fixture.stop(1, 2, 12).await;
        fixture.stop(2, 2, 14).await;
        let position = Position::new("archive-2".to_owned(), 1);
        let mut step = document(format!("{:016x}", moment(60)), position, &ALL, (50, 60));
        step.cluster = format!("{:032x}", 2);
        heads::store(&fixture.target, ARCHIVE, heads::ARCHIVE_HEAD, &step).await.unwrap();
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
        sweep(&fixture.target, &fixture.backup.cluster, &position, 1, moment(30)).await.unwrap();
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
        sweep(target, &backup.cluster, &position, 3, moment(40)).await.unwrap();
        target.delete(&list(target, BACKUPS).await.unwrap()[0].path).await.unwrap();
        fixture.stop(1, 5, 42).await;

        assert_eq!(crate::chain::reach(target, backup).await, Ok(Some(time(12))));
        let refusal = fixture.latest().await.unwrap_err().to_string();
        assert!(refusal.contains(&format!("`--at {}`", format_time(time(12)))), "{refusal}");
        for (second, is_restored) in [(12, true), (13, false), (35, false)] {
            let options = RestoreOptions::new(None, Point::Time(time(second)), Vec::new());
            assert_eq!(plan(target, &options).await.is_ok(), is_restored, "{second}");
        }
        sweep(target, &backup.cluster, &position, 3, moment(40)).await.unwrap();
        assert_eq!(list(target, STOPS).await.unwrap().len(), 1, "no backup precedes the others");
    });
}

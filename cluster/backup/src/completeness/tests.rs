//! Backups and archives of three nodes, with the namespaces `orders` (two acknowledgements) and `cache` (one).

use std::time::Duration;

use annulus_node::internal::LossReport;

use super::*;
use crate::archive::link;
use crate::catalog::Catalog;
use crate::manifest::{self, ARCHIVE, BACKUPS, Backup};
use crate::plan::{RestoreOptions, plan};
use crate::retention;
use crate::selection::Point;
use crate::selection::tests::{archive, backup_of, time};
use crate::testing::{open_target, run};

const CLUSTER: &str = "a";

fn document(sequence: u64, interval: Interval) -> Backup {
    let mut backup = Backup::new(format!("2026-01-01T00-00-{sequence:02}Z"));
    (backup.sequence, backup.begun_us) = (Some(sequence), Some(time(sequence)));
    backup.cluster = CLUSTER.to_owned();
    backup.set_backup_interval(interval);
    backup
}

#[test]
fn backup_needs_one_complete_namespace_and_earlier_releases_read_only_complete_ones() {
    let version =
        |nodes| serde_json::to_value(document(1, backup_of(nodes))).unwrap()["version"].take();
    assert_eq!([version(&[1, 2, 3]), version(&[1, 2])], [2, 3]);
    assert_eq!(document(1, backup_of(&[1, 2])).incomplete_namespaces(), ["cache"]);
    assert!(Required::AnyNamespace.check(&backup_of(&[1, 2])).is_ok());
    assert!(Required::AllNamespaces.check(&backup_of(&[1, 2])).is_err());
    assert!(Required::AnyNamespace.check(&backup_of(&[1])).is_err());
}

#[test]
fn last_complete_backup_of_each_namespace_is_irreplaceable() {
    let [a, b] = ["a", "b"].map(|name| vec![name.to_owned()]);
    let both = [&a[..], &b[..]].concat();
    assert_eq!(irreplaceable(&[&[], &[], &a, &b, &both, &both]), [1, 2, 3].into());
    assert_eq!(irreplaceable(&[&[], &a, &[]]), [2].into());
    assert_eq!(irreplaceable(&[&a, &a]), [].into());
}

#[test]
fn retention_keeps_a_complete_backup_until_there_is_another() {
    let dir = tempfile::tempdir().unwrap();
    let target = open_target(dir.path(), false);
    let kept_after = async |sequence, nodes: &[u32]| {
        let newest = document(sequence, backup_of(nodes));
        newest.store(&target, BACKUPS).await.unwrap();
        let listing = Catalog::default().read(&target).await.unwrap();
        retention::apply(&target, &listing, &newest, Some(Duration::ZERO)).await.unwrap();
        let listing = Catalog::default().read(&target).await.unwrap();
        listing.store_cache(&target).await.unwrap();
        Vec::from_iter(listing.backups.iter().map(|it| it.sequence))
    };
    run(async {
        assert_eq!(kept_after(1, &[1, 2, 3]).await, [1]);
        assert_eq!(kept_after(2, &[1, 2]).await, [1, 2]);
        assert_eq!(kept_after(3, &[1, 2]).await, [1, 3]);
        assert_eq!(kept_after(4, &[1, 2, 3]).await, [4]);
    });
}

fn loss_in(namespace: &str, epoch: u64, is_accepted: bool) -> LossReport {
    let report = serde_json::json!({ "cause": "damaged_replicas", "nodes": [1, 2],
        "namespaces": [namespace], "found_at_ms": 1, "epoch": epoch, "is_accepted": is_accepted });
    serde_json::from_value(report).unwrap()
}

#[test]
fn recorded_loss_damages_a_backup_until_it_is_accepted() {
    let damaged = |nodes: &[u32], losses: &[LossReport]| {
        let mut backup = document(1, backup_of(nodes));
        backup.note_recorded_losses(losses);
        backup.damaged_namespaces
    };
    let pending = [loss_in("cache", 7, false), loss_in("cache", 8, false)];
    assert_eq!(damaged(&[1, 2, 3], &pending), ["cache"]);
    assert!(damaged(&[1, 2], &pending).is_empty(), "`cache` is incomplete instead");
    assert!(damaged(&[1, 2, 3], &[loss_in("cache", 7, true)]).is_empty());
}

#[test]
fn retention_keeps_the_last_exact_backup_before_each_recorded_loss() {
    let dir = tempfile::tempdir().unwrap();
    let target = open_target(dir.path(), false);
    let kept_after = async |sequence: u64, losses: Vec<LossReport>| {
        let mut newest = document(sequence, backup_of(&[1, 2, 3]));
        newest.note_recorded_losses(&losses);
        newest.store(&target, BACKUPS).await.unwrap();
        let listing = Catalog::default().read(&target).await.unwrap();
        retention::apply(&target, &listing, &newest, Some(Duration::ZERO)).await.unwrap();
        let listing = Catalog::default().read(&target).await.unwrap();
        listing.store_cache(&target).await.unwrap();
        Vec::from_iter(listing.backups.iter().map(|it| it.sequence))
    };
    let delete = async |sequence: u64| {
        let name = format!("2026-01-01T00-00-{sequence:02}Z");
        let entry = manifest::find_entry(&target, &name).await.unwrap();
        target.delete(&entry.path).await.unwrap();
    };
    let first = || loss_in("orders", 7, true);
    let both = |epoch: u64, is_accepted: bool| vec![first(), loss_in("orders", epoch, is_accepted)];
    run(async {
        assert_eq!(kept_after(1, Vec::new()).await, [1]);
        // The loss was found and accepted between two backups.
        assert_eq!(kept_after(2, vec![first()]).await, [1, 2]);
        assert_eq!(kept_after(3, vec![first()]).await, [1, 2, 3]);
        delete(2).await;
        assert_eq!(kept_after(4, vec![first()]).await, [1, 3, 4]);
        delete(1).await;
        // A new namespace in the range of the known loss has lost nothing.
        assert_eq!(kept_after(5, vec![first(), loss_in("cache", 7, true)]).await, [5]);

        // A second loss grows before it is accepted.
        assert_eq!(kept_after(6, both(8, false)).await, [5, 6]);
        assert_eq!(kept_after(7, both(9, false)).await, [5, 6, 7]);
        assert_eq!(kept_after(8, both(9, true)).await, [5, 6, 7, 8]);
        assert_eq!(kept_after(9, both(9, true)).await, [5, 6, 7, 9]);
        delete(5).await;
        assert_eq!(kept_after(10, both(9, true)).await, [10]);
    });
}

#[test]
fn restore_to_a_time_never_starts_from_a_backup_that_lacks_a_wanted_namespace() {
    let dir = tempfile::tempdir().unwrap();
    let target = open_target(dir.path(), false);
    let base = async |point, names: &[&str]| {
        let names = names.iter().map(|it| ((*it).to_owned(), (*it).to_owned())).collect();
        let planned = plan(&target, &RestoreOptions::new(None, point, names)).await;
        planned.ok().and_then(|plan| plan.backup.sequence)
    };
    run(async {
        document(1, backup_of(&[1, 2, 3])).store(&target, BACKUPS).await.unwrap();
        document(2, backup_of(&[1, 2])).store(&target, BACKUPS).await.unwrap();
        assert_eq!(base(Point::Backup, &[]).await, Some(2));
        assert_eq!(base(Point::Latest, &["orders"]).await, Some(2));
        // The older backup lacks newer writes to `orders`.
        assert_eq!(base(Point::Latest, &[]).await, None);

        for (moment, interval) in (1..).zip(archive(2, |_, report| Some(report))) {
            let mut step = Backup::new(format!("{moment:016x}"));
            (step.cluster, step.moment) = (CLUSTER.to_owned(), moment);
            step.set_interval(interval);
            step.store(&target, ARCHIVE).await.unwrap();
        }
        for point in [Point::Latest, Point::Time(time(15))] {
            assert_eq!(base(point, &["orders"]).await, Some(2));
            assert_eq!((base(point, &[]).await, base(point, &["cache"]).await), (Some(1), Some(1)));
        }
        let older = manifest::list(&target, BACKUPS).await.unwrap().remove(0);
        target.delete(&older.path).await.unwrap();
        assert_eq!(base(Point::Time(time(15)), &["cache"]).await, None);
    });
}

#[test]
fn restore_to_a_time_prefers_an_exact_backup_whose_archive_reaches_it() {
    let dir = tempfile::tempdir().unwrap();
    let target = open_target(dir.path(), false);
    let base = async |point, name: &str| {
        let options = RestoreOptions::new(None, point, vec![(name.to_owned(), name.to_owned())]);
        plan(&target, &options).await.unwrap().backup.sequence.unwrap()
    };
    run(async {
        document(1, backup_of(&[1, 2, 3])).store(&target, BACKUPS).await.unwrap();
        let mut damaged = document(2, backup_of(&[1, 2, 3]));
        damaged.damaged_namespaces = vec!["cache".to_owned()];
        damaged.store(&target, BACKUPS).await.unwrap();
        for (moment, interval) in (1..).zip(archive(2, |_, report| Some(report))) {
            let mut step = Backup::new(format!("{moment:016x}"));
            (step.cluster, step.moment) = (CLUSTER.to_owned(), moment);
            step.set_interval(interval);
            step.store(&target, ARCHIVE).await.unwrap();
        }
        for point in [Point::Latest, Point::Time(time(15))] {
            assert_eq!((base(point, "orders").await, base(point, "cache").await), (2, 1));
        }
        assert_eq!(base(Point::Backup, "cache").await, 2);
    });
}

#[test]
fn older_backup_leads_past_a_newer_one_that_the_archive_cannot_continue() {
    let dir = tempfile::tempdir().unwrap();
    let target = open_target(dir.path(), false);
    let names = vec![("orders".to_owned(), "orders".to_owned())];
    let options = |point| RestoreOptions::new(None, point, names.clone());
    let is_missing = |step, node| matches!((step, node), (1, 2) | (3, 1 | 2));
    let intervals = archive(4, |step, it| Some(it).filter(|it| !is_missing(step, it.node)));
    let store = async |moment: u8| {
        let mut step = Backup::new(format!("{moment:016x}"));
        (step.cluster, step.moment) = (CLUSTER.to_owned(), moment.into());
        step.set_interval(intervals[usize::from(moment) - 1].clone());
        step.store(&target, ARCHIVE).await.unwrap();
    };
    run(async {
        document(1, backup_of(&[1, 2, 3])).store(&target, BACKUPS).await.unwrap();
        document(2, backup_of(&[1, 2])).store(&target, BACKUPS).await.unwrap();
        store(1).await;
        store(2).await;
        assert_eq!(plan(&target, &options(Point::Latest)).await.unwrap().time_us, time(20));
        store(3).await;
        store(4).await;
        for point in [Point::Latest, Point::Time(time(35)), Point::Time(time(45))] {
            let error = plan(&target, &options(point)).await.err().unwrap().to_string();
            assert!(error.contains(&manifest::format_time(time(20))), "{error}");
        }
    });
}

#[test]
fn lasting_gap_in_one_namespace_causes_backups_only_at_its_start_and_end() {
    let is_down = |sequence, node| node == 3 && (3..=6).contains(&sequence);
    let intervals = archive(8, |sequence, it| Some(it).filter(|it| !is_down(sequence, it.node)));
    let (mut last, mut unbroken_from) = (None, Vec::new());
    for interval in intervals {
        let (mut step, link) = (Backup::new(String::new()), link(last.as_ref(), &interval, 0));
        unbroken_from.push(link.unbroken_from);
        step.link = Some(link);
        step.set_interval(interval);
        last = Some(step);
    }
    assert_eq!(unbroken_from, [2, 2, 4, 4, 4, 4, 8, 8]);
}

#[test]
fn last_intact_backup_before_damage_is_found_whatever_follows() {
    // One word for each backup. A small letter is an incomplete namespace, and a capital is a damaged one.
    let onsets = |backups: &str| {
        let names = |is_listed: fn(&char) -> bool| {
            let name = |letter: char| letter.to_ascii_lowercase().to_string();
            let of_backup = |word: &str| Vec::from_iter(word.chars().filter(is_listed).map(name));
            Vec::from_iter(backups.split(' ').map(of_backup))
        };
        let (incomplete, damaged) =
            (names(char::is_ascii_lowercase), names(char::is_ascii_uppercase));
        let onsets = damage_onsets(
            &Vec::from_iter(incomplete.iter().map(Vec::as_slice)),
            &Vec::from_iter(damaged.iter().map(Vec::as_slice)),
        );
        Vec::from_iter(onsets.iter().map(|it| (it.intact, it.first_damaged)))
    };
    assert_eq!(onsets("- a -"), []);
    assert_eq!(onsets("A A -"), []);
    assert_eq!(onsets("- - A A - -"), [(1, 2)]);
    assert_eq!(onsets("- a A -"), [(0, 2)]);
    assert_eq!(onsets("- A - A"), [(0, 1), (2, 3)]);
    assert_eq!(onsets("- A AB"), [(0, 1), (0, 2), (1, 2)]);
}

//! Backups of three nodes, with the namespaces `orders` (two acknowledgements) and `cache` (one).

use annulus_engine::model::{OriginId, SeenSet, Timestamp};

use super::*;
use crate::holes::{Hole, Partition};
use crate::selection::tests::backup_of;

const EXACT: [&str; 0] = [];
const BOTH: [&str; 2] = ["orders", "cache"];

/// Some eighths of the namespaces' placement group.
fn eighths(first: u32, last: u32) -> TokenRange {
    TokenRange { first: PartitionId(first).range(6).first, last: PartitionId(last).range(6).last }
}

/// A node that has seen the writes up to a timestamp, and has holes up to the timestamp 5.
fn page(node: u32, seen_until: u64, holes: &[TokenRange]) -> Page {
    let mut seen = SeenSet::new();
    seen.void_up_to(OriginId(9), seen_until, Timestamp(seen_until));
    let partition = Partition { range: eighths(0, 7), incarnation: 1, base: seen.base(), seen };
    let holes = holes.iter().map(|range| Hole::new(*range, Timestamp(5))).collect();
    Page { node, partitions: vec![partition], holes }
}

/// `amnesia` lists nodes, each with one of its two shards.
fn damaged(pages: &[Page], amnesia: &[(u32, u32)]) -> Vec<String> {
    let mut backup = Backup::new(String::new());
    backup.partition_bits = 6;
    backup.set_backup_interval(backup_of(&Vec::from_iter(pages.iter().map(|page| page.node))));
    amnesia.iter().for_each(|(node, shard)| backup.amnesia.insert(*node, *shard, 2));
    backup.damaged_names(&Flaws { pages: pages.to_vec(), ..Flaws::default() })
}

#[test]
fn hole_counts_only_if_no_intact_replica_has_seen_its_writes() {
    let hole = [eighths(1, 2)];
    assert_eq!(damaged(&[page(1, 9, &hole), page(2, 9, &hole), page(3, 5, &[])], &[]), EXACT);
    assert_eq!(damaged(&[page(1, 9, &hole), page(2, 9, &hole), page(3, 4, &[])], &[]), BOTH);
    assert_eq!(damaged(&[page(1, 9, &hole), page(2, 4, &[]), page(3, 4, &[])], &[]), ["cache"]);
    let apart = [page(1, 9, &hole), page(2, 9, &[eighths(3, 4)]), page(3, 0, &[])];
    assert_eq!(damaged(&apart, &[]), EXACT);
    // The absent node makes `cache` incomplete instead.
    assert_eq!(damaged(&[page(1, 9, &hole), page(2, 9, &[])], &[]), EXACT);
    assert_eq!(damaged(&[page(1, 9, &hole), page(2, 4, &[])], &[]), ["orders"]);
}

#[test]
fn amnesia_adds_to_the_holes_and_the_absent_nodes_of_its_own_keys() {
    let beside = |hole| [page(1, 9, &[hole]), page(2, 4, &[]), page(3, 0, &[])];
    assert_eq!(damaged(&beside(eighths(1, 3)), &[(3, 1)]), ["cache"]);
    assert_eq!(damaged(&beside(eighths(1, 4)), &[(3, 1)]), BOTH);
    let intact = [1, 2, 3].map(|node| page(node, 9, &[]));
    assert_eq!(damaged(&intact, &[(2, 0), (3, 1)]), ["cache"]);
    assert_eq!(damaged(&intact, &[(2, 1), (3, 1)]), BOTH);
    assert_eq!(damaged(&intact[..2], &[(2, 0)]), ["orders"]);
}

#[test]
fn no_replica_vouches_for_a_damaged_log() {
    let mut pages = [page(1, 9, &[eighths(0, 7)]), page(2, 9, &[])];
    pages[0].holes[0].has_amnesia = true;
    assert_eq!(damaged(&pages, &[]), ["orders"]);
}

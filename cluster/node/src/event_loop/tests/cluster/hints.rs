//! What a fallback replica reports and counts of its hints.

use annulus_cluster::anti_entropy::Census;

use super::*;

#[test]
fn overwritten_hints_are_neither_owed_nor_counted() {
    let mut cluster = Cluster::new(4);
    cluster.cut_off(4);
    cluster.run(15_000 * MS);
    let write_all = |cluster: &mut Cluster| {
        for key in ["a", "b", "c", "d", "e", "f"] {
            assert_eq!(cluster.put(1, 0, key, OperationFlags::SLOPPY).0, Status::OK);
        }
    };
    // The number and the bytes of the hints of all running nodes.
    let hints = |cluster: &mut Cluster| {
        cluster.run(1_000 * MS);
        cluster.nodes[..3].iter().fold((0, 0), |(owed, bytes), node| {
            let mut census = Census::default();
            while !node.server.count(&mut census) {}
            let snapshot = node.server.snapshot(&census);
            (owed + snapshot.standing.hints_owed.unwrap(), bytes + snapshot.gauges.hint_bytes)
        })
    };
    write_all(&mut cluster);
    let first = hints(&mut cluster);
    assert!((1..=6).contains(&first.0) && first.1 > 0, "{first:?}");
    (0..10).for_each(|_| write_all(&mut cluster));
    let (owed, bytes) = hints(&mut cluster);
    assert!(owed == first.0 && (first.1..2 * first.1).contains(&bytes), "{owed} {bytes} {first:?}");
}

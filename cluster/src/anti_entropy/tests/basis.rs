//! Which announcements count for a read that node 1 coordinates and node 2 confirms.

use super::*;

fn settled() -> Net {
    let mut net = Net::new(2, 2);
    (1..=2).for_each(|node| net.see(node, 1, 1));
    net.settle(3);
    net
}

fn last_seen_by_reader(net: &mut Net, basis: Basis) -> Option<u64> {
    let reader = PeerShard { node: NodeId(1), shard: 0 };
    net.tracking(2).0.seen_at_basis(reader, basis.version, P).map(|it| it.last(OriginId(1)))
}

fn was_announced(net: &mut Net, basis: Basis, sequence: u64) -> bool {
    net.tracking(1).0.was_announced(basis, NodeId(2), P, Dot { origin: OriginId(1), sequence })
}

#[test]
fn announcements_after_the_basis_do_not_count() {
    let mut net = settled();
    let before = net.tracking(1).0.basis();
    assert_eq!(last_seen_by_reader(&mut net, before), Some(1));
    assert!(was_announced(&mut net, before, 1) && !was_announced(&mut net, before, 2));
    (1..=2).for_each(|node| net.see(node, 1, 2));
    net.settle(3);
    assert_eq!(last_seen_by_reader(&mut net, before), None);
    assert!(!was_announced(&mut net, before, 2));
    let after = net.tracking(1).0.basis();
    assert_eq!(last_seen_by_reader(&mut net, after), Some(2));
    assert!(was_announced(&mut net, after, 2));
}

#[test]
fn announcements_of_another_boot_epoch_of_the_reader_do_not_count() {
    let mut net = settled();
    net.settle(20);
    let old = net.tracking(1).0.basis();
    net.restart(1, 2);
    let new = net.tracking(1).0.basis();
    assert_eq!(last_seen_by_reader(&mut net, new), None);
    net.settle(3);
    assert!(!was_announced(&mut net, old, 1));
}

#[test]
fn restarted_replica_confirms_nothing_until_the_reader_knows_of_the_restart() {
    let mut net = settled();
    net.restart(2, 2);
    for _ in 0..20 {
        net.now = net.now.after_nanos(200 * MS);
        net.poll();
        net.wire.retain(|sent| sent.from == 1);
        while let Some(sent) = net.wire.pop() {
            net.deliver(&sent);
        }
    }
    assert!(net.tracking(2).0.entry(NodeId(1), P).is_some());
    let basis = net.tracking(1).0.basis();
    assert_eq!(last_seen_by_reader(&mut net, basis), None);
}

#[test]
fn basis_is_renewed_only_for_partitions_without_a_later_announcement() {
    let mut net = settled();
    let before = net.tracking(1).0.basis();
    net.see(1, 1, 2);
    net.settle(3);
    let tracking = net.tracking(1).0;
    assert_eq!(tracking.renew_basis(before, [P].into_iter()), before);
    assert_eq!(tracking.renew_basis(before, [].into_iter()), tracking.basis());
    net.restart(1, 2);
    assert_eq!(net.tracking(1).0.renew_basis(before, [].into_iter()), before);
}

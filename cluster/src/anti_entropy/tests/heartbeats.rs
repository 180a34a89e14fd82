//! Bundled heartbeats between two replicas.

use super::*;

/// Exchanges heartbeats for 2 s at this clock. Returns the number of direct announcements, which are lost.
fn bundle(net: &mut Net, clock: u64) -> usize {
    net.nodes.values().for_each(|(node, _)| node.clock.set(clock));
    for _ in 0..10 {
        let now = net.now.after_nanos(200 * MS);
        for (from, to) in [(1, 2), (2, 1)] {
            let heartbeat = net.tracking(from).0.heartbeat().unwrap();
            let (tracking, replica) = net.tracking(to);
            tracking.take_heartbeat(
                now,
                PeerShard { node: NodeId(from), shard: 0 },
                heartbeat,
                replica,
            );
        }
        net.now = now;
        net.poll();
    }
    net.wire.drain(..).count()
}

fn idle_pair() -> Net {
    let mut net = Net::new(2, 2);
    (1..=2).for_each(|node| net.see(node, 1, 1));
    net.settle(20);
    net
}

fn as_of(net: &mut Net) -> Timestamp {
    let (tracking, replica) = net.tracking(2);
    tracking.as_of(P, replica)
}

#[test]
fn heartbeats_advance_as_of_but_never_past_a_lost_announcement() {
    let mut net = idle_pair();
    assert_eq!(bundle(&mut net, 2000), 0);
    assert!(as_of(&mut net) >= Timestamp(2000));
    let write = Dot { origin: OriginId(1), sequence: 2 };
    Rc::make_mut(&mut net.tracking(1).1.seen).see(write, Timestamp(3000));
    assert!(bundle(&mut net, 4000) > 0);
    assert!(as_of(&mut net) < Timestamp(3000));
}

#[test]
fn direct_announcements_return_without_bundles_and_on_a_new_link() {
    let mut net = idle_pair();
    assert_eq!(bundle(&mut net, 2000), 0);
    net.nodes.values().for_each(|(node, _)| node.clock.set(3000));
    net.settle(11);
    assert!(as_of(&mut net) >= Timestamp(3000));
    assert_eq!(bundle(&mut net, 4000), 0);
    net.tracking(1).0.await_replies(NodeId(2));
    assert_eq!(bundle(&mut net, 5000), 2);
}

//! Which replies let a node that returns assign timestamps again.

use super::*;

#[test]
fn reply_of_an_empty_disk_is_no_welcome_after_it_has_caught_up() {
    for was_established in [false, true] {
        let mut net = Net::new(2, 2);
        net.tracking(1).0.set_presence(Presence::Returning);
        net.tracking(2).0.set_established(was_established);
        net.settle(3);
        net.tracking(2).0.set_established(true);
        net.settle(3);
        // Node 3 does not reply.
        net.tracking(1).0.set_shared(shared(3, 2));
        let clock = net.tracking(1).0.welcome_clock(&[NodeId(2), NodeId(3)]);
        assert_eq!(clock.is_some(), was_established);
    }
}

/// A node stops as soon as it learns of its removal, which may be before its peers do.
#[test]
fn handover_of_a_node_ends_with_its_membership() {
    let mut net = Net::new(3, 2);
    let handover = Handover { node: NodeId(3), boot_epoch: 1, generation: 7, schema_epoch: 0 };
    net.tracking(3).0.set_presence(Presence::Stopping(handover, Timestamp::ZERO));
    net.settle(3);
    let tracking = net.tracking(1).0;
    assert_eq!(tracking.stopped_node(), Some(NodeId(3)));
    let mut without = shared(2, 2);
    (without.moves.generation, without.moves.removed_at) = (7, 7);
    tracking.set_shared(without);
    assert_eq!((tracking.handover(), tracking.stopped_node()), (None, None));
}

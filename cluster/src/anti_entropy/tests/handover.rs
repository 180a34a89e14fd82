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

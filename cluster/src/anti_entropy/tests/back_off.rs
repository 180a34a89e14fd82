//! The pause after a failed catch-up.

use super::*;

#[test]
fn back_off_ends_when_disk_space_returns() {
    let mut net = Net::new(3, 3);
    net.see(1, 1, 1);
    for _ in 0..2 {
        net.settle(2);
        net.wanted(3);
    }
    let now = net.now;
    net.tracking(3).0.set_disk_full(true);
    net.tracking(3).0.sync_ended(now, P, false);
    let mut wanted_after = |is_full| {
        net.now = net.now.after_nanos(60 * MS);
        net.tracking(3).0.set_disk_full(is_full);
        net.wanted(3).len()
    };
    assert_eq!([wanted_after(true), wanted_after(false)], [0, 1]);
}

#[test]
fn back_off_ends_when_damage_does() {
    let mut net = Net::new(3, 3);
    net.see(1, 1, 1);
    for _ in 0..2 {
        net.settle(2);
        net.wanted(3);
    }
    let now = net.now;
    net.tracking(3).0.sync_ended(now, P, false);
    let mut wanted_after = |is_damaged| {
        net.now = net.now.after_nanos(30 * MS);
        net.tracking(3).0.follow_damage(&|_, _| is_damaged);
        net.wanted(3).len()
    };
    assert_eq!([false, true, true, false].map(&mut wanted_after), [0, 0, 0, 1]);
}

//! Regression tests of operations that replies in an unusual order once misled.

use annulus_engine::model::{Dot, OriginId, WallMicros};

use super::*;

fn moment(now: u64) -> Moment {
    Moment { now: Instant(now), wall: WallMicros(1) }
}

fn accepted(stamp: u64) -> AcceptedState {
    let stored = (Timestamp(stamp), Dot { origin: OriginId(1), sequence: stamp });
    let (is_put, kept_until_ms) = (true, u64::MAX);
    let head = Head { stored, version: stored, is_put, expiry_ms: 0, kept_until_ms };
    AcceptedState { purged: Timestamp::ZERO, head: Some(head) }
}

/// A partition can return to a replica that still has its old purge floor. Its catch-up ends only if it merges the
/// tombstone.
#[test]
fn late_tombstone_is_merged_even_if_purgeable() {
    let replicas = [NodeId(1), NodeId(2), NodeId(3)];
    let goal = Goal::Mend(Timestamp(5));
    let mut op = KeyOp::new(NodeId(1), &[&replicas], goal, 0, Instant(u64::MAX), 7);
    let mut out = Vec::new();
    op.begin(&mut out);
    op.begin_after_queue(moment(0), None, &mut out);
    out.clear();
    let nothing = AcceptedState { purged: Timestamp(9), head: None };
    let mut tombstone = accepted(5);
    let head = tombstone.head.as_mut().unwrap();
    (head.is_put, head.kept_until_ms) = (false, 0);
    let zero = Timestamp::ZERO;
    assert!(op.handle_reply(
        moment(0),
        NodeId(1),
        zero,
        (nothing, Memory::default(), true),
        &mut out
    ));
    assert!(op.handle_reply(
        moment(0),
        NodeId(2),
        zero,
        (tombstone, Memory::default(), true),
        &mut out
    ));
    assert_eq!(out, [Step::Learn(NodeId(2)), Step::End(Ended::Mended)]);
}

/// The reply to the first request of a read can arrive after the request for the value, and contains no value.
#[test]
fn late_header_reply_does_not_satisfy_a_value_request() {
    let replicas = [NodeId(1), NodeId(2), NodeId(3)];
    let mut op = KeyOp::new(NodeId(1), &[&replicas], Goal::Read, 0, Instant(u64::MAX), 7);
    let mut out = Vec::new();
    op.begin(&mut out);
    let zero = Timestamp::ZERO;
    assert!(op.handle_reply(
        moment(0),
        NodeId(1),
        zero,
        (accepted(5), Memory::default(), true),
        &mut out
    ));
    assert!(op.handle_reply(
        moment(0),
        NodeId(2),
        zero,
        (accepted(9), Memory::default(), false),
        &mut out
    ));
    op.handle_timeout(moment(STRAGGLER_WAIT_NANOS), &mut out);
    assert_eq!(out.pop(), Some(Step::Line));
    op.begin_after_queue(moment(1), None, &mut out);
    out.clear();
    assert!(!op.handle_reply(
        moment(1),
        NodeId(3),
        zero,
        (accepted(9), Memory::default(), false),
        &mut out
    ));
    assert!(op.handle_reply(
        moment(1),
        NodeId(2),
        zero,
        (accepted(9), Memory::default(), true),
        &mut out
    ));
    assert_eq!(out, []);
    assert!(op.handle_reply(
        moment(1),
        NodeId(3),
        zero,
        (accepted(9), Memory::default(), true),
        &mut out
    ));
    let read = Ended::Read { from: NodeId(3), answers: 2 };
    assert_eq!(out, [Step::End(read)]);
}

/// Later operations on the key would otherwise wait for its deadline too.
#[test]
fn write_to_all_replicas_ends_once_a_replica_has_failed() {
    let replicas = [NodeId(1), NodeId(2), NodeId(3)];
    let goal = Goal::Write(Expect::Always, None);
    let mut op = KeyOp::new(NodeId(1), &[&replicas], goal, 3, Instant(u64::MAX), 7);
    let (mut out, version) = (Vec::new(), accepted(9).head.unwrap().version);
    op.begin(&mut out);
    op.begin_after_queue(moment(0), None, &mut out);
    op.balloted(version, &mut out);
    op.failed(moment(0), NodeId(3), &mut out);
    for node in [NodeId(1), NodeId(2)] {
        op.handle_reply(
            moment(0),
            node,
            version.0,
            (accepted(5), Memory::default(), true),
            &mut out,
        );
    }
    op.proposed(&mut out);
    op.accepted(moment(0), NodeId(1), version.0, &mut out);
    assert!(!op.is_over());
    op.accepted(moment(0), NodeId(2), version.0, &mut out);
    assert_eq!(out.pop(), Some(Step::End(Ended::MayBeApplied(2))));
}

#[test]
fn chosen_write_is_sent_to_a_replica_whose_promise_is_late() {
    let replicas = [NodeId(1), NodeId(2), NodeId(3)];
    let goal = Goal::Write(Expect::Always, None);
    let mut op = KeyOp::new(NodeId(1), &[&replicas], goal, 0, Instant(u64::MAX), 7);
    let (version, mut out) = ((Timestamp(9), Dot::default()), Vec::new());
    op.begin_after_queue(moment(0), None, &mut out);
    op.balloted(version, &mut out);
    for from in [NodeId(1), NodeId(2)] {
        let reply = (accepted(5), Memory::default(), true);
        assert!(op.handle_reply(moment(0), from, version.0, reply, &mut out));
    }
    op.proposed(&mut out);
    assert_eq!(out.last(), Some(&Step::Accept(NodeId(2))));
    out.clear();
    for from in [NodeId(1), NodeId(2)] {
        op.accepted(moment(0), from, version.0, &mut out);
    }
    assert_eq!(out, [Step::Accept(NodeId(3)), Step::End(Ended::Written(version, 2))]);
}

const HEDGE_AT: Instant = Instant(50);

fn version_request(node: u32) -> Step {
    Step::Ask { to: NodeId(node), ballot: Timestamp::ZERO, want: Want::Digest }
}

/// Passes a reply to a read at node 1, and returns the steps that follow.
fn reply(op: &mut KeyOp, node: u32, stamp: u64) -> Vec<Step> {
    let (mut out, reply) = (Vec::new(), (accepted(stamp), Memory::default(), node == 1));
    assert!(op.handle_reply(moment(0), NodeId(node), Timestamp::ZERO, reply, &mut out));
    out
}

/// A read that has found version 5 at node 1, waits for node 2, and keeps node 3 as a spare.
fn read_with_spare() -> KeyOp {
    let replicas = [NodeId(1), NodeId(2), NodeId(3)];
    let mut op = KeyOp::new(NodeId(1), &[&replicas], Goal::Read, 0, Instant(u64::MAX), 7);
    let mut out = Vec::new();
    op.begin_read(&[NodeId(2)], HEDGE_AT, &mut out);
    let own = Step::Ask { to: NodeId(1), ballot: Timestamp::ZERO, want: Want::Full };
    assert_eq!(out, [own, version_request(2)]);
    assert_eq!((reply(&mut op, 1, 5), op.next_timeout()), (vec![], HEDGE_AT));
    op
}

const READ_HERE: Step = Step::End(Ended::Read { from: NodeId(1), answers: 2 });

#[test]
fn read_needs_no_spare_if_a_majority_agrees() {
    let mut op = read_with_spare();
    assert_eq!(reply(&mut op, 2, 5), [READ_HERE]);
    assert!(op.race_with_spares().is_none());
}

#[test]
fn read_contacts_its_spare_after_a_mismatch_a_failure_or_the_hedge_delay() {
    let events: [fn(&mut KeyOp, &mut Vec<Step>); 3] = [
        |op, out| *out = reply(op, 2, 4),
        |op, out| op.failed(moment(0), NodeId(2), out),
        |op, out| op.handle_timeout(moment(HEDGE_AT.0), out),
    ];
    for (event, has_replied) in events.into_iter().zip([true, false, false]) {
        let (mut op, mut out) = (read_with_spare(), Vec::new());
        event(&mut op, &mut out);
        assert_eq!(out, [version_request(3)]);
        assert!(op.next_timeout() > HEDGE_AT);
        assert_eq!(reply(&mut op, 3, 5), [READ_HERE]);
        let race: Vec<_> = op.race_with_spares().unwrap().collect();
        assert_eq!(race, [(NodeId(2), has_replied), (NodeId(3), true)]);
    }
}

#[test]
fn read_of_an_outdated_replica_requests_values_from_all() {
    let (mut op, mut out) = (read_with_spare(), Vec::new());
    assert_eq!(reply(&mut op, 2, 9), [Step::Line]);
    op.begin_after_queue(moment(0), None, &mut out);
    let full = |node| Step::Ask { to: NodeId(node), ballot: Timestamp::ZERO, want: Want::Full };
    assert_eq!(out, [1, 2, 3].map(full));
}

#[test]
fn read_keeps_waiting_for_a_slow_replica_if_its_spare_has_failed() {
    let (mut op, mut out) = (read_with_spare(), Vec::new());
    op.failed(moment(0), NodeId(3), &mut out);
    op.handle_timeout(moment(HEDGE_AT.0), &mut out);
    assert_eq!((out, op.next_timeout()), (vec![], op.deadline()));
    assert_eq!(reply(&mut op, 2, 5), [READ_HERE]);
}

//! Checks that the writes of a batch are counted separately. The simulation of the protocol has only one key.

use annulus_engine::model::Dot;

use super::*;
use crate::linearizable::{Expect, Head};
use crate::message::Reason;

const OWN: NodeId = NodeId(1);
const FIRST: NodeId = NodeId(2);
const SECOND: NodeId = NodeId(3);
const BALLOT: Timestamp = Timestamp(5);
const BLIND: Goal = Goal::Write(Expect::Always, None);

/// The deadline of each write is its position plus 100.
fn batch(count: usize) -> BatchProposer<()> {
    batch_on(&vec![[Some(FIRST), Some(SECOND)]; count], Rounds::Two)
}

fn batch_on(replicas: &[[Option<NodeId>; 2]], rounds: Rounds) -> BatchProposer<()> {
    let (mut batch, mut own) = (BatchProposer::default(), Contents::default());
    batch.reset(OWN, rounds);
    for (at, others) in (0..).zip(replicas) {
        let at = batch.push(Token(at), *others, (BALLOT, Dot::default()), Instant(100 + at), ());
        batch.take_own(at, &BLIND, None, &mut own).unwrap();
    }
    batch
}

/// Returns the position of the set of proposals.
fn propose(batch: &mut BatchProposer<()>, writes: WriteSet) -> usize {
    batch.promised(FIRST, writes);
    let (proposable, id) = (batch.proposable(), batch.next_set_id());
    assert_eq!(proposable, writes);
    batch.propose(|_, _| Some(BALLOT));
    batch.position(id).unwrap()
}

#[test]
fn write_is_chosen_by_any_two_replicas_after_its_proposal() {
    let mut batch = batch(4);
    batch.accepted(FIRST, 3, WriteResult::Durable);
    let [low, high] = [0b0011, 0b1100].map(|writes| propose(&mut batch, writes));
    batch.accepted(FIRST, low, WriteResult::Durable);
    batch.accepted(FIRST, low, WriteResult::Durable);
    assert_eq!(batch.take_ended(), (0, 0));
    let busy = WriteResult::Refused(Status::BUSY.0, Reason::Status);
    assert_eq!([1, 2].map(|at| batch.accepted(FIRST, at, busy)), [None, Some(BALLOT)]);
    for (from, at) in [(SECOND, 0), (SECOND, 2), (OWN, low), (OWN, high), (NodeId(4), 3)] {
        batch.accepted(from, at, WriteResult::Durable);
    }
    assert_eq!([0, 1, 2].map(|at| batch.acks(at)), [3, 2, 2]);
    assert_eq!([batch.take_ended(), batch.take_ended()], [(0b0111, 0), (0, 0)]);
    assert_eq!(batch.remaining(), 0b1000);
}

#[test]
fn node_has_a_vote_only_on_the_writes_that_it_is_a_replica_of() {
    let [first, second, third] = [FIRST, SECOND, NodeId(4)].map(Some);
    let mut batch =
        batch_on(&[[first, second], [second, third], [third, first], [third, None]], Rounds::Two);
    let third = NodeId(4);
    assert_eq!([FIRST, SECOND, third].map(|it| batch.writes_of(it)), [0b0101, 0b0011, 0b1110]);
    // The offsets of a reply count the writes of its sender.
    batch.promised(FIRST, !1);
    assert_eq!(batch.proposable(), 0b0100);
    batch.handle_reply(third, 0, BALLOT, &KeyResult::NOTHING_NEW);
    batch.handle_reply(SECOND, 2, BALLOT, &KeyResult::NOTHING_NEW);
    let (proposable, id) = (batch.proposable(), batch.next_set_id());
    assert_eq!((proposable, batch.propose(|_, _| Some(BALLOT))), (0b0110, 0b0110));

    let set = batch.position(id).unwrap();
    for (from, at) in [(OWN, set), (FIRST, set), (FIRST, 1), (SECOND, 2)] {
        batch.accepted(from, at, WriteResult::Durable);
    }
    assert_eq!((batch.acks(2), batch.take_ended()), (2, (0b0100, 0)));
    assert!(batch.awaited_from(FIRST, 1).is_none() && batch.awaited_from(SECOND, 1).is_some());

    batch.replica_lost(third);
    assert_eq!(batch.take_ended(), (0, 0b1000));
    batch.replica_lost(SECOND);
    assert_eq!((batch.take_ended(), batch.remaining()), ((0, 0b0010), 0b0001));
}

#[test]
fn lost_replica_has_no_earlier_or_later_vote() {
    let mut batch = batch(2);
    propose(&mut batch, 0b01);
    batch.promised(FIRST, 0b11);
    batch.accepted(FIRST, 0, WriteResult::Durable);
    batch.replica_lost(FIRST);
    batch.promised(FIRST, 0b11);
    batch.accepted(FIRST, 0, WriteResult::Durable);
    batch.accepted(OWN, 0, WriteResult::Durable);
    assert_eq!((batch.proposable(), batch.take_ended()), (0, (0, 0)));
    for at in 0..2 {
        batch.handle_reply(SECOND, at, BALLOT, &KeyResult::Refused(Status::UNAVAILABLE.0));
    }
    assert_eq!((batch.take_ended(), batch.remaining()), ((0, 0b11), 0));
}

#[test]
fn write_is_overruled_or_withdrawn_only_before_its_proposal() {
    let mut batch = batch(128);
    propose(&mut batch, 0b01);
    batch.promised(FIRST, 0b10);
    let conflict = KeyResult::Conflict(BALLOT);
    assert_eq!([0, 1].map(|at| batch.handle_reply(SECOND, at, BALLOT, &conflict)), [false, true]);
    batch.withdraw(1 | 1 << 127);
    assert_eq!(batch.proposable(), 0);
    assert_eq!(positions(batch.take_ended().1).collect::<Vec<_>>(), [1, 127]);
}

#[test]
fn write_fails_at_its_deadline_or_if_the_own_log_refuses_it() {
    let mut batch = batch(4);
    propose(&mut batch, 0b0001);
    batch.promised(SECOND, 0b1111);
    batch.expire(Instant(101));
    assert_eq!((batch.proposable(), batch.deadline), (0b1100, Instant(102)));
    batch.propose(|id, _| (id == 3).then_some(BALLOT));
    assert_eq!((batch.take_ended(), batch.remaining()), ((0, 0b0111), 0b1000));
}

#[test]
fn condition_on_a_value_with_a_ttl_needs_a_checked_clock_by_which_it_is_live() {
    let (version, mut own) = ((BALLOT, Dot::default()), Contents::default());
    let head = Head { stored: version, version, is_put: true, expiry_ms: 1, kept_until_ms: 1 };
    own.accepted.head = Some(head);
    let joins = |clock| {
        [Expect::Always, Expect::Absent, Expect::Version(version)]
            .map(|it| may_batch(&Goal::Write(it, None), it != Expect::Always, &own, || clock))
    };
    assert_eq!(joins(Some(WallMicros(999))), [true, false, true]);
    assert_eq!([Some(WallMicros(1000)), None].map(joins), [[true, false, false]; 2]);
}

/// Returns the position of the set of offers too.
fn offers(count: usize) -> (BatchProposer<()>, usize) {
    let mut batch = batch_on(&vec![[Some(FIRST), Some(SECOND)]; count], Rounds::One);
    let set = batch.position(batch.next_set_id()).unwrap();
    batch.offer(|_, _| BALLOT);
    assert_eq!(batch.offerable(), 0);
    (batch, set)
}

#[test]
fn offer_enters_the_own_log_after_an_acceptance_and_succeeds_only_then() {
    let (mut batch, set) = offers(3);
    batch.promised(FIRST, 0b111);
    batch.accepted(OWN, set, WriteResult::Durable);
    assert!(batch.proposable() == 0 && !batch.withdraw(0b111));
    batch.accepted(FIRST, set, WriteResult::Durable);
    [0, 1].into_iter().for_each(|at| _ = batch.accepted(SECOND, at, WriteResult::Durable));
    assert_eq!((batch.take_ended(), batch.proposable()), ((0, 0), 0b111));
    let own_set = batch.position(batch.next_set_id()).unwrap();
    batch.propose(|id, _| (id != 1).then_some(BALLOT));
    assert_eq!((batch.take_ended(), batch.fate(1)), ((0b001, 0b010), Fate::Offered));
    batch.accepted(OWN, own_set, WriteResult::Durable);
    assert_eq!(batch.take_ended(), (0b100, 0));
}

#[test]
fn offer_is_unstored_only_if_every_receiver_has_declined_it() {
    let (mut batch, _) = offers(4);
    batch.writes.iter_mut().for_each(|it| it.patience = Instant(u64::MAX));
    for at in 0..4 {
        batch.declined(FIRST, at, at == 3, Instant(0), Instant(5));
    }
    batch.declined(SECOND, 0, true, Instant(0), Instant(5));
    batch.accepted(SECOND, 1, WriteResult::Refused(Status::BUSY.0, Reason::Status));
    assert_eq!(batch.take_ended(), (0, 0b0011));
    batch.expire(Instant(10 + SYNC_WAIT_NANOS));
    assert_eq!(batch.take_ended(), (0, 0b1000));
    batch.replica_lost(SECOND);
    assert_eq!(batch.take_ended(), (0, 0b0100));
    let fates = [0, 1, 2, 3].map(|at| batch.fate(at));
    assert_eq!(fates, [Fate::Unstored, Fate::Offered, Fate::Offered, Fate::Offered]);
}

#[test]
fn shared_reply_accepts_only_the_offers_that_it_names() {
    let [first, second, third] = [FIRST, SECOND, NodeId(4)].map(Some);
    let replicas =
        [[first, second], [second, third], [first, second], [first, third], [first, second]];
    let mut batch = batch_on(&replicas, Rounds::One);
    batch.withdraw(0b00001);
    let id = batch.next_set_id();
    batch.offer(|_, _| BALLOT);
    let set = batch.position(id).unwrap();
    // The ID of a write, of no set, and a node that was sent nothing.
    for (from, at) in [(FIRST, 2), (FIRST, set + 1), (NodeId(5), set)] {
        batch.took_offers(from, at, u128::MAX);
    }
    assert_eq!(batch.proposable(), 0);
    // The first node was sent the last three writes.
    batch.took_offers(FIRST, set, !0b010);
    assert_eq!(batch.proposable(), 0b10100);
    batch.accepted(FIRST, 3, WriteResult::Durable);
    assert_eq!(batch.proposable(), 0b11100);
}

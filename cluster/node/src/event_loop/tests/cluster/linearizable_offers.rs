//! A linearizable write takes one round, and an offer that the own log lacks never counts as seen.

use annulus_cluster::internal::KeyOffers;
use annulus_engine::sim::{Fault, Op, Rule};
use annulus_net::wire::fields::{Condition, OnceId};

use super::batches::{assert_nothing_in_flight, begin, finalized};
use super::harness::FULL_DISK_BYTES;
use super::linearizable_writes::{
    REGISTERS, begin_puts, if_absent, prepared, put_all, statuses, stored, token, written,
};
use super::*;
use crate::lifecycle::SafetyRule;

const SECOND: u64 = 1_000 * MS;

fn with_id(cluster: &Cluster, client: u64, lead_us: u64) -> WriteOptions<'static> {
    let number = cluster.executor.runtime().wall().0 + lead_us;
    WriteOptions { once: Some(OnceId { client, number }), ..WriteOptions::default() }
}

pub(super) fn offers_in(envelope: &[u8]) -> Option<KeyOffers<'_>> {
    KeyOffers::decode(annulus_cluster::message::envelope::open(envelope).1).map(Result::unwrap)
}

/// Runs for 20 ms, and returns the names of the messages about keys.
fn messages(cluster: &mut Cluster) -> Vec<&'static str> {
    let mut names = Vec::new();
    for _ in 0..40 {
        cluster.turn();
        for (_, envelope) in cluster.nodes.iter().flat_map(|it| &it.inbox) {
            let bytes = annulus_cluster::message::envelope::open(envelope).1;
            let other = if offers_in(envelope).is_some() { "key_offers" } else { "key_batch" };
            names.push(PeerMessage::decode(bytes).map_or(other, |it| it.name()));
        }
    }
    names.retain(|it| it.starts_with("key_") || ["write_done", "forward"].contains(it));
    names
}

const ONE_ROUND: [&str; 4] = ["key_offers", "key_offers", "write_done", "write_done"];

/// Runs until the offers are about to reach the other nodes. Returns the ballot and dot of the first.
fn run_until_offered(cluster: &mut Cluster) -> (Timestamp, Dot) {
    let first = |(_, envelope): &(PeerShard, Vec<u8>)| {
        Some(offers_in(envelope)?.offers().next()?.unwrap().0.record.version())
    };
    let found = (0..40).find_map(|_| {
        cluster.turn();
        cluster.nodes[1].inbox.iter().find_map(first)
    });
    found.expect("the writes are offered")
}

fn is_announced_beyond(cluster: &Cluster, ballot: Timestamp) -> bool {
    cluster.nodes[0].server.shard().complete_up_to(cluster.executor.runtime().wall()) >= ballot
}

fn flush_all(cluster: &mut Cluster) {
    for node in &cluster.nodes {
        cluster.executor.run(node.server.shard().flush()).unwrap();
    }
}

#[test]
fn writes_take_one_round_alone_and_together() {
    let (mut cluster, keys) = prepared(finalized(3));
    for keys in [&keys[..1], &keys[1..]] {
        let ids = begin_puts(&mut cluster, 1, keys, if_absent());
        assert_eq!(messages(&mut cluster), ONE_ROUND);
        let versions = written(&mut cluster, 1, &ids);
        (1..=3).for_each(|node| assert_eq!(stored(&cluster, node, keys), versions));
    }
    assert_nothing_in_flight(&mut cluster);
}

#[test]
fn lock_is_taken_and_renewed_in_one_round() {
    let (mut cluster, keys) = prepared(finalized(3));
    let mut condition = Condition::IfAbsent;
    for client in 1..=2 {
        let Operation::Put(put) = put_of(REGISTERS.0, &keys[0], OperationFlags::default()) else {
            unreachable!("it is a put")
        };
        let options = WriteOptions { condition, ..with_id(&cluster, client, 0) };
        let put = Operation::Put(Put { ttl: Ttl::Millis(5_000), options, ..put });
        let ids = begin(&mut cluster, 1, [put].into_iter());
        assert_eq!(messages(&mut cluster), ONE_ROUND);
        condition = Condition::IfVersion(written(&mut cluster, 1, &ids)[0]);
        cluster.run(SECOND);
    }
}

#[test]
fn add_takes_one_round_and_its_retry_gets_the_same_sum() {
    let (mut cluster, keys) = prepared(finalized(3));
    let options = [1, 2].map(|client| with_id(&cluster, client, 0));
    let mut add = |options: WriteOptions<'_>, delta: i64, is_new: bool| {
        cluster.run(200 * MS);
        let Operation::Put(put) = put_of(REGISTERS.0, &keys[0], OperationFlags::default()) else {
            unreachable!("it is a put")
        };
        let (delta, flags) =
            (delta.to_le_bytes(), OperationFlags::default().with(OperationFlags::ADD));
        let put =
            Put { value: delta[..].into(), options: WriteOptions { flags, ..options }, ..put };
        let ids = begin(&mut cluster, 1, [Operation::Put(put)].into_iter());
        assert_eq!(messages(&mut cluster) == ONE_ROUND, is_new);
        let (status, body) = cluster.wait(1, ids[0]);
        assert_eq!(status, Status::OK);
        i64::from_le_bytes(response::decode_write(&body).unwrap().context.try_into().unwrap())
    };
    let sums = [(0, 5, true), (1, -1_000, true), (0, 5, false), (1, -1_000, false)]
        .map(|(client, delta, is_new)| add(options[client], delta, is_new));
    assert_eq!(sums, [5, -995, 5, -995]);
}

#[test]
fn any_replica_writes_a_cold_key_if_the_write_has_an_idempotency_key() {
    let (mut cluster, keys) = prepared(finalized(3));
    for (pause_ms, client, is_forwarded) in
        [(0, 1, false), (0, 2, true), (400, 3, false), (400, 0, true)]
    {
        cluster.run(pause_ms * MS);
        let options =
            if client == 0 { WriteOptions::default() } else { with_id(&cluster, client, 0) };
        let ids = begin_puts(&mut cluster, 2, &keys[..1], options);
        assert_eq!(messages(&mut cluster).contains(&"forward"), is_forwarded, "client {client}");
        written(&mut cluster, 2, &ids);
    }
}

#[test]
fn write_on_an_outdated_base_has_a_certain_outcome_although_one_replica_is_silent() {
    let (mut cluster, keys) = prepared(finalized(3));
    cluster.lossy = Some(Lane::Background);
    cluster.cut_off(1);
    let missed = put_all(&mut cluster, 2, &keys[..2], WriteOptions::default());
    cluster.isolated.clear();
    cluster.meet();
    cluster.run(200 * MS);
    cluster.paused = Some(3);
    let ids = [
        begin_puts(&mut cluster, 1, &keys[..1], if_absent()),
        begin_puts(&mut cluster, 1, &keys[1..2], WriteOptions::default()),
    ];
    let (ballot, _) = run_until_offered(&mut cluster);
    assert_eq!(statuses(&mut cluster, &ids.concat()), [Status::CONDITION_FALSE, Status::OK]);
    cluster.paused = None;
    cluster.run(100 * MS);
    assert_eq!(stored(&cluster, 1, &keys[..1]), missed[..1]);
    assert!(is_announced_beyond(&cluster, ballot));
}

#[test]
fn offer_without_replies_stays_reserved_until_its_proposer_has_the_record() {
    let converges = |disabled_rule, is_delivered: bool| {
        let (mut cluster, keys) = prepared(finalized(3));
        cluster.nodes[0].services.disabled_rule.set(disabled_rule);
        let ids = begin_puts(&mut cluster, 1, &keys[..1], if_absent());
        let (ballot, dot) = run_until_offered(&mut cluster);
        cluster.isolated.insert(1);
        if !is_delivered {
            cluster.nodes.iter_mut().for_each(|it| it.inbox.clear());
        }
        assert_eq!(statuses(&mut cluster, &ids), [Status::MAY_BE_APPLIED]);
        cluster.run(5 * SECOND);
        assert_eq!(stored(&cluster, 1, &keys), []);
        let is_seen = cluster.nodes[0].server.shard().has_seen(token(&keys[0]), dot);
        assert_eq!([is_seen, is_announced_beyond(&cluster, ballot)], [disabled_rule.is_some(); 2]);
        cluster.isolated.clear();
        cluster.run(8 * SECOND);
        assert!(is_announced_beyond(&cluster, ballot));
        assert!(cluster.nodes.iter().all(|it| it.server.shard().has_seen(token(&keys[0]), dot)));
        assert_eq!(cluster.nodes[0].server.replication.paxos.next_timeout(), None);
        stored(&cluster, 1, &keys) == stored(&cluster, 2, &keys)
    };
    assert!(converges(None, true) && converges(None, false));
    assert!(!converges(Some(SafetyRule::ReserveOffered), true));
}

#[test]
fn offer_of_another_boot_epoch_is_declined_and_its_write_takes_two_rounds() {
    // The positions of the sender's and the receiver's boot epoch.
    for at in [13, 21] {
        let (mut cluster, keys) = prepared(finalized(3));
        let ids = begin_puts(&mut cluster, 1, &keys[..1], if_absent());
        let (ballot, _) = run_until_offered(&mut cluster);
        for (_, bytes) in cluster.nodes.iter_mut().flat_map(|it| &mut it.inbox) {
            if KeyOffers::decode(bytes).is_some() {
                bytes[at..at + 8].fill(0);
            }
        }
        assert!(written(&mut cluster, 1, &ids)[0].timestamp > ballot);
        assert!(is_announced_beyond(&cluster, ballot));
    }
}

#[test]
fn blind_write_reads_no_disk_once_the_key_remembers_nothing() {
    let (mut cluster, keys) = prepared(finalized(3));
    cluster.run(61 * SECOND);
    let options = with_id(&cluster, 1, 0);
    put_all(&mut cluster, 1, &keys, options);
    cluster.run(100 * MS);
    flush_all(&mut cluster);
    cluster.run(32 * SECOND);
    for node in &cluster.nodes {
        node.disk.inject(Rule::nth(Op::Read, 1, Fault::Delay(SECOND)).forever());
    }
    let options = with_id(&cluster, 2, 0);
    let ids = begin_puts(&mut cluster, 1, &keys[1..], options);
    let conditional = begin_puts(&mut cluster, 1, &keys[..1], if_absent());
    assert_eq!(messages(&mut cluster), ONE_ROUND);
    assert_eq!(cluster.nodes[0].answers.0.len(), ids.len());
    assert_eq!(statuses(&mut cluster, &conditional), [Status::CONDITION_FALSE]);
}

#[test]
fn blind_write_keeps_the_idempotency_keys_that_may_still_be_retried() {
    for (lead_ms, age_ms) in [(0, 29_000), (900, 30_300)] {
        let (mut cluster, keys) = prepared(finalized(3));
        cluster.run(61 * SECOND);
        let retried = with_id(&cluster, 1, lead_ms * 1000);
        let first = put_all(&mut cluster, 1, &keys, retried);
        cluster.run(100 * MS);
        flush_all(&mut cluster);
        cluster.run(age_ms * MS);
        let later = put_all(&mut cluster, 1, &keys, WriteOptions::default());
        assert_eq!(put_all(&mut cluster, 1, &keys, retried), first);
        assert_eq!(stored(&cluster, 2, &keys), later);
    }
}

#[test]
fn replica_that_must_read_its_disk_takes_the_offer_and_the_accepts_behind_it() {
    let (mut cluster, keys) = prepared(finalized(3));
    cluster.lossy = Some(Lane::Background);
    put_all(&mut cluster, 1, &keys, WriteOptions::default());
    cluster.run(200 * MS);
    cluster.executor.run(cluster.nodes[2].server.shard().flush()).unwrap();
    cluster.nodes[2].disk.inject(Rule::nth(Op::Read, 1, Fault::Delay(20 * MS)).forever());
    let twice = [&keys[..], &keys[..]].concat();
    let versions = put_all(&mut cluster, 1, &twice, WriteOptions::default());
    cluster.run(100 * MS);
    (1..=3).for_each(|node| assert_eq!(stored(&cluster, node, &keys), versions[keys.len()..]));
}

#[test]
fn offers_share_a_reply_although_one_waits_for_the_disk() {
    let (mut cluster, keys) = prepared(finalized(3));
    cluster.lossy = Some(Lane::Background);
    put_all(&mut cluster, 1, &keys[1..2], WriteOptions::default());
    cluster.run(200 * MS);
    cluster.executor.run(cluster.nodes[2].server.shard().flush()).unwrap();
    cluster.nodes[2].disk.inject(Rule::nth(Op::Read, 1, Fault::Delay(SECOND)).forever());
    cluster.paused = Some(2);
    let ids = begin_puts(&mut cluster, 1, &keys, WriteOptions::default());
    let mut names = messages(&mut cluster);
    names.retain(|it| *it != "key_offers");
    assert_eq!(names, ["key_batch"]);
    assert_eq!(cluster.nodes[0].answers.0.len(), ids.len() - 1);
    assert_eq!(stored(&cluster, 1, &keys[1..2]), stored(&cluster, 2, &keys[1..2]));
    cluster.paused = None;
    let versions = written(&mut cluster, 1, &ids);
    cluster.run(2 * SECOND);
    (1..=3).for_each(|node| assert_eq!(stored(&cluster, node, &keys), versions));
}

#[test]
fn offer_reserves_only_a_key_that_is_written_steadily() {
    let (mut cluster, keys) = prepared(finalized(3));
    for _ in 0..4 {
        let ids = begin_puts(&mut cluster, 1, &keys, WriteOptions::default());
        assert_eq!(messages(&mut cluster), ONE_ROUND);
        written(&mut cluster, 1, &ids);
    }
    for _ in 0..2 {
        put_all(&mut cluster, 1, &keys[..1], WriteOptions::default());
        cluster.run(5 * MS);
    }
    begin_puts(&mut cluster, 1, &keys[..1], WriteOptions::default());
    assert_eq!(messages(&mut cluster), ["key_accept", "key_accept", "write_done", "write_done"]);
}

#[test]
fn write_takes_two_rounds_while_a_near_replica_is_down() {
    let (mut cluster, keys) = prepared(finalized(3));
    cluster.cut_off(3);
    let ids = begin_puts(&mut cluster, 1, &keys[..1], if_absent());
    assert_eq!(messages(&mut cluster), ["key_ask", "key_said", "key_accept", "write_done"]);
    written(&mut cluster, 1, &ids);
}

/// The first node offers a write that both others take, and receives no reply. Returns the version.
fn leave_offer_open(cluster: &mut Cluster, keys: &[String]) -> (Timestamp, Dot) {
    let ids = begin_puts(cluster, 1, &keys[..1], if_absent());
    let version = run_until_offered(cluster);
    cluster.isolated.insert(1);
    assert_eq!(statuses(cluster, &ids), [Status::MAY_BE_APPLIED]);
    version
}

#[test]
fn open_offer_holds_back_the_promise_but_not_the_clock() {
    let (mut cluster, keys) = prepared(finalized(3));
    let (ballot, _) = leave_offer_open(&mut cluster, &keys);
    cluster.run(SECOND);
    let view = crate::context::view::View {
        shard: cluster.nodes[0].server.shard(),
        wall: cluster.executor.runtime().wall(),
    };
    use annulus_cluster::anti_entropy::Replica as _;
    assert!(view.clock() > ballot && view.lost_after() == Some(Timestamp(ballot.0 - 1)));
}

#[test]
fn open_offer_ends_although_its_proposer_has_a_full_disk() {
    let (mut cluster, keys) = prepared(finalized(3));
    let (ballot, _) = leave_offer_open(&mut cluster, &keys);
    cluster.nodes[0].disk.set_capacity(FULL_DISK_BYTES);
    cluster.run(3 * SECOND);
    assert!(cluster.nodes[0].server.cx.is_disk_full());
    cluster.isolated.clear();
    cluster.run(8 * SECOND);
    assert!(is_announced_beyond(&cluster, ballot));
    assert_eq!(stored(&cluster, 1, &keys), stored(&cluster, 2, &keys));
}

#[test]
fn offer_stays_open_although_the_log_loses_a_later_proposal() {
    let (mut cluster, keys) = prepared(finalized(3));
    let options = with_id(&cluster, 1, 0);
    let ids = begin_puts(&mut cluster, 1, &keys[..1], options);
    let (ballot, dot) = run_until_offered(&mut cluster);
    // The second node takes the offer. The third one declines it, and promises the next ballot.
    let offer = cluster.nodes[2].inbox.iter_mut().find(|it| offers_in(&it.1).is_some());
    offer.unwrap().1[21..29].fill(0);
    cluster.nodes[1].disk.inject(Rule::nth(Op::Write, 1, Fault::Delay(SECOND)).on(".log"));
    cluster.turn();
    cluster.cut_off(2);
    cluster.nodes[0].disk.inject(Rule::nth(Op::Write, 1, Fault::Eio).on(".log"));
    assert_eq!(statuses(&mut cluster, &ids), [Status::MAY_BE_APPLIED]);
    assert_eq!(stored(&cluster, 1, &keys), []);
    // Anti-entropy alone would take half a second.
    cluster.run(100 * MS);
    assert_eq!(stored(&cluster, 1, &keys).len(), 1, "the open offer repairs its key");
    for _ in 0..300 {
        cluster.run(10 * MS);
        let has_record = stored(&cluster, 1, &keys).iter().any(|it| it.timestamp >= ballot);
        assert!(has_record || !cluster.nodes[0].server.shard().has_seen(token(&keys[0]), dot));
    }
    let counters = cluster.nodes[0].server.snapshot(&Census::default()).metrics.counters;
    assert_eq!(counters.log_reopened, 1);
    cluster.isolated.clear();
    cluster.meet();
    cluster.run(10 * SECOND);
    assert!(is_announced_beyond(&cluster, ballot));
    (2..=3).for_each(|node| assert_eq!(stored(&cluster, node, &keys), stored(&cluster, 1, &keys)));
}

#[test]
fn offer_waits_for_a_durable_ceiling_above_its_ballot() {
    let (mut cluster, keys) = prepared(finalized(3));
    cluster.nodes[0].disk.inject(Rule::nth(Op::Write, 1, Fault::Delay(10 * MS)).on(".log"));
    let shard = cluster.nodes[0].server.shard();
    shard.clock_observe(shard.clock_ceiling(), cluster.executor.runtime().wall()).unwrap();
    let ids = begin_puts(&mut cluster, 1, &keys, if_absent());
    let began = cluster.executor.runtime().now();
    run_until_offered(&mut cluster);
    assert!(cluster.executor.runtime().now().nanos_since(began) >= 10 * MS);
    written(&mut cluster, 1, &ids);
}

#[test]
fn blind_offer_never_revives_the_idempotency_key_of_an_overruled_write() {
    let (mut cluster, keys) = prepared(finalized(3));
    let key = &keys[..1];
    cluster.run(61 * SECOND);
    cluster.lossy = Some(Lane::Background);
    // A trace makes the write take two rounds, so that only its proposer logs it.
    let flags = OperationFlags::default().with(OperationFlags::TRACE);
    let loser =
        WriteOptions { condition: Condition::IfAbsent, flags, ..with_id(&cluster, 1, 900_000) };
    // Only its lead keeps the idempotency key valid for this long.
    let late = cluster.executor.runtime().now().after_nanos(30_300 * MS);
    let ids = begin_puts(&mut cluster, 1, key, loser);
    let is_accept = |(_, bytes): &(PeerShard, Vec<u8>)| {
        matches!(PeerMessage::decode(bytes), Ok(PeerMessage::KeyAccept { .. }))
    };
    assert!((0..40).any(|_| {
        cluster.turn();
        cluster.nodes[1].inbox.iter().any(is_accept)
    }));
    cluster.nodes.iter_mut().for_each(|it| it.inbox.clear());
    cluster.cut_off(1);
    assert_eq!(statuses(&mut cluster, &ids), [Status::MAY_BE_APPLIED]);
    assert_eq!([1, 2].map(|node| stored(&cluster, node, key).len()), [1, 0]);
    put_all(&mut cluster, 2, key, if_absent());
    cluster.run(late.nanos_since(cluster.executor.runtime().now()));
    cluster.isolated.clear();
    cluster.meet();
    cluster.run(200 * MS);
    put_all(&mut cluster, 1, key, WriteOptions::default());
    let retry = begin_puts(&mut cluster, 1, key, loser);
    assert_eq!(statuses(&mut cluster, &retry), [Status::CONDITION_FALSE]);
}

//! What each condition of a node takes from its abilities, and which nodes requests then choose.

use annulus_cluster::coordinator::PeerStatus;

use super::gate::running;
use super::*;
use crate::health::abilities::*;
use crate::health::{Fault, Faults};
use crate::peers::PeerEvent::{self, LinkDown, LinkUp, StopAnnounced};

const NODE: NodeId = NodeId(2);

#[derive(Clone, Copy, Debug)]
enum Change {
    Event(PeerEvent),
    Gossip(PeerStatus),
    Report(Fault),
    Round,
    Received,
    Millis(u64),
}

#[test]
fn each_condition_takes_exactly_its_abilities() {
    use Change::{Event, Gossip, Millis, Received, Report, Round};
    let broken = WORKS | READS | WRITES | VOTES_ON_KEYS | VOTES_ON_METADATA;
    let (absent, prompt) = (PRESENT | TRUSTED | TAKES_FORWARDS, STORES_PROMPTLY & !STORES);
    let (down, up, suspected) = (Event(LinkDown), Event(LinkUp(1)), Gossip(PeerStatus::Suspected));
    let mut rows = vec![
        (vec![], 0),
        (vec![down], absent | MAY_RUN),
        (vec![down, up], TAKES_FORWARDS),
        (vec![down, up, Received], 0),
        (vec![down, Received, up], 0),
        (vec![down, up, Millis(3_000)], 0),
        (vec![down, up, Millis(3_000), suspected], TRUSTED | TAKES_FORWARDS),
        (vec![suspected], TRUSTED),
        (vec![Gossip(PeerStatus::Down)], absent),
        (vec![Event(StopAnnounced), Received], TAKES_FORWARDS | MAY_RUN),
        (vec![Event(StopAnnounced), down, up, Received], 0),
        (vec![Event(PeerEvent::RedisChangeRefused)], TAKES_REDIS_CHANGES),
        (vec![Event(PeerEvent::RedisChangeRefused), Millis(10_000)], 0),
        (vec![Event(PeerEvent::SplitAwaited), up], absent),
        (vec![Event(PeerEvent::SplitAwaited), Event(PeerEvent::SplitReported)], 0),
        (vec![Round, Millis(99)], 0),
        (vec![Round, Millis(100), Round], ANSWERS),
        (vec![Round, Millis(100), Received], 0),
        (vec![Round, Millis(100), Event(PeerEvent::Interrupted)], 0),
    ];
    let taken_by = |fault| match fault {
        Fault::ShardStalled => broken | INTACT,
        Fault::DiskStalled => broken | UNSTALLED,
        Fault::DiskFailed => broken,
        Fault::DiskFull => HAS_SPACE,
        Fault::Incomplete => COMPLETE | READS | SCANS | VOTES_ON_KEYS,
        Fault::Damaged => INTACT,
        Fault::ClockWrong => STAMPS,
        Fault::NoMetadata => VOTES_ON_METADATA,
        Fault::Conflict => READS | SCANS | WRITES | VOTES_ON_KEYS,
        Fault::AwaitingNodes => SCANS | VOTES_ON_KEYS,
        Fault::Behind => CAUGHT_UP,
        Fault::MetadataOutdated | Fault::DiskSlow => prompt,
        Fault::DiskLow
        | Fault::RebuildPending
        | Fault::Stopping
        | Fault::MajorityLost
        | Fault::ReplicasLost => 0,
    };
    rows.extend(Fault::ALL.iter().map(|fault| (vec![Report(*fault)], taken_by(*fault))));
    for (changes, taken) in rows {
        let mut cluster = Cluster::new(3);
        let cx = &mut cluster.nodes[0].server.cx;
        for change in &changes {
            let peers = &mut cx.network.peers;
            match *change {
                Event(event) => peers.note(cx.now, NODE, event),
                Gossip(status) => peers.health.set_peer_status(NODE, status),
                Report(fault) => {
                    _ = peers.set_faults(|it| Faults::default().with(fault, it == NODE))
                }
                Round => peers.note_round(cx.now, NODE),
                Received => peers.note_message(Default::default(), NODE),
                Millis(millis) => cx.now = cx.now.after_nanos(millis * MS),
            }
        }
        let bits = (0..=MAY_RUN.ilog2()).map(|bit| 1 << bit);
        let lacking =
            |node| bits.clone().filter(|it| !cx.can(NodeId(node), *it, None)).sum::<u32>();
        assert_eq!([1, 2, 3].map(lacking), [0, taken, 0], "{changes:?}");
        let is_passed_over = taken & (STORES | TRUSTED | TAKES_FORWARDS | ANSWERS) != 0;
        let best = cx.best(&[1, 2, 3].map(NodeId), STORES, Token::MIN);
        assert_eq!(best, Some(NodeId(2 + u32::from(is_passed_over))), "{changes:?}");
    }
}

#[test]
fn failed_drive_counts_only_for_its_keys() {
    let mut cluster = Cluster::new(3);
    let cx = &mut cluster.nodes[0].server.cx;
    let failed = Faults::default().with(Fault::DiskFailed, true);
    cx.network.peers.set_faults(|_| failed.confined_to(&[Faults::default(), failed]));
    let TokenRange { first, last } = NamespaceId(0).placement_group().range();
    for node in [NodeId(1), NODE] {
        assert_eq!(
            [Some(first), Some(last), None].map(|it| cx.can(node, STORES, it)),
            [true, false, false]
        );
    }
}

#[test]
fn linearizable_rounds_alone_reveal_a_silent_first_replica() {
    let (mut cluster, locks) = running(3);
    let token = Token::of(locks, cluster.key_with_first_replica(locks, 2).as_bytes(), 3);
    cluster.paused = Some(2);
    cluster.run(10 * MS);
    let key = cluster.key_with_first_replica(locks, 1);
    assert_eq!(cluster.put(1, locks.0, &key, OperationFlags::default()).0, Status::OK);
    cluster.run(110 * MS);
    let server = &cluster.nodes[0].server;
    assert_ne!(
        server.replication.first_replica(&server.cx, Default::default(), token).map(|it| it.node),
        Some(NODE)
    );
}

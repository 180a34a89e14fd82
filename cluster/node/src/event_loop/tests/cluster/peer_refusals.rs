//! Every request of a coordinator, alone and in a batch, against every reason for which a replica does not serve it.

use annulus_cluster::message::batch::{
    BatchMessage, Digests, KeyAccepts, KeyPrepares, KeyProposal, Writes,
};
use annulus_cluster::message::{KeyRequest, KeyResult, ReadResult, Reason, WriteResult, envelope};

use super::gate::running;
use super::peer_input::{PEER, encoded};
use super::*;

const ID: u64 = 77;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Cause {
    None,
    NoMember,
    Restarted,
    Split,
    NewerSchema,
    Fenced,
}

/// A write, a read, a prepare and an accept, each followed by its batch; then a relay.
fn requests(plain: NamespaceId, locks: NamespaceId, epoch: u32, ballot: Timestamp) -> [Vec<u8>; 9] {
    let (id, deadline_us, key, want, until) = (ID, 1_000_000, b"k", Want::Full, ballot);
    let (token, dot) = (Token::of(plain, key, 3), Dot { origin: OriginId(9), sequence: 1 });
    let record = RecordRef {
        token,
        namespace: plain,
        incarnation: 0,
        kind: Kind::Delete,
        dot,
        timestamp: ballot,
        expiry_ms: 0,
        key,
        value: b"".into(),
    };
    let proposal = RecordRef { namespace: locks, ..record };
    let query = KeyRequest { ballot, token, namespace: locks, key, want };
    let write = encoded(&PeerMessage::Write { id, deadline_us, epoch, record });
    let [mut writes, mut digests, mut prepares, mut accepts] =
        [write.clone(), vec![], vec![], vec![]];
    Writes::push(&mut writes, &record);
    Digests::begin(&mut digests, id, epoch, plain);
    Digests::push(&mut digests, token, key);
    KeyPrepares::begin(&mut prepares, id, epoch, locks);
    KeyPrepares::push(&mut prepares, token, key, ballot, Default::default());
    KeyAccepts::begin(&mut accepts, id, epoch);
    KeyAccepts::push(&mut accepts, &KeyProposal { id, until, record: proposal });
    let read = PeerMessage::Read { id, deadline_us, epoch, token, namespace: plain, key, want };
    let relay =
        PeerMessage::Relay { origin: PEER, is_first: false, id, deadline_us, epoch, record };
    [
        write,
        writes,
        encoded(&read),
        digests,
        encoded(&PeerMessage::KeyAsk { id, epoch, ask: query }),
        prepares,
        encoded(&PeerMessage::KeyAccept { id, epoch, until, record: proposal }),
        accepts,
        encoded(&relay),
    ]
}

/// For a reply to one of those: whether it is a refusal of the entrance.
fn is_refusal(bytes: &[u8]) -> Option<bool> {
    let (_, bytes) = envelope::open(bytes);
    Some(match (BatchMessage::decode(bytes), PeerMessage::decode(bytes)) {
        (Some(Ok(BatchMessage::DigestsDone(it))), _) => it.digests().all(|it| it == Ok(None)),
        (Some(_), _) => false,
        (_, Ok(PeerMessage::WriteDone { result, .. })) => {
            matches!(result, WriteResult::Refused(_, Reason::Epoch))
        }
        (_, Ok(PeerMessage::ReadDone { result, .. })) => matches!(result, ReadResult::Refused(_)),
        (_, Ok(PeerMessage::KeySaid { result, .. })) => matches!(result, KeyResult::Refused(_)),
        _ => return None,
    })
}

#[test]
fn batches_are_refused_like_single_requests() {
    // Served, refused, waiting or dropped. The followers of a read need no reply.
    let rows = [
        (Cause::None, "sssssssss"),
        (Cause::NoMember, "rrr-rrrrr"),
        (Cause::Restarted, "---------"),
        (Cause::Split, "rrs-ssrrr"),
        (Cause::NewerSchema, "www-wwwww"),
        (Cause::Fenced, "rrrrrrrrr"),
    ];
    for (cause, expected) in rows {
        let (mut cluster, locks) = running(3);
        cluster.paused = Some(PEER.node.0);
        cluster.nodes[0].inbox.clear();
        let cx = &mut cluster.nodes[0].server.cx;
        let (epoch, ballot, keys) = (
            cx.network.topology.generation(),
            cx.store.clock_now(cx.wall),
            cx.store.stats().memory_keys,
        );
        let ids = if cause == Cause::NewerSchema {
            [NamespaceId(800); 2]
        } else {
            [NamespaceId(0), locks]
        };
        cx.network.fence.confirmed = epoch + u32::from(cause == Cause::Fenced);
        if cause == Cause::NoMember {
            let mut nodes = cx.network.topology.nodes().to_vec();
            nodes.retain(|it| it.id != PEER.node);
            cx.network.topology = Rc::new(Topology::new(NodeId(1), BITS, nodes, [3]).unwrap());
        }
        let outcomes = requests(ids[0], ids[1], epoch, ballot).map(|request| {
            let mark = envelope::mark(u32::from(cause == Cause::Split));
            let bytes: Vec<u8> = mark.into_iter().chain(request).collect();
            let server = &mut cluster.nodes[0].server;
            let charged = server.cx.memory().used(Purpose::Writes);
            server.peer_message(PEER, u64::from(cause != Cause::Restarted), &bytes, &mut NoWires);
            let is_waiting = server.cx.memory().used(Purpose::Writes) > charged;
            cluster.run(10 * MS);
            let replies: Vec<bool> =
                cluster.nodes[1].inbox.drain(..).filter_map(|it| is_refusal(&it.1)).collect();
            match (&replies[..], is_waiting) {
                ([false], false) => 's',
                ([true], false) => 'r',
                ([], true) => 'w',
                ([], false) => '-',
                _ => '?',
            }
        });
        assert_eq!(String::from_iter(outcomes), expected, "{cause:?}");
        let has_stored = cluster.nodes[0].server.shard().stats().memory_keys > keys;
        assert_eq!(has_stored, cause == Cause::None, "{cause:?}");
    }
}

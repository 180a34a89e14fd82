//! Tests of both ends of a connection between nodes, with a network that cuts, changes, repeats and forges.

use proptest::prelude::*;

use super::*;
use crate::wire::boots::{Boot, Connected, LastSeen};
use crate::wire::frame::{Opcode, REPLY};
use crate::wire::peer::{
    PEER_HELLO, PEER_HELLO_SIZE, PEER_MESSAGE, PEER_PACK, PEER_WELCOME, PeerWelcome,
};
use annulus_engine::model::Instant;

const SESSION: u64 = 0xfeed_0000_1234_5678;
const SECOND: u64 = 1_000_000_000;

fn peer_info(node: u32) -> LocalPeerInfo {
    let member = |node| PeerMember { node: OriginId(node), life: 0 };
    LocalPeerInfo {
        cluster: 77,
        hash_seed: 5,
        partition_bits: 4,
        members_digest: 99,
        members: (1..=3).filter(|other| *other != node).map(member).collect(),
        next_node: 5,
        node: OriginId(node),
        shard: 0,
        shard_count: 2,
        life: 10,
        boots: BootInfo::default(),
        options: PeerOptions {
            versions: Versions { lowest: 1, highest: 1 },
            message_size_max: 300_000,
            ..PeerOptions::default()
        },
    }
}

fn target(shard: u32) -> PeerTarget {
    PeerTarget { node: OriginId(2), shard, lane: 1 }
}

/// Node 1 dials node 2.
struct Pair {
    dialer: PeerDialer,
    listener: PeerListener,
    peer_info: [LocalPeerInfo; 2],
    /// Bytes in transit, from the dialer and from the listener.
    there: Vec<u8>,
    back: Vec<u8>,
    received: Vec<Vec<u8>>,
}

impl Pair {
    fn new() -> Pair {
        Pair::with(peer_info(1), peer_info(2), target(0))
    }

    fn with(one: LocalPeerInfo, other: LocalPeerInfo, target: PeerTarget) -> Pair {
        let mut there = Vec::new();
        let dialer = PeerDialer::new(Instant(0), &one, target, &mut there);
        let listener = PeerListener::new(Instant(0), &other, SESSION);
        let (back, received) = (Vec::new(), Vec::new());
        Pair { dialer, listener, peer_info: [one, other], there, back, received }
    }

    fn greeted() -> Pair {
        let mut pair = Pair::new();
        assert_eq!(pair.deliver(), Ok(PeerReceived::Continue));
        assert_eq!(pair.answer(), Ok(true));
        pair
    }

    fn send(&mut self, message: &[u8]) {
        self.dialer.send(message, &mut self.there);
    }

    fn send_all(&mut self) {
        self.dialer.fill_output(&mut self.there, usize::MAX);
    }

    fn deliver(&mut self) -> Result<PeerReceived, PeerRefusal> {
        let bytes = std::mem::take(&mut self.there);
        self.deliver_bytes(&bytes)
    }

    fn deliver_bytes(&mut self, bytes: &[u8]) -> Result<PeerReceived, PeerRefusal> {
        let received = &mut self.received;
        self.listener.receive(
            Instant(0),
            bytes,
            &self.peer_info[1],
            &mut self.back,
            &mut |_, body| {
                received.push(body.to_vec());
            },
        )
    }

    fn answer(&mut self) -> Result<bool, PeerRefusal> {
        let bytes = std::mem::take(&mut self.back);
        self.dialer.receive(&bytes, &self.peer_info[0], &mut self.there)
    }

    /// Expects the listener to refuse for this reason, and to send it to the dialer.
    fn expect_refusal(&mut self, refusal: PeerRefusal) {
        assert_eq!(self.deliver(), Err(refusal));
        assert_eq!(self.answer(), Err(refusal), "told to the other end");
        assert!(self.received.is_empty());
        self.back.clear();
        assert_eq!(self.deliver_bytes(b"whatever follows"), Ok(PeerReceived::Continue));
        assert!(self.back.is_empty());
    }
}

/// A frame of the dialling end at a position of its stream.
fn frame(position: u64, head: Head, body: &[u8]) -> Vec<u8> {
    let (mut writer, mut out) = (FrameWriter::default(), Vec::new());
    writer.set_position(position);
    writer.message(&mut out, head, body.len(), |out| out.extend_from_slice(body));
    out
}

fn head(opcode: u8) -> Head {
    Head { opcode, ..Head::default() }
}

/// A hello frame, changed.
fn hello(change: impl FnOnce(&mut PeerHello)) -> Vec<u8> {
    let mut hello = peer_info(1).hello(target(0));
    change(&mut hello);
    let mut body = Vec::new();
    hello.encode(&mut body);
    frame(0, head(PEER_HELLO), &body)
}

#[test]
fn messages_flow_after_the_handshake() {
    let mut pair = Pair::new();
    pair.send(b"early");
    assert_eq!(pair.there.len(), HEADER_SIZE + PEER_HELLO_SIZE, "nothing but the hello goes out");
    pair.deliver().unwrap();
    assert_eq!(pair.listener.peer().map(|peer| (peer.node, peer.lane)), Some((OriginId(1), 1)));
    assert_eq!(pair.answer(), Ok(true));
    let welcome = *pair.dialer.welcome().unwrap();
    assert_eq!((welcome.shard_count, welcome.life), (2, 10));
    pair.send(b"late");
    pair.deliver().unwrap();
    assert_eq!(pair.received, [b"early".to_vec(), b"late".to_vec()]);
}

#[test]
fn connection_for_another_shard_is_handed_over_with_its_bytes() {
    let mut pair = Pair::with(peer_info(1), peer_info(2), target(1));
    let sent = [&pair.there[..], b"more"].concat();
    let received = pair.deliver_bytes(&sent);
    assert_eq!(received, Ok(PeerReceived::HandOver { shard: 1, bytes: sent.clone() }));
    assert!(pair.back.is_empty());
    let other = LocalPeerInfo { shard: 1, ..peer_info(2) };
    let mut listener = PeerListener::new(Instant(0), &other, SESSION);
    let hello = &sent[..sent.len() - 4];
    listener.receive(Instant(0), hello, &other, &mut pair.back, &mut |_, _| {}).unwrap();
    assert_eq!(pair.answer(), Ok(true));
}

#[test]
fn foreign_peer_is_refused_at_its_first_frame() {
    type Change = fn(&mut PeerHello);
    let cases: [(PeerRefusal, Change); 12] = [
        (PeerRefusal::Cluster, |hello| hello.cluster = 78),
        (PeerRefusal::Digest, |hello| hello.members_digest = 0),
        (PeerRefusal::Digest, |hello| hello.hash_seed = 0),
        (PeerRefusal::Digest, |hello| hello.partition_bits = 5),
        (PeerRefusal::Node, |hello| hello.node = OriginId(5)),
        (PeerRefusal::Removed, |hello| hello.node = OriginId(4)),
        (PeerRefusal::Node, |hello| hello.node = OriginId(2)),
        (PeerRefusal::Node, |hello| hello.wanted_node = OriginId(3)),
        (PeerRefusal::Life, |hello| hello.life = 8),
        (PeerRefusal::Shard, |hello| hello.wanted_shard = 2),
        (PeerRefusal::Shard, |hello| hello.shard = hello.shard_count),
        (PeerRefusal::Lane, |hello| hello.lane = 2),
    ];
    for (refusal, change) in cases {
        let mut pair = Pair::new();
        pair.peer_info[1].note_boot_epoch(OriginId(1), 9);
        pair.there = hello(change);
        pair.expect_refusal(refusal);
    }
}

#[test]
fn unsupported_version_is_refused_regardless_of_payload() {
    let mut body = Vec::new();
    peer_info(1).hello(target(0)).encode(&mut body);
    body[8] = 2;
    body.extend_from_slice(b"fields of a later version");
    let mut pair = Pair::new();
    pair.there = frame(0, head(PEER_HELLO), &body);
    pair.expect_refusal(PeerRefusal::Version);
}

#[test]
fn adjacent_versions_use_the_older_and_mismatch_names_both() {
    let negotiated = |pair: &mut Pair, lowest: [u16; 2]| {
        for (peer_info, lowest) in pair.peer_info.iter_mut().zip(lowest) {
            peer_info.options.versions = Versions { lowest, highest: lowest + 1 };
        }
    };
    let (mut pair, mut out) = (Pair::new(), Vec::new());
    negotiated(&mut pair, [2, 1]);
    let mut dialer = PeerDialer::new(Instant(0), &pair.peer_info[0], target(0), &mut out);
    let mut back = Vec::new();
    let mut listener = PeerListener::new(Instant(0), &pair.peer_info[1], 9);
    listener.receive(Instant(0), &out, &pair.peer_info[1], &mut back, &mut |_, _| {}).unwrap();
    assert_eq!(dialer.receive(&back, &pair.peer_info[0], &mut Vec::new()), Ok(true));
    assert_eq!(dialer.welcome().unwrap().version, 2);

    negotiated(&mut pair, [3, 1]);
    (out, back) = (Vec::new(), Vec::new());
    let mut dialer = PeerDialer::new(Instant(0), &pair.peer_info[0], target(0), &mut out);
    let mut listener = PeerListener::new(Instant(0), &pair.peer_info[1], 9);
    let received =
        listener.receive(Instant(0), &out, &pair.peer_info[1], &mut back, &mut |_, _| {});
    assert_eq!(received, Err(PeerRefusal::Version));
    let answer = dialer.receive(&back, &pair.peer_info[0], &mut Vec::new());
    assert_eq!(answer, Err(PeerRefusal::Version));
    let both = "the connecting node supports versions 3 to 4, node 2 supports versions 1 to 2";
    assert!(dialer.close_reason().contains(both), "{}", dialer.close_reason());
}

#[test]
fn malformed_hello_is_refused() {
    let mut body = Vec::new();
    peer_info(1).hello(target(0)).encode(&mut body);
    for bytes in [&body[..79], &[&body[..], b"x"].concat(), &body[..9]] {
        let mut pair = Pair::new();
        pair.there = frame(0, head(PEER_HELLO), bytes);
        pair.expect_refusal(PeerRefusal::BadHello);
    }
}

#[test]
fn clients_and_unknown_protocols_are_refused() {
    for (opcode, body) in [
        (Opcode::Hello.request(), &b"ANNULUS\0"[..]),
        (Opcode::Get.request(), b""),
        (PEER_MESSAGE, b"no hello first"),
        (PEER_HELLO, b"no magic"),
    ] {
        let mut pair = Pair::new();
        pair.there = frame(0, head(opcode), body);
        pair.expect_refusal(PeerRefusal::NoHello);
    }
    let mut pair = Pair::new();
    pair.there = b"GET / HTTP/1.1\r\nHost: annulus\r\n\r\n".to_vec();
    pair.expect_refusal(PeerRefusal::Checksum);
}

#[test]
fn second_hello_is_refused() {
    let mut pair = Pair::greeted();
    let mut body = Vec::new();
    peer_info(1).hello(target(0)).encode(&mut body);
    pair.there = frame(SESSION, head(PEER_HELLO), &body);
    pair.expect_refusal(PeerRefusal::RepeatedHello);
}

#[test]
fn frames_replayed_on_another_connection_are_refused() {
    let mut recorded = Pair::new();
    let mut tape = recorded.there.clone();
    recorded.deliver().unwrap();
    recorded.answer().unwrap();
    recorded.send(b"a write");
    tape.extend_from_slice(&recorded.there);

    // The whole recording, sent to a listener that chose another session.
    let mut pair = Pair::new();
    pair.listener = PeerListener::new(Instant(0), &pair.peer_info[1], SESSION + 1);
    pair.there = tape;
    assert_eq!(pair.deliver(), Err(PeerRefusal::Checksum));
    assert!(pair.received.is_empty());

    // One frame, again on the same connection.
    let again = recorded.there.clone();
    recorded.deliver().unwrap();
    assert_eq!(recorded.deliver_bytes(&again), Err(PeerRefusal::Checksum));
    assert_eq!(recorded.received.len(), 1);
}

#[test]
fn oversized_frame_or_message_is_refused_before_allocation() {
    // A hello that announces more than the handshake may hold.
    let mut pair = Pair::new();
    let header = FrameHeader { body_size: 2000, opcode: PEER_HELLO, ..FrameHeader::default() };
    pair.there = header.encode(0).to_vec();
    pair.expect_refusal(PeerRefusal::TooBig);
    // A message beyond the limit.
    let mut pair = Pair::greeted();
    pair.send(&vec![1; 300_001]);
    pair.send_all();
    pair.expect_refusal(PeerRefusal::TooBig);
    assert!(pair.listener.memory() < 64 << 10);
}

#[test]
fn unexpected_frames_are_refused() {
    let strange: [Head; 8] = [
        head(Opcode::Get.request()),
        head(PEER_WELCOME),
        Head { request_id: 1, ..head(PEER_MESSAGE) },
        Head { code: 1, ..head(PEER_MESSAGE) },
        Head { flags: flag::HOT, ..head(PEER_MESSAGE) },
        Head { request_id: 1, ..head(PEER_PACK) },
        Head { code: 1, ..head(PEER_PACK) },
        Head { flags: flag::SLICE, ..head(PEER_PACK) },
    ];
    for head in strange {
        let mut pair = Pair::greeted();
        pair.there = frame(SESSION, head, b"");
        pair.expect_refusal(PeerRefusal::Unexpected);
    }
}

#[test]
fn inconsistent_slices_are_refused() {
    let slice = |total: u32, offset: u32, piece: &[u8]| {
        [&total.to_le_bytes(), &offset.to_le_bytes(), piece].concat()
    };
    let cases = [
        vec![slice(10, 5, b"12345")],
        vec![slice(10, 0, b"")],
        vec![slice(10, 0, b"12"), slice(10, 0, b"12")],
        vec![slice(10, 0, b"12"), slice(11, 2, b"3")],
    ];
    for case in cases {
        let mut pair = Pair::greeted();
        let mut position = SESSION;
        for body in case {
            let bytes = frame(position, Head { flags: flag::SLICE, ..head(PEER_MESSAGE) }, &body);
            position += bytes.len() as u64;
            pair.there.extend_from_slice(&bytes);
        }
        pair.expect_refusal(PeerRefusal::BadSlice);
    }
}

#[test]
fn dialer_accepts_only_its_intended_peer() {
    type Change = fn(&mut PeerWelcome);
    let cases: [(PeerRefusal, Change); 7] = [
        (PeerRefusal::Version, |welcome| welcome.version = 2),
        (PeerRefusal::Cluster, |welcome| welcome.cluster = 1),
        (PeerRefusal::Node, |welcome| welcome.node = OriginId(3)),
        (PeerRefusal::Shard, |welcome| welcome.shard = 1),
        (PeerRefusal::Shard, |welcome| welcome.shard_count = 0),
        (PeerRefusal::Life, |welcome| welcome.life = 3),
        (PeerRefusal::RepeatedHello, |_| {}),
    ];
    for (refusal, change) in cases {
        let mut pair = Pair::new();
        pair.peer_info[0].note_boot_epoch(OriginId(2), 4);
        let mut welcome = PeerWelcome {
            version: 1,
            cluster: 77,
            node: OriginId(2),
            shard: 0,
            shard_count: 2,
            life: 10,
            session: 1,
        };
        change(&mut welcome);
        let mut writer = FrameWriter::default();
        for _ in 0..2 {
            let mut body = Vec::new();
            welcome.encode(&mut body);
            writer.owned_message(&mut pair.back, head(PEER_WELCOME), body);
        }
        assert_eq!(pair.answer(), Err(refusal));
    }
    let mut pair = Pair::new();
    pair.back = frame(0, head(Opcode::Hello.request() | REPLY), b"");
    assert_eq!(pair.answer(), Err(PeerRefusal::Unexpected));
}

#[test]
fn incomplete_peer_message_times_out() {
    let limit = Instant(5 * SECOND);
    let mut pair = Pair::new();
    assert_eq!(pair.listener.next_timeout(&pair.peer_info[1]), Some(limit));
    assert_eq!(pair.dialer.next_timeout(&pair.peer_info[0]), Some(limit));
    let early = Instant(5 * SECOND - 1);
    pair.listener.handle_timeout(early, &pair.peer_info[1], &mut pair.back).unwrap();
    let refusal = PeerRefusal::HandshakeTimeout;
    assert_eq!(pair.dialer.handle_timeout(limit, &pair.peer_info[0]), Err(refusal));
    let ended = pair.listener.handle_timeout(limit, &pair.peer_info[1], &mut pair.back);
    assert_eq!(ended, Err(refusal));
    assert_eq!(pair.listener.next_timeout(&pair.peer_info[1]), None);

    // A frame that arrives byte by byte.
    let mut pair = Pair::greeted();
    assert_eq!(pair.listener.next_timeout(&pair.peer_info[1]), None);
    pair.send(b"drip");
    let bytes = std::mem::take(&mut pair.there);
    for (second, byte) in (0u64..).zip(&bytes[..4]) {
        let now = Instant(second * SECOND);
        let (listener, peer_info) = (&mut pair.listener, &pair.peer_info[1]);
        listener.receive(now, &[*byte], peer_info, &mut pair.back, &mut |_, _| {}).unwrap();
    }
    assert_eq!(pair.listener.next_timeout(&pair.peer_info[1]), Some(limit));

    // A long message that stops between two slices.
    let mut pair = Pair::greeted();
    pair.send(&vec![1; 100_000]);
    pair.dialer.fill_output(&mut pair.there, 1);
    pair.deliver().unwrap();
    assert_eq!(pair.listener.next_timeout(&pair.peer_info[1]), Some(Instant(30 * SECOND)));
    pair.send_all();
    pair.deliver().unwrap();
    assert_eq!(pair.listener.next_timeout(&pair.peer_info[1]), None);
}

/// Node 1 in its 11th boot dials node 2; the logs of both had ended with record 70.
fn pair_with_boots(change: impl FnOnce(&mut BootInfo)) -> Pair {
    let peer_info = |node| {
        let mut peer_info = peer_info(node);
        peer_info.options.versions = Versions { lowest: 1, highest: 2 };
        peer_info.boots.own.begin(Boot { epoch: 10, number: 5 });
        peer_info.boots.own.end_last(70);
        peer_info.boots.own.begin(Boot { epoch: 11, number: 6 });
        peer_info
    };
    let mut other = peer_info(2);
    change(&mut other.boots);
    Pair::with(peer_info(1), other, target(0))
}

fn seen(epoch: u64, number: u64, log_end: u64) -> LastSeen {
    LastSeen { boot: Boot { epoch, number }, log_end }
}

/// What node 2 has seen of node 1.
fn remember(boots: &mut BootInfo, seen: LastSeen) {
    assert!(boots.note_seen(OriginId(1), 0, seen));
}

#[test]
fn restarted_node_is_accepted_and_reports_its_log_end() {
    let mut pair = pair_with_boots(|boots| {
        boots.note_seen(OriginId(1), 0, seen(10, 5, 70));
    });
    pair.send(b"early");
    pair.deliver().unwrap();
    assert_eq!(pair.listener.peer(), None, "it has not shown its boots");
    assert_eq!(pair.answer(), Ok(true));
    pair.dialer.set_log_end(7 << 32 | 9);
    pair.send(b"late");
    pair.send(&vec![1; 100_000]);
    pair.send_all();
    pair.deliver().unwrap();
    assert_eq!(pair.received[..2], [b"early".to_vec(), b"late".to_vec()]);
    assert_eq!(pair.received[2].len(), 100_000);
    let mut boots = BootInfo::default();
    pair.listener.note_boots(Instant(2 * SECOND), &mut boots);
    assert_eq!(boots.last_seen[&(OriginId(1), 0)], seen(11, 6, 7 << 32 | 9));
    let connected = Connected { boot: Boot { epoch: 11, number: 6 }, silent_ms: 2000 };
    assert_eq!(boots.connected[&OriginId(1)], connected);
}

#[test]
fn copied_directory_is_refused_by_both_ends_at_handshake() {
    type Change = fn(&mut BootInfo);
    let cases: [(PeerRefusal, Change); 3] = [
        // The log of the node was longer, or it has started again.
        (PeerRefusal::Copy, |boots| remember(boots, seen(10, 5, 71))),
        (PeerRefusal::Copy, |boots| remember(boots, seen(11, 9, 1))),
        (PeerRefusal::Running, |boots| {
            let connected = Connected { boot: Boot { epoch: 10, number: 5 }, silent_ms: 3 };
            boots.connected.insert(OriginId(1), connected);
        }),
    ];
    for (refusal, change) in cases {
        let mut pair = pair_with_boots(change);
        pair.send(b"a write");
        pair.deliver().unwrap();
        assert_eq!(pair.answer(), Err(refusal));
        assert_eq!(pair.dialer.is_copy(), refusal == PeerRefusal::Copy);
        assert_eq!(pair.dialer.other_process().is_some(), refusal == PeerRefusal::Running);
        // The listener checks the boots that it is sent as well.
        assert_eq!(pair.deliver(), Err(refusal));
        assert!(pair.received.is_empty() && pair.listener.peer().is_none());
        assert_eq!(pair.listener.claimed().map(|hello| hello.node), Some(OriginId(1)));
    }
}

#[test]
fn dialled_copy_is_ignored_and_its_claims_are_not_trusted() {
    let mut pair = pair_with_boots(|boots| remember(boots, seen(12, 1, 1)));
    pair.peer_info[0].boots.note_seen(OriginId(2), 0, seen(11, 7, 0));
    pair.deliver().unwrap();
    assert_eq!(pair.answer(), Err(PeerRefusal::Life));
    assert!(!pair.dialer.is_copy());
}

/// At a node's former address, its old directory may have been started.
#[test]
fn node_detects_a_connection_to_itself() {
    for (number, refusal) in [(6, PeerRefusal::Node), (8, PeerRefusal::Running)] {
        let mut pair = pair_with_boots(|_| {});
        pair.peer_info[0].node = OriginId(2);
        pair.peer_info[0].boots.own = Default::default();
        pair.peer_info[0].boots.own.begin(Boot { epoch: 11, number });
        pair.there.clear();
        pair.dialer = PeerDialer::new(Instant(0), &pair.peer_info[0], target(0), &mut pair.there);
        pair.deliver().unwrap();
        assert_eq!(pair.answer(), Err(refusal));
    }
}

#[test]
fn owner_can_close_the_connection_with_a_reason() {
    let mut pair = Pair::greeted();
    pair.listener.refuse(PeerRefusal::Replaced, &mut pair.back);
    assert_eq!(pair.answer(), Err(PeerRefusal::Replaced));
}

#[test]
fn short_message_interleaves_with_ordered_large_messages() {
    let mut pair = Pair::greeted();
    pair.send(&vec![1; 150_000]);
    pair.send(&vec![2; 40_000]);
    pair.dialer.fill_output(&mut pair.there, 1);
    pair.send(b"short");
    pair.send_all();
    assert_eq!(pair.dialer.queued_bytes(), 0);
    pair.deliver().unwrap();
    let sizes: Vec<usize> = pair.received.iter().map(Vec::len).collect();
    assert_eq!(sizes, [5, 150_000, 40_000]);
    assert_eq!(pair.listener.memory(), 0);
}

#[test]
fn short_messages_share_a_frame_only_with_packing() {
    let sent = |may_pack, messages: &[&[u8]]| {
        let mut pair = Pair::greeted();
        pair.dialer.set_packing(may_pack);
        messages.iter().for_each(|message| pair.send(message));
        pair.send_all();
        assert_eq!(pair.dialer.queued_bytes(), 0);
        pair.there
    };
    let first = frame(SESSION, head(PEER_MESSAGE), b"one");
    let second = frame(SESSION + first.len() as u64, head(PEER_MESSAGE), b"four");
    assert_eq!(sent(true, &[b"one"]), first);
    assert_eq!(sent(false, &[b"one", b"four"]), [first, second].concat());
    let pack = frame(SESSION, head(PEER_PACK), b"\x03\0one\x04\0four");
    assert_eq!(sent(true, &[b"one", b"four"]), pack);
}

#[test]
fn full_packs_keep_the_order_and_report_the_log_end() {
    let mut pair = pair_with_boots(|_| {});
    pair.deliver().unwrap();
    assert_eq!(pair.answer(), Ok(true));
    pair.dialer.set_packing(true);
    pair.dialer.set_log_end(7 << 32 | 9);
    let messages: Vec<Vec<u8>> = (0..=u8::MAX).map(|byte| vec![byte; 1000]).collect();
    messages.iter().for_each(|message| pair.send(message));
    pair.send_all();
    pair.deliver().unwrap();
    assert_eq!(pair.received, messages);
    let mut boots = BootInfo::default();
    pair.listener.note_boots(Instant(0), &mut boots);
    assert_eq!(boots.last_seen[&(OriginId(1), 0)], seen(11, 6, 7 << 32 | 9));
}

#[test]
fn truncated_pack_is_refused() {
    for body in [&b"\x03"[..], b"\x03\0on", b"\xff\xffone"] {
        let mut pair = Pair::greeted();
        pair.there = frame(SESSION, head(PEER_PACK), body);
        pair.expect_refusal(PeerRefusal::Unexpected);
    }
}

fn messages() -> impl Strategy<Value = Vec<Vec<u8>>> {
    let size = prop_oneof![8 => 0usize..200, 2 => 2_040usize..2_060, 1 => 30_000usize..100_000];
    let message = (size, any::<u8>()).prop_map(|(size, byte)| vec![byte; size]);
    prop::collection::vec(message, 1..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn messages_parse_identically_at_any_split(
        messages in messages(),
        early in 0usize..4,
        may_pack: bool,
        cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..12),
    ) {
        let mut pair = Pair::new();
        pair.dialer.set_packing(may_pack);
        for message in messages.iter().take(early) {
            pair.send(message);
        }
        let hello = std::mem::take(&mut pair.there);
        for byte in &hello {
            pair.deliver_bytes(std::slice::from_ref(byte)).unwrap();
        }
        for byte in std::mem::take(&mut pair.back) {
            pair.dialer.receive(&[byte], &pair.peer_info[0], &mut pair.there).unwrap();
        }
        for message in messages.iter().skip(early) {
            pair.send(message);
        }
        pair.send_all();
        let bytes = std::mem::take(&mut pair.there);
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len())).collect();
        cuts.sort_unstable();
        let mut start = 0;
        for cut in cuts.into_iter().chain([bytes.len()]) {
            pair.deliver_bytes(&bytes[start..cut]).unwrap();
            start = cut;
        }
        // Short ones in their order, long ones in theirs.
        for is_long in [false, true] {
            let of = |all: &[Vec<u8>]| -> Vec<Vec<u8>> {
                all.iter().filter(|m| (m.len() > 32 << 10) == is_long).cloned().collect()
            };
            prop_assert_eq!(of(&pair.received), of(&messages));
        }
    }

    #[test]
    fn arbitrary_pack_is_refused_or_consumed_exactly(body in prop::collection::vec(
        prop_oneof![4 => Just(0u8), 2 => 1u8..4, 1 => any::<u8>()], 0..12,
    )) {
        let mut pair = Pair::greeted();
        let outcome = pair.deliver_bytes(&frame(SESSION, head(PEER_PACK), &body));
        let encode = |it: &Vec<u8>| [&u16::try_from(it.len()).unwrap().to_le_bytes(), &it[..]].concat();
        let delivered: Vec<u8> = pair.received.iter().flat_map(encode).collect();
        prop_assert!(body.starts_with(&delivered));
        let expected = if delivered == body { Ok(PeerReceived::Continue) } else { Err(PeerRefusal::Unexpected) };
        prop_assert_eq!(outcome, expected);
    }

    #[test]
    fn changed_byte_is_detected(at: prop::sample::Index, by in 1u8.., count in 1..3) {
        let mut pair = Pair::greeted();
        pair.dialer.set_packing(true);
        (0..count).for_each(|_| pair.send(b"a message"));
        pair.send_all();
        let mut bytes = std::mem::take(&mut pair.there);
        let at = at.index(bytes.len());
        bytes[at] ^= by;
        prop_assert_eq!(pair.deliver_bytes(&bytes), Err(PeerRefusal::Checksum));
        prop_assert!(pair.received.is_empty());
    }

    #[test]
    fn unauthenticated_peers_use_bounded_resources(pieces in prop::collection::vec(
        prop::collection::vec(any::<u8>(), 0..2000), 0..8,
    )) {
        let mut pair = Pair::new();
        for piece in &pieces {
            if pair.deliver_bytes(piece).is_err() {
                break;
            }
            prop_assert!(pair.listener.memory() <= HANDSHAKE_BYTES_MAX);
        }
        prop_assert!(pair.received.is_empty());
    }
}

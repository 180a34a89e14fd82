//! Links over real sockets on loopback: order, failure of a side, transfer to another shard, unknown peers.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use annulus_engine::driver::{HostOptions, RingWaker, Turn, host, start_shard};
use annulus_net::driver::{Detached, Limits, Mesh, MeshPort, Sockets, listen_for_peers};
use annulus_net::peer_connection::{PeerMember, PeerOptions};
use annulus_net::wire::boots::{BootInfo, LastSeen};
use annulus_net::wire::frame::{FrameHeader, HEADER_SIZE};
use annulus_net::wire::peer::{PEER_CLOSE, PEER_HELLO, PEER_VERSIONS, PeerHello};
use annulus_net::wire::slices::{FrameWriter, Head};

use annulus_cluster::message::PeerMessage;

use super::*;
use crate::boots::SharedBoots;

const WAIT: Duration = Duration::from_secs(60);
const DIGEST: u64 = 42;

/// A report of a side to the test.
#[derive(Debug, PartialEq, Eq)]
enum SideReport {
    Change(LinkChange),
    Message { from: NodeId, shard: u32, lane: u64, id: u64, size: usize },
    Stats(Box<(LinkStats, IncomingStats)>),
}

/// A command of the test to a side.
enum Order {
    /// Sends messages with these ids, as fast as the links accept them.
    Send {
        to: NodeId,
        shard: u32,
        lane: Lane,
        ids: std::ops::Range<u64>,
        size: usize,
    },
    /// Sends one message, whether it is accepted or not.
    Try {
        to: NodeId,
        size: usize,
    },
    /// Changes the address of the only other node.
    Move(PeerAddress),
    Stats,
    /// Stops at once, and notifies no other node.
    Die,
}

/// A shard of a node, with links and nothing else.
struct Side {
    orders: Sender<Order>,
    reports: Receiver<SideReport>,
    waker: RingWaker,
    thread: JoinHandle<Result<(), String>>,
}

fn peer_info(node: u32, shard: u32, shard_count: u32, boot_epoch: u64) -> LocalPeerInfo {
    let member = |node| PeerMember { node: OriginId(node), life: 0 };
    LocalPeerInfo {
        cluster: 1,
        hash_seed: 2,
        partition_bits: 4,
        members_digest: DIGEST,
        members: (1..=2).filter(|other| *other != node).map(member).collect(),
        next_node: 3,
        node: OriginId(node),
        shard,
        shard_count,
        life: boot_epoch,
        boots: BootInfo::default(),
        options: PeerOptions::default(),
    }
}

fn listener() -> (TcpListener, SocketAddr) {
    let listener = listen_for_peers("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

fn address_of(node: u32, address: SocketAddr) -> PeerAddress {
    PeerAddress { node: NodeId(node), addresses: vec![address] }
}

impl Side {
    fn start(
        peer_info: LocalPeerInfo,
        listener: Option<TcpListener>,
        peers: Vec<PeerAddress>,
    ) -> Side {
        Side::start_in(peer_info, listener, peers, Mesh::new(4, 16))
    }

    fn start_in(
        peer_info: LocalPeerInfo,
        listener: Option<TcpListener>,
        peers: Vec<PeerAddress>,
        mesh: Arc<Mesh<Detached>>,
    ) -> Side {
        let options =
            LinkOptions { back_off_ms_max: 100, unpacked_ms: 0, ..LinkOptions::default() };
        Side::start_with(peer_info, listener, peers, mesh, options)
    }

    fn start_with(
        peer_info: LocalPeerInfo,
        listener: Option<TcpListener>,
        peers: Vec<PeerAddress>,
        mesh: Arc<Mesh<Detached>>,
        options: LinkOptions,
    ) -> Side {
        let (orders, inbox) = channel();
        let (sender, receiver) = channel();
        let (waker_sender, waker) = channel();
        let thread = start_shard(Default::default(), move |ring, runtime| async move {
            let mut sockets = Sockets::new(&ring, None, Limits::default()).unwrap();
            if let Some(listener) = listener {
                sockets.accept_from(listener, annulus_net::driver::ListenerKind::Peers);
            }
            let seed = peer_info.life << 8 | u64::from(peer_info.node.0);
            let mut links = LinkSet::new(peer_info.clone(), &peers, options, seed);
            // As during `finalize`, only one direction packs its messages.
            links.set_packing(peer_info.node == OriginId(1));
            // As in a node, only the shared table contains what is remembered from before the start.
            let (mut peer_info, boots) = (peer_info, Arc::<SharedBoots>::default());
            boots.note_seen(std::mem::take(&mut peer_info.boots.last_seen).into_iter().collect());
            let incoming = IncomingSet::new(peer_info.clone(), boots, !seed);
            let mut turning = SideLoop {
                peers: PeerSockets::new(links, incoming),
                port: mesh.join(peer_info.shard as usize, ring.waker()),
                report_sender: sender,
                inbox,
                jobs: Vec::new(),
            };
            waker_sender.send(ring.waker()).unwrap();
            host(&ring, &runtime, HostOptions::default(), |now, completions| {
                turning.turn(now, &mut sockets, completions)
            })
            .await;
        });
        let waker = waker.recv_timeout(WAIT).unwrap();
        Side { orders, reports: receiver, waker, thread: thread.unwrap() }
    }

    fn order(&self, order: Order) {
        self.orders.send(order).unwrap();
        self.waker.wake();
    }

    fn next(&self) -> SideReport {
        self.reports.recv_timeout(WAIT).expect("the other side says something")
    }

    fn expect_change(&self, change: LinkChange) {
        loop {
            match self.next() {
                SideReport::Change(receiver) if receiver == change => return,
                // The connections of a node that dies end in any order.
                SideReport::Change(LinkChange::Interrupted(_) | LinkChange::Unreachable(_)) => {}
                SideReport::Change(receiver) => panic!("expected {change:?}, got {receiver:?}"),
                SideReport::Message { .. } | SideReport::Stats(_) => {}
            }
        }
    }

    /// The next message; other reports are skipped.
    fn next_message(&self) -> (NodeId, u32, u64, u64, usize) {
        loop {
            if let SideReport::Message { from, shard, lane, id, size } = self.next() {
                return (from, shard, lane, id, size);
            }
        }
    }

    fn stats(&self) -> (LinkStats, IncomingStats) {
        self.order(Order::Stats);
        loop {
            if let SideReport::Stats(stats) = self.next() {
                return *stats;
            }
        }
    }

    /// Waits until the counters meet the condition.
    fn wait_for(&self, is_so: impl Fn(&LinkStats, &IncomingStats) -> bool) {
        for _ in 0..500_000 {
            let (links, incoming) = self.stats();
            if is_so(&links, &incoming) {
                return;
            }
            std::thread::yield_now();
        }
        panic!("never: {:?}", self.stats());
    }

    fn die(self) {
        self.order(Order::Die);
        self.thread.join().unwrap().unwrap();
    }
}

/// The event loop of a side's thread.
struct SideLoop {
    peers: PeerSockets,
    port: MeshPort<Detached>,
    report_sender: Sender<SideReport>,
    inbox: Receiver<Order>,
    jobs: Vec<(NodeId, u32, Lane, std::ops::Range<u64>, usize)>,
}

impl SideLoop {
    fn turn(
        &mut self,
        now: Instant,
        sockets: &mut Sockets,
        completions: &[annulus_engine::driver::Completion],
    ) -> Turn {
        let (peers, port, sender) = (&mut self.peers, &self.port, &self.report_sender);
        let mut worked = sockets.turn(now, completions, |connections, event| {
            let mut receive = |_: &mut LinkSet, peer: &PeerHello, message: &[u8]| {
                let (from, shard) = (NodeId::from(peer.node), peer.shard);
                let receiver = match PeerMessage::decode(message).unwrap() {
                    PeerMessage::Forward { id, opcode, body, .. } => SideReport::Message {
                        from,
                        shard,
                        lane: opcode.into(),
                        id,
                        size: body.len(),
                    },
                    other => panic!("{other:?}"),
                };
                // The test may be over.
                let _ = sender.send(receiver);
            };
            let mut hand_over = |shard: u32, detached| {
                port.send(shard as usize, detached).map_err(drop).unwrap();
            };
            let left = peers.event(now, connections, event, &mut receive, &mut hand_over);
            assert!(left.is_none(), "there are no clients here");
        });
        let connections = sockets.connections();
        worked |= port.drain(|_, detached| {
            let id = connections.adopt(detached).unwrap();
            peers.adopted(now, id, connections);
        }) > 0;
        while let Ok(order) = self.inbox.try_recv() {
            worked = true;
            match order {
                Order::Send { to, shard, lane, ids, size } => {
                    self.jobs.push((to, shard, lane, ids, size));
                }
                Order::Try { to, size } => {
                    let _ = send(&mut peers.links, to, 0, Lane::Foreground, 0, size);
                }
                Order::Move(address) => {
                    let member = PeerMember { node: OriginId(address.node.0), life: 0 };
                    peers.links.set_peers(&[member], &[address], connections);
                }
                Order::Stats => {
                    let stats = (peers.links.stats(), peers.incoming.stats());
                    let _ = sender.send(SideReport::Stats(Box::new(stats)));
                }
                Order::Die => return Turn::Stop,
            }
        }
        for (to, shard, lane, ids, size) in &mut self.jobs {
            for _ in 0..500 {
                let Some(id) = ids.clone().next() else { break };
                if send(&mut peers.links, *to, *shard, *lane, id, *size).is_err() {
                    break;
                }
                ids.next();
            }
        }
        self.jobs.retain(|job| !job.3.is_empty());
        worked |= peers.turn(now, connections);
        for change in peers.links.take_changes() {
            let _ = sender.send(SideReport::Change(change));
        }
        connections.flush();
        let soon = (!self.jobs.is_empty()).then(|| now.after_nanos(1_000_000));
        let timeouts = [peers.next_timeout(), soon];
        match worked {
            true => Turn::Busy,
            false => timeouts.into_iter().flatten().min().map_or(Turn::Idle, Turn::IdleUntil),
        }
    }
}

fn send(
    links: &mut LinkSet,
    to: NodeId,
    shard: u32,
    lane: Lane,
    id: u64,
    size: usize,
) -> Result<(), LinkDown> {
    let body = vec![7; size];
    let (deadline_us, opcode, hops) = (0, lane.as_u8(), 1);
    let mut message = Vec::new();
    PeerMessage::Forward { id, deadline_us, opcode, hops, body: &body }.encode(&mut message);
    links.send(PeerShard { node: to, shard }, lane, &message)
}

/// Two nodes of one shard each that are linked to each other.
fn pair() -> (Side, Side, SocketAddr) {
    pair_with(peer_info(1, 0, 1, 1))
}

/// The same, with these facts of the first one.
fn pair_with(info_of_one: LocalPeerInfo) -> (Side, Side, SocketAddr) {
    let (one_listener, one_address) = listener();
    let (two_listener, two_address) = listener();
    let one = Side::start(info_of_one, Some(one_listener), vec![address_of(2, two_address)]);
    let two =
        Side::start(peer_info(2, 0, 1, 1), Some(two_listener), vec![address_of(1, one_address)]);
    one.expect_change(LinkChange::Up(NodeId(2), 1));
    two.expect_change(LinkChange::Up(NodeId(1), 1));
    (one, two, one_address)
}

/// Receives `count` messages of each lane, and checks that they are in order, from 0.
fn expect_in_order(side: &Side, from: NodeId, count: u64) {
    let mut next = [0; 2];
    while next != [count; 2] {
        let (node, shard, lane, id, _) = side.next_message();
        let lane = usize::try_from(lane).unwrap();
        assert_eq!((node, shard, id), (from, 0, next[lane]), "lane {lane}");
        next[lane] += 1;
    }
}

#[test]
fn many_messages_arrive_in_order_on_both_lanes_and_directions() {
    const COUNT: u64 = 50_000;
    let (one, two, _) = pair();
    for (side, to) in [(&one, NodeId(2)), (&two, NodeId(1))] {
        for lane in Lane::ALL {
            side.order(Order::Send { to, shard: 0, lane, ids: 0..COUNT, size: 20 });
        }
    }
    expect_in_order(&one, NodeId(2), COUNT);
    expect_in_order(&two, NodeId(1), COUNT);
    let (links, incoming) = two.stats();
    assert_eq!((links.up, incoming.open, incoming.half_open), (2, 2, 0));
    assert_eq!((incoming.received, incoming.refusals.iter().sum::<u64>()), (2 * COUNT, 0));
    one.die();
    two.die();
}

#[test]
fn messages_larger_than_frames_and_buffers_arrive_intact() {
    let (one, two, _) = pair();
    let (to, shard) = (NodeId(2), 0);
    for lane in Lane::ALL {
        one.order(Order::Send { to, shard, lane, ids: 0..20, size: 3 << 20 });
    }
    let mut next = [0; 2];
    while next != [20; 2] {
        let (_, _, lane, id, size) = two.next_message();
        let lane = usize::try_from(lane).unwrap();
        assert_eq!((id, size), (next[lane], 3 << 20));
        next[lane] += 1;
    }
    // Longer than the other side accepts: not sent at all, and the link stays up.
    one.order(Order::Try { to, size: 5 << 20 });
    let (links, _) = one.stats();
    assert_eq!(links.broken, 0);
    one.die();
    two.die();
}

#[test]
fn killed_peer_is_reconnected_after_restart() {
    let (one_listener, one_address) = listener();
    let (two_listener, two_address) = listener();
    let to_two = vec![address_of(2, two_address)];
    let to_one = vec![address_of(1, one_address)];
    let one = Side::start(peer_info(1, 0, 1, 1), Some(one_listener), to_two);
    let mut two = Side::start(peer_info(2, 0, 1, 1), Some(two_listener), to_one.clone());
    for boot_epoch in 2..6 {
        one.expect_change(LinkChange::Up(NodeId(2), 1));
        two.expect_change(LinkChange::Up(NodeId(1), 1));
        for (side, to) in [(&one, NodeId(2)), (&two, NodeId(1))] {
            for lane in Lane::ALL {
                side.order(Order::Send { to, shard: 0, lane, ids: 0..1000, size: 100 });
            }
        }
        expect_in_order(&one, NodeId(2), 1000);
        expect_in_order(&two, NodeId(1), 1000);
        two.die();
        one.expect_change(LinkChange::Down(NodeId(2)));
        // While the node is down no message is accepted, and none is queued.
        one.order(Order::Try { to: NodeId(2), size: 10 });
        let listener = listen_for_peers(two_address).unwrap();
        two = Side::start(peer_info(2, 0, 1, boot_epoch), Some(listener), to_one.clone());
    }
    one.expect_change(LinkChange::Up(NodeId(2), 1));
    let (links, _) = one.stats();
    assert!(links.broken >= 8 && links.opened >= 8, "{links:?}");
    one.die();
    two.die();
}

/// Replies to a node that has just come back are sent over the links to it: if one slept on while the other
/// direction is up, every reply would be lost.
#[test]
fn inbound_dial_triggers_an_immediate_outbound_dial() {
    let (one_listener, one_address) = listener();
    let (two_listener, two_address) = listener();
    drop(two_listener);
    let an_hour = 3_600_000;
    let options =
        LinkOptions { back_off_ms_min: an_hour, back_off_ms_max: an_hour, ..Default::default() };
    let to_two = vec![address_of(2, two_address)];
    let mesh = Mesh::new(4, 16);
    let one = Side::start_with(peer_info(1, 0, 1, 1), Some(one_listener), to_two, mesh, options);
    one.wait_for(|links, _| links.broken >= 1);
    for boot_epoch in 1..4 {
        let listener = listen_for_peers(two_address).unwrap();
        let to_one = vec![address_of(1, one_address)];
        let two = Side::start(peer_info(2, 0, 1, boot_epoch), Some(listener), to_one);
        one.expect_change(LinkChange::Up(NodeId(2), 1));
        two.die();
        one.expect_change(LinkChange::Down(NodeId(2)));
    }
    one.die();
}

#[test]
fn attempt_at_an_old_address_ends_when_the_address_changes() {
    let old = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut patient = peer_info(1, 0, 1, 1);
    patient.options.handshake_timeout_ms = 3_600_000;
    let one = Side::start(patient, None, vec![address_of(2, old.local_addr().unwrap())]);
    let _silent = old.accept().unwrap();
    let (two_listener, two_address) = listener();
    let two = Side::start(peer_info(2, 0, 1, 1), Some(two_listener), Vec::new());
    one.order(Order::Move(address_of(2, two_address)));
    one.expect_change(LinkChange::Up(NodeId(2), 1));
    one.die();
    two.die();
}

#[test]
fn node_is_reached_at_the_last_of_its_addresses() {
    let (two_listener, two_address) = listener();
    let two = Side::start(peer_info(2, 0, 1, 1), Some(two_listener), Vec::new());
    let at = |host| SocketAddr::from(([127, 0, 0, host], two_address.port()));
    let name = PeerAddress { node: NodeId(2), addresses: vec![at(2), at(3), two_address] };
    let one = Side::start(peer_info(1, 0, 1, 1), None, vec![name]);
    assert_eq!(one.next(), SideReport::Change(LinkChange::Up(NodeId(2), 1)));
    one.die();
    two.die();
}

#[test]
fn connection_reaches_its_shard_and_missing_shard_is_skipped() {
    let (listener, address) = listener();
    let mesh = Mesh::new(2, 16);
    // Only shard 0 listens, so connections for shard 1 have to be moved there.
    let zero = Side::start_in(peer_info(2, 0, 2, 1), Some(listener), Vec::new(), Arc::clone(&mesh));
    let first = Side::start_in(peer_info(2, 1, 2, 1), None, Vec::new(), mesh);
    // The last shard of a node with more shards than the other one.
    let one = Side::start(peer_info(1, 3, 4, 1), None, vec![address_of(2, address)]);
    one.expect_change(LinkChange::Up(NodeId(2), 2));
    first.wait_for(|_, incoming| incoming.open == 1);
    let (to, ids) = (NodeId(2), 0..100);
    for shard in 0..2 {
        for lane in Lane::ALL {
            one.order(Order::Send { to, shard, lane, ids: ids.clone(), size: 1 });
        }
    }
    for side in [&zero, &first] {
        let mut next = [0; 2];
        while next != [100; 2] {
            let (from, shard, lane, id, _) = side.next_message();
            let lane = usize::try_from(lane).unwrap();
            assert_eq!((from, shard, id), (NodeId(1), 3, next[lane]));
            next[lane] += 1;
        }
    }
    let ((links, _), (_, incoming)) = (one.stats(), zero.stats());
    assert_eq!(links.up, 4);
    assert_eq!(links.refusals[usize::from(PeerRefusal::Shard.number())], 1);
    assert_eq!((incoming.handed_over, incoming.open), (2, 2));
    for side in [zero, first, one] {
        side.die();
    }
}

/// Node 2 with two shards, of which only the first listens.
fn two_shards(listener: TcpListener, boot_epoch: u64) -> [Side; 2] {
    let mesh = Mesh::new(2, 16);
    let zero = Side::start_in(
        peer_info(2, 0, 2, boot_epoch),
        Some(listener),
        Vec::new(),
        Arc::clone(&mesh),
    );
    [zero, Side::start_in(peer_info(2, 1, 2, boot_epoch), None, Vec::new(), mesh)]
}

/// The node still counts as up, but the requests on that link are lost.
#[test]
fn broken_link_is_reported_while_another_stays_up() {
    let (listener, address) = listener();
    let [zero, first] = two_shards(listener, 1);
    let one = Side::start(peer_info(1, 0, 1, 1), None, vec![address_of(2, address)]);
    one.expect_change(LinkChange::Up(NodeId(2), 2));
    one.order(Order::Send { to: NodeId(2), shard: 1, lane: Lane::Foreground, ids: 0..1, size: 1 });
    first.next_message();
    first.die();
    one.expect_change(LinkChange::Interrupted(NodeId(2)));
    zero.die();
    one.die();
}

#[test]
fn broken_reply_connection_is_reported() {
    let (one_listener, one_address) = listener();
    let (two_listener, two_address) = listener();
    let [zero, first] = two_shards(two_listener, 1);
    let one =
        Side::start(peer_info(1, 0, 1, 1), Some(one_listener), vec![address_of(2, two_address)]);
    one.expect_change(LinkChange::Up(NodeId(2), 2));
    let replier = Side::start(peer_info(2, 1, 2, 1), None, vec![address_of(1, one_address)]);
    replier.expect_change(LinkChange::Up(NodeId(1), 1));
    replier.order(Order::Try { to: NodeId(1), size: 1 });
    one.next_message();
    replier.die();
    one.expect_change(LinkChange::Interrupted(NodeId(2)));
    for side in [zero, first, one] {
        side.die();
    }
}

/// The reason in the last frame before the other side closes the connection.
fn close_reason(stream: &mut TcpStream) -> PeerRefusal {
    stream.set_read_timeout(Some(WAIT)).unwrap();
    let mut answer = Vec::new();
    // A reset after the goodbye is an end as well.
    let _ = stream.read_to_end(&mut answer);
    let header = answer.first_chunk::<HEADER_SIZE>().expect("a goodbye");
    let header = FrameHeader::decode(header, 0).unwrap();
    assert_eq!(header.opcode, PEER_CLOSE);
    PeerRefusal::from_number(header.code).unwrap()
}

#[test]
fn unknown_peers_are_refused_with_a_reason() {
    let options = PeerOptions { handshake_timeout_ms: 1_000, ..PeerOptions::default() };
    let (one, two, address) = pair_with(LocalPeerInfo { options, ..peer_info(1, 0, 1, 1) });
    let hello = |change: fn(&mut PeerHello)| {
        let mut hello = PeerHello {
            versions: PEER_VERSIONS,
            lane: 0,
            partition_bits: 4,
            node: OriginId(2),
            cluster: 1,
            hash_seed: 2,
            members_digest: DIGEST,
            life: 1,
            shard: 0,
            shard_count: 1,
            wanted_node: OriginId(1),
            wanted_shard: 0,
        };
        change(&mut hello);
        let mut body = Vec::new();
        hello.encode(&mut body);
        let (mut writer, mut out) = (FrameWriter::default(), Vec::new());
        writer.owned_message(&mut out, Head { opcode: PEER_HELLO, ..Head::default() }, body);
        out
    };
    let cases = [
        (PeerRefusal::Checksum, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec()),
        (PeerRefusal::Cluster, hello(|hello| hello.cluster = 9)),
        (PeerRefusal::Digest, hello(|hello| hello.members_digest = 9)),
        (PeerRefusal::Newcomer, hello(|hello| hello.node = OriginId(9))),
        (PeerRefusal::Life, hello(|hello| hello.life = 0)),
        // Half a hello, and then nothing.
        (PeerRefusal::HandshakeTimeout, hello(|_| {})[..50].to_vec()),
    ];
    // Of two lives of a node the first that comes is the known one.
    one.wait_for(|_, incoming| incoming.open == 1 && incoming.half_open == 0);
    for (refusal, bytes) in &cases {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(bytes).unwrap();
        assert_eq!(close_reason(&mut stream), *refusal, "{:?}", one.stats());
    }
    let (_, incoming) = one.stats();
    for (refusal, _) in &cases {
        assert_eq!(incoming.refusals[usize::from(refusal.number())], 1, "{refusal:?}");
    }
    assert_eq!((incoming.open, incoming.received), (1, 0));
    // The links of members stay up.
    one.order(Order::Send { to: NodeId(2), shard: 0, lane: Lane::Foreground, ids: 0..1, size: 1 });
    assert_eq!(two.next_message().0, NodeId(1));
    assert_eq!(two.stats().0.broken, 0);
    one.die();
    two.die();
}

#[test]
fn newer_connection_replaces_the_older_one_of_its_shard() {
    let (one, two, address) = pair();
    one.wait_for(|_, incoming| incoming.open == 1 && incoming.half_open == 0);
    // A second process with the same id and a later boot epoch: the first is disconnected, and dials again. On a
    // busy machine that may happen twice, because a slow dial is repeated.
    let other = Side::start(peer_info(2, 0, 1, 5), None, vec![address_of(1, address)]);
    other.expect_change(LinkChange::Up(NodeId(1), 1));
    two.expect_change(LinkChange::Down(NodeId(1)));
    let boot_epoch = usize::from(PeerRefusal::Life.number());
    let replaced = usize::from(PeerRefusal::Replaced.number());
    two.wait_for(|links, _| links.refusals[replaced] > 0 && links.refusals[boot_epoch] > 0);
    one.wait_for(|_, incoming| incoming.open == 1 && incoming.refusals[replaced] > 0);
    for side in [one, two, other] {
        side.die();
    }
}

#[test]
fn absent_node_costs_only_occasional_dials() {
    let (taken, address) = listener();
    drop(taken);
    let one = Side::start(peer_info(1, 0, 1, 1), None, vec![address_of(2, address)]);
    one.expect_change(LinkChange::Unreachable(NodeId(2)));
    one.wait_for(|links, _| links.broken > 3);
    for _ in 0..100 {
        one.order(Order::Try { to: NodeId(2), size: 1000 });
        one.order(Order::Try { to: NodeId(3), size: 1000 });
    }
    one.wait_for(|links, _| links.broken > 6);
    let (links, _) = one.stats();
    assert!(links.refused >= 100, "the unknown node's at least: {links:?}");
    assert_eq!((links.up, links.opened), (0, 0));
    one.die();
}

#[test]
fn copy_is_refused_in_both_directions_by_the_shared_table_of_boots() {
    let (mut witness, mut copy) = (peer_info(1, 0, 1, 1), peer_info(2, 0, 1, 7));
    witness.boots.own.begin(Boot { epoch: 1, number: 1 });
    copy.boots.own.begin(Boot { epoch: 7, number: 1 });
    let original = LastSeen { boot: Boot { epoch: 7, number: 2 }, log_end: 0 };
    witness.boots.note_seen(OriginId(2), 0, original);
    let ((witness_listener, witness_address), (copy_listener, copy_address)) =
        (listener(), listener());
    let witness = Side::start(witness, Some(witness_listener), vec![address_of(2, copy_address)]);
    let copy = Side::start(copy, Some(copy_listener), vec![address_of(1, witness_address)]);
    copy.expect_change(LinkChange::Copy(NodeId(1)));
    witness.wait_for(|links, _| links.refusals[usize::from(PeerRefusal::Life.number())] > 0);
    let (links, incoming) = witness.stats();
    assert_eq!((links.opened, incoming.welcomed), (0, 0));
    witness.die();
    copy.die();
}

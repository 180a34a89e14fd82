//! Tests of both sides of a connection, client and server, against each other in memory.

use proptest::prelude::*;

use super::*;
use crate::client_connection::{ClientConnection, Event, Lost, Unsent};
use crate::peer_connection::{LocalPeerInfo, PeerListener, PeerOptions};
use crate::wire::fields::OperationFlags;
use crate::wire::hello::{FEATURE_MAP, FEATURE_NO_CONTEXT, map_hint};

const LATER: Instant = Instant(1_000_000_000);

/// Two ends and the bytes between them.
struct Pair {
    info: ServerInfo,
    server: ServerConnection,
    server_out: Vec<u8>,
    client: ClientConnection,
    client_out: Vec<u8>,
    tickets: Vec<Ticket>,
    events: Vec<String>,
    welcome: Option<Welcome>,
}

impl Pair {
    fn new(hello: &Hello<'_>) -> Pair {
        let info = server_info();
        let mut client_out = Vec::new();
        let client = ClientConnection::new(hello, LATER, &mut client_out);
        let server = ServerConnection::new(Instant(0), &info, MemoryBudget::new(64 << 20));
        Pair {
            info,
            server,
            server_out: Vec::new(),
            client,
            client_out,
            tickets: Vec::new(),
            events: Vec::new(),
            welcome: None,
        }
    }

    fn open() -> Pair {
        let mut pair = Pair::new(&Hello::default());
        pair.deliver();
        pair.answer().unwrap();
        pair
    }

    /// The client's bytes arrive; requests wait as tickets, puts and gets are answered.
    fn deliver(&mut self) {
        self.client.fill_output(&mut self.client_out, usize::MAX);
        let bytes = std::mem::take(&mut self.client_out);
        let tickets = &mut self.tickets;
        let outcome = self.server.receive(
            Instant(0),
            &bytes,
            &self.info,
            &mut self.server_out,
            &mut |replies, arrival, request| match request {
                Request::Put(put) if put.key != b"hold" => {
                    let info = WriteInfo {
                        version: version(put.value.len() as u64),
                        ..WriteInfo::default()
                    };
                    replies.written(arrival.ticket, &info);
                }
                Request::Get(get) if get.key != b"hold" => {
                    let value = ValueRef {
                        version: version(1),
                        expiry_ms: 0,
                        value: (&[9; 100_000]).into(),
                    };
                    replies.read(arrival.ticket, &ReadInfo::default(), &[value]);
                }
                _ => tickets.push(arrival.ticket),
            },
        );
        if let Err(close) = outcome {
            self.events.push(format!("server: {close}"));
        }
    }

    fn answer(&mut self) -> Result<(), Lost> {
        self.server.fill_output(&mut self.server_out, usize::MAX);
        let bytes = std::mem::take(&mut self.server_out);
        let (events, welcome) = (&mut self.events, &mut self.welcome);
        self.client.receive(&bytes, &mut |event| match event {
            Event::Welcome(found) => *welcome = Some(found),
            Event::Reply(reply) => {
                events.push(format!("{} {:?} {}", reply.id, reply.status, reply.body.len()));
            }
            Event::OldMap { known } => events.push(format!("map {known} is old")),
            Event::TimedOut { id } => events.push(format!("{id} timed out")),
            Event::Goodbye { status, .. } => events.push(format!("goodbye {status}")),
        })
    }

    fn send(&mut self, request: &Outgoing<'_>) -> Result<u32, Unsent> {
        self.client.send(Instant(0), LATER, 0, request, &mut self.client_out)
    }

    fn events(&mut self) -> Vec<String> {
        std::mem::take(&mut self.events)
    }
}

#[test]
fn request_waits_for_the_welcome() {
    let mut pair = Pair::new(&Hello::default());
    assert_eq!(pair.send(&Outgoing::Stats), Err(Unsent::NotOpen));
    pair.deliver();
    pair.answer().unwrap();
    assert_eq!(pair.welcome, Some(pair.info.welcome.clone()));
    assert_eq!(pair.send(&Outgoing::Operation(put(b"k", b"v"))), Ok(1));
    pair.deliver();
    pair.answer().unwrap();
    assert_eq!(pair.events(), ["1 OK(0) 32"]);
    assert_eq!(pair.client.waiting(), 0);
}

#[test]
fn large_messages_work_in_both_directions() {
    let mut pair = Pair::open();
    let value = vec![3; 250_000];
    pair.send(&Outgoing::Operation(put(b"k", &value))).unwrap();
    pair.send(&Outgoing::Operation(get(b"k"))).unwrap();
    pair.deliver();
    pair.answer().unwrap();
    assert_eq!(pair.events(), ["1 OK(0) 32", "2 OK(0) 100048"]);
}

#[test]
fn replies_may_arrive_in_any_order() {
    let mut pair = Pair::open();
    for _ in 0..3 {
        pair.send(&Outgoing::Operation(delete(b"hold"))).unwrap();
    }
    pair.deliver();
    for ticket in std::mem::take(&mut pair.tickets).into_iter().rev() {
        let failure = Failure::new(Status::BUSY, "later");
        pair.server.replies(&mut pair.server_out).failure(ticket, &failure);
    }
    pair.answer().unwrap();
    assert_eq!(pair.events(), ["3 BUSY(96) 21", "2 BUSY(96) 21", "1 BUSY(96) 21"]);
}

#[test]
fn window_is_respected_and_reopens() {
    let mut pair = Pair::open();
    pair.server.set_window(2);
    pair.send(&Outgoing::Ping(b"")).unwrap();
    pair.deliver();
    pair.answer().unwrap();
    pair.events();
    assert_eq!(pair.client.room(), 2);
    pair.send(&Outgoing::Operation(get(b"hold"))).unwrap();
    pair.send(&Outgoing::Operation(get(b"hold"))).unwrap();
    assert_eq!(pair.send(&Outgoing::Ping(b"")), Err(Unsent::WindowFull));
    pair.deliver();
    let ticket = pair.tickets.remove(0);
    pair.server.replies(&mut pair.server_out).read(ticket, &ReadInfo::default(), &[]);
    pair.answer().unwrap();
    assert!(pair.send(&Outgoing::Ping(b"")).is_ok());
}

#[test]
fn late_reply_is_dropped() {
    let mut pair = Pair::open();
    pair.send(&Outgoing::Operation(get(b"hold"))).unwrap();
    pair.deliver();
    assert_eq!(pair.client.next_timeout(), Some(LATER));
    let mut late = Vec::new();
    pair.client.handle_timeout(LATER, &mut |event| late.push(format!("{event:?}"))).unwrap();
    assert_eq!(late, ["TimedOut { id: 1 }"]);
    assert_eq!((pair.client.waiting(), pair.client.next_timeout()), (0, None));
    let ticket = pair.tickets.remove(0);
    pair.server.replies(&mut pair.server_out).read(ticket, &ReadInfo::default(), &[]);
    pair.answer().unwrap();
    assert!(pair.events().is_empty());
}

#[test]
fn unanswered_hello_is_a_lost_connection() {
    let mut pair = Pair::new(&Hello::default());
    assert_eq!(pair.client.handle_timeout(LATER, &mut |_| {}), Err(Lost::NoWelcome));
}

/// The admin port and the peer port must not cause an error about checksums.
#[test]
fn wrong_port_error_names_the_correct_port() {
    for answer in [&b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n"[..], &[0xA5; 64]] {
        let mut pair = Pair::new(&Hello::default());
        let Err(lost) = pair.client.receive(answer, &mut |_| {}) else { panic!("not refused") };
        assert!(lost.to_string().contains("--listen"), "{lost}");
    }
}

#[test]
fn refused_hello_reports_the_reason() {
    let mut pair = Pair::new(&Hello { cluster: 9, ..Hello::default() });
    pair.deliver();
    let Err(Lost::Refused { status, .. }) = pair.answer() else { panic!("not refused") };
    assert_eq!(status, Status::WRONG_CLUSTER);
}

#[test]
fn draining_server_sends_close_after_a_late_hello() {
    let mut pair = Pair::new(&Hello::default());
    pair.server.drain(&mut pair.server_out);
    pair.deliver();
    pair.answer().unwrap();
    assert_eq!(pair.events(), ["goodbye SHUTTING_DOWN"]);
    assert_eq!(pair.send(&Outgoing::Stats), Err(Unsent::Closing));
}

#[test]
fn draining_server_finishes_requests_and_refuses_new_ones() {
    let mut pair = Pair::open();
    pair.send(&Outgoing::Operation(get(b"hold"))).unwrap();
    pair.deliver();
    pair.server.drain(&mut pair.server_out);
    assert!(!pair.server.is_drained());
    // Sent before the goodbye arrived.
    pair.send(&Outgoing::Operation(get(b"k"))).unwrap();
    pair.deliver();
    let ticket = pair.tickets.remove(0);
    pair.server.replies(&mut pair.server_out).read(ticket, &ReadInfo::default(), &[]);
    assert!(pair.server.is_drained());
    pair.answer().unwrap();
    assert_eq!(
        pair.events(),
        ["goodbye SHUTTING_DOWN", "2 SHUTTING_DOWN(102) 38", "1 NOT_FOUND(1) 16"]
    );
    assert_eq!(pair.send(&Outgoing::Stats), Err(Unsent::Closing));
}

#[test]
fn reply_carries_the_heat_level() {
    let mut pair = Pair::open();
    pair.send(&Outgoing::Operation(get(b"hold"))).unwrap();
    pair.deliver();
    let ticket = pair.tickets.remove(0);
    let mut replies = pair.server.replies(&mut pair.server_out);
    replies.mark_hot();
    replies.read(ticket, &ReadInfo::default(), &[]);
    let (mut seen, bytes) = (Vec::new(), std::mem::take(&mut pair.server_out));
    pair.client
        .receive(&bytes, &mut |event| match event {
            Event::Reply(reply) => seen.push(reply.hot),
            other => panic!("{other:?}"),
        })
        .unwrap();
    assert_eq!(seen, [true]);
}

#[test]
fn stale_map_is_reported_and_metadata_is_resent() {
    let mut pair = Pair::new(&Hello { features: FEATURE_MAP, ..Hello::default() });
    pair.info.welcome.features = FEATURE_MAP;
    pair.deliver();
    pair.answer().unwrap();
    let put_by = |pair: &mut Pair, map_version| {
        let (known, request) = (map_hint(map_version), Outgoing::Operation(put(b"k", b"v")));
        let out = &mut pair.client_out;
        pair.client.send(Instant(0), LATER, known, &request, out).unwrap();
        pair.deliver();
        pair.answer().unwrap();
        pair.events()
    };
    assert_eq!(put_by(&mut pair, 1), ["1 OK(0) 32"]);
    pair.info.welcome.map_version = 7;
    assert_eq!(put_by(&mut pair, 1), ["map 2 is old", "2 OK(0) 32"]);
    assert_eq!(put_by(&mut pair, 7), ["3 OK(0) 32"]);
    // A node with an incomplete map does not report the map of others as old.
    pair.info.welcome.map_version = 0;
    assert_eq!(put_by(&mut pair, 1), ["4 OK(0) 32"]);

    pair.info.welcome.map_version = 7;
    pair.send(&Outgoing::Hello(Hello::default())).unwrap();
    pair.deliver();
    let bytes = std::mem::take(&mut pair.server_out);
    let mut welcome = None;
    let mut visit = |event: Event<'_>| match event {
        Event::Reply(reply) => welcome = Some(Welcome::decode(reply.body).unwrap()),
        other => panic!("{other:?}"),
    };
    pair.client.receive(&bytes, &mut visit).unwrap();
    assert_eq!(welcome.unwrap(), Welcome { features: 0, ..pair.info.welcome.clone() });
}

#[test]
fn unsupported_flag_is_not_sent_to_the_server() {
    for features in [0, FEATURE_NO_CONTEXT] {
        let mut pair = Pair::new(&Hello { features: FEATURE_NO_CONTEXT, ..Hello::default() });
        pair.info.welcome.features = features;
        pair.deliver();
        pair.answer().unwrap();
        let Operation::Get(mut get) = get(b"k") else { unreachable!("a get is one") };
        get.flags = OperationFlags::NO_CONTEXT.with(OperationFlags::STALE_OK);
        pair.send(&Outgoing::Operation(Operation::Get(get))).unwrap();
        let mut seen = None;
        let (info, bytes) = (&pair.info, &pair.client_out);
        let note = |_: &mut Replies<'_>, _, request: Request<'_>| {
            if let Request::Get(get) = request {
                seen = Some(get.flags);
            }
        };
        pair.server.receive(Instant(0), bytes, info, &mut pair.server_out, &mut { note }).unwrap();
        let kept = if features == 0 { OperationFlags::STALE_OK } else { get.flags };
        assert_eq!(seen, Some(kept));
    }
}

#[test]
fn protocol_violation_by_the_server_closes_the_connection() {
    let reply = |id, opcode: u8| {
        let (mut writer, mut out) = (FrameWriter::default(), Vec::new());
        let head = Head { request_id: id, opcode, ..Head::default() };
        writer.message(&mut out, head, 0, |_| {});
        out
    };
    for bytes in [reply(5, 0x83), reply(0, 0x03), reply(0, 0x83), reply(0, 0x81)] {
        let mut client = ClientConnection::new(&Hello::default(), LATER, &mut Vec::new());
        assert!(client.receive(&bytes, &mut |_| {}).is_err());
    }
}

proptest! {
    #[test]
    fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let mut client = ClientConnection::new(&Hello::default(), LATER, &mut Vec::new());
        let _ = client.receive(&bytes, &mut |_| {});
        let _ = Welcome::decode(&bytes);
        let _ = decode_write(&bytes);
        let _ = ReadReply::decode(&bytes);
        let _ = decode_failure(Status::BUSY, &bytes);
        let _ = PageRef::decode(&bytes, NamespaceId(0));
        let _ = decode_batch(&bytes, &mut |_| Ok(()));
    }
}

#[test]
fn foreign_protocol_is_identified_in_the_error() {
    let answered = |bytes: &[u8]| {
        let mut connection = ClientConnection::new(&Hello::default(), LATER, &mut Vec::new());
        connection.receive(bytes, &mut |_| {}).unwrap_err().to_string()
    };
    for (bytes, name) in [
        (&b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n"[..], "admin port"),
        (b"-ERR unknown command, with args beginning with", "Redis"),
        (b"SSH-2.0-OpenSSH_9.2p1 Debian-2", "SSH"),
        (b"no protocol that anybody knows", "checksum"),
    ] {
        assert!(answered(bytes).contains(name), "{}", answered(bytes));
    }
    // A node's port for other nodes, which closes connections that do not start with a PEER_HELLO.
    let info = LocalPeerInfo {
        cluster: 1,
        hash_seed: 7,
        partition_bits: 12,
        members_digest: 0,
        members: Vec::new(),
        next_node: 2,
        node: OriginId(1),
        shard: 0,
        shard_count: 1,
        life: 1,
        boots: crate::wire::boots::BootInfo::default(),
        options: PeerOptions::default(),
    };
    let (mut hello, mut close) = (Vec::new(), Vec::new());
    let _ = ClientConnection::new(&Hello::default(), LATER, &mut hello);
    let mut listener = PeerListener::new(Instant(0), &info, 5);
    let refused = listener.receive(Instant(0), &hello, &info, &mut close, &mut |_, _| {});
    assert!(refused.is_err() && answered(&close).contains("peer port"), "{}", answered(&close));
}

//! Tests of the server's side of a connection, with a fixture that sends the frames of a client.

mod fixtures;
mod watches;
mod with_client;

use std::collections::BTreeMap;

use annulus_engine::model::{Dot, NamespaceId, OriginId, Timestamp, Token, TokenRange};
use proptest::prelude::*;

use self::fixtures::{server_info, version};
use super::*;
use crate::wire::fields::{Level, Ttl};
use crate::wire::frame::flag;
use crate::wire::operation::{Delete, Get, Operation, Put, WriteOptions};
use crate::wire::request::{Admin, Outgoing};
use crate::wire::response::{BatchResults, Page, ReadInfo, ValueRef, WriteInfo};
use crate::wire::response::{PageRef, ReadReply, decode_batch, decode_failure, decode_write};
use crate::wire::scan::Scan;
use crate::wire::slices::Head;

fn get(key: &[u8]) -> Operation<'_> {
    Operation::Get(Get {
        token: Token::MIN,
        namespace: NamespaceId(1),
        key,
        level: Level::Default,
        primary: Level::Default,
        max_staleness_ms: 0,
        flags: Default::default(),
    })
}

fn put<'a>(key: &'a [u8], value: &'a [u8]) -> Operation<'a> {
    Operation::Put(Put {
        token: Token::MIN,
        namespace: NamespaceId(1),
        key,
        value: value.into(),
        ttl: Ttl::Default,
        options: WriteOptions::default(),
    })
}

fn delete(key: &[u8]) -> Operation<'_> {
    Operation::Delete(Delete {
        token: Token::MIN,
        namespace: NamespaceId(1),
        key,
        options: WriteOptions::default(),
    })
}

/// Client's frames of one connection.
#[derive(Default)]
struct ClientFrames {
    writer: FrameWriter,
    bytes: Vec<u8>,
}

impl ClientFrames {
    fn push(&mut self, id: u32, request: &Outgoing<'_>) -> &mut ClientFrames {
        self.push_until(id, 0, request)
    }

    fn push_until(&mut self, id: u32, micros: u32, request: &Outgoing<'_>) -> &mut ClientFrames {
        let head = Head {
            request_id: id,
            time_or_window: micros,
            opcode: request.opcode().request(),
            ..Head::default()
        };
        self.writer.message(&mut self.bytes, head, request.size(), |out| request.encode(out));
        self.writer.flush_slices(&mut self.bytes, usize::MAX);
        self
    }

    fn hello() -> ClientFrames {
        let mut frames = ClientFrames::default();
        frames.push(0, &Outgoing::Hello(Hello::default()));
        frames
    }

    fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.bytes)
    }
}

/// A server with a map as its store, which answers at once.
struct Fixture {
    info: ServerInfo,
    budget: MemoryBudget,
    connection: ServerConnection,
    out: Vec<u8>,
    /// Replies as they came, from the first byte on: positions are part of the checksums.
    decoder: FrameDecoder,
    store: BTreeMap<Vec<u8>, (u64, Vec<u8>)>,
    writes: u64,
    /// Hold tickets back instead of answering.
    hold: bool,
    held: Vec<Ticket>,
    tokens: Vec<Token>,
}

#[derive(Debug, PartialEq)]
struct Reply {
    id: u32,
    opcode: u8,
    status: Status,
    window: u32,
    body: Vec<u8>,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture::with(server_info())
    }

    fn with(info: ServerInfo) -> Fixture {
        let budget = MemoryBudget::new(4 << 20);
        Fixture {
            connection: ServerConnection::new(Instant(0), &info, budget.clone()),
            info,
            budget,
            out: Vec::new(),
            decoder: FrameDecoder::new(),
            store: BTreeMap::new(),
            writes: 0,
            hold: false,
            held: Vec::new(),
            tokens: Vec::new(),
        }
    }

    fn receive(&mut self, bytes: &[u8]) -> Result<Received, Close> {
        self.receive_at(Instant(0), bytes)
    }

    fn receive_at(&mut self, now: Instant, bytes: &[u8]) -> Result<Received, Close> {
        let Fixture { info, connection, out, store, writes, hold, held, tokens, .. } = self;
        connection.receive(now, bytes, info, out, &mut |replies, arrival, request| {
            let ticket = arrival.ticket;
            if *hold {
                return held.push(ticket);
            }
            match request {
                Request::Get(get) => {
                    tokens.push(get.token);
                    let found = store.get(get.key);
                    let values: Vec<ValueRef<'_>> = found
                        .map(|(n, value)| ValueRef {
                            version: version(*n),
                            expiry_ms: 0,
                            value: value.into(),
                        })
                        .into_iter()
                        .collect();
                    replies.read(ticket, &ReadInfo { answers: 1, ..ReadInfo::default() }, &values);
                }
                Request::Put(put) => {
                    tokens.push(put.token);
                    *writes += 1;
                    store.insert(put.key.to_vec(), (*writes, put.value.to_vec()));
                    let info =
                        WriteInfo { version: version(*writes), acks: 1, ..Default::default() };
                    replies.written(ticket, &info);
                }
                Request::Delete(delete) => {
                    store.remove(delete.key);
                    replies.written(ticket, &WriteInfo::default());
                }
                Request::Batch(batch) => {
                    let mut results = BatchResults::new(batch.count());
                    // Backwards, because any order is allowed.
                    let operations: Vec<_> = batch.iter().collect();
                    for (index, operation) in operations.iter().enumerate().rev() {
                        let index = u32::try_from(index).unwrap();
                        match operation {
                            Operation::Get(_) => results.read(index, &ReadInfo::default(), &[]),
                            other => results.write(
                                index,
                                other.opcode(),
                                Status::OK,
                                &WriteInfo::default(),
                            ),
                        }
                    }
                    replies.batch(ticket, results);
                }
                Request::Scan(scan) => {
                    let page = Page::new(&scan, 10, 1000);
                    replies.page(ticket, page, None);
                }
                Request::Stats | Request::Changes(_) => replies.json(ticket, b"{}".to_vec()),
                Request::Admin(admin) => replies.json(ticket, admin.json.as_bytes().to_vec()),
                Request::Hello(_) | Request::Ping(_) => unreachable!("answered by the connection"),
            }
        })
    }

    fn replies(&mut self) -> Vec<Reply> {
        self.connection.fill_output(&mut self.out, usize::MAX);
        let bytes = std::mem::take(&mut self.out);
        read_replies(&mut self.decoder, &bytes)
    }
}

fn read_replies(decoder: &mut FrameDecoder, bytes: &[u8]) -> Vec<Reply> {
    let (mut input, mut replies) = (bytes, Vec::new());
    let mut reassembly = Reassembly::new(ReassemblyLimits {
        messages_max: 100,
        message_size_max: 10 << 20,
        bytes_max: 100 << 20,
    });
    let reply = |header: &FrameHeader, body: &[u8]| Reply {
        id: header.request_id,
        opcode: header.opcode & !REPLY,
        status: header.status(),
        window: header.time_or_window,
        body: body.to_vec(),
    };
    while let Some(frame) = decoder.next(&mut input).unwrap() {
        if !frame.header.is_slice() {
            replies.push(reply(&frame.header, frame.body));
        } else if let Gathered::Whole(header, body) = reassembly.add(&frame).unwrap() {
            replies.push(reply(&header, &body.value().side_by_side()));
        }
    }
    replies
}

#[test]
fn hello_put_get_and_delete_reply_in_order() {
    let mut server = Fixture::new();
    let mut client = ClientFrames::hello();
    client
        .push(1, &Outgoing::Operation(put(b"key", b"value")))
        .push(2, &Outgoing::Operation(get(b"key")))
        .push(3, &Outgoing::Operation(delete(b"key")))
        .push(4, &Outgoing::Operation(get(b"key")))
        .push(5, &Outgoing::Ping(b"echo"));
    assert_eq!(server.receive(&client.take()), Ok(Received::Continue));
    let replies = server.replies();
    let ids: Vec<u32> = replies.iter().map(|reply| reply.id).collect();
    assert_eq!(ids, [0, 1, 2, 3, 4, 5]);
    assert_eq!(Welcome::decode(&replies[0].body).unwrap(), server.info.welcome);
    assert_eq!(decode_write(&replies[1].body).unwrap().version, version(1));
    let read = ReadReply::decode(&replies[2].body).unwrap();
    assert_eq!((replies[2].status, read.values[0].value), (Status::OK, b"value".into()));
    assert_eq!(replies[4].status, Status::NOT_FOUND);
    assert_eq!(replies[5].body, b"echo");
    assert_eq!(server.connection.in_flight(), 0);
    assert!(server.tokens.iter().all(|&token| token == Token::of(NamespaceId(1), b"key", 42)));
}

#[test]
fn batch_scan_stats_and_admin_get_replies() {
    let mut server = Fixture::new();
    let mut client = ClientFrames::hello();
    let operations = [put(b"a", b"1"), get(b"b"), delete(b"c")];
    let scan = Scan {
        namespace: NamespaceId(1),
        count_max: 0,
        bytes_max: 0,
        flags: 0,
        range: TokenRange::FULL,
        after: b"",
    };
    client
        .push(1, &Outgoing::Batch(&operations))
        .push(2, &Outgoing::Scan(scan))
        .push(3, &Outgoing::Stats)
        .push(4, &Outgoing::Admin(Admin { command: "ns.list", json: "[1]" }));
    server.receive(&client.take()).unwrap();
    let replies = server.replies();
    let mut found = BTreeMap::new();
    decode_batch(&replies[1].body, &mut |result| {
        found.insert(result.index, (result.verb, result.status));
        Ok(())
    })
    .unwrap();
    let expected = [(0, (4, Status::OK)), (1, (3, Status::NOT_FOUND)), (2, (5, Status::OK))];
    assert_eq!(found, BTreeMap::from(expected));
    assert!(PageRef::decode(&replies[2].body, NamespaceId(1)).unwrap().next.is_none());
    assert_eq!(replies[3].body, b"{}");
    assert_eq!(replies[4].body, b"[1]");
}

#[test]
fn connection_for_another_shard_is_handed_over_with_its_bytes() {
    let mut client = ClientFrames::default();
    client.push(0, &Outgoing::Hello(Hello { shard: 1, ..Hello::default() }));
    client.push(1, &Outgoing::Operation(put(b"key", b"value")));
    let bytes = client.take();
    let mut first = Fixture::new();
    // Cut inside the HELLO, so that it is gathered before it is handed over.
    assert_eq!(first.receive(&bytes[..30]), Ok(Received::Continue));
    let Ok(Received::HandOver { shard: 1, bytes: handed }) = first.receive(&bytes[30..]) else {
        panic!("not handed over");
    };
    assert_eq!(handed, bytes);
    assert!(first.out.is_empty());
    let mut info = server_info();
    info.welcome.shard = 1;
    let mut second = Fixture::with(info);
    second.receive(&handed).unwrap();
    assert_eq!(second.replies().len(), 2);
}

#[test]
fn unknown_protocols_are_refused_at_the_first_frame() {
    let refused = |hello: Hello<'_>| {
        let mut client = ClientFrames::default();
        client.push(0, &Outgoing::Hello(hello));
        let mut server = Fixture::new();
        let close = server.receive(&client.take()).unwrap_err();
        let last = server.replies().pop().unwrap();
        assert_eq!((last.opcode, last.status), (0x7f, close.status));
        assert_eq!(decode_failure(last.status, &last.body).unwrap().message, close.reason);
        close.status
    };
    assert_eq!(
        refused(Hello { version_min: 2, version_max: 9, ..Hello::default() }),
        Status::UNSUPPORTED
    );
    assert_eq!(refused(Hello { cluster: 7, ..Hello::default() }), Status::WRONG_CLUSTER);
    assert_eq!(refused(Hello { shard: 2, ..Hello::default() }), Status::BAD_REQUEST);
    assert_eq!(refused(Hello { credential: b"x", ..Hello::default() }), Status::UNSUPPORTED);

    let mut server = Fixture::new();
    assert!(server.receive(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").is_err());
    let mut server = Fixture::new();
    let mut client = ClientFrames::default();
    client.push(0, &Outgoing::Ping(b""));
    assert_eq!(server.receive(&client.take()), Err(Close::of(FrameError::NoHello)));
    assert_eq!(
        server.receive(b"more"),
        Ok(Received::Continue),
        "a closed connection hears nothing"
    );
}

fn millis(ms: u64) -> Instant {
    Instant(ms * NANOS_PER_MS)
}

/// A server that has received a HELLO, with these options.
fn greeted(change: impl FnOnce(&mut ServerInfo)) -> (Fixture, ClientFrames) {
    let mut info = server_info();
    change(&mut info);
    let mut server = Fixture::with(info);
    let mut client = ClientFrames::hello();
    server.receive(&client.take()).unwrap();
    server.replies();
    (server, client)
}

fn statuses(replies: &[Reply]) -> Vec<(u32, Status)> {
    replies.iter().map(|reply| (reply.id, reply.status)).collect()
}

#[test]
fn connection_before_handshake_uses_less_than_8_kib() {
    let mut server = Fixture::new();
    let mut client = ClientFrames::default();
    let name = "n".repeat(hello::NAME_SIZE_MAX);
    client.push(0, &Outgoing::Hello(Hello { name: &name, ..Hello::default() }));
    for byte in client.take() {
        server.receive(&[byte]).unwrap();
        assert!(server.connection.memory() < 8 << 10);
    }
    assert!(server.connection.is_greeted());
    assert!(size_of::<ServerConnection>() < 1024, "{}", size_of::<ServerConnection>());

    // A long first frame is refused by its header, before its body has arrived.
    let mut server = Fixture::new();
    let mut client = ClientFrames::default();
    let credential = vec![0; 3000];
    client.push(0, &Outgoing::Hello(Hello { credential: &credential, ..Hello::default() }));
    let bytes = client.take();
    assert_eq!(server.receive(&bytes[..24]), Err(Close::of(FrameError::BodyTooBig)));
}

#[test]
fn idle_connection_releases_its_memory() {
    let (mut server, mut client) = greeted(|_| {});
    client.push(1, &Outgoing::Operation(put(b"k", &[1; 20_000])));
    let bytes = client.take();
    server.receive(&bytes[..100]).unwrap();
    server.receive(&bytes[100..]).unwrap();
    client.push(2, &Outgoing::Operation(put(b"k", &[1; 250_000])));
    server.receive(&client.take()).unwrap();
    server.receive(&[]).unwrap();
    assert!(server.connection.memory() <= 512, "{}", server.connection.memory());
    assert_eq!(server.budget.left(), 4 << 20);
}

#[test]
fn incomplete_requests_time_out() {
    // No HELLO.
    let mut server = Fixture::new();
    assert_eq!(server.connection.next_timeout(&server.info), Some(millis(5_000)));
    let Fixture { connection, info, out, .. } = &mut server;
    assert_eq!(connection.handle_timeout(millis(4_999), info, out), Ok(()));
    let close = connection.handle_timeout(millis(5_000), info, out).unwrap_err();
    assert_eq!(close.reason, "timed out waiting for HELLO");
    assert_eq!(connection.next_timeout(info), None);

    // A frame that comes byte by byte, one a second.
    let (mut server, mut client) = greeted(|_| {});
    assert_eq!(server.connection.next_timeout(&server.info), None);
    client.push(1, &Outgoing::Operation(put(b"k", b"v")));
    for (second, byte) in (0..4).zip(client.take()) {
        server.receive_at(millis(second * 1000), &[byte]).unwrap();
        assert_eq!(server.connection.next_timeout(&server.info), Some(millis(5_000)));
    }

    // A frame that ends while another begins restarts the timeout.
    let (mut server, mut client) = greeted(|_| {});
    client.push(1, &Outgoing::Ping(b"")).push(2, &Outgoing::Ping(b""));
    let bytes = client.take();
    server.receive_at(millis(0), &bytes[..10]).unwrap();
    server.receive_at(millis(1000), &bytes[10..30]).unwrap();
    assert_eq!(server.connection.next_timeout(&server.info), Some(millis(6_000)));
    server.receive_at(millis(2000), &bytes[30..]).unwrap();
    assert_eq!(server.connection.next_timeout(&server.info), None);

    // A long message that never ends.
    let (mut server, mut client) = greeted(|_| {});
    client.push(1, &Outgoing::Operation(put(b"k", &[0; 100_000])));
    let bytes = client.take();
    server.receive_at(millis(7), &bytes[..HEADER_SIZE + FRAME_BODY_MAX]).unwrap();
    assert_eq!(server.connection.next_timeout(&server.info), Some(millis(30_007)));
}

#[test]
fn client_that_reads_no_replies_is_disconnected() {
    let (mut server, _) = greeted(|_| {});
    server.connection.sent(millis(10), 100, 50);
    server.connection.sent(millis(20), 0, 50);
    assert_eq!(server.connection.next_timeout(&server.info), Some(millis(10_010)));
    server.connection.sent(millis(30), 10, 40);
    assert_eq!(server.connection.next_timeout(&server.info), Some(millis(10_030)));
    server.connection.sent(millis(40), 40, 0);
    assert_eq!(server.connection.next_timeout(&server.info), None);
    assert!(!server.connection.wants_pause(&server.info, 1000));
    assert!(server.connection.wants_pause(&server.info, 256 << 10));
}

#[test]
fn requests_beyond_the_window_are_refused_before_starting() {
    let (mut server, mut client) = greeted(|info| info.welcome.limits.in_flight_max = 2);
    server.hold = true;
    for id in 1..=4 {
        client.push(id, &Outgoing::Operation(get(b"k")));
    }
    server.receive(&client.take()).unwrap();
    assert_eq!(statuses(&server.replies()), [(3, Status::BUSY), (4, Status::BUSY)]);
    assert_eq!(server.connection.in_flight(), 2);
    let ticket = server.held.pop().unwrap();
    server.connection.replies(&mut server.out).read(ticket, &ReadInfo::default(), &[]);
    client.push(5, &Outgoing::Operation(get(b"k")));
    server.receive(&client.take()).unwrap();
    assert_eq!(server.connection.in_flight(), 2);
}

#[test]
fn bytes_in_flight_are_bounded_but_one_request_always_fits() {
    let (mut server, mut client) = greeted(|info| info.welcome.limits.in_flight_bytes_max = 1000);
    server.hold = true;
    client
        .push(1, &Outgoing::Operation(put(b"k", &[0; 5000])))
        .push(2, &Outgoing::Operation(put(b"k", &[0; 10])));
    server.receive(&client.take()).unwrap();
    assert_eq!(statuses(&server.replies()), [(2, Status::BUSY)]);
    let ticket = server.held.pop().unwrap();
    server.connection.replies(&mut server.out).written(ticket, &WriteInfo::default());
    client.push(3, &Outgoing::Operation(put(b"k", &[0; 10])));
    server.receive(&client.take()).unwrap();
    assert_eq!(server.held.len(), 1);
}

#[test]
fn oversized_value_is_refused_at_its_first_slice_alone() {
    let (mut server, mut client) = greeted(|info| info.welcome.limits.message_size_max = 1000);
    client.push(1, &Outgoing::Operation(put(b"k", &[0; 400_000])));
    client.push(2, &Outgoing::Ping(b"alive"));
    let bytes = client.take();
    server.receive(&bytes[..HEADER_SIZE + FRAME_BODY_MAX]).unwrap();
    let replies = server.replies();
    assert_eq!(statuses(&replies), [(1, Status::TOO_BIG)]);
    assert_eq!(server.connection.memory(), 0);
    server.receive(&bytes[HEADER_SIZE + FRAME_BODY_MAX..]).unwrap();
    assert_eq!(statuses(&server.replies()), [(2, Status::OK)]);
    assert_eq!(server.connection.in_flight(), 0);
}

/// Connections that share a budget.
fn sharing(budget: &MemoryBudget, count: usize) -> Vec<Fixture> {
    let connection = |_| {
        let info = server_info();
        let connection = ServerConnection::new(Instant(0), &info, budget.clone());
        Fixture { connection, ..Fixture::with(info) }
    };
    (0..count).map(connection).collect()
}

fn long_put(request_id: u32, size: usize) -> Vec<u8> {
    let mut client = ClientFrames::hello();
    client.push(request_id, &Outgoing::Operation(put(b"k", &vec![0; size])));
    client.take()
}

/// Claims the memory that the connection waits for. Returns whether it still waits.
fn still_waits(server: &mut Fixture, now: Instant) -> bool {
    let Fixture { connection, info, out, .. } = server;
    connection.claim_memory(now, info, out);
    is_paused(server)
}

fn is_paused(server: &Fixture) -> bool {
    server.connection.wants_pause(&server.info, 0)
}

#[test]
fn large_request_queues_for_shared_memory() {
    let budget = MemoryBudget::new(100_000);
    let mut servers = sharing(&budget, 4);
    let bytes = long_put(1, 60_000);
    let (begin, end) = bytes.split_at(bytes.len() - 1);
    for server in &mut servers {
        server.hold = true;
        server.receive(begin).unwrap();
    }
    assert_eq!(servers.iter().map(is_paused).collect::<Vec<_>>(), [false, true, true, true]);
    // A request has its memory until it is answered, and those that wait do not time out meanwhile.
    servers[0].receive(end).unwrap();
    let later = Instant(9_000_000_000);
    assert!(still_waits(&mut servers[1], later));
    let info = servers[1].info.clone();
    assert!(servers[1].connection.next_timeout(&info).is_none());
    let ticket = servers[0].held.pop().unwrap();
    let Fixture { connection, out, .. } = &mut servers[0];
    connection.replies(out).written(ticket, &WriteInfo::default());
    assert_eq!(budget.left(), 100_000);
    // In the order of arrival, though the last one claims first, and one has been closed.
    assert!(still_waits(&mut servers[3], later));
    drop(servers.remove(1));
    assert!(!still_waits(&mut servers[1], later) && still_waits(&mut servers[2], later));
    let info = servers[1].info.clone();
    assert!(servers[1].connection.next_timeout(&info).is_some_and(|when| when > later));
    servers[1].hold = false;
    servers[1].receive_at(later, end).unwrap();
    assert_eq!(statuses(&servers[1].replies()), [(0, Status::OK), (1, Status::OK)]);
    // The last one has waited for as long as a request may take.
    let first = servers.remove(1);
    budget.set_requests_max(0);
    assert!(!still_waits(&mut servers[1], Instant(10_000_000_000)));
    assert_eq!(statuses(&servers[1].replies()), [(0, Status::OK), (1, Status::BUSY)]);
    assert_eq!(servers[1].connection.in_flight(), 0);
    assert!(servers[1].connection.memory() < FRAME_BODY_MAX, "only a frame that is cut");
    servers[1].receive(end).unwrap();
    assert_eq!(statuses(&servers[1].replies()), [], "the rest of it is dropped");
    drop((first, servers));
    assert_eq!(budget.left(), 100_000);
}

#[test]
fn large_request_waits_until_the_shard_can_accept_it() {
    let budget = MemoryBudget::new(1_000_000);
    budget.set_requests_max(100_000);
    let mut servers = sharing(&budget, 2);
    let bytes = long_put(1, 60_000);
    let (begin, end) = bytes.split_at(bytes.len() - 1);
    servers.iter_mut().for_each(|server| assert!(server.receive(begin).is_ok()));
    assert_eq!(servers.iter().map(is_paused).collect::<Vec<_>>(), [false, true]);
    budget.set_requests_max(0);
    servers[0].receive(end).unwrap();
    assert!(still_waits(&mut servers[1], Instant(0)), "all of it waits for a flush");
    budget.set_requests_max(1);
    assert!(!still_waits(&mut servers[1], Instant(0)), "one alone is taken");
    servers[1].receive(end).unwrap();
    assert_eq!(statuses(&servers[1].replies()), [(0, Status::OK), (1, Status::OK)]);
}

/// Also requests that are hardly longer than a frame.
#[test]
fn completed_request_releases_its_memory() {
    let (mut server, mut client) = greeted(|_| {});
    for (id, size) in (1..).zip(FRAME_BODY_MAX - 100..FRAME_BODY_MAX + 100) {
        client.push(id, &Outgoing::Operation(put(b"k", &vec![0; size])));
        server.receive(&client.take()).unwrap();
        assert_eq!(statuses(&server.replies()), [(id, Status::OK)], "{size}");
        assert_eq!(server.budget.left(), 4 << 20, "{size}");
    }
    // Clients may split a request that would fit into one frame. This body is no valid put.
    for at in [0u32, 10_000] {
        let body = [&20_000u32.to_le_bytes()[..], &at.to_le_bytes(), &[1; 10_000]].concat();
        let head = Head { request_id: 7, opcode: 4, flags: flag::SLICE, ..Head::default() };
        client.writer.message(&mut client.bytes, head, body.len(), |out| out.extend(&body));
        server.receive(&client.take()).unwrap();
    }
    assert_eq!(statuses(&server.replies()), [(7, Status::BAD_REQUEST)]);
    assert_eq!(server.budget.left(), 4 << 20);
}

#[test]
fn large_request_is_refused_if_waiting_cannot_help() {
    let budget = MemoryBudget::new(100_000);
    let mut server = sharing(&budget, 1).remove(0);
    server.receive(&first_slices(3)).unwrap();
    assert!(!is_paused(&server), "the first two are yet to arrive");
    assert_eq!(statuses(&server.replies()), [(0, Status::OK), (3, Status::BUSY)]);
    drop(server);
    let mut server = sharing(&budget, 1).remove(0);
    server.receive(&long_put(1, 100_001)).unwrap();
    assert_eq!(statuses(&server.replies()), [(0, Status::OK), (1, Status::TOO_BIG)]);
    assert_eq!((server.connection.memory(), budget.left()), (0, 100_000));
}

#[test]
fn excess_concurrent_large_requests_are_refused() {
    let mut info = server_info();
    info.options.long_requests_max = 2;
    let mut server = Fixture::with(info);
    server.receive(&first_slices(3)).unwrap();
    assert_eq!(server.connection.in_flight(), 2);
    assert_eq!(statuses(&server.replies()), [(0, Status::OK), (3, Status::BUSY)]);
}

/// A HELLO, and the first slice of each of `count` long requests, in one stream.
fn first_slices(count: u32) -> Vec<u8> {
    let mut client = ClientFrames::hello();
    let mut body = 40_000u32.to_le_bytes().to_vec();
    body.extend_from_slice(&[0; 4]);
    body.extend_from_slice(&[1; 20_000]);
    for request_id in 1..=count {
        let head = Head { request_id, opcode: 4, flags: flag::SLICE, ..Head::default() };
        client.writer.message(&mut client.bytes, head, body.len(), |out| {
            out.extend_from_slice(&body);
        });
    }
    client.take()
}

#[test]
fn unread_large_replies_turn_into_busy() {
    let (mut server, mut client) = greeted(|info| info.options.long_reply_bytes_max = 500_000);
    client.push(1, &Outgoing::Operation(put(b"k", &[7; 290_000])));
    server.receive(&client.take()).unwrap();
    for id in 2..=5 {
        client.push(id, &Outgoing::Operation(get(b"k")));
    }
    server.receive(&client.take()).unwrap();
    assert!(server.connection.memory() < 300_000, "one long answer waits");
    assert!(server.budget.left() < (4 << 20) - 290_000);
    let replies = statuses(&server.replies());
    let busy = [3, 4, 5].map(|id| (id, Status::BUSY));
    assert_eq!(replies, [&[(1, Status::OK)], &busy[..], &[(2, Status::OK)]].concat());
    assert!(server.connection.memory() < 1000);
    assert_eq!(server.budget.left(), 4 << 20);
    assert_eq!(server.connection.in_flight(), 0);
}

#[test]
fn slices_arriving_after_the_deadline_are_expired() {
    let (mut server, mut client) = greeted(|_| {});
    client.push_until(1, 1_000, &Outgoing::Operation(put(b"k", &[0; 40_000])));
    let bytes = client.take();
    let cut = HEADER_SIZE + FRAME_BODY_MAX;
    server.receive_at(millis(0), &bytes[..cut]).unwrap();
    server.receive_at(millis(2), &bytes[cut..]).unwrap();
    assert!(server.store.is_empty());
    assert_eq!(server.connection.in_flight(), 0);
    assert_eq!(statuses(&server.replies()), [(1, Status::EXPIRED)]);
}

#[test]
fn refused_request_keeps_the_connection_open() {
    let mut server = Fixture::new();
    let mut client = ClientFrames::hello();
    let raw = |client: &mut ClientFrames, id: u32, opcode: u8, code: u16, body: &[u8]| {
        let head = Head { request_id: id, opcode, code, ..Head::default() };
        client.writer.message(&mut client.bytes, head, body.len(), |out| {
            out.extend_from_slice(body);
        });
    };
    raw(&mut client, 1, 99, 0, b"");
    raw(&mut client, 2, Opcode::Get.request(), 0, b"short");
    // The hint of an old map, and a later HELLO, are requests like others.
    raw(&mut client, 3, Opcode::Stats.request(), 0x100, b"");
    raw(&mut client, 4, Opcode::Hello.request(), 0, b"");
    client.push(5, &Outgoing::Hello(Hello::default()));
    client.push(6, &Outgoing::Ping(b""));
    server.receive(&client.take()).unwrap();
    assert_eq!(
        statuses(&server.replies()),
        [
            (0, Status::OK),
            (1, Status::UNSUPPORTED),
            (2, Status::BAD_REQUEST),
            (3, Status::OK),
            (4, Status::BAD_REQUEST),
            (5, Status::OK),
            (6, Status::OK)
        ]
    );
    assert_eq!(server.connection.in_flight(), 0);
}

#[test]
fn replies_from_a_client_close_the_connection() {
    let (mut server, mut client) = greeted(|_| {});
    let head = Head { request_id: 1, opcode: Opcode::Get.reply(), ..Head::default() };
    client.writer.message(&mut client.bytes, head, 0, |_| {});
    assert_eq!(server.receive(&client.take()), Err(Close::of(FrameError::WrongDirection)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn requests_parse_identically_at_any_split(
        requests in prop::collection::vec((0u8..6, 0u8..4, 0usize..300), 1..12),
        long in 0usize..70_000,
        cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..12),
    ) {
        let mut client = ClientFrames::hello();
        let value = vec![5; 300.max(long)];
        for (id, (what, key, size)) in (1u32..).zip(&requests) {
            let key = [*key];
            let operations = [put(&key, &value[..*size]), get(&key)];
            match what {
                0 => client.push(id, &Outgoing::Operation(put(&key, &value[..*size]))),
                1 => client.push(id, &Outgoing::Operation(get(&key))),
                2 => client.push(id, &Outgoing::Operation(put(&key, &value[..long]))),
                3 => client.push(id, &Outgoing::Operation(delete(&key))),
                4 => client.push(id, &Outgoing::Batch(&operations)),
                _ => client.push(id, &Outgoing::Ping(&value[..*size])),
            };
        }
        let bytes = client.take();
        let mut whole = Fixture::new();
        whole.receive(&bytes).unwrap();
        whole.connection.fill_output(&mut whole.out, usize::MAX);

        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len())).collect();
        cuts.sort_unstable();
        let (mut pieces, mut start) = (Fixture::new(), 0);
        for cut in cuts.into_iter().chain([bytes.len()]) {
            pieces.receive(&bytes[start..cut]).unwrap();
            start = cut;
        }
        pieces.connection.fill_output(&mut pieces.out, usize::MAX);
        prop_assert_eq!(&pieces.out, &whole.out);
        prop_assert_eq!(pieces.store, whole.store);
        prop_assert_eq!(pieces.connection.in_flight(), 0);
    }

    #[test]
    fn frames_with_random_bodies_get_one_reply_each(
        frames in prop::collection::vec((any::<u8>(), prop::collection::vec(any::<u8>(), 0..100), any::<u16>()), 0..20)
    ) {
        let mut server = Fixture::new();
        let mut client = ClientFrames::hello();
        for (id, (opcode, body, code)) in (1u32..).zip(&frames) {
            let head = Head { request_id: id, opcode: opcode & 0x7f, code: *code & 0x1ff, ..Head::default() };
            client.writer.message(&mut client.bytes, head, body.len(), |out| out.extend_from_slice(body));
        }
        prop_assert_eq!(server.receive(&client.take()), Ok(Received::Continue));
        let ids: Vec<u32> = server.replies().iter().map(|reply| reply.id).collect();
        let expected: Vec<u32> = (0..=u32::try_from(frames.len()).unwrap()).collect();
        prop_assert_eq!(ids, expected);
    }

    #[test]
    fn random_slices_never_panic_and_stay_bounded(
        slices in prop::collection::vec((0u32..4, 0u32..200, 0u32..200, prop::collection::vec(any::<u8>(), 0..100)), 0..20)
    ) {
        let mut server = Fixture::new();
        let mut client = ClientFrames::hello();
        for (request_id, total, offset, piece) in slices {
            let body = [&total.to_le_bytes()[..], &offset.to_le_bytes(), &piece].concat();
            let head = Head { request_id, opcode: 4, flags: flag::SLICE, ..Head::default() };
            client.writer.message(&mut client.bytes, head, body.len(), |out| out.extend_from_slice(&body));
        }
        let _ = server.receive(&client.take());
        prop_assert!(server.connection.memory() < 4 * 200 + 512 + 64);
        prop_assert!(server.connection.in_flight() <= 4);
    }
}

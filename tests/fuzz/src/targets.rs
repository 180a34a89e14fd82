//! The fuzz targets: each function takes arbitrary bytes and must not panic, hang, or use much
//! memory. Used by the fuzz targets and, over the stored corpus, by `net/tests/corpus.rs`.
//!
//! Random bytes never pass a checksum, so `server` and `client` build frames with valid checksums
//! from them: opcode (1), flags (1), request id (1), code (1), size (2, little-endian), body.
//! Remaining bytes are sent unchanged.

use annulus_engine::model::{Instant, NamespaceId, OriginId};
use annulus_net::client_connection::ClientConnection;
use annulus_net::peer_connection::{
    HANDSHAKE_BYTES_MAX, LocalPeerInfo, PeerDialer, PeerListener, PeerMember, PeerOptions,
    PeerTarget,
};
use annulus_net::redis::change::{Call, Entry, apply};
use annulus_net::redis::reply::Reply;
use annulus_net::redis::request::{self, Arguments, Parsed};
use annulus_net::redis::table::{self, Class};
use annulus_net::server_connection::{
    ConnectionOptions, MemoryBudget, ServerConnection, ServerInfo,
};
use annulus_net::wire::OperationFlags;
use annulus_net::wire::boots::BootInfo;
use annulus_net::wire::hello::{Hello, Limits, Mode, NamespaceInfo, Welcome, want};
use annulus_net::wire::internal::Watch;
use annulus_net::wire::peer::{PEER_VERSIONS, PeerHello, PeerWelcome};
use annulus_net::wire::request::{DecodeContext, Outgoing, Request};
use annulus_net::wire::response::{
    self, BatchResults, Failure, Page, PageRef, ReadInfo, ReadReply, WriteInfo,
};
use annulus_net::wire::slices::{FrameWriter, Head};
use annulus_net::wire::{Opcode, Status};

fn server_info() -> ServerInfo {
    ServerInfo {
        welcome: Welcome {
            version: 1,
            partition_bits: 4,
            shard_count: 2,
            shard: 0,
            node: OriginId(1),
            features: 0,
            cluster: 1,
            hash_seed: 2,
            map_version: 3,
            wall_us: 4,
            limits: Limits {
                value_size_max: 50_000,
                in_flight_max: 8,
                message_size_max: 50_000,
                ..Limits::default()
            },
            runs: std::sync::Arc::default(),
            nodes: Vec::new(),
            namespaces: vec![NamespaceInfo {
                id: NamespaceId(1),
                mode: Mode::Lww,
                name: "default".into(),
            }],
        },
        options: ConnectionOptions { long_requests_max: 3, ..ConnectionOptions::default() },
        gate: None,
    }
}

/// Frames built from `data`, either all requests or all replies.
fn frames(mut data: &[u8], direction: u8, writer: &mut FrameWriter, out: &mut Vec<u8>) {
    while let [opcode, flags, id, code, low, high, rest @ ..] = data {
        let size = usize::from(u16::from_le_bytes([*low, *high])).min(rest.len());
        let (body, after) = rest.split_at(size);
        let head = Head {
            request_id: u32::from(*id),
            time_or_window: 1 + u32::from(*code),
            code: u16::from(*code),
            opcode: opcode & 0x7f | direction,
            flags: flags & 0b1011,
        };
        writer.message(out, head, body.len(), |out| out.extend_from_slice(body));
        data = after;
    }
    out.extend_from_slice(data);
}

/// Arbitrary input from a client to a server.
pub(crate) fn server(data: &[u8]) {
    let info = server_info();
    let (mut writer, mut bytes) = (FrameWriter::default(), Vec::new());
    let hello = Outgoing::Hello(Hello::default());
    let (cut, data) = data.split_first().map_or((1, data), |(cut, rest)| (*cut, rest));
    // The highest bit omits the HELLO.
    if cut & 0x80 == 0 {
        let head = Head { opcode: 1, ..Head::default() };
        writer.message(&mut bytes, head, hello.size(), |out| hello.encode(out));
    }
    frames(data, 0, &mut writer, &mut bytes);
    let budget = MemoryBudget::new(100_000);
    let mut connection = ServerConnection::new(Instant(0), &info, budget.clone());
    let mut out = Vec::new();
    let mut held = Vec::new();
    for piece in bytes.chunks(1 + usize::from(cut & 0x7f) * 97) {
        let outcome = connection.receive(
            Instant(0),
            piece,
            &info,
            &mut out,
            &mut |replies, arrival, request| {
                let mut ticket = arrival.ticket;
                match request {
                    Request::Get(get) if get.key == b"hold" => held.push(ticket),
                    Request::Get(_) => replies.read(ticket, &ReadInfo::default(), &[]),
                    Request::Put(put) if put.options.flags.has(OperationFlags::ADD) => {
                        let context = &put.delta().expect("an ADD has a delta").to_le_bytes();
                        replies.written(ticket, &WriteInfo { context, ..WriteInfo::default() });
                    }
                    Request::Put(_) | Request::Delete(_) => {
                        replies.written(ticket, &WriteInfo::default());
                    }
                    Request::Batch(batch) => {
                        let mut results = BatchResults::new(batch.count());
                        let mut count = 0;
                        for operation in batch.iter() {
                            let failure = Failure::new(Status::BUSY, "busy");
                            results.failure(count, operation.opcode(), &failure);
                            count += 1;
                        }
                        assert_eq!(count, batch.count(), "a checked batch can be read");
                        replies.batch(ticket, results);
                    }
                    Request::Scan(scan) => replies.page(ticket, Page::new(&scan, 1, 1), None),
                    Request::Changes(body) if Watch::is_watch(body) => {
                        if let Ok(watch) = Watch::decode(body, 7) {
                            assert_eq!(watch.to_vec(), body, "a request has one encoding");
                        }
                        replies.leave_window(&mut ticket);
                        replies.read(ticket, &ReadInfo::default(), &[]);
                    }
                    Request::Changes(body) => {
                        if let Ok(request) =
                            annulus_net::wire::changes::ChangesRequest::decode(body)
                        {
                            assert_eq!(request.to_vec(), body, "a request has one encoding");
                        }
                        replies.json(ticket, Vec::new());
                    }
                    Request::Stats | Request::Admin(_) => replies.json(ticket, Vec::new()),
                    Request::Hello(_) | Request::Ping(_) => unreachable!("answered already"),
                }
            },
        );
        assert!(connection.memory() < 400_000, "memory is bounded");
        if outcome.is_err() {
            break;
        }
    }
    for ticket in held {
        connection.replies(&mut out).read(ticket, &ReadInfo::default(), &[]);
    }
    connection.fill_output(&mut out, usize::MAX);
    let _ = connection.handle_timeout(Instant(u64::MAX), &info, &mut out);
    drop(connection);
    assert_eq!(budget.left(), 100_000, "what was taken is given back");
}

/// Arbitrary input from a server to a client.
pub(crate) fn client(data: &[u8]) {
    let mut sent = Vec::new();
    let mut connection = ClientConnection::new(&Hello::default(), Instant(1000), &mut sent);
    let (mut writer, mut bytes) = (FrameWriter::default(), Vec::new());
    let (first, data) = data.split_first().map_or((1, data), |(first, rest)| (*first, rest));
    if first & 0x80 == 0 {
        let mut body = Vec::new();
        server_info().welcome.encode(want::ALL, &mut body);
        let head = Head { opcode: 0x81, time_or_window: 8, ..Head::default() };
        writer.owned_message(&mut bytes, head, body);
        if connection.receive(&bytes, &mut |_| {}).is_err() {
            unreachable!("a good welcome");
        }
        bytes.clear();
        for opcode in [0, 1, 2] {
            let request = [Outgoing::Stats, Outgoing::Ping(b"p"), Outgoing::Stats][opcode];
            let _ = connection.send(Instant(0), Instant(1000), 0, &request, &mut sent);
        }
    }
    frames(data, 0x80, &mut writer, &mut bytes);
    for piece in bytes.chunks(1 + usize::from(first & 0x7f) * 97) {
        let outcome = connection.receive(piece, &mut |event| {
            if let annulus_net::client_connection::Event::Reply(reply) = event {
                bodies(reply.body);
            }
        });
        if outcome.is_err() {
            break;
        }
    }
    let _ = connection.handle_timeout(Instant(2000), &mut |_| {});
    assert!(connection.pending().count() == 0 || first & 0x80 != 0);
}

/// Arbitrary input from a peer: once as the listening side, once as the dialing side. The frames
/// are as for `server`, without fields that must be zero; the highest bit of the first byte omits
/// the PEER_HELLO.
pub(crate) fn peer(data: &[u8]) {
    let info = |node: u32| LocalPeerInfo {
        cluster: 1,
        hash_seed: 2,
        partition_bits: 4,
        members_digest: 3,
        members: vec![PeerMember { node: OriginId(3 - node), life: 1 }],
        next_node: 3,
        node: OriginId(node),
        shard: 0,
        shard_count: 1,
        life: 1,
        boots: BootInfo::default(),
        options: PeerOptions { message_size_max: 50_000, ..PeerOptions::default() },
    };
    let (dialing, listening) = (info(1), info(2));
    let (cut, mut data) = data.split_first().map_or((1, data), |(cut, rest)| (*cut, rest));
    let mut bytes = Vec::new();
    let target = PeerTarget { node: OriginId(2), shard: 0, lane: 0 };
    let mut dialer = PeerDialer::new(Instant(0), &dialing, target, &mut bytes);
    let mut writer = FrameWriter::default();
    if cut & 0x80 == 0 {
        writer.set_position(9);
    } else {
        bytes.clear();
    }
    while let [opcode, flags, low, high, rest @ ..] = data {
        let size = usize::from(u16::from_le_bytes([*low, *high])).min(rest.len());
        let (body, after) = rest.split_at(size);
        let head = Head { opcode: *opcode, flags: flags & 0b1011, ..Head::default() };
        writer.message(&mut bytes, head, body.len(), |out| out.extend_from_slice(body));
        data = after;
    }
    bytes.extend_from_slice(data);
    let mut listener = PeerListener::new(Instant(0), &listening, 9);
    let mut out = Vec::new();
    for piece in bytes.chunks(1 + usize::from(cut & 0x7f) * 97) {
        let mut count = 0;
        let received =
            listener.receive(Instant(0), piece, &listening, &mut out, &mut |peer, body| {
                assert_eq!(peer.node, OriginId(1), "nobody else is let in");
                count += body.len();
            });
        assert!(count == 0 || listener.peer().is_some());
        let bound = if listener.peer().is_some() { 200_000 } else { HANDSHAKE_BYTES_MAX };
        assert!(listener.memory() <= bound, "memory is bounded");
        if received.is_err() {
            break;
        }
    }
    let _ = listener.handle_timeout(Instant(u64::MAX), &listening, &mut out);
    // The same bytes as a reply, after the valid one or instead of it.
    let mut sent = Vec::new();
    let _ = dialer.receive(&out, &dialing, &mut sent);
    let _ = dialer.receive(&bytes, &dialing, &mut sent);
    dialer.message(&mut vec![1; 40_000], &mut sent);
    dialer.fill_output(&mut sent, usize::MAX);
}

/// Arbitrary input from a client of Redis, all of it on one key. The first byte is the size of what the key holds at
/// first, which follows.
pub(crate) fn redis(data: &[u8]) {
    const SIZE_MAX: usize = 10_000;
    let (size, data) = data.split_first().map_or((0, data), |(size, rest)| (*size, rest));
    let (stored, mut data) = data.split_at(usize::from(size).min(data.len()));
    let mut entry = Entry::stored(stored.to_vec(), 0);
    let (mut ranges, mut out) = (Vec::new(), Vec::new());
    loop {
        request::keys(data, &mut |key, _| assert!(key.len() <= data.len()));
        let (used, quoted) = match request::parse(data, SIZE_MAX, 4 * SIZE_MAX, &mut ranges) {
            Parsed::Whole(used) => (used, None),
            Parsed::Quoted(used, arguments) => (used, Some(arguments)),
            Parsed::TooLong(at, mut skip) => {
                let Ok((used, true)) = skip.take(&data[at..]) else { break };
                data = &data[at + used..];
                continue;
            }
            Parsed::Partial | Parsed::Broken(_) => break,
        };
        assert!(used > 0, "it goes on");
        let mut owned = request::OwnedArguments::default();
        quoted.iter().flatten().for_each(|argument| owned.push(argument));
        let arguments =
            if quoted.is_some() { owned.as_ref() } else { Arguments::new(data, &ranges) };
        if !arguments.is_empty()
            && let Some(command) = table::find(arguments.get(0))
            && matches!(command.class, Class::Key | Class::Read)
            && command.takes(arguments.len())
        {
            let reply = &mut Reply { out: &mut out, is_resp3: size % 2 == 1 };
            let call = Call { arguments, now_ms: 1000, chance: 7, size_max: SIZE_MAX, reply };
            apply(command.verb, &mut entry, call);
            assert!(out.ends_with(b"\r\n"), "each command is answered");
            assert!(out.len() < 20 * SIZE_MAX + 20 * data.len(), "memory is bounded");
            out.clear();
            let stored = entry.into_stored().unwrap_or_default();
            assert!(stored.len() <= 2 * SIZE_MAX, "so is what is stored");
            entry = Entry::stored(stored, 0);
        }
        data = &data[used..];
    }
}

/// Decodes the bytes as every kind of body.
pub(crate) fn bodies(data: &[u8]) {
    let context = DecodeContext {
        hash_seed: 1,
        value_size_max: 1000,
        batch_count_max: 100,
        message_size_max: 10_000,
    };
    for opcode in 0..=u8::MAX {
        if Opcode::from_u8(opcode).is_some()
            && let Ok(Request::Batch(batch)) = Request::decode(opcode, data, &context)
        {
            assert_eq!(batch.iter().count(), batch.count() as usize);
        }
    }
    let _ = Hello::decode(data);
    let _ = PeerHello::decode(data, PEER_VERSIONS);
    let _ = PeerWelcome::decode(data);
    let _ = Welcome::decode(data);
    let _ = ReadReply::decode(data);
    let _ = response::decode_write(data).and_then(|info| info.sum());
    let _ = Watch::decode(data, 7);
    let _ = response::decode_failure(Status::BUSY, data);
    let _ = response::decode_batch(data, &mut |_| Ok(()));
    let _ = PageRef::decode(data, NamespaceId(1));
}

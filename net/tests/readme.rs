//! Checks that the manual's two protocol pages and `vectors.json` match the code. The file contains
//! every frame of one conversation, and the pages show some of those frames as hex dumps. Each is
//! what the code produces, byte for byte, at its position, and every status is listed.
//! After an intended change of the format, `ANNULUS_BLESS=1 cargo test --workspace --test readme`
//! rewrites the dumps.

#[path = "readme/decoded.rs"]
mod decoded;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use annulus_engine::model::items::item_key;
use annulus_engine::model::{
    Dot, Instant, Kind, NamespaceId, OriginId, RecordRef, Timestamp, Token, TokenRange,
};
use annulus_net::peer_connection::{
    LocalPeerInfo, PeerDialer, PeerListener, PeerMember, PeerOptions, PeerTarget,
};
use annulus_net::server_connection::{
    ConnectionOptions, MemoryBudget, ServerConnection, ServerInfo,
};
use annulus_net::wire::boots::{Boot, BootInfo};
use annulus_net::wire::changes::{ChangesHead, ChangesRequest, RingPosition, Watermark};
use annulus_net::wire::decoder::FrameDecoder;
use annulus_net::wire::frame::HEADER_SIZE;
use annulus_net::wire::hello::{
    FEATURE_GROWTH, Hello, Limits, Mode, NamespaceInfo, Node, NodeLocation, Replica, Run, VERSION,
    Welcome,
};
use annulus_net::wire::internal::{Watch, WatchKind};
use annulus_net::wire::peer::{PeerHello, PeerRefusal};
use annulus_net::wire::range::Selection;
use annulus_net::wire::request::{Admin, Outgoing};
use annulus_net::wire::response::{BatchResults, Failure, Page, ReadInfo, ValueRef, WriteInfo};
use annulus_net::wire::scan::{RANGE, REVERSE, Scan};
use annulus_net::wire::slices::{FrameWriter, Head};
use annulus_net::wire::{
    Condition, Delete, Get, Level, OnceId, Opcode, Operation, OperationFlags, Put, Request, Status,
    Ttl, Version, WriteOptions,
};

const CLIENT_PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/protocol.md");
const ERRORS_PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/errors.md");
const PEER_PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/internals/peer-protocol.md");
/// The frames that each page shows.
const CLIENT_DUMPS: &[&str] = &["get-request"];
const PEER_DUMPS: &[&str] = &["peer-write"];

const NAMESPACE: NamespaceId = NamespaceId(1);
const ITEMS: NamespaceId = NamespaceId(NamespaceId::ITEMS_BIT | 9);

fn server_info() -> ServerInfo {
    let replica = |shard| Replica { node: OriginId(1), shard };
    ServerInfo {
        welcome: Welcome {
            version: VERSION,
            partition_bits: 12,
            shard_count: 2,
            shard: 0,
            node: OriginId(1),
            features: FEATURE_GROWTH,
            cluster: 0x0123_4567_89ab_cdef_0123_4567_89ab_cdef,
            hash_seed: 0x5eed,
            map_version: 1,
            wall_us: 60_000_000_000_000,
            limits: Limits::default(),
            runs: vec![
                Run { length: 2048, replicas: vec![replica(0)] },
                Run { length: 2048, replicas: vec![replica(1)] },
            ]
            .into(),
            nodes: vec![Node {
                id: OriginId(1),
                shard_count: 2,
                address: "127.0.0.1:7301".into(),
                place: NodeLocation::default(),
            }],
            namespaces: vec![NamespaceInfo {
                id: NAMESPACE,
                mode: Mode::Lww,
                name: "default".into(),
            }],
        },
        options: ConnectionOptions::default(),
        gate: None,
    }
}

fn version(n: u64) -> Version {
    let timestamp = Timestamp(60_000_000_000_000 << 12 | n);
    Version { timestamp, dot: Dot { origin: OriginId(1), sequence: n } }
}

fn get(key: &[u8]) -> Operation<'_> {
    Operation::Get(Get {
        token: Token::MIN,
        namespace: NAMESPACE,
        key,
        level: Level::Quorum,
        primary: Level::Default,
        max_staleness_ms: 0,
        flags: OperationFlags::default(),
    })
}

fn put<'a>(key: &'a [u8], value: &'a [u8], ttl: Ttl, options: WriteOptions<'a>) -> Operation<'a> {
    let value = value.into();
    Operation::Put(Put { token: Token::MIN, namespace: NAMESPACE, key, value, ttl, options })
}

/// What the example's server answers.
fn serve(
    replies: &mut annulus_net::server_connection::Replies<'_>,
    ticket: annulus_net::server_connection::Ticket,
    request: Request<'_>,
) {
    let reads = ReadInfo {
        as_of: version(9).timestamp,
        answers: 1,
        primaries: 1,
        context: b"ctx",
        trace: b"",
    };
    let value = ValueRef { version: version(7), expiry_ms: 0, value: b"Ada".into() };
    let written = WriteInfo {
        version: version(8),
        acks: 1,
        primary: 1,
        durable: 1,
        window_ms: 0,
        context: b"ctx",
        trace: b"",
    };
    match request {
        Request::Get(get) if get.key == b"nobody" => replies.read(ticket, &reads, &[]),
        Request::Get(get) if get.key == b"hot" => {
            let failure = Failure::new(Status::BUSY, "the shard's queue is full");
            replies.failure(ticket, &failure.retry_after(20));
        }
        Request::Get(_) => replies.read(ticket, &reads, &[value]),
        Request::Put(put) if put.delta().is_some() => {
            replies.written(ticket, &WriteInfo { context: &40_i64.to_le_bytes(), ..written });
        }
        Request::Put(put) if put.options.condition == Condition::Always => {
            replies.written(ticket, &written);
        }
        Request::Put(_) => {
            let live = WriteInfo { version: version(8), context: b"ctx", ..WriteInfo::default() };
            replies.condition_false(ticket, &live);
        }
        Request::Delete(_) => {
            replies.written(
                ticket,
                &WriteInfo { version: version(10), durable: 0, window_ms: 1000, ..written },
            );
        }
        Request::Batch(batch) => {
            let mut results = BatchResults::new(batch.count());
            results.write(1, Opcode::Put, Status::OK, &written);
            results.read(0, &ReadInfo { context: b"", ..reads }, &[value]);
            replies.batch(ticket, results);
        }
        Request::Scan(scan) => {
            let mut page = Page::new(&scan, 100, 1 << 20);
            let item = item_key(b"room:7", b"10:00").expect("a short key");
            let key = if scan.namespace == ITEMS { &item[..] } else { b"user:1" };
            let token = Token::of(scan.namespace, key, 0x5eed);
            page.push(&RecordRef {
                token,
                namespace: scan.namespace,
                incarnation: 0,
                kind: Kind::Put,
                dot: version(8).dot,
                timestamp: version(8).timestamp,
                expiry_ms: 0,
                key,
                value: b"Ada".into(),
            });
            replies.page(ticket, page, Some((token, key)));
        }
        Request::Changes(body) if Watch::is_watch(body) => replies.read(ticket, &reads, &[value]),
        Request::Changes(body) => replies.raw(ticket, Status::OK, (&changes_reply(body)).into()),
        Request::Stats => replies.json(ticket, br#"{"gets":3}"#.to_vec()),
        Request::Admin(_) => {
            replies.json(ticket, br#"{"namespaces":[{"name":"default"}]}"#.to_vec());
        }
        Request::Hello(_) | Request::Ping(_) => unreachable!("answered by the connection"),
    }
}

/// A reader that has a cursor and no position in a ring.
fn changes_request() -> ChangesRequest {
    let (cluster, timestamp) = (server_info().welcome.cluster, version(7).timestamp);
    ChangesRequest {
        namespace: NAMESPACE,
        wait_ms: 500,
        since: Watermark { cluster, feed: 0xfeed, generation: 5, timestamp, namespace: NAMESPACE },
        ranges: vec![NAMESPACE.placement_group().range()],
        prefix: b"user:".to_vec(),
        ..ChangesRequest::default()
    }
}

/// A delete, from a shard that serves all but the last of the requested partitions.
fn changes_reply(body: &[u8]) -> Vec<u8> {
    let request = ChangesRequest::decode(body).expect("a valid request");
    assert_eq!(request, changes_request());
    let range = request.ranges[0];
    let head = ChangesHead {
        watermark: Watermark { timestamp: version(8).timestamp, ..request.since },
        position: RingPosition { node: 1, shard: 0, ring: 0x1_0000_0001, offset: 16 },
        slowest_node: 1,
        unserved: vec![TokenRange { first: Token(0x3f << 56), ..range }],
        ..ChangesHead::default()
    };
    let scan =
        Scan { namespace: NAMESPACE, count_max: 0, bytes_max: 0, flags: 0, range, after: b"" };
    let mut page = Page::new(&scan, 100, 1 << 20);
    let token = Token::of(NAMESPACE, b"user:1", 0x5eed);
    assert!(!head.unserved[0].contains(token) && token >= range.first);
    page.push(&RecordRef {
        token,
        namespace: NAMESPACE,
        incarnation: 0,
        kind: Kind::Delete,
        dot: version(8).dot,
        timestamp: version(8).timestamp,
        expiry_ms: 0,
        key: b"user:1",
        value: b"".into(),
    });
    head.to_body(&page.into_body(None))
}

/// The example conversation: name and bytes of each frame, with its position in its stream.
fn conversation() -> BTreeMap<String, (u64, Vec<u8>)> {
    let once = Some(OnceId { client: 0x00c1_1e47, number: 1 });
    let conditional = WriteOptions {
        level: Level::Quorum,
        durable: Level::ONE,
        condition: Condition::IfVersion(version(7)),
        context: Some(b"ctx"),
        once,
        ..WriteOptions::default()
    };
    let delete = Operation::Delete(Delete {
        token: Token::MIN,
        namespace: NAMESPACE,
        key: b"user:1",
        options: WriteOptions::default(),
    });
    let batch = [get(b"user:1"), put(b"user:2", b"Bob", Ttl::Default, WriteOptions::default())];
    let scan = Scan {
        namespace: NAMESPACE,
        count_max: 100,
        bytes_max: 0,
        flags: 0,
        range: TokenRange::FULL,
        after: b"",
    };
    let long = vec![b'x'; 40_000];
    let plain = WriteOptions::default();
    let changes = changes_request().to_vec();
    let item = item_key(b"room:7", b"10:00").expect("a short key");
    let mut selection = Selection::new(b"room:7", b"09:00", b"11:00");
    selection.level = Level::Quorum;
    let range = Scan {
        namespace: ITEMS,
        count_max: 1,
        bytes_max: 0,
        flags: RANGE | REVERSE,
        range: TokenRange { first: Token::MIN, last: Token::MIN },
        after: &selection.to_vec(),
    };
    let (delta, add) =
        ((-2_i64).to_le_bytes(), WriteOptions { flags: OperationFlags::ADD, ..plain });
    let watch = Watch {
        token: Token::MIN,
        namespace: NAMESPACE,
        key: b"user:1",
        flags: plain.flags,
        version: Some(version(6)),
        wait_ms: 500,
        kind: WatchKind::Plain,
    };
    let watch = watch.to_vec();
    let requests: [(&str, Outgoing<'_>); 20] = [
        ("hello", Outgoing::Hello(Hello { name: "demo", ..Hello::default() })),
        ("ping", Outgoing::Ping(b"echo")),
        ("put", Outgoing::Operation(put(b"user:1", b"Ada", Ttl::Default, plain))),
        ("get", Outgoing::Operation(get(b"user:1"))),
        ("get-absent", Outgoing::Operation(get(b"nobody"))),
        ("get-refused", Outgoing::Operation(get(b"hot"))),
        (
            "put-if-version",
            Outgoing::Operation(put(b"user:1", b"Eve", Ttl::Millis(60_000), conditional)),
        ),
        ("delete", Outgoing::Operation(delete)),
        ("batch", Outgoing::Batch(&batch)),
        ("scan", Outgoing::Scan(scan)),
        ("stats", Outgoing::Stats),
        ("admin", Outgoing::Admin(Admin { command: "ns.list", json: "{}" })),
        ("put-long", Outgoing::Operation(put(b"long", &long, Ttl::Default, plain))),
        ("put-until", Outgoing::Operation(put(b"user:2", b"Bob", Ttl::At(94_694_400_000), plain))),
        (
            "hello-again",
            Outgoing::Hello(Hello { features: FEATURE_GROWTH, wants: 0, ..Hello::default() }),
        ),
        (
            "put-item",
            Outgoing::Operation(put(&item, b"Ada", Ttl::Default, plain).with_namespace(ITEMS)),
        ),
        ("range", Outgoing::Scan(range)),
        ("changes", Outgoing::Changes(&changes)),
        ("add", Outgoing::Operation(put(b"stock", &delta, Ttl::Millis(60_000), add))),
        ("watch", Outgoing::Changes(&watch)),
    ];
    let mut names = Vec::new();
    let (mut writer, mut bytes) = (FrameWriter::default(), Vec::new());
    for (id, (name, request)) in (0u32..).zip(&requests) {
        let head = Head {
            request_id: id,
            time_or_window: 1_000_000,
            opcode: request.opcode().request(),
            ..Head::default()
        };
        writer.message(&mut bytes, head, request.size(), |out| request.encode(out));
        writer.flush_slices(&mut bytes, usize::MAX);
        names.push(*name);
    }
    let info = server_info();
    let mut server = ServerConnection::new(Instant(0), &info, MemoryBudget::new(1 << 20));
    let mut out = Vec::new();
    server
        .receive(Instant(0), &bytes, &info, &mut out, &mut |replies, arrival, request| {
            serve(replies, arrival.ticket, request);
        })
        .expect("a good conversation");
    server.drain(&mut out);

    let mut frames = BTreeMap::new();
    for (suffix, stream) in [("request", &bytes), ("reply", &out)] {
        let (mut decoder, mut input, mut position) = (FrameDecoder::new(), &stream[..], 0);
        while let Some(frame) = decoder.next(&mut input).expect("frames of our own") {
            let is_close = frame.header.opcode == Opcode::Close.reply();
            let name = if is_close { "close" } else { names[frame.header.request_id as usize] };
            // Of a long message only the beginning of its first slice is shown.
            let shown = if frame.header.is_slice() { HEADER_SIZE + 32 } else { frame.raw.len() };
            frames
                .entry(format!("{name}-{suffix}"))
                .or_insert_with(|| (position, frame.raw[..shown].to_vec()));
            position += frame.raw.len() as u64;
        }
    }
    frames
}

/// A Write message. `cluster/src/message/tests.rs` checks it against the code that encodes it.
const PEER_WRITE: &str = "01080706050403020140420f000100000039b03887187bb6640500a0acb903000009\
    0000000000000006000000000000000200000003000000040000000500000003000100\
    6b657976616c7565";

/// The example conversation between two nodes, in the same form.
fn peer_conversation() -> BTreeMap<String, (u64, Vec<u8>)> {
    let boots = |node: u32| {
        let mut boots = BootInfo::default();
        boots.own.begin(Boot { epoch: 4, number: 0xb007_0000 | u64::from(node) });
        boots
    };
    let info = |node: u32| LocalPeerInfo {
        cluster: 0x0123_4567_89ab_cdef_0123_4567_89ab_cdef,
        hash_seed: 7,
        partition_bits: 12,
        members_digest: 0x00d1_6e57,
        members: vec![PeerMember { node: OriginId(3 - node), life: 0 }],
        next_node: 3,
        node: OriginId(node),
        shard: 0,
        shard_count: 2,
        life: 4,
        boots: boots(node),
        options: PeerOptions::default(),
    };
    let (one, two, session) = (info(1), info(2), 0x5e_5510);
    let target = PeerTarget { node: OriginId(2), shard: 0, lane: 0 };
    let (mut hello, mut welcome, mut boots) = (Vec::new(), Vec::new(), Vec::new());
    let mut dialer = PeerDialer::new(Instant(0), &one, target, &mut hello);
    let mut listener = PeerListener::new(Instant(0), &two, session);
    let mut messages = Vec::new();
    let mut handler = |_: &PeerHello, message: &[u8]| messages.push(message.to_vec());
    listener.receive(Instant(0), &hello, &two, &mut welcome, &mut handler).expect("a good hello");
    assert!(dialer.receive(&welcome, &one, &mut boots).expect("a good welcome"));
    let digits = PEER_WRITE.as_bytes().chunks(2);
    let byte = |pair: &[u8]| {
        let text = std::str::from_utf8(pair).expect("hex is text");
        u8::from_str_radix(text, 16).expect("two hex digits")
    };
    let message: Vec<u8> = digits.map(byte).collect();
    let mut write = Vec::new();
    dialer.set_log_end(880);
    dialer.message(&mut message.clone(), &mut write);
    let (mut close, sent) = (Vec::new(), [&boots[..], &write[..]].concat());
    listener.receive(Instant(0), &sent, &two, &mut close, &mut handler).expect("a message");
    assert_eq!(messages, [message]);
    listener.refuse(PeerRefusal::Replaced, &mut close);
    let (close_at, write_at) = (welcome.len() as u64, session + boots.len() as u64);
    [("hello", 0, hello), ("welcome", 0, welcome), ("boots", session, boots)]
        .into_iter()
        .chain([("write", write_at, write), ("close", close_at, close)])
        .map(|(name, position, bytes)| (format!("peer-{name}"), (position, bytes)))
        .collect()
}

/// Sixteen bytes a line, preceded by their position in the stream.
fn dump(position: u64, bytes: &[u8]) -> String {
    let mut text = String::new();
    for (line, row) in (0u64..).zip(bytes.chunks(16)) {
        let hex: Vec<String> = row.iter().map(|byte| format!("{byte:02x}")).collect();
        let plain: String = row
            .iter()
            .map(|&byte| if (32..127).contains(&byte) { char::from(byte) } else { '.' })
            .collect();
        writeln!(text, "{:06x}  {:<47}  |{plain}|", position + 16 * line, hex.join(" "))
            .expect("a string takes everything");
    }
    text
}

/// The same frames for programs: `vectors.json`.
fn vectors(frames: &BTreeMap<String, (u64, Vec<u8>)>) -> String {
    let mut text = String::from("[\n");
    for (name, (position, bytes)) in frames {
        let hex = annulus_net::hex::encode(bytes);
        let comma =
            if frames.last_key_value().is_some_and(|(last, _)| last == name) { "" } else { "," };
        let fields = match name.starts_with("peer-") {
            true => String::new(),
            false => format!(",{}", decoded::members(name, bytes)),
        };
        writeln!(
            text,
            "  {{\"name\": \"{name}\", \"position\": {position}, \"hex\": \"{hex}\"{fields}}}{comma}"
        )
        .expect("a string takes everything");
    }
    text + "]\n"
}

#[test]
fn vectors_file_matches_the_code() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/vectors.json");
    let mut frames = conversation();
    frames.append(&mut peer_conversation());
    let expected = vectors(&frames);
    if std::env::var_os("ANNULUS_BLESS").is_some() {
        std::fs::write(path, expected).unwrap();
    } else {
        assert_eq!(std::fs::read_to_string(path).unwrap(), expected);
    }
}

#[test]
fn hex_dumps_match_the_code() {
    let bless = std::env::var_os("ANNULUS_BLESS").is_some();
    for (path, names, frames) in
        [(CLIENT_PAGE, CLIENT_DUMPS, conversation()), (PEER_PAGE, PEER_DUMPS, peer_conversation())]
    {
        let mut page = std::fs::read_to_string(path).unwrap();
        for &name in names {
            let (position, bytes) = &frames[name];
            let fence = format!("```hex {name}\n");
            let start =
                page.find(&fence).unwrap_or_else(|| panic!("no dump of {name}")) + fence.len();
            let end = start + page[start..].find("```").unwrap();
            let expected = dump(*position, bytes);
            if bless {
                page.replace_range(start..end, &expected);
            } else {
                assert_eq!(&page[start..end], expected, "{name}");
            }
        }
        assert_eq!(page.matches("```hex ").count(), names.len(), "unknown dump in {path}");
        if bless {
            std::fs::write(path, page).unwrap();
        }
    }
}

#[test]
fn statuses_are_all_documented() {
    let page = std::fs::read_to_string(ERRORS_PAGE).unwrap();
    for status in Status::ALL {
        let row = format!("| {} | `{}` |", status.0, status.name());
        assert!(page.contains(&row), "no row {row:?}");
    }
    let documented = page.lines().filter(|line| {
        let mut cells = line.split('|').map(str::trim);
        cells.next();
        let number = cells.next().is_some_and(|cell| cell.parse::<u16>().is_ok());
        number
            && cells.next().is_some_and(|cell| cell.starts_with('`') && cell == cell.to_uppercase())
    });
    assert_eq!(documented.count(), Status::ALL.len(), "a status that is none");
}

#[test]
fn peer_refusals_are_all_documented() {
    let page = std::fs::read_to_string(PEER_PAGE).unwrap();
    for refusal in PeerRefusal::ALL {
        let row = format!("| {} | `{}` |", refusal.number(), refusal.label());
        assert!(page.contains(&row), "no row {row:?}");
    }
}

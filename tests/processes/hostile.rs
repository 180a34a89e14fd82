//! Untrusted input on the client and admin ports: bytes that are not the protocol, peers that are
//! slow, silent, greedy or too many. The server refuses with a reason, stays within its memory
//! limit, and serves other clients meanwhile.

#![expect(clippy::disallowed_methods, reason = "real processes are waited for in real time")]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use annulus_net::wire::hello::{ANY_SHARD, Hello};
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::slices::Head;
use annulus_net::wire::{FrameHeader, Opcode, Status};

use crate::support::raw::{self, Raw};
use crate::support::schedule;
use crate::support::server::{Server, Setup, eventually, scratch};

fn setup(dir: &tempfile::TempDir) -> Setup {
    Setup::new(dir.path().join("data")).with("shards", "1").with("cores", "0")
}

fn greeted(server: &Server) -> Raw {
    Raw::greeted(server.client, &Hello::default()).unwrap().0
}

/// Asserts that the server still serves other clients.
fn serves(server: &Server) {
    let mut raw = greeted(server);
    raw.send(1, &raw::put(b"still", b"here")).unwrap();
    assert_eq!(raw.frame().unwrap().unwrap().status(), Status::OK);
    raw.send(2, &raw::get(b"still")).unwrap();
    assert_eq!(raw.frame().unwrap().unwrap().status(), Status::OK);
}

/// Asserts that the server sends CLOSE with this reason and closes the connection.
fn closed_with(mut raw: Raw, reason: &str) {
    let close = raw.read_close().unwrap().unwrap_or_else(|| panic!("no CLOSE: {reason}"));
    assert!(close.message().contains(reason), "{}: {reason}", close.message());
}

#[test]
fn malformed_frames_close_the_connection_with_a_reason() {
    let dir = scratch();
    let server = setup(&dir).start();
    let ping = |raw: &mut Raw| raw.frames(1, &Outgoing::Ping(b"echo"));
    type Corruption = fn(&mut Vec<u8>);
    let spoils: [(&str, Corruption); 5] = [
        ("frame header checksum mismatch", |bytes| bytes[4] ^= 1),
        ("frame header checksum mismatch", |bytes| bytes[20] ^= 0x80),
        ("frame body checksum mismatch", |bytes| bytes[25] ^= 1),
        ("frame header checksum mismatch", |bytes| bytes[0] = 5),
        ("frame header checksum mismatch", |bytes| bytes.rotate_left(1)),
    ];
    for (reason, spoil) in spoils {
        let mut raw = greeted(&server);
        let mut bytes = ping(&mut raw);
        spoil(&mut bytes);
        raw.stream.write_all(&bytes).unwrap();
        let close = raw.read_close().unwrap().expect(reason);
        let message = close.message();
        assert!(reason.split('|').any(|reason| message.contains(reason)), "{message}: {reason}");
    }
    // The same frame twice: the position is wrong the second time.
    let mut raw = greeted(&server);
    let bytes = ping(&mut raw);
    raw.stream.write_all(&[bytes.clone(), bytes].concat()).unwrap();
    closed_with(raw, "frame header checksum mismatch");
    // Headers with valid checksums and invalid fields.
    let hello = Hello::default();
    let hello_size = {
        let mut raw = Raw::connect(server.client).unwrap();
        raw.frames(0, &Outgoing::Hello(hello)).len() as u64
    };
    let with_header = |header: FrameHeader| {
        let mut raw = greeted(&server);
        raw.stream.write_all(&header.encode(hello_size)).unwrap();
        raw
    };
    let ping_header = FrameHeader { opcode: Opcode::Ping.request(), ..FrameHeader::default() };
    let too_long = FrameHeader { body_size: (32 << 10) + 1, ..ping_header };
    closed_with(with_header(too_long), "larger than the limit");
    let huge = FrameHeader { body_size: u32::MAX, ..ping_header };
    closed_with(with_header(huge), "larger than the limit");
    for flags in [4, 0x10, 0x80] {
        closed_with(with_header(FrameHeader { flags, ..ping_header }), "unknown flags");
    }
    let reply = FrameHeader { opcode: Opcode::Ping.reply(), ..FrameHeader::default() };
    closed_with(with_header(reply), "a reply came from the client");
    serves(&server);
}

#[test]
fn invalid_handshake_is_closed_with_a_reason() {
    let dir = scratch();
    let server = setup(&dir).start();
    let mut raw = Raw::connect(server.client).unwrap();
    raw.send(1, &Outgoing::Ping(b"x")).unwrap();
    closed_with(raw, "the first frame must be HELLO");
    let hellos = [
        (
            Hello { version_min: 9, version_max: 12, ..Hello::default() },
            "the client supports versions 9 to 12",
        ),
        (Hello { cluster: 7, ..Hello::default() }, "another cluster"),
        (Hello { shard: 77, ..Hello::default() }, "no such shard"),
        (Hello { credential: b"let me in", ..Hello::default() }, "unknown user, or wrong secret"),
    ];
    for (hello, reason) in hellos {
        let mut raw = Raw::connect(server.client).unwrap();
        raw.send(0, &Outgoing::Hello(hello)).unwrap();
        closed_with(raw, reason);
    }
    for garbage in [&b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..], &[0; 64], &[0xff; 4096]] {
        let mut raw = Raw::connect(server.client).unwrap();
        // The server may close before it has read everything.
        let _ = raw.stream.write_all(garbage);
        let mut rest = Vec::new();
        let _ = raw.stream.read_to_end(&mut rest);
        assert!(rest.len() < 200, "{} bytes for garbage", rest.len());
    }
    let mut raw = Raw::connect(server.client).unwrap();
    let long = vec![b'n'; 5_000];
    let head = Head { opcode: Opcode::Hello.request(), ..Head::default() };
    let bytes = raw.frames_of(head, &|body| body.extend_from_slice(&long));
    raw.stream.write_all(&bytes).unwrap();
    closed_with(raw, "larger than the limit");
    serves(&server);
}

#[test]
fn invalid_bodies_are_refused_and_the_connection_stays_open() {
    let dir = scratch();
    let server = setup(&dir).start();
    let mut raw = greeted(&server);
    let mut id = 0;
    let mut request = |raw: &mut Raw, opcode: u8, body: &[u8]| {
        id += 1;
        let head = Head { request_id: id, opcode, ..Head::default() };
        let bytes = raw.frames_of(head, &|out| out.extend_from_slice(body));
        raw.stream.write_all(&bytes).unwrap();
        let got = raw.frame().unwrap().expect("the connection lives");
        assert_eq!(got.header.request_id, id);
        got.status()
    };
    let mut put = Vec::new();
    raw::put(b"key", b"value").encode(&mut put);
    for opcode in 3..=9u8 {
        for cut in 0..put.len() {
            let status = request(&mut raw, opcode, &put[..cut]);
            let fine = opcode == 8 && cut == 0;
            assert!(fine || status != Status::OK, "opcode {opcode}, cut {cut}: {status}");
        }
        let _ = request(&mut raw, opcode, &[0xff; 300]);
        let _ = request(&mut raw, opcode, &[0; 300]);
    }
    for opcode in [0, 10, 0x3f, 0x40, 0x7e] {
        assert_eq!(request(&mut raw, opcode, b""), Status::UNSUPPORTED, "opcode {opcode}");
    }
    // One byte of a valid body changed: a result or an error, never silence.
    for at in 0..put.len() {
        for bit in [1u8, 0x80] {
            let mut spoilt = put.clone();
            spoilt[at] ^= bit;
            let _ = request(&mut raw, Opcode::Put.request(), &spoilt);
        }
    }
    assert_eq!(request(&mut raw, Opcode::Put.request(), &put), Status::OK);
    assert_ne!(request(&mut raw, Opcode::Ping.request(), &[1; 1025]), Status::OK);
    let mut hello = Vec::new();
    Outgoing::Hello(Hello::default()).encode(&mut hello);
    // A second HELLO requests the current facts.
    assert_eq!(request(&mut raw, Opcode::Hello.request(), &hello), Status::OK);
    assert_eq!(request(&mut raw, Opcode::Ping.request(), b"alive"), Status::OK);
}

#[test]
fn conversation_split_at_any_byte_gets_the_same_replies() {
    let dir = scratch();
    let server = setup(&dir).start();
    let conversation = |raw: &mut Raw| {
        let mut bytes = raw.frames(0, &Outgoing::Hello(Hello::default()));
        bytes.extend(raw.frames(1, &raw::put(b"split", b"value")));
        bytes.extend(raw.frames(2, &Outgoing::Ping(b"echo")));
        bytes
    };
    let answers = |raw: &mut Raw| {
        let mut seen: Vec<(u32, Status)> = (0..3)
            .map(|_| raw.frame().unwrap().expect("an answer"))
            .map(|got| (got.header.request_id, got.status()))
            .collect();
        seen.sort_by_key(|(id, _)| *id);
        assert_eq!(seen, [(0, Status::OK), (1, Status::OK), (2, Status::OK)]);
    };
    let size = conversation(&mut Raw::connect(server.client).unwrap()).len();
    for cut in 1..size {
        let mut raw = Raw::connect(server.client).unwrap();
        let bytes = conversation(&mut raw);
        raw.stream.write_all(&bytes[..cut]).unwrap();
        // Usually long enough for two separate receives.
        thread::sleep(Duration::from_micros(300));
        raw.stream.write_all(&bytes[cut..]).unwrap();
        answers(&mut raw);
    }
    let mut raw = Raw::connect(server.client).unwrap();
    for byte in conversation(&mut raw) {
        raw.stream.write_all(&[byte]).unwrap();
    }
    answers(&mut raw);
}

#[test]
#[ignore = "measures real time"]
fn silent_or_trickling_client_is_dropped_in_five_seconds() {
    schedule::run_alone();
    let dir = scratch();
    let server = setup(&dir).start();
    let before = server.descriptors();
    let begin = Instant::now();
    let mute: Vec<Raw> = (0..100).map(|_| Raw::connect(server.client).unwrap()).collect();
    let mut half = greeted(&server);
    let ping = half.frames(1, &Outgoing::Ping(b"never finished"));
    let mut slow_hello = Raw::connect(server.client).unwrap();
    let hello = slow_hello.frames(0, &Outgoing::Hello(Hello::default()));
    // Slowloris: sending a byte now and then does not keep a connection open.
    for at in 0..16 {
        let _ = half.stream.write_all(&ping[at..=at]);
        let _ = slow_hello.stream.write_all(&hello[at..=at]);
        thread::sleep(Duration::from_millis(250));
    }
    serves(&server);
    closed_with(half, "timed out waiting for the rest of a frame");
    closed_with(slow_hello, "timed out waiting for HELLO");
    for mut raw in mute {
        let close = raw.read_close().unwrap().expect("a CLOSE");
        assert!(close.message().contains("timed out waiting for HELLO"), "{}", close.message());
    }
    let took = begin.elapsed();
    assert!((4.5..9.0).contains(&took.as_secs_f64()), "{took:?}");
    eventually("descriptors come back", Duration::from_secs(5), || {
        server.descriptors() <= before + 2
    });
    // No state of these connections remains.
    let stats = server.stats();
    assert!(stats["shards"][0]["gauges"]["connections"].as_u64().unwrap() <= 2, "{stats}");
}

#[test]
#[ignore = "measures real time"]
fn non_reading_client_is_disconnected_and_memory_stays_flat() {
    schedule::run_alone();
    let dir = scratch();
    let server = setup(&dir).start();
    let value = vec![7; 1 << 20];
    server.namespace().put(b"big", &value).unwrap();
    let before = server.resident();
    let mut greedy: Vec<Raw> = (0..8).map(|_| greeted(&server)).collect();
    for raw in &greedy {
        raw.shrink_receive_buffer();
        raw.stream.set_write_timeout(Some(Duration::from_millis(20))).unwrap();
    }
    let mut most = before;
    for round in 0..60u32 {
        for raw in &mut greedy {
            // 480 replies of 1 MiB that are never read. The server may have stopped reading.
            let _ = raw.send(round, &raw::get(b"big"));
        }
        most = most.max(server.resident());
        thread::sleep(Duration::from_millis(10));
    }
    let begin = Instant::now();
    let mut slowest = Duration::ZERO;
    let keys = server.namespace();
    while begin.elapsed() < Duration::from_secs(4) {
        let requested_at = Instant::now();
        keys.put(b"small", b"v").unwrap();
        assert!(keys.get(b"small").unwrap().is_some());
        slowest = slowest.max(requested_at.elapsed());
        most = most.max(server.resident());
        thread::sleep(Duration::from_millis(20));
    }
    // The memory limit is 256 MiB; the guarantee is that plus a tenth.
    assert!(most < 282 << 20, "{} MiB resident", most >> 20);
    assert!(most - before < 64 << 20, "grew by {} MiB", (most - before) >> 20);
    assert!(slowest < Duration::from_secs(1), "another client waited {slowest:?}");
    eventually("they are cut off", Duration::from_secs(20), || {
        let stats = server.stats();
        stats["shards"][0]["gauges"]["connections"].as_u64().unwrap() <= 3
    });
    let took = begin.elapsed();
    assert!(took < Duration::from_secs(16), "{took:?}");
    serves(&server);
}

#[test]
fn inconsistent_large_messages_are_refused_before_allocation() {
    let dir = scratch();
    let server = setup(&dir).start();
    let before = server.resident();
    for total in [1u32 << 24, u32::MAX, 1 << 31] {
        let mut raw = greeted(&server);
        let body = [&total.to_le_bytes()[..], &0u32.to_le_bytes(), &[0; 100]].concat();
        let head =
            Head { request_id: 5, opcode: Opcode::Put.request(), flags: 1, ..Head::default() };
        let bytes = raw.frames_of(head, &|out| out.extend_from_slice(&body));
        raw.stream.write_all(&bytes).unwrap();
        let got = raw.frame().unwrap().expect("an answer");
        assert_eq!(got.status(), Status::TOO_BIG, "{total}");
    }
    // A second slice that does not continue the first.
    let mut raw = greeted(&server);
    for offset in [0u32, 99] {
        let body = [&100_000u32.to_le_bytes()[..], &offset.to_le_bytes(), &[0; 100]].concat();
        let head =
            Head { request_id: 5, opcode: Opcode::Put.request(), flags: 1, ..Head::default() };
        let bytes = raw.frames_of(head, &|out| out.extend_from_slice(&body));
        raw.stream.write_all(&bytes).unwrap();
    }
    closed_with(raw, "slice does not continue its message");
    assert!(server.resident() < before + (16 << 20));
    serves(&server);
}

#[test]
#[ignore = "measures real time"]
fn idle_connections_cost_little_memory_and_no_cpu() {
    schedule::run_alone();
    let dir = scratch();
    let server = setup(&dir).start();
    let connections = 2_500;
    assert!(
        may_open(connections + 200),
        "the descriptor limit is too low; raise it with `ulimit -n`"
    );
    serves(&server);
    let before = server.resident();
    let descriptors = server.descriptors();
    let mut idle: Vec<Raw> = (0..connections).map(|_| greeted(&server)).collect();
    let each = server.resident().saturating_sub(before) / connections as u64;
    assert!(each < 10 << 10, "{each} bytes a connection");
    thread::sleep(Duration::from_millis(300));
    let (cpu, begin) = (server.cpu_time(), Instant::now());
    thread::sleep(Duration::from_secs(3));
    let used = (server.cpu_time() - cpu).as_secs_f64() / begin.elapsed().as_secs_f64();
    assert!(used < 0.02, "idle costs {:.1} % of a core", used * 100.0);
    let reported = server.stats()["process"]["open_files"].as_u64().unwrap();
    assert!(reported.abs_diff(server.descriptors() as u64) < 10, "{reported} descriptors");
    // Each connection is served in time.
    let begin = Instant::now();
    for raw in &mut idle {
        raw.send(1, &raw::get(b"still")).unwrap();
    }
    for raw in &mut idle {
        assert_eq!(raw.frame().unwrap().unwrap().status(), Status::OK);
    }
    assert!(begin.elapsed() < Duration::from_secs(5), "{:?}", begin.elapsed());
    drop(idle);
    eventually("descriptors come back", Duration::from_secs(10), || {
        server.descriptors() <= descriptors + 2
    });
}

#[test]
fn connection_storm_leaks_nothing() {
    let dir = scratch();
    let server = setup(&dir).start();
    serves(&server);
    let (descriptors, resident) = (server.descriptors(), server.resident());
    thread::scope(|scope| {
        for worker in 0..4u32 {
            let server = &server;
            scope.spawn(move || {
                for round in 0..400u32 {
                    match (worker + round) % 4 {
                        0 => drop(TcpStream::connect(server.client).unwrap()),
                        1 => drop(greeted(server)),
                        2 => {
                            // Disconnects with a reply in transit.
                            let mut raw = greeted(server);
                            raw.send(1, &raw::put(b"storm", &[1; 20_000])).unwrap();
                        }
                        _ => {
                            let mut raw = Raw::connect(server.client).unwrap();
                            let hello = Hello { shard: ANY_SHARD, ..Hello::default() };
                            let bytes = raw.frames(0, &Outgoing::Hello(hello));
                            raw.stream.write_all(&bytes[..bytes.len() / 2]).unwrap();
                        }
                    }
                }
            });
        }
    });
    serves(&server);
    eventually("descriptors come back", Duration::from_secs(10), || {
        server.descriptors() <= descriptors + 2
    });
    let grown = server.resident().saturating_sub(resident);
    assert!(grown < 24 << 20, "grew by {} MiB", grown >> 20);
    let stats = server.stats();
    assert!(stats["shards"][0]["gauges"]["connections"].as_u64().unwrap() <= 2, "{stats}");
    let _ = server.terminate();
}

#[test]
fn admin_port_checks_the_host_header_and_is_read_only() {
    let dir = scratch();
    let server = setup(&dir).start();
    server.namespace().put(b"secret-key", b"secret-value").unwrap();
    let request = |method: &str, path: &str, headers: &str| {
        let head = format!("{method} {path} HTTP/1.1\r\n{headers}Connection: close\r\n\r\n");
        server.http(&head)
    };
    let own = format!("Host: {}\r\n", server.admin);
    for (path, word) in [
        ("/metrics", "annulus_"),
        ("/health", "\"healthy\":true"),
        ("/ready", "ready"),
        ("/stats", "\"shards\""),
    ] {
        let (status, body) = request("GET", path, &own);
        assert_eq!(status, 200, "{path}: {body}");
        assert!(body.contains(word), "{path}: {body}");
        assert!(!body.contains("secret"), "{path} shows keys or values");
    }
    assert_eq!(request("GET", "/nothing", &own).0, 404);
    assert_eq!(request("GET", "/metrics", "Host: evil.example\r\n").0, 403);
    assert_eq!(request("GET", "/metrics", "Host: evil.example:7303\r\n").0, 403);
    // Health checks may send no Host; a browser that resolved a name to this address always does.
    assert_eq!(request("GET", "/metrics", "").0, 200);
    let foreign = format!("{own}Origin: http://evil.example\r\n");
    assert_eq!(request("GET", "/stats", &foreign).0, 403);
    let itself = format!("{own}Origin: http://{}\r\n", server.admin);
    assert_eq!(request("GET", "/stats", &itself).0, 200);
    for method in ["POST", "PUT", "DELETE", "PATCH"] {
        assert_eq!(request(method, "/stats", &own).0, 405, "{method}");
    }
    let long = format!("/{}", "a".repeat(1 << 20));
    let (status, _) = request("GET", &long, &own);
    assert!(matches!(status, 0 | 400 | 414 | 431), "{status}");
    serves(&server);
}

#[test]
#[ignore = "measures real time"]
fn shards_reply_as_usual_under_frequent_scraping() {
    let dir = scratch();
    let server = setup(&dir).start();
    let request =
        format!("GET /metrics HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", server.admin);
    let begin = Instant::now();
    for _ in 0..300 {
        assert_eq!(server.http(&request).0, 200);
    }
    assert!(begin.elapsed() < Duration::from_secs(10));
    serves(&server);
}

/// Whether this process may open this many file descriptors.
fn may_open(count: usize) -> bool {
    let limits = std::fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let line = limits.lines().find(|line| line.starts_with("Max open files"));
    let soft = line.and_then(|line| line.split_whitespace().nth(3)?.parse::<usize>().ok());
    soft.is_none_or(|soft| soft > count)
}

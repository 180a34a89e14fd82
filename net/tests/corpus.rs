//! The fuzz corpus, replayed: every stored input, through every target, on every change.
//!
//! `ANNULUS_BLESS=1 cargo test --workspace --test corpus` rewrites the seeds; inputs that a
//! fuzzer found stay beside them.

#[path = "../../tests/fuzz/src/targets.rs"]
mod targets;

#[path = "../../tests/fuzz/src/rdb.rs"]
mod rdb;

use std::path::{Path, PathBuf};

use annulus_engine::model::{NamespaceId, Token, TokenRange};
use annulus_net::internal::{Entry, Limits, Record, Snapshot, Value, assert_payload_bounded};
use annulus_net::wire::hello::Hello;
use annulus_net::wire::internal::{Watch, WatchKind};
use annulus_net::wire::request::{Admin, Outgoing};
use annulus_net::wire::scan::Scan;
use annulus_net::wire::{
    Condition, Delete, Get, Operation, OperationFlags, Put, Ttl, WriteOptions,
};

fn corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fuzz/corpus")
}

/// Bodies of one good request each, with their opcodes.
fn good_bodies() -> Vec<(&'static str, u8, Vec<u8>)> {
    let (token, namespace, options) = (Token::MIN, NamespaceId(1), WriteOptions::default());
    let get = Operation::Get(Get {
        token,
        namespace,
        key: b"hold",
        level: Default::default(),
        primary: Default::default(),
        max_staleness_ms: 5,
        flags: OperationFlags::TRACE,
    });
    let key = b"key";
    let put =
        Operation::Put(Put { token, namespace, key, value: b"v".into(), ttl: Ttl::Never, options });
    let all = WriteOptions {
        condition: Condition::IfVersion(Default::default()),
        context: Some(b"context"),
        ..options
    };
    let delete = Operation::Delete(Delete { token, namespace, key, options: all });
    let batch = [get, put, delete];
    let range = TokenRange::FULL;
    let scan = Scan { namespace, count_max: 3, bytes_max: 0, flags: 1, range, after: b"a" };
    let watch = Watch {
        token,
        namespace,
        key,
        flags: options.flags,
        version: None,
        wait_ms: 9,
        kind: WatchKind::Queue { waiter: 1, waited_us: 2 },
    }
    .to_vec();
    let options = WriteOptions { flags: OperationFlags::ADD, ..options };
    let add = Put { token, namespace, key, value: (&[1; 8]).into(), ttl: Ttl::Millis(9), options };
    let requests = [
        ("hello", Outgoing::Hello(Hello { name: "seed", ..Hello::default() })),
        ("ping", Outgoing::Ping(b"ping")),
        ("get", Outgoing::Operation(get)),
        ("put", Outgoing::Operation(put)),
        ("delete", Outgoing::Operation(delete)),
        ("batch", Outgoing::Batch(&batch)),
        ("scan", Outgoing::Scan(scan)),
        ("stats", Outgoing::Stats),
        ("admin", Outgoing::Admin(Admin { command: "ns.list", json: "{}" })),
        ("add", Outgoing::Operation(Operation::Put(add))),
        ("watch", Outgoing::Changes(&watch)),
    ];
    let body = |request: &Outgoing<'_>| {
        let mut body = Vec::new();
        request.encode(&mut body);
        body
    };
    requests
        .iter()
        .map(|(name, request)| (*name, request.opcode().request(), body(request)))
        .collect()
}

/// A frame as the `server` and `client` targets take it.
fn frame(opcode: u8, flags: u8, id: u8, body: &[u8]) -> Vec<u8> {
    let size = u16::try_from(body.len()).expect("seeds are small").to_le_bytes();
    [&[opcode, flags, id, 0, size[0], size[1]], body].concat()
}

/// Commands as the `redis` target takes them, on a key with this value.
fn redis(value: &[u8], commands: &[&str]) -> Vec<u8> {
    let mut bytes = vec![u8::try_from(value.len()).expect("seeds are small")];
    bytes.extend_from_slice(value);
    for command in commands {
        let words: Vec<&str> = command.split(' ').collect();
        bytes.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
        for word in words {
            bytes.extend_from_slice(format!("${}\r\n{word}\r\n", word.len()).as_bytes());
        }
    }
    bytes
}

fn seeds() -> Vec<(String, Vec<u8>)> {
    let mut seeds = Vec::new();
    let mut all = vec![3];
    for (index, (name, opcode, body)) in (1u8..).zip(good_bodies()) {
        seeds.push((format!("bodies/{name}"), body.clone()));
        seeds
            .push((format!("server/{name}"), [&[1], &frame(opcode, 0, index, &body)[..]].concat()));
        all.extend_from_slice(&frame(opcode, 0, index, &body));
    }
    seeds.push(("server/conversation".to_owned(), all));
    // A put in three slices, and one with a wrong size.
    let mut slices = vec![2];
    for (offset, piece) in [(0u32, &[1; 30][..]), (30, &[2; 30]), (60, &[3; 10])] {
        let body = [&70u32.to_le_bytes(), &offset.to_le_bytes(), piece].concat();
        slices.extend_from_slice(&frame(4, 1, 9, &body));
    }
    seeds.push(("server/slices".to_owned(), slices));
    let lie = [&u32::MAX.to_le_bytes(), &0u32.to_le_bytes(), &[0; 8][..]].concat();
    seeds.push(("server/slice-lies".to_owned(), [&[0], &frame(4, 1, 9, &lie)[..]].concat()));
    seeds.push(("server/http".to_owned(), b"\x80GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec()));
    let busy = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, b'b'];
    let replies =
        [&[2], &frame(8, 0, 1, b"{}")[..], &frame(2, 2, 2, &busy), &frame(8, 8, 3, &busy)];
    seeds.push(("client/replies".to_owned(), replies.concat()));
    seeds.push(("client/goodbye".to_owned(), [&[2], &frame(0x7f, 0, 0, &busy)[..]].concat()));
    seeds.push(("peer/hello".to_owned(), vec![7]));
    let message = [&[7, 0x40, 0, 5, 0], &b"hello"[..], &[0x40, 0, 3, 0], b"you"].concat();
    seeds.push(("peer/messages".to_owned(), message));
    // The empty list of boots completes the handshake.
    let pack = b"\x07\x42\0\x01\0\0\x43\0\x0e\0\x05\0hello\0\0\x03\0you";
    seeds.push(("peer/pack".to_owned(), pack.to_vec()));
    let mut slices = vec![3];
    for (offset, piece) in [(0u32, &[1; 30][..]), (30, &[2; 30]), (60, &[3; 10])] {
        let size = u8::try_from(8 + piece.len()).expect("small");
        slices.extend_from_slice(&[0x40, 1, size, 0]);
        slices.extend_from_slice(&70u32.to_le_bytes());
        slices.extend_from_slice(&offset.to_le_bytes());
        slices.extend_from_slice(piece);
    }
    seeds.push(("peer/slices".to_owned(), slices));
    seeds.push(("peer/second-hello".to_owned(), vec![9, 0x41, 0, 0, 0]));
    seeds.push((
        "redis/text".to_owned(),
        redis(
            b"12",
            &[
                "SET k 5 PX 100 GET",
                "incrby k 3",
                "append k x",
                "setrange k 3 yz",
                "getrange k 0 -1",
                "getex k EX 9",
                "setbit k 9 1",
                "bitpos k 1 0 -1 BYTE",
                "incrbyfloat k 1e3",
                "getdel k",
            ],
        ),
    ));
    seeds.push((
        "redis/hash".to_owned(),
        redis(
            b"",
            &[
                "HSET k f 1 g 2",
                "hincrby k f 5",
                "HINCRBYFLOAT k g 0.5",
                "hscan k 0 MATCH * COUNT 2",
                "hrandfield k -3 WITHVALUES",
                "hdel k f",
                "pexpire k 500 NX",
                "pttl k",
            ],
        ),
    ));
    let lines = b"\x01asetrange k 3 \"a b\\x00\"\r\nget k\n\r\nstrlen 'k'\r\n*1\r\n$9999999\r\n";
    seeds.push(("redis/lines".to_owned(), lines.to_vec()));
    seeds.push(("peer/stranger".to_owned(), b"\x80\x01\0\x08\0ANNULUS\0".to_vec()));
    seeds
}

#[test]
fn corpus_inputs_panic_in_no_target() {
    if std::env::var_os("ANNULUS_BLESS").is_some() {
        for (name, bytes) in seeds() {
            std::fs::write(corpus().join(name), bytes).unwrap();
        }
    }
    let mut count = 0;
    for folder in ["server", "client", "bodies", "peer", "redis"] {
        for entry in std::fs::read_dir(corpus().join(folder)).unwrap() {
            let bytes = std::fs::read(entry.unwrap().path()).unwrap();
            targets::server(&bytes);
            targets::client(&bytes);
            targets::bodies(&bytes);
            targets::peer(&bytes);
            targets::redis(&bytes);
            // Cut anywhere and with each byte changed, as a fuzzer would begin.
            for at in 0..bytes.len().min(300) {
                targets::server(&bytes[..at]);
                let mut changed = bytes.clone();
                changed[at] ^= 0xff;
                targets::server(&changed);
                targets::client(&changed);
                targets::bodies(&changed);
                targets::peer(&bytes[..at]);
                targets::peer(&changed);
                targets::redis(&bytes[..at]);
                targets::redis(&changed);
            }
            count += 1;
        }
    }
    assert!(count >= seeds().len(), "the corpus has {count} inputs");
}

#[test]
fn rdb_corpus_stays_within_the_limits() {
    let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fuzz/corpus/rdb");
    let files = Vec::from_iter(std::fs::read_dir(corpus).unwrap());
    assert!(files.len() >= 2);
    for bytes in files.into_iter().map(|it| std::fs::read(it.unwrap().path()).unwrap()) {
        rdb::assert_bounded(&bytes, Limits { key_size_max: 4096, value_size_max: 50_000 });
        assert_payload_bounded(&bytes, 50_000);
    }
}

//! Benchmarks of decoding frames and requests from a pipelined stream, as on a busy connection.

mod common;

use annulus_engine::model::{Instant, OriginId, Token};
use annulus_net::client_connection::ClientConnection;
use annulus_net::server_connection::{
    ConnectionOptions, MemoryBudget, Replies, ServerConnection, ServerInfo,
};
use annulus_net::wire::decoder::FrameDecoder;
use annulus_net::wire::hello::{Hello, Limits, VERSION, Welcome};
use annulus_net::wire::request::{Outgoing, Request};
use annulus_net::wire::{Get, Level, Operation, OperationFlags, Put, Ttl, WriteOptions};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};

const COUNT: u32 = 1024;
const LATER: Instant = Instant(1 << 50);

fn server_info() -> ServerInfo {
    ServerInfo {
        welcome: Welcome {
            version: VERSION,
            partition_bits: 0,
            shard_count: 1,
            shard: 0,
            node: OriginId(1),
            features: 0,
            cluster: 1,
            hash_seed: common::SEED,
            map_version: 1,
            wall_us: 1,
            limits: Limits { in_flight_max: 2 * COUNT, ..Limits::default() },
            runs: std::sync::Arc::default(),
            nodes: Vec::new(),
            namespaces: Vec::new(),
        },
        options: ConnectionOptions::default(),
        gate: None,
    }
}

/// A client's stream: HELLO, then `COUNT` requests.
fn stream(info: &ServerInfo, value: Option<&[u8]>) -> Vec<u8> {
    let (mut out, mut answer) = (Vec::new(), Vec::new());
    let hello = Hello { wants: 0, ..Hello::default() };
    let mut client = ClientConnection::new(&hello, LATER, &mut out);
    let mut server = ServerConnection::new(Instant(0), info, MemoryBudget::new(1 << 20));
    let mut none = |_: &mut Replies<'_>, _, _: Request<'_>| unreachable!("only HELLO was sent");
    server.receive(Instant(0), &out, info, &mut answer, &mut none).expect("a good HELLO");
    client.receive(&answer, &mut |_| {}).expect("a good answer");
    for id in 0..u64::from(COUNT) {
        let (key, token, namespace) = (common::key(id), Token::MIN, common::NAMESPACE);
        let operation = match value {
            None => Operation::Get(Get {
                token,
                namespace,
                key: &key,
                level: Level::Default,
                primary: Level::Default,
                max_staleness_ms: 0,
                flags: OperationFlags::default(),
            }),
            Some(value) => Operation::Put(Put {
                token,
                namespace,
                key: &key,
                value: value.into(),
                ttl: Ttl::Default,
                options: WriteOptions::default(),
            }),
        };
        let request = Outgoing::Operation(operation);
        client.send(Instant(0), LATER, 0, &request, &mut out).expect("the window is wide");
    }
    out
}

/// Decodes a stream in pieces; returns the sum of all requests' tokens.
fn decode(stream: &[u8], piece: usize, info: &ServerInfo) -> u64 {
    let (mut decoder, context) = (FrameDecoder::new(), info.decode_context());
    let mut sum = 0u64;
    for mut input in stream.chunks(piece) {
        while let Some(frame) = decoder.next(&mut input).expect("a good stream") {
            let request = Request::decode(frame.header.opcode, frame.body, &context);
            sum = sum.wrapping_add(match request.expect("a good request") {
                Request::Get(get) => get.token.0,
                Request::Put(put) => put.token.0 ^ put.value.len() as u64,
                _ => 0,
            });
        }
    }
    sum
}

fn decoders(c: &mut Criterion) {
    let info = server_info();
    let value = [7; 100];
    let mut fold = common::Fold::default();
    let mut group = c.benchmark_group("decoder");
    group.throughput(Throughput::Elements(COUNT.into()));
    for (name, value) in [("get", None), ("put_100", Some(&value[..]))] {
        let stream = stream(&info, value);
        let whole = decode(&stream, usize::MAX, &info);
        for (how, piece) in [("whole", usize::MAX), ("pieces_of_1000", 1000)] {
            group.bench_function(format!("{name}/{how}"), |b| {
                b.iter(|| decode(&stream, piece, &info));
            });
            assert_eq!(decode(&stream, piece, &info), whole, "pieces change nothing");
        }
        fold.add(whole);
    }
    group.finish();
    fold.print("decoder");
}

criterion_group!(name = benches; config = common::criterion(); targets = decoders);
criterion_main!(benches);

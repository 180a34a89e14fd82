//! `annulus-bench turns`: measures how long a value blocks other requests of its shard, by size: the longest
//! iteration of the shard's loop while one value is put, got from memory, flushed, and got from disk. An
//! iteration serves no other requests, so a small request may wait for this long. Covers the whole path
//! except sockets: frames, connection, log, memtable, table; on the real disk.
//!
//! Invariant: an iteration ("turn") is what the shard's thread does between two polls of its sockets, in CPU
//! time, so that other processes on the core have no effect. The figures are medians, over operations, of the
//! longest iteration of each; for the flush, the longest of all.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use annulus_engine::disk::Disk;
use annulus_engine::driver::{
    HostOptions, Ring, RingDisk, ShardRuntime, ThreadOptions, Turn, host, start_shard,
};
use annulus_engine::identity::Identity;
use annulus_engine::log::Lsn;
use annulus_engine::model::{NamespaceId, OriginId, Token};
use annulus_engine::options::{Compression, Options};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Condition, Merge, Mutation, PendingRead, Probe, Shard};
use annulus_net::server_connection::{
    Arrival, ConnectionOptions, MemoryBudget, Replies, ServerConnection, ServerInfo, Ticket,
};
use annulus_net::wire::fields::{Level, OperationFlags, Ttl};
use annulus_net::wire::hello::{self, Hello, Limits, Welcome};
use annulus_net::wire::operation::{Get, Operation, Put, WriteOptions};
use annulus_net::wire::request::{Outgoing, Request};
use annulus_net::wire::response::{ReadInfo, ValueRef, WriteInfo};
use annulus_net::wire::slices::{FrameWriter, Head};
use clap::Args;

use crate::keys::mix;
use crate::terminal::print_message;
use crate::usage::thread_cpu_nanos;

/// Flags of `turns`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:\n  annulus-bench turns --dir /tmp --sizes 100,10240,1048576")]
pub struct TurnsArgs {
    /// Directory in which to create temporary subdirectories. Only those are removed at the end.
    #[arg(long)]
    dir: PathBuf,
    /// Sizes of values in bytes; each is measured separately.
    #[arg(long, value_delimiter = ',', default_values_t = [10_240, 102_400, 1_048_576, 16_777_216])]
    sizes: Vec<usize>,
    /// Approximate total size of the values of each measurement in bytes; 5 to 500 values.
    #[arg(long, default_value_t = 64 << 20)]
    bytes: usize,
    /// Core to run on [default: chosen by the kernel].
    #[arg(long)]
    core: Option<usize>,
}

const SEED: u64 = 42;
const NAMESPACE: NamespaceId = NamespaceId(0);
/// Maximum size of a receive, and of the output that waits to be sent.
const SOCKET_BYTES: usize = 64 << 10;

type Engine = Shard<RingDisk, ShardRuntime>;

/// Polls the future once per loop iteration until it is ready, and passes the length of each to `note`.
async fn run<T>(
    ring: &Ring,
    runtime: &ShardRuntime,
    future: impl Future<Output = T>,
    note: impl Fn(u64),
) -> T {
    let mut future = std::pin::pin!(future);
    let mut output = None;
    let mut context = Context::from_waker(runtime.waker());
    let mut began = thread_cpu_nanos();
    let options = HostOptions { spin_us: 0, ..HostOptions::default() };
    host(ring, runtime, options, |_, _| {
        let now = thread_cpu_nanos();
        note(now.saturating_sub(began));
        began = now;
        match future.as_mut().poll(&mut context) {
            Poll::Ready(value) => {
                output = Some(value);
                Turn::Stop
            }
            Poll::Pending => Turn::Busy,
        }
    })
    .await;
    output.expect("the loop stops when the future is ready")
}

/// Waits for one iteration of the loop.
async fn turn() {
    let mut passed = false;
    std::future::poll_fn(|_| {
        if std::mem::replace(&mut passed, true) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// A connection and its shard.
struct Server {
    shard: Engine,
    runtime: ShardRuntime,
    info: ServerInfo,
    connection: ServerConnection,
    client: FrameWriter,
    out: Vec<u8>,
    /// Longest iteration since it was last taken, in nanoseconds.
    longest: Rc<Cell<u64>>,
    sent: u64,
}

fn server_info() -> ServerInfo {
    let largest = 16 << 20;
    ServerInfo {
        welcome: Welcome {
            version: hello::VERSION,
            partition_bits: 0,
            shard_count: 1,
            shard: 0,
            node: OriginId(1),
            features: 0,
            cluster: 1,
            hash_seed: SEED,
            map_version: 1,
            wall_us: 0,
            limits: Limits {
                value_size_max: largest,
                message_size_max: largest,
                in_flight_bytes_max: 64 << 20,
                ..Limits::default()
            },
            runs: Arc::default(),
            nodes: Vec::new(),
            namespaces: Vec::new(),
        },
        options: ConnectionOptions {
            long_reply_bytes_max: 64 << 20,
            long_request_bytes_max: 64 << 20,
            ..ConnectionOptions::default()
        },
        gate: None,
    }
}

/// The rest of a request, after the handler.
enum Next {
    Write(Lsn, Ticket),
    Read(Box<PendingRead<<RingDisk as Disk>::File>>, Ticket),
}

impl Server {
    /// Encodes a request as a client does.
    fn encode_request(&mut self, request: &Outgoing<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        let head = Head { request_id: 1, opcode: request.opcode().request(), ..Head::default() };
        self.client.message(&mut bytes, head, request.size(), |out| request.encode(out));
        self.client.flush_slices(&mut bytes, usize::MAX);
        bytes
    }

    /// Receives a request in pieces, one per loop iteration, and sends the whole reply.
    async fn serve(&mut self, bytes: &[u8]) {
        let next = RefCell::new(None);
        for part in bytes.chunks(SOCKET_BYTES) {
            let (shard, runtime) = (&self.shard, &self.runtime);
            let mut handler =
                |replies: &mut Replies<'_>, arrival: Arrival, request: Request<'_>| {
                    *next.borrow_mut() = match request {
                        Request::Put(put) => {
                            let mutation = Mutation {
                                token: put.token,
                                namespace: put.namespace,
                                merge: Merge::LastWriteWins,
                                key: put.key,
                                value: Some(put.value),
                                expiry_ms: 0,
                                context: None,
                                condition: Condition::None,
                            };
                            let applied = shard.apply(&mutation, runtime.wall()).expect("room");
                            Some(Next::Write(applied.lsn, arrival.ticket))
                        }
                        Request::Get(get) => {
                            let mut ticket = Some(arrival.ticket);
                            match shard.probe(get.token, get.namespace, get.key, |found| {
                                let value = ValueRef::from(&found.expect("it was put"));
                                let ticket = ticket.take().expect("answered once");
                                replies.read(ticket, &ReadInfo::default(), &[value]);
                            }) {
                                Probe::Done(()) => None,
                                Probe::Pending(read) => {
                                    Some(Next::Read(read, ticket.expect("not answered")))
                                }
                            }
                        }
                        _ => unreachable!("nothing else is sent"),
                    };
                };
            let now = self.runtime.now();
            self.connection
                .receive(now, part, &self.info, &mut self.out, &mut handler)
                .expect("whole frames");
            turn().await;
        }
        match next.into_inner() {
            Some(Next::Write(lsn, ticket)) => {
                self.shard.wait_visible(lsn).await.expect("the disk works");
                let mut replies = self.connection.replies(&mut self.out);
                replies.written(ticket, &WriteInfo::default());
            }
            Some(Next::Read(read, ticket)) => {
                let found = read.finish(&self.shard).await.expect("the disk works");
                let value = ValueRef::from(&found.record().expect("it was put"));
                let mut replies = self.connection.replies(&mut self.out);
                replies.read(ticket, &ReadInfo::default(), &[value]);
            }
            None => {}
        }
        while self.connection.has_queued() || !self.out.is_empty() {
            self.connection.fill_output(&mut self.out, SOCKET_BYTES);
            self.sent += self.out.len() as u64;
            self.out.clear();
            turn().await;
        }
    }

    fn take_longest(&self) -> u64 {
        self.longest.replace(0)
    }
}

fn key(id: u32) -> [u8; 4] {
    id.to_be_bytes()
}

fn get(key: &[u8]) -> Operation<'_> {
    Operation::Get(Get {
        token: Token::MIN,
        namespace: NAMESPACE,
        key,
        level: Level::Default,
        primary: Level::Default,
        max_staleness_ms: 0,
        flags: OperationFlags::default(),
    })
}

fn median(times: &mut [u64]) -> u64 {
    times.sort_unstable();
    times[times.len() / 2]
}

/// Data that compresses like text, to about a half.
fn value(size: usize) -> Vec<u8> {
    let mut state = 7;
    let mut bytes = Vec::with_capacity(size + 16);
    while bytes.len() < size {
        state = mix(state);
        bytes.extend_from_slice(&state.to_le_bytes());
        bytes.extend_from_slice(b"the same");
    }
    bytes.truncate(size);
    bytes
}

async fn measure(ring: &Ring, runtime: &ShardRuntime, dir: &Path, size: usize, count: u32) {
    let longest = Rc::new(Cell::new(0));
    let noted = Rc::clone(&longest);
    let work = async {
        let options = Options {
            memtable_size: 1 << 30,
            cache_size: 0,
            compression: Compression::Lz4,
            value_size_max: 16 << 20,
            ..Options::default()
        };
        let identity = Identity {
            cluster: 1,
            node: OriginId(1),
            shard: 0,
            shard_count: 1,
            hash_seed: SEED,
            partition_bits: options.partition_bits,
            created: runtime.wall(),
        };
        let disk = RingDisk::new(ring);
        let shard = Shard::open(disk, runtime.clone(), dir, &identity, options, None);
        let info = server_info();
        let budget = MemoryBudget::new(256 << 20);
        let mut server = Server {
            shard: shard.await.expect("a new shard"),
            runtime: runtime.clone(),
            connection: ServerConnection::new(runtime.now(), &info, budget),
            info,
            client: FrameWriter::default(),
            out: Vec::new(),
            longest,
            sent: 0,
        };
        let hello = server.encode_request(&Outgoing::Hello(Hello::default()));
        let now = server.runtime.now();
        let Server { connection, info, out, .. } = &mut server;
        connection.receive(now, &hello, info, out, &mut |_, _, _| {}).expect("a greeting");
        let value = value(size);
        let (mut puts, mut memory, mut disk) = (Vec::new(), Vec::new(), Vec::new());
        for id in 0..count {
            let key = key(id);
            let put = Operation::Put(Put {
                token: Token::MIN,
                namespace: NAMESPACE,
                key: &key,
                value: value.as_slice().into(),
                ttl: Ttl::Default,
                options: WriteOptions::default(),
            });
            let bytes = server.encode_request(&Outgoing::Operation(put));
            turn().await;
            server.take_longest();
            server.serve(&bytes).await;
            puts.push(server.take_longest());
        }
        for id in 0..count {
            let bytes = server.encode_request(&Outgoing::Operation(get(&key(id))));
            turn().await;
            server.take_longest();
            server.serve(&bytes).await;
            memory.push(server.take_longest());
        }
        server.take_longest();
        server.shard.flush().await.expect("the disk works");
        turn().await;
        let flush = server.take_longest();
        for id in 0..count {
            let bytes = server.encode_request(&Outgoing::Operation(get(&key(id))));
            turn().await;
            server.take_longest();
            server.serve(&bytes).await;
            disk.push(server.take_longest());
        }
        let sent = server.sent;
        server.shard.close().await.expect("the disk works");
        let us = |nanos: u64| nanos / 1000;
        println!(
            "{:>9} bytes, longest loop iteration in us: put {}, get from memory {}, flush {} (the longest of \
             {count} values), get from disk {}",
            size,
            us(median(&mut puts)),
            us(median(&mut memory)),
            us(flush),
            us(median(&mut disk)),
        );
        sent
    };
    let sent = run(ring, runtime, work, |nanos| noted.set(noted.get().max(nanos))).await;
    assert!(sent > 2 * size as u64 * u64::from(count), "all values were read back correctly");
}

/// Measures each size, and prints one line for each.
pub fn main(args: &TurnsArgs) -> ExitCode {
    for &size in &args.sizes {
        let dir = args.dir.join(format!("turns-{size}"));
        let count = u32::try_from((args.bytes / size.max(1)).clamp(5, 500)).expect("clamped");
        let of = dir.clone();
        let thread = ThreadOptions { core: args.core, name: "turns".into(), ..Default::default() };
        let shard = start_shard(thread, move |ring, runtime| async move {
            measure(&ring, &runtime, &of, size, count).await;
        });
        let ended = match shard {
            Ok(thread) => thread.join().expect("the shard's thread does not panic"),
            Err(error) => Err(error.to_string()),
        };
        let removed = std::fs::remove_dir_all(&dir);
        if let Err(error) = ended {
            print_message(&error);
            return ExitCode::from(2);
        }
        if let Err(error) = removed {
            print_message(&format!("{}: {error}", dir.display()));
        }
    }
    ExitCode::SUCCESS
}

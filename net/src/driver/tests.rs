//! Tests of the driver: real sockets on loopback and the shard's event loop.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use annulus_engine::driver::{HostOptions, RingWaker, Turn, host, start_shard};
use annulus_engine::io_backend::IoBackend;
use rustls::ServerConfig;

use super::*;

mod dialing;
mod security;
mod signing;

/// A shard on its own thread that answers each line of bytes by itself, until stopped.
struct Server {
    address: SocketAddr,
    stop: Arc<AtomicBool>,
    waker: RingWaker,
    thread: JoinHandle<Result<SocketStats, String>>,
}

impl Server {
    fn start(
        limits: Limits,
        handler: impl FnMut(&mut Connections, Event<'_>) + Send + 'static,
    ) -> Server {
        Server::start_by(limits, None, handler)
    }

    fn start_by(
        limits: Limits,
        tls: Option<Arc<ServerConfig>>,
        handler: impl FnMut(&mut Connections, Event<'_>) + Send + 'static,
    ) -> Server {
        let listener = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let (sender, receiver) = std::sync::mpsc::channel();
        let thread = start_shard(Default::default(), move |ring, runtime| async move {
            let mut handler = handler;
            let mut sockets = Sockets::new(&ring, Some(listener), limits).unwrap();
            if let Some(tls) = tls {
                sockets.connections().set_tls(ListenerKind::Clients, ListenerTls::optional(tls));
            }
            sender.send(ring.waker()).unwrap();
            host(&ring, &runtime, HostOptions::default(), |now, completions| {
                let busy = sockets.turn(now, completions, &mut handler);
                sockets.connections().flush_unawaited();
                match (stopped.load(Ordering::Relaxed), busy) {
                    (true, _) => Turn::Stop,
                    (false, true) => Turn::Busy,
                    (false, false) => Turn::Idle,
                }
            })
            .await;
            sockets.connections().stats()
        })
        .unwrap();
        Server { address, stop, waker: receiver.recv().unwrap(), thread }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stream.set_write_timeout(Some(Duration::from_secs(20))).unwrap();
        stream
    }

    fn stop(self) -> SocketStats {
        self.stop.store(true, Ordering::Relaxed);
        self.waker.wake();
        self.thread.join().unwrap().unwrap()
    }
}

fn echo(connections: &mut Connections, event: Event<'_>) {
    if let Event::Received(id, bytes) = event
        && let Some(out) = connections.out(id)
    {
        out.extend_from_slice(bytes);
    }
}

fn pattern(len: usize, salt: u8) -> Vec<u8> {
    (0..len).map(|i| u8::try_from(i % 251).unwrap() ^ salt).collect()
}

/// Reads exactly `len` bytes of the pattern.
fn expect_pattern(stream: &mut TcpStream, len: usize, salt: u8) {
    let mut answer = vec![0; len];
    stream.read_exact(&mut answer).unwrap();
    assert!(answer == pattern(len, salt), "the answer differs");
}

fn expect_end(stream: &mut TcpStream) {
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

#[test]
fn many_connections_echo_their_own_bytes() {
    let server = Server::start(Limits::default(), echo);
    let mut streams: Vec<_> = (0..200).map(|_| server.connect()).collect();
    for round in 0..20 {
        for (i, stream) in (0u8..).zip(&mut streams) {
            stream.write_all(&pattern(64 + round, i)).unwrap();
        }
        for (i, stream) in (0u8..).zip(&mut streams) {
            expect_pattern(stream, 64 + round, i);
        }
    }
    drop(streams);
    assert_eq!(server.stop().opened, 200);
}

#[test]
fn coalesced_output_shares_a_send_and_never_waits_for_an_event() {
    let listener = listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let shard = start_shard(Default::default(), move |ring, runtime| async move {
        let mut sockets = Sockets::new(&ring, Some(listener), Limits::default()).unwrap();
        let (mut is_closed, mut sends, mut late) = (false, 0, None);
        host(&ring, &runtime, HostOptions::default(), |now, completions| {
            sends += completions.iter().filter(|it| Sockets::is_send(it)).count();
            if let Some(id) = late.take() {
                sockets.connections().out(id).unwrap().push(b'!');
            }
            sockets.turn(now, completions, |connections, event| {
                is_closed |= matches!(event, Event::Closed(..));
                if let Event::Received(id, _) = event {
                    late = Some(id);
                }
                echo(connections, event);
            });
            sockets.connections().flush_coalescing(|_| true);
            if is_closed { Turn::Stop } else { Turn::Idle }
        })
        .await;
        sends
    });
    for round in 0..10 {
        let mut reply = [0; 2];
        stream.write_all(&[round]).unwrap();
        stream.read_exact(&mut reply).unwrap();
        assert_eq!(reply, [round, b'!']);
    }
    drop(stream);
    assert_eq!(shard.unwrap().join().unwrap().unwrap(), 10);
}

#[test]
#[ignore = "measures real time"]
fn short_reply_causes_no_iteration_of_its_own() {
    const ROUNDS: u8 = 100;
    let listener = listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let shard = start_shard(Default::default(), move |ring, runtime| async move {
        let mut sockets = Sockets::new(&ring, Some(listener), Limits::default()).unwrap();
        let (mut is_closed, mut only_sends) = (false, 0);
        let options = HostOptions { spin_us: 0, ..HostOptions::default() };
        host(&ring, &runtime, options, |now, completions| {
            only_sends +=
                u8::from(!completions.is_empty() && completions.iter().all(Sockets::is_send));
            let busy = sockets.turn(now, completions, |connections, event| {
                is_closed |= matches!(event, Event::Closed(..));
                echo(connections, event);
            });
            sockets.connections().flush_unawaited();
            match (is_closed, busy) {
                (true, _) => Turn::Stop,
                (false, true) => Turn::Busy,
                (false, false) => Turn::Idle,
            }
        })
        .await;
        (ring.backend(), only_sends)
    })
    .unwrap();
    for round in 0..ROUNDS {
        stream.write_all(&pattern(64, round)).unwrap();
        expect_pattern(&mut stream, 64, round);
        #[expect(
            clippy::disallowed_methods,
            reason = "the load must be light, so that the shard sleeps"
        )]
        std::thread::sleep(Duration::from_millis(2));
    }
    drop(stream);
    let (backend, only_sends) = shard.join().unwrap().unwrap();
    // On a busy host, the shard may not sleep between two requests, or this thread may be late.
    assert!(backend != IoBackend::Uring || only_sends < ROUNDS / 2, "{only_sends}");
}

#[test]
fn short_replies_that_fill_the_socket_arrive_intact() {
    const SIZE: usize = 5000;
    let (sender, was_full) = std::sync::mpsc::channel();
    let server = Server::start(Limits::default(), move |connections, event| {
        if let Event::Received(id, &[salt]) = event {
            sender.send(connections.unsent(id) > 2 * SIZE).unwrap();
            connections.out(id).unwrap().extend_from_slice(&pattern(SIZE, salt));
        }
    });
    let mut stream = server.connect();
    let mut salts = Vec::new();
    for salt in (0..=u8::MAX).cycle().take(100_000) {
        salts.push(salt);
        stream.write_all(&[salt]).unwrap();
        if was_full.recv().unwrap() {
            break;
        }
    }
    salts.into_iter().for_each(|salt| expect_pattern(&mut stream, SIZE, salt));
    server.stop();
}

#[test]
fn bytes_split_anywhere_arrive_in_order() {
    let server = Server::start(Limits::default(), echo);
    let mut stream = server.connect();
    for cut in 1..64 {
        for part in pattern(1000, cut).chunks(usize::from(cut)) {
            stream.write_all(part).unwrap();
        }
        expect_pattern(&mut stream, 1000, cut);
    }
    server.stop();
}

#[test]
fn reply_larger_than_socket_buffers_arrives_intact() {
    let server = Server::start(Limits::default(), |connections, event| {
        if let Event::Received(id, _) = event {
            connections.out(id).unwrap().extend_from_slice(&pattern(20 << 20, 3));
        }
    });
    let mut stream = server.connect();
    stream.write_all(b"x").unwrap();
    expect_pattern(&mut stream, 20 << 20, 3);
    stream.write_all(b"x").unwrap();
    expect_pattern(&mut stream, 20 << 20, 3);
    drop(stream);
    let stats = server.stop();
    assert_eq!(stats.sent_bytes, 40 << 20);
    assert!(stats.buffer_bytes <= 256 * (64 << 10), "a burst's buffers are given back");
}

#[test]
fn stopped_reader_applies_backpressure_without_loss() {
    let limits = Limits { out_pause_bytes: 64 << 10, ..Limits::default() };
    let server = Server::start(limits, echo);
    let mut stream = server.connect();
    let total = 32 << 20;
    let mut writer = stream.try_clone().unwrap();
    let sender = std::thread::spawn(move || writer.write_all(&pattern(total, 5)).unwrap());
    // Nothing is read until the writer is blocked: both directions are full.
    std::thread::park_timeout(Duration::from_millis(300));
    assert!(!sender.is_finished(), "32 MiB went into a server that could not answer");
    expect_pattern(&mut stream, total, 5);
    sender.join().unwrap();
    assert_eq!(server.stop().shed, 0);
}

#[test]
fn reader_exceeding_the_output_bound_is_disconnected() {
    let limits = Limits { out_shed_bytes: 8 << 20, ..Limits::default() };
    let reasons = Arc::new(AtomicU64::new(0));
    let seen = Arc::clone(&reasons);
    let server = Server::start(limits, move |connections, event| match event {
        Event::Received(id, _) => {
            if let Some(out) = connections.out(id) {
                out.resize(out.len() + (9 << 20), 0);
            }
        }
        Event::Closed(_, ClosedBy::SlowReader) => {
            seen.fetch_add(1, Ordering::SeqCst);
        }
        _ => {}
    });
    let mut stream = server.connect();
    stream.write_all(b"x").unwrap();
    while reasons.load(Ordering::SeqCst) == 0 {
        std::thread::yield_now();
    }
    drop(stream);
    let stats = server.stop();
    assert_eq!((stats.shed, stats.open, stats.unsent_bytes), (1, 0, 0));
}

#[test]
fn stalled_reader_is_disconnected_on_an_idle_shard() {
    let limits = Limits { stall_ms: 500, ..Limits::default() };
    let server = Server::start(limits, |connections, event| {
        if let Event::Received(id, _) = event {
            connections.out(id).unwrap().resize(16 << 20, 0);
        }
    });
    let mut stream = server.connect();
    stream.write_all(b"x").unwrap();
    std::thread::park_timeout(Duration::from_millis(3500));
    // Shed by a reset, so the rest is not even in the kernel.
    let mut sink = Vec::new();
    let ended = stream.read_to_end(&mut sink);
    assert!(ended.is_err() || sink.len() < 16 << 20, "{} bytes arrived", sink.len());
    assert_eq!(server.stop().shed, 1);
}

#[test]
fn paused_connection_delivers_nothing_and_loses_nothing() {
    let handled = Arc::new(AtomicU64::new(0));
    let seen = Arc::clone(&handled);
    let mut paused = Vec::new();
    // The first connection is paused by its own bytes, and resumed by the second's.
    let server = Server::start(Limits::default(), move |connections, event| {
        let Event::Received(id, bytes) = event else { return };
        if bytes == b"resume" {
            for id in paused.drain(..) {
                connections.resume(id);
            }
            return;
        }
        seen.fetch_add(bytes.len() as u64, Ordering::SeqCst);
        connections.out(id).unwrap().extend_from_slice(bytes);
        if bytes.starts_with(b"pause") {
            connections.pause(id);
            paused.push(id);
        }
    });
    let (mut first, mut second) = (server.connect(), server.connect());
    first.write_all(b"pause").unwrap();
    first.read_exact(&mut [0; 5]).unwrap();
    first.write_all(&pattern(100_000, 9)).unwrap();
    std::thread::park_timeout(Duration::from_millis(100));
    assert_eq!(handled.load(Ordering::SeqCst), 5);
    second.write_all(b"resume").unwrap();
    expect_pattern(&mut first, 100_000, 9);
    server.stop();
}

#[test]
fn many_paused_connections_leave_their_bytes_in_the_sockets() {
    let (sender, held) = std::sync::mpsc::channel();
    let (mut paused, mut is_resumed) = (Vec::new(), false);
    let server = Server::start(Limits::default(), move |connections, event| match event {
        Event::Received(_, b"resume") => {
            sender.send(connections.stats().received_bytes).unwrap();
            is_resumed = true;
            paused.drain(..).for_each(|id| connections.resume(id));
        }
        Event::Received(id, bytes) => {
            connections.out(id).unwrap().extend_from_slice(bytes);
            if !is_resumed {
                connections.pause(id);
                paused.push(id);
                // Meanwhile the sockets of others fill.
                std::thread::park_timeout(Duration::from_millis(2));
            }
        }
        _ => {}
    });
    let (count, size) = (200, 100_000);
    let mut streams: Vec<_> = (0..count).map(|_| server.connect()).collect();
    let bytes = pattern(size, 5);
    for stream in &mut streams {
        socket2::SockRef::from(&*stream).set_send_buffer_size(2 * size).unwrap();
        stream.write_all(&bytes).unwrap();
    }
    streams.iter().for_each(|stream| assert_eq!(stream.peek(&mut [0]).unwrap(), 1));
    server.connect().write_all(b"resume").unwrap();
    let held = held.recv().unwrap();
    assert!(held < count * size as u64 / 2, "{held} bytes");
    streams.iter_mut().for_each(|stream| expect_pattern(stream, size, 5));
    server.stop();
}

#[test]
fn paused_peers_data_is_delivered_before_its_eof() {
    let log = Arc::new(AtomicU64::new(0));
    let seen = Arc::clone(&log);
    let mut paused = None;
    let server = Server::start(Limits::default(), move |connections, event| match event {
        Event::Opened(id, _) if paused.is_none() => {
            connections.pause(id);
            paused = Some(id);
        }
        Event::Received(_, b"resume") => connections.resume(paused.unwrap()),
        Event::Received(id, bytes) => {
            assert_eq!((Some(id), bytes), (paused, &b"last words"[..]));
            seen.fetch_add(1, Ordering::SeqCst);
        }
        Event::Closed(id, ClosedBy::Peer) if Some(id) == paused => {
            seen.fetch_add(10, Ordering::SeqCst);
        }
        _ => {}
    });
    let mut first = server.connect();
    let mut second = server.connect();
    first.write_all(b"last words").unwrap();
    first.shutdown(Shutdown::Write).unwrap();
    std::thread::park_timeout(Duration::from_millis(100));
    assert_eq!(log.load(Ordering::SeqCst), 0);
    second.write_all(b"resume").unwrap();
    expect_end(&mut first);
    assert_eq!(log.load(Ordering::SeqCst), 11);
    server.stop();
}

#[test]
fn closed_connection_flushes_although_the_peer_keeps_sending() {
    let server = Server::start(Limits::default(), |connections, event| {
        if let Event::Received(id, _) = event
            && let Some(out) = connections.out(id)
        {
            out.extend_from_slice(&pattern(1 << 20, 4));
            connections.close(id);
            assert!(connections.out(id).is_none(), "closed to its owner");
        }
    });
    let mut stream = server.connect();
    stream.write_all(&vec![0; 3 << 20]).unwrap();
    expect_pattern(&mut stream, 1 << 20, 4);
    expect_end(&mut stream);
    drop(stream);
    server.stop();
}

#[test]
fn aborted_connection_ends_immediately() {
    let server = Server::start(Limits::default(), |connections, event| {
        if let Event::Received(id, _) = event {
            connections.out(id).unwrap().extend_from_slice(b"never sent");
            connections.abort(id);
        }
    });
    for _ in 0..20 {
        let mut stream = server.connect();
        stream.write_all(b"x").unwrap();
        assert!(!matches!(stream.read(&mut [0; 16]), Ok(1..)));
    }
    // The slot of the last one may still wait for its receive to end.
    assert!(server.stop().open <= 1);
}

#[test]
fn half_closed_peer_still_gets_its_reply() {
    let server = Server::start(Limits::default(), echo);
    let mut stream = server.connect();
    stream.write_all(&pattern(50_000, 1)).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    expect_pattern(&mut stream, 50_000, 1);
    expect_end(&mut stream);
    assert_eq!(server.stop().open, 0);
}

#[test]
fn connections_over_the_limit_are_closed_and_slots_reused() {
    let ids = Arc::new(AtomicU64::new(0));
    let seen = Arc::clone(&ids);
    let mut first = None;
    let server =
        Server::start(Limits { connections: 1, ..Limits::default() }, move |connections, event| {
            if let Event::Opened(id, _) = event {
                let first = *first.get_or_insert(id);
                if first != id {
                    assert_eq!(id.index(), first.index());
                    assert_ne!(id.generation(), first.generation());
                    assert!(!connections.is_open(first) && connections.out(first).is_none());
                    connections.close(first);
                    assert!(connections.is_open(id), "a stale id reaches nobody");
                    seen.store(1, Ordering::SeqCst);
                }
            }
            echo(connections, event);
        });
    let mut one = server.connect();
    one.write_all(&pattern(10, 0)).unwrap();
    expect_pattern(&mut one, 10, 0);
    let mut two = server.connect();
    assert!(!matches!(two.read(&mut [0]), Ok(1..)), "over the limit");
    one.shutdown(Shutdown::Both).unwrap();
    drop(one);
    while ids.load(Ordering::SeqCst) == 0 {
        let mut next = server.connect();
        if next.write_all(&pattern(10, 0)).is_ok() && next.read_exact(&mut [0; 10]).is_ok() {
            break;
        }
    }
    assert_eq!(ids.load(Ordering::SeqCst), 1);
    assert!(server.stop().refused >= 1);
}

#[test]
fn senders_outnumbering_buffers_are_all_served() {
    annulus_engine::driver::descriptors::raise_limit().unwrap();
    let server = Server::start(Limits::default(), echo);
    let mut streams: Vec<_> = (0..600).map(|_| server.connect()).collect();
    let request = pattern(60_000, 2);
    for stream in &mut streams {
        stream.write_all(&request).unwrap();
    }
    for stream in &mut streams {
        expect_pattern(stream, request.len(), 2);
    }
    server.stop();
}

#[test]
fn idle_connections_hold_no_buffers() {
    annulus_engine::driver::descriptors::raise_limit().unwrap();
    let server = Server::start(Limits::default(), echo);
    let mut streams: Vec<_> = (0..1000).map(|_| server.connect()).collect();
    for stream in &mut streams {
        stream.write_all(&pattern(30_000, 8)).unwrap();
    }
    for stream in &mut streams {
        expect_pattern(stream, 30_000, 8);
    }
    let stats = server.stop();
    assert_eq!(stats.open, 1000);
    assert!(stats.buffer_bytes <= 256 * (64 << 10), "{} bytes", stats.buffer_bytes);
}

/// Two shards; the first hands each connection to the second after its first bytes, and back
/// whenever a piece starts with the mark.
/// Two shards that answer half of what arrives and pass the connection with the rest to each other. Returns
/// their address, and what stops them and returns the number of moves.
fn two_shards(tls: Option<Arc<ServerConfig>>) -> (SocketAddr, impl FnOnce() -> u64) {
    let mesh = Mesh::<Detached>::new(2, 64);
    let listener = listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let mut listener = Some(listener);
    let stop = Arc::new(AtomicBool::new(false));
    let (sender, receiver) = std::sync::mpsc::channel();
    let threads: Vec<_> = (0..2)
        .map(|shard| {
            let (mesh, stop, sender) = (Arc::clone(&mesh), Arc::clone(&stop), sender.clone());
            let (listener, tls) = (listener.take(), tls.clone());
            start_shard(Default::default(), move |ring, runtime| async move {
                let port = mesh.join(shard, ring.waker());
                let mut sockets = Sockets::new(&ring, listener, Limits::default()).unwrap();
                if let Some(tls) = tls {
                    sockets
                        .connections()
                        .set_tls(ListenerKind::Clients, ListenerTls::optional(tls));
                }
                sender.send(ring.waker()).unwrap();
                let mut moves = 0u64;
                host(&ring, &runtime, HostOptions::default(), |now, completions| {
                    let connections = sockets.connections();
                    let arrived = port.drain(|_, detached| {
                        connections.adopt(detached).unwrap();
                    });
                    let mut busy = arrived > 0;
                    busy |= sockets.turn(now, completions, |connections, event| match event {
                        // Half is answered here, the rest unseen goes along.
                        Event::Received(id, bytes) => {
                            let (here, there) = bytes.split_at(bytes.len() / 2);
                            connections.out(id).unwrap().extend_from_slice(here);
                            connections.detach(id, there);
                        }
                        Event::Detached(_, detached) => {
                            moves += 1;
                            port.send(1 - shard, detached).map_err(drop).unwrap();
                        }
                        _ => {}
                    });
                    sockets.connections().flush();
                    match (stop.load(Ordering::Relaxed), busy) {
                        (true, _) => Turn::Stop,
                        (false, true) => Turn::Busy,
                        (false, false) => Turn::Idle,
                    }
                })
                .await;
                moves
            })
            .unwrap()
        })
        .collect();
    let wakers = [receiver.recv().unwrap(), receiver.recv().unwrap()];
    let end = move || {
        stop.store(true, Ordering::Relaxed);
        wakers.iter().for_each(RingWaker::wake);
        threads.into_iter().map(|thread| thread.join().unwrap().unwrap()).sum()
    };
    (address, end)
}

#[test]
fn connection_moves_between_shards_during_transfer() {
    let (address, end) = two_shards(None);
    let clients: Vec<_> = (0..8u8)
        .map(|salt| {
            std::thread::spawn(move || {
                let mut stream = TcpStream::connect(address).unwrap();
                let mut writer = stream.try_clone().unwrap();
                let sender = std::thread::spawn(move || {
                    for part in pattern(200_000, salt).chunks(777) {
                        writer.write_all(part).unwrap();
                    }
                });
                // An odd byte stays with the shards: half of one byte is none.
                expect_pattern(&mut stream, 199_999, salt);
                sender.join().unwrap();
            })
        })
        .collect();
    for client in clients {
        client.join().unwrap();
    }
    let moves = end();
    assert!(moves > 100, "{moves} moves");
}

#[test]
fn sockets_dropped_mid_operation_close_cleanly() {
    for _ in 0..5 {
        let server = Server::start(Limits::default(), |connections, event| {
            if let Event::Received(id, _) = event {
                connections.out(id).unwrap().resize(4 << 20, 7);
            }
        });
        let mut streams: Vec<_> = (0..20).map(|_| server.connect()).collect();
        for stream in &mut streams {
            stream.write_all(b"x").unwrap();
            stream.read_exact(&mut [0; 10]).unwrap();
        }
        assert_eq!(server.stop().open, 20);
        for stream in &mut streams {
            let mut rest = Vec::new();
            // Ends, with what had been sent or with a reset; never hangs.
            let _ = stream.read_to_end(&mut rest);
            assert!(rest.iter().all(|&byte| byte == 7));
        }
    }
}

#[test]
fn shard_keeps_serving_after_it_stops_accepting() {
    let server = Server::start(Limits::default(), echo);
    let mut stream = server.connect();
    stream.write_all(&pattern(10, 0)).unwrap();
    expect_pattern(&mut stream, 10, 0);
    server.stop();

    let listener = listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let mut listener = Some(listener);
    start_shard(Default::default(), move |ring, runtime| async move {
        let mut sockets = Sockets::new(&ring, listener.take(), Limits::default()).unwrap();
        let client = std::thread::spawn(move || {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.write_all(b"stop").unwrap();
            expect_pattern(&mut stream, 4, b's');
            while TcpStream::connect(address).is_ok() {}
            stream.write_all(b"done").unwrap();
            expect_pattern(&mut stream, 4, b's');
        });
        let mut done = false;
        host(&ring, &runtime, HostOptions::default(), |now, completions| {
            let mut stop = false;
            let busy = sockets.turn(now, completions, |connections, event| match event {
                Event::Received(id, bytes) => {
                    stop |= bytes == b"stop";
                    connections.out(id).unwrap().extend_from_slice(&pattern(4, b's'));
                }
                Event::Closed(..) => done = true,
                _ => {}
            });
            if stop {
                sockets.stop_accepting();
            }
            sockets.connections().flush();
            match (done, busy) {
                (true, _) => Turn::Stop,
                (_, true) => Turn::Busy,
                _ => Turn::Idle,
            }
        })
        .await;
        client.join().unwrap();
    })
    .unwrap()
    .join()
    .unwrap()
    .unwrap();
}

#[test]
fn other_nodes_can_connect_after_clients_no_longer_can() {
    let [clients, peers] = [(); 2].map(|()| listen("127.0.0.1:0".parse().unwrap()).unwrap());
    let addresses = [&clients, &peers].map(|listener| listener.local_addr().unwrap());
    start_shard(Default::default(), move |ring, _| async move {
        let mut sockets = Sockets::new(&ring, Some(clients), Limits::default()).unwrap();
        sockets.accept_from(peers, ListenerKind::Peers);
        sockets.stop_accepting_clients();
        assert_eq!(addresses.map(|address| TcpStream::connect(address).is_ok()), [false, true]);
    })
    .unwrap()
    .join()
    .unwrap()
    .unwrap();
}

#[test]
fn clients_leave_descriptors_for_files_and_other_nodes() {
    // The standard streams use the descriptors 0 to 2, so every connection is refused.
    let limits = Limits { descriptors: 3, ..Limits::default() };
    let server = Server::start(limits, echo);
    for _ in 0..3 {
        // A reset or an end: it was closed without an answer.
        assert!(matches!(server.connect().read(&mut [0]), Ok(0) | Err(_)));
    }
    assert_eq!(server.stop().refused, 3);
}

#[test]
fn idle_connections_are_evicted_when_descriptors_run_out() {
    let server = Server::start(Limits::default(), |connections, event| {
        if let Event::Received(id, b"give way") = event {
            connections.close_idle_clients(2, 0);
            assert!(!connections.is_open(id), "all are as quiet");
        } else {
            echo(connections, event);
        }
    });
    let mut streams: Vec<_> = (0..3).map(|_| server.connect()).collect();
    for stream in streams.iter_mut().rev() {
        stream.write_all(b"x").unwrap();
        stream.read_exact(&mut [0]).unwrap();
    }
    streams[1].write_all(b"give way").unwrap();
    // The last one was served first, and the next after it.
    for gone in [2, 1] {
        assert!(matches!(streams[gone].read(&mut [0]), Ok(0) | Err(_)));
    }
    streams[0].write_all(b"y").unwrap();
    streams[0].read_exact(&mut [0]).unwrap();
    assert_eq!(server.stop().shed, 2);
}

/// Kernels before 6.8 return the mask of poll events when they have lost the connection: it may be
/// the number of another descriptor.
#[test]
fn spurious_accept_result_does_not_close_another_descriptor() {
    let (reader, mut writer) = std::io::pipe().unwrap();
    let number = std::os::fd::AsRawFd::as_raw_fd(&reader);
    let thread = start_shard(Default::default(), move |ring, _| async move {
        let listener = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let mut sockets = Sockets::new(&ring, Some(listener), Limits::default()).unwrap();
        let place = ConnId::from_key(0);
        let user_data = connection::tag(connection::Purpose::Accept, place);
        let ended = annulus_engine::driver::Completion { user_data, result: number, flags: 0 };
        let now = annulus_engine::model::Instant(1);
        sockets.turn(now, &[ended], |_, event| panic!("{event:?}"));
        sockets.connections().stats()
    });
    let stats = thread.unwrap().join().unwrap().unwrap();
    assert_eq!((stats.opened, stats.refused), (0, 0));
    writer.write_all(b"x").unwrap();
    (&reader).read_exact(&mut [0]).unwrap();
}

//! Which connections a server accepts, and how it refuses the others.

#![expect(clippy::disallowed_methods, reason = "real processes are waited for in real time")]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use annulus_net::client::{Access, BlockingClient, ClientOptions, Tls};
use annulus_net::wire::Status;
use annulus_net::wire::hello::Hello;
use annulus_net::wire::request::Outgoing;

use crate::support::nodes::free_ports;
use crate::support::raw::{self, Raw};
use crate::support::schedule;
use crate::support::server::{Server, Setup, eventually, scratch};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn start(dir: &tempfile::TempDir, shards: &str, option: &str, value: &str) -> Server {
    Setup::new(dir.path().join("data")).with("shards", shards).with(option, value).start()
}

#[test]
fn idle_connection_is_closed_after_the_idle_timeout() {
    let dir = scratch();
    let server = start(&dir, "1", "idle-timeout", "1s");
    let address = server.client;
    let greeted = move || Raw::greeted(address, &Hello::default()).unwrap().0;
    let begin = Instant::now();
    let (mut quiet, mut used) = (greeted(), greeted());
    let requester = thread::spawn(move || {
        let mut last_used = begin;
        for id in 1..12 {
            let previous = std::mem::replace(&mut last_used, Instant::now());
            let reply = used.send(id, &raw::get(b"k")).and_then(|()| used.frame());
            if !matches!(&reply, Ok(Some(reply)) if reply.status() == Status::NOT_FOUND) {
                // Only a stall of this test can make the connection idle.
                assert!(previous.elapsed() >= Duration::from_secs(1), "{reply:?}");
                used = greeted();
            }
            thread::sleep(Duration::from_millis(250));
        }
    });
    let close = quiet.read_close().unwrap().expect("it is told why");
    assert!(close.message().contains("idle"), "{}", close.message());
    assert!(begin.elapsed() >= Duration::from_millis(900), "{:?}", begin.elapsed());
    requester.join().unwrap();
}

#[test]
fn connection_limit_spans_shards_and_excess_gets_an_error() {
    let dir = scratch();
    let server = start(&dir, "2", "connections-max", "20");
    // However the kernel distributes them over the shards, the node accepts as many as its limit.
    let connect = || Raw::greeted(server.client, &Hello::default());
    let mut all: Vec<Raw> = (0..20).map(|_| connect().unwrap().0).collect();
    for _ in 0..5 {
        let mut one_more = Raw::connect(server.client).unwrap();
        one_more.send(0, &Outgoing::Hello(Hello::default())).unwrap();
        let close = one_more.read_close().unwrap().expect("it is told why");
        assert_eq!(close.status(), Status::BUSY);
        assert!(close.message().contains("connections-max"), "{}", close.message());
    }
    all.truncate(15);
    eventually("places are free again", Duration::from_secs(10), || connect().is_ok());
}

#[test]
fn connection_leak_locks_out_neither_backups_nor_the_operator() {
    // The second node runs out of descriptors first.
    for limit in ["20", "1000"] {
        let (dir, redis) = (scratch(), format!("127.0.0.1:{}", free_ports(1, 1)));
        let [ca, target] = ["ca.pem", "target"].map(|it| dir.path().join(it).display().to_string());
        let setup =
            Setup::new(dir.path().join("data")).with("shards", "2").with("connections-max", limit);
        let server = setup
            .with("redis-listen", &redis)
            .under(&["sh", "-c", "ulimit -n 256; exec \"$0\" \"$@\""])
            .start();
        std::fs::write(&ca, server.cli(&["cert", "ca"]).expect_code(0).text()).unwrap();
        let connect = || {
            let access = Access { tls: Some(Tls::trusting(ca.as_ref()).unwrap()), login: None };
            BlockingClient::connect_with(ClientOptions::new([server.client.to_string()]), access)
        };
        let leak = || {
            let (mut stream, mut reply) = (TcpStream::connect(&redis).unwrap(), [0; 7]);
            stream.write_all(b"PING\r\n").and_then(|()| stream.read_exact(&mut reply)).unwrap();
            (reply != *b"-ERR ma").then_some(stream)
        };
        let mut leaked = Vec::new();
        eventually("a client with TLS learns the reason", WAIT_TIMEOUT, || {
            leaked.extend(std::iter::from_fn(leak).take(256));
            connect().is_err_and(|error| error.to_string().contains("too many connections"))
        });

        eventually("status reports the limit", WAIT_TIMEOUT, || {
            leaked.extend(std::iter::from_fn(leak).take(256));
            server.cli(&["status"]).text().contains("refuses new clients")
        });

        // Neither silent connections nor forgotten tools use up the reserve.
        let tool = Hello { name: "annulus-cli", shard: 1, ..Hello::default() };
        let _tools = Vec::from_iter((0..30).map(|_| Raw::greeted(server.client, &tool)));
        let _silent = Vec::from_iter((0..30).map(|_| Raw::connect(server.client)));
        let _ = server.cli(&["backup", &target]).expect_code(0);
        let _ =
            server.cli(&["config", "set", "idle-timeout", "1s", "--tls-ca", &ca]).expect_code(0);
        leaked[0].set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        assert_eq!(leaked[0].read(&mut [0]).unwrap(), 0);
        eventually("clients are served again", WAIT_TIMEOUT, || connect().is_ok());
    }
}

#[test]
#[ignore = "slow"]
fn slow_steady_reader_is_not_disconnected() {
    let dir = scratch();
    let server = start(&dir, "1", "cores", "0");
    let value = vec![7; 1_000_000];
    server.namespace().put(b"long", &value).unwrap();
    schedule::release_slot();
    let mut raw = Raw::greeted(server.client, &Hello::default()).unwrap().0;
    // More than the kernel buffers.
    for id in 1..=12 {
        raw.send(id, &raw::get(b"long")).unwrap();
    }
    let (mut buffer, mut read, begin) = (vec![0; 64 << 10], 0, Instant::now());
    // Requests that could not start before their deadline get a short refusal.
    while read < 4 * value.len() {
        // 15 KB a second, for longer than the server waits for a client that reads nothing.
        let is_slow = begin.elapsed() < Duration::from_secs(16);
        let size = if is_slow { 1_500 } else { buffer.len() };
        let some = raw.stream.read(&mut buffer[..size]).unwrap();
        assert!(some > 0, "closed after {read} bytes and {:?}", begin.elapsed());
        read += some;
        if is_slow {
            thread::sleep(Duration::from_millis(100));
        }
    }
}

#[test]
fn last_line_of_a_key_wins_in_an_import() {
    let dir = scratch();
    let server = start(&dir, "2", "memory", "512MiB");
    let line = |key, value| format!("{{\"key\":\"k{key}\",\"value\":\"{value}\"}}\n");
    let lines: String = (0..2_000).map(|at| line(at / 10, at % 10)).collect();
    for round in 0..3 {
        let namespace = format!("round{round}");
        let _ = server.cli(&["ns", "create", &namespace]).expect_code(0);
        let _ = server
            .cli_with_input(&["import", "-", "--ns", &namespace], lines.as_bytes())
            .expect_code(0);
        let exported = server.cli(&["export", "--ns", &namespace]).expect_code(0);
        let last = exported.text().lines().filter(|line| line.contains("\"value\":\"9\"")).count();
        assert_eq!(last, 200, "of 200 keys have the value of their last line");
    }
}

//! Tests of the admin server, with a fake node.

use super::*;
use annulus_net::wire::status::Status;
use annulus_node::metrics::{NodeSnapshot, SeriesScope, ShardSnapshot};
use futures_channel::mpsc;
use serde_json::json;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use tokio::time::Instant;

#[derive(Default)]
struct Fake {
    collections: AtomicU32,
    silent: AtomicBool,
    scope: Option<SeriesScope>,
    poisoned: u64,
    draining: bool,
    /// So many checks find the node not ready, and its cluster unavailable.
    connecting_checks: Option<AtomicU32>,
}

impl Source for Fake {
    fn shard_count(&self) -> usize {
        2
    }

    fn ask(&self, _: Detail, reply: mpsc::UnboundedSender<ShardSnapshot>) {
        self.collections.fetch_add(1, Ordering::Relaxed);
        let silent = self.silent.load(Ordering::Relaxed);
        for shard in (0..2).rev().filter(|shard| !(silent && *shard == 1)) {
            let mut snapshot = ShardSnapshot { shard, ..ShardSnapshot::default() };
            snapshot.metrics.counters.gets = 7;
            snapshot.gauges.log_poisoned = self.poisoned;
            reply.unbounded_send(snapshot).unwrap();
        }
    }

    fn ask_status(&self, reply: oneshot::Sender<(Status, Vec<u8>)>) {
        let node = json!({ "id": 3, "address": null, "dc": "dc1", "rack": "r", "state": "down",
            "weight": 100, "partitions": 8 });
        let status = json!({ "cluster": "c", "nodes": [node] });
        reply.send((Status::OK, status.to_string().into())).unwrap();
    }

    fn describe(&self) -> NodeSnapshot {
        NodeSnapshot { version: "1.2.3".into(), ..NodeSnapshot::default() }
    }

    fn series_scope(&self) -> SeriesScope {
        self.scope.unwrap_or(SeriesScope::Shard)
    }

    fn health_report(&self) -> Option<HealthReport> {
        let is_connecting = self.connecting_checks.as_ref()?.load(Ordering::Relaxed) > 0;
        let state = if is_connecting { "unavailable" } else { "healthy" };
        let health =
            json!({ "state": state, "metadata_quorum": true, "namespaces": [], "reasons": [] });
        let health = serde_json::from_value(health).unwrap();
        Some(HealthReport::new(
            health,
            Default::default(),
            None,
            Default::default(),
            Default::default(),
        ))
    }

    fn ready(&self) -> Result<(), String> {
        let count_down = |it: &AtomicU32| {
            it.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
        };
        if self.connecting_checks.as_ref().is_some_and(count_down) {
            return Err("connecting".into());
        }
        if self.draining { Err("draining".into()) } else { Ok(()) }
    }
}

fn start(fake: Fake) -> (Admin, Arc<Fake>) {
    let fake = Arc::new(fake);
    let names = ["node-a", "db.example.com.:7301", "[2001:db8::7]:7301"].map(str::to_owned);
    let admin = Admin::start("127.0.0.1:0".parse().unwrap(), names.into(), fake.clone()).unwrap();
    (admin, fake)
}

fn send(admin: &Admin, head: &str) -> String {
    let mut stream = TcpStream::connect(admin.address()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    // The server may close before it has read all of a head that is too long.
    let _ = stream.write_all(head.as_bytes());
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8(answer).unwrap()
}

fn get(admin: &Admin, path: &str) -> String {
    let host = admin.address();
    send(admin, &format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"))
}

#[test]
fn admin_pages_all_respond() {
    let (admin, _) = start(Fake::default());
    let metrics = get(&admin, "/metrics");
    assert!(metrics.contains("200 OK") && metrics.contains("text/plain; version=0.0.4"));
    assert!(metrics.contains("annulus_gets_total{shard=\"1\"} 7"));
    let stats = get(&admin, "/stats");
    let document: serde_json::Value =
        serde_json::from_str(stats.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(document["counters"]["gets"], 14);
    assert_eq!(document["version"], "1.2.3");
    assert!(get(&admin, "/health").contains("\"healthy\":true"));
    assert!(get(&admin, "/ready").contains("200 OK"));
    assert!(get(&admin, "/hot").contains("403") && get(&admin, "/login").contains("401"));
    assert!(get(&admin, "/nothing").contains("404"));
    let page = get(&admin, "/");
    assert!(page.contains("Content-Security-Policy") || page.contains("content-security-policy"));
    assert!(page.contains("<title>Annulus</title>") && !page.contains("src=\"http"));
    assert!(get(&admin, "/history").contains("\"samples\":["));
    let cluster = get(&admin, "/cluster");
    assert!(
        cluster.contains("\"ready\":\"ready\"") && cluster.contains("node 3 is down"),
        "{cluster}"
    );
}

#[test]
fn unresponsive_or_poisoned_shard_makes_the_node_unhealthy() {
    let (admin, _) = start(Fake { silent: true.into(), ..Fake::default() });
    let answer = get(&admin, "/health");
    assert!(answer.contains("503") && answer.contains("\"shards_silent\":1"), "{answer}");
    let (admin, _) = start(Fake { poisoned: 1, draining: true, ..Fake::default() });
    let answer = get(&admin, "/health");
    assert!(answer.contains("503") && answer.contains("\"shards_poisoned\":[0,1]"));
    let answer = get(&admin, "/ready");
    assert!(answer.contains("503") && answer.contains("draining"));
}

#[test]
fn node_sums_do_not_decrease_while_a_shard_is_silent() {
    let (admin, fake) = start(Fake { scope: Some(SeriesScope::Node), ..Fake::default() });
    assert!(get(&admin, "/metrics").contains("\nannulus_gets_total 14\n"));
    fake.silent.store(true, Ordering::Relaxed);
    let collections = || fake.collections.load(Ordering::Relaxed);
    let enough = collections() + 4;
    while collections() < enough {
        let metrics = get(&admin, "/metrics");
        assert!(metrics.contains("\nannulus_gets_total 14\n"), "{metrics}");
    }
    assert!(get(&admin, "/health").contains("\"shards_silent\":1"));
}

#[test]
fn shards_are_polled_once_per_interval_for_all_scrapers() {
    let (admin, fake) = start(Fake::default());
    let begin = Instant::now();
    for _ in 0..50 {
        get(&admin, "/metrics");
    }
    let intervals = begin.elapsed().as_millis() / COLLECT_INTERVAL.as_millis() + 2;
    assert!(u128::from(fake.collections.load(Ordering::Relaxed)) <= intervals);
}

#[test]
fn foreign_hosts_origins_and_methods_are_refused() {
    let (admin, _) = start(Fake::default());
    let own = admin.address();
    let request = |method: &str, headers: &str| {
        let head = format!("{method} /stats HTTP/1.1\r\nConnection: close\r\n{headers}\r\n");
        send(&admin, &head).lines().next().unwrap_or("").to_owned()
    };
    assert!(request("GET", &format!("Host: {own}\r\n")).contains("200"));
    assert!(request("GET", "Host: localhost\r\n").contains("200"));
    assert!(request("GET", "Host: NODE-A:80\r\n").contains("200"));
    assert!(request("GET", &format!("Host: {own}\r\nOrigin: http://{own}\r\n")).contains("200"));
    for host in ["evil.example", "10.0.0.1", "localhost.evil", "node-a.evil:80", "node-a:x"] {
        let headers = format!("Host: {host}\r\n");
        assert!(request("GET", &headers).contains("403"), "{host}");
        let second = format!("Host: {own}\r\n{headers}");
        assert!(!request("GET", &second).contains("200"), "{host} behind our own");
    }
    assert!(request("GET", "Origin: http://evil.example\r\n").contains("403"));
    for origin in ["http://evil.example", "null", "http://127.0.0.1:1", ""] {
        let headers = format!("Host: {own}\r\nOrigin: {origin}\r\n");
        assert!(request("GET", &headers).contains("403"), "{origin}");
    }
    for method in ["POST", "PUT", "DELETE", "OPTIONS"] {
        let headers = format!("Host: {own}\r\nContent-Length: 0\r\n");
        assert!(request(method, &headers).contains("405"), "{method}");
    }
}

#[test]
fn load_balancer_health_checks_succeed() {
    let (admin, _) = start(Fake::default());
    let own = admin.address();
    for head in [
        "GET /health HTTP/1.0\r\n\r\n",
        "HEAD /health HTTP/1.0\r\n\r\n",
        "GET /ready HTTP/1.1\r\nConnection: close\r\n\r\n",
        "GET /ready HTTP/1.1\r\nHost:\r\nConnection: close\r\n\r\n",
        "OPTIONS / HTTP/1.0\r\n\r\n",
        "OPTIONS * HTTP/1.0\r\n\r\n",
        "OPTIONS /health HTTP/1.0\r\n\r\n",
    ] {
        assert!(send(&admin, head).contains("200 OK"), "{head}");
    }
    for host in ["DB.example.com", "db.example.com.:80", "[2001:db8::7]", "localhost", "[::1]:1"] {
        let head = format!("GET /health HTTP/1.0\r\nHost: {host}\r\n\r\n");
        assert!(send(&admin, &head).contains("200 OK"), "{host}");
    }
    let (admin, _) = start(Fake { draining: true, ..Fake::default() });
    assert!(send(&admin, "OPTIONS / HTTP/1.0\r\n\r\n").contains("503"));
    let preflight = format!("OPTIONS / HTTP/1.0\r\nHost: {own}\r\nOrigin: http://a.b\r\n\r\n");
    assert!(send(&admin, &preflight).contains("403"));
}

#[test]
fn oversized_header_is_refused_and_next_request_is_served() {
    let (admin, _) = start(Fake::default());
    let answer = get(&admin, &format!("/{}", "a".repeat(10 << 20)));
    assert!(!answer.contains("200 OK"));
    assert!(get(&admin, "/ready").contains("200 OK"));
}

#[test]
fn dropping_the_server_frees_the_port() {
    let (admin, _) = start(Fake::default());
    let address = admin.address();
    drop(admin);
    TcpListener::bind(address).unwrap();
}

#[test]
fn charts_begin_when_the_node_has_connected() {
    let (admin, _) = start(Fake { connecting_checks: Some(AtomicU32::new(3)), ..Fake::default() });
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let history = get(&admin, "/history");
        assert!(!history.contains("unavailable") && Instant::now() < deadline, "{history}");
        if history.contains("healthy") {
            break;
        }
    }
}

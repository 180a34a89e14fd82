//! Real processes on simulated hosts, with a real network between them that fails in every way: a
//! node joins, one is killed, messages are lost in one direction, links flap, a minority is
//! isolated, a node leaves. Meanwhile clients write and read, and check each key against its
//! allowed values.

#![expect(clippy::disallowed_methods, reason = "real networks fail in real time")]

use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use annulus_net::client::{BlockingClient, BlockingNamespace, ClientOptions, Error, WriteOptions};
use annulus_net::wire::{Class, Level};
use serde_json::Value;

use crate::support::hosts::Hosts;
use crate::support::schedule;
use crate::support::server::{Server, Setup, StopOnDrop, eventually, scratch};

/// The initial nodes of the cluster are on the first hosts.
const INITIAL_NODES: u8 = 5;
/// The host of the node that joins them.
const JOINER: u8 = 5;
/// The host of clients that are always with the majority.
const CLIENTS: u8 = 6;
/// The host of a client that is with the minority.
const WITNESS: u8 = 7;
/// Number of keys that a client writes in turn.
const KEYS: usize = 32;
/// Time for every operation to complete.
const OVER: Duration = Duration::from_secs(60);
/// The namespace that needs a majority of five replicas.
const STRICT: &str = "strict";
/// File with the cluster key, in the test's directory.
const KEY_FILE: &str = "key";
/// The namespace in which any reachable node accepts writes.
const LOOSE: &str = "loose";

/// A key and its allowed values: each number is written once, by its only writer.
struct Key {
    name: String,
    /// The last acknowledged number; 0 before the first.
    acknowledged: u64,
    /// A number that may still be written at any time. The key is not written after it.
    unsure: Option<u64>,
}

impl Key {
    fn allows(&self, found: u64) -> bool {
        found == self.acknowledged || Some(found) == self.unsure
    }
}

struct Done {
    began: Instant,
    took: Duration,
    outcome: Result<(), Error>,
}

fn timed<T>(done: &mut Vec<Done>, run: impl FnOnce() -> Result<T, Error>) -> Result<T, Class> {
    let began = Instant::now();
    let result = run();
    let took = began.elapsed();
    let (result, outcome) = match result {
        Ok(value) => (Ok(value), Ok(())),
        Err(error) => (Err(error.class()), Err(error)),
    };
    done.push(Done { began, took, outcome });
    result
}

fn number(value: Option<Vec<u8>>) -> u64 {
    value.map_or(0, |value| String::from_utf8(value).unwrap().parse().unwrap())
}

/// Writes and reads a client's own keys in turn, with pauses.
fn use_store(
    store: &BlockingNamespace,
    worker: &str,
    stop: &AtomicBool,
    rounds: &AtomicU64,
) -> (Vec<Key>, Vec<Done>) {
    let fresh = |at: usize| Key { name: format!("{worker}-{at}"), acknowledged: 0, unsure: None };
    let mut keys: VecDeque<Key> = (0..KEYS).map(fresh).collect();
    let (mut unsure, mut done) = (Vec::new(), Vec::new());
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        count += 1;
        let mut key = keys.pop_front().unwrap();
        let name = key.name.clone().into_bytes();
        match timed(&mut done, || store.put(&name, count.to_string().as_bytes())) {
            Ok(_) => key.acknowledged = count,
            Err(Class::MayBeApplied) => key.unsure = Some(count),
            // It is never applied.
            Err(_) => {}
        }
        if let Ok(found) = timed(&mut done, || store.get(&name)) {
            let found = number(found);
            // Where any node accepts writes, reads may be stale while nodes are unreachable.
            let is_right = key.allows(found) || worker.starts_with(LOOSE) && found < count;
            assert!(is_right, "{} is {found}, not {}", key.name, key.acknowledged);
        }
        if key.unsure.is_some() {
            unsure.push(key);
            key = fresh(KEYS + unsure.len());
        }
        keys.push_back(key);
        rounds.fetch_add(1, Ordering::Relaxed);
        thread::sleep(Duration::from_millis(4));
    }
    unsure.extend(keys);
    (unsure, done)
}

fn client(addresses: &[String], timeout: Duration) -> BlockingClient {
    let connect_timeout = Duration::from_secs(5);
    let options = ClientOptions { timeout, connect_timeout, ..ClientOptions::new(addresses) };
    BlockingClient::connect(options).unwrap()
}

/// The cluster, and the times of the faults.
struct Scenario<'a> {
    hosts: &'a Hosts,
    nodes: Vec<Option<Server>>,
    chapters: Vec<(&'static str, Instant)>,
    /// How many times the clients have written and read a key.
    rounds: &'a AtomicU64,
}

impl Scenario<'_> {
    fn chapter(&mut self, name: &'static str) {
        println!(
            "{:>6.1} s {name}",
            self.chapters.first().map_or(0.0, |it| it.1.elapsed().as_secs_f64())
        );
        self.chapters.push((name, Instant::now()));
    }

    fn node(&self, host: u8) -> &Server {
        self.nodes[usize::from(host)].as_ref().unwrap()
    }

    /// Runs a command that must succeed.
    fn command(&self, arguments: &[&str]) {
        let ran = self.hosts.on(CLIENTS, || self.node(0).cli(arguments));
        let _ = ran.expect_code(0);
    }

    /// Whether a node reports this many members, and no partition moving.
    fn settled(&self, host: u8, members: usize) -> bool {
        self.hosts.on(CLIENTS, || self.node(host).is_settled(members))
    }

    fn status(&self, host: u8) -> Value {
        self.hosts.on(CLIENTS, || self.node(host).status())
    }

    /// Waits until the clients have made several passes over their keys.
    fn wait_for_clients(&self) {
        let wanted = self.rounds.load(Ordering::Relaxed) + 16 * KEYS as u64;
        eventually("the clients work", OVER, || self.rounds.load(Ordering::Relaxed) >= wanted);
    }

    /// Asserts that for this long no node reports any other as down.
    fn assert_no_node_down(&self, time: Duration) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            for host in (0..=JOINER).filter(|host| self.nodes[usize::from(*host)].is_some()) {
                let status = self.status(host);
                let rows = status["nodes"].as_array().unwrap();
                assert!(rows.iter().all(|row| row["gossip"] != "down"), "to {host}: {status}");
            }
            thread::sleep(Duration::from_millis(500));
        }
    }
}

fn setup(hosts: &Hosts, dir: &Path, host: u8, join: &str) -> Setup {
    let at = |port: u16| format!("{}:{port}", hosts.address(host));
    Setup::new(dir.join(format!("node-{host}")))
        .with("shards", "1")
        .with("partition-bits", "7")
        .with("spin", "0s")
        .with("insecure-public", "true")
        .with("cluster-key-file", dir.join(KEY_FILE).to_str().unwrap())
        .with("listen", &at(7301))
        .with("peer-listen", &at(7302))
        .with("admin-listen", &at(7303))
        .with("join", join)
}

fn run_scenario(
    scenario: &mut Scenario<'_>,
    dir: &Path,
    strict: &BlockingNamespace,
    loose: &BlockingNamespace,
) {
    let hosts = scenario.hosts;
    scenario.chapter("calm");
    scenario.wait_for_clients();

    scenario.chapter("a node joins");
    let joining = setup(hosts, dir, JOINER, &scenario.node(0).client.to_string());
    scenario.nodes[usize::from(JOINER)] = Some(hosts.on(JOINER, || joining.start()));
    eventually("the sixth has its share", OVER, || scenario.settled(0, 6));

    scenario.chapter("one is killed");
    let killed = scenario.nodes[1].take().unwrap().kill_nine();
    thread::sleep(Duration::from_secs(3));
    scenario.nodes[1] = Some(hosts.on(1, || killed.start()));
    eventually("it is back", OVER, || scenario.settled(0, 6));

    scenario.chapter("one does not hear another");
    hosts.cut(&[2], &[3]);
    scenario.assert_no_node_down(Duration::from_secs(6));
    hosts.heal();

    scenario.chapter("links flap");
    thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..8 {
                hosts.cut(&[0], &[1, 4]);
                hosts.cut(&[1], &[0]);
                thread::sleep(Duration::from_millis(300));
                hosts.heal();
                thread::sleep(Duration::from_millis(300));
            }
        });
        scenario.assert_no_node_down(Duration::from_secs(5));
    });

    scenario.chapter("two are cut off");
    hosts.part(&[3, 4, WITNESS]);
    let mut refused = 0;
    eventually("the minority refuses", OVER, || {
        refused += 1;
        let put = strict.put(b"of the minority", refused.to_string().as_bytes());
        assert!(put.is_err(), "two of five are no majority");
        put.is_err_and(|error| error.class() == Class::NotStarted)
    });
    // Even if no replica of the key is reachable.
    let anywhere = WriteOptions { primary: Level::None, ..WriteOptions::default() };
    eventually("the minority takes what any may take", OVER, || {
        loose.put_with(b"of the minority", b"1", &anywhere).is_ok()
    });
    scenario.chapter("they are back");
    hosts.heal();
    eventually("nothing moves", OVER, || scenario.settled(0, 6));
    for host in 0..=JOINER {
        let read = |name| {
            let get = ["get", "of the minority", "--ns", name];
            let ran = hosts.on(CLIENTS, || scenario.node(host).cli(&get));
            String::from_utf8(ran.stdout).unwrap()
        };
        eventually("all see what the minority took", OVER, || read(LOOSE) == "1");
        assert_ne!(read(STRICT), refused.to_string(), "what was not started never happens");
    }

    scenario.chapter("one leaves");
    let status = scenario.status(0);
    let leaver = scenario.node(2).client.to_string();
    let row = status["nodes"].as_array().unwrap().iter().find(|row| row["address"] == leaver);
    scenario.command(&["decommission", &row.unwrap()["id"].to_string()]);
    let mut left = scenario.nodes[2].take().unwrap();
    assert_eq!(left.wait(OVER).and_then(|it| it.code()), Some(0), "it hands over, and ends");
    eventually("five are left", OVER, || scenario.settled(0, 5));

    scenario.chapter("calm again");
    scenario.wait_for_clients();
}

/// Prints the latency of requests for each phase.
fn print_times(chapters: &[(&str, Instant)], done: &[Done]) {
    println!("{:26} {:>8} {:>9} {:>9} {:>7}", "", "requests", "p99 ms", "max ms", "errors");
    for (at, (name, begin)) in chapters.iter().enumerate() {
        let is_in = |it: &&Done| {
            it.began >= *begin && chapters.get(at + 1).is_none_or(|next| it.began < next.1)
        };
        let mut times: Vec<f64> =
            done.iter().filter(is_in).map(|it| it.took.as_secs_f64() * 1e3).collect();
        times.sort_by(f64::total_cmp);
        let p99 = times.get(times.len() * 99 / 100).copied().unwrap_or_default();
        let max = times.last().copied().unwrap_or_default();
        let errors = done.iter().filter(is_in).filter(|it| it.outcome.is_err()).count();
        println!("{name:26} {:>8} {p99:>9.1} {max:>9.1} {errors:>7}", times.len());
    }
}

#[test]
#[ignore = "needs root"]
fn acked_writes_survive_network_faults_and_membership_changes() {
    schedule::run_alone();
    let hosts = Hosts::new(WITNESS + 1).unwrap();
    let dir = scratch();
    std::fs::write(dir.path().join(KEY_FILE), "only the members of this test know it").unwrap();
    let founders: Vec<String> =
        (0..INITIAL_NODES).map(|host| format!("{}:7302", hosts.address(host))).collect();
    let nodes: Vec<Option<Server>> = thread::scope(|scope| {
        let start = |host| setup(&hosts, dir.path(), host, &founders.join(",")).start();
        let hosts = &hosts;
        let starting: Vec<_> = (0..INITIAL_NODES)
            .map(|host| scope.spawn(move || hosts.on(host, || start(host))))
            .collect();
        starting.into_iter().map(|it| Some(it.join().unwrap())).chain([None]).collect()
    });
    let rounds = &AtomicU64::new(0);
    let mut scenario = Scenario { hosts: &hosts, nodes, chapters: Vec::new(), rounds };
    eventually("the five know one another", OVER, || scenario.settled(0, 5));
    scenario.command(&["ns", "create", STRICT, "--n", "5"]);
    scenario.command(&["ns", "create", LOOSE, "--mode", "lww", "--n", "3", "--availability", "ap"]);

    let addresses: Vec<String> =
        (0..INITIAL_NODES).map(|host| format!("{}:7301", hosts.address(host))).collect();
    let clients = hosts.on(CLIENTS, || client(&addresses, Duration::from_secs(2)));
    let witness = hosts.on(WITNESS, || client(&addresses[3..], Duration::from_secs(1)));
    let stop = AtomicBool::new(false);
    let used: Vec<(BlockingNamespace, Vec<Key>, Vec<Done>)> = thread::scope(|scope| {
        let (hosts, stop) = (&hosts, &stop);
        let working: Vec<_> = [STRICT, STRICT, LOOSE, LOOSE]
            .into_iter()
            .enumerate()
            .map(|(at, name)| {
                let store = hosts.on(CLIENTS, || clients.namespace(name).unwrap());
                let work = move || {
                    let (keys, done) = use_store(&store, &format!("{name}-{at}"), stop, rounds);
                    (store, keys, done)
                };
                scope.spawn(move || hosts.on(CLIENTS, work))
            })
            .collect();
        let stopper = StopOnDrop(stop);
        let (strict, loose) = hosts.on(WITNESS, || {
            (witness.namespace(STRICT).unwrap(), witness.namespace(LOOSE).unwrap())
        });
        run_scenario(&mut scenario, dir.path(), &strict, &loose);
        drop(stopper);
        working.into_iter().map(|it| it.join().unwrap()).collect()
    });
    let mut all = Vec::new();
    for (store, keys, done) in used {
        all.extend(done);
        hosts.on(CLIENTS, || {
            for key in &keys {
                eventually(&format!("{} is what it was", key.name), OVER, || {
                    store.get(key.name.as_bytes()).is_ok_and(|found| key.allows(number(found)))
                });
            }
        });
    }
    print_times(&scenario.chapters, &all);
}

//! One client of three real processes while one of them is paused, and while one is killed: the
//! latency and errors of its reads and conditional writes.

#![expect(clippy::disallowed_methods, reason = "real processes are paused in real time")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use annulus_net::client::{BlockingClient, BlockingNamespace, ClientOptions, Error, WriteOptions};
use annulus_net::wire::{Class, Condition, Level, Version};

use crate::support::nodes::Nodes;
use crate::support::schedule;
use crate::support::server::{StopOnDrop, eventually, scratch};

/// Time after which the client has detected the fault.
const NOTICED: Duration = Duration::from_secs(1);
/// From then on no request takes longer: a quarter of the pause, and twenty times the usual
/// latency, for hosts that are busy with more than this test (at a load of 8 one write took 857
/// ms).
const SLOW: Duration = Duration::from_secs(1);
const KEYS: usize = 64;

/// A request that succeeded or failed.
struct Done {
    began: Instant,
    took: Duration,
    outcome: Result<(), Error>,
}

fn done<T>(outcomes: &mut Vec<Done>, run: impl FnOnce() -> Result<T, Error>) -> Option<T> {
    let began = Instant::now();
    let (value, outcome) = match run() {
        Ok(value) => (Some(value), Ok(())),
        Err(error) => (None, Err(error)),
    };
    outcomes.push(Done { began, took: began.elapsed(), outcome });
    value
}

fn key(number: usize) -> Vec<u8> {
    format!("key-{number}").into_bytes()
}

/// Reads the keys in turn.
fn read_until(keys: &BlockingNamespace, stop: &AtomicBool) -> Vec<Done> {
    let mut outcomes = Vec::new();
    for number in (0..KEYS).cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
        let value = done(&mut outcomes, || keys.get(&key(number)));
        assert_ne!(value, Some(None), "all keys are there");
    }
    outcomes
}

/// Writes the keys in turn, on condition that each has the last known version.
fn write_until(
    keys: &BlockingNamespace,
    versions: &mut Vec<(usize, Version)>,
    stop: &AtomicBool,
) -> Vec<Done> {
    let mut outcomes = Vec::new();
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        count += 1;
        let at = count % versions.len();
        let (number, version) = versions[at];
        let condition = Condition::IfVersion(version);
        // So that a write with an unknown outcome does not delay the others for long.
        let timeout = Some(NOTICED);
        let level = Level::Quorum;
        let options = WriteOptions { condition, level, timeout, ..WriteOptions::default() };
        let value = count.to_string();
        let put = || keys.put_with(&key(number), value.as_bytes(), &options);
        match done(&mut outcomes, put) {
            Some(written) => versions[at].1 = written.version,
            // It may still be applied when its node resumes: the key's version is unknown from here
            // on.
            None => drop(versions.swap_remove(at)),
        }
    }
    outcomes
}

/// Runs reads and conditional writes during `inject_fault`, which returns when it began.
fn under_load(
    keys: &BlockingNamespace,
    versions: &mut Vec<(usize, Version)>,
    inject_fault: impl FnOnce() -> Instant,
) {
    let stop = AtomicBool::new(false);
    let (began, reads, writes) = thread::scope(|scope| {
        let reader = scope.spawn(|| read_until(keys, &stop));
        let writer = scope.spawn(|| write_until(keys, versions, &stop));
        let stopper = StopOnDrop(&stop);
        thread::sleep(Duration::from_millis(1_000));
        let began = inject_fault();
        drop(stopper);
        (began, reader.join().unwrap(), writer.join().unwrap())
    });
    for (what, outcomes) in [("reads", &reads), ("writes", &writes)] {
        let first =
            outcomes.iter().filter(|it| it.began < began + NOTICED && it.began + it.took > began);
        let later = outcomes.iter().filter(|it| it.began >= began + NOTICED);
        println!(
            "{what}: {} in all; slowest {:?} at first, {:?} later; errors {:?}",
            outcomes.len(),
            first.map(|it| it.took).max(),
            later.clone().map(|it| it.took).max(),
            outcomes
                .iter()
                .filter_map(|it| it
                    .outcome
                    .as_ref()
                    .err()
                    .map(|error| (it.began.saturating_duration_since(began), error)))
                .collect::<Vec<_>>()
        );
        for it in later {
            assert!(it.took < SLOW, "{what}: {:?} after {:?}", it.took, it.began - began);
        }
    }
    assert!(reads.iter().all(|it| it.outcome.is_ok()), "no read fails");
    // The write in progress may have been applied before its node stopped responding; then it is
    // unknown which write created the new version.
    let failed: Vec<&Error> = writes.iter().filter_map(|it| it.outcome.as_ref().err()).collect();
    assert!(failed.len() <= 1, "{failed:?}");
    assert!(failed.iter().all(|error| error.class() == Class::MayBeApplied), "{failed:?}");
}

/// Number of reads that clients sent to a node.
fn gets(nodes: &Nodes, node: u16) -> u64 {
    let options = ClientOptions {
        timeout: Duration::from_secs(10),
        ..ClientOptions::new([nodes.client_address(node).to_string()])
    };
    let stats = BlockingClient::connect(options).unwrap().stats().unwrap();
    let stats: serde_json::Value = serde_json::from_str(&stats).unwrap();
    stats["counters"]["gets"].as_u64().unwrap()
}

#[test]
#[ignore = "measures real time"]
fn paused_or_killed_node_fails_at_most_the_in_flight_write() {
    schedule::run_alone();
    let dir = scratch();
    let nodes = Nodes::start(&dir.path().join("dev"), 3);
    let _ = nodes.cli(1, &["status", "--wait"]).expect_code(0);
    // The client is configured with one node, the one that is paused, and learns of the others from
    // its HELLO reply.
    let options = ClientOptions {
        timeout: Duration::from_secs(5),
        ..ClientOptions::new([nodes.client_address(2).to_string()])
    };
    let client = BlockingClient::connect(options).unwrap();
    let keys = client.namespace("default").unwrap();
    let mut versions: Vec<(usize, Version)> =
        (0..KEYS).map(|number| (number, keys.put(&key(number), b"0").unwrap().version)).collect();
    let is_used_again = |node: u16| {
        let before = gets(&nodes, node);
        eventually("it is used again", Duration::from_secs(20), || gets(&nodes, node) > before);
    };
    under_load(&keys, &mut versions, || {
        let began = Instant::now();
        nodes.signal(2, libc::SIGSTOP);
        thread::sleep(Duration::from_secs(4));
        nodes.signal(2, libc::SIGCONT);
        is_used_again(2);
        began
    });
    under_load(&keys, &mut versions, || {
        let began = Instant::now();
        nodes.kill_nine(3);
        thread::sleep(Duration::from_secs(3));
        nodes.restart(3);
        is_used_again(3);
        began
    });
}

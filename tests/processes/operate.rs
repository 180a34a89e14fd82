//! What operators do every day: take a node away for a while, change options, see what is going on.

#![expect(clippy::disallowed_methods, reason = "processes take real time")]

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_net::client::{BlockingClient, ClientOptions, ReadOptions};
use serde_json::Value;

use crate::support::nodes::Nodes;
use crate::support::server::{Setup, StopOnDrop, eventually, scratch};

const SERVE: [&str; 2] = ["--partition-bits=8", "--replace-after=3s"];

fn state_of(nodes: &Nodes, id: u32) -> Option<String> {
    let status = nodes.cli(1, &["status", "--json"]).expect_code(0).json();
    let rows = status["nodes"].as_array().unwrap();
    let row = rows.iter().find(|row| row["id"] == id)?;
    Some(row["state"].as_str().unwrap().to_owned())
}

#[test]
#[ignore = "slow"]
fn drained_node_fails_no_request_and_is_not_replaced() {
    let dir = scratch();
    let nodes = Nodes::start_with(&dir.path().join("dev"), 4, &[], &SERVE);
    let _ = nodes.cli(1, &["status", "--wait"]).expect_code(0);
    for (name, availability) in [("sloppy", "ap"), ("strict", "cp")] {
        let create = ["ns", "create", name, "--mode", "lww", "--availability", availability];
        let _ = nodes.cli(1, &create).expect_code(0);
    }
    let (stop, done) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for (worker, namespace) in ["default", "default", "sloppy", "strict"].iter().enumerate() {
            let addresses = [1, 2, 3].map(|node| nodes.client_address(node).to_string());
            let (stop, done) = (&stop, &done);
            scope.spawn(move || {
                let options = ClientOptions {
                    timeout: Duration::from_secs(20),
                    ..ClientOptions::new(addresses)
                };
                let client = BlockingClient::connect(options).unwrap();
                let keys = client.namespace(namespace).unwrap();
                for number in 0u64.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let key = format!("{worker}-{}", number % 500);
                    let written = keys.put(key.as_bytes(), &number.to_le_bytes()).unwrap();
                    let read = keys.read(key.as_bytes(), &ReadOptions::default()).unwrap();
                    // In `ap`, the fourth node may count as a fallback replica. The write and the
                    // read then need not have a replica in common.
                    let overlaps =
                        *namespace == "default" || written.primary + read.primaries_read > 3;
                    assert!(overlaps || *namespace == "sloppy", "{written:?} {read:?}");
                    if overlaps {
                        let values: Vec<_> = read.values.iter().map(|it| &it.value).collect();
                        assert_eq!(values, [&number.to_le_bytes()], "{written:?} {read:?}");
                    }
                    done.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        eventually("requests are served", Duration::from_secs(30), || {
            done.load(Ordering::Relaxed) > 200
        });
        // The replicas of a new cluster are incomplete at first, so the drain would be refused.
        eventually("the cluster is healthy", Duration::from_secs(60), || {
            nodes.cli(1, &["status", "--json"]).json()["health"]["state"] == "healthy"
        });
        let _ = nodes.cli(1, &["drain", "3", "--for", "1h"]).expect_code(0);
        eventually("the node has stopped", Duration::from_secs(20), || {
            state_of(&nodes, 3).as_deref() == Some("down")
        });
        // Longer than a node that is simply down is waited for.
        std::thread::sleep(Duration::from_secs(6));
        assert_eq!(state_of(&nodes, 3).as_deref(), Some("down"));
        nodes.restart(3);
        eventually("it is back", Duration::from_secs(30), || {
            state_of(&nodes, 3).as_deref() == Some("up")
        });
    });
    // The announced stop is over.
    std::thread::sleep(Duration::from_secs(3));
    nodes.kill_nine(3);
    eventually("it is replaced", Duration::from_secs(60), || {
        state_of(&nodes, 3).is_none_or(|state| state == "replaced")
    });
    let refusal = nodes.cli(1, &["drain", "9", "--for", "1h"]).expect_code(1).stderr;
    assert!(refusal.contains("node 9 is not a member"), "{refusal}");
}

#[test]
fn options_change_at_run_time_and_on_reload() {
    let dir = scratch();
    let file = dir.path().join("annulus.toml");
    fs::write(&file, "request-timeout = \"7s\"\nfilter-bits = 12\n").unwrap();
    let node = Setup::new(dir.path().join("a")).with("config", file.to_str().unwrap()).start();
    let show =
        |name: &str| node.cli(&["config", "show", name]).expect_code(0).text().trim().to_owned();
    assert_eq!((show("request-timeout").as_str(), show("idle-timeout").as_str()), ("7s", "0s"));

    let _ = node.cli(&["config", "set", "idle-timeout", "300ms"]).expect_code(0);
    assert_eq!(show("idle-timeout"), "300ms");
    let client = node.client();
    std::thread::sleep(Duration::from_millis(1_500));
    let welcome = client.namespace("default").and_then(|keys| keys.put(b"k", b"v"));
    assert!(welcome.is_ok(), "the driver connects again: {welcome:?}");
    let _ = node.cli(&["config", "set", "log-level", "debug", "--all"]).expect_code(0);
    let refusal = node.cli(&["config", "set", "memory", "1GiB"]).expect_code(2).stderr;
    assert!(
        refusal.contains("`memory` cannot be changed at run time") && refusal.contains("log-level"),
        "{refusal}"
    );

    fs::write(&file, "request-timeout = \"9s\"\nfilter-bits = 14\n").unwrap();
    node.signal(libc::SIGHUP);
    eventually("the file is read again", Duration::from_secs(10), || {
        show("request-timeout") == "9s"
    });
    assert_eq!(show("idle-timeout"), "0s", "what was set by hand is over");
    node.await_log("filter-bits");
    fs::write(&file, "request-timeout = \"soon\"\n").unwrap();
    node.signal(libc::SIGHUP);
    eventually("a mistake is told", Duration::from_secs(10), || {
        node.stderr().contains("cannot reload the configuration")
    });
    assert_eq!(show("request-timeout"), "9s");
}

#[test]
#[ignore = "slow"]
fn largest_namespace_and_hottest_key_are_reported() {
    let dir = scratch();
    let node = Setup::new(dir.path().join("a")).with("shards", "2").start();
    let _ = node.cli(&["ns", "create", "photos"]).expect_code(0);
    let client = node.client();
    let (keys, photos) =
        (client.namespace("default").unwrap(), client.namespace("photos").unwrap());
    for number in 0..300u32 {
        photos.put(&number.to_le_bytes(), &[7; 10_000]).unwrap();
        keys.put(format!("user:{number}").as_bytes(), b"x").unwrap();
    }
    photos.delete(&7u32.to_le_bytes()).unwrap();
    (0..600).for_each(|_| assert!(keys.get(b"user:7").unwrap().is_some()));
    let row = |name: &str| -> Value {
        let stats = node.stats();
        let rows = stats["namespaces"].as_array().unwrap();
        rows.iter().find(|row| row["name"] == name).unwrap().clone()
    };
    eventually("all of it is counted", Duration::from_secs(30), || {
        let (photos, keys) = (row("photos"), row("default"));
        photos["keys"] == 299 && photos["bytes"] == 299 * 10_004 && keys["keys"] == 300
    });
    assert_eq!(
        (row("photos")["writes"].as_u64(), row("default")["gets"].as_u64()),
        (Some(301), Some(600))
    );
    assert!(row("default")["p99_us"].as_f64().unwrap() > 1.0);

    // `hot` covers only the last seconds, and the wait above may have taken longer.
    (0..600).for_each(|_| assert!(keys.get(b"user:7").unwrap().is_some()));
    let hot = node.cli(&["hot", "--json"]).expect_code(0).json();
    assert_eq!(hot["keys"][0]["key_base64"], "dXNlcjo3", "{hot}");
    let shown = node.cli(&["hot"]).expect_code(0);
    assert!(shown.text().lines().nth(1).unwrap().starts_with("user:7"), "{}", shown.text());
    let top = node.cli(&["top", "--interval", "200ms"]).expect_code(0);
    assert!(top.text().contains("photos") && top.text().contains("1 node,"), "{}", top.text());
    let (status, cluster) = node.http("GET /cluster HTTP/1.1\r\nHost: localhost\r\n\r\n");
    assert!(status == 200 && cluster.contains("\"ready\":\"ready\""), "{cluster}");
}

//! A program that sets no option gets exact answers, and the other modes refuse what they cannot make exact.

use std::net::SocketAddr;
use std::time::Duration;

use annulus_net::client::{BatchOperation, BlockingNamespace, Error, WriteOptions};
use annulus_net::wire::Status;
use annulus_net::wire::fields::Condition;
use annulus_net::wire::hello::{Hello, Mode};

use crate::redis::Client;
use crate::support::nodes::{Nodes, free_ports};
use crate::support::raw::{self, Raw};
use crate::support::server::{CommandOutput, Setup, create_namespace, eventually, scratch};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn put_if_absent(store: &BlockingNamespace, key: &[u8]) -> Result<(), Error> {
    let options = WriteOptions { condition: Condition::IfAbsent, ..WriteOptions::default() };
    store.put_with(key, b"first", &options).map(drop)
}

#[track_caller]
fn assert_refused(result: Result<(), Error>) {
    let Err(Error::Refused { status: Status::BAD_REQUEST, message, .. }) = &result else {
        panic!("{result:?}")
    };
    assert!(message.contains("--mode linearizable"), "{message}");
}

fn mode_of(listed: CommandOutput, name: &str) -> String {
    let listed = listed.expect_code(0).json();
    let row =
        listed["namespaces"].as_array().unwrap().iter().find(|it| it["name"] == name).unwrap();
    format!("{} {}", row["mode"].as_str().unwrap(), row["availability"].as_str().unwrap())
}

#[test]
fn cluster_refuses_only_the_conditions_that_it_cannot_make_exact() {
    let (dir, port) = (scratch(), free_ports(3, 10));
    let redis = format!("--redis-listen=127.0.0.1:{port}");
    let nodes = Nodes::start_with(dir.path(), 3, &[], &["--partition-bits=8", &redis]);
    for line in
        ["cache --w one", "carts --mode siblings", "single --mode lww --n 1", "redis-1 --mode lww"]
    {
        create_namespace(|| nodes.cli(1, &words(&format!("ns create {line}"))));
    }
    let _ = nodes.cli(1, &["status", "--wait"]).expect_code(0);
    let mode = |name| mode_of(nodes.cli(1, &["ns", "list", "--json"]), name);
    assert_eq!(
        ["default", "cache", "carts"].map(mode),
        ["linearizable cp", "lww cp", "siblings cp"]
    );

    for name in ["default", "single"] {
        put_if_absent(&nodes.namespace(1, name), b"seat").unwrap();
        let second = put_if_absent(&nodes.namespace(2, name), b"seat");
        assert!(matches!(second, Err(Error::ConditionFailed { .. })), "{second:?}");
    }
    let (cache, carts) = (nodes.namespace(2, "cache"), nodes.namespace(3, "carts"));
    assert_refused(put_if_absent(&cache, b"seat"));
    assert_refused(put_if_absent(&carts, b"seat"));
    assert_refused(cache.update(b"seat", |_| Some(b"1".to_vec())).map(drop));
    assert_eq!((cache.get(b"seat").unwrap(), carts.get(b"seat").unwrap()), (None, None));
    for value in [b"1", b"2"] {
        carts.update(b"merged", |_| Some(value.to_vec())).unwrap();
    }
    assert_eq!(carts.get(b"merged").unwrap().unwrap(), b"2");

    for (name, store) in [("cache", &cache), ("carts", &carts)] {
        for value in ["old", "new"] {
            let line = format!("{{\"key\":\"k\",\"value\":\"{value}\"}}\n");
            let arguments = ["import", "-", "--if-absent", "--ns", name];
            let _ = nodes.cli_with_input(1, &arguments, line.as_bytes()).expect_code(0);
        }
        assert_eq!(store.get(b"k").unwrap().unwrap(), b"old");
    }

    let mut redis = Client::new(SocketAddr::from(([127, 0, 0, 1], port)));
    redis.expect_replies("INCR n|SELECT 1|SET k 1 EX 100|MSET a 1 b 2", ":1|+OK|+OK|+OK");
    assert_eq!(mode("redis-0"), "linearizable cp");
    let refused = "INCR k|SET k 2 NX|SET c 2 XX|SETNX k 2|GETSET k 2|EXPIRE k 9|HSET h a 1|WATCH k|RENAME k c|\
        EVAL \"redis.call('set',KEYS[1],2)\" 1 k";
    for command in refused.split('|') {
        let reply = redis.line(command);
        assert!(
            reply.starts_with("-ERR") && reply.contains("--mode linearizable"),
            "{command}: {reply}"
        );
    }
    let aborted = "-EXECABORT Transaction discarded because of previous errors.";
    redis.expect_replies("MULTI|SET k 2|EXEC", &format!("+OK|+QUEUED|{aborted}"));
    redis.expect_replies("EVAL \"return redis.call('get',KEYS[1])\" 1 k|EXISTS c h", "$1|1|:0");
    redis.expect_replies("MULTI|GET k|DEL k", "+OK|+QUEUED|+QUEUED");
    assert!(redis.line("EXEC").contains("--mode linearizable"));
    redis.expect_replies("MULTI|DEL k|HSET k a 1|EXEC", "+OK|+QUEUED|+QUEUED|*2|:1|:1");
    redis.expect_replies("DEL k a c|GET b|DBSIZE", ":2|$1|2|:1");
}

#[test]
fn connected_clients_follow_each_conversion_of_default() {
    let dir = scratch();
    let nodes = Nodes::start_with(dir.path(), 3, &[], &["--partition-bits=8"]);
    let _ = nodes.cli(1, &["status", "--wait"]).expect_code(0);
    let store = nodes.namespace(2, "default");
    for (name, mode) in [("lww", Mode::Lww), ("linearizable", Mode::Linearizable)] {
        store.put(b"old", b"v").unwrap();
        let _ = nodes.cli(1, &["ns", "truncate", "default", "--mode", name]).expect_code(0);
        store.put(b"new", name.as_bytes()).unwrap();
        assert_eq!((store.get(b"old").unwrap(), store.mode()), (None, mode));
        assert_eq!(put_if_absent(&store, b"seat").is_ok(), mode == Mode::Linearizable);

        // A small client never looks up the ID of `default`.
        let (mut connection, _) = Raw::greeted(nodes.client_address(3), &Hello::default()).unwrap();
        eventually("ID 0 leads to the new key", Duration::from_secs(20), || {
            connection.send(1, &raw::get(b"new")).unwrap();
            connection.frame().unwrap().unwrap().status() == Status::OK
        });
    }
}

#[test]
fn backup_of_an_lww_default_restores_into_a_new_or_a_converted_one() {
    let dir = scratch();
    let [source, fresh, truncated] =
        ["a", "b", "c"].map(|it| Setup::new(dir.path().join(it)).start());
    let target = dir.path().join("backups").display().to_string();
    let _ = source.cli(&words("ns truncate default --mode lww")).expect_code(0);
    let _ =
        source.cli(&words("ns set default --availability ap --ttl 1d --changes 1h")).expect_code(0);
    let _ = source.cli(&words("put key value")).expect_code(0);
    let _ = source.cli(&["backup", &target]).expect_code(0);
    let _ = truncated.cli(&words("ns truncate default")).expect_code(0);
    for (server, mode) in [(&fresh, "lww ap"), (&truncated, "linearizable cp")] {
        let _ = server.cli(&["restore", &target]).expect_code(0);
        assert_eq!(server.namespace().get(b"key").unwrap().unwrap(), b"value");
        assert_eq!(mode_of(server.cli(&words("ns list --json")), "default"), mode);
    }
    let listed = fresh.cli(&words("ns list --json")).json();
    assert_eq!(listed["namespaces"][0]["ttl_ms"], 86_400_000);
    assert_eq!(listed["changes_ms"]["default"], 3_600_000);
}

/// Each of these deletes holds a task while it reads the siblings, and a shard has fewer tasks.
#[test]
fn burst_of_sibling_deletes_ends() {
    let dir = scratch();
    let nodes = Nodes::start_with(dir.path(), 3, &[], &["--partition-bits=8"]);
    create_namespace(|| nodes.cli(1, &words("ns create carts --mode siblings")));
    let stores = Vec::from_iter((0..10).map(|_| nodes.namespace(1, "carts")));
    std::thread::scope(|scope| {
        for (client, store) in stores.iter().enumerate() {
            scope.spawn(move || {
                let mut deletes = Vec::from_iter((0..1000).map(|number| BatchOperation::Delete {
                    key: format!("{client}-{number}").into_bytes(),
                    options: WriteOptions::default(),
                }));
                eventually("all keys are deleted", Duration::from_mins(1), || {
                    let mut results = store.batch(&deletes, None).into_iter();
                    deletes.retain(|_| results.next().unwrap().is_err());
                    deletes.is_empty()
                });
            });
        }
    });
}

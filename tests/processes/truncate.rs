//! `annulus ns truncate` with real processes: drivers that stay connected, permissions and restarts.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use annulus_engine::model::NamespaceId;
use annulus_net::client::{
    Access, BlockingClient, BlockingNamespace, ClientOptions, Context, Error, ReadOptions,
    ScanOptions, WriteOptions,
};
use annulus_net::wire::Status;
use annulus_net::wire::fields::{Condition, Level, OperationFlags};
use annulus_net::wire::hello::Hello;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::request::Outgoing;
use serde_json::Value;

use crate::support::nodes::Nodes;
use crate::support::raw::{self, Raw};
use crate::support::server::{Setup, eventually, scratch};

/// Truncates a namespace, and returns its new ID.
fn truncate(client: &BlockingClient, name: &str) -> Result<NamespaceId, Error> {
    let reply = client.admin("ns.truncate", &format!("{{\"name\":\"{name}\"}}"), None)?;
    let id = serde_json::from_str::<Value>(&reply).unwrap()["id"].as_u64().unwrap();
    Ok(NamespaceId(u32::try_from(id).unwrap()))
}

fn count(store: &BlockingNamespace) -> usize {
    store.scan(ScanOptions::default()).map(Result::unwrap).count()
}

fn options(address: impl ToString) -> ClientOptions {
    ClientOptions { timeout: Duration::from_secs(30), ..ClientOptions::new([address.to_string()]) }
}

#[test]
fn earlier_ids_reach_current_records_also_after_a_restart() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("shards", "2").start();
    let (client, store) = (server.client(), server.namespace());
    let _ = server.cli(&["ns", "create", "other", "--ttl", "1d"]).expect_code(0);
    let other = client.namespace("other").unwrap();
    let hashed = WriteOptions { flags: OperationFlags::HASHED, ..WriteOptions::default() };
    let mut ids = vec![NamespaceId(0)];
    for round in 0..40u8 {
        store.put(&[round], b"v").unwrap();
        store.put_with(&[round.wrapping_mul(67); 8], b"v", &hashed).unwrap();
        assert_eq!(count(&store), 2);
        truncate(&client, "other").unwrap();
        other.put(b"k", b"stays").unwrap();
        ids.push(truncate(&client, "default").unwrap());
        assert_eq!((store.get(&[round]).unwrap(), count(&store), count(&other)), (None, 0, 1));
    }
    store.put(b"k", b"v").unwrap();
    let server = server.kill_nine().start();
    assert_eq!(count(&server.namespace()), 1);
    let (mut connection, _) = Raw::greeted(server.client, &Hello::default()).unwrap();
    let mut status_under = |id| {
        let Outgoing::Operation(get @ Operation::Get(_)) = raw::get(b"k") else { unreachable!() };
        connection.send(1, &Outgoing::Operation(get.with_namespace(id))).unwrap();
        connection.frame().unwrap().unwrap().status()
    };
    assert!(ids.iter().all(|id| status_under(*id) == Status::OK));
    assert_eq!(status_under(NamespaceId(ids[40].0 + 8)), Status::NO_NAMESPACE);
    let listed = server.cli(&["ns", "list", "--json"]).expect_code(0).json();
    let rows = &listed["namespaces"];
    assert_eq!((&rows[0]["id"], &rows[1]["ttl_ms"]), (&ids[40].0.into(), &86_400_000.into()));
    let _ = server.cli(&["ns", "truncate", "default,typo"]).expect_code(1);
    assert_eq!(count(&server.namespace()), 1);
    let _ = server.cli(&["ns", "truncate", "default,other"]).expect_code(0);
    assert_eq!(count(&server.namespace()), 0);
}

#[test]
fn pre_truncation_context_or_version_replaces_no_new_value() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).start();
    let _ = server.cli(&["ns", "create", "carts", "--mode", "siblings"]).expect_code(0);
    let client = server.client();
    let carts = client.namespace("carts").unwrap();
    let read = || carts.read(b"k", &ReadOptions::default()).unwrap();
    let put = |key: &[u8], context: &Option<Context>| {
        carts.put_with(key, b"v", &WriteOptions { context: context.clone(), ..Default::default() })
    };
    let version = carts.put(b"k", b"old").unwrap().version;
    let before = read().context;
    for truncations in [1, 70] {
        (0..truncations).for_each(|_| _ = truncate(&client, "carts").unwrap());
        carts.put(b"k", b"new").unwrap();
        put(b"k", &before).unwrap();
        assert_eq!(read().values.len(), 2);
        put(b"k", &read().context).unwrap();
        assert_eq!(read().values.len(), 1);
        if truncations == 1 {
            let refused = put(b"other key", &before);
            assert!(matches!(refused, Err(Error::Refused { status: Status::BAD_CONTEXT, .. })));
        }
    }
    let condition = Condition::IfVersion(version);
    let stale = carts.put_with(b"k", b"v", &WriteOptions { condition, ..Default::default() });
    assert!(matches!(stale, Err(Error::ConditionFailed { .. })), "{stale:?}");
}

#[test]
fn truncation_needs_govern_and_keeps_all_permissions() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).start();
    let _ = server.cli(&["ns", "create", "carts"]).expect_code(0);
    let admin = server.cli(&["user", "add", "ann", "--admin"]).expect_code(0);
    let connect = |login: &str| {
        let access = Access { tls: None, login: Some(login.trim_end().parse().unwrap()) };
        BlockingClient::connect_with(options(server.client), access).unwrap()
    };
    let add = |arguments: &str| {
        let mut command = std::process::Command::new(crate::support::server::binary());
        command.args(arguments.split(' ')).args(["--addr", &server.client.to_string()]);
        let output = command.env("ANNULUS_LOGIN", admin.text().trim_end()).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let shop = add("user add shop --read carts --write carts");
    let janitor = connect(&add("user add janitor --govern carts"));
    let connected = connect(&shop).namespace("carts").unwrap();
    let is_denied = |error| matches!(error, Error::Refused { status: Status::DENIED, .. });
    for _ in 0..3 {
        connected.put(b"k", b"v").unwrap();
        assert!(is_denied(truncate(&connect(&shop), "carts").unwrap_err()));
        assert!(is_denied(truncate(&janitor, "carts,default").unwrap_err()));
        assert!(is_denied(janitor.namespace("carts").unwrap().get(b"k").unwrap_err()));
        assert_eq!(count(&connected), 1);
        truncate(&janitor, "carts").unwrap();
        assert_eq!(count(&connect(&shop).namespace("carts").unwrap()), 0);
    }
}

#[test]
fn truncation_under_load_causes_no_error_or_lost_write() {
    let dir = scratch();
    let nodes = Nodes::start_with(dir.path(), 3, &[], &["--partition-bits=8", "--shards=2"]);
    let _ = nodes.cli(1, &["status", "--wait"]).expect_code(0);
    let _ = nodes.cli(1, &["ns", "create", "locks", "--mode", "linearizable"]).expect_code(0);
    // Each partition of a new cluster accepts linearizable writes once its replicas have met.
    let (locks, all) =
        (nodes.namespace(1, "locks"), WriteOptions { level: Level::All, ..Default::default() });
    for key in 0..400u16 {
        eventually("all replicas vote", Duration::from_secs(60), || {
            locks.put_with(&key.to_le_bytes(), b"v", &all).is_ok()
        });
    }
    // Twice the number of finished truncations, plus one while another is under way.
    let (phase, checked, is_over) = (AtomicU64::new(0), AtomicU64::new(0), AtomicBool::new(false));
    let work = |node: u16, name: &str| {
        let store = BlockingClient::connect(options(nodes.client_address(node))).unwrap();
        let (store, mut last) = (store.namespace(name).unwrap(), None);
        for number in (0u64..).take_while(|_| !is_over.load(SeqCst)) {
            let (key, began) = (format!("{node}-{number}").into_bytes(), phase.load(SeqCst));
            store.put(&key, b"v").unwrap();
            let (written, is_found) = (phase.load(SeqCst), store.get(&key).unwrap().is_some());
            if began % 2 == 0 && began == phase.load(SeqCst) {
                assert!(is_found, "{name}: a write between two truncations was lost");
                checked.fetch_add(1, SeqCst);
            }
            if let Some((old, _)) = last.take_if(|(_, at): &mut (Vec<u8>, u64)| began >= *at + 3) {
                assert_eq!(store.get(&old).unwrap(), None, "{name}: an old value was returned");
            }
            last.get_or_insert((key, written));
        }
    };
    std::thread::scope(|scope| {
        let writers = [(1, "default"), (2, "locks"), (3, "default"), (3, "locks")]
            .map(|(node, name)| scope.spawn(move || work(node, name)));
        let mut failure = None;
        for round in 0..15 {
            let wanted = checked.load(SeqCst) + 8;
            eventually("the writers go on", Duration::from_secs(120), || {
                checked.load(SeqCst) >= wanted || writers.iter().any(|it| it.is_finished())
            });
            phase.fetch_add(1, SeqCst);
            let ran = nodes.cli(round % 3 + 1, &["ns", "truncate", "default,locks"]);
            phase.fetch_add(1, SeqCst);
            failure = failure.or((ran.code != 0).then_some(ran));
        }
        is_over.store(true, SeqCst);
        assert!(failure.is_none(), "{failure:?}");
    });
}

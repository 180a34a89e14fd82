//! `annulus import` from Redis: snapshots that real servers wrote, and running servers if `redis-server` is on `PATH`.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flate2::write::GzEncoder;
use serde_json::{Value, json};

use crate::support::nodes::free_ports;
use crate::support::server::{
    CommandOutput, Server, Setup, StopOnDrop, binary, eventually, plain_command, run_with_input,
    scratch,
};

const PATIENCE: Duration = Duration::from_secs(60);

/// Sends inline commands, separated by `|`, and returns the replies with spaces instead of line ends.
fn converse(mut stream: impl Read + Write, commands: &str) -> String {
    let request = format!("{}\r\nQUIT\r\n", commands.replace('|', "\r\n"));
    stream.write_all(request.as_bytes()).unwrap();
    let mut replies = Vec::new();
    stream.read_to_end(&mut replies).unwrap();
    let replies = replies.escape_ascii().to_string().replace("\\r\\n", " ");
    replies.strip_suffix(" +OK ").unwrap_or(&replies).to_owned()
}

/// A node with a Redis port.
struct Target {
    server: Server,
    redis: String,
}

impl Target {
    fn start(dir: &Path) -> Target {
        let redis = format!("127.0.0.1:{}", free_ports(1, 1));
        let setup = Setup::new(dir.join("data")).with("shards", "1");
        let setup = setup.with("redis-listen", &redis).with("value-size-max", "64KiB");
        Target { server: setup.start(), redis }
    }

    fn send(&self, commands: &str) -> String {
        converse(TcpStream::connect(&self.redis).unwrap(), commands)
    }

    fn import(&self, source: &str, options: &[&str]) -> CommandOutput {
        self.server.cli(&[&["import", source], options].concat())
    }

    fn namespaces(&self) -> Vec<Value> {
        let listed = self.server.cli(&["ns", "list", "--json"]).expect_code(0).json();
        listed["namespaces"].as_array().unwrap().clone()
    }

    /// Checks the import of the keys that `tests/fuzz/write-rdb.sh` writes.
    fn assert_fixture_was_imported(&self, ran: CommandOutput) {
        let ran = ran.expect_code(1);
        let summary = ran.json();
        assert_eq!(summary["namespaces"], json!({ "redis-0": 15, "redis-15": 1 }), "{ran:?}");
        assert_eq!((&summary["failed"], &summary["field_ttls_dropped"]), (&json!(0), &json!(2)));
        let counts = json!({
            "list": 1, "set": 3, "zset": 2, "stream": 1,
            "key_size": 2, "value_size": 1, "hash_prefix": 1, "database": 1,
        });
        for (reason, count) in counts.as_object().unwrap() {
            assert_eq!(summary["skipped_by_reason"][reason], *count, "{reason}: {ran:?}");
        }
        for text in ["skipped 3 keys of type set", "database 0, key `set:int`", "`table-ttl`"] {
            assert!(ran.stderr.contains(text), "{ran:?}");
        }
        assert_eq!(
            self.send(
                "GET int16|GET \"\\xff\\x00\\n\"|HGET packed b|HLEN packed|HGET table-ttl c|\
                 PTTL plain|EXISTS expired|SELECT 15|GET plain"
            ),
            "$6 -32768 $4 \\x00\\xfe  $5 -4096 :8 $1 3 :-1 :0 +OK $7 fifteen"
        );
        for key in ["expiring", "packed"] {
            let time: i64 = self.send(&format!("PEXPIRETIME {key}"))[1..].parse().unwrap();
            assert!((4_102_444_740_000..=4_102_444_800_001).contains(&time), "{time}");
        }
    }
}

fn fixture(name: &str) -> String {
    format!("{}/tests/fuzz/corpus/rdb/{name}", env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn snapshots_are_imported_from_files_and_gzipped_pipes() {
    let dir = scratch();
    let target = Target::start(dir.path());
    // Keys without a TTL must not receive this one.
    let _ = target.server.cli(&["ns", "create", "redis-0", "--ttl", "1h"]).expect_code(0);
    target.assert_fixture_was_imported(target.import(&fixture("redis-8.8.rdb"), &[]));
    assert_eq!(target.send("PEXPIRETIME expiring|FLUSHALL"), ":4102444800000 +OK");
    let mut gzip = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&fs::read(fixture("valkey-9.1.rdb")).unwrap()).unwrap();
    let piped = target.server.cli_with_input(&["import", "-"], &gzip.finish().unwrap());
    assert_eq!(piped.json()["expired"], 1);
    target.assert_fixture_was_imported(piped);
}

#[test]
fn import_creates_databases_as_the_redis_port_does() {
    let dir = scratch();
    let target = Target::start(dir.path());
    let ran = target.import(&fixture("redis-8.8.rdb"), &["--db", "16=redis-1", "--strict"]);
    assert_eq!(ran.expect_code(0).json()["namespaces"], json!({ "redis-1": 1 }));
    assert_eq!(target.send("SET k v|SELECT 1|GET plain"), "+OK +OK $7 sixteen");
    let settings = |name: &str| {
        let mut found = target.namespaces().into_iter().find(|it| it["name"] == name).unwrap();
        (found["name"], found["id"]) = (Value::Null, Value::Null);
        found
    };
    assert_eq!(settings("redis-1"), settings("redis-0"));
}

#[test]
fn import_of_a_database_without_keys_warns() {
    let dir = scratch();
    let target = Target::start(dir.path());
    let ran = target.import(&fixture("redis-8.8.rdb"), &["--db", "7"]).expect_code(0);
    assert!(ran.stderr.contains("the selected databases contain no keys"), "{ran:?}");
}

#[test]
fn refused_snapshots_store_nothing() {
    let dir = scratch();
    let target = Target::start(dir.path());
    let intact = fixture("redis-8.8.rdb");
    let mut bytes = fs::read(&intact).unwrap();
    let (cut, changed) = (dir.path().join("cut"), dir.path().join("changed"));
    fs::write(&cut, &bytes[..bytes.len() - 9]).unwrap();
    let empty = dir.path().join("empty.rdb");
    fs::write(&empty, "").unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&changed, &bytes).unwrap();
    for (source, options, reason) in [
        (cut.to_str().unwrap(), &[][..], "is cut off"),
        (empty.to_str().unwrap(), &[], "is cut off after 0 bytes"),
        (changed.to_str().unwrap(), &[], "checksum"),
        (&intact, &["--strict"], "found 1 key of type list"),
        (&intact, &["--ns", "default"], "--db 0=default"),
        (&intact, &["--db", "16"], "--db 16=redis-1"),
        (&intact, &["--db", "0,1=redis-0"], "twice"),
    ] {
        let ran = target.import(source, options).expect_code(2);
        assert!(ran.stderr.contains(reason), "{ran:?}");
        assert_eq!(target.namespaces().len(), 1, "{reason}");
    }
    let _ = target.server.cli(&["ns", "create", "carts", "--mode", "siblings"]).expect_code(0);
    assert!(
        target.import(&intact, &["--db", "0=carts"]).expect_code(4).stderr.contains("siblings")
    );
    let piped = target.server.cli_with_input(&["import", "-"], &bytes).expect_code(2);
    assert!(piped.stderr.contains("not verified"), "{piped:?}");
}

/// A real server on a loopback port. The test controls it through a Unix socket.
struct Redis {
    child: Child,
    socket: PathBuf,
    port: u16,
}

impl Redis {
    /// Starts a server. `{port}` in the configuration is its port, and `{next}` the one after it.
    fn start(dir: &Path, configuration: &str) -> Redis {
        let port = free_ports(1, 2);
        let dir = dir.join(port.to_string());
        fs::create_dir(&dir).unwrap();
        let text =
            format!("bind 127.0.0.1|port {port}|unixsocket socket|save \"\"|{configuration}");
        let text =
            text.replace("{port}", &port.to_string()).replace("{next}", &(port + 1).to_string());
        fs::write(dir.join("redis.conf"), text.replace('|', "\n")).unwrap();
        let mut command = Command::new("redis-server");
        let child = command.arg("./redis.conf").current_dir(&dir).stdout(Stdio::null()).spawn();
        let redis = Redis {
            child: child.expect("redis-server is installed"),
            socket: dir.join("socket"),
            port,
        };
        eventually("redis-server starts", PATIENCE, || UnixStream::connect(&redis.socket).is_ok());
        redis
    }

    fn send(&self, commands: &str) -> String {
        converse(UnixStream::connect(&self.socket).unwrap(), commands)
    }

    /// Sends these commands again and again while `body` runs.
    #[expect(clippy::disallowed_methods, reason = "the pause limits the load on the host")]
    fn while_writing<T>(&self, commands: &str, body: impl FnOnce() -> T) -> T {
        let is_stopped = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&is_stopped);
            self.send(commands);
            scope.spawn(|| {
                while !is_stopped.load(Ordering::Relaxed) {
                    self.send(commands);
                    std::thread::sleep(Duration::from_millis(2));
                }
            });
            body()
        })
    }

    /// The URL, with `login` before the host.
    fn url(&self, login: &str) -> String {
        format!("redis://{login}127.0.0.1:{}", self.port)
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "needs redis-server"]
fn running_server_is_copied_like_its_snapshot() {
    let dir = scratch();
    let target = Target::start(dir.path());
    let redis = Redis::start(dir.path(), "databases 20");
    let keys: Vec<String> =
        (0..2500).map(|it| format!("SET k{it} {it}|HSET h{it} f {it}")).collect();
    redis.send(&keys.join("|"));
    redis.send("SET \"\\xff\\x00\" \"\\r\\n\" EX 9000|SELECT 3|HSET h a 1|EXPIRE h 9000");
    let ran = target.import(&redis.url(""), &["--strict"]).expect_code(0);
    assert_eq!(ran.json()["namespaces"], json!({ "redis-0": 5001, "redis-3": 1 }));
    assert_eq!(
        target.send("GET k2499|HGET h7 f|TTL k1|STRLEN \"\\xff\\x00\""),
        "$4 2499 $1 7 :-1 :2"
    );
    for commands in ["SELECT 0|TTL \"\\xff\\x00\"", "SELECT 3|TTL h"] {
        let ttl: u32 = target.send(commands)["+OK :".len()..].parse().unwrap();
        assert!((8000..=9000).contains(&ttl), "{ttl}");
    }

    redis.send("FLUSHALL|SET new 1|RPUSH queue a|SETRANGE large 70000 x|SELECT 17|SET k v");
    redis.send(&format!(
        "SET {} v|HSET wide a {1}|HSET wide b {1}",
        "k".repeat(5000),
        "x".repeat(40_000)
    ));
    let has_field_ttls = redis.send("HSET h a 1|HEXPIRE h 9000 FIELDS 1 a") == ":1 *1 :1";
    let refused = target.import(&redis.url(""), &["--strict"]).expect_code(2);
    assert!(refused.stderr.contains("`queue`") && target.send("EXISTS new") == ":0", "{refused:?}");
    assert_eq!(redis.send("SAVE"), "+OK");
    let snapshot = redis.socket.with_file_name("dump.rdb").display().to_string();
    for source in [redis.url(""), format!("unix://{}", redis.socket.display()), snapshot] {
        let summary = target.import(&source, &[]).expect_code(1).json();
        let skipped = json!({ "list": 1, "value_size": 2, "key_size": 1, "database": 1 });
        assert_eq!((&summary["skipped_by_reason"], &summary["written"]), (&skipped, &json!(2)));
        assert_eq!(summary["field_ttls_dropped"], u8::from(has_field_ttls), "{source}");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn missing_permissions_on_the_source_are_reported() {
    let dir = scratch();
    let target = Target::start(dir.path());
    let redis = Redis::start(dir.path(), "");
    redis.send(
        "SET app:1 v|SET other v|ACL SETUSER reader on >p/w ~* +@read +select|\
         ACL SETUSER app on >p/w ~app:* +scan +type +get +pttl|\
         ACL SETUSER blind on >p/w ~* +@read -get|CONFIG SET requirepass secret",
    );
    for (login, code, text) in [
        ("", 3, "ANNULUS_SOURCE_PASSWORD"),
        (":wrong-secret@", 3, "WRONGPASS"),
        ("blind:p%2Fw@", 4, "GET was refused"),
        ("app:p%2Fw@", 1, "refused to return (NOPERM):\n  database 0, key `other`"),
        ("app:p%2Fw@", 1, "allow SELECT"),
        ("reader:p%2Fw@", 0, ""),
        (":secret@", 0, ""),
    ] {
        let ran = target.import(&redis.url(login), &[]).expect_code(code);
        assert!(ran.stderr.contains(text) && !ran.stderr.contains("secret"), "{login}: {ran:?}");
    }
    let mut import = plain_command(binary());
    import.args(["import", &redis.url("reader@"), "--addr", &target.server.client.to_string()]);
    assert!(import.env("ANNULUS_SOURCE_PASSWORD", "p/w").output().unwrap().status.success());
}

#[test]
#[ignore = "needs redis-server"]
fn slow_copy_keeps_the_source_connection_active() {
    let dir = scratch();
    let target = Target::start(dir.path());
    let redis = Redis::start(dir.path(), "");
    redis.send(&format!("MSET{}", String::from_iter((0..20).map(|key| format!(" {key} v")))));
    let ran = target.import(&redis.url(""), &["--rate", "10"]).expect_code(0);
    assert_eq!(ran.json()["written"], 20);
    // The keys fit into one page, so every further SCAN was sent while they were being stored.
    let counts = redis.send("INFO commandstats");
    assert!(counts.contains("cmdstat_scan:") && !counts.contains("_scan:calls=1,"), "{counts}");
}

#[test]
#[ignore = "needs redis-server"]
fn all_primaries_of_a_cluster_are_copied() {
    let dir = scratch();
    let target = Target::start(dir.path());
    let start = || Redis::start(dir.path(), "cluster-enabled yes|cluster-port {next}");
    let nodes = [start(), start()];
    nodes[0].send("CLUSTER ADDSLOTSRANGE 0 8191");
    nodes[1].send("CLUSTER ADDSLOTSRANGE 8192 16383");
    nodes[0].send(&format!("CLUSTER MEET 127.0.0.1 {} {}", nodes[1].port, nodes[1].port + 1));
    // The slot of `b` is 3300, and that of `a` is 15495.
    for (node, key) in nodes.iter().zip(["b", "a"]) {
        eventually("the cluster forms", PATIENCE, || node.send(&format!("SET {key} v")) == "+OK");
    }
    assert_eq!(target.import(&nodes[0].url(""), &[]).expect_code(0).json()["written"], 2);
    assert_eq!(target.send("EXISTS a b"), ":2");
    // Only the primary that the URL does not name receives writes.
    let ran =
        nodes[1].while_writing("APPEND a x", || target.import(&nodes[0].url(""), &["--rate", "2"]));
    assert_eq!(ran.expect_code(0).json()["source_changed"], true);
}

#[test]
#[ignore = "needs redis-server"]
fn source_that_changes_during_the_copy_is_reported() {
    let dir = scratch();
    let target = Target::start(dir.path());
    let redis = Redis::start(dir.path(), "");
    redis.send("SET n 0|SET k v EX 9000|HSET h a 1 b 2|ACL SETUSER reader on >p ~* +@read +select");
    let import = |login: &str, options: &[&str]| {
        target.import(&redis.url(login), &[&["--rate", "4"], options].concat())
    };
    // The reader may not run INFO.
    for login in ["", "reader:p@"] {
        let idle = import(login, &["--fail-on-warning"]).expect_code(0);
        assert!(idle.stderr.is_empty() && idle.json()["source_changed"] == false, "{idle:?}");
        let busy = redis.while_writing("INCR n", || import(login, &[])).expect_code(0);
        assert!(busy.stderr.contains("the source changed during the copy"), "{busy:?}");
        assert_eq!(busy.json()["changed_keys"], 1);
    }
    redis.while_writing("SELECT 1|INCR n", || {
        let _ = import("", &["--fail-on-warning", "--db", "0"]).expect_code(0);
        let _ = import("", &["--fail-on-warning"]).expect_code(2);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn export_returns_strings_hashes_and_ttls_to_redis() {
    let dir = scratch();
    let target = Target::start(dir.path());
    let redis = Redis::start(dir.path(), "enable-debug-command yes");
    let fields = String::from_iter((0..1500).map(|it| format!(" f{it} {it}")));
    redis.send(&format!(
        "SELECT 3|SET \"\\xff\\r\\n\" \"\\x00\"|SET s v EX 9000|HSET h a 1|EXPIRE h 9000|\
         HSET wide{fields}|PFADD visitors a b c"
    ));
    let digest = redis.send("DEBUG DIGEST");
    let ran = target.import(&redis.url(""), &[]).expect_code(0);
    assert!(ran.stderr.contains("HyperLogLog") && ran.json()["hyperloglogs"] == 1, "{ran:?}");
    let export = |options: &[&str]| {
        target.server.cli(&[&["export", "--ns", "redis-3"], options].concat()).expect_code(0)
    };
    assert!(export(&["--hash-fields"]).text().contains(r#"{"key":"h","fields":{"a":"1"},"ttl""#));
    for options in [&["--format", "resp"][..], &["--format", "resp", "--time-left"]] {
        redis.send("FLUSHALL|SELECT 3|HSET h stale 1|SET wide string EX 9000");
        let pipe = ["-s", redis.socket.to_str().unwrap(), "--pipe"];
        let _ =
            run_with_input(Path::new("redis-cli"), pipe, &export(options).stdout).expect_code(0);
        assert_eq!(
            redis.send("DEBUG DIGEST|SELECT 3|PFCOUNT visitors"),
            format!("{digest} +OK :3")
        );
        for key in ["s", "h"] {
            let ttl: u32 =
                redis.send(&format!("SELECT 3|TTL {key}"))["+OK :".len()..].parse().unwrap();
            assert!((8000..=9000).contains(&ttl), "{ttl}");
        }
    }
}

#[test]
#[ignore = "needs redis-server"]
fn disconnected_replica_is_not_a_complete_source() {
    let dir = scratch();
    let target = Target::start(dir.path());
    let primary = Redis::start(dir.path(), "repl-diskless-sync no");
    primary.send("SET k v");
    let replica = Redis::start(dir.path(), &format!("replicaof 127.0.0.1 {}", primary.port));
    let await_link = |state: &str| {
        let status = format!("_link_status:{state}");
        eventually(&status, PATIENCE, || replica.send("INFO replication").contains(&status));
    };
    await_link("up");
    let ran = target.import(&replica.url(""), &[]).expect_code(0);
    assert!(ran.stderr.contains("is a replica") && ran.json()["written"] == 1, "{ran:?}");
    drop(primary);
    await_link("down");
    assert!(target.import(&replica.url(""), &[]).expect_code(1).stderr.contains("not connected"));
}

#[test]
#[ignore = "needs redis-server"]
fn tls_source_is_verified_and_receives_the_client_certificate() {
    let dir = scratch();
    let (target, plain) = (Target::start(dir.path()), Redis::start(dir.path(), ""));
    let issue = |name: &str| {
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let paths = ["crt", "key"].map(|it| format!("{}/{name}.{it}", dir.path().display()));
        fs::write(&paths[0], issued.cert.pem()).unwrap();
        fs::write(&paths[1], issued.signing_key.serialize_pem()).unwrap();
        paths
    };
    let ([cert, key], [other, _]) = (issue("own"), issue("other"));
    let reply = plain.send(&format!(
        "SET k v|CONFIG SET tls-cert-file {cert} tls-key-file {key} tls-ca-cert-file {cert} \
         tls-protocols TLSv1.2 tls-port {}",
        plain.port + 1
    ));
    assert_eq!(reply, "+OK +OK", "redis-server must support TLS");
    let url = format!("rediss://127.0.0.1:{}", plain.port + 1);
    let login = ["--source-tls-cert", &cert, "--source-tls-key", &key];
    for (authority, login, code, text) in [
        (&other, &login[..], 3, "--source-tls-ca"),
        (&cert, &[], 3, "cannot copy"),
        (&cert, &login, 0, ""),
    ] {
        let ran = target.import(&url, &[&["--source-tls-ca", authority], login].concat());
        assert!(ran.code == code && ran.stderr.contains(text), "{ran:?}");
    }
    assert_eq!(target.send("GET k"), "$1 v");
}

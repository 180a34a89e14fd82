//! Secrets from files, the audit log, and rotations of the cluster's certificate authority as other TLS libraries see
//! them.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::nodes::free_ports;
use crate::support::server::{Server, Setup, eventually, plain_command, scratch};
use crate::users::{expect, start_cluster};

const SECRET: &str = "3f0c9a41d27be8650c13f7a9e24b8d5176c0aa3e";

/// Connects with the strict checks that are the default from Python 3.13 on.
const PYTHON_CLIENT: &str = "
import socket, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[1])
context.verify_flags |= ssl.VERIFY_X509_STRICT
host, port = sys.argv[2].split(':')
context.wrap_socket(socket.create_connection((host, int(port)), 60), server_hostname='node.annulus.internal').close()
";

#[test]
fn user_from_a_secret_file_is_repeatable_and_keeps_its_expiry() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("shards", "1").start();
    let file = dir.path().join("secret");
    let add = format!("user add ann --admin --secret-file {}", file.display());
    std::fs::write(&file, "hunter2\n").unwrap();
    let (_, refusal) = expect(2, "", &server, &add);
    assert!(refusal.contains("openssl rand -hex 20") && !refusal.contains("hunter2"), "{refusal}");
    std::fs::write(&file, format!("\u{feff}{SECRET}\r\n")).unwrap();
    let (ann, _) = expect(0, "", &server, &add);
    let (again, note) = expect(0, &ann, &server, &add);
    assert!(ann.contains(SECRET) && again == ann && note.contains("nothing changed"), "{note}");

    let run = |code, line: &str| expect(code, &ann, &server, line);
    run(0, "user add temp --admin --for 90d");
    let expiry = || {
        let listed: Value = serde_json::from_str(&run(0, "user list --json").0).unwrap();
        listed["users"][1]["expires_unix_ms"].as_u64()
    };
    let first = expiry().unwrap();
    run(0, "user rotate temp");
    assert_eq!(expiry(), Some(first));
    for line in ["user drop ann", "user rotate ann --for 1h"] {
        assert!(run(1, line).1.contains("last administrator"), "{line}");
    }
    let (temp, _) = run(0, "user rotate temp --no-expiry");
    assert_eq!(expiry(), None);
    expect(0, &temp, &server, "user drop ann");
    assert!(expect(0, &temp, &server, "user drop temp --force").1.contains("without a login"));
}

#[test]
fn audit_log_names_user_object_and_outcome() {
    let dir = scratch();
    let (redis, log) = (format!("127.0.0.1:{}", free_ports(1, 1)), dir.path().join("audit"));
    let setup =
        Setup::new(dir.path().join("data")).with("shards", "1").with("redis-listen", &redis);
    let server = setup.with("audit-log", log.to_str().unwrap()).start();
    expect(0, "", &server, "ns create redis-0");
    let (ann, _) = expect(0, "", &server, "user add ann --admin");
    let (shop, _) = expect(0, &ann, &server, "user add shop --read redis-0");
    let secret = shop.split([':', '@']).nth(2).unwrap();
    expect(4, &shop, &server, "put private-key private-value --ns redis-0");
    expect(4, &shop, &server, "user drop ann");
    assert!(expect(4, &shop, &server, "compact").1.contains("USER --admin`"));
    expect(1, &ann, &server, "ns create redis-0");
    expect(1, &ann, &server, "user drop a\n{\"forged\":1}");
    expect(0, &ann, &server, "user grant shop --read redis-0");
    expect(0, &ann, &server, "config set idle-timeout 90s");
    expect(2, &ann, &server, "config set idle-timeout private-value");
    let mut connection = BufReader::new(TcpStream::connect(&redis).unwrap());
    let (swapped, correct) = (format!("AUTH {secret} shop"), format!("AUTH shop {secret}"));
    for line in
        ["GET private-key", "AUTH shop private-value", &swapped, &correct, "SET private-key v"]
    {
        connection.get_mut().write_all(format!("{line}\r\n").as_bytes()).unwrap();
        connection.read_line(&mut String::new()).unwrap();
    }
    expect(0, &ann, &server, "ns drop redis-0");

    let read = || std::fs::read_to_string(&log).unwrap();
    eventually("the last change is written", Duration::from_secs(60), || {
        let text = read();
        text.contains("ns.drop") && text.ends_with('\n')
    });
    let text = read();
    let secrets = ["private-", secret, "sha256"];
    assert!(!secrets.iter().any(|secret| text.contains(secret)), "{text}");
    let entries: Vec<Value> = text.lines().map(|it| serde_json::from_str(it).unwrap()).collect();
    assert!(entries.iter().all(|entry| entry["address"] == "127.0.0.1"), "{text}");
    let fields = ["port", "user", "command", "request", "object", "outcome"];
    let found: Vec<Value> = entries.iter().map(|it| json!(fields.map(|name| &it[name]))).collect();
    let expected = json!([
        ["native", "", "ns.create", null, "namespace:redis-0", "ok"],
        ["native", "", "user.add", null, "user:ann", "ok"],
        ["native", "ann", "user.add", null, "user:shop", "ok"],
        ["native", "shop", null, "put", "namespace:redis-0", "denied"],
        ["native", "shop", null, "user.drop", "user:ann", "denied"],
        ["native", "shop", null, "status", "cluster", "denied"],
        ["native", "shop", null, "compact", "cluster", "denied"],
        ["native", "ann", null, "ns.create", "namespace:redis-0", "failed"],
        ["native", "ann", null, "user.drop", "user:a\n{\"forged\":1}", "failed"],
        ["native", "ann", null, "user.grant", "user:shop", "unchanged"],
        ["native", "ann", "config.set", null, "setting:idle-timeout", "ok"],
        ["native", "ann", null, "config.set", "setting:idle-timeout", "failed"],
        ["redis", "", null, "get", "cluster", "denied"],
        ["redis", "shop", null, null, "user:shop", "denied"],
        ["redis", "[hidden]", null, null, "user:[hidden]", "denied"],
        ["redis", "shop", null, null, "user:shop", "ok"],
        ["redis", "shop", null, "set", "namespace:redis-0", "denied"],
        ["native", "ann", "ns.drop", null, "namespace:redis-0", "ok"],
    ]);
    // A login is repeated when the hour changes.
    let is_native_login = |it: &Value| it[0] == "native" && it[2].is_null() && it[3].is_null();
    let (logins, others): (Vec<_>, Vec<_>) = found.into_iter().partition(is_native_login);
    assert_eq!(json!(others), expected, "{text}");
    assert!(logins.contains(&json!(["native", "shop", null, null, "user:shop", "ok"])), "{text}");
}

/// Whether OpenSSL, strict OpenSSL, strict Python and the command line accept the node with this CA file.
fn verdicts(server: &Server, ca: &Path) -> [bool; 4] {
    let (address, ca) = (server.client.to_string(), ca.to_str().unwrap());
    let succeeds = |program: &str, arguments: &[&str]| {
        let output = plain_command(program).args(arguments).stdin(Stdio::null()).output();
        output.unwrap().status.success()
    };
    let openssl = ["s_client", "-verify_return_error", "-connect", &address, "-CAfile", ca];
    [
        succeeds("openssl", &openssl),
        succeeds("openssl", &[&openssl[..], &["-x509_strict"]].concat()),
        succeeds("python3", &["-c", PYTHON_CLIENT, ca, &address]),
        server.cli(&["status", "--tls-ca", ca]).code == 0,
    ]
}

#[test]
#[ignore = "needs openssl and python3"]
fn rotation_keeps_other_tls_libraries_working_and_announces_a_lockout() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("shards", "1").start();
    let run = |code, line: &str| expect(code, "", &server, line);
    let export = |name: &str| {
        std::fs::write(dir.path().join(name), run(0, "cert ca").0).unwrap();
        dir.path().join(name)
    };
    let first = export("first.pem");
    run(0, "invite");
    assert_eq!(run(0, "cert rotate").1, "");
    let second = export("second.pem");
    let (_, warning) = run(4, "cert rotate");
    assert!(warning.contains("locks out") && warning.contains("--yes"), "{warning}");
    assert_eq!([verdicts(&server, &first), verdicts(&server, &second)], [[true; 4]; 2]);

    run(0, "cert rotate --yes");
    assert_eq!([verdicts(&server, &first), verdicts(&server, &second)], [[false; 4], [true; 4]]);
    assert!(run(0, "user list").0.contains("invitation-"));
    let (_, warning) = run(0, "cert rotate --revoke");
    assert!(warning.contains("locks out") && warning.contains("ended the invitation"), "{warning}");
    assert!(!run(0, "user list").0.contains("invitation-"));
}

/// Connections end some seconds after a revocation. The second cluster shows when that time has passed for the first.
#[test]
#[ignore = "slow"]
fn peer_connections_outlast_rotations_and_end_after_a_revocation() {
    let dirs = [scratch(), scratch()];
    let [rotated, revoked]: [[Server; 2]; 2] = std::thread::scope(|scope| {
        let starts =
            dirs.each_ref().map(|dir| scope.spawn(|| start_cluster(dir.path(), |_, setup| setup)));
        starts.map(|start| start.join().unwrap())
    });
    let renewals = |nodes: &[Server; 2]| -> usize {
        nodes.iter().map(|node| node.stderr().matches("a certificate has changed").count()).sum()
    };
    eventually("the cluster is settled", Duration::from_secs(60), || rotated[0].is_settled(2));
    rotated.iter().for_each(Server::await_ready);
    let keys = rotated[0].namespace();
    let before = [renewals(&rotated), renewals(&revoked)];
    // The second rotation drops the secret from the time when the nodes connected.
    for _ in 0..2 {
        expect(0, "", &rotated[0], "cert rotate --yes");
    }
    expect(0, "", &revoked[0], "cert rotate --revoke");
    eventually("the revocation ends the connections", Duration::from_secs(60), || {
        keys.put(b"k", b"v").unwrap();
        renewals(&revoked) > before[1]
    });
    assert_eq!(renewals(&rotated), before[0], "{}", rotated[0].stderr());
}

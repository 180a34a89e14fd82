//! Users: who may do what, by the commands that an operator types, on one node and on three.

#![expect(clippy::disallowed_methods, reason = "how long a refusal takes is the question")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use annulus_net::client::{
    Access, BatchOperation, BlockingClient, ClientOptions, Error, Login, ReadOptions, Tls,
    WriteOptions,
};

use crate::support::nodes::free_ports;
use crate::support::server::{
    LONG_TIMEOUT, Server, Setup, annulus, binary, eventually, plain_command, scratch,
};

/// Runs a command as somebody whose configuration is in this directory, with this login in the environment.
fn run(home: &Path, login: &str, server: &Server, arguments: &[&str]) -> (i32, String, String) {
    let output = Command::new(binary())
        .args(arguments)
        .args(["--addr", &server.client.to_string()])
        .env("XDG_CONFIG_HOME", home)
        .env("ANNULUS_LOGIN", login)
        .envs([LONG_TIMEOUT])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap_or(-1), text(output.stdout), text(output.stderr))
}

/// A node with a first user, `ann`, who may do everything; and her login.
fn with_first_user(home: &Path, server: &Server) -> String {
    let (code, login, note) = run(home, "", server, &["user", "add", "ann", "--admin"]);
    assert!(code == 0 && note.contains("accepts no client without a login"), "{note}");
    login.trim_end().to_owned()
}

fn start(dir: &Path) -> Server {
    Setup::new(dir.join("data")).with("shards", "2").start()
}

/// A finalized cluster from a list of `N` nodes. `configure` changes the options of the node with an index.
pub(super) fn start_cluster<const N: usize>(
    dir: &Path,
    configure: impl Fn(usize, Setup) -> Setup,
) -> [Server; N] {
    let base = usize::from(free_ports(u16::try_from(N).unwrap(), 1));
    let peers: [String; N] = std::array::from_fn(|index| format!("127.0.0.1:{}", base + index));
    let setups: [Setup; N] = std::array::from_fn(|index| {
        let setup = Setup::new(dir.join(format!("node-{index}"))).with("shards", "1");
        let setup = setup.with("partition-bits", "7").with("peer-listen", &peers[index]);
        configure(index, setup.with("join", &peers.join(",")))
    });
    let nodes = std::thread::scope(|scope| {
        setups.map(|setup| scope.spawn(move || setup.start())).map(|it| it.join().unwrap())
    });
    eventually("the cluster is finalized", Duration::from_secs(60), || {
        nodes[0].cli(&["finalize"]).code == 0
    });
    nodes
}

#[test]
fn backup_advises_a_permission_that_is_enough() {
    let dir = scratch();
    let (home, server) = (dir.path().join("home"), start(dir.path()));
    let run = |login: &str, arguments: &[&str]| run(&home, login, &server, arguments);
    let ann = with_first_user(&home, &server);
    let (_, bob, _) = run(&ann, &["user", "add", "bob", "--read", "default"]);
    let target = dir.path().join("backups");
    let backup = || run(bob.trim_end(), &["backup", target.to_str().unwrap()]);
    let (code, _, refused) = backup();
    assert!(code == 4 && refused.contains("`annulus user grant USER --admin`"), "{refused}");
    assert_eq!(run(&ann, &["user", "grant", "bob", "--admin"]).0, 0);
    let (code, _, messages) = backup();
    assert_eq!(code, 0, "{messages}");
}

#[test]
fn repeated_user_add_advises_the_changes_and_govern_stays_within_a_quota() {
    let dir = scratch();
    let server = start(dir.path());
    let (ann, _) = expect(0, "", &server, "user add ann --admin");
    let admin = |code, line: &str| expect(code, &ann, &server, line);
    let file = dir.path().join("secret");
    std::fs::write(&file, "7c1e94b03fa8d2650e47b9c3d18f6a2e50b7c49d").unwrap();
    let add = |flags: &str| format!("user add bob {flags} --secret-file {}", file.display());
    admin(0, &add("--read * --write default"));
    let wanted = "--observe --read default --write default --govern default";
    let (_, refusal) = admin(1, &add(wanted));
    let advised: Vec<&str> =
        refusal.split('`').filter_map(|it| it.strip_prefix("annulus ")).collect();
    let expected =
        ["user grant bob --observe --read default --govern default", "user revoke bob --read '*'"];
    assert_eq!(advised, expected, "{refusal}");
    advised.iter().for_each(|line| drop(admin(0, &line.replace('\'', ""))));
    let (bob, _) = admin(0, &add(wanted));

    expect(0, &bob, &server, "ns set default --n 4");
    admin(0, "ns set default --max-stored-bytes 1GiB");
    for line in ["ns set default --n 5", "ns set default --dc dc1=5"] {
        assert!(expect(4, &bob, &server, line).1.contains("USER --admin`"), "{line}");
    }
    expect(0, &bob, &server, "ns set default --n 3 --ttl 1h");
    admin(0, "ns set default --n 5");
}

#[test]
fn address_on_a_shell_line_overrides_the_address_of_the_login() {
    let dir = scratch();
    let (home, server) = (dir.path().join("home"), start(dir.path()));
    let ann = with_first_user(&home, &server);
    let other_dir = scratch();
    let other = start(other_dir.path());
    let script = dir.path().join("script");
    std::fs::write(&script, format!("put k v --timeout 20s --addr {}\n", other.client)).unwrap();
    let mut shell = plain_command(binary());
    shell.arg("shell").env("XDG_CONFIG_HOME", &home).env("ANNULUS_LOGIN", &ann);
    let ran = shell.stdin(std::fs::File::open(&script).unwrap()).output().unwrap();
    assert_eq!(run(&home, &ann, &server, &["get", "k", "--timeout", "20s"]).0, 1, "{ran:?}");
}

#[test]
fn empty_login_variable_warns_that_the_saved_login_is_used() {
    let dir = scratch();
    let (home, server) = (dir.path().join("home"), start(dir.path()));
    let ann = with_first_user(&home, &server);
    std::fs::create_dir_all(home.join("annulus")).unwrap();
    std::fs::write(home.join("annulus/login"), &ann).unwrap();
    let (code, _, warning) = run(&home, "", &server, &["put", "k", "v"]);
    assert_eq!(code, 0, "{warning}");
    assert_eq!(warning, "annulus: warning: ANNULUS_LOGIN is empty; logging in as `ann`\n");
    assert_eq!(run(&home, &ann, &server, &["put", "k", "v"]).2, "");
}

#[test]
fn users_are_limited_to_their_permissions() {
    let dir = scratch();
    let (home, server) = (dir.path().join("home"), start(dir.path()));
    let run = |login: &str, arguments: &[&str]| run(&home, login, &server, arguments);
    assert_eq!(run("", &["put", "k", "before"]).0, 0);
    let early = server.namespace();
    let ann = with_first_user(&home, &server);

    let (code, _, refused) = run("", &["get", "k"]);
    assert!(code == 3 && refused.contains("requires a login: set ANNULUS_LOGIN"), "{refused}");
    eventually("who was connected before is cut off", Duration::from_secs(3), || {
        early.get(b"k").is_err()
    });

    assert_eq!(run(&ann, &["ns", "create", "carts"]).0, 0);
    let (code, shop, _) =
        run(&ann, &["user", "add", "shop", "--write", "carts", "--read", "default"]);
    let shop = shop.trim_end();
    assert!(code == 0 && shop.starts_with("annulus://shop:"), "{shop}");
    for (arguments, code) in [
        (&["get", "k"][..], 0),
        (&["scan", "k"], 0),
        (&["put", "k", "v"], 4),
        (&["del", "k"], 4),
        (&["put", "k", "v", "--ns", "carts"], 0),
        (&["get", "k", "--ns", "carts"], 4),
        (&["status"], 4),
        (&["stats"], 4),
        (&["ns", "create", "other"], 4),
        (&["ns", "drop", "carts"], 4),
        (&["user", "list"], 4),
        (&["user", "add", "evil", "--admin"], 4),
    ] {
        let (found, _, refused) = run(shop, arguments);
        assert_eq!(found, code, "{arguments:?}: {refused}");
        assert!(code == 0 || refused.contains("DENIED"), "{arguments:?}: {refused}");
    }
    for (line, missing) in [
        ("put k v", "--write NAMESPACE"),
        ("get k --ns carts", "--read NAMESPACE"),
        ("put k v --trace --ns carts", "--read NAMESPACE"),
        ("ns drop carts", "--govern NAMESPACE"),
        ("status", "--observe"),
        ("user list", "--admin"),
    ] {
        let (_, _, refused) = run(shop, &line.split(' ').collect::<Vec<_>>());
        let advice = format!("`annulus user grant USER {missing}`");
        assert!(refused.contains(&advice), "{line}: {refused}");
    }
    let (_, monitor, _) = run(&ann, &["user", "add", "monitor", "--observe"]);
    let monitor = monitor.trim_end();
    assert_eq!((run(monitor, &["status"]).0, run(monitor, &["get", "k"]).0), (0, 4));
    assert_eq!(run(&ann, &["user", "grant", "monitor", "--govern", "carts"]).0, 0);
    let (_, users, _) = run(&ann, &["user", "list"]);
    assert!(users.contains("carts: govern"), "{users}");
    let words: Vec<&str> = users.split_whitespace().collect();
    assert_eq!(words[..4], ["NAME", "CLUSTER", "NAMESPACES", "SECRETS"]);
    assert!(users.contains("carts: write; default: read"), "{users}");

    // A wrong secret waits for its refusal, and secrets stand nowhere.
    let wrong = format!("{}0000{}", &shop[..20], &shop[24..]);
    let begin = std::time::Instant::now();
    let (code, _, refused) = run(&wrong, &["get", "k"]);
    assert!(code == 3 && refused.contains("unknown user, or wrong secret"), "{refused}");
    assert!(begin.elapsed() > Duration::from_millis(240));
    let secret = shop.split([':', '@']).nth(2).unwrap().to_owned();
    server.await_log("user=\"ann\" address=\"127.0.0.1\" command=\"ns.create\"");
    let (setup, _) = server.terminate();
    let server = setup.start();
    let inspected = Command::new(binary()).arg("inspect").arg(setup.data_dir()).output().unwrap();
    let shown = String::from_utf8_lossy(&inspected.stdout).into_owned();
    assert!(shown.contains("shop") && !shown.contains(&secret), "{shown}");
    assert!(!server.stderr().contains(&secret));
    let (code, value, _) = self::run(&home, shop, &server, &["get", "k"]);
    assert_eq!((code, value.as_str()), (0, "before"), "users are there after a restart");
}

/// By the driver, with a certificate that nobody has signed but its owner.
#[test]
fn certificate_authenticates_a_user_and_actions_are_audited() {
    let dir = scratch();
    let (home, log) = (dir.path().join("home"), dir.path().join("audit"));
    let setup = Setup::new(dir.path().join("data")).with("shards", "2");
    let server = setup.with("audit-log", log.to_str().unwrap()).with("log-level", "warn").start();
    let ann = with_first_user(&home, &server);
    let made = rcgen::generate_simple_self_signed(["shop".to_owned()]).unwrap();
    let [cert, key, ca] = ["shop.pem", "shop.key", "ca.pem"].map(|name| dir.path().join(name));
    std::fs::write(&cert, made.cert.pem()).unwrap();
    std::fs::write(&key, made.signing_key.serialize_pem()).unwrap();
    std::fs::write(&ca, run(&home, &ann, &server, &["cert", "ca"]).1).unwrap();
    let connect = || {
        let tls = Tls::trusting(&ca).unwrap().with_certificate(&cert, &key).unwrap();
        let timeout = Duration::from_secs(20);
        let options = ClientOptions { timeout, ..ClientOptions::new([server.client.to_string()]) };
        BlockingClient::connect_with(options, Access { login: None, tls: Some(tls) })
    };
    let refused = connect().map(drop).unwrap_err().to_string();
    assert!(refused.contains("requires a login"), "{refused}");
    let file = cert.to_str().unwrap();
    let add = ["user", "add", "shop", "--certificate", file, "--write", "default"];
    let (code, printed, error) = run(&home, &ann, &server, &add);
    assert_eq!((code, printed.as_str()), (0, ""), "{error}");
    let shop = connect().unwrap().namespace("default").unwrap();
    for key in 0..20 {
        shop.put(format!("{key}").as_bytes(), b"v").unwrap();
    }
    assert!(shop.get(b"1").unwrap_err().to_string().contains("DENIED"));
    let get = BatchOperation::Get { key: b"1".to_vec(), options: ReadOptions::default() };
    let delete = BatchOperation::Delete { key: b"1".to_vec(), options: WriteOptions::default() };
    let results = shop.batch(&[get, delete], None);
    assert!(
        matches!(&results[..], [Err(error), Ok(_)] if error.to_string().contains("DENIED")),
        "{results:?}"
    );
    assert_eq!(run(&home, &ann, &server, &["user", "drop", "shop"]).0, 0);
    eventually("the certificate is of nobody", Duration::from_secs(3), || {
        shop.put(b"k", b"v").is_err()
    });

    let has = |what: &[&str]| {
        let text = std::fs::read_to_string(&log).unwrap();
        text.lines().any(|line| {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            assert_eq!(line["target"], "audit");
            let line = line.to_string();
            what.iter().all(|what| line.contains(what))
        })
    };
    for what in [
        &["\"login\"", "\"user\":\"shop\"", "127.0.0.1"][..],
        &["a request was refused", "\"request\":\"get\"", "\"user\":\"shop\""],
        &["changes the cluster", "\"command\":\"user.drop\"", "\"user\":\"ann\""],
    ] {
        eventually(what[0], Duration::from_secs(3), || has(what));
    }
}

#[test]
fn data_directory_access_always_allows_operator_login() {
    let dir = scratch();
    let (home, server) = (dir.path().join("home"), start(dir.path()));
    let lost = with_first_user(&home, &server);
    let run = |arguments: &[&str]| run(&home, "", &server, arguments);
    let data = server.setup().data_dir().to_str().unwrap().to_owned();
    assert_eq!(run(&["user", "list"]).0, 3);
    let (code, _, error) = run(&["login", "--data-dir", &data]);
    assert_eq!(code, 0, "{error}");
    assert!(run(&["user", "list"]).1.contains("ann"));
    assert_eq!(run(&["user", "drop", "ann"]).0, 0);
    // Without users nobody needs a login, and one for another cluster does no harm.
    assert_eq!(self::run(&home, &lost, &server, &["put", "k", "v"]).0, 0);
    eventually("everybody is let in", Duration::from_secs(3), || {
        server.cli(&["put", "k", "v"]).code == 0
    });
    let kept = home.join("annulus/login");
    let mode =
        std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(kept).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn secret_rotates_while_clients_use_the_old_one() {
    let dir = scratch();
    let (home, server) = (dir.path().join("home"), start(dir.path()));
    let ann = with_first_user(&home, &server);
    let run = |arguments: &[&str]| run(&home, &ann, &server, arguments).1.trim_end().to_owned();
    let connect = |text: &str| {
        let login: Login = text.parse().unwrap();
        let timeout = Duration::from_secs(20);
        let options = ClientOptions { timeout, ..ClientOptions::new(login.addresses.clone()) };
        BlockingClient::connect_with(options, Access { login: Some(login), tls: None })
    };
    let old = run(&["user", "add", "shop", "--read", "*", "--write", "*"]);
    let program = connect(&old).unwrap().namespace("default").unwrap();
    program.put(b"k", b"v").unwrap();
    let new = run(&["user", "rotate", "shop", "--old-for", "3s"]);
    assert_ne!(old, new);
    program.put(b"k", b"w").unwrap();
    let renewed = connect(&new).unwrap().namespace("default").unwrap();
    eventually("the old secret ends", Duration::from_secs(8), || program.get(b"k").is_err());
    assert!(matches!(connect(&old), Err(Error::Unreachable { .. })));
    assert_eq!(renewed.get(b"k").unwrap().as_deref(), Some(&b"w"[..]));
}

#[test]
fn secret_of_a_login_is_printed_without_a_node() {
    let (dir, secret) = (scratch(), "5e".repeat(20));
    let print = |text: String| {
        let file = dir.path().join("web.login");
        std::fs::write(&file, text).unwrap();
        Command::new(binary()).args(["user", "secret"]).arg(file).output().unwrap()
    };
    let printed = print(format!("annulus://web:{secret}@[::1]:1/?ca={}\n", "00".repeat(32)));
    assert_eq!(String::from_utf8(printed.stdout).unwrap(), format!("{secret}\n"));
    let login = format!("annulus://web:{secret}@[::1]:1");
    let add = "user add web --admin --secret-file";
    for (command, argument) in [("user secret", &login), (add, &login), (add, &secret)] {
        let mistaken = Command::new(binary()).args(command.split(' ')).arg(argument).output();
        let error = String::from_utf8(mistaken.unwrap().stderr).unwrap();
        assert!(error.contains("not a file") && !error.contains(&secret), "{error}");
    }
    let damaged = print(format!("annulus://web:{secret}"));
    let error = String::from_utf8(damaged.stderr).unwrap();
    assert!(
        !damaged.status.success() && error.contains("invalid login") && !error.contains(&secret)
    );
}

#[test]
fn built_in_certificate_is_valid_for_tls_names() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).with("tls-names", "balancer.invalid").start();
    let (home, ca) = (dir.path().join("home"), dir.path().join("ca.pem"));
    let ann = with_first_user(&home, &server);
    std::fs::write(&ca, run(&home, &ann, &server, &["cert", "ca"]).1).unwrap();
    let tls = Tls::trusting(&ca).unwrap();
    let is_valid_for = |name| {
        let socket = TcpStream::connect(server.client).unwrap();
        tls.handshake(&socket, name, &|| Duration::from_secs(20)).is_ok()
    };
    assert!(is_valid_for("balancer.invalid") && !is_valid_for("other.invalid"));
}

#[test]
fn users_replicate_to_all_nodes_and_joining_needs_permission() {
    let dir = scratch();
    let nodes = start_cluster::<3>(dir.path(), |_, setup| setup);
    let home = dir.path().join("home");
    let (code, ann, error) = run(&home, "", &nodes[0], &["user", "add", "ann", "--admin"]);
    assert_eq!(code, 0, "{error}");
    let ann = ann.trim_end();
    for node in &nodes {
        eventually("each node requires a login", Duration::from_secs(5), || {
            run(&home, "", node, &["get", "k"]).0 == 3
        });
        assert_eq!(run(&home, ann, node, &["put", "k", "v", "--w", "all"]).0, 0);
    }
    let joining = Setup::new(dir.path().join("node-4")).with("shards", "1");
    let joining = joining.with("join", &nodes[1].client.to_string());
    let (_, invitation, _) = run(&home, ann, &nodes[0], &["user", "add", "node-4", "--join"]);
    let login = format!("ANNULUS_LOGIN={}", invitation.trim_end());
    let joined = joining.under(&["env", &login]).start();
    assert_eq!(run(&home, ann, &joined, &["get", "k"]).1, "v");
}

/// The reply waits for the paused node. The connection has no login, and must stay open meanwhile.
#[test]
#[ignore = "slow"]
fn first_user_receives_the_login_while_a_node_is_paused() {
    let dir = scratch();
    let nodes = start_cluster::<3>(dir.path(), |_, setup| setup);
    // A change that all three nodes have taken part in.
    let _ = nodes[2].cli(&["ns", "create", "carts"]).expect_code(0);
    nodes[2].signal(libc::SIGSTOP);
    let (login, _) = expect(0, "", &nodes[0], "user add ann --admin");
    expect(0, &login, &nodes[0], "user list");
}

fn connect(login: &str, server: &Server) -> Result<BlockingClient, Error> {
    let timeout = Duration::from_secs(20);
    let options = ClientOptions { timeout, ..ClientOptions::new([server.client.to_string()]) };
    BlockingClient::connect_with(options, Access { login: login.parse().ok(), tls: None })
}

/// Runs a command that must end with this exit code. Returns its standard output and standard error.
#[track_caller]
pub(super) fn expect(code: i32, login: &str, server: &Server, line: &str) -> (String, String) {
    let home = server.setup().data_dir().with_extension("home");
    let arguments: Vec<&str> = line.split(' ').chain(["--timeout", "20s"]).collect();
    let (found, stdout, stderr) = run(&home, login, server, &arguments);
    assert_eq!(found, code, "{line}: {stderr}");
    (stdout.trim_end().to_owned(), stderr)
}

#[test]
fn grant_and_revoke_apply_to_open_connections_on_other_nodes() {
    let dir = scratch();
    let redis_address = format!("127.0.0.1:{}", free_ports(1, 1));
    let [first, second] = start_cluster(dir.path(), |index, setup| match index {
        0 => setup.with("shards", "2"),
        _ => setup.with("shards", "2").with("redis-listen", &redis_address),
    });
    expect(0, "", &first, "ns create redis-0");
    let (ann, _) = expect(0, "", &first, "user add ann --admin");
    let (shop, _) = expect(0, &ann, &first, "user add shop --read default");
    eventually("the user is known", Duration::from_secs(60), || connect(&shop, &second).is_ok());
    let client = connect(&shop, &second).unwrap();
    let mut redis = BufReader::new(TcpStream::connect(&redis_address).unwrap());
    redis.get_ref().set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let mut send = |line: &str| {
        redis.get_mut().write_all(format!("{line}\r\n").as_bytes()).unwrap();
        let mut reply = String::new();
        redis.read_line(&mut reply).unwrap();
        reply
    };
    assert_eq!(send(&format!("AUTH shop {}", shop.split([':', '@']).nth(2).unwrap())), "+OK\r\n");
    assert!(send("SET k v").starts_with("-NOPERM"));
    assert!(matches!(client.namespace("redis-0"), Err(Error::NoNamespace { .. })));

    for line in ["user grant shop --admin", "user revoke ann --admin --force"] {
        assert!(expect(4, &shop, &first, line).1.contains("DENIED"));
    }
    let (printed, _) = expect(0, &ann, &first, "user grant shop --read redis-0 --write redis-0");
    assert!(printed.contains("default: read; redis-0: read, write"), "{printed}");
    eventually("the grant applies", Duration::from_secs(60), || {
        send("SET k v") == "+OK\r\n"
            && client.namespace("redis-0").is_ok_and(|it| it.put(b"k", b"w").is_ok())
    });
    let keys = client.namespace("redis-0").unwrap();
    expect(0, &ann, &first, "user revoke shop --write redis-0");
    eventually("the revoke applies", Duration::from_secs(60), || {
        send("SET other v").starts_with("-NOPERM")
            && keys.put(b"other", b"v").is_err_and(|error| error.to_string().contains("DENIED"))
    });
    assert_eq!(keys.get(b"k").unwrap().as_deref(), Some(&b"w"[..]));

    assert!(expect(1, &ann, &second, "user revoke ann --admin").1.contains("last administrator"));
    expect(2, &ann, &second, "user grant shop");
    let is_audited = |line: &str| {
        ["user=\"ann\"", "command=\"user.revoke\"", "shop", "redis-0"]
            .iter()
            .all(|it| line.contains(it))
    };
    eventually("the change is audited", Duration::from_secs(60), || {
        first.stderr().lines().any(is_audited)
    });
}

/// A node with the users `ann` and `shop`, and their logins. `shop` reads `carts` and writes `orders`.
fn with_shop(setup: &Setup) -> (Server, String, String) {
    let server = setup.start();
    for line in ["ns create carts", "ns create orders", "put 7 apples --ns carts"] {
        expect(0, "", &server, line);
    }
    let (ann, _) = expect(0, "", &server, "user add ann --admin");
    let (shop, _) = expect(0, &ann, &server, "user add shop --read carts --write orders");
    (server, ann, shop)
}

fn key_file(dir: &Path) -> String {
    let path = dir.join("key");
    std::fs::write(&path, "0123456789abcdef0123456789abcdef").unwrap();
    path.to_str().unwrap().to_owned()
}

#[test]
fn restore_keeps_user_secrets_and_existing_users() {
    let dir = scratch();
    let (old, ann, first_shop) = with_shop(&Setup::new(dir.path().join("old")));
    let (shop, _) = expect(0, &ann, &old, "user rotate shop");
    expect(0, &ann, &old, "invite");
    let key = key_file(dir.path());
    let [with, without] = ["with", "without"]
        .map(|name| format!("{} --key-file {key}", dir.path().join(name).display()));
    let plain = format!("backup {} --users", dir.path().join("plain").display());
    assert!(expect(2, &ann, &old, &plain).1.contains("--key-file"));
    expect(0, &ann, &old, &format!("backup {without}"));
    expect(0, &ann, &old, &format!("backup {with} --users"));

    let new = Setup::new(dir.path().join("new")).with("shards", "2").start();
    let (_, refusal) = expect(1, "", &new, &format!("restore {without} --users"));
    assert!(refusal.contains("made without `--users`"), "{refusal}");
    assert!(!expect(0, "", &new, "ns list").0.contains("carts"));
    let (printed, notes) = expect(0, "", &new, &format!("restore {with} --users --json"));
    assert!(notes.contains("certificate authority") && notes.contains("first users"), "{notes}");
    let users = &serde_json::from_str::<serde_json::Value>(&printed).unwrap()["users"];
    assert_eq!(users["added"], serde_json::json!(["ann", "shop"]));
    assert!(users["login_suffix"].as_str().unwrap().contains(&new.client.to_string()));
    for login in [&first_shop, &shop] {
        // With TLS, as from another host.
        let name_and_secret = login.split('@').next().unwrap();
        let login =
            format!("{name_and_secret}@{}/?ca={}", new.client, users["ca"].as_str().unwrap());
        assert_eq!(expect(0, &login, &new, "get 7 --ns carts").0, "apples");
        expect(0, &login, &new, "put 1 paid --ns orders");
        expect(4, &login, &new, "put 7 pears --ns carts");
    }
    expect(3, "", &new, "get 7 --ns carts");
    let (listed, _) = expect(0, &ann, &new, "user list --json");
    let (_, notes) = expect(0, &ann, &new, &format!("restore {with} --users-only"));
    assert!(notes.contains("added 0 users; 2 existed"), "{notes}");
    expect(4, &shop, &new, &format!("restore {with} --users-only"));
    assert_eq!(expect(0, &ann, &new, "user list --json").0, listed);

    // In the old cluster `shop` exists, and has lost a permission with the namespace. The advice restores it.
    expect(0, &ann, &old, "ns drop carts");
    let (_, notes) = expect(1, &ann, &old, &format!("restore {with} --users --ns carts"));
    assert!(notes.contains("`annulus user grant shop --read carts`"), "{notes}");
    expect(4, &shop, &old, "get 7 --ns carts");
    expect(0, &ann, &old, "user grant shop --read carts");
    assert_eq!(expect(0, &shop, &old, "get 7 --ns carts").0, "apples");
}

#[test]
#[ignore = "slow"]
fn backup_without_users_does_not_hide_those_of_an_earlier_one() {
    let dir = scratch();
    let (old, ann, shop) = with_shop(&Setup::new(dir.path().join("old")));
    let target = format!("{} --key-file {}", dir.path().join("b").display(), key_file(dir.path()));
    let (first, _) = expect(0, &ann, &old, &format!("backup {target} --users --json"));
    let first: serde_json::Value = serde_json::from_str(&first).unwrap();
    let first = first["name"].as_str().unwrap();
    expect(0, &ann, &old, &format!("backup {target}"));

    let new = Setup::new(dir.path().join("new")).start();
    let (_, refusal) = expect(1, "", &new, &format!("restore {target} --users"));
    assert!(refusal.contains(&format!("`--users-only --backup {first}`")), "{refusal}");
    let (_, notes) = expect(0, "", &new, &format!("restore {target} --users --at latest"));
    assert!(notes.contains(first) && notes.contains("annulus user list"), "{notes}");
    assert_eq!(expect(0, &shop, &new, "get 7 --ns carts").0, "apples");
}

#[test]
#[ignore = "slow"]
fn users_that_change_just_before_a_stop_are_archived() {
    let dir = scratch();
    let (key, target) = (key_file(dir.path()), dir.path().join("target"));
    let (old, ann, shop) = with_shop(&Setup::new(dir.path().join("old")));
    let setup = old.terminate().0.with("backup", target.to_str().unwrap());
    let setup = setup.with("backup-archive", "true").with("backup-key-file", &key);
    let old = setup.with("backup-users", "true").start();
    let target = format!("{} --key-file {key}", target.display());
    eventually("the node has made a backup", Duration::from_secs(120), || {
        annulus(format!("backup list {target} --json").split(' ')).text().contains("has_users")
    });
    expect(0, &ann, &old, "user drop shop");
    let (late, _) = expect(0, &ann, &old, "user add late --read carts");
    old.terminate();

    let new = Setup::new(dir.path().join("new")).start();
    let (_, notes) = expect(0, "", &new, &format!("restore {target} --users --at latest"));
    assert!(!notes.contains("has not recorded"), "{notes}");
    expect(3, &shop, &new, "get 7 --ns carts");
    assert_eq!(expect(0, &late, &new, "get 7 --ns carts").0, "apples");
}

#[test]
#[ignore = "slow"]
fn separately_restored_users_follow_renamed_namespaces() {
    let dir = scratch();
    let (key, target) = (key_file(dir.path()), dir.path().join("target"));
    let (old, ann, shop) = with_shop(&Setup::new(dir.path().join("old")));
    let setup =
        old.terminate().0.with("backup", target.to_str().unwrap()).with("backup-users", "true");
    assert!(setup.refusal().stderr.contains("backup-key-file"));
    let _old = setup.with("backup-key-file", &key).start();
    let target = format!("{} --key-file {key}", target.display());
    eventually("the node has made a backup", Duration::from_secs(120), || {
        annulus(format!("backup list {target} --json").split(' '))
            .text()
            .contains("\"has_users\":true")
    });

    let new = Setup::new(dir.path().join("new")).start();
    let (new_ann, _) = expect(0, "", &new, "user add ann --admin");
    let restore = format!("restore {target} --ns carts=orders");
    let (_, refusal) = expect(4, &new_ann, &new, &format!("{restore} --users-only"));
    assert!(refusal.contains("no namespace `orders`"), "{refusal}");
    let (_, notes) = expect(0, &new_ann, &new, &restore);
    assert!(notes.contains("also contains 2 users") && notes.contains("--users-only"), "{notes}");
    expect(3, &shop, &new, "get 7 --ns orders");
    let (_, notes) = expect(1, &new_ann, &new, &format!("{restore} --users-only"));
    assert!(notes.contains("user ann exists with another secret"), "{notes}");
    assert!(notes.contains("left out: orders"), "{notes}");
    assert_eq!(expect(0, &shop, &new, "get 7 --ns orders").0, "apples");
    // The permission to write was on the backup's `orders`, which is a different namespace.
    expect(4, &shop, &new, "put 7 pears --ns orders");
    expect(3, &ann, &new, "user list");
    expect(0, &new_ann, &new, "user list");
}

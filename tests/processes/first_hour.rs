//! The exact output that a new user of Annulus sees: in a terminal of 80 columns, and on stderr.

use std::process::{Command, Stdio};

use crate::support::nodes::{Nodes, free_ports};
use crate::support::server::{
    LONG_TIMEOUT, Server, Setup, annulus, binary, create_namespace, make_default_sloppy, scratch,
};

/// The output of a command in a terminal of 80 columns, without control sequences for the cursor.
fn in_terminal(server: &Server, arguments: &str) -> String {
    let program = binary().display();
    let line = format!("stty cols 80; '{program}' {arguments} --addr {}", server.client);
    let shown = Command::new("script")
        .args(["-qec", &line, "/dev/null"])
        .envs([LONG_TIMEOUT])
        .stdin(Stdio::null())
        .output()
        .expect("`script` is there, which comes with util-linux");
    String::from_utf8_lossy(&shown.stdout).replace('\r', "")
}

fn start(dir: &tempfile::TempDir) -> Server {
    Setup::new(dir.path().join("data")).with("shards", "1").start()
}

#[test]
fn commands_confirm_their_effect_on_a_terminal() {
    let dir = scratch();
    let server = start(&dir);
    for (command, shown) in [
        ("get greeting", "not found\n"),
        ("put greeting hello", "stored\n"),
        ("get greeting", "hello\n"),
        ("scan greet", "greeting\n"),
        ("scan x", "no matching keys\n"),
        ("del greeting", "deleted\n"),
        ("del greeting", "key did not exist\n"),
        ("ns create users", "created users\n"),
        ("ns drop users --yes", "dropped users and all its keys\n"),
    ] {
        assert_eq!(in_terminal(&server, command), shown, "{command}");
    }
    // Output to a pipe is unchanged.
    assert_eq!(server.cli(&["put", "greeting", "hello"]).expect_code(0).stdout, b"");
    assert_eq!(server.cli(&["get", "greeting"]).expect_code(0).stdout, b"hello");
    let del = server.cli(&["del", "greeting"]).expect_code(0);
    assert_eq!((del.stdout.as_slice(), del.stderr.as_str()), (&b""[..], ""));
    assert_eq!(server.cli(&["get", "greeting"]).expect_code(1).stderr, "");
}

#[test]
fn tables_fit_the_terminal_and_pipes_get_all_columns() {
    let dir = scratch();
    let server = start(&dir);
    for command in ["status", "stats", "ring", "ns list", "repair --status"] {
        let shown = in_terminal(&server, command);
        let widest = shown.lines().max_by_key(|line| line.chars().count()).expect("a line");
        assert!(widest.chars().count() <= 80, "{command}: {widest}");
    }
    assert!(in_terminal(&server, "ring").contains(" partitions with 1 replica each, on 1 node\n"));
    let piped = server.cli(&["status"]).expect_code(0);
    let wide = in_terminal(&server, "status --wide");
    let columns = |text: &str| -> Vec<String> {
        text.lines().next().unwrap_or("").split_whitespace().map(str::to_owned).collect()
    };
    assert_eq!(columns(&wide), columns(piped.text()));
    assert!(piped.text().lines().next().is_some_and(|header| header.ends_with("LEVEL  COMMIT")));
}

#[test]
fn wrong_address_error_includes_a_remedy() {
    let dir = scratch();
    let setup = Setup::new(dir.path().join("data")).with("shards", "1");
    // An ephemeral port could be given to another test's server once this one has stopped.
    let server = setup.with("listen", &format!("127.0.0.1:{}", free_ports(1, 1))).start();
    let client = server.client;
    let get = |address: String| annulus(["get", "k", "--addr", &address]).expect_code(3).stderr;
    assert_eq!(
        get(server.peer.to_string()),
        format!(
            "annulus: no server reached: {}: the address is not the client port of an Annulus node (`--listen`, 7301 by \
             default): it is the peer port of a node (`--peer-listen`)\n",
            server.peer
        )
    );
    let other = Setup::new(dir.path().join("other")).with("listen", &client.to_string());
    let taken = format!(
        "annulus: {client} is in use, possibly by another node; stop that process, or choose another address with --listen\n"
    );
    assert!(other.refusal().stderr.ends_with(&taken), "{}", other.refusal().stderr);
    let locked = Setup::new(server.setup().data_dir()).refusal().stderr;
    assert!(locked.contains("is in use: another process"), "{locked}");
    let _ = server.terminate();
    assert_eq!(
        get(client.to_string()),
        format!(
            "annulus: no server reached: {client}: Connection refused (os error 111); start a node with `annulus \
             serve`, or use --addr to connect to a running node\n"
        )
    );
}

#[test]
fn startup_reports_the_data_directory_and_whether_it_is_new() {
    let dir = scratch();
    let place = dir.path().join("data");
    let server = start(&dir);
    server.await_log(&format!("creating a new, empty store in {}", place.display()));
    let (setup, _) = server.terminate();
    setup.start().await_log(&format!("opening the store in {}", place.display()));
}

#[test]
fn loss_of_one_of_two_nodes_is_reported_with_a_remedy() {
    let dir = scratch();
    let nodes = Nodes::start(&dir.path().join("dev"), 2);
    create_namespace(|| nodes.cli(1, &["ns", "create", "exact"]));
    make_default_sloppy(|arguments| nodes.cli(1, arguments));
    let _ = nodes.cli(1, &["put", "k", "1"]).expect_code(0);
    let _ = nodes.stop(2);
    let refused = nodes.cli(1, &["put", "k", "2", "--ns", "exact"]).expect_code(4);
    assert!(refused.stderr.contains("`annulus status`"), "{refused:?}");
    // Either the retry budget or the timeout ends the call.
    let refused = nodes.cli(1, &["put", "k", "2"]).expect_code(4).stderr;
    assert_eq!(
        refused.replace("; the client's retry budget is empty", ""),
        "annulus: not started: UNAVAILABLE: too few replicas of the key can be reached: start the nodes that are \
         down (`annulus status` shows them), replace a lost one if a majority of the nodes is up \
         (`annulus replace`), or write to fewer replicas \
         (--w one)\n"
    );
    let _ = nodes.cli(1, &["put", "k", "2", "--w", "one"]).expect_code(0);
    // A cluster of two nodes grows to three when three are requested, and keeps its data.
    let nodes = nodes.again_with(3);
    assert_eq!(nodes.cli(3, &["get", "k"]).expect_code(0).stdout, b"2");
    let status = nodes.cli(1, &["status", "--json"]).expect_code(0).json();
    let racks: Vec<&str> = status["nodes"]
        .as_array()
        .expect("rows")
        .iter()
        .filter_map(|it| it["rack"].as_str())
        .collect();
    assert_eq!(racks, ["rack1", "rack2", "rack3"]);
}

#[test]
fn commands_of_other_stores_suggest_the_equivalent() {
    let refused = annulus(["set", "a", "b"]).expect_code(2);
    assert_eq!(
        refused.stderr,
        "error: unknown command `set`: `annulus put KEY VALUE` stores a value (--ttl 30s, --if-absent)\n"
    );
    assert!(annulus(["help", "put"]).expect_code(0).text().contains("Store a value"));
}

#[test]
fn shell_matches_the_standalone_commands() {
    let dir = scratch();
    let server = start(&dir);
    let lines = b"put k 'two words'\nget k\n# a remark\nns create users\nuse users\nget k\n";
    let ran = server.cli_with_input(&["shell"], lines).expect_code(1);
    assert_eq!(ran.stdout, b"two words\n");
    let ended = server.cli_with_input(&["shell"], b"exit\nfly\n").expect_code(0);
    assert_eq!(ended.stderr, "");
}

#[test]
fn shell_script_prints_one_line_per_value() {
    let dir = scratch();
    let server = start(&dir);
    let script = b"put a 1\nput b 'two words'\nget a\nget b\nget b --json\nget c\n";
    let ran = server.cli_with_input(&["shell"], script).expect_code(1);
    let lines: Vec<&str> = ran.text().lines().collect();
    assert_eq!((lines.len(), &lines[..2]), (3, &["1", "two words"][..]), "{lines:?}");
}

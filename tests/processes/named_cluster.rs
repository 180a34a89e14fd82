//! Nodes with `cluster-name`: `annulus init`, lost and unmounted volumes, and directories of other clusters.
//! `tests/simulation/start.rs` covers the combinations of these accidents.

use std::ffi::CString;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use annulus_backup::mounts::{Mount, mount_of};

use crate::support::nodes::free_ports;
use crate::support::schedule::release_slot;
use crate::support::server::{
    CommandOutput, Server, Setup, annulus, eventually, plain_command, run_with_input, scratch,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The options of three nodes of the cluster `shop`.
struct Named {
    setups: Vec<Setup>,
    secret: PathBuf,
    first_address: String,
}

impl Named {
    fn new(dir: &Path) -> Named {
        let (base, secret) = (free_ports(3, 2), dir.join("cluster-secret"));
        fs::write(&secret, "5a".repeat(32)).unwrap();
        let address = |at: u16, offset| format!("127.0.0.1:{}", base + 2 * at + offset);
        let setup = |at: u16| {
            Setup::new(dir.join(format!("node-{at}")))
                .with("spin", "0s")
                .with("partition-bits", "7")
                .with("listen", &address(at, 0))
                .with("peer-listen", &address(at, 1))
                .with("join", &[0, 1, 2].map(|it| address(it, 0)).join(","))
                .with("cluster-secret-file", secret.to_str().unwrap())
                .with("cluster-name", "shop")
        };
        let setups = vec![setup(0).with("shards", "1"), setup(1), setup(2).with("shards", "1")];
        // Most of each test is a wait for timers.
        release_slot();
        Named { setups, secret, first_address: address(0, 0) }
    }

    fn init(&self, at: usize, more: &[&str]) -> CommandOutput {
        let dir = self.setups[at].data_dir().to_str().unwrap();
        annulus(["init", "--data-dir", dir].iter().chain(more))
    }

    /// Starts these nodes, and runs `meanwhile` while they wait.
    fn start(&self, nodes: &[usize], meanwhile: impl FnOnce()) -> Vec<Server> {
        for at in nodes {
            fs::write(self.log(*at), "").unwrap();
        }
        thread::scope(|scope| {
            let start = |&at: &usize| scope.spawn(move || self.setups[at].start());
            let starting: Vec<_> = nodes.iter().map(start).collect();
            meanwhile();
            starting.into_iter().map(|it| it.join().unwrap()).collect()
        })
    }

    fn log(&self, at: usize) -> PathBuf {
        self.setups[at].data_dir().with_extension("stderr")
    }

    #[track_caller]
    fn await_log(&self, at: usize, text: &str) {
        eventually(text, TIMEOUT, || fs::read_to_string(self.log(at)).unwrap().contains(text));
    }

    /// Repeats a command as `operator` until it succeeds, and returns what it printed.
    #[track_caller]
    fn succeed(&self, node: &Server, arguments: &[&str]) -> String {
        let secret = format!("ANNULUS_CLUSTER_SECRET_FILE={}", self.secret.display());
        let (program, address) = (crate::support::server::binary(), node.client.to_string());
        let words =
            [&[&secret, program.to_str().unwrap()], arguments, &["--addr", &address]].concat();
        let mut text = String::new();
        eventually(&arguments.join(" "), TIMEOUT, || {
            let output = run_with_input(Path::new("env"), &words, b"");
            text = output.text().to_owned();
            output.code == 0 || output.stderr.contains("exists")
        });
        text
    }
}

/// Swaps two directories in one step, as a mount does.
fn exchange(a: &Path, b: &Path) {
    let [a, b] = [a, b].map(|path| CString::new(path.to_str().unwrap()).unwrap());
    let (cwd, flags) = (libc::AT_FDCWD, libc::RENAME_EXCHANGE);
    // SAFETY: both strings outlive the call.
    assert_eq!(unsafe { libc::renameat2(cwd, a.as_ptr(), cwd, b.as_ptr(), flags) }, 0);
}

fn lose_disk(node: Server) {
    fs::remove_dir_all(node.kill_nine().data_dir()).unwrap();
}

#[test]
#[ignore = "slow"]
fn named_cluster_is_created_only_on_request_also_after_losing_every_disk() {
    let dir = scratch();
    let named = Named::new(dir.path());
    let _ = named.init(0, &["--wait", "100ms"]).expect_code(3);
    for _ in 0..2 {
        let nodes = named.start(&[0, 1, 2], || {
            named.await_log(0, "waiting for `annulus init`");
            let early = annulus(["status", "--addr", &named.first_address]).expect_code(3).stderr;
            assert!(early.contains("run `annulus init`") && !early.contains("reset"), "{early}");
            let refusal = named.init(1, &[]).expect_code(4).stderr;
            assert!(refusal.contains("first address in `join`"), "{refusal}");
            assert!(!named.setups[0].data_dir().join("shard-000").exists());
            assert!(
                named.init(0, &[]).expect_code(0).stderr.contains("created the cluster `shop`")
            );
        });
        assert!(named.init(2, &[]).expect_code(0).stderr.contains("already belongs"));
        let _ = nodes[1].cli(&["get", "k"]).expect_code(3);
        let cores = thread::available_parallelism().unwrap().get();
        assert!(nodes[1].shards > 1 || cores == 1, "the node is sized for its own host");
        named.succeed(&nodes[1], &["put", "k", "v"]);
        let setups: Vec<Setup> = nodes.into_iter().map(Server::kill_nine).collect();
        let refusal = setups[2].at(setups[0].data_dir().to_owned()).refusal().stderr;
        assert!(refusal.contains("belongs to node 1, but its address"), "{refusal}");
        setups.iter().for_each(|setup| fs::remove_dir_all(setup.data_dir()).unwrap());
    }
}

#[test]
#[ignore = "slow"]
fn named_node_waits_for_its_volume_and_replaces_itself_on_request() {
    let dir = scratch();
    let named = Named::new(dir.path());
    // The host has started once before its options were edited.
    let (data, volume) = (named.setups[2].data_dir(), dir.path().join("volume"));
    let single = Setup::new(data).with("shards", "1").start().terminate().0;
    let with_secret = single.at(named.setups[1].data_dir().to_owned());
    drop(
        with_secret.with("cluster-secret-file", named.secret.to_str().unwrap()).start().terminate(),
    );
    let mut nodes = named.start(&[0, 1, 2], || drop(named.init(0, &[]).expect_code(0)));
    let put = named.succeed(&nodes[0], &["put", "k", "v", "--w", "all", "--json"]);
    assert_eq!(serde_json::from_str::<serde_json::Value>(&put).unwrap()["acks"], 3);
    named.succeed(&nodes[0], &["status", "--wait"]);
    // The only replica of a linearizable key would not be replaced without `annulus recover --force`.
    named.succeed(&nodes[0], &["ns", "create", "cache", "--mode", "lww", "--n", "1"]);
    named.succeed(&nodes[0], &["put", "k", "v", "--w", "all"]);

    let setup = nodes.remove(2).kill_nine();
    let refusal = setup.clone().with("cluster-name", "staging").refusal().stderr;
    assert!(refusal.contains("belongs to the cluster `shop`"), "{refusal}");
    assert!(single.refusal().stderr.contains("belongs to the cluster `shop`"), "it needs no login");
    fs::rename(data, &volume).unwrap();
    let refusal = setup.clone().with("cluster-name", "staging").refusal().stderr;
    assert!(refusal.contains("a node in `join` belongs to the cluster `shop`"), "{refusal}");

    let used = single.start();
    let _ = used.cli(&["put", "own", "data"]).expect_code(0);
    drop(used.kill_nine());
    assert!(setup.refusal().stderr.contains("data of a single node"));
    fs::remove_dir_all(data).unwrap();

    // On a volume of its own, an empty directory proves the loss.
    let is_on_root = mount_of(data) == Mount::Root;
    let await_wait = || named.await_log(2, "annulus init --replace");
    if is_on_root {
        let mounted = named.start(&[2], || {
            await_wait();
            exchange(data, &volume);
        });
        assert!(!mounted[0].stderr().contains("joined the cluster"));
        assert_eq!(named.succeed(&mounted[0], &["get", "k"]), "v");
        mounted.into_iter().for_each(lose_disk);
    }
    let replaced = named.start(&[2], || {
        if is_on_root {
            await_wait();
            let _ = named.init(2, &["--replace"]).expect_code(0);
        }
    });
    replaced[0].await_log("namespaces=\"cache\"");
    assert_eq!(named.succeed(&replaced[0], &["get", "k"]), "v");
}

#[test]
#[ignore = "slow"]
fn init_names_the_directory_in_which_it_waits_for_a_node() {
    let dir = scratch();
    let init = Named::new(dir.path()).init(0, &["--wait", "4s"]);
    assert_eq!(init.code, 3, "{init:?}");
    assert_eq!(init.stderr.matches("waiting for a node to start in /").count(), 1, "{init:?}");
}

#[test]
#[ignore = "slow"]
fn init_creates_nothing_while_another_cluster_may_need_the_node() {
    let dir = scratch();
    let named = Named::new(dir.path());
    let refuses_because = |text: &str| {
        eventually(text, TIMEOUT, || {
            let init = named.init(0, &["--wait", "1s"]);
            assert_ne!(init.code, 0, "{init:?}");
            init.stderr.contains(text)
        });
    };
    let misnamed = named.setups[1].clone().with("cluster-name", "shpo").spawn();
    let mut processes = vec![named.setups[0].spawn(), named.setups[2].spawn()];
    refuses_because("`cluster-name`");
    drop(misnamed);
    processes.push(named.setups[1].spawn());
    let _ = named.init(0, &[]).expect_code(0);

    // Only a node that is not in `join` keeps its data.
    let unlisted = named.setups[0].at(dir.path().join("unlisted"));
    let unlisted =
        unlisted.with("listen", "127.0.0.1:0").with("peer-listen", "127.0.0.1:0").start();
    drop(processes);
    for setup in &named.setups {
        fs::remove_dir_all(setup.data_dir()).unwrap();
    }
    let _processes: Vec<Server> = named.setups.iter().map(Setup::spawn).collect();
    refuses_because("keeps connecting");
    drop(unlisted);
    assert!(named.init(0, &[]).expect_code(0).stderr.contains("created"));
}

#[test]
fn single_node_takes_the_name_only_if_the_cluster_does_not_exist() {
    let dir = scratch();
    let named = Named::new(dir.path());
    let run_alone = |value| {
        let alone = Setup::new(named.setups[0].data_dir()).with("shards", "1");
        let alone = alone.with("partition-bits", "7");
        let alone = alone.with("cluster-secret-file", named.secret.to_str().unwrap()).start();
        named.succeed(&alone, &["put", "k", value]);
        let _ = alone.terminate();
    };
    run_alone("first");
    let mut nodes = named.start(&[0, 1, 2], || ());
    assert!(named.succeed(&nodes[2], &["get", "k"]).contains("first"));

    lose_disk(nodes.remove(0));
    run_alone("second");
    let refusal = named.setups[0].refusal();
    assert!(refusal.stderr.contains("already form a cluster"), "{refusal:?}");
}

#[test]
fn running_node_exits_when_its_directory_is_replaced() {
    let dir = scratch();
    let (data, hidden) = (dir.path().join("node"), dir.path().join("hidden"));
    let mut node = Setup::new(&data).with("shards", "1").start();
    release_slot();
    let _ = node.cli(&["put", "k", "v"]).expect_code(0);
    fs::create_dir(&hidden).unwrap();
    exchange(&data, &hidden);
    assert_ne!(node.cli(&["ns", "create", "lost"]).code, 0);
    assert_eq!(node.wait(TIMEOUT).unwrap().code(), Some(4));
    assert!(node.stderr().contains("is now another directory"));
    exchange(&data, &hidden);
    assert_eq!(node.setup().start().cli(&["get", "k"]).expect_code(0).text(), "v");
}

#[test]
#[ignore = "slow"]
fn logout_ends_the_override_of_the_secret_file() {
    let dir = scratch();
    let named = Named::new(dir.path());
    let nodes = named.start(&[0, 1, 2], || _ = named.init(0, &[]).expect_code(0));
    let run = |line: &[&str], input: &str| {
        let home = format!("XDG_CONFIG_HOME={}", dir.path().join("home").display());
        let secret = format!("ANNULUS_CLUSTER_SECRET_FILE={}", named.secret.display());
        let address = format!("ANNULUS_ADDR={}", named.first_address);
        let program = crate::support::server::binary().to_str().unwrap();
        run_with_input(
            Path::new("env"),
            [&[&home, &secret, &address, program], line].concat(),
            input.as_bytes(),
        )
    };
    let _ =
        run(&["login", "--cluster-secret-file", named.secret.to_str().unwrap()], "").expect_code(0);
    assert_eq!(run(&["user", "list"], "").expect_code(0).stderr, "", "both logins are the same");
    let home = format!("XDG_CONFIG_HOME={}", dir.path().join("home").display());
    let (program, other) = (crate::support::server::binary(), nodes[1].client.to_string());
    let line = [&home, program.to_str().unwrap(), "status", "--addr", &other];
    let refused = run_with_input(Path::new("env"), line, b"").expect_code(3).stderr;
    assert!(
        refused.contains(&format!("saved one is only for {}", named.first_address)),
        "{refused}"
    );

    let login = named.succeed(&nodes[0], &["user", "add", "shop", "--read", "default"]);
    let _ = run(&["login"], &login).expect_code(0);
    let denied = run(&["user", "list"], "").expect_code(4).stderr;
    assert_eq!(denied.matches("saved login of `shop` overrides").count(), 1, "{denied}");
    for _ in 0..2 {
        assert!(run(&["logout"], "").expect_code(0).stderr.contains("SECRET_FILE is set"));
        assert_eq!(run(&["user", "list"], "").expect_code(0).stderr, "");
    }
}

#[test]
#[ignore = "slow"]
fn status_waits_for_a_node_that_is_down_only_on_request() {
    let dir = scratch();
    let named = Named::new(dir.path());
    let mut nodes = named.start(&[0, 1, 2], || _ = named.init(0, &[]).expect_code(0));
    named.succeed(&nodes[0], &["status", "--wait"]);
    let status = |more: &[&str]| {
        let mut command = plain_command(crate::support::server::binary());
        command
            .env("ANNULUS_CLUSTER_SECRET_FILE", &named.secret)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.args(["status", "--addr", &named.first_address]).args(more).spawn().unwrap()
    };
    let stopped = nodes.pop().unwrap().kill_nine();
    eventually("the node is down", TIMEOUT, || {
        let table = String::from_utf8(status(&[]).wait_with_output().unwrap().stdout).unwrap();
        let row = table.lines().take(4).find(|row| row.contains(" down "));
        row.inspect(|row| assert!(!row.contains("alive"), "{row}")).is_some()
    });
    let mut patient = status(&["--wait", "--all-up", "--check"]);
    let ended = status(&["--wait"]).wait_with_output().unwrap();
    let warning = String::from_utf8(ended.stderr).unwrap();
    assert!(ended.status.success() && warning.contains("--all-up"), "{warning}");

    let mut progress = BufReader::new(patient.stderr.take().unwrap()).lines();
    assert!(progress.next().unwrap().unwrap().starts_with("waiting for node "));
    assert!(patient.try_wait().unwrap().is_none());
    let _restarted = stopped.start();
    assert!(patient.wait_with_output().unwrap().status.success());
}

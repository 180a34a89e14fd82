//! Several real nodes under test: `annulus dev` with its processes, which can be stopped, started,
//! killed, paused and compared.
//!
//! Invariant: every process is ended here, also when the test panics; the ports were free when they
//! were chosen, and others are chosen if another process took them first.

#![expect(clippy::disallowed_methods, reason = "real processes are waited for in real time")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use annulus_net::client::{BlockingClient, BlockingNamespace, ClientOptions};

use super::server::{
    CommandOutput, DISK_RESERVE, annulus, annulus_with_input, binary, eventually, plain_command,
    send_signal,
};

/// How long a cluster may take to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Distance between the ports of consecutive nodes of `annulus dev`.
const PORT_STEP: u16 = 10;

/// Reserves `count` blocks of `step` consecutive ports on loopback, outside the ephemeral range, and
/// returns the first port.
#[must_use]
pub(crate) fn free_ports(count: u16, step: u16) -> u16 {
    const FIRST: u16 = 20_000;
    const RANGE: u32 = 12_000;
    static RESERVED: AtomicU32 = AtomicU32::new(0);
    // Test programs that run at the same time begin at different ports.
    let start = std::process::id() % 120 * 100;
    let size = count * step;
    for _ in 0..1_000 {
        let offset = (start + RESERVED.fetch_add(size.into(), Ordering::Relaxed)) % RANGE;
        let base = FIRST + u16::try_from(offset).expect("below the range");
        // Only reserved ports are probed: a probe would take a port away from another test's server.
        if (base..base + size).all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()) {
            return base;
        }
    }
    panic!("no free ports");
}

/// `annulus dev` and its nodes, numbered from 1. Killed when dropped.
#[derive(Debug)]
pub(crate) struct Nodes {
    keeper: Child,
    dir: PathBuf,
    base: u16,
    count: u16,
}

impl Nodes {
    /// Starts this many nodes in this directory, and waits until all are ready.
    ///
    /// # Panics
    /// When they do not become ready.
    #[must_use]
    pub(crate) fn start(dir: &Path, count: u16) -> Nodes {
        Nodes::start_with(dir, count, &[], &["--partition-bits=11"])
    }

    /// Like [`Nodes::start`], with more options for `dev` and for each node.
    ///
    /// # Panics
    /// When they do not become ready.
    #[must_use]
    pub(crate) fn start_with(dir: &Path, count: u16, dev: &[&str], serve: &[&str]) -> Nodes {
        for _ in 0..5 {
            // Reserve a few more, because nodes may be added.
            let base = free_ports(count + 2, PORT_STEP);
            if let Some(nodes) = Nodes::try_start(dir, (count, base), dev, serve) {
                return nodes;
            }
        }
        panic!("the cluster did not start: {:?}", fs::read_to_string(dir.join("node-1.log")));
    }

    /// Stops all nodes, and starts the same cluster with this many nodes.
    ///
    /// # Panics
    /// When they do not become ready.
    #[must_use]
    pub(crate) fn again_with(self, count: u16) -> Nodes {
        let (dir, base) = (self.dir.clone(), self.base);
        drop(self);
        let nodes = Nodes::try_start(&dir, (count, base), &[], &["--partition-bits=11"]);
        nodes.expect("they start again")
    }

    fn try_start(
        dir: &Path,
        (count, base): (u16, u16),
        dev: &[&str],
        serve: &[&str],
    ) -> Option<Nodes> {
        let mut command = plain_command(binary());
        command.args(["dev", "--nodes", &count.to_string(), "--base-port", &base.to_string()]);
        command.arg("--data-dir").arg(dir).args(dev).arg("--");
        command.args(["--segment-size=4MiB", "--memtable-size=2MiB"]).args(serve);
        command.args(["--disk-reserve", DISK_RESERVE]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut keeper = command.spawn().expect("the program starts");
        let stdout = keeper.stdout.take().expect("piped");
        let stderr = BufReader::new(keeper.stderr.take().expect("piped"));
        // Through `eprintln!`, so that the harness shows these lines only if the test fails.
        thread::spawn(|| stderr.lines().map_while(Result::ok).for_each(|line| eprintln!("{line}")));
        let nodes = Nodes { keeper, dir: dir.to_owned(), base, count };
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                // The test may have ended.
                let _ = sender.send(line);
            }
        });
        let until = Instant::now() + START_TIMEOUT;
        loop {
            match receiver.recv_timeout(until.saturating_duration_since(Instant::now())) {
                Ok(line) if line == format!("cluster ready nodes={count}") => return Some(nodes),
                Ok(_) => {}
                Err(_) => return None,
            }
        }
    }

    /// The client address of a node.
    #[must_use]
    pub(crate) fn client_address(&self, node: u16) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.base + (node - 1) * PORT_STEP))
    }

    /// A client of one node.
    #[must_use]
    pub(crate) fn namespace(&self, node: u16, name: &str) -> BlockingNamespace {
        let options = ClientOptions {
            timeout: Duration::from_secs(20),
            connect_timeout: Duration::from_secs(10),
            ..ClientOptions::new([self.client_address(node).to_string()])
        };
        let client = BlockingClient::connect(options).expect("the node answers");
        client.namespace(name).expect("the namespace is there")
    }

    /// Runs the command line client against one node.
    #[must_use]
    pub(crate) fn cli(&self, node: u16, arguments: &[&str]) -> CommandOutput {
        self.cli_with_input(node, arguments, b"")
    }

    /// Like [`Nodes::cli`], with input.
    #[must_use]
    pub(crate) fn cli_with_input(
        &self,
        node: u16,
        arguments: &[&str],
        input: &[u8],
    ) -> CommandOutput {
        let address = self.client_address(node).to_string();
        let timeout = ["--addr", &address, "--timeout", "20s"];
        annulus_with_input([arguments, &timeout[..]].concat(), input)
    }

    /// Stops a node through `annulus dev`, and returns how long that took.
    pub(crate) fn stop(&self, node: u16) -> Duration {
        let begin = Instant::now();
        let _ = self.dev("--stop", node).expect_code(0);
        begin.elapsed()
    }

    /// Starts a node again through `annulus dev`, and waits until it is ready.
    pub(crate) fn restart(&self, node: u16) {
        let _ = self.dev("--start", node).expect_code(0);
    }

    fn dev(&self, what: &str, node: u16) -> CommandOutput {
        let dir = self.dir.to_str().expect("a path of ours is text");
        annulus(["dev", what, &node.to_string(), "--data-dir", dir])
    }

    fn pid(&self, node: u16) -> Option<libc::pid_t> {
        let path = self.dir.join(format!("node-{node}.pid"));
        fs::read_to_string(path).ok()?.trim().parse().ok().filter(|pid| *pid > 1)
    }

    /// Sends a signal to a node's process.
    ///
    /// # Panics
    /// When it is not running.
    pub(crate) fn signal(&self, node: u16, signal: i32) {
        // `annulus dev` removes the process id when the process has ended.
        send_signal(self.pid(node).expect("it runs"), signal);
    }

    /// Kills a node. It may be started again before `annulus dev` notices.
    pub(crate) fn kill_nine(&self, node: u16) {
        self.signal(node, libc::SIGKILL);
    }

    /// Exports the records stored on a node, in its order.
    #[must_use]
    pub(crate) fn export(&self, node: u16, namespace: &str) -> Vec<String> {
        let ran = self.cli(node, &["export", "--single-replica", "--ns", namespace]).expect_code(0);
        ran.text().lines().map(str::to_owned).collect()
    }

    /// Waits until all nodes have the same records, and returns them.
    ///
    /// # Panics
    /// When they do not in time.
    #[must_use]
    pub(crate) fn converged(&self, namespace: &str, timeout: Duration) -> Vec<String> {
        let mut all = Vec::new();
        eventually("all nodes have the same records", timeout, || {
            all = (1..=self.count).map(|node| self.export(node, namespace)).collect();
            all.windows(2).all(|pair| pair[0] == pair[1])
        });
        all.swap_remove(0)
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        if thread::panicking() {
            for node in 1..=self.count {
                let log = fs::read_to_string(self.dir.join(format!("node-{node}.log")));
                eprintln!("log of node {node}:\n{}", log.unwrap_or_default());
            }
        }
        for node in 1..=self.count {
            if let Some(pid) = self.pid(node) {
                // SAFETY: only sends a signal; see `signal`.
                unsafe { libc::kill(pid, libc::SIGKILL) };
            }
        }
        let keeper = libc::pid_t::try_from(self.keeper.id()).expect("a process id");
        // SAFETY: a signal to our own child, which has not been waited for.
        unsafe { libc::kill(keeper, libc::SIGTERM) };
        // Its nodes have ended, so it ends soon.
        let _ = self.keeper.wait();
    }
}

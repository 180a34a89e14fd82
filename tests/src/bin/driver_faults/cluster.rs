//! Three durable nodes with two shards each on loopback, and their faults.
//!
//! Invariant: every node stores every key, and every namespace reads and writes strict quorums.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::Fallible;
use crate::command::Namespace;
use crate::sandbox::{Process, Sandbox, plain_command};

pub(crate) const NODE_COUNT: u16 = 3;

const NODE_OPTIONS: &str = "--shards=2 --durability=sync --spin=0s --memory=512MiB \
    --partition-bits=11 --segment-size=4MiB --memtable-size=2MiB --disk-reserve=4MiB";
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The workload stands still during a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    Kill,
    Pause,
}

#[derive(Clone, Copy)]
enum Listener {
    Client,
    Peer,
    Admin,
}

const PORTS_PER_NODE: u16 = 3;

pub(crate) struct Cluster<'s> {
    sandbox: &'s Sandbox,
    program: &'s Path,
    base_port: u16,
    /// `None` while the node is killed.
    nodes: [Option<Process<'s>>; NODE_COUNT as usize],
}

impl<'s> Cluster<'s> {
    /// Returns when the nodes are ready and the namespaces exist.
    pub(crate) fn start(
        sandbox: &'s Sandbox,
        program: &'s Path,
        base_port: Option<u16>,
    ) -> Fallible<Cluster<'s>> {
        let base_port = base_port.or_else(free_base_port).ok_or("cannot find free ports")?;
        let mut cluster = Cluster { sandbox, program, base_port, nodes: Default::default() };
        (0..NODE_COUNT).try_for_each(|node| cluster.start_node(node))?;
        cluster.wait_for(Cluster::expect_ready)?;
        for namespace in Namespace::ALL {
            cluster.wait_for(|cluster| cluster.create(namespace))?;
        }
        Ok(cluster)
    }

    /// The client addresses, separated by commas.
    pub(crate) fn addresses(&self) -> String {
        self.all_addresses(Listener::Client)
    }

    pub(crate) fn begin(&mut self, fault: Fault, node: u16) -> Fallible<()> {
        let process = &mut self.nodes[usize::from(node)];
        match fault {
            Fault::Kill => *process = None,
            Fault::Pause => process.as_ref().expect("one fault at a time").signal("STOP")?,
        }
        Ok(())
    }

    /// Ends the node's fault, without waiting until the node is ready.
    pub(crate) fn heal(&mut self, node: u16) -> Fallible<()> {
        match &self.nodes[usize::from(node)] {
            Some(process) => process.signal("CONT"),
            None => self.start_node(node),
        }
    }

    /// Fails if a node has ended by itself.
    pub(crate) fn expect_running(&mut self) -> Fallible<()> {
        self.nodes.iter_mut().flatten().try_for_each(Process::expect_running)
    }

    pub(crate) fn expect_ready(&self) -> Fallible<()> {
        match (0..NODE_COUNT).find(|node| !self.is_ready(*node).unwrap_or(false)) {
            Some(node) => Err(format!("node {} is not ready", node + 1).into()),
            None => Ok(()),
        }
    }

    fn is_ready(&self, node: u16) -> io::Result<bool> {
        let address = self.address(node, Listener::Admin);
        let mut stream = TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?;
        stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
        stream.write_all(b"GET /ready HTTP/1.0\r\n\r\n")?;
        let mut start = [0; "HTTP/1.0 200".len()];
        stream.read_exact(&mut start)?;
        Ok(start.ends_with(b" 200"))
    }

    fn wait_for(&mut self, attempt: impl Fn(&Self) -> Fallible<()>) -> Fallible<()> {
        let began = Instant::now();
        loop {
            self.expect_running()?;
            match attempt(self) {
                Err(_) if began.elapsed() < START_TIMEOUT => {
                    std::thread::sleep(Duration::from_millis(50));
                }
                result => return result,
            }
        }
    }

    fn start_node(&mut self, node: u16) -> Fallible<()> {
        let name = format!("node-{}", node + 1);
        let mut command = plain_command(self.program);
        command.args(["serve", "--data-dir"]).arg(self.sandbox.directory.join(&name));
        command.args(NODE_OPTIONS.split(' ')).args([
            format!("--join={}", self.all_addresses(Listener::Peer)),
            format!("--listen={}", self.address(node, Listener::Client)),
            format!("--peer-listen={}", self.address(node, Listener::Peer)),
            format!("--admin-listen={}", self.address(node, Listener::Admin)),
        ]);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        self.nodes[usize::from(node)] = Some(self.sandbox.spawn(&name, &mut command)?);
        Ok(())
    }

    fn create(&self, namespace: Namespace) -> Fallible<()> {
        let options: &[&str] = match namespace {
            Namespace::Registers | Namespace::Lists => &["--mode=linearizable"],
            Namespace::Lww => &["--mode=lww", "--changes=1h"],
            Namespace::Siblings => &["--mode=siblings"],
            Namespace::Items => &["--mode=siblings", "--items"],
        };
        let mut command = plain_command(self.program);
        command.args(["ns", "create", namespace.name(), "--availability=cp"]).args(options);
        let output = command.args(["--addr", &self.addresses()]).output()?;
        let message = String::from_utf8_lossy(&output.stderr);
        // In a new cluster, an attempt can fail and still take effect.
        match output.status.success() || message.contains("exists") {
            true => Ok(()),
            false => Err(format!("cannot create `{}`: {message}", namespace.name()).into()),
        }
    }

    fn address(&self, node: u16, listener: Listener) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.base_port + node * PORTS_PER_NODE + listener as u16).into()
    }

    fn all_addresses(&self, listener: Listener) -> String {
        let all = (0..NODE_COUNT).map(|node| self.address(node, listener).to_string());
        all.collect::<Vec<_>>().join(",")
    }
}

/// A killed node needs its ports again, so they lie below those of the process tests and those that the kernel assigns.
fn free_base_port() -> Option<u16> {
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let mut bases = (10_000..20_000).step_by(10).skip(std::process::id() as usize % 900);
    bases.find(|base| (*base..base + NODE_COUNT * PORTS_PER_NODE).all(is_free))
}

//! Starts the clusters of `compare --nodes` and `failover`, and describes what each one guarantees.
//!
//! Invariants: every node stores every key. All systems sync the same writes and encrypt the same connections. Every
//! node listens only on loopback.

pub(super) mod cassandra;

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use annulus_net::hex;
use clap::ValueEnum;
use serde_json::Value;

use super::process::{START_TIME_MAX, failed, free_ports, retry};
use super::server::{Memory, NodePorts, Replication, SECOND, Server, Variant};
use super::{file_error, words};
use crate::run::Failed;

/// The files that all clusters share, relative to the directory of a node.
const CERTIFICATE: &str = "../../node.pem";
const KEY: &str = "../../node.key";
const SECRET: &str = "../../cluster-secret";

const KEEPS: &str = "all writes";

/// Which connections use TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Encryption {
    /// No TLS.
    Off,
    /// Between clients and nodes.
    Clients,
    /// Also between nodes.
    All,
}

impl Encryption {
    /// Its name in `--tls`, and what it adds to the title of a workload.
    pub(super) fn names(self) -> (&'static str, &'static str) {
        match self {
            Encryption::Off => ("off", "no TLS"),
            Encryption::Clients => ("clients", "TLS for clients"),
            Encryption::All => ("all", "TLS everywhere"),
        }
    }

    /// What follows `http`, `redis` or `etcd` in the URL that a client uses.
    fn scheme_suffix(self) -> &'static str {
        if self == Encryption::Off { "" } else { "s" }
    }
}

/// A namespace of this mode through the native protocol, or the Redis port of the first node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Mode {
    Lww,
    Linearizable,
    Redis,
}

impl Mode {
    /// Its name in `--modes`, its namespace, the mode of that namespace, and what it guarantees about reads.
    fn describe(self) -> [&'static str; 4] {
        match self {
            Mode::Lww => [
                "lww",
                "lww",
                "lww",
                "A read sees every acknowledged write, and clocks order concurrent writes",
            ],
            Mode::Linearizable => [
                "linearizable",
                "linearizable",
                "linearizable",
                "Reads and writes of a key are linearizable",
            ],
            Mode::Redis => [
                "redis",
                "redis-0",
                "linearizable",
                "Commands on a key are linearizable, and all go to one node",
            ],
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Durability {
    Sync,
    Periodic,
}

/// What is equal for all clusters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) nodes: usize,
    pub(super) shards: usize,
    pub(super) durability: Durability,
    pub(super) encryption: Encryption,
    /// Whether the shards have too few cores for one each.
    pub(super) shares_cores: bool,
    /// Whether the load may take all the CPU time of the nodes.
    pub(super) is_saturated: bool,
}

impl Layout {
    /// The words for a majority of the nodes.
    fn majority(self) -> String {
        format!("{} of {} nodes", self.nodes / 2 + 1, self.nodes)
    }
}

/// Starts the nodes of a server, and waits until they form a cluster.
pub(super) fn start(
    server: &mut Server,
    kind: Replication,
    layout: Layout,
    modes: &[Mode],
) -> Result<(), Failed> {
    match kind {
        Replication::Annulus => annulus(server, layout, modes),
        Replication::Redis => redis(server, layout),
        Replication::Etcd => etcd(server, layout),
        Replication::Cassandra => cassandra::start(server, layout),
    }
}

/// Writes a self-signed certificate for loopback, its key and a cluster secret into the directory of all servers.
pub(super) fn write_secrets(dir: &Path) -> Result<(), Failed> {
    let write = || -> io::Result<()> {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])
            .map_err(io::Error::other)?;
        let mut secret = [0; 32];
        fs::File::open("/dev/urandom")?.read_exact(&mut secret)?;
        let files = [
            (CERTIFICATE, made.cert.pem()),
            (KEY, made.signing_key.serialize_pem()),
            (SECRET, hex::encode(&secret)),
        ];
        for (path, text) in files {
            let mut options = fs::File::options();
            let file = options
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(dir.join(path.trim_start_matches("../")));
            file?.write_all(text.as_bytes())?;
        }
        Ok(())
    };
    write().map_err(|error| file_error(dir, &error))
}

fn addresses(ports: &[u16]) -> String {
    ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",")
}

fn node_ports(clients: &[u16], peers: &[u16], statuses: &[u16]) -> Vec<NodePorts> {
    let ports = clients.iter().zip(peers).zip(statuses);
    let host = Ipv4Addr::LOCALHOST;
    ports.map(|((&client, &peer), &status)| NodePorts { host, client, peer, status }).collect()
}

/// Starts all nodes, with the options that `options` returns for the index of each.
fn spawn_all(
    server: &mut Server,
    layout: Layout,
    options: impl Fn(usize) -> Vec<String>,
) -> Result<(), Failed> {
    for index in 0..layout.nodes {
        server.spawn(options(index), &server.node_dir(index))?;
    }
    if layout.encryption != Encryption::Off {
        server.tls_ca = Some(server.node_dir(0).join(CERTIFICATE));
    }
    Ok(())
}

fn variant(mode: &'static str, flags: String, guarantee: String) -> Variant {
    Variant { mode, flags, loading_flags: None, keeps: KEEPS, guarantee: Some(guarantee) }
}

/// Annulus, with one namespace for each mode. On loopback, only a named cluster encrypts the connections between
/// its nodes. Such a cluster also requires a login.
fn annulus(server: &mut Server, layout: Layout, modes: &[Mode]) -> Result<(), Failed> {
    let ports = free_ports(2 * layout.nodes + 1)?;
    let (redis_port, (clients, peers)) = (ports[0], ports[1..].split_at(layout.nodes));
    let is_periodic = layout.durability == Durability::Periodic;
    let durability = if is_periodic { "periodic" } else { "sync" };
    let is_named = layout.encryption == Encryption::All;
    server.port = clients[0];
    server.nodes = node_ports(clients, peers, clients);
    let memory = server.memory;
    spawn_all(server, layout, |index| {
        let mut line = format!(
            "serve --data-dir data --listen 127.0.0.1:{} --peer-listen 127.0.0.1:{} --admin-listen off \
             --shards {} --durability {durability}",
            clients[index], peers[index], layout.shards
        );
        if layout.nodes > 1 || is_named {
            line += &format!(" --join {}", addresses(if is_named { clients } else { peers }));
        }
        if index == 0 && modes.contains(&Mode::Redis) {
            line += &format!(" --redis-listen 127.0.0.1:{redis_port}");
        }
        line.extend(memory.map(Memory::annulus_options));
        if layout.shares_cores {
            // A node that polls would keep the others from their core.
            line += " --spin 0s";
        }
        if layout.encryption != Encryption::Off {
            line += &format!(" --tls-cert {CERTIFICATE} --tls-key {KEY}");
        }
        if is_named {
            line += &format!(" --cluster-name compare --cluster-secret-file {SECRET}");
        }
        words(&line)
    })?;

    let (name, dir, first) = (server.program.name, server.node_dir(0), addresses(&clients[..1]));
    let variables = admin_variables(&first, layout);
    let (processes, run) =
        (&mut server.processes, |line: &str| server.program.run(&dir, line, &variables));
    let formed = || check_nodes(&run("status --wait --json")?, layout.nodes);
    if is_named {
        retry(name, processes, || run("init --data-dir data --wait 10s"))?;
    }
    retry(name, processes, formed)?;
    for [_, namespace, mode, _] in modes.iter().map(|it| it.describe()) {
        let create =
            format!("ns create {namespace} --mode {mode} --n {} --availability cp", layout.nodes);
        // An attempt that has timed out may have created it.
        retry(name, processes, || {
            run(&create)
                .or_else(|error| run(&format!("export --ns {namespace}")).map_err(|_| error))
        })?;
    }
    retry(name, processes, formed)?;
    if is_named {
        let add = "user add bench --read * --write * --observe";
        let login = retry(name, processes, || run(add))?;
        let invalid = |error| failed(format!("{name} printed an invalid login: {error}"));
        server.login = Some(login.trim().parse().map_err(invalid)?);
    }

    let majority = layout.majority();
    for mode in modes {
        let [name, namespace, _, reads] = mode.describe();
        // Consensus between several nodes always syncs.
        let is_unsynced = is_periodic && (*mode == Mode::Lww || layout.nodes == 1);
        let (keeps, stored) = if is_unsynced { (SECOND, "applied") } else { (KEEPS, "synced") };
        let guarantee = format!(
            "A write is acknowledged when {majority} have {stored} it. {reads}. Any {majority} continue to serve."
        );
        let flags = match mode {
            Mode::Redis => format!(
                "--target redis{}://127.0.0.1:{redis_port}",
                layout.encryption.scheme_suffix()
            ),
            _ if layout.nodes == 1 => format!("--addr {first} --ns {namespace}"),
            _ => format!("--addr {} --replica-aware --ns {namespace}", addresses(clients)),
        };
        server.variants.push(Variant { keeps, ..variant(name, flags, guarantee) });
    }
    Ok(())
}

/// The environment of a command of `annulus` that runs in the directory of a node.
pub(super) fn admin_variables(address: &str, layout: Layout) -> Vec<(&'static str, &str)> {
    let mut variables = vec![("ANNULUS_ADDR", address)];
    let is_named = layout.encryption == Encryption::All;
    variables.extend(is_named.then_some(("ANNULUS_CLUSTER_SECRET_FILE", SECRET)));
    variables
}

/// Succeeds if the status of Annulus lists this many running nodes. Earlier releases lack `status --check`.
pub(super) fn check_nodes(status: &str, count: usize) -> io::Result<()> {
    let status: Value = serde_json::from_str(status)?;
    let nodes = status["nodes"].as_array().into_iter().flatten();
    // A single node has no gossip.
    match nodes
        .filter(|node| node["state"] == "up" && (count == 1 || node["gossip"] == "alive"))
        .count()
    {
        running if running == count => Ok(()),
        running => Err(io::Error::other(format!("{running} of {count} nodes are up"))),
    }
}

/// A primary of Redis or Valkey with its replicas. Each node also has a plain port, which reports the replication.
///
/// With `appendfsync always`, a replica syncs before it sends its confirmation, so `WAIT` suffices. `WAITAOF` would
/// wait for a timer of the replicas.
fn redis(server: &mut Server, layout: Layout) -> Result<(), Failed> {
    let ports = free_ports(2 * layout.nodes)?;
    let (plain, encrypted) = ports.split_at(layout.nodes);
    let primary = |has_tls: bool| if has_tls { encrypted[0] } else { plain[0] };
    let encrypts_replication = layout.encryption == Encryption::All;
    server.port = primary(layout.encryption != Encryption::Off);
    spawn_all(server, layout, |index| {
        let mut line = format!(
            "--port {} --bind 127.0.0.1 --appendonly yes --appendfsync always --repl-diskless-sync-delay 0",
            plain[index]
        );
        if layout.encryption != Encryption::Off {
            line += &format!(
                " --tls-port {} --tls-cert-file {CERTIFICATE} --tls-key-file {KEY} --tls-ca-cert-file {CERTIFICATE} \
                 --tls-auth-clients no",
                encrypted[index]
            );
        }
        if encrypts_replication {
            line += " --tls-replication yes";
        }
        if index > 0 {
            line += &format!(" --replicaof 127.0.0.1 {}", primary(encrypts_replication));
        }
        [words(&line), vec!["--save".to_owned(), String::new()]].concat()
    })?;
    retry(server.program.name, &mut server.processes, || {
        plain[1..].iter().try_for_each(|port| check_replica(*port))
    })?;

    let target =
        format!("--target redis{}://127.0.0.1:{}", layout.encryption.scheme_suffix(), server.port);
    let (replicas, reads) =
        (layout.nodes / 2, "Only the primary serves, and no replica takes over by itself.");
    let waiting = format!(
        "A write is acknowledged when {} have synced it (WAIT). A read can see a write that no replica has. {reads}",
        layout.majority()
    );
    let asynchronous = format!(
        "A write is acknowledged when the primary has synced it, so the loss of the primary can lose it. {reads}"
    );
    server.variants.push(variant("wait", format!("{target} --wait-replicas {replicas}"), waiting));
    server.variants.push(variant("async", target, asynchronous));
    Ok(())
}

/// Succeeds if the replica follows its primary, and has finished the rewrite with which its log begins.
fn check_replica(port: u16) -> io::Result<()> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_read_timeout(Some(START_TIME_MAX))?;
    stream.write_all(b"INFO\r\nQUIT\r\n")?;
    let mut info = String::new();
    stream.read_to_string(&mut info)?;
    let wanted = [
        "master_link_status:up",
        "aof_enabled:1",
        "aof_rewrite_in_progress:0",
        "aof_rewrite_scheduled:0",
    ];
    match wanted.into_iter().find(|line| !info.contains(line)) {
        Some(line) => Err(io::Error::other(format!("a replica does not report {line}"))),
        None => Ok(()),
    }
}

/// Members of etcd. Connections are spread over all of them, as etcd's own client does.
fn etcd(server: &mut Server, layout: Layout) -> Result<(), Failed> {
    let ports = free_ports(3 * layout.nodes)?;
    let (clients, others) = ports.split_at(layout.nodes);
    let (peers, statuses) = others.split_at(layout.nodes);
    server.nodes = node_ports(clients, peers, statuses);
    let suffix = layout.encryption.scheme_suffix();
    let encrypts_peers = layout.encryption == Encryption::All;
    let peer_url = |index: usize| {
        format!("{}://127.0.0.1:{}", if encrypts_peers { "https" } else { "http" }, peers[index])
    };
    let members: Vec<String> =
        (0..layout.nodes).map(|it| format!("node-{it}={}", peer_url(it))).collect();
    server.port = clients[0];
    spawn_all(server, layout, |index| {
        let (client, peer) =
            (format!("http{suffix}://127.0.0.1:{}", clients[index]), peer_url(index));
        // It keeps every version, so it gets the largest quota that it recommends. Without a pre-vote, the
        // default since etcd 3.5, a member that returns would depose the leader.
        let mut line = format!(
            "--name node-{index} --data-dir data --listen-client-urls {client} --advertise-client-urls {client} \
             --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --initial-cluster {} \
             --listen-metrics-urls http://127.0.0.1:{} --pre-vote --quota-backend-bytes {} --logger zap \
             --log-level error",
            members.join(","),
            statuses[index],
            8u64 << 30
        );
        if layout.encryption != Encryption::Off {
            line += &format!(" --cert-file {CERTIFICATE} --key-file {KEY}");
        }
        if encrypts_peers {
            line += &format!(
                " --peer-cert-file {CERTIFICATE} --peer-key-file {KEY} --peer-trusted-ca-file {CERTIFICATE}"
            );
        }
        words(&line)
    })?;
    let majority = layout.majority();
    let guarantee = format!(
        "A write is acknowledged when {majority} have synced it. Reads and writes are linearizable across all keys. \
         Any {majority} continue to serve, after an election if the leader has failed."
    );
    server.variants.push(variant(
        "",
        format!("--target etcd{suffix}://{}", addresses(clients)),
        guarantee,
    ));
    // A member accepts connections at once, and completes their handshakes when the cluster has a leader.
    retry(server.program.name, &mut server.processes, || {
        clients
            .iter()
            .try_for_each(|port| TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).map(drop))
    })
}

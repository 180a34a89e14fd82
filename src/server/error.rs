//! Why a node cannot start, or why one of its shards has ended.
//!
//! The main thread turns these errors into the [`super::ServeError`] that the process reports.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use annulus_cluster::NodeId;
use annulus_node::internal::Feature;
use annulus_node::metadata::authority::AuthorityError;

use crate::loopback::LoopbackError;
use crate::tls::security::TlsError;
use annulus_config::cluster_key::RandomError;
use annulus_config::cluster_secret::SecretFileError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeError {
    /// Kept as text, because the engine's error cannot be sent to the main thread.
    #[error("{0}")]
    Engine(String),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// The data directory cannot be used. The text includes the remedy.
    #[error("{0}")]
    Directory(String),
    /// From a public function whose error is a complete message, such as those of the configuration.
    #[error("{0}")]
    Message(String),
    #[error(
        "{} was created with {found} shards, not {wanted}; start the node with --shards {found}, or without \
         --shards",
        dir.display()
    )]
    ShardCount { dir: PathBuf, found: u32, wanted: u32 },
    #[error("data-dir: {} and {} overlap; list one directory on each drive", .0.display(), .1.display())]
    OverlappingDirs(PathBuf, PathBuf),
    #[error(
        "data-dir: {} and {} are one directory, because a drive is mounted twice or linked; correct the mounts or \
         the link, and delete no data",
        .0.display(),
        .1.display()
    )]
    SameDir(PathBuf, PathBuf),
    #[error(
        "cannot use the drive {}: {source}; if it is broken, mount an empty drive in its place, or remove it from \
         data-dir and start once with --accept-loss",
        dir.display()
    )]
    Drive { dir: PathBuf, source: io::Error },
    #[error("{} and {} belong to different nodes; correct data-dir or the mounts", .0.display(), .1.display())]
    MixedDrives(PathBuf, PathBuf),
    #[error(
        "{} and {} are copies of the same shard; check the mounts. If a move was interrupted, move the \
         incomplete copy out of data-dir",
        .0.display(),
        .1.display()
    )]
    DuplicateShard(PathBuf, PathBuf),
    #[error(
        "{} is outdated, because the node has since used another directory for this shard; mount the current \
         drive, or an empty one. To export keys that only this drive has, start a copy of it alone with \
         --standalone --accept-loss",
        .0.display()
    )]
    OutdatedShard(PathBuf),
    #[error(
        "{} is incomplete: it has no commit log. Use the original directory, or copy it again. If its data is lost, \
         delete it and start once with --accept-loss",
        .0.display()
    )]
    IncompleteShard(PathBuf),
    #[error(
"{} is damaged at offset {offset}: {what}. To copy the data from the other replicas, {remedy}. Keys without \
         another replica require a backup; `annulus inspect --verify` lists all damage",
path.display()
)]
    DamagedReplica { path: PathBuf, offset: u64, what: String, remedy: String },
    #[error(
        "cannot find {shards} in data-dir `{dirs}`; mount every drive, and check that list. If the data is lost, \
         start once with --accept-loss: {consequence}"
    )]
    MissingShards { shards: String, dirs: String, consequence: String },
    #[error(
        "cannot rebuild lost shards: the clock is earlier than their creation; correct the clock"
    )]
    ClockBeforeShards,
    #[error(
        "data-dir: {} has {free} free, but its {shards} empty shards need {needed}; free some space, or lower \
         shards, segment-size or memtable-size",
        dir.display()
    )]
    SmallDrive { dir: PathBuf, free: String, shards: u32, needed: String },
    #[error("the drives have changed during the start; start the node again")]
    DrivesChanged,
    #[error("{} is missing, but the directory contains data; restore the file from a snapshot", .0.display())]
    MissingSchema(PathBuf),
    #[error("--standalone requires a copy of a node's data directory, but {} contains no data", .0.display())]
    EmptyStandalone(PathBuf),
    #[error(
        "{option}: {address} is not a loopback address, and this cluster has no certificates to keep \
         unauthorized clients out. Listen on 127.0.0.1 and run `annulus finalize` once every node runs this \
         version; or bootstrap a cluster with one node and let the others join it; or, on a private network, \
         pass --insecure-public. If this node has lost its disk, set `join` to an invitation from `annulus invite`"
    )]
    Unprotected { option: &'static str, address: SocketAddr },
    #[error(
        "{} is not empty and is not a data directory: it contains {name}; choose another directory with \
         --data-dir",
        dir.display()
    )]
    ForeignFile { dir: PathBuf, name: String },
    #[error(
        "{} contains the data of another cluster, with this as its only node. Start without --join, and other \
         nodes can join at {address}; or join with a new --data-dir, and copy the data with `annulus export` \
         and `annulus import`",
        dir.display()
    )]
    AlreadyBootstrapped { dir: PathBuf, address: String },
    #[error(
        "{} was created with another cluster key, or without one. Start with the original cluster-key-file, or \
         use a new directory and copy the data with `annulus export` and `annulus import`",
        .0.display()
    )]
    ClusterKey(PathBuf),
    #[error(
        "{} belongs to node {node}, which was removed from its cluster and cannot rejoin; start with an empty \
         --data-dir, and set `join` to an invitation or to the client address of a node, to join as a new node. \
         To read the keys in this directory first, start it with --standalone",
        dir.display()
    )]
    Removed { dir: PathBuf, node: NodeId },
    #[error(
        "cannot open {}: /etc/fstab lists a volume at {}, which is not mounted; mount it, and start the node again",
        dir.display(),
        point.display()
    )]
    NotMounted { dir: PathBuf, point: PathBuf },
    #[error(
        "{} belongs to the cluster `{found}`, but cluster-name differs or is not set; correct cluster-name or \
         data-dir. To change or remove the name, stop all nodes, and delete the file CLUSTER in each data directory",
        dir.display()
    )]
    DirectoryName { dir: PathBuf, found: String },
    #[error(
        "cannot join: a node in `join` belongs to the cluster `{found}`, but cluster-name is `{wanted}`; correct \
         cluster-name or join"
    )]
    MemberName { found: String, wanted: String },
    #[error(
        "{0} contains the data of a single node that is not first in `join`, or has another cluster secret. To build \
         the cluster on this data, list this node first, give the other nodes empty data directories, and give every \
         node the secret file from `annulus cert secret --data-dir {0}`. Otherwise, choose an empty data-dir"
    )]
    UnnamedCluster(String),
    #[error(
        "{} contains the data of a single node, but the nodes in `join` already form a cluster. To join it, choose \
         an empty data-dir. To export this data, start the node with --standalone",
        .0.display()
    )]
    ClusterExists(PathBuf),
    #[error(
        "{} was separated from its cluster with --standalone; pass that flag again to read its data, or choose an \
         empty data-dir to join the cluster",
        .0.display()
    )]
    Separated(PathBuf),
    #[error(
        "cluster-name: this cluster has no certificates yet; start the node without cluster-name, and run `annulus \
         finalize` once every node runs this version"
    )]
    NamedWithoutSecret,
    #[error("node {0} is not a member of its cluster")]
    NotMember(NodeId),
    #[error(
        "{dirs} is a copy of the data directory of node {node}: {reason}. Starting it would replace the node with \
         outdated data. If the original is lost, start this node with an empty --data-dir (all drives) and --join, and run \
         `annulus init --replace` if its log asks for that; it receives \
         the data from the others, without `annulus replace`. If they have no majority, first run `annulus \
         recover` on one of them. To read the data in the copy, start it with --standalone, which permanently separates it from its cluster"
    )]
    Copy { dirs: String, node: NodeId, reason: String },
    #[error(
        "{} belongs to node {node}, but its address {address} belongs to node {owner}; check that this host has its \
         own volume, and not another node's or a copy of it. If node {owner} has left that address, start this node \
         once with another peer port, so that it receives the new topology",
        dir.display()
    )]
    AddressTaken { dir: PathBuf, node: NodeId, address: String, owner: NodeId },
    #[error("{}: invalid boot epoch; write a number greater than any that the file contained before", .0.display())]
    BootEpoch(PathBuf),
    #[error(
        "cannot join {addresses}: {source}. To join a cluster, set `join` to the client address of any node. To \
         bootstrap one, list the peer addresses of all its nodes, including this one"
    )]
    Join { addresses: String, source: JoinError },
    #[error("cannot join {addresses}: {source}")]
    JoinRefused { addresses: String, source: JoinError },
    #[error(
        "join: with cluster-secret-file, list the client addresses of the nodes (`listen`), not their peer \
         addresses"
    )]
    SecretWithPeerList,
    #[error(transparent)]
    SecretFile(#[from] SecretFileError),
    #[error(transparent)]
    Loopback(#[from] LoopbackError),
    #[error("the data directory lists no nodes")]
    NoMembers,
    #[error("cannot place partitions on the nodes of the cluster: {0}")]
    Placement(String),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Random(#[from] RandomError),
    #[error("the node is starting")]
    Starting,
    #[error("exited during startup")]
    ExitedEarly,
    #[error("exited unexpectedly")]
    Exited,
    #[error("the thread panicked")]
    Panicked,
}

impl NodeError {
    /// The error of a join through these addresses.
    pub(super) fn join(addresses: &[String], source: JoinError) -> NodeError {
        let addresses = addresses.join(",");
        match source {
            JoinError::Loopback(_) | JoinError::Refused(_) | JoinError::NoMajority(_) => {
                NodeError::JoinRefused { addresses, source }
            }
            source => NodeError::Join { addresses, source },
        }
    }

    /// The error of a shard in `dir` that cannot be opened, on a node of a cluster. The engine advises restoring the
    /// damaged file, but no other node has that file, and an old one would roll the replica back.
    pub(super) fn of_replica(
        error: annulus_engine::Error,
        dir: &Path,
        shard_count: u32,
    ) -> NodeError {
        match error {
            // Damage that the engine can accept keeps its advice, which preserves more data.
            error if error.is_acceptable_damage() => error.into(),
            annulus_engine::Error::Corrupt { path, offset, what, .. } => {
                let remedy = match shard_count {
                    // Without any shard, the directory no longer identifies its node.
                    1 => "start this node with an empty --data-dir and --join, and run `annulus init --replace` \
                          if its log asks for that"
                        .to_owned(),
                    _ => format!("move {} out of data-dir, and start once with --accept-loss", dir.display()),
                };
                NodeError::DamagedReplica { path, offset, what, remedy }
            }
            error => error.into(),
        }
    }

    /// For `map_err` after an operation on `path`.
    pub(super) fn file(path: &Path) -> impl Fn(io::Error) -> NodeError {
        move |source| NodeError::File { path: path.to_owned(), source }
    }
}

impl From<annulus_engine::Error> for NodeError {
    fn from(error: annulus_engine::Error) -> NodeError {
        NodeError::Engine(error.to_string())
    }
}

impl From<String> for NodeError {
    fn from(message: String) -> NodeError {
        NodeError::Message(message)
    }
}

/// Why a new node cannot join a cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    #[error("ANNULUS_LOGIN: {0}")]
    Login(&'static str),
    #[error("ANNULUS_TLS_CA: {0}")]
    Authority(String),
    #[error(transparent)]
    Unreachable(annulus_net::client::Error),
    #[error(transparent)]
    Request(annulus_net::client::Error),
    #[error(transparent)]
    Loopback(#[from] LoopbackError),
    #[error(transparent)]
    Refused(annulus_net::client::Error),
    #[error(
        "{0}. Start the nodes that are down; if they are lost, run `annulus recover` on a remaining node"
    )]
    NoMajority(annulus_net::client::Error),
    #[error("the node sent no HELLO reply")]
    NoHello,
    #[error(
        "its nodes have {0} shards each, and another number requires format version {required}; run \
         `annulus finalize` once every node runs this version, or start this node with --shards {0}",
        required = Feature::MixedShards.level()
    )]
    ShardCount(u32),
    #[error("invalid JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("invalid response: {0}")]
    Base64(#[from] base64::DecodeError),
    #[error("invalid response: {0}")]
    Schema(String),
}

impl JoinError {
    /// Whether the cause lies with the cluster, so that a later attempt with the same options can succeed.
    pub(crate) fn may_pass(&self) -> bool {
        matches!(self, JoinError::Request(_) | JoinError::Refused(_))
    }
}

//! Whether this node may take part in its cluster: whether its data directory is the one that the node has
//! used last, or a copy of it (`annulus_net::wire::boots`).
//!
//! ```text
//! claim.rs   refuses a snapshot at once; `--standalone` opens it apart from its cluster
//! shards     open, and accept connections, but dial no node
//! roll_call  asks each member what it remembers of this node, and whether another process of it runs
//! admit      lists this boot in the directory; then the shards dial
//! ```
//!
//! Members that do not reply at the start are asked by the links later (`links/`). Invariant: a copy is
//! refused before it can have any effect: no message, no vote. So is a node that a member reports as removed. A node
//! is never refused because others run on copies. Off every hot path.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, RwLock, mpsc};
use std::time::Duration;

use annulus_cluster::NodeId;
use annulus_cluster::rebalance::ClusterMap;
use annulus_engine::driver::RingDisk;
use annulus_engine::model::{Instant, OriginId};
use annulus_net::peer_connection::{LocalPeerInfo, PeerDialer, PeerTarget};
use annulus_net::tls::NODE_NAME;
use annulus_net::wire::boots::{Boot, BootInfo, LastSeen};
use annulus_net::wire::peer::PeerRefusal;
use annulus_node::metadata::acceptor;
use annulus_node::metadata::namespaces::Schema;
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};

use crate::MainEvent;
use crate::error::NodeError;
use crate::node::Node;
use crate::node::conflict::Conflict;
use crate::node::exclusion::Exclusion;
use crate::node::replacement::Replacement;
use crate::tls::security::Security;
use annulus_config::boots::Boots;

/// Timeout for a member's reply.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two rounds, in milliseconds.
const PAUSE_MS: u32 = 250;
/// Most rounds while another process of the node seems to run, or other nodes run on copies. The connections of a
/// dead host time out within 5 s.
const ROUNDS_MAX: u32 = 32;
/// Another process has sent something since this one began to ask, if its silence is shorter than that by
/// this margin, in milliseconds; earlier messages may still have been under way.
const MARGIN_MS: u32 = 300;
/// Most members that are asked: each of them remembers the node.
const QUERIED_MEMBERS_MAX: usize = 32;

/// What a node knows of boots, and whether it may take part in its cluster.
#[derive(Default)]
pub(crate) struct Admission {
    boots: RwLock<Boots>,
    boot: OnceLock<Boot>,
    /// The handshake data of each shard.
    shards: RwLock<BTreeMap<u32, LocalPeerInfo>>,
    is_admitted: AtomicBool,
    /// Whether the file is out of date.
    is_dirty: AtomicBool,
    pub(crate) replacement: Replacement,
    pub(crate) conflict: Conflict,
    pub(crate) downtime: crate::node::downtime::Downtime,
}

impl Admission {
    /// The data directory was opened, in this boot.
    pub(crate) fn begin(&self, boots: Boots, boot: Boot) {
        *self.boots.write().expect("no holder of this lock panics") = boots;
        // Once, at the start.
        let _ = self.boot.set(boot);
    }

    /// What a shard knows of boots after it has opened its log, which ended with this record.
    pub(crate) fn opened(&self, shard: u32, log_end: u64) -> BootInfo {
        let boots = self.boots.read().expect("no holder of this lock panics");
        self.boot.get().map_or_else(BootInfo::default, |boot| boots.info(shard, log_end, *boot))
    }

    /// Records the handshake data of a shard, and where its log ended.
    pub(crate) fn introduce(&self, shard: u32, log_end: u64, identity: LocalPeerInfo) {
        self.shards.write().expect("no holder of this lock panics").insert(shard, identity);
        self.boots.write().expect("no holder of this lock panics").end_last(shard, log_end);
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.is_admitted.load(Ordering::Acquire)
    }

    /// Records the boots of other nodes that a shard has seen.
    pub(crate) fn note_seen(&self, seen: Vec<((OriginId, u32), LastSeen)>) {
        if self.boots.write().expect("no holder of this lock panics").note_seen(seen) {
            self.is_dirty.store(true, Ordering::Release);
        }
    }

    /// Saves the boots of other nodes in the data directory, if any are new.
    pub(crate) fn save_new_boots(&self, dir: &Path) {
        self.replacement.save(dir);
        if self.is_admitted() && self.is_dirty.swap(false, Ordering::AcqRel) {
            let boots = self.boots.read().expect("no holder of this lock panics").clone();
            if let Err(what) = boots.save(dir) {
                tracing::warn!(what, "cannot save the boot epochs of other nodes");
                self.is_dirty.store(true, Ordering::Release);
            }
        }
    }
}

/// The error for a data directory that is a copy.
fn refusal(dir: &Path, node: NodeId, reason: &str) -> NodeError {
    NodeError::Copy { dir: dir.to_owned(), node, reason: reason.to_owned() }
}

/// Stops the node, whose data directory has turned out to be a copy.
pub(crate) fn refuse(node: &Node, what: &str) {
    let own = NodeId(node.identity().map_or(0, |identity| identity.node.0));
    node.note_outdated(&refusal(&node.config().data_dir, own, what).to_string());
}

/// Stops the node, which another member has excluded, and keeps it from starting again.
pub(crate) fn exclude(node: &Node, exclusion: Exclusion) {
    if node.is_removed() || node.outdated().is_some() {
        return;
    }
    let dir = &node.config().data_dir;
    let own = NodeId(node.identity().map_or(0, |identity| identity.node.0));
    exclusion.record(dir);
    match exclusion {
        Exclusion::Removed => node.note_removed(),
        Exclusion::Copy(_) => node.note_outdated(&exclusion.error(dir, own).to_string()),
    }
}

/// Refuses a snapshot of one of several members. It has no boot epoch, as no node has ever used it.
pub(crate) fn refuse_snapshot(dir: &Path, map: &ClusterMap, own: NodeId) -> Result<(), NodeError> {
    match map.members.len() {
        0 | 1 => Ok(()),
        _ => Err(refusal(dir, own, "it is a snapshot")),
    }
}

/// Opens a copy of a member's directory apart from its cluster. If interrupted, this is completed by the next
/// start.
pub(crate) async fn open_apart(
    disk: &RingDisk,
    dir: &Path,
    mut kept: Schema,
    own: NodeId,
    peer_address: String,
    boots: &mut Boots,
) -> Result<Schema, NodeError> {
    if !boots.is_standalone {
        boots.is_standalone = true;
        boots.save(dir)?;
    }
    // A node that learned of its forced removal is missing from its own topology, but may have the only copy of keys.
    if let Some(mut map) = kept.map().filter(|map| map.member(own).is_none()).cloned()
        && let Some(mut member) = map.members.first().cloned()
    {
        (member.info.id, member.info.peer, member.info.client) = (own, peer_address, String::new());
        map.members = vec![member];
        kept.set_map(map);
    } else if kept.map().is_none_or(|map| map.members.len() == 1) {
        return Ok(kept);
    }
    let apart = kept.apart(own).ok_or(NodeError::NotMember(own))?;
    // What it has promised to the other members does not apply here.
    match std::fs::remove_file(dir.join(acceptor::FILE_NAME)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(NodeError::File { path: dir.join(acceptor::FILE_NAME), source: error });
        }
        _ => {}
    }
    apart.save(disk, dir).await?;
    tracing::info!(dir = %dir.display(), "opened as a standalone node, separate from its cluster");
    Ok(apart)
}

/// Asks the other members on a thread of its own. The main thread receives a message when the node may take
/// part; if it may not, the reason is recorded in the node.
pub(crate) fn start(node: &Arc<Node>, sender: mpsc::Sender<MainEvent>) -> std::io::Result<()> {
    let node = Arc::clone(node);
    let work = move || match admit(&node) {
        Ok(()) => {
            node.changed();
            // The main thread waits for it.
            let _ = sender.send(MainEvent::Prepared);
        }
        // A node that learns of its removal ends normally, as it does while it serves.
        Err(error @ NodeError::Removed { .. }) => {
            tracing::warn!("{error}");
            node.note_removed();
        }
        Err(error) => node.note_outdated(&error.to_string()),
    };
    std::thread::Builder::new().name("annulus-admission".into()).spawn(work).map(drop)
}

fn admit(node: &Node) -> Result<(), NodeError> {
    let (admission, dir) = (&node.admission, &node.config().data_dir);
    let shards = admission.shards.read().expect("no holder of this lock panics").clone();
    let boots = || admission.boots.read().expect("no holder of this lock panics").clone();
    // A new directory has no other boot, and is no copy.
    if shards.values().any(|identity| identity.boots.own.iter().count() > 1) {
        // The ends of the logs are saved before they grow further: see `Boots`.
        boots().save(dir)?;
        query_members(node, &shards)?;
    }
    let boot = admission.boot.get().copied().unwrap_or_default();
    let count = u32::try_from(shards.len()).unwrap_or(u32::MAX);
    admission.boots.write().expect("no holder of this lock panics").begin(boot, count);
    boots().save(dir)?;
    admission.is_admitted.store(true, Ordering::Release);
    Ok(())
}

/// What a member replies about this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Answer {
    /// No reply in time.
    Silent,
    /// It accepts only TLS.
    NoTls,
    /// It knows of no reason against this node.
    Fine,
    /// The member's own directory is a copy, as far as this node knows.
    Strange,
    /// It is connected with another process of this node, which was silent for this many milliseconds.
    Running(u32),
    /// It remembers a later state of this node.
    Copy,
    /// It has removed this node from the cluster.
    Removed,
}

/// Asks the other members.
fn query_members(node: &Node, shards: &BTreeMap<u32, LocalPeerInfo>) -> Result<(), NodeError> {
    let schema = node.schema();
    let (Some(map), Some(identity)) = (schema.map(), node.identity()) else { return Ok(()) };
    let own = NodeId(identity.node.0);
    if map.members.len() == 1 {
        return Ok(());
    }
    // If this node has moved, another process of it may still run at the old address.
    let has_moved = !node.new_peer_address().is_empty();
    let members = map.members.iter().map(|member| &member.info);
    let members = members.filter(|info| !map.is_excluded(info.id));
    let queried = members.filter(|info| info.id != own || has_moved).take(QUERIED_MEMBERS_MAX);
    let queried: Vec<(NodeId, String)> = queried.map(|it| (it.id, it.peer.clone())).collect();
    let refuse = |what: &str| Err(refusal(&node.config().data_dir, own, what));
    let excluded = |exclusion: Exclusion| {
        exclusion.record(&node.config().data_dir);
        Err(exclusion.error(&node.config().data_dir, own))
    };
    let (security, mut active_rounds) = (node.security(), 0);
    for round in 0..ROUNDS_MAX {
        let answers: Vec<(NodeId, Answer)> = std::thread::scope(|scope| {
            let query = |(id, peer): &(NodeId, String)| {
                let (id, peer) = (*id, peer.clone());
                (id, scope.spawn(move || query_member(security, id, &peer, shards)))
            };
            let queries: Vec<_> = queried.iter().map(query).collect();
            let answered = queries.into_iter();
            answered.map(|(id, it)| (id, it.join().unwrap_or(Answer::Silent))).collect()
        });
        tracing::debug!(
            round,
            ?answers,
            "checked with the other nodes whether this directory is a copy"
        );
        match answers.iter().max_by_key(|(_, answer)| *answer) {
            Some((_, Answer::Removed)) => return excluded(Exclusion::Removed),
            Some((by, Answer::Copy)) => return excluded(Exclusion::Copy(*by)),
            Some((by, Answer::Running(_))) => {
                let silent = answers.iter().filter_map(|(_, answer)| match answer {
                    Answer::Running(silent_ms) => Some(*silent_ms),
                    _ => None,
                });
                let silent_ms = silent.min().unwrap_or(u32::MAX);
                active_rounds += u32::from(silent_ms.saturating_add(MARGIN_MS) < round * PAUSE_MS);
                if active_rounds >= 2 || round + 1 == ROUNDS_MAX {
                    return refuse(&format!(
                        "the node is already running and connected to node {by}"
                    ));
                }
            }
            // It stops when it next dials this node, within 2 s. Until then it may serve old data.
            Some((copy, Answer::Strange)) if round == 0 => tracing::warn!(
                node = copy.0,
                "another node runs on an outdated copy of its data directory; waiting for it to stop"
            ),
            Some((_, Answer::Strange)) => {}
            _ => return Ok(()),
        }
        crate::pause(Duration::from_millis(PAUSE_MS.into()));
    }
    Ok(())
}

fn query_member(
    security: &Security,
    id: NodeId,
    peer: &str,
    shards: &BTreeMap<u32, LocalPeerInfo>,
) -> Answer {
    let Ok(Some(address)) = peer.to_socket_addrs().map(|mut found| found.next()) else {
        return Answer::Silent;
    };
    let (mut worst, mut by_tls) = (Answer::Silent, security.dials_by_tls());
    for (shard, identity) in shards {
        let target = PeerTarget { node: OriginId(id.0), shard: *shard, lane: 0 };
        let query = |by_tls: bool| {
            query_shard(by_tls.then_some(security), address, identity, target)
                .unwrap_or(Answer::Silent)
        };
        let mut answer = query(by_tls);
        if answer == Answer::NoTls {
            by_tls = true;
            answer = query(by_tls);
        }
        worst = worst.max(answer);
        if matches!(answer, Answer::Silent | Answer::Copy | Answer::Removed) {
            break;
        }
    }
    worst
}

/// Completes the handshake, with TLS if its settings are given, and disconnects.
fn query_shard(
    tls: Option<&Security>,
    address: SocketAddr,
    identity: &LocalPeerInfo,
    target: PeerTarget,
) -> io::Result<Answer> {
    let stream = TcpStream::connect_timeout(&address, ANSWER_TIMEOUT)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    stream.set_nodelay(true)?;
    let Some(security) = tls else { return handshake(stream, identity, target) };
    let name = ServerName::try_from(NODE_NAME).map_err(io::Error::other)?;
    let session = ClientConnection::new(security.for_dialling(), name).map_err(io::Error::other)?;
    handshake(StreamOwned::new(session, stream), identity, target)
}

fn handshake(
    mut stream: impl Read + Write,
    identity: &LocalPeerInfo,
    target: PeerTarget,
) -> io::Result<Answer> {
    let mut out = Vec::new();
    let mut dialer = PeerDialer::new(Instant(0), identity, target, &mut out);
    stream.write_all(&out)?;
    out.clear();
    let mut buffer = [0; 4096];
    loop {
        let size = stream.read(&mut buffer)?;
        if size == 0 {
            return Ok(Answer::Silent);
        }
        let refusal = match dialer.receive(&buffer[..size], identity, &mut out) {
            Ok(false) => continue,
            Ok(true) => return Ok(Answer::Fine),
            Err(refusal) => refusal,
        };
        if dialer.is_copy() {
            // So that the member logs it, too.
            let _ = stream.write_all(&out);
            return Ok(Answer::Copy);
        }
        return Ok(match refusal {
            PeerRefusal::Running => {
                Answer::Running(dialer.other_process().map_or(0, |other| other.silent_ms))
            }
            PeerRefusal::Life => Answer::Strange,
            PeerRefusal::Removed => Answer::Removed,
            PeerRefusal::NoTls => Answer::NoTls,
            _ => Answer::Silent,
        });
    }
}

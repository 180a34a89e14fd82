//! Asks the other members whether this data directory is the one that its node has used last, or a copy of it
//! (`annulus_net::wire::boots`). The shards accept connections meanwhile, but dial no node.
//!
//! Members that do not reply at the start are asked by the links later (`links/`). Invariant: a copy is
//! refused before it can have any effect: no message, no vote. So is a node that a member reports as removed. A node
//! is never refused because others run on copies. Off every hot path.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use annulus_cluster::NodeId;
use annulus_engine::model::{Instant, OriginId};
use annulus_net::peer_connection::{LocalPeerInfo, PeerDialer, PeerTarget};
use annulus_net::tls::NODE_NAME;
use annulus_net::wire::peer::PeerRefusal;
use annulus_node::start::roll_call::{Answer, ROUND_PAUSE_MS, RollCall, Verdict};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};

use crate::error::NodeError;
use crate::event::MainEvent;
use crate::node::Node;
use crate::node::addresses::resolve;
use crate::node::exclusion::{Exclusion, refusal};
use crate::tls::security::Security;

/// Timeout for a member's reply.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The error of a handshake with a member that accepts only TLS.
const REQUIRES_TLS: io::ErrorKind = io::ErrorKind::Unsupported;
/// Most members that are asked: each of them remembers the node.
const QUERIED_MEMBERS_MAX: usize = 32;

/// A member's most serious answer, and the shard of this node that it concerns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Reply {
    answer: Answer,
    shard: u32,
}

const SILENT: Reply = Reply { answer: Answer::Silent, shard: 0 };

/// Asks the other members on a thread of its own. The main thread receives a message when the node may take
/// part; if it may not, the reason is recorded in the node.
pub(crate) fn start(node: &Arc<Node>, sender: mpsc::Sender<MainEvent>) -> std::io::Result<()> {
    let node = Arc::clone(node);
    let work = move || match node.admission.admit(
        &node.writable_dirs(),
        |shards| query_members(&node, shards),
        || super::drives::record_admission(&node),
    ) {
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
    let refuse = |what: &str| Err(refusal(&node.data_dirs, own, what));
    let excluded = |exclusion: Exclusion, shard: u32| {
        exclusion.record(&node.writable_dirs());
        Err(exclusion.error(&[node.drive_of(shard as usize).dir().to_owned()], own))
    };
    let (mut roll_call, mut has_warned) = (RollCall::default(), false);
    loop {
        let replies: BTreeMap<NodeId, Reply> = std::thread::scope(|scope| {
            let query = |(id, peer): &(NodeId, String)| {
                let (id, peer) = (*id, peer.clone());
                (id, scope.spawn(move || query_member(node, id, &peer, shards)))
            };
            let queries: Vec<_> = queried.iter().map(query).collect();
            let answered = queries.into_iter();
            answered.map(|(id, it)| (id, it.join().unwrap_or(SILENT))).collect()
        });
        let answers = Vec::from_iter(replies.iter().map(|(id, reply)| (*id, reply.answer)));
        tracing::debug!(?answers, "checked with the other nodes whether this directory is a copy");
        match roll_call.evaluate(&answers) {
            Verdict::Admitted => return Ok(()),
            Verdict::Removed => return excluded(Exclusion::Removed, 0),
            Verdict::Copy(by) => return excluded(Exclusion::Copy(by), replies[&by].shard),
            Verdict::Running(by) => {
                return refuse(&format!("the node is already running and connected to node {by}"));
            }
            Verdict::Undecided => {}
        }
        if let Some((copy, _)) = answers.iter().find(|(_, answer)| *answer == Answer::Outdated)
            && !std::mem::replace(&mut has_warned, true)
        {
            tracing::warn!(
                node = copy.0,
                "another node runs on an outdated copy of its data directory; waiting for it to stop"
            );
        }
        node.service_manager.waiting(
            "waiting for the other nodes to confirm that no node runs on a copied data directory",
        );
        crate::pause::pause(Duration::from_millis(ROUND_PAUSE_MS.into()));
    }
}

/// The answer at the first of the member's addresses that gives one.
fn query_member(
    node: &Node,
    id: NodeId,
    peer: &str,
    shards: &BTreeMap<u32, LocalPeerInfo>,
) -> Reply {
    let addresses = resolve(peer, node.peer_address()).unwrap_or_default();
    let mut answers = addresses.into_iter().map(|it| query_address(node, id, it, shards));
    answers.find(|reply| reply.answer != Answer::Silent).unwrap_or(SILENT)
}

fn query_address(
    node: &Node,
    id: NodeId,
    address: SocketAddr,
    shards: &BTreeMap<u32, LocalPeerInfo>,
) -> Reply {
    let security = node.security();
    let (mut worst, mut by_tls) = (SILENT, security.dials_by_tls());
    for (shard, identity) in shards {
        let target = PeerTarget { node: OriginId(id.0), shard: *shard, lane: 0 };
        let stored = node.admission.boots.last_seen(target.node, target.shard);
        let boots = identity.boots.about(target.node, target.shard, stored);
        let identity = LocalPeerInfo { boots, ..identity.clone() };
        let query =
            |by_tls: bool| query_shard(by_tls.then_some(security), address, &identity, target);
        let mut answer = query(by_tls);
        if answer.as_ref().is_err_and(|error| error.kind() == REQUIRES_TLS) {
            by_tls = true;
            answer = query(by_tls);
        }
        let answer = answer.unwrap_or(Answer::Silent);
        worst = worst.max(Reply { answer, shard: *shard });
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
            PeerRefusal::Life => Answer::Outdated,
            PeerRefusal::Removed => Answer::Removed,
            PeerRefusal::NoTls => return Err(REQUIRES_TLS.into()),
            _ => Answer::Silent,
        });
    }
}

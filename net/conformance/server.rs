//! A server with one shard in memory, on a port of this host, which does what a scenario says.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant as Clock};

use annulus_engine::model::{Instant, NamespaceId, OriginId, Timestamp};
use annulus_net::server_connection::{
    ConnectionOptions, MemoryBudget, Replies, ServerConnection, ServerInfo, Ticket,
};
use annulus_net::wire::fields::Version;
use annulus_net::wire::hello::{
    FEATURE_GROWTH, FEATURE_MAP, FEATURE_MOMENT, Limits, Mode, NamespaceInfo, Node, NodeLocation,
    Replica, Run, VERSION, Welcome,
};
use annulus_net::wire::request::Request;
use annulus_net::wire::response::{Failure, ReadInfo, ValueRef, WriteInfo};
use annulus_net::wire::status::Status;

use crate::scenarios::{ServerFault, WRITES_OF_CONVERSATION};

/// What a refused driver has to wait, in milliseconds.
const PAUSE_MS: u32 = 50;
/// How long a slow answer takes: less than a driver's time-out.
const DELAY: Duration = Duration::from_millis(300);
/// How long nobody listens.
const ABSENCE: Duration = Duration::from_millis(400);

/// A rule of the protocol that the driver has broken.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Violation {
    #[error("the driver still uses a partition map that a node reported as outdated")]
    OutdatedMap,
    #[error("the driver resent a write that may have been applied")]
    ResentUnknownOutcome,
    #[error("the driver resent a write whose response was on its way")]
    ResentBeforeResponse,
    #[error("the driver retried after {0:?} instead of waiting {PAUSE_MS} ms")]
    RetriedEarly(Duration),
    #[error("the driver resent a write after the status {status}")]
    ResentAfterStatus { status: String },
}

#[derive(Default)]
struct State {
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    /// How often each key was written, and when each request was refused.
    writes: BTreeMap<Vec<u8>, u32>,
    refused: BTreeMap<Vec<u8>, Clock>,
    connections: Vec<TcpStream>,
    /// Whether the scenario's trouble is over.
    is_over: bool,
    violation: Option<Violation>,
}

struct Shared {
    fault: ServerFault,
    /// Of the first node, and of the one to which partitions move.
    addresses: [SocketAddr; 2],
    began: Clock,
    state: Mutex<State>,
}

/// What follows an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterReply {
    GoOn,
    /// The connection ends, and nothing more is sent.
    Cut,
    Drain,
    Restart,
}

pub(crate) struct Server {
    shared: Arc<Shared>,
    address: String,
}

impl Server {
    pub(crate) fn start(fault: ServerFault) -> io::Result<Server> {
        let listeners = [TcpListener::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?];
        let addresses = [listeners[0].local_addr()?, listeners[1].local_addr()?];
        let state = Mutex::default();
        let shared = Arc::new(Shared { fault, addresses, began: Clock::now(), state });
        for (node, listener) in listeners.into_iter().enumerate() {
            let listening = Arc::clone(&shared);
            thread::spawn(move || listen(&listening, node, listener));
        }
        Ok(Server { shared, address: addresses[0].to_string() })
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// What the driver has done that it must not do.
    pub(crate) fn violation(&self) -> Option<Violation> {
        self.shared.state().violation.clone()
    }
}

/// Accepts connections; after a restart at the same address.
fn listen(shared: &Arc<Shared>, node: usize, mut listener: TcpListener) {
    let mut was_away = false;
    loop {
        let Ok((stream, _)) = listener.accept() else { return };
        if shared.fault == ServerFault::Restart && !was_away && shared.state().is_over {
            // This connection came while nobody was there.
            drop((stream, listener));
            thread::sleep(ABSENCE);
            let Ok(again) = TcpListener::bind(shared.addresses[node]) else { return };
            (listener, was_away) = (again, true);
            continue;
        }
        if let Ok(kept) = stream.try_clone() {
            shared.state().connections.push(kept);
        }
        let shared = Arc::clone(shared);
        thread::spawn(move || serve(&shared, node, stream));
    }
}

fn serve(shared: &Shared, node: usize, mut stream: TcpStream) {
    let info = shared.server_info(node);
    let mut connection = ServerConnection::new(shared.now(), &info, MemoryBudget::new(64 << 20));
    let mut buffer = vec![0; 64 << 10];
    // An error ends the connection, as its end does.
    while let Ok(read @ 1..) = stream.read(&mut buffer) {
        let (mut out, mut then, mut events) = (Vec::new(), AfterReply::GoOn, 0);
        let (info, follows_map) = (shared.server_info(node), connection.follows_map());
        let received = connection.receive(
            shared.now(),
            &buffer[..read],
            &info,
            &mut out,
            &mut |replies, arrival, request| {
                if shared.fault == ServerFault::Events {
                    replies.event(b"something new");
                    events += 1;
                }
                if node == 0 && follows_map {
                    shared.note_stale_route(&request);
                }
                let next = shared.answer(replies, arrival.ticket, &request);
                if next != AfterReply::GoOn {
                    then = next;
                }
            },
        );
        if then == AfterReply::Cut {
            break;
        }
        if then == AfterReply::Drain {
            connection.drain(&mut out);
        }
        connection.fill_output(&mut out, usize::MAX);
        if shared.fault == ServerFault::Slow {
            thread::sleep(DELAY);
        }
        if shared.send(&mut stream, &out).is_err() || received.is_err() {
            break;
        }
        if then == AfterReply::Restart {
            for connection in std::mem::take(&mut shared.state().connections) {
                // The client may have closed it.
                let _ = connection.shutdown(std::net::Shutdown::Both);
            }
            break;
        }
    }
    // Its clone in `connections` would keep it open.
    let _ = stream.shutdown(std::net::Shutdown::Both);
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Instant {
        Instant(u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    fn server_info(&self, node: usize) -> ServerInfo {
        let ids = [OriginId(1), OriginId(2)];
        let has_moved = self.fault == ServerFault::Move && self.state().is_over;
        let owner = ids[usize::from(has_moved)];
        let shown = if self.fault == ServerFault::Move { 2 } else { 1 };
        let nodes = ids.into_iter().zip(self.addresses).take(shown).map(|(id, address)| Node {
            id,
            shard_count: 1,
            address: address.to_string(),
            place: NodeLocation::default(),
        });
        ServerInfo {
            welcome: Welcome {
                version: VERSION,
                partition_bits: 4,
                shard_count: 1,
                shard: 0,
                node: ids[node],
                features: FEATURE_GROWTH | FEATURE_MAP | FEATURE_MOMENT,
                cluster: 7,
                hash_seed: 9,
                map_version: 1 + u64::from(has_moved),
                wall_us: 0,
                limits: Limits::default(),
                runs: vec![Run { length: 16, replicas: vec![Replica { node: owner, shard: 0 }] }]
                    .into(),
                nodes: nodes.collect(),
                namespaces: vec![NamespaceInfo {
                    id: NamespaceId(0),
                    mode: Mode::Lww,
                    name: "default".to_owned(),
                }],
            },
            options: ConnectionOptions::default(),
            gate: None,
        }
    }

    fn send(&self, stream: &mut TcpStream, out: &[u8]) -> io::Result<()> {
        if self.fault != ServerFault::Pieces {
            return stream.write_all(out);
        }
        stream.set_nodelay(true)?;
        // Frames are cut at every place of their headers.
        for (index, piece) in out.chunks(7).enumerate() {
            stream.write_all(piece)?;
            if index < 20 {
                thread::sleep(Duration::from_millis(1));
            }
        }
        Ok(())
    }

    /// Notes a request that a client with the new map would have sent to the other node.
    fn note_stale_route(&self, request: &Request<'_>) {
        let is_late = matches!(request, Request::Put(put) if put.key == b"late");
        if self.fault == ServerFault::Move && is_late {
            self.state().violation = Some(Violation::OutdatedMap);
        }
    }

    fn answer(
        &self,
        replies: &mut Replies<'_>,
        ticket: Ticket,
        request: &Request<'_>,
    ) -> AfterReply {
        let (key, is_write) = match request {
            Request::Get(get) => (get.key, false),
            Request::Put(put) => (put.key, true),
            Request::Delete(delete) => (delete.key, true),
            _ => {
                let failure = Failure::new(Status::UNSUPPORTED, "this server has keys only");
                replies.failure(ticket, &failure);
                return AfterReply::GoOn;
            }
        };
        let mut state = self.state();
        if let Some(then) = self.fault_for(&mut state, key, is_write) {
            match then {
                ServerFault::Busy => {
                    let failure = Failure::new(Status::BUSY, "once").retry_after(PAUSE_MS);
                    replies.failure(ticket, &failure);
                }
                ServerFault::Statuses => {
                    let number = std::str::from_utf8(key).ok().and_then(|key| key.parse().ok());
                    let failure = Failure::new(Status(number.unwrap_or(64)), "a status");
                    replies.failure(ticket, &failure);
                }
                // The ticket stays unanswered.
                ServerFault::Cut => return AfterReply::Cut,
                _ => {}
            }
            return AfterReply::GoOn;
        }
        let version = Version { timestamp: Timestamp(1 << 12), ..Version::default() };
        match request {
            Request::Put(put) => _ = state.values.insert(key.to_vec(), put.value.to_vec()),
            Request::Delete(_) => _ = state.values.remove(key),
            _ => {
                let value = state.values.get(key);
                let values: Vec<ValueRef<'_>> = value
                    .map(|value| ValueRef { version, expiry_ms: 0, value: value.as_slice().into() })
                    .into_iter()
                    .collect();
                replies.read(ticket, &ReadInfo { answers: 1, ..ReadInfo::default() }, &values);
                return AfterReply::GoOn;
            }
        }
        replies.written(ticket, &WriteInfo { version, acks: 1, ..WriteInfo::default() });
        let is_first = !std::mem::replace(&mut state.is_over, true);
        match self.fault {
            ServerFault::Drain if is_first => AfterReply::Drain,
            ServerFault::Restart if is_first => AfterReply::Restart,
            _ => AfterReply::GoOn,
        }
    }

    /// What happens to a request instead of an answer. Notes what the driver should not have sent.
    fn fault_for(&self, state: &mut State, key: &[u8], is_write: bool) -> Option<ServerFault> {
        let count = state.writes.entry(key.to_vec()).or_default();
        *count += u32::from(is_write);
        let (count, is_gone) = (*count, key == b"gone");
        match self.fault {
            ServerFault::Silence | ServerFault::Cut if is_gone && is_write => {
                if count > 1 {
                    state.violation = Some(Violation::ResentUnknownOutcome);
                }
                Some(self.fault)
            }
            ServerFault::Slow if count > WRITES_OF_CONVERSATION => {
                state.violation = Some(Violation::ResentBeforeResponse);
                None
            }
            ServerFault::Busy => match state.refused.remove(key) {
                None => {
                    state.refused.insert(key.to_vec(), Clock::now());
                    Some(ServerFault::Busy)
                }
                Some(at) => {
                    if at.elapsed() < Duration::from_millis(u64::from(PAUSE_MS)) {
                        state.violation = Some(Violation::RetriedEarly(at.elapsed()));
                    }
                    None
                }
            },
            ServerFault::Statuses => {
                if count > 1
                    && matches!(key, [b'6', _] | [b'9', b'0'] | [b'1', b'2', b'8'] | [b'2', ..])
                {
                    let status = String::from_utf8_lossy(key).into_owned();
                    state.violation = Some(Violation::ResentAfterStatus { status });
                }
                Some(ServerFault::Statuses)
            }
            _ => None,
        }
    }
}

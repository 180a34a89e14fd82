//! The clients of the lockstep cluster. They send the requests of a driver, without hedges: a linearizable PUT has an
//! idempotency key, and is sent again without one if the key has forgotten too many writes to recognize it.
//!
//! Invariant: every request succeeds and every GET returns one value, or the run panics. An error is usually cheaper
//! than a result, so it must not be counted as one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use annulus_engine::model::{Instant, Token};
use annulus_engine::runtime::Runtime as _;
use annulus_engine::sim::Rng;
use annulus_net::client_connection::{ClientConnection, Event, Unsent};
use annulus_net::wire::fields::{OnceId, OperationFlags};
use annulus_net::wire::hello::{FEATURE_NO_CONTEXT, FEATURE_ONCE, Hello};
use annulus_net::wire::operation::Get;
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::{PageRef, ReadReply, decode_failure, decode_write};
use annulus_net::wire::scan::Scan;
use annulus_net::wire::{Level, Operation, Put, Status, Ttl, WriteOptions};
use annulus_node::metadata::namespaces::Mode;

use super::node::{Node, Protocol};
use super::{DEFAULT_NAMESPACE, NAMESPACE};

pub(crate) const KEY_SIZE: usize = 16;
pub(crate) const VALUE_SIZE: usize = 100;
const TIMEOUT_NANOS: u64 = 1_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Get,
    Put,
    /// A PUT of the same key in another namespace.
    PutElsewhere,
    /// One page with all keys of the namespace, of which there must be `count`. It ignores its own key.
    Scan {
        flags: u16,
        count: usize,
    },
}

/// A key that the clients know.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeyId(usize);

struct Key {
    bytes: [u8; KEY_SIZE],
    /// From the reply to its last PUT, so that the next one replaces the value and adds no sibling.
    context: Option<Vec<u8>>,
    /// The `client` values of the idempotency keys of its writes in progress.
    writers: BTreeSet<u64>,
}

/// A request that has no reply yet.
#[derive(Clone, Copy)]
struct Call {
    access: Access,
    key: KeyId,
    once: Option<OnceId>,
}

struct Connection {
    node: usize,
    /// The position of its socket in that node.
    socket: usize,
    wire: ClientConnection,
    is_open: bool,
    unsent: VecDeque<Call>,
    /// By request id.
    unanswered: BTreeMap<u32, Call>,
}

pub(super) struct Clients {
    mode: Mode,
    rng: Rng,
    keys: Vec<Key>,
    connections: Vec<Connection>,
    /// The client process that sends the next requests. Each has its own `client` values.
    pub(super) process: u32,
    last_number: u64,
}

/// `k` and the number in 15 digits.
pub(super) fn key_of(mut number: u64) -> [u8; KEY_SIZE] {
    let (mut key, mut position) = (*b"k000000000000000", KEY_SIZE);
    while number > 0 {
        position -= 1;
        key[position] += (number % 10) as u8;
        number /= 10;
    }
    key
}

/// Half of it is compressible.
pub(super) fn new_value(rng: &mut Rng) -> [u8; VALUE_SIZE] {
    let mut value = [0; VALUE_SIZE];
    rng.fill(&mut value[..VALUE_SIZE / 2]);
    value
}

impl Clients {
    pub(super) fn new(mode: Mode) -> Clients {
        let (keys, connections) = (Vec::new(), Vec::new());
        Clients { mode, rng: Rng::new(1), keys, connections, process: 0, last_number: 0 }
    }

    /// Opens the next connection.
    pub(super) fn connect(&mut self, nodes: &mut [Node], node: usize, now: Instant) {
        let socket = nodes[node].accept(Protocol::Native);
        let sockets = &mut nodes[node].sockets;
        let hello = Hello { features: FEATURE_NO_CONTEXT | FEATURE_ONCE, ..Hello::default() };
        let deadline = now.after_nanos(TIMEOUT_NANOS);
        let wire = ClientConnection::new(&hello, deadline, &mut sockets.all[socket].input);
        sockets.readable.push(socket);
        let (unsent, unanswered) = (VecDeque::new(), BTreeMap::new());
        self.connections.push(Connection {
            node,
            socket,
            wire,
            is_open: false,
            unsent,
            unanswered,
        });
    }

    pub(super) fn are_connected(&self) -> bool {
        self.connections.iter().all(|it| it.is_open)
    }

    pub(super) fn are_idle(&self) -> bool {
        self.connections.iter().all(|it| it.unsent.is_empty() && it.unanswered.is_empty())
    }

    pub(super) fn add_key(&mut self, bytes: [u8; KEY_SIZE]) -> KeyId {
        self.keys.push(Key { bytes, context: None, writers: BTreeSet::new() });
        KeyId(self.keys.len() - 1)
    }

    pub(super) fn key(&self, key: KeyId) -> &[u8; KEY_SIZE] {
        &self.keys[key.0].bytes
    }

    pub(super) fn submit(&mut self, nodes: &[Node], connection: usize, access: Access, key: KeyId) {
        let connection = &mut self.connections[connection];
        let once = (self.mode == Mode::Linearizable && access == Access::Put).then(|| {
            let wall = nodes[connection.node].executor.runtime().wall();
            self.last_number = wall.0.max(self.last_number + 1);
            // A driver takes the lowest value that is free on the key.
            let mut client = u64::from(self.process + 1) << u32::BITS;
            while !self.keys[key.0].writers.insert(client) {
                client += 1;
            }
            OnceId { client, number: self.last_number }
        });
        connection.unsent.push_back(Call { access, key, once });
    }

    /// Passes the queued requests to the nodes, as far as the windows allow.
    pub(super) fn send(&mut self, now: Instant, nodes: &mut [Node]) {
        for connection in self.connections.iter_mut().filter(|it| !it.unsent.is_empty()) {
            let sockets = &mut nodes[connection.node].sockets;
            let input = &mut sockets.all[connection.socket].input;
            while let Some(&call) = connection.unsent.front() {
                let value = new_value(&mut self.rng);
                let request = request(call, &self.keys[call.key.0], &value);
                match connection.wire.send(now, now.after_nanos(TIMEOUT_NANOS), 0, &request, input)
                {
                    Ok(id) => connection.unanswered.insert(id, call),
                    Err(Unsent::WindowFull) => break,
                    Err(error) => panic!("cannot send a request: {error}"),
                };
                connection.unsent.pop_front();
            }
            if !input.is_empty() {
                sockets.readable.push(connection.socket);
            }
        }
    }

    /// Takes the nodes' output, and checks the replies.
    pub(super) fn receive(&mut self, nodes: &mut [Node]) {
        for Connection { node, socket, wire, is_open, unsent, unanswered } in &mut self.connections
        {
            let out = &mut nodes[*node].sockets.all[*socket].out;
            if out.is_empty() {
                continue;
            }
            let received = wire.receive(out, &mut |event| match event {
                Event::Welcome(_) => *is_open = true,
                Event::Reply(reply) => {
                    let (status, body) = (reply.status, reply.body);
                    let call = unanswered.remove(&reply.id).expect("the request was sent");
                    if let Some(once) = call.once {
                        self.keys[call.key.0].writers.remove(&once.client);
                        if status == Status::OLD_ID {
                            return unsent.push_back(Call { once: None, ..call });
                        }
                    }
                    assert_eq!(status, Status::OK, "{:?}", decode_failure(status, body));
                    match (call.access, call.key) {
                        (Access::Get, _) => {
                            let values = ReadReply::decode(body).expect("a valid reply").values;
                            assert!(matches!(&*values, [it] if it.value.len() == VALUE_SIZE));
                        }
                        (Access::Put, key) if self.mode == Mode::Siblings => {
                            let context = decode_write(body).expect("a valid reply").context;
                            self.keys[key.0].context = Some(context.to_vec());
                        }
                        (Access::Put | Access::PutElsewhere, _) => {}
                        (Access::Scan { count, .. }, _) => {
                            let page = PageRef::decode(body, NAMESPACE).expect("a valid page");
                            assert_eq!((page.records.len(), page.next), (count, None));
                        }
                    }
                }
                other => panic!("unexpected event: {other:?}"),
            });
            received.expect("the frames are intact");
            out.clear();
        }
    }
}

fn request<'a>(Call { access, once, .. }: Call, key: &'a Key, value: &'a [u8]) -> Outgoing<'a> {
    // The token is not sent.
    let token = Token::MIN;
    let namespace = if access == Access::PutElsewhere { DEFAULT_NAMESPACE } else { NAMESPACE };
    Outgoing::Operation(match access {
        Access::Scan { flags, .. } => {
            let range = namespace.placement_group().range();
            return Outgoing::Scan(Scan {
                namespace,
                count_max: 0,
                bytes_max: 0,
                flags,
                range,
                after: &[],
            });
        }
        Access::Get => Operation::Get(Get {
            token,
            namespace,
            key: &key.bytes,
            level: Level::Default,
            primary: Level::Default,
            max_staleness_ms: 0,
            flags: OperationFlags::NO_CONTEXT,
        }),
        Access::Put | Access::PutElsewhere => Operation::Put(Put {
            token,
            namespace,
            key: &key.bytes,
            value: value.into(),
            ttl: Ttl::Never,
            options: WriteOptions {
                context: key.context.as_deref(),
                once,
                ..WriteOptions::default()
            },
        }),
    })
}

//! The Redis clients of the lockstep cluster. They send plain GET and SET commands.
//!
//! Invariant: every SET succeeds and every GET returns a value, or the run panics.

use std::collections::VecDeque;

use annulus_engine::sim::Rng;
use annulus_net::redis::reply::Reply;

use super::client::{Access, VALUE_SIZE, new_value};
use super::node::{Node, Protocol};

struct Connection {
    node: usize,
    /// The position of its socket in that node.
    socket: usize,
    unanswered: VecDeque<Access>,
}

pub(super) struct RedisClients {
    rng: Rng,
    connections: Vec<Connection>,
}

impl RedisClients {
    pub(super) fn new() -> RedisClients {
        RedisClients { rng: Rng::new(2), connections: Vec::new() }
    }

    /// Opens the next connection.
    pub(super) fn connect(&mut self, nodes: &mut [Node], node: usize) {
        let socket = nodes[node].accept(Protocol::Redis);
        self.connections.push(Connection { node, socket, unanswered: VecDeque::new() });
    }

    pub(super) fn are_idle(&self) -> bool {
        self.connections.iter().all(|it| it.unanswered.is_empty())
    }

    /// Puts a command into the connection's socket.
    pub(super) fn submit(
        &mut self,
        nodes: &mut [Node],
        connection: usize,
        access: Access,
        key: &[u8],
    ) {
        let Connection { node, socket, unanswered } = &mut self.connections[connection];
        let sockets = &mut nodes[*node].sockets;
        let out = &mut sockets.all[*socket].input;
        if out.is_empty() {
            sockets.readable.push(*socket);
        }
        let value = new_value(&mut self.rng);
        let arguments: &[&[u8]] = match access {
            Access::Get => &[b"GET", key],
            Access::Put => &[b"SET", key, &value],
            Access::PutElsewhere | Access::Scan { .. } => {
                unreachable!("these use the native protocol")
            }
        };
        // A command has the form of a reply with a list of strings.
        let mut command = Reply { out, is_resp3: false };
        command.array(arguments.len());
        arguments.iter().for_each(|argument| command.bulk(argument));
        unanswered.push_back(access);
    }

    /// Takes the nodes' output, and checks the replies.
    pub(super) fn receive(&mut self, nodes: &mut [Node]) {
        for Connection { node, socket, unanswered } in &mut self.connections {
            let out = &mut nodes[*node].sockets.all[*socket].out;
            let mut rest = out.as_slice();
            while !rest.is_empty() {
                let after = match unanswered.pop_front().expect("the command was sent") {
                    Access::Get => rest.strip_prefix(b"$").and_then(after_value),
                    Access::Put => rest.strip_prefix(b"+OK\r\n"),
                    Access::PutElsewhere | Access::Scan { .. } => {
                        unreachable!("these use the native protocol")
                    }
                };
                rest = after.unwrap_or_else(|| panic!("unexpected reply: {}", rest.escape_ascii()));
            }
            out.clear();
        }
    }
}

/// The bytes after the size of a value and the value.
fn after_value(bytes: &[u8]) -> Option<&[u8]> {
    let (size, rest) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\r')?);
    let size: usize = std::str::from_utf8(size).ok()?.parse().ok()?;
    rest.get(size + 4..).filter(|_| size == VALUE_SIZE)
}

//! Takes memory back from clients that do not read their replies, while other clients wait for it.
//!
//! Invariant: no connection is closed here unless a request waits for the shard's account, or replies exceed it.

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::Purpose;

use crate::context::Context;
use crate::frontend::Wires;
use crate::native::connections::Connections;
use crate::redis::RedisConnections;

/// To be called every 500 ms. Returns whether a connection was closed.
#[cold]
pub(crate) fn disconnect_slow_readers<D: Disk, R: Runtime>(
    connections: &mut Connections,
    redis: &mut RedisConnections,
    cx: &Context<D, R>,
    wires: &mut dyn Wires,
) -> bool {
    let mut is_needed = cx.memory().has_line(Purpose::Expected) || !cx.memory().keeps_reply(0);
    let mut slow = Vec::new();
    for (connection, session) in connections.sessions.iter_mut() {
        is_needed |= session.work.is_starved();
        slow.extend(session.work.replies.is_slow().then_some(connection));
    }
    for (connection, session) in redis.sessions.iter_mut() {
        slow.extend(session.is_slow_reader(cx.now).then_some(connection));
    }
    slow.extend(connections.closed.slow_readers().chain(redis.closed.slow_readers()));
    if !is_needed || slow.is_empty() {
        return false;
    }
    tracing::warn!(
        connections = slow.len(),
        "disconnected clients that read their replies too slowly while other requests waited for memory"
    );
    cx.metrics.borrow_mut().counters.connections_shed += slow.len() as u64;
    for connection in slow {
        wires.abort(connection);
        connections.close(connection);
        redis.close(connection);
    }
    true
}

//! Entry points of the event loop for connections of the Redis protocol.

use std::net::IpAddr;
use std::sync::Arc;

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::address;
use annulus_redis::internal::script::cache::{RedisScripts, ShardScripts};

use crate::commands::redis::RedisBehaviour;
use crate::delivery::answer::ConnectionKey;
use crate::event_loop::ShardServer;
use crate::frontend::{Verdict, Wires};
use crate::metadata::namespaces::Mode;
use crate::redis::RedisHandler;
use crate::redis::cluster::map_readers::RedisMapReaders;
use crate::redis::cluster::{EarlierMaps, SeenAvailability, map_version};
use crate::redis::commands::database::databases;
use crate::redis::commands::info::{RedisTotals, Statistics};
use crate::redis::connection::session::RedisSession;

impl<D: Disk, R: Runtime> ShardServer<D, R> {
    /// Sets the mode of new Redis databases. If all nodes have `None`, it is chosen from their durability and the
    /// topology.
    pub fn set_redis_mode(&mut self, mode: Option<Mode>) {
        self.cx.network.redis.mode = mode;
    }

    /// Adds this shard's figures to those that `INFO` shows from now on. All shards of a node get the same `totals`.
    pub fn share_redis_totals(&mut self, totals: Arc<RedisTotals>) {
        self.redis.statistics = Statistics::new(totals, self.cx.now);
    }

    /// Lets Redis clients run scripts. All shards of a node get the same `scripts`, each on its own thread.
    pub fn serve_redis_scripts(&mut self, scripts: Arc<RedisScripts>) {
        self.redis.scripts = Some(ShardScripts::new(scripts));
    }

    /// Refuses Redis transactions that access or watch several keys.
    #[doc(hidden)]
    pub fn require_atomic_redis_transactions(&mut self) {
        self.cx.network.redis_behaviour.is_multi_strict = true;
    }

    /// Sets how this shard treats its Redis clients.
    #[doc(hidden)]
    pub fn set_redis_behaviour(&mut self, behaviour: RedisBehaviour) {
        self.cx.network.redis_behaviour = behaviour;
    }

    /// Tells clients of Redis clusters this port, given the address for other clients.
    pub fn serve_redis_cluster(&mut self, port: u16, client_address: &str) {
        let client_port = address::split(client_address).and_then(|(_, port)| port);
        let distance = i32::from(port) - i32::from(client_port.unwrap_or(address::CLIENT_PORT));
        self.redis.ports.distance = distance;
        self.cx.network.redis.cluster_port = Some(port);
        if self.cx.map.own() == 0 {
            self.redis.earlier_maps.set(EarlierMaps::Missing(self.cx.now));
            self.redis.seen_availability = Some(SeenAvailability::default());
            self.redis.start_periodic_work(self.cx.now);
        }
    }

    /// Records there which clients read the slot map. All shards of a node get the same `readers`.
    pub fn share_redis_map_readers(&mut self, readers: Arc<RedisMapReaders>) {
        self.redis.map_readers = readers;
    }

    /// Adds an accepted connection that speaks the Redis protocol.
    pub fn accepted_redis(
        &mut self,
        connection: ConnectionKey,
        from: Option<IpAddr>,
        is_of_cluster: bool,
    ) {
        let map_version = is_of_cluster.then(|| map_version(&self.redis()));
        let redis = &mut self.redis;
        redis.next_id += 1;
        let id = redis.next_id << 8 | u64::from(self.cx.map.own());
        let mut session =
            RedisSession::new(id, self.cx.server_info.welcome.limits.value_size_max as usize);
        if let Some(from) = from {
            session.set_address(from.to_canonical());
        }
        session.client.is_of_cluster = is_of_cluster;
        session.client.map_version = map_version.unwrap_or_default();
        session.is_closing = redis.is_draining;
        session.busy_at = self.cx.now;
        session.quota.connection = Some(connection);
        redis.sessions.insert(connection, Box::new(session));
        self.cx.metrics.borrow_mut().counters.connections_accepted += 1;
    }

    pub(crate) fn redis(&mut self) -> RedisHandler<'_, D, R> {
        let ShardServer { cx, redis, replication, .. } = self;
        RedisHandler { cx, replication, connections: redis }
    }

    /// Whether the connection speaks the Redis protocol.
    #[inline]
    pub fn is_redis(&mut self, connection: ConnectionKey) -> bool {
        let sessions = &mut self.redis.sessions;
        !sessions.is_empty() && sessions.get_mut(connection).is_some()
    }

    /// Processes received bytes of such a connection.
    pub fn received_redis(
        &mut self,
        connection: ConnectionKey,
        bytes: &[u8],
        out: &mut Vec<u8>,
        unsent: usize,
    ) -> Verdict {
        // There is no session if the connection was closed here.
        let Some(mut session) = self.redis.sessions.take(connection) else {
            return Verdict::Close;
        };
        self.cx.metrics.borrow_mut().counters.received_bytes += bytes.len() as u64;
        session.output.in_flight = unsent.saturating_sub(out.len());
        self.redis().redis_work(connection, &mut session, bytes, out);
        if session.is_over() {
            self.redis.closed.keep_charged(connection, session.output.memory, 0);
            return Verdict::Close;
        }
        let unsent = session.output.in_flight + out.len();
        let is_paused = self.redis.must_pause(connection, &mut session, unsent);
        let verdict = if is_paused { Verdict::Pause } else { Verdict::Keep };
        self.redis.sessions.insert(connection, session);
        verdict
    }

    /// Applies `idle-timeout`. Like Redis, the node sends nothing before it closes a connection.
    pub(super) fn close_idle_redis(&mut self, wires: &dyn Wires) {
        let timeout_nanos = self.cx.server_info.options.idle_timeout_ms.saturating_mul(1_000_000);
        if timeout_nanos == 0 {
            return;
        }
        let (redis, now) = (&mut self.redis, self.cx.now);
        for (connection, session) in redis.sessions.iter_mut() {
            if !session.is_idle()
                || session.is_blocked
                || session.input.is_paused
                || wires.unsent(connection) > 0
            {
                session.busy_at = now;
            } else if now.nanos_since(session.input.progress_at.max(session.busy_at))
                >= timeout_nanos
            {
                session.is_closing = true;
                redis.unblocked.push(connection);
            }
        }
    }

    /// Lets all connections look at their next commands again, because the schema or the state of the node is another.
    pub(crate) fn review_redis(&mut self, must_close: bool) {
        let redis = &mut self.redis;
        redis.databases = databases(&self.cx.schema);
        for (connection, session) in redis.sessions.iter_mut() {
            session.is_closing |= must_close;
            redis.unblocked.push(connection);
        }
    }
}

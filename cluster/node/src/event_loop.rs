//! The shard server: the event loop of one shard, without sockets and threads. Bytes and messages in, bytes
//! and messages out; generic over disk and runtime, so that tests run it on a simulated disk.
//!
//! ```text
//! received(bytes) -> Request -> read:  memory and cache -> answered at once
//!                            |         else a task that waits for the block
//!                            -> write: the log, answered once it is durable and visible
//!                            -> key of another shard: forwarded, answered with that shard's reply
//! turn()  finished tasks, visible writes, messages, deadlines -> answers
//! ```
//! `connections.rs` and `redis.rs` pass received bytes to the ports, and `clients.rs` returns the answers to them.
//! `done.rs` handles finished tasks, `writes.rs` answers visible writes, `services.rs` drives replication, and
//! `reopen.rs` reopens a failed store.
//! `context/admission.rs` describes where requests wait, and how overload is handled.
//!
//! Invariants: every request is answered once; a write is answered only when the log reports it as visible;
//! the number of waiting requests is bounded by the connections' own limits.

mod clients;
mod connections;
mod done;
mod mesh;
mod redis;
mod reopen;
mod services;
pub(crate) mod slow_readers;
mod writes;

#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use annulus_cluster::anti_entropy::{Census, PeerShard};
use annulus_cluster::linearizable::expiry::Horizon;
use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::ContextSecret;
use annulus_engine::model::{Instant, NamespaceId};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Shard;
use annulus_net::server_connection::{Gate, MemoryBudget, Purpose, ServerInfo};
use annulus_net::wire::hello::{Node as WireNode, Run};
use annulus_net::wire::status::Status;
use futures_channel::oneshot;
use futures_util::FutureExt;

use crate::Replication;
use crate::accounting::hot::{HotKeys, Load};
use crate::accounting::quotas::{NodeQuotas, Quotas};
use crate::accounting::sizes::{self, Sizes};
use crate::accounting::throttle::Throttle;
use crate::accounting::timing::Timings;
use crate::anti_entropy::heartbeats::{HeartbeatBoard, HeartbeatExchange};
use crate::anti_entropy::replication_lag;
use crate::commands::{AdminRequest, SlowLog};
use crate::context::admin::{self, NodeServices};
use crate::context::admission::Admission;
use crate::context::done::ServiceResult;
use crate::context::earlier_writes::EarlierWrites;
use crate::context::fence::Fence;
use crate::context::responder::Responder;
use crate::context::serving::ServingState;
use crate::context::tasks::Tasks;
use crate::context::wait_queue::WaitQueue;
use crate::context::waiting::WaitingTasks;
use crate::context::writes::WriteQueue;
use crate::context::{Context, Network, TaskOwner, Watched};
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::mesh::{EXTENSION_WRITE, Mesh, Message, Peers, REDIS_RELAY, ShardMap};
use crate::event_loop::clients::Clients;
use crate::event_loop::mesh::send_messages;
use crate::event_loop::reopen::Reopener;
use crate::event_loop::slow_readers::disconnect_slow_readers;
use crate::frontend::Wires;
use crate::frontend::access::Authenticator;
use crate::frontend::entry::Router;
use crate::frontend::prefetch::PrefetchBatch;
use crate::health::{Faults, NodeCondition, Traffic};
use crate::ids::first_id;
use crate::membership::clock::Clock;
use crate::membership::truncation::follow_truncations;
use crate::membership::{ReplicationOptions, conditions};
use crate::metadata::namespaces::Schema;
use crate::metrics::{NamespaceNumbers, ShardSnapshot, TimingMetrics};
use crate::native::RequestHandler;
use crate::native::connections::Connections;
use crate::operator::stored_bytes::StoredBytesPoll;
use crate::peers::links::Links;
use crate::redis::RedisConnections;
use crate::redis::changes::route;
use crate::timeouts::{COMMAND_NANOS, REPLICA_DRAIN_NANOS, SWEEP_NANOS};

/// Interval of the check for connection timeouts, in nanoseconds.
const SESSION_SWEEP_NANOS: u64 = 500_000_000;
/// The event loop of one shard.
pub struct ShardServer<D: Disk, R: Runtime> {
    cx: Context<D, R>,
    pub(crate) connections: Connections,
    redis: RedisConnections,
    replication: Box<Replication>,
    reopener: Reopener<D, R>,
    prefetch_batch: PrefetchBatch,
    stored_bytes: StoredBytesPoll,
    waker: Waker,
    next_sweep: Instant,
    next_session_sweep: Instant,
    /// Set while the shard stops: until when it also waits for the requests of other coordinators.
    draining: Option<Instant>,
    /// Whether the stop must be announced once more, when nothing is in flight. A node that has replied to the second
    /// announcement has received every earlier reply, so the end of this node's connections cannot overtake one.
    must_confirm_stop: bool,
}

/// Options that change while a shard runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Changes {
    /// Time for a client to introduce itself, and to send a frame that it has begun.
    pub connection_timeout_ms: u64,
    /// Time limit of requests that name none.
    pub request_timeout_ms: u64,
    /// Time after which an idle connection is closed; 0 keeps it.
    pub idle_timeout_ms: u64,
    /// Time after which a node that is down is replaced; `None`: never.
    pub replace_after_nanos: Option<u64>,
    /// Most bytes a second that background work reads and writes.
    pub background_rate: u64,
}

/// Arguments of [`ShardServer::new`].
#[expect(missing_debug_implementations, reason = "holds trait objects")]
pub struct ShardServerOptions {
    /// The contents of the HELLO reply, and the connections' limits.
    pub facts: ServerInfo,
    /// Which shard serves which partition, with the initial number of partitions.
    pub map: ShardMap,
    /// Signs the contexts that clients carry.
    pub secret: ContextSecret,
    /// The namespaces.
    pub schema: Rc<Schema>,
    /// Memory for the requests and replies of all connections, in bytes.
    pub message_memory: usize,
    /// Handles ADMIN and STATS.
    pub services: Rc<dyn NodeServices>,
    /// Topology and options of replication.
    pub replication: ReplicationOptions,
}

impl<D: Disk, R: Runtime> std::fmt::Debug for ShardServer<D, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShardServer")
            .field("connections", &self.connections.sessions.len())
            .finish_non_exhaustive()
    }
}

impl<D: Disk, R: Runtime> ShardServer<D, R> {
    /// Creates a shard server for an open shard.
    pub fn new(shard: Shard<D, R>, runtime: R, options: ShardServerOptions) -> ShardServer<D, R> {
        let (now, wall) = (runtime.now(), runtime.wall());
        let map = options.map.split_to(shard.splits());
        let cluster = options.facts.welcome.cluster;
        crate::event_loop::services::forget_gaps_of_others(&shard, map);
        let floor = shard.floor();
        let clock = Clock::new(&runtime, map.own(), options.replication.follows_stamps, now);
        let clock_state = runtime.node_clock().map(|clock| clock.state()).unwrap_or_default();
        let serving = ServingState::new(&options.replication.topology, clock_state, now);
        let network = Network::new(
            Rc::clone(&options.replication.topology),
            Fence::new(
                options.replication.rules.fences,
                options.replication.topology.generation(),
                now,
            ),
            first_id(options.replication.life),
        );
        let gate = Rc::new(Authenticator::new(Rc::clone(&options.schema), options.secret));
        let quotas = Quotas::new(Arc::default(), &options.schema);
        let replication = Replication::new(options.replication, cluster, map, clock, floor, now);
        let memory = MemoryBudget::new(options.message_memory);
        let timings = Timings::new(map.own(), runtime.timing().cloned().unwrap_or_default(), now);
        let mut server = ShardServer {
            cx: Context {
                store: shard,
                runtime,
                now,
                wall,
                server_info: Rc::new(ServerInfo {
                    gate: Some(Rc::clone(&gate) as Rc<dyn Gate>),
                    ..options.facts
                }),
                map,
                secret: options.secret,
                schema: options.schema,
                services: options.services,
                network,
                tasks: Tasks::new(),
                waiting: WaitingTasks::default(),
                queue: WaitQueue::default(),
                refusals: RefCell::default(),
                metrics: Rc::default(),
                timings: Rc::new(timings),
                writes: WriteQueue::default(),
                admission: Admission::new(now),
                mesh: Mesh::default(),
                watched: Watched {
                    usage: RefCell::default(),
                    hot: HotKeys::new(now),
                    sizes: Sizes::default(),
                    quotas,
                    throttle: Throttle::default(),
                    serving,
                    memory: memory.clone(),
                },
                earlier_writes: EarlierWrites::default(),
                late: replication.late_records(),
                expiry_horizon: Horizon::default(),
                merging: Rc::default(),
                damage_met: false,
            },
            connections: Connections::new(memory.clone(), Rc::clone(&gate)),
            redis: RedisConnections::new(memory, gate),
            replication: Box::new(replication),
            reopener: Reopener::default(),
            prefetch_batch: PrefetchBatch::default(),
            stored_bytes: StoredBytesPoll::default(),
            waker: Waker::noop().clone(),
            next_sweep: now,
            next_session_sweep: now,
            draining: None,
            must_confirm_stop: false,
        };
        server.replication.begin(&server.cx);
        server.cx.offer_features();
        server.cx.note_erasures_before_start();
        server
    }

    /// The underlying shard.
    pub fn shard(&self) -> &Shard<D, R> {
        &self.cx.store
    }

    /// Sets the waker that runs the loop when a task can continue; without it the loop must poll.
    pub fn set_waker(&mut self, waker: Waker) {
        self.waker = waker;
    }

    /// Makes the shard share the rates of quotas with the others. All shards of a node get the same `quotas`.
    pub fn share_quotas(&mut self, quotas: Arc<NodeQuotas>) {
        self.cx.watched.quotas = Quotas::new(quotas, &self.cx.schema);
    }

    /// Bundles the announcements of this shard with those of the others that have this board, while it is idle.
    #[doc(hidden)]
    pub fn share_heartbeats(&mut self, board: Arc<HeartbeatBoard>) {
        self.replication.heartbeats = Some(HeartbeatExchange::new(board));
    }

    /// Asks each client for a login, also before there are users.
    pub fn require_login(&mut self) {
        self.connections.gate.require_login();
    }

    /// Sets whether operations of a connection on one key take effect in their order. They do, except in
    /// tests that show what this is for.
    pub fn set_keeps_order(&mut self, keeps_order: bool) {
        self.connections.keeps_order = keeps_order;
    }

    /// Turns off a rule of the change feed, in tests that show what it is for.
    pub fn disable_feed_rule(&mut self, rule: Option<crate::requests::feed::FeedRule>) {
        self.replication.feeds.disabled_rule = rule;
    }

    /// Sets the time for all calls until the next tick.
    pub fn tick(&mut self, now: Instant) {
        self.cx.now = now;
        self.replication.gossip.clock.read(&mut self.cx);
        // Deadlines are compared with a time that was read after the wall clock, in case of a pause in between.
        let now = now.max(self.cx.runtime.now());
        self.cx.now = now;
        self.cx.pauses().tick(now);
        self.cx.timings.begin_turn(now, self.cx.wall);
        self.cx.admission.begin_turn(now);
        self.cx.admission.set_replicas(self.replication.window(&self.cx));
        // Ids of writes are compared with timestamps, so they follow those even where they run far ahead.
        let wall_us = self.cx.store.clock_horizon(self.cx.wall).0;
        Rc::make_mut(&mut self.cx.server_info).welcome.wall_us = wall_us;
    }

    /// Collects the keys of bytes of a client that this loop iteration will handle.
    pub fn prefetch(&mut self, bytes: &[u8]) {
        let (seed, database) = (self.cx.server_info.welcome.hash_seed, self.redis.databases[0]);
        self.prefetch_batch.client(bytes, self.cx.map, seed, database);
    }

    /// Collects the key of another node's message that this loop iteration will handle.
    pub fn prefetch_peer(&mut self, message: &[u8]) {
        self.prefetch_batch.peer(message);
    }

    /// Keys that were collected and not prefetched.
    #[must_use]
    pub fn prefetch_count(&self) -> usize {
        self.prefetch_batch.len()
    }

    /// Prefetches the collected keys.
    pub fn run_prefetch(&mut self) {
        if !self.cx.network.topology.is_alone() {
            let (tracking, bits) =
                (&self.replication.replica.tracking, self.cx.map.partition_bits());
            self.prefetch_batch
                .read()
                .iter()
                .for_each(|(token, _)| tracking.prefetch(token.partition(bits)));
        }
        self.prefetch_batch.fetch(&self.cx.store);
    }

    /// Runs one loop iteration: finished tasks, visible writes, deadlines. Returns whether there was any
    /// work.
    pub fn turn(
        &mut self,
        wires: &mut dyn Wires,
        peers: &mut dyn Peers,
        links: &mut dyn Links,
    ) -> bool {
        let mut worked = self.poll_tasks(wires);
        let ShardServer { cx, connections, redis, replication, reopener, waker, .. } = self;
        let clients = &mut Clients { connections, redis, wires };
        worked |= writes::answer_visible(cx, replication, clients);
        if cx.store.is_poisoned() {
            worked |= reopener.turn(cx, replication, clients, waker);
        }
        connections.budget.set_requests_max(cx.store.room());
        if let Some(connection) = cx.watched.throttle.next_resumed(cx.now) {
            match connections.sessions.get_mut(connection) {
                // It is resumed when its answers have been sent.
                Some(session) if session.paused => {}
                Some(_) => wires.resume(connection),
                None => redis.unblocked.push(connection),
            }
            worked = true;
        }
        if !connections.attention.is_empty() {
            worked |= connections.serve_output(cx, wires);
        }
        if cx.now >= self.next_sweep {
            self.next_sweep = cx.now.after_nanos(SWEEP_NANOS);
            worked |= self.expire(wires);
            self.stored_bytes.turn(&mut self.cx, &mut self.replication);
        }
        if self.has_closed_connections() {
            self.connections.closed.settle(self.cx.memory(), wires);
            self.redis.closed.settle(self.cx.memory(), wires);
        }
        if self.cx.now >= self.next_session_sweep {
            self.next_session_sweep = self.cx.now.after_nanos(SESSION_SWEEP_NANOS);
            worked |= self.connections.sweep(&self.cx, wires);
            self.redis.closed.note_sweep();
            self.cx.forget_old_erasures();
            self.close_idle_redis(wires);
            worked |=
                disconnect_slow_readers(&mut self.connections, &mut self.redis, &self.cx, wires);
        }
        worked |= self.requests().resume(wires) | self.redis().resume(wires);
        worked |= !self.connections.undeferred.is_empty() && self.receive_deferred(wires);
        let ShardServer { cx, connections, redis, replication, waker, .. } = self;
        if connections.watches.is_some() || !replication.feeds.turn_queries.is_empty() {
            worked |= RequestHandler { cx, replication, connections }.serve_watches(wires, waker);
        }
        let clients = &mut Clients { connections, redis, wires };
        worked |= replication.turn(cx, clients, links);
        worked |= send_messages(cx, &mut replication.gossip, clients, peers);
        if self.draining.is_none() {
            if cx.watched.sizes.next_timeout().is_some_and(|due| due <= cx.now) {
                begin_size_count(cx);
            }
        } else if self.must_confirm_stop
            && self.has_nothing_in_flight()
            && self.replication.hand_over(&self.cx)
        {
            self.must_confirm_stop = false;
            self.replication.forwards.announce_stop(&mut self.cx);
            worked = true;
        }
        worked || !self.connections.unblocked.is_empty() || self.redis.has_work()
    }

    /// Polls the tasks that were woken.
    fn poll_tasks(&mut self, wires: &mut dyn Wires) -> bool {
        if self.cx.tasks.is_empty() {
            return false;
        }
        let mut worked = false;
        self.cx.tasks.collect_woken(&self.waker);
        while let Some(done) = self.cx.tasks.next_done(&self.waker) {
            worked = true;
            let clients =
                &mut Clients { connections: &mut self.connections, redis: &mut self.redis, wires };
            done.finish(&mut self.cx, &mut self.replication, clients);
        }
        worked
    }

    /// Answers the requests whose deadline has passed.
    #[inline(never)]
    fn expire(&mut self, wires: &mut dyn Wires) -> bool {
        let ShardServer { cx, connections, redis, replication, .. } = self;
        let mut late = cx.mesh.expire(cx.now);
        late.extend(cx.waiting.expire(cx.now));
        late.extend(connections.expire_held(cx.now));
        let clients = &mut Clients { connections, redis, wires };
        let worked = writes::expire(cx, replication, clients) | !late.is_empty();
        cx.watched.usage.get_mut().leave();
        for (origin, failure) in late {
            clients.answer(cx, origin, &Answer::Failure(failure));
        }
        worked
    }

    #[inline]
    fn has_closed_connections(&self) -> bool {
        !(self.connections.closed.is_empty() && self.redis.closed.is_empty())
    }

    fn requests(&mut self) -> RequestHandler<'_, D, R> {
        let ShardServer { cx, connections, replication, .. } = self;
        RequestHandler { cx, replication, connections }
    }

    /// Ends a loop iteration after its answers were sent. Its duration is the latency of the reads answered
    /// in it.
    pub fn end_turn(&mut self) {
        let nanos = self.cx.runtime.now().nanos_since(self.cx.now);
        let metrics = &mut *self.cx.metrics.borrow_mut();
        metrics.counters.turns += 1;
        metrics.turn_time.record(nanos);
        let answered_at_once = self.cx.watched.usage.get_mut().end_turn(nanos);
        metrics.own_reads.record_many(nanos, answered_at_once);
        self.cx.timings.end_turn(nanos);
    }

    /// Whether a request or a connection may continue once earlier replies have been sent.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn awaits_sends(&self) -> bool {
        !self.connections.attention.is_empty() || self.redis.awaits_sends()
    }

    /// Records that a client's socket has taken this long to accept replies.
    #[doc(hidden)]
    pub fn note_delayed_send(&self, nanos: u64) {
        self.cx.timings.note_delayed_send(nanos);
    }

    /// The slowest recent requests and stalls of this shard. If `reset`, the shard then forgets them.
    #[doc(hidden)]
    pub fn slow_log(&self, reset: bool) -> SlowLog {
        self.cx.slow_log(reset)
    }

    /// Records how many bytes all connections have sent so far.
    pub fn note_sent(&mut self, sent_bytes: u64) {
        self.cx.metrics.borrow_mut().counters.sent_bytes = sent_bytes;
    }

    /// When [`ShardServer::turn`] must be called even if nothing arrives: the next deadline.
    #[must_use]
    pub fn next_timeout(&mut self) -> Option<Instant> {
        let sizes = self.cx.watched.sizes.next_timeout();
        let redis = self.redis.next_timeout(self.cx.now);
        // While requests wait, their frequent checks also review the truncations.
        let waits = self.cx.queue.next_check().or(self.cx.network.truncations.due);
        let others = sizes.into_iter().chain(waits);
        let others = others.chain(self.cx.watched.throttle.next_timeout());
        let others = others.chain(self.cx.pauses().next_timeout(self.cx.now));
        let watches = self.connections.watches.as_ref();
        let others = others.chain(watches.map(|it| it.next_timeout(self.cx.now, self.cx.wall)));
        let replication = others.chain(redis).chain([self.replication.next_timeout()]).min();
        if !self.connections.unblocked.is_empty() || self.redis.has_work() {
            return Some(self.cx.now);
        }
        let waits = !self.cx.writes.is_empty()
            || !self.cx.tasks.is_empty()
            || self.cx.mesh.waiting() > 0
            || !self.connections.holding.is_empty()
            || self.has_closed_connections()
            || self.cx.memory().has_line(Purpose::Expected);
        if waits {
            let held = self.cx.writes.held_until(self.cx.store.visible());
            return replication.into_iter().chain(held).chain([self.next_sweep]).min();
        }
        let has_timeouts = !self.connections.sessions.is_empty()
            || self.cx.server_info.options.idle_timeout_ms > 0;
        let sessions = has_timeouts.then_some(self.next_session_sweep);
        sessions.into_iter().chain(self.reopener.next_timeout()).chain(replication).min()
    }

    /// Refuses new requests, and asks the other nodes to forward no more; those in flight are finished.
    pub fn drain(&mut self, wires: &mut dyn Wires) {
        self.draining = Some(self.cx.now.after_nanos(REPLICA_DRAIN_NANOS));
        self.replication.feeds.drain();
        // The other nodes would not reply to a node that was removed.
        if !self.is_removed() {
            self.replication.forwards.announce_stop(&mut self.cx);
            self.must_confirm_stop = !self.replication.forwards.is_empty();
        }
        self.redis.is_draining = true;
        self.disconnect_clients(wires);
    }

    /// Finishes the requests of the connected clients, and refuses their further ones, so that they use another node.
    #[doc(hidden)]
    pub fn disconnect_clients(&mut self, wires: &mut dyn Wires) {
        for (connection, session) in self.connections.sessions.iter_mut() {
            if let Some(out) = wires.out(connection) {
                session.wire.drain(out);
            }
        }
        self.requests().end_watches(wires);
        self.review_redis(true);
    }

    /// Whether nothing is in flight. After [`Self::drain`], the other nodes must also have received all replies, and
    /// the writes that they coordinate count only for a short time.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.must_confirm_stop && self.has_nothing_in_flight()
    }

    fn has_nothing_in_flight(&self) -> bool {
        let is_disk_done = match self.draining.is_none_or(|until| self.cx.now < until) {
            true => self.cx.writes.is_empty() && self.cx.tasks.is_empty(),
            false => {
                self.cx.writes.are_all_for_other_coordinators() && !self.cx.tasks.serves_clients()
            }
        };
        is_disk_done
            && self.cx.mesh.is_idle()
            && self.cx.queue.is_empty()
            && self.replication.is_idle()
            && self.connections.sessions.values().all(|session| session.wire.in_flight() == 0)
            && self.redis.queues.is_empty()
            && self.redis.sessions.values().all(|session| session.is_idle())
    }

    /// Sets the partition map that clients receive.
    pub fn set_map(&mut self, version: u64, runs: Arc<[Run]>, nodes: Vec<WireNode>) {
        let welcome = &mut Rc::make_mut(&mut self.cx.server_info).welcome;
        (welcome.map_version, welcome.runs, welcome.nodes) = (version, runs, nodes);
        welcome.partition_bits = u8::try_from(self.cx.map.partition_bits()).expect("at most 19");
    }

    /// Removes the runs of that map, so that their memory can be reused. [`Self::set_map`] must follow at once.
    #[doc(hidden)]
    pub fn take_map_runs(&mut self) -> Arc<[Run]> {
        std::mem::take(&mut Rc::make_mut(&mut self.cx.server_info).welcome.runs)
    }

    /// Which shard serves which partition.
    #[must_use]
    pub fn map(&self) -> ShardMap {
        self.cx.map
    }

    /// Members and placement.
    #[must_use]
    pub fn topology(&self) -> &Topology {
        &self.cx.network.topology
    }

    /// Whether the node was removed from its cluster, and has nothing left to do.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.cx.network.topology.node(self.cx.network.topology.own()).is_none()
    }

    /// The number of connections, and of unanswered requests: of these connections, or those that wait here
    /// for the log, the disk or another shard, whichever is more.
    #[must_use]
    pub fn load(&self) -> (usize, usize) {
        let own: usize =
            self.connections.sessions.values().map(|s| s.wire.in_flight() as usize).sum();
        let waiting = self.cx.writes.len() + self.cx.tasks.len() + self.cx.mesh.waiting();
        (self.connections.sessions.len(), own.max(waiting))
    }

    /// Applies a changed schema.
    pub fn set_schema(&mut self, schema: Rc<Schema>) {
        Rc::make_mut(&mut self.cx.server_info).welcome.namespaces = admin::namespace_infos(&schema);
        self.connections.gate.set_schema(Rc::clone(&schema));
        self.cx.watched.usage.get_mut().follow(|id| schema.resolve(id).map(|it| it.id));
        let before = std::mem::replace(&mut self.cx.schema, schema);
        self.cx.offer_features();
        let Watched { sizes, quotas, .. } = &mut self.cx.watched;
        sizes::follow_quotas(sizes, quotas, &self.cx.schema, self.cx.now);
        self.replication.repair.forget_dropped(&mut self.cx, &before);
        self.replication.spread_settings(&mut self.cx, &before);
        follow_truncations(&mut self.replication.forwards, &mut self.cx, &before);
        self.review_redis(false);
        if let Some(watches) = &mut self.connections.watches {
            watches.has_new_schema = true;
        }
    }

    /// Starts to compare all partitions with their other replicas, or only those of one namespace; reads
    /// everything if `scrub`.
    pub fn start_repair(&mut self, only: Option<NamespaceId>, scrub: bool) {
        self.replication.repair.start(&mut self.cx, only, scrub);
    }

    /// The shard's metrics, for other threads. How far replicas agree is taken from the census: see
    /// [`ShardServer::count`].
    #[must_use]
    pub fn snapshot(&self, census: &Census) -> ShardSnapshot {
        let in_flight =
            self.connections.sessions.values().map(|s| u64::from(s.wire.in_flight())).sum();
        let held = self.connections.sessions.values().map(|s| s.wire.memory() as u64).sum();
        let mut snapshot = admin::snapshot(
            self.cx.map.own(),
            &self.cx.metrics.borrow(),
            &self.cx.store.stats(),
            admin::ClientGauges {
                connections: (self.connections.sessions.len() + self.redis.sessions.len()) as u64,
                requests_in_flight: in_flight,
                request_bytes_in_flight: held,
            },
            replication_lag(&self.cx, census),
        );
        snapshot.gauges.requests_allowed = self.cx.admission.limit().map_or(0, u64::from);
        self.cx.timings.note_latencies(&mut snapshot.metrics);
        self.replication.note_hints(&mut snapshot);
        self.replication.repair.note_in(&self.cx, census, &mut snapshot);
        self.replication.gossip.note_numbers(&mut snapshot);
        snapshot
    }

    /// The histograms that explain the shard's latency.
    #[doc(hidden)]
    #[must_use]
    pub fn timing_metrics(&self) -> TimingMetrics {
        let size_estimate_read_bytes = self.cx.watched.sizes.read_bytes;
        TimingMetrics { size_estimate_read_bytes, ..self.cx.timings.metrics() }
    }

    /// Starts a compaction that an operator has requested: see [`Shard::request_compaction`].
    pub fn start_compaction(&self, only: Option<NamespaceId>) {
        let begin = crate::membership::truncation::retired_at(&self.cx);
        self.cx.store.request_compaction(only, begin);
    }

    /// The keys and partitions with the most load.
    pub fn load_by_key(&mut self) -> Load {
        Load {
            groups: self.cx.watched.sizes.groups.clone(),
            ..self.cx.watched.hot.load(self.cx.now)
        }
    }

    /// Carries out a command without arguments as for a client that may do everything.
    pub fn command(&mut self, command: &str, sender: oneshot::Sender<(Status, Vec<u8>)>) {
        let deadline = self.cx.now.after_nanos(COMMAND_NANOS);
        let ShardServer { cx, replication, .. } = self;
        replication.commands().begin(
            cx,
            Origin::Task(sender),
            deadline,
            AdminRequest::parse(command, "{}"),
        );
    }

    /// Takes over what has changed in the configuration.
    pub fn configure(&mut self, changes: &Changes) {
        let options = &mut Rc::make_mut(&mut self.cx.server_info).options;
        options.hello_timeout_ms = changes.connection_timeout_ms;
        options.frame_timeout_ms = changes.connection_timeout_ms;
        options.default_deadline_ms = changes.request_timeout_ms;
        options.idle_timeout_ms = changes.idle_timeout_ms;
        self.replication.absent.replace_after(changes.replace_after_nanos);
        self.cx.store.set_background_rate(changes.background_rate);
    }

    /// Counts from now on how much each namespace has stored.
    pub fn count_namespaces(&mut self) {
        self.cx.watched.sizes.begin(self.cx.now);
    }

    /// Requests and data of each namespace.
    #[must_use]
    pub fn namespaces(&self) -> Vec<NamespaceNumbers> {
        let Watched { usage, sizes, quotas, .. } = &self.cx.watched;
        let mut rows = usage.borrow().numbers(&sizes.stored);
        NamespaceNumbers::add_groups(&mut rows, &sizes.groups);
        NamespaceNumbers::add_quotas(
            &mut rows,
            quotas.numbers(self.cx.now, self.cx.map.own() == 0),
        );
        crate::metrics::CursorLag::add_to(&mut rows, self.replication.feeds.lags(&self.cx));
        for (id, count) in self.connections.watches.iter().flat_map(|it| it.counts()) {
            NamespaceNumbers::row_of(&mut rows, *id).watches = *count;
        }
        rows
    }

    /// Handles a message from another shard.
    pub fn message(&mut self, message: Message, wires: &mut dyn Wires) {
        let ShardServer { cx, connections, redis, replication, .. } = self;
        match message {
            Message::Answer { id, status, body } => {
                if let Some(origin) = cx.mesh.take(id) {
                    let answer = Answer::Raw(status, body.value());
                    Clients { connections, redis, wires }.answer(cx, origin, &answer);
                }
                cx.mesh.outbox.recycle(body);
            }
            Message::Request { from, id, deadline, opcode, body } => {
                cx.metrics.borrow_mut().counters.hops_in += 1;
                if matches!(opcode, EXTENSION_WRITE | REDIS_RELAY) {
                    route::handle_from_shard(
                        &mut self.redis(),
                        from,
                        id,
                        deadline,
                        opcode,
                        &body.value().side_by_side(),
                    );
                } else {
                    Router { cx, replication }.handle_from_shard(from, id, deadline, opcode, &body);
                }
                self.cx.mesh.outbox.recycle(body);
            }
            Message::Members(views) => {
                let Replication { gossip, forwards, .. } = &mut **replication;
                gossip.take_views(cx, forwards, views);
            }
            Message::Moving(shard, report) => {
                replication.moves.take_report(cx, shard, *report);
            }
            Message::NoSoleCopies { shard, schema_epoch } => {
                replication.absent.sole_copies.note_searched(shard, schema_epoch);
            }
            Message::KeptNodes(kept) => replication.absent.note_kept(cx.now, kept),
        }
    }

    /// Handles an envelope from a shard of another node, sent in that node's boot epoch `boot_epoch`.
    pub fn peer_message(
        &mut self,
        from: PeerShard,
        boot_epoch: u64,
        envelope: &[u8],
        wires: &mut dyn Wires,
    ) {
        let clients =
            &mut Clients { connections: &mut self.connections, redis: &mut self.redis, wires };
        self.replication.peer_message(&mut self.cx, from, boot_epoch, envelope, clients);
    }

    /// A node has connected: sends it the schema and topology.
    pub fn peer_up(&mut self, node: NodeId, shard_count: u32) {
        self.replication.peer_up(&mut self.cx, node, shard_count);
    }

    /// A node is unreachable: ends everything that waits for it. Call it also if the first attempt to reach the node
    /// fails, so that requests do not wait for its link.
    pub fn peer_down(&mut self, node: NodeId) {
        self.replication.peer_down(&mut self.cx, node);
    }

    /// Messages to or from a node that is still reachable may be lost: ends the requests that wait for it.
    pub fn peer_interrupted(&mut self, node: NodeId) {
        self.replication.peer_interrupted(&mut self.cx, node);
    }

    /// Records the load of the whole node, in thousandths of its capacity; gossip reports it to other nodes.
    pub fn note_load(&mut self, load_milli: u64) {
        self.replication.gossip.note_load(load_milli);
    }

    /// Records the faults and the traffic of the whole node; gossip reports them to other nodes.
    pub fn note_condition(&mut self, faults: Faults, traffic: Option<Traffic>) {
        self.replication.gossip.note_condition(self.cx.now, faults, traffic);
    }

    /// Makes this shard refuse data requests for this reason, or serve them again.
    pub fn set_outage(&mut self, outage: Option<crate::health::Outage>) {
        self.cx.watched.serving.set_outage(outage);
    }

    /// Whether this shard's schema is at least as new as the one that the other node has reported since this start.
    #[must_use]
    pub fn has_schema_of(&self, node: NodeId) -> bool {
        self.replication.settings.is_current_with(node, self.cx.schema.generation())
    }

    /// The faults that this shard finds in its log and its data.
    #[must_use]
    pub fn faults(&self) -> Faults {
        conditions::faults_of_shard(&self.cx, &self.replication.registers)
    }

    /// What this shard knows about each member without a request, by ID.
    #[must_use]
    pub fn conditions(&self) -> Vec<NodeCondition> {
        conditions::of_members(&self.cx, &self.replication.gossip)
    }

    /// The traffic that the other running nodes have reported.
    #[must_use]
    pub fn traffic_of_peers(&self) -> Traffic {
        conditions::traffic_of_peers(&self.replication.gossip, self.cx.network.topology.own())
    }

    /// Replies like the command `hot`, but with the sum over all connected nodes.
    pub fn gather_hot_keys(&mut self, sender: oneshot::Sender<(Status, Vec<u8>)>) {
        self.replication.commands().gather_hot_keys(&mut self.cx, Origin::Task(sender));
    }

    /// Continues a census of the partitions for some 100 us; returns whether it is complete.
    pub fn count(&self, census: &mut Census) -> bool {
        self.replication.replica.count(&self.cx, census) && self.replication.repair.count(census)
    }

    /// Describes the state of partition moves on this shard, for people.
    #[must_use]
    pub fn describe_moves(&self) -> String {
        self.replication.moves.describe_moves(
            &self.cx,
            &self.replication.gossip,
            &self.replication.replica,
        )
    }
}

#[cold]
fn begin_size_count<D: Disk, R: Runtime>(cx: &mut Context<D, R>) {
    let (moment, Watched { sizes, quotas, .. }) = (cx.moment(), &mut cx.watched);
    let count = sizes::begin_count(
        sizes,
        quotas,
        &cx.store,
        &cx.schema,
        &cx.network.topology,
        cx.map,
        moment,
    );
    if let Some(count) = count {
        cx.spawn_as(TaskOwner::Client, "size estimate", count.map(ServiceResult::done));
    }
}

//! A cluster of production's shard servers that advances in fixed steps, for the ledger of costs.
//!
//! ```text
//! one step: the disks finish all operations -> each node runs until it is idle -> all bytes are delivered
//! ```
//! Invariant: a batch is whatever one step has delivered, so its size depends on no clock or seed. The meter runs only
//! while a node does. The disks have an executor of their own, so their tasks never run then.

mod client;
mod links;
mod node;
mod redis;

use std::cell::Cell;
use std::rc::Rc;

use annulus_cluster::rebalance::ClusterMap;
use annulus_cluster::{NodeInfo, Weight};
use annulus_engine::model::{Instant, NamespaceId, PartitionId, Token};
use annulus_engine::runtime::{Class, Runtime as _};
use annulus_engine::shard::ShardStats;
use annulus_engine::sim::{SimExecutor, Step};
use annulus_node::metadata::compression::Compression;
use annulus_node::metadata::namespaces::{Mode, Schema, Settings};
use annulus_node::metadata::secret::ClusterSecret;

pub(crate) use self::client::{Access, KEY_SIZE, KeyId, VALUE_SIZE};
use self::client::{Clients, key_of};
use self::node::Node;
pub(crate) use self::node::Protocol;
use self::redis::RedisClients;
use super::host::{CLUSTER, node_id};
use super::options::peer_address;
use crate::workload::HASH_SEED;

/// The usual [`LockstepOptions::connections`].
pub(crate) const CONNECTIONS: usize = 48;
/// Keys of a [`KeySet`] for each connection, and for the usual connections.
const CONNECTION_KEYS: usize = 16;
pub(crate) const SET_KEYS: usize = CONNECTION_KEYS * CONNECTIONS;
const NAMESPACE: NamespaceId = NamespaceId(8);
/// Every cluster has this namespace, in the same placement group.
const DEFAULT_NAMESPACE: NamespaceId = NamespaceId(0);
/// Virtual time of a step. It is so short that few timers fire during a row of the ledger.
const STEP_NANOS: u64 = 2_000;
/// Virtual time after which a wait is given up.
const WAIT_NANOS_MAX: u64 = 60_000_000_000;

/// What all nodes together have sent to each other, and passed to their disks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IoTotals {
    pub(crate) peer_messages: u64,
    /// With frame headers.
    pub(crate) peer_bytes: u64,
    /// Records with their headers, without padding.
    pub(crate) log_bytes: u64,
    pub(crate) log_syncs: u64,
    pub(crate) read_bytes: u64,
    pub(crate) written_bytes: u64,
}

/// By node, keys whose first replica is that node: the drivers send a request there. Each node has as many. All sets use
/// the same partitions, and the keys of a set are spread evenly over them.
pub(crate) type KeySet = Vec<Vec<KeyId>>;

/// The properties of a cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockstepOptions {
    pub(crate) nodes: u8,
    pub(crate) mode: Mode,
    pub(crate) partition_bits: u32,
    /// Of each node. Only the first one runs and gets requests: the others would do the same with other keys.
    pub(crate) shards: u32,
    /// Client connections of the whole cluster, per protocol. Connection `i` leads to node `i % nodes`.
    pub(crate) connections: usize,
}

impl LockstepOptions {
    /// With one shard, and the usual connections.
    pub(crate) fn new(nodes: u8, mode: Mode, partition_bits: u32) -> LockstepOptions {
        LockstepOptions { nodes, mode, partition_bits, shards: 1, connections: CONNECTIONS }
    }
}

/// One shard of each node, and their clients.
pub(crate) struct LockstepCluster {
    connections: usize,
    nodes: Vec<Node>,
    disks: SimExecutor,
    clients: Clients,
    redis: RedisClients,
    now: Instant,
    set_counting: fn(bool) -> bool,
    /// Whether the meter runs while a node does.
    pub(crate) is_metered: bool,
}

impl LockstepCluster {
    /// Starts the nodes, and connects them and the clients. `set_counting` turns the meter on or off, and returns
    /// whether it was on.
    pub(crate) fn new(options: LockstepOptions, set_counting: fn(bool) -> bool) -> LockstepCluster {
        let (disks, schema, count) = (SimExecutor::new(0), schema(options), options.nodes);
        let open = |node| Node::open(node, options.shards, &schema, &disks, set_counting);
        let mut cluster = LockstepCluster {
            connections: options.connections,
            nodes: (0..u32::from(count)).map(open).collect(),
            disks,
            clients: Clients::new(options.mode),
            redis: RedisClients::new(),
            now: Instant(0),
            set_counting,
            is_metered: false,
        };
        cluster.step();
        cluster.connect_nodes();
        cluster.run_until(|cluster| cluster.nodes.iter().all(Node::is_ready));
        for index in 0..options.connections {
            cluster.clients.connect(&mut cluster.nodes, index % usize::from(count), cluster.now);
        }
        cluster.run_until(|cluster| cluster.clients.are_connected());
        cluster
    }

    /// Opens the connections of [`Protocol::Redis`].
    pub(crate) fn connect_redis(&mut self) {
        let count = self.nodes.len();
        (0..self.connections).for_each(|index| self.redis.connect(&mut self.nodes, index % count));
    }

    /// Makes each node sample hot keys as after a long time with this many requests per second.
    pub(crate) fn assume_request_rate(&mut self, per_second: u64) {
        self.nodes.iter_mut().for_each(|node| node.server.assume_request_rate(per_second));
    }

    fn connect_nodes(&mut self) {
        for from in 0..self.nodes.len() {
            for to in (0..self.nodes.len()).filter(|to| *to != from) {
                let [from, to] = self.nodes.get_disjoint_mut([from, to]).expect("two nodes");
                from.dial(to, self.now);
            }
        }
    }

    /// Creates sets of different keys. Call it once.
    pub(crate) fn key_sets<const COUNT: usize>(&mut self) -> [KeySet; COUNT] {
        let topology = self.nodes[0].server.topology();
        let (map, set_keys) = (self.nodes[0].server.map(), CONNECTION_KEYS * self.connections);
        let (bits, share) = (topology.partition_bits(), set_keys / self.nodes.len());
        let mut sets = [(); COUNT].map(|()| vec![Vec::new(); self.nodes.len()]);
        // By partition, the node and the position of each key that is still wanted.
        let mut wanted = vec![Vec::new(); 1 << bits];
        for node in 0..self.nodes.len() {
            let is_first = |it: &PartitionId| topology.replicas(*it)[0].0 as usize == node + 1;
            let group = NAMESPACE.placement_group();
            let all = topology
                .partitions()
                .filter(|it| it.placement_group(bits) == group && map.is_own(*it));
            let mut partitions: Vec<_> = all.filter(is_first).collect();
            partitions.sort_by_key(|it| it.0.reverse_bits());
            for (position, partition) in partitions.iter().cycle().take(share).enumerate() {
                wanted[partition.0 as usize].extend((0..COUNT).map(|set| (set, node, position)));
            }
            sets.iter_mut().for_each(|set| set[node].resize(share, KeyId::default()));
        }
        let (mut left, mut number) = (COUNT * set_keys, 0);
        while left > 0 {
            number += 1;
            let key = key_of(number);
            let partition = Token::of(NAMESPACE, &key, HASH_SEED).partition(bits);
            if let Some((set, node, position)) = wanted[partition.0 as usize].pop() {
                sets[set][node][position] = self.clients.add_key(key);
                left -= 1;
            }
        }
        sets
    }

    /// Lets another client process send the next requests, over the same connections.
    pub(crate) fn use_client(&mut self, process: u32) {
        self.clients.process = process;
    }

    /// Queues a request, which the next step sends.
    pub(crate) fn submit(
        &mut self,
        protocol: Protocol,
        connection: usize,
        access: Access,
        key: KeyId,
    ) {
        match protocol {
            Protocol::Native => self.clients.submit(&self.nodes, connection, access, key),
            Protocol::Redis => {
                self.redis.submit(&mut self.nodes, connection, access, self.clients.key(key));
            }
        }
    }

    /// Runs until all requests are answered, and the slowest replica has finished its share of them.
    pub(crate) fn finish_requests(&mut self) {
        self.run_until(|cluster| cluster.clients.are_idle() && cluster.redis.are_idle());
        while self.step() {}
    }

    /// Writes the memtables of all nodes to tables.
    pub(crate) fn flush(&mut self) {
        let left = Rc::new(Cell::new(self.nodes.len()));
        for node in &self.nodes {
            let (shard, left) = (node.server.shard().clone(), Rc::clone(&left));
            node.executor.runtime().spawn(Class::Background, async move {
                shard.flush().await.expect("the disk has no faults");
                left.update(|left| left - 1);
            });
        }
        self.run_until(|_| left.get() == 0);
    }

    /// Lets virtual time pass without requests.
    pub(crate) fn idle(&mut self, nanos: u64) {
        let until = self.now.after_nanos(nanos);
        self.run_until(|cluster| cluster.now >= until);
    }

    /// Runs steps until the condition holds. After a step without work, time jumps to the next timer.
    pub(crate) fn run_until(&mut self, is_done: impl Fn(&LockstepCluster) -> bool) {
        let give_up = self.now.after_nanos(WAIT_NANOS_MAX);
        while !is_done(self) {
            assert!(self.now < give_up, "the cluster makes no progress");
            if !self.step() {
                let timers = self.nodes.iter().filter_map(Node::next_timer);
                self.now = self.now.max(timers.min().expect("a node always has a timer"));
            }
        }
    }

    /// Returns whether anything has happened.
    fn step(&mut self) -> bool {
        let clocks = self.nodes.iter().map(|node| node.executor.runtime().now());
        self.now = clocks.fold(self.now, Instant::max).after_nanos(STEP_NANOS);
        self.clients.send(self.now, &mut self.nodes);
        let mut worked = poll_ready(&self.disks);
        for node in &mut self.nodes {
            node.executor.advance_to(self.now);
            (self.set_counting)(self.is_metered);
            worked |= node.run();
            (self.set_counting)(false);
        }
        for from in 0..self.nodes.len() {
            while let Some(to) = self.nodes[from].links.next_receiver() {
                let [from, to] = self.nodes.get_disjoint_mut([from, to]).expect("two nodes");
                from.links.deliver(&mut to.links);
            }
        }
        self.clients.receive(&mut self.nodes);
        self.redis.receive(&mut self.nodes);
        worked
    }

    /// The statistics of the first node's engine.
    pub(crate) fn stats(&self) -> ShardStats {
        self.nodes[0].server.shard().stats()
    }

    pub(crate) fn io_totals(&self) -> IoTotals {
        let mut totals = IoTotals::default();
        for node in &self.nodes {
            totals.peer_messages += node.links.sent_messages;
            totals.peer_bytes += node.links.sent_bytes;
            let log = node.server.shard().stats().log;
            totals.log_bytes += log.bytes;
            totals.log_syncs += log.syncs;
            totals.read_bytes += node.disk.read_bytes();
            totals.written_bytes += node.disk.written_bytes();
        }
        totals
    }
}

/// Polls tasks until all of them wait. Returns whether any was ready.
fn poll_ready(executor: &SimExecutor) -> bool {
    let mut polled = false;
    while let Step::Polled(_) = executor.step() {
        polled = true;
    }
    polled
}

/// The schema of a new cluster of the highest format version, with the default consistency levels. Its namespace is also
/// the first Redis database.
fn schema(LockstepOptions { nodes, mode, partition_bits, shards, .. }: LockstepOptions) -> Schema {
    let mut schema = Schema::new(Compression::Lz4).with_secret(ClusterSecret([9; 32]));
    let settings = Settings { mode: Some(mode), ..Settings::default() };
    assert_eq!(schema.create("redis-0", &settings, Compression::Lz4), Ok(NAMESPACE));
    let member = |node| NodeInfo {
        id: node_id(node),
        peer: peer_address(node, 1),
        client: String::new(),
        dc: "dc".to_owned(),
        rack: "rack".to_owned(),
        weight: Weight::ONE,
    };
    let nodes = 0..u32::from(nodes);
    let map = ClusterMap::found(CLUSTER, 1, partition_bits, nodes.clone().map(member).collect());
    schema.founded(map.with_newest_placement(&nodes.map(|node| (node_id(node), shards)).collect()))
}

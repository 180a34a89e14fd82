//! One shard's thread: opens the shard, then runs its event loop (`turn.rs`) until it is stopped.

mod probe;
mod turn;

use std::num::NonZeroU32;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use annulus_backup::recorder::Recorder;
use annulus_cluster::message::MESSAGE_SIZE_MAX;
use annulus_cluster::rebalance::plan::Rules;
use annulus_cluster::{KnownRings, NodeId, NodeInfo, Topology};
use annulus_engine::driver::{HostOptions, Ring, RingDisk, ShardRuntime, drive, host};
use annulus_engine::identity::Identity;
use annulus_engine::log::OnDamage;
use annulus_engine::model::{Instant, NamespaceId, OriginId};
use annulus_engine::options::Compression;
use annulus_engine::recover::OpenOptions;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Shard;
use annulus_net::driver::{Connections, Limits as SocketLimits, ListenerKind, Mesh, Sockets};
use annulus_net::peer_connection::{LocalPeerInfo, PeerMember, PeerOptions};
use annulus_net::server_connection::{self, ConnectionOptions, ServerInfo};
use annulus_net::wire::Status;
use annulus_net::wire::hello::{self, Limits, Welcome};
use annulus_node::metadata::namespaces::Schema;
use annulus_node::{
    NodeQuotas, RedisScripts, RedisTotals, ReplicationOptions, ShardMap, ShardServer,
    ShardServerOptions,
};

use crate::backup::archive;
use crate::error::NodeError;
use crate::event::MainEvent;
use crate::layout::dir_name;
use crate::links::{IncomingSet, LinkOptions, LinkSet, PeerAddress, PeerSockets};
use crate::map::ClientEndpoint;
use crate::node::drives::FileSystem;
use crate::node::health::{Phase, ShardHealth};
use crate::node::{Inbox, Node, NodeIdentity, ShardMessage, State};
use crate::pause::pause;
use crate::pinning::Pinning;
use crate::services::Services;
use crate::start::claim;
use crate::start::formation::Listeners;
use crate::start::initial::random_numbers;
use crate::thread::probe::KernelProbe;
use crate::thread::turn::{Envelopes, Served, Waiting};

/// Lower bound of the limit for a connection's long replies, in bytes; from a quarter of the limit on it is
/// throttled.
const LONG_BYTES_MIN: usize = 16 << 20;

/// Interval at which a shard that may not serve alone checks whether the others have opened.
const PROVISIONAL_PAUSE: Duration = Duration::from_millis(2);

/// With fewer shards, bundling their heartbeats would save almost no messages.
const BUNDLING_SHARDS_MIN: u32 = 3;

/// Arguments of a shard's thread.
pub(crate) struct ShardStart {
    pub(crate) index: u32,
    pub(crate) node: Arc<Node>,
    pub(crate) pinning: Arc<Pinning>,
    pub(crate) listener: Option<std::net::TcpListener>,
    /// For the peer address; only if there are peers.
    pub(crate) peer_listener: Option<std::net::TcpListener>,
    /// For clients of Redis.
    pub(crate) redis_listeners: Vec<(std::net::TcpListener, ListenerKind)>,
    pub(crate) quotas: Arc<NodeQuotas>,
    pub(crate) redis_totals: Arc<RedisTotals>,
    pub(crate) redis_scripts: Arc<RedisScripts>,
}

/// Uses the node's present certificates for new connections.
fn use_tls(node: &Node, connections: &mut Connections) {
    let security = node.security();
    for (listener_kind, tls) in [
        (ListenerKind::Clients, security.for_clients()),
        (ListenerKind::Peers, security.for_peers()),
        (ListenerKind::Redis, security.for_redis()),
        (ListenerKind::RedisCluster, security.for_redis()),
    ] {
        if let Some(tls) = tls {
            connections.set_tls(listener_kind, tls);
        }
    }
}

/// Runs the shard until it is stopped.
pub(crate) async fn run(
    start: ShardStart,
    ring: Ring,
    runtime: ShardRuntime,
    sender: &mpsc::Sender<MainEvent>,
) -> Result<(), NodeError> {
    let ShardStart {
        index,
        node,
        pinning,
        listener,
        peer_listener,
        redis_listeners,
        quotas,
        redis_totals,
        redis_scripts,
    } = start;
    let disk = RingDisk::scheduled(&ring, &runtime);

    // Held until the thread ends: no other process may use the directory.
    let mut _lock = None;
    if index == 0 {
        let listeners = Listeners { client: listener.as_ref(), peer: peer_listener.as_ref() };
        let claimed =
            drive(&ring, &runtime, claim::claim(&node, &disk, &runtime, listeners, &pinning)).await;
        let (lock, node_identity) = claimed?;
        _lock = Some(lock);
        // The main thread waits for it.
        let _ = sender.send(MainEvent::Identity(Box::new(node_identity)));
    }
    let (node_identity, mesh) = wait_for_identity(&node);
    let identity = Identity {
        cluster: node_identity.cluster,
        node: node_identity.node,
        shard: index,
        shard_count: node_identity.shard_count,
        hash_seed: node_identity.hash_seed,
        partition_bits: node_identity.partition_bits,
        created: node_identity.created,
    };
    let own_drive = node.drive_of(index as usize);
    let FileSystem { shard_count: shards_on_disk, total_bytes, .. } = *own_drive.file_system;
    let budget = node.config().budget(node_identity.shard_count)?;
    let mut options = node.config().engine_options_on_disk(&budget, shards_on_disk, total_bytes)?;
    options.replicated = true;
    options.alone = node.schema().map().is_some_and(|map| map.members.len() == 1);
    let dir = own_drive.dir().join(dir_name(index as usize));
    let mut open = OpenOptions::default();
    open.compression = Some(compression_of(&node));
    open.on_damage = if node.config().accept_loss { OnDamage::Accept } else { OnDamage::Refuse };
    open.limits = node.config().table_limits(&budget);
    open.limits.shards_on_disk = NonZeroU32::new(shards_on_disk);
    let wall = runtime.wall();
    let opening =
        Shard::open_with_options(disk.clone(), runtime.clone(), &dir, &identity, options, open);
    let shard = drive(&ring, &runtime, opening).await.map_err(|error| match options.alone {
        true => error.into(),
        false => NodeError::of_replica(error, &dir, identity.shard_count),
    })?;
    if let Err(error) = annulus_config::internal::owner_marker::mark(&dir, shard.identity()) {
        tracing::warn!(%error, shard = index, "cannot record the owner of the commit log");
    }
    shard.set_flush_phase(flush_phase(&identity));
    shard.share_space(Arc::clone(&own_drive.file_system.claims));
    if index == 0 && node.config().disk_reserve(total_bytes) > 0 {
        drive(&ring, &runtime, crate::spares::allocate(&node, &disk)).await;
    }
    let opened = shard.stats().counters;
    let has_lost_writes = opened.log_losses > 0;
    let replaced_at = Some(shard.identity().created).filter(|it| {
        options.alone && *it > node_identity.created && !node.lacks_only_replica(index)
    });
    let start =
        crate::node::downtime::Start { floor: shard.floor(), wall, has_lost_writes, replaced_at };
    node.admission.downtime.record(index, &dir, start, &node.schema());
    let limits = SocketLimits {
        connections: budget.connections_max as usize,
        descriptors: i32::try_from(
            node.config().descriptors(node_identity.shard_count).clients_below,
        )
        .unwrap_or(i32::MAX),
        reserve: crate::links::CONNECTIONS_MAX,
        ..SocketLimits::default()
    };
    let mut sockets = Sockets::new(&ring, listener, limits)?;
    let full = format!(
        "too many connections: the limit is {} (`connections-max`)",
        budget.connections_max
    );
    let refusal_frame = server_connection::refusal_frame(Status::BUSY, &full);
    sockets.connections().share_client_slots(Arc::clone(node.client_slots()), refusal_frame);
    // Tables get half of the descriptors that clients leave free, and clients above the limit a quarter.
    let shard_count = node_identity.shard_count;
    if let Some(tables) = node.config().descriptors(shard_count).tables_per_shard(shard_count) {
        sockets
            .connections()
            .set_spare_descriptors(usize::try_from(tables / 2).unwrap_or(usize::MAX));
    }
    use_tls(&node, sockets.connections());
    if let Some(signer) = node.security().signer_of(index) {
        signer.serve(sockets.connections());
    }
    // Kept open even by a node apart from its cluster, so that no other process gets the port.
    let mut peer_listener = peer_listener;
    if let Some(listener) = peer_listener.take_if(|_| node_identity.has_peers()) {
        sockets.accept_from(listener, ListenerKind::Peers);
    }
    let (has_redis_port, mut cluster_port) = (!redis_listeners.is_empty(), None);
    for (listener, listener_kind) in redis_listeners {
        if listener_kind == ListenerKind::RedisCluster {
            cluster_port = listener.local_addr().ok().map(|address| address.port());
        }
        sockets.accept_from(listener, listener_kind);
    }
    let log_end = shard.recovered().0;
    let peer_info = peer_info(&node, &node_identity, index, log_end);
    node.admission.introduce(index, log_end, peer_info.clone());
    let peers = peers_of(&node, &node_identity);
    let seeds = random_numbers()?;
    let link_options =
        LinkOptions { by_tls: node.security().dials_by_tls(), ..LinkOptions::default() };
    let mut links = LinkSet::new(peer_info.clone(), &peers, link_options, seeds[0]);
    links.hold();
    hold_back(&mut links, &node, &node_identity);
    let incoming = IncomingSet::new(peer_info, Arc::clone(&node.admission.boots), seeds[1]);
    let (requests, inbox) = mpsc::channel();
    node.join(index, Inbox { requests, waker: ring.waker() });
    let map = ShardMap::new(index, node_identity.shard_count, node_identity.partition_bits);
    let services = Rc::new(Services { node: Arc::clone(&node), disk, runtime: runtime.clone() });
    let known = node.schema();
    let schema = Rc::new((*known).clone());
    shard.set_dropped_namespace_ranges(schema.dropped_ranges([]));
    // The node may have been down when partitions were split.
    shard.split_to(schema.map().map_or(0, |map| map.splits))?;
    let mut server = ShardServer::new(
        shard,
        runtime.clone(),
        ShardServerOptions {
            facts: server_info(&node, &node_identity, index),
            map,
            secret: node_identity.secret,
            schema: Rc::clone(&schema),
            message_memory: usize::try_from(budget.requests_per_shard()).unwrap_or(usize::MAX),
            services,
            replication: replication(&node, &node_identity, &schema)?,
        },
    );
    server.share_quotas(quotas);
    if node_identity.shard_count >= BUNDLING_SHARDS_MIN {
        server.share_heartbeats(Arc::clone(&node.heartbeats));
    }
    server.set_schema(schema);
    server.count_namespaces();
    server.set_redis_mode(node.settings.redis_mode());
    server.set_redis_behaviour(node.settings.redis_behaviour());
    if has_redis_port {
        server.share_redis_totals(redis_totals);
    }
    // Also without a Redis port: other nodes forward scripts to the replicas of their key.
    if node.settings.redis_scripts() {
        server.serve_redis_scripts(redis_scripts);
    }
    if let Some(port) = cluster_port {
        server.serve_redis_cluster(port, &node.client_address());
        server.share_redis_map_readers(Arc::clone(&node.redis_map_readers));
    }
    let config = node.config();
    if [Some(config.listen), config.redis_listen, config.redis_cluster_listen]
        .into_iter()
        .flatten()
        .any(|address| node.settings.is_guarded(address))
    {
        server.require_login();
    }
    let own = NodeId(node_identity.node.0);
    let client =
        ClientEndpoint { address: node.client_address(), shard_count: node_identity.shard_count };
    node.note_client(own, client);
    server.set_waker(runtime.waker().clone());
    let recorder = archive::resume(&node, &runtime, server.shard());
    let health = &node.health()[index as usize];
    health.set_phase(Phase::Serving);
    if index == 0 {
        // Without a view the node reports no health at all, and this shard may stall before its first iteration.
        turn::publish_view(&node, &mut server, &known);
    }
    // The main thread waits for it.
    let _ = sender.send(MainEvent::Ready {
        records: opened.log_replayed_records,
        bytes: opened.log_replayed_bytes,
    });
    while node.is_provisional() && node.state() != State::Draining {
        health.note_turn(runtime.now());
        pause(PROVISIONAL_PAUSE);
    }
    let mut served = Served {
        server,
        sockets,
        peers: PeerSockets::new(links, incoming),
        envelopes: Envelopes::default(),
        port: mesh.join(index as usize, ring.waker()),
        inbox,
        node: Arc::clone(&node),
        index: index as usize,
        runtime: runtime.clone(),
        waiting: Waiting::default(),
        recorder,
        changes: 0,
        clients_known: 0,
        addresses_known: 0,
        schema: known,
        config: node.live_config(),
        refuses_clients: false,
        drain_until: None,
        leave_until: None,
        next_note: Instant(0),
        next_health: Instant(0),
    };
    let host_options = HostOptions {
        spin_us: u64::try_from(node.config().spin.as_micros()).unwrap_or(0),
        slice_us: u64::try_from(node.config().slice.as_micros()).unwrap_or(200),
    };
    runtime.stalls().start(Box::new(KernelProbe::new()), runtime.now());
    if !node.is_provisional() {
        host(&ring, &runtime, host_options, |now, completions| served.turn(now, completions)).await;
    }
    // It may have been reopened since the start: see the shard server's `revive`.
    let shard = served.server.shard().clone();
    tracing::debug!(shard = index, idle = served.server.is_idle(), "drained");
    let recorder = std::mem::replace(&mut served.recorder, Recorder::new(runtime.clone()));
    if index == 0 {
        // On a stalled drive, the shard never closes.
        node.update_backups(|health| health.progress.instances = recorder.instances());
    }
    // Opened before this shard's listener closes, so that the port stays open.
    node.exit_listener();
    drop(served);
    let closed = drive(&ring, &runtime, close(&shard, health, &runtime)).await;
    drive(&ring, &runtime, archive::suspend(&node, recorder, &shard, &closed)).await;
    runtime.shut_down();
    health.note_ring(ring.in_flight());
    Ok(closed?)
}

/// Closes the shard, and records its progress.
async fn close(
    shard: &Shard<RingDisk, ShardRuntime>,
    health: &ShardHealth,
    runtime: &ShardRuntime,
) -> annulus_engine::Result<()> {
    let mut closing = std::pin::pin!(shard.close());
    std::future::poll_fn(|context| {
        let polled = closing.as_mut().poll(context);
        health.note_closing(shard.closing());
        health.note_turn(runtime.now());
        polled
    })
    .await
}

/// Waits, yielding the thread, until the main thread has set the node's identity. Nothing else runs yet.
fn wait_for_identity(node: &Node) -> (NodeIdentity, Arc<Mesh<ShardMessage>>) {
    loop {
        if let (Some(identity), Some(mesh)) = (node.identity(), node.mesh()) {
            return (identity.clone(), Arc::clone(mesh));
        }
        std::thread::yield_now();
    }
}

/// Spreads the flushes of a node's shards evenly. Steps of the golden ratio keep any few consecutive nodes apart.
fn flush_phase(identity: &Identity) -> u8 {
    let of_node = identity.node.0.wrapping_sub(1).wrapping_mul(158);
    of_node.wrapping_add(identity.shard * 256 / identity.shard_count).to_le_bytes()[0]
}

/// Returns the compression of a namespace from the current schema.
fn compression_of(node: &Arc<Node>) -> annulus_engine::recover::CompressionOf {
    let node = Arc::clone(node);
    let default = node.config().compression;
    let seen = std::cell::RefCell::new((0, node.schema()));
    Rc::new(move |namespace: NamespaceId| -> Compression {
        let (changes, schema) = &mut *seen.borrow_mut();
        if *changes != node.changes() {
            *changes = node.changes();
            *schema = node.schema();
        }
        schema.get(namespace).map_or(default, |found| found.compression).into()
    })
}

/// The topology and options of the shard server's replication.
fn replication(
    node: &Node,
    identity: &NodeIdentity,
    schema: &Schema,
) -> Result<ReplicationOptions, NodeError> {
    let map = schema.map().ok_or(NodeError::NoMembers)?;
    let rings = || KnownRings::of_map(map, schema.placement_groups(), KnownRings::default());
    let rings = node.first_rings.get_or_init(rings).clone();
    let topology =
        Topology::after(NodeId::from(identity.node), map, schema.placement_groups(), rings)
            .map_err(|error| NodeError::Placement(format!("{error:?}")))?;
    let disk_total = node.sum_over_drives(|it| it.total_bytes);
    let room = node.config().hint_size_max(disk_total) / u64::from(identity.shard_count);
    Ok(ReplicationOptions {
        topology: Rc::new(topology),
        life: identity.boot_epoch,
        room_bytes_max: room,
        rules: Rules::ALL,
        replace_after: node
            .config()
            .replace_after
            .map(|time| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)),
        follows_stamps: true,
    })
}

/// The contents of the HELLO reply, and the connections' limits.
fn server_info(node: &Node, identity: &NodeIdentity, index: u32) -> ServerInfo {
    let config = node.config();
    let defaults = Limits::default();
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let value_size_max = config.value_size_max as usize;
    let bytes_max = usize::try_from(config.connection_bytes_max).unwrap_or(usize::MAX);
    ServerInfo {
        welcome: Welcome {
            version: hello::VERSION,
            partition_bits: u8::try_from(identity.partition_bits).expect("at most 19"),
            shard_count: identity.shard_count,
            shard: index,
            node: identity.node,
            features: hello::FEATURE_ADD
                | hello::FEATURE_CHANGES
                | hello::FEATURE_DEADLINE
                | hello::FEATURE_GROWTH
                | hello::FEATURE_ITEMS
                | hello::FEATURE_MAP
                | hello::FEATURE_MOMENT
                | hello::FEATURE_NO_CONTEXT
                | hello::FEATURE_WATCH
                | hello::FEATURE_SHARES
                | hello::FEATURE_IPS
                | hello::FEATURE_ONCE
                | hello::FEATURE_READS,
            cluster: identity.cluster,
            hash_seed: identity.hash_seed,
            map_version: 0,
            wall_us: 0,
            limits: Limits {
                value_size_max: config.value_size_max,
                message_size_max: defaults.message_size_max.max(config.value_size_max),
                in_flight_max: config.connection_requests_max,
                in_flight_bytes_max: u32::try_from(bytes_max).unwrap_or(u32::MAX),
                ..defaults
            },
            runs: Arc::default(),
            nodes: Vec::new(),
            namespaces: Vec::new(),
        },
        options: ConnectionOptions {
            versions: match config.speak_next {
                true => hello::VERSIONS.and_next(),
                false => hello::VERSIONS,
            },
            hello_timeout_ms: millis(config.connection_timeout),
            frame_timeout_ms: millis(config.connection_timeout),
            default_deadline_ms: millis(config.request_timeout),
            idle_timeout_ms: config.idle_timeout.map_or(0, millis),
            long_reply_bytes_max: LONG_BYTES_MIN.max(16 * value_size_max),
            long_request_bytes_max: bytes_max.max(2 * value_size_max),
            ..ConnectionOptions::default()
        },
        gate: None,
    }
}

/// The peer addresses of the other members.
fn peers_of(node: &Node, identity: &NodeIdentity) -> Vec<PeerAddress> {
    let schema = node.schema();
    let members = schema.map().map_or(&[][..], |map| &map.members);
    let is_peer = |it: &&NodeInfo| it.id.0 != identity.node.0 && !is_excluded(&schema, it.id);
    let others = members.iter().map(|it| &it.info).filter(is_peer);
    node.read_addresses(|addresses| {
        let peer =
            |it: &NodeInfo| PeerAddress { node: it.id, addresses: addresses.of(it.id, &it.peer) };
        others.map(peer).collect()
    })
}

/// Delays messages to other data centres by half of the configured round trip, if there is one.
fn hold_back(links: &mut LinkSet, node: &Node, identity: &NodeIdentity) {
    let (schema, delay) = (node.schema(), node.config().wan_delay);
    let Some(map) = schema.map().filter(|_| !delay.is_zero()) else { return };
    let own = map.member(NodeId(identity.node.0)).map(|own| &own.info.dc);
    let others = map.members.iter().map(|member| &member.info);
    let far = others.filter(|other| Some(&other.dc) != own).map(|other| other.id).collect();
    links.hold_back(far, u64::try_from(delay.as_nanos() / 2).unwrap_or(u64::MAX));
}

/// The other members, as their connections are checked against.
fn peer_members(node: &Node, own: OriginId) -> Vec<PeerMember> {
    let schema = node.schema();
    let members = schema.map().map_or(&[][..], |map| &map.members);
    let ids = members.iter().map(|member| member.info.id).filter(|id| !is_excluded(&schema, *id));
    let ids = ids.map(|id| OriginId(id.0)).filter(|id| *id != own);
    ids.map(|node| PeerMember { node, life: 0 }).collect()
}

/// Whether connections treat a member as removed already, so that it cannot return while its partitions move.
fn is_excluded(schema: &Schema, member: NodeId) -> bool {
    schema.map().is_some_and(|map| map.is_excluded(member))
}

/// What a shard reports to shards of other nodes, and checks of them.
fn peer_info(node: &Node, identity: &NodeIdentity, shard: u32, log_end: u64) -> LocalPeerInfo {
    LocalPeerInfo {
        cluster: identity.cluster,
        hash_seed: identity.hash_seed,
        partition_bits: u8::try_from(identity.partition_bits).expect("at most 19"),
        members_digest: identity.founding,
        members: peer_members(node, identity.node),
        next_node: node.schema().map().map_or(0, |map| map.next_id),
        node: identity.node,
        shard,
        shard_count: identity.shard_count,
        life: identity.boot_epoch,
        boots: node.admission.opened(shard, log_end),
        options: PeerOptions {
            versions: node.config().peer_versions(),
            // Not derived from `value-size-max`: another node, or this one before a restart, may have a higher limit.
            message_size_max: MESSAGE_SIZE_MAX,
            ..PeerOptions::default()
        },
    }
}

//! Configuration of a simulated cluster, and its initial namespaces and members.
//!
//! Invariant: pure: equal options give equal schemas.

use std::collections::BTreeMap;

use annulus_cluster::rebalance::ClusterMap;
use annulus_cluster::rebalance::plan::Rules as MoveRules;
use annulus_cluster::rebalance::window::BYTES_PER_SHARD;
use annulus_cluster::{NodeInfo, Weight};
use annulus_engine::model::NamespaceId;
use annulus_engine::options::Durability;
use annulus_node::commands::{ItemsCreation, NsChange};
use annulus_node::internal::SafetyRule;
use annulus_node::metadata::compression::Compression;
use annulus_node::metadata::namespaces::{
    Availability, Level as NamespaceLevel, Mode as NamespaceMode, Schema, Settings,
};
use annulus_node::metadata::secret::ClusterSecret;

use super::{PlantedBug, host, users};
use crate::calls::CallMix;
use crate::network::NetworkConditions;

/// The last-write-wins namespace.
pub const LWW: NamespaceId = NamespaceId(0);
/// The namespace that keeps siblings.
pub const SIBLINGS: NamespaceId = NamespaceId(8);

/// The namespace whose keys are linearizable registers. Exists only if the mix of calls uses it.
pub const REGISTERS: NamespaceId = NamespaceId(16);
/// Takes the place of [`REGISTERS`] in a mix whose registers are ordered items.
pub const ITEM_REGISTERS: NamespaceId = NamespaceId(REGISTERS.0 | NamespaceId::ITEMS_BIT);

/// A last-write-wins namespace with a different number of replicas. Exists only if
/// [`ClusterOptions::replicas_few`] is set.
pub const FEW: NamespaceId = NamespaceId(25);

pub(super) const CLUSTER_SECRET: ClusterSecret = ClusterSecret([9; 32]);

/// Configuration of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// The seed of everything random.
    pub seed: u64,
    /// Number of initial nodes. More than one needs a shard server that replicates.
    pub nodes: u32,
    /// Number of nodes that may join later.
    pub spares: u32,
    /// Options for the moves of partitions.
    pub rules: MoveRules,
    /// How many bytes of partitions move to a shard at a time. With 0, they move in batches, like
    /// large partitions.
    pub moving_bytes_per_shard: u64,
    /// After how many nanoseconds of downtime a node is force-removed; none: never.
    pub replace_after: Option<u64>,
    /// Whether a metadata replica on a new disk fetches its acceptor state from the others before
    /// it votes. Disabled only in a test that shows why this is needed.
    pub recalls: bool,
    /// Whether a node with disks restored from a copy is refused. Disabled only in a test that
    /// shows why this is needed.
    pub knows_copies: bool,
    /// Whether a restored copy is also recognized by the end of its log, not only by later boots.
    /// Likewise.
    pub knows_log_ends: bool,
    /// Whether retries of a write to a register carry the same id. Disabled only in a test that
    /// shows why this is needed.
    pub keeps_ids: bool,
    /// Whether nodes check their clocks. Disabled only in a test that shows why this is needed.
    pub checks_clocks: bool,
    /// Whether nodes follow timestamps that run far ahead. Disabled only in a test that shows why
    /// this is needed.
    pub follows_stamps: bool,
    /// Whether operations of a connection on one key take effect in order. Disabled only in a test
    /// that shows why this is needed.
    pub keeps_order: bool,
    /// Overrides the size from which a catch-up writes straight to tables, in bytes. Few scenarios reach the default.
    pub ingested_bytes_min: Option<u64>,
    /// Namespaces in which clients occasionally pipeline operations on one key.
    pub bursts: Vec<NamespaceId>,
    /// Set if clients send some of their gets as scans.
    pub scans: Option<super::ScanMix>,
    /// Whether shards cache the blocks of their tables.
    pub has_cache: bool,
    /// Whether each shard has a drive of its own, whose faults its node detects.
    pub has_separate_drives: bool,
    /// Set only in a test that shows why the rule is needed.
    pub disabled_safety_rule: Option<SafetyRule>,
    /// Number of shards per node.
    pub shards: u32,
    /// Number of shards of the first nodes, where it differs from node to node.
    pub shards_by_node: Vec<u32>,
    /// Replicas of each record, at most `nodes`.
    pub replicas: u8,
    /// How many of them are in the second data centre, which has every second node; 0: there is
    /// only one.
    pub replicas_far: u8,
    /// Initial number of replicas, all in the first data centre; they may be moved later. 0:
    /// placement is fixed. `replicas` is the largest number at any time.
    pub replicas_begin: u8,
    /// Whether every call uses a strict majority or more, so that each read must see all earlier writes, however
    /// the number of replicas changes.
    pub quorums_intersect: bool,
    /// Replicas of each record of [`FEW`]; 0: the namespace does not exist.
    pub replicas_few: u8,
    /// Additional latency of a message between the data centres, in nanoseconds.
    pub far_nanos: u64,
    /// Whether writes are synced before they are acknowledged, or within a window.
    pub durability: Durability,
    /// The hint quota of a shard, in bytes.
    pub room_bytes_max: u64,
    /// The longest time of a disk operation, in nanoseconds. Slow operations are interrupted more
    /// often.
    pub disk_nanos_max: u64,
    /// Behaviour of the network.
    pub conditions: NetworkConditions,
    /// Number of clients.
    pub clients: u32,
    /// Number of further clients that hedge their writes.
    pub hedging_clients: u32,
    /// Whether those clients also hedge their reads, and send batches.
    pub hedges_batches: bool,
    /// Number of operators that create and drop namespaces.
    pub operators: u32,
    /// Whether there are users, among them a restricted user whose rights change.
    pub users: bool,
    /// Whether the cluster has the highest format version. It always has if there are users.
    pub finalized: bool,
    /// The format version with which the cluster starts otherwise.
    pub older_format: u16,
    /// Set only in tests of the checkers.
    pub planted_bug: Option<PlantedBug>,
    /// Whether the cluster starts with the newest placement version, which requires the highest
    /// format version.
    pub starts_balanced: bool,
    /// How many nodes with consecutive numbers share a host.
    pub nodes_per_host: u32,
    /// Binary logarithm of the initial number of partitions of a placement group.
    pub partition_bits: u32,
    /// The mix of calls of the clients.
    pub mix: CallMix,
    /// The longest pause between two calls of a client, in nanoseconds.
    pub pause_max: u64,
    /// If not 0, the requests of all clients arrive together at this interval, in nanoseconds.
    pub gather_nanos: u64,
}

impl ClusterOptions {
    /// The number of shards of each node, including the spare ones.
    #[must_use]
    pub fn shard_counts(&self) -> Vec<u32> {
        let counts = self.shards_by_node.iter().copied().chain(std::iter::repeat(self.shards));
        counts.take((self.nodes + self.spares) as usize).collect()
    }

    /// A cluster without faults: nodes of one shard, three synced replicas, fast disks, a reliable
    /// network, and no clients.
    #[must_use]
    pub fn plain(seed: u64, nodes: u32, mix: CallMix) -> ClusterOptions {
        ClusterOptions {
            seed,
            nodes,
            spares: 0,
            rules: MoveRules::ALL,
            moving_bytes_per_shard: BYTES_PER_SHARD,
            replace_after: None,
            recalls: true,
            knows_copies: true,
            knows_log_ends: true,
            keeps_ids: true,
            checks_clocks: true,
            follows_stamps: true,
            keeps_order: true,
            ingested_bytes_min: None,
            bursts: Vec::new(),
            shards: 1,
            shards_by_node: Vec::new(),
            replicas: u8::try_from(nodes.min(3)).expect("at most three"),
            replicas_far: 0,
            replicas_begin: 0,
            quorums_intersect: false,
            replicas_few: 0,
            far_nanos: 0,
            durability: Durability::Sync,
            room_bytes_max: u64::MAX,
            disk_nanos_max: 100_000,
            conditions: NetworkConditions::fair(),
            clients: 0,
            hedging_clients: 0,
            hedges_batches: false,
            operators: 0,
            users: false,
            finalized: true,
            older_format: 1,
            planted_bug: None,
            scans: None,
            has_cache: true,
            has_separate_drives: false,
            disabled_safety_rule: None,
            starts_balanced: false,
            nodes_per_host: 1,
            partition_bits: 3,
            mix,
            pause_max: 1_000_000_000,
            gather_nanos: 0,
        }
    }
}

/// Whether the namespace is linearizable.
pub(crate) fn has_registers(namespace: NamespaceId) -> bool {
    [REGISTERS, ITEM_REGISTERS].contains(&namespace)
}

/// The linearizable namespace of a mix.
pub(super) fn registers_of(mix: &CallMix) -> Option<NamespaceId> {
    mix.targets.iter().map(|target| target.namespace).find(|it| has_registers(*it))
}

/// The data centre of a node, given the number of data centres; 0 counts as 1.
pub(super) fn data_centre(node: u32, count: usize) -> String {
    if count > 1 && node % 2 == 1 { "far".to_owned() } else { "dc".to_owned() }
}

/// The peer address of a node.
pub(super) fn peer_address(node: u32, nodes_per_host: u32) -> String {
    format!("node-{}:{}", node / nodes_per_host, 1 + node % nodes_per_host)
}

/// The number of data centres.
pub(super) fn centres(options: &ClusterOptions) -> usize {
    if options.replicas_far > 0 { 2 } else { 1 }
}

/// Initial number of replicas per data centre; empty if there is only one.
fn copies_by_dc(options: &ClusterOptions) -> BTreeMap<String, u8> {
    let ClusterOptions { replicas, replicas_far, replicas_begin, .. } = *options;
    match replicas_far {
        0 => BTreeMap::new(),
        _ if replicas_begin > 0 => [("dc".to_owned(), replicas_begin)].into(),
        _ => [("dc".to_owned(), replicas - replicas_far), ("far".to_owned(), replicas_far)].into(),
    }
}

/// The initial schema of a simulated cluster: its namespaces and its members.
pub(super) fn schema(options: &ClusterOptions, partition_bits: u32) -> Schema {
    let mut schema = Schema::new(Compression::Lz4);
    let by_dc = copies_by_dc(options);
    let replicas = if by_dc.is_empty() { options.replicas } else { by_dc.values().sum() };
    let level = if by_dc.is_empty() { NamespaceLevel::Quorum } else { NamespaceLevel::Local };
    let settings = Settings {
        n: Some(replicas),
        w: Some(level),
        r: Some(level),
        dc: (!by_dc.is_empty()).then_some(by_dc.clone()),
        ..Settings::default()
    };
    schema.set("default", &settings).expect("plain settings");
    let availability = Some(Availability::Ap);
    let siblings =
        Settings { mode: Some(NamespaceMode::Siblings), availability, ..settings.clone() };
    let made = schema.create("siblings", &siblings, Compression::None);
    assert_eq!(made, Ok(SIBLINGS));
    let registers = Settings { mode: Some(NamespaceMode::Linearizable), ..settings };
    if registers_of(&options.mix) == Some(REGISTERS) {
        let made = schema.create("registers", &registers, Compression::None);
        assert_eq!(made, Ok(REGISTERS));
    }
    if options.replicas_few > 0 {
        if schema.get(REGISTERS).is_none() {
            // Ids of namespaces are not reused.
            schema.create("gap", &Settings::default(), Compression::None).expect("a name");
            schema.drop("gap").expect("it was made");
        }
        let few = Settings { n: Some(options.replicas_few), availability, ..Settings::default() };
        assert_eq!(schema.create("few", &few, Compression::None), Ok(FEW));
    }
    let member = |node| NodeInfo {
        id: host::node_id(node),
        peer: peer_address(node, options.nodes_per_host),
        client: String::new(),
        dc: data_centre(node, centres(options)),
        rack: "rack".to_owned(),
        weight: Weight::ONE,
    };
    let members = (0..options.nodes).map(member).collect();
    let mut map = ClusterMap::found(host::CLUSTER, 1, partition_bits, members);
    if options.starts_balanced {
        let shard_counts = (0..).map(host::node_id).zip(options.shard_counts());
        map = map.with_newest_placement(&shard_counts.collect());
    }
    let mut schema = schema.founded(map);
    if options.finalized || options.users || options.starts_balanced {
        schema = schema.with_secret(CLUSTER_SECRET);
    }
    schema.raise(options.older_format);
    if schema.lacks_secret() {
        schema.add_secret(CLUSTER_SECRET);
    }
    if registers_of(&options.mix) == Some(ITEM_REGISTERS) {
        let creation =
            ItemsCreation::new(NsChange { name: "registers".to_owned(), settings: registers });
        let ordinary = creation.ordinary().apply(&schema, Compression::None);
        let created = creation.complete(ordinary.expect("the name is free"));
        schema = created.expect("the cluster is finalized").changed.expect("it is new");
        assert!(schema.get(ITEM_REGISTERS).is_some());
    }
    if options.users { users::with_users(schema) } else { schema }
}

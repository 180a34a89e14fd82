//! The rows of the ledger. The rows of a group share a cluster, and each group runs in its own process.
//!
//! Invariant: the rows of requests see a steady state. The nodes have left their start-up behind, every key has been
//! written before, and rounds that are not counted have just grown the buffers and written to every partition. No row
//! uses a key that an earlier row has written.

use std::collections::BTreeMap;

use annulus_engine::sim::Rng;
use annulus_net::wire::scan::SINGLE_REPLICA;
use annulus_node::metadata::namespaces::Mode;

use crate::cluster::lockstep::{
    Access, CONNECTIONS, KEY_SIZE, KeyId, KeySet, LockstepCluster, LockstepOptions, Protocol,
    SET_KEYS, VALUE_SIZE,
};

/// Time for the replicas to exchange what they have seen, and for the reservations of linearizable keys to expire.
const SETTLE_NANOS: u64 = 3_000_000_000;
/// For this long after a cluster's start, its nodes check each request for obstacles.
const START_NANOS: u64 = 5_000_000_000;
/// For this long after the nodes have connected, Redis writes get idempotency keys.
const REDIS_START_NANOS: u64 = 10_000_000_000;
/// Requests per second and node for which hot keys are sampled. The virtual time of the rows implies no realistic rate.
const REQUEST_RATE: u64 = 100_000;
/// Enough for a partition per key of a set. With the server's default of 15, starting the nodes would take most of the time.
const PARTITION_BITS: u32 = 13;
/// A flush also has a cost per partition. The tables of the storage rows are some 100 times smaller than a full memtable,
/// so their cluster has 128 times fewer partitions than the default.
const STORAGE_PARTITION_BITS: u32 = 8;
/// Key sets of a table in the storage rows.
const TABLE_SETS: usize = 6;

/// Uses a whole key set.
const DEPTH_16: Shape = Shape {
    protocol: Protocol::Native,
    connections: CONNECTIONS,
    depth: 16,
    rounds: 1,
    popularity: Popularity::Distinct,
};
const ZIPFIAN_DEPTH_16: Shape = Shape { popularity: Popularity::Zipfian, ..DEPTH_16 };
/// A read from disk takes so many instructions that more connections would take too long.
const FEW_DEPTH_16: Shape = Shape { connections: 12, ..DEPTH_16 };
const DEPTH_1: Shape = Shape { depth: 1, rounds: 8, ..DEPTH_16 };
const LONE: Shape = Shape { connections: 1, depth: 1, rounds: 16, ..DEPTH_16 };
const REDIS_DEPTH_16: Shape = Shape { protocol: Protocol::Redis, ..DEPTH_16 };
const REDIS_FEW_DEPTH_16: Shape = Shape { protocol: Protocol::Redis, ..FEW_DEPTH_16 };

/// Key sets, by position. The first two are flushed, and the others stay in the memtable.
const SETS: usize = 8;
const FLUSHED_SETS: usize = 2;
/// The set whose keys [`CLIENTS`] client processes have written, in linearizable namespaces.
const SHARED_SET: usize = 7;
const CLIENTS: u32 = 8;

/// The number of keys from which Zipfian requests choose, and YCSB's exponent. The first key gets 8% of the requests.
const ZIPFIAN_KEYS: u32 = 50_000;
const ZIPFIAN_EXPONENT: f64 = 0.99;

/// A row of requests: its name after that of its group, what it sends, and from which key set.
type Row = (&'static str, Access, usize, Shape);

/// What is sent before the rows, and from which key set.
const WARM_UP: [(Access, usize, Shape); 3] =
    [(Access::Get, 0, FEW_DEPTH_16), (Access::Get, 2, DEPTH_16), (Access::Put, 2, DEPTH_16)];
const REQUEST_ROWS: [Row; 6] = [
    ("get-disk-d16", Access::Get, 1, FEW_DEPTH_16),
    ("get-memory-d16", Access::Get, 3, DEPTH_16),
    ("get-memory-lone", Access::Get, 4, LONE),
    ("put-d16", Access::Put, 5, DEPTH_16),
    ("put-d1", Access::Put, 4, DEPTH_1),
    ("put-lone", Access::Put, 4, LONE),
];
/// Not for siblings, whose concurrent PUTs would not replace each other.
const ZIPFIAN_ROWS: [Row; 2] = [
    ("get-zipfian-d16", Access::Get, 6, ZIPFIAN_DEPTH_16),
    ("put-zipfian-d16", Access::Put, 6, ZIPFIAN_DEPTH_16),
];
/// Only for linearizable keys.
const CLIENTS_ROW: Row = ("put-8-clients-d16", Access::Put, SHARED_SET, DEPTH_16);
/// The rows that follow on a linearizable cluster, as Redis databases are. They have names of their own.
const REDIS_ROWS: [Row; 2] = [
    ("3n-redis-get-memory-d16", Access::Get, 3, REDIS_DEPTH_16),
    ("3n-redis-set-d16", Access::Put, 3, REDIS_DEPTH_16),
];
/// The last rows of that cluster. They use the flushed keys that no row has read.
const DISK_ROWS: [Row; 3] = [
    ("3n-linearizable-put-disk-d16", Access::Put, 1, FEW_DEPTH_16),
    ("3n-redis-get-disk-d16", Access::Get, 1, REDIS_FEW_DEPTH_16),
    ("3n-redis-set-disk-d16", Access::Put, 1, REDIS_FEW_DEPTH_16),
];
const REDIS_WARM_UP: [(Access, usize, Shape); 2] =
    [(Access::Get, 2, REDIS_DEPTH_16), (Access::Put, 2, REDIS_DEPTH_16)];
const STORAGE_ROWS: [&str; 2] = ["flush", "compaction"];

const LARGE_NODES: u8 = 27;
const LARGE_SHARDS: u32 = 8;
/// The server's default, which gives each shard several partitions as their first replica.
const LARGE_PARTITION_BITS: u32 = 15;
/// Each shard has the load that it has in the rows `3n-*-get-disk-d16`.
const LARGE_DEPTH_16: Shape = Shape { connections: 4 * LARGE_NODES as usize, ..DEPTH_16 };
const LARGE_ROWS: [(&str, Access); 2] = [("get-memory-d16", Access::Get), ("put-d16", Access::Put)];

/// Tables of the other namespace that contain the key of a GET. An idle shard would merge one more.
const EQUAL_KEYS_TABLES: usize = 3;

/// The rows of scans with their flags. They count per key.
const SCAN_ROWS: [(&str, u16); 2] = [("disk-one", SINGLE_REPLICA), ("disk-quorum", 0)];

/// All groups, in the order of the ledger.
pub const GROUPS: [Group; 12] = [
    Group { name: "1n-lww", work: Work::Requests(1, Mode::Lww) },
    Group { name: "1n-siblings", work: Work::Requests(1, Mode::Siblings) },
    Group { name: "1n-linearizable", work: Work::Requests(1, Mode::Linearizable) },
    Group { name: "3n-lww", work: Work::Requests(3, Mode::Lww) },
    Group { name: "3n-siblings", work: Work::Requests(3, Mode::Siblings) },
    Group { name: "3n-linearizable", work: Work::Requests(3, Mode::Linearizable) },
    Group { name: "27n8s-lww", work: Work::LargeCluster(Mode::Lww) },
    Group { name: "27n8s-linearizable", work: Work::LargeCluster(Mode::Linearizable) },
    Group { name: "1n-equal-keys", work: Work::EqualKeys },
    Group { name: "scan-lww", work: Work::Scans(Mode::Lww) },
    Group { name: "scan-linearizable", work: Work::Scans(Mode::Linearizable) },
    Group { name: "kib", work: Work::Storage },
];

/// Counts instructions and allocations.
#[derive(Clone, Copy, Debug)]
pub struct Meter {
    /// Turns the meter on or off, and returns whether it was on.
    pub set_counting: fn(bool) -> bool,
    /// Called once, when the set-up is complete.
    pub start: fn(),
    /// Called after each row, with its requests or KiB and its totals of [`IO_COLUMNS`](super::IO_COLUMNS).
    pub end_row: fn(units: u64, io: [u64; 6]),
}

/// Rows that share a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Group {
    /// The prefix of its rows' names, except for those of the Redis protocol.
    pub name: &'static str,
    work: Work,
}

#[derive(Clone, Copy, Debug)]
enum Work {
    /// On this many nodes.
    Requests(u8, Mode),
    /// On [`LARGE_NODES`] nodes with [`LARGE_SHARDS`] shards each.
    LargeCluster(Mode),
    /// On one node, whose keys also exist in another namespace.
    EqualKeys,
    /// On three nodes.
    Scans(Mode),
    Storage,
}

/// In a round, each of `connections` sends `depth` requests at once, and all wait for the last reply.
#[derive(Clone, Copy, Debug)]
struct Shape {
    protocol: Protocol,
    connections: usize,
    depth: usize,
    /// Rounds that are counted.
    rounds: usize,
    popularity: Popularity,
}

/// How the requests of a round choose their keys.
#[derive(Clone, Copy, Debug)]
enum Popularity {
    Distinct,
    Zipfian,
}

impl Group {
    /// The names of its rows, in the order in which they run.
    #[must_use]
    pub fn rows(&self) -> Vec<String> {
        let rows = match self.work {
            Work::Requests(_, mode) => {
                &request_rows(mode).map(|(name, ..)| name).collect::<Vec<_>>()[..]
            }
            Work::LargeCluster(_) => &LARGE_ROWS.map(|(name, _)| name),
            Work::EqualKeys => &["get-disk-d16"],
            Work::Scans(_) => &SCAN_ROWS.map(|(name, _)| name),
            Work::Storage => &STORAGE_ROWS,
        };
        let mut rows: Vec<_> = rows.iter().map(|row| format!("{}-{row}", self.name)).collect();
        if matches!(self.work, Work::Requests(nodes, mode) if has_redis_rows(nodes, mode)) {
            rows.extend(REDIS_ROWS.into_iter().chain(DISK_ROWS).map(|(name, ..)| name.to_owned()));
        }
        rows
    }

    /// Runs all its rows.
    ///
    /// # Panics
    /// When a request fails.
    pub fn run(&self, meter: &Meter) {
        match self.work {
            Work::Requests(nodes, mode) => run_requests(nodes, mode, meter),
            Work::LargeCluster(mode) => run_large_cluster(mode, meter),
            Work::EqualKeys => run_equal_keys(meter),
            Work::Scans(mode) => run_scans(mode, meter),
            Work::Storage => run_storage(meter),
        }
    }
}

fn request_rows(mode: Mode) -> impl Iterator<Item = Row> {
    let clients = (mode == Mode::Linearizable).then_some(CLIENTS_ROW);
    let zipfian = ZIPFIAN_ROWS.into_iter().filter(move |_| mode != Mode::Siblings);
    REQUEST_ROWS.into_iter().chain(clients).chain(zipfian)
}

fn has_redis_rows(nodes: u8, mode: Mode) -> bool {
    (nodes, mode) == (3, Mode::Linearizable)
}

/// Sends the rounds of a shape, with the last keys of the set, and removes those keys.
fn send(cluster: &mut LockstepCluster, access: Access, keys: &mut KeySet, shape: Shape) {
    for _ in 0..shape.rounds {
        let requests = match shape.popularity {
            Popularity::Distinct => distinct_requests(keys, shape),
            Popularity::Zipfian => zipfian_requests(keys, shape),
        };
        for (connection, key) in requests {
            cluster.submit(shape.protocol, connection, access, key);
        }
        cluster.finish_requests();
    }
}

/// The connection and the key of each request of a round.
fn distinct_requests(keys: &mut KeySet, shape: Shape) -> Vec<(usize, KeyId)> {
    let request = |index: usize| {
        let (connection, position) = (index / shape.depth, index % shape.depth);
        // A Redis client does not know the first replica of a key.
        let offset = if shape.protocol == Protocol::Redis { position } else { 0 };
        let node = (connection + offset) % keys.len();
        (connection, keys[node].pop().expect("an unused key"))
    };
    (0..shape.connections * shape.depth).map(request).collect()
}

/// The same if keys are drawn by rank. A rank gets a key of the set when it is first drawn. Each node's requests fill its
/// connections one after the other.
fn zipfian_requests(keys: &mut KeySet, shape: Shape) -> Vec<(usize, KeyId)> {
    let add_weight = |sum: &mut f64, rank: u32| {
        *sum += f64::from(rank).powf(-ZIPFIAN_EXPONENT);
        Some(*sum)
    };
    let sums: Vec<f64> = (1..=ZIPFIAN_KEYS).scan(0.0, add_weight).collect();
    let (mut rng, nodes) = (Rng::new(1), keys.len());
    let (mut by_rank, mut sent) = (BTreeMap::new(), vec![0; nodes]);
    let request = |_| {
        let random = u32::try_from(rng.below(u32::MAX.into())).expect("below the bound");
        let drawn = f64::from(random) / f64::from(u32::MAX) * sums[sums.len() - 1];
        let rank = sums.partition_point(|sum| *sum < drawn);
        let node = rank % nodes;
        let key = *by_rank.entry(rank).or_insert_with(|| keys[node].pop().expect("an unused key"));
        let connection = (node + sent[node] / shape.depth * nodes) % shape.connections;
        sent[node] += 1;
        (connection, key)
    };
    (0..shape.connections * shape.depth).map(request).collect()
}

fn write_all(cluster: &mut LockstepCluster, sets: &[KeySet]) {
    sets.iter().for_each(|keys| send(cluster, Access::Put, &mut keys.clone(), DEPTH_16));
}

fn run_requests(nodes: u8, mode: Mode, meter: &Meter) {
    let options = LockstepOptions::new(nodes, mode, PARTITION_BITS);
    let cluster = &mut LockstepCluster::new(options, meter.set_counting);
    let mut sets = cluster.key_sets::<SETS>();
    write_all(cluster, &sets[..FLUSHED_SETS]);
    cluster.flush();
    write_all(cluster, &sets[FLUSHED_SETS..]);
    if mode == Mode::Linearizable {
        for process in (0..CLIENTS).rev() {
            cluster.use_client(process);
            write_all(cluster, &sets[SHARED_SET..=SHARED_SET]);
        }
    }
    let has_redis = has_redis_rows(nodes, mode);
    cluster.idle(match nodes {
        1 => SETTLE_NANOS,
        _ if has_redis => REDIS_START_NANOS,
        _ => START_NANOS,
    });
    cluster.assume_request_rate(REQUEST_RATE);
    if has_redis {
        cluster.connect_redis();
    }
    for (access, set, shape) in
        WARM_UP.into_iter().chain(REDIS_WARM_UP.into_iter().filter(|_| has_redis))
    {
        send(cluster, access, &mut sets[set].clone(), shape);
    }
    let unused = sets.clone();
    (meter.start)();
    let run_row = |cluster: &mut LockstepCluster, access, keys: &mut KeySet, shape: Shape| {
        let requests = shape.rounds * shape.connections * shape.depth;
        count_row(cluster, meter, requests, |cluster| send(cluster, access, keys, shape));
    };
    for (_, access, set, shape) in request_rows(mode) {
        match shape.popularity {
            Popularity::Distinct => run_row(cluster, access, &mut sets[set], shape),
            Popularity::Zipfian => run_row(cluster, access, &mut sets[set].clone(), shape),
        }
    }
    for (_, access, set, shape) in REDIS_ROWS.into_iter().filter(|_| has_redis) {
        run_row(cluster, access, &mut unused[set].clone(), shape);
    }
    if has_redis {
        // The earlier rows have written other keys of the same partitions, through other replicas.
        cluster.idle(SETTLE_NANOS);
    }
    for (_, access, set, shape) in DISK_ROWS.into_iter().filter(|_| has_redis) {
        run_row(cluster, access, &mut sets[set], shape);
    }
}

fn run_large_cluster(mode: Mode, meter: &Meter) {
    let shape @ Shape { connections, depth, .. } = LARGE_DEPTH_16;
    let usual = LockstepOptions::new(LARGE_NODES, mode, LARGE_PARTITION_BITS);
    let options = LockstepOptions { shards: LARGE_SHARDS, connections, ..usual };
    let cluster = &mut LockstepCluster::new(options, meter.set_counting);
    let [warm, keys] = cluster.key_sets();
    send(cluster, Access::Put, &mut keys.clone(), shape);
    cluster.idle(START_NANOS);
    cluster.assume_request_rate(REQUEST_RATE);
    for access in [Access::Put, Access::Get] {
        send(cluster, access, &mut warm.clone(), shape);
    }
    (meter.start)();
    for (_, access) in LARGE_ROWS {
        count_row(cluster, meter, connections * depth, |cluster| {
            send(cluster, access, &mut keys.clone(), shape)
        });
    }
}

/// Reads keys from the last LSM level, which newer tables contain in another namespace.
fn run_equal_keys(meter: &Meter) {
    let options = LockstepOptions::new(1, Mode::Lww, STORAGE_PARTITION_BITS);
    let cluster = &mut LockstepCluster::new(options, meter.set_counting);
    let mut sets = cluster.key_sets::<TABLE_SETS>();
    write_all(cluster, &sets);
    cluster.flush();
    cluster.idle(SETTLE_NANOS);
    for _ in 0..EQUAL_KEYS_TABLES {
        send(cluster, Access::PutElsewhere, &mut sets[0].clone(), FEW_DEPTH_16);
        cluster.flush();
    }
    cluster.idle(SETTLE_NANOS);
    let requests = FEW_DEPTH_16.connections * FEW_DEPTH_16.depth;
    let records = TABLE_SETS * SET_KEYS + EQUAL_KEYS_TABLES * requests;
    assert_eq!(cluster.stats().table_records, records as u64, "the tables are not merged");
    cluster.assume_request_rate(REQUEST_RATE);
    send(cluster, Access::Get, &mut sets[1], FEW_DEPTH_16);
    (meter.start)();
    count_row(cluster, meter, requests, |cluster| {
        send(cluster, Access::Get, &mut sets[0], FEW_DEPTH_16)
    });
}

/// Scans a table, right after writes that the replicas have not announced yet.
fn run_scans(mode: Mode, meter: &Meter) {
    let options = LockstepOptions::new(3, mode, STORAGE_PARTITION_BITS);
    let cluster = &mut LockstepCluster::new(options, meter.set_counting);
    let mut sets = cluster.key_sets::<2>();
    cluster.idle(START_NANOS);
    write_all(cluster, &sets);
    cluster.flush();
    cluster.idle(SETTLE_NANOS);
    send(cluster, Access::Put, &mut sets[0], Shape { rounds: 2, ..DEPTH_1 });
    (meter.start)();
    let count = sets.len() * SET_KEYS;
    for (_, flags) in SCAN_ROWS {
        count_row(cluster, meter, count, |cluster| {
            send(cluster, Access::Scan { flags, count }, &mut sets[1], Shape { rounds: 1, ..LONE });
        });
    }
}

fn run_storage(meter: &Meter) {
    let options = LockstepOptions::new(1, Mode::Lww, STORAGE_PARTITION_BITS);
    let cluster = &mut LockstepCluster::new(options, meter.set_counting);
    let sets = cluster.key_sets::<TABLE_SETS>();
    write_all(cluster, &sets);
    cluster.flush();
    cluster.idle(SETTLE_NANOS);
    write_all(cluster, &sets);
    (meter.start)();
    let records = TABLE_SETS * SET_KEYS;
    let table_kib = records * (KEY_SIZE + VALUE_SIZE) / 1024;
    count_row(cluster, meter, table_kib, LockstepCluster::flush);
    // The second table makes the engine merge both.
    assert_eq!(cluster.stats().table_records, 2 * records as u64);
    count_row(cluster, meter, 2 * table_kib, |cluster| {
        cluster.run_until(|cluster| cluster.stats().table_records == records as u64);
    });
}

fn count_row(
    cluster: &mut LockstepCluster,
    meter: &Meter,
    units: usize,
    work: impl FnOnce(&mut LockstepCluster),
) {
    let before = cluster.io_totals();
    cluster.is_metered = true;
    work(cluster);
    cluster.is_metered = false;
    let after = cluster.io_totals();
    let io = [
        after.peer_messages - before.peer_messages,
        after.peer_bytes - before.peer_bytes,
        after.log_bytes - before.log_bytes,
        after.log_syncs - before.log_syncs,
        after.read_bytes - before.read_bytes,
        after.written_bytes - before.written_bytes,
    ];
    (meter.end_row)(units as u64, io);
}

//! How many nodes a load needs, resource by resource, and how long it takes to copy their data.
//!
//! Invariant: pure. The costs are measured on a two-core x86-64 machine, and the results are computed from them;
//! `docs/operating/capacity.md` explains each formula.

use serde::Serialize;

use crate::budget::{Budget, BudgetInput, SHARDS_MAX};

/// What clients want of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Demand {
    /// Reads a second.
    pub reads: f64,
    /// Writes a second.
    pub writes: f64,
    /// Bytes of all keys and values, one copy.
    pub data: f64,
    /// Bytes of a key with its value.
    pub record: f64,
    /// Copies of each record.
    pub copies: f64,
    /// Whether clients have many requests in flight on each connection.
    pub is_pipelined: bool,
}

/// A node.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Machine {
    /// Cores for shards.
    pub cores: f64,
    /// Bytes of memory for the node.
    pub memory: f64,
    /// Bytes of its disks.
    pub disk: f64,
    /// Random reads of 4 KiB a second that its disks can do.
    pub disk_reads: f64,
    /// Bytes a second that its disks can write for years.
    pub disk_writes: f64,
    /// Bytes a second of its network, in each direction.
    pub network: f64,
}

/// The unit in which a node reads from its disks.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SectorSize {
    /// 512 bytes.
    Small,
    /// 4,096 bytes. The records that cross a sector boundary get a block of their own.
    Large,
}

/// The parts of a node's [`Budget`] that hold data of tables, in bytes.
#[derive(Clone, Copy, Debug)]
struct TableMemory {
    pinned: f64,
    cache: f64,
}

/// The CPU seconds of a request on all nodes together, as measured with three nodes and with nine.
struct RequestCpu {
    lone: [f64; 2],
    pipelined: [f64; 2],
}

/// How many nodes one resource needs.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Need {
    /// The resource.
    pub resource: &'static str,
    /// Nodes, rounded up.
    pub nodes: u64,
    /// What all nodes together have to do, in words.
    pub total: String,
}

/// The time of an operation that copies all data of a node or of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Transfer {
    /// The operation.
    pub operation: &'static str,
    /// Bytes that it copies.
    pub bytes: f64,
    /// Its duration in seconds.
    pub seconds: f64,
    /// The resource that limits its rate.
    pub limit: &'static str,
}

/// Rates of `bench/scripts/growth trial`, in bytes of keys and values per second, for one replica of 1 KiB records.
/// A joining node receives this much for each of its cores, in an `lww` namespace.
const JOIN_BYTES_PER_CORE_SECOND: f64 = 150e6;
/// It writes this many bytes per byte, because the records go straight to tables.
const JOIN_WRITE_AMPLIFICATION: f64 = 1.3;
/// A restore overwrites nothing, so it causes this share of the usual write amplification.
const RESTORE_WRITE_SHARE: f64 = 0.75;
/// One `annulus backup` process copies this much, without a rate limit.
const BACKUP_BYTES_PER_SECOND: f64 = 190e6;
/// One `annulus restore` process reads this much.
const RESTORE_BYTES_PER_SECOND: f64 = 100e6;
/// CPU seconds for each restored byte and record of a replica. The trial with 30 GB used 18.6 s/GB in total, including
/// compaction.
const RESTORE_CPU_PER_BYTE: f64 = 15.5e-9;
const RESTORE_CPU_PER_RECORD: f64 = 9.8e-6 / 3.0;

/// Of a quorum read from memory, and of a durable write to three replicas.
const READ_CPU: RequestCpu = RequestCpu { lone: [36e-6, 46e-6], pipelined: [8.3e-6, 15e-6] };
const WRITE_CPU: RequestCpu = RequestCpu { lone: [74e-6, 87e-6], pipelined: [14e-6, 28e-6] };
/// More CPU time where a read needs the disk.
const DISK_READ_CPU: f64 = 8e-6;
/// Part of a core, a disk or a network that may be in use at the peak: latencies rise steeply above.
const BUSY: f64 = 0.7;
/// Part of a disk that may be full: compaction needs room.
const FULL: f64 = 0.8;
/// Bytes of a table for each record, besides its key and value. Measured: 32 for records of 100 bytes.
const RECORD_OVERHEAD: f64 = 32.0;
/// The automatic ratio of upper tables to the last LSM level: without spare space, and at most for a large shard.
const RATIO_BASE: f64 = 0.3;
const RATIO_LARGE: f64 = 1.0;
/// Records in upper tables for each key at the base ratio. Measured: tables have 1.17 times the data after overwrites
/// of 1 KiB values.
const UPPER_RECORDS: f64 = 0.14;
/// The automatic ratio spends this part of the space below [`FULL`] that the base ratio leaves.
const SPARE_SPACE: f64 = 1.0 / 3.0;
/// It keeps filters and indexes within `pinned`, and allows for this multiple of those of upper tables.
const UPPER_MEMORY_FACTOR: f64 = 2.5;
/// Upper tables are merged among themselves once more each time that their number grows by this factor.
const TIER_WIDTH: f64 = 12.0;
/// Bytes of filter for each record of the last LSM level, and of an upper table.
const FILTER_LAST: f64 = 1.25;
const FILTER_UPPER: f64 = 2.25;
/// Bytes of index for each block. Measured: 16 to 19.
const INDEX: f64 = 18.0;
/// Most bytes of a block, which contains only whole records. A longer record has a block of its own.
const BLOCK: f64 = 4096.0;
/// Part of the cache that filters and indexes can take before any is evicted.
const CACHE_SHARED: f64 = 0.25;
/// The usual parts of `pinned` and of the cache, for a node with too little memory to have a budget.
const PINNED_USUAL: f64 = 0.17;
const CACHE_USUAL: f64 = 0.52;
/// Bytes of a request or reply besides the record, headers of the network included.
const FRAME: f64 = 120.0;

/// Bytes written to disks for each byte that clients write. At the base ratio: 6 for records of 100 bytes, 4.3 for 1 KiB.
/// Measured after overwrites: 5.1 to 5.7 with 100-byte values, and 4.3 with 1 KiB values.
fn write_amplification(record: f64, ratio: f64) -> f64 {
    let last_level = 0.5 / ratio - 0.5 / RATIO_BASE;
    let tiers = (ratio / RATIO_BASE).log(TIER_WIDTH);
    4.1 + 195.0 / record.max(50.0) + last_level + tiers
}

/// Records in upper tables for each key.
fn upper_records(ratio: f64) -> f64 {
    UPPER_RECORDS * (ratio / RATIO_BASE).min(1.0) + (ratio - RATIO_BASE).max(0.0)
}

impl RequestCpu {
    /// With more nodes, fewer requests share a message. A lone request shares few already with nine nodes, and a
    /// pipelined one costs at most as much.
    fn seconds(&self, nodes: f64, demand: &Demand) -> f64 {
        let line = |[three, nine]: [f64; 2]| three + (nine - three) * (nodes - 3.0).max(0.0) / 6.0;
        line(if demand.is_pipelined { self.pipelined } else { self.lone }).min(self.lone[1])
    }
}

impl TableMemory {
    /// As a node with one shard for each core divides its memory.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "positive counts")]
    fn of(machine: &Machine) -> TableMemory {
        let budget = Budget::divide(&BudgetInput {
            memory: machine.memory as u64,
            shards: (machine.cores as u32).clamp(1, SHARDS_MAX),
            value_size_max: 1 << 20,
            memtable_size: None,
            cache_size: None,
            connections_max: None,
        });
        let (pinned, cache) = match budget {
            Ok(budget) if budget.pinned > 0 => (budget.pinned as f64, budget.cache as f64),
            _ => (machine.memory * PINNED_USUAL, machine.memory * CACHE_USUAL),
        };
        TableMemory { pinned, cache }
    }

    /// Most bytes of filters and indexes that stay in memory.
    fn resident_max(self) -> f64 {
        self.pinned + self.cache * CACHE_SHARED
    }

    /// The cache that this many bytes of filters and indexes leave.
    fn cache_beside(self, resident: f64) -> f64 {
        self.cache - (resident - self.pinned).clamp(0.0, self.cache * CACHE_SHARED)
    }
}

impl Demand {
    /// The nodes that each resource needs, most first.
    #[must_use]
    pub fn needs(&self, machine: &Machine) -> Vec<Need> {
        self.needs_at_ratio(machine, None)
    }

    /// As [`Demand::needs`], with this value of the option `upper-ratio`. `None` is `auto`.
    #[must_use]
    pub fn needs_at_ratio(&self, machine: &Machine, fixed_ratio: Option<f64>) -> Vec<Need> {
        self.needs_on_sectors(machine, fixed_ratio, SectorSize::Small)
    }

    /// As [`Demand::needs_at_ratio`], on disks with these sectors.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_on_sectors(
        &self,
        machine: &Machine,
        fixed_ratio: Option<f64>,
        sectors: SectorSize,
    ) -> Vec<Need> {
        let (stored, table_memory) = (self.data * self.copies, TableMemory::of(machine));
        // The automatic ratio falls to the base before space or memory runs out.
        let upper = upper_records(fixed_ratio.unwrap_or(RATIO_BASE));
        let (on_disk, pinned) =
            (self.table_bytes(upper), self.filter_and_index_bytes(upper, sectors));
        let need = |resource, needed: f64, total: String| {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "a positive count"
            )]
            let nodes = needed.ceil().max(self.copies) as u64;
            Need { resource, nodes, total }
        };
        let disk = on_disk / (machine.disk * FULL);
        let memory = pinned / table_memory.resident_max();
        let least = disk.max(memory).max(self.copies);
        // More nodes have more cache, and read less from disk.
        let cache = least * table_memory.cache_beside(pinned / least);
        let misses = (1.0 - cache / stored.max(1.0)).clamp(0.0, 1.0);
        // At `quorum`, the replicas that only return a digest read the record too.
        let from_disk = self.reads * misses * ((self.copies / 2.0).floor() + 1.0);
        let ratio =
            fixed_ratio.unwrap_or_else(|| self.automatic_ratio(machine, least.ceil(), sectors));
        let written =
            self.writes * self.record * self.copies * write_amplification(self.record, ratio);
        // The client's side, and that between nodes: each write goes to the other replicas, each read asks one for a
        // digest.
        let sent = self.reads * (self.record + 3.0 * FRAME)
            + self.writes * (self.copies * (self.record + FRAME) + FRAME);
        let mut needs = vec![
            need("disk space", disk, format!("{:.1} TB", on_disk / 1e12)),
            need("memory for filters and indexes", memory, format!("{:.0} GB", pinned / 1e9)),
            need(
                "disk reads",
                from_disk / (machine.disk_reads * BUSY),
                format!("{:.0} thousand/s", from_disk / 1e3),
            ),
            need(
                "disk writes",
                written / (machine.disk_writes * BUSY),
                format!("{:.1} GB/s", written / 1e9),
            ),
            need("network", sent / (machine.network * BUSY), format!("{:.1} GB/s", sent / 1e9)),
        ];
        // The CPU time rises with the size of the cluster, up to a limit, and may then require more nodes.
        let mut size = needs.iter().map(|it| it.nodes).max().unwrap_or_default();
        loop {
            let cpu = self.request_cores(size as f64) + from_disk * DISK_READ_CPU;
            let cores = need("cores", cpu / (machine.cores * BUSY), format!("{cpu:.0} busy cores"));
            if cores.nodes <= size {
                break needs.insert(0, cores);
            }
            size = cores.nodes;
        }
        needs.sort_by_key(|need| std::cmp::Reverse(need.nodes));
        needs
    }

    /// The times to replace one of `nodes` nodes, to back up the cluster and to restore it.
    #[must_use]
    pub fn transfers(&self, machine: &Machine, nodes: u64) -> Vec<Transfer> {
        self.transfers_in(machine, nodes, ("one process", 1.0))
    }

    /// The times of a backup and a restore in which each node moves its own share.
    #[doc(hidden)]
    #[must_use]
    pub fn parallel_transfers(&self, machine: &Machine, nodes: u64) -> Vec<Transfer> {
        let all = self.transfers_in(machine, nodes, ("one process per node", nodes.max(1) as f64));
        let operations = ["parallel first backup", "parallel restore"];
        all[1..]
            .iter()
            .zip(operations)
            .map(|(it, operation)| Transfer { operation, ..*it })
            .collect()
    }

    /// `processes` names and counts the processes that share a backup or a restore.
    fn transfers_in(
        &self,
        machine: &Machine,
        nodes: u64,
        (limit, processes): (&'static str, f64),
    ) -> Vec<Transfer> {
        let transfer = |operation, bytes: f64, rates: &[(&'static str, f64)]| {
            let slowest = rates.iter().min_by(|a, b| a.1.total_cmp(&b.1));
            let (limit, rate) = *slowest.expect("every operation has a limit");
            Transfer { operation, bytes, seconds: bytes / rate, limit }
        };
        let (nodes, stored) = (nodes.max(1) as f64, self.data * self.copies);
        let network = ("network", machine.network * BUSY);
        let disk = machine.disk_writes * BUSY;
        let restored = disk / (RESTORE_WRITE_SHARE * write_amplification(self.record, RATIO_BASE));
        let joined = ("disk writes", disk / JOIN_WRITE_AMPLIFICATION);
        let cores = ("cores", machine.cores * JOIN_BYTES_PER_CORE_SECOND);
        // A backup contains the tables of all replicas, and a restore reads them all.
        let tables = self.table_bytes(UPPER_RECORDS);
        let expansion = self.table_bytes_per_key(UPPER_RECORDS) / self.record.max(1.0);
        let process = |rate: f64| (limit, processes * rate * expansion);
        let networks = (network.0, processes * network.1);
        let writes = ("disk writes", nodes * restored * expansion);
        let record_cpu = RESTORE_CPU_PER_RECORD + self.record * RESTORE_CPU_PER_BYTE;
        let records = nodes * machine.cores * BUSY / record_cpu;
        let loading = ("cores", records * self.table_bytes_per_key(UPPER_RECORDS));
        vec![
            transfer("replace a node", stored / nodes, &[cores, network, joined]),
            transfer("first backup", tables, &[process(BACKUP_BYTES_PER_SECOND), networks]),
            transfer(
                "restore",
                tables,
                &[process(RESTORE_BYTES_PER_SECOND), networks, writes, loading],
            ),
        ]
    }

    /// The cores that the requests keep busy in a cluster of this size, apart from disk reads.
    fn request_cores(&self, nodes: f64) -> f64 {
        self.reads * READ_CPU.seconds(nodes, self)
            + self.writes * WRITE_CPU.seconds(nodes, self) * self.copies / 3.0
    }

    /// The ratio that this many nodes choose.
    fn automatic_ratio(&self, machine: &Machine, nodes: f64, sectors: SectorSize) -> f64 {
        let spare = nodes * machine.disk * FULL - self.table_bytes(UPPER_RECORDS);
        let by_space = RATIO_BASE + SPARE_SPACE * spare / self.table_bytes(0.0).max(1.0);
        let last = self.filter_and_index_bytes(0.0, sectors);
        let upper = UPPER_MEMORY_FACTOR * (self.filter_and_index_bytes(1.0, sectors) - last);
        let by_memory = (nodes * TableMemory::of(machine).pinned - last) / upper.max(1.0);
        by_space.min(by_memory).clamp(RATIO_BASE, RATIO_LARGE)
    }

    /// The number of keys, counted once for each replica.
    fn stored_keys(&self) -> f64 {
        self.data * self.copies / self.record.max(1.0)
    }

    /// Bytes of the tables of all nodes, with `upper` records in upper tables for each key.
    fn table_bytes(&self, upper: f64) -> f64 {
        self.stored_keys() * self.table_bytes_per_key(upper)
    }

    fn table_bytes_per_key(&self, upper: f64) -> f64 {
        (1.0 + upper) * (self.record + RECORD_OVERHEAD)
    }

    /// Bytes of the filters and indexes of all nodes.
    fn filter_and_index_bytes(&self, upper: f64, sectors: SectorSize) -> f64 {
        let stored_record = self.record + RECORD_OVERHEAD;
        let records_per_block = match sectors {
            // A block begins in the middle of a sector on average, and ends within a page of that sector's start.
            SectorSize::Small => ((BLOCK - 256.0) / stored_record).floor(),
            // One block inside each sector, and one across its end.
            SectorSize::Large => BLOCK / stored_record / 2.0,
        };
        let index = (1.0 + upper) * INDEX / records_per_block.max(1.0);
        self.stored_keys() * (FILTER_LAST + upper * FILTER_UPPER + index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: Machine = Machine {
        cores: 32.0,
        memory: 256e9,
        disk: 30e12,
        disk_reads: 1e6,
        disk_writes: 2e9,
        network: 3.1e9,
    };

    fn demand() -> Demand {
        Demand {
            reads: 9e6,
            writes: 1e6,
            data: 100e12,
            record: 1024.0,
            copies: 3.0,
            is_pipelined: false,
        }
    }

    #[test]
    fn plan_matches_the_manuals_worked_example() {
        let needs = demand().needs(&MACHINE);
        let nodes = |resource| needs.iter().find(|it| it.resource == resource).unwrap().nodes;
        assert_eq!((needs[0].resource, needs[0].nodes), ("cores", 29));
        assert_eq!((needs[1].resource, needs[1].nodes), ("memory for filters and indexes", 29));
        let others = ["disk space", "cores", "disk reads", "disk writes", "network"].map(nodes);
        assert_eq!(others, [15, 29, 26, 10, 8]);
    }

    #[test]
    fn cores_are_planned_at_the_cost_of_the_resulting_cluster() {
        let cores = |writes, data| {
            let demand = Demand { reads: 0.0, writes, data, is_pipelined: true, ..demand() };
            let needs = Demand { record: 100.0, ..demand }.needs(&Machine {
                disk_writes: 1e12,
                network: 1e12,
                ..MACHINE
            });
            let cores = needs.into_iter().find(|it| it.resource == "cores").unwrap();
            (cores.nodes, cores.total)
        };
        assert_eq!(cores(4e6, 1e9), (3, "56 busy cores".into()));
        assert_eq!(cores(7e6, 1e9), (9, "196 busy cores".into()));
        // The data alone requires a cluster in which pipelining saves nothing.
        assert_eq!(cores(1e6, 100e12), (4, "87 busy cores".into()));
    }

    #[test]
    fn memory_per_terabyte_matches_the_size_of_filters_and_indexes() {
        for (record, total) in [(100.0, "23 GB"), (1024.0, "8 GB"), (16_384.0, "1 GB")] {
            let needs = Demand { data: 1e12, copies: 1.0, record, ..demand() }.needs(&MACHINE);
            let memory = needs.iter().find(|it| it.resource.starts_with("memory")).unwrap();
            assert_eq!(memory.total, total);
        }
    }

    #[test]
    fn filters_and_indexes_match_the_measured_size_on_both_sector_sizes() {
        // The metric `pinned_bytes` per key, after each key was written once with an incompressible value.
        for (record, small, large) in [
            (100.0, 2.72, 3.17),
            (400.0, 4.56, 5.76),
            (1024.0, 7.64, 9.94),
            (1500.0, 10.48, 13.90),
            (2100.0, 18.05, 18.05),
            (16_384.0, 20.92, 20.93),
        ] {
            let one_key = Demand { data: record, record, copies: 1.0, ..demand() };
            for (sectors, measured) in [(SectorSize::Small, small), (SectorSize::Large, large)] {
                let ratio = one_key.filter_and_index_bytes(UPPER_RECORDS, sectors) / measured;
                assert!((0.75..1.25).contains(&ratio), "{record} on {sectors:?}: {ratio}");
            }
        }
    }

    #[test]
    fn share_of_filters_and_indexes_follows_the_budget_of_a_node() {
        let percent = |cores, memory_gib: f64| {
            let memory = memory_gib * f64::from(1 << 30);
            let machine = Machine { cores, memory, ..MACHINE };
            (100.0 * TableMemory::of(&machine).resident_max() / memory).round()
        };
        assert_eq!([percent(16.0, 64.0), percent(32.0, 64.0)], [30.0, 23.0]);
        assert_eq!(percent(256.0, 1.0), 30.0, "such a node cannot start");
    }

    #[test]
    fn restore_matches_the_trial_with_30_gb() {
        let trial = Demand { data: 30e9, record: 1040.0, copies: 1.0, ..demand() };
        for (disk_writes, limit) in [(330e6, "disk writes"), (2e9, "cores")] {
            let restore = &trial.transfers(&Machine { cores: 2.0, disk_writes, ..MACHINE }, 1)[2];
            let ratio = restore.seconds / (trial.data / 62e6);
            assert!(restore.limit == limit && (0.75..1.25).contains(&ratio), "{restore:?}");
        }
    }

    #[test]
    fn transfers_match_the_trial_with_10_gb() {
        let trial = Demand { data: 10e9, record: 1040.0, copies: 1.0, ..demand() };
        // The sending and the joining node shared two cores.
        for (row, cores, measured) in [(0, 1.0, 170e6), (1, 2.0, 164e6), (2, 2.0, 87e6)] {
            let transfer =
                &trial.transfers(&Machine { cores, disk_writes: 330e6, ..MACHINE }, 1)[row];
            let ratio = transfer.seconds / (trial.data / measured);
            assert!((0.75..1.25).contains(&ratio), "{transfer:?}");
        }
    }

    #[test]
    fn ratio_trades_disk_space_for_disk_writes() {
        let totals = |data, ratio| {
            let needs = Demand { data, ..demand() }.needs_at_ratio(&MACHINE, ratio);
            let total =
                |resource| needs.iter().find(|it| it.resource == resource).unwrap().total.clone();
            [total("disk space"), total("disk writes")]
        };
        assert_eq!(totals(1e12, Some(0.3)), ["3.5 TB", "13.2 GB/s"]);
        assert_eq!(totals(1e12, Some(1.0)), ["5.7 TB", "11.1 GB/s"]);
        assert_eq!(totals(1e12, None), ["3.5 TB", "11.1 GB/s"], "spare space is not required");
        assert_eq!(totals(100e12, None), totals(100e12, Some(0.3)), "no memory is spare");
    }

    #[test]
    fn transfer_takes_the_time_of_its_slowest_resource() {
        let replace = |machine: &Machine, nodes| demand().transfers(machine, nodes).remove(0);
        let slow_network = replace(&Machine { network: 1e6, ..MACHINE }, 30);
        assert_eq!((slow_network.limit, slow_network.bytes), ("network", 10e12));
        assert_eq!(slow_network.seconds, 10e12 / (1e6 * BUSY));
        assert_eq!(replace(&Machine { disk_writes: 1e6, ..MACHINE }, 30).limit, "disk writes");
        assert_eq!(replace(&Machine { cores: 0.01, ..MACHINE }, 30).limit, "cores");
        assert_eq!(replace(&MACHINE, 60).seconds * 2.0, replace(&MACHINE, 30).seconds);
    }

    #[test]
    fn backup_and_restore_cover_all_replicas_and_take_no_time_without_data() {
        let seconds = |demand: Demand| -> Vec<f64> {
            demand.transfers(&MACHINE, 30)[1..].iter().map(|it| it.seconds.round()).collect()
        };
        let rates = [BACKUP_BYTES_PER_SECOND, RESTORE_BYTES_PER_SECOND];
        assert_eq!(seconds(demand()), rates.map(|rate| (300e12 / rate).round()));
        assert_eq!(seconds(Demand { data: 0.0, ..demand() }), [0.0, 0.0]);
    }

    #[test]
    fn parallel_backup_and_restore_scale_with_the_nodes() {
        let single = demand().transfers(&MACHINE, 30);
        for (one, all) in single[1..].iter().zip(demand().parallel_transfers(&MACHINE, 30)) {
            assert_eq!((one.seconds / all.seconds).round(), 30.0, "{all:?}");
        }
    }

    #[test]
    fn node_count_is_monotonic_and_at_least_the_replica_count() {
        let most = |demand: &Demand| demand.needs(&MACHINE)[0].nodes;
        let small = Demand { reads: 1.0, writes: 1.0, data: 1e6, ..demand() };
        assert_eq!(most(&small), 3);
        for change in [
            Demand { reads: 9e7, ..demand() },
            Demand { writes: 5e7, ..demand() },
            Demand { data: 1e15, ..demand() },
            Demand { copies: 5.0, ..demand() },
        ] {
            assert!(most(&change) > most(&demand()), "{change:?}");
        }
        assert!(most(&Demand { is_pipelined: true, ..demand() }) <= most(&demand()));
    }
}

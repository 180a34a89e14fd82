//! Scenarios of whole clusters: clients, faults, healing, and the checkers' verdict.
//!
//! A scenario consists of chapters. In each, clients make calls while faults come and go; then all
//! faults end, sixty virtual seconds pass, all replicas must be equal (P8), every node must
//! consider all members alive, every key is read from every node, and all checkers run on the
//! entire history.
//!
//! Invariant: a scenario follows from its seed; every violation is reported with the history of the
//! key.

use annulus_cluster::rebalance::plan::Rules;
use annulus_cluster::rebalance::window::BYTES_PER_SHARD;
use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::options::Durability;
use annulus_engine::sim::Rng;
use annulus_net::wire::fields::{Level, OperationFlags};

use crate::calls::{CallMix, Target};
use crate::checker::{Violation, describe};
use crate::cluster::{ClusterOptions, FEW, LWW, REGISTERS, SIBLINGS, SimCluster};
use crate::fault_plan::{self, ScenarioEvent, Severity};
use crate::network::NetworkConditions;

const MS: u64 = 1_000_000;
/// The time from the end of all faults until replicas must be equal, in nanoseconds.
const HEALING_NANOS: u64 = 60_000 * MS;
/// The time for all partitions to complete their moves, in seconds.
const SETTLING_SECONDS: u64 = 120;
/// The time for all nodes to start, in nanoseconds.
const START_NANOS: u64 = 60_000 * MS;

/// A scenario.
#[derive(Clone, Debug)]
pub struct ClusterScenario {
    /// Configuration of the cluster.
    pub options: ClusterOptions,
    /// Number and kinds of faults per chapter.
    pub severity: Severity,
    /// Number of chapters.
    pub chapters: u64,
    /// Length of a chapter before healing, in nanoseconds.
    pub nanos: u64,
    /// Membership changes requested per chapter.
    pub changes: u64,
    /// Splits of all partitions requested per chapter.
    pub splits: u64,
    /// Changes to the newest placement version requested per chapter.
    pub rebalances: u64,
    /// How often the first node that joins is killed while it joins.
    pub kills: u64,
    /// How often per chapter a node's disks are replaced by an old copy.
    pub restores: u64,
    /// Number of placement changes per chapter, and the choices: replicas in either data centre.
    pub moves: (u64, &'static [(u8, u8)]),
    /// Whether a machine is lost for good and replaced between chapters.
    pub loses_machines: bool,
    /// Clock steps per chapter, of 50 ms to a day.
    pub steps: u64,
    /// Backups per chapter.
    pub backups: u64,
    /// Restores to a point in time per chapter. If there are any, an archive runs.
    pub restore_points: u64,
    /// How often per chapter a user's rights change.
    pub rights: u64,
}

/// Statistics of a scenario.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScenarioStats {
    /// Calls of all clients.
    pub calls: u64,
    /// Calls that were answered with a result.
    pub answered: u64,
    /// Loop iterations of all shard servers.
    pub turns: u64,
    /// Changes of namespaces that operators know to be made.
    pub changes: u64,
    /// How often partitions were split.
    pub splits: u32,
    /// Whether the cluster changed its placement version.
    pub is_rebalanced: bool,
    /// How often a node was killed while partitions moved.
    pub interrupted: u64,
    /// How often the replicas of all namespaces were moved to other nodes.
    pub moves: u64,
    /// How many old copies of disks were refused.
    pub copies_refused: u64,
    /// Writes of the restricted user that were accepted, and those that were refused.
    pub restricted_writes: (u64, u64),
    /// Restores that were checked, and those that were refused.
    pub restores: (u64, u64),
}

impl ClusterScenario {
    /// A small scenario of everything, as the swarm runs it.
    #[must_use]
    pub fn draw(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x5708);
        let nodes = [1, 3, 3, 3, 4, 5][rng.index(6)];
        let replicas = u8::try_from(nodes.min(3)).expect("at most three");
        let shards = [1, 2][rng.index(2)];
        let deletes = rng.below(7);
        let target = |namespace, rng: &mut Rng| Target {
            namespace,
            keys: [2, 6, 12][rng.index(3)],
            weights: [8, 8, deletes, 1, 1],
            ttl_one_in: [0, 0, 4][rng.index(3)],
        };
        let several = if nodes > 1 { vec![Level::Quorum, Level::All] } else { Vec::new() };
        let levels: Vec<Level> = [Level::Default, Level::ONE].into_iter().chain(several).collect();
        let flags = match nodes {
            1 => vec![OperationFlags::default()],
            _ => vec![
                OperationFlags::default(),
                OperationFlags::default(),
                OperationFlags::STRICT,
                OperationFlags::SLOPPY,
            ],
        };
        let mix = CallMix {
            targets: vec![target(LWW, &mut rng), target(SIBLINGS, &mut rng)],
            levels,
            primary: Level::Default,
            flags,
            context_one_in: [0, 2, 2, 1][rng.index(4)],
            contexts_of_writes: false,
            deadline_ms: [(50, 500), (500, 3_000)][rng.index(2)],
        };
        let periodic = rng.one_in(4);
        let durability = match periodic {
            true => Durability::Periodic { window_ms: [100, 1_000][rng.index(2)] },
            false => Durability::Sync,
        };
        let fair = rng.one_in(2);
        // Drawn separately, so that existing seeds keep their faults.
        let room = Rng::new(seed ^ 0x4001).index(4);
        let moves_at_once = Rng::new(seed ^ 0xBA7C).one_in(3);
        let options = ClusterOptions {
            seed,
            nodes,
            spares: 0,
            rules: Rules::ALL,
            moving_bytes_per_shard: if moves_at_once { BYTES_PER_SHARD } else { 0 },
            replace_after: None,
            recalls: true,
            knows_copies: true,
            knows_log_ends: true,
            keeps_ids: true,
            checks_clocks: true,
            follows_stamps: true,
            keeps_order: true,
            bursts: Vec::new(),
            shards,
            shards_by_node: Vec::new(),
            replicas,
            replicas_far: 0,
            replicas_begin: 0,
            quorums_intersect: false,
            replicas_few: 0,
            far_nanos: 0,
            durability,
            room_bytes_max: [u64::MAX, u64::MAX, 2_000, 0][room],
            disk_nanos_max: [MS / 10, MS / 10, 5 * MS, 50 * MS][rng.index(4)],
            conditions: if fair {
                NetworkConditions::fair()
            } else {
                NetworkConditions::draw(&mut rng)
            },
            clients: u32::try_from(rng.between(2, 6)).expect("a few"),
            operators: 0,
            users: false,
            finalized: false,
            starts_balanced: false,
            nodes_per_host: 1,
            partition_bits: 3,
            mix,
            pause_max: [10, 40, 200][rng.index(3)] * MS,
        };
        let severity = Severity {
            fault_count: [0, 2, 5, 10][rng.index(4)],
            skew_us: [0, 0, 100_000, 200_000, 3_000_000][rng.index(5)],
            disks_fail: rng.one_in(3),
            disks_lost: true,
        };
        // Long enough for some hundred calls, however slow the clients.
        let calls = rng.between(40, 400);
        let a_call = (options.pause_max * 2 / 5 + 2 * MS) / u64::from(options.clients);
        let nanos = (calls * a_call).clamp(300 * MS, 8_000 * MS);
        let chapters = rng.between(1, 2);
        let (changes, splits, kills, restores, moves) = (0, 0, 0, 0, (0, &[][..]));
        let loses_machines = false;
        let (steps, backups, rights) = (0, 0, 0);
        ClusterScenario {
            options,
            severity,
            chapters,
            nanos,
            changes,
            splits,
            rebalances: 0,
            kills,
            restores,
            moves,
            loses_machines,
            steps,
            backups,
            restore_points: 0,
            rights,
        }
    }

    /// A scenario of backups at random moments, with all other faults, and sometimes with members that join and leave.
    #[must_use]
    pub fn draw_with_backups(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0xBAC0);
        let mut scenario = match rng.one_in(3) {
            true => ClusterScenario::draw_with_members(seed),
            false => ClusterScenario::draw(seed),
        };
        scenario.backups = rng.between(1, 4);
        scenario
    }

    /// A scenario of an archive that is restored to random times, during any kind of topology change,
    /// schema change or clock fault, and with all other faults.
    #[must_use]
    pub fn draw_with_archive(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0xA2C1);
        let kinds: [fn(u64) -> ClusterScenario; 10] = [
            ClusterScenario::draw,
            ClusterScenario::draw_registers,
            ClusterScenario::draw_with_members,
            ClusterScenario::draw_with_few_copies,
            ClusterScenario::draw_with_killed_joiner,
            ClusterScenario::draw_with_splits,
            ClusterScenario::draw_with_copies_that_move,
            ClusterScenario::draw_with_operators,
            ClusterScenario::draw_with_clocks,
            ClusterScenario::draw_with_clocks,
        ];
        let mut scenario = kinds[rng.index(kinds.len())](seed);
        scenario.restore_points = rng.between(4, 12);
        scenario
    }

    /// A scenario of a user whose rights change while nodes are cut off and killed. All others log in too.
    #[must_use]
    pub fn draw_with_users(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x05E2);
        let mut scenario = ClusterScenario::draw(seed);
        let options = &mut scenario.options;
        options.users = true;
        options.clients = options.clients.min(3);
        scenario.nanos = rng.between(3_000, 12_000) * MS;
        scenario.rights = rng.between(2, 8);
        scenario
    }

    /// A scenario of clocks that are set wrong, for a moment or until healing: by 50 ms to a day,
    /// ahead or behind, mostly one at a time and sometimes several. With all other faults.
    #[must_use]
    pub fn draw_with_clocks(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0xC10C);
        let mut scenario = match rng.one_in(3) {
            true => ClusterScenario::draw_registers(seed),
            false => ClusterScenario::draw(seed),
        };
        scenario.severity.skew_us = 0;
        scenario.options.mix.context_one_in = [1, 2, 4][rng.index(3)];
        // The order of writes is checked where seconds are between them.
        scenario.nanos = rng.between(4_000, 14_000) * MS;
        scenario.options.pause_max = scenario.options.pause_max.max(40 * MS);
        scenario.steps = rng.between(1, 4);
        scenario
    }

    /// A scenario of namespaces that are created and dropped on all nodes at once.
    #[must_use]
    pub fn draw_with_operators(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x0FE2);
        let mut scenario = ClusterScenario::draw(seed);
        let options = &mut scenario.options;
        options.nodes = [3, 3, 4, 5, 6][rng.index(5)];
        options.replicas = 3;
        options.clients = 2;
        options.operators = u32::try_from(rng.between(2, 5)).expect("a few");
        scenario.nanos = rng.between(2_000, 10_000) * MS;
        scenario
    }

    /// A scenario of a few keys that are linearizable registers.
    #[must_use]
    pub fn draw_registers(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x0CA5);
        let mut scenario = ClusterScenario::draw(seed);
        let options = &mut scenario.options;
        options.nodes = [1, 3, 3, 3, 3, 4, 5, 5][rng.index(8)];
        let copies = [3, 3, 5][rng.index(3)];
        options.replicas = u8::try_from(options.nodes.min(copies)).expect("at most five");
        call_registers(options, &mut rng);
        match options.nodes >= 3 && rng.one_in(3) {
            true => scenario.with_members(&mut rng),
            false => scenario,
        }
    }

    /// A scenario of registers on several nodes with `periodic` durability, which must lose no write in a crash.
    #[must_use]
    pub fn draw_periodic_registers(seed: u64) -> ClusterScenario {
        let mut scenario = ClusterScenario::draw_registers(seed);
        let options = &mut scenario.options;
        options.durability = Durability::Periodic { window_ms: 1_000 };
        if options.nodes == 1 {
            (options.nodes, options.replicas) = (3, 3);
        }
        scenario
    }

    /// A scenario of clients that pipeline operations on one key: on a single node, or on
    /// registers. Elsewhere clocks that are off decide what a read finds.
    #[must_use]
    pub fn draw_with_bursts(seed: u64) -> ClusterScenario {
        let mut scenario = ClusterScenario::draw_registers(seed);
        if seed.is_multiple_of(2) {
            scenario.options.bursts = vec![REGISTERS];
            return scenario;
        }
        scenario = ClusterScenario::draw(seed);
        (scenario.options.nodes, scenario.options.replicas) = (1, 1);
        scenario.options.mix.levels = vec![Level::Default, Level::ONE];
        scenario.options.bursts = vec![LWW];
        scenario
    }

    /// A scenario of nodes that join, leave and are replaced, with all other faults.
    #[must_use]
    pub fn draw_with_members(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x3E3B);
        let mut scenario = ClusterScenario::draw(seed);
        scenario.options.nodes = [3, 3, 3, 4, 5][rng.index(5)];
        scenario.with_members(&mut rng)
    }

    /// A scenario of namespaces with different replication factors, while nodes join, leave and are
    /// replaced, with all other faults.
    #[must_use]
    pub fn draw_with_few_copies(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0xFE30);
        let mut scenario = ClusterScenario::draw_with_members(seed);
        scenario.call_few(if scenario.options.nodes > 3 && rng.one_in(2) { 4 } else { 2 });
        // Operators also create and drop others, each replication factor in a placement group of
        // its own.
        scenario.options.operators = u32::try_from(rng.below(3)).expect("a few");
        scenario
    }

    /// Adds calls to a namespace with this many replicas.
    fn call_few(&mut self, replicas_few: u8) {
        self.options.replicas_few = replicas_few;
        let lww = self.options.mix.targets[0].clone();
        self.options.mix.targets.push(Target { namespace: FEW, ..lww });
    }

    /// A scenario of two distant data centres with replicas in both: one of them is isolated as a
    /// whole and comes back, with all other faults. Sometimes nodes join and leave as well.
    #[must_use]
    pub fn draw_with_data_centres(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0xDC02);
        let mut scenario = ClusterScenario::draw(seed);
        let options = &mut scenario.options;
        options.nodes = [4, 5, 6, 6][rng.index(4)];
        options.replicas_far = [1, 2, 2][rng.index(3)];
        options.far_nanos = [2 * MS, 20 * MS, 60 * MS][rng.index(3)];
        options.mix.levels = vec![Level::Default, Level::Default, Level::ONE, Level::Local];
        options.mix.levels.extend([Level::Each, Level::Global, Level::All]);
        scenario.nanos = scenario.nanos.max(2_000 * MS);
        if rng.one_in(4) {
            scenario = scenario.with_members(&mut rng);
        }
        scenario.options.replicas = scenario.options.replicas_far + 2;
        scenario
    }

    /// A scenario of two data centres in which an operator moves all replicas while clients work: a
    /// second data centre gets some, or all, and loses them again. Sometimes nodes join and leave.
    #[must_use]
    pub fn draw_with_copies_that_move(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0xC0B1);
        let mut scenario = ClusterScenario::draw_with_data_centres(seed);
        scenario.options.nodes = [4, 6, 6, 7][rng.index(4)];
        scenario.options.clients = scenario.options.clients.min(4);
        scenario.options.pause_max = scenario.options.pause_max.max(20 * MS);
        scenario.nanos = rng.between(4_000, 14_000) * MS;
        // With a constant number of replicas, those that have a write and those that are read
        // overlap whenever they would without a move.
        let (replicas, begin, places): (u8, u8, &[(u8, u8)]) = match rng.one_in(3) {
            true => (5, 3, &[(3, 2), (3, 2), (2, 2), (2, 0), (0, 3), (3, 0)]),
            false => (3, 3, &[(2, 1), (1, 2), (0, 3), (0, 3), (3, 0)]),
        };
        (scenario.options.replicas, scenario.options.replicas_begin) = (replicas, begin);
        scenario.options.replicas_far = 1;
        scenario.moves = (rng.between(1, 3), places);
        if rng.one_in(4) {
            call_registers(&mut scenario.options, &mut rng);
        }
        scenario
    }

    /// A scenario in which an operator lowers and raises the number of replicas, in one data centre or two, while a
    /// node is down and misses writes. With all other faults that lose no data.
    #[must_use]
    pub fn draw_with_replica_counts(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x2EC0);
        let mut scenario = ClusterScenario::draw(seed);
        let options = &mut scenario.options;
        let counts: &[(u8, u8)];
        (options.nodes, options.replicas, options.replicas_far, counts) = match rng.below(4) {
            0 | 1 => (3, 3, 0, &[(1, 0), (1, 0), (2, 0), (3, 0)][..]),
            2 => (5, 5, 0, &[(1, 0), (2, 0), (3, 0), (4, 0), (5, 0)][..]),
            _ => (6, 3, 1, &[(1, 0), (0, 1), (1, 1), (1, 2), (3, 2), (3, 0)][..]),
        };
        (options.replicas_begin, options.quorums_intersect) = (options.replicas, true);
        (options.durability, options.finalized) = (Durability::Sync, rng.one_in(2));
        options.moving_bytes_per_shard = if rng.one_in(3) { 0 } else { BYTES_PER_SHARD };
        options.partition_bits = [3, 5][rng.index(2)];
        (options.clients, options.pause_max) = (3, 40 * MS);
        if rng.one_in(3) {
            call_registers(options, &mut rng);
        }
        // Most keys are read again before they are overwritten.
        for target in &mut options.mix.targets {
            (target.keys, target.weights[0]) = (40, 30);
        }
        options.mix.levels = vec![Level::Quorum, Level::Quorum, Level::Quorum, Level::All];
        options.mix.flags = vec![OperationFlags::STRICT];
        options.mix.deadline_ms = (50, 500);
        scenario.severity.disks_lost = false;
        scenario.nanos = rng.between(6_000, 12_000) * MS;
        scenario.moves = (rng.between(1, 3), counts);
        scenario
    }

    /// A scenario of partitions that are split, of plain keys or of registers, during membership
    /// changes and all other faults.
    #[must_use]
    pub fn draw_with_splits(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x5B11);
        let mut scenario = match rng.one_in(3) {
            true => ClusterScenario::draw_registers(seed),
            false => ClusterScenario::draw(seed),
        };
        scenario.options.nodes = [3, 3, 4, 5][rng.index(4)];
        let mut scenario = scenario.with_members(&mut rng);
        scenario.changes = rng.below(3);
        scenario.splits = rng.between(1, 2);
        scenario
    }

    /// A scenario of a node that joins and is killed at any moment of that, once or several times,
    /// without other faults: clients may continue all the time, and the node must get its share of
    /// the data.
    #[must_use]
    pub fn draw_with_killed_joiner(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x701E);
        let mut scenario = ClusterScenario::draw_with_members(seed);
        scenario.options.spares = 1;
        scenario.options.conditions = NetworkConditions::fair();
        scenario.severity.fault_count = 0;
        (scenario.chapters, scenario.changes) = (1, 0);
        scenario.kills = [1, 1, 1, 2, 4][rng.index(5)];
        if rng.one_in(3) {
            // No disk is lost, so no data may be, even with one replica.
            scenario.call_few(1);
        }
        scenario
    }

    /// A scenario of machines that are lost for good, one after the other, each replaced before the
    /// next loss: the remaining members still accept membership changes. With all other faults
    /// between the losses.
    #[must_use]
    pub fn draw_with_lost_machines(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x1057);
        let mut scenario = ClusterScenario::draw(seed);
        scenario.options.nodes = [3, 3, 4][rng.index(3)];
        let mut scenario = scenario.with_members(&mut rng);
        scenario.nanos = rng.between(500, 4_000) * MS;
        (scenario.changes, scenario.chapters, scenario.loses_machines) = (0, 4, true);
        scenario.options.spares = 3;
        scenario
    }

    /// A scenario of nodes whose disks are replaced by an old copy, of plain keys or of registers,
    /// with all other faults.
    #[must_use]
    pub fn draw_with_restores(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x0DD1);
        let mut scenario = match rng.one_in(2) {
            true => ClusterScenario::draw_registers(seed),
            false => ClusterScenario::draw(seed),
        };
        let options = &mut scenario.options;
        options.nodes = [3, 3, 3, 4, 5][rng.index(5)];
        (options.replicas, options.spares) = (3, 0);
        scenario.nanos = rng.between(1_500, 4_000) * MS;
        // Another lost disk, or a force-removed node, could be one too many.
        (scenario.changes, scenario.restores, scenario.severity.disks_lost) = (0, 1, false);
        scenario
    }

    /// A scenario of nodes with one to four shards each, during any kind of topology change, and with all
    /// other faults.
    #[must_use]
    pub fn draw_with_mixed_shard_counts(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x5AAD);
        let kinds: [fn(u64) -> ClusterScenario; 8] = [
            ClusterScenario::draw_with_members,
            ClusterScenario::draw_with_members,
            ClusterScenario::draw_registers,
            ClusterScenario::draw_with_few_copies,
            ClusterScenario::draw_with_killed_joiner,
            ClusterScenario::draw_with_splits,
            ClusterScenario::draw_with_copies_that_move,
            ClusterScenario::draw_with_archive,
        ];
        let mut scenario = kinds[rng.index(kinds.len())](seed);
        let options = &mut scenario.options;
        let nodes = 0..options.nodes + options.spares;
        options.shards_by_node = nodes.map(|_| [1, 2, 3, 4][rng.index(4)]).collect();
        scenario
    }

    /// A scenario of nodes with different numbers of shards, sometimes two on a host, during any kind of
    /// topology change and with all other faults. Most clusters change their placement version meanwhile;
    /// the others start with the newest one.
    #[must_use]
    pub fn draw_with_placements(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x91AC);
        let mut scenario = ClusterScenario::draw_with_mixed_shard_counts(seed);
        // The versions differ only if there are more nodes than replicas.
        if scenario.options.replicas_far == 0 {
            scenario.options.nodes = [4, 5, 5, 6][rng.index(4)];
            if scenario.options.spares == 0 {
                scenario = scenario.with_members(&mut rng);
            }
        }
        let options = &mut scenario.options;
        let nodes = 0..options.nodes + options.spares;
        options.shards_by_node = nodes.map(|_| [1, 2, 3, 4][rng.index(4)]).collect();
        options.nodes_per_host = [1, 2][rng.index(2)];
        options.partition_bits = [3, 4, 5][rng.index(3)];
        options.finalized = true;
        options.starts_balanced = rng.one_in(4);
        scenario.rebalances = rng.between(1, 2);
        scenario
    }

    /// The same scenario with nodes that join and leave.
    fn with_members(self, rng: &mut Rng) -> ClusterScenario {
        let mut scenario = self;
        let options = &mut scenario.options;
        options.spares = u32::try_from(rng.between(1, 3)).expect("a few");
        options.replicas = 3;
        options.clients = options.clients.min(4);
        options.pause_max = options.pause_max.max(20 * MS);
        // The format version decides how shards report their progress.
        options.finalized = Rng::new(options.seed ^ 0xF17A).one_in(2);
        scenario.nanos = rng.between(4_000, 14_000) * MS;
        scenario.changes = rng.between(1, 4);
        scenario
    }

    /// Runs the scenario.
    ///
    /// # Errors
    /// A description of the violations.
    pub fn run(&self) -> Result<ScenarioStats, String> {
        let mut cluster = SimCluster::new(&self.options);
        self.start_all(&mut cluster)?;
        self.run_on(&mut cluster)
    }

    /// Runs the chapters on a cluster that has started.
    pub(crate) fn run_on(&self, cluster: &mut SimCluster) -> Result<ScenarioStats, String> {
        let mut rng = Rng::new(self.options.seed ^ 0x7E11);
        let mut interrupted = 0;
        if self.restore_points > 0 {
            cluster.archive();
        }
        for chapter in 0..self.chapters {
            if chapter > 0 {
                if self.loses_machines {
                    self.lose_a_machine(&mut rng, cluster)?;
                }
                cluster.resume_clients();
            }
            let (nodes, shards) =
                (self.options.nodes + self.options.spares, self.options.shard_counts());
            let mut begin = cluster.now();
            let mut plan = fault_plan::draw(&mut rng, nodes, &shards, self.nanos, self.severity);
            if self.has_registers()
                || self.options.operators + self.options.spares > 0
                || self.options.replicas_begin > 0
                || self.options.users
            {
                keep_a_majority(&mut plan);
            }
            if rng.one_in(2) {
                let at = plan.get(rng.index(plan.len() + 1)).map_or(self.nanos, |(at, _)| *at);
                plan.push((at, ScenarioEvent::Lull(rng.between(3_000, 6_000) * MS)));
                plan.sort_by_key(|(at, _)| *at);
            }
            if self.options.replicas_far > 0 {
                let at = rng.below(self.nanos / 2);
                let end = at + rng.between(100 * MS, self.nanos / 2);
                let far = (0..nodes).filter(|node| node % 2 == 1).collect();
                plan.extend([
                    (at, ScenarioEvent::Partition(far)),
                    (end, ScenarioEvent::HealNetwork),
                ]);
            }
            plan.extend(self.draw_changes(&mut rng));
            plan.sort_by_key(|(at, _)| *at);
            for (at, event) in plan {
                cluster.drive_until(begin.after_nanos(at), |_| false);
                cluster.note(format!("{event:?}"));
                let before = cluster.now();
                let moves = cluster.map().is_some_and(|map| !map.is_settled());
                interrupted += u64::from(moves && matches!(event, ScenarioEvent::Kill(_)));
                event.strike(cluster);
                begin = begin.after_nanos(cluster.now().nanos_since(before));
            }
            cluster.drive_until(begin.after_nanos(self.nanos), |_| false);
            self.heal(cluster)?;
        }
        let stats = ScenarioStats {
            calls: cluster.histories().map(|(_, history)| history.events.len() as u64).sum(),
            answered: cluster
                .answers()
                .iter()
                .filter(|(status, _)| status.0 < 64)
                .map(|(_, count)| count)
                .sum(),
            turns: cluster.turns(),
            changes: cluster.changes_of_namespaces().0,
            splits: cluster.partitioning().splits,
            is_rebalanced: !self.options.starts_balanced
                && cluster.map().is_some_and(|map| map.placement_version() > 1),
            interrupted,
            moves: cluster.moves_of_copies(),
            copies_refused: cluster.copies_refused(),
            restricted_writes: cluster.restricted_writes(),
            restores: cluster.restores(),
        };
        Ok(stats)
    }

    /// Loses a machine for good and replaces it by another while clients work.
    fn lose_a_machine(&self, rng: &mut Rng, cluster: &mut SimCluster) -> Result<(), String> {
        let members = cluster.member_numbers();
        let lost = members[rng.index(members.len())];
        cluster.note(format!("node {lost} is lost for good"));
        cluster.crash(lost);
        cluster.resume_clients();
        cluster.join_next();
        cluster.replace(lost);
        for _ in 0..SETTLING_SECONDS {
            let is_over = cluster.map().is_some_and(|map| map.is_settled());
            if is_over && !cluster.member_numbers().contains(&lost) {
                return Ok(());
            }
            cluster.drive(1_000 * MS);
        }
        let what = format!("the members cannot be changed:\n{}", cluster.describe_moves());
        Err(self.report(cluster, &what, &cluster.violations()))
    }

    fn has_registers(&self) -> bool {
        self.options.mix.targets.iter().any(|target| target.namespace == REGISTERS)
    }

    /// Draws membership changes, in the first half so that there is time for them, and clock steps.
    fn draw_changes(&self, rng: &mut Rng) -> Vec<(u64, ScenarioEvent)> {
        let mut plan = Vec::new();
        let nodes = u64::from(self.options.nodes + self.options.spares);
        for _ in 0..self.changes {
            let at = rng.below(self.nanos / 2);
            let node = u32::try_from(rng.below(nodes)).expect("a few");
            let change = match rng.below(6) {
                0..=2 => ScenarioEvent::Join,
                3 | 4 => ScenarioEvent::Leave(node),
                _ => ScenarioEvent::Replace(node, rng.one_in(2)),
            };
            plan.push((at, change));
        }
        for _ in 0..self.steps {
            let at = rng.below(self.nanos);
            // Each magnitude is equally likely: 50 ms times a power of two.
            let micros = (50_000 << rng.below(21)) + rng.below(50_000);
            let micros = i64::try_from(micros).expect("about a day");
            let micros = if rng.one_in(2) { micros } else { -micros };
            let first = rng.below(nodes);
            let count = if rng.one_in(6) { rng.between(1, nodes) } else { 1 };
            let lasts = [50, 300, 3_000, 60_000][rng.index(4)] * MS;
            for node in (first..first + count).map(|node| node % nodes) {
                let node = u32::try_from(node).expect("a few");
                plan.push((at, ScenarioEvent::SetClock(node, micros)));
                plan.push((at + lasts, ScenarioEvent::SetClock(node, 0)));
            }
        }
        for _ in 0..self.backups {
            plan.push((rng.below(self.nanos), ScenarioEvent::BackUp));
        }
        if self.restore_points > 0 {
            plan.extend(self.draw_archive(rng));
        }
        for change in 0..self.rights {
            plan.push((rng.below(self.nanos), ScenarioEvent::ChangeRights(change % 2 == 1)));
        }
        plan.retain(|(at, _)| *at < self.nanos);
        if self.kills > 0 {
            plan.push((0, ScenarioEvent::Join));
        }
        for _ in 0..self.kills {
            let at = rng.below(self.nanos / 2);
            let joiner = self.options.nodes;
            plan.push((at, ScenarioEvent::Kill(joiner)));
            plan.push((at + rng.between(1, 500) * MS, ScenarioEvent::Start(joiner)));
        }
        for _ in 0..self.restores {
            let node = u32::try_from(rng.below(nodes)).expect("a few");
            let copied = rng.below(self.nanos / 2);
            let restored = copied + rng.between(200 * MS, self.nanos / 2);
            let started = restored + rng.between(1, 1_000) * MS;
            plan.push((copied, ScenarioEvent::CopyDisks(node)));
            plan.push((restored, ScenarioEvent::RestoreDisks(node)));
            plan.push((started, ScenarioEvent::Start(node)));
        }
        let (moves, places) = self.moves;
        for _ in 0..moves {
            let (near, far) = places[rng.index(places.len())];
            let at = rng.below(self.nanos / 2);
            plan.push((at, ScenarioEvent::Place(near, far)));
            if self.options.quorums_intersect {
                let node = u32::try_from(rng.below(nodes)).expect("a few");
                plan.push((rng.below(at + 1), ScenarioEvent::Crash(node)));
                plan.push((at + rng.below(self.nanos / 4), ScenarioEvent::Start(node)));
            }
        }
        // A split is refused while partitions move, so the first one comes early, before most
        // changes.
        for split in 0..self.splits {
            let soonest = split * self.nanos / 4;
            plan.push((soonest + rng.below(self.nanos / 4), ScenarioEvent::Split));
        }
        for _ in 0..self.rebalances {
            plan.push((rng.below(self.nanos / 2), ScenarioEvent::Rebalance));
        }
        plan
    }

    /// Draws the steps of an archive, further backups, and the times to restore.
    fn draw_archive(&self, rng: &mut Rng) -> Vec<(u64, ScenarioEvent)> {
        let interval = [300, 1_000, 3_000][rng.index(3)] * MS;
        let steps =
            (1..=self.nanos / interval).map(|step| (step * interval, ScenarioEvent::Archive));
        let mut plan: Vec<_> = steps.collect();
        for _ in 0..rng.below(3) {
            plan.push((rng.below(self.nanos), ScenarioEvent::BackUpWithJournals));
        }
        // With correct clocks a restore is exact.
        let steps_us = if self.steps > 0 { CLOCK_OFFSET_MAX_US } else { 0 };
        let skew_us = 100 + steps_us + self.severity.skew_us;
        for _ in 0..self.restore_points {
            plan.push((rng.below(self.nanos), ScenarioEvent::PlanRestore(skew_us)));
        }
        plan
    }

    /// Waits until no partition is moving.
    fn settle_members(&self, cluster: &mut SimCluster) -> Result<(), String> {
        if self.options.spares == 0 && self.options.replicas_begin == 0 {
            return Ok(());
        }
        for _ in 0..SETTLING_SECONDS {
            if cluster.map().is_none_or(|map| map.is_settled()) {
                return self.start_all(cluster);
            }
            // Starts nodes that should be running.
            for node in cluster.member_numbers() {
                cluster.start(node);
            }
            cluster.drive(1_000 * MS);
        }
        let what = format!("partitions still move:\n{}", cluster.describe_moves());
        Err(self.report(cluster, &what, &cluster.violations()))
    }

    pub(crate) fn start_all(&self, cluster: &mut SimCluster) -> Result<(), String> {
        // A node that was stopping, or did not start at once, is started again.
        for _ in 0..10 {
            cluster.member_numbers().into_iter().for_each(|node| cluster.start(node));
            let until = cluster.now().after_nanos(START_NANOS / 10);
            let all_up = |cluster: &SimCluster| {
                cluster.member_numbers().into_iter().all(|node| cluster.is_up(node))
            };
            if cluster.drive_until(until, all_up) {
                return Ok(());
            }
        }
        let members = cluster.member_numbers().into_iter();
        let down = members.filter(|node| !cluster.is_up(*node)).collect::<Vec<_>>();
        Err(self.report(cluster, &format!("nodes {down:?} do not start"), &cluster.violations()))
    }

    /// Ends all faults, waits, reads every key from every node, and runs the checkers.
    fn heal(&self, cluster: &mut SimCluster) -> Result<(), String> {
        cluster.end_changes();
        cluster.quiet();
        cluster.heal();
        // A power cut takes effect during a disk operation that may have begun earlier.
        cluster.drive(self.options.disk_nanos_max);
        self.start_all(cluster)?;
        cluster.drive_until(cluster.settles_at(), |_| false);
        // A change whose proposer was lost takes effect when the planner reads the register: every 20 s.
        cluster.drive_until(cluster.now().after_nanos(25_000 * MS), |it| !it.has_open_vote());
        self.settle_members(cluster)?;
        // Usually they are equal much earlier.
        let begin = cluster.now();
        let mut differences = Vec::new();
        for millis in [2_000, 4_000, 8_000, 16_000, 30_000] {
            cluster.drive(millis * MS);
            // A membership change in progress may have been made only now.
            if cluster.map().is_some_and(|map| !map.is_settled()) {
                self.settle_members(cluster)?;
            }
            if let Some(node) =
                cluster.member_numbers().into_iter().find(|node| !cluster.is_up(*node))
            {
                let what = format!("node {node} ended although nothing was wrong with it");
                return Err(self.report(cluster, &what, &cluster.violations()));
            }
            differences = cluster.differences();
            if differences.is_empty() {
                break;
            }
        }
        debug_assert!(cluster.now() <= begin.after_nanos(HEALING_NANOS + 1_000 * MS));
        if !differences.is_empty() {
            return Err(self.report(cluster, "replicas differ after healing", &differences));
        }
        let until = begin.after_nanos(HEALING_NANOS);
        while !cluster.doubts().is_empty() && cluster.now() < until {
            cluster.drive(500 * MS);
        }
        if !cluster.doubts().is_empty() {
            return Err(self.report(cluster, "members doubt members", &cluster.doubts()));
        }
        if self.restore_points > 0 {
            // The last restores may lie ahead by twice the clock skew.
            cluster.drive(2_000 * self.severity.skew_us);
            cluster.archive();
            cluster.restore_all();
        }
        cluster.mark_converged();
        let audited = cluster.audit();
        let mut violations = cluster.violations();
        violations.extend(cluster.wrong_changes());
        match audited {
            Err(problem) => Err(self.report(cluster, &problem, &violations)),
            Ok(()) if violations.is_empty() => Ok(()),
            Ok(()) => Err(self.report(cluster, "promises are broken", &violations)),
        }
    }

    pub(crate) fn report(
        &self,
        cluster: &SimCluster,
        what: &str,
        violations: &[Violation],
    ) -> String {
        let seed = self.options.seed;
        let mut text = format!("seed {seed}: {what}\n");
        for violation in violations.iter().take(8) {
            text.push_str(&format!("{violation}\n"));
        }
        let ClusterOptions { nodes, replicas, durability, disk_nanos_max, .. } = self.options;
        let shards = self.options.shard_counts();
        text.push_str(&format!(
            "{nodes} nodes of {shards:?} shards, {replicas} copies, {durability:?}, disks of up to {} us\n",
            disk_nanos_max / 1000
        ));
        text.push_str("what happened:\n");
        for (at, what) in cluster.event_log() {
            text.push_str(&format!("{:>12} us {what}\n", at.0 / 1000));
        }
        for (namespace, key) in violations.first().into_iter().filter_map(|it| cluster.subject(it))
        {
            if let Some((_, history)) = cluster.histories().find(|(id, _)| *id == namespace) {
                let described = describe(history, key);
                text.push_str(&format!("namespace {} key {key}:\n{described}", namespace.0));
            }
        }
        text
    }
}

/// Most calls of clients go to a few keys that are registers.
fn call_registers(options: &mut ClusterOptions, rng: &mut Rng) {
    options.durability = Durability::Sync;
    let target = Target {
        namespace: REGISTERS,
        keys: [2, 3, 5][rng.index(3)],
        weights: [8, 4, rng.below(4), 3, 5],
        ttl_one_in: 0,
    };
    let mut targets = vec![target];
    if rng.one_in(3) {
        targets.extend(options.mix.targets.pop());
    }
    options.mix.targets = targets;
    options.mix.levels = vec![Level::Default, Level::Default, Level::ONE];
    if options.nodes > 1 {
        options.mix.levels.extend([Level::Quorum, Level::All]);
    }
    options.mix.flags = vec![OperationFlags::default()];
}

/// Data on a majority of disks is lost with that majority, and no register survives it: at most one
/// disk loss per chapter, because the others have not caught up.
fn keep_a_majority(plan: &mut [(u64, ScenarioEvent)]) {
    let losses = plan.iter_mut().filter(|(_, event)| matches!(event, ScenarioEvent::LoseDisks(_)));
    for (_, event) in losses.skip(1) {
        if let ScenarioEvent::LoseDisks(node) = event {
            *event = ScenarioEvent::Crash(*node);
        }
    }
}

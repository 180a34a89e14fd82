//! Derives the kinds of cluster scenarios from seeds.
//!
//! Invariant: a new choice is drawn from a generator of its own, so that existing seeds keep their faults.

use annulus_cluster::rebalance::plan::Rules;
use annulus_cluster::rebalance::window::BYTES_PER_SHARD;
use annulus_engine::options::Durability;
use annulus_engine::sim::Rng;
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_node::metadata::upgrade::LEVELS;

use super::{ClusterScenario, MS};
use crate::calls::{CallMix, Target};
use crate::cluster::{ClusterOptions, FEW, LWW, REGISTERS, SIBLINGS};
use crate::fault_plan::Severity;
use crate::network::NetworkConditions;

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
        let mut formats = Rng::new(seed ^ 0xF17A);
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
            ingested_bytes_min: None,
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
            hedging_clients: 0,
            hedges_batches: false,
            operators: 0,
            users: false,
            finalized: !formats.one_in(4),
            older_format: 1 + u16::try_from(formats.below(u64::from(LEVELS.highest) - 1))
                .expect("a few"),
            planted_bug: None,
            scans: None,
            has_cache: true,
            has_separate_drives: false,
            disabled_safety_rule: None,
            starts_balanced: false,
            nodes_per_host: 1,
            partition_bits: 3,
            mix,
            pause_max: [10, 40, 200][rng.index(3)] * MS,
            gather_nanos: 0,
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
            drive_incidents: 0,
            damage_incidents: 0,
            hesitation_nanos: 0,
            feeds: None,
            flushes: 0,
            keeps_all_writes: false,
            finalizations: formats.below(4),
            kills,
            restores,
            moves,
            loses_machines,
            steps,
            clock_incidents: 0,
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
        scenario.with_damaged_tables(&mut rng)
    }

    /// Sometimes adds the flushes of `tables`, whose damage the nodes can find and rebuild before a backup.
    fn with_damaged_tables(mut self, rng: &mut Rng) -> ClusterScenario {
        if self.options.replicas > 2 && self.options.replicas_few == 0 && rng.one_in(3) {
            (self.flushes, self.options.finalized) = (rng.between(2, 8), true);
        }
        self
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
        scenario.with_damaged_tables(&mut rng)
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
        scenario.with_expiring_registers()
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
        let scenario = scenario.with_expiring_registers();
        match scenario.options.nodes >= 3 && rng.one_in(3) {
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
    /// registers. `pipelines.rs` covers the other keys.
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

    /// A scenario of many clients whose similar requests arrive together, so that they form batches. Some have a
    /// topology change, and all have the other faults.
    #[must_use]
    pub fn draw_with_batches(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0xBA7E);
        let kinds: [fn(u64) -> ClusterScenario; 6] = [
            ClusterScenario::draw,
            ClusterScenario::draw,
            ClusterScenario::draw_with_members,
            ClusterScenario::draw_with_splits,
            ClusterScenario::draw_with_mixed_shard_counts,
            ClusterScenario::draw_with_replica_counts,
        ];
        let mut scenario = kinds[rng.index(kinds.len())](seed);
        let options = &mut scenario.options;
        if options.nodes == 1 {
            (options.nodes, options.replicas) = (3, 3);
        }
        options.clients = 6 * options.nodes;
        // A cluster with an older format begins to send batches during the run.
        options.finalized |= scenario.finalizations < 3;
        (options.gather_nanos, options.pause_max) = (50 * MS, 20 * MS);
        let mix = &mut options.mix;
        mix.targets =
            vec![Target { namespace: LWW, keys: 12, weights: [8, 8, 2, 0, 0], ttl_one_in: 0 }];
        mix.levels = vec![mix.levels[rng.index(mix.levels.len())]];
        mix.flags = vec![mix.flags[rng.index(mix.flags.len())]];
        mix.deadline_ms = [(400, 404), (2_000, 2_040)][rng.index(2)];
        scenario.nanos = scenario.nanos.clamp(1_000 * MS, 4_000 * MS);
        scenario
    }

    /// The same for linearizable keys: enough of them that most writes do not find their key reserved.
    #[must_use]
    pub fn draw_with_register_batches(seed: u64) -> ClusterScenario {
        let mut scenario = ClusterScenario::draw_with_batches(seed);
        let options = &mut scenario.options;
        (options.durability, options.clients) = (Durability::Sync, 12 * options.nodes);
        let mix = &mut options.mix;
        mix.targets = vec![Target {
            namespace: REGISTERS,
            keys: 150,
            weights: [5, 8, 2, 2, 4],
            ttl_one_in: 0,
        }];
        (mix.levels, mix.flags) = (vec![Level::Default], vec![OperationFlags::default()]);
        scenario.nanos = scenario.nanos.min(2_000 * MS);
        scenario.with_expiring_registers()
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
        options.durability = Durability::Sync;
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
        scenario.nanos = rng.between(4_000, 14_000) * MS;
        scenario.changes = rng.between(1, 4);
        scenario
    }
}

/// Most calls of clients go to a few keys that are registers.
pub(super) fn call_registers(options: &mut ClusterOptions, rng: &mut Rng) {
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

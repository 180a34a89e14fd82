//! Scenarios of Redis clients that use counters, locks and transactions while nodes fail, join and leave.
//!
//! The faults and the healing are those of a [`ClusterScenario`]. Afterwards every key is read through the Redis
//! protocol, and `checker/redis.rs` checks all calls.
//!
//! Invariant: a scenario follows from its seed. No key loses a majority of its replicas for good.

use annulus_engine::options::Durability;
use annulus_engine::sim::Rng;

use crate::checker;
use crate::cluster::{RedisOptions, SimCluster};
use crate::cluster_scenario::ClusterScenario;
use crate::redis_history::Call;
use crate::resp::Reply;

const MS: u64 = 1_000_000;

/// A scenario.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RedisScenario {
    /// The cluster and its faults.
    pub cluster: ClusterScenario,
    /// The Redis configuration and the clients.
    pub redis: RedisOptions,
}

impl RedisScenario {
    /// A scenario in a database of the default mode, as the swarm runs it.
    #[must_use]
    pub fn draw(seed: u64) -> RedisScenario {
        let mut rng = Rng::new(seed ^ 0x2ED1);
        let mut cluster = ClusterScenario::draw_registers(seed);
        // The checker of Redis calls accepts no loss, whatever the faults were.
        cluster.keeps_all_writes = true;
        let options = &mut cluster.options;
        let nodes = 0..options.nodes + options.spares;
        options.shards_by_node = nodes.map(|_| [1, 2, 2, 3][rng.index(4)]).collect();
        options.clients = 0;
        let is_mixed = options.nodes > 1 && rng.one_in(4);
        cluster.severity.fault_count = [2, 5, 10][rng.index(3)];
        cluster.nanos = rng.between(2_000, 8_000) * MS;
        if options.spares > 0 {
            // One change may force-remove a node. A second one, or a lost disk, could take a majority.
            (cluster.changes, cluster.severity.disks_lost) = (1, false);
            cluster.kills = rng.below(2);
        }
        let clients = rng.between(3, 8);
        let pipelines = rng.between(100, 400);
        // One request must then create the database, which takes two round trips.
        let timeout_ms_min = u64::from(is_mixed) * 5 * cluster.options.conditions.delay_max / MS;
        let redis = RedisOptions {
            mode: None,
            others_durability: is_mixed.then_some(Durability::Periodic { window_ms: 1_000 }),
            request_timeout_ms: [200, 1_000, 10_000][rng.index(3)].max(timeout_ms_min),
            clients: u32::try_from(clients).expect("a few"),
            adders: 0,
            keys: rng.between(1, 3),
            pause_nanos_max: 2 * cluster.nanos * clients / pipelines,
        };
        RedisScenario { cluster, redis }
    }

    /// The same with native clients that increment the only counter, and with frequent flushes in some seeds.
    #[must_use]
    pub fn draw_with_increments(seed: u64) -> RedisScenario {
        let mut scenario = RedisScenario::draw(seed);
        (scenario.redis.adders, scenario.redis.keys) = (8, 1);
        scenario.cluster.options.finalized = true;
        scenario.cluster.flushes = 10 * (seed % 3);
        scenario
    }

    /// Runs the scenario, and returns the calls of its clients.
    ///
    /// # Errors
    /// A description of the violations.
    pub fn run(&self) -> Result<Vec<Call>, String> {
        let mut cluster = SimCluster::new(&self.cluster.options);
        cluster.serve_redis(self.redis);
        self.cluster.start_all(&mut cluster)?;
        if self.redis.others_durability.is_some() {
            self.create_on_first_node(&mut cluster)?;
        }
        cluster.resume_clients();
        self.cluster.run_on(&mut cluster)?;
        let audited = cluster.audit_redis();
        let mut violations = checker::redis::check(cluster.redis_calls());
        violations.extend(cluster.violations());
        match audited {
            Err(problem) => Err(self.cluster.report(&cluster, &problem, &violations)),
            Ok(()) if violations.is_empty() => Ok(cluster.redis_calls().to_vec()),
            Ok(()) => Err(self.cluster.report(&cluster, "guarantees are broken", &violations)),
        }
    }

    /// The node that creates the database chooses its mode, so that must be the node with `sync` durability.
    fn create_on_first_node(&self, cluster: &mut SimCluster) -> Result<(), String> {
        let connection = cluster.connect_redis(0);
        let mut replies = Vec::new();
        for _ in 0..100 {
            replies = cluster.call_redis(connection, &[vec!["GET", "absent"]]);
            if replies == [Reply::Null] || cluster.schemas()[0].by_name("redis-0").is_some() {
                return Ok(());
            }
            cluster.drive(500 * MS);
        }
        Err(self.cluster.report(cluster, &format!("no database was created: {replies:?}"), &[]))
    }
}

//! The promise that applications do not notice one failing node, as a table of failures and latencies.
//!
//! `events.rs` has the faults, `loads.rs` the applications, and `driver.rs` their driver. For each event, all loads run
//! together on three durable nodes, each load with its own drivers. A message and a disk operation take 0.2 ms on average.
//! `new_clients.rs` measures what hedges cost on clusters of other shapes.
//!
//! Invariant: the measurement begins with the fault, and the failing shard is the first replica of the hot key.

pub(crate) mod driver;
mod events;
mod links;
mod loads;
pub mod new_clients;

use std::cell::RefCell;
use std::rc::Rc;

use annulus_engine::model::{Instant, NamespaceId};
use annulus_engine::sim::Rng;
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_node::commands::{ItemsCreation, NsChange};
use annulus_node::metadata::compression::Compression;
use annulus_node::metadata::namespaces::{Schema, Settings};
use futures_util::future::LocalBoxFuture;

use self::driver::Driver;
use self::events::{EVENTS, Event, HEALTHY};
use self::loads::{Job, LOADS, Load, Observations, RedisPool, Work};
use crate::calls::{CallMix, Calls, PlannedCall, Target};
use crate::cluster::driver_support::ClientMap;
use crate::cluster::{ClusterOptions, LWW, REGISTERS, SimCluster};
use crate::network::NetworkConditions;

const MS: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MS;

const P99_NANOS_MAX: u64 = 10 * MS;
const LATENCY_NANOS_MAX: u64 = 30 * MS;
const HEALTHY_EXTRA_PERCENT_MAX: f64 = 2.0;

const HOT_KEY: u32 = 1;
const HOT_KEY_WRITERS: usize = 16;
const KEYS_PER_LOAD: u32 = 200;
const ITEMS: &str = "items";

/// The results of a run.
#[derive(Debug)]
pub struct FailoverReport {
    /// A heading, and a line for each event and load.
    pub table: Vec<String>,
    /// Missed targets and wrong results.
    pub problems: Vec<String>,
}

/// A load in progress.
struct Application {
    load: &'static Load,
    drivers: Vec<Rc<Driver>>,
    observations: Rc<RefCell<Observations>>,
    first_key: u32,
    next_at: Instant,
}

struct Run {
    cluster: SimCluster,
    map: ClientMap,
    victim: u32,
    victim_shard: u32,
    items: NamespaceId,
    redis: RedisPool,
    rng: Rng,
    calls: Calls,
    applications: Vec<Application>,
    jobs: Vec<LocalBoxFuture<'static, Option<()>>>,
    job_count: u32,
}

impl FailoverReport {
    /// Runs the events whose names contain `filter`.
    ///
    /// # Panics
    /// When the healthy cluster does not work.
    #[must_use]
    pub fn measure(seed: u64, filter: &str) -> FailoverReport {
        let heading = format!(
            "{:20}{:22} calls failed  p99 (ms)  max (ms) max at (ms) extra (%)",
            "event", "load"
        );
        let mut report = FailoverReport { table: vec![heading], problems: Vec::new() };
        for event in EVENTS.iter().filter(|it| it.name.contains(filter)) {
            report.add_event(event, Run::start(seed, event));
        }
        report
    }

    fn add_event(&mut self, event: &Event, mut run: Run) {
        run.warm_up();
        let began = run.cluster.now();
        for _ in 0..event.count {
            (event.begin)(&mut run);
            run.apply_load(event.fault_ms * MS);
            (event.end)(&mut run);
            run.apply_load((event.period_ms - event.fault_ms) * MS);
        }
        while !run.jobs.is_empty() {
            run.advance(run.cluster.now().after_nanos(10 * MS));
        }
        run.applications.iter().for_each(|it| self.add_row(event, it, began));
        let mut wrong: Vec<String> =
            run.cluster.violations().iter().map(ToString::to_string).collect();
        for (index, load) in LOADS.iter().enumerate() {
            let audit = run.job(index).audit();
            if run.cluster.run_scripted(vec![Box::pin(audit)]) == [None] {
                wrong.push(format!("{}: the final reads failed", load.name));
            }
            let observations = run.applications[index].observations.take();
            wrong.extend(observations.wrong.iter().map(|it| format!("{}: {it}", load.name)));
        }
        self.problems
            .extend(wrong.iter().take(10).map(|it| format!("{}: wrong result: {it}", event.name)));
    }

    fn add_row(&mut self, event: &Event, application: &Application, began: Instant) {
        let Observations { latencies_nanos, slowest, failures, .. } =
            &mut *application.observations.borrow_mut();
        latencies_nanos.sort_unstable();
        let (calls, (max, max_at), load) = (latencies_nanos.len(), *slowest, application.load);
        let p99 = latencies_nanos[(calls * 99).div_ceil(100) - 1];
        let traffic = application.drivers.iter().map(|it| it.traffic.take());
        let (requests, attempts) =
            traffic.fold((0, 0), |sum, it| (sum.0 + it.requests, sum.1 + it.attempts));
        let extra = 100.0 * attempts.saturating_sub(requests) as f64 / requests.max(1) as f64;
        let [p99_ms, max_ms, at_ms] =
            [p99, max, max_at.nanos_since(began)].map(|it| it as f64 / MS as f64);
        let (names, failed) = (format!("{:20}{:22}", event.name, load.name), failures.len());
        let row =
            format!("{names}{calls:6}{failed:7}{p99_ms:10.1}{max_ms:10.1}{at_ms:12.0}{extra:10.1}");
        let is_missed = failed > 0
            || p99 > P99_NANOS_MAX
            || max > LATENCY_NANOS_MAX
            || (event.name == HEALTHY && extra > HEALTHY_EXTRA_PERCENT_MAX);
        if is_missed && load.is_promised() {
            let first = failures
                .first()
                .map(|(at, what)| format!("  at {} ms: {what}", at.nanos_since(began) / MS));
            self.problems.push(format!("{row}{}", first.unwrap_or_default()));
        }
        self.table.push(if load.is_promised() { row } else { format!("{row}  (no target)") });
    }
}

impl Run {
    fn start(seed: u64, event: &Event) -> Run {
        let mix = CallMix {
            targets: vec![Target {
                namespace: REGISTERS,
                keys: KEYS_PER_LOAD,
                weights: [3, 3, 1, 1, 1],
                ttl_one_in: 0,
            }],
            levels: vec![Level::Default],
            primary: Level::Default,
            flags: vec![OperationFlags::default()],
            context_one_in: 0,
            contexts_of_writes: false,
            deadline_ms: (1_000, 1_000),
        };
        let (mut rng, mut calls) = (Rng::new(seed), Calls::new(seed, mix.clone()));
        let mut cluster = SimCluster::new(&ClusterOptions {
            shards: event.shards,
            has_separate_drives: event.shards > 1,
            disk_nanos_max: 400_000,
            conditions: NetworkConditions {
                delay_min: 150_000,
                delay_max: 250_000,
                ..NetworkConditions::fair()
            },
            starts_balanced: true,
            partition_bits: 4,
            ..ClusterOptions::plain(seed, 3, mix)
        });
        cluster.remove_incidental_faults();
        cluster.monitor_nodes();
        cluster.change_first_schema(|first| with_items(&first));
        cluster.start_in_turn();
        // Nodes treat the first 5 s after their start specially.
        cluster.drive(5 * SECOND);
        let map = cluster.client_map();
        let first = map.first_replica(&PlannedCall { key: HOT_KEY, ..calls.draw() });
        let victim = first.node.0 - 1;
        let application = |(number, load): (u32, &'static Load)| {
            let drivers = 0..if load.work == Work::HotKey { HOT_KEY_WRITERS } else { 1 };
            let drivers = drivers
                .map(|_| Driver::new(&cluster, load.release, Vec::new(), rng.next_u64()))
                .collect();
            Application {
                load,
                drivers,
                observations: Rc::default(),
                first_key: number * KEYS_PER_LOAD,
                next_at: Instant(0),
            }
        };
        let applications = (1..).zip(LOADS).map(application).collect();
        let items = cluster.schemas()[0].by_name(ITEMS).expect("it is in the first schema").id;
        let redis = RedisPool::new(&cluster.scripted(), (victim + 1) % 3);
        Run {
            cluster,
            map,
            victim,
            victim_shard: first.shard,
            items,
            redis,
            rng,
            calls,
            applications,
            jobs: Vec::new(),
            job_count: 0,
        }
    }

    /// Opens the connections, creates the items and the Redis database, and lets the drivers learn the usual latency.
    fn warm_up(&mut self) {
        let drivers: Vec<_> = self.drivers().cloned().collect();
        self.cluster.run_scripted(drivers.iter().map(|it| Box::pin(it.connect()) as _).collect());
        drop(drivers);
        let (items, redis) =
            (self.job(0).fill_groups(self.items), self.job(0).redis(self.redis.clone()));
        self.cluster.run_scripted(vec![Box::pin(items), Box::pin(redis)]);
        self.apply_load(SECOND);
        for Application { load, drivers, observations, .. } in &self.applications {
            let observations = &mut *observations.borrow_mut();
            assert_eq!(observations.failures, [], "{} before the event", load.name);
            (observations.latencies_nanos, observations.slowest) = Default::default();
            drivers.iter().for_each(|it| _ = it.traffic.take());
        }
    }

    fn drivers(&self) -> impl Iterator<Item = &Rc<Driver>> {
        self.applications.iter().flat_map(|it| &it.drivers)
    }

    fn apply_load(&mut self, nanos: u64) {
        let until = self.cluster.now().after_nanos(nanos);
        while self.cluster.now() < until {
            for (index, load) in LOADS.iter().enumerate() {
                if self.applications[index].next_at <= self.cluster.now() {
                    let pause = self.rng.between(1, 2 * load.interval_ms * MS);
                    self.applications[index].next_at = self.cluster.now().after_nanos(pause);
                    self.start_job(index);
                }
            }
            self.advance(self.applications.iter().map(|it| it.next_at).fold(until, Instant::min));
        }
    }

    /// Runs the jobs that have started.
    fn advance(&mut self, until: Instant) {
        self.cluster.poll_scripted(until, |context| {
            self.jobs.retain_mut(|job| job.as_mut().poll(context).is_pending());
            self.applications.iter().flat_map(|it| &it.drivers).for_each(|it| it.exchange());
        });
        for application in &self.applications {
            for (call, at, answer) in application.observations.borrow_mut().ended.drain(..) {
                self.cluster.record_end(&call, at, &answer);
            }
        }
    }

    /// The drivers of an application take its jobs alternately.
    fn job(&mut self, index: usize) -> Job {
        let Application { drivers, observations, .. } = &mut self.applications[index];
        drivers.rotate_left(1);
        self.job_count += 1;
        Job {
            number: self.job_count,
            driver: Rc::clone(&drivers[0]),
            scripted: self.cluster.scripted(),
            observations: Rc::clone(observations),
        }
    }

    fn start_job(&mut self, index: usize) {
        let (job, first_key) = (self.job(index), self.applications[index].first_key);
        let (client, drawn) = (job.number, self.calls.draw().key);
        // Each job is a client of its own, because the calls of one client of a history do not overlap.
        let mut record = |key| {
            let plan = PlannedCall { key, primary: Level::Default, ..self.calls.draw() };
            self.cluster.record_start(client, self.map.first_replica(&plan).node.0 - 1, &plan)
        };
        self.jobs.push(match LOADS[index].work {
            Work::Lww(count) => Box::pin(job.lww(count)),
            Work::Linearizable(count) => {
                let keys = (drawn..drawn + count).map(|it| first_key + it % KEYS_PER_LOAD);
                Box::pin(job.linearizable(keys.map(record).collect()))
            }
            // The previous job of this writer is still running, and another one would be a 17th writer.
            Work::HotKey if Rc::strong_count(&job.driver) > 2 => return,
            Work::HotKey => Box::pin(job.linearizable(vec![record(HOT_KEY)])),
            Work::LwwCondition => Box::pin(job.lww_condition()),
            Work::Pages => Box::pin(job.pages(self.items)),
            Work::Redis => Box::pin(job.redis(self.redis.clone())),
        });
    }
}

fn with_items(schema: &Schema) -> Schema {
    let settings =
        Settings { availability: None, ..schema.get(LWW).expect("it always exists").settings() };
    let creation = ItemsCreation::new(NsChange { name: ITEMS.to_owned(), settings });
    let ordinary = creation.ordinary().apply(schema, Compression::Lz4).expect("the name is free");
    creation.complete(ordinary).expect("the cluster is finalized").changed.expect("it is new")
}

//! What hedges cost clients that make only a few calls, on a cluster with slow disks or a distant data centre.
//!
//! Invariant: unless they contend on purpose, one client runs at a time, so every conflict is one within a call.

use std::rc::Rc;

use annulus_client::internal::Answer;
use annulus_engine::model::NamespaceId;
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_net::wire::hello::Mode;
use annulus_net::wire::status::Class;

use super::driver::{Driver, Release};
use super::{MS, SECOND};
use crate::calls::{CallMix, Calls, PlannedCall, Target, Verb};
use crate::cluster::driver_support::RecordedCall;
use crate::cluster::{ClusterOptions, DriveEvent, LWW, REGISTERS, SimCluster};

const CLIENTS: u32 = 12;
const CALLS_PER_CLIENT: u32 = 8;
/// Between the starts of contending calls, so that reads meet writes in each of their phases.
const STAGGER_NANOS: u64 = 45 * MS;

/// A cluster with three replicas in each data centre.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// To the second data centre; 0 if there is none.
    pub round_trip_ms: u64,
    /// The longest time of a disk operation.
    pub disk_ms_max: u64,
}

/// What the clients have observed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    /// The requests that the applications have made.
    pub requests: u64,
    /// The requests that the drivers have sent.
    pub attempts: u64,
    /// Calls without an answer.
    pub failures: u64,
    /// Of the slowest call.
    pub latency_ms_max: u64,
}

/// A cluster of some [`Shape`], and the cost of its clients so far.
pub struct NewClients {
    cluster: SimCluster,
    has_two_centres: bool,
    calls: Calls,
    call_count: u32,
    cost: Cost,
}

impl NewClients {
    /// Starts the cluster.
    #[must_use]
    pub fn start(seed: u64, shape: Shape) -> NewClients {
        let target =
            |namespace: NamespaceId, weights| Target { namespace, keys: 8, weights, ttl_one_in: 0 };
        let mix = CallMix {
            targets: vec![target(REGISTERS, [1, 3, 1, 1, 0]), target(LWW, [1, 1, 0, 0, 0])],
            levels: vec![Level::Default],
            primary: Level::Default,
            flags: vec![OperationFlags::default()],
            context_one_in: 0,
            contexts_of_writes: false,
            deadline_ms: (1_000, 1_000),
        };
        let (has_two_centres, calls) = (shape.round_trip_ms > 0, Calls::new(seed, mix.clone()));
        let replicas = if has_two_centres { 6 } else { 3 };
        let mut cluster = SimCluster::new(&ClusterOptions {
            replicas,
            replicas_far: replicas - 3,
            far_nanos: shape.round_trip_ms * MS / 2,
            disk_nanos_max: shape.disk_ms_max * MS,
            ..ClusterOptions::plain(seed, replicas.into(), mix)
        });
        cluster.remove_incidental_faults();
        cluster.start_in_turn();
        cluster.drive(5 * SECOND);
        NewClients { cluster, has_two_centres, calls, call_count: 0, cost: Cost::default() }
    }

    /// Runs clients with the present driver.
    pub fn run(&mut self) -> Cost {
        self.run_clients(Release::Current)
    }

    /// Runs clients that hedge their first calls after 20 ms, as the drivers of 0.5.0 do.
    pub fn run_impatient(&mut self) -> Cost {
        self.run_clients(Release::Impatient)
    }

    /// Writes a key from the data centre of this node just after the key's proposer was paused, with such a client.
    pub fn write_past_paused_proposer(&mut self, node: u32) -> Cost {
        self.write_past(node, SimCluster::pause, SimCluster::resume)
    }

    /// The same just after the proposer's disk has stalled.
    pub fn write_past_stalled_proposer(&mut self, node: u32) -> Cost {
        let stall =
            |it: &mut SimCluster, node| it.strike_drive(node, 0, DriveEvent::Freeze(2 * SECOND));
        self.write_past(node, stall, |it, node| it.heal_disk(node, 0))
    }

    fn write_past(
        &mut self,
        node: u32,
        begin: fn(&mut SimCluster, u32),
        end: fn(&mut SimCluster, u32),
    ) -> Cost {
        let (plan, driver) = (self.linearizable_put(), self.connect(Release::Impatient, node));
        let proposer = self.cluster.client_map().first_replica(&plan).node.0 - 1;
        begin(&mut self.cluster, proposer);
        self.call(&driver, &plan);
        end(&mut self.cluster, proposer);
        self.cluster.drive(3 * SECOND);
        std::mem::take(&mut self.cost)
    }

    /// Runs four such clients at once, two in each data centre, which alternately read and write one key.
    pub fn contend_impatiently(&mut self) -> Cost {
        let put = self.linearizable_put();
        let drivers = [0, 1, 0, 1].map(|node| {
            self.call_count += 1;
            self.connect(Release::Impatient, node)
        });
        for round in 0..CALLS_PER_CLIENT {
            let (began, scripted) = (self.cluster.now(), &self.cluster.scripted());
            let calls = [0, 1, 2, 3].map(|client: u32| {
                let verb = if (client + round).is_multiple_of(3) { Verb::Put } else { Verb::Get };
                self.call_count += 1;
                self.cluster.record_start(self.call_count, 0, &PlannedCall { verb, ..put })
            });
            let running = (0..).zip(&drivers).zip(&calls).map(|((client, driver), call)| {
                Box::pin(async move {
                    scripted.sleep(client * STAGGER_NANOS).await;
                    let answer = driver.execute(Mode::Linearizable, call.operation()).await;
                    (answer, scripted.now().nanos_since(began) - client * STAGGER_NANOS)
                }) as _
            });
            let ended = self.cluster.run_scripted(running.collect());
            for ((driver, call), (answer, nanos)) in drivers.iter().zip(&calls).zip(ended) {
                self.record(driver, call, &answer, nanos);
            }
        }
        std::mem::take(&mut self.cost)
    }

    fn linearizable_put(&mut self) -> PlannedCall {
        let mut plans = std::iter::repeat_with(|| self.calls.draw());
        let plan = plans.find(|it| it.namespace == REGISTERS && it.verb == Verb::Put);
        plan.expect("the mix has such calls")
    }

    fn run_clients(&mut self, release: Release) -> Cost {
        for client in 0..CLIENTS {
            let driver = self.connect(release, client % 2);
            for _ in 0..CALLS_PER_CLIENT {
                let plan = self.calls.draw();
                self.call(&driver, &plan);
            }
        }
        std::mem::take(&mut self.cost)
    }

    fn connect(&mut self, release: Release, node: u32) -> Rc<Driver> {
        let map = self.cluster.client_map();
        let map = if self.has_two_centres { map.near(node) } else { map };
        let driver =
            Driver::with_map(&self.cluster, map, release, Vec::new(), self.call_count.into());
        self.cluster.run_scripted(vec![Box::pin(driver.connect())]);
        driver
    }

    fn call(&mut self, driver: &Driver, plan: &PlannedCall) {
        self.call_count += 1;
        let (recorded, began) =
            (self.cluster.record_start(self.call_count, 0, plan), self.cluster.now());
        let mode = if plan.namespace == REGISTERS { Mode::Linearizable } else { Mode::Lww };
        let call = Box::pin(driver.execute(mode, recorded.operation()));
        let answer = self.cluster.run_scripted(vec![call]).remove(0);
        self.record(driver, &recorded, &answer, self.cluster.now().nanos_since(began));
    }

    fn record(&mut self, driver: &Driver, call: &RecordedCall, answer: &Answer, nanos: u64) {
        self.cluster.record_end(call, self.cluster.now(), answer);
        let (traffic, cost) = (driver.traffic.take(), &mut self.cost);
        cost.requests += traffic.requests;
        cost.attempts += traffic.attempts;
        cost.failures += u64::from(answer.status.class() != Class::Answered);
        cost.latency_ms_max = cost.latency_ms_max.max(nanos / MS);
    }
}

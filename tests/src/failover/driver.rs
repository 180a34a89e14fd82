//! A simulated driver: the Rust client's own [`Call`] and [`Hedger`], on scripted connections.
//!
//! Invariant: every hedge, route, flag, bound, retry and pause is their decision. The map never changes, and only
//! replicas are used.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use annulus_client::ClientOptions;
use annulus_client::internal::{
    Answer, Call, Cost, Destination, Hedger, Pause, Retry, RetryWindow, Route, Step, Subject,
    replica_set,
};
use annulus_engine::model::{Instant, OriginId, Token};
use annulus_engine::sim::Rng;
use annulus_net::wire::hello::{
    FEATURE_DEADLINE, FEATURE_GROWTH, FEATURE_HEDGE, FEATURE_HEDGED, FEATURE_ITEMS, FEATURE_ONCE,
    Hello, Mode, Replica,
};
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::{decode_batch, decode_failure};
use annulus_net::wire::scan::Scan;
use annulus_net::wire::{Class, Operation, Status};
use futures_util::FutureExt as _;
use futures_util::future::maybe_done;

use super::links::{Link, NodeLinks};
use super::{MS, SECOND};
use crate::cluster::SimCluster;
use crate::cluster::driver_support::ClientMap;
use crate::cluster::scripted::Scripted;
use crate::workload::HASH_SEED;

/// How often a waiting call checks whether its nodes are down.
const CHECK_NANOS: u64 = 10 * MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    /// It hedges, and repeats `lww` writes.
    Current,
    /// It ignores the first delay that the nodes report, as the drivers of 0.5.0 do.
    Impatient,
    /// Its nodes do not offer the feature `HEDGE`, so it hedges only reads.
    WithoutFeature,
    /// It neither knows the feature, nor hedges.
    Earlier,
}

/// Requests as the application needs them, and as they were sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    pub(super) requests: u64,
    pub(super) attempts: u64,
}

pub(crate) struct Driver {
    scripted: Scripted,
    map: ClientMap,
    features: u64,
    credential: Vec<u8>,
    hedger: RefCell<Hedger<Link>>,
    nodes: RefCell<Vec<NodeLinks>>,
    retry: RefCell<Retry>,
    pub(super) traffic: RefCell<Traffic>,
}

struct Flight {
    link: Link,
    node: OriginId,
    id: u32,
    attempt: usize,
}

struct Request<'a> {
    driver: &'a Driver,
    original: Outgoing<'a>,
    replicas: &'a [Replica],
    deadline: Instant,
    call: Call<Link>,
    flights: Vec<Flight>,
}

impl Driver {
    /// Each driver of a cluster needs its own seed.
    pub(crate) fn new(
        cluster: &SimCluster,
        release: Release,
        credential: Vec<u8>,
        seed: u64,
    ) -> Rc<Driver> {
        Driver::with_map(cluster, cluster.client_map(), release, credential, seed)
    }

    /// A driver that uses only the replicas in this map.
    pub(super) fn with_map(
        cluster: &SimCluster,
        map: ClientMap,
        release: Release,
        credential: Vec<u8>,
        seed: u64,
    ) -> Rc<Driver> {
        let mut rng = Rng::new(seed);
        let (options, feature) = match release {
            Release::Current => {
                (ClientOptions::default(), FEATURE_HEDGE | FEATURE_HEDGED | FEATURE_GROWTH)
            }
            Release::Impatient => (ClientOptions::default(), FEATURE_HEDGE),
            Release::WithoutFeature => (ClientOptions::default(), 0),
            Release::Earlier => (ClientOptions { hedge_percent: 0, ..ClientOptions::default() }, 0),
        };
        let mut hedger = Hedger::new((&options).into(), rng.next_u64());
        hedger.repeats_writes = release == Release::Current;
        Rc::new(Driver {
            scripted: cluster.scripted(),
            nodes: RefCell::new(map.shard_counts.iter().map(|_| NodeLinks::default()).collect()),
            map,
            features: FEATURE_ONCE | FEATURE_DEADLINE | FEATURE_ITEMS | feature,
            credential,
            hedger: hedger.into(),
            retry: Retry::new(&options, rng.next_u64()).into(),
            traffic: RefCell::default(),
        })
    }

    /// Waits for at most a second until every shard is connected.
    pub(crate) async fn connect(&self) {
        let is_connected = || {
            self.nodes
                .borrow()
                .iter()
                .zip(&self.map.shard_counts)
                .all(|(it, count)| it.is_connected(*count))
        };
        self.wait(self.deadline(), || is_connected().then_some(())).await;
    }

    pub(crate) async fn execute(&self, mode: Mode, operation: Operation<'_>) -> Answer {
        self.traffic.borrow_mut().requests += 1;
        self.call(mode, operation.token(), Outgoing::Operation(operation), self.deadline()).await
    }

    pub(super) async fn page(&self, mode: Mode, scan: Scan<'_>) -> Answer {
        self.traffic.borrow_mut().requests += 1;
        let tokens = scan.selection().map_or(scan.range, |it| it.tokens(scan.namespace, HASH_SEED));
        self.call(mode, tokens.first, Outgoing::Scan(scan), self.deadline()).await
    }

    /// The operations have different keys, and fit into one request.
    pub(crate) async fn batch(&self, mode: Mode, operations: &[Operation<'_>]) -> Vec<Answer> {
        let is_by_set = self.hedger.borrow_mut().splits_by_replica_set(mode, self.scripted.now());
        let mut parts = BTreeMap::<_, Vec<usize>>::new();
        for (index, operation) in operations.iter().enumerate() {
            let replicas = self.map.replicas(operation.token());
            let set = is_by_set.then(|| replica_set(replicas));
            parts.entry((replicas[0].node, replicas[0].shard, set)).or_default().push(index);
        }
        self.traffic.borrow_mut().requests += parts.len() as u64;
        let parts = join_all(parts.into_values().map(|it| self.part(mode, operations, it))).await;
        parts.into_iter().flatten().collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// Does the work of a driver's I/O thread.
    pub(super) fn exchange(&self) {
        let hello =
            Hello { features: self.features, credential: &self.credential, ..Hello::default() };
        for (node, links) in (0..).zip(self.nodes.borrow_mut().iter_mut()) {
            if let Some((wall_us, hedge_delay_us)) =
                links.exchange(&self.scripted, node, self.map.shard_counts[node as usize], &hello)
            {
                let hedger = &mut self.hedger.borrow_mut();
                hedger.set_server_time(wall_us, self.scripted.now());
                hedger.note_connection(hedge_delay_us, 0);
            }
        }
    }

    /// Names the only node that this driver cannot reach.
    pub(super) fn set_cut_off(&self, node: Option<u32>) {
        (0..)
            .zip(self.nodes.borrow_mut().iter_mut())
            .for_each(|(it, links)| links.is_cut_off = node == Some(it));
    }

    fn deadline(&self) -> Instant {
        self.scripted.now().after_nanos(SECOND)
    }

    async fn part(
        &self,
        mode: Mode,
        operations: &[Operation<'_>],
        mut indexes: Vec<usize>,
    ) -> BTreeMap<usize, Answer> {
        let (mut results, deadline, mut window) =
            (BTreeMap::new(), self.deadline(), RetryWindow::default());
        for round in 0.. {
            let part: Vec<_> = indexes.iter().map(|index| operations[*index]).collect();
            let Answer { status, body } =
                self.call(mode, part[0].token(), Outgoing::Batch(&part), deadline).await;
            if status != Status::OK {
                results.extend(
                    indexes.iter().map(|index| (*index, Answer { status, body: body.clone() })),
                );
                break;
            }
            let decoded = decode_batch(&body, &mut |it| {
                results.insert(
                    indexes[it.index as usize],
                    Answer { status: it.status, body: it.body.to_vec() },
                );
                Ok(())
            });
            decoded.expect("a valid reply");
            indexes.retain(|index| results[index].status.class() == Class::NotStarted);
            let failures =
                indexes.iter().flat_map(|it| decode_failure(results[it].status, &results[it].body));
            let Some(retry_after_ms) = failures.map(|it| it.retry_after_ms).max() else { break };
            let pause = Pause {
                round,
                at_least: Duration::from_millis(retry_after_ms.into()),
                cost: if indexes.len() < part.len() { Cost::Free } else { Cost::Budget },
            };
            let next =
                window.next(&mut self.retry.borrow_mut(), pause, self.scripted.now(), deadline);
            let Ok(until) = next else { break };
            self.wait(until, || None::<()>).await;
        }
        results
    }

    async fn call(
        &self,
        mode: Mode,
        token: Token,
        original: Outgoing<'_>,
        deadline: Instant,
    ) -> Answer {
        let (call, replicas) =
            (Call::new(&original, Subject::Keys(mode), deadline), self.map.replicas(token));
        let mut request =
            Request { driver: self, original, replicas, deadline, call, flights: Vec::new() };
        request.run().await;
        let (mut call, now) = (request.call, self.scripted.now());
        call.finish(&mut self.hedger.borrow_mut(), now);
        if let Some(node) = call.node_to_avoid() {
            self.nodes.borrow_mut()[node.0 as usize - 1].avoided_until = now.after_nanos(SECOND);
        }
        let answer = call.take_answer();
        if answer.status.class() == Class::Answered {
            self.retry.borrow_mut().succeeded();
        }
        answer
    }

    async fn wait<T>(&self, until: Instant, mut take: impl FnMut() -> Option<T>) -> Option<T> {
        std::future::poll_fn(|_| {
            self.exchange();
            let (taken, left) = (take(), until.nanos_since(self.scripted.now()));
            match taken.is_some()
                || self.scripted.sleep(left.min(CHECK_NANOS)).now_or_never().is_some()
            {
                true => Poll::Ready(taken),
                false => Poll::Pending,
            }
        })
        .await
    }
}

impl Request<'_> {
    async fn run(&mut self) {
        let (driver, mut step) = (self.driver, Step::Start);
        loop {
            let now = driver.scripted.now();
            match step {
                Step::Done => return,
                Step::Send(index) => _ = self.send(index),
                Step::Start => _ = driver.wait(self.deadline, || self.start(now)).await,
                Step::Wait => self.receive().await,
                Step::Retry => {
                    let next = self.call.retry_at(&mut driver.retry.borrow_mut(), now);
                    let Ok(until) = next else { return };
                    driver.wait(until, || None::<()>).await;
                    step = Step::Start;
                    continue;
                }
            }
            let (routes, _) = self.routes();
            step = self.call.step(&mut driver.hedger.borrow_mut(), &routes, driver.scripted.now());
        }
    }

    fn routes(&self) -> (Vec<Route>, Vec<Link>) {
        let (nodes, now) = (self.driver.nodes.borrow(), self.driver.scripted.now());
        self.replicas.iter().filter_map(|it| nodes[it.node.0 as usize - 1].route(*it, now)).unzip()
    }

    /// Sends an attempt that has waited since this time, if some connection accepts it.
    fn start(&mut self, since: Instant) -> Option<()> {
        let ((routes, _), hedger, now) =
            (self.routes(), &self.driver.hedger, self.driver.scripted.now());
        let best = self.call.choose(&mut hedger.borrow_mut(), &routes, now)?;
        self.send(best).or_else(|| {
            let left = since.after_nanos(self.call.delay_nanos()?).nanos_since(now);
            self.driver.scripted.sleep(left).now_or_never()?;
            let other = self.call.divert(
                &mut hedger.borrow_mut(),
                &routes,
                routes[best].replica.node,
                now,
            )?;
            self.send(other)
        })
    }

    fn send(&mut self, index: usize) -> Option<()> {
        let ((routes, mut links), now) = (self.routes(), self.driver.scripted.now());
        let (node, link) = (routes[index].replica.node, links.swap_remove(index));
        let is_first_impaired =
            routes[0].replica != self.replicas[0] || routes[0].is_avoided || !routes[0].has_room;
        let to = Destination {
            node,
            has_feature: routes[index].has_feature,
            has_idempotency_keys: true,
            replicas: self.replicas,
            is_first_impaired,
        };
        let plan = self.call.plan(&mut self.driver.hedger.borrow_mut(), to, now)?;
        let id = link.send(
            &self.call.request(&plan, &self.original, &mut Vec::new()),
            plan.frame_flags(),
            now,
            self.deadline,
        )?;
        let attempt = self.call.note_sent(plan, link.clone(), id, now);
        self.flights.push(Flight { link, node, id, attempt });
        self.driver.traffic.borrow_mut().attempts += 1;
        Some(())
    }

    /// Waits for a reply or an alarm, and leaves nodes that are down.
    async fn receive(&mut self) {
        let (driver, check_at) = (self.driver, self.driver.scripted.now().after_nanos(CHECK_NANOS));
        let until = self.call.wake_at().unwrap_or(check_at).min(check_at).min(self.deadline);
        let take =
            || self.flights.iter().find_map(|it| Some((it.attempt, it.link.take_reply(it.id)?)));
        let (ended, now) = (driver.wait(until, take).await, driver.scripted.now());
        if let Some((attempt, reply)) = ended {
            self.flights.retain(|it| it.attempt != attempt);
            self.call.receive(&mut driver.hedger.borrow_mut(), attempt, reply, now);
        } else if self
            .routes()
            .0
            .iter()
            .all(|up| self.flights.iter().all(|it| it.node != up.replica.node))
        {
            self.start(now);
        }
    }
}

/// Unlike the function of `futures_util`, this needs no wakers, which scripted clients lack.
pub(crate) async fn join_all<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut futures: Vec<_> = futures.map(|it| Box::pin(maybe_done(it))).collect();
    std::future::poll_fn(|context| {
        let pending =
            futures.iter_mut().map(|it| it.as_mut().poll(context)).filter(Poll::is_pending);
        if pending.count() == 0 { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    futures.iter_mut().filter_map(|it| it.as_mut().take_output()).collect()
}

//! The promise of availability as one table: with one impaired node, every quorum operation succeeds.
//!
//! `operations.rs` has the rows, `impairments.rs` the columns, and `limits.rs` the cells that cannot hold. One cluster
//! runs all rows of a column, while background clients make a history for the usual checkers. A cell holds if its
//! operations succeed with the right results, and `status` and the health metric of every ready node agree with that.
//!
//! Invariant: a scenario follows from its seed. Consecutive seeds cover all columns, and then their other clusters.

mod impairments;
mod limits;
mod operations;
mod session;

use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_net::wire::hello::{self, Limits};
use annulus_node::commands::ClusterStatus;
use annulus_node::health::{ClusterHealth, HealthState};
use annulus_node::metadata::namespaces::Mode;
use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, Shared};

use self::impairments::{COLUMNS, Column, Victim};
use self::limits::{Need, is_limited};
use self::operations::{Action, Before, Namespace, ROWS, Row};
use self::session::{Failure, Outcome, Session};
use crate::calls::{CallMix, Target};
use crate::cluster::{ClusterOptions, LWW, REGISTERS, SIBLINGS, SimCluster, users};
use crate::failover::driver::{Driver, Release};

const MS: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MS;

/// The clusters, as the number of shards of each node.
const SHAPES: [&[u32]; 4] = [&[1, 1, 1], &[2, 1, 3], &[1, 1, 1, 1, 1], &[1, 3, 2, 1, 2]];

/// One column of the table on one cluster.
#[derive(Clone, Copy, Debug)]
pub struct AvailabilityScenario {
    seed: u64,
    column: &'static Column,
    shards: &'static [u32],
    /// The mode in which batches have the largest allowed size. They take most of the CPU time.
    largest_batches: Mode,
}

/// A scenario in progress.
struct Run {
    cluster: SimCluster,
    column: &'static str,
    node_count: u32,
    /// The impaired node.
    victim: u32,
    /// The nodes that clients use.
    entries: Vec<u32>,
}

impl AvailabilityScenario {
    /// The number of columns. The seeds below it run each column once.
    pub const IMPAIRMENTS: u64 = COLUMNS.len() as u64;
    /// The seeds below this number run the whole table: each column on every shape, with each of the three modes.
    pub const TABLE_SEEDS: u64 = Self::IMPAIRMENTS * SHAPES.len() as u64 * 3;

    /// The scenario of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> AvailabilityScenario {
        let (round, index) = (seed / Self::IMPAIRMENTS, seed % Self::IMPAIRMENTS);
        let column = nth(COLUMNS.iter().collect(), index);
        let shapes = SHAPES.into_iter().filter(|it| it.len() >= column.nodes_min as usize);
        let shards = nth(shapes.collect(), round + index);
        let modes = vec![Mode::Lww, Mode::Siblings, Mode::Linearizable];
        AvailabilityScenario { seed, column, shards, largest_batches: nth(modes, round + index) }
    }

    /// Runs all rows.
    ///
    /// # Errors
    /// A line for each cell that does not hold.
    pub fn run(&self) -> Result<(), String> {
        let found = self.run_cells().unwrap_or_else(|it| vec![format!("preparation: {it:?}")]);
        let (AvailabilityScenario { seed, shards, .. }, column) = (self, self.column.name);
        match found.is_empty() {
            true => Ok(()),
            false => {
                Err(format!("{column}, shards {shards:?}, seed {seed}:\n  {}", found.join("\n  ")))
            }
        }
    }

    fn run_cells(&self) -> Outcome<Vec<String>> {
        let (column, mut run) = (self.column, self.start()?);
        let before = match column.is_cluster_new {
            true => vec![Before::default(); ROWS.len()],
            false => run.prepare()?,
        };
        let mut early = self.driver_rows(&mut run, &before);
        (column.impair)(&mut run)?;
        let detected = run.cluster.now().after_nanos(column.detection_ms * MS);
        run.cluster.poll_scripted(detected, |context| {
            // A cell that cannot hold is certain to fail only after the detection.
            let holding =
                early.iter().filter(|(row, _)| !is_limited(column.name, run.node_count, row.needs));
            holding.for_each(|(_, client)| _ = client.clone().poll_unpin(context));
        });
        run.entries.retain(|node| *node != run.victim || column.victim == Victim::Ready);
        let mut found = self.check_readiness(&run);
        // In a new cluster, gossip may still show nodes as incomplete that have just become ready.
        let mut reports = if column.is_cluster_new { Vec::new() } else { run.health_metrics() };

        let mut clients = Vec::new();
        for (row, before) in ROWS.iter().zip(before) {
            if let Action::Client(client) = row.action {
                let mut session = run.session(row.namespace_name());
                if matches!(row.namespace, Namespace::Keys(mode) if mode == self.largest_batches) {
                    session.batch_size = Limits::default().batch_count_max as usize;
                }
                clients.push(client(session, before));
            } else if let Action::Driver(_) = row.action {
                clients.push(Box::pin(early.remove(0).1));
            }
        }
        clients.extend(column.load.map(|load| load(run.session("default"), Before::default())));
        let mut outcomes = run.cluster.run_scripted(clients).into_iter();
        reports.extend(run.health_metrics());
        reports.extend(run.statuses()?);
        found.extend(self.check_readiness(&run));
        let wrong = reports.iter().find(|it| !column.health.contains(&it.state));
        found.extend(wrong.map(|it| format!("expected {:?}, found {it}", column.health)));

        for row in ROWS {
            let outcome = match row.action {
                Action::Client(_) | Action::Driver(_) => {
                    outcomes.next().expect("one for each client")
                }
                Action::Operator(operate) => operate(&mut run),
            };
            let wrong = self.check_cell(&run, row, outcome, &reports);
            found.extend(wrong.map(|what| format!("{}: {what}", row.name)));
        }
        found.extend(outcomes.filter_map(Result::err).map(|it| format!("load: {it:?}")));
        found.extend(run.cluster.violations().iter().take(5).map(ToString::to_string));
        Ok(found)
    }

    /// The rows that use a driver, connected but not yet started.
    fn driver_rows(
        &self,
        run: &mut Run,
        before: &[Before],
    ) -> Vec<(&'static Row, Shared<LocalBoxFuture<'static, Outcome>>)> {
        let mut rows = Vec::new();
        for (seed, (row, before)) in (self.seed..).zip(ROWS.iter().zip(before)) {
            let Action::Driver(client) = row.action else { continue };
            let mut session = run.session(row.namespace_name());
            let driver = Driver::new(
                &run.cluster,
                Release::Current,
                users::login(session.user).credential(),
                seed,
            );
            if !self.column.is_cluster_new {
                run.finish(driver.connect());
            }
            let mode = match row.namespace {
                Namespace::Keys(Mode::Linearizable) => hello::Mode::Linearizable,
                Namespace::Keys(Mode::Siblings) => hello::Mode::Siblings,
                _ => hello::Mode::Lww,
            };
            session.driver = Some((driver, mode));
            rows.push((row, client(session, before.clone()).shared()));
        }
        rows
    }

    /// Starts the cluster, and waits until all nodes are ready.
    fn start(&self) -> Outcome<Run> {
        let target =
            |namespace| Target { namespace, keys: 9, weights: [2, 4, 1, 0, 0], ttl_one_in: 0 };
        let mix = CallMix {
            targets: [LWW, SIBLINGS, REGISTERS].map(target).into(),
            levels: vec![Level::Default],
            primary: Level::Default,
            flags: vec![OperationFlags::default()],
            context_one_in: 1,
            contexts_of_writes: false,
            deadline_ms: (1_000, 1_000),
        };
        let node_count = u32::try_from(self.shards.len()).expect("a few nodes");
        let mut cluster = SimCluster::new(&ClusterOptions {
            spares: 2,
            shards_by_node: self
                .shards
                .iter()
                .map(|it| it + u32::from(self.column.has_drives && *it == 1))
                .collect(),
            has_separate_drives: self.column.has_drives,
            clients: 2,
            pause_max: 300 * MS,
            users: true,
            starts_balanced: true,
            partition_bits: 4,
            ..ClusterOptions::plain(self.seed, node_count, mix)
        });
        cluster.remove_incidental_faults();
        cluster.monitor_nodes();
        cluster.quiet_restricted_user();
        cluster.change_first_schema(|first| {
            ROWS.iter().fold(first, |it, row| row.create_namespace(it))
        });
        cluster.start_in_turn();
        let entries: Vec<u32> = (0..node_count).collect();
        let victim = nth(entries.clone(), self.seed + self.seed / Self::IMPAIRMENTS / 4);
        let mut run = Run { cluster, column: self.column.name, node_count, victim, entries };
        let are_ready = |it: &SimCluster| (0..node_count).all(|node| it.is_ready(node));
        run.wait("the nodes do not become ready", 30 * SECOND, are_ready).map(|()| run)
    }

    fn check_readiness(&self, run: &Run) -> Vec<String> {
        let is_wrong = |node: &u32| match (run.entries.contains(node), self.column.victim) {
            (false, Victim::Unused) => false,
            (is_used, _) => run.cluster.can_serve(*node) != is_used,
        };
        let wrong = (0..run.node_count).filter(is_wrong);
        wrong.map(|node| format!("node {node}: ready is {}", run.cluster.can_serve(node))).collect()
    }

    /// What is wrong with a cell, if anything.
    fn check_cell(
        &self,
        run: &Run,
        row: &Row,
        outcome: Outcome,
        reports: &[ClusterHealth],
    ) -> Option<String> {
        let is_limited = is_limited(self.column.name, run.node_count, row.needs);
        match (outcome, is_limited) {
            (Ok(()), false) | (Err(Failure::Unavailable(_)), true) => {}
            (Ok(()), true) if !row.needs.is_certain() => {}
            (Ok(()), true) => return Some("succeeds, but is listed as a limit".to_owned()),
            (Err(Failure::Unavailable(what)), _) => return Some(what),
            (Err(Failure::Wrong(what)), _) => return Some(format!("wrong result: {what}")),
        }
        let is_unavailable = |health: &ClusterHealth| {
            let mut namespaces = health.namespaces.iter();
            namespaces
                .any(|it| it.name == row.namespace_name() && it.state == HealthState::Unavailable)
        };
        // The first reports are older than the Redis database.
        let last = reports.last().expect("some node has reported");
        let lacks_majority = matches!(row.needs, Need::Majority | Need::MajorityAndWatermark)
            && limits::is_limited(self.column.name, run.node_count, Need::Majority);
        let is_right = match lacks_majority {
            true => is_unavailable(last),
            false => !reports.iter().any(is_unavailable),
        };
        (!is_right).then(|| "the health of its namespace contradicts the result".to_owned())
    }
}

/// The item at this index, counted in a circle.
fn nth<T: Copy>(items: Vec<T>, index: u64) -> T {
    items[usize::try_from(index % items.len() as u64).expect("an index")]
}

impl Run {
    /// Fills the namespaces of the rows, and begins the archive.
    fn prepare(&mut self) -> Outcome<Vec<Before>> {
        // Nodes treat the first 5 s after their start specially.
        self.cluster.drive(3 * SECOND);
        let prepare =
            |row: &'static Row| Box::pin(row.prepare(self.session(row.namespace_name()))) as _;
        let clients = ROWS.iter().map(prepare).collect();
        let before = self.cluster.run_scripted(clients).into_iter().collect();
        self.cluster.archive();
        before
    }

    /// Another node than the impaired one.
    fn other(&self, distance: u32) -> u32 {
        (self.victim + distance) % self.node_count
    }

    /// A session for a namespace, or for `default` if that does not exist yet.
    fn session(&self, namespace: &str) -> Session {
        let id = self.cluster.schemas()[0].by_name(namespace).map_or(LWW, |it| it.id);
        Session::new(self.cluster.scripted(), &self.entries, id)
    }

    /// Runs the cluster until a client has ended.
    fn finish<T>(&mut self, client: impl Future<Output = T>) -> T {
        self.cluster.run_scripted(vec![Box::pin(client)]).remove(0)
    }

    fn wait(
        &mut self,
        otherwise: &str,
        nanos: u64,
        is_done: impl Fn(&SimCluster) -> bool,
    ) -> Outcome {
        let until = self.cluster.now().after_nanos(nanos);
        while !is_done(&self.cluster) {
            if self.cluster.now() >= until {
                return Err(Failure::Unavailable(otherwise.to_owned()));
            }
            self.cluster.drive(20 * MS);
        }
        Ok(())
    }

    fn last_event(&self) -> String {
        self.cluster.event_log().last().map(|(_, what)| what.clone()).unwrap_or_default()
    }

    fn health_metrics(&self) -> Vec<ClusterHealth> {
        let assess = |node: &u32| self.cluster.assessment(*node).expect("the node runs").health;
        self.entries.iter().map(assess).collect()
    }

    /// The health in each node's reply to `status`.
    fn statuses(&mut self) -> Outcome<Vec<ClusterHealth>> {
        let status = |node: &u32| {
            let mut session = Session::new(self.cluster.scripted(), &[*node], LWW);
            Box::pin(async move {
                let status = serde_json::from_value(session.admin("status", "{}").await?);
                let health = status.ok().and_then(|it: ClusterStatus| it.health);
                health.ok_or_else(|| Failure::Wrong("`status` reports no health".to_owned()))
            }) as _
        };
        let clients = self.entries.iter().map(status).collect();
        self.cluster.run_scripted(clients).into_iter().collect()
    }
}

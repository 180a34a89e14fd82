//! The phases of a run: each node is killed once and paused once, and the cluster recovers in between. Short pauses
//! of all nodes in turn follow, which make the drivers hedge.
//!
//! Invariant: at most one node is faulty. A phase ends only when every driver has reached the goals of `progress.rs`.
//! Commands start in bursts, and a fault begins during a burst, so that it interrupts requests.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use annulus_engine::model::rng::Rng;

use crate::Fallible;
use crate::cluster::{Cluster, Fault, NODE_COUNT};
use crate::command::{Command, Namespace};
use crate::programs::{Output, Programs};
use crate::progress::{self, TIMEOUT_MS};
use crate::reply::Exchange;
use crate::workload::Workload;

/// Concurrent callers of each driver, besides its feed reader.
const CALLER_COUNT: usize = 6;
/// Time between two bursts. It bounds the CPU time and the size of the history.
const BURST_PERIOD: Duration = Duration::from_millis(40);
/// One call in this many has a timeout of a few milliseconds, which ends it at an arbitrary stage.
const SHORT_TIMEOUT_ONE_IN: u64 = 30;
const RECOVERY_MIN: Duration = Duration::from_secs(1);
const SHORT_PAUSE_COUNT: u16 = 6 * NODE_COUNT;
/// How often a long phase prints the goals that it waits for.
const REPORT_PERIOD: Duration = Duration::from_secs(10);

/// The indexes of a driver's latest exchanges.
#[derive(Clone, Default)]
struct Callers {
    latest: [Option<usize>; CALLER_COUNT],
    latest_feed: Option<usize>,
    cursor: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Health {
    Faulty,
    Recovering,
}

pub(crate) struct Run<'s> {
    cluster: Cluster<'s>,
    programs: Programs<'s>,
    rng: Rng,
    workload: Workload,
    patience: Duration,
    /// By driver.
    callers: Vec<Callers>,
    /// In the order of sending. The index is the tag.
    exchanges: Vec<Exchange>,
}

impl<'s> Run<'s> {
    pub(crate) fn new(
        cluster: Cluster<'s>,
        programs: Programs<'s>,
        mut rng: Rng,
        patience: Duration,
    ) -> Run<'s> {
        let callers = vec![Callers::default(); programs.names.len()];
        let workload = Workload::new(rng.fork());
        Run { cluster, programs, rng, workload, patience, callers, exchanges: Vec::new() }
    }

    pub(crate) fn all_phases(&mut self) -> Fallible<()> {
        // A pause can be shorter or longer than the timeout of the calls that it delays.
        let mut faults = Vec::new();
        for node in 0..NODE_COUNT {
            faults.push((Fault::Kill, node, self.rng.between(300, TIMEOUT_MS)));
            faults.push((Fault::Pause, node, self.rng.between(300, 2 * TIMEOUT_MS)));
        }
        self.rng.shuffle(&mut faults);
        self.phase("all nodes are up", Health::Recovering, RECOVERY_MIN)?;
        for (fault, node, duration_ms) in faults {
            self.begin_fault(fault, node)?;
            let title = format!("{fault:?} node {}", node + 1).to_lowercase();
            self.phase(&title, Health::Faulty, Duration::from_millis(duration_ms))?;
            self.cluster.heal(node)?;
            self.phase(&format!("node {} returns", node + 1), Health::Recovering, RECOVERY_MIN)?;
        }
        self.pause_briefly()?;
        self.phase("the short pauses have ended", Health::Recovering, RECOVERY_MIN)?;
        self.read_final_state()
    }

    /// Stops all processes.
    pub(crate) fn into_exchanges(self) -> Vec<Exchange> {
        self.exchanges
    }

    fn begin_fault(&mut self, fault: Fault, node: u16) -> Fallible<()> {
        self.burst()?;
        let delay = Duration::from_micros(self.rng.below(2000));
        self.receive_for(delay)?;
        self.cluster.begin(fault, node)
    }

    /// A node resumes before the deadlines of the attempts that it holds, and runs them after their hedges and later calls.
    fn pause_briefly(&mut self) -> Fallible<()> {
        self.log("pause each node briefly");
        for node in (0..NODE_COUNT).cycle().take(SHORT_PAUSE_COUNT.into()) {
            self.begin_fault(Fault::Pause, node)?;
            for _ in 0..self.rng.between(1, 3) {
                self.burst()?;
                self.receive_for(BURST_PERIOD)?;
            }
            self.cluster.heal(node)?;
            self.burst()?;
            // Drivers avoid a node for a multiple of its pause.
            self.receive_for(5 * BURST_PERIOD)?;
        }
        Ok(())
    }

    fn phase(&mut self, title: &str, health: Health, duration_min: Duration) -> Fallible<()> {
        self.log(title);
        let (began, first) = (Instant::now(), self.exchanges.len());
        let mut next_report = REPORT_PERIOD;
        loop {
            self.burst()?;
            self.receive_for(BURST_PERIOD)?;
            if began.elapsed() < duration_min {
                continue;
            }
            let Err(error) = self.expect_progress(first, health) else { return Ok(()) };
            if began.elapsed() >= next_report {
                next_report = began.elapsed() + REPORT_PERIOD;
                let text = error.to_string();
                let goals = text.lines().filter(|line| !line.starts_with(' '));
                goals.for_each(|goal| self.log(&format!("waiting: {goal}")));
            }
            let is_exhausted = |driver| progress::is_exhausted(&self.exchanges[first..], driver);
            if (0..self.callers.len()).all(is_exhausted) {
                self.expect_time_left(began, &format!("{title}: {error}"))?;
            }
        }
    }

    fn expect_progress(&self, first: usize, health: Health) -> Fallible<()> {
        let (phase, is_recovering) = (&self.exchanges[first..], health == Health::Recovering);
        let missing = |(driver, name)| {
            let streak = progress::missing_streak(phase, driver);
            let what = streak.or(progress::missing_node(phase, driver).filter(|_| is_recovering))?;
            Some(format!("{name} {what}"))
        };
        let missing: Vec<_> = self.programs.names.iter().enumerate().filter_map(missing).collect();
        match missing.is_empty() {
            true if is_recovering => self.cluster.expect_ready(),
            true => Ok(()),
            false => Err(missing.join("\n").into()),
        }
    }

    /// Waits for all results. Then every key is read, and every driver both continues its feed and reads a full copy.
    fn read_final_state(&mut self) -> Fallible<()> {
        self.log("read the final state");
        self.await_results(0)?;
        let keys_of = |it: &Exchange| {
            it.reply.entries.iter().map(|entry| (it.namespace, entry.key)).collect::<Vec<_>>()
        };
        let keys: BTreeSet<_> = self.exchanges.iter().flat_map(keys_of).collect();
        let mut commands = Vec::new();
        for (driver, callers) in self.callers.iter().enumerate() {
            let feeds = [callers.cursor.clone(), None].map(|since| Command::Feed { since });
            commands.extend(feeds.map(|feed| (driver, Namespace::Lww, feed)));
        }
        let reads = (0..self.callers.len()).cycle().zip(keys);
        commands.extend(reads.map(|(driver, (space, key))| (driver, space, Command::Read { key })));

        let mut last_success = Instant::now();
        while !commands.is_empty() {
            let first = self.exchanges.len();
            for (driver, namespace, command) in commands.drain(..commands.len().min(64)) {
                self.send(driver, namespace, command, None)?;
            }
            self.await_results(first)?;
            if self.exchanges[first..].iter().any(Exchange::is_success) {
                last_success = Instant::now();
            }
            for failed in self.exchanges[first..].iter().filter(|it| !it.is_success()) {
                self.expect_time_left(last_success, &self.describe(failed))?;
                commands.push((failed.driver, failed.namespace, failed.command.clone()));
            }
        }
        Ok(())
    }

    fn await_results(&mut self, first: usize) -> Fallible<()> {
        let began = Instant::now();
        loop {
            self.receive_for(BURST_PERIOD)?;
            match self.exchanges[first..].iter().find(|it| !it.is_answered()) {
                Some(waiting) => self.expect_time_left(began, &self.describe(waiting))?,
                None => return Ok(()),
            }
        }
    }

    /// Starts a command for each idle caller.
    fn burst(&mut self) -> Fallible<()> {
        let mut drivers: Vec<usize> = (0..self.callers.len()).collect();
        self.rng.shuffle(&mut drivers);
        for driver in drivers {
            for caller in 0..CALLER_COUNT {
                let previous =
                    self.callers[driver].latest[caller].map(|it| (it, &self.exchanges[it]));
                if previous.is_none_or(|(_, it)| it.is_answered()) {
                    let (namespace, command) = self.workload.next(previous);
                    let is_short = self.rng.one_in(SHORT_TIMEOUT_ONE_IN);
                    let timeout_ms = if is_short { self.rng.between(1, 20) } else { TIMEOUT_MS };
                    let index = self.send(driver, namespace, command, Some(timeout_ms))?;
                    self.callers[driver].latest[caller] = Some(index);
                } else if let Some((_, waiting)) = previous
                    && Duration::from_nanos(self.programs.now_ns() - waiting.sent_ns)
                        > self.patience
                {
                    return Err(format!("a call has not ended: {}", self.describe(waiting)).into());
                }
            }
            let Callers { latest_feed, cursor, .. } = &self.callers[driver];
            if latest_feed.is_none_or(|it| self.exchanges[it].is_answered()) && self.rng.one_in(5) {
                let feed = Command::Feed { since: cursor.clone() };
                let index = self.send(driver, Namespace::Lww, feed, None)?;
                self.callers[driver].latest_feed = Some(index);
            }
        }
        Ok(())
    }

    fn send(
        &mut self,
        driver: usize,
        namespace: Namespace,
        command: Command,
        timeout_ms: Option<u64>,
    ) -> Fallible<usize> {
        let mut exchange = Exchange::new(driver, namespace, command, self.programs.now_ns());
        exchange.timeout_ms = timeout_ms;
        let index = self.exchanges.len();
        self.programs.send(driver, &format!("@{index} {}", exchange.line()))?;
        self.exchanges.push(exchange);
        Ok(index)
    }

    fn receive_for(&mut self, duration: Duration) -> Fallible<()> {
        let deadline = Instant::now() + duration;
        while let Some(Output { driver, at_ns, line }) = self.programs.receive(deadline) {
            let name = &self.programs.names[driver];
            let (tag, result) = line.split_once(' ').unwrap_or_default();
            let index = tag.strip_prefix('@').and_then(|it| it.parse::<usize>().ok());
            let exchange = index.and_then(|it| self.exchanges.get_mut(it));
            let Some(exchange) = exchange.filter(|it| it.driver == driver && !it.is_answered())
            else {
                return Err(format!("{name} wrote a result without a command: {line:.400}").into());
            };
            if !exchange.finish(result, at_ns) {
                return Err(format!("{name} wrote an impossible result: {exchange}").into());
            }
            if let Some((cursor, _)) = &exchange.reply.cursor {
                self.callers[driver].cursor = Some(cursor.clone());
            }
        }
        self.programs.expect_running()?;
        self.cluster.expect_running()
    }

    fn expect_time_left(&self, began: Instant, what: &str) -> Fallible<()> {
        match began.elapsed() < self.patience {
            true => Ok(()),
            false => Err(format!("no progress after {:?}: {what}", self.patience).into()),
        }
    }

    fn describe(&self, exchange: &Exchange) -> String {
        format!("{} {exchange}", self.programs.names[exchange.driver])
    }

    fn log(&self, text: &str) {
        println!("{:>9} us: {text}", self.programs.now_ns() / 1000);
    }
}

//! Scenarios of whole clusters: clients, faults, healing, and the checkers' verdict.
//!
//! A scenario consists of chapters. In each, clients make calls while faults come and go; then all
//! faults end, sixty virtual seconds pass, all replicas must be equal (P8), every node must
//! consider all members alive, every key is read from every node, and all checkers run on the
//! entire history.
//!
//! Invariant: a scenario follows from its seed; every violation is reported with the history of the
//! key.

mod clocks;
mod draw;
mod drives;
mod hedges;
mod holes;
mod incident;
mod items;
mod locks;
mod pipelines;
mod removals;
mod tables;

use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::sim::Rng;

use crate::checker::{Tally, Violation, describe};
use crate::cluster::{
    BackupStats, ClusterOptions, DriveStats, FeedOptions, HedgeStats, SimCluster, has_registers,
};
use crate::fault_plan::{self, ScenarioEvent, Severity};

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
    /// Attempts per chapter to raise an older format version.
    pub finalizations: u64,
    /// How often the first node that joins is killed while it joins.
    pub kills: u64,
    /// How often per chapter a node's disks are replaced by an old copy.
    pub restores: u64,
    /// Incidents of single drives per chapter.
    pub drive_incidents: u64,
    /// Incidents of damaged tables and logs per chapter.
    pub damage_incidents: u64,
    /// How long the operator refuses to accept a loss after the faults have ended, in nanoseconds.
    pub hesitation_nanos: u64,
    /// The change feeds that [`ClusterScenario::run`] mirrors.
    pub feeds: Option<FeedOptions>,
    /// Flushes of each shard per chapter. If there are any, tables are also compacted and damaged.
    pub flushes: u64,
    /// Whether only one node per chapter loses data, so that every write on a majority survives.
    pub keeps_all_writes: bool,
    /// Number of placement changes per chapter, and the choices: replicas in either data centre.
    pub moves: (u64, &'static [(u8, u8)]),
    /// Whether a machine is lost for good and replaced between chapters.
    pub loses_machines: bool,
    /// Clock steps per chapter, of 50 ms to a day.
    pub steps: u64,
    /// How often per chapter one node gets a wrong clock that it cannot notice by itself.
    pub clock_incidents: u64,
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
    /// Messages between nodes that carried a batch.
    pub batches: u64,
    /// Keys that the running shards have confirmed without reading them.
    pub reads_saved: u64,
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
    /// What has become of lost and copied drives.
    pub drives: DriveStats,
    /// Faults that have destroyed records, and the losses that the nodes have recorded.
    pub damage: (usize, usize),
    /// The races that hedging clients have reached.
    pub hedges: HedgeStats,
    /// Writes of the restricted user that were accepted, and those that were refused.
    pub restricted_writes: (u64, u64),
    /// Restores that were checked, and those that were refused.
    pub restores: (u64, u64),
    /// What has become of the backups.
    pub backups: BackupStats,
    /// Whether the cluster raised its format version.
    pub is_upgraded: bool,
    /// The results that passed without being proved correct.
    pub tally: Tally,
}

impl ClusterScenario {
    /// Runs the scenario.
    ///
    /// # Errors
    /// A description of the violations.
    pub fn run(&self) -> Result<ScenarioStats, String> {
        let mut cluster = SimCluster::new(&self.options);
        if let Some(feeds) = self.feeds {
            cluster.add_feeds(feeds);
        }
        self.start_all(&mut cluster)?;
        self.run_on(&mut cluster)
    }

    /// Runs the chapters on a cluster that has started.
    pub(crate) fn run_on(&self, cluster: &mut SimCluster) -> Result<ScenarioStats, String> {
        let mut rng = Rng::new(self.options.seed ^ 0x7E11);
        let mut interrupted = 0;
        let upgrades = self.finalizations > 0 && !cluster.is_finalized();
        if self.backups + self.restore_points > 0 {
            cluster.damage_backups(self.options.seed ^ 0xDA3A);
        }
        if self.restore_points > 0 {
            cluster.archive();
        }
        // A rebuild depends on the faults that the other replicas report.
        if self.flushes > 0 {
            cluster.monitor_nodes();
        }
        for chapter in 0..self.chapters {
            if chapter > 0 {
                self.await_complete_replicas(cluster)?;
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
                || upgrades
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
            plan.extend(self.draw_clock_incidents(&mut rng));
            plan.extend(self.draw_changes(&mut rng));
            plan.extend(self.draw_drive_incidents(&mut rng));
            plan.extend(self.draw_absences(&mut rng));
            plan.extend(self.draw_damage_incidents(&mut rng));
            plan.extend(self.draw_table_events(&mut rng));
            if self.keeps_all_writes {
                tables::confine_damage(&mut plan);
            }
            if upgrades {
                plan.extend(
                    (0..self.finalizations)
                        .map(|_| (rng.below(self.nanos), ScenarioEvent::Finalize)),
                );
            }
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
        let batches = cluster.network().traffic().batches;
        let stats = ScenarioStats {
            calls: cluster.histories().map(|(_, history)| history.events.len() as u64).sum(),
            answered: cluster
                .answers()
                .iter()
                .filter(|(status, _)| status.0 < 64)
                .map(|(_, count)| count)
                .sum(),
            turns: cluster.turns(),
            batches,
            reads_saved: cluster.reads_saved(),
            changes: cluster.changes_of_namespaces().0,
            splits: cluster.partitioning().splits,
            is_rebalanced: !self.options.starts_balanced
                && cluster.map().is_some_and(|map| map.placement_version() > 1),
            interrupted,
            moves: cluster.moves_of_copies(),
            copies_refused: cluster.copies_refused(),
            drives: cluster.drive_stats(),
            damage: cluster.damage_counts(),
            hedges: cluster.hedge_stats(),
            restricted_writes: cluster.restricted_writes(),
            restores: cluster.restores(),
            backups: cluster.backup_stats(),
            is_upgraded: upgrades && cluster.is_finalized(),
            tally: cluster.tally(),
        };
        Ok(stats)
    }

    /// Waits until replaced disks have caught up, as an operator does before replacing the next one. Registers that lose
    /// a second replica earlier stay unavailable by design.
    fn await_complete_replicas(&self, cluster: &mut SimCluster) -> Result<(), String> {
        let until = cluster.now().after_nanos(HEALING_NANOS);
        while self.has_registers() && !cluster.incomplete_nodes().is_empty() {
            if cluster.now() >= until {
                let what = format!("nodes {:?} stay incomplete", cluster.incomplete_nodes());
                return Err(self.report(cluster, &what, &cluster.violations()));
            }
            cluster.drive(500 * MS);
        }
        Ok(())
    }

    /// Loses a machine for good and replaces it by another while clients work.
    fn lose_a_machine(&self, rng: &mut Rng, cluster: &mut SimCluster) -> Result<(), String> {
        let members = cluster.member_numbers();
        let lost = members[rng.index(members.len())];
        cluster.note(format!("node {lost} is lost for good"));
        cluster.crash(lost);
        cluster.resume_clients();
        cluster.join_new_machine();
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
        self.options.mix.targets.iter().any(|target| has_registers(target.namespace))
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
        plan.extend(self.draw_full_disks(rng));
        for _ in 0..self.backups {
            plan.extend(self.draw_backup(rng, ScenarioEvent::BackUp));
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

    /// Draws the time of a backup. Before half of them, one node keeps the tombstones that the others purge.
    fn draw_backup(&self, rng: &mut Rng, backup: ScenarioEvent) -> Vec<(u64, ScenarioEvent)> {
        let at = rng.below(self.nanos);
        if rng.one_in(2) {
            return vec![(at, backup)];
        }
        let spared = u32::try_from(rng.below(self.options.nodes.into())).expect("a few");
        let flush = (rng.between(at / 2, at), ScenarioEvent::FlushAll);
        let events = [ScenarioEvent::PurgeExcept(spared), backup, ScenarioEvent::Quiet(false)];
        [flush].into_iter().chain(events.map(|event| (at, event))).collect()
    }

    /// Draws the steps of an archive, further backups, and the times to restore.
    fn draw_archive(&self, rng: &mut Rng) -> Vec<(u64, ScenarioEvent)> {
        let interval = [300, 1_000, 3_000][rng.index(3)] * MS;
        let steps =
            (1..=self.nanos / interval).map(|step| (step * interval, ScenarioEvent::Archive));
        let mut plan: Vec<_> = steps.collect();
        for _ in 0..rng.below(3) {
            plan.extend(self.draw_backup(rng, ScenarioEvent::BackUpWithJournals));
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
        for seconds in 0..SETTLING_SECONDS {
            if cluster.map().is_none_or(|map| map.is_settled()) {
                return self.start_all(cluster);
            }
            // Starts nodes that should be running.
            for node in cluster.member_numbers() {
                cluster.start(node);
            }
            // A move waits for the rebuild, which may need the newest format version.
            if seconds > 2 && !cluster.is_finalized() && !cluster.lasting_damage().is_empty() {
                cluster.finalize();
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
    ///
    /// # Errors
    /// A description of the violations.
    pub fn heal(&self, cluster: &mut SimCluster) -> Result<(), String> {
        cluster.end_changes();
        cluster.quiet();
        cluster.heal();
        cluster.refuse_losses(self.hesitation_nanos);
        // A power cut takes effect during a disk operation that may have begun earlier.
        cluster.drive(self.options.disk_nanos_max);
        self.start_all(cluster)?;
        cluster.drive_until(cluster.settles_at(), |_| false);
        let healed = cluster.now();
        // A change whose proposer was lost takes effect when the planner reads the register: every 20 s.
        cluster.drive_until(cluster.now().after_nanos(25_000 * MS), |it| !it.has_open_vote());
        // Only moves of partitions extend the time, because they transfer data.
        let left_nanos = HEALING_NANOS - cluster.now().nanos_since(healed);
        self.settle_members(cluster)?;
        let until = cluster.now().after_nanos(left_nanos);
        // Usually the replicas are equal much earlier.
        let mut differences = Vec::new();
        for millis in [2_000, 4_000, 8_000, 16_000, 30_000] {
            cluster.drive_until(cluster.now().after_nanos(millis * MS).min(until), |_| false);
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
            // No shard serves during the comparison, so a call in progress would miss its deadline.
            cluster.drive_until(until, SimCluster::are_clients_idle);
            differences = cluster.differences();
            let damage = cluster.lasting_damage();
            // Some rebuilds need the newest format version.
            if !damage.is_empty() && millis > 2_000 && !cluster.is_finalized() {
                cluster.finalize();
            }
            differences.extend(damage);
            if differences.is_empty() {
                break;
            }
        }
        if !differences.is_empty() {
            return Err(self.report(cluster, "replicas differ after healing", &differences));
        }
        // Replicas that have all lost their drives are equal too, but the history has a loss only once it is confirmed.
        while (!cluster.doubts().is_empty() || cluster.has_unconfirmed_drive())
            && cluster.now() < until
        {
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

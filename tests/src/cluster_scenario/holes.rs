//! The scenario in which tables and logs of several nodes are damaged. As in `drives.rs`, incidents overlap each other and
//! all other faults.
//!
//! Invariant: an incident assumes nothing about the state of the cluster.

use annulus_engine::sim::Rng;
use annulus_net::wire::fields::{Level, OperationFlags};

use super::incident::Incident;
use super::{ClusterScenario, MS};
use crate::cluster::{Aim, Damage, DriveEvent, FeedOptions, SIBLINGS};
use crate::fault_plan::ScenarioEvent::{
    self, AttendToLosses, CompactAll, Discover, FlushAll, HealNetwork, Join, Kill, Partition,
    Quiet, ReadOnly, Scrub, Start,
};

type Script = fn(&mut Incident<'_>);

/// Each with the number of nodes that it needs.
const INCIDENTS: [(Script, u32); 8] = [
    (one_node, 3),
    (two_nodes, 3),
    (hinted_writes, 4),
    (lost_drive, 3),
    (two_nodes, 3),
    (purged_tombstones, 3),
    (hinted_writes, 4),
    (during_a_join, 3),
];

impl ClusterScenario {
    /// A scenario of damaged blocks, sectors, tables and logs on any nodes, with keys of every mode and with all other
    /// faults. Consecutive seeds begin with each kind of incident.
    #[must_use]
    pub fn draw_with_holes(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x401E);
        let mut scenario = ClusterScenario::draw_with_drives(seed);
        (scenario.damage_incidents, scenario.drive_incidents) = (scenario.drive_incidents, 0);
        let (options, severity) = (&mut scenario.options, &mut scenario.severity);
        options.nodes = options.nodes.max(INCIDENTS[first_incident(seed)].1);
        options.shards_by_node.clear();
        if rng.one_in(4) {
            options.shards_by_node = (0..=options.nodes).map(|_| [1, 2, 3][rng.index(3)]).collect();
        }
        // A block lies within one partition if there are few. Only some of many have the replicas that an incident needs.
        options.partition_bits =
            [0, 1, 2, 3][rng.index(4)].max(if options.nodes > 3 { 2 } else { 0 });
        (options.has_cache, options.room_bytes_max) = (rng.one_in(4), u64::MAX);
        options.mix.levels.push(Level::Default);
        options.mix.flags.push(OperationFlags::default());
        (severity.disks_lost, severity.skew_us) = (false, severity.skew_us.min(200_000));
        severity.fault_count = severity.fault_count.min(2);
        (scenario.changes, scenario.nanos) = (scenario.changes.min(1), 12_000 * MS);
        match rng.below(6) {
            0 | 1 => {
                let mut feeds = FeedOptions::default();
                (feeds.is_erratic, feeds.pause_max) = (true, 200 * MS);
                (feeds.is_linearizable, options.finalized) = (rng.one_in(3), true);
                scenario.feeds = Some(feeds);
            }
            2 => {
                options.mix.targets.retain(|it| it.namespace != SIBLINGS);
                (options.hedging_clients, options.clients, options.finalized) = (2, 2, true);
            }
            _ => {}
        }
        scenario.hesitation_nanos = [0, 0, 5_000 * MS, 20_000 * MS][rng.index(4)];
        scenario
    }

    pub(super) fn draw_damage_incidents(&self, rng: &mut Rng) -> Vec<(u64, ScenarioEvent)> {
        let (mut plan, mut kind) = (Vec::new(), first_incident(self.options.seed));
        for _ in 0..self.damage_incidents {
            // Older tables keep values that the later writes replace.
            plan.push((rng.between(500, 2_500) * MS, FlushAll));
            INCIDENTS[kind].0(&mut self.begin_incident(rng, &mut plan));
            kind = rng.index(INCIDENTS.len());
        }
        if self.damage_incidents > 0 && rng.one_in(3) {
            plan.push((rng.below(self.nanos), AttendToLosses));
        }
        plan
    }
}

fn first_incident(seed: u64) -> usize {
    usize::try_from(seed % INCIDENTS.len() as u64).expect("a few")
}

impl Incident<'_> {
    /// Usually ends the writes, which would replace what is lost. Then puts most of them into tables, unless the first
    /// damage, which it returns, is in a log.
    fn prepare_damage(&mut self) -> Damage {
        let clients =
            [Quiet(true), Quiet(true), ReadOnly, ReadOnly].into_iter().nth(self.rng.index(5));
        self.add(clients, 200);
        if self.rng.one_in(6) {
            self.add([], 1_200);
            return Damage::Log;
        }
        self.add([FlushAll], 400);
        self.table_damage()
    }

    fn table_damage(&mut self) -> Damage {
        use Damage::{Block, FlakyReads, Footer, Section, Sector};
        [Block, Block, Block, Block, Sector, Sector, Footer, Footer, FlakyReads, Section]
            [self.rng.index(10)]
    }

    /// Damages the nodes: the first in this way, and the others in the same kind of file. Some of them restart.
    fn damage(&mut self, nodes: &[u32], mut damage: Damage) {
        let mut aim = Aim::Random;
        for &node in nodes {
            self.add([ScenarioEvent::Damage(node, damage, aim)], 20);
            if self.rng.one_in(4) {
                self.add([ScenarioEvent::Damage(node, Damage::Block, Aim::Random)], 20);
            }
            if self.rng.one_in(6) {
                self.add([Kill(node)], 50);
            }
            self.add([Start(node)], 50);
            aim = [Aim::Previous, Aim::BelowPrevious, Aim::BelowPrevious, Aim::Random]
                [self.rng.index(4)];
            if damage != Damage::Log {
                damage = self.table_damage();
            }
        }
    }

    /// Most of the nodes find their damage. Some then restart, in the middle of a rebuild or before it.
    fn discover(&mut self, nodes: &[u32]) {
        for &node in nodes {
            let reads = [Discover(node), Discover(node), Scrub(node), CompactAll];
            let chosen = reads.into_iter().nth(self.rng.index(5));
            self.add(chosen, 300);
            if self.rng.one_in(6) {
                self.stop_or_crash(node, 300);
                self.add([Start(node)], 100);
            }
        }
    }

    /// Usually makes the node unreachable.
    fn silence(&mut self, node: u32) {
        match self.rng.below(4) {
            0 => {}
            1 => self.add([Partition([node].into())], 0),
            _ => self.stop_or_crash(node, 100),
        }
    }

    /// Starts the nodes, before or after the others find their damage.
    fn start_and_discover(&mut self, started: &[u32], damaged: &[u32]) {
        let is_early = self.rng.one_in(2);
        self.discover(if is_early { damaged } else { &[] });
        self.add(started.iter().copied().map(Start), 500);
        self.discover(if is_early { &[] } else { damaged });
    }
}

/// One node is damaged, often while another has missed writes.
fn one_node(it: &mut Incident<'_>) {
    let [damaged, stale, silent] = it.nodes;
    if !it.rng.one_in(3) {
        it.stop_or_crash(stale, 1_500);
    }
    let damage = it.prepare_damage();
    it.silence(silent);
    it.damage(&[damaged], damage);
    it.start_and_discover(&[stale], &[damaged]);
    it.add([], 5_000);
    it.add([HealNetwork, Start(silent)], 0);
}

/// Both replicas that have the latest writes are damaged, and sometimes the third one too.
fn two_nodes(it: &mut Incident<'_>) {
    let (nodes, stale) = (it.nodes, it.nodes[2]);
    if !it.rng.one_in(5) {
        it.stop_or_crash(stale, 2_000);
    }
    let (damage, damaged) = (it.prepare_damage(), &nodes[..[2, 2, 2, 3][it.rng.index(4)]]);
    it.damage(&damaged[..2], damage);
    if let Some(third) = damaged.get(2) {
        it.add([ScenarioEvent::Damage(*third, Damage::Block, Aim::Previous)], 0);
    }
    it.start_and_discover(&[stale], damaged);
}

/// One replica and a fallback replica have the latest writes. Either or both are damaged.
fn hinted_writes(it: &mut Incident<'_>) {
    let [replica, first, second] = it.nodes;
    let fallback = (0..).find(|node| !it.nodes.contains(node)).expect("there is a spare");
    it.stop_or_crash(first, 0);
    it.stop_or_crash(second, 2_500);
    let (both, is_replica_silent) = ([replica, fallback], it.rng.one_in(6));
    let (damage, damaged) =
        (it.prepare_damage(), [&both[..1], &both[..1], &both[1..], &both][it.rng.index(4)]);
    it.silence(both[usize::from(!is_replica_silent)]);
    it.damage(damaged, damage);
    it.start_and_discover(&[first, second], damaged);
    it.add([], 8_000);
    it.add([HealNetwork, Start(replica), Start(fallback)], 0);
}

/// One replica is damaged, and another loses its drive before or afterwards.
fn lost_drive(it: &mut Incident<'_>) {
    let [damaged, emptied, stale] = it.nodes;
    if !it.rng.one_in(3) {
        it.stop_or_crash(stale, 2_000);
    }
    let (damage, loss) = (it.prepare_damage(), it.drive(emptied, DriveEvent::Replace));
    if it.rng.one_in(2) {
        let start = it.rng.one_in(2).then_some(Start(emptied));
        it.add([loss].into_iter().chain(start), 500);
        it.damage(&[damaged], damage);
    } else {
        it.damage(&[damaged], damage);
        it.discover(&[damaged]);
        it.add([loss], 100);
    }
    it.start_and_discover(&[emptied, stale], &[damaged]);
}

/// Replicas purge tombstones while one that is down keeps them, and the deleted values in older tables.
fn purged_tombstones(it: &mut Incident<'_>) {
    let nodes = it.nodes;
    it.add([ReadOnly], 100);
    it.add([FlushAll], 2_500);
    it.add([Kill(nodes[0]), CompactAll], 2_000);
    let (damage, damaged) = (it.table_damage(), &nodes[..[1, 1, 2, 3][it.rng.index(4)]]);
    it.damage(damaged, damage);
    it.discover(damaged);
}

/// Partitions move to a new node from replicas that are damaged.
fn during_a_join(it: &mut Incident<'_>) {
    let (nodes, stale) = (it.nodes, it.nodes[2]);
    if it.rng.one_in(2) {
        it.stop_or_crash(stale, 1_500);
    }
    let pause_ms = it.rng.below(2_000);
    it.add([Join], pause_ms);
    let (damage, damaged) = (it.prepare_damage(), &nodes[..1 + it.rng.index(2)]);
    it.damage(damaged, damage);
    it.start_and_discover(&[stale], damaged);
}

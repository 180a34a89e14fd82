//! Scenarios of single drives. Independent faults would rarely coincide in the ways that lose data, so they come as
//! incidents (`incident.rs`), which overlap each other and all other faults.
//!
//! Invariant: an incident assumes nothing about the state of the cluster.

use annulus_engine::model::NamespaceId;
use annulus_engine::sim::Rng;
use annulus_net::wire::fields::OperationFlags;

use super::incident::Incident;
use super::{ClusterScenario, MS};
use crate::calls::Target;
use crate::cluster::{DriveEvent, LWW, REGISTERS, SIBLINGS};
use crate::fault_plan::ScenarioEvent::{
    self, CompactAll, CopyDisks, Crash, HealDisk, HealNetwork, Join, Partition, Pause, Quiet,
    Replace, RestoreDisks, Resume, Start, Stop,
};

const INCIDENTS: [fn(&mut Incident<'_>); 7] = [
    ailing_drive,
    interrupted_rebuild,
    old_hints,
    lost_majority,
    wrong_mounts,
    rollback,
    ailing_drive,
];

impl ClusterScenario {
    /// The number of kinds of incidents. Consecutive seeds begin with each of them.
    pub const DRIVE_INCIDENTS: u64 = INCIDENTS.len() as u64;

    /// A scenario of drives that fail, fill, freeze, return, roll back and are replaced, with keys of every mode and with
    /// all other faults.
    #[must_use]
    pub fn draw_with_drives(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0xD21F);
        let mut scenario = ClusterScenario::draw_with_members(seed);
        let options = &mut scenario.options;
        (options.has_separate_drives, options.spares, options.shards) = (true, 1, 2);
        if rng.one_in(4) {
            options.shards_by_node =
                (0..=options.nodes).map(|_| [1, 2, 2, 3][rng.index(4)]).collect();
        }
        // Most keys keep their last write for seconds.
        let target = |namespace: NamespaceId| Target {
            namespace,
            keys: 24,
            weights: [6, 8, 5, 0, 0],
            ttl_one_in: 0,
        };
        options.mix.targets = [LWW, SIBLINGS, REGISTERS].map(target).into();
        (options.clients, options.pause_max, options.mix.deadline_ms) = (4, 100 * MS, (50, 500));
        options.mix.flags.retain(|it| *it != OperationFlags::SLOPPY);
        options.disk_nanos_max = options.disk_nanos_max.min(5 * MS);
        (scenario.chapters, scenario.nanos) = (1, 14_000 * MS);
        (scenario.changes, scenario.splits) =
            ([0, 0, 0, 1, 2][rng.index(5)], u64::from(rng.one_in(10)));
        scenario.severity.fault_count = [0, 0, 1, 2, 5][rng.index(5)];
        scenario.drive_incidents = [1, 1, 2, 3][rng.index(4)];
        // Other faults often interrupt an incident before it becomes dangerous.
        if rng.one_in(3) {
            (scenario.severity.fault_count, scenario.severity.skew_us) = (0, 0);
            (scenario.options.nodes, scenario.changes, scenario.drive_incidents) = (3, 0, 1);
            scenario.options.shards_by_node.clear();
        }
        scenario
    }

    /// The same with a short `replace-after`, and with drives that stay broken for about that long.
    #[must_use]
    pub fn draw_with_breakdowns(seed: u64) -> ClusterScenario {
        let (mut scenario, mut rng) =
            (ClusterScenario::draw_with_drives(seed), Rng::new(seed ^ 0xB4EA));
        scenario.options.replace_after = Some(rng.between(1_500, 4_000) * MS);
        scenario
    }

    pub(super) fn draw_drive_incidents(&self, rng: &mut Rng) -> Vec<(u64, ScenarioEvent)> {
        let mut plan = Vec::new();
        let mut kind = usize::try_from(self.options.seed % Self::DRIVE_INCIDENTS).expect("a few");
        for number in 0..self.drive_incidents {
            let mut incident = self.begin_incident(rng, &mut plan);
            let is_breakdown =
                self.options.replace_after.is_some() && (number == 0 || incident.rng.one_in(2));
            let draw = if is_breakdown { broken_drive } else { INCIDENTS[kind] };
            draw(&mut incident);
            kind = rng.index(INCIDENTS.len());
        }
        plan
    }
}

fn ailing_drive(it: &mut Incident<'_>) {
    let [node, ..] = it.nodes;
    let fault =
        [DriveEvent::Fail, DriveEvent::Fill, DriveEvent::Freeze(7_000 * MS)][it.rng.index(3)];
    it.add([it.drive(node, fault)], 6_000);
    if it.rng.one_in(2) {
        it.add([it.drive(node, DriveEvent::Replace)], 200);
    }
    it.add([HealDisk(node, it.shards[node as usize]), Start(node)], 0);
}

/// A drive breaks or is missing at a start. It may recover just before or after it is given up.
fn broken_drive(it: &mut Incident<'_>) {
    let [node, other, _] = it.nodes;
    let faults =
        [DriveEvent::Fail, DriveEvent::Fail, DriveEvent::Unmount, DriveEvent::Freeze(12_000 * MS)];
    let fault = faults[it.rng.index(faults.len())];
    it.add([it.drive(node, fault), Start(node)], 1_000);
    let meanwhile = [Join, Join, Crash(other), it.drive(other, DriveEvent::Fail), CompactAll];
    let (chosen, pause_ms) = (it.rng.index(meanwhile.len()), it.rng.between(2_000, 12_000));
    it.add(meanwhile.into_iter().nth(chosen), pause_ms);
    it.add([HealDisk(other, it.shards[other as usize]), Start(other)], 2_000);
    it.add(
        [HealDisk(node, it.shards[node as usize]), it.drive(node, DriveEvent::Return), Start(node)],
        0,
    );
}

/// The empty drive meets only a replica that has missed deletes.
fn interrupted_rebuild(it: &mut Incident<'_>) {
    let [silent, stale, emptied] = it.nodes;
    it.stop_or_crash(stale, 5_000);
    it.add([Quiet(true)], 1_500);
    let silence = if it.rng.one_in(4) { Pause(silent) } else { Partition([silent].into()) };
    it.add([silence, it.drive(emptied, DriveEvent::Replace), Start(stale), Start(emptied)], 3_000);
    it.add([Crash(emptied), Resume(silent), HealNetwork], 6_000);
    it.add([CompactAll], 2_000);
    it.add([Start(emptied)], 0);
}

/// A node stops with hints, and the replicas purge the tombstones of the same keys.
fn old_hints(it: &mut Incident<'_>) {
    let [absent, fallback, emptied] = it.nodes;
    it.add([Stop(absent)], 2_000);
    it.add([Start(absent)], 200);
    it.add([Stop(fallback)], 2_000);
    it.add([Quiet(true)], 5_000);
    it.add([CompactAll], 1_000);
    it.add(
        [
            Pause(absent),
            it.drive(emptied, DriveEvent::Replace),
            Start(emptied),
            Start(fallback),
            Quiet(false),
        ],
        2_000,
    );
    it.add([Resume(absent)], 0);
}

/// Both replicas that have the latest writes lose them, and then partitions move.
fn lost_majority(it: &mut Incident<'_>) {
    let [stale, first, second] = it.nodes;
    it.stop_or_crash(stale, 2_500);
    it.add(
        [it.drive(first, DriveEvent::Replace), it.drive(second, DriveEvent::Replace), Start(stale)],
        500,
    );
    if it.rng.one_in(3) {
        it.add([Replace(first, false)], 1_500);
    }
    it.add([Start(first), Start(second)], 1_500);
    it.add([Join], 9_000);
    it.add([HealNetwork], 0);
}

/// Nodes boot with an empty volume in place of a drive, and later with the drive.
fn wrong_mounts(it: &mut Incident<'_>) {
    let nodes = it.nodes;
    let wrong = &nodes[..[1, 2, 3, 3][it.rng.index(4)]];
    it.add(nodes.map(Stop), 1_000);
    for (event, pause_ms) in [(DriveEvent::Replace, 100), (DriveEvent::Return, 1_000)] {
        wrong.iter().for_each(|node| it.add([it.drive(*node, event), Start(*node)], pause_ms));
        it.add([], 2_000);
    }
    it.add(nodes.map(Start), 0);
}

/// A copy starts while the only node that has seen its later state is down.
fn rollback(it: &mut Incident<'_>) {
    let [copied, witness, stale] = it.nodes;
    let (copy, restore) = match it.rng.one_in(3) {
        true => (it.drive(copied, DriveEvent::Copy), it.drive(copied, DriveEvent::RollBack)),
        false => (CopyDisks(copied), RestoreDisks(copied)),
    };
    it.stop_or_crash(stale, 1_000);
    if it.rng.one_in(2) {
        it.add([Stop(copied)], 4_000);
    }
    it.add([copy, Start(copied)], 3_000);
    it.add([Crash(witness), restore, Start(copied), Start(stale)], 3_000);
    // Later writes would replace what was lost.
    it.add([Quiet(true), Start(witness)], 0);
}

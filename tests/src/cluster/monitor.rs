//! What the server's threads add to the shard servers: the probes of a node's drives, and the observations from which
//! `annulus_node::lifecycle` derives its faults and its readiness.
//!
//! Invariant: it has the intervals of `src/server`, and no rule of its own. It runs only after
//! [`SimCluster::monitor_nodes`], because the faults change what the nodes gossip.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use annulus_cluster::Topology;
use annulus_cluster::rebalance::ClusterMap;
use annulus_engine::disk::Disk as _;
use annulus_engine::model::{ClockState, Instant};
use annulus_engine::runtime::{Class, Runtime as _};
use annulus_engine::sim::{SimDisk, SimRuntime};
use annulus_node::commands::{ClusterStatus, NodeDetails, Placement, StatusReply};
use annulus_node::disk_level;
use annulus_node::health::{Assessment, DiskSpeed, Fault, Faults, assess};
use annulus_node::internal::{
    ClusterObservation, DriveObservation, Observation, Phase, Readiness, RebuildTimer, Replacement,
    ShardObservation, Waits, can_rebuild,
};
use annulus_node::metadata::member_commands::Planned;
use annulus_node::metadata::upgrade::LEVELS;
use annulus_node::metrics::{DiskLevel, NodeSnapshot};

use super::SimCluster;
use super::host::Host;

/// Interval at which the shards publish their state, in nanoseconds.
pub(super) const NOTE_NANOS: u64 = 100_000_000;
/// Pause between two probes of a drive, in nanoseconds.
const PROBE_NANOS: u64 = 2_000_000_000;
/// A probe that takes this long means a stalled drive, in nanoseconds.
const STALLED_NANOS: u64 = 4_000_000_000;

/// What the shards of a node have shared since it started.
#[derive(Default)]
pub(super) struct Monitor {
    /// The drive of shard 0 comes first.
    pub(super) drives: Vec<Rc<Drive>>,
    pub(super) replacement: Replacement,
    readiness: Readiness,
    /// The shards whose drive was missing at the start.
    pub(super) substitutes: RefCell<BTreeSet<u32>>,
    /// Whether their drives had failed for `replace-after` before the start.
    pub(super) has_waited: Cell<bool>,
    /// The shards without whose drives the node wants to restart.
    pub(super) given_up: RefCell<Vec<u32>>,
    rebuild_timer: RefCell<RebuildTimer>,
    is_rebuild_pending: Cell<bool>,
    are_released: Cell<bool>,
    started: Instant,
    next_note: Cell<Instant>,
    faults: Cell<Faults>,
    disk_level: Cell<DiskLevel>,
    pub(super) planned_stops: RefCell<Vec<Planned>>,
    /// By shard: see [`ShardObservation::votes_below`].
    pub(super) votes_below: RefCell<BTreeMap<u32, u64>>,
}

/// A drive and its probe. The disk of its first shard has the metadata.
pub(super) struct Drive {
    pub(super) disk: SimDisk,
    pub(super) runtime: SimRuntime,
    shards: Vec<u32>,
    next_probe: Cell<Instant>,
    probing_since: Cell<Option<Instant>>,
    has_probe_failed: Cell<bool>,
    speed: RefCell<DiskSpeed>,
}

impl Drive {
    pub(super) fn new(disk: SimDisk, runtime: SimRuntime, shards: Vec<u32>) -> Rc<Drive> {
        let (next_probe, probing_since, has_probe_failed, speed) = Default::default();
        Rc::new(Drive { disk, runtime, shards, next_probe, probing_since, has_probe_failed, speed })
    }

    pub(super) fn faults(&self) -> Faults {
        let is_stalled = |since| self.runtime.now().nanos_since(since) >= STALLED_NANOS;
        Faults::default()
            .with(Fault::DiskStalled, self.probing_since.get().is_some_and(is_stalled))
            .with(Fault::DiskSlow, self.speed.borrow().is_slow())
            .with(Fault::DiskFailed, self.has_probe_failed.get())
    }

    fn probe_if_due(self: &Rc<Drive>) {
        let (drive, began) = (Rc::clone(self), self.runtime.now());
        if self.probing_since.get().is_some() || began < self.next_probe.get() {
            return;
        }
        self.probing_since.set(Some(began));
        self.runtime.spawn(Class::Background, async move {
            drive.has_probe_failed.set(drive.disk.sync_dir(Path::new("data")).await.is_err());
            let now = drive.runtime.now();
            drive.speed.borrow_mut().note_probe(Duration::from_nanos(now.nanos_since(began)));
            drive.probing_since.set(None);
            drive.next_probe.set(now.after_nanos(PROBE_NANOS));
        });
    }
}

impl Monitor {
    pub(super) fn new(drives: Vec<Rc<Drive>>) -> Monitor {
        Monitor { started: drives[0].runtime.now(), drives, ..Monitor::default() }
    }

    pub(super) fn confirm_successor(&self, shard: u32) {
        if self.are_released.get()
            || self.replacement.is_loss_accepted()
            || !self.substitutes.borrow().contains(&shard)
        {
            self.replacement.confirm(shard);
        }
    }

    fn missing_drive(&self) -> Option<DriveObservation> {
        let shards: Vec<u32> = self
            .substitutes
            .borrow()
            .iter()
            .copied()
            .filter(|it| self.replacement.is_unconfirmed(*it))
            .collect();
        let faults = Faults::default().with(Fault::DiskFailed, true);
        (!shards.is_empty()).then_some(DriveObservation { shards, faults })
    }

    /// The node's own part of the reply to `status`.
    pub(super) fn status(&self, node: u32) -> Vec<u8> {
        let placement = Placement {
            address: String::new(),
            dc: "dc".to_owned(),
            rack: "rack".to_owned(),
            state: "up",
            weight: 100,
            partitions: 0,
            level_done: LEVELS.highest,
            level: LEVELS.highest,
        };
        let numbers =
            NodeSnapshot { node, disk_level: self.disk_level.get(), ..NodeSnapshot::default() };
        let mut details = NodeDetails::default();
        details.faults = self.faults.get();
        let status = ClusterStatus::of_one(StatusReply::of_one(&placement, &numbers), &details);
        serde_json::to_vec(&status).expect("plain data")
    }
}

impl SimCluster {
    /// Makes the nodes detect and gossip their faults, as the server does.
    pub(crate) fn monitor_nodes(&mut self) {
        self.common.is_monitored = true;
    }

    /// Follows each loop iteration of a node's first shard.
    pub(super) fn note_faults(&mut self, node: u32) {
        let (now, first) = (self.now(), &self.nodes[node as usize].hosts[0]);
        let Some(monitor) = first.monitor().filter(|it| it.next_note.get() <= now) else { return };
        monitor.next_note.set(now.after_nanos(NOTE_NANOS));
        let Some((server, observation)) = first.server().zip(self.observation(node)) else {
            return;
        };
        if observation.phase == Phase::Serving {
            monitor.drives.iter().for_each(Drive::probe_if_due);
        }
        self.check_failed_drives(node, &observation);
        monitor.faults.set(observation.faults());
        monitor.disk_level.set(observation.disk_level());
        monitor.readiness.note_members(&server.conditions());
        self.nodes[node as usize].hosts[0].note_condition(monitor.faults.get());
    }

    /// Runs the node's timer for failed drives. Only the nodes with even numbers have room for a rebuild.
    fn check_failed_drives(&self, node: u32, seen: &Observation) -> Option<()> {
        let (host, after) = (&self.nodes[node as usize].hosts[0], self.common.replace_after?);
        let (server, monitor, schema) = (host.server()?, host.monitor()?, &host.schema()?);
        monitor.is_rebuild_pending.set(node.is_multiple_of(2) && can_rebuild(seen, schema));
        let failed = seen.drives[..monitor.drives.len()].iter().filter(|it| seen.has_failed(it));
        let failed: Vec<u32> = failed.flat_map(|it| &it.shards).copied().collect();
        let limit = if failed.is_empty() && monitor.has_waited.get() { 0 } else { after };
        let (nodes, assessment) = (&server.conditions(), &self.assessment(node)?);
        let cluster = ClusterObservation { topology: server.topology(), schema, nodes, assessment };
        let [elapsed, limit] = [NOTE_NANOS, limit].map(Duration::from_nanos);
        let is_due = monitor.rebuild_timer.borrow_mut().tick(elapsed, limit, seen, cluster);
        // When all faults end, an operator provides the drives that are still missing.
        monitor.are_released.set((is_due && failed.is_empty()) || self.drives.accepts_losses);
        monitor.given_up.replace(if is_due { failed } else { Vec::new() });
        Some(())
    }

    /// `None` unless the node's first shard has opened.
    fn observation(&self, number: u32) -> Option<Observation> {
        let node = &self.nodes[number as usize];
        let (monitor, server) = node.hosts[0].monitor().zip(node.hosts[0].server())?;
        let of_shard = |host: &Host| ShardObservation {
            faults: host.server().map(|it| it.faults()).unwrap_or_default(),
            disk_level: host
                .server()
                .map(|it| disk_level(it.shard().space_level()))
                .unwrap_or_default(),
            votes_below: monitor
                .votes_below
                .borrow()
                .get(&host.address.shard)
                .copied()
                .unwrap_or(0),
        };
        let of_drive =
            |it: &Rc<Drive>| DriveObservation { shards: it.shards.clone(), faults: it.faults() };
        Some(Observation {
            phase: match (node.wanted, self.is_up(number)) {
                (false, _) => Phase::Draining,
                (true, false) => Phase::Starting,
                (true, true) => Phase::Serving,
            },
            shards: node.hosts.iter().map(of_shard).collect(),
            drives: monitor.drives.iter().map(of_drive).chain(monitor.missing_drive()).collect(),
            metadata_faults: Faults::default()
                .with(Fault::RebuildPending, monitor.is_rebuild_pending.get()),
            clock_off_us: match node.hosts[0].runtime.node_clock().map(|it| it.state()) {
                Some(ClockState::Off(micros)) => micros,
                _ => 0,
            },
            has_other_members: !server.topology().is_alone(),
        })
    }

    /// The health that a node exports as its metric; `None` if the node does not run.
    pub(crate) fn assessment(&self, node: u32) -> Option<Assessment> {
        let node = Some(&self.nodes[node as usize]).filter(|it| !it.paused)?;
        let (server, schema) = node.hosts[0].server().zip(node.hosts[0].schema())?;
        Some(assess(server.topology(), &schema, &server.conditions()))
    }

    /// The topology of a running node; `None` while it is being replaced.
    pub(crate) fn topology_of(&self, node: u32) -> Option<(&Topology, ClusterMap)> {
        let host = &self.nodes[node as usize].hosts[0];
        let (topology, map) = (host.server()?.topology(), host.schema()?.map()?.clone());
        (topology.generation() == map.generation).then_some((topology, map))
    }

    /// Whether `/ready` succeeds.
    pub(crate) fn is_ready(&self, node: u32) -> bool {
        self.is_ready_after(node, Duration::ZERO) == Some(true)
    }

    /// Whether `/ready` would succeed once its waits after a start are over.
    pub(crate) fn can_serve(&self, node: u32) -> bool {
        self.is_ready_after(node, Duration::from_secs(3_600)) == Some(true)
    }

    fn is_ready_after(&self, node: u32, delay: Duration) -> Option<bool> {
        let (host, assessment) = (&self.nodes[node as usize].hosts[0], &self.assessment(node)?);
        let (server, monitor, schema) = (host.server()?, host.monitor()?, &host.schema()?);
        let cluster = ClusterObservation {
            topology: server.topology(),
            schema,
            nodes: &server.conditions(),
            assessment,
        };
        let serving = Duration::from_nanos(self.now().nanos_since(monitor.started)) + delay;
        let waits = Waits { serving, ..Waits::default() };
        Some(monitor.readiness.obstacle(&self.observation(node)?, Some(cluster), waits).is_none())
    }
}

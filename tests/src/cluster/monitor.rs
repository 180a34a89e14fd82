//! What the server's threads add to the shard servers: a node's faults, its disk probe, its row in `status`, and
//! whether it is ready.
//!
//! Invariant: it has the intervals of `src/server`, and computes the health with production's `assess`. It runs only
//! after [`SimCluster::monitor_nodes`], because the faults change what the nodes gossip.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use annulus_cluster::Topology;
use annulus_cluster::rebalance::ClusterMap;
use annulus_engine::disk::Disk as _;
use annulus_engine::model::Instant;
use annulus_engine::runtime::{Class, Runtime as _};
use annulus_node::commands::{ClusterStatus, NodeDetails, Placement, StatusReply};
use annulus_node::disk_level;
use annulus_node::health::{Assessment, DiskSpeed, Fault, Faults, assess};
use annulus_node::metadata::member_commands::Planned;
use annulus_node::metadata::upgrade::LEVELS;
use annulus_node::metrics::{DiskLevel, NodeSnapshot};

use super::SimCluster;
use super::host::Host;

/// Interval at which shard 0 collects the faults, in nanoseconds.
const NOTE_NANOS: u64 = 100_000_000;
/// Pause between two probes of the disk, in nanoseconds.
const PROBE_NANOS: u64 = 2_000_000_000;
/// A probe that takes this long means a stalled disk, in nanoseconds.
const STALLED_NANOS: u64 = 4_000_000_000;

/// The state of a node's monitor since the node started.
#[derive(Default)]
pub(super) struct Monitor {
    next_note: Cell<Instant>,
    next_probe: Cell<Instant>,
    probing_since: Cell<Option<Instant>>,
    has_probe_failed: Cell<bool>,
    disk_speed: RefCell<DiskSpeed>,
    faults: Cell<Faults>,
    disk_level: Cell<DiskLevel>,
    pub(super) planned_stops: RefCell<Vec<Planned>>,
    pub(super) voting_shards: RefCell<BTreeSet<u32>>,
}

impl Monitor {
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

    fn begin_probe(self: Rc<Monitor>, host: &Host) {
        let (disk, runtime) = (host.disk.clone(), host.runtime.clone());
        let began = runtime.now();
        self.probing_since.set(Some(began));
        host.runtime.spawn(Class::Background, async move {
            self.has_probe_failed.set(disk.sync_dir(Path::new("data")).await.is_err());
            let duration = Duration::from_nanos(runtime.now().nanos_since(began));
            self.disk_speed.borrow_mut().note_probe(duration);
            self.probing_since.set(None);
            self.next_probe.set(runtime.now().after_nanos(PROBE_NANOS));
        });
    }
}

impl SimCluster {
    /// Makes the nodes detect and gossip their faults, as the server does.
    pub(crate) fn monitor_nodes(&mut self) {
        self.common.is_monitored = true;
    }

    /// Follows each loop iteration of a node's first shard.
    pub(super) fn note_faults(&mut self, node: u32) {
        let (now, hosts) = (self.now(), &self.nodes[node as usize].hosts);
        let Some(monitor) = hosts[0].monitor().filter(|it| it.next_note.get() <= now) else {
            return;
        };
        monitor.next_note.set(now.after_nanos(NOTE_NANOS));
        let probing_since = monitor.probing_since.get();
        if probing_since.is_none() && monitor.next_probe.get() <= now {
            Rc::clone(&monitor).begin_probe(&hosts[0]);
        }
        let servers = || hosts.iter().filter_map(Host::server);
        let level = servers().map(|server| server.shard().space_level()).max();
        let Some(level) = level.map(disk_level) else { return };
        let is_stalled = probing_since.is_some_and(|it| now.nanos_since(it) >= STALLED_NANOS);
        let faults = servers()
            .fold(Faults::of_disk_level(level), |all, server| all | server.faults())
            .with(Fault::DiskStalled, is_stalled)
            .with(Fault::DiskSlow, monitor.disk_speed.borrow().is_slow())
            .with(Fault::DiskFailed, monitor.has_probe_failed.get())
            .with(Fault::Stopping, !self.nodes[node as usize].wanted);
        monitor.faults.set(faults);
        monitor.disk_level.set(level);
        self.nodes[node as usize].hosts[0].note_condition(faults);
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

    /// Whether `/ready` would succeed, apart from the limits on its waits after a start.
    pub(crate) fn is_ready(&self, node: u32) -> bool {
        let hosts = &self.nodes[node as usize].hosts;
        let can_vote = |monitor: Rc<Monitor>| {
            let faults = monitor.faults.get();
            monitor.voting_shards.borrow().len() == hosts.len()
                && !faults.contains(Fault::NoMetadata)
        };
        hosts[0].monitor().is_some_and(can_vote) && self.can_serve(node)
    }

    /// Whether `/ready` would succeed once its waits after a start are over.
    pub(crate) fn can_serve(&self, node: u32) -> bool {
        let monitor = self.nodes[node as usize].hosts[0].monitor();
        self.is_up(node)
            && monitor.is_some_and(|it| it.faults.get().breakdown().is_none())
            && self.assessment(node).is_some_and(|it| it.can_serve)
    }
}

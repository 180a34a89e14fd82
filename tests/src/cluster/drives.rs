//! The drives of simulated nodes: what they record about the node's shards, and what happens to a single one.
//!
//! Invariant: `annulus_node::lifecycle` decides which directory may serve, and when a missing one is disowned. Only then
//! do the histories show a loss, so a drive that returns in time excuses nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use annulus_engine::model::WallMicros;
use annulus_engine::sim::{Fault, Op, Rule, SimDisk};
use annulus_node::health::Fault::{Damaged, Incomplete, MajorityLost, ReplicasLost};
use annulus_node::internal::LossCause;
use annulus_node::internal::{Lineage, Provenance, ShardDirectory, Stage};

use super::host::Host;
use super::monitor::{Drive, Monitor, NOTE_NANOS};
use super::{FULL_DISK_BYTES, SimCluster, disk_options};
use crate::history::{Mark, Shards};
use crate::network::ShardAddress;

/// What happens to the drive of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriveEvent {
    /// Every operation fails, until the disk is healed.
    Fail,
    /// New data is refused, until the disk is healed.
    Fill,
    /// Every write takes this many nanoseconds, until the disk is healed.
    Freeze(u64),
    /// The node's power is cut, and an empty drive takes its place.
    Replace,
    /// The node's power is cut, and the replaced drive is mounted again if the node accepts it.
    Return,
    /// It is copied in its current state.
    Copy,
    /// The node's power is cut, and the copy takes its place. If the node refuses that, an empty drive does.
    RollBack,
    /// The node's power is cut, and it starts without the drive until that returns or its shard is rebuilt.
    Unmount,
}

/// The files `DRIVES` and `INCOMPLETE` of a node.
#[derive(Clone, Default)]
pub(super) struct DriveFiles {
    /// By shard; empty before the first start.
    lineages: Vec<Lineage>,
    stage: Stage,
    /// The successors that wait for their drive, and whether `replace-after` has passed already.
    substitutes: BTreeSet<u32>,
    has_waited: bool,
}

impl DriveFiles {
    /// For a node that has lost all its drives.
    pub(super) fn of_replacement() -> DriveFiles {
        DriveFiles { stage: Stage::Rebuilding, ..DriveFiles::default() }
    }
}

/// A shard's disk that is not mounted.
pub(super) struct UnmountedDisk {
    disk: SimDisk,
    directory: ShardDirectory,
    pub(super) since: u64,
}

/// The state of all drives besides their contents.
#[derive(Default)]
pub(super) struct Drives {
    replaced: BTreeMap<(u32, u32), UnmountedDisk>,
    copies: BTreeMap<(u32, u32), UnmountedDisk>,
    /// Whether an operator accepts every loss that a node reports.
    pub(super) accepts_losses: bool,
    pub(super) stats: DriveStats,
}

/// How often a run has reached each outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DriveStats {
    /// Drives that were disowned.
    pub lost: u64,
    /// Drives that returned before that.
    pub returned: u64,
    /// Old copies with which a node was admitted.
    pub undetected_copies: u64,
    /// Losses that an operator had to accept.
    pub accepted_losses: u64,
    /// Failed drives that their node has given up by itself.
    pub given_up: u64,
}

impl Host {
    pub(super) fn copy_disk(&self, since: u64) -> UnmountedDisk {
        UnmountedDisk { disk: self.disk.fork_onto(&self.runtime), directory: self.directory, since }
    }

    pub(super) fn mount(&mut self, unmounted: UnmountedDisk) {
        (self.disk, self.directory) = (unmounted.disk, unmounted.directory);
    }
}

impl SimCluster {
    /// What has happened to drives so far.
    #[must_use]
    pub fn drive_stats(&self) -> DriveStats {
        self.drives.stats
    }

    /// Applies an event to the drive of a shard.
    pub fn strike_drive(&mut self, node: u32, shard: u32, event: DriveEvent) {
        let (now, place) = (self.now().0, (node, shard));
        let mut inject = |operations: &[Op], fault| {
            for operation in operations {
                self.inject_disk_fault(node, shard, Rule::nth(*operation, 1, fault).forever());
            }
        };
        match event {
            DriveEvent::Fail => inject(&[Op::Write, Op::Sync, Op::SyncDir, Op::Read], Fault::Eio),
            DriveEvent::Freeze(nanos) => {
                inject(&[Op::Write, Op::Sync, Op::SyncDir], Fault::Delay(nanos))
            }
            DriveEvent::Fill => self.disk(node, shard).set_capacity(FULL_DISK_BYTES),
            DriveEvent::Copy => {
                let copy = self.nodes[node as usize].hosts[shard as usize].copy_disk(now);
                self.drives.copies.insert(place, copy);
            }
            // Without another drive, nothing would remember the node.
            _ if !self.has_other_drive(node, shard) => {}
            DriveEvent::Replace => self.replace_drive(node, shard),
            DriveEvent::Unmount => {
                self.replace_drive(node, shard);
                self.nodes[node as usize].files.substitutes.insert(shard);
            }
            DriveEvent::Return => {
                let Some(old) = self.drives.replaced.remove(&place) else { return };
                self.drives.stats.returned += u64::from(self.try_mount(node, shard, old));
            }
            DriveEvent::RollBack => {
                let Some(copy) = self.drives.copies.remove(&place) else { return };
                let copied = copy.since;
                if self.try_mount(node, shard, copy) {
                    self.drives.replaced.remove(&place);
                    self.note_rollback(node, copied);
                } else {
                    self.replace_drive(node, shard);
                }
            }
        }
    }

    fn has_other_drive(&self, node: u32, shard: u32) -> bool {
        let mut lineages = (0..).zip(&self.nodes[node as usize].files.lineages);
        self.common.has_separate_drives
            && lineages.any(|(other, it)| other != shard && it.current.boot_epoch > 0)
    }

    fn replace_drive(&mut self, node: u32, shard: u32) {
        self.crash(node);
        self.recovery.nodes_with_drive_faults.insert(node);
        let (now, options) = (self.now().0, disk_options(self.rng.next_u64(), self.disk_nanos_max));
        let super::Node { hosts, files, .. } = &mut self.nodes[node as usize];
        let (host, lineage) = (&mut hosts[shard as usize], &mut files.lineages[shard as usize]);
        if lineage.original.is_none() {
            self.drives.replaced.insert((node, shard), host.copy_disk(now));
        }
        files.substitutes.remove(&shard);
        let WallMicros(created_us) = host.replace_disk(options);
        (*lineage, files.stage) = (lineage.with_successor(created_us), Stage::Unconfirmed);
    }

    /// Returns whether the node accepts the directory.
    fn try_mount(&mut self, node: u32, shard: u32, unmounted: UnmountedDisk) -> bool {
        self.crash(node);
        let super::Node { hosts, files, .. } = &mut self.nodes[node as usize];
        let (host, lineage) = (&mut hosts[shard as usize], &mut files.lineages[shard as usize]);
        match lineage.provenance(unmounted.directory) {
            Provenance::Outdated => return false,
            Provenance::Returned => host.boots.own = Default::default(),
            Provenance::Current => {}
        }
        host.has_outdated_votes = unmounted.directory.boot_epoch < host.boot_epoch;
        *lineage = lineage.with_found(unmounted.directory);
        host.mount(unmounted);
        true
    }

    /// Finds the drives of a node that starts.
    pub(super) fn find_drives(&mut self, node: u32) -> Rc<Monitor> {
        let super::Node { hosts, files, .. } = &mut self.nodes[node as usize];
        if files.lineages.is_empty() {
            files.lineages = hosts.iter().map(|it| Lineage::new(it.directory.created_us)).collect();
        }
        // The server does this for `--accept-loss`.
        if files.stage == Stage::Complete && hosts.iter().any(Host::has_damaged_log) {
            files.stage = Stage::Rebuilding;
        }
        let drive_of = |shards: &[Host]| {
            let numbers = shards.iter().map(|it| it.address.shard).collect();
            Drive::new(shards[0].disk.clone(), shards[0].runtime.clone(), numbers)
        };
        let monitor = Monitor::new(
            hosts
                .chunks(if self.common.has_separate_drives { 1 } else { hosts.len() })
                .map(drive_of)
                .collect(),
        );
        monitor.replacement.load(files.stage, successors(files).collect());
        monitor.substitutes.replace(files.substitutes.clone());
        monitor.has_waited.set(std::mem::take(&mut files.has_waited));
        Rc::new(monitor)
    }

    /// Restarts a node without the failed drives that it has given up.
    pub(super) fn restart_if_requested(&mut self, node: u32) {
        let Some(monitor) = self.nodes[node as usize].hosts[0].monitor() else { return };
        let shards = monitor.given_up.take();
        if shards.is_empty() {
            return;
        }
        self.note(format!("node {node} gives up the drives of its shards {shards:?}"));
        self.drives.stats.given_up += 1;
        shards.into_iter().for_each(|shard| self.strike_drive(node, shard, DriveEvent::Unmount));
        self.nodes[node as usize].files.has_waited = true;
        self.start(node);
    }

    /// No member objects to the directories with which the node has started.
    pub(super) fn record_admission(&mut self, node: u32) {
        let super::Node { hosts, files, .. } = &mut self.nodes[node as usize];
        for (host, lineage) in hosts.iter_mut().zip(&mut files.lineages) {
            (lineage.current, host.has_outdated_votes) = (host.directory, false);
        }
    }

    /// Follows each loop iteration of a shard, and stores how far its node has recovered.
    pub(super) fn follow_replacement(&mut self, ShardAddress { node, shard }: ShardAddress) {
        let (now, count, is_up) = (self.now(), self.shard_count(node), self.is_up(node));
        let super::Node { hosts, files, .. } = &mut self.nodes[node as usize];
        let host = &mut hosts[shard as usize];
        if now < host.next_note || !is_up || files.stage == Stage::Complete {
            return;
        }
        host.next_note = now.after_nanos(NOTE_NANOS);
        let Some((monitor, server)) = host.monitor().zip(host.server()) else { return };
        let replacement = &monitor.replacement;
        replacement.check(shard as usize, count as usize, server.shard());
        replacement.save(
            monitor.drives.iter().all(|it| it.faults().breakdown().is_none()),
            |stage| {
                files.stage = stage;
                true
            },
        );
        if files.stage != Stage::Unconfirmed && successors(files).next().is_some() {
            self.history_log.mark(Mark::ShardsLost {
                node,
                shards: Shards::of(successors(files), count),
                at: now.0,
            });
            self.drives.stats.lost += 1;
            files.lineages.iter_mut().for_each(|it| *it = it.without_original());
        }
    }

    /// Whether a member runs with an empty drive, and has not disowned the previous one yet.
    pub(crate) fn has_unconfirmed_drive(&self) -> bool {
        let mut members = self.member_numbers().into_iter();
        members.any(|node| self.nodes[node as usize].files.stage == Stage::Unconfirmed)
    }

    /// Whether the shard reports a loss that an operator must accept.
    #[must_use]
    pub fn awaits_operator(&self, node: u32, shard: u32) -> bool {
        let server = self.nodes[node as usize].hosts[shard as usize].server();
        server.is_some_and(|it| {
            it.faults().iter().any(|it| matches!(it, MajorityLost | ReplicasLost))
        })
    }

    /// Does on the incomplete and the damaged nodes what `annulus recover --force` does.
    pub fn accept_loss(&mut self) {
        self.note("an operator accepts the loss".to_owned());
        self.history_log.mark(Mark::LossAccepted { at: self.now().0 });
        self.drives.stats.accepted_losses += 1;
        for node in &self.nodes {
            let Some(monitor) = node.hosts[0].monitor() else { continue };
            let mut faults = node.hosts.iter().filter_map(Host::server).map(|it| it.faults());
            if monitor.replacement.may_lack_data()
                || faults.any(|it| it.contains(Incomplete) || it.contains(Damaged))
            {
                monitor.replacement.accept_loss();
            }
        }
        let newest = self.common.generations.borrow().newest().expect("they began with one");
        if newest.losses().iter().any(|it| !it.is_accepted && it.cause != LossCause::LostDrives) {
            let (operator, now) = (self.add_operator(), self.now());
            let arguments = r#"{"confirmed":true,"force":true}"#.to_owned();
            self.operators[operator].send_command("members.recover", arguments, now);
        }
    }
}

fn successors(files: &DriveFiles) -> impl Iterator<Item = u32> {
    (0..).zip(&files.lineages).filter(|(_, it)| it.original.is_some()).map(|(shard, _)| shard)
}

//! Disks restored from an old copy: how they are recognized, and what happens to the node.
//!
//! Invariant: as in production a node's boots are checked when it starts, by every node that it can
//! reach, and by both ends of each connection; so no message from a restored copy is delivered. A
//! refused node gets new disks. Taking a node's current disks for an old copy is a violation.

use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime as _;
use annulus_net::wire::boots::{Boot, BootInfo, LastSeen};

use super::SimCluster;
use super::drives::{DriveFiles, UnmountedDisk};
use super::host::{Host, node_id};
use crate::checker::Violation;
use crate::history::{Mark, origin_of};
use crate::network::{Packet, ShardAddress};

/// An earlier copy of a node's disks, with the boots known there.
pub(super) struct DiskCopy {
    shards: Vec<(UnmountedDisk, BootInfo)>,
    files: DriveFiles,
}

impl Host {
    /// Starts a boot: the shard has opened its log, which ended with this record.
    pub(super) fn begin_boot(&mut self, log_end: u64) {
        let boot = Boot { epoch: self.boot_epoch, number: self.runtime.now().0 };
        self.boots.own.end_last(log_end);
        self.boots.own.begin(boot);
    }

    /// Whether the other shard's directory is the one that its node used last, as far as this shard
    /// knows.
    fn assumes_directory_current(&self, other: &Host) -> bool {
        let seen = self.boots.last_seen.get(&(origin_of(other.address.node), other.address.shard));
        seen.is_none_or(|seen| other.boots.own.follows(seen))
    }
}

impl SimCluster {
    /// Copies a node's current disks, as a snapshot of its volumes does.
    pub fn copy_disks(&mut self, node: u32) {
        let super::Node { hosts, files, .. } = &self.nodes[node as usize];
        let copy = |host: &Host| (host.copy_disk(self.now().0), host.boots.clone());
        let copy = DiskCopy { shards: hosts.iter().map(copy).collect(), files: files.clone() };
        self.disk_copies.insert(node, copy);
    }

    /// Stops a node and replaces its disks by the copies. Only stops it if there are none.
    pub fn restore_disks(&mut self, node: u32) {
        self.crash(node);
        let Some(copy) = self.disk_copies.remove(&node) else { return };
        self.note_rollback(node, copy.shards[0].0.since);
        self.nodes[node as usize].files = copy.files;
        for (host, (disk, boots)) in self.nodes[node as usize].hosts.iter_mut().zip(copy.shards) {
            host.mount(disk);
            host.boots = boots;
        }
    }

    /// Some disks of a node were replaced by copies from this time.
    pub(super) fn note_rollback(&mut self, node: u32, copied: u64) {
        self.restored.insert(node);
        self.unadmitted.insert(node, copied);
        self.history_log.mark(Mark::DiskLost { node, at: self.now().0 });
    }

    /// The number of copies that were refused.
    #[must_use]
    pub fn copies_refused(&self) -> u64 {
        self.copies_refused
    }

    fn host(&self, address: ShardAddress) -> &Host {
        &self.nodes[address.node as usize].hosts[address.shard as usize]
    }

    /// Whether a node that starts gets replies from another.
    fn can_query(&self, node: u32, other: u32) -> bool {
        let is_open = |from, to| self.network.is_open(from, to, self.now());
        let queried = &self.nodes[other as usize];
        let is_up = queried.hosts.iter().all(Host::is_up);
        is_up && other != node && !queried.paused && is_open(node, other) && is_open(other, node)
    }

    /// Called when all shards of a node have opened: the other nodes check whether its disks are
    /// current.
    pub(super) fn check_disks_are_current(&mut self, node: u32) {
        let is_refused = (0..self.node_count()).filter(|it| self.can_query(node, *it)).any(|it| {
            let mut pairs =
                self.nodes[it as usize].hosts.iter().zip(&self.nodes[node as usize].hosts);
            pairs.any(|(queried, own)| !queried.assumes_directory_current(own))
        });
        if is_refused && self.common.knows_copies {
            return self.refuse_copy(node);
        }
        self.record_admission(node);
        if let Some(copied) = self.unadmitted.remove(&node)
            && self.common.knows_copies
            && self.common.knows_log_ends
        {
            self.drives.stats.undetected_copies += 1;
            self.common.generations.borrow_mut().note_undetected_copy(Instant(copied));
            self.history_log.mark(Mark::RolledBack { node, copied, at: self.now().0 });
        }
    }

    /// Whether a message is delivered: a connection between its ends would be accepted, since
    /// neither has restored disks. Records the boot and the log end of its sender.
    pub(super) fn is_admitted(&mut self, packet: &Packet) -> bool {
        let (from, to) = (self.host(packet.from), self.host(packet.to));
        if !self.common.knows_copies || !to.takes_input() {
            return true;
        }
        if from.boots.own.present() != Some(packet.seen.boot) {
            // It was in flight when its sender stopped.
            return true;
        }
        // A node dials no other before it is admitted.
        if self.unadmitted.contains_key(&packet.from.node) {
            return false;
        }
        let copy = match (to.assumes_directory_current(from), from.assumes_directory_current(to)) {
            (false, _) => packet.from.node,
            (_, false) => packet.to.node,
            _ => {
                let log_end = if self.common.knows_log_ends { packet.seen.log_end } else { 0 };
                let seen = LastSeen { log_end, ..packet.seen };
                let ShardAddress { node, shard } = packet.from;
                let to = &mut self.nodes[packet.to.node as usize].hosts[packet.to.shard as usize];
                to.boots.note_seen(origin_of(node), shard, seen);
                return true;
            }
        };
        self.refuse_copy(copy);
        false
    }

    /// Refuses a node because its disks are a copy: it gets new ones.
    fn refuse_copy(&mut self, node: u32) {
        self.note(format!("the disks of node {node} are a copy"));
        if self.restored.remove(&node) {
            self.copies_refused += 1;
        } else {
            let what = format!("node {} is taken for a copy of itself", node_id(node));
            self.broken.push(Violation { checker: "copies", key: 0, event: None, what });
        }
        self.end(node);
        self.replace_disks(node);
        // While it was isolated it may have acknowledged writes that need no other node.
        let at = self.now().0;
        self.history_log.mark(Mark::DiskLost { node, at });
        self.start(node);
    }
}

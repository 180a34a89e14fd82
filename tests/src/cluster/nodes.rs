//! Node events in a simulated cluster: start, stop, crash, pause, disk and clock faults, and
//! healing.
//!
//! Invariant: what a node may have lost, or done late, is marked in the histories.

use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::model::{ClockState, Instant, NodeClock};
use annulus_engine::runtime::{Class, Runtime as _};
use annulus_engine::sim::SimDiskOptions;
use annulus_engine::sim::{Fault, Rule};

use std::sync::Arc;

use super::drives::DriveFiles;
use super::host::{Host, node_id};
use super::services::{Machine, SharedServices};
use super::{LOG_OPERATIONS_MAX, SimCluster, disk_options};
use crate::history::Mark;

/// How long a node with `periodic` durability may wait before it writes to its log.
const WRITE_DELAY_NANOS: u64 = 5_000_000;

/// Whether a clock is further from true time than allowed.
fn is_far(micros: i64) -> bool {
    micros.unsigned_abs() > CLOCK_OFFSET_MAX_US
}

impl SimCluster {
    /// Starts a node in the background. Does nothing if it is running.
    pub fn start(&mut self, node: u32) {
        let now = self.now();
        if !self.member_numbers().contains(&node) || self.common.schemas[node as usize].is_none() {
            return;
        }
        let is_far = is_far(self.nodes[node as usize].wall_offset);
        if is_far && self.is_down(node) {
            // A node that reaches no other node trusts its own clock.
            self.history_log.note_skew(self.nodes[node as usize].wall_offset.unsigned_abs());
        }
        let schema = self.common.schemas[node as usize].as_ref();
        let is_alone = schema.and_then(|it| it.map()).is_none_or(|map| map.members.len() < 2);
        if self.is_down(node) {
            let has_outdated_votes = self.nodes[node as usize].hosts[0].has_outdated_votes;
            let machine = Machine {
                node: node_id(node),
                monitor: self.find_drives(node),
                has_outdated_votes,
            };
            let (node, common) = (&mut self.nodes[node as usize], &self.common);
            let clock =
                Arc::new(NodeClock::new(node.hosts[0].runtime.host_clocks(), ClockState::Right));
            if !is_alone {
                clock.doubt();
            }
            node.wanted = true;
            node.disturbed = now;
            let shared = SharedServices::default();
            node.hosts.iter_mut().for_each(|host| host.start(common, &shared, &machine, &clock));
        }
        if is_alone {
            // Its shards reserve timestamps by its clock before they are open.
            self.observe_clock(node);
        }
    }

    /// Starts a clean stop of a node. Does nothing if it is not running.
    pub fn stop(&mut self, node: u32) {
        let now = self.now();
        if self.is_up(node) {
            let node = &mut self.nodes[node as usize];
            node.wanted = false;
            node.disturbed = now;
            node.hosts.iter_mut().for_each(Host::drain);
        }
    }

    /// Cuts a node's power: unsynced writes are lost, torn, or kept, for each shard separately.
    /// Does nothing if the node is down.
    pub fn crash(&mut self, node: u32) {
        if self.is_down(node) {
            return;
        }
        self.end(node);
        let seed = self.rng.next_u64();
        for (index, host) in (0..).zip(&mut self.nodes[node as usize].hosts) {
            host.disk = host.disk.crash_onto(&host.runtime, seed ^ index);
            host.disk.vary_alignment();
        }
    }

    /// Kills a node's process: everything that it had written remains, synced or not. Does nothing
    /// if the node is down.
    pub fn kill(&mut self, node: u32) {
        if !self.is_down(node) {
            self.end_process(node);
        }
    }

    /// Ends all shards of a node, also if not all of them opened, and keeps what they have written.
    pub(super) fn end_process(&mut self, node: u32) {
        self.end(node);
        self.history_log.note_kill(WRITE_DELAY_NANOS + LOG_OPERATIONS_MAX * self.disk_nanos_max);
        for host in &mut self.nodes[node as usize].hosts {
            host.disk = host.disk.fork_onto(&host.runtime);
            host.disk.vary_alignment();
        }
    }

    /// Destroys a node's disks; it starts again with empty ones.
    pub fn lose_disks(&mut self, node: u32) {
        self.crash(node);
        let at = self.now().0;
        self.replace_disks(node);
        self.history_log.mark(Mark::DiskLost { node, at });
        // A single node on an empty disk is a new cluster.
        if self.node_count() == 1 {
            self.history_log.mark(Mark::LossAccepted { at });
        }
    }

    pub(super) fn replace_disks(&mut self, node: u32) {
        self.restored.remove(&node);
        self.unadmitted.remove(&node);
        self.nodes[node as usize].files = DriveFiles::of_replacement();
        let seed = self.rng.next_u64();
        for host in &mut self.nodes[node as usize].hosts {
            host.replace_disk(disk_options(seed ^ u64::from(host.group), self.disk_nanos_max));
            host.boots.last_seen.clear();
        }
    }

    pub(super) fn end(&mut self, node: u32) {
        let now = self.now();
        self.note_damaged_files(node);
        self.resume(node);
        self.end_disk_fault(node);
        self.history_log.mark(Mark::Crashed { node, at: now.0 });
        self.network.node_ended(node);
        let ended = &mut self.nodes[node as usize];
        ended.wanted = false;
        ended.disturbed = now;
        for host in &mut ended.hosts {
            for key in host.end(&self.executor) {
                if let Some(route) = self.routes.remove(&key) {
                    self.streams.closed_by_shard(now, key, route.client);
                }
            }
        }
        self.observe_clock(node);
        self.wake_at_closed_links();
    }

    /// Pauses a node as SIGSTOP does: it does nothing and does not notice.
    pub fn pause(&mut self, node: u32) {
        self.set_paused(node, true);
    }

    /// Resumes a paused node.
    pub fn resume(&mut self, node: u32) {
        self.set_paused(node, false);
    }

    /// Resumes a paused node whose clocks have stood still, as those of a virtual machine do.
    pub fn resume_with_clocks(&mut self, node: u32) {
        let paused = &self.nodes[node as usize];
        if paused.paused {
            let micros = self.now().nanos_since(paused.paused_at) / 1000;
            self.move_clocks(node, -micros.cast_signed());
            self.resume(node);
            // Clients state deadlines in the node's clock. They are late by the pause until the next clock report, which is
            // due after 1 s and needs a request. A client can be waiting for another one for 2 s.
            self.nodes[node as usize].disturbed = self.now().after_nanos(3_000_000_000);
        }
    }

    /// Moves the wall clock and the monotonic clock of a node together, so that the node sees no step.
    pub fn move_clocks(&mut self, node: u32, micros: i64) {
        assert_ne!(node, 0, "the monotonic clock of the first node is the true time of the run");
        self.history_log.note_clock_shift(node, micros);
        for host in &mut self.nodes[node as usize].hosts {
            host.runtime.jump_steady(micros * 1000);
            // Its timeout has changed.
            host.timeout =
                host.timeout.map(|it| Instant(it.0.saturating_add_signed(-micros * 1000)));
        }
        self.jump_clock(node, micros);
    }

    fn set_paused(&mut self, number: u32, paused: bool) {
        let now = self.now();
        let node = &mut self.nodes[number as usize];
        if node.paused != paused && !(paused && node.hosts.iter().all(Host::is_down)) {
            if !paused {
                let (from, until) = (node.paused_at.0, now.0);
                self.history_log.mark(Mark::Stood { node: number, from, until });
            }
            (node.paused, node.paused_at, node.disturbed) = (paused, now, now);
            for host in &node.hosts {
                self.executor.set_paused(host.group, paused);
            }
        }
    }

    fn end_disk_fault(&mut self, node: u32) {
        // An operation that has become slow stays slow after the disk is healthy again.
        let late = std::mem::take(&mut self.nodes[node as usize].disk_delay);
        if let Some(from) = self.nodes[node as usize].disk_faulty_since.take() {
            let until = self.now().after_nanos(late);
            self.settles_at = self.settles_at.max(until);
            self.history_log.mark(Mark::Stood { node, from: from.0, until: until.0 });
        }
    }

    /// Moves a node's wall clock by this many microseconds.
    pub fn jump_clock(&mut self, node: u32, micros: i64) {
        let offset = self.nodes[node as usize].wall_offset.saturating_add(micros);
        self.set_clock(node, offset);
    }

    /// Sets a node's wall clock this many microseconds ahead of true time.
    pub fn set_clock(&mut self, node: u32, micros: i64) {
        self.nodes[node as usize].wall_offset = micros;
        self.history_log.note_clock_error(node, micros);
        // A clock that a majority disagrees with does not affect timestamps.
        let members = self.member_numbers();
        let is_off = |node: &u32| is_far(self.nodes[*node as usize].wall_offset);
        // One that is starting may reach no other node, and trusts its own clock then.
        let is_outvoted = self.common.checks_clocks
            && (self.is_up(node) || self.is_down(node))
            && members.len() > 2
            && 2 * members.iter().copied().filter(|node| is_off(node)).count() < members.len();
        // Otherwise the nodes may follow any of the wrong clocks.
        let skew_us = self.nodes.iter().map(|it| it.wall_offset.unsigned_abs()).fold(0, u64::max);
        let seen = if is_outvoted { skew_us.min(CLOCK_OFFSET_MAX_US) } else { skew_us };
        self.history_log.note_skew(seen);
        self.nodes[node as usize]
            .hosts
            .iter()
            .for_each(|host| host.runtime.set_wall_offset(micros));
        self.observe_clock(node);
    }

    /// Makes a shard flush its memory to tables in the background. Does nothing if it is down.
    pub fn flush(&mut self, node: u32, shard: u32) {
        let host = &self.nodes[node as usize].hosts[shard as usize];
        if let Some(shard) = host.shard() {
            host.runtime.spawn(Class::Background, async move {
                // A failure becomes visible in later reads.
                let _ = shard.flush().await;
            });
        }
    }

    /// Makes every shard flush its memory to tables.
    pub fn flush_all(&mut self) {
        for node in 0..self.node_count() {
            (0..self.shard_count(node)).for_each(|shard| self.flush(node, shard));
        }
    }

    /// Keys that the running shards have confirmed without reading them.
    #[must_use]
    pub fn reads_saved(&self) -> u64 {
        let servers = self.nodes.iter().flat_map(|node| &node.hosts).filter_map(Host::server);
        servers.map(|server| server.timing_metrics().replica_reads_saved).sum()
    }

    /// Makes every running shard purge what it may.
    pub fn compact_all(&mut self) {
        let shards = self.nodes.iter().flat_map(|node| &node.hosts).filter_map(Host::shard);
        shards.for_each(|shard| shard.request_compaction(None, self.now()));
    }

    /// Makes a shard's disk fail by this rule.
    pub fn inject_disk_fault(&mut self, node: u32, shard: u32, rule: Rule) {
        let now = self.now();
        let faulty = &mut self.nodes[node as usize];
        faulty.ailing = true;
        faulty.disk_faulty_since.get_or_insert(now);
        if let Fault::Delay(nanos) = rule.fault() {
            faulty.disk_delay = faulty.disk_delay.max(nanos);
        }
        if rule.spoils_reads() {
            self.recovery.nodes_with_drive_faults.insert(node);
        }
        self.disk(node, shard).inject(rule);
    }

    /// Ends the faults of a shard's disk.
    pub fn heal_disk(&mut self, node: u32, shard: u32) {
        self.disk(node, shard).clear_faults();
        self.disk(node, shard).set_capacity(SimDiskOptions::default().capacity);
        self.disk(node, shard).cut_power_at(u64::MAX);
        self.end_disk_fault(node);
    }

    /// Ends all faults, also those of clocks; nodes that are down stay down.
    pub fn heal(&mut self) {
        if let Some(group) = self.executor.take_halted() {
            self.halted(group);
        }
        self.network.heal(self.now());
        self.attend_to_losses();
        for node in 0..self.node_count() {
            self.resume(node);
            (0..self.shard_count(node)).for_each(|shard| self.heal_disk(node, shard));
            self.nodes[node as usize].hosts.iter_mut().for_each(|it| it.flaky_tables.clear());
            self.nodes[node as usize].ailing = false;
            self.set_clock(node, 0);
        }
    }

    /// Records that a node may have been disturbed until now, or may be from now on, so that
    /// replies are not expected in time.
    pub fn note_disturbance(&mut self, node: u32) {
        self.nodes[node as usize].disturbed = self.now();
    }
}

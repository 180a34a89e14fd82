//! Membership of a simulated cluster: nodes that join, leave, or are force-removed, and the
//! placement of replicas.
//!
//! Invariant: one operator requests changes one after the other. A node that has joined is started
//! as soon as a topology contains it.

use std::rc::Rc;

use annulus_cluster::rebalance::ClusterMap;
use annulus_cluster::{Partitioning, Weight};
use annulus_node::commands::{Command, NsChange};
use annulus_node::metadata::member_commands;
use annulus_node::metadata::namespaces::Settings;
use annulus_node::metadata::upgrade::LEVELS;

use super::drives::DriveFiles;
use super::operator::Operator;
use super::options::{data_centre, peer_address};
use super::{SimCluster, host};

impl SimCluster {
    /// The newest topology that any node has; none in a cluster of one.
    #[must_use]
    pub fn map(&self) -> Option<ClusterMap> {
        self.common.generations.borrow().newest()?.map().cloned()
    }

    /// How the ring is currently cut into partitions.
    #[must_use]
    pub fn partitioning(&self) -> Partitioning {
        let founding = Partitioning { bits: self.common.options.partition_bits, splits: 0 };
        self.map().map_or(founding, |map| map.partitioning())
    }

    /// The numbers of the current members.
    #[must_use]
    pub fn member_numbers(&self) -> Vec<u32> {
        let newest = self.common.generations.borrow().newest();
        match newest.as_ref().and_then(|newest| newest.map()) {
            Some(map) => map.members.iter().map(|member| member.info.id.0 - 1).collect(),
            None => vec![0],
        }
    }

    /// The state of each shard's partition moves, as text.
    #[must_use]
    pub fn describe_moves(&self) -> String {
        let hosts = self.nodes.iter().flat_map(|node| &node.hosts);
        hosts.map(|host| format!("{:?}: {}\n", host.address, host.describe_moves())).collect()
    }

    /// Requests a change of membership from the operator responsible: one after the other, each
    /// repeated until it is answered.
    pub fn change_members(&mut self, command: &'static str, arguments: String) {
        let now = self.now();
        if let Some(membership_operator) = self.membership_operator {
            self.operators[membership_operator].send_command(command, arguments, now);
        }
    }

    /// Lets the next spare node join. Does nothing if there is none.
    pub fn join_next(&mut self) {
        if let Some(arguments) = self.next_join() {
            self.change_members(member_commands::JOIN, arguments);
        }
    }

    /// The same, but an earlier loss of the spare's drives does not count. Otherwise the node behaves like a member that
    /// has lost them since its join, which is a second lost replica beside a force-removed node.
    pub(crate) fn join_new_machine(&mut self) {
        if let Some(spare) = self.nodes.get_mut(self.joins_requested as usize) {
            spare.files = DriveFiles::default();
        }
        self.join_next();
    }

    /// The arguments with which the next spare node joins.
    pub(crate) fn next_join(&mut self) -> Option<String> {
        if self.joins_requested >= self.node_count() {
            return None;
        }
        let peer = peer_address(self.joins_requested, self.nodes_per_host);
        let dc = data_centre(self.joins_requested, self.centres);
        let rack = "rack".to_owned();
        let (level_min, level_max) = (LEVELS.lowest, LEVELS.highest);
        let (weight, disk_free) = (Weight::ONE.0, 0);
        let join =
            member_commands::Join { peer, dc, rack, weight, disk_free, level_min, level_max };
        self.joins_requested += 1;
        Some(serde_json::to_string(&join).expect("plain text"))
    }

    /// Removes a node from the cluster, if it is a member.
    pub fn leave(&mut self, node: u32) {
        self.change_members(member_commands::LEAVE, which(node));
    }

    /// Force-removes a node: data that it alone has is lost.
    pub fn replace(&mut self, node: u32) {
        self.observer.replaced.insert(node);
        self.change_members(member_commands::REPLACE, which(node));
    }

    /// Raises the format version. A separate operator requests that, so it can coincide with any other change.
    pub fn finalize(&mut self) {
        let (index, now) = (self.add_operator(), self.now());
        let (name, arguments) = (Command::Finalize.name(), Command::Finalize.arguments());
        self.operators[index].send_command(name, arguments, now);
    }

    /// Adds an operator that only sends the commands that it is given. Returns its index.
    pub(super) fn add_operator(&mut self) -> usize {
        let (index, now) = (u32::try_from(self.operators.len()).expect("a few"), self.now());
        let mut operator =
            Operator::membership_operator(index, self.node_count(), self.rng.next_u64(), now);
        operator.credential.clone_from(&self.credential);
        self.operators.push(operator);
        self.operators.len() - 1
    }

    /// Whether a node has the newest format version.
    #[must_use]
    pub fn is_finalized(&self) -> bool {
        self.common.generations.borrow().newest().is_some_and(|it| it.level() == LEVELS.highest)
    }

    /// Splits each partition in two, if no other change is in progress.
    pub fn split(&mut self) {
        self.change_members(member_commands::SPLIT, "{}".to_owned());
    }

    /// Changes the cluster to the newest placement version.
    pub fn rebalance(&mut self) {
        self.change_members(member_commands::REBALANCE, "{}".to_owned());
    }

    /// Sets the number of replicas of all namespaces in the first and in the second data centre. With one data
    /// centre, it sets `n`. The default level stays `quorum`, which the histories assume.
    pub fn set_replica_counts(&mut self, near: u8, far: u8) {
        let names: Vec<String> = self
            .schemas()
            .first()
            .map_or_else(Vec::new, |it| it.iter().map(|it| it.name.clone()).collect());
        let dc = [("dc", near), ("far", far)].into_iter().filter(|(_, copies)| *copies > 0);
        let dc = dc.map(|(dc, copies)| (dc.to_owned(), copies)).collect();
        let quorum = Some(annulus_node::metadata::namespaces::Level::Quorum);
        let settings = match self.centres {
            1 => Settings { n: Some(near + far), ..Settings::default() },
            _ => Settings { dc: Some(dc), w: quorum, r: quorum, ..Settings::default() },
        };
        let set = Command::NsSet(NsChange { name: names.join(","), settings });
        self.change_members(set.name(), set.arguments());
    }

    /// Former name of [`Self::set_replica_counts`].
    #[deprecated(note = "renamed to `set_replica_counts`")]
    pub fn place_copies(&mut self, near: u8, far: u8) {
        self.set_replica_counts(near, far)
    }

    /// Requests no more changes of membership; one in progress continues.
    pub fn end_changes(&mut self) {
        if let Some(membership_operator) = self.membership_operator {
            self.operators[membership_operator].forget_script();
        }
    }

    /// Starts nodes that have joined.
    pub(super) fn reconcile_members(&mut self) {
        let count = self.common.generations.borrow().count();
        if self.membership_operator.is_none() || count == self.tended {
            return;
        }
        self.tended = count;
        let Some(newest) = self.common.generations.borrow().newest() else { return };
        let Some(map) = newest.map() else { return };
        self.note(format!("map {}", summary(map)));
        for node in 0..self.node_count() {
            // Wrong clocks can be a majority of the new members.
            let offset = self.nodes[node as usize].wall_offset;
            if offset != 0 {
                self.set_clock(node, offset);
            }
            let first = &mut self.common.schemas[node as usize];
            if first.is_none() && map.member(host::node_id(node)).is_some() {
                *first = Some(Rc::clone(&newest));
                self.note(format!("node {node} has joined"));
                self.start(node);
            }
        }
    }
}

/// A topology in one line: its generation, the layouts, and the placement of partitions.
fn summary(map: &ClusterMap) -> String {
    let nodes: Vec<Vec<u32>> =
        map.layouts.iter().map(|it| it.carriers.iter().map(|it| it.0.0 - 1).collect()).collect();
    let places: Vec<String> = map
        .places
        .iter()
        .map(|place| format!("{}{:?}{}", place.at, place.stage, place.to))
        .collect();
    let holders = (&map.holders, &map.former);
    format!(
        "{}: layouts {nodes:?}, ids of holders {holders:?}, {}",
        map.generation,
        places.join(" ")
    )
}

fn which(node: u32) -> String {
    let which = member_commands::MemberArgs { node: host::node_id(node).0 };
    serde_json::to_string(&which).expect("a number")
}

//! The ways out after nodes have lost their data: a join at a lost node's address, `members.recover`, and the advice
//! of `status` on which one applies. `operator/recovery.rs` executes the first two.
//!
//! Invariant: a node is treated as lost only if no node that replies is connected to it. The register is bypassed only
//! if no majority of the metadata nodes can vote. A drive with incomplete replicas counts as having no data. Pure.

use std::collections::BTreeSet;

use annulus_cluster::rebalance::{ClusterMap, MemberState};
use annulus_cluster::{NodeId, Topology, member::majority};
use annulus_engine::model::{PartitionId, Timestamp, WallMicros};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::commands::change::SchemaChange;
pub use crate::commands::loss::MAY_REVERT;
use crate::commands::loss_report::LossReport;
use crate::commands::{ClusterStatus, NodeRow, NodeState, NsOutcome, loss};
use crate::health::Fault;
use crate::metadata::member_commands::Join;
use crate::metadata::namespaces::losses::{Loss, LossCause};
use crate::metadata::namespaces::{
    Mode, Namespace, Refusal, Schema, TopologySettings, renew_feeds, renew_feeds_after_removal,
};
use crate::metadata::upgrade::Feature;

/// How to add a node. The status does not show whether the cluster is named.
pub(super) const ADD_NODE: &str =
    "start it with the usual options in a named cluster, or else use `annulus invite`";

/// Part of each refusal that ends by itself within seconds if the nodes in question are lost.
pub const NOT_YET_LOST: &str = "cannot be treated as lost yet";

/// Arguments of `members.recover`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Recover {
    /// The lost nodes. They must be exactly the nodes that are down. Empty in a plan means all of those.
    #[serde(default)]
    pub nodes: Vec<u32>,
    /// Whether to remove the nodes. Otherwise the reply is only a plan.
    #[serde(default)]
    pub confirmed: bool,
    /// Whether to accept what [`RecoveryPlan::requires_force`] warns of.
    #[serde(default)]
    pub force: bool,
    /// [`RecoveryPlan::schema_epoch`] of the plan that was shown. Damage that was recorded later is not accepted.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema_epoch: Option<u64>,
}

/// The reply of `members.recover`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The nodes to remove.
    pub lost: Vec<u32>,
    /// The nodes that remain.
    pub survivors: Vec<u32>,
    /// What each namespace may lose.
    pub namespaces: Vec<NamespaceLoss>,
    /// Data centres that a namespace names, and in which no node remains.
    pub lost_data_centres: Vec<String>,
    /// Whether an earlier command has already made the change.
    pub is_applied: bool,
    /// The survivors that are damaged, or started with an empty data directory and have not caught up.
    #[serde(default)]
    pub incomplete: Vec<u32>,
    /// Whether the recovery relies on such survivors, or lets linearizable keys revert although a majority is up.
    #[serde(default)]
    pub requires_force: bool,
    /// The recorded losses that the recovery accepts.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<LossReport>,
    /// The epoch of the schema with those losses; absent before format version 6.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema_epoch: Option<u64>,
    /// The loss that the removal of the nodes causes.
    #[serde(skip)]
    removal: Option<Loss>,
}

/// What a namespace may lose in a recovery, counted in partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NamespaceLoss {
    /// The namespace.
    pub name: String,
    /// All of its partitions.
    pub partitions: u32,
    /// Those whose replicas are all lost or emptied. All their keys may be lost.
    pub partitions_lost: u32,
    /// Those with a surviving replica that may lack acknowledged writes.
    pub partitions_at_risk: u32,
}

/// A node's view of its membership, in its entry of `status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Membership {
    /// The epoch of its schema.
    pub schema_epoch: u64,
    /// The sets of metadata nodes. A change requires a majority of each.
    pub metadata_nodes: Vec<Vec<u32>>,
    /// Members that are being removed by force.
    pub replaced: Vec<u32>,
    /// Members and former members that were removed by force since the cluster has format version 4.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub forced_removals: Vec<u32>,
    /// The recorded losses.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<LossReport>,
    /// The settings for moves and metadata nodes; absent if nothing is set.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "TopologySettings::is_default")]
    pub settings: TopologySettings,
    /// The ID that the next new node gets; 0 if unknown. Every lower ID belongs to a member or a removed node.
    pub next_node_id: u32,
    /// The greatest number of replicas of a namespace.
    pub replicas_max: u8,
    /// The data centres that namespaces name.
    pub data_centres: BTreeSet<String>,
    /// Whether it has acceptor state, and so can vote on metadata changes.
    pub has_vote: bool,
    /// Whether its data directory replaces a lost one and has not received all data yet.
    pub is_rebuilding: bool,
    /// Whether it is a single node that another cluster expects at its address.
    pub has_conflict: bool,
}

impl Membership {
    /// What a node reports of itself when it is expected by another cluster.
    pub const CONFLICT: &str = "has created a new cluster, but another cluster expects one of its nodes \
        at this peer address";
    /// The remedy for [`Membership::CONFLICT`].
    pub const CONFLICT_REMEDY: &str = "if this host has lost its disk, stop the node, empty its data \
        directory, and start it with `join` set to an invitation from `annulus invite` on another \
        node, or to that node's client address. To keep the new cluster, restart it with another \
        port in `peer-listen`";

    /// The fields that follow from the schema.
    #[must_use]
    pub fn of(schema: &Schema) -> Membership {
        let voters = schema.map().map(ClusterMap::voters).unwrap_or_default();
        let members = schema.map().into_iter().flat_map(|map| &map.members);
        let replaced = members.filter(|member| member.state == MemberState::Dead);
        Membership {
            schema_epoch: schema.epoch(),
            metadata_nodes: voters.iter().map(|set| set.iter().map(|it| it.0).collect()).collect(),
            replaced: replaced.map(|member| member.info.id.0).collect(),
            forced_removals: schema.forced_removals().iter().map(|node| node.0).collect(),
            losses: LossReport::all(schema),
            settings: schema.topology_settings().clone(),
            next_node_id: schema.map().map_or(0, |map| map.next_id),
            replicas_max: schema.copies_max(),
            data_centres: schema.iter().flat_map(|it| it.dc.keys().cloned()).collect(),
            ..Membership::default()
        }
    }
}

/// Why nodes are not treated as lost. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RecoveryError {
    #[error("other nodes {NOT_YET_LOST}: the contacted node has just started; try again in 5 s")]
    JustStarted,
    #[error(
        "other nodes {NOT_YET_LOST}: node {0} has newer metadata than the contacted node; try again"
    )]
    Outdated(u32),
    #[error("other nodes {NOT_YET_LOST}: node {0} did not report its status in time; try again")]
    Slow(u32),
    #[error(
        "node {node}, which has the address {address}, {NOT_YET_LOST}: it is still connected. Choose another \
         address, or stop that node if this one replaces it"
    )]
    AddressInUse { address: String, node: NodeId },
    #[error(
        "cannot recover: node {0} is still connected to the cluster. Only nodes that are lost for good can be \
         removed; if its process hangs, end it first"
    )]
    Connected(u32),
    #[error("cannot recover: node {0} is not a member; `annulus status` lists the nodes")]
    NoMember(u32),
    #[error(
        "cannot recover: node {0} is down too. Start it; if it is lost as well, run `annulus recover {1}`"
    )]
    Unlisted(u32, String),
    #[error(
        "cannot recover: node {0} cannot be reached from the contacted node; check the network between the two"
    )]
    Unreachable(u32),
    #[error("there is nothing to recover from: no node is down")]
    NothingLost,
    #[error(
        "there is nothing to recover from: no node is down, and node {0} is still catching up; repeat the command \
         if `annulus status` then reports a lost majority"
    )]
    CatchingUp(u32),
    #[error(
        "there is nothing to recover from: a majority of the nodes is up; `annulus status` shows how to replace \
         the others"
    )]
    HasMajority,
    #[error(
        "cannot accept the loss while node {0} is down: start that node. If it is lost for good, replace it as \
         `annulus status` shows, or if that is refused, run `annulus recover {0} --force`"
    )]
    DownBesideLoss(u32),
    #[error(
        "cannot recover without --force: more may be lost than the latest writes. Start the nodes that still have \
         their disks; if there are none, repeat the command with --force"
    )]
    NotForced,
}

/// How a recovery is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    /// As an ordinary metadata change.
    Register,
    /// By storing a schema that supersedes the register.
    Force,
}

/// How much of a partition a replica may have lost.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lack {
    Nothing,
    Some,
    Everything,
}

fn list(nodes: &[u32]) -> String {
    nodes.iter().map(u32::to_string).collect::<Vec<_>>().join(" ")
}

impl ClusterStatus {
    fn membership_of(&self, node: u32) -> Option<&Membership> {
        self.details.get(&node)?.membership.as_ref()
    }

    /// The newest view among the nodes. Earlier releases report none.
    #[doc(hidden)]
    #[must_use]
    pub fn membership(&self) -> Option<&Membership> {
        let all = self.details.values().filter_map(|details| details.membership.as_ref());
        all.max_by_key(|membership| membership.schema_epoch)
    }

    /// Whether an operator has paused the moves.
    #[doc(hidden)]
    #[must_use]
    pub fn are_moves_paused(&self) -> bool {
        self.membership().is_some_and(|it| it.settings.moves_paused)
    }

    /// Whether no node that has replied is connected to this one.
    pub(crate) fn is_down(&self, node: u32) -> bool {
        self.nodes.iter().any(|row| row.id == node && row.state() == NodeState::Down)
    }

    /// The nodes that started with an empty data directory and have not caught up.
    #[must_use]
    pub fn incomplete_nodes(&self) -> BTreeSet<u32> {
        let incomplete = self.details.iter().filter(|(_, details)| {
            details.faults.contains(Fault::Incomplete)
                || details.membership.as_ref().is_some_and(|it| it.is_rebuilding)
        });
        incomplete.map(|(id, _)| *id).collect()
    }

    /// The same, and the nodes with a failed or damaged drive.
    pub(crate) fn nodes_with_lost_data(&self) -> BTreeSet<u32> {
        let failed = self.details.iter().filter(|(_, it)| it.faults.may_have_lost_data());
        failed.map(|(id, _)| *id).chain(self.incomplete_nodes()).collect()
    }

    /// Whether an incomplete node keeps this partition on another drive than those that it has lost.
    fn has_intact_drive(&self, node: NodeId, topology: &Topology, partition: PartitionId) -> bool {
        let drives = || self.details.get(&node.0).into_iter().flat_map(|it| &it.drives);
        let shard_count = drives().flat_map(|it| &it.shards).map(|_| 1).sum();
        let shard = topology.partitioning().shard_of(partition, shard_count);
        drives().any(|it| it.is_incomplete)
            && drives().any(|it| !it.is_incomplete && !it.has_failed && it.shards.contains(&shard))
    }

    /// Whether replicas stay incomplete until an operator accepts a loss.
    #[must_use]
    pub fn has_lost_majority(&self) -> bool {
        let mut faults = self.details.values().map(|details| details.faults);
        faults.any(|it| it.contains(Fault::MajorityLost) || it.contains(Fault::ReplicasLost))
    }

    /// The recorded losses that no operator has accepted.
    #[doc(hidden)]
    pub fn pending_losses(&self) -> impl Iterator<Item = &LossReport> {
        self.membership().into_iter().flat_map(|it| &it.losses).filter(|it| !it.is_accepted)
    }

    /// The nodes that are down and not being removed yet.
    fn lost(&self, membership: &Membership) -> Vec<u32> {
        let down = self.nodes.iter().filter(|row| row.state() == NodeState::Down).map(|row| row.id);
        down.filter(|node| !membership.replaced.contains(node)).collect()
    }

    fn can_change_metadata(&self, membership: &Membership) -> bool {
        let votes = |node: &&u32| {
            !self.is_down(**node) && self.membership_of(**node).is_none_or(|it| it.has_vote)
        };
        let has_majority = |set: &Vec<u32>| set.iter().filter(votes).count() >= majority(set.len());
        membership.metadata_nodes.iter().all(has_majority)
    }

    fn is_half_lost(&self, membership: &Membership) -> bool {
        2 * self.lost(membership).len() + membership.replaced.len() >= self.nodes.len()
    }

    /// What to do about a node that is down. `None` if the nodes run a release that does not report enough.
    pub(super) fn remedy_for_down(&self, node: &NodeRow) -> Option<String> {
        let (id, membership) = (node.id, self.membership()?);
        let recover = || {
            let lost = list(&self.lost(membership));
            let command = format!("annulus recover {lost}");
            match self.incomplete_nodes().is_empty() {
                true => format!(
                    "start it; if the nodes that are down will not come back: {}",
                    command.trim()
                ),
                false => format!(
                    "start it: it may have data that the running nodes lack. Only if the nodes that are down will \
                     never start: {} --force",
                    command.trim()
                ),
            }
        };
        if !self.can_change_metadata(membership) {
            return Some(recover());
        }
        if membership.replaced.contains(&id) {
            return Some("it is being removed; wait for that: annulus status --wait".to_owned());
        }
        let stays = |row: &&NodeRow| {
            row.state() != NodeState::Leaving && !membership.replaced.contains(&row.id)
        };
        let staying = || self.nodes.iter().filter(stays);
        let is_last_in_dc = membership.data_centres.contains(&node.dc)
            && staying().filter(|row| row.dc == node.dc).count() == 1;
        let is_needed = is_last_in_dc || staying().count() == usize::from(membership.replicas_max);
        // The join of an empty node is refused if linearizable keys could then revert.
        let or_recover = match self.nodes_with_lost_data().is_empty() {
            true => "",
            false => {
                ". If that is refused because another node has lost data too: annulus recover --force"
            }
        };
        Some(match is_needed {
            false => {
                format!("start it; if it will not come back: annulus replace {id}{or_recover}")
            }
            true if self.is_half_lost(membership) => recover(),
            true => format!(
                "start it. If its disk is lost, start it with an empty data directory and `join`, and run \
                 `annulus init --replace` if its log asks for that. If its host is lost, first add a node in {} \
                 ({ADD_NODE}), and then: annulus replace {id}{or_recover}",
                node.dc
            ),
        })
    }
}

impl Recover {
    /// A request for the plan that removes these nodes, or all that are down.
    #[must_use]
    pub fn plan(nodes: Vec<u32>) -> Recover {
        Recover { nodes, ..Recover::default() }
    }

    /// Checks the request against the status of the cluster. `topology` is that of `schema`, and `linked` are the nodes
    /// that this node has a link to.
    pub(crate) fn check(
        &self,
        schema: &Schema,
        topology: &Topology,
        status: &ClusterStatus,
        linked: &BTreeSet<u32>,
    ) -> Result<(RecoveryPlan, Method), RecoveryError> {
        let membership = Membership::of(schema);
        let is_newer = |row: &&NodeRow| {
            status.membership_of(row.id).is_some_and(|it| it.schema_epoch > schema.epoch())
        };
        if let Some(row) = status.nodes.iter().find(is_newer) {
            return Err(RecoveryError::Outdated(row.id));
        }
        let is_gone = |node: &u32| {
            membership.replaced.contains(node)
                || schema.map().is_some_and(|map| map.is_removed(NodeId(*node)))
        };
        let lost = status.lost(&membership);
        for node in self.nodes.iter().filter(|node| !is_gone(node)).chain(&lost) {
            if topology.node(NodeId(*node)).is_none() {
                return Err(RecoveryError::NoMember(*node));
            }
            if !status.is_down(*node) || linked.contains(node) {
                return Err(RecoveryError::Connected(*node));
            }
        }
        let must_be_listed = self.confirmed || !self.nodes.is_empty();
        if let Some(node) = lost.iter().find(|it| must_be_listed && !self.nodes.contains(it)) {
            return Err(RecoveryError::Unlisted(*node, list(&lost)));
        }
        let is_cut_off =
            |row: &&NodeRow| matches!(row.state(), NodeState::Unreachable | NodeState::Starting);
        if let Some(row) = status.nodes.iter().find(is_cut_off) {
            return Err(RecoveryError::Unreachable(row.id));
        }
        if let Some(row) = status.nodes.iter().find(|row| row.state() == NodeState::Slow) {
            return Err(RecoveryError::Slow(row.id));
        }
        let has_down = status.nodes.iter().any(|row| row.state() == NodeState::Down);
        let method = match has_down && !status.can_change_metadata(&membership) {
            true => Method::Force,
            false => Method::Register,
        };
        let losses: Vec<LossReport> =
            membership.losses.iter().filter(|it| !it.is_accepted).cloned().collect();
        // A loss alone is no reason to remove a node that is down.
        let awaits_acceptance =
            status.has_lost_majority() || (!losses.is_empty() && lost.is_empty());
        let is_applied = method == Method::Register && lost.is_empty() && !awaits_acceptance;
        if is_applied && self.nodes.is_empty() && membership.replaced.is_empty() {
            let incomplete = status.incomplete_nodes().first().copied();
            return Err(incomplete.map_or(RecoveryError::NothingLost, RecoveryError::CatchingUp));
        }
        let has_majority = method == Method::Register && !status.is_half_lost(&membership);
        let emptied = status.incomplete_nodes();
        let mut incomplete = emptied.clone();
        let damaged = status.details.iter().filter(|(_, it)| it.faults.contains(Fault::Damaged));
        let damaged: BTreeSet<u32> = damaged.map(|(id, _)| *id).collect();
        incomplete.extend(&damaged);
        let may_revert = awaits_acceptance
            || loss::check_removal(schema, topology, &lost, &status.nodes_with_lost_data())
                .is_err();
        let has_damage_loss = losses.iter().any(|it| it.cause != LossCause::LostDrives);
        // The node may only be restarting, and the operator has not asked for its removal.
        if let Some(node) =
            lost.first().filter(|_| has_majority && has_damage_loss && self.nodes.is_empty())
        {
            return Err(RecoveryError::DownBesideLoss(*node));
        }
        if has_majority && !is_applied && !may_revert {
            let is_awaited = lost.first().filter(|_| !losses.is_empty());
            return Err(is_awaited
                .map_or(RecoveryError::HasMajority, |it| RecoveryError::DownBesideLoss(*it)));
        }
        let requires_force =
            !is_applied && (has_majority || has_damage_loss || !incomplete.is_empty());
        if requires_force && self.confirmed && !self.force {
            return Err(RecoveryError::NotForced);
        }
        let lost: BTreeSet<u32> = lost.into_iter().chain(membership.replaced).collect();
        let survivors = || topology.nodes().iter().filter(|it| !lost.contains(&it.id.0));
        let mut lost_data_centres = membership.data_centres;
        lost_data_centres.retain(|dc| survivors().all(|it| it.dc != *dc));
        let lacks = |node: NodeId, partition: PartitionId| {
            let is_emptied =
                emptied.contains(&node.0) && !status.has_intact_drive(node, topology, partition);
            match () {
                () if lost.contains(&node.0) || is_emptied => Lack::Everything,
                () if damaged.contains(&node.0) => Lack::Some,
                () => Lack::Nothing,
            }
        };
        let plan = RecoveryPlan {
            survivors: survivors().map(|it| it.id.0).collect(),
            namespaces: schema
                .iter()
                .map(|it| NamespaceLoss::of(schema, it, topology, lacks))
                .collect(),
            lost: lost.into_iter().collect(),
            lost_data_centres: lost_data_centres.into_iter().collect(),
            is_applied,
            incomplete: incomplete.into_iter().collect(),
            requires_force,
            losses,
            schema_epoch: (schema.has(Feature::Losses))
                .then(|| self.schema_epoch.unwrap_or(schema.epoch())),
            removal: None,
        };
        Ok((plan, method))
    }
}

impl NamespaceLoss {
    fn of(
        schema: &Schema,
        namespace: &Namespace,
        topology: &Topology,
        lacks: impl Fn(NodeId, PartitionId) -> Lack,
    ) -> NamespaceLoss {
        let name = namespace.name.clone();
        let mut loss =
            NamespaceLoss { name, partitions: 0, partitions_lost: 0, partitions_at_risk: 0 };
        let (group, bits) = (namespace.id.placement_group(), topology.partition_bits());
        for partition in topology.partitions().filter(|it| it.placement_group(bits) == group) {
            let replicas = topology.replicas(partition);
            let gone = replicas.iter().filter(|it| lacks(**it, partition) != Lack::Nothing).count();
            let is_lost = replicas.iter().all(|it| lacks(*it, partition) == Lack::Everything);
            // The fewest replicas that have an acknowledged write. A quorum may be that of one data centre.
            let all = u8::try_from(replicas.len()).unwrap_or(u8::MAX);
            let fewest = namespace.dc.values().copied().min().map_or(all, |it| it.min(all));
            let acknowledging = match namespace.mode {
                Mode::Linearizable => majority(replicas.len()),
                Mode::Lww | Mode::Siblings => namespace.w.of(fewest).into(),
            };
            loss.partitions += 1;
            loss.partitions_lost += u32::from(is_lost);
            let is_recorded =
                schema.pending_losses().any(|it| it.ranges.overlaps(&partition.range(bits)));
            loss.partitions_at_risk +=
                u32::from(!is_lost && (gone >= acknowledging || is_recorded));
        }
        loss
    }
}

impl RecoveryPlan {
    /// The request that executes this plan, and accepts no more loss than it shows.
    #[must_use]
    pub fn confirmation(&self) -> Recover {
        Recover {
            nodes: self.lost.clone(),
            confirmed: true,
            force: self.requires_force,
            schema_epoch: self.schema_epoch,
        }
    }

    /// Makes the plan record a loss if its removals may lose acknowledged writes.
    pub(crate) fn note_removal(&mut self, schema: &Schema, now: WallMicros) {
        let affected =
            self.namespaces.iter().filter(|it| it.partitions_lost + it.partitions_at_risk > 0);
        let groups =
            affected.filter_map(|it| Some(schema.by_name(&it.name)?.id.placement_group().range()));
        self.removal = (!self.lost.is_empty()).then(|| Loss {
            cause: LossCause::LostDrives,
            ranges: groups.collect(),
            newest: Timestamp::new(now, 0),
            nodes: self.lost.iter().copied().map(NodeId).collect(),
            found_at: now,
            epoch: schema.epoch(),
            is_accepted: true,
        });
    }

    fn accept_losses(&self, schema: &mut Schema) {
        schema.accept_losses(self.schema_epoch.unwrap_or_default());
        self.removal.iter().for_each(|loss| schema.record_loss(loss));
        renew_feeds(schema, 0);
    }

    /// The topology of `schema` after `change` was applied to it with the lost nodes that it still has.
    fn changed_map(
        &self,
        schema: &Schema,
        change: impl FnOnce(
            &mut ClusterMap,
            &[NodeId],
        ) -> Result<(), annulus_cluster::rebalance::Refused>,
    ) -> Result<ClusterMap, Refusal> {
        let mut map = known_map(schema)?;
        let lost = self.lost.iter().copied().map(NodeId);
        let lost: Vec<NodeId> = lost.filter(|node| map.member(*node).is_some()).collect();
        change(&mut map, &lost).map_err(|why| Refusal::State(format!("cannot recover: {why}")))?;
        Ok(map)
    }

    /// [`Method::Register`]: applies the plan to a copy of the schema.
    pub(crate) fn apply(&self, schema: &Schema) -> Result<NsOutcome, Refusal> {
        let (map, mut changed) =
            (self.changed_map(schema, ClusterMap::remove_lost)?, schema.clone());
        let is_changed = schema.map() != Some(&map);
        changed.set_map(map);
        self.accept_losses(&mut changed);
        let is_changed =
            is_changed || schema.feeds().next().is_some() || schema.losses() != changed.losses();
        Ok(NsOutcome { changed: is_changed.then_some(changed), reply: json!(self) })
    }

    /// [`Method::Force`]: the schema that supersedes the register.
    pub(crate) fn force(&self, cluster: u128, schema: &Schema) -> Result<Schema, Refusal> {
        let map = self.changed_map(schema, |map, lost| map.recover(cluster, lost))?;
        let mut recovered = schema.clone().superseding(map);
        self.accept_losses(&mut recovered);
        Ok(recovered)
    }
}

fn known_map(schema: &Schema) -> Result<ClusterMap, Refusal> {
    let unknown = || Refusal::State("this node does not know the topology".to_owned());
    schema.map().cloned().ok_or_else(unknown)
}

/// Removes a lost node and adds the node that has taken over its address. It is one change, so no failure can leave the
/// cluster with only one half of it. `apply_base` applies the join.
pub(super) fn rejoin<E: From<Refusal>>(
    lost: NodeId,
    join: &Join,
    schema: &Schema,
    apply_base: impl FnOnce(&SchemaChange, &Schema) -> Result<NsOutcome, E>,
) -> Result<NsOutcome, E> {
    let (mut map, mut changed) = (known_map(schema)?, schema.clone());
    // The topology may have changed since the node was found to be lost.
    if map.member(lost).is_some_and(|it| it.info.peer == join.peer && it.state != MemberState::Dead)
    {
        loss::check_concurrent_removal(schema, lost)?;
        map.remove_lost(&[lost]).map_err(|why| Refusal::State(why.to_string()))?;
        changed.set_map(map);
        renew_feeds_after_removal(&mut changed, schema);
    }
    apply_base(&SchemaChange::Join(join.clone()), &changed)
}

#[cfg(test)]
mod tests {
    use annulus_cluster::NodeInfo;

    use super::*;
    use crate::metadata::compression::Compression;

    const CLUSTER: u128 = 7;

    fn schema(count: u32) -> Schema {
        let info = crate::metadata::test_node;
        let map = ClusterMap::found(CLUSTER, 1, 9, (1..=count).map(info).collect());
        Schema::new(Compression::None).founded(map)
    }

    fn status(schema: &Schema, down: &[u32], has_vote: bool) -> ClusterStatus {
        let membership = Membership { has_vote, ..Membership::of(schema) };
        let row = |NodeInfo { id: NodeId(id), .. }| {
            let (state, membership) =
                if down.contains(&id) { ("down", None) } else { ("up", Some(&membership)) };
            json!({ "id": id, "dc": "dc1", "rack": "r", "state": state, "weight": 100, "partitions": 8,
                "membership": membership })
        };
        let nodes: Vec<_> = schema.map().unwrap().nodes().into_iter().map(row).collect();
        serde_json::from_value(json!({ "cluster": "c", "nodes": nodes })).unwrap()
    }

    fn check(
        schema: &Schema,
        down: &[u32],
        named: &[u32],
    ) -> Result<(RecoveryPlan, Method), RecoveryError> {
        let topology =
            Topology::of_map(NodeId(1), schema.map().unwrap(), schema.placement_groups());
        let status = status(schema, down, true);
        Recover::plan(named.to_vec()).check(schema, &topology.unwrap(), &status, &BTreeSet::new())
    }

    #[test]
    fn advice_for_a_down_node_names_a_command_that_is_accepted() {
        for count in 2..=7 {
            let schema = schema(count);
            for set in 1..(1u32 << count) - 1 {
                let down: Vec<u32> = (1..=count).filter(|id| set >> (id - 1) & 1 == 1).collect();
                let status = status(&schema, &down, true);
                let remedy = status.remedy_for_down(&status.nodes[down[0] as usize - 1]).unwrap();
                let holders = &schema.map().unwrap().holders;
                let has_majority =
                    2 * holders.iter().filter(|it| down.contains(&it.0)).count() < holders.len();
                if remedy.ends_with(&format!("annulus recover {}", list(&down))) {
                    let (_, method) = check(&schema, &down, &down).unwrap();
                    assert_eq!(method == Method::Register, has_majority);
                    continue;
                }
                assert!(has_majority && remedy.ends_with(&format!("annulus replace {}", down[0])));
                let replaced = schema.map().unwrap().clone().replace(NodeId(down[0]), 3);
                assert_eq!(replaced.is_err(), remedy.contains("first add a node"), "{remedy}");
            }
        }
    }

    #[test]
    fn advice_is_recovery_if_a_listed_node_never_started() {
        let status = status(&schema(3), &[3], false);
        assert!(status.remedy_for_down(&status.nodes[2]).unwrap().ends_with("annulus recover 3"));
    }

    #[test]
    fn recovery_requires_exactly_the_nodes_that_are_down() {
        let refusal = |down: &[u32], named: &[u32]| check(&schema(3), down, named).unwrap_err();
        assert_eq!(refusal(&[3], &[2, 3]), RecoveryError::Connected(2));
        assert_eq!(refusal(&[2, 3], &[3]), RecoveryError::Unlisted(2, "2 3".into()));
        assert_eq!(refusal(&[2, 3], &[2, 3, 9]), RecoveryError::NoMember(9));
        assert_eq!(refusal(&[3], &[3]), RecoveryError::HasMajority);
        assert_eq!(refusal(&[], &[]), RecoveryError::NothingLost);
    }

    #[test]
    fn recovery_plan_counts_lost_and_endangered_partitions() {
        let loss = |count, down: &[u32]| {
            let loss = check(&schema(count), down, &[]).unwrap().0.namespaces.remove(0);
            (loss.partitions, loss.partitions_lost, loss.partitions_at_risk)
        };
        assert_eq!((loss(2, &[2]), loss(3, &[2, 3])), ((64, 0, 0), (64, 0, 64)));
        let (all, lost, at_risk) = loss(5, &[3, 4, 5]);
        assert!(lost > 0 && at_risk > 0 && lost + at_risk < all, "{lost} {at_risk}");
    }

    #[test]
    fn recovery_onto_emptied_nodes_reports_the_loss_and_requires_force() {
        let schema = schema(3);
        let topology =
            Topology::of_map(NodeId(1), schema.map().unwrap(), schema.placement_groups()).unwrap();
        let mut status = status(&schema, &[3], false);
        for membership in status.details.values_mut().filter_map(|it| it.membership.as_mut()) {
            membership.is_rebuilding = true;
        }
        let check = |request: Recover| request.check(&schema, &topology, &status, &BTreeSet::new());
        let (plan, _) = check(Recover::plan(vec![3])).unwrap();
        assert_eq!((plan.namespaces[0].partitions_lost, &plan.incomplete[..]), (64, &[1, 2][..]));
        let unforced = Recover { force: false, ..plan.confirmation() };
        assert_eq!(check(unforced).unwrap_err(), RecoveryError::NotForced);
        assert!(check(plan.confirmation()).is_ok());
    }

    #[test]
    fn repeated_recovery_changes_nothing() {
        let (before, down) = (schema(3), [2, 3]);
        let after = check(&before, &down, &down).unwrap().0.force(CLUSTER, &before).unwrap();
        assert_eq!(Schema::decode(&after.encode(), "file".as_ref()).unwrap(), after);
        let (plan, method) = check(&after, &down, &down).unwrap();
        assert_eq!((plan.is_applied, method), (true, Method::Register));
        assert_eq!(plan.apply(&after).unwrap().changed, None);
    }
}

//! Placement of a namespace's replicas: which placement group it uses, and how its replicas change.
//!
//! Replicas of a partition exchange which writes they have seen, whatever their namespace. So all namespaces
//! in a partition have the same replicas, and a new replica of one is a replica of all: each placement group
//! of the ring has one placement rule (`engine/src/model/placement_group.rs`). When the rule changes, its
//! partitions move, as they do when members change.
//!
//! The group is part of a namespace's ID and of its tokens, so a namespace never leaves it. A new namespace therefore
//! gets a group of its own while enough are free, and its replicas can then change independently.
//!
//! Invariant: the namespaces of a placement group have the same placement, and a node becomes a replica of
//! existing records only by a move.

use std::collections::BTreeSet;

use annulus_cluster::coordinator::write::TARGETS_MAX;
use annulus_cluster::{Copies, NodeId, PlacementGroups, Topology};
use annulus_engine::model::PlacementGroup;

use crate::metadata::namespaces::{DEFAULT_NAME, Namespace, Refusal, Schema, Settings};

/// Free placement groups that only a namespace with a new placement may take.
const RESERVED_GROUPS: usize = 2;

/// Which placement group a new namespace gets if a group with its placement exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Grouping {
    /// That group.
    Shared,
    /// A free group, unless only the reserved ones are left.
    Separate,
}

impl Schema {
    /// The placement rule of each placement group.
    #[must_use]
    pub fn placement_groups(&self) -> PlacementGroups {
        let mut placement_groups = PlacementGroups::default();
        for namespace in &self.namespaces {
            placement_groups.set(namespace.id.placement_group(), namespace.copies());
        }
        placement_groups
    }

    /// The settings of a new namespace: without a placement of its own it gets that of `default`.
    pub(super) fn with_usual_copies(&self, settings: &Settings) -> Settings {
        let mut settings = settings.clone();
        if let (None, None, Some(default)) = (settings.n, &settings.dc, self.by_name(DEFAULT_NAME))
        {
            settings.n = Some(default.n);
            settings.dc = Some(default.dc.clone());
        }
        settings
    }

    /// The placement group for a new namespace: the one with the same placement, or a free one.
    ///
    /// # Errors
    /// [`Refusal`]: there is none; nothing changed.
    pub(super) fn begin_in_placement_group(
        &mut self,
        copies: &Copies,
        grouping: Grouping,
    ) -> Result<PlacementGroup, Refusal> {
        let placement_groups = self.placement_groups();
        let free = || PlacementGroup::all().filter(|it| placement_groups.get(*it).is_none());
        if (grouping == Grouping::Shared || free().count() <= RESERVED_GROUPS)
            && let Some(placement_group) =
                PlacementGroup::all().find(|it| placement_groups.get(*it) == Some(copies))
        {
            return Ok(placement_group);
        }
        let Some(free) = free().next() else {
            return Err(Refusal::Invalid(format!(
                "the cluster already has the maximum of {} replica placements; use the --n and --dc of a \
                 namespace that `annulus ns list` shows",
                placement_groups.used()
            )));
        };
        if let Some(map) = &mut self.map {
            map.begin_placement_group(free);
        }
        Ok(free)
    }

    /// Begins to move partitions where the placement has changed.
    ///
    /// # Errors
    /// [`Refusal`]: namespaces of a placement group would differ, or partitions cannot move now.
    pub(super) fn move_copies(&mut self, before: &Schema) -> Result<(), Refusal> {
        if let Some(names) = self.conflicting_placements() {
            return Err(Refusal::Invalid(format!(
                "cannot change the replicas of only some namespaces that share their partitions: change them \
                 together with `annulus ns set {names}`. To separate one, stop its writers, create a namespace \
                 with the new settings, and copy the keys with `annulus export --ns OLD | annulus import - --ns NEW`"
            )));
        }
        let (old, new) = (before.placement_groups(), self.placement_groups());
        let Some(map) = &mut self.map else { return Ok(()) };
        for (placement_group, copies) in
            old.iter().filter(|(placement_group, it)| new.get(*placement_group) != Some(it))
        {
            map.change_copies(placement_group, copies)
                .map_err(|why| Refusal::Invalid(why.to_string()))?;
        }
        if old == new || self.replicas_max() <= TARGETS_MAX {
            return Ok(());
        }
        Err(Refusal::Invalid(format!(
            "while partitions move, a write would need more than {TARGETS_MAX} replicas; make the \
             change in smaller steps"
        )))
    }

    /// The names of namespaces that share a placement group but differ in placement, separated by commas.
    pub(super) fn conflicting_placements(&self) -> Option<String> {
        let placement_groups = self.placement_groups();
        let is_other =
            |it: &&Namespace| placement_groups.get(it.id.placement_group()) != Some(&it.copies());
        let placement_group = self.namespaces.iter().find(is_other)?.id.placement_group();
        let together =
            self.namespaces.iter().filter(|it| it.id.placement_group() == placement_group);
        Some(together.map(|it| it.name.as_str()).collect::<Vec<_>>().join(","))
    }

    /// Most replicas that a partition can have at a time during its moves.
    fn replicas_max(&self) -> usize {
        let Some(map) = &self.map else { return 0 };
        let Ok(topology) = Topology::of_map(NodeId(0), map, self.placement_groups()) else {
            return 0;
        };
        let replicas = |layout, partition| {
            let mut replicas = BTreeSet::from_iter(topology.replicas_on(partition, layout));
            replicas.extend(topology.replicas_on(partition, map.last()));
            replicas.len()
        };
        let of_layout = |layout| map.partitions().map(|it| replicas(layout, it)).max().unwrap_or(0);
        (0..=map.last()).map(of_layout).max().unwrap_or(0)
    }
}

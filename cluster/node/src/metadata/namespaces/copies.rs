//! Placement of a namespace's replicas: which placement group it uses, and how its replicas change.
//!
//! Replicas of a partition exchange which writes they have seen, whatever their namespace. So all namespaces
//! in a partition have the same replicas, and a new replica of one is a replica of all: each placement group
//! of the ring has one placement rule (`engine/model/src/placement_group.rs`). When the rule changes, its
//! partitions move, as they do when members change.
//!
//! The group is part of a namespace's ID and of its tokens, so a namespace never leaves it. Namespaces with the same
//! placement share a group, which leaves the others for other placements. A namespace that is created *separately* has
//! an exclusive group, so its replicas can always change independently.
//!
//! Invariant: the namespaces of a placement group have the same placement, and a node becomes a replica of
//! existing records only by a move.

use std::collections::BTreeSet;

use annulus_cluster::coordinator::write::TARGETS_MAX;
use annulus_cluster::{Copies, NodeId, PlacementGroups, Topology};
use annulus_engine::model::{NamespaceId, PlacementGroup};

use crate::metadata::namespaces::{DEFAULT_NAME, ID_STEP, Namespace, Refusal, Schema, Settings};
use crate::metadata::upgrade::Feature;

/// The advice when no placement group is free.
const FREE_A_GROUP: &str =
    "all 8 sets of partitions are in use; a set becomes free when its last namespace is dropped";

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

    /// Whether the namespace was created with `--separate`.
    #[doc(hidden)]
    #[must_use]
    pub fn is_separate(&self, id: NamespaceId) -> bool {
        self.exclusive_groups & bit(id.placement_group()) != 0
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

    /// The placement group for a new namespace: one with the same placement that is not exclusive, or a free one.
    ///
    /// # Errors
    /// [`Refusal`]: there is none; nothing changed.
    pub(super) fn begin_in_placement_group(
        &mut self,
        copies: &Copies,
    ) -> Result<PlacementGroup, Refusal> {
        let placement_groups = self.placement_groups();
        let can_share = |group: &PlacementGroup| {
            placement_groups.get(*group) == Some(copies) && self.exclusive_groups & bit(*group) == 0
        };
        let shared = PlacementGroup::all().find(can_share);
        shared.or_else(|| self.begin_free_group()).ok_or_else(|| {
            Refusal::Invalid(format!(
                "cannot create the namespace with these --n and --dc: {FREE_A_GROUP}. Use the --n and --dc of a \
                 namespace that was created without --separate, such as `default`"
            ))
        })
    }

    fn begin_free_group(&mut self) -> Option<PlacementGroup> {
        let placement_groups = self.placement_groups();
        let free = PlacementGroup::all().find(|it| placement_groups.get(*it).is_none())?;
        self.exclusive_groups &= !bit(free);
        if let Some(map) = &mut self.map {
            map.begin_placement_group(free);
        }
        Some(free)
    }

    /// Gives a namespace an exclusive placement group. It must have been created in the same change, so that
    /// no record and no client has its ID.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    pub(crate) fn separate_new(&mut self, name: &str) -> Result<&Namespace, Refusal> {
        if !self.has(Feature::SeparateGroups) {
            return Err(Refusal::State(format!(
                "cannot create a separate namespace: that requires format version {required}, and the \
                 cluster has version {}; run `annulus finalize` once every node runs this version",
                self.level,
                required = Feature::SeparateGroups.level()
            )));
        }
        let at = self.index(name)?;
        let id = self.namespaces[at].id;
        let mut group = id.placement_group();
        if self.namespaces.iter().any(|it| it.id != id && it.id.placement_group() == group) {
            group = self.begin_free_group().ok_or_else(|| {
                Refusal::Invalid(format!(
                    "cannot create a separate namespace: {FREE_A_GROUP}. Omit --separate to share a set"
                ))
            })?;
        }
        self.exclusive_groups |= bit(group);
        let index = u32::try_from(group.index()).expect("one of eight");
        self.namespaces[at].id = NamespaceId(id.0 - id.0 % ID_STEP + index);
        Ok(&self.namespaces[at])
    }

    /// Begins to move partitions where the placement has changed.
    ///
    /// # Errors
    /// [`Refusal`]: namespaces of a placement group would differ, or partitions cannot move now.
    pub(super) fn move_copies(&mut self, before: &Schema) -> Result<(), Refusal> {
        if let Some(names) = self.conflicting_placements() {
            return Err(Refusal::Invalid(format!(
                "cannot change the replicas of only some namespaces that share their partitions: change them \
                 together with `annulus ns set {names}`. To separate one, stop its writers, run \
                 `annulus ns create NEW --separate` with the new settings, and copy the keys with \
                 `annulus export --ns OLD | annulus import - --ns NEW`"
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

/// The bit of a placement group in a set of them.
fn bit(placement_group: PlacementGroup) -> u8 {
    1 << placement_group.index()
}

//! Decides for which namespaces a backup is *exact*: a restore has every acknowledged write, and no deleted value.
//!
//! A write is on at least W nodes when it is acknowledged. A node does not count for a token if it is absent, if its
//! shard is unreadable or has *amnesia*, or if it has a hole there that no other page vouches for (`holes.rs`). Amnesia
//! means that the shard replaces a lost drive and has not caught up. A namespace is exact if fewer than W nodes fail to
//! count for each of its tokens. If absent nodes alone prevent that, it is *incomplete* (`completeness.rs`). Otherwise
//! it is *damaged*. It is also damaged while the cluster has recorded a loss by damage in it that no operator has accepted, because
//! the replicas look intact after their rebuild.
//!
//! Invariant: pure. Making a backup, verifying it and restoring it all use [`Backup::damaged_among`], and retention uses
//! the result that the manifest records.

use std::collections::BTreeSet;

use annulus_engine::model::{NamespaceId, PartitionId, Token, TokenRange};
use annulus_node::internal::{LossCause, LossReport};

use super::coverage::MissingShards;
use super::history::StoredNamespace;
use super::holes::{Page, unvouched};
use super::legacy;
use super::manifest::Backup;

/// What could not be read of a backup.
#[derive(Clone, Debug, Default)]
pub(super) struct Flaws {
    /// The shards that could be opened, with their holes.
    pub(super) pages: Vec<Page>,
    /// The others.
    pub(super) unreadable: MissingShards,
}

impl Flaws {
    /// The nodes with a hole or an unreadable shard.
    pub(super) fn nodes(&self) -> BTreeSet<u32> {
        let with_holes = self.pages.iter().filter(|page| !page.holes.is_empty());
        with_holes.map(|page| page.node).chain(self.unreadable.nodes()).collect()
    }
}

impl Backup {
    /// Those of the namespaces that are complete, but not exact with these flaws. Includes those that the manifest records.
    pub(super) fn damaged_among<'a>(
        &self,
        namespaces: impl IntoIterator<Item = &'a StoredNamespace>,
        flaws: &Flaws,
    ) -> Vec<&'a StoredNamespace> {
        let absent = self.interval.iter().map(|it| &it.missing_shards);
        let shards = MissingShards::union(absent.chain([&self.amnesia, &flaws.unreadable]));
        let has_holes = flaws.pages.iter().any(|page| !page.holes.is_empty());
        // Shards begin where the partitions of the first ring do.
        let partitions = (0..1 << self.partition_bits).filter(|_| has_holes).map(PartitionId);
        let starts = Vec::from_iter(partitions.map(|it| it.range(self.partition_bits).first));
        let unvouched = unvouched(&flaws.pages, &starts);
        let incomplete = self.incomplete_namespaces();
        let is_damaged = |namespace: &&StoredNamespace| {
            let group = NamespaceId(namespace.id).placement_group().range();
            let in_group = unvouched.iter().filter(|it| group.contains(it.token));
            let lacking = in_group.map(|it| &it.nodes | &self.lacking_at(&shards, group, it.token));
            let lacks_shards = !(self.amnesia.is_empty() && flaws.unreadable.is_empty());
            let is_recorded = self
                .namespaces
                .iter()
                .any(|it| it.id == namespace.id && self.damaged_namespaces.contains(&it.name));
            is_recorded
                || (lacks_shards && !self.tolerates(namespace, &BTreeSet::new(), &shards))
                || (BTreeSet::from_iter(lacking).iter())
                    .any(|nodes| !self.tolerates(namespace, nodes, &MissingShards::default()))
        };
        let complete = namespaces.into_iter().filter(|it| !incomplete.contains(&it.name));
        complete.filter(is_damaged).collect()
    }

    /// The names of the backup's own namespaces that [`Backup::damaged_among`] returns.
    pub(super) fn damaged_names(&self, flaws: &Flaws) -> Vec<String> {
        self.damaged_among(&self.namespaces, flaws).iter().map(|it| it.name.clone()).collect()
    }

    /// Notes the losses that the cluster has recorded by the end of the snapshots. All shards must be listed.
    pub(super) fn note_recorded_losses(&mut self, losses: &[LossReport]) {
        for loss in losses {
            for name in &loss.namespaces {
                let epoch = self.loss_epochs.entry(name.clone()).or_default();
                *epoch = loss.epoch.max(*epoch);
                // The snapshots themselves show the hole of a sole replica, and a new drive that waits for an operator.
                let is_hidden =
                    matches!(loss.cause, LossCause::DamagedReplicas | LossCause::DamagedHints);
                if is_hidden && !loss.is_accepted {
                    self.damaged_namespaces.push(name.clone());
                }
            }
        }
        // Leaves out repeated, unknown and incomplete namespaces.
        self.damaged_namespaces = self.damaged_names(&Flaws::default());
    }

    /// Adds one of this backup's shards to a set.
    pub(super) fn add_shard(&self, shards: &mut MissingShards, node: u32, shard: u32) {
        let own = self.shards.iter().filter(|it| it.node == node).map(|it| it.shard);
        shards.insert(node, shard, own.fold(shard, u32::max) as usize + 1);
    }

    /// The nodes whose shard of this token is among `shards`.
    fn lacking_at(&self, shards: &MissingShards, group: TokenRange, token: Token) -> BTreeSet<u32> {
        let position = |token: Token| token.partition(self.partition_bits).0;
        let first = position(group.first);
        shards.lacking_part(position(token) - first, position(group.last) - first + 1)
    }

    /// Whether the other nodes have every acknowledged write of the namespace.
    fn tolerates(
        &self,
        namespace: &StoredNamespace,
        nodes: &BTreeSet<u32>,
        shards: &MissingShards,
    ) -> bool {
        match &self.interval {
            Some(base) => {
                let namespaces = std::slice::from_ref(namespace);
                base.check_without(&(&base.nodes - nodes), shards, namespaces).is_ok()
            }
            None => legacy::survives_damage(self, namespace, &(nodes | &shards.nodes().collect())),
        }
    }
}

#[cfg(test)]
mod tests;

//! Backups that follow the loss of all replicas of some keys, on nodes with several drives.
//!
//! ```text
//! backup     1        2   x    3        4        a drive is lost at x, and an empty one takes its place
//! records    -        -        2        2        backup 2 is the last one with the lost keys
//! ```
//!
//! The later backups are complete copies of what remains, so only the creation times of the shards reveal the loss.
//! Replicas that were rebuilt one after another between two backups look the same.
//!
//! Invariant: a backup that precedes a loss does not expire, and no restore passes over it implicitly. Both hold until
//! an operator deletes it.

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::model::Timestamp;

use super::catalog::{Catalog, Summary};
use super::coverage::MissingShards;
use super::manifest::{BACKUPS, Backup, Loss, StoredShard, format_time, list, load, load_intact};
use super::target::Target;
use super::{Result, chain};

/// The losses that a new backup must record. `earlier` are the cluster's backups, oldest first.
pub(super) async fn find(
    target: &Target,
    backup: &Backup,
    earlier: &[&Summary],
) -> Result<Vec<Loss>> {
    let recorded = BTreeSet::from_iter(earlier.iter().flat_map(|it| &it.losses));
    let mut losses = Vec::from_iter(recorded.into_iter().cloned());
    if !losses.is_empty() {
        // A damaged backup has not been deleted.
        let entries = list(target, BACKUPS).await?;
        losses.retain(|loss| entries.iter().any(|it| it.name == loss.backup));
    }
    // Each is compared with its last complete backup, because a drive that is only missing may return.
    let incomplete = backup.incomplete_namespaces();
    let mut unchecked =
        Vec::from_iter(backup.namespaces.iter().filter(|it| !incomplete.contains(&it.name)));
    for summary in earlier.iter().rev() {
        if unchecked.iter().all(|it| summary.incomplete.contains(&it.name)) {
            continue;
        }
        let Some(before) = load_intact(target, &summary.entry).await? else { continue };
        let lost_count = lost_replicas(backup, &before);
        let node_count = members(backup).len().max(members(&before).len()).max(1);
        let namespaces: Vec<String> = unchecked
            .extract_if(.., |it| !summary.incomplete.contains(&it.name))
            .filter(|it| {
                lost_count >= it.settings.n.map_or(node_count, usize::from).clamp(1, node_count)
            })
            .map(|it| it.name.clone())
            .collect();
        if !namespaces.is_empty() {
            losses.push(Loss { backup: before.name, namespaces });
        }
    }
    Ok(losses)
}

/// The options that restore the last state before the latest loss that the cluster had recorded when it made `backup`,
/// as after `annulus recover`. Only the `namespaces` of a restore count; without any, all do.
pub async fn last_before_loss(
    target: &Target,
    backup: &Backup,
    namespaces: &[(String, String)],
) -> Result<Option<String>> {
    let is_wanted = |name| namespaces.is_empty() || namespaces.iter().any(|it| it.0 == name);
    let losses = backup.loss_epochs.iter().filter(|(name, _)| is_wanted(name.as_str()));
    let Some((name, epoch)) = losses.max_by_key(|(_, epoch)| **epoch) else { return Ok(None) };
    let listing = Catalog::default().read(target).await?;
    let earlier = listing.of_cluster(&backup.cluster).take_while(|it| it.entry.name != backup.name);
    let own = earlier.filter(|it| Some(it.begun_us) >= backup.transferred_us);
    let Some(before) = own.filter(|it| it.loss_epochs.get(name) < Some(epoch)).last() else {
        return Ok(None);
    };
    let until_us = async { chain::reach(target, &load(target, &before.entry).await?).await }.await;
    let until_us =
        until_us.ok().flatten().filter(|it| *it > Timestamp(before.moment).wall().0 + 1000);
    let at = until_us.map(|it| format!(" --at {}", format_time(it))).unwrap_or_default();
    Ok(Some(format!("--backup {}{at}", before.entry.name)))
}

fn members(backup: &Backup) -> BTreeSet<u32> {
    backup.created_us().into_keys().chain(backup.missing_nodes.iter().copied()).collect()
}

/// The most nodes that have replaced a drive with the same keys since the earlier backup, or lacked those keys then.
fn lost_replicas(backup: &Backup, earlier: &Backup) -> usize {
    let created =
        BTreeMap::from_iter(earlier.shards.iter().map(|it| ((it.node, it.shard), it.created)));
    // A drive that has returned is older than the shards that stood in for it.
    let is_new = |it: &&StoredShard| {
        it.created > created.get(&(it.node, it.shard)).copied().unwrap_or(earlier.wall().0)
    };
    let (mut replaced, mut remaining) = (MissingShards::default(), BTreeSet::new());
    for node in members(backup) {
        let (new, kept): (Vec<_>, Vec<_>) =
            backup.shards.iter().filter(|it| it.node == node).partition(is_new);
        // A node that is only down has neither.
        if new.is_empty() || !kept.is_empty() {
            remaining.insert(node);
            new.iter().for_each(|it| replaced.insert(node, it.shard, new.len() + kept.len()));
        }
    }
    let Some(interval) = earlier.interval.as_ref().filter(|_| !replaced.is_empty()) else {
        return 0;
    };
    MissingShards::union([&replaced, &interval.missing_shards])
        .worst_case(&Vec::from_iter(members(earlier)), &(&interval.nodes & &remaining))
        .len()
}

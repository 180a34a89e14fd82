//! The advice for a failed drive of a node that has several. It depends on the drives of the other nodes.
//!
//! Invariant: pure. The advice never waits for a node that needs the failed drive to catch up.

use crate::commands::NodeDetails;
use crate::commands::attention::Attention;
use crate::health::Fault;
use crate::metrics::DriveStatus;

/// The partitions between `shard / of` and `(shard + 1) / of` of each placement group.
#[derive(Clone, Copy)]
struct Slice {
    shard: u64,
    of: u64,
}

/// One entry for each failed drive of the node.
pub(super) fn of_failed<'a>(
    id: u32,
    node: &NodeDetails,
    others: impl Iterator<Item = (&'a u32, &'a NodeDetails)> + Clone,
) -> Vec<Attention> {
    let advise = |drive: &DriveStatus| {
        let dir = drive.dir.escape_debug();
        if drive.shards.is_empty() && drive.total_bytes == 0 {
            return Attention::new(
                format!("node {id} no longer uses its drive {dir}"),
                "its shards are on the other drives now. Stop the node, and either remove the drive from data-dir, or \
                 mount an empty drive in its place and move shard directories to it",
            );
        }
        let reason = drive.skip_reason.as_ref().map(|it| format!(" ({})", it.escape_debug()));
        let what =
            format!("node {id} cannot write to its drive {dir}{}", reason.unwrap_or_default());
        if node
            .membership
            .as_ref()
            .is_some_and(|it| it.metadata_nodes.iter().all(|set| *set == [id]))
            && others.clone().next().is_none()
        {
            return Attention::new(
                what,
                "no other node has its keys, so repair or mount the drive. If it is lost, mount an empty \
                 drive, start the node once with --accept-loss, and restore a backup",
            );
        }
        let outlook = match node.faults.contains(Fault::RebuildPending)
            && others.clone().all(|(_, it)| !it.faults.may_have_lost_data())
        {
            true => {
                ". Otherwise the node rebuilds those shards on its other drives after `replace-after`"
            }
            false => "",
        };
        let own = slices(node, |it| it.dir == drive.dir && it.has_failed);
        let twin =
            others.clone().find(|(_, other)| overlap(&own, &slices(other, |it| it.has_failed)));
        let warning = twin.map_or_else(String::new, |(other, _)| {
            format!(
                "the failed drive of node {other} may have the same partitions, so replacing both can lose writes. \
                 First try to repair either; only "
            )
        });
        let when = time_to_drain(node, others.clone().map(|(_, other)| other));
        Attention::new(
            what,
            format!(
                "{warning}if the drive is broken, run `annulus drain {id} --for 2h`{when}, mount an empty drive in \
                 its place, and start the node{outlook}"
            ),
        )
    };
    node.drives.iter().filter(|it| it.has_failed).map(advise).collect()
}

/// Whether the incomplete replicas of `waiting` may need a failed drive of `other`.
pub(super) fn needs_failed_drive(waiting: &NodeDetails, other: &NodeDetails) -> bool {
    let incomplete = || match waiting.drives.is_empty() {
        true => vec![Slice { shard: 0, of: 1 }],
        false => slices(waiting, |it| it.is_incomplete),
    };
    waiting.faults.contains(Fault::Incomplete)
        && overlap(&incomplete(), &slices(other, |it| it.has_failed))
}

/// When a node with a failed drive may be stopped.
fn time_to_drain<'a>(
    node: &NodeDetails,
    mut others: impl Iterator<Item = &'a NodeDetails> + Clone,
) -> &'static str {
    let is_catching_up = |it: &NodeDetails| {
        it.faults.contains(Fault::Incomplete)
            || it.backup.as_ref().is_some_and(|it| it.awaits_archive)
    };
    match (others.clone().any(|it| needs_failed_drive(it, node)), node.stop_blocker.is_some()) {
        (true, true) => " with --force",
        (false, true) => " once the other nodes work, or else with --force",
        (false, false) if others.any(is_catching_up) => " once the other nodes have caught up",
        (_, false) => "",
    }
}

fn slices(node: &NodeDetails, is_chosen: impl Fn(&DriveStatus) -> bool) -> Vec<Slice> {
    let of = node.drives.iter().map(|it| it.shards.len() as u64).sum();
    let shards = node.drives.iter().filter(|it| is_chosen(it)).flat_map(|it| &it.shards);
    shards.map(|shard| Slice { shard: u64::from(*shard), of }).collect()
}

fn overlap(first: &[Slice], second: &[Slice]) -> bool {
    let begins_before_end = |a: &Slice, b: &Slice| a.shard * b.of < (b.shard + 1) * a.of;
    first.iter().any(|a| second.iter().any(|b| begins_before_end(a, b) && begins_before_end(b, a)))
}

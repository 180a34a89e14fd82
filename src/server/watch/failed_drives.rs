//! Ends the failure of one of several drives without an operator. `annulus_node::lifecycle` has the rules.
//!
//! ```text
//! a drive in use has failed for replace-after  -> restart without it, and release its substitutes at once
//! a drive was skipped for replace-after        -> release its substitutes
//! a skipped drive works again before that      -> restart with it
//! ```
//!
//! Invariant: a node with too little room releases nothing, and leaves its removal to the planner.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_cluster::rebalance::space::FULL_PERCENT;
use annulus_config::room_needed;
use annulus_node::internal::{Observation, RebuildTimer, can_rebuild};

use crate::node::drives::Drive;
use crate::node::skipped::SkippedDrive;
use crate::node::{Node, State};
use crate::pause::pause;
use crate::restart;
use crate::start::drives::triage;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A skipped drive is taken back after this many successful tests in a row.
const RETURN_CHECKS: u32 = 3;

/// Starts one thread that decides and never accesses a drive, and one that tests each skipped drive.
pub(crate) fn start(node: &Arc<Node>) -> io::Result<()> {
    let thread = || std::thread::Builder::new().name("annulus-drives".into());
    if node.drives().len() + node.skipped.drives.len() > 1 {
        let (node, mut timer) = (Arc::clone(node), RebuildTimer::default());
        thread().spawn(move || {
            let mut lacked_room = false;
            while node.state() != State::Draining {
                check(&node, &mut timer, &mut lacked_room);
                pause(CHECK_INTERVAL);
            }
        })?;
    }
    for index in 0..node.skipped.drives.len() {
        let node = Arc::clone(node);
        thread().spawn(move || await_return(&node, &node.skipped.drives[index]))?;
    }
    Ok(())
}

fn check(node: &Node, timer: &mut RebuildTimer, lacked_room: &mut bool) {
    let (seen, replace_after) = (node.monitor().observe(node), node.live_config().replace_after);
    let (failed, working): (Vec<&Drive>, Vec<&Drive>) =
        node.drives().iter().partition(|it| seen.has_failed(&it.observe()));
    let is_wanted = replace_after.is_some()
        && can_rebuild(&seen, &node.schema())
        && (failed.is_empty() || can_restart(node));
    let is_pending = is_wanted && has_room(node, &seen, &working);
    if !std::mem::replace(lacked_room, is_wanted && !is_pending) && *lacked_room {
        tracing::warn!(
            "cannot rebuild the shards of a failed drive: the other drives would be more than {FULL_PERCENT}% \
             full; free some space, or replace the drive"
        );
    }
    node.skipped.is_rebuild_pending.store(is_pending, Ordering::Relaxed);
    let awaited = || node.skipped.drives.iter().filter(|it| !node.substitutes_for(it).is_empty());
    let has_waited = failed.is_empty() && awaited().all(|it| restart::has_given_up(&it.dir));
    let limit = replace_after.filter(|_| !has_waited).unwrap_or_default();
    let is_due =
        node.monitor().with_cluster(node, |it| timer.tick(CHECK_INTERVAL, limit, &seen, it));
    let is_due = is_pending && is_due == Some(true);
    node.skipped.are_released.store(is_due && failed.is_empty(), Ordering::Relaxed);
    if is_due && !failed.is_empty() {
        let dirs =
            failed.iter().map(|it| it.dir().to_owned()).chain(awaited().map(|it| it.dir.clone()));
        let why = "restarting to rebuild the shards of a failed drive on the other drives";
        restart::request(why, dirs.collect(), node.settings.overrides());
    }
}

fn await_return(node: &Node, drive: &SkippedDrive) {
    let Some(table) = node.skipped.table.get().filter(|_| !restart::has_given_up(&drive.dir))
    else {
        return;
    };
    let mut successes = 0;
    while node.state() != State::Draining && !node.substitutes_for(drive).is_empty() {
        // The test of the start may still hang.
        let has_returned = drive.state.pending_probe().is_none()
            && drive.state.while_probing(|| triage::has_returned(&drive.dir, table));
        successes = if has_returned { successes + 1 } else { 0 };
        // A restart would end the downtime that an operator has announced.
        let is_drained = node.monitor().with_cluster(node, |cluster| {
            cluster.nodes.iter().any(|it| it.node == cluster.topology.own() && it.is_drained)
        });
        if successes >= RETURN_CHECKS && is_drained == Some(false) && can_restart(node) {
            restart::request(
                "restarting to use a drive that has returned",
                Vec::new(),
                node.settings.overrides(),
            );
        }
        pause(CHECK_INTERVAL);
    }
}

/// A thread that hangs in a drive would block the restart.
fn can_restart(node: &Node) -> bool {
    restart::is_possible()
        && node.drives().iter().all(|it| it.state.stalled_seconds() == 0)
        && node.skipped.drives.iter().all(|it| it.state.pending_probe().is_none())
}

/// Whether the working drives can take the failed shards, if those are as large as the largest other one.
fn has_room(node: &Node, seen: &Observation, working: &[&Drive]) -> bool {
    let (config, failed, Some(identity)) = (node.config(), seen.failed_shards(), node.identity())
    else {
        return false;
    };
    let Ok(budget) = config.budget(identity.shard_count) else { return false };
    let shard_bytes =
        node.health().iter().map(|it| it.table_bytes.load(Ordering::Relaxed)).max().unwrap_or(0);
    let kept: u32 = working.iter().flat_map(|it| &it.shards).map(|_| 1).sum();
    working.iter().map(|it| &it.file_system).all(|space| {
        let beside = working.iter().filter(|it| it.file_system.device == space.device);
        let substitutes: u32 =
            beside.flat_map(|it| &it.shards).map(|it| u32::from(failed.contains(it))).sum();
        let added = ((identity.shard_count - kept) * space.shard_count).div_ceil(kept);
        let options =
            config.engine_options_on_disk(&budget, space.shard_count + added, space.total_bytes);
        options.is_ok_and(|options| {
            let headroom = space.total_bytes / 100 * (100 - FULL_PERCENT);
            let needed = shard_bytes * u64::from(added + substitutes)
                + room_needed(&options, added).max(headroom);
            added + substitutes == 0 || needed <= space.free()
        })
    })
}

//! What the faults of a run may have cost each write.
//!
//! Invariant: a fault counts against a write only if it struck a shard that can have held the write, and only until that
//! shard was rebuilt. A node that leaves cleanly costs nothing. Damage counts only if it destroyed the node's copy of the
//! write, and never while the survey after it shows an intact copy on another member. An automatic removal never
//! excuses the loss of the last copy, unless a fault that no node can notice has taken another one.

use std::ops::RangeInclusive;

use annulus_net::wire::fields::Version;

use crate::history::{History, KeyDamage, KeyOnDisk, Mark, Mode, Receipt, origin_of};

/// The marks that concern one key.
#[derive(Debug)]
pub(crate) struct KeyFaults<'h> {
    history: &'h History,
    key: u32,
    /// Each with whether its node may be a replica of the key. A loss of the key's shard appears as [`Mark::DiskLost`].
    marks: Vec<(Mark, bool)>,
}

/// How many copies of a write must exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Copies {
    /// On any nodes.
    pub(crate) total: u8,
    /// On replicas.
    pub(crate) replicas: u8,
    /// The same, plus the replicas that serve no read until they have fetched the write again.
    pub(crate) readable: u8,
}

/// The copies of a write over time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Survival {
    periods: Vec<(u64, Copies)>,
    /// When it may have lost its last copy, if damage destroyed one and no disk was rolled back.
    pub(super) lost_to_damage_at: Option<u64>,
}

impl Survival {
    /// The fewest copies between these times.
    pub(crate) fn during(&self, from: u64, until: u64) -> Copies {
        let first = self.periods.partition_point(|(since, _)| *since < from).saturating_sub(1);
        let periods = self.periods[first..].iter().take_while(|(since, _)| *since <= until);
        let fewer = |one: Copies, other: Copies| Copies {
            total: one.total.min(other.total),
            replicas: one.replicas.min(other.replicas),
            readable: one.readable.min(other.readable),
        };
        periods.map(|(_, copies)| *copies).reduce(fewer).unwrap_or_default()
    }
}

impl<'h> KeyFaults<'h> {
    pub(crate) fn of(history: &'h History, key: u32) -> KeyFaults<'h> {
        let placement = &history.placement;
        let marks = history.marks.iter().filter_map(|mark| {
            let mark = match *mark {
                Mark::Damaged { fault, .. } if !history.is_in_damage(key, fault) => return None,
                Mark::ShardsLost { shards, .. } if !placement.may_be_on(key, shards) => {
                    return None;
                }
                Mark::ShardsLost { node, at, .. } => Mark::DiskLost { node, at },
                other => other,
            };
            let is_replica = |node| placement.may_be_replica(key, node, mark.time());
            Some((mark, mark.node().is_none_or(is_replica)))
        });
        KeyFaults { history, key, marks: marks.collect() }
    }

    /// Follows a write that began at `invoked`, and had the copies of the receipt at `acked`.
    pub(crate) fn survival(&self, invoked: u64, acked: u64, receipt: Receipt) -> Survival {
        let mut losses = Losses::default();
        let mut periods = vec![(0, losses.copies(receipt))];
        for &(mark, is_replica) in &self.marks {
            let is_origin = mark.node().map(origin_of) == Some(receipt.version.dot.origin);
            let (node, at) = (mark.node().map_or(0, bit), mark.time());
            let can_have_acked = is_replica || is_origin || receipt.acks > receipt.primary;
            if !can_have_acked && !matches!(mark, Mark::Damaged { .. }) && !losses.is_holder(node) {
                continue;
            }
            let is_within = |nanos| at <= self.delayed(mark.node(), invoked, acked + nanos);
            let window_nanos = self.history.rules.window_nanos;
            match mark {
                // The node acknowledges writes until it learns of its removal. Once it has left, no other node sends it any.
                Mark::GivenUp { node: removed, .. } => {
                    let mut without = losses;
                    without.empty(node);
                    let automatic = Mark::RemovedAutomatically { node: removed, at };
                    let is_forbidden = self.history.marks.contains(&automatic)
                        && without.copies(receipt).total == 0
                        && !losses.may_be_unnoticed(receipt);
                    if !is_forbidden && (is_origin || !self.has_left(removed, invoked)) {
                        losses = without;
                    }
                }
                _ if at < invoked => continue,
                Mark::Killed { buffered_nanos, .. } if is_within(buffered_nanos) => {
                    losses.crashed |= node
                }
                Mark::Killed { .. } if is_within(window_nanos) => losses.cached |= node,
                Mark::Crashed { .. } if is_within(window_nanos) => losses.crashed |= node,
                Mark::Crashed { .. } => losses.crashed |= node & losses.cached,
                Mark::DiskLost { .. } => losses.empty(node),
                Mark::Damaged { node, fault, .. } => {
                    let Some(damage) = self.damage(fault) else { continue };
                    losses.damage(self.history, node, damage, receipt.version);
                    if !can_have_acked {
                        losses.destroyed &= !bit(node);
                    }
                }
                Mark::RolledBack { .. } => losses.rolled_back |= node,
                Mark::Rebuilt { .. } | Mark::Left { .. }
                    if acked + window_nanos < at && losses.copies(receipt).replicas > 0 =>
                {
                    losses.emptied &= !node;
                    losses.rolled_back &= !node;
                }
                Mark::Converged { .. } if acked <= at => losses = Losses::default(),
                _ => continue,
            }
            let copies = losses.copies(receipt);
            periods.push((at, copies));
            if copies.total == 0 {
                break;
            }
        }
        let (at, copies) = *periods.last().expect("it began with one");
        let is_lost = copies.total == 0 && losses.destroyed != 0 && losses.rolled_back == 0;
        Survival { periods, lost_to_damage_at: is_lost.then_some(at) }
    }

    fn damage(&self, fault: usize) -> Option<&'h KeyDamage> {
        self.history.damage[fault].keys.get(&self.key)
    }

    /// Whether the key was in a range that was damaged in this period, on any node.
    pub(crate) fn is_damaged(&self, period: RangeInclusive<u64>) -> bool {
        self.marks
            .iter()
            .any(|(it, _)| matches!(it, Mark::Damaged { at, .. } if period.contains(at)))
    }

    /// Whether it was, and every replica was damaged there or lost its data in this period.
    pub(crate) fn is_damaged_everywhere(&self, period: RangeInclusive<u64>) -> bool {
        let struck = self.marks.iter().filter_map(|&(mark, is_replica)| {
            let is_loss = matches!(mark, Mark::Damaged { .. }) || mark.disks_gone().is_some();
            mark.node().filter(|_| is_replica && is_loss && period.contains(&mark.time()))
        });
        count(struck.fold(0, |nodes, node| nodes | bit(node))) >= self.history.rules.replicas
            && self.is_damaged(period)
    }

    /// The time of each loss of a replica's data, and how many replicas lack their data then.
    pub(super) fn replica_losses(&self) -> impl Iterator<Item = (u64, u8)> {
        let mut emptied = 0;
        self.marks.iter().filter(|(_, is_replica)| *is_replica).filter_map(move |(mark, _)| {
            match *mark {
                Mark::DiskLost { node, at } | Mark::GivenUp { node, at } => {
                    emptied |= bit(node);
                    return Some((at, count(emptied)));
                }
                Mark::Rebuilt { node, .. } | Mark::Left { node, .. } => emptied &= !bit(node),
                Mark::Converged { .. } => emptied = 0,
                _ => {}
            }
            None
        })
    }

    /// The times from which a linearizable key may change once to a value that some replica has. That requires an accepted
    /// loss of a majority, or an undetected copy. The value that a copy has forgotten can also return.
    pub(super) fn reversions(&self) -> Vec<u64> {
        let mut times = Vec::new();
        let mut losses = self.majority_losses();
        for (mark, is_replica) in &self.marks {
            match *mark {
                Mark::LossAccepted { at } => {
                    // Drives without an intact replica are disowned only afterwards.
                    let converged = self.history.converged_before(at);
                    let accepted = losses
                        .extract_if(.., |lost| self.history.converged_before(*lost) <= converged);
                    times.extend(accepted.map(|lost| lost.max(at)));
                }
                Mark::RolledBack { at, .. } if *is_replica => times.extend([at, at]),
                _ => {}
            }
        }
        times
    }

    /// The times at which a majority of the replicas may have lost the newest record of a linearizable key.
    fn majority_losses(&self) -> Vec<u64> {
        let (mut emptied, mut damaged, mut destroyed, mut times) = (0, 0, None, Vec::new());
        for (mark, _) in self.marks.iter().filter(|(_, is_replica)| *is_replica) {
            let mut is_loss = mark.disks_gone().is_some();
            match *mark {
                Mark::DiskLost { node, .. } | Mark::GivenUp { node, .. } => emptied |= bit(node),
                Mark::Damaged { node, fault, .. } if self.history.damage[fault].is_in_log => {
                    (damaged, is_loss) = (damaged | bit(node), true);
                }
                Mark::Damaged { node, fault, .. } => {
                    let Some(damage) = self.damage(fault) else { continue };
                    // A replica without a record has a purged tombstone, which it can no longer prove.
                    let mut own = damage.disks.iter().filter(|it| it.node == node);
                    if damage.destroyed.is_some() || own.any(|it| it.newest.is_none()) {
                        (damaged, destroyed) =
                            (damaged | bit(node), damage.destroyed.max(destroyed));
                        let mut replicas = damage.disks.iter().filter(|it| it.is_replica);
                        is_loss = replicas.all(|it| it.newest < destroyed);
                    }
                }
                Mark::Rebuilt { node, .. } | Mark::Left { node, .. } => emptied &= !bit(node),
                Mark::Converged { .. } => (emptied, damaged, destroyed) = (0, 0, None),
                _ => {}
            }
            if is_loss && count(emptied | damaged) > self.history.rules.replicas / 2 {
                times.push(mark.time());
            }
        }
        times
    }

    fn has_left(&self, removed: u32, time: u64) -> bool {
        let mut marks = self.history.marks.iter();
        marks.any(|it| matches!(*it, Mark::Left { node, at } if node == removed && at < time))
    }

    /// When a node finishes work that began at `began` and is due at `due`, given its stalls in between.
    fn delayed(&self, stalled: Option<u32>, began: u64, due: u64) -> u64 {
        let stalls = self.history.marks.iter().filter_map(|mark| match *mark {
            Mark::Stood { node, from, until } if Some(node) == stalled => Some((from, until)),
            _ => None,
        });
        let mut stalls: Vec<_> = stalls.collect();
        stalls.sort_unstable();
        stalls.into_iter().fold(due, |due, (from, until)| match from <= due {
            true => due.saturating_add(until.saturating_sub(from.max(began))),
            false => due,
        })
    }
}

/// Sets of nodes that may have lost a write.
#[derive(Clone, Copy, Default)]
struct Losses {
    /// Ended before the write had to be on their disks.
    crashed: u64,
    /// Were killed while the write was in the page cache, so a power failure can still lose it.
    cached: u64,
    /// Lost the write's shard, or were force-removed.
    emptied: u64,
    /// Run on an earlier copy, and may not know that.
    rolled_back: u64,
    /// Lost their copy to damage.
    destroyed: u64,
    /// Have damage in the key's range.
    damaged: u64,
    /// The intact copies after the last damage.
    holders: Holders,
    /// Were emptied since that damage.
    emptied_since: u64,
}

/// Sets of nodes that a survey has shown to have a write.
#[derive(Clone, Copy, Default)]
struct Holders {
    replicas: u64,
    others: u64,
}

impl Losses {
    fn is_holder(&self, node: u64) -> bool {
        (self.holders.replicas | self.holders.others) & node != 0
    }

    /// Whether a node may have lost its copy without knowing that.
    fn may_be_unnoticed(&self, receipt: Receipt) -> bool {
        self.destroyed | self.rolled_back != 0
            || (self.crashed != 0 && receipt.durable < receipt.acks)
    }

    fn empty(&mut self, node: u64) {
        self.emptied |= node;
        self.emptied_since |= node;
    }

    fn damage(&mut self, history: &History, node: u32, damage: &KeyDamage, write: Version) {
        let mode = history.rules.mode;
        self.damaged |= bit(node);
        let has_merged = |disk: &KeyOnDisk| disk.seen.contains(write.dot);
        let own = damage.disks.iter().find(|it| it.node == node);
        // A state of siblings may have replaced the write, and a tombstone may have been purged.
        let had_write = damage.destroyed.is_some_and(|it| mode == Mode::Siblings || it >= write)
            || own.is_none_or(has_merged);
        if had_write && !own.is_some_and(|it| it.contains(mode, write)) {
            self.destroyed |= bit(node);
        }
        (self.holders, self.emptied_since) = (Holders::default(), 0);
        for disk in &damage.disks {
            let is_intact = disk.is_replica && self.damaged & bit(disk.node) == 0;
            if disk.contains(mode, write) || (is_intact && has_merged(disk)) {
                let Holders { replicas, others } = &mut self.holders;
                *if disk.is_replica { replicas } else { others } |= bit(disk.node);
            }
        }
        // A hint is dropped once all replicas have seen its write, whether they can still read it or not.
        if count(self.destroyed) >= history.rules.replicas {
            self.holders.others = 0;
        }
    }

    fn copies(&self, Receipt { acks, primary, durable, .. }: Receipt) -> Copies {
        // A synced copy is lost only with its disk, any other also in a crash.
        let left = |all: u8, synced: u8, disks: u64| {
            all.saturating_sub(count(disks | self.crashed)).max(synced.saturating_sub(count(disks)))
        };
        // Copies move between nodes, so the loss of any disk counts against them.
        let surveyed = |nodes: u64| count(nodes).saturating_sub(count(self.emptied_since));
        let synced = (primary + durable).saturating_sub(acks);
        let disks = self.emptied | self.rolled_back | self.destroyed;
        let holders = self.holders.replicas | self.holders.others;
        let replicas = left(primary, synced, disks).max(surveyed(self.holders.replicas));
        Copies {
            total: left(acks, durable, disks).max(surveyed(holders)),
            replicas,
            readable: if replicas == 0 { 0 } else { left(primary, synced, self.rolled_back) },
        }
    }
}

fn bit(node: u32) -> u64 {
    1_u64.checked_shl(node).expect("fewer than 64 nodes")
}

fn count(nodes: u64) -> u8 {
    u8::try_from(nodes.count_ones()).expect("at most 64")
}

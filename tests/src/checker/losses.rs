//! What the faults of a run may have cost each write.
//!
//! Invariant: a fault counts against a write only if it struck a shard that can have held the write, and only until that
//! shard was rebuilt. A node that leaves cleanly costs nothing.

use crate::history::{Event, History, Mark, Receipt, origin_of};

/// The marks that concern one key.
#[derive(Debug)]
pub(crate) struct KeyFaults<'h> {
    history: &'h History,
    /// Each with whether its node may be a replica of the key. A loss of the key's shard or block appears as [`Mark::DiskLost`].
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
pub(crate) struct Survival(Vec<(u64, Copies)>);

impl Survival {
    /// The fewest copies between these times.
    pub(crate) fn during(&self, from: u64, until: u64) -> Copies {
        let first = self.0.partition_point(|(since, _)| *since < from).saturating_sub(1);
        let periods = self.0[first..].iter().take_while(|(since, _)| *since <= until);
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
        let loser = |mark: &Mark| match *mark {
            Mark::Damaged { node, range, .. } => {
                range.contains(*placement.tokens.get(&key)?).then_some(node)
            }
            Mark::ShardsLost { shards, .. } if !placement.may_be_on(key, shards) => None,
            _ => mark.disks_gone().map(|(node, _)| node),
        };
        let may_hold = |node, at| {
            let writes = history.events.iter().filter(|it| it.key == key && it.invoked <= at);
            let has_hint =
                |it: &Receipt| it.version.dot.origin == origin_of(node) || it.acks > it.primary;
            placement.may_be_replica(key, node, at)
                || writes.filter_map(Event::receipt).any(has_hint)
        };
        // Damage alone is no loss of a replica, which must refuse reads until it has the records again.
        let has_other_loss = |node, at| {
            history.marks.iter().any(|mark| {
                loser(mark).is_some_and(|it| it != node && may_hold(it, mark.time()))
                    && history.converged_before(mark.time()) == history.converged_before(at)
            })
        };
        let marks = history.marks.iter().filter_map(|mark| {
            let mark = match *mark {
                Mark::ShardsLost { .. } | Mark::Damaged { .. } if loser(mark).is_none() => {
                    return None;
                }
                Mark::Damaged { node, at, .. } if !has_other_loss(node, at) => *mark,
                Mark::ShardsLost { node, at, .. } | Mark::Damaged { node, at, .. } => {
                    Mark::DiskLost { node, at }
                }
                other => other,
            };
            let is_replica = |node| placement.may_be_replica(key, node, mark.time());
            Some((mark, mark.node().is_none_or(is_replica)))
        });
        KeyFaults { history, marks: marks.collect() }
    }

    /// Follows a write that began at `invoked`, and had the copies of the receipt at `acked`.
    pub(crate) fn survival(&self, invoked: u64, acked: u64, receipt: Receipt) -> Survival {
        let mut losses = Losses::default();
        let mut periods = vec![(0, losses.copies(receipt))];
        for &(mark, is_replica) in &self.marks {
            let is_origin = mark.node().map(origin_of) == Some(receipt.version.dot.origin);
            if !is_replica && !is_origin && receipt.acks == receipt.primary {
                continue;
            }
            let (node, at) = (mark.node().map_or(0, bit), mark.time());
            let is_within = |nanos| at <= self.delayed(mark.node(), invoked, acked + nanos);
            let window_nanos = self.history.rules.window_nanos;
            match mark {
                // The node acknowledges writes until it learns of its removal. Once it has left, no other node sends it any.
                Mark::GivenUp { node: removed, .. } => {
                    if is_origin || !self.has_left(removed, invoked) {
                        losses.emptied |= node;
                    }
                }
                _ if at < invoked => continue,
                Mark::Killed { buffered_nanos, .. } if is_within(buffered_nanos) => {
                    losses.crashed |= node
                }
                Mark::Killed { .. } if is_within(window_nanos) => losses.cached |= node,
                Mark::Crashed { .. } if is_within(window_nanos) => losses.crashed |= node,
                Mark::Crashed { .. } => losses.crashed |= node & losses.cached,
                Mark::DiskLost { .. } => losses.emptied |= node,
                // No other node was required to have the write.
                Mark::Damaged { .. } if is_origin && receipt.acks == 1 => losses.emptied |= node,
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
        Survival(periods)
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
        let mut losses: Vec<u64> = self
            .replica_losses()
            .filter(|(_, lost)| *lost > self.history.rules.replicas / 2)
            .map(|it| it.0)
            .collect();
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
#[derive(Default)]
struct Losses {
    /// Ended before the write had to be on their disks.
    crashed: u64,
    /// Were killed while the write was in the page cache, so a power failure can still lose it.
    cached: u64,
    /// Lost the write's shard, or were force-removed.
    emptied: u64,
    /// Run on an earlier copy, and may not know that.
    rolled_back: u64,
}

impl Losses {
    fn copies(&self, Receipt { acks, primary, durable, .. }: Receipt) -> Copies {
        // A synced copy is lost only with its disk, any other also in a crash.
        let left = |all: u8, synced: u8, disks: u64| {
            all.saturating_sub(count(disks | self.crashed)).max(synced.saturating_sub(count(disks)))
        };
        let (synced, disks) =
            ((primary + durable).saturating_sub(acks), self.emptied | self.rolled_back);
        let replicas = left(primary, synced, disks);
        let readable = if replicas == 0 { 0 } else { left(primary, synced, self.rolled_back) };
        Copies { total: left(acks, durable, disks), replicas, readable }
    }
}

fn bit(node: u32) -> u64 {
    1_u64.checked_shl(node).expect("fewer than 64 nodes")
}

fn count(nodes: u64) -> u8 {
    u8::try_from(nodes.count_ones()).expect("at most 64")
}

//! Which writes a read must see, and why; and which writes must have survived.
//!
//! Invariant: a read is required to see a write only where the manual guarantees it: the replicas
//! that have the write and the replicas that were read overlap; or all replicas were equal in
//! between; or the reply itself says so (`as_of`). A write counts only with the replicas that must
//! still hold it, after what the crashes of the run may have cost.

use std::fmt;

use super::ledger::Write;
use crate::history::{Event, History, Mark, Reading};

/// Why a read must see a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    /// The replicas that acknowledged the write and those that were read overlap.
    Overlap,
    /// All replicas were equal after the write and before the read.
    Converged,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reason::Overlap => "its replicas and those read overlap",
            Reason::Converged => "all replicas held the same in between",
        })
    }
}

/// Nodes that may have lost a write that they acknowledged. Computed for each read and each write
/// of its key: sets would take a tenth of a scenario's time.
#[derive(Default)]
struct Losses {
    /// Crashed before the write had to be synced.
    crashed: Nodes,
    /// Lost their disks.
    bare: Nodes,
}

/// A set of the nodes of a scenario, of which there are fewer than 64.
#[derive(Clone, Copy, Debug, Default)]
struct Nodes(u64);

impl Nodes {
    fn insert(&mut self, node: u32) {
        self.0 |= 1_u64.checked_shl(node).expect("fewer than 64 nodes");
    }

    fn count(self) -> u8 {
        u8::try_from(self.0.count_ones()).unwrap_or(u8::MAX)
    }
}

impl Losses {
    fn all(&self) -> u8 {
        Nodes(self.crashed.0 | self.bare.0).count()
    }
}

fn losses(history: &History, write: &Write, until: u64) -> Losses {
    let synced = write.acked.unwrap_or(u64::MAX).saturating_add(history.rules.window_nanos);
    // A stalled node syncs nothing.
    let stood = |node: u32| -> u64 {
        let times = history.marks.iter().map(|mark| match mark {
            Mark::Stood { node: other, from, until } if *other == node => {
                until.saturating_sub(write.invoked.max(*from))
            }
            _ => 0,
        });
        times.sum()
    };
    let had_left = |node: u32| {
        history.marks.iter().any(|mark| match mark {
            Mark::Left { node: other, at } => *other == node && *at < write.invoked,
            _ => false,
        })
    };
    let mut losses = Losses::default();
    for mark in &history.marks {
        match mark {
            Mark::Crashed { node, at }
                if (write.invoked..=until).contains(at)
                    && (*at <= synced || *at <= synced.saturating_add(stood(*node))) =>
            {
                losses.crashed.insert(*node);
            }
            // A node that was force-removed while running may acknowledge writes until it learns of
            // the removal.
            Mark::GivenUp { node, at } if *at <= until && !had_left(*node) => {
                losses.bare.insert(*node);
            }
            Mark::DiskLost { node, at } | Mark::Left { node, at }
                if (write.invoked..=until).contains(at) =>
            {
                losses.bare.insert(*node);
            }
            _ => {}
        }
    }
    losses
}

/// Whether an acknowledged write must still exist somewhere at `until`.
pub(super) fn survives(history: &History, write: &Write, until: u64) -> bool {
    let Some(receipt) = &write.receipt else { return false };
    let losses = losses(history, write, until);
    // A synced copy is lost only with its disk, any other also in a crash.
    receipt.durable > losses.bare.count() || receipt.acks > losses.all()
}

/// The minimum number of replicas that must still hold the write at `until`.
fn replicas(history: &History, write: &Write, until: u64) -> u8 {
    let Some(receipt) = &write.receipt else { return 0 };
    let losses = losses(history, write, until);
    let synced_replicas = (receipt.primary + receipt.durable).saturating_sub(receipt.acks);
    let left_of_all = receipt.primary.saturating_sub(losses.all());
    left_of_all.max(synced_replicas.saturating_sub(losses.bare.count()))
}

/// Why the read must see the acknowledged write, if it must.
pub(super) fn must_see(
    history: &History,
    read: &Event,
    reading: &Reading,
    write: &Write,
) -> Option<Reason> {
    let acked = write.acked.filter(|acked| *acked <= read.invoked)?;
    let replicas = replicas(history, write, read.returned);
    if replicas + reading.primaries > history.rules.replicas {
        return Some(Reason::Overlap);
    }
    let converged = history.converged_before(read.invoked).filter(|at| acked <= *at)?;
    let is_held = reads_a_holder(history, reading, converged, read.returned);
    (is_held && survives(history, write, read.returned)).then_some(Reason::Converged)
}

/// Whether one of the replicas that were read still has the disk that it had when all were equal: a
/// replica that lost it since may not be rebuilt.
pub(super) fn reads_a_holder(
    history: &History,
    reading: &Reading,
    converged: u64,
    until: u64,
) -> bool {
    let mut lost = Nodes::default();
    for (node, at) in history.marks.iter().filter_map(Mark::disks_gone) {
        if (converged..=until).contains(&at) {
            lost.insert(node);
        }
    }
    lost.0 == 0 || reading.primaries > lost.count()
}

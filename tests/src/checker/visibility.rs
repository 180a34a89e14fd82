//! Which writes a read must see, and why.
//!
//! Invariant: a read is required to see a write only where the manual guarantees it: the replicas
//! that have the write and the replicas that were read overlap; or all replicas were equal in
//! between; or the reply itself says so (`as_of`). A write counts only with the replicas that must
//! still hold it, after what the faults of the run may have cost (`losses.rs`).

use std::fmt;

use annulus_cluster::NodeId;
use annulus_net::wire::fields::Level;

use super::ledger::Write;
use super::losses::KeyFaults;
use crate::history::{EventId, History, origin_of};

/// Why a read must see a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    /// The replicas that acknowledged the write and those that were read overlap.
    Overlap,
    /// The requested consistency levels guarantee such an overlap.
    Levels,
    /// All replicas were equal after the write and before the read.
    Converged,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reason::Overlap => "its replicas and those read overlap",
            Reason::Levels => "the requested consistency levels overlap",
            Reason::Converged => "all replicas held the same in between",
        })
    }
}

/// What decides which writes an answered read must see.
pub(super) struct Visibility<'h> {
    history: &'h History,
    read: EventId,
    primaries: u8,
    /// When all replicas were last equal, if one of those that were read still has the data of that time.
    pub(super) converged: Option<u64>,
}

impl<'h> Visibility<'h> {
    pub(super) fn of(history: &'h History, read: EventId) -> Visibility<'h> {
        let event = &history.events[read];
        let primaries = event.reading().map_or(0, |it| it.primaries);
        let converged = history.converged_before(event.invoked).filter(|converged| {
            let faults = KeyFaults::of(history, event.key);
            let mut losses = faults.replica_losses();
            !losses
                .any(|(at, lost)| (*converged..=event.returned).contains(&at) && lost >= primaries)
        });
        Visibility { history, read, primaries, converged }
    }

    /// Why the read must see the write, if it must.
    pub(super) fn must_see(&self, write: &Write) -> Option<Reason> {
        let (history, read) = (self.history, &self.history.events[self.read]);
        let acked = write.acked.filter(|acked| *acked <= read.invoked)?;
        let copies = write.survival.during(read.invoked, read.returned);
        // Unlike a request, a backup also reads replicas that are being rebuilt.
        let is_request = history.requests.contains_key(&self.read);
        let replicas = if is_request {
            copies.readable
        } else {
            write.survival.during(0, read.returned).replicas
        };
        if replicas + self.primaries > history.rules.replicas {
            return Some(Reason::Overlap);
        }
        if replicas == write.receipt?.primary && self.do_levels_overlap(write) {
            return Some(Reason::Levels);
        }
        (acked <= self.converged? && copies.total > 0).then_some(Reason::Converged)
    }

    /// Covers what the counts cannot show: data centres, and numbers of replicas that change.
    fn do_levels_overlap(&self, write: &Write) -> bool {
        use Level::{All, Each, Global, Local, Quorum};
        let history = self.history;
        let level = |id| history.requests.get(&id).filter(|it| it.is_strict).map(|it| it.level);
        let Some(levels) = level(write.id).zip(level(self.read)) else { return false };
        match levels {
            (All, _)
            | (_, All)
            | (Quorum | Global | Each, Quorum | Global | Each)
            | (Each, Local)
            | (Local, Each) => true,
            (Local, Local) => {
                let (read, write) = (&history.events[self.read], &history.events[write.id]);
                history.placement.until(read.key, read.returned).all(|(topology, partition)| {
                    let centre = |id| topology.node(id).map(|it| &it.dc);
                    let [own, other] = [read, write].map(|it| centre(NodeId(origin_of(it.node).0)));
                    own == other && topology.replicas(partition).iter().any(|it| centre(*it) == own)
                })
            }
            _ => false,
        }
    }
}

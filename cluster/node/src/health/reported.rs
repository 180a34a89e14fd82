//! The faults that the members have last reported in gossip, in the form in which requests consult them.
//!
//! Invariant: lists only members with a fault, so it is empty in a healthy cluster. A report can be a few seconds old.

use annulus_cluster::NodeId;

use crate::health::Faults;

/// The members with faults, ordered by ID.
#[derive(Debug, Default)]
pub(crate) struct ReportedFaults {
    members: Vec<(NodeId, Faults)>,
    all: Faults,
}

impl ReportedFaults {
    /// `reports` is ordered by ID.
    pub(crate) fn new(reports: impl Iterator<Item = (NodeId, Faults)>) -> ReportedFaults {
        let members: Vec<_> = reports.filter(|(_, faults)| !faults.is_empty()).collect();
        debug_assert!(members.is_sorted_by_key(|(node, _)| *node), "members are ordered by ID");
        let all = members.iter().fold(Faults::default(), |all, (_, faults)| all | *faults);
        ReportedFaults { members, all }
    }

    pub(crate) fn of(&self, node: NodeId) -> Faults {
        let at = self.members.binary_search_by_key(&node, |(node, _)| *node);
        at.map(|at| self.members[at].1).unwrap_or_default()
    }

    /// The members that leave their writes to other replicas.
    pub(crate) fn slow_writers(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter(|(_, faults)| !faults.stores_promptly()).map(|(node, _)| *node)
    }

    /// The faults that any member has.
    #[inline]
    pub(crate) fn of_any(&self) -> Faults {
        self.all
    }
}

//! The records that a replica has read for a page of a linearizable feed, until they are known to be chosen.
//! `requests/feed/settle.rs` sends the requests.
//!
//! Invariant: only chosen records leave this module, in the order in which their keys were read.

use std::rc::Rc;

use annulus_cluster::linearizable::Version;
use annulus_cluster::member::majority;
use annulus_cluster::{NodeId, Topology};
use annulus_engine::model::{Instant, PartitionId, Record, RecordRef};
use annulus_net::server_connection::Charge;
use annulus_net::wire::response::Page;
use smallvec::SmallVec;

use crate::context::pending::{PendingReplies, TaggedReply};
use crate::delivery::reply::with_client_record;

/// One record of this replica.
pub(crate) struct Candidate {
    /// As clients see it. A repair replaces it by the chosen record.
    pub(crate) record: Record,
    /// The ballot under which this replica stores it.
    pub(crate) stored: Version,
    /// The offset after its key in the ring of changed keys.
    pub(crate) ring_offset: u64,
    pub(crate) state: CandidateState,
    /// The replicas whose vote was requested, and those that hold the same record.
    pub(crate) contacted: SmallVec<NodeId, 4>,
    holders: SmallVec<NodeId, 4>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CandidateState {
    Open,
    /// A replica holds another record.
    Disputed,
    Repairing,
    Chosen,
    /// A majority has purged the key, so there is nothing to send.
    Purged,
}

/// Which replicas were sent the candidates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    Nobody,
    Majority,
    All,
}

/// A request about the candidates with these indexes.
pub(crate) enum Inquiry {
    Votes(NodeId, Vec<usize>),
    Repair(usize),
}

/// The candidates of one page.
pub(crate) struct Candidates {
    pub(crate) list: Vec<Candidate>,
    /// Their memory, and the target size of the page, in bytes.
    pub(crate) size: usize,
    pub(crate) size_max: usize,
    pub(crate) memory: Charge,
    /// The topology whose majorities count.
    pub(crate) topology: Rc<Topology>,
    pub(crate) audience: Audience,
    /// When the votes that are outstanding are late.
    pub(crate) late_at: Instant,
    /// When the page ends with the records that are chosen by then.
    pub(crate) until: Instant,
    pub(crate) pending: PendingReplies<Inquiry>,
    pub(crate) replies: Vec<TaggedReply<Inquiry>>,
    pub(crate) running_repairs: usize,
    pub(crate) failed_repairs: usize,
}

impl Candidate {
    pub(crate) fn is_settled(&self) -> bool {
        matches!(self.state, CandidateState::Chosen | CandidateState::Purged)
    }

    pub(crate) fn partition(&self, topology: &Topology) -> PartitionId {
        self.record.token.partition(topology.partition_bits())
    }

    /// A voting replica has had the same record on its disk.
    pub(crate) fn add_holder(&mut self, topology: &Topology, node: NodeId) {
        self.holders.push(node);
        let has_majority = |group: &[NodeId]| {
            group.iter().filter(|it| self.holders.contains(it)).count() >= majority(group.len())
        };
        if topology.voters(self.partition(topology)).iter().all(|group| has_majority(group)) {
            self.state = CandidateState::Chosen;
        }
    }
}

impl Candidates {
    pub(crate) fn new(topology: Rc<Topology>, size_max: u32) -> Candidates {
        Candidates {
            list: Vec::new(),
            size: 0,
            size_max: size_max as usize,
            memory: Charge::default(),
            topology,
            audience: Audience::Nobody,
            late_at: Instant(0),
            until: Instant(0),
            pending: PendingReplies::default(),
            replies: Vec::new(),
            running_repairs: 0,
            failed_repairs: 0,
        }
    }

    /// Adds a record as it is stored.
    pub(crate) fn push(&mut self, stored: &RecordRef<'_>, ring_offset: u64) {
        let record = with_client_record(stored, |record| record.to_owned());
        self.size += size_of::<Candidate>() + record.key.len() + record.value.len();
        self.list.push(Candidate {
            record,
            stored: stored.version(),
            ring_offset,
            state: CandidateState::Open,
            contacted: SmallVec::new(),
            holders: SmallVec::new(),
        });
    }

    /// Adds the leading settled records to a page. Returns the last of them, if further candidates remain.
    pub(crate) fn fill(&self, page: &mut Page) -> Option<&Candidate> {
        for (at, candidate) in self.list.iter().enumerate() {
            if !candidate.is_settled() || page.is_full() {
                return Some(self.list[..at].last().expect("a page makes progress"));
            }
            if candidate.state == CandidateState::Chosen {
                page.push(&candidate.record.as_ref());
            }
        }
        None
    }
}

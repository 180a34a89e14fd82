//! The results of the tasks of a shard. `event_loop/done.rs` handles them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::coordinator::{OpId, WriteOp};
use annulus_cluster::message::Want;
use annulus_cluster::repair::{ReadId, Repairer};
use annulus_engine::Error;
use annulus_engine::model::{
    Dot, Instant, NamespaceId, Record, Timestamp, Token, VersionVector, WallMicros,
};
use annulus_engine::shard::{Found, Merge, Outcome};

use crate::commands::change::MetadataChange;
use crate::commands::error::AdminError;
use crate::commands::recovery::{Method, RecoveryPlan};
use crate::context::admin::AcceptorError;
use crate::context::answer::{Origin, PeerRequest};
use crate::context::earlier_writes::KeyId;
use crate::context::feed::{CastVotes, Poll, PollStep};
use crate::context::quorum_page::{PageRequest, PageStep};
use crate::context::reply::{ReadKey, WriteError};
use crate::context::sizes::Counted;
use crate::context::view::ReplicaStatus;
use crate::context::writes::WriteSample;
use crate::metadata::member_commands::LocationReport;
use crate::metadata::namespaces::Mode;

/// The result of a task.
pub(crate) enum Done {
    /// A read from disk has ended.
    Read(Reader, annulus_engine::Result<Found>),
    Write {
        task: u64,
        namespace: NamespaceId,
        sample: WriteSample,
        outcome: Result<Outcome, WriteError>,
        /// Siblings: the context to return, encoded.
        context: Vec<u8>,
    },
    /// A step of a page of a scan has ended.
    Scan(Box<(PageRequest, PageStep)>),
    /// A step of a request of a change feed has ended.
    Changes(Box<(Poll, PollStep)>),
    /// The records of another replica's change feed were compared with this replica's.
    VotesCast(Box<CastVotes>),
    /// The key of a delete was read for the limit on tombstones.
    LookedUp {
        key: KeyId,
        has_record: bool,
    },
    /// A step of a delete of siblings has ended.
    Deleted(Box<crate::context::earlier_writes::OrderedDelete>),
    /// The sizes of the namespaces were counted.
    Sized(Counted),
    Admin {
        origin: Origin,
        reply: Result<Vec<u8>, AdminError>,
    },
    /// The highest level that all members support, or which member prevents an upgrade.
    Agreed {
        origin: Origin,
        deadline: Instant,
        level: Result<u16, AdminError>,
    },
    /// A change that was checked against the status of all members, or why it is refused.
    Checked {
        origin: Origin,
        deadline: Instant,
        change: Result<Box<MetadataChange>, AdminError>,
    },
    /// A recovery that was checked against the status of all members, and confirmed.
    Recovery {
        origin: Origin,
        deadline: Instant,
        plan: Box<RecoveryPlan>,
        method: Method,
    },
    /// The locations of all members, by ID; `None` if some did not reply.
    Places(Option<BTreeMap<u32, LocationReport>>),
    /// The register of namespaces has completed a change.
    Changed(Changed),
    /// A node has replied to a schema that truncates namespaces, or has failed to.
    Switched(SwitchReply),
    /// This node's vote on a register for another node, or why there is none.
    Voted {
        from: PeerShard,
        vote: Result<Vec<u8>, AcceptorError>,
    },
    /// Whether this node has acceptor state for the register of namespaces.
    Recalled(Result<bool, AcceptorError>),
    /// A coordinator's record was merged, and is visible if a coordinator waits for it.
    Merged {
        origin: Option<PeerRequest>,
        merged: annulus_engine::Result<()>,
    },
    /// The local part of a write that had to read the key first.
    OwnWrite {
        own: Box<OwnWrite>,
        outcome: Result<Outcome, WriteError>,
        record: Option<Record>,
    },
    /// With `periodic` durability: the sync of this shard's own proposal for a register has ended.
    ProposalSynced {
        id: u64,
        ballot: Timestamp,
        is_synced: bool,
    },
    /// With `periodic` durability: the sync of another node's proposal for a register has ended.
    AcceptSynced {
        from: PeerShard,
        id: u64,
        synced: annulus_engine::Result<()>,
    },
    /// A ballot was drawn for an operation on a register, or could not be.
    KeyBalloted {
        id: u64,
        version: annulus_cluster::linearizable::Version,
        is_drawn: bool,
    },
    /// A register was read for its proposer.
    KeyRead(KeyQuery, Result<Option<Record>, Error>),
    /// Another node's newer schema was adopted, or could not be.
    Adopted(Result<(), AdminError>),
    /// A page was read for a replica that catches up.
    SyncServed {
        to: PeerShard,
        page: annulus_engine::Result<Vec<u8>>,
    },
    /// A scan for the Merkle trees of repair has ended.
    RepairRead {
        repairer: Rc<RefCell<Repairer>>,
        id: ReadId,
        read: annulus_engine::Result<u64>,
    },
    /// Records from a repair were merged.
    RepairMerged {
        from: PeerShard,
        id: u64,
        merged: annulus_engine::Result<u64>,
    },
    /// A task of a rebuild has ended, and has left its result with its attempt.
    Rebuilt {
        id: u64,
    },
    /// A page of a catch-up was merged, and all of it is visible.
    SyncMerged {
        id: u64,
        merged: annulus_engine::Result<MergedPage>,
    },
}

/// What waits for a read from disk. Each `base` was taken before the read began.
pub(crate) enum Reader {
    /// A client whose GET needs no other replica.
    Client {
        task: u64,
        key: ReadKey,
        mode: Mode,
        as_of: Timestamp,
        /// Empty unless the client wants a trace.
        trace: Vec<u8>,
        base: VersionVector,
        began: Instant,
        /// The clock at `began`.
        wall: WallMicros,
    },
    /// A coordinator on another node.
    Peer { request: PeerRequest, want: Want, status: ReplicaStatus, base: VersionVector },
    /// A read over the replicas that this shard coordinates.
    Coordinator { op: OpId, status: ReplicaStatus, base: VersionVector },
    /// The follower at this position in the batch of the read with this ID.
    Follower { batch: u64, at: usize },
    /// A proposer, whose ballot was reserved before the read began.
    Proposer(KeyQuery),
    /// The write with this ID in a batch of this shard.
    BatchedWrite(u64),
}

pub(crate) type Task = Pin<Box<dyn Future<Output = Done>>>;

/// A write that must read the key first, and its progress on this shard.
#[derive(Debug)]
pub(crate) struct OwnWrite {
    /// Its id in `waiting`.
    pub(crate) task: u64,
    pub(crate) plan: WriteOp,
    /// The topology generation by which it was planned.
    pub(crate) epoch: u32,
    pub(crate) deadline: Instant,
    pub(crate) token: Token,
    pub(crate) namespace: NamespaceId,
    pub(crate) sample: WriteSample,
    pub(crate) merge: Merge,
    pub(crate) traced: bool,
}

/// A proposer's ASK without its key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyQuery {
    /// Another node, or `None` for this shard itself.
    pub(crate) from: Option<PeerShard>,
    pub(crate) id: u64,
    /// The topology generation of the request.
    pub(crate) epoch: u32,
    pub(crate) ballot: Timestamp,
    pub(crate) token: Token,
    pub(crate) want: Want,
    /// In a batch, the proposer's own record. A promise with no newer record is left to the reply of the batch.
    pub(crate) stored: Option<(Timestamp, Dot)>,
    /// The proposer's own read includes all that this replica has, so the key is not read.
    pub(crate) has_nothing_new: bool,
}

/// A change that the register has completed and, if it was made, this node has adopted.
#[derive(Debug)]
pub(crate) struct Changed {
    pub(crate) waiting: ChangeWaiter,
    pub(crate) reply: Result<Vec<u8>, AdminError>,
}

/// The client that waits for a change, by task id, and until when.
#[derive(Debug)]
pub(crate) struct ChangeWaiter {
    pub(crate) task: u64,
    pub(crate) until: Instant,
    /// The names of the namespaces that the change truncates.
    pub(crate) truncated: Option<String>,
}

/// A node's reply to the schema of this generation, or the end of the wait for it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SwitchReply {
    pub(crate) generation: u64,
    pub(crate) node: NodeId,
    pub(crate) is_confirmed: bool,
}

/// The result of merging a page.
#[derive(Debug)]
pub(crate) struct MergedPage {
    /// Number of records that were new here.
    pub(crate) merged: u64,
    /// A key must be repaired first.
    pub(crate) is_spoiled: bool,
    /// Holds the session's records that go straight to tables, until they are committed.
    pub(crate) ingest: Option<annulus_engine::shard::Ingest>,
    /// Where the next page begins.
    pub(crate) next: Next,
}

/// Where the next page begins, as the helper reports it.
pub(crate) type Next = Option<(Token, NamespaceId, Vec<u8>)>;

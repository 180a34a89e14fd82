//! The results of the tasks of a shard. `event_loop/done.rs` passes them to their services.

use std::any::Any;
use std::future::Future;
use std::pin::Pin;

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::coordinator::{OpId, WriteOp};
use annulus_cluster::internal::KeyToken;
use annulus_cluster::message::Want;
use annulus_engine::Error;
use annulus_engine::model::{
    Dot, Instant, NamespaceId, Record, Timestamp, Token, VersionVector, WallMicros,
};
use annulus_engine::shard::{Found, Merge, Outcome};

use crate::accounting::sizes::Counted;
use crate::commands::error::AdminError;
use crate::context::earlier_writes::KeyId;
use crate::context::view::ReplicaStatus;
use crate::context::writes::WriteSample;
use crate::delivery::answer::{Origin, PeerRequest};
use crate::delivery::reply::{ReadKey, WriteError};
use crate::metadata::namespaces::Mode;

/// The result of a task. Only the reads and writes of the request path have variants, which need no allocation.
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
    /// The local part of a write that had to read the key first.
    OwnWrite {
        own: Box<OwnWrite>,
        outcome: Result<Outcome, WriteError>,
        record: Option<Record>,
    },
    /// A coordinator's record was merged, and is visible if a coordinator waits for it.
    Merged {
        origin: Option<PeerRequest>,
        merged: annulus_engine::Result<()>,
    },
    /// The key of a delete was read for the limit on tombstones.
    LookedUp {
        key: KeyId,
        has_record: bool,
    },
    Paxos(PaxosIo),
    /// The reply to an admin command.
    Admin {
        origin: Origin,
        reply: Result<Vec<u8>, AdminError>,
    },
    /// A [`ServiceResult`], whose type only its service knows.
    Service(Service, Box<dyn Any>),
}

/// The services that define the results of their tasks, each in one type.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Service {
    Scan,
    Feed,
    DeleteAll,
    Operator,
    Membership,
    Streaming,
    Sizes,
}

/// The type of a service's task results. The service receives each result as soon as its task ends.
pub(crate) trait ServiceResult: Any + Sized {
    const SERVICE: Service;

    fn done(self) -> Done {
        Done::Service(Self::SERVICE, Box::new(self))
    }
}

impl ServiceResult for Counted {
    const SERVICE: Service = Service::Sizes;
}

/// A read or a sync that a proposer or an acceptor has waited for.
pub(crate) enum PaxosIo {
    /// A register was read for its proposer.
    KeyRead(KeyQuery, Result<Option<Record>, Error>),
    /// A ballot was drawn for an operation on a register, or could not be.
    KeyBalloted { id: u64, version: annulus_cluster::linearizable::Version, is_drawn: bool },
    /// With `periodic` durability: the sync of this shard's own proposal for a register has ended.
    ProposalSynced { id: u64, ballot: Timestamp, is_synced: bool },
    /// With `periodic` durability: the sync of another node's proposal for a register has ended.
    AcceptSynced { from: PeerShard, id: u64, synced: annulus_engine::Result<()> },
    /// The sync of the ceiling above the ballots of a batch has ended.
    CeilingSynced { id: u64, is_synced: bool },
    /// The ballot and dot of the record that another node's offer would replace were read.
    OfferRead(Box<WaitingOffer>, Result<Option<annulus_cluster::linearizable::Version>, Error>),
    /// The own record was compared with an own offer that the log lacks.
    OpenOfferRead { version: annulus_cluster::linearizable::Version, is_replaced: bool },
}

/// The fields of an ACCEPT other than its record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Accept {
    pub(crate) request: PeerRequest,
    /// The proposer's topology generation.
    pub(crate) epoch: u32,
    /// The proposer requests a promise of its ballots up to this timestamp.
    pub(crate) until: Timestamp,
}

/// An offer that waits until its key is read.
pub(crate) struct WaitingOffer {
    pub(crate) accept: Accept,
    pub(crate) terms: annulus_cluster::internal::OfferTerms,
    pub(crate) record: Record,
    /// The number of restarts that the shard knew of when the offer arrived.
    pub(crate) restarts: u64,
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
    pub(crate) key_token: KeyToken,
    pub(crate) want: Want,
    /// In a batch, the proposer's own record. A promise with no newer record is left to the reply of the batch.
    pub(crate) stored: Option<(Timestamp, Dot)>,
    /// The proposer's own read includes all that this replica has, so the key is not read.
    pub(crate) has_nothing_new: bool,
}

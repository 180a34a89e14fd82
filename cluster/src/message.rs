//! Messages between the shards of different nodes: [`PeerMessage`] and its bytes.
//!
//! The coordinator, tracking and repair create and handle them, and the connections of
//! `annulus_net::peer_connection` carry them. Invariants: every field is checked before it is used;
//! nothing is allocated beyond what the bytes hold; a message has one encoding, so what decodes
//! encodes to the same bytes. Messages may be lost, duplicated, late or out of order, and every
//! exchange tolerates that.
//!
//! Layout: one byte for the kind, then the fields in the order in which the variants declare
//! them, little-endian, without padding: `codec.rs`. `docs/internals/peer-protocol.md` has the table.

use annulus_engine::model::limits::{KEY_SIZE_MAX, VALUE_SIZE_CEILING};
use annulus_engine::model::{NamespaceId, PartitionId, RecordRef, Timestamp, Token};

use crate::consensus::{AcceptResult, Ballot, PrepareResult, RegisterId, State};
use crate::member::{NodeId, PeerShard};

#[doc(hidden)]
pub mod batch;
mod check;
mod codec;
pub mod envelope;
mod gossip;
#[doc(hidden)]
pub mod heartbeats;
mod keys;
pub mod peek;
pub(crate) mod rebuild;
mod record;
mod register;
mod result;
#[doc(hidden)]
pub mod sync_failed;

pub use check::{Reason, check_record};
pub(crate) use gossip::REPORT_SIZE;
pub use gossip::{Claim, ClaimedStatus, GOSSIP_MESSAGE_SIZE_MAX, Gossip, NodeHealth, Report};
pub use keys::{KeyRequest, KeyResult};
pub use record::{RECORD_HEADER_SIZE, RecordList, RecordPage};
pub use result::{ReadResult, TreeResult, WriteResult};

#[doc(hidden)]
pub use self::KeyRequest as KeyAsk;

#[doc(hidden)]
pub use self::ClaimedStatus as Said;

/// Largest message, in bytes: a record with the largest value that a configuration may allow,
/// twice that for siblings, and room for the fields around it.
pub const MESSAGE_SIZE_MAX: usize = 2 * VALUE_SIZE_CEILING + (64 << 10);
/// How often a request may be forwarded from node to node.
pub const FORWARD_HOPS_MAX: u8 = 2;

const _: () = assert!(MESSAGE_SIZE_MAX > VALUE_SIZE_CEILING + RECORD_HEADER_SIZE + KEY_SIZE_MAX);

/// A message between two shards. The requester chooses `id`, and the reply returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage<'a> {
    /// Request to merge this record into the replica.
    Write {
        /// Id of the request; 0 if no reply is wanted (read repair).
        id: u64,
        /// Time left for the request, in microseconds.
        deadline_us: u32,
        /// Topology epoch of the sender.
        epoch: u32,
        /// The write, or the key's whole filled state if its kind is `Siblings`.
        record: RecordRef<'a>,
    },
    /// Request to merge this record into the replica, like a `Write` of `origin`, which is sent the reply.
    Relay {
        /// The shard that coordinates the write.
        origin: PeerShard,
        /// Whether the receiver must forward it to the other replicas in its data centre.
        is_first: bool,
        /// Id of the request.
        id: u64,
        /// Time left for the request, in microseconds.
        deadline_us: u32,
        /// Topology epoch of the origin.
        epoch: u32,
        /// As in `Write`.
        record: RecordRef<'a>,
    },
    /// Reply to `Write` and `Relay`.
    WriteDone {
        /// Id of the request.
        id: u64,
        /// The result.
        result: WriteResult,
    },
    /// Request for what the replica has under this key.
    Read {
        /// Id of the request.
        id: u64,
        /// Time left for the request, in microseconds.
        deadline_us: u32,
        /// Topology epoch of the sender.
        epoch: u32,
        /// Hash of the key.
        token: Token,
        /// Namespace of the key.
        namespace: NamespaceId,
        /// The key.
        key: &'a [u8],
        /// Record or digest.
        want: Want,
    },
    /// Reply to `Read`.
    ReadDone {
        /// Id of the request.
        id: u64,
        /// What was found.
        result: ReadResult<'a>,
    },
    /// Request to execute a client's request in place of the sender.
    Forward {
        /// Id of the request.
        id: u64,
        /// Time left for the request, in microseconds.
        deadline_us: u32,
        /// The client's opcode.
        opcode: u8,
        /// How often it was forwarded, this time included: 1 to [`FORWARD_HOPS_MAX`].
        hops: u8,
        /// The client's body.
        body: &'a [u8],
    },
    /// Reply to `Forward`.
    ForwardDone {
        /// Id of the request.
        id: u64,
        /// The status of the client's reply.
        status: u16,
        /// The body of the client's reply.
        body: &'a [u8],
    },
    /// What the sender's replicas have seen.
    Track {
        /// The announcement that `entries` adds to; 0 with `full`.
        base_version: u128,
        /// Number of this announcement: the boot epoch of the sender, and a counter.
        version: u128,
        /// The sender's clock.
        hlc: Timestamp,
        /// The sender holds no hint of a write before it.
        hint_floor: Timestamp,
        /// All that the sender accepted before it confirmed this topology epoch is in its announcements; 0 in
        /// all but the last message of a round.
        epoch: u32,
        /// An entry for each partition that changed.
        entries: Vec<TrackEntry<'a>>,
        /// Whether the sender holds none of the partitions without an entry.
        full: bool,
    },
    /// Reply to `Track`.
    TrackDone {
        /// The announcement that was received.
        version: u128,
        /// The clock of the replying node.
        hlc: Timestamp,
    },
    /// Request for the records of this partition that the sender lacks.
    Sync {
        /// Id of the request.
        id: u64,
        /// The partition.
        partition: PartitionId,
        /// What the requesting replica has seen, encoded.
        seen: &'a [u8],
        /// Only records at or after this token.
        from: Token,
        /// Only records after this key of `from`.
        after: Option<(NamespaceId, &'a [u8])>,
        /// Approximate size limit of a page, in bytes.
        bytes_max: u32,
    },
    /// Reply to `Sync` and `Fetch`.
    SyncPage {
        /// Id of the request.
        id: u64,
        /// The partition.
        partition: PartitionId,
        /// Records in the order of their keys.
        records: RecordList<'a>,
        /// The key after which the next page begins; `None` if this is the last one.
        next: Option<(Token, NamespaceId, &'a [u8])>,
        /// What the replying node had seen when its scan began, encoded; the same for all pages.
        seen: &'a [u8],
        /// Generation of the partition on the replying node.
        helper_incarnation: u32,
    },
    /// Request to compare the Merkle trees of this partition.
    Tree {
        /// Id of the request.
        id: u64,
        /// The partition.
        partition: PartitionId,
        /// Digest of what the sender has seen: trees are comparable only if it is equal.
        seen_digest: u64,
        /// Depth in the tree, the root is 0.
        level: u8,
        /// Node of that level.
        index: u32,
    },
    /// Reply to `Tree`.
    TreeDone {
        /// Id of the request.
        id: u64,
        /// The result.
        result: TreeResult,
    },
    /// Request for the records with these tokens. The reply is `SyncPage`.
    Fetch {
        /// Id of the request.
        id: u64,
        /// The partition.
        partition: PartitionId,
        /// The tokens.
        tokens: Vec<Token>,
    },
    /// Checks whether a member is alive, and requests its time.
    Probe {
        /// Id of the request.
        id: u64,
        /// The wall clock of the sender.
        sent_wall_us: u64,
        /// Gossip of the sender.
        gossip: Gossip,
    },
    /// Reply to `Probe`.
    ProbeDone {
        /// Id of the request.
        id: u64,
        /// As in the request.
        sent_wall_us: u64,
        /// The wall clock of the replying node when the request arrived.
        received_wall_us: u64,
        /// The wall clock of the replying node when the reply was sent.
        replied_wall_us: u64,
        /// Gossip of the sender.
        gossip: Gossip,
    },
    /// Addresses of the sender, and its schema.
    Settings {
        /// Its address for clients.
        client: &'a [u8],
        /// Its current address for other nodes, if it differs from the one in the topology; else empty.
        peer: &'a [u8],
        /// How many changes made the schema; the greater is the newer.
        generation: u64,
        /// The namespaces, encoded.
        schema: &'a [u8],
    },
    /// Request to probe a member that does not reply to the sender.
    ProbeFor {
        /// Id of the request.
        id: u64,
        /// The member.
        target: NodeId,
        /// Gossip of the sender.
        gossip: Gossip,
    },
    /// Reply to `ProbeFor`.
    ProbeForDone {
        /// Id of the request.
        id: u64,
        /// As in the request.
        target: NodeId,
        /// Whether the member replied.
        is_reached: bool,
        /// Gossip of the sender.
        gossip: Gossip,
    },
    /// A part of what the sender knows; the reply is another one.
    Gossip {
        /// Whether this is the reply.
        is_answer: bool,
        /// The part.
        gossip: Gossip,
    },
    /// Request to accept nothing below this ballot.
    Prepare {
        /// The register.
        register: RegisterId,
        /// The ballot; not zero.
        ballot: Ballot,
    },
    /// Reply to `Prepare`.
    Promise {
        /// The register.
        register: RegisterId,
        /// As in the request.
        ballot: Ballot,
        /// Whether it is promised.
        result: PrepareResult,
    },
    /// Request to accept this state of a register.
    Accept {
        /// The register.
        register: RegisterId,
        /// The ballot of the state; not zero.
        ballot: Ballot,
        /// The ballot to promise with it, above `ballot`.
        next: Ballot,
        /// The state.
        state: State,
    },
    /// Reply to `Accept`.
    Accepted {
        /// The register.
        register: RegisterId,
        /// As in the request.
        ballot: Ballot,
        /// Whether it is accepted.
        result: AcceptResult,
    },
    /// Request for what the replica holds under a key of a linearizable namespace, and for a promise.
    KeyAsk {
        /// Id of the request.
        id: u64,
        /// Topology epoch of the sender.
        epoch: u32,
        /// The request.
        ask: KeyRequest<'a>,
    },
    /// Reply to `KeyAsk`.
    KeySaid {
        /// Id of the request.
        id: u64,
        /// As in the request.
        ballot: Timestamp,
        /// The result.
        result: KeyResult<'a>,
    },
    /// Request to accept this record of a register, if its timestamp is still promised as a ballot. The reply
    /// is `WriteDone`.
    KeyAccept {
        /// Id of the request.
        id: u64,
        /// Topology epoch of the sender.
        epoch: u32,
        /// A replica that accepts it also promises the sender's ballots up to this one; none if it is not
        /// above the record's own.
        until: Timestamp,
        /// The record.
        record: RecordRef<'a>,
    },
    /// Whether the sender accepts hints.
    Room {
        /// Its hint quota has space left.
        is_left: bool,
    },
    /// Progress of the sending shard with the moves of a topology change (`rebalance.rs`).
    Moving {
        /// The topology that it works with.
        generation: u32,
        /// The topology epoch below which it refuses requests.
        confirmed: u32,
        /// Its node is leaving, and the shard holds no data any more.
        is_empty: bool,
        /// Partitions that it becomes a replica of, and is ready for the next stage with.
        ready: Vec<PartitionId>,
    },
}

/// What a `Read` requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Want {
    /// The record.
    Full,
    /// Its digest.
    Digest,
}

/// An entry of `Track`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrackEntry<'a> {
    /// The partition.
    pub partition: PartitionId,
    /// Every write acknowledged before this time is in the replica.
    pub as_of: Timestamp,
    /// What the replica has seen, encoded.
    pub seen: &'a [u8],
}

/// First byte of each message.
mod kind {
    pub(super) const WRITE: u8 = 1;
    pub(super) const WRITE_DONE: u8 = 2;
    pub(super) const READ: u8 = 3;
    pub(super) const READ_DONE: u8 = 4;
    pub(super) const FORWARD: u8 = 5;
    pub(super) const FORWARD_DONE: u8 = 6;
    pub(super) const TRACK: u8 = 7;
    pub(super) const TRACK_DONE: u8 = 8;
    pub(super) const SYNC: u8 = 9;
    pub(super) const SYNC_PAGE: u8 = 10;
    pub(super) const TREE: u8 = 11;
    pub(super) const TREE_DONE: u8 = 12;
    pub(super) const FETCH: u8 = 13;
    pub(super) const PROBE: u8 = 14;
    pub(super) const PROBE_DONE: u8 = 15;
    pub(super) const SETTINGS: u8 = 16;
    pub(super) const PROBE_FOR: u8 = 17;
    pub(super) const PROBE_FOR_DONE: u8 = 18;
    pub(super) const GOSSIP: u8 = 19;

    pub(super) const WITH_GOSSIP: [u8; 5] = [PROBE, PROBE_DONE, PROBE_FOR, PROBE_FOR_DONE, GOSSIP];
    pub(super) const PREPARE: u8 = 32;
    pub(super) const PROMISE: u8 = 33;
    pub(super) const ACCEPT: u8 = 34;
    pub(super) const ACCEPTED: u8 = 35;
    pub(super) const KEY_REQUEST: u8 = 36;
    pub(super) const KEY_REPLY: u8 = 37;
    pub(super) const KEY_ACCEPT: u8 = 38;
    pub(super) const ROOM: u8 = 20;
    pub(super) const MOVING: u8 = 21;
    pub(super) const RELAY: u8 = 22;
    pub(super) const WRITES: u8 = 40;
    pub(super) const DIGESTS: u8 = 41;
    pub(super) const DIGESTS_DONE: u8 = 42;
    pub(super) const KEY_PREPARES: u8 = 43;
    pub(super) const KEY_PROMISES: u8 = 44;
    pub(super) const KEY_ACCEPTS: u8 = 45;
    pub(super) const HEARTBEATS: u8 = 46;
    pub(super) const SYNC_FAILED: u8 = 48;
    pub(super) const REBUILD_READ: u8 = 56;
    pub(super) const REBUILD_PAGE: u8 = 57;
    pub(super) const KEY_OFFERS: u8 = 58;
    // `envelope.rs` uses 47, and the links of the server use 127 for schema deltas.
}

impl<'a> PeerMessage<'a> {
    /// The kind's name, for logs and counters.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            PeerMessage::Write { .. } => "write",
            PeerMessage::Relay { .. } => "relay",
            PeerMessage::WriteDone { .. } => "write_done",
            PeerMessage::Read { .. } => "read",
            PeerMessage::ReadDone { .. } => "read_done",
            PeerMessage::Forward { .. } => "forward",
            PeerMessage::ForwardDone { .. } => "forward_done",
            PeerMessage::Track { .. } => "track",
            PeerMessage::TrackDone { .. } => "track_done",
            PeerMessage::Sync { .. } => "sync",
            PeerMessage::SyncPage { .. } => "sync_page",
            PeerMessage::Tree { .. } => "tree",
            PeerMessage::TreeDone { .. } => "tree_done",
            PeerMessage::Fetch { .. } => "fetch",
            PeerMessage::Probe { .. } => "probe",
            PeerMessage::ProbeDone { .. } => "probe_done",
            PeerMessage::Settings { .. } => "settings",
            PeerMessage::ProbeFor { .. } => "probe_for",
            PeerMessage::ProbeForDone { .. } => "probe_for_done",
            PeerMessage::Gossip { .. } => "gossip",
            PeerMessage::Prepare { .. } => "prepare",
            PeerMessage::Promise { .. } => "promise",
            PeerMessage::Accept { .. } => "accept",
            PeerMessage::Accepted { .. } => "accepted",
            PeerMessage::KeyAsk { .. } => "key_ask",
            PeerMessage::KeySaid { .. } => "key_said",
            PeerMessage::KeyAccept { .. } => "key_accept",
            PeerMessage::Room { .. } => "room",
            PeerMessage::Moving { .. } => "moving",
        }
    }
}

#[cfg(test)]
mod tests;

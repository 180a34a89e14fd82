//! Why a shard refuses or fails an admin command, or a request that it answers in the same way.
//!
//! An error becomes a status and a message only when it is sent to the client or to another node.

use std::io;

use annulus_cluster::NodeId;
use annulus_net::wire::status::Status;

use crate::commands::ParseError;
use crate::commands::recovery::RecoveryError;
use crate::health::Outage;
use crate::metadata::namespaces::Refusal;

/// Why an admin command was refused or has failed. Fields named `nodes` list node IDs, separated by commas.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdminError {
    #[error(transparent)]
    Parse(#[from] ParseError),
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Reported as a status and a message, the form that [`crate::NodeServices`] returns.
    #[error("{message}")]
    Reported { status: Status, message: String },
    #[error(transparent)]
    Json(#[from] serde_json::Error),

    // Commands that involve other nodes.
    #[error("node {0} cannot be reached")]
    Unreachable(NodeId),
    #[error("node {0} runs an older version that cannot be stopped remotely; stop it on its host")]
    RemoteStopUnsupported(NodeId),
    #[error(
        "node {0} did not confirm the request in time. The request has expired, so it cannot stop the node later; \
         stop the node on its host"
    )]
    StopExpired(NodeId),
    #[error("node {0} did not confirm the request in time, and may still stop when it receives it")]
    StopUnconfirmed(NodeId),
    #[error("{}", .0.message())]
    Outage(Outage),
    #[error("the node's status has no row")]
    EmptyStatus,
    #[error("cannot finalize: the status of the nodes could not be collected; try again")]
    StatusNotCollected,
    #[error("the status of the nodes could not be collected; try again")]
    NoStatus,
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// The message names the node that prevents the upgrade.
    #[error("{0}")]
    CannotFinalize(String),
    #[error("{0}")]
    InvalidRingQuery(String),
    #[error(
        "cannot list keys: node {0} did not confirm the slot map; reload it with CLUSTER SLOTS, and repeat the command \
         on all nodes"
    )]
    LiveNodesUnconfirmed(NodeId),

    // Changes of the metadata.
    /// The message names the node whose disk is too small for the change.
    #[error("{0}")]
    NoDiskSpace(String),
    #[error(
        "cannot change cluster metadata: {needed} of the metadata nodes {nodes} are required; {reachable} can be \
         reached"
    )]
    MetadataUnreachable { needed: usize, nodes: String, reachable: usize },
    #[error(
        "cannot change cluster metadata: {needed} of the metadata nodes {nodes} are required; {answered} answered \
         in time, and nothing was changed"
    )]
    MetadataTimeout { needed: usize, nodes: String, answered: usize },
    #[error(
        "the change may have been applied: too few of the metadata nodes {nodes} confirmed it in time"
    )]
    ChangeUnconfirmed { nodes: String },
    #[error("the change was committed, but this node cannot store it: {0}")]
    ChangeNotStored(Box<AdminError>),
    #[error("cannot decode the schema that a majority of the metadata nodes accepted")]
    UndecodableSchema,
    #[error(
        "cannot add the node: the cluster secret was revoked while it was joining; update its cluster-secret-file \
         from `annulus cert secret`, or create a new invitation with `annulus invite`"
    )]
    RevokedDuringJoin,
    /// No cluster secret could be generated.
    #[error(transparent)]
    Secret(io::Error),
    #[error(
        "cannot truncate `{name}`: the unreachable nodes ({nodes}) are a quorum for some of its keys, and could \
         acknowledge writes that would be lost; nothing was changed. Try again when they are back or replaced"
    )]
    TruncationUnsafe { name: String, nodes: String },
    #[error(
        "the truncation of `{name}` is stored but incomplete: the nodes that did not confirm it ({nodes}) are a quorum \
         for some keys. Until they reconnect, they can return old values and acknowledge writes that will be deleted. \
         The keys were deleted, so do not repeat the command; check `annulus status`"
    )]
    TruncationIncomplete { name: String, nodes: String },

    // Overload.
    #[error("overloaded: too many metadata changes are pending")]
    TooManyChanges,
}

impl AdminError {
    /// The status of the reply.
    pub(crate) fn status(&self) -> Status {
        match self {
            AdminError::Parse(error) => error.status(),
            AdminError::Refused(refusal) => refusal.status(),
            AdminError::Reported { status, .. } => *status,
            AdminError::InvalidRingQuery(_) => Status::BAD_REQUEST,
            AdminError::RemoteStopUnsupported(_) => Status::UNSUPPORTED,
            AdminError::MetadataUnreachable { .. }
            | AdminError::MetadataTimeout { .. }
            | AdminError::Outage(_)
            | AdminError::LiveNodesUnconfirmed(_)
            | AdminError::TruncationUnsafe { .. } => Status::UNAVAILABLE,
            AdminError::ChangeUnconfirmed { .. }
            | AdminError::ChangeNotStored(_)
            | AdminError::StopUnconfirmed(_)
            | AdminError::TruncationIncomplete { .. } => Status::MAY_BE_APPLIED,
            AdminError::TooManyChanges => Status::BUSY,
            AdminError::Json(_)
            | AdminError::Unreachable(_)
            | AdminError::StopExpired(_)
            | AdminError::EmptyStatus
            | AdminError::StatusNotCollected
            | AdminError::NoStatus
            | AdminError::Recovery(_)
            | AdminError::CannotFinalize(_)
            | AdminError::NoDiskSpace(_)
            | AdminError::UndecodableSchema
            | AdminError::RevokedDuringJoin
            | AdminError::Secret(_) => Status::FAILED,
        }
    }
}

impl From<(Status, String)> for AdminError {
    fn from((status, message): (Status, String)) -> AdminError {
        AdminError::Reported { status, message }
    }
}

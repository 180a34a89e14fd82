//! Classifies the errors of a join that exist only as text: the driver's released error type, and the messages with
//! which members of any release refuse a join.

use annulus_net::client::Error;
use annulus_net::client::UnreachableCause::{Certificate, LoginRefused};
use annulus_net::wire::status::Status;
use annulus_node::commands::recovery::{MAY_REVERT, NOT_YET_LOST};

/// Why a connection to a member, or a request to join, has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JoinFailure {
    /// The member refuses the login, or this node does not trust the member's certificate.
    Denied,
    /// The member has too many connections.
    Busy,
    /// The cluster's format version is too low for this node.
    NotFinalized,
    /// The member that has this node's address may still be running.
    NotYetLost,
    /// Replacing that member could undo linearizable writes.
    MayRevert,
    NoMajority,
    Other,
}

impl JoinFailure {
    pub(crate) fn of(error: &Error) -> JoinFailure {
        if [LoginRefused, Certificate].into_iter().any(|cause| error.has_cause(cause)) {
            return JoinFailure::Denied;
        }
        let marks: &[(&str, JoinFailure)] = match error {
            Error::Unreachable { .. } => &[(Status::BUSY.name(), JoinFailure::Busy)],
            _ => &[
                (NOT_YET_LOST, JoinFailure::NotYetLost),
                (MAY_REVERT, JoinFailure::MayRevert),
                ("`annulus finalize`", JoinFailure::NotFinalized),
                ("cannot change cluster metadata", JoinFailure::NoMajority),
            ],
        };
        let text = error.to_string();
        marks.iter().find(|(mark, _)| text.contains(mark)).map_or(JoinFailure::Other, |it| it.1)
    }
}

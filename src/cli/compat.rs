//! Finds the cause of errors that exist only as text: the replies of nodes, which may run any release, and the
//! released error types of the client driver and the configuration.
//!
//! Invariant: no other module of the command line inspects the text of such an error.

use annulus_cluster::NodeId;
use annulus_cluster::map::{MemberState, Refused};
use annulus_net::client::{Error, UnreachableCause};
use annulus_net::wire::Status;
use annulus_node::commands::LAST_ADMINISTRATOR;
use annulus_node::commands::recovery::NOT_YET_LOST;

use crate::cli::{Cause, login};

/// The cause of an error of the client driver.
pub(super) fn cause_of(error: &Error) -> Cause {
    match error {
        // The driver reports a refused login as a failed connection, with the status in its text.
        Error::Unreachable { what } if error.has_cause(UnreachableCause::LoginRefused) => {
            Cause::LoginRefused { has_advice: what.contains(login::VARIABLE) }
        }
        Error::Unreachable { .. } => Cause::Unreachable {
            has_closed_port: error.has_cause(UnreachableCause::ConnectionRefused),
            has_bad_certificate: error.has_cause(UnreachableCause::Certificate),
        },
        Error::Refused { status, message, .. } => match *status {
            Status::DENIED => Cause::PermissionDenied,
            Status::BAD_REQUEST if message.contains("unknown field") => Cause::UnknownArgument,
            Status::UNSUPPORTED if message.starts_with("unknown command") => Cause::UnknownCommand,
            Status::FAILED if message.contains(LAST_ADMINISTRATOR) => Cause::LastAdministrator,
            Status::FAILED if message.contains(NOT_YET_LOST) => Cause::NotYetLost,
            Status::FAILED => repeated_removal(message).unwrap_or(Cause::Other),
            _ => Cause::Other,
        },
        Error::NotStarted { .. } => Cause::NotStarted,
        _ => Cause::Other,
    }
}

/// The address of the node, if the only node that was tried has closed the connection instead of greeting.
pub(super) fn closing_node(error: &Error) -> Option<&str> {
    let Error::Unreachable { what } = error else { return None };
    let (address, reason) = what.split_once(": ")?;
    let reason = reason.strip_suffix(
        " (the node may be waiting to join, or unable to store metadata; check its log)",
    )?;
    (!reason.contains(": ")).then_some(address)
}

fn repeated_removal(message: &str) -> Option<Cause> {
    let node = NodeId(message.split(' ').nth(1)?.parse().ok()?);
    let is_refusal =
        |state: &MemberState| Refused::State { node, state: state.name() }.to_string() == message;
    let state = [MemberState::Leaving, MemberState::Dead].into_iter().find(is_refusal)?;
    Some(Cause::AlreadyRemoved { node, state })
}

/// The option and the reason in an error of the configuration, if the error has the form `option: reason`.
#[cfg(feature = "uring")]
pub(super) fn option_of(error: &str) -> Option<(&str, &str)> {
    error.split_once(": ")
}

#[cfg(test)]
mod tests {
    use std::io;

    use annulus_node::commands::Command;
    use rustls::CertificateError;

    use super::*;

    fn of_reply(status: Status, message: impl ToString) -> Cause {
        cause_of(&Error::Refused { status, detail: 0, message: message.to_string() })
    }

    fn of_connection(error: impl std::fmt::Display) -> Cause {
        cause_of(&Error::Unreachable { what: format!("db:7301: {error}") })
    }

    /// `Command` contains the commands of the first release, and refuses later ones as that release does.
    #[test]
    fn refusals_of_an_earlier_release_are_recognized() {
        let refusal = |name, arguments| Command::parse(name, arguments).unwrap_err();
        let guarded = refusal("user.drop", r#"{"name":"a","keep_admin":true}"#);
        assert_eq!(of_reply(Status::BAD_REQUEST, guarded), Cause::UnknownArgument);
        assert_eq!(of_reply(Status::BAD_REQUEST, refusal("user.drop", "{}")), Cause::Other);
        assert_eq!(of_reply(Status::UNSUPPORTED, refusal("compact", "{}")), Cause::UnknownCommand);
    }

    #[test]
    fn refused_changes_are_recognized() {
        let (node, failed) = (NodeId(12), Status::FAILED);
        for state in [MemberState::Leaving, MemberState::Dead] {
            let refusal = Refused::State { node, state: state.name() };
            assert_eq!(of_reply(failed, refusal), Cause::AlreadyRemoved { node, state });
        }
        assert_eq!(of_reply(failed, Refused::NoMember(node)), Cause::Other);
        assert_eq!(of_reply(failed, format!("other nodes {NOT_YET_LOST}")), Cause::NotYetLost);
        assert_eq!(of_reply(failed, LAST_ADMINISTRATOR), Cause::LastAdministrator);
        assert_eq!(of_reply(failed, "there is no namespace `DENIED`"), Cause::Other);
        assert_eq!(of_reply(Status::DENIED, ""), Cause::PermissionDenied);
    }

    #[test]
    fn failed_connections_are_recognized() {
        const ECONNREFUSED: i32 = 111;
        assert_eq!(
            of_connection(io::Error::from_raw_os_error(ECONNREFUSED)),
            Cause::Unreachable { has_closed_port: true, has_bad_certificate: false }
        );
        assert_eq!(
            of_connection(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)),
            Cause::Unreachable { has_closed_port: false, has_bad_certificate: true }
        );
        assert_eq!(of_connection(Status::DENIED), Cause::LoginRefused { has_advice: false });
    }

    #[cfg(feature = "uring")]
    #[test]
    fn invalid_option_is_named() {
        let flags = crate::config::Flags { rack: Some("a b".into()), ..Default::default() };
        let error = crate::config::Config::resolve(flags, &Default::default()).unwrap_err();
        assert_eq!(option_of(&error).unwrap().0, "rack", "{error}");
    }
}

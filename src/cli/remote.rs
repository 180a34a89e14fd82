//! Connects commands to a node, and maps its errors to exit codes.
//!
//! Invariant: the exit code shows whether the request may have been applied, like the client driver's error.
//! Only this file has that mapping.

use std::path::PathBuf;
use std::time::Duration;

use annulus_backup::Connector;
use annulus_net::address;
use annulus_net::client::{
    Access, BlockingClient, BlockingNamespace, ClientOptions, Error, Login, Tls,
};
use annulus_net::wire::Status;
use annulus_node::commands::AdminRequest;
use serde::de::DeserializeOwned;

use crate::cli::arguments::{InNamespace, Server};
use crate::cli::{Cause, Exit, Failure, compat, is_flag_given, login, name_of, variable_of};

/// Default timeout of a single get, put or delete.
pub(crate) const TIMEOUT_SHORT: Duration = Duration::from_secs(1);
/// Default timeout of operations that may wait for a disk or a queue.
pub(crate) const TIMEOUT_LONG: Duration = Duration::from_secs(30);

/// Connects to the first address that replies.
pub(crate) fn connect(server: &Server, default: Duration) -> Result<BlockingClient, Failure> {
    let (server, login) = logged_in(server)?;
    connect_as(&server, default, login)
}

/// Where to connect, and as whom. The other nodes of the cluster take the same login.
pub(crate) fn logged_in(server: &Server) -> Result<(Server, Option<Login>), Failure> {
    let login = login::of(&addresses(&server.addr)?)?;
    let is_given = is_flag_given("addr") || variable_of("addr").is_some();
    let addr = match &login {
        // The login says where it is to be used.
        Some(known) if !is_given && !known.addresses.is_empty() => known.addresses.clone(),
        _ => server.addr.clone(),
    };
    Ok((Server { addr, ..server.clone() }, login))
}

/// Connects with this login.
pub(crate) fn connect_as(
    server: &Server,
    default: Duration,
    login: Option<Login>,
) -> Result<BlockingClient, Failure> {
    let has_login = login.is_some();
    let (options, access) = access(server, default, login)?;
    BlockingClient::connect_with(options, access).map_err(|error| {
        let mut failure = failure(error);
        if matches!(failure.cause, Cause::LoginRefused { .. })
            && !has_login
            && let Ok(Some(saved)) = login::saved()
        {
            failure.message = format!(
                "login refused: this cluster requires a login, and the saved one is only for {}; repeat `annulus \
                 login` with `--addr {}`, or set {}",
                saved.addresses.join(", "),
                server.addr.join(","),
                login::VARIABLE
            );
        }
        failure
    })
}

/// How tools connect that have clients of their own.
pub(crate) fn connector(server: &Server) -> Result<Connector, Failure> {
    let (server, login) = logged_in(server)?;
    let (options, access) = access(&server, TIMEOUT_LONG, login)?;
    Ok(Connector::new(options, access, std::rc::Rc::default()))
}

fn access(
    server: &Server,
    default: Duration,
    login: Option<Login>,
) -> Result<(ClientOptions, Access), Failure> {
    let timeout = server.timeout.map_or(default, |span| span.0);
    if timeout.is_zero() {
        return Err(Failure::usage("--timeout must be greater than 0"));
    }
    let addresses = addresses(&server.addr)?;
    let options = ClientOptions {
        timeout,
        connect_timeout: timeout.min(TIMEOUT_SHORT.saturating_mul(5)),
        name: "annulus-cli".to_owned(),
        ..ClientOptions::new(addresses)
    };
    let trusting = |file: &PathBuf| {
        Tls::trusting(file).map_err(|error| {
            Failure::usage(format!("{}: {}: {error}", name_of("tls-ca"), file.display()))
        })
    };
    let tls = server.tls_ca.as_ref().map(trusting).transpose()?;
    Ok((options, Access { tls, login }))
}

/// Parses the addresses of `--addr`, which may have blanks around them.
pub(crate) fn addresses(given: &[String]) -> Result<Vec<String>, Failure> {
    let given = given.iter().map(|address| address.trim()).filter(|address| !address.is_empty());
    match given.map(address::of_server).collect::<Result<Vec<_>, _>>() {
        Ok(addresses) if addresses.is_empty() => {
            let message = format!("{} is empty; expected HOST:PORT", name_of("addr"));
            Err(Failure::usage(message))
        }
        Ok(addresses) => Ok(addresses),
        Err(error) => Err(Failure::usage(format!("{}: {error}", name_of("addr")))),
    }
}

/// Opens a namespace.
pub(crate) fn namespace(
    client: &BlockingClient,
    wanted: &InNamespace,
) -> Result<BlockingNamespace, Failure> {
    if wanted.ns.is_empty() {
        return Err(Failure::usage(format!("{} is empty", name_of("ns"))));
    }
    client.namespace(&wanted.ns).map_err(failure)
}

/// Connects and opens a namespace.
pub(crate) fn connect_to_namespace(
    server: &Server,
    wanted: &InNamespace,
    default: Duration,
) -> Result<BlockingNamespace, Failure> {
    namespace(&connect(server, default)?, wanted)
}

/// Sends an admin command to a node that knows it, and parses its reply.
pub(crate) fn command<T: DeserializeOwned>(
    server: &Server,
    command: &AdminRequest,
) -> Result<T, Failure> {
    let (server, login) = logged_in(server)?;
    on_upgraded_node(&addresses(&server.addr)?, |addresses| {
        let server = Server { addr: addresses.to_vec(), ..server.clone() };
        let client = connect_as(&server, TIMEOUT_LONG, login.clone())?;
        Ok(command_by(&client, command))
    })
}

/// Runs a command on the first address that replies. If that node is too old for the command, which therefore has had no
/// effect, tries each address by itself. The outer error of `run` means that it could not connect.
fn on_upgraded_node<T>(
    addresses: &[String],
    mut run: impl FnMut(&[String]) -> Result<Result<T, Failure>, Failure>,
) -> Result<T, Failure> {
    let is_too_old = |outcome: &Result<T, Failure>| {
        outcome.as_ref().is_err_and(|it| it.cause == Cause::UnknownCommand)
    };
    let first = run(addresses)?;
    if !is_too_old(&first) || addresses.len() == 1 {
        return first;
    }
    let mut outcomes = addresses.chunks(1).filter_map(|address| run(address).ok());
    outcomes.find(|outcome| !is_too_old(outcome)).unwrap_or(first)
}

/// The same by a client that is connected.
pub(crate) fn command_by<T: DeserializeOwned>(
    client: &BlockingClient,
    command: &AdminRequest,
) -> Result<T, Failure> {
    let reply = client
        .admin(command.name(), &command.arguments(), None)
        .map_err(|error| command_failure(command, error))?;
    parse(&reply)
        .map_err(|failure| if command.changes() { failure.after_change() } else { failure })
}

/// Parses a document that a node sent.
pub(crate) fn parse<T: DeserializeOwned>(reply: &str) -> Result<T, Failure> {
    serde_json::from_str(reply).map_err(|error| {
        let message = format!("cannot parse the node's response: {error}");
        Failure::new(Exit::Unreachable, message)
    })
}

fn command_failure(command: &AdminRequest, error: Error) -> Failure {
    let cause = compat::cause_of(&error);
    let (exit, message) = match error {
        Error::Refused { status: Status::FAILED, message, .. } => (Exit::Negative, message),
        Error::Refused { message, .. } if cause == Cause::UnknownArgument => {
            (Exit::Usage, format!("{message}; the node may run an older version, so upgrade it"))
        }
        Error::Refused { status: Status::BAD_REQUEST, message, .. } => (Exit::Usage, message),
        _ if cause == Cause::UnknownCommand => {
            let advice = "the node runs an older version; upgrade it, or use --addr to connect to an \
                 upgraded node";
            (exit_of(&error), format!("{error}: {advice}"))
        }
        // A read-only command has no effect, even if its reply is lost.
        Error::MayBeApplied { message, .. } if !command.changes() => (Exit::Unreachable, message),
        _ => return failure(error),
    };
    Failure { exit, cause, message }
}

/// Converts an error of the client driver.
pub(crate) fn failure(error: Error) -> Failure {
    let cause = compat::cause_of(&error);
    let advice = match cause {
        Cause::LoginRefused { has_advice: false } => {
            "; set ANNULUS_LOGIN to a valid login, or save one with `annulus login`"
        }
        Cause::Unreachable { has_closed_port: true, .. } => {
            "; start a node with `annulus serve`, or use --addr to connect to a running node"
        }
        _ => "",
    };
    let message = match (&error, cause) {
        _ if let Some(address) = compat::closing_node(&error) => format!(
            "the node at {address} does not serve clients yet; try again if it has just started. If its cluster is new, \
             run `annulus init` on the first host in `join`. Otherwise, its log shows whether it is waiting to join, \
             needs `annulus init --replace` after the loss of its data, or cannot store metadata"
        ),
        (Error::Unreachable { what }, Cause::LoginRefused { .. }) => {
            format!("login refused: {what}{advice}")
        }
        _ => format!("{error}{advice}"),
    };
    Failure { exit: exit_of(&error), cause, message }
}

/// Whether a rate limit of the namespace has refused the request. If so, waits until it is worth another attempt.
#[expect(clippy::disallowed_methods, reason = "a tool may sleep; no shard runs here")]
pub(crate) fn waits_for_quota(error: &Error) -> bool {
    let Error::NotStarted { status: Status::RATE_LIMITED, retry_after, .. } = error else {
        return false;
    };
    // The limit may be raised in the meantime.
    std::thread::sleep((*retry_after).min(Duration::from_secs(1)));
    true
}

/// The exit code for an error of the client driver.
pub(crate) fn exit_of(error: &Error) -> Exit {
    match error {
        Error::Unreachable { .. } | Error::Protocol { .. } => Exit::Unreachable,
        Error::NotStarted { .. } | Error::Refused { .. } | Error::NoNamespace { .. } => {
            Exit::NotStarted
        }
        Error::MayBeApplied { .. } => Exit::MayBeApplied,
        Error::ConditionFailed { .. } | Error::Siblings { .. } => Exit::Negative,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_net::wire::{Class, Version};

    fn refused(status: Status, detail: u64) -> Error {
        Error::Refused { status, detail, message: "because".into() }
    }

    #[test]
    fn exit_codes_match_the_error_class() {
        let not_started = |status| Error::NotStarted {
            status,
            retry_after: Duration::ZERO,
            message: String::new(),
        };
        let may_be =
            Error::MayBeApplied { acks: 0, primary: 0, durable: 0, message: String::new() };
        let condition = Error::ConditionFailed { current: Version::default(), context: None };
        for (error, exit) in [
            (Error::Unreachable { what: String::new() }, 3),
            (not_started(Status::BUSY), 4),
            (not_started(Status::FULL), 4),
            (refused(Status::TOO_BIG, 9), 4),
            (refused(Status::BAD_CONTEXT, 0), 4),
            (Error::NoNamespace { name: "x".into() }, 4),
            (may_be, 5),
            (condition, 1),
            (Error::Siblings { count: 2 }, 1),
        ] {
            let class = error.class();
            let may_retry = matches!(error, Error::NotStarted { .. });
            let failure = failure(error);
            let found = failure.code(None);
            assert_eq!(found, exit);
            assert_eq!(failure.code(Some(75)), if may_retry { 75 } else { exit });
            assert_eq!(found == 5, class == Class::MayBeApplied);
        }
    }

    #[test]
    fn refused_login_is_not_reported_as_an_unreachable_node() {
        let what = "db:7301: the server refused the connection: DENIED: wrong secret".to_owned();
        let failure = failure(Error::Unreachable { what });
        assert!(failure.message.starts_with("login refused: db:7301"), "{}", failure.message);
        assert_eq!(failure.exit, Exit::Unreachable);
    }

    #[test]
    fn addresses_allow_whitespace_and_missing_ports() {
        let list = |text: &str| addresses(&text.split(',').map(str::to_owned).collect::<Vec<_>>());
        let found = list("127.0.0.1:1, db ,[::1], [::1]:5,").unwrap();
        assert_eq!(found, ["127.0.0.1:1", "db:7301", "[::1]:7301", "[::1]:5"]);
        for wrong in ["", " , ", "a:b", "http://a:1"] {
            let failure = list(wrong).unwrap_err();
            assert!(failure.exit == Exit::Usage && failure.message.contains("--addr"), "{wrong}");
        }
    }

    #[test]
    fn unknown_command_is_sent_to_the_other_addresses_until_a_node_knows_it() {
        let run = |list: &str| {
            let (addresses, mut tried) =
                (list.split(',').map(str::to_owned).collect::<Vec<_>>(), 0);
            let outcome = on_upgraded_node(&addresses, |addresses| {
                tried += 1;
                match addresses[0].as_str() {
                    "down" => Err(Failure::new(Exit::Unreachable, "down")),
                    "old" => {
                        Ok(Err(Failure { cause: Cause::UnknownCommand, ..Failure::usage("old") }))
                    }
                    "lost" => Ok(Err(Failure::new(Exit::MayBeApplied, "lost"))),
                    _ => Ok(Ok("new".to_owned())),
                }
            });
            (outcome.unwrap_or_else(|failure| failure.message), tried)
        };
        for (list, outcome, tried) in [
            ("new,old", "new", 1),
            ("old", "old", 1),
            ("old,down", "old", 3),
            ("old,down,new,new", "new", 4),
            ("old,lost,new", "lost", 3),
        ] {
            assert_eq!(run(list), (outcome.to_owned(), tried), "{list}");
        }
    }

    #[test]
    fn commands_distinguish_absence_from_invalid_input() {
        let fail = |error| command_failure(&AdminRequest::Stats, error).exit;
        assert_eq!(fail(refused(Status::FAILED, 0)), Exit::Negative);
        assert_eq!(fail(refused(Status::DENIED, 0)), Exit::NotStarted);
        assert_eq!(fail(refused(Status::BAD_REQUEST, 0)), Exit::Usage);
    }
}

//! Finds out what a running source consists of: it logs in, and lists the primaries and their databases.
//!
//! Invariant: only commands that read are sent. If a permission is missing, the result either is complete or comes
//! with a [`Notice`].

use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStringExt as _;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;

use crate::cli::arguments::RedisSourceArguments;
use crate::cli::import::migrate::entry::Notice;
use crate::cli::import::migrate::live::address::{Endpoint, SourceUrl};
use crate::cli::import::migrate::live::connection::{Connection, Reply, invalid_reply, tls_config};
use crate::cli::import::migrate::live::reply_error::{ReplyError, ReplyErrorKind};
use crate::cli::{Exit, Failure};

/// The variable with the source's password, if the URL has none.
const PASSWORD_VARIABLE: &str = "ANNULUS_SOURCE_PASSWORD";
/// Number of slots of a Redis Cluster.
const SLOTS: u64 = 16_384;
/// Number of databases that are tried. A proxy may accept any number.
const DATABASES_MAX: u64 = 4096;

/// Why a request to the source failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum SourceError {
    #[error("{}", describe(.0))]
    Io(#[from] io::Error),
    #[error(
        "the login was refused ({0}); set the password in {PASSWORD_VARIABLE}, and the user in the URL, as in redis://USER@HOST"
    )]
    Login(String),
    #[error("{command} was refused: {error}")]
    Refused { command: &'static str, error: ReplyError },
    #[error("it is a Sentinel; use the address of the primary, which `SENTINEL MASTERS` lists")]
    Sentinel,
}

impl SourceError {
    /// The error for a reply that this command does not have when it succeeds.
    pub(super) fn of_reply(command: &'static str, reply: Reply) -> SourceError {
        match reply {
            Reply::Error(error) if error.kind() == ReplyErrorKind::LoginRequired => {
                SourceError::Login(error.0)
            }
            Reply::Error(error) => SourceError::Refused { command, error },
            _ => invalid_reply().into(),
        }
    }

    pub(super) fn into_failure(self, endpoint: &Endpoint) -> Failure {
        let exit = match self {
            SourceError::Io(_) | SourceError::Login(_) => Exit::Unreachable,
            SourceError::Refused { .. } => Exit::NotStarted,
            SourceError::Sentinel => Exit::Usage,
        };
        Failure::new(exit, format!("cannot copy from the Redis server {endpoint}: {self}"))
    }
}

fn describe(error: &io::Error) -> String {
    const SCHEME: &str = "check that it is running, and that the URL starts with rediss:// if and \
                          only if the port uses TLS";
    match (error.kind(), error.get_ref().and_then(|inner| inner.downcast_ref())) {
        (_, Some(rustls::Error::InvalidCertificate(_))) => {
            format!("{error}; check the host name, and pass the authority with --source-tls-ca")
        }
        (_, Some(rustls::Error::AlertReceived(_))) => format!(
            "{error}; if it requires a client certificate, pass --source-tls-cert and \
             --source-tls-key"
        ),
        (ErrorKind::WouldBlock | ErrorKind::TimedOut, _) => {
            format!("no reply within the timeout; {SCHEME}")
        }
        (ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe, _) => {
            format!("it closed the connection; {SCHEME}")
        }
        _ => error.to_string(),
    }
}

/// Opens connections to the source and to the other nodes of its cluster.
pub(crate) struct Dialer {
    url: SourceUrl,
    tls: Option<Arc<ClientConfig>>,
    timeout: Duration,
}

impl Dialer {
    pub(crate) fn new(
        mut url: SourceUrl,
        arguments: &RedisSourceArguments,
        timeout: Duration,
    ) -> Result<Dialer, Failure> {
        if !url.uses_tls && arguments.has_tls_option() {
            return Err(Failure::usage("the --source-tls options require a rediss:// URL"));
        }
        let variable = std::env::var_os(PASSWORD_VARIABLE).filter(|it| !it.is_empty());
        url.password = url.password.or(variable.map(|it| it.into_vec()));
        let tls = url.uses_tls.then(|| tls_config(arguments)).transpose()?;
        Ok(Dialer { url, tls, timeout })
    }

    /// The server that the URL names.
    pub(super) fn endpoint(&self) -> &Endpoint {
        &self.url.endpoint
    }

    pub(super) fn connect(&self, endpoint: &Endpoint) -> Result<Connection, SourceError> {
        let mut connection = Connection::open(endpoint, self.tls.as_ref(), self.timeout)?;
        let reply = match (&self.url.user, &self.url.password) {
            (None, None) => return Ok(connection),
            (None, Some(password)) => connection.call(&[b"AUTH", password])?,
            (Some(user), password) => {
                connection.call(&[b"AUTH", user, password.as_deref().unwrap_or_default()])?
            }
        };
        match reply {
            // A server without AUTH repeats the arguments in its error.
            Reply::Error(error) if error.kind() == ReplyErrorKind::UnknownCommand => {
                Err(SourceError::Login("the server does not support AUTH".to_owned()))
            }
            Reply::Error(error) => Err(SourceError::Login(error.0)),
            _ => Ok(connection),
        }
    }
}

/// A range of slots of a Redis Cluster, with its primary.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SlotRange {
    first: u64,
    last: u64,
    pub(super) primary: Endpoint,
}

/// Checks the server that the URL names. Returns the sorted slot ranges if it belongs to a Redis Cluster.
pub(super) fn examine(
    dialer: &Dialer,
    notices: &mut Vec<Notice>,
) -> Result<Option<Vec<SlotRange>>, SourceError> {
    let mut connection = dialer.connect(dialer.endpoint())?;
    // HELLO needs no permission. Servers before Redis 6 do not have it.
    let hello = match connection.call(&[b"HELLO", b"2"])? {
        Reply::Array(pairs) => pairs,
        Reply::Error(error) if error.kind() == ReplyErrorKind::LoginRequired => {
            return Err(SourceError::Login("the server requires a password".to_owned()));
        }
        _ => Vec::new(),
    };
    let property = |name: &[u8]| {
        hello.chunks(2).find_map(|pair| match pair {
            [Reply::Text(key), Reply::Text(value)] if key == name => Some(value.as_slice()),
            _ => None,
        })
    };
    let mode = property(b"mode");
    if mode == Some(b"sentinel") {
        return Err(SourceError::Sentinel);
    }
    if mode != Some(b"standalone") {
        match connection.call(&[b"CLUSTER", b"SLOTS"])? {
            Reply::Array(ranges) => {
                let ranges = ranges.iter().map(|range| slot_range(range, dialer.endpoint()));
                let mut ranges = ranges.collect::<Option<Vec<_>>>().ok_or_else(invalid_reply)?;
                ranges.sort();
                let assigned: u64 = ranges.iter().map(|range| range.last - range.first + 1).sum();
                notices
                    .extend((assigned < SLOTS).then(|| Notice::UnassignedSlots(SLOTS - assigned)));
                return Ok(Some(ranges));
            }
            reply if mode.is_some() => return Err(SourceError::of_reply("CLUSTER SLOTS", reply)),
            _ => {}
        }
    }
    let info = info(&mut connection, &[b"INFO", b"replication"])?;
    if info.contains("_link_status:down") {
        notices.push(Notice::DisconnectedReplica);
    } else if info.contains("_link_status:") || property(b"role") == Some(b"replica") {
        notices.push(Notice::Replica);
    }
    Ok(None)
}

/// The reply to an `INFO` command; empty if the server refuses it.
pub(super) fn info(connection: &mut Connection, words: &[&[u8]]) -> io::Result<String> {
    Ok(match connection.call(words)? {
        Reply::Text(text) => String::from_utf8_lossy(&text).into_owned(),
        _ => String::new(),
    })
}

fn slot_range(reply: &Reply, seed: &Endpoint) -> Option<SlotRange> {
    let Reply::Array(parts) = reply else { return None };
    let [Reply::Integer(first), Reply::Integer(last), Reply::Array(node), ..] = parts.as_slice()
    else {
        return None;
    };
    let [host, Reply::Integer(port), ..] = node.as_slice() else { return None };
    let port = u16::try_from(*port).ok()?;
    let primary = match (host, seed) {
        (Reply::Text(host), _) if !host.is_empty() => {
            Endpoint::Tcp { host: String::from_utf8(host.clone()).ok()?, port }
        }
        // A node without an address is reached by the same host as the node that replied.
        (_, Endpoint::Tcp { host, .. }) => Endpoint::Tcp { host: host.clone(), port },
        (_, Endpoint::Unix(_)) => seed.clone(),
    };
    let (first, last) = (u64::try_from(*first).ok()?, u64::try_from(*last).ok()?);
    (first <= last && last < SLOTS).then_some(SlotRange { first, last, primary })
}

/// Selects a database on a new connection, or a higher one than before.
pub(super) fn select(connection: &mut Connection, database: u64) -> Result<(), SourceError> {
    // Database 0 needs no permission for SELECT.
    if database == 0 {
        return Ok(());
    }
    match connection.call(&[b"SELECT", database.to_string().as_bytes()])? {
        Reply::Text(_) => Ok(()),
        reply => Err(SourceError::of_reply("SELECT", reply)),
    }
}

/// The databases of a server that may contain keys, each with its number of keys, or 0 if that is unknown.
/// `wanted` is ascending; if it is empty, all databases are wanted.
pub(super) fn databases(
    connection: &mut Connection,
    wanted: &[u64],
    notices: &mut Vec<Notice>,
) -> Result<Vec<(u64, u64)>, SourceError> {
    let all: Vec<u64> = (0..=DATABASES_MAX).collect();
    let mut found = Vec::new();
    for &database in if wanted.is_empty() { all.as_slice() } else { wanted } {
        match select(connection, database) {
            Err(SourceError::Refused { error, .. }) if wanted.is_empty() => {
                if error.kind() != ReplyErrorKind::NoDatabase {
                    notices.push(Notice::HiddenDatabases { database, error: error.0 });
                }
                break;
            }
            Ok(()) if wanted.is_empty() && database == DATABASES_MAX => {
                let error = "the server has too many".to_owned();
                notices.push(Notice::HiddenDatabases { database, error });
                break;
            }
            selected => selected?,
        }
        match connection.call(&[b"DBSIZE"])? {
            Reply::Integer(0) => {}
            Reply::Integer(count) => found.push((database, count.unsigned_abs())),
            _ => found.push((database, 0)),
        }
    }
    Ok(found)
}

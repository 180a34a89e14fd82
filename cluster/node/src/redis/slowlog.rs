//! SLOWLOG: the newest slow requests of this node, in the form of Redis.
//!
//! Invariant: it requires the permissions of the admin command `slow`, and shows the same keys, escaped.

use std::net::{Ipv4Addr, SocketAddr};

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::User;
use annulus_redis::number::parse_integer;
use annulus_redis::reply::Reply;
use annulus_redis::request::Arguments;

use crate::commands::{AdminRequest, NewestRequest, SLOW_ROWS_MAX, SlowQuery};
use crate::context::done::Done;
use crate::context::{Context, TaskOwner};
use crate::delivery::answer::Origin;
use crate::frontend::access::readable_namespaces;

/// The entries that GET returns without a count, as in Redis.
const COUNT_DEFAULT: usize = 10;

/// A subcommand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Slowlog {
    Get(usize),
    Len,
    Reset,
}

/// Why SLOWLOG is refused. The text of each error is its reply.
#[derive(Debug, thiserror::Error)]
pub(super) enum SlowlogError {
    #[error(
        "ERR unknown subcommand or wrong number of arguments for 'slowlog': use GET, LEN or RESET"
    )]
    Subcommand,
    #[error("ERR count should be greater than or equal to -1")]
    Count,
}

impl Slowlog {
    pub(super) fn parse(arguments: Arguments<'_>) -> Result<Slowlog, SlowlogError> {
        match (arguments.get(1).to_ascii_lowercase().as_slice(), arguments.len()) {
            (b"get", 2) => Ok(Slowlog::Get(COUNT_DEFAULT)),
            (b"get", 3) => match parse_integer(arguments.get(2)) {
                Some(count @ -1..) => Ok(Slowlog::Get(count.try_into().unwrap_or(usize::MAX))),
                _ => Err(SlowlogError::Count),
            },
            (b"len", 2) => Ok(Slowlog::Len),
            (b"reset", 2) => Ok(Slowlog::Reset),
            _ => Err(SlowlogError::Subcommand),
        }
    }

    fn query(self) -> SlowQuery {
        let reset = self == Slowlog::Reset;
        SlowQuery { limit: Some(SLOW_ROWS_MAX), reset, ..SlowQuery::default() }
    }

    /// The admin command whose permissions it requires.
    pub(super) fn command(self) -> AdminRequest {
        AdminRequest::Slow(self.query())
    }

    /// Collects the logs of the shards, and answers `origin` with the encoded reply.
    pub(super) fn begin<D: Disk, R: Runtime>(
        self,
        cx: &Context<D, R>,
        user: Option<&User>,
        origin: Origin,
    ) {
        let query = SlowQuery { readable: readable_namespaces(&cx.schema, user), ..self.query() };
        let log = cx.slow_log_of_node(&query);
        cx.spawn_as(TaskOwner::Client, "slow log", async move {
            let requests = log.await.newest;
            let mut out = Vec::new();
            // These types are the same in both versions of the protocol.
            let reply = &mut Reply { out: &mut out, is_resp3: false };
            match self {
                Slowlog::Get(count) => {
                    reply.array(count.min(requests.len()));
                    requests.iter().take(count).for_each(|it| write_entry(it, &query, reply));
                }
                Slowlog::Len => reply.count(requests.len()),
                Slowlog::Reset => reply.simple("OK"),
            }
            Done::Admin { origin, reply: Ok(out) }
        });
    }
}

fn write_entry(request: &NewestRequest, query: &SlowQuery, reply: &mut Reply<'_>) {
    reply.array(6);
    for number in [request.id, request.ended_unix_us / 1_000_000, request.duration_us] {
        reply.integer(number.try_into().unwrap_or(i64::MAX));
    }
    let shows_key =
        request.key_size > 0 && request.ns.as_ref().is_some_and(|ns| query.readable.contains(ns));
    reply.array(1 + usize::from(shows_key));
    let command = match request.command {
        "put" => "set",
        "delete" => "del",
        "script" => "eval",
        other => other,
    };
    reply.bulk(command.to_ascii_uppercase().as_bytes());
    if shows_key {
        let more = match request.key_size - request.key_prefix.len() {
            0 => String::new(),
            size => format!("... ({size} more bytes)"),
        };
        reply.bulk(format!("{}{more}", request.key_prefix.escape_ascii()).as_bytes());
    }
    // Clients split this at its last colon. The port is 0, as in CLIENT LIST.
    let address = SocketAddr::new(request.address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), 0);
    reply.bulk(address.to_string().as_bytes());
    reply.bulk(&request.client_name);
}

//! CLIENT TRACKING, with which a client asks to be notified when keys in its own cache change. Annulus tracks no keys.
//!
//! | mode | what keeps the client's cache empty |
//! | --- | --- |
//! | `OPTIN` in RESP3, as in rueidis | An invalidation directly follows the reply to each cached read. |
//! | the default | The mode is refused, because no read could succeed in it. |
//! | any other | Cached reads are refused. Lettuce would handle an invalidation before it stores the reply. |
//! | `BCAST` in RESP3 | Also, all keys are invalidated periodically, because the client may read on other connections. |
//!
//! Invariant: every read that Redis would track is refused or invalidated. No invalidation interrupts the reply to EXEC.

use annulus_redis::internal::lookup::{self, TableEntry};
use annulus_redis::number::parse_integer;
use annulus_redis::reply::Reply;
use annulus_redis::request::{Arguments, OwnedArguments};
use annulus_redis::table::Class;

use crate::redis::input::SHORT;

pub(crate) const NOT_CACHEABLE: &str = "ERR cannot track this read: Annulus does not support client-side caching; \
    turn off the client's cache, or use CLIENT TRACKING ON OPTIN with RESP3";
pub(crate) const TURNED_OFF: &str = "ERR unknown subcommand 'TRACKING': this node runs with `redis-tracking` false; turn off the client's cache";
const CANNOT_TRACK_ALL: &str = "ERR cannot track all reads: Annulus does not support client-side caching; turn off the \
    client's cache, or use CLIENT TRACKING ON OPTIN with RESP3";
const SYNTAX: &str = "ERR syntax error";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    OptIn,
    OptOut,
    Broadcast,
}

/// The state of a connection that has turned tracking on.
#[derive(Debug)]
pub(crate) struct KeyTracking {
    mode: Mode,
    /// The ID of the connection that should receive the invalidations, or 0.
    redirect: i64,
    prefixes: OwnedArguments,
    /// CLIENT CACHING has reversed the mode for the next command or transaction.
    is_reversed: bool,
    /// The keys of the next invalidation.
    keys: OwnedArguments,
    invalidates_all: bool,
}

/// Runs `CLIENT TRACKING ON|OFF [option ...]`. Returns the text of an error.
pub(crate) fn configure(
    state: &mut Option<Box<KeyTracking>>,
    arguments: Arguments<'_>,
) -> Result<(), &'static str> {
    let (mut mode, mut redirect, mut prefixes) = (None, 0, OwnedArguments::default());
    state.iter().flat_map(|old| old.prefixes.as_ref().iter()).for_each(|it| prefixes.push(it));
    let mut options = arguments.from(3).iter();
    while let Some(option) = options.next() {
        match (option.to_ascii_uppercase().as_slice(), mode) {
            (b"OPTIN", None) => mode = Some(Mode::OptIn),
            (b"OPTOUT", None) => mode = Some(Mode::OptOut),
            (b"BCAST", None) => mode = Some(Mode::Broadcast),
            (b"REDIRECT", _) => redirect = options.next().and_then(parse_integer).ok_or(SYNTAX)?,
            (b"PREFIX", _) => prefixes.push(options.next().ok_or(SYNTAX)?),
            (b"NOLOOP", _) => {}
            _ => return Err(SYNTAX),
        }
        if is_too_long(&prefixes) {
            return Err("ERR too many prefixes to track: use fewer or shorter ones");
        }
    }
    *state = match arguments.get(2).to_ascii_uppercase().as_slice() {
        b"OFF" => None,
        b"ON" if state.as_ref().is_some_and(|old| Some(old.mode) != mode) => {
            return Err("ERR cannot change the tracking mode: send CLIENT TRACKING OFF first");
        }
        b"ON" if mode != Some(Mode::Broadcast) && !prefixes.as_ref().is_empty() => {
            return Err("ERR PREFIX option requires BCAST mode to be enabled");
        }
        // The client may read on connections that do not track, so no read could be refused.
        b"ON" if mode == Some(Mode::Broadcast) && redirect != 0 => {
            return Err("ERR cannot redirect invalidations: use BCAST in RESP3 without REDIRECT");
        }
        b"ON" => Some(Box::new(KeyTracking {
            mode: mode.ok_or(CANNOT_TRACK_ALL)?,
            redirect,
            prefixes,
            is_reversed: false,
            keys: OwnedArguments::default(),
            invalidates_all: false,
        })),
        _ => return Err(SYNTAX),
    };
    Ok(())
}

/// Runs `CLIENT CACHING YES|NO`. Returns the text of an error.
pub(crate) fn set_caching(
    state: Option<&mut KeyTracking>,
    choice: &[u8],
) -> Result<(), &'static str> {
    let mode = match choice.to_ascii_uppercase().as_slice() {
        b"YES" => Mode::OptIn,
        b"NO" => Mode::OptOut,
        _ => return Err(SYNTAX),
    };
    let error = "ERR CLIENT CACHING YES requires tracking in OPTIN mode, and NO requires OPTOUT";
    state.filter(|it| it.mode == mode).ok_or(error)?.is_reversed = true;
    Ok(())
}

/// The reply to CLIENT GETREDIR.
pub(crate) fn redirect_of(state: Option<&KeyTracking>) -> i64 {
    state.map_or(-1, |it| it.redirect)
}

/// Replies to CLIENT TRACKINGINFO.
pub(crate) fn describe(state: Option<&KeyTracking>, reply: &mut Reply<'_>) {
    let flags: &[&str] = match state.map(|it| it.mode) {
        None => &["off"],
        Some(Mode::OptIn) => &["on", "optin"],
        Some(Mode::OptOut) => &["on", "optout"],
        Some(Mode::Broadcast) => &["on", "bcast"],
    };
    reply.map(3);
    reply.bulk(b"flags");
    reply.array(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"redirect");
    reply.integer(redirect_of(state));
    reply.bulk(b"prefixes");
    list(state.map_or(&OwnedArguments::default(), |it| &it.prefixes), reply);
}

impl KeyTracking {
    pub(crate) fn is_broadcast(&self) -> bool {
        self.mode == Mode::Broadcast
    }

    /// Whether the command must be refused with [`NOT_CACHEABLE`].
    pub(crate) fn refuses(&self, arguments: Arguments<'_>, is_resp3: bool) -> bool {
        let prefixes = self.prefixes.as_ref();
        let is_tracked =
            |key: &[u8]| prefixes.is_empty() || prefixes.iter().any(|it| key.starts_with(it));
        let can_invalidate = self.mode == Mode::OptIn && is_resp3 && self.redirect == 0;
        !can_invalidate && self.is_caching() && read_keys(arguments).any(is_tracked)
    }

    /// Notes a command that has begun or was queued.
    pub(crate) fn note(&mut self, arguments: Arguments<'_>) {
        if self.mode == Mode::OptIn && self.is_caching() {
            for key in read_keys(arguments) {
                self.invalidates_all |= is_too_long(&self.keys) || key.len() > SHORT;
                if !self.invalidates_all {
                    self.keys.push(key);
                }
            }
        }
    }

    /// Ends the effect of CLIENT CACHING.
    pub(crate) fn end_command(&mut self) {
        self.is_reversed = false;
    }

    pub(crate) fn invalidate_all(&mut self) {
        self.invalidates_all = true;
    }

    pub(crate) fn has_invalidation(&self) -> bool {
        self.invalidates_all || !self.keys.as_ref().is_empty()
    }

    /// Appends the push message, which RESP2 lacks.
    pub(crate) fn push_invalidation(&mut self, reply: &mut Reply<'_>) {
        let (keys, is_all) =
            (std::mem::take(&mut self.keys), std::mem::take(&mut self.invalidates_all));
        if reply.is_resp3 && self.redirect == 0 {
            reply.out.extend_from_slice(b">2\r\n");
            reply.bulk(b"invalidate");
            if is_all { reply.null() } else { list(&keys, reply) }
        }
    }

    fn is_caching(&self) -> bool {
        (self.mode == Mode::OptIn) == self.is_reversed
    }
}

/// The keys of a read or a script.
fn read_keys(arguments: Arguments<'_>) -> impl Iterator<Item = &[u8]> {
    let reads = |row: &TableEntry| {
        !row.writes() && row.plain().is_none_or(|it| it.class != Class::Connection)
    };
    let row = lookup::find(arguments.get(0)).filter(reads);
    row.into_iter().flat_map(move |it| it.keys(arguments)).map(move |at| arguments.get(at))
}

/// Whether the names need more memory than a connection may use without a charge.
fn is_too_long(names: &OwnedArguments) -> bool {
    names.size() + 64 * names.as_ref().len() > SHORT
}

fn list(names: &OwnedArguments, reply: &mut Reply<'_>) {
    reply.array(names.as_ref().len());
    names.as_ref().iter().for_each(|name| reply.bulk(name));
}

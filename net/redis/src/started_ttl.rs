//! Distinguishes a TTL that a command starts, as `EXPIRE` does, from an expiry time that it names or keeps.

use crate::expiry::Unit;
use crate::request::Arguments;

/// The end of the last TTL that some commands have started, in milliseconds since 2024-01-01.
#[derive(Clone, Copy, Debug, Default)]
pub struct StartedTtl(Option<u64>);

impl StartedTtl {
    /// A command has left the key with this expiry time.
    #[inline]
    pub fn note(&mut self, arguments: Arguments<'_>, now_ms: u64, expiry_ms: u64) {
        if expiry_ms != 0 && starts_ttl(arguments, now_ms, expiry_ms) {
            self.0 = Some(expiry_ms);
        }
    }

    /// The default TTL of the database was started.
    pub fn note_default(&mut self, expiry_ms: u64) {
        self.0 = Some(expiry_ms);
    }

    /// Whether a TTL was started that ends at this time.
    #[inline]
    pub fn ends_at(self, expiry_ms: u64) -> bool {
        self.0 == Some(expiry_ms)
    }

    /// Adds what later commands have started.
    pub fn extend(&mut self, later: StartedTtl) {
        self.0 = later.0.or(self.0);
    }
}

/// The time at which a command runs. If it names an expiry time that only this node's clock may have reached, it runs
/// before that time. It then stores the value instead of deleting it, and the clocks of a majority end it.
#[inline]
pub fn before_named_time(arguments: Arguments<'_>, horizon_ms: u64, now_ms: u64) -> u64 {
    let named = time_argument(arguments).filter(|(unit, _)| unit.is_moment);
    match named.and_then(|(unit, time)| unit.moment(time, now_ms).ok()) {
        Some(named_ms) if named_ms > horizon_ms.max(1) => now_ms.min(named_ms - 1),
        _ => now_ms,
    }
}

/// Whether the command names a TTL that ends at `expiry_ms`.
fn starts_ttl(arguments: Arguments<'_>, now_ms: u64, expiry_ms: u64) -> bool {
    time_argument(arguments)
        .is_some_and(|(unit, time)| !unit.is_moment && unit.moment(time, now_ms) == Ok(expiry_ms))
}

/// The argument with the TTL or the expiry time that a command sets.
fn time_argument(arguments: Arguments<'_>) -> Option<(Unit, &[u8])> {
    let is = |at: usize, name: &str| arguments.get(at).eq_ignore_ascii_case(name.as_bytes());
    let last_option = |first: usize| {
        let mut options = (first..arguments.len().saturating_sub(1)).rev();
        options.find_map(|at| Some((Unit::of_option(arguments.get(at))?, arguments.get(at + 1))))
    };
    let (is_seconds, is_moment) = match () {
        () if arguments.len() < 3 => return None,
        () if is(0, "set") => return last_option(3),
        () if is(0, "getex") => return last_option(2),
        () if is(0, "expire") || is(0, "setex") => (true, false),
        () if is(0, "pexpire") || is(0, "psetex") => (false, false),
        () if is(0, "expireat") => (true, true),
        () if is(0, "pexpireat") => (false, true),
        () if is(0, "restore") => (false, (4..arguments.len()).any(|at| is(at, "absttl"))),
        () => return None,
    };
    Some((Unit { is_seconds, is_moment }, arguments.get(2)))
}

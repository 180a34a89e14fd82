//! Tells a TTL that a command starts, as `EXPIRE` does, from an expiry time that it names or keeps.
//!
//! Commands compute an expiry time from this node's clock. In a linearizable database of a cluster, the write carries
//! the TTL instead, so that its proposer can start it by the clocks of a majority.
//!
//! Invariant: an expiry time that a client has named, or that the key already had, is written unchanged.

use annulus_engine::disk::Disk;
use annulus_engine::model::NamespaceId;
use annulus_engine::runtime::Runtime;
use annulus_net::redis::expiry::Unit;
use annulus_net::redis::request::Arguments;
use annulus_net::wire::fields::Ttl;

use crate::context::Context;
use crate::metadata::namespaces::Mode;

/// The end of the last TTL that some commands have started, in milliseconds since 2024-01-01.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StartedTtl(Option<u64>);

impl StartedTtl {
    /// A command has left the key with this expiry time.
    #[inline]
    pub(crate) fn note(&mut self, arguments: Arguments<'_>, now_ms: u64, expiry_ms: u64) {
        if expiry_ms != 0 && starts_ttl(arguments, now_ms, expiry_ms) {
            self.0 = Some(expiry_ms);
        }
    }

    /// The default TTL of the database was started.
    pub(crate) fn note_default(&mut self, expiry_ms: u64) {
        self.0 = Some(expiry_ms);
    }

    /// Adds what later commands have started.
    pub(crate) fn extend(&mut self, later: StartedTtl) {
        self.0 = later.0.or(self.0);
    }

    /// The TTL that the write of a key with this expiry time carries, or 0 if it carries the time.
    #[inline]
    pub(crate) fn ttl_ms<D: Disk, R: Runtime>(
        self,
        cx: &Context<D, R>,
        namespace: NamespaceId,
        now_ms: u64,
        expiry_ms: u64,
    ) -> u64 {
        let is_carried = self.0 == Some(expiry_ms)
            && !cx.network.topology.is_alone()
            && cx.schema.resolve(namespace).is_some_and(|it| it.mode == Mode::Linearizable);
        if is_carried { expiry_ms.saturating_sub(now_ms) } else { 0 }
    }
}

/// What a put carries, given the result of [`StartedTtl::ttl_ms`].
#[inline]
pub(crate) fn of_put(expiry_ms: u64, ttl_ms: u64) -> Ttl {
    match (expiry_ms, ttl_ms) {
        (0, _) => Ttl::Never,
        (_, 0) => Ttl::At(expiry_ms),
        _ => Ttl::Millis(ttl_ms),
    }
}

/// The time at which a command runs. If it names an expiry time that only this node's clock may have reached, it runs
/// before that time. It then stores the value instead of deleting it, and the clocks of a majority end it.
#[inline]
pub(crate) fn before_named_time(arguments: Arguments<'_>, horizon_ms: u64, now_ms: u64) -> u64 {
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

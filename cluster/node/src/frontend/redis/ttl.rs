//! Tells a TTL that a command starts, as `EXPIRE` does, from an expiry time that it names or keeps.
//!
//! Commands compute an expiry time from this node's clock. In a linearizable database of a cluster, the write carries
//! the TTL instead, so that its proposer can start it by the clocks of a majority.
//!
//! Invariant: an expiry time that a client has named, or that the key already had, is written unchanged.

use annulus_engine::disk::Disk;
use annulus_engine::model::NamespaceId;
use annulus_engine::runtime::Runtime;
use annulus_net::redis::change::Entry;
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
    pub(super) fn note(&mut self, arguments: Arguments<'_>, now_ms: u64, expiry_ms: u64) {
        if expiry_ms != 0 && starts_ttl(arguments, now_ms, expiry_ms) {
            self.0 = Some(expiry_ms);
        }
    }

    /// The default TTL of the database was started.
    pub(super) fn note_default(&mut self, expiry_ms: u64) {
        self.0 = Some(expiry_ms);
    }

    /// Adds what later commands have started.
    pub(super) fn extend(&mut self, later: StartedTtl) {
        self.0 = later.0.or(self.0);
    }

    /// The TTL that the write of a key with this expiry time carries, or 0 if it carries the time.
    #[inline]
    pub(super) fn ttl_ms<D: Disk, R: Runtime>(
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
pub(super) fn of_put(expiry_ms: u64, ttl_ms: u64) -> Ttl {
    match (expiry_ms, ttl_ms) {
        (0, _) => Ttl::Never,
        (_, 0) => Ttl::At(expiry_ms),
        _ => Ttl::Millis(ttl_ms),
    }
}

/// The time at which commands change a value that was found live. By a later one, they would delete the value, although
/// only this node's clock may have reached its expiry time.
#[inline]
pub(super) fn while_live(entry: &Entry, now_ms: u64) -> u64 {
    entry.expiry_ms.checked_sub(1).map_or(now_ms, |last_ms| now_ms.min(last_ms))
}

/// Whether the command names a TTL that ends at `expiry_ms`.
fn starts_ttl(arguments: Arguments<'_>, now_ms: u64, expiry_ms: u64) -> bool {
    let is = |name: &str| arguments.get(0).eq_ignore_ascii_case(name.as_bytes());
    let ends_then = |unit: Unit, at: usize| {
        !unit.is_moment
            && at < arguments.len()
            && unit.moment(arguments.get(at), now_ms) == Ok(expiry_ms)
    };
    if is("set") || is("getex") {
        return (2..arguments.len())
            .any(|at| Unit::of_option(arguments.get(at)).is_some_and(|it| ends_then(it, at + 1)));
    }
    let is_seconds = is("expire") || is("setex");
    (is_seconds || is("pexpire") || is("psetex") || is("restore"))
        && ends_then(Unit { is_seconds, is_moment: false }, 2)
}

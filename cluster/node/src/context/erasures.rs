//! Refuses the idempotency keys that may predate an *erasure*: a truncation, or the drop of a namespace with the same name.
//! It removes the records that remember writes, so a retry or hedge would be applied a second time.
//!
//! A write is made only if its key is at most [`LEAD_US_MAX`] ahead of a replica's clock. Soon after a shard has learned of
//! an erasure, no node makes a write under the old ID any more. The keys of all earlier writes are therefore below that time
//! plus [`MARGIN_US`]. The first attempts of new writes within the margin are refused too, and are sent again without a key.
//!
//! The rule needs nothing from other nodes. A node that was down or has joined learns of the erasure later, and so refuses
//! more. A node that starts knows when it stored its schema.
//!
//! Invariant: a limit follows a correction of the wall clock forwards, but never backwards.

use annulus_cluster::linearizable::once::{COPIES_US, LEAD_US_MAX, is_early};
use annulus_engine::disk::Disk;
use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::model::{Instant, NamespaceId, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::OnceId;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::metadata::namespaces::{Mode, Namespace, Schema};
use crate::timeouts::SWITCH_FAR_NANOS;

/// The lead of a key, the offset of the clock that has admitted it, and the time for which another replica may still serve
/// the old ID to a node that this one has stopped waiting for. In microseconds.
const MARGIN_US: u64 = LEAD_US_MAX + CLOCK_OFFSET_MAX_US + SWITCH_FAR_NANOS / 1000;
/// From the adoption of a schema until it is stored and its switches have ended, at most, in microseconds.
const ADOPTION_US_MAX: u64 = 60_000_000;

/// The namespaces whose earlier records an erasure may have removed.
#[derive(Debug, PartialEq, Eq)]
enum Scope {
    Name(String),
    /// Namespaces with IDs from this serial on were dropped before this shard learned their names.
    DroppedFrom(u32),
}

#[derive(Debug)]
struct Erasure {
    scope: Scope,
    noted_at: Instant,
    /// The limit is this many microseconds after `noted_at`, or before it if negative.
    margin_us: i64,
    /// The limit on the wall clock as it was at `noted_at`.
    limit_us: u64,
}

impl Erasure {
    /// How far the limit is ahead of `now`, in microseconds.
    #[inline]
    fn remaining_us(&self, now: Instant) -> i64 {
        self.margin_us.saturating_sub_unsigned(now.nanos_since(self.noted_at) / 1000)
    }

    fn concerns(&self, schema: &Schema, namespace: &Namespace) -> bool {
        match &self.scope {
            Scope::Name(name) => *name == namespace.name,
            Scope::DroppedFrom(from) => {
                schema.has_dropped(*from..schema.first_id(namespace.id).serial())
            }
        }
    }
}

/// The recent erasures of a shard, at most one for each scope.
#[derive(Debug, Default)]
pub(crate) struct Erasures(Vec<Erasure>);

impl<D: Disk, R: Runtime> Context<D, R> {
    /// Refuses a write of any mode that must not be made with this idempotency key. An erasure can change the mode.
    #[inline]
    pub(super) fn check_idempotency_key(
        &self,
        namespace: NamespaceId,
        once: OnceId,
    ) -> Result<(), Failure<'static>> {
        if self.predates_namespace(namespace, once) {
            let what = "the idempotency key may be from before the namespace was truncated or dropped, so this \
                 attempt was not applied";
            return Err(Failure::new(Status::OLD_ID, what));
        }
        // In a cluster, the proposer first compares the clocks of the replicas.
        if self.network.topology.is_alone()
            && self.is_key_early(once)
            && self.namespace(namespace)?.mode == Mode::Linearizable
        {
            let what = "the idempotency key is over 1 s ahead of the node's clock, so this attempt was not applied";
            return Err(Failure::new(Status::OLD_ID, what));
        }
        Ok(())
    }

    /// Whether the idempotency key is too far ahead of this shard's clock and timestamps.
    #[inline]
    pub(crate) fn is_key_early(&self, once: OnceId) -> bool {
        is_early(once, self.wall) && is_early(once, self.store.clock_last().wall())
    }

    /// Whether an erasure may have removed the record that remembers another attempt of this write.
    #[inline]
    pub(crate) fn predates_namespace(&self, namespace: NamespaceId, once: OnceId) -> bool {
        self.network.truncations.erasures.0.iter().any(|erasure| {
            let remaining_us = erasure.remaining_us(self.now);
            let limit_us = self.wall.0.saturating_add_signed(remaining_us).max(erasure.limit_us);
            // A node that has just resumed from a pause does not know yet that its clock is behind.
            (remaining_us > 0 || once.number <= limit_us)
                && self
                    .schema
                    .resolve(namespace)
                    .is_some_and(|it| erasure.concerns(&self.schema, it))
        })
    }

    /// The shard starts, and cannot tell when the namespaces of its schema were erased.
    pub(crate) fn note_erasures_before_start(&mut self) {
        let age_us = |adopted: WallMicros| {
            self.wall.0.saturating_sub(adopted.0).saturating_sub(ADOPTION_US_MAX)
        };
        let age_us = self.schema.adopted_at().map_or(0, age_us);
        self.note_erasures(unseen_erasures(&self.schema, 0), age_us);
    }

    /// The schema has replaced `before`.
    pub(crate) fn note_erasures_since(&mut self, before: &Schema) {
        self.forget_old_erasures();
        let erased = before.iter().filter(|it| self.schema.get(it.id).is_none());
        // Other nodes may have used the old ID until now.
        let recreated = self.schema.iter().filter(|it| {
            let is_named = |scope: &Scope| matches!(scope, Scope::Name(name) if *name == it.name);
            before.get(it.id).is_none()
                && self.network.truncations.erasures.0.iter().any(|it| is_named(&it.scope))
        });
        let mut scopes = unseen_erasures(&self.schema, before.next_serial());
        scopes.extend(erased.chain(recreated).map(|it| Scope::Name(it.name.clone())));
        self.note_erasures(scopes, 0);
    }

    /// The reachable nodes have switched to this ID.
    pub(crate) fn note_switched(&mut self, id: NamespaceId) {
        let scope = self.schema.resolve(id).map(|it| Scope::Name(it.name.clone()));
        self.note_erasures(Vec::from_iter(scope), 0);
    }

    fn note_erasures(&mut self, scopes: Vec<Scope>, age_us: u64) {
        // Timestamps that are ahead of the clock admit keys too.
        let ahead_us = self.store.clock_last().wall().0.saturating_sub(self.wall.0).min(COPIES_US);
        let margin_us = (MARGIN_US + ahead_us).cast_signed().saturating_sub_unsigned(age_us);
        let limit_us = self.wall.0.saturating_add_signed(margin_us);
        let erasures = &mut self.network.truncations.erasures.0;
        for scope in scopes {
            erasures.retain(|it| it.scope != scope);
            erasures.push(Erasure { scope, noted_at: self.now, margin_us, limit_us });
        }
    }

    /// The keys below their limits are no longer valid. Until then, every write with a key checks the list.
    pub(crate) fn forget_old_erasures(&mut self) {
        let is_recent = |it: &Erasure| {
            let is_clock_behind = self.wall.0 <= it.limit_us.saturating_add(COPIES_US);
            let kept_us = if is_clock_behind { 2 * COPIES_US } else { COPIES_US };
            it.remaining_us(self.now) > -kept_us.cast_signed()
        };
        self.network.truncations.erasures.0.retain(is_recent);
    }
}

/// The erasures of namespaces that were created with serials from `from` on.
fn unseen_erasures(schema: &Schema, from: u32) -> Vec<Scope> {
    let truncated = schema.iter().filter(|it| {
        let first = schema.first_id(it.id);
        first != it.id && first.serial() >= from
    });
    let dropped =
        schema.has_dropped(from..schema.next_serial()).then_some(Scope::DroppedFrom(from));
    truncated.map(|it| Scope::Name(it.name.clone())).chain(dropped).collect()
}

//! Writes whose value is computed from the value that they replace: ADD, and those that a port [recomputes](Extension::recompute).
//!
//! They are computed when they are proposed, so other writes of the key cannot make them fail or starve. The start of a
//! new TTL is also decided then.
//!
//! Invariant: the value in the operation is proposed only directly after [`Operation::derive`] has accepted its base.

use std::io::Write as _;

use annulus_cluster::internal::ClockUse;
use annulus_cluster::linearizable::{Expect, Head};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Dot, OriginId, RecordRef, Timestamp, Value, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_net::internal::parse_integer;
use annulus_net::wire::fields::{OnceId, OperationFlags, Version};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;
use smallvec::SmallVec;

use crate::context::Context;
use crate::context::responder::{Extension, Responder, StoredValue};
use crate::delivery::reply::{ReadKey, with_client_record};
use crate::metadata::namespaces::Mode;
use crate::metadata::upgrade::Feature;
use crate::requests::linearizable::operation::{Derived, Expiry, Increment, Operation, Write};
use crate::requests::linearizable::{Paxos, Slot};

/// Most bytes of an integer in decimal.
pub(super) const INTEGER_SIZE_MAX: usize = 20;
/// A condition that no record meets.
const NEVER: Expect =
    Expect::Version((Timestamp(1), Dot { origin: OriginId(u32::MAX), sequence: 1 }));

impl Increment {
    pub(super) fn new(delta: Value<'_>, expiry: Expiry, once: Option<OnceId>) -> Increment {
        let delta = *delta.side_by_side().first_chunk().expect("the decoder has checked its size");
        Increment { delta, expiry, sum: 0, has_overflowed: false, is_repeatable: once.is_some() }
    }

    /// Computes the sum for the key's live value, if it has one. Returns when the sum expires, or `None` if there is none.
    pub(super) fn apply(&mut self, live: Option<(&Head, Value<'_>)>) -> Option<Expiry> {
        let old = match live {
            None => Some(0),
            Some((_, value)) if value.len() > INTEGER_SIZE_MAX => None,
            Some((_, value)) => parse_integer(&value.side_by_side()),
        };
        let Some(sum) = old.and_then(|old| old.checked_add(i64::from_le_bytes(self.delta))) else {
            self.has_overflowed = old.is_some();
            return None;
        };
        self.sum = sum;
        Some(live.map_or(self.expiry, |(head, _)| Expiry { at_ms: head.expiry_ms, ttl_ms: 0 }))
    }

    /// The same for a stored record, whose head is `live` unless it has no live value.
    pub(super) fn apply_to_record(
        &mut self,
        live: Option<&Head>,
        record: Option<&RecordRef<'_>>,
    ) -> Option<Expiry> {
        match live.zip(record) {
            Some((head, record)) => {
                with_client_record(record, |it| self.apply(Some((head, it.value))))
            }
            None => self.apply(None),
        }
    }

    pub(super) fn refusal(self) -> Failure<'static> {
        match self.has_overflowed {
            true => Failure::new(
                Status::OVERFLOW,
                "cannot add: the sum is outside the range of a signed 64-bit integer",
            ),
            false => Failure::new(
                Status::NOT_INTEGER,
                "cannot add: the value is not a signed 64-bit integer in decimal",
            ),
        }
    }
}

/// Checks an ADD before it is executed or forwarded.
pub(crate) fn check_add<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    mode: Mode,
    once: Option<OnceId>,
) -> Result<(), Failure<'static>> {
    if mode != Mode::Linearizable {
        let what = "`add` requires a linearizable namespace; create one with `annulus ns create NAME --mode linearizable`";
        return Err(Failure::new(Status::BAD_REQUEST, what));
    }
    if !cx.schema.has(Feature::Add) {
        return Err(Failure::new(
            Status::UNSUPPORTED,
            "`add` requires format version 5; upgrade all nodes, and run `annulus finalize`",
        ));
    }
    if once.is_some() && !cx.schema.has(Feature::Coordination) {
        let what = "an `add` with an idempotency key requires format version 6";
        return Err(Failure::new(Status::UNSUPPORTED, what));
    }
    Ok(())
}

impl Operation {
    /// The last result of an ADD, if the key must remember it.
    pub(super) fn repeatable_sum(&self) -> Option<i64> {
        let Some(Derived::Add(add)) = self.derived else { return None };
        add.is_repeatable.then_some(add.sum)
    }

    /// The last result of an ADD.
    pub(super) fn sum(&self) -> Option<i64> {
        if let Some(Derived::Add(add)) = self.derived { Some(add.sum) } else { None }
    }

    /// See [`Expiry::confirm`].
    #[inline]
    pub(super) fn confirm_ttl(&mut self, agreed: Option<WallMicros>) -> bool {
        self.write.as_mut().is_none_or(|write| write.expiry.confirm(agreed))
    }

    /// Computes the write for the record with this head and client value, which is evaluated at `time`. Returns whether
    /// there is a write to propose. `bytes` is the size of the requests of all operations.
    pub(super) fn derive<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        head: Option<&Head>,
        value: Value<'_>,
        time: WallMicros,
        bytes: &mut usize,
        clients: &mut impl Responder,
    ) -> bool {
        let (live, size_before) = (head.filter(|it| it.is_live(time)), self.request.len());
        self.write = Some(match &mut self.derived {
            None => return true,
            Some(Derived::Changes(expect)) if expect.holds(head, time) => return true,
            // Its replies must stay those of the proposal that may have taken effect.
            Some(Derived::Changes(_)) if self.machine.is_sent() => return false,
            Some(Derived::Changes(expect)) => {
                *expect = NEVER;
                let origin = self.origin.as_ref().expect("a port waits for it");
                let purged = || {
                    ReadKey::new(cx, self.namespace, self.token, OperationFlags::default()).purged
                };
                let version = Version {
                    timestamp: head.map_or_else(purged, |it| it.version.0),
                    dot: live.map(|it| it.version.1).unwrap_or_default(),
                };
                let base = StoredValue {
                    value: live.map(|_| value),
                    expiry_ms: live.map_or(0, |it| it.expiry_ms),
                    ttl_ms: 0,
                };
                let Some(StoredValue { value, expiry_ms, ttl_ms }) =
                    clients.extension().recompute(cx, origin, base, version)
                else {
                    return false;
                };
                self.request.truncate(self.key_size);
                value.unwrap_or_default().copy_to(&mut self.request);
                Write { is_put: value.is_some(), expiry: Expiry { at_ms: expiry_ms, ttl_ms } }
            }
            Some(Derived::Add(add)) => {
                let Some(expiry) = add.apply(live.map(|it| (it, value))) else { return false };
                self.request.truncate(self.key_size);
                write!(self.request, "{}", add.sum).expect("a vector takes all");
                Write { is_put: true, expiry }
            }
        });
        *bytes = *bytes + self.request.len() - size_before;
        true
    }
}

impl Paxos {
    /// Computes the write of a round's first operation. Returns false if the round continues without a proposal.
    #[inline]
    pub(super) fn compute_first<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        slot: Slot,
        clients: &mut impl Responder,
    ) -> bool {
        if !self.derive_first(cx, slot, clients) {
            return false;
        }
        let operation = &mut self.operations[slot];
        let is_confirmed = operation.confirm_ttl(operation.machine.ttl_start());
        if !is_confirmed {
            let usage = ClockUse { starts_ttl: true, is_derived: false };
            operation.drive(|machine, out| machine.request_clocks(usage, out));
        }
        is_confirmed
    }

    fn derive_first<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        slot: Slot,
        clients: &mut impl Responder,
    ) -> bool {
        let operation = &mut self.operations[slot];
        let Some(derived) = operation.derived else { return true };
        let Some(time) = operation.machine.base_time(cx.wall) else {
            let usage = ClockUse { starts_ttl: false, is_derived: true };
            operation.drive(|machine, out| machine.request_clocks(usage, out));
            return false;
        };
        let (from, head) = operation.machine.evaluated();
        if matches!(derived, Derived::Changes(expect) if expect.holds(head.as_ref(), time)) {
            return true;
        }
        let found = head.filter(|it| it.is_live(time)).map(|it| it.version);
        let value = match from {
            _ if found.is_none() => Some(SmallVec::new()),
            None => operation.kept_value.take(),
            Some(from) => {
                operation.returned_by(from).filter(|_| operation.has_value_of(from)).map(|record| {
                    with_client_record(&record, |it| SmallVec::from(&*it.value.side_by_side()))
                })
            }
        };
        match value {
            Some(value)
                if operation.derive(
                    cx,
                    head.as_ref(),
                    Value::Whole(&value),
                    time,
                    &mut self.bytes,
                    clients,
                ) =>
            {
                return true;
            }
            Some(_) => operation.drive(|machine, out| machine.decline(cx.moment(), found, out)),
            None => operation.drive(|machine, out| machine.request_value(out)),
        }
        false
    }
}

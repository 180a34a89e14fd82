//! The writes of each key, with everything that the history records about them.
//!
//! Invariant: holds every write that may have been applied and none that certainly was not; a
//! version is known from the reply to the write, or from any read that returned its value.

use std::collections::BTreeMap;

use annulus_net::wire::fields::Version;

use super::losses::{KeyFaults, Survival};
use crate::history::{Call, EventId, History, Receipt, Seen, ValueId};

/// One write of a key.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) id: EventId,
    pub(super) invoked: u64,
    /// When it was acknowledged; `None` if it never was.
    pub(super) acked: Option<u64>,
    /// `None`: a delete.
    pub(super) value: Option<ValueId>,
    /// The earliest wall time at which the value can expire, in microseconds.
    expiry_us: Option<u64>,
    /// See [`History::stamped_by`].
    pub(super) stamped_by: u64,
    pub(super) survival: Survival,
    pub(super) after: Option<EventId>,
    /// Known if any reply contained it.
    pub(super) version: Option<Version>,
    pub(super) receipt: Option<Receipt>,
}

/// All writes, by key.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    writes: BTreeMap<u32, Vec<Write>>,
}

impl Ledger {
    pub(super) fn of(history: &History) -> Ledger {
        // By value: the end of the first read that returned it.
        let mut shown: BTreeMap<ValueId, (u64, &Seen)> = BTreeMap::new();
        for (_, event, reading) in history.readings() {
            for seen in &reading.values {
                shown.entry(seen.value).or_insert((event.returned, seen));
            }
        }
        let (mut ledger, mut faults) = (Ledger::default(), BTreeMap::new());
        for (id, event) in history.iter().filter(|(_, event)| event.may_have_written()) {
            let (value, ttl_ms) = match event.call {
                Call::Put { value, ttl_ms, .. } => (Some(value), ttl_ms),
                Call::Delete { .. } | Call::Get => (None, 0),
            };
            let receipt = event.receipt().copied();
            let learnt = value.and_then(|value| shown.get(&value).copied());
            let faults =
                faults.entry(event.key).or_insert_with(|| KeyFaults::of(history, event.key));
            let survival = match (receipt, learnt) {
                (Some(receipt), _) => faults.survival(event.invoked, event.returned, receipt),
                // A value that was read is on at least one node, which need not be a replica.
                (None, Some((read, seen))) => {
                    let durable = u8::from(history.rules.window_nanos == 0);
                    let copies = Receipt { version: seen.version, acks: 1, primary: 0, durable };
                    faults.survival(event.invoked, read, copies)
                }
                (None, None) => Survival::default(),
            };
            let stamped_by = history.stamped_by(id);
            let expiry_ms = (ttl_ms > 0).then(|| match learnt {
                Some((_, seen)) => seen.expiry_ms,
                None => history.earliest_wall_us(event.invoked, stamped_by) / 1000 + ttl_ms,
            });
            ledger.writes.entry(event.key).or_default().push(Write {
                id,
                invoked: event.invoked,
                acked: receipt.map(|_| event.returned),
                value,
                expiry_us: expiry_ms.map(|it| it * 1000),
                stamped_by,
                survival,
                after: event.call.after(),
                version: receipt
                    .map(|receipt| receipt.version)
                    .or(learnt.map(|(_, seen)| seen.version)),
                receipt,
            });
        }
        ledger
    }

    /// The known versions of all writes.
    pub(super) fn versions(&self) -> BTreeMap<EventId, Version> {
        self.writes.values().flatten().filter_map(|it| Some((it.id, it.version?))).collect()
    }

    /// The writes of a key, in the order of invocation.
    pub(super) fn of_key(&self, key: u32) -> &[Write] {
        self.writes.get(&key).map_or(&[], Vec::as_slice)
    }
}

impl Write {
    /// Whether it must still exist somewhere at this time.
    pub(super) fn survives(&self, time: u64) -> bool {
        self.survival.during(time, time).total > 0
    }

    /// Whether it may have this version or a greater one, if it was applied by this time.
    pub(super) fn may_win(&self, history: &History, version: Version, time: u64) -> bool {
        match self.version {
            Some(own) => own >= version,
            None => {
                version.timestamp.wall().0 <= history.latest_timestamp_us(self.stamped_by.min(time))
            }
        }
    }

    /// Whether a key that had this version may read as absent by `returned` because of this write: a delete, or a value
    /// that may have expired.
    pub(super) fn may_hide(&self, history: &History, version: Version, returned: u64) -> bool {
        self.invoked <= returned
            && self.may_win(history, version, returned)
            && (self.value.is_none() || self.may_have_expired(history, returned))
    }

    /// Whether a node could consider its value expired before `returned`.
    pub(super) fn may_have_expired(&self, history: &History, returned: u64) -> bool {
        self.expiry_us.is_some_and(|it| it <= history.latest_wall_us(self.invoked, returned))
    }
}

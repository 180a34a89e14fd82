//! The keys of a mirror, and the changes that each of its consumers has not received yet.
//!
//! Invariants: a consumer that applies its changes has the mirror's keys and values. It has at most one pending change for
//! each key that it or the mirror contains, so a slow consumer needs bounded memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use annulus_model::{Kind, Record};
use annulus_wire::fields::Version;

use crate::client::types::{Error, Result};
use crate::lease::Clocks;

/// The state of a key in a [`Mirror`](super::Mirror).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MirrorEntry {
    /// The value.
    pub value: Arc<[u8]>,
    /// Version of the last write, which may be a renewal.
    pub version: Version,
    /// Expiry time, in milliseconds since 2024-01-01; 0: never.
    pub expiry_ms: u64,
}

/// A key of a [`Mirror`](super::Mirror) was added, changed or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MirrorChange {
    /// With ordered items, [`split_item_key`](crate::split_item_key) returns its group and item.
    pub key: Vec<u8>,
    /// The new entry; `None` if the key was removed.
    pub entry: Option<MirrorEntry>,
    /// The entry that this change replaces; `None` if the key is new to the consumer.
    pub previous: Option<MirrorEntry>,
    /// The key was removed because it has expired.
    pub is_expired: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConsumerId(u64);

#[derive(Default)]
pub(super) struct Contents {
    entries: BTreeMap<Vec<u8>, MirrorEntry>,
    consumers: BTreeMap<ConsumerId, Consumer>,
    last_consumer: u64,
    /// When the cursor last rose, and how old it was then, in nanoseconds.
    current: (Clocks, u64),
    error: Option<Error>,
    has_ended: bool,
}

#[derive(Default)]
struct Consumer {
    pending: BTreeMap<Vec<u8>, Pending>,
    /// The keys of `pending`, oldest first, so that a busy key delays no other.
    order: BTreeMap<u64, Vec<u8>>,
    last_position: u64,
    waker: Option<Waker>,
}

struct Pending {
    position: u64,
    previous: Option<MirrorEntry>,
    is_expired: bool,
}

/// What has happened to a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Event {
    Written,
    Deleted,
    Expired,
}

impl Contents {
    pub(super) fn entries(&self) -> &BTreeMap<Vec<u8>, MirrorEntry> {
        &self.entries
    }

    pub(super) fn error(&self) -> Option<Error> {
        self.error.clone()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub(super) fn staleness_nanos(&self, now: Clocks) -> u64 {
        let (risen_at, age_nanos) = self.current;
        age_nanos.saturating_add(now.nanos_since(risen_at))
    }

    /// Applies a record that is newer than the key's entry.
    pub(super) fn apply(&mut self, record: Record) {
        let (version, expiry_ms) = (record.as_ref().version().into(), record.expiry_ms);
        match record.kind {
            Kind::Delete if expiry_ms != 0 => self.remove(&record.key, Event::Expired),
            Kind::Delete => self.remove(&record.key, Event::Deleted),
            _ => {
                self.put(record.key, MirrorEntry { value: record.value.into(), version, expiry_ms })
            }
        }
    }

    /// Switches to the keys of a new copy. The consumers receive the difference.
    pub(super) fn replace(&mut self, copy: Contents) {
        let removed = self.entries.keys().filter(|key| !copy.entries.contains_key(*key));
        for key in Vec::from_iter(removed.cloned()) {
            self.remove(&key, Event::Deleted);
        }
        copy.entries.into_iter().for_each(|(key, entry)| self.put(key, entry));
    }

    pub(super) fn note_current(&mut self, now: Clocks, age_nanos: u64) {
        self.current = (now, age_nanos);
    }

    pub(super) fn set_error(&mut self, error: Option<Error>) {
        self.error = error;
    }

    /// Without an error, the application has closed the mirror, and receives no further change.
    pub(super) fn end(&mut self, error: Option<Error>) {
        (self.has_ended, self.error) = (true, error);
    }

    /// The wakers of the consumers that can continue. Call them without the mirror's lock.
    pub(super) fn take_wakers(&mut self) -> Vec<Waker> {
        let ready = self.consumers.values_mut().filter(|it| self.has_ended || !it.order.is_empty());
        ready.filter_map(|consumer| consumer.waker.take()).collect()
    }

    pub(super) fn add_consumer(&mut self) -> ConsumerId {
        let mut consumer = Consumer::default();
        self.entries.keys().for_each(|key| consumer.note(key, None, Event::Written));
        self.last_consumer += 1;
        self.consumers.insert(ConsumerId(self.last_consumer), consumer);
        ConsumerId(self.last_consumer)
    }

    pub(super) fn remove_consumer(&mut self, id: ConsumerId) {
        self.consumers.remove(&id);
    }

    pub(super) fn poll_change(
        &mut self,
        id: ConsumerId,
        context: &Context<'_>,
    ) -> Poll<Option<Result<MirrorChange>>> {
        let consumer =
            self.consumers.get_mut(&id).expect("a stream is registered until it is dropped");
        if self.has_ended && (self.error.is_none() || consumer.order.is_empty()) {
            return Poll::Ready(self.error.clone().map(Err));
        }
        let Some((_, key)) = consumer.order.pop_first() else {
            consumer.waker = Some(context.waker().clone());
            return Poll::Pending;
        };
        let Pending { previous, is_expired, .. } =
            consumer.pending.remove(&key).expect("both maps have the same keys");
        let entry = self.entries.get(&key).cloned();
        Poll::Ready(Some(Ok(MirrorChange { key, entry, previous, is_expired })))
    }

    fn put(&mut self, key: Vec<u8>, entry: MirrorEntry) {
        let previous = self.entries.get(&key);
        if !previous.is_some_and(|it| *it == entry || entry.renews(it)) {
            self.consumers.values_mut().for_each(|it| it.note(&key, previous, Event::Written));
        }
        self.entries.insert(key, entry);
    }

    fn remove(&mut self, key: &[u8], event: Event) {
        if let Some(previous) = self.entries.remove(key) {
            self.consumers.values_mut().for_each(|it| it.note(key, Some(&previous), event));
        }
    }
}

impl MirrorEntry {
    fn renews(&self, previous: &MirrorEntry) -> bool {
        self.expiry_ms != 0 && previous.expiry_ms != 0 && self.value == previous.value
    }
}

impl Consumer {
    fn note(&mut self, key: &[u8], previous: Option<&MirrorEntry>, event: Event) {
        let is_expired = event == Event::Expired;
        match self.pending.get_mut(key) {
            // The consumer never learns of this key.
            Some(Pending { previous: None, position, .. }) if event != Event::Written => {
                self.order.remove(position);
                self.pending.remove(key);
            }
            Some(pending) => pending.is_expired = is_expired,
            None => {
                self.last_position += 1;
                let (position, previous) = (self.last_position, previous.cloned());
                self.order.insert(position, key.to_vec());
                self.pending.insert(key.to_vec(), Pending { position, previous, is_expired });
            }
        }
    }
}

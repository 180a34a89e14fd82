//! Finds the expiries and renewals among the records of a change feed, without a clock or I/O.
//!
//! A key is *due* when the cursor's reach has passed its expiry time. The reader then has every renewal that came in
//! time. The driver reads the due keys, and a key that is absent has expired.
//!
//! Invariants: only a read or a record reports an expiry, never a clock of the client. A record passes at most once while
//! its key has an entry. No method visits entries that it does not change.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_model::{Instant, Kind, NamespaceId, Record, Timestamp, Token, WallMicros};
use annulus_wire::fields::Version;
use sha2::{Digest as _, Sha256};

/// The pause before a key is read again, which doubles from the first to the second.
const RECHECK_NANOS_MIN: u64 = 100_000_000;
const RECHECK_NANOS_MAX: u64 = 5_000_000_000;

/// How long an expired key is remembered, because the nodes can repeat its put, and store its delete later.
const EXPIRED_KEPT_US: u64 = 10_000_000;

/// The token distinguishes a key with the flag HASHED from the same bytes without it.
type Key = (Token, Arc<[u8]>);

/// Who receives the records that pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consumer {
    /// Receives no renewals.
    Feed,
    /// Keeps the values, so it receives renewals, and recognizes them itself. It never receives a live put twice.
    Mirror,
}

/// What the read of a due key has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The key has no value.
    Absent,
    /// The key has a value with this version.
    Present(Version),
    /// The read has failed.
    Failed,
}

/// The last known state of the keys that can still expire or be repeated.
#[derive(Debug)]
pub struct ExpiryTracker {
    consumer: Consumer,
    entries: BTreeMap<Key, Entry>,
    /// The puts that are not due yet, by their expiry time.
    expiries: BTreeSet<(u64, Key)>,
    /// The due keys, by the time of their next read.
    checks: BTreeSet<(Instant, Key)>,
    /// The due keys of which no read has succeeded.
    unchecked: BTreeSet<Key>,
    /// The entries that are needed only until the cursor reaches a timestamp.
    forgettable: BTreeSet<(Timestamp, Key)>,
    reach: Timestamp,
}

#[derive(Debug)]
struct Entry {
    namespace: NamespaceId,
    version: Version,
    expiry_ms: u64,
    is_deleted: bool,
    is_delivered: bool,
    /// Of a value with a TTL, for a [`Consumer::Feed`].
    digest: Option<[u8; 32]>,
    /// Its time in `checks`, if it is there.
    check_at: Instant,
    recheck_nanos: u64,
    /// Its time in `forgettable`, if it is there.
    kept_until: Timestamp,
}

impl ExpiryTracker {
    /// A tracker that knows no key.
    #[must_use]
    pub fn new(consumer: Consumer) -> ExpiryTracker {
        ExpiryTracker {
            consumer,
            entries: BTreeMap::new(),
            expiries: BTreeSet::new(),
            checks: BTreeSet::new(),
            unchecked: BTreeSet::new(),
            forgettable: BTreeSet::new(),
            reach: Timestamp::ZERO,
        }
    }

    /// Tracks a record of the feed, and returns it if it must be delivered. A delete with an expiry time is an expiry.
    pub fn accept(&mut self, mut record: Record) -> Option<Record> {
        let (key, mut entry) = (key_of(&record), self.entry_of(&record));
        let mut is_renewal = false;
        if let Some(kept) = self.entries.get(&key) {
            if entry.rank() < kept.rank() || (entry.rank() == kept.rank() && kept.is_delivered) {
                return None;
            }
            is_renewal = kept.is_delivered && entry.digest.is_some() && entry.digest == kept.digest;
            // The nodes store an expiry as a delete with the version of the value.
            if entry.version == kept.version {
                (record.expiry_ms, entry.expiry_ms) = (kept.expiry_ms, kept.expiry_ms);
                let until = Timestamp::new(WallMicros(self.reach.wall().0 + EXPIRED_KEPT_US), 0);
                entry.kept_until =
                    if entry.is_deleted { entry.kept_until.max(until) } else { entry.kept_until };
            }
        }
        self.insert(key, entry);
        (!is_renewal).then_some(record)
    }

    /// As [`ExpiryTracker::accept`], for the full copy that precedes a feed from a cursor. Only deletes are delivered.
    pub fn accept_earlier(&mut self, record: Record) -> Option<Record> {
        if record.kind == Kind::Delete {
            return self.accept(record);
        }
        let (key, entry) = (key_of(&record), self.entry_of(&record));
        if self.entries.get(&key).map_or(entry.expiry_ms != 0, |kept| kept.rank() < entry.rank()) {
            self.insert(key, Entry { is_delivered: false, ..entry });
        }
        None
    }

    /// Records the cursor's leading timestamp and its reach, after the records that it covers.
    pub fn advance(&mut self, timestamp: Timestamp, reach: Timestamp) {
        self.reach = reach;
        while let Some(key) = pop_up_to(&mut self.forgettable, timestamp) {
            self.entries.remove(&key);
        }
        while let Some(key) = pop_up_to(&mut self.expiries, reach.wall().as_millis()) {
            self.unchecked.insert(key.clone());
            self.checks.insert((Instant(0), key));
        }
    }

    /// The keys to read now, each as the delete that would report its expiry. Pass each to [`ExpiryTracker::conclude`].
    pub fn take_due(&mut self, now: Instant, count_max: usize) -> Vec<Record> {
        let keys = std::iter::from_fn(|| pop_up_to(&mut self.checks, now)).take(count_max);
        let delete = |key: Key| {
            let Entry { namespace, version, expiry_ms, .. } = self.entries[&key];
            let Version { timestamp, dot } = version;
            let (token, key, kind, value) = (key.0, key.1.to_vec(), Kind::Delete, Vec::new());
            Record { token, namespace, incarnation: 0, kind, dot, timestamp, expiry_ms, key, value }
        };
        keys.map(delete).collect()
    }

    /// Applies the read of a due key. Returns its delete if the key has expired.
    pub fn conclude(&mut self, delete: Record, finding: Finding, now: Instant) -> Option<Record> {
        let (key, version) = (key_of(&delete), Version::from(delete.as_ref().version()));
        let entry = self.entries.get_mut(&key).filter(|it| it.rank() == (version, false))?;
        if finding != Finding::Failed {
            self.unchecked.remove(&key);
        }
        match finding {
            Finding::Absent => return self.accept(delete),
            // The feed delivers it, unless a crash loses it first.
            Finding::Present(found) if found > version => entry.recheck_nanos = RECHECK_NANOS_MAX,
            Finding::Present(_) | Finding::Failed => {}
        }
        entry.check_at = now.after_nanos(entry.recheck_nanos);
        entry.recheck_nanos = (2 * entry.recheck_nanos).min(RECHECK_NANOS_MAX);
        self.checks.insert((entry.check_at, key));
        None
    }

    /// When [`ExpiryTracker::take_due`] next returns a key, unless the cursor advances.
    #[must_use]
    pub fn next_check(&self) -> Option<Instant> {
        self.checks.first().map(|(at, _)| *at)
    }

    /// Whether a read of every due key has succeeded.
    #[must_use]
    pub fn has_checked_all(&self) -> bool {
        self.unchecked.is_empty()
    }

    fn entry_of(&self, record: &Record) -> Entry {
        let is_deleted = record.kind == Kind::Delete;
        let has_digest = self.consumer == Consumer::Feed && !is_deleted && record.expiry_ms != 0;
        Entry {
            namespace: record.namespace,
            version: record.as_ref().version().into(),
            expiry_ms: record.expiry_ms,
            is_deleted,
            is_delivered: true,
            digest: has_digest.then(|| Sha256::digest(&record.value).into()),
            check_at: Instant(0),
            recheck_nanos: RECHECK_NANOS_MIN,
            kept_until: record.timestamp,
        }
    }

    fn insert(&mut self, key: Key, entry: Entry) {
        if let Some(old) = self.entries.remove(&key) {
            self.expiries.remove(&(old.expiry_ms, key.clone()));
            self.checks.remove(&(old.check_at, key.clone()));
            self.forgettable.remove(&(old.kept_until, key.clone()));
            self.unchecked.remove(&key);
        }
        if !entry.is_deleted && entry.expiry_ms != 0 {
            self.expiries.insert((entry.expiry_ms, key.clone()));
        } else if entry.is_deleted || self.consumer == Consumer::Feed {
            self.forgettable.insert((entry.kept_until, key.clone()));
        }
        self.entries.insert(key, entry);
    }
}

impl Entry {
    /// A delete wins over a put of the same version.
    fn rank(&self) -> (Version, bool) {
        (self.version, self.is_deleted)
    }
}

fn key_of(record: &Record) -> Key {
    (record.token, record.key.as_slice().into())
}

fn pop_up_to<T: Ord>(queue: &mut BTreeSet<(T, Key)>, limit: T) -> Option<Key> {
    queue.first().filter(|(at, _)| *at <= limit)?;
    queue.pop_first().map(|(_, key)| key)
}

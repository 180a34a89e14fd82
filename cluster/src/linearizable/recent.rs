//! State of the keys that a proposer wrote last: the next write of one needs no ASK.
//!
//! Invariant: there is an entry only between two proposals of this replica, of which the first was
//! accepted by a majority. An operation that draws a ballot removes it first, so that nothing is ever
//! built on a state that is in doubt. The promises themselves are in the memory of the majority: an
//! outdated entry costs time, never correctness.

use annulus_engine::model::{NamespaceId, RecordRef, Timestamp, Token};

use super::key_token::KeyToken;
use super::latest::Latest;
use super::{Head, Memory, value};

/// Most keys with an entry.
pub const RECENT_MAX: usize = 4096;
/// Most bytes of a value that an entry keeps: enough for any integer.
const VALUE_SIZE_MAX: usize = 24;

/// What a majority of a key's replicas holds and has promised to this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// Its ballots are promised up to this timestamp.
    pub until: Timestamp,
    /// The record that was accepted last.
    pub head: Head,
    /// The writes that it remembers.
    pub memory: Memory,
}

#[derive(Clone, Debug)]
struct Entry {
    kept: Kept,
    /// Epoch of the topology that gave its replicas.
    epoch: u32,
    namespace: NamespaceId,
    key: Vec<u8>,
    /// The client's value and its size, if it is short.
    value: Option<([u8; VALUE_SIZE_MAX], usize)>,
}

/// The chosen states of the keys that this proposer wrote last.
#[derive(Clone, Debug)]
pub struct Recent {
    entries: Latest<Entry>,
}

impl Default for Recent {
    fn default() -> Recent {
        Recent { entries: Latest::new(RECENT_MAX) }
    }
}

impl Recent {
    /// A majority has accepted a record of the key.
    pub fn keep(
        &mut self,
        token: Token,
        (namespace, key): (NamespaceId, &[u8]),
        epoch: u32,
        kept: Kept,
    ) {
        let Kept { until, head, memory } = kept;
        self.put(token, (namespace, key), epoch, until, head).kept.memory = memory;
    }

    /// As [`Recent::keep`] for a record whose ballots are promised up to `until`. It reuses old buffers.
    #[doc(hidden)]
    pub fn keep_record(&mut self, record: &RecordRef<'_>, epoch: u32, until: Timestamp) {
        let key = (record.namespace, record.key);
        let entry = self.put(record.token, key, epoch, until, Head::of(record));
        value::parse(record, &mut entry.kept.memory);
        entry.value = record.value.whole().and_then(|stored| {
            let (value, mut bytes) = (&stored[value::head_size(record)..], [0; VALUE_SIZE_MAX]);
            bytes.get_mut(..value.len())?.copy_from_slice(value);
            Some((bytes, value.len()))
        });
    }

    /// Sets everything in the key's entry except the memory.
    #[inline]
    fn put(
        &mut self,
        token: Token,
        (namespace, key): (NamespaceId, &[u8]),
        epoch: u32,
        until: Timestamp,
        head: Head,
    ) -> &mut Entry {
        // Without its entry the oldest key needs an ASK.
        let (entry, _) = self.entries.put(KeyToken::new(token, namespace, key), || {
            let kept = Kept { until, head, memory: Memory::default() };
            Entry { kept, epoch, namespace, key: Vec::new(), value: None }
        });
        (entry.epoch, entry.namespace) = (epoch, namespace);
        (entry.kept.until, entry.kept.head) = (until, head);
        entry.key.clear();
        entry.key.extend_from_slice(key);
        entry.value = None;
        entry
    }

    /// The entry of the key if it is of the same topology epoch, and its value if that is short.
    #[doc(hidden)]
    #[must_use]
    pub fn get(
        &self,
        token: Token,
        (namespace, key): (NamespaceId, &[u8]),
        epoch: u32,
    ) -> Option<(&Kept, Option<&[u8]>)> {
        let entry = self
            .entries
            .get(KeyToken::new(token, namespace, key))
            .filter(|it| it.namespace == namespace && it.key == key && it.epoch == epoch)?;
        Some((&entry.kept, entry.value.as_ref().map(|(bytes, size)| &bytes[..*size])))
    }

    /// Removes and returns the entry of the key, if it is of the same topology epoch.
    pub fn take(
        &mut self,
        token: Token,
        (namespace, key): (NamespaceId, &[u8]),
        epoch: u32,
    ) -> Option<Kept> {
        self.take_in_place(token, (namespace, key), epoch).cloned()
    }

    /// As [`Recent::take`], without a copy.
    #[doc(hidden)]
    pub fn take_in_place(
        &mut self,
        token: Token,
        (namespace, key): (NamespaceId, &[u8]),
        epoch: u32,
    ) -> Option<&Kept> {
        let entry = self.entries.take(KeyToken::new(token, namespace, key))?;
        let is_same = entry.namespace == namespace && entry.key == key && entry.epoch == epoch;
        is_same.then_some(&entry.kept)
    }

    /// Removes the entry of the key, unless its promise extends to `now`. Returns whether an entry remains.
    #[doc(hidden)]
    #[inline]
    pub fn remove_unless_reserved(&mut self, token: KeyToken, now: Timestamp) -> bool {
        let Some(entry) = self.entries.get(token) else { return false };
        let is_reserved = entry.kept.until >= now;
        if !is_reserved {
            self.entries.take(token);
        }
        is_reserved
    }

    /// Removes all entries: a replica was lost or has restarted.
    pub fn clear(&mut self) {
        *self = Recent::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_engine::model::{Dot, OriginId};

    const NS: NamespaceId = NamespaceId(3);

    fn kept(until: u64) -> Kept {
        let version = (Timestamp(until - 1), Dot { origin: OriginId(1), sequence: until });
        let (is_put, kept_until_ms) = (true, u64::MAX);
        let head = Head { stored: version, version, is_put, expiry_ms: 0, kept_until_ms };
        Kept { until: Timestamp(until), head, memory: Memory::default() }
    }

    #[test]
    fn cached_promise_is_used_once_for_the_same_key_and_map() {
        let mut recent = Recent::default();
        for (name, epoch, is_found) in
            [(&b"k"[..], 1, true), (b"other", 1, false), (b"k", 2, false)]
        {
            recent.keep(Token(7), (NS, b"k"), 1, kept(9));
            assert_eq!(recent.take(Token(7), (NS, name), epoch), is_found.then_some(kept(9)));
            assert_eq!(recent.take(Token(7), (NS, b"k"), 1), None);
        }
    }

    #[test]
    fn oldest_entry_is_evicted_when_full() {
        let mut recent = Recent::default();
        for token in 0..=RECENT_MAX as u64 {
            recent.keep(Token(token), (NS, b"k"), 1, kept(10 + token));
        }
        assert_eq!(recent.entries.len(), RECENT_MAX);
        assert_eq!(recent.take(Token(0), (NS, b"k"), 1), None);
        assert_eq!(recent.take(Token(1), (NS, b"k"), 1), Some(kept(11)));
    }
}

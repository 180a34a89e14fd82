//! The keys that a shard has recently made visible, for current readers of a change feed.
//!
//! Invariant: a ring contains the key of every record of its namespace that became visible after any position that the
//! ring still accepts. All rings of a shard together hold at most [`RINGS_SIZE_MAX`] bytes. They are filled on the write
//! path, by [`Tails::note`](super::Tails::note), and only while a namespace is followed.

use super::Shard;
use crate::disk::Disk;
use crate::model::{NamespaceId, RecordRef, Token, limits};
use crate::runtime::Runtime;

/// Bytes of all rings of a shard. The followed namespaces share them equally.
const RINGS_SIZE_MAX: usize = 8 << 20;
/// Bytes of an entry before its key: token 8, key size 2.
const ENTRY_HEADER_SIZE: usize = 10;
/// [`Shard::changed_keys`] returns about this many bytes at most.
const BATCH_SIZE: usize = 128 << 10;

const _: () = assert!(limits::KEY_SIZE_MAX <= u16::MAX as usize);

/// A position between two entries of a ring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyRingPosition {
    /// The ID of the ring.
    pub ring: u64,
    /// Bytes that the ring had received before it.
    pub offset: u64,
}

impl KeyRingPosition {
    /// A position as a client has returned it.
    #[must_use]
    pub fn new(ring: u64, offset: u64) -> KeyRingPosition {
        KeyRingPosition { ring, offset }
    }
}

/// Consecutive entries of a ring.
#[derive(Debug)]
pub struct ChangedKeys {
    start: u64,
    entries: Vec<u8>,
}

impl ChangedKeys {
    /// The token and the key of each entry, and the offset after it.
    pub fn iter(&self) -> impl Iterator<Item = (Token, &[u8], u64)> {
        let mut rest = &self.entries[..];
        std::iter::from_fn(move || {
            let (token, key) = take_entry(&mut rest)?;
            Some((token, key, self.start + (self.entries.len() - rest.len()) as u64))
        })
    }
}

fn take_entry<'a>(bytes: &mut &'a [u8]) -> Option<(Token, &'a [u8])> {
    let (token, rest) = bytes.split_first_chunk()?;
    let (size, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(u16::from_le_bytes(*size).into())?;
    *bytes = rest;
    Some((Token(u64::from_le_bytes(*token)), key))
}

/// Two buffers of entries. When the newer one is full, it replaces the older one.
#[derive(Debug)]
struct KeyRing {
    namespace: NamespaceId,
    id: u64,
    /// The offset of the first byte of `older`.
    start: u64,
    older: Vec<u8>,
    newer: Vec<u8>,
}

impl KeyRing {
    fn end(&self) -> KeyRingPosition {
        KeyRingPosition::new(self.id, self.start + (self.older.len() + self.newer.len()) as u64)
    }

    fn push(&mut self, record: &RecordRef<'_>, buffer_size: usize) {
        let size = ENTRY_HEADER_SIZE + record.key.len();
        if self.newer.len() + size > buffer_size {
            self.start += self.older.len() as u64;
            std::mem::swap(&mut self.older, &mut self.newer);
            self.newer.clear();
            self.newer.shrink_to(buffer_size);
        }
        if self.newer.len() + size > self.newer.capacity() {
            let doubled = (2 * self.newer.capacity()).min(buffer_size);
            self.newer.reserve_exact(doubled.saturating_sub(self.newer.len()).max(size));
        }
        let key_size = u16::try_from(record.key.len()).expect("the log has checked the key's size");
        self.newer.extend_from_slice(&record.token.0.to_le_bytes());
        self.newer.extend_from_slice(&key_size.to_le_bytes());
        self.newer.extend_from_slice(record.key);
    }

    /// The position comes from a client, so it may be anywhere.
    fn after(&self, position: KeyRingPosition) -> Option<ChangedKeys> {
        let skipped =
            position.offset.checked_sub(self.start).filter(|_| position.ring == self.id)?;
        let skipped = usize::try_from(skipped).ok()?;
        let bytes = match skipped.checked_sub(self.older.len()) {
            Some(skipped) => self.newer.get(skipped..)?,
            None => &self.older[skipped..],
        };
        let mut rest = bytes;
        while !rest.is_empty() && bytes.len() - rest.len() < BATCH_SIZE {
            take_entry(&mut rest)?;
        }
        let entries = bytes[..bytes.len() - rest.len()].to_vec();
        Some(ChangedKeys { start: position.offset, entries })
    }
}

/// The rings of a shard, sorted by namespace.
#[derive(Debug, Default)]
pub(super) struct KeyRings {
    rings: Vec<KeyRing>,
    /// Size of each of the two buffers of a ring, in bytes.
    buffer_size: usize,
}

impl KeyRings {
    pub(super) fn is_empty(&self) -> bool {
        self.rings.is_empty()
    }

    /// Adds the key of a record that has become visible, if its namespace is followed.
    pub(super) fn note(&mut self, record: &RecordRef<'_>) {
        if let Ok(at) = self.find(record.namespace) {
            self.rings[at].push(record, self.buffer_size);
        }
    }

    /// Refuses all earlier positions, because records have become visible without [`KeyRings::note`].
    pub(super) fn skip(&mut self) {
        for ring in &mut self.rings {
            (ring.start, ring.older, ring.newer) = (ring.end().offset + 1, Vec::new(), Vec::new());
        }
    }

    fn find(&self, namespace: NamespaceId) -> Result<usize, usize> {
        self.rings.binary_search_by_key(&namespace, |ring| ring.namespace)
    }

    fn get(&self, namespace: NamespaceId) -> Option<&KeyRing> {
        self.rings.get(self.find(namespace).ok()?)
    }

    fn add(&mut self, namespace: NamespaceId, id: u64) {
        let Err(at) = self.find(namespace) else { return };
        let ring = KeyRing { namespace, id, start: 0, older: Vec::new(), newer: Vec::new() };
        self.rings.insert(at, ring);
        self.share_memory();
    }

    fn remove(&mut self, namespace: NamespaceId) {
        self.rings.retain(|ring| ring.namespace != namespace);
        self.share_memory();
    }

    /// Empties the rings that hold more than their share.
    fn share_memory(&mut self) {
        self.buffer_size = RINGS_SIZE_MAX / 2 / self.rings.len().max(1);
        for ring in &mut self.rings {
            if ring.older.capacity().max(ring.newer.capacity()) > self.buffer_size {
                (ring.start, ring.older, ring.newer) = (ring.end().offset, Vec::new(), Vec::new());
            }
        }
    }
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Begins to record the keys of a namespace in a ring with this ID, unless it has a ring. The ID must differ from
    /// that of every earlier ring of this shard, also of earlier boot epochs. A reopened shard has no rings.
    pub fn follow_keys(&self, namespace: NamespaceId, ring: u64) {
        self.state.tails.change_rings(|rings| rings.add(namespace, ring));
    }

    /// Frees the ring of a namespace.
    pub fn unfollow_keys(&self, namespace: NamespaceId) {
        self.state.tails.change_rings(|rings| rings.remove(namespace));
    }

    /// The position after the last visible write of a namespace; `None` if it is not followed.
    #[must_use]
    pub fn key_ring_end(&self, namespace: NamespaceId) -> Option<KeyRingPosition> {
        self.state.tails.rings().get(namespace).map(KeyRing::end)
    }

    /// The first keys that became visible after a position; `None` if the ring no longer has all of them.
    #[must_use]
    pub fn changed_keys(
        &self,
        namespace: NamespaceId,
        after: KeyRingPosition,
    ) -> Option<ChangedKeys> {
        self.state.tails.rings().get(namespace)?.after(after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Dot, Kind, Timestamp, Value};

    fn note(rings: &mut KeyRings, namespace: u32, number: u64) {
        rings.note(&RecordRef {
            token: Token(number),
            namespace: NamespaceId(namespace),
            incarnation: 1,
            kind: Kind::Delete,
            dot: Dot::default(),
            timestamp: Timestamp(1),
            expiry_ms: 0,
            key: &[0xff; 990],
            value: Value::EMPTY,
        });
    }

    #[test]
    fn key_ring_returns_every_later_key_or_refuses_the_position() {
        let mut rings = KeyRings::default();
        rings.add(NamespaceId(8), 7);
        for number in 0..20_000 {
            note(&mut rings, 8, number);
            note(&mut rings, 16, number);
        }
        let ring = rings.get(NamespaceId(8)).unwrap();
        assert!(ring.older.capacity() + ring.newer.capacity() <= RINGS_SIZE_MAX);
        let (mut position, mut tokens) = (KeyRingPosition::new(7, 15_000_000), Vec::new());
        while position != ring.end() {
            for (token, _, offset) in ring.after(position).unwrap().iter() {
                tokens.push(token.0);
                position.offset = offset;
            }
        }
        assert_eq!(tokens, (15_000..20_000).collect::<Vec<_>>());
        for (id, offset) in [(7, 0), (6, 19_999_000), (7, 19_999_500), (7, u64::MAX)] {
            assert!(ring.after(KeyRingPosition::new(id, offset)).is_none(), "{id} {offset}");
        }
        rings.add(NamespaceId(16), 8);
        let ring = rings.get(NamespaceId(8)).unwrap();
        assert!(ring.older.capacity() + ring.newer.capacity() <= RINGS_SIZE_MAX / 2);
        assert!(ring.after(KeyRingPosition::new(7, 19_999_000)).is_none());
    }
}

//! Buffers of finished operations, kept for the next ones: the message of a write, the state that a read has found.
//!
//! Hundreds of operations begin in one loop iteration and end in another, which is more than the allocator keeps
//! at hand. Invariant: a buffer that is taken is empty, and those that are kept have at most [`KEPT_MAX`] bytes.

use annulus_engine::model::{Record, RecordRef, Value};

/// Most bytes of all kept buffers.
const KEPT_MAX: usize = 1 << 20;
/// Most bytes of one: to fill a longer one costs more than to allocate it.
const SIZE_MAX: usize = 4 << 10;

/// A bounded pool of byte buffers.
#[derive(Debug, Default)]
pub struct Buffers {
    kept: Vec<Vec<u8>>,
    bytes: usize,
}

impl Buffers {
    /// An empty buffer with room for `size` bytes.
    pub fn take(&mut self, size: usize) -> Vec<u8> {
        let mut buffer =
            if size <= SIZE_MAX { self.kept.pop().unwrap_or_default() } else { Vec::new() };
        debug_assert!(buffer.is_empty(), "no bytes of an earlier operation are left");
        self.bytes -= buffer.capacity();
        buffer.reserve_exact(size);
        buffer
    }

    /// Keeps a buffer that is no longer needed, or frees it.
    pub fn give_back(&mut self, mut buffer: Vec<u8>) {
        let size = buffer.capacity();
        if (1..=SIZE_MAX).contains(&size) && self.bytes + size <= KEPT_MAX {
            buffer.clear();
            self.bytes += size;
            self.kept.push(buffer);
        }
    }

    /// The same as [`RecordRef::to_owned`].
    pub(super) fn copy(&mut self, record: &RecordRef<'_>) -> Record {
        let (mut key, mut value) = (self.take(record.key.len()), self.take(record.value.len()));
        key.extend_from_slice(record.key);
        record.value.copy_to(&mut value);
        Record { key, value, ..RecordRef { key: &[], value: Value::EMPTY, ..*record }.to_owned() }
    }

    /// Keeps the buffers of a record, so that the next copy gets the key's for its key.
    pub fn give_back_record(&mut self, record: Record) {
        self.give_back(record.value);
        self.give_back(record.key);
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::{Dot, Kind, NamespaceId, Timestamp, Token};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn reused_buffer_contains_no_old_data(sizes in prop::collection::vec((1usize..50, 0usize..6000), 1..40)) {
            let mut buffers = Buffers::default();
            for (byte, (key_size, value_size)) in (0u8..).zip(sizes) {
                let (key, value) = (vec![byte; key_size], vec![!byte; value_size]);
                let record = RecordRef {
                    token: Token(byte.into()),
                    namespace: NamespaceId(1),
                    incarnation: 2,
                    kind: Kind::Put,
                    dot: Dot::default(),
                    timestamp: Timestamp(3),
                    expiry_ms: 4,
                    key: &key,
                    value: Value::Whole(&value),
                };
                let copy = buffers.copy(&record);
                prop_assert_eq!(&copy, &record.to_owned());
                buffers.give_back_record(copy);
            }
        }
    }

    #[test]
    fn small_buffers_are_reused_within_the_bound() {
        let mut buffers = Buffers::default();
        buffers.give_back(vec![1; SIZE_MAX + 1]);
        (0..2 * KEPT_MAX / SIZE_MAX).for_each(|_| buffers.give_back(vec![1; SIZE_MAX]));
        let taken = std::iter::repeat_with(|| buffers.take(0));
        let sizes: Vec<usize> =
            taken.map(|it| it.capacity()).take_while(|size| *size > 0).collect();
        assert_eq!(sizes, [SIZE_MAX; KEPT_MAX / SIZE_MAX]);
    }
}

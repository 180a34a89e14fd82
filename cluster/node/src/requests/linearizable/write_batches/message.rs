//! Encodes the message of a batch once, and sends each replica the elements for its keys.
//!
//! Invariant: a replica receives its elements in the order of the batch, by which its replies are matched.

use annulus_cluster::anti_entropy::{Basis, PeerShard};
use annulus_cluster::internal::{WriteSet, positions};

use crate::peers::outbox::Outbox;

/// A head, and one element for each of some writes. The memory is reused.
#[derive(Debug, Default)]
pub(super) struct BatchMessage {
    bytes: Vec<u8>,
    /// Where the head ends, and then where each element does.
    ends: Vec<usize>,
}

impl BatchMessage {
    /// Begins a new message with the head that `write` appends.
    #[inline]
    pub(super) fn begin(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.bytes.clear();
        self.ends.clear();
        self.push(write);
    }

    #[inline]
    pub(super) fn head_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[..self.ends[0]]
    }

    /// Adds the element that `write` appends.
    #[inline]
    pub(super) fn push(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.bytes);
        self.ends.push(self.bytes.len());
    }

    /// Sends the elements of the `wanted` writes, if there are any. The message has one for each write in `all`.
    pub(super) fn post(
        &self,
        outbox: &mut Outbox,
        to: PeerShard,
        basis: Option<Basis>,
        all: WriteSet,
        wanted: WriteSet,
    ) {
        assert_eq!(all.count_ones() as usize + 1, self.ends.len(), "each write has an element");
        if all & wanted == 0 {
            return;
        }
        outbox.post_read(to, basis.map(|it| it.version), |out| {
            if all & !wanted == 0 {
                return out.extend_from_slice(&self.bytes);
            }
            out.extend_from_slice(&self.bytes[..self.ends[0]]);
            for (at, ends) in positions(all).zip(self.ends.windows(2)) {
                if wanted & 1 << at != 0 {
                    out.extend_from_slice(&self.bytes[ends[0]..ends[1]]);
                }
            }
        });
    }
}

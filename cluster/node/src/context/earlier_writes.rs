//! What a shard remembers of the writes that it has coordinated or forwarded, so that later ones take effect after them.
//!
//! All requests of a connection for one key pass through one shard, but their coordinator changes with the speed and the
//! disks of the replicas. The next coordinator has another clock, and may not have received the earlier write.
//! `order.rs` and `delete_all.rs` in `requests/coordinator/` give it what it lacks.
//!
//! Invariant: the shard's clock is not below [`EarlierWrites::last`], and a write is recorded before it is answered.

use ahash::AHashMap;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::message::PeerMessage;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Dot, Instant, NamespaceId, Timestamp, Token};
use annulus_engine::runtime::Runtime;
use smallvec::SmallVec;

use crate::context::Context;
use crate::peers::links::Lane;

/// The status of a `ForwardDone` that answers no request. Its body is the timestamp of the sender's last write.
pub(crate) const LAST_WRITE: u16 = 0xfffe;
/// A put of siblings is remembered until this many other keys were written, or for the time in which replicas converge.
const KEYS_MAX: usize = 3584;
const KEPT_NANOS: u64 = 60_000_000_000;

/// A key, by its [own token](Token::for_key).
pub(crate) type KeyId = (NamespaceId, Token);

#[derive(Debug, Default)]
pub(crate) struct EarlierWrites {
    /// The greatest timestamp of these writes.
    pub(crate) last: Timestamp,
    /// The latest [`LAST_WRITE`] message, which the same loop iteration need not repeat.
    reported: Option<(PeerShard, Timestamp, Instant)>,
    /// The last put of each coordinator to a key with siblings: since `rotated_at`, and in the period before.
    siblings: [AHashMap<KeyId, SmallVec<Dot, 1>>; 2],
    rotated_at: Instant,
}

impl EarlierWrites {
    pub(crate) fn note_sibling(&mut self, now: Instant, key: KeyId, dot: Dot) {
        if self.siblings[0].len() >= KEYS_MAX || now.nanos_since(self.rotated_at) >= KEPT_NANOS {
            self.siblings.swap(0, 1);
            self.siblings[0].clear();
            self.rotated_at = now;
        }
        let dots = self.siblings[0].entry(key).or_default();
        match dots.iter_mut().find(|it| it.origin == dot.origin) {
            Some(last) => *last = dot.max(*last),
            None => dots.push(dot),
        }
    }

    /// The recent puts of a key with siblings.
    pub(crate) fn siblings_of(&self, now: Instant, key: KeyId) -> impl Iterator<Item = Dot> {
        let is_recent = now.nanos_since(self.rotated_at) < 2 * KEPT_NANOS;
        self.siblings
            .iter()
            .filter_map(move |it| it.get(&key).filter(|_| is_recent))
            .flatten()
            .copied()
    }
}

impl<D: Disk, R: Runtime> Context<D, R> {
    /// A write has this timestamp. One that is too far ahead is ignored, because replicas refuse it too.
    #[inline]
    pub(crate) fn note_write(&mut self, timestamp: Timestamp) {
        if timestamp > self.earlier_writes.last
            && self.store.clock_observe(timestamp, self.wall).is_ok()
        {
            self.earlier_writes.last = timestamp;
        }
    }

    /// Precedes a forwarded Redis change or its reply, which have no field for a timestamp. Earlier releases ignore it.
    pub(crate) fn report_last_write(&mut self, to: PeerShard) {
        let last = self.earlier_writes.last;
        let report = (to, last, self.now);
        if self.earlier_writes.reported.replace(report) != Some(report) {
            let body = &last.0.to_le_bytes();
            self.network.post(
                to,
                Lane::Foreground,
                &PeerMessage::ForwardDone { id: 0, status: LAST_WRITE, body },
            );
        }
    }
}

//! Holds an ACCEPT until this replica has finished the ASK that came before it on the same key.
//!
//! A proposer does not wait for the slowest replica. Its ACCEPT can therefore arrive while that replica still reads the
//! key from its disk, or waits for its ceiling. The replica would refuse the record, and fetch it later by catch-up.
//!
//! Invariant: a held ACCEPT passes all checks only when it is released, so holding it equals a delay in the network.
//! An ACCEPT that was held while a node restarted is refused, as a message of an earlier boot epoch would be.

use ahash::AHashMap;
use annulus_cluster::internal::KeyToken;
use annulus_engine::model::{Record, RecordRef, Timestamp};

use crate::context::done::Accept;

/// Further ACCEPTs are not held while the held ones use this many bytes.
const HELD_BYTES_MAX: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct HeldAccept {
    pub(super) accept: Accept,
    pub(super) record: Record,
    /// A node has restarted since it arrived.
    pub(super) is_void: bool,
}

#[derive(Debug, Default)]
struct UnfinishedPromise {
    ballot: Timestamp,
    /// In the order of their arrival.
    accepts: Vec<HeldAccept>,
}

/// The latest unfinished ASK of each key, with the ACCEPTs that wait for it.
#[derive(Debug, Default)]
pub(super) struct HeldAccepts {
    promises: AHashMap<KeyToken, UnfinishedPromise>,
    bytes: usize,
}

fn held_size(record: &RecordRef<'_>) -> usize {
    size_of::<HeldAccept>() + record.key.len() + record.value.len()
}

impl HeldAccepts {
    /// An ASK waits for the disk. [`HeldAccepts::release`] must follow.
    pub(super) fn promise_waits(&mut self, token: KeyToken, ballot: Timestamp) {
        self.promises.entry(token).or_default().ballot = ballot;
    }

    /// Returns whether the ACCEPT is held.
    #[inline]
    pub(super) fn hold(&mut self, accept: Accept, record: &RecordRef<'_>) -> bool {
        let Some(promise) = self.promises.get_mut(&KeyToken::of(record)) else { return false };
        if self.bytes >= HELD_BYTES_MAX || record.timestamp < promise.ballot {
            return false;
        }
        self.bytes += held_size(record);
        promise.accepts.push(HeldAccept { accept, record: record.to_owned(), is_void: false });
        true
    }

    /// The ASK with this ballot has finished: returns the ACCEPTs that waited for it.
    pub(super) fn release(&mut self, token: KeyToken, ballot: Timestamp) -> Vec<HeldAccept> {
        if self.promises.get(&token).is_none_or(|promise| promise.ballot != ballot) {
            return Vec::new();
        }
        let accepts = self.promises.remove(&token).unwrap_or_default().accepts;
        self.bytes -= accepts.iter().map(|held| held_size(&held.record.as_ref())).sum::<usize>();
        accepts
    }

    /// A node has restarted. The order of the hash table does not matter here.
    pub(super) fn void(&mut self) {
        let accepts = self.promises.values_mut().flat_map(|promise| &mut promise.accepts);
        accepts.for_each(|held| held.is_void = true);
    }
}

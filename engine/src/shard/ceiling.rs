//! Reserves timestamps and sequences in the log: [`Versions`] decides when, this module does it.
//!
//! Invariant: a reservation is in the log before what it covers is used, and `Versions` knows which
//! reservations are durable. Sequences are reserved at startup, before the shard accepts writes.

use futures_util::future::select;

use super::{Shard, ShardState, Versions};
use crate::Result;
use crate::disk::Disk;
use crate::log::Lsn;
use crate::model::{Timestamp, WallMicros};
use crate::runtime::Runtime;

/// How long startup waits for its reservation, in nanoseconds: a full or stalled disk must not keep
/// a shard from serving reads.
const START_NANOS: u64 = 1_000_000_000;

impl<D: Disk, R: Runtime> ShardState<D, R> {
    /// Reserves timestamps and sequences for a write, if necessary.
    ///
    /// # Errors
    /// Errors of the log. State: unchanged.
    #[inline(always)]
    pub(super) fn reserve(
        &self,
        versions: &mut Versions,
        stamp: Timestamp,
        sequence: u64,
        wall: WallMicros,
    ) -> Result<Option<Lsn>> {
        versions.settle(self.log.durable());
        let Some(ceiling) = versions.ceiling_to_reserve(stamp, sequence, wall) else {
            return Ok(None);
        };
        let at = self.log.append_control(ceiling)?;
        if versions.reserved(ceiling, at) {
            // Writes wait for it once the remaining sequences are used up: a hot key uses them
            // within milliseconds, while the sync window may be a second.
            self.log.sync_soon(at);
        }
        self.ceiling_at.set(at);
        Ok(Some(at))
    }
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// The greatest timestamp that is reserved. A copy of the data directory that exists now has no greater ceiling.
    #[doc(hidden)]
    #[must_use]
    pub fn clock_ceiling(&self) -> Timestamp {
        match self.state.versions.borrow().ceiling() {
            crate::log::Control::Ceiling { timestamp, .. } => timestamp,
            _ => unreachable!("it is a ceiling"),
        }
    }

    /// Reserves the first sequences of a boot epoch. If the disk is slow, writes are refused as
    /// busy until the reservation is durable.
    pub(crate) async fn reserve_at_start(&self) {
        let state = &*self.state;
        let reserved = {
            let mut versions = state.versions.borrow_mut();
            let (stamp, greatest) = (versions.durable_ceilings().0, versions.greatest_sequence());
            let wall = state.runtime.stamping(state.runtime.wall());
            state.reserve(&mut versions, stamp, greatest + 1, wall)
        };
        // If the log did not accept it, the first write tries again.
        if let Ok(Some(at)) = reserved {
            let until = state.runtime.now().after_nanos(START_NANOS);
            let durable = std::pin::pin!(state.log.wait_durable(at));
            let late = std::pin::pin!(state.runtime.sleep_until(until));
            select(durable, late).await;
        }
    }
}

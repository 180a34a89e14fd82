//! Scrubbing: reads table blocks only to verify their checksums, so that damage is found while a
//! snapshot still has the lost data. For a shard without replicas: cluster members read their data
//! by Merkle leaf, to compare it as well.
//!
//! One piece of the token ring after the other is read in all tables, bypassing the cache, in the
//! background class: a small share of the data each day, or all of it on request. The position is
//! not stored: each restart begins at a different one.
//!
//! Invariant: no block is read twice before all were read once. A damaged block is recorded as if a
//! read had found it, and the rest of the piece is read. One that can be read again is forgotten.

use std::cell::Cell;

use futures_util::future::select;

use super::Shard;
use super::holes::Holes;
use crate::disk::Disk;
use crate::model::{Instant, Token, TokenRange};
use crate::runtime::Runtime;
use crate::sstable::TableScan;
use crate::{Error, Result};

const DAY_NANOS: u128 = 86_400_000_000_000;
/// Share of the data that is read per day, in millionths: 1.5 %, as in a cluster.
const SHARE_PER_DAY_PPM: u128 = 15_000;
/// Interval between checks of what is due, in nanoseconds.
const CHECK_INTERVAL_NANOS: u64 = 60_000_000_000;
/// Read rate of a requested full scrub, in bytes per second.
const DEMAND_BYTES_PER_SECOND: u128 = 64 << 20;
/// Minimum number of pieces of the ring, and the minimum and maximum size of a piece in bytes.
const PIECES: u64 = 1 << 14;
const PIECE_MIN: u64 = 16 << 10;
const PIECE_MAX: u64 = 1 << 20;
/// Size of a piece of a requested scrub: larger, because every piece reads every table.
const DEMAND_PIECE: u64 = 8 << 20;
/// Size of one read, in bytes.
const READ_SIZE: usize = 256 << 10;
/// Number of tokens of the ring.
const RING: u128 = 1 << 64;

/// Progress of scrubbing.
#[derive(Debug)]
pub(crate) struct Scrub {
    /// First token of the next piece.
    position: Cell<Token>,
    /// Number of tokens left of a requested full scrub; 0 when none is running.
    demanded: Cell<u128>,
    /// Whether scrubbing is enabled, because the data is not compared with other replicas.
    is_on: Cell<bool>,
}

impl Scrub {
    /// Starts at this token.
    pub(crate) fn new(position: Token, is_on: bool) -> Scrub {
        Scrub { position: Cell::new(position), demanded: Cell::new(0), is_on: Cell::new(is_on) }
    }

    /// Takes the next piece, about `share` tokens wide. It ends at the end of the ring at the
    /// latest.
    fn take(&self, share: u128) -> TokenRange {
        let first = self.position.get();
        let width = share.clamp(1, RING - u128::from(first.0));
        let last = first.0 + u64::try_from(width - 1).expect("within the ring");
        self.position.set(Token(last.wrapping_add(1)));
        self.demanded.set(self.demanded.get().saturating_sub(width));
        TokenRange { first, last: Token(last) }
    }
}

/// Number of bytes that the daily share allows for this time.
fn allowance(bytes: u64, nanos: u64) -> u64 {
    let share = u128::from(bytes) * SHARE_PER_DAY_PPM * u128::from(nanos);
    u64::try_from(share / (DAY_NANOS * 1_000_000)).unwrap_or(u64::MAX)
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Sets whether the data is compared with that of other replicas, which reads all of it: then
    /// it is not scrubbed here, and written tokens are recorded for [`Shard::drain_touched`].
    pub fn set_compared(&self, is_compared: bool) {
        self.state.memory.borrow_mut().touched().set_watched(is_compared);
        self.state.scrub.is_on.set(!is_compared);
        if !is_compared {
            self.start_scrubbing();
            self.state.scrub_requested.notify();
        }
    }

    /// Starts to read all table blocks once, at the higher rate. Calling it again starts over. No
    /// effect for a shard whose data is [compared](Shard::set_compared) instead.
    pub fn scrub_all(&self) {
        if self.state.scrub.is_on.get() {
            self.state.scrub.demanded.set(RING);
            self.state.scrub_requested.notify();
        }
    }

    /// Approximate table bytes that [`Shard::scrub_all`] has still to read; 0 when it is done.
    #[must_use]
    pub fn scrub_bytes_left(&self) -> u64 {
        let bytes = u128::from(self.table_bytes());
        let left = self.state.scrub.demanded.get();
        // In thousandths of the ring, rounded up so that unfinished work is never 0.
        let parts = left.div_ceil(RING / 1000).min(1000);
        u64::try_from((bytes * parts).div_ceil(1000)).unwrap_or(u64::MAX).max(u64::from(left > 0))
    }

    pub(super) fn table_bytes(&self) -> u64 {
        let totals = *self.state.tables.current().layout().totals();
        totals.upper_bytes + totals.last_bytes
    }

    pub(super) async fn scrub_loop(&self) {
        let state = &*self.state;
        let mut looked = state.runtime.now();
        let mut credit = 0u64;
        Holes(self).recheck(TokenRange::FULL).await;
        while !state.stop.get() {
            let bytes = self.table_bytes();
            let now = state.runtime.now();
            credit = credit.saturating_add(allowance(bytes, now.nanos_since(looked)));
            looked = now;
            let piece = (bytes / PIECES).clamp(PIECE_MIN, PIECE_MAX);
            let is_on = state.scrub.is_on.get();
            let is_requested = is_on && state.scrub.demanded.get() > 0;
            if !is_on {
                credit = 0;
            }
            if !is_requested && credit < piece {
                self.await_scrub(now.after_nanos(CHECK_INTERVAL_NANOS)).await;
                continue;
            }
            let piece = if is_requested { DEMAND_PIECE } else { piece };
            let share = (RING * u128::from(piece)).div_ceil(u128::from(bytes.max(piece)));
            let range = state.scrub.take(share);
            let read = match self.scrub_piece(range).await {
                Ok(read) => read,
                Err(error) => {
                    tracing::warn!(dir = %state.dir.display(), %error, "read failed during scrubbing");
                    piece
                }
            };
            // A piece larger than what was due is paid off before the next one.
            credit = credit.saturating_sub(read.max(1));
            if is_requested {
                let pause = u128::from(read) * 1_000_000_000 / DEMAND_BYTES_PER_SECOND;
                self.pause(u64::try_from(pause).unwrap_or(CHECK_INTERVAL_NANOS)).await;
            }
        }
    }

    /// Sleeps until this time, a request for a full scrub, or the end.
    async fn await_scrub(&self, until: Instant) {
        let state = &*self.state;
        let (requested, stopped) = (state.scrub_requested.ticket(), state.lifecycle.ticket());
        if state.stop.get() || (state.scrub.is_on.get() && state.scrub.demanded.get() > 0) {
            return;
        }
        let requested = std::pin::pin!(state.scrub_requested.changed(requested));
        let stopped = std::pin::pin!(state.lifecycle.changed(stopped));
        let later = std::pin::pin!(state.runtime.sleep_until(until));
        select(select(requested, stopped), later).await;
    }

    /// Reads the blocks of all tables in the range. Returns the number of bytes read.
    ///
    /// # Errors
    /// The last I/O error; damaged blocks are not errors.
    async fn scrub_piece(&self, range: TokenRange) -> Result<u64> {
        let state = &*self.state;
        Holes(self).recheck(range).await;
        let set = state.tables.current();
        let (mut read, mut failure) = (0, Ok(()));
        for (live, parts) in set.slices(range) {
            for part in parts {
                let mut scan = TableScan::new(std::rc::Rc::clone(live.table()), part, READ_SIZE);
                loop {
                    if state.stop.get() {
                        return failure.map(|()| read);
                    }
                    if !scan.is_ready() {
                        state.runtime.yield_now().await;
                    }
                    match scan.next_block().await {
                        Ok(Some(block)) => read += u64::from(block.handle().len),
                        Ok(None) => break,
                        Err(error @ Error::Corrupt { .. }) => {
                            let now = state.tables.current();
                            if !now.layout().is_voided(live.id(), &error) {
                                self.note_scrubbed_damage(&error);
                            }
                        }
                        Err(error) => failure = Err(error),
                    }
                }
            }
        }
        let stats = &mut *state.stats.borrow_mut();
        stats.scrubbed_pieces += 1;
        stats.scrubbed_bytes += read;
        failure.map(|()| read)
    }

    fn note_scrubbed_damage(&self, error: &Error) {
        if self.note_damage(error) {
            tracing::error!(%error, "scrubbing found a damaged block");
            self.state.stats.borrow_mut().scrub_damaged += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_cover_the_ring_once_per_round_from_any_start() {
        for (first, share) in [(0, RING / 7), (u64::MAX, RING / 3), (1 << 63, RING), (5, 1 << 61)] {
            let scrub = Scrub::new(Token(first), true);
            scrub.demanded.set(RING);
            let (mut passed, mut next) = (0, first);
            while scrub.demanded.get() > 0 {
                let piece = scrub.take(share);
                assert_eq!(piece.first, Token(next));
                next = piece.last.0.wrapping_add(1);
                passed += u128::from(piece.last.0 - piece.first.0) + 1;
            }
            assert!((RING..RING + share).contains(&passed), "{first} {share}: {passed}");
        }
    }

    #[test]
    fn scrub_schedules_a_share_of_the_data_each_day() {
        let day = u64::try_from(DAY_NANOS).expect("a day fits");
        assert_eq!(allowance(1_000_000_000, day), 15_000_000);
        assert_eq!(allowance(1 << 40, CHECK_INTERVAL_NANOS), 11_453_246);
        assert_eq!((allowance(0, day), allowance(1 << 30, 0)), (0, 0));
    }
}

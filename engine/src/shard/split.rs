//! Online split: each partition becomes two while the shard keeps serving.
//!
//! Both halves inherit the state of the whole: its generation, its seen-set, its floors, and the
//! sequence of the last write, from which each continues separately. No record is rewritten: one
//! more bit of the token selects the half.
//!
//! ```text
//! split() -> log: split record -> sequences of own writes, immediately
//!                             -> seen-sets, when the record is visible
//! next flush -> manifest, with all partitions
//! ```
//!
//! Invariant: log records before the split record refer to whole partitions, later ones to halves,
//! also in every replay. A sequence that a half has not seen when it begins is missing there until
//! other replicas report that it never belonged to it; reserved versions are voided here.

use super::{Shard, ShardState};
use crate::disk::Disk;
use crate::log::Control;
use crate::model::causality::KeyState;
use crate::model::token::PARTITION_BITS_MAX;
use crate::model::{Kind, PartitionId, RecordRef, Token};
use crate::replicas::set_of;
use crate::runtime::Runtime;
use crate::{Error, Result};

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// The ring has `2^partition_bits` partitions.
    #[inline]
    #[must_use]
    pub fn partition_bits(&self) -> u32 {
        self.state.partition_bits.get()
    }

    /// The partition of a token.
    #[inline]
    #[must_use]
    pub fn partition_of(&self, token: Token) -> PartitionId {
        token.partition(self.partition_bits())
    }

    /// Number of splits since the ring was created.
    #[must_use]
    pub fn splits(&self) -> u32 {
        self.partition_bits() - self.state.identity.partition_bits
    }

    /// Splits partitions until they were split this many times. All partition numbers then refer to
    /// the finer ring immediately, before the split is durable: nothing numbered by it becomes
    /// durable earlier.
    ///
    /// # Errors
    /// `Invalid` when they were split more often, or there would be too many; `Poisoned`, `Full`.
    /// State: fewer splits than requested.
    pub fn split_to(&self, splits: u32) -> Result<()> {
        let (known, founding) = (self.splits(), self.state.identity.partition_bits);
        if splits < known || founding + splits > PARTITION_BITS_MAX {
            let what =
                format!("cannot change the split count of the partitions from {known} to {splits}");
            return Err(Error::Invalid { what });
        }
        (known..splits).try_for_each(|_| self.split())
    }

    fn split(&self) -> Result<()> {
        let state: &ShardState<D, R> = &self.state;
        let lsn = state.log.append_control(Control::Split)?;
        let bits = state.partition_bits.get() + 1;
        state.partition_bits.set(bits);
        state.versions.borrow_mut().split();
        state.keep.split();
        state.gaps.borrow_mut().split();
        state.compactor.set_partition_bits(bits);
        state.control_at.set(lsn);
        state.reserved.borrow_mut().split(bits);
        self.void_late();
        Ok(())
    }

    /// Records that a record was numbered `splits` splits ago, by a node that had not split yet:
    /// the other parts of its partition at that time will never receive its writes.
    ///
    /// # Errors
    /// As [`Shard::adopt_seen`]. State: other replicas have to report it.
    pub fn note_pre_split_record(&self, record: &RecordRef<'_>, splits: u32) -> Result<()> {
        let mut dots = vec![(record.dot, record.timestamp)];
        if record.kind == Kind::Siblings
            && let Ok(state) = KeyState::of_record(record)
        {
            dots.extend(state.siblings().iter().map(|it| (it.dot, it.timestamp)));
        }
        let (own, seen) = (self.partition_of(record.token), set_of(dots));
        let mut others = own.whole(splits).parts(splits).filter(|part| *part != own);
        others.try_for_each(|part| self.adopt_seen(part, &seen).map(drop))
    }
}

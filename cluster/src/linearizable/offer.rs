//! The rules by which a replica promises and accepts a ballot in one step.
//!
//! If the proposer and one other replica are a majority, that replica can end the first phase by itself. The proposer
//! promises its ballot, builds the new record on its own record (the *base*), and *offers* it. A replica that has nothing
//! above the base takes the offer. A majority has then promised the ballot and has the base as its greatest record, which
//! is the condition for proposing. An offer names the replica's boot epoch, because a restart erases the fences and purge
//! floors that may forbid a delayed one.
//!
//! An unconditional write needs the old record only for its idempotency keys. Its offer is *blind*: it also replaces any
//! record that is [too old to remember one](RetryWindow), so no replica has to read such a record. Two rounds would have
//! built the same record.
//!
//! Invariant: the proposer logs an offered record only after another replica has taken it, because a record on an outdated
//! base would hide a chosen one. Until its log has that record or a greater one, the proposer keeps the version reserved,
//! unless [no replica can have the record](super::batch::Fate). `tests/exhaustive.rs` shows why each rule is needed.

use annulus_engine::model::{RecordRef, Timestamp, WallMicros};

use super::once::{COPIES_US, LEAD_US_MAX};
use super::proposer::clocks::{START_LEAD_US_MAX, starts_too_early};
use super::{Version, value};
use crate::message::batch::offers::OfferTerms;

impl OfferTerms {
    /// Records up to `forgotten` are outside the proposer's retry window. A later base may never have been chosen, so
    /// its idempotency keys must not return over a record that has overruled it.
    #[inline]
    #[must_use]
    pub fn new(
        base: Version,
        reads_value: bool,
        forgotten: Timestamp,
        ttl_start: Option<WallMicros>,
    ) -> OfferTerms {
        OfferTerms { base, is_blind: !reads_value && base.0 <= forgotten, ttl_start }
    }

    /// Whether the offer may replace a replica's latest record, which has this ballot and dot. Records up to `forgotten`
    /// are outside the replica's retry window.
    #[inline]
    #[must_use]
    pub fn may_replace(&self, stored: Option<Version>, forgotten: Timestamp) -> bool {
        match stored {
            Some(stored) => stored <= self.base || (self.is_blind && stored.0 <= forgotten),
            // The replica may have purged a tombstone above the base.
            None => self.is_blind || self.base == Version::default(),
        }
    }

    /// Whether a replica with this clock agrees with the time at which the write starts a TTL, or finds its base live.
    /// Otherwise two rounds compare all clocks.
    #[inline]
    #[must_use]
    pub fn agrees_with_clock(&self, wall: WallMicros) -> bool {
        self.ttl_start.is_none_or(|start| {
            !starts_too_early(start, wall) && start.0.saturating_sub(wall.0) <= START_LEAD_US_MAX
        })
    }
}

/// Separates the records of a replica that may still matter to a retry from the older ones.
///
/// A key remembers a write until its ballots are [`COPIES_US`] past the time in the idempotency key. If the proposer's
/// clock is behind, that time is up to `COPIES_US` after the record's own ballot. The window is twice as long while the replica
/// may have such a record.
#[derive(Clone, Copy, Debug)]
pub(super) struct RetryWindow {
    /// No stored number above this is more than [`LEAD_US_MAX`] ahead of its record's ballot.
    early_number_max: u64,
}

impl RetryWindow {
    /// For a replica whose records are all at or below `floor`.
    pub(super) fn new(floor: Timestamp) -> RetryWindow {
        RetryWindow { early_number_max: floor.wall().0 + COPIES_US }
    }

    /// The replica has stored a record.
    #[inline]
    pub(super) fn note(&mut self, record: &RecordRef<'_>) {
        self.note_number(value::greatest_number(record), record.timestamp);
    }

    /// The replica has stored the number of an idempotency key under this ballot.
    #[inline]
    pub(super) fn note_number(&mut self, number: u64, ballot: Timestamp) {
        if number > ballot.wall().0 + LEAD_US_MAX {
            self.early_number_max = self.early_number_max.max(number);
        }
    }

    /// A write under `ballot` would keep nothing of what the records up to the result remember.
    #[inline]
    pub(super) fn start(self, ballot: Timestamp) -> Timestamp {
        let needed = ballot.wall().0.saturating_sub(COPIES_US);
        let lead_us = if self.early_number_max < needed { LEAD_US_MAX } else { COPIES_US };
        Timestamp::new(WallMicros(needed.saturating_sub(lead_us + 1)), 0)
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::{Dot, NamespaceId, OriginId, Token};
    use annulus_net::wire::fields::OnceId;
    use proptest::prelude::*;

    use super::*;
    use crate::linearizable::Memory;

    const SECOND_US: u64 = 1_000_000;

    fn version(wall_us: u64) -> Version {
        (Timestamp::new(WallMicros(wall_us), 0), Dot { origin: OriginId(2), sequence: wall_us })
    }

    fn note(window: &mut RetryWindow, (timestamp, dot): Version, memory: &Memory) {
        let (kind, expiry_ms, bytes) = value::stored(Some(b"v"), 0, (timestamp, dot), memory);
        let (token, namespace, key, value) = (Token(1), NamespaceId(1), b"k", bytes[..].into());
        let incarnation = 0;
        window.note(&RecordRef {
            token,
            namespace,
            incarnation,
            kind,
            dot,
            timestamp,
            expiry_ms,
            key,
            value,
        });
    }

    #[test]
    fn offer_replaces_only_its_base_or_what_a_blind_write_may_forget() {
        let (base, forgotten) = (version(20), version(30).0);
        let replaces = |terms: OfferTerms| {
            [None, Some(10), Some(20), Some(30), Some(31)]
                .map(|stored| terms.may_replace(stored.map(version), forgotten))
        };
        let terms = OfferTerms::default();
        assert_eq!(replaces(terms), [true, false, false, false, false]);
        assert_eq!(replaces(OfferTerms { base, ..terms }), [false, true, true, false, false]);
        assert_eq!(
            replaces(OfferTerms { is_blind: true, ..terms }),
            [true, true, true, true, false]
        );
    }

    #[test]
    fn retry_window_is_longer_after_a_start_and_after_a_clock_that_was_ahead() {
        let length_s = |window: RetryWindow, now_s: u64| {
            now_s - window.start(version(now_s * SECOND_US).0).wall().0.div_ceil(SECOND_US)
        };
        let mut window = RetryWindow::new(version(100 * SECOND_US).0);
        assert_eq!([160, 161].map(|now_s| length_s(window, now_s)), [60, 31]);
        for (number_s, lengths_s) in [(201, [31, 31]), (210, [60, 31])] {
            let (made, once) =
                (version(200 * SECOND_US), OnceId { client: 1, number: number_s * SECOND_US });
            note(&mut window, made, &Memory::default().after(Some(once), made));
            assert_eq!([240, 241].map(|now_s| length_s(window, now_s)), lengths_s);
        }
    }

    proptest! {
        #[test]
        fn blind_write_builds_the_same_record_as_one_that_reads(
            writes in prop::collection::vec((0..20u64, 0..3u8, 0..=2 * COPIES_US, any::<bool>()), 1..24),
            restarts in any::<bool>(),
            age_us in 25 * SECOND_US..70 * SECOND_US,
        ) {
            let (mut window, mut memory) = (RetryWindow::new(Timestamp::ZERO), Memory::default());
            let mut last = version(100 * SECOND_US);
            for (client, kind, offset_us, is_exact) in writes {
                last = version(last.0.wall().0 + 1000);
                let offset_us = if is_exact { COPIES_US } else { offset_us };
                let id = OnceId { client, number: last.0.wall().0 + offset_us - COPIES_US };
                match kind {
                    0 => memory.add(Some(id), last),
                    1 => memory.add_sum(id, last, 1),
                    _ => memory.fence = memory.fence.max(id.number),
                }
                note(&mut window, last, &memory);
            }
            let window = if restarts { RetryWindow::new(last.0) } else { window };
            let blind = version(last.0.wall().0 + age_us);
            let is_replaced = last.0 <= window.start(blind.0);
            prop_assert!(!is_replaced || memory.after(None, blind) == Memory::default());
            prop_assert!(is_replaced || age_us <= 2 * COPIES_US + 1);
        }
    }
}

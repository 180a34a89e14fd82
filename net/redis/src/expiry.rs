//! Times of expiry in arguments: `EX 10`, `PXAT 1767225600000` and the like.
//!
//! Invariant: inside, a time is a moment in milliseconds since 2024-01-01, as the store has it; 0 is never.

use annulus_model::limits::TTL_MS_MAX;
use annulus_model::timestamp::EPOCH_UNIX_MICROS;

use super::number::parse_integer;

/// Milliseconds from the beginning of Unix time to that of the store's.
const EPOCH_UNIX_MS: i64 = 1_704_067_200_000;
const _: () = assert!(EPOCH_UNIX_MS as u64 * 1000 == EPOCH_UNIX_MICROS);

/// How an argument gives a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unit {
    /// In seconds, else in milliseconds.
    pub is_seconds: bool,
    /// A moment of Unix time, else from now on.
    pub is_moment: bool,
}

impl Unit {
    /// The unit of an option of SET and GETEX.
    #[must_use]
    pub fn of_option(name: &[u8]) -> Option<Unit> {
        let (first, rest) = name.split_first()?;
        let is_seconds = match first.to_ascii_uppercase() {
            b'E' => true,
            b'P' => false,
            _ => return None,
        };
        let is_moment = rest.eq_ignore_ascii_case(b"XAT");
        (is_moment || rest.eq_ignore_ascii_case(b"X")).then_some(Unit { is_seconds, is_moment })
    }

    /// The moment that a number means, at this time. It may lie in the past; then it is at least 1.
    ///
    /// # Errors
    /// The number is out of range; `None` if it is none.
    pub fn moment(self, text: &[u8], now_ms: u64) -> Result<u64, Option<()>> {
        let number = parse_integer(text).ok_or(None)?;
        let scaled = if self.is_seconds { number.checked_mul(1000) } else { Some(number) };
        let now = i64::try_from(now_ms).unwrap_or(i64::MAX);
        let moment = match self.is_moment {
            true => scaled.map(|unix| unix.saturating_sub(EPOCH_UNIX_MS)),
            false => scaled.and_then(|left| now.checked_add(left)),
        };
        let moment = moment.ok_or(Some(()))?;
        let longest = i64::try_from(TTL_MS_MAX).unwrap_or(i64::MAX);
        if moment.saturating_sub(now) > longest {
            return Err(Some(()));
        }
        Ok(u64::try_from(moment).unwrap_or(0).max(1))
    }
}

/// A moment as Unix time in milliseconds.
#[must_use]
pub fn to_unix_ms(moment: u64) -> i64 {
    i64::try_from(moment).unwrap_or(i64::MAX).saturating_add(EPOCH_UNIX_MS)
}

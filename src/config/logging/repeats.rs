//! The same warning comes at most once a minute, with a count of those left out.
//!
//! Invariant: pure; time is an argument. "The same" is decided by the caller, who gives each warning
//! the place in the source that it comes from and a number made of what it speaks of. One place gets
//! at most [`VARIETY_MAX`] different ones a minute; further ones count as one. What was left out is
//! told even if the warning does not come again.

use std::collections::BTreeMap;
use std::time::Duration;

/// The same warning comes at most this often.
pub(super) const PERIOD: Duration = Duration::from_secs(60);
/// Most different warnings of one place in the source within that time.
const VARIETY_MAX: usize = 10;

/// Names a warning: where it comes from, and what it speaks of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) place: u64,
    pub(super) about: u64,
}

#[derive(Debug)]
struct Seen<T> {
    shown: Duration,
    /// When it last occurred.
    last: Duration,
    left_out: u64,
    /// What is shown if it does not come again.
    sample: T,
}

/// Warnings of the last minute.
#[derive(Debug)]
pub(super) struct Repeats<T>(BTreeMap<Key, Seen<T>>);

impl<T: Clone> Repeats<T> {
    pub(super) const fn new() -> Repeats<T> {
        Repeats(BTreeMap::new())
    }

    /// Whether a warning is to be shown now; if so, how many like it were left out before.
    pub(super) fn admit(&mut self, mut key: Key, now: Duration, sample: &T) -> Option<u64> {
        if !self.0.contains_key(&key) {
            let of_place = Key { about: 0, ..key }..=Key { about: u64::MAX, ..key };
            if self.0.range(of_place).count() >= VARIETY_MAX {
                key.about = u64::MAX;
            }
        }
        let Some(seen) = self.0.get_mut(&key) else {
            self.0.insert(key, Seen { shown: now, last: now, left_out: 0, sample: sample.clone() });
            return Some(0);
        };
        if now.saturating_sub(seen.shown) < PERIOD {
            seen.left_out += 1;
            seen.last = now;
            return None;
        }
        seen.shown = now;
        Some(std::mem::take(&mut seen.left_out))
    }

    /// What was left out more than a minute ago and has not come since, with the count of each and the
    /// time since it last occurred. Forgets what is old.
    pub(super) fn take_due(&mut self, now: Duration) -> Vec<(T, u64, Duration)> {
        let mut due = Vec::new();
        self.0.retain(|_, seen| {
            if now.saturating_sub(seen.shown) < PERIOD {
                return true;
            }
            if seen.left_out == 0 {
                return false;
            }
            let age = now.saturating_sub(seen.last);
            due.push((seen.sample.clone(), std::mem::take(&mut seen.left_out), age));
            seen.shown = now;
            true
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Duration {
        Duration::from_secs(second)
    }

    #[test]
    fn repeated_warning_is_logged_once_a_minute_with_a_count() {
        let mut repeats = Repeats::new();
        let key = Key { place: 1, about: 7 };
        let shown: Vec<(u64, u64)> = (0..=180)
            .filter_map(|second| Some((second, repeats.admit(key, at(second), &"x")?)))
            .collect();
        assert_eq!(shown, [(0, 0), (60, 59), (120, 59), (180, 59)]);
        assert_eq!(repeats.admit(Key { place: 1, about: 8 }, at(181), &"y"), Some(0), "another");
    }

    #[test]
    fn suppressed_count_is_logged_without_a_further_repeat() {
        let mut repeats = Repeats::new();
        let key = Key { place: 1, about: 7 };
        let shown = (0..5).filter_map(|second| repeats.admit(key, at(second), &"x"));
        assert_eq!(shown.collect::<Vec<_>>(), [0]);
        assert!(repeats.take_due(at(59)).is_empty());
        assert_eq!(repeats.take_due(at(60)), [("x", 4, at(56))]);
        assert_eq!(repeats.admit(key, at(61), &"x"), None, "that was the one of this minute");
        assert_eq!(repeats.take_due(at(120)), [("x", 1, at(59))]);
        assert!(repeats.take_due(at(180)).is_empty() && repeats.0.is_empty());
    }

    #[test]
    fn flood_of_distinct_warnings_from_one_site_is_bounded() {
        let mut repeats = Repeats::new();
        let shown = (0..1000)
            .filter(|about| repeats.admit(Key { place: 1, about: *about }, at(0), &"x").is_some())
            .count();
        assert_eq!(shown, VARIETY_MAX + 1);
        assert!(repeats.admit(Key { place: 2, about: 0 }, at(0), &"x").is_some());
        assert_eq!(repeats.take_due(at(60)), [("x", 989, at(60))]);
    }
}

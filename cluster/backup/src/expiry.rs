//! Decides which backups have expired.
//!
//! Invariant: pure. Neither an outage nor a wrong clock reading expires the history: a backup counts as no younger than
//! its successors, and an outage does not count towards the age of the backups before it.

use std::time::Duration;

use super::cluster::micros;

/// A pause between two backups is an outage if it is longer than this,
const OUTAGE_MIN: Duration = Duration::from_secs(3600);
/// longer than this fraction of the retention period, and this many times as long as the usual pause.
const OUTAGE_FACTOR: u64 = 4;
/// The usual pause is the median of this many pauses on each side, so that a new schedule soon becomes usual.
const NEIGHBOURS: usize = 16;

/// Which backups have expired, given their times in the order of their creation. The last one never has.
pub(super) fn expired(begun_us: &[u64], keep_us: u64) -> Vec<bool> {
    let Some(&now_us) = begun_us.last() else { return Vec::new() };
    // From the newest backup to the oldest: the time until the next one.
    let mut later_us = now_us;
    let pauses = begun_us.iter().rev().map(|&begun_us| {
        let pause_us = later_us.saturating_sub(begun_us);
        later_us -= pause_us;
        pause_us
    });
    let pauses: Vec<u64> = pauses.collect();
    let mut age_us = 0;
    let expired = begun_us.iter().rev().enumerate().map(|(index, &begun_us)| {
        age_us += if is_outage(&pauses, index, keep_us) { 0 } else { pauses[index] };
        age_us > keep_us
            && now_us.checked_sub(begun_us).is_none_or(|by_own_time| by_own_time > keep_us)
    });
    let mut expired: Vec<bool> = expired.collect();
    expired.reverse();
    expired
}

fn is_outage(pauses_us: &[u64], index: usize, keep_us: u64) -> bool {
    if pauses_us[index] <= micros(OUTAGE_MIN).max(keep_us / OUTAGE_FACTOR) {
        return false;
    }
    let later = pauses_us[..index].iter().rev().take(NEIGHBOURS);
    let earlier = pauses_us[index + 1..].iter().take(NEIGHBOURS);
    let mut others: Vec<u64> = later.chain(earlier).copied().filter(|it| *it > 0).collect();
    others.sort_unstable();
    let usual_us = others.get(others.len().saturating_sub(1) / 2).copied().unwrap_or(0);
    pauses_us[index] > usual_us.saturating_mul(OUTAGE_FACTOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_US: u64 = 3_600_000_000;
    const DAY: u64 = 24;
    const YEAR: u64 = 365 * DAY;

    /// The times of the backups that stay, in hours.
    fn kept(hours: &[u64], keep_hours: u64) -> Vec<u64> {
        let begun_us: Vec<u64> = hours.iter().map(|hour| hour * HOUR_US).collect();
        let expired = expired(&begun_us, keep_hours * HOUR_US);
        let kept = hours.iter().zip(expired).filter(|(_, is_expired)| !is_expired);
        kept.map(|(hour, _)| *hour).collect()
    }

    /// The number of backups after each of these pauses, with a retention of 14 days.
    fn counts(pauses: &[u64]) -> Vec<usize> {
        let mut hours = vec![0];
        let count = |pause: &u64| {
            hours.push(hours.last().unwrap() + pause);
            hours = kept(&hours, 14 * DAY);
            hours.len()
        };
        pauses.iter().map(count).collect()
    }

    #[test]
    fn backups_expire_by_age_except_the_newest() {
        assert_eq!(kept(&[0, 6, 12, 18, 24], 12), [12, 18, 24]);
        assert_eq!(kept(&[0, 24, 48], 0), [48]);
        assert_eq!(kept(&[0, 24, 25, 49, 73], 30), [49, 73]);
        assert_eq!(kept(&[5], 0), [5]);
    }

    #[test]
    fn clock_step_does_not_expire_the_history() {
        assert_eq!(kept(&[0, YEAR], 12), [0, YEAR]);
        assert_eq!(kept(&[0, 6, 12, YEAR], 12), [0, 6, 12, YEAR]);
        // The clock stays ahead: the history expires at the usual pace.
        assert_eq!(kept(&[0, 6, 12, YEAR, YEAR + 6], 12), [6, 12, YEAR, YEAR + 6]);
        // The clock is corrected: the backup from the future expires with its successor.
        assert_eq!(kept(&[0, YEAR, 12, 18], 12), [YEAR, 12, 18]);
        assert_eq!(kept(&[YEAR, 12, 18, 24, 30], 12), [18, 24, 30]);
        // An outage preceded the step.
        assert_eq!(kept(&[0, 720, 726, 2000], 12), [0, 720, 726, 2000]);
        // The clock was behind once.
        assert_eq!(kept(&[YEAR, 0, YEAR + 12], 12), [YEAR, 0, YEAR + 12]);
    }

    #[test]
    fn repeated_outages_do_not_expire_the_history() {
        for backups_between in 0..5 {
            let outage = [&[21 * DAY][..], &vec![DAY; backups_between]].concat();
            let counts = counts(&[vec![DAY; 20], outage.repeat(6), vec![DAY; 15]].concat());
            assert!(counts[14..].iter().all(|count| *count >= 15), "{counts:?}");
            assert_eq!(counts.last(), Some(&15));
        }
    }

    #[test]
    fn nights_and_a_slower_schedule_are_not_outages() {
        let office_day = [vec![1; 8], vec![16]].concat();
        assert_eq!(counts(&office_day.repeat(30)).last(), Some(&(14 * 9 + 1)));
        assert_eq!(counts(&[vec![1; 400], vec![7 * DAY; 12]].concat()).last(), Some(&3));
    }
}

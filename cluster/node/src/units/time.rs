//! Parses a point in time that a user has written, such as `2026-12-22T13:05:00+02:00`.
//!
//! Invariant: every character of the text is interpreted, or the text is refused. Every command and input format that accepts
//! a point in time uses [`parse_time`].

use std::time::UNIX_EPOCH;

use annulus_engine::model::WallMicros;
use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;

const MICROS_PER_MINUTE: i64 = 60_000_000;

/// A text that is not a point in time.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid time `{}`: {reason}; write for example 2026-01-31T12:00:00Z or 2026-01-31T14:00:00+02:00",
    text.escape_debug()
)]
#[non_exhaustive]
pub struct InvalidTime {
    text: String,
    reason: &'static str,
}

/// Parses `DATE TIME [ZONE]`, a superset of RFC 3339.
///
/// | part | forms                                                                      |
/// |------|----------------------------------------------------------------------------|
/// | date | `2026-12-22`, followed by `T` or a space                                   |
/// | time | `13:05`, `13:05:00`, `13:05:00.25`, `13:05:00,25`                          |
/// | zone | `Z`, `UTC`, `GMT`, `+02:00`, `+0200`, `+02`, optionally after a space; UTC if omitted |
///
/// The result is rounded down to a microsecond. A leap second counts as the second before it. Times before 2024-01-01, where
/// [`WallMicros`] begins, return zero.
///
/// # Errors
/// Its message quotes the text, names the invalid part and gives an example.
pub fn parse_time(text: &str) -> Result<WallMicros, InvalidTime> {
    let unix_us = parse_unix_us(text.trim())
        .map_err(|reason| InvalidTime { text: text.to_owned(), reason })?;
    Ok(WallMicros(u64::try_from(unix_us).unwrap_or(0).saturating_sub(EPOCH_UNIX_MICROS)))
}

fn parse_unix_us(text: &str) -> Result<i64, &'static str> {
    let mut rest = text;
    let date = take_pattern(&mut rest, "0000-00-00").ok_or("expected a date as YYYY-MM-DD")?;
    let no_time = "expected a time of day as HH:MM:SS after the date";
    rest = rest.strip_prefix(['T', 't', ' ']).ok_or(no_time)?;
    let hour_and_minute = take_pattern(&mut rest, "00:00").ok_or(no_time)?;
    let (second, fraction_us) = match take_pattern(&mut rest, ":00") {
        Some(second) => (second, take_fraction_us(&mut rest)),
        None => (":00", 0),
    };
    let offset_minutes = parse_offset_minutes(rest.trim_start_matches(' '))
        .ok_or("expected Z, UTC or an offset such as +02:00 after the time of day")?;
    // The library is only used for the calendar: it ignores some offsets and trailing characters.
    let local_us = humantime::parse_rfc3339(&format!("{date}T{hour_and_minute}{second}Z"))
        .ok()
        .and_then(|local| local.duration_since(UNIX_EPOCH).ok())
        .and_then(|local| i64::try_from(local.as_micros()).ok())
        .ok_or("the date or the time of day is out of range")?;
    Ok(local_us + fraction_us - offset_minutes * MICROS_PER_MINUTE)
}

/// Removes a prefix that matches `pattern`, in which `0` stands for any digit.
fn take_pattern<'a>(rest: &mut &'a str, pattern: &str) -> Option<&'a str> {
    let (prefix, suffix) = rest.split_at_checked(pattern.len())?;
    let is_match = prefix.bytes().zip(pattern.bytes()).all(|(byte, expected)| match expected {
        b'0' => byte.is_ascii_digit(),
        _ => byte == expected,
    });
    is_match.then(|| {
        *rest = suffix;
        prefix
    })
}

/// Removes the fraction of a second, if there is one.
fn take_fraction_us(rest: &mut &str) -> i64 {
    let Some(fraction) = rest.strip_prefix(['.', ',']) else { return 0 };
    let (digits, suffix) =
        fraction.split_at(fraction.bytes().take_while(u8::is_ascii_digit).count());
    *rest = suffix;
    let padded = digits.bytes().chain(std::iter::repeat(b'0')).take(6);
    padded.fold(0, |micros, digit| 10 * micros + i64::from(digit - b'0'))
}

/// Minutes by which a time zone is ahead of UTC.
fn parse_offset_minutes(zone: &str) -> Option<i64> {
    if ["", "Z", "UTC", "GMT"].iter().any(|name| zone.eq_ignore_ascii_case(name)) {
        return Some(0);
    }
    let mut rest = zone.strip_prefix(['+', '-'])?;
    let hours: i64 = take_pattern(&mut rest, "00")?.parse().ok()?;
    let mut minutes = 0;
    if !rest.is_empty() {
        rest = rest.strip_prefix(':').unwrap_or(rest);
        minutes = take_pattern(&mut rest, "00")?.parse().ok()?;
    }
    let sign = if zone.starts_with('-') { -1 } else { 1 };
    (rest.is_empty() && hours < 24 && minutes < 60).then_some(sign * (hours * 60 + minutes))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    /// 2024-01-02T01:00:00Z.
    const SAMPLE_US: u64 = 25 * 3_600_000_000;

    /// The date and the time of day, with six fractional digits and without a zone.
    fn local_text(wall_us: u64, offset_minutes: i64) -> String {
        let unix_us =
            (wall_us + EPOCH_UNIX_MICROS).saturating_add_signed(offset_minutes * MICROS_PER_MINUTE);
        let text = humantime::format_rfc3339_micros(UNIX_EPOCH + Duration::from_micros(unix_us));
        text.to_string().replace('Z', "")
    }

    #[test]
    fn common_formats_are_accepted() {
        for (text, fraction_us) in [
            ("2024-01-02T01:00:00Z", 0),
            ("2024-01-02t01:00:00z", 0),
            (" 2024-01-02 01:00:00\n", 0),
            ("2024-01-02 01:00", 0),
            ("2024-01-02 01:00:00 UTC", 0),
            ("2024-01-02T01:00:00-00:00", 0),
            ("2024-01-02T01:00:00.Z", 0),
            ("2024-01-02T03:00:00.5+02:00", 500_000),
            ("2024-01-01 20:00:00 -0500", 0),
            ("2024-01-02 03:00:00.25+02", 250_000),
            // GNU date: -Iminutes, -Iseconds, -Ins, --rfc-3339=seconds, --rfc-3339=ns.
            ("2024-01-02T06:45+05:45", 0),
            ("2024-01-02T03:00:00+02:00", 0),
            ("2024-01-02T03:00:00,123456789+02:00", 123_456),
            ("2024-01-01 21:30:00-03:30", 0),
            ("2024-01-01 17:00:00.000001999-08:00", 1),
        ] {
            assert_eq!(parse_time(text), Ok(WallMicros(SAMPLE_US + fraction_us)), "{text}");
        }
        assert_eq!(parse_time("2026-06-30T23:59:60Z"), parse_time("2026-06-30T23:59:59Z"));
        assert_eq!(parse_time("1970-01-01T00:00:00+02:00"), Ok(WallMicros(0)));
    }

    #[test]
    fn partly_valid_text_is_refused() {
        for text in [
            "",
            "soon",
            "12h",
            "1767225600",
            "2026-01-31",
            "2026-01-31T12",
            "2026-01-31T12-00-00Z",
            "2026-01-31T12:00:0",
            "2026-01-31T12:00.5",
            "2026-02-30T12:00:00Z",
            "2026-01-31T24:00:00Z",
            "2026-01-31T12:00:00Zulu",
            "2026-01-31T12:00:00Z+02",
            "2026-01-31T12:00:00.5+ab:cd",
            "2026-01-31T12:00:00+",
            "2026-01-31T12:00:00+2",
            "2026-01-31T12:00:00+02:",
            "2026-01-31T12:00:00+24:00",
            "2026-01-31T12:00:00+02:60",
            "2026-01-31T12:00:00+02:00:30",
            "2026-01-31T12:00:00+\u{e9}1",
            "2026-01-31 12:00:00 CET",
            "2026-01-31 12:00:00 UTC+2",
            "2026-01-31 02:00:00 PM",
        ] {
            assert!(
                parse_time(text).unwrap_err().to_string().contains("2026-01-31T12:00:00Z"),
                "{text}"
            );
        }
    }

    proptest! {
        #[test]
        fn every_notation_of_a_time_has_the_same_value(
            wall_us in 0u64..1 << 57,
            offset_minutes in prop_oneof![-1439i64..1440, (-23i64..24).prop_map(|hours| hours * 60)],
            separator in "[Tt ]",
            decimal_mark in "[.,]",
            extra_digits in "[0-9]{0,12}",
            space in " ?",
            colon in ":?",
            is_short: bool,
        ) {
            let local = local_text(wall_us, offset_minutes).replace('T', &separator).replace('.', &decimal_mark);
            let sign = if offset_minutes < 0 { '-' } else { '+' };
            let (hours, minutes) = (offset_minutes.abs() / 60, offset_minutes.abs() % 60);
            let minutes = if is_short && minutes == 0 { String::new() } else { format!("{colon}{minutes:02}") };
            let text = format!("{local}{extra_digits}{space}{sign}{hours:02}{minutes}");
            prop_assert_eq!(parse_time(&text), Ok(WallMicros(wall_us)), "{}", text);
        }

        #[test]
        fn text_after_the_zone_is_never_ignored(
            wall_us in 0u64..1 << 57,
            zone in "Z|UTC|[+-]0[0-9]:?[0-5][0-9]",
            suffix in "\\PC{0,3}[!-~]",
        ) {
            let text = format!("{}{zone}{suffix}", local_text(wall_us, 0));
            prop_assert!(parse_time(&text).is_err(), "{}", text);
        }

        /// Earlier releases passed the text to this function of the library.
        #[test]
        fn utc_times_keep_their_released_meaning(
            text in "[12][09][0-9]{2}-[01][0-9]-[0-3][0-9][T ][0-2][0-9]:[0-6][0-9]:[0-6][0-9](\\.[0-9]{0,12})?(Z|\\+00:00)?",
        ) {
            let released = humantime::parse_rfc3339_weak(&text).ok().map(|time| {
                let unix_us = u64::try_from(time.duration_since(UNIX_EPOCH).unwrap().as_micros()).unwrap();
                WallMicros(unix_us.saturating_sub(EPOCH_UNIX_MICROS))
            });
            prop_assert_eq!(parse_time(&text).ok(), released);
        }

        #[test]
        fn time_parser_never_panics(prefix_size in 0usize..26, suffix in "\\PC{0,12}") {
            let _ = parse_time(&format!("{}{suffix}", &"2026-01-31T12:00:00.5+02:00"[..prefix_size]));
        }
    }
}

//! Numbers as Redis reads and writes them.
//!
//! Invariant: an integer has one form only: no blanks, no plus sign, no leading zeros. Sums of decimal numbers are exact
//! to 17 places.

/// Places behind the point.
const DECIMAL_DIGITS: u32 = 17;
/// One, with these places.
const ONE: i128 = 10i128.pow(DECIMAL_DIGITS);

/// Reads an integer.
#[inline]
#[must_use]
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    let (is_negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    match digits {
        [b'0'] => return (!is_negative).then_some(0),
        [b'1'..=b'9', ..] if digits.len() <= 19 => {}
        _ => return None,
    }
    let mut value: u64 = 0;
    for byte in digits {
        if !byte.is_ascii_digit() {
            return None;
        }
        // 19 digits are below 2^64.
        value = value * 10 + u64::from(byte - b'0');
    }
    match is_negative {
        true => 0i64.checked_sub_unsigned(value),
        false => i64::try_from(value).ok(),
    }
}

/// A decimal number with 17 places, or infinity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decimal {
    /// This many 10^-17.
    Finite(i128),
    /// Too large, or said to be infinite.
    Infinite,
}

impl Decimal {
    /// Reads a number such as `-1.5`, `3e10` or `inf`.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Decimal> {
        let text = std::str::from_utf8(text).ok()?;
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
        if ["inf", "infinity"].iter().any(|it| unsigned.eq_ignore_ascii_case(it)) {
            return Some(Decimal::Infinite);
        }
        let (mantissa, exponent) = match unsigned.split_once(['e', 'E']) {
            Some((mantissa, exponent)) => (mantissa, exponent.parse::<i32>().ok()?),
            None => (unsigned, 0),
        };
        let (whole, part) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        if (whole.is_empty() && part.is_empty()) || !is_digits(whole) || !is_digits(part) {
            return None;
        }
        let places = i32::try_from(DECIMAL_DIGITS).ok()?;
        let mut value: i128 = 0;
        let mut left = i32::try_from(whole.len()).ok()?.saturating_add(exponent);
        for digit in whole.bytes().chain(part.bytes()) {
            if left > -places {
                let Some(next) = value.checked_mul(10) else { return Some(Decimal::Infinite) };
                value = next + i128::from(digit - b'0');
            }
            left -= 1;
        }
        // Places that the text does not have.
        let missing = left.saturating_add(places);
        for _ in 0..missing.max(0) {
            if value == 0 {
                break;
            }
            let Some(next) = value.checked_mul(10) else { return Some(Decimal::Infinite) };
            value = next;
        }
        Some(Decimal::Finite(if text.starts_with('-') { -value } else { value }))
    }

    /// The sum; `None` if it is too large.
    #[must_use]
    pub fn plus(self, other: Decimal) -> Option<Decimal> {
        match (self, other) {
            (Decimal::Finite(a), Decimal::Finite(b)) => a.checked_add(b).map(Decimal::Finite),
            _ => None,
        }
    }
}

impl std::fmt::Display for Decimal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Decimal::Finite(value) = self else { return f.write_str("inf") };
        let sign = if *value < 0 { "-" } else { "" };
        let (whole, part) =
            (value.unsigned_abs() / ONE.unsigned_abs(), value.unsigned_abs() % ONE.unsigned_abs());
        let part = format!("{part:017}");
        match part.trim_end_matches('0') {
            "" => write!(f, "{sign}{whole}"),
            part => write!(f, "{sign}{whole}.{part}"),
        }
    }
}

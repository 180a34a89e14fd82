//! Numbers as people write and read them: counts in options, and latencies in tables.

/// The text is not a count, or the count is too large.
#[derive(Debug, thiserror::Error)]
#[error("expected a whole number, such as 2500, 100k or 1M")]
pub(crate) struct InvalidCount;

/// Parses a count such as `2500`, `100k` or `1M`. The suffixes are powers of 1,000.
pub(crate) fn parse_count(text: &str) -> Result<u64, InvalidCount> {
    let suffixes = [(['k', 'K'], 1_000), (['m', 'M'], 1_000_000), (['g', 'G'], 1_000_000_000)];
    let scaled = |(letters, factor)| Some((text.strip_suffix::<[char; 2]>(letters)?, factor));
    let (digits, factor) = suffixes.into_iter().find_map(scaled).unwrap_or((text, 1));
    let count = digits.parse::<u64>().ok().and_then(|it| it.checked_mul(factor));
    count.ok_or(InvalidCount)
}

/// Parses a rate, which is a count or any decimal number.
pub(crate) fn parse_rate(text: &str) -> Result<f64, &'static str> {
    let count = || parse_count(text).map(|it| it as f64);
    text.parse().or_else(|_| count()).map_err(|_| "expected a number, such as 0.5, 2500 or 100k")
}

/// A cell of a table in microseconds. From 10 ms, it has a unit of its own.
pub(crate) fn latency_cell(micros: f64) -> String {
    if micros < 10_000.0 {
        format!("{micros:.1}")
    } else if micros < 1_000_000.0 {
        format!("{:.1}ms", micros / 1e3)
    } else {
        format!("{:.2}s", micros / 1e6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_have_decimal_suffixes() {
        let parsed = ["0", "+7", "100k", "1M", "2G"].map(|it| parse_count(it).unwrap());
        assert_eq!(parsed, [0, 7, 100_000, 1_000_000, 2_000_000_000]);
        for text in ["", "M", "-1", "1.5M", "1MiB", "1kk", "99999999999G"] {
            assert!(parse_count(text).is_err(), "{text}");
        }
    }

    #[test]
    fn rates_are_counts_or_fractions() {
        assert_eq!(["0.5", "1e3", "2k"].map(parse_rate), [Ok(0.5), Ok(1e3), Ok(2e3)]);
        assert!(parse_rate("fast").is_err());
    }

    #[test]
    fn long_latencies_have_a_unit() {
        let cells = [9999.9, 12_345.6, 1_015_545.9].map(latency_cell);
        assert_eq!(cells, ["9999.9", "12.3ms", "1.02s"]);
    }
}

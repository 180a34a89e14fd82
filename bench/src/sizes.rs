//! Distributions of value sizes: a range, weighted ranges, or a log-normal distribution.
//!
//! Invariant: every drawn size is within [`ValueSizes::bounds`].

use std::str::FromStr;

use annulus_engine::model::rng::Rng;

/// Largest size that a distribution or a trace may contain, in bytes.
pub(crate) const VALUE_SIZE_MAX: usize = 1 << 30;
/// The 99th and 99.99th percentile of the standard normal distribution. Sizes are capped at the second.
const NORMAL_P99: f64 = 2.326_348;
const NORMAL_MAX: f64 = 3.719_016;

/// Sizes in bytes that are equally likely, from `least` to `most` inclusive.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Range {
    pub(crate) least: usize,
    pub(crate) most: usize,
}

/// The value of `--value-size`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ValueSizes {
    Uniform(Range),
    /// Each range with the sum of the weights up to and including its own.
    Weighted(Vec<(Range, f64)>),
    LogNormal {
        median: f64,
        sigma: f64,
    },
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SizeError {
    #[error(
        "invalid size `{0}`: expected bytes, such as 100, 100-10240, 100:90,4096:10 or lognormal:200,8000"
    )]
    Syntax(String),
    #[error("invalid size range `{0}`: the minimum exceeds the maximum")]
    Order(String),
    #[error(
        "invalid weighted size `{0}`: expected SIZE:WEIGHT with a weight above 0, such as 100:90"
    )]
    Weight(String),
    #[error("invalid distribution `{0}`: expected lognormal:MEDIAN,P99 with 1 <= MEDIAN <= P99")]
    LogNormal(String),
    #[error("invalid distribution `{0}`: its largest values exceed 1 GiB")]
    TooLarge(String),
}

impl FromStr for Range {
    type Err = SizeError;

    fn from_str(text: &str) -> Result<Range, SizeError> {
        let number = |part: &str| part.trim().parse().map_err(|_| SizeError::Syntax(text.into()));
        let (least, most) = text.split_once('-').unwrap_or((text, text));
        let (least, most) = (number(least)?, number(most)?);
        if least <= most { Ok(Range { least, most }) } else { Err(SizeError::Order(text.into())) }
    }
}

impl FromStr for ValueSizes {
    type Err = SizeError;

    fn from_str(text: &str) -> Result<ValueSizes, SizeError> {
        let sizes = match text.split_once(':') {
            None => return text.parse().map(ValueSizes::Uniform),
            Some(("lognormal", rest)) => {
                log_normal(rest).ok_or_else(|| SizeError::LogNormal(text.into()))?
            }
            Some(_) => weighted(text)?,
        };
        match sizes.bounds().1 <= VALUE_SIZE_MAX {
            true => Ok(sizes),
            false => Err(SizeError::TooLarge(text.into())),
        }
    }
}

fn log_normal(parameters: &str) -> Option<ValueSizes> {
    let (median, p99) = parameters.split_once(',')?;
    let (median, p99): (u32, u32) = (median.trim().parse().ok()?, p99.trim().parse().ok()?);
    let sigma = (f64::from(p99) / f64::from(median)).ln() / NORMAL_P99;
    (1..=p99).contains(&median).then_some(ValueSizes::LogNormal { median: median.into(), sigma })
}

fn weighted(text: &str) -> Result<ValueSizes, SizeError> {
    let (mut ranges, mut sum) = (Vec::new(), 0.0);
    for part in text.split(',') {
        let invalid = || SizeError::Weight(part.into());
        let (range, weight) = part.split_once(':').ok_or_else(invalid)?;
        let range = range.parse()?;
        let weight = weight.trim().trim_end_matches('%').parse::<f64>().ok();
        sum += weight.filter(|it| *it > 0.0 && (sum + it).is_finite()).ok_or_else(invalid)?;
        ranges.push((range, sum));
    }
    Ok(ValueSizes::Weighted(ranges))
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "positive; saturates")]
fn log_normal_size(median: f64, sigma: f64, normal: f64) -> usize {
    (median * (sigma * normal.clamp(-NORMAL_MAX, NORMAL_MAX)).exp()).round().max(1.0) as usize
}

impl Range {
    pub(crate) fn draw(self, rng: &mut Rng) -> usize {
        self.least + rng.index(self.most - self.least + 1)
    }
}

impl ValueSizes {
    /// The smallest and the largest size.
    pub(crate) fn bounds(&self) -> (usize, usize) {
        match *self {
            ValueSizes::Uniform(range) => (range.least, range.most),
            ValueSizes::Weighted(ref ranges) => {
                ranges.iter().fold((usize::MAX, 0), |(least, most), (range, _)| {
                    (least.min(range.least), most.max(range.most))
                })
            }
            ValueSizes::LogNormal { median, sigma } => {
                let size = |normal| log_normal_size(median, sigma, normal);
                (size(-NORMAL_MAX), size(NORMAL_MAX))
            }
        }
    }

    pub(crate) fn draw(&self, rng: &mut Rng) -> usize {
        match *self {
            ValueSizes::Uniform(range) => range.draw(rng),
            ValueSizes::Weighted(ref ranges) => {
                let last = ranges.len() - 1;
                let point = rng.unit() * ranges[last].1;
                ranges[ranges.partition_point(|(_, sum)| *sum <= point).min(last)].0.draw(rng)
            }
            ValueSizes::LogNormal { median, sigma } => {
                // The Box-Muller transform.
                let radius = (-2.0 * (1.0 - rng.unit()).ln()).sqrt();
                log_normal_size(median, sigma, radius * (std::f64::consts::TAU * rng.unit()).cos())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 100,000 sizes, sorted.
    fn drawn(text: &str) -> Vec<usize> {
        let (sizes, mut rng) = (text.parse::<ValueSizes>().unwrap(), Rng::new(3));
        let mut drawn: Vec<usize> = (0..100_000).map(|_| sizes.draw(&mut rng)).collect();
        drawn.sort_unstable();
        let (least, most) = sizes.bounds();
        assert!(least <= drawn[0] && drawn[99_999] <= most, "{text}");
        drawn
    }

    #[test]
    fn weighted_sizes_follow_their_weights() {
        let drawn = drawn("100:90%, 4096:9, 8000-9000:1");
        let count = |least, most| drawn.iter().filter(|it| (least..=most).contains(*it)).count();
        let counts = [count(100, 100), count(4096, 4096), count(8000, 9000)];
        assert_eq!(counts.iter().sum::<usize>(), 100_000);
        assert!(
            (8_600..9_400).contains(&counts[1]) && (850..1_150).contains(&counts[2]),
            "{counts:?}"
        );
    }

    #[test]
    fn log_normal_sizes_have_the_given_median_and_p99() {
        let drawn = drawn("lognormal:200,8000");
        assert!((194..=206).contains(&drawn[50_000]), "{}", drawn[50_000]);
        assert!((7_400..=8_600).contains(&drawn[99_000]), "{}", drawn[99_000]);
    }

    #[test]
    fn invalid_sizes_are_refused_with_the_rule() {
        for (text, rule) in [
            ("", "expected bytes"),
            ("1k", "expected bytes"),
            ("pareto:3", "expected bytes"),
            ("9-3", "minimum exceeds"),
            ("100:1,200", "SIZE:WEIGHT"),
            ("100:0", "SIZE:WEIGHT"),
            ("100:inf", "SIZE:WEIGHT"),
            ("lognormal:0,5", "MEDIAN"),
            ("lognormal:9,5", "MEDIAN"),
            ("lognormal:1,100000000", "1 GiB"),
        ] {
            let error = text.parse::<ValueSizes>().unwrap_err().to_string();
            assert!(error.contains(rule), "{text}: {error}");
        }
    }
}

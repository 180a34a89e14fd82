//! Key distributions: uniform, zipfian, latest. All derived from a seed.
//!
//! The zipfian generator is Gray et al., "Quickly generating billion-record synthetic databases"
//! (SIGMOD 1994), as YCSB uses it. That method requires an exponent below 1, so other exponents use
//! rejection-inversion (Hörmann and Derflinger, 1996). Ranks are scattered over the key space by a permutation.

use annulus_engine::model::rng::Rng;

/// A pseudo-random bijection of 64 bits (splitmix64's finaliser).
#[inline]
#[must_use]
pub fn mix(x: u64) -> u64 {
    let mut h = x.wrapping_add(0x9E37_79B9_7F4A_7C15);
    h = (h ^ (h >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    h = (h ^ (h >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    h ^ (h >> 31)
}

/// A pseudo-random permutation of `0..count`. It permutes the next power of two until the result is in range.
#[inline]
fn scatter(mut id: u64, count: u64) -> u64 {
    let bits = count.ilog2() + 1;
    loop {
        for _ in 0..2 {
            id = id.wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15) & (u64::MAX >> (64 - bits));
            id ^= id >> bits.div_ceil(2);
        }
        if id < count {
            return id;
        }
    }
}

/// Largest Zipf exponent. With it, one key receives 99.9% of the requests.
const EXPONENT_MAX: f64 = 10.0;

/// Distribution of the drawn keys.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Distribution {
    /// All keys with equal probability.
    Uniform,
    /// The i-th most popular key with a weight of `1 / i^theta`, theta above 0 and at most 10.
    Zipf(f64),
    /// Zipfian over the newest keys.
    Latest,
}

impl std::str::FromStr for Distribution {
    type Err = String;
    fn from_str(text: &str) -> Result<Distribution, String> {
        match text.split_once(':') {
            None if text == "uniform" => Ok(Distribution::Uniform),
            None if text == "latest" => Ok(Distribution::Latest),
            None if text == "zipf" => Ok(Distribution::Zipf(0.99)),
            Some(("zipf", theta)) => match theta.parse::<f64>() {
                Ok(theta) if theta > 0.0 && theta <= EXPONENT_MAX => Ok(Distribution::Zipf(theta)),
                _ => Err(format!(
                    "invalid distribution zipf:{theta}: the exponent must be above 0 and at most \
                     {EXPONENT_MAX}, as in zipf:0.99"
                )),
            },
            _ => {
                Err(format!("invalid distribution `{text}`: expected uniform, zipf:0.99 or latest"))
            }
        }
    }
}

/// Draws key ids in 0..count.
#[derive(Clone, Debug)]
pub struct KeyChooser {
    distribution: Distribution,
    count: u64,
    zipf: Zipf,
}

#[derive(Clone, Debug)]
enum Zipf {
    Gray(Gray),
    Rejection(Rejection),
}

impl Zipf {
    fn new(count: u64, theta: f64) -> Zipf {
        match theta < 1.0 {
            true => Zipf::Gray(Gray::new(count, theta)),
            false => Zipf::Rejection(Rejection::new(count, theta)),
        }
    }

    /// A rank in 0..count; 0 is the most popular.
    fn rank(&self, count: u64, rng: &mut Rng) -> u64 {
        match self {
            Zipf::Gray(gray) => gray.rank(count, rng),
            Zipf::Rejection(rejection) => rejection.rank(count, rng),
        }
    }
}

/// Draws a point from the area under the curve `x^-theta`. The strip around each integer `k` is at least as
/// large as the weight `k^-theta`, because the curve is convex; points in the excess are drawn again.
#[derive(Clone, Debug)]
struct Rejection {
    theta: f64,
    /// The area's bounds, as values of [`Rejection::integral`]. The first strip has no excess.
    low: f64,
    high: f64,
}

impl Rejection {
    fn new(count: u64, theta: f64) -> Rejection {
        let curve = Rejection { theta, low: 0.0, high: 0.0 };
        let (low, high) = (curve.integral(1.5) - 1.0, curve.integral(count as f64 + 0.5));
        Rejection { theta, low, high }
    }

    /// The area under the curve from 1 to `x`.
    fn integral(&self, x: f64) -> f64 {
        let power = 1.0 - self.theta;
        if power == 0.0 { x.ln() } else { (power * x.ln()).exp_m1() / power }
    }

    fn inverse_integral(&self, area: f64) -> f64 {
        let power = 1.0 - self.theta;
        if power == 0.0 { area.exp() } else { ((power * area).max(-1.0).ln_1p() / power).exp() }
    }

    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "capped at count")]
    fn rank(&self, count: u64, rng: &mut Rng) -> u64 {
        loop {
            let area = self.low + rng.unit() * (self.high - self.low);
            let k = self.inverse_integral(area).round().clamp(1.0, count as f64);
            if area >= self.integral(k + 0.5) - k.powf(-self.theta) {
                return (k as u64).min(count) - 1;
            }
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Gray {
    theta: f64,
    zeta: f64,
    eta: f64,
}

impl Gray {
    fn new(count: u64, theta: f64) -> Gray {
        let zeta: f64 = (1..=count).map(|i| (i as f64).powf(-theta)).sum();
        let zeta2 = 1.0 + 0.5f64.powf(theta);
        let eta = (1.0 - (2.0 / count as f64).powf(1.0 - theta)) / (1.0 - zeta2 / zeta);
        Gray { theta, zeta, eta }
    }

    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "capped at count")]
    fn rank(&self, count: u64, rng: &mut Rng) -> u64 {
        let u = rng.unit();
        let scaled = u * self.zeta;
        if scaled < 1.0 {
            return 0;
        }
        if scaled < 1.0 + 0.5f64.powf(self.theta) {
            return 1;
        }
        let power = (self.eta * u - self.eta + 1.0).powf(1.0 / (1.0 - self.theta));
        ((count as f64 * power) as u64).min(count - 1)
    }
}

impl KeyChooser {
    /// Draws from `count` (at least 1) keys. Costs O(count) once for Zipf exponents below 1.
    #[must_use]
    pub fn new(distribution: Distribution, count: u64) -> KeyChooser {
        let zipf = match distribution {
            Distribution::Uniform => Zipf::Gray(Gray::default()),
            Distribution::Zipf(theta) => Zipf::new(count, theta),
            Distribution::Latest => Zipf::new(count, 0.99),
        };
        KeyChooser { distribution, count, zipf }
    }

    /// The next key id, if ids below `newest` (at least 1) exist.
    #[inline]
    pub fn next(&self, newest: u64, rng: &mut Rng) -> u64 {
        match self.distribution {
            Distribution::Uniform => rng.below(newest),
            Distribution::Zipf(_) => scatter(self.zipf.rank(self.count, rng) % newest, newest),
            Distribution::Latest => newest - 1 - self.zipf.rank(self.count, rng).min(newest - 1),
        }
    }
}

/// A thread's share of the key space: one of every `count` consecutive ids.
///
/// Threads that need disjoint keys (to check values, to write each key once, to insert new keys) count their
/// own ids from 0; the stripe maps them to the whole key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stripe {
    /// Index of the stripe, below `count`.
    pub index: u64,
    /// Number of stripes, at least 1.
    pub count: u64,
}

impl Stripe {
    /// The whole key space.
    pub const WHOLE: Stripe = Stripe { index: 0, count: 1 };

    /// The id in the whole key space for this stripe's id `own`.
    #[inline]
    #[must_use]
    pub fn id(&self, own: u64) -> u64 {
        own * self.count + self.index
    }

    /// Number of ids below `keys` that belong to this stripe.
    #[must_use]
    pub fn keys(&self, keys: u64) -> u64 {
        (keys + self.count - 1 - self.index) / self.count
    }
}

/// Writes the key of an id: a `k` and the id's digits, padded with zeros to `size` bytes in all.
pub fn write_key(id: u64, size: usize, key: &mut Vec<u8>) {
    key.clear();
    key.resize(size, b'0');
    let mut rest = id;
    for byte in key.iter_mut().rev() {
        *byte = b'0' + u8::try_from(rest % 10).expect("a digit");
        rest /= 10;
    }
    if size > 8
        && let Some(first) = key.first_mut()
    {
        *first = b'k';
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zipf_is_skewed_and_uniform_is_not() {
        let mut rng = Rng::new(mix(1));
        let top = |distribution, rng: &mut Rng| {
            let chooser = KeyChooser::new(distribution, 1000);
            let mut counts = vec![0u32; 1000];
            for _ in 0..100_000 {
                let id = chooser.next(1000, rng);
                counts[usize::try_from(id).unwrap()] += 1;
            }
            counts.sort_unstable();
            counts[999]
        };
        assert!(top(Distribution::Zipf(0.99), &mut rng) > 8_000);
        assert!(top(Distribution::Uniform, &mut rng) < 200);
    }

    #[test]
    fn zipf_from_exponent_one_matches_the_exact_weights() {
        const DRAWS: u32 = 100_000;
        for (count, theta) in
            [(50, 1.0), (50, 1.000_000_1), (50, 1.21), (50, 2.7), (1, 1.5), (3, 10.0)]
        {
            let (zipf, mut rng) = (Zipf::new(count, theta), Rng::new(7));
            let mut drawn = vec![0.0; usize::try_from(count).unwrap()];
            for _ in 0..DRAWS {
                drawn[usize::try_from(zipf.rank(count, &mut rng)).unwrap()] += 1.0;
            }
            let weights: Vec<f64> = (1..=count).map(|k| (k as f64).powf(-theta)).collect();
            let scale = f64::from(DRAWS) / weights.iter().sum::<f64>();
            for (rank, (drawn, weight)) in drawn.iter().zip(weights).enumerate() {
                let expected = weight * scale;
                let is_close = (drawn - expected).abs() <= 4.0 * expected.sqrt() + 1.0;
                assert!(is_close, "theta {theta}, rank {rank}: {drawn} instead of {expected}");
            }
        }
    }

    #[test]
    fn zipf_reaches_every_key() {
        for count in [1, 2, 3, 255, 256, 1000] {
            let (chooser, mut rng) =
                (KeyChooser::new(Distribution::Zipf(0.99), count), Rng::new(1));
            let drawn: std::collections::BTreeSet<u64> =
                (0..200_000).map(|_| chooser.next(count, &mut rng)).collect();
            assert!(drawn.into_iter().eq(0..count), "{count} keys");
        }
    }

    #[test]
    fn latest_stays_among_existing_keys() {
        let chooser = KeyChooser::new(Distribution::Latest, 1000);
        let mut rng = Rng::new(mix(2));
        assert!((0..10_000).all(|_| chooser.next(10, &mut rng) < 10));
    }

    #[test]
    fn stripes_assign_every_key_once() {
        for (keys, count) in [(10, 1), (10, 3), (3, 4), (12, 4)] {
            let of = |index| {
                let stripe = Stripe { index, count };
                (0..stripe.keys(keys)).map(move |own| stripe.id(own))
            };
            let mut all: Vec<u64> = (0..count).flat_map(of).collect();
            all.sort_unstable();
            assert_eq!(all, (0..keys).collect::<Vec<_>>());
        }
    }

    #[test]
    fn keys_are_distinct_and_have_the_requested_size() {
        let (mut a, mut b) = (Vec::new(), Vec::new());
        write_key(123, 16, &mut a);
        write_key(124, 16, &mut b);
        assert_eq!(a, b"k000000000000123");
        assert_ne!(a, b);
    }

    #[test]
    fn invalid_distribution_error_names_it() {
        for text in ["zipf:0", "zipf:-1", "zipf:11", "zipf:NaN", "zipf:x"] {
            let error = text.parse::<Distribution>().unwrap_err();
            assert!(error.contains(text) && error.contains("above 0 and at most 10"), "{error}");
        }
        assert_eq!("zipf:1.21".parse(), Ok(Distribution::Zipf(1.21)));
    }
}

//! Keys and partitions that get the most load.
//!
//! Invariant: a request costs a subtraction; only one in many is looked at, as many as [`SAMPLES_PER_WINDOW`] in a window whatever
//! the load is. Memory is bounded: a new key takes the place of the one with the least load, and its count (Metwally,
//! Agrawal, El Abbadi, "Efficient Computation of Frequent and Top-k Elements in Data Streams", 2005).

use std::collections::BTreeMap;

use ahash::AHashMap;
use annulus_engine::model::items::{GroupSize, split_item_key};
use annulus_engine::model::rng::Rng;
use annulus_engine::model::{Instant, NamespaceId, Token};
use annulus_net::wire::operation::Operation;

/// Time over which load is counted, in nanoseconds.
const WINDOW_NANOS: u64 = 10_000_000_000;
/// Requests that are looked at in a window, about.
const SAMPLES_PER_WINDOW: u64 = 8192;
/// Their rate is checked each time that so many were looked at.
const SAMPLES_PER_STEP: u64 = 1024;
/// Keys that are counted at a time.
const KEYS_MAX: usize = 128;

/// A key with its load. The items of a group count as one key, which is the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HotKey {
    token: Token,
    #[doc(hidden)]
    pub namespace: NamespaceId,
    #[doc(hidden)]
    pub key: Vec<u8>,
    #[doc(hidden)]
    pub reads: u64,
    #[doc(hidden)]
    pub writes: u64,
}

/// What was counted in a window.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Load {
    #[doc(hidden)]
    pub nanos: u64,
    #[doc(hidden)]
    pub keys: Vec<HotKey>,
    /// Requests by partition.
    #[doc(hidden)]
    pub partitions: BTreeMap<u32, u64>,
    /// The largest groups of items on the shard.
    #[doc(hidden)]
    pub groups: Vec<GroupSize>,
}

/// A request that is looked at.
struct Sample<'a> {
    token: Token,
    namespace: NamespaceId,
    key: &'a [u8],
    is_read: bool,
}

/// The counts of a window. A sample finds them in no cache, so it reads as few lines as possible.
#[derive(Default)]
struct Window {
    /// For each of `keys`, its token and its count, including the count that it took over from another key.
    counts: Vec<(Token, u64)>,
    keys: Vec<HotKey>,
    partitions: AHashMap<u32, u64>,
}

impl Window {
    fn add(&mut self, partition: u32, sample: Sample<'_>, weight: u64) {
        let Sample { token, namespace, key, is_read } = sample;
        *self.partitions.entry(partition).or_default() += weight;
        let at =
            self.find(token, namespace, key).unwrap_or_else(|| self.admit(token, namespace, key));
        self.counts[at].1 += weight;
        match is_read {
            true => self.keys[at].reads += weight,
            false => self.keys[at].writes += weight,
        }
    }

    fn find(&self, token: Token, namespace: NamespaceId, key: &[u8]) -> Option<usize> {
        let mut all = self.counts.iter().zip(&self.keys);
        all.position(|(count, it)| count.0 == token && it.namespace == namespace && it.key == key)
    }

    /// Gives a new key a place, which is that of the key with the lowest count if there are too many.
    fn admit(&mut self, token: Token, namespace: NamespaceId, key: &[u8]) -> usize {
        if self.keys.len() < KEYS_MAX {
            self.counts.push((token, 0));
            self.keys.push(HotKey { token, namespace, key: key.to_vec(), reads: 0, writes: 0 });
            return self.keys.len() - 1;
        }
        let counts = self.counts.iter().map(|it| it.1).enumerate();
        let (at, _) = counts.min_by_key(|it| it.1).expect("there are many");
        let least = &mut self.keys[at];
        least.key.clear();
        least.key.extend_from_slice(key);
        (least.token, least.namespace, least.reads, least.writes) = (token, namespace, 0, 0);
        self.counts[at].0 = token;
        at
    }

    fn clear(&mut self) {
        self.counts.clear();
        self.keys.clear();
        self.partitions.clear();
    }

    fn to_load(&self, nanos: u64) -> Load {
        let partitions = self.partitions.iter().map(|(id, count)| (*id, *count)).collect();
        Load { nanos, keys: self.keys.clone(), partitions, groups: Vec::new() }
    }
}

/// Counts the load of a shard's clients.
pub(crate) struct HotKeys {
    /// Requests until the next one that is looked at.
    left: u64,
    /// Each that is looked at stands for so many.
    weight: u64,
    rng: Rng,
    began: Instant,
    looked_at: u64,
    /// When the rate was last checked.
    step_began: Instant,
    current: Window,
    /// The previous window, and its length.
    last: Window,
    last_nanos: u64,
}

impl HotKeys {
    pub(crate) fn new(now: Instant) -> HotKeys {
        HotKeys {
            left: 0,
            weight: 1,
            rng: Rng::new(0),
            began: now,
            looked_at: 0,
            step_began: now,
            current: Window::default(),
            last: Window::default(),
            last_nanos: 0,
        }
    }

    /// Begins a window as if the previous one had counted this many requests per second.
    pub(crate) fn assume_rate(&mut self, now: Instant, per_second: u64) {
        self.begin_window(now, per_second * (WINDOW_NANOS / 1_000_000_000));
    }

    /// Counts a request of a client.
    #[inline]
    pub(crate) fn note(&mut self, now: Instant, partition_bits: u32, request: &Operation<'_>) {
        if self.left > 0 {
            self.left -= 1;
        } else {
            self.sample_request(now, partition_bits, request);
        }
    }

    /// Counts a page of a range read as a read of its group.
    pub(crate) fn note_range(
        &mut self,
        now: Instant,
        partition_bits: u32,
        token: Token,
        namespace: NamespaceId,
        group: &[u8],
    ) {
        if self.left > 0 {
            self.left -= 1;
        } else {
            self.sample(
                now,
                partition_bits,
                Sample { token, namespace, key: group, is_read: true },
            );
        }
    }

    #[cold]
    fn sample_request(&mut self, now: Instant, partition_bits: u32, request: &Operation<'_>) {
        let ((namespace, key), token) = (request.key(), request.token());
        let key =
            split_item_key(key).filter(|_| namespace.has_items()).map_or(key, |(group, _)| group);
        let is_read = matches!(request, Operation::Get(_));
        self.sample(now, partition_bits, Sample { token, namespace, key, is_read });
    }

    fn sample(&mut self, now: Instant, partition_bits: u32, sample: Sample<'_>) {
        self.turn(now);
        self.looked_at += 1;
        self.current.add(sample.token.partition(partition_bits).0, sample, self.weight);
        if self.looked_at.is_multiple_of(SAMPLES_PER_STEP) {
            let nanos = now.nanos_since(std::mem::replace(&mut self.step_began, now));
            if nanos < WINDOW_NANOS / SAMPLES_PER_WINDOW * SAMPLES_PER_STEP / 2 {
                // More than twice the load that the weight is for.
                self.weight *= 2;
            }
        }
        // At random distances, so that no rhythm of the clients is missed.
        self.left = self.rng.below(2 * self.weight - 1);
    }

    /// Begins another window if this one is over.
    fn turn(&mut self, now: Instant) {
        let nanos = now.nanos_since(self.began);
        if nanos < WINDOW_NANOS {
            return;
        }
        let requests = self.current.partitions.values().sum();
        std::mem::swap(&mut self.current, &mut self.last);
        self.last_nanos = nanos;
        // After a long pause nothing is known of the time just before.
        if nanos >= 2 * WINDOW_NANOS {
            self.last.clear();
        }
        self.current.clear();
        self.begin_window(now, requests);
    }

    fn begin_window(&mut self, now: Instant, expected_requests: u64) {
        self.weight = (expected_requests / SAMPLES_PER_WINDOW).max(1);
        (self.began, self.step_began, self.looked_at, self.left) = (now, now, 0, 0);
    }

    /// The load of the last window, or of the present one if there was none before.
    pub(crate) fn load(&mut self, now: Instant) -> Load {
        self.turn(now);
        match self.last.partitions.is_empty() {
            false => self.last.to_load(self.last_nanos),
            true => self.current.to_load(now.nanos_since(self.began).max(1_000_000_000)),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::Value;
    use annulus_net::wire::fields::{Level, OperationFlags};
    use annulus_net::wire::operation::{Get, Put};

    use super::*;

    fn get(key: &[u8]) -> Operation<'_> {
        let namespace = NamespaceId(3);
        Operation::Get(Get {
            token: Token::of(namespace, key, 1),
            namespace,
            key,
            level: Level::Default,
            primary: Level::Default,
            max_staleness_ms: 0,
            flags: OperationFlags::default(),
        })
    }

    #[test]
    fn hottest_keys_are_found_with_their_rates() {
        let (mut hot, mut rng, mut now) = (HotKeys::new(Instant(0)), Rng::new(7), Instant(0));
        // 100,000 requests a second for 25 s: a fifth to one key, a twentieth to another.
        for _ in 0..2_500_000u32 {
            now = now.after_nanos(10_000);
            let key = match rng.next_u64() % 20 {
                0..4 => "hot".to_owned(),
                4 => "warm".to_owned(),
                _ => format!("cold{}", rng.next_u64() % 100_000),
            };
            hot.note(now, 8, &get(key.as_bytes()));
        }
        let load = hot.load(now);
        let rate = |key: &str| {
            let found = load.keys.iter().find(|it| it.key == key.as_bytes()).unwrap();
            found.reads as f64 * 1e9 / load.nanos as f64
        };
        assert!((rate("hot") / 20_000.0 - 1.0).abs() < 0.1, "{}", rate("hot"));
        assert!((rate("warm") / 5_000.0 - 1.0).abs() < 0.2, "{}", rate("warm"));
        let cold = load.keys.iter().filter(|it| it.key.starts_with(b"cold"));
        assert!(cold.map(|it| it.reads).max() < Some(20_000));
        let all: u64 = load.partitions.values().sum();
        assert!((all as f64 / 1e6 - 1.0).abs() < 0.05, "{all}");
        assert!(load.keys.len() <= KEYS_MAX && hot.looked_at <= 2 * SAMPLES_PER_WINDOW);
    }

    #[test]
    fn sudden_load_is_sampled_sparsely_but_fully_counted() {
        let (mut hot, mut samples) = (HotKeys::new(Instant(0)), 0);
        for micros in 0..1_000_000 {
            samples += u64::from(hot.left == 0);
            hot.note(Instant(micros * 1000), 8, &get(b"key"));
        }
        assert!(samples <= 2 * SAMPLES_PER_WINDOW, "{samples}");
        let reads = hot.load(Instant(1_000_000_000)).keys[0].reads;
        assert!(reads.abs_diff(1_000_000) < 50_000, "{reads}");
    }

    #[test]
    fn sparse_requests_are_all_sampled_and_expire_after_a_pause() {
        let mut hot = HotKeys::new(Instant(0));
        let put = Operation::Put(Put {
            token: Token(1),
            namespace: NamespaceId(0),
            key: b"k",
            value: Value::EMPTY,
            ttl: Default::default(),
            options: Default::default(),
        });
        (0..3).for_each(|_| hot.note(Instant(5), 8, &put));
        let load = hot.load(Instant(2_000_000_000));
        assert_eq!((load.keys[0].writes, load.partitions[&0]), (3, 3));
        assert!(hot.load(Instant(60_000_000_000)).keys.is_empty());
    }
}

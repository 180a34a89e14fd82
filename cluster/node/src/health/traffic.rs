//! A node's recent requests, in the 64 bits that gossip carries. Every node can therefore chart the whole cluster
//! without sending a request.
//!
//! ```text
//! bits 0-11 reads/s   12-23 writes/s   24-35 errors/s   36-47 p50 in us   48-59 p99 in us   60 set if measured
//! ```
//!
//! Invariant: a field holds `128 × log2(1 + value)`, rounded, so values from 1 to 2^32 are within 0.6%.

const FIELD_BITS: usize = 12;
const FIELD_MAX: u64 = (1 << FIELD_BITS) - 1;
const STEPS_PER_DOUBLING: f64 = 128.0;
const MEASURED: u64 = 1 << 60;

/// The client requests of a node or a cluster during the last seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Traffic {
    /// Reads per second.
    pub reads: f64,
    /// Writes per second.
    pub writes: f64,
    /// Failed requests per second.
    pub errors: f64,
    /// The median latency in microseconds; 0 without requests.
    pub p50_us: f64,
    /// The 99th percentile of the latency in microseconds; 0 without requests.
    pub p99_us: f64,
}

impl Traffic {
    /// The value for gossip.
    #[must_use]
    #[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
    pub fn encode(self) -> u64 {
        let field = |value: f64| {
            (((1.0 + value).log2() * STEPS_PER_DOUBLING).round() as u64).min(FIELD_MAX)
        };
        let values = [self.reads, self.writes, self.errors, self.p50_us, self.p99_us];
        let fields = values.into_iter().enumerate();
        fields.fold(MEASURED, |bits, (at, value)| bits | field(value) << (at * FIELD_BITS))
    }

    /// `None` if the node has not measured its traffic yet, or runs an earlier release.
    #[must_use]
    pub fn decode(bits: u64) -> Option<Traffic> {
        let [reads, writes, errors, p50_us, p99_us] = std::array::from_fn(|at| {
            ((bits >> (at * FIELD_BITS) & FIELD_MAX) as f64 / STEPS_PER_DOUBLING).exp2() - 1.0
        });
        (bits & MEASURED != 0).then_some(Traffic { reads, writes, errors, p50_us, p99_us })
    }

    /// The traffic of both nodes: the sum of the rates, and the greater of each latency.
    #[must_use]
    pub fn merge(self, other: Traffic) -> Traffic {
        Traffic {
            reads: self.reads + other.reads,
            writes: self.writes + other.writes,
            errors: self.errors + other.errors,
            p50_us: self.p50_us.max(other.p50_us),
            p99_us: self.p99_us.max(other.p99_us),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_survives_gossip_within_its_precision() {
        let sent = Traffic { reads: 2.5e6, writes: 1.0, errors: 0.0, p50_us: 87.0, p99_us: 1e12 };
        let received = Traffic::decode(sent.encode()).unwrap();
        for (sent, received) in
            [(sent.reads, received.reads), (1.0, received.writes), (87.0, received.p50_us)]
        {
            assert!((received / sent - 1.0).abs() < 0.006, "{sent} {received}");
        }
        assert_eq!(received.errors, 0.0);
        assert!(received.p99_us > 4e9, "a larger value saturates");
        assert_eq!(Traffic::decode(0), None);
        assert_eq!(Traffic::decode(Traffic::default().encode()), Some(Traffic::default()));
    }
}

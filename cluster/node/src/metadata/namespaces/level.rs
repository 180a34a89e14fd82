//! The default consistency level of a namespace's reads or writes, as text, in the schema file and on the wire.

use std::fmt;
use std::str::FromStr;

use annulus_cluster::coordinator::quorum::{majority, overlaps};
use annulus_net::wire::fields::Level as WireLevel;
use serde::{Deserialize, Serialize};

use crate::metadata::namespaces::{Namespace, REPLICAS_MAX};

/// How many replicas must acknowledge a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// This many, at least 1; `one` is 1.
    Count(u8),
    /// A majority of the replicas.
    Quorum,
    /// All replicas.
    All,
    /// A majority of the replicas in the coordinator's data centre.
    Local,
    /// A majority of the replicas in each data centre.
    Each,
    /// A majority of the replicas of all data centres: an alias of [`Level::Quorum`].
    Global,
}

impl From<Level> for WireLevel {
    fn from(level: Level) -> WireLevel {
        match level {
            Level::Count(count) => WireLevel::Count(count),
            Level::Quorum => WireLevel::Quorum,
            Level::All => WireLevel::All,
            Level::Local => WireLevel::Local,
            Level::Each => WireLevel::Each,
            Level::Global => WireLevel::Global,
        }
    }
}

impl Level {
    /// The number of acknowledgements for `n` replicas that count.
    #[must_use]
    pub fn of(self, n: u8) -> u8 {
        match self {
            Level::Count(count) => count,
            Level::Quorum | Level::Local | Level::Each | Level::Global => n / 2 + 1,
            Level::All => n,
        }
    }

    /// Whether it requires a majority of `n` replicas, wherever they are.
    pub(super) fn is_majority_of(self, n: u8) -> bool {
        self != Level::Local && self.of(n) >= majority(n)
    }

    pub(super) fn to_u8(self) -> u8 {
        match self {
            Level::Count(count) => count,
            Level::Local => 251,
            Level::Each => 252,
            Level::Global => 253,
            Level::Quorum => 254,
            Level::All => 255,
        }
    }

    pub(super) fn from_u8(byte: u8) -> Option<Level> {
        match byte {
            1..=REPLICAS_MAX => Some(Level::Count(byte)),
            251 => Some(Level::Local),
            252 => Some(Level::Each),
            253 => Some(Level::Global),
            254 => Some(Level::Quorum),
            255 => Some(Level::All),
            _ => None,
        }
    }
}

/// The settings that determine the quorum sizes of a namespace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QuorumRule {
    pub(crate) n: u8,
    pub(crate) w: Level,
    pub(crate) r: Level,
}

impl QuorumRule {
    #[inline]
    pub(crate) fn of(namespace: &Namespace) -> QuorumRule {
        QuorumRule { n: namespace.n, w: namespace.w, r: namespace.r }
    }

    /// How many of `copies` replicas one of the namespace's consistency levels requires.
    ///
    /// After `n` was lowered, a partition has more than `n` replicas until it has moved. Counts that make reads and
    /// writes intersect among `n` replicas are too small there, and are raised to a majority.
    #[inline]
    pub(crate) fn replicas_needed(self, level: Level, copies: u8) -> u8 {
        let intersect = |count: u8| overlaps(count, self.w.of(count), self.r.of(count));
        let needed = level.of(copies).min(copies);
        if copies > self.n && intersect(self.n) && !intersect(copies) {
            return needed.max(majority(copies));
        }
        needed
    }
}

impl FromStr for Level {
    type Err = String;

    fn from_str(text: &str) -> Result<Level, String> {
        match text {
            "one" => Ok(Level::Count(1)),
            "quorum" => Ok(Level::Quorum),
            "all" => Ok(Level::All),
            "local" => Ok(Level::Local),
            "each" => Ok(Level::Each),
            "global" => Ok(Level::Global),
            _ => match text.parse::<u8>() {
                Ok(count @ 1..=REPLICAS_MAX) => Ok(Level::Count(count)),
                _ => Err(format!(
                    "invalid consistency level `{}`: expected one, quorum, all, local, each, global, or \
                     a number from 1 to {REPLICAS_MAX}",
                    text.escape_debug()
                )),
            },
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Level::Count(1) => f.write_str("one"),
            Level::Count(count) => write!(f, "{count}"),
            Level::Quorum => f.write_str("quorum"),
            Level::All => f.write_str("all"),
            Level::Local => f.write_str("local"),
            Level::Each => f.write_str("each"),
            Level::Global => f.write_str("global"),
        }
    }
}

impl Serialize for Level {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Level {
    fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Level, D::Error> {
        String::deserialize(d)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intersecting_levels_also_intersect_among_the_replicas_before_a_reduction() {
        for n in 1..=7 {
            let levels = || (1..=n).map(Level::Count).chain([Level::Quorum, Level::All]);
            for (w, r) in levels().flat_map(|w| levels().map(move |r| (w, r))) {
                let sizes =
                    |copies| [w, r].map(|it| QuorumRule { n, w, r }.replicas_needed(it, copies));
                assert_eq!(sizes(n), [w.of(n), r.of(n)]);
                for copies in n + 1..=9 {
                    let [writes, reads] = sizes(copies);
                    match overlaps(n, w.of(n), r.of(n)) {
                        true => assert!(overlaps(copies, writes, reads), "{n} {w} {r} {copies}"),
                        false => assert_eq!([writes, reads], [w.of(copies), r.of(copies)]),
                    }
                }
            }
        }
    }
}

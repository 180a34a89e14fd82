//! Small fields that several messages share: levels, versions, conditions, flags.
//!
//! Invariant: each has exactly one encoding, and decoding refuses every other byte pattern, so that
//! a later version can give those a meaning.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use annulus_model::limits::TTL_MS_MAX;
use annulus_model::{Dot, OriginId, Record, Timestamp, Token};

use super::codec::{Malformed, Reader, Write};

/// How many replicas must answer. One byte on the wire.
///
/// | byte   | level                                                  |
/// |--------|--------------------------------------------------------|
/// | 0      | the namespace's default                                |
/// | 1..=63 | that many                                              |
/// | 64     | a majority of all replicas                             |
/// | 65     | all replicas                                           |
/// | 66     | a majority in the coordinator's data centre            |
/// | 67     | a majority in each data centre                         |
/// | 68     | a majority of all replicas in all data centres         |
/// | 127    | none needed (only where the field allows it: PW, PR, DW) |
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum Level {
    /// The default of the namespace.
    #[default]
    Default,
    /// This many, 1 to 63.
    Count(u8),
    /// A majority of the replicas.
    Quorum,
    /// All replicas.
    All,
    /// A majority of those in the coordinator's data centre.
    Local,
    /// A majority in each data centre.
    Each,
    /// A majority over all data centres.
    Global,
    /// None required.
    None,
}

impl Level {
    /// One replica.
    pub const ONE: Level = Level::Count(1);

    /// The byte on the wire.
    #[inline]
    #[must_use]
    #[doc(hidden)]
    pub fn to_u8(self) -> u8 {
        match self {
            Level::Default => 0,
            Level::Count(count) => count.clamp(1, 63),
            Level::Quorum => 64,
            Level::All => 65,
            Level::Local => 66,
            Level::Each => 67,
            Level::Global => 68,
            Level::None => 127,
        }
    }

    /// The level with this byte.
    ///
    /// # Errors
    /// [`Malformed`] for bytes without a meaning.
    #[inline]
    #[doc(hidden)]
    pub fn from_u8(byte: u8) -> Result<Level, Malformed> {
        Ok(match byte {
            0 => Level::Default,
            1..=63 => Level::Count(byte),
            64 => Level::Quorum,
            65 => Level::All,
            66 => Level::Local,
            67 => Level::Each,
            68 => Level::Global,
            127 => Level::None,
            _ => return Err(Malformed("unknown consistency level")),
        })
    }
}

impl FromStr for Level {
    type Err = String;

    /// As on the command line: a number, or `default one quorum all local each global none`.
    fn from_str(text: &str) -> Result<Level, String> {
        Ok(match text {
            "default" => Level::Default,
            "one" => Level::ONE,
            "quorum" => Level::Quorum,
            "all" => Level::All,
            "local" => Level::Local,
            "each" => Level::Each,
            "global" => Level::Global,
            "none" => Level::None,
            _ => match text.parse() {
                Ok(count @ 1..=63) => Level::Count(count),
                _ => {
                    return Err(format!(
                        "invalid consistency level {text:?}: expected 1 to 63, one, quorum, all, local, each, \
                         global or none"
                    ));
                }
            },
        })
    }
}

/// Identifies the write that created a value: its timestamp and its dot. Ordered by last-write-wins.
///
/// 20 bytes on the wire: timestamp 8, sequence 8, origin 4. As text `timestamp-sequence-origin`
/// in hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Version {
    /// Hybrid logical clock reading of the write.
    pub timestamp: Timestamp,
    /// Origin and sequence of the write.
    pub dot: Dot,
}

impl Version {
    /// Size on the wire, in bytes.
    pub const SIZE: usize = 20;

    /// Whether there is no version: the key was never written.
    #[inline]
    #[must_use]
    pub fn is_none(&self) -> bool {
        *self == Version::default()
    }

    /// The version's bytes.
    #[inline]
    #[must_use]
    pub fn to_bytes(&self) -> [u8; Version::SIZE] {
        let mut bytes = [0; Version::SIZE];
        bytes[0..8].copy_from_slice(&self.timestamp.0.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.dot.sequence.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.dot.origin.0.to_le_bytes());
        bytes
    }

    /// Appends the version.
    #[inline]
    #[doc(hidden)]
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put(&self.to_bytes());
    }

    /// Reads a version.
    ///
    /// # Errors
    /// [`Malformed`] when bytes are missing.
    #[inline]
    #[doc(hidden)]
    pub fn decode(reader: &mut Reader<'_>) -> Result<Version, Malformed> {
        let timestamp = Timestamp(reader.u64()?);
        let sequence = reader.u64()?;
        let origin = OriginId(reader.u32()?);
        Ok(Version { timestamp, dot: Dot { origin, sequence } })
    }
}

impl From<(Timestamp, Dot)> for Version {
    fn from((timestamp, dot): (Timestamp, Dot)) -> Version {
        Version { timestamp, dot }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}-{:x}", self.timestamp.0, self.dot.sequence, self.dot.origin.0)
    }
}

impl FromStr for Version {
    type Err = String;

    fn from_str(text: &str) -> Result<Version, String> {
        let wrong = || {
            format!("invalid version {text:?}: expected three hexadecimal numbers joined by '-'")
        };
        let mut parts = text.split('-');
        let mut number = || u64::from_str_radix(parts.next().unwrap_or(""), 16).ok();
        let timestamp = Timestamp(number().ok_or_else(wrong)?);
        let sequence = number().ok_or_else(wrong)?;
        let origin = number().and_then(|origin| u32::try_from(origin).ok()).ok_or_else(wrong)?;
        if parts.next().is_some() {
            return Err(wrong());
        }
        Ok(Version { timestamp, dot: Dot { origin: OriginId(origin), sequence } })
    }
}

/// Identifies one write, so that a retry does not apply it twice. 16 bytes. Of the writes with the
/// same `client`, one is in flight at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OnceId {
    /// Drawn at random.
    pub client: u64,
    /// When it was first sent, in microseconds since 2024-01-01; greater than that of the one before.
    pub number: u64,
}

/// Condition that the key must satisfy for a write to be applied.
///
/// Conditions are exact only in a linearizable namespace. In a last-write-wins namespace they can
/// lose updates when a node pauses: two writes with the same condition can both succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Condition {
    /// No condition.
    #[default]
    Always,
    /// The key has no live value.
    IfAbsent,
    /// The key's live value has this version.
    IfVersion(Version),
}

/// Time to live of a value. `Ttl::from` converts a [`Duration`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Ttl {
    /// The default of the namespace.
    #[default]
    Default,
    /// No expiry, whatever the namespace's default. On the wire `u64::MAX`.
    Never,
    /// This many milliseconds, at least 1.
    Millis(u64),
    /// Expires at this time, in milliseconds since 2024-01-01, at least 1; at once if that is in
    /// the past. On the wire with [`Ttl::MOMENT`] set. Only for servers with the feature MOMENT.
    At(u64),
}

impl Ttl {
    /// The bit that distinguishes a point in time from a duration.
    pub const MOMENT: u64 = 1 << 63;
}

impl From<Duration> for Ttl {
    /// Rounds up to whole milliseconds, and never returns [`Ttl::Never`].
    ///
    /// A write with a duration of zero is refused with `BAD_REQUEST`. A write with a duration above
    /// the limit of 2^45 ms (about 1,100 years), such as [`Duration::MAX`], is refused with `TOO_BIG`.
    fn from(duration: Duration) -> Ttl {
        // On the wire, larger numbers denote a point in time or no expiry.
        const MILLIS_MAX: u64 = Ttl::MOMENT - 1;
        const _: () = assert!(TTL_MS_MAX < MILLIS_MAX, "a saturated duration must be refused");
        let millis = u64::try_from(duration.as_nanos().div_ceil(1_000_000));
        Ttl::Millis(millis.unwrap_or(u64::MAX).min(MILLIS_MAX))
    }
}

/// Flags of an operation. Bits 4 to 8 announce an optional field, in this order.
///
/// | bit | name         | operations       | optional field                      |
/// |-----|--------------|------------------|-------------------------------------|
/// | 0   | HASHED       | all              |                                     |
/// | 1   | SLOPPY       | all              |                                     |
/// | 2   | STRICT       | all              |                                     |
/// | 3   | TRACE        | all              |                                     |
/// | 4   | IF_ABSENT    | put              |                                     |
/// | 5   | IF_VERSION   | put, delete      | version, 20 bytes                   |
/// | 6   | TTL          | put              | milliseconds, 8 bytes               |
/// | 7   | CONTEXT      | put, delete      | size, 2 bytes, and the context      |
/// | 8   | ONCE         | put, delete      | client and number, 16 bytes         |
/// | 9   | VERSION_ONLY | get              |                                     |
/// | 10  | STALE_OK     | all              |                                     |
/// | 11  | NO_CONTEXT   | get              |                                     |
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
#[repr(transparent)]
pub struct OperationFlags(pub u16);

impl OperationFlags {
    /// The key is already a uniform hash: its first 8 bytes are the token.
    pub const HASHED: OperationFlags = OperationFlags(1 << 0);
    /// Fallback replicas count as well, whatever the namespace's setting.
    pub const SLOPPY: OperationFlags = OperationFlags(1 << 1);
    /// Only replicas of the key count, whatever the namespace's setting.
    pub const STRICT: OperationFlags = OperationFlags(1 << 2);
    /// The reply includes a trace of the execution, as JSON.
    pub const TRACE: OperationFlags = OperationFlags(1 << 3);
    /// Only if the key has no live value.
    pub const IF_ABSENT: OperationFlags = OperationFlags(1 << 4);
    /// Only if the live value has the version that follows.
    pub const IF_VERSION: OperationFlags = OperationFlags(1 << 5);
    /// A time to live follows.
    pub const TTL: OperationFlags = OperationFlags(1 << 6);
    /// A context follows.
    pub const CONTEXT: OperationFlags = OperationFlags(1 << 7);
    /// A [`OnceId`] follows.
    pub const ONCE: OperationFlags = OperationFlags(1 << 8);
    /// Answer with versions, without values.
    pub const VERSION_ONLY: OperationFlags = OperationFlags(1 << 9);
    /// If no replica is as fresh as requested, answer with the freshest instead of refusing. For a write outside
    /// linearizable namespaces: test its condition on one replica instead of refusing; only for servers with the feature
    /// `STALE_CONDITIONS`.
    pub const STALE_OK: OperationFlags = OperationFlags(1 << 10);
    /// Answer without a context: the client will write nothing that depends on the answer. Only for
    /// servers with the feature `NO_CONTEXT`.
    pub const NO_CONTEXT: OperationFlags = OperationFlags(1 << 11);
    /// Another attempt of this linearizable write may still run, so a false `IF_ABSENT` is made final. This flag and the
    /// next two are only for servers with the feature `HEDGE`.
    pub const REPEATED: OperationFlags = OperationFlags(1 << 12);
    /// A replica that receives this linearizable write proposes it, instead of forwarding it to the first replica.
    pub const DIRECT: OperationFlags = OperationFlags(1 << 13);
    /// The field of `ONCE` contains the [`TimestampBounds`] of an `lww` write.
    pub const BOUNDS: OperationFlags = OperationFlags(1 << 14);
    /// The put adds its value to the key's integer. Only for servers with the feature `ADD`.
    pub const ADD: OperationFlags = OperationFlags(1 << 15);
    /// The flags of the feature `HEDGE`.
    pub const HEDGING: OperationFlags = OperationFlags(0b111 << 12);
    /// The flags that the options of a write keep.
    pub(crate) const WRITE_CHOICES: OperationFlags =
        OperationFlags(0b100_0000_1111 | Self::HEDGING.0 | Self::ADD.0);

    /// Flags that add no field or condition: the caller may set them directly.
    pub const CHOICES: OperationFlags = OperationFlags(0b1110_0000_1111);
    /// Flags of a get.
    pub(crate) const GET: OperationFlags = OperationFlags(0b1110_0000_1111);
    /// Flags of a put.
    pub(crate) const PUT: OperationFlags =
        OperationFlags(0b101_1111_1111 | Self::HEDGING.0 | Self::ADD.0);
    /// Flags of a delete.
    pub(crate) const DELETE: OperationFlags = OperationFlags(0b101_1010_1111 | Self::HEDGING.0);

    /// The flags with which the key of a scanned record is read or written again, in any namespace or cluster:
    /// [`OperationFlags::HASHED`] if the key was written with that flag, else none.
    ///
    /// The flag is not stored, but it determines the record's token. The same bytes with and without the flag are two keys.
    #[must_use]
    pub fn of_record(record: &Record) -> OperationFlags {
        let is_hashed = Token::of_hashed(record.namespace, &record.key) == Some(record.token);
        OperationFlags::default().with_if(is_hashed, OperationFlags::HASHED)
    }

    /// Whether all flags of `other` are set.
    #[inline]
    #[must_use]
    pub fn has(self, other: OperationFlags) -> bool {
        self.0 & other.0 == other.0
    }

    /// These flags and those of `other`.
    #[inline]
    #[must_use]
    pub fn with(self, other: OperationFlags) -> OperationFlags {
        OperationFlags(self.0 | other.0)
    }

    /// The flags that are also in `other`.
    #[inline]
    #[must_use]
    pub fn only(self, other: OperationFlags) -> OperationFlags {
        OperationFlags(self.0 & other.0)
    }

    /// These flags without those of `other`.
    #[inline]
    #[must_use]
    pub fn without(self, other: OperationFlags) -> OperationFlags {
        OperationFlags(self.0 & !other.0)
    }

    /// These flags and `other`'s, if `condition` holds.
    #[inline]
    #[must_use]
    pub fn with_if(self, condition: bool, other: OperationFlags) -> OperationFlags {
        if condition { self.with(other) } else { self }
    }
}

/// The timestamps that an attempt of an `lww` write may receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampBounds {
    /// Its timestamp is greater.
    pub floor: Timestamp,
    /// Its timestamp is not greater; otherwise it is refused with `PAST_CAP`. All ones for no limit.
    pub cap: Timestamp,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn level_byte_is_canonical_or_invalid() {
        for byte in 0..=u8::MAX {
            match Level::from_u8(byte) {
                Ok(level) => assert_eq!(level.to_u8(), byte),
                Err(_) => assert!((69..127).contains(&byte) || byte > 127),
            }
        }
    }

    #[test]
    fn levels_parse_from_the_command_line() {
        assert_eq!("one".parse(), Ok(Level::Count(1)));
        assert_eq!("3".parse(), Ok(Level::Count(3)));
        assert_eq!("quorum".parse(), Ok(Level::Quorum));
        assert!("0".parse::<Level>().is_err());
        assert!("64".parse::<Level>().is_err());
        assert!("most".parse::<Level>().is_err());
    }

    proptest! {
        #[test]
        fn versions_round_trip_as_bytes_and_text(timestamp: u64, sequence: u64, origin: u32) {
            let version = Version {
                timestamp: Timestamp(timestamp),
                dot: Dot { origin: OriginId(origin), sequence },
            };
            let mut bytes = Vec::new();
            version.encode(&mut bytes);
            prop_assert_eq!(bytes.len(), Version::SIZE);
            prop_assert_eq!(Version::decode(&mut Reader::new(&bytes)), Ok(version));
            prop_assert_eq!(version.to_string().parse(), Ok(version));
        }
    }

    #[test]
    fn malformed_versions_are_refused() {
        for text in ["", "1", "1-2", "1-2-3-4", "1-2-x", "1-2-100000000"] {
            assert!(text.parse::<Version>().is_err(), "{text}");
        }
    }
}

//! The message `Heartbeats`, from format version 4 on: the empty announcements of all shards of a node.
//!
//! The kind 46 is followed by these fields for each shard, until the end: shard (4), splits (4), version (16), clock (8),
//! announced timestamp (8), confirmed topology generation (4).

use std::collections::BTreeMap;

use annulus_engine::model::Timestamp;
use annulus_net::wire::codec::{Malformed, Reader, Write};

use super::kind;

/// No node has more shards.
const SHARDS_MAX: u32 = 1 << 10;

/// A `Track` without entries, for each peer that has `version`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of `Track`")]
pub struct Heartbeat {
    /// How often the shard has split its partitions.
    pub splits: u32,
    pub version: u128,
    pub clock: Timestamp,
    pub promise: Timestamp,
    pub epoch: u32,
}

/// The heartbeats of a node, by shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeats(pub BTreeMap<u32, Heartbeat>);

impl Heartbeats {
    /// The message, with its kind.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![kind::HEARTBEATS];
        for (shard, heartbeat) in &self.0 {
            out.put_u32(*shard);
            out.put_u32(heartbeat.splits);
            out.put_u128(heartbeat.version);
            out.put_u64(heartbeat.clock.0);
            out.put_u64(heartbeat.promise.0);
            out.put_u32(heartbeat.epoch);
        }
        out
    }

    /// Reads a message; `None` if it is of another kind.
    #[inline]
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Result<Heartbeats, Malformed>> {
        bytes.strip_prefix(&[kind::HEARTBEATS]).map(Heartbeats::decode_list)
    }

    fn decode_list(list: &[u8]) -> Result<Heartbeats, Malformed> {
        let (mut reader, mut all) = (Reader::new(list), BTreeMap::new());
        while reader.remaining() > 0 {
            let (shard, splits, version) = (reader.u32()?, reader.u32()?, reader.u128()?);
            if shard >= SHARDS_MAX || all.last_key_value().is_some_and(|(last, _)| *last >= shard) {
                return Err(Malformed("the shards of heartbeats are out of order or out of range"));
            }
            let (clock, promise) = (Timestamp(reader.u64()?), Timestamp(reader.u64()?));
            all.insert(shard, Heartbeat { splits, version, clock, promise, epoch: reader.u32()? });
        }
        Ok(Heartbeats(all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_have_exactly_one_encoding() {
        let heartbeat = Heartbeat {
            splits: 1,
            version: 2 << 64,
            clock: Timestamp(4),
            promise: Timestamp(3),
            epoch: 5,
        };
        let all = Heartbeats([(0, heartbeat), (2, heartbeat)].into());
        let bytes = all.encode();
        assert_eq!(Heartbeats::decode(&bytes), Some(Ok(all)));
        for bit in 0..bytes.len() * 8 {
            let mut changed = bytes.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            for input in [&changed[..], &bytes[..bit / 8]] {
                let decoded = Heartbeats::decode(input).and_then(Result::ok);
                assert!(decoded.is_none_or(|it| it.encode() == input));
            }
        }
    }
}

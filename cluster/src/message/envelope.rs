//! Envelope of a message: the message, and how often its sender has split the partitions.
//!
//! While partitions are split (`rebalance.rs`) some shards have done so already and others not, for some
//! milliseconds, or as long as a node is down. After a split an origin uses the same sequences in both
//! halves of a partition: a shard that still counts by whole partitions would take the second write for
//! the first. Sequences from before the split are of one write each, whichever half it is in. So writes
//! may be sent to a shard that has split more often, and never to one that has split less often.
//! Invariant: [`PeerMessage::fit`] ensures this.
//!
//! The envelope of a shard that has never split is its message. Otherwise one byte precedes the message:
//! 128 plus the number of splits, which is no kind of message.
//!
//! From format version 5, the byte 47 and the version of the sender's [basis](crate::anti_entropy::Basis) (16) may
//! precede the message of a read. From format version 6, the byte 63 and the sender's wall time (8) precede a promise
//! for linearizable keys, and may precede the reply to a read of them.

use annulus_engine::model::WallMicros;

use super::PeerMessage;

const SPLIT: u8 = 0x80;
const BASIS: u8 = 47;
const CLOCK: u8 = 63;

/// What to do with a message whose sender has split the partitions a different number of times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// Process it: it means the same here.
    Taken,
    /// Refuse it, and inform the operation that waits for it.
    Refused,
    /// Ignore it: it is about other partitions, and is repeated if it matters.
    Dropped,
}

/// The first byte of an envelope; none before the first split.
#[must_use]
pub fn mark(splits: u32) -> Option<u8> {
    (splits > 0).then(|| SPLIT | u8::try_from(splits).expect("at most SPLITS_MAX"))
}

/// How often the sender of an envelope has split, and the message.
#[must_use]
pub fn open(envelope: &[u8]) -> (u32, &[u8]) {
    let (splits, _, message) = open_with_basis(envelope);
    (splits, message)
}

/// The same, with the version of the sender's basis.
#[doc(hidden)]
#[inline]
#[must_use]
pub fn open_with_basis(envelope: &[u8]) -> (u32, Option<u128>, &[u8]) {
    let (splits, basis, _, message) = open_all(envelope);
    (splits, basis, message)
}

/// The same, with the sender's clock.
#[doc(hidden)]
#[inline]
#[must_use]
pub fn open_all(envelope: &[u8]) -> (u32, Option<u128>, Option<WallMicros>, &[u8]) {
    let (splits, rest) = match envelope {
        [mark, rest @ ..] if mark & SPLIT != 0 => (u32::from(mark & !SPLIT), rest),
        rest => (0, rest),
    };
    match rest {
        [BASIS, rest @ ..] if let Some((version, message)) = rest.split_first_chunk() => {
            (splits, Some(u128::from_le_bytes(*version)), None, message)
        }
        [CLOCK, rest @ ..] if let Some((wall, message)) = rest.split_first_chunk() => {
            (splits, None, Some(WallMicros(u64::from_le_bytes(*wall))), message)
        }
        _ => (splits, None, None, rest),
    }
}

/// Appends the sender's clock. The message follows.
#[doc(hidden)]
#[inline]
pub fn put_clock(out: &mut Vec<u8>, wall: WallMicros) {
    out.push(CLOCK);
    out.extend_from_slice(&wall.0.to_le_bytes());
}

/// Appends the version of a basis. The message follows.
#[doc(hidden)]
pub fn put_basis(out: &mut Vec<u8>, version: u128) {
    out.push(BASIS);
    out.extend_from_slice(&version.to_le_bytes());
}

impl PeerMessage<'_> {
    /// Whether a shard accepts this message from one that may have split its partitions a different number of times.
    /// `theirs` and `ours`: splits of the sender and of the receiver.
    #[must_use]
    pub fn fit(&self, theirs: u32, ours: u32) -> Fit {
        match self {
            _ if theirs == ours => Fit::Taken,
            PeerMessage::Track { .. }
            | PeerMessage::TrackDone { .. }
            | PeerMessage::Sync { .. }
            | PeerMessage::SyncPage { .. }
            | PeerMessage::Tree { .. }
            | PeerMessage::TreeDone { .. }
            | PeerMessage::Fetch { .. } => Fit::Dropped,
            // These contain writes.
            PeerMessage::Write { .. }
            | PeerMessage::Relay { .. }
            | PeerMessage::ReadDone { .. }
            | PeerMessage::KeySaid { .. }
            | PeerMessage::KeyAccept { .. }
                if theirs > ours =>
            {
                Fit::Refused
            }
            _ => Fit::Taken,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::ReadResult;

    #[test]
    fn envelope_carries_the_senders_split_count() {
        for splits in 0..4 {
            let mut envelope: Vec<u8> = mark(splits).into_iter().collect();
            PeerMessage::Room { is_left: true }.encode(&mut envelope);
            let (theirs, message) = open(&envelope);
            assert_eq!(theirs, splits);
            assert_eq!(PeerMessage::decode(message), Ok(PeerMessage::Room { is_left: true }));
        }
        assert_eq!(open(&[]), (0, &[][..]));
    }

    #[test]
    fn envelope_carries_the_senders_clock() {
        let mut envelope = vec![mark(2).unwrap()];
        put_clock(&mut envelope, WallMicros(0x0102));
        assert_eq!(envelope, [130, 63, 2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(open_all(&envelope[..9]), (2, None, None, &envelope[1..9]));
        envelope.push(37);
        assert_eq!(open_all(&envelope), (2, None, Some(WallMicros(0x0102)), &[37][..]));
    }

    #[test]
    fn writes_need_a_receiver_with_at_least_as_many_splits() {
        let found = PeerMessage::ReadDone { id: 1, result: ReadResult::Unknown };
        let fits = [(0, 1), (1, 1), (2, 1)].map(|(theirs, ours)| found.fit(theirs, ours));
        assert_eq!(fits, [Fit::Taken, Fit::Taken, Fit::Refused]);
        let fetch = PeerMessage::Fetch { id: 1, partition: Default::default(), tokens: vec![] };
        let fits = [(0, 1), (1, 1), (2, 1)].map(|(theirs, ours)| fetch.fit(theirs, ours));
        assert_eq!(fits, [Fit::Dropped, Fit::Taken, Fit::Dropped]);
    }
}

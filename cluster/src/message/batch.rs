//! Messages that carry the requests of a batch, from format version 4 on.
//!
//! | kind | message       | fields                                                                    |
//! |------|---------------|---------------------------------------------------------------------------|
//! | 40   | `Writes`      | id (8), time left (4), epoch (4), records until the end                   |
//! | 41   | `Digests`     | id (8), epoch (4), namespace (4), then token (8) and key until the end    |
//! | 42   | `DigestsDone` | id (8), then is-known flag (1), as_of (8) and digest (8) until the end    |
//!
//! `Writes` is a [`PeerMessage::Write`] with further records, and has the same reply. `keys.rs` and `offers.rs` have
//! the batches of linearizable writes.
//!
//! Invariant: an element is checked when it is read, so a list is read once. The elements before a malformed one are
//! valid requests.

mod keys;
pub(crate) mod offers;

use std::ops::Range;

use annulus_engine::model::{NamespaceId, RecordRef, Timestamp, Token};
use annulus_net::wire::codec::{Malformed, Reader, Write};

pub use self::keys::{KeyAccepts, KeyPrepare, KeyPrepares, KeyPromises, KeyProposal};
use self::offers::KeyOffers;
use super::codec::{flag, key};
use super::peek::Access;
use super::{PeerMessage, RECORD_HEADER_SIZE, envelope, kind, record};

/// Most requests in one message.
pub const REQUESTS_MAX: usize = 128;
/// Bytes of an element of `DigestsDone`.
const DIGEST_SIZE: usize = 17;

/// A message with the requests of a batch, or with their results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchMessage<'a> {
    /// Request to merge records of one namespace.
    Writes(Writes<'a>),
    /// Request for the digests of keys.
    Digests(Digests<'a>),
    /// Reply to `Digests`.
    DigestsDone(DigestsDone<'a>),
    /// Request for promises on linearizable keys.
    KeyPrepares(KeyPrepares<'a>),
    /// Reply to `KeyPrepares`.
    KeyPromises(KeyPromises),
    /// Request to accept records of linearizable keys.
    KeyAccepts(KeyAccepts<'a>),
}

/// Records that a replica acknowledges or refuses together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Writes<'a> {
    /// ID of the request; never 0.
    pub id: u64,
    /// Time left for the request, in microseconds.
    pub deadline_us: u32,
    /// Topology generation of the sender.
    pub epoch: u32,
    records: &'a [u8],
}

/// Keys whose digests are requested. A replica need not reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digests<'a> {
    /// ID of the read that leads the batch.
    pub id: u64,
    /// Topology generation of the sender.
    pub epoch: u32,
    /// Namespace of all keys.
    pub namespace: NamespaceId,
    keys: &'a [u8],
}

/// One element for each requested key, in the same order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestsDone<'a> {
    /// ID of the request.
    pub id: u64,
    digests: &'a [u8],
}

/// What a replica of a key holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyDigest {
    /// The replica has all writes of the key up to this timestamp.
    pub as_of: Timestamp,
    /// 0 if it has no record.
    pub digest: u64,
}

impl<'a> BatchMessage<'a> {
    /// Reads the head of a message; `None` if it is of another kind.
    ///
    /// # Errors
    /// [`Malformed`] names the first rule broken.
    #[inline]
    #[must_use]
    pub fn decode(bytes: &'a [u8]) -> Option<Result<BatchMessage<'a>, Malformed>> {
        let (kind, rest) = bytes.split_first()?;
        matches!(*kind, kind::WRITES..=kind::KEY_ACCEPTS)
            .then(|| BatchMessage::decode_fields(*kind, Reader::new(rest)))
    }

    fn decode_fields(kind: u8, mut reader: Reader<'a>) -> Result<BatchMessage<'a>, Malformed> {
        let id = reader.u64()?;
        let (message, list) = match kind {
            kind::WRITES => {
                let (deadline_us, epoch, records) = (reader.u32()?, reader.u32()?, reader.rest());
                (BatchMessage::Writes(Writes { id, deadline_us, epoch, records }), records)
            }
            kind::DIGESTS => {
                let (epoch, namespace) = (reader.u32()?, NamespaceId(reader.u32()?));
                let keys = reader.rest();
                (BatchMessage::Digests(Digests { id, epoch, namespace, keys }), keys)
            }
            kind::KEY_PREPARES => {
                let prepares = KeyPrepares::decode(id, &mut reader)?;
                (BatchMessage::KeyPrepares(prepares), prepares.list)
            }
            kind::KEY_PROMISES => {
                return KeyPromises::decode(id, reader).map(BatchMessage::KeyPromises);
            }
            kind::KEY_ACCEPTS => {
                let accepts = KeyAccepts::decode(id, &mut reader)?;
                (BatchMessage::KeyAccepts(accepts), accepts.list)
            }
            _ => {
                let digests = reader.rest();
                (BatchMessage::DigestsDone(DigestsDone { id, digests }), digests)
            }
        };
        match id == 0 || list.is_empty() {
            true => Err(Malformed("batch without an ID or without requests")),
            false => Ok(message),
        }
    }
}

/// The elements of a list that ends with its message. An error is the last item.
#[inline]
fn elements<'a, T>(
    bytes: &'a [u8],
    mut element: impl FnMut(&mut Reader<'a>) -> Result<T, Malformed>,
) -> impl Iterator<Item = Result<T, Malformed>> {
    let (mut reader, mut count) = (Reader::new(bytes), 0);
    std::iter::from_fn(move || {
        if reader.remaining() == 0 {
            return None;
        }
        count += 1;
        let next = match count <= REQUESTS_MAX {
            true => element(&mut reader),
            false => Err(Malformed("batch has too many requests")),
        };
        if next.is_err() {
            reader.rest();
        }
        Some(next)
    })
}

impl<'a> Writes<'a> {
    /// Appends a record to an encoded `Write` or `Writes`, which is a `Writes` afterwards.
    #[inline]
    pub fn push(message: &mut Vec<u8>, record: &RecordRef<'_>) {
        debug_assert!(matches!(message[0], kind::WRITE | kind::WRITES));
        message[0] = kind::WRITES;
        record::encode(record, message);
    }

    /// Appends the records of `other` to the message that begins at `start` in `out`. Both are an encoded `Write` or
    /// `Writes` of one epoch. The result has the ID of the first, and the longer time left.
    #[doc(hidden)]
    #[inline]
    pub fn append(out: &mut Vec<u8>, start: usize, other: &[u8]) {
        const TIME_LEFT: Range<usize> = 9..13;
        const EPOCH: Range<usize> = 13..17;
        let message = &mut out[start..];
        debug_assert!(
            [message[0], other[0]].iter().all(|it| [kind::WRITE, kind::WRITES].contains(it))
        );
        assert_eq!(message[EPOCH], other[EPOCH], "a replica checks one epoch for all records");
        let time_left = |bytes: &[u8]| Reader::new(&bytes[TIME_LEFT]).u32().ok();
        if time_left(other) > time_left(message) {
            message[TIME_LEFT].copy_from_slice(&other[TIME_LEFT]);
        }
        message[0] = kind::WRITES;
        out.extend_from_slice(&other[EPOCH.end..]);
    }

    /// The records, in the order in which they were added.
    #[inline]
    pub fn records(&self) -> impl Iterator<Item = Result<RecordRef<'a>, Malformed>> + use<'a> {
        elements(self.records, record::decode)
    }

    /// Each valid record as a message of its own, for the rules that are stated for those.
    pub fn messages(&self) -> impl Iterator<Item = PeerMessage<'a>> + use<'a> {
        let Writes { id, deadline_us, epoch, .. } = *self;
        self.records().flatten().map(move |record| PeerMessage::Write {
            id,
            deadline_us,
            epoch,
            record,
        })
    }
}

impl<'a> Digests<'a> {
    /// Appends the head of a message.
    pub fn begin(out: &mut Vec<u8>, id: u64, epoch: u32, namespace: NamespaceId) {
        out.put_u8(kind::DIGESTS);
        out.put_u64(id);
        out.put_u32(epoch);
        out.put_u32(namespace.0);
    }

    /// Appends a key, whose bytes then end the message.
    #[inline]
    pub fn push(message: &mut Vec<u8>, token: Token, key: &[u8]) {
        message.put_u64(token.0);
        message.put_short(key);
    }

    /// The keys with their tokens.
    #[inline]
    pub fn keys(&self) -> impl Iterator<Item = Result<(Token, &'a [u8]), Malformed>> + use<'a> {
        elements(self.keys, |reader| match (Token(reader.u64()?), key(reader)?) {
            (_, []) => Err(Malformed("key is empty")),
            element => Ok(element),
        })
    }
}

impl<'a> DigestsDone<'a> {
    /// Appends the head of a message.
    pub fn begin(out: &mut Vec<u8>, id: u64) {
        out.put_u8(kind::DIGESTS_DONE);
        out.put_u64(id);
    }

    /// Appends the result for a key; `None` if the key needs a read of its own.
    #[inline]
    pub fn push(message: &mut Vec<u8>, found: Option<KeyDigest>) {
        let mut element = [0; DIGEST_SIZE];
        if let Some(KeyDigest { as_of, digest }) = found {
            element[0] = 1;
            element[1..9].copy_from_slice(&as_of.0.to_le_bytes());
            element[9..].copy_from_slice(&digest.to_le_bytes());
        }
        message.put(&element);
    }

    /// Whether the size is that of a reply for this many keys.
    #[must_use]
    pub fn has_count(&self, count: usize) -> bool {
        self.digests.len() == count * DIGEST_SIZE
    }

    /// The results.
    #[inline]
    pub fn digests(&self) -> impl Iterator<Item = Result<Option<KeyDigest>, Malformed>> + use<'a> {
        elements(self.digests, |reader| match flag(reader)? {
            true => Ok(Some(KeyDigest { as_of: Timestamp(reader.u64()?), digest: reader.u64()? })),
            false => reader.reserved(DIGEST_SIZE - 1).map(|()| None),
        })
    }
}

/// Passes the token of each request in an envelope to `add`, and whether it is a write. Only a hint for prefetching:
/// any bytes are accepted.
#[inline]
pub fn peek_tokens(envelope: &[u8], mut add: impl FnMut(Token, bool)) {
    peek_accesses(envelope, |access| {
        let (token, is_write) = access.split();
        add(token, is_write);
    });
}

/// As [`peek_tokens`], with the namespace of a read.
#[inline]
pub fn peek_accesses(envelope: &[u8], mut add: impl FnMut(Access)) {
    let message = envelope::open(envelope).1;
    match BatchMessage::decode(message) {
        Some(Ok(BatchMessage::Writes(writes))) => {
            peek_records(writes.records, 0, |it| add(Access::Write(it)))
        }
        Some(Ok(BatchMessage::Digests(digests))) => {
            digests
                .keys()
                .flatten()
                .for_each(|(token, _)| add(Access::Read(token, digests.namespace)));
        }
        Some(Ok(BatchMessage::KeyPrepares(prepares))) => {
            let requests = prepares.requests().flatten().map(|it| it.request);
            requests.for_each(|it| add(Access::Read(it.token, it.namespace)));
        }
        Some(Ok(BatchMessage::KeyAccepts(accepts))) => {
            accepts.peek_tokens(|it| add(Access::Write(it)))
        }
        None if let Some(Ok(offers)) = KeyOffers::decode(message) => {
            offers.peek_tokens(|it| add(Access::Write(it)))
        }
        _ => {}
    }
}

/// Passes the token of each record in a list to `add`. Each record follows `head_size` other bytes.
#[inline]
fn peek_records(mut list: &[u8], head_size: usize, mut add: impl FnMut(Token)) {
    while let Some(rest) = list.get(head_size..)
        && let Some(header) = rest.first_chunk::<RECORD_HEADER_SIZE>()
    {
        let (token, size) = record::peek(header);
        add(token);
        list = rest.get(size..).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::{Dot, Kind, OriginId};
    use proptest::prelude::*;

    use super::*;

    fn record(key: &[u8]) -> RecordRef<'_> {
        RecordRef {
            token: Token(key.len() as u64),
            namespace: NamespaceId(8),
            incarnation: 0,
            kind: Kind::Put,
            dot: Dot { origin: OriginId(1), sequence: 2 },
            timestamp: Timestamp(3),
            expiry_ms: 0,
            key,
            value: b"value".into(),
        }
    }

    fn writes_of(keys: &[&[u8]]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let first = PeerMessage::Write { id: 7, deadline_us: 6, epoch: 5, record: record(keys[0]) };
        first.encode(&mut bytes);
        keys[1..].iter().for_each(|key| Writes::push(&mut bytes, &record(key)));
        bytes
    }

    fn tokens_of(bytes: &[u8]) -> Vec<(u64, bool)> {
        let mut tokens = Vec::new();
        peek_tokens(bytes, |token, is_write| tokens.push((token.0, is_write)));
        tokens
    }

    #[test]
    fn write_with_further_records_round_trips() {
        assert_eq!(BatchMessage::decode(&writes_of(&[b"a"])), None);
        let bytes = writes_of(&[b"a", b"bc"]);
        let Some(Ok(BatchMessage::Writes(writes))) = BatchMessage::decode(&bytes) else { panic!() };
        assert_eq!((bytes[0], writes.id, writes.deadline_us, writes.epoch), (40, 7, 6, 5));
        assert_eq!(writes.records().collect::<Vec<_>>(), [Ok(record(b"a")), Ok(record(b"bc"))]);
        assert_eq!(tokens_of(&bytes), [(1, true), (2, true)]);
    }

    #[test]
    fn appended_writes_keep_the_first_id_and_the_longer_time() {
        let mut bytes = [&[0xff][..], &writes_of(&[b"a"])].concat();
        for (deadline_us, key) in [(0x100, &b"bc"[..]), (0xff, b"def")] {
            let mut other = Vec::new();
            PeerMessage::Write { id: 8, deadline_us, epoch: 5, record: record(key) }
                .encode(&mut other);
            Writes::append(&mut bytes, 1, &other);
        }
        let Some(Ok(BatchMessage::Writes(writes))) = BatchMessage::decode(&bytes[1..]) else {
            panic!()
        };
        assert_eq!((writes.id, writes.deadline_us, writes.epoch), (7, 0x100, 5));
        assert_eq!(tokens_of(&bytes[1..]), [(1, true), (2, true), (3, true)]);
    }

    #[test]
    fn digests_have_fixed_bytes() {
        let mut bytes = Vec::new();
        Digests::begin(&mut bytes, 7, 5, NamespaceId(8));
        Digests::push(&mut bytes, Token(9), b"k");
        let head = [41, 7, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 8, 0, 0, 0];
        assert_eq!(bytes, [&head[..], &[9, 0, 0, 0, 0, 0, 0, 0, 1, 0, b'k']].concat());
        assert_eq!(tokens_of(&bytes), [(9, false)]);

        let (mut bytes, found) = (Vec::new(), Some(KeyDigest { as_of: Timestamp(2), digest: 3 }));
        DigestsDone::begin(&mut bytes, 7);
        [found, None].into_iter().for_each(|it| DigestsDone::push(&mut bytes, it));
        let known = [1, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(bytes, [&[42, 7, 0, 0, 0, 0, 0, 0, 0][..], &known, &[0; 17]].concat());
        let Some(Ok(BatchMessage::DigestsDone(done))) = BatchMessage::decode(&bytes) else {
            panic!()
        };
        assert!(done.has_count(2) && !done.has_count(1));
        assert_eq!(done.digests().collect::<Vec<_>>(), [Ok(found), Ok(None)]);
    }

    #[test]
    fn requests_for_promises_have_fixed_bytes_and_consecutive_ids() {
        let (mut bytes, stored) = (Vec::new(), record(b"").version());
        KeyPrepares::begin(&mut bytes, 7, 5, NamespaceId(8));
        KeyPrepares::push(&mut bytes, Token(9), b"k", Timestamp(6), stored);
        let long = |number: u64| number.to_le_bytes();
        let head = [&[43][..], &long(7), &[5, 0, 0, 0, 8, 0, 0, 0]].concat();
        let version = [&long(3)[..], &[1, 0, 0, 0], &long(2)].concat();
        assert_eq!(bytes, [&head[..], &long(9), &long(6), &version, &[1, 0, b'k']].concat());
        KeyPrepares::push(&mut bytes, Token(10), b"l", Timestamp(11), stored);
        KeyPrepares::push(&mut bytes, Token(12), b"m", Timestamp::ZERO, stored);
        let Some(Ok(BatchMessage::KeyPrepares(it))) = BatchMessage::decode(&bytes) else {
            panic!()
        };
        let found =
            it.requests().map(|it| it.ok().map(|it| (it.id, it.request.ballot.0, it.stored)));
        assert_eq!(found.collect::<Vec<_>>(), [Some((7, 6, stored)), Some((8, 11, stored)), None]);
        assert_eq!(tokens_of(&bytes), [(9, false), (10, false)]);

        let (mut bytes, reply) = (Vec::new(), KeyPromises { id: 7, promised: 2 });
        reply.encode(&mut bytes);
        assert_eq!(bytes, [&[44][..], &long(7), &long(2), &long(0)].concat());
        assert_eq!(BatchMessage::decode(&bytes), Some(Ok(BatchMessage::KeyPromises(reply))));
    }

    #[test]
    fn proposals_round_trip() {
        let proposals = [(3, &b"a"[..]), (5, b"bc")].map(|(id, key)| KeyProposal {
            id,
            until: Timestamp(9),
            record: record(key),
        });
        let mut bytes = Vec::new();
        KeyAccepts::begin(&mut bytes, 7, 5);
        proposals.iter().for_each(|it| KeyAccepts::push(&mut bytes, it));
        let Some(Ok(BatchMessage::KeyAccepts(it))) = BatchMessage::decode(&bytes) else { panic!() };
        assert_eq!((bytes[0], it.id, it.epoch), (45, 7, 5));
        assert_eq!(it.proposals().collect::<Vec<_>>(), proposals.map(Ok));
        assert_eq!(tokens_of(&bytes), [(1, true), (2, true)]);
    }

    #[test]
    fn offers_have_fixed_bytes_and_need_a_ballot_above_their_base() {
        use annulus_engine::model::WallMicros;

        use crate::internal::OfferTerms;

        let proposal = KeyProposal { id: 4, until: Timestamp(9), record: record(b"a") };
        let base = (Timestamp(2), proposal.record.dot);
        let terms = OfferTerms { base, is_blind: true, ttl_start: Some(WallMicros(6)) };
        let mut bytes = Vec::new();
        KeyOffers::begin(&mut bytes, 7, 5, 1);
        KeyOffers::address(&mut bytes, 3);
        KeyOffers::push(&mut bytes, &proposal, &terms);
        let long = |number: u64| number.to_le_bytes();
        let head =
            [&[58][..], &long(7), &[5, 0, 0, 0], &long(1), &long(3), &long(4), &long(9)].concat();
        let fields = [&long(2)[..], &[1, 0, 0, 0], &long(2), &long(6), &[1]].concat();
        assert!(bytes.starts_with(&[head, fields].concat()));
        let late = OfferTerms { base: proposal.record.version(), ..terms };
        [OfferTerms::default(), late]
            .iter()
            .for_each(|it| KeyOffers::push(&mut bytes, &proposal, it));
        let Some(Ok(it)) = KeyOffers::decode(&bytes) else { panic!() };
        let found: Vec<_> = it.offers().map(Result::ok).collect();
        assert_eq!(found, [Some((proposal, terms)), Some((proposal, OfferTerms::default())), None]);
        assert_eq!((it.id, it.epoch, it.sender_boot_epoch, it.receiver_boot_epoch), (7, 5, 1, 3));
        assert_eq!(tokens_of(&bytes), [(1, true); 3]);
        assert!(matches!(KeyOffers::decode(&bytes[..29]), Some(Err(_))));
    }

    #[test]
    fn batch_that_is_cut_or_too_long_ends_with_an_error() {
        let results = |bytes: &[u8]| -> Vec<bool> {
            let Some(Ok(BatchMessage::Writes(it))) = BatchMessage::decode(bytes) else { panic!() };
            it.records().map(|record| record.is_ok()).collect()
        };
        let bytes = writes_of(&[b"a", b"b"]);
        assert_eq!(results(&bytes[..bytes.len() - 1]), [true, false]);
        let results = results(&writes_of(&[b"a".as_slice(); REQUESTS_MAX + 9]));
        assert_eq!((results.len(), results.last()), (REQUESTS_MAX + 1, Some(&false)));
        assert!(matches!(BatchMessage::decode(&bytes[..17]), Some(Err(_))));
    }

    proptest! {
        #[test]
        fn damaged_batch_does_not_panic(kind in prop_oneof![40u8..46, Just(58)], edits in prop::collection::vec(any::<(u8, u8)>(), 0..8)) {
            let mut bytes = writes_of(&[b"a", b"bc", b"def", b"ghij"]);
            let size = bytes.len();
            edits.into_iter().for_each(|(at, byte)| bytes[usize::from(at) % size] = byte);
            bytes[0] = kind;
            let count = match BatchMessage::decode(&bytes) {
                Some(Ok(BatchMessage::Writes(it))) => it.records().flatten().count(),
                Some(Ok(BatchMessage::Digests(it))) => it.keys().flatten().count(),
                Some(Ok(BatchMessage::KeyPrepares(it))) => it.messages().count(),
                Some(Ok(BatchMessage::KeyAccepts(it))) => it.messages().count(),
                None if let Some(Ok(it)) = KeyOffers::decode(&bytes) => it.messages().count(),
                _ => 0,
            };
            prop_assert!(tokens_of(&bytes).len() >= count);
        }
    }
}

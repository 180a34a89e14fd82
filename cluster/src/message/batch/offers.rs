//! The message that offers linearizable writes, from format version 6 on.
//!
//! | kind | message     | fields                                                                                 |
//! |------|-------------|----------------------------------------------------------------------------------------|
//! | 58   | `KeyOffers` | id (8), epoch (4), boot epochs of the sender (8) and the receiver (8), then id (8),    |
//! |      |             | until (8), base (20), TTL start (8), blind (1) and record                              |
//!
//! One reply covers the offers that a replica takes at once: a [`PeerMessage::WriteDone`] if those are all, and otherwise
//! [`KeyPromises`](super::KeyPromises). An offer that it takes later gets its own `WriteDone`, and one that it declines gets
//! a [`PeerMessage::KeySaid`].
//!
//! Invariant: a replica that has declined an offer never stores its record because of that offer.

use std::ops::Range;

use annulus_engine::model::{Dot, OriginId, Timestamp, Token, WallMicros};
use annulus_net::wire::codec::{Malformed, Reader, Write};

use super::{KeyProposal, elements};
use crate::message::codec::flag;
use crate::message::{PeerMessage, kind, record};

const RECEIVER_BOOT_EPOCH: Range<usize> = 21..29;
/// Bytes of an element before its record.
const OFFER_HEAD_SIZE: usize = 45;

/// The assumptions on which a proposer has built an offered record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OfferTerms {
    /// The ballot and dot of the proposer's record; zero if it has none, or has not read it.
    pub base: (Timestamp, Dot),
    /// The write depends on no earlier value, and its record remembers no earlier write.
    pub is_blind: bool,
    /// The proposer's clock, if the write starts a TTL or depends on a value with a TTL.
    pub ttl_start: Option<WallMicros>,
}

/// Offers for keys of one namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyOffers<'a> {
    /// ID of the offers together.
    pub id: u64,
    /// Topology generation of the sender.
    pub epoch: u32,
    /// The boot epoch of the sender's shard when it promised the ballots.
    pub sender_boot_epoch: u64,
    /// That of the receiver's shard, as the sender knew it then.
    pub receiver_boot_epoch: u64,
    list: &'a [u8],
}

impl<'a> KeyOffers<'a> {
    /// Reads the head of a message; `None` if it is of another kind.
    ///
    /// # Errors
    /// [`Malformed`] names the first rule broken.
    #[inline]
    #[must_use]
    pub fn decode(bytes: &'a [u8]) -> Option<Result<KeyOffers<'a>, Malformed>> {
        let fields = bytes.strip_prefix(&[kind::KEY_OFFERS])?;
        Some(KeyOffers::decode_fields(Reader::new(fields)))
    }

    #[inline]
    fn decode_fields(mut reader: Reader<'a>) -> Result<KeyOffers<'a>, Malformed> {
        let (id, epoch) = (reader.u64()?, reader.u32()?);
        let (sender_boot_epoch, receiver_boot_epoch) = (reader.u64()?, reader.u64()?);
        match (id, reader.rest()) {
            (0, _) | (_, []) => Err(Malformed("batch without an ID or without requests")),
            (_, list) => Ok(KeyOffers { id, epoch, sender_boot_epoch, receiver_boot_epoch, list }),
        }
    }

    /// Appends the head of a message.
    pub fn begin(out: &mut Vec<u8>, id: u64, epoch: u32, sender_boot_epoch: u64) {
        out.put_u8(kind::KEY_OFFERS);
        out.put_u64(id);
        out.put_u32(epoch);
        out.put_u64(sender_boot_epoch);
        out.put_u64(0);
    }

    /// Writes the boot epoch of the next receiver into the head of a message.
    #[inline]
    pub fn address(head: &mut [u8], boot_epoch: u64) {
        head[RECEIVER_BOOT_EPOCH].copy_from_slice(&boot_epoch.to_le_bytes());
    }

    /// Appends an offer.
    #[inline]
    pub fn push(out: &mut Vec<u8>, proposal: &KeyProposal<'_>, terms: &OfferTerms) {
        let mut head = [0; OFFER_HEAD_SIZE];
        head[..8].copy_from_slice(&proposal.id.to_le_bytes());
        head[8..16].copy_from_slice(&proposal.until.0.to_le_bytes());
        head[16..24].copy_from_slice(&terms.base.0.0.to_le_bytes());
        head[24..28].copy_from_slice(&terms.base.1.origin.0.to_le_bytes());
        head[28..36].copy_from_slice(&terms.base.1.sequence.to_le_bytes());
        head[36..44].copy_from_slice(&terms.ttl_start.map_or(0, |it| it.0.max(1)).to_le_bytes());
        head[44] = u8::from(terms.is_blind);
        out.put(&head);
        record::encode(&proposal.record, out);
    }

    /// The offers.
    #[inline]
    pub fn offers(
        &self,
    ) -> impl Iterator<Item = Result<(KeyProposal<'a>, OfferTerms), Malformed>> + use<'a> {
        elements(self.list, |reader| {
            let (id, until) = (reader.u64()?, Timestamp(reader.u64()?));
            let (timestamp, origin) = (Timestamp(reader.u64()?), OriginId(reader.u32()?));
            let base = (timestamp, Dot { origin, sequence: reader.u64()? });
            let ttl_start = Some(WallMicros(reader.u64()?)).filter(|it| it.0 > 0);
            let (is_blind, record) = (flag(reader)?, record::decode(reader)?);
            if record.timestamp <= timestamp {
                return Err(Malformed("offer whose ballot is not above its base"));
            }
            Ok((KeyProposal { id, until, record }, OfferTerms { base, is_blind, ttl_start }))
        })
    }

    /// Each valid offer as the ACCEPT that it becomes, for the rules that are stated for that message.
    pub fn messages(&self) -> impl Iterator<Item = PeerMessage<'a>> + use<'a> {
        let epoch = self.epoch;
        self.offers().flatten().map(move |(KeyProposal { id, until, record }, _)| {
            PeerMessage::KeyAccept { id, epoch, until, record }
        })
    }

    /// Passes the token of each record to `add`. Nothing is checked.
    #[inline]
    pub(super) fn peek_tokens(&self, add: impl FnMut(Token)) {
        super::peek_records(self.list, OFFER_HEAD_SIZE, add);
    }
}

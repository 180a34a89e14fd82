//! Messages that carry a batch of linearizable writes, from format version 4 on.
//!
//! | kind | message       | fields                                                                              |
//! |------|---------------|-------------------------------------------------------------------------------------|
//! | 43   | `KeyPrepares` | id (8), epoch (4), namespace (4), then token (8), ballot (8), version (20) and key  |
//! | 44   | `KeyPromises` | id (8), one bit for each request (16)                                               |
//! | 45   | `KeyAccepts`  | id (8), epoch (4), then id (8), until (8) and record                                |
//!
//! Invariant: each element is a [`PeerMessage::KeyAsk`] or a [`PeerMessage::KeyAccept`] with an ID of its own, and
//! follows the rules of that message. Only its usual reply is abbreviated. Any other reply is sent under that ID.

use annulus_engine::model::{Dot, NamespaceId, OriginId, RecordRef, Timestamp, Token};
use annulus_net::wire::codec::{Malformed, Reader, Write};

use super::{REQUESTS_MAX, elements};
use crate::message::codec::key;
use crate::message::{KeyRequest, PeerMessage, Want, kind, record};

/// Bytes of an element of `KeyAccepts` before its record.
const PROPOSAL_HEAD_SIZE: usize = 16;
const _: () = assert!(REQUESTS_MAX <= u128::BITS as usize, "each request has a bit");

/// Requests for promises. The first has the ID of the message, and the others have the following IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPrepares<'a> {
    /// ID of the first request.
    pub id: u64,
    /// Topology generation of the sender.
    pub epoch: u32,
    namespace: NamespaceId,
    pub(super) list: &'a [u8],
}

/// An element of [`KeyPrepares`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPrepare<'a> {
    /// ID of the request.
    pub id: u64,
    /// Its ballot is not zero.
    pub request: KeyRequest<'a>,
    /// The ballot and dot of the proposer's own record; zero if it has none.
    pub stored: (Timestamp, Dot),
}

/// The usual reply to [`KeyPrepares`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPromises {
    /// ID of the `KeyPrepares`.
    pub id: u64,
    /// Bit `i`: the replica has promised the ballot of request `i`, and has no newer record than the proposer.
    pub promised: u128,
}

/// Proposals for keys of one namespace. One `WriteDone` with the ID of the message replies for all of them, if the
/// replica has appended all at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyAccepts<'a> {
    /// ID of the proposals together.
    pub id: u64,
    /// Topology generation of the sender.
    pub epoch: u32,
    pub(super) list: &'a [u8],
}

/// An element of [`KeyAccepts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyProposal<'a> {
    /// ID of the request.
    pub id: u64,
    /// As in [`PeerMessage::KeyAccept`].
    pub until: Timestamp,
    /// Its timestamp is the ballot.
    pub record: RecordRef<'a>,
}

impl<'a> KeyPrepares<'a> {
    pub(super) fn decode(id: u64, reader: &mut Reader<'a>) -> Result<KeyPrepares<'a>, Malformed> {
        let (epoch, namespace) = (reader.u32()?, NamespaceId(reader.u32()?));
        Ok(KeyPrepares { id, epoch, namespace, list: reader.rest() })
    }

    /// Appends the head of a message.
    pub fn begin(out: &mut Vec<u8>, id: u64, epoch: u32, namespace: NamespaceId) {
        out.put_u8(kind::KEY_PREPARES);
        out.put_u64(id);
        out.put_u32(epoch);
        out.put_u32(namespace.0);
    }

    /// Appends a request.
    #[inline]
    pub fn push(
        out: &mut Vec<u8>,
        token: Token,
        key: &[u8],
        ballot: Timestamp,
        stored: (Timestamp, Dot),
    ) {
        let mut fields = [0; 36];
        fields[..8].copy_from_slice(&token.0.to_le_bytes());
        fields[8..16].copy_from_slice(&ballot.0.to_le_bytes());
        fields[16..24].copy_from_slice(&stored.0.0.to_le_bytes());
        fields[24..28].copy_from_slice(&stored.1.origin.0.to_le_bytes());
        fields[28..].copy_from_slice(&stored.1.sequence.to_le_bytes());
        out.put(&fields);
        out.put_short(key);
    }

    /// The requests.
    #[inline]
    pub fn requests(&self) -> impl Iterator<Item = Result<KeyPrepare<'a>, Malformed>> + use<'a> {
        let (mut next_id, namespace) = (self.id, self.namespace);
        elements(self.list, move |reader| {
            let (token, ballot) = (Token(reader.u64()?), Timestamp(reader.u64()?));
            let (timestamp, origin) = (Timestamp(reader.u64()?), OriginId(reader.u32()?));
            let stored = (timestamp, Dot { origin, sequence: reader.u64()? });
            let (id, key) = (next_id, key(reader)?);
            if key.is_empty() || ballot == Timestamp::ZERO {
                return Err(Malformed("request of a batch without a key or without a ballot"));
            }
            next_id = id.wrapping_add(1);
            let request = KeyRequest { ballot, token, namespace, key, want: Want::Digest };
            Ok(KeyPrepare { id, request, stored })
        })
    }

    /// Each valid request as a message of its own.
    pub fn messages(&self) -> impl Iterator<Item = PeerMessage<'a>> + use<'a> {
        let epoch = self.epoch;
        let message =
            move |it: KeyPrepare<'a>| PeerMessage::KeyAsk { id: it.id, epoch, ask: it.request };
        self.requests().flatten().map(message)
    }
}

impl KeyPromises {
    pub(super) fn decode(id: u64, mut reader: Reader<'_>) -> Result<KeyPromises, Malformed> {
        let promised = reader.u128()?;
        reader.finish().map(|()| KeyPromises { id, promised })
    }

    /// Appends the message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(kind::KEY_PROMISES);
        out.put_u64(self.id);
        out.put_u128(self.promised);
    }
}

impl<'a> KeyAccepts<'a> {
    pub(super) fn decode(id: u64, reader: &mut Reader<'a>) -> Result<KeyAccepts<'a>, Malformed> {
        Ok(KeyAccepts { id, epoch: reader.u32()?, list: reader.rest() })
    }

    /// Appends the head of a message.
    pub fn begin(out: &mut Vec<u8>, id: u64, epoch: u32) {
        out.put_u8(kind::KEY_ACCEPTS);
        out.put_u64(id);
        out.put_u32(epoch);
    }

    /// Appends a proposal.
    #[inline]
    pub fn push(out: &mut Vec<u8>, proposal: &KeyProposal<'_>) {
        out.put_u64(proposal.id);
        out.put_u64(proposal.until.0);
        record::encode(&proposal.record, out);
    }

    /// The proposals, in the order of the proposer's log.
    #[inline]
    pub fn proposals(&self) -> impl Iterator<Item = Result<KeyProposal<'a>, Malformed>> + use<'a> {
        elements(self.list, |reader| {
            let (id, until) = (reader.u64()?, Timestamp(reader.u64()?));
            Ok(KeyProposal { id, until, record: record::decode(reader)? })
        })
    }

    /// Each valid proposal as a message of its own.
    pub fn messages(&self) -> impl Iterator<Item = PeerMessage<'a>> + use<'a> {
        let epoch = self.epoch;
        self.proposals().flatten().map(move |KeyProposal { id, until, record }| {
            PeerMessage::KeyAccept { id, epoch, until, record }
        })
    }

    /// Passes the token of each record to `add`. Nothing is checked.
    #[inline]
    pub(super) fn peek_tokens(&self, add: impl FnMut(Token)) {
        super::peek_records(self.list, PROPOSAL_HEAD_SIZE, add);
    }
}

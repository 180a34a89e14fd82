//! Encoding of the messages about keys that are registers.
//!
//! Invariant: a ballot of zero requests no promise.

use annulus_engine::model::{RecordRef, Timestamp, Token};
use annulus_net::wire::codec::{Malformed, Reader, Write};

use super::codec::{flag, key};
use super::{PeerMessage, Want, kind, record};

/// Reply of a replica about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyResult<'a> {
    /// The ballot is promised if it was not zero, and this is what the replica holds.
    Shown {
        /// As in [`crate::linearizable::AcceptedState`].
        purged: Timestamp,
        /// Whether the record is whole. Otherwise its value is only the header, without the client's value
        /// ([`crate::linearizable::value`]).
        want: Want,
        /// The record; `None` if there is none.
        record: Option<RecordRef<'a>>,
    },
    /// Not promised: this ballot was promised, or is that of the record.
    Conflict(Timestamp),
    /// Refused, with a status of the client protocol.
    Refused(u16),
}

impl KeyResult<'_> {
    /// The ballot is promised if it was not zero, and the replica has no write of the key beyond the proposer's
    /// [basis](crate::anti_entropy::Basis). It is encoded as a refusal with the status `OK`.
    #[doc(hidden)]
    pub const NOTHING_NEW: KeyResult<'static> = KeyResult::Refused(0);
}

/// Request about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRequest<'a> {
    /// The ballot to promise, or zero.
    pub ballot: Timestamp,
    /// Hash of the key.
    pub token: Token,
    /// Namespace of the key.
    pub namespace: annulus_engine::model::NamespaceId,
    /// The key.
    pub key: &'a [u8],
    /// Whether the value is requested.
    pub want: Want,
}

pub(super) fn encode_request(id: u64, epoch: u32, request: &KeyRequest<'_>, out: &mut Vec<u8>) {
    out.put_u8(kind::KEY_REQUEST);
    out.put_u64(id);
    out.put_u32(epoch);
    out.put_u64(request.ballot.0);
    out.put_u64(request.token.0);
    out.put_u32(request.namespace.0);
    out.put_short(request.key);
    out.put_u8(byte_of(request.want));
}

fn byte_of(want: Want) -> u8 {
    match want {
        Want::Full => 0,
        Want::Digest => 1,
    }
}

pub(super) fn encode_reply(id: u64, ballot: Timestamp, result: &KeyResult<'_>, out: &mut Vec<u8>) {
    out.put_u8(kind::KEY_REPLY);
    out.put_u64(id);
    out.put_u64(ballot.0);
    match result {
        KeyResult::Shown { purged, want, record } => {
            out.put_u8(byte_of(*want));
            out.put_u64(purged.0);
            out.put_u8(u8::from(record.is_some()));
            if let Some(record) = record {
                record::encode(record, out);
            }
        }
        KeyResult::Conflict(seen) => {
            out.put_u8(2);
            out.put_u64(seen.0);
        }
        KeyResult::Refused(status) => {
            out.put_u8(3);
            out.put_u16(*status);
        }
    }
}

pub(super) fn encode_accept(
    id: u64,
    epoch: u32,
    until: Timestamp,
    record: &RecordRef<'_>,
    out: &mut Vec<u8>,
) {
    out.put_u8(kind::KEY_ACCEPT);
    out.put_u64(id);
    out.put_u32(epoch);
    out.put_u64(until.0);
    record::encode(record, out);
}

pub(super) fn decode<'a>(kind: u8, reader: &mut Reader<'a>) -> Result<PeerMessage<'a>, Malformed> {
    let id = reader.u64()?;
    Ok(match kind {
        kind::KEY_REQUEST => PeerMessage::KeyAsk {
            id,
            epoch: reader.u32()?,
            ask: KeyRequest {
                ballot: Timestamp(reader.u64()?),
                token: Token(reader.u64()?),
                namespace: annulus_engine::model::NamespaceId(reader.u32()?),
                key: match key(reader)? {
                    [] => return Err(Malformed("key is empty")),
                    key => key,
                },
                want: match reader.u8()? {
                    0 => Want::Full,
                    1 => Want::Digest,
                    _ => return Err(Malformed("the request asks for neither record nor head")),
                },
            },
        },
        kind::KEY_REPLY => PeerMessage::KeySaid {
            id,
            ballot: Timestamp(reader.u64()?),
            result: match reader.u8()? {
                byte @ (0 | 1) => KeyResult::Shown {
                    purged: Timestamp(reader.u64()?),
                    want: if byte == 0 { Want::Full } else { Want::Digest },
                    record: match flag(reader)? {
                        true => Some(record::decode(reader)?),
                        false => None,
                    },
                },
                2 => KeyResult::Conflict(Timestamp(reader.u64()?)),
                3 => KeyResult::Refused(reader.u16()?),
                _ => return Err(Malformed("unknown kind of key result")),
            },
        },
        _ => PeerMessage::KeyAccept {
            id,
            epoch: reader.u32()?,
            until: Timestamp(reader.u64()?),
            record: record::decode(reader)?,
        },
    })
}

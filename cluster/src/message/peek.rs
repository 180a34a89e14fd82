//! Parts of an encoded message: the key of a request for prefetching, and the schema for compression.
//!
//! Invariant: only a hint. Nothing is checked, and any bytes are accepted.

use annulus_engine::model::{NamespaceId, Token};
use annulus_net::wire::frame::Opcode;

use super::{PeerMessage, envelope, kind};
use crate::consensus::PrepareResult;

/// Bytes of a read or write before its token: kind, id, time left and epoch.
const HEAD_SIZE: usize = 17;
/// The same for a linearizable key: kind, id, epoch and a timestamp.
const KEY_HEAD_SIZE: usize = 21;

/// The key of a request.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// A key that will be read.
    Read(Token, NamespaceId),
    /// A key that will be written.
    Write(Token),
}

impl Access {
    /// The token, and whether it is a write.
    pub(super) fn split(self) -> (Token, bool) {
        match self {
            Access::Read(token, _) => (token, false),
            Access::Write(token) => (token, true),
        }
    }
}

/// The token of the key that a read or write is about, and whether it is a write. `envelope` is a message behind
/// the sender's mark, if it has one.
#[inline]
#[must_use]
pub fn token(envelope: &[u8]) -> Option<(Token, bool)> {
    access(envelope).map(Access::split)
}

/// As [`token`], with the namespace of a read.
#[doc(hidden)]
#[inline]
#[must_use]
pub fn access(envelope: &[u8]) -> Option<Access> {
    let (_, message) = envelope::open(envelope);
    let (head_size, is_write) = match *message.first()? {
        kind::WRITE => (HEAD_SIZE, true),
        kind::READ => (HEAD_SIZE, false),
        kind::KEY_ACCEPT => (KEY_HEAD_SIZE, true),
        kind::KEY_REQUEST => (KEY_HEAD_SIZE, false),
        _ => return None,
    };
    let (token, rest) = message.get(head_size..)?.split_first_chunk()?;
    let token = Token(u64::from_le_bytes(*token));
    Some(match is_write {
        true => Access::Write(token),
        false => Access::Read(token, NamespaceId(u32::from_le_bytes(*rest.first_chunk()?))),
    })
}

/// How a message ends, if it may end with a schema.
#[doc(hidden)]
#[derive(Debug)]
pub enum Tail<'a> {
    /// With an encoded schema of this size.
    Schema(usize),
    /// With this body of an admin request.
    Admin(&'a [u8]),
}

/// `None` for a message that contains no schema.
#[doc(hidden)]
#[must_use]
pub fn tail(envelope: &[u8]) -> Option<Tail<'_>> {
    let (_, message) = envelope::open(envelope);
    if !matches!(*message.first()?, kind::SETTINGS | kind::PROMISE | kind::ACCEPT | kind::FORWARD) {
        return None;
    }
    match PeerMessage::decode(message).ok()? {
        PeerMessage::Settings { schema, .. } => Some(Tail::Schema(schema.len())),
        PeerMessage::Promise { result: PrepareResult::Promised(_, state), .. }
        | PeerMessage::Accept { state, .. } => Some(Tail::Schema(state.value.len())),
        PeerMessage::Forward { opcode, body, .. } if opcode == Opcode::Admin as u8 => {
            Some(Tail::Admin(body))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::{Dot, Kind, NamespaceId, OriginId, RecordRef, Timestamp, Value};

    use super::*;
    use crate::message::{KeyRequest, PeerMessage, Want};

    #[test]
    fn peeked_token_matches_the_message() {
        let (token, namespace) = (Token(0x0102_0304_0506_0708), NamespaceId(3));
        let record = RecordRef {
            token,
            namespace,
            incarnation: 1,
            kind: Kind::Put,
            dot: Dot { origin: OriginId(1), sequence: 9 },
            timestamp: Timestamp(1 << 40),
            expiry_ms: 0,
            key: b"key",
            value: Value::Whole(b"value"),
        };
        let write = PeerMessage::Write { id: 5, deadline_us: 6, epoch: 7, record };
        let (key, want) = (b"key".as_slice(), Want::Full);
        let read =
            PeerMessage::Read { id: 5, deadline_us: 6, epoch: 7, token, namespace, key, want };
        let other = PeerMessage::Room { is_left: true };
        let accept = PeerMessage::KeyAccept { id: 5, epoch: 7, until: Timestamp(8), record };
        let request = KeyRequest { ballot: Timestamp(8), token, namespace, key, want };
        let prepare = PeerMessage::KeyAsk { id: 5, epoch: 7, ask: request };
        for (message, expected) in [
            (write, Some((token, true))),
            (read, Some((token, false))),
            (accept, Some((token, true))),
            (prepare, Some((token, false))),
            (other, None),
        ] {
            for splits in 0..2 {
                let mut bytes: Vec<u8> = envelope::mark(splits).into_iter().collect();
                message.encode(&mut bytes);
                assert_eq!(super::token(&bytes), expected);
                if expected == Some((token, false)) {
                    assert_eq!(access(&bytes), Some(Access::Read(token, namespace)));
                }
                for len in 0..bytes.len() {
                    let found = super::token(&bytes[..len]);
                    assert!(found.is_none() || found == expected);
                }
            }
        }
    }
}

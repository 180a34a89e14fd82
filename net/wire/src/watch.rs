//! WATCH: a CHANGES request that waits until one linearizable key differs from a version, or for a turn at a lock.
//!
//! Invariant: `namespace`, `wait_ms` and `flags` have the same offsets as in a request for a page of the feed.
//!
//! | offset | size | field     | meaning                                             |
//! |--------|------|-----------|-----------------------------------------------------|
//! | 0      | 4    | namespace | ID of the namespace                                 |
//! | 4      | 4    | wait_ms   | how long the server may wait                        |
//! | 8      | 2    | key_flags | [`OperationFlags::HASHED`] or 0                     |
//! | 10     | 2    | key_size  | bytes, 1 to 4,096                                   |
//! | 12     | 2    | flags     | 8                                                   |
//! | 14     | 2    | kind      | [`WatchKind`]                                       |
//! | 16     | 20   | version   | the version that the client has; 0 for an absent key |
//! | 36     | 8    | waiter    | except in kind 0: random ID of the waiting call     |
//! | 44     | 8    | waited_us | except in kind 0: how long that call has waited     |
//! |        |      | key       |                                                     |

use annulus_model::{NamespaceId, Token, limits};

use super::codec::{Reader, Write, size_u16};
use super::fields::{Level, OperationFlags, Version};
use super::operation::{Get, check_item_key};
use super::request::Refusal;
use super::status::Status;

/// The flag of CHANGES that selects this layout.
const WATCH: u8 = 1 << 3;
const FLAGS_OFFSET: usize = 12;
const HEADER_SIZE: usize = 36;
const _: () = assert!(HEADER_SIZE == FLAGS_OFFSET + 4 + Version::SIZE);

/// What a [`Watch`] waits for. All kinds but the first require [`FEATURE_COORDINATION`](crate::hello::FEATURE_COORDINATION).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WatchKind {
    /// Another version. The reply is that of a GET.
    #[default]
    Plain,
    /// The same, but the request can be cancelled, and an unchanged reply omits the value.
    Change {
        /// Identifies the call.
        waiter: u64,
    },
    /// The call's turn to acquire the key as a lock. The reply is [`Watch::TURN`] or [`Watch::NO_TURN`].
    Queue {
        /// Identifies the call.
        waiter: u64,
        /// The call that has waited longest is served first.
        waited_us: u64,
    },
    /// Ends the request and the turn of a call. The reply is [`Watch::NO_TURN`].
    Cancel {
        /// Identifies that call.
        waiter: u64,
    },
}

impl WatchKind {
    /// The ID of the call, if the request names one.
    #[must_use]
    pub fn waiter(self) -> Option<u64> {
        self.parts().1.map(|[waiter, _]| waiter)
    }

    fn decode(code: u16, reader: &mut Reader<'_>) -> Result<WatchKind, Refusal> {
        match code {
            0 => Ok(WatchKind::Plain),
            1..=3 => match (code, reader.u64()?, reader.u64()?) {
                (2, waiter, waited_us) => Ok(WatchKind::Queue { waiter, waited_us }),
                (1, waiter, 0) => Ok(WatchKind::Change { waiter }),
                (_, waiter, 0) => Ok(WatchKind::Cancel { waiter }),
                _ => Err(Refusal::bad("only a QUEUE request has a waiting time")),
            },
            _ => Err(Refusal::new(Status::UNSUPPORTED, "unknown kind of WATCH")),
        }
    }

    /// Its code, and its further fields.
    fn parts(self) -> (u16, Option<[u64; 2]>) {
        match self {
            WatchKind::Plain => (0, None),
            WatchKind::Change { waiter } => (1, Some([waiter, 0])),
            WatchKind::Queue { waiter, waited_us } => (2, Some([waiter, waited_us])),
            WatchKind::Cancel { waiter } => (3, Some([waiter, 0])),
        }
    }
}

/// Reads a key as soon as it differs from `version`, or when the wait ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watch<'a> {
    /// Hash of the key. It is not sent.
    pub token: Token,
    /// Namespace of the key.
    pub namespace: NamespaceId,
    /// The key.
    pub key: &'a [u8],
    /// [`OperationFlags::HASHED`] or none.
    pub flags: OperationFlags,
    /// The version that the client has; `None` if it has seen the key absent.
    pub version: Option<Version>,
    /// How long the server may wait, in milliseconds.
    pub wait_ms: u32,
    /// What it waits for.
    pub kind: WatchKind,
}

impl<'a> Watch<'a> {
    /// The longest time that a server waits, in milliseconds.
    pub const WAIT_MS_MAX: u32 = 60_000;

    /// The body of the reply that lets a queued call write the lock.
    pub const TURN: [u8; 1] = [1];
    /// The body of the reply after which a queued call sends its request again.
    pub const NO_TURN: [u8; 1] = [0];

    /// Whether the body of a CHANGES request is a WATCH.
    #[inline]
    #[must_use]
    pub fn is_watch(body: &[u8]) -> bool {
        body.get(FLAGS_OFFSET).is_some_and(|flags| flags & WATCH != 0)
    }

    /// Reads the body and hashes the key.
    ///
    /// # Errors
    /// [`Refusal`] with the status of the reply.
    pub fn decode(body: &'a [u8], hash_seed: u64) -> Result<Watch<'a>, Refusal> {
        let mut reader = Reader::new(body);
        let (namespace, wait_ms) = (NamespaceId(reader.u32()?), reader.u32()?);
        let (flags, key_size) = (OperationFlags(reader.u16()?), usize::from(reader.u16()?));
        if reader.u16()? != u16::from(WATCH) || !OperationFlags::HASHED.has(flags) {
            return Err(Refusal::new(Status::UNSUPPORTED, "flag is unknown or not for WATCH"));
        }
        let code = reader.u16()?;
        let version = Some(Version::decode(&mut reader)?).filter(|it| !it.is_none());
        let kind = WatchKind::decode(code, &mut reader)?;
        if key_size == 0 {
            return Err(Refusal::bad("key is empty"));
        }
        if key_size > limits::KEY_SIZE_MAX {
            return Err(Refusal::too_big("key", limits::KEY_SIZE_MAX as u64));
        }
        let key = reader.bytes(key_size)?;
        reader.finish()?;
        if namespace.has_items() {
            check_item_key(key, flags)?;
        }
        let token = if flags.has(OperationFlags::HASHED) {
            Token::of_hashed(namespace, key)
                .ok_or_else(|| Refusal::bad("hashed key is shorter than 8 bytes"))?
        } else {
            Token::of(namespace, key, hash_seed)
        };
        Ok(Watch { token, namespace, key, flags, version, wait_ms, kind })
    }

    /// The body.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_SIZE + 16 + self.key.len());
        out.put_u32(self.namespace.0);
        out.put_u32(self.wait_ms);
        out.put_u16(self.flags.only(OperationFlags::HASHED).0);
        out.put_u16(size_u16(self.key.len()));
        let (code, fields) = self.kind.parts();
        out.put_u16(WATCH.into());
        out.put_u16(code);
        self.version.unwrap_or_default().encode(&mut out);
        fields.into_iter().flatten().for_each(|field| out.put_u64(field));
        out.put(self.key);
        out
    }

    /// The read whose reply answers the request.
    #[must_use]
    pub fn get(&self) -> Get<'a> {
        let Watch { token, namespace, key, flags, .. } = *self;
        let (level, primary) = (Level::Default, Level::Default);
        Get { token, namespace, key, level, primary, max_staleness_ms: 0, flags }
    }

    /// How long the server waits if the deadline is `remaining_nanos` away. The rest is left for the last read.
    #[must_use]
    pub fn wait_nanos(&self, remaining_nanos: u64) -> u64 {
        let requested = u64::from(self.wait_ms.min(Watch::WAIT_MS_MAX)) * 1_000_000;
        requested.min(remaining_nanos - (remaining_nanos / 2).min(1_000_000_000))
    }
}

#[cfg(test)]
mod tests {
    use annulus_model::Timestamp;

    use super::*;
    use crate::changes::{self, ChangesRequest};

    fn watch(key: &[u8]) -> Watch<'_> {
        let (namespace, flags) = (NamespaceId(9), OperationFlags::default());
        let token = Token::of(namespace, key, 7);
        Watch {
            token,
            namespace,
            key,
            flags,
            version: None,
            wait_ms: 30_000,
            kind: WatchKind::Plain,
        }
    }

    #[test]
    fn watch_round_trips_and_differs_from_a_feed_request() {
        let found = Some(Version { timestamp: Timestamp(5), ..Version::default() });
        for (version, kind) in [
            (None, WatchKind::Plain),
            (found, WatchKind::Plain),
            (found, WatchKind::Change { waiter: 3 }),
            (None, WatchKind::Queue { waiter: u64::MAX, waited_us: 4 }),
            (None, WatchKind::Cancel { waiter: 3 }),
        ] {
            let sent = Watch { version, kind, ..watch(&[1; 200]) };
            let body = sent.to_vec();
            assert_eq!(Watch::decode(&body, 7), Ok(sent));
            assert_eq!(changes::peek(&body), (sent.namespace, sent.wait_ms));
            assert!(Watch::is_watch(&body) && ChangesRequest::decode(&body).is_err());
            assert!((0..body.len()).all(|size| Watch::decode(&body[..size], 7).is_err()));
        }
        assert!(!Watch::is_watch(&ChangesRequest::default().to_vec()));
    }

    #[test]
    fn watch_refuses_invalid_keys_and_flags() {
        let status = |body: &[u8]| Watch::decode(body, 7).unwrap_err().status;
        assert_eq!(status(&watch(b"").to_vec()), Status::BAD_REQUEST);
        assert_eq!(status(&watch(&[0; 4097]).to_vec()), Status::TOO_BIG);
        for (offset, byte, expected) in [
            (8, 1, Status::BAD_REQUEST),
            (8, 2, Status::UNSUPPORTED),
            (12, 9, Status::UNSUPPORTED),
            (14, 1, Status::BAD_REQUEST),
            (14, 4, Status::UNSUPPORTED),
        ] {
            let mut body = watch(b"k").to_vec();
            body[offset] = byte;
            assert_eq!(status(&body), expected, "byte {offset}");
        }
    }

    #[test]
    fn wait_leaves_time_for_the_last_read() {
        for (wait_ms, remaining_ms, expected_ms) in
            [(300, 9000, 300), (9000, 9000, 8000), (9000, 100, 50), (u32::MAX, 999_000, 60_000)]
        {
            let wait = Watch { wait_ms, ..watch(b"k") }.wait_nanos(remaining_ms * 1_000_000);
            assert_eq!(wait, expected_ms * 1_000_000);
        }
    }
}

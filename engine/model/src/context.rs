//! Causal contexts as clients send them: opaque bytes, bound to one key and signed.
//!
//! Invariant: a context that decodes was issued by this cluster for this very key. So a client can
//! neither forge one nor drop another key's siblings with it. The signature is SipHash-2-4
//! (Aumasson and Bernstein, "SipHash: a fast short-input PRF", 2012) under a secret of the cluster;
//! its input ends with namespace and token, which are not sent.
//!
//! | size     | field    | meaning                                                  |
//! |----------|----------|----------------------------------------------------------|
//! | 1        | format   | 1                                                        |
//! | varint   | epoch    | 1, or 2 if the context is abridged                       |
//! | 8        | stamp    | the greatest timestamp read                              |
//! | varint   | count    | entries, at most `CONTEXT_ENTRIES_MAX`                   |
//! | each     | entry    | origin (varint, rising), sequence (varint, not 0)        |
//! | 8        | checksum | SipHash-2-4 of all before it, namespace (4), token (8)   |

use super::limits::{SIBLINGS_MAX, VECTOR_ENTRIES_MAX};
use super::siblings::KeyState;
use super::varint::{self, Reader};
use super::{Context, Dot, NamespaceId, OriginId, Timestamp, Token, VersionVector};

/// Maximum number of entries of a context: a full vector, and siblings of that many more origins.
pub const CONTEXT_ENTRIES_MAX: usize = VECTOR_ENTRIES_MAX + SIBLINGS_MAX;
/// Maximum size of an encoded context, in bytes.
pub const CONTEXT_SIZE_MAX: usize = 1 + 10 + 8 + 2 + CONTEXT_ENTRIES_MAX * 15 + CHECKSUM_SIZE;

/// Size of the context of a single version, in bytes.
pub const VERSION_CONTEXT_SIZE: usize = VERSION_BODY_SIZE + CHECKSUM_SIZE;

const FORMAT: u8 = 1;
const EPOCH_COMPLETE: u64 = 1;
const EPOCH_ABRIDGED: u64 = 2;
const CHECKSUM_SIZE: usize = 8;
/// Format, epoch, timestamp, and no entries.
const VERSION_BODY_SIZE: usize = 1 + 1 + 8 + 1;
/// Size of what is signed after the body: namespace and token.
const BOUND_TO_SIZE: usize = 4 + 8;

/// Why a context is refused. State: nothing was dropped or written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadContext {
    /// The bytes are not an encoded context.
    #[error("invalid context: {0}")]
    Malformed(&'static str),
    /// Altered, forged, or issued for another key or by another cluster.
    #[error("the context does not belong to this key; read the key again")]
    NotOfThisKey,
    /// It names a write that its origin has not made.
    #[error("the context covers write {sequence} of origin {origin}, which does not exist", origin = .0.origin.0, sequence = .0.sequence)]
    NeverIssued(Dot),
}

/// The cluster's secret that signs contexts. Never printed.
#[derive(Clone, Copy)]
pub struct ContextSecret(pub [u64; 2]);

/// The context of a key in last-write-wins mode, after a read that returned this version, or
/// nothing since this version: its timestamp, which a later write has to exceed. Neither allocates
/// nor waits.
#[must_use]
pub fn version_context(
    secret: ContextSecret,
    namespace: NamespaceId,
    token: Token,
    version: Timestamp,
) -> [u8; VERSION_CONTEXT_SIZE] {
    let mut signed = [0; VERSION_BODY_SIZE + BOUND_TO_SIZE];
    (signed[0], signed[1]) = (FORMAT, 1);
    signed[2..10].copy_from_slice(&version.0.to_le_bytes());
    signed[VERSION_BODY_SIZE..][..4].copy_from_slice(&namespace.0.to_le_bytes());
    signed[VERSION_BODY_SIZE + 4..].copy_from_slice(&token.0.to_le_bytes());
    let mut bytes = [0; VERSION_CONTEXT_SIZE];
    bytes[..VERSION_BODY_SIZE].copy_from_slice(&signed[..VERSION_BODY_SIZE]);
    bytes[VERSION_BODY_SIZE..].copy_from_slice(&siphash(secret.0, &signed).to_le_bytes());
    bytes
}

/// A context as a client holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BoundContext {
    /// What was read.
    pub context: Context,
    /// Marks an [abridged](BoundContext::within) context. Any other value means a complete one.
    pub epoch: u64,
}

impl BoundContext {
    /// The `context` of a reader of `state`, in at most `size_max` encoded bytes.
    ///
    /// A complete context has an entry for each node that ever wrote to the partition. If that is too
    /// large, it is *abridged* to the dots of the siblings, as many as fit. It then no longer covers
    /// the values that those siblings have replaced: see [`BoundContext::is_usable`].
    #[must_use]
    pub fn within(context: Context, state: &KeyState<'_>, size_max: usize) -> BoundContext {
        if fitting(&context.vector, size_max).count() == context.vector.len() {
            return BoundContext { context, epoch: EPOCH_COMPLETE };
        }
        let dots: VersionVector = state.sibling_entries().collect();
        let context = Context { vector: fitting(&dots, size_max).collect(), ..context };
        BoundContext { context, epoch: EPOCH_ABRIDGED }
    }

    /// Whether a replica may apply a write with this context; `has_seen` tests its seen-set. For an
    /// abridged context it must have merged the siblings that were read. Otherwise it could keep a
    /// value that they have replaced, and never learn that.
    #[must_use]
    pub fn is_usable(&self, has_seen: impl Fn(Dot) -> bool) -> bool {
        self.epoch != EPOCH_ABRIDGED
            || self.context.vector.iter().map(Dot::last_write).all(has_seen)
    }

    /// Appends the context, signed for this key.
    pub fn encode(
        &self,
        secret: ContextSecret,
        namespace: NamespaceId,
        token: Token,
        out: &mut Vec<u8>,
    ) {
        let start = out.len();
        out.push(FORMAT);
        varint::put(out, self.epoch);
        out.extend_from_slice(&self.context.timestamp.0.to_le_bytes());
        varint::put(out, self.context.vector.len() as u64);
        for dot in self.context.vector.iter() {
            varint::put(out, u64::from(dot.origin.0));
            varint::put(out, dot.sequence);
        }
        let checksum = sign(secret, namespace, token, &out[start..]);
        out.extend_from_slice(&checksum.to_le_bytes());
    }

    /// Decodes a context, if it was signed for this key.
    ///
    /// # Errors
    /// [`BadContext`]. Format errors are only reported for correctly signed contexts.
    pub fn decode(
        secret: ContextSecret,
        namespace: NamespaceId,
        token: Token,
        bytes: &[u8],
    ) -> Result<BoundContext, BadContext> {
        if bytes.len() > CONTEXT_SIZE_MAX {
            return Err(BadContext::Malformed("too long"));
        }
        let Some((body, checksum)) = bytes.split_last_chunk::<CHECKSUM_SIZE>() else {
            return Err(BadContext::Malformed("too short"));
        };
        let wanted = sign(secret, namespace, token, body).to_le_bytes();
        // Constant-time comparison: the duration does not reveal the first difference.
        if checksum.iter().zip(wanted).fold(0, |differ, (a, b)| differ | (a ^ b)) != 0 {
            return Err(BadContext::NotOfThisKey);
        }
        take_body(body)
    }

    /// Checks that no entry exceeds what its origin is known to have written: `issued` returns
    /// that, or `None` for an unknown origin, whose entries are accepted.
    ///
    /// # Errors
    /// [`BadContext::NeverIssued`] with the first such entry.
    pub fn check_issued(&self, issued: impl Fn(OriginId) -> Option<u64>) -> Result<(), BadContext> {
        let beyond = |dot: &Dot| issued(dot.origin).is_some_and(|last| dot.sequence > last);
        match self.context.vector.iter().find(beyond) {
            Some(dot) => Err(BadContext::NeverIssued(dot)),
            None => Ok(()),
        }
    }
}

/// The first entries of the vector that fit into an encoded context of `size_max` bytes.
fn fitting(vector: &VersionVector, size_max: usize) -> impl Iterator<Item = Dot> {
    const _: () = assert!(CONTEXT_ENTRIES_MAX < 0x80, "the count takes one byte");
    let mut size = VERSION_CONTEXT_SIZE;
    vector.iter().take(CONTEXT_ENTRIES_MAX).take_while(move |dot| {
        size += varint::len(dot.origin.0.into()) + varint::len(dot.sequence);
        size <= size_max
    })
}

fn take_body(body: &[u8]) -> Result<BoundContext, BadContext> {
    let cut = BadContext::Malformed("truncated");
    let mut reader = Reader::new(body);
    if reader.byte() != Some(FORMAT) {
        return Err(BadContext::Malformed("unknown format version"));
    }
    let epoch = reader.number().ok_or(cut)?;
    let timestamp = Timestamp(reader.fixed().ok_or(cut)?);
    let count = reader.length().filter(|count| *count <= CONTEXT_ENTRIES_MAX);
    let mut vector = VersionVector::new();
    let mut last = None;
    for _ in 0..count.ok_or(BadContext::Malformed("too many entries"))? {
        let origin = OriginId(reader.small().ok_or(cut)?);
        let sequence = reader.number().ok_or(cut)?;
        if sequence == 0 || last >= Some(origin) {
            return Err(BadContext::Malformed("entries out of order"));
        }
        last = Some(origin);
        vector.observe(Dot { origin, sequence });
    }
    if !reader.is_empty() {
        return Err(BadContext::Malformed("trailing bytes"));
    }
    Ok(BoundContext { context: Context { vector, timestamp }, epoch })
}

fn sign(secret: ContextSecret, namespace: NamespaceId, token: Token, body: &[u8]) -> u64 {
    let mut signed = Vec::with_capacity(body.len() + 12);
    signed.extend_from_slice(body);
    signed.extend_from_slice(&namespace.0.to_le_bytes());
    signed.extend_from_slice(&token.0.to_le_bytes());
    siphash(secret.0, &signed)
}

/// SipHash-2-4 of the bytes under the key.
fn siphash(key: [u64; 2], bytes: &[u8]) -> u64 {
    // The constants spell "somepseudorandomlygeneratedbytes" (the paper, 2.1).
    let mut state = [
        key[0] ^ 0x736f_6d65_7073_6575,
        key[1] ^ 0x646f_7261_6e64_6f6d,
        key[0] ^ 0x6c79_6765_6e65_7261,
        key[1] ^ 0x7465_6462_7974_6573,
    ];
    let (words, rest) = bytes.as_chunks::<8>();
    for word in words {
        compress(&mut state, u64::from_le_bytes(*word));
    }
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    // The last byte is the length modulo 256.
    compress(&mut state, u64::from_le_bytes(last) | ((bytes.len() as u64) << 56));
    state[2] ^= 0xff;
    (0..4).for_each(|_| round(&mut state));
    state[0] ^ state[1] ^ state[2] ^ state[3]
}

fn compress(state: &mut [u64; 4], word: u64) {
    state[3] ^= word;
    round(state);
    round(state);
    state[0] ^= word;
}

fn round([v0, v1, v2, v3]: &mut [u64; 4]) {
    *v0 = v0.wrapping_add(*v1);
    *v2 = v2.wrapping_add(*v3);
    *v1 = v1.rotate_left(13) ^ *v0;
    *v3 = v3.rotate_left(16) ^ *v2;
    *v0 = v0.rotate_left(32);
    *v2 = v2.wrapping_add(*v1);
    *v0 = v0.wrapping_add(*v3);
    *v1 = v1.rotate_left(17) ^ *v2;
    *v3 = v3.rotate_left(21) ^ *v0;
    *v2 = v2.rotate_left(32);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECRET: ContextSecret = ContextSecret([1, 2]);
    const NAMESPACE: NamespaceId = NamespaceId(3);
    const TOKEN: Token = Token(0x0123_4567_89ab_cdef);

    fn contexts() -> impl Strategy<Value = BoundContext> {
        let dots = prop::collection::vec((any::<u32>(), any::<u64>(), 0u32..64), 0..20);
        (dots, any::<u64>(), any::<u64>()).prop_map(|(dots, stamp, epoch)| {
            let vector = dots
                .into_iter()
                .map(|(origin, sequence, shift)| Dot {
                    origin: OriginId(origin),
                    sequence: sequence >> shift,
                })
                .collect();
            BoundContext { context: Context { vector, timestamp: Timestamp(stamp) }, epoch }
        })
    }

    fn encode(context: &BoundContext) -> Vec<u8> {
        let mut out = b"before".to_vec();
        context.encode(SECRET, NAMESPACE, TOKEN, &mut out);
        out.split_off(6)
    }

    proptest! {
        #[test]
        fn context_decodes_only_for_its_key(context in contexts(), bit in 0u32..64) {
            let bytes = encode(&context);
            prop_assert_eq!(BoundContext::decode(SECRET, NAMESPACE, TOKEN, &bytes), Ok(context));
            let refused = Err(BadContext::NotOfThisKey);
            let token = Token(TOKEN.0 ^ (1 << bit));
            prop_assert_eq!(BoundContext::decode(SECRET, NAMESPACE, token, &bytes), refused.clone());
            let namespace = NamespaceId(NAMESPACE.0 ^ (1 << (bit % 32)));
            prop_assert_eq!(BoundContext::decode(SECRET, namespace, TOKEN, &bytes), refused.clone());
            let secret = ContextSecret([1, 2 ^ (1 << bit)]);
            prop_assert_eq!(BoundContext::decode(secret, NAMESPACE, TOKEN, &bytes), refused);
        }

        #[test]
        fn version_context_has_no_entries(stamp: u64) {
            let context = Context { vector: VersionVector::new(), timestamp: Timestamp(stamp) };
            let bytes = version_context(SECRET, NAMESPACE, TOKEN, Timestamp(stamp));
            prop_assert_eq!(&bytes[..], &encode(&BoundContext { context, epoch: 1 })[..]);
        }

        #[test]
        fn altered_context_is_refused(context in contexts(), at: prop::sample::Index, bit in 0u32..8) {
            let mut bytes = encode(&context);
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            prop_assert!(BoundContext::decode(SECRET, NAMESPACE, TOKEN, &bytes).is_err());
            prop_assert!(BoundContext::decode(SECRET, NAMESPACE, TOKEN, &bytes[..at]).is_err());
        }

        #[test]
        fn signed_random_body_is_refused_or_canonical(mut body in prop::collection::vec(0u8..4, 1..40)) {
            // What a node of a later version, or with a bug, might sign.
            body[0] = FORMAT;
            let mut bytes = body.clone();
            bytes.extend_from_slice(&sign(SECRET, NAMESPACE, TOKEN, &body).to_le_bytes());
            if let Ok(context) = BoundContext::decode(SECRET, NAMESPACE, TOKEN, &bytes) {
                prop_assert_eq!(encode(&context), bytes);
            }
        }
    }

    #[test]
    fn longest_context_is_within_the_bound() {
        let dot = |i: usize| Dot {
            origin: OriginId(u32::MAX - u32::try_from(i).unwrap()),
            sequence: u64::MAX,
        };
        let vector = (0..CONTEXT_ENTRIES_MAX).map(dot).collect();
        let context = Context { vector, timestamp: Timestamp::MAX };
        let bytes = encode(&BoundContext { context, epoch: u64::MAX });
        assert!(bytes.len() <= CONTEXT_SIZE_MAX);
        assert!(BoundContext::decode(SECRET, NAMESPACE, TOKEN, &bytes).is_ok());
        let too_long = vec![1; CONTEXT_SIZE_MAX + 1];
        let refused = BoundContext::decode(SECRET, NAMESPACE, TOKEN, &too_long);
        assert_eq!(refused, Err(BadContext::Malformed("too long")));
    }

    #[test]
    fn context_of_many_siblings_fits_and_repeated_writes_replace_them_all() {
        use super::super::siblings::Sibling;
        let put = |origin: u32, sequence: u64| Sibling {
            dot: Dot { origin: OriginId(origin), sequence },
            timestamp: Timestamp(sequence),
            is_delete: false,
            is_blind: false,
            expiry_ms: 0,
            value: b"v"[..].into(),
        };
        let mut state = KeyState::new();
        for origin in 1000..1064 {
            state.write(put(origin, 1 << 50), &Context::default()).unwrap();
        }
        let complete = BoundContext { context: state.context(), epoch: 1 };
        let size = encode(&complete).len();
        assert_eq!(BoundContext::within(state.context(), &state, size), complete);
        assert_ne!(BoundContext::within(state.context(), &state, size - 1), complete);
        for (sequence, siblings_left) in [(1, 16), (2, 1)] {
            let bound = BoundContext::within(state.context(), &state, 512);
            assert!(encode(&bound).len() <= 512);
            state.write(put(1, sequence), &bound.context).unwrap();
            assert_eq!(state.siblings().len(), siblings_left);
        }
    }

    #[test]
    fn context_refuses_unissued_dot_and_keeps_unknown_origin() {
        let dot = |origin, sequence| Dot { origin: OriginId(origin), sequence };
        let vector = [dot(1, 10), dot(2, 1000)].into_iter().collect();
        let context = Context { vector, timestamp: Timestamp(0) };
        let bound = BoundContext { context, epoch: 0 };
        let issued = |last| move |origin| (origin == OriginId(1)).then_some(last);
        assert_eq!(bound.check_issued(issued(10)), Ok(()));
        assert_eq!(bound.check_issued(issued(9)), Err(BadContext::NeverIssued(dot(1, 10))));
    }

    #[test]
    fn siphash_matches_the_reference_vector() {
        // Appendix A: key 00..0f, input 00..0e.
        let key = [0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908];
        let input: Vec<u8> = (0..15).collect();
        assert_eq!(siphash(key, &input), 0xa129_ca61_49be_45e5);
    }

    #[test]
    fn context_format_is_version_1() {
        let vector = [Dot { origin: OriginId(300), sequence: 2 }].into_iter().collect();
        let context = Context { vector, timestamp: Timestamp(0x0102) };
        let bytes = encode(&BoundContext { context, epoch: 130 });
        let body = [1, 0x82, 1, 2, 1, 0, 0, 0, 0, 0, 0, 1, 0xac, 2, 2];
        assert_eq!(bytes[..15], body);
        assert_eq!(bytes[15..], [83, 218, 215, 251, 5, 229, 70, 42]);
    }
}

//! Looks ahead in received bytes for the tokens of requested keys, so that their memory is
//! prefetched before the first request is handled.
//!
//! Invariant: only a hint. Nothing is checked, any input is accepted, and the result is used only
//! to prefetch. Costs about 8 ns a request and saves two cache misses.

use annulus_model::{NamespaceId, Token};

use super::frame::HEADER_SIZE;
use super::operation::OPERATION_HEADER_SIZE;

/// Bits of an operation's flags that announce a field in front of the key.
const FIELDS: u16 = 0b1_1111_0000;

/// Calls `visit` with the token of each plain GET, PUT or DELETE frame in `bytes`, as if a frame
/// began at their start.
#[inline]
pub fn tokens(bytes: &[u8], hash_seed: u64, visit: &mut impl FnMut(Token)) {
    operations(bytes, hash_seed, &mut |token, _| visit(token));
}

/// As [`tokens`], and passes whether the frame is a write.
#[inline]
pub fn operations(bytes: &[u8], hash_seed: u64, visit: &mut impl FnMut(Token, bool)) {
    keys(bytes, hash_seed, &mut |token, _, is_write| visit(token, is_write));
}

/// As [`operations`], and passes the namespace.
#[inline]
pub fn keys(bytes: &[u8], hash_seed: u64, visit: &mut impl FnMut(Token, NamespaceId, bool)) {
    let mut rest = bytes;
    while let Some(head) = rest.first_chunk::<{ HEADER_SIZE + OPERATION_HEADER_SIZE }>() {
        let body_size = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
        if let 3..=5 = head[14]
            && u16::from_le_bytes([head[HEADER_SIZE + 8], head[HEADER_SIZE + 9]]) & FIELDS == 0
        {
            let key_size =
                usize::from(u16::from_le_bytes([head[HEADER_SIZE + 10], head[HEADER_SIZE + 11]]));
            let Some(key) = rest[head.len()..].get(..key_size) else { return };
            let id = [0, 1, 2, 3].map(|at| head[HEADER_SIZE + at]);
            let namespace = NamespaceId(u32::from_le_bytes(id));
            visit(Token::of(namespace, key, hash_seed), namespace, head[14] != 3);
        }
        let Some(next) = rest.get(HEADER_SIZE + body_size..) else { return };
        rest = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FrameHeader;
    use crate::operation::{Get, Operation};
    use proptest::prelude::*;

    const NS: NamespaceId = NamespaceId(13);

    fn frame(key: &[u8]) -> Vec<u8> {
        let mut body = Vec::new();
        let get = Get {
            token: Token::MIN,
            namespace: NS,
            key,
            level: Default::default(),
            primary: Default::default(),
            max_staleness_ms: 0,
            flags: Default::default(),
        };
        Operation::Get(get).encode(&mut body);
        let body_size = u32::try_from(body.len()).unwrap();
        let header = FrameHeader { body_size, opcode: 3, ..FrameHeader::default() };
        [&header.encode(0)[..], &body].concat()
    }

    #[test]
    fn peeked_tokens_match_the_keys() {
        let bytes = [frame(b"one"), frame(b"two"), frame(b"three")].concat();
        let mut seen = Vec::new();
        operations(&bytes[..bytes.len() - 1], 7, &mut |token, is_write| {
            seen.push((token, is_write))
        });
        let expected = [b"one", b"two"].map(|key| (Token::of(NS, key, 7), false));
        assert_eq!(seen, expected);
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..500)) {
            tokens(&bytes, 1, &mut |_| {});
        }
    }
}

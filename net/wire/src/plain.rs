//! Decodes the most common requests, a get or a put with at most a TTL, in fewer steps.
//!
//! Invariant: the result is that of [`Operation::decode`], which handles every other body, including all invalid ones.

use annulus_model::{Token, Value, limits};

use super::fields::{Level, OperationFlags, Ttl};
use super::frame::Opcode;
use super::operation::{
    Get, Head, OPERATION_HEADER_SIZE, Operation, Put, WriteOptions, decode_ttl,
};
use super::request::DecodeContext;

/// Decodes a valid get or put. Returns `None` if the request addresses an item, contains other optional
/// fields, or sets the flag `HASHED` or `SLOPPY`.
#[inline(always)]
pub(super) fn decode<'a>(body: &'a [u8], context: &DecodeContext) -> Option<Operation<'a>> {
    let (head, rest) = body.split_first_chunk::<OPERATION_HEADER_SIZE>()?;
    let Head { namespace, flags, key_size, argument } = Head::of(head);
    if !(1..=limits::KEY_SIZE_MAX).contains(&key_size) || namespace.has_items() {
        return None;
    }
    let unusual = OperationFlags::HASHED.with(OperationFlags::SLOPPY);
    let choices = |allowed| flags.only(allowed).only(OperationFlags::CHOICES).without(unusual);
    let [level, primary, durable] = match [head[4], head[5], head[6]] {
        [0, 0, 0] => [Level::Default; 3],
        bytes => decode_levels(bytes)?,
    };
    if head[7] == Opcode::Get.request() {
        if flags != choices(OperationFlags::GET) || head[6] != 0 || rest.len() != key_size {
            return None;
        }
        let (key, max_staleness_ms) = (rest, argument);
        let token = Token::of(namespace, key, context.hash_seed);
        return Some(Operation::Get(Get {
            token,
            namespace,
            key,
            level,
            primary,
            max_staleness_ms,
            flags,
        }));
    }
    let (has_ttl, flags) = (flags.has(OperationFlags::TTL), flags.without(OperationFlags::TTL));
    if head[7] != Opcode::Put.request()
        || flags != choices(OperationFlags::PUT)
        || argument > context.value_size_max
    {
        return None;
    }
    let (ttl, rest) = if has_ttl {
        let (ttl, rest) = rest.split_first_chunk()?;
        (decode_ttl(u64::from_le_bytes(*ttl)).ok()?, rest)
    } else {
        (Ttl::Default, rest)
    };
    let (key, value) =
        rest.split_at_checked(key_size).filter(|it| it.1.len() == argument as usize)?;
    let token = Token::of(namespace, key, context.hash_seed);
    let options = WriteOptions { level, primary, durable, flags, ..WriteOptions::default() };
    Some(Operation::Put(Put { token, namespace, key, value: Value::Whole(value), ttl, options }))
}

fn decode_levels(bytes: [u8; 3]) -> Option<[Level; 3]> {
    let level = |at: usize| Level::from_u8(bytes[at]).ok();
    Some([level(0)?, level(1)?, level(2)?])
}

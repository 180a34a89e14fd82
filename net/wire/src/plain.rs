//! Decodes the most common requests, a get or a put without optional fields, in fewer steps.
//!
//! Invariant: the result is that of [`Operation::decode`](super::operation::Operation::decode), which
//! handles every other body, including all invalid ones.

use annulus_model::{Token, Value, limits};

use super::fields::{Level, OperationFlags, Ttl};
use super::frame::Opcode;
use super::operation::{Get, Head, OPERATION_HEADER_SIZE, Put, WriteOptions};
use super::request::{DecodeContext, Request};

/// Decodes a valid get or put. Returns `None` if the request addresses an item, contains optional
/// fields, or sets the flag `HASHED` or `SLOPPY`.
#[inline(always)]
pub(super) fn decode<'a>(
    opcode: u8,
    body: &'a [u8],
    context: &DecodeContext,
) -> Option<Request<'a>> {
    let (head, rest) = body.split_first_chunk::<OPERATION_HEADER_SIZE>()?;
    let Head { namespace, flags, key_size, argument } = Head::of(head);
    let (key, value) = rest.split_at_checked(key_size)?;
    let (allowed, value_size) = match opcode {
        _ if opcode != head[7] => return None,
        _ if opcode == Opcode::Get.request() && head[6] == 0 => (OperationFlags::GET, 0),
        _ if opcode == Opcode::Put.request() => (OperationFlags::PUT, argument),
        _ => return None,
    };
    let unusual = OperationFlags::HASHED.with(OperationFlags::SLOPPY);
    let is_plain = flags == flags.only(allowed).only(OperationFlags::CHOICES).without(unusual)
        && (1..=limits::KEY_SIZE_MAX).contains(&key_size)
        && value.len() == value_size as usize
        && value_size <= context.value_size_max
        && !namespace.has_items();
    if !is_plain {
        return None;
    }
    let (level, primary) = (Level::from_u8(head[4]).ok()?, Level::from_u8(head[5]).ok()?);
    let token = Token::of(namespace, key, context.hash_seed);
    if opcode == Opcode::Get.request() {
        let get = Get { token, namespace, key, level, primary, max_staleness_ms: argument, flags };
        return Some(Request::Get(get));
    }
    let durable = Level::from_u8(head[6]).ok()?;
    let options = WriteOptions { level, primary, durable, flags, ..WriteOptions::default() };
    let value = Value::Whole(value);
    Some(Request::Put(Put { token, namespace, key, value, ttl: Ttl::Default, options }))
}

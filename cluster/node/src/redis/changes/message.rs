//! A Redis write on its way to the shard or node that queues the changes of its key.
//!
//! It is the body of a forwarded request with the opcode [`EXTENSION_WRITE`](crate::delivery::mesh::EXTENSION_WRITE). The
//! response is `OK` with the replies in the Redis protocol, or a failure. The body of the `OK` for a single SET has no
//! meaning. Nodes of earlier releases respond `UNSUPPORTED` and do nothing.
//!
//! | size | field | meaning |
//! | --- | --- | --- |
//! | 8 | token | of the key |
//! | 4 | namespace | |
//! | 1 | flags | 1 a single SET (to another node from format version 4), 2 RESP3, 4 blind, 8 watched, 16 metered (from format version 4) |
//! | 2 + n | key | size and bytes |
//! | 8 + n | a single SET | expiry time, 0 for the default, or with the flag 64 a TTL (only within a node); the rest is the value |
//! | 1 | otherwise: framing | |
//! | 20 | version | only if the key is watched |
//! | 4 + n | each command | number of arguments, and for each its size in 4 bytes and its bytes |
//!
//! Invariant: a decoded command is in a command table and has a valid number of arguments.

use annulus_engine::model::limits::KEY_SIZE_MAX;
use annulus_engine::model::{NamespaceId, Token};
use annulus_net::wire::codec::{Malformed, Reader, Write, size_u32};
use annulus_net::wire::fields::{Ttl, Version};
use annulus_redis::request::OwnedArguments;

use crate::accounting::timing::Label;
use crate::redis::changes::change::{BlindSet, Change, Framing};
use crate::redis::changes::key_command::KeyCommand;

const SET: u8 = 1;
const RESP3: u8 = 2;
const BLIND: u8 = 4;
const WATCHED: u8 = 8;
const METERED: u8 = 16;
/// Only between the shards of a node.
const YIELDS: u8 = 32;
const SET_WITH_TTL: u8 = SET | 64;
/// Enough for the fields of a message with one short command, in bytes.
const FIELDS_SIZE: usize = 64;

/// A decoded message.
#[derive(Debug)]
pub(crate) enum RedisWrite<'a> {
    Set(BlindSet<'a>),
    Change(Change),
}

fn begin(
    body: &mut Vec<u8>,
    token: Token,
    namespace: NamespaceId,
    flags: u8,
    key: &[u8],
    size: usize,
) {
    body.reserve(FIELDS_SIZE + key.len() + size);
    body.put_u64(token.0);
    body.put_u32(namespace.0);
    body.put_u8(flags);
    body.put_short(key);
}

pub(crate) fn encode_set(body: &mut Vec<u8>, token: Token, set: BlindSet<'_>) {
    let (flags, time_ms) = match set.ttl {
        Ttl::Default | Ttl::Never => (SET, 0),
        Ttl::At(expiry_ms) => (SET, expiry_ms),
        Ttl::Millis(ttl_ms) => (SET_WITH_TTL, ttl_ms),
    };
    begin(body, token, set.namespace, flags, set.key, set.value.len());
    body.put_u64(time_ms);
    body.put(set.value);
}

pub(crate) fn encode(body: &mut Vec<u8>, token: Token, change: &Change) {
    let flags = (u8::from(change.is_resp3) * RESP3)
        | (u8::from(change.is_blind) * BLIND)
        | (u8::from(change.watched.is_some()) * WATCHED)
        | (u8::from(change.is_metered) * METERED)
        | (u8::from(change.yields) * YIELDS);
    begin(body, token, change.namespace, flags, &change.key, change.size());
    body.put_u8(change.framing as u8);
    if let Some(version) = change.watched {
        version.encode(body);
    }
    for (_, arguments) in &change.commands {
        body.put_u32(size_u32(arguments.as_ref().len()));
        for argument in arguments.as_ref().iter() {
            body.put_u32(size_u32(argument.len()));
            body.put(argument);
        }
    }
}

/// Decodes only the token, the namespace, and what the slow log shows.
pub(crate) fn decode_target(body: &[u8]) -> Result<(Token, NamespaceId, Label), Malformed> {
    let mut reader = Reader::new(body);
    let (token, namespace) = (Token(reader.u64()?), NamespaceId(reader.u32()?));
    let operation = if matches!(reader.u8()?, SET | SET_WITH_TTL) { "put" } else { "change" };
    Ok((token, namespace, Label::new(operation, namespace, reader.short_bytes()?)))
}

pub(crate) fn decode(body: &[u8], hash_seed: u64) -> Result<(Token, RedisWrite<'_>), Malformed> {
    let mut reader = Reader::new(body);
    let (token, namespace, flags) =
        (Token(reader.u64()?), NamespaceId(reader.u32()?), reader.u8()?);
    let key = reader.short_bytes()?;
    if !(1..=KEY_SIZE_MAX).contains(&key.len()) || token != Token::of(namespace, key, hash_seed) {
        return Err(Malformed("invalid key"));
    }
    if matches!(flags, SET | SET_WITH_TTL) {
        let ttl = match reader.u64()? {
            0 => Ttl::Default,
            expiry_ms if flags == SET => Ttl::At(expiry_ms),
            ttl_ms => Ttl::Millis(ttl_ms),
        };
        let set = BlindSet { namespace, key, value: reader.rest(), ttl };
        return Ok((token, RedisWrite::Set(set)));
    }
    if flags & !(RESP3 | BLIND | WATCHED | METERED | YIELDS) != 0 {
        return Err(Malformed("unknown flag"));
    }
    let mut change = Change::new(namespace, key, flags & RESP3 != 0);
    change.is_blind = flags & BLIND != 0;
    change.yields = flags & YIELDS != 0;
    change.is_metered = flags & METERED != 0;
    change.framing = match reader.u8()? {
        0 => Framing::Plain,
        1 => Framing::Transaction,
        2 => Framing::Sized,
        _ => return Err(Malformed("unknown framing")),
    };
    if flags & WATCHED != 0 {
        change.watched = Some(Version::decode(&mut reader)?);
    }
    while reader.remaining() > 0 {
        let mut arguments = OwnedArguments::default();
        for _ in 0..reader.u32()? {
            let size = reader.u32()? as usize;
            arguments.push(reader.bytes(size)?);
        }
        let command = KeyCommand::decode(arguments.as_ref());
        change.commands.push((command.ok_or(Malformed("unknown command"))?, arguments));
    }
    Ok((token, RedisWrite::Change(change)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_round_trip_and_damaged_ones_do_not_panic() {
        let set = BlindSet { namespace: NamespaceId(8), key: b"k", value: b"v", ttl: Ttl::At(7) };
        let token = Token::of(set.namespace, set.key, 3);
        let mut body = Vec::new();
        encode_set(&mut body, token, set);
        assert!(matches!(decode(&body, 3), Ok((_, RedisWrite::Set(found))) if found == set));
        assert!(decode(&body, 4).is_err(), "the token is checked");
        let (with_ttl, mut other) = (BlindSet { ttl: Ttl::Millis(7), ..set }, Vec::new());
        encode_set(&mut other, token, with_ttl);
        assert!(matches!(decode(&other, 3), Ok((_, RedisWrite::Set(found))) if found == with_ttl));
        let watched = Some(Version::default());
        let change =
            Change { framing: Framing::Sized, watched, is_metered: true, ..Change::set(set) };
        body.clear();
        encode(&mut body, token, &change);
        let Ok((_, RedisWrite::Change(found))) = decode(&body, 3) else { panic!("it is valid") };
        assert_eq!(format!("{found:?}"), format!("{change:?}"));
        for at in 0..body.len() {
            let mut damaged = body.clone();
            damaged[at] ^= 0xff;
            let _ = (decode(&damaged, 3), decode(&body[..at], 3));
        }
    }
}

//! The gRPC protocol of etcd, limited to `Range` of one key and `Put`, so that the same tool can measure etcd.
//!
//! Invariant: reads are linearizable, which is etcd's default. A failed write counts as possibly applied.

mod grpc;

use crate::target::{Reply, Target, Write};
use grpc::{Channel, ProtocolError};

/// The methods, by their index in the channel.
const METHODS: [&str; 2] = ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/Put"];
const RANGE: usize = 0;
const PUT: usize = 1;

/// Field numbers of `RangeRequest` and `PutRequest`, of `RangeResponse`, and of `KeyValue`.
const REQUEST_KEY: u8 = 1;
const REQUEST_VALUE: u8 = 2;
const RESPONSE_PAIRS: u8 = 2;
const PAIR_VALUE: u8 = 5;

/// The wire types of Protocol Buffers that etcd's replies contain.
const TYPE_VARINT: u8 = 0;
const TYPE_BYTES: u8 = 2;

const FAILED: &str = "etcd returned an error; see its log";

#[derive(Debug)]
pub(crate) struct Etcd {
    channel: Channel,
}

impl Etcd {
    /// `scheme` is `http` or `https`.
    pub(crate) fn new(scheme: &'static str) -> Etcd {
        Etcd { channel: Channel::new(scheme, &METHODS) }
    }
}

impl Target for Etcd {
    fn start(&mut self, out: &mut Vec<u8>) {
        Channel::start(out);
    }

    fn ready(&self) -> bool {
        self.channel.is_ready()
    }

    fn get(&mut self, id: u32, key: &[u8], out: &mut Vec<u8>) {
        self.channel.call(id, RANGE, |message| put_field(message, REQUEST_KEY, key), out);
    }

    fn put(&mut self, id: u32, write: &Write<'_>, out: &mut Vec<u8>) {
        let encode = |message: &mut Vec<u8>| {
            put_field(message, REQUEST_KEY, write.key);
            put_field(message, REQUEST_VALUE, write.value);
        };
        self.channel.call(id, PUT, encode, out);
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        done: &mut dyn FnMut(u32, Reply<'_>),
    ) -> Result<(), String> {
        let received = self.channel.receive(bytes, out, &mut |id, method, message| {
            done(id, reply(method, message)?);
            Ok(())
        });
        received.map_err(|error| error.to_string())
    }
}

fn reply(method: usize, message: Option<&[u8]>) -> Result<Reply<'_>, ProtocolError> {
    Ok(match (method, message) {
        (PUT, Some(_)) => Reply::Written,
        (PUT, None) => Reply::MayBeApplied(FAILED.to_owned()),
        (_, None) => Reply::Refused(FAILED.to_owned()),
        (_, Some(message)) => match find_field(message, RESPONSE_PAIRS)? {
            // An empty value is omitted.
            Some(pair) => Reply::Value(find_field(pair, PAIR_VALUE)?.unwrap_or_default()),
            None => Reply::Absent,
        },
    })
}

fn put_field(message: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    message.push((number << 3) | TYPE_BYTES);
    let mut size = bytes.len();
    while size >= 0x80 {
        message.push(size.to_le_bytes()[0] | 0x80);
        size >>= 7;
    }
    message.push(size.to_le_bytes()[0]);
    message.extend_from_slice(bytes);
}

fn take_varint(input: &mut &[u8]) -> Result<u64, ProtocolError> {
    let last = input.iter().take(10).position(|byte| *byte < 0x80);
    let (digits, rest) = input.split_at(last.ok_or(ProtocolError::Message)? + 1);
    *input = rest;
    Ok(digits.iter().rfold(0, |number, digit| (number << 7) | u64::from(digit & 0x7f)))
}

/// The first field of a message that has this number and consists of bytes.
fn find_field(mut message: &[u8], number: u8) -> Result<Option<&[u8]>, ProtocolError> {
    while !message.is_empty() {
        let (tag, value) = (take_varint(&mut message)?, take_varint(&mut message)?);
        match tag.to_le_bytes()[0] & 7 {
            TYPE_VARINT => {}
            TYPE_BYTES => {
                let parts = usize::try_from(value).ok().and_then(|it| message.split_at_checked(it));
                let (field, rest) = parts.ok_or(ProtocolError::Message)?;
                if tag >> 3 == u64::from(number) {
                    return Ok(Some(field));
                }
                message = rest;
            }
            _ => return Err(ProtocolError::Message),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_response_gives_the_value_or_its_absence() {
        let (mut header, mut pair) = (Vec::new(), vec![2 << 3, 0x81, 0x01]);
        put_field(&mut header, 1, &[1 << 3, 5]);
        put_field(&mut pair, PAIR_VALUE, &[7; 300]);
        assert_eq!(pair[3..6], [0x2a, 0xac, 0x02]);
        let mut found = header.clone();
        put_field(&mut found, RESPONSE_PAIRS, &pair);
        assert!(matches!(reply(RANGE, Some(&found)), Ok(Reply::Value(it)) if it == [7; 300]));
        assert!(matches!(reply(RANGE, Some(&header)), Ok(Reply::Absent)));
        assert!(reply(RANGE, Some(&found[..found.len() - 1])).is_err());
        assert!(matches!(reply(PUT, None), Ok(Reply::MayBeApplied(_))));
    }
}

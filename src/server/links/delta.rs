//! Sends a schema as its difference from the previous one on the same connection, so that a metadata change costs
//! traffic in proportion to the change. The layers above never see a delta.
//!
//! | offset | size | field     | meaning                                                                       |
//! |--------|------|-----------|-------------------------------------------------------------------------------|
//! | 0      | 1    | kind      | 127                                                                           |
//! | 1      | 1    | is_base64 | 1 if the message ends with the schema in base64, as `ns.adopt` does           |
//! | 2      | 4    | head_len  | bytes of the message before the schema                                        |
//! | 6      | 4    | prefix    | bytes with which the schema's body begins as the previous one did             |
//! | 10     | 4    | suffix    | bytes with which it ends as the previous one did                              |
//! | 14     |      |           | the head, the schema's header (64), and the body between prefix and suffix    |
//!
//! Invariant: the deltas of a connection arrive in order, so both ends have the same previous body. The connections of a
//! shard share equal bodies, so their memory does not grow with the number of nodes.

use std::borrow::Cow;
use std::sync::{Arc, Weak};

use annulus_cluster::message::MESSAGE_SIZE_MAX;
use annulus_cluster::message::peek::{self, Tail};
use annulus_net::wire::codec::{Reader, Write as _};
use annulus_node::metadata::member_commands::ADOPT;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

const KIND: u8 = 127;
/// The header of an encoded schema changes every time, so it is always sent.
const SCHEMA_HEADER_SIZE: usize = 64;
/// A smaller schema is sent whole.
const SCHEMA_SIZE_MIN: usize = 512;
/// Bytes that are compared at once.
const STEP: usize = 64;

/// The body of the last schema on a connection; empty at first.
pub(super) type Base = Arc<[u8]>;

/// The bases of a shard's connections in one direction.
#[derive(Debug, Default)]
pub(super) struct Bases(Vec<Weak<[u8]>>);

#[inline]
pub(super) fn is_delta(message: &[u8]) -> bool {
    message.first() == Some(&KIND)
}

impl Bases {
    /// The delta that must be sent instead of this message, if it contains a large schema.
    #[inline]
    pub(super) fn encode(&mut self, base: &mut Base, message: &[u8]) -> Option<Vec<u8>> {
        if message.len() < SCHEMA_SIZE_MIN {
            return None;
        }
        self.encode_tail(base, message, &peek::tail(message)?)
    }

    /// The message that a delta stands for; `None` if the delta is invalid.
    #[cold]
    pub(super) fn decode(&mut self, base: &mut Base, delta: &[u8]) -> Option<Vec<u8>> {
        let [KIND, is_base64 @ (0 | 1), fields @ ..] = delta else { return None };
        let mut reader = Reader::new(fields);
        let mut size = || reader.u32().ok().map(|it| it as usize);
        let (head_len, prefix, suffix) = (size()?, size()?, size()?);
        if prefix + suffix > base.len() || prefix + suffix + delta.len() > MESSAGE_SIZE_MAX {
            return None;
        }
        let (head, rest) = reader.rest().split_at_checked(head_len)?;
        let (header, middle) = rest.split_at_checked(SCHEMA_HEADER_SIZE)?;
        let schema = [header, &base[..prefix], middle, &base[base.len() - suffix..]].concat();
        *base = self.share(&schema[SCHEMA_HEADER_SIZE..]);
        let tail = if *is_base64 == 1 { STANDARD.encode(schema).into_bytes() } else { schema };
        Some([head, &tail].concat())
    }

    #[cold]
    fn encode_tail(&mut self, base: &mut Base, message: &[u8], tail: &Tail<'_>) -> Option<Vec<u8>> {
        let (head, schema) = match *tail {
            Tail::Schema(size) => {
                let (head, schema) = message.split_at(message.len() - size);
                (head, Cow::Borrowed(schema))
            }
            Tail::Admin(body) => {
                let mut reader = Reader::new(body);
                let text = (reader.name(ADOPT.len()).ok()? == ADOPT).then(|| reader.rest())?;
                (message.strip_suffix(text)?, STANDARD.decode(text).ok()?.into())
            }
        };
        if schema.len() < SCHEMA_SIZE_MIN {
            return None;
        }
        let (header, body) = schema.split_at(SCHEMA_HEADER_SIZE);
        let prefix = common_len(base.chunks(STEP), body.chunks(STEP));
        let suffix = common_len(base[prefix..].rchunks(STEP), body[prefix..].rchunks(STEP));
        let mut fields = vec![KIND, matches!(tail, Tail::Admin(_)).into()];
        for size in [head.len(), prefix, suffix] {
            fields.put_u32(u32::try_from(size).expect("a message has at most 33 MiB"));
        }
        *base = self.share(body);
        Some([&fields, head, header, &body[prefix..body.len() - suffix]].concat())
    }

    fn share(&mut self, body: &[u8]) -> Base {
        self.0.retain(|base| base.strong_count() > 0);
        let known = self.0.iter().rev().filter_map(Weak::upgrade).find(|base| **base == *body);
        known.unwrap_or_else(|| {
            let base = Base::from(body);
            self.0.push(Arc::downgrade(&base));
            base
        })
    }
}

fn common_len<'a>(a: impl Iterator<Item = &'a [u8]>, b: impl Iterator<Item = &'a [u8]>) -> usize {
    a.zip(b).take_while(|(a, b)| a == b).map(|(a, _)| a.len()).sum()
}

#[cfg(test)]
mod tests {
    use annulus_cluster::message::PeerMessage;
    use annulus_engine::model::rng::Rng;
    use annulus_net::wire::frame::Opcode;

    use super::*;

    #[test]
    fn deltas_reproduce_edited_schemas_and_survive_damage() {
        let mut rng = Rng::new(59);
        let mut below = |limit: usize| usize::try_from(rng.next_u64()).unwrap() % limit;
        let (mut bases, mut sent, mut received) =
            (Bases::default(), Base::default(), Base::default());
        let mut schema: Vec<u8> = (0..5000).map(|_| u8::try_from(below(3)).unwrap()).collect();
        for generation in 0..2000 {
            let at = SCHEMA_HEADER_SIZE + below(schema.len() - SCHEMA_HEADER_SIZE);
            schema.splice(at..schema.len().min(at + below(40)), vec![7; below(44)]);
            schema[below(SCHEMA_HEADER_SIZE)] ^= 1;
            let (mut message, mut body, opcode) = (Vec::new(), Vec::new(), Opcode::Admin as u8);
            body.put_short(ADOPT.as_bytes());
            body.extend(STANDARD.encode(&schema).bytes());
            let kinds = [
                PeerMessage::Settings { client: b"a:1", peer: b"", generation, schema: &schema },
                PeerMessage::Forward { id: 1, deadline_us: 1, opcode, hops: 1, body: &body },
            ];
            kinds[below(2)].encode(&mut message);
            let delta = bases.encode(&mut sent, &message).unwrap();
            assert!(is_delta(&delta) && PeerMessage::decode(&delta).is_err());
            assert!(generation == 0 || delta.len() < 300, "{} bytes", delta.len());

            let mut damaged = delta.clone();
            damaged[below(14)] ^= 1 << below(8);
            damaged.truncate(below(2 * delta.len()));
            let decoded = bases.decode(&mut received.clone(), &damaged);
            assert!(decoded.is_none_or(|it| it.len() <= 2 * (received.len() + damaged.len())));

            assert_eq!(bases.decode(&mut received, &delta).unwrap(), message);
            assert!(Arc::ptr_eq(&sent, &received) && bases.0.len() <= 3);
        }
    }
}

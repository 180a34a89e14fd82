//! Encoding and decoding of messages between nodes.
//!
//! Invariant: `decode` checks everything that it returns, and accepts exactly what `encode`
//! writes. The fields of registers, keys, gossip and records have their own files beside this one.

use annulus_engine::model::limits::KEY_SIZE_MAX;
use annulus_engine::model::token::PARTITION_BITS_MAX;
use annulus_engine::model::{NamespaceId, PartitionId, Timestamp, Token};
use annulus_net::wire::codec::{Malformed, Reader, Write, size_u32};

use super::{
    FORWARD_HOPS_MAX, GOSSIP_MESSAGE_SIZE_MAX, Gossip, MESSAGE_SIZE_MAX, PeerMessage,
    RECORD_HEADER_SIZE, ReadResult, RecordList, TrackEntry, TreeResult, Want, WriteResult, keys,
    kind, record, register,
};
use crate::consensus::state::encode_ballot;
use crate::member::{NodeId, PeerShard};

impl<'a> PeerMessage<'a> {
    /// Appends the message's bytes.
    ///
    /// # Panics
    /// When a key is longer than `KEY_SIZE_MAX`, or a list than 2^32: the sender's own limits.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            PeerMessage::Write { id, deadline_us, epoch, record } => {
                out.reserve(17 + RECORD_HEADER_SIZE + record.key.len() + record.value.len());
                out.put_u8(kind::WRITE);
                out.put_u64(*id);
                out.put_u32(*deadline_us);
                out.put_u32(*epoch);
                record::encode(record, out);
            }
            PeerMessage::Relay { origin, is_first, id, deadline_us, epoch, record } => {
                out.reserve(26 + RECORD_HEADER_SIZE + record.key.len() + record.value.len());
                out.put_u8(kind::RELAY);
                out.put_u32(origin.node.0);
                out.put_u32(origin.shard);
                out.put_u8(u8::from(*is_first));
                out.put_u64(*id);
                out.put_u32(*deadline_us);
                out.put_u32(*epoch);
                record::encode(record, out);
            }
            PeerMessage::WriteDone { id, result } => {
                out.put_u8(kind::WRITE_DONE);
                out.put_u64(*id);
                result.encode(out);
            }
            PeerMessage::Read { id, deadline_us, epoch, token, namespace, key, want } => {
                out.put_u8(kind::READ);
                out.put_u64(*id);
                out.put_u32(*deadline_us);
                out.put_u32(*epoch);
                out.put_u64(token.0);
                out.put_u32(namespace.0);
                out.put_short(key);
                out.put_u8(match want {
                    Want::Full => 0,
                    Want::Digest => 1,
                });
            }
            PeerMessage::ReadDone { id, result } => {
                out.put_u8(kind::READ_DONE);
                out.put_u64(*id);
                result.encode(out);
            }
            PeerMessage::Forward { id, deadline_us, opcode, hops, body } => {
                out.reserve(15 + body.len());
                out.put_u8(kind::FORWARD);
                out.put_u64(*id);
                out.put_u32(*deadline_us);
                out.put_u8(*opcode);
                out.put_u8(*hops);
                out.put(body);
            }
            PeerMessage::ForwardDone { id, status, body } => {
                out.reserve(11 + body.len());
                out.put_u8(kind::FORWARD_DONE);
                out.put_u64(*id);
                out.put_u16(*status);
                out.put(body);
            }
            PeerMessage::Track { base_version, version, hlc, hint_floor, epoch, entries, full } => {
                out.put_u8(kind::TRACK);
                out.put_u128(*base_version);
                out.put_u128(*version);
                out.put_u64(hlc.0);
                out.put_u64(hint_floor.0);
                out.put_u32(*epoch);
                out.put_u32(size_u32(entries.len()));
                for entry in entries {
                    out.put_u32(entry.partition.0);
                    out.put_u64(entry.as_of.0);
                    put_long(out, entry.seen);
                }
                out.put_u8(u8::from(*full));
            }
            PeerMessage::TrackDone { version, hlc } => {
                out.put_u8(kind::TRACK_DONE);
                out.put_u128(*version);
                out.put_u64(hlc.0);
            }
            PeerMessage::Sync { id, partition, seen, from, after, bytes_max } => {
                out.put_u8(kind::SYNC);
                out.put_u64(*id);
                out.put_u32(partition.0);
                put_long(out, seen);
                out.put_u64(from.0);
                out.put_u8(u8::from(after.is_some()));
                if let Some((namespace, key)) = after {
                    out.put_u32(namespace.0);
                    out.put_short(key);
                }
                out.put_u32(*bytes_max);
            }
            PeerMessage::SyncPage { id, partition, records, next, seen, helper_incarnation } => {
                out.reserve(64 + records.bytes().len() + seen.len());
                out.put_u8(kind::SYNC_PAGE);
                out.put_u64(*id);
                out.put_u32(partition.0);
                out.put_u32(records.count());
                put_long(out, records.bytes());
                out.put_u8(u8::from(next.is_some()));
                if let Some((token, namespace, key)) = next {
                    out.put_u64(token.0);
                    out.put_u32(namespace.0);
                    out.put_short(key);
                }
                put_long(out, seen);
                out.put_u32(*helper_incarnation);
            }
            PeerMessage::Tree { id, partition, seen_digest, level, index } => {
                out.put_u8(kind::TREE);
                out.put_u64(*id);
                out.put_u32(partition.0);
                out.put_u64(*seen_digest);
                out.put_u8(*level);
                out.put_u32(*index);
            }
            PeerMessage::TreeDone { id, result } => {
                out.put_u8(kind::TREE_DONE);
                out.put_u64(*id);
                result.encode(out);
            }
            PeerMessage::Fetch { id, partition, tokens } => {
                out.put_u8(kind::FETCH);
                out.put_u64(*id);
                out.put_u32(partition.0);
                out.put_u32(size_u32(tokens.len()));
                tokens.iter().for_each(|token| out.put_u64(token.0));
            }
            PeerMessage::Probe { id, sent_wall_us, gossip } => {
                out.put_u8(kind::PROBE);
                out.put_u64(*id);
                out.put_u64(*sent_wall_us);
                gossip.encode(out);
            }
            PeerMessage::ProbeDone {
                id,
                sent_wall_us,
                received_wall_us,
                replied_wall_us,
                gossip,
            } => {
                out.put_u8(kind::PROBE_DONE);
                out.put_u64(*id);
                out.put_u64(*sent_wall_us);
                out.put_u64(*received_wall_us);
                out.put_u64(*replied_wall_us);
                gossip.encode(out);
            }
            PeerMessage::Settings { client, peer, generation, schema } => {
                out.put_u8(kind::SETTINGS);
                put_long(out, client);
                put_long(out, peer);
                out.put_u64(*generation);
                put_long(out, schema);
            }
            PeerMessage::ProbeFor { id, target, gossip } => {
                out.put_u8(kind::PROBE_FOR);
                out.put_u64(*id);
                out.put_u32(target.0);
                gossip.encode(out);
            }
            PeerMessage::ProbeForDone { id, target, is_reached, gossip } => {
                out.put_u8(kind::PROBE_FOR_DONE);
                out.put_u64(*id);
                out.put_u32(target.0);
                out.put_u8(u8::from(*is_reached));
                gossip.encode(out);
            }
            PeerMessage::Gossip { is_answer, gossip } => {
                out.put_u8(kind::GOSSIP);
                out.put_u8(u8::from(*is_answer));
                gossip.encode(out);
            }
            PeerMessage::Prepare { register, ballot } => {
                register::encode_head(kind::PREPARE, *register, *ballot, out);
            }
            PeerMessage::Promise { register, ballot, result } => {
                register::encode_head(kind::PROMISE, *register, *ballot, out);
                register::encode_promise(result, out);
            }
            PeerMessage::Accept { register, ballot, next, state } => {
                register::encode_head(kind::ACCEPT, *register, *ballot, out);
                encode_ballot(*next, out);
                state.encode(out);
            }
            PeerMessage::Accepted { register, ballot, result } => {
                register::encode_head(kind::ACCEPTED, *register, *ballot, out);
                register::encode_accepted(*result, out);
            }
            PeerMessage::KeyAsk { id, epoch, ask: request } => {
                keys::encode_request(*id, *epoch, request, out)
            }
            PeerMessage::KeySaid { id, ballot, result } => {
                keys::encode_reply(*id, *ballot, result, out);
            }
            PeerMessage::KeyAccept { id, epoch, until, record } => {
                keys::encode_accept(*id, *epoch, *until, record, out);
            }
            PeerMessage::Room { is_left } => {
                out.put_u8(kind::ROOM);
                out.put_u8(u8::from(*is_left));
            }
            PeerMessage::Moving { generation, confirmed, is_empty, ready } => {
                out.put_u8(kind::MOVING);
                out.put_u32(*generation);
                out.put_u32(*confirmed);
                out.put_u8(u8::from(*is_empty));
                out.put_u32(size_u32(ready.len()));
                ready.iter().for_each(|partition| out.put_u32(partition.0));
            }
        }
    }

    /// Reads a message. Allocates only for lists of numbers and entries, and for the states of
    /// registers, never more than twice the bytes they came in.
    ///
    /// # Errors
    /// [`Malformed`] names the first rule broken. Whether a record is valid in this cluster is checked
    /// by [`super::check_record`].
    pub fn decode(bytes: &'a [u8]) -> Result<PeerMessage<'a>, Malformed> {
        if bytes.len() > MESSAGE_SIZE_MAX {
            return Err(Malformed("message is too long"));
        }
        let mut reader = Reader::new(bytes);
        let kind = reader.u8()?;
        if kind::WITH_GOSSIP.contains(&kind) && bytes.len() > GOSSIP_MESSAGE_SIZE_MAX {
            return Err(Malformed("gossip is too long"));
        }
        let message = match kind {
            kind::WRITE => PeerMessage::Write {
                id: reader.u64()?,
                deadline_us: reader.u32()?,
                epoch: reader.u32()?,
                record: record::decode(&mut reader)?,
            },
            kind::RELAY => PeerMessage::Relay {
                origin: PeerShard { node: NodeId(reader.u32()?), shard: reader.u32()? },
                is_first: flag(&mut reader)?,
                id: reader.u64()?,
                deadline_us: reader.u32()?,
                epoch: reader.u32()?,
                record: record::decode(&mut reader)?,
            },
            kind::WRITE_DONE => PeerMessage::WriteDone {
                id: reader.u64()?,
                result: WriteResult::decode(&mut reader)?,
            },
            kind::READ => PeerMessage::Read {
                id: reader.u64()?,
                deadline_us: reader.u32()?,
                epoch: reader.u32()?,
                token: Token(reader.u64()?),
                namespace: NamespaceId(reader.u32()?),
                key: match key(&mut reader)? {
                    [] => return Err(Malformed("key is empty")),
                    key => key,
                },
                want: match reader.u8()? {
                    0 => Want::Full,
                    1 => Want::Digest,
                    _ => return Err(Malformed("the request asks for neither record nor digest")),
                },
            },
            kind::READ_DONE => PeerMessage::ReadDone {
                id: reader.u64()?,
                result: ReadResult::decode(&mut reader)?,
            },
            kind::FORWARD => PeerMessage::Forward {
                id: reader.u64()?,
                deadline_us: reader.u32()?,
                opcode: reader.u8()?,
                hops: match reader.u8()? {
                    hops @ 1..=FORWARD_HOPS_MAX => hops,
                    _ => return Err(Malformed("invalid hop count")),
                },
                body: reader.rest(),
            },
            kind::FORWARD_DONE => PeerMessage::ForwardDone {
                id: reader.u64()?,
                status: reader.u16()?,
                body: reader.rest(),
            },
            kind::TRACK => track(&mut reader)?,
            kind::TRACK_DONE => {
                PeerMessage::TrackDone { version: reader.u128()?, hlc: Timestamp(reader.u64()?) }
            }
            kind::SYNC => PeerMessage::Sync {
                id: reader.u64()?,
                partition: partition(&mut reader)?,
                seen: long(&mut reader)?,
                from: Token(reader.u64()?),
                after: match flag(&mut reader)? {
                    true => Some((NamespaceId(reader.u32()?), key(&mut reader)?)),
                    false => None,
                },
                bytes_max: reader.u32()?,
            },
            kind::SYNC_PAGE => PeerMessage::SyncPage {
                id: reader.u64()?,
                partition: partition(&mut reader)?,
                records: {
                    let count = reader.u32()?;
                    RecordList::decode(count, long(&mut reader)?)?
                },
                next: match flag(&mut reader)? {
                    true => {
                        Some((Token(reader.u64()?), NamespaceId(reader.u32()?), key(&mut reader)?))
                    }
                    false => None,
                },
                seen: long(&mut reader)?,
                helper_incarnation: reader.u32()?,
            },
            kind::TREE => PeerMessage::Tree {
                id: reader.u64()?,
                partition: partition(&mut reader)?,
                seen_digest: reader.u64()?,
                level: reader.u8()?,
                index: reader.u32()?,
            },
            kind::TREE_DONE => PeerMessage::TreeDone {
                id: reader.u64()?,
                result: TreeResult::decode(&mut reader)?,
            },
            kind::FETCH => PeerMessage::Fetch {
                id: reader.u64()?,
                partition: partition(&mut reader)?,
                tokens: list(&mut reader, 8, |reader| Ok(Token(reader.u64()?)))?,
            },
            kind::PROBE => PeerMessage::Probe {
                id: reader.u64()?,
                sent_wall_us: reader.u64()?,
                gossip: Gossip::decode(&mut reader)?,
            },
            kind::PROBE_DONE => PeerMessage::ProbeDone {
                id: reader.u64()?,
                sent_wall_us: reader.u64()?,
                received_wall_us: reader.u64()?,
                replied_wall_us: reader.u64()?,
                gossip: Gossip::decode(&mut reader)?,
            },
            kind::SETTINGS => PeerMessage::Settings {
                client: long(&mut reader)?,
                peer: long(&mut reader)?,
                generation: reader.u64()?,
                schema: long(&mut reader)?,
            },
            kind::PROBE_FOR => PeerMessage::ProbeFor {
                id: reader.u64()?,
                target: NodeId(reader.u32()?),
                gossip: Gossip::decode(&mut reader)?,
            },
            kind::PROBE_FOR_DONE => PeerMessage::ProbeForDone {
                id: reader.u64()?,
                target: NodeId(reader.u32()?),
                is_reached: flag(&mut reader)?,
                gossip: Gossip::decode(&mut reader)?,
            },
            kind::GOSSIP => PeerMessage::Gossip {
                is_answer: flag(&mut reader)?,
                gossip: Gossip::decode(&mut reader)?,
            },
            kind::PREPARE | kind::PROMISE | kind::ACCEPT | kind::ACCEPTED => {
                register::decode(kind, &mut reader)?
            }
            kind::KEY_REQUEST | kind::KEY_REPLY | kind::KEY_ACCEPT => {
                keys::decode(kind, &mut reader)?
            }
            kind::ROOM => PeerMessage::Room { is_left: flag(&mut reader)? },
            kind::MOVING => PeerMessage::Moving {
                generation: reader.u32()?,
                confirmed: reader.u32()?,
                is_empty: flag(&mut reader)?,
                ready: list(&mut reader, 4, partition)?,
            },
            _ => return Err(Malformed("unknown kind of message")),
        };
        reader.finish()?;
        Ok(message)
    }
}

fn track<'a>(reader: &mut Reader<'a>) -> Result<PeerMessage<'a>, Malformed> {
    Ok(PeerMessage::Track {
        base_version: reader.u128()?,
        version: reader.u128()?,
        hlc: Timestamp(reader.u64()?),
        hint_floor: Timestamp(reader.u64()?),
        epoch: reader.u32()?,
        entries: list(reader, 16, |reader| {
            Ok(TrackEntry {
                partition: partition(reader)?,
                as_of: Timestamp(reader.u64()?),
                seen: long(reader)?,
            })
        })?,
        full: flag(reader)?,
    })
}

/// A list preceded by its count in 32 bits; `size_min` is the least that an element takes.
pub(super) fn list<'a, T>(
    reader: &mut Reader<'a>,
    size_min: usize,
    element: impl Fn(&mut Reader<'a>) -> Result<T, Malformed>,
) -> Result<Vec<T>, Malformed> {
    let count = reader.u32()? as usize;
    if count > reader.remaining() / size_min {
        return Err(Malformed("list is longer than the message"));
    }
    let mut elements = Vec::with_capacity(count);
    for _ in 0..count {
        elements.push(element(reader)?);
    }
    Ok(elements)
}

#[inline]
pub(super) fn flag(reader: &mut Reader<'_>) -> Result<bool, Malformed> {
    match reader.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed("flag is neither 0 nor 1")),
    }
}

pub(super) fn partition(reader: &mut Reader<'_>) -> Result<PartitionId, Malformed> {
    match reader.u32()? {
        number if number >> PARTITION_BITS_MAX == 0 => Ok(PartitionId(number)),
        _ => Err(Malformed("partition out of range")),
    }
}

/// A key that may be empty.
#[inline]
pub(super) fn key<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Malformed> {
    match reader.short_bytes()? {
        key if key.len() > KEY_SIZE_MAX => Err(Malformed("key is too long")),
        key => Ok(key),
    }
}

/// Bytes preceded by their count in 32 bits.
pub(super) fn long<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Malformed> {
    let size = reader.u32()? as usize;
    reader.bytes(size)
}

fn put_long(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32(size_u32(bytes.len()));
    out.put(bytes);
}

//! The requests that linearizable feeds, watches and locks send to other shards. They travel as forwarded requests with the
//! opcode [`FEED_QUERY`]. The body begins with the kind (1) and the namespace (4).
//!
//! | kind     | further fields                                               | reply                                      |
//! |----------|--------------------------------------------------------------|--------------------------------------------|
//! | 1 votes  | topology generation 4; for each record: token 8, ballot 20, key | one [`Vote`] for each record            |
//! | 2 repair | token 8, ballot 20, key                                      | a page with the chosen record, if any      |
//! | 3 tokens | ring 8, offset 8, longest wait in milliseconds 4             | ring 8, offset 8, [`Extent`] 1, tokens     |
//! | 4 clock  | topology generation 4                                        | the shard's clock 8, if it votes           |
//! | 5 turn   | token 8, key, [`TurnStep`] 1, absent 1, waiter 8, waited 8   | [`TurnReply`] 1                            |
//!
//! Invariant: only the shard that a query is sent to answers it. No node is sent one before format version 5, or the
//! kinds 4 and 5 before format version 6.

use annulus_cluster::linearizable::Version;
use annulus_cluster::message::FORWARD_HOPS_MAX;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, Token, limits};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::KeyRingPosition;
use annulus_net::wire::codec::{Malformed, Reader, Write};
use annulus_net::wire::fields;

use crate::context::Context;
use crate::delivery::answer::Origin;
use crate::delivery::mesh::FEED_QUERY;
use crate::forward::{ForwardRequest, Forwards, Route};
use crate::metadata::upgrade::Feature;

/// Most records of one request for votes.
pub(super) const VOTES_MAX: usize = 256;

const VOTES: u8 = 1;
const REPAIR: u8 = 2;
const TOKENS: u8 = 3;
const CLOCK: u8 = 4;
const TURN: u8 = 5;

/// A request about a linearizable namespace.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FeedQuery {
    /// Whether the replica holds these records.
    Votes { generation: u32, records: Vec<RecordId> },
    /// A chosen record of the key, with this ballot or a greater one.
    Repair(RecordId),
    /// The tokens of the records that the replica has stored since a position.
    Tokens { after: KeyRingPosition, wait_ms: u32 },
    /// The shard's clock, which an announcement will soon have passed.
    Clock { generation: u32 },
    /// A turn at a lock, from its arbiter.
    Turn { token: Token, key: Vec<u8>, request: TurnRequest },
}

/// What a shard requests for the call that has waited longest for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TurnRequest {
    pub(crate) step: TurnStep,
    /// The call has just found the key absent.
    pub(crate) has_seen_absence: bool,
    pub(crate) waiter: u64,
    pub(crate) waited_us: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnStep {
    /// A turn if no other call wants one. The arbiter replies at once.
    Probe = 0,
    Wait = 1,
    Leave = 2,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnReply {
    NoTurn = 0,
    Turn = 1,
    /// A call has not used its turn, so all must show that they still wait.
    RollCall = 2,
    /// The arbiter cannot serve the lock.
    Failed = 3,
}

/// A [`FeedQuery::Turn`] that has arrived. The native port answers it, because it reads the watched keys.
pub(crate) struct TurnQuery {
    pub(crate) namespace: NamespaceId,
    pub(crate) token: Token,
    pub(crate) key: Vec<u8>,
    pub(crate) request: TurnRequest,
    pub(crate) origin: Origin,
}

/// A key, and the ballot of one of its records.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RecordId {
    pub(super) token: Token,
    pub(super) stored: Version,
    pub(super) key: Vec<u8>,
}

/// What a replica holds in place of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Vote {
    /// Another record, or none, or it does not vote on the key.
    Other = 0,
    Same = 1,
    /// No record, and the ballot is at or below its purge floor.
    Purged = 2,
}

/// Which of the requested tokens a reply contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    All = 0,
    /// The first ones. Others follow the reply's position.
    Part = 1,
    /// None, because the replica no longer knows them. Any key may have changed.
    Lost = 2,
}

/// The reply to [`FeedQuery::Tokens`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ChangedTokens {
    pub(crate) end: KeyRingPosition,
    pub(crate) extent: Extent,
    pub(crate) tokens: Vec<Token>,
}

impl FeedQuery {
    /// Sends it to another shard of any node. If that is impossible, `origin` is dropped.
    pub(crate) fn send<D: Disk, R: Runtime>(
        &self,
        cx: &mut Context<D, R>,
        forwards: &mut Forwards,
        namespace: NamespaceId,
        to: Route,
        deadline: Instant,
        origin: Origin,
    ) {
        debug_assert!(matches!(origin, Origin::Task(_)), "only a task notices a dropped origin");
        let body = self.encode(namespace);
        if to.node == cx.network.topology.own() {
            let (own, shard) = (cx.map.own(), cx.map.shard_of_partition(to.partition.0));
            drop(cx.mesh.forward(own, shard, FEED_QUERY, body.into(), deadline, origin));
        } else if cx.schema.has(Feature::LinearizableFeeds) {
            let last_hop = ForwardRequest { opcode: FEED_QUERY, hops: FORWARD_HOPS_MAX - 1, body };
            drop(forwards.forward(cx, to, last_hop, deadline, origin));
        }
    }

    fn encode(&self, namespace: NamespaceId) -> Vec<u8> {
        let mut out = vec![0];
        out.put_u32(namespace.0);
        out[0] = match self {
            FeedQuery::Votes { generation, records } => {
                out.put_u32(*generation);
                records.iter().for_each(|record| record.encode(&mut out));
                VOTES
            }
            FeedQuery::Repair(record) => {
                record.encode(&mut out);
                REPAIR
            }
            FeedQuery::Tokens { after, wait_ms } => {
                out.put_u64(after.ring);
                out.put_u64(after.offset);
                out.put_u32(*wait_ms);
                TOKENS
            }
            FeedQuery::Clock { generation } => {
                out.put_u32(*generation);
                CLOCK
            }
            FeedQuery::Turn { token, key, request } => {
                out.put_u64(token.0);
                out.put_short(key);
                out.put(&[request.step as u8, request.has_seen_absence.into()]);
                out.put_u64(request.waiter);
                out.put_u64(request.waited_us);
                TURN
            }
        };
        out
    }

    pub(super) fn decode(
        body: &[u8],
        hash_seed: u64,
    ) -> Result<(NamespaceId, FeedQuery), Malformed> {
        let mut reader = Reader::new(body);
        let (kind, namespace) = (reader.u8()?, NamespaceId(reader.u32()?));
        let query = match kind {
            VOTES => {
                let (generation, mut records) = (reader.u32()?, Vec::new());
                while reader.remaining() > 0 && records.len() < VOTES_MAX {
                    records.push(RecordId::decode(&mut reader, namespace, hash_seed)?);
                }
                FeedQuery::Votes { generation, records }
            }
            REPAIR => FeedQuery::Repair(RecordId::decode(&mut reader, namespace, hash_seed)?),
            TOKENS => {
                let after = KeyRingPosition::new(reader.u64()?, reader.u64()?);
                FeedQuery::Tokens { after, wait_ms: reader.u32()? }
            }
            CLOCK => FeedQuery::Clock { generation: reader.u32()? },
            TURN => {
                let token = Token(reader.u64()?);
                let key = decode_key(&mut reader, namespace, token, hash_seed)?;
                FeedQuery::Turn { token, key, request: TurnRequest::decode(&mut reader)? }
            }
            _ => return Err(Malformed("unknown kind of feed query")),
        };
        reader.finish()?;
        Ok((namespace, query))
    }
}

impl RecordId {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.token.0);
        fields::Version::from(self.stored).encode(out);
        out.put_short(&self.key);
    }

    fn decode(
        reader: &mut Reader<'_>,
        namespace: NamespaceId,
        hash_seed: u64,
    ) -> Result<RecordId, Malformed> {
        let (token, stored) = (Token(reader.u64()?), fields::Version::decode(reader)?);
        let key = decode_key(reader, namespace, token, hash_seed)?;
        Ok(RecordId { token, stored: (stored.timestamp, stored.dot), key })
    }
}

fn decode_key(
    reader: &mut Reader<'_>,
    namespace: NamespaceId,
    token: Token,
    hash_seed: u64,
) -> Result<Vec<u8>, Malformed> {
    let key = reader.short_bytes()?;
    if !(1..=limits::KEY_SIZE_MAX).contains(&key.len()) || !token.is_of(namespace, key, hash_seed) {
        return Err(Malformed("invalid key or token"));
    }
    Ok(key.to_vec())
}

impl TurnRequest {
    pub(crate) fn leave(waiter: u64) -> TurnRequest {
        TurnRequest { step: TurnStep::Leave, has_seen_absence: false, waiter, waited_us: 0 }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<TurnRequest, Malformed> {
        let steps = [TurnStep::Probe, TurnStep::Wait, TurnStep::Leave];
        let step =
            *steps.get(usize::from(reader.u8()?)).ok_or(Malformed("unknown step of a turn"))?;
        let has_seen_absence = reader.u8()? != 0;
        Ok(TurnRequest { step, has_seen_absence, waiter: reader.u64()?, waited_us: reader.u64()? })
    }
}

impl TurnReply {
    pub(crate) fn decode(body: &[u8]) -> Option<TurnReply> {
        let all = [TurnReply::NoTurn, TurnReply::Turn, TurnReply::RollCall, TurnReply::Failed];
        all.into_iter().find(|it| body == [*it as u8])
    }
}

impl ChangedTokens {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(17 + 8 * self.tokens.len());
        out.put_u64(self.end.ring);
        out.put_u64(self.end.offset);
        out.put_u8(self.extent as u8);
        self.tokens.iter().for_each(|token| out.put_u64(token.0));
        out
    }

    pub(crate) fn decode(body: &[u8]) -> Result<ChangedTokens, Malformed> {
        let mut reader = Reader::new(body);
        let (end, code) = (KeyRingPosition::new(reader.u64()?, reader.u64()?), reader.u8()?);
        let extent =
            [Extent::All, Extent::Part, Extent::Lost].into_iter().find(|it| *it as u8 == code);
        let extent = extent.ok_or(Malformed("unknown extent of changed tokens"))?;
        let tokens = std::iter::from_fn(|| reader.u64().ok().map(Token)).collect();
        reader.finish()?;
        Ok(ChangedTokens { end, extent, tokens })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMESPACE: NamespaceId = NamespaceId(8);

    fn record() -> RecordId {
        let token = Token::of(NAMESPACE, b"key", 3);
        RecordId { token, stored: Version::default(), key: b"key".to_vec() }
    }

    fn votes(count: usize) -> FeedQuery {
        FeedQuery::Votes { generation: 7, records: (0..count).map(|_| record()).collect() }
    }

    #[test]
    fn queries_round_trip_and_cut_ones_are_refused() {
        let tokens = FeedQuery::Tokens { after: KeyRingPosition::new(1, 2), wait_ms: 3 };
        let RecordId { token, key, .. } = record();
        let request =
            TurnRequest { step: TurnStep::Wait, has_seen_absence: true, waiter: 4, waited_us: 5 };
        let (clock, turn) =
            (FeedQuery::Clock { generation: 7 }, FeedQuery::Turn { token, key, request });
        for query in [votes(VOTES_MAX), FeedQuery::Repair(record()), tokens, clock, turn] {
            let body = query.encode(NAMESPACE);
            assert!(FeedQuery::decode(&body[..body.len() - 1], 3).is_err());
            assert_eq!(FeedQuery::decode(&body, 3), Ok((NAMESPACE, query)));
        }
    }

    #[test]
    fn query_with_a_wrong_token_or_too_many_records_is_refused() {
        assert!(FeedQuery::decode(&votes(1).encode(NAMESPACE), 4).is_err());
        assert!(FeedQuery::decode(&votes(VOTES_MAX + 1).encode(NAMESPACE), 3).is_err());
    }
}
